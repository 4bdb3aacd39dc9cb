"""Each fault in a fixed order, on one cluster of five nodes.  Clients work meanwhile, and their histories are checked at the end.

`python -m tests.torture` draws faults at random, several at a time.
"""

import signal
from pathlib import Path

import pytest

from coord_core.errors import CoordError
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.writer import Writer
from tests.support.waiting import until
from tests.torture.run import Plan, run
from tests.torture.summary import summary

pytestmark = pytest.mark.search


def replace_leader(nodes: Nodes, writer: Writer, cut) -> None:
    """Cut off a leader in one or both directions.

    A leader that receives nothing cannot know that it still leads, and one that reaches no node is of no use.  Clients reach it all
    the time, and what it acknowledges before it steps down must not be lost.
    """
    old = nodes.wait_leader()
    links = cut(nodes, old)
    assert nodes.wait_leader(nodes.rest(old)) != old
    until(lambda: nodes.leader([old]) != old, "the old leader stepping down")
    writer.wait_more()
    nodes.network.unblock(links)
    writer.wait_more()


def divide(nodes: Nodes, writer: Writer) -> None:
    """Cut off two of five nodes, and split the other three: without a majority, no node acknowledges anything."""
    with nodes.connect(timeout="1s") as hasty:
        hasty.value("/divided").set(b"before")
        links = [*nodes.cut_off(["n1", "n2"]), *nodes.cut_off(["n3"])]
        until(lambda: nodes.leader() is None, "nobody leading")
        with pytest.raises(CoordError):
            hasty.value("/divided").set(b"during")
    nodes.network.unblock(links)
    writer.wait_more()
    with nodes.connect() as client:
        # The outcome of the write during the partition was unknown, so either value is valid.
        assert client.value("/divided").get().value in (b"before", b"during")


def stop_two(nodes: Nodes, writer: Writer) -> None:
    """Stop two nodes, including the leader, which still considers itself the leader when it resumes."""
    stopped = [leader := nodes.wait_leader(), nodes.rest(leader)[0]]
    for name in stopped:
        nodes.signal(name, signal.SIGSTOP)
    writer.wait_more(100)
    assert nodes.wait_leader(nodes.rest(*stopped)) not in stopped
    for name in stopped:
        nodes.signal(name, signal.SIGCONT)
    writer.wait_more()


def kill_two(nodes: Nodes, writer: Writer) -> None:
    """Kill two nodes, including the leader."""
    killed = [leader := nodes.wait_leader(), nodes.rest(leader)[-1]]
    nodes.kill(*killed)
    writer.wait_more(100)
    for name in killed:
        nodes.start(name)


def kill_all(nodes: Nodes, writer: Writer) -> None:
    """Kill all nodes at once: every acknowledged write must be on the disks."""
    nodes.kill(*nodes.names)
    for name in nodes.names:
        nodes.start(name)
    writer.wait_more()


def every_fault(nodes: Nodes) -> None:
    with nodes.connect() as client:
        with Writer(client) as writer:
            writer.wait_more()
            for cut in (lambda nodes, name: nodes.cut_off([name]), Nodes.mute, Nodes.deafen):
                replace_leader(nodes, writer, cut)
            divide(nodes, writer)
            stop_two(nodes, writer)
            # Kill two nodes twice.  The first pair has restarted before the second is killed, and no write may be lost.
            kill_two(nodes, writer)
            kill_two(nodes, writer)
            for _ in range(3):
                kill_all(nodes, writer)
        nodes.wait_caught_up()
        writer.check()


@pytest.mark.parametrize("network", ["auto", "proxy"])
def test_a_cluster_survives_every_fault(tmp_path: Path, network: str) -> None:
    """A majority continues without the other nodes, a minority acknowledges nothing, and after healing all nodes agree."""
    said: list[str] = []
    plan = Plan(0, seed=1, clients=4, processes=2, network=network)
    outcome = run(plan, tmp_path / "torture", said.append, every_fault)
    assert not outcome.violations, "\n".join([*said, summary(outcome)])
