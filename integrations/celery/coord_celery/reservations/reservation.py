"""The reservation of a key: a value in the cluster with the id of the task that is queued for the key.

It only saves work; the lock keeps runs apart.  It is deleted when the run starts, and given up when the task is revoked or expires,
or the publish fails.  It expires with its TTL.

A key has one reservation for the tasks that are due within a minute, and for retries.  A task that is due later is *scheduled*: its
reservation has the minute of its ETA in its path.  A call also looks at the *nearby* paths, whose tasks may be due within a minute
of it.

The message has the version of its reservation in a header.  So the process that handles the message can delete exactly this
reservation, and never a later one, in one call.
"""

import contextlib
import functools
import json
import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.link import AppLink
from coord_celery.cluster.paths import is_direct_call, project_path, scheduled_prefix
from coord_celery.config.project import Project
from coord_celery.messages.headers import Reservation, original_id
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.result_kind import ResultKind
from coord_celery.reservations.stand_in import SilentHolder
from coord_core import AsyncClient, Client, Owner, Versioned, errors
from coord_core.client.for_plugins import run, write_value
from coord_core.protocol.locks import LockState
from coord_core.protocol.values import ValueSet

_QUEUED = "QUEUED"

#: Calls that are due more than this many seconds apart are no duplicates.  This is far more than the clock skew between publishers.
LATER_S = 60.0


@dataclass(frozen=True, slots=True)
class QueuedTask:
    """The content of a reservation.  Times are seconds of the wall clock; 0 in stored data of release 0.1.0."""

    task_id: str
    project: Project
    #: When the task was published, when it is due, and when its reservation ends.
    since: float = 0
    due: float = 0
    until: float = 0
    #: The id of the task's message, which all copies of the message share (`messages/copies.py`).
    message_id: str = ""
    #: Whether the task has run before.
    is_retry: bool = False
    #: When the task's message expires; 0: never.
    expires: float = 0
    #: Set if the task runs only in case this holder of its lock is dead.
    stands_in_for: SilentHolder | None = None
    #: The options of the task's call that its copy needs (`pending/duplicate.py`).  None: a copy cannot take its place.
    options: Mapping[str, Any] | None = field(default_factory=dict)
    #: Set if the task's result differs from what its task class says.
    result: ResultKind | None = None

    @property
    def is_scheduled(self) -> bool:
        return not self.is_retry and self.due > self.since + LATER_S

    def ttl(self) -> float:
        """Return for how many seconds to store it from now on; 0 or less if that time is over."""
        return self.until - time.time()

    def encode(self) -> bytes:
        fields: dict[str, Any] = {
            "state": _QUEUED,
            "task_id": self.task_id,
            "project": self.project.text,
            "number": self.message_id,
            "since": self.since,
            "due": self.due,
            "until": self.until,
        }
        if self.is_retry:
            fields["retry"] = True
        if self.expires:
            fields["expires"] = self.expires
        if self.stands_in_for is not None:
            fields["stands_in_for"] = self.stands_in_for.text()
        if self.result is not None:
            fields["result"] = self.result

        fields["options"] = self.options
        return json.dumps(fields).encode()

    def has_ended(self) -> bool:
        """Return whether the reservation no longer blocks its key, although its value still exists."""
        return 0 < self.until <= time.time()

    def will_run(self, lock: LockState | None) -> bool:
        """Return whether the task is expected to run.  `lock`: the state of its lock, which only a stand-in needs."""
        if self.has_ended():
            return False
        if self.stands_in_for is None:
            return True
        return lock is not None and self.stands_in_for.is_lost(lock, self.task_id)

    def continues(self, task_id: str) -> bool:
        """Whether this is the retry of the task with this id, or its message once more.  A beat gives both the same id."""
        return task_id == self.task_id and (self.is_retry or self.message_id == task_id)

    def is_due_with(self, queued: QueuedTask) -> bool:
        """Whether a queued task is due near enough to this call to serve it.  A task that is overdue counts as due now."""
        if queued.is_retry and not self.is_scheduled:
            return True  # an earlier run would likely fail again
        if self.is_retry:
            return queued.due <= self.due + LATER_S
        return abs(max(queued.due, self.since) - self.due) <= LATER_S

    @classmethod
    @functools.lru_cache(maxsize=64)  # the cache helps because all duplicates of a task read the same value
    def decode(cls, value: bytes) -> QueuedTask | None:
        """Return the content of the value; None if it is damaged, or was cleared: then it reserves nothing."""
        try:
            fields = json.loads(value)
            task_id = fields["task_id"]
            if not isinstance(task_id, str) or fields.get("abandoned"):  # release 0.9 has kept the reservations of replaced calls
                return None

            is_retry = bool(fields.get("retry"))
            # Stored reservations of early releases have no options.  A retry cannot be sent again without them.
            default_options: dict[str, Any] | None = None if is_retry else {}
            options = fields.get("options", default_options)
            if not isinstance(options, dict):
                options = None

            return cls(
                task_id=task_id,
                project=Project.parse(fields.get("project")),
                since=float(fields.get("since", 0)),
                due=float(fields.get("due", 0)),
                until=float(fields.get("until", 0)),
                message_id=str(fields.get("number", "")),
                is_retry=is_retry,
                expires=float(fields.get("expires", 0)),
                stands_in_for=SilentHolder.parse(fields.get("stands_in_for")),
                options=options,
                result=ResultKind.parse(fields.get("result")),
            )
        except ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError:
            return None


@dataclass(frozen=True, slots=True)
class KeyReserved:
    """The key is reserved for the task."""

    reservation: Reservation
    stands_in_for: SilentHolder | None = None


@dataclass(frozen=True, slots=True)
class KeyTaken:
    """The key is taken."""

    #: The task that is queued or running.
    task_id: str
    #: Set if the task is queued, and None if it is running.
    reservation: Reservation | None = None
    queued: QueuedTask | None = None
    #: Set if the task is running, but may be dead.
    silent: SilentHolder | None = None
    #: Set if the task's result differs from what its task class says.
    result: ResultKind | None = None


@dataclass(frozen=True, slots=True)
class Place:
    """Where a call reserves its key, and where other tasks may have it."""

    path: str
    #: The paths of other reservations whose tasks may be due near the call.
    nearby: tuple[str, ...] = ()
    #: The call is a duplicate of the task that holds this lock.  None: a running task does not count.
    lock: str | None = None

    @classmethod
    def of(cls, wanted: QueuedTask, path: str, lock: str | None) -> Place:
        """`path`: the key's `reservation_path`.  `lock`: that of a running task that would serve a call which is due now."""
        if wanted.is_retry:
            return cls(path, lock=lock)
        minute = int(wanted.due // LATER_S)
        before, own, after = (f"{scheduled_prefix(path)}{minute + offset:010}" for offset in (-1, 0, 1))
        if not wanted.is_scheduled:
            return cls(path, (before, own, after), lock)
        if wanted.due <= wanted.since + 2 * LATER_S:
            return cls(own, (path, before, after))
        return cls(own, (before, after))


def reserve(
    client: Client, place: Place, wanted: QueuedTask, *, ignored_ids: Collection[str] = (), reads: Reads | None = None
) -> KeyReserved | KeyTaken:
    """Reserve the key for the task `wanted`, unless another one has reserved it or holds its lock.

    Takes one round trip if the key is free.  A task that starts takes the lock and deletes its reservation in one step
    (`running/admission.py`), so there is no moment at which the key looks free.

    The tasks in `ignored_ids` and the tasks of other projects do not count.  If another project has reserved the key, this task
    gets a reservation under a path of its own project.

    If `reads` has prefetched the reservation, that is checked before anything is written.
    """
    reads = reads or Reads(client)
    expected_version = 0  # there is no reservation
    while True:
        is_prefetched = reads.has(place.path)
        if not is_prefetched:
            version = run(client, functools.partial(write, place=place, expected=expected_version, queued=wanted))
            if version is not None:
                return KeyReserved(Reservation(place.path, version), stands_in_for=wanted.stands_in_for)

        # A queued task may have the key.
        tried_version = expected_version
        expected_version, queued = _decode_reservation(reads.value(place.path))
        lock_state = None
        if queued is not None:
            if wanted.project.is_other(queued.project):
                place = replace(place, path=project_path(place.path, wanted.project.name))
                expected_version = 0
                continue
            if queued.stands_in_for:
                lock_state = _read_lock(reads, place.lock)
            if _is_duplicate_of_queued(wanted, queued, lock_state, ignored_ids):
                return KeyTaken(queued.task_id, Reservation(place.path, expected_version), queued, result=queued.result)

        # A running task may have it.  Before the first write, that is worth no round trip: the write fails if the lock is held.
        if lock_state is None:
            lock_state = _read_lock(reads, place.lock, only_prefetched=is_prefetched)
        if lock_state is not None and lock_state.holder is not None:
            holder = lock_state.holder.owner
            if _is_duplicate_of_holder(wanted, holder, ignored_ids):
                return KeyTaken(holder.label, silent=_silent_holder(lock_state), result=ResultKind.of_holder(holder))
            place = replace(place, lock=None)  # ignore this holder from now on
            continue

        # A task that is due nearby may have it, if nothing else explains why the write has failed.
        is_unexplained = not is_prefetched and expected_version == tried_version
        for path in place.nearby:
            if not (is_unexplained or reads.has(path)):
                continue
            found = find_queued(reads, path, wanted.project)
            if found.queued is not None and _is_duplicate_of_queued(wanted, found.queued, None, ignored_ids):
                return found
            place = replace(place, nearby=tuple(each for each in place.nearby if each != path))


def find_queued(reads: Reads, path: str, project: Project) -> KeyTaken:
    """Return this project's task whose reservation is at the path, or beside it.  If there is none, its `queued` is None."""
    for candidate in (path, project_path(path, project.name)):
        version, queued = _decode_reservation(reads.value(candidate))
        if queued is None:
            break
        if not project.is_other(queued.project):
            return KeyTaken(queued.task_id, Reservation(candidate, version), queued, result=queued.result)
    return KeyTaken("")


def _decode_reservation(stored: Versioned | None) -> tuple[int, QueuedTask | None]:
    """Return the version of the value, which is 0 if there is none, and the task in it."""
    if stored is None:
        return 0, None
    return stored.version, QueuedTask.decode(stored.value)


def _read_lock(reads: Reads, lock: str | None, *, only_prefetched: bool = False) -> LockState | None:
    if lock is None:
        return None
    if only_prefetched and not reads.has(lock):
        return None
    return reads.lock(lock)


def _is_duplicate_of_queued(wanted: QueuedTask, queued: QueuedTask, lock: LockState | None, ignored_ids: Collection[str]) -> bool:
    if queued.message_id == wanted.message_id or queued.task_id in ignored_ids or wanted.continues(queued.task_id):
        return False
    if not wanted.is_due_with(queued):
        return False
    if wanted.stands_in_for is not None and wanted.stands_in_for == queued.stands_in_for:
        return not queued.has_ended()  # both would run only if the same holder is dead
    return queued.will_run(lock)


def _is_duplicate_of_holder(wanted: QueuedTask, holder: Owner, ignored_ids: Collection[str]) -> bool:
    if wanted.continues(holder.label):
        return False
    if holder.label in ignored_ids or is_direct_call(holder.label):
        return False
    return not wanted.project.is_other(Project.of_owner(holder))


def _silent_holder(state: LockState) -> SilentHolder | None:
    if state.holder is None or not state.silent:
        return None
    return SilentHolder(state.holder.token, state.holder.owner.label)


async def write(client: AsyncClient, place: Place, expected: int, queued: QueuedTask) -> int | None:
    """Write a reservation unless its lock is held, or a nearby one exists.  Return its version, or None."""
    ttl_ms = max(1, math.ceil(1000 * queued.ttl()))
    return await write_value(client, ValueSet(place.path, queued.encode(), ttl_ms, expected, place.lock or "", place.nearby))


def withdraw(link: AppLink, reservation: Reservation) -> None:
    """Delete the reservation if it still exists.

    If the cluster does not answer, or a soft time limit or Ctrl-C interrupts the call, it is deleted in the background.  Otherwise
    it would block the key until its TTL ends.
    """
    now_or_later(reservation.path, lambda: link.client().value(reservation.path).delete(expected=reservation.version))


def withdraw_for_message(link: AppLink, path: str, message_id: str) -> None:
    """Like `withdraw`, for a message that does not know the version of its reservation."""
    now_or_later(path, lambda: _delete_reservation_of_message(link, path, message_id))


def now_or_later(path: str, action: Callable[[], object]) -> bool:
    """Call `action`.  Return False if it has failed, and is repeated in the background."""
    try:
        action()
    except errors.RequestError:
        return True
    except BaseException as error:
        cleanup.put(f"reservation {path}", action)
        if not isinstance(error, errors.CoordError):
            raise
        return False
    return True


def abandon(link: AppLink, reservation: Reservation, message_id: str | None) -> None:
    """Like `withdraw`, for a message that will not run: see `abandon_reservation`."""
    now_or_later(reservation.path, lambda: abandon_reservation(link.client(), reservation, message_id))


def abandon_reservation(client: Client, reservation: Reservation, message_id: str | None) -> None:
    """Free the key of a message that will not run, also if its reservation was written again."""
    value = client.value(reservation.path)
    while True:
        version, queued = _decode_reservation(value.get())
        if queued is None:
            return
        is_own = version == reservation.version or original_id(queued.message_id) == original_id(message_id or "-")
        if not is_own:
            return
        if value.delete(expected=version):
            return


def withdraw_task(link: AppLink, path: str, wanted: QueuedTask) -> None:
    """Delete the reservation of a call, if there is one."""
    wait_for_writes(link.client(), path)
    for candidate in (path, project_path(path, link.settings.project.name)):
        value = link.client().value(candidate)
        version, queued = _decode_reservation(value.get())
        if queued is not None and queued.task_id == wanted.task_id:
            value.delete(expected=version)


def withdraw_task_later(link: AppLink, path: str, wanted: QueuedTask) -> None:
    """Like `withdraw_task`, in the background."""
    cleanup.put(f"reservation {path} of task {wanted.task_id}", lambda: withdraw_task(link, path, wanted))


def wait_for_writes(client: Client, path: str) -> None:
    """Wait until the cluster has applied this client's writes that are in flight.  A read could overtake them."""
    with contextlib.suppress(errors.RequestError):
        client.value(path).delete(expected=0)  # This write changes nothing, but the cluster applies it after the earlier writes.


def _delete_reservation_of_message(link: AppLink, path: str, message_id: str) -> None:
    value = link.client().value(path)
    while True:
        version, queued = _decode_reservation(value.get())
        if queued is None or original_id(queued.message_id) != original_id(message_id):
            return
        if value.delete(expected=version):
            return
