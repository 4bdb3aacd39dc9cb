"""What the cluster has for the Celery apps of one namespace: workers and their reports, holders of locks, parked tasks and
reserved keys.

The parts are read one after the other.  So a task that moves meanwhile can be in two of them, or in none.
"""

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from urllib.parse import unquote

import msgspec

from coord_celery import paths, revoked
from coord_celery.paths import TaskResource
from coord_celery.project import Project
from coord_celery.reports import configuration, outcomes
from coord_celery.reports.outcomes import Runs, Shard, kind_key
from coord_celery.reports.queues import AppReport, report_path
from coord_celery.reservations import windows
from coord_celery.reservations.reservation import QueuedTask
from coord_celery.worker.membership import WORKERS_MAX, WorkerInfo
from coord_core import AsyncClient, ParkedKeyStatus, ParkingStatus, Versioned, errors
from coord_core.client.for_plugins import core_of, fetch_pause_left_s
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import ListedLock, LockParty
from coord_core.protocol.parking import PIECES_NAMED_MAX
from coord_core.protocol.semaphores import SemaphoreParty
from coord_core.text import show_duration

#: Maximum number of locks, of reserved or debounced keys, and of queues of waiting tasks that a snapshot reads.
READ_MAX = 5_000
#: Maximum number of parked tasks whose ids are read, those of the longest queues first.  Further ones are only counted.
PARKED_MAX = 50_000
#: Maximum number of sets of queues whose configuration is read.
CONFIGURATIONS_MAX = 50
#: Maximum number of concurrent requests to the cluster.
_CONCURRENT_MAX = 500

_LOCK_KINDS = ("lock", "semaphore")

#: The value that overwrites a task's reservation when an operator clears it; it reserves nothing.  The reservation is not simply
#: deleted, because some messages run only if a reservation exists for their key (`Condition`), and those would not run.
_CLEARED = b'{"state": "CLEARED"}'
#: TTL of a cleared reservation that has no end time, in seconds.
_CLEARED_TTL_S = 86400.0


@dataclass(frozen=True, slots=True)
class Worker:
    """A worker whose session is alive."""

    app: str
    owner: Owner
    #: The worker's details; None for releases before 0.4, whose workers do not register in the membership group.
    info: WorkerInfo | None = None
    since: float | None = None


@dataclass(slots=True)
class Gate:
    """A lock or semaphore that tasks hold or wait for, or a rate limiter or a paused path that they wait for."""

    path: str
    #: The number of permits; 0 if there is no holder, because then the cluster does not know it.
    limit: int = 0
    taken: int = 0
    #: The label of the client that has held the lock or a permit for the longest time.
    holder: str = ""
    #: That client's process.
    owner: Owner | None = None
    #: When a lock that nobody holds can be acquired again, such as at the end of a cooldown.
    closed_until: float | None = None
    #: The number of waiting tasks whose ids were not read.  Such a task is far back in the queue, or it is allowed to run but no
    #: worker has sent it to the broker.
    unnamed: int = 0
    #: The number of waiting tasks that may run now, and have not started yet.
    called: int = 0
    #: Whether the tasks' app has a running worker that sends waiting tasks to the broker when the lock is free.
    has_dispatcher: bool = True
    #: Why its queues wait: `ParkedKeyStatus.reason`.
    reasons: set[str] = field(default_factory=set)
    #: When its pause ends, if tasks wait for that.
    paused_until: float | None = None
    #: Whether it is a semaphore without holders.  That exists only if an operator has set its limit.
    is_set: bool = False
    #: Whether an operator has set its limit to 0.
    is_stopped: bool = False
    #: Since when its oldest holder has it, and since when its oldest task waits.
    held_since: float | None = None
    waits_since: float | None = None

    def with_holders(self, row: ListedLock) -> "Gate":
        closed_until = None if row.closed is None else time.time() + row.closed.left_ms / 1000
        holder = "" if row.holder is None else row.holder.owner.label
        found = replace(self, limit=row.limit, taken=row.taken, holder=holder, closed_until=closed_until)
        found.is_set, found.is_stopped = (row.kind == "semaphore" and not number for number in (row.taken, row.limit))
        found.owner = None if row.holder is None else row.holder.owner
        found.held_since = None if row.holder is None else time.time() - row.holder.since_ms / 1000
        return found

    @property
    def is_rate(self) -> bool:
        return self.path.endswith("/rate") and bool(paths.resource_at(self.path) or paths.limit_of_rate(self.path))

    @property
    def obstacle(self) -> str:
        """What its tasks wait for, in a few words; "" if they wait for a holder, or for each other."""
        if self.paused_until is not None:
            return f"paused for {show_duration(max(0.0, self.paused_until - time.time()))} more"
        if self.is_stopped:
            return "paused: its limit is 0"
        if self.closed_until is not None:
            return f"closed for {show_duration(max(0.0, self.closed_until - time.time()))} more"
        if self.is_slow:
            return "its queue in the broker is slow"
        return "the rate limit is reached" if self.is_rate else ""

    @property
    def is_slow(self) -> bool:
        """Whether it has room, but tasks whose turn has come do not reach a worker."""
        return "route" in self.reasons and self.reasons.isdisjoint(("full", "rate"))


@dataclass(frozen=True, slots=True)
class Holding:
    path: str
    since: float
    owner: Owner


@dataclass(frozen=True, slots=True)
class Parked:
    piece_id: str
    #: The path of the lock or semaphore that the task waits for.
    path: str
    since: float
    #: The position in the queue; 0 if the task is next.
    position: int


@dataclass(frozen=True, slots=True)
class Reserved:
    """A key that is reserved for a queued task, or the window of a debounced one."""

    path: str
    version: int
    resource: TaskResource
    queued: QueuedTask


@dataclass(slots=True)
class Snapshot:
    namespace: str
    #: When the reading of the snapshot started.
    taken_at: float
    workers: list[Worker] = field(default_factory=list)
    #: Whether an app has more workers than its membership group can list.
    has_more_workers: bool = False
    gates: dict[str, Gate] = field(default_factory=dict)
    #: The held locks and the reserved keys, both by task id.
    holdings: dict[str, Holding] = field(default_factory=dict)
    reserved: dict[str, Reserved] = field(default_factory=dict)
    parked: list[Parked] = field(default_factory=list)
    #: By the name of a task: a path that more of its calls wait for than were read.  `states.py` fills it in from the events.
    long_queues: dict[str, str] = field(default_factory=dict)
    #: The state of the queues of waiting tasks, and of tasks that were refused or set aside (`waiting/refused.py`).
    lots: list[ParkingStatus] = field(default_factory=list)
    #: The records of revoked tasks, by `revoked.record_path`.
    revocations: dict[str, Versioned] = field(default_factory=dict)
    #: Whether a listing was truncated at `READ_MAX`.
    is_cut: bool = False
    #: The last report of each app, by its name.
    reports: dict[str, AppReport] = field(default_factory=dict)
    #: The rows of all shards of outcomes, and the `since` of each shard by its path.
    outcomes: dict[str, Runs] = field(default_factory=dict)
    outcomes_since: dict[str, float] = field(default_factory=dict)
    changed_options: list[configuration.ChangedOption] = field(default_factory=list)

    @property
    def recorded_since(self) -> float:
        """From when on all workers store their outcomes; infinite if one does not."""
        if any(worker.info is None or not worker.info.activity for worker in self.workers):
            return math.inf
        return min((report.since for report in self.reports.values()), default=math.inf)

    @property
    def runs_by_kind(self) -> dict[str, Runs]:
        prefix = kind_key("")
        return {key.removeprefix(prefix): runs for key, runs in self.outcomes.items() if key.startswith(prefix)}

    def has_only_other_workers(self, project: Project) -> bool:
        """Return whether there are workers, and all of them use another broker or database than this project."""
        return bool(self.workers) and all(project.differs_from(Project.of_owner(worker.owner)) for worker in self.workers)

    def is_revoked(self, task_id: str) -> bool:
        if not self.revocations:
            return False
        return revoked.will_not_serve(self.revocations.get(revoked.record_path(task_id)), task_id, has_started=False)

    def parked_by_id(self, known: Collection[str]) -> dict[str, Parked]:
        """Return the first place of each parked task.  `known`: the ids of the tasks that have events."""
        known = {*known, *self.reserved} if self.parked else ()
        return {paths.task_id_of(each.piece_id, known): each for each in reversed(self.parked)}

    def has_dispatcher(self, path: str) -> bool:
        return path not in self.gates or self.gates[path].has_dispatcher


async def take_snapshot(client: AsyncClient, namespace: str) -> Snapshot:
    """Read the state of one namespace.  Raises the errors of the client."""
    found = Snapshot(namespace, time.time())
    # Read reserved keys, waiting tasks and held locks in this order, because a task passes through these stages in the same order.
    await _read_reservations(client, found)
    of_apps = await listed(client, f"{namespace}{paths.APPS}/", ("parking", "group", "value"), found)
    for path in (path for path, row in of_apps.items() if row.kind == "parking"):
        await _read_waiting_tasks(client, path, found)
    await _read_locks_and_limits(client, found)
    await _read_workers(client, [path for path, row in of_apps.items() if row.kind == "group"], found)
    # Read the outcomes after the workers: a worker stores its last ones before it leaves.
    stored = [path for path, row in of_apps.items() if row.kind == "value"]
    await _read_reports(client, [path for path in stored if _is_report(path, namespace)], found)
    await _read_configurations(client, [path for path in stored if path.rpartition("/")[2].startswith(configuration.LEAF)], found)
    if found.parked or found.reserved or found.workers:
        values = await values_at(client, list(await listed(client, f"{namespace}{revoked.ROOT}/", ("value",), found)))
        found.revocations = {path.removeprefix(namespace): value for path, value in values.items()}
    return found


async def listed(client: AsyncClient, prefix: str, kinds: Sequence[str], snapshot: Snapshot | None = None) -> dict[str, ListedLock]:
    """Return up to `READ_MAX` resources by their paths, and mark the snapshot as truncated if there are more."""
    listing = await client.list_locks(prefix, limit=READ_MAX, kinds=kinds)
    if snapshot is not None and listing.next is not None:
        snapshot.is_cut = True
    return {row.path.removeprefix(client.namespace): row for row in listing.rows}


async def values_at(client: AsyncClient, places: Sequence[str]) -> dict[str, Versioned]:
    """Return the values that still exist."""
    found = dict[str, Versioned]()
    for start in range(0, len(places), _CONCURRENT_MAX):
        part = places[start : start + _CONCURRENT_MAX]
        values = await asyncio.gather(*(client.value(path).get() for path in part))
        found |= {path: value for path, value in zip(part, values, strict=True) if value is not None}
    return found


async def reserved_keys(client: AsyncClient, prefix: str) -> AsyncGenerator[Reserved]:
    """Yield the keys below a prefix that are reserved for a task that will run, in the order of their paths."""
    after, is_first = None, True
    while is_first or after is not None:
        listing = await client.list_locks(prefix, limit=_CONCURRENT_MAX, after=after, kinds=("value",))
        after, is_first = listing.next, False
        for each in _parse_reservations(await values_at(client, [row.path.removeprefix(client.namespace) for row in listing.rows])):
            yield each


async def clear_reservation(client: AsyncClient, reserved: Reserved) -> bool:
    """Free a key, so that the next call is sent.  Return False if it has changed meanwhile."""
    left_s = reserved.queued.ttl()
    ttl = left_s if left_s > 0 else _CLEARED_TTL_S
    return await client.value(reserved.path).compare_and_set(reserved.version, _CLEARED, ttl=ttl) is not None


def _parse_reservations(values: Mapping[str, Versioned]) -> Iterator[Reserved]:
    for path, value in values.items():
        if (resource := paths.resource_at(path)) is not None:
            yield from (Reserved(path, value.version, resource, queued) for queued in _parse_queued_tasks(resource, value.value))


def _parse_queued_tasks(resource: TaskResource, value: bytes) -> list[QueuedTask]:
    if resource.part == "windows":
        found = windows.decode(value)
        return [QueuedTask(each.task_id, Project.parse(found.project), each.since, each.due) for each in found.pending]
    queued = QueuedTask.decode(value) if resource.part == "queued" else None
    return [] if queued is None or queued.has_ended() else [queued]


async def _read_reservations(client: AsyncClient, found: Snapshot) -> None:
    """The value of a debounced key stays for hours after its run, so the bound is on the values that are read."""
    rows = await listed(client, found.namespace + paths.reservations_prefix(None), ("value",), found)
    found.reserved = {each.queued.task_id: each for each in _parse_reservations(await values_at(client, list(rows)))}


async def _read_waiting_tasks(client: AsyncClient, path: str, found: Snapshot) -> None:
    lot = client.parking(path)
    if (status := await lot.info(PIECES_NAMED_MAX)) is None:
        return
    found.lots.append(status)
    if not path.endswith("/waiting"):
        return
    keys, part = list(status.keys), status.keys
    while part and len(keys) < min(status.keys_total, READ_MAX):
        more = await lot.info(PIECES_NAMED_MAX, keys[-1].key)
        keys += (part := () if more is None else more.keys)
    found.is_cut |= status.keys_total > READ_MAX
    remaining, wanted = PARKED_MAX, list[tuple[ParkedKeyStatus, int]]()
    for key in sorted(keys, key=lambda key: -key.waiting):
        wanted.append((key, min(key.waiting, PIECES_NAMED_MAX, remaining)))
        remaining -= wanted[-1][1]

    async def read(key: ParkedKeyStatus, count: int) -> None:
        lock = key.lock.removeprefix(client.namespace)
        gate = found.gates.setdefault(lock, Gate(lock))
        gate.unnamed += key.waiting - count + (key.called if status.consumer is None else 0)
        gate.called += key.called
        gate.has_dispatcher &= status.consumer is not None
        if key.waiting:
            gate.waits_since = min(gate.waits_since or math.inf, time.time() - key.oldest)
        is_new = key.reason not in gate.reasons
        gate.reasons.add(key.reason)
        if is_new and key.reason == "paused":
            gate.paused_until = time.time() + await fetch_pause_left_s(client, lock)
        pieces = await lot.waiting(key.key, count) if count else ()
        for position, piece in enumerate(each for each in pieces if not paths.is_spare(each.id)):
            found.parked.append(Parked(piece.id, lock, time.time() - piece.since, position))

    for start in range(0, len(wanted), _CONCURRENT_MAX):
        await asyncio.gather(*(read(*each) for each in wanted[start : start + _CONCURRENT_MAX]))


async def _read_locks_and_limits(client: AsyncClient, found: Snapshot) -> None:
    """Read the locks of tasks, and the shared limits that tasks wait for."""
    rows = dict[str, ListedLock]()
    for root in (paths.ROOT, paths.LIMITED_ROOT, paths.APPS):
        rows |= await listed(client, f"{found.namespace}{root}/", _LOCK_KINDS, found)
    for path, row in rows.items():
        if path.endswith("/porter") and paths.is_internal(path):
            await _read_older_workers(client, path, found)
        elif row.holder is not None:
            parties = [row.holder] if row.taken == 1 else await _read_holders(client, path)
            for party in parties:
                found.holdings.setdefault(party.owner.label, Holding(path, time.time() - party.since_ms / 1000, party.owner))
    found.holdings.pop("", None)
    shared = [path for path in found.gates if paths.resource_at(path) is None][:_CONCURRENT_MAX]
    for listing in await asyncio.gather(*(client.list_locks(path, limit=1, kinds=_LOCK_KINDS) for path in shared)):
        rows |= {path: row for row in listing.rows if (path := row.path.removeprefix(client.namespace)) in found.gates}
    for path, row in rows.items():
        if not paths.is_internal(path):
            found.gates[path] = (found.gates.get(path) or Gate(path)).with_holders(row)


async def _read_holders(client: AsyncClient, path: str) -> Sequence[LockParty | SemaphoreParty]:
    try:
        return (await client.semaphore(path, 1).state(1_000, 0)).holders
    except errors.WrongType:  # the path has just been reused for another kind of resource
        return ()


async def _read_older_workers(client: AsyncClient, path: str, found: Snapshot) -> None:
    """Read the workers from the lock that workers of all releases hold or wait for."""
    state = await core_of(client).lock_state(path, WORKERS_MAX)
    found.workers += (Worker(_app_of(path), party.owner) for party in (state.holder, *state.waiters) if party is not None)


async def _read_workers(client: AsyncClient, groups: Sequence[str], found: Snapshot) -> None:
    workers = {(worker.app, worker.owner.host, worker.owner.pid): worker for worker in found.workers}
    named = dict[str, Worker]()
    for path in (path for path in groups if path.endswith("/workers")):
        members = await client.group(path).members()
        found.has_more_workers |= len(members) >= WORKERS_MAX
        for member in members:
            if (info := WorkerInfo.decode(member.metadata)) is not None:
                named[info.id] = Worker(_app_of(path), member.owner, info, time.time() - member.since_ms / 1000)
                workers.pop((_app_of(path), member.owner.host, member.owner.pid), None)
    found.workers = [*named.values(), *workers.values()]


async def _read_reports(client: AsyncClient, reports: Sequence[str], found: Snapshot) -> None:
    for path, value in (await values_at(client, reports)).items():
        if (report := AppReport.decode(value.value)) is not None:
            found.reports[_app_of(path)] = report
    shards = await listed(client, f"{found.namespace}{outcomes.ROOT}/", ("value",))
    for path, value in (await values_at(client, list(shards)[: outcomes.SHARDS])).items():
        shard = Shard.decode(value.value)
        found.outcomes |= shard.rows
        found.outcomes_since[path.removeprefix(found.namespace)] = shard.since


async def _read_configurations(client: AsyncClient, places: Sequence[str], found: Snapshot) -> None:
    for value in (await values_at(client, places[:CONFIGURATIONS_MAX])).values():
        with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
            found.changed_options += msgspec.json.decode(value.value, type=configuration.ChangedOptions).changes


def _is_report(path: str, namespace: str) -> bool:
    return path == namespace + report_path(_app_of(path))


def _app_of(path: str) -> str:
    return unquote(path.split("/")[-2])
