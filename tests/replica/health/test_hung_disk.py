"""A disk that returns neither an error nor a result: which node leads, what is kept in memory, and what is reported."""

import random

import pytest

from coord_core.errors import RetryableError
from coord_core.protocol.administration import TransferLeadership
from coord_core.protocol.locks import Granted, LockAcquire, LockRelease
from coord_core.protocol.messages import Administer, Ask, KeepAlive, KeptAlive, Redirect, Told
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.unions import Operation
from coord_core.protocol.values import ValueGet, ValueSet, ValueWritten
from coord_core.raft.config import RaftConfig
from coord_core.raft.messages import TimeoutNow
from coord_core.replica import (
    CommandsAccepted,
    CommandsRefused,
    DiskAnswers,
    DiskHangs,
    PeerMessage,
    Replica,
    ReplicaConfig,
    Vitals,
)
from coord_core.replica.health.hung_disk import HANGS_AFTER_MS, PROBE_EVERY_MS
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.types import NodeId, SessionId
from tests.replica.harness import OWNER, TICK_MS, Driver, call, restored

MIB = 1024 * 1024
LARGE = b"x" * 262_000


class Cluster(Driver):
    """Three nodes with a leader, and a client that always uses the current leader."""

    def __init__(self, nodes: int = 3) -> None:
        #: Message types that are dropped, and all messages that were sent.
        self.lost: tuple[type, ...] = ()
        self.sent: list[PeerMessage] = []
        super().__init__(nodes)
        self.leader = self.elect()
        self.others = [node for node in self.replicas if node != self.leader]
        self.session: SessionId = self.open(self.leader, ttl_ms=3_600_000)
        self.request = 0

    def deliver(self, sender: int, message: PeerMessage) -> None:
        self.sent.append(message)
        if not isinstance(message, self.lost):
            super().deliver(sender, message)

    def ask(self, operation: Operation, node: int | None = None) -> object:
        """Return the answer of the leader, or of `node`; None if there is no immediate answer."""
        self.request += 1
        seq = 1_000 + self.request
        self.submit(node or self.elect(), 1, seq, call(self.session, self.request, operation, low_water=self.request - 1))
        self.settle()
        return self.result(1, seq)

    def write(self, data: bytes = b"x") -> object:
        return self.ask(ValueSet("/v", data))

    def unstored(self, node: int) -> int:
        return self.replicas[node]._raft.unstored_bytes

    def facts_of(self, kind: type) -> list[tuple[int, object]]:
        return [(node, fact) for node, fact in self.facts if isinstance(fact, kind)]


def test_a_leader_whose_disk_hangs_hands_over_within_seconds():
    """Until then no command waits for its disk, and one of the other nodes may fail afterwards."""
    cluster = Cluster()
    hung = cluster.leader
    cluster.stuck_disks.add(hung)
    for _ in range(HANGS_AFTER_MS // 500 + 1):
        assert type(cluster.write()) is ValueWritten
        cluster.advance(500)
    leader = cluster.elect()
    assert leader != hung
    assert cluster.replicas[hung].status().role == "follower"
    assert cluster.facts_of(DiskHangs) == [(hung, DiskHangs(HANGS_AFTER_MS))]
    assert type(cluster.write()) is ValueWritten


def test_an_idle_cluster_notices_a_hung_disk():
    """No client needs a lock, but one may check the cluster's health.  The leader hands over before the next request."""
    cluster = Cluster()
    cluster.advance(5_000)
    cluster.stuck_disks.update((cluster.leader, cluster.others[0]))
    cluster.advance(PROBE_EVERY_MS + HANGS_AFTER_MS + 500)
    assert {node for node, _ in cluster.facts_of(DiskHangs)} == {cluster.leader, cluster.others[0]}
    assert cluster.replicas[cluster.others[1]].status().disk_hangs_ms == 0


def test_a_disk_that_works_is_not_probed():
    """A probe would delay the next write."""
    cluster = Cluster()
    busy = [cluster.turn(cluster.leader).probes_disk for _ in range(50) if type(cluster.write()) is ValueWritten]
    assert len(busy) == 50
    assert not any(busy)


def test_disk_stall_of_half_a_second_causes_no_leader_change():
    cluster = Cluster()
    for _ in range(10):
        cluster.stuck_disks.add(cluster.leader)
        assert type(cluster.write()) is ValueWritten
        cluster.advance(500)
        cluster.unstick(cluster.leader)
        cluster.advance(TICK_MS)
    assert cluster.elect() == cluster.leader
    assert not cluster.facts_of(DiskHangs)


@pytest.mark.more
def test_leader_with_a_hung_disk_hands_over_sooner_if_unstored_entries_fill_its_memory():
    """At 25 MB/s it would reach half of its memory limit before the disk counts as hung."""
    cluster = Cluster()
    cluster.stuck_disks.add(cluster.leader)
    most = 0
    for _ in range(400):
        result = cluster.write(LARGE)
        assert isinstance(result, ValueWritten | Redirect), result
        cluster.advance(TICK_MS) if cluster.request % 5 == 0 else None
        most = max(most, cluster.unstored(cluster.leader))
    assert cluster.elect() != cluster.leader
    assert most < 40 * MIB


@pytest.mark.more
def test_unstored_entries_are_bounded_if_no_node_takes_over():
    """New commands are refused with an error that names the disk, and releases succeed.  Work resumes when the disk responds."""
    cluster = Cluster()
    cluster.lost = (TimeoutNow,)
    granted = cluster.ask(LockAcquire("/l", 0, OWNER))
    assert isinstance(granted, Granted)
    cluster.stuck_disks.add(cluster.leader)
    refused: object = None
    for _ in range(600):
        refused = cluster.write(LARGE)
        if cluster.request % 10 == 0:
            cluster.advance(100)
        if isinstance(refused, Failed) and refused.code == "DiskFull":
            break
    assert isinstance(refused, Failed)
    name = f"n{cluster.leader}"
    assert f"the disk of node {name} does not answer. Check the volume of {name}" in refused.message
    assert "Releases, reads and leases still work" in refused.message
    assert cluster.replicas[cluster.leader].status().refuses == refused.message
    for _ in range(300):
        cluster.write(LARGE)
    assert cluster.unstored(cluster.leader) <= 65 * MIB
    cluster.advance(1_000)
    assert cluster.ask(LockRelease("/l", granted.token), cluster.leader) == Done()
    cluster.unstick(cluster.leader)
    cluster.advance(100)
    assert type(cluster.write()) is ValueWritten
    assert cluster.unstored(cluster.leader) == 0
    assert len(cluster.facts_of(CommandsRefused)) == len(cluster.facts_of(CommandsAccepted)) == 1


def test_leader_with_a_hung_disk_keeps_leading_if_the_others_cannot_elect_one():
    """It could not store its vote.  As leader it renews leases and answers reads; commands are refused, not left waiting."""
    cluster = Cluster()
    cluster.stuck_disks.add(cluster.leader)
    cluster.write()
    cluster.cut.add(cluster.others[0])
    cluster.advance(HANGS_AFTER_MS + 4_000)
    assert cluster.elect() == cluster.leader
    refused = cluster.write()
    assert isinstance(refused, Failed)
    assert refused.code == "DiskFull"
    hung, down = (f"n{node}" for node in (cluster.leader, cluster.others[0]))
    assert f"the disk of node {hung} does not answer" in refused.message
    assert f"node {down} does not answer" in refused.message
    assert f"or start {down} again" in refused.message
    replica = cluster.replicas[cluster.leader]
    replica.request(1, KeepAlive(4, cluster.session, 1))
    replica.request(1, Ask(5, ValueGet("/v")))
    cluster.settle()
    assert [type(cluster.answers[1, seq]) for seq in (4, 5)] == [KeptAlive, Told]
    # The leader hands over as soon as another node can be elected.
    cluster.cut.clear()
    cluster.advance(10_000)
    assert cluster.elect() != cluster.leader
    assert type(cluster.write()) is ValueWritten


def test_single_node_reports_its_hung_disk():
    cluster = Cluster(1)
    cluster.stuck_disks.add(1)
    assert cluster.write() is None
    cluster.advance(HANGS_AFTER_MS)
    refused = cluster.write()
    assert isinstance(refused, Failed)
    assert "the disk of node n1 does not answer" in refused.message
    cluster.unstick(1)
    cluster.advance(100)
    assert type(cluster.write()) is ValueWritten


def test_follower_with_a_hung_disk_keeps_little_in_memory_and_recovers():
    """It drops arriving appends, also those of a later leader."""
    cluster = Cluster()
    hung, other = cluster.others
    cluster.stuck_disks.add(hung)
    for _ in range(40):
        assert type(cluster.write(LARGE)) is ValueWritten
        cluster.advance(100)
    cluster.replicas[cluster.leader].transfer_leadership(NodeId(other))
    cluster.advance(500)
    assert cluster.elect() == other
    cluster.sent.clear()
    for _ in range(40):
        assert type(cluster.write(LARGE)) is ValueWritten
        cluster.advance(100)
    assert cluster.unstored(hung) < 9 * MIB
    cluster.unstick(hung)
    cluster.advance(2_000)
    assert cluster.elect() == other, "its return deposes nobody"
    assert cluster.replicas[hung].status().last_index == cluster.replicas[other].status().last_index
    assert [node for node, _ in cluster.facts_of(DiskAnswers)] == [hung]


def test_a_node_whose_disk_hangs_is_not_handed_leadership():
    """Neither by an operator, nor by a leader whose own disk is full."""
    cluster = Cluster()
    hung, other = cluster.others
    cluster.stuck_disks.add(hung)
    cluster.write()
    cluster.advance(HANGS_AFTER_MS + 100)
    replica = cluster.replicas[cluster.leader]
    with pytest.raises(RetryableError, match=f"n{hung} cannot lead: its disk does not answer"):
        replica.transfer_leadership(NodeId(hung))
    replica.request(1, Administer(5, TransferLeadership(NodeId(hung))))
    cluster.settle()
    refused = cluster.result(1, 5)
    assert isinstance(refused, Failed)
    assert "its disk does not answer" in refused.message
    cluster.replicas[hung].disk_space_changed(DiskSpace(SpaceLevel.AMPLE, 900 * MIB))
    cluster.replicas[other].disk_space_changed(DiskSpace(SpaceLevel.AMPLE, 500 * MIB))
    replica.disk_space_changed(DiskSpace(SpaceLevel.LOW, 3 * MIB))
    cluster.advance(500)
    assert cluster.elect() == other


def test_node_with_a_hung_disk_does_not_campaign():
    """When the leader is gone, another follower leads."""
    cluster = Cluster(5)
    hung = cluster.others[0]
    cluster.stuck_disks.add(hung)
    cluster.write()
    cluster.advance(HANGS_AFTER_MS + 100)
    term = cluster.replicas[hung].status().term
    cluster.cut.add(cluster.leader)
    for node in cluster.others:
        cluster.replicas[node].leader_connection_lost(NodeId(cluster.leader))
    cluster.advance(2_000)
    leaders = [node for node in cluster.others if cluster.replicas[node].status().ready]
    assert len(leaders) == 1
    assert leaders[0] != hung
    assert cluster.replicas[hung].status().term == term + 1, "it follows"


def test_hung_disk_is_also_reported_as_full():
    """So the leader sends no entries there, and does not hand over to it."""
    cluster = Cluster()
    hung = cluster.others[0]
    cluster.stuck_disks.add(hung)
    cluster.write()
    cluster.advance(HANGS_AFTER_MS + 100)
    report = [message for message in cluster.sent if isinstance(message, Vitals) and message.sender == hung][-1]
    assert (report.level, report.disk_hangs) == (SpaceLevel.FULL, True)


def test_commands_wait_for_a_shared_storage_that_does_not_answer():
    """A database is unavailable for a minute when it fails over.  Another node could not work either, so the error does not send
    clients there.
    """
    node = Driver(0)
    config = ReplicaConfig(RaftConfig(NodeId(1), reads_rest_on_disk=True), tick_ms=TICK_MS)
    node.replicas = {1: Replica(config, restored(1, 1), rng=random.Random(1), now_ms=0)}
    node.elect()
    session = node.open(1, ttl_ms=3_600_000)
    node.stuck_disks.add(1)
    node.submit(1, 1, 100, call(session, 1, ValueSet("/v", b"x")))
    node.advance(2 * HANGS_AFTER_MS)
    assert node.replicas[1].status().disk_hangs_ms >= HANGS_AFTER_MS
    node.submit(1, 1, 101, call(session, 2, ValueSet("/v", b"y")))
    node.settle()
    assert (1, 100) not in node.answers
    assert (1, 101) not in node.answers
    node.unstick(1)
    node.settle()
    assert type(node.result(1, 100)) is ValueWritten
    assert type(node.result(1, 101)) is ValueWritten
