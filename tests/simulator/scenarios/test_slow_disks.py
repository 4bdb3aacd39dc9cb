"""Disks and networks that stay slow: a leader is elected, stays and can hand over, and failover is fast again afterwards."""

from dataclasses import replace
from itertools import permutations

import pytest

from tests.simulator.cluster import Cluster
from tests.simulator.disks.disk import slow
from tests.simulator.named_mixes import NAMED_MIXES, SLOW_DISKS
from tests.simulator.network import Weather
from tests.simulator.node import Node
from tests.simulator.run import run
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator


@pytest.mark.more
@pytest.mark.parametrize("seeds", [(1,), pytest.param(range(2, 7), marks=pytest.mark.slow)], ids=["one seed", "others"])
@pytest.mark.parametrize("name", ["slow disks", "slow network", "slow database"])
def test_a_slow_majority_elects_a_leader(name: str, seeds: range) -> None:
    assert all(run(seed, mix=NAMED_MIXES[name]).leaders >= 2 for seed in seeds)


def start_cluster(seed: int, nodes: int = 3, write_ms: int = 0) -> Cluster:
    """Return a cluster with a leader, and clients with long timeouts.  It has no faults, and no late messages."""
    habits = replace(SLOW_DISKS.habits, ttl_ms=60_000)
    cluster = Cluster(Simulator(seed), replace(SLOW_DISKS, nodes=nodes, habits=habits, weather=Weather(straggler_chance=0)))
    set_speed(cluster, write_ms)
    cluster.start()
    next_leader(cluster, 2 * SECOND + 8 * write_ms * MILLISECOND)
    return cluster


def set_speed(cluster: Cluster, write_ms: int) -> None:
    for node in cluster.nodes.values():
        node.disk.speed = slow(write_ms * MILLISECOND) if write_ms else node.usual_speed


def next_leader(cluster: Cluster, within_us: int) -> Node:
    assert cluster.simulator.run_until(cluster.simulator.now_us + within_us, lambda: cluster.leader() is not None)
    return cluster.leader()


def wait(cluster: Cluster, seconds: float) -> None:
    cluster.simulator.run_until(cluster.simulator.now_us + int(seconds * SECOND))


@pytest.mark.quick(1)
@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_cluster_starts_on_slow_disks_and_its_leader_knows_their_speed(nodes: int) -> None:
    cluster = start_cluster(1, nodes, write_ms=800)
    wait(cluster, 8)
    known = cluster.leader().replica.status().slow_disks
    assert known.keys() == cluster.nodes.keys()
    assert all(550 <= ms <= 900 for ms in known.values())
    set_speed(cluster, 0)
    wait(cluster, 3)
    assert not cluster.leader().replica.status().slow_disks


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_leader_stays_when_every_write_is_slow_enough_to_look_hung(seed: int) -> None:
    """The nodes know that their disks are only slow after two writes.

    A transfer that starts before that takes some more writes.
    """
    cluster = start_cluster(seed)
    set_speed(cluster, 6_000)
    wait(cluster, 66)
    leaders, entries = len(cluster.all_checks.consensus.leaders), len(cluster.all_checks.consensus.committed)
    for _ in range(30):
        wait(cluster, 1)
        status = cluster.leader().replica.status()
        assert (status.refuses, status.hung_disks) == ("", ())
    assert len(cluster.all_checks.consensus.leaders) == leaders <= 2
    assert len(cluster.all_checks.consensus.committed) > entries


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("write_ms", [400, 2_500])
def test_a_busy_leader_hands_over_to_a_node_with_a_slow_disk(write_ms: int) -> None:
    """If the leader accepted commands again before that node has stored its vote, the node's log would be too short to win."""
    cluster = start_cluster(1, write_ms=write_ms)
    wait(cluster, 1 + 3 * write_ms / 1000)
    for _ in range(3):
        leader = cluster.leader()
        term = leader.replica.status().term
        successor = next(node for node in cluster.nodes.values() if node is not leader)
        leader.arrive(leader.transfer_leadership, successor.node_id)
        wait(cluster, 1 + 12 * write_ms / 1000)
        assert (cluster.leader(), successor.replica.status().term) == (successor, term + 1)


@pytest.mark.quick(1)
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))])
@pytest.mark.parametrize("before", ["nothing", "slowness", "partition", "outage"])
def test_failover_on_fast_disks_takes_a_tenth_of_a_second(before: str, seed: int) -> None:
    """This also holds right after the cluster has recovered from a long time without a leader."""
    cluster = start_cluster(seed)
    nodes = list(cluster.nodes.values())
    if before == "slowness":
        set_speed(cluster, 2_500)
        cluster.network.peer_delay_us = 800 * MILLISECOND
        wait(cluster, 20)
        set_speed(cluster, 0)
        cluster.network.peer_delay_us = 0
        wait(cluster, 3)
        next_leader(cluster, 20 * SECOND)
    elif before == "partition":
        for one, other in permutations(nodes, 2):
            cluster.network.block(one.name, other.name, keep=False)
        wait(cluster, 20)
        cluster.network.heal_all()
    elif before == "outage":
        for node in nodes[1:]:
            node.kill()
        wait(cluster, 20)
        for node in nodes[1:]:
            node.start()
    next_leader(cluster, 1_500 * MILLISECOND)
    wait(cluster, 0.1)
    cluster.leader().kill()
    # If the first voter asks twice before the second has noticed the death, the next attempt comes up to a tenth of a second later.
    next_leader(cluster, 150 * MILLISECOND)
