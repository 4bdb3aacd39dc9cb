"""The tables of parking lots: creates, counts and removes lots, key queues and messages.  `parking` has the rules.

Rule: the caller looks up a key queue and its lot just before it changes them (`lot_for_update`, `get_or_create`): see `names`.
"""

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import (
    PARKED_BYTES_MAX,
    PARKED_BYTES_PER_LOT_MAX,
    PARKING_LOTS_MAX,
    PIECES_MAX,
    PIECES_PER_LOT_MAX,
)
from coord_core.machine.base.context import Context
from coord_core.machine.parking.jobs import JobQueue
from coord_core.machine.parking.key_queues import KeyQueue, Lot, MessageSegment, Piece
from coord_core.machine.parking.parking_queries import claim_of, size_of
from coord_core.machine.parking.waiting_queues import WaitingQueues
from coord_core.protocol.parking import Park
from coord_core.protocol.results import Failed
from coord_core.protocol.topics import MessagePublished, TopicDeleted, TopicRecord
from coord_core.types import TopicNumber


class ParkingTables:
    __slots__ = ("_entry", "_logs", "_names", "_streams", "by_lock", "by_path", "bytes", "pieces")

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._names = context.names
        self._streams = context.streams
        self._logs = context.logs
        #: All collections of parked messages, by path.
        self.by_path: dict[str, Lot] = {}
        #: The queues of parked messages: by the path of the lock that they wait for, then by the path under which they are parked.
        self.by_lock: dict[str, dict[str, WaitingQueues]] = {}
        #: Cluster-wide totals: the number of parked messages whose payload is stored, and the size of these payloads.
        self.pieces = 0
        self.bytes = 0

    def get_or_create(self, lot: Lot | None, queue: KeyQueue | None, operation: Park) -> tuple[Lot, KeyQueue] | Failed:
        """Return the lot and the key queue for a piece, and create them if necessary."""
        if lot is None:
            made = self.create(operation.path)
            if isinstance(made, Failed):
                return made
            lot = made
        if queue is not None:
            self._names.get_for_update(queue.name)
            return lot, queue
        queue = KeyQueue(operation.path, operation.key, operation.gate, operation.permits)
        failure = self._names.bind(queue.name, queue)
        if failure is not None:
            self.drop_if_empty(operation.path, lot)
            return failure
        lot.add(queue)
        self.add_waiting(queue)
        return lot, queue

    def job_queue(self, lot: Lot, path: str, key: str) -> JobQueue:
        """Return the queue for a job, and create it if necessary.  The caller has checked the key and the limits."""
        queue = lot.queues.get(key)
        if queue is None:
            lot.add(queue := JobQueue(path, key))
            self._names.add(queue.name, queue)
        assert isinstance(queue, JobQueue)
        return queue

    def create(self, path: str) -> Lot | Failed:
        """Create a lot at a free path."""
        if len(self.by_path) >= PARKING_LOTS_MAX:
            return failures.over_limit("parking lots", PARKING_LOTS_MAX, len(self.by_path) + 1)
        lot = Lot(TopicNumber(self._entry.index))
        failure = self._names.bind(path, lot)
        if failure is not None:
            return failure
        self.by_path[path] = lot
        return lot

    def drop_if_empty(self, path: str, lot: Lot) -> None:
        if lot.queues or claim_of(lot) is not None:
            return
        assert not lot.segments, "a message belongs to a piece, and a piece to a key queue"
        self._names.drop(path)
        del self.by_path[path]
        if self._streams.by_name:
            self._streams.emit((Lot.kind, path), TopicDeleted(lot.number))

    def deliver(self, lot: Lot, queue: KeyQueue, piece: Piece) -> None:
        lot.deliver(queue, piece)
        self.notify_subscribers(lot, queue.path)

    def notify_subscribers(self, lot: Lot, path: str) -> None:
        """Notify the subscribers of new deliveries.  The notification has the last offset only."""
        if self._streams.by_name:
            self._streams.emit((Lot.kind, path), MessagePublished(lot.end - 1, None))

    def store_message(self, lot: Lot, piece: Piece, message: bytes) -> None:
        entry, size = self._entry, size_of(piece.id, message)
        found = next(reversed(lot.segments.values()), None)
        if found is None or not found.has_capacity(size):
            found = MessageSegment(TopicNumber(entry.index))
            lot.segments[found.number] = self._logs[found.number] = found
        piece.segment, piece.offset, piece.size = found.number, found.add(size), size
        record = TopicRecord(piece.offset, entry.index, entry.time_ms, message, piece.id.encode())
        entry.effects.records.append((found.number, record))
        self.count(lot, piece, 1)

    def release_message(self, lot: Lot, piece: Piece) -> None:
        """Delete a piece's message, and its segment if nothing else is in it."""
        found = lot.segments[piece.segment]
        found.left -= 1
        self.count(lot, piece, -1)
        if not found.left:
            del lot.segments[found.number], self._logs[found.number]
            self._entry.effects.trimmed.append((found.number, None))

    def restore_message(self, lot: Lot, queue: KeyQueue, piece: Piece) -> None:
        if not piece.committed:
            self.count(lot, piece, 1)
            if piece.delivery is not None:
                lot.restore(queue, piece)

    def count(self, lot: Lot, piece: Piece, by: int) -> None:
        lot.pieces += by
        lot.bytes += by * piece.size
        self.pieces += by
        self.bytes += by * piece.size

    def add_waiting(self, queue: KeyQueue) -> None:
        """Add a new key queue to those that wait for its lock."""
        of_lots = self.by_lock.setdefault(queue.lock_path, {})
        if queue.path not in of_lots:
            of_lots[queue.path] = WaitingQueues()
        waiting_queues = of_lots[queue.path]
        waiting_queues.count += 1
        waiting_queues.update(queue)

    def has_pieces_for(self, path: str, lock_path: str) -> bool:
        """Return whether pieces of a lot that are no jobs wait for a lock, or are about to take it."""
        return path in self.by_lock.get(lock_path, ())

    def waiting_queues(self, queue: KeyQueue) -> WaitingQueues:
        """Return the queues of the same lot that wait for the same lock."""
        return self.by_lock[queue.lock_path][queue.path]

    def lot_for_update(self, queue: KeyQueue) -> Lot:
        """Prepare a change of a key queue and its lot, and return the lot."""
        lot = self._names.get_for_update(queue.path)
        assert type(lot) is Lot, "a key queue's lot exists as long as the queue"
        self._names.get_for_update(queue.name)
        return lot

    def restored(self, path: str) -> Lot:
        """Return a lot during a restore.  The rows of its key queues can come before its own."""
        lot = self.by_path.get(path)
        if lot is None:
            lot = self.by_path[path] = Lot(TopicNumber(0))
        return lot

    def check_capacity(self, lot: Lot | None, size: int, pieces: int = 1) -> Failed | None:
        in_lot, of_lot = (0, 0) if lot is None else (lot.pieces, lot.bytes)
        for what, limit, value in (
            ("pieces of a lot", PIECES_PER_LOT_MAX, in_lot + pieces),
            ("pieces of all lots", PIECES_MAX, self.pieces + pieces),
            ("bytes of a lot's messages", PARKED_BYTES_PER_LOT_MAX, of_lot + size),
            ("bytes of all lots' messages", PARKED_BYTES_MAX, self.bytes + size),
        ):
            if value > limit:
                return failures.over_limit(what, limit, value)
        return None

    def remove_queue(self, lot: Lot, queue: KeyQueue) -> None:
        """Remove an empty key queue."""
        self._names.drop(queue.name)
        lot.remove(queue)
        if isinstance(queue, JobQueue):
            return
        self._entry.awaited_locks.wake_jobs(queue.lock_path)  # Ordered jobs may wait behind this queue.
        waiting_queues = self.waiting_queues(queue)
        waiting_queues.count -= 1
        waiting_queues.update(queue)
        if not waiting_queues.count:
            of_lots = self.by_lock[queue.lock_path]
            del of_lots[queue.path]
            if not of_lots:
                del self.by_lock[queue.lock_path]
