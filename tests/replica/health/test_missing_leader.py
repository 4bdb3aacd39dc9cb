"""A node reports each time that it has had no leader for ten seconds."""

import random

import pytest

from coord_core.replica import LeaderMissing
from tests.replica.nodes import Nodes


def test_node_that_starts_alone_reports_once_after_ten_seconds():
    nodes = Nodes()
    nodes.cut.add(1)
    nodes.advance(9_900)
    assert not nodes.facts_of(LeaderMissing)
    nodes.advance(100)
    assert nodes.facts_of(LeaderMissing, 1) == [LeaderMissing(10_000)]
    nodes.advance(25_000)
    assert len(nodes.facts_of(LeaderMissing)) == 1


@pytest.mark.quick(1)
@pytest.mark.parametrize("seed", range(5))
def test_each_long_outage_is_reported_once_and_short_ones_do_not_add_up(seed):
    rng = random.Random(seed)
    nodes = Nodes()
    nodes.elect()
    for outage_ms in rng.sample([6_000, 6_000, 12_000, 22_000], 4):
        nodes.facts.clear()
        nodes.cut.update(rng.sample(list(nodes.replicas), 2))
        nodes.advance(outage_ms)
        nodes.cut.clear()
        nodes.advance(2_000)
        for node in nodes.replicas:
            assert len(nodes.facts_of(LeaderMissing, node)) == (1 if outage_ms > 10_000 else 0)
