"""An attached client that holds nothing and waits for nothing connects at its next call.  Every other client connects at once."""

import pytest

from coord_core import SessionState
from coord_core.errors import AttachmentClosed, SessionExpired
from coord_core.protocol.commands import CloseAttachment
from coord_core.protocol.locks import Granted
from coord_core.protocol.messages import Redirect, Refused
from coord_core.protocol.results import AttachmentOpened, Done
from coord_core.protocol.revocations import Revocation
from tests.client.script import KEEP_ALIVE_MS, MARGIN_MS, TTL_MS, A, B, C, Script, calls_of, command_of, kinds_of
from tests.support.waiting import until_async

CONNECTED, SUSPENDED, LOST = SessionState.CONNECTED, SessionState.SUSPENDED, SessionState.LOST


def owner_renews(script):
    script.session.update_shared_lease(script.now_ms + TTL_MS - MARGIN_MS, script.now_ms)
    poll(script)


def poll(script):
    script.session.tick(script.now_ms)
    script.take()


def hold(script):
    script.acquire()
    (acquire,) = script.take()
    script.answer(acquire, Granted(7))


def idle(seed=1):
    """Return an attached client that has acquired and released a lock."""
    script = Script(seeds=(A, B, C), seed=seed, session_id=70)
    owner_renews(script)
    script.session.open(script.now_ms)
    (attach,) = script.connect()
    script.answer(attach, AttachmentOpened(90, TTL_MS))
    hold(script)
    script.release(7)
    (release,) = script.take()
    script.answer(release, Done())
    script.states.clear()
    return script


def idle_after_failover():
    script = idle()
    script.cut()
    script.sleep(500)
    owner_renews(script)
    assert script.states == [SUSPENDED, CONNECTED]
    script.states.clear()
    return script


@pytest.mark.parametrize("last_message", [None, Redirect(0, B), Refused("Unavailable", "the node is shutting down")], ids=repr)
def test_idle_client_connects_at_its_next_call_and_keeps_its_attachment(last_message):
    script = idle()
    former_leader = script.at
    if last_message is None:
        script.cut()
    else:
        script.deliver(last_message)
    for _ in range(20):
        script.sleep(KEEP_ALIVE_MS)
        owner_renews(script)
        assert not script.session.is_searching
    script.acquire()
    (call,) = calls_of(script.connect())
    assert (call.attachment, call.request) == (90, 3)
    assert script.at != former_leader


def test_clients_without_a_call_come_back_over_minutes_to_learn_of_new_nodes():
    minutes = set()
    for seed in range(60):
        script = idle(seed)
        script.cut()
        cut_ms = script.now_ms
        while not script.session.is_searching and script.now_ms < 1_000_000:
            script.sleep(KEEP_ALIVE_MS)
            owner_renews(script)
        minutes.add((script.now_ms - cut_ms - 1) // 60_000)
        assert script.connect() == []
    assert minutes == set(range(2, 10))


def hold_a_broken_lock(script):
    hold(script)
    script.session.revoke([Revocation(100, "/lock", 7, True, None)])


def release_without_answer(script):
    hold(script)
    script.release(7)


def cancel_without_answer(script):
    call = script.acquire()
    script.take()
    script.session.cancel(call, script.now_ms)


def watch(script):
    script.session.follow(5, 0, script.now_ms)


def be_a_member(script):
    script.session.holds_more = lambda: True


def get_no_lease(script):
    script.session.update_shared_lease(None, script.now_ms)


@pytest.mark.parametrize(
    "reason",
    [
        hold,
        hold_a_broken_lock,
        Script.acquire,
        Script.set,
        release_without_answer,
        cancel_without_answer,
        watch,
        be_a_member,
        get_no_lease,
    ],
)
def test_client_to_which_the_cluster_may_have_something_to_say_connects_at_once(reason):
    script = idle()
    reason(script)
    script.take()
    script.cut()
    script.sleep(25)
    assert script.at


def test_client_with_a_rounded_lease_stays_away_too_and_polls_the_session_when_it_is_back():
    script = idle()
    script.session.update_shared_lease(script.now_ms + TTL_MS, script.now_ms, is_tagged=False)
    script.cut()
    script.sleep(KEEP_ALIVE_MS)
    assert not script.session.is_searching
    script.acquire()
    assert kinds_of(script.connect() + script.sleep(1)) == ["LockAcquire", "KeepAlive"]


def test_state_follows_the_owners_lease_through_the_next_outage():
    script = idle_after_failover()
    script.sleep(TTL_MS * 2 // 3)
    poll(script)
    owner_renews(script)
    assert script.states == [SUSPENDED, CONNECTED]


def test_lease_from_before_the_failure_does_not_show_a_leader():
    script = idle()
    script.cut()
    script.sleep(250)
    poll(script)
    assert script.states == [SUSPENDED]


def test_next_call_changes_the_state_only_if_it_finds_no_leader():
    script = idle_after_failover()
    script.acquire()
    script.dial()
    script.welcome("")
    poll(script)
    assert script.states == []
    script.sleep(KEEP_ALIVE_MS)
    owner_renews(script)
    assert script.states == [SUSPENDED]
    assert kinds_of(script.connect()) == ["LockAcquire"]
    assert script.states == [SUSPENDED, CONNECTED]


@pytest.mark.parametrize("node_has_survived", [False, True])
def test_idle_client_ends_with_the_lease_and_connects_only_to_close(node_has_survived):
    """Otherwise all pool processes would come to the nodes while these try to elect a leader."""
    script = idle()
    if not node_has_survived:
        script.cut()
    script.sleep(TTL_MS)
    if node_has_survived:
        script.deliver(Redirect(0, ""))
    assert script.session.state is LOST
    assert not script.session.is_searching
    script.session.close(script.now_ms)
    (close,) = script.connect()
    assert command_of(close) == CloseAttachment(70, 90)


def test_holder_whose_lease_has_ended_goes_on_to_close_its_attachment():
    script = idle()
    hold(script)
    script.cut()
    script.sleep(TTL_MS + 5_000)
    assert kinds_of(script.connect()) == ["CloseAttachment"]


# --- with a real node ------------------------------------------------------------------------------------------------------------


@pytest.fixture
async def family(shell, nodes, node, frequent_keep_alives):
    """A client with a session, and an idle attached client that has lost its connection."""
    parent = shell.connect(node, "/test?ttl=1h")
    await shell.go(parent.wait_connected)
    child = shell.connect(node, session_id=parent.session.session_id, lease=lambda: parent.session.lease_deadline)
    await shell.inside(child.lock("/a"), lambda _: None)
    states = []
    child.session.on_state_change(states.append)
    nodes.disconnect_clients()
    await until_async(lambda: states[-2:] == [SUSPENDED, CONNECTED], "the child sees the parent's new lease")
    assert (await nodes.leader()).status().connections == 1
    return parent, child


@pytest.mark.more
async def test_wait_connected_makes_a_connection(shell, nodes, family):
    await shell.go(family[1].wait_connected)
    assert (await nodes.leader()).status().connections == 2


@pytest.mark.more
async def test_write_of_an_attachment_that_has_ended_meanwhile_is_refused(shell, family):
    parent, child = family
    await shell.go(parent.close_attachment, child.session.attachment_id)
    with pytest.raises(AttachmentClosed):
        await shell.go(child.value("/v").set, b"late")
    assert child.session.state is LOST


@pytest.mark.more
async def test_idle_client_learns_that_the_session_was_closed(shell, family):
    parent, child = family
    await shell.go(parent.close)
    await until_async(lambda: child.session.state is LOST, "the end, long before that of the lease")
    with pytest.raises(SessionExpired):
        await shell.go(child.lock("/a").acquire)
