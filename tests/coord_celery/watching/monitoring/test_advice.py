"""A problem names its real cause, and its advice fits the task and is not repeated."""

import json
import time

import pytest
from coord_celery.cluster.paths import WORKFLOW_TASK, lock_path
from coord_celery.watching.monitoring.arguments import shown_key
from coord_celery.watching.reports.queues import QueueReport
from coord_celery.worker.membership import MORE_QUEUES, LongTask

from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.stage import Stage, delivery, sent
from tests.support.waiting import until

WRONG_QUEUE = "were sent to the queue reprots, which no worker with the plugin consumes"
LOST_MESSAGE = "If the message is lost"


@pytest.fixture
def stage(app, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.states.JOINING_S", -60)
    app.conf.coord_events_topic = "/celery/events"
    stage = Stage(app.coord_link.client())
    stage.worker()
    stage.publish(delivery("old", "started", "succeeded", name="shop.other", ago=3_600))
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def duplicate_of(task_id):
    return [{"type": "coord-duplicate", "uuid": task_id, "hostname": "web", "count": 2}]


@pytest.mark.parametrize("is_replaceable", [False, True])
@pytest.mark.parametrize("source", ["event", "reservation"])
def test_wrong_queue_of_a_singleton_task_is_named_instead_of_a_lost_message(stage, console, source, is_replaceable):
    if source == "event":
        stage.reserve("a", ago=60, is_replaceable=is_replaceable, options=None)
        stage.publish(sent("a", queue="reprots"))
    else:
        stage.reserve("a", ago=60, is_replaceable=is_replaceable, options={"queue": "reprots"})
    assert console.worst() == ("warning", f"Calls of shop.sync {WRONG_QUEUE}")
    text = console.get("/").text
    assert LOST_MESSAGE not in text
    assert (f"queue clear shop.sync '{shown_key('7')}'" in text) != is_replaceable
    assert "the queue reprots" in console.get("/work/task?id=a").text


def test_wrong_queue_of_a_debounced_task_is_named(app, declare, stage, console, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.checks.calls.LATE_S", -3_600)
    monkeypatch.setattr("coord_celery.events.calls.PAUSE_S", 0)
    declare(debounce=60).apply_async((7,), queue="reprots")
    until(lambda: WRONG_QUEUE in console.get("/").text, "the queue is named", poll_s=0.1)


def test_plain_and_singleton_calls_to_one_wrong_queue_are_one_problem(stage, console):
    stage.reserve("a", ago=60, options={"queue": "reprots"})
    stage.publish(sent("a", queue="reprots"), sent("b", name="shop.plain", queue="reprots"))
    assert f"Calls of shop.plain, shop.sync {WRONG_QUEUE} At least 2 of them" in console.get("/").text


def test_recent_call_to_a_wrong_queue_is_a_notice_once_it_blocks_others(stage, console, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.checks.calls.LATE_S", 3_600)
    stage.reserve("a", ago=1, options={"queue": "reprots"})
    assert console.worst()[0] == "good"
    stage.publish(duplicate_of("a"))
    assert console.worst() == ("notice", f"Calls of shop.sync {WRONG_QUEUE}")


@pytest.mark.parametrize(
    ("options", "queues"),
    [
        ({"queue": "celery"}, ()),
        (None, ()),
        ({"queue": ["reprots"]}, ()),
        ({"queue": "reprots", "exchange": "topics"}, ()),
        ({"queue": "reprots"}, (MORE_QUEUES,)),
    ],
)
def test_message_may_be_lost_unless_its_queue_is_known_to_be_wrong(stage, console, options, queues):
    stage.worker("w2", dispatches=False, queues=queues)
    stage.reserve("a", ago=60, options=options)
    text = console.get("/").text
    assert LOST_MESSAGE in text
    assert "were sent to" not in text


def test_measured_queue_without_a_worker_is_reported_once(stage, console):
    stage.report(QueueReport("celery", left_at=0), QueueReport("reprots", 1))
    stage.reserve("a", ago=60, options={"queue": "reprots"})
    assert console.worst()[1] == "The queue reprots has no worker: 1 message waits"
    assert WRONG_QUEUE not in console.get("/").text


def busy_key(stage, name, task_id):
    stage.publish(delivery(task_id, "started", name=name), duplicate_of(task_id))


def held_lock(stage, name, task_id):
    stage.hold(task_id, lock_path(name, task_id))
    stage.park(f"after-{task_id}", path=lock_path(name, task_id))


def long_task(stage, name, task_id):
    stage.worker(task_id, dispatches=False, long_task=LongTask(name, task_id, time.time() - 600))


def blocked_worker(stage, name, task_id):
    stage.worker(task_id, dispatches=False, long_task=LongTask(name, task_id, time.time() - 600, True, 3))


def lost_task(stage, name, task_id):
    stage.publish(delivery(task_id, "started", name=name, worker=task_id))


@pytest.mark.parametrize(
    ("cause", "kind", "advice"),
    [
        (busy_key, "blocked_key", "If it hangs"),
        (held_lock, "waiting", "If its holder hangs"),
        (long_task, "long_task", "If it hangs"),
        (blocked_worker, "blocked_worker", "If it hangs"),
        (lost_task, "lost_tasks", "call it again"),
    ],
)
def test_advice_is_shown_once_for_each_kind_of_task_but_json_and_metrics_have_all(app, stage, console, cause, kind, advice):
    names = {"id-1": "shop.sync", "id-2": "shop.sync", "id-3": "shop.sync", "id-4": "shop.mail"}
    for task_id, name in names.items():
        cause(stage, name, task_id)

    for text in (console.get("/").text, invoke(app, "why")[1]):
        assert text.count(advice) == 2
        assert all((shown_key(task_id) if cause is held_lock else task_id) in text for task_id in names)
    assert console.get("/work/kind?name=shop.sync").text.count(advice) <= 1

    problems = map(json.loads, invoke(app, "why", "--json")[1].splitlines())
    assert [advice in problem["advice"] for problem in problems if problem["kind"] == kind] == [True] * 4
    assert sum(count for labels, count in console.metrics().items() if labels[:2] == ("coord_work_problems", kind)) == 4


def with_details(events, **details):
    return [events[0] | {"coord": details}, *events[1:]]


def test_new_calls_are_advised_only_for_lost_tasks_without_acks_late(stage, console):
    stage.publish(with_details(delivery("a", "started", name="shop.late", worker="dead"), acks_late=True))
    assert console.worst() == ("notice", "1 task of the dead worker celery@dead will run again")
    assert "Check what" not in console.get("/").text
    assert console.states("state=queued") == {"a": "queued"}

    stage.publish(delivery("b", "started", name="shop.early", worker="dead"))
    assert console.worst() == ("warning", "1 task was lost with the worker celery@dead")
    text = console.get("/").text
    assert "shop.late will run again" in text
    assert "Check what shop.early has done, and call it again" in text


@pytest.mark.parametrize(("step_id", "acks_late"), [("call", False), ("step", True)], ids=["last step", "lock is gone"])
def test_lost_workflow_is_not_said_to_run_again(stage, console, monkeypatch, step_id, acks_late):
    """The task that starts a workflow has `acks_late`, and the id of the last step."""
    start = delivery("call", "started", "coord-ignored", name=WORKFLOW_TASK, ago=90, exception="Ignore('Replaced by new task')")
    step = delivery(step_id, "started", worker="dead")
    stage.publish(with_details(start, acks_late=True, key="/import"), with_details(step, acks_late=acks_late, workflow="call"))
    monkeypatch.setattr("coord_celery.watching.monitoring.workflows.ENDING_S", -60)
    assert console.worst() == ("warning", "1 task was lost with the worker celery@dead")
