"""The blocking forms of the classes in `resources.read_write`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from typing import overload

from coord_core.client.arguments import IntLike, Seconds
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.blocking.lock_handle import Grant, LockHandle
from coord_core.client.resources.read_write import AsyncReadWriteHandle, AsyncReadWriteLock
from coord_core.protocol.read_write import ReadWriteState


class ReadWriteLock(Blocking[AsyncReadWriteLock]):
    """A read-write lock: many readers at a time, or one writer.

        lock = client.read_write_lock("/catalogue")
        with lock.read():
            print("other readers may be here too")
        with lock.write() as grant:
            print("nobody else is here; fencing token", grant.token)

    Requests are served in order of arrival: a reader does not overtake a writer that waits.

    Made by `Client.read_write_lock`.
    """

    def read(self) -> ReadWriteHandle:
        """Return a handle for one reader: `with lock.read():`."""
        return ReadWriteHandle(self._client, self._inner.read())

    def write(self) -> ReadWriteHandle:
        """Return a handle for one writer: `with lock.write() as grant:`."""
        return ReadWriteHandle(self._client, self._inner.write())

    def state(self, holders: IntLike = 100, waiters: IntLike = 100) -> ReadWriteState:
        """Return who reads or writes, and who waits.

        Args:
            holders: Number of holders to return, up to 500.
            waiters: Number of waiters to return, up to 500.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.state(holders, waiters))


class ReadWriteHandle(LockHandle[AsyncReadWriteHandle]):
    """One reader or writer of a read-write lock.

        writer = client.read_write_lock("/catalogue").write()
        if writer.acquire(timeout=30):
            print("fencing token", writer.token)
            writer.release()

    Made by `ReadWriteLock.read` and `ReadWriteLock.write`.

    Attributes:
        writes: True for a writer, which excludes everyone else. False for a reader, which
            excludes writers.
    """

    @property
    def writes(self) -> bool:
        """True for a writer, which excludes everyone else. False for a reader, which excludes writers."""
        return self._inner.writes

    @overload
    def acquire(self, timeout: None = None) -> Grant: ...

    @overload
    def acquire(self, timeout: Seconds | None = None, *, blocking: bool = True) -> Grant | None: ...

    def acquire(self, timeout: Seconds | None = None, *, blocking: bool = True) -> Grant | None:
        """Take the lock, waiting for it in order of arrival.

        Args:
            timeout: Seconds to wait; 0 does not wait, None waits without limit.
            blocking: False does not wait, as `timeout=0`.

        Returns:
            The grant, or None if the time passed first: then nothing was acquired, and this
            handle has left the queue. With `timeout=0` also if this handle holds the lock
            already.

        Raises:
            InvalidRequest: The caller reads or writes already, and would wait for itself. Release
                the lock first. If another task will release it, pass a `timeout`.
            CoordError: As `DistributedLock.acquire` does.
        """
        return self._client.acquire(
            lambda: self._inner.acquire(timeout, blocking=blocking), self._inner._release_grant, self._to_blocking_grant
        )

    def try_acquire(self, timeout: Seconds = 0) -> Grant | None:
        """Take the lock if that is possible now: `acquire`, but by default without waiting."""
        return self._client.acquire(lambda: self._inner.try_acquire(timeout), self._inner._release_grant, self._to_blocking_grant)

    def release(self, *, wait: bool = True) -> None:
        """Give the lock back; waiters that can go on get it at once.

        Args:
            wait: False returns before the cluster has confirmed the release (see
                `DistributedLock.release`).

        Raises:
            NotHolder: This handle does not hold the lock.
            LockLost: The lock was lost before the release. Another holder may have worked at
                the same time.
            OutcomeUnknown: The release was not confirmed in time. The client keeps sending it;
                do not repeat it.
        """
        self._client.run(lambda: self._inner.release(wait=wait), finish=True, wait=wait)
