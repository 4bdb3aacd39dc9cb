"""An asyncio event loop for a simulated process: runs the client's real coroutines on the process's clock.

It supports tasks, futures, `asyncio.sleep` and `asyncio.Event`, but no I/O.  While the process is stopped, the loop waits.  When
the process is killed, its coroutines end where they are: any call in a `finally` raises `Killed`.
"""

import asyncio
import contextlib
import contextvars
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, cast

from tests.simulator.process import Process
from tests.simulator.simulator import SECOND, Violation


class Killed(BaseException):
    """The process was killed."""


class ProcessLoop:
    """The event loop of a process, from its start to its end."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._boot_id = process.boot_id
        self._ready: deque[asyncio.Handle] = deque()
        self._is_due = False
        self._tasks: dict[asyncio.Task[Any], Coroutine[Any, Any, Any]] = {}

    @property
    def is_dead(self) -> bool:
        return not self._process.up or self._process.boot_id != self._boot_id

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a task.  An error in it ends the simulation."""
        self.create_task(work).add_done_callback(_raise_task_error)

    def kill(self) -> None:
        """The process was killed: drop its coroutines now, because the garbage collector would do it at a random time."""
        tasks, self._tasks = self._tasks, {}
        self._ready.clear()
        with self._as_running_loop():
            for task, work in tasks.items():
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                with contextlib.suppress(Killed):
                    work.close()

    # --- the event loop interface of asyncio --------------------------------------------------------------------------------------

    def time(self) -> float:
        return self._process.clock.now_s()

    def is_closed(self) -> bool:
        return False

    def get_debug(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future[Any]:
        if self.is_dead:
            raise Killed
        return asyncio.Future(loop=self._as_loop)

    def create_task(self, work: Coroutine[Any, Any, Any], **more: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(work, loop=self._as_loop, **more)
        self._tasks[task] = work
        task.add_done_callback(self._tasks.pop)
        return task

    def call_soon(
        self, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, arguments, self._as_loop, context)
        self._make_ready(handle)
        return handle

    def call_later(
        self, delay_s: float, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self.time() + delay_s, callback, arguments, self._as_loop, context)
        self._process.later(int(delay_s * SECOND), self._make_ready, handle)
        return handle

    def call_at(
        self, when_s: float, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_later(max(0.0, when_s - self.time()), callback, *arguments, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: a cancelled handle does not run when its time comes."""

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if "handle" not in context:
            return  # An error that was never retrieved: a real loop only logs it.
        error = context.get("exception")
        if isinstance(error, Violation):
            raise error
        raise Violation(f"{self._process.name}: {context.get('message')}: {error!r}") from error

    # --- steps --------------------------------------------------------------------------------------------------------------------

    @property
    def _as_loop(self) -> asyncio.AbstractEventLoop:
        return cast(asyncio.AbstractEventLoop, self)

    def _make_ready(self, handle: asyncio.Handle) -> None:
        if handle.cancelled():
            return
        self._ready.append(handle)
        if not self._is_due:
            self._is_due = True
            self._process.later(0, self._run_ready_callbacks)

    def _run_ready_callbacks(self) -> None:
        """Run the callbacks that are ready now.  The next step runs those that they schedule."""
        self._is_due = False
        with self._as_running_loop():
            for _ in range(len(self._ready)):
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()
        if self._ready and not self._is_due:
            self._is_due = True
            self._process.later(0, self._run_ready_callbacks)

    @contextlib.contextmanager
    def _as_running_loop(self) -> Any:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self._as_loop)
        try:
            yield
        finally:
            asyncio._set_running_loop(outer)


def _raise_task_error(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        raise error
