"""Parking: pieces of work that wait durably for a lock or a semaphore.  When it has capacity, a consumer gets them.

A *piece* is a message with a key and an id, parked in a *lot*.  The pieces of one key wait in order for one lock or semaphore, the
field `gate`.  When it has capacity, the first piece is *called*: it becomes a *delivery* of its lot, numbered 0, 1, 2, ... in the
order of the calls.  The lot has one consumer, which gets the delivery until it commits it (ADR 14).  All times are cluster time.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.protocol.topics import FETCH_BYTES_MAX
from coord_core.types import LogIndex, TopicNumber

MESSAGE_BYTES_MAX = 256 * 1024
PIECE_KEY_BYTES_MAX = 512
PIECE_ID_BYTES_MAX = 255

#: Maximum number of parked messages that wait under one key.
WAITING_MAX = 10_000
#: How long the consumer has to acquire the lock for a delivered message after committing the delivery: at most a day.
GRACE_MS_DEFAULT = 60_000
GRACE_MS_MAX = 24 * 3600 * 1000

#: Maximum number of deliveries in one fetch, and in one commit.
DELIVERIES_FETCHED_MAX = 100
DELIVERIES_COMMITTED_MAX = 1_000
#: Maximum number of parked messages, or of keys, that one response lists.
PIECES_NAMED_MAX = 1_000
#: Maximum number of pieces in one `Purge`.
PIECES_PURGED_MAX = 100
#: Maximum number of deliveries in one `ParkingSettle`.
DELIVERIES_SETTLED_MAX = 100


# --- operations ------------------------------------------------------------------------------------------------------------------


class Park(OperationStruct, frozen=True, tag=40):
    """Store a piece until its lock has capacity.  Answers `Parked`, or `ParkingFull` if `waiting_max` pieces wait already.

    A waiting piece with this id keeps its position, and also its message, unless `replace` is set.  A called piece with this id
    returns to its former position, and its delivery is withdrawn if it is not committed.
    """

    path: str
    key: str
    id: str
    message: bytes
    #: The path of the lock or semaphore that the message waits for.  Must be the same for all messages parked under one key.
    gate: str
    #: The number of semaphore permits that the parked message needs.  1 for a lock.
    permits: int = 1
    #: After this time, the message is delivered to the consumer marked as expired.  None: it waits without a limit.
    wait_ms: int | None = None
    #: Maximum number of messages that may wait under this key.  A message that was delivered before can always be parked again.
    waiting_max: int = WAITING_MAX
    #: Once the consumer has committed the delivery of this message, it has this long to acquire the lock for it.  After that, the
    #: next parked message is delivered.
    grace_ms: int = GRACE_MS_DEFAULT
    replace: bool = False


class Unpark(OperationStruct, frozen=True, tag=41):
    """Remove a piece.  No consumer gets it any more, and the next piece is called if possible.

    Answers `Unparked`, also if there is no such piece.
    """

    path: str
    key: str
    id: str


class ParkingClaim(OperationStruct, frozen=True, tag=42):
    """Become the only consumer of a lot.  Answers `Claimed` or `ClaimRefused`, as for a topic's group."""

    path: str
    owner: Owner
    takeover: bool = False


class ParkingCommit(OperationStruct, frozen=True, tag=43):
    """Record that all deliveries below `offset` are processed.  Answers `Committed`.  `NotHolder` if this is not the consumer."""

    path: str
    offset: int


class ParkingSettle(OperationStruct, frozen=True, tag=58):
    """Commit single deliveries, and mark others as *stalled*.  Answers `Done`.  `NotHolder` if this is not the consumer.

    The consumer cannot process a stalled delivery for now.  It keeps its offset and its message, and its job claims nothing.  The
    consumer's position does not move, so the next consumer gets it again.  Offsets without a delivery are ignored (ADR 140).
    """

    path: str
    done: tuple[int, ...]
    stalled: tuple[int, ...] = ()


class ParkingRelease(OperationStruct, frozen=True, tag=44):
    """Stop being the consumer.  Answers `Done`, also if this attachment is not the consumer."""

    path: str


class CallNext(OperationStruct, frozen=True, tag=45):
    """Call the next pieces of a key, instead of those that are committed but have not acquired the lock.  Answers `CalledNext`.

    For operators who know that these pieces will not acquire it.  Otherwise, their grace period decides.  If such a piece is parked
    again anyway, it gets its former position.
    """

    path: str
    key: str


class PieceName(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A piece as it was listed.  It keeps its `Delivery.ticket` if it returns to its position; a later one has another."""

    key: str
    id: str
    ticket: LogIndex


class Purge(OperationStruct, frozen=True, tag=55):
    """Remove these pieces, unless a consumer may be working on them.  Answers `Purged`.

    A piece that was delivered is removed only if that is not committed, and it is stalled or the lot has no consumer.
    """

    path: str
    pieces: tuple[PieceName, ...]


# --- results ---------------------------------------------------------------------------------------------------------------------


class Parked(ResultStruct, frozen=True, tag=40):
    #: The number of messages ahead of this one under the same key.  0: it is next, or delivered already.
    position: int
    #: True if the lock was available, so that the message was delivered at once.
    called: bool
    #: False: a message with this id was parked already.
    is_new: bool


class Unparked(ResultStruct, frozen=True, tag=41):
    #: The removed message's former state: "waiting", "called" (delivered, so a consumer may have it already), or "" (it did not
    #: exist).
    was: str


class CalledNext(ResultStruct, frozen=True, tag=43):
    #: The number of delivered messages that never acquired the lock, and lost their place in the queue.
    missing: int
    #: The number of waiting messages that were delivered in place of the lost ones.  0: the lock is not available, or none was
    #: waiting.
    called: int


class Purged(ResultStruct, frozen=True, tag=49):
    #: For each piece, whether this request has removed it.  Shorter if the entry reaches its limit of work: send the rest again.
    removed: tuple[bool, ...]


class ParkingFull(ResultStruct, frozen=True, tag=42):
    """The largest number of pieces is waiting for this key.  Expected, so not an error."""

    waiting: int


# --- queries ---------------------------------------------------------------------------------------------------------------------


class ParkingInfo(QueryStruct, frozen=True, tag=40):
    """The state of a lot, with its keys in order, after the key `after`.  Answers `ParkingState`."""

    path: str
    after: str = ""
    keys_max: int = 100


class ParkedList(QueryStruct, frozen=True, tag=41):
    """The waiting pieces of one key, the next one first.  Answers `ParkedListing`."""

    path: str
    key: str
    pieces_max: int = 100
    #: Leave out this many at the start, to get the next page.
    skip: int = 0


class ParkingFetch(QueryStruct, frozen=True, tag=42):
    """Deliveries that are not committed, with their messages, from an offset on.  Answers `ParkingFetched`."""

    path: str
    start: int
    deliveries_max: int = DELIVERIES_FETCHED_MAX
    #: Maximum size of the response.  If there are deliveries, the response has at least one, whatever its size.
    bytes_max: int = FETCH_BYTES_MAX


class ScanCursor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A place among the waiting pieces of a lot.  The default is the start."""

    key: str = ""
    order: tuple[int, int] = (0, 0)


class ParkedScan(QueryStruct, frozen=True, tag=44):
    """The waiting pieces of all keys, with their messages, one page at a time.  Answers `ParkedPage`."""

    path: str
    start: ScanCursor


class ParkedKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key of a lot."""

    key: str
    gate: str
    waiting: int
    #: The number of messages that were delivered ("called"), and whose consumers have not taken the lock yet.
    called: int
    #: Milliseconds since the first waiting message was parked.  0: none waits.
    oldest_ms: int
    #: For jobs (`jobs`): why the first one waits for `gate`.  "full", "rate" or "paused"; "route": turns do not reach the workers;
    #: "turn": other jobs go first, or none waits.  Empty for other pieces.
    reason: str = ""
    #: The number of deliveries that are stalled (`ParkingSettle`).  Those that have not expired also count as `called`.
    stalled: int = 0
    #: For jobs: `Wait.title` and `AcquireAll.ordered` of the first one that waits.
    title: str = ""
    is_ordered: bool = False


class ParkingState(AnswerStruct, frozen=True, tag=140):
    #: The id of the collection of parked messages at this path.  0: there is none.
    lot: TopicNumber
    #: The number of stored messages (waiting, or delivered and not committed), and their total size.
    pieces: int
    bytes: int
    #: The deliveries that are not committed.
    uncommitted: int
    #: The offset of the next delivery.
    end: int
    keys_total: int
    keys: tuple[ParkedKey, ...]
    consumer: Owner | None = None
    #: How many of the uncommitted deliveries are stalled.
    stalled: int = 0


class WaitingPiece(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    #: Milliseconds since the message was parked.
    since_ms: int
    #: Milliseconds until the parked message expires.  None: never.
    left_ms: int | None
    #: For a job: `Wait.title`.
    title: str = ""


class ParkedListing(AnswerStruct, frozen=True, tag=141):
    pieces: tuple[WaitingPiece, ...]
    total: int


class Delivery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A called or expired piece, as its consumer gets it."""

    offset: int
    key: str
    id: str
    message: bytes
    #: True if the message is delivered because its wait timed out, not because the lock is free.
    expired: bool
    #: Milliseconds since the message was parked.
    since_ms: int
    #: The message's position in the queue of its key: the index of the log entry that first parked it.
    ticket: LogIndex


class ParkingFetched(AnswerStruct, frozen=True, tag=142):
    #: The id of the collection of parked messages at this path.  0: there is none.
    lot: TopicNumber
    deliveries: tuple[Delivery, ...]
    #: The offset at which the next fetch should start.
    next: int
    end: int


class ParkedPage(AnswerStruct, frozen=True, tag=144):
    #: The pieces as a consumer would get them.  Their offsets count from 0 in each page.  Even an empty page may not be the last.
    deliveries: tuple[Delivery, ...]
    #: Where the next page starts.  None: this is the last one.
    next: ScanCursor | None
