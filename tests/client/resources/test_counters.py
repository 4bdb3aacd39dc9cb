"""Counters: what both clients promise, on the fake cluster and on real nodes."""

import asyncio
from typing import Any

import pytest

from coord_core import AtomicCounter, InvalidRequest, LimitExceeded
from coord_core.protocol.counters import COUNTER_MAX
from tests.client.shells import ASYNC_ONLY, AsyncShell, Shell
from tests.support.fake_cluster import FakeCluster, refusing_address
from tests.support.servers import Nodes
from tests.support.waiting import until_async

Addresses = list[str]


async def test_counter_supports_add_get_and_set(shell: Shell, addresses: Addresses) -> None:
    """It starts at 0, all clients share it, and `set` returns the previous number."""
    counter, other = (shell.connect(addresses).counter("/orders") for _ in range(2))
    assert await shell.go(counter.get) == 0
    assert [await shell.go(counter.add), await shell.go(other.add, 5), await shell.go(counter.add, -2)] == [1, 6, 4]
    assert await shell.go(other.set, 10) == 4
    assert await shell.go(counter.compare_and_set, 4, 0) is False
    assert await shell.go(counter.compare_and_set, 10, 0) is True
    assert await shell.go(other.get) == 0


async def test_an_addition_whose_answer_was_lost_with_the_leader_counts_once(fake: FakeCluster, shell: Shell) -> None:
    """The caller notices nothing: it is sent again under its number."""
    counter = shell.connect(fake.addresses).counter("/orders")
    await shell.go(counter.add)
    fake.holds = True
    call = shell.start(counter.add)
    await until_async(lambda: len(fake.calls) == 2)
    await fake.nodes[0].kill()
    fake.holds = False
    fake.lead(2)
    assert await call == 2
    assert len(fake.calls) == 3
    assert await shell.go(counter.get) == 2


@ASYNC_ONLY
async def test_nothing_is_lost_or_counted_twice_while_the_leader_is_killed(shell: AsyncShell, nodes: Nodes) -> None:
    """Hundreds of additions are in flight at once, and each returns a different number."""
    addresses = [server.client_address for server in await nodes.cluster("n1", "n2", "n3")]
    counters = [shell.connect(addresses).counter("/orders") for _ in range(3)]
    leader = await nodes.leader()
    calls = [asyncio.ensure_future(counter.add()) for _ in range(100) for counter in counters]
    await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    nodes.kill(leader.status().node)
    assert sorted(await asyncio.gather(*calls)) == list(range(1, 301))
    assert await counters[0].get() == 300


@pytest.mark.parametrize("number", [1.5, "1", None, COUNTER_MAX + 1])
async def test_value_that_is_no_64_bit_integer_is_refused_before_it_is_sent(shell: Shell, number: Any) -> None:
    """The error names the argument."""
    counter = shell.connect([refusing_address()]).counter("/orders")
    with pytest.raises(InvalidRequest, match="delta"):
        await shell.go(counter.add, number)


async def test_counter_overflow_raises_limit_exceeded(shell: Shell, addresses: Addresses) -> None:
    """The counter keeps its value."""
    counter = shell.connect(addresses).counter("/orders")
    await shell.go(counter.set, COUNTER_MAX)
    with pytest.raises(LimitExceeded, match="stands at 9223372036854775807, and \\+1 would take it beyond"):
        await shell.go(counter.add)


async def test_counter_watch_yields_each_value(shell: Shell, node: Addresses) -> None:
    """First the current number, then each new one."""
    counter = shell.connect(node).counter("/orders")
    watch = counter.watch()
    step = getattr(watch, "__anext__", None) or watch.__next__
    assert await shell.go(step) == 0
    await shell.go(counter.add, 3)
    await shell.go(counter.set, 0)
    assert [await shell.go(step), await shell.go(step)] == [3, 0]


async def test_client_get_finds_a_nonzero_counter(shell: Shell, addresses: Addresses) -> None:
    """`get` and `create` by class."""
    client = shell.connect(addresses)
    counter = await shell.go(client.create, "/orders", AtomicCounter)
    await shell.go(counter.add, 2)
    found = await shell.go(client.get, "/orders", AtomicCounter)
    assert await shell.go(found.get) == 2
