"""The worker's session with the cluster.  The main process keeps it, for itself and its pool children.

A thread opens the session, and opens a new one when it is lost.  A worker starts even if the cluster does not answer: tasks without
a lock run, and guarded tasks go back to the broker until there is a session.
"""

import logging
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from coord_celery.adapter.request import acknowledge_soon
from coord_celery.cluster.link import NO_SESSION, SESSION_WAIT_S, waiting_for_session
from coord_celery.config.setting_names import with_real_names
from coord_celery.config.settings import Settings
from coord_celery.pool.contact import Contact
from coord_celery.pool.shared_state import LossPolicy, SharedState, StopCause
from coord_celery.pool.stoppable import Stoppable
from coord_celery.worker.lost_sessions import LostSessions
from coord_celery.worker.stopper import Stopper
from coord_core import Client, SessionState, errors

logger = logging.getLogger("coord.celery")

_RETRY_S = 1.0
_OPEN_TIMEOUT_S = 10.0
#: How often one client waits for a session during an outage, before a new one starts again at the URL's addresses.
_WAITS_PER_CLIENT_MAX = 6
#: How often the same reason for a missing session is logged, in seconds.
_LOG_INTERVAL_S = 60.0
#: How often to check whether there is a session, and whether the children of a lost one have ended, in seconds.
_POLL_S = 0.05


class WorkerSession:
    """The main process's connection (`cluster/link.py`), for signal handlers and for tasks of the solo and threads pools."""

    def __init__(self, settings: Settings, shared_state: SharedState | None, hub: Any = None) -> None:
        self.settings = settings
        self._shared_state = shared_state
        #: The worker's event loop, where it has one.
        self._hub = hub
        #: Called with the client of each new session.  It must not block.
        self.on_open: Callable[[Client], object] = lambda _: None
        #: Where to record whether the cluster answers.
        self.contact = Contact()
        #: The client of the worker's current session; None while there is no session.
        self._client: Client | None = None
        #: The session that the children use.  Their locks end with it.
        self._session_id = 0
        #: The ids of all sessions so far.  A recreated cluster reuses ids, but the children must be able to distinguish the
        #: sessions.
        self._session_ids: set[int] = set()
        #: Set when the session was lost, and when the worker stops.
        self._changed = threading.Event()
        self._stopping = False
        # The last logged reason for a missing session, and when it was logged.
        self._last_logged_error = ("", 0.0)
        #: None in the prefork pool, whose tasks run in other processes.
        self._stopper = Stopper(settings, self.lease) if shared_state is None else None
        #: An item for each task that holds or requests a lock in this process.
        self._loss_policies: list[LossPolicy] = []
        self._lost_sessions = LostSessions(shared_state, self._stopper)
        self._thread = threading.Thread(target=self._run, name="coord-session", daemon=True)

    def start(self) -> None:
        self.contact.record(is_lost=True)
        self._thread.start()
        if self._stopper is not None:
            self._stopper.start()

    def stop(self) -> None:
        """Close the session, which releases all its locks at once.

        In an outage, the close goes on in the background.  Celery gives the worker's unstarted messages back only after this, and
        a supervisor may kill the worker soon.
        """
        if self._stopper is not None:
            self._stopper.end()
        self._stopping = True
        self._changed.set()
        if self._thread.ident is not None:
            self._thread.join(0 if self.contact.is_lost else self.settings.wait_s)

    def client(self) -> Client:
        with waiting_for_session(self.settings) as left_s:
            deadline_s = time.monotonic() + min(SESSION_WAIT_S, left_s)
            while (client := self._client) is None:
                if self._stopping or time.monotonic() > deadline_s:
                    raise errors.Unavailable(NO_SESSION)
                # Poll instead of using an Event: with gevent, an OS thread cannot wait for an Event of another thread's greenlets.
                time.sleep(_POLL_S)
        return client

    def dispatcher_client(self) -> Client:
        """Return the client of the thread that sends waiting tasks to the broker."""
        return self.client()

    def lease(self) -> tuple[int, int]:
        """Return the session and the end of its lease (nanoseconds of CLOCK_BOOTTIME); (0, 0) if there is no session."""
        client = self._client
        if client is None:
            return 0, 0
        # Read the deadline first.  If a new session starts in between, the check of its number below fails.
        end = client.session.lease_deadline
        if end is None or client.session.session_id != self._session_id:
            return 0, 0
        return self._session_id, int(end * 1e9)

    def watch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> Callable[..., None] | None:
        self._loss_policies.append(loss_policy)
        if self._stopper is None or not loss_policy:
            return None
        self._stopper.add(task)
        return partial(self._stopper.stop, task, cause=StopCause.LOCK_TAKEN)

    def unwatch_lease(self, loss_policy: LossPolicy, task: Stoppable) -> None:
        if self._stopper is not None:
            self._stopper.remove(task)
        self._loss_policies.remove(loss_policy)

    def set_permits_session(self, run: object, session_id: int) -> None:
        self._lost_sessions.set_permits_session(run, session_id)

    def acknowledge(self, delivery: str) -> None:
        acknowledge_soon(delivery, self._hub)

    def close(self) -> None:
        """See `stop`."""

    def _run(self) -> None:
        while not self._stopping:
            client = self._open_session()
            if client is None:
                continue
            if not self._adopt_session(client):
                self._close(client)
                continue
            self._changed.clear()
            client.session.on_state_change(lambda *_: self._changed.set())
            session_id = self._session_id
            self._lost_sessions.on_open(client, session_id)
            self.on_open(client)
            self._client = client
            self._last_logged_error = ("", 0.0)
            logger.info("session %d with coord is open: tasks that need a lock can run", session_id)
            is_lost = self._wait_until_session_lost(client)
            self._client = None
            if is_lost:
                self.contact.record(is_lost=True)
                logger.error("session %d with coord was lost; tasks that held its locks are being stopped", session_id)
                self._lost_sessions.on_lost(client, session_id)
                self._wait_until_lock_holders_stopped()
                threading.Thread(target=self._close_after_tasks, args=(client, session_id), name="coord-close", daemon=True).start()
            else:
                self._close(client)

    def _adopt_session(self, client: Client) -> bool:
        """Make the client's session that of the worker.  Return False if the children could mistake it for an earlier one."""
        session_id = client.session.session_id
        if session_id is None or session_id in self._session_ids:
            return False
        self._session_ids.add(session_id)
        self._session_id = session_id
        if self._shared_state is not None:
            self._shared_state.publish_cluster(client.session.cluster_id)
        return True

    def _open_session(self) -> Client | None:
        client = Client(self.settings.cluster)
        for _ in range(_WAITS_PER_CLIENT_MAX):
            try:
                client.wait_connected(timeout=self._open_timeout_s())
            except errors.CoordError as error:
                self._log_connect_error(error.message)
                # While its nodes report an outage, keep the client, which has backed off.  Otherwise the cluster may have been
                # replaced, and only a new client accepts another one.
                if self._stopping or not error.details.get("outage"):
                    break
            else:
                return client
        self._close(client)
        self._changed.wait(_RETRY_S)
        return None

    def _open_timeout_s(self) -> float:
        """Each wait ends the client's backoff.  Runs that go on need the new session before the lost one expires."""
        if self._lost_sessions.has_permits_outside(0):
            return min(_OPEN_TIMEOUT_S, max(_RETRY_S, self.settings.cluster.ttl_ms / 3000))
        return _OPEN_TIMEOUT_S

    def _log_connect_error(self, reason: str) -> None:
        logged, at = self._last_logged_error
        if reason != logged or time.monotonic() - at >= _LOG_INTERVAL_S:
            self._last_logged_error = (reason, time.monotonic())
            logger.error("no session with coord, so singleton and limited tasks wait: %s", reason)

    def _wait_until_session_lost(self, client: Client) -> bool:
        """Return True when the session is lost, even if the client has already opened a new one; False when the worker stops."""
        while not self._stopping and client.session.session_id == self._session_id:
            self.contact.record(is_lost=client.session.state is not SessionState.CONNECTED)
            self._changed.wait()
            self._changed.clear()
        return not self._stopping

    def _close(self, client: Client) -> None:
        try:
            client.close()
        except errors.CoordError as error:
            setting = with_real_names("coord_session_ttl")
            logger.warning("the session with coord may still be open; it expires after %s: %s", setting, error)

    def _close_after_tasks(self, client: Client, session_id: int) -> None:
        """Close the client of a lost session when no work relies on its locks, or else when the session has expired.

        If an operator is ending the session, the close tells the cluster that the next holders can start.
        """
        deadline_s = time.monotonic() + self.settings.cluster.ttl_ms / 1000
        while self._is_in_use(session_id) and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
        self._close(client)

    def _is_in_use(self, session_id: int) -> bool:
        """Whether a task of this process holds a lock, or a pool process may yet have to kill the programs of its run."""
        if self._loss_policies:
            return True
        if self._shared_state is None:
            return False
        return any(slot.run_number and slot.session == session_id for slot in self._shared_state.occupied())

    def _wait_until_lock_holders_stopped(self) -> None:
        """Wait until the children of the old session have been stopped, before a new session is opened."""
        while self._shared_state is not None and not self._stopping:
            if not any(slot.loss_policy.stops_at_lease_end for slot in self._shared_state.occupied()):
                return
            time.sleep(_POLL_S)
