"""Topics on real nodes, with SQLite, sockets and threads.  The decisions are tested in `tests/replica`."""

import asyncio
import shutil
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import pytest

import coord_core
from coord_core.config import SnapshotsConfig
from coord_core.protocol.administration import TransferLeadership
from coord_core.server.server import Server
from coord_core.storage.sqlite.sqlite import SqliteStorage
from coord_core.types import TopicNumber
from tests.server.membership import ask, id_of
from tests.support.servers import Nodes
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")
#: Settings that keep only the last few log entries.  Older state is then only in a snapshot, and older topic records are only in
#: the record store.
SHORT_LOG = SnapshotsConfig(entries=50, trailing_entries=1, trailing_bytes=1)


@pytest.fixture
async def nodes(tmp_path: object) -> AsyncIterator[Nodes]:
    running = Nodes(tmp_path)  # type: ignore[arg-type]
    yield running
    await running.stop_all()


@asynccontextmanager
async def topic_of(nodes: Nodes, path: str = "/t") -> AsyncIterator[coord_core.AsyncDistributedTopic]:
    addresses = ",".join(server.client_address for server in nodes.running.values())
    async with await coord_core.connect_async(f"coord://{addresses}") as client:
        yield client.topic(path)


async def publish(topic: coord_core.AsyncDistributedTopic, count: int, first: int = 0, size: int = 200) -> None:
    for begin in range(first, first + count, 200):
        numbers = range(begin, min(begin + 200, first + count))
        await asyncio.gather(*(topic.publish(b"%d" % number + b"." * size) for number in numbers))


async def read(topic: coord_core.AsyncDistributedTopic, first: int = 0) -> list[int]:
    """Return the numbers in all messages, which equal their offsets."""
    found = await topic.read(first, 1_000_000)
    assert [message.offset for message in found] == list(range(found[0].offset, found[0].offset + len(found)))
    return [int(message.payload.rstrip(b".")) for message in found]


async def leads(nodes: Nodes, name: str) -> None:
    while (leader := await nodes.leader()).config.name != name:
        # Retry, because the leadership transfer is refused until the target has caught up with the last published messages.
        await ask(nodes, TransferLeadership(id_of(leader, name)))


def rows(server: Server) -> dict[TopicNumber, tuple[int, int]]:
    """Return the range of offsets on the disk of a node, by topic."""
    storage = server._member_node._storage.storage  # type: ignore[union-attr]
    assert isinstance(storage, SqliteStorage)
    return {topic: (held.first, held.end) for topic, held in storage._require_writer().record_table.held.items()}


def rows_before(server: Server, offset: int) -> int:
    """Return how many rows on a node's disk end before an offset.  A row has the records that were published together."""
    storage = server._member_node._storage.storage  # type: ignore[union-attr]
    assert isinstance(storage, SqliteStorage)
    with closing(sqlite3.connect(storage._path)) as database:
        count: int = database.execute("select count(*) from record where last_offset < ?", (offset,)).fetchone()[0]
        return count


@pytest.mark.more
async def test_a_follower_with_a_fresh_disk_gets_all_records_and_serves_them(nodes: Nodes) -> None:
    """The log was trimmed long ago.  Clients keep publishing while the follower catches up."""
    await nodes.cluster(*NAMES, snapshots=SHORT_LOG)
    leader = await nodes.leader()
    name = next(name for name in NAMES if name != leader.config.name)
    async with topic_of(nodes) as topic:
        await publish(topic, 3_000)
        await nodes.stop(name)
        shutil.rmtree(nodes.config(name).data_dir or "")
        replacing = await nodes.start(name, join=(leader.peer_address,), replace=True, snapshots=SHORT_LOG)
        publishing = asyncio.ensure_future(publish(topic, 1_000, 3_000))
        await replacing.wait_formed()
        number = id_of(leader, name)
        await until_async(lambda: number in leader.status().voters, "the new one votes")
        await publishing
        await leads(nodes, name)
        assert sorted(await read(topic)) == list(range(4_000))


@pytest.mark.more
async def test_records_past_retention_are_deleted_from_every_disk(nodes: Nodes) -> None:
    """This happens soon, without any request."""
    await nodes.cluster(*NAMES, snapshots=SHORT_LOG)
    async with topic_of(nodes) as topic:
        await topic.create(max_records=300)
        await publish(topic, 3_000)
        info = await topic.info()
        assert info is not None
        assert 300 <= info.end - info.earliest <= 305
        assert sorted(await read(topic)) == list(range(info.earliest, 3_000))

        def are_trimmed() -> bool:
            return not any(rows_before(server, info.earliest) for server in nodes.running.values())

        await until_async(are_trimmed, "every disk has let go")


async def test_node_keeps_its_records_after_a_clean_shutdown(nodes: Nodes) -> None:
    """This includes records that were buffered for the next write."""
    (server,) = await nodes.cluster("n1", snapshots=SHORT_LOG)
    for life in range(3):
        async with topic_of(nodes) as topic:
            await publish(topic, 120, 120 * life)
        await nodes.stop("n1")
        server = await nodes.start("n1", snapshots=SHORT_LOG)
        await until_async(lambda server=server: server.status().role == "leader", "it leads")  # type: ignore[misc]
        async with topic_of(nodes) as topic:
            assert sorted(await read(topic)) == list(range(120 * (life + 1)))


@pytest.mark.slow
async def test_reading_a_long_history_does_not_block_publishers(nodes: Nodes) -> None:
    """Reads run in parallel to writes, and both make progress."""
    await nodes.cluster("n1", snapshots=SHORT_LOG)
    async with topic_of(nodes) as topic, topic_of(nodes) as reader:
        await publish(topic, 10_000)
        done = asyncio.Event()

        async def keep_publishing() -> int:
            times = 0
            while not done.is_set():
                assert len(await reader.read(0, 9_000)) == 9_000
                times += 1
            return times

        reading = asyncio.ensure_future(keep_publishing())
        await publish(topic, 2_000, 10_000)
        done.set()
        assert await reading > 0
        assert sorted(await read(topic)) == list(range(12_000))
