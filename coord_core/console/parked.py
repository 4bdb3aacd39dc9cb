"""Parked work: tasks that wait in the cluster until a lock is free, without a process.

A lock does not know its parked work, so a lock for which 1,000 Celery tasks are parked has an empty queue of its own.  Pages that
say how many wait count both.
"""

import asyncio
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from urllib.parse import unquote

import msgspec

from coord_core.client.client import AsyncClient
from coord_core.client.resources.parking import ParkedKeyStatus, WaitingPiece
from coord_core.console.work import work_at
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import ListedLock

#: Parking lots, and keys of each, that the console looks at.  A Celery app has one lot.
_LOTS_MAX, _KEYS_MAX = 50, 500
#: Keys whose tasks the history names, and tasks of each.
_NAMED_KEYS_MAX, _NAMED_MAX = 50, 200
_CELERY = re.compile(r"(.*)/celery/apps/[^/]+/waiting")
#: The plugin adds the number of a retry, a replacement and a message to the id of a task: see `coord_celery.paths.parked_id`.
_PIECE = re.compile(r"(.*?)(\.\d+)?(\+\d+)?(#[0-9a-f]{12})?(~spare)?")


@dataclass(frozen=True, slots=True)
class ParkedKey:
    """Work that waits for the same lock, one piece after the other."""

    #: Path of the parking lot, without the client's namespace.
    lot: str
    key: str
    #: Path of the lock, with the namespace.
    lock: str
    waiting: int
    #: Seconds since the oldest piece was parked.
    oldest_s: float
    #: The process that starts the work.
    consumer: Owner | None


async def lots_of(client: AsyncClient, prefix: str = "/") -> Sequence[ListedLock]:
    return (await client.list_locks(prefix, limit=_LOTS_MAX, kinds=("parking",))).rows


async def parked_keys(client: AsyncClient, lots: Sequence[ListedLock] | None = None) -> Sequence[ParkedKey]:
    """Return the keys for which work waits, those with the most work first."""

    async def look(path: str) -> list[ParkedKey]:
        state = await client.parking(path).info(_KEYS_MAX)
        return [] if state is None else [_parked(path, each, state.consumer) for each in state.keys if each.waiting]

    paths = [row.path.removeprefix(client.url.namespace) for row in (await lots_of(client) if lots is None else lots)[:_LOTS_MAX]]
    found = [each for part in await asyncio.gather(*map(look, paths)) for each in part]
    return sorted(found, key=lambda each: -each.waiting)


async def parked_for(client: AsyncClient, lock: str, most: int) -> tuple[Sequence[ParkedKey], Sequence[WaitingPiece]]:
    """Return the keys whose work waits for a lock, and the first pieces."""
    work = work_at(lock)
    lots = await lots_of(client, "/" if work is None else f"{work.project}/celery/apps/")
    path = client.url.namespace + lock
    keys = [each for each in await parked_keys(client, lots) if each.lock == path]
    if not keys:
        keys = [found for row in lots if (found := await _celery_key(client, row.path, path)) is not None]
    pieces = [piece for each in keys[:_LOTS_MAX] for piece in await client.parking(each.lot).waiting(each.key, most)]
    return keys, pieces[:most]


async def _celery_key(client: AsyncClient, lot: str, lock: str) -> ParkedKey | None:
    """Find the key of a lock in a lot with more keys than `parked_keys` reads.  Celery's keys are the names of the locks."""
    project = _CELERY.fullmatch(lot)
    if project is None or not lock.startswith(f"{project[1]}/celery/"):
        return None
    key, path = lock.removeprefix(project[1]), lot.removeprefix(client.url.namespace)
    state = await client.parking(path).info(1, key[:-1])
    if state is None or not state.keys or state.keys[0].key != key or not state.keys[0].waiting:
        return None
    return _parked(path, state.keys[0], state.consumer)


def _parked(lot: str, status: ParkedKeyStatus, consumer: Owner | None) -> ParkedKey:
    return ParkedKey(lot, status.key, status.lock, status.waiting, status.oldest, consumer)


def with_parked(rows: Iterable[ListedLock], parked: Iterable[ParkedKey]) -> Sequence[ListedLock]:
    """Return the rows of a list with their parked work among those who wait."""
    waiting = dict[str, int]()
    for each in parked:
        waiting[each.lock] = waiting.get(each.lock, 0) + each.waiting
    return [
        msgspec.structs.replace(row, waiters_total=row.waiters_total + waiting[row.path]) if row.path in waiting else row
        for row in rows
    ]


async def parked_tasks(client: AsyncClient) -> frozenset[str]:
    """Return the ids of Celery tasks that are parked."""
    keys = (await parked_keys(client))[:_NAMED_KEYS_MAX]
    found = await asyncio.gather(*(client.parking(each.lot).waiting(each.key, _NAMED_MAX) for each in keys))
    return frozenset(task_id(piece.id) for pieces in found for piece in pieces)


def task_id(piece: str) -> str:
    """Return the id of the Celery task that was parked as this piece."""
    found = _PIECE.fullmatch(piece)
    return unquote(piece if found is None else found[1])
