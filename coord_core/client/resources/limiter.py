"""The rate limiter: `AsyncRateLimiter`. `blocking.limiter` has the blocking form."""

import asyncio
import math
from typing import NamedTuple, SupportsFloat

from coord_core.client import arguments
from coord_core.client.arguments import IntLike, Seconds, check_int, fraction, short_repr
from coord_core.client.core import Core
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.handle import Handle
from coord_core.client.session.session import CallId
from coord_core.errors import InvalidRequest, OutcomeUnknown
from coord_core.protocol.limiters import (
    BURST_MAX,
    RATE_PER_MS_MAX,
    RATE_PERMITS_MAX,
    LimiterInfo,
    LimiterState,
    RateAcquire,
    RateGranted,
    RateRefused,
)

#: A rate is rounded to the nearest fraction with at most this denominator: 1/3 a second is exact.
_DENOMINATOR_MAX = 1_000_000
#: The maximum denominator for rates below 1 permit in 1,000,000 s. The lowest rate is 1 permit in 10,000,000 s, or 115 days.
_SLOW_DENOMINATOR_MAX = RATE_PER_MS_MAX // 1000


class Decision(NamedTuple):
    """The answer of `RateLimiter.try_acquire`; true if the caller may go ahead.

        decision = client.rate_limiter("/api/geocoder", rate=5).try_acquire()
        if not decision:
            print("try again in", decision.retry_after, "seconds")

    Attributes:
        allowed: Whether the permits were taken.
        retry_after: Seconds until the permits will be there, if nobody else takes any. 0 if
            allowed.
    """

    allowed: bool
    retry_after: float

    def __bool__(self) -> bool:
        return self.allowed


@made_by("rate_limiter", kind="rate limiter")
class AsyncRateLimiter(Handle):
    """A rate limiter: at most `rate` permits a second over all processes, `burst` at once.

        limiter = client.rate_limiter("/api/geocoder", rate=5, burst=10)
        if await limiter.acquire(timeout=10):
            print("call the geocoder")

    Every call sends the rate and the burst of its handle. The last ones that the cluster
    received apply to all clients. If handles disagree, the permits of any period are at most
    the largest burst plus the highest rate times the period.

    Made by `AsyncClient.rate_limiter`.

    Attributes:
        burst: The number of permits that can be taken at once.
    """

    burst: int

    def __init__(self, client: Core, path: str, rate: SupportsFloat, burst: IntLike | None) -> None:
        super().__init__(client, path)
        self._permits, self._per_ms, self.burst = parse_rate(rate, burst)
        # The calls of `acquire` that may wait, and have no answer yet.
        self._waiting: set[CallId] = set()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path} {self._permits} a {self._per_ms} ms, burst {self.burst}>"

    async def try_acquire(self, permits: IntLike = 1) -> Decision:
        """Take permits if they are there and nobody waits for them. Permits are not given back.

        Args:
            permits: How many to take; at most `burst`.

        Returns:
            A `Decision`: true if they were taken; otherwise `retry_after` says when to try
            again.

        Raises:
            InvalidRequest: More permits than the burst.
            Unavailable: No permits were taken; try again.
            OutcomeUnknown: Not answered in time; the permits may have been taken.
            WrongType: The path belongs to a resource of another type.
        """
        result = await self._request_permits(permits, 0)
        if isinstance(result, RateGranted):
            return Decision(True, 0)
        if isinstance(result, RateRefused):
            return Decision(False, result.wait_ms / 1000)
        raise OutcomeUnknown(
            f"the cluster did not answer in time; permits may have been taken from {self.path}, but do not use them"
        )

    async def acquire(self, permits: IntLike = 1, timeout: Seconds | None = None) -> bool:
        """Take permits, waiting for them in order of arrival.

        If the time passes or the task is cancelled, the call leaves the queue. If the permits
        come at that very moment, they are used up all the same.

        Args:
            permits: How many to take; at most `burst`.
            timeout: Seconds to wait; 0 does not wait, None waits without limit.

        Returns:
            True if they were taken; False if the time passed first.

        Raises:
            SessionExpired: The session was lost while waiting. No permits were taken.
            CoordError: As `try_acquire` does.
        """
        return isinstance(await self._request_permits(permits, arguments.acquire_wait_ms(timeout)), RateGranted)

    async def cancel(self) -> None:
        """End all calls of `acquire` that wait through this handle, in whichever task.

        They return False.
        """
        self._client.check_loop()
        for call in self._waiting:
            self._client.driver().cancel(call)

    async def state(self) -> LimiterState:
        """Return how many permits are there and how many callers wait.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state: LimiterState = await self._client.driver().ask(LimiterInfo(self._full_path))
        return state

    async def _request_permits(self, permits: IntLike, wait_ms: int | None) -> object:
        driver = self._client.driver()
        amount = check_int("permits", permits, 1)
        if amount > self.burst:
            error_text = f"permits must be at most {self.burst}, the burst of this rate limiter, not {amount}"
            raise InvalidRequest(error_text, field="permits")
        operation = RateAcquire(self._full_path, wait_ms, amount, self._permits, self._per_ms, self.burst)
        driver.check_loop()
        call, future = driver.submit(operation)
        if wait_ms != 0:
            self._waiting.add(call)
        try:
            return await future
        except asyncio.CancelledError:
            driver.withdraw(call, future, self._full_path)
            raise
        finally:
            self._waiting.discard(call)


def parse_rate(rate: SupportsFloat, burst: IntLike | None) -> tuple[int, int, int]:
    """Return permits, milliseconds and burst.  Raises `InvalidRequest`."""
    per_s = fraction(rate)
    if per_s <= 0:
        raise InvalidRequest(f"rate must be a number of permits a second above 0, not {short_repr(rate)}", field="rate")
    if per_s * _SLOW_DENOMINATOR_MAX < 1:
        raise InvalidRequest(f"rate must be at least 1 permit in 115 days, not {short_repr(rate)} permits a second", field="rate")
    exact = per_s.limit_denominator(_DENOMINATOR_MAX if per_s * _DENOMINATOR_MAX >= 1 else _SLOW_DENOMINATOR_MAX) / 1000
    if exact.numerator > RATE_PERMITS_MAX:  # this happens with a calculated rate, such as 2855.4515300872113
        exact = per_s.limit_denominator(max(1, int(RATE_PERMITS_MAX / per_s))) / 1000
    if exact.numerator > RATE_PERMITS_MAX:
        raise InvalidRequest(f"rate={short_repr(rate)} permits a second is too large", field="rate")
    most = check_int("burst", max(1, math.ceil(per_s)) if burst is None else burst, 1, BURST_MAX)
    return exact.numerator, exact.denominator, most
