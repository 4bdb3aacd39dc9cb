"""A parking lot: work that waits, durably, for a lock, and is handed out when the lock is free: `AsyncParkingLot`.
`blocking.parking` has the blocking form.

A process that finds a lock taken parks its work and does something else. When the lock is free, the next piece of work of that
key is *called*: the lot's consumer gets it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from coord_core.client import arguments
from coord_core.client.arguments import Data, IntLike, ResourcePath, Seconds, check_bool, check_int, check_limit, text
from coord_core.client.core import Core
from coord_core.client.forms import undone_by
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.consumer_group import Claim, Position, Sharing, record_claim, release_of
from coord_core.client.resources.consuming import Consumer, Fetched
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.listed import ResultTuple, read_pages
from coord_core.client.runtime.driver import Driver, ReleaseOf
from coord_core.errors import NotHolder
from coord_core.protocol.base import Owner
from coord_core.protocol.parking import (
    GRACE_MS_DEFAULT,
    WAITING_MAX,
    CallNext,
    Delivery,
    Park,
    ParkedKey,
    ParkedList,
    ParkedListing,
    ParkingClaim,
    ParkingCommit,
    ParkingFetch,
    ParkingFetched,
    ParkingInfo,
    ParkingRelease,
    ParkingState,
    Unpark,
    Unparked,
)
from coord_core.protocol.parking import CalledNext as CalledNextResult
from coord_core.protocol.parking import Parked as ParkedResult
from coord_core.protocol.semaphores import PERMITS_MAX
from coord_core.protocol.topics import Claimed, Committed, TopicRecord
from coord_core.protocol.unions import Answer, Operation
from coord_core.types import TopicNumber

#: Number of parked messages per fetch. It is small, because a key's next message waits until the previous one is committed, and
#: fetched messages may be redelivered.
_FETCH_BATCH_SIZE = 16
#: Maximum number of queues of parked messages for which a client remembers that their consumers have ended.
DROPPED_MAX = 10_000


class Parked(NamedTuple):
    """The result of `ParkingLot.park`: the work is stored.

        lot = client.parking("/mail/lot")
        parked = lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")
        print(parked.position, "before it")

    Attributes:
        position: How many pieces of work with the same key are handed out before it.
        called: The lock is free: the work is handed out now.
        is_new: False if work with this id was waiting already.
    """

    position: int
    called: bool
    is_new: bool


class CalledNext(NamedTuple):
    """The result of `call_next`."""

    #: Number of delivered messages that had not acquired their lock, and that the queue no longer waits for.
    missing: int
    #: Number of parked messages that were delivered in place of the `missing` ones; 0 if the lock is held, or nothing is parked.
    called: int


@dataclass(frozen=True, slots=True)
class Piece:
    """A piece of parked work that is handed out, from `ParkingLot.consume`.

        lot = client.parking("/mail/lot")
        lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")
        with lot.consume() as pieces:
            piece = next(pieces)
            print(piece.key, piece.id, piece.message)

    Attributes:
        offset: Counts what was handed out in this lot; for `commit`.
        key: As parked.
        id: As parked.
        message: As parked.
        expired: Its `timeout` has passed. Do not run the work; tell whoever waits for its
            result.
        waited: Seconds since it was parked, by the cluster's clock.
        ticket: Rises with each piece of a key, in the order in which they were first
            parked.
    """

    offset: int
    key: str
    id: str
    message: bytes
    expired: bool
    waited: float
    ticket: int


class WaitingPiece(NamedTuple):
    """A piece that waits to be called."""

    id: str
    #: Seconds since the message was parked, and until it expires (None: never), by the cluster's clock.
    since: float
    expires_in: float | None


@dataclass(frozen=True, slots=True)
class ParkedKeyStatus:
    """A key of a lot."""

    key: str
    #: Path of the lock that the key's parked messages wait for, with the namespace.
    lock: str
    waiting: int
    #: Number of delivered messages that are still pending: the consumer has yet to commit them, or to acquire the lock.
    called: int
    #: Seconds since the oldest waiting message was parked.
    oldest: float
    #: For Celery's tasks: why the first one waits for `lock` (`ParkedKey.reason`). Empty for other work.
    reason: str = ""
    #: For Celery's tasks: how many are delivered, but cannot be sent because their queue in the broker is down.
    stalled: int = 0


@dataclass(frozen=True, slots=True)
class ParkingStatus:
    """The state of a parking lot, from `ParkingLot.info`.

        lot = client.parking("/mail/lot")
        lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")
        status = lot.info()
        print(status.pieces, "pieces,", [(key.key, key.waiting) for key in status.keys])

    Attributes:
        path: The path of the parking lot.
        pieces: Pieces of work that wait, or are handed out and not committed.
        bytes: Size of their messages.
        uncommitted: Handed out and not committed: what the consumer has still to process.
        consumer: The process that consumes the lot; None: nobody.
        keys_total: Number of keys.
        keys: The keys, sorted, as many as were asked for.
        stalled: The uncommitted tasks of Celery whose queue in the broker is down.
    """

    path: str
    pieces: int
    bytes: int
    uncommitted: int
    consumer: Owner | None
    keys_total: int
    keys: tuple[ParkedKeyStatus, ...]
    stalled: int = 0


@made_by("parking")
class AsyncParkingLot(Handle):
    """A parking lot: stores work that waits for a lock, and hands it out when it is free.

        lot = client.parking("/mail/lot")
        await lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")
        async with lot.consume() as pieces:
            async for piece in pieces:
                print("start", piece.id, "for", piece.key)
                break

    So the work waits without using a thread, a worker or a connection. One process consumes
    the lot; it does not run the work but sends it to a worker, which takes the lock.

    Made by `AsyncClient.parking`.

    Raises:
        Unavailable, DiskFull, Busy: By every change: nothing was changed; try again.
        SessionExpired: By every change: the session was lost, and nothing was changed.
        OutcomeUnknown: By every change: it was sent, but not confirmed. Do it again: work
            that waits already is not stored twice.
        WrongType: The path belongs to a resource of another type.
        LimitExceeded: A message is too large, or too much work waits.
    """

    def __init__(self, client: Core, path: str, owner: Owner) -> None:
        super().__init__(client, path)
        self._owner = owner
        self._key = self._full_path, ""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    # --- pieces ------------------------------------------------------------------------------------------------------------------

    async def park(
        self,
        key: str,
        id: str,
        message: Data,
        *,
        lock: ResourcePath,
        permits: IntLike = 1,
        timeout: Seconds | None = None,
        max_waiting: IntLike = WAITING_MAX,
        grace: Seconds = GRACE_MS_DEFAULT / 1000,
        replace: bool = False,
    ) -> Parked | None:
        """Store work until a lock is free, then hand it out to the lot's consumer.

            lot = client.parking("/mail/lot")
            await lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice", timeout=600)

        Work with the same key is handed out one piece at a time, in the order in which it was
        parked. If the lock is free, it is handed out at once. Parked work outlives the session
        that parked it.

        If work with this id waits already, it keeps its place. If it was handed out but found
        the lock taken again, park it again: it gets its old place.

        Args:
            key: All work with one key waits for the same lock.
            id: Identifies the work within its key.
            message: What the consumer needs to start the work; at most 256 KiB.
            lock: Path of the lock or semaphore. For a semaphore, as many pieces are handed out
                as there are permits.
            permits: How many permits the work takes from a semaphore.
            timeout: Seconds after which the work is handed out with `expired` set, although the
                lock is taken. None: never.
            max_waiting: Do not store the work if this many pieces of the key wait already.
            grace: Seconds to wait for work that was handed out to take the lock, before the
                next piece is handed out.
            replace: If work with this id waits already, replace its message.

        Returns:
            Its place in the queue, or None if it was not stored because of `max_waiting`.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        piece = (arguments.piece_key(key), arguments.piece_id(id), arguments.payload(message), self._client.full_path(lock, "lock"))
        times = (
            arguments.piece_timeout_ms(timeout),
            check_int("max_waiting", max_waiting, 1, WAITING_MAX),
            arguments.grace_ms(grace),
        )
        wanted = check_int("permits", permits, 1, PERMITS_MAX)
        result = await self._run_operation(Park(self._full_path, *piece, wanted, *times, check_bool("replace", replace)))
        return Parked(result.position, result.called, result.is_new) if isinstance(result, ParkedResult) else None

    async def unpark(self, key: str, id: str) -> str:
        """Remove parked work, such as a revoked task.

        Args:
            key: The key of the work.
            id: The id of the work.

        Returns:
            "waiting" if it was waiting; "called" if it was handed out, so that a consumer may
            have it; "" if there was none.
        """
        result: Unparked = await self._run_operation(Unpark(self._full_path, arguments.piece_key(key), arguments.piece_id(id)))
        return result.was

    async def call_next(self, key: str) -> CalledNext:
        """Hand out the next work of a key, without waiting for the one before, for operators.

        For work that will not take the lock any more; otherwise the next piece comes after
        `grace` seconds. Work that the consumer has not committed is not affected.

        Args:
            key: The key of the work.

        Returns:
            How many pieces are `missing`: not waited for any more; and how many were `called`
            instead: none if the lock is taken or nothing waits.
        """
        result: CalledNextResult = await self._run_operation(CallNext(self._full_path, arguments.piece_key(key)))
        return CalledNext(result.missing, result.called)

    async def waiting(self, key: str, limit: IntLike | None = None) -> ResultTuple[WaitingPiece]:
        """Return the work of a key that waits, the next piece first.

        Args:
            key: The key of the work.
            limit: Number of pieces to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        name = arguments.piece_key(key)

        async def fetch(count: int, skip: int) -> tuple[Sequence[WaitingPiece], int]:
            listing: ParkedListing = await self._client.driver().ask(ParkedList(self._full_path, name, count, skip))
            pieces = [
                WaitingPiece(each.id, each.since_ms / 1000, None if each.left_ms is None else each.left_ms / 1000)
                for each in listing.pieces
            ]
            return pieces, listing.total

        return await read_pages(fetch, limit)

    async def info(self, limit: IntLike = 100, after: str = "") -> ParkingStatus | None:
        """Return the state of the lot; None if it is empty and has no consumer.

        Args:
            limit: Number of keys to return, up to 1,000.
            after: Return keys that sort after this one.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        query = ParkingInfo(self._full_path, text("after", after), check_limit("limit", limit))
        state: ParkingState = await self._client.driver().ask(query)
        if not state.lot:
            return None
        counts = (state.pieces, state.bytes, state.uncommitted, state.consumer, state.keys_total)
        return ParkingStatus(self.path, *counts, tuple(map(_to_key_status, state.keys)), state.stalled)

    # --- consuming ---------------------------------------------------------------------------------------------------------------

    def consume(self, *, commit: bool = True) -> Consumer[Piece]:
        """Iterate over work that is handed out, as the lot's one consumer.

            lot = client.parking("/mail/lot")
            await lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")
            async with lot.consume() as pieces:
                async for piece in pieces:
                    print("start", piece.id, "for", piece.key)
                    break

        Waits until no other process consumes the lot, and continues after lost connections and
        sessions. Asking for the next piece marks the one before as processed. After a crash,
        pieces that were not committed are handed out again, with the same id.

        Args:
            commit: Commit processed pieces from time to time. False: call `commit` yourself.
        """
        own = AsyncParkingLot(self._client, self.path, self._owner)  # unlike this handle, it stays in this process
        return ParkingSource(own).consumer(commit=check_bool("commit", commit))

    async def commit(self, offset: IntLike) -> int:
        """Record that all pieces before `offset` were processed; return the lot's offset.

        Args:
            offset: `offset` of the last processed piece, plus 1.

        Raises:
            NotHolder: This process is not the lot's consumer.
            InvalidRequest: Nothing was handed out at this offset yet.
        """
        commit = ParkingCommit(self._full_path, check_int("offset", offset))
        try:
            result: Committed = await self._run_operation(commit)
        except NotHolder:
            # If the program has dropped the iterator of `consume`, this client is no longer the queue's consumer. Become the
            # consumer again briefly, to commit the delivered messages.
            if self._key not in self._client.dropped or await self.claim() is None:
                raise
            try:
                result = await self._run_operation(commit)
            finally:
                await self.release()
        return result.offset

    @undone_by("_undo_claim")
    async def claim(self, *, takeover: bool = False) -> Claim | None:
        """Become the lot's one consumer until this process ends or calls `release`.

        `consume` does this by itself.

        Args:
            takeover: Replace the current consumer.

        Returns:
            The consumer's claim, with a `token` that rises with every new consumer, and the
            `committed` offset. None if another process is the consumer.
        """
        self._follow_successor()
        operation = ParkingClaim(self._full_path, self._owner, check_bool("takeover", takeover))
        result = await self._run_operation(
            operation, release_of(self._client.claimed.get(self._key), ParkingRelease(self._full_path))
        )
        if not isinstance(result, Claimed):
            self._client.claimed.pop(self._key, None)
            return None
        record_claim(self._client.claimed, self._key, result)
        return Claim(result.token, result.committed)

    async def release(self) -> None:
        """Stop being the lot's consumer. Does nothing if this process is not."""
        self._client.claimed.pop(self._key, None)
        await self._run_operation(ParkingRelease(self._full_path))

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    async def _undo_claim(self) -> None:
        """Undo a claim. If this client was the consumer before, it still is."""
        own = self._client.claimed.get(self._key)
        if own is None or not own.is_repeated:
            await self.release()

    async def _stand_by(self) -> Position | None:
        """Become the lot's consumer if no other process is, and return its position (for the consumer).

        A claim writes a log entry, so this reads the state first.
        """
        state: ParkingState = await self._client.driver().ask(ParkingInfo(self._full_path, keys_max=0))
        if state.consumer is not None and self._key not in self._client.claimed:
            return None
        claim = await self.claim()
        return None if claim is None else Position(self._client.claimed[self._key].topic, claim.committed or 0)

    async def _fetch(self, start: int, count: int) -> ParkingFetched:
        """Fetch one batch of the pieces that were delivered and are not committed."""
        fetched: ParkingFetched = await self._client.driver().ask(ParkingFetch(self._full_path, start, count))
        return fetched

    def _driver(self) -> Driver:
        """Return the client's driver (for the consumer)."""
        return self._client.driver()

    def _record_consumers_ended(self) -> None:
        """Record that the last consumer of this client has released the lot."""
        if len(self._client.dropped) < DROPPED_MAX:
            self._client.dropped.add(self._key)

    async def _run_operation(self, operation: Operation, release: ReleaseOf | None = None) -> Any:
        return await self._client.driver().run(operation, self._full_path, release=release)


class ParkingSource:
    """A lot as its consumer sees it."""

    kind = "parking"
    is_group = True

    def __init__(self, lot: AsyncParkingLot) -> None:
        self._lot = lot
        self.full_path = lot._full_path
        self.sharing = lot._client.sharing.setdefault(lot._key, Sharing())
        self.batch_size = _FETCH_BATCH_SIZE

    def consumer(self, *, commit: bool) -> Consumer[Piece]:
        consumer = Consumer(self, "earliest", commit=commit)
        self._lot._client.consumers.add(consumer)
        return consumer

    def driver(self) -> Driver:
        return self._lot._driver()

    async def locate(self, start: int, ago_ms: int | None) -> Position:
        return Position(TopicNumber(0), 0)  # committed messages are deleted, so the queue is always read from the start

    async def claim(self, origin: Position) -> Position | None:
        return await self._lot._stand_by()

    async def release(self) -> None:
        await self._lot.release()
        self._lot._record_consumers_ended()

    async def commit(self, offset: int, missed: int) -> None:
        await self._lot.commit(offset)

    async def fetch(self, start: int) -> Fetched[Piece]:
        fetched = await self._lot._fetch(max(0, start), self.batch_size)
        return Fetched(fetched.lot, [(each.offset, _to_piece(each)) for each in fetched.deliveries], fetched.next, fetched.end)

    def message(self, number: int, record: TopicRecord) -> Piece:
        raise AssertionError("news of a lot come without the message")

    def position(self, state: Answer) -> tuple[int, int]:
        assert isinstance(state, ParkingState)
        return state.lot, state.end


def _to_piece(found: Delivery) -> Piece:
    return Piece(found.offset, found.key, found.id, found.message, found.expired, found.since_ms / 1000, found.ticket)


def _to_key_status(found: ParkedKey) -> ParkedKeyStatus:
    return ParkedKeyStatus(found.key, found.gate, found.waiting, found.called, found.oldest_ms / 1000, found.reason, found.stalled)
