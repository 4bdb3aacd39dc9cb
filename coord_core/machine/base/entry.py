"""The entry that is being applied: its index, its cluster time, and its side effects.  Also `Applied`, the result of an entry.

There is one such record for each machine, and each entry resets it.  All code that needs the index or the cluster time reads it
here.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

import msgspec

from coord_core.machine.base.bounds import ENTRY_WORK_MAX
from coord_core.machine.base.lost_writes import NOTHING_LOST
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.versions import VERSION_FIRST, VERSION_SLICED
from coord_core.machine.base.wall_clock import NO_WALL_CLOCK
from coord_core.protocol.locks import ExpiredSession
from coord_core.protocol.topics import TopicRecord
from coord_core.protocol.unions import Result
from coord_core.protocol.upgrades.versions import TABLE
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId, SubscriptionId, TopicNumber

if TYPE_CHECKING:
    from coord_core.machine.base.snapshot import Snapshot


class EntryEffects(msgspec.Struct, gc=False):
    """What an entry does besides answering its own command."""

    #: Responses to earlier requests that were waiting, in order of creation.  Timers, releases and expiries cause such responses.
    replies: list[tuple[AttachmentId, RequestNumber, Result]] = []
    #: The sessions whose leases the leader must update (opened, taken over, handed off), and those that were closed or expired.
    leased: list[SessionId] = []
    closed: list[SessionId] = []
    #: Details of the session in `closed`, if it is to be logged and counted as expired.  None if the session existed only to cache
    #: a response (`KEEPS_ANSWER`).
    expired: ExpiredSession | None = None
    #: Details of a session that an operator has ended, if the entry closes it or its last process leaves.
    ended_by_operator: ExpiredSession | None = None
    #: The sessions whose pending notices about lost locks or leaderships have changed.
    revoked: list[SessionId] = []
    #: Sessions that an operator is ending, if the replicated state cannot record this.  That is the case before
    #: VERSION_REVOCATIONS, and for a session without a client process.
    dismissed: list[SessionId] = []
    #: The ended sessions for which the leader must propose `EndDoubt`.
    doubted: list[SessionId] = []
    #: The kind and path of the streams that got a record, in order, and the subscriptions that ended.
    emitted: list[tuple[str, str]] = []
    unsubscribed: list[SubscriptionId] = []
    #: The messages to store; and the logs whose records below an offset can be deleted (None: the whole log).
    records: list[tuple[TopicNumber, TopicRecord]] = []
    trimmed: list[tuple[TopicNumber, int | None]] = []
    #: The number of items that the entry has changed as side effects of its command.
    work: int = 0
    #: The number of items that ended with a session or were scanned, in addition to those counted in `work`.  Used only for
    #: measurements.
    effort: int = 0


#: Shared by all entries without side effects, so it must not be changed.
_NO_EFFECTS = EntryEffects()


class Applied(msgspec.Struct, gc=False):
    """The answer and the effects of an entry."""

    #: The answer to the entry's command.  None: the request waits, or the leader proposed the entry itself.
    result: Result | None
    #: What the entry did besides answering its own command.  None: nothing, as for most entries.
    effects: EntryEffects | None

    @property
    def work(self) -> int:
        """See `Machine.work`."""
        return 0 if self.effects is None else self.effects.work + self.effects.effort

    @property
    def replies(self) -> Sequence[tuple[AttachmentId, RequestNumber, Result]]:
        return (self.effects or _NO_EFFECTS).replies

    @property
    def leased(self) -> Sequence[SessionId]:
        return (self.effects or _NO_EFFECTS).leased

    @property
    def closed(self) -> Sequence[SessionId]:
        return (self.effects or _NO_EFFECTS).closed

    @property
    def emitted(self) -> Sequence[tuple[str, str]]:
        return (self.effects or _NO_EFFECTS).emitted

    @property
    def unsubscribed(self) -> Sequence[SubscriptionId]:
        return (self.effects or _NO_EFFECTS).unsubscribed

    @property
    def records(self) -> Sequence[tuple[TopicNumber, TopicRecord]]:
        return (self.effects or _NO_EFFECTS).records

    @property
    def trimmed(self) -> Sequence[tuple[TopicNumber, int | None]]:
        return (self.effects or _NO_EFFECTS).trimmed


class Room(Protocol):
    @property
    def is_wanted(self) -> bool: ...


class AwaitedLocks:
    """Locks and semaphores that parked work is waiting for.

    A lock or a semaphore reports here that it was granted, or that it may have free capacity.  At the end of the entry, `parking`
    decides which pieces of work can continue.  If no work is parked, this costs one check of an empty dict.
    """

    __slots__ = ("callbacks", "changed", "rooms", "watched")

    def __init__(self) -> None:
        #: The paths of the locks that parked messages are waiting for.  `parking_tables` maintains this table.
        self.watched: Collection[str] = ()
        #: The rooms of the paths that jobs wait for or claim, or that are paused.  `rooms` maintains this table.
        self.rooms: Mapping[str, Room] = {}
        #: Maps the path of each lock that changed in the current log entry to the number of times that the entry granted the lock.
        self.changed: dict[str, int] = {}
        #: For the locks that pending calls wait for: what to call at the lock's next change.  `pending` maintains this table.
        self.callbacks: dict[str, Callable[[], None]] = {}

    def granted(self, path: str) -> None:
        if path in self.watched:
            self.changed[path] = self.changed.get(path, 0) + 1
        if path in self.callbacks:
            self.callbacks[path]()

    def may_have_capacity(self, path: str) -> None:
        """Report that a lock or semaphore may have free capacity."""
        if path in self.watched or path in self.rooms:
            self.changed.setdefault(path, 0)
        if path in self.callbacks:
            self.callbacks[path]()

    def wake_jobs(self, path: str) -> None:
        """Report that the jobs that wait for a path may be able to go on."""
        if path in self.rooms:
            self.changed.setdefault(path, 0)

    def is_awaited(self, path: str) -> bool:
        """Return whether parked work waits for a lock or semaphore, or is about to take it."""
        return path in self.watched or (path in self.rooms and self.rooms[path].is_wanted)

    def take(self) -> dict[str, int]:
        """Return the changes, and forget them."""
        changed, self.changed = self.changed, {}
        return changed


class CurrentEntry:
    __slots__ = (
        "awaited_locks",
        "done",
        "has_more",
        "index",
        "known",
        "lost_writes",
        "partial",
        "snapshot",
        "time_ms",
        "version",
        "wall_clock",
    )

    def __init__(self) -> None:
        #: The log index, which strictly increases.  0: no entry was applied yet.
        self.index = LogIndex(0)
        #: Cluster time in milliseconds: the highest timestamp of any entry, so it never falls.
        self.time_ms = 0
        self.set_version(VERSION_FIRST)
        #: Like index, time and version, these are replicated state, and are stored in the snapshot header.
        self.lost_writes = NOTHING_LOST
        self.wall_clock = NO_WALL_CLOCK
        #: The entry's side effects, besides the response to its own command.  None: none yet.  Add to them through `effects`.
        self.done: EntryEffects | None = None
        #: True if the entry has more work to do after its command: see `Machine._finish_entry`.
        self.has_more = False
        #: The locks that parked messages are waiting for, and their changes.
        self.awaited_locks = AwaitedLocks()
        #: The snapshot that is being written.  It must be notified before a client's cached responses change.
        self.snapshot: Snapshot | None = None

    def set_version(self, version: int) -> None:
        #: Selects between old and new behaviour: see `versions`.
        self.version = version
        #: `known` describes the record types that this state machine version supports.  `partial` has those record types to which
        #: later versions have added fields.
        self.known = TABLE.known_at(version)
        self.partial = self.known.partial()

    @property
    def effects(self) -> EntryEffects:
        """The entry's side effects, created on first use."""
        if self.done is None:
            self.done = EntryEffects()
        return self.done

    @property
    def work_left(self) -> int:
        """How many more items the entry may change.  Later entries do the rest.  0 or less: none."""
        if self.done is None or self.version < VERSION_SLICED:
            return ENTRY_WORK_MAX
        return ENTRY_WORK_MAX - self.done.work

    def age_ms(self, since_ms: int) -> int:
        """Return how long ago the cluster time `since_ms` was, with the outages since then.  For answers, never for a decision."""
        return self.time_ms - since_ms + self.wall_clock.missed_ms(since_ms)

    def reply(self, attachment: Attachment, request: RequestNumber, answer: Result) -> None:
        """Answer an earlier request that has waited.  An ended attachment gets the reason of its end instead."""
        effects = self.effects
        effects.work += 1
        if attachment.ended is not None:
            answer = attachment.ended.answer
        else:
            if type(answer) in self.partial:
                answer = self.known.part(answer)
            if self.snapshot is not None:
                self.snapshot.before_attachment(attachment)
            attachment.window.settle(request, answer)
        effects.replies.append((attachment.number, request, answer))
