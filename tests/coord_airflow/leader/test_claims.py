"""A run that another deployment has claimed is a success only if it was one there, and no interval runs twice in silence."""

import asyncio
import itertools
import json
import random
from datetime import timedelta
from typing import Any

import pendulum
import pytest
from airflow.sdk import DAG, task
from airflow.sdk.exceptions import TaskDeferred
from coord_airflow.policy import leader_only
from coord_airflow.sensors.leader import LeaderSensor

import coord_core
from tests.coord_airflow.leader.deployments import campaign, nightly  # noqa: F401 -- a fixture
from tests.coord_airflow.leader.sensors import Scheduled
from tests.coord_airflow.triggerer import Triggerer
from tests.support.tiers import more

# ruff: noqa: F811

_claim_numbers = itertools.count()


@pytest.mark.parametrize(
    ("outcome", "on_not_leader", "as_standby", "as_leader"),
    [
        (None, "wait", "waits", "fails"),
        (None, "skip", "skips", "fails"),
        (True, "wait", "skips", "skips"),
        (False, "wait", "fails", "fails"),
        (False, "skip", "fails", "fails"),
        (True, "fail", "fails", "fails"),
    ],
)
def test_standby_follows_the_outcome_of_the_leaders_run(
    campaign: Any, outcome: bool | None, on_not_leader: str, as_standby: str, as_leader: str
):
    eu, _ = campaign("eu"), campaign("us")
    first, second = Scheduled("eu"), Scheduled("us", on_not_leader=on_not_leader)
    assert first.check() == "passes"
    if outcome is not None:
        first.end(outcome)
    assert second.check() == as_standby
    eu.resign()
    assert second.check() == as_leader
    assert ("may still finish" in second.why) is (outcome is None)


def test_run_that_is_a_candidate_itself_waits_for_the_outcome_outside_of_the_election(client: coord_core.Client):
    client.value("/airflow/claims/day").set(b'["eu", "d", "r", "running"]')
    waiting = Scheduled("us", scope="dag_run", claim="day")
    assert (waiting.check(), client.election("/leader").leader()) == ("waits", None)
    client.value("/airflow/claims/day").set(b'["eu", "d", "r", "failed"]')
    assert waiting.check() == "fails"


async def test_deferred_sensor_waits_in_the_triggerer_for_the_outcome(client: coord_core.Client, campaign: Any, monkeypatch: Any):
    monkeypatch.setattr("coord_airflow.triggers.leader._POLL_INTERVAL_S", 0.01)
    campaign("eu")
    first, second, reports = Scheduled("eu"), Scheduled("us", deferrable=True), asyncio.Queue()
    monkeypatch.setattr("coord_airflow.triggers.base.ChangeLogger.report", lambda _, why: reports.put_nowait(why))
    await asyncio.to_thread(first.check)
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(second.sensor.execute, second.context)
    triggerer = Triggerer(deferral.value.trigger)
    for _ in range(2):
        assert "which has not ended" in await reports.get()
    await asyncio.to_thread(first.end, True)
    assert await triggerer.event()


def test_claim_of_0_4_0_is_skipped_by_others_and_kept_by_its_run(client: coord_core.Client, campaign: Any):
    campaign("eu")
    own, other = Scheduled("eu", claim="day"), Scheduled("us", claim="day")
    client.value("/airflow/claims/day").set(json.dumps(["eu", "d", own.context["ti"].run_id]).encode())
    assert (other.check(), own.check()) == ("skips", "passes")


def test_other_run_of_the_same_deployment_is_skipped_at_once(campaign: Any):
    campaign("eu")
    later = pendulum.now("UTC").add(days=3).start_of("day")
    assert [Scheduled("eu", due, claim="week").check() for due in (None, later)] == ["passes", "skips"]


def test_end_of_a_run_neither_restores_a_freed_claim_nor_changes_that_of_another_run(client: coord_core.Client, campaign: Any):
    campaign("eu")
    first, claim = Scheduled("eu", claim="day"), client.value("/airflow/claims/day")
    first.check()
    claim.delete()
    first.end(True)
    assert claim.get() is None
    claim.set(b'["us", "d", "r", "running"]')
    first.end(True)
    assert claim.get().value == b'["us", "d", "r", "running"]'


@pytest.mark.parametrize("seeds", [range(3), more(range(3, 40))], ids=["quick", "more"])
def test_no_history_gives_a_false_success_or_works_twice(client: coord_core.Client, campaign: Any, seeds: range):
    """Three deployments check, end and clear their runs of one interval in any order, while the leadership moves."""
    candidacies = {name: campaign(name) for name in ("eu", "us", "ap")}
    for seed in seeds:
        draw, claim = random.Random(seed), f"history{next(_claim_numbers)}"
        runs = {name: Scheduled(name, claim=claim) for name in candidacies}
        worked, outcome = set(), None
        for _ in range(15):
            name, action = draw.choice(list(runs)), draw.choice(["check", "check", "check", "end", "move"])
            if action == "move":
                candidacies[name].resign()
                candidacies[name] = campaign(name)
            elif action == "end" and name in worked:
                runs[name].end(outcome := draw.random() < 0.5)
            elif (result := runs[name].check()) == "passes":
                worked, outcome = worked | {name}, None
            else:
                assert (result == "skips") is (outcome is True and name not in worked), f"seed {seed}"
        assert len(worked) <= 1, f"seed {seed}"


@pytest.mark.more
@pytest.mark.parametrize("outcome", ["success", "failed"])
def test_end_of_a_run_records_its_outcome(client: coord_core.Client, campaign: Any, run: Any, outcome: str):
    campaign("tests")
    with DAG("outcome", schedule=None) as dag:
        task(lambda: 1 / (outcome == "success"), task_id="load")()
    leader_only("/leader", claim="day")(dag)
    assert run(dag).state == outcome
    assert json.loads(client.value("/airflow/claims/day").get().value)[3] == outcome


@pytest.mark.more
@pytest.mark.parametrize(("event", "state"), [("taken", "failed"), ("outage", "success")])
def test_run_stops_if_another_one_has_got_its_claim_but_not_during_an_outage(
    client: coord_core.Client, campaign: Any, run: Any, monkeypatch: pytest.MonkeyPatch, unused_address: str, event: str, state: str
):
    def happen() -> None:
        client.value("/airflow/claims/day").set(b'["us", "d", "r", "success"]')
        if event == "outage":
            nowhere = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}}
            monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(nowhere))

    monkeypatch.setattr("coord_airflow.runs.run_end._TRIES", 1)
    campaign("tests")
    with DAG("replaced", schedule=None) as dag:
        task(happen)() >> task(lambda: None, task_id="load")()
    leader_only("/leader", claim="day")(dag)
    assert run(dag).states["load"] == state


@pytest.mark.more
@pytest.mark.parametrize("member", [None, "{{ here[0] }}"])
def test_copy_of_the_database_has_not_passed_the_sensor_and_records_no_outcome(
    client: coord_core.Client, campaign: Any, run: Any, monkeypatch: pytest.MonkeyPatch, member: str | None
):
    campaign("tests")
    here = ["tests"]

    def become_copy() -> None:
        here[0] = "copy"
        monkeypatch.setenv("AIRFLOW__COORD__DEPLOYMENT", "copy")

    with DAG("copied", schedule=None, user_defined_macros={"here": here}) as dag:
        sensor = LeaderSensor(task_id="leads", election="/leader", claim="day", member=member)
        sensor >> task(become_copy)() >> task(lambda: None, task_id="load")()
    assert run(dag).states["load"] == "failed"
    assert json.loads(client.value("/airflow/claims/day").get().value)[3] == "running"


@pytest.mark.parametrize(
    ("schedule", "due"),
    [("@daily", pendulum.today("UTC")), (timedelta(days=365), pendulum.now("UTC")), ("@once", pendulum.now("UTC"))],
    ids=["cron", "delta", "once"],
)
def test_interval_from_before_the_first_claim_runs_only_in_the_first_leader_or_when_cleared(campaign: Any, schedule: Any, due: Any):
    old, _ = campaign("old"), campaign("new")
    assert Scheduled("old", due, dag=DAG("another", schedule=schedule)).check() == "passes"
    old.resign()
    refused = Scheduled("new", due, schedule)
    assert refused.check() == "fails"
    assert "old may have done it" in refused.why
    assert Scheduled("new", claim="tomorrow").check() == "passes"
    assert Scheduled("new", due, schedule, cleared=1).check() == "passes"


def test_leader_that_is_the_first_to_claim_runs_only_intervals_of_its_own_leadership(client: coord_core.Client, campaign: Any):
    client.value("/airflow/claims-start/leader").set(b'["old", null]')  # as its agent does
    campaign("new")
    assert Scheduled("new", pendulum.today("UTC")).check() == "fails"
    assert Scheduled("new").check() == "passes"


def test_interval_whose_claim_may_have_expired_fails_after_a_takeover(client: coord_core.Client, campaign: Any):
    client.value("/airflow/claims-start/leader").set(b'["old", 86400]')
    campaign("new")
    today = pendulum.today("UTC")
    assert [Scheduled("new", today.subtract(days=days)).check() for days in (100, 80)] == ["fails", "passes"]
