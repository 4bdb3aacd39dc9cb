"""A leading beat whose schedule changes all the time.  Its clock moves only when it reads, publishes or sleeps."""

import random
from dataclasses import dataclass
from datetime import datetime

import pytest
from amqp.exceptions import MessageNacked
from celery.beat import BeatLazyFunc
from coord_celery.beat.due_times import milliseconds
from coord_celery.beat.entries import BeatEntries
from coord_celery.beat.run_now import request_run
from coord_celery.beat.scheduler import Scheduler
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.sharded_map import SHARDS, shard_of

from coord_core.client.for_plugins import gather
from tests.coord_celery.beat.plans import FOLLOW, HOUR, MORNING
from tests.support.waiting import until

#: Entry names, one in each shard.
NAMES = list({shard_of(name): name for name in map(str, range(200))}.values())


@dataclass(frozen=True)
class Sent:
    name: str
    args: list
    due_ms: int
    at_ms: int


class SlowBeat(Scheduler):
    """Takes `read_ms` to read the schedule, and `publish_ms` to publish a task."""

    def __init__(self, app, read_ms, publish_ms):
        self.now_ms = MORNING
        self.read_ms = read_ms
        self.publish_ms = publish_ms
        self.sent = []
        super().__init__(app)

    def _read_plan(self, *arguments):
        plan = super()._read_plan(*arguments)
        self.now_ms += self.read_ms
        return plan

    def apply_async(self, entry, **options):
        result = super().apply_async(entry, **options)
        if result is not None:
            due_ms = milliseconds(datetime.fromisoformat(entry.options["headers"]["coord_due"]))
            self.sent.append(Sent(entry.name, list(entry.args), due_ms, self.now_ms))
        self.now_ms += self.publish_ms
        return result

    def step(self):
        """Tick and sleep, as Celery does."""
        sleep_s = self.tick()
        self.now_ms += round(1000 * sleep_s)

    def run_for(self, duration_ms, before_each_tick=lambda: None):
        end_ms = self.now_ms + duration_ms
        while self.now_ms < end_ms:
            before_each_tick()
            self.step()

    def wait_notified(self):
        until(self._election.entries_changed.is_set, "the beat is notified of the change")

    def due_times(self, name):
        return [each.due_ms for each in self.sent if each.name == name]


@pytest.fixture
def start_beat(shop, monkeypatch):
    """Start a beat with these entries, and let it read its schedule."""
    beats = []

    def start(schedule, *, read_ms=10, publish_ms=1):
        shop.app.conf.beat_schedule = schedule
        beat = SlowBeat(shop.app, read_ms, publish_ms)
        beats.append(beat)
        for module in ("scheduler", "entries"):
            monkeypatch.setattr(f"coord_celery.beat.{module}._now_ms", lambda: beat.now_ms)
        until(beat._election.lease_left_ms, "the beat leads")
        beat.step()
        return beat

    yield start
    for beat in beats:
        beat.close()


def every(seconds, *names):
    return {name: {"task": FOLLOW, "schedule": seconds, "args": [None]} for name in names}


def run_now(shop, name):
    gather(shop.client, lambda client: [request_run(client, BeatSettings.read(shop.app).path, name)])


def changer(shop, beat, kind):
    """Return a function that changes the entry `other`, or adds an entry, and waits until the beat is notified."""
    entries = BeatEntries(shop.app)
    entries.add("other", FOLLOW, 3600, [None])
    changes = {
        "add": lambda: entries.add(f"customer-{beat.now_ms}", FOLLOW, 3600, [None]),
        "change": lambda: entries.add("other", FOLLOW, 3600, [beat.now_ms]),
        "remove": lambda: entries.remove("other") or entries.add("other", FOLLOW, 3600, [None]),
        "disable": lambda: entries.disable("other") or entries.enable("other"),
        "run now": lambda: run_now(shop, "other"),
    }

    def change():
        changes[kind]()
        beat.wait_notified()

    return change


@pytest.mark.quick(1, more=4)
@pytest.mark.parametrize("kind", ["add", "change", "remove", "disable", "run now"])
def test_beat_publishes_every_due_time_while_a_large_schedule_changes(shop, start_beat, kind):
    assert len(NAMES) == SHARDS
    beat = start_beat(every(3, *NAMES), read_ms=1000, publish_ms=20)
    beat.run_for(8000, changer(shop, beat, kind))
    assert {name: beat.due_times(name)[:2] for name in NAMES} == {name: [MORNING + 3000, MORNING + 6000] for name in NAMES}


def test_request_to_run_now_is_published_while_the_schedule_changes(shop, start_beat):
    beat = start_beat(every(3600, "hourly"))
    run_now(shop, "hourly")
    beat.run_for(2000, changer(shop, beat, "change"))
    assert len(beat.due_times("hourly")) == 1


def test_refused_task_is_tried_again_after_its_pause_while_the_schedule_changes(shop, start_beat):
    attempts_ms = []

    def refuse_once():
        attempts_ms.append(beat.now_ms)
        if len(attempts_ms) == 1:
            raise MessageNacked

    beat = start_beat({"refused": {"task": FOLLOW, "schedule": 3600, "args": [BeatLazyFunc(refuse_once)]}})
    beat.now_ms = MORNING + HOUR
    beat.run_for(2000, changer(shop, beat, "change"))
    assert beat.due_times("refused") == [MORNING + HOUR]
    assert attempts_ms[1] - attempts_ms[0] >= 1000


def test_idle_beat_does_not_publish_an_entry_that_was_disabled_before_its_due_time(shop, start_beat):
    beat = start_beat(every(0.3, "disabled"))
    BeatEntries(shop.app).disable("disabled")
    beat.wait_notified()
    beat.now_ms = MORNING + 300
    beat.run_for(1000)
    assert beat.sent == []


def test_entry_that_is_disabled_while_the_broker_is_down_is_not_published_later(shop, start_beat, redis_socket, tmp_path):
    link = tmp_path / "broker.sock"
    shop.app.conf.broker_url = f"redis+socket://{link}"
    beat = start_beat(every(0.1, "disabled", "enabled"), read_ms=200)
    BeatEntries(shop.app).disable("disabled")
    beat.wait_notified()
    beat.run_for(1000)
    link.symlink_to(redis_socket)
    beat.run_for(2000)
    assert {each.name for each in beat.sent} == {"enabled"}


def test_change_is_noticed_after_the_clock_was_set_back_a_little(shop, start_beat):
    beat = start_beat(every(0.1, "often"), read_ms=200)
    beat.now_ms -= 30_000
    BeatEntries(shop.app).add("added", FOLLOW, 0.5, [None])
    beat.wait_notified()
    beat.run_for(1000)
    assert beat.due_times("added")


@pytest.mark.more
@pytest.mark.parametrize(("read_ms", "noticed_ms"), [(10, 1000), (500, 2500)], ids=["small schedule", "large schedule"])
@pytest.mark.parametrize("seed", range(3))
def test_beat_that_is_always_behind_follows_generated_changes(shop, start_beat, seed, read_ms, noticed_ms):
    """One round through the due entries takes longer than a change may wait."""
    chance, entries = random.Random(seed), BeatEntries(shop.app)
    beat = start_beat(every(0.05, *NAMES), read_ms=read_ms, publish_ms=200)
    #: For each added entry: since when it has which arguments.  None: it is removed or disabled.
    history = {name: [(0, None)] for name in ("a", "b", "c")}

    def change(name, kind):
        args = None
        if kind == "add":
            args = [beat.now_ms]
            entries.add(name, FOLLOW, 0.05, args)
            entries.enable(name)
        elif kind == "disable" and history[name][-1][1]:
            entries.disable(name)
        elif not entries.remove(name):
            return
        history[name].append((beat.now_ms, args))
        beat.wait_notified()

    for _ in range(12):
        change(chance.choice("abc"), chance.choice(["add", "add", "disable", "remove"]))
        beat.run_for(chance.choice([1, 400, 4000]))
    change("a", "add")
    beat.run_for(10_000)

    for sent in beat.sent:
        if sent.name in history:
            oldest_ms = max(at_ms for at_ms, _ in history[sent.name] if at_ms <= sent.at_ms - noticed_ms)
            assert sent.args in [args for at_ms, args in history[sent.name] if at_ms >= oldest_ms], sent
    assert history["a"][-1][1] in [sent.args for sent in beat.sent], "the last change is noticed"
    for name in NAMES:
        assert len(beat.due_times(name)) == len(set(beat.due_times(name))) > 1
