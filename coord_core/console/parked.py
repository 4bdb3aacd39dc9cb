"""Parked work: tasks that wait in the cluster until a lock is free, without a process.

A lock does not know its parked work, so a lock for which 1,000 Celery tasks are parked has an empty queue of its own.  Pages that
show a number of waiters count both.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import msgspec

from coord_core.client.for_plugins import AsyncClient, ParkedKeyStatus, WaitingPiece
from coord_core.console.plugins import Plugins
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import ListedLock

#: Maximum number of queues of parked messages that the console reads, and of keys in each.  A Celery app has one such queue.
_LOTS_MAX, _KEYS_MAX = 50, 500
#: If there are only a few queues, it reads more keys: up to this number in all.
_ALL_KEYS_MAX = 5_000


@dataclass(frozen=True, slots=True)
class ParkedKey:
    """Work that waits for the same lock, one piece after the other."""

    #: Path of the queue of parked messages, without the client's namespace.
    lot: str
    key: str
    #: Path of the lock, with the namespace.
    lock: str
    waiting: int
    #: Age in seconds of the oldest message that waits for the lock.
    oldest_s: float
    #: The process that receives the waiting messages when the lock is free.
    consumer: Owner | None


@dataclass(frozen=True, slots=True)
class Parked:
    lots: Sequence[ListedLock]
    #: The keys for which work waits, those with the most work first.
    keys: Sequence[ParkedKey]
    #: Whether there are more lots or keys than the console reads.
    is_cut: bool


async def read_parked(client: AsyncClient, is_wanted: Callable[[str], bool] = lambda _path: True) -> Parked:
    """Return the parking lots, and the keys of the wanted ones."""
    listing = await client.list_locks("/", limit=_LOTS_MAX, kinds=("parking",))
    paths = [row.path.removeprefix(client.namespace) for row in listing.rows if row.waiters_total and is_wanted(row.path)]
    parts = await asyncio.gather(*(_read_keys(client, path, max(_KEYS_MAX, _ALL_KEYS_MAX // len(paths))) for path in paths))
    keys = sorted((each for found, _ in parts for each in found), key=lambda each: -each.waiting)
    return Parked(listing.rows, keys, is_cut=listing.next is not None or any(is_cut for _, is_cut in parts))


async def _read_keys(client: AsyncClient, lot: str, keys_max: int) -> tuple[list[ParkedKey], bool]:
    """Return the keys for which work waits, and whether the lot has further keys."""
    found, after, count = list[ParkedKey](), "", 0
    while count < keys_max:
        state = await client.parking(lot).info(_KEYS_MAX, after)
        if state is None or not state.keys:
            return found, False
        found += (_as_parked_key(lot, each, state.consumer) for each in state.keys if each.waiting)
        after, count = state.keys[-1].key, count + len(state.keys)
        if count >= state.keys_total:
            return found, False
    return found, True


async def find_key(client: AsyncClient, lot: str, key: str) -> ParkedKeyStatus | None:
    """Return the state of one key.  The cluster lists the keys after a text, so this starts just before it."""
    before = chr(max(1, ord(key[-1])) - 1).encode(errors="ignore").decode()
    state = await client.parking(lot).info(_KEYS_MAX, key[:-1] + before)
    return None if state is None else next((each for each in state.keys if each.key == key), None)


async def parked_for(
    client: AsyncClient, plugins: Plugins, lock: str, max_pieces: int
) -> tuple[Sequence[ParkedKey], Sequence[tuple[str, WaitingPiece]]]:
    """Return the keys whose work waits for a lock, and the first pieces with their labels."""
    parked, path = await read_parked(client), client.namespace + lock
    lots, keys = parked.lots, [each for each in parked.keys if each.lock == path]
    if not keys:
        keys = [found for row in lots if (found := await _find_parked_queue_for_lock(client, plugins, row.path, path)) is not None]
    pieces = list[tuple[str, WaitingPiece]]()
    for each in keys[:_LOTS_MAX]:
        pieces += (
            (plugins.label_of(each.lot, piece.id), piece) for piece in await client.parking(each.lot).waiting(each.key, max_pieces)
        )
    return keys, pieces[:max_pieces]


async def _find_parked_queue_for_lock(client: AsyncClient, plugins: Plugins, lot: str, lock: str) -> ParkedKey | None:
    """Find the key of a lock in a lot with more keys than `read_parked` reads."""
    plugin = plugins.of_lot(lot)
    if plugin is None or (key := plugin.key_in(lot, lock)) is None:
        return None
    path = lot.removeprefix(client.namespace)
    for after in (key[:-1], key):  # a queue of jobs has the key, a space and a digest
        state = await client.parking(path).info(1, after)
        if state is not None and state.keys and (first := state.keys[0]).waiting and f"{first.key} ".startswith(f"{key} "):
            return _as_parked_key(path, first, state.consumer)
    return None


def _as_parked_key(lot: str, status: ParkedKeyStatus, consumer: Owner | None) -> ParkedKey:
    return ParkedKey(lot, status.key, status.lock, status.waiting, status.oldest, consumer)


def with_parked(rows: Iterable[ListedLock], parked: Iterable[ParkedKey]) -> Sequence[ListedLock]:
    """Return the rows of a listing with their parked work added to the number of waiters."""
    waiting = dict[str, int]()
    for each in parked:
        waiting[each.lock] = waiting.get(each.lock, 0) + each.waiting
    return [
        msgspec.structs.replace(row, waiters_total=row.waiters_total + waiting[row.path]) if row.path in waiting else row
        for row in rows
    ]
