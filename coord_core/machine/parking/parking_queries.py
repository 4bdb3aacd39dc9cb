"""Answers queries about parking lots, and checks requests to park.  Changes nothing."""

from bisect import bisect_left
from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import PIECES_PER_LOT_MAX
from coord_core.machine.base.entry import CurrentEntry
from coord_core.machine.parking.jobs import Job
from coord_core.machine.parking.key_queues import KeyQueue, Lot, Piece
from coord_core.machine.topics.consumer_groups import ConsumerClaim
from coord_core.protocol.locks import ListedLock, LockParty
from coord_core.protocol.parking import (
    DELIVERIES_FETCHED_MAX,
    GRACE_MS_MAX,
    MESSAGE_BYTES_MAX,
    PIECE_ID_BYTES_MAX,
    PIECE_KEY_BYTES_MAX,
    PIECES_NAMED_MAX,
    WAITING_MAX,
    Delivery,
    Park,
    ParkedKey,
    ParkedList,
    ParkedListing,
    ParkedPage,
    ParkingFetch,
    ParkingFetched,
    ParkingFull,
    ParkingInfo,
    ParkingState,
    ScanCursor,
    WaitingPiece,
)
from coord_core.protocol.results import Failed
from coord_core.protocol.semaphores import PERMITS_MAX
from coord_core.protocol.topics import FETCH_BYTES_MAX, RECORD_BYTES
from coord_core.types import FencingToken, TopicNumber

#: The name of the only consumer group that reads parked messages.
GROUP = "consumer"


class StoredDelivery(NamedTuple):
    """A delivery without its message, and where the message is stored."""

    delivery: Delivery
    segment: TopicNumber
    offset: int


# --- answers ---------------------------------------------------------------------------------------------------------------------


def locate(lot: Lot | None, query: ParkingFetch, entry: CurrentEntry) -> tuple[ParkingFetched, list[StoredDelivery]]:
    """Return the answer to a fetch without its deliveries, and the deliveries without their messages."""
    if lot is None:
        return ParkingFetched(TopicNumber(0), (), 0, 0), []
    begin, found, size = bisect_left(lot.offsets, query.start), list[StoredDelivery](), 0
    for offset in lot.offsets[begin : begin + query.deliveries_max]:
        queue, piece = lot.deliveries[offset]
        size += piece.size
        if found and size > query.bytes_max:
            break
        found.append(_locate_delivery(offset, queue, piece, entry))
    is_all = begin + len(found) == len(lot.offsets)
    return ParkingFetched(lot.number, (), lot.end if is_all else found[-1].delivery.offset + 1, lot.end), found


def scan(lot: Lot | None, start: ScanCursor, entry: CurrentEntry) -> tuple[ParkedPage, list[StoredDelivery]]:
    """Return a page without its pieces, and the pieces without their messages.  It has the bounds of a fetch."""
    if lot is None:
        return ParkedPage((), None), []
    found, size = list[StoredDelivery](), 0
    for keys_seen, (key,) in enumerate(lot.keys.since((start.key,))):
        if keys_seen == PIECES_NAMED_MAX:
            return ParkedPage((), ScanCursor(key)), found
        queue = lot.queues[key]
        first = bisect_left(queue.waiting, start.order, key=_order_of) if key == start.key else 0
        for piece in queue.waiting[first : first + DELIVERIES_FETCHED_MAX + 1]:
            size += piece.size
            is_full = len(found) == DELIVERIES_FETCHED_MAX or size > FETCH_BYTES_MAX
            if found and is_full:
                return ParkedPage((), ScanCursor(key, _order_of(piece))), found
            found.append(_locate_delivery(len(found), queue, piece, entry))
    return ParkedPage((), None), found


def _order_of(piece: Piece) -> tuple[int, int]:
    """Return the sort key of a piece in its queue.  Only jobs can have equal positions."""
    return piece.position, piece.number if isinstance(piece, Job) else 0


def _locate_delivery(offset: int, queue: KeyQueue, piece: Piece, entry: CurrentEntry) -> StoredDelivery:
    delivery = Delivery(offset, queue.key, piece.id, b"", piece.expired, entry.age_ms(piece.since_ms), piece.position)
    return StoredDelivery(delivery, piece.segment, piece.offset)


def listed(path: str, lot: Lot, entry: CurrentEntry) -> ListedLock:
    claim = claim_of(lot)
    consumer = None
    if claim is not None:
        attachment = claim.attachment
        since_ms, token = entry.age_ms(claim.since_ms), FencingToken(claim.token)
        consumer = LockParty(attachment.session, attachment.number, claim.owner, since_ms, token)
    return ListedLock(path, Lot.kind, PIECES_PER_LOT_MAX, lot.pieces, consumer, lot.pieces - len(lot.offsets))


def info(
    lot: Lot | None, query: ParkingInfo, entry: CurrentEntry, awaited_by: Callable[[KeyQueue], tuple[str, str]]
) -> ParkingState:
    if lot is None:
        return ParkingState(TopicNumber(0), 0, 0, 0, 0, 0, ())
    limit = max(0, min(query.keys_max, PIECES_NAMED_MAX))
    next_key = f"{query.after}\0"  # Appending a NUL character gives the smallest string that is greater than `after`.
    keys = tuple(
        _describe_key(lot.queues[key], entry, *awaited_by(lot.queues[key])) for (key,) in islice(lot.keys.since((next_key,)), limit)
    )
    claim = claim_of(lot)
    owner = None if claim is None else claim.owner
    return ParkingState(lot.number, lot.pieces, lot.bytes, len(lot.offsets), lot.end, len(lot.queues), keys, owner, lot.stalled)


def _describe_key(queue: KeyQueue, entry: CurrentEntry, reason: str, path: str) -> ParkedKey:
    oldest_ms = entry.age_ms(queue.waiting[0].since_ms) if queue.waiting else 0
    counts = (len(queue.waiting), len(queue.called))
    first = queue.waiting[0] if queue.waiting else None
    if isinstance(first, Job):
        return ParkedKey(queue.key, path, *counts, oldest_ms, reason, queue.stalled, first.title, first.terms.ordered)
    return ParkedKey(queue.key, path, *counts, oldest_ms, reason, queue.stalled)


def listing(lot: Lot | None, query: ParkedList, entry: CurrentEntry) -> ParkedListing:
    queue = None if lot is None else lot.queues.get(query.key)
    if queue is None:
        return ParkedListing((), 0)
    limit = max(0, min(query.pieces_max, PIECES_NAMED_MAX))
    start = max(0, query.skip)
    pieces = queue.waiting[start : start + limit]
    return ParkedListing(tuple(_describe_waiting_message(piece, entry) for piece in pieces), len(queue.waiting))


def _describe_waiting_message(piece: Piece, entry: CurrentEntry) -> WaitingPiece:
    left_ms = None if piece.timer is None else piece.timer.deadline_ms - entry.time_ms
    title = piece.title if isinstance(piece, Job) else ""
    return WaitingPiece(piece.id, entry.age_ms(piece.since_ms), left_ms, title)


# --- properties ------------------------------------------------------------------------------------------------------------------


def claim_of(lot: Lot) -> ConsumerClaim | None:
    """Return the claim of the lot's consumer."""
    group = lot.groups.get(GROUP)
    return None if group is None else group.claim


def is_handed_out(lot: Lot, piece: Piece) -> bool:
    """Return whether a consumer has processed a piece, or may be doing that now."""
    if piece.delivery is None or piece.stalled:
        return False
    return piece.committed or claim_of(lot) is not None


def size_of(id: str, message: bytes) -> int:
    """Return the size of a message, as counted against the limits."""
    return len(message) + len(id.encode()) + RECORD_BYTES


# --- checks ----------------------------------------------------------------------------------------------------------------------


def check_park(operation: Park) -> Failed | None:
    return check_names(operation.key, operation.id) or check_message(
        operation.message,
        operation.wait_ms,
        ("permits", operation.permits, PERMITS_MAX),
        ("waiting_max", operation.waiting_max, WAITING_MAX),
        ("grace_ms", operation.grace_ms, GRACE_MS_MAX),
    )


def check_names(key: str, id: str) -> Failed | None:
    for field, text, limit in (("key", key, PIECE_KEY_BYTES_MAX), ("id", id, PIECE_ID_BYTES_MAX)):
        if not 1 <= failures.utf8_length(text) <= limit:
            return failures.invalid(field, f"must be 1 to {limit} bytes of UTF-8")
    return None


def check_message(message: bytes, wait_ms: int | None, *numbers: tuple[str, int, int]) -> Failed | None:
    """`numbers`: other fields, each with its name, its value and its maximum."""
    if len(message) > MESSAGE_BYTES_MAX:
        return failures.over_limit("bytes of a message", MESSAGE_BYTES_MAX, len(message))
    for field, number, limit in numbers:
        if not 1 <= number <= limit:
            return failures.invalid(field, f"must be between 1 and {limit}")
    return None if wait_ms is None else failures.check_duration("wait_ms", wait_ms, 1)


def check_same_lock(queue: KeyQueue | None, operation: Park) -> Failed | None:
    if queue is None or (queue.lock_path, queue.permits) == (operation.gate, operation.permits):
        return None
    if type(queue) is not KeyQueue:
        return failures.invalid("key", "has jobs that wait for several needs")
    return failures.invalid("gate", f"the pieces of this key wait for {queue.lock_path}, {queue.permits} of it each")


def check_full(queue: KeyQueue | None, operation: Park) -> ParkingFull | None:
    if queue is None or len(queue.waiting) < operation.waiting_max or operation.id in queue.positions:
        return None
    return ParkingFull(len(queue.waiting))


def check_fetch(query: ParkingFetch) -> Failed | None:
    if query.start < 0:
        return failures.invalid("start", "must be an offset")
    if not 1 <= query.deliveries_max <= DELIVERIES_FETCHED_MAX:
        return failures.invalid("deliveries_max", f"must be between 1 and {DELIVERIES_FETCHED_MAX}")
    if not 1 <= query.bytes_max <= FETCH_BYTES_MAX:
        return failures.invalid("bytes_max", f"must be between 1 and {FETCH_BYTES_MAX}")
    return None
