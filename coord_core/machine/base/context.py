"""The parts of the state machine that all resources share."""

from collections.abc import Iterator
from typing import Protocol

from coord_core.machine.base.entry import CurrentEntry
from coord_core.machine.base.names import Names
from coord_core.machine.base.revocations import Revocations
from coord_core.machine.base.sessions import Attachment, Sessions
from coord_core.machine.base.streams import Streams
from coord_core.machine.base.timers import Timers
from coord_core.types import TopicNumber


class LogRange(Protocol):
    """The records that one log keeps: from `earliest` to before `end`."""

    @property
    def earliest(self) -> int: ...

    @property
    def end(self) -> int: ...


class MessageLogs(dict[TopicNumber, LogRange]):
    """The message logs that every node must store beside the state, by number.

    Topics and parking lots write messages to these logs.  The replica stores the messages, and reads here which ones it must have.
    A log's number is the index of the entry that created it, so it is unique.
    """

    __slots__ = ()

    def ranges(self) -> Iterator[tuple[TopicNumber, int, int]]:
        """Yield the number, the earliest offset and the end of every log."""
        return ((number, kept.earliest, kept.end) for number, kept in self.items())


class Witness(Protocol):
    """A value that ends when another client gets a lock or a semaphore: see `ValueSet.until_taken`."""

    def on_grant(self, holder: Attachment) -> None: ...

    def end(self) -> None: ...


class Context:
    """The shared parts.  A resource keeps those that it uses."""

    __slots__ = ("entry", "logs", "names", "revocations", "sessions", "streams", "timers", "witnesses")

    def __init__(self) -> None:
        #: The entry that is being applied.
        self.entry = CurrentEntry()
        #: The table that maps each path to its resource, such as a lock or a value.
        self.names = Names()
        self.sessions = Sessions()
        #: Pending notices to clients that they are losing a lock or a leadership.
        self.revocations = Revocations(self.entry, self.sessions)
        #: The pending timers.  Their deadlines are in cluster time.
        self.timers = Timers()
        #: The changes of resources, for subscribers.
        self.streams = Streams(self.entry, self.sessions, self.names)
        #: The message logs that each node stores outside the state machine.
        self.logs = MessageLogs()
        #: The witnesses, by the path of their lock.  `values` maintains this table, and each grant looks its path up here.
        self.witnesses: dict[str, Witness] = {}
