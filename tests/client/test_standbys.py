"""A wait goes on in the next session if the lost one held nothing.  Another thread or task can end it."""

import asyncio
import pickle
import threading
from functools import partial
from unittest.mock import Mock

import pytest

from coord_core import CoordError, Detached, LeadershipLost, LostError, TimedOut, Unavailable
from coord_core.client.resources import leadership
from tests.client.shells import ASYNC_ONLY, AsyncShell
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

#: By kind: the context manager that waits, and a handle with the call that lists those who wait.
WAITS = {
    "lock": (lambda client: client.lock("/x"), lambda client: client.lock("/x").waiters),
    "reentrant lock": (lambda client: client.lock("/x", reentrant=True), lambda client: client.lock("/x").waiters),
    "permit": (lambda client: client.semaphore("/x", 1), lambda client: client.semaphore("/x", 1).waiters),
    "writer": (lambda client: client.read_write_lock("/x").write(), lambda client: client.read_write_lock("/x").state),
    "leadership": (lambda client: client.election("/x").lead(), lambda client: client.election("/x").candidates),
}
HOLDINGS = {
    "lock": lambda client: client.lock("/held").acquire,
    "permit": lambda client: client.semaphore("/held", 2).acquire,
    "leadership": lambda client: client.election("/held").enter,
    "membership": lambda client: client.group("/held").join,
    "consumer group": lambda client: lambda: client.topic("/held").claim("group"),
}


async def start_holder(shell, node, kind):
    holder = shell.connect(node)
    await shell.go(holder.election("/x").enter if kind == "leadership" else WAITS[kind][0](holder).acquire)
    return holder


async def waiting_session(shell, client, kind, other_than=None):
    """Return the session of the only waiter, when there is one."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            found = await shell.go(WAITS[kind][1](client))
            sessions = [each.session for each in getattr(found, "waiters", found)]
            if len(sessions) == 1 and sessions != [other_than]:
                return sessions[0]


@pytest.mark.parametrize("kind", WAITS)
async def test_waiter_that_holds_nothing_goes_on_in_the_next_sessions(node, shell, kind):
    holder, standby, entered = await start_holder(shell, node, kind), shell.connect(node), []
    await shell.go(standby.value("/watched").watch().start)
    waiting = asyncio.ensure_future(shell.inside(WAITS[kind][0](standby), entered.append))
    session = None
    for _ in range(2):
        session = await waiting_session(shell, holder, kind, session)
        await shell.go(holder.end_session, session, force=True)
    await waiting_session(shell, holder, kind, session)
    assert not entered
    await shell.go(holder.close)
    await waiting
    assert entered


@pytest.mark.parametrize("kind", WAITS)
async def test_waiter_takes_over_when_all_leases_have_run_out(node, shell, kind, pause):
    holder, standby, entered = await start_holder(shell, node, kind), shell.connect(node), []
    waiting = asyncio.ensure_future(shell.inside(WAITS[kind][0](standby), entered.append))
    await waiting_session(shell, holder, kind)
    pause()
    for client in (standby, holder):  # a client notices the pause with its next answer
        await shell.retry(client.value("/any").get)
    await waiting
    assert entered
    assert standby.session.loss is not None


@pytest.mark.quick(5)
@pytest.mark.parametrize("held", [*HOLDINGS, "detached", "shared"])
@pytest.mark.parametrize("kind", ["lock", "leadership"])
async def test_wait_fails_if_anything_is_lost_with_the_session(node, shell, kind, held):
    holder, owner = await start_holder(shell, node, kind), shell.connect(node)
    await shell.go_in_turn(
        owner.wait_connected, lambda: owner.topic("/held").publish(b"") if held == "consumer group" else owner.status()
    )
    shared = {"session_id": owner.session.session_id, "lease": lambda: owner.session.lease_deadline}
    standby = shell.connect(node, **{"detached": {"detached": Detached("/work")}, "shared": shared}.get(held, {}))
    if held in HOLDINGS:
        await shell.go(HOLDINGS[held](standby))
    waiting = asyncio.ensure_future(shell.inside(WAITS[kind][0](standby), print))
    await shell.go(holder.end_session, await waiting_session(shell, holder, kind), force=True)
    with pytest.raises(LostError):
        await waiting


@ASYNC_ONLY
async def test_wait_for_a_leadership_fails_if_a_lock_is_lost_between_two_attempts(fake, shell, monkeypatch):
    client = shell.connect(fake.addresses)
    grant, election = await client.lock("/held").acquire(), client.election("/x")

    async def lose_the_session(_):
        monkeypatch.undo()
        fake.lose(grant.session_id)
        await until_async(lambda: client.session.loss)

    monkeypatch.setattr(election, "enter", Mock(side_effect=Unavailable("no leader")))
    monkeypatch.setattr(leadership, "asyncio", Mock(wraps=asyncio, sleep=lose_the_session))
    with pytest.raises(LostError):
        await shell.inside(election.lead(), print)


async def test_consumer_group_of_an_earlier_session_does_not_fail_a_wait(node, shell):
    holder, standby = await start_holder(shell, node, "lock"), shell.connect(node)
    await shell.go_in_turn(partial(standby.topic("/held").publish, b""), HOLDINGS["consumer group"](standby))
    await shell.go(holder.end_session, standby.session.session_id, force=True)
    await shell.retry(standby.counter("/any").add)
    waiting = asyncio.ensure_future(shell.inside(standby.lock("/x"), print))
    await shell.go(holder.end_session, await waiting_session(shell, holder, "lock"), force=True)
    await shell.go(holder.close)
    await waiting


async def test_wait_for_a_periodic_run_fails_if_a_lock_is_lost_and_can_be_cancelled(node, shell):
    holder, standby = await start_holder(shell, node, "lock"), shell.connect(node)
    lock = standby.lock("/x")
    waiting = asyncio.ensure_future(shell.inside(lock.once_per(3600), print))
    while not waiting.done():
        await shell.go(lock.cancel)
        await asyncio.wait([waiting], timeout=0.01)
    assert isinstance(waiting.exception(), TimedOut)

    waiting = asyncio.ensure_future(shell.inside(lock.once_per(3600), print))
    while not waiting.done():
        await shell.go(holder.end_session, (await shell.retry(standby.lock("/held").acquire)).session_id, force=True)
        await asyncio.wait([waiting], timeout=0.05)
    assert isinstance(waiting.exception(), LostError)


@pytest.mark.parametrize("kind", ["lock", "leadership"])
async def test_wait_can_be_ended_during_the_outage(fake, shell, kind):
    holder, standby = await start_holder(shell, fake.addresses, kind), shell.connect(fake.addresses)
    handle = standby.lock("/x") if kind == "lock" else standby.election("/x")
    waiting = asyncio.ensure_future(shell.inside(handle if kind == "lock" else handle.lead(), print))
    session, lost = await waiting_session(shell, holder, kind), threading.Event()
    standby.session.on_state_change(lambda _: standby.session.loss and lost.set())
    fake.lose(session)
    await asyncio.to_thread(lost.wait, TIMEOUT_S)
    fake.delay()
    ending = shell.start(handle.cancel if kind == "lock" else handle.resign)
    with pytest.raises(TimedOut, match=r"was ended by (cancel|resign)\(\)"):
        await waiting
    fake.deliver()
    await ending
    async with asyncio.timeout(TIMEOUT_S):
        while await shell.go(WAITS[kind][1](holder)):
            pass


# --- resign ----------------------------------------------------------------------------------------------------------------------


async def test_resign_ends_every_candidacy_of_its_handle_and_no_other(node, shell):
    client = shell.connect(node)
    election, other = client.election("/x"), client.election("/x")
    leader = await shell.go(election.enter)
    waiting = asyncio.ensure_future(shell.inside(election.lead(), print))
    await waiting_session(shell, client, "leadership")
    await shell.go(election.enter)
    await shell.go(election.on_election, print)
    last = await shell.go(other.enter)
    await shell.go(election.resign)
    with pytest.raises(TimedOut, match="ended by resign"):
        await waiting
    assert not leader.is_leader_locally()
    assert ((await shell.go(other.leader)).candidate, list(await shell.go(other.candidates))) == (last.candidate, [])
    await shell.go(other.resign)
    await shell.inside(election.lead(), print)


async def test_next_candidate_leads_only_when_the_body_of_the_resigned_leader_has_ended(node, shell):
    election, rival = shell.connect(node).election("/x"), shell.connect(node).election("/x")
    entered, leave = threading.Event(), threading.Event()

    def blocking():
        entered.set()
        leave.wait(TIMEOUT_S)

    async def asynchronous():
        try:
            entered.set()
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(leave.wait, TIMEOUT_S)

    leading = shell.start(election.run, asynchronous if isinstance(shell, AsyncShell) else blocking)
    await asyncio.to_thread(entered.wait, TIMEOUT_S)
    standby = await shell.go(rival.enter)
    await shell.go(election.resign, grace=0.01)
    assert (await shell.go(rival.leader)).candidate != standby.candidate
    leave.set()
    with pytest.raises(LeadershipLost, match="has resigned"):
        await leading
    assert await shell.go(standby.wait_elected)


async def test_leader_that_resigns_in_its_own_body_is_replaced_only_at_its_end(node, shell):
    """The call may come from a signal handler, in the middle of a step."""
    election = shell.connect(node).election("/x")

    def blocking():
        with election.lead() as leading:
            election.resign()
            election.resign()
            return leading.is_leader_locally(), election.is_leader(leading.epoch)

    async def asynchronous():
        async with election.lead() as leading:
            await election.resign()
            await election.resign()
            return leading.is_leader_locally(), await election.is_leader(leading.epoch)

    assert await shell.go(asynchronous if isinstance(shell, AsyncShell) else blocking) == (False, True)
    assert await shell.go(election.leader) is None


@ASYNC_ONLY
async def test_resign_that_is_cancelled_as_the_body_ends_leaves_no_work_for_close(node, shell, caplog):
    client, entered = shell.connect(node), asyncio.Event()
    election = client.election("/x")

    async def body():
        try:
            entered.set()
            await asyncio.Event().wait()
        finally:
            resigning.cancel()

    leading = asyncio.ensure_future(election.run(body))
    await entered.wait()
    resigning = asyncio.ensure_future(election.resign())
    with pytest.raises(LeadershipLost, match="has resigned"):
        await leading
    assert resigning.cancelled()
    await client.close(grace=0)
    assert "still runs" not in caplog.text


@ASYNC_ONLY
async def test_resign_that_did_not_wait_takes_effect_when_the_elected_task_ends(node, shell):
    election, rival = shell.connect(node, "/test?ttl=5m").election("/x"), shell.connect(node).election("/x")
    candidacy, elected, may_end = await election.enter(reports_end=True), asyncio.Event(), asyncio.Event()

    async def work():
        await candidacy.wait_elected()
        elected.set()
        await may_end.wait()

    working = asyncio.ensure_future(work())
    await elected.wait()
    standby = await rival.enter()
    await election.resign(grace=0)
    assert (await rival.leader()).candidate == candidacy.candidate
    may_end.set()
    await working
    assert await standby.wait_elected(TIMEOUT_S)


@ASYNC_ONLY
@pytest.mark.parametrize("grace", [0, 3600])
async def test_leader_that_resigns_and_closes_in_its_own_body_is_replaced_only_at_its_end(node, shell, grace):
    client, rival = shell.connect(node), shell.connect(node).election("/x")
    election = client.election("/x")
    async with election.lead() as leading, asyncio.timeout(TIMEOUT_S):
        await election.resign()
        await client.close(grace=grace)
        assert await rival.is_leader(leading.epoch)
    assert await (await rival.enter()).wait_elected(TIMEOUT_S)


@ASYNC_ONLY
async def test_candidate_that_waits_for_its_own_election_resigns_at_once(node, shell):
    election = shell.connect(node).election("/x")
    await (await election.enter(reports_end=True)).wait_elected()
    await election.resign()
    assert await election.leader() is None


# --- timeouts --------------------------------------------------------------------------------------------------------------------


@ASYNC_ONLY
async def test_every_timeout_is_a_coord_error_and_a_timeout_error(node, shell):
    async def hang(*_):
        await asyncio.Event().wait()

    holder, client = shell.connect(node), shell.connect(node)
    for handle in (holder.lock("/lock"), holder.semaphore("/permits", 1), holder.lock("/closed")):
        await handle.acquire()
    await handle.release(quarantine=60)
    await holder.election("/election").enter()
    group, bus = holder.group("/group"), holder.bus("/bus")
    group.callback()(hang)
    member = client.group("/group").member(await group.join())
    await bus.consumer("hang", hang)
    producer, scheduled = client.bus("/bus").producer("hang"), await member.schedule(3600, "hang")
    await producer._registry.follow()
    for call in (
        client.lock("/lock", timeout=0.01).__aenter__(),
        client.semaphore("/permits", 1, timeout=0.01).__aenter__(),
        client.lock("/closed", timeout=0.01).once_per(60).__aenter__(),
        client.election("/election").lead(0.01).__aenter__(),
        member.execute("hang", timeout=0.01),
        scheduled.result(0.01),
        producer.send(1, 0.01),
    ):
        with pytest.raises(TimeoutError) as caught:
            await call
        copy = pickle.loads(pickle.dumps(caught.value))
        assert isinstance(copy, CoordError)
        assert str(copy) == copy.message == caught.value.message != ""
    await bus.close(0)
