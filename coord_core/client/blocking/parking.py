"""The blocking forms of the classes in `resources.parking`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from coord_core.client.arguments import Data, IntLike, ResourcePath, Seconds
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.blocking.subscription import Subscription
from coord_core.client.resources.consumer_group import Claim
from coord_core.client.resources.listed import ResultTuple
from coord_core.client.resources.parking import AsyncParkingLot, CalledNext, Parked, ParkingStatus, Piece, WaitingPiece
from coord_core.protocol.parking import GRACE_MS_DEFAULT, WAITING_MAX


class ParkingLot(Blocking[AsyncParkingLot]):
    """A parking lot: stores work that waits for a lock, and hands it out when it is free.

        lot = client.parking("/mail/lot")
        lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")
        with lot.consume() as pieces:
            for piece in pieces:
                print("start", piece.id, "for", piece.key)
                break

    So the work waits without using a thread, a worker or a connection. One process consumes
    the lot; it does not run the work but sends it to a worker, which takes the lock.

    Made by `Client.parking`.

    Raises:
        Unavailable, DiskFull, Busy: By every change: nothing was changed; try again.
        SessionExpired: By every change: the session was lost, and nothing was changed.
        OutcomeUnknown: By every change: it was sent, but not confirmed. Do it again: work
            that waits already is not stored twice.
        WrongType: The path belongs to a resource of another type.
        LimitExceeded: A message is too large, or too much work waits.
    """

    def park(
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
            lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice", timeout=600)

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
        return self._client.run(
            lambda: self._inner.park(
                key, id, message, lock=lock, permits=permits, timeout=timeout, max_waiting=max_waiting, grace=grace, replace=replace
            )
        )

    def unpark(self, key: str, id: str) -> str:
        """Remove parked work, such as a revoked task.

        Args:
            key: The key of the work.
            id: The id of the work.

        Returns:
            "waiting" if it was waiting; "called" if it was handed out, so that a consumer may
            have it; "" if there was none.
        """
        return self._client.run(lambda: self._inner.unpark(key, id))

    def call_next(self, key: str) -> CalledNext:
        """Hand out the next work of a key, without waiting for the one before, for operators.

        For work that will not take the lock any more; otherwise the next piece comes after
        `grace` seconds. Work that the consumer has not committed is not affected.

        Args:
            key: The key of the work.

        Returns:
            How many pieces are `missing`: not waited for any more; and how many were `called`
            instead: none if the lock is taken or nothing waits.
        """
        return self._client.run(lambda: self._inner.call_next(key))

    def waiting(self, key: str, limit: IntLike | None = None) -> ResultTuple[WaitingPiece]:
        """Return the work of a key that waits, the next piece first.

        Args:
            key: The key of the work.
            limit: Number of pieces to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.waiting(key, limit))

    def info(self, limit: IntLike = 100, after: str = "") -> ParkingStatus | None:
        """Return the state of the lot; None if it is empty and has no consumer.

        Args:
            limit: Number of keys to return, up to 1,000.
            after: Return keys that sort after this one.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.info(limit, after))

    def consume(self, *, commit: bool = True) -> Subscription[Piece]:
        """Iterate over work that is handed out, as the lot's one consumer.

            lot = client.parking("/mail/lot")
            lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")
            with lot.consume() as pieces:
                for piece in pieces:
                    print("start", piece.id, "for", piece.key)
                    break

        Waits until no other process consumes the lot, and continues after lost connections and
        sessions. Asking for the next piece marks the one before as processed. After a crash,
        pieces that were not committed are handed out again, with the same id.

        Args:
            commit: Commit processed pieces from time to time. False: call `commit` yourself.
        """
        return Subscription(self._client, self._inner.consume(commit=commit))

    def commit(self, offset: IntLike) -> int:
        """Record that all pieces before `offset` were processed; return the lot's offset.

        Args:
            offset: `offset` of the last processed piece, plus 1.

        Raises:
            NotHolder: This process is not the lot's consumer.
            InvalidRequest: Nothing was handed out at this offset yet.
        """
        return self._client.run(lambda: self._inner.commit(offset))

    def claim(self, *, takeover: bool = False) -> Claim | None:
        """Become the lot's one consumer until this process ends or calls `release`.

        `consume` does this by itself.

        Args:
            takeover: Replace the current consumer.

        Returns:
            The consumer's claim, with a `token` that rises with every new consumer, and the
            `committed` offset. None if another process is the consumer.
        """
        return self._client.run(lambda: self._inner.claim(takeover=takeover), lambda _: self._inner._undo_claim())

    def release(self) -> None:
        """Stop being the lot's consumer. Does nothing if this process is not."""
        self._client.run(self._inner.release)
