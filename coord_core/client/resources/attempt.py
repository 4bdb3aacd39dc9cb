"""Work under a lock that may be skipped: `AsyncAttempt`, of `if_free` and `once_per`. `blocking.lock_handle` has its blocking form.

A `with` statement cannot skip its body, so entering raises `Skipped`.  The body never runs without the lock.

`once_per` is a `Job` whose mark is a value below the lock's path.  The mark's TTL is the rest of the period, so cluster time
decides when the work is due again.  This process's clock only measures durations, and decides about a warning.
"""

from __future__ import annotations  # public signatures have types that only type checkers import

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import wraps
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn

from coord_core.client.arguments import check_not_deferred, coroutine_function, no_generator_function
from coord_core.client.path_templates import PathTemplate
from coord_core.client.resources.handle import Handle
from coord_core.client.resources.lock_handle import AsyncGrant, Job, cancelled_error, own_block_error
from coord_core.client.resources.value import AsyncDistributedValue
from coord_core.client.tricks.with_statement import Hold, always_released, entering
from coord_core.errors import (
    CoordError,
    InvalidRequest,
    LockLost,
    OutcomeUnknown,
    RetryableError,
    SessionExpired,
    Skipped,
    TimedOut,
)
from coord_core.system.clocks import clock
from coord_core.text import command_line, escaped, show_duration

if TYPE_CHECKING:
    from coord_core.client.resources.lock import AsyncDistributedLock

logger = logging.getLogger("coord.client")
#: Warns of late skips.  It is a logger of its own, so that a program can turn it off, and `coord lock` can turn it on.
late_skips = logging.getLogger("coord.once_per")


#: Suffix of a lock's path for the value that marks the current period's work as done.  It is stored, so it must not change.
DONE_SUFFIX = "/.once"
#: Suffix for a value that exists for a tenth of the period after a skip.
_RECENT_SKIP_SUFFIX = "/.skip"
#: A skip is late if the work has ended this long ago, or half a period ago.
_LATE_S = 2 * 3600.0

_POLL_INTERVAL_S_MIN = 0.02
_POLL_INTERVAL_S_MAX = 1.0
#: A process that waits for another process to finish the periodic work gives up if the cluster does not answer for this long.
_OUTAGE_S_MAX = 300.0


class Run:
    """One use of an attempt (for both clients): takes the lock, or raises `Skipped`."""

    def __init__(self, lock: AsyncDistributedLock) -> None:
        self._lock = lock

    async def take(self) -> AsyncGrant:
        grant = await self._lock.try_acquire()
        if grant is None:
            raise Skipped(f"{self._lock.path} is not free", reason="held")
        return grant

    async def succeed(self, grant: AsyncGrant) -> None:
        """The work has ended without an exception, and the lock is not released yet."""

    @contextmanager
    def working(self) -> Iterator[None]:
        """The work runs within this context."""
        yield


class PeriodicRun(Run):
    """A run that is skipped if another one has succeeded within the period.

    The period starts now, and not when the lock is granted: a retry that starts hours late must not suppress the next night's run.
    """

    def __init__(self, lock: AsyncDistributedLock, period_s: float, timeout_s: float | None) -> None:
        super().__init__(lock)
        self._mark = AsyncDistributedValue(lock._client, lock.path + DONE_SUFFIX)
        self._period_s = period_s
        self._start = clock()
        #: When to stop waiting for another holder of the lock.
        self._deadline = self._start + (period_s if timeout_s is None else min(timeout_s, period_s))
        self._is_free = True
        #: Why the lock cannot be acquired, for the error message. Empty if its holder is simply doing the work of the current
        #: period.
        self._unavailable_reason = ""

    async def take(self) -> AsyncGrant:
        """Waiters poll, because a job cannot wait in the lock's queue.  So only real runs appear as holders."""
        if self._lock._is_held_by_this_job():
            raise InvalidRequest(f"this handle already holds {self._lock.path} in this thread or task, and would wait for itself")
        driver = self._lock._client.driver()
        cancellations, losses = self._lock._cancellations, driver.session.losses
        grant = await self._try_acquire_lock()
        answered = clock()
        if grant is None and self._lock._timeout_ms is None and await driver.blocks.is_caller_in_own_way(self._lock._full_path):
            raise own_block_error(self._lock.path)
        while grant is None:
            pause = min(_POLL_INTERVAL_S_MIN + (clock() - self._start) / 4, _POLL_INTERVAL_S_MAX)
            await asyncio.sleep(min(pause, self._deadline - clock()))
            if self._lock._cancellations != cancellations:
                raise cancelled_error(self._lock.path)
            self._lock._client.driver().blocks.check()
            driver.session.check_nothing_lost(losses)
            if clock() >= self._deadline:
                if self._unavailable_reason:
                    raise TimedOut(f"{self._lock.path} {self._unavailable_reason}")
                raise Skipped(f"{self._lock.path} is held by another run", reason="held")
            try:
                grant = await self._try_acquire_lock()
                answered = clock()
            # Keep trying during a short outage, because the current holder may lose the lock in that outage.
            except RetryableError, OutcomeUnknown, SessionExpired, LockLost:
                if clock() >= min(answered + _OUTAGE_S_MAX, self._deadline - _POLL_INTERVAL_S_MAX):
                    raise
        return grant

    async def _try_acquire_lock(self) -> AsyncGrant | None:
        """Return the grant, or None if the lock is not free.  Raises `Skipped` if the work is done."""
        lock = self._lock
        if self._is_free and (grant := await lock.try_acquire(job=Job(done=self._mark.path))) is not None:
            return grant
        if (mark := await self._mark.get()) is not None:
            last_run = mark.value.decode(errors="replace")
            message = f"{lock.path} is done: {last_run}.  For an extra run, take the lock without once_per or --once-per"
            if await self._note_skip(last_run):
                advice = f"If the last run was a rerun by hand, `{command_line('coord locks forget', lock.path)}` ends its period"
                late_skips.warning("skipped late in the period: %s.  %s", escaped(message), advice)
            raise Skipped(message, reason="done")
        state = await lock._client.lock_state(lock.path, 0)
        self._is_free = state.holder is None and state.closed is None
        self._unavailable_reason = "" if state.closed is None else f"is closed ({state.closed.reason})"
        if state.holder is not None:
            held_s = state.holder.since_ms / 1000
            end_of_its_period = clock() - held_s + self._period_s
            # The holder started within the last period. Wait only until the holder's period ends: after that, the holder writes no
            # done marker, and this process would repeat the holder's work.
            if end_of_its_period > self._start:
                self._deadline = min(self._deadline, end_of_its_period)
            else:
                holder = state.holder.owner.describe()
                self._unavailable_reason = f"has been held by {holder} for {show_duration(held_s)}, which is longer than the period"
        return None

    async def _note_skip(self, last_run: str) -> bool:
        """Record a skip, and return whether it is late: long after the work, and not one of a series of frequent calls."""
        age_s, late_s, series_s = _seconds_since_success(last_run), min(_LATE_S, self._period_s / 2), self._period_s / 10
        is_late = age_s > late_s
        if age_s > late_s - series_s:  # the record of an earlier skip would expire before it matters
            recent = AsyncDistributedValue(self._lock._client, self._lock.path + _RECENT_SKIP_SUFFIX)
            with suppress(CoordError):  # the call is skipped in any case
                last = await recent.get()
                is_late = is_late and last is None
                # The record has the hundredth of the period that it was written in, so frequent calls rarely write.
                step = b"%d" % (100 * age_s / self._period_s)
                if last is None or last.value != step:
                    await recent.set(step, ttl=series_s)
        return is_late

    async def succeed(self, grant: AsyncGrant) -> None:
        """Write the mark.  `release(done_for=...)` cannot: it stores no text, and does not report that the cluster is full."""
        give_up = clock() + self._lock._client.session.ttl
        while True:
            try:
                self._lock._client.work_returned(grant.path, grant.token)
                await grant.check()
                if (left_s := self._start + self._period_s - clock()) > 0:
                    await self._mark.set(self._done_marker_text(left_s).encode(), ttl=left_s)
            except LockLost:
                raise
            except CoordError as error:
                if not isinstance(error, RetryableError | OutcomeUnknown) or clock() >= give_up:
                    # Never a `RetryableError`: that would tell the caller that the work has not run.
                    message = f"the work under {grant.path} has run, but may not be recorded as done, and may run again"
                    raise OutcomeUnknown(f"{message}: {error.message}") from error
                await asyncio.sleep(_POLL_INTERVAL_S_MAX)
            else:
                return

    def _done_marker_text(self, left_s: float) -> str:
        """Return the content of the mark.  It is for display, and `_seconds_since_success` reads it."""
        now = datetime.now(UTC)
        ended, due = (f"{time:%Y-%m-%d %H:%M:%S} UTC" for time in (now, now + timedelta(seconds=left_s)))
        return f"{self._lock._owner.describe()} succeeded at {ended}; runs are skipped until about {due}"

    @contextmanager
    def working(self) -> Iterator[None]:
        try:
            yield
        except SystemExit as error:  # A SIGTERM handler may raise this in the middle of the work.
            if not error.code:
                logger.warning("the work under %s was ended by sys.exit(), so it is not recorded as done", self._lock.path)
            raise


def _seconds_since_success(mark: str) -> float:
    """Return how long ago the work has ended at least, by the clocks of two machines; 0 if the mark does not say."""
    try:
        ended = datetime.fromisoformat(re.findall(r" succeeded at ([-\d :]+) UTC;", mark)[-1] + "Z")
    except IndexError, ValueError:
        return 0.0
    return (datetime.now(UTC) - ended).total_seconds() - 1  # the mark has whole seconds


class AsyncAttempt(Handle):
    """Work under a lock that may be skipped: a decorator, and a context manager.

        @client.lock("/jobs/cleanup").if_free()
        async def clean_up():
            print("no other process cleans up now")

        await clean_up()  # returns None if it is skipped

    Made by `AsyncDistributedLock.if_free` and `AsyncDistributedLock.once_per`. `async with`
    yields the grant, or raises `Skipped` instead of running its body. To go on after the
    statement, put it into `contextlib.suppress(coord_core.Skipped)`.
    """

    def __init__(self, lock: AsyncDistributedLock, new_run: Callable[[AsyncDistributedLock], Run]) -> None:
        super().__init__(lock._client, lock.path)
        self._lock = lock
        self._new_run = new_run
        # The context managers that were entered by a direct call of `__aenter__`, without a `with` statement.
        self._entered: list[AbstractAsyncContextManager[AsyncGrant]] = []

    def __bool__(self) -> NoReturn:
        raise InvalidRequest(
            f"this does not take {self._lock.path}, so it cannot be a condition: use it in `with`, or as a decorator"
        )

    def __call__[**P, T](self, function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T | None]]:
        """Decorate a coroutine function.  A call that is skipped returns None."""
        no_generator_function("function", function)
        coroutine_function("function", function)
        template = PathTemplate.of(self.path, function)

        @wraps(function)
        async def attempted(*args: P.args, **kwargs: P.kwargs) -> T | None:
            lock = self._lock_for_call(template, args, kwargs)
            async with AsyncExitStack() as stack:
                try:
                    await stack.enter_async_context(self._run_under_lock(lock))
                except Skipped:
                    return None
                return check_not_deferred(function, await function(*args, **kwargs))

        return attempted

    async def __aenter__(self) -> AsyncGrant:
        hold, running = entering(self), self._run_under_lock(self._lock)
        grant = await running.__aenter__()
        if hold.exit is None:
            self._entered.append(running)
        hold.result = running
        return grant

    @always_released
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        await (hold.result or self._entered.pop()).__aexit__(kind, error, trace)

    def _lock_for_call(self, template: PathTemplate | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> AsyncDistributedLock:
        return self._lock if template is None else self._lock._for_call(template.path_of(args, kwargs))

    @asynccontextmanager
    async def _run_under_lock(self, lock: AsyncDistributedLock) -> AsyncIterator[AsyncGrant]:
        run = self._new_run(lock)
        async with await run.take() as grant:
            with run.working():
                yield grant
            await run.succeed(grant)
