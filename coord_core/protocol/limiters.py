"""Rate limiters: token buckets in cluster time.

A bucket holds up to `burst` permits, and is refilled continuously with `permits` every `per_ms` milliseconds.  It starts full.  All
arithmetic uses integers, in units of 1/`per_ms` permit, so replicas agree exactly.
"""

from coord_core.protocol.base import AnswerStruct, OperationStruct, QueryStruct, ResultStruct

#: Upper bounds for the permits, the period and the burst of a rate.  They are chosen so that the bucket's level, counted in
#: fractions of a permit, fits into 63 bits, both when the bucket is full and when it is overdrawn by as much.
RATE_PERMITS_MAX = 1_000_000_000
RATE_PER_MS_MAX = 10_000_000_000
BURST_MAX = 100_000_000


class RateAcquire(OperationStruct, frozen=True, tag=24):
    """Take permits out of the bucket, or wait for them in order of arrival.

    The latest rate and burst apply to all clients.  Answers `RateGranted` or `RateRefused`.  Permits that were taken are never
    returned, even if the request is cancelled later.
    """

    path: str
    #: None: wait without a limit.  0: do not wait.
    wait_ms: int | None
    #: The number of permits to take, at most `burst`.
    amount: int
    permits: int
    per_ms: int
    burst: int


class RateGranted(ResultStruct, frozen=True, tag=21):
    """The permits were taken."""


class RateRefused(ResultStruct, frozen=True, tag=22):
    """The bucket has not enough permits.  Expected, so not an error."""

    #: "busy" (the request does not wait) or "timeout".
    reason: str
    #: The time until the permits are available, if no other client takes any.  At most ten years.
    wait_ms: int
    #: The number of waiting requests.
    waiters: int = 0


class LimiterInfo(QueryStruct, frozen=True, tag=23):
    """The level of the bucket.  Answers `LimiterState`."""

    path: str


class LimiterState(AnswerStruct, frozen=True, tag=123):
    """The rate and the bucket of a rate limiter: `permits` are added every `per_ms` milliseconds, up to `burst`.

    If `burst` is 0, the bucket is full and nobody waits, so the cluster stores nothing.  The next request sets the rate.
    """

    permits: int
    per_ms: int
    burst: int
    #: The number of whole permits in the bucket.  Below 0 if a request took more than a full bucket has.
    level: int
    waiters_total: int
