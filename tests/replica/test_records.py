"""Records of topics between the machine and the disk: stored on every node, and read by the leader."""

import random

import pytest

from coord_core.errors import StorageCorrupt
from coord_core.protocol.messages import Ask, Redirect, Told
from coord_core.protocol.results import Failed
from coord_core.protocol.topics import (
    Retention,
    TopicConfigure,
    TopicCreate,
    TopicDelete,
    TopicFetch,
)
from coord_core.replica import RecordRead, SnapshotInstalled, fetches
from coord_core.replica import record_buffer as bounds
from coord_core.replica.snapshot_transfer import RecordsAsk, RecordsPart
from coord_core.storage.records import StoredRange
from coord_core.types import NodeId, TopicNumber
from tests.replica.with_topics import TopicCluster

FOREVER = Retention(age_ms=None)


@pytest.fixture
def evict_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Evict records from memory as soon as they are stored."""
    monkeypatch.setattr(bounds, "TAIL_RECORDS_MAX", 0)


def test_every_node_stores_published_records_soon_even_without_other_writes() -> None:
    """An idle cluster writes once more, and then nothing."""
    nodes = TopicCluster()
    topic = nodes.publish(5).topic
    nodes.advance(2_000)
    assert [nodes.held(node) for node in nodes.disks] == [{topic: StoredRange(0, 5)}] * 3


def test_recent_records_are_read_without_the_disk() -> None:
    """Most consumers read at the end of a topic, and must not wait for the disk."""
    nodes = TopicCluster()
    nodes.publish(20)
    fetched = nodes.fetch()
    assert [record.offset for record in fetched.records] == list(range(20))
    assert (fetched.next, fetched.earliest, fetched.end) == (20, 0, 20)
    assert fetched.records[3].payload.startswith(b"message ")
    assert nodes.read_from_disk == 0


@pytest.mark.usefixtures("evict_at_once")
def test_older_records_are_read_from_the_disk_in_pages() -> None:
    """Each page has as many records as requested, at least one, and the offset of the next page."""
    nodes = TopicCluster()
    nodes.publish(20)
    nodes.advance(2_000)
    assert nodes.offsets() == list(range(20))
    assert nodes.read_from_disk > 0
    fetched = nodes.fetch(7, records_max=3)
    assert ([record.offset for record in fetched.records], fetched.next) == ([7, 8, 9], 10)
    assert [record.offset for record in nodes.fetch(7, bytes_max=1).records] == [7]


@pytest.mark.usefixtures("evict_at_once")
def test_fetch_that_waits_for_a_hung_disk_is_redirected_to_the_next_leader() -> None:
    """The disk may never respond.  If it does, no client waits for the result any more."""
    nodes = TopicCluster()
    nodes.publish(20)
    nodes.advance(2_000)
    hung = nodes.elect()
    nodes.stuck_disks.add(hung)
    nodes.replicas[hung].request(88, Ask(1, TopicFetch("/t", 0, 10_000, 500_000)))
    nodes.publish()
    assert (88, 1) not in nodes.answers
    nodes.wait(lambda: (88, 1) in nodes.answers, timeout_ms=5_000)
    assert isinstance(nodes.answers[88, 1], Redirect)
    assert nodes.elect() != hung
    assert nodes.offsets() == list(range(21))
    (late,) = nodes.unread
    nodes.replicas[hung].records_read(late, nodes.disks[hung].read_records(late.topic, 0, 100, 100_000))
    assert nodes.turn(hung).replies == []


def test_fetch_is_empty_at_the_end_and_reports_a_missing_topic() -> None:
    """The reader retries later."""
    nodes = TopicCluster()
    nodes.publish(2)
    fetched = nodes.fetch(2)
    assert (fetched.records, fetched.next, fetched.end) == ((), 2, 2)
    assert nodes.fetch(0, path="/none").topic == 0


@pytest.mark.quick(2)
@pytest.mark.usefixtures("evict_at_once")
@pytest.mark.parametrize("moment_ms", [0, 50, 300, 2_000])
def test_all_records_are_there_once_after_all_nodes_lost_power(moment_ms: int) -> None:
    """This covers stored records, and those that were only in the log and are rebuilt from it."""
    nodes = TopicCluster()
    nodes.publish(30)
    nodes.advance(moment_ms)
    for node in list(nodes.disks):
        nodes.crash(node)
    for node in list(nodes.disks):
        nodes.start(node)
    nodes.publish(1)
    assert nodes.offsets() == list(range(31))
    nodes.advance(2_000)
    assert [list(nodes.held(node).values()) for node in nodes.disks] == [[StoredRange(0, 31)]] * 3


@pytest.mark.usefixtures("evict_at_once")
def test_topic_records_survive_log_compaction() -> None:
    """A snapshot compacts the log when they are stored.  A restarted node has them, and continues."""
    nodes = TopicCluster()
    nodes.publish(100)
    nodes.advance(2_000)
    assert all(nodes.replicas[node].status().snapshot_index > 50 for node in nodes.disks)
    for node in list(nodes.disks):
        nodes.crash(node)
        nodes.start(node)
    nodes.publish(3)
    assert nodes.offsets() == list(range(103))


@pytest.mark.usefixtures("evict_at_once")
def test_deleted_topic_leaves_no_rows_even_on_a_node_that_was_down() -> None:
    """Rows are deleted lazily.  A node that stopped before that finds the orphaned rows when it starts."""
    nodes = TopicCluster()
    former = nodes.publish(10).topic
    kept = nodes.publish(10, "/u").topic
    nodes.advance(2_000)
    nodes.crash(3)
    nodes.do(TopicDelete("/t"))
    nodes.publish(60, "/u")
    nodes.advance(2_000)
    nodes.start(3)
    nodes.advance(2_000)
    nodes.publish(1, "/u")
    nodes.advance(2_000)
    for node in nodes.disks:
        assert former not in nodes.held(node)
        assert nodes.held(node)[kept] == StoredRange(0, 71)


def test_records_beyond_retention_are_deleted_from_every_disk() -> None:
    """They cannot be read even before they are deleted."""
    nodes = TopicCluster()
    nodes.do(TopicCreate("/t", Retention(records=10, age_ms=None)))
    topic = nodes.publish(50).topic
    assert nodes.offsets() == list(range(40, 50))
    nodes.advance(2_000)
    assert [nodes.held(node) for node in nodes.disks] == [{topic: StoredRange(40, 50)}] * 3


@pytest.mark.usefixtures("evict_at_once")
@pytest.mark.parametrize("lost", [slice(0, 5), slice(3, 4), slice(0, 10)])
def test_leader_stops_if_topic_records_are_missing_on_its_disk(lost: slice) -> None:
    """It would serve a gap as if nothing had been published there."""
    nodes = TopicCluster()
    nodes.publish(10)
    nodes.advance(2_000)
    for disk in nodes.disks.values():
        for records in disk._records.values():
            del records[lost]
    with pytest.raises(StorageCorrupt, match="are missing on the disk"):
        nodes.fetch(0)


def test_memory_for_published_records_is_bounded() -> None:
    """Stored records are evicted above the limit."""
    nodes = TopicCluster(1)
    nodes.publish(30, size=200_000)
    nodes.publish(30, path="/u", size=200_000)
    tail = nodes.replicas[1]._records
    nodes.advance(2_000)
    assert tail._bytes <= bounds.TAIL_BYTES_MAX
    assert sum(map(len, tail._recent.values())) == len(tail._order)
    assert nodes.offsets() == nodes.offsets(path="/u") == list(range(30))


def test_an_ill_formed_fetch_is_refused() -> None:
    """The machine validates it like any other query."""
    nodes = TopicCluster(1)
    leader = nodes.elect()
    nodes.replicas[leader].request(88, Ask(1, TopicFetch("/t", -7)))
    nodes.settle()
    told = nodes.answers[88, 1]
    assert isinstance(told, Told)
    assert isinstance(told.answer, Failed)


# --- snapshots -------------------------------------------------------------------------------------------------------------------


def parts(nodes: TopicCluster) -> list[RecordsPart]:
    return [message for message in nodes.sent if isinstance(message, RecordsPart)]


def make_node_lag(nodes: TopicCluster, before: int = 0, meanwhile: int = 120) -> TopicNumber:
    """Let node 3 miss so many entries that it needs a snapshot.  It has the first `before` records."""
    nodes.do(TopicCreate("/t", Retention(records=640, age_ms=None)))
    if before:
        nodes.publish(before)
        nodes.advance(2_000)
    nodes.elect()
    if nodes.elect() == 3:
        nodes.replicas[3].transfer_leadership(NodeId(1))
        nodes.wait(lambda: nodes.elect() != 3)
    nodes.crash(3)
    topic = nodes.publish(meanwhile).topic
    nodes.advance(2_000)
    nodes.sent.clear()
    return topic


def catch_up(nodes: TopicCluster) -> None:
    nodes.start(3)
    nodes.wait(nodes.are_in_sync)
    nodes.advance(2_000)
    assert nodes.facts_of(SnapshotInstalled, 3)


def make_leader(nodes: TopicCluster, node: int) -> None:
    """Transfer leadership to a node, so that it serves the reads."""
    nodes.replicas[nodes.elect()].transfer_leadership(NodeId(node))
    nodes.wait(lambda: nodes.elect() == node)


@pytest.mark.usefixtures("evict_at_once")
def test_a_node_that_lacks_everything_gets_all_records_with_the_snapshot() -> None:
    """It serves them when it leads."""
    nodes = TopicCluster()
    topic = make_node_lag(nodes)
    catch_up(nodes)
    assert nodes.held(3)[topic] == StoredRange(0, 120)
    make_leader(nodes, 3)
    assert nodes.offsets() == list(range(120))


@pytest.mark.usefixtures("evict_at_once")
def test_a_node_gets_only_the_records_that_it_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    """A topic may have gigabytes, so they arrive in bounded parts, each after the previous one is on the disk."""
    monkeypatch.setattr(fetches, "FETCH_RECORDS_MAX", 7)
    nodes = TopicCluster()
    topic = make_node_lag(nodes, before=40)
    catch_up(nodes)
    sent = [record.offset for part in parts(nodes) for record in part.records]
    assert sent == list(range(40, 40 + len(sent)))
    assert len(sent) > 50
    assert max(len(part.records) for part in parts(nodes)) == 7
    assert nodes.held(3)[topic] == StoredRange(0, 160)
    make_leader(nodes, 3)
    assert nodes.offsets() == list(range(160))


@pytest.mark.quick(1, more=2)
@pytest.mark.usefixtures("evict_at_once")
@pytest.mark.parametrize("seed", range(6))
def test_record_transfer_tolerates_lost_and_repeated_messages(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower repeats its request when the leader repeats its offer."""
    monkeypatch.setattr(fetches, "FETCH_RECORDS_MAX", 11)
    nodes, draw = TopicCluster(), random.Random(seed)
    topic = make_node_lag(nodes)
    nodes.passes = lambda message: not isinstance(message, RecordsPart | RecordsAsk) or draw.random() < 0.6
    catch_up(nodes)
    assert nodes.held(3)[topic] == StoredRange(0, 120)


@pytest.mark.usefixtures("evict_at_once")
def test_transfer_resumes_after_a_restart_and_with_another_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is on the disk is not sent again: records are the same on every node."""
    monkeypatch.setattr(fetches, "FETCH_RECORDS_MAX", 10)
    nodes = TopicCluster()
    topic = make_node_lag(nodes)
    nodes.passes = lambda message: not isinstance(message, RecordsPart) or message.offset < 50
    nodes.start(3)
    nodes.wait(lambda: topic in nodes.held(3) and nodes.held(3)[topic].end == 50)
    assert not nodes.facts_of(SnapshotInstalled, 3)
    nodes.crash(3)
    former = nodes.elect()
    make_leader(nodes, 3 - former)
    nodes.passes = lambda message: True
    nodes.sent.clear()
    catch_up(nodes)
    sent = [record.offset for part in parts(nodes) for record in part.records]
    assert sent == list(range(50, 50 + len(sent)))
    make_leader(nodes, 3)
    assert nodes.offsets() == list(range(120))


@pytest.mark.usefixtures("evict_at_once")
def test_records_that_retention_deletes_during_a_transfer_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """The snapshot still lists them, but the follower does not need them or wait for them."""
    monkeypatch.setattr(fetches, "FETCH_RECORDS_MAX", 10)
    nodes = TopicCluster()
    topic = make_node_lag(nodes)
    nodes.passes = lambda message: not isinstance(message, RecordsPart) or message.offset < 30
    nodes.start(3)
    nodes.wait(lambda: topic in nodes.held(3) and nodes.held(3)[topic].end == 30)
    nodes.do(TopicConfigure("/t", Retention(records=20, age_ms=None)))
    nodes.passes = lambda message: True
    nodes.wait(nodes.are_in_sync)
    nodes.advance(2_000)
    assert nodes.facts_of(SnapshotInstalled, 3)
    make_leader(nodes, 3)
    assert nodes.fetch().earliest >= 90
    assert nodes.offsets() == nodes.offsets(0) == list(range(nodes.fetch().earliest, 120))


@pytest.mark.usefixtures("evict_at_once")
def test_topic_deleted_during_a_transfer_does_not_block_it() -> None:
    """Its records are not sent, and those that were sent are deleted again."""
    nodes = TopicCluster()
    topic = make_node_lag(nodes)
    nodes.passes = lambda message: not isinstance(message, RecordsPart)
    nodes.start(3)
    nodes.wait(lambda: any(isinstance(message, RecordsAsk) for message in nodes.sent))
    nodes.do(TopicDelete("/t"))
    nodes.passes = lambda message: True
    nodes.wait(nodes.are_in_sync)
    nodes.publish(1, "/u")
    nodes.advance(2_000)
    assert topic not in nodes.held(3)


@pytest.mark.usefixtures("evict_at_once")
def test_nothing_is_removed_from_a_disk_while_a_snapshot_is_sent_from_it() -> None:
    """The snapshot refers to those records."""
    nodes = TopicCluster()
    topic = make_node_lag(nodes)
    nodes.passes = lambda message: not isinstance(message, RecordsPart)
    nodes.start(3)
    nodes.wait(lambda: any(isinstance(message, RecordsAsk) for message in nodes.sent))
    nodes.do(TopicConfigure("/t", Retention(records=20, age_ms=None)))
    nodes.advance(2_000)
    leader = nodes.elect()
    assert nodes.held(leader)[topic].first == 0
    nodes.passes = lambda message: True
    nodes.wait(nodes.are_in_sync)
    nodes.publish(1, "/u")
    nodes.advance(2_000)
    assert nodes.held(leader)[topic].first >= 80


@pytest.mark.usefixtures("evict_at_once")
def test_new_leader_sends_topic_records_to_a_lagging_follower_before_its_first_commit() -> None:
    """It needs this follower to commit anything: each would wait for the other for ever."""
    nodes = TopicCluster()
    topic = make_node_lag(nodes)
    leader = nodes.elect()
    nodes.crash(1)
    nodes.crash(2)
    nodes.advance(500, nodes=(3,))
    nodes.start(leader)
    nodes.start(3)
    nodes.wait(lambda: nodes.replicas[leader].status().ready)
    nodes.advance(2_000)
    assert nodes.held(3)[topic] == StoredRange(0, 120)


@pytest.mark.usefixtures("evict_at_once")
def test_follower_stores_its_applied_records_before_the_transferred_ones() -> None:
    """Otherwise the storage would consider them stored already, and they would be lost."""
    nodes = TopicCluster()
    topic = nodes.publish(10).topic
    nodes.advance(2_000)
    if nodes.elect() == 3:
        make_leader(nodes, 1)
    nodes.publish(5)
    nodes.settle()
    assert nodes.held(3)[topic] == StoredRange(0, 10), "the last five wait for a write"
    nodes.cut.add(3)
    nodes.publish(100)
    nodes.cut.clear()
    nodes.wait(nodes.are_in_sync)
    nodes.advance(2_000)
    assert nodes.facts_of(SnapshotInstalled, 3)
    nodes.crash(3)
    nodes.start(3)
    make_leader(nodes, 3)
    assert nodes.offsets() == list(range(115))


@pytest.mark.usefixtures("evict_at_once")
def test_records_deleted_during_a_read_are_not_reported_as_corruption() -> None:
    """The disk may or may not still have them.  The client retries."""
    nodes = TopicCluster(1)
    nodes.do(TopicCreate("/t", Retention(records=640, age_ms=None)))
    topic = nodes.publish(100).topic
    nodes.advance(2_000)
    replica, found = nodes.replicas[1], list[list[int]]()
    old = nodes.disks[1].read_records(topic, 0, 5, 1_000)
    nodes.do(TopicConfigure("/t", Retention(records=2, age_ms=None)))
    earliest = nodes.fetch().earliest
    assert earliest > 5
    kept = nodes.disks[1].read_records(topic, earliest, 100, 100_000)
    for records in (old, kept):
        replica._fetches._waiting[7] = (lambda records: found.append([record.offset for record in records]), True)
        replica.records_read(RecordRead(7, topic, 0, 5, 1_000), records)
    assert found == [[], list(range(earliest, 100))]


@pytest.mark.usefixtures("evict_at_once")
@pytest.mark.parametrize("gone", [slice(0, 60), slice(0, None)])
def test_restarted_leader_sends_the_records_that_remain_on_its_disk(gone: slice) -> None:
    """Its machine has not reapplied the entry that deleted the rest.  That is no corruption, and the follower applies it too."""
    nodes = TopicCluster()
    make_node_lag(nodes)
    leader = nodes.elect()
    nodes.crash(1)
    nodes.crash(2)
    for node in (1, 2):
        for records in nodes.disks[node]._records.values():
            del records[gone]
        nodes.disks[node]._records = {topic: records for topic, records in nodes.disks[node]._records.items() if records}
    nodes.start(leader)
    nodes.start(3)
    nodes.wait(lambda: nodes.replicas[leader].status().ready)
    assert nodes.facts_of(SnapshotInstalled, 3)
    sent = [record.offset for part in parts(nodes) for record in part.records]
    assert sent == list(range(60, 60 + len(sent)))
