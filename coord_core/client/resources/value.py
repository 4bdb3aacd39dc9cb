"""A small replicated value with a version: `AsyncDistributedValue`. `blocking.value` has the blocking form."""

from collections.abc import Sequence
from typing import NamedTuple

from coord_core.client import arguments
from coord_core.client.arguments import Data, IntLike, ResourcePath, Seconds, check_int
from coord_core.client.core import Core
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.watch import AsyncWatch
from coord_core.protocol.results import Done
from coord_core.protocol.unions import Answer, Change
from coord_core.protocol.values import (
    ValueChanged,
    ValueConflict,
    ValueDelete,
    ValueGet,
    ValueSet,
    ValueState,
    ValueWritten,
)
from coord_core.types import LogIndex

KIND = "value"


class Versioned(NamedTuple):
    """A value and its version.

        settings = client.value("/settings/mode")
        settings.set(b"read-only")
        version, mode = settings.get()

    Attributes:
        version: Rises with every write; pass it to `compare_and_set`.
        value: The bytes.
    """

    version: int
    value: bytes


@made_by("value")
class AsyncDistributedValue(Handle):
    """A small replicated value with a version, such as a setting or a job's state.

        mode = client.value("/settings/mode")
        version = await mode.set(b"read-only")
        await mode.compare_and_set(version, b"normal")  # if it is still that version

    Made by `AsyncClient.value`. Calls through one handle take effect in the order in which
    they are made.

    Raises:
        Unavailable, DiskFull, Busy: By every write: nothing was written; try again.
        SessionExpired: By every write: the session was lost, and nothing was written.
        OutcomeUnknown: By every write: it was sent, but not confirmed. Read the value
            before you write again.
        WrongType: The path belongs to a resource of another type.
        LimitExceeded: The value is larger than 256 KiB, or there are too many values.
    """

    def __init__(self, client: Core, path: str) -> None:
        super().__init__(client, path)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    async def get(self) -> Versioned | None:
        """Return the value with its version; None if there is none.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state: ValueState = await self._client.driver().ask(ValueGet(self._full_path), self)
        return Versioned(state.version, state.value) if state.version else None

    async def set(self, value: Data, ttl: Seconds | None = None) -> int:
        """Write the value, whatever its version; return the new version.

        Args:
            value: At most 256 KiB.
            ttl: Seconds after which the value is deleted if it is not written again. None:
                never.
        """
        write = ValueSet(self._full_path, arguments.value(value), arguments.ttl_ms(ttl))
        result: ValueWritten = await self._client.driver().run(write, self._full_path, self)
        return result.version

    async def compare_and_set(
        self, expected_version: IntLike, value: Data, ttl: Seconds | None = None, *, unless_held: ResourcePath | None = None
    ) -> int | None:
        """Write the value only if its current version is `expected_version`.

        Args:
            expected_version: The version that you read; 0 if there must be no value.
            value: At most 256 KiB.
            ttl: Seconds after which the value is deleted if it is not written again. None:
                never.
            unless_held: Path of a lock or semaphore: do not write while anyone holds it.

        Returns:
            The new version, or None if nothing was written.
        """
        lock = "" if unless_held is None else self._client.full_path(unless_held, "unless_held")
        expected = check_int("expected_version", expected_version)
        write = ValueSet(self._full_path, arguments.value(value), arguments.ttl_ms(ttl), expected, lock)
        result: ValueWritten | ValueConflict = await self._client.driver().run(write, self._full_path, self)
        return result.version if isinstance(result, ValueWritten) else None

    async def delete(self, expected: IntLike | None = None) -> bool:
        """Delete the value, and return whether this call did so: of several clients, only one gets True.

        Args:
            expected: Delete it only if its current version is this one.

        Returns:
            False if there was no value, or if it has another version.
        """
        version = None if expected is None else check_int("expected", expected)
        operation = ValueDelete(self._full_path, version, must_exist=version is None)
        result: Done | ValueConflict = await self._client.driver().run(operation, self._full_path, self)
        return isinstance(result, Done) and version != 0

    def watch(self) -> AsyncWatch[Versioned | None]:
        """Iterate over the values after each change, starting with the current one.

            async with client.value("/settings/mode").watch() as changes:
                async for mode in changes:
                    print("no value" if mode is None else mode.value)
                    break

        Iteration continues after lost connections and sessions, until the watch or the client
        is closed.
        """
        return AsyncWatch(self._client, KIND, self._full_path, ValueView())


class ValueView:
    """Returns a value when it has changed."""

    def __init__(self) -> None:
        # Version of the last value returned; 0: no value, None: none returned yet.
        self._version: int | None = None

    def state(self, state: Answer, revision: LogIndex) -> Sequence[Versioned | None]:
        assert isinstance(state, ValueState)
        return self._emit_if_changed(state.version, state.value)

    def change(self, change: Change, revision: LogIndex) -> Sequence[Versioned | None]:
        assert isinstance(change, ValueChanged)
        return self._emit_if_changed(change.version, change.value)

    def _emit_if_changed(self, version: int, value: bytes) -> Sequence[Versioned | None]:
        if version == self._version:
            return ()
        self._version = version
        return (Versioned(version, value) if version else None,)
