"""A node that has everything becomes ready, even if nobody writes."""

import random

import pytest

from coord_core.raft.etcd_modes import EtcdModes
from coord_core.raft.messages import Append
from coord_core.replica import SnapshotConfig, SnapshotInstalled
from coord_core.replica.snapshot_transfer import SnapshotOffer
from coord_core.server.progress import lag_of
from tests.replica import harness
from tests.replica.harness import TICK_MS
from tests.replica.joinable import GrowingCluster, new_node_identity

SNAPSHOTS = SnapshotConfig(entries=10, trailing_entries=0, chunk_bytes=200, stage_bytes=400)


@pytest.fixture(autouse=True)
def real_modes(monkeypatch):
    """The harness announces each commit in an Append of its own.  Real nodes do not."""
    monkeypatch.setattr(harness, "EtcdModes", lambda announce_commits: EtcdModes())


def is_ready(nodes, node):
    status = nodes.replicas[node].status()
    return status.leader is not None and node in status.configuration.voters and not lag_of(status)


def write_until_a_snapshot_ends_the_log(nodes):
    leader = nodes.replicas[nodes.elect()]
    for _ in range(100):
        nodes.load(1)
        nodes.advance(2 * TICK_MS)
        if leader.status().first_index > leader.status().last_index:
            return
    raise AssertionError("no snapshot ends the log")


def reconnect(nodes, node):
    for replica in nodes.replicas.values():
        replica.unreachable(node)


@pytest.mark.parametrize("lost_ms", [0, 3_000])
def test_node_is_ready_after_a_snapshot_that_ends_with_the_last_entry(lost_ms):
    """`lost_ms`: for how long all Appends are lost, without the leader noticing."""
    nodes = GrowingCluster(3, SNAPSHOTS)
    leader, away = nodes.elect(), nodes.follower()
    nodes.crash(away)
    nodes.load(15)
    write_until_a_snapshot_ends_the_log(nodes)
    last = nodes.replicas[leader].status().last_index
    nodes.passes = lambda message: not isinstance(message, Append | SnapshotOffer)
    reconnect(nodes, away)
    nodes.start(away)
    nodes.advance(1_500)  # a node accepts a snapshot only after the leader's health report
    nodes.passes = lambda message: not isinstance(message, Append)
    nodes.wait(lambda: nodes.facts_of(SnapshotInstalled, away))
    nodes.advance(lost_ms)
    nodes.passes = lambda message: True
    nodes.wait(lambda: is_ready(nodes, away), timeout_ms=2_000)
    assert nodes.replicas[leader].status().last_index == last


def test_node_is_ready_after_a_restart_that_the_leader_has_not_noticed():
    """That happens if an answer of the former process arrives after the leader has connected to the new one."""
    nodes = GrowingCluster()
    away = nodes.follower()
    nodes.wait(nodes.are_in_sync)
    nodes.crash(away)
    nodes.start(away)
    nodes.wait(lambda: is_ready(nodes, away), timeout_ms=2_000)


def disturb(nodes, rng):
    """Cause one fault that needs no write of a client."""
    node = rng.choice(list(nodes.replicas))
    fault = rng.choice(["restart", "unnoticed restart", "reconnect", "isolate", "none"])
    if "restart" in fault:
        nodes.crash(node)
        nodes.start(node)
    if fault in ("restart", "reconnect"):
        reconnect(nodes, node)
    if fault == "isolate":
        nodes.cut.add(node)
        nodes.advance(rng.choice([100, 1_000]))
        nodes.cut.clear()


@pytest.mark.quick(8, more=40)
@pytest.mark.parametrize("seed", range(300))
def test_all_nodes_become_ready_without_a_write(seed):
    """A node returns or joins.  Then messages are lost, nodes restart and leaders change, also during the snapshot."""
    rng = random.Random(seed)
    nodes = GrowingCluster(rng.choice([3, 5]), SNAPSHOTS)
    late = nodes.follower()
    if rng.random() < 0.4:
        voters = nodes.voters()
        nodes.passes = lambda message: message.to in voters
        late = nodes.add_node(new_node_identity("new"))
    nodes.crash(late)
    nodes.passes = lambda message: True
    nodes.load(rng.choice([0, 3, 15]))
    if rng.random() < 0.7:
        write_until_a_snapshot_ends_the_log(nodes)
    loss, append_loss = rng.choice([0, 0.2]), rng.choice([0, 0.5, 1])
    nodes.passes = lambda message: rng.random() >= (append_loss if isinstance(message, Append) else loss)
    nodes.start(late)
    reconnect(nodes, late)
    for _ in range(rng.randint(0, 4)):
        nodes.advance(TICK_MS * rng.choice([0, 1, 2, 3, 10, 40]))
        disturb(nodes, rng)
    nodes.advance(TICK_MS * rng.choice([0, 40]))
    nodes.passes = lambda message: True
    nodes.wait(lambda: all(is_ready(nodes, node) for node in nodes.replicas), timeout_ms=30_000)
