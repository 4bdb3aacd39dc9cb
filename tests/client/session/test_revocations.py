"""A holder learns from its keep-alives which locks an operator has revoked, and the next holder waits for that."""

import asyncio

import pytest

from coord_core import Detached, LockLost
from coord_core.replica.push.watches import Follower
from tests.client.shells import ASYNC_ONLY
from tests.support import tiers
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

#: The cluster waits one TTL for a holder that never answers.  Tests of that need a lease that a stall can end, so they are `slow`.
SHORT = "/test?ttl=2s"
LONG = "/test?ttl=1h"

each_process = pytest.mark.parametrize("is_attached", [False, tiers.more(True)], ids=["own", "attached"])


async def holder_of(shell, node, is_attached, rest=LONG):
    session_owner = shell.connect(node, rest)
    await shell.go(session_owner.wait_connected)
    if not is_attached:
        return session_owner
    return shell.connect(
        node, rest, session_id=session_owner.session.session_id, lease=lambda: session_owner.session.lease_deadline
    )


@pytest.fixture
def stalled_pushes(monkeypatch):
    """Make the node push no records, as for a client that is far behind with its watches.  `undo` resumes them."""
    monkeypatch.setattr(Follower, "has_capacity", lambda *_: False)
    return monkeypatch


@pytest.mark.usefixtures("frequent_keep_alives")
@each_process
@pytest.mark.parametrize("reports_end", [False, tiers.slow(True)])
async def test_leader_with_a_stalled_subscription_stops_before_the_next_one_is_elected(
    shell, node, stalled_pushes, is_attached, reports_end
):
    """With `reports_end`, it never reports that it has stopped.  It still keeps its session and its other locks."""
    old = await holder_of(shell, node, is_attached, SHORT if reports_end else LONG)
    operator = shell.connect(node).election("/e")
    other = await shell.go(old.lock("/other").acquire)
    first = await shell.go(old.election("/e").enter, reports_end=reports_end)
    second = await shell.go(operator.enter)
    transfer = shell.start(operator.transfer)
    async with asyncio.timeout(TIMEOUT_S):
        while (await shell.go(operator.leader)).candidate != second.candidate:
            assert not transfer.done() or transfer.result() is None
    assert not first.is_leader_locally()
    assert "transferred" in (await shell.go(first.wait_deposed)).message
    await transfer
    await shell.go(other.check)


@pytest.mark.usefixtures("frequent_keep_alives")
@pytest.mark.parametrize("how", ["own transfer", "force"])
async def test_leader_with_a_stalled_subscription_notices_an_immediate_transfer(shell, node, stalled_pushes, how):
    election, operator = shell.connect(node, LONG).election("/e"), shell.connect(node).election("/e")
    first, second = await shell.go(election.enter, reports_end=True), await shell.go(operator.enter)
    if how == "force":
        await shell.go(operator.transfer, force=True)
        await until_async(lambda: not first.is_leader_locally())
    else:
        await shell.go(election.transfer)
        assert not first.is_leader_locally()
    assert (await shell.go(operator.leader)).candidate == second.candidate


@pytest.mark.slow
async def test_late_election_notification_is_ignored_if_its_epoch_was_already_revoked(shell, node, stalled_pushes):
    client, operator = shell.connect(node, SHORT), shell.connect(node).election("/e")
    first, late = await shell.go(operator.enter), await shell.go(client.election("/e").enter)
    await shell.go(operator.transfer)
    epoch = (await shell.go(operator.leader)).epoch
    await shell.go(operator.transfer)
    assert (await shell.go(operator.leader)).candidate == first.candidate

    candidacy, epochs = getattr(late, "_inner", late), []
    led_by = candidacy._on_leader_change
    candidacy._on_leader_change = lambda leader: (led_by(leader), epochs.append((leader.epoch, candidacy.epoch)))
    stalled_pushes.undo()
    await shell.go(operator.transfer)
    assert await shell.go(late.wait_elected, TIMEOUT_S) > epoch
    assert (epoch, None) in epochs
    assert (epoch, epoch) not in epochs


@pytest.mark.usefixtures("frequent_keep_alives")
@each_process
async def test_holder_learns_from_its_next_keep_alive_that_its_lock_was_broken(shell, node, is_attached, caplog):
    client, heard = await holder_of(shell, node, is_attached), []
    client.session.on_lock_broken(heard.append)
    lock = client.lock("/l")
    grant, other = await shell.go(lock.acquire), await shell.go(client.lock("/other").acquire)
    broken = await shell.go(shell.connect(node).lock("/l").break_, grant.token, "it hangs", force=True)
    await until_async(lambda: heard == [broken])
    assert (grant.is_held_locally(), grant.broken(), other.is_held_locally(), other.broken()) == (False, broken, True, None)
    assert "it hangs" in caplog.text
    for method in (grant.check, lock.release):
        with pytest.raises(LockLost) as lost:
            await shell.go(method)
        assert lost.value.details["reason"] == "it hangs"


@pytest.mark.usefixtures("frequent_keep_alives")
@each_process
@pytest.mark.parametrize("releases", [True, tiers.slow(False)])
async def test_breaking_a_lock_waits_for_the_holder(shell, node, is_attached, releases):
    """A holder that never releases the lock keeps its session."""
    client, operator = await holder_of(shell, node, is_attached, LONG if releases else SHORT), shell.connect(node)
    lock = client.lock("/l")
    grant, other = await shell.go(lock.acquire), await shell.go(client.lock("/other").acquire)
    waiting = shell.start(shell.connect(node).lock("/l").acquire)
    breaking = shell.start(operator.lock("/l").break_, grant.token, "it hangs")
    await until_async(lambda: waiting.done() or not grant.is_held_locally())
    assert not grant.is_held_locally()
    if releases:
        assert (waiting.done(), breaking.done()) == (False, False)
        await shell.go(lock.release)  # no other holder has worked meanwhile, so this is no error
    async with asyncio.timeout(TIMEOUT_S):
        assert (await waiting).token > grant.token == (await breaking).token
    await shell.go(other.check)


async def test_break_opens_a_closed_lock_at_once(shell, node):
    lock = shell.connect(node).lock("/l")
    grant = await shell.go(lock.acquire)
    await shell.go(lock.release, quarantine=600)
    assert (await shell.go(lock.break_, grant.token, "send it now")).token == grant.token
    assert await shell.go(lock.acquire, 0)


@pytest.mark.slow
async def test_breaking_the_only_lock_of_a_child_process_does_not_end_the_shared_session(shell, node):
    """Otherwise the session's owner gets no lease, and loses everything."""
    child, operator = await holder_of(shell, node, is_attached=True, rest=SHORT), shell.connect(node)
    session_owner = shell.clients[0].session
    grant = await shell.go(child.lock("/l").acquire)
    await shell.go(operator.lock("/l").break_, grant.token, "it hangs")
    assert (session_owner.loss, session_owner.session_id) == (None, grant.session_id)


@ASYNC_ONLY
async def test_grant_check_raises_as_soon_as_an_operator_starts_to_break_the_lock(shell, node):
    lock, operator = shell.connect(node, LONG).lock("/l"), shell.connect(node)
    grant = await shell.go(lock.acquire)
    breaking = shell.start(operator.lock("/l").break_, grant.token, "it hangs")
    while (await shell.go(operator._core.lock_state, "/l", 0)).breaking is None:
        assert not breaking.done()
    with pytest.raises(LockLost, match="it hangs"):
        await shell.go(grant.check)
    await shell.go(lock.release)
    await breaking


@pytest.mark.usefixtures("frequent_keep_alives")
@pytest.mark.parametrize("how", ["close", tiers.more("release")])
async def test_kill_of_a_detached_session_ends_when_its_process_has_stopped(shell, node, how):
    """Long before its lease does."""
    holder, operator = shell.connect(node, LONG, detached=Detached("/job")), shell.connect(node)
    lock = holder.lock("/l")
    grant = await shell.go(lock.acquire)
    kill = shell.start(operator.end_session, holder.session.session_id)
    await until_async(lambda: not grant.is_held_locally())
    assert not kill.done()
    if how == "close":
        await shell.go(holder.close)
    else:
        with pytest.raises(LockLost):
            await shell.go(lock.release)
    async with asyncio.timeout(TIMEOUT_S):
        assert await kill
    assert await shell.go(operator.lock("/l").try_acquire) is not None
