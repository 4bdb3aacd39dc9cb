"""The base classes of the records, types that several files share, and the limits of single fields.

`unions` lists the records of each base class.
"""

import msgspec

from coord_core.types import FencingToken

PATH_BYTES_MAX = 512
VALUE_BYTES_MAX = 256 * 1024
LABEL_BYTES_MAX = 512


class CommandStruct(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base of all commands."""


class OperationStruct(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base of all operations."""


class ResultStruct(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of all results."""


class QueryStruct(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base of all queries."""


class AnswerStruct(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of all answers.  Tags from 101: answers share a union with a result (`Failed`), so theirs differ."""


class Fence(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A condition for an operation: the lock, or another resource, at `path` is held with the fencing token `token`.

    It is checked in the operation's log entry.  For an election, the token is the leader's epoch.
    """

    path: str
    token: FencingToken


class Moment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A point in time, by the clocks of a client's machine.  All times are in microseconds."""

    #: An id of the clock that has counted `clock_us` since the machine's start.  0: unknown.
    clock: int
    clock_us: int
    #: The Unix time.  It counts only between moments of different clocks.
    wall_us: int


class Owner(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The process that sends a request.  Information for people: nothing depends on it."""

    #: The name of its machine.
    host: str
    #: Its process id on that machine.
    pid: int
    #: Free text: a task id, a command line.  At most 512 bytes.
    label: str = ""

    def describe(self) -> str:
        """Return "host:pid label"."""
        return f"{self.host}:{self.pid}" + (f" {self.label}" if self.label else "")
