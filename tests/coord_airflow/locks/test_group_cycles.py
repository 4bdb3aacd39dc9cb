"""The layouts that reference.md recommends have no cycle between task groups, and those that it warns of have one."""

import warnings
from collections.abc import Callable
from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, TaskGroup, task_group
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.policy import leader_only
from coord_airflow.runs.shape import sections_of
from coord_airflow.sections import locked_section
from coord_airflow.sensors.leader import LeaderSensor

ELECTION = "/airflow/leader"


def lock_around(work: Any, path: Any = "/orders") -> None:
    lock = AcquireLockOperator(task_id="lock", lock=path)
    lock >> work >> ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)


def operators_in_group() -> None:
    load = BaseOperator(task_id="load")
    with TaskGroup("group"):
        lock_around(load)


def operators_outside_group() -> None:
    with TaskGroup("group", prefix_group_id=False):
        load = BaseOperator(task_id="load")
    lock_around(load)


def operators_in_mapped_group() -> None:
    load = BaseOperator(task_id="load")

    @task_group
    def group(path: str) -> None:
        lock_around(load, path)

    group.expand(path=["/orders", "/returns"])


def mapped_operators() -> None:
    with TaskGroup("group", prefix_group_id=False):
        load = BaseOperator(task_id="load")
    lock = AcquireLockOperator.partial(task_id="lock").expand(lock=["/orders", "/returns"])
    unlock = ReleaseLockOperator.partial(task_id="unlock").expand(held=lock.output)
    lock >> load >> unlock.as_teardown(setups=lock)


def sensor_in_group() -> None:
    with locked_section("/orders"), TaskGroup("group"):
        LeaderSensor(task_id="our_turn", election=ELECTION) >> BaseOperator(task_id="load")


def sensor_before_group() -> None:
    with locked_section("/orders"):
        sensor = LeaderSensor(task_id="our_turn", election=ELECTION)
        with TaskGroup("group", prefix_group_id=False) as group:
            BaseOperator(task_id="load")
        sensor >> group


def section_between(first: TaskGroup, second: TaskGroup) -> None:
    """Only the section's `lock` connects the two chains."""
    before, after = BaseOperator(task_id="before", task_group=first), BaseOperator(task_id="after", task_group=second)
    with locked_section("/orders"):
        before >> BaseOperator(task_id="load")
        BaseOperator(task_id="check") >> after


def group_on_both_sides() -> None:
    group = TaskGroup("group")
    section_between(group, group)


def split_group() -> None:
    section_between(TaskGroup("first"), TaskGroup("second"))


def task_joins_group() -> None:
    group = TaskGroup("group", prefix_group_id=False)
    extract = BaseOperator(task_id="extract", task_group=group)
    with locked_section("/orders"):
        extract >> BaseOperator(task_id="load", task_group=group)


def section_in_group() -> None:
    group = TaskGroup("group", prefix_group_id=False)
    extract = BaseOperator(task_id="extract", task_group=group)
    with group, locked_section("/orders"):
        extract >> BaseOperator(task_id="load", task_group=group)


def parse(layout: Callable[[], None]) -> DAG:
    with DAG("d", schedule=None) as dag:
        layout()
    dag.resolve_template_files()  # A section adds its last edges here.
    return dag


def has_group_cycle(dag: DAG) -> bool:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        dag.check_cycle()
    return any(warning.category.__name__ == "TaskGroupCycleDeprecationWarning" for warning in caught)


@pytest.mark.parametrize(
    "layout", [operators_in_group, operators_in_mapped_group, sensor_in_group, group_on_both_sides, task_joins_group]
)
def test_layout_that_the_reference_warns_of_has_a_cycle(layout: Callable[[], None]):
    assert has_group_cycle(parse(layout))


@pytest.mark.parametrize("layout", [operators_outside_group, mapped_operators, sensor_before_group, split_group, section_in_group])
def test_recommended_layout_keeps_its_lock_and_has_no_cycle(layout: Callable[[], None]):
    dag = parse(layout)
    assert sections_of(dag.get_task("load"))
    assert not has_group_cycle(dag)
    leader_only(ELECTION)(dag)
    assert not has_group_cycle(dag)
