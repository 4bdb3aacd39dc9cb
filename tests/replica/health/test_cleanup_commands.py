"""On low disks, a leader accepts the commands with which an operator frees space, within an allowance."""

from dataclasses import replace
from itertools import count

import pytest

from coord_core.access import FULL_RIGHTS, Rights, Role
from coord_core.machine import VERSION_MAX
from coord_core.protocol.commands import OpenSession
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.messages import Submit
from coord_core.protocol.parking import PieceName, Purge
from coord_core.protocol.pending import CALLS_MAX, TEXT_BYTES_MAX, DeleteCall, RevokeCalls
from coord_core.protocol.results import Failed, SessionOpened
from coord_core.protocol.topics import Retention, TopicConfigure, TopicCreate, TopicDelete, TopicGroupDelete, TopicPublish
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.replica.health.cleanup_commands import ALLOWANCE_BYTES_MIN, COMMAND_BYTES_MAX, WRITES_PER_PIECE
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.wire.codec import encode_command
from tests.replica.harness import OWNER, Driver, call
from tests.replica.nodes import Nodes

MIB = 1024 * 1024
AMPLE, LOW, FULL = DiskSpace(SpaceLevel.AMPLE, 500 * MIB), DiskSpace(SpaceLevel.LOW, 3 * MIB), DiskSpace(SpaceLevel.FULL, 0)
RETENTION = Retention(1024 * MIB, None, 60_000)
LARGE_DELETE = ValueDelete("/" + "v" * 10_000)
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

    def accepts(self, operation, rights=FULL_RIGHTS):
        number = next(self._numbers)
        command = call(self.session, number, operation, low_water=number - 1)
        self.driver.replicas[self.leader].request(1, Submit(10 + number, encode_command(command)), rights)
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
        TopicConfigure("/t", Retention(MIB), ("bytes",)),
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


def test_new_session_can_delete_and_revoke_pending_calls():
    cluster = Cluster()
    cluster.session = cluster.driver.open(cluster.leader, connection=2)
    assert cluster.accepts(DeleteCall("/key", "id"))
    assert cluster.accepts(RevokeCalls("/outbox", ("t" * TEXT_BYTES_MAX,) * CALLS_MAX))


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


@pytest.mark.parametrize("operation", [TopicDelete("/t"), TopicConfigure("/t", Retention(MIB))], ids=str)
def test_existing_topic_can_be_freed_after_the_allowance(operation):
    cluster = Cluster(replace(LOW, free_bytes=0))
    assert not all(cluster.accepts(LARGE_DELETE) for _ in range(40))
    assert cluster.accepts(operation)
    assert not cluster.accepts(operation), "it frees nothing more"


@pytest.mark.parametrize("role", [Role.USE, Role.OPERATE, Role.ADMIN])
def test_last_part_of_the_allowance_is_kept_for_operators(role):
    cluster = Cluster(replace(LOW, free_bytes=0))
    assert not all(cluster.accepts(LARGE_DELETE, Rights("shop", Role.USE)) for _ in range(40))
    cluster.driver.replicas[cluster.leader].request(2, Submit(1, encode_command(OpenSession(1_000, OWNER))), Rights("anna", role))
    cluster.driver.settle()
    assert isinstance(cluster.driver.result(2, 1), SessionOpened) == (role is not Role.USE)


def test_storage_with_its_own_advice_does_not_advise_deletions():
    cluster = Cluster(replace(LOW, advice="Compact the etcd"))
    assert not cluster.accepts(ValueSet("/v", b""))
    assert "Compact the etcd" in cluster.result.message
    assert "delete a topic" not in cluster.result.message


def test_leaders_snapshot_does_not_renew_the_allowance_of_low_followers():
    nodes = Nodes()
    leader = nodes.elect()
    session = nodes.session(leader)
    nodes.load(5)  # so that the snapshot comes in the middle of the allowance
    for follower in nodes.replicas.keys() - {leader}:
        nodes.replicas[follower].disk_space_changed(replace(LOW, free_bytes=0))
    nodes.settle()
    results = [nodes.ask(leader, session, LARGE_DELETE) for _ in range(40)]
    assert nodes.replicas[leader].status().first_index > 10
    assert {result.code for result in results[27:]} == {"DiskFull"}


def test_allowance_returns_only_with_the_space_that_it_took():
    cluster = Cluster(replace(LOW, free_bytes=600_000))
    assert not all(cluster.accepts(LARGE_DELETE) for _ in range(40))
    for free_bytes, is_accepted in ((0, False), (300_000, False), (590_000, True)):
        cluster.measure(replace(LOW, free_bytes=free_bytes), cluster.leader)
        assert cluster.accepts(LARGE_DELETE) == is_accepted
