"""Parked work: tasks that wait in the cluster until a lock is free, without a process.

A lock does not know its parked work, so a lock for which 1,000 Celery tasks are parked has an empty queue of its own.  Pages that
show a number of waiters count both.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec

from coord_core.client.for_plugins import AsyncClient, ParkedKeyStatus, WaitingPiece
from coord_core.console.plugins import Plugins
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import ListedLock

#: Maximum number of queues of parked messages that the console reads, and of keys in each.  A Celery app has one such queue.
_LOTS_MAX, _KEYS_MAX = 50, 500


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


async def lots_of(client: AsyncClient, prefix: str = "/") -> Sequence[ListedLock]:
    return (await client.list_locks(prefix, limit=_LOTS_MAX, kinds=("parking",))).rows


async def parked_keys(client: AsyncClient, lots: Sequence[ListedLock] | None = None) -> Sequence[ParkedKey]:
    """Return the keys for which work waits, those with the most work first."""

    async def read_keys(path: str) -> list[ParkedKey]:
        state = await client.parking(path).info(_KEYS_MAX)
        return [] if state is None else [_as_parked_key(path, each, state.consumer) for each in state.keys if each.waiting]

    paths = [row.path.removeprefix(client.namespace) for row in (await lots_of(client) if lots is None else lots)[:_LOTS_MAX]]
    found = [each for part in await asyncio.gather(*map(read_keys, paths)) for each in part]
    return sorted(found, key=lambda each: -each.waiting)


def may_be_cut(lots: Sequence[ListedLock], keys: Sequence[ParkedKey]) -> bool:
    """Return whether `lots_of` or `parked_keys` has reached its limit."""
    return len(lots) >= _LOTS_MAX or _KEYS_MAX in Counter(key.lot for key in keys).values()


async def parked_for(
    client: AsyncClient, plugins: Plugins, lock: str, max_pieces: int
) -> tuple[Sequence[ParkedKey], Sequence[tuple[str, WaitingPiece]]]:
    """Return the keys whose work waits for a lock, and the first pieces with their labels."""
    lots, path = await lots_of(client), client.namespace + lock
    keys = [each for each in await parked_keys(client, lots) if each.lock == path]
    if not keys:
        keys = [found for row in lots if (found := await _find_parked_queue_for_lock(client, plugins, row.path, path)) is not None]
    pieces = list[tuple[str, WaitingPiece]]()
    for each in keys[:_LOTS_MAX]:
        pieces += (
            (plugins.label_of(each.lot, piece.id), piece) for piece in await client.parking(each.lot).waiting(each.key, max_pieces)
        )
    return keys, pieces[:max_pieces]


async def _find_parked_queue_for_lock(client: AsyncClient, plugins: Plugins, lot: str, lock: str) -> ParkedKey | None:
    """Find the key of a lock in a lot with more keys than `parked_keys` reads."""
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
