"""Beats and RabbitMQ: a beat publishes only with the broker's confirmation."""

import json
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pytest
from celery import signals
from coord_celery.beat.due_times import milliseconds
from coord_celery.beat.scheduler import Scheduler
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.stored_progress import StoredProgress

from tests.coord_celery.beat.beat_processes import Beats
from tests.support.waiting import until

pytestmark = [
    pytest.mark.xdist_group("celery"),
    pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True),
]

TICK = {"task": "tests.coord_celery.shop.follow", "schedule": 0.2, "args": [None], "options": {"catch_up": "all"}}


@pytest.fixture
def start_beat(make_shop):
    """Start a beat in this process; return its shop, and a function that lets it tick until a condition is true."""
    schedulers = []

    def start(**schedule):
        shop = make_shop(ttl="3", margin="1")
        shop.app.conf.beat_schedule = schedule
        scheduler = Scheduler(shop.app)
        schedulers.append(scheduler)
        return shop, lambda condition, what: until(lambda: [scheduler.tick()] and condition(), what, timeout_s=300)

    yield start
    for scheduler in schedulers:
        scheduler.close()


def runs(shop, name="tick"):
    """Return how many tasks of an entry count as published."""
    progress = StoredProgress(shop.client, BeatSettings.read(shop.app)).entries.get(name)
    return progress.runs if progress else 0


def due_times_in(shop, queue):
    """Take all messages from the queue; return their due times."""
    found = []
    with shop.app.connection() as connection:
        while message := connection.default_channel.basic_get(queue, no_ack=True):
            found.append(milliseconds(datetime.fromisoformat(message.headers["coord_due"])))
    return sorted(set(found))


@pytest.mark.slow
def test_no_scheduled_run_is_lost_if_the_broker_is_killed(start_beat, rabbitmq):
    """The broker stops responding during a publish, and is killed.  Unconfirmed tasks are published again."""
    # A beat catches up with at most 100 due times, and on a busy machine the broker takes minutes to start.
    shop, tick_until = start_beat(tick={**TICK, "schedule": 2.0})
    tick_until(lambda: runs(shop) >= 2, "it publishes")
    rabbitmq.pause()
    sending, sent = threading.Event(), threading.Event()
    signals.before_task_publish.connect(lambda **_: sending.set(), weak=False, dispatch_uid="sending")
    signals.after_task_publish.connect(lambda **_: sent.set(), weak=False, dispatch_uid="sent")

    back = threading.Event()
    try:
        with ThreadPoolExecutor(1) as thread:
            ticking = thread.submit(tick_until, back.is_set, "the broker is back")
            try:
                assert sending.wait(60)
                assert not sent.wait(0.5), "the task counts as sent without a confirmation"
            finally:
                rabbitmq.stop(signal.SIGKILL)
                try:
                    rabbitmq.start()
                finally:
                    back.set()
            ticking.result()
    finally:
        signals.before_task_publish.disconnect(dispatch_uid="sending")
        signals.after_task_publish.disconnect(dispatch_uid="sent")
    number = runs(shop) + 3
    tick_until(lambda: runs(shop) >= number, "it publishes again")
    found = due_times_in(shop, shop.app.conf.task_default_queue)
    assert found == list(range(found[0], found[-1] + 1, 2000))


@pytest.mark.more
def test_guarded_task_that_two_beats_have_published_runs_once(make_shop):
    """The first beat is killed before it has stored that the broker has the task."""
    shop = make_shop()
    worker, beats = shop.start_worker("-c", "1"), Beats(shop, every=1, task="in_turn")
    try:
        beats.wait_killed(beats.start(dies="after-publish 1"))
        (task_id,) = re.findall("task id (.*)", (shop.directory / "beat0.log").read_text())
        shop.run_of(task_id, ended=True)
        beats.start()
        until(lambda: worker.log.read_text().count(f"in_turn[{task_id}] received") == 2, "the next beat publishes it again")
        until(lambda: len(shop.runs()) >= 3, "later ones run")
    finally:
        for process in beats.processes:
            process.kill()
            process.wait()
    assert [run.task_id for run in shop.runs()].count(task_id) == 1


@pytest.mark.slow
def test_full_queue_holds_up_only_its_own_tasks(start_beat, rabbitmq):
    shop, tick_until = start_beat(tick=TICK, full={**TICK, "options": {**TICK["options"], "queue": "full"}})
    tick_until(lambda: runs(shop, "full"), "the queue exists")
    rabbitmq.control(
        "set_policy", "--apply-to", "queues", "full", "^full$", json.dumps({"max-length": 0, "overflow": "reject-publish"})
    )
    try:
        before = runs(shop, "full")
        number = runs(shop) + 10
        tick_until(lambda: runs(shop) >= number, "the other entry goes on")
        assert runs(shop, "full") <= before + 1
    finally:
        rabbitmq.control("clear_policy", "full")
    tick_until(lambda: runs(shop, "full") > before + 10, "it is caught up")
