"""On low disks, a leader accepts the commands with which an operator frees space, within an allowance."""

from dataclasses import replace
from itertools import count

import pytest

from coord_core.machine import VERSION_MAX
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.parking import PieceName, Purge
from coord_core.protocol.results import Failed
from coord_core.protocol.topics import Retention, TopicConfigure, TopicCreate, TopicDelete, TopicGroupDelete, TopicPublish
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.replica.health.cleanup_commands import ALLOWANCE_BYTES_MIN, COMMAND_BYTES_MAX, WRITES_PER_PIECE
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from tests.replica.harness import OWNER, Driver, call

MIB = 1024 * 1024
AMPLE, LOW, FULL = DiskSpace(SpaceLevel.AMPLE, 500 * MIB), DiskSpace(SpaceLevel.LOW, 3 * MIB), DiskSpace(SpaceLevel.FULL, 0)
RETENTION = Retention(1024 * MIB, None, 60_000)
PURGE = Purge("/lot", (PieceName("key", "id", 1),))


class Cluster:
    """Three nodes with a topic, whose disks have become low."""

    def __init__(self, space=LOW, messages=0):
        self.driver = Driver(3, version=VERSION_MAX)
        self.leader = self.driver.elect()
        self.followers = [node for node in self.driver.replicas if node != self.leader]
        self.session = self.driver.open(self.leader, ttl_ms=600_000)
        self._numbers = count(1)
        for operation in [TopicCreate("/t", RETENTION), *[TopicPublish("/t", bytes(50_000))] * messages]:
            assert self.accepts(operation)
        self.measure(space, *self.followers)
        self.measure(space, self.leader)

    def measure(self, space, *nodes):
        for node in nodes:
            self.driver.replicas[node].disk_space_changed(space)
        self.driver.settle()

    def accepts(self, operation):
        number = next(self._numbers)
        self.driver.submit(self.leader, 1, 10 + number, call(self.session, number, operation, low_water=number - 1))
        self.driver.settle()
        self.result = self.driver.result(1, 10 + number)
        assert self.result is not None
        return not (isinstance(self.result, Failed) and self.result.code == "DiskFull")


@pytest.mark.parametrize(
    "operation",
    [
        TopicDelete("/t"),
        TopicGroupDelete("/t", "group"),
        TopicCreate("/t", RETENTION),
        TopicConfigure("/t", Retention(MIB)),
        TopicConfigure("/t", Retention(records=5)),
        TopicConfigure("/t", Retention(age_ms=1_000)),
        ValueDelete("/v"),
        PURGE,
    ],
    ids=str,
)
def test_new_session_can_free_space_until_a_majority_is_full(operation):
    cluster = Cluster()
    cluster.session = cluster.driver.open(cluster.leader, connection=2)
    assert cluster.accepts(operation)
    cluster.measure(FULL, *cluster.followers)
    assert not cluster.accepts(operation)
    assert "delete a topic" not in cluster.result.message


def test_commands_that_free_nothing_are_refused_with_advice():
    cluster = Cluster()
    for operation in (
        TopicCreate("/new", RETENTION),
        TopicConfigure("/t", Retention(2048 * MIB, None, 60_000)),
        TopicConfigure("/t", Retention(age_ms=None)),
        TopicDelete("/" * COMMAND_BYTES_MAX),
        TopicPublish("/t", b""),
        LockAcquire("/l", 0, OWNER),
        ValueSet("/v", b""),
    ):
        assert not cluster.accepts(operation)
        assert "delete a topic" in cluster.result.message


def test_deletions_end_with_their_allowance_and_releases_go_on():
    cluster = Cluster(replace(LOW, free_bytes=0))
    accepted = sum(cluster.accepts(ValueDelete("/" * 10_000)) for _ in range(40))
    assert accepted == pytest.approx(ALLOWANCE_BYTES_MIN / 10_000, abs=1)
    assert "restart the leader" in cluster.result.message
    assert cluster.accepts(LockRelease("/l", 1))


def test_purge_allows_a_few_writes_of_its_process_also_at_the_next_leader():
    cluster = Cluster()
    assert cluster.accepts(PURGE)
    cluster.leader = cluster.followers[0]
    cluster.measure(AMPLE, cluster.leader)
    cluster.driver.advance(500)
    assert sum(cluster.accepts(ValueSet("/v", b"")) for _ in range(20)) == WRITES_PER_PIECE
    assert cluster.accepts(PURGE)
    cluster.session = cluster.driver.open(cluster.leader, connection=2)
    assert not cluster.accepts(ValueSet("/v", b""))


@pytest.mark.parametrize(("retention", "kept"), [(Retention(160_000), 3), (Retention(records=2), 2), (Retention(1), 1)], ids=str)
def test_lower_retention_frees_a_topic_that_has_one_large_segment(retention, kept):
    cluster = Cluster(messages=30)
    assert cluster.accepts(TopicConfigure("/t", retention))
    assert cluster.driver.replicas[cluster.leader].machine.topics.bytes_of("/t") // 50_000 == kept
