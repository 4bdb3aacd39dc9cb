"""The report of tasks that were lost with their worker: from the cluster's records, and for plain tasks from events."""

import json
import re
import time
from html import unescape

import msgspec
import pytest
from celery.exceptions import WorkerLostError
from coord_celery.cluster.paths import APPS, lock_path, lost_path
from coord_celery.events.losses import loss_event
from coord_celery.lost.note import Summary, subject_of

import coord_core
from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.client.lost_runs import AsyncLostRuns, LostRuns
from coord_core.protocol.jobs import LOCK, AcquireAll, Need
from coord_core.protocol.lost_runs import DismissRuns, Will
from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.site import FINE
from tests.coord_celery.watching.monitoring.stage import BEAT, LOT, Stage, delivery
from tests.support.waiting import until

PLACE = lost_path("shop")
GREEN = ("good", FINE)
ONE_LOST = ("warning", "1 task was lost with the worker celery@dead")
DISMISS = f"/work/dismiss?name={APPS}"


@pytest.fixture
def stage(app, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.states.JOINING_S", -60)
    app.conf.coord_events_topic = "/celery/events"
    stage = Stage(app.coord_link.client())
    stage.report()
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def start(client, task_id, *, key=None, worker="celery@dead", summary=None, **fields):
    """Take the lock of a run, and return it."""
    key = key or task_id
    if summary is None:
        summary = msgspec.msgpack.encode(Summary("shop.sync", task_id, key, worker, "", started=time.time(), **fields))
    path = lock_path("shop.sync", key)
    will = Will(PLACE, task_id, subject_of("shop.sync", key), summary)
    parts = []
    Jobs(client).acquire(AcquireAll(LOT, path, task_id, NO_OWNER, (Need(LOCK, path),), will=will), task_id, parts)
    return parts


@pytest.fixture
def lose(app, stage):
    """Return a function that ends the session of runs, and returns when the cluster reports them."""

    def lose(**runs):
        lost_runs = LostRuns(stage.client, PLACE)
        expected = lost_runs.reported().total + len(runs)

        def try_once():
            with coord_core.connect(re.sub(r"ttl=\w+", "ttl=1s", app.conf.coord_url)) as client:
                try:
                    held = [start(client, task_id, **fields) for task_id, fields in runs.items()]
                except coord_core.errors.SessionExpired:
                    return None
                stage.client.end_session(client.session.session_id, force=True)
                return held

        until(try_once, "the runs have started within their short lease")
        until(lambda: lost_runs.reported().total == expected, "the runs are lost")

    return lose


def events_of_dead_worker(task_id, **details):
    online = {"type": "worker-online", "hostname": "celery@dead", "worker_id": "dead"}
    received, started = delivery(task_id, "started", worker="dead")
    return [online, received | {"coord": details}, started]


def announcement(task_id):
    error = WorkerLostError("celery@dead is gone")
    return [loss_event(task_id, "shop.sync", worker="celery@dead", error=error, at=time.time(), session=7)]


def kinds_in_why(app):
    """The workers of the stage belong to another app than `app`, so `why` always finds "no_worker"."""
    problems = map(json.loads, invoke(app, "why", "--json")[1].splitlines())
    return [problem["kind"] for problem in problems if problem["level"] != "notice" and problem["kind"] != "no_worker"]


def test_worker_that_announces_a_loss_is_no_running_task(stage, console):
    stage.worker()
    stage.hold("celery", f"{PLACE}/7/lock")
    assert console.states() == {}


def test_loss_is_reported_without_events_or_workers_until_its_key_has_succeeded(app, stage, console, lose):
    lose(t1={"key": "swordfish"})
    page = console.get("/")
    assert ONE_LOST[1] in page.text
    assert "as soon as a worker of the app runs" in page.text
    assert "swordfish" not in page.html + invoke(app, "why")[1]
    assert ONE_LOST[1] in invoke(app, "why")[1]
    assert console.states() == {"t1": "lost"}
    assert "Lost with its worker" in console.get("/work/task?id=t1").text
    assert console.metrics()["lost_tasks", "shop.sync"] == 1

    stage.worker()
    jobs = Jobs(stage.client)
    jobs.release(start(stage.client, "t2", key="another"), succeeded=True, wait=True)
    jobs.release(start(stage.client, "t3", key="swordfish"), wait=True)
    assert console.worst() == ONE_LOST
    jobs.release(start(stage.client, "t4", key="swordfish"), succeeded=True, wait=True)
    assert console.worst() == GREEN
    assert console.states() == {}
    assert ("lost_tasks", "shop.sync") not in console.metrics()


@pytest.mark.more
def test_loss_with_events_is_one_problem_and_leaves_none_behind(app, stage, console, lose):
    stage.worker()
    stage.publish(events_of_dead_worker("t1", locks=True, has_will=True))
    assert console.states() == {"t1": "unknown"}, "its worker may only be cut off"
    assert kinds_in_why(app) == ["worker_gone"]

    lose(t1={})
    assert kinds_in_why(app) == ["lost_tasks"]
    stage.publish(announcement("t1"), announcement("t1"))
    assert kinds_in_why(app) == ["lost_tasks"]
    assert console.states() == {"t1": "lost"}
    assert re.search(r'data-label="lost"><a[^>]*>1<', console.get("/work/workers").html)

    assert invoke(app, "dismiss", "t1") == (0, "dismissed 1 lost task\n")
    assert console.worst() == GREEN
    assert console.states() == {"t1": "failed"}
    assert "celery@dead is gone" in console.get("/work/task?id=t1").text


def test_announcement_does_not_revive_the_worker_and_yields_to_the_real_end(stage, console, monkeypatch):
    stage.worker()
    monkeypatch.setattr("coord_celery.watching.monitoring.states.JOINING_S", 60)
    stage.publish(announcement("t0"))
    assert "celery@dead" not in console.get("/work/workers").text

    *running, succeeded = delivery("t1", "started", "succeeded", worker="dead")
    stage.publish(running, announcement("t1"))
    assert console.states() == {"t0": "failed", "t1": "failed"}
    stage.publish([succeeded])
    assert console.states()["t1"] == "succeeded"


@pytest.mark.more
def test_run_that_is_redelivered_or_has_ended_is_not_lost(app, stage, console, lose):
    stage.worker()
    lose(again={"is_redelivered": True}, ended={})
    stage.publish(delivery("ended", "started", "succeeded", worker="dead", ago=0))
    assert console.states() == {"again": "queued", "ended": "succeeded"}
    assert console.worst() == ("notice", "1 task of the dead worker celery@dead will run again")
    assert "lost" not in invoke(app, "why")[1]


@pytest.mark.more
def test_console_dismisses_one_task_those_of_a_worker_or_all(stage, console, lose):
    stage.worker()
    lose(t1={}, t2={}, t3={}, t4={"worker": "celery@other"}, t5={"summary": b"unreadable"})
    stage.publish(delivery("plain", "started", worker="third"))

    def press(page, text):
        links = re.findall(rf'href="([^"]+)">{text}', console.get(page).html)
        link = unescape(next((link for link in links if "dead" in link), links[0]))
        assert "celery coord dismiss" in console.get(link).text
        assert console.post(link, reason=f"seen on {page}").status == 303
        assert f"seen on {page}" in console.get("/events").text
        assert console.get(link).status == 404

    press("/work/task?id=t1", "Dismiss…")
    assert console.states().keys() == {"t2", "t3", "t4", "t5", "plain"}
    press("/", "Dismiss…")
    assert console.states().keys() == {"t4", "t5", "plain"}
    press("/work/tasks?state=lost", "Dismiss all lost tasks…")
    assert console.worst() == GREEN


@pytest.mark.more
def test_records_beyond_the_bound_are_counted_and_dismissed(app, stage, console, lose, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.losses.RECORDS_MAX", 1)
    stage.worker()
    lose(**{f"t{number}": {} for number in range(102)})
    assert "2 more tasks were lost" in console.get("/").text
    assert sum(count for labels, count in console.metrics().items() if labels[0] == "lost_tasks") == 102
    assert invoke(app, "dismiss", "--all") == (0, "dismissed 102 lost tasks\n")
    assert console.worst() == GREEN


@pytest.mark.more
def test_lost_run_of_a_periodic_task_is_not_also_missed(app, stage, lose):
    stage.worker()
    stage.candidacy = stage.client.election(BEAT).enter()
    stage.outcomes("started", entry="nightly", due=stage.was_due(600), worker="dead")
    assert kinds_in_why(app) == ["missed_run"]
    lose(t0={})
    assert kinds_in_why(app) == ["lost_tasks"]


def test_plain_task_is_reported_until_the_same_call_has_succeeded(stage, console):
    def succeed(task_id, fingerprint, *, ago):
        received, *others = delivery(task_id, "started", "succeeded", ago=ago)
        stage.publish([received | {"coord": {"fingerprint": fingerprint}}, *others])

    stage.worker()
    stage.publish(events_of_dead_worker("t1", fingerprint=7))
    assert console.worst() == ONE_LOST
    succeed("earlier", 7, ago=30)
    succeed("other", 8, ago=0)
    assert console.worst() == ONE_LOST
    succeed("same", 7, ago=0)
    assert console.worst() == GREEN


def test_command_needs_the_operators_request_also_for_a_plain_task(app, stage, console, monkeypatch):
    """The cluster checks the role for that request, and writes it into the audit log."""

    async def refuse(_runs, operation):
        assert isinstance(operation, DismissRuns)
        raise coord_core.errors.PermissionDenied("it needs the role operate")

    monkeypatch.setattr(AsyncLostRuns, "_change", refuse)
    stage.worker()
    stage.publish(events_of_dead_worker("t1"))
    assert invoke(app, "dismiss", "t1")[0] != 0
    assert console.worst() == ONE_LOST


def test_command_dismisses_only_what_it_is_told(app, stage, console):
    stage.worker()
    stage.publish(events_of_dead_worker("t1"), delivery("t2", "started", worker="other"))
    for words in ((), ("t1", "--all"), ("t1", "unknown")):
        assert invoke(app, "dismiss", *words)[0] != 0
    assert invoke(app, "dismiss", "--worker", "celery@other") == (0, "dismissed 1 lost task\n")
    assert console.worst() == ONE_LOST
    assert invoke(app, "dismiss", "--all") == (0, "dismissed 1 lost task\n")
    assert console.worst() == GREEN
    assert console.get(DISMISS).status == 404


def test_task_whose_lock_has_gone_to_the_next_one_is_not_running(stage, console):
    """Celery can take ten seconds to report a killed pool process."""
    stage.worker()
    received, started = delivery("killed", "started")
    stage.publish([received | {"coord": {"locks": True, "key": "7"}}, started])
    until(lambda: console.states() == {"killed": "running"}, "a task whose lock was broken goes on")
    stage.hold("next")
    until(lambda: console.states() == {"killed": "unknown", "next": "running"}, "only the holder runs")


def test_first_page_is_not_green_while_the_cluster_waits_for_a_silent_worker(app, stage, console):
    stage.worker()
    with coord_core.connect(re.sub(r"ttl=\w+", "ttl=600s", app.conf.coord_url)) as client:
        start(client, "t1")
        session = client.session.session_id
        stage.client.end_session(session, force=True)
    until(lambda: "A worker's session has ended while it ran tasks" in console.get("/").text, "the page warns")
    assert "lost" not in console.get("/").text
    LostRuns(stage.client, PLACE).withdraw([session])
    until(lambda: FINE in console.get("/").text, "the page is green")
