"""A node whose state is wrong keeps its log and its votes, and gets the leader's state."""

import msgspec
import pytest

from coord_core.machine import Machine
from coord_core.protocol.topics import TopicCreate, TopicPublish
from coord_core.raft.refusals import TransferRefused
from coord_core.replica import RoleChanged, SnapshotConfig, SnapshotInstalled, StateReplaced, Vitals
from coord_core.replica.snapshot_transfer import SnapshotOffer
from coord_core.replica.snapshots.healing import PAUSE_MS, PAUSE_MS_MAX, pause_ms
from coord_core.storage.api import WrongState
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.types import LogIndex, NodeId
from tests.replica.healers import COMPARE_INTERVAL, NO_SNAPSHOTS, HealingCluster, assert_equal
from tests.replica.nodes import SMALL_SNAPSHOTS, Nodes


@pytest.fixture(autouse=True)
def _compare_hashes_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_core.replica.replica.COMPARE_EVERY", COMPARE_INTERVAL)


@pytest.mark.parametrize("snapshots", [SMALL_SNAPSHOTS, NO_SNAPSHOTS], ids=["snapshots", "no snapshots"])
def test_diverged_follower_gets_the_leaders_state_and_keeps_its_own_log(snapshots: SnapshotConfig) -> None:
    """Whether or not the leader has a snapshot already; consensus notices nothing."""
    nodes = HealingCluster(3, snapshots)
    leader = nodes.elect()
    wrong = leader % 3 + 1
    nodes.load(30)
    nodes.flip_bit(wrong)
    begin = nodes.disks[wrong].log_index
    nodes.heal(wrong)
    assert nodes.found == [wrong]
    assert not nodes.facts_of(SnapshotInstalled, wrong)
    assert nodes.disks[wrong].log_index >= begin
    assert_equal(nodes)
    # The difference does not return, neither after another restart nor at the next comparisons.
    nodes.crash(wrong)
    nodes.start(wrong)
    nodes.load(5 * COMPARE_INTERVAL)
    assert_equal(nodes)
    assert nodes.found == [wrong]


def test_diverged_leader_is_replaced_and_heals() -> None:
    """Its followers agree with each other, and one of them takes over."""
    nodes = HealingCluster()
    wrong = nodes.elect()
    nodes.load(30)
    nodes.flip_bit(wrong)
    nodes.heal(wrong)
    assert nodes.found == [wrong]
    assert nodes.elect() != wrong
    assert_equal(nodes)


def test_node_that_discarded_its_diverged_state_still_votes_and_acknowledges_entries() -> None:
    """With the third node down, it is part of the majority: commits depend on its disk."""
    nodes = HealingCluster()
    leader = nodes.elect()
    wrong, away = leader % 3 + 1, (leader + 1) % 3 + 1
    nodes.load(30)
    nodes.flip_bit(wrong)
    # Drop the diverged node's requests for a snapshot, so that it gets none.
    nodes.passes = lambda message: not (isinstance(message, Vitals) and message.wants_state > 0)
    nodes.load(2 * COMPARE_INTERVAL)
    nodes.advance(1_000)
    assert nodes.found == [wrong]
    nodes.cut.add(away)
    nodes.load(10)
    status = nodes.replicas[wrong].status()
    assert status.is_loading
    assert status.healing == f"copies the state of n{nodes.elect()}"
    assert nodes.disks[wrong].last_index() == nodes.replicas[leader].status().last_index
    nodes.passes = lambda message: True
    nodes.heal(wrong)
    nodes.cut.discard(away)
    assert_equal(nodes)


def test_diverged_node_that_has_the_longest_log_hands_over_leadership() -> None:
    """It must be elected, because the others would lose what it acknowledged.  But it cannot answer clients."""
    nodes = HealingCluster()
    leader = nodes.elect()
    wrong, behind = leader % 3 + 1, (leader + 1) % 3 + 1
    nodes.load(30)
    nodes.flip_bit(wrong)
    nodes.passes = lambda message: not (isinstance(message, Vitals) and message.wants_state > 0)
    nodes.load(2 * COMPARE_INTERVAL)
    nodes.advance(1_000)
    nodes.cut.add(behind)
    nodes.load(5)
    last = nodes.replicas[leader].status().last_index
    nodes.crash(leader)
    nodes.cut.discard(behind)
    nodes.passes = lambda message: True
    assert nodes.elect() == behind
    nodes.heal(wrong)
    assert nodes.replicas[behind].status().commit_index >= last
    nodes.start(leader)
    assert_equal(nodes)


def test_diverged_snapshot_is_never_sent() -> None:
    """A node without a state may lead while another needs a snapshot.  Both wait for the node that has a state."""
    nodes = HealingCluster()
    leader = nodes.elect()
    wrong, behind = leader % 3 + 1, (leader + 1) % 3 + 1
    nodes.load(10)
    nodes.cut.add(behind)
    nodes.flip_bit(wrong)
    nodes.load(60)
    nodes.crash(leader)
    nodes.disks[wrong].mark_state_wrong("a majority said so before")
    nodes.crash(wrong)
    nodes.start(wrong)
    nodes.cut.discard(behind)
    nodes.wait(lambda: nodes.replicas[wrong].status().role == "leader")
    nodes.advance(5_000)
    assert nodes.replicas[wrong].status().healing == "waits for a leader with a valid state"
    assert not nodes.facts_of(SnapshotInstalled, behind)
    nodes.start(leader)
    nodes.heal(wrong)
    assert_equal(nodes)
    assert not nodes.found


def test_replacement_of_a_diverged_state_resumes_after_crashes() -> None:
    """The node remembers that its state is wrong until another is durable."""
    nodes = HealingCluster(items=3)
    leader = nodes.elect()
    wrong = leader % 3 + 1
    nodes.load(60)
    nodes.flip_bit(wrong)
    while not nodes.found:
        nodes.load(1)
    for steps in range(1, 60):
        for _ in range(steps):
            nodes.turn(wrong)
            nodes.turn(leader)
        if nodes.facts_of(StateReplaced, wrong):
            break
        nodes.crash(wrong)
        nodes.start(wrong)
        assert nodes.replicas[wrong].status().is_loading
        nodes.advance(100)
    nodes.heal(wrong)
    assert_equal(nodes)
    assert nodes.found == [wrong]


def test_records_of_topics_are_fetched_again_after_healing() -> None:
    """The wrong state may have stored other records, or stored them at other offsets."""
    nodes = HealingCluster()
    leader = nodes.elect()
    wrong = leader % 3 + 1
    session = nodes.session(leader)
    topic = nodes.ask(leader, session, TopicCreate("/news")).topic  # type: ignore[attr-defined]
    for number in range(30):
        nodes.ask(leader, session, TopicPublish("/news", b"%d" % number))
    nodes.advance(2_000)
    stored = nodes.disks[wrong]._records[topic]
    assert stored
    stored[:] = [msgspec.structs.replace(record, payload=b"wrong") for record in stored]
    nodes.flip_bit(wrong)
    nodes.heal(wrong)
    nodes.advance(2_000)
    right, healed = (nodes.disks[node].read_records(topic, 0, 100, 1 << 20) for node in (leader, wrong))
    assert [record.payload for record in healed] == [b"%d" % number for number in range(30)] == [record.payload for record in right]


@pytest.mark.more
def test_node_that_diverges_repeatedly_waits_longer_before_each_repair() -> None:
    """The leader should not spend its time on sending its state to this node."""
    assert [pause_ms(times) for times in (1, 2, 3, 4)] == [0, PAUSE_MS, 2 * PAUSE_MS, 4 * PAUSE_MS]
    assert pause_ms(1_000) == PAUSE_MS_MAX
    nodes = HealingCluster()
    leader = nodes.elect()
    wrong = leader % 3 + 1
    nodes.load(30)
    nodes.flip_bit(wrong)
    nodes.heal(wrong)
    nodes.flip_bit(wrong)
    while len(nodes.found) < 2:
        nodes.load(1)
    nodes.advance(PAUSE_MS // 2)
    assert (
        nodes.replicas[wrong].status().healing
        == "asks for the leader's state in 30 s, because its own was wrong 2 times within a day"
    )
    nodes.advance(PAUSE_MS)
    assert not nodes.replicas[wrong].status().healing
    assert_equal(nodes)


def test_leader_takes_only_one_snapshot_to_repair_a_diverged_follower() -> None:
    """The follower repeats its request every second."""
    nodes = HealingCluster(3, NO_SNAPSHOTS)
    leader = nodes.elect()
    wrong = leader % 3 + 1
    nodes.load(30)
    nodes.flip_bit(wrong)
    nodes.heal(wrong)
    nodes.advance(10_000)
    assert nodes.replicas[leader]._snapshots._next_staging == 2
    assert nodes.replicas[leader].status().snapshot_index > LogIndex(1)


def test_flipping_a_bit_changes_the_state_hash() -> None:
    """Otherwise these tests would show nothing: a restart would heal."""
    nodes = Nodes(1)
    nodes.load(10)
    nodes.replicas[1].machine._rolling._adler ^= 1
    wrong = nodes.replicas[1].machine.rolling_hash
    nodes.replicas[1].machine._rolling._adler ^= 1
    assert wrong != nodes.replicas[1].machine.rolling_hash
    assert isinstance(nodes.replicas[1].machine, Machine)


@pytest.mark.parametrize("times", [1, 2], ids=["asks", "pauses"])
def test_leader_never_hands_over_to_a_node_that_discarded_its_diverged_state(times: int) -> None:
    """Neither for lack of disk space, nor at an operator's request: no client would be answered until leadership came back."""
    nodes = HealingCluster()
    leader = nodes.elect()
    wrong = leader % 3 + 1
    nodes.load(30)
    nodes.passes = lambda message: not isinstance(message, SnapshotOffer)
    nodes.disks[wrong]._distrust = WrongState("a majority said so", times)
    nodes.crash(wrong)
    nodes.start(wrong)
    nodes.advance(2_000)
    assert nodes.replicas[wrong].status().healing
    with pytest.raises(TransferRefused, match=f"n{wrong} cannot lead: it has no state yet"):
        nodes.replicas[leader].transfer_leadership(NodeId(wrong))
    for node, replica in nodes.replicas.items():
        replica.disk_space_changed(DiskSpace(SpaceLevel.AMPLE if node == wrong else SpaceLevel.LOW, 1 << 30))
    nodes.advance(20_000)
    assert not [fact for fact in nodes.facts_of(RoleChanged, wrong) if fact.role == "leader"]
