"""Three nodes, and a disk that gives no error and no answer: the storage thread is really stuck in a write."""

import asyncio
import logging
import re
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from coord_core import connect_async
from coord_core.errors import StorageFailed
from coord_core.health.verdict import judge_own
from coord_core.server import disk_node
from coord_core.server.server import Server
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.server.probes import ANYWHERE, get, metrics
from tests.support.servers import TIMEOUT_S, FailingStorage, Nodes, SlowStorage
from tests.support.waiting import until_async


class Gates:
    """A gate for each node's disk: while a gate is closed, a write blocks."""

    def __init__(self) -> None:
        self._gates: dict[str, threading.Event] = {}

    def open_storage(self, path: Path) -> SlowStorage:
        gate = self._gates.setdefault(path.name, threading.Event())
        gate.set()
        return SlowStorage(path, gate)

    def __getitem__(self, name: str) -> threading.Event:
        return self._gates[name]

    def open_all(self) -> None:
        for gate in self._gates.values():
            gate.set()


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces the fixture of `conftest`: these tests wait until the timeouts for a disk have passed."""
    monkeypatch.setattr("coord_core.server.monitoring.monitor.ANSWER_S", 60.0)


@pytest.fixture
async def gates(nodes: Nodes) -> AsyncIterator[Gates]:
    gates = Gates()
    yield gates
    gates.open_all()


@pytest.mark.more
async def test_a_leader_whose_disk_hangs_hands_over_and_comes_back(
    nodes: Nodes, gates: Gates, caplog: pytest.LogCaptureFixture
) -> None:
    """No write fails or waits for that disk.  The node reports the problem everywhere, and recovers by itself."""
    caplog.set_level(logging.INFO, "coord.server")
    servers = await nodes.cluster("n1", "n2", "n3", open_storage=gates.open_storage, http=ANYWHERE)
    hung = await nodes.leader()
    name = hung.config.name
    async with await connect_async(f"coord://{','.join(server.client_address for server in servers)}") as client:
        value = client.value("/v")
        await value.set(b"0")
        gates[name].clear()
        written = 0

        async def write_until_handed_over() -> None:
            nonlocal written
            while not (hung.status().role == "follower" and hung.status().leader):
                written += 1
                await value.set(str(written).encode())
                await asyncio.sleep(0.01)

        await asyncio.wait_for(write_until_handed_over(), TIMEOUT_S)
        assert hung.status().disk_hangs_ms >= 3_000
        assert hung.status().hung_disks == (name,)
        leader = next(server for server in servers if server.client_address == hung.status().leader)
        await until_async(lambda: leader.status().hung_disks == (name,), "the leader has heard of it")
        await expect_hung_disk_reported(hung, leader)
        gates[name].set()
        await until_async(lambda: not hung.status().disk_hangs_ms, "the disk answers")
        await until_async(lambda: hung.status().applied_index == leader.status().applied_index, "it has caught up")
        found = await value.get()
        assert found is not None
        assert found.value == str(written).encode()

    def has_logged(*words):
        lines = (record.getMessage() for record in caplog.records)
        return any(f"node {name} " in line and all(word in line for word in words) for line in lines)

    assert has_logged("its disk has not answered for", "check the volume")
    # The recovery is logged at the next tick, perhaps after all of the above.
    await until_async(lambda: has_logged("its disk answers again, after"), "the log says that the disk is back")


async def expect_hung_disk_reported(hung: Server, leader: Server) -> None:
    status, ready = await get(hung, "/readyz")
    assert status == 503
    assert "disk: its disk has not answered for" in ready
    assert (await metrics(hung))["coord_storage_hung_seconds"] >= 3
    assert (await metrics(leader))["coord_storage_hung_seconds"] == 0
    for server in (hung, leader):
        _, page = await get(server, "/")
        assert re.search(
            f"{hung.config.name}: its disk (does not answer|has not answered for [0-9]+ seconds?).  Check the volume", page
        )
    assert "its disk does not answer" in hung.progress().line


@pytest.mark.more
async def test_an_idle_cluster_notices_a_disk_that_hangs(nodes: Nodes, gates: Gates) -> None:
    """No client writes anything."""
    servers = await nodes.cluster("n1", "n2", "n3", open_storage=gates.open_storage, http=ANYWHERE)
    leader = await nodes.leader()
    follower = next(server for server in servers if server is not leader)
    gates[follower.config.name].clear()
    await until_async(lambda: follower.status().disk_hangs_ms, "the node notices it")
    assert "disk: its disk has not answered for" in (await get(follower, "/readyz"))[1]
    await until_async(lambda: leader.status().hung_disks == (follower.config.name,), "the leader has heard of it")
    assert judge_own(leader.status()).tolerates == 0


async def test_an_idle_node_whose_disk_became_read_only_stops(nodes: Nodes) -> None:
    """It stops as it would at the next write of a client, but before a client relies on the node."""
    failing: set[str] = set()
    working: set[str] = set()

    def open_storage(path: Path) -> FailingStorage:
        return FailingStorage(path, failing if path.name == "n2" else working)

    servers = await nodes.cluster("n1", "n2", "n3", open_storage=open_storage)
    failing.add("write")
    with pytest.raises(StorageFailed, match="the disk is gone"):
        await asyncio.wait_for(servers[1].wait_stopped(), TIMEOUT_S)


async def test_a_node_whose_disk_hangs_can_be_stopped(nodes: Nodes, gates: Gates) -> None:
    """The pending write is abandoned: it was never acknowledged."""
    await nodes.cluster("n1", "n2", "n3", open_storage=gates.open_storage)
    hung = await nodes.leader()
    gates[hung.config.name].clear()
    async with await connect_async(f"coord://{hung.client_address}") as client:
        await client.value("/v").set(b"1")
    async with asyncio.timeout(60):
        await nodes.stop(hung.config.name)
    await nodes.leader()


async def test_node_that_starts_on_a_hung_disk_reports_it_and_can_be_stopped(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk_node, "SLOW_START_S", 0.1)
    gate = threading.Event()

    def open_storage(path: Path) -> SqliteStorage:
        gate.wait()
        return SqliteStorage(path)

    async def has_hung_storage() -> bool:
        return (await metrics(server))["coord_storage_hung_seconds"] > 0

    server = Server(nodes.config("n1", init=True, http=ANYWHERE), open_storage=open_storage)
    starting = asyncio.ensure_future(server.start())
    try:
        await until_async(lambda: "still waits for" in caplog.text, "the log names the disk")
        # The probes count from the moment at which the storage thread starts its work, which is later than for the log.
        await until_async(has_hung_storage, "the metric shows that the disk hangs")
        status, ready = await get(server, "/readyz")
        assert status == 503
        assert "still waits for its disk" in ready
        starting.cancel()
        async with asyncio.timeout(60):
            await asyncio.wait([starting])
        assert starting.cancelled()
    finally:
        gate.set()
