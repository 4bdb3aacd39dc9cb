"""Each number of tasks is exact, or says what it lacks."""

import json
import re

import pytest
from coord_celery import Limit, limited_task, singleton_task
from coord_celery.cluster.paths import app_path, lock_path, permits_path
from coord_celery.watching.reports.queues import QueueMeter, QueueReport

from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import run, run_next, take_all
from tests.coord_celery.watching.monitoring.stage import Stage, delivery

SNAPSHOT = "coord_celery.watching.monitoring.snapshot"


@pytest.fixture
def stage(app):
    app.main = "shop"
    stage = Stage(app.coord_link.client())
    stage.worker(events_topic="")
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def declare_at_limit(app, stage, name, size, decorator=limited_task):
    @decorator(app, name=name, shared=False, limits=[Limit("crm", limit=size)])
    def task(number):
        pass

    stage.report(limits=QueueMeter(app).measure(None, []).limits)
    return task


def fill_limit(stage, size):
    if size == 1:
        stage.hold("a program", "/crm")
    else:
        assert stage.client.semaphore("/crm", size, permits=size, label="a program").acquire(0)


def park(task, count):
    for number in range(count):
        task.delay(number)
    for message in take_all(task):
        run(task, message)


def waiting_by_kind(console):
    rows = re.findall(r'<tr data-key=" (\w*)">(.*?)</tr>', console.get("/work").html.partition("</table>")[0], re.DOTALL)
    return {name: re.search(r'data-label="waiting">(?:<a[^>]*>)?([^<]*)', row)[1] for name, row in rows}


@pytest.mark.parametrize("size", [1, 2], ids=["lock", "semaphore"])
def test_calls_behind_a_shared_limit_are_counted_by_name_beyond_those_that_are_listed(app, stage, console, monkeypatch, size):
    monkeypatch.setattr(f"{SNAPSHOT}.LISTED_PER_QUEUE_MAX", 2)
    export, send = (declare_at_limit(app, stage, name, size) for name in ("export", "send"))
    fill_limit(stage, size)
    park(export, 5)
    park(send, 3)
    for path in ("/", "/work", "/work/tasks"):
        assert " 8 waiting" in console.get(path).text
    for path in ("/work/kind?name=export", "/work/tasks?name=export"):
        assert " 5 waiting" in console.get(path).text
    assert waiting_by_kind(console) == {"export": "5", "send": "3"}
    assert console.metrics()["waiting_tasks", "crm"] == 8
    assert sorted(json.loads(line)["name"] for line in invoke(app, "tasks", "--json")[1].splitlines()) == [
        *["export"] * 5,
        *["send"] * 3,
    ]


def test_search_says_that_it_lacks_the_calls_that_are_not_listed(app, stage, console, monkeypatch):
    monkeypatch.setattr(f"{SNAPSHOT}.LISTED_PER_QUEUE_MAX", 2)
    export = declare_at_limit(app, stage, "export", 2)
    fill_limit(stage, 2)
    park(export, 5)
    assert "at least 2 waiting" in console.get("/work/tasks?find=export").text


def test_run_behind_a_shared_limit_has_its_name(app, stage, console):
    seen = []

    @limited_task(app, name="my export", shared=False, limits=[Limit("crm", limit=2)])
    def export():
        seen.append(console.get("/work/tasks?name=my+export").text)

    export.delay()
    run_next(export)
    assert " 1 running" in seen[0]


def test_calls_in_more_queues_than_are_listed_wait_and_are_counted(app, stage, console, monkeypatch):
    """Each key of a singleton task has a queue of its own."""
    monkeypatch.setattr(f"{SNAPSHOT}.LISTED_QUEUES_MAX", 2)
    sync = declare_at_limit(app, stage, "sync", 2, singleton_task)
    fill_limit(stage, 2)
    park(sync, 5)
    assert list(console.states().values()) == ["waiting"] * 5
    assert "it is next" not in console.get("/work/tasks").text
    assert "is full, 2 of 2: 5 tasks wait" in console.get("/").text


def test_calls_in_more_queues_than_are_counted_are_not_said_to_be_queued(app, stage, console, monkeypatch):
    monkeypatch.setattr(f"{SNAPSHOT}.QUEUES_MAX", 2)
    sync = declare_at_limit(app, stage, "sync", 2, singleton_task)
    fill_limit(stage, 2)
    park(sync, 5)
    assert sorted(console.states().values()) == [*["unknown"] * 3, *["waiting"] * 2]
    first = console.get("/").text
    assert ("at least 2 waiting" in first, "at least 2 tasks wait" in first) == (True, True)


def test_numbers_from_truncated_listings_say_at_least(app, stage, declare, console, monkeypatch):
    assert console.metrics()["counts_incomplete",] == 0
    monkeypatch.setattr(f"{SNAPSHOT}.READ_MAX", 3)
    debounced = declare(debounce=600)
    for number in range(4):
        stage.reserve(f"queued{number}", f"q{number}")
        debounced.delay(number)
    assert "Tasks at least 3 queued at least 3 scheduled" in console.get("/").text
    for number in range(4):
        stage.hold(f"running{number}", lock_path("shop.sync", str(number)))
    assert "at least 3 running" in console.get("/work/kind?name=shop.sync").text
    assert console.metrics()["counts_incomplete",] == 1


def test_all_holders_of_a_large_limit_are_counted(stage, console):
    """One answer has 500."""
    path = permits_path("shop.sync", "")
    stage.client._client.gather(lambda each: [each.semaphore(path, 600, label=f"t{number}").acquire(0) for number in range(510)])
    assert " 510 running" in console.get("/").text


def test_records_of_finished_messages_hide_no_worker_and_no_waiting_call(stage, console, monkeypatch):
    monkeypatch.setattr(f"{SNAPSHOT}.READ_MAX", 3)
    for number in range(5):
        stage.client.value(app_path("shop", f"called/{number}")).set(b"")
    stage.hold("first")
    stage.park("second")
    first = console.get("/").text
    assert ("Tasks 1 running 1 waiting" in first, "celery celery@w1 0" in first, "not checked" in first) == (True, True, False)


def test_problems_that_are_left_out_are_counted(app, stage):
    for number in range(7):
        stage.hold(f"running{number}", lock_path("shop.sync", str(number)))
        stage.park(f"waiting{number}", path=lock_path("shop.sync", str(number)))
    assert "2 more problems of this kind are not shown" in invoke(app, "why")[1]


def test_queued_tasks_say_at_least_if_the_broker_has_more(stage, console):
    stage.reserve("known")
    stage.report(QueueReport("celery", messages=1, left_at=0))
    assert "Tasks 1 queued" in console.get("/").text
    stage.report(QueueReport("celery", messages=9, left_at=0))
    assert "Tasks at least 1 queued" in console.get("/").text


def test_numbers_from_reports_say_that_they_lag(stage, console):
    stage.outcomes("succeeded")
    first = console.get("/").text
    assert ("can be some minutes behind" in first, "Workers measure the queues" in first) == (True, True)


def test_workers_have_no_numbers_of_ended_tasks_without_events(stage, console):
    assert "Succeeded" not in console.get("/work/workers").text
    stage.publish(delivery("done", "started", "succeeded"))
    assert "Succeeded" in console.get("/work/workers").text


def test_link_to_a_task_that_has_ended_works_without_events(stage, console):
    stage.outcomes("failed", detail="ValueError")
    reported, other = (console.get(f"/work/task?id={task_id}") for task_id in ("t0", "other"))
    assert (reported.status, 'data-state="failed"' in reported.html, "ValueError" in reported.text) == (200, True, True)
    assert (other.status, "It may have ended" in other.text) == (200, True)
    assert console.get("/work/kind?name=not.reported.yet").status == 200
