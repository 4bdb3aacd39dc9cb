"""A node whose state has diverged gets the leader's, without a new process.  The decisions are tested in `tests/replica`."""

import contextlib
import logging
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from coord_core.config import RaftTimes
from coord_core.errors import NodeSuspect, Unavailable
from coord_core.protocol.messages import LostEntries, NodeStatus
from coord_core.protocol.values import ValueSet
from coord_core.replica.snapshots.snapshots import Snapshots
from coord_core.server import disk_node
from coord_core.server.server import Server
from coord_core.storage.sqlite.diverged_copy import record_lost_entries
from coord_core.storage.suspect_file import SUSPECT, mark_suspect
from tests.support.servers import Nodes, RawClient, call
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")
EVERY = 32
#: A long election timeout, so that the leader does not change however slow this machine is.
LONG_ELECTION_TIMEOUT = RaftTimes(tick_ms=50, election_timeout_ms=2_000, heartbeat_ms=50)
#: The file content with which coord's first release marked a node's data directory as diverged.
FIRST_RELEASE = (
    "this node's state diverged: at entry 4096 its hash is 00000000000000aa, and a majority has 00000000000000bb. Its memory or"
    " disk has changed something, or it runs other code than they do. This node must not answer from these files: move its data"
    " directory away and start the node on an empty one with --join ADDRESS --replace (without --init)."
)


@pytest.fixture(autouse=True)
def _frequent_state_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_core.replica.replica.COMPARE_EVERY", EVERY)


def flip_bit(server: Server) -> None:
    machine_of(server)._rolling._adler ^= 1


def machine_of(server: Server):
    assert server._member_node is not None
    return server._member_node._loop._replica.machine


def status_of(server: Server) -> NodeStatus | None:
    """Return the node's status; None while it restarts."""
    try:
        return server.status()
    except Unavailable:
        return None


def votes_of(server: Server) -> Sequence[int]:
    assert server._member_node is not None
    return server._member_node._loop.status().configuration.voters


async def write(nodes: Nodes, count: int = 2 * EVERY) -> None:
    client = await RawClient.connect_and_greet((await until_async(lambda: leading(nodes), "a leader")).client_address)
    session = await client.open_session()
    for number in range(1, count + 1):
        await client.do(call(session, number, ValueSet("/v", b"%d" % number)))
    await client.close()


def leading(nodes: Nodes) -> Server | None:
    known = {name: status for name, server in nodes.running.items() if (status := status_of(server)) is not None}
    terms = [(status.term, name) for name, status in known.items() if status.role == "leader"]
    return nodes.running[max(terms)[1]] if terms else None


def are_equal(nodes: Nodes) -> bool:
    found = [status_of(server) for server in nodes.running.values()]
    if any(status is None or status.healing or status.applied_index != status.last_index for status in found):
        return False
    return len({(each.index, each.rolling_hash) for each in map(machine_of, nodes.running.values())}) == 1


@pytest.mark.more
@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_diverged_node_heals_without_a_process_restart(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture, role: str
) -> None:
    """No operator action is needed.  If the node was the leader, its clients find the next one."""
    await nodes.cluster(*NAMES, raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    leader = await nodes.leader()
    wrong = leader if role == "leader" else next(server for server in nodes.running.values() if server is not leader)
    await write(nodes)
    flip_bit(wrong)
    client = await RawClient.connect_and_greet(wrong.client_address)
    with caplog.at_level(logging.WARNING, "coord.server"):
        # If the diverged node is the leader, it closes this write's connection too, at some point.
        with contextlib.suppress(AssertionError, ConnectionError):
            await write(nodes)
        assert await client.next_message() is None, "a connection with a wrong state stays open"
        await until_async(lambda: (status := status_of(wrong)) and status.states_replaced == 1, "another state")
    await write(nodes)
    await until_async(lambda: are_equal(nodes), "equal states")
    name = wrong.config.name
    said = "\n".join(record.getMessage() for record in caplog.records)
    assert f"node {name} discards its state and keeps its log: this node's state diverged" in said
    assert f"the old files are in {tmp_path / name / 'diverged'}" in said
    assert not (tmp_path / name / SUSPECT).exists()
    # The healed node also restarts correctly from its own files.
    await nodes.stop(name)
    await nodes.start(name, raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    await write(nodes)
    await until_async(lambda: are_equal(nodes), "equal states after a restart")


@pytest.mark.more
async def test_directory_marked_diverged_by_the_first_release_heals_at_start(nodes: Nodes, tmp_path: Path) -> None:
    """Its log is intact, and the older release's text in the suspect file is enough to know that."""
    await nodes.cluster(*NAMES, raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    leader = await nodes.leader()
    name = next(name for name in NAMES if name != leader.config.name)
    await write(nodes)
    await nodes.stop(name)
    mark_suspect(tmp_path / name, FIRST_RELEASE)
    await write(nodes)
    server = await nodes.start(name, raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    await until_async(lambda: are_equal(nodes), "equal states")
    assert server.status().states_replaced == 1


@pytest.mark.more
async def test_node_stopped_during_healing_remembers_the_divergence(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If it is stopped before it has the leader's state, it does not restart from the wrong one."""
    await nodes.cluster(*NAMES, raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    leader = await nodes.leader()
    wrong = next(server for server in nodes.running.values() if server is not leader)
    await write(nodes)
    flip_bit(wrong)
    with monkeypatch.context() as patch:
        patch.setattr(Snapshots, "asked_for_state", lambda *asked: None)
        await write(nodes)
        await until_async(lambda: (status := status_of(wrong)) and status.healing, "the node having found out")
        await nodes.stop(wrong.config.name)
    assert (tmp_path / wrong.config.name / SUSPECT).exists()
    await nodes.start(wrong.config.name, raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    await write(nodes)
    await until_async(lambda: are_equal(nodes), "equal states")


@pytest.mark.more
async def test_diverged_initial_member_heals_from_nodes_that_joined_later(nodes: Nodes) -> None:
    """Its last snapshot may be from before they joined."""
    await nodes.cluster("n1", raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    for name in NAMES[1:]:
        await nodes.start(name, join=(nodes.running["n1"].peer_address,), raft=LONG_ELECTION_TIMEOUT, open_storage=None)
    await until_async(lambda: all(len(votes_of(server)) == 3 for server in nodes.running.values()), "three voters")
    await write(nodes)
    await until_async(lambda: are_equal(nodes), "equal states")
    flip_bit(nodes.running["n1"])
    with contextlib.suppress(AssertionError, ConnectionError):
        await write(nodes)
    await until_async(lambda: (status := status_of(nodes.running["n1"])) and status.states_replaced == 1, "another state")
    await write(nodes)
    await until_async(lambda: are_equal(nodes), "equal states")


async def test_single_node_cannot_repair_its_diverged_state(nodes: Nodes, tmp_path: Path) -> None:
    """The error message explains the remaining options."""
    await nodes.cluster("n1", open_storage=None)
    await nodes.stop("n1")
    mark_suspect(tmp_path / "n1", FIRST_RELEASE)
    with pytest.raises(NodeSuspect, match="this node's state diverged"):
        await nodes.start("n1", open_storage=None)


async def test_node_reports_lost_entries_until_their_copy_is_deleted(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """It needs no restart for that."""
    monkeypatch.setattr(disk_node, "LOST_ENTRIES_POLL_S", 0.01)
    (server,) = await nodes.cluster("n1")
    await nodes.stop("n1")
    record_lost_entries(server.config.data_dir, LostEntries(7, 9, 1_000))
    server = await nodes.start("n1")
    lost = await until_async(lambda: server.status().lost, "the report")
    assert (lost.first, lost.last) == (7, 9)
    shutil.rmtree(lost.kept)
    await until_async(lambda: server.status().lost is None, "the end of the report")
