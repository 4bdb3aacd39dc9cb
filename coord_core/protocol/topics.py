"""Topics: durable streams of messages, and consumer groups that remember how far they have read.

A message becomes a *record* with an *offset*: 0, 1, 2, ... over the life of the topic.  If a topic is deleted and created again,
it has another number, and its offsets start at 0.  All times are cluster time: milliseconds that rise with the log and are
independent of any wall clock.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, Fence, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.types import LogIndex, TopicNumber

PAYLOAD_BYTES_MAX = 256 * 1024
KEY_BYTES_MAX = 1024
HEADERS_MAX = 64
#: Maximum size of all names and values of a record's headers.
HEADERS_BYTES_MAX = 16 * 1024
#: Maximum size of the name of a consumer group.
GROUP_NAME_BYTES_MAX = 255

#: The limits of one `TopicAppend`: the number of messages, and their size as a topic counts it.
APPENDED_MAX = 1_000
APPENDED_BYTES_MAX = 512 * 1024

#: The bytes that a message adds in a topic, without payload, key and headers: about what it takes on the disk.
RECORD_BYTES = 48

#: A notification includes the message if it has at most this many bytes, with key and headers.
INLINE_BYTES_MAX = 2048

#: The limits of one fetch.  It always gets at least one record, whatever its size, if there is any.
FETCH_RECORDS_MAX = 10_000
FETCH_BYTES_MAX = 512 * 1024
TOPICS_LISTED_MAX = 1_000

#: Instead of an offset, a fetch can start at the oldest record, or after the newest one.
EARLIEST = -1
LATEST = -2

RETENTION_BYTES_DEFAULT = 1024 * 1024 * 1024
RETENTION_BYTES_MAX = 1024 * RETENTION_BYTES_DEFAULT
RETENTION_RECORDS_MAX = 2**40
RETENTION_AGE_MS_MIN = 1_000
RETENTION_AGE_MS_DEFAULT = 7 * 24 * 3600 * 1000

#: How long a message's deduplication id (`once`) is remembered: as long as topics keep messages by default.
ONCE_MS = RETENTION_AGE_MS_DEFAULT

Headers = tuple[tuple[str, bytes], ...]


class Retention(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How much a topic keeps.  It deletes the oldest records, about 1/64 of the limit at a time."""

    #: Maximum total size of the retained records.  The newest record always stays.
    bytes: int = RETENTION_BYTES_DEFAULT
    #: Maximum number of retained records.  Up to 1/64 more can stay.  None: no limit.
    records: int | None = None
    #: Maximum age of the retained records, in cluster time.  Records can stay up to 1/64 longer.  None: no limit.
    #: If nobody has chosen the age, records also stay until every consumer group has read them.
    age_ms: int | None = RETENTION_AGE_MS_DEFAULT


LIMITS = Retention.__struct_fields__


class TopicRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A published message.  Never changes."""

    offset: int
    #: The index of the log entry that published the record.
    revision: LogIndex
    time_ms: int
    payload: bytes
    key: bytes | None = None
    headers: Headers = ()


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One of several messages that are published together."""

    payload: bytes
    key: bytes | None = None
    headers: Headers = ()

    @property
    def size(self) -> int:
        """The message's size, as a topic counts it."""
        headers = sum(len(name.encode()) + len(value) for name, value in self.headers)
        return len(self.payload) + len(self.key or b"") + headers + RECORD_BYTES


# --- operations ------------------------------------------------------------------------------------------------------------------


class TopicCreate(OperationStruct, frozen=True, tag=30):
    """Create a topic.  Answers `TopicCreated`.  An existing topic doesn't change."""

    path: str
    retention: Retention = Retention()
    #: Whether the age is chosen even if it is the default.  Any other age always counts as chosen.
    chooses_age: bool = False


class TopicConfigure(OperationStruct, frozen=True, tag=31):
    """Change the retention of a topic, and apply it at once.  Answers `Done`, or `NotFound`."""

    path: str
    retention: Retention
    #: The names of the fields of `retention` to use; the other limits stay.  With "age_ms", the age is chosen.
    #: None: all fields, and the default age counts as not chosen.
    only: tuple[str, ...] | None = None

    def applied_to(self, present: Retention) -> Retention:
        """Return the limits of a topic after this change."""
        if self.only is None:
            return self.retention
        return msgspec.structs.replace(present, **{name: getattr(self.retention, name) for name in LIMITS if name in self.only})


class TopicPublish(OperationStruct, frozen=True, tag=32):
    """Append a message.  Creates the topic if necessary.

    Answers `Published`.  If it is announced, answers `Announced` when the subscribers have acknowledged it.
    """

    path: str
    payload: bytes
    key: bytes | None = None
    headers: Headers = ()
    #: Maximum time for which the response waits until the subscribers have acknowledged the message.  0: do not wait.
    announce_ms: int = 0
    #: True if the request comes from a subscription callback of this session, so the response must not wait for that session.
    from_listener: bool = False
    #: A path that serves as the deduplication id of this message, and is remembered for `once_ms`.  If an earlier message has the
    #: same id, nothing is appended, no subscriber is notified, and `fence` is ignored.  The response is then the `Published` of the
    #: earlier message.  Empty: no id.
    once: str = ""
    #: Publish only if this fencing token is valid.  Otherwise, the response is `Failed(StaleToken)`.
    fence: Fence | None = None
    #: How long the deduplication id (`once`) is remembered.  None: ONCE_MS, as in machine version 1.
    once_ms: int | None = None
    #: From now on, the age that the topic has counts as chosen.  For a publisher that owns the topic, such as a plugin.
    chooses_age: bool = False


class TopicAppend(OperationStruct, frozen=True, tag=38):
    """Append several messages in order, all or none.  Creates the topic if necessary.

    Answers `Published` with the offset of the first one.  Subscribers get one notification, with the last offset.
    """

    path: str
    messages: tuple[Message, ...]
    #: As in `TopicPublish`.
    chooses_age: bool = False


class TopicDelete(OperationStruct, frozen=True, tag=33):
    """Delete a topic with its records and groups.  Answers `Done`, also if there is none."""

    path: str


class TopicCommit(OperationStruct, frozen=True, tag=34):
    """Record that a group has processed everything below `offset`.  Its next record is the one at `offset`.

    Moves forward only: a late commit changes nothing, unless `seek` is set.  Creates the group if necessary.
    Answers `Committed`.  `NotHolder` if another attachment has claimed the group.  `NotFound` if there is no topic.
    """

    path: str
    group: str
    offset: int
    seek: bool = False
    #: The expected id of the topic.  If the topic at this path has another id, the request fails with `NotFound`.  0 accepts any
    #: id.
    topic: TopicNumber = TopicNumber(0)
    #: The number of messages between the last commit and `offset` that were deleted before the consumer got them.  None: unknown,
    #: so all deleted messages count.
    missed: int | None = None
    #: The token of the caller's claim.  If that claim has ended, the request fails with `NotHolder`.  0: the caller has none.
    token: int = 0


class TopicClaim(OperationStruct, frozen=True, tag=35):
    """Become the only consumer of a group.  Until this attachment releases the group or ends, no other one can commit.

    Answers `Claimed`, also if this attachment has the claim already.  `ClaimRefused` if another one has it, unless `takeover`.
    """

    path: str
    group: str
    owner: Owner
    takeover: bool = False
    #: The expected topic number, as in `TopicCommit`.
    topic: TopicNumber = TopicNumber(0)


class TopicRelease(OperationStruct, frozen=True, tag=36):
    """Release the claim of a group.  Answers `Done`; without a `token`, also if this attachment has none."""

    path: str
    group: str
    #: Release only if the topic at this path has this number.  0: any.
    topic: TopicNumber = TopicNumber(0)
    #: The token of the caller's claim.  If that claim has ended before, the answer is `NotHolder`.
    token: int = 0


class TopicGroupDelete(OperationStruct, frozen=True, tag=37):
    """Delete a group with its position.  Answers `Done`, also if there is none.  `NotHolder` if another attachment claims it."""

    path: str
    group: str


# --- changes ---------------------------------------------------------------------------------------------------------------------


class MessagePublished(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """A message was appended."""

    offset: int
    #: None: the record is larger than INLINE_BYTES_MAX and has to be fetched.
    record: TopicRecord | None


class TopicDeleted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    topic: TopicNumber


class ConsumerLeft(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """The consumer of a group or of a parking lot has left.

    Clients that wait for this have a stream of their own for each path, so publishers don't wait for them.
    """


# --- results ---------------------------------------------------------------------------------------------------------------------


class Published(ResultStruct, frozen=True, tag=30):
    offset: int
    revision: LogIndex
    topic: TopicNumber


class TopicCreated(ResultStruct, frozen=True, tag=31):
    topic: TopicNumber
    #: False: the topic existed already.
    created: bool


class Committed(ResultStruct, frozen=True, tag=32):
    """The position of the group.  Higher than requested if the commit was late."""

    offset: int


class Claimed(ResultStruct, frozen=True, tag=33):
    #: A fencing token: it rises each time another client process becomes the group's consumer.
    token: int
    #: None: the group has committed nothing yet.
    committed: int | None
    #: The id of the topic, or of the collection of parked messages.
    topic: TopicNumber = TopicNumber(0)


class ClaimRefused(ResultStruct, frozen=True, tag=34):
    """Another attachment has claimed the group."""

    owner: Owner
    #: Milliseconds since the current consumer got exclusive use of the group.
    since_ms: int


# --- queries ---------------------------------------------------------------------------------------------------------------------


class TopicInfo(QueryStruct, frozen=True, tag=30):
    """Answers `TopicState`."""

    path: str


class TopicList(QueryStruct, frozen=True, tag=31):
    """The topics whose path starts with `prefix`, in order, after the path `after`.  Answers `TopicListing`."""

    prefix: str
    after: str = ""
    limit: int = 100
    #: List only topics in these namespaces: see `LockList.namespaces`.
    namespaces: tuple[str, ...] | None = None


class TopicFetch(QueryStruct, frozen=True, tag=32):
    """Records from an offset on.  Answers `TopicFetched`."""

    path: str
    #: An offset, EARLIEST or LATEST.  Deleted records are skipped.
    start: int
    records_max: int = 1_000
    bytes_max: int = FETCH_BYTES_MAX
    #: Ignore `start`, and start with the records that were published this many milliseconds ago.  The response may begin with some
    #: older records.
    ago_ms: int | None = None


class GroupCursor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A consumer group and its position."""

    name: str
    #: The committed offset.  None: the group has committed nothing yet.
    committed: int | None
    #: The number of existing records that the group has not processed yet.
    lag: int
    #: The process that is currently the group's exclusive consumer.
    owner: Owner | None = None
    #: Messages that retention deleted before the group had processed them, over the group's life.
    missed: int = 0


class TopicState(AnswerStruct, frozen=True, tag=130):
    #: The topic's id.  0: there is no such topic.
    topic: TopicNumber
    #: The offset of the oldest record.  Equal to `end` if there is none.
    earliest: int
    #: The offset of the next record.
    end: int
    #: The total size of all records, in bytes.
    bytes: int
    retention: Retention
    groups: tuple[GroupCursor, ...]
    time_ms: int
    #: Whether the age limit spares the records that a group has not read, because nobody has chosen it.
    keeps_unread: bool = False


class TopicSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    path: str
    topic: TopicNumber
    earliest: int
    end: int
    bytes: int
    groups: int


class TopicListing(AnswerStruct, frozen=True, tag=131):
    topics: tuple[TopicSummary, ...]
    #: Whether more topics follow after the last one listed.
    more: bool


class TopicFetched(AnswerStruct, frozen=True, tag=132):
    #: The topic's id.  0: there is no such topic.
    topic: TopicNumber
    records: tuple[TopicRecord, ...]
    #: The offset at which the next fetch should start.
    next: int
    earliest: int
    end: int
    #: The cluster time of the response.
    time_ms: int
