"""Deployments that schedule the same DAG at different moments claim the same names.  Airflow's own timetables make the runs."""

import random
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pendulum
import pytest
from airflow.sdk import DAG, Asset
from airflow.sdk.exceptions import AirflowFailException, AirflowSkipException
from airflow.timetables import interval, trigger
from airflow.timetables.assets import AssetOrTimeSchedule
from airflow.timetables.base import TimeRestriction
from airflow.timetables.events import EventsTimetable
from coord_airflow.intervals import claim_name
from coord_airflow.sensors.leader import LeaderSensor
from dateutil.relativedelta import relativedelta

import coord_core
from tests.coord_airflow.leader.deployments import campaign  # noqa: F401 -- a fixture
from tests.coord_airflow.lock_tasks import task_context

# ruff: noqa: F811

START = pendulum.datetime(2026, 1, 31, 6, 30, tz="Europe/Berlin")
NOW = pendulum.datetime(2026, 3, 20, 10, 15, 7, 123)
DELTAS = (timedelta(days=1), timedelta(minutes=7), relativedelta(weeks=1), relativedelta(months=1), relativedelta(months=3))
BY_CLOCK = [trigger.DeltaTriggerTimetable(delta) for delta in DELTAS] + [interval.DeltaDataIntervalTimetable(timedelta(days=1))]
BY_CALENDAR = [
    trigger.CronTriggerTimetable("0 2 * * *", timezone="Europe/Berlin"),
    interval.CronDataIntervalTimetable("0 2 * * *", "UTC"),
    trigger.MultipleCronTriggerTimetable("0 2 * * *", "30 5 * * 1", timezone="UTC"),
    EventsTimetable([NOW.add(days=day) for day in range(99)]),
]


def run_at(due: Any, run_type: str = "scheduled", run_id: str = "") -> Any:
    run_id = run_id or f"{run_type}__{due.in_timezone('UTC').isoformat()}"
    times = dict.fromkeys(("run_after", "logical_date", "data_interval_start"), due)
    return SimpleNamespace(dag_id="d", run_id=run_id, run_type=run_type, clear_number=0, consumed_asset_events=[], **times)


def first_scheduled_runs(timetable: Any, now: Any, catchup: bool, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return the first runs of a deployment that starts at `now`."""
    for module in (trigger, interval):
        monkeypatch.setattr(module, "utcnow", lambda: now)
    runs, last = [], None
    for _ in range(20):
        restriction = TimeRestriction(START.in_timezone("UTC"), None, catchup or isinstance(timetable, EventsTimetable))
        info = timetable.next_dagrun_info(last_automated_data_interval=last, restriction=restriction)
        runs.append(run_at(info.run_after))
        last = info.data_interval
    return runs


def dag_with(timetable: Any, catchup: bool = False) -> Any:
    return SimpleNamespace(dag_id="d", timetable=timetable, catchup=catchup, start_date=START, max_active_runs=16)


@pytest.mark.parametrize("catchup", [False, True])
@pytest.mark.parametrize("timetable", BY_CLOCK + BY_CALENDAR, ids=lambda timetable: type(timetable).__name__)
def test_deployments_derive_the_same_names_for_schedule_intervals(timetable: Any, catchup: bool, monkeypatch: pytest.MonkeyPatch):
    """Each run of a deployment has its own name, and a template with the run's id gives the same name."""
    dag, draw, names = dag_with(timetable, catchup), random.Random(1), []
    for _ in range(5):
        runs = first_scheduled_runs(timetable, NOW.add(seconds=draw.uniform(0, 3000)), catchup, monkeypatch)
        names.append([claim_name(True, dag, run) for run in runs])
        assert len(set(names[-1])) == len(runs)
        assert names[-1] == [claim_name(f"d/{run.run_id}", dag, run) for run in runs]
        if timetable in BY_CALENDAR:
            assert names[-1] == [f"d/{run.run_id}" for run in runs]
    first, last = max(each[0] for each in names), min(each[-1] for each in names)
    [common] = {tuple(name for name in each if first <= name <= last) for each in names}
    assert len(common) > 10


@pytest.mark.parametrize(
    ("schedule", "name"),
    [
        (timedelta(days=1), "d/scheduled__2026-03-20T00:00:00+00:00"),
        (AssetOrTimeSchedule(timetable=BY_CLOCK[0], assets=[Asset("a")]), "d/scheduled__2026-03-20T00:00:00+00:00"),
        ("@once", "d/scheduled__once"),
        ("@continuous", None),
    ],
)
def test_name_of_a_claimed_interval_is_derived_from_the_schedule(schedule: Any, name: str | None):
    assert claim_name(True, DAG("d", schedule=schedule, max_active_runs=1), run_at(NOW)) == name


def test_unscheduled_run_claims_its_run_id_instead_of_an_interval():
    dag = dag_with(BY_CLOCK[0])
    assert claim_name(True, dag, run_at(NOW, "manual", "fix")) == "d/fix"
    assert claim_name(True, dag, run_at(NOW, "backfill", "scheduled__monday")) == "d/backfill__monday"


@pytest.mark.parametrize(
    ("timetable", "claim"),
    [
        (BY_CLOCK[0], f"d/{NOW}"),
        (BY_CLOCK[0], f"d/{NOW:%Y%m%dT%H%M%S}"),
        (trigger.DeltaTriggerTimetable(relativedelta(months=1, days=1)), True),
        (object(), True),
        (object(), f"d/{run_at(NOW).run_id}"),
    ],
)
def test_interval_name_that_would_differ_between_deployments_is_refused(timetable: Any, claim: Any):
    with pytest.raises(AirflowFailException, match="would claim another name"):
        claim_name(claim, dag_with(timetable), run_at(NOW))
    assert claim_name("d/2026-03-20", dag_with(timetable), run_at(NOW)) == "d/2026-03-20"


def test_claim_that_is_stored_under_the_id_of_a_run_is_respected(client: coord_core.Client, campaign: Any):
    campaign("tests")
    run = run_at(NOW)
    client.value(f"/airflow/claims/d/{run.run_id}").set(b'["elsewhere", "d", "run"]')
    context = {**task_context(), "dag_run": run, "dag": dag_with(BY_CLOCK[0])}
    sensor = LeaderSensor(task_id="leads", election="/leader", claim=True)
    sensor._inspect_dag_run(context)
    with pytest.raises(AirflowSkipException, match="elsewhere"):
        sensor.poke(context)
