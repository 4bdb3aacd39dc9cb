"""Says why coord has stopped a task: once in the log, and in the error with which the task fails.

A process that kills a pool process first writes the cause into that one's slot (`pool/watchdog.py`).  Only that counts: a pool
process without a cause was killed by something else, even if its lease has ended since.

The child monitor calls `record`, and the task's request calls `explain`, in either order.  So both read the cause, and the first
one that knows the task logs it.  In the other pools, the exception `Stopped` has the cause.
"""

import logging
import threading
import time
from collections import deque
from dataclasses import dataclass
from typing import Any

from coord_celery.adapter.request import task_of_process
from coord_celery.adapter.tracer import Stop
from coord_celery.config.setting_names import with_real_names
from coord_celery.config.settings import Settings
from coord_celery.pool.shared_state import SLOTS_MAX, Progress, SharedState, Slot, StopCause
from coord_celery.pool.stoppable import Stopped
from coord_core.system.clocks import read_together

logger = logging.getLogger("coord.celery")

#: How the text of the error starts.
STOPPED_BY_COORD = "coord stopped "

#: The reason for each cause.  `watching/monitoring/problem.py` finds these words in the errors that workers have stored.
REASONS = {
    StopCause.SESSION_NOT_RENEWED: "its worker could not renew its session",
    StopCause.SESSION_ENDED: "an operator or the cluster has ended its worker's session",
    StopCause.WORKFLOW_NOT_RENEWED: "it could not renew its workflow's lock in time",
    StopCause.LOCK_TAKEN: "its lock was taken away",
    StopCause.COPY_RUNS: "a copy of its message runs",
}
#: `Run.stop` logs these, for example with the operator's name and reason.
_LOGGED_BY_THE_RUN = (StopCause.LOCK_TAKEN, StopCause.COPY_RUNS)


def reasons_of(settings: Settings, conf: Any) -> dict[StopCause, str]:
    """Return `REASONS`, with the durations of these settings."""
    ttl_s = settings.cluster.ttl_ms / 1000
    silent_s = round(ttl_s - settings.lease_margin_s, 1)
    reasons = dict(REASONS)
    reasons[StopCause.SESSION_NOT_RENEWED] += with_real_names(f" for {silent_s:g} s (coord_session_ttl is {ttl_s:g} s)", conf)
    return reasons


def explain_exception(name: str, task_id: str, stopped: Stopped) -> Stop:
    """Log and describe a task that this exception has ended."""
    if stopped.cause not in _LOGGED_BY_THE_RUN:
        logger.error("coord stopped %s[%s], because %s", name, task_id, stopped.reason)
    return _describe(name, stopped.cause, stopped.reason, Progress.NONE)


def _describe(name: str, cause: StopCause, reason: str, progress: Progress) -> Stop:
    return Stop(
        text=f"{STOPPED_BY_COORD}{name}, because {reason}",
        is_session_lost=cause is StopCause.SESSION_NOT_RENEWED,
        has_successor=progress is Progress.HAS_SUCCESSOR,
        has_result=progress is Progress.HAS_RESULT,
        has_copy=cause is StopCause.COPY_RUNS,
    )


@dataclass(slots=True)
class _Kill:
    pid: int
    started: int
    cause: StopCause
    #: When it was recorded, on the clock `time.monotonic`.  A task that starts later runs in another process with the same pid.
    at_s: float
    progress: Progress = Progress.NONE
    #: The id of the task that was logged as stopped.
    logged_id: str = ""


class StoppedTasks:
    """The last pool processes of a worker that coord has killed.  Any thread may use it."""

    def __init__(self, shared_state: SharedState, settings: Settings, conf: Any) -> None:
        self._shared_state = shared_state
        self._kills: deque[_Kill] = deque(maxlen=SLOTS_MAX)
        self._lock = threading.Lock()
        self._reasons = reasons_of(settings, conf)

    def record(self, slot: Slot) -> None:
        """Remember and log why coord has killed the slot's process, if it has.  Call it before the slot is freed."""
        with self._lock:
            kill = self._kill_of(slot)
            if kill is None:
                return
            if task := task_of_process(kill.pid):
                self._log_once(kill, *task)

    def explain(self, name: str, task_id: str, pid: int, accepted_s: float) -> Stop | None:
        """Describe the end of a task whose process is lost; None unless coord has killed it.

        `accepted_s`: when the process has accepted the task, on the clock `time.monotonic`.
        """
        with self._lock:
            for slot in self._shared_state.occupied():
                self._kill_of(slot)
            for kill in reversed(self._kills):
                if kill.pid == pid and accepted_s <= kill.at_s:
                    self._log_once(kill, name, task_id)
                    return _describe(name, kill.cause, self._reasons[kill.cause], kill.progress)
        return None

    def log_lock_lost(self, pid: int, cause: StopCause) -> None:
        """Log that a task with on_lost="raise" gets its signal."""
        task = task_of_process(pid)
        if task is None:
            logger.error("The task of pool process %d gets LockLost, because %s", pid, self._reasons[cause])
        else:
            logger.error("Task %s[%s] gets LockLost, because %s", *task, self._reasons[cause])

    def _kill_of(self, slot: Slot) -> _Kill | None:
        pid, started, cause, progress = read_together(lambda: (slot.pid, slot.started, slot.kill_cause, slot.progress))
        if cause is StopCause.NONE:
            return None
        for kill in reversed(self._kills):
            if (kill.pid, kill.started) == (pid, started):
                kill.progress = progress  # the process may have been alive at the first reading
                return kill
        kill = _Kill(pid, started, cause, time.monotonic(), progress)
        self._kills.append(kill)
        return kill

    def _log_once(self, kill: _Kill, name: str, task_id: str) -> None:
        if kill.cause in _LOGGED_BY_THE_RUN:
            return
        if kill.logged_id == task_id:
            return
        kill.logged_id = task_id
        logger.error("coord stopped %s[%s] in pool process %d, because %s", name, task_id, kill.pid, self._reasons[kill.cause])
