"""Topics: gives each published message its offset, and decides how long it is kept.

Rules:
- The messages are not part of the state.  They leave `apply` as `Applied.records`, and each node stores them.  `Applied.trimmed`
  says which records to delete.
- A topic exists until it is deleted, also when it is empty, because its offsets must not start again.  Its number is the index of
  the entry that created it, and distinguishes it from a later topic with the same path.
- `segments` tracks which records are kept, `consumer_groups` the positions of the groups.
- An age that nobody has chosen deletes nothing that a group has not read.  While the oldest records are too old but unread, the
  topic has no timer.  It goes on when a group moves or ends.  That age starts again for the records that a group commits.
- For a message that is published with `once`, `deduplication` remembers its place.  In the first version, a value does.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Any, ClassVar

import msgspec

from coord_core import errors
from coord_core.access import covering
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import TOPICS_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.names import Named
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.base.versions import (
    VERSION_CHOSEN_AGE,
    VERSION_CUT_SEGMENT,
    VERSION_MISSED,
    VERSION_PUBLISHED_ONCE,
    VERSION_TOPIC_NUMBERS,
)
from coord_core.machine.topics import consumer_groups
from coord_core.machine.topics.consumer_groups import ConsumerClaim, ConsumerGroup, ConsumerGroupRow, ConsumerGroups
from coord_core.machine.topics.segments import SegmentRow, Segments
from coord_core.machine.values.deduplication import PublishedOnce, decode_place, encode_place
from coord_core.machine.values.values import Values
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.streams import ANNOUNCE_WAIT_MS_MAX, Announced
from coord_core.protocol.topics import (
    APPENDED_BYTES_MAX,
    APPENDED_MAX,
    EARLIEST,
    FETCH_BYTES_MAX,
    FETCH_RECORDS_MAX,
    HEADERS_BYTES_MAX,
    HEADERS_MAX,
    INLINE_BYTES_MAX,
    KEY_BYTES_MAX,
    LATEST,
    LIMITS,
    ONCE_MS,
    PAYLOAD_BYTES_MAX,
    RECORD_BYTES,
    RETENTION_AGE_MS_DEFAULT,
    RETENTION_AGE_MS_MIN,
    RETENTION_BYTES_MAX,
    RETENTION_RECORDS_MAX,
    TOPICS_LISTED_MAX,
    Message,
    MessagePublished,
    Published,
    Retention,
    TopicAppend,
    TopicClaim,
    TopicCommit,
    TopicConfigure,
    TopicCreate,
    TopicCreated,
    TopicDelete,
    TopicDeleted,
    TopicFetch,
    TopicFetched,
    TopicGroupDelete,
    TopicInfo,
    TopicList,
    TopicListing,
    TopicPublish,
    TopicRecord,
    TopicRelease,
    TopicState,
    TopicSummary,
)
from coord_core.protocol.unions import Result
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.types import LogIndex, RequestNumber, TopicNumber

_DONE = Done()

#: The approximate size of a topic, a segment and a group in a snapshot.
_ROW_BYTES, _SEGMENT_BYTES, _GROUP_BYTES = 64, 24, 32

_DEFAULT_RETENTION = Retention()

#: Reading the positions of this many groups takes as long as firing a timer.
_GROUPS_PER_TIMER = 16

#: A wildcard topic id, which matches whichever topic is at the path.
_ANY_TOPIC = TopicNumber(0)


class Topic(Named):
    __slots__ = ("groups", "is_age_chosen", "kept", "number", "timer")

    kind: ClassVar[str] = "topic"

    def __init__(self, number: TopicNumber, kept: Segments) -> None:
        self.number = number
        self.kept = kept
        self.groups: dict[str, ConsumerGroup] = {}
        #: Whether the age was chosen.  It matters only for the default age: any other counts as chosen.
        self.is_age_chosen = False
        #: Fires when the oldest records may have exceeded the retention age.  None: no record can expire, or they are unread.
        self.timer: Timer | None = None


class TopicRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A topic in a snapshot."""

    path: str
    number: TopicNumber
    retention: Retention
    end: int
    segments: list[SegmentRow]
    groups: list[ConsumerGroupRow]
    timer: TimerRow | None
    is_age_chosen: bool = False


_decode = msgspec.msgpack.Decoder(list[TopicRow]).decode


class Topics:
    __slots__ = (
        "_consumer_groups",
        "_entry",
        "_logs",
        "_names",
        "_paths",
        "_published",
        "_streams",
        "_timers",
        "_values",
        "by_number",
    )

    named = Topic

    def __init__(self, context: Context, values: Values, published: PublishedOnce) -> None:
        self._entry = context.entry
        self._logs = context.logs
        self._streams = context.streams
        self._names = context.names
        self._timers = context.timers
        self._values = values
        self._published = published
        self._consumer_groups = ConsumerGroups(context, Topic.kind)
        #: All topics, by their numeric id.
        self.by_number: dict[TopicNumber, Topic] = {}
        # All paths in order, for listings.
        self._paths: list[str] = []

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {
            TopicCreate: self._create,
            TopicConfigure: self._configure,
            TopicPublish: self._publish,
            TopicAppend: self._append,
            TopicDelete: self._delete,
            TopicCommit: self._commit_offset,
            TopicClaim: self._claim_consumer_group,
            TopicRelease: self._release_consumer_group,
            TopicGroupDelete: self._delete_group,
        }

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {TopicInfo: self._query_info, TopicList: self._query_list, TopicFetch: self._fetch}

    @property
    def watched(self) -> Mapping[str, StateOf]:
        return {Topic.kind: self._current_state, self._consumer_groups.stream_kind: self._current_state}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _create(self, attachment: Attachment, request: RequestNumber, operation: TopicCreate) -> Result:
        failure = _check_retention(operation.retention)
        if failure is not None:
            return failure
        topic = self._names.find(operation.path, Topic)
        if isinstance(topic, Failed):
            return topic
        if topic is not None:
            return TopicCreated(topic.number, created=False)
        topic = self._create_topic(operation.path, operation.retention)
        if isinstance(topic, Failed):
            return topic
        topic.is_age_chosen = operation.chooses_age
        return TopicCreated(topic.number, created=True)

    def _configure(self, attachment: Attachment, request: RequestNumber, operation: TopicConfigure) -> Result:
        failure = _check_retention(operation.retention)
        if failure is not None:
            return failure
        if not set(operation.only or ()).issubset(LIMITS):
            return failures.invalid("only", f"can name only {', '.join(LIMITS)}")
        topic = self._require_topic(operation.path)
        if isinstance(topic, Failed):
            return topic
        topic.kept.configure(operation.applied_to(topic.kept.retention))
        if operation.only is None:
            topic.is_age_chosen = False
        elif "age_ms" in operation.only:
            topic.is_age_chosen = True
        self._trim_old_records(topic)
        if self._entry.version >= VERSION_CUT_SEGMENT and topic.kept.cut():
            self._entry.effects.trimmed.append((topic.number, topic.kept.earliest))
        self._cancel_timer(topic)
        self._set_timer(operation.path, topic)
        return _DONE

    def _publish(self, attachment: Attachment, request: RequestNumber, operation: TopicPublish) -> Result:
        if not 0 <= operation.announce_ms <= ANNOUNCE_WAIT_MS_MAX:
            return failures.invalid("announce_ms", f"must be between 0 and {ANNOUNCE_WAIT_MS_MAX} ms")
        size = size_of(operation)
        if type(size) is Failed:
            return size
        if operation.once_ms is not None:
            failure = failures.check_duration("once_ms", operation.once_ms, 1)
            if failure is not None:
                return failure
        if operation.once:
            first = self._find_duplicate(operation.once)
            if first is not None:
                return first
        if operation.fence is not None:
            stale = self._names.check(operation.fence)
            if stale is not None:
                return stale
        topic = self._get_or_create(operation.path)
        if isinstance(topic, Failed):
            return topic
        if operation.once:
            failure = self._remember_deduplication_id(operation, topic)
            if failure is not None:
                return failure
        topic.is_age_chosen |= operation.chooses_age
        record = self._add_record(topic, operation, size)
        self._apply_retention(operation.path, topic)
        if self._streams.by_name:
            self._notify_subscribers(operation.path, record, size)
        if operation.announce_ms:
            return self._announced_response(attachment, operation, record.offset, topic)
        return Published(record.offset, self._entry.index, topic.number)

    def _append(self, attachment: Attachment, request: RequestNumber, operation: TopicAppend) -> Result:
        sizes = sizes_of(operation)
        if isinstance(sizes, Failed):
            return sizes
        topic = self._get_or_create(operation.path)
        if isinstance(topic, Failed):
            return topic
        topic.is_age_chosen |= operation.chooses_age
        first = topic.kept.end
        for message, size in zip(operation.messages, sizes, strict=True):
            self._add_record(topic, message, size)
        self._apply_retention(operation.path, topic)
        if self._streams.by_name:
            self._streams.emit((Topic.kind, operation.path), MessagePublished(topic.kept.end - 1, None))
        return Published(first, self._entry.index, topic.number)

    def _get_or_create(self, path: str) -> Topic | Failed:
        topic = self._names.find(path, Topic)
        return self._create_topic(path, _DEFAULT_RETENTION) if topic is None else topic

    def _add_record(self, topic: Topic, message: TopicPublish | Message, size: int) -> TopicRecord:
        """Give the message the next offset, and pass it on to be stored."""
        entry = self._entry
        offset = topic.kept.append(size, entry.time_ms, is_ageing=not self._keeps_unread(topic))
        record = TopicRecord(offset, entry.index, entry.time_ms, message.payload, message.key, message.headers)
        entry.effects.records.append((topic.number, record))
        return record

    def _apply_retention(self, path: str, topic: Topic) -> None:
        """Apply the retention after messages were added or read."""
        self._trim_old_records(topic)
        if topic.timer is None:
            self._set_timer(path, topic)

    def _find_duplicate(self, once: str) -> Published | Failed | None:
        """Return the place of the message that was published `once` with this path.  None: there is none."""
        # The message's deduplication id (`once`) is a path.  Look it up in the deduplication table before the values, because
        # another resource, such as a lock, may have been created at that path since the message was published.
        found = self._published.find(once) or self._values.read(once)
        if isinstance(found, Failed):
            return found
        if not found.version:
            return None
        try:
            number, offset = decode_place(found.value)
        except msgspec.MsgspecError:
            return failures.invalid("once", f"{once} is a value that stands for no message")
        if number not in self.by_number and self._entry.version >= VERSION_TOPIC_NUMBERS:
            return None  # The message was deleted with its topic.
        return Published(offset, LogIndex(found.version), TopicNumber(number))

    def _remember_deduplication_id(self, operation: TopicPublish, topic: Topic) -> Failed | None:
        """Remember that the next message has this path as its id."""
        if self._entry.version >= VERSION_PUBLISHED_ONCE:
            # A value at this path may be the deduplication id of a message whose topic was deleted.
            former = self._values.delete(ValueDelete(operation.once))
            if isinstance(former, Failed):
                return former
            return self._published.add(operation.once, topic.number, topic.kept.end, operation.once_ms or ONCE_MS)
        noted = self._values.put(ValueSet(operation.once, encode_place((topic.number, topic.kept.end)), ONCE_MS))
        return noted if isinstance(noted, Failed) else None

    def _notify_subscribers(self, path: str, record: TopicRecord, size: int) -> None:
        inline = record if size <= INLINE_BYTES_MAX else None
        self._streams.emit((Topic.kind, path), MessagePublished(record.offset, inline))

    def _announced_response(self, attachment: Attachment, operation: TopicPublish, offset: int, topic: Topic) -> Announced:
        but = attachment.session if operation.from_listener else None
        audience = self._streams.audience((Topic.kind, operation.path), but)
        return Announced(self._entry.index, operation.announce_ms, audience, (), offset, topic.number)

    def _delete(self, attachment: Attachment, request: RequestNumber, operation: TopicDelete) -> Result:
        topic = self._names.find(operation.path, Topic)
        if isinstance(topic, Failed):
            return topic
        if topic is not None:
            self._cancel_timer(topic)
            self._consumer_groups.topic_deleted(topic)
            self._names.drop(operation.path)
            del self.by_number[topic.number], self._logs[topic.number]
            del self._paths[bisect_right(self._paths, operation.path) - 1]
            self._entry.effects.trimmed.append((topic.number, None))
            self._streams.emit((Topic.kind, operation.path), TopicDeleted(topic.number))
            self._consumer_groups.consumer_left(operation.path)
        return _DONE

    def _commit_offset(self, attachment: Attachment, request: RequestNumber, operation: TopicCommit) -> Result:
        topic = self._require_topic(operation.path, operation.topic)
        if isinstance(topic, Failed):
            return topic
        earliest = topic.kept.earliest if self._entry.version >= VERSION_MISSED else 0
        group = topic.groups.get(operation.group)
        before = (group and group.committed) or 0
        result = self._consumer_groups.commit(attachment, topic, operation, earliest)
        if self._keeps_unread(topic):
            if not (operation.seek or isinstance(result, Failed)):
                topic.kept.restart_age(before, operation.offset, self._entry.time_ms)
            if topic.timer is None:
                self._apply_retention(operation.path, topic)
        return result

    def _claim_consumer_group(self, attachment: Attachment, request: RequestNumber, operation: TopicClaim) -> Result:
        topic = self._require_topic(operation.path, operation.topic)
        return topic if isinstance(topic, Failed) else self._consumer_groups.claim(attachment, request, topic, operation)

    def _release_consumer_group(self, attachment: Attachment, request: RequestNumber, operation: TopicRelease) -> Result:
        def release(topic: Topic) -> Result:
            is_another = operation.topic not in (_ANY_TOPIC, topic.number)
            return _DONE if is_another else self._consumer_groups.release(attachment, topic, operation)

        return self._end_group_if_exists(operation.path, release)

    def _delete_group(self, attachment: Attachment, request: RequestNumber, operation: TopicGroupDelete) -> Result:
        return self._end_group_if_exists(operation.path, lambda topic: self._consumer_groups.delete(attachment, topic, operation))

    # --- topic lifecycle ----------------------------------------------------------------------------------------------------------

    def _create_topic(self, path: str, retention: Retention) -> Topic | Failed:
        """Create a topic at a free path."""
        if len(self.by_number) >= TOPICS_MAX:
            return failures.over_limit("topics", TOPICS_MAX, len(self.by_number) + 1)
        topic = Topic(TopicNumber(self._entry.index), Segments(retention))
        failure = self._names.bind(path, topic)
        if failure is not None:
            return failure
        self._register_topic(path, topic)
        return topic

    def _register_topic(self, path: str, topic: Topic) -> None:
        self.by_number[topic.number] = topic
        self._logs[topic.number] = topic.kept
        self._paths.insert(bisect_right(self._paths, path), path)

    def _require_topic(self, path: str, number: TopicNumber = _ANY_TOPIC) -> Topic | Failed:
        topic = self._names.find(path, Topic)
        if topic is None:
            return failures.refuse(errors.NotFound, f"there is no topic {path}", path=path)
        if isinstance(topic, Topic) and number not in (_ANY_TOPIC, topic.number):
            return failures.refuse(errors.NotFound, f"the topic {path} was deleted and created again", path=path)
        return topic

    def _end_group_if_exists(self, path: str, end: Callable[[Topic], Result]) -> Result:
        """End a group or its claim, if there is a topic."""
        topic = self._names.find(path, Topic)
        if topic is None:
            return _DONE
        if isinstance(topic, Failed):
            return topic
        result = end(topic)
        self._resume_ageing(path, topic)
        return result

    def _end_claim(self, claim: ConsumerClaim) -> None:
        topic = self._topic_at(claim.path)
        self._consumer_groups.end(topic, claim)
        self._resume_ageing(claim.path, topic)

    # --- retention ----------------------------------------------------------------------------------------------------------------

    def _keeps_unread(self, topic: Topic) -> bool:
        if topic.is_age_chosen or self._entry.version < VERSION_CHOSEN_AGE:
            return False
        return topic.kept.retention.age_ms == RETENTION_AGE_MS_DEFAULT

    def _trim_old_records(self, topic: Topic) -> None:
        if topic.kept.trim(self._entry.time_ms, self._first_unread(topic)):
            self._entry.effects.trimmed.append((topic.number, topic.kept.earliest))

    def _first_unread(self, topic: Topic) -> int | None:
        """Return the offset from which the age limit must spare the records.  None: it need not spare any."""
        if not topic.groups or not self._keeps_unread(topic):
            return None
        if not topic.kept.may_trim_by_age(self._entry.time_ms):
            return None
        return min(group.committed or 0 for group in topic.groups.values())

    def _resume_ageing(self, path: str, topic: Topic) -> None:
        """A group may have ended.  A timer checks the others, because one entry can end thousands of claims."""
        due_ms = topic.kept.expires_at_ms()
        if topic.timer is None and due_ms is not None:
            topic.timer = self._timers.set(due_ms, partial(self._on_retention_timer, path, topic))

    def _set_timer(self, path: str, topic: Topic) -> None:
        """Call it after `_trim_old_records`.  Records that are too old then are unread, and need no timer."""
        due_ms = topic.kept.expires_at_ms()
        if due_ms is not None and due_ms > self._entry.time_ms:
            topic.timer = self._timers.set(due_ms, partial(self._on_retention_timer, path, topic))

    def _cancel_timer(self, topic: Topic) -> None:
        if topic.timer is not None:
            self._timers.cancel(topic.timer)
            topic.timer = None

    def _on_retention_timer(self, path: str, topic: Topic) -> None:
        """Delete the oldest segment if it is too old.  It may have got younger records in the meantime."""
        found = self._names.get_for_update(path)
        assert found is topic, "a topic's timer ends with the topic"
        topic.timer = None
        if self._keeps_unread(topic):
            self._timers.count_as(len(topic.groups) // _GROUPS_PER_TIMER)
        self._trim_old_records(topic)
        self._set_timer(path, topic)

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        for claim in consumer_groups.claims_of(ended, self._consumer_groups):
            self._end_claim(claim)

    def load(self, attachment: Attachment) -> int:
        return self._consumer_groups.count(attachment)

    def end_waits(self, attachment: Attachment, answer: Failed) -> None:
        """Nothing to do: claims are not waited for."""

    def free_some(self, attachment: Attachment) -> None:
        for claim in self._consumer_groups.some(attachment):
            self._end_claim(claim)

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """End the claims: they belong to the process.  Its commits stay."""
        self.attachments_ended([attachment], answer)

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        """End a claim.  Published messages stay, because other clients may have read them."""
        for claim in self._consumer_groups.of_attachment(attachment):
            if claim.request == request:
                attachment.window.settle(request, answer)
                self._end_claim(claim)
                return True
        return False

    def _topic_at(self, path: str) -> Topic:
        topic = self._names.get_for_update(path)
        assert type(topic) is Topic, "a claim ends with its topic"
        return topic

    def bytes_of(self, path: str) -> int:
        """Return the size of all messages of a topic; 0 if there is none."""
        topic = self._names.find(path, Topic)
        return topic.kept.bytes if isinstance(topic, Topic) else 0

    def retention_of(self, path: str) -> Retention | None:
        """Return the retention of a topic; None if there is no such topic."""
        topic = self._names.find(path, Topic)
        return topic.kept.retention if isinstance(topic, Topic) else None

    def holdings(self, attachment: Attachment) -> int:
        return len(self._consumer_groups.of_attachment(attachment))

    def state(self) -> list[Any]:
        return [
            (
                path,
                topic.number,
                msgspec.to_builtins(topic.kept.retention),
                topic.kept.state(),
                consumer_groups.state(topic),
                _timer_row(topic),
                topic.is_age_chosen,
            )
            for path, topic in self.all()
        ]

    def row(self, path: str, topic: Topic) -> tuple[TopicRow, int]:
        kept = topic.kept
        row = TopicRow(
            path,
            topic.number,
            kept.retention,
            kept.end,
            kept.rows(),
            consumer_groups.rows(topic),
            _timer_row(topic),
            topic.is_age_chosen,
        )
        groups = sum(_GROUP_BYTES + len(name) for name in topic.groups)
        return row, _ROW_BYTES + len(path) + _SEGMENT_BYTES * len(kept) + groups

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[TopicRow] = decode(_decode, rows)
        for row in found:
            topic = Topic(row.number, Segments(row.retention, row.end, row.segments))
            topic.is_age_chosen = row.is_age_chosen
            for group in row.groups:
                self._consumer_groups.restore(row.path, topic, group)
            if row.timer is not None:
                topic.timer = self._timers.restore(row.timer, partial(self._on_retention_timer, row.path, topic))
            self._names.restore(row.path, topic)
            self._register_topic(row.path, topic)
        return len(found)

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def all(self) -> list[tuple[str, Topic]]:
        """Return all topics with their paths, in order of paths."""
        return self._names.of_type(Topic)

    def locate(self, query: TopicFetch, now_ms: int) -> TopicFetched | Failed:
        """Return the answer to a fetch without its records.  The caller adds the records from `next` to before `end`."""
        topic = self._names.find(query.path, Topic)
        if isinstance(topic, Failed):
            return topic
        failure = _check_fetch(query)
        if failure is not None:
            return failure
        if topic is None:
            return TopicFetched(TopicNumber(0), (), 0, 0, 0, now_ms)
        kept = topic.kept
        return TopicFetched(topic.number, (), _start_offset(query, kept, now_ms), kept.earliest, kept.end, now_ms)

    def _fetch(self, query: TopicFetch) -> TopicFetched | Failed:
        return self.locate(query, self._entry.time_ms)

    def _query_info(self, query: TopicInfo) -> TopicState | Failed:
        return self._current_state(query.path)

    def _current_state(self, path: str) -> TopicState | Failed:
        topic = self._names.find(path, Topic)
        if isinstance(topic, Failed):
            return topic
        now_ms = self._entry.time_ms
        if topic is None:
            return TopicState(TopicNumber(0), 0, 0, 0, _DEFAULT_RETENTION, (), now_ms)
        kept, groups = topic.kept, consumer_groups.describe(topic)
        return TopicState(
            topic.number, kept.earliest, kept.end, kept.bytes, kept.retention, groups, now_ms, self._keeps_unread(topic)
        )

    def _query_list(self, query: TopicList) -> TopicListing:
        begin = max(bisect_right(self._paths, query.after), bisect_left(self._paths, query.prefix))
        count_max = max(0, min(query.limit, TOPICS_LISTED_MAX))
        paths: Iterable[str] = takewhile(lambda path: path.startswith(query.prefix), self._paths[begin:])
        if query.namespaces is not None:
            paths = filter(covering(query.namespaces), paths)
        found = list(islice(paths, count_max + 1))
        return TopicListing(tuple(map(self._topic_summary, found[:count_max])), len(found) > count_max)

    def _topic_summary(self, path: str) -> TopicSummary:
        topic = self._topic_at(path)
        kept = topic.kept
        return TopicSummary(path, topic.number, kept.earliest, kept.end, kept.bytes, len(topic.groups))


def _start_offset(query: TopicFetch, kept: Segments, now_ms: int) -> int:
    if query.ago_ms is not None:
        return kept.at(now_ms - query.ago_ms)
    if query.start == LATEST:
        return kept.end
    # Clamp the offset to the retained records.  An offset beyond the end belongs to a deleted topic with the same path.
    return min(max(query.start, kept.earliest), kept.end)


def _check_retention(retention: Retention) -> Failed | None:
    if not 1 <= retention.bytes <= RETENTION_BYTES_MAX:
        return failures.invalid("retention", f"bytes must be between 1 and {RETENTION_BYTES_MAX}")
    if retention.records is not None and not 1 <= retention.records <= RETENTION_RECORDS_MAX:
        return failures.invalid("retention", f"records must be between 1 and {RETENTION_RECORDS_MAX}, or none")
    if retention.age_ms is not None:
        return failures.check_duration("retention", retention.age_ms, RETENTION_AGE_MS_MIN)
    return None


def _check_fetch(query: TopicFetch) -> Failed | None:
    if query.start < 0 and query.start not in (EARLIEST, LATEST):
        return failures.invalid("start", "must be an offset, -1 for the earliest or -2 for the latest")
    if not 1 <= query.records_max <= FETCH_RECORDS_MAX:
        return failures.invalid("records_max", f"must be between 1 and {FETCH_RECORDS_MAX}")
    if not 1 <= query.bytes_max <= FETCH_BYTES_MAX:
        return failures.invalid("bytes_max", f"must be between 1 and {FETCH_BYTES_MAX}")
    return None


def _timer_row(topic: Topic) -> TimerRow | None:
    return None if topic.timer is None else topic.timer.row()


def sizes_of(operation: TopicAppend) -> list[int] | Failed:
    """Return the size of each record, as counted against the limits."""
    if not 1 <= len(operation.messages) <= APPENDED_MAX:
        return failures.invalid("messages", f"must be 1 to {APPENDED_MAX}")
    sizes = list[int]()
    for message in operation.messages:
        size = size_of(message)
        if isinstance(size, Failed):
            return size
        sizes.append(size)
    if sum(sizes) > APPENDED_BYTES_MAX:
        return failures.over_limit("bytes of messages published together", APPENDED_BYTES_MAX, sum(sizes))
    return sizes


def size_of(message: TopicPublish | Message) -> int | Failed:
    """Return the size of the record, as counted against the limits."""
    size = len(message.payload)
    if size > PAYLOAD_BYTES_MAX:
        return failures.over_limit("bytes of a message", PAYLOAD_BYTES_MAX, size)
    if message.key is not None:
        if len(message.key) > KEY_BYTES_MAX:
            return failures.over_limit("bytes of a message's key", KEY_BYTES_MAX, len(message.key))
        size += len(message.key)
    if message.headers:
        headers = _headers_size(message)
        return headers if isinstance(headers, Failed) else size + headers + RECORD_BYTES
    return size + RECORD_BYTES


def _headers_size(message: TopicPublish | Message) -> int | Failed:
    headers = message.headers
    if len(headers) > HEADERS_MAX:
        return failures.over_limit("headers of a message", HEADERS_MAX, len(headers))
    if any(failures.utf8_length(name) < 0 for name, _ in headers):
        return failures.invalid("headers", "names must be UTF-8")
    size = sum(failures.utf8_length(name) + len(value) for name, value in headers)
    if size > HEADERS_BYTES_MAX:
        return failures.over_limit("bytes of a message's headers", HEADERS_BYTES_MAX, size)
    return size
