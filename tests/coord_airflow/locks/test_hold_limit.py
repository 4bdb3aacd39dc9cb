"""The behaviour of a task that takes a lock while its DAG is paused.  `test_states.py` checks it with a whole Airflow."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from airflow.sdk.exceptions import AirflowRescheduleException
from coord_airflow.operators.lock import AcquireLockOperator


def test_task_of_a_paused_dag_does_not_start_again_at_once():
    """Airflow would fail it if the DAG continued before the scheduler knows that the task's process has ended."""
    operator = AcquireLockOperator(task_id="lock", lock="/nightly")
    operator._scheduled = SimpleNamespace(dag_id="nightly", get_dag=lambda _: SimpleNamespace(is_paused=True))
    earliest = datetime.now(UTC) + timedelta(seconds=10)
    with pytest.raises(AirflowRescheduleException) as raised:
        operator._require_unpaused_dag()
    assert raised.value.reschedule_date >= earliest
