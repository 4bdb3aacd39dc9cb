"""A replicated number: `AsyncAtomicCounter`. `blocking.counter` has the blocking form."""

from collections.abc import Sequence

from coord_core.client import arguments
from coord_core.client.arguments import IntLike
from coord_core.client.core import Core
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.watch import AsyncWatch
from coord_core.protocol.counters import Counted, CounterAdd, CounterChanged, CounterGet, CounterSet, CounterState
from coord_core.protocol.unions import Answer, Change
from coord_core.types import LogIndex

KIND = "counter"


@made_by("counter")
class AsyncAtomicCounter(Handle):
    """A number that all processes count with; it starts at 0.

        invoices = client.counter("/invoices/last")
        number = await invoices.add()
        print("invoice", number)

    Every `add` is counted exactly once, however often the client has to send it. Calls made
    at the same time take effect in any order.

    Made by `AsyncClient.counter`.

    Raises:
        Unavailable, DiskFull, Busy: By every change: nothing was changed; try again.
        SessionExpired: By every change: the session was lost, and nothing was changed.
        OutcomeUnknown: By every change: it was sent, but not confirmed. It was applied once
            or not at all.
        InvalidRequest: The number does not fit into 64 bits, signed.
        LimitExceeded: The result would not fit into 64 bits, signed. Nothing was changed.
        WrongType: The path belongs to a resource of another type.
    """

    def __init__(self, client: Core, path: str) -> None:
        super().__init__(client, path)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    async def get(self) -> int:
        """Return the current number.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state: CounterState = await self._client.driver().ask(CounterGet(self._full_path))
        return state.value

    async def add(self, delta: IntLike = 1) -> int:
        """Add `delta`, which may be negative; return the new number."""
        return (await self._apply_change(CounterAdd(self._full_path, arguments.number("delta", delta)))).value

    async def set(self, value: IntLike) -> int:
        """Set the number; return the one that it replaces."""
        return (await self._apply_change(CounterSet(self._full_path, arguments.number("value", value)))).before

    async def compare_and_set(self, expected: IntLike, value: IntLike) -> bool:
        """Set the number to `value` only if it is `expected`; return whether it was."""
        former = arguments.number("expected", expected)
        operation = CounterSet(self._full_path, arguments.number("value", value), former)
        return (await self._apply_change(operation)).before == former

    def watch(self) -> AsyncWatch[int]:
        """Iterate over the number after each change, starting with the current one.

            async with client.counter("/invoices/last").watch() as numbers:
                async for number in numbers:
                    print(number)
                    break

        Iteration continues after lost connections and sessions, until the watch or the client
        is closed.
        """
        return AsyncWatch(self._client, KIND, self._full_path, CounterView())

    async def _apply_change(self, operation: CounterAdd | CounterSet) -> Counted:
        result = await self._client.driver().run(operation, self._full_path)
        assert isinstance(result, Counted)
        return result


class CounterView:
    """Returns the number of a counter when it has changed."""

    def __init__(self) -> None:
        # The last number returned; None: none yet.
        self._value: int | None = None

    def state(self, state: Answer, revision: LogIndex) -> Sequence[int]:
        assert isinstance(state, CounterState)
        return self._emit_if_changed(state.value)

    def change(self, change: Change, revision: LogIndex) -> Sequence[int]:
        assert isinstance(change, CounterChanged)
        return self._emit_if_changed(change.value)

    def _emit_if_changed(self, value: int) -> Sequence[int]:
        if value == self._value:
            return ()
        self._value = value
        return (value,)
