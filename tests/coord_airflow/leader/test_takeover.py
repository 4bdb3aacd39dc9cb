"""After a takeover, no old interval writes over a newer one, and no request is a success without its work."""

import asyncio
import random
from datetime import timedelta
from typing import Any

import pendulum
import pytest
from airflow.models.taskinstance import uuid7
from airflow.sdk import DAG
from airflow.sdk.exceptions import TaskDeferred
from coord_airflow.internals import creation_time
from coord_airflow.standby import marker_paths

import coord_core
from coord_core.client.operators import airflow_claims
from tests.coord_airflow.leader.deployments import campaign, eu, free  # noqa: F401 -- fixtures
from tests.coord_airflow.leader.sensors import Requested, Scheduled
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.triggerer import Triggerer

# ruff: noqa: F811

#: In the future, so that no interval is older than the first claim.
DAYS = [pendulum.today("UTC").add(days=days) for days in range(2, 8)]
OLD, NEW = DAYS[:2]


@pytest.mark.parametrize("schedule", ["@daily", timedelta(days=1)], ids=["cron", "delta"])
@pytest.mark.parametrize(("outcome", "as_standby"), [(True, "fails"), (False, "fails"), (None, "waits")])
def test_left_out_interval_fails_after_a_later_one_until_it_is_cleared(eu: Any, schedule: Any, outcome: Any, as_standby: str):
    due = OLD if schedule == "@daily" else OLD.add(hours=23, microseconds=7)
    left_out, later = Scheduled("us", due, schedule), Scheduled("eu", NEW, schedule)
    assert (left_out.check(), later.check()) == ("waits", "passes")
    if outcome is not None:
        later.end(outcome)
    assert left_out.check() == as_standby
    eu.resign()
    assert left_out.check() == "fails"
    assert f"eu has run a later one (d/scheduled__{NEW.isoformat()})" in left_out.why
    assert "To run it anyway" in left_out.why
    assert "max_active_runs=1 takes longer than its interval" in left_out.why
    assert 'on_not_leader="skip"' in left_out.why
    assert Scheduled("us", due, schedule, cleared=1).check() == "passes"


@pytest.mark.parametrize(
    ("options", "as_standby"),
    [
        ({"dag": DAG("d", schedule="@daily", catchup=True, start_date=OLD)}, "waits"),
        ({"dag": DAG("c", schedule="@daily")}, "waits"),
        ({"claim": f"d/scheduled__{OLD.isoformat()}"}, "waits"),
        ({"claim": False}, "waits"),
        ({"cleared": 1}, "waits"),
        ({"on_not_leader": "skip"}, "skips"),
    ],
    ids=["catchup", "another DAG", "template", "no claim", "cleared", "skip"],
)
def test_other_runs_ignore_later_intervals(eu: Any, options: dict[str, Any], as_standby: str):
    Scheduled("eu", NEW).work()
    run = Scheduled("us", OLD, **options)
    assert run.check() == as_standby
    eu.resign()
    assert run.check() == "passes"


def test_only_a_later_scheduled_interval_of_another_deployment_stops_a_run(eu: Any):
    Scheduled("eu", DAYS[0]).work()
    Scheduled("eu", pendulum.now("UTC").set(microsecond=1), "@once").work()
    Requested("eu", f"scheduled__{DAYS[2].isoformat()}", "backfill").work()
    Requested("eu", "zulu").work()
    eu.resign()
    Scheduled("us", DAYS[3]).work()
    assert Scheduled("us", DAYS[1]).check() == "passes"


def test_longer_period_of_a_changed_schedule_is_not_left_out(eu: Any):
    Scheduled("eu", OLD.add(hours=1), "@hourly").work()
    eu.resign()
    assert Scheduled("us", OLD.add(hours=2), timedelta(days=1)).check() == "passes"


def test_interval_whose_claim_was_freed_runs_after_later_ones(eu: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(airflow_claims, "_FREED_MAX", 2)
    waiting = [Scheduled("us", day) for day in DAYS[:3]]
    assert [Scheduled("eu", day).check() for day in DAYS[:3]] == ["passes"] * 3
    Scheduled("eu", DAYS[3]).work()
    for run in waiting:
        free(run)
    assert [run.check() for run in waiting] == ["fails", "waits", "waits"]
    eu.resign()
    assert [run.check() for run in waiting] == ["fails", "passes", "passes"]


async def test_trigger_ends_when_a_later_interval_has_ended(eu: Any, monkeypatch: pytest.MonkeyPatch):
    left_out, reports = Scheduled("us", OLD, deferrable=True), asyncio.Queue()
    monkeypatch.setattr("coord_airflow.triggers.leader._POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr("coord_airflow.triggers.base.ChangeLogger.report", lambda _, why: reports.put_nowait(why))
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(left_out.sensor.execute, left_out.context)
    triggerer = Triggerer(deferral.value.trigger)
    assert "waiting" in await reports.get()
    await asyncio.to_thread(Scheduled("eu", NEW).work)
    assert await triggerer.event()
    assert await asyncio.to_thread(left_out.check) == "fails"


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 100), marks=pytest.mark.slow)], ids=["quick", "slow"])
def test_leader_runs_an_unclaimed_interval_unless_another_deployment_has_run_a_later_one(campaign: Any, seeds: range):
    """Three deployments check their runs in any order, while the leadership moves."""
    candidacies = {name: campaign(name) for name in ("eu", "us", "ap")}
    for seed in seeds:
        draw, dag, worked = random.Random(seed), DAG(f"d{seed}", schedule="@daily"), {}
        for _ in range(20):
            leader = next(iter(candidacies))
            if draw.random() < 0.25:
                candidacies.pop(leader).resign()
                candidacies[leader] = campaign(leader)
                continue
            name, day = draw.choice([leader, *candidacies]), draw.choice(DAYS)
            if day in worked:
                continue
            run = Scheduled(name, day, dag=dag)
            is_outdated = any(other > day and worker != name for other, worker in worked.items())
            result = run.check()
            if name == leader:
                assert result == ("fails" if is_outdated else "passes"), f"seed {seed}"
            else:
                assert result == "waits" or (result == "fails" and is_outdated), f"seed {seed}"
            if result == "passes":
                worked[day] = name
            if draw.random() < 0.7:
                run.end(draw.random() < 0.7)


@pytest.mark.parametrize(
    ("first_id", "second_id", "kind", "options"),
    [
        ("backfill__1", "backfill__1", "backfill", {}),
        ("scheduled__1", "backfill__1", "backfill", {"on_not_leader": "skip"}),
        ("backfill__1", "scheduled__1", "backfill", {"claim": "day", "cleared": 1}),
        ("january", "january", "manual", {"soft_fail": True, "unscheduled_timeout": None}),
        ("january", "january", "operator_triggered", {"claim": "day", "cleared": 1}),
    ],
)
def test_repeated_request_fails_in_the_new_leader_until_the_claim_is_freed(
    client: coord_core.Client, eu: Any, first_id: str, second_id: str, kind: str, options: dict[str, Any]
):
    Requested("eu", first_id, kind, **options).work()
    again = Requested("us", second_id, kind, **options)
    claim = client.value(f"/airflow/claims/{again.sensor.claim}")
    before = claim.get()
    assert again.check() == ("skips" if "unscheduled_timeout" in options else "fails")
    eu.resign()
    assert again.check() == "fails"
    assert f"coord airflow-claims free {again.sensor.claim}" in again.why
    assert claim.get() == before
    free(again)
    assert again.check() == "passes"


@pytest.mark.parametrize(
    "stored", [None, b'["eu", "d", "january", "success"]', b'["eu", "d", "january"]'], ids=["now", "0.5", "0.4"]
)
def test_request_follows_the_outcome_only_if_it_is_older(client: coord_core.Client, eu: Any, stored: bytes | None):
    if stored:
        client.value("/airflow/claims/d/january").set(stored)
    else:
        Requested("eu").work()
    eu.resign()
    was_queued, is_retry = Requested("us", created=-10), Requested("us", started=-10)
    is_new, was_reset_while_running = Requested("us"), Requested("us", started=-10, cleared=1)
    assert [run.check() for run in (was_queued, is_retry, is_new, was_reset_while_running)] == ["skips", "skips", "fails", "fails"]


@pytest.mark.parametrize(("ended", "created", "result"), [(20, 10, "skips"), (-20, -10, "fails")])
def test_end_of_the_first_run_counts_and_not_the_election(eu: Any, monkeypatch: Any, ended: int, created: int, result: str):
    """The first run can outlast the takeover, and the new leader's agent can restart after the request."""
    monkeypatch.setattr("coord_airflow.runs.run_end.time", type("Clock", (), {"time": pendulum.now().add(minutes=ended).timestamp}))
    Requested("eu").work()
    eu.resign()
    assert Requested("us", created=created).check() == result


def test_repeated_request_fails_in_a_deployment_that_has_stopped_leading_since(client: coord_core.Client, eu: Any):
    Requested("eu").work()
    client.value("/airflow/ended/d/january").set(b"0")
    assert Requested("us", created=-10).check() == "fails"


def test_repeated_request_of_a_task_that_has_outlasted_the_leadership_fails(client: coord_core.Client, eu: Any):
    Requested("eu").work()
    child = Requested("us", kind="operator_triggered")
    client.value(marker_paths("/leader", "us", child.context["dag_run"])[0]).set(b"1")
    assert (child.check(), "airflow-claims free" in child.why) == ("fails", True)


def test_repeated_request_waits_while_no_deployment_leads(campaign: Any):
    eu = campaign("eu")
    Requested("eu").work()
    eu.resign()
    assert [Requested("us", created=minutes).check() for minutes in (10, -10)] == ["waits", "skips"]


def test_backfill_fails_if_its_own_deployment_has_the_claim_under_another_run_id(eu: Any):
    Requested("eu", "scheduled__1", "backfill").work()
    assert [Requested("eu", run_id, "backfill").check() for run_id in ("backfill__1", "scheduled__1")] == ["fails", "passes"]


def test_template_skips_other_runs_in_each_leader(eu: Any):
    Requested("eu", "first", claim="day").work()
    assert [Requested("eu", "second", kind, claim="day").check() for kind in ("manual", "backfill")] == ["skips", "skips"]
    eu.resign()
    assert Requested("us", "second", claim="day").check() == "skips"


def test_only_a_request_that_can_be_repeated_needs_a_second_value_until_it_is_freed(client: coord_core.Client, eu: Any):
    named = Requested("eu")
    for run in (Scheduled("eu"), Requested("eu", "manual__2026-01-01T10:00:00.123456+00:00_x"), named):
        run.work()
    assert len(client.list_locks("/airflow/ended/", kinds=["value"]).rows) == 1
    free(named)
    assert not client.list_locks("/airflow/ended/", kinds=["value"]).rows


def test_id_of_a_task_instance_has_its_creation_time():
    before = pendulum.now().int_timestamp
    assert before <= creation_time(task_context(id=uuid7())["ti"]) < before + 3600
    assert creation_time(task_context(id="3a0f1f0e-0000-4000-8000-000000000000")["ti"]) is None
