"""The blocking form of `AsyncWatch`."""

from collections.abc import Iterator
from contextlib import suppress

from coord_core.client.blocking.bridge import Bridge
from coord_core.client.resources.watch import AsyncWatch
from coord_core.client.runtime.nested_calls import record_iteration
from coord_core.client.tricks.with_statement import Hold, always_released, entering
from coord_core.errors import SessionClosed


class Watch[T]:
    """The changes of one resource, as an iterator.

        with client.value("/settings/mode").watch() as changes:
            for mode in changes:
                print("no value" if mode is None else mode.value)
                break

    Within a session every change comes once and in order. After a lost session, or when the
    reader has fallen behind, the iterator compares the current state with the last one that
    it returned, and continues with the difference.

    It ends when the client is closed, or when nothing refers to it any more, as after a
    `break`. `with` closes it at once.
    """

    def __init__(self, client: Bridge, inner: AsyncWatch[T]) -> None:
        self._client = client
        self._inner = inner

    def start(self) -> None:
        """Subscribe now, instead of with the first change that you ask for.

        Raises:
            CoordError: As every call does.
        """
        self._client.run(self._inner.start)

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        record_iteration()
        try:
            return self._client.run(self._next_change, self._requeue_change)[0]
        except StopAsyncIteration, SessionClosed:  # `SessionClosed` is raised if the client's thread has already stopped
            raise StopIteration from None

    def done(self) -> None:
        """Mark everything returned so far as processed, without asking for the next change."""

        async def done() -> None:
            self._inner.done()

        with suppress(SessionClosed):  # the client was closed, so the cluster does not wait for this watch
            self._client.run(done)

    def close(self) -> None:
        """Stop watching. Does nothing if it is closed already."""
        self._client.end(self._inner.aclose)

    def __enter__(self) -> Watch[T]:
        hold = entering(self)

        async def start() -> None:
            await self._inner.start()
            hold.start(self._client.send, self._inner.aclose)

        self._client.run(start)
        return self

    @always_released
    def __exit__(self, *exception: object, hold: Hold) -> None:
        self._client.end(lambda: hold.end(self._inner.aclose))

    async def _next_change(self) -> tuple[T]:
        """Return a tuple, because a change can be None, and the bridge does not undo that result."""
        return (await self._inner.__anext__(),)

    async def _requeue_change(self, found: tuple[T]) -> None:
        self._inner._pending_changes.appendleft(found[0])
