"""What the cluster has for the Celery apps of one namespace: workers and their reports, holders of locks, parked tasks,
reserved keys and pending calls.

The parts are read one after the other.  So a task that moves meanwhile can be in two of them, or in none.
"""

import asyncio
import math
import re
import time
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from itertools import batched
from typing import Any, Literal
from urllib.parse import unquote

import msgspec

from coord_celery.cluster import paths, revoked
from coord_celery.cluster.paths import TaskResource
from coord_celery.config.project import Project, task_of_owner
from coord_celery.pending import unticketed
from coord_celery.pending.stored import Route
from coord_celery.reservations.reservation import QueuedTask
from coord_celery.watching.monitoring.losses import Losses, read_losses
from coord_celery.watching.monitoring.parked import ReadBounds, WaitingQueue, read_queues
from coord_celery.watching.monitoring.task_info import SCHEDULED, State
from coord_celery.watching.reports import configuration, outcomes
from coord_celery.watching.reports.outcomes import Runs, Shard, kind_key
from coord_celery.watching.reports.queues import AppReport, report_path
from coord_celery.worker.membership import WORKERS_MAX, WorkerInfo
from coord_core import AsyncClient, ParkingStatus, Versioned, errors
from coord_core.client.for_plugins import core_of, fetch_pause_left_s
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import BY_NAME, ListCursor, ListedLock, LockParty
from coord_core.protocol.pending import (
    CALLS_MAX,
    DeleteCall,
    ListedCall,
    OutboxInfo,
    OutboxState,
    PendingKey,
    PendingList,
    PendingPage,
    RevokeCalls,
)
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.protocol.semaphores import SemaphoreParty
from coord_core.text import show_duration
from coord_core.types import SessionId

#: Maximum number of locks, of reserved keys, of pending calls, and of holders of a semaphore that a snapshot reads.
READ_MAX = 5_000
#: Maximum number of queues of waiting tasks that are counted, and of those among them whose ids are read, the longest first.
QUEUES_MAX = 20_000
LISTED_QUEUES_MAX = 5_000
#: Maximum number of parked tasks whose ids are read: in all, and of a queue whose tasks have one name.  Further ones are counted.
PARKED_MAX = 50_000
LISTED_PER_QUEUE_MAX = 1_000
#: Maximum number of sets of queues whose configuration is read.
CONFIGURATIONS_MAX = 50
#: Maximum number of concurrent requests to the cluster.
_CONCURRENT_MAX = 500
#: More than a cluster can have of anything.
_NO_LIMIT = 2**40

#: A route is stuck if its first call has been due for this many seconds, and is still its first one `_CONFIRM_S` later.  A call
#: that has waited for its lock is long overdue for a moment.
UNSENT_S = 30.0
_CONFIRM_S = 0.25
#: The cluster keeps the id of a call whose message is lost.  A snapshot has it for this many seconds after it was due.
_SENT_S = 86400.0

_LOCK_KINDS = ("lock", "semaphore")
_OF_A_MESSAGE = re.compile(r"(.*?/celery/apps/[^/]+/called)/")
_OF_A_LOST_RUN = re.compile(r"/celery/apps/[^/]+/lost/[^/]+/lock$")
#: An app needs at most one page.
_APP_PAGES_MAX = 100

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
    #: The worker's details; None if it is not in the membership group: it is starting, or the cluster has refused to add it.
    info: WorkerInfo | None = None
    since: float | None = None
    #: The session that the worker shares with its pool processes; None if `info` is.
    session: int | None = None
    #: Whether the leader has no sign that it lives.  It may have exited during an outage, and `info` may be out of date.
    is_silent: bool = False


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
    #: Whether its holders were read.
    is_read: bool = True
    #: The numbers of waiting tasks whose ids were not read, by their names; "" if that is not known.  Such a task is far back in
    #: the queue, or it is allowed to run but no worker has sent it to the broker.
    unlisted: Counter[str] = field(default_factory=Counter)
    #: The number of queues in which tasks wait for it.  These take turns.
    queues: int = 0
    #: The number of waiting tasks that may run now, and have not started yet.
    called: int = 0
    #: Whether a task cannot be sent although its turn has come, because its queue in the broker is down.
    has_stalled: bool = False
    #: Whether the tasks' app has a running worker that sends waiting tasks to the broker when the lock is free.
    has_dispatcher: bool = True
    #: Why its queues wait: `ParkedKey.reason`.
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

    def with_holders(self, row: ListedLock) -> Gate:
        """Return a copy with the limit and the holders that the cluster has listed."""
        gate = replace(self, limit=row.limit, taken=row.taken, holder="", owner=None, held_since=None, closed_until=None)
        is_semaphore = row.kind == "semaphore"
        gate.is_read = True
        gate.is_set = is_semaphore and row.taken == 0
        gate.is_stopped = is_semaphore and row.limit == 0

        if row.closed is not None:
            gate.closed_until = time.time() + row.closed.left_ms / 1000
        if row.holder is not None:
            gate.holder = row.holder.owner.label
            gate.owner = row.holder.owner
            gate.held_since = time.time() - row.holder.since_ms / 1000
        return gate

    @property
    def is_rate(self) -> bool:
        if not self.path.endswith("/rate"):
            return False
        return bool(paths.resource_at(self.path) or paths.limit_of_rate(self.path))

    @property
    def obstacle(self) -> str:
        """What its tasks wait for, in a few words; "" if they wait for a holder, or for each other."""
        if self.paused_until is not None:
            return f"paused for {show_duration(self.paused_until - time.time())} more"
        if self.is_stopped:
            return "paused: its limit is 0"
        if self.closed_until is not None:
            return f"closed for {show_duration(self.closed_until - time.time())} more"
        if self.is_down:
            return "its queue in the broker is down"
        if self.is_slow:
            return "its queue in the broker is slow"
        if self.is_rate:
            return "the rate limit is reached"
        return ""

    @property
    def is_down(self) -> bool:
        """Whether it has free capacity, but the broker does not take the tasks whose turn has come."""
        return self.has_stalled and self.reasons.isdisjoint(("full", "rate"))

    @property
    def is_slow(self) -> bool:
        """Whether it has free capacity, but tasks whose turn has come do not reach a worker."""
        return "route" in self.reasons and self.reasons.isdisjoint(("full", "rate"))


@dataclass(frozen=True, slots=True)
class Holding:
    path: str
    since: float
    owner: Owner
    session: int

    @property
    def name(self) -> str:
        """The name of the task; "" if it is not known."""
        resource = paths.resource_at(self.path)
        return resource.task if resource else task_of_owner(self.owner)


@dataclass(frozen=True, slots=True)
class Parked:
    parked_id: str
    #: The path of the lock or semaphore that the task waits for.
    path: str
    since: float
    #: The position in the queue; 0 if the task is next.
    position: int
    #: The name of the task; "" if it is not known.
    name: str
    #: The key of the queue, without its digest: the path of the task's first need.
    first_need: str


@dataclass(frozen=True, slots=True)
class Reserved:
    """A key that is reserved for a queued task, or the pending call of a debounced or replaceable one."""

    path: str
    #: The version of the value, or the ticket of the pending call.
    version: int
    resource: TaskResource
    queued: QueuedTask
    #: What happens to a further call with this key.
    next_call: Literal["duplicate", "joins", "replaces"] = "duplicate"
    call: ListedCall | None = None

    @property
    def state(self) -> str:
        """`ListedCall.state`.  The publisher of a reservation has sent its message."""
        return "sent" if self.call is None else self.call.state

    @property
    def is_kept(self) -> bool:
        """Whether the cluster has its message, which only a worker can send, or send again."""
        return self.call is not None and self.call.size > 0

    @property
    def lock_path(self) -> str:
        """The path of the lock for the same key."""
        return f"{self.path.rpartition('/')[0]}/lock"


@dataclass(slots=True)
class Snapshot:
    namespace: str
    #: When the reading of the snapshot started.
    taken_at: float
    workers: list[Worker] = field(default_factory=list)
    #: Whether an app has more workers than its membership group can list.
    has_more_workers: bool = False
    gates: dict[str, Gate] = field(default_factory=dict)
    #: The held locks, and the reserved keys and pending calls, by task id.
    holdings: dict[str, Holding] = field(default_factory=dict)
    reserved: dict[str, Reserved] = field(default_factory=dict)
    parked: list[Parked] = field(default_factory=list)
    #: The projects of the workers that send pending calls, and since when each stuck route has a call that is due.
    senders: list[Project] = field(default_factory=list)
    stuck_routes: dict[Route, float] = field(default_factory=dict)
    #: By the name of a task: a path that more of its calls wait for than were read.  `states.py` adds to it from the events.
    long_queues: dict[str, str] = field(default_factory=dict)
    #: The same by the path of their first need, which is the lock of a singleton task's key.
    unlisted_at: dict[str, str] = field(default_factory=dict)
    #: The state of the queues of waiting tasks, and of tasks that were refused or set aside (`waiting/refused.py`).
    lots: list[ParkingStatus] = field(default_factory=list)
    #: The records of revoked tasks, by `revoked.record_path`.
    revocations: dict[str, Versioned] = field(default_factory=dict)
    losses: Losses = field(default_factory=Losses)
    #: Whether to read without bounds, for a command that lists all tasks once.
    reads_all: bool = False
    #: The values of `TaskInfo.shown_state` of which tasks may be missing, because a listing was truncated.
    cut_states: set[str] = field(default_factory=set)
    #: Whether that is so for parked tasks.
    has_more_queues: bool = False
    #: The last report of each app, by its name.
    reports: dict[str, AppReport] = field(default_factory=dict)
    #: The rows of all shards of outcomes, and the `since` of each shard by its path.
    outcomes: dict[str, Runs] = field(default_factory=dict)
    outcomes_since: dict[str, float] = field(default_factory=dict)
    changed_options: list[configuration.ChangedOption] = field(default_factory=list)

    @property
    def is_cut(self) -> bool:
        return bool(self.cut_states)

    def bound(self, most: int) -> int:
        """Return how many to read of something that has the bound `most`."""
        return _NO_LIMIT if self.reads_all else most

    @property
    def recorded_since(self) -> float:
        """Since when all workers have stored their outcomes; infinite if that is not known of a worker."""
        if any(worker.info is None for worker in self.workers):
            return math.inf
        return min((report.since for report in self.reports.values()), default=math.inf)

    @property
    def runs_by_kind(self) -> dict[str, Runs]:
        prefix = kind_key("")
        return {key.removeprefix(prefix): runs for key, runs in self.outcomes.items() if key.startswith(prefix)}

    def has_only_other_workers(self, project: Project) -> bool:
        """Return whether there are workers, and all of them use another broker or database than this project."""
        if not self.workers:
            return False
        return all(project.differs_from(Project.of_owner(worker.owner)) for worker in self.workers)

    def is_revoked(self, task_id: str) -> bool:
        if not self.revocations:
            return False
        return revoked.will_not_serve(self.revocations.get(revoked.record_path(task_id)), task_id, has_started=False)

    def parked_by_id(self, known: Collection[str]) -> dict[str, Parked]:
        """Return the first place of each parked task.  `known`: the ids of the tasks that have events."""
        if not self.parked:
            return {}
        known_ids = {*known, *self.reserved}
        return {paths.task_id_of(parked.parked_id, known_ids): parked for parked in reversed(self.parked)}

    def has_dispatcher(self, path: str) -> bool:
        return path not in self.gates or self.gates[path].has_dispatcher


async def take_snapshot(client: AsyncClient, namespace: str, *, is_readable: bool = True, reads_all: bool = False) -> Snapshot:
    """Read the state of one namespace.  Raises the errors of the client.

    `is_readable`: whether the client's access token is valid for it.  If not, listings are empty, but other queries are refused.
    """
    snapshot = Snapshot(namespace, taken_at=time.time(), reads_all=reads_all)

    # Read reserved keys, waiting tasks and held locks in this order, because a task passes through these stages in the same order.
    await _read_reservations(client, snapshot)
    if is_readable:
        await _read_pending_calls(client, snapshot)
    app_resources = await _list_app_resources(client, namespace, ("parking", "group", "value"))
    for path in _paths_of_kind(app_resources, "parking"):
        await _read_waiting_tasks(client, path, snapshot)
    await _read_locks_and_limits(client, snapshot)
    if is_readable:
        snapshot.losses = await read_losses(client, namespace)

    # Read the outcomes after the workers: a worker stores its last ones before it leaves.
    await _read_workers(client, _paths_of_kind(app_resources, "group"), snapshot)
    value_paths = _paths_of_kind(app_resources, "value")
    await _read_reports(client, value_paths, snapshot)
    await _read_outcomes(client, snapshot)
    await _read_configurations(client, value_paths, snapshot)

    if snapshot.parked or snapshot.reserved or snapshot.workers:
        await _read_revocations(client, snapshot)
    if snapshot.workers and any(reserved.state == "due" for reserved in snapshot.reserved.values()):
        await _read_stuck_routes(client, snapshot)
    return snapshot


async def read_reports(client: AsyncClient, namespace: str) -> dict[str, AppReport]:
    """Read only the `Snapshot.reports` of a namespace."""
    snapshot = Snapshot(namespace, taken_at=time.time())
    await _read_reports(client, list(await _list_app_resources(client, namespace, ("value",))), snapshot)
    return snapshot.reports


async def listed(client: AsyncClient, prefix: str, kinds: Sequence[str]) -> dict[str, ListedLock]:
    """Return up to `READ_MAX` resources by their paths."""
    rows, _ = await _list(client, prefix, kinds, READ_MAX)
    return rows


async def _list(client: AsyncClient, prefix: str, kinds: Sequence[str], most: int) -> tuple[dict[str, ListedLock], bool]:
    """Return resources by their paths, and whether there are more."""
    listing = await client.list_locks(prefix, limit=most, kinds=kinds)
    return {row.path.removeprefix(client.namespace): row for row in listing.rows}, listing.next is not None


async def _list_app_resources(client: AsyncClient, namespace: str, kinds: Sequence[str]) -> dict[str, ListedLock]:
    """Return the resources of whole apps.  It skips those of single messages, of which there can be any number."""
    rows = dict[str, ListedLock]()
    cursor = None
    for _ in range(_APP_PAGES_MAX):
        listing = await client.list_locks(f"{namespace}{paths.APPS}/", limit=_CONCURRENT_MAX, after=cursor, kinds=kinds)
        rows |= {row.path.removeprefix(client.namespace): row for row in listing.rows}
        cursor = listing.next
        if cursor is None:
            break
        if found := _OF_A_MESSAGE.match(cursor.after):
            cursor = ListCursor(BY_NAME, f"{found[1]}0")  # "0" sorts right after "/"
    return rows


async def values_at(client: AsyncClient, value_paths: Sequence[str]) -> dict[str, Versioned]:
    """Return the values that still exist."""
    values = {}
    for start in range(0, len(value_paths), _CONCURRENT_MAX):
        batch = value_paths[start : start + _CONCURRENT_MAX]
        responses = await asyncio.gather(*(client.value(path).get() for path in batch))
        for path, value in zip(batch, responses, strict=True):
            if value is not None:
                values[path] = value
    return values


async def reserved_keys(client: AsyncClient, prefix: str) -> AsyncGenerator[Reserved]:
    """Yield the reservations below a path with a slash at its end, and then the pending calls, if their tasks will run."""
    cursor = None
    while True:
        listing = await client.list_locks(prefix, limit=_CONCURRENT_MAX, after=cursor, kinds=("value",))
        value_paths = [row.path.removeprefix(client.namespace) for row in listing.rows]
        for reserved in _parse_reservations(await values_at(client, value_paths)):
            yield reserved

        cursor = listing.next
        if cursor is None:
            break

    async with aclosing(_pending_keys(client, prefix)) as keys:
        async for key in keys:
            for reserved in _parse_pending_calls(key):
                yield reserved


async def pending_page(client: AsyncClient, prefix: str, after: str = "") -> PendingPage:
    """Return a page of the keys with pending calls below a path with a slash at its end.  An older cluster has none."""
    query = PendingList(client.namespace + prefix, after and client.namespace + after)
    try:
        page: PendingPage = await core_of(client).driver().ask(query)
    except errors.UnsupportedVersion:
        return PendingPage((), has_more=False)
    keys = (msgspec.structs.replace(key, path=key.path.removeprefix(client.namespace)) for key in page.keys)
    return PendingPage(tuple(keys), page.has_more)


async def _pending_keys(client: AsyncClient, prefix: str) -> AsyncGenerator[PendingKey]:
    page = PendingPage((), has_more=True)
    while page.has_more:
        page = await pending_page(client, prefix, after=page.keys[-1].path if page.keys else "")
        for key in page.keys:
            yield key


async def clear_reservation(client: AsyncClient, reserved: Reserved) -> bool:
    """Free a key, so that the next call is sent.  Return False if it has changed meanwhile."""
    if reserved.call is not None:
        return await _clear_pending_calls(client, reserved)
    left_s = reserved.queued.ttl()
    ttl = left_s if left_s > 0 else _CLEARED_TTL_S
    return await client.value(reserved.path).compare_and_set(reserved.version, _CLEARED, ttl=ttl) is not None


async def _clear_pending_calls(client: AsyncClient, reserved: Reserved) -> bool:
    """Revoke the calls that the cluster keeps, so that a worker stores their results.  It forgets those that were sent at once."""
    page = await pending_page(client, f"{reserved.path.rpartition('/')[0]}/")
    calls = [call for key in page.keys if key.path == reserved.path for call in key.calls if call.ticket <= reserved.version]
    outbox = client.namespace + reserved.resource.namespace + paths.OUTBOX_PATH
    is_cleared = False
    for call in calls:  # the previous one first, or it would take the newest one's place
        operation = RevokeCalls(outbox, (call.task_id,)) if call.size else DeleteCall(client.namespace + reserved.path, call.id)
        answer = await core_of(client).driver().run(operation, operation.path)
        is_cleared = bool(answer.tickets)
    return is_cleared


def _parse_reservations(values: Mapping[str, Versioned]) -> Iterator[Reserved]:
    for path, value in values.items():
        resource = paths.resource_at(path)
        if resource is None:
            continue
        fields = unticketed.fields_of(value.value)
        if resource.part == "windows":
            for window in _unstarted_windows(fields):
                yield Reserved(path, value.version, resource, window, next_call="joins")
        elif resource.part == "queued":
            queued = QueuedTask.decode(value.value)
            if queued is not None and not queued.has_ended():
                yield Reserved(path, value.version, resource, queued, "replaces" if fields.get("replaceable") else "duplicate")


def _unstarted_windows(fields: dict[str, Any]) -> Iterator[QueuedTask]:
    project = Project.parse(fields.get("project"))
    for window in unticketed.windows_in(fields):
        if window.get("ticket", 0) > fields.get("started", 0):
            yield QueuedTask(window["task_id"], project, window["since"], window.get("due", 0))


def _parse_pending_calls(key: PendingKey) -> Iterator[Reserved]:
    """Yield the calls that will run.  A duplicate's call is left out, because its task has a reservation."""
    resource = paths.resource_at(key.path)
    now = time.time()
    for call in key.calls:
        route = Route.parse(call.route)
        if resource is None or route is None or call.state in ("duplicate", "replaced"):
            continue
        queued = QueuedTask(
            call.task_id,
            Project.parse(route.project),
            since=now - call.since_ms / 1000,
            due=now + call.due_in_ms / 1000,
            message_id=call.id,
            is_retry=not (route.exchange or route.routing_key),  # `newest.register_retry` knows no route
            options={"queue": route.queue, "exchange": route.exchange},
        )
        yield Reserved(key.path, call.ticket, resource, queued, "joins" if key.is_debounced else "replaces", call)


async def _read_reservations(client: AsyncClient, snapshot: Snapshot) -> None:
    # `READ_MAX` bounds the values that are read, and not the reservations among them, because a cleared one stays for hours.
    prefix = snapshot.namespace + paths.reservations_prefix(None)
    rows, has_more = await _list(client, prefix, ("value",), snapshot.bound(READ_MAX))
    if has_more:
        snapshot.cut_states |= {State.QUEUED, SCHEDULED, State.RETRYING}
    values = await values_at(client, list(rows))
    snapshot.reserved = {reserved.queued.task_id: reserved for reserved in _parse_reservations(values)}


async def _read_pending_calls(client: AsyncClient, snapshot: Snapshot) -> None:
    count = 0
    async with aclosing(_pending_keys(client, snapshot.namespace + paths.reservations_prefix(None))) as keys:
        async for key in keys:
            count += 1
            if count > snapshot.bound(READ_MAX):
                snapshot.cut_states |= {State.QUEUED, SCHEDULED, State.WAITING}
                return
            for reserved in _parse_pending_calls(key):
                _add_pending_call(snapshot, reserved)


def _add_pending_call(snapshot: Snapshot, reserved: Reserved) -> None:
    if reserved.is_kept or reserved.queued.due > snapshot.taken_at - _SENT_S:
        snapshot.reserved[reserved.queued.task_id] = reserved
    if reserved.state == "locked":
        gate = snapshot.gates.setdefault(reserved.lock_path, Gate(reserved.lock_path))
        gate.reasons.add("full")
        gate.queues += 1
        gate.waits_since = min(gate.waits_since or math.inf, reserved.queued.due)


async def _read_stuck_routes(client: AsyncClient, snapshot: Snapshot) -> None:
    late = await _late_routes(client, snapshot.namespace)
    if not late:
        return
    await asyncio.sleep(_CONFIRM_S)
    for (text, due_ms), since in (await _late_routes(client, snapshot.namespace)).items():
        if (text, due_ms) in late and (route := Route.parse(text)):
            snapshot.stuck_routes[route] = since


async def _late_routes(client: AsyncClient, namespace: str) -> dict[tuple[str, int], float]:
    """Return since when the first call of each route is due, by the route and that time of the cluster."""
    late, after = {}, ""
    for _ in range(READ_MAX // CALLS_MAX):
        state: OutboxState = await core_of(client).driver().ask(OutboxInfo(client.namespace + namespace + paths.OUTBOX_PATH, after))
        for each in state.routes:
            if each.due_ms is not None and each.due_ms <= state.now_ms - 1000 * UNSENT_S:
                late[each.route, each.due_ms] = time.time() - (state.now_ms - each.due_ms) / 1000
        if not state.has_more:
            break
        after = state.routes[-1].route
    return late


async def _read_waiting_tasks(client: AsyncClient, path: str, snapshot: Snapshot) -> None:
    status = await client.parking(path).info(1)
    if status is None:
        return
    snapshot.lots.append(status)
    if not path.endswith("/waiting") or not status.keys_total:
        return

    # A worker that takes over has the dispatcher's lock a moment before it consumes.
    has_dispatcher = status.consumer is not None or await client.lock(path.removesuffix("/waiting") + "/porter").locked()

    bounds = ReadBounds(*map(snapshot.bound, (QUEUES_MAX, LISTED_QUEUES_MAX, PARKED_MAX, LISTED_PER_QUEUE_MAX)))
    queues, has_more = await read_queues(client, path, bounds)
    if has_more:
        snapshot.has_more_queues = True
        snapshot.cut_states |= {State.WAITING, State.QUEUED}

    for queue in queues:
        gate_path = queue.state.gate.removeprefix(client.namespace)
        gate = snapshot.gates.setdefault(gate_path, Gate(gate_path))
        if queue.state.reason == "paused" and gate.paused_until is None:
            gate.paused_until = time.time() + await fetch_pause_left_s(client, gate_path)
        _add_queue(snapshot, gate, queue, has_dispatcher=has_dispatcher)


def _add_queue(snapshot: Snapshot, gate: Gate, queue: WaitingQueue, *, has_dispatcher: bool) -> None:
    """Add a queue of waiting tasks to the gate that it waits for."""
    state, name = queue.state, queue.name
    first_need = snapshot.namespace + queue.first_need
    gate.called += state.called
    gate.reasons.add(state.reason)
    if state.waiting:
        gate.queues += 1
        gate.waits_since = min(gate.waits_since or math.inf, queue.counted_at - state.oldest_ms / 1000)

    unlisted = queue.unlisted
    if not has_dispatcher:
        gate.has_dispatcher = False
        unlisted += state.called
    elif state.stalled:
        gate.has_stalled = True
        unlisted += state.stalled
    if unlisted:
        gate.unlisted[name] += unlisted
        snapshot.unlisted_at[first_need] = gate.path
        if name:
            snapshot.long_queues[name] = gate.path

    pieces = [piece for piece in queue.pieces if not paths.is_spare(piece.id)]
    for position, piece in enumerate(pieces):
        since = queue.listed_at - piece.since_ms / 1000
        snapshot.parked.append(Parked(piece.id, gate.path, since, position, piece.title or name, first_need))


async def _read_locks_and_limits(client: AsyncClient, snapshot: Snapshot) -> None:
    """Read the locks of tasks, and the shared limits that tasks wait for."""
    rows: dict[str, ListedLock] = {}
    for root in (paths.ROOT, paths.LIMITED_ROOT, paths.APPS):
        found, has_more = await _list(client, f"{snapshot.namespace}{root}/", _LOCK_KINDS, snapshot.bound(READ_MAX))
        rows |= found
        if has_more:
            snapshot.cut_states.add(State.RUNNING)
    if State.RUNNING in snapshot.cut_states:
        rows |= await _list_app_resources(client, snapshot.namespace, _LOCK_KINDS)

    for path, row in rows.items():
        if path.endswith("/porter") and paths.is_internal(path):
            await _read_dispatchers(client, path, snapshot)
            continue
        if row.holder is not None and "/outbox-" in path and paths.is_internal(path):
            snapshot.senders.append(Project.of_owner(row.holder.owner))
            continue
        if _OF_A_LOST_RUN.search(path):
            continue  # its holder is the worker that announces the loss, and no task
        for holder in await _read_holders(client, path, row, snapshot):
            if task_id := holder.owner.label:
                since = time.time() - holder.since_ms / 1000
                snapshot.holdings.setdefault(task_id, Holding(path, since, holder.owner, holder.session))

    rows |= await _list_other_gates(client, snapshot, listed_paths=rows.keys())
    for path, row in rows.items():
        if not paths.is_internal(path):
            gate = snapshot.gates.get(path) or Gate(path)
            snapshot.gates[path] = gate.with_holders(row)


async def _list_other_gates(client: AsyncClient, snapshot: Snapshot, *, listed_paths: Collection[str]) -> dict[str, ListedLock]:
    """List the locks and semaphores that tasks wait for, and that the listings of tasks' locks cannot have had."""
    has_all_own = State.RUNNING not in snapshot.cut_states
    gates = []
    for path, gate in snapshot.gates.items():
        is_known = path in listed_paths or (has_all_own and paths.resource_at(path) is not None)
        if not is_known:
            gates.append(gate)
    gates.sort(key=lambda gate: gate.waits_since or math.inf)
    for gate in gates[_CONCURRENT_MAX:]:
        gate.is_read = False

    rows = {}
    requests = [client.list_locks(gate.path, limit=1, kinds=_LOCK_KINDS) for gate in gates[:_CONCURRENT_MAX]]
    for listing in await asyncio.gather(*requests):
        for row in listing.rows:
            path = row.path.removeprefix(client.namespace)
            if path in snapshot.gates:  # a listing matches by prefix
                rows[path] = row
    return rows


async def _read_holders(
    client: AsyncClient, path: str, row: ListedLock, snapshot: Snapshot
) -> Sequence[LockParty | SemaphoreParty]:
    if row.holder is None:
        return ()
    if row.taken == 1:
        return [row.holder]
    try:
        holders = await client.semaphore(path, 1).holders(None if snapshot.reads_all else READ_MAX)
    except errors.WrongType:  # the path has just been reused for another kind of resource
        return ()
    if holders.more:
        snapshot.cut_states.add(State.RUNNING)
    return holders


async def _read_dispatchers(client: AsyncClient, path: str, snapshot: Snapshot) -> None:
    """Read the workers from the dispatchers' lock, which they hold or wait for even if they are not in their group."""
    state = await core_of(client).lock_state(path, WORKERS_MAX)
    for party in (state.holder, *state.waiters):
        if party is not None:
            snapshot.workers.append(Worker(_app_of(path), party.owner))


async def _read_workers(client: AsyncClient, groups: Sequence[str], snapshot: Snapshot) -> None:
    """Read the workers from the membership groups.  A member replaces the entry that `_read_dispatchers` has made for it."""
    unregistered = {(worker.app, worker.owner.host, worker.owner.pid): worker for worker in snapshot.workers}
    registered = {}
    for path in groups:
        if not path.endswith("/workers"):
            continue
        app = _app_of(path)
        members = await client.group(path).members()
        if len(members) >= WORKERS_MAX:
            snapshot.has_more_workers = True

        silent_sessions = await _silent_sessions(client, [member.session for member in members])
        for member in members:
            info = WorkerInfo.decode(member.metadata)
            if info is None:
                continue
            since = time.time() - member.since_ms / 1000
            is_silent = member.session in silent_sessions
            registered[info.id] = Worker(app, member.owner, info, since, member.session, is_silent)
            unregistered.pop((app, member.owner.host, member.owner.pid), None)
    snapshot.workers = [*registered.values(), *unregistered.values()]


async def _silent_sessions(client: AsyncClient, sessions: Sequence[SessionId]) -> set[SessionId]:
    silent = set()
    for batch in batched(sessions, _CONCURRENT_MAX, strict=False):
        states: list[SessionState] = await asyncio.gather(*(core_of(client).driver().ask(SessionInfo(each)) for each in batch))
        silent |= {session for session, state in zip(batch, states, strict=True) if state.silent}
    return silent


async def _read_reports(client: AsyncClient, value_paths: Sequence[str], snapshot: Snapshot) -> None:
    report_paths = [path for path in value_paths if _is_report(path, snapshot.namespace)]
    values = await values_at(client, report_paths)
    for path, value in values.items():
        report = AppReport.decode(value.value)
        if report is not None:
            snapshot.reports[_app_of(path)] = report


async def _read_outcomes(client: AsyncClient, snapshot: Snapshot) -> None:
    shards = await listed(client, f"{snapshot.namespace}{outcomes.ROOT}/", ("value",))
    values = await values_at(client, list(shards)[: outcomes.SHARDS])
    for path, value in values.items():
        shard = Shard.decode(value.value)
        snapshot.outcomes |= shard.rows
        snapshot.outcomes_since[path.removeprefix(snapshot.namespace)] = shard.since


async def _read_configurations(client: AsyncClient, value_paths: Sequence[str], snapshot: Snapshot) -> None:
    configuration_paths = [path for path in value_paths if path.rpartition("/")[2].startswith(configuration.LEAF)]
    values = await values_at(client, configuration_paths[:CONFIGURATIONS_MAX])
    for value in values.values():
        with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
            snapshot.changed_options += msgspec.json.decode(value.value, type=configuration.ChangedOptions).changes


async def _read_revocations(client: AsyncClient, snapshot: Snapshot) -> None:
    rows = await listed(client, f"{snapshot.namespace}{revoked.ROOT}/", ("value",))
    values = await values_at(client, list(rows))
    snapshot.revocations = {path.removeprefix(snapshot.namespace): value for path, value in values.items()}


def _paths_of_kind(rows: Mapping[str, ListedLock], kind: str) -> list[str]:
    return [path for path, row in rows.items() if row.kind == kind]


def _is_report(path: str, namespace: str) -> bool:
    return path == namespace + report_path(_app_of(path))


def _app_of(path: str) -> str:
    return unquote(path.split("/")[-2])
