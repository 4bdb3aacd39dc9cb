"""The reservation of a key: a value in the cluster with the id of the task that is queued for the key.

It only saves work; the lock keeps runs apart.  It is deleted when the run starts, and given up when the task is revoked or expires,
or the publish fails.  It expires with its TTL.

The message has the version of its reservation in a header.  So the process that handles the message can delete exactly this
reservation, and never a later one, in one call.
"""

import contextlib
import functools
import json
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.link import AppLink
from coord_celery.cluster.paths import is_direct_call, project_path
from coord_celery.config.project import Project
from coord_celery.messages.headers import Reservation, original_id
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.stand_in import SilentHolder
from coord_core import Client, Owner, Versioned, errors
from coord_core.protocol.locks import LockState

_QUEUED = "QUEUED"

#: A new call is a duplicate of a queued task only if that task is due at most this many seconds later than the call.  This is far
#: more than the clock skew between publishers.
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

    def takes_place_of(self, queued: QueuedTask) -> bool:
        """Whether this call is due much earlier than a queued task, and so is no duplicate.  A retry would likely fail again."""
        return not queued.is_retry and queued.due > self.due + LATER_S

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
            )
        except ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError:
            return None


@dataclass(frozen=True, slots=True)
class KeyReserved:
    """The key is reserved for the task."""

    reservation: Reservation
    #: The queued task whose reservation of the key was overwritten.  It still runs.
    replaced: QueuedTask | None = None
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


def reserve(
    client: Client,
    path: str,
    wanted: QueuedTask,
    *,
    lock: str | None = None,
    ignored_ids: Collection[str] = (),
    reads: Reads | None = None,
) -> KeyReserved | KeyTaken:
    """Reserve the key for a task, unless another one has reserved it or holds the lock at the path `lock`.

    `path`: that of the reservation.  `wanted`: what to store there.

    Takes one round trip if the key is free.  A task that starts takes the lock and deletes its reservation in one step
    (`running/admission.py`), so there is no moment at which the key looks free.

    The tasks in `ignored_ids` and the tasks of other projects do not count.  If another project has reserved the key, this task
    gets a reservation under a path of its own project.

    If `reads` has prefetched the reservation, that is checked before anything is written.
    """
    reads = reads or Reads(client)
    expected_version = 0  # there is no reservation
    replaced = None
    while True:
        is_prefetched = reads.has(path)
        if not is_prefetched:
            version = write(client.value(path), expected_version, wanted, lock)
            if version is not None:
                return KeyReserved(Reservation(path, version), replaced=replaced, stands_in_for=wanted.stands_in_for)

        # A queued task may have the key.
        expected_version, queued = _decode_reservation(reads.value(path))
        replaced = None
        lock_state = None
        if queued is not None:
            if wanted.project.is_other(queued.project):
                path = project_path(path, wanted.project.name)
                expected_version = 0
                continue
            if queued.stands_in_for:
                lock_state = _read_lock(reads, lock)
            if _is_duplicate_of_queued(wanted, queued, lock_state, ignored_ids):
                return KeyTaken(queued.task_id, Reservation(path, expected_version), queued)
            if queued.task_id != wanted.task_id and wanted.takes_place_of(queued):
                replaced = queued

        # A running task may have it.  Before the first write, that is worth no round trip: the write fails if the lock is held.
        if lock_state is None:
            lock_state = _read_lock(reads, lock, only_prefetched=is_prefetched)
        if lock_state is None or lock_state.holder is None:
            continue
        holder = lock_state.holder.owner
        if _is_duplicate_of_holder(wanted, holder, ignored_ids):
            return KeyTaken(holder.label, silent=_silent_holder(lock_state))
        lock = None  # ignore this holder from now on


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
    if queued.task_id == wanted.task_id or queued.task_id in ignored_ids:
        return False
    if wanted.takes_place_of(queued):
        return False
    if wanted.stands_in_for is not None and wanted.stands_in_for == queued.stands_in_for:
        return not queued.has_ended()  # both would run only if the same holder is dead
    return queued.will_run(lock)


def _is_duplicate_of_holder(wanted: QueuedTask, holder: Owner, ignored_ids: Collection[str]) -> bool:
    if holder.label == wanted.task_id:  # the task is publishing its own retry
        return False
    if holder.label in ignored_ids or is_direct_call(holder.label):
        return False
    return not wanted.project.is_other(Project.of_owner(holder))


def _silent_holder(state: LockState) -> SilentHolder | None:
    if state.holder is None or not state.silent:
        return None
    return SilentHolder(state.holder.token, state.holder.owner.label)


def write(value: Any, expected: int, queued: QueuedTask, lock: str | None) -> Any:
    """Write a reservation unless `lock` is held.  Returns what `compare_and_set` of `value` does, which may be async."""
    return value.compare_and_set(expected, queued.encode(), ttl=max(0.001, queued.ttl()), unless_held=lock)


def restore(link: AppLink, reserved: KeyReserved) -> None:
    """Undo a reservation: delete it, or give it back to the task whose place it has taken."""
    reservation = reserved.reservation
    replaced = reserved.replaced
    # A restored reservation has a new version, so its task would not delete it.  Let it expire at that task's ETA.
    ttl = 0.0 if replaced is None else replaced.due - time.time()
    if replaced is None or ttl <= 0:
        withdraw(link, reservation)
        return

    def rewrite() -> None:
        link.client().value(reservation.path).compare_and_set(reservation.version, replaced.encode(), ttl=ttl)

    now_or_later(reservation.path, rewrite)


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
