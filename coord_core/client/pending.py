"""Pending calls (`protocol.pending`) for the Celery plugin.

Paths in and out are without the client's namespace.  The calls block, and raise what those of a value raise.  While the cluster's
machine version is below 7, they raise `UnsupportedVersion`.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import batched
from typing import Any

from msgspec.structs import replace

from coord_core.client.blocking.base_client import BaseClient
from coord_core.client.blocking.bridge import Bridge
from coord_core.client.resources.watch import AsyncWatch
from coord_core.errors import SessionClosed
from coord_core.protocol.pending import (
    CALLS_MAX,
    OUTBOX,
    CallName,
    CallPut,
    CallRefused,
    CallsChanged,
    DeleteCall,
    KeepDuplicate,
    OutboxInfo,
    OutboxState,
    PendingCall,
    PendingInfo,
    PendingKey,
    PendingList,
    PendingPage,
    PendingScan,
    PutCall,
    ResendCalls,
    RevokeCalls,
    SettleCalls,
    TakeCalls,
    TakenCall,
)
from coord_core.protocol.unions import Answer, Change
from coord_core.types import LogIndex


class PendingCalls:
    """The pending calls of one client's namespace, which have their outbox at the path `outbox`."""

    def __init__(self, client: BaseClient, outbox: str) -> None:
        self._client = client._client
        self._core = self._client.core
        self._outbox = self._core.full_path(outbox)

    # --- publishers and workers --------------------------------------------------------------------------------------------------

    def put(self, path: str, call: PendingCall, projects: Sequence[str], **fields: Any) -> CallPut | CallRefused:
        """Send `PutCall`, with these further fields."""
        answer: CallPut | CallRefused = self._run(
            PutCall(self._core.full_path(path), self._outbox, self._with_full_paths(call), tuple(projects), **fields)
        )
        return answer

    def keep_duplicate(self, path: str, version: int, call: PendingCall, **fields: Any) -> CallPut:
        """Send `KeepDuplicate`, with these further fields."""
        answer: CallPut = self._run(
            KeepDuplicate(self._core.full_path(path), version, self._outbox, self._with_full_paths(call), **fields)
        )
        return answer

    def delete(self, path: str, id: str) -> bool:
        """Remove a call, and return whether it was pending."""
        return bool(self._run(DeleteCall(self._core.full_path(path), id)).tickets)

    def revoke(self, task_ids: Sequence[str]) -> None:
        """End all calls with these task ids."""
        for batch in batched(task_ids, CALLS_MAX, strict=False):
            while len(self._run(RevokeCalls(self._outbox, batch)).tickets) == CALLS_MAX:
                pass

    def key(self, path: str) -> PendingKey:
        key: PendingKey = self._ask(PendingInfo(self._core.full_path(path)))
        return replace(key, path=path)

    def keys(self, below: str, *, with_messages: bool = False) -> Iterator[PendingKey]:
        """Yield the keys with calls whose paths are below this one."""
        query = PendingScan if with_messages else PendingList
        prefix = f"{self._core.full_path(below)}/"
        page = PendingPage((), has_more=True)
        while page.has_more:
            page = self._ask(query(prefix, after=page.keys[-1].path if page.keys else ""))
            for key in page.keys:
                yield replace(key, path=self._own_path(key.path))

    # --- dispatchers -------------------------------------------------------------------------------------------------------------

    def routes(self) -> OutboxState:
        """Return all routes of the outbox."""
        state: OutboxState = self._ask(OutboxInfo(self._outbox))
        while state.has_more:
            page: OutboxState = self._ask(OutboxInfo(self._outbox, after=state.routes[-1].route))
            state = replace(page, routes=state.routes + page.routes)
        return state

    def take(self, route: str, *, ended: bool = False, calls_max: int = CALLS_MAX) -> list[TakenCall]:
        calls = self._run(TakeCalls(self._outbox, route, ended, calls_max)).calls
        return [replace(call, path=self._own_path(call.path)) for call in calls]

    def settle(self, *, returned: Sequence[TakenCall] = (), done: Sequence[TakenCall] = ()) -> None:
        if returned or done:
            self._run(SettleCalls(self._outbox, self._names_of(returned), self._names_of(done)))

    def resend(self, route: str, before_ms: int, calls_max: int = CALLS_MAX) -> CallsChanged:
        answer: CallsChanged = self._run(ResendCalls(self._outbox, route, before_ms, calls_max))
        return answer

    @contextmanager
    def watch(self) -> Iterator[OutboxWatch]:
        """Subscribe to the outbox."""
        watch = AsyncWatch(self._core, OUTBOX, self._outbox, _AnyChange())
        self._client.run(watch.start)
        changed = asyncio.Event()

        async def follow() -> None:
            try:
                async for _ in watch:
                    changed.set()
            finally:
                changed.set()

        async def start() -> asyncio.Task[None]:
            return asyncio.create_task(follow())

        async def stop() -> None:
            follower.cancel()
            await asyncio.gather(follower, return_exceptions=True)
            await watch.aclose()

        follower = self._client.run(start)
        try:
            yield OutboxWatch(self._client, changed, follower)
        finally:
            self._client.end(stop)

    # --- helpers -----------------------------------------------------------------------------------------------------------------

    def _with_full_paths(self, call: PendingCall) -> PendingCall:
        full = self._core.full_path
        return replace(
            call, lock=call.lock and full(call.lock), marker=call.marker and full(call.marker), lot=call.lot and full(call.lot)
        )

    def _names_of(self, calls: Sequence[TakenCall]) -> tuple[CallName, ...]:
        return tuple(CallName(self._core.full_path(call.path), call.ticket) for call in calls)

    def _own_path(self, path: str) -> str:
        return path.removeprefix(self._core.url.namespace)

    def _ask(self, query: PendingInfo | PendingList | PendingScan | OutboxInfo) -> Any:
        async def ask() -> Any:
            return await self._core.driver().ask(query)

        return self._client.run(ask)

    def _run(self, operation: PutCall | KeepDuplicate | DeleteCall | RevokeCalls | TakeCalls | SettleCalls | ResendCalls) -> Any:
        return self._client.run(lambda: self._core.driver().run(operation, operation.path))


class OutboxWatch:
    """A subscription to an outbox.  Changes that come between two waits count as one."""

    def __init__(self, client: Bridge, changed: asyncio.Event, follower: asyncio.Task[None]) -> None:
        self._client = client
        self._changed = changed
        self._follower = follower

    def wait(self, timeout_s: float) -> None:
        """Return when the outbox has changed since the last wait, or after the timeout.  Raises `CoordError` if the watch ends."""
        self._client.run(partial(self._wait, timeout_s))

    async def _wait(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._changed.wait(), timeout_s)
        self._changed.clear()
        if self._follower.done():
            self._follower.result()
            raise SessionClosed("the client was closed")


class _AnyChange:
    def state(self, state: Answer, revision: LogIndex) -> Sequence[bool]:
        return (True,)

    def change(self, change: Change, revision: LogIndex) -> Sequence[bool]:
        return (True,)
