"""Tasks and threads that use a handle together, one call at a time."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from typing import Any

from tests.client.shells import AsyncShell, Shell
from tests.support.fake_cluster import TIMEOUT_S

#: Handles that several tasks can hold at a time.
SHARED_HANDLES: dict[str, Callable[[Any], Any]] = {
    "semaphore": lambda client: client.semaphore("/h", 5),
    "reader": lambda client: client.read_write_lock("/h").read(),
}
#: Handles with one holder at a time.
EXCLUSIVE_HANDLES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda client: client.lock("/h"),
    "writer": lambda client: client.read_write_lock("/h").write(),
}


class Party:
    """A task or thread that holds something in a `with` statement, which another one can end."""

    def __init__(self, shell: Shell, handle: Any) -> None:
        self._shell = shell
        self._handle = handle
        self._stack: Any = AsyncExitStack() if isinstance(shell, AsyncShell) else ExitStack()
        self._calls = asyncio.Queue[Any]()
        self._task = asyncio.create_task(self._serve_calls())
        self.grant: Any = None

    async def _serve_calls(self) -> None:
        """Make the calls in one task, or one thread."""
        if isinstance(self._shell, AsyncShell):
            try:
                await self._serve_calls_in_task()
            except asyncio.CancelledError:
                if self.grant is None or self.grant.is_held_locally():
                    raise
                await self._serve_calls_in_task()  # a body that goes on after its lock is lost
        else:
            await asyncio.to_thread(self._serve_calls_in_thread, asyncio.get_running_loop())

    async def _serve_calls_in_task(self) -> None:
        while call := await self._calls.get():
            await call()

    def _serve_calls_in_thread(self, loop: asyncio.AbstractEventLoop) -> None:
        while call := asyncio.run_coroutine_threadsafe(self._calls.get(), loop).result(TIMEOUT_S):
            call()

    async def do(self, call: Callable[[], Any]) -> Any:
        """Make a call in this party's task or thread."""
        done = asyncio.get_running_loop().create_future()
        loop = asyncio.get_running_loop()

        async def run() -> None:
            try:
                done.set_result(await call())
            except Exception as error:  # noqa: BLE001 - raised below
                done.set_exception(error)

        def run_in_thread() -> None:
            try:
                loop.call_soon_threadsafe(done.set_result, call())
            except Exception as error:  # noqa: BLE001 - raised below
                loop.call_soon_threadsafe(done.set_exception, error)

        self._calls.put_nowait(run if isinstance(self._shell, AsyncShell) else run_in_thread)
        return await done

    async def enter(self) -> None:
        enter = getattr(self._stack, "enter_async_context", None) or self._stack.enter_context
        self.grant = await self.do(lambda: enter(self._handle))

    def leave(self) -> Any:
        """End the `with` statement, wherever this is called."""
        return self._stack.aclose() if isinstance(self._shell, AsyncShell) else self._stack.close()

    async def in_child(self, function: Callable[[], Any]) -> Any:
        """Make a call in a task that this party starts, or in a thread that gets its context."""

        async def start() -> Any:
            async def child() -> Any:
                return function()

            return await asyncio.create_task(child())

        def start_thread() -> Any:
            seen: list[Any] = []
            context = contextvars.copy_context()
            thread = threading.Thread(target=lambda: seen.append(context.run(function)))
            thread.start()
            thread.join(TIMEOUT_S)
            return seen[0]

        return await self.do(start if isinstance(self._shell, AsyncShell) else start_thread)

    async def end(self) -> None:
        self._calls.put_nowait(None)
        await self._task
