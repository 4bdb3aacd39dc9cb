"""`locked_section`: its tasks work under its locks, and the DAG behaves as without it."""

from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, TaskGroup, chain, task, task_group
from coord_airflow.fence import Fence
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.runs.shape import sections_of
from coord_airflow.sections import locked_section
from coord_airflow.sensors.leader import LeaderSensor

import coord_core


def test_tasks_of_a_section_with_several_locks_hold_all_of_them(client: coord_core.Client, run: Any):
    paths, seen = ["/orders", "/customers"], []

    @task
    def load(held: Any) -> None:
        Fence(held).check()
        seen.append((held["lock"], [client.lock(path).locked() for path in paths]))

    with DAG("both", schedule=None) as dag, locked_section(*paths) as section:
        load(section.held)
    assert set(run(dag).states.values()) == {"success"}
    assert seen == [("/orders", [True, True])]
    assert all(client.lock(path).acquire(0) for path in paths)


def test_tasks_keep_their_ids_and_all_belong_to_the_section():
    with DAG("d", schedule=None) as dag, TaskGroup("outer"):
        before = BaseOperator(task_id="before")
        with locked_section("/b", "/a") as section, TaskGroup("inner"):
            create, load, drop = (BaseOperator(task_id=name) for name in ("create", "load", "drop"))
            create >> load >> drop.as_teardown(setups=create)
            alone = BaseOperator(task_id="alone", trigger_rule="all_done")
        after = BaseOperator(task_id="after")
        chain(before, section, after)
    dag.validate()
    dag.resolve_template_files()  # Airflow also calls this after it has read a DAG file.
    assert load.task_id == "outer.inner.load"
    assert [(lock.task_id, lock.lock) for lock in section._locks] == [("outer.lock", "/a"), ("outer.lock__1", "/b")]
    assert [len(sections_of(each)) for each in (before, create, load, drop, alone, after)] == [0, 2, 2, 2, 2, 0]
    assert after.upstream_task_ids == {load.task_id, alone.task_id}
    assert before.downstream_task_ids == {"outer.lock", create.task_id, alone.task_id}
    assert section._unlocks[0].upstream_task_ids == {"outer.lock", drop.task_id, alone.task_id}


@pytest.mark.more
def test_branch_before_the_section_chooses_among_its_tasks(client: coord_core.Client, run: Any):
    seen = []
    with DAG("branching", schedule=None) as dag:
        choice = task.branch(lambda: "left", task_id="choose")()
        with locked_section("/orders") as section:
            for name in ("left", "right"):
                task(lambda: seen.append(client.lock("/orders").locked()), task_id=name)()
        choice >> section
    states = run(dag).states
    assert (states["left"], states["right"], seen) == ("success", "skipped", [True])
    assert client.lock("/orders").acquire(0)


@pytest.mark.more
def test_each_item_of_a_mapped_group_has_its_own_lock(client: coord_core.Client, run: Any):
    seen = []

    @task_group
    def item(path: Any) -> None:
        with locked_section(path):
            task(lambda path: seen.append(client.lock(path).locked()), task_id="load")(path)

    with DAG("items", schedule=None) as dag:
        item.expand(path=["/orders", "/returns"])
    assert run(dag).state == "success"
    assert seen == [True, True]


@pytest.mark.parametrize("place", ["before a short circuit", "before a setup", "in the block"])
def test_lock_task_is_placed_downstream_of_a_leader_sensor(place: str):
    """Otherwise a standby would take the lock."""
    with DAG("d", schedule=None) as dag:
        if place == "in the block":
            with locked_section("/orders") as section:
                LeaderSensor(task_id="turn", election="/leader") >> BaseOperator(task_id="load")
        else:
            with locked_section("/orders") as section:
                BaseOperator(task_id="load")
            between = BaseOperator(task_id="a").as_setup() if "setup" in place else task.short_circuit(lambda: True, task_id="a")()
            LeaderSensor(task_id="turn", election="/leader") >> between >> section
    dag.validate()
    dag.resolve_template_files()
    assert section._locks[0].upstream_task_ids == {"turn"}


@pytest.mark.parametrize("is_inside", [True, False])
def test_lock_does_not_make_unrelated_tasks_depend_on_a_leader_sensor(is_inside: bool):
    with DAG("d", schedule=None) as dag:
        sensor = None if is_inside else LeaderSensor(task_id="turn", election="/leader")
        with locked_section("/orders"):
            (sensor or LeaderSensor(task_id="turn", election="/leader")) >> BaseOperator(task_id="load")
            everywhere = BaseOperator(task_id="everywhere")
    dag.resolve_template_files()
    assert everywhere.get_flat_relative_ids(upstream=True) == {"lock"}


def test_lock_ignores_the_default_arguments_for_sensors():
    dag = DAG("d", schedule=None, default_args={"soft_fail": True, "timeout": 3, "mode": "reschedule"})
    with dag, locked_section("/orders") as plain, locked_section("/returns", timeout=5, soft_fail=True) as chosen:
        BaseOperator(task_id="load")
    assert [(lock.timeout, lock.soft_fail, lock.mode) for lock in plain._locks + chosen._locks] == [
        (7 * 86_400, False, "poke"),
        (5, True, "poke"),
    ]


@pytest.mark.more
def test_group_can_be_mapped_over_the_output_of_a_setup(client: coord_core.Client, run: Any):
    @task_group
    def item(table: Any) -> None:
        with locked_section("/orders"):
            task(lambda table: None, task_id="load")(table)

    with DAG("from_setup", schedule=None) as dag:
        item.expand(table=task(lambda: ["orders"], task_id="tables")().as_setup())
    assert set(run(dag).states.values()) == {"success"}


@pytest.mark.more
def test_task_does_not_wait_for_the_lock_of_its_own_section(client: coord_core.Client, run: Any):
    @task
    def load() -> None:
        with pytest.raises(coord_core.InvalidRequest, match="its section has"), CoordHook().lock("orders"):
            pass

    with DAG("again", schedule=None) as dag, locked_section("/orders"):
        load()
    assert run(dag).state == "success"


def test_invalid_uses_are_refused_when_the_file_is_parsed():
    with pytest.raises(coord_core.InvalidRequest, match="must stand in a DAG"):
        locked_section("/orders")
    with DAG("d", schedule=None):
        first, second = BaseOperator(task_id="first"), BaseOperator(task_id="second")
        with pytest.raises(coord_core.InvalidRequest, match="needs the path"):
            locked_section()
        with pytest.raises(coord_core.InvalidRequest, match="creates none"), locked_section("/orders"):
            first >> second
        with pytest.raises(coord_core.InvalidRequest, match="lock"), locked_section(["/orders", "/returns"]):
            pass


def test_section_can_be_put_after_a_task_with_the_left_shift_operator():
    def upstream_ids(connect: Any) -> dict[str, set[str]]:
        with DAG("shifted", schedule=None) as dag:
            before = BaseOperator(task_id="before")
            with locked_section("/orders") as section:
                BaseOperator(task_id="load")
            connect(before, section)
        return {each.task_id: each.upstream_task_ids for each in dag.tasks}

    found = upstream_ids(lambda before, section: section << before)
    assert "before" in found["load"]
    assert found == upstream_ids(lambda before, section: before >> section)
