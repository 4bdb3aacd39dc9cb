"""Calls that are under way while their client closes, with both clients."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from coord_core import AsyncClient, Detached, OutcomeUnknown, SessionClosed, SessionState
from coord_core.protocol.commands import CloseSession
from coord_core.system.clocks import clock_ms
from coord_core.wire.codec import encode_messages
from tests.client.shells import ASYNC_ONLY, Shell, SyncShell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.waiting import until_async


def inner(client: Any) -> Any:
    """Return the async client that a blocking one uses."""
    return getattr(client, "_inner", client)


async def start_closing(shell: Shell, client: Any, timeout: float | None) -> asyncio.Future[None]:
    """Return when the client takes no more calls."""
    closing = shell.start(client.close, timeout)
    await until_async(lambda: inner(client)._core.is_over())
    return closing


async def holder(shell: Shell, client: Any, kind: str) -> Callable[[], Any]:
    """Acquire something, and return the function that releases it."""
    if kind == "candidacy":
        return (await shell.go(client.election("/x").enter)).resign  # type: ignore[no-any-return]
    if kind == "member":
        return (await shell.go(client.group("/x").join)).leave  # type: ignore[no-any-return]
    handle = {
        "lock": lambda: client.lock("/x"),
        "reentrant lock": lambda: client.lock("/x", reentrant=True),
        "semaphore": lambda: client.semaphore("/x", 2),
        "reader": lambda: client.read_write_lock("/x").read(),
    }[kind]()
    await shell.go(handle.acquire)
    return handle.release  # type: ignore[no-any-return]


HELD = ("lock", "reentrant lock", "semaphore", "reader", "candidacy", "member")
#: Calls that the cluster answers at once, and their results.
CALLS: dict[str, tuple[Callable[[Any], Any], object]] = {
    "set": (lambda client: lambda: client.value("/x").set(b"1"), 3),
    "get": (lambda client: client.value("/x").get, None),
    "add": (lambda client: client.counter("/x").add, 1),
    "create": (lambda client: client.topic("/x").create, True),
}


@pytest.mark.parametrize("kind", HELD)
async def test_release_in_flight_during_close_succeeds(kind: str, shell: Shell, fake: FakeCluster) -> None:
    client = shell.connect(fake.addresses)
    give_back = await holder(shell, client, kind)
    fake.delay()
    giving = shell.start(give_back)
    await until_async(lambda: bool(fake.delayed))
    closing = await start_closing(shell, client, None)
    fake.deliver()
    await giving
    await closing
    assert client.session.state is SessionState.CLOSED


@pytest.mark.parametrize("kind", CALLS)
async def test_call_in_flight_still_returns_its_result_while_the_client_closes(kind: str, shell: Shell, fake: FakeCluster) -> None:
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected)
    make, result = CALLS[kind]
    fake.delay()
    call = shell.start(make(client))
    await until_async(lambda: bool(fake.delayed))
    closing = await start_closing(shell, client, None)
    fake.deliver()
    assert await call == result
    await closing


@pytest.mark.parametrize("is_sent", [True, False], ids=["sent", "not sent"])
async def test_release_unconfirmed_at_close_raises_outcome_unknown(is_sent: bool, shell: Shell, fake: FakeCluster) -> None:
    """The lock was not lost: closing frees it, or the end of the session."""
    client = shell.connect(fake.addresses)
    lock = client.lock("/x")
    await shell.go(lock.acquire)
    fake.delay()
    if not is_sent:
        for node in fake.nodes:
            await node.kill()
        await until_async(lambda: client.session.state is SessionState.SUSPENDED)
    releasing = shell.start(lock.release)
    if is_sent:
        await until_async(lambda: bool(fake.delayed))
    else:
        await until_async(lambda: lock.token is None)
    await shell.go(client.close, 0.1)
    with pytest.raises(OutcomeUnknown, match="no node has confirmed the release of /x"):
        await releasing


async def test_listener_that_runs_when_the_client_closes_can_finish_its_work(shell: Shell, node: list[str]) -> None:
    """Otherwise it raises, and its message counts as processed."""
    client, other = shell.connect(node), shell.connect(node)
    started, closing = threading.Event(), threading.Event()

    def work(_: Any) -> Any:
        started.set()
        closing.wait(TIMEOUT_S)
        return client.counter("/done").add()

    async def work_async(_: Any) -> None:
        started.set()
        await until_async(closing.is_set)
        await client.counter("/done").add()

    await shell.go(other.topic("/t").publish, b"work")
    await shell.go(client.topic("/t").on_message, work if isinstance(shell, SyncShell) else work_async, "earliest")
    await until_async(started.is_set)
    close = shell.start(client.close, None)
    await until_async(lambda: all(consumer._closed for consumer in inner(client)._core.consumers))
    closing.set()
    await close
    assert await shell.go(other.counter("/done").get) == 1


async def test_hand_off_of_a_session_does_not_wait_for_pending_calls(shell: Shell, fake: FakeCluster) -> None:
    """The cluster would refuse them, and the client would report the session as lost."""
    client = shell.connect(fake.addresses, detached=Detached("/x"))
    await shell.go(client.wait_connected)
    states: list[SessionState] = []
    client.session.on_state_change(states.append)
    fake.delay()
    handing = shell.start(client.hand_off, 600.0, None)
    await until_async(lambda: bool(fake.delayed))
    call = shell.start(client.value("/v").set, b"1")
    await until_async(lambda: len(fake.delayed or ()) == 2)
    peer, answer = (fake.delayed or [])[0]
    peer.transport.write(encode_messages([answer]))
    await handing
    with pytest.raises(OutcomeUnknown):
        await call
    await until_async(lambda: SessionState.CLOSED in states)
    assert states == [SessionState.CLOSED]


@pytest.mark.parametrize("kind", ["acquire", "barrier", "execute"])
async def test_closing_does_not_wait_for_calls_that_wait_for_other_clients(kind: str, shell: Shell, fake: FakeCluster) -> None:
    other, client = shell.connect(fake.addresses), shell.connect(fake.addresses)
    await shell.go(other.lock("/lock").acquire)
    group = other.group("/group")
    group.callback("work")(print)
    member = (await shell.go(group.join)).member
    await shell.go(client.wait_connected)
    waiting = {
        "acquire": client.lock("/lock").acquire,
        "barrier": client.barrier("/barrier", 2).wait,
        "execute": lambda: client.group("/group").member(member).execute("work"),
    }[kind]
    sent = len(fake.log)
    call = shell.start(waiting)
    await until_async(lambda: len(fake.log) > sent)
    await asyncio.wait_for(shell.start(client.close, None), TIMEOUT_S)
    with pytest.raises((SessionClosed, OutcomeUnknown)):
        await call


class _StuckConsumer:
    """A consumer whose commit is not answered."""

    async def aclose(self) -> None:
        await asyncio.Event().wait()


@ASYNC_ONLY
@pytest.mark.parametrize("what", ["consumer", "call"])
async def test_client_closes_although_the_caller_of_close_is_cancelled(what: str, shell: Shell, fake: FakeCluster) -> None:
    """Otherwise it would hold its locks for as long as the program runs."""
    client = shell.connect(fake.addresses)
    grant = await shell.go(client.lock("/x").acquire)
    stuck = _StuckConsumer()
    if what == "consumer":
        client._core.consumers.add(stuck)
    else:
        fake.delay()
        call = shell.start(client.value("/x").get)
        await until_async(lambda: bool(fake.delayed))
    closing = shell.start(client.close, None)
    await asyncio.sleep(0)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    await until_async(lambda: CloseSession(grant.session_id) in fake.log)
    if what == "call":
        with pytest.raises(SessionClosed):
            await call


@ASYNC_ONLY
async def test_close_that_is_cancelled_does_not_wait_for_a_dead_cluster(shell: Shell, fake: FakeCluster) -> None:
    """`asyncio.wait_for(client.close(None), 5)` ends only when the cancelled call has ended."""
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected)
    stuck = _StuckConsumer()
    client._core.consumers.add(stuck)
    fake.holds = True
    closing = shell.start(client.close, None)
    await asyncio.sleep(0)
    closing.cancel()
    for _ in range(100):
        await asyncio.sleep(0)
    assert closing.done()


async def test_client_whose_event_loop_ends_as_it_closes_ends_its_session(fake: FakeCluster) -> None:
    """As in `asyncio.run` after Ctrl-C."""

    async def use() -> None:
        client, stuck = AsyncClient(f"coord://{fake.addresses[0]}"), _StuckConsumer()
        await client.lock("/x").acquire()
        client._core.consumers.add(stuck)
        closing = asyncio.ensure_future(client.close(None))
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])

    await asyncio.to_thread(asyncio.run, use())
    await until_async(lambda: isinstance(fake.log[-1], CloseSession))


@ASYNC_ONLY
async def test_second_close_returns_when_the_client_is_closed(shell: Shell, fake: FakeCluster) -> None:
    """Such as the end of `async with client`, if another task closes the client."""
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected)
    fake.delay()
    call = shell.start(client.value("/x").get)
    await until_async(lambda: bool(fake.delayed))
    first = await start_closing(shell, client, None)
    second = shell.start(client.close, None)
    for _ in range(10):
        await asyncio.sleep(0)
    assert not second.done()
    fake.deliver()
    await asyncio.gather(call, first, second)


@ASYNC_ONLY
async def test_acquire_granted_as_the_client_closes_raises_session_closed(shell: Shell, fake: FakeCluster) -> None:
    """`LockLost` would mean that another process may have worked at the same time."""
    client = shell.connect(fake.addresses)
    await shell.go(client.wait_connected)
    fake.delay()
    acquiring = shell.start(client.lock("/x").acquire)
    await until_async(lambda: bool(fake.delayed))
    driver = client._core.driver()
    driver.connector.connection.data_received(encode_messages(message for _, message in fake.delayed or ()))
    driver.session.close(clock_ms())
    with pytest.raises(SessionClosed):
        await acquiring
