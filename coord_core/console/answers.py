"""`Answers`: a cache of the cluster's responses.  Open pages share it, and it serves stale data while there is no leader.

An earlier error never shortens a wait, and is never shown: its outage may be over.

Responses are cached per access token, because the cluster decides what a token may see.
"""

import asyncio
import contextlib
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, cast

from coord_core.errors import RetryableError, Unavailable

#: A cached response is reused for this long.
FRESH_S = 1.0
#: Only an expensive response is reused for longer: for at most this many times as long as its request took.
FRESH_FACTOR = 10
#: Maximum time that a page waits for a new response if a stale one is cached.
REFRESH_TIMEOUT_S = 1.5
#: Maximum time that a page waits for a response if none is cached.
FIRST_FETCH_TIMEOUT_S = 5.0
#: Maximum number of cached responses.  The least recently used ones are evicted.
ENTRIES_MAX = 500


@dataclass(frozen=True, slots=True)
class Outdated:
    """Marks a page that shows stale data."""

    #: Age of the oldest data on the page.
    age_s: float
    #: The error that prevented a refresh.
    reason: str


class _CacheEntry:
    def __init__(self) -> None:
        self.value: Any = None
        #: When the cached value was requested, by `time.monotonic`.  None: there is no value yet.
        self.requested_s: float | None = None
        self.fetching: asyncio.Task[None] | None = None
        #: Why the last request has failed.
        self.error: Exception | None = None
        #: How long the request for the cached value took.
        self.took_s = 0.0
        #: When the latest request started.
        self.started_s = 0.0
        #: Whether an action has invalidated the value since it was fetched.
        self.is_expired = False

    def timeout_s(self, first_s: float, stale_s: float | None) -> float:
        """Return how long to wait for the request.  While the cluster does not respond, only its first page waits."""
        if self.requested_s is None:
            return first_s
        return max(0.0, self.started_s + REFRESH_TIMEOUT_S - time.monotonic()) if stale_s is None else stale_s


class Answers:
    def __init__(self) -> None:
        self._entries: OrderedDict[Hashable, _CacheEntry] = OrderedDict()

    async def get[T](
        self,
        question: Hashable,
        ask: Callable[[], Awaitable[T]],
        *,
        fresh_s: float = FRESH_S,
        usable_s: float = 0.0,
        first_s: float = FIRST_FETCH_TIMEOUT_S,
        stale_s: float | None = None,
    ) -> tuple[T, Outdated | None]:
        """Return the response for the cache key `question`, and an `Outdated` if it is stale because a refresh has failed.

        `fresh_s`: the maximum age at which a response is reused.  `usable_s`: up to this age, it is returned at once and refreshed
        in the background.  `first_s`: how long to wait if nothing is cached yet.  `stale_s`: how long to wait before a stale
        response is used; None: until the request is REFRESH_TIMEOUT_S old.

        Raises the error of `ask`; a `RetryableError` only if there is no stale response.
        """
        entry = self._entries.setdefault(question, _CacheEntry())
        self._entries.move_to_end(question)
        self._evict_old_entries()
        age_s = math.inf if entry.requested_s is None or entry.is_expired else time.monotonic() - entry.requested_s
        if age_s < min(fresh_s, max(FRESH_S, FRESH_FACTOR * entry.took_s)) and entry.error is None:
            return cast(T, entry.value), None
        called_s, is_shared = time.monotonic(), entry.fetching is not None
        fetching = self._request(entry, ask)
        if age_s < usable_s and entry.error is None:
            return cast(T, entry.value), None
        timeout_s = entry.timeout_s(first_s, stale_s)
        await asyncio.wait([fetching], timeout=timeout_s)
        if is_shared and fetching.done() and isinstance(entry.error, RetryableError):
            # That request is older than this call, so it may have failed in an outage that is over.
            fetching = self._request(entry, ask)
            await asyncio.wait([fetching], timeout=max(0.0, called_s + timeout_s - time.monotonic()))
        has_ended = fetching.done() and not fetching.cancelled()  # `_evict_old_entries` may have cancelled the request
        error = entry.error if has_ended else Unavailable("the cluster has not answered in time")
        if error is None:
            return cast(T, entry.value), None
        if entry.requested_s is None or not isinstance(error, RetryableError):
            raise error
        return cast(T, entry.value), Outdated(time.monotonic() - entry.requested_s, str(error))

    def expire(self) -> None:
        """Invalidate all entries after a change, so that the next pages wait for new responses."""
        for entry in self._entries.values():
            entry.is_expired = True

    async def close(self) -> None:
        fetching = [entry.fetching for entry in self._entries.values() if entry.fetching is not None]
        self._entries.clear()
        for task in fetching:
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*fetching, return_exceptions=True)

    def _request(self, entry: _CacheEntry, ask: Callable[[], Awaitable[Any]]) -> asyncio.Task[None]:
        """Return the request that is under way, or start one."""
        if entry.fetching is None:
            entry.started_s = time.monotonic()
            entry.fetching = asyncio.create_task(self._refresh_entry(entry, ask))
        return entry.fetching

    async def _refresh_entry(self, entry: _CacheEntry, ask: Callable[[], Awaitable[Any]]) -> None:
        requested_s = time.monotonic()
        try:
            entry.value = await ask()
            entry.requested_s, entry.error, entry.is_expired = requested_s, None, False
            entry.took_s = time.monotonic() - requested_s
        except Exception as error:  # noqa: BLE001 - raised by `get`
            entry.error = error
            if not isinstance(error, RetryableError):  # the cluster has answered, so the old value is known to be wrong
                entry.value, entry.requested_s = None, None
        finally:
            entry.fetching = None

    def _evict_old_entries(self) -> None:
        while len(self._entries) > ENTRIES_MAX:
            _, dropped = self._entries.popitem(last=False)
            if dropped.fetching is not None:
                dropped.fetching.cancel()
