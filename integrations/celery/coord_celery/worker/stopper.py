"""Stops the tasks of the pools threads, solo, gevent and eventlet before their locks can go to others.

It does for them what the child monitor does for pool processes.  Its thread is one of the operating system, so that it also runs
while a greenlet computes.  `pool/stoppable.py` raises the exception.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from coord_celery.config.settings import Settings
from coord_celery.pool.shared_state import LossPolicy, StopCause, boottime_ns
from coord_celery.pool.stoppable import Stoppable
from coord_celery.worker.stopped_tasks import reasons_of
from coord_core.system.greenlets import Hub, Thread, current_hub, start_thread

logger = logging.getLogger("coord.celery")

#: How often to compare the lease with the clock, in seconds.
_TICK_S = 0.1


@dataclass(slots=True)
class _Watched:
    #: The session under which the task has requested its locks, and the end of its lease, as last seen.
    session: int
    end_ns: int
    #: When the task was told to stop.  0: it was not.
    stopped_ns: int = 0
    is_delay_logged: bool = False


class Stopper:
    """Watches the tasks of this process that have a loss policy."""

    def __init__(self, settings: Settings, lease: Callable[[], tuple[int, int]]) -> None:
        """`lease`: see `WorkerSession.lease`."""
        self._settings = settings
        self._lease = lease
        self._watched: dict[Stoppable, _Watched] = {}
        self._hub: Hub | None = None
        self._is_ending = False
        self._thread: Thread | None = None

    def start(self) -> None:
        self._hub = current_hub()
        self._thread = start_thread(self._run, "coord-stopper")

    def end(self) -> None:
        self._is_ending = True
        if self._thread is not None:
            self._thread.join()

    def add(self, task: Stoppable) -> None:
        self._watched[task] = _Watched(*self._lease())

    def remove(self, task: Stoppable) -> None:
        self._watched.pop(task, None)
        task.close()

    def stop(self, task: Stoppable, cause: StopCause) -> None:
        """Any thread may call it."""
        try:
            task.stop(cause, reasons_of(self._settings, task.task.app.conf)[cause])
        except ValueError as error:
            logger.error("Task %s[%s] cannot be stopped, because sys.monitoring is in use: %s", task.task.name, task.task_id, error)

    def stop_holders_of_permits(self) -> None:
        """Stop the tasks that would outlast the lease of their session, because it has ended before its lease."""
        for task in self._watched.copy():
            if task.loss_policy is LossPolicy.RETAKE:
                self.stop(task, StopCause.SESSION_ENDED)

    @property
    def is_stopping_a_task(self) -> bool:
        return any(task.is_stopping for task in self._watched.copy())

    def enforce(self, now_ns: int) -> None:
        """Stop each task whose lease is about to end."""
        for task, watched in self._watched.copy().items():
            if not task.cause and (cause := self._cause_to_stop(task, watched, now_ns)):
                self.stop(task, cause)
            if task.is_stopping:
                self._follow_up(task, watched, now_ns)

    def _run(self) -> None:
        while not self._is_ending:
            self.enforce(boottime_ns())
            time.sleep(_TICK_S)

    def _cause_to_stop(self, task: Stoppable, watched: _Watched, now_ns: int) -> StopCause:
        if task.needs_session:
            session, end_ns = self._lease()
            if session == watched.session:
                watched.end_ns = end_ns
            # Check the old lease first, so that an expired lease is not reported as an ended session.
            if now_ns >= watched.end_ns - self._margin_ns():
                return StopCause.SESSION_NOT_RENEWED
            if session != watched.session:
                return StopCause.SESSION_ENDED
        if 0 < task.deadline_ns <= now_ns:
            return StopCause.WORKFLOW_NOT_RENEWED
        return StopCause.NONE

    def _follow_up(self, task: Stoppable, watched: _Watched, now_ns: int) -> None:
        if self._hub is not None:
            self._hub.call_soon(task.interrupt_wait)
        watched.stopped_ns = watched.stopped_ns or now_ns
        if now_ns - watched.stopped_ns > self._margin_ns() and not watched.is_delay_logged:
            watched.is_delay_logged = True
            what = "has lost its lock, but is still in a blocking call or in a hook, so the next run can overlap it"
            logger.warning("Task %s[%s] %s", task.task.name, task.task_id, what)

    def _margin_ns(self) -> int:
        return int(self._settings.lease_margin_s * 1e9)
