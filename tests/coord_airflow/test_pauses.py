"""DAGs that are paused in one deployment, but not in another.  The deployments take turns in using the tests' database."""

import asyncio
import json
import logging
import random
from collections.abc import Iterator
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from airflow.jobs.job import Job
from airflow.listeners.listener import get_listener_manager
from airflow.models.dag import DagModel
from airflow.sdk import DAG, Asset, BaseOperator
from airflow.utils.session import create_session
from coord_airflow import internals
from coord_airflow.plugins import pauses
from coord_airflow.plugins.page import show
from coord_airflow.plugins.pauses import PauseCheck
from coord_airflow.plugins.status import _SchedulerListener
from coord_airflow.policy import leader_only
from coord_airflow.sensors.leader import LeaderSensor
from sqlalchemy import update

import coord_core
from tests.coord_airflow.conftest import serialize


class OwnSensor(LeaderSensor):
    pass


@pytest.fixture(autouse=True)
def no_other_dags() -> Iterator[None]:
    set_in_database(DagModel.dag_id.is_not(None), is_stale=True)
    yield
    set_in_database(DagModel.dag_id.is_not(None), is_paused=False, is_draining=False)


def set_in_database(which, **columns: bool) -> None:
    with create_session() as session:
        session.execute(update(DagModel).where(which).values(**columns))


def pause_only(*dag_ids: str) -> None:
    set_in_database(DagModel.dag_id.is_not(None), is_paused=False)
    set_in_database(DagModel.dag_id.in_(dag_ids), is_paused=True)


def add_dag(dag_id: str, schedule=None, *, with_policy: bool = True) -> None:
    with DAG(dag_id, schedule=schedule, start_date=datetime(2100, 1, 1, tzinfo=UTC), max_active_runs=1) as dag:
        BaseOperator(task_id="work")
    if with_policy:
        leader_only("/airflow/leader")(dag)
    serialize(dag)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.name == pauses.__name__ and record.levelno == logging.WARNING]


def listed_on_page() -> str:
    return asyncio.run(show()).body.decode().partition("<h2>DAGs that are paused only here</h2>")[2].partition("<h2>")[0]


def test_dags_that_have_never_run_are_named_whatever_their_schedule_and_sensor(client: coord_core.Client, caplog):
    for dag_id, schedule in {"asset": [Asset("pauses")], "continuous": "@continuous", "manual": None, "month": "@monthly"}.items():
        add_dag(dag_id, schedule)
    add_dag("paused_in_both")
    add_dag("paused_in_none")
    add_dag("without_sensor", with_policy=False)
    with DAG("subclass", schedule=None) as subclass:
        OwnSensor(task_id="ours", election="/airflow/leader")
    with DAG("mapped", schedule=None) as mapped:
        LeaderSensor.partial(task_id="ours").expand(election=["/a", "/b"])
    with DAG("run_leads", schedule=None) as run_leads:
        LeaderSensor(task_id="ours", election="/refresh", scope="dag_run")
        LeaderSensor.partial(task_id="each", scope="task").expand(election=["/a", "/b"])
    serialize(run_leads)
    serialize(subclass)
    serialize(mapped)
    pause_only("paused_in_both")
    PauseCheck("<eu>/west").check()
    expected = ["asset", "continuous", "manual", "mapped", "month", "subclass"]
    pause_only(*expected, "paused_in_both", "without_sensor", "run_leads")
    PauseCheck("tests").check()
    [warning] = warnings(caplog)
    assert f"paused in tests but not in <eu>/west, so they do not run while tests leads: {', '.join(expected)}. Unpause" in warning
    rows = "".join(f'<tr><td><a href="../dags/{name}">{name}</a></td><td>&lt;eu&gt;/west</td></tr>' for name in expected)
    assert f"</th></tr>{rows}</table>" in listed_on_page()


def test_warning_is_logged_once_and_ends_when_the_deployments_agree(client: coord_core.Client, caplog, monkeypatch):
    leader, standby = PauseCheck("eu"), PauseCheck("tests")
    add_dag("report")
    pause_only()
    leader.check()
    set_in_database(DagModel.dag_id == "report", is_draining=True)  # Airflow starts no new runs, and pauses it next
    standby.check()
    standby.check()
    assert len(warnings(caplog)) == 1
    monkeypatch.setattr(pauses, "_REPEAT_S", 0)
    standby.check()
    assert len(warnings(caplog)) == 2
    leader.check()
    standby.check()
    assert len(warnings(caplog)) == 2
    assert not listed_on_page()


def test_cluster_is_contacted_only_once_a_dag_has_a_sensor(client: coord_core.Client, monkeypatch):
    """Each version of a DAG is read once."""
    monkeypatch.setattr(internals, "serialized_tasks", read := Mock(wraps=internals.serialized_tasks))
    monkeypatch.setattr(pauses, "CoordHook", hook := Mock(wraps=pauses.CoordHook))
    check = PauseCheck("eu")
    add_dag("changes", with_policy=False)
    check.check()
    check.check()
    assert (read.call_count, hook.call_count) == (1, 0)
    add_dag("changes")
    check.check()
    assert (read.call_count, hook.call_count) == (2, 1)


def test_outage_is_logged_once(unused_address: str, caplog, monkeypatch):
    connection = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "0.1s"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
    add_dag("report")
    check = PauseCheck("eu")
    check.check()
    check.check()
    [warning] = warnings(caplog)
    assert warning.startswith("cannot check for DAGs that are paused only here: Unavailable")


def test_lists_are_bounded(client: coord_core.Client, caplog, monkeypatch):
    """These ids do not all fit into a value, because they are random."""
    dag_ids = {random.Random(number).randbytes(100).hex() for number in range(3_000)}
    client.value("/airflow/unpaused/other").set(b"written by another program")
    monkeypatch.setattr(PauseCheck, "_dags_with_sensor", lambda _: dag_ids)
    PauseCheck("eu").check()
    monkeypatch.setattr(internals, "paused_dags", lambda: dag_ids)
    PauseCheck("tests").check()
    [warning] = warnings(caplog)
    assert sum(dag_id in warning for dag_id in dag_ids) == 200
    assert " more. Unpause" in warning
    page = listed_on_page()
    assert page.count("<a ") == 500
    assert "more are paused" in page


@pytest.mark.parametrize(("deployment", "is_job", "starts"), [("eu", True, 1), ("", True, 0), ("eu", False, 0)])
def test_only_the_scheduler_of_a_named_deployment_starts_the_check(deployment: str, is_job: bool, starts: int, monkeypatch):
    """The listener does not stay, because a task's process would refuse DAGs with `end_from_trigger`."""
    monkeypatch.setenv("AIRFLOW__COORD__DEPLOYMENT", deployment)
    monkeypatch.setattr(PauseCheck, "start", start := Mock())
    manager, listener = get_listener_manager(), _SchedulerListener()
    manager.add_listener(listener)
    for _ in range(2):
        Job() if is_job else manager.hook.on_starting(component=internals.lookup("TaskRunnerMarker")())
    assert start.call_count == starts
    assert not manager.pm.is_registered(listener)
