"""A follower catches up over a link of 4 Mbit/s, on which one part of a snapshot takes longer than the election timeout."""

import random
from collections import deque
from dataclasses import replace

import msgspec
import pytest

from coord_core.replica import PeerMessage, SnapshotAck, SnapshotChunk, SnapshotConfig, SnapshotInstalled, SnapshotOffer
from coord_core.replica.snapshot_transfer import RecordsAsk, RecordsPart
from coord_core.server.progress import lag_of
from tests.replica.harness import TICK_MS
from tests.replica.nodes import SMALL_SNAPSHOTS
from tests.replica.with_topics import TopicCluster

#: Snapshots come early.  The sizes and times of a transfer are the defaults.
EARLY_SNAPSHOTS = SnapshotConfig(entries=20, trailing_entries=5)
PARTS = (SnapshotChunk, RecordsPart)
ANSWERS = (SnapshotAck, RecordsAsk)


class FarCluster(TopicCluster):
    """All messages to the follower `far` share one slow link, and arrive in order.  That follower is cut off at first."""

    def __init__(self, snapshots=EARLY_SNAPSHOTS, mbit=4, delay_ms=40):
        super().__init__(3, snapshots)
        self.bytes_per_ms = mbit * 125
        self.delay_ms = delay_ms
        self.busy_until_ms = 0
        self.in_transit = deque()
        self.far = 0
        self.leader = self.elect()
        self.load(1)
        self.far = self.leader % 3 + 1
        self.cut.add(self.far)

    def deliver(self, sender, message):
        if message.to != self.far or self.far in self.cut:
            super().deliver(sender, message)
            return
        self.occupy_link(len(msgspec.msgpack.encode(message)) / self.bytes_per_ms)
        self.in_transit.append((self.busy_until_ms + self.delay_ms, message))

    def occupy_link(self, duration_ms):
        self.busy_until_ms = max(self.busy_until_ms, self.now_ms) + duration_ms

    def settle(self, turns=12):
        while self.in_transit and self.in_transit[0][0] <= self.now_ms:
            _, message = self.in_transit.popleft()
            super().deliver(message.sender, message)
        super().settle(turns)

    def fill(self, kind, size=64_000):
        if kind is SnapshotChunk:
            self.load(100, size=size, paths=100)
        else:
            self.publish(100, size=size)

    def reconnect(self):
        self.sent.clear()
        self.cut.clear()

    def sent_of(self, kind) -> list[PeerMessage]:
        return [message for message in self.sent if isinstance(message, kind)]

    def repeated_parts(self):
        parts = [(part.sha256, part.seq) for part in self.sent_of(SnapshotChunk)]
        parts += [(part.topic, part.offset) for part in self.sent_of(RecordsPart)]
        return len(parts) - len(set(parts))

    def wait_caught_up(self, timeout_ms):
        self.wait(self.are_in_sync, timeout_ms)
        assert self.facts_of(SnapshotInstalled, self.far)
        self.wait(lambda: self.held(self.far) == self.held(self.leader))


@pytest.mark.parametrize("kind", PARTS)
def test_follower_catches_up_and_gets_each_part_once(kind):
    """6.4 MB are 13 s of the link's time."""
    nodes = FarCluster()
    nodes.fill(kind)
    term = nodes.replicas[nodes.leader].status().term
    nodes.reconnect()
    nodes.wait_caught_up(20_000)
    assert nodes.repeated_parts() == 0
    assert nodes.replicas[nodes.leader].status().term == term


@pytest.mark.parametrize("kind", PARTS)
def test_offers_that_pile_up_behind_other_traffic_are_answered_once(kind):
    """Each answer costs the link one or two seconds, during which further offers pile up."""
    nodes = FarCluster()
    nodes.fill(kind)
    nodes.reconnect()
    nodes.wait(lambda: len(nodes.sent_of(kind)) >= 2)
    nodes.occupy_link(8_000)
    nodes.wait_caught_up(35_000)
    assert nodes.repeated_parts() <= EARLY_SNAPSHOTS.window_chunks


@pytest.mark.parametrize("kind", PARTS)
def test_connected_follower_catches_up_after_a_burst_of_writes(kind):
    """The first offers wait behind megabytes of log entries."""
    nodes = FarCluster()
    nodes.reconnect()
    nodes.fill(kind)
    nodes.fill(kind)
    nodes.wait_caught_up(45_000)
    assert nodes.repeated_parts() == 0


@pytest.mark.parametrize("kind", PARTS)
def test_transfer_that_the_leader_starts_again_skips_the_parts_that_have_arrived(kind):
    nodes = FarCluster(replace(EARLY_SNAPSHOTS, give_up_ticks=140))
    nodes.fill(kind)
    nodes.reconnect()
    nodes.wait_caught_up(30_000)
    assert nodes.repeated_parts() <= EARLY_SNAPSHOTS.window_chunks


@pytest.mark.quick(1, more=10)
@pytest.mark.parametrize("seed", range(100))
def test_follower_catches_up_after_random_faults(seed):
    rng = random.Random(seed)
    nodes = FarCluster(mbit=rng.choice((4, 4, 5, 8)), delay_ms=rng.choice((0, 40, 300)))
    for kind in rng.sample(PARTS, rng.randint(1, 2)):
        nodes.fill(kind, size=rng.choice((20_000, 64_000)))
    nodes.reconnect()

    def restart(node):
        nodes.crash(node)
        nodes.start(node)

    faults = (
        nodes.in_transit.clear,
        lambda: nodes.occupy_link(rng.randint(500, 15_000)),
        lambda: restart(nodes.far),
        lambda: restart(nodes.elect()),
    )
    for fault in rng.choices(faults, k=3):
        nodes.advance(rng.randint(0, 4_000))
        fault()
    nodes.wait(lambda: nodes.busy_until_ms < nodes.now_ms + 3_000)
    nodes.wait_caught_up(60_000)


def test_follower_with_a_wrong_state_gets_the_leaders():
    """It receives the log meanwhile, and Raft knows nothing of the transfer."""
    nodes = FarCluster()
    nodes.fill(SnapshotChunk)
    nodes.reconnect()
    nodes.wait_caught_up(20_000)
    nodes.disks[nodes.far].mark_state_wrong("it differs")
    nodes.crash(nodes.far)
    nodes.start(nodes.far)
    assert nodes.replicas[nodes.far].status().healing
    nodes.wait(lambda: not nodes.replicas[nodes.far].status().healing, 20_000)
    nodes.wait(nodes.are_in_sync)


def test_restarted_follower_reports_that_it_copies_the_state():
    """It learns the leader's commit index only after the transfer, which can take minutes."""
    nodes = FarCluster(SMALL_SNAPSHOTS)
    nodes.crash(nodes.far)
    nodes.load(100)
    nodes.replicas[nodes.leader].unreachable(nodes.far)
    nodes.start(nodes.far)
    nodes.reconnect()
    nodes.wait(lambda: nodes.sent_of(SnapshotChunk))
    assert lag_of(nodes.replicas[nodes.far].status()) == "copies the leader's state"


def lose_leader_during_transfer(kind):
    """Return a cluster whose follower has forgotten its leader while it waits for a part, and that part."""
    nodes = FarCluster(SMALL_SNAPSHOTS)
    nodes.fill(kind, size=10)
    nodes.passes = lambda message: not isinstance(message, kind)
    nodes.reconnect()
    nodes.wait(lambda: nodes.sent_of(kind))
    part = nodes.sent_of(kind)[0]
    nodes.cut.add(nodes.far)
    nodes.wait(lambda: nodes.replicas[nodes.far].status().leader is None)
    nodes.sent.clear()
    return nodes, part


@pytest.mark.parametrize("kind", PARTS)
def test_follower_without_a_leader_accepts_only_parts_of_its_transfer_and_answers_their_sender(kind):
    nodes, part = lose_leader_during_transfer(kind)
    [third] = set(nodes.replicas) - {nodes.leader, nodes.far}
    for change in ({"term": part.term - 1}, {"term": part.term + 1}, {"sha256": bytes(32)}, {"sender": third}):
        nodes.replicas[nodes.far].receive(msgspec.structs.replace(part, **change))
        nodes.settle()
        assert nodes.sent_of(ANSWERS) == [], change
    nodes.replicas[nodes.far].receive(part)
    nodes.settle()
    assert [(answer.to, answer.term) for answer in nodes.sent_of(ANSWERS)] == [(nodes.leader, part.term)]


@pytest.mark.parametrize("kind", PARTS)
def test_follower_refuses_the_parts_of_an_earlier_leader(kind):
    nodes, part = lose_leader_during_transfer(kind)
    nodes.passes = lambda message: not isinstance(message, (SnapshotOffer, *PARTS))
    nodes.crash(nodes.leader)
    nodes.reconnect()
    nodes.wait(lambda: nodes.replicas[nodes.far].status().term > part.term)
    assert nodes.replicas[nodes.far].status().is_copying
    nodes.replicas[nodes.far].receive(part)
    nodes.settle()
    assert nodes.sent_of(ANSWERS) == []


def test_follower_drops_a_transfer_after_ten_seconds_of_silence():
    nodes, part = lose_leader_during_transfer(SnapshotChunk)
    nodes.replicas[nodes.far].receive(part)
    nodes.advance(10_000 - TICK_MS)
    assert nodes.replicas[nodes.far].status().is_copying
    nodes.advance(TICK_MS)
    assert not nodes.replicas[nodes.far].status().is_copying
