"""Watching a resource: `AsyncWatch`, an iterator over its changes. `blocking.watch` has the blocking form.

Within a session every change comes once and in order. After a lost session, or if the cluster no longer stores the changes
since, the watch compares the current state with the last one that it returned, and returns the difference as changes.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Iterable
from typing import Protocol

from coord_core.client.core import Core
from coord_core.client.resources.feed import Feed, Item, subscribe
from coord_core.client.resources.retries import OUTAGE_ERRORS, Retries
from coord_core.client.runtime.nested_calls import Blocked
from coord_core.client.session.subscriptions import StateDelivered
from coord_core.errors import CoordError, LostError, SessionClosed
from coord_core.protocol.unions import Answer, Change
from coord_core.types import LogIndex

logger = logging.getLogger("coord.client")


#: Pause before subscribing again, after a session was lost or no node answered.
_RETRY_DELAY_S = 0.2


class View[E](Protocol):
    """Turns the records of a resource into the items of a watch. It remembers the last state that it returned."""

    def state(self, state: Answer, revision: LogIndex) -> Iterable[E]:
        """Return the changes since the last item, if only the current state is known."""

    def change(self, change: Change, revision: LogIndex) -> Iterable[E]:
        """Return the items that the application gets for a change."""


class AsyncWatch[T]:
    """The changes of one resource, as an iterator.

        async with client.value("/settings/mode").watch() as changes:
            async for mode in changes:
                print("no value" if mode is None else mode.value)
                break

    Within a session every change comes once and in order. After a lost session, or when the
    reader has fallen behind, the iterator compares the current state with the last one that
    it returned, and continues with the difference.

    It ends when the client is closed, or when nothing refers to it any more, as after a
    `break`. `async with` closes it at once.
    """

    def __init__(self, client: Core, kind: str, path: str, view: View[T], *, is_awaited: bool = False) -> None:
        # Whether other clients' calls, such as `join`, wait until the reader has processed each change.
        self._is_awaited = is_awaited
        self._client = client
        self._kind = kind
        self._path = path
        self._view = view
        self._feed: Feed | None = None
        # The subscription item that is being processed, and its changes that were not returned yet.
        self._item: Item | None = None
        self._pending_changes: deque[T] = deque()
        self._closed = False
        #: Set if the watch serves listeners.  Then it retries after a refusal, because no caller could handle the error.
        self._retries: Retries | None = None

    async def start(self) -> None:
        """Subscribe now, instead of with the first change that you ask for.

        Raises:
            CoordError: As every call does.
        """
        if self._feed is not None or self._closed:
            return
        try:
            self._feed = await self._subscribe()
        except LostError:
            # The session had ended, and the client has only now found out.  Subscribe again: the watch had not started, so it has
            # missed no change.
            if self._client.is_over():
                raise
            self._feed = await self._subscribe()

    def __aiter__(self) -> AsyncWatch[T]:
        return self

    async def __anext__(self) -> T:
        self._client.check_loop()
        await self.start()
        while not self._pending_changes:
            await self._receive_item()
        if self._is_awaited and self._feed is not None:
            self._feed.start_processing()
        return self._pending_changes.popleft()

    async def aclose(self) -> None:
        """Stop watching. Does nothing if it is closed already."""
        if self._client.has_lost_loop():
            return
        self._client.check_loop()
        self._end()

    async def __aenter__(self) -> AsyncWatch[T]:
        await self.start()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.aclose()

    def done(self) -> None:
        """Mark everything returned so far as processed, without asking for the next change."""
        if self._item is not None and self._feed is not None and not self._pending_changes:
            self._feed.acknowledge(self._item)
            self._feed.end_processing()
            self._item = None

    def _end(self) -> None:
        """Stop watching, from the loop's thread (for the resources)."""
        self._closed = True
        if self._feed is not None:
            self._feed.close()

    @property
    def _blocked_subscriptions(self) -> Blocked:
        return () if self._feed is None else self._feed.blocked

    async def _receive_item(self) -> None:
        self.done()
        if self._feed is None or self._closed:
            raise StopAsyncIteration
        try:
            item = self._item = await self._feed.get()
        except SessionClosed:
            raise StopAsyncIteration from None
        except LostError as error:
            logger.info("the session was lost; watching %s continues with its current state: %s", self._path, error.message)
            self._feed = await self._resubscribe()
            return
        if isinstance(item, StateDelivered):
            self._pending_changes.extend(self._view.state(item.state, item.revision))
        else:
            for change in item.changes:
                self._pending_changes.extend(self._view.change(change, item.revision))

    async def _subscribe(self) -> Feed:
        feed = await subscribe(self._client.driver(), self._kind, self._path)
        if self._closed:  # The watch was closed meanwhile: end the subscription, or other processes would wait for it.
            feed.close()
        return feed

    async def _resubscribe(self) -> Feed:
        """Subscribe in the next session, however long it takes to open one. Stops if the watch is closed meanwhile."""
        self._item = None
        while True:
            if self._closed:
                raise StopAsyncIteration
            try:
                return await self._subscribe()
            except SessionClosed:
                raise StopAsyncIteration from None
            except OUTAGE_ERRORS as error:
                if self._client.is_over():
                    raise
                logger.debug("cannot subscribe to %s yet; trying again: %s", self._path, error.message)
                await asyncio.sleep(_RETRY_DELAY_S)
            except CoordError as error:
                if self._retries is None:
                    raise
                await self._retries.pause(error)
