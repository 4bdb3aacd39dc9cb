"""Checks whether a history is linearizable.

A history is linearizable if a sequential object could have executed the operations in some order, each between its own call and its
return.

The search is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993), with Lowe's cache of tried pairs of a set of
operations and a state ("Testing for linearizability", 2016).  An operation that only reads is placed at the first position where it
fits, and never tried elsewhere.  Otherwise the search would try all subsets of a hundred reads that wait for a silent leader.  In
the worst case, the search is still exponential.  So each key is checked separately, and each search has a limit on its steps.  If
it reaches the limit, the result is UNDECIDED, never LINEARIZABLE.

`models` has the sequential objects.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Protocol

from tests.simulator.history import Observed

STEPS_MAX = 200_000


class Model[State: Hashable](Protocol):
    """A sequential object."""

    def initial(self) -> State: ...

    def step(self, state: State, operation: Observed[Any, Any]) -> State | None:
        """Return the state after `operation`; None if its outcome is impossible in `state`.

        An open operation has no outcome to compare: return the state after it.
        """

    def observes(self, operation: Observed[Any, Any]) -> bool:
        """Return whether `operation` with this outcome never changes the state."""


class CheckStatus(Enum):
    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    #: The search has reached its limit.
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class CheckResult:
    check_status: CheckStatus
    #: The longest valid order that was found.  After a failure, the cause is usually near its end.
    longest: tuple[Observed[Any, Any], ...]
    #: After a failure: the completed operations that cannot be appended to any of the longest valid orders.
    stuck: tuple[Observed[Any, Any], ...] = ()


class _Event:
    """A call or a return in the doubly linked list of events that are not in the order yet."""

    __slots__ = ("after", "before", "bit", "operation", "returns")

    def __init__(self, operation: Observed[Any, Any] | None, bit: int) -> None:
        #: None: this is a return event, or the head of the list.
        self.operation = operation
        self.bit = bit
        #: The return event of a call; None if the call is open.
        self.returns: _Event | None = None
        self.before: _Event | None = None
        self.after: _Event | None = None

    def take_out(self) -> None:
        assert self.before is not None
        self.before.after = self.after
        if self.after is not None:
            self.after.before = self.before

    def put_back(self) -> None:
        assert self.before is not None
        self.before.after = self
        if self.after is not None:
            self.after.before = self


def check_history[State: Hashable](
    model: Model[State], operations: Sequence[Observed[Any, Any]], *, steps_max: int = STEPS_MAX
) -> CheckResult:
    """Return whether `operations`, which are of one key, are linearizable for `model`."""
    return _Search(model, operations, steps_max).run()


class _Search[State: Hashable]:
    def __init__(self, model: Model[State], operations: Sequence[Observed[Any, Any]], steps_max: int) -> None:
        self._model = model
        self._operations = operations
        self._steps_left = steps_max
        self._state = model.initial()
        self._head = _link_events(operations)
        #: A bit set of the operations that the search has placed in its current order.
        self._placed_bits = 0
        self._completed_left = sum(operation.returned is not None for operation in operations)
        self._order: list[tuple[_Event, State]] = []
        self._tried: set[tuple[int, State]] = set()
        self._longest: tuple[Observed[Any, Any], ...] = ()

    def run(self) -> CheckResult:
        self._place_reads()
        event = self._head.after
        while self._completed_left:
            self._steps_left -= 1
            if self._steps_left < 0:
                return CheckResult(CheckStatus.UNDECIDED, self._longest)
            if event is not None and event.operation is not None:
                if self._linearize(event):
                    self._place_reads()
                    event = self._head.after
                else:
                    event = event.after
            elif (choice := self._backtrack()) is not None:
                event = choice.after
            else:
                return CheckResult(CheckStatus.NOT_LINEARIZABLE, self._longest, self._unplaced_operations())
        return CheckResult(CheckStatus.LINEARIZABLE, self._ordered_operations())

    def _place_reads(self) -> None:
        """Append to the order all operations that only read and fit here."""
        event = self._head.after
        while event is not None and event.operation is not None:
            after = event.after
            if self._model.observes(event.operation) and self._linearize(event):
                # The operation's return event was removed too, so further calls after it may now be placed.
                self._steps_left -= 1
                after = event.before.after if event.before is not None else None
            event = after

    def _linearize(self, event: _Event) -> bool:
        """Try to append this call to the order.  Returns whether that is possible and was not tried before."""
        assert event.operation is not None
        state = self._model.step(self._state, event.operation)
        if state is None or (self._placed_bits | event.bit, state) in self._tried:
            return False
        self._placed_bits |= event.bit
        self._tried.add((self._placed_bits, state))
        self._order.append((event, self._state))
        self._state = state
        event.take_out()
        if event.returns is not None:
            event.returns.take_out()
            self._completed_left -= 1
        if len(self._order) > len(self._longest):
            self._longest = self._ordered_operations()
        return True

    def _backtrack(self) -> _Event | None:
        """The search has reached a return whose call could not be placed: undo the last choice, and all reads after it.

        Returns None if there was no choice.
        """
        while self._order:
            event, self._state = self._order.pop()
            self._placed_bits &= ~event.bit
            if event.returns is not None:
                event.returns.put_back()
                self._completed_left += 1
            event.put_back()
            assert event.operation is not None
            if not self._model.observes(event.operation):
                return event
        return None

    def _ordered_operations(self) -> tuple[Observed[Any, Any], ...]:
        return tuple(event.operation for event, _ in self._order if event.operation is not None)

    def _unplaced_operations(self) -> tuple[Observed[Any, Any], ...]:
        placed = {id(operation) for operation in self._longest}
        left = [operation for operation in self._operations if id(operation) not in placed and operation.returned is not None]
        return tuple(left[:5])


def _link_events(operations: Sequence[Observed[Any, Any]]) -> _Event:
    """Return the head of the list of all calls and returns in the order of the history."""
    events: list[tuple[int, _Event]] = []
    for number, operation in enumerate(operations):
        call = _Event(operation, 1 << number)
        events.append((operation.called, call))
        if operation.returned is not None:
            call.returns = _Event(None, 0)
            events.append((operation.returned, call.returns))
    head = last = _Event(None, 0)
    for _, event in sorted(events, key=lambda pair: pair[0]):
        last.after, event.before = event, last
        last = event
    return head
