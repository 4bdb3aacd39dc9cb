"""The state of one run of a guarded task: what it holds, and how it releases that."""

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from coord_celery.errors import CoordUnavailable, LockLost
from coord_celery.link import ProcessConnection
from coord_celery.messages import UNREPORTED_END, ParkedHeader, Reservation, is_second_number, number_of
from coord_celery.paths import reservation_path
from coord_celery.publishing.reservation import withdraw, withdraw_number
from coord_celery.running.copies import is_delivered_again, message_lock_path, record_run, remembered_s
from coord_celery.running.run_lock import RunLock
from coord_celery.waiting.parking import unpark
from coord_celery.worker.shared_state import LeaseFence
from coord_core import Grant, errors
from coord_core.protocol.locks import LockBroken

if TYPE_CHECKING:
    from coord_celery.tasks.options import Call, GuardOptions
    from coord_celery.tasks.task import GuardedTask

logger = logging.getLogger("coord.celery")


@dataclass(slots=True, eq=False)
class RunState:
    """One run of a guarded task in this thread."""

    task: "GuardedTask"
    task_id: str
    #: Arguments of the run.
    call: "Call"
    #: Celery's request of this run.
    request: Any = field(init=False)
    key: str = ""
    #: The reservation of the key, until it is deleted or passed on with the message.
    reservation: Reservation | None = None
    #: Set if the task was parked.  None as soon as the message is sent again or no copy of it can run.
    parked_header: ParkedHeader | None = None
    #: The number of the message, if a copy of it may have run already.
    number: str | None = None
    #: Whether the release can also store that the message has run.
    release_records_run: bool = False
    #: Set before the lock is requested, so that `release` can release it even if the request is interrupted.
    lock: RunLock | None = None
    connection: ProcessConnection | None = None
    #: What the shared state says about this run.
    fence: LeaseFence = LeaseFence.NONE
    #: The body was called.
    has_started: bool = False
    #: Whether the message is finished when this run ends.  False if the message was sent again or parked.
    is_finished: bool = True
    #: The cooldown that starts when the lock is released.  0 if the task has not run, or will run again: its retry must not wait.
    cooldown_s: float = 0
    #: The fencing token of a run that has ended with its lock.  Threads that it has left behind still use it, so that stores can
    #: refuse their writes.
    ended_with: int | None = None
    #: Ends the calls of `_on_lock_broken`.
    _stop_listening: Callable[[], None] | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.request = self.task.request  # each access of the task's attribute searches for it

    @property
    def options(self) -> "GuardOptions":
        """The options of the task."""
        return self.task.coord_options

    @property
    def guard(self) -> RunLock | None:
        """The released name of `lock`."""
        return self.lock

    @property
    def grant(self) -> Grant | None:
        return None if self.lock is None else self.lock.grant

    @property
    def checked_number(self) -> str | None:
        """The number of the message, if it must not run when there is a record with that number."""
        return self.number or (None if self.reservation is None else number_of(self.request))

    @property
    def takes_lock(self) -> bool:
        """Whether this run takes a lock or a permit.  If its task has none, a lock of the message keeps copies apart."""
        return self.options.locks or self.number is not None

    @property
    def lock_path(self) -> str:
        if self.options.locks or self.number is None:
            return self.options.gate_path(self.task.name, self.key)
        return message_lock_path(self.task, self.number)

    @property
    def token(self) -> int | None:
        grant = self.grant
        return self.ended_with if grant is None else grant.token

    def check(self) -> None:
        """Ask the cluster.  Raises `LockLost` if the lock is not held, and `CoordUnavailable` if the cluster does not answer."""
        grant = self.grant
        if self.ended_with is not None:
            raise LockLost(self.key, None, "this run has ended")
        if grant is None:
            return
        try:
            grant.check()
        except errors.RetryableError as error:
            raise CoordUnavailable(self.key, None, str(error)) from error
        except errors.CoordError as error:
            raise LockLost(self.key, None, str(error)) from error

    def add_fence(self, connection: ProcessConnection, fence: LeaseFence) -> None:
        self.connection, self.fence = connection, fence
        enforce = connection.add_fence(fence, self.key)
        if enforce is not None:
            self._stop_listening = connection.client().session.on_lock_broken(partial(self._on_lock_broken, enforce))

    def _on_lock_broken(self, enforce: Callable[[], None], broken: LockBroken) -> None:
        """Treat a break of this run's lock like the end of its lease."""
        grant = self.grant
        if self.fence and grant is not None and grant.broken() == broken:
            logger.error("Task %s[%s] is stopped: %s", self.task.name, self.task_id, broken.describe())
            enforce()

    def remove_fence(self) -> None:
        """Let this run continue when the lease ends."""
        fence, self.fence = self.fence, LeaseFence.NONE
        if self._stop_listening is not None:
            self._stop_listening()
        if self.connection is not None:
            self.connection.remove_fence(fence)

    def withdraw_reservation(self) -> None:
        """Delete the reservation."""
        reservation, self.reservation = self.reservation, None
        if reservation is not None and self.number is not None and is_second_number(self.number):
            withdraw_number(self.task.coord_link, reservation.path, self.number)
        elif reservation is not None:
            withdraw(self.task.coord_link, reservation)

    def mark_started(self) -> None:
        """The lock was granted, and the reservation deleted in the same step."""
        if not is_second_number(self.number):  # otherwise it may have been written again for another message of the task
            self.reservation = None

    def mark_requeued(self) -> None:
        """The message was sent again or parked.  The reservation and the place in the queue belong to that message."""
        self.reservation = self.parked_header = None
        self.is_finished = False

    def release(self) -> None:
        """Release everything.  The lock is released even if the rest is interrupted, for example by a soft time limit."""
        self.ended_with = self.token
        number = self._number_to_record() if self.is_finished else None
        is_recorded_by_release = number is not None and self.release_records_run and self.grant is not None
        done_for = remembered_s(self.task, number) if is_recorded_by_release else None
        try:
            self.withdraw_reservation()
            if self.is_finished:
                self._prevent_copies(None if is_recorded_by_release else number)
        finally:
            self.release_lock(done_for, wait=done_for is not None or not self.request.get(UNREPORTED_END))

    def release_at_start(self) -> None:
        """Release the lock before the body is called (`until="start"`)."""
        self.cooldown_s = self.options.cooldown_s
        # With `acks_late` the message has to run again if this process dies.
        is_recorded = self.number is not None and self.release_records_run and not self.task.acks_late
        self.release_lock(remembered_s(self.task, self.number) if is_recorded else None)
        if is_recorded:
            self.number = self.parked_header = None

    def release_lock(self, done_for: float | None = None, *, wait: bool = True) -> None:
        """Release the lock or the permit.

        `done_for`: store for so many seconds that the message has run, so that no copy of it runs.
        `wait`: until the cluster has confirmed the release.  Otherwise the client logs errors.
        """
        self.remove_fence()
        lock, self.lock = self.lock, None
        if lock is None or lock.grant is None:
            return
        try:
            lock.release(done_for, wait=wait, cooldown=self.cooldown_s)
        except errors.OutcomeUnknown as error:
            logger.warning("the release of the lock of %s (key %r) was not confirmed: %s", self.task.name, self.key, error)
        except errors.CoordError as error:
            logger.error("the lock of %s (key %r) was lost before the task ended: %s", self.task.name, self.key, error)

    release_guard = release_lock  # its released name

    def _number_to_record(self) -> str | None:
        """Return the number of the message if copies of it may come later."""
        if not self.has_started:  # it was skipped or replaced, or is a copy itself
            return self.number if is_second_number(self.number) or is_delivered_again(self.task) else None
        # A task with `acks_late` may have got copies while it ran.  With a cooldown, a later one would wait and then run, too.
        may_come = self.task.acks_late and (self.cooldown_s or is_delivered_again(self.task))
        return self.number or (number_of(self.request) if may_come else None)

    def _prevent_copies(self, number: str | None) -> None:
        """Make sure that no copy of this message runs later.  While the lock is still held, no copy can run.

        `number`: to record, unless the release does that.
        """
        parked_header, self.parked_header = self.parked_header, None
        # A copy that waits for this run would be called after it.  A task that was called has no other place in the queue.
        may_wait = not self.has_started if parked_header is not None else self.task.acks_late or self.number is not None
        if self.connection is None or not (may_wait or number is not None):
            return
        try:
            client = self.connection.client()
            if number is not None:
                record_run(self.task, client, number)
            if may_wait:
                unpark(self.task, client, self.lock_path if parked_header is None else parked_header.key)
            if self.number == self.task_id:  # if a beat has published a copy, that has reserved the key again
                withdraw_number(self.task.coord_link, reservation_path(self.task.name, self.key), self.task_id)
        except errors.CoordError as error:
            logger.warning("task %s[%s] may run twice: %s", self.task.name, self.task_id, error)


class RunStack(threading.local):
    """The runs in this thread, the innermost last."""

    #: Names of the tasks that have run in this process.
    started: ClassVar[set[str]] = set()

    def __init__(self) -> None:
        self.stack: list[RunState] = []
        #: Names of the tasks that have run in this thread.
        self.names: set[str] = set()

    def push(self, run: RunState) -> None:
        self.stack.append(run)
        self.names.add(run.task.name)
        self.started.add(run.task.name)
