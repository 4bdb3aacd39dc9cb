"""The dispatcher: a thread of the main process that sends parked tasks to the broker when it is their turn.

Every worker has one.  A lock ensures that one of them works; the others stand by.  It sends a task first and commits it to the
cluster afterwards. If it dies in between, the next dispatcher sends the task again, and the second copy is dropped when it is about
to run (`messages/copies.py`).  If a task must not run, or can never be sent, the dispatcher refuses it (`refused.py`).  If its
queue is down, the dispatcher goes on with the tasks of other queues, and tries it again later (`stalled.py`).

A dispatcher that cannot do its work gives way if another one stands by, and otherwise tries again (ADR 101).  It stands by again
when it can connect to the broker.  So while the broker is down for all, the lock stays with the last one that has got it.

Two projects (`config/project.py`) whose apps have the same name share a parking lot.  So if a task belongs to the other project,
the dispatcher lets a worker of that project take over.  If there is none, it puts the task aside for such a worker (`KeptTasks`).
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

from celery import Celery

from coord_celery.brokers import connections
from coord_celery.cluster.paths import app_path
from coord_celery.config.project import Project
from coord_celery.messages.headers import PROJECT_HEADER
from coord_celery.messages.signing import Keyring, KeysUnusable
from coord_celery.messages.task_message import CONFIRM_S, TaskMessage
from coord_celery.throttled_log import ThrottledLog
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.waiting.parking import TaskRefused, check_signature, decode_message, location_of, parking_path
from coord_celery.waiting.refused import KeptTasks, RefusedTasks
from coord_celery.waiting.sender import BrokerDown, QueueDown, Sender
from coord_celery.waiting.stalled import StalledTasks
from coord_celery.watching.reports.queues import QueueWatch
from coord_celery.worker.deploys import DeployWatch
from coord_celery.worker.session import WorkerSession
from coord_core import Client, DistributedLock, Piece, errors
from coord_core.client.deliveries import Deliveries

logger = logging.getLogger("coord.celery")

#: How long a worker that is shut down waits for the dispatcher, in seconds: a little longer than for a broker's confirmation.
STOP_S = CONFIRM_S + 2

#: How long the dispatcher waits for a worker of another project to take over, in seconds.  It sends no task in that time.
TAKEOVER_S = 2.0

#: How long a project counts as absent after none of its workers has taken over, in seconds.
ABSENT_S = 60.0

#: How often a standby dispatcher checks for tasks of its project that were set aside, in seconds.
POLL_INTERVAL_S = 60.0

#: Pause after an error of the cluster or the broker, in seconds.
PAUSE_S = 1.0

#: A dispatcher that fails gives way at once, but only once in this many seconds, because all others may fail, too.  This is longer
#: than it takes to find a lost turn.
GIVE_WAY_S = 90.0

#: A dispatcher that cannot send a task does not wait for `GIVE_WAY_S`.  It gives way after this many seconds with the lock.
TERM_S_MIN = 5.0

#: How often a dispatcher that has given way tries to connect to the broker, in seconds.
PROBE_S = 5.0

#: Maximum number of standby workers that are searched for one of another project.
_WAITERS_MAX = 1_000


class _StoppedError(Exception):
    """The dispatcher stops before the broker has accepted a task.  The task stays in the cluster."""


@dataclass(slots=True)
class _Term:
    """The time in which one dispatcher has the lock."""

    lock: DistributedLock
    deliveries: Deliveries
    stalled: StalledTasks
    turns: LostTurns
    started_s: float = field(default_factory=time.monotonic)
    #: Held while a task is sent.  If another thread closed `deliveries` then, the next dispatcher would send the task again.
    sending: threading.Lock = field(default_factory=threading.Lock)
    is_over: bool = False


class TaskDispatcher:
    """Sends waiting tasks while the worker has a session."""

    def __init__(self, app: Celery, session: WorkerSession) -> None:
        self._app = app
        self._session = session
        self._log = ThrottledLog()
        #: When this dispatcher has last given way, and whether it has yet to stand by again.
        self._gave_way_s = -math.inf
        self._has_given_way = False
        #: Other projects without a worker, and when that was noticed.
        self._absent: dict[Project, float] = {}
        self._stopping = threading.Event()
        self._sender = Sender(app, is_stopping=self._stopping.is_set)
        self._thread = threading.Thread(target=self._run, name="coord-dispatcher", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Ask the thread to end.  Then close the session, which interrupts its calls, and call `join`."""
        self._stopping.set()

    def join(self) -> None:
        if self._thread.ident is not None:
            self._thread.join(STOP_S)

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                self._stand_by(self._session.dispatcher_client())
            except errors.PermissionDenied as error:
                self._log.error("waiting tasks cannot be checked, trying again: %s", error)
            except (errors.CoordError, _StoppedError) as error:
                logger.debug("the dispatcher of waiting tasks starts again: %r", error)
            except Exception:  # noqa: BLE001 - if this thread ended, tasks would wait for ever
                self._log.exception("waiting tasks cannot be sent to the broker, trying again")
            self._stopping.wait(PAUSE_S)
        self._sender.close()

    def _stand_by(self, client: Client) -> None:
        """Dispatch when the lock is granted.  Until then, send the tasks of this project that others put aside."""
        lock = client.lock(app_path(self._app.main, "porter"))
        if self._has_given_way:
            self._wait_until_recovered(lock)
            self._has_given_way = False
        while True:
            with suppress(_StoppedError):
                self._send_kept_tasks(client, term=None)
            if lock.acquire(POLL_INTERVAL_S):
                break
        # No `with lock`: closing the client would then keep the lock for a blocked dispatcher (`GreenletWatch`).
        try:
            deliveries = Deliveries(client, parking_path(self._app))
            with deliveries:
                self._dispatch(client, _Term(lock, deliveries, StalledTasks(self._app, deliveries), LostTurns(self._app, client)))
        finally:
            with suppress(errors.CoordError):  # a lost lock must not hide the dispatcher's own error
                lock.release()

    def _wait_until_recovered(self, lock: DistributedLock) -> None:
        """Wait until this worker may be able to dispatch.

        The wait also ends if no other worker has the lock, because one dispatcher has to report that the broker is down.
        """
        while lock.locked() and not self._is_ready():
            if self._stopping.wait(PROBE_S):
                raise _StoppedError

    def _is_ready(self) -> bool:
        try:
            Keyring.read(self._app)
            with connections.opened(connections.for_writing(self._app)), connections.opened(connections.for_reading(self._app)):
                return True
        except Exception as error:  # noqa: BLE001 - each broker has its own errors
            logger.debug("this worker cannot send waiting tasks yet: %s", type(error).__name__)
            return False

    def _dispatch(self, client: Client, term: _Term) -> None:
        """Send the tasks that the cluster hands out, until the session or the worker ends, or another worker takes over."""
        queues = QueueWatch(self._app, client, down_queues=term.stalled.queue_names)
        with ExitStack() as watches:
            for watch in (term.turns, DeployWatch(self._app.main, client), queues):
                watches.enter_context(watch.running(self._log, on_failure=partial(self._on_watch_failure, term)))

            kept_due_s = self._send_kept_tasks(client, term)
            if refused_count := len(RefusedTasks(self._app, client)):
                self._log.warning("%d refused tasks wait for an operator; see `celery -A APP coord refused ls`", refused_count)

            while True:
                parked = term.deliveries.wait_message(_seconds_until(min(kept_due_s, term.stalled.due_at_s())))
                with term.sending:
                    if term.is_over:
                        return
                    if not term.lock.is_held_locally():  # an operator may have broken the lock
                        raise _StoppedError
                    if time.monotonic() >= kept_due_s:
                        kept_due_s = self._send_kept_tasks(client, term)
                    if parked is not None:
                        self._dispatch_task(client, term, parked, is_stalled=False)
                        term.deliveries.worked_off()
                    if time.monotonic() >= term.stalled.due_at_s():
                        self._retry_stalled(client, term)

    def _dispatch_task(self, client: Client, term: _Term, parked: Piece, *, is_stalled: bool) -> None:
        """Send, stall or refuse a task, or leave it to its own project.

        Raises `_StoppedError`, and `QueueDown` if the task is stalled already.
        """
        try:
            message = self._retry(partial(self._verify_and_decode, parked), term)
            owner = Project.parse(message.headers.get(PROJECT_HEADER))
            if self._app.coord_link.settings.project.is_other(owner):
                self._leave_to(owner, client, term, parked)
            elif is_stalled:
                # Its turn claims nothing any more, and at the front of a list in Redis, each task would overtake the one before.
                self._send(term, parked, message, goes_first=False)
                term.turns.record_sent(parked.key, message)
            else:
                self._send_or_stall(term, parked, message)
        except TaskRefused as error:
            RefusedTasks(self._app, client).add(parked, str(error))

    def _send_or_stall(self, term: _Term, parked: Piece, message: TaskMessage) -> None:
        if term.stalled.has_queue_of(message):
            term.stalled.add(parked, message)
            return
        try:
            # The task's turn keeps its locks and permits idle for up to `CLAIM_S`.  An expired task has no turn.
            self._send(term, parked, message, goes_first=not parked.expired)
        except QueueDown as error:
            term.stalled.add(parked, message, error)
        else:
            term.turns.record_sent(parked.key, message)

    def _retry_stalled(self, client: Client, term: _Term) -> None:
        if not term.lock.is_held_locally():
            raise _StoppedError
        try:
            term.stalled.retry(partial(self._dispatch_task, client, term, is_stalled=True))
        except QueueDown as error:
            # Another worker may have the permission, or be connected to a node of the broker that reaches the queue.
            since_s = self._gave_way_s if error.is_denied else term.started_s
            if time.monotonic() >= since_s + GIVE_WAY_S:
                self._give_way(term)
            if term.is_over:
                raise _StoppedError from error

    def _leave_to(self, owner: Project, client: Client, term: _Term, parked: Piece) -> None:
        """Raise `_StoppedError` if a worker of the task's project can take over, and otherwise put the task aside for one."""
        if self._has_successor(owner, term.lock):
            raise _StoppedError
        KeptTasks.of_project(self._app, client, owner).add(parked)
        client.parking(parking_path(self._app)).unpark(parked.key, parked.id)

    def _send(self, term: _Term | None, parked: Piece, message: TaskMessage, *, goes_first: bool) -> None:
        """Send a task, and try again while the broker is down.  Raises `TaskRefused`, `QueueDown` and `_StoppedError`."""
        self._retry(partial(self._sender.send, message.with_turn(expired=parked.expired), goes_first=goes_first), term)

    def _retry[T](self, attempt: Callable[[], T], term: _Term | None) -> T:
        """Repeat an attempt until it succeeds.  Raises `_StoppedError` to leave the task to another worker.

        `term`: None for a standby dispatcher, which tries only once.
        """
        while not self._stopping.is_set():
            try:
                return attempt()
            except KeysUnusable as error:
                self._log.error("waiting tasks cannot be checked, trying again: %s", error)
            except BrokerDown as error:
                self._log.warning("tasks that have waited cannot be sent to the broker, trying again: %s", error)
            except QueueDown as error:
                if term is None or term.deliveries.can_stall:
                    raise
                self._log.warning("all waiting tasks wait for one queue, because the nodes of coord are too old: %s", error)
            if term is None:
                break

            give_way_at_s = min(self._gave_way_s + GIVE_WAY_S, term.started_s + TERM_S_MIN)
            if time.monotonic() >= give_way_at_s:
                self._give_way(term)
            if term.is_over:
                break

            self._stopping.wait(PAUSE_S)
            if not term.lock.is_held_locally():
                break
        raise _StoppedError

    def _on_watch_failure(self, term: _Term) -> None:
        """Give way, also if no task waits.  The thread of a `Watch` calls this."""
        if time.monotonic() >= self._gave_way_s + GIVE_WAY_S:
            self._give_way(term)
        if term.is_over:
            with term.sending:
                term.deliveries.close()

    def _give_way(self, term: _Term) -> None:
        """End the term if another worker stands by."""
        if term.is_over or not term.lock.waiters(1):
            return
        self._log.warning("this worker lets another one send the waiting tasks")
        self._gave_way_s = time.monotonic()
        self._has_given_way = True
        term.is_over = True

    def _verify_and_decode(self, parked: Piece) -> TaskMessage:
        check_signature(parked.message, Keyring.read(self._app), location_of(self._app, parked.key, parked.id))
        return decode_message(parked.message)

    def _has_successor(self, owner: Project, lock: DistributedLock) -> bool:
        """Return whether a worker of the other project can take over.  Wait for a while if there is none."""
        started_s = time.monotonic()
        while not _has_standby(owner, lock):
            absent_since_s = self._absent.get(owner, -ABSENT_S)
            if started_s < absent_since_s + ABSENT_S:
                return False
            if time.monotonic() >= started_s + TAKEOVER_S:
                self._absent[owner] = time.monotonic()
                own = self._app.coord_link.settings.project
                logger.warning("tasks of the project %s wait until it has a worker; this worker belongs to %s", owner, own)
                return False
            if self._stopping.wait(PAUSE_S / 10):
                return True
        self._absent.pop(owner, None)
        return True

    def _send_kept_tasks(self, client: Client, term: _Term | None) -> float:
        """Send the tasks that have waited for a worker of this project.  Return when to try again; infinity if none is left."""
        tasks = KeptTasks.of_project(self._app, client, self._app.coord_link.settings.project)
        down = set()
        try:
            for parked in tasks:
                try:
                    message = self._retry(partial(self._verify_and_decode, parked), term)
                    if message.destination in down:
                        continue
                    self._send(term, parked, message, goes_first=not parked.expired)
                except TaskRefused as error:
                    RefusedTasks(self._app, client).add(parked, str(error))
                except QueueDown as error:
                    self._log.warning("task %s has waited and cannot be sent to its queue, trying again: %s", parked.id, error)
                    down.add(message.destination)
                    continue
                tasks.remove(parked)
        except errors.Busy:  # another process reads them
            return time.monotonic() + PAUSE_S
        return time.monotonic() + POLL_INTERVAL_S if down else math.inf


def _seconds_until(at_s: float) -> float | None:
    """Return the timeout for a wait until this time; None for infinity."""
    if at_s == math.inf:
        return None
    return max(0.0, at_s - time.monotonic())


def _has_standby(project: Project, lock: DistributedLock) -> bool:
    """Return whether a worker of the project waits for the dispatcher's lock."""
    return any(project.is_same(Project.of_owner(waiter.owner)) for waiter in lock.waiters(_WAITERS_MAX))
