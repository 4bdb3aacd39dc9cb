"""Recovery after two of three data directories are lost for good: the third one's data becomes a new cluster."""

import os
import shutil
import threading
import time
from html import unescape
from pathlib import Path

import pytest

import coord_core
from coord_core.errors import DataDirInUse, InvalidRequest, NodeSuspect, StorageCorrupt
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.members import Member
from coord_core.protocol.results import Done
from coord_core.raft.messages import Configuration, SnapshotMetadata
from coord_core.server.founding import GAP, INDEXES_PER_SECOND
from coord_core.server.recovery.recovery import recover
from coord_core.storage.api import Batch, Bootstrap, Identity
from coord_core.storage.sqlite.backup_creation import save
from coord_core.storage.sqlite.sqlite import SqliteStorage
from coord_core.storage.suspect_file import mark_suspect
from coord_core.types import LogIndex, NodeId, Term
from tests.server.membership import all_vote, ask, id_of
from tests.server.probes import ANYWHERE, get, metrics
from tests.server.removed_node import a_removed_nodes_directory, with_snapshot_of_its_own
from tests.support.servers import Nodes
from tests.support.waiting import until_async

NAMES = ("n1", "n2", "n3")


class WithoutState(SqliteStorage):
    """A disk that stores no part of a leader's state before the gate is open."""

    def __init__(self, path: Path, gate: threading.Event) -> None:
        super().__init__(path)
        self._gate = gate

    def write(self, batch: Batch) -> None:
        if batch.stage:
            self._gate.wait()
        super().write(batch)


async def test_recovered_cluster_has_all_data_of_the_surviving_node(nodes: Nodes, tmp_path: Path) -> None:
    """It has the values, sessions and fencing tokens.  Others can join it, but the old cluster's nodes and clients are refused."""
    first, *_ = await nodes.cluster(*NAMES)
    former = first.status().cluster_id
    client = await coord_core.connect_async(f"coord://{first.client_address}?ttl=10m")
    await client.value("/kept").set(b"kept")
    for number in range(50):
        await client.topic("/messages").publish(b"%d" % number)
    grant = await client.lock("/held").acquire(timeout=60)
    assert grant is not None
    leader = await nodes.leader()
    left = leader.config.name
    directory = leader.config.data_dir
    assert directory is not None
    await nodes.stop_all()

    found = recover(directory, tmp_path / "new")
    assert (found.name, found.former_cluster) == (left, former)
    assert sorted(found.lost) == sorted(set(NAMES) - {left})
    alone = await nodes.start(left, data_dir=tmp_path / "new")
    await until_async(lambda: alone.status().role == "leader", "the one node to lead")
    assert alone.status().cluster_id == found.cluster != former
    for name in set(NAMES) - {left}:
        shutil.rmtree(nodes.config(name).data_dir or "")
        await nodes.start(name, join=(alone.peer_address,))
        await nodes.running[name].wait_formed()
    await until_async(lambda: len(alone.status().voters) == 3, "three voters")

    async with await coord_core.connect_async(f"coord://{alone.client_address}") as fresh:
        versioned = await fresh.value("/kept").get()
        assert versioned is not None
        assert versioned.value == b"kept"
        assert [int(message.payload) for message in await fresh.topic("/messages").read()] == list(range(50))
        assert (await fresh.topic("/messages").publish(b"50")).offset == 50
        lock = fresh.lock("/held")
        assert (await lock.holder()) is not None, "the session lives until its TTL has passed in the new cluster"
        later = await fresh.lock("/other").acquire(timeout=60)
        assert later is not None
        assert later.token > grant.token + GAP - 1_000, "above whatever the lost nodes may have given out"
    await client.close()


async def test_joining_node_without_the_state_does_not_report_a_huge_lag(nodes: Nodes, tmp_path: Path) -> None:
    """The new log begins at an index that no log had.  The node that joins has not stored the state yet."""
    first, *_ = await nodes.cluster("n1")
    directory = first.config.data_dir
    assert directory is not None
    await nodes.stop_all()
    recover(directory, tmp_path / "new")
    leader = await nodes.start("n1", data_dir=tmp_path / "new", http=ANYWHERE)
    await until_async(lambda: leader.progress().leads, "the one node to lead")
    gate = threading.Event()
    try:
        await nodes.start("n2", join=(leader.peer_address,), open_storage=lambda path: WithoutState(path, gate))
        await until_async(lambda: leader.status().copying == ("n2",), "the leader sends its state")
        _, page = await get(leader, "/")
        assert "<td>copies the state</td>" in page
        assert "n2: it does not vote yet: it copies the leader's state" in unescape(page)
        assert "Healthy" not in page
        assert "coord_raft_peer_lag_entries" not in await metrics(leader, peer="n2")
    finally:
        gate.set()
    await until_async(lambda: len(leader.status().voters) == 2, "the second voter")


async def test_restoring_a_backup_twice_reuses_no_fencing_token(nodes: Nodes, tmp_path: Path) -> None:
    """The tokens of the first restored cluster are in no backup, but must never be issued again."""
    first, *_ = await nodes.cluster("n1")
    directory = first.config.data_dir
    assert directory is not None
    async with await coord_core.connect_async(f"coord://{first.client_address}") as client:
        await client.value("/kept").set(b"kept")
    await nodes.stop_all()
    save(directory, tmp_path / "backup")
    tokens = []
    for life in ("one", "two"):
        found = recover(tmp_path / "backup", tmp_path / life)
        assert found.name == "n1"
        again = await nodes.start("n1", data_dir=tmp_path / life)
        async with await coord_core.connect_async(f"coord://{again.client_address}") as client:
            versioned = await client.value("/kept").get()
            assert versioned is not None
            assert versioned.value == b"kept"
            grant = await client.lock("/lock").acquire(timeout=60)
            assert grant is not None
            tokens.append(grant.token)
        await nodes.stop_all()
    assert tokens[0] < tokens[1]
    assert not any(name.startswith(".") for name in os.listdir(tmp_path)), "what was unpacked is gone"


async def test_recovery_with_a_late_clock_reuses_no_fencing_token(nodes: Nodes, tmp_path: Path) -> None:
    """A late clock can be detected if the log ends in its future, or if it shows a time before any cluster existed."""
    first, *_ = await nodes.cluster("n1")
    directory = first.config.data_dir
    assert directory is not None
    await nodes.stop_all()
    ahead = time.time() + 10**6
    recover(directory, tmp_path / "one", lambda: ahead)
    second = recover(tmp_path / "one", tmp_path / "two")
    assert second.index >= int(ahead) * INDEXES_PER_SECOND
    assert recover(tmp_path / "two", tmp_path / "three").index >= second.index + GAP
    with pytest.raises(InvalidRequest, match="clock is wrong"):
        recover(directory, tmp_path / "four", lambda: 1_000_000.0)
    assert not (tmp_path / "four").exists()


@pytest.mark.more
async def test_recovery_lists_the_lost_nodes_as_of_the_end_of_the_log(nodes: Nodes, tmp_path: Path) -> None:
    """The members of the last snapshot or of the bootstrap are outdated: n4 joined later, and n3 was removed."""
    first, *_ = await nodes.cluster(*NAMES)
    await nodes.start("n4", join=(first.peer_address,))
    await until_async(all_vote(nodes, *NAMES, "n4"), "four voters")
    if first.status().role != "leader":
        assert await ask(nodes, TransferLeadership(id_of(first, "n1"))) == Done()
        await until_async(lambda: first.status().role == "leader", "n1 to lead")
    assert await ask(nodes, RemoveMember(id_of(first, "n3"))) == Done()
    directory = first.config.data_dir
    assert directory is not None
    await nodes.stop_all()
    found = recover(directory, tmp_path / "new")
    assert found.lost == ("n2", "n4")
    assert not found.doubt


@pytest.mark.more
async def test_recovery_from_a_removed_node_warns_of_it(nodes: Nodes, tmp_path: Path) -> None:
    """The cluster continued without that node.  If nothing else is left, its data is still better than none."""
    directory = await a_removed_nodes_directory(nodes)
    assert "had been removed" in recover(directory, tmp_path / "one").doubt
    with_snapshot_of_its_own(directory)
    assert "had been removed" in recover(directory, tmp_path / "two").doubt


def test_recovery_from_a_node_that_was_still_joining_warns_of_it(tmp_path: Path) -> None:
    """That node has only the list of members, so the result is an empty cluster."""
    founders = [Member(NodeId(n), f"n{n}", f"n{n}:1", f"n{n}:2", f"life {n}") for n in (1, 2, 3)]
    own = Member(NodeId(70), "n4", "n4:1", "n4:2", "life 4")
    identity = Identity("c" * 32, own.node_id, own.name, own.incarnation)
    founding = SnapshotMetadata(LogIndex(3), Term(1), Configuration(tuple(member.node_id for member in founders)))
    storage = SqliteStorage(tmp_path / "n4")
    storage.form(Bootstrap(identity, (*founders, own), founding))
    storage.close()
    found = recover(tmp_path / "n4", tmp_path / "new")
    assert "not reached entry 70" in found.doubt
    assert found.lost == ("n1", "n2", "n3")


async def test_node_does_not_start_on_an_interrupted_recovery(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would be an empty cluster under the old name, which gives out fencing tokens that were given out before."""
    first, *_ = await nodes.cluster("n1")
    directory = first.config.data_dir
    assert directory is not None
    await nodes.stop_all()

    def cut_off(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(SqliteStorage, "write", cut_off)
        with pytest.raises(KeyboardInterrupt):
            recover(directory, tmp_path / "new")
    with pytest.raises(NodeSuspect, match="coord recover was interrupted"):
        await nodes.start("n1", data_dir=tmp_path / "new")
    shutil.rmtree(tmp_path / "new")
    recover(directory, tmp_path / "new")
    await nodes.start("n1", data_dir=tmp_path / "new")


async def test_recovery_refuses_an_unusable_source_or_target_and_changes_nothing(nodes: Nodes, tmp_path: Path) -> None:
    """A directory without a node, one in use, and a target that has something in it."""
    first, *_ = await nodes.cluster("n1")
    directory = first.config.data_dir
    assert directory is not None
    with pytest.raises(InvalidRequest, match="has no data of a node"):
        recover(tmp_path / "nothing", tmp_path / "new")
    with pytest.raises(DataDirInUse):
        recover(directory, tmp_path / "new")
    await nodes.stop_all()
    with pytest.raises(InvalidRequest, match="is not empty"):
        recover(directory, directory)
    assert not (tmp_path / "new").exists()


async def test_recovery_refuses_a_damaged_or_suspect_directory(nodes: Nodes, tmp_path: Path) -> None:
    """The usual advice for such a node, to rejoin, does not help if there is no cluster."""
    first, *_ = await nodes.cluster("n1")
    directory = first.config.data_dir
    assert directory is not None
    await nodes.stop_all()
    damaged = shutil.copytree(directory, tmp_path / "damaged")
    (damaged / "mark").unlink()
    mark_suspect(directory, "its state diverged. This node must not answer from these files: rejoin")
    for source, error, what in (
        (damaged, StorageCorrupt, "the commit marker of the last acknowledged transaction is missing"),
        (directory, NodeSuspect, "its state diverged"),
    ):
        with pytest.raises(
            error, match=f"{source} cannot be recovered: .*{what}.  Use the complete directory of another"
        ) as caught:
            recover(source, tmp_path / "new")
        assert "rejoin" not in caught.value.message
    assert not (tmp_path / "new").exists()
