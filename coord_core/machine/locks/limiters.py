"""Rate limiters: token buckets in cluster time, with a queue of requests that the bucket has not enough permits for yet.

Rules:
- Integers only.  The level counts *units*: one permit is `per_ms` units, so each millisecond adds exactly `permits` units.
- Strictly in order of arrival.  The first waiter is served when the bucket has enough permits.  In the first version, a lower burst
  could make the bucket too small for it.  Then the waiter is served when the bucket is full, and the level falls below zero.
- A limiter exists while its bucket is not full or it has waiters.  A full bucket needs no memory: the next request names the rate.
- Clients can name different rates and bursts.  The latest apply, but the bucket counts as full only at the largest burst that was
  named while the limiter existed.  So in any period, the limiter grants at most the largest burst plus the highest rate times the
  period.
- Each limiter has one timer.  With waiters, it fires when the first one can be served, or earlier.  Without, it fires at the
  first whole second at which the bucket is full, or earlier.  So an idle cluster writes at most one entry a second to remove its
  limiters.  If the timer fires too early, which is usual because most requests only take permits, it is set again.
- A cancelled request or an ended attachment returns no permits.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from math import gcd, lcm
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import DURATION_MS_MAX, SLICE_EVERY_MS
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.base.versions import VERSION_WIDEST_BURST
from coord_core.machine.locks.claims import (
    CLAIM_ROW_BYTES,
    Claim,
    ClaimRow,
    Claims,
    Queued,
    check_wait,
    claim_row,
    claim_state,
    queue,
)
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
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Result
from coord_core.types import RequestNumber

_GRANTED = RateGranted()

_IDLE_REMOVAL_INTERVAL_MS = 1_000
#: A snapshot has 64 bits for a level.
_LEVEL_MIN = -(2**62)


class Limiter(Queued):
    __slots__ = ("as_of_ms", "burst", "level", "per_ms", "permits", "timer", "wanted", "widest")

    kind: ClassVar[str] = "rate limiter"

    def __init__(self, permits: int, per_ms: int, burst: int, as_of_ms: int) -> None:
        self.permits = permits
        self.per_ms = per_ms
        self.burst = burst
        #: The content of the bucket at the time `as_of_ms`.  One permit is `per_ms` units.
        self.level = burst * per_ms
        #: The cluster time at which `level` was last updated.
        self.as_of_ms = as_of_ms
        #: The permits that all waiters want together.
        self.wanted = 0
        #: The largest burst that any client has requested.  0: all clients have used the same rate and burst.
        self.widest = 0
        self.timer: Timer | None = None
        self.waiters = None

    @property
    def capacity(self) -> int:
        """The number of permits in a full bucket."""
        return self.widest or self.burst

    @property
    def settings(self) -> tuple[int, int, int]:
        return self.permits, self.per_ms, self.burst

    def copy(self) -> Limiter:
        """Return a bucket with the same level, which holds at most the latest burst, and has no queue and no timer."""
        copy = Limiter(*self.settings, self.as_of_ms)
        copy.level, copy.wanted = self.level, self.wanted
        return copy

    def fill(self, now_ms: int) -> None:
        """Add the units for the time until now."""
        self.level = min(self.capacity * self.per_ms, self.level + (now_ms - self.as_of_ms) * self.permits)
        self.as_of_ms = now_ms

    def change(self, permits: int, per_ms: int, burst: int) -> None:
        """Change the rate and the burst.  The bucket keeps its permits."""
        # Convert the token bucket's level to a fraction of a permit that suits both the old and the new rate, to avoid rounding.
        # If that fraction would be too small, use the smallest allowed one.  With a larger fraction, frequent requests from clients
        # with different rates would lose all permits to rounding.
        common = lcm(self.per_ms, per_ms)
        if common > RATE_PER_MS_MAX:
            common = RATE_PER_MS_MAX // per_ms * per_ms
        self.widest = max(self.capacity, burst)
        permits *= common // per_ms
        level = self.level * common // self.per_ms
        if level < 0:  # Jobs were charged for a start that is just ahead.  A slower rate must not take longer to make up for that.
            level = max(level, self.level * permits // self.permits, _LEVEL_MIN)
        self.level, self.permits, self.per_ms, self.burst = level, permits, common, burst

    def owe(self, units: int) -> None:
        """Take units that the bucket may not have yet."""
        self.level = max(_LEVEL_MIN, self.level - units)

    def change_in_first_version(self, permits: int, per_ms: int, burst: int) -> None:
        """Change the rate and the burst as version 1 does: permits above the new burst are lost."""
        self.level = min(burst * per_ms, self.level * per_ms // self.per_ms)
        self.permits, self.per_ms, self.burst = permits, per_ms, burst

    def spill(self) -> None:
        """Remove the permits above the latest burst."""
        self.level = min(self.level, self.burst * self.per_ms)

    def ms_until(self, units: int) -> int:
        """Return the time until the level reaches `units`, rounded up.  0: it has.

        At most DURATION_MS_MAX, because the waiters together can want more than a number on the wire can express.
        """
        return min(DURATION_MS_MAX, max(0, -((self.level - units) // self.permits)))


class LimiterRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rate limiter in a snapshot."""

    path: str
    permits: int
    per_ms: int
    burst: int
    level: int
    as_of_ms: int
    timer: TimerRow
    waiters: list[ClaimRow]
    widest: int = 0


_decode = msgspec.msgpack.Decoder(list[LimiterRow]).decode


class Limiters(Claims[Limiter]):
    __slots__ = ()

    noun = "rate limiter"
    named = Limiter
    watched: Mapping[str, StateOf] = {}

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {RateAcquire: self._acquire}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {LimiterInfo: self._query_info}

    # --- operations --------------------------------------------------------------------------------------------------------------

    def _acquire(self, attachment: Attachment, request: RequestNumber, operation: RateAcquire) -> Result | None:
        failure = check_wait(operation.wait_ms) or check_rate(operation)
        if failure is not None:
            return failure
        path, now_ms = operation.path, self._entry.time_ms
        limiter = self._names.find(path, Limiter)
        if isinstance(limiter, Failed):
            return limiter
        rate = operation.permits, operation.per_ms, operation.burst
        if limiter is None:
            limiter = Limiter(*rate, now_ms)
            failure = self._names.bind(path, limiter)
            if failure is not None:
                return failure
        else:
            limiter.fill(now_ms)
            if rate != limiter.settings:
                is_new = self._entry.version >= VERSION_WIDEST_BURST
                (limiter.change if is_new else limiter.change_in_first_version)(*rate)
                self._entry.awaited_locks.wake_jobs(path)
                self._serve_waiters(limiter)
            if limiter.waiters is None:
                limiter.spill()
        answer = self._take_or_wait(
            limiter, Claim(path, attachment, request, attachment.owner, now_ms, operation.amount), operation.wait_ms
        )
        self._schedule_or_remove(path, limiter)
        return answer

    def adjust(self, path: str, settings: tuple[int, int, int]) -> None:
        """Change the rate and the burst of a limiter, if it exists."""
        limiter = self._names.find(path, Limiter)
        if isinstance(limiter, Limiter) and limiter.settings != settings:
            limiter.fill(self._entry.time_ms)
            limiter.change(*settings)
            self._entry.awaited_locks.wake_jobs(path)
            self._refill_and_serve(path, limiter)

    def charge(self, path: str, bucket: Limiter, amount: int, delay_ms: int) -> None:
        """Take permits that are used after `delay_ms`.  `bucket`: a copy of the limiter as it counts now, which then has them."""
        limiter = self._names.find(path, Limiter)
        if not isinstance(limiter, Limiter):
            self._names.add(path, limiter := bucket)
        refill = delay_ms * bucket.permits
        limiter.level = min(bucket.burst * bucket.per_ms, bucket.level + refill)
        limiter.owe(amount * bucket.per_ms + refill)
        limiter.as_of_ms = self._entry.time_ms
        self._schedule_or_remove(path, limiter)

    def _take_or_wait(self, limiter: Limiter, claim: Claim, wait_ms: int | None) -> Result | None:
        units = claim.permits * limiter.per_ms
        if limiter.waiters is None and limiter.level >= units:
            limiter.level -= units
            return _GRANTED
        if wait_ms == 0:
            return _rate_refusal("busy", limiter, claim)
        failure = self._enqueue(limiter, claim, wait_ms)
        if failure is None:
            limiter.wanted += claim.permits
        return failure

    # --- serving waiters ----------------------------------------------------------------------------------------------------------

    def _serve_waiters(self, limiter: Limiter) -> None:
        """Serve waiters while the bucket has enough permits.  It was filled just before."""
        while (claim := self._next_live_waiter(limiter)) is not None:
            if limiter.level < _units_needed(limiter, claim) or self._entry.work_left <= 0:
                return
            self._stop_waiting(limiter, claim)
            limiter.level -= claim.permits * limiter.per_ms
            self._entry.reply(claim.attachment, claim.request, _GRANTED)

    def _schedule_or_remove(self, path: str, limiter: Limiter) -> None:
        """After all changes: set the timer of a limiter, or remove it."""
        head = next(iter(queue(limiter)), None)
        goal = limiter.capacity * limiter.per_ms if head is None else _units_needed(limiter, head)
        left_ms = limiter.ms_until(goal)
        if head is None and not left_ms:
            self._set_timer(path, limiter, None)
            self._names.drop(path)
            return
        if not left_ms and self._entry.work_left <= 0:
            left_ms = SLICE_EVERY_MS  # This log entry has reached its work limit, so a later entry grants the waiter its permits.
        deadline_ms = self._entry.time_ms + left_ms
        if head is None and self._entry.version >= VERSION_WIDEST_BURST:
            deadline_ms += -deadline_ms % _IDLE_REMOVAL_INTERVAL_MS
        if limiter.timer is None or limiter.timer.deadline_ms > deadline_ms:
            self._set_timer(path, limiter, deadline_ms)

    def _set_timer(self, path: str, limiter: Limiter, deadline_ms: int | None) -> None:
        if limiter.timer is not None:
            self._timers.cancel(limiter.timer)
            limiter.timer = None
        if deadline_ms is not None:
            limiter.timer = self._timers.set(deadline_ms, partial(self._on_timer, path, limiter))

    def _on_timer(self, path: str, limiter: Limiter) -> None:
        found = self._names.get_for_update(path)
        assert found is limiter, "a limiter's timer ends with the limiter"
        limiter.timer = None
        self._refill_and_serve(path, limiter)

    def _refill_and_serve(self, path: str, limiter: Limiter) -> None:
        limiter.fill(self._entry.time_ms)
        self._serve_waiters(limiter)
        self._schedule_or_remove(path, limiter)

    def _stop_waiting(self, limiter: Limiter, claim: Claim) -> None:
        super()._stop_waiting(limiter, claim)
        limiter.wanted -= claim.permits
        self._entry.awaited_locks.wake_jobs(claim.path)

    def _handle_timeout(self, limiter: Limiter, claim: Claim) -> None:
        limiter.fill(self._entry.time_ms)
        self._stop_waiting(limiter, claim)
        self._entry.reply(claim.attachment, claim.request, _rate_refusal("timeout", limiter, claim))
        self._refill_and_serve(claim.path, limiter)

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        self._after_holders_or_waiters_left(self._end_waits(ended, answer))

    def _after_holders_or_waiters_left(self, gone: Sequence[Claim]) -> None:
        for path in dict.fromkeys(claim.path for claim in gone):
            limiter = self._names.get_for_update(path)
            assert isinstance(limiter, Limiter), "each path is handled once"
            self._refill_and_serve(path, limiter)

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """End the waits: nobody would use the permits of a process that has left."""
        self.attachments_ended([attachment], answer)

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        waiting = self._waiting.get(attachment.id, {})
        if request not in waiting:
            return False  # a rate limiter never takes granted permits back
        claim = waiting[request]
        limiter = self._resource_of(claim)
        self._stop_waiting(limiter, claim)
        self._entry.reply(attachment, request, answer)
        self._refill_and_serve(claim.path, limiter)
        return True

    def state(self) -> list[Any]:
        return [
            (path, *it.settings, it.level, it.as_of_ms, _timer_row(it), list(map(claim_state, queue(it))), it.widest)
            for path, it in self.all()
        ]

    def row(self, path: str, limiter: Limiter) -> tuple[LimiterRow, int]:
        waiters = list(map(claim_row, queue(limiter)))
        row = LimiterRow(path, *limiter.settings, limiter.level, limiter.as_of_ms, _timer_row(limiter), waiters, limiter.widest)
        return row, len(path) + CLAIM_ROW_BYTES * (1 + len(waiters))

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[LimiterRow] = decode(_decode, rows)
        for row in found:
            limiter = Limiter(row.permits, row.per_ms, row.burst, row.as_of_ms)
            limiter.level, limiter.widest = row.level, row.widest
            limiter.timer = self._timers.restore(row.timer, partial(self._on_timer, row.path, limiter))
            self._restore_queue(row.path, limiter, row.waiters)
            limiter.wanted = sum(claim.terms for claim in row.waiters)
            self._names.restore(row.path, limiter)
        return len(found)

    # --- queries ------------------------------------------------------------------------------------------------------------------

    def _query_info(self, query: LimiterInfo) -> LimiterState | Failed:
        limiter = self._names.find(query.path, Limiter)
        if limiter is None:
            return LimiterState(0, 0, 0, 0, 0)
        if isinstance(limiter, Failed):
            return limiter
        level = limiter.level + (self._entry.time_ms - limiter.as_of_ms) * limiter.permits
        whole = min(limiter.burst, level // limiter.per_ms)
        common = gcd(limiter.permits, limiter.per_ms)
        return LimiterState(limiter.permits // common, limiter.per_ms // common, limiter.burst, whole, len(queue(limiter)))


def check_rate(operation: RateAcquire) -> Failed | None:
    bounds = (
        ("permits", operation.permits, RATE_PERMITS_MAX),
        ("per_ms", operation.per_ms, RATE_PER_MS_MAX),
        ("burst", operation.burst, BURST_MAX),
        ("amount", operation.amount, operation.burst),
    )
    for field, value, limit in bounds:
        if not 1 <= value <= limit:
            return failures.invalid(field, f"must be between 1 and {limit}")
    return None


def _units_needed(limiter: Limiter, claim: Claim) -> int:
    return min(claim.permits, limiter.capacity) * limiter.per_ms


def _rate_refusal(reason: str, limiter: Limiter, claim: Claim) -> RateRefused:
    """Return the refusal with the expected wait.  The limiter was filled just before, and the claim is in no queue."""
    wait_ms = limiter.ms_until((limiter.wanted + claim.permits) * limiter.per_ms)
    return RateRefused(reason, wait_ms, len(queue(limiter)))


def _timer_row(limiter: Limiter) -> TimerRow:
    assert limiter.timer is not None, "a limiter always has a timer"
    return limiter.timer.row()
