"""What the commands and the console say of tasks that wait for a rate, a pause, a cost or a slow queue."""

import json
from urllib.parse import quote

import pytest
from coord_celery.cluster.paths import shared_rate_path

from coord_core.client.jobs import NO_OWNER, Jobs, rate_need
from coord_core.protocol.jobs import LOCK, PERMITS, HeldPermits, Need, Retake
from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.stage import LOT, Stage, arrive, parked, sent
from tests.support.waiting import until

RATE = rate_need(shared_rate_path("team", "a/b"), 1 / 3600, 1)
CRM = Need(PERMITS, "/crm", 4, 5, pauses=("/crm",))


@pytest.fixture
def stage(app, monkeypatch):
    """A worker.  Every queue counts as old enough for a warning."""
    monkeypatch.setattr("coord_celery.watching.monitoring.checks.waits.LONG_S", -60)
    app.main = "shop"
    stage = Stage(app.coord_link.client())
    stage.worker()
    return stage


def wait_for_rate(stage):
    arrive(stage, RATE, "first", "a", "b")


def wait_for_pause(stage):
    Jobs(stage.client).pause("/crm", 7_300)
    arrive(stage, CRM, "a", "b")


def wait_for_room(stage):
    arrive(stage, CRM, "first", "a", "b")


def wait_for_tasks_above_the_limit(stage):
    for label in ("x", "y"):
        Jobs(stage.client).retake(Retake(NO_OWNER, (HeldPermits("/crm", 4, 5, 0),), ()), label)
    arrive(stage, CRM, "a", "b")


def wait_for_operator(stage):
    stage.client.semaphore("/crm", 5).set_limit(3)
    arrive(stage, CRM, "a", "b")


def wait_for_limit_of_0(stage):
    stage.client.semaphore("/crm", 5).set_limit(0)
    arrive(stage, CRM, "a", "b")


def wait_for_cooldown(stage):
    lock = stage.client.lock("/report")
    lock.acquire()
    lock.release(quarantine=3_500)
    arrive(stage, Need(LOCK, "/report"), "a", "b")


def wait_for_worker(stage):
    Jobs(stage.client).pause("/crm", 3_600)
    arrive(stage, CRM, "late", "a", "b", claim_ms=1)
    Jobs(stage.client).pause("/crm", None)
    until(lambda: stage.client.parking(LOT).info().keys[0].reason == "route", "the turn is late")


@pytest.mark.parametrize(
    ("wait", "problem", "detail", "in_lot"),
    [
        (wait_for_rate, "notice: The rate limit of /team/a/b is reached: 2 tasks wait", "the rate limit is reached", "rate limit"),
        (wait_for_pause, "notice: The limit /crm is paused for 2 hours", "paused for 2 hours", "paused"),
        (wait_for_cooldown, "notice: The lock of /report is closed for 5", "closed for 5", "no room"),
        (wait_for_room, "too little room for the next task: 2 tasks wait", "it is next", "no room"),
        (wait_for_tasks_above_the_limit, "The limit of /crm is exceeded, 8 of 5: 2 tasks wait", "it is next", "no room"),
        (wait_for_limit_of_0, "The limit /crm is paused: its limit is 0", "its limit is 0", "no room"),
        (wait_for_operator, "An operator has set the limit of /crm to 3", "it is next", "no room"),
    ],
)
def test_reason_of_a_wait_is_shown(app, stage, consoles, wait, problem, detail, in_lot):
    wait(stage)
    code, why = invoke(app, "why")
    assert (code, len(why.splitlines()), problem in why) == (0, 1, True), why
    assert detail in invoke(app, "tasks", "--state", "waiting")[1]
    assert in_lot in invoke(app, "parking", "show", LOT)[1]
    console, path = consoles(app.conf.coord_url), stage.client.parking(LOT).info().keys[0].lock
    assert problem.removeprefix("notice: ") in console.get("/work").text
    assert in_lot in console.get(f"/work/parked?name={LOT}").text
    page = console.get(f"/locks/show?name={quote(path.removeprefix(app.coord_link.settings.namespace))}")
    assert (page.status, "2 pieces of work are parked" in page.text) == (200, True)


@pytest.mark.parametrize("wait", [wait_for_rate, wait_for_cooldown, wait_for_room, wait_for_pause, wait_for_limit_of_0])
def test_brief_wait_is_listed_but_only_a_pause_is_the_headline(app, stage, consoles, monkeypatch, wait):
    monkeypatch.setattr("coord_celery.watching.monitoring.checks.waits.LONG_S", 600)
    wait(stage)
    console = consoles(app.conf.coord_url)
    assert (console.headline()[0] != "good") == (wait in (wait_for_pause, wait_for_limit_of_0))
    assert "2 tasks wait" in console.get("/").text


def test_pause_is_shown_at_its_lock(app, stage, consoles):
    wait_for_pause(stage)
    assert "are paused until" in invoke(app, "locks", "why", "/crm")[1]
    assert "are paused until" in consoles(app.conf.coord_url).get("/locks/show?name=/crm").text


def test_slow_queue_is_named(app, stage):
    wait_for_worker(stage)
    until(lambda: "at /crm are slow to reach a worker" in invoke(app, "why")[1], "the command names the slow queue")


def test_task_far_back_waits_although_its_queue_has_moved_to_another_limit(app, stage, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.monitoring.snapshot.PARKED_MAX", 1)
    stage.publish(parked("a"), parked("b"))
    wait_for_pause(stage)
    tasks = list(map(json.loads, invoke(app, "tasks", "--json")[1].splitlines()))
    assert {task["id"]: (task["state"], task["path"]) for task in tasks} == dict.fromkeys("ab", ("waiting", "/crm"))


def test_commands_find_a_queue_of_jobs_by_the_path_of_its_lock(app):
    stage = Stage(app.coord_link.client())
    stage.hold("other", "/report")
    arrive(stage, Need(LOCK, "/report"), "lost", "a", "b")
    stage.hold("other", "/report-2")
    arrive(stage, Need(LOCK, "/report-2"), "c")
    assert [line.split()[0] for line in invoke(app, "parking", "show", LOT, "/report")[1].splitlines()[1:]] == ["lost", "a", "b"]
    assert invoke(app, "parking", "drop", LOT, "/report", "c")[0] == 5
    assert invoke(app, "parking", "drop", LOT, "/report", "b")[0] == 0
    stage._kept[0].release()
    with stage.client.parking(LOT).consume() as pieces:
        assert next(pieces).id == "lost"
        pieces.commit()
        assert invoke(app, "parking", "call-next", LOT, "/report")[0] == 0
        assert next(pieces).id == "a"


def test_why_reads_what_publishers_have_recorded(app, stage):
    stage.publish(parked("a"), sent("b", error="EncodeError"))
    assert "could not be published" in invoke(app, "why")[1]


def test_why_prints_json_and_fails_on_request(app, stage):
    assert invoke(app, "why", "--fail-on", "notice") == (
        0,
        "no problem found in 1 worker, 1 queue and 0 kinds of tasks; "
        "not checked: periodic tasks that coord's beat does not publish\n",
    )
    assert invoke(app, "why", "--json") == (0, "")
    stage.outcomes("failed", detail="OSError()")
    assert [invoke(app, "why", "--fail-on", level)[0] for level in ("error", "warning", "notice")] == [0, 1, 1]
    found = json.loads(invoke(app, "why", "--json")[1])
    assert found.keys() == {"level", "kind", "statement", "advice", "about", "subject", "changes"}
    assert (found["level"], found["kind"], found["subject"]) == ("warning", "failures", "shop.sync")
