"""One suite for the async and the blocking client: `await shell.go(lock.acquire, 0)` means the same with both.

The blocking client runs on a thread, because the cluster of these tests runs on the test's own loop.
"""

import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import coord_core
from tests.support.fake_cluster import TIMEOUT_S


class Shell(ABC):
    def __init__(self) -> None:
        self.clients: list[Any] = []

    def connect(self, addresses: list[str], rest: str = "/test", **options: Any) -> Any:
        client = self.make(f"coord://{','.join(addresses)}{rest}", **options)
        self.clients.append(client)
        return client

    @abstractmethod
    def make(self, url: str, **options: Any) -> Any:
        """Return a new client."""

    @abstractmethod
    def start(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        """Start a call."""

    @abstractmethod
    async def inside(self, manager: Any, body: Callable[[Any], None]) -> None:
        """Run `with manager as entered: body(entered)`."""

    @abstractmethod
    async def go_in_turn(self, *methods: Callable[[], Any]) -> None:
        """Call them in one task or thread: for a handle, each task is a holder of its own."""

    async def go(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call and wait for the result."""
        return await self.start(method, *args, **kwargs)

    async def error_of[E: Exception](self, kind: type[E], text: str, method: Callable[..., Any], *args: Any) -> E:
        """Call until the error has this text (a pattern), and return it.

        If the call has a short timeout, a busy machine may not have tried to connect before its end.
        """
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                with pytest.raises(kind) as caught:
                    await self.go(method, *args)
                if re.search(text, str(caught.value)):
                    return caught.value

    async def retry(self, method: Callable[..., Any], *args: Any) -> Any:
        """Call until it succeeds.  For a client with a short lease or timeout, which a stalled machine can exceed."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                with suppress(coord_core.LostError, coord_core.OutcomeUnknown, coord_core.Unavailable):
                    return await self.go(method, *args)

    async def close_all(self) -> None:
        for client in self.clients:
            await self.go(client.close, 0.5)
        self.clients.clear()


class AsyncShell(Shell):
    def make(self, url: str, **options: Any) -> Any:
        return coord_core.AsyncClient(url, **options)

    def start(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.ensure_future(method(*args, **kwargs))
        return future

    async def inside(self, manager: Any, body: Callable[[Any], None]) -> None:
        async with manager as entered:
            body(entered)

    async def go_in_turn(self, *methods: Callable[[], Any]) -> None:
        for method in methods:
            await method()


class SyncShell(Shell):
    def __init__(self) -> None:
        super().__init__()
        self._threads = ThreadPoolExecutor(32)

    def make(self, url: str, **options: Any) -> Any:
        return coord_core.Client(url, **options)

    def start(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        # A pool thread keeps a reference to its function for a moment after the result is delivered. The function must not keep the
        # method's object alive, because a test may expect the object to be freed at once.
        call = [partial(method, *args, **kwargs)]
        del method, args, kwargs
        return asyncio.wrap_future(self._threads.submit(lambda: call.pop()()))

    async def inside(self, manager: Any, body: Callable[[Any], None]) -> None:
        def run() -> None:
            with manager as entered:
                body(entered)

        await self.start(run)

    async def go_in_turn(self, *methods: Callable[[], Any]) -> None:
        await self.start(lambda: [method() for method in methods])

    async def close_all(self) -> None:
        await super().close_all()
        self._threads.shutdown(wait=False)
        self._threads = ThreadPoolExecutor(32)


#: A marker for tests of behaviour that only coroutines have, such as cancellation.
ASYNC_ONLY = pytest.mark.parametrize("shell", [AsyncShell], ids=["async"], indirect=True)
