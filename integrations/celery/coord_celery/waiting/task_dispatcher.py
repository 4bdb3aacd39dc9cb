"""The dispatcher: a thread of the main process that sends parked tasks to the broker when it is their turn.

If a task must not run, or the broker does not accept it, the dispatcher refuses it (`refused.py`) and continues with the next one.

Two projects (`project.py`) whose apps have the same name share a parking lot.  So if a task belongs to the other project, the
dispatcher lets a worker of that project take over.  If there is none, it puts the task aside (`KeptTasks`).  A worker of that
project sends it later: when it starts, or soon after.

Every worker has one.  A lock ensures that one of them works; the others stand by.  It sends a task first and commits it to the
cluster afterwards. If it dies in between, the next dispatcher sends the task again, and the second copy is dropped when it is about
to run (`parking.py`).
"""

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from amqp.exceptions import IrrecoverableChannelError, MessageNacked
from celery import Celery
from kombu.exceptions import OperationalError
from kombu.messaging import Producer

from coord_celery.adapter.redis_front import FrontWriter
from coord_celery.adapter.redis_writing import write_messages_with
from coord_celery.messages import CONFIRM_S, PROJECT_HEADER, TaskMessage, producer_for, top_priority
from coord_celery.paths import app_path
from coord_celery.project import Project
from coord_celery.signing import Keyring, KeysUnusable
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.waiting.parking import TaskRefused, check_signature, decode_message, location_of, parking_path
from coord_celery.waiting.refused import KeptTasks, RefusedTasks
from coord_celery.worker.session import WorkerSession
from coord_core import Client, DistributedLock, Piece, errors

logger = logging.getLogger("coord.celery")

#: These errors mean that a message can never be sent: its exchange is missing, or its compression is unknown.  Kombu counts
#: KeyError among the connection errors of Redis, but only because its consumers can raise it on a lost connection.
_PERMANENT_ERRORS = (IrrecoverableChannelError, KeyError)

#: RabbitMQ's reply code for a message that reaches no queue.
_NO_ROUTE = 312

#: How long a worker that is shut down waits for the dispatcher, in seconds: a little longer than for a broker's confirmation.
STOP_S = CONFIRM_S + 2

#: How long the dispatcher waits for a worker of another project to take over and send that project's task, in seconds.  All waiting
#: tasks stall meanwhile.  If no such worker appears, then for the next `ABSENT_S` seconds the dispatcher sets that project's tasks
#: aside without waiting.
TAKEOVER_S = 2.0
ABSENT_S = 60.0

#: How often a standby dispatcher checks for tasks of its project that were set aside, in seconds.
POLL_INTERVAL_S = 60.0

#: Maximum number of standby workers that are searched for one of another project.
_WAITERS_MAX = 1_000

#: Pause after an error of the cluster or the broker, in seconds.
PAUSE_S = 1.0


class TaskDispatcher:
    """Sends waiting tasks while the worker has a session."""

    def __init__(self, app: Celery, session: WorkerSession) -> None:
        self._app = app
        self._session = session
        #: The dispatcher has its own broker connection, because the worker's belongs to the event loop.
        self._producer: Producer | None = None
        self._front = FrontWriter()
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
                self._dispatch(self._session.dispatcher_client())
            except KeysUnusable as error:
                logger.error("waiting tasks cannot be checked, trying again: %s", error)
            except errors.CoordError as error:
                logger.debug("the dispatcher of waiting tasks starts again: %s", error)
            # Survive any error, such as one from the broker's library.  If this thread ended, tasks would wait for ever.
            except Exception:
                logger.exception("waiting tasks cannot be sent to the broker, trying again")
            self._stopping.wait(PAUSE_S)
        self._disconnect()

    def _dispatch(self, client: Client) -> None:
        """Send the tasks that the cluster hands out, until the session or the worker ends."""
        refused, lock = RefusedTasks(self._app, client), client.lock(app_path(self._app.main, "porter"))
        with (
            self._stand_by(client, lock, refused),
            client.parking(parking_path(self._app)).consume() as pieces,
            LostTurns(self._app, client) as turns,
        ):
            has_sent_kept = self._send_set_aside_tasks(client, refused)
            if number := len(refused):
                logger.warning("%d refused tasks wait for an operator; see `celery -A APP coord refused ls`", number)
            for piece in pieces:
                has_sent_kept = has_sent_kept or self._send_set_aside_tasks(client, refused)
                try:
                    message = self._verify_and_decode(piece)
                    owner = Project.parse(message.headers.get(PROJECT_HEADER))
                    if not self._project.is_other(owner):
                        if not self._send(piece.id, message, expired=piece.expired):
                            return
                        turns.record_sent(piece.key, message)
                    elif self._has_successor(owner, lock):
                        return
                    else:
                        self._set_aside(client, owner, piece)
                except TaskRefused as error:
                    self._disconnect()  # the broker may have closed the channel
                    refused.add(piece, str(error))
                pieces.worked_off()

    def _verify_and_decode(self, piece: Piece) -> TaskMessage:
        """Return the task's message.  Raises `TaskRefused`."""
        check_signature(piece.message, Keyring.read(self._app), location_of(self._app, piece.key, piece.id))
        return decode_message(piece.message)

    @property
    def _project(self) -> Project:
        project: Project = self._app.coord_link.settings.project
        return project

    def _has_successor(self, owner: Project, lock: DistributedLock) -> bool:
        """Return whether a worker of the other project can take over.  Wait for a while if there is none."""
        started = time.monotonic()
        timeout_s = 0 if started < self._absent.get(owner, -ABSENT_S) + ABSENT_S else TAKEOVER_S
        while not any(owner.is_same(Project.of_owner(waiter.owner)) for waiter in lock.waiters(_WAITERS_MAX)):
            if time.monotonic() >= started + timeout_s:
                if timeout_s:
                    self._absent[owner] = time.monotonic()
                    logger.warning(
                        "tasks of the project %s wait until it has a worker; this worker belongs to %s", owner, self._project
                    )
                return False
            if self._stopping.wait(PAUSE_S / 10):
                return True
        self._absent.pop(owner, None)
        return True

    def _set_aside(self, client: Client, owner: Project, piece: Piece) -> None:
        """Put a task aside until its project has a worker, and let the next one of its key be called.  Raises `TaskRefused`."""
        try:
            KeptTasks.of_project(self._app, client, owner).add(piece)
        except errors.LimitExceeded as error:
            raise TaskRefused(f"its project {owner} has no worker, and too many of its tasks wait: {error}") from error
        client.parking(parking_path(self._app)).unpark(piece.key, piece.id)

    @contextmanager
    def _stand_by(self, client: Client, lock: DistributedLock, refused: RefusedTasks) -> Iterator[None]:
        """Hold the lock.  Until it is granted, send the tasks of this project that others put aside."""
        while True:
            self._send_set_aside_tasks(client, refused)
            if lock.acquire(POLL_INTERVAL_S):
                break
        # No `with lock`: closing the client would then keep the lock for a blocked dispatcher (`GreenletWatch`).
        try:
            yield
        finally:
            with suppress(errors.CoordError):  # a lost lock must not hide the dispatcher's own error
                lock.release()

    def _send_set_aside_tasks(self, client: Client, refused: RefusedTasks) -> bool:
        """Send the tasks that have waited for a worker of this project.  Return False if another process reads them now."""
        tasks = KeptTasks.of_project(self._app, client, self._project)
        try:
            for piece in tasks:
                try:
                    if not self._send(piece.id, self._verify_and_decode(piece), expired=piece.expired):
                        break
                except TaskRefused as error:
                    self._disconnect()
                    refused.add(piece, str(error))
                tasks.remove(piece)
        except errors.Busy:
            return False
        return True

    def _send(self, id: str, message: TaskMessage, *, expired: bool) -> bool:
        """Send one task, and try again until the broker accepts it.  Return False if the worker ends first.

        Raises `TaskRefused`.
        """
        while not self._stopping.is_set():
            try:
                self._publish(message, expired=expired)
                return True
            except self._transport_errors() as error:
                logger.warning("task %s has waited and cannot be sent to the broker, trying again: %s", id, error)
            self._disconnect()
            self._stopping.wait(PAUSE_S)
        return False

    def _publish(self, message: TaskMessage, *, expired: bool) -> None:
        producer = self._connected_producer()
        self._front.is_wanted = not expired
        priority = None if expired else top_priority(self._app, producer.connection.transport.driver_type)
        try:
            message.with_turn(expired=expired, priority=priority).publish(self._app, producer, mandatory=True)
        except Exception as error:
            if self._is_transient(error):
                raise
            raise TaskRefused(f"the broker does not take it: {error!r}") from error

    def _connected_producer(self) -> Producer:
        if self._producer is None:
            self._producer = producer_for(self._app)
            if self._producer.connection.get_transport_cls().driver_type == "redis":
                write_messages_with(self._producer.connection, self._front)
            self._producer.connection.ensure_connection(max_retries=1)
        return self._producer

    def _is_transient(self, error: Exception) -> bool:
        """Whether the error is a problem of the broker, which a retry may fix, and not of this message."""
        is_permanent = isinstance(error, _PERMANENT_ERRORS) or getattr(error, "reply_code", None) == _NO_ROUTE
        return isinstance(error, self._transport_errors()) and not is_permanent and not str(error).startswith("WRONGTYPE")

    def _transport_errors(self) -> tuple[type[BaseException], ...]:
        """Return the exceptions of this broker's transport."""
        assert self._producer is not None
        connection = self._producer.connection
        return (OperationalError, MessageNacked, *connection.connection_errors, *connection.channel_errors)

    def _disconnect(self) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.connection.release()
