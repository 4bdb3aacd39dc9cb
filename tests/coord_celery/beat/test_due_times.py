"""When entries are due, and what happens to missed due times.  The tests pass the time as an argument."""

from datetime import UTC, datetime, timedelta
from importlib.util import find_spec
from random import Random
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.schedules import crontab, schedule, solar
from coord_celery.beat.due_times import CATCH_UP_MAX, At, EntryProgress, due_after, milliseconds, moment, open_due_times

BERLIN = ZoneInfo("Europe/Berlin")
SECOND = 1_000
HOUR = 3_600 * SECOND
START = milliseconds(datetime(2026, 11, 25, 12, tzinfo=UTC))
LATE = 60 * SECOND

needs_ephem = pytest.mark.skipif(not find_spec("ephem"), reason="needs ephem, which has no wheel for Python 3.15")


def in_berlin(value):
    """Return the schedule as an app in Berlin has it."""
    value.app = Celery("clock", set_as_current=False)
    value.app.conf.timezone = "Europe/Berlin"
    return value


def due_times(value, start, number):
    """Return the due times after a moment, in local time."""
    found = [milliseconds(start)]
    for _ in range(number):
        found.append(due_after(value, found[-1]))
    return [moment(due_ms).astimezone(BERLIN) for due_ms in found[1:]]


def taken(value, now_ms, catch_up="one"):
    """Return (due times to publish, time up to which all are handled), in seconds since the start."""
    progress = open_due_times(EntryProgress("rule", START), value, now_ms, catch_up, LATE)
    return [(due_ms - START) / SECOND for due_ms in progress.open_ms], (progress.until_ms - START) / SECOND


def test_interval_does_not_drift_however_late_it_is_polled():
    assert taken(schedule(30), START + 30 * SECOND) == ([30], 30)
    assert taken(schedule(30), START + 59 * SECOND) == ([30], 30)


def test_nothing_is_due_before_its_time():
    assert taken(schedule(30), START + 30 * SECOND - 1) == ([], 0)


@pytest.mark.parametrize(
    ("catch_up", "expected"),
    [("one", ([10], 30)), ("all", ([10, 20, 30], 30)), ("skip", ([10], 30))],
)
def test_interval_keeps_its_phase_after_missed_due_times(catch_up, expected):
    """`skip` also publishes one due time, because the first is too recent to be skipped."""
    assert taken(schedule(10), START + 35 * SECOND, catch_up) == expected


def test_catch_up_skip_publishes_no_missed_due_time():
    """This holds for several missed times and for a single one."""
    assert taken(schedule(3600), START + 3 * HOUR + 5 * LATE, "skip") == ([], 3 * 3600)
    assert taken(schedule(3600), START + HOUR + 5 * LATE, "skip") == ([], 3600)


def test_due_times_delayed_by_a_leader_change_are_not_skipped():
    assert taken(schedule(3600), START + HOUR + LATE, "skip") == ([3600], 3600)
    assert taken(schedule(3600), START + 3 * HOUR + LATE, "skip") == ([3 * 3600], 3 * 3600)


def test_catch_up_all_is_bounded_and_then_continues_with_the_present():
    due, until = taken(schedule(1), START + 1_000_500, "all")
    assert due == list(range(1, CATCH_UP_MAX + 1))
    assert until == 1000


def test_missed_crontab_times_follow_the_catch_up_policy():
    every_hour = in_berlin(crontab(minute=0))
    now_ms = START + 2 * HOUR + 5 * LATE
    assert taken(every_hour, now_ms, "all")[0] == [3600, 7200]
    assert taken(every_hour, now_ms, "one")[0] == [3600]
    assert taken(every_hour, now_ms, "skip")[0] == []
    assert due_after(every_hour, START + milliseconds(moment(int(taken(every_hour, now_ms)[1] * SECOND)))) == START + 3 * HOUR


def test_crontab_keeps_local_time_when_clocks_change():
    """25 October 2026 has 25 hours in Berlin, 29 March 2026 has 23."""
    nightly = in_berlin(crontab(minute=30, hour=4))
    for start in (datetime(2026, 10, 24, 12, tzinfo=BERLIN), datetime(2026, 3, 28, 12, tzinfo=BERLIN)):
        found = due_times(nightly, start, 3)
        assert [(due.hour, due.minute) for due in found] == [(4, 30)] * 3
        assert [due.day - start.day for due in found] == [1, 2, 3]


@pytest.mark.parametrize(
    ("value", "skipped", "repeated"),
    [
        (crontab(minute=30, hour=2), ["03:30+02"], ["02:30+02"]),
        (crontab(minute="0,30", hour="2-3"), ["03:00+02", "03:30+02"], ["02:00+02", "02:30+02", "03:00+01", "03:30+01"]),
        (crontab(minute=0), ["01:00+01", "03:00+02"], ["01:00+02", "02:00+02", "02:00+01", "03:00+01"]),
        (crontab(minute="*/30"), ["01:30+01", "03:00+02"], ["02:00+02", "02:30+02", "02:00+01", "02:30+01", "03:00+01"]),
    ],
    ids=repr,
)
def test_crontab_has_the_expected_due_times_when_daylight_saving_time_starts_or_ends(value, skipped, repeated):
    """In Berlin, 02:00 to 03:00: what is due in the skipped hour is due an hour later, and only hourly entries run twice."""
    for day, expected in ((datetime(2026, 3, 29, tzinfo=BERLIN), skipped), (datetime(2026, 10, 25, tzinfo=BERLIN), repeated)):
        found = [f"{due:%H:%M%z}"[:8] for due in due_times(in_berlin(value), day, 9) if due.day == day.day]
        first = found.index(expected[0])
        assert found[first : first + len(expected)] == expected


def test_crontab_due_times_match_those_of_celery():
    """Clock changes are left out, because releases of Celery differ there."""
    random = Random(1)
    some = lambda low, high: "*" if random.random() < 0.4 else [*{random.randint(low, high) for _ in range(3)}]  # noqa: E731
    for _ in range(300):
        value = in_berlin(crontab(some(0, 59), some(0, 23), some(0, 6), some(1, 28), some(1, 12)))
        after = (datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=random.randrange(4 * 366 * 24 * 3600))).astimezone(BERLIN)
        value.nowfun = lambda after=after: after
        (due,) = due_times(value, after, 1)
        assert due == after + value.remaining_estimate(after) or due.utcoffset() != after.utcoffset()


@pytest.mark.parametrize("day", [datetime(2026, 3, 29, tzinfo=BERLIN), datetime(2026, 10, 25, tzinfo=BERLIN)])
@pytest.mark.parametrize("value", [crontab(minute=30, hour=2), schedule(3600)], ids=repr)
def test_crontab_due_times_agree_with_celerys_is_due(day, value):
    """This includes the hour that exists twice and the hour that is skipped when clocks change."""
    value, after = in_berlin(value), day + timedelta(minutes=5)
    for due in due_times(value, after, 8):
        value.nowfun = lambda due=due: (due.astimezone(UTC) - timedelta(milliseconds=1)).astimezone(BERLIN)
        assert not value.is_due(after).is_due
        value.nowfun = lambda due=due: due
        assert value.is_due(after).is_due
        value.nowfun = None
        after = due


@needs_ephem
def test_sunset_is_not_an_hour_off_when_clocks_change():
    for day, hour in ((datetime(2026, 3, 29, tzinfo=BERLIN), 19), (datetime(2026, 10, 25, tzinfo=BERLIN), 16)):
        found = due_times(in_berlin(solar("sunset", 52.5, 13.4)), day, 2)
        assert [(due.day, due.hour) for due in found] == [(day.day, hour), (day.day + 1, hour)]


@needs_ephem
def test_solar_event_is_due_once_a_day():
    found = due_times(in_berlin(solar("sunset", 52.5, 13.4)), datetime(2026, 6, 20, 12, tzinfo=BERLIN), 3)
    assert [due.day for due in found] == [20, 21, 22]
    assert all((due.hour, due.minute) in {(21, 32), (21, 33), (21, 34)} for due in found)


def test_zero_interval_causes_no_endless_loop():
    assert due_after(schedule(0), START) == START + 1


def test_schedule_that_has_ended_is_never_due():
    """A recurrence rule with a last date is such a schedule."""

    class Ended(schedule):  # type: ignore[misc]
        def remaining_estimate(self, last_run_at):
            return None

    assert taken(Ended(30), START + HOUR) == ([], 0)


def test_progress_survives_encoding_for_the_cluster():
    progress = EntryProgress("every 30", START, (START - 2, START - 1), 7, START - 3)
    assert EntryProgress.from_row(progress.row()) == progress
    assert progress.published(START - 2) == EntryProgress("every 30", START, (START - 1,), 8, START - 2)


@pytest.mark.parametrize(
    ("last_run_s", "now_s", "expected"),
    [(-60, -10, (False, 10)), (-60, 0, (True, None)), (-60, 10, (True, None)), (0, 10, (False, None))],
    ids=["before its time", "at its time", "after its time", "after its run"],
)
def test_single_time_is_due_once_for_celerys_own_beat(last_run_s, now_s, expected):
    once = At(moment(START))
    once.nowfun = lambda: moment(START + now_s * SECOND)
    assert once.is_due(moment(START + last_run_s * SECOND)) == expected
