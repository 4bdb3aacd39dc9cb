"""A disk that returns neither an error nor a result: what consensus keeps in memory, and which node may lead."""

import pytest

from coord_core.raft.messages import TimeoutNow
from coord_core.raft.outbox import HELD_MAX
from coord_core.raft.refusals import ProposalBusy
from coord_core.raft.state import RaftRole
from coord_core.types import NodeId
from tests.raft.cluster import Cluster


def cluster_with_hung_disk(node_id: int, size: int = 3) -> Cluster:
    """Return a cluster that node 1 leads, and in which the disk of one node no longer responds."""
    cluster = Cluster(size, max_unstored_bytes=1_000)
    cluster.elect(1)
    cluster.slow_disks = {node_id}
    return cluster


def test_entries_missing_on_the_leaders_disk_are_bounded():
    """The others commit without the leader's disk, so the limit for uncommitted entries is never reached."""
    cluster = cluster_with_hung_disk(1)
    for _ in range(8):
        cluster.propose(1, b"x" * 90)
        cluster.settle()
    with pytest.raises(ProposalBusy) as refused:
        cluster.propose(1, b"x" * 90)
    assert cluster[1].uncommitted_bytes == 0
    assert refused.value.details == {"unstored_bytes": cluster[1].unstored_bytes}
    cluster.slow_disks = set()
    cluster.sync(1)
    cluster.settle()
    assert cluster[1].unstored_bytes == 0
    cluster.propose(1, b"x" * 90)


def test_node_with_a_hung_disk_does_not_campaign():
    """Neither by itself, nor when a leader hands over to it: it could not store its vote.  It does when the disk answers."""
    cluster = cluster_with_hung_disk(2)
    cluster[2].disk_hangs(True)
    cluster.tick(50, 2)
    cluster[2].step(TimeoutNow(sender=NodeId(1), to=NodeId(2), term=cluster[1].term))
    cluster[2].leader_lost()
    cluster.tick(50, 2)
    assert (cluster[2].role, cluster[2].term) == (RaftRole.FOLLOWER, cluster[1].term)
    cluster.slow_disks = set()
    cluster[2].disk_hangs(False)
    cluster.crash(1)
    cluster.crash(3)
    cluster.tick(50, 2)
    assert cluster[2].role is RaftRole.PRE_CANDIDATE


def test_follower_with_a_hung_disk_does_not_block_an_election():
    """It is first in line when the leader is lost, but neither votes nor campaigns.  The others form a majority."""
    cluster = cluster_with_hung_disk(2, size=5)
    cluster.propose(1, b"a")
    cluster.settle()
    cluster[2].disk_hangs(True)
    cluster.crash(1)
    for node in (2, 3, 4, 5):
        cluster[node].leader_lost()
    cluster.tick(30)
    leader = cluster.leader()
    assert leader is not None
    assert leader.node_id in (3, 4, 5)
    assert leader.own_term_committed


@pytest.mark.quick(1)
@pytest.mark.parametrize("is_in_latest_term", [True, False])
def test_replies_that_wait_for_the_disk_are_bounded(is_in_latest_term: bool):
    """Every heartbeat asks for an answer, and a disk may hang for days."""
    cluster = cluster_with_hung_disk(3)
    cluster.propose(1, b"a")
    cluster.settle()
    cluster[3].disk_hangs(True)
    if not is_in_latest_term:
        cluster[1].transfer(NodeId(2))
        cluster.settle()
    leader = cluster.leader()
    assert leader is not None
    for _ in range(2 * HELD_MAX):
        leader.tick()
        cluster.settle()
    outbox = cluster[3]._state.outbox
    assert 0 < len(outbox.waiting) + len(outbox.covered) <= 2 * HELD_MAX
    assert max(len(outbox.waiting), len(outbox.covered)) <= HELD_MAX
    cluster.slow_disks = set()
    cluster.sync(3)
    cluster.tick(3)
    assert cluster[3].last_index == leader.last_index
    assert cluster[3].commit_index == leader.commit_index
    assert cluster.leader() is leader
