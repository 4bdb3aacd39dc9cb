"""Streams: the latest changes of resources, for their subscribers.

A stream has the changes of one resource, and is named by kind and path.  It exists while it has a subscriber, whether or not the
resource exists.  So a change that nobody watches is not stored.  All streams share one ring buffer.  When it is full, the oldest
record is dropped, whatever its stream.  A subscriber that has read up to `floor` can continue.  Any other one gets the current
state.

Rules:
- An entry adds at most one record to a stream, and the record's revision is the entry's index.  A subscriber that has a revision
  has all changes of that entry.
- The ring buffer is in the order of the changes.  A stream without subscribers is removed.  Its records no longer count, and their
  places in the ring buffer are skipped.
- A resource changes first, and calls `emit`, `subscribe` or `end` afterwards, because these look up names themselves (see `names`).
- A record doesn't change after its entry.  So a snapshot copies the list of records when it starts, and writes them later.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, ClassVar

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import (
    RING_BYTES_MAX,
    RING_RECORDS_MAX,
    SUBSCRIBERS_PER_STREAM_MAX,
    SUBSCRIPTIONS_FEW_MAX,
    SUBSCRIPTIONS_MAX,
)
from coord_core.machine.base.entry import CurrentEntry
from coord_core.machine.base.incremental_table import put, some, take
from coord_core.machine.base.names import Named, Names
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment, Sessions
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.versions import VERSION_RESERVED_SUBSCRIPTIONS
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.streams import Subscribe, Subscribed, Unsubscribe
from coord_core.protocol.unions import Answer, Change, Result
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId, SubscriptionId

#: The kind and the path of the stream's resource.
type StreamName = tuple[str, str]

#: The kind of the rows that contain records in a snapshot.
RECORD = "record"

_DONE = Done()
_revision_of = attrgetter("revision")
_encode = msgspec.msgpack.Encoder().encode

#: The approximate size of a record and of a subscription in a snapshot, without their contents.
_ROW_BYTES = 48

#: The ring buffer is compacted when its empty slots outnumber its records by this many, or when the records of removed streams take
#: RING_BYTES_MAX.
_EMPTY_SLOTS_MAX = 4_096


class StreamRecord:
    """The changes of one entry to one resource."""

    __slots__ = ("changes", "previous", "revision", "size", "stream")

    def __init__(self, stream: Stream, revision: LogIndex, previous: LogIndex) -> None:
        self.stream = stream
        self.revision = revision
        self.previous = previous
        #: The changes are stored encoded, so that their size is known, and because they are sent in this form.
        self.changes: list[msgspec.Raw] = []
        self.size = 0


class Subscription:
    __slots__ = ("attachment", "id", "request", "stream")

    def __init__(self, number: SubscriptionId, stream: Stream, attachment: Attachment, request: RequestNumber | None) -> None:
        self.id = number
        self.stream = stream
        self.attachment = attachment
        #: The request that subscribed.  None: the subscription was created implicitly, for a group member or an election candidate.
        self.request = request


class Stream(Named):
    __slots__ = ("ended_at", "first", "floor", "last", "name", "records", "subscriptions")

    kind: ClassVar[str] = "stream"

    def __init__(self, name: StreamName, index: LogIndex) -> None:
        self.name = name
        #: By subscription id, in ascending order.
        self.subscriptions: dict[SubscriptionId, Subscription] = {}
        #: This stream's records in the ring buffer are `records[first:]`.  The items before `first` have been evicted, and make up
        #: at most half of the list.
        self.records: list[StreamRecord] = []
        self.first = 0
        #: The revision of the last record.  Without records: the index of the entry that created the stream.
        self.last = index
        #: The oldest revision from which a subscriber can resume without missing a change.
        self.floor = index
        #: The log entry that removed the stream.  0: the stream still exists.
        self.ended_at = LogIndex(0)

    def left(self) -> list[StreamRecord]:
        """Return the records that are still in the ring buffer."""
        return self.records[self.first :]

    def forget_first(self) -> None:
        self.floor = self.records[self.first].revision
        self.first += 1
        if 2 * self.first > len(self.records):
            del self.records[: self.first]
            self.first = 0

    def after(self, revision: LogIndex, limit: int) -> list[StreamRecord]:
        """Return the first `limit` records that come after a revision."""
        at = bisect_right(self.records, revision, lo=self.first, key=_revision_of)
        return self.records[at : at + limit]


@dataclass(frozen=True, slots=True)
class RecordBatch:
    """The records that follow a revision, up to the requested number."""

    records: Sequence[StreamRecord]


@dataclass(frozen=True, slots=True)
class CurrentState:
    """The state at `revision`, for a subscriber whose next records were dropped."""

    revision: LogIndex
    state: Answer


class SubscriptionRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A subscription in a snapshot."""

    id: SubscriptionId
    attachment: AttachmentId
    request: RequestNumber | None


class StreamRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stream in a snapshot, without its records."""

    kind: str
    path: str
    last: LogIndex
    floor: LogIndex
    subscriptions: list[SubscriptionRow]


class StreamRecordRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record in a snapshot.  Records come after all streams, in the order of the ring buffer."""

    kind: str
    path: str
    revision: LogIndex
    previous: LogIndex
    changes: list[msgspec.Raw]


_decode_streams = msgspec.msgpack.Decoder(list[StreamRow]).decode
_decode_records = msgspec.msgpack.Decoder(list[StreamRecordRow]).decode


class Streams:
    __slots__ = (
        "_bytes",
        "_count",
        "_empty_bytes",
        "_entry",
        "_names",
        "_of_attachment",
        "_ring",
        "_sessions",
        "_subscriptions",
        "by_name",
        "ring_records_max",
        "watchable",
    )

    named = Stream
    watched: Mapping[str, StateOf] = {}

    def __init__(self, entry: CurrentEntry, sessions: Sessions, names: Names) -> None:
        self._entry = entry
        self._sessions = sessions
        self._names = names
        #: For each kind of resource that clients can subscribe to: a function that returns a resource's current state.
        self.watchable: dict[str, StateOf] = {}
        #: All streams.  While there is none, resources needn't call `emit`.
        self.by_name: dict[StreamName, Stream] = {}
        self._subscriptions: dict[SubscriptionId, Subscription] = {}
        self._of_attachment: dict[AttachmentId, MutableMapping[SubscriptionId, Subscription]] = {}
        self._ring: deque[StreamRecord] = deque()
        # The number and total size of the buffered records whose streams still exist.
        self._count = 0
        self._bytes = 0
        # The bytes of the records whose streams were removed.
        self._empty_bytes = 0
        #: The ring buffer's capacity.  All nodes must have the same value.  Only simulations change it.
        self.ring_records_max = RING_RECORDS_MAX

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {Subscribe: self._subscribe, Unsubscribe: self._unsubscribe}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _subscribe(self, attachment: Attachment, request: RequestNumber, operation: Subscribe) -> Result:
        state_of = self.watchable.get(operation.kind)
        if state_of is None or not self._is_supported_kind(operation.kind):
            return failures.invalid("kind", f"must be one of {', '.join(sorted(filter(self._is_supported_kind, self.watchable)))}")
        state = state_of(operation.path)
        if isinstance(state, Failed):
            return state
        failure = self.check_capacity(operation.kind, operation.path, attachment)
        if failure is not None:
            return failure
        return self.subscribe((operation.kind, operation.path), attachment, request)

    def _unsubscribe(self, attachment: Attachment, request: RequestNumber, operation: Unsubscribe) -> Result:
        found = self._of_attachment.get(attachment.id, {}).get(operation.subscription)
        if found is None:
            return _DONE
        if found.request is None:
            return failures.invalid("subscription", "belongs to a member or candidate, and ends with it")
        self._end_subscription(found)
        return _DONE

    # --- interface for resources --------------------------------------------------------------------------------------------------

    def check_capacity(self, kind: str, path: str, watcher: Attachment | None = None) -> Failed | None:
        """Return why a stream can have no more subscriptions, or None.

        `watcher`: the attachment that subscribes; None for a member or a candidate.
        """
        count, stream = len(self._subscriptions), self.by_name.get((kind, path))
        limit = self._subscription_limit(SUBSCRIPTIONS_MAX, watcher)
        if count >= limit:
            return failures.over_limit("subscriptions", limit, count + 1)
        limit = self._subscription_limit(SUBSCRIBERS_PER_STREAM_MAX, watcher)
        if stream is not None and len(stream.subscriptions) >= limit:
            return failures.over_limit("subscribers of a stream", limit, len(stream.subscriptions) + 1)
        return None

    def _subscription_limit(self, bound: int, watcher: Attachment | None) -> int:
        """Return the subscription limit that applies to a watcher, or to members and candidates."""
        if self._entry.version < VERSION_RESERVED_SUBSCRIPTIONS:
            return bound
        if watcher is None:
            return 2 * bound
        return bound if self.load(watcher) >= SUBSCRIPTIONS_FEW_MAX else bound + bound // 2

    def subscribe(self, name: StreamName, attachment: Attachment, request: RequestNumber | None = None) -> Result:
        """Subscribe an attachment.  The subscription's number is the entry's index.  Call `check_capacity` first.

        Without `request`, a resource has to end the subscription.  It always ends with its attachment.
        """
        index = self._entry.index
        stream = self.by_name.get(name)
        if stream is None:
            stream = Stream(name, index)
            failure = self._names.bind(_internal_name(name), stream)
            if failure is not None:
                return failure
            self.by_name[name] = stream
        else:
            self._names.will_change(_internal_name(name), stream)
        self._add_subscription(Subscription(SubscriptionId(index), stream, attachment, request))
        return Subscribed(SubscriptionId(index))

    def end(self, subscription: SubscriptionId) -> None:
        """End the subscription of a resource, unless it has ended with its attachment."""
        found = self._subscriptions.get(subscription)
        if found is not None:
            self._end_subscription(found)

    def audience(self, name: StreamName, but: SessionId | None = None) -> tuple[SubscriptionId, ...]:
        """Return the current subscriptions, except those of the session `but` and of ended sessions."""
        stream = self.by_name.get(name)
        if stream is None:
            return ()
        found = stream.subscriptions
        if self._sessions.ended:
            found = {number: subscription for number, subscription in found.items() if subscription.attachment.alive}
        if but is None:
            return tuple(found)
        return tuple(number for number, subscription in found.items() if subscription.attachment.session != but)

    def emit(self, name: StreamName, change: Change) -> None:
        """Store a change of a resource, if it has subscribers."""
        stream = self.by_name.get(name)
        if stream is None:
            return
        self._names.will_change(_internal_name(name), stream)
        index = self._entry.index
        if stream.records and stream.records[-1].revision == index:
            record = stream.records[-1]
        else:
            record = self._append_record(stream, index)
        data = _encode(change)
        record.changes.append(msgspec.Raw(data))
        record.size += len(data)
        self._bytes += len(data)
        self._evict_records()

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _is_supported_kind(self, kind: str) -> bool:
        """Whether the machine's version has this kind."""
        return self._entry.known.has_value("Subscribe.kind", kind)

    def _append_record(self, stream: Stream, index: LogIndex) -> StreamRecord:
        record = StreamRecord(stream, index, stream.last)
        stream.last = index
        stream.records.append(record)
        self._ring.append(record)
        self._count += 1
        self._entry.effects.emitted.append(stream.name)
        return record

    def _evict_records(self) -> None:
        # Never evict records of the current log entry, whatever their size, because the entry may still add changes to them.  Each
        # stream has at most one such record.
        ring, index = self._ring, self._entry.index
        while (self._count > self.ring_records_max or self._bytes > RING_BYTES_MAX) and ring[0].revision < index:
            record = ring.popleft()
            stream = record.stream
            if stream.ended_at:
                self._empty_bytes -= record.size
                continue
            self._names.will_change(_internal_name(stream.name), stream)
            assert stream.records[stream.first] is record, "the ring buffer and its streams have the same order"
            stream.forget_first()
            self._count -= 1
            self._bytes -= record.size

    def _add_subscription(self, subscription: Subscription) -> None:
        subscription.stream.subscriptions[subscription.id] = subscription
        self._subscriptions[subscription.id] = subscription
        put(self._of_attachment, subscription.attachment.id, subscription.id, subscription)

    def _end_subscription(self, subscription: Subscription) -> None:
        stream, attachment = subscription.stream, subscription.attachment
        self._names.will_change(_internal_name(stream.name), stream)
        del stream.subscriptions[subscription.id]
        del self._subscriptions[subscription.id]
        take(self._of_attachment, attachment.id, subscription.id)
        self._entry.effects.unsubscribed.append(subscription.id)
        if not stream.subscriptions:
            self._drop_stream(stream)

    def _drop_stream(self, stream: Stream) -> None:
        stream.ended_at = self._entry.index
        del self.by_name[stream.name]
        self._names.drop(_internal_name(stream.name))
        records = stream.left()
        self._count -= len(records)
        size = sum(record.size for record in records)
        self._bytes -= size
        self._empty_bytes += size
        stream.records = []  # This breaks the reference cycle between a stream and its records.
        stream.first = 0
        if len(self._ring) > 2 * self._count + _EMPTY_SLOTS_MAX or self._empty_bytes > RING_BYTES_MAX:
            self._ring = deque(self._live_records())
            self._empty_bytes = 0

    def _live_records(self) -> Iterator[StreamRecord]:
        return (record for record in self._ring if not record.stream.ended_at)

    # --- reading -----------------------------------------------------------------------------------------------------------------

    def subscription(self, number: SubscriptionId) -> Subscription | None:
        """Return a subscription.  None: it doesn't exist, or its session has ended."""
        found = self._subscriptions.get(number)
        return found if found is not None and found.attachment.alive else None

    @property
    def ring_bytes(self) -> int:
        """The size of the records that are kept for subscribers."""
        return self._bytes

    def read(self, name: StreamName, after: LogIndex, records_max: int, bytes_max: int) -> RecordBatch | CurrentState:
        """Return the records after a revision, within both limits, but at least one if there is any."""
        stream = self.by_name[name]
        if after < stream.floor:
            return CurrentState(self._entry.index, self.watchable[name[0]](name[1]))
        found = stream.after(after, records_max)
        size = 0
        for count, record in enumerate(found):
            size += record.size
            if count and size > bytes_max:
                return RecordBatch(found[:count])
        return RecordBatch(found)

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        for attachment in ended:
            of_attachment = self._of_attachment.get(attachment.id, {})
            for number in sorted(of_attachment):
                self._end_subscription(of_attachment[number])

    def load(self, attachment: Attachment) -> int:
        return len(self._of_attachment.get(attachment.id, ()))

    def end_waits(self, attachment: Attachment, answer: Failed) -> None:
        """Nothing to do: subscriptions have no waits."""

    def free_some(self, attachment: Attachment) -> None:
        # For the work limit of a log entry, ending a subscription counts as two changes.
        for subscription in some(self._of_attachment.get(attachment.id, {}), (self._entry.work_left + 1) // 2):
            self._entry.effects.work += 2
            self._end_subscription(subscription)

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """End the subscriptions of the process.  Candidates and members end theirs themselves."""
        of_attachment = self._of_attachment.get(attachment.id, {})
        for number in sorted(of_attachment):
            if of_attachment[number].request is not None:
                self._end_subscription(of_attachment[number])

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        for subscription in self._of_attachment.get(attachment.id, {}).values():
            if subscription.request == request:
                self._end_subscription(subscription)
                attachment.window.settle(request, answer)
                return True
        return False

    def holdings(self, attachment: Attachment) -> int:
        """Return 0: a subscription doesn't block other clients."""
        return 0

    def state(self) -> Any:
        ring = [(record.stream.name, record.revision, record.previous, record.changes) for record in self._live_records()]
        return [(key, *_stream_state(stream)) for key, stream in self.all()], ring

    def row(self, path: str, stream: Stream) -> tuple[StreamRow, int]:
        kind, resource = stream.name
        rows = [SubscriptionRow(found.id, found.attachment.id, found.request) for found in stream.subscriptions.values()]
        row = StreamRow(kind, resource, stream.last, stream.floor, rows)
        return row, len(path) + _ROW_BYTES * (1 + len(rows))

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[StreamRow] = decode(_decode_streams, rows)
        for row in found:
            name = (row.kind, row.path)
            stream = self.by_name[name] = Stream(name, row.last)
            stream.floor = row.floor
            self._names.restore(_internal_name(name), stream)
            for sub in row.subscriptions:
                self._add_subscription(Subscription(sub.id, stream, self._sessions.attachment(sub.attachment), sub.request))
        return len(found)

    # --- records in snapshots ----------------------------------------------------------------------------------------------------

    def records(self) -> list[StreamRecord]:
        """Return all current records, in the order of the ring buffer."""
        return list(self._live_records())

    def restore_records(self, rows: msgspec.Raw) -> int:
        """Restore records from a snapshot, after all streams.  Raises `StorageCorrupt`."""
        found: list[StreamRecordRow] = decode(_decode_records, rows)
        for row in found:
            stream = self.by_name.get((row.kind, row.path))
            if stream is None:
                raise errors.StorageCorrupt(f"the snapshot has a record of {row.kind} {row.path}, to which nobody is subscribed")
            record = StreamRecord(stream, row.revision, row.previous)
            record.changes = row.changes
            record.size = sum(len(bytes(change)) for change in row.changes)
            stream.records.append(record)
            self._ring.append(record)
            self._bytes += record.size
        self._count += len(found)
        return len(found)

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def all(self) -> list[tuple[str, Stream]]:
        """Return all streams with their internal names, in order of names."""
        return self._names.of_type(Stream)


def record_row(record: StreamRecord) -> tuple[StreamRecordRow, int]:
    """Return a record's snapshot row, and its approximate size in bytes."""
    kind, path = record.stream.name
    return StreamRecordRow(kind, path, record.revision, record.previous, record.changes), _ROW_BYTES + len(path) + record.size


def _internal_name(name: StreamName) -> str:
    """Return the internal name of a stream.  No path starts like this."""
    return f"{name[0]}:{name[1]}"


def _stream_state(stream: Stream) -> tuple[Any, ...]:
    subscriptions = [(found.id, found.attachment.id, found.request) for found in stream.subscriptions.values()]
    return stream.last, stream.floor, subscriptions
