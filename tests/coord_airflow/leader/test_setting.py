"""`[coord] election` turns the policy on, without a settings file."""

from typing import Any

import pytest
from airflow import settings
from airflow.sdk import DAG, BaseOperator
from coord_airflow.policy import leader_only

import coord_core


@pytest.fixture
def dag() -> DAG:
    with DAG("plain") as dag:
        BaseOperator(task_id="load")
    return dag


def test_dag_stays_as_it_is_without_the_setting(dag: DAG):
    settings.dag_policy(dag)
    assert dag.task_ids == ["load"]


def test_setting_puts_a_sensor_before_the_first_task(dag: DAG, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AIRFLOW__COORD__ELECTION", "/leader")
    settings.dag_policy(dag)
    sensor: Any = dag.get_task("coord_leader")
    assert (sensor.election, sensor.downstream_task_ids) == ("/leader", {"load"})


def test_settings_file_chooses_the_arguments_of_the_sensor(dag: DAG, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AIRFLOW__COORD__ELECTION", "/leader")
    leader_only("/leader", on_not_leader="skip")(dag)
    settings.dag_policy(dag)
    assert [sensor.on_not_leader for sensor in dag.roots] == ["skip"]


@pytest.mark.parametrize(("setting", "problem"), [("/other", "the same election"), ("leader", "election is")])
def test_wrong_setting_is_refused_when_the_dag_is_parsed(dag: DAG, monkeypatch: pytest.MonkeyPatch, setting: str, problem: str):
    monkeypatch.setenv("AIRFLOW__COORD__ELECTION", setting)
    if setting == "/other":
        leader_only("/leader")(dag)
    with pytest.raises(coord_core.InvalidRequest, match=problem):
        settings.dag_policy(dag)
