"""Reads the queues of an app's waiting tasks.  A queue tells its length, so tasks are counted even if their ids are not read."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched
from typing import NamedTuple

from coord_celery.cluster import paths
from coord_core import AsyncClient, errors
from coord_core.client.for_plugins import core_of
from coord_core.protocol.parking import (
    PIECES_NAMED_MAX,
    ParkedKey,
    ParkedList,
    ParkedListing,
    ParkingInfo,
    ParkingState,
    WaitingPiece,
)

#: Maximum number of concurrent requests to the cluster.
_CONCURRENT_MAX = 500


class ReadBounds(NamedTuple):
    """How many queues are counted, and of how many the ids are read; how many ids in all, and of a queue with one name."""

    queues: int
    listed_queues: int
    ids: int
    ids_per_queue: int


@dataclass(slots=True)
class WaitingQueue:
    state: ParkedKey
    #: When `state` was read, and when `pieces` were.
    counted_at: float
    listed_at: float = 0
    #: Its first tasks, and the number of those behind them.
    pieces: Sequence[WaitingPiece] = ()
    unlisted: int = 0

    @property
    def first_need(self) -> str:
        """The path of its tasks' first need, without the namespace.  `Park` has that path as its key."""
        if paths.resource_at(self.state.key):
            return self.state.key
        return self.state.key.rpartition(" ")[0]

    @property
    def name(self) -> str:
        """The name that all its tasks have; "" if that is not known.  All tasks share the ordered queue of a shared lock."""
        if resource := paths.resource_at(self.first_need):
            return resource.task
        return "" if self.state.is_ordered else self.state.title


async def read_queues(client: AsyncClient, lot: str, bounds: ReadBounds) -> tuple[list[WaitingQueue], bool]:
    """Return the queues of a parking lot, and whether it has more.  The longest get their share of the ids first."""
    queues = await _count_queues(client, lot, bounds.queues + 1)
    has_more = len(queues) > bounds.queues
    queues = sorted(queues[: bounds.queues], key=lambda queue: -queue.state.waiting)

    quotas = []
    remaining = bounds.ids
    for queue in queues[: bounds.listed_queues]:
        quota = min(queue.state.waiting, remaining)
        if queue.name:
            quota = min(quota, bounds.ids_per_queue)
        quotas.append((queue, quota))
        remaining -= quota

    for batch in batched(quotas, _CONCURRENT_MAX, strict=False):
        await asyncio.gather(*(_list_tasks(client, lot, queue, quota) for queue, quota in batch))
    return queues, has_more


async def _count_queues(client: AsyncClient, lot: str, wanted: int) -> list[WaitingQueue]:
    queues = list[WaitingQueue]()
    while len(queues) < wanted:
        after = queues[-1].state.key if queues else ""
        page: ParkingState = await core_of(client).driver().ask(ParkingInfo(client.namespace + lot, after, PIECES_NAMED_MAX))
        now = time.time()
        queues += [WaitingQueue(state, counted_at=now, unlisted=state.waiting) for state in page.keys]
        if len(page.keys) < PIECES_NAMED_MAX:
            break
    return queues


async def _list_tasks(client: AsyncClient, lot: str, queue: WaitingQueue, quota: int) -> None:
    pieces = list[WaitingPiece]()
    total = queue.state.waiting
    with suppress(errors.UnsupportedVersion):  # such a cluster lists only one page
        while len(pieces) < min(quota, total):
            count = min(PIECES_NAMED_MAX, quota - len(pieces))
            query = ParkedList(client.namespace + lot, queue.state.key, count, skip=len(pieces))
            page: ParkedListing = await core_of(client).driver().ask(query)
            pieces += page.pieces
            total = page.total
            if not page.pieces:
                break
    queue.pieces = pieces
    queue.unlisted = max(0, total - len(pieces))
    queue.listed_at = time.time()
