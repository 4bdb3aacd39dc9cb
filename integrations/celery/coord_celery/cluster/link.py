"""Connects a process to the cluster.  The connection depends on the role of the process:

    producer        has its own session, opened at the first use
    main process    uses the worker's session (`worker/session.py`)
    pool process    has its own attachment to the worker's session, and a slot in the shared state

Every process is a producer until Celery starts it as something else: a bootstep declares the main process, and the signal
`worker_process_init` a pool process.  A role is not inherited.  So the beat of `worker --beat` is a producer, and so is a process
that a task starts.

The import and `init_app` open no connection.  A forked child starts without one, and opens its own.
"""

import contextlib
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Protocol

from celery import Celery

from coord_celery.config.setting_names import switch, with_real_names
from coord_celery.config.settings import Settings
from coord_celery.pool.contact import Contact
from coord_celery.pool.deferred_acks import send_ack
from coord_celery.pool.shared_state import STATE_VARIABLE, LossPolicy, Renewals, SharedState, Slot, StopCause, boottime_ns
from coord_celery.pool.stoppable import Stoppable
from coord_celery.pool.watchdog import SIGNALS
from coord_core import Client, errors
from coord_core.client.for_plugins import WaitLimit
from coord_core.system import forks
from coord_core.system.greenlets import RLock, start_thread

#: How long a pool child tries to attach, in seconds; then its task goes back to the broker.
ATTACH_TIMEOUT_S = 5.0

#: How long a task waits if the worker has no session, in seconds.  A worker that has just started is opening one.
SESSION_WAIT_S = 3.0
NO_SESSION = "the worker has no session with coord; its log says why"

#: How often a pool child reads the shared state while it waits, in seconds.
_POLL_S = 0.02
_CALL_STOPPED = "the direct call has lost its lock"
_ENDED_STATES = ("LOST", "CLOSED")

#: Set by `giving_up_after`.
_outage_s_max: ContextVar[float | None] = ContextVar("outage_s_max", default=None)


class ProcessConnection(Protocol):
    """A connection of this process to the cluster."""

    #: The settings that the connection was made with.
    settings: Settings

    def client(self) -> Client:
        """Return a client with a session.  Raises `CoordError` if there is none."""

    def watch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> Callable[..., None] | None:
        """Set what to do with this process, or with this task of it, when the lease ends.  Call it before requesting a lock.

        Returns a function that does it at once, on any thread, and takes a `cause`; None if the task is not stopped.
        """

    def unwatch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> None:
        """Undo `watch_lease`, when the lock is released."""

    def acknowledge(self, delivery: str) -> None:
        """Acknowledge the message of a task (`pool/deferred_acks.py`)."""

    def close(self) -> None:
        """Close what this process has opened."""


def waiting_for_session(settings: Settings) -> contextlib.AbstractContextManager[float]:
    """Return a context that gives the seconds for which this thread may wait for a client: see `publishing/outage.py`."""
    limit = WaitLimit.current(settings.cluster)
    if limit is None:
        return contextlib.nullcontext(math.inf)
    return limit.waiting()


def _new_word() -> memoryview[int]:
    return memoryview(bytearray(8)).cast("q")


class Role(Enum):
    PRODUCER = auto()
    MAIN_PROCESS = auto()
    POOL_PROCESS = auto()


class AppLink:
    """The connection of one app.  It is opened at the first use, and again after a fork."""

    def __init__(self, app: Celery) -> None:
        self._app = weakref.ref(app)
        #: The shared state of the app's prefork worker.  Forked pool processes inherit it, and spawned ones open its file.
        self._shared_state: SharedState | None = None
        self._reset()
        forks.in_child(self._reset)

    def _reset(self) -> None:
        self.role = Role.PRODUCER
        #: True in the main process of a prefork pool.
        self.has_pool_processes = False
        #: True if tasks run in the thread that also serves the worker's connection to the broker.
        self.has_solo_pool = False
        #: The thread that runs the event loop of that process.
        self._event_loop_thread: int | None = None
        #: The connection of a worker's main process.  The worker opens and closes it.
        self._worker_session: ProcessConnection | None = None
        self._renewals = Renewals()
        self._contact = Contact()
        self._old_workers = _new_word()
        #: A thread holds this mutex while it replaces `_connection` or `_settings`.
        self._choosing = RLock()
        #: The connection of a producer or of a pool process.  This object opens and closes it.
        self._connection: ProcessConnection | None = None
        self._settings: Settings | None = None
        # The URL that the program had set when the settings were read.
        self._url_set: object = None

    def become_main_process(self, shared_state: SharedState | None, *, has_solo_pool: bool = False) -> None:
        """The app's worker starts in this process.  `shared_state`: None if its pool has no processes."""
        self.role = Role.MAIN_PROCESS
        self._shared_state = shared_state
        self.has_pool_processes = shared_state is not None
        self.has_solo_pool = has_solo_pool

    def use_session(self, session: ProcessConnection) -> None:
        """The worker has started its session.  Until now, the program's own bootsteps have published like a producer."""
        self._worker_session = session

    def enter_event_loop(self) -> None:
        """The worker's event loop runs in this thread from now on."""
        self._event_loop_thread = threading.get_ident()

    def become_producer(self) -> None:
        """The app's worker has stopped."""
        self.role = Role.PRODUCER
        self._worker_session = None
        self._contact = Contact()
        self._old_workers = _new_word()
        self._shared_state = None
        self.has_pool_processes = False
        self._event_loop_thread = None
        self.has_solo_pool = False

    def become_pool_process(self) -> None:
        """Celery has started this process for the app's worker.  Does nothing if that worker's pool has no processes."""
        is_child_of_prefork_worker = self._shared_state is not None or STATE_VARIABLE in os.environ
        if self.role is Role.PRODUCER and is_child_of_prefork_worker:
            with self._choosing:
                self.role = Role.POOL_PROCESS
                self._close_in_background()  # the program's own signal handlers may have published a task

    @property
    def is_in_worker(self) -> bool:
        return self.role is not Role.PRODUCER

    @property
    def must_not_block(self) -> bool:
        """Whether this is the event loop of a prefork worker, which also publishes tasks."""
        return self._event_loop_thread == threading.get_ident()

    @property
    def settings(self) -> Settings:
        """The app's settings.  They are read again if the program sets another `coord_url`, as tests do."""
        app = self._app()
        assert app is not None
        conf = app.conf if app.configured else app.conf.finalize()
        # `conf.get` is much slower than `conf.changes`, so use it only if the settings have a prefix, as with Django.  With Django,
        # `conf.get` also finds the values that `override_settings` sets.
        url_set = conf.changes.get("coord_url"), conf.prefix and conf.get("coord_url")
        if self._settings is None or url_set != self._url_set:
            with self._choosing:
                # Check again: another thread may have read the settings meanwhile.  A second `Settings` object would open a new
                # connection, and close the connection that the other thread uses.
                if self._settings is None or url_set != self._url_set:
                    self._settings = Settings.read(app)
                    self._url_set = url_set
        return self._settings

    @property
    def eager(self) -> bool:
        """Whether eager and direct calls take locks outside of workers, too.  Works without `coord_url`."""
        app = self._app()
        return app is not None and bool(switch(app.conf, "coord_eager"))

    def connection(self) -> ProcessConnection:
        """Return the connection for the role of this process.  A new one contacts the cluster only when its client is used."""
        forks.generation()  # This call resets the object in a child process that was forked without running the at-fork hooks.
        if (session := self._worker_session) is not None:
            return session
        with self._choosing:
            settings = self.settings
            if self._connection is not None and settings is not self._connection.settings:
                self._close_in_background()  # the former cluster may not answer
            if self._connection is None:
                if self.role is Role.POOL_PROCESS:
                    self._connection = PoolChildConnection(settings, self._open_shared_state())
                else:
                    self._connection = ProducerConnection(settings)
            return self._connection

    def renewals(self) -> Renewals:
        """Return the worker's record of its renewals in Redis."""
        if self.role is Role.POOL_PROCESS or self.has_pool_processes:
            return self._open_shared_state().renewals()
        return self._renewals

    def contact(self) -> Contact:
        """Return whether the worker can reach the cluster.  Without a worker, the contact never counts as lost."""
        if self.role is Role.POOL_PROCESS or self._shared_state is not None:
            return self._open_shared_state().contact()
        return self._contact

    def old_workers(self) -> memoryview[int]:
        """Return the word in which the worker records whether one of release 0.9 is connected (`worker/old_workers.py`)."""
        if self.role is Role.POOL_PROCESS or self._shared_state is not None:
            return self._open_shared_state().old_workers()
        return self._old_workers

    @contextlib.contextmanager
    def giving_up_after(self, outage_s: float | None = None) -> Iterator[None]:
        """In this context, `client` waits for the worker's contact, and raises `Unavailable` once an outage has lasted so long.

        The default is `SESSION_WAIT_S`.  It is for messages that have not started: a running task waits for its own timeouts.
        """
        token = _outage_s_max.set(SESSION_WAIT_S if outage_s is None else outage_s)
        try:
            yield
        finally:
            _outage_s_max.reset(token)

    @property
    def is_hidden(self) -> bool:
        """Whether this is a pool process that its worker cannot see (`pool/visibility.py`)."""
        return self.role is Role.POOL_PROCESS and self._open_shared_state().is_pool_hidden()

    def _open_shared_state(self) -> SharedState:
        if self._shared_state is None:  # a spawned pool process
            self._shared_state = SharedState(Path(os.environ[STATE_VARIABLE]))
        return self._shared_state

    @property
    def open_connection(self) -> ProcessConnection | None:
        """What `connection` has returned, unless that was closed since."""
        return self._worker_session or self._connection

    def _close_in_background(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            threading.Thread(target=connection.close, name="coord-close", daemon=True).start()

    def client(self) -> Client:
        if (outage_s := _outage_s_max.get()) is not None:
            self.contact().wait(outage_s)
        return self.connection().client()

    def close(self) -> None:
        """Close the session that this process has opened for itself."""
        with self._choosing:
            connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


class ProducerConnection:
    """The connection of a process that publishes tasks: its own session."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._opening = RLock()
        self._client: Client | None = None

    def client(self) -> Client:
        with self._opening:
            client = former = self._client
            if client is None or client.session.state.name in _ENDED_STATES:
                client = self._client = Client(self.settings.cluster)
        if former is not None and former is not client:
            start_thread(partial(_close, former), "coord-close")  # the cluster may not answer
        return client

    def watch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> None:
        """Does nothing: no main process watches this one."""

    def unwatch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> None:
        """Does nothing: no main process watches this one."""

    def acknowledge(self, delivery: str) -> None:
        """Does nothing: this process has no messages to acknowledge."""

    def close(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            _close(client)


def _close(client: Client) -> None:
    with contextlib.suppress(errors.CoordError):
        client.close()


class PoolChildConnection:
    """The connection of a pool child: an attachment to the worker's session.  The main process knows it from the child's slot."""

    def __init__(self, settings: Settings, shared_state: SharedState) -> None:
        self.settings = settings
        self._shared_state = shared_state
        self._slot: Slot | None = None
        self._client: Client | None = None
        #: The id of the session to which `_client` is attached.
        self._session = 0
        #: One for each run or step in this process that must be stopped if its lock is lost.  The slot has the strongest of them.
        self._loss_policies: list[LossPolicy] = []
        #: The direct calls in all threads, which are stopped with an exception.  They count as `RAISE` until they are closed.
        self._calls: set[Stoppable] = set()
        #: For each run with the loss policy `RETAKE`: the session that has its permits.
        self._permits: dict[object, int] = {}
        self._counting = RLock()
        self._opening = threading.Lock()
        self._claiming = threading.Lock()

    def slot(self) -> Slot:
        """Return the child's slot, which the first call claims."""
        with self._claiming:
            if self._slot is None:
                self._slot = self._shared_state.claim()
            return self._slot

    def client(self) -> Client:
        with waiting_for_session(self.settings) as left_s:
            session = self._wait_for_session(min(SESSION_WAIT_S, left_s))
            return self._client_of(session) or self._attach_once(session)

    def _client_of(self, session: int) -> Client | None:
        """Return the client if it is attached to this session."""
        if self._session != session:  # read this first: `_attach` sets it last
            return None
        client = self._client
        if client is None or client.session.state.name in _ENDED_STATES:
            return None
        return client

    def _attach_once(self, session: int) -> Client:
        """Attach, unless another thread does that meanwhile."""
        with waiting_for_session(self.settings) as left_s:
            if not self._opening.acquire(timeout=min(left_s, threading.TIMEOUT_MAX)):
                raise errors.Unavailable("another thread is still connecting to the cluster")
            try:
                return self._client_of(session) or self._attach(session)
            finally:
                self._opening.release()

    def watch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> Callable[..., None] | None:
        if not loss_policy:
            return None
        if task.spares_caller:
            self._calls.add(task)
            self._write_loss_policy()
            return partial(self._stop_call, task)
        self._loss_policies.append(loss_policy)
        self._write_loss_policy()
        return partial(self._stop_process, LossPolicy.ABORT if loss_policy is LossPolicy.RETAKE else loss_policy)

    def unwatch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> None:
        if not loss_policy:
            return
        if task.spares_caller:
            task.close()
            self._calls.discard(task)
        else:
            self._loss_policies.remove(loss_policy)
        self._write_loss_policy()

    def cause_to_stop(self) -> StopCause:
        """Return why this process can no longer rely on its lease; NONE if it can."""
        lease = self._shared_state.lease()
        if self._slot is None or boottime_ns() < self._slot.stop_at_ns(lease):
            return StopCause.NONE
        return self._slot.cause_of_stop(lease)

    def stop_calls(self, cause: StopCause) -> None:
        """Stop the direct calls of all threads, unless the cause is NONE."""
        if cause:
            for call in self._calls.copy():
                call.stop(cause, _CALL_STOPPED)
        self._write_loss_policy()  # a call that has caught `LockLost` and goes on needs no more signals

    def set_permits_session(self, run: object, session_id: int) -> None:
        """Tell the main process which session has the permits of a run with the loss policy `RETAKE`.  0: the run has ended."""
        with self._counting:
            self._permits[run] = session_id
            if not session_id:
                del self._permits[run]
            self.slot().set_permits_session(min(self._permits.values(), default=0))

    def set_deadline(self, deadline_ns: int) -> None:
        """Have this process stopped at this time (`boottime_ns`), even if the worker's session is still valid.  0: never."""
        if self._slot is not None:
            self._slot.set_deadline(deadline_ns)

    def acknowledge(self, delivery: str) -> None:
        send_ack(self._shared_state.path.parent, delivery)

    def close(self) -> None:
        """Does nothing: the main process closes the attachment when this child has ended."""

    def _stop_call(self, call: Stoppable, cause: StopCause = StopCause.LOCK_TAKEN) -> None:
        call.stop(cause, _CALL_STOPPED)
        os.kill(os.getpid(), SIGNALS[LossPolicy.RAISE])  # it ends a blocking call of the main thread

    def _stop_process(self, loss_policy: LossPolicy, cause: StopCause = StopCause.LOCK_TAKEN) -> None:
        if loss_policy is LossPolicy.ABORT:
            self.slot().set_kill_cause(cause)
        os.kill(os.getpid(), SIGNALS[loss_policy])

    def _wait_for_session(self, timeout_s: float) -> int:
        """Return the id of the worker's session, once its lease is valid.  Raises `Unavailable` after the timeout."""
        deadline_ns = boottime_ns() + int(timeout_s * 1e9)
        while True:
            now_ns = boottime_ns()
            lease = self._shared_state.lease()
            if lease.session and now_ns < lease.stop_at_ns:
                return lease.session
            if now_ns >= deadline_ns:
                raise errors.Unavailable(NO_SESSION)
            time.sleep(_POLL_S)

    def _attach(self, session: int) -> Client:
        """Attach to the session.  Writes the attachment to the shared state before any lock can be granted to it."""
        client = Client(self.settings.cluster, session_id=session, lease=lambda: self._lease_end(session))
        try:
            client.wait_connected(timeout=ATTACH_TIMEOUT_S)
            if not self._shared_state.is_of_cluster(client.session.cluster_id):
                what = "coord_url leads to another cluster than the one that has the session of this worker"
                raise errors.Unavailable(with_real_names(what))
            self._close_previous_attachment(client, session)
        except errors.CoordError:
            client.close(0)
            raise
        attachment = client.session.attachment_id
        assert attachment is not None
        self.slot().attach(session, attachment)
        self._write_loss_policy()
        self._client = client
        self._session = session
        return client

    def _close_previous_attachment(self, successor: Client, session: int) -> None:
        """Close this child's previous attachment while the slot still names it.

        If the child dies now, the main process closes it.
        """
        if self._slot is not None and self._slot.attachment and self._slot.session == session:
            successor.close_attachment(self._slot.attachment)
        client, self._client = self._client, None
        if client is not None:
            with contextlib.suppress(errors.CoordError):
                client.close(0)

    def _lease_end(self, session: int) -> float | None:
        lease = self._shared_state.lease()
        return lease.end_ns / 1e9 if lease.session == session else None

    def _write_loss_policy(self) -> None:
        with self._counting:
            policies = [LossPolicy.RAISE for call in self._calls.copy() if not call.is_closed]
            if self._slot is not None:
                self._slot.set_loss_policy(max((LossPolicy.NONE, *policies, *self._loss_policies)))
