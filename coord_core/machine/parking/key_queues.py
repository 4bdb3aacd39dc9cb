"""The data of parking lots, and their rows in a snapshot.

A *lot* has one *key queue* for each key.  There, *pieces* of work wait in order of their positions.  The messages of the pieces
are in *segments*: logs beside the state.  `parking` has the rules.

A piece is in one of these states, in this order:
- *waiting*: in `KeyQueue.waiting`.
- *called*: in `KeyQueue.called`.  Its consumer has not committed its delivery; or has, and has not acquired the lock yet.
- *expired* instead of called: it has a delivery, and is in neither table.  With the commit, the message is deleted.
- *stalled* as well as called or expired: its consumer has passed over its delivery, and will commit it later.
- removed.  The queue remembers the position of a piece that was called.
"""

from bisect import bisect_left, insort
from itertools import islice
from operator import attrgetter
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base.bounds import PARKED_SEGMENT_BYTES, PARKED_SEGMENT_PIECES, POSITIONS_MAX
from coord_core.machine.base.names import Named
from coord_core.machine.base.sorted_list import SortedList
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.topics.consumer_groups import ConsumerGroup, ConsumerGroupRow
from coord_core.protocol.parking import Park
from coord_core.types import LogIndex, TopicNumber

#: A log segment in a snapshot: its number, how many records it ever had, their bytes, and how many parked messages still use it.
MessageSegmentRow = tuple[TopicNumber, int, int, int]

_position = attrgetter("position")

#: The approximate size of each kind of object in a snapshot.
_LOT_BYTES, _SEGMENT_BYTES, _QUEUE_BYTES, _PIECE_BYTES, _POSITION_BYTES = 96, 20, 48, 64, 16


class MessageSegment:
    """A log of messages.  It is deleted with the last piece that uses it."""

    __slots__ = ("bytes", "end", "left", "number")

    def __init__(self, number: TopicNumber, end: int = 0, size: int = 0, left: int = 0) -> None:
        self.number = number
        self.end = end
        self.bytes = size
        #: The number of messages in this segment that are still parked.
        self.left = left

    @property
    def earliest(self) -> int:
        return 0

    def has_capacity(self, size: int) -> bool:
        return self.bytes + size <= PARKED_SEGMENT_BYTES and self.end < PARKED_SEGMENT_PIECES

    def add(self, size: int) -> int:
        """Add a message of `size` bytes; return its offset."""
        offset = self.end
        self.end += 1
        self.bytes += size
        self.left += 1
        return offset

    def row(self) -> MessageSegmentRow:
        return self.number, self.end, self.bytes, self.left


class Piece(Named):
    __slots__ = (
        "committed",
        "delivery",
        "expired",
        "grace_ms",
        "granted",
        "id",
        "offset",
        "position",
        "segment",
        "since_ms",
        "size",
        "stalled",
        "timer",
    )

    def __init__(self, name: str, position: LogIndex, since_ms: int, grace_ms: int) -> None:
        self.id = name
        #: The sort key in the queue: the log index at which the message was first parked.
        self.position = position
        self.since_ms = since_ms
        self.grace_ms = grace_ms
        #: The location of the message: a segment, and the offset in it.  Not valid after the consumer's commit.
        self.segment = TopicNumber(0)
        self.offset = 0
        self.size = 0
        #: Fires when the message's wait times out, or, after its delivery was committed, when its time to acquire the lock is up.
        self.timer: Timer | None = None
        #: The message's offset in the sequence of deliveries to the consumer.  None: it has not been delivered yet.
        self.delivery: int | None = None
        self.expired = False
        self.committed = False
        self.stalled = False
        #: True if the awaited lock was granted after this message was delivered, whether to the message's consumer or to a faster
        #: client.
        self.granted = False


class KeyQueue(Named):
    __slots__ = ("called", "granted", "key", "lock_path", "path", "permits", "pieces", "positions", "rank", "stalled", "waiting")

    kind: ClassVar[str] = "bay"

    def __init__(self, path: str, key: str, lock_path: str, permits: int) -> None:
        #: The path under which this queue's messages are parked.
        self.path = path
        self.key = key
        #: The path of the lock or semaphore that the parked messages wait for, and the number of permits that each needs.
        self.lock_path = lock_path
        self.permits = permits
        #: All parked messages of this queue, by id.
        self.pieces: dict[str, Piece] = {}
        #: The parked messages that have not been delivered yet, sorted by queue position.
        self.waiting: list[Piece] = []
        #: The messages that were delivered to the consumer so that it can acquire the lock for them, by id, in order of delivery.
        self.called: dict[str, Piece] = {}
        #: The first this many messages in `called` have seen a grant of the awaited lock since they were delivered.
        self.granted = 0
        #: The number of its pieces that are stalled.
        self.stalled = 0
        #: This queue's sort key in `waiting_queues`.  It consists of the number of delivered messages, the permits per message, and
        #: the position of the first waiting message.  It is None if no message waits.
        self.rank: tuple[int, int, LogIndex] | None = None
        #: Maps the id of a recently delivered message to its former queue position, which it gets back if it is parked again.
        self.positions: dict[str, LogIndex] = {}

    @property
    def name(self) -> str:
        """The queue's unique internal name in `Names`.  No path starts like this."""
        return f"bay:{len(self.path)}:{self.path}{self.key}"

    def enqueue(self, piece: Piece) -> None:
        insort(self.waiting, piece, key=_position)

    def ahead_of(self, piece: Piece) -> int:
        """Return the number of pieces that wait before it."""
        return bisect_left(self.waiting, piece.position, key=_position)

    def grant_first(self, count: int) -> list[Piece]:
        """Count `count` grants of the lock for the pieces that were called first; return these pieces."""
        passing = list(islice(self.called.values(), self.granted, self.granted + count))
        for piece in passing:
            piece.granted = True
        self.granted += len(passing)
        return passing

    def remember(self, piece: Piece) -> None:
        """Remember the position of a piece that is called."""
        self.positions.pop(piece.id, None)
        self.positions[piece.id] = piece.position
        if len(self.positions) > POSITIONS_MAX:
            del self.positions[next(iter(self.positions))]


class Lot(Named):
    __slots__ = ("bytes", "deliveries", "end", "groups", "keys", "number", "offsets", "pieces", "queues", "segments", "stalled")

    kind: ClassVar[str] = "parking"

    def __init__(self, number: TopicNumber) -> None:
        #: The index of the log entry that created this collection of parked messages.  Distinguishes it from a later one at the
        #: same path.
        self.number = number
        #: The queues by key.  `keys` has the keys in sorted order, for listings.
        self.queues: dict[str, KeyQueue] = {}
        self.keys: SortedList[tuple[str]] = SortedList()
        #: By segment number, in ascending order.
        self.segments: dict[TopicNumber, MessageSegment] = {}
        #: The number of parked messages whose payload is stored, and the total size of these payloads.
        self.pieces = 0
        self.bytes = 0
        #: The offset of the next delivery; the deliveries that are not committed; and their offsets, in order.
        self.end = 0
        self.deliveries: dict[int, tuple[KeyQueue, Piece]] = {}
        self.offsets: list[int] = []
        #: How many of these deliveries are stalled.
        self.stalled = 0
        #: Parked messages are read by at most one consumer group, which works like that of a topic.
        self.groups: dict[str, ConsumerGroup] = {}

    @property
    def earliest(self) -> int:
        return self.offsets[0] if self.offsets else self.end

    @property
    def kept(self) -> Lot:
        """For `consumer_groups`: the deliveries from `earliest` to before `end`."""
        return self

    def add(self, queue: KeyQueue) -> None:
        self.queues[queue.key] = queue
        self.keys.add((queue.key,))

    def remove(self, queue: KeyQueue) -> None:
        del self.queues[queue.key]
        self.keys.remove((queue.key,))

    def deliver(self, queue: KeyQueue, piece: Piece) -> None:
        """Give a piece the next offset."""
        piece.delivery = self.end
        self.offsets.append(self.end)
        self.deliveries[self.end] = queue, piece
        self.end += 1

    def withdraw(self, piece: Piece) -> None:
        """Remove a delivery that is not committed."""
        assert piece.delivery is not None
        del self.offsets[bisect_left(self.offsets, piece.delivery)]
        self.pop_delivery(piece.delivery)

    def pop_delivery(self, offset: int) -> tuple[KeyQueue, Piece]:
        """Remove a delivery whose offset the caller has removed from `offsets`."""
        queue, piece = self.deliveries.pop(offset)
        if piece.stalled:
            piece.stalled = False
            self._count_stalled(queue, -1)
        return queue, piece

    def stall(self, queue: KeyQueue, piece: Piece) -> None:
        if not piece.stalled:
            piece.stalled = True
            self._count_stalled(queue, 1)

    def _count_stalled(self, queue: KeyQueue, by: int) -> None:
        self.stalled += by
        queue.stalled += by

    def restore(self, queue: KeyQueue, piece: Piece) -> None:
        assert piece.delivery is not None
        insort(self.offsets, piece.delivery)
        self.deliveries[piece.delivery] = queue, piece
        if piece.stalled:
            self._count_stalled(queue, 1)


class LotRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lot in a snapshot, without its key queues."""

    path: str
    number: TopicNumber
    end: int
    segments: list[MessageSegmentRow]
    groups: list[ConsumerGroupRow]


class PieceRow(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """A piece in a snapshot."""

    id: str
    position: LogIndex
    since_ms: int
    grace_ms: int
    segment: TopicNumber
    offset: int
    size: int
    timer: TimerRow | None
    delivery: int | None
    expired: bool
    committed: bool
    granted: bool
    stalled: bool = False


class KeyQueueRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key queue in a snapshot: the waiting pieces in order, the called pieces in order, then the expired pieces."""

    path: str
    key: str
    lock_path: str
    permits: int
    pieces: list[PieceRow]
    positions: list[tuple[str, LogIndex]]


def lot_row(path: str, lot: Lot, groups: list[ConsumerGroupRow]) -> tuple[LotRow, int]:
    segments = [each.row() for each in lot.segments.values()]
    return LotRow(path, lot.number, lot.end, segments, groups), _LOT_BYTES + len(path) + _SEGMENT_BYTES * len(segments)


def queue_row(queue: KeyQueue) -> tuple[KeyQueueRow, int]:
    expired = sorted((piece for piece in queue.pieces.values() if piece.expired), key=attrgetter("delivery"))
    pieces = [piece_row(piece) for piece in (*queue.waiting, *queue.called.values(), *expired)]
    size = sum(_PIECE_BYTES + len(piece.id) for piece in pieces) + sum(_POSITION_BYTES + len(name) for name in queue.positions)
    row = KeyQueueRow(queue.path, queue.key, queue.lock_path, queue.permits, pieces, list(queue.positions.items()))
    return row, _QUEUE_BYTES + len(queue.path) + len(queue.key) + len(queue.lock_path) + size


def restored_queue(row: KeyQueueRow) -> KeyQueue:
    """Return a key queue with its pieces.  The caller restores their timers and deliveries."""
    queue = KeyQueue(row.path, row.key, row.lock_path, row.permits)
    queue.positions = dict(row.positions)
    for each in row.pieces:
        piece = Piece(each.id, each.position, each.since_ms, each.grace_ms)
        restore_piece(piece, each)
        queue.pieces[piece.id] = piece
        if piece.delivery is None:
            queue.waiting.append(piece)
        elif not piece.expired:
            queue.called[piece.id] = piece
            queue.granted += piece.granted
    return queue


def new_piece(operation: Park, position: LogIndex, since_ms: int) -> Piece:
    return Piece(operation.id, position, since_ms, operation.grace_ms)


def state(row: msgspec.Struct) -> Any:
    return msgspec.to_builtins(row)


def piece_row(piece: Piece) -> PieceRow:
    timer = None if piece.timer is None else piece.timer.row()
    ahead_of = (piece.segment, piece.offset, piece.size)
    flags = (piece.expired, piece.committed, piece.granted, piece.stalled)
    return PieceRow(piece.id, piece.position, piece.since_ms, piece.grace_ms, *ahead_of, timer, piece.delivery, *flags)


def restore_piece(piece: Piece, row: PieceRow) -> None:
    """Set all fields but the timer."""
    piece.position, piece.since_ms, piece.grace_ms = row.position, row.since_ms, row.grace_ms
    piece.segment, piece.offset, piece.size = row.segment, row.offset, row.size
    piece.delivery = row.delivery
    piece.expired, piece.committed, piece.granted = row.expired, row.committed, row.granted
    piece.stalled = row.stalled
