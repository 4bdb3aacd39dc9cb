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
from dataclasses import dataclass, field, replace
from typing import Any

from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.link import AppLink
from coord_celery.cluster.paths import project_path
from coord_celery.config.project import Project
from coord_celery.messages.headers import Condition, Reservation, is_resent_id
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.stand_in import SilentHolder
from coord_core import Client, Owner, Versioned, errors
from coord_core.protocol.locks import LockState

_QUEUED = "QUEUED"

#: Extra TTL of the reservation of a replaceable task, in seconds.  A worker that finds no reservation uses its clock to decide
#: whether the reservation has expired, or a newer task has started.  The extra TTL lets the clocks of publisher and worker differ
#: by half of this value.
CLOCKS_S = 3600.0

#: A new call is a duplicate of a queued task only if that task is due at most this many seconds later than the call.  This is far
#: more than the clock skew between publishers.
LATER_S = 60.0

#: Maximum length of `instead_of`, the list of replaced tasks.  It grows if several publishes in a row do not complete.
_REPLACED_MAX = 10

#: In `instead_of`: no call is known to be sent and still to run, so no message may be dropped.
ANY_TASK = "*"


@dataclass(frozen=True, slots=True)
class QueuedTask:
    """The content of a reservation.  Times are seconds of the wall clock; 0 in stored data of release 0.1.0."""

    task_id: str
    project: Project
    #: When the task was published, when it is due, and when its reservation ends.
    since: float = 0
    due: float = 0
    until: float = 0
    #: The tasks that this one is replacing, until its message is sent.  They can still run, because this publish may fail.
    instead_of: tuple[str, ...] = ()
    #: The id of the task's message, which all copies of the message share (`messages/copies.py`).
    message_id: str = ""
    #: Whether a newer call can replace the task.
    is_replaceable: bool = False
    #: Whether the task has run before.
    is_retry: bool = False
    #: When the task's message expires; 0: never.
    expires: float = 0
    #: Two reservation versions of a replaceable task (`running/replacing.py`); 0 means none.  `oldest` is the version of the oldest
    #: replaced message that can still run.  `runs_from` is the version from which messages run even though they were replaced.
    #: Without `runs_from`, no call of a key might ever run while the broker has a backlog.
    oldest: int = 0
    runs_from: int = 0
    #: The latest `until` of the tasks that this one has replaced.  Their messages can come until then.
    replaced_until: float = 0
    #: Whether the task will not run.  Its reservation is kept, so that a message that the task has replaced (an older call or a
    #: retry) can run instead.
    is_abandoned: bool = False
    #: Set if the task runs only in case this holder of its lock is dead.
    stands_in_for: SilentHolder | None = None
    #: The options of the task's call, with which it is sent again (`sent_again.py`).  None: they cannot be stored.  Empty: the
    #: stored reservation is from an early release.
    options: Mapping[str, Any] | None = field(default_factory=dict)

    @property
    def needed_until(self) -> float:
        """Until when a message of this task, or of one that it has replaced, can come."""
        return max(self.until, self.replaced_until)

    def ttl(self) -> float:
        """Return for how many seconds to store it from now on; 0 or less if that time is over."""
        ttl = self.needed_until - time.time()
        if self.is_replaceable:
            ttl += CLOCKS_S
        return ttl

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
        if self.is_replaceable:
            fields["replaceable"] = True
            fields["instead_of"] = self.instead_of

        optional_fields = {
            "retry": self.is_retry,
            "expires": self.expires,
            "oldest": self.oldest,
            "turn": self.runs_from,
            "replaced_until": self.replaced_until,
            "abandoned": self.is_abandoned,
        }
        fields |= {name: value for name, value in optional_fields.items() if value}
        if self.stands_in_for is not None:
            fields["stands_in_for"] = self.stands_in_for.text()

        fields["options"] = self.options
        return json.dumps(fields).encode()

    def is_of(self, task_id: str, message_id: str | None) -> bool:
        """Return whether it belongs to this task.  Calls that replace each other may share a task id, but not a message id."""
        if self.task_id != task_id:
            return False
        if not self.is_replaceable:
            return True
        return self.message_id in ("", message_id)

    def has_ended(self) -> bool:
        """Return whether the reservation no longer blocks its key, although its value still exists."""
        if self.is_abandoned:
            return True
        now = time.time()
        if 0 < self.expires <= now:
            return True
        return self.is_replaceable and self.until <= now

    def will_run(self, lock: LockState | None) -> bool:
        """Return whether the task is expected to run.  `lock`: the state of its lock, which only a stand-in needs."""
        if self.has_ended():
            return False
        if self.stands_in_for is None:
            return True
        return lock is not None and self.stands_in_for.is_lost(lock, self.task_id)

    def after_send(self, older: QueuedTask) -> QueuedTask:
        """Return what to store when the message is sent, and has replaced the older task."""
        return replace(self, oldest=older.oldest, runs_from=older.runs_from, replaced_until=older.needed_until)

    def before_send(self, older: QueuedTask | None) -> QueuedTask:
        """Return what to store until the message is sent.  It lasts as long as the older task may need it."""
        if not self.is_replaceable:
            return self  # this task does not replace the older one: both run
        if older is None:
            return replace(self, instead_of=(ANY_TASK,))  # a task that runs now may publish its retry meanwhile

        pending = replace(
            self.after_send(older),
            until=max(self.until, older.until),
            instead_of=(older.task_id, *older.instead_of),
        )
        if older.is_abandoned or older.is_retry or older.expires:  # the older task is not a call that is sure to run
            return pending.instead_of_any()
        if len(pending.instead_of) > _REPLACED_MAX:
            return pending.instead_of_any()
        return pending

    def instead_of_any(self) -> QueuedTask:
        """Return a reservation for which no message is dropped until its own is sent."""
        named = [task_id for task_id in self.instead_of if task_id != ANY_TASK]
        return replace(self, instead_of=(*named[: _REPLACED_MAX - 1], ANY_TASK))

    def takes_place_of(self, queued: QueuedTask) -> bool:
        """Whether this call replaces a queued task with its key.  Otherwise the call is a duplicate."""
        if self.is_replaceable and not self.is_retry:
            return True
        if self.is_replaceable and queued.is_replaceable:
            return False  # the start of this retry would delete the reservation, and so drop the newer call
        # Any call replaces a task that is due much later, unless that task is a retry: an earlier run would likely fail again.
        if queued.is_retry:
            return False
        return self.is_due_long_before(queued)

    def is_due_long_before(self, other: QueuedTask) -> bool:
        return other.due > self.due + LATER_S

    def condition(self) -> Condition:
        """Return the condition of its message, if a newer call can take its place."""
        return Condition(self.until + CLOCKS_S / 2)

    @classmethod
    @functools.lru_cache(maxsize=64)  # the cache helps because all duplicates of a task read the same value
    def decode(cls, value: bytes) -> QueuedTask | None:
        """Return the content of the value; None if it is damaged, or was cleared: then it reserves nothing."""
        try:
            fields = json.loads(value)
            task_id = fields["task_id"]
            if not isinstance(task_id, str):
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
                instead_of=tuple(fields.get("instead_of", [])),
                message_id=str(fields.get("number", "")),
                is_replaceable=bool(fields.get("replaceable")),
                is_retry=is_retry,
                expires=float(fields.get("expires", 0)),
                oldest=int(fields.get("oldest", 0)),
                runs_from=int(fields.get("turn", 0)),
                replaced_until=float(fields.get("replaced_until", 0)),
                is_abandoned=bool(fields.get("abandoned")),
                stands_in_for=SilentHolder.parse(fields.get("stands_in_for")),
                options=options,
            )
        except ValueError, KeyError, TypeError, AttributeError, RecursionError, OverflowError:
            return None


@dataclass(frozen=True, slots=True)
class KeyReserved:
    """The key is reserved for the task."""

    reservation: Reservation
    #: The queued task whose reservation of the key was overwritten.  If it is replaceable, it will not run.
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
            version = write(client.value(path), expected_version, wanted.before_send(replaced), lock)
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
            replaced = _replaced_task(wanted, queued, expected_version)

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
    if queued.is_of(wanted.task_id, wanted.message_id) or queued.task_id in ignored_ids:
        return False
    if wanted.takes_place_of(queued):
        return False
    if wanted.stands_in_for is not None and wanted.stands_in_for == queued.stands_in_for:
        return not queued.has_ended()  # both would run only if the same holder is dead
    return queued.will_run(lock)


def _is_duplicate_of_holder(wanted: QueuedTask, holder: Owner, ignored_ids: Collection[str]) -> bool:
    if holder.label == wanted.task_id:  # the task is publishing its own retry
        return False
    if holder.label in ignored_ids:
        return False
    return not wanted.project.is_other(Project.of_owner(holder))


def _replaced_task(wanted: QueuedTask, queued: QueuedTask, version: int) -> QueuedTask | None:
    """Return what to remember of a queued task whose reservation is overwritten; None if `wanted` does not replace that task."""
    if queued.is_of(wanted.task_id, wanted.message_id):
        return None
    if not (wanted.is_replaceable or wanted.takes_place_of(queued)):
        return None
    if queued.is_replaceable and not queued.oldest:
        return replace(queued, oldest=version)
    return queued


def _silent_holder(state: LockState) -> SilentHolder | None:
    if state.holder is None or not state.silent:
        return None
    return SilentHolder(state.holder.token, state.holder.owner.label)


def write(value: Any, expected: int, queued: QueuedTask, lock: str | None) -> Any:
    """Write a reservation unless `lock` is held.  Returns what `compare_and_set` of `value` does, which may be async."""
    return value.compare_and_set(expected, queued.encode(), ttl=max(0.001, queued.ttl()), unless_held=lock)


def confirm(link: AppLink, reserved: KeyReserved, wanted: QueuedTask) -> None:
    """Record that a replaceable task has been sent, so that older messages do not run any more."""
    if reserved.replaced is None:
        sent = replace(wanted, oldest=reserved.reservation.version)
    else:
        sent = wanted.after_send(reserved.replaced)
    _rewrite_reservation(link, reserved.reservation, sent, ttl=max(1.0, sent.ttl()))


def restore(link: AppLink, reserved: KeyReserved) -> None:
    """Undo a reservation: abandon it, or give it back to the task that it has replaced."""
    replaced = reserved.replaced
    if replaced is None:
        abandon(link, reserved.reservation, message_id=None)
        return

    # A restored reservation has a new version.  Only replaceable and resent tasks still recognize it as their own.  Any other task
    # would not delete the reservation, so let it expire at that task's ETA.
    if replaced.is_replaceable or is_resent_id(replaced.message_id):
        ttl = replaced.ttl()
    else:
        ttl = replaced.due - time.time()

    if ttl <= 0:
        abandon(link, reserved.reservation, message_id=None)
    else:
        _rewrite_reservation(link, reserved.reservation, replaced, ttl)


def _rewrite_reservation(link: AppLink, reservation: Reservation, queued: QueuedTask, ttl: float) -> None:
    content = queued.encode()

    def rewrite() -> None:
        link.client().value(reservation.path).compare_and_set(reservation.version, content, ttl=ttl)

    now_or_later(reservation.path, rewrite)


def withdraw(link: AppLink, reservation: Reservation, message_id: str | None = None) -> bool:
    """Delete the reservation if it still exists.  Return False if that is left to the background.

    If the cluster does not answer, or a soft time limit or Ctrl-C interrupts the call, it is deleted in the background.  Otherwise
    it would block the key until its TTL ends.

    `message_id`: the id of a replaceable message.  Its publisher and other workers can rewrite its reservation at any time.
    """

    def delete() -> None:
        is_deleted = _delete_reservation(link, reservation)
        if not is_deleted and message_id:
            _delete_reservation_of_message(link, reservation.path, message_id)

    return now_or_later(reservation.path, delete)


def withdraw_for_message(link: AppLink, path: str, message_id: str) -> None:
    """Like `withdraw`, for a task that was sent again: each resend gives its reservation a new version."""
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
    """Free the key of a message that will not run, also if its reservation was written again.  Tasks that it replaced run."""
    value = client.value(reservation.path)
    while True:
        version, queued = _decode_reservation(value.get())
        if queued is None:
            return
        is_own = version == reservation.version or queued.message_id == message_id
        if not is_own:
            return
        if give_up(value, version, queued):
            return


def give_up(value: Any, version: int, queued: QueuedTask) -> Any:
    """Free the key of a task that will not run.  The result, which may be async, is false if the value has another version.

    The reservation of a replaceable task stays: to a worker, a missing one means that a newer call has started.
    """
    if not queued.is_replaceable:
        return value.delete(expected=version)
    return value.compare_and_set(version, replace(queued, is_abandoned=True).encode(), ttl=max(1.0, queued.ttl()))


def withdraw_task(link: AppLink, path: str, wanted: QueuedTask) -> None:
    """Give up the reservation of a call, if there is one, or give it back to the task that it has replaced.

    The call may have been sent all the same.  Then its retry has the same task id, and needs its own reservation to run.
    """
    wait_for_writes(link.client(), path)
    for candidate in (path, project_path(path, link.settings.project.name)):
        version, queued = _decode_reservation(link.client().value(candidate).get())
        if queued is None or not queued.is_of(wanted.task_id, wanted.message_id):
            continue

        has_older_task = bool(queued.instead_of) and queued.instead_of[0] != ANY_TASK
        ttl = queued.ttl()
        value = link.client().value(candidate)
        if has_older_task and ttl > 0:
            older = replace(queued, task_id=queued.instead_of[0], instead_of=queued.instead_of[1:], message_id="")
            value.compare_and_set(version, older.encode(), ttl=ttl)
        else:
            give_up(value, version, queued)


def withdraw_task_later(link: AppLink, path: str, wanted: QueuedTask) -> None:
    """Like `withdraw_task`, in the background."""
    cleanup.put(f"reservation {path} of task {wanted.task_id}", lambda: withdraw_task(link, path, wanted))


def wait_for_writes(client: Client, path: str) -> None:
    """Wait until the cluster has applied this client's writes that are in flight.  A read could overtake them."""
    with contextlib.suppress(errors.RequestError):
        client.value(path).delete(expected=0)  # This write changes nothing, but the cluster applies it after the earlier writes.


def _delete_reservation(link: AppLink, reservation: Reservation) -> bool:
    return link.client().value(reservation.path).delete(expected=reservation.version)


def _delete_reservation_of_message(link: AppLink, path: str, message_id: str) -> None:
    value = link.client().value(path)
    while True:
        version, queued = _decode_reservation(value.get())
        if queued is None or queued.message_id != message_id:
            return
        if value.delete(expected=version):
            return
