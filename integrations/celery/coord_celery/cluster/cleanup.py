"""A background thread that cleans up in the cluster, for threads that must not block.

The first job starts the thread.  If the cluster does not answer, a job is tried again, with growing pauses, until it succeeds or is
too old.  Any other error is logged, and ends only that job.  Safety does not depend on the thread: everything that remains expires
with its TTL or its session.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from coord_core import errors
from coord_core.system import forks
from coord_core.system.greenlets import RLock, SimpleQueue, Thread, start_thread

logger = logging.getLogger("coord.celery")

JOBS_MAX = 10_000
#: How long a job is retried by default, in seconds.
RETRY_TIMEOUT_S = 600.0
#: The longest pause between two attempts; the first is a tenth of a second.
PAUSE_S_MAX = 5.0


@dataclass(frozen=True, slots=True)
class CleanupJob:
    """One job: call `act` until it raises no exception."""

    name: str
    act: Callable[[], object]
    queued_s: float


class CleanupThread:
    """The thread and its queue.  A forked child starts with an empty queue, because the parent finishes its own jobs."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], object] = time.sleep,
        *,
        retry_timeout_s: float = RETRY_TIMEOUT_S,
    ) -> None:
        self._retry_timeout_s = retry_timeout_s
        self._clock = clock
        self._pause = pause
        self._reset()
        forks.in_child(self._reset)

    def _reset(self) -> None:
        # The queue and the lock are reentrant, because a signal handler may put a job while its own thread is putting one.
        self._jobs: SimpleQueue[CleanupJob] = SimpleQueue()
        self._starting = RLock()
        self._thread: Thread | None = None

    def put(self, name: str, act: Callable[[], object]) -> None:
        """Call `act` soon, in the background.  Never blocks and never raises."""
        forks.generation()  # This call resets the object in a child process that was forked without running the at-fork hooks.
        if self._jobs.qsize() >= JOBS_MAX:
            logger.warning("cleanup: the queue is full, so this is left to expire: %s", name)
            return
        self._jobs.put(CleanupJob(name, act, self._clock()))
        with self._starting:
            if self._thread is None or not self._thread.is_alive():
                self._thread = start_thread(self._run, "coord-cleanup")

    def _run(self) -> None:
        while True:
            job = self._jobs.get()
            try:
                self._run_with_retries(job)
            except Exception as error:
                with_stack = logger.isEnabledFor(logging.DEBUG)
                logger.error("cleanup: a job has failed, so this is left to expire: %s (%r)", job.name, error, exc_info=with_stack)

    def _run_with_retries(self, job: CleanupJob) -> None:
        pause_s = 0.1
        while True:
            try:
                job.act()
                return
            except errors.LostError, errors.RequestError:
                return  # the job is obsolete: its target is already deleted, or is not ours
            except errors.CoordError as error:
                if self._clock() - job.queued_s > self._retry_timeout_s:
                    logger.warning("cleanup: the cluster did not answer, so this is left to expire: %s (%s)", job.name, error)
                    return
            self._pause(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)


#: The cleanup thread of this process, for jobs that are not urgent.
cleanup = CleanupThread()
