"""The blocking forms of the classes in `resources.semaphore`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from typing import overload

from coord_core.client.arguments import IntLike, Order, Seconds
from coord_core.client.blocking.lock_handle import Grant, LockHandle
from coord_core.client.resources.listed import ResultTuple
from coord_core.client.resources.lock_handle import Job
from coord_core.client.resources.semaphore import AsyncDistributedSemaphore
from coord_core.protocol.semaphores import SemaphoreParty, SemaphoreState


class DistributedSemaphore(LockHandle[AsyncDistributedSemaphore]):
    """A semaphore: at most `limit` permits are held at a time in the whole cluster.

        with client.semaphore("/downloads", limit=3):
            print("at most 3 downloads run at a time")

    Permits of a process that dies are free after its session's TTL.

    Made by `Client.semaphore`. Several threads can share an object, as with locks: each
    takes its own permits.

    Attributes:
        limit: The number of permits that this handle was made with. `state()` returns the
            limit that applies.
        permits: The number of permits that it takes at a time.
    """

    @property
    def limit(self) -> int:
        """The number of permits that this handle was made with. `state()` returns the limit that applies."""
        return self._inner.limit

    @property
    def permits(self) -> int:
        """The number of permits that it takes at a time."""
        return self._inner.permits

    @overload
    def acquire(
        self, timeout: None = None, *, permits: IntLike | None = None, job: Job | None = None, order: Order | None = None
    ) -> Grant: ...

    @overload
    def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        permits: IntLike | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> Grant | None: ...

    def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        permits: IntLike | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> Grant | None:
        """Take permits, waiting for them in order of arrival, or by `order`.

        A waiter that wants many permits is not overtaken by others that want fewer.

        Args:
            timeout: Seconds to wait; 0 does not wait. None: as given to `Client.semaphore`, by
                default without limit.
            blocking: False does not wait, as `timeout=0`.
            permits: How many permits to take. None: as given to `Client.semaphore`.
            job: Take them for a job that must be done only once (see `Job`). Requires
                `timeout=0`.
            order: Sorts the waiters. None: as given to `Client.semaphore`.

        Returns:
            The grant. With a `timeout` or `blocking=False`, None if no permits are held: the
            time passed first, or the job was done already.

        Raises:
            CoordError: As `DistributedLock.acquire` does.
        """
        return self._client.acquire(
            lambda: self._inner.acquire(timeout, blocking=blocking, permits=permits, job=job, order=order),
            self._inner._release_grant,
            self._to_blocking_grant,
        )

    def try_acquire(self, timeout: Seconds = 0, *, job: Job | None = None) -> Grant | None:
        """Take permits if they are free now: `acquire`, but by default without waiting."""
        return self._client.acquire(
            lambda: self._inner.try_acquire(timeout, job=job), self._inner._release_grant, self._to_blocking_grant
        )

    def release(self, *, done_for: Seconds | None = None, wait: bool = True) -> None:
        """Give back all permits that this handle holds.

        Args:
            done_for: Record that the job is done, and remember it for this many seconds (see
                `Job`).
            wait: False returns before the cluster has confirmed the release (see
                `DistributedLock.release`).

        Raises:
            NotHolder: This handle holds no permits.
            LockLost: The permits were lost before the release.
            OutcomeUnknown: The release was not confirmed in time. The client keeps sending it;
                do not repeat it.
        """
        self._client.run(lambda: self._inner.release(done_for=done_for, wait=wait), finish=True, wait=wait)

    def set_limit(self, limit: IntLike | None) -> None:
        """Set the number of permits for all clients, until it is set again.

        Holders keep their permits if there are more than the new limit; nobody gets any until
        enough were given back.

        Args:
            limit: The number of permits; 0 grants none. None removes the setting, so that the
                `limit` of the clients applies again.

        Raises:
            InvalidRequest: The limit is not valid.
            Unavailable: Nothing was changed; try again.
            OutcomeUnknown: Not confirmed in time; set it again.
        """
        self._client.run(lambda: self._inner.set_limit(limit))

    def state(self, holders: IntLike = 100, waiters: IntLike = 100) -> SemaphoreState:
        """Return the limit that applies, and who holds and waits for permits.

        Args:
            holders: Number of holders to return, up to 500.
            waiters: Number of waiters to return, up to 500.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.state(holders, waiters))

    def holder(self, token: IntLike) -> SemaphoreParty | None:
        """Return who holds permits under the fencing token `token`. None: nobody.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.holder(token))

    def holders(self, limit: IntLike | None = None) -> ResultTuple[SemaphoreParty]:
        """Return who holds permits, in the order in which they were granted.

        Args:
            limit: Number of holders to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.holders(limit))

    def waiters(self, limit: IntLike | None = None) -> ResultTuple[SemaphoreParty]:
        """Return who waits for permits, the next holder first.

        Args:
            limit: Number of waiters to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.waiters(limit))

    def is_held(self, token: IntLike) -> bool:
        """Return whether anyone holds permits under `token`, as the cluster knows it now.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.is_held(token))
