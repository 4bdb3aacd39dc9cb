"""A node that stops cleanly first stores the committed entries that only the other nodes' disks have."""

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import coord_core
from coord_core.errors import StorageFailed
from coord_core.protocol.administration import TransferLeadership
from coord_core.server import server
from coord_core.server.recovery.recovery import recover
from coord_core.server.server import Server
from coord_core.storage.api import Batch
from tests.server.membership import ask, id_of
from tests.support.servers import Nodes, SlowStorage
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")
MESSAGES = [b"first", b"second", b"third"]

Gates = dict[str, threading.Event]


@pytest.fixture
async def gates(nodes: Nodes) -> AsyncIterator[Gates]:
    """Start three nodes.  The writes of a node wait while its gate is closed."""
    found = {name: threading.Event() for name in NAMES}
    for gate in found.values():
        gate.set()
    await nodes.cluster(*NAMES, open_storage=lambda path: SlowStorage(path, found[path.name]))
    yield found
    for gate in found.values():
        gate.set()


async def publish_without_disk_of(node: Server, nodes: Nodes, gates: Gates) -> None:
    """Let the two other nodes commit the messages.  The first write of `node` waits, and the later entries wait for that write."""
    async with await coord_core.connect_async(nodes.url()) as client:
        await client.value("/session").set(b"is open")
        leader = await nodes.leader()
        await until_async(lambda: min(leader.status().matched.values()) == leader.status().last_index, "equal logs")
        gates[node.config.name].clear()
        for message in MESSAGES:
            await client.topic("/messages").publish(message)
    last_index = leader.status().last_index
    await until_async(lambda: node.status().last_index >= last_index, "all entries in the node's memory")


async def stop_with_slow_disk(node: Server, nodes: Nodes, gates: Gates) -> None:
    """The disk answers only after the node has run its last turn."""
    stopping = asyncio.ensure_future(nodes.stop(node.config.name))
    await asyncio.sleep(0)
    gates[node.config.name].set()
    await stopping


async def recovered_messages(node: Server, nodes: Nodes, target: Path) -> list[bytes]:
    await nodes.stop_all()
    recover(node.config.data_dir, target)
    await nodes.start(node.config.name, data_dir=target)
    async with await coord_core.connect_async(nodes.url()) as client:
        return [message.payload for message in await client.topic("/messages").read()]


def other_than(node: Server, nodes: Nodes) -> Server:
    return next(each for each in nodes.running.values() if each is not node)


async def test_leader_stores_what_it_has_acknowledged(nodes: Nodes, gates: Gates, tmp_path: Path) -> None:
    leader = await nodes.leader()
    await publish_without_disk_of(leader, nodes, gates)
    await stop_with_slow_disk(leader, nodes, gates)
    assert await recovered_messages(leader, nodes, tmp_path / "new") == MESSAGES


async def test_former_leader_stores_what_it_has_acknowledged(nodes: Nodes, gates: Gates, tmp_path: Path) -> None:
    """Its disk does not have the new term either, and must get it together with the entries."""
    former = await nodes.leader()
    successor = other_than(former, nodes)
    await publish_without_disk_of(former, nodes, gates)
    await ask(nodes, TransferLeadership(id_of(former, successor.config.name)))
    await until_async(lambda: former.status().leader == successor.client_address, "the new leader")
    await stop_with_slow_disk(former, nodes, gates)
    assert await recovered_messages(former, nodes, tmp_path / "new") == MESSAGES


async def test_follower_stores_what_it_has_received(nodes: Nodes, gates: Gates, tmp_path: Path) -> None:
    follower = other_than(await nodes.leader(), nodes)
    await publish_without_disk_of(follower, nodes, gates)
    await stop_with_slow_disk(follower, nodes, gates)
    assert await recovered_messages(follower, nodes, tmp_path / "new") == MESSAGES


async def test_node_rejoins_its_cluster_after_its_last_write(nodes: Nodes, gates: Gates) -> None:
    leader = await nodes.leader()
    await publish_without_disk_of(leader, nodes, gates)
    await stop_with_slow_disk(leader, nodes, gates)
    await nodes.start(leader.config.name)
    await nodes.leader_after_startup()
    assert not leader.status().lag


async def test_recovery_keeps_entries_that_the_node_did_not_know_to_be_committed(nodes: Nodes, tmp_path: Path) -> None:
    """A leader stores an entry before it knows that, and a crash leaves it no time for another write."""
    await nodes.cluster(*NAMES)
    leader = await nodes.leader()
    client = await coord_core.connect_async(nodes.url())
    for message in MESSAGES:
        await client.topic("/messages").publish(message)
    own = id_of(leader, leader.config.name)
    await until_async(lambda: leader.status().matched[own] == leader.status().last_index, "the leader's own write")
    await nodes.kill(leader.config.name).stop()
    await client.close()
    assert await recovered_messages(leader, nodes, tmp_path / "new") == MESSAGES


async def test_node_with_a_hung_disk_stops_and_logs_what_it_lacks(
    nodes: Nodes, gates: Gates, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    leader = await nodes.leader()
    await publish_without_disk_of(leader, nodes, gates)
    with monkeypatch.context() as patch:
        patch.setattr(server, "STORE_TIMEOUT_S", 0.01)
        patch.setattr(server, "CLOSE_TIMEOUT_S", 0.01)
        await nodes.stop(leader.config.name)
    assert "stops without the last committed entries, which other nodes have: the disk has not stored them" in caplog.text


async def test_node_whose_last_write_fails_stops_and_logs_why(
    nodes: Nodes, gates: Gates, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(batch: Batch) -> None:
        raise StorageFailed("the disk is gone")

    leader = await nodes.leader()
    await publish_without_disk_of(leader, nodes, gates)
    monkeypatch.setattr(leader._lifecycle.storage.storage, "write", fail)
    await stop_with_slow_disk(leader, nodes, gates)
    assert "stops without the last committed entries, which other nodes have: the disk is gone" in caplog.text


async def test_node_that_has_failed_writes_nothing_more(nodes: Nodes, gates: Gates, tmp_path: Path) -> None:
    """The log in its memory may be wrong."""
    leader = await nodes.leader()
    await publish_without_disk_of(leader, nodes, gates)
    nodes.kill(leader.config.name)
    gates[leader.config.name].set()
    await leader.stop()
    assert MESSAGES[-1] not in await recovered_messages(leader, nodes, tmp_path / "new")
