"""Detached sessions as programs use them, with both clients: a process's locks pass to the next process."""

import asyncio
from typing import Any

import pytest

from coord_core import Detached, InvalidRequest, LeadershipLost, LockLost, SessionState, Superseded
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.fake_cluster import TIMEOUT_S, refusing_address
from tests.support.servers import Nodes
from tests.support.waiting import until_async


def worker(shell: Shell, node: list[str], attempt: int = 1, name: str = "/etl/load", rest: str = "/test") -> Any:
    return shell.connect(node, rest, detached=Detached(name, attempt))


async def test_lock_keeps_its_fencing_token_when_the_session_is_handed_to_another_process(shell: Shell, node: list[str]) -> None:
    """From worker to trigger to worker; the last one releases it."""
    first = worker(shell, node)
    token = (await shell.go(first.lock("/l").acquire)).token
    await shell.go(first.hand_off)
    second = worker(shell, node)
    lock = second.lock("/l")
    grant = await shell.go(lock.acquire)
    assert grant.token == token
    await shell.go(grant.check)
    await shell.go(second.hand_off, 600)
    last = worker(shell, node)
    lock = last.lock("/l")
    assert (await shell.go(lock.acquire)).token == token
    await shell.go(lock.release)
    assert await shell.go(lock.holder) is None


async def test_handed_off_client_is_closed_and_holds_nothing(shell: Shell, node: list[str]) -> None:
    client = worker(shell, node)
    grant = await shell.go(client.lock("/l").acquire)
    await shell.go(client.hand_off)
    assert not grant.is_held_locally()
    assert client.session.state is SessionState.CLOSED


async def test_abandoned_session_keeps_its_locks_until_its_lease_ends(shell: Shell, node: list[str]) -> None:
    """A process that must end, and could not hand it off."""
    first = worker(shell, node)
    token = (await shell.go(first.lock("/l").acquire)).token
    await shell.go(first.abandon)
    await shell.go(first.abandon)
    assert (await shell.go(worker(shell, node).lock("/l").acquire, 0)).token == token


async def test_process_learns_from_its_next_keep_alive_that_another_has_taken_over_its_session(
    shell: Shell, nodes: Nodes, node: list[str]
) -> None:
    """A stalled trigger that resumes must stop, and its cleanup must affect no other process."""
    stalled = worker(shell, node)
    lock = stalled.lock("/l")
    grant = await shell.go(lock.acquire)
    successor = worker(shell, node)
    held = await shell.go(successor.lock("/l").acquire)
    nodes.disconnect_clients()
    await until_async(lambda: stalled.session.state is SessionState.LOST)
    assert not grant.is_held_locally()
    with pytest.raises((Superseded, LockLost)):
        await shell.go(lock.release)
    with pytest.raises(Superseded):
        await shell.go(stalled.lock("/other").acquire)
    await shell.go(stalled.close)
    await shell.go(held.check)


async def test_replaced_process_stops_blocking_its_locks_after_a_refused_hand_off(shell: Shell, node: list[str]) -> None:
    """It was replaced.  Its locks are closed to other clients only until it reports that it has stopped."""
    first, second = worker(shell, node), worker(shell, node)
    await shell.go(first.lock("/l").acquire)
    lock = second.lock("/l")
    await shell.go(lock.acquire)
    with pytest.raises(Superseded):
        await shell.go(first.hand_off)
    await shell.go(lock.release)
    assert await shell.go(shell.connect(node).lock("/l").acquire, 0) is not None


async def test_process_with_a_lower_attempt_number_cannot_take_over_the_session(shell: Shell, node: list[str]) -> None:
    await shell.go(worker(shell, node, attempt=2).wait_connected, TIMEOUT_S)
    with pytest.raises(Superseded) as caught:
        await shell.go(worker(shell, node, attempt=1).wait_connected, TIMEOUT_S)
    assert caught.value.details["by"] == "attempt"


async def test_retried_job_gets_the_lock_once_its_previous_attempt_has_stopped(shell: Shell, node: list[str]) -> None:
    """The earlier attempt gets `Superseded`.  It reports that it has stopped by closing its client."""
    first = worker(shell, node)
    await shell.go(first.lock("/l").acquire)
    second = worker(shell, node, attempt=2)
    waiting = shell.start(second.lock("/l").acquire)
    await shell.go(second.wait_connected, TIMEOUT_S)
    with pytest.raises(Superseded):
        await shell.go(first.lock("/x").acquire)
    assert not waiting.done()
    await shell.go(first.close)
    assert (await waiting).token


@pytest.mark.slow
async def test_retried_job_gets_the_lock_when_its_previous_attempts_lease_ends(shell: Shell, node: list[str]) -> None:
    """The lease is not renewed, although the earlier process is alive and tries to."""
    first = worker(shell, node, rest="/test?ttl=2s")
    grant = await shell.go(first.lock("/l").acquire)
    second = worker(shell, node, attempt=2)
    lock = second.lock("/l")
    assert await shell.go(lock.acquire, TIMEOUT_S) is not None
    assert not grant.is_held_locally()


async def test_later_attempt_with_takeover_fence_gets_the_lock_at_once(shell: Shell, node: list[str]) -> None:
    old = await shell.go(worker(shell, node).lock("/l").acquire)
    second = worker(shell, node, attempt=2)
    new = await shell.go(second.lock("/l", takeover="fence").acquire, 0)
    assert new.token > old.token


async def test_retried_job_leads_only_when_the_earlier_attempt_has_stopped(shell: Shell, node: list[str]) -> None:
    first = worker(shell, node)
    old = (await shell.go(first.election("/e").enter)).epoch
    new = await shell.go(worker(shell, node, attempt=2).election("/e").enter)
    assert not new.is_leader_locally()
    await shell.go(first.close)
    assert await shell.go(new.wait_elected, TIMEOUT_S) > old


async def test_retried_job_that_fences_becomes_leader_at_once_in_a_new_epoch(shell: Shell, node: list[str]) -> None:
    first = worker(shell, node)
    old = await shell.go(first.election("/e").enter)
    election = worker(shell, node, attempt=2).election("/e", takeover="fence")
    new = await shell.go(election.enter)
    assert new.epoch > old.epoch
    assert not await shell.go(election.is_leader, old.epoch)


async def test_leadership_keeps_its_epoch_when_the_session_is_handed_to_another_process(shell: Shell, node: list[str]) -> None:
    """Other clients see no change."""
    first = worker(shell, node)
    epoch = (await shell.go(first.election("/e").enter)).epoch
    await shell.go(first.hand_off)
    second = worker(shell, node)
    candidacy = await shell.go(second.election("/e").enter)
    assert candidacy.epoch == epoch
    assert candidacy.is_leader_locally()
    await shell.go(candidacy.resign)
    assert await shell.go(second.election("/e").leader) is None


async def test_handed_off_session_ends_if_no_process_resumes_it(shell: Shell, node: list[str]) -> None:
    first = worker(shell, node)
    await shell.go(first.lock("/l").acquire)
    await shell.go(first.hand_off, 0.3)
    assert await shell.go(shell.connect(node).lock("/l").acquire, TIMEOUT_S) is not None


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"detached": Detached("no-path")}, "name"),
        ({"detached": Detached("/job", -1)}, "attempt"),
        ({"detached": Detached("/job", 1.5)}, "attempt"),  # type: ignore[arg-type]
        ({"detached": Detached("/job", True)}, "attempt"),
        ({"detached": Detached("/job", 1, "x" * 200)}, "instance"),
        ({"detached": Detached("/job", 1, "\ud800")}, "instance"),
        ({"detached": Detached("/job\ud800")}, "name"),
        ({"detached": Detached("/job"), "session_id": 7}, "detached"),
    ],
)
def test_invalid_detached_session_is_refused_before_anything_is_sent(shell: Shell, options: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        shell.connect([refusing_address()], **options)
    assert caught.value.details["field"] == field


async def test_invalid_takeover_and_hand_off_arguments_are_refused(shell: Shell, node: list[str]) -> None:
    client = shell.connect(node)
    with pytest.raises(InvalidRequest):
        client.lock("/l", takeover="steal")
    with pytest.raises(InvalidRequest):
        client.election("/e", takeover="")
    await shell.go(client.wait_connected, TIMEOUT_S)
    with pytest.raises(InvalidRequest, match="not detached"):
        await shell.go(client.hand_off)
    with pytest.raises(InvalidRequest):
        await shell.go(client.hand_off, 0)


@ASYNC_ONLY
async def test_body_of_lead_is_cancelled_when_another_process_takes_over_the_session(
    shell: Shell, nodes: Nodes, node: list[str]
) -> None:
    first, second = worker(shell, node), worker(shell, node)

    async def lead() -> None:
        async with first.election("/e").lead():
            await second.wait_connected(TIMEOUT_S)
            nodes.disconnect_clients()
            await asyncio.Event().wait()

    with pytest.raises(LeadershipLost):
        await lead()


@ASYNC_ONLY
async def test_listener_and_watch_stop_retrying_when_the_detached_session_is_lost(
    shell: Shell, nodes: Nodes, node: list[str]
) -> None:
    """The client cannot open another session."""
    first = worker(shell, node)
    watch = first.lock("/l").watch()
    assert await anext(watch) is None
    await worker(shell, node).wait_connected(TIMEOUT_S)
    nodes.disconnect_clients()
    with pytest.raises(Superseded):
        await asyncio.wait_for(anext(watch), TIMEOUT_S)


#: Functions that return a handle for a resource that only one client can hold.
EXCLUSIVE = {
    "lock": lambda client: client.lock("/x"),
    "semaphore": lambda client: client.semaphore("/x", 1),
    "read-write lock": lambda client: client.read_write_lock("/x").write(),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", EXCLUSIVE)
async def test_session_that_an_operator_ends_keeps_its_locks_until_its_process_has_stopped(kind, shell, node):
    holder, operator = worker(shell, node, rest="/test?ttl=3s"), shell.connect(node)
    grant = await shell.go(EXCLUSIVE[kind](holder).acquire)
    ending = shell.start(operator.end_session, grant.session_id)
    assert await shell.go(EXCLUSIVE[kind](shell.connect(node)).acquire, TIMEOUT_S)
    assert not grant.is_held_locally()
    assert await asyncio.wait_for(ending, TIMEOUT_S)


async def test_operator_ends_a_handed_off_session_at_once_only_by_force(shell, node):
    """Work may go on under it, without a process that has it."""
    holder, operator = worker(shell, node, rest="/test?ttl=600s"), shell.connect(node)
    grant = await shell.go(holder.lock("/x").acquire)
    await shell.go(holder.hand_off, 600)
    ending = shell.start(operator.end_session, grant.session_id)
    with pytest.raises(LockLost, match="is being ended"):
        await until_async(lambda: shell.go(operator.lock("/x").check, grant.token))
    assert not await shell.go(operator.lock("/x").acquire, 0)
    assert await shell.go(operator.end_session, grant.session_id, force=True)
    assert await ending
    assert await shell.go(operator.lock("/x").acquire, 0)


@pytest.mark.slow
async def test_operator_ends_a_session_although_another_process_takes_it_over(shell, node):
    first, operator = worker(shell, node, rest="/test?ttl=3s"), shell.connect(node)
    grant = await shell.go(first.lock("/x").acquire)
    ending = shell.start(operator.end_session, grant.session_id)
    await until_async(lambda: not grant.is_held_locally())
    second = worker(shell, node, rest="/test?ttl=3s")
    await shell.go(second.wait_connected, TIMEOUT_S)
    assert await asyncio.wait_for(ending, TIMEOUT_S)
    assert await shell.go(operator.lock("/x").acquire, TIMEOUT_S)
