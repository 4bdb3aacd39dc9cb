"""The state that a detached session has in addition: its name, its attempt, and the processes that had it.

A detached session outlives the process that opened it.  For example, a worker hands it to a trigger, and the trigger to another
worker.  The next process gets everything that the session holds.  From that entry on, the former processes cannot use the
session.

In this package, an *actor* is one process that has the session, with the random bytes that identify it.
"""

from typing import TYPE_CHECKING

import msgspec

from coord_core.machine.base.promises import PromiseRow, Promises
from coord_core.protocol.commands import Attempt
from coord_core.types import AttachmentId, LogIndex, RequestNumber

if TYPE_CHECKING:
    from coord_core.machine.base.sessions import Attachment

#: A detached session remembers the ids of the last this many processes that took it over, so that it recognizes a takeover command
#: that one of them resends.  If an even earlier process resent its command, it would take over the session again.
ACTORS_KEPT = 16

#: Maximum number of live detached sessions with one name.  There are many if a job is retried faster than leases expire.
ATTEMPTS_PER_NAME_MAX = 256

#: Maximum number of subscriptions, group members, remote calls and consumers of a detached session.  They belong to its current
#: process, so they must all end in the one log entry that passes the session on.  A member counts twice, because it is subscribed
#: to its group.
PROCESS_ITEMS_MAX = 1_000


class FormerProcess(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A process that lost its session to another one without a hand-off.  It trusts its locks until its lease ends.

    Its last keep-alive can be answered after the timestamp of the entry that replaced it, but not after that entry was applied.
    The next process does nothing before that.  So the TTL starts with the first action of the next process, not with the
    timestamp.
    """

    #: The id under which the replaced process used the session.  The id is 0 if this record stands for several replaced processes;
    #: then the record cannot be removed when one of them reports that it has stopped.
    number: AttachmentId
    #: The log entry that replaced the process.  The process doesn't know about grants from this entry on.
    index: LogIndex
    ttl_ms: int
    #: When the replaced process's lease ends, in cluster time.  None: not known yet, because the lease is counted from the first
    #: action of the next process.
    until_ms: int | None = None

    def with_deadline(self, time_ms: int) -> FormerProcess:
        return self if self.until_ms is not None else msgspec.structs.replace(self, until_ms=time_ms + self.ttl_ms)

    def merge(self, later: FormerProcess) -> FormerProcess:
        """Merge this with a later process.  The result covers the locks and the leases of both."""
        known = self.until_ms is not None and later.until_ms is not None
        until_ms = max(self.until_ms or 0, later.until_ms or 0) if known else None
        return FormerProcess(AttachmentId(0), later.index, max(self.ttl_ms, later.ttl_ms), until_ms)


class DetachedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The detached state of an attachment in a snapshot."""

    number: AttachmentId
    ttl_ms: int
    name: str
    attempt: Attempt
    actors: tuple[bytes, ...]
    superseded: bool
    former: AttachmentId
    held_until_ms: int | None
    inherited: RequestNumber
    replaced: tuple[FormerProcess, ...]
    promises: tuple[PromiseRow, ...] = ()


class DetachedState:
    __slots__ = (
        "actors",
        "attempt",
        "attempts",
        "former",
        "held_until_ms",
        "inherited",
        "name",
        "promises",
        "replaced",
        "superseded",
        "ttl_ms",
    )

    def __init__(self, name: str, attempt: Attempt, ttl_ms: int) -> None:
        self.name = name
        self.attempt = attempt
        self.ttl_ms = ttl_ms
        #: The ids of the last ACTORS_KEPT processes that took over the session, in order.  The last one is the current process.
        self.actors: list[bytes] = []
        #: True if a retry of the same job has opened a newer session.  This session then gets no lease renewals and no grants.
        self.superseded = False
        #: The id of the last process that handed off the session.  0: none.
        self.former = AttachmentId(0)
        #: The cluster time until which a handed-off session waits for a process to take it over.  None: a process is using it.
        self.held_until_ms: int | None = None
        #: What processes that work without having the session may rely on.
        self.promises = Promises()
        #: Requests up to this number are from earlier processes.  The current process can take over what they hold or wait for.
        self.inherited = RequestNumber(0)
        #: Replaced processes that may still believe that they hold the session's locks, in order.  At most ACTORS_KEPT.
        self.replaced: tuple[FormerProcess, ...] = ()
        #: One item for each session with this name (one per attempt of the job), the oldest attempt first.  These sessions share
        #: the list.
        self.attempts: list[Attachment] = []

    @property
    def is_attended(self) -> bool:
        return self.held_until_ms is None

    @property
    def ends_ms(self) -> int | None:
        """The cluster time at which a handed-off session ends.  None: a process is using it."""
        return None if self.held_until_ms is None else max(self.held_until_ms, self.promises.end_ms())

    def is_later_than(self, other: DetachedState | None) -> bool:
        """Whether `other` is a lower attempt of the same name."""
        return other is not None and other.attempts is self.attempts and other.attempt < self.attempt

    def replace(self, number: AttachmentId, index: LogIndex, time_ms: int) -> None:
        """Remember that entry `index` replaces the process with this number, which has not reported that it has stopped."""
        left = [it for it in self.replaced if it.until_ms is None or it.until_ms > time_ms]
        if len(left) == ACTORS_KEPT:
            left[:2] = [left[0].merge(left[1])]
        self.replaced = (*left, FormerProcess(number, index, self.ttl_ms))

    def record_stopped(self, number: AttachmentId) -> None:
        """Handle the report of a former process that it has stopped."""
        self.replaced = tuple(it for it in self.replaced if it.number != number)

    def start_former_leases(self, time_ms: int) -> None:
        """Handle an action of the current process: the leases of the former ones start to count."""
        if self.replaced:
            self.replaced = tuple(it.with_deadline(time_ms) for it in self.replaced)

    def trusted_ms(self, token: int, time_ms: int) -> int:
        """Return for how long a former process, or one with a promise, may still trust a grant with this token.  0: any grant."""
        untils_ms = (it.with_deadline(time_ms).until_ms or 0 for it in self.replaced if token < it.index)
        return max(time_ms, self.promises.end_ms(token), *untils_ms) - time_ms

    def row(self, number: AttachmentId) -> DetachedRow:
        said = number, self.ttl_ms, self.name, self.attempt, tuple(self.actors)
        promises = self.promises.rows()
        return DetachedRow(*said, self.superseded, self.former, self.held_until_ms, self.inherited, self.replaced, promises)

    @classmethod
    def restored(cls, row: DetachedRow) -> DetachedState:
        detached = cls(row.name, row.attempt, row.ttl_ms)
        detached.actors = list(row.actors)
        detached.superseded, detached.former, detached.held_until_ms = row.superseded, row.former, row.held_until_ms
        detached.inherited, detached.replaced, detached.promises = row.inherited, row.replaced, Promises(row.promises)
        return detached
