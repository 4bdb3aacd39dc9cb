"""The sensor of a small section, which a test runs without a scheduler."""

from typing import Any

from airflow.sdk import DAG, BaseOperator
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.operators.semaphore import ReleaseSemaphoreOperator
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor

from tests.coord_airflow.lock_tasks import task_context


def new_sensor(kind: str, **options: Any) -> Any:
    """`kind`: "lock" or "semaphore"."""
    if kind == "semaphore":
        return SemaphoreSensor(task_id="t", semaphore="/orders", limit=1, **options)
    return LockSensor(task_id="t", lock="/orders", **options)


def sensor_before(state: str | None = "running", rule: str = "all_success", kind: str = "lock", **options: Any) -> tuple[Any, Any]:
    """Return a sensor and its context.  The first instance of the task after it has this state and trigger rule."""
    with DAG("d", schedule=None) as dag:
        sensor = new_sensor(kind, **options)
        release = ReleaseSemaphoreOperator if kind == "semaphore" else ReleaseLockOperator
        sensor >> BaseOperator(task_id="load", trigger_rule=rule) >> release(task_id="unlock", held=sensor.output)
    context = task_context(get_task_states=lambda **_: {"r": {"t": "running", "load_0": state}}, xcom_pull=lambda *_, **__: None)
    context |= {"dag": dag, "dag_run": task_context(start_date=None)["ti"]}
    sensor.pre_execute(context)
    sensor._is_guarded = True
    return sensor, context
