"""The countdown latch: `AsyncCountDownLatch`. `blocking.latch` has the blocking form.

A latch is a counter, and is open when the counter has reached `count`. So each count applies exactly once, late callers find
the latch open, and callers that wait watch the counter.
"""

import asyncio

from coord_core.client import arguments
from coord_core.client.arguments import IntLike, Seconds, check_int
from coord_core.client.core import Core
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.counter import AsyncAtomicCounter
from coord_core.client.resources.handle import Handle
from coord_core.errors import SessionClosed
from coord_core.protocol.counters import COUNTER_MAX


@made_by("latch", kind="counter")
class AsyncCountDownLatch(Handle):
    """A latch: callers wait until others have counted it down.

        latch = client.latch("/import/files", count=3)
        for part in range(3):  # in three workers, one part each
            await latch.count_down()
        print("all parts are done:", await latch.wait(timeout=60))

    Unlike at a barrier, those that count do not wait, and a latch stays open. It is stored
    as a counter at the same path.

    Made by `AsyncClient.latch`.

    Attributes:
        count: Number of counts that open the latch; all clients must use the same.
    """

    count: int

    def __init__(self, client: Core, path: str, count: IntLike) -> None:
        super().__init__(client, path)
        self.count = check_int("count", count, 1, COUNTER_MAX)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path} of {self.count}>"

    async def count_down(self) -> int:
        """Count once; return how many counts are still missing, 0 if the latch is open.

        Raises:
            OutcomeUnknown: Sent, but not confirmed. It was counted once or not at all.
            CoordError: As `AsyncAtomicCounter.add` does.
        """
        return self._remaining_count(await self._counter.add())

    async def left(self) -> int:
        """Return how many counts are still missing, 0 if the latch is open.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._remaining_count(await self._counter.get())

    async def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the latch is open; return at once if it is.

        The wait continues after lost connections, changes of the leader, and lost sessions.

        Args:
            timeout: Seconds to wait; 0 does not wait, None waits without limit.

        Returns:
            True if the latch is open; False if the time passed first.

        Raises:
            Unavailable: The cluster did not answer; try again.
            WrongType: The path belongs to a resource of another type.
            LimitExceeded: Too many callers wait.
        """
        wait_ms = arguments.acquire_wait_ms(timeout)
        if wait_ms == 0:
            return not await self.left()
        try:
            async with asyncio.timeout(None if wait_ms is None else wait_ms / 1000):
                if await self.left():
                    await self._wait_until_open()
        except TimeoutError:
            return False
        return True

    async def reset(self) -> None:
        """Close the latch, so that `count` counts open it again.

        Call it when all callers have passed. A latch that was reset uses no space in the
        cluster.
        """
        await self._counter.set(0)

    @property
    def _counter(self) -> AsyncAtomicCounter:
        return AsyncAtomicCounter(self._client, self.path)

    async def _wait_until_open(self) -> None:
        async with self._counter.watch() as numbers:
            async for number in numbers:
                if not self._remaining_count(number):
                    return
        raise SessionClosed("this client was closed: make a new one")

    def _remaining_count(self, counted: int) -> int:
        return max(0, self.count - counted)
