"""The problems that the first page reports: missed periodic tasks, busy workers, and tasks that sometimes fail."""

import json
import time
import uuid

import pytest
from celery.beat import ScheduleEntry
from coord_celery.beat.due_times import moment, task_id_at
from coord_celery.beat.entries import BeatEntry
from coord_celery.beat.plan import Plan
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.stored_progress import StoredProgress

import coord_core
from tests.coord_celery.monitoring.stage import Stage, delivery

BEAT = "/celery/beat/shop"


@pytest.fixture
def namespace():
    return f"/{uuid.uuid4().hex}"


@pytest.fixture
def stage(cluster, namespace):
    """An app with a worker of two processes, a beat, and events since an hour ago."""
    with coord_core.connect(f"{cluster.url.rstrip('/')}{namespace}?ttl=60s&timeout=60s") as client:
        stage = Stage(client)
        stage.worker()
        stage.publish(delivery("old", "started", "succeeded", name="shop.other", ago=3_600))
        stage.candidacy = client.election(BEAT).enter()
        yield stage


@pytest.fixture
def console(consoles, cluster, namespace):
    return consoles(f"{cluster.url.rstrip('/')}{namespace}")


def was_due(stage, namespace, ago, every=86_400, **more):
    """Store that the beat published the entry `ago` seconds ago, and return the id of that task."""
    due_ms = round(time.time() - ago) * 1000
    row = {"rule": f"every {every} since 0", "until_ms": due_ms, "last_ms": due_ms, "runs": 50, **more}
    stage.client.value(f"{BEAT}/progress/3").set(json.dumps({"nightly": row}).encode())
    return task_id_at(namespace + BEAT, "nightly", moment(due_ms))


@pytest.mark.quick(2)
@pytest.mark.parametrize(
    ("last_event", "on_first_page", "in_schedule"),
    [
        ({"type": "task-succeeded", "name": "shop.report"}, "Nobody waits", "succeeded"),
        ({"type": "task-revoked", "expired": True}, "nightly did not run 1 m", "revoked"),
        ({"type": "task-failed", "exception": "NotRegistered('shop.typo')"}, "shop.typo failed in its last run", "shop.typo"),
        ({"type": "coord-duplicate", "uuid": "old", "count": 1, "coord": {"entry": "nightly"}}, "Nobody waits", "not sent"),
        ({"type": "task-succeeded", "uuid": "another"}, "and no worker has received it", "nightly"),
    ],
)
def test_outcome_of_the_last_due_time_is_shown(stage, console, namespace, last_event, on_first_page, in_schedule):
    task_id = was_due(stage, namespace, 62)
    stage.publish([{"uuid": task_id, "hostname": "celery@w1", "worker_id": "w1", "timestamp": time.time() - 60} | last_event])
    assert on_first_page in console.get("/").text
    assert in_schedule in console.get(f"/work/beat?name={BEAT}").text


def test_frequent_beat_entry_is_reported_only_if_no_worker_receives_any_of_its_tasks(stage, console, namespace):
    was_due(stage, namespace, 1, every=5)
    assert "no worker has received it" in console.get("/").text
    stage.publish(delivery("earlier", ago=0, coord={"entry": "nightly"}))
    assert "no worker has received it" not in console.get("/").text


def test_beat_that_leads_and_does_not_publish_is_reported(stage, console, namespace):
    """This happens if its broker is down.  An entry that was removed from the schedule is not published either."""
    was_due(stage, namespace, 7_201, every=3_600)
    assert "The beat does not publish: nightly was due 1 h" in console.get("/").text
    was_due(stage, namespace, 7_201, every=3_600, removed=True)
    assert "Nobody waits" in console.get("/").text


def test_beat_marks_entries_missing_from_its_schedule_as_removed(app):
    settings, client = BeatSettings.read(app), app.coord_link.client()
    entry = BeatEntry(ScheduleEntry("nightly", "shop.report", schedule=60, app=app), True, "every 60 since 0")
    for entries in ({"nightly": entry}, {}, {"nightly": entry}):
        Plan(StoredProgress(client, settings), entries, settings, round(time.time() * 1000))
        assert StoredProgress(client, settings).entries["nightly"].removed == (not entries)


def test_busy_workers_are_reported_as_a_possible_cause_of_a_blocked_key(stage, console):
    stage.publish(delivery("a", "started"), delivery("b", "started"), delivery("prefetched"))
    stage.reserve("behind", ago=50)
    text = console.get("/").text
    assert "All processes of celery@w1 are busy, 2 of 2: it has 1 more task" in text
    assert "so it may be behind a backlog" in text


def test_task_that_sometimes_fails_or_is_retried_for_ever_is_reported(stage, console):
    stage.publish(*(delivery(f"t{n}", "started", "succeeded" if n % 2 else "failed", ago=50 - n) for n in range(12)))
    stage.publish(delivery("stubborn", "started", "retried", retries=14, name="shop.mail"))
    text = console.get("/").text
    assert "shop.sync has failed in 6 of its last 12 runs" in text
    assert "1 task of shop.mail is retried again and again, up to retry 15" in text


@pytest.mark.parametrize("kinds", [("started",), ()])
def test_only_a_running_task_is_reported_as_hanging(stage, console, kinds):
    duplicate = {"type": "coord-duplicate", "uuid": "long", "hostname": "web", "count": 2}
    stage.publish(delivery("long", *kinds), [duplicate])
    assert ("celery -A APP control terminate SIGTERM long" in console.get("/").text) == bool(kinds)


def test_console_requests_only_listed_topics(console, cluster, namespace, monkeypatch):
    """With an access token for another namespace, each other request would be a refusal in the audit log."""
    asked, topic = [], coord_core.AsyncClient.topic
    monkeypatch.setattr(coord_core.AsyncClient, "topic", lambda client, path: asked.append(path) or topic(client, path))
    assert console.get("/work").status == 200
    assert asked == []
