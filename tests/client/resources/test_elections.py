"""Elections as programs use them, with both clients: the leader, the order of candidates, and the end of leadership."""

import asyncio
import threading
from collections.abc import Callable

import pytest

from coord_core import InvalidRequest, LeadershipLost, NotHolder, SessionClosed, SessionExpired
from coord_core.client.client import AsyncClient
from tests.client.inspection import next_of
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.servers import Nodes
from tests.support.waiting import until_async


async def test_candidates_lead_in_the_order_in_which_they_entered(shell: Shell, node: list[str]) -> None:
    """Entering completes at once: the candidate can be elected, whether or not it is."""
    one, two, three = (shell.connect(node).election("/e") for _ in range(3))
    first, second, third = [await shell.go(election.enter) for election in (one, two, three)]
    assert first.is_leader_locally()
    assert first.epoch == first.candidate
    assert (second.epoch, third.epoch) == (None, None)
    assert [candidate.candidate for candidate in await shell.go(one.candidates)] == [second.candidate, third.candidate]
    await shell.go(first.resign)
    assert await shell.go(second.wait_elected, TIMEOUT_S) is not None
    await shell.go(second.resign)
    assert await shell.go(third.wait_elected, TIMEOUT_S) is not None


async def test_epochs_rise_and_the_old_epoch_becomes_invalid(shell: Shell, node: list[str]) -> None:
    """`is_leader(epoch)` queries the cluster, and returns False for an old epoch in any client."""
    election, other = shell.connect(node).election("/e"), shell.connect(node).election("/e")
    first, second = await shell.go(election.enter), await shell.go(other.enter)
    old = first.epoch
    assert await shell.go(other.is_leader, old)
    await shell.go(first.resign)
    new = await shell.go(second.wait_elected, TIMEOUT_S)
    assert new > old
    assert not await shell.go(other.is_leader, old)
    assert not await shell.go(election.is_leader, old)
    assert await shell.go(election.is_leader, new)


async def test_next_candidate_leads_when_the_leaders_client_is_closed(shell: Shell, node: list[str]) -> None:
    """The cluster elects the next leader in the log entry that ends the session."""
    client, other = shell.connect(node), shell.connect(node)
    await shell.go(client.election("/e").enter)
    second = await shell.go(other.election("/e").enter)
    await shell.go(client.close)
    assert await shell.go(second.wait_elected, TIMEOUT_S) is not None
    assert second.is_leader_locally()


async def test_wait_elected_times_out(shell: Shell, node: list[str]) -> None:
    """The candidate keeps its place in the queue."""
    election = shell.connect(node).election("/e")
    await shell.go(election.enter)
    second = await shell.go(election.enter)
    assert await shell.go(second.wait_elected, 0.05) is None
    assert [candidate.candidate for candidate in await shell.go(election.candidates)] == [second.candidate]


async def test_wait_elected_raises_if_the_candidacy_has_ended(shell: Shell, node: list[str]) -> None:
    """The caller gets the reason, instead of waiting for ever."""
    client = shell.connect(node)
    election = client.election("/e")
    first = await shell.go(election.enter)
    waiting = await shell.go(election.enter)
    wait = shell.start(waiting.wait_elected)
    await shell.go(waiting.resign)
    with pytest.raises(SessionClosed):
        await wait
    assert first.is_leader_locally()
    await shell.go(client.close)
    assert not first.is_leader_locally()
    assert first.epoch is None


async def test_listeners_get_the_epoch_on_election_and_on_loss(shell: Shell, node: list[str]) -> None:
    """`on_election` returns once the process can be elected; later events go to the listeners."""
    events: list[tuple[str, int]] = []
    holder = await shell.go(shell.connect(node).election("/e").enter)
    election = shell.connect(node).election("/e")
    await shell.go(
        election.on_election, lambda epoch: events.append(("elected", epoch)), lambda epoch: events.append(("lost", epoch))
    )
    assert events == []
    with pytest.raises(InvalidRequest):
        await shell.go(election.on_election, print)
    await shell.go(holder.resign)
    await until_async(lambda: len(events) == 1)
    epoch = events[0][1]
    assert events == [("elected", epoch)]
    await shell.go(shell.connect(node).election("/e").enter)
    await shell.go(election.transfer)
    await until_async(lambda: len(events) == 2)
    assert events[1] == ("lost", epoch)
    await shell.go(election.resign)


async def test_transfer_elects_the_given_candidate(shell: Shell, node: list[str]) -> None:
    """Only in the given epoch.  The former leader waits behind the others."""
    election = shell.connect(node).election("/e")
    first, second, third = [await shell.go(election.enter) for _ in range(3)]
    epoch = first.epoch
    await shell.go(election.transfer, third.candidate, epoch=epoch)
    assert await shell.go(third.wait_elected, TIMEOUT_S) is not None
    await until_async(lambda: first.epoch is None)
    with pytest.raises(NotHolder):
        await shell.go(election.transfer, second.candidate, epoch=epoch)
    with pytest.raises(InvalidRequest):
        await shell.go(election.transfer, 999)
    assert [candidate.candidate for candidate in await shell.go(election.candidates)] == [second.candidate, first.candidate]


async def test_transfer_to_the_current_leader_changes_nothing(shell: Shell, node: list[str]) -> None:
    """It returns, as there is nothing to wait for."""
    election = shell.connect(node).election("/e")
    leader = await shell.go(election.enter)
    async with asyncio.timeout(TIMEOUT_S):
        await shell.go(election.transfer, leader.candidate)
    assert leader.is_leader_locally()


@ASYNC_ONLY
@pytest.mark.parametrize("is_coroutine", [False, True], ids=["function", "coroutine function"])
async def test_next_leader_is_elected_only_after_the_old_leaders_listener_has_ended(
    shell: Shell, node: list[str], is_coroutine: bool
) -> None:
    """A function cannot be interrupted, and a coroutine may have to clean up."""
    begun, may_end, ended = threading.Event(), threading.Event(), threading.Event()

    def function(epoch: int) -> None:
        begun.set()
        may_end.wait()
        ended.set()

    async def coroutine(epoch: int) -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            await until_async(may_end.is_set)
            ended.set()

    election, other = shell.connect(node).election("/e"), shell.connect(node).election("/e")
    await election.on_election(coroutine if is_coroutine else function)
    await until_async(begun.is_set)
    second = await other.enter()
    transfer = shell.start(other.transfer)
    assert await second.wait_elected(0.3) is None
    may_end.set()
    await transfer
    assert ended.is_set()
    assert await second.wait_elected(TIMEOUT_S) is not None
    await election.resign()


async def test_transferred_leader_is_leaving_until_it_reports_that_it_has_stopped(shell: Shell, node: list[str]) -> None:
    first = await shell.go(shell.connect(node).election("/e").enter, reports_end=True)
    other = shell.connect(node).election("/e")
    second = await shell.go(other.enter)
    assert not first.is_leaving
    transfer = shell.start(other.transfer)
    await until_async(lambda: first.is_leaving)
    assert not second.is_leader_locally()
    await shell.go(first.stopped)
    await transfer
    assert not first.is_leaving


async def test_observe_yields_each_leader_starting_with_the_current_one(shell: Shell, node: list[str]) -> None:
    """It yields None while there is no leader."""
    client = shell.connect(node)
    election = client.election("/e")
    watch = shell.connect(node).election("/e").observe()
    await shell.go(watch.start)
    seen = [await next_of(shell, watch)]
    first = await shell.go(election.enter)
    epoch = first.epoch
    second = await shell.go(election.enter)
    await shell.go(first.resign)
    await shell.go(second.wait_elected, TIMEOUT_S)
    second_epoch = second.epoch
    await shell.go(second.resign)
    seen += [await next_of(shell, watch) for _ in range(3)]
    assert [None if leader is None else leader.epoch for leader in seen] == [None, epoch, second_epoch, None]


def _record_event(events: list[tuple[str, int]], what: str, epoch: int) -> None:
    events.append((what, epoch))


@ASYNC_ONLY
async def test_wait_deposed_returns_at_once_if_the_candidate_does_not_lead(node: list[str]) -> None:
    """Leadership may be transferred between the election and the call of `wait_deposed`.  That must not be missed."""
    async with AsyncClient(f"coord://{node[0]}/test") as client:
        await client.election("/e").enter()
        second = await client.election("/e").enter()
        assert isinstance(await asyncio.wait_for(second.wait_deposed(), TIMEOUT_S), LeadershipLost)


async def test_lead_enters_when_elected_and_resigns_on_exit(shell: Shell, node: list[str]) -> None:
    """The next candidate leads when the body is done."""
    election = shell.connect(node).election("/e")
    epochs = []
    for _ in range(2):
        await shell.inside(
            election.lead(TIMEOUT_S), lambda leadership: epochs.append((leadership.epoch, leadership.is_leader_locally()))
        )
    assert [led for _, led in epochs] == [True, True]
    assert epochs[1][0] > epochs[0][0]
    assert await shell.go(election.leader) is None


async def test_lead_that_times_out_leaves_the_election(shell: Shell, node: list[str]) -> None:
    """A candidate that gave up must not be elected later."""
    election = shell.connect(node).election("/e")
    await shell.go(election.enter)
    with pytest.raises(TimeoutError):
        await shell.inside(election.lead(0.05), lambda leadership: None)
    assert await shell.go(election.candidates) == ()


@ASYNC_ONLY
async def test_body_is_cancelled_when_leadership_is_transferred(shell: Shell, node: list[str]) -> None:
    """A coroutine can be stopped from outside; it must not go on as if it still led."""
    election, other = shell.connect(node).election("/e"), shell.connect(node).election("/e")
    leads, works = asyncio.Event(), True

    async def body() -> None:
        nonlocal works
        async with election.lead():
            leads.set()
            try:
                await asyncio.sleep(60)
            finally:
                works = False

    leading = asyncio.create_task(body())
    await leads.wait()
    second = await other.enter()
    await other.transfer(second.candidate)
    assert not works
    assert await second.wait_elected(TIMEOUT_S) is not None
    with pytest.raises(LeadershipLost):
        await asyncio.wait_for(leading, TIMEOUT_S)
    assert await election.candidates() == ()


@ASYNC_ONLY
async def test_cancelling_the_body_from_outside_is_no_loss_of_leadership(shell: Shell, node: list[str]) -> None:
    """A task that its own program cancels ends as cancelled, and has resigned."""
    election = shell.connect(node).election("/e")
    inside = asyncio.Event()

    async def body() -> None:
        async with election.lead():
            inside.set()
            await asyncio.sleep(60)

    task = asyncio.ensure_future(body())
    await inside.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with asyncio.timeout(TIMEOUT_S):
        while await election.leader() is not None:
            pass


@ASYNC_ONLY
async def test_cancelled_enter_leaves_no_candidate(shell: Shell, node: list[str]) -> None:
    """No task would resign for it, whether its response was in flight or had just arrived."""
    client = shell.connect(node)
    election, other = client.election("/e"), shell.connect(node).election("/e")
    await client.wait_connected(TIMEOUT_S)
    for turns in range(30):
        entering = asyncio.ensure_future(election.enter())
        for _ in range(turns):
            await asyncio.sleep(0)
        entering.cancel()
        await asyncio.wait([entering])
        if not entering.cancelled():
            await entering.result().resign()
    async with asyncio.timeout(TIMEOUT_S):
        while await other.leader() is not None:
            pass


async def test_election_survives_the_death_of_the_raft_leader(shell: Shell, nodes: Nodes, three: list[str]) -> None:
    """Sessions outlive a failover, and so does leadership; the next node notifies candidates of their election."""
    election, other = shell.connect(three).election("/e"), shell.connect(three).election("/e")
    first, second = await shell.go(election.enter), await shell.go(other.enter)
    epoch = first.epoch
    leader = await nodes.leader()
    nodes.kill(leader.config.name)
    assert await shell.go(other.is_leader, epoch)
    assert first.is_leader_locally()
    assert second.epoch is None
    await shell.go(first.resign)
    assert await shell.go(second.wait_elected, TIMEOUT_S) > epoch


@pytest.mark.usefixtures("frequent_keep_alives")
async def test_lost_session_ends_a_candidacy_but_on_election_enters_again(
    shell: Shell, nodes: Nodes, pause: Callable[[], None]
) -> None:
    """`on_election` needs to be called only once; a candidacy from `enter` ends for good."""
    events: list[int] = []
    (server,) = await nodes.cluster("n1")
    client = shell.connect([server.client_address])
    candidacy = await shell.go(client.election("/once").enter)
    election = client.election("/e")
    await shell.go(election.on_election, events.append)
    await until_async(lambda: len(events) == 1)
    killed = nodes.kill("n1")
    pause()
    assert isinstance(await shell.go(candidacy.wait_deposed), SessionExpired)
    assert not candidacy.is_leader_locally()
    with pytest.raises(SessionExpired):
        await shell.go(candidacy.wait_elected, 1)
    await killed.stop()
    await nodes.start("n1")
    await until_async(lambda: len(events) == 2)
    assert events[1] > events[0]
    await shell.go(election.resign)


async def test_resign_during_a_pending_on_election_leaves_no_candidate(shell: Shell, fake: FakeCluster) -> None:
    client, events = shell.connect(fake.addresses), list[int]()
    await shell.go(client.wait_connected)
    election = client.election("/e")
    fake.delay()
    entering = shell.start(election.on_election, events.append)
    await until_async(lambda: fake.calls)
    resigning = shell.start(election.resign)
    await until_async(lambda: not getattr(election, "_inner", election)._is_wanted, "resign has begun")
    fake.deliver()
    await asyncio.gather(entering, resigning)
    assert await shell.go(election.leader) is None
    assert events == []
    await shell.go(election.on_election, events.append)
    await until_async(lambda: events)


async def test_concurrent_on_election_calls_on_one_handle_create_only_one_candidate(shell: Shell, node: list[str]) -> None:
    election = shell.connect(node).election("/e")
    calls = [shell.start(election.on_election, print) for _ in range(2)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert sorted(type(outcome) for outcome in outcomes if outcome) == [InvalidRequest]
    await shell.go(election.resign)
    assert await shell.go(election.leader) is None
