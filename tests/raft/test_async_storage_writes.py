"""Several writes in flight (`etcd_modes.py`): when messages are sent, when entries count, and what an acknowledgement means."""

from typing import Any

import pytest

from coord_core.raft import etcd_modes
from coord_core.raft.messages import (
    Append,
    AppendReply,
    Configuration,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    SnapshotMetadata,
    VoteReply,
    VoteRequest,
)
from coord_core.raft.outbox import Persist, PersistAck
from coord_core.raft.state import RaftRole
from coord_core.types import LogIndex, NodeId, Term
from tests.raft.chaos import Chaos
from tests.raft.cluster import Cluster
from tests.raft.scenarios import accepted, append
from tests.raft.threads import ThreadedCluster

PLAIN_RAFT: dict[str, Any] = {"pre_vote": False, "check_quorum": False}


def queued_writes(cluster: ThreadedCluster, node: int) -> list[Persist]:
    """Return the writes queued for the node's append thread since the last call, without carrying them out."""
    before = len(cluster.appending[node])
    cluster.pump(node)
    return list(cluster.appending[node])[before:]


def indexes(persist: Persist) -> list[int]:
    return [entry.index for entry in persist.entries]


def test_next_write_starts_before_the_previous_one_is_durable():
    """Each has its own entries, and its own replies to send when it is durable."""
    cluster = ThreadedCluster()
    cluster[2].step(append(2, 1, (1, 1), (1,)))
    cluster[2].step(append(2, 1, (2, 1), (1,)))
    (first,) = queued_writes(cluster, 2)
    cluster[2].step(append(2, 1, (3, 1), (1,)))
    (second,) = queued_writes(cluster, 2)
    assert (indexes(first), first.replies) == ([2, 3], (accepted(2, 1, 2), accepted(2, 1, 3)))
    assert (indexes(second), second.replies) == ([4], (accepted(2, 1, 4),))
    assert (first.hard_state, second.hard_state) == (HardState(Term(1), NodeId(0), LogIndex(1)), None)


def test_without_async_writes_only_one_write_is_outstanding():
    """Group commit: entries that arrive meanwhile go into the next transaction, and replies are sent through `ready`."""
    cluster = Cluster()
    cluster.slow_disks = {2}
    cluster[2].step(append(2, 1, (1, 1), (1,)))
    (ready,) = cluster.pump(2)
    assert ready.persist is not None
    assert ready.persist.replies == ()
    cluster[2].step(append(2, 1, (2, 1), (1,)))
    assert cluster.pump(2) == []


def test_only_votes_and_acknowledgements_wait_for_the_disk():
    """A heartbeat reply promises nothing, so it is sent in a term that is not durable.  So are a candidate's vote requests."""
    cluster = ThreadedCluster(**PLAIN_RAFT)
    cluster[2].step(Heartbeat(sender=NodeId(1), to=NodeId(2), term=Term(3), commit=LogIndex(1)))
    cluster[3].campaign()
    (written,) = queued_writes(cluster, 2)
    (voted,) = queued_writes(cluster, 3)
    assert [type(m) for m in cluster.network] == [HeartbeatReply, VoteRequest, VoteRequest]
    assert (written.hard_state, written.replies) == (HardState(Term(3), NodeId(0), LogIndex(1)), ())
    assert voted.hard_state == HardState(Term(1), NodeId(3), LogIndex(1))
    assert [(type(m), m.to) for m in voted.replies] == [(VoteReply, 3)]


def test_own_vote_counts_when_the_append_thread_returns_it():
    """A single voter leads only after its vote is durable and acknowledged."""
    cluster = ThreadedCluster(1, **PLAIN_RAFT)
    cluster[1].campaign()
    cluster.pump(1)
    assert cluster.sync(1)
    assert cluster[1].role is RaftRole.CANDIDATE
    cluster.deliver(1)
    assert cluster.role(1) is RaftRole.LEADER


def test_leader_counts_itself_for_a_commit_only_when_its_own_write_is_acknowledged():
    """With a quorum of two of three, one follower's acknowledgement alone commits nothing."""
    cluster = ThreadedCluster()
    leader = cluster.elect(1)
    before = leader.commit_index
    index = cluster.propose(1, b"a")
    queued_writes(cluster, 1)
    leader.step(accepted(2, 1, index))
    assert leader.commit_index == before
    cluster.lose()
    cluster.sync(1)
    assert leader.commit_index == before
    cluster.deliver(1)
    assert leader.commit_index == index


def test_leaders_own_acknowledgement_from_a_past_term_is_ignored():
    """It describes the disk at that time.  Another leader may have replaced the entries since."""
    cluster = ThreadedCluster(**PLAIN_RAFT)
    leader = cluster.elect(1)
    index = cluster.propose(1, b"a")
    (write,) = queued_writes(cluster, 1)
    assert [(m.to, m.index) for m in write.replies if isinstance(m, AppendReply)] == [(1, index)]
    leader.step(append(1, 5, (2, 1), (5,), sender=3))
    (replaced,) = queued_writes(cluster, 1)
    leader.step(write.replies[0])
    assert leader.dropped_messages[0] == 0
    assert (leader.role, leader.commit_index) == (RaftRole.FOLLOWER, 2)
    assert [(e.index, e.term) for e in replaced.entries] == [(3, 5)]


def test_new_commit_index_is_written_even_if_nothing_else_changed():
    """This matches etcd/raft.  Without the option, it is written with the next write."""
    cluster = ThreadedCluster()
    cluster[2].step(append(2, 1, (1, 1), (1,)))
    queued_writes(cluster, 2)
    cluster[2].step(append(2, 1, (2, 1), (), commit=2))
    (write,) = queued_writes(cluster, 2)
    assert (write.entries, write.hard_state) == ((), HardState(Term(1), NodeId(0), LogIndex(2)))


def test_committed_entries_are_returned_only_when_they_are_on_this_nodes_disk():
    """The apply thread may read them from there."""
    cluster = ThreadedCluster()
    cluster[2].step(append(2, 1, (1, 1), (1,), commit=2))
    cluster.pump(2)
    assert (cluster[2].commit_index, len(cluster.applying[2])) == (2, 0)
    cluster.sync(2)
    cluster.pump(2)
    assert [[entry.index for entry in portion] for portion in cluster.applying[2]] == [[2]]


@pytest.mark.parametrize(("bound", "expected"), [(1, [[2], [3], [4]]), (80, [[2, 3], [4]]), (10_000, [[2, 3, 4]])])
def test_unapplied_entries_stay_within_the_limit(bound: int, expected: list[list[int]]):
    """The next batch waits for the apply thread, whose queue would otherwise be unbounded."""
    cluster = ThreadedCluster(max_committed_bytes=bound)
    cluster[2].step(append(2, 1, (1, 1), (1, 1, 1), commit=4))
    cluster.pump(2)
    cluster.sync(2)
    for portion in expected:
        cluster.pump(2)
        assert [[entry.index for entry in held] for held in cluster.applying[2]] == [portion]
        cluster.apply(2)
    assert cluster[2].applied_index == 4


def test_write_acknowledgement_from_a_past_term_is_ignored():
    """The ABA problem: the same index may be on its way to the disk a second time, so only this term's acknowledgement counts."""
    cluster = ThreadedCluster()
    cluster[2].step(append(2, 1, (1, 1), (1,)))
    (first,) = queued_writes(cluster, 2)
    cluster[2].step(Heartbeat(sender=NodeId(3), to=NodeId(2), term=Term(2), commit=LogIndex(1)))
    (second,) = queued_writes(cluster, 2)
    assert (second.entries, second.ack.last_index, second.ack.last_term) == ((), 2, 1)
    cluster.sync(2)
    assert cluster[2].durable_index == 1
    cluster.sync(2)
    assert cluster[2].durable_index == 2
    assert first.ack.number < second.ack.number


def test_write_acknowledgement_does_not_make_a_replaced_entry_durable():
    """It is from this term, but for another entry: the replacement is still being written."""
    cluster = ThreadedCluster()
    cluster[2].step(append(2, 1, (1, 1), (1,)))
    queued_writes(cluster, 2)
    cluster[2].step(Heartbeat(sender=NodeId(3), to=NodeId(2), term=Term(2), commit=LogIndex(1)))
    queued_writes(cluster, 2)
    cluster[2].step(append(2, 2, (1, 1), (2,), sender=3))
    (third,) = queued_writes(cluster, 2)
    cluster.sync(2)
    cluster.sync(2)
    assert cluster[2].durable_index == 1
    cluster.sync(2)
    assert cluster[2].durable_index == 2
    assert (indexes(third), cluster.servers[2].disk.entries[-1].term) == ([2], 2)


def test_acknowledgement_of_an_unknown_write_is_ignored():
    """A repeated acknowledgement changes nothing either."""
    cluster = ThreadedCluster()
    cluster[2].step(append(2, 1, (1, 1), (1,)))
    (write,) = queued_writes(cluster, 2)
    cluster[2].persisted(PersistAck(Term(1), LogIndex(2), Term(1), 7))
    assert cluster[2].durable_index == 1
    cluster[2].persisted(write.ack)
    cluster[2].persisted(write.ack)
    assert cluster[2].durable_index == 2


def test_writes_in_flight_are_bounded_and_waiting_entries_go_into_the_next_write(monkeypatch: pytest.MonkeyPatch):
    """A disk that hangs must not fill the memory with transactions."""
    monkeypatch.setattr(etcd_modes, "MAX_UNDER_WAY", 2)
    cluster = ThreadedCluster()
    for index in range(1, 5):
        cluster[2].step(append(2, 1, (index, 1), (1,)))
        cluster.pump(2)
    assert [indexes(persist) for persist in cluster.appending[2]] == [[2], [3]]
    cluster.sync(2)
    assert [indexes(persist) for persist in queued_writes(cluster, 2)] == [[4, 5]]


def snapshot(index: int, term: int = 1) -> InstallSnapshot:
    metadata = SnapshotMetadata(LogIndex(index), Term(1), Configuration(voters=(NodeId(1), NodeId(2), NodeId(3))))
    return InstallSnapshot(sender=NodeId(1), to=NodeId(2), term=Term(term), metadata=metadata)


def test_acknowledgement_of_a_snapshot_write_survives_a_term_change():
    """It is committed, so it stays valid if the term ends meanwhile."""
    cluster = ThreadedCluster()
    cluster[2].step(snapshot(9))
    cluster[2].step(append(2, 1, (9, 1), (1,), commit=10))
    (write,) = queued_writes(cluster, 2)
    assert (write.snapshot, indexes(write)) == (snapshot(9).metadata, [10])
    assert [m.index for m in write.replies if isinstance(m, AppendReply)] == [9, 10]
    cluster[2].step(Heartbeat(sender=NodeId(3), to=NodeId(2), term=Term(2), commit=LogIndex(9)))
    (later,) = queued_writes(cluster, 2)
    assert later.snapshot is None
    cluster.sync(2)
    assert (cluster[2].installing, cluster[2].applied_index, cluster[2].durable_index) == (None, 9, 9)
    cluster.sync(2)
    assert cluster[2].durable_index == 10


def test_second_snapshot_is_written_while_the_first_write_is_outstanding():
    """The acknowledgement of the first does not cover the second."""
    cluster = ThreadedCluster()
    cluster[2].step(snapshot(9))
    queued_writes(cluster, 2)
    cluster[2].step(snapshot(20))
    (second,) = queued_writes(cluster, 2)
    assert second.snapshot is not None
    assert second.snapshot.index == 20
    cluster.servers[2].node.persisted(cluster.appending[2].popleft().ack)
    assert cluster[2].installing is not None
    cluster.sync(2)
    assert cluster[2].installing is None


def test_own_pre_vote_is_queued_as_an_empty_write():
    """It changes neither term nor vote, but still goes through the write queue."""
    cluster = ThreadedCluster()
    cluster.elect(1)
    cluster[2].campaign()
    (write,) = queued_writes(cluster, 2)
    assert (write.entries, write.hard_state, write.ack.last_index) == ((), None, 0)
    assert [(type(m), m.to, m.term) for m in write.replies] == [(VoteReply, 2, 2)]


def test_message_from_the_node_itself_is_dropped_without_async_writes():
    """Without the option a node's own votes and entries never come in from outside."""
    cluster = Cluster()
    cluster.elect(1)
    cluster[1].step(accepted(1, 1, 2))
    assert cluster[1].dropped_messages[0] == 1
    threaded = ThreadedCluster()
    threaded.elect(1)
    threaded[1].step(append(1, 1, (2, 1), (1,), sender=1))
    assert threaded[1].dropped_messages[0] == 1


class ThreadedChaos(Chaos):
    """The same random schedules, with append and apply threads."""

    def __init__(self, seed: int, size: int) -> None:
        super().__init__(seed, size)
        self.threads = ThreadedCluster(size, seed=seed, max_append_bytes=200, max_inflight_appends=4, max_committed_bytes=150)
        self.cluster = self.threads
        self.actions.append((self.apply, 25))

    def apply(self) -> None:
        for node in self.cluster.servers:
            if self.rng.random() < 0.5:
                self.threads.apply(node)

    def lose(self) -> None:
        message = self.take()
        if message is not None and message.sender == message.to:
            self.cluster.network.insert(0, message)

    def restart(self) -> None:
        self.threads.crash_in_mid_write(self.node(), self.rng)

    def heal(self) -> None:
        self.cluster.settle()
        super().heal()


@pytest.mark.quick(2, more=6)
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("seed", range(8))
def test_no_schedule_with_storage_threads_violates_raft_guarantees(seed: int, size: int):
    """Figure 3, and liveness once the network and the threads work."""
    chaos = ThreadedChaos(seed, size)
    chaos.run()
    chaos.heal()


@pytest.mark.more
def test_schedules_with_storage_threads_cover_the_rare_cases():
    """Writes that queue up, entries that are replaced, snapshots that are installed."""
    elections = installed = replaced = 0
    for seed in range(5):
        chaos = ThreadedChaos(seed, 3)
        chaos.run()
        elections += len(chaos.cluster.leaders)
        for server in chaos.cluster.servers.values():
            installed += server.disk.snapshot.index > chaos.cluster.start.index
            replaced += server.disk.replaced
    assert elections > 12
    assert replaced > 3
    assert installed > 1


def test_append_is_sent_before_the_leaders_own_write_is_durable():
    """The leader writes to its disk in parallel with sending (dissertation, 10.2.1), with or without the option."""
    cluster = ThreadedCluster()
    cluster.elect(1)
    cluster.propose(1, b"a")
    queued_writes(cluster, 1)
    assert [m.to for m in cluster.network if isinstance(m, Append)] == [2, 3]
