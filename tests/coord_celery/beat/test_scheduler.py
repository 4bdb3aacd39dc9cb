"""The scheduler, ticked by hand, against a real cluster and a real broker."""

import re
import threading
from contextlib import closing
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path

import celery
import coord_celery
import pytest
from amqp.exceptions import MessageNacked
from celery.beat import BeatLazyFunc
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab
from coord_celery import singleton_task
from coord_celery.beat.due_times import moment
from coord_celery.beat.entries import BeatEntries, entry_map
from coord_celery.beat.plan import BATCH
from coord_celery.beat.scheduler import Scheduler
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.sharded_map import ShardedMap, shard_of
from coord_celery.beat.stored_progress import StoredProgress

from coord_core import Candidacy, errors
from tests.coord_celery.beat.plans import HOUR, MORNING
from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.queued import published
from tests.coord_celery.relay import Relay
from tests.coord_celery.shop import make_app
from tests.support.waiting import until

FOLLOW = "tests.coord_celery.shop.follow"
GUARDED = "tests.coord_celery.shop.guarded"
TICK = {"task": FOLLOW, "schedule": 0.2, "args": [None]}


class Beat:
    """A beat in this process.  It ticks while a test waits for a condition."""

    def __init__(self, shop, scheduler_cls=Scheduler, app=None):
        self.shop = shop
        self.scheduler = scheduler_cls(app or shop.app)

    def until(self, condition, what):
        def ticked():
            self.scheduler.tick()
            return condition()

        return until(ticked, what, poll_s=0.05)

    def wait_published(self, number, name="tick"):
        self.until(lambda: len(published(self.shop, name)) >= number, f"{number} due times of {name} are published")
        return published(self.shop, name)

    def leads(self):
        return self.scheduler._plan is not None

    def has_nothing_to_do(self):
        return self.leads() and self.scheduler._plan.next().next_ms == float("inf")


@pytest.fixture
def start_beat(shop):
    """Start a beat with these entries."""
    beats = []

    def start(scheduler_cls=Scheduler, app=None, **schedule):
        (app or shop.app).conf.beat_schedule = schedule
        beats.append(Beat(shop, scheduler_cls, app))
        return beats[-1]

    yield start
    for beat in beats:
        beat.scheduler.close()


def test_scheduler_that_is_built_for_the_banner_connects_to_nothing(shop):
    before = {*threading.enumerate()}
    scheduler = Scheduler(shop.app, lazy=True)
    assert scheduler.info.endswith("election /celery/beat/shop")
    assert {*threading.enumerate()} <= before, "those of earlier tests may end meanwhile"
    scheduler.close()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"coord_beat_catch_up": "some"}, "one of skip, one, all"),
        ({"coord_beat_election": "beat"}, "coord_beat_election must be a path"),
        ({"beat_schedule": {"tick": {**TICK, "options": {"catch_up": "none"}}}}, "one of skip, one, all"),
    ],
    ids=str,
)
def test_wrong_setting_ends_a_beat_when_it_starts(shop, settings, message):
    shop.app.conf.update(settings)
    with pytest.raises(ImproperlyConfigured, match=message):
        Scheduler(shop.app)


def test_running_beat_follows_entries_that_are_added_disabled_or_removed(shop, start_beat):
    beat = start_beat(tick=TICK)
    beat.wait_published(1)
    entries = BeatEntries(shop.app)
    assert entries.add("added", FOLLOW, 0.1, [{"at": timedelta(0).total_seconds()}])
    assert not entries.add("added", FOLLOW, 0.1, [{"at": 0.0}]), "the same again changes nothing"
    beat.wait_published(2, "added")
    assert entries.disable("tick")
    assert entries.remove("added")
    assert not entries.remove("added")
    beat.until(beat.has_nothing_to_do, "the beat has heard of it")
    count = len(published(shop)), len(published(shop, "added"))
    assert entries.enable("tick")
    beat.wait_published(count[0] + 2)
    assert len(published(shop, "added")) == count[1]


@pytest.mark.parametrize(("ahead_ms", "every_ms"), [(24 * HOUR, HOUR), (HOUR // 2, HOUR // 60)], ids=["a day", "half an hour"])
def test_schedule_continues_when_a_clock_that_was_ahead_is_set_back(start_beat, monkeypatch, ahead_ms, every_ms):
    """The clock is set back while the beat leads, as can happen after a machine boots."""
    now_ms = [MORNING + ahead_ms]
    monkeypatch.setattr("coord_celery.beat.scheduler._now_ms", lambda: now_ms[0])
    beat = start_beat(often={"task": FOLLOW, "schedule": every_ms / 1000})
    beat.until(beat.leads, "the beat leads")
    now_ms[0] = MORNING
    counts_from_the_present = lambda: beat.leads() and beat.scheduler._plan.next().next_ms == MORNING + every_ms  # noqa: E731
    beat.until(counts_from_the_present, "due times count from the present")


@pytest.mark.more
def test_many_tasks_of_one_shard_cost_one_write_for_each_batch(shop, start_beat, monkeypatch):
    now_ms, writes, write = [MORNING], [], ShardedMap.write
    monkeypatch.setattr("coord_celery.beat.scheduler._now_ms", lambda: now_ms[0])
    names = [name for name in map(str, range(10_000)) if shard_of(name) == 0][: 3 * BATCH]
    beat = start_beat(**{name: {"task": FOLLOW, "schedule": 3600, "args": [None]} for name in names})
    beat.until(beat.leads, "the beat leads")
    monkeypatch.setattr(ShardedMap, "write", lambda *arguments: writes.append(1) or write(*arguments))
    now_ms[0] = MORNING + HOUR
    beat.scheduler.tick()
    assert all(published(shop, name) for name in (names[0], names[-1]))
    assert len(writes) == 3 + 1


def test_list_shows_the_progress_of_every_entry(shop, start_beat):
    beat = start_beat(tick=TICK, nightly={"task": FOLLOW, "schedule": crontab(minute=30, hour=4)})
    entries = BeatEntries(shop.app)
    entries.add("weekly", FOLLOW, crontab(0, 12, day_of_week="mon"))
    entries.disable("weekly")
    beat.wait_published(2)
    nightly, tick, weekly = (asdict(entry) for entry in entries.list())
    next_due = nightly.pop("next_due")
    assert (next_due.hour, next_due.minute) == (4, 30)
    never = {"runs": 0, "last_due": None, "fault": ""}
    assert nightly == {
        "name": "nightly",
        "task": FOLLOW,
        "schedule": "crontab 30 4 * * *",
        "enabled": True,
        "added": False,
        **never,
    }
    assert tick["runs"] >= 1
    assert tick["next_due"] > tick["last_due"]
    assert (weekly["schedule"], weekly["enabled"], weekly["added"]) == ("crontab 0 12 * * mon", False, True)
    assert weekly["next_due"] is None


def test_entry_is_published_only_if_an_app_with_the_key_has_signed_it(shop, start_beat):
    """Every client with an access token can store an entry."""
    entries = BeatEntries(shop.app)
    entries.add("unsigned", FOLLOW, 0.1, [1])
    shop.app.conf.coord_signing_key = "k" * 32
    entries.add("signed", FOLLOW, 0.1, [1])
    beat = start_beat(tick=TICK)
    beat.wait_published(1, "signed")
    assert not published(shop, "unsigned")
    assert [entry.fault for entry in entries.list()] == ["", "", "it is not signed"]
    assert entries.sign("unsigned")
    assert not entries.sign("unsigned"), "it is signed already"
    beat.wait_published(1, "unsigned")
    pages = entry_map(shop.client, BeatSettings.read(shop.app))
    pages.change("signed", lambda row: {**row, "args": [2]})
    assert "does not match" in entries.list()[0].fault


def test_beat_continues_while_its_key_file_cannot_be_read(shop, start_beat, tmp_path):
    """This happens while the file is replaced."""
    keys = tmp_path / "keys"
    keys.write_text("k" * 32)
    shop.app.conf.coord_signing_key_file = str(keys)
    entries = BeatEntries(shop.app)
    entries.add("added", FOLLOW, 0.1, [1])
    beat = start_beat(tick=TICK)
    beat.wait_published(1, "added")
    entries.add("later", FOLLOW, 0.1, [1])
    keys.unlink()
    beat.wait_published(1, "later")


def test_damaged_data_in_the_cluster_stops_no_other_entry(shop, start_beat):
    settings = BeatSettings.read(shop.app)
    good = {"task": FOLLOW, "schedule": ["every", "0.1"], "args": [1], "kwargs": {}, "options": {}, "enabled": True, "since_ms": 0}
    damaged = {
        "no fields": {"task": FOLLOW},
        "no list": {**good, "args": 7},
        "no schedule": {**good, "schedule": ["crontab", "a b c d e"]},
        "no place": {**good, "schedule": ["solar", "sunset 1 2 3"]},
        "no switch": {**good, "enabled": "?"},
        "no time": {**good, "options": {"time_limit": "a minute"}},
        "no choice": {**good, "options": {"catch_up": "?"}},
    }
    entries, progress = entry_map(shop.client, settings), ShardedMap(shop.client, f"{settings.path}/progress")
    for name, row in {**damaged, "tick": {"enabled": 7}}.items():
        entries.change(name, lambda _, row=row: row)
    progress.change("tick", lambda _: {"rule": "?", "until_ms": 10**30})
    lost = next(name for name in map(str, range(1_000)) if shard_of(name) not in map(shard_of, (*damaged, "tick")))
    shop.client.value(f"{settings.path}/entries/{shard_of(lost)}").set(b'{"a": 1')
    shop.client.value(f"{settings.path}/progress/{shard_of(lost)}").set(b"[]")
    start_beat(tick=TICK).wait_published(2)
    assert {entry.name for entry in BeatEntries(shop.app).list() if entry.fault} == set(damaged)
    with pytest.raises(errors.InvalidRequest, match="delete this value first"):
        BeatEntries(shop.app).add(lost, FOLLOW, 5)


def test_entry_list_includes_periodic_tasks_added_at_app_finalization(shop):
    app = make_app(shop.environment)
    add = lambda sender, **_: sender.add_periodic_task(5, sender.signature(FOLLOW), name="late", catch_up="all")  # noqa: E731
    app.on_after_finalize.connect(add)
    assert [entry.name for entry in BeatEntries(app).list()] == ["late"]


@pytest.mark.quick(3)
@pytest.mark.parametrize(
    ("act", "message"),
    [
        (lambda entries: entries.add("tick", FOLLOW, 5), "entry of beat_schedule"),
        (lambda entries: entries.remove("tick"), "disable it"),
        (lambda entries: entries.disable("unknown"), "no entry named 'unknown'"),
        (lambda entries: entries.add("new", FOLLOW, 5, [object()]), "cannot be stored as JSON"),
        (lambda entries: entries.add("new", FOLLOW, 5, options={"catch_up": "none"}), "one of skip, one, all"),
        (lambda entries: entries.add("new", FOLLOW, 0), "from 0.001"),
        (lambda entries: entries.add("new", FOLLOW, "5"), "cannot be stored"),
    ],
)
def test_invalid_entry_is_refused_with_a_hint(shop, act, message):
    shop.app.conf.beat_schedule = {"tick": TICK}
    with pytest.raises(errors.RequestError, match=message):
        act(BeatEntries(shop.app))


def test_code_blocks_of_the_beat_manual_run_and_add_their_entries(shop):
    """The blocks run in order, except for those that need another package."""
    text = (Path(coord_celery.__file__).parent.parent / "beat.md").read_text()
    for block in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
        if "redbeat" not in block:
            exec(block, {"app": shop.app, "crontab": crontab})
    assert {entry.name for entry in BeatEntries(shop.app).list()} == {"hourly-totals", "newsletter"}


def test_singleton_task_is_not_published_again_while_it_waits_in_the_queue(start_beat, caplog):
    """The beat continues: these due times count as published."""
    caplog.set_level("INFO", "coord.celery")
    beat = start_beat(tick=TICK, single={**TICK, "task": GUARDED, "args": ["name"]})
    beat.wait_published(4)
    ((task_id,),) = beat.wait_published(1, "single").values()
    assert f"beat: single not sent: task {task_id} is queued or running already" in caplog.messages
    assert not [text for text in caplog.messages if text.startswith("beat: tick not sent")]


def test_beat_logs_that_a_duplicate_is_ignored(shop, start_beat, caplog):
    caplog.set_level("INFO", "coord.celery")

    @singleton_task(shop.app, name="ignored", shared=False, on_duplicate="ignore")
    def ignored(): ...

    beat = start_beat(single={"task": "ignored", "schedule": 0.2})
    beat.until(lambda: "beat: single not sent: its task is queued or running already" in caplog.messages, "it says so")


class Interrupted(Scheduler):
    """A scheduler that exits after the broker has received a task, before the cluster records that."""

    def apply_async(self, entry, **options):
        super().apply_async(entry, **options)
        raise KeyboardInterrupt


def test_task_that_was_published_before_the_beat_died_is_not_published_again(shop, start_beat):
    first = start_beat(Interrupted, tick=TICK)
    with pytest.raises(KeyboardInterrupt):
        first.wait_published(2)
    first.scheduler.close()
    second = start_beat(tick=TICK)
    assert {len(ids) for ids in second.wait_published(3).values()} == {1}


@pytest.mark.more
def test_interrupted_publish_is_repeated_if_redis_forbids_scripts(shop, start_beat, redis_client, caplog):
    """Both messages have the same id, so a singleton task is not a duplicate of itself."""
    redis_client.acl_setuser("plain", enabled=True, nopass=True, keys=["*"], channels=["*"], categories=["+@all", "-@scripting"])
    shop.app.conf.broker_url = shop.environment["SHOP_BROKER"].replace("://", "://plain:any@")
    single = {**TICK, "task": GUARDED, "args": ["name"]}
    first = start_beat(Interrupted, single=single)
    with pytest.raises(KeyboardInterrupt):
        first.wait_published(2, "single")
    first.scheduler.close()
    assert "allow the commands EVALSHA" in caplog.text
    second = start_beat(single=single)
    second.until(lambda: [len(ids) for ids in published(shop, "single").values()] == [2], "it is published again")
    (ids,) = published(shop, "single").values()
    assert len(set(ids)) == 1


class ShutDown(Scheduler):
    """A scheduler that a signal interrupts before its second task."""

    sent = 0

    def apply_async(self, entry, **options):
        self.sent += 1
        if self.sent == 2:
            raise SystemExit
        return super().apply_async(entry, **options)


def test_next_beat_publishes_only_the_rest_of_an_interrupted_batch(shop, start_beat):
    """Both entries are in one shard, so they are opened together."""
    other = next(name for name in map(str, range(1_000)) if shard_of(name) == shard_of("tick"))
    first = start_beat(ShutDown, **{"tick": TICK, other: TICK})
    with pytest.raises(SystemExit):
        first.wait_published(9)
    first.scheduler.close()
    start_beat(**{"tick": TICK, other: TICK}).wait_published(2)
    both = [published(shop, name) for name in ("tick", other)]
    assert [len(ids) for found in both for ids in found.values()] == [1] * sum(map(len, both))
    assert next(iter(both[0])) == next(iter(both[1]))


class SwallowsExit(Scheduler):
    """Celery's signal handler runs with the second task; the `SystemExit` that it raises is lost in an object's `__del__`."""

    sent = 0

    def apply_async(self, entry, **options):
        self.sent += 1
        if self.sent == 2:
            self.close()
        return super().apply_async(entry, **options)


def test_beat_exits_even_if_system_exit_is_swallowed(shop, start_beat):
    """Celery's results send requests to Redis in `__del__`, so a signal sometimes arrives during that method."""
    beat = start_beat(SwallowsExit, tick=TICK)
    beat.until(lambda: beat.scheduler.sent >= 2, "the signal has come")  # a late tick still publishes all that is due
    sent = beat.scheduler.sent
    with pytest.raises(SystemExit):
        beat.scheduler.tick()
    assert len(published(shop)) == sent
    beat.scheduler.close()
    assert shop.client.election("/celery/beat/shop").leader() is None


def test_task_is_published_when_the_broker_can_be_reached_again(shop, start_beat, redis_socket, tmp_path, caplog):
    """The first due time that has passed is published."""
    way = tmp_path / "broker.sock"
    shop.app.conf.broker_url = f"redis+socket://{way}"
    beat = start_beat(tick=TICK)
    beat.until(lambda: "cannot reach the broker" in caplog.text, "a task is due")
    until_ms = StoredProgress(shop.client, BeatSettings.read(shop.app)).entries["tick"].until_ms
    way.symlink_to(redis_socket)
    assert next(iter(beat.wait_published(2))) == until_ms + 200


def test_beat_that_cannot_reach_the_broker_lets_another_one_lead(shop, start_beat):
    """The other beat publishes the due times that this one left open."""
    cut_off = start_beat(app=make_app({**shop.environment, "SHOP_BROKER": "redis+socket:///nowhere"}), tick=TICK)
    election = shop.client.election("/celery/beat/shop")
    until(election.leader, "the one without a broker leads")
    other = start_beat(tick=TICK)
    until(election.candidates, "the other one stands by")
    cut_off.until(lambda: other.scheduler.tick() is not None and published(shop), "the other one publishes")
    assert other.leads()
    cut_off.until(lambda: not cut_off.leads(), "the first one notices it")


@on_both_brokers
@pytest.mark.parametrize("password", ["", "-old"], ids=["may not write", "old password"])
def test_standby_that_starts_later_publishes_what_the_leader_could_not(
    shop, start_beat, broker_url, reading_user, password, caplog
):
    with closing(Relay(broker_url)) as relay, shop.app.connection_for_read() as connection:
        broken = start_beat(app=make_app({**shop.environment, "SHOP_BROKER": relay.url_of(reading_user + password)}), tick=TICK)
        broken.until(broken.leads, "it leads")
        until_ms = StoredProgress(shop.client, BeatSettings.read(shop.app)).entries["tick"].until_ms
        broken.until(lambda: "trying again" in caplog.text, "it fails")
        progress = StoredProgress(shop.client, BeatSettings.read(shop.app)).entries["tick"]
        assert progress.runs == 0
        other, queue = start_beat(tick=TICK), connection.SimpleQueue(shop.app.amqp.queues[shop.app.conf.task_default_queue])
        broken.until(
            lambda: other.scheduler.tick() is not None and queue.queue.queue_declare().message_count > 1, "the other one publishes"
        )
        first, second = (queue.get_nowait().headers["coord_due"] for _ in range(2))
    assert second != first == moment(min(progress.open_ms, default=until_ms + 200)).isoformat()


def test_beat_is_a_candidate_once_after_an_unexpected_error(shop, start_beat, monkeypatch):
    wait_elected, calls = Candidacy.wait_elected, []

    def fail_once(candidacy):
        calls.append(candidacy)
        if len(calls) == 1:
            raise RuntimeError
        return wait_elected(candidacy)

    monkeypatch.setattr(Candidacy, "wait_elected", fail_once)
    monkeypatch.setattr("coord_celery.beat.election._RETRY_S", 0.01)
    beat = start_beat(tick=TICK)
    until(lambda: len(calls) > 1, "it enters again")
    beat.wait_published(1)
    assert not shop.client.election("/celery/beat/shop").candidates()


def test_due_time_that_a_full_cluster_refuses_is_published_when_there_is_room(shop, start_beat, monkeypatch):
    """With a million values, the beat can still overwrite its progress, but cannot reserve a key."""
    refused_ids = []

    def refuse(client, path, wanted, **options):
        refused_ids.append(wanted.task_id)
        raise errors.LimitExceeded("values: at most 1000000")

    with monkeypatch.context() as full:
        full.setattr("coord_celery.publishing.publish.reserve", refuse)
        beat = start_beat(tick=TICK, nightly={"task": GUARDED, "schedule": 0.2, "args": ["k"]})
        beat.until(lambda: refused_ids and published(shop), "only the plain task is published")
    assert next(iter(beat.wait_published(1, "nightly").values())) == refused_ids[:1]


def test_task_rejected_by_the_broker_does_not_block_others_or_change_the_leader(shop, start_beat):
    """For example, a full RabbitMQ queue rejects messages.  The task is published when the queue has free space."""
    full = [True]

    def refuse():
        if full:
            raise MessageNacked

    refused = {**TICK, "args": [BeatLazyFunc(refuse)]}
    beat = start_beat(tick=TICK, refused=refused)
    beat.until(beat.leads, "it leads")
    standby = start_beat(tick=TICK, refused=refused)
    election = shop.client.election("/celery/beat/shop")
    until(election.candidates, "the other one stands by")
    epoch = election.leader().epoch
    beat.wait_published(6)
    assert not published(shop, "refused")
    full.clear()
    beat.wait_published(2, "refused")
    assert election.leader().epoch == epoch
    assert not standby.leads()


@pytest.mark.more
def test_beats_that_cannot_reach_the_broker_do_not_change_the_leader_all_the_time(shop, start_beat, monkeypatch):
    app = make_app({**shop.environment, "SHOP_BROKER": "redis+socket:///nowhere"})
    monkeypatch.setattr("coord_celery.beat.scheduler._BROKER_PAUSE_S", 0)
    beats = [start_beat(app=app, tick=TICK) for _ in range(2)]
    election = shop.client.election("/celery/beat/shop")
    until(election.candidates, "both stand in the election")
    transfers = []
    for beat in beats:
        transfer = beat.scheduler._election.transfer_leadership
        monkeypatch.setattr(beat.scheduler._election, "transfer_leadership", lambda transfer=transfer: transfers.append(transfer()))
    until(lambda: [beat.scheduler.tick() for beat in beats] and len(transfers) == 2, "each has let the other one lead")
    for _ in range(20):
        beats[0].scheduler.tick(), beats[1].scheduler.tick()
    assert len(transfers) == 2


@pytest.mark.more
def test_task_is_published_later_if_a_tool_that_replaces_apply_entry_fails(shop, start_beat, monkeypatch):
    original, calls = celery.beat.Scheduler.apply_entry, []

    def apply_entry(scheduler, entry, **options):
        calls.append(entry)
        if len(calls) == 1:
            raise ValueError("the monitor does not answer")
        return original(scheduler, entry, **options)

    monkeypatch.setattr(celery.beat.Scheduler, "apply_entry", apply_entry)
    beat = start_beat(tick=TICK)
    beat.wait_published(2)
    assert len(calls) > len(published(shop)), "the task of the failed call is published, too"


@pytest.mark.parametrize(
    ("error", "logged"),
    [
        (errors.OutcomeUnknown(errors.UNANSWERED_TEXT), "not sent, trying again: the cluster did not answer in time"),
        (TimeoutError("no confirm"), "may not have been sent, trying again: TimeoutError('no confirm')"),
    ],
    ids=["the cluster", "the broker"],
)
def test_log_says_whether_a_task_may_have_been_sent_when_an_answer_is_missing(start_beat, caplog, error, logged):
    def fail():
        raise error

    beat = start_beat(tick={**TICK, "args": [BeatLazyFunc(fail)]})
    beat.until(lambda: "trying again" in caplog.text, "the publish fails")
    assert f"beat: tick {logged}" in caplog.messages
