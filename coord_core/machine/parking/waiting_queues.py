"""Finds the key queues that a grant or release of their lock affects, without looking at all others.

A hundred thousand keys can wait for one lock.  Most grants and releases of the lock change nothing for them: their next messages
are called already, or the lock has no free capacity.  So the queues of each lot and lock are sorted by what can happen to them
next.
"""

from collections.abc import Collection, Iterator
from functools import partial
from heapq import merge
from itertools import islice, takewhile
from operator import gt, itemgetter

from coord_core.machine.base.bounds import KEYS_CALLED_MAX
from coord_core.machine.base.names import Named
from coord_core.machine.base.sorted_list import Key, SortedList
from coord_core.machine.locks.locks import Lock
from coord_core.machine.locks.semaphores import Semaphore
from coord_core.machine.parking.key_queues import KeyQueue
from coord_core.types import LogIndex

#: A queue of parked messages, preceded by its sort key: the number of delivered messages, the permits per message, and the position
#: of the first waiting message.
type _RankedQueue = tuple[int, int, LogIndex, KeyQueue]

_position = itemgetter(2)


class WaitingQueues:
    """The key queues of one lot that wait for one lock or semaphore."""

    __slots__ = ("called", "count", "waiting")

    def __init__(self) -> None:
        #: The number of queues.
        self.count = 0
        #: The queues with a delivered message for which the lock has not been granted yet, by key.
        self.called: dict[str, KeyQueue] = {}
        #: The queues that have undelivered messages.  Sort keys are unique, because no two messages have the same position.
        self.waiting: SortedList[_RankedQueue] = SortedList()

    @property
    def is_full(self) -> bool:
        """Whether so many keys are called that the others wait for the next grant of the lock."""
        return len(self.called) >= KEYS_CALLED_MAX

    def update(self, queue: KeyQueue) -> None:
        """Re-sort a queue after its pieces have changed."""
        rank = (len(queue.called), queue.permits, queue.waiting[0].position) if queue.waiting else None
        if rank != queue.rank:
            if queue.rank is not None:
                self.waiting.remove(queue.rank)
            if rank is not None:
                self.waiting.add((*rank, queue))
            queue.rank = rank
        if queue.granted < len(queue.called):
            self.called[queue.key] = queue
        elif self.called.pop(queue.key, None) is not None and not self.called:
            # Clearing frees the dict's slots.  Otherwise, iterating over the emptied dict would still take time.
            self.called.clear()

    def with_capacity(self, lock: Named | None) -> Iterator[Iterator[_RankedQueue]]:
        """Yield the queues for which the lock has capacity, in groups.  Each group is in order of positions."""
        item = next(self.waiting.since(), None)
        while item is not None:
            called, permits, *_ = item
            end: Key = (called + 1,)  # If the lock lacks capacity for this many permits, skip the queues that need more, too.
            if has_capacity(lock, called, permits):
                end = called, permits + 1
                yield takewhile(partial(gt, end), self.waiting.since((called, permits)))
            item = next(self.waiting.since(end), None)


def has_capacity(lock: Named | None, called: int, permits: int) -> bool:
    """Return whether the lock has capacity for one more piece, if `called` pieces take `permits` each.

    A path without a lock has capacity for one piece, because the limit of a semaphore is not known before its first use.  The same
    applies to a path with a resource of another kind.
    """
    if isinstance(lock, Lock | Semaphore):
        return lock.has_capacity((called + 1) * permits)
    return not called


def affected_queues(
    lock: Named | None, waiting_queues: Collection[WaitingQueues], grants: int, limit: int | None
) -> list[KeyQueue]:
    """Return the queues that change because the lock was granted `grants` times or has free capacity, in order.

    `limit` applies to the queues that only call their next piece, and leaves out lots that are full.  None: no limit.
    """
    waiting_for_grant = [queue for each in waiting_queues for queue in each.called.values()] if grants else []
    parts = [part for each in waiting_queues if limit is None or not each.is_full for part in each.with_capacity(lock)]
    if not parts and not waiting_for_grant:
        return []
    items = (item[3] for item in merge(*parts, key=_position))
    calling = islice((queue for queue in items if not grants or queue.granted == len(queue.called)), limit)
    return sorted([*waiting_for_grant, *calling], key=_queue_sort_key) if waiting_for_grant else list(calling)


def _queue_sort_key(queue: KeyQueue) -> tuple[int, str]:
    return queue.waiting[0].position if queue.waiting else 0, queue.name
