"""The warning about `@task.stub`, which has no guard.  `deployment/test_stub.py` runs such tasks."""

from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, task
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.policy import TASK_ID, leader_only
from coord_airflow.runs.shape import stubs_under
from coord_airflow.sections import locked_section


@task.stub
def load(table=None): ...


def stub(task_id: str) -> Any:
    return load.override(task_id=task_id)()


def test_stubs_are_found_in_sections_and_after_a_sensor():
    with DAG("stubs", schedule=None) as dag:
        with locked_section("/loads", limit=2) as section:
            BaseOperator(task_id="python") >> load.expand(table=["orders"])
            load.override(task_id="always", trigger_rule="always")()
        stub("before") >> section >> stub("after")
        take = AcquireLockOperator(task_id="take", lock="/orders")
        take >> stub("between") >> ReleaseLockOperator(task_id="release", held=take.output)
    leader_only("/leader")(dag)
    assert stubs_under(dag.get_task("lock")) == ["always", "load"]
    assert stubs_under(take) == ["between"]
    assert stubs_under(dag.get_task(TASK_ID)) == ["after", "always", "before", "between", "load"]


@pytest.mark.usefixtures("client")
def test_lock_warns_of_a_stub_in_its_section(run: Any, caplog: pytest.LogCaptureFixture):
    with DAG("stub", schedule=None) as dag, locked_section("/orders", quarantine=0):
        load()
    assert run(dag).states["lock"] == "success"
    assert "lock cannot protect load: a @task.stub" in caplog.text
