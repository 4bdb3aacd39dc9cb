"""A lock, permits or a leadership without a release task protect all later tasks, and end with the run."""

from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, task
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.runs.shape import sections
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor
from coord_airflow.session import QUARANTINE_S

import coord_core
from tests.coord_airflow.locks.interventions import break_lock, left_s, token


def members(dag: DAG) -> dict[str, set[str]]:
    return {section.begin.task_id: set(section.members) for section in sections(dag)}


def step(name: str) -> BaseOperator:
    return BaseOperator(task_id=name)


@pytest.mark.parametrize(
    "taker",
    [
        lambda: AcquireLockOperator(task_id="take", lock="/orders"),
        lambda: LockSensor.partial(task_id="take").expand(lock=["/orders"]),
        lambda: SemaphoreSensor(task_id="take", semaphore="/loads", limit=2),
        lambda: LeaderSensor(task_id="take", election="/refresh", scope="dag_run"),
        lambda: LeaderSensor.partial(task_id="take", scope="task").expand(election=["/refresh"]),
    ],
    ids=["lock", "mapped lock", "permit", "run leads", "mapped task leads"],
)
def test_section_has_all_later_tasks_but_the_teardown_of_an_earlier_setup(taker: Any):
    with DAG("open", schedule=None) as dag:
        outer, inner = step("outer"), step("inner")
        outer >> taker() >> inner >> step("load") >> step("drop_inner").as_teardown(setups=inner)
        dag.get_task("load") >> step("drop_outer").as_teardown(setups=outer)
    assert members(dag) == {"take": {"inner", "load", "drop_inner"}}


def test_sensor_of_a_deployment_starts_no_section():
    with DAG("standby", schedule=None) as dag:
        LeaderSensor(task_id="leads", election="/leader") >> step("load")
    assert members(dag) == {}


def test_release_that_follows_no_work_waits_for_the_tasks_after_the_lock():
    with DAG("forgotten_edge", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock) >> step("later")
        lock >> step("load") >> step("check")
    assert members(dag) == {"lock": {"load", "check"}}


def test_one_resignation_ends_the_sections_of_all_sensors_that_share_the_leadership():
    with DAG("shared", schedule=None) as dag:
        first, second = (LeaderSensor(task_id=name, election="/refresh", scope="dag_run") for name in ("first", "second"))
        first >> step("a") >> second >> step("b") >> ResignOperator(task_id="resign", leads=second.output) >> step("c")
    assert members(dag) == {"first": {"a", "b"}, "second": {"b"}}


@pytest.mark.more
def test_task_does_not_work_while_another_client_has_the_lock(client: coord_core.Client, run: Any):
    worked = []

    @task
    def first() -> None:
        break_lock(client, "/orders")
        assert client.lock("/orders").acquire(60)

    with DAG("lost", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders", timeout=0)
        lock >> first() >> task(lambda: worked.append("second"), task_id="second")()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coord_airflow.guard._FIRST_TRY_TIMEOUT_S", 0)
        assert run(dag).states["second"] == "failed"
    assert worked == []


@pytest.mark.more
def test_lock_with_a_keeper_is_released_at_the_end_of_the_run(client: coord_core.Client, run: Any):
    with DAG("kept", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        LockKeeperOperator(task_id="keep", held=lock.output)
        lock >> task(lambda: token(client, "/orders"), task_id="load")()
    done = run(dag)
    assert done.result("load") == done.result("lock")["token"]
    assert token(client, "/orders") is None or left_s(client) <= QUARANTINE_S


@pytest.mark.more
def test_leadership_ends_with_the_run(client: coord_core.Client, run: Any):
    with DAG("led", schedule=None) as dag:
        LeaderSensor(task_id="leads", election="/refresh", scope="dag_run") >> task(lambda: None, task_id="refresh")()
    assert run(dag).state == "success"
    leader = client.election("/refresh").leader()
    leases_ms = [row.detached.held_ms for row in client.list_sessions().rows if leader and row.session == leader.session]
    assert max(leases_ms, default=0) <= QUARANTINE_S * 1000
