"""What a worker or the cluster has last said is not shown as true after the broker or the worker has gone."""

import os
import signal
import time

import pytest
from coord_celery.watching.reports.queues import QueueReport, ServerReport
from coord_celery.worker.membership import BUSY, DISCONNECTED, IDLE

from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import take_all
from tests.coord_celery.watching.monitoring.stage import Stage, delivery
from tests.support.waiting import until


@pytest.fixture
def stage(app):
    app.main = "shop"
    return Stage(app.coord_link.client())


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def test_calls_that_a_worker_dropped_at_a_restart_of_redis_are_not_blamed_on_it(stage, console):
    now = time.time()
    stage.worker(activity=IDLE, activity_since=now - 45, disconnected_at=now - 50)
    stage.report(server=ServerReport(restarted_at=now - 48))
    stage.publish(delivery("dropped", ago=60), delivery("back", ago=60), delivery("back", "started", "succeeded", ago=40))
    level, text = console.headline()
    assert (level, text.startswith("1 prefetched call of shop.sync did not come back from the broker: Redis")) == ("warning", True)
    assert "Its pool" not in console.get("/").text

    stage.report(QueueReport("celery", messages=5, filled_at=now - 10, moved_at=now, empty_at=now - 55, left_at=0))
    assert console.headline()[0] == "good"  # it may be in the queue
    stage.publish(delivery("held", ago=45))
    assert "Its pool may fail" in console.get("/").text


@pytest.mark.slow
def test_worker_reports_that_it_has_dropped_its_prefetched_calls(site, monkeypatch):
    monkeypatch.setenv("INCIDENTS_TOPIC", "/celery/events")
    site.worker("one@box")
    result = site.app.tasks["ping"].apply_async(countdown=3_600)
    until(lambda: "one@box" in site.console.get(f"/work/task?id={result.id}").text, "the worker has the call", poll_s=0.3)
    os.killpg(site.redis.pid, signal.SIGKILL)
    until(lambda: "lost the broker" in site.console.get(f"/work/task?id={result.id}").text, "it is dropped", poll_s=0.3)


def test_last_report_of_a_silent_worker_is_not_believed(app, stage, console, monkeypatch):
    async def all_are_silent(_, sessions):
        return set(sessions)

    now = time.time()
    stage.worker(activity=DISCONNECTED, activity_since=now - 60)
    stage.report(QueueReport("celery", messages=5, filled_at=now - 60, moved_at=now - 60, left_at=0))
    assert "is connected to the broker" in console.headline()[1]

    monkeypatch.setattr("coord_celery.watching.monitoring.snapshot._silent_sessions", all_are_silent)
    first = console.get("/").text
    assert "no sign of life from celery@w1" in first
    assert [each for each in ("connected to the broker", "Start more workers", "has no worker") if each in first] == []
    assert "no sign of life" in console.get("/work/workers").text
    assert "silent" in invoke(app, "workers")[1]


@pytest.mark.slow
def test_worker_that_cannot_close_its_session_is_silent(site):
    worker = site.worker("one@box")
    until(lambda: "one@box" in site.console.get("/work/workers").text, "the worker has joined", poll_s=0.3)
    os.killpg(worker.pid, signal.SIGKILL)
    until(lambda: "no sign of life from one@box" in site.console.get("/").text, "it is silent", poll_s=0.3)


@pytest.mark.parametrize(("activity", "state"), [(IDLE, "unknown"), (BUSY, "queued")])
def test_purged_replaceable_call_is_not_queued_unless_a_worker_may_have_it(app, stage, declare, console, activity, state):
    queue = QueueReport(app.conf.task_default_queue, left_at=0)
    stage.worker(queues=(queue.name,), activity=activity)
    sync = declare(on_duplicate="replace")
    result = sync.delay(7)
    stage.report(queue)
    assert console.states() == {result.id: "queued"}
    take_all(sync)
    stage.report(queue, ago=-60)
    assert console.states() == {result.id: state}
