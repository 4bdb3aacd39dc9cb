"""The dispatcher: a thread of the main process that sends parked tasks to the broker when it is their turn.

Every worker has one.  A lock ensures that one of them works; the others stand by.  It sends a task first and commits it to the
cluster afterwards. If it dies in between, the next dispatcher sends the task again, and the second copy is dropped when it is about
to run (`parking.py`).  If a task must not run, or the broker does not accept it, the dispatcher refuses it (`refused.py`).

Two projects (`project.py`) whose apps have the same name share a parking lot.  So if a task belongs to the other project, the
dispatcher lets a worker of that project take over.  If there is none, it puts the task aside for such a worker (`KeptTasks`).
"""

import logging
import threading
import time
from contextlib import suppress

from celery import Celery

from coord_celery.adapter.broker_errors import is_outage, is_permanent
from coord_celery.adapter.redis_writing import FrontWriter, write_messages_with
from coord_celery.messages import CONFIRM_S, PROJECT_HEADER, TaskMessage, producer_for, top_priority
from coord_celery.paths import app_path
from coord_celery.project import Project
from coord_celery.reports.queues import QueueWatch
from coord_celery.signing import Keyring, KeysUnusable
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.waiting.parking import TaskRefused, check_signature, decode_message, location_of, parking_path
from coord_celery.waiting.refused import KeptTasks, RefusedTasks
from coord_celery.worker.deploys import DeployWatch
from coord_celery.worker.session import WorkerSession
from coord_core import Client, DistributedLock, Piece, errors

logger = logging.getLogger("coord.celery")

#: How long a worker that is shut down waits for the dispatcher, in seconds: a little longer than for a broker's confirmation.
STOP_S = CONFIRM_S + 2

#: How long all waiting tasks stall for a worker of another project to take over, and how long a project then counts as absent.
TAKEOVER_S, ABSENT_S = 2.0, 60.0

#: How often a standby dispatcher checks for tasks of its project that were set aside, in seconds.
POLL_INTERVAL_S = 60.0

#: Pause after an error of the cluster or the broker, and how long a working broker may reject one message, in seconds.
PAUSE_S, REJECTED_S = 1.0, 120.0

#: Maximum number of standby workers that are searched for one of another project.
_WAITERS_MAX = 1_000


class _StoppedError(Exception):
    """The worker ends before the broker has accepted a task."""


class TaskDispatcher:
    """Sends waiting tasks while the worker has a session."""

    def __init__(self, app: Celery, session: WorkerSession) -> None:
        self._app = app
        self._session = session
        self._front = FrontWriter()
        #: The dispatcher has its own broker connection, because the worker's belongs to the event loop.
        self._producer = producer_for(app)
        self._reset_connection()
        #: Other projects without a worker, and when that was noticed.
        self._absent: dict[Project, float] = {}
        self._stopping = threading.Event()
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
            except (KeysUnusable, errors.PermissionDenied) as error:
                logger.error("waiting tasks cannot be checked, trying again: %s", error)
            except (errors.CoordError, _StoppedError) as error:
                logger.debug("the dispatcher of waiting tasks starts again: %r", error)
            except Exception:  # if this thread ended, tasks would wait for ever
                logger.exception("waiting tasks cannot be sent to the broker, trying again")
            self._stopping.wait(PAUSE_S)
        self._reset_connection()

    def _stand_by(self, client: Client) -> None:
        """Dispatch when the lock is granted.  Until then, send the tasks of this project that others put aside."""
        lock = client.lock(app_path(self._app.main, "porter"))
        self._send_kept_tasks(client)
        while not lock.acquire(POLL_INTERVAL_S):
            self._send_kept_tasks(client)
        # No `with lock`: closing the client would then keep the lock for a blocked dispatcher (`GreenletWatch`).
        try:
            self._dispatch(client, lock)
        finally:
            with suppress(errors.CoordError):  # a lost lock must not hide the dispatcher's own error
                lock.release()

    def _dispatch(self, client: Client, lock: DistributedLock) -> None:
        """Send the tasks that the cluster hands out, until the session or the worker ends, or another worker takes over."""
        refused, lot = RefusedTasks(self._app, client), client.parking(parking_path(self._app))
        deploys, queues = DeployWatch(self._app.main, client), QueueWatch(self._app, client)
        with lot.consume() as pieces, LostTurns(self._app, client) as turns, deploys, queues:
            has_sent_kept = self._send_kept_tasks(client)
            if number := len(refused):
                logger.warning("%d refused tasks wait for an operator; see `celery -A APP coord refused ls`", number)
            for piece in pieces:
                has_sent_kept = has_sent_kept or self._send_kept_tasks(client)
                try:
                    message = self._verify_and_decode(piece)
                    owner = Project.parse(message.headers.get(PROJECT_HEADER))
                    if not self._app.coord_link.settings.project.is_other(owner):
                        self._send(piece, message)
                        turns.record_sent(piece.key, message)
                    elif self._has_successor(owner, lock):
                        return
                    else:
                        KeptTasks.of_project(self._app, client, owner).add(piece)
                        lot.unpark(piece.key, piece.id)
                except TaskRefused as error:
                    refused.add(piece, str(error))
                pieces.worked_off()

    def _verify_and_decode(self, piece: Piece) -> TaskMessage:
        check_signature(piece.message, Keyring.read(self._app), location_of(self._app, piece.key, piece.id))
        return decode_message(piece.message)

    def _has_successor(self, owner: Project, lock: DistributedLock) -> bool:
        """Return whether a worker of the other project can take over.  Wait for a while if there is none."""
        started = time.monotonic()
        while not any(owner.is_same(Project.of_owner(waiter.owner)) for waiter in lock.waiters(_WAITERS_MAX)):
            if started < self._absent.get(owner, -ABSENT_S) + ABSENT_S:
                return False
            if time.monotonic() >= started + TAKEOVER_S:
                self._absent[owner], own = time.monotonic(), self._app.coord_link.settings.project
                logger.warning("tasks of the project %s wait until it has a worker; this worker belongs to %s", owner, own)
                return False
            if self._stopping.wait(PAUSE_S / 10):
                return True
        self._absent.pop(owner, None)
        return True

    def _send_kept_tasks(self, client: Client) -> bool:
        """Send the tasks that have waited for a worker of this project.  Return False if another process reads them now."""
        tasks = KeptTasks.of_project(self._app, client, self._app.coord_link.settings.project)
        try:
            for piece in tasks:
                try:
                    self._send(piece, self._verify_and_decode(piece))
                except TaskRefused as error:
                    RefusedTasks(self._app, client).add(piece, str(error))
                tasks.remove(piece)
        except errors.Busy:
            return False
        return True

    def _send(self, piece: Piece, message: TaskMessage) -> None:
        """Send one task, and try again until the broker accepts it.  Raises `TaskRefused` and `_StoppedError`."""
        since_s = time.monotonic()
        while not self._stopping.is_set():
            is_connected = False
            try:
                self._producer.connection.ensure_connection(max_retries=1)
                is_connected = True
                self._publish(message, expired=piece.expired)
                return
            except Exception as error:
                self._reset_connection()  # the broker may have closed the channel
                if not is_connected or (not is_permanent(error) and is_outage(error, self._producer.connection)):
                    since_s = time.monotonic()
                elif is_permanent(error) or time.monotonic() >= since_s + REJECTED_S:
                    raise TaskRefused(f"the broker does not take it: {error!r}") from error
                logger.warning("task %s has waited and cannot be sent to the broker, trying again: %r", piece.id, error)
            self._stopping.wait(PAUSE_S)
        raise _StoppedError

    def _publish(self, message: TaskMessage, *, expired: bool) -> None:
        """Publish before the messages of its priority, where the broker can.  An expired task has no room that would be idle."""
        self._front.is_wanted = not expired
        top = None if expired or self._producer.connection.transport.driver_type != "amqp" else top_priority(self._app)
        priority = top and min(top, int(message.options.get("priority") or 0) + 1)
        message.with_turn(expired=expired, priority=priority).publish(self._app, self._producer, mandatory=True)

    def _reset_connection(self) -> None:
        """Close the connection.  The new one opens at its first use."""
        former, self._producer = self._producer, producer_for(self._app)
        if self._producer.connection.get_transport_cls().driver_type == "redis":
            write_messages_with(self._producer.connection, self._front)
        with suppress(Exception):  # it may be broken
            former.connection.release()
