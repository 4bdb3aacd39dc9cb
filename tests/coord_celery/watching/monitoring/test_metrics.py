"""The console's /metrics, and the repairs that need no worker."""

import re
from pathlib import Path

import pytest
from coord_celery.cluster.paths import lock_path, permits_path
from coord_celery.watching.reports.queues import LimitReport
from prometheus_client.parser import text_string_to_metric_families

from coord_core.client.jobs import Jobs
from coord_core.protocol.jobs import PERMITS, Need
from tests.coord_celery.watching.monitoring.stage import BEAT, LOCK, Stage, arrive

DOCS = Path(__file__).parents[4] / "docs"


@pytest.fixture
def stage(app):
    stage = Stage(app.coord_link.client())
    stage.worker()
    stage.report(
        limits=(LimitReport("crm", "/crm", True, 2, has_keys=True), LimitReport("shop.push", "/celery/limited/shop.push", limit=3))
    )
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def test_labels_have_no_keys_and_the_numbers_cover_all_keys(stage, console):
    for tenant in ("tenant-a", "tenant-b/west"):
        arrive(stage, Need(PERMITS, f"/crm/{tenant}", 1, 2), *(f"{tenant}-{number}" for number in range(5)))
    stage.hold("first", path := lock_path("shop.sync", "tenant-c"))
    stage.park("second", path=path)
    stage.hold("flow", "/flows/tenant-d")
    stage.park("third", path="/flows/tenant-d")
    stage.outcomes("succeeded", "succeeded", "retried")
    expected = {("waiting_tasks", "crm"): 6, ("waiting_tasks", "shop.sync"): 1, ("waiting_tasks", "other"): 1}
    expected |= {
        ("limit_taken", "crm"): 2,
        ("limit_size", "crm"): 2,
        ("limit_taken", "shop.push"): 0,
        ("limit_size", "shop.push"): 3,
    }
    expected |= {
        ("runs_total", outcome, "shop.sync"): count for outcome, count in {"succeeded": 2, "failed": 0, "retried": 1}.items()
    }
    metrics = console.metrics()
    assert {name: metrics.get(name) for name in expected} == expected
    assert metrics["coord_work_problems", "waiting", "notice"] == 4
    assert "tenant" not in console.get("/metrics").html


def test_number_of_series_is_bounded_and_failing_tasks_are_kept(stage, console, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.console.metrics.NAMES_MAX", 2)
    for name in "abcd":
        stage.outcomes("failed" if name == "d" else "succeeded", name=name)
    assert {key[2] for key in console.metrics() if key[0] == "runs_total"} == {"a", "d"}


def test_alerts_and_dashboard_use_only_existing_metrics(stage, console):
    served = {family.name for family in text_string_to_metric_families(console.get("/metrics").html)}
    queries = "".join((DOCS / name).read_text() for name in ("alerts.yml", "dashboard.json"))
    assert {name.removesuffix("_total") for name in re.findall(r"coord_(?:celery|work)_[a-z_]+", queries)} <= served


def test_resume_ends_the_pause_of_one_key_and_removes_a_limit_of_0(stage, console):
    Jobs(stage.client).pause("/crm/a", 3_600)
    arrive(stage, Need(PERMITS, "/crm/a", 1, 2, pauses=("/crm", "/crm/a")), "waiting")
    stage.client.semaphore(own := permits_path("shop.push", ""), 3).set_limit(0)
    assert [console.metrics()["limit_paused", name] for name in ("crm", "shop.push")] == [1, 1]
    for path in ("/crm/a", own):
        assert "Resume…" in console.get(f"/locks/show?name={path}").text
        assert [console.post(f"/work/resume?name={path}", reason=each).status for each in ("done", "again")] == [303, 404]
    assert [console.metrics()["limit_paused", name] for name in ("crm", "shop.push")] == [0, 0]
    assert console.post("/work/pause?name=/celery/limited/shop.push", reason="no", duration="1h").status == 404


def test_key_of_a_lost_message_is_freed_only_for_that_task(stage, console):
    stage.reserve("lost", ago=100)
    assert "Free the key…" in console.get("/").text
    for task_id, status in (("another", 404), ("lost", 303), ("lost", 404)):
        assert console.post(f"/work/free?name={LOCK}&task={task_id}", reason=f"purged, {status}").status == status
    assert console.states() == {}


def test_run_that_no_beat_confirms_is_not_reported_as_done(stage, console, monkeypatch):
    monkeypatch.setattr("coord_celery.watching.console.repairs.RUN_TIMEOUT_S", 0.1)
    stage.was_due(60)
    assert "no beat runs" in console.get(f"/work/run?name={BEAT}&entry=nightly").text
    stage.candidacy = stage.client.election(BEAT).enter()
    answer = console.post(f"/work/run?name={BEAT}&entry=nightly", reason="again")
    assert "is not known: no beat has published nightly yet" in console.get(answer.headers["location"]).text


def receipt_of(console, path, **form):
    return console.get(console.post(path, reason="test", **form).headers["location"]).text


def test_shorter_pause_says_that_the_longer_one_stays(stage, console):
    Jobs(stage.client).pause("/crm", 7_200)
    assert "The later end counts" in console.get("/work/pause?name=/crm").text
    assert "Nothing was changed: the limit crm stays paused for" in receipt_of(console, "/work/pause?name=/crm", duration="10m")
    assert "The limit crm was paused for 1 day." in receipt_of(console, "/work/pause?name=/crm", duration="1d")


def test_repeated_pause_does_not_undo_a_resume(stage, console):
    first = receipt_of(console, "/work/pause?name=/crm", duration="1h", form_id="one")
    receipt_of(console, "/work/resume?name=/crm")
    again = receipt_of(console, "/work/pause?name=/crm", duration="1h", form_id="one")
    assert all("was paused for 1 hour" in each for each in (first, again))
    assert console.metrics()["limit_paused", "crm"] == 0


def test_resume_says_if_the_pause_has_just_ended(stage, console, monkeypatch):
    async def end_no_pause(*_):
        return 0.0

    Jobs(stage.client).pause("/crm", 3_600)
    monkeypatch.setattr("coord_celery.watching.console.repairs.set_pause", end_no_pause)
    assert "Nothing was changed: the limit /crm was not paused any more" in receipt_of(console, "/work/resume?name=/crm")
