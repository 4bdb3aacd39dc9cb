"""Nodes that take over a shared disk from each other: no acknowledged write is lost, and no former owner answers."""

from collections import Counter

import pytest

from tests.simulator.named_mixes import LOST_TAILS, SYNCHRONOUS, TAKEOVERS
from tests.simulator.run import run


@pytest.mark.slow
def test_seeds_cover_every_way_in_which_the_active_node_is_replaced() -> None:
    seen: Counter[str] = Counter()
    for seed in range(1, 16):
        report = run(seed, mix=TAKEOVERS)
        seen.update(report.takeovers, expired=report.expired, snapshots=report.taken, operations=report.operations)
    least = {
        "takeovers": 50,
        "warm starts": 40,
        "cold starts": 5,
        "fenced": 20,
        "lost answers": 20,
        "barriers": 100,
        "writes": 500,
        "expired": 3,
        "snapshots": 10,
        "operations": 400,
    }
    assert {name: seen[name] for name in least if seen[name] < least[name]} == {}


@pytest.mark.slow
def test_a_new_cluster_continues_after_the_database_has_lost_writes() -> None:
    seen: Counter[str] = Counter()
    for seed in range(1, 11):
        report = run(seed, mix=LOST_TAILS)
        seen.update(report.takeovers, operations=report.operations)
    least = {"failovers": 8, "lost writes": 10, "new clusters": 6, "lost tail": 4, "operations": 100}
    assert {name: seen[name] for name in least if seen[name] < least[name]} == {}


@pytest.mark.slow
def test_failover_to_a_synchronous_database_replica_breaks_no_guarantee() -> None:
    seen: Counter[str] = Counter()
    for seed in range(1, 16):
        report = run(seed, mix=SYNCHRONOUS)
        seen.update(report.takeovers, operations=report.operations)
    least = {"replicas that took over": 10, "unanswered writes lost": 5, "takeovers": 30, "operations": 300}
    assert {name: seen[name] for name in least if seen[name] < least[name]} == {}
