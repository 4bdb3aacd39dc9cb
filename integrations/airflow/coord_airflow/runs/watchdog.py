"""`Watchdog`: renews the leases of a task that works, and stops the task when one is lost.

Rule: a task has stopped only when its code and the processes that it has started have ended.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import psutil

from coord_airflow.runs.lease import Lease, keep_all
from coord_core.errors import LostError
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds between two checks whether the task has to stop, or its processes have ended.
_POLL_INTERVAL_S = 0.1
#: When a task is stopped, it has `_ON_KILL_TIMEOUT_S` for its `on_kill` before its child processes are killed.  Then it has
#: `_EXIT_TIMEOUT_S` to exit by itself.
_ON_KILL_TIMEOUT_S, _EXIT_TIMEOUT_S = 1.0, 10.0
#: Seconds in which a killed process ends.
_KILL_TIMEOUT_S = 5.0


class Watchdog:
    """Guards a running task.  `owns_process`: the process runs only this task, so it may be ended."""

    def __init__(self, task_id: str, leases: list[Lease], *, owns_process: bool) -> None:
        self._task_id = task_id
        self._leases = leases
        self._owns_process = owns_process
        #: The reason why the task must stop, once a lease is lost.
        self._stop_reason: str | None = None
        self._children: set[psutil.Process] = set()
        self._is_over = threading.Event()
        self._keeper = threading.Thread(target=asyncio.run, args=(self._keep_leases(),), name="coord-lock", daemon=True)
        self._keeper.start()

    def close(self) -> bool:
        """Stop renewing.  Return whether all processes that the task has started have ended."""
        self._is_over.set()
        self._keeper.join(_KILL_TIMEOUT_S)
        return not any(map(_is_alive, self._children))

    @contextlib.contextmanager
    def watching(self, error: Callable[[str], BaseException] = SystemExit) -> Iterator[None]:
        """Stop the body of the `with` statement with `error`.  Tasks don't catch `SystemExit`, and Airflow retries them."""
        process, terminate, has_ended = os.getpid(), signal.getsignal(signal.SIGTERM), threading.Event()
        earlier_children = _child_processes()

        def stop(number: int, frame: Any) -> None:
            if callable(terminate):
                terminate(number, frame)  # Airflow calls the task's `on_kill`.
            if process == os.getpid() and self._stop_reason is not None:
                raise error(self._stop_reason)

        with handling_termination(stop):
            try:
                if self._stop_reason is not None:
                    raise error(self._stop_reason)
                threading.Thread(
                    target=self._stop_task_if_lost, args=(has_ended, earlier_children), name="coord-watchdog", daemon=True
                ).start()
                yield
            finally:
                has_ended.set()
                self._children = self._children | (_child_processes() - earlier_children)
                if self._stop_reason is not None or isinstance(sys.exception(), LostError):  # as from a `Fence`
                    _kill(self._children)

    async def _keep_leases(self) -> None:
        keeping = asyncio.create_task(keep_all(self._leases))
        while not keeping.done() and not self._is_over.is_set():
            await asyncio.wait([keeping], timeout=_POLL_INTERVAL_S)
        if keeping.done():
            self._stop_reason = f"{self._task_id} must not work without its lock: {keeping.exception()}"

    def _stop_task_if_lost(self, has_ended: threading.Event, earlier_children: set[psutil.Process]) -> None:
        while self._stop_reason is None and not has_ended.is_set():
            has_ended.wait(_POLL_INTERVAL_S)
        if has_ended.is_set():
            return
        logger.error("%s", self._stop_reason)
        self._children = self._children | (_child_processes() - earlier_children)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        has_ended.wait(_ON_KILL_TIMEOUT_S)
        # Operators such as the one behind `@task.virtualenv` would keep waiting for these child processes.
        _kill(self._children)
        if not has_ended.wait(_EXIT_TIMEOUT_S) and self._owns_process:
            _kill(_child_processes() - earlier_children)
            for lease in self._leases:
                threading.Thread(target=lease.end, args=(_KILL_TIMEOUT_S,), daemon=True).start()
            time.sleep(_ON_KILL_TIMEOUT_S)
            os._exit(1)


@contextlib.contextmanager
def handling_termination(handler: Any) -> Iterator[None]:
    before = signal.signal(signal.SIGTERM, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _kill(processes: set[psutil.Process]) -> None:
    """Kill processes and wait for their end.  Leave their exit statuses to the task's code."""
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.kill()
    deadline_s = time.monotonic() + _KILL_TIMEOUT_S
    while any(map(_is_alive, processes)) and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)


def _is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def _child_processes() -> set[psutil.Process]:
    return set(psutil.Process().children(recursive=True))
