"""Tasks in other languages, which have no guard.  `deployment/test_stub.py` runs such tasks."""

# ruff: noqa: F811 -- fixtures are imported

import json
from typing import Any

import pytest
from airflow.providers.standard.operators.empty import EmptyOperator
from airflow.sdk import DAG, BaseOperator, task, task_group
from coord_airflow import standby
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.policy import TASK_ID, leader_only
from coord_airflow.runs.slots import Slot
from coord_airflow.sections import locked_section
from coord_airflow.sensors.leader import LeaderSensor

from coord_core.errors import InvalidRequest
from tests.coord_airflow.conftest import Run, serialize
from tests.coord_airflow.leader.deployments import campaign  # noqa: F401 -- a fixture


@task.stub
def load(table=None): ...


def stub(task_id: str, *arguments: Any, **options: Any) -> Any:
    return load.override(task_id=task_id, **options)(*arguments)


@pytest.fixture
def worked(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The stubs that have run.  As in another language, they check nothing."""
    names: list[str] = []
    monkeypatch.setattr(load.operator_class, "execute", lambda self, context: names.append(self.task_id))
    for name in ("run_first", "run_around"):
        wrap = getattr(standby, name)
        monkeypatch.setattr(standby, name, lambda task, check, wrap=wrap: task.is_stub or wrap(task, check))
    return names


@pytest.fixture
def _native_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AIRFLOW__SDK__QUEUE_TO_COORDINATOR", json.dumps({"java": "jdk"}))


def in_section() -> None:
    with locked_section("/loads", limit=2):
        load.expand(table=["orders"])


def between_operators() -> None:
    take = AcquireLockOperator(task_id="take", lock="/orders")
    take >> load() >> ReleaseLockOperator(task_id="release", held=take.output)


def in_a_leading_run() -> None:
    LeaderSensor(task_id="leads", election="/refresh", scope="dag_run") >> load()


def in_the_queue_of_a_coordinator() -> None:
    with locked_section("/orders"):
        BaseOperator(task_id="load", queue="java")


@pytest.mark.usefixtures("_native_queue")
@pytest.mark.parametrize("shape", [in_section, between_operators, in_a_leading_run, in_the_queue_of_a_coordinator])
def test_stub_under_a_lock_is_refused(shape: Any):
    with DAG("locked_stub", schedule=None) as dag:
        shape()
    with pytest.raises(InvalidRequest, match=r"cannot protect load.*TriggerDagRunOperator"):
        dag.resolve_template_files()


def test_stubs_beside_a_section_stay_as_they_are():
    with DAG("beside", schedule=None) as dag:
        with locked_section("/orders") as section:
            BaseOperator(task_id="python")
        stub("before") >> section >> stub("after")
    dag.resolve_template_files()
    assert set(dag.task_ids) == {"before", "lock", "python", "unlock", "after"}


@pytest.mark.usefixtures("_native_queue")
def test_added_tasks_do_not_inherit_the_queue_of_a_coordinator():
    with DAG("all_java", schedule=None, default_args={"queue": "java"}) as dag:
        BaseOperator(task_id="load")
    leader_only("/leader")(dag)
    assert {task.task_id for task in dag.tasks if task.queue == "java"} == {"load"}
    assert len(dag.tasks) > 2


def stubs_with_every_wiring(dag_id: str) -> DAG:
    with DAG(dag_id, schedule=None) as dag:
        first = stub("first")
        stub("all_done", first, trigger_rule="all_done")
        first >> [stub("always", trigger_rule="always"), stub("teardown").operator.as_teardown()]
        first >> stub("one_failed", trigger_rule="one_failed")
        task.branch(lambda: "chosen", task_id="choose")() >> [stub("chosen"), stub("left_out")]
        task_group(group_id="each")(lambda table: stub("item", trigger_rule="none_failed")).expand(table=["orders"])
    leader_only("/leader", on_not_leader="skip")(dag)
    serialize(dag)
    return dag


@pytest.mark.more
def test_no_stub_works_in_a_standby_even_if_the_sensor_is_marked(campaign: Any, worked: list[str]):
    campaign("elsewhere")
    stubs_with_every_wiring("marked_stubs").test(mark_success_pattern=f"{TASK_ID}$")
    assert worked == []


@pytest.mark.more
def test_stubs_follow_their_trigger_rules_and_branches_in_the_leader(campaign: Any, worked: list[str]):
    campaign("tests")
    assert Run(stubs_with_every_wiring("leading_stubs").test()).state == "success"
    assert sorted(worked) == ["all_done", "always", "chosen", "each.item", "first", "teardown"]


@pytest.mark.more
def test_task_beside_a_stub_renews_the_mark_until_the_stub_has_ended(campaign: Any, worked: list[str], run: Any):
    campaign("tests")
    starts: list[bool] = []

    def work_until_second_start(context: Any) -> None:
        if len(starts) < 2:
            Slot(context).leave()

    with DAG("marked_stub", schedule=None, max_active_runs=1) as dag:
        stub("load", pre_execute=work_until_second_start)
    leader_only("/leader")(dag)
    dag.get_task("load__mark").on_execute_callback = [lambda _: starts.append(bool(worked))]
    assert set(run(dag).states.values()) == {"success"}
    assert (starts[:2], starts[-1]) == ([False, False], True)


def test_stub_with_its_own_trigger_rule_directly_after_a_branch_needs_a_task_between():
    def build(*between: str) -> None:
        with DAG("joined", schedule=None) as dag:
            last = task.branch(lambda: None, task_id="choose")()
            for name in between:
                last >>= EmptyOperator(task_id=name)
            last >> stub("join", trigger_rule="none_failed")
        leader_only("/leader")(dag)

    with pytest.raises(InvalidRequest, match="EmptyOperator between choose and join"):
        build()
    build("empty")
