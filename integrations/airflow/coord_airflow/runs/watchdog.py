"""`Watchdog`: renews the leases of a task that works, and stops the task when one is lost (`coord_airflow.stopper`).

Rule: a task has stopped only when its code and the processes that it has started have ended.
"""

import asyncio
import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from coord_airflow.runs.lease import Lease, keep_all
from coord_airflow.stopper import POLL_INTERVAL_S, Stopper

#: Seconds in which a thread of the watchdog ends, or the task's process after it has reported its stop.
_END_TIMEOUT_S = 5.0
#: Seconds for that report.
_REPORT_TIMEOUT_S = 1.0


class Watchdog:
    """Guards a running task.  `owns_process`: the process runs only this task, so it may be ended."""

    def __init__(self, task_id: str, leases: list[Lease], *, owns_process: bool) -> None:
        self._task_id = task_id
        self._leases = leases
        #: The reason why the task must stop, once a lease is lost.
        self._stop_reason: str | None = None
        self._stopper = Stopper(
            lambda: self._stop_reason, is_whole_task=True, owns_process=owns_process, before_exit=self._end_leases
        )
        self._is_over = threading.Event()
        self._keeper = threading.Thread(target=asyncio.run, args=(self._keep_leases(),), name="coord-lock", daemon=True)
        self._keeper.start()

    @property
    def note(self) -> Path | None:
        """A file for the task's processes, which exists only while they may work.  None: this system has no such files."""
        return self._stopper.guard.note

    def close(self) -> bool:
        """Stop renewing.  Return whether all processes that the task has started have ended."""
        self._stopper.close()
        self._is_over.set()
        self._keeper.join(_END_TIMEOUT_S)
        return not self._stopper.has_processes()

    @contextlib.contextmanager
    def watching(self, error: Callable[[str], BaseException] = SystemExit) -> Iterator[None]:
        """Stop the body of the `with` statement with `error`.  Tasks don't catch `SystemExit`, and Airflow retries them."""
        with self._stopper.watching(error):
            yield

    async def _keep_leases(self) -> None:
        keeping = asyncio.create_task(keep_all(self._leases))
        while not keeping.done() and not self._is_over.is_set():
            await asyncio.wait([keeping], timeout=POLL_INTERVAL_S)
        if keeping.done():
            self._stop_reason = f"{self._task_id} must not work without its lock: {keeping.exception()}"

    def _end_leases(self) -> None:
        for lease in self._leases:
            threading.Thread(target=lease.end, args=(_END_TIMEOUT_S,), daemon=True).start()
        time.sleep(_REPORT_TIMEOUT_S)


@contextlib.contextmanager
def handling_termination(handler: Any) -> Iterator[None]:
    before = signal.signal(signal.SIGTERM, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
