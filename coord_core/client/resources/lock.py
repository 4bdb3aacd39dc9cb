"""The distributed lock: `AsyncDistributedLock`. `blocking.lock` has the blocking form.

A lock object is a *handle*. Tasks can share it, and each is a holder of its own. The holder of a *reentrant* lock can acquire it
again, and holds it until it has released it as often (`runtime.reentry`).
"""

import asyncio
from collections.abc import Sequence
from typing import overload

from msgspec.structs import replace

from coord_core.client import arguments
from coord_core.client.arguments import (
    IntLike,
    Order,
    Seconds,
    check_bool,
    check_int,
    sort_key,
    text,
)
from coord_core.client.core import Core
from coord_core.client.forms import finishes
from coord_core.client.resources.attempt import DONE_SUFFIX, AsyncAttempt, PeriodicRun, Run
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.handle import makes_handle
from coord_core.client.resources.held_grants import HeldGrant
from coord_core.client.resources.listed import ResultTuple, read_pages
from coord_core.client.resources.lock_handle import (
    AsyncGrant,
    AsyncLockHandle,
    Job,
    broken_error,
    dismissed_error,
    lost_before_release,
)
from coord_core.client.resources.watch import AsyncWatch
from coord_core.client.runtime import callers
from coord_core.client.runtime.reentry import Entry, SharedGrant
from coord_core.errors import CoordError, InvalidRequest, LockLost, NotHolder, OutcomeUnknown, RetryableError
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import (
    LockAcquire,
    LockBreak,
    LockBroken,
    LockChanged,
    LockClosure,
    LockInfo,
    LockParty,
    LockRelease,
    LockState,
)
from coord_core.protocol.unions import Answer, Change
from coord_core.types import FencingToken, LogIndex

__all__ = ["AsyncDistributedLock", "AsyncGrant"]

KIND = "lock"

#: How often `break_` checks whether the holder has stopped.
_POLL_INTERVAL_S = 0.05


@made_by("lock")
class AsyncDistributedLock(AsyncLockHandle):
    """A lock: one holder at a time in the whole cluster, in order of arrival.

        lock = client.lock("/jobs/nightly", label="report 42")
        grant = await lock.acquire(timeout=30)
        if grant is None:
            print("held by", await lock.holder())
        else:
            print("fencing token", grant.token)
            await lock.release()

    If the holder's process dies, the lock is free after the session's TTL (15 s by
    default).

    Made by `AsyncClient.lock`. Several tasks can share an object, and get the lock one after the other.
    `async with lock as grant:` acquires and releases. If the lock is lost, the body is
    cancelled, and each write to coord inside it raises `LockLost`.
    """

    def __init__(
        self,
        client: Core,
        path: str,
        owner: Owner,
        *,
        reentrant: bool = False,
        lock_delay: Seconds = 0,
        fences: bool = False,
        after_parked: bool = False,
        timeout: Seconds | None = None,
        order: Order | None = None,
    ) -> None:
        super().__init__(client, path, owner, timeout, reentrant=reentrant)
        self._fences = fences
        self._after_parked = check_bool("after_parked", after_parked)
        self._order = sort_key(order)
        self._delay_ms = arguments.closed_ms("lock_delay", lock_delay)

    @overload
    async def acquire(
        self, timeout: None = None, *, lock_delay: Seconds | None = None, job: Job | None = None, order: Order | None = None
    ) -> AsyncGrant: ...

    @overload
    async def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        lock_delay: Seconds | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> AsyncGrant | None: ...

    @callers.records_caller
    async def acquire(
        self,
        timeout: Seconds | None = None,
        *,
        blocking: bool = True,
        lock_delay: Seconds | None = None,
        job: Job | None = None,
        order: Order | None = None,
    ) -> AsyncGrant | None:
        """Take the lock, waiting for it in order of arrival, or by `order`.

        The cluster's clock measures the timeout. If the cluster does not answer, the wait ends
        5 seconds later. A wait that times out or is cancelled leaves the queue, and a grant
        that was already on its way is given back.

        If an outage ends a session that holds nothing, the wait goes on in the next one.

        Args:
            timeout: Seconds to wait; 0 does not wait. None: as given to `AsyncClient.lock`, by
                default without limit.
            blocking: False does not wait, as `timeout=0`.
            lock_delay: Seconds for which nobody gets the lock if this holder ends without
                releasing it. None: as given to `AsyncClient.lock`.
            job: Take the lock for a job that must be done only once (see `Job`). Requires
                `timeout=0`.
            order: Sorts the waiters. None: as given to `AsyncClient.lock`.

        Returns:
            The grant. With a `timeout` or `blocking=False`, None if the lock was not acquired:
            the time passed first, or the job was done already. With `timeout=0` also if this
            handle holds the lock already.

        Raises:
            TimedOut: The call has no `timeout`, and that of the handle has passed, or `cancel`
                has ended the wait. The lock is not held.
            Unavailable: No leader was reached in time. The lock is not held; try again.
            SessionExpired: The session was lost while waiting, with something else that it held.
                The lock is not held.
            Busy, DiskFull: The cluster does not accept the request at the moment. The lock is
                not held; try again later.
            OutcomeUnknown: The disks are full, and an earlier copy of the request may have been
                granted. It is withdrawn; the lock is not held.
            InvalidRequest: The caller would wait for itself: it holds the lock through this
                handle, or is inside a `with` block of it. Release it first.
            LockLost: The caller is inside a `with` block whose lock is lost. Or it has lost this
                reentrant lock: release it as often as it was acquired, then acquire it again.
            WrongType: The path belongs to a resource of another type.
        """
        delay_ms = self._delay_ms if lock_delay is None else arguments.closed_ms("lock_delay", lock_delay)
        wait_ms = self._wait_ms(timeout, blocking=blocking)
        key = self._order if order is None else sort_key(order)
        request = LockAcquire(self._full_path, wait_ms, self._owner, delay_ms, self._fences, self._after_parked, key)
        grant = await (self._acquire_reentrant(request, job) if self._reentrant else self._acquire(request, job))
        if grant is None:
            self._check_may_return_none(timeout, blocking=blocking)
        return grant

    async def _acquire_reentrant(self, request: LockAcquire, job: Job | None) -> AsyncGrant | None:
        """Enter the grant that the caller has already, or else wait like any other holder."""
        driver, entry = self._driver_for_acquire(), Entry(self, callers.blocked_job())
        shared = driver.shared_grants.find(self._full_path, entry)
        if shared is None:
            if request.wait_ms is None and driver.shared_grants.is_held_by_thread(self._full_path, entry.job):
                raise InvalidRequest(
                    f"another task of this thread holds {self.path}, and a blocking wait would stop it: use the async client"
                )
            grant = await self._acquire(request, job, entry)
            if grant is None:
                return None
            shared = SharedGrant(driver.shared_grants, self._full_path, grant.token, grant.session_id, grant.attachment_id)
        else:
            driver.blocks.check()
            grant = self._enter_again(shared, entry)
        entry.enter(shared)
        return grant

    def _enter_again(self, shared: SharedGrant, entry: Entry) -> AsyncGrant:
        if not self._core.believes_held(self.path, shared.token, while_closing=True):
            raise LockLost(
                f"this thread or task has lost {self.path}: release it as often as it was acquired, then acquire it again",
                token=shared.token,
            )
        grant = AsyncGrant(
            self.path, shared.token, shared.session_id, shared.attachment_id, self._core, self._query_holder, self._leave_grant
        )
        caller = callers.caller()
        self._held.add(HeldGrant(entry, callers.maker(caller), grant, None, callers.call_site_of(caller)))
        return grant

    def _end_work(self, held: HeldGrant) -> None:
        if isinstance(held.holder, Entry):
            held.holder.leave()
            if held.holder.shared.entries:
                return
        super()._end_work(held)

    @callers.records_caller
    async def try_acquire(self, timeout: Seconds = 0, *, job: Job | None = None) -> AsyncGrant | None:
        """Take the lock if it is free now: `acquire`, but by default without waiting."""
        return await self.acquire(timeout, job=job)

    lock = acquire
    try_lock = try_acquire

    @makes_handle
    def if_free(self) -> AsyncAttempt:
        """Return a decorator and context manager that skips its work if the lock is not free.

            from contextlib import suppress

            with suppress(coord_core.Skipped):
                async with client.lock("/jobs/cleanup").if_free() as grant:
                    print("cleaning up with token", grant.token)

        It never waits. A decorated function returns None if it is skipped. As with `guards`, the
        path can name its arguments.

        Raises:
            Skipped: On entering: the lock is not free.
            CoordError: On entering and on leaving: as for the lock itself.
        """
        return AsyncAttempt(self, Run)

    @makes_handle
    def once_per(self, period: Seconds) -> AsyncAttempt:
        """Return a decorator and context manager whose work succeeds once in each period.

            @client.lock("/jobs/report").once_per(20 * 3600)
            async def write_report():
                print("one machine writes the report")

            await write_report()
            await write_report()  # skipped: returns None

        Work that ends without an exception is recorded as done. While another process runs it,
        a call waits, and runs the work if that process fails. It waits until the end of the
        period, or for the handle's `timeout`. As with `guards`, the path can name arguments of a
        decorated function.

        For a rerun by hand, take the lock without `once_per`. Otherwise the rerun starts a new
        period, and the next scheduled run may be skipped. The logger `coord.once_per` warns of
        a skip that is late in its period.

        Args:
            period: Seconds, from the start of the call that has succeeded. Make it shorter than
                the time between two scheduled runs: 20 hours for a nightly job.

        Raises:
            Skipped: On entering: the work is done, or still runs when the wait ends. A decorated
                function returns None instead.
            TimedOut: On entering: when the wait ends, the lock is closed, or still held from
                an earlier period.
            LockLost: On leaving: the lock was lost. The work may run again.
            OutcomeUnknown: On leaving: the work may not be recorded as done, and may run again.
            InvalidRequest: The period is not valid, or the handle is reentrant.
            CoordError: On entering: as `acquire` does.
        """
        period_s = arguments.period_ms(period) / 1000
        if self._reentrant:
            raise InvalidRequest("once_per needs a handle that is not reentrant", field="reentrant")
        self._client.full_path(self.path + DONE_SUFFIX)  # raises if the path is too long for the suffix
        wait_ms = arguments.acquire_wait_ms(self._timeout)
        return AsyncAttempt(self, lambda lock: PeriodicRun(lock, period_s, None if wait_ms is None else wait_ms / 1000))

    @finishes
    @callers.records_caller
    async def release(self, *, quarantine: Seconds = 0, done_for: Seconds | None = None, wait: bool = True) -> None:
        """Give the lock back; the next waiter gets it at once.

        A reentrant lock is given back with its last release.

        Args:
            quarantine: Seconds for which nobody gets the lock after this release.
            done_for: Record that the job for which the lock was taken is done, and remember it
                for this many seconds (see `Job`). It is not recorded if the cluster already
                stores as many values as it can.
            wait: False returns before the cluster has confirmed the release, which then may
                share a commit with the next request. Errors are logged, not raised. A blocking
                handle may seem to hold the lock for a moment longer.

        Raises:
            NotHolder: This handle does not hold the lock.
            LockLost: The lock was lost before the release. Another holder may have worked at
                the same time. If an operator broke the lock, `details` has "broken_by" and
                "reason", as long as the cluster remembers them.
            OutcomeUnknown: The release was not confirmed in time. The client keeps sending it;
                do not repeat it.
        """
        done = None if done_for is None else self._done_marker_path_and_ttl(done_for)
        wait = check_bool("wait", wait)
        quarantine_ms = arguments.closed_ms("quarantine", quarantine)
        held = self._take_grant()
        if isinstance(held.holder, Entry):
            shared = held.holder.shared
            quarantine_ms = shared.quarantine_ms = max(shared.quarantine_ms, quarantine_ms)
            if shared.entries:
                return
        try:
            await self._release(held, LockRelease, quarantine_ms, done=done, wait=wait)
        except LockLost as lost:
            # Find out whether an operator has broken the lock (`break_`). The response to the release reports a break only if
            # another client holds the lock now, so a separate query is needed.
            if isinstance(lost.__cause__, NotHolder) and "broken_by" not in lost.details:
                try:
                    await self._query_holder(lost.details["token"])
                except LockLost as broken:
                    raise lost_before_release(self.path, lost.details["token"], broken) from lost.__cause__
                except CoordError:
                    pass  # Ignore the failed query: the lock is lost anyway.
            raise

    unlock = release

    async def break_(self, token: IntLike, reason: str, *, force: bool = False, wait: bool = True) -> LockBroken:
        """Take the lock away from its holder, for operators.

        The holder learns of it with its next keep-alive: `is_held_locally` is False from then
        on. The next waiter gets the lock when the holder has released it, or when the holder's
        present lease has ended. The call returns then. A lock that is closed (`closure`) is
        opened at once; pass the token of its last holder.

        Args:
            token: The token under which the lock is held, from `holder()`.
            reason: Why; written to the leader's log and shown to the former holder.
            force: Give the lock to the next waiter at once, so both may work for some time.
                Use it if the holder is dead, or if its stores check the fencing token.
            wait: False means the same as `force=True`.

        Returns:
            Who held the lock.

        Raises:
            NotHolder: The lock is not held under this token now. Look up the holder again.
            InvalidRequest, LimitExceeded: The reason is empty or too long.
            Unavailable: Nothing was changed; try again.
            OutcomeUnknown: Not confirmed in time. The client keeps sending it.
        """
        number = FencingToken(check_int("token", token))
        waits = check_bool("wait", wait)
        if check_bool("force", force):
            waits = False
        self._follow_successor()
        operation = LockBreak(self._full_path, number, text("reason", reason), self._owner, waits)
        try:
            return await self._break(operation)
        except InvalidRequest as error:
            if error.details.get("field") != "wait":
                raise
        # The lock is closed, so it has no holder to wait for.  Nobody holds it under this token again.
        return await self._break(replace(operation, waits=False))

    async def _break(self, operation: LockBreak) -> LockBroken:
        try:
            broken: LockBroken = await self._client.driver().call(operation)[1]
        except NotHolder as error:  # the cluster's error message is worded for a lock holder, not for an operator, so replace it
            message = f"{self.path} is not held under token {operation.token} now; holder() returns the present token"
            raise NotHolder(message, **error.details) from None
        while operation.waits:
            try:
                if not await self.is_held(operation.token):
                    break
            except RetryableError as error:
                raise OutcomeUnknown(f"the holder of {self.path} was asked to stop, but: {error.message}") from error
            await asyncio.sleep(_POLL_INTERVAL_S)
        return broken

    async def is_held(self, token: IntLike) -> bool:
        """Return whether anyone holds the lock under `token`, as the cluster knows it now.

        It stays true while an operator takes the lock away and waits for the holder. To find out
        whether work may continue, use `check`.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        number, holder = check_int("token", token), await self.holder()
        return holder is not None and holder.token == number

    async def locked(self) -> bool:
        """Return whether anyone holds the lock now, this process or another.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return await self.holder() is not None

    async def holder(self) -> LockParty | None:
        """Return who holds the lock now: session, host, process id, label and token. None: nobody.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return (await self._client.lock_state(self.path, 0)).holder

    async def waiters(self, limit: IntLike | None = None) -> ResultTuple[LockParty]:
        """Return who waits for the lock, the next holder first.

        Args:
            limit: Number of waiters to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """

        async def fetch(count: int, skip: int) -> tuple[Sequence[LockParty], int]:
            state: LockState = await self._client.driver().ask(LockInfo(self._full_path, count, skip))
            return state.waiters, state.waiters_total

        return await read_pages(fetch, limit)

    async def closure(self) -> LockClosure | None:
        """Return why and for how long the lock is closed; None if it is held or free.

        A closed lock has no holder, and nobody gets it. It is closed while a `lock_delay` or a
        `quarantine` runs, or while another process of a detached session may still rely on
        it.

        Returns:
            A record with `reason` ("delay", "quarantine" or "replaced"), `token` and `owner` of
            the last holder, and `left_ms`, the milliseconds until it opens.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return (await self._client.lock_state(self.path, 0)).closed

    def watch(self) -> AsyncWatch[LockParty | None]:
        """Iterate over the holders of the lock, starting with the current one.

            async with client.lock("/jobs/nightly").watch() as holders:
                async for holder in holders:
                    print(holder and holder.owner.host)  # None: nobody holds the lock
                    break

        Iteration continues after lost connections and sessions, until the watch or the client
        is closed.
        """
        return AsyncWatch(self._client, KIND, self._full_path, HolderView())

    async def _query_holder(self, token: FencingToken) -> LockParty | None:
        """Raises `LockLost` if the cluster knows that an operator has taken the lock from `token`."""
        state = await self._client.lock_state(self.path, 0, within_lease=True)
        last, breaking = state.last, state.breaking
        if breaking is not None and breaking.token == token:
            raise broken_error(self.path, token, breaking.by, breaking.reason)
        if last is not None and last.token == token and last.broken_by is not None:
            raise broken_error(self.path, token, last.broken_by, last.reason)
        if state.dismissed and state.holder is not None and state.holder.token == token:
            raise dismissed_error(self.path, token)
        return state.holder


class HolderView:
    """Returns the holder of a lock when it has changed."""

    def __init__(self) -> None:
        # Fencing token of the last holder returned; 0: no holder, None: none returned yet.
        self._token: int | None = None

    def state(self, state: Answer, revision: LogIndex) -> Sequence[LockParty | None]:
        assert isinstance(state, LockState)
        return self._emit_if_changed(state.holder)

    def change(self, change: Change, revision: LogIndex) -> Sequence[LockParty | None]:
        assert isinstance(change, LockChanged)
        return self._emit_if_changed(change.holder)

    def _emit_if_changed(self, holder: LockParty | None) -> Sequence[LockParty | None]:
        token = 0 if holder is None else holder.token
        if token == self._token:
            return ()
        self._token = token
        return (holder,)
