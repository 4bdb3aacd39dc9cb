"""Tasks that should not wait: they take what is free, and otherwise are skipped or fail at once."""

import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from airflow.sdk import BaseSensorOperator
from airflow.sdk.exceptions import AirflowRescheduleException, AirflowSensorTimeout, AirflowSkipException
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.topic import TopicSensor

import coord_core
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.no_wait_modes import WAIT_MODES

SENSORS = [
    lambda **how: LockSensor(task_id="busy", lock="/orders", **how),
    lambda **how: TopicSensor(task_id="empty", topic="/messages", **how),
    lambda **how: LeaderSensor(task_id="none", election="/orders/leader", **how),
]


@pytest.mark.quick(1)
@WAIT_MODES
def test_timeout_of_zero_takes_a_free_lock(client: coord_core.Client, how: dict[str, Any]):
    held = LockSensor(task_id="lock", lock="/orders", timeout=0, **how).execute(task_context())
    assert client.lock("/orders").is_held(held["token"])


@pytest.mark.quick(1)
@WAIT_MODES
@pytest.mark.parametrize("sensor", SENSORS, ids=["lock", "topic", "leader"])
def test_sensor_is_skipped_when_it_must_not_wait(
    client: coord_core.Client, sensor: Callable[..., BaseSensorOperator], how: dict[str, Any]
):
    with client.lock("/orders"):
        with pytest.raises(AirflowSkipException):
            sensor(timeout=0, soft_fail=True, **how).execute(task_context())
        with pytest.raises(AirflowSensorTimeout):
            sensor(timeout=0, **how).execute(task_context())


@pytest.mark.quick(1)
@pytest.mark.parametrize("sensor", SENSORS, ids=["lock", "topic", "leader"])
def test_sensor_with_never_fail_is_skipped_before_it_is_deferred(
    client: coord_core.Client, sensor: Callable[..., BaseSensorOperator]
):
    with client.lock("/orders"), pytest.raises(AirflowSkipException):
        sensor(timeout=0, never_fail=True, deferrable=True).execute(task_context())


@pytest.mark.quick(1)
@WAIT_MODES
def test_task_is_skipped_while_another_one_has_the_lock(client: coord_core.Client, how: dict[str, Any]):
    sensor = LockSensor(task_id="lock", lock="/orders", on_busy="skip", **how)
    with (
        client.lock("/orders", label="another run"),
        pytest.raises(AirflowSkipException, match=r"/orders is held by .* another run"),
    ):
        sensor.execute(task_context())
    first = sensor.execute(task_context())
    # The retry is not skipped, although its own earlier try holds the lock.
    assert first["token"] < sensor.execute(task_context(try_number=2, id="b"))["token"]


def test_task_is_not_skipped_because_the_cluster_does_not_answer(unused_address: str, monkeypatch: pytest.MonkeyPatch):
    """Otherwise every run would be skipped during an outage, and none would do the work."""
    nowhere = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(nowhere))
    with pytest.raises(AirflowSensorTimeout):
        LockSensor(task_id="lock", lock="/orders", on_busy="skip", timeout=0.5).execute(task_context())


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_end_of_a_section_leaves_its_slot_while_the_cluster_does_not_answer(unused_address, monkeypatch, kind):
    nowhere = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(nowhere))
    monkeypatch.setattr("coord_airflow.runs.slots._SLOT_WAIT_IF_NEXT_S", 0)
    monkeypatch.setattr("coord_airflow.section_end._RETRY_DELAY_S", None)  # Waiting in the slot raises `TypeError`.
    session = {"name": "/airflow/a", "attempt": 1, "instance": "a"}
    began = {kind: "/orders", "token": 1, "epoch": 1, "session": session, "coord_conn_id": "coord_default"}
    end = ReleaseLockOperator(task_id="end", held=began) if kind == "lock" else ResignOperator(task_id="end", leads=began)
    context = task_context() | {"dag_run": SimpleNamespace()}
    end.pre_execute(context)
    with pytest.raises(AirflowRescheduleException):
        end.execute(context)


def test_invalid_on_busy_is_refused_when_the_dag_is_parsed():
    with pytest.raises(ValueError, match="on_busy must be one of wait, skip, not 'fail'"):
        LockSensor(task_id="lock", lock="/orders", on_busy="fail")  # type: ignore[arg-type]
