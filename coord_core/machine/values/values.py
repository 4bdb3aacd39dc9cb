"""Values: bytes at a path, with a version and an optional TTL.

The version is the index of the entry that wrote the value.  So a deleted and rewritten value never gets an old version again.
Version 0 means that there is no value.  A value doesn't belong to a session: it stays when its writer ends.

A *witness* is a value that also ends when another client gets a certain lock (`ValueSet.until_taken`).  So while it exists, nobody
else has had that lock since the write.  If the cluster has lost writes, which may include a grant, earlier witnesses end too.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import NUMBER_MAX, VALUES_BYTES_MAX, VALUES_MAX
from coord_core.machine.base.capacity import Capacity
from coord_core.machine.base.context import Context
from coord_core.machine.base.names import Named
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf, WithoutHolders
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.values.deduplication import PublishedOnce
from coord_core.protocol.base import VALUE_BYTES_MAX
from coord_core.protocol.locks import ListedLock
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.unions import Result
from coord_core.protocol.values import (
    ABSENT_PATHS_MAX,
    ValueChanged,
    ValueConflict,
    ValueDelete,
    ValueGet,
    ValueSet,
    ValueState,
    ValueWritten,
)
from coord_core.types import RequestNumber

_DONE = Done()


class Value(Named):
    __slots__ = ("content", "timer", "version", "witnessed")

    kind: ClassVar[str] = "value"

    def __init__(self) -> None:
        self.content = b""
        #: The index of the log entry that wrote the value.
        self.version = 0
        #: Set if the last write had a TTL.
        self.timer: Timer | None = None
        #: The path of the lock whose witness this value is.  Empty: none.
        self.witnessed = ""


class ValueRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value in a snapshot."""

    path: str
    version: int
    content: bytes
    timer: TimerRow | None


class WitnessRow(ValueRow, frozen=True, array_like=True, gc=False):
    """A value that is a witness.  Exists from version 7 on."""

    witnessed: str = ""


class _Witness(msgspec.Struct):
    """The entry of a value in `Context.witnesses`."""

    values: Values
    path: str

    def on_grant(self, holder: Attachment) -> None:
        folder = self.path.rpartition("/")[0]
        if holder.detached is None or not holder.detached.name.startswith(f"{folder}/"):
            self.end()

    def end(self) -> None:
        self.values.delete(ValueDelete(self.path))


_decode = msgspec.msgpack.Decoder(list[WitnessRow]).decode

#: The approximate size of a row, without path and content.
_ROW_BYTES = 16


def ignore_end(path: str, has_expired: bool) -> None:
    """The default of `Values.on_value_ended`."""


class Values(WithoutHolders):
    __slots__ = ("_bytes", "_count", "_entry", "_names", "_published", "_streams", "_timers", "_witnesses", "on_value_ended")

    named = Value

    def __init__(self, context: Context, published: PublishedOnce) -> None:
        self._entry = context.entry
        self._names = context.names
        self._timers = context.timers
        self._streams = context.streams
        self._witnesses = context.witnesses
        self._published = published
        self._count = 0
        # The total size of all values, in bytes.
        self._bytes = 0
        #: Called with the path of a value that was deleted or overwritten (False), or has expired (True).
        self.on_value_ended: Callable[[str, bool], None] = ignore_end

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {ValueSet: self._set, ValueDelete: self._delete}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {ValueGet: self._get}

    @property
    def watched(self) -> Mapping[str, StateOf]:
        return {Value.kind: self.read}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _set(self, attachment: Attachment, request: RequestNumber, operation: ValueSet) -> Result:
        return self.put(operation)

    def put(self, operation: ValueSet) -> ValueWritten | ValueConflict | Failed:
        failure = _check_set(operation)
        if failure is None and operation.until_taken is not None:
            failure = self._names.check(operation.until_taken)
        if failure is not None:
            return failure
        is_held = operation.unless_held != "" and self._names.is_held(operation.unless_held)
        is_taken = any(self._names.look_up(path) is not None for path in operation.unless_exist)
        known = self._value_of_published_id(operation.path) if self._published.count else None
        value = self._names.find(operation.path, Value)
        if type(value) is Failed:
            return value
        found = known or value
        if is_held or is_taken:
            return _conflict(found)
        if not _has_expected_version(found, operation.expected):
            return _conflict(found)
        total = self._bytes + len(operation.value) - (0 if value is None else len(value.content))
        if total > VALUES_BYTES_MAX:
            return failures.over_limit("bytes of all values", VALUES_BYTES_MAX, total)
        if value is None:
            if self._count >= VALUES_MAX:
                return failures.over_limit("values", VALUES_MAX, self._count + 1)
            value = Value()
            failure = self._names.bind(operation.path, value)
            if failure is not None:
                return failure
            self._count += 1
        if known is not None:
            self._published.forget(operation.path)
        self._bytes = total
        return self._write(value, operation)

    def _delete(self, attachment: Attachment, request: RequestNumber, operation: ValueDelete) -> Result:
        return self.delete(operation)

    def delete(self, operation: ValueDelete) -> Done | ValueConflict | Failed:
        failure = _check_expected(operation.expected)
        if failure is not None:
            return failure
        known = self._value_of_published_id(operation.path)
        value = self._names.find(operation.path, Value)
        if isinstance(value, Failed):
            return value
        found = known or value
        if not _has_expected_version(found, operation.expected) or (found is None and operation.must_exist):
            return _conflict(found)
        if known is not None:
            self._published.forget(operation.path)
        if value is not None:
            self._cancel_timer(value)
            self._remove_value(operation.path, value)
            self.on_value_ended(operation.path, False)
        return _DONE

    # --- writing and expiry -------------------------------------------------------------------------------------------------------

    def _value_of_published_id(self, path: str) -> Value | None:
        """Return the value that the first version has for a message that was published `once` with this path."""
        found = self._published.find(path)
        if found is None:
            return None
        value = Value()
        value.version, value.content = found.version, found.value
        return value

    def _write(self, value: Value, operation: ValueSet) -> ValueWritten:
        if value.timer is not None:
            self._cancel_timer(value)
        if value.version:
            self.on_value_ended(operation.path, False)
        self._stop_witnessing(value)
        if operation.until_taken is not None:
            if (earlier := self._witnesses.get(operation.until_taken.path)) is not None:
                earlier.end()
            self._start_witnessing(operation.path, value, operation.until_taken.path)
        value.content = operation.value
        value.version = self._entry.index
        if operation.ttl_ms is not None:
            on_due = partial(self._on_expiry, operation.path, value)
            value.timer = self._timers.set(self._entry.time_ms + operation.ttl_ms, on_due)
        if self._streams.by_name:
            self._streams.emit((Value.kind, operation.path), ValueChanged(value.version, value.content))
        return ValueWritten(value.version)

    def _on_expiry(self, path: str, value: Value) -> None:
        found = self._names.get_for_update(path)
        assert found is value, "a value's timer ends with the value"
        value.timer = None
        self._remove_value(path, value)
        self.on_value_ended(path, True)

    def _remove_value(self, path: str, value: Value) -> None:
        self._stop_witnessing(value)
        self._names.drop(path)
        self._count -= 1
        self._bytes -= len(value.content)
        if self._streams.by_name:
            self._streams.emit((Value.kind, path), ValueChanged(0, b""))

    def _cancel_timer(self, value: Value) -> None:
        if value.timer is not None:
            self._timers.cancel(value.timer)
            value.timer = None

    # --- witnesses ----------------------------------------------------------------------------------------------------------------

    def _start_witnessing(self, path: str, value: Value, witnessed: str) -> None:
        value.witnessed = witnessed
        self._witnesses[witnessed] = _Witness(self, path)

    def _stop_witnessing(self, value: Value) -> None:
        if value.witnessed:
            del self._witnesses[value.witnessed]
            value.witnessed = ""

    def end_witnesses(self) -> None:
        """Delete all witnesses.  This is too much work for an entry."""
        for _, witness in sorted(self._witnesses.items()):
            witness.end()

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def state(self) -> list[Any]:
        return [msgspec.structs.astuple(self.row(path, value)[0]) for path, value in self.all()]

    def check(self) -> None:
        witnesses = {value.witnessed: _Witness(self, path) for path, value in self.all() if value.witnessed}
        assert self._witnesses == witnesses, "the table has exactly the values that are witnesses"

    def row(self, path: str, value: Value) -> tuple[ValueRow, int]:
        size = _ROW_BYTES + len(path) + len(value.content)
        if value.witnessed:
            return WitnessRow(path, value.version, value.content, _timer_row(value), value.witnessed), size + len(value.witnessed)
        return ValueRow(path, value.version, value.content, _timer_row(value)), size

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[WitnessRow] = decode(_decode, rows)
        for row in found:
            value = Value()
            value.content, value.version = row.content, row.version
            if row.timer is not None:
                value.timer = self._timers.restore(row.timer, partial(self._on_expiry, row.path, value))
            if row.witnessed:
                self._start_witnessing(row.path, value, row.witnessed)
            self._names.restore(row.path, value)
            self._bytes += len(row.content)
        self._count += len(found)
        return len(found)

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def all(self) -> list[tuple[str, Value]]:
        """Return every value with its path, in order of paths."""
        return self._names.of_type(Value)

    def capacities(self) -> dict[str, Capacity]:
        return {"values": Capacity(self._count, VALUES_MAX), "value_bytes": Capacity(self._bytes, VALUES_BYTES_MAX)}

    def listed(self, path: str, value: Value) -> ListedLock:
        return ListedLock(path, Value.kind, VALUE_BYTES_MAX, len(value.content), None, 0)

    def _get(self, query: ValueGet) -> ValueState | Failed:
        return self.read(query.path)

    def read(self, path: str) -> ValueState | Failed:
        value = self._names.find(path, Value)
        if value is None:
            return self._published.find(path) or ValueState(0, b"")
        if isinstance(value, Failed):
            return value
        if value.witnessed and value.version <= self._entry.lost_writes.used_until:
            return ValueState(0, b"")  # No entry can delete all witnesses at once, so this one stays until its TTL is over.
        return ValueState(value.version, value.content)


def _check_set(operation: ValueSet) -> Failed | None:
    if len(operation.value) > VALUE_BYTES_MAX:
        return failures.over_limit("bytes of a value", VALUE_BYTES_MAX, len(operation.value))
    if operation.ttl_ms is not None:
        failure = failures.check_duration("ttl_ms", operation.ttl_ms, 1)
        if failure is not None:
            return failure
    if len(operation.unless_exist) > ABSENT_PATHS_MAX:
        return failures.over_limit("paths that must not exist", ABSENT_PATHS_MAX, len(operation.unless_exist))
    for path in filter(None, (operation.unless_held, *operation.unless_exist)):
        failure = failures.check_path(path)
        if failure is not None:
            return failure
    return None if operation.expected is None else _check_expected(operation.expected)


def _check_expected(expected: int | None) -> Failed | None:
    if expected is not None and not 0 <= expected <= NUMBER_MAX:
        return failures.invalid("expected", "must be a version, or 0 for no value")
    return None


def _has_expected_version(value: Value | None, expected: int | None) -> bool:
    return expected is None or expected == (0 if value is None else value.version)


def _conflict(value: Value | None) -> ValueConflict:
    return ValueConflict(0, b"") if value is None else ValueConflict(value.version, value.content)


def _timer_row(value: Value) -> TimerRow | None:
    return None if value.timer is None else value.timer.row()
