"""A statement whose body is interrupted ends at once, whatever it has opened, although the cluster does not answer."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from tests.client.shells import ASYNC_ONLY, AsyncShell
from tests.support.fake_cluster import TIMEOUT_S

#: Objects that a `with` statement can close, each with a call for its body that opens something.
OPEN: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "values": (lambda client: client.value("/v").watch(), lambda watch: watch.start()),
    "numbers": (lambda client: client.counter("/c").watch(), lambda watch: watch.start()),
    "holders": (lambda client: client.lock("/l").watch(), lambda watch: watch.start()),
    "leaders": (lambda client: client.election("/e").observe(), lambda watch: watch.start()),
    "members": (lambda client: client.group("/g").changes(), lambda watch: watch.start()),
    "messages": (lambda client: client.topic("/t").subscribe(), lambda messages: messages.start()),
    "messages of a group": (lambda client: client.topic("/t").subscribe("earliest", group="g"), lambda messages: messages.start()),
    "parked work": (lambda client: client.parking("/p").consume(), lambda pieces: pieces.start()),
    "leadership": (lambda client: client.election("/e").lead(), lambda _: None),
    "bus": (lambda client: client.bus("/b"), lambda bus: bus.open()),
    "bus with a consumer": (lambda client: client.bus("/b"), lambda bus: bus.consumer("greet", str)),
}


async def start(opening: Any) -> None:
    """Wait briefly for a call that may block until there is a change."""
    if opening is not None:
        with suppress(TimeoutError):
            await asyncio.wait_for(opening, 0.5)


@ASYNC_ONLY
@pytest.mark.parametrize("kind", OPEN)
async def test_cancelled_with_statement_exits_at_once(kind: str, node_with_disk: Any, shell: AsyncShell) -> None:
    node, disk = node_with_disk
    client = shell.connect(node)
    await client.topic("/t").publish(b"news")
    make, open_ = OPEN[kind]
    entered = asyncio.Event()

    async def work() -> None:
        async with make(client) as opened:
            await start(open_(opened))
            entered.set()
            await asyncio.Event().wait()

    await check_cancelled(asyncio.create_task(work()), entered, disk)


@ASYNC_ONLY
async def test_cancelled_with_statement_of_a_bus_consumer_exits_at_once(node_with_disk: Any, shell: AsyncShell) -> None:
    """Other processes learn that it has gone as soon as the cluster works again."""
    node, disk = node_with_disk
    client, other = shell.connect(node), shell.connect(node)
    bus, entered = client.bus("/b"), asyncio.Event()

    async def work() -> None:
        async with await bus.consumer("greet", str):
            entered.set()
            await asyncio.Event().wait()

    await check_cancelled(asyncio.create_task(work()), entered, disk)
    async with asyncio.timeout(TIMEOUT_S):
        while any(instance.consumers for instance in await other.bus("/b").instances()):
            pass


async def check_cancelled(task: asyncio.Task[None], entered: asyncio.Event, disk: threading.Event) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        await entered.wait()
    disk.clear()
    task.cancel()
    await asyncio.wait([task], timeout=TIMEOUT_S)
    assert task.cancelled()
    disk.set()


@ASYNC_ONLY
async def test_running_handlers_finish_when_the_task_that_owns_the_bus_is_cancelled(node: list[str], shell: AsyncShell) -> None:
    """Their callers get an answer."""
    client, other = shell.connect(node), shell.connect(node)
    begun, go_on, entered = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def greet(name: str) -> str:
        begun.set()
        await go_on.wait()
        return f"hello {name}"

    async def work() -> None:
        async with client.bus("/b") as bus:
            await bus.consumer("greet", greet)
            entered.set()
            await asyncio.Event().wait()

    working = asyncio.create_task(work())
    await entered.wait()
    asked = asyncio.ensure_future(other.bus("/b").producer("greet").send("you"))
    await begun.wait()
    working.cancel()
    await asyncio.wait([working], timeout=TIMEOUT_S)
    assert working.cancelled()
    go_on.set()
    assert await asked == "hello you"
