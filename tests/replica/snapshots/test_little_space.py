"""When a node with little disk space takes a snapshot, and when it accepts the leader's."""

from dataclasses import replace

import pytest

from coord_core.protocol.topics import Retention, TopicCreate, TopicDelete, TopicPublish
from coord_core.replica import SnapshotChunk, SnapshotConfig, SnapshotOffer, SnapshotTaken
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from tests.replica.nodes import Nodes

MIB = 1024 * 1024


@pytest.mark.parametrize(
    ("space", "is_taken"),
    [
        pytest.param(DiskSpace(SpaceLevel.AMPLE, 5 * MIB, 2 * MIB, low_bytes=MIB), True, id="soon-too-large"),
        pytest.param(DiskSpace(SpaceLevel.AMPLE, 12 * MIB, 2 * MIB, low_bytes=MIB), False, id="much-room"),
        pytest.param(DiskSpace(SpaceLevel.AMPLE, 12 * MIB, 2 * MIB, low_bytes=MIB, warns=True), True, id="warning"),
        pytest.param(DiskSpace(SpaceLevel.AMPLE, 12 * MIB, 2 * MIB, "Compact", warns=True), False, id="warning-of-etcd"),
    ],
)
def test_log_of_overwritten_values_is_freed_while_a_snapshot_still_fits(space, is_taken):
    nodes = Nodes(1, SnapshotConfig())
    nodes.load(50, size=100_000, paths=20)
    nodes.replicas[1].disk_space_changed(space)
    nodes.advance(500)
    assert bool(nodes.facts_of(SnapshotTaken)) == is_taken


def low_follower(free_bytes):
    """Return a cluster with a topic, its leader, and a follower that needs a snapshot of about 1 MB."""
    nodes = Nodes(3, SnapshotConfig(entries=20, trailing_entries=5, chunk_bytes=100_000))
    leader = nodes.elect()
    follower = leader % 3 + 1
    nodes.cut.add(follower)
    for operation in (TopicCreate("/t", Retention()), TopicPublish("/t", b"a")):
        nodes.ask(leader, nodes.session(leader), operation)
    nodes.load(30, size=100_000)
    nodes.replicas[follower].disk_space_changed(DiskSpace(SpaceLevel.LOW, free_bytes, low_bytes=4 * MIB))
    nodes.passes = lambda message: not isinstance(message, SnapshotChunk)
    nodes.cut.clear()
    nodes.wait(lambda: any(isinstance(message, SnapshotOffer) for message in nodes.sent))
    return nodes, leader, follower


def test_low_follower_accepts_a_snapshot_that_fits_once_and_resumes_it_with_less_space():
    nodes, _, follower = low_follower(5 * MIB // 2)
    nodes.replicas[follower].disk_space_changed(DiskSpace(SpaceLevel.LOW, 3 * MIB // 2, low_bytes=4 * MIB))
    nodes.passes = lambda message: True
    nodes.wait(nodes.are_in_sync, 5_000)


def test_refused_offer_does_not_keep_a_deleted_topic_on_the_leaders_disk():
    nodes, leader, follower = low_follower(3 * MIB // 2)
    nodes.passes = lambda message: True
    ((topic, _, _),) = nodes.replicas[leader].machine.logs.ranges()
    assert nodes.disks[leader].read_records(topic, 0, 1, MIB)
    space = DiskSpace(SpaceLevel.AMPLE, 500 * MIB)
    nodes.replicas[leader].disk_space_changed(replace(space, warns=True))
    nodes.ask(leader, nodes.session(leader), TopicDelete("/t"))
    nodes.wait(lambda: not nodes.disks[leader].read_records(topic, 0, 1, MIB), 5_000)
    assert not nodes.are_in_sync()
    nodes.replicas[follower].disk_space_changed(space)
    nodes.wait(nodes.are_in_sync)
