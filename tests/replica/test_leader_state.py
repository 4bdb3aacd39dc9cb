"""A leader's decisions about sessions: an expiry check ends only the lease that it was queued for."""

import pytest

from coord_core.machine import Machine, SessionView
from coord_core.protocol.commands import Attempt, CloseSession, ExpireSession, HandOff, OpenDetached, OpenSession
from coord_core.protocol.messages import KeptAlive
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.protocol.results import DetachedOpened, Failed
from coord_core.replica import leader_state as leader_state_module
from coord_core.replica.leader_state import LeaderState
from coord_core.replica.pending_requests import Origin
from coord_core.replica.reads import ExpiryCheck, Reads, Renewal, WaitingRead
from coord_core.replica.work import Work
from coord_core.types import AttachmentId, LogIndex, SessionId, Term
from tests.replica.harness import OWNER

SESSION, TTL_MS = SessionId(1), 1_000


def new_leader_state() -> tuple[LeaderState, Reads]:
    machine, reads = Machine(), Reads(Work())
    machine.apply(LogIndex(1), 0, OpenSession(TTL_MS, OWNER))
    return LeaderState(Term(1), machine, reads, Work(), 0, 0), reads


def confirm_round(reads: Reads, number: int | None) -> list[WaitingRead]:
    assert number is not None
    reads.confirm(number, LogIndex(1))
    return reads.take(LogIndex(1))


def test_lease_that_was_not_renewed_expires():
    leading, reads = new_leader_state()
    leading.check_expiries(TTL_MS, TTL_MS)
    [check] = confirm_round(reads, reads.begin())
    assert isinstance(check, ExpiryCheck)
    assert leading.still_due(check)


def test_expiry_check_queued_before_a_renewal_does_not_expire_the_session():
    """Later keep-alives wait in the next round, and must be served first (found by the model: stale_check)."""
    leading, reads = new_leader_state()
    leading.check_expiries(TTL_MS, TTL_MS)
    number = reads.begin()
    assert leading.renew(Renewal(Origin(1, 1), SESSION, 1), TTL_MS) == KeptAlive(1, TTL_MS)
    [check] = confirm_round(reads, number)
    assert isinstance(check, ExpiryCheck)
    assert not leading.still_due(check)
    leading.check_expiries(2 * TTL_MS, 2 * TTL_MS)
    [own] = confirm_round(reads, reads.begin())
    assert isinstance(own, ExpiryCheck)
    assert leading.still_due(own)


def open_detached(machine: Machine, index: int, actor: bytes, attempt: int = 1) -> SessionId:
    command = OpenDetached("job", Attempt(attempt), TTL_MS, OWNER, actor)
    result = machine.apply(LogIndex(index), 0, command).result
    assert isinstance(result, DetachedOpened)
    return result.session


def test_handed_off_session_expires_at_its_cluster_time_deadline_and_not_by_a_lease():
    """It is held for 5,000 ms, in which no lease expires.  Then its end is proposed, for the generation of the hand-off."""
    machine = Machine()
    session = open_detached(machine, 1, b"a")
    leading = LeaderState(Term(1), machine, Reads(Work()), Work(), 0, 0)
    machine.apply(LogIndex(2), 0, HandOff(session, AttachmentId(1), 5_000))
    leading.leased(session, 0)
    leading.check_expiries(10 * TTL_MS, 10 * TTL_MS)
    assert leading.own_commands(4_999, 1) == []
    assert leading.own_commands(5_000, 1) == [ExpireSession(session, 2)]
    assert leading.own_commands(5_001, 1) == []


def test_new_leader_expires_handed_off_sessions_on_time():
    """It keeps no lease for such a session, and ends it when its hold is over."""
    machine = Machine()
    session = open_detached(machine, 1, b"a")
    machine.apply(LogIndex(2), 0, HandOff(session, AttachmentId(1), 5_000))
    leading = LeaderState(Term(2), machine, Reads(Work()), Work(), 70_000, 70_000)
    leading.check_expiries(70_000 + 2 * TTL_MS, 70_000 + 2 * TTL_MS)
    assert leading.own_commands(70_000 + 4_999, 1) == []
    assert leading.own_commands(70_000 + 5_000, 1) == [ExpireSession(session, 2)]


def test_process_that_takes_over_a_session_during_its_expiry_keeps_it_alive():
    """The expiry was meant for the previous process, and does nothing.  The new one's keep-alives must be answered."""
    machine, reads = Machine(), Reads(Work())
    session = open_detached(machine, 1, b"a")
    leading = LeaderState(Term(1), machine, reads, Work(), 0, 0)
    leading.check_expiries(TTL_MS, TTL_MS)
    [check] = confirm_round(reads, reads.begin())
    assert isinstance(check, ExpiryCheck)
    assert leading.still_due(check)
    open_detached(machine, 2, b"b")
    leading.leased(session, TTL_MS)
    assert leading.renew(Renewal(Origin(1, 1), session, 2), TTL_MS) == KeptAlive(1, TTL_MS)
    assert leading.own_commands(TTL_MS, 1) == [], "found dead before, proposed after"


def test_lease_is_not_renewed_for_a_previous_process_or_a_superseded_attempt():
    machine = Machine()
    session = open_detached(machine, 1, b"a")
    leading = LeaderState(Term(1), machine, Reads(Work()), Work(), 0, 0)
    open_detached(machine, 2, b"b")
    leading.leased(session, 0)
    for generation, by in ((1, "process"), (2, "attempt")):
        if by == "attempt":
            open_detached(machine, 3, b"c", attempt=2)
        refused = leading.renew(Renewal(Origin(1, 1), session, generation), 0).result
        assert isinstance(refused, Failed)
        assert (refused.code, refused.details["by"]) == ("Superseded", by)


# --- a new leader and the sessions that were there before it ----------------------------------------------------------------------


class CountingMachine(Machine):
    """Counts how many sessions a leader reads."""

    looks = 0

    def session(self, session: SessionId) -> SessionView | None:
        self.looks += 1
        return super().session(session)


def new_leader_with_sessions(
    monkeypatch: pytest.MonkeyPatch, sessions: int = 10, per_turn: int = 3
) -> tuple[LeaderState, CountingMachine, Reads]:
    """Return a leader since lease time 5,000, with more sessions than it processes in one turn."""
    monkeypatch.setattr(leader_state_module, "LEASES_PER_TURN", per_turn)
    machine, reads = CountingMachine(), Reads(Work())
    for index in range(1, sessions + 1):
        machine.apply(LogIndex(index), 0, OpenSession(TTL_MS, OWNER))
    return LeaderState(Term(2), machine, reads, Work(), 5_000, 5_000), machine, reads


def collect_expired(leading: LeaderState, reads: Reads, lease_ms: int) -> list[SessionId]:
    """Take turns at that time until nothing is left to do; return the sessions whose leases have run out."""
    leading.check_expiries(lease_ms, lease_ms)
    while leading.has_unseen:
        leading.check_expiries(lease_ms, lease_ms)
    number = reads.begin()
    checks = [] if number is None else confirm_round(reads, number)
    return sorted({check.session for check in checks if isinstance(check, ExpiryCheck) and leading.still_due(check)})


def test_new_leader_starts_session_leases_over_several_loop_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 100,000 of them it would take longer than an election timeout, and the next leader would have to do the same."""
    leading, machine, _ = new_leader_with_sessions(monkeypatch)
    looks = [machine.looks]
    while leading.has_unseen:
        leading.check_expiries(5_000, 5_000)
        looks.append(machine.looks)
    assert looks == [0, 3, 6, 9, 10]


def test_session_expires_on_time_even_if_the_new_leader_has_not_started_its_lease_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its lease starts with the leadership, however late the leader processes it."""
    leading, _, reads = new_leader_with_sessions(monkeypatch)
    leading.check_expiries(5_000, 5_000)
    assert collect_expired(leading, reads, 5_000 + TTL_MS - 1) == []
    assert collect_expired(leading, reads, 5_000 + TTL_MS) == list(range(1, 11))


def test_new_leader_tracks_session_changes_while_it_is_still_starting_leases(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One is renewed, one closes, one opens, and one is taken over by another process.  Each lease runs from its last event."""
    leading, machine, reads = new_leader_with_sessions(monkeypatch)
    detached = open_detached(machine, 11, b"a")
    leading.leased(detached, 5_000)
    assert leading.renew(Renewal(Origin(1, 1), SessionId(1), 1), 5_400) == KeptAlive(1, TTL_MS)
    machine.apply(LogIndex(12), 0, CloseSession(SessionId(2)))
    leading.closed(SessionId(2))
    machine.apply(LogIndex(13), 0, OpenSession(TTL_MS, OWNER))
    leading.leased(SessionId(13), 5_600)
    open_detached(machine, 14, b"b")
    leading.leased(detached, 5_800)
    assert collect_expired(leading, reads, 5_000 + TTL_MS) == list(range(3, 11))
    assert collect_expired(leading, reads, 5_400 + TTL_MS) == [1]
    assert collect_expired(leading, reads, 5_600 + TTL_MS) == [13]
    assert collect_expired(leading, reads, 5_800 + TTL_MS) == [detached]


def test_new_leader_reports_the_remaining_time_of_a_lease_that_it_has_not_started_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Operators see the effective lease."""
    leading, machine, _ = new_leader_with_sessions(monkeypatch)
    query = SessionInfo(SessionId(1))
    answer = leading.with_leases(query, machine.query(query), 5_300)
    assert isinstance(answer, SessionState)
    assert answer.lease_left_ms == TTL_MS - 300
