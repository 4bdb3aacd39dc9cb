"""Cluster time goes on while a cluster is idle: a new leader loses little of it, and never adds more than has passed."""

import random

import pytest

from coord_core.protocol.administration import TransferLeadership
from coord_core.protocol.commands import Attempt, HandOff, OpenDetached
from coord_core.protocol.counters import CounterAdd
from coord_core.protocol.elections import ElectionEnter
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.messages import Administer, KeepAlive
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.topics import TopicPublish
from coord_core.protocol.unions import Operation
from coord_core.protocol.values import ValueSet
from coord_core.replica import Replica, ReplicaConfig
from coord_core.replica.idle_time import PAUSE_MS_MAX, PAUSE_MS_MIN
from coord_core.replica.timeline import Timeline
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.types import NodeId
from tests.replica.harness import OWNER, TICK_MS, Driver, call, raft_config, restored
from tests.replica.nodes import Nodes

HOUR_MS = 3_600_000

#: Each leaves something in the state that depends on cluster time.
TIMED: dict[str, Operation] = {
    "value with a TTL": ValueSet("/it", b"", ttl_ms=20 * HOUR_MS),
    "lock": LockAcquire("/it", None, OWNER),
    "candidate": ElectionEnter("/it", OWNER),
    "member": GroupJoin("/it", b"", OWNER, 0),
    "message": TopicPublish("/it", b""),
}


def idle(nodes: Driver, ms: int, step_ms: int = 500) -> None:
    """Let time pass in long ticks, which is faster than `advance`."""
    for _ in range(ms // step_ms):
        nodes.now_ms += step_ms - TICK_MS
        nodes.advance(TICK_MS)


def holding(operation: Operation, count: int = 3) -> Nodes:
    nodes = Nodes(count)
    leader = nodes.elect()
    nodes.ask(leader, nodes.session(leader), operation)
    return nodes


def transfer(nodes: Nodes) -> None:
    leader = nodes.elect()
    nodes.replicas[leader].request(900, Administer(1, TransferLeadership(NodeId(0))))
    nodes.wait(lambda: nodes.elect() != leader)


def kill_leader(nodes: Nodes) -> None:
    nodes.crash(leader := nodes.elect())
    nodes.elect()
    nodes.start(leader)


def kill_all(nodes: Nodes) -> None:
    for node in nodes.replicas:
        nodes.crash(node)
        nodes.start(node)


def logged_ms(nodes: Nodes) -> int:
    return nodes.replicas[nodes.elect()].machine.time_ms


def last_index(nodes: Driver) -> int:
    return nodes.replicas[nodes.elect()].status().last_index


@pytest.mark.parametrize("seed", range(10))
def test_change_of_the_leader_loses_at_most_a_tenth_of_the_idle_time_and_adds_none(seed: int):
    rng = random.Random(seed)
    nodes = holding(list(TIMED.values())[seed % len(TIMED)])
    for _ in range(3):
        leader = nodes.elect()
        nodes.ask(leader, nodes.session(leader), ValueSet("/other", b""))
        began_ms, logged_before_ms = nodes.now_ms, logged_ms(nodes)
        idle(nodes, idle_ms := rng.randrange(1, 100) * 500)
        rng.choice((transfer, kill_leader, kill_all))(nodes)
        counted_ms = logged_ms(nodes) - logged_before_ms
        assert idle_ms - max(PAUSE_MS_MIN, idle_ms // 10) <= counted_ms <= nodes.now_ms - began_ms


def test_cluster_that_is_idle_for_long_logs_the_time_twice_a_minute():
    nodes = holding(TIMED["value with a TTL"], 1)
    idle(nodes, 10 * PAUSE_MS_MAX)
    before = last_index(nodes)
    idle(nodes, 20 * PAUSE_MS_MAX)
    assert last_index(nodes) - before == 20
    kill_all(nodes)
    assert nodes.now_ms - logged_ms(nodes) < 60_000


def test_hold_of_a_detached_session_goes_on_in_an_idle_cluster():
    nodes = Nodes()
    leader = nodes.elect()
    nodes.submit(leader, 1, 1, OpenDetached("job", Attempt(1), 1_000, OWNER, b"actor"))
    nodes.settle()
    opened = nodes.result(1, 1)
    nodes.submit(leader, 1, 2, HandOff(opened.session, opened.attachment, 20_000))
    nodes.settle()
    idle(nodes, 16_000)
    kill_leader(nodes)
    idle(nodes, 3_000)
    assert nodes.replicas[nodes.elect()].machine.session(opened.session) is not None
    idle(nodes, 1_000 + PAUSE_MS_MIN)
    assert nodes.replicas[nodes.elect()].machine.session(opened.session) is None


def test_cluster_in_which_nothing_depends_on_time_writes_nothing():
    nodes = holding(ValueSet("/value", b""))
    leader = nodes.elect()
    session = nodes.session(leader)
    nodes.ask(leader, session, CounterAdd("/counter", 1))
    nodes.ask(leader, session, Subscribe("election", "/election"))
    before = last_index(nodes)
    for seq in range(4):
        nodes.replicas[leader].request(1, KeepAlive(seq, session, 1))
        idle(nodes, 10_000)
    assert last_index(nodes) == before


@pytest.mark.parametrize("level", [SpaceLevel.LOW, SpaceLevel.FULL])
def test_time_is_not_logged_while_commands_are_refused_for_lack_of_space(level: SpaceLevel):
    nodes = holding(TIMED["lock"])
    for replica in nodes.replicas.values():
        replica.disk_space_changed(DiskSpace(level, 100_000))
    nodes.settle()
    before = last_index(nodes)
    idle(nodes, 10_000)
    assert last_index(nodes) == before
    for replica in nodes.replicas.values():
        replica.disk_space_changed(DiskSpace(SpaceLevel.AMPLE, 10**9))
    idle(nodes, 1_000)
    assert logged_ms(nodes) >= 10_000


def test_embedded_node_does_not_log_the_time_because_its_timeline_keeps_it():
    driver = Driver()
    driver.replicas[1] = Replica(
        ReplicaConfig(raft_config(1)), restored(1, 1), rng=random.Random(1), now_ms=0, timeline=Timeline(0)
    )
    driver.submit(1, 1, 2, call(driver.open(driver.elect(), HOUR_MS), 1, TIMED["lock"]))
    driver.settle()
    before = last_index(driver)
    idle(driver, 10_000)
    assert last_index(driver) == before
