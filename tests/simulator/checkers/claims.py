"""Checks semaphores, rate limiters, and locks that are closed or broken, after each entry.

From the operations and their answers alone, the checker calculates until when a lock must stay closed, which fencing tokens are
invalid, and the level of a rate limiter.  It compares the state machine with that.
"""

from dataclasses import dataclass, field
from fractions import Fraction

from coord_core.machine import Applied
from coord_core.machine.base.versions import VERSION_OWN_LIMITS, VERSION_WIDEST_BURST
from coord_core.protocol.commands import CloseAttachment
from coord_core.protocol.limiters import RateAcquire, RateGranted
from coord_core.protocol.locks import LockAcquire, LockBroken, LockInfo, LockParty, LockRelease, LockState
from coord_core.protocol.results import Done
from coord_core.protocol.semaphores import PERMITS_MAX, SemaphoreAcquire, SemaphoreInfo, SemaphoreParty, SemaphoreState
from coord_core.protocol.unions import Call, Command, Operation, Result
from coord_core.types import AttachmentId, RequestNumber, SessionId
from tests.simulator.checkers.applied import ObservedMachine
from tests.simulator.simulator import Violation

#: For each answered request: the id of the client process, the request number, and the result.
type Answers = list[tuple[AttachmentId, RequestNumber, Result]]


@dataclass(slots=True)
class ExpectedLock:
    """The expected state of a lock after the last entry."""

    holder: LockParty | None = None
    #: The lock must not be granted before this cluster time.
    closed_until_ms: int = 0
    #: The delay that the holder has requested between its release and the next grant.
    delay_ms: int = 0


@dataclass(slots=True)
class Bucket:
    """The expected level of a rate limiter, as an exact fraction."""

    level: Fraction
    as_of_ms: int


@dataclass
class ClaimChecks:
    """`locks`, `semaphores` and `limiters`: the paths that are checked."""

    locks: tuple[str, ...]
    semaphores: tuple[str, ...]
    limiters: tuple[str, ...]
    #: The burst sizes that clients request.  The largest one applies.
    bursts: tuple[int, ...]
    operations: dict[tuple[AttachmentId, RequestNumber], Operation] = field(default_factory=dict)
    closing: dict[str, ExpectedLock] = field(default_factory=dict)
    #: The fencing tokens of broken locks, which must never be valid again.
    void: set[tuple[str, int]] = field(default_factory=set)
    #: The highest fencing token of each semaphore.
    granted: dict[str, int] = field(default_factory=dict)
    #: The limit of each semaphore after the last entry.
    limits: dict[str, int] = field(default_factory=dict)
    #: The limit that each request for permits has named, by its label.  Only from machine version 7 on.
    own_limits: dict[str, int] = field(default_factory=dict)
    #: The semaphores whose limit was set after the last entry.
    fixed: set[str] = field(default_factory=set)
    buckets: dict[str, Bucket] = field(default_factory=dict)
    #: Requests that a rate limiter has granted.
    spent: set[tuple[AttachmentId, RequestNumber]] = field(default_factory=set)
    #: The cluster time at which each session ended.
    ended_sessions: dict[SessionId, int] = field(default_factory=dict)
    #: When each client process left its session.  Separate from the sessions, because a session has the same number as its first
    #: process.
    ended_attachments: dict[AttachmentId, int] = field(default_factory=dict)
    #: Number of events by kind, so that tests can check that a run covered them.
    seen: dict[str, int] = field(default_factory=dict)

    def applied(self, machine: ObservedMachine, index: int, command: Command, applied: Applied) -> None:
        """The first node has applied an entry."""
        self.ended_sessions.update(dict.fromkeys(applied.closed, machine.time_ms))
        if type(command) is CloseAttachment and command.session not in self.ended_sessions:
            self.ended_attachments.setdefault(command.attachment, machine.time_ms)
        answers = list(applied.replies)
        if type(command) is Call:
            if isinstance(command.operation, SemaphoreAcquire) and command.operation.path in self.semaphores:
                self._record_own_limit(machine, command.operation)
            self.operations.setdefault((command.attachment, command.request), command.operation)
            if applied.result is not None:
                answers.append((command.attachment, command.request, applied.result))
        for path in self.locks:
            self._check_lock(machine, path, index, answers)
        for path in self.semaphores:
            self._check_semaphore(machine, path)
        self._check_limiters(machine, answers)

    # --- locks --------------------------------------------------------------------------------------------------------------------

    def _check_lock(self, machine: ObservedMachine, path: str, index: int, answers: Answers) -> None:
        state = machine.query(LockInfo(path))
        if not isinstance(state, LockState):
            raise Violation(f"{path} cannot be looked at: {state}")
        lock = self.closing.setdefault(path, ExpectedLock())
        former, holder = lock.holder, state.holder
        if former is not None and (holder is None or holder.token != former.token):
            self._how_grant_ended(machine, path, lock, former, answers)
        self._record_breaks(path, lock, answers)
        if holder is not None and (former is None or holder.token != former.token):
            self._check_new_grant(machine, path, lock, holder, index)
        self._check_lock_delay(machine, path, lock, state)
        lock.holder = holder

    def _how_grant_ended(
        self,
        machine: ObservedMachine,
        path: str,
        lock: ExpectedLock,
        former: LockParty,
        answers: Answers,
    ) -> None:
        """Return how the holder's grant has ended, and whether this closes the lock."""
        for attachment, request, result in answers:
            operation = self.operations.get((attachment, request))
            is_release = isinstance(operation, LockRelease) and (operation.path, operation.token) == (path, former.token)
            if is_release and isinstance(result, Done) and operation.quarantine_ms:  # type: ignore[union-attr]
                lock.closed_until_ms = machine.time_ms + operation.quarantine_ms  # type: ignore[union-attr]
                self._count_event("quarantine")
        ended_ms = self.ended_attachments.get(former.attachment, self.ended_sessions.get(former.session))
        if ended_ms is not None:
            lock.closed_until_ms = ended_ms + lock.delay_ms
            self._count_event("delay" if lock.delay_ms else "end without delay")

    def _record_breaks(self, path: str, lock: ExpectedLock, answers: Answers) -> None:
        for _, _, result in answers:
            # This may also be the cached answer of an earlier entry.  It then changes nothing here.
            if isinstance(result, LockBroken) and result.path == path and (path, int(result.token)) not in self.void:
                self.void.add((path, int(result.token)))
                lock.closed_until_ms = 0
                self._count_event("broken")

    def _check_new_grant(self, machine: ObservedMachine, path: str, lock: ExpectedLock, holder: LockParty, index: int) -> None:
        if machine.time_ms < lock.closed_until_ms:
            raise Violation(
                f"{path}: {holder.owner.label} was granted at {machine.time_ms} ms, it is closed until {lock.closed_until_ms} ms"
            )
        if holder.token != index:
            raise Violation(f"{path}: token {holder.token} granted at {index}")
        for (attachment, _), operation in reversed(self.operations.items()):
            if attachment == holder.attachment and isinstance(operation, LockAcquire) and operation.owner == holder.owner:
                lock.delay_ms = operation.delay_ms
                return
        raise Violation(f"{path}: nobody asked as {holder.owner.label}")

    def _check_lock_delay(self, machine: ObservedMachine, path: str, lock: ExpectedLock, state: LockState) -> None:
        if state.holder is not None and (path, int(state.holder.token)) in self.void:
            raise Violation(f"{path} is held under token {state.holder.token}, which was broken")
        must = state.holder is None and machine.time_ms < lock.closed_until_ms
        if must != (state.closed is not None):
            raise Violation(f"{path} at {machine.time_ms} ms: {state}, it must be closed until {lock.closed_until_ms} ms")
        if state.closed is not None and state.closed.left_ms != lock.closed_until_ms - machine.time_ms:
            raise Violation(f"{path} says that it opens in {state.closed.left_ms} ms; it is closed until {lock.closed_until_ms} ms")
        if state.holder is None and state.closed is None and state.waiters:
            raise Violation(f"{path} is free and {state.waiters_total} wait for it")
        for party in (*state.waiters, *(() if state.holder is None else (state.holder,))):
            self._check_session_alive(machine, path, party)

    # --- semaphores ---------------------------------------------------------------------------------------------------------------

    def _record_own_limit(self, machine: ObservedMachine, operation: SemaphoreAcquire) -> None:
        limit = operation.limit if machine.version >= VERSION_OWN_LIMITS else PERMITS_MAX
        self.own_limits.setdefault(operation.owner.label, limit)

    def _limit_for(self, party: SemaphoreParty, *, is_set: bool) -> int:
        return PERMITS_MAX if is_set else self.own_limits.get(party.owner.label, PERMITS_MAX)

    def _check_semaphore(self, machine: ObservedMachine, path: str) -> None:
        state = machine.query(SemaphoreInfo(path))
        if not isinstance(state, SemaphoreState):
            raise Violation(f"{path} cannot be looked at: {state}")
        for party in (*state.holders, *state.waiters):
            self._check_session_alive(machine, path, party)
        former_limit, was_set = self.limits.pop(path, 0), path in self.fixed
        (self.fixed.add if state.set else self.fixed.discard)(path)
        if state.limit is None:
            return
        self.limits[path] = state.limit
        taken = sum(party.permits for party in state.holders)
        if taken != state.taken:
            raise Violation(f"{path}: {state.taken} permits are said to be taken, {taken} are")
        newest = max((int(party.token) for party in state.holders), default=0)
        before = self.granted.get(path, 0)
        if newest > before:
            self.granted[path] = newest
            self._count_event("permits")
            # An entry first ends the waits that have timed out, which can grant permits.  Then its command may lower the limit.
            if taken > max(former_limit, state.limit):
                raise Violation(f"{path}: {taken} permits were held when one more was granted, there are {state.limit}")
            if taken > self._limit_for(state.holders[-1], is_set=was_set or state.set):
                raise Violation(f"{path}: {state.holders[-1].owner.label} was granted permits beyond its own limit")
        late = [party for party in state.waiters if party.token <= self.granted.get(path, 0)]
        if late:
            raise Violation(f"{path}: {late[0].owner.label} waits and was passed")
        if not state.waiters or machine.has_pending_grants(path):
            return
        if taken + state.waiters[0].permits <= min(state.limit, self._limit_for(state.waiters[0], is_set=state.set)):
            raise Violation(f"{path}: {state.waiters[0].owner.label} waits for permits that are there")

    def _check_session_alive(self, machine: ObservedMachine, path: str, party: LockParty | SemaphoreParty) -> None:
        if machine.is_ending(party.attachment):
            return  # The client is being removed.  One log entry frees only some of its locks; the rest follow later.
        if party.session in self.ended_sessions or party.attachment in self.ended_attachments:
            raise Violation(f"{path}: {party.owner.label} holds or waits, its session {party.session} has ended")

    # --- rate limiters ------------------------------------------------------------------------------------------------------------

    def _check_limiters(self, machine: ObservedMachine, answers: Answers) -> None:
        for attachment, request, result in answers:
            key = attachment, request
            # A repeated request gets the same answer, and takes no further permits.
            if isinstance(result, RateGranted) and key not in self.spent:
                self.spent.add(key)
                self._spend_permits(machine, self.operations[key])

    def _spend_permits(self, machine: ObservedMachine, operation: Operation) -> None:
        assert isinstance(operation, RateAcquire)
        now_ms = machine.time_ms
        widest = Fraction(max(self.bursts))
        bucket = self.buckets.setdefault(operation.path, Bucket(widest, now_ms))
        if machine.version < VERSION_WIDEST_BURST and len(self.bursts) > 1:
            bucket.level = widest  # Machine version 1 guarantees nothing if clients request different bursts.
        gained = Fraction((now_ms - bucket.as_of_ms) * operation.permits, operation.per_ms)
        bucket.level, bucket.as_of_ms = min(widest, bucket.level + gained), now_ms
        if bucket.level < operation.amount:
            raise Violation(
                f"{operation.path}: {operation.amount} let through at {now_ms} ms, {float(bucket.level):.3f} were there"
            )
        bucket.level -= operation.amount
        self._count_event("let through")

    def _count_event(self, what: str) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1
