"""Barriers and latches: what both clients promise, on the fake cluster and on real nodes."""

import asyncio
from typing import Any

import pytest

from coord_core import InvalidRequest, LostError, OutcomeUnknown
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async

Addresses = list[str]


async def waiting(shell: Shell, barrier: Any, count: int) -> None:
    """Wait until this many clients wait at a barrier."""
    async with asyncio.timeout(TIMEOUT_S):
        while (await shell.go(barrier.state)).waiters_total != count:
            pass


# --- barriers --------------------------------------------------------------------------------------------------------------------


async def test_barrier_releases_all_parties_when_the_last_one_arrives(shell: Shell, addresses: Addresses) -> None:
    """The barrier can be reused, and one party has place 0."""
    barriers = [shell.connect(addresses).barrier("/b", 3) for _ in range(3)]
    generations = []
    for _ in range(2):
        calls = [shell.start(barrier.wait) for barrier in barriers[:2]]
        await waiting(shell, barriers[0], 2)
        assert not any(call.done() for call in calls)
        met = [await shell.go(barriers[2].wait), *[await call for call in calls]]
        assert sorted(meeting.place for meeting in met) == [0, 1, 2]
        (generation,) = {meeting.generation for meeting in met}
        generations.append(generation)
    assert generations[0] < generations[1]


async def test_party_that_times_out_is_not_counted(shell: Shell, addresses: Addresses) -> None:
    """`wait` returns None, as `acquire` does."""
    barrier = shell.connect(addresses).barrier("/b", 2)
    assert await shell.go(barrier.wait, 0) is None
    assert await shell.go(barrier.wait, 0.05) is None
    assert (await shell.go(barrier.state)).waiters_total == 0
    call = shell.start(barrier.wait)
    await waiting(shell, barrier, 1)
    assert await shell.go(barrier.wait, 0) is not None
    assert await call is not None


async def test_party_whose_client_closes_is_not_counted(shell: Shell, addresses: Addresses) -> None:
    """The others wait for another one."""
    gone, barrier = shell.connect(addresses), shell.connect(addresses).barrier("/b", 2)
    call = shell.start(gone.barrier("/b", 2).wait)
    await waiting(shell, barrier, 1)
    await shell.go(gone.close)
    with pytest.raises(Exception, match="closed"):
        await call
    assert await shell.go(barrier.wait, 0) is None


async def test_wait_with_a_different_number_of_parties_is_refused(shell: Shell, addresses: Addresses) -> None:
    """Two releases of a program must not let each other go too early."""
    client = shell.connect(addresses)
    call = shell.start(client.barrier("/b", 2).wait)
    await waiting(shell, client.barrier("/b", 2), 1)
    with pytest.raises(InvalidRequest, match="to be 2"):
        await shell.go(client.barrier("/b", 3).wait)
    await shell.go(client.barrier("/b", 2).wait)
    await call
    with pytest.raises(InvalidRequest, match="parties must be a whole number from 1"):
        client.barrier("/b", 0)


async def test_every_wait_through_one_handle_counts_as_a_party(shell: Shell, addresses: Addresses) -> None:
    """Tasks and threads may share it."""
    barrier = shell.connect(addresses).barrier("/b", 3)
    met = [await call for call in [shell.start(barrier.wait) for _ in range(3)]]
    assert sorted(meeting.place for meeting in met) == [0, 1, 2]


async def test_party_that_loses_its_session_gets_an_error_and_can_wait_again(shell: Shell, addresses: Addresses) -> None:
    """The cluster reports that the party was not counted, so the outcome is known."""
    client, operator = shell.connect(addresses), shell.connect(addresses)
    call, barrier = shell.start(client.barrier("/b", 2).wait), operator.barrier("/b", 2)
    await waiting(shell, barrier, 1)
    await shell.go(operator.end_session, client.session.session_id, force=True)
    with pytest.raises(LostError):
        await call
    assert await shell.go(barrier.wait, 0) is None
    again = shell.start(client.barrier("/b", 2).wait)
    await waiting(shell, barrier, 1)
    assert await shell.go(barrier.wait, 0) is not None
    assert await again is not None


@ASYNC_ONLY
async def test_cancelled_barrier_wait_leaves_no_stale_waiter(shell: AsyncShell, addresses: Addresses) -> None:
    """In any iteration of the event loop: the other party passes, or waits for a party that is really there."""
    client, barrier = shell.connect(addresses), shell.connect(addresses).barrier("/b", 2)
    for turns in range(10):
        other = asyncio.ensure_future(barrier.wait())
        await waiting(shell, barrier, 1)
        task = asyncio.ensure_future(client.barrier("/b", 2).wait())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        await client.counter("/n").add()  # this returns after all earlier requests are applied
        if (await barrier.state()).waiters_total:
            assert task.cancelled()
            assert await client.barrier("/b", 2).wait(0) is not None
        assert await other is not None


@ASYNC_ONLY
async def test_a_cancelled_wait_is_not_counted(shell: AsyncShell, addresses: Addresses) -> None:
    """Its task has ended."""
    barrier = shell.connect(addresses).barrier("/b", 2)
    task = asyncio.ensure_future(barrier.wait())
    await waiting(shell, barrier, 1)
    task.cancel()
    await waiting(shell, barrier, 0)


async def test_unanswered_barrier_wait_raises_outcome_unknown(fake: FakeCluster, shell: Shell) -> None:
    """The others may have passed with this party counted.  None would mean that they have not."""
    client = shell.connect(fake.addresses, "/test?timeout=500ms")
    await shell.go(client.wait_connected, TIMEOUT_S)
    fake.holds = True
    call = shell.start(client.barrier("/b", 1).wait, 0.01)
    await until_async(lambda: len(fake.calls) == 1)
    with pytest.raises(OutcomeUnknown):
        await call
    fake.holds = False


# --- latches ---------------------------------------------------------------------------------------------------------------------


async def test_latch_opens_after_its_count_and_stays_open(shell: Shell, node: Addresses) -> None:
    """For clients that wait before the first count, and for those that come late."""
    latch, other = (shell.connect(node).latch("/l", 2) for _ in range(2))
    call = shell.start(latch.wait, TIMEOUT_S)
    assert await shell.go(latch.wait, 0.05) is False
    assert await shell.go(other.count_down) == 1
    assert [await shell.go(other.wait, timeout) for timeout in (0, 0.2)] == [False] * 2
    assert await shell.go(other.count_down) == 0
    assert await call is True
    assert [await shell.go(other.wait, timeout) for timeout in (0, TIMEOUT_S, None)] == [True] * 3
    assert await shell.go(other.count_down) == 0


async def test_latch_wait_restarts_in_a_new_session_if_the_old_one_had_ended(shell: Shell, node: Addresses) -> None:
    """The client learns of the end only when it subscribes: nothing was lost with that session."""
    client, operator = shell.connect(node), shell.connect(node).latch("/l", 1)
    await shell.go(client.counter("/n").add)
    await shell.go(shell.clients[1].end_session, client.session.session_id, force=True)
    call = shell.start(client.latch("/l", 1).wait, TIMEOUT_S)
    await shell.go(operator.count_down)
    assert await call is True


async def test_a_latch_that_is_reset_leaves_nothing_behind_and_can_be_used_again(shell: Shell, addresses: Addresses) -> None:
    """Paths that are made of ids must not pile up."""
    client = shell.connect(addresses)
    latch = client.latch("/l", 1)
    await shell.go(latch.count_down)
    assert await shell.go(latch.left) == 0
    await shell.go(latch.reset)
    assert await shell.go(latch.left) == 1
    assert await shell.go(client.lock("/l").acquire) is not None


@ASYNC_ONLY
async def test_a_cancelled_wait_for_a_latch_leaves_no_subscription(fake: FakeCluster, shell: AsyncShell) -> None:
    """A latch allows only a thousand waiters."""
    latch = shell.connect(fake.addresses).latch("/l", 1)
    for turns in range(30):
        task = asyncio.ensure_future(latch.wait())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
    await until_async(lambda: not fake.machine.streams.by_name)
