"""After its start, a node is ready when it votes and has applied what was committed when it first heard from a leader."""

import random

import pytest

from coord_core.raft.messages import Append, Heartbeat
from coord_core.replica import LeaderMissing, RoleChanged, SessionsEnded, SnapshotConfig
from coord_core.server.progress import lag_of
from tests.replica.harness import TICK_MS
from tests.replica.joinable import GrowingCluster, new_node_identity
from tests.replica.nodes import SMALL_SNAPSHOTS, Nodes


def has_no_entries(message):
    return not (isinstance(message, Append) and message.entries)


def lag(nodes, node):
    return lag_of(nodes.replicas[node].status())


def restart(nodes, node):
    nodes.crash(node)
    nodes.start(node)
    for replica in nodes.replicas.values():
        replica.unreachable(node)


def cluster_with_a_node_that_missed(count):
    """Return a cluster, and a follower that has just started again."""
    nodes = GrowingCluster()
    away = nodes.follower()
    nodes.wait(nodes.are_in_sync)
    nodes.crash(away)
    nodes.load(count)
    restart(nodes, away)
    return nodes, away


@pytest.mark.parametrize(("count", "text"), [(1, "lacks 1 entry of the log"), (30, "lacks 30 entries of the log")])
def test_restarted_node_lags_until_it_has_what_it_missed(count, text):
    nodes, away = cluster_with_a_node_that_missed(count)
    nodes.passes = has_no_entries
    nodes.advance(3_000)
    assert lag(nodes, away) == text
    nodes.cut.add(away)
    nodes.wait(lambda: nodes.replicas[away].status().leader is None)
    assert lag(nodes, away) == text
    nodes.cut.clear()
    nodes.passes = lambda message: True
    nodes.wait(nodes.are_in_sync)
    assert not lag(nodes, away)


def test_restarted_node_lags_while_it_knows_no_leader():
    """The others have a leader, so nothing else would make `coord status --check` fail."""
    nodes, away = cluster_with_a_node_that_missed(3)
    nodes.cut.add(away)
    nodes.advance(3_000)
    assert lag(nodes, away) == "has not caught up since its start, and knows no leader"


def test_node_that_has_caught_up_once_may_lack_some_entries_or_lose_its_leader():
    nodes, away = cluster_with_a_node_that_missed(3)
    nodes.wait(nodes.are_in_sync)
    nodes.passes = lambda message: message.to != away or has_no_entries(message)
    nodes.load(30)
    nodes.advance(500)
    assert nodes.replicas[away].status().heard_commit > nodes.replicas[away].status().applied_index
    assert not lag(nodes, away)
    nodes.cut.add(away)
    nodes.wait(lambda: nodes.replicas[away].status().leader is None)
    assert not lag(nodes, away)


def test_node_need_not_have_what_was_committed_after_it_first_heard_from_the_leader():
    """In a busy cluster, it might never have all of that."""
    nodes, away = cluster_with_a_node_that_missed(3)
    nodes.passes = lambda message: message.to != away or has_no_entries(message)
    nodes.advance(500)
    missed = next(each for each in reversed(nodes.sent) if each.to == away and not has_no_entries(each))
    nodes.load(30)
    nodes.advance(500)
    nodes.replicas[away].receive(missed)
    nodes.advance(500)
    assert nodes.replicas[away].status().applied_index < nodes.replicas[away].status().heard_commit
    assert not lag(nodes, away)


def test_new_node_forgets_a_silent_leader_and_warns():
    """A voter notices the silence because it campaigns."""
    nodes = GrowingCluster()
    new = nodes.add_node(new_node_identity("n4"))
    nodes.passes = lambda message: message.to != new or isinstance(message, Heartbeat)
    nodes.advance(15_000)
    assert [fact.leader for fact in nodes.facts_of(RoleChanged, new)] == [nodes.elect()]
    nodes.cut.add(new)
    nodes.advance(15_000)
    assert nodes.replicas[new].status().leader is None
    assert nodes.facts_of(LeaderMissing, new)
    nodes.cut.clear()
    nodes.passes = lambda message: True
    nodes.wait(lambda: new in nodes.voters(new))
    assert not lag(nodes, new)


def test_new_node_forgets_a_leader_that_has_stepped_down():
    nodes = GrowingCluster()
    leader, new = nodes.elect(), nodes.add_node(new_node_identity("n4"))
    nodes.passes = lambda message: message.to != new or has_no_entries(message)
    nodes.wait(lambda: nodes.replicas[new].status().leader is not None)
    for node in {1, 2, 3} - {leader}:
        nodes.crash(node)
    nodes.wait(lambda: nodes.facts_of(LeaderMissing, new))


@pytest.mark.quick(6, more=40)
@pytest.mark.parametrize("seed", range(400))
def test_node_without_lag_has_everything_that_was_acknowledged_before_its_start(seed):
    """Nodes restart alone or together, so some first hear from a leader that does not know yet what is committed."""
    rng = random.Random(seed)
    nodes = Nodes(3, rng.choice([SMALL_SNAPSHOTS, SnapshotConfig()]))
    nodes.load(1)
    for _ in range(4):
        nodes.passes = lambda message: True
        away = rng.choice(list(nodes.replicas))
        nodes.crash(away)
        nodes.load(rng.choice([1, 3, 40]))
        acknowledged = nodes.replicas[nodes.elect()].status().commit_index
        started = {away, *rng.sample(list(nodes.replicas), rng.randint(0, 3))}
        for node in started:
            restart(nodes, node)
        nodes.passes = lambda message: isinstance(message, Heartbeat) or rng.random() < 0.6
        for _ in range(60_000 // TICK_MS):
            current = {node for node in started if not lag(nodes, node)}
            assert all(nodes.replicas[node].status().applied_index >= acknowledged for node in current)
            if current == started:
                break
            nodes.advance(TICK_MS)
        assert current == started


@pytest.mark.parametrize(("count", "restarted"), [(1, [1]), (3, [2]), (3, [1, 2, 3])])
def test_restarted_node_reports_new_expiries_of_sessions_but_no_old_ones(count, restarted):
    nodes = Nodes(count, SnapshotConfig())
    nodes.open(nodes.elect(), ttl_ms=1_000)
    nodes.wait(lambda: len(nodes.facts_of(SessionsEnded)) == count)
    nodes.facts.clear()
    for node in restarted:
        restart(nodes, node)
    new = nodes.open(nodes.elect(), ttl_ms=2_000, connection=2)
    nodes.advance(5_000)
    assert [fact.sessions for fact in nodes.facts_of(SessionsEnded)] == [(new,)] * count


def test_node_does_not_report_the_expiries_that_it_has_missed():
    nodes = GrowingCluster()
    away = nodes.follower()
    nodes.crash(away)
    nodes.open(nodes.elect(), ttl_ms=1_000)
    nodes.wait(lambda: len(nodes.facts_of(SessionsEnded)) == 2)
    restart(nodes, away)
    nodes.wait(nodes.are_in_sync)
    assert not nodes.facts_of(SessionsEnded, away)
