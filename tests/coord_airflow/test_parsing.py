"""What coord changes or refuses when Airflow has read the file of a DAG.  See `test_stubs.py` for tasks in other languages."""

# ruff: noqa: F811 -- fixtures are imported

from datetime import UTC, datetime
from typing import Any

import pytest
from airflow.providers.standard.sensors.date_time import DateTimeSensorAsync
from airflow.sdk import DAG, BaseOperator, BaseSensorOperator, task_group
from airflow.serialization.serialized_objects import DagSerialization
from airflow.triggers.base import StartTriggerArgs
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.policy import leader_only
from coord_airflow.sections import locked_section
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor

from coord_core.errors import InvalidRequest
from tests.coord_airflow.leader.deployments import campaign  # noqa: F401 -- a fixture

PAST = datetime(2020, 1, 1, tzinfo=UTC)


def waits(name: str) -> list[Any]:
    """Return a plain and a mapped task that start from a trigger."""
    mapped = DateTimeSensorAsync.partial(task_id=f"mapped_{name}", start_from_trigger=True).expand(target_time=[PAST])
    return [DateTimeSensorAsync(task_id=name, target_time=PAST, start_from_trigger=True), mapped]


def started_from_trigger(dag: DAG) -> set[str]:
    """Return the tasks that the scheduler would start without a worker."""
    return {task.task_id for task in DagSerialization.from_dict(DagSerialization.to_dict(dag)).tasks if task.start_from_trigger}


@pytest.mark.parametrize(
    "taker",
    [
        lambda: AcquireLockOperator(task_id="take", lock="/orders"),
        lambda: LockSensor.partial(task_id="take").expand(lock=["/orders"]),
        lambda: LeaderSensor(task_id="take", election="/leader"),
        lambda: LeaderSensor.partial(task_id="take").expand_kwargs([{"election": "/leader"}]),
    ],
    ids=["lock", "mapped lock", "sensor", "mapped sensor"],
)
def test_protected_task_starts_in_a_worker(taker: Any):
    with DAG("triggers", schedule=None) as dag:
        waits("before") >> taker() >> BaseOperator(task_id="between") >> waits("after")
    dag.resolve_template_files()
    assert started_from_trigger(dag) == {"before", "mapped_before"}


def test_task_after_the_release_starts_from_its_trigger_unless_the_policy_protects_it():
    with DAG("released", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        lock >> waits("inside") >> ReleaseLockOperator(task_id="unlock", held=lock.output) >> waits("after")
    dag.resolve_template_files()
    assert started_from_trigger(dag) == {"after", "mapped_after"}
    leader_only("/leader")(dag)
    assert started_from_trigger(dag) == set()


class OnlyTrigger(BaseSensorOperator):
    """As in Airflow's manual, it has no code for a start in a worker."""

    start_from_trigger = True
    template_fields = ("moment",)

    def __init__(self, *, moment: Any, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.moment = moment
        trigger = "airflow.providers.standard.triggers.temporal.DateTimeTrigger"
        self.start_trigger_args = StartTriggerArgs(trigger, "finish", {"moment": moment}, {"name": "orders"})

    def finish(self, context: Any, event: Any, name: str) -> str:
        return f"{name} {event.year}"


@pytest.mark.more
def test_operator_without_code_for_a_worker_defers_to_its_trigger(campaign: Any, run: Any):
    campaign("tests")
    with DAG("only_trigger", schedule=None, render_template_as_native_obj=True, user_defined_macros={"past": PAST}) as dag:
        LeaderSensor(task_id="leads", election="/leader") >> OnlyTrigger(task_id="wait", moment="{{ past }}")
    assert run(dag).result("wait") == "orders 2020"


def looped(body: Any) -> Any:
    return task_group(group_id="fetch")(body).loop(max_iterations=2)


def lock_outside() -> None:
    lock = LockSensor(task_id="lock", lock="/orders")
    lock >> looped(lambda: BaseOperator(task_id="load") >> ReleaseLockOperator(task_id="unlock", held=lock.output))


def unlock_outside() -> None:
    loop = looped(lambda: LockSensor(task_id="lock", lock="/orders") >> BaseOperator(task_id="load"))
    loop >> ReleaseLockOperator(task_id="unlock", held=loop.dag.get_task("fetch.lock").output)


def sensor_inside() -> None:
    looped(lambda: LeaderSensor(task_id="leads", election="/leader") >> BaseOperator(task_id="load")) >> BaseOperator(task_id="end")


@pytest.mark.parametrize("shape", [lock_outside, unlock_outside, sensor_inside])
def test_section_across_the_border_of_a_loop_is_refused(shape: Any):
    with DAG("crossing", schedule=None) as dag:
        shape()
    with pytest.raises(InvalidRequest, match="loop fetch"):
        dag.resolve_template_files()


def test_sections_around_and_inside_a_loop_are_accepted():
    def body() -> None:
        with locked_section("/inner"):
            waits("inside")[0].set_upstream(dag.get_task("fetch.mapped_inside"))

    with DAG("looped", schedule=None) as dag:
        with locked_section("/outer") as section:
            looped(body)
        section >> waits("after")
    dag.resolve_template_files()
    assert started_from_trigger(dag) == {"after", "mapped_after"}
