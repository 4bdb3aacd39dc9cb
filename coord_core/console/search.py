"""Finds locks by name, holder, waiter, host or session, also among 100,000.  `search_names` finds all other things.

The cluster can list names by prefix.  For everything else, the console reads the list and checks each row.  It stops when it has
enough rows, and caches the result for ten seconds, because a whole list costs the leader some time.  Only a few searches run at a
time (`Searches`): they share the console's processor, and the connection, with all other pages.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from coord_core.client.for_plugins import AsyncClient, core_of
from coord_core.console.parked import ParkedKey, read_parked, with_parked
from coord_core.console.plugins import Matches, Plugins
from coord_core.console.search_filter import SearchFilter
from coord_core.console.search_names import names_with_prefix, names_with_text
from coord_core.errors import Busy, CoordError, WrongType
from coord_core.protocol.locks import ListCursor, ListedLock, LockParty

if TYPE_CHECKING:
    from coord_core.health.explain import AnyLockState, AnyParty


#: Rows per page.
ROWS = 100
#: Number of longest queues that the first page shows, and the maximum number of contended locks listed to find them.
QUEUES, QUEUES_MAX = 10, 2_000
#: Maximum number of rows that a search scans, and rows per request.
SCANNED_MAX, _SCAN_BATCH_SIZE = 200_000, 5_000
#: Maximum number of queues that a search reads for waiters, and of waiters per queue.
SEARCHED_QUEUES_MAX, SEARCHED_WAITERS_MAX = 500, 100
#: Maximum number of semaphores and read-write locks whose further holders a search reads, and of holders for each.
SEARCHED_SHARED_MAX, SEARCHED_HOLDERS_MAX = 500, 200
#: How long a search result is cached.
SEARCH_FRESH_S = 10.0
#: Maximum number of concurrent searches in one console, and how long another one waits for a free slot.
SEARCHES_MAX, SEARCH_QUEUE_TIMEOUT_S = 2, 5.0


@dataclass(frozen=True, slots=True)
class WaiterMatch:
    """A waiter that a search has found."""

    path: str
    party: AnyParty
    #: The position in the queue.  0: the waiter is next.
    position: int

    @property
    def since_s(self) -> float:
        return self.party.since_ms / 1000


@dataclass(frozen=True, slots=True)
class ParkedMatch:
    """Parked work that a search has found."""

    path: str
    id: str
    since_s: float


@dataclass(frozen=True, slots=True)
class SearchResult:
    rows: Sequence[ListedLock]
    waiters: Sequence[WaiterMatch] = ()
    parked: Sequence[ParkedMatch] = ()
    names: Matches = field(default_factory=Matches)
    #: The cursor for the next page.  None: the list is complete.
    next: ListCursor | None = None
    #: How many rows the search has scanned.
    scanned: int = 0
    #: Whether the result is truncated: there are more matches, or more rows than a search scans.
    is_cut: bool = False
    #: Whether the search has skipped holders or waiters, because there are too many or a query failed.
    is_partial: bool = False
    #: Whether there is parked work that was not read, so that numbers of waiters may be too low.
    lacks_parked: bool = False
    #: Only `longest_queues` sets the next two fields. `standing_by` is the number of clients that wait for plugins' internal locks.
    #: `of_plugins` has the paths of the locks that plugins' tasks wait for.
    standing_by: int = 0
    of_plugins: frozenset[str] = frozenset()


async def by_name(client: AsyncClient, plugins: Plugins, prefix: str, after: ListCursor | None) -> SearchResult:
    """Return everything whose name starts with `prefix`.  Only a prefix finds the internal locks of plugins."""
    listing, parked = await asyncio.gather(client.list_locks(prefix or "/", limit=ROWS, after=after), read_parked(client))
    rows = [row for row in listing.rows if prefix or not plugins.is_internal(row.path)]
    names = Matches()
    if prefix and after is None:
        names = await names_with_prefix(client, prefix)
    return SearchResult(with_parked(rows, parked.keys), names=names, next=listing.next, lacks_parked=parked.is_cut)


async def longest_queues(client: AsyncClient, plugins: Plugins, max_rows: int = QUEUES) -> SearchResult:
    """Return the locks with the most waiting clients and parked tasks."""
    listing, lots = await asyncio.gather(client.list_locks("/", limit=QUEUES_MAX, contended=True), read_parked(client))
    parked = lots.keys
    rows = {row.path: row for row in listing.rows if not plugins.is_internal(row.path)}
    standing_by = sum(row.waiters_total for row in listing.rows if row.path not in rows)
    others = list(dict.fromkeys(each.lock for each in parked if each.lock not in rows))[:max_rows]
    # Add a placeholder row for each of these locks, because listings omit locks that are free.
    rows |= {path: ListedLock(path, "lock", 1, 0, None, 0) for path in others}
    namespace = client.namespace
    for found in await asyncio.gather(*(client.list_locks(path.removeprefix(namespace), limit=1) for path in others)):
        rows |= {row.path: row for row in found.rows if row.path in others}
    longest = sorted(with_parked(rows.values(), parked), key=lambda row: -row.waiters_total)
    of_plugins = frozenset(each.lock for each in parked if plugins.of_lot(each.lot) is not None)
    is_partial = listing.next is not None or lots.is_cut
    is_cut = len(longest) > max_rows or is_partial
    return SearchResult(longest[:max_rows], is_cut=is_cut, is_partial=is_partial, standing_by=standing_by, of_plugins=of_plugins)


class TooManySearches(Busy):
    """The search was rejected because too many others are running."""


class Searches:
    """Limits how many searches run at a time."""

    def __init__(self, plugins: Plugins) -> None:
        self._plugins = plugins
        self._slots = asyncio.Semaphore(SEARCHES_MAX)

    async def run(self, client: AsyncClient, text: str) -> SearchResult:
        """See `search`.  Raises `TooManySearches`."""
        try:
            async with asyncio.timeout(SEARCH_QUEUE_TIMEOUT_S):
                await self._slots.acquire()
        except TimeoutError:
            raise TooManySearches(f"the console runs {SEARCHES_MAX} other searches, which is its limit", limit="searches") from None
        try:
            return await search(client, self._plugins, text)
        finally:
            self._slots.release()


async def search(client: AsyncClient, plugins: Plugins, text: str) -> SearchResult:
    """Return the locks, and the waiters, whose name, label or host contains the text, and parked work whose id does.

    `session:4711` finds what a session holds and waits for.
    """
    wanted = SearchFilter(text, client.namespace)
    lots = await read_parked(client)
    others = [key for key in lots.keys if plugins.of_lot(key.lot) is None]  # each plugin searches its own waiting tasks
    held, (waiters, is_partial), parked, names = await asyncio.gather(
        _scan_locks(client, wanted),
        _find_waiters(client, wanted),
        _find_parked_messages(client, wanted, others),
        names_with_text(client, wanted),
    )
    names.more += [what for what, found in (("waiters", waiters), ("pieces of parked work", parked)) if len(found) > ROWS]
    has_long_queue = any(key.waiting > SEARCHED_WAITERS_MAX for key in others)
    return replace(
        held,
        rows=with_parked(held.rows, lots.keys),
        waiters=waiters[:ROWS],
        parked=parked[:ROWS],
        names=names,
        is_partial=is_partial or held.is_partial,
        lacks_parked=lots.is_cut or has_long_queue or len(others) > SEARCHED_QUEUES_MAX,
    )


async def _scan_locks(client: AsyncClient, wanted: SearchFilter) -> SearchResult:
    rows, scanned, after = list[ListedLock](), 0, None
    shared = list[ListedLock]()
    while scanned < SCANNED_MAX:
        listing = await client.list_locks("/", limit=_SCAN_BATCH_SIZE, after=after)
        scanned += len(listing.rows)
        rows += filter(wanted.matches_row, listing.rows)
        shared += (row for row in listing.rows if row.taken > 1 and row.holder is not None and not wanted.matches_row(row))
        after = listing.next
        if len(rows) > ROWS or after is None:
            break
    others, is_partial = await _read_rows(shared, SEARCHED_SHARED_MAX, partial(_row_with_matching_holder, client, wanted))
    is_partial = is_partial or any(row.taken > SEARCHED_HOLDERS_MAX for row in shared)
    rows = sorted(rows + others, key=lambda row: row.path)
    is_cut = after is not None or len(rows) > ROWS
    return SearchResult(rows[:ROWS], scanned=scanned, is_cut=is_cut, is_partial=is_partial)


async def _row_with_matching_holder(client: AsyncClient, wanted: SearchFilter, row: ListedLock) -> list[ListedLock]:
    """Return the row with a holder that matches, if there is one.  A listing has only the first holder."""
    state = await _read_state(client, row.path.removeprefix(client.namespace), row.kind, SEARCHED_HOLDERS_MAX, 0)
    for each in getattr(state, "holders", ()):
        if wanted.matches(each):
            holder = LockParty(each.session, each.attachment, each.owner, each.since_ms, each.token)
            return [msgspec.structs.replace(row, holder=holder)]
    return []


async def _find_waiters(client: AsyncClient, wanted: SearchFilter) -> tuple[list[WaiterMatch], bool]:
    """Return the waiters in the longest queues, and whether some waiters were not read."""

    async def read_row(row: ListedLock) -> list[WaiterMatch]:
        path = row.path.removeprefix(client.namespace)
        waiters: Sequence[AnyParty] = (await _read_state(client, path, row.kind, 0, SEARCHED_WAITERS_MAX)).waiters
        return [WaiterMatch(path, party, number) for number, party in enumerate(waiters) if wanted.matches(party)]

    queues = await client.list_locks("/", limit=QUEUES_MAX, kinds=("lock", "semaphore", "read-write lock"), contended=True)
    found, is_partial = await _read_rows(sorted(queues.rows, key=lambda row: -row.waiters_total), SEARCHED_QUEUES_MAX, read_row)
    has_long_queue = any(row.waiters_total > SEARCHED_WAITERS_MAX for row in queues.rows)
    return found, is_partial or has_long_queue or queues.next is not None


async def _read_rows[T](
    rows: list[ListedLock], max_rows: int, read_row: Callable[[ListedLock], Awaitable[list[T]]]
) -> tuple[list[T], bool]:
    """Return what `read_row` finds in the first `max_rows` rows, and whether rows were left out or failed."""
    found, is_partial = list[T](), len(rows) > max_rows
    for outcome in await asyncio.gather(*map(read_row, rows[:max_rows]), return_exceptions=True):
        if not isinstance(outcome, BaseException):
            found += outcome
        elif not isinstance(outcome, CoordError):
            raise outcome
        elif not isinstance(outcome, WrongType):  # `WrongType` means that the lock no longer exists, so nothing is missing
            is_partial = True
    return found, is_partial


async def _read_state(client: AsyncClient, path: str, kind: str, holders: int, waiters: int) -> AnyLockState:
    if kind == "semaphore":
        return await client.semaphore(path, 1).state(holders, waiters)
    if kind == "read-write lock":
        return await client.read_write_lock(path).state(holders, waiters)
    return await core_of(client).lock_state(path, waiters)


async def _find_parked_messages(client: AsyncClient, wanted: SearchFilter, keys: Sequence[ParkedKey]) -> list[ParkedMatch]:
    """Return the pieces whose id matches, and the first one for each key or lock whose name does: listings omit free locks."""

    async def read_row(key: ParkedKey) -> list[ParkedMatch]:
        path = key.lock.removeprefix(client.namespace)
        pieces = await client.parking(key.lot).waiting(key.key, SEARCHED_WAITERS_MAX)
        is_named = wanted.matches_name(path) or wanted.matches_name(key.key)
        first, others = (pieces[:1], pieces[1:]) if is_named else ((), pieces)
        matching = [piece for piece in others if wanted.matches_name(piece.id)]
        return [ParkedMatch(path, piece.id, piece.since) for piece in (*first, *matching)]

    return [each for part in await asyncio.gather(*map(read_row, keys[:SEARCHED_QUEUES_MAX])) for each in part]
