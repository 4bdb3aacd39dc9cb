"""A change of one limit leaves the others, and an age that nobody has chosen deletes nothing that a group has not read."""

import pytest

from coord_core.machine.base.bounds import TIMERS_FIRED_MAX, TOPIC_GROUPS_MAX
from coord_core.protocol.commands import CloseSession, SetMachineVersion
from coord_core.protocol.topics import (
    RETENTION_AGE_MS_DEFAULT,
    Message,
    Retention,
    TopicAppend,
    TopicClaim,
    TopicCommit,
    TopicConfigure,
    TopicCreate,
    TopicGroupDelete,
    TopicInfo,
    TopicPublish,
    TopicRelease,
)
from tests.machine.driver import OWNER, Log, code

DAY_MS = 24 * 3600 * 1000
WEEK_MS = RETENTION_AGE_MS_DEFAULT


def info(log, path="/t"):
    return log.machine.query(TopicInfo(path))


def unread_topic(*first, version=7):
    """Return a log with three messages, each a day after the other, that the group "g" has not read."""
    log = Log(version=version)
    process = log.open()
    for operation in first:
        process.call(operation)
    for _ in range(3):
        process.call(TopicPublish("/t", b"m"))
        process.call(TopicCommit("/t", "g", 0))
        log.wait(DAY_MS)
    return log, process


@pytest.mark.parametrize(
    "first",
    [
        [],
        [TopicCreate("/t")],
        [TopicCreate("/t", Retention(10_000))],
        [TopicCreate("/t", chooses_age=True), TopicConfigure("/t", Retention())],
        [TopicCreate("/t"), TopicConfigure("/t", Retention(10_000), ("bytes",))],
        [TopicCreate("/t"), TopicCreate("/t", chooses_age=True)],
    ],
)
def test_age_that_nobody_has_chosen_deletes_messages_only_when_every_group_has_read_them(first):
    log, process = unread_topic(*first)
    process.call(TopicCommit("/t", "fast", 3))
    log.wait(30 * DAY_MS)
    process.call(TopicPublish("/t", b"new"))
    assert (info(log).earliest, info(log).keeps_unread) == (0, True)
    assert log.machine.next_deadline_ms() is None
    process.call(TopicCommit("/t", "g", 2))
    assert log.wait(WEEK_MS).trimmed == [(info(log).topic, 2)]
    for group in ("g", "fast"):
        process.call(TopicCommit("/t", group, 4))
    log.wait(WEEK_MS)
    assert info(log).earliest == 4
    assert [group.missed for group in info(log).groups] == [0, 0]


def test_default_age_starts_again_when_a_group_reads_a_message():
    """An Airflow task reads a message after its sensor or watcher has committed it, which may be weeks after it was published."""
    log, process = unread_topic()
    log.wait(30 * DAY_MS)
    earliest = []
    for offset in (1, 3, 3):
        process.call(TopicCommit("/t", "g", offset))
        log.wait(4 * DAY_MS)
        earliest.append(info(log).earliest)
    assert earliest == [0, 1, 3]


def test_default_age_does_not_start_again_for_messages_that_a_seek_skips():
    log, process = unread_topic()
    log.wait(30 * DAY_MS)
    process.call(TopicCommit("/t", "g", 2, seek=True))
    assert info(log).earliest == 2


@pytest.mark.parametrize("retention", [Retention(records=3), Retention(3_500)], ids=["records", "bytes"])
def test_limit_that_deletes_a_recently_read_message_leaves_the_old_unread_ones(retention):
    log = Log(version=7)
    process = log.open()
    process.call(TopicCreate("/t", retention))
    for _ in range(3):
        process.call(TopicPublish("/t", bytes(1_000)))
    process.call(TopicCommit("/t", "g", 0))
    log.wait(30 * DAY_MS)
    process.call(TopicCommit("/t", "g", 1))
    process.call(TopicPublish("/t", bytes(1_000)))
    assert (info(log).earliest, info(log).keeps_unread) == (1, True)
    log.wait(30 * DAY_MS)
    assert info(log).earliest == 1


def test_chosen_age_does_not_start_again():
    log, process = unread_topic(TopicCreate("/t", chooses_age=True))
    process.call(TopicCommit("/t", "g", 3))
    log.wait(WEEK_MS - DAY_MS)
    assert info(log).earliest == 3


@pytest.mark.parametrize(
    "first",
    [
        [TopicCreate("/t", chooses_age=True)],
        [TopicCreate("/t", Retention(age_ms=WEEK_MS + 1))],
        [TopicCreate("/t"), TopicConfigure("/t", Retention(), ("age_ms",))],
        [TopicCreate("/t", chooses_age=True), TopicConfigure("/t", Retention(10_000), ("bytes",))],
    ],
)
def test_chosen_age_deletes_unread_messages(first):
    log, _ = unread_topic(*first)
    log.wait(WEEK_MS)
    assert (info(log).earliest, info(log).keeps_unread) == (3, False)


@pytest.mark.parametrize("publish", [TopicPublish("/t", b"m", chooses_age=True), TopicAppend("/t", (Message(b"m"),), True)])
def test_publisher_can_choose_the_age_that_the_topic_has(publish):
    log, process = unread_topic()
    log.wait(WEEK_MS)
    process.call(publish)
    assert (info(log).earliest, info(log).keeps_unread) == (3, False)
    process.call(TopicConfigure("/t", Retention(age_ms=90 * DAY_MS), ("age_ms",)))
    process.call(publish)
    assert info(log).retention.age_ms == 90 * DAY_MS


def test_default_age_deletes_the_messages_of_a_topic_without_groups():
    log, process = unread_topic()
    log.wait(WEEK_MS)
    process.call(TopicGroupDelete("/t", "g"))
    log.wait(0)
    assert info(log).earliest == 3


@pytest.mark.parametrize("is_released", [True, False])
def test_consumer_that_has_committed_nothing_keeps_the_messages_until_it_leaves(is_released):
    log, process = unread_topic()
    process.call(TopicClaim("/t", "new", OWNER))
    process.call(TopicCommit("/t", "g", 3))
    log.wait(WEEK_MS)
    assert info(log).earliest == 0
    if is_released:
        process.call(TopicRelease("/t", "new"))
    else:
        log.apply(CloseSession(process.session))
    log.wait(0)
    assert info(log).earliest == 3


def test_stored_age_of_seven_days_counts_as_not_chosen_from_version_7():
    log, _ = unread_topic(TopicCreate("/t", chooses_age=True), version=6)
    log.wait(WEEK_MS - 3 * DAY_MS)
    assert (info(log).earliest, info(log).keeps_unread) == (1, False)
    log.apply(SetMachineVersion(7))
    log.wait(WEEK_MS)
    assert (info(log).earliest, info(log).keeps_unread) == (1, True)


def test_size_limit_deletes_only_a_small_part_of_the_unread_messages_of_years():
    log, process = unread_topic(TopicCreate("/t", Retention(64_000)))
    log.check_every = 50
    while info(log).earliest == 0:
        process.call(TopicPublish("/t", bytes(52)), low_water=process.last_request)
        log.wait(DAY_MS)
    assert 62_000 < info(log).bytes <= 64_000


def test_group_that_falls_ever_further_behind_does_not_keep_what_it_has_read():
    """The topic always has a timer then.  If it ended a segment each day, the oldest ones would be merged."""
    log, process = unread_topic()
    log.check_every = 50
    for day in range(600):
        process.call(TopicPublish("/t", b"m"), low_water=process.last_request)
        process.call(TopicCommit("/t", "g", day // 4))
        log.wait(DAY_MS)
    assert 140 < info(log).earliest < 150


def test_entry_fires_fewer_timers_of_topics_with_many_groups():
    log = Log(check_every=10**9)
    process, paths = log.open(), [f"/{number}" for number in range(TIMERS_FIRED_MAX // 10)]
    for path in paths:
        process.call(TopicPublish(path, b"m"))
        for group in range(TOPIC_GROUPS_MAX):
            process.call(TopicCommit(path, str(group), 1), low_water=process.last_request)
    assert 0 < len(log.wait(WEEK_MS).trimmed) < len(paths)


def test_change_of_some_limits_leaves_the_others():
    log, process = unread_topic(TopicCreate("/t", Retention(10_000, 50, 90 * DAY_MS)))
    process.call(TopicConfigure("/t", Retention(20_000), ("bytes",)))
    assert info(log).retention == Retention(20_000, 50, 90 * DAY_MS)
    process.call(TopicConfigure("/t", Retention(age_ms=None), ("records", "age_ms")))
    process.call(TopicConfigure("/t", Retention(), ()))
    assert info(log).retention == Retention(20_000, None, None)
    assert code(process.call(TopicConfigure("/t", Retention(), ("colour",))).result) == "InvalidRequest"
