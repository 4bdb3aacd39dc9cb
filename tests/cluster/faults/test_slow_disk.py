"""A disk that stalls for longer than an election timeout causes no election, but one that hangs forever does."""

from pathlib import Path

import pytest

from coord_core.health.verdict import FindingKind, judge
from coord_core.server.recovery.recovery import recover
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.pausing_node import COMMAND, pause, slow_down
from tests.support.cluster.writer import Writer
from tests.support.waiting import until

pytestmark = pytest.mark.slow

#: The timeouts and the pause are five times those of production, so that delays on a busy machine cause no election.
FLAGS = ("--raft.tick", "250ms", "--raft.heartbeat", "250ms", "--raft.election-timeout", "1500ms")
PAUSE_S = 2.5
PAUSES = 2
TRIES_MAX = 3


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_paused_disk_causes_no_election_and_blocks_no_writes(role: str):
    """If it is the leader's disk, the followers' disks form a majority.  A follower keeps answering heartbeats."""
    with Nodes(3, flags=FLAGS) as nodes:
        nodes.commands = dict.fromkeys(nodes.names, COMMAND)
        nodes.start_all()
        with nodes.connect() as client:
            with Writer(client) as writer:
                writer.wait_more()

                def goes_unnoticed() -> bool:
                    """Pause the disk; return whether the other nodes continued meanwhile, and the leader stayed."""
                    leader = nodes.wait_leader()
                    before = nodes.wait_status(leader)
                    order = pause(nodes.data(leader if role == "leader" else nodes.rest(leader)[0]), PAUSE_S)
                    writer.wait_more(5)
                    has_gone_on = order.exists()
                    until(lambda: not order.exists(), "the end of the pause")
                    writer.wait_more(5)
                    after = nodes.wait_status(leader)
                    return has_gone_on and (after.role, after.term) == ("leader", before.term)

                for _ in range(PAUSES):
                    # A busy machine may stop the leader itself for longer than an election timeout.
                    assert any(goes_unnoticed() for _ in range(TRIES_MAX))
            nodes.wait_caught_up()
            writer.check()


def test_leader_with_a_hung_disk_hands_over_and_can_be_stopped():
    """Only the disk hangs: another node takes over, `coord status` reports the disk, and SIGTERM still stops the process."""
    with Nodes(3) as nodes:
        nodes.commands = dict.fromkeys(nodes.names, COMMAND)
        nodes.start_all()
        with nodes.connect() as client:
            with Writer(client) as writer:
                writer.wait_more()
                name = nodes.wait_leader()
                pause(nodes.data(name), 3_600)
                until(lambda: nodes.leader() in nodes.rest(name), "another leader")
                writer.wait_more(50)
                # On a busy machine, the new leader may have been elected before the disk had hung for this long.
                until(lambda: nodes.wait_status(name).disk_hangs_ms >= 3_000, "the node naming its disk")
                until(lambda: "its disk has not answered for" in nodes.log(name), "a warning about the disk")
                assert nodes.stop(name) == 0
                assert "stops without closing its database" in nodes.log(name)
                writer.wait_more(50)
            writer.check()


def test_leader_with_a_slow_disk_stores_what_it_has_acknowledged_at_sigterm(tmp_path: Path):
    """The followers commit each command before the leader's disk has it."""
    with Nodes(3, flags=FLAGS) as nodes:
        nodes.commands = dict.fromkeys(nodes.names, COMMAND)
        nodes.start_all()
        name = nodes.wait_leader()
        with nodes.connect() as client:
            slow_down(nodes.data(name), 0.5)
            for number in range(5):
                client.value("/last").set(b"%d" % number)
        committed = nodes.wait_status(name).commit_index
        assert nodes.stop(name) == 0
        assert recover(nodes.data(name), tmp_path / "new").index >= committed


def test_slow_disks_are_reported_and_a_leader_is_elected():
    """The two writes of an election take longer than the longest election timeout."""
    with Nodes(3) as nodes:
        nodes.commands = dict.fromkeys(nodes.names, COMMAND)
        nodes.start_all()
        with nodes.connect() as client:
            with Writer(client) as writer:
                writer.wait_more()
                for name in nodes.names:
                    slow_down(nodes.data(name), 0.4)

                def reported_nodes() -> set[str]:
                    return {finding.node for finding in judge(client.status()).of_kind(FindingKind.DISK_SLOW)}

                until(lambda: reported_nodes() == set(nodes.names), "warnings about all disks")
                name = nodes.wait_leader()
                nodes.kill(name)
                until(lambda: nodes.leader() in nodes.rest(name), "another leader")
                writer.wait_more(2)
                for other in nodes.rest(name):
                    assert "has a slow disk" in nodes.log(other)
                    slow_down(nodes.data(other), 0)
                until(lambda: not reported_nodes(), "the end of the warnings")
            writer.check()
