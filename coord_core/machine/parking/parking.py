"""Parking lots: pieces of work that wait for a lock or a semaphore, and are called (delivered) when it has free capacity.

A waiting piece holds nothing.  A piece with several needs is a *job*: `admission` parks it, and `scheduler` calls it.

Rules (ADR 14):
- A piece waits only if its lock has no capacity for it, or if a called piece of the same key is about to acquire the lock.  The
  entry that frees capacity also calls the next piece: after its command, `locks_changed` checks the changed `awaited_locks`.
- A called piece keeps its place until its consumer has committed it and the lock was granted after the call.  If the lock is not
  granted after the commit, the piece keeps its place until its grace period ends.
- A called piece that is parked again gets its former position.  Its delivery is withdrawn if it is not committed.
- The consumer can leave a delivery *stalled*, and commit later ones.  Its piece keeps its place for as long as that takes.
- A piece doesn't belong to a session: it stays when the session that parked it ends.  Only the claim of the consumer ends.
- A lot exists as long as it has a piece or a consumer, and a key queue as long as it has a piece.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import msgspec

from coord_core import errors
from coord_core.machine.base import failures
from coord_core.machine.base.bounds import TURNS_ENDED_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf, WithoutHolders
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.versions import VERSION_SLICED
from coord_core.machine.locks.locks import Lock
from coord_core.machine.locks.semaphores import Semaphore
from coord_core.machine.parking.jobs import Job, JobQueue
from coord_core.machine.parking.key_queues import (
    KeyQueue,
    KeyQueueRow,
    Lot,
    LotRow,
    MessageSegment,
    Piece,
    lot_row,
    new_piece,
    queue_row,
    restored_queue,
    state,
)
from coord_core.machine.parking.parking_queries import (
    GROUP,
    StoredDelivery,
    check_fetch,
    check_full,
    check_park,
    check_same_lock,
    claim_of,
    info,
    is_handed_out,
    listed,
    listing,
    locate,
    scan,
    size_of,
)
from coord_core.machine.parking.parking_tables import ParkingTables
from coord_core.machine.parking.rooms import Rooms
from coord_core.machine.parking.scheduler import Scheduler
from coord_core.machine.parking.waiting_queues import affected_queues, has_capacity
from coord_core.machine.topics import consumer_groups
from coord_core.machine.topics.consumer_groups import ConsumerClaim, ConsumerGroups
from coord_core.protocol.jobs import RATE
from coord_core.protocol.locks import ListedLock
from coord_core.protocol.parking import (
    DELIVERIES_COMMITTED_MAX,
    DELIVERIES_SETTLED_MAX,
    PIECES_PURGED_MAX,
    CalledNext,
    CallNext,
    Park,
    Parked,
    ParkedList,
    ParkedListing,
    ParkedPage,
    ParkedScan,
    ParkingClaim,
    ParkingCommit,
    ParkingFetch,
    ParkingFetched,
    ParkingFull,
    ParkingInfo,
    ParkingRelease,
    ParkingSettle,
    ParkingState,
    PieceName,
    Purge,
    Purged,
    Unpark,
    Unparked,
)
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.topics import TopicClaim, TopicCommit, TopicRelease
from coord_core.protocol.unions import Result
from coord_core.types import RequestNumber

_DONE = Done()

_decode_lots = msgspec.msgpack.Decoder(list[LotRow]).decode
_decode_key_queues = msgspec.msgpack.Decoder(list[KeyQueueRow]).decode


class Parking:
    __slots__ = ("_consumer_groups", "_entry", "_logs", "_names", "_timers", "rooms", "scheduler", "tables")

    named = Lot

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._names = context.names
        self._timers = context.timers
        self._logs = context.logs
        self._consumer_groups = ConsumerGroups(context, Lot.kind)
        self.tables = ParkingTables(context)
        self.rooms = Rooms(context)
        self.scheduler = Scheduler(context, self.tables, self.rooms)
        context.entry.awaited_locks.watched = self.tables.by_lock

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {
            Park: self._park,
            Unpark: self._unpark,
            Purge: self._purge,
            CallNext: self._deliver_next_message,
            ParkingClaim: self._register_consumer,
            ParkingCommit: self._commit_deliveries,
            ParkingSettle: self._settle,
            ParkingRelease: self._release_consumer,
        }

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {ParkingInfo: self._query_info, ParkedList: self._query_list, ParkingFetch: self._fetch, ParkedScan: self._fetch}

    @property
    def watched(self) -> Mapping[str, StateOf]:
        return {Lot.kind: self._current_state, self._consumer_groups.stream_kind: self._current_state}

    # --- pieces ------------------------------------------------------------------------------------------------------------------

    def _park(self, attachment: Attachment, request: RequestNumber, operation: Park) -> Result:
        failure = check_park(operation) or self._check_awaited_lock(operation.gate)
        if failure is not None:
            return failure
        lot = self._names.find(operation.path, Lot)
        if isinstance(lot, Failed):
            return lot
        queue = None if lot is None else lot.queues.get(operation.key)
        piece = None if queue is None else queue.pieces.get(operation.id)
        failure = check_same_lock(queue, operation)
        if failure is not None:
            return failure
        if lot is not None and queue is not None and piece is not None and piece.delivery is None:
            return self._update_parked_message(lot, queue, piece, operation)
        refusal: Failed | ParkingFull | None = check_full(queue, operation) or self.tables.check_capacity(
            lot, size_of(operation.id, operation.message)
        )
        if refusal is not None:
            return refusal
        found = self.tables.get_or_create(lot, queue, operation)
        if isinstance(found, Failed):
            return found
        lot, queue = found
        if piece is not None:
            self._remove_message(lot, queue, piece)
        return self._add_parked_message(lot, queue, operation)

    def _add_parked_message(self, lot: Lot, queue: KeyQueue, operation: Park) -> Parked:
        entry = self._entry
        piece = new_piece(operation, queue.positions.pop(operation.id, entry.index), entry.time_ms)
        self.tables.store_message(lot, piece, operation.message)
        queue.pieces[piece.id] = piece
        queue.enqueue(piece)
        self._set_timeout(queue, piece, operation.wait_ms)
        self._deliver_messages(lot, queue)
        called = piece.delivery is not None
        return Parked(0 if called else queue.ahead_of(piece), called, is_new=True)

    def _update_parked_message(self, lot: Lot, queue: KeyQueue, piece: Piece, operation: Park) -> Result:
        if operation.replace:
            refusal = self.tables.check_capacity(lot, max(0, size_of(operation.id, operation.message) - piece.size), pieces=0)
            if refusal is not None:
                return refusal
            self._names.get_for_update(queue.name)
            self.tables.release_message(lot, piece)
            self.tables.store_message(lot, piece, operation.message)
            self._cancel_timer(piece)
            self._set_timeout(queue, piece, operation.wait_ms)
            piece.grace_ms = operation.grace_ms
        return Parked(queue.ahead_of(piece), called=False, is_new=False)

    def _unpark(self, attachment: Attachment, request: RequestNumber, operation: Unpark) -> Result:
        lot = self._names.find(operation.path, Lot)
        if isinstance(lot, Failed):
            return lot
        queue = None if lot is None else lot.queues.get(operation.key)
        piece = None if queue is None else queue.pieces.get(operation.id)
        if lot is None or queue is None or piece is None:
            return Unparked("")
        has_turn = piece.id in queue.called
        if has_turn and isinstance(piece, Job):
            self.scheduler.came_back(piece)
        self.remove(lot, queue, piece)
        self.go_on(lot, queue, probes=has_turn)
        self.tables.drop_if_empty(operation.path, lot)
        return Unparked("waiting" if piece.delivery is None else "called")

    def _purge(self, attachment: Attachment, request: RequestNumber, operation: Purge) -> Result:
        if len(operation.pieces) > PIECES_PURGED_MAX:
            return failures.over_limit("pieces of a purge", PIECES_PURGED_MAX, len(operation.pieces))
        lot = self._names.find(operation.path, Lot)
        if isinstance(lot, Failed):
            return lot
        if lot is None:
            return Purged((False,) * len(operation.pieces))
        removed = []
        for name in operation.pieces:
            removed.append(self._purge_piece(lot, name))
            if self._entry.work_left <= 0:
                break
        self.tables.drop_if_empty(operation.path, lot)
        return Purged(tuple(removed))

    def _purge_piece(self, lot: Lot, name: PieceName) -> bool:
        queue = lot.queues.get(name.key)
        if queue is None or name.id not in queue.pieces:
            return False
        piece = queue.pieces[name.id]
        if piece.position != name.ticket or is_handed_out(lot, piece):
            return False
        has_turn = piece.id in queue.called
        self.remove(lot, queue, piece)
        self.go_on(lot, queue, probes=has_turn)
        return True

    def remove(self, lot: Lot, queue: KeyQueue, piece: Piece) -> None:
        """Remove a piece or a job for good.  Call `go_on` afterwards."""
        self._names.get_for_update(queue.name)
        if isinstance(piece, Job):
            self.scheduler.remove(piece)
        else:
            self._remove_message(lot, queue, piece)
            queue.positions.pop(piece.id, None)

    def go_on(self, lot: Lot, queue: KeyQueue, *, probes: bool) -> None:
        """Let a queue go on after it has changed.  `probes`: see `Scheduler.advance`."""
        if isinstance(queue, JobQueue):
            self.scheduler.advance(queue, probes=probes)
        else:
            self._deliver_messages(lot, queue)

    def _deliver_next_message(self, attachment: Attachment, request: RequestNumber, operation: CallNext) -> Result:
        lot = self._names.find(operation.path, Lot)
        if isinstance(lot, Failed):
            return lot
        queue = None if lot is None else lot.queues.get(operation.key)
        if lot is None or queue is None:
            return CalledNext(0, 0)
        self._names.get_for_update(queue.name)
        missing, before = [piece for piece in queue.called.values() if piece.committed], lot.end
        if isinstance(queue, JobQueue):
            missing = sorted(missing, key=attrgetter("delivery"))[:TURNS_ENDED_MAX]
            for piece in missing:
                self.remove(lot, queue, piece)
            self.scheduler.advance(queue, probes=True)
            self.tables.drop_if_empty(operation.path, lot)
            self.locks_changed()
        else:
            for piece in missing:
                self._cancel_timer(piece)
                self._forget_message(queue, piece)
            self._deliver_or_drop(lot, queue)
        return CalledNext(len(missing), lot.end - before)

    # --- the consumer ------------------------------------------------------------------------------------------------------------

    def _register_consumer(self, attachment: Attachment, request: RequestNumber, operation: ParkingClaim) -> Result:
        failure = failures.check_owner(operation.owner)
        if failure is not None:
            return failure
        lot = self._names.find(operation.path, Lot)
        if lot is None:
            lot = self.tables.create(operation.path)
        if isinstance(lot, Failed):
            return lot
        claim = TopicClaim(operation.path, GROUP, operation.owner, operation.takeover)
        return self._consumer_groups.claim(attachment, request, lot, claim)

    def _find_consumed(self, attachment: Attachment, path: str) -> Lot | Failed:
        """Return the lot, if this attachment is its consumer."""
        lot = self._names.find(path, Lot)
        if isinstance(lot, Failed):
            return lot
        claim = None if lot is None else claim_of(lot)
        if lot is None or claim is None or claim.attachment is not attachment:
            return failures.refuse(errors.NotHolder, f"this process is not the consumer of {path}", path=path)
        return lot

    def _commit_deliveries(self, attachment: Attachment, request: RequestNumber, operation: ParkingCommit) -> Result:
        lot = self._find_consumed(attachment, operation.path)
        if isinstance(lot, Failed):
            return lot
        count = bisect_left(lot.offsets, operation.offset)
        if count > DELIVERIES_COMMITTED_MAX:
            return failures.invalid(
                "offset", f"covers {count} deliveries, at most {DELIVERIES_COMMITTED_MAX} are committed at once"
            )
        committed = self._consumer_groups.commit(attachment, lot, TopicCommit(operation.path, GROUP, operation.offset))
        if not isinstance(committed, Failed):
            done = lot.offsets[:count]
            del lot.offsets[:count]
            self._commit_offsets(lot, done)
        return committed

    def _settle(self, attachment: Attachment, request: RequestNumber, operation: ParkingSettle) -> Result:
        count = len(operation.done) + len(operation.stalled)
        if count > DELIVERIES_SETTLED_MAX:
            return failures.over_limit("deliveries to settle", DELIVERIES_SETTLED_MAX, count)
        lot = self._find_consumed(attachment, operation.path)
        if isinstance(lot, Failed):
            return lot

        for offset in operation.stalled:
            if offset in lot.deliveries:
                self._stall_delivery(lot, offset)
        done = sorted({offset for offset in operation.done if offset in lot.deliveries})
        for offset in done:
            del lot.offsets[bisect_left(lot.offsets, offset)]
        self._commit_offsets(lot, done)
        return _DONE

    def _stall_delivery(self, lot: Lot, offset: int) -> None:
        queue, piece = lot.deliveries[offset]
        self._names.get_for_update(queue.name)
        if isinstance(piece, Job):
            self._names.will_change(piece.name, piece)
            self.scheduler.stalled(piece)
        lot.stall(queue, piece)

    def _commit_offsets(self, lot: Lot, offsets: list[int]) -> None:
        """Commit the deliveries whose offsets the caller has removed from `lot.offsets`."""
        for queue in dict.fromkeys([self._commit_delivery(lot, offset) for offset in offsets]):
            if not isinstance(queue, JobQueue):
                self._deliver_messages(lot, queue)

    def _release_consumer(self, attachment: Attachment, request: RequestNumber, operation: ParkingRelease) -> Result:
        lot = self._names.find(operation.path, Lot)
        if isinstance(lot, Failed):
            return lot
        if lot is not None:
            self._consumer_groups.release(attachment, lot, TopicRelease(operation.path, GROUP))
            self.tables.drop_if_empty(operation.path, lot)
        return _DONE

    def _commit_delivery(self, lot: Lot, offset: int) -> KeyQueue:
        queue, piece = lot.deliveries[offset]
        self._names.get_for_update(queue.name)
        if isinstance(piece, Job):
            self._names.will_change(piece.name, piece)
        lot.pop_delivery(offset)
        self.tables.release_message(lot, piece)
        if isinstance(piece, Job):
            self.scheduler.committed(piece)
            return queue
        piece.committed = True
        if piece.expired or piece.granted:
            self._forget_message(queue, piece)
        else:
            piece.timer = self._timers.set(self._entry.time_ms + piece.grace_ms, partial(self._on_grace_end, queue, piece))
        return queue

    # --- delivery -----------------------------------------------------------------------------------------------------------------

    def locks_changed(self) -> None:
        """At the end of an entry: call the next pieces for locks that were granted, or that may have free capacity."""
        awaited_locks = self._entry.awaited_locks
        while awaited_locks.changed:
            for lock, grants in awaited_locks.take().items():
                waiting_queues = self.tables.by_lock.get(lock, {}).values()
                # One log entry may make only a limited number of changes, and delivering a parked message counts as two.  Messages
                # beyond the limit are delivered later, because the lock is checked again when the delivered messages are removed.
                limit = max(1, self._entry.work_left // 2) if self._entry.version >= VERSION_SLICED else None
                for queue in affected_queues(self._names.look_up(lock), waiting_queues, grants, limit):
                    lot = self.tables.lot_for_update(queue)
                    self._count_grants(queue, grants)
                    self._deliver_or_drop(lot, queue)
                self.scheduler.serve(lock)

    def _count_grants(self, queue: KeyQueue, grants: int) -> None:
        """Count grants of the lock for the pieces that were called first."""
        for piece in queue.grant_first(grants):
            if piece.committed:
                self._cancel_timer(piece)
                self._forget_message(queue, piece)

    def _deliver_messages(self, lot: Lot, queue: KeyQueue) -> None:
        """Call as many pieces as the lock has capacity for; remove an empty queue."""
        if queue.waiting:
            before, lock = lot.end, self._names.look_up(queue.lock_path)
            while queue.waiting and has_capacity(lock, len(queue.called), queue.permits) and self._may_deliver(queue):
                self._entry.effects.work += 1
                piece = queue.waiting.pop(0)
                self._cancel_timer(piece)
                queue.called[piece.id] = piece
                queue.remember(piece)
                lot.deliver(queue, piece)
            if lot.end != before:
                self.tables.notify_subscribers(lot, queue.path)
        if queue.pieces:
            self.tables.waiting_queues(queue).update(queue)
        else:
            self.tables.remove_queue(lot, queue)

    def _may_deliver(self, queue: KeyQueue) -> bool:
        """Whether the limits of the entry and of the lock allow one more call."""
        if self._entry.version < VERSION_SLICED:
            return True
        return (self._entry.work_left > 0 or not queue.called) and not self.tables.waiting_queues(queue).is_full

    def _deliver_or_drop(self, lot: Lot, queue: KeyQueue) -> None:
        self._deliver_messages(lot, queue)
        self.tables.drop_if_empty(queue.path, lot)

    def _on_grace_end(self, queue: KeyQueue, piece: Piece) -> None:
        lot = self.tables.lot_for_update(queue)
        piece.timer = None
        self._forget_message(queue, piece)
        self._deliver_or_drop(lot, queue)

    def _on_wait_timeout(self, queue: KeyQueue, piece: Piece) -> None:
        lot = self.tables.lot_for_update(queue)
        piece.timer = None
        del queue.waiting[queue.ahead_of(piece)]
        piece.expired = True
        self.tables.waiting_queues(queue).update(queue)
        self.tables.deliver(lot, queue, piece)

    def _forget_message(self, queue: KeyQueue, piece: Piece) -> None:
        """Remove a piece whose message is deleted."""
        del queue.pieces[piece.id]
        if queue.called.pop(piece.id, None) is None:
            return
        queue.granted -= piece.granted
        if self._entry.version >= VERSION_SLICED:
            self._entry.awaited_locks.may_have_capacity(queue.lock_path)

    def _remove_message(self, lot: Lot, queue: KeyQueue, piece: Piece) -> None:
        """Remove a piece in any state, with its message."""
        self._cancel_timer(piece)
        if piece.delivery is None:
            del queue.waiting[queue.ahead_of(piece)]
        elif not piece.committed:
            lot.withdraw(piece)
        if not piece.committed:
            self.tables.release_message(lot, piece)
        self._forget_message(queue, piece)

    def _set_timeout(self, queue: KeyQueue, piece: Piece, wait_ms: int | None) -> None:
        if wait_ms is not None:
            piece.timer = self._timers.set(self._entry.time_ms + wait_ms, partial(self._on_wait_timeout, queue, piece))

    def _cancel_timer(self, piece: Piece) -> None:
        if piece.timer is not None:
            self._timers.cancel(piece.timer)
            piece.timer = None

    # --- checks ------------------------------------------------------------------------------------------------------------------

    def _check_awaited_lock(self, path: str) -> Failed | None:
        lock = self._names.look_up(path)
        if lock is None or isinstance(lock, Lock | Semaphore):
            return failures.check_path(path)
        return failures.wrong_type(path, lock.kind)

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        """End the claims of the attachments.  The pieces that they parked stay."""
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
        """End the claims: they belong to the process.  Its commits and the pieces that it parked stay."""
        self.attachments_ended([attachment], answer)

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        """End a claim.  A parked piece stays until it is unparked."""
        for claim in self._consumer_groups.of_attachment(attachment):
            if claim.request == request:
                attachment.window.settle(request, answer)
                self._end_claim(claim)
                return True
        return False

    def _end_claim(self, claim: ConsumerClaim) -> None:
        lot = self._names.get_for_update(claim.path)
        assert type(lot) is Lot, "a claim's lot exists as long as the claim"
        self._consumer_groups.end(lot, claim)
        self.tables.drop_if_empty(claim.path, lot)

    def holdings(self, attachment: Attachment) -> int:
        return len(self._consumer_groups.of_attachment(attachment))

    def state(self) -> list[Any]:
        return [state(self.row(path, lot)[0]) for path, lot in self._names.of_type(Lot)]

    def row(self, path: str, lot: Lot) -> tuple[LotRow, int]:
        return lot_row(path, lot, consumer_groups.rows(lot))

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[LotRow] = decode(_decode_lots, rows)
        for row in found:
            lot = self.tables.restored(row.path)
            lot.number, lot.end = row.number, row.end
            for number, *numbers in row.segments:
                lot.segments[number] = self._logs[number] = MessageSegment(number, *numbers)
            for group in row.groups:
                self._consumer_groups.restore(row.path, lot, group)
            self._names.restore(row.path, lot)
        return len(found)

    def restore_queues(self, rows: msgspec.Raw) -> int:
        found: list[KeyQueueRow] = decode(_decode_key_queues, rows)
        for row in found:
            queue, lot = restored_queue(row), self.tables.restored(row.path)
            for piece, each in zip(queue.pieces.values(), row.pieces, strict=True):
                if each.timer is not None:
                    on_due: Callable[[KeyQueue, Piece], None] = (
                        self._on_wait_timeout if piece.delivery is None else self._on_grace_end
                    )
                    piece.timer = self._timers.restore(each.timer, partial(on_due, queue, piece))
                self.tables.restore_message(lot, queue, piece)
            lot.add(queue)
            self.tables.add_waiting(queue)
            self._names.restore(queue.name, queue)
        return len(found)

    # --- queries -----------------------------------------------------------------------------------------------------------------

    def listed(self, path: str, lot: Lot) -> ListedLock:
        return listed(path, lot, self._entry)

    @property
    def lots(self) -> Mapping[str, Lot]:
        """All lots, by path.  Read-only."""
        return self.tables.by_path

    def queues(self) -> list[tuple[str, KeyQueue]]:
        """Return all key queues with their names, in order of names."""
        return self._names.of_type(KeyQueue)

    def awaited_by(self, queue: KeyQueue) -> tuple[str, str]:
        """Return why the first piece of a queue waits (`ParkedKey.reason`), and for which path."""
        if not isinstance(queue, JobQueue):
            return "", queue.lock_path
        job = queue.first
        if job is None:
            return "turn", queue.lock_path
        if path := self.rooms.find_pause(job.terms.needs):
            return "paused", path
        needs, progress = job.terms.needs, job.progress
        awaited = [need for need in needs if need.path == progress.room] or [needs[index] for index in progress.contested]
        for need in awaited:
            if need.kind == RATE and self.scheduler.wait_ms(need) != 0:
                return "rate", need.path
            if need.kind != RATE and self.rooms.free(need) < need.amount:
                return "full", need.path
        return "route" if self.rooms.is_slow(job.route) else "turn", awaited[0].path if awaited else queue.lock_path

    def locate(self, query: ParkingFetch | ParkedScan) -> tuple[ParkingFetched | ParkedPage, list[StoredDelivery]] | Failed:
        """Return the answer to a fetch without its deliveries, and the deliveries without their messages."""
        if isinstance(query, ParkedScan):
            lot = self._names.find(query.path, Lot)
            return lot if isinstance(lot, Failed) else scan(lot, query.start, self._entry)
        lot = check_fetch(query) or self._names.find(query.path, Lot)
        return lot if isinstance(lot, Failed) else locate(lot, query, self._entry)

    def _fetch(self, query: ParkingFetch | ParkedScan) -> ParkingFetched | ParkedPage | Failed:
        found = self.locate(query)
        return found if isinstance(found, Failed) else found[0]

    def _current_state(self, path: str) -> ParkingState | Failed:
        return self._query_info(ParkingInfo(path, keys_max=0))

    def _query_info(self, query: ParkingInfo) -> ParkingState | Failed:
        lot = self._names.find(query.path, Lot)
        return lot if isinstance(lot, Failed) else info(lot, query, self._entry, self.awaited_by)

    def _query_list(self, query: ParkedList) -> ParkedListing | Failed:
        lot = self._names.find(query.path, Lot)
        return lot if isinstance(lot, Failed) else listing(lot, query, self._entry)


class KeyQueues(WithoutHolders):
    """Makes each key queue a resource of its own, so that a snapshot can write them one at a time.  They have no operations."""

    __slots__ = ("_parking",)

    named = KeyQueue
    operations: Mapping[type[Any], OperationHandler] = {}
    queries: Mapping[type[Any], QueryHandler] = {}
    watched: Mapping[str, StateOf] = {}

    def __init__(self, parking: Parking) -> None:
        self._parking = parking

    def state(self) -> list[Any]:
        return [state(queue_row(queue)[0]) for _, queue in self._parking.queues()]

    def row(self, path: str, queue: KeyQueue) -> tuple[KeyQueueRow, int]:
        return queue_row(queue)

    def restore(self, rows: msgspec.Raw) -> int:
        return self._parking.restore_queues(rows)
