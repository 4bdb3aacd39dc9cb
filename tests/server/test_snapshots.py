"""Snapshots on real nodes, with SQLite, sockets and threads.  The decisions are tested in `tests/replica`."""

import gc
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from coord_core.config import SnapshotsConfig
from coord_core.protocol.locks import LockAcquire, LockInfo, LockState
from coord_core.protocol.messages import Ask, Reply, Submit, Told
from coord_core.protocol.results import SessionOpened
from coord_core.protocol.unions import Call
from coord_core.protocol.values import ValueGet, ValueSet, ValueState
from coord_core.server import gc_tuning
from coord_core.server.server import Server
from coord_core.types import RequestNumber
from coord_core.wire import codec
from tests.support.dev_cluster import Dev
from tests.support.servers import OWNER, Nodes, RawClient
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")
SMALL = SnapshotsConfig(entries=500, bytes=64 << 20, trailing_entries=100, trailing_bytes=1 << 20)
#: The number of concurrent writes: less than a client's limit of requests in flight.
BATCH = 500


class Writer:
    """One session that writes values, many at a time."""

    def __init__(self, client: RawClient, session: SessionOpened) -> None:
        self.client = client
        self.session = session
        self._sent = 0

    @classmethod
    async def of(cls, address: str) -> Writer:
        client = await RawClient.connect_and_greet(address)
        return cls(client, await client.open_session())

    async def write(self, count: int, paths: int = 50, size: int = 20) -> None:
        for _ in range(count // BATCH):
            low_water = RequestNumber(self._sent)
            numbers = range(self._sent + 1, self._sent + BATCH + 1)
            self._sent += BATCH
            self.client.send_message(*(self._submit(number, low_water, f"/v/{number % paths}", size) for number in numbers))
            for _ in numbers:
                reply = await self.client.next_message()
                assert isinstance(reply, Reply), reply

    def _submit(self, number: int, low_water: RequestNumber, path: str, size: int) -> Submit:
        operation = ValueSet(path, str(number).encode().ljust(size, b"."))
        call = Call(self.session.session, self.session.attachment, RequestNumber(number), low_water, (), operation)
        return Submit(number, msgspec.Raw(codec.encode_command(call)))

    async def last_value(self, paths: int = 50) -> bytes:
        return await value(self.client, f"/v/{self._sent % paths}")


async def value(client: RawClient, path: str) -> bytes:
    client.send_message(Ask(1, ValueGet(path)))
    told = await client.next_message()
    assert isinstance(told, Told), told
    assert isinstance(told.answer, ValueState)
    return told.answer.value


def log_length(server: Server) -> int:
    running = server._member_node
    assert running is not None
    status = running._loop.status()
    return status.last_index - status.first_index + 1


def resident_pages(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])


def stored_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir())


@pytest.mark.more
async def test_memory_and_disk_use_depend_on_state_size_not_on_write_count(nodes: Nodes) -> None:
    """Fifty thousand writes to fifty values: the log is trimmed again and again, and its pages are reused."""
    [server] = await nodes.cluster("n1", snapshots=SMALL)
    writer = await Writer.of(server.client_address)
    for _ in range(5):
        await writer.write(10_000, size=300)
        assert log_length(server) < 8_000
        # Twenty megabytes are written.  Most of what remains is the write-ahead log, which keeps its largest size.
        assert server.status().storage_bytes < 13 << 20


@pytest.mark.slow
async def test_memory_and_disk_are_bounded_over_three_hundred_thousand_writes(nodes: Nodes) -> None:
    """The server has its default snapshot settings, and more than a hundred megabytes are written."""
    [server] = await nodes.cluster("n1")
    writer = await Writer.of(server.client_address)
    for _ in range(15):
        await writer.write(20_000, size=300)
        assert log_length(server) < 90_000
        assert server.status().storage_bytes < 48 << 20


@pytest.mark.slow
@pytest.mark.timeout(3_600)
async def test_memory_and_disk_use_do_not_grow_with_the_number_of_writes(tmp_path: Path, start_dev: Callable[..., Dev]) -> None:
    """The node has its own process, so that its memory can be measured from outside.  It then restarts within seconds."""
    options = ("--nodes", "1", "--data", str(tmp_path))
    dev = start_dev(*options)
    address, pid = dev.first["nodes"][0]["listen"], dev.pids["n1"]
    writer = await Writer.of(address)
    sizes = []
    for _ in range(10):
        await writer.write(1_000_000)
        sizes.append((resident_pages(pid), stored_bytes(tmp_path / "n1")))
    for size in zip(*sizes, strict=True):
        assert max(size) <= size[0] * 1.5
    expected = await writer.last_value()
    dev.stop()
    start_dev(*options)
    assert await value(await RawClient.connect_and_greet(address), f"/v/{10_000_000 % 50}") == expected


async def test_a_node_starts_from_its_snapshot(nodes: Nodes) -> None:
    """Values, cached responses and sessions are restored."""
    [server] = await nodes.cluster("n1", snapshots=SMALL)
    writer = await Writer.of(server.client_address)
    await writer.write(2_000)
    expected = await writer.last_value()
    applied = server.status().applied_index
    await nodes.stop("n1")
    server = await nodes.start("n1", snapshots=SMALL)
    await nodes.leader_after_startup()
    await until_async(lambda: server.status().applied_index > applied, "the node has its state again")
    assert log_length(server) < 1_500
    client = await RawClient.connect_and_greet(server.client_address)
    again = Writer(client, writer.session)
    again._sent = writer._sent
    assert await again.last_value() == expected
    assert server.status().sessions == 1
    await again.write(1_000)


@pytest.mark.more
async def test_node_that_was_down_for_long_gets_the_snapshot_under_load(nodes: Nodes) -> None:
    """It gets the snapshot over the network while the others keep writing.  Then it can lead."""
    await nodes.cluster(*NAMES, snapshots=SMALL)
    leader = await nodes.leader()
    absent = next(name for name, server in nodes.running.items() if server is not leader)
    await nodes.stop(absent)
    writer = await Writer.of(leader.client_address)
    await writer.write(3_000, size=2_000, paths=400)
    back = await nodes.start(absent, snapshots=SMALL)
    for _ in range(4):
        await writer.write(1_000, size=2_000, paths=400)
    await until_async(lambda: back.status().applied_index >= leader.status().applied_index, "the node caught up")
    running = back._member_node
    assert running is not None
    assert running._loop.status().snapshot_index > 3_000
    expected = await writer.last_value(400)
    nodes.kill(leader.config.name)
    successor = await nodes.leader()
    client = await RawClient.connect_and_greet(successor.client_address)
    assert await value(client, f"/v/{writer._sent % 400}") == expected


async def test_a_waiter_keeps_its_place_through_a_restart_from_a_snapshot(nodes: Nodes) -> None:
    [server] = await nodes.cluster("n1", snapshots=SMALL)
    writer = await Writer.of(server.client_address)
    client = await RawClient.connect_and_greet(server.client_address)
    first = await client.open_session()
    await client.lock(first, 1, "/lock")
    waiter = Call(first.session, first.attachment, RequestNumber(2), RequestNumber(0), (), LockAcquire("/lock", None, OWNER))
    client.send_message(Submit(99, msgspec.Raw(codec.encode_command(waiter))))
    await writer.write(1_500)
    await nodes.stop("n1")
    server = await nodes.start("n1", snapshots=SMALL)
    await nodes.leader_after_startup()
    client = await RawClient.connect_and_greet(server.client_address)
    client.send_message(Ask(5, LockInfo("/lock")))
    told = await client.next_message()
    assert isinstance(told, Told)
    assert isinstance(told.answer, LockState)
    assert told.answer.waiters_total == 1


def test_gc_freeze_has_an_effect_only_if_gc_tuning_is_enabled(monkeypatch: pytest.MonkeyPatch) -> None:
    """An application with an embedded node keeps its garbage collector as it is."""
    made: list[object] = []

    def collected() -> bool:
        return any(seen is made for seen in gc.get_objects())

    monkeypatch.setattr(gc_tuning, "_is_tuned", False)
    gc_tuning.freeze()
    assert collected()
    monkeypatch.setattr(gc_tuning, "_is_tuned", True)
    gc_tuning.freeze()
    assert not collected()


@pytest.mark.more
async def test_all_writes_succeed_across_a_snapshot_of_several_megabytes(nodes: Nodes) -> None:
    """Its chunks and the log's writes share a disk, one after the other."""
    [server] = await nodes.cluster("n1", snapshots=SnapshotsConfig(entries=2_000, trailing_entries=100))
    writer = await Writer.of(server.client_address)
    await writer.write(1_500, paths=1_500, size=3_000)
    running = server._member_node
    assert running is not None
    await writer.write(3_000, paths=1_500, size=3_000)
    await until_async(lambda: running._loop.status().snapshot_index >= 2_000, "a snapshot")
