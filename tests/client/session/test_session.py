"""The session's states, its lease and its search for a leader, as scripts: time is a parameter, the test plays the cluster."""

import itertools

import pytest

from coord_core.client.session.session import SessionState
from coord_core.client.session.settings import DetachedConfig, SessionConfig
from coord_core.client.token import Token
from coord_core.errors import (
    AuthenticationFailed,
    OutcomeUnknown,
    SessionClosed,
    SessionExpired,
    Unavailable,
    WrongCluster,
)
from coord_core.protocol.commands import Attempt, CloseAttachment, CloseSession, OpenAttachment
from coord_core.protocol.locks import Granted, LockInfo, LockState
from coord_core.protocol.messages import ATTACHED, Ask, Hello, KeepAlive, KeptAlive, Redirect, Refused, Reply, Told
from coord_core.protocol.results import AttachmentOpened, DetachedOpened, Done, Failed
from coord_core.protocol.streams import Subscribe
from coord_core.types import AttachmentId, FencingToken, RequestNumber, SessionId
from tests.client.script import (
    KEEP_ALIVE_MS,
    MARGIN_MS,
    MEMBERS,
    OWNER,
    TTL_MS,
    A,
    B,
    C,
    Script,
    calls_of,
    command_of,
    kinds_of,
    make_welcome,
    seq_of,
    session_opened,
)

TOKEN = FencingToken(200)


def holding(script: Script) -> Script:
    """Open a session and get the lock under `TOKEN`."""
    script.opened()
    call = script.acquire()
    (sent,) = script.take()
    script.answer(sent, Granted(TOKEN))
    assert script.outcomes[call] == Granted(TOKEN)
    return script


# --- opening ---------------------------------------------------------------------------------------------------------------------


def test_nothing_is_done_before_the_first_use() -> None:
    """A client made at import must not connect."""
    script = Script()
    assert script.take() == []
    assert script.at == ""
    assert script.session.next_wakeup_ms() is None


def test_first_call_connects_opens_a_session_and_is_then_sent() -> None:
    """Sessions are opened lazily."""
    script = Script()
    script.acquire()
    (open_,) = script.connect()
    assert kinds_of([open_]) == ["OpenSession"]
    sent = script.answer(open_, session_opened(100))
    assert [(call.session, call.request) for call in calls_of(sent)] == [(100, 1)]
    assert script.states == [SessionState.CONNECTED]


def test_repeat_connection_method_reconnects_to_the_same_node_at_once() -> None:
    """So that a certificate that the node refuses does not count as a failure of the node."""
    script = Script()
    script.acquire()
    address = script.dial()
    script.at = ""
    script.session.repeat_connection(script.now_ms)
    script.take()
    assert script.at == address
    (open_,) = script.connect()
    assert kinds_of([open_]) == ["OpenSession"]


def test_hello_has_the_access_token_and_the_cluster_id_once_it_is_known() -> None:
    """The first node determines the cluster; from then on no other cluster is accepted."""
    script = Script(token=Token("secret"))
    script.session.open(script.now_ms)
    script.take()
    script.session.connected(script.at, script.now_ms)
    assert script.take() == [Hello(1, 1, "client", "", "secret")]
    script.welcome(A)
    script.cut()
    script.sleep(50)
    script.session.connected(script.at, script.now_ms)
    assert script.take() == [Hello(1, 1, "client", "cluster", "secret")]


def test_lease_of_a_new_session_counts_from_when_opening_was_sent() -> None:
    """Not from when the answer came: the cluster may have opened it at any moment in between."""
    script = Script()
    script.session.open(script.now_ms)
    (open_,) = script.connect()
    sent_ms = script.now_ms
    script.now_ms += 400
    script.answer(open_, session_opened())
    assert script.session.lease_deadline_ms == sent_ms + TTL_MS - MARGIN_MS


def test_session_whose_opening_outlasts_its_lease_is_closed_and_reopened() -> None:
    """There is nothing left of such a lease; the session would only be LOST at once."""
    script = Script()
    script.session.open(script.now_ms)
    (open_,) = script.connect()
    script.now_ms += TTL_MS
    sent = script.answer(open_, session_opened(100))
    assert kinds_of(sent) == ["CloseSession", "OpenSession"]
    assert script.session.session_id is None


def test_detached_session_is_reopened_if_opening_takes_longer_than_its_ttl() -> None:
    """It holds the locks of another process's work, so a slow network must not end it.  The same process gets the same response."""
    script = Script(detached=DetachedConfig("/job", Attempt(1), b"me"))
    script.session.open(script.now_ms)
    (first,) = script.connect()
    script.now_ms += TTL_MS
    (again,) = script.answer(first, DetachedOpened(SessionId(100), AttachmentId(120), TTL_MS, RequestNumber(7), resumed=True))
    assert kinds_of([first, again]) == ["OpenDetached", "OpenDetached"]
    assert command_of(first) == command_of(again)
    script.answer(again, DetachedOpened(SessionId(100), AttachmentId(120), TTL_MS, RequestNumber(7), resumed=True))
    assert script.session.state is SessionState.CONNECTED


def test_opening_is_sent_again_after_a_lost_connection() -> None:
    """It has no number: a spare session holds nothing and expires."""
    script = Script()
    script.session.open(script.now_ms)
    script.connect()
    script.cut()
    assert kinds_of(script.connect()) == ["OpenSession"]


def test_refused_opening_fails_the_calls_that_wait_for_it() -> None:
    """The cluster will not open this session, so the calls would wait for ever."""
    script = Script()
    call = script.acquire()
    (open_,) = script.connect()
    script.answer(open_, Failed("InvalidRequest", "ttl_ms is too small", {}))
    assert script.outcomes[call].code == "InvalidRequest"
    assert script.session.refusal is not None
    script.acquire()
    assert kinds_of(script.take()) == ["OpenSession"], "the next call tries again"


# --- the lease -------------------------------------------------------------------------------------------------------------------


def test_keep_alive_is_sent_at_regular_intervals() -> None:
    """So that most of the lease is left when the cluster stops answering."""
    script = Script()
    script.opened()
    sent_ms = []
    for _ in range(3):
        assert script.sleep(KEEP_ALIVE_MS - 1) == [], "not before its time"
        (keep_alive,) = script.sleep(1)
        sent_ms.append(script.now_ms)
        script.kept_alive(keep_alive)
    assert [b - a for a, b in itertools.pairwise(sent_ms)] == [KEEP_ALIVE_MS] * 2


@pytest.mark.parametrize(
    ("ttl_ms", "interval_ms"), [(900, 300), (6_000, 2_000), (15_000, 2_500), (50_000, 2_500), (120_000, 6_000)]
)
def test_keep_alive_interval_grows_with_the_ttl_and_is_at_most_a_third_of_it(ttl_ms: int, interval_ms: int) -> None:
    """So two may be lost before the lease is."""
    assert SessionConfig((A,), OWNER).keep_alive_interval_ms(ttl_ms) == interval_ms


def test_holder_asks_for_revocations_every_few_seconds_however_long_its_ttl_is() -> None:
    script = Script(keep_alive_ms=TTL_MS, expecting_ms=1_000)
    script.opened()
    assert script.sleep(2_000) == [], "it holds nothing"
    script.acquire()
    sent = script.take()
    sent = sent[1:] + script.answer(sent[0], Granted(TOKEN)) + script.sleep(0)
    for _ in range(3):
        script.kept_alive(*sent)
        sent = script.sleep(1_000)


def test_grant_stays_valid_for_nearly_a_whole_ttl_after_the_cluster_fails() -> None:
    """Whenever that happens."""
    for after_ms in range(0, KEEP_ALIVE_MS, 100):
        script = holding(Script())
        script.kept_alive(script.sleep(KEEP_ALIVE_MS)[0])
        script.sleep(after_ms)
        script.cut()
        assert script.session.believes_held("/lock", TOKEN, script.now_ms + TTL_MS - KEEP_ALIVE_MS - MARGIN_MS)


def test_lease_counts_from_the_send_time_of_the_answered_keep_alive() -> None:
    """The cluster may have renewed it at any moment between sending and answer (Gray and Cheriton 1989)."""
    script = Script()
    script.opened()
    (keep_alive,) = script.sleep(KEEP_ALIVE_MS)
    sent_ms = script.now_ms
    script.now_ms += 300
    script.kept_alive(keep_alive)
    assert script.session.lease_deadline_ms == sent_ms + TTL_MS - MARGIN_MS


def test_grant_is_valid_before_the_deadline_and_not_at_it() -> None:
    """The deadline itself is already too late."""
    script = holding(Script())
    deadline_ms = script.session.lease_deadline_ms
    assert deadline_ms is not None
    assert script.session.believes_held("/lock", TOKEN, deadline_ms - 1)
    assert not script.session.believes_held("/lock", TOKEN, deadline_ms)


def test_grant_is_invalid_as_soon_as_release_is_called() -> None:
    """Another client may have the lock before the response arrives."""
    script = holding(Script())
    script.release(TOKEN)
    assert not script.session.believes_held("/lock", TOKEN, script.now_ms)


def test_two_locks_with_the_same_fencing_token_are_tracked_separately() -> None:
    """An ending session frees all its locks in one log entry.  A client that waited for two of them gets both with that index."""
    script = Script()
    script.opened()
    script.acquire("/a")
    script.acquire("/b")
    for sent in script.take():
        script.deliver(Reply(seq_of(sent), Granted(TOKEN)))
    script.release(TOKEN, "/a")
    assert not script.session.believes_held("/a", TOKEN, script.now_ms)
    assert script.session.believes_held("/b", TOKEN, script.now_ms)


def test_keep_alive_without_answer_makes_the_client_try_another_node() -> None:
    """A leader cut off from its quorum answers nothing."""
    script = Script(seeds=(A, B))
    script.opened()
    first = script.at
    script.sleep(KEEP_ALIVE_MS + 2_100)
    assert script.disconnects == 1
    assert script.at not in ("", first)
    assert script.states[-1:] == [SessionState.SUSPENDED]


def test_call_without_answer_is_followed_by_a_keep_alive_as_probe() -> None:
    """A silent node is detected long before the next keep-alive is due."""
    script = Script()
    script.opened()
    script.acquire()
    script.take()
    assert kinds_of(script.sleep(500)) == ["KeepAlive"]


def test_waiting_client_detects_an_unresponsive_node_within_seconds() -> None:
    """Otherwise it learns of its lock with the next keep-alive: after 30 s, with a TTL of ten minutes."""
    script = Script(seeds=(A, B))
    ttl_ms = 600_000
    script.session.open(script.now_ms)
    (open_,) = script.connect()
    script.deliver(Reply(seq_of(open_), session_opened(ttl_ms=ttl_ms)))
    assert script.sleep(20_000) == [], "nothing is expected"
    script.acquire()
    script.take()
    (probe,) = script.sleep(500)
    script.kept_alive(probe)
    assert script.disconnects == 0
    assert kinds_of(script.sleep(5_000)) == ["KeepAlive"]
    script.sleep(2_100)
    assert script.disconnects == 1


def test_client_that_has_stalled_probes_its_node_again_before_disconnecting() -> None:
    """The whole machine may have stalled, or its clock was set.  A search for the leader could meet a stopped node first."""
    script = Script(seeds=(A, B))
    script.opened()
    script.acquire()
    script.take()
    assert kinds_of(script.sleep(500)) == ["KeepAlive"]
    script.now_ms += 5_000
    script.session.tick(script.now_ms)
    (probe,) = script.take()
    script.kept_alive(probe)
    script.sleep(400)
    assert script.disconnects == 0


def test_client_disconnects_if_its_node_stays_silent_after_a_stall() -> None:
    """Even if each timer fires late, as on a machine that is always busy."""
    script = Script(seeds=(A, B))
    script.opened()
    script.acquire()
    script.take()
    for _ in range(3):
        script.now_ms += 2_500
        script.session.tick(script.now_ms)
        script.take()
    assert script.disconnects == 1


def test_stopped_node_delays_the_search_for_a_leader_by_half_a_second() -> None:
    """It accepts the connection and sends nothing.  Meanwhile the others have elected a leader."""
    script = Script(seeds=(A, B, C))
    script.opened()
    script.cut()
    stopped, began_ms = script.dial(), script.now_ms
    script.sleep(500)
    assert script.dial() != stopped
    assert script.now_ms - began_ms < 600


def test_response_timeout_grows_after_each_node_that_does_not_answer() -> None:
    """Otherwise the clients of a busy cluster would connect again and again, and never wait for an answer."""
    script = Script(seeds=(A, B, C))
    script.opened()
    script.cut()
    connect_timeout_ms = []
    for _ in range(4):
        script.dial()
        began_ms, disconnects = script.now_ms, script.disconnects
        while script.disconnects == disconnects:
            script.sleep(1)
        connect_timeout_ms.append(script.now_ms - began_ms)
    assert connect_timeout_ms == [500, 1_000, 2_000, 2_000]


def test_unresponsive_leader_is_retried_at_once_if_another_node_redirects_to_it() -> None:
    """That node has had contact with it within an election timeout, so the silence is over."""
    script = Script(seeds=(A, B))
    script.opened()
    leader = script.at
    script.set()
    script.sleep(2_000)
    assert script.dial() != leader
    began_ms = script.now_ms
    script.welcome(leader)
    assert script.dial() == leader
    assert script.now_ms - began_ms < 100


def test_answered_probe_is_not_repeated_for_a_waiting_call() -> None:
    """A lock that others hold is no sign of a dead leader: ten thousand waiters must not probe without end."""
    script = Script()
    script.opened()
    script.acquire()
    script.take()
    (probe,) = script.sleep(500)
    script.kept_alive(probe)
    assert script.sleep(KEEP_ALIVE_MS - 1) == []
    assert script.disconnects == 0


# --- SUSPENDED -------------------------------------------------------------------------------------------------------------------


def test_session_is_suspended_after_a_lost_connection_until_a_keep_alive_is_answered() -> None:
    """The session outlives a lost connection."""
    script = holding(Script())
    script.cut()
    assert script.states[-1:] == [SessionState.SUSPENDED]
    assert script.session.believes_held("/lock", TOKEN, script.now_ms)
    (keep_alive,) = script.connect()
    assert keep_alive == KeepAlive(1, SessionId(100), 1, 100)
    assert script.states[-1:] == [SessionState.SUSPENDED], "the node's word is not yet the quorum's"
    script.kept_alive(keep_alive)
    assert script.states[-1:] == [SessionState.CONNECTED]


def test_redirect_is_followed_to_the_leader_that_it_names() -> None:
    """At once, without backoff."""
    script = Script()
    script.opened()
    call = script.set()
    (sent,) = script.take()
    script.deliver(Redirect(seq_of(sent), C))
    assert script.at == C
    again = calls_of(script.connect())
    assert [(command.session, command.request) for command in again] == [(100, 1)]
    assert call not in script.outcomes


def test_not_leader_error_is_treated_as_a_redirect() -> None:
    """A node can redirect with either message."""
    script = Script()
    script.opened()
    script.set()
    (sent,) = script.take()
    script.answer(sent, Failed("NotLeader", "another leads", {"leader": B}))
    assert script.at == B


def test_reconnect_after_a_lost_leader_has_jitter() -> None:
    """All its clients lose it in the same moment."""
    delays = set()
    for seed in range(20):
        script = Script(seeds=(A, B, C), seed=seed)
        script.opened()
        script.kept_alive(script.sleep(KEEP_ALIVE_MS)[0])
        cut_ms = script.now_ms
        script.cut()
        script.dial()
        delays.add(script.now_ms - cut_ms)
    assert len(delays) > 5
    assert max(delays) <= 25


def reconnect_delay_ms(script: Script) -> int:
    """Return how long the session waits before it connects."""
    script.take()
    began_ms = script.now_ms
    while not script.at:
        script.sleep(1)
    return script.now_ms - began_ms


def connect_timeout_ms(script: Script, *, is_open: bool) -> int:
    """Have the session connect, and return after how long it gives up; `is_open`: the TLS handshake starts."""
    reconnect_delay_ms(script)
    began_ms, before = script.now_ms, script.disconnects
    if is_open:
        script.session.securing(script.now_ms)
    while script.disconnects == before:
        script.sleep(10)
    return round(script.now_ms - began_ms, -2)


def test_a_tls_handshake_gets_more_time_while_no_node_answers() -> None:
    """If thousands of clients connect at once, all would otherwise give up just before they succeed, and start again."""
    script = Script()
    script.session.open(script.now_ms)
    assert [connect_timeout_ms(script, is_open=True) for _ in range(4)] == [2_000, 4_000, 8_000, 8_000]
    reconnect_delay_ms(script)
    script.connect()
    script.cut()
    assert connect_timeout_ms(script, is_open=True) == 2_000


def test_connect_timeout_does_not_grow_for_an_unreachable_node() -> None:
    """After an outage of the network, a new attempt succeeds sooner than an old one."""
    script = Script()
    script.session.open(script.now_ms)
    assert [connect_timeout_ms(script, is_open=False) for _ in range(4)] == [2_000] * 4


def delay_after_refusal_ms(script: Script, *, is_open: bool = True) -> int:
    """Have the node close the connection, and return how long the session waits before the next; `is_open`: during TLS."""
    reconnect_delay_ms(script)
    if is_open:
        script.session.securing(script.now_ms)
    script.session.connection_failed(script.at, script.now_ms)
    script.at = ""
    return reconnect_delay_ms(script)


def test_client_backs_off_longer_each_time_a_busy_node_refuses_it() -> None:
    """A node to which thousands connect would otherwise do little but refuse them."""
    rests = []
    for seed in range(15):
        script = Script(seed=seed)
        script.session.open(script.now_ms)
        rests.append([delay_after_refusal_ms(script) for _ in range(4)])
    for drawn, bound_ms in zip(zip(*rests, strict=True), (1_000, 2_000, 4_000, 4_000), strict=True):
        assert min(drawn) < bound_ms / 3
        assert bound_ms * 2 / 3 < max(drawn) <= bound_ms


def test_a_client_that_a_busy_node_refuses_tries_the_others_at_once() -> None:
    script = Script(seeds=(A, B, C))
    script.session.open(script.now_ms)
    assert [delay_after_refusal_ms(script) for _ in range(2)] == [0, 0]


def test_a_node_that_restarts_after_it_was_busy_is_found_soon() -> None:
    """It refuses connections before TLS."""
    script = Script()
    script.session.open(script.now_ms)
    for _ in range(4):
        delay_after_refusal_ms(script)
    assert max(delay_after_refusal_ms(script, is_open=False) for _ in range(20)) <= 1_000


def test_client_follows_a_leader_hint_before_sending_requests() -> None:
    """It names the leader already; a request would only be redirected."""
    script = Script()
    script.session.open(script.now_ms)
    script.dial()
    assert script.welcome(leader=B) == []
    assert script.at == B


def test_without_a_leader_the_nodes_are_tried_in_turn_with_growing_delays() -> None:
    """Full jitter: the clients of a failed leader must not reconnect in lockstep."""
    script = Script(seeds=(A, B, C))
    script.session.open(script.now_ms)
    seen, times = [], []
    for _ in range(12):
        seen.append(script.dial())
        times.append(script.now_ms)
        script.welcome(leader="")
    assert set(seen[:3]) == {A, B, C}
    assert times[2] == times[0], "the first round goes without delay"
    delays = [after - before for before, after in itertools.pairwise(times)]
    assert max(delays[2:]) > 25
    assert max(delays) <= 1_000


def test_leader_hint_is_ignored_if_it_names_the_node_that_just_failed() -> None:
    """Followers name it until they have noticed.  Otherwise the client would keep dialing the dead leader."""
    script = Script(seeds=(A, B, C))
    script.opened()
    dead = script.at
    script.cut()
    other = script.dial()
    assert other != dead
    script.welcome(leader=dead)
    script.sleep(60)
    assert script.at not in ("", dead, other)


def test_members_named_by_a_node_are_tried_as_well() -> None:
    """One seed is enough to find the cluster, also after that seed has failed."""
    script = Script(seeds=(A,))
    script.opened()
    script.cut()
    tried = set()
    for _ in range(6):
        tried.add(script.dial())
        script.cut()
    assert tried == {A, B, C}


def test_client_disconnects_from_a_node_that_does_not_answer_its_hello() -> None:
    """A port that accepts and sends nothing must not block the client."""
    script = Script(seeds=(A, B))
    script.session.open(script.now_ms)
    first = script.dial()
    script.sleep(2_000)
    assert script.at not in ("", first)


def test_connection_that_cannot_be_made_in_time_is_given_up() -> None:
    """A host that drops packets must not hold the client."""
    script = Script(seeds=(A, B))
    script.session.open(script.now_ms)
    script.take()
    first = script.at
    script.sleep(2_000)
    assert script.disconnects == 1
    assert script.at not in ("", first)


# --- LOST ------------------------------------------------------------------------------------------------------------------------


def test_session_is_lost_at_its_deadline_without_contacting_a_node() -> None:
    """That LOST arrives must not depend on the network that was lost (kazoo 89)."""
    script = holding(Script())
    script.cut()
    deadline_ms = script.session.lease_deadline_ms
    assert deadline_ms is not None
    script.sleep(deadline_ms - script.now_ms - 1)
    assert script.states[-1:] == [SessionState.SUSPENDED]
    script.sleep(1)
    assert script.states[-1:] == [SessionState.LOST]
    assert not script.session.believes_held("/lock", TOKEN, script.now_ms)
    assert script.session.session_id is None


def test_late_tick_does_not_extend_the_validity_of_a_grant() -> None:
    """A stalled loop costs liveness, never safety: the validity check reads the clock itself."""
    script = holding(Script())
    assert not script.session.believes_held("/lock", TOKEN, script.now_ms + TTL_MS)


def test_grant_that_arrives_after_the_deadline_is_dropped() -> None:
    """Even where the tick at the deadline has not run yet (etcd 11456)."""
    script = Script()
    script.opened()
    call = script.acquire()
    (sent,) = script.take()
    script.now_ms += TTL_MS
    script.deliver(Reply(seq_of(sent), Granted(TOKEN)))
    assert call not in script.outcomes, "it waits in the next session"
    assert script.session.held() == frozenset()
    assert script.states[-2:] == [SessionState.LOST, SessionState.CONNECTING]


def test_first_request_after_a_loss_closes_the_old_session() -> None:
    """So that whatever the cluster still holds for it is free now, not after its TTL."""
    script = holding(Script())
    script.cut()
    script.sleep(TTL_MS)
    assert script.session.state is SessionState.LOST
    script.acquire()
    sent = script.connect()
    assert next(command_of(message) for message in sent) == CloseSession(SessionId(100))
    assert kinds_of(sent) == ["CloseSession", "OpenSession"]
    assert script.states[-1:] == [SessionState.CONNECTING]
    script.answer(sent[0], Done())
    script.answer(sent[1], session_opened(300))
    assert script.session.session_id == 300


def test_request_numbers_restart_in_a_new_session() -> None:
    """They number the commands of one attachment."""
    script = holding(Script())
    script.sleep(TTL_MS)
    script.acquire()
    sent = script.connect()
    (call,) = calls_of(script.answer(sent[-1], session_opened(300)))
    assert (call.session, call.request, call.low_water) == (300, 1, 0)


def test_grant_of_a_lost_session_is_invalid_in_the_next_one() -> None:
    """The new lease covers only what was granted under it."""
    script = holding(Script())
    script.sleep(TTL_MS)
    script.acquire("/other")
    sent = script.connect()
    script.answer(sent[-1], session_opened(300))
    assert script.session.lease_deadline_ms is not None
    assert not script.session.believes_held("/lock", TOKEN, script.now_ms)


def test_old_session_is_closed_even_if_no_new_one_is_needed() -> None:
    """The lock's next holder waits for it."""
    script = holding(Script())
    script.cut()
    script.sleep(TTL_MS)
    assert kinds_of(script.connect()) == ["CloseSession"]


def test_session_expired_response_ends_the_session_at_once() -> None:
    """The cluster's response overrides the local lease."""
    script = holding(Script())
    (keep_alive,) = script.sleep(KEEP_ALIVE_MS)
    script.deliver(Reply(seq_of(keep_alive), Failed("SessionExpired", "gone", {})))
    assert script.states[-1:] == [SessionState.LOST]
    assert not script.session.believes_held("/lock", TOKEN, script.now_ms)
    assert script.take() == [], "there is nothing left to close"


def test_session_loss_raises_outcome_unknown_only_for_calls_that_were_sent() -> None:
    """Sent: unknown.  Never sent: not applied.  A subscription ends with the session, so it does not matter."""
    script = Script()
    script.opened()
    sent = script.set()
    subscribed = script.session.call(Subscribe("lock", "/lock"), script.now_ms)
    script.take()
    script.cut()
    unsent = script.set()
    script.session.tick(script.now_ms + TTL_MS)
    script.take()
    assert isinstance(script.outcomes[sent], OutcomeUnknown)
    assert script.outcomes[sent].details["lost"] == "SessionExpired"
    assert isinstance(script.outcomes[unsent], SessionExpired)
    assert isinstance(script.outcomes[subscribed], SessionExpired)


def test_reads_survive_the_loss_of_the_session() -> None:
    """They need no session."""
    script = Script()
    script.opened()
    script.cut()
    script.now_ms += TTL_MS
    script.session.tick(script.now_ms)
    call = script.session.ask(LockInfo("/lock"), script.now_ms)
    script.take()
    sent = script.connect()
    asks = [message for message in sent if isinstance(message, Ask)]
    answer = LockState(None, (), 0)
    script.deliver(Told(asks[0].seq, answer))
    assert script.outcomes[call] == answer


def test_answer_to_an_old_keep_alive_does_not_revive_a_lost_session() -> None:
    """LOST is final."""
    script = Script()
    script.opened()
    (keep_alive,) = script.sleep(KEEP_ALIVE_MS)
    script.now_ms += TTL_MS
    script.deliver(KeptAlive(seq_of(keep_alive), TTL_MS))
    assert script.session.state is SessionState.LOST
    assert script.session.lease_deadline_ms is None


# --- CLOSED ----------------------------------------------------------------------------------------------------------------------


def test_close_sends_close_session_and_finishes_with_its_answer() -> None:
    """Its locks are free at once, not after the TTL."""
    script = holding(Script())
    script.session.close(script.now_ms)
    (close,) = script.take()
    assert command_of(close) == CloseSession(SessionId(100))
    assert not script.session.believes_held("/lock", TOKEN, script.now_ms)
    assert not script.finished
    script.answer(close, Done())
    assert script.finished


def test_close_before_the_first_use_finishes_at_once() -> None:
    """There is nothing to close."""
    script = Script()
    script.session.close(script.now_ms)
    script.take()
    assert script.finished
    assert script.at == ""


def test_client_that_gives_up_closing_its_session_sends_nothing_after_disconnecting() -> None:
    """The connection opened just when closing was not worth trying any longer.  This can happen with a stopped process."""
    script = Script()
    script.opened()
    script.cut()
    script.session.close(script.now_ms)
    given_up_ms = max(until_ms for _, until_ms in script.session._old_sessions.closes)
    script.sleep(given_up_ms - script.now_ms - 1_500)
    while not script.at:
        script.sleep(1)
    script.now_ms = given_up_ms
    script.session.connected(script.at, script.now_ms)
    script.session.tick(script.now_ms)
    effects = script.session.take()
    assert (effects.disconnect, effects.send, effects.finished) == (True, [], True)


def test_close_during_opening_closes_the_session_when_it_is_opened() -> None:
    """Else it would live, and hold nothing, until its TTL."""
    script = Script()
    script.session.open(script.now_ms)
    (open_,) = script.connect()
    script.session.close(script.now_ms)
    script.take()
    assert not script.finished
    (close,) = script.answer(open_, session_opened(100))
    assert command_of(close) == CloseSession(SessionId(100))
    script.answer(close, Done())
    assert script.finished


def test_closed_client_refuses_new_calls_and_fails_pending_ones() -> None:
    """Sent: unknown.  Never sent: not applied."""
    script = Script()
    unsent = script.set()
    script.session.close(script.now_ms)
    script.take()
    assert isinstance(script.outcomes[unsent], SessionClosed)
    with pytest.raises(SessionClosed):
        script.acquire()
    with pytest.raises(SessionClosed):
        script.session.ask(LockInfo("/lock"), script.now_ms)


# --- refusals --------------------------------------------------------------------------------------------------------------------


def test_refusal_by_all_nodes_fails_unsent_calls() -> None:
    """A wrong access token stays wrong: the caller should get the error now, not after a timeout."""
    script = Script(seeds=(A, B), token=Token("wrong"))
    call = script.acquire()
    for _ in range(2):
        script.dial()
        assert call not in script.outcomes
        script.deliver(Refused("AuthenticationFailed", "the token was refused"))
    assert isinstance(script.outcomes[call], AuthenticationFailed)


def test_session_outlives_the_refusal_of_its_access_token() -> None:
    """The token may come back, or the program gets the next one.  If neither happens, the error names the token's file."""
    script = Script(seeds=(A, B, C), token=Token("old", "/etc/coord/token"))
    script.opened()
    script.deliver(Refused("AuthenticationFailed", "the token was removed from the cluster"))
    write = script.set()
    for _ in range(5):
        script.dial()
        script.deliver(Refused("AuthenticationFailed", "the token was refused"))
    assert write not in script.outcomes
    script.session.set_token(Token("new", "/etc/coord/token"))
    probe = script.connect()[0]
    assert script.hello is not None
    assert script.hello.token == "new"
    script.kept_alive(probe)
    assert script.states[-1] is SessionState.CONNECTED
    script.deliver(Refused("AuthenticationFailed", "the token was removed from the cluster"))
    script.sleep(TTL_MS - 1_000)
    late = script.set()
    script.sleep(1_000)
    assert script.states[-1] is SessionState.LOST
    why = "refused the token in /etc/coord/token: it was removed from the cluster; put the new one there"
    assert why in str(script.outcomes[late])


def test_client_without_a_session_tries_its_next_access_token_before_failing() -> None:
    """A node has disconnected it because of the former one."""
    script = Script(token=Token("old", "/t"))
    script.session.ask(LockInfo("/lock"), script.now_ms)
    script.dial()
    script.deliver(make_welcome("n1", MEMBERS[:1], A))
    call = script.session.ask(LockInfo("/lock"), script.now_ms)
    script.deliver(Refused("AuthenticationFailed", "the token was removed from the cluster"))
    assert call not in script.outcomes
    script.session.set_token(Token("new", "/t"))
    assert len(script.connect()) == 2


@pytest.mark.parametrize(
    ("token", "said", "text"),
    [
        (
            Token("x", "/t"),
            "the token was refused",
            "refused the token in /t: the node does not know it; put the right one there, or copy",
        ),
        (
            Token("x"),
            "the token was refused",
            "refused the token in the client's URL: the node does not know it; correct it, or copy",
        ),
        (Token("x", "/t"), "the token 'w' expired on 2026", "refused the token in /t: the token 'w' expired on 2026; put the"),
        (
            Token(),
            "this cluster needs a token, and none was given",
            "this cluster needs a token, and none was given; name a file",
        ),
    ],
)
def test_refusal_of_the_first_access_token_names_its_source(token: Token, said: str, text: str) -> None:
    script = Script(token=token)
    call = script.acquire()
    script.dial()
    script.deliver(Refused("AuthenticationFailed", said))
    assert isinstance(script.outcomes[call], AuthenticationFailed)
    assert text in str(script.outcomes[call])


def test_read_only_client_resets_its_backoff_when_a_leader_answers() -> None:
    """It has no keep-alives.  Otherwise its backoff would only grow, and one node's refusal of the token would count for all."""
    script = Script(seeds=(A, B, C))
    for _ in range(10):
        call = script.session.ask(LockInfo("/lock"), script.now_ms)
        before_ms = script.now_ms
        (ask,) = script.connect()
        script.deliver(Told(seq_of(ask), LockState(None, (), 0)))
        assert call in script.outcomes
        assert script.now_ms - before_ms <= 25
        script.cut()
        script.now_ms += 60_000
    call = script.session.ask(LockInfo("/lock"), script.now_ms)
    script.dial()
    script.deliver(Refused("AuthenticationFailed", "the token was refused"))
    assert call not in script.outcomes


def test_client_disconnects_from_a_node_of_an_unknown_version() -> None:
    """Its messages would not be understood."""
    script = Script(seeds=(A, B))
    call = script.acquire()
    script.dial()
    script.deliver(make_welcome("n1", MEMBERS, A, version=99))
    assert call not in script.outcomes
    script.dial()
    script.deliver(Refused("UnsupportedVersion", "too old"))
    assert script.outcomes[call].code == "UnsupportedVersion"


def test_node_of_another_cluster_is_skipped_indefinitely() -> None:
    """A founder that lost its disk and bootstrapped again leads, and has none of the locks: every Hello names the expected cluster.

    Even while no other node leads, the client does not trust the foreign node, nor end the calls that wait.
    """
    script = Script(seeds=(A, B, C))
    script.opened()
    script.cut()
    call = script.set()
    refused = 0
    while refused < 5:
        if script.dial() != A:
            script.welcome("")
            continue
        assert script.hello is not None
        assert script.hello.cluster_id == "cluster"
        script.deliver(Refused("WrongCluster", "this node belongs to cluster new, not to cluster"))
        assert script.session.last_error.text.startswith(f"{A}: belongs to another cluster")
        refused += 1
    assert call not in script.outcomes
    assert script.session.refusal is None


def test_node_of_another_cluster_is_skipped_even_if_it_sends_welcome() -> None:
    """The client does not rely on the node's check of the cluster id in the Hello."""
    script = Script(seeds=(A, B))
    script.opened()
    script.cut()
    foreign = script.dial()
    script.deliver(make_welcome("n9", (), foreign, cluster_id="another"))
    assert script.session.leader_address is None
    assert script.session.last_error.text == f"{foreign}: belongs to another cluster: this is node n9 of cluster another"
    assert script.session.members == MEMBERS


def test_calls_fail_if_every_node_belongs_to_another_cluster() -> None:
    """The expected cluster no longer exists: waiting would not bring it back."""
    script = Script(seeds=(A, B), cluster_id="former")
    call = script.acquire()
    for _ in range(2):
        script.dial()
        script.deliver(Refused("WrongCluster", "this node belongs to cluster new, not to former"))
    assert isinstance(script.outcomes[call], WrongCluster)
    assert "restart" not in script.outcomes[call].message, "a restart would expect the same cluster"


def test_client_whose_cluster_was_replaced_is_told_to_restart() -> None:
    script = Script()
    script.opened()
    script.cut()
    call = script.set()
    for _ in MEMBERS:
        script.dial()
        script.deliver(Refused("WrongCluster", "this node belongs to cluster new, not to cluster"))
    assert "restart the program" in script.outcomes[call].message


def test_error_of_a_timeout_says_why_no_leader_was_reached() -> None:
    """ "Unavailable" alone does not help an operator."""
    script = Script()
    call = script.set()
    script.take()
    script.session.connection_failed(A, script.now_ms, "Connection refused")
    script.take()
    script.session.tick(script.now_ms + 10_000)
    script.take()
    assert isinstance(script.outcomes[call], Unavailable)
    assert "a:7400: Connection refused" in str(script.outcomes[call])


# --- ended by an operator --------------------------------------------------------------------------------------------------------


def end_by_operator(script: Script) -> list[object]:
    """The cluster refuses the next keep-alive; return the messages that the client sends then."""
    (keep_alive,) = script.sleep(KEEP_ALIVE_MS)
    return script.answer(keep_alive, Failed("SessionExpired", "an operator has ended the session", {"by": "operator"}))


def test_client_reports_releasing_its_locks_after_an_operator_ends_its_session() -> None:
    """Others wait for that, or for the end of the lease."""
    script = holding(Script())
    assert end_by_operator(script) == []
    assert script.session.state is SessionState.LOST
    script.session.let_go("/lock", TOKEN)
    (close,) = script.take()
    assert command_of(close) == CloseAttachment(SessionId(100), AttachmentId(100))


def test_client_without_locks_reports_at_once_that_it_has_stopped() -> None:
    """No other client needs to wait for it."""
    script = Script()
    script.opened()
    (close,) = end_by_operator(script)
    assert command_of(close) == CloseAttachment(SessionId(100), AttachmentId(100))


# --- attached --------------------------------------------------------------------------------------------------------------------


#: How the client of `attached` asks whether its session lives.  This renews no lease.
ATTACHED_KEEP_ALIVE = (SessionId(70), ATTACHED, AttachmentId(90))
SESSION_GONE = Failed("SessionExpired", "session 70 is gone", {})


def fields_of(keep_alive: KeepAlive) -> tuple[int, int, int]:
    return keep_alive.session, keep_alive.generation, keep_alive.attachment


def attached() -> Script:
    script = Script(session_id=SessionId(70))
    script.session.update_shared_lease(script.now_ms + TTL_MS, script.now_ms)
    call = script.acquire()
    (open_,) = script.connect()
    assert isinstance(command_of(open_), OpenAttachment)
    (sent,) = script.answer(open_, AttachmentOpened(AttachmentId(90), TTL_MS))
    assert [(c.session, c.attachment, c.request) for c in calls_of([sent])] == [(70, 90, 1)]
    script.answer(sent, Granted(TOKEN))
    assert script.outcomes[call] == Granted(TOKEN)
    return script


def test_client_sharing_a_session_uses_the_owners_lease_and_renews_none() -> None:
    """One process keeps the session alive; the others get the lease deadline from it."""
    script = attached()
    deadline_ms = script.now_ms + 10_000
    script.session.update_shared_lease(deadline_ms, script.now_ms)
    (asked,) = script.sleep(KEEP_ALIVE_MS)
    assert fields_of(asked) == ATTACHED_KEEP_ALIVE
    script.deliver(KeptAlive(asked.seq, 0))
    assert script.session.believes_held("/lock", TOKEN, deadline_ms - 1)
    assert not script.session.believes_held("/lock", TOKEN, deadline_ms)


def test_attached_client_ends_with_its_session() -> None:
    """It cannot open another: no process would keep that alive."""
    script = attached()
    script.sleep(TTL_MS)
    assert script.session.state is SessionState.LOST
    with pytest.raises(SessionExpired):
        script.acquire()
    with pytest.raises(SessionExpired):
        script.session.open(script.now_ms)


def test_client_sharing_a_session_holds_no_locks_while_the_owner_has_no_lease() -> None:
    """The owner has lost the session, closed it, or opened another one.  Only the cluster knows which."""
    script = attached()
    script.session.update_shared_lease(None, script.now_ms)
    assert not script.session.believes_held("/lock", TOKEN, script.now_ms)
    script.session.tick(script.now_ms)
    (ask,) = script.take()
    assert fields_of(ask) == ATTACHED_KEEP_ALIVE
    script.answer(ask, SESSION_GONE)
    assert script.session.state is SessionState.LOST


def test_client_sharing_a_session_recovers_when_the_owner_has_a_lease_again() -> None:
    """A program may return None because it could not read the deadline."""
    script = attached()
    script.session.update_shared_lease(None, script.now_ms)
    script.session.update_shared_lease(script.now_ms + TTL_MS, script.now_ms)
    assert script.session.believes_held("/lock", TOKEN, script.now_ms)
    (asked,) = script.sleep(1)
    script.deliver(KeptAlive(asked.seq, 0))
    assert script.session.state is SessionState.CONNECTED
    assert script.session.believes_held("/lock", TOKEN, script.now_ms)


def test_shared_session_is_lost_at_the_last_known_lease_deadline_if_nobody_answers() -> None:
    """Neither the session's owner nor the cluster answers."""
    script = attached()
    script.session.update_shared_lease(None, script.now_ms)
    script.cut()
    script.sleep(TTL_MS - 1)
    assert script.session.state is SessionState.SUSPENDED
    script.sleep(1)
    assert script.session.state is SessionState.LOST


def test_shared_session_is_polled_if_its_lease_deadline_has_no_session_tag() -> None:
    """It may be another session's."""
    script = attached()
    script.release(TOKEN)  # a holder polls in any case
    script.answer(*script.take(), Done())
    script.session.update_shared_lease(script.now_ms + TTL_MS, script.now_ms, is_tagged=False)
    (ask,) = script.sleep(KEEP_ALIVE_MS)
    assert fields_of(ask) == ATTACHED_KEEP_ALIVE


def test_attached_client_checks_after_reconnecting_whether_the_session_is_alive() -> None:
    """The session's owner may have closed it meanwhile."""
    script = attached()
    script.cut()
    (ask,) = script.connect()
    assert fields_of(ask) == ATTACHED_KEEP_ALIVE
    script.answer(ask, SESSION_GONE)
    assert script.session.state is SessionState.LOST


def test_session_is_lost_if_the_cluster_has_detached_this_process_from_it() -> None:
    """A late command of a dead child process gets this response."""
    script = attached()
    call = script.set()
    (sent,) = script.take()
    script.answer(sent, Failed("AttachmentClosed", "closed by its session", {}))
    assert script.outcomes[call].code == "AttachmentClosed"
    assert script.session.state is SessionState.LOST


def test_closing_an_attached_client_leaves_the_shared_session_open() -> None:
    """The session belongs to its owner."""
    script = attached()
    script.session.close(script.now_ms)
    (close,) = script.take()
    assert command_of(close) == CloseAttachment(SessionId(70), AttachmentId(90))


# --- sessions of other clients ----------------------------------------------------------------------------------------------------


def test_client_can_renew_the_lease_of_another_session() -> None:
    """The console does so for programs that use HTTP."""
    script = Script()
    script.opened()
    call = script.session.renew(SessionId(7), 9, script.now_ms)
    (sent,) = script.take()
    assert sent == KeepAlive(seq_of(sent), SessionId(7), 9, 9)
    script.deliver(KeptAlive(seq_of(sent), 30_000))
    assert script.outcomes[call] == KeptAlive(seq_of(sent), 30_000)
    assert script.session.ttl_ms == TTL_MS
    lost = script.session.renew(SessionId(7), 9, script.now_ms)
    (sent,) = script.take()
    script.deliver(Reply(seq_of(sent), Failed("SessionExpired", "", {})))
    assert isinstance(script.outcomes[lost], SessionExpired)
    assert script.states == [SessionState.CONNECTED]
