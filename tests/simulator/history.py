"""Records the calls of clients and their results, in the order in which they really happened.

`linearizability` checks this history.  It has no information about logs and leaders, only what clients could observe.  An operation
with an unknown outcome (its client died, or got `OutcomeUnknown`) stays open until the end: it may take effect at any time after
its call.
"""

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(slots=True, eq=False)
class Observed[Action, Outcome]:
    """One operation of one client on one key."""

    client: str
    key: str
    action: Action
    #: Position of the call among all calls and returns of the history.
    called: int
    #: Position of the return; None: the operation is open.
    returned: int | None = None
    #: The outcome is None until the operation returns.
    outcome: Outcome | None = None

    def __str__(self) -> str:
        outcome = "?" if self.returned is None else str(self.outcome)
        until = "..." if self.returned is None else str(self.returned)
        return f"[{self.called}-{until}] {self.client} {self.key} {self.action} -> {outcome}"


class History[Action, Outcome]:
    """Records operations when they are called and when they return."""

    def __init__(self) -> None:
        self._operations: list[Observed[Action, Outcome]] = []
        self._clock = 0

    def call(self, client: str, key: str, action: Action) -> Observed[Action, Outcome]:
        operation: Observed[Action, Outcome] = Observed(client, key, action, self._next_position())
        self._operations.append(operation)
        return operation

    def returns(self, operation: Observed[Action, Outcome], outcome: Outcome) -> None:
        if operation.returned is not None:
            raise AssertionError(f"returned twice: {operation}")
        operation.returned, operation.outcome = self._next_position(), outcome

    def discard(self, operation: Observed[Action, Outcome]) -> None:
        """Remove an operation that was certainly not applied, and never will be."""
        self._operations.remove(operation)

    def by_key(self) -> Iterator[tuple[str, list[Observed[Action, Outcome]]]]:
        """Yield each key with its operations in the order of their calls.  Keys are independent of each other."""
        keys = sorted({operation.key for operation in self._operations})
        for key in keys:
            yield key, [operation for operation in self._operations if operation.key == key]

    def __len__(self) -> int:
        return len(self._operations)

    def _next_position(self) -> int:
        self._clock += 1
        return self._clock
