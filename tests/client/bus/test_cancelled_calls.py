"""Calls of a message bus that are cancelled at random moments leave nothing registered, no connection and no task."""

import asyncio
import gc
import random
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

import coord_core
from coord_core.errors import OutcomeUnknown
from tests.client.cancelling import cancelled, state
from tests.client.shells import ASYNC_ONLY
from tests.support.servers import Nodes
from tests.support.waiting import until_async

CALLS: dict[str, Callable[[coord_core.AsyncDistributedMessageBus], Coroutine[Any, Any, object]]] = {
    "open": lambda bus: bus.open(),
    "consumer": lambda bus: bus.consumer("greet", str),
    "message": lambda bus: bus.producer("echo").send("x"),
    "message to a slow consumer": lambda bus: bus.producer("slow").send("x"),
    "message to itself": lambda bus: send_to_itself(bus),
}


async def send_to_itself(bus: coord_core.AsyncDistributedMessageBus) -> None:
    async with await bus.consumer("greet", str):
        await bus.producer("greet").send(1)


@pytest.mark.quick(1)
@ASYNC_ONLY
@pytest.mark.parametrize("kind", CALLS)
async def test_cancelled_bus_calls_leak_nothing(kind: str, nodes: Nodes, node: list[str]) -> None:
    luck = random.Random(kind)
    (server,) = nodes.running.values()
    machine = server._member_node._loop._replica.machine
    client, other = (coord_core.AsyncClient(f"coord://{node[0]}/test") for _ in range(2))

    async def echo(message: str) -> str:
        return message

    async def rest(message: str) -> None:
        await asyncio.sleep(0.01)

    async with other.bus("/bus") as consumers:
        await consumers.consumer("echo", echo)
        await consumers.consumer("slow", rest)
        async with client.bus("/bus") as first:
            await first.producer("echo").send("x")  # warm up, so that the client has its long-lived tasks

        def left() -> tuple[int, int]:
            gc.collect()
            return len(asyncio.all_tasks()), len(state(machine)["stream"][0]) + len(state(machine)["group"][0][2])

        await asyncio.sleep(0)
        before = left()
        for _ in range(40):
            bus = client.bus("/bus")
            await cancelled(luck.randrange(luck.choice((5, 50, 300))), partial(CALLS[kind], bus))
            await cancelled(luck.randrange(20), bus.close)
            await bus.close()
        await until_async(lambda: left() == before)
    await client.close()
    await other.close()


async def test_error_in_closing_a_consumer_does_not_hide_the_exception_of_its_body(node: list[str]) -> None:
    """A cancelled task must end as cancelled."""

    async def fail(*_: object) -> None:
        raise OutcomeUnknown("no answer")

    async with coord_core.AsyncClient(f"coord://{node[0]}/test") as client, client.bus("/services") as bus:
        consumer = await bus.consumer("greet", str)
        withdraw, consumer._remove_consumer = consumer._remove_consumer, fail
        with pytest.raises(asyncio.CancelledError):
            async with consumer:
                raise asyncio.CancelledError
        with pytest.raises(OutcomeUnknown):
            async with consumer:
                pass
        consumer._remove_consumer = withdraw
        await consumer.close()
