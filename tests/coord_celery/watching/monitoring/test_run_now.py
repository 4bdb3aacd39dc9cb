"""*Run now* is offered unless a run of the entry is under way; and a beat that restarts is no error."""

import json
import time

import pytest
from coord_celery.beat.election import BeatElection, stopped_path
from coord_celery.beat.run_now import request_run, requests_path
from coord_celery.beat.settings import BeatSettings
from coord_celery.cluster.paths import WORKFLOW_TASK
from coord_celery.watching.monitoring.schedules import Entry
from coord_celery.watching.reports.queues import QueueReport

from coord_core import errors
from tests.coord_celery.watching.monitoring.stage import BEAT, Stage
from tests.support.waiting import until

FORM = f"/work/run?name={BEAT}&entry=nightly"


@pytest.fixture
def stage(app):
    """An entry that has failed eight hours ago."""
    stage = Stage(app.coord_link.client())
    stage.worker()
    stage.candidacy = stage.client.election(BEAT).enter()
    stage.outcomes("failed", entry="nightly", ago=8 * 3_600 - 5, due=stage.was_due(8 * 3_600), task_id="first", detail="OSError")
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def is_offered(console):
    [found] = {*("Run now…" in console.get(path).text for path in ("/", "/work/beat")), "Run it now" in console.get(FORM).text}
    return found


def is_missed(console):
    return console.metrics()["periodic_missed_seconds", "nightly", "shop"] > 0


@pytest.mark.parametrize("outcome", ["started", "waiting", "delayed", "retried"])
def test_run_now_is_not_offered_until_the_new_run_has_failed(stage, console, outcome):
    assert is_offered(console)
    due = stage.was_due(100)
    stage.outcomes(outcome, entry="nightly", due=due, worker="w1")
    assert (is_offered(console), is_missed(console)) == (False, True)
    assert console.post(FORM, reason="an old form").status == 409
    assert stage.client.value(requests_path(BEAT)).get() is None
    stage.outcomes("failed", entry="nightly", due=due, ago=10)
    assert (is_offered(console), console.headline()[1]) == (True, "The periodic task nightly has failed")


@pytest.mark.parametrize(("ago", "what"), [(100, "runs again after a failure"), (7_200, "has not succeeded: it still runs")])
def test_key_of_the_new_run_is_offered_to_be_freed_only_if_it_takes_long(stage, console, ago, what):
    stage.outcomes("started", entry="nightly", ago=ago, due=stage.was_due(ago), worker="w1")
    stage.hold("t0")
    assert console.headline() == ("warning", f"The periodic task nightly {what}")
    assert ("Free the key…" in console.get("/").text, is_offered(console)) == (ago == 7_200, False)


@pytest.mark.parametrize(("outcome", "worker"), [("started", "dead"), ("revoked", ""), ("skipped", ""), ("expired", "")])
def test_run_now_comes_back_if_the_new_run_is_lost_or_dropped(stage, console, outcome, worker):
    stage.outcomes(outcome, entry="nightly", due=stage.was_due(100), worker=worker)
    assert (is_offered(console), is_missed(console)) == (True, True)
    stage.was_due(-600)
    assert (is_offered(console), is_missed(console)) == (False, True)


def test_run_now_is_not_offered_between_the_request_and_the_start(stage, console):
    stage.client.value(requests_path(BEAT)).set(json.dumps({"nightly": 7}).encode())
    assert (is_offered(console), is_missed(console)) == (False, True)
    stage.was_due(600, request=7)
    stage.report(QueueReport("celery", 40, filled_at=time.time() - 900, moved_at=time.time(), left_at=0))
    assert (is_offered(console), is_missed(console)) == (False, True), "it may be in the backlog"
    stage.report()
    assert (is_offered(console), is_missed(console)) == (True, True), "its message is lost"


def test_endless_backlog_does_not_hide_run_now_for_ever(stage, console):
    stage.was_due(7_200)
    stage.report(QueueReport("celery", 40, filled_at=time.time() - 86_400, moved_at=time.time(), left_at=0))
    assert is_offered(console)


@pytest.mark.parametrize("outcome", ["waiting", "delayed", "retried"])
def test_run_that_does_not_go_on_names_the_command(stage, console, outcome):
    stage.outcomes(outcome, entry="nightly", ago=7_200, due=stage.was_due(7_200))
    assert "If its message is lost, run celery coord beat run nightly" in console.get("/").text


@pytest.mark.parametrize("outcome", ["failed", "succeeded"])
def test_end_of_an_earlier_run_does_not_end_the_new_one(stage, console, outcome):
    stage.outcomes("started", entry="nightly", due=stage.was_due(100), worker="w1")
    stage.outcomes(outcome, entry="nightly", ago=10, due=time.time() - 500, task_id="earlier")
    assert not is_offered(console)


def test_failure_before_the_new_run_is_not_listed_a_second_time(stage, console):
    stage.outcomes("failed", task_id="first")
    stage.outcomes("started", entry="nightly", due=stage.was_due(50), ago=40, worker="w1")
    assert [key[1] for key in console.metrics() if key[0] == "coord_work_problems"] == ["missed_run"]


def test_workflow_is_under_way_while_it_has_its_lock(stage, console):
    stage.outcomes("started", name=WORKFLOW_TASK, entry="nightly", due=stage.was_due(100))
    with stage.client.lock("/flow", label="t0"):
        assert not is_offered(console)
    assert (is_offered(console), is_missed(console)) == (True, True)


def test_step_can_fail_before_the_start_of_its_workflow_is_reported(stage, console):
    due = stage.was_due(100)
    stage.hold("t0", "/flow")
    stage.outcomes("failed", name=WORKFLOW_TASK, entry="nightly", due=due, ago=60)
    stage.outcomes("started", name=WORKFLOW_TASK, entry="nightly", due=due, ago=59)
    assert console.headline()[1] == "The periodic task nightly has failed"


def test_only_one_of_two_concurrent_confirmations_is_requested(stage):
    results = stage.client._client.gather(lambda client: [request_run(client, BEAT, "nightly", known_request=0) for _ in range(2)])
    assert {type(each) for each in results} == {int, errors.Busy}


@pytest.mark.parametrize(
    ("unsent", "text"),
    [("", "The beat has published nightly"), ("duplicate", "Nothing was sent"), ("EncodeError", "could not send the task")],
)
def test_run_now_says_what_the_beat_has_done(stage, console, monkeypatch, unsent, text):
    async def run_now(*_, **__):
        return Entry("nightly", "", "", 1, None, None, "", unsent=unsent)

    monkeypatch.setattr("coord_celery.watching.console.repairs.run_now", run_now)
    answer = console.post(FORM, reason="again")
    assert text in (console.get(answer.headers["location"]) if answer.status == 303 else answer).text


def test_missing_beat_is_a_notice_only_just_after_a_stop_and_while_nothing_is_overdue(app, console, monkeypatch):
    def levels():
        return [key[2] for key in console.metrics() if key[:2] == ("coord_work_problems", "no_beat")]

    monkeypatch.setattr("coord_celery.beat.election.RESTART_S", 3_600)
    monkeypatch.setattr("coord_celery.beat.election._RECORD_TIMEOUT_S", 60)
    app.conf.coord_beat_election = BEAT
    stage, beat = Stage(app.coord_link.client()), BeatElection(BeatSettings.read(app))
    beat.start()
    until(beat.lease_left_ms, "the beat leads")
    beat.close()
    stage.was_due(600, every=60)
    assert levels() == ["error"]
    stage.was_due(600)
    assert levels() == ["notice"]
    stage.client.value(stopped_path(BEAT)).delete()
    assert levels() == ["error"]
