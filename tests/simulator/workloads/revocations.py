"""Clients that hold a lock, permits or a leadership for long, and operators that revoke these and wait for the holder.

No operator uses force here, so two clients must never consider themselves the holder at the same time.  Some holders stop at once,
some late, and some never report that they have stopped.  `streams.StreamWorker` has the candidates.
"""

from functools import partial

from coord_core.client.session.session import Outcome, SessionState
from coord_core.errors import CoordError
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.elections import ElectionInfo, ElectionState, ElectionTransfer
from coord_core.protocol.locks import Granted, LockAcquire, LockBreak, LockInfo, LockState
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.semaphores import PermitsGranted, SemaphoreAcquire, SemaphoreInfo, SemaphoreState
from coord_core.protocol.unions import Acquiring
from coord_core.types import CandidateId, FencingToken, SessionId
from tests.simulator.checkers.mutual_exclusion import Belief
from tests.simulator.simulator import MILLISECOND, SECOND
from tests.simulator.workloads.claims import ClaimWorker
from tests.simulator.workloads.locks import DETACHED_LOCKS, ELECTIONS, REVOKED_LOCK, REVOKED_SEMAPHORE, believes

PERMITS = 2


class RevokedHolder(ClaimWorker):
    """A thread that takes the lock or permits."""

    def start(self) -> None:
        self._process.on_revocation.append(self._on_revoked)
        super().start()

    def _choose_action(self, choice: float) -> None:
        owner = Owner("simulated", 1, self._shared_records.name(self._process))
        if choice < 0.7:
            self._acquire(LockAcquire(REVOKED_LOCK, None, owner), Granted)
        else:
            self._acquire(SemaphoreAcquire(REVOKED_SEMAPHORE, 2_000, owner, self._rng.randint(1, PERMITS), PERMITS), PermitsGranted)

    def _hold(self, operation: Acquiring, token: FencingToken) -> None:
        super()._hold(operation, token)
        if self._process.config.attached and self._rng.random() < 0.5:
            # A stopped child cannot acknowledge a revocation, while its parent keeps renewing the lease on which the child relies.
            self._process.stop()
            self._process.simulator.after(4 * SECOND, self._process.resume)

    def _make_holder_record(self, operation: Acquiring, token: FencingToken) -> Belief:
        process = self._process
        stands = partial(believes, process, process.boot_id, process.session, operation.path, token)
        if isinstance(operation, SemaphoreAcquire):
            return Belief(operation.owner.label, token, stands, permits=operation.permits, limit=PERMITS)
        return Belief(operation.owner.label, token, stands)

    def _on_revoked(self, revocation: Revocation) -> None:
        if revocation.path == REVOKED_LOCK and self._rng.random() < 0.7:
            self._process.later(self._rng.choice((1, 100, 1_500)) * MILLISECOND, self._release_if_current, self._holding)


class Revoker(ClaimWorker):
    """A thread of an operator: it breaks locks, transfers leaderships and ends sessions, always without force."""

    def _choose_action(self, choice: float) -> None:
        self.doing = "look for a holder"
        if choice < 0.2:
            self._query_holder(ElectionInfo(self._rng.choice(ELECTIONS[: self._habits.paths])))
        elif choice < 0.5:
            self._query_holder(
                LockInfo(self._rng.choice((REVOKED_LOCK, REVOKED_LOCK, *DETACHED_LOCKS[: self._habits.detached_jobs])))
            )
        elif choice < 0.53:
            self._query_holder(SemaphoreInfo(REVOKED_SEMAPHORE))
        else:
            self._schedule_next_action()

    def _query_holder(self, query: ElectionInfo | LockInfo | SemaphoreInfo) -> None:
        # Later, because the session must not be called from its own callback.
        self._process.ask(query, lambda state: self._process.later(MILLISECOND, self._revoke, query.path, state))

    def _revoke(self, path: str, state: Outcome) -> None:
        process = self._process
        self.doing = f"take {path} away"
        try:
            if self._shared_records.is_finishing or process.session.state is SessionState.CLOSED:
                self._schedule_next_action()
            elif isinstance(state, ElectionState) and state.leader is not None and self._rng.random() < 0.2:
                self._end_session(state.leader.session)
            elif isinstance(state, ElectionState) and state.leader is not None:
                process.call(ElectionTransfer(path, state.leader.epoch, CandidateId(0), waits_for_caller=True), self._on_outcome)
            elif isinstance(state, LockState) and state.holder is not None and self._rng.random() < 0.85:
                owner = Owner("simulated", 1, self._shared_records.name(process))
                process.call(LockBreak(path, state.holder.token, "by chance", owner, waits=True), self._on_outcome)
            elif isinstance(state, LockState) and state.holder is not None:
                self._end_session(state.holder.session)
            elif isinstance(state, SemaphoreState) and state.holders:
                self._end_session(state.holders[0].session)
            else:
                self._schedule_next_action()
        except CoordError:
            self.doing = ""

    def _end_session(self, session: SessionId) -> None:
        self._shared_records.dismissed.add(session)
        self._process.command(CloseSession(session, gently=True), self._on_outcome)
