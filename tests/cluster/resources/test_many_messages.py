"""A topic with a long history: it is stored on disk, not in memory; a new disk receives it; groups resume where they were."""

import asyncio
from collections.abc import Iterator

import pytest

import coord_core
from bench.processes import resident_mb
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SIZE = 200
CONCURRENCY = 256
GROUP = "readers"
#: Node ids of the initial members.  Node ids are never reused.
FOUNDERS = {1, 2, 3}


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with Nodes(3) as nodes:
        nodes.start_all()
        yield nodes


async def publish(url: str, first: int, count: int) -> None:
    """Publish `count` numbered messages concurrently."""
    numbers = iter(range(first, first + count))
    async with coord_core.AsyncClient(url) as client:
        topic = client.topic("/t")

        async def publish_remaining() -> None:
            for number in numbers:
                await topic.publish(number.to_bytes(8, "big") + bytes(SIZE - 8))

        await asyncio.gather(*(publish_remaining() for _ in range(CONCURRENCY)))


async def consume(url: str, count: int) -> list[int]:
    """Read `count` messages as the group's consumer, each exactly once, and commit them."""
    async with coord_core.AsyncClient(url) as client:
        consumer = client.topic("/t").subscribe("earliest", group=GROUP)
        offsets = []
        async for message in consumer:
            offsets.append(message.offset)
            if len(offsets) == count:
                break
        consumer.worked_off()
        await consumer.aclose()
        return offsets


@pytest.mark.parametrize("count", [10_000, pytest.param(1_000_000, marks=pytest.mark.timeout(3600))], ids=["some", "a million"])
def test_many_messages_use_disk_instead_of_memory_and_survive_a_lost_disk(nodes: Nodes, count: int):
    """Memory stays bounded, a wiped follower gets all messages again, and a group resumes right after its last commit."""
    url = nodes.url()
    # warm up, so that the log's own memory is in the baseline
    nodes.watch(lambda: asyncio.run(publish(url, 0, min(count, 100_000))))
    before = {name: resident_mb(nodes.pid(name)) for name in nodes.names}
    nodes.watch(lambda: asyncio.run(publish(url, 100_000, max(0, count - 100_000))))
    grown = {name: resident_mb(nodes.pid(name)) - before[name] for name in nodes.names}
    assert max(grown.values()) < 50, grown

    part = count // 10
    first = nodes.watch(lambda: asyncio.run(consume(url, part)))
    leader = nodes.wait_leader()
    wiped = nodes.rest(leader)[0]
    nodes.kill(wiped)
    nodes.replace(wiped, by=leader)
    second = nodes.watch(lambda: asyncio.run(consume(url, part)))
    assert [*first, *second] == list(range(2 * part))

    until(lambda: _is_lost_node_replaced(nodes, leader), "the node voting in the place of the lost one", timeout_s=TIMEOUT_S * 20)
    nodes.wait_caught_up()
    # A majority now needs the replaced node's disk, and that node may become the leader.
    gone = next(name for name in nodes.rest(wiped) if name != leader)
    nodes.kill(gone)
    nodes.kill(leader)
    nodes.start(gone)
    nodes.wait_leader([wiped, gone])
    with nodes.connect() as client:
        info = client.topic("/t").info()
        assert info is not None
        assert (info.earliest, info.end) == (0, count)
        assert client.topic("/t").committed(GROUP) == 2 * part
    assert nodes.watch(lambda: asyncio.run(consume(url, 10))) == list(range(2 * part, 2 * part + 10))


def _is_lost_node_replaced(nodes: Nodes, leader: str) -> bool:
    """Whether the leader reports three voting members, none of which is the lost node."""
    status = nodes.status([leader])[leader]
    if status is None:
        return False
    names = [member.name for member in status.members]
    ids = {member.node_id for member in status.members}
    return sorted(names) == sorted(nodes.names) and ids == set(status.voters) and ids != FOUNDERS
