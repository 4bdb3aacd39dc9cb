"""The sensor of a small section, which a test runs without a scheduler."""

from typing import Any

from airflow.sdk import DAG, BaseOperator
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.sensors.lock import LockSensor

from tests.coord_airflow.lock_tasks import task_context


def sensor_before(state: str | None = "running", rule: str = "all_success", **options: Any) -> tuple[LockSensor, Any]:
    """Return a sensor and its context.  The first instance of the task after it has this state and trigger rule."""
    with DAG("d", schedule=None) as dag:
        sensor = LockSensor(task_id="t", lock="/orders", **options)
        sensor >> BaseOperator(task_id="load", trigger_rule=rule) >> ReleaseLockOperator(task_id="unlock", held=sensor.output)
    context = task_context(get_task_states=lambda **_: {"r": {"t": "running", "load_0": state}}, xcom_pull=lambda *_, **__: None)
    context |= {"dag": dag, "dag_run": task_context(start_date=None)["ti"]}
    sensor.pre_execute(context)
    sensor.is_guarded = True
    return sensor, context
