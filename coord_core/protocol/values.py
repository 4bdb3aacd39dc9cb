"""Values: bytes under a path."""

import msgspec

from coord_core.protocol.base import AnswerStruct, Fence, OperationStruct, QueryStruct, ResultStruct

#: Maximum number of paths in `ValueSet.unless_exist`.
ABSENT_PATHS_MAX = 8


class ValueSet(OperationStruct, frozen=True, tag=4):
    """Write a value.  Answers `ValueWritten`, or `ValueConflict` if `expected` does not match."""

    path: str
    value: bytes
    #: The value is deleted after this time without another write.  None: it stays.
    ttl_ms: int | None = None
    #: Write only if the value has this version.  0: only if there is no value.  None: unconditionally.
    expected: int | None = None
    #: Write only if the lock, or another resource, at this path is not held.  Otherwise, answers `ValueConflict`.  Empty: no
    #: condition.
    unless_held: str = ""
    #: Write only if nothing exists at these paths.  A cluster below machine version 7 ignores this condition.
    unless_exist: tuple[str, ...] = ()
    #: Make the value the *witness* of a lock, semaphore or read-write lock: the cluster deletes it when it grants that path to
    #: anyone but a detached session whose name is in the value's folder.  The write is refused with `StaleToken` unless the path is
    #: held with this token.  A path has one witness, so the write deletes an earlier one.
    until_taken: Fence | None = None


class ValueDelete(OperationStruct, frozen=True, tag=5):
    """Delete a value.  Answers `Done`, also if there was none, or `ValueConflict` if `expected` does not match."""

    path: str
    expected: int | None = None
    #: If there is no value, answer `ValueConflict`.
    must_exist: bool = False


class ValueWritten(ResultStruct, frozen=True, tag=7):
    #: The log index of the write.  Pass it as `expected` to write only if the value has not changed.
    version: int


class ValueConflict(ResultStruct, frozen=True, tag=8):
    """`expected` did not match.  This is the current value (version 0: none)."""

    version: int
    value: bytes


class ValueChanged(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A value was written.  Version 0: it was deleted, or its TTL was over."""

    version: int
    value: bytes


class ValueGet(QueryStruct, frozen=True, tag=2):
    """Answers `ValueState`."""

    path: str


class ValueState(AnswerStruct, frozen=True, tag=102):
    #: The value's version.  0: there is no value.
    version: int
    value: bytes
