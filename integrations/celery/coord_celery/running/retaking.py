"""Takes the permits of a run again that goes on after the loss of its worker's session (ADR 137).

Such a run holds only permits that leave room for others, and perhaps the lock of its message (`Run.choose_loss_policy`).  When its
session is lost, a thread waits for the worker's next one, and sends `Retake`.  The new grants replace those in `Run.held`.  Until
then, the worker does not close the lost session, so no waiting task gets the permits (`worker/lost_sessions.py`).

Rules:
- The thread changes `Run.held` only under the mutex, and not after `end`.  If the run has ended meanwhile, it releases the grants.
- `Retake` has no timeout.  So its outcome is unknown only if its session is lost, too, and the next request names that session.
- The run is stopped if the cluster refuses: a copy of its message runs, an operator stops it, or one of its limits is a lock now.
  After any other error, the run goes on, and the thread tries again.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from coord_celery.cluster.link import PoolChildConnection
from coord_celery.messages.headers import RECEIVED
from coord_celery.pool.shared_state import LossPolicy, StopCause
from coord_celery.running.run_state import Run
from coord_celery.throttled_log import ThrottledLog
from coord_celery.worker.session import WorkerSession
from coord_core import Client, SessionState, errors
from coord_core.client.jobs import Jobs, Part
from coord_core.protocol.jobs import LOST_SESSIONS_MAX, Blocked, HeldPermits, Retake
from coord_core.types import SessionId

logger = logging.getLogger("coord.celery")
_throttled_log = ThrottledLog()

#: The pause after a failed attempt, in seconds.
_RETRY_S = 0.5

_REASONS = {
    "copy": "a copy of its message runs",
    "revoked": "an operator has ended its session or broken its lock",
    "full": "one of its limits has become a lock, which another task holds",
}


def start(run: Run) -> None:
    """Let a run go on after the loss of its session if it may.  Call it before the body, when the run holds all that it keeps."""
    if not run.loss_policy:
        return
    run.choose_loss_policy()
    if run.loss_policy is not LossPolicy.RETAKE or not run.held:
        return
    assert isinstance(run.connection, PoolChildConnection | WorkerSession)
    run.started_with = run.token
    retaker = _Retaker(run, run.connection)
    run.end_retaking = retaker.end
    retaker.watch()


def is_pending(run: Run) -> bool:
    """Whether the run has gone on after the loss of its session, and has no permits under a new one."""
    return run.end_retaking is not None and not all(part.grant.is_held_locally() for part in run.held)


class _Retaker:
    def __init__(self, run: Run, connection: PoolChildConnection | WorkerSession) -> None:
        self._run = run
        self._connection = connection
        self._mutex = threading.RLock()
        self._has_ended = False
        self._is_retaking = False
        #: The sessions that may have grants of the run, each with the id of its cluster.
        self._sessions: deque[tuple[str, SessionId]] = deque(maxlen=LOST_SESSIONS_MAX)
        self._stop_watching: Callable[[], None] = lambda: None

    def watch(self) -> None:
        """Start to retake when the session of the run's present grants ends."""
        with self._mutex:
            part = self._run.held[0]
            jobs = Jobs.of(part)
            jobs.keep_session_when_lost()
            self._add_session(jobs.session.cluster_id, part.grant.session_id)
            self._connection.set_permits_session(self, part.grant.session_id)
            self._is_retaking = False

            def check_session(_state: SessionState) -> None:
                has_ended = jobs.session.state in (SessionState.LOST, SessionState.CLOSED)
                if has_ended or jobs.session.session_id != part.grant.session_id:
                    self._start_thread(part)

            self._stop_watching()
            self._stop_watching = jobs.session.on_state_change(check_session)
            check_session(jobs.session.state)

    def end(self) -> None:
        """Leave the run's grants as they are.  It does not wait for the cluster."""
        with self._mutex:
            self._has_ended = True
            self._stop_watching()
            self._connection.set_permits_session(self, 0)

    def _add_session(self, cluster_id: str, session_id: SessionId) -> None:
        if (cluster_id, session_id) not in self._sessions:
            self._sessions.append((cluster_id, session_id))

    def _start_thread(self, lost: Part) -> None:
        with self._mutex:
            if self._has_ended or self._is_retaking or lost not in self._run.held:
                return
            self._is_retaking = True
            parts = list(self._run.held)
        # Use `threading`, so that the thread is a greenlet in a process that gevent or eventlet has patched.
        threading.Thread(target=self._retake, args=(parts,), name="coord-retake", daemon=True).start()

    # --- In the thread ------------------------------------------------------------------------------------------------------------

    def _retake(self, parts: list[Part]) -> None:
        name = self._run.task.name
        while not self._has_ended:
            try:
                answer = self._ask(self._connection.client(), parts)
            except errors.RetryableError, errors.LostError, errors.OutcomeUnknown:
                pass  # the worker logs the outage
            except errors.CoordError as error:
                reason = self._run.shown_text(error)
                _throttled_log.error("Task %s runs, but does not count in its limits until coord accepts it: %s", name, reason)
            else:
                self._use_answer(answer, parts)
                return
            time.sleep(_RETRY_S)

    def _ask(self, client: Client, parts: list[Part]) -> list[Part] | Blocked:
        run = self._run
        cluster_id, session_id = client.session.cluster_id, client.session.session_id
        if session_id is None:
            raise errors.Unavailable("the session is lost, too")
        own = (cluster_id, session_id)
        # Another cluster has other sessions with the same ids.
        lost = tuple(each[1] for each in self._sessions if each != own and each[0] == cluster_id)
        self._add_session(*own)

        needs = {need.path: need for need in run.demand.needs}
        permits = []
        own_lock = ""
        for part in parts:
            path = part.grant.path
            if part.is_lock:
                own_lock = path
            else:
                permits.append(HeldPermits(path, needs[path].amount, needs[path].limit, part.grant.token))
        checks_label = run.options.rules.locks and self._may_have_copies()
        return Jobs(client).retake(Retake(run.owner, tuple(permits), lost, own_lock, checks_label, run.will), run.label)

    def _may_have_copies(self) -> bool:
        """Whether the broker may have delivered the message again.  Otherwise a holder with the task's id is another message."""
        run = self._run
        received_at = run.request.get(RECEIVED)
        if run.is_inline or received_at is None:
            return False
        if run.task.acks_late or run.may_have_run_before:
            return True
        return run.task.app.coord_link.renewals().has_lapsed_since(received_at)

    def _use_answer(self, answer: list[Part] | Blocked, former: list[Part]) -> None:
        run = self._run
        with self._mutex:
            if isinstance(answer, Blocked):
                if not self._has_ended:
                    cause = StopCause.COPY_RUNS if answer.reason == "copy" else StopCause.LOCK_TAKEN
                    run.stop(_REASONS[answer.reason], cause)
                return
            if not self._has_ended:
                by_path = {part.grant.path: part for part in answer}
                run.held = [by_path[part.grant.path] for part in former]
                run.listen_for_breaks(Jobs.of(answer[0]).session)
                self.watch()
                logger.info("Task %s[%s] has its permits again", run.task.name, run.task_id)
                return
        with suppress(errors.LostError):  # they have ended with their session
            Jobs.of(answer[0]).release(answer, wait=False)
