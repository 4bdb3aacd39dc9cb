"""Pushes changes to subscribers: which connection follows which subscription, and up to which position.

Only a leader that is ready pushes.  For each subscriber it keeps only a cursor, because the machine has the records.  A slow
subscriber gets more records only after it has acknowledged the last ones, so it delays nobody and takes no memory.

A node that does not lead redirects subscribers with a `Redirect` whose seq is 0.  A leader that is not ready keeps them until it
is.

Most subscribers of a stream are at the same position.  Within a turn they get the same batch: it is read once, and encoded once
(`server.net.clients`).

Limits:

- A subscriber has up to PUSHED_RECORDS_MAX records or PUSHED_BYTES_MAX bytes unacknowledged, but always at least one record.  If it
  has unacknowledged records from another connection, it gets more after it has processed them.  A connection has up to
  CONNECTION_BYTES_MAX.
- Members and candidates follow *only their own* changes: a member gets the end of its membership, a candidate its election and what
  comes after that.  Listeners have subscriptions of their own.  Otherwise, n processes that join would cause n * n messages.
- A turn pushes to FOLLOWERS_PER_TURN subscribers.  It pushes STATES_PER_TURN states, about RECORDS_PER_TURN records, and about
  BYTES_PER_TURN bytes.  Records for several subscribers count once, but their bytes count for each.
- MESSAGES_PER_TICK messages are sent between two ticks.  If n listeners are each notified of n joins, there are n * n messages:
  without this limit, a large new group would take all of the leader's time.  Subscribers that have to wait get all their changes in
  one message.
- Over FOLLOWERS_MAX, a connection that wants to follow more is redirected, as if this node did not lead.  It tries again.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice

import msgspec
from msgspec import structs

from coord_core.access import FULL_RIGHTS, Rights
from coord_core.machine import Machine
from coord_core.machine.base.bounds import NUMBER_MAX
from coord_core.machine.base.streams import CurrentState, RecordBatch, StreamName, StreamRecord
from coord_core.protocol.elections import LEAVING, ElectionState, LeaderElected, LeaderGone
from coord_core.protocol.messages import (
    Acknowledge,
    Follow,
    NotSubscribed,
    Records,
    Redirect,
    Resync,
    ServerMessage,
)
from coord_core.protocol.unions import Record
from coord_core.raft.constants import NO_INDEX
from coord_core.replica.config import PUSHED_RECORDS_MAX
from coord_core.replica.rights_check import may_follow
from coord_core.types import AttachmentId, CandidateId, LogIndex, SubscriptionId
from coord_core.wire.codec import encode

PUSHED_BYTES_MAX = 64 * 1024
CONNECTION_BYTES_MAX = 4 * 1024 * 1024
FOLLOWERS_PER_TURN = 500
STATES_PER_TURN = 32
RECORDS_PER_TURN = 8_192
BYTES_PER_TURN = 2 * 1024 * 1024
#: A message and its acknowledgement take about 10 us, so this many take under half of the time between two ticks.
MESSAGES_PER_TICK = 2_048
FOLLOWERS_MAX = 100_000


_ELECTION_STREAM_KIND = "election"
_decode_change = msgspec.msgpack.Decoder(LeaderElected | LeaderGone).decode

#: A position after all records.
_AFTER_ALL_RECORDS = LogIndex(NUMBER_MAX)

#: Approximate size of a record without its changes.
_RECORD_BYTES = 16

#: The revision of a record, and its size.
type RecordSize = tuple[LogIndex, int]


@dataclass(frozen=True, slots=True)
class PushedBatch:
    """Consecutive records of a stream."""

    records: tuple[Record, ...]
    sizes: Sequence[RecordSize]
    size: int
    #: Whether the stream has more records after these.
    has_more: bool


class PushedBatches:
    """The batches of one turn."""

    __slots__ = ("_found", "_machine", "bytes", "count")

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._found: dict[tuple[StreamName, LogIndex, int, int], PushedBatch | None] = {}
        #: Total number of records in all batches.
        self.count = 0
        #: Total size of what was pushed.
        self.bytes = 0

    def read(self, stream: StreamName, after: LogIndex, records_max: int, bytes_max: int) -> PushedBatch | CurrentState | None:
        """As `Streams.read`.  None: there are no records."""
        key = (stream, after, records_max, bytes_max)
        if key in self._found:
            return self._found[key]
        found = self._machine.streams.read(*key)
        if isinstance(found, CurrentState):
            return found
        last = self._machine.streams.by_name[stream].last
        batch = self._found[key] = _build_batch(found.records, last) if found.records else None
        self.count += len(found.records)
        return batch

    def state(self, stream: StreamName) -> CurrentState:
        return CurrentState(self._machine.index, self._machine.streams.watchable[stream[0]](stream[1]))


def _build_batch(records: Sequence[StreamRecord], last: LogIndex) -> PushedBatch:
    # The changes are already encoded.
    pushed = tuple(Record(record.revision, record.previous, record.changes) for record in records)  # type: ignore[arg-type]
    sizes = [(record.revision, record.size + _RECORD_BYTES) for record in records]
    return PushedBatch(pushed, sizes, sum(size for _, size in sizes), records[-1].revision < last)


@dataclass(slots=True)
class Follower:
    """A subscription, and the connection on which the client follows it."""

    subscription: SubscriptionId
    connection: int
    #: The client process that receives the changes.  A detached session may pass to another process, which has another id.
    attachment: AttachmentId
    stream: StreamName
    #: The revision of the last pushed record.
    cursor: LogIndex
    #: Unacknowledged revisions, with their sizes.
    unacknowledged: deque[tuple[LogIndex, int]] = field(default_factory=deque)
    unacknowledged_bytes: int = 0
    #: The subscriber gets no more records until it acknowledges this revision, which was pushed to it on an earlier connection.  0:
    #: no such revision.
    resumes_after: LogIndex = NO_INDEX
    #: Whether further records are held back until the subscriber acknowledges earlier ones.
    is_held: bool = False
    #: Whether only the changes that concern the subscriber itself are pushed; see `protocol.messages.Follow`.
    only_own: bool = False

    def has_capacity(self, records_max: int) -> bool:
        if self.resumes_after:
            return False
        if not self.unacknowledged:
            return True
        return len(self.unacknowledged) < records_max and self.unacknowledged_bytes < PUSHED_BYTES_MAX


class Candidates:
    """The candidates of one election that follow only their own changes."""

    __slots__ = ("_leader", "_seen", "followers")

    def __init__(self) -> None:
        self.followers: dict[SubscriptionId, Follower] = {}
        # The revision of the last election change that was read, and the candidate that leads after that change (LEAVING: no
        # candidate leads; None: not known yet).
        self._seen = NO_INDEX
        self._leader: CandidateId | None = None

    def concerned(self, machine: Machine, stream: StreamName) -> dict[SubscriptionId, Follower]:
        """Return the followers that new records concern: those that lead, or did."""
        found = (
            machine.streams.read(stream, self._seen, RECORDS_PER_TURN, CONNECTION_BYTES_MAX) if self._leader is not None else None
        )
        self._seen = machine.streams.by_name[stream].last
        if not isinstance(found, RecordBatch) or (found.records and found.records[-1].revision < self._seen):
            state = machine.streams.watchable[_ELECTION_STREAM_KIND](stream[1])
            leader = state.leader if isinstance(state, ElectionState) else None
            # The election's state shows no candidate id for a leader that must step down.  In that case, record the leader as not
            # known (None).
            self._leader = LEAVING if leader is None else leader.candidate or None
            return self.followers
        concerned = {self._leader}
        for record in found.records:
            for change in record.changes:
                elected = _decode_change(change)
                # Keep the former candidate in `_leader` while it must step down: it still needs the notification that its
                # leadership has ended.
                if isinstance(elected, LeaderElected) and elected.leader.candidate != LEAVING:
                    self._leader = elected.leader.candidate
                    concerned.add(self._leader)
        numbers = [SubscriptionId(candidate) for candidate in concerned if candidate]
        return {number: self.followers[number] for number in numbers if number in self.followers}


class Watches:
    """The subscribers of one leadership."""

    def __init__(self, records_max: int = PUSHED_RECORDS_MAX) -> None:
        self._records_max = records_max
        # Queued Follow requests by connection, and their number.  They arrived since the last loop iteration, or before this leader
        # was ready.
        self._follow_requests: dict[int, dict[SubscriptionId, Follow]] = {}
        self._follow_request_count = 0
        # By connection: its rights.  Connections with full rights are not listed.
        self._rights: dict[int, Rights] = {}
        self._followers: dict[SubscriptionId, Follower] = {}
        self._of_connection: dict[int, dict[SubscriptionId, Follower]] = {}
        self._of_stream: dict[StreamName, dict[SubscriptionId, Follower]] = {}
        # By stream: election candidates that want only the changes that concern themselves (`only_own`).  Other subscribers with
        # `only_own` are neither here nor in `_of_stream`.
        self._candidates: dict[StreamName, Candidates] = {}
        self._connection_bytes: dict[int, int] = {}
        # Subscribers that may have records to receive, in order.
        self._due: dict[SubscriptionId, Follower] = {}
        # Followed streams with new records since the last push.
        self._grown: dict[StreamName, None] = {}
        # Number of messages with records that may still be sent before the next tick.
        self._messages_left = MESSAGES_PER_TICK
        #: New acknowledgements; `Notifications` takes them.
        self.acknowledged: list[tuple[SubscriptionId, LogIndex]] = []

    # --- events ------------------------------------------------------------------------------------------------------------------

    def follow(self, connection: int, message: Follow, rights: Rights = FULL_RIGHTS) -> bool:
        """A connection wants to follow a subscription; False if there are too many."""
        if self._follow_request_count + len(self._followers) >= FOLLOWERS_MAX:
            return False
        if rights is not FULL_RIGHTS:
            self._rights[connection] = rights
        self._queue_follow_request(connection, message)
        return True

    def rights_changed(self, connection: int, rights: Rights) -> None:
        """The rights of a client's access token have changed: check the connection's subscriptions again, as if they were new.

        FOLLOWERS_MAX does not count here, or the connection might keep subscriptions that it has no right to.
        """
        if connection in self._of_connection or connection in self._follow_requests:  # Skip a connection that has closed meanwhile.
            self._rights[connection] = rights
        asked = self._follow_requests.get(connection, {})
        for follower in self._of_connection.get(connection, {}).values():
            if follower.subscription not in asked:
                first = follower.resumes_after or next((revision for revision, _ in follower.unacknowledged), follower.cursor + 1)
                acknowledged = LogIndex(first - 1)
                self._queue_follow_request(
                    connection,
                    Follow(follower.attachment, follower.subscription, follower.cursor, acknowledged, follower.only_own),
                )

    def acknowledge(self, connection: int, message: Acknowledge) -> None:
        asked = self._follow_requests.get(connection, {}).get(message.subscription)
        if asked is not None:
            # Keep this acknowledgement for the pending Follow request, because the client does not repeat it.
            acknowledged = max(asked.acknowledged, message.revision)
            self._follow_requests[connection][message.subscription] = structs.replace(asked, acknowledged=acknowledged)
            return
        follower = self._followers.get(message.subscription)
        if follower is None or follower.connection != connection:
            return
        if 0 < follower.resumes_after <= message.revision:
            follower.resumes_after = NO_INDEX
            self._due[follower.subscription] = follower
        unacknowledged, freed = follower.unacknowledged, 0
        while unacknowledged and unacknowledged[0][0] <= message.revision:
            freed += unacknowledged.popleft()[1]
        if freed:
            was_full = self._connection_bytes[connection] >= CONNECTION_BYTES_MAX
            self._release_pushed_bytes(follower, freed)
            if was_full:
                self._due.update(self._of_connection[connection])
            elif follower.is_held:
                self._due[follower.subscription] = follower
        # Cap the acknowledgement at the last pushed record: a faulty client must not acknowledge a change that it has not received,
        # because other clients may wait for that.
        self.acknowledged.append((message.subscription, min(message.revision, follower.cursor)))

    def closed(self, connection: int) -> None:
        """A connection closed: remove its subscribers."""
        for follower in list(self._of_connection.get(connection, {}).values()):
            self._remove_follower(follower)
        self._follow_request_count -= len(self._follow_requests.pop(connection, ()))
        self._rights.pop(connection, None)

    def emitted(self, streams: Sequence[StreamName]) -> None:
        """An entry has added records to these streams."""
        for stream in streams:
            if stream in self._of_stream or stream in self._candidates:
                self._grown[stream] = None

    def unsubscribed(self, subscriptions: Sequence[SubscriptionId], *, notifies: bool = False) -> None:
        """An entry has ended these subscriptions.  `notifies`: notify their clients, as if they had just asked to follow them."""
        for subscription in subscriptions:
            follower = self._followers.get(subscription)
            if follower is not None:
                self._remove_follower(follower)
                if notifies:
                    self._queue_follow_request(
                        follower.connection, Follow(follower.attachment, subscription, follower.cursor, follower.cursor)
                    )

    def connections(self) -> list[int]:
        """Return all connections that follow a subscription, or have asked to."""
        return list(dict.fromkeys([*self._of_connection, *self._follow_requests]))

    # --- pushing -----------------------------------------------------------------------------------------------------------------

    @property
    def is_empty(self) -> bool:
        return not self._followers and not self._follow_requests

    @property
    def has_work(self) -> bool:
        return bool(self._follow_requests) or (self._messages_left > 0 and bool(self._due or self._grown))

    def tick(self) -> None:
        """Allow another MESSAGES_PER_TICK messages."""
        self._messages_left = MESSAGES_PER_TICK

    def push(self, machine: Machine) -> list[tuple[int, ServerMessage]]:
        """On a ready leader: return the messages to push now."""
        pushes: list[tuple[int, ServerMessage]] = []
        for connection, message in self._take_follow_requests():
            self._start_following(connection, message, machine, pushes)
        if self._messages_left > 0:
            self._push_to_due_subscribers(machine, pushes)
        return pushes

    def _push_to_due_subscribers(self, machine: Machine, pushes: list[tuple[int, ServerMessage]]) -> None:
        for stream in self._grown:
            self._due.update(self._of_stream.get(stream, ()))
            if stream in self._candidates:
                self._due.update(self._candidates[stream].concerned(machine, stream))
        self._grown.clear()
        batches, states, before = PushedBatches(machine), 0, len(pushes)
        for subscription, follower in list(islice(self._due.items(), min(FOLLOWERS_PER_TURN, self._messages_left))):
            del self._due[subscription]
            states += self._push_records(follower, batches, pushes)
            if states >= STATES_PER_TURN or batches.count >= RECORDS_PER_TURN or batches.bytes >= BYTES_PER_TURN:
                break
        self._messages_left -= len(pushes) - before

    def _take_follow_requests(self) -> list[tuple[int, Follow]]:
        """Remove and return the first requests to follow, at most FOLLOWERS_PER_TURN."""
        taken: list[tuple[int, Follow]] = []
        # Take all items with one `islice`: calling `next(iter(...))` for each would scan the dict's deleted slots every time.
        for connection, asked in list(islice(self._follow_requests.items(), FOLLOWERS_PER_TURN)):
            messages = list(islice(asked.values(), FOLLOWERS_PER_TURN - len(taken)))
            taken += [(connection, message) for message in messages]
            for message in messages:
                del asked[message.subscription]
            if asked:
                break
            del self._follow_requests[connection]
        self._follow_request_count -= len(taken)
        return taken

    def _start_following(self, connection: int, message: Follow, machine: Machine, pushes: list[tuple[int, ServerMessage]]) -> None:
        number = message.subscription
        subscription = machine.streams.subscription(number)
        rights = self._rights.get(connection, FULL_RIGHTS)
        former = self._followers.get(number)
        if machine.access.are_outdated(rights):
            pushes.append((connection, Redirect(0, "")))
            return
        is_its_own = subscription is not None and subscription.attachment.number == message.attachment
        if not is_its_own and max(number, message.attachment) > machine.index:
            # The ids of subscriptions and of client processes are log indexes, and this node has not applied one of these two
            # entries.  So this node is a stale leader.
            pushes.append((connection, Redirect(0, "")))
            return
        if subscription is None or not is_its_own or not may_follow(rights, subscription, machine):
            pushes.append((connection, NotSubscribed(number)))
            if former is not None and former.connection == connection:
                self._remove_follower(former)  # The connection had this subscription, but its rights have changed.
            return
        if former is not None:
            if former.connection > connection and former.attachment == message.attachment:
                return  # Ignore a stale request from the client's earlier connection, which has a lower number.
            self._remove_follower(former)
        if message.after > machine.index:
            # A faulty client claims a position in the future: start it at the current index.
            message = structs.replace(message, after=machine.index)
        follower = Follower(number, connection, message.attachment, subscription.stream.name, message.after)
        self._followers[number] = follower
        self._connection_bytes.setdefault(connection, 0)
        self._of_connection.setdefault(connection, {})[number] = follower
        if message.only_own and subscription.request is None:
            follower.only_own = True
            if follower.stream[0] != _ELECTION_STREAM_KIND:
                self.acknowledged.append((number, _AFTER_ALL_RECORDS))
                return
            self._candidates.setdefault(follower.stream, Candidates()).followers[number] = follower
        else:
            self._of_stream.setdefault(follower.stream, {})[number] = follower
        self._due[number] = follower
        if message.acknowledged < message.after:
            follower.resumes_after = message.after
        self.acknowledged.append((number, min(message.acknowledged, message.after)))

    def _push_records(self, follower: Follower, batches: PushedBatches, pushes: list[tuple[int, ServerMessage]]) -> bool:
        """Push the next records, up to the limits.  Return whether it was a whole state."""
        follower.is_held = not follower.has_capacity(self._records_max)
        if follower.is_held or self._connection_bytes[follower.connection] >= CONNECTION_BYTES_MAX:
            return False  # The next acknowledgement schedules this subscriber again.
        records_max = self._records_max - len(follower.unacknowledged)
        bytes_max = PUSHED_BYTES_MAX - follower.unacknowledged_bytes
        found = batches.read(follower.stream, follower.cursor, records_max, bytes_max)
        if found is None:
            return False
        if follower.only_own and isinstance(found, PushedBatch) and found.has_more:
            found = batches.state(follower.stream)  # The subscriber is far behind, and needs only the current state.
        if isinstance(found, CurrentState):
            resync = Resync(follower.subscription, found.revision, found.state)
            size = len(encode(resync))
            self._track_pushed(follower, [(found.revision, size)], size)
            batches.bytes += size
            pushes.append((follower.connection, resync))
            self._due[follower.subscription] = follower
            return True
        self._track_pushed(follower, found.sizes, found.size)
        batches.bytes += found.size
        pushes.append((follower.connection, Records(follower.subscription, found.records)))
        if found.has_more:
            self._due[follower.subscription] = follower
        return False

    def _track_pushed(self, follower: Follower, sizes: Sequence[RecordSize], size: int) -> None:
        follower.cursor = sizes[-1][0]
        follower.unacknowledged.extend(sizes)
        follower.unacknowledged_bytes += size
        self._connection_bytes[follower.connection] += size

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _queue_follow_request(self, connection: int, message: Follow) -> None:
        asked = self._follow_requests.setdefault(connection, {})
        self._follow_request_count += message.subscription not in asked
        asked[message.subscription] = message

    def _release_pushed_bytes(self, follower: Follower, size: int) -> None:
        follower.unacknowledged_bytes -= size
        self._connection_bytes[follower.connection] -= size

    def _remove_follower(self, follower: Follower) -> None:
        number = follower.subscription
        was_full = self._connection_bytes[follower.connection] >= CONNECTION_BYTES_MAX
        self._release_pushed_bytes(follower, follower.unacknowledged_bytes)
        if was_full:
            self._due.update(self._of_connection[follower.connection])
        del self._followers[number]
        self._due.pop(number, None)
        _remove_from_table(self._of_connection, follower.connection, number)
        if not follower.only_own:
            _remove_from_table(self._of_stream, follower.stream, number)
        elif follower.stream in self._candidates:
            candidates = self._candidates[follower.stream].followers
            del candidates[number]
            if not candidates:
                del self._candidates[follower.stream]
        if follower.connection not in self._of_connection:
            del self._connection_bytes[follower.connection]


def _remove_from_table[K](table: dict[K, dict[SubscriptionId, Follower]], key: K, number: SubscriptionId) -> None:
    followers = table[key]
    del followers[number]
    if not followers:
        del table[key]
