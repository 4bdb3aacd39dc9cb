"""Closes a worker's lost sessions, but only when the runs that go on have their permits under the next one.

After an outage, the cluster keeps each session for one more TTL.  A client would close its lost session at once, and waiting tasks
would get the permits of runs that go on (`running/retaking.py`).  So the worker's clients leave that to this module.  The close
only saves time: it frees the locks of the stopped tasks before the session expires, once these have ended.
"""

import contextlib
import threading
import time

from coord_celery.pool import watchdog
from coord_celery.pool.shared_state import SharedState
from coord_celery.worker.stopper import Stopper
from coord_core import Client, errors
from coord_core.client.jobs import Jobs, is_lost_by_lease
from coord_core.types import SessionId

#: How often to check whether all runs have their permits again, in seconds.
_POLL_S = 0.05


class LostSessions:
    def __init__(self, shared_state: SharedState | None, stopper: Stopper | None) -> None:
        """A prefork worker has `shared_state`, and any other one has `stopper`."""
        self._shared_state = shared_state
        self._stopper = stopper
        #: For each run of this process that goes on after a loss: the session that has its permits.
        self._permits: dict[object, int] = {}
        #: The sessions to close, each with the id of its cluster.
        self._unclosed: set[tuple[str, SessionId]] = set()

    def set_permits_session(self, run: object, session_id: int) -> None:
        """Record which session has the permits of a run in this process.  0: it has ended."""
        if session_id:
            self._permits[run] = session_id
        else:
            self._permits.pop(run, None)

    def has_permits_outside(self, session_id: int) -> bool:
        """Whether a run has permits under another session than this one."""
        sessions = list(self._permits.values())
        if self._shared_state is not None:
            sessions += [slot.permits_session for slot in self._shared_state.occupied()]
        return any(each not in (0, session_id) for each in sessions)

    def on_open(self, client: Client, session_id: int) -> None:
        """The worker has a new session.  Does not block."""
        Jobs(client).keep_session_when_lost()
        if self._unclosed:
            threading.Thread(target=self._close_all, args=(client, session_id), name="coord-close", daemon=True).start()

    def on_lost(self, client: Client, session_id: int) -> None:
        """The worker has lost a session.  If an operator or the cluster has ended it, no run goes on with its permits."""
        if is_lost_by_lease(client.session):
            self._unclosed.add((client.session.cluster_id, SessionId(session_id)))
        elif self._shared_state is not None:
            watchdog.stop_holders_of_permits(self._shared_state, session_id)
        elif self._stopper is not None:
            self._stopper.stop_holders_of_permits()

    def _is_relied_on(self, session_id: int) -> bool:
        """Whether a task still works under a session before this one.  A blocking call can delay its stop."""
        if self._stopper is not None and self._stopper.is_stopping_a_task:
            return True
        return self.has_permits_outside(session_id)

    def _close_all(self, client: Client, session_id: int) -> None:
        unclosed = list(self._unclosed)
        expired_s = time.monotonic() + client.session.ttl
        while self._is_relied_on(session_id) and time.monotonic() < expired_s:
            time.sleep(_POLL_S)

        for cluster_id, lost_id in unclosed:
            if client.session.session_id != session_id:
                return  # the thread of the next session closes the rest
            if cluster_id == client.session.cluster_id:  # another cluster has other sessions with the same ids
                with contextlib.suppress(errors.CoordError):  # then it expires
                    Jobs(client).close_lost_session(lost_id)
            self._unclosed.discard((cluster_id, lost_id))
