"""Clients that use semaphores, rate limiters, and locks that stay closed after their release or are broken.

Each process has such a worker, which does one thing at a time.  The checkers compare the log.  The worker also checks its client:
it must report a lock as held until the lock is released or the session ends, and no longer.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from coord_core.client.session.session import CallId, Outcome, SessionState
from coord_core.errors import CoordError
from coord_core.protocol.barriers import BarrierWait
from coord_core.protocol.base import Owner
from coord_core.protocol.limiters import RateAcquire, RateGranted, RateRefused
from coord_core.protocol.locks import Granted, LockAcquire, LockBreak, LockBroken, LockInfo, LockRelease, LockState
from coord_core.protocol.read_write import ReadWriteAcquire, ReadWriteGranted, ReadWriteRelease
from coord_core.protocol.results import Done, NotGranted
from coord_core.protocol.semaphores import PermitsGranted, SemaphoreAcquire, SemaphoreRelease, SemaphoreSetLimit
from coord_core.protocol.unions import Acquiring, Holding, Operation
from coord_core.types import FencingToken, SessionId
from tests.simulator.checkers.mutual_exclusion import Belief
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND, Violation
from tests.simulator.workloads.locks import CLOSING_LOCKS, LIMITERS, SEMAPHORES, Habits, SharedRecords, believes

#: The default number of permits of a semaphore, and the largest limit that a client sets.
PERMITS, LIMIT_MAX = 3, 5
#: The rate limit: a number of permits, and the period in milliseconds.
RATE = (1, 150)


class ClaimWorker:
    """One thread of a process."""

    def __init__(self, process: ClientProcess, shared_records: SharedRecords, habits: Habits, rng: random.Random) -> None:
        self._process = process
        self._shared_records = shared_records
        self._habits = habits
        self._rng = rng
        #: A description of what this thread waits for or holds; empty if it is idle.
        self.doing = ""
        self._release_now: Callable[[], None] | None = None
        self._waits_for: CallId | None = None
        # A counter of grants, so that timers of earlier grants are ignored.
        self._holding = 0

    def start(self) -> None:
        self._schedule_next_action()

    def finish_work(self) -> None:
        """Release everything, and stop waiting: a low limit may let no request through."""
        if self._release_now is not None:
            self._release_now()
        elif self._waits_for is not None:
            self._process.later(MILLISECOND, self._cancel, self._waits_for)

    def _schedule_next_action(self) -> None:
        self.doing = ""
        self._process.later(self._rng.randint(MILLISECOND, self._habits.think_us_max), self._start_action)

    def _start_action(self) -> None:
        if self._shared_records.is_finishing or self.doing or self._process.session.state is SessionState.CLOSED:
            return
        try:
            self._choose_action(self._rng.random())
        except CoordError as error:
            # An attached process accepts no more calls after the end of its session.
            self.doing = ""
            self._process.log_event(f"can do no more: {error}")

    def _choose_action(self, choice: float) -> None:
        """Start one of the possible actions.  `choice`: a random number from 0 to 1."""
        if choice < 0.4:
            self._take_permits(self._rng.choice(SEMAPHORES))
        elif choice < 0.75:
            self._take_lock(self._rng.choice(CLOSING_LOCKS))
        elif choice < 0.85:
            self._query_and_break(self._rng.choice(CLOSING_LOCKS))
        elif choice < 0.9:
            self._set_limit(self._rng.choice(SEMAPHORES))
        else:
            self._use_limiter(self._rng.choice(LIMITERS))

    # --- acquiring ----------------------------------------------------------------------------------------------------------------

    def _take_permits(self, path: str) -> None:
        owner = Owner("simulated", 1, self._shared_records.name(self._process))
        wanted = self._rng.randint(1, PERMITS)
        limit = self._rng.choice((PERMITS, self._rng.randint(wanted, LIMIT_MAX)))
        self._acquire(SemaphoreAcquire(path, self._draw_wait_ms(), owner, wanted, limit), PermitsGranted)

    def _take_lock(self, path: str) -> None:
        owner = Owner("simulated", 1, self._shared_records.name(self._process))
        self._acquire(LockAcquire(path, self._draw_wait_ms(), owner, self._rng.choice((0, 300, 1_500))), Granted)

    def _draw_wait_ms(self) -> int | None:
        return self._rng.choice((0, 300, 2_000, None))

    def _acquire(self, operation: Acquiring, success: type[Holding]) -> None:
        self.doing = f"get {operation}"

        def then(outcome: Outcome) -> None:
            self._waits_for = None
            match outcome:
                case Granted() | PermitsGranted() | ReadWriteGranted() if isinstance(outcome, success):
                    self._hold(operation, outcome.token)
                case NotGranted() | CoordError():
                    self._schedule_next_action()
                case _:
                    raise Violation(f"{self._process.name}: {operation} came back as {outcome}")

        self._wait_for(operation, then)

    def _wait_for(self, operation: Acquiring | BarrierWait, then: Callable[[Outcome], None]) -> None:
        """Send a request that may wait for long, and sometimes cancel it."""
        self._waits_for = call = self._process.call(operation, then)
        if operation.wait_ms != 0 and self._rng.random() < self._habits.cancels:
            self._process.later(self._rng.randint(1, 1_000) * MILLISECOND, self._cancel, call)

    def _cancel(self, call: CallId) -> None:
        self._process.session.cancel(call, self._process.now_ms())

    # --- holding ------------------------------------------------------------------------------------------------------------------

    def _hold(self, operation: Acquiring, token: FencingToken) -> None:
        process = self._process
        process.log_event(f"holds {operation.path}, token {token}")
        self._shared_records.beliefs.begins(operation.path, self._make_holder_record(operation, token))
        self.doing = f"hold {operation.path}, token {token}"
        self._holding += 1
        session_id = process.session.session_id
        self._release_now = lambda: self._release(operation, token, session_id)
        if self._shared_records.is_finishing:
            # Later, because the session must not be called from its own callback.
            process.later(MILLISECOND, self.finish_work)
        else:
            process.later(self._rng.randint(MILLISECOND, self._habits.hold_us_max), self._release_if_current, self._holding)

    def _make_holder_record(self, operation: Acquiring, token: FencingToken) -> Belief:
        process, void = self._process, self._shared_records.broken_at_once
        holds = partial(believes, process, process.boot_id, process.session, operation.path, token)
        belief = Belief(operation.owner.label, token, lambda: holds() and token not in void)
        if isinstance(operation, SemaphoreAcquire):
            return replace(belief, permits=operation.permits, limit=LIMIT_MAX)
        return replace(belief, reads=isinstance(operation, ReadWriteAcquire) and not operation.writes)

    def _release_if_current(self, holding: int) -> None:
        if self._release_now is not None and self._holding == holding:
            self._release_now()

    def _release(self, operation: Acquiring, token: FencingToken, session_id: SessionId | None) -> None:
        self._release_now = None
        process, session, path = self._process, self._process.session, operation.path
        believed = session.believes_held(path, token, process.now_ms())
        self._shared_records.beliefs.ends(path, token)
        # `session_id` is None if the session was lost or closed in the loop iteration in which it got the grant.
        if session_id is None or session.session_id != session_id:
            if believed:
                raise Violation(f"{process.name} believes in {path}, token {token}, of a session that is over")
            self._schedule_next_action()
            return
        is_leased = session.lease_deadline_ms is not None and process.now_ms() < session.lease_deadline_ms
        if is_leased and not believed and session.revocation(path, token) is None:
            raise Violation(f"{process.name} forgot that it holds {path} under token {token}")
        release: Operation = SemaphoreRelease(path, token)
        if isinstance(operation, ReadWriteAcquire):
            release = ReadWriteRelease(path, token)
        if isinstance(operation, LockAcquire):
            release = LockRelease(path, token, 0 if self._shared_records.is_finishing else self._rng.choice((0, 0, 400)))
        self.doing = f"give back {path}, token {token}"
        process.call(release, self._on_outcome)
        if session.believes_held(path, token, process.now_ms()):
            raise Violation(f"{process.name} believes in {path}, token {token}, which it gives back")

    # --- other operations ---------------------------------------------------------------------------------------------------------

    def _query_and_break(self, path: str) -> None:
        self.doing = f"look at {path}"

        def then(outcome: Outcome) -> None:
            last = (outcome.holder or outcome.closed) if isinstance(outcome, LockState) else None
            if last is None or self._shared_records.is_finishing or self._process.session.state is SessionState.CLOSED:
                self._schedule_next_action()
            else:
                # Later, because the session must not be called from its own callback.
                self._process.later(MILLISECOND, self._break_lock, path, last.token)

        self._process.ask(LockInfo(path), then)

    def _break_lock(self, path: str, token: FencingToken) -> None:
        self.doing = f"break {path}, token {token}"
        owner = Owner("simulated", 1, self._shared_records.name(self._process))
        self._shared_records.broken_at_once.add(token)
        try:
            self._process.call(LockBreak(path, token, "by chance", owner), self._on_outcome)
        except CoordError:
            self.doing = ""

    def _set_limit(self, path: str) -> None:
        self.doing = f"set the limit of {path}"
        self._process.call(SemaphoreSetLimit(path, self._rng.choice((None, None, 1, 2, LIMIT_MAX))), self._on_outcome)

    def _use_limiter(self, path: str) -> None:
        self.doing = f"ask {path}"
        wait_ms = self._rng.choice((0, 0, 400, 2_000))
        amount, bursts = self._rng.randint(1, 3), self._habits.bursts
        self._process.call(RateAcquire(path, wait_ms, amount, *RATE, bursts[min(amount, len(bursts)) - 1]), self._on_outcome)

    def _on_outcome(self, outcome: Outcome) -> None:
        match outcome:
            case Done() | LockBroken() | RateGranted() | RateRefused() | NotGranted() | CoordError():
                self._schedule_next_action()
            case _:
                raise Violation(f"{self._process.name}: {self.doing} came back as {outcome}")
