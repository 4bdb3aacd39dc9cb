"""What the leading beat stores in the cluster, and how the next leader continues.  The time is an argument."""

from zoneinfo import ZoneInfo

import pytest
from celery.schedules import crontab
from celery.schedules import schedule as IntervalSchedule
from coord_celery.beat import stored_progress
from coord_celery.beat.entries import entries_of, entry_map
from coord_celery.beat.plan import SCHEDULE_ERROR_RETRY_MS, Plan
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.sharded_map import ShardedMap, shard_of
from coord_celery.beat.stored_progress import StoredProgress
from coord_celery.messages.signing import Keyring

from coord_core import errors
from tests.coord_celery.beat.plans import FOLLOW, HOUR, MORNING, plan_of, publish

TICK = {"task": FOLLOW, "schedule": 0.2, "args": [None]}


class ZonedCrontab(crontab):
    """A crontab with a time zone of its own, as django-celery-beat has it."""

    def __init__(self, *args, zone="UTC", **options):
        super().__init__(*args, **options)
        self.tz = ZoneInfo(zone)


@pytest.mark.quick(1)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((crontab(0, 17), "UTC"), (crontab(0, 17), "Asia/Tokyo")),
        ((crontab(0, 17), "UTC"), (crontab(0, 8), "UTC")),
        ((ZonedCrontab(0, 17), "UTC"), (ZonedCrontab(0, 8), "UTC")),
        ((ZonedCrontab(0, 17), "UTC"), (ZonedCrontab(0, 17, zone="Asia/Tokyo"), "UTC")),
    ],
    ids=["time zone", "hour", "hour of a subclass", "time zone of a subclass"],
)
def test_entry_is_not_published_just_because_its_schedule_has_changed(shop, before, after):
    """17:00 in Tokyo is 08:00 UTC.  At 11:00 a beat with the new schedule leads: the entry is due tomorrow."""

    def leads(schedule, zone, now_ms):
        return plan_of(shop, {"newsletter": {"task": FOLLOW, "schedule": schedule}}, now_ms, timezone=zone)

    assert not publish(leads(*before, MORNING), MORNING)
    plan = leads(*after, MORNING + 4 * HOUR)
    assert plan.next().next_ms == MORNING + 25 * HOUR
    assert publish(leads(*after, MORNING + 26 * HOUR), MORNING + 26 * HOUR) == ["newsletter"], "a missed one is caught up"


def test_beat_continues_from_progress_that_the_first_release_has_stored(shop):
    """The first release stores no time zone in its rows."""
    schedule = {"newsletter": {"task": FOLLOW, "schedule": crontab(0, 8)}}
    plan_of(shop, schedule, MORNING)
    rows = ShardedMap(shop.client, "/celery/beat/shop/progress")
    assert rows.change("newsletter", lambda row: {name: value for name, value in row.items() if name != "detail"})
    assert rows.rows()["newsletter"].keys() == {"rule", "until_ms", "open_ms", "runs", "last_ms"}
    assert publish(plan_of(shop, schedule, MORNING + 4 * HOUR), MORNING + 4 * HOUR) == ["newsletter"]


@pytest.fixture
def small_shards(monkeypatch):
    """Let few entries fill a shard: five in the first layer, two in the others."""
    monkeypatch.setattr(stored_progress, "FIRST_BYTES", 400)
    monkeypatch.setattr(stored_progress, "HIGHER_BYTES", 250)


@pytest.mark.more
def test_schedule_that_is_too_large_for_its_shards_gets_more_shards(shop, small_shards):
    """Each entry is published once for each due time, also by the next leader."""
    schedule = {f"report-{number}": TICK for number in range(120)}
    now_ms = MORNING
    for _ in range(2):
        plan = plan_of(shop, schedule, now_ms)
        now_ms += 200
        assert sorted(publish(plan, now_ms)) == sorted(schedule)
        assert not publish(plan_of(shop, schedule, now_ms), now_ms)
    assert len(StoredProgress(shop.client, BeatSettings.read(shop.app)).entries) == 120


@pytest.mark.more
def test_rows_that_the_first_release_has_added_to_the_first_layer_lose_no_due_time(shop, small_shards):
    """It does not know the higher layers, so it gives their entries a new row in the first one."""
    schedule = {f"report-{number}": TICK for number in range(120)}
    publish(plan_of(shop, schedule, MORNING), MORNING)
    rows = ShardedMap(shop.client, "/celery/beat/shop/progress")
    stored = StoredProgress(shop.client, BeatSettings.read(shop.app)).entries
    for name in schedule.keys() - rows.rows().keys():
        rows.change(name, lambda _, rule=stored[name].rule: {"rule": rule, "until_ms": MORNING + 300, "open_ms": [], "runs": 0})
    assert sorted(publish(plan_of(shop, schedule, MORNING + 300), MORNING + 300)) == sorted(schedule)


@pytest.mark.more
def test_entries_move_if_their_shard_has_become_too_large(shop, monkeypatch):
    """This happens after an upgrade, because the first release fills shards up to their limit."""
    schedule = {f"report-{number}": TICK for number in range(120)}
    plan_of(shop, schedule, MORNING)
    monkeypatch.setattr(stored_progress, "FIRST_BYTES", 400)
    assert sorted(publish(plan_of(shop, schedule, MORNING + 200), MORNING + 200)) == sorted(schedule)
    assert not publish(plan_of(shop, schedule, MORNING + 200), MORNING + 200)


def test_entries_that_fit_in_no_shard_do_not_stop_the_others(shop, small_shards, monkeypatch, caplog):
    monkeypatch.setattr(stored_progress, "LAYERS_MAX", 1)
    plan = plan_of(shop, {f"report-{number}": TICK for number in range(120)}, MORNING)
    number = len(publish(plan, MORNING + 200))
    assert 30 < number < 90
    assert f"{120 - number} entries are not published" in caplog.text


def test_entry_that_is_larger_than_a_shard_does_not_stop_the_others(shop, small_shards, caplog):
    assert publish(plan_of(shop, {"tick": TICK, "long" * 100: TICK}, MORNING), MORNING + 200) == ["tick"]
    assert "1 entries are not published" in caplog.text


def test_pending_due_times_that_do_not_fit_in_the_shard_are_published_later(shop, monkeypatch):
    """An entry with `catch_up="all"` can open a hundred due times at once, of which each needs 14 bytes."""
    monkeypatch.setattr("coord_core.client.arguments.VALUE_BYTES_MAX", 4_000)
    names = [name for name in map(str, range(1_000)) if shard_of(name) == 0][:10]
    schedule = {name: {**TICK, "options": {"catch_up": "all"}} for name in names}
    plan, now_ms = plan_of(shop, schedule, MORNING), MORNING + 60_000
    shard_plan = plan.next()
    opened = []
    while shard_plan.next_ms <= now_ms:  # the broker accepts no message
        opened.append(len(list(shard_plan.open(now_ms))))
        shard_plan.close(now_ms)
    assert opened == [100, 100, *[0] * 8]
    found = [name for second in range(1, 11) for name in publish(plan, now_ms + second * 1_000)]
    assert set(found) == set(names)


def test_write_of_a_beat_with_an_outdated_plan_is_refused(shop):
    """If two beats both act as the leader, the second one to write must read again, so one due time never has two ids."""
    shop.app.conf.beat_schedule = {"tick": TICK}
    settings = BeatSettings.read(shop.app)
    entries = entries_of(shop.app, entry_map(shop.client, settings).rows(), Keyring())
    first, second = (Plan(StoredProgress(shop.client, settings), entries, settings, now_ms=1_000) for _ in range(2))
    assert [due_ms for _, due_ms in first.next().open(1_200)] == [1_200]
    with pytest.raises(errors.LeadershipLost):
        list(second.next().open(1_250))
    third = Plan(StoredProgress(shop.client, settings), entries, settings, now_ms=1_300)
    assert [due_ms for _, due_ms in third.next().open(1_300 + 1_000)] == [1_200]


@pytest.mark.more
def test_clock_that_is_set_back_pauses_no_entry_for_long(shop):
    """Entries that are due several times in the repeated half an hour run again, the others do not."""
    schedule = {name: {"task": FOLLOW, "schedule": value} for name, value in (("often", 60), ("daily", crontab(20, 7)))}
    plan_of(shop, schedule, MORNING)
    ahead_ms = MORNING + HOUR // 2
    assert sorted(publish(plan_of(shop, schedule, ahead_ms), ahead_ms)) == ["daily", "often"]
    assert publish(plan_of(shop, schedule, MORNING), ahead_ms) == [], "another machine's clock differs"
    plan = plan_of(shop, schedule, MORNING, was_set_back=True)
    assert plan.next().next_ms == MORNING + 60_000
    assert publish(plan, ahead_ms) == ["often"]


@pytest.mark.more
def test_beat_whose_clock_was_years_ahead_does_not_stop_the_schedule(shop):
    shop.app.conf.beat_schedule = {"tick": TICK}
    settings = BeatSettings.read(shop.app)
    entries = {"tick": entries_of(shop.app, {}, Keyring())["tick"]}
    for now_ms in (10**12, 1_000):
        plan = Plan(StoredProgress(shop.client, settings), entries, settings, now_ms)
        assert plan.next().next_ms == now_ms + 200


def test_schedule_that_raises_is_tried_again_later_and_does_not_stop_the_others(shop, caplog):
    class Failing(IntervalSchedule):
        is_broken = False

        def remaining_estimate(self, last_run_at):
            if Failing.is_broken:
                raise ValueError("the calendar is missing")
            return last_run_at + self.run_every - self.now()

    entries = {"failing": {"task": FOLLOW, "schedule": Failing(3600)}, "sound": {"task": FOLLOW, "schedule": crontab(0)}}
    plan, due_ms = plan_of(shop, entries, MORNING), MORNING + HOUR
    Failing.is_broken = True
    assert publish(plan, due_ms) == ["sound"]
    assert "cannot calculate the next due time of entry failing" in caplog.text
    assert plan.next().next_ms == due_ms + SCHEDULE_ERROR_RETRY_MS
    Failing.is_broken = False
    assert publish(plan, due_ms + SCHEDULE_ERROR_RETRY_MS) == ["failing"]
