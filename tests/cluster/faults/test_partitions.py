"""A leader that is cut off from the other nodes.  `tests/torture` mixes partitions with other faults."""

from collections.abc import Callable

import pytest

from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("cluster"), pytest.mark.more]

Cut = Callable[[Nodes, str], list[tuple[str, str]]]


@pytest.mark.parametrize(
    "cut", [lambda nodes, name: nodes.cut_off([name]), Nodes.mute, Nodes.deafen], ids=["both directions", "outgoing", "incoming"]
)
def test_leader_that_is_cut_off_steps_down_and_nothing_is_lost(nodes: Nodes, cut: Cut):
    """Clients reach all nodes all the time."""
    with nodes.connect() as client, client.lock("/lock") as grant:
        counter = client.counter("/count")
        assert counter.add(1) == 1
        old = nodes.wait_leader()
        links = cut(nodes, old)
        nodes.wait_leader(nodes.rest(old))
        until(lambda: nodes.wait_status(old).role != "leader", "the old leader stepping down")
        assert counter.add(1) == 2
        nodes.network.unblock(links)
        nodes.wait_caught_up()
        assert counter.get() == 2
        grant.check()
