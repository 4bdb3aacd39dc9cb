"""Topics: offsets, retention, the records to store, and consumer groups."""

from random import Random

import pytest

from coord_core.machine import Applied
from coord_core.machine.base.bounds import SEGMENTS_MAX, TOPIC_GROUPS_MAX
from coord_core.machine.topics.segments import Segments
from coord_core.protocol.base import Fence
from coord_core.protocol.locks import Granted, LockAcquire, LockRelease
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.protocol.results import Failed, NotGranted
from coord_core.protocol.semaphores import PermitsGranted, SemaphoreAcquire, SemaphoreRelease
from coord_core.protocol.topics import (
    APPENDED_MAX,
    EARLIEST,
    HEADERS_MAX,
    LATEST,
    PAYLOAD_BYTES_MAX,
    Claimed,
    ClaimRefused,
    Committed,
    ConsumerLeft,
    Message,
    MessagePublished,
    Published,
    Retention,
    TopicAppend,
    TopicClaim,
    TopicCommit,
    TopicConfigure,
    TopicCreate,
    TopicCreated,
    TopicDelete,
    TopicFetch,
    TopicFetched,
    TopicGroupDelete,
    TopicInfo,
    TopicList,
    TopicListing,
    TopicPublish,
    TopicRelease,
    TopicState,
)
from coord_core.protocol.values import ValueSet
from coord_core.types import FencingToken
from tests.machine.driver import OWNER, Log, Process, code
from tests.machine.traffic import TopicTraffic

FOREVER = Retention(age_ms=None)


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def process(log: Log) -> Process:
    return log.open()


def publish(process: Process, payload: bytes = b"x", path: str = "/t") -> Published:
    published = process.call(TopicPublish(path, payload), low_water=process.last_request).result
    assert isinstance(published, Published)
    return published


def info(log: Log, path: str = "/t") -> TopicState:
    state = log.machine.query(TopicInfo(path))
    assert isinstance(state, TopicState)
    return state


def keep(process: Process, retention: Retention, path: str = "/t") -> Applied:
    return process.call(TopicCreate(path, retention))


# --- publishing ------------------------------------------------------------------------------------------------------------------


def test_offsets_count_from_zero_and_each_record_is_emitted_for_storage(log: Log, process: Process) -> None:
    """The machine keeps no payload: the caller of `apply` stores it."""
    for offset in range(3):
        applied = process.call(TopicPublish("/t", b"m%d" % offset, b"key", (("kind", b"test"),)))
        assert isinstance(applied.result, Published)
        assert (applied.result.offset, applied.result.revision) == (offset, log.index)
        ((topic, record),) = applied.records
        assert (topic, record.offset, record.revision, record.time_ms) == (applied.result.topic, offset, log.index, log.time_ms)
        assert (record.payload, record.key, record.headers) == (b"m%d" % offset, b"key", (("kind", b"test"),))
    assert (info(log).earliest, info(log).end) == (0, 3)


def test_a_publish_that_is_sent_again_is_applied_once(log: Log, process: Process) -> None:
    """Its response is cached, and no second record is emitted."""
    first = process.send(1, TopicPublish("/t", b"once"))
    again = process.send(1, TopicPublish("/t", b"once"))
    assert again.result == first.result
    assert again.records == []
    assert info(log).end == 1


def test_message_with_a_deduplication_id_is_appended_once_across_sessions(log: Log, process: Process) -> None:
    """Another session, such as that of a later attempt, gets the first message's offset, even with a stale fencing token."""
    publish(process)
    first = process.call(TopicPublish("/t", b"paid", once="/t/paid")).result
    applied = log.open().call(TopicPublish("/t", b"paid again", once="/t/paid", fence=Fence("/l", FencingToken(1))))
    assert applied.result == first
    assert not applied.records
    assert info(log).end == 2


def test_deduplication_id_is_refused_if_its_path_has_an_unrelated_value(log: Log, process: Process) -> None:
    """The value does not show whether the message was published."""
    process.call(ValueSet("/mine", b"my own"))
    assert code(process.call(TopicPublish("/t", b"x", once="/mine")).result) == "InvalidRequest"
    assert info(log).end == 0


def test_a_fenced_message_is_appended_only_while_the_token_is_valid(log: Log, process: Process) -> None:
    """The token is checked in the entry that would append the message: a separate check before it would be a race."""
    held = process.call(LockAcquire("/l", 0, OWNER)).result
    assert isinstance(held, Granted)
    fenced = TopicPublish("/t", b"x", fence=Fence("/l", held.token))
    assert isinstance(log.open().call(fenced).result, Published)
    process.call(LockRelease("/l", held.token))
    assert code(log.open().call(fenced).result) == "StaleToken"
    assert info(log).end == 1


def test_fence_on_a_path_that_cannot_be_held_is_refused(log: Log, process: Process) -> None:
    process.call(ValueSet("/v", b"x"))
    assert code(process.call(TopicPublish("/t", b"x", fence=Fence("/v", FencingToken(1)))).result) == "StaleToken"
    assert info(log).end == 0


def test_semaphore_fencing_token_is_valid_until_its_own_holder_releases(log: Log, process: Process) -> None:
    """A semaphore has as many valid tokens as holders."""
    one, two = (process.call(SemaphoreAcquire("/s", 0, OWNER, 1, 2)).result for _ in range(2))
    assert isinstance(one, PermitsGranted)
    assert isinstance(two, PermitsGranted)
    process.call(SemaphoreRelease("/s", two.token))
    stale = process.call(TopicPublish("/t", b"x", fence=Fence("/s", two.token))).result
    assert isinstance(stale, Failed)
    assert stale.details == {"name": "/s", "token": two.token, "newest": one.token}
    assert isinstance(process.call(TopicPublish("/t", b"x", fence=Fence("/s", one.token))).result, Published)


def test_batch_of_messages_gets_consecutive_offsets(log: Log, process: Process) -> None:
    """A batch has one entry, one response, and one notification of the subscribers."""
    publish(process)
    begun = process.subscribe("topic", "/t")
    messages = (Message(b"a", b"key", (("kind", b"test"),)), Message(b"b"), Message(b"c"))
    applied = process.call(TopicAppend("/t", messages))
    assert isinstance(applied.result, Published)
    assert (applied.result.offset, applied.result.revision) == (1, log.index)
    assert [topic for topic, _ in applied.records] == [applied.result.topic] * 3
    assert [(record.offset, record.payload, record.key, record.headers) for _, record in applied.records] == [
        (1, b"a", b"key", (("kind", b"test"),)),
        (2, b"b", None, ()),
        (3, b"c", None, ()),
    ]
    assert info(log).end == 4
    assert [change for _, _, changes in log.read("topic", "/t", begun) for change in changes] == [MessagePublished(3, None)]


def test_retention_applies_to_a_batch_of_messages(log: Log, process: Process) -> None:
    """If a batch has more than the topic keeps, its first messages are deleted at once."""
    keep(process, Retention(records=5))
    process.call(TopicAppend("/t", (Message(b"x"),) * 100))
    assert (info(log).earliest, info(log).end) == (95, 100)


@pytest.mark.parametrize(
    "messages",
    [
        (),
        (Message(b"x"),) * (APPENDED_MAX + 1),
        (Message(b"x"), Message(b"x" * (PAYLOAD_BYTES_MAX + 1))),
        (Message(b"x" * PAYLOAD_BYTES_MAX),) * 2,
        (Message(b"x"), Message(b"", b"k" * 2_000)),
    ],
    ids=["none", "too many", "one too long", "together too long", "a key too long"],
)
def test_batch_of_messages_is_atomic(log: Log, process: Process, messages: tuple[Message, ...]) -> None:
    """If any message is invalid, no topic is created and no record is emitted."""
    applied = process.call(TopicAppend("/t", messages))
    assert code(applied.result) in ("InvalidRequest", "LimitExceeded")
    assert applied.records == []
    assert info(log).topic == 0


def test_recreated_topic_has_a_new_number(log: Log, process: Process) -> None:
    """Offsets start at 0 again, so only the number distinguishes the old records from the new ones."""
    former = publish(process)
    deleted = process.call(TopicDelete("/t"))
    assert deleted.trimmed == [(former.topic, None)]
    later = publish(process)
    assert later.offset == former.offset == 0
    assert later.topic != former.topic


def test_creating_an_existing_topic_changes_nothing(log: Log, process: Process) -> None:
    """Every process that uses it may create it first."""
    created = keep(process, Retention(records=5)).result
    again = keep(process, Retention(records=9)).result
    assert isinstance(created, TopicCreated)
    assert isinstance(again, TopicCreated)
    assert (created.created, again.created, again.topic) == (True, False, created.topic)
    assert info(log).retention.records == 5


@pytest.mark.parametrize(
    "operation",
    [
        TopicPublish("/t", b"x" * (PAYLOAD_BYTES_MAX + 1)),
        TopicPublish("/t", b"", b"k" * 2_000),
        TopicPublish("/t", b"", None, (("h", b""),) * (HEADERS_MAX + 1)),
        TopicPublish("/t", b"", None, (("h", b"x" * 20_000),)),
    ],
)
def test_oversized_message_is_refused_and_creates_no_topic(log: Log, process: Process, operation: TopicPublish) -> None:
    """A refusal changes nothing."""
    applied = process.call(operation)
    assert code(applied.result) == "LimitExceeded"
    assert applied.records == []
    assert info(log).topic == 0


@pytest.mark.parametrize("retention", [Retention(bytes=0), Retention(records=0), Retention(age_ms=10), Retention(bytes=2**60)])
def test_invalid_retention_is_refused(process: Process, retention: Retention) -> None:
    """A topic always has a size limit, because the disk has one."""
    assert code(keep(process, retention).result) == "InvalidRequest"


def test_topic_at_a_path_of_another_type_is_refused(log: Log, process: Process) -> None:
    """A name is bound to one type."""
    process.set("/v", b"value")
    for operation in (TopicPublish("/v", b"x"), TopicCreate("/v"), TopicDelete("/v"), TopicCommit("/v", "g", 0)):
        assert code(process.call(operation).result) == "WrongType"
    assert isinstance(log.machine.query(TopicInfo("/v")), Failed)


# --- retention -------------------------------------------------------------------------------------------------------------------


@pytest.mark.more
def test_retention_by_count_keeps_at_most_one_64th_more_records_than_the_limit(log: Log, process: Process) -> None:
    """Exact below 64."""
    keep(process, Retention(records=10, age_ms=None))
    keep(process, Retention(records=640, age_ms=None), "/u")
    for count in range(1, 900):
        publish(process)
        publish(process, path="/u")
        assert info(log).end - info(log).earliest == min(count, 10)
        assert min(count, 640) <= info(log, "/u").end - info(log, "/u").earliest <= 650


def test_retention_by_size_stays_within_the_limit_but_always_keeps_the_newest_record(log: Log, process: Process) -> None:
    """A size limit is a hard limit, but a topic that can keep nothing would be useless."""
    keep(process, Retention(bytes=10_000, age_ms=None))
    for _ in range(300):
        publish(process, b"x" * 52)
        assert info(log).bytes <= 10_000
    assert info(log).bytes > 9_000
    publish(process, b"x" * 20_000)
    assert info(log).end - info(log).earliest == 1


def test_retention_by_age_deletes_records_without_a_new_message(log: Log, process: Process) -> None:
    """A timer of the machine does that, so every node deletes them in the same entry."""
    keep(process, Retention(age_ms=10_000))
    topic = publish(process).topic
    log.wait(5_000)
    publish(process)
    assert log.machine.next_deadline_ms() == log.time_ms + 5_000
    assert log.wait(4_999).trimmed == []
    assert log.wait(1).trimmed == [(topic, 1)]
    assert log.wait(5_000).trimmed == [(topic, 2)]
    assert (info(log).earliest, info(log).end, info(log).bytes) == (2, 2, 0)
    assert log.machine.next_deadline_ms() is None
    assert publish(process).offset == 2


def test_lower_retention_deletes_records_at_once(log: Log, process: Process) -> None:
    """An operator who needs disk space does not want to wait for the next message."""
    keep(process, Retention(records=1_000, age_ms=None))
    topic = publish(process).topic
    for _ in range(99):
        publish(process)
    assert process.call(TopicConfigure("/t", Retention(records=30, age_ms=None))).trimmed == [(topic, info(log).earliest)]
    assert 30 <= info(log).end - info(log).earliest <= 45
    log.wait(1_000)
    process.call(TopicConfigure("/t", Retention(age_ms=1_000)))
    assert info(log).earliest == 100
    assert code(process.call(TopicConfigure("/none", FOREVER)).result) == "NotFound"


@pytest.mark.parametrize("seed", range(5))
def test_number_of_segments_is_bounded_for_any_retention(seed: int) -> None:
    """A topic of any length takes a few kilobytes of memory."""
    draw, time_ms = Random(seed), 0
    kept = Segments(FOREVER)
    for _ in range(8_000):
        time_ms += draw.choice([0, 1, 10, 500])
        kept.append(draw.choice([1, 100, 10_000]), time_ms)
        kept.trim(time_ms)
        if draw.random() < 0.01:
            sizes, counts = draw.choice([10_000, 10**6, 10**9]), draw.choice([None, 10, 1_000])
            kept.configure(Retention(sizes, counts, draw.choice([None, 1_000, 10**6])))
        assert len(kept) <= SEGMENTS_MAX


# --- consumer groups -------------------------------------------------------------------------------------------------------------


def commit(process: Process, offset: int, group: str = "g", *, seek: bool = False) -> int:
    committed = process.call(TopicCommit("/t", group, offset, seek)).result
    assert isinstance(committed, Committed)
    return committed.offset


def test_commit_moves_the_offset_only_forward_unless_it_seeks(log: Log, process: Process) -> None:
    """A delayed commit must not make the group process messages again."""
    for _ in range(10):
        publish(process)
    assert [commit(process, 4), commit(process, 2), commit(process, 7)] == [4, 4, 7]
    assert commit(process, 1, seek=True) == 1
    (cursor,) = info(log).groups
    assert (cursor.name, cursor.committed, cursor.lag, cursor.owner) == ("g", 1, 9, None)


def test_committed_offset_is_never_beyond_the_end(process: Process) -> None:
    """It would skip what is not published yet."""
    publish(process)
    assert commit(process, 1) == 1
    assert code(process.call(TopicCommit("/t", "g", 2)).result) == "InvalidRequest"
    assert code(process.call(TopicCommit("/none", "g", 0)).result) == "NotFound"


def test_only_the_consumer_that_claimed_a_group_can_commit(log: Log, process: Process) -> None:
    """If two processes of one service both act as the consumer, the second is refused, and the first keeps its position."""
    other = log.open()
    publish(process)
    claimed = process.call(TopicClaim("/t", "g", OWNER)).result
    assert isinstance(claimed, Claimed)
    assert claimed == process.call(TopicClaim("/t", "g", OWNER)).result
    assert code(other.call(TopicCommit("/t", "g", 1)).result) == "NotHolder"
    assert code(other.call(TopicCommit("/t", "g", 0, seek=True)).result) == "NotHolder"
    assert code(other.call(TopicGroupDelete("/t", "g")).result) == "NotHolder"
    refused = other.call(TopicClaim("/t", "g", OWNER)).result
    assert isinstance(refused, ClaimRefused)
    assert commit(process, 1) == 1
    taken = other.call(TopicClaim("/t", "g", OWNER, takeover=True)).result
    assert isinstance(taken, Claimed)
    assert taken.token > claimed.token
    assert taken.committed == 1
    assert code(process.call(TopicCommit("/t", "g", 1)).result) == "NotHolder"


@pytest.mark.parametrize("end", ["close", "expire", "close_attachment", "release", "cancel"])
def test_consumer_group_is_released_when_its_consumer_ends_and_keeps_its_offset(log: Log, process: Process, end: str) -> None:
    """The next consumer continues where the dead one stopped."""
    other = log.open()
    publish(process)
    process.call(TopicClaim("/t", "g", OWNER))
    request = process.last_request
    process.call(TopicClaim("/t", "fresh", OWNER))
    commit(process, 1)
    state = log.machine.query(SessionInfo(process.session))
    assert isinstance(state, SessionState)
    assert state.holdings == 2
    match end:
        case "release":
            process.call(TopicRelease("/t", "g"))
            process.call(TopicRelease("/t", "fresh"))
        case "cancel":
            process.cancel(request)
            process.cancel(request + 1)
            assert isinstance(process.send(request, TopicClaim("/t", "g", OWNER)).result, NotGranted)
        case _:
            getattr(process, end)()
    assert [(cursor.name, cursor.committed, cursor.owner) for cursor in info(log).groups] == [("g", 1, None)]
    assert isinstance(other.call(TopicClaim("/t", "g", OWNER)).result, Claimed)


@pytest.mark.parametrize("end", ["release", "expire", "delete"])
def test_standby_consumer_is_notified_when_the_consumer_leaves(log: Log, process: Process, end: str) -> None:
    """It gets no other notification: those of messages are for consumers, and a publisher waits for them."""
    process.call(TopicCreate("/t"))
    process.call(TopicClaim("/t", "g", OWNER))
    begun = log.open().subscribe("topic-consumer", "/t")
    publish(process)
    commit(process, 1)
    assert log.read("topic-consumer", "/t", begun) == []
    match end:
        case "release":
            process.call(TopicRelease("/t", "g"))
        case "expire":
            process.expire()
        case "delete":
            process.call(TopicDelete("/t"))
    assert [changes for _, _, changes in log.read("topic-consumer", "/t", begun)] == [(ConsumerLeft(),)]


def test_groups_of_a_topic_are_bounded_and_can_be_deleted(log: Log, process: Process) -> None:
    """Names made from host names pile up."""
    publish(process)
    for number in range(TOPIC_GROUPS_MAX):
        commit(process, 0, f"g{number}")
    assert code(process.call(TopicCommit("/t", "one more", 0)).result) == "LimitExceeded"
    assert code(process.call(TopicClaim("/t", "one more", OWNER)).result) == "LimitExceeded"
    process.call(TopicGroupDelete("/t", "g7"))
    assert commit(process, 1, "one more") == 1
    assert code(process.call(TopicCommit("/t", "", 0)).result) == "InvalidRequest"


def test_deleting_a_topic_removes_its_consumer_groups_and_their_consumers(log: Log, process: Process) -> None:
    """The claims no longer count as holdings."""
    publish(process)
    process.call(TopicClaim("/t", "g", OWNER))
    process.call(TopicDelete("/t"))
    publish(process)
    assert info(log).groups == ()
    process.close()


def test_consumer_of_a_deleted_topic_cannot_affect_the_recreated_one(log: Log, process: Process) -> None:
    """Its offsets refer to other messages: the consumer of the new topic would skip some."""
    old = publish(process).topic
    assert process.call(TopicClaim("/t", "g", OWNER, topic=old)).result == Claimed(int(log.index), None, old)
    process.call(TopicDelete("/t"))
    new = publish(process).topic
    for late in (
        TopicCommit("/t", "g", 1, topic=old),
        TopicCommit("/t", "g", 1, True, old),
        TopicClaim("/t", "g", OWNER, topic=old),
    ):
        assert code(process.call(late).result) == "NotFound"
    assert info(log).groups == ()
    process.call(TopicClaim("/t", "g", OWNER, topic=new))
    process.call(TopicRelease("/t", "g", old))
    assert info(log).groups[0].owner == OWNER
    process.call(TopicRelease("/t", "g", new))
    assert info(log).groups == ()


def test_deduplication_id_is_forgotten_when_its_topic_is_deleted(log: Log, process: Process) -> None:
    """The message no longer exists, so it is published again."""
    once = TopicPublish("/t", b"paid", once="/t/paid")
    process.call(once)
    process.call(TopicDelete("/t"))
    published = process.call(once).result
    assert isinstance(published, Published)
    assert (published.revision, info(log).end) == (log.index, 1)
    assert process.call(once).result == published


def test_group_counts_the_messages_deleted_before_it_read_them(log: Log, process: Process) -> None:
    """The count is exact if the consumer reports what it got.  It rises at once, whether or not there is a consumer."""
    keep(process, Retention(records=10, age_ms=None))

    def missed(group: str) -> int:
        return next(each.missed for each in info(log).groups if each.name == group)

    def fill(count: int) -> None:
        for _ in range(count):
            publish(process)

    fill(5)
    for group in ("tells", "silent"):
        assert commit(process, 2, group) == 2
    fill(25)
    assert (info(log).earliest, missed("tells"), missed("silent")) == (20, 18, 18)
    # The consumer had fetched up to offset 12 before the later messages were deleted.
    process.call(TopicCommit("/t", "tells", 21, missed=8))
    assert (missed("tells"), missed("silent")) == (8, 18)
    assert commit(process, 12, "silent") == 12
    assert missed("silent") == 18
    assert commit(process, 30, "silent") == 30
    assert missed("silent") == 18
    process.call(TopicCommit("/t", "silent", 29, missed=1_000))
    assert missed("silent") == 18


def test_seeking_before_the_oldest_record_counts_no_missed_messages(log: Log, process: Process) -> None:
    """It continues with the oldest message, as it would anyway."""
    keep(process, Retention(records=1, age_ms=None))
    for _ in range(5):
        publish(process)
    assert commit(process, 0) == 4
    assert commit(process, 1, seek=True) == 4
    assert info(log).groups[0].missed == 0


# --- queries ----------------------------------------------------------------------------------------------------------------------


def place(log: Log, start: int, ago_ms: int | None = None, path: str = "/t") -> TopicFetched:
    placed = log.machine.topics.locate(TopicFetch(path, start, ago_ms=ago_ms), log.time_ms)
    assert isinstance(placed, TopicFetched)
    return placed


def test_fetch_start_is_clamped_to_the_retained_records(log: Log, process: Process) -> None:
    """Deleted records are skipped, and future ones are waited for."""
    keep(process, Retention(records=10, age_ms=None))
    for _ in range(30):
        publish(process)
    starts = [place(log, start).next for start in (EARLIEST, 0, 5, 25, 30, 99, LATEST)]
    assert starts == [20, 20, 20, 25, 30, 30, 30]
    assert place(log, 0, path="/none").topic == 0
    assert isinstance(log.machine.query(TopicFetch("/t", -3)), Failed)
    assert isinstance(log.machine.query(TopicFetch("/t", 0, records_max=0)), Failed)


def test_fetch_by_time_starts_at_or_shortly_before_that_time(log: Log, process: Process) -> None:
    """It starts at the beginning of a segment, so it is never too late."""
    keep(process, Retention(age_ms=64_000))
    for _ in range(60):
        publish(process)
        log.time_ms += 1_000
    for ago_s in range(60):
        assert 60 - ago_s - 2 <= place(log, 0, ago_s * 1_000).next <= 60 - ago_s
    assert place(log, 0, 10**9).next == 0


def test_topics_are_listed_in_order_by_prefix_in_pages(log: Log, process: Process) -> None:
    """A dashboard pages through them."""
    for path in ("/b/2", "/a", "/b", "/b/1", "/c", "/b/3"):
        publish(process, path=path)

    def listed(prefix: str, after: str = "", limit: int = 100) -> tuple[list[str], bool]:
        listing = log.machine.query(TopicList(prefix, after, limit))
        assert isinstance(listing, TopicListing)
        return [topic.path for topic in listing.topics], listing.more

    assert listed("/") == (["/a", "/b", "/b/1", "/b/2", "/b/3", "/c"], False)
    assert listed("/b/", limit=2) == (["/b/1", "/b/2"], True)
    assert listed("/b/", "/b/2", 2) == (["/b/3"], False)
    process.call(TopicDelete("/b/1"))
    assert listed("/b") == (["/b", "/b/2", "/b/3"], False)


@pytest.mark.quick(1, more=3)
@pytest.mark.parametrize("seed", range(8))
def test_records_emitted_for_storage_match_the_topic_offsets_in_the_state_machine(seed: int) -> None:
    """A store that follows `records` and `trimmed` has exactly the offsets from each topic's earliest to its end."""
    traffic, log = TopicTraffic(seed), Log(check_every=5)
    stored: dict[int, list[int]] = {}
    for _ in range(800):
        log.time_ms, command = traffic.next()
        applied = log.apply(command)
        traffic.deliver_responses(command, applied)
        for topic, record in applied.records:
            offsets = stored.setdefault(topic, [])
            assert not offsets or record.offset == offsets[-1] + 1
            offsets.append(record.offset)
        for topic, earliest in applied.trimmed:
            stored[topic] = [] if earliest is None else [offset for offset in stored[topic] if offset >= earliest]
        kept = {topic: list(range(earliest, end)) for topic, earliest, end in log.machine.logs.ranges()}
        assert {topic: offsets for topic, offsets in stored.items() if offsets} == {t: o for t, o in kept.items() if o}
