"""The arguments and results of a topic's methods: messages, their positions, and the state of a topic. `topic` has the methods."""

import contextlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from enum import Enum
from itertools import islice
from typing import NamedTuple

from coord_core.client import arguments
from coord_core.client.arguments import Data, IntLike, check_int, short_repr
from coord_core.errors import InvalidRequest, LimitExceeded
from coord_core.protocol.base import Owner
from coord_core.protocol.streams import Unacknowledged
from coord_core.protocol.topics import (
    APPENDED_BYTES_MAX,
    APPENDED_MAX,
    EARLIEST,
    LATEST,
    Message,
    Retention,
    TopicFetched,
    TopicRecord,
    TopicSummary,
)
from coord_core.types import LogIndex

#: Where to start reading: "earliest", "latest", an offset, an age, or a time.
type From = str | IntLike | timedelta | datetime

#: A greater age has the same effect, but a `datetime` may not be able to express it.
_AGE_MAX = timedelta(days=365_000)


class NotGiven(Enum):
    """The default of a limit.  It cannot be None, which means that there is no limit."""

    NOT_GIVEN = "not given"

    def __repr__(self) -> str:
        return self.name


NOT_GIVEN = NotGiven.NOT_GIVEN


class Consistency(Enum):
    """When `DistributedTopic.publish` returns.

        topic = client.topic("/prices").with_consistency(coord_core.Consistency.ATOMIC)
        published = topic.publish(b"4711=9.90", timeout=5)
        print("not processed by", published.unacknowledged)

    Attributes:
        ASYNCHRONOUS: When a majority of nodes has stored the message.
        ATOMIC: When, in addition, all current subscribers have processed it.
    """

    ASYNCHRONOUS = "asynchronous"
    ATOMIC = "atomic"


class Published(NamedTuple):
    """Where a published message is stored."""

    offset: int
    revision: LogIndex
    #: With ATOMIC consistency: the subscribers that had not processed the message when `publish` returned.
    unacknowledged: tuple[Unacknowledged, ...] = ()


class OutgoingMessage(NamedTuple):
    """A message for `DistributedTopic.publish_all`.

        batch = [coord_core.OutgoingMessage(b"%d" % number) for number in range(100)]
        client.topic("/numbers").publish_all(batch)

    Attributes:
        payload: At most 256 KiB.
        headers: Names and values that consumers can read.
        key: What the message is about, such as an order's number.
    """

    payload: Data
    headers: Mapping[str, str | Data] | None = None
    key: str | Data | None = None


@dataclass(frozen=True, slots=True)
class TopicMessage:
    """A message of a topic.

        client.topic("/orders").publish(b"new order", key="4711")
        for message in client.topic("/orders").read():
            print(message.offset, message.key, message.payload)

    Attributes:
        offset: Place in the topic, from 0.
        revision: Place in the cluster's log; comparable between topics.
        payload: The bytes that were published.
        key: As published; None without one.
        headers: As published.
        published_at: When it was published, calculated from this machine's clock; for
            people only.
        topic_number: As `number` of `TopicStatus`. With it, `commit` and `seek` notice that
            the topic was deleted and created again since the message was read.
    """

    offset: int
    revision: LogIndex
    payload: bytes
    key: bytes | None
    headers: Mapping[str, bytes]
    published_at: datetime
    topic_number: int = 0


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """A consumer group of a topic."""

    name: str
    committed: int | None
    #: Number of messages in the topic that the group has not processed.
    lag: int
    #: The group's consumer; None: there is none.
    owner: Owner | None
    #: How many messages the topic's retention deleted before the group had processed them, since the group exists.
    missed: int = 0


@dataclass(frozen=True, slots=True)
class TopicStatus:
    """The state of a topic, from `DistributedTopic.info`.

        client.topic("/orders").create()
        status = client.topic("/orders").info()
        print(status.end - status.earliest, "messages,", status.bytes, "bytes")
        print({group.name: group.lag for group in status.groups})

    Attributes:
        path: The path of the topic.
        number: Differs from that of an earlier topic of the same path.
        earliest: Offset of the oldest message that is kept.
        end: Offset of the next message to be published.
        bytes: Size of the messages that are kept.
        retention: The limits from `create` or `configure`.
        groups: The consumer groups, with their offset, lag, current consumer and the number of
            messages that they missed.
        keeps_unread: Whether messages outlast the age limit until every group has read them.
            True if nobody has chosen the age.
    """

    path: str
    number: int
    earliest: int
    end: int
    bytes: int
    retention: Retention
    groups: tuple[GroupStatus, ...]
    keeps_unread: bool = False


@dataclass(frozen=True, slots=True)
class TopicListed:
    """One topic of a listing."""

    path: str
    number: int
    earliest: int
    end: int
    bytes: int
    groups: int

    @classmethod
    def _of(cls, found: TopicSummary, namespace: str) -> TopicListed:
        path = found.path.removeprefix(namespace)
        return cls(path, found.topic, found.earliest, found.end, found.bytes, found.groups)


def check_batch(messages: Iterable[OutgoingMessage]) -> tuple[Message, ...]:
    """Return the messages, if they can be published in one step. Raises `InvalidRequest`, `LimitExceeded`."""
    if not isinstance(messages, Iterable):
        raise InvalidRequest(f"messages must be a list of OutgoingMessage, not {short_repr(messages)}", field="messages")
    found = tuple(map(_to_message, islice(messages, APPENDED_MAX + 1)))
    if len(found) > APPENDED_MAX:
        raise LimitExceeded(f"at most {APPENDED_MAX} messages can be published together", limit=APPENDED_MAX)
    size = sum(message.size for message in found)
    if size > APPENDED_BYTES_MAX:
        error_text = f"messages that are published together can have at most {APPENDED_BYTES_MAX} bytes, not {size}"
        raise LimitExceeded(error_text, limit=APPENDED_BYTES_MAX, value=size)
    return found


def _to_message(given: OutgoingMessage) -> Message:
    if not hasattr(given, "payload"):
        raise InvalidRequest(f"messages must be a list of OutgoingMessage, but has {short_repr(given)}", field="messages")
    return Message(arguments.payload(given.payload, "payload"), arguments.key(given.key), arguments.headers(given.headers))


def parse_start(from_: From, field: str = "from_") -> tuple[int, int | None]:
    """Return where a fetch starts: an offset, or an age in ms, which is negative for a future time.  Raises `InvalidRequest`."""
    match from_:
        case "earliest":
            return EARLIEST, None
        case "latest":
            return LATEST, None
        case datetime():
            return 0, round(_age_of(from_) / timedelta(milliseconds=1))
        case timedelta() if _is_unix_time(from_.total_seconds()):
            raise InvalidRequest(
                f"an age of {from_.days // 365} years looks like a Unix time; for a time, pass a datetime", field=field
            )
        case timedelta():
            return 0, round(from_ / timedelta(milliseconds=1))
    with contextlib.suppress(InvalidRequest):
        return check_int(field, from_), None
    text = f"the start must be 'earliest', 'latest', an offset, a timedelta or a datetime, not {short_repr(from_)}"
    raise InvalidRequest(text, field=field)


def _is_unix_time(number: float) -> bool:
    """Return whether the number is a Unix time between 2001 and next year, in seconds or milliseconds."""
    latest = time.time() + 365 * 24 * 3600
    return 1e9 <= number <= latest or 1e9 <= number / 1000 <= latest


def check_start(start: int, end: int, path: str, field: str = "from_") -> None:
    """Raise `InvalidRequest` if an offset is beyond the topic's end."""
    if start > end:
        raise InvalidRequest(
            f"there is no offset {start} in {path}, which ends at {end}. A number is an offset, never a Unix time. "
            "After a restore or a deletion of the topic, old offsets are not valid",
            field=field,
        )


def _age_of(moment: datetime) -> timedelta:
    """Subtract in UTC: within one time zone, Python ignores changes of daylight saving time."""
    try:
        return datetime.now(UTC) - moment.astimezone(UTC)
    except OverflowError, ValueError:  # near `datetime.min` or `datetime.max`
        return datetime.now(moment.tzinfo) - moment


def time_of(age: timedelta) -> datetime:
    """Return the time that is `age` ago."""
    return datetime.now(UTC) - max(-_AGE_MAX, min(age, _AGE_MAX))


def messages(fetched: TopicFetched) -> list[TopicMessage]:
    now = datetime.now(UTC)
    number, time_ms = fetched.topic, fetched.time_ms
    return [message_of(number, record, now - timedelta(milliseconds=time_ms - record.time_ms)) for record in fetched.records]


def message_of(number: int, record: TopicRecord, published_at: datetime) -> TopicMessage:
    return TopicMessage(record.offset, record.revision, record.payload, record.key, dict(record.headers), published_at, number)
