"""The base class of the handles of locks, semaphores and read-write locks, and `AsyncGrant`.

`blocking.lock_handle` has the blocking forms.

A handle's grants end with its session. `is_held_locally` answers from local state, `check` queries the cluster, and only the
fencing token protects resources outside the cluster.
"""

import asyncio
import logging
import weakref
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator
from dataclasses import dataclass, field
from functools import partial, wraps
from itertools import chain, takewhile
from types import TracebackType
from typing import Any, NamedTuple, Self, get_args, overload

from msgspec.structs import replace

from coord_core.client import arguments
from coord_core.client.arguments import (
    IntLike,
    Seconds,
    check_bool,
    check_int,
    check_not_deferred,
    coroutine_function,
    no_generator_function,
    short_repr,
)
from coord_core.client.core import Core
from coord_core.client.path_templates import PathTemplate
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.held_grants import HeldGrant, HeldGrants
from coord_core.client.runtime import callers
from coord_core.client.runtime.blocks import Block
from coord_core.client.runtime.driver import Driver, Turn
from coord_core.client.session.session import BY_CLOSE, BY_LEASE, CallId, ClientSession, SessionState
from coord_core.client.tricks.with_statement import INTERRUPTIONS, Hold, always_released, entering
from coord_core.errors import (
    CoordError,
    InvalidRequest,
    LockLost,
    LostError,
    NotHolder,
    OutcomeUnknown,
    SessionClosed,
    TimedOut,
    Unavailable,
    error_from_wire,
)
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import LockAcquire, LockBroken, LockParty, LockRelease
from coord_core.protocol.operations import AcquireFor, ReleaseFor
from coord_core.protocol.read_write import ReadWriteAcquire, ReadWriteParty, ReadWriteRelease
from coord_core.protocol.results import NotGranted
from coord_core.protocol.semaphores import SemaphoreAcquire, SemaphoreParty, SemaphoreRelease
from coord_core.protocol.unions import Acquiring, Holding, Releasing, Result
from coord_core.types import AttachmentId, FencingToken, SessionId

logger = logging.getLogger("coord.client")


type Party = LockParty | SemaphoreParty | ReadWriteParty
#: A function that queries the cluster for the holder of a fencing token; it returns None if there is none.
type HolderQuery = Callable[[FencingToken], Awaitable[Party | None]]
#: Releases a grant at the end of a `with` block, which may have raised an error.
type GrantReleaser = Callable[[AsyncGrant, BaseException | None], Awaitable[None]]

# A set lookup is faster than `isinstance` with a union.
_GRANT_TYPES = frozenset(get_args(Holding))
#: Errors of a release which may mean that the lock was lost before.
RELEASE_ERRORS = (NotHolder, LostError, OutcomeUnknown)


@dataclass(slots=True, unsafe_hash=True)  # not frozen: it would take four times as long to create
class AsyncGrant:
    """Proof that a lock, or permits of a semaphore, were granted.

        async with client.lock("/jobs/nightly") as grant:
            await grant.check()
            print("send this along with every write:", grant.token)

    A grant is a context manager, too, which works as `async with lock` does.

    A process can be suspended and wake up after its lease has ended. `is_held_locally` and
    `check` cannot prevent a late write after that; a store that checks `token` can (see
    `coord_core.fencing`).

    Attributes:
        path: The path of the lock or semaphore.
        token: The fencing token. A lock's tokens only rise, so a store that refuses smaller
            ones cannot be written by a former holder. A semaphore's token only identifies
            the grant.
        session_id: The session that holds it.
        attachment_id: This process's part of the session.
    """

    path: str
    token: FencingToken
    session_id: SessionId
    attachment_id: AttachmentId
    _client: Core = field(repr=False, compare=False)
    #: Queries the current holder of the lock.  The name is released, as an argument of the constructor.
    _ask: HolderQuery = field(repr=False, compare=False)
    #: The handle's function that releases this grant at the end of a `with` block.
    _leave: GrantReleaser | None = field(default=None, repr=False, compare=False)
    #: The request that was granted.
    _request: Acquiring | None = field(default=None, init=False, repr=False, compare=False)
    #: The body of the `with` statement that uses this grant.
    _block: Block | None = field(default=None, init=False, repr=False, compare=False)

    def is_held_locally(self) -> bool:
        """Return whether this process may assume that it still holds the lock.

        True until the lock is released here, the session's lease ends, or the answer to a
        keep-alive says that an operator has broken the lock. Sends nothing. The lease can end
        right after this call; protect writes with `token`.
        """
        return self._client.believes_held(self.path, self.token)

    def broken(self) -> LockBroken | None:
        """Return the operator and the reason of a break; None if this process knows of none.

        The client learns of a break with its next keep-alive, and knows it until the lock is
        released here. Sends nothing.
        """
        revocation = self._client.revocation(self.path, self.token)
        return None if revocation is None else revocation.broken

    async def check(self) -> None:
        """Ask the cluster whether the lock is still held under this grant.

        Raises:
            LockLost: It is not, or the lease ended while no node answered. Stop the work that
                needs the lock.
            Unavailable: No node answered, and the lease still runs. Try again.
        """
        self._check_held_locally()
        try:
            holder = await self._ask(self.token)
        except Unavailable:
            self._check_held_locally()
            raise
        if holder is None or (holder.token, holder.session, holder.attachment) != (self.token, self.session_id, self.attachment_id):
            raise _not_held_error(self.path, self.token)

    async def __aenter__(self) -> AsyncGrant:
        self._start_block(Block(), callers.caller()).cancel_at_loss()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Release, as at the end of `async with lock`."""
        if self._leave is not None:
            await _end_async_body(self._block, error, partial(self._leave, self))

    def _start_block(self, block: Block, holder: Hashable) -> Block:
        """The body of `with grant` starts in the task or thread `holder`."""
        self._open_block(block, callers.CallSite(callers.job_of(holder), None))
        self._start_work(holder)
        return block

    def _start_work(self, holder: Hashable) -> None:
        """The body of a `with` statement starts: the client's `close` waits for it."""
        self._client.start_work(self.path, self.token, holder)

    def _open_block(self, block: Block, site: callers.CallSite) -> None:
        """Let the body of a `with` statement end with this grant."""
        self._end_block()
        self._block = block
        if type(self._request) is SemaphoreAcquire:
            block.permits, block.is_exclusive = self._request.permits, self._request.limit == 1
        # The error must not refer to the handle: that would keep a dropped task alive.
        self._client.open_block(
            block, self.path, self.token, site, partial(_lost_error, self._client, self.path, self.token, self.session_id)
        )
        if not self._is_in_session():
            block.lose()

    def _end_block(self) -> None:
        """Do not stop the body of the `with` statement any more."""
        if self._block is not None:
            self._block.end()

    def _is_in_session(self) -> bool:
        """Return whether the session has this grant, whatever its lease."""
        return self._client.driver().session.holds(self._client.url.namespace + self.path, self.token)

    def _is_held_even_while_closing(self) -> bool:
        """Like `is_held_locally`, but also true while the client's `close` waits for the work."""
        return self._client.believes_held(self.path, self.token, while_closing=True)

    def _check_held_locally(self) -> None:
        if not self.is_held_locally():
            raise _lost_error(self._client, self.path, self.token, self.session_id)


class Job(NamedTuple):
    """A job for which a lock or a permit is taken, so that it is done only once.

        job = coord_core.Job(done="/reports/42/done")
        lock = client.lock("/reports")
        if lock.try_acquire(job=job):
            print("writing the report")
            lock.release(done_for=3600)
        assert lock.try_acquire(job=job) is None  # done; remembered for an hour

    The cluster checks and changes the values in the same step as the lock, so no other
    process can get in between.

    To keep a job from being queued twice, too, mark it before you queue it:
    `client.value(path).compare_and_set(0, b"queued", unless_held="/reports")`. If that returns
    None, the job is queued already, or runs. Otherwise send the returned version with the job,
    and let the worker use `Job(queued=(path, version))`.

    Attributes:
        done: Path of a value of your choice that marks the job as done.
            `release(done_for=...)` writes it. While it exists, nothing is granted for the
            job.
        queued: Path and version of a value that marks the job as queued. It is deleted when
            the lock is granted.
    """

    done: str | None = None
    queued: tuple[str, int] | None = None


class AsyncLockHandle(Handle, ABC):
    """Base class of the handles of locks, semaphores and read-write locks.

    Each task that uses a handle is a holder of its own, and so is each thread that uses a blocking handle:

    - The end of a `with` statement releases the grant of the task that started the statement, whichever task ends it.
    - `release`, `token` and all others use the current task's grant; if it has none, the grant of the task that started it; and
      otherwise the latest grant, as with the locks of `asyncio` and `threading`. But `release` does not touch a grant that belongs
      to the `with` statement of another task.
    - A thread of a pool is another holder in each of its jobs: see `callers.is_same_job`.
    - If a task only runs a call that another one has made, what it does counts for that one, too: see `callers.records_caller`.
    """

    # The grants of a parent process or a closed event loop stay, so that their release raises.  The next acquire drops them
    # (`_drop_former_grants`).
    _KEPT_FOR_SUCCESSOR = ("_held",)

    def __init__(self, client: Core, path: str, owner: Owner, timeout: Seconds | None = None, *, reentrant: bool = False) -> None:
        """`timeout`: for a wait that has none of its own."""
        super().__init__(client, path)
        self._reentrant = check_bool("reentrant", reentrant)
        self._timeout = timeout
        self._timeout_ms = arguments.acquire_wait_ms(timeout)  # raises if the timeout is not valid
        self._owner = owner
        self._held = HeldGrants(self._core)
        # The calls of `acquire` that have no answer yet, by the task or thread.
        self._acquiring: dict[Hashable, CallId] = {}
        # Why the last unsuccessful `acquire` returned None.
        self._refusal: NotGranted | None = None
        # How often `cancel` was called, for waits that poll.
        self._cancellations = 0
        # For a decorator whose path has fields: the handles of the calls that wait or run, by path.
        self._by_path: weakref.WeakValueDictionary[str, Self] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path} {f'token {self.token}' if self._held else 'not held'}>"

    @property
    def token(self) -> FencingToken | None:
        """The fencing token of the current grant; None if this handle holds nothing."""
        grant = self.grant
        return None if grant is None else grant.token

    @property
    def grant(self) -> AsyncGrant | None:
        """The current grant; None if this handle holds nothing."""
        held = self._held_by_this_task() or self._held.latest()
        return None if held is None else held.grant

    @callers.records_caller
    async def check(self, token: IntLike | None = None) -> None:
        """Ask the cluster whether the work under this handle's grant may continue.

        Args:
            token: Ask about the grant with this fencing token instead, whichever process has it.

        Raises:
            LockLost: The grant is lost, or an operator is taking it away. Stop the work.
            Unavailable: No node answered, and the lease still runs. Try again.
        """
        if token is not None:
            number = FencingToken(check_int("token", token))
            holder = await self._query_holder(number) if number else None
            if holder is None or holder.token != number:
                raise _not_held_error(self.path, number)
        elif (grant := self.grant) is None:
            raise LockLost(f"this handle does not hold {self.path}")
        else:
            await grant.check()

    async def cancel(self) -> None:
        """End all calls of `acquire` that wait through this handle, in whichever task.

        Those with a `timeout` of their own return None. The others raise `TimedOut`, as do a
        `with` statement and a decorated function. What this handle holds stays held.
        """
        self._client.check_loop()
        self._cancellations += 1
        # `valuerefs` is one step: other threads may add paths meanwhile.
        for reference in self._by_path.valuerefs() if self._by_path else ():
            if (handle := reference()) is not None:
                await handle.cancel()
        for call in self._acquiring.values():
            self._client.driver().cancel(call)

    def guards[**P, T](self, function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        """Decorate a coroutine function: each call acquires first, and releases at its end.

            @client.lock("/jobs/nightly").guards
            async def write_report(day):
                print("one process at a time writes the report of", day)

            await write_report("monday")

        Calls raise what `async with` raises with this handle.

        The path can name arguments of the function: with "/reports/{day}" or "/orders/{order.id}",
        each value has a lock of its own. Values are percent-encoded.

        Raises:
            InvalidRequest: `function` is a plain function, or a generator function. Or the path
                names a parameter that it lacks.
        """
        no_generator_function("function", function)
        coroutine_function("function", function)
        template = PathTemplate.of(self.path, function)

        @wraps(function)
        async def guarded(*args: P.args, **kwargs: P.kwargs) -> T:
            async with self if template is None else self._for_call(template.path_of(args, kwargs)):
                return check_not_deferred(function, await function(*args, **kwargs))

        return guarded

    def is_held_locally(self) -> bool:
        """Return whether this process may assume that this handle still holds what it was granted.

        Sends nothing; see `AsyncGrant.is_held_locally`.
        """
        grant = self.grant
        return grant is not None and grant.is_held_locally()

    def _for_call(self, path: str) -> Self:
        """Return the handle for a call of a decorated function.  Calls with one path share it, as they would share this one."""
        self._follow_successor()
        if self._by_path is None:
            self._by_path = weakref.WeakValueDictionary()
        return self._by_path.get(path) or self._by_path.setdefault(path, self._copy_for(path))

    def _is_in_use(self) -> bool:
        return bool(self._held or self._acquiring)

    def _drop_former_grants(self) -> None:
        """Forget what was held on a closed event loop, or by other threads or tasks of the parent process.

        Raises `UsedAfterFork` if the caller itself held the lock at the fork: the parent may be waiting for this child.
        """
        if (own := self._held_by_this_task()) is not None:
            own.grant._client.check_process()
        self._held = self._copy_for(self.path)._held

    def _held_by_this_task(self) -> HeldGrant | None:
        """Return the grant of the current task, or else that of the task that started it."""
        return self._acquired_by_this_task() or next(self._inherited_grants(), None)

    def _acquired_by_this_task(self) -> HeldGrant | None:
        """Return the grant of the current task, or else the latest that was acquired for the same caller."""
        holder = callers.caller()
        return self._held.get(holder) or self._held.latest_of_caller(callers.maker(holder))

    def _is_held_by_this_job(self) -> bool:
        """Return whether the current task or thread would certainly wait for itself."""
        caller = callers.caller()
        held = self._held.get(caller)
        return (
            held is not None
            and held.grant._is_held_even_while_closing()
            and callers.is_same_job(held.site, callers.call_site_of(caller))
        )

    def _grant_held_by(self, holder: Hashable) -> HeldGrant | None:
        """Return the grant of `holder`, or else the latest that other tasks have acquired for it."""
        return self._held.get(holder) or self._held.latest_of_caller(holder)

    def _inherited_grants(self) -> Iterator[HeldGrant]:
        """Yield the grants of the tasks that have started the current one, directly or not."""
        return filter(None, map(self._grant_held_by, callers.inherited_holders()))

    def _grant_to_release(self) -> HeldGrant | None:
        """Return the grant that the current task can release; None if there is none."""
        if len(self._held) == 1:
            (only,) = self._held.values()
            if not only.is_in_statement:
                return only  # This fast path for the usual case avoids the cost of identifying the current task.
        others = chain(self._inherited_grants(), reversed(self._held.values()))
        own = self._acquired_by_this_task()
        if own is not None and own.is_in_statement and type(own.holder) is tuple and own.site.job != callers.job_of(own.holder):
            own = None  # this grant belongs to a `with` statement of another job that the same pool thread ran
        return own or next((held for held in others if not held.is_in_statement), None)

    def _wait_ms(self, timeout: Seconds | None, *, blocking: bool) -> int | None:
        """Return for how long a call of `acquire` waits; None: without limit."""
        wait_ms = arguments.acquire_wait_ms(timeout, blocking=blocking)
        return wait_ms if _has_own_timeout(timeout, blocking=blocking) else self._timeout_ms

    def _check_may_return_none(self, timeout: Seconds | None, *, blocking: bool) -> None:
        """A call of `acquire` got nothing.  Raises `TimedOut` if it has no timeout of its own: its caller expects the lock."""
        if _has_own_timeout(timeout, blocking=blocking):
            return
        refusal = self._refusal
        if refusal is not None and refusal.reason == "cancelled":
            raise cancelled_error(self.path)
        by = None if refusal is None else refusal.holder
        holder = "" if by is None else f": held by {by.label} (pid {by.pid} on {by.host})"
        within = "" if self._timeout_ms is None else f" within {self._timeout} s"
        raise TimedOut(self._core.session._with_refusal(f"{self.path} was not free{within}{holder}"))

    def _driver_for_acquire(self) -> Driver:
        """Return the driver.  Raises if the caller may not acquire anything."""
        driver = self._client.driver()
        driver.check_loop()
        if driver.work.is_stopping:
            self._client.check_caller_works()
        if self._held.client is not self._core:
            self._drop_former_grants()
        return driver

    async def _acquire(self, operation: Acquiring, job: Job | None = None, entry: Hashable = None) -> AsyncGrant | None:
        """`entry`: the holder, if the handle is reentrant."""
        driver, caller = self._driver_for_acquire(), callers.caller()
        holder, site = caller if entry is None else entry, callers.call_site_of(caller)
        if self._held or self._acquiring:
            driver.blocks.check()  # before `_can_acquire` forgets the lost grant of that block
            if not self._can_acquire(holder, site, operation):
                return None
        waits_in_own_block = operation.wait_ms is None and job is None and driver.blocks.of_caller(self._full_path)
        if waits_in_own_block and (grant := await self._acquire_in_own_block(driver, operation)) is not None:
            return grant
        wanted, done_path = (operation, None) if job is None else self._request_for_job(operation, job)
        # Pass the job's key and not the task itself, so that the session does not keep an unreferenced task alive.
        call, future = driver.submit(wanted, caller=site.job)
        self._acquiring[holder] = call
        try:
            grant = self._grant_of(await future, driver.session)
            if grant is not None:
                grant._request = operation
                held = HeldGrant(holder, callers.maker(caller), grant, done_path, site)
                if self._held:
                    self._forget_lost_grants(held)
                self._held.add(held)
            return grant
        except asyncio.CancelledError:
            driver.withdraw(call, future, self._full_path)
            raise
        except OutcomeUnknown as error:
            driver.blocks.check()
            raise _lost_while_waiting(error, driver.session.loss) from None
        finally:
            del self._acquiring[holder]

    async def _acquire_in_own_block(self, driver: Driver, operation: Acquiring) -> AsyncGrant | None:
        """Acquire at once; None: the caller can wait for others.  Raises `InvalidRequest` if it would wait for itself."""
        # A second reader gets in unless a writer waits, and a semaphore may have free permits.
        if type(operation) is not LockAcquire and (grant := await self._acquire(replace(operation, wait_ms=0))) is not None:
            return grant
        if not await driver.blocks.is_caller_in_own_way(self._full_path, await self._spare_permits(operation)):
            return None
        advice = ", or make all its handles with reentrant=True" if type(operation) is LockAcquire else ""
        raise own_block_error(self.path, advice)

    async def _spare_permits(self, operation: Acquiring) -> int:
        """Return how many permits can be taken while `operation` is granted."""
        return 0

    def _forget_lost_grants(self, new: HeldGrant) -> None:
        """Forget grants that were lost with an earlier session, if their task has ended or has acquired `new`.

        Other tasks learn it from their release.
        """
        session = new.grant.session_id
        for held in list(takewhile(lambda held: held.grant.session_id != session, self._held.values())):
            is_over = not held.is_in_statement and callers.has_ended(held.holder) and callers.has_ended(held.caller)
            if is_over or held.caller == new.caller:
                self._forget_grant(held)

    def _forget_grant(self, held: HeldGrant) -> None:
        self._held.remove(held)
        block = held.grant._block
        if block is not None and not (held.is_in_statement and block.is_lost):  # a release does not let a lost body write again
            block.end()
        self._end_work(held)

    def _end_work(self, held: HeldGrant) -> None:
        self._core.end_work(self.path, held.grant.token)

    def _request_for_job(self, operation: Acquiring, job: Job) -> tuple[Acquiring | AcquireFor, str | None]:
        """Return the request, and the full path of the value that marks the job as done."""
        if not isinstance(job, Job):
            raise InvalidRequest(f"job must be a Job, not {short_repr(job)}", field="job")
        assert not isinstance(operation, ReadWriteAcquire), "they are taken for no job"
        if operation.wait_ms != 0:
            raise InvalidRequest(f"{self.path} can be taken for a job only at once or not at all: pass timeout=0", field="timeout")
        done_path = None if job.done is None else self._client.full_path(job.done, "done")
        queued = None
        if job.queued is not None:
            path, version = arguments.check_path_and_int("queued", job.queued)
            queued = self._client.full_path(path, "queued"), version
        return AcquireFor(operation, done_path or "", queued), done_path

    def _done_marker_path_and_ttl(self, done_for: Seconds) -> tuple[str, int]:
        """Return the path of the value that marks the job as done, and for how many milliseconds."""
        done_ms = arguments.ttl_ms(done_for, "done_for")
        assert done_ms is not None
        held = self._grant_to_release()
        path = None if held is None else held.done_path
        if path is None:
            raise InvalidRequest(f"{self.path} was taken without a job: pass job=Job(done=...) to acquire()", field="done_for")
        return path, done_ms

    def _take_grant(self) -> HeldGrant:
        """Forget the grant that the current task can release, and return it.  Raises `NotHolder`."""
        self._client.check_loop()
        if self._held and self._held.client is not self._core:
            self._held.client.check_process()
        held = self._grant_to_release()
        if held is None:
            why = ": a `with` statement of another task or thread holds it, and releases it at its end" if self._held else ""
            raise NotHolder(f"this handle does not hold {self.path}{why}")
        self._forget_grant(held)
        return held

    async def _release(
        self,
        held: HeldGrant,
        kind: type[LockRelease | SemaphoreRelease | ReadWriteRelease],
        *fields: Any,
        done: tuple[str, int] | None = None,
        wait: bool = True,
    ) -> None:
        """Release a grant that `_take_grant` has returned.

        `kind`: the release operation. `fields`: its other fields, after the path and the fencing token.
        `done`: see `_done_marker_path_and_ttl`.
        """
        grant = held.grant
        driver = self._core.driver()
        if grant._client is not self._core or driver.session.session_id != grant.session_id:
            driver.let_go(self._full_path, grant.token)
            raise LockLost(
                f"{self.path} was lost when session {grant.session_id} ended, so another process may have held it meanwhile: "
                + grant._client.why_lost(grant.session_id),
                token=grant.token,
            )
        release: Releasing = kind(self._full_path, grant.token, *fields)
        if done is not None:
            release = ReleaseFor(release, *done)  # type: ignore[arg-type]  # read-write locks are taken for no job
        call, answer = driver.submit(release, can_wait=not wait)
        turn = driver.turn()
        if not wait:
            answer.add_done_callback(partial(self._log_failure, driver, grant, turn))
            return
        try:
            await answer
        except asyncio.CancelledError:
            driver.session.doubt(call)
            raise
        except RELEASE_ERRORS as error:
            if (meaning := translate_release_error(error, self.path, grant.token, turn)) is not error:
                raise meaning from error
            raise

    def _log_failure(self, driver: Driver, grant: AsyncGrant, turn: Turn, answer: asyncio.Future[object]) -> None:
        """Log the failure of a release for which no caller waits.

        The end of the session, if the client is closed, is no failure.
        """
        error = None if answer.cancelled() else answer.exception()
        if error is not None and driver.session.state is not SessionState.CLOSED:
            if isinstance(error, RELEASE_ERRORS):
                error = translate_release_error(error, self.path, grant.token, turn)
            logger.error("%s", error)

    @abstractmethod
    async def _query_holder(self, token: FencingToken) -> Party | None:
        """Query the cluster for the holder of `token`. Raises `LockLost` if an operator is taking the grant away.

        An answer after the end of the current lease is useless.
        """

    @overload
    async def acquire(self, timeout: None = None) -> AsyncGrant: ...

    @overload
    async def acquire(self, timeout: Seconds | None = None, *, blocking: bool = True) -> AsyncGrant | None: ...

    @abstractmethod
    async def acquire(self, timeout: Seconds | None = None, *, blocking: bool = True) -> AsyncGrant | None:
        """Acquire it, waiting in order of arrival. Return None if `timeout` seconds pass first."""

    @abstractmethod
    async def release(self, *, wait: bool = True) -> None:
        """Give back what this handle was granted. `wait`: until the cluster has confirmed it."""

    async def __aenter__(self) -> AsyncGrant:
        """Acquire.  If the lock is lost, the body is cancelled.

        Raises:
            TimedOut: The handle was made with a `timeout`, which has passed. Nothing is held.
        """
        hold, block = entering(self), Block()
        grant = await self._enter(hold, block)
        block.cancel_at_loss()
        return grant

    @always_released
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        """Release.

        Raises:
            LockLost: The lock was lost while the body ran. Not raised if the body raised an
                exception itself.
        """
        held = hold.result or self._grant_to_release()
        await _end_async_body(None if held is None else held.grant._block, error, partial(self._leave, hold.result))

    async def _enter(self, hold: Hold, block: Block) -> AsyncGrant:
        """Acquire for a `with` statement (for both clients)."""
        grant = await self.acquire()
        held = hold.result = self._held.with_grant(grant)
        assert held is not None
        held.is_in_statement = hold.exit is not None
        grant._open_block(block, held.site)
        if held.is_in_statement:
            grant._start_work(callers.caller())
        return grant

    async def _leave(self, held: HeldGrant | None, error: BaseException | None) -> None:
        """Release the grant of the task that started a `with` statement (for both clients).

        `held`: the grant that it got then; None if `__aenter__` was called without a statement. `error`: the exception of the body.
        """
        if held is None:
            await self._release_at_end(self._grant_to_release(), error)
            return
        present = self._grant_held_by(held.holder)
        if present is None and self._reentrant:  # the body may have released the lock, and acquired it again
            present = self._held.latest_of_caller(held.caller)
        if present is None:  # The `with` body has already released the lock. Raise, instead of releasing another task's grant.
            raise NotHolder(f"this handle does not hold {self.path}")
        present.is_in_statement = False
        # a non-reentrant handle does not need this call, because its release marks the work under the lock as finished
        if self._reentrant:
            self._client.leave_work(self.path, present.grant.token, callers.caller())
        with callers.ActingFor(present.holder):
            await self._release_at_end(present, error)

    async def _leave_grant(self, grant: AsyncGrant, error: BaseException | None) -> None:
        """Release `grant` at the end of its own `with` statement."""
        held = self._held.with_grant(grant)
        if held is None:
            raise NotHolder(
                f"{self.path} is not held under token {grant.token}: it was released before the end of the `with` block"
            )
        await self._leave(held, error)

    async def _release_grant(self, grant: AsyncGrant) -> None:
        """Release `grant`, whichever task has acquired it. Does nothing if it is released already."""
        grant._end_block()
        held = self._held.with_grant(grant)
        if held is not None:
            held.is_in_statement = False
            with callers.ActingFor(held.holder):
                await self.release()

    async def _release_at_end(self, held: HeldGrant | None, error: BaseException | None) -> None:
        """`held`: the grant that `release` will find.  `error`: the exception of the body."""
        block = None if held is None else held.grant._block
        # Make the error now, because the release discards the record of the break.
        lost = block.error() if block is not None and block.is_lost else None
        try:
            await self.release(wait=not isinstance(error, INTERRUPTIONS))
        except (OutcomeUnknown, LostError) as failure:
            if error is None and not isinstance(failure, OutcomeUnknown):
                raise
            if not (isinstance(error, LockLost) and isinstance(failure, LockLost)):
                logger.warning("releasing %s at the end of the `with` block: %s", self.path, failure)
        # A release can succeed after a loss: if a break has waited for it, or if it is not the last one of a reentrant lock.
        if error is None and lost is not None:
            raise lost

    def _can_acquire(self, holder: Hashable, site: callers.CallSite, operation: Acquiring) -> bool:
        """Return whether `holder` can acquire something with this handle.

        False: it holds a lock already, and does not want to wait. Raises `InvalidRequest` if it would wait for itself.
        """
        if holder in self._acquiring:
            raise InvalidRequest(f"this handle already waits for {self.path} in this thread or task")
        held = self._held.get(holder)
        if held is None:
            return True
        is_held = held.grant._is_held_even_while_closing()
        if not is_held and not (held.is_in_statement and held.site.job != site.job):
            self._forget_grant(held)
            self._release_if_broken(held.grant.token)
            return True
        if not callers.is_same_job(held.site, site):
            self._held.detach(held)
            return True
        # This handle already holds the resource. A call that does not wait gets "busy", unless it wants only some permits of a
        # semaphore, which may be free.
        may_have_more = isinstance(operation, SemaphoreAcquire) and operation.permits < operation.limit
        if operation.wait_ms == 0 and not may_have_more:
            self._refusal = NotGranted("busy", self._owner)
            return False
        raise InvalidRequest(f"this handle already holds {self.path} in this thread or task: a second holder needs its own handle")

    def _release_if_broken(self, token: FencingToken) -> LockBroken | None:
        """Release a broken lock that no work needs, because the break may wait for that.  Return the break, if any."""
        driver = self._client.driver()
        revocation = driver.session.revocation(self._full_path, token)
        if revocation is None:
            return None
        driver.submit_and_forget(LockRelease(self._full_path, token))
        return revocation.broken

    def _grant_of(self, result: Result, session: ClientSession) -> AsyncGrant | None:
        if type(result) in _GRANT_TYPES and session.session_id is not None and session.attachment_id is not None:
            token: FencingToken = result.token  # type: ignore[assignment, union-attr]
            if not session.holds(self._full_path, token) and (broken := self._release_if_broken(token)) is not None:
                raise broken_error(self.path, token, broken.by, broken.reason)
            return AsyncGrant(
                self.path, token, session.session_id, session.attachment_id, self._core, self._query_holder, self._leave_grant
            )
        if type(result) is NotGranted:
            self._refusal = result
            return None
        # The grant and the loss of its session arrived in the same loop iteration, so the lock is lost.
        session.check_usable()  # if the client was closed, this raises an error with the reason
        raise LockLost(f"{self.path} was granted, but the session ended at the same moment")


async def _end_async_body(
    block: Block | None, error: BaseException | None, release: Callable[[BaseException | None], Awaitable[None]]
) -> None:
    """Release at the end of `async with`.  Raises `LockLost` if the body was cancelled for a loss.  `error`: its exception."""
    if block is None:
        await release(error)
        return
    lost = block.error() if block.take_back_cancellation(error) else None
    try:
        if block.is_lost:
            await block.wait_for_threads()
    finally:
        block.end()
        await release(lost or error)
    if lost is not None:
        raise lost from error


def _has_own_timeout(timeout: Seconds | None, *, blocking: bool) -> bool:
    """`acquire(True)` has none: that is how programs call a lock of `threading`."""
    return not blocking or (timeout is not None and timeout is not True)


def _lost_error(client: Core, path: str, token: FencingToken, session_id: SessionId) -> LockLost:
    """Return the error for a grant that is not held any more."""
    revocation = client.revocation(path, token)
    if revocation is not None and revocation.broken is not None:
        return broken_error(path, token, revocation.broken.by, revocation.broken.reason)
    return LockLost(f"{path} is not held any more: {client.why_lost(session_id) or 'it was released'}", token=token)


def broken_error(path: str, token: FencingToken, by: Owner, reason: str) -> LockLost:
    """Return the error for the holder of a lock that an operator has broken."""
    who = by.describe()
    return LockLost(f"{path} was taken from token {token} by {who}: {reason}", token=token, broken_by=who, reason=reason)


def own_block_error(path: str, advice: str = "") -> InvalidRequest:
    """Return the error for a wait that could end only after a `with` block that the caller is in."""
    return InvalidRequest(
        f"this thread or task is inside a `with` block of {path}, and would wait for itself: take it only once{advice}"
    )


def cancelled_error(path: str) -> TimedOut:
    """Return the error for a wait that was ended."""
    return TimedOut(f"the wait for {path} was ended by cancel()")


def dismissed_error(path: str, token: FencingToken) -> LockLost:
    """Return the error for a holder whose session an operator is ending."""
    return LockLost(f"the session that holds {path} under token {token} is being ended: stop work that needs it", token=token)


def _not_held_error(path: str, token: FencingToken) -> LockLost:
    return LockLost(f"{path} is not held under token {token} any more: stop work that needs it", token=token)


def translate_release_error(error: CoordError, path: str, token: FencingToken, turn: Turn) -> CoordError:
    """Translate an error of `RELEASE_ERRORS`: return `LockLost` if the lock was lost before the release.

    `turn`: the loop turn in which the release was sent. If the lease was valid then, the lock does not count as lost when the
    lease ends, or the client closes, before the response.
    """
    if turn.was_leased and error.details.get("by") in (BY_LEASE, BY_CLOSE):
        return OutcomeUnknown(
            f"no node has confirmed the release of {path}; it is free when its session has expired, at the latest"
        )
    if isinstance(error, OutcomeUnknown) and "lost" not in error.details:
        return error
    return lost_before_release(path, token, error)


def lost_before_release(path: str, token: FencingToken, error: CoordError) -> LockLost:
    # If an operator has broken the lock, copy the operator's name and reason into the new error.
    known = {key: value for key, value in error.details.items() if key in ("broken_by", "reason")}
    return LockLost(
        f"{path} was lost before it was released, so another process may have held it meanwhile: {error.message}",
        token=token,
        **known,
    )


def _lost_while_waiting(error: OutcomeUnknown, why_lost: LostError | None) -> CoordError:
    """Return the error to raise. If the session was lost, the outcome of an acquire is known: nothing is held."""
    code = error.details.get("lost")
    if code is None:
        return error
    if error.details.get("by") == BY_CLOSE:
        return SessionClosed("the client was closed while this call waited: nothing is held")
    return error_from_wire(code, f"the session was lost while waiting: nothing is held, acquire again ({why_lost})", {})
