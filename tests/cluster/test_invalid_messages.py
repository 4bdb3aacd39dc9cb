"""A healthy cluster of real processes never warns of an invalid Raft message."""

import signal
import subprocess

import pytest

from tests.support.cluster.nodes import COORD, TIMEOUT_S, Nodes
from tests.support.cluster.writer import Writer
from tests.support.waiting import until

SMALL_SNAPSHOTS = ("--snapshots.entries", "100", "--snapshots.trailing-entries", "10")


def wait_voting(nodes, name):
    until(lambda: nodes.wait_status(name).votes, f"the promotion of {name}")


@pytest.mark.more
def test_no_node_warns_through_failovers_restarts_snapshots_and_changes_of_members(tmp_path):
    with Nodes(3, tmp_path, flags=SMALL_SNAPSHOTS, network="proxy") as nodes:
        nodes.start_all()
        if nodes.wait_status("n1").engine:
            pytest.skip("nodes on a database exchange no Raft messages")
        with nodes.connect() as client, Writer(client) as writer:
            for end in (nodes.kill, nodes.stop):
                leader = nodes.wait_leader()
                end(leader)
                writer.wait_more(300)
                nodes.start(leader)
                until(lambda leader=leader: not nodes.wait_status(leader).lag, "a node that has caught up")

            leader = nodes.wait_leader()
            nodes.signal(leader, signal.SIGSTOP)
            nodes.wait_leader(nodes.rest(leader))
            nodes.signal(leader, signal.SIGCONT)
            writer.wait_more()

            # The leader steps down during a read, and gets the answers to its heartbeats afterwards.
            leader = nodes.wait_leader()
            with nodes.connect() as reader:
                nodes.deafen(leader)
                reader.value("/v").get()
            nodes.network.heal()
            writer.wait_more()

            # The leader is removed while it runs, and then joins as a new member.
            removed = nodes.wait_leader()
            subprocess.run([*COORD, "--url", nodes.url(), "members", "remove", removed], check=True, timeout=TIMEOUT_S)
            nodes.wait_ended(removed)
            nodes.replace(removed, by=nodes.rest(removed)[0])
            wait_voting(nodes, removed)
            writer.wait_more()
        nodes.wait_caught_up()
        logs = "".join(map(nodes.log, nodes.names))
    assert "installed the leader's snapshot" in logs
    assert "invalid Raft message" not in logs
