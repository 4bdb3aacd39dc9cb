"""Deadlines in cluster time.

Timers fire only inside an entry, in (deadline, id) order, and at most TIMERS_FIRED_MAX in one entry.  Ids rise in the order in
which timers are set, so all nodes agree on the order of equal deadlines.  A timer that is due but has not fired yet has no
effect: its waiter still waits, and its value still exists.

Most waits end before their timeout, so timers are cancelled as often as they are set.  A cancelled timer is removed at once.  A
heap would keep it until its deadline, or until half of the heap is cancelled.  To rebuild a heap of a million timers, or to
remove a long run of cancelled ones from its top, stops the node for half a second.
"""

from collections.abc import Callable
from typing import Any

from coord_core.machine.base.bounds import NUMBER_MAX, TIMERS_FIRED_MAX
from coord_core.machine.base.sorted_list import SortedList

#: A timer as it is stored in a snapshot: its deadline and its id.
TimerRow = tuple[int, int]


class Timer:
    __slots__ = ("deadline_ms", "id", "on_due")

    def __init__(self, deadline_ms: int, number: int, on_due: Callable[[], None]) -> None:
        self.deadline_ms = deadline_ms
        self.id = number
        #: None after the timer fired or was cancelled.  This also breaks the reference cycle between timer and resource.
        self.on_due: Callable[[], None] | None = on_due

    def row(self) -> TimerRow:
        return self.deadline_ms, self.id


class Timers:
    __slots__ = ("_allowed", "next_id", "ordered", "quiet_until_ms")

    def __init__(self) -> None:
        #: All timers with their deadlines and numbers.  Read-only.
        self.ordered: SortedList[tuple[int, int, Timer]] = SortedList()
        #: The id of the next timer.
        self.next_id = 1
        #: No timer is due before this time, so `fire` has nothing to do.  It can be earlier than the first deadline.
        self.quiet_until_ms = 0
        self._allowed = 0  # the number of timers that the running `fire` may fire

    def __len__(self) -> int:
        return len(self.ordered)

    def next_deadline_ms(self) -> int | None:
        return self.ordered.blocks[0][0][0] if self.ordered else None

    def new_number(self) -> int:
        """Return a number above all earlier ones.  Unlike the log index, it also orders what happens within one entry."""
        self.next_id += 1
        return self.next_id - 1

    def set(self, deadline_ms: int, on_due: Callable[[], None]) -> Timer:
        return self.restore((deadline_ms, self.new_number()), on_due)

    def restore(self, row: TimerRow, on_due: Callable[[], None]) -> Timer:
        """Set a timer from a snapshot, with the number that it had."""
        timer = Timer(*row, on_due)
        self.ordered.add((*row, timer))
        self.quiet_until_ms = min(self.quiet_until_ms, timer.deadline_ms)
        return timer

    def cancel(self, timer: Timer) -> None:
        """Cancel a timer that has not fired."""
        assert timer.on_due is not None, "a timer is cancelled once, and not after it fired"
        timer.on_due = None
        self.ordered.remove(timer.row())

    def fire(self, time_ms: int) -> int:
        """Fire the timers that are due at `time_ms`, at most TIMERS_FIRED_MAX; return their number."""
        fired, blocks, self._allowed = 0, self.ordered.blocks, TIMERS_FIRED_MAX
        while blocks and blocks[0][0][0] <= time_ms and fired < self._allowed:
            timer = blocks[0][0][2]
            on_due, timer.on_due = timer.on_due, None
            assert on_due is not None, "a cancelled timer is removed"
            self.ordered.remove(timer.row())
            on_due()
            fired += 1
        self.quiet_until_ms = blocks[0][0][0] if blocks else NUMBER_MAX
        return fired

    def count_as(self, count: int) -> None:
        """Let the timer that is firing count as this many more, because it causes much work."""
        self._allowed -= count

    def state(self) -> tuple[Any, ...]:
        """Return the state as plain data, equal for equal states."""
        return self.next_id, [timer.row() for *_, timer in self.ordered.since()]
