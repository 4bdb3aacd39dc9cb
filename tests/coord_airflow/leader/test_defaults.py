"""A `LeaderSensor` with only its required arguments repeats no interval, holds no slot, and cannot fill the cluster."""

# ruff: noqa: F811 -- fixtures are imported

from datetime import timedelta
from typing import Any

import pendulum
import pytest
from airflow.sdk import DAG, BaseOperator, MultipleCronTriggerTimetable
from airflow.sdk.exceptions import AirflowRescheduleException, AirflowTaskTimeout
from coord_airflow.policy import leader_only
from coord_airflow.sensors.leader import LeaderSensor

import coord_core
from tests.coord_airflow.leader.deployments import campaign, eu  # noqa: F401 -- fixtures
from tests.coord_airflow.leader.sensors import Requested, Scheduled

DAY_S = 86_400


def catching_up() -> DAG:
    return DAG("d", schedule="@daily", catchup=True, start_date=pendulum.datetime(2020, 1, 1))


def days_ago(days: int) -> Any:
    return pendulum.today("UTC").subtract(days=days)


@pytest.mark.parametrize(("options", "after_takeover"), [({}, "skips"), ({"claim": False}, "passes")])
def test_takeover_does_not_repeat_an_interval_that_waits_in_the_standby(eu: Any, options: dict[str, Any], after_takeover: str):
    waiting = Scheduled("us", **options)
    assert waiting.check() == "waits"
    Scheduled("eu", **options).work()
    eu.resign()
    assert waiting.check() == after_takeover


@pytest.mark.parametrize("scope", ["deployment", "dag_run", "task"])
@pytest.mark.parametrize(
    ("options", "delay_s"), [({}, 30), ({"poke_interval": 1}, 15), ({"poke_interval": 1, "mode": "reschedule"}, 1)]
)
def test_waiting_sensor_leaves_its_slot(eu: Any, scope: str, options: dict[str, Any], delay_s: float):
    """Airflow can fail a task that comes back sooner than 15 s, so only a user's own `mode` allows that."""
    context = Scheduled("us").context
    context["dag_run"].start_date = context["dag_run"].triggering_user_name = None
    sensor = LeaderSensor(task_id="leads", election="/leader", scope=scope, **options)
    sensor.pre_execute(context)
    with pytest.raises(AirflowRescheduleException):
        sensor.execute(context)
    assert sensor.poke_interval == delay_s


def test_execution_timeout_limits_the_whole_wait(eu: Any):
    waiting = Scheduled("us", execution_timeout=timedelta(hours=1))
    waiting.context["ti"].get_first_reschedule_date = lambda _: pendulum.now("UTC").subtract(hours=2)
    with pytest.raises(AirflowTaskTimeout):
        waiting.sensor.execute(waiting.context)


def test_sensor_waits_in_its_process_if_nothing_would_start_it_again(eu: Any, monkeypatch: pytest.MonkeyPatch):
    """As in `airflow tasks test`."""
    monkeypatch.setattr(LeaderSensor, "_get_next_poke_interval", lambda *_: eu.resign() or 0)
    waiting = Scheduled("us")
    waiting.context["ti"].run_id = "__airflow_temporary_run_1__"
    assert waiting.sensor.execute(waiting.context)["member"] == "us"


def test_sensor_of_the_policy_has_retries_for_an_outage_that_fails_it():
    """It inherits none from `default_args`."""
    with DAG("d") as dag:
        BaseOperator(task_id="work")
    leader_only("/leader", on_unavailable="fail")(dag)
    sensor = dag.get_task("coord_leader")
    assert (sensor.retries, sensor.retry_delay) == (3, timedelta(minutes=5))


@pytest.mark.parametrize(
    ("options", "default_args", "expected"),
    [
        ({}, {}, ("reschedule", 30, 3, "wait")),
        ({}, {"mode": "poke", "poke_interval": 5, "retries": 0}, ("poke", 5, 0, "wait")),
        ({"mode": "poke", "retries": 1, "on_unavailable": "fail"}, {}, ("poke", 30, 1, "fail")),
        ({"on_not_leader": "fail"}, {}, ("reschedule", 30, 0, "wait")),
        ({"scope": "task"}, {}, ("reschedule", 30, 0, "fail")),
    ],
)
def test_arguments_take_precedence_over_the_defaults(options: dict[str, Any], default_args: dict[str, Any], expected: Any):
    with DAG("d", default_args=default_args):
        sensor = LeaderSensor(task_id="leads", election="/leader", **options)
    assert (sensor.mode, sensor.poke_interval, sensor.retries, sensor.on_unavailable) == expected


def test_leaders_of_two_elections_each_do_their_part_of_an_interval(client: coord_core.Client, eu: Any):
    client.election("/other", label="us").enter()
    with DAG("d", schedule="@daily") as dag:
        LeaderSensor(task_id="first", election="/leader")
        LeaderSensor(task_id="second", election="/other")
    parts = [(member, election) for election in ("/leader", "/other") for member in ("eu", "us")]
    ends = [Scheduled(member, dag=dag, election=election, on_not_leader="skip").check() for member, election in parts]
    assert ends == ["passes", "skips", "skips", "passes"]


@pytest.mark.parametrize(
    ("schedule", "options", "days"),
    [
        ("* * * * *", {}, 3.5),
        (timedelta(minutes=5), {}, 17.4),
        (timedelta(seconds=0.1), {}, 0.1),
        ("*/2 8-17 * * 1-5", {}, 23.3),
        (MultipleCronTriggerTimetable("*/2 * * * *", "1-59/2 * * * *", timezone="UTC"), {}, 3.5),
        ("* 3 1 * *", {}, 90),
        ("@hourly", {}, 90),
        ("* * * * *", {"claim_ttl": timedelta(days=20)}, 20),
        ("* * * * *", {"claim": "january"}, 90),
    ],
)
def test_frequent_dag_keeps_its_claims_for_less_time(eu: Any, schedule: Any, options: dict[str, Any], days: float):
    run = Scheduled("eu", schedule=schedule, **options)
    assert run.check() == "passes"
    assert [round(hint["ttl"] / DAY_S, 1) for hint in run.xcoms.values()] == [days]


@pytest.mark.parametrize(("run_id", "days"), [("january", 90), ("asset_triggered__2026-01-01T10:00:00.123456+00:00_abc", 3)])
def test_run_whose_id_cannot_come_again_keeps_its_claim_for_less_time(run_id: str, days: float):
    assert Requested("eu", run_id).sensor.claim_ttl == days * DAY_S


def test_first_leader_does_not_repeat_an_interval_whose_claim_has_expired(client: coord_core.Client, campaign: Any):
    us = campaign("us")
    done = Scheduled("us", days_ago(100), dag=catching_up())
    done.work()
    client.value(f"/airflow/claims/{done.sensor.claim}").delete()
    client.value("/airflow/claims-start/leader").set(b'["eu", 86400]')
    campaign("eu")
    assert Scheduled("eu", days_ago(100), dag=catching_up()).check() == "fails", "a standby's catchup would stand still"
    us.resign()
    refused = Scheduled("eu", days_ago(100), dag=catching_up())
    assert refused.check() == "fails"
    assert "us may have done this interval" in refused.why
    assert Scheduled("eu", days_ago(99), dag=catching_up()).check() == "passes"
    assert Scheduled("eu", days_ago(100), dag=catching_up(), cleared=1).check() == "passes"


def test_later_claim_of_an_earlier_release_shows_that_an_old_interval_may_be_done(client: coord_core.Client, eu: Any):
    run_id = f"scheduled__{days_ago(89).isoformat()}"
    client.value(f"/airflow/claims/d/{run_id}").set(f'["us", "d", "{run_id}", "success"]'.encode())
    assert Scheduled("eu", days_ago(100), dag=catching_up()).check() == "fails"


def test_first_leader_catches_up_with_a_new_dag_in_any_order(client: coord_core.Client, eu: Any):
    client.value("/airflow/claims-start/leader").set(b'["eu", 86400]')
    assert {Scheduled("eu", days_ago(days), dag=catching_up()).check() for days in (300, 302, 301)} == {"passes"}


@pytest.mark.parametrize("state", [None, "failed"], ids=["it lacks the latest run", "its copy of that run has failed"])
def test_deployment_with_the_same_name_does_not_repeat_an_interval_whose_claim_has_expired(
    client: coord_core.Client, eu: Any, state: str | None
):
    client.value("/airflow/claims-start/leader").set(b'["eu", 86400]')
    done, latest, twin = (Scheduled("eu", days_ago(days), dag=catching_up()) for days in (100, 1, 100))
    done.work()
    latest.work()
    client.value(f"/airflow/claims/{done.sensor.claim}").delete()
    twin.other_runs[latest.context["ti"].run_id] = state
    assert twin.check() == "fails"
    assert "another deployment with the name eu may have done this interval" in twin.why


@pytest.mark.parametrize(("has_succeeded", "expected"), [(None, "fails"), (False, "fails"), (True, "skips")])
def test_twin_with_another_run_id_is_skipped_only_after_a_success(eu: Any, has_succeeded: bool | None, expected: str):
    first, twin = (Scheduled("eu", days_ago(-2).add(seconds=after), timedelta(days=1)) for after in (1, 2))
    assert first.check() == "passes"
    if has_succeeded is not None:
        first.end(has_succeeded)
    assert twin.check() == expected
    assert "give the copy its own name" in twin.why
