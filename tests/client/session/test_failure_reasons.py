"""Calls that fail because the cluster does not work report the reason, if a node knows it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.client.session.leader_link import LastConnectError
from coord_core.errors import SESSION_LOST_TEXT, OutcomeUnknown, Unavailable, failure_reason
from coord_core.protocol.locks import LockInfo
from coord_core.protocol.messages import Members, Refused, Told
from coord_core.protocol.results import Failed
from tests.client.script import MEMBERS, A, B, C, Script, make_welcome, seq_of, session_opened

DEAD = "PostgreSQL does not answer, so nobody can get a lock"
FULL = Refused("Busy", "this node has 3 client connections, the maximum")
EXPIRED = Refused("AuthenticationFailed", "the token has expired")
BEHIND = Refused("Unavailable", "this node cannot check the token yet")


def last_error(script: Script) -> LastConnectError:
    return script.session.last_error


def test_call_that_finds_no_leader_reports_the_nodes_reason() -> None:
    """One node knows it.  That others are down matters less, as long as one answers."""
    script = Script(seeds=(A, B, C))
    call = script.set(timeout_ms=2_000)
    script.dial()
    script.deliver(make_welcome("n1", MEMBERS, "", stopped_by=DEAD))
    script.dial()
    script.cut()
    script.sleep(2_000)
    error = script.outcomes[call]
    assert isinstance(error, Unavailable)
    assert error.message == f"no leader was reached in time; nothing was applied: {DEAD}"


def test_call_that_the_leader_does_not_answer_reports_the_reason() -> None:
    """The leader notifies its clients as soon as it knows the reason, and again when the outage is over."""
    script = Script()
    script.opened()
    call = script.set(timeout_ms=2_000)
    script.take()
    script.deliver(Members(MEMBERS, DEAD))
    script.sleep(2_000)
    error = script.outcomes[call]
    assert isinstance(error, OutcomeUnknown)
    assert error.message.endswith(f"it may or may not have been applied: {DEAD}")
    script.deliver(Members(MEMBERS))
    assert last_error(script) == LastConnectError()


def test_outage_reason_is_forgotten_when_no_node_answers_any_more() -> None:
    """Then the unreachable nodes are the problem to report."""
    script = Script(seeds=(A, B, C))
    script.session.open(script.now_ms)
    script.dial()
    script.deliver(make_welcome("n1", MEMBERS, "", stopped_by=DEAD))
    for _ in MEMBERS:
        assert last_error(script).text == DEAD
        script.dial()
        script.cut()
    assert last_error(script).text.endswith("the connection was closed")


def test_leader_that_reports_no_outage_clears_the_last_error() -> None:
    script = Script(seeds=(A, B))
    script.session.open(script.now_ms)
    script.dial()
    script.deliver(make_welcome("n1", MEMBERS, "", stopped_by=DEAD))
    script.connect()
    assert last_error(script) == LastConnectError()


# --- refusals ---------------------------------------------------------------------------------------------------------------------


def visit(script: Script, refusal: Refused, follower: str = "names the leader") -> str:
    """Let the session try its next node, and return which.  A leads, and refuses the client."""
    if not script.at:
        script.sleep(script.session.next_wakeup_ms() - script.now_ms)
    address = script.dial()
    if address == A:
        if refusal is FULL:  # a full node welcomes some clients, and refuses their sessions
            script.welcome(A)
        script.deliver(refusal)
    elif follower == "is down":
        script.cut()
    elif follower == "is starting":
        script.deliver(Refused("Unavailable", "the node has not started yet"))
    elif follower == "is full":
        script.deliver(Refused("Busy", "a follower is full"))
    else:
        script.welcome(A if follower == "names the leader" else "")
    return address


def refused_for_a_while(refusal: Refused) -> Script:
    """Return a session whose leader has ended the connection, and refuses new ones."""
    script = Script(seeds=(A,))
    script.opened()
    script.deliver(refusal)
    visited = [visit(script, refusal) for _ in range(20)]
    assert A in visited
    return script


@given(
    refusal=st.sampled_from([FULL, EXPIRED, BEHIND]),
    followers=st.lists(st.sampled_from(["names the leader", "knows no leader", "is down", "is starting", "is full"]), max_size=8),
)
def test_refusal_by_the_leader_stays_the_reason_whatever_the_followers_do(refusal: Refused, followers: list[str]) -> None:
    script = refused_for_a_while(refusal)
    for follower in followers:
        visit(script, refusal, follower)
        assert refusal.message in last_error(script).text


def test_call_names_a_full_node_if_no_node_has_room_to_name_the_leader() -> None:
    script = Script(seeds=(A, B, C))
    script.session.open(script.now_ms)
    for attempt in range(9):
        script.cut() if script.dial() == C else script.deliver(FULL)
        assert attempt == 0 or FULL.message in last_error(script).text


def test_leader_that_only_this_client_cannot_reach_is_not_called_unknown() -> None:
    script = Script(seeds=(A,))
    script.opened()
    script.cut()
    for _ in range(6):
        script.cut() if script.dial() == A else script.welcome(A)
        assert last_error(script).text == f"{A}: the connection was closed"


@pytest.mark.parametrize("refusal", [FULL, EXPIRED], ids=["full", "expired"])
def test_calls_in_flight_and_the_end_of_the_lease_name_the_refusal(refusal: Refused) -> None:
    script = Script(request_timeout_ms=2_000)
    script.opened()
    calls = [script.set(), script.session.ask(LockInfo("/lock"), script.now_ms), script.release(7)]
    script.take()
    script.deliver(refusal)
    while script.session.loss is None:
        visit(script, refusal)
    for error in (*map(script.outcomes.get, calls), script.session.loss):
        assert refusal.message in str(error)


@pytest.mark.parametrize("leader", [A, B])
def test_refusal_is_forgotten_when_a_leader_renews_the_session(leader: str) -> None:
    script = refused_for_a_while(FULL)
    while script.dial() != leader:
        script.welcome(leader)
    (keep_alive,) = script.welcome(leader)
    script.kept_alive(keep_alive)
    assert last_error(script) == LastConnectError()


def test_refusal_is_forgotten_when_the_leader_has_gone() -> None:
    script = refused_for_a_while(FULL)
    for _ in range(9):
        script.cut() if script.dial() == A else script.welcome("")
    assert FULL.message not in last_error(script).text


def test_leader_that_shuts_down_does_not_count_as_refusing() -> None:
    script = Script()
    script.opened()
    script.deliver(Refused("Unavailable", "the node is shutting down"))
    assert script.session.why_refused == ""


BUSY = Failed("Busy", "the node's queue of commands is full", {})


def test_call_names_why_a_busy_leader_opens_no_session() -> None:
    script = Script()
    call = script.set(timeout_ms=1_000)
    (opening,) = script.connect()
    script.answer(opening, BUSY)
    (opening,) = script.sleep(1_000)
    assert BUSY.message in script.outcomes[call].message
    script.answer(opening, session_opened())
    assert last_error(script) == LastConnectError()


def test_calls_that_a_busy_leader_has_refused_name_the_reason() -> None:
    script = Script(request_timeout_ms=1_000)
    script.opened()
    calls = [script.set(), script.session.ask(LockInfo("/lock"), script.now_ms)]
    write, read = script.take()
    script.answer(write, BUSY)
    script.deliver(Told(seq_of(read), BUSY))
    script.sleep(1_000)
    for call in calls:
        assert BUSY.message in script.outcomes[call].message


def test_failure_reason_keeps_the_cause_and_omits_the_unknown_outcome() -> None:
    script = Script()
    script.opened()
    call = script.set(timeout_ms=2_000)
    script.take()
    script.deliver(Members(MEMBERS, DEAD))
    script.sleep(2_000)
    assert failure_reason(script.outcomes[call]) == f"the cluster did not answer in time: {DEAD}"
    assert failure_reason(OutcomeUnknown(f"{SESSION_LOST_TEXT} (it has expired)")) == "the session was lost (it has expired)"
    assert failure_reason(Unavailable("no leader was reached")) == "no leader was reached"
