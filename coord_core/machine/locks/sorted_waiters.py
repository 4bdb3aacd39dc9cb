"""The queue of a lock or a semaphore in which some waiters have an *order*, such as the date of the data that they load.

Rules:
- Each waiter adds one place to the end of the queue.  A waiter without an order keeps its place.  So waiters with an order never
  delay it.
- Waiters with an order share their places: the smallest order has the first one.  Of equal orders, the first to arrive is first.
- Nobody waits forever.  Of the waiters with an order, the one that has waited longest is next after OVERTAKEN_MAX others were
  served.  So a waiter that finds n of them is overtaken at most (n + 1) * OVERTAKEN_MAX times.  Waiters that give up don't count.
- To add or remove a waiter takes microseconds, also if WAITERS_PER_LOCK_MAX wait: it searches sorted lists.
"""

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Collection, Iterator
from itertools import filterfalse
from operator import itemgetter
from typing import TYPE_CHECKING

import msgspec

from coord_core.machine.base.bounds import OVERTAKEN_MAX
from coord_core.types import LogIndex

if TYPE_CHECKING:
    from coord_core.machine.locks.claims import Claim

#: The sort key of a waiter: its `order` argument, and the log index of its request.  Unique within a queue.
WaiterKey = tuple[float, LogIndex]


class SortingRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The sort keys of a queue's waiters in a snapshot, which stores the waiters in the order in which they are served."""

    #: The sort key of each waiter.  None: the waiter has no `order`.
    keys: list[WaiterKey | None]
    overtaken: int


class SharedPlace:
    """A place that belongs to the waiters with an order."""

    __slots__ = ()


class SortedWaiters(Collection["Claim"]):
    """Has the methods of an OrderedDict that `claims` uses.  Iteration yields the next waiter first."""

    __slots__ = ("_by_order", "_keys", "_overtaken", "_places", "_shared")

    def __init__(self, waiters: OrderedDict[Claim, None]) -> None:
        """Continue the queue of waiters that have no order."""
        #: All positions in the queue, from front to back.  A waiter without a sort key (`order`) has a fixed position of its own.
        self._places: OrderedDict[Claim | SharedPlace, None] = waiters  # type: ignore[assignment]
        #: The queue positions that the waiters with a sort key (`order`) fill in sorted order, from front to back.
        self._shared: list[SharedPlace] = []
        #: The waiters that have a sort key (`order`): in order of arrival, and sorted by that key.
        self._keys: OrderedDict[Claim, WaiterKey] = OrderedDict()
        self._by_order: list[tuple[float, LogIndex, Claim]] = []
        #: How many waiters with an `order` have overtaken the one that has waited longest.
        self._overtaken = 0

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, claim: object) -> bool:
        return claim in self._keys or claim in self._places

    def __iter__(self) -> Iterator[Claim]:
        sharing = self._iter_ordered_waiters()
        for place in self._places:
            yield next(sharing) if isinstance(place, SharedPlace) else place

    def _iter_ordered_waiters(self) -> Iterator[Claim]:
        """Yield the waiters with an order, the next one first."""
        served: set[Claim] = set()
        # Both iterators are lazy, so they skip the waiters that have been yielded in the meantime.
        by_order = filterfalse(served.__contains__, map(itemgetter(2), self._by_order))
        by_arrival = filterfalse(served.__contains__, self._keys)
        overtaken, longest = self._overtaken, next(by_arrival, None)
        while longest is not None:
            claim = longest if overtaken >= OVERTAKEN_MAX else next(by_order)
            yield claim
            served.add(claim)
            overtaken += 1
            if claim is longest:
                overtaken, longest = 0, next(by_arrival, None)

    def order_of(self, claim: Claim) -> float | None:
        key = self._keys.get(claim)
        return None if key is None else key[0]

    def add(self, claim: Claim, key: WaiterKey) -> None:
        """Add a waiter with an order."""
        place = SharedPlace()
        self._places[place] = None
        self._shared.append(place)
        self._keys[claim] = key
        insort(self._by_order, (*key, claim))

    def __setitem__(self, claim: Claim, _: None) -> None:
        """Add a waiter without an order."""
        self._places[claim] = None

    def __delitem__(self, claim: Claim) -> None:
        key = self._keys.get(claim)
        if key is None:
            del self._places[claim]
            return
        place = at = bisect_left(self._by_order, key)
        longest = next(iter(self._keys))
        is_longest_next = self._overtaken >= OVERTAKEN_MAX
        if claim is longest:
            place = 0 if is_longest_next else at
            self._overtaken = 0
        elif is_longest_next and key < self._keys[longest]:
            place += 1  # `longest` has moved to the first place, which shifts this waiter back by one
        del self._places[self._shared.pop(place)], self._keys[claim], self._by_order[at]

    def move_to_end(self, claim: Claim, *, last: bool) -> None:
        """Give a waiter the first place, and no order."""
        assert not last, "waiters only move to the front"
        del self[claim]
        self._places[claim] = None
        self._places.move_to_end(claim, last=False)

    def served(self, claim: Claim) -> None:
        """Record that the first waiter is served.  The caller then removes it."""
        if claim in self._keys:
            overtakes = claim is not next(iter(self._keys))
            self.move_to_end(claim, last=False)  # The waiter is first already, so this call only removes its sort key.
            self._overtaken += overtakes

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def row(self) -> SortingRow | None:
        """Return what a snapshot has besides the waiters.  None: no waiter has an order."""
        return SortingRow([self._keys.get(claim) for claim in self], self._overtaken) if self._keys else None

    @classmethod
    def restored(cls, waiters: Collection[Claim], row: SortingRow) -> SortedWaiters:
        found = cls(OrderedDict())
        for claim, key in zip(waiters, row.keys, strict=True):
            if key is None:
                found[claim] = None
            else:
                found.add(claim, key)
        found._keys = OrderedDict(sorted(found._keys.items(), key=_arrival_index))
        found._overtaken = row.overtaken
        return found

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken (`tests/simulator/invariants.py`)."""
        keys, found = self._keys, list(self)
        assert len(set(found)) == len(found) == len(self), "each waiter has one place"
        assert self._by_order == sorted((*key, claim) for claim, key in keys.items())
        assert list(keys.values()) == sorted(keys.values(), key=itemgetter(1)), "not in order of arrival"
        assert [place for place in self._places if isinstance(place, SharedPlace)] == self._shared
        assert len(self._shared) == len(keys)
        assert 0 <= self._overtaken <= (OVERTAKEN_MAX if keys else 0)


def _arrival_index(item: tuple[Claim, WaiterKey]) -> LogIndex:
    return item[1][1]
