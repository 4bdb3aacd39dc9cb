"""An async client belongs to one event loop: calls from another one are refused, change nothing, and say what to do."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from coord_core import InvalidRequest
from coord_core.client.client import AsyncClient
from coord_core.client.session.session import ClientSession
from tests.client.shells import ASYNC_ONLY, Shell
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster
from tests.support.servers import Nodes

Call = Callable[[AsyncClient], Coroutine[Any, Any, Any]]

CALLS: dict[str, Call] = {
    "barrier": lambda client: client.barrier("/x", 2).wait(timeout=1),
    "bus": lambda client: client.bus("/x").open(),
    "counter": lambda client: client.counter("/x").add(),
    "election": lambda client: client.election("/x").enter(),
    "group": lambda client: client.group("/x").join(timeout=0),
    "latch": lambda client: client.latch("/x", 1).count_down(),
    "limiter": lambda client: client.rate_limiter("/x", 1).acquire(timeout=1),
    "lock": lambda client: client.lock("/x").acquire(timeout=1),
    "parking": lambda client: client.parking("/x").park("key", "id", b"", lock="/y"),
    "query": lambda client: client.lock("/x").holder(),
    "read_write": lambda client: client.read_write_lock("/x").write().acquire(timeout=1),
    "semaphore": lambda client: client.semaphore("/x", 1).acquire(timeout=1),
    "session": lambda client: client.wait_connected(1),
    "close": lambda client: client.close(),
    "topic": lambda client: client.topic("/x").publish(b""),
    "consumer": lambda client: client.topic("/x").subscribe("earliest", group="g").__anext__(),
    "value": lambda client: client.value("/x").set(b""),
    "watch": lambda client: client.value("/x").watch().__anext__(),
}


async def elsewhere(call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Run a coroutine on the event loop of another thread."""

    async def run() -> Any:
        return await asyncio.wait_for(call(), TIMEOUT_S)

    return await asyncio.to_thread(lambda: asyncio.run(run()))


@pytest.mark.quick(6)
@ASYNC_ONLY
@pytest.mark.parametrize("kind", CALLS)
async def test_call_on_another_event_loop_is_refused(kind: str, shell: Shell, fake: FakeCluster) -> None:
    client = shell.connect(fake.addresses)
    await client.lock("/own").acquire()
    before = list(fake.log)
    with pytest.raises(InvalidRequest, match=r"another event loop.*make a client on each"):
        await elsewhere(lambda: CALLS[kind](client))
    assert await client.lock("/own").holder() is not None
    assert fake.log == before


@ASYNC_ONLY
async def test_refused_release_can_be_repeated_on_the_right_loop(shell: Shell, nodes: Nodes, node: list[str]) -> None:
    """A handle knows what it holds until it is released."""
    client, other = shell.connect(node), shell.connect(node)
    lock, election = client.lock("/l"), client.election("/e")
    await lock.acquire()
    candidacy = await election.enter()
    member = await client.group("/g").join()
    watch = client.value("/v").watch()
    await watch.start()
    consumer = await client.bus("/b").consumer("greet", lambda message: f"{message} world!")
    ends = [lock.release, candidacy.resign, member.leave, member.wait_gone, watch.aclose, consumer.close]
    for end in ends:
        with pytest.raises(InvalidRequest, match="another event loop"):
            await elsewhere(end)
    assert lock.is_held_locally()
    assert candidacy.is_leader_locally()
    assert member.is_member_locally()
    assert await other.bus("/b").producer("greet").send("hello") == "hello world!"
    for end in ends:
        await end()
    assert await other.lock("/l").holder() is None
    assert await other.election("/e").leader() is None
    assert await other.group("/g").members() == ()


@ASYNC_ONLY
async def test_later_calls_are_sent_after_an_exception_interrupted_a_flush(
    shell: Shell, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal handler can raise at any moment on the thread of an async client; the event loop logs that and continues."""
    client = shell.connect(fake.addresses)
    take = ClientSession.take

    def interrupted(*arguments: Any) -> Any:
        monkeypatch.setattr(ClientSession, "take", take)
        raise TimeoutError("from a signal handler")

    monkeypatch.setattr(ClientSession, "take", interrupted)
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    first = asyncio.ensure_future(client.value("/x").set(b"1"))
    await asyncio.sleep(0.01)
    async with asyncio.timeout(TIMEOUT_S):
        await client.value("/y").set(b"2")
        await first
