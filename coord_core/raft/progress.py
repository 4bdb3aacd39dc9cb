"""The progress of one follower as its leader knows it, and how fast the leader may send to it.

    PROBE       the matching index is not known: one Append with entries, and only empty ones until the follower answers one
    REPLICATE   it is known: the leader sends Appends without waiting for answers, within a window of counts and bytes
    SNAPSHOT    the needed entries are compacted: nothing is sent until the driver reports, or the follower acknowledges more

    PROBE --accepted--> REPLICATE --rejected, unreachable--> PROBE
    PROBE, REPLICATE --needs compacted entries--> SNAPSHOT --reported--> PROBE,  SNAPSHOT --acknowledged--> REPLICATE

This file has all transitions.  `replication.py` decides when they happen.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from coord_core.raft.constants import NO_INDEX
from coord_core.types import LogIndex

#: A follower that has answered this many heartbeats since its last Append gets an empty one: once a second in an idle cluster.
HEARTBEATS_PER_APPEND = 20


class ProgressState(Enum):
    """How the leader sends to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Inflight:
    """The Appends on the way to one follower: last index and size of each, in order.  Bounded by count and by bytes."""

    __slots__ = ("_appends", "_bytes", "_max_appends", "_max_bytes")

    def __init__(self, max_appends: int, max_bytes: int) -> None:
        self._appends: deque[tuple[LogIndex, int]] = deque()
        self._bytes = 0
        self._max_appends = max_appends
        self._max_bytes = max_bytes

    def __len__(self) -> int:
        return len(self._appends)

    @property
    def is_full(self) -> bool:
        """Whether the window is full.  The last Append may exceed the byte limit, so that a very large entry can be sent."""
        return len(self._appends) >= self._max_appends or self._bytes >= self._max_bytes

    def add(self, last_index: LogIndex, size: int) -> None:
        self._appends.append((last_index, size))
        self._bytes += size

    def acknowledge(self, index: LogIndex) -> None:
        """Free the Appends that end at or before `index`."""
        appends = self._appends
        while appends and appends[0][0] <= index:
            self._bytes -= appends.popleft()[1]

    def clear(self) -> None:
        self._appends.clear()
        self._bytes = 0


@dataclass(slots=True)
class ReplicationProgress:
    """One follower, or the leader itself: always REPLICATE, and its match is the last index on its own disk."""

    #: Next entry to send.  Invariant: match < next.
    next: LogIndex
    inflight: Inflight
    #: Highest index known to equal the leader's log (Raft, figure 2).  Only rises within a term.
    match: LogIndex = NO_INDEX
    state: ProgressState = ProgressState.PROBE
    #: Whether sending is paused.  PROBE: an Append is unanswered.  REPLICATE: the window is full.  The answer to a
    #: heartbeat still lets one empty Append through.
    paused: bool = False
    #: SNAPSHOT: the index of the snapshot offered; else 0.
    pending_snapshot: LogIndex = NO_INDEX
    #: Highest commit index sent, which need not be sent again.
    sent_commit: LogIndex = NO_INDEX
    #: How many more heartbeats the follower may answer before it gets an Append, even if it lacks no entry.
    heartbeats_until_append: int = HEARTBEATS_PER_APPEND
    #: Whether the follower has answered since the leader's last quorum check.
    recent_active: bool = False
    #: Whether the follower answered in the election timeout before the leader's last quorum check.
    was_active: bool = False
    #: Whether the driver could not reach the follower, which has not answered since.
    unreachable: bool = False
    #: Derived from the configuration; cached here so that a status needs no lookup.
    is_learner: bool = field(default=False)

    @property
    def is_active(self) -> bool:
        """Whether it answered within the last election timeout or two, and can be reached as far as is known."""
        return (self.recent_active or self.was_active) and not self.unreachable

    @property
    def is_paused(self) -> bool:
        return self.paused or self.state is ProgressState.SNAPSHOT

    def _enter_state(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.pending_snapshot = NO_INDEX
        self.inflight.clear()

    def become_probe(self) -> None:
        """Search again for the matching index.  The first guess is the snapshot, if one was sent."""
        guess = max(self.match, self.pending_snapshot) if self.state is ProgressState.SNAPSHOT else self.match
        self._enter_state(ProgressState.PROBE)
        self.next = LogIndex(guess + 1)
        self.sent_commit = LogIndex(min(self.sent_commit, self.next - 1))

    def become_replicate(self) -> None:
        self._enter_state(ProgressState.REPLICATE)
        self.next = LogIndex(self.match + 1)

    def become_snapshot(self, index: LogIndex) -> None:
        self._enter_state(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = LogIndex(index + 1)
        self.sent_commit = index
        # A snapshot does not tell the follower whether later entries are committed.
        self.heartbeats_until_append = 0

    def answered_heartbeat(self) -> None:
        self.heartbeats_until_append = max(self.heartbeats_until_append - 1, 0)

    def sent(self, last_index: LogIndex, count: int, size: int) -> None:
        """An Append with `count` entries up to `last_index` was sent."""
        self.heartbeats_until_append = HEARTBEATS_PER_APPEND
        if self.state is ProgressState.REPLICATE:
            if count:
                self.next = LogIndex(last_index + 1)
                self.inflight.add(last_index, size)
            self.paused = self.inflight.is_full
        elif count:
            self.paused = True

    def would_learn(self, commit: LogIndex) -> bool:
        """Return whether sending `commit` could raise the follower's commit index."""
        return commit > self.sent_commit and self.sent_commit < self.next - 1

    def accepted(self, index: LogIndex) -> bool:
        """The follower has all entries up to `index`.  Return whether that is new."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = LogIndex(index + 1)
        self.paused = False
        return True

    def rejected(self, prev_index: LogIndex, guess: LogIndex) -> bool:
        """The follower has no matching entry at `prev_index`: go back to `guess`.  Return False for a late rejection."""
        if self.state is ProgressState.REPLICATE:
            if prev_index <= self.match:
                return False
            self.next = LogIndex(self.match + 1)
        else:
            # While probing, all outstanding Appends start at the same index, so a rejection of any other Append is stale.
            if self.next - 1 != prev_index:
                return False
            self.next = LogIndex(max(min(prev_index, guess + 1), self.match + 1))
            self.paused = False
        self.sent_commit = LogIndex(min(self.sent_commit, self.next - 1))
        return True
