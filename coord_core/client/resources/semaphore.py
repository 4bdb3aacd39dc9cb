"""The distributed semaphore: `AsyncDistributedSemaphore`. `blocking.semaphore` has the blocking form.

As with locks, a semaphore object is a handle, and each task that uses it is a holder of its own.
"""

from collections.abc import Sequence
from typing import overload

from coord_core.client.arguments import IntLike, Order, Seconds, check_bool, check_int, check_limit, sort_key
from coord_core.client.core import Core
from coord_core.client.forms import finishes
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.listed import ResultTuple, read_pages
from coord_core.client.resources.lock_handle import AsyncGrant, AsyncLockHandle, Job, dismissed_error
from coord_core.client.runtime import callers
from coord_core.protocol.base import Owner
from coord_core.protocol.semaphores import (
    SemaphoreAcquire,
    SemaphoreInfo,
    SemaphoreParty,
    SemaphoreRelease,
    SemaphoreSetLimit,
    SemaphoreState,
)
from coord_core.protocol.unions import Acquiring
from coord_core.types import FencingToken


@made_by("semaphore")
class AsyncDistributedSemaphore(AsyncLockHandle):
    """A semaphore: at most `limit` permits are held at a time in the whole cluster.

        async with client.semaphore("/downloads", limit=3):
            print("at most 3 downloads run at a time")

    Permits of a process that dies are free after its session's TTL.

    Made by `AsyncClient.semaphore`. Several tasks can share an object, as with locks: each
    takes its own permits.

    Attributes:
        limit: The number of permits that this handle was made with. `state()` returns the
            limit that applies.
        permits: The number of permits that it takes at a time.
    """

    limit: int
    permits: int

    def __init__(
        self,
        client: Core,
        path: str,
        limit: IntLike,
        permits: IntLike,
        owner: Owner,
        *,
        after_parked: bool = False,
        adjust: bool = False,
        timeout: Seconds | None = None,
        order: Order | None = None,
    ) -> None:
        super().__init__(client, path, owner, timeout)
        self._after_parked = check_bool("after_parked", after_parked)
        self._adjust = check_bool("adjust", adjust)
        self._order = sort_key(order)
        self.limit = check_int("limit", limit)
        self.permits = check_int("permits", permits)

    @overload
    async def acquire(
        self, timeout: None = None, *, permits: IntLike | None = None, job: Job | None = None, order: Order | None = None
    ) -> AsyncGrant: ...

    @overload
    async def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        permits: IntLike | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> AsyncGrant | None: ...

    @callers.records_caller
    async def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        permits: IntLike | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> AsyncGrant | None:
        """Take permits, waiting for them in order of arrival, or by `order`.

        A waiter that wants many permits is not overtaken by others that want fewer.

        Args:
            timeout: Seconds to wait; 0 does not wait. None: as given to `AsyncClient.semaphore`,
                by default without limit.
            blocking: False does not wait, as `timeout=0`.
            permits: How many permits to take. None: as given to `AsyncClient.semaphore`.
            job: Take them for a job that must be done only once (see `Job`). Requires
                `timeout=0`.
            order: Sorts the waiters. None: as given to `AsyncClient.semaphore`.

        Returns:
            The grant. With a `timeout` or `blocking=False`, None if no permits are held: the
            time passed first, or the job was done already.

        Raises:
            CoordError: As `AsyncDistributedLock.acquire` does.
        """
        wanted = self.permits if permits is None else check_int("permits", permits)
        wait_ms = self._wait_ms(timeout, blocking=blocking)
        terms = (wanted, self.limit, self._after_parked, self._adjust, self._order if order is None else sort_key(order))
        grant = await self._acquire(SemaphoreAcquire(self._full_path, wait_ms, self._owner, *terms), job)
        if grant is None:
            self._check_may_return_none(timeout, blocking=blocking)
        return grant

    @callers.records_caller
    async def try_acquire(self, timeout: Seconds = 0, *, job: Job | None = None) -> AsyncGrant | None:
        """Take permits if they are free now: `acquire`, but by default without waiting."""
        return await self.acquire(timeout, job=job)

    @finishes
    @callers.records_caller
    async def release(self, *, done_for: Seconds | None = None, wait: bool = True) -> None:
        """Give back all permits that this handle holds.

        Args:
            done_for: Record that the job is done, and remember it for this many seconds (see
                `Job`).
            wait: False returns before the cluster has confirmed the release (see
                `AsyncDistributedLock.release`).

        Raises:
            NotHolder: This handle holds no permits.
            LockLost: The permits were lost before the release.
            OutcomeUnknown: The release was not confirmed in time. The client keeps sending it;
                do not repeat it.
        """
        done = None if done_for is None else self._done_marker_path_and_ttl(done_for)
        wait = check_bool("wait", wait)
        await self._release(self._take_grant(), SemaphoreRelease, done=done, wait=wait)

    async def set_limit(self, limit: IntLike | None) -> None:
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
        operation = SemaphoreSetLimit(self._full_path, None if limit is None else check_int("limit", limit))
        await self._client.driver().call(operation, self)[1]

    async def state(self, holders: IntLike = 100, waiters: IntLike = 100) -> SemaphoreState:
        """Return the limit that applies, and who holds and waits for permits.

        Args:
            holders: Number of holders to return, up to 500.
            waiters: Number of waiters to return, up to 500.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return await self._fetch_state(
            SemaphoreInfo(self._full_path, check_limit("holders", holders), check_limit("waiters", waiters))
        )

    async def holder(self, token: IntLike) -> SemaphoreParty | None:
        """Return who holds permits under the fencing token `token`. None: nobody.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state = await self._fetch_state(SemaphoreInfo(self._full_path, 1, 0, FencingToken(check_int("token", token, 1))))
        return next(iter(state.holders), None)

    async def holders(self, limit: IntLike | None = None) -> ResultTuple[SemaphoreParty]:
        """Return who holds permits, in the order in which they were granted.

        Args:
            limit: Number of holders to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """

        async def fetch(count: int, skip: int) -> tuple[Sequence[SemaphoreParty], int]:
            state = await self._fetch_state(SemaphoreInfo(self._full_path, count, 0, skip=skip))
            return state.holders, state.holders_total

        return await read_pages(fetch, limit)

    async def waiters(self, limit: IntLike | None = None) -> ResultTuple[SemaphoreParty]:
        """Return who waits for permits, the next holder first.

        Args:
            limit: Number of waiters to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """

        async def fetch(count: int, skip: int) -> tuple[Sequence[SemaphoreParty], int]:
            state = await self._fetch_state(SemaphoreInfo(self._full_path, 0, count, skip=skip))
            return state.waiters, state.waiters_total

        return await read_pages(fetch, limit)

    async def is_held(self, token: IntLike) -> bool:
        """Return whether anyone holds permits under `token`, as the cluster knows it now.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        number = FencingToken(check_int("token", token))
        query = SemaphoreInfo(self._full_path, 1, 0, number)
        return bool(number) and bool((await self._fetch_state(query)).holders)

    async def _spare_permits(self, operation: Acquiring) -> int:
        assert isinstance(operation, SemaphoreAcquire)
        state = await self.state(0, 0)
        if state.limit is None or state.limit < operation.permits:  # as after `set_limit(0)`: the next limit is not known
            return operation.limit - operation.permits
        limit = state.limit if state.set else min(state.limit, operation.limit)
        return limit - operation.permits

    async def _query_holder(self, token: FencingToken) -> SemaphoreParty | None:
        query = SemaphoreInfo(self._full_path, 1, 0, token)
        holder = next(iter((await self._fetch_state(query, self._client.check_timeout_ms())).holders), None)
        if holder is not None and holder.dismissed:
            raise dismissed_error(self.path, token)
        return holder

    async def _fetch_state(self, query: SemaphoreInfo, timeout_ms: int | None = None) -> SemaphoreState:
        state: SemaphoreState = await self._client.driver().ask(query, timeout_ms=timeout_ms)
        return state
