"""tooz's lock as a lock of coord, or as a read-write lock while it is shared.

Both have the same path. A path belongs to one kind of resource for as long as somebody holds it, so a lock excludes readers, and
readers exclude a lock. A lock that nobody shares costs no more than one of coord.
"""

import math
import time
from contextlib import suppress

from tooz import locking, utils

from coord_core import Client, DistributedLock, ReadWriteHandle, errors
from coord_tooz.errors import translating_errors
from coord_tooz.names import lock_path

type Holder = DistributedLock | ReadWriteHandle

#: The kinds of resource that a tooz lock can be.  Waiting for a path of any other kind is pointless.
_LOCK_KINDS = ("lock", "read-write lock")

#: Backoff between attempts to share a lock that other would-be sharers hold exclusively for a moment.
_BACKOFF_S = tuple(0.01 * 2**attempt for attempt in range(8))


class CoordLock(locking.Lock):
    """A lock that one holder has at a time, in order of arrival, or that several share.

    The holder is this object, not a thread: `acquire` waits, or returns False, while this object or another holds the lock.
    """

    def __init__(self, name: bytes, client: Client) -> None:
        super().__init__(name)
        self._client = client
        self._path = lock_path(name)
        # The coord lock handles that hold this lock; several only while it is shared.  Each `acquire` creates its own handle,
        # because a handle is a single holder, and several threads may use this object.
        self._holders: list[Holder] = []

    @property
    def acquired(self) -> bool:
        """Whether this process may assume that this object holds the lock. Sends nothing."""
        return any(holder.is_held_locally() for holder in self._holders)

    @property
    def token(self) -> int | None:
        """The fencing token, higher than that of every earlier holder; None if this object does not hold the lock."""
        return next((holder.token for holder in reversed(self._holders)), None)

    def acquire(self, blocking: bool | float = True, shared: bool = False, timeout: float | None = None) -> bool:
        """Take the lock; return False if that was not possible in time.

        Args:
            blocking: False does not wait. A number is a `timeout`.
            shared: Others may share the lock meanwhile, but nobody has it alone.
            timeout: Seconds to wait; None waits without limit.

        Raises:
            ToozError: A program uses the lock's path for another kind of resource, such as a value.
        """
        waits, limit = utils.convert_blocking(blocking, timeout)
        deadline = time.monotonic() + (math.inf if limit is None else limit)
        take = self._acquire_shared if shared else self._acquire_exclusive
        with translating_errors():
            while True:
                left = max(0.0, deadline - time.monotonic()) if waits else 0.0
                try:
                    holder = take(None if left == math.inf else left)
                    break
                except errors.WrongType as error:
                    if error.details.get("type") not in _LOCK_KINDS:
                        raise
                    if left == 0:  # The lock has switched between shared and exclusive.  Retry unless the timeout has expired.
                        return False
        if holder is None:
            return False
        if not shared:
            self._holders.clear()  # Any earlier handles have lost the lock.
        self._holders.append(holder)
        return True

    def _acquire_exclusive(self, wait_s: float | None) -> Holder | None:
        lock = self._client.lock(self._path)
        try:
            return lock if lock.acquire(wait_s) else None
        except errors.WrongType:  # The lock is shared at the moment.
            writer = self._client.read_write_lock(self._path).write()
            return writer if writer.acquire(wait_s) else None

    def _acquire_shared(self, wait_s: float | None) -> Holder | None:
        reader = self._client.read_write_lock(self._path).read()
        deadline = time.monotonic() + (math.inf if wait_s is None else wait_s)
        try:
            return reader if reader.acquire(wait_s) else None
        except errors.WrongType:  # Another client holds the lock exclusively.
            if wait_s == 0:
                raise
            lock = self._client.lock(self._path)
            if lock.acquire(wait_s) is None:
                return None
            lock.release()
            # Each waiting sharer gets the lock exclusively for a moment. If all queued again at once, none would ever share it.
            for pause_s in _BACKOFF_S:
                if time.monotonic() + pause_s > deadline:
                    break
                time.sleep(pause_s)
                left_s = None if wait_s is None else max(0.0, deadline - time.monotonic())
                with suppress(errors.WrongType):
                    return reader if reader.acquire(left_s) else None
            raise

    def release(self) -> bool:
        """Release the lock; return False if this object did not hold it any more, or if no node has confirmed the release.

        In the second case the client keeps sending it. A `with` block that ends during an outage must not fail.
        """
        try:
            holder = self._holders.pop()
        except IndexError:
            return False
        with translating_errors():
            try:
                holder.release()
            except errors.LostError, errors.NotHolder, errors.OutcomeUnknown:
                return False
        return True

    def is_still_owner(self) -> bool:
        """Ask the cluster whether this object holds the lock; return False if the cluster does not answer."""
        holder = next(reversed(self._holders), None)
        if holder is None:
            return False
        with translating_errors():
            try:
                holder.check()
            except errors.LostError, errors.Unavailable:
                return False
        return True

    def break_(self) -> bool:
        """Take the lock from its current holder; the next waiter gets it. Return False if the lock is free.

        Waits until the holder has released the lock, or its lease has ended. Raises `ToozError` while the lock is shared.
        """
        with translating_errors():
            lock = self._client.lock(self._path)
            holder = lock.holder()
            if holder is None:
                return False
            try:
                lock.break_(holder.token, "broken through tooz")
            except errors.NotHolder:
                return False
        return True
