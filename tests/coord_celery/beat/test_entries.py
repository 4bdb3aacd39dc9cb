"""Entries that are added with a time zone, a start, an end, or for a single run.  It is 07:00 UTC."""

from datetime import UTC, datetime, timedelta
from itertools import product
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from celery.schedules import crontab
from click.testing import CliRunner
from coord_celery.beat.due_times import NEVER_MS, due_after, milliseconds, moment, never_due_reason
from coord_celery.beat.entries import BeatEntries, entries_of, entry_map
from coord_celery.beat.settings import BeatSettings
from coord_celery.commands.main import coord
from coord_celery.messages.signing import Keyring

from coord_core import errors
from tests.coord_celery.beat.plans import FOLLOW, HOUR, MORNING, plan_of, publish

TOKYO = ZoneInfo("Asia/Tokyo")
AT = datetime(2027, 3, 10, tzinfo=UTC)
NAIVE = datetime(2027, 3, 10, 8, 30)  # noqa: DTZ001 - in the entry's time zone


@pytest.fixture
def entries(shop, monkeypatch):
    monkeypatch.setattr("coord_celery.beat.entries._now_ms", lambda: MORNING)
    return BeatEntries(shop.app)


def due_times(shop, name):
    """Return the first three due times of an added entry, as hours of this day in UTC."""
    rows = entry_map(shop.client, BeatSettings.read(shop.app)).rows()
    schedule, found = entries_of(shop.app, rows, Keyring())[name].celery.schedule, [MORNING]
    while len(found) < 4 and (due_ms := due_after(schedule, found[-1])) != NEVER_MS:
        found.append(due_ms)
    return [(moment(due_ms) - AT) / timedelta(hours=1) for due_ms in found[1:]]


def zoned(value, zone):
    value.tz = zone
    return value


@pytest.mark.quick(2)
@pytest.mark.parametrize(
    ("schedule", "options", "expected"),
    [
        (crontab(0, 17), {"timezone": "Asia/Tokyo"}, [8, 32, 56]),
        (crontab(0, 17), {"timezone": TOKYO}, [8, 32, 56]),
        (zoned(crontab(0, 17), TOKYO), {}, [8, 32, 56]),
        (NAIVE, {}, [8.5]),
        (NAIVE.replace(hour=17), {"timezone": "Asia/Tokyo"}, [8.5]),
        (crontab(0), {"one_off": True}, [8]),
        (crontab(0), {"start": AT + timedelta(hours=9)}, [9, 10, 11]),
        (3600, {"start": NAIVE, "end": AT + timedelta(hours=9.5)}, [8.5, 9.5]),
        (3600, {"start": AT + timedelta(hours=9), "one_off": True}, [9]),
    ],
    ids=str,
)
def test_entry_is_due_according_to_its_time_zone_start_and_end(shop, entries, schedule, options, expected):
    assert entries.add("new", FOLLOW, schedule, **options)
    assert not entries.add("new", FOLLOW, schedule, **options)
    assert due_times(shop, "new") == expected


def test_one_off_entry_is_published_once(shop, entries):
    """Also if no beat runs at that time, and if it is added again afterwards, as each deployment may do."""
    entries.add("once", FOLLOW, AT + timedelta(hours=8))
    assert publish(plan_of(shop, {}, MORNING + 2 * HOUR), MORNING + 2 * HOUR) == ["once"]
    assert not entries.add("once", FOLLOW, AT + timedelta(hours=8))
    assert not publish(plan_of(shop, {}, MORNING + 40 * HOUR), MORNING + 40 * HOUR)
    (listed,) = entries.list()
    assert (listed.schedule, listed.runs, listed.next_due) == ("at 2027-03-10T08:00:00+00:00", 1, None)


def test_enabling_an_entry_with_a_lagging_clock_does_not_repeat_a_run(shop, entries, monkeypatch):
    """The slow clock is that of the machine that enables the entry."""
    entries.add("hourly", FOLLOW, 3600)
    now_ms = MORNING + 2 * HOUR
    assert publish(plan_of(shop, {}, now_ms), now_ms) == ["hourly"]
    monkeypatch.setattr("coord_celery.beat.entries._now_ms", lambda: MORNING + HOUR // 2)
    assert entries.disable("hourly")
    assert entries.enable("hourly")
    assert not publish(plan_of(shop, {}, now_ms), now_ms)


def test_entry_is_stored_without_the_fields_that_have_their_default(shop, entries):
    """Stored signatures cover only these fields."""
    entries.add("plain", FOLLOW, 30)
    rows = entry_map(shop.client, BeatSettings.read(shop.app)).rows()
    assert rows["plain"].keys() == {"task", "schedule", "args", "kwargs", "options", "enabled", "since_ms"}


def test_signature_of_an_entry_covers_its_time_bounds(shop, entries):
    shop.app.conf.coord_signing_key = "k" * 32
    entries.add("bounded", FOLLOW, 30, end=AT + timedelta(hours=8))
    assert not entries.list()[0].fault
    change = lambda row: {**row, "entry": {**row["entry"], "end_ms": milliseconds(AT) + 100 * HOUR}}  # noqa: E731
    entry_map(shop.client, BeatSettings.read(shop.app)).change("bounded", change)
    assert "does not match" in entries.list()[0].fault


@pytest.mark.quick(4)
@pytest.mark.parametrize(
    ("schedule", "options", "message"),
    [
        (AT, {}, "would never run"),
        (30, {"end": AT}, "would never run"),
        (30, {"start": AT + timedelta(hours=9), "end": AT + timedelta(hours=8)}, "would never run"),
        (crontab(), {"timezone": "Tokyo"}, "unknown time zone 'Tokyo'"),
        (crontab(), {"timezone": "../etc"}, "unknown time zone"),
        (crontab(), {"start": "tomorrow"}, "start must be a datetime"),
        (crontab(), {"one_off": "yes"}, "one_off"),
    ],
    ids=str,
)
def test_entry_that_cannot_run_is_refused(entries, schedule, options, message):
    with pytest.raises(errors.InvalidRequest, match=message):
        entries.add("new", FOLLOW, schedule, **options)


def on_days(day_of_week, day_of_month, month_of_year):
    """Return a crontab without Celery's check of the date, as a stored entry may have it."""
    found = crontab(0, 0, day_of_week, day_of_month)
    found._orig_month_of_year, found.month_of_year = month_of_year, crontab(month_of_year=month_of_year).month_of_year
    return found


NEVER_DUE = [on_days("*", 30, 2), on_days("mon", 31, "2,4,6,9,11"), crontab(minute=[]), crontab(day_of_week=set())]


@pytest.mark.quick(1)
@pytest.mark.parametrize("schedule", NEVER_DUE, ids=str)
def test_crontab_that_is_never_due_is_refused(entries, schedule):
    for options in ({}, {"one_off": True}, {"end": AT + timedelta(days=1)}):
        with pytest.raises(errors.InvalidRequest, match="is never due, because"):
            entries.add("new", FOLLOW, schedule, **options)


@pytest.mark.parametrize(
    ("option", "text", "message"),
    [("--crontab", "0 0 30 2 *", "never"), ("--crontab", ",0 * * * *", "empty"), ("--every", "inf", "inf")],
)
def test_command_reports_an_invalid_schedule(shop, option, text, message):
    result = CliRunner().invoke(coord, ["beat", "add", "new", FOLLOW, option, text], obj=SimpleNamespace(app=shop.app))
    assert result.exit_code == 1
    assert message in result.output


def test_crontab_that_is_never_due_is_reported_and_the_other_entries_run(shop, entries, caplog):
    """The crontab is in `beat_schedule`, or was stored by a release that accepted it."""
    configured = {f"never-{number}": {"task": FOLLOW, "schedule": schedule} for number, schedule in enumerate(NEVER_DUE)}
    shop.app.conf.beat_schedule = configured
    entries.add("hourly", FOLLOW, 3600)
    entries.add("stored", FOLLOW, crontab(0, 0, "*", 29, 2))
    entries.disable("never-0")
    change = lambda row: {**row, "schedule": ["crontab", "0 0 30 2 *"]}  # noqa: E731
    entry_map(shop.client, BeatSettings.read(shop.app)).change("stored", change)
    assert publish(plan_of(shop, configured, MORNING + HOUR), MORNING + HOUR) == ["hourly"]
    assert {record.args[0] for record in caplog.records if "never" in record.args[1]} == {*configured, "stored"}
    reported = {entry.name: entry.added for entry in entries.list() if "never" in entry.fault}
    assert reported == {**dict.fromkeys(configured, False), "stored": True}
    assert entries.remove("stored")


def test_crontab_is_never_due_if_and_only_if_no_date_matches():
    """29 February falls on each day of the week within 28 years."""
    days = [AT + timedelta(days=number) for number in range(29 * 366)]
    dates = {(day.isoweekday() % 7, day.day, day.month) for day in days}
    for fields in product(range(7), range(28, 32), range(1, 13)):
        assert (not never_due_reason(on_days(*fields))) == (fields in dates), fields
    assert moment(due_after(crontab(0, 0, "sun", 29, 2), MORNING)).date().isoformat() == "2032-02-29"
    assert not never_due_reason(crontab(0, 0, "*", "30,31", "2,4"))
    with pytest.raises(ValueError, match="never due"):
        due_after(NEVER_DUE[0], MORNING)
