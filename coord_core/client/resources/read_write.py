"""The read-write lock: `AsyncReadWriteLock`. `blocking.read_write` has the blocking form.

The lock makes handles, with `read` and `write`. Each task that uses one is a reader or writer of its own.
"""

from collections.abc import Hashable
from typing import overload

from coord_core.client.arguments import IntLike, Seconds, check_bool, check_limit
from coord_core.client.core import Core
from coord_core.client.forms import finishes
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.handle import Handle, makes_handle
from coord_core.client.resources.held_grants import HeldGrant, HeldGrants
from coord_core.client.resources.lock_handle import AsyncGrant, AsyncLockHandle, dismissed_error
from coord_core.client.runtime import callers
from coord_core.client.tricks.forced_gc import collect_while
from coord_core.errors import InvalidRequest
from coord_core.protocol.base import Owner
from coord_core.protocol.read_write import (
    ReadWriteAcquire,
    ReadWriteInfo,
    ReadWriteParty,
    ReadWriteRelease,
    ReadWriteState,
)
from coord_core.types import FencingToken


@made_by("read_write_lock", kind="read-write lock")
class AsyncReadWriteLock(Handle):
    """A read-write lock: many readers at a time, or one writer.

        lock = client.read_write_lock("/catalogue")
        async with lock.read():
            print("other readers may be here too")
        async with lock.write() as grant:
            print("nobody else is here; fencing token", grant.token)

    Requests are served in order of arrival: a reader does not overtake a writer that waits.

    Made by `AsyncClient.read_write_lock`.
    """

    def __init__(self, client: Core, path: str, owner: Owner) -> None:
        super().__init__(client, path)
        self._owner = owner

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    @makes_handle
    def read(self) -> AsyncReadWriteHandle:
        """Return a handle for one reader: `async with lock.read():`."""
        return AsyncReadWriteHandle(self._client, self.path, self._owner, writes=False)

    @makes_handle
    def write(self) -> AsyncReadWriteHandle:
        """Return a handle for one writer: `async with lock.write() as grant:`."""
        return AsyncReadWriteHandle(self._client, self.path, self._owner, writes=True)

    async def state(self, holders: IntLike = 100, waiters: IntLike = 100) -> ReadWriteState:
        """Return who reads or writes, and who waits.

        Args:
            holders: Number of holders to return, up to 500.
            waiters: Number of waiters to return, up to 500.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        query = ReadWriteInfo(self._full_path, check_limit("holders", holders), check_limit("waiters", waiters))
        state: ReadWriteState = await self._client.driver().ask(query)
        return state


class _ReadWriteGrants(HeldGrants):
    """The grants of one handle. Also records in the client which task or thread reads and writes."""

    __slots__ = ("_jobs", "_path", "_writes")

    def __init__(self, client: Core, path: str, *, writes: bool) -> None:
        super().__init__(client)
        self._path, self._writes = path, writes
        self._jobs: dict[FencingToken, Hashable] = {}

    def add(self, held: HeldGrant) -> None:
        super().add(held)
        job = self._jobs[held.grant.token] = callers.job_of(held.caller)
        self.client.reads_writes.setdefault((self._path, job), {})[held.grant.token] = self._writes, held

    def remove(self, held: HeldGrant) -> None:
        super().remove(held)
        key = self._path, self._jobs.pop(held.grant.token)
        reference = self.client.reads_writes.get(key, {})
        if reference.pop(held.grant.token, None) is not None and not reference:
            del self.client.reads_writes[key]


class AsyncReadWriteHandle(AsyncLockHandle):
    """One reader or writer of a read-write lock.

        writer = client.read_write_lock("/catalogue").write()
        if await writer.acquire(timeout=30):
            print("fencing token", writer.token)
            await writer.release()

    Made by `AsyncReadWriteLock.read` and `AsyncReadWriteLock.write`.

    Attributes:
        writes: True for a writer, which excludes everyone else. False for a reader, which
            excludes writers.
    """

    writes: bool

    def __init__(self, client: Core, path: str, owner: Owner, *, writes: bool) -> None:
        super().__init__(client, path, owner)
        self.writes = writes
        self._held = _ReadWriteGrants(self._core, self._full_path, writes=writes)

    @overload
    async def acquire(self, timeout: None = None) -> AsyncGrant: ...

    @overload
    async def acquire(self, timeout: Seconds | None = None, *, blocking: bool = True) -> AsyncGrant | None: ...

    @callers.records_caller
    async def acquire(self, timeout: Seconds | None = None, *, blocking: bool = True) -> AsyncGrant | None:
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
            CoordError: As `AsyncDistributedLock.acquire` does.
        """
        wait_ms = self._wait_ms(timeout, blocking=blocking)
        if wait_ms is None and self._waits_for_itself():
            self._client.driver().blocks.check()
            await self._check_waits_for_others()
        grant = await self._acquire(ReadWriteAcquire(self._full_path, wait_ms, self._owner, self.writes))
        if grant is None:
            self._check_may_return_none(timeout, blocking=blocking)
        return grant

    @callers.records_caller
    async def try_acquire(self, timeout: Seconds = 0) -> AsyncGrant | None:
        """Take the lock if that is possible now: `acquire`, but by default without waiting."""
        return await self.acquire(timeout)

    @finishes
    @callers.records_caller
    async def release(self, *, wait: bool = True) -> None:
        """Give the lock back; waiters that can go on get it at once.

        Args:
            wait: False returns before the cluster has confirmed the release (see
                `AsyncDistributedLock.release`).

        Raises:
            NotHolder: This handle does not hold the lock.
            LockLost: The lock was lost before the release. Another holder may have worked at
                the same time.
            OutcomeUnknown: The release was not confirmed in time. The client keeps sending it;
                do not repeat it.
        """
        wait = check_bool("wait", wait)
        await self._release(self._take_grant(), ReadWriteRelease, wait=wait)

    async def _check_waits_for_others(self) -> None:
        """Raise `InvalidRequest` if the caller would wait for ever for a lock that it holds itself.

        A dropped generator may hold that lock. So collect garbage first.
        """
        await collect_while(self._waits_for_itself)
        if self._waits_for_itself():
            raise InvalidRequest(
                f"this thread or task holds {self.path} already, and would wait for itself: release it first, "
                "or pass a timeout if another one will release it"
            )

    def _waits_for_itself(self) -> bool:
        if not self._client.reads_writes:
            return False
        # Check only the task that runs this call. The task that started the call may continue meanwhile and release the lock, so
        # its locks cause no deadlock.
        caller = callers.caller()
        held = self._client.reads_writes.get((self._full_path, callers.job_of(caller)), {})
        # A pool thread runs many jobs.  A lock that it has acquired without a `with` statement may be released by another thread,
        # so waiting for that lock is no deadlock.
        has_many_jobs = bool(held) and isinstance(caller, tuple) and not callers.is_only_thread(caller)
        site = callers.call_site_of(caller)
        return any(
            (self.writes or writes) and (not has_many_jobs or (it.is_in_statement and callers.is_same_job(it.site, site)))
            for writes, it in held.values()
        )

    async def _query_holder(self, token: FencingToken) -> ReadWriteParty | None:
        query = ReadWriteInfo(self._full_path, 1, 0, token)
        state: ReadWriteState = await self._client.driver().ask(query, timeout_ms=self._client.check_timeout_ms())
        if state.holders and state.holders[0].dismissed:
            raise dismissed_error(self.path, token)
        return next(iter(state.holders), None)
