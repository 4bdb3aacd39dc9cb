"""Streams: subscribers get the changes of a resource in order and without gaps."""

import msgspec
import pytest

from coord_core.machine import Machine
from coord_core.machine.base import bounds
from coord_core.machine.base import streams as streams_module
from coord_core.machine.base.streams import CurrentState, RecordBatch
from coord_core.protocol.base import VALUE_BYTES_MAX
from coord_core.protocol.elections import ElectionInfo, ElectionState, LeaderElected, LeaderGone
from coord_core.protocol.groups import GroupInfo, GroupState, MemberJoined, MemberLeft
from coord_core.protocol.locks import LockChanged, LockRelease
from coord_core.protocol.operations import Cancel
from coord_core.protocol.results import Done
from coord_core.protocol.streams import Subscribe, Unsubscribe
from coord_core.protocol.values import ValueChanged, ValueSet, ValueState
from coord_core.types import FencingToken, LogIndex, RequestNumber
from tests.machine.driver import Log, Process, changes, code
from tests.machine.snapshotting import restored, written
from tests.machine.traffic import StreamTraffic


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def watcher(log: Log) -> Process:
    return log.open()


@pytest.fixture
def writer(log: Log) -> Process:
    return log.open()


def test_changes_without_subscribers_are_not_stored(log: Log, writer: Process) -> None:
    """A million locks and values cost no records.  Only watched resources do."""
    writer.set("/v", b"one")
    assert log.machine.streams.records() == []


def test_record_has_its_log_index_and_the_previous_revision(log: Log, watcher: Process, writer: Process) -> None:
    """So a reader can verify that no record is missing in between."""
    begun = watcher.subscribe("value", "/v")
    writer.set("/v", b"one")
    first = log.index
    writer.set("/other", b"")
    writer.delete("/v")
    assert log.read("value", "/v", begun) == [
        (first, begun, (ValueChanged(first, b"one"),)),
        (log.index, first, (ValueChanged(0, b""),)),
    ]
    assert log.read("value", "/v", first) == [(log.index, first, (ValueChanged(0, b""),))]


def test_effects_of_an_entry_are_not_changed_by_the_next(watcher: Process, writer: Process) -> None:
    """A caller that keeps the effects of an entry must not find those of a later entry in them."""
    watcher.subscribe("value", "/v")
    before = writer.call(ValueSet("/w", b""))
    after = writer.call(ValueSet("/v", b""))
    assert (list(before.emitted), list(after.emitted)) == ([], [("value", "/v")])


def test_subscription_to_a_resource_that_does_not_exist_yet_is_accepted(log: Log, watcher: Process, writer: Process) -> None:
    """A client may watch an election before it has a candidate."""
    begun = watcher.subscribe("value", "/v")
    assert log.read("value", "/v", begun) == []


def test_subscribers_are_notified_when_a_value_expires(log: Log, watcher: Process, writer: Process) -> None:
    """A timer is an entry like any other."""
    begun = watcher.subscribe("value", "/v")
    writer.set("/v", b"one", ttl_ms=50)
    written_at = log.index
    log.wait(50)
    assert log.read("value", "/v", begun)[-1] == (log.index, written_at, (ValueChanged(0, b""),))


def test_subscription_to_an_unknown_kind_is_refused(watcher: Process) -> None:
    """The refusal lists the valid kinds."""
    applied = watcher.call(Subscribe("session", "/v"))
    assert code(applied.result) == "InvalidRequest"


def test_subscription_to_a_path_of_another_kind_is_refused(watcher: Process, writer: Process) -> None:
    """Watching a value as if it were an election can only be a mistake."""
    writer.set("/v", b"")
    assert code(watcher.call(Subscribe("election", "/v")).result) == "WrongType"


def test_stream_is_removed_with_its_last_subscriber(log: Log, watcher: Process, writer: Process) -> None:
    """Its records are removed too."""
    one, two = watcher.subscribe("value", "/v"), writer.subscribe("value", "/v")
    writer.set("/v", b"one")
    assert watcher.call(Unsubscribe(one)).result == Done()
    assert len(log.machine.streams.records()) == 1
    applied = writer.call(Unsubscribe(two))
    assert applied.unsubscribed == [two]
    assert log.machine.streams.records() == []
    assert log.machine.streams.subscription(two) is None


def test_unsubscribe_is_idempotent_and_affects_only_the_callers_subscription(log: Log, watcher: Process, writer: Process) -> None:
    """A resend must not fail, and no client can end another one's subscription."""
    one = watcher.subscribe("value", "/v")
    assert writer.call(Unsubscribe(one)).result == Done()
    assert log.machine.streams.subscription(one) is not None
    for _ in range(2):
        assert watcher.call(Unsubscribe(one)).result == Done()
    assert log.machine.streams.subscription(one) is None


def test_subscription_ends_with_its_client_process(log: Log, watcher: Process) -> None:
    """A dead subscriber must not keep records in memory, or keep an announcement waiting."""
    one = watcher.subscribe("value", "/v")
    assert watcher.expire().unsubscribed == [one]
    assert log.machine.streams.records() == []


def test_cancelled_subscription_is_ended(log: Log, watcher: Process) -> None:
    """The caller gave up before the response arrived, so nobody would ever read the subscription."""
    one = watcher.subscribe("value", "/v")
    assert watcher.call(Cancel(RequestNumber(watcher.last_request))).unsubscribed == [one]


def test_changes_of_one_entry_to_a_resource_form_one_record(log: Log, watcher: Process, writer: Process) -> None:
    """A revision is atomic: no reader can be positioned between two members of one expired session."""
    one, two = writer.join(), writer.join()
    begun = watcher.subscribe("group", "/g")
    writer.expire()
    gone = (MemberLeft(one.member, "expired"), MemberLeft(two.member, "expired"))
    assert log.read("group", "/g", begun) == [(log.index, log.index - 2, gone)]


def test_full_ring_buffer_evicts_the_oldest_record_of_any_stream(log: Log, watcher: Process, writer: Process) -> None:
    """A subscriber that has read the record continues.  Any other one gets the current state instead."""
    log.machine.streams.ring_records_max = 3
    begun = watcher.subscribe("value", "/v")
    watcher.subscribe("value", "/w")
    writer.set("/v", b"1")
    first = log.index
    for name in ("/w", "/v", "/w"):
        writer.set(name, b"2")
    read = log.machine.streams.read
    assert read(("value", "/v"), LogIndex(begun), 10, 1 << 20) == CurrentState(log.index, ValueState(log.index - 1, b"2"))
    assert [revision for revision, _, _ in log.read("value", "/v", first)] == [log.index - 1]


def test_records_of_the_current_entry_are_never_evicted(log: Log, watcher: Process, writer: Process) -> None:
    """One entry may exceed the buffer's capacity.  It can still add to its records, and all of them are delivered."""
    log.machine.streams.ring_records_max = 1
    begun = [watcher.subscribe("group", path) for path in ("/g", "/h")]
    members = [writer.join(path) for path in ("/g", "/h", "/g")]
    writer.expire()
    gone = [MemberLeft(member.member, "expired") for member in members]
    assert log.read("group", "/g", log.index - 1) == [(log.index, members[2].member, (gone[0], gone[2]))]
    assert log.read("group", "/h", log.index - 1) == [(log.index, members[1].member, (gone[1],))]
    watcher.call(Unsubscribe(begun[0]))
    assert [record.stream.name[1] for record in log.machine.streams.records()] == ["/h"]


def test_ring_buffer_is_bounded_in_bytes_too(log: Log, watcher: Process, writer: Process) -> None:
    """Large values cause evictions sooner."""
    watcher.subscribe("value", "/v")
    content = bytes(VALUE_BYTES_MAX)
    for _ in range(bounds.RING_BYTES_MAX // VALUE_BYTES_MAX + 5):
        writer.set("/v", content)
    kept = log.machine.streams.records()
    assert bounds.RING_BYTES_MAX - 2 * VALUE_BYTES_MAX < sum(record.size for record in kept) <= bounds.RING_BYTES_MAX


def test_records_of_removed_streams_do_not_count_against_the_capacity(log: Log, watcher: Process, writer: Process) -> None:
    """Otherwise a node restored from a snapshot, which has none of them, would evict other records than the other nodes."""
    for _ in range(50):
        one = watcher.subscribe("value", "/v")
        writer.set("/v", b"")
        watcher.call(Unsubscribe(one))
    assert log.machine.streams.records() == []
    twin = restored(written(log.machine))
    assert twin.digest() == log.machine.digest()


def test_streams_keep_no_references_to_evicted_records(log: Log, watcher: Process, writer: Process) -> None:
    """Nor does the ring buffer keep those of removed streams.

    Otherwise many streams would keep a thousand large records each, forever.
    """
    log.machine.streams.ring_records_max = 4
    for name in ("/a", "/b"):
        watcher.subscribe("value", name)
        for _ in range(10):
            writer.set(name, b"long ago")
    streams = log.machine.streams.by_name
    assert [len(streams["value", name].left()) for name in ("/a", "/b")] == [0, 4]
    assert len(streams["value", "/a"].records) == 0
    assert len(streams["value", "/b"].records) <= 8


def test_ring_buffer_frees_the_memory_of_removed_streams(log: Log, watcher: Process, writer: Process) -> None:
    """A client that repeatedly subscribes, causes many writes and unsubscribes uses at most twice the buffer's capacity."""
    content = bytes(VALUE_BYTES_MAX)
    for _ in range(bounds.RING_BYTES_MAX // VALUE_BYTES_MAX // 8 + 2):
        subscription = watcher.subscribe("value", "/v")
        for _ in range(8):
            writer.set("/v", content)
        watcher.call(Unsubscribe(subscription))
    assert sum(record.size for record in log.machine.streams._ring) <= bounds.RING_BYTES_MAX


def test_batch_is_bounded_in_records_and_bytes_but_has_at_least_one_record(log: Log, watcher: Process, writer: Process) -> None:
    """A batch must fit into a frame, but a single record above the limit must still be delivered."""
    begun = watcher.subscribe("value", "/v")
    for _ in range(5):
        writer.set("/v", bytes(100))

    def length(records_max: int, bytes_max: int) -> int:
        found = log.machine.streams.read(("value", "/v"), LogIndex(begun), records_max, bytes_max)
        assert isinstance(found, RecordBatch)
        return len(found.records)

    assert [length(2, 1 << 20), length(10, 250), length(10, 1), length(10, 1 << 20)] == [2, 2, 1, 5]


def test_number_of_subscriptions_is_bounded(log: Log, watcher: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stored response to an announcement lists all subscribers."""
    monkeypatch.setattr(streams_module, "SUBSCRIPTIONS_FEW_MAX", 0)
    monkeypatch.setattr(streams_module, "SUBSCRIBERS_PER_STREAM_MAX", 2)
    watcher.subscribe("group", "/g")
    watcher.join()
    for operation in (Subscribe("group", "/g"), Subscribe("group", "/g")):
        assert code(watcher.call(operation).result) == "LimitExceeded"
    monkeypatch.setattr(streams_module, "SUBSCRIPTIONS_MAX", 2)
    assert code(watcher.call(Subscribe("value", "/v")).result) == "LimitExceeded"


@pytest.mark.parametrize("bound", ["SUBSCRIBERS_PER_STREAM_MAX", "SUBSCRIPTIONS_MAX"])
def test_one_client_cannot_use_up_all_subscriptions(log: Log, bound: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a program that forgets to close them would stop all elections on the path, or in the cluster."""
    monkeypatch.setattr(streams_module, "SUBSCRIPTIONS_FEW_MAX", 2)
    monkeypatch.setattr(streams_module, bound, 4)
    hog, other, candidate = log.open(), log.open(), log.open()
    for _ in range(4):
        hog.subscribe("election", "/e")
    refused = Subscribe("election", "/e")
    assert code(hog.call(refused).result) == "LimitExceeded"
    for _ in range(2):
        other.subscribe("election", "/e")
    assert code(other.call(refused).result) == "LimitExceeded"
    for _ in range(2):
        candidate.enter("/e")


def test_one_client_can_use_up_all_subscriptions_before_version_2(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log of the first release must keep its effects."""
    log = Log(version=1)
    monkeypatch.setattr(streams_module, "SUBSCRIBERS_PER_STREAM_MAX", 2)
    hog = log.open()
    for _ in range(2):
        hog.subscribe("election", "/e")
    assert code(log.open().call(Subscribe("election", "/e")).result) == "LimitExceeded"


def test_snapshot_contains_the_subscriptions_and_the_buffered_records(log: Log, watcher: Process, writer: Process) -> None:
    """A restored node pushes the same records as the others."""
    begun = watcher.subscribe("value", "/v")
    for content in (b"one", b"two"):
        writer.set("/v", content)
    twin = restored(written(log.machine))
    assert twin.digest() == log.machine.digest()
    found = twin.streams.read(("value", "/v"), LogIndex(begun), 10, 1 << 20)
    assert isinstance(found, RecordBatch)
    assert [changes(record)[0] for record in found.records] == [
        ValueChanged(log.index - 1, b"one"),
        ValueChanged(log.index, b"two"),
    ]


@pytest.mark.quick(2, more=6)
@pytest.mark.parametrize("seed", range(30))
def test_replaying_the_records_gives_the_current_state(seed: int) -> None:
    """Under random traffic, the records of a group and of an election add up to the state that a query returns."""
    traffic, log = StreamTraffic(seed), Log(check_every=5)
    observer = log.open()
    paths = {"group": "/g", "election": "/e"}
    cursors = {kind: int(observer.subscribe(kind, path)) for kind, path in paths.items()}
    members: list[int] = []
    leader = told = 0
    for _ in range(500):
        stamp, command = traffic.next()
        log.time_ms = max(log.time_ms, stamp)
        traffic.deliver_responses(command, log.apply(command))
        for kind in cursors:
            for revision, previous, happened in log.read(kind, paths[kind], cursors[kind]):
                assert previous <= cursors[kind] < revision, "a gap"
                cursors[kind] = revision
                for change in happened:
                    told += 1
                    match change:
                        case MemberJoined(member):
                            members.append(member.member)
                        case MemberLeft(number):
                            members.remove(number)
                        case LeaderElected(candidate):
                            assert (candidate.epoch, leader != revision) == (revision, True), "an epoch begins with its record"
                            leader = candidate.epoch
                        case LeaderGone(epoch):
                            assert epoch == leader
                            leader = 0
        group, election = log.machine.query(GroupInfo("/g")), log.machine.query(ElectionInfo("/e"))
        assert members == ([member.member for member in group.members] if isinstance(group, GroupState) else [])
        assert leader == (election.leader.epoch if isinstance(election, ElectionState) and election.leader else 0)
    assert told > 10, "too little happened for a verdict"


def test_stored_changes_decode_as_protocol_records(log: Log, watcher: Process, writer: Process) -> None:
    """Records are stored encoded and are sent as they are, so they must match the wire format."""
    watcher.subscribe("value", "/v")
    writer.set("/v", b"one")
    (record,) = log.machine.streams.records()
    assert record.size == sum(len(bytes(change)) for change in record.changes)
    assert msgspec.msgpack.decode(bytes(record.changes[0]))[0] == 1
    assert isinstance(log.machine, Machine)


def test_lock_subscribers_are_notified_of_grants_releases_and_quarantines(log: Log, watcher: Process, writer: Process) -> None:
    """Each grant is reported once, and a release with the next grant is one record."""
    begun = watcher.subscribe("lock", "/l")
    token = writer.hold("/l")
    other = log.open()
    other.acquire("/l")
    writer.release(token, "/l")
    taken = log.index
    other.call(LockRelease("/l", FencingToken(taken), quarantine_ms=50))
    log.wait(50)
    told = [change for _, _, happened in log.read("lock", "/l", begun) for change in happened]
    assert all(isinstance(change, LockChanged) for change in told)
    tokens = [0 if change.holder is None else change.holder.token for change in told if isinstance(change, LockChanged)]
    assert tokens == [token, taken, 0, 0]
    closed = [change.closed.reason for change in told if isinstance(change, LockChanged) and change.closed]
    assert closed == ["quarantine"]
