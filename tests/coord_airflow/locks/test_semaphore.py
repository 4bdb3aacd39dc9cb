"""Semaphores across tasks: a setup takes a permit, and the DAG run holds it until the teardown."""

import threading
from typing import Any

import pytest
from airflow.sdk import DAG, task
from airflow.sdk.exceptions import AirflowSensorTimeout, AirflowSkipException, TaskDeferred
from coord_airflow.fence import Fence
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator, ReleaseSemaphoreOperator, SemaphoreKeeperOperator
from coord_airflow.sensors.semaphore import SemaphoreSensor
from coord_airflow.triggers.semaphore import SemaphoreKeeperTrigger, SemaphoreTrigger

import coord_core
from tests.coord_airflow.lock_tasks import WAIT_MODES, Probe, task_context
from tests.coord_airflow.locks.no_wait_modes import WAIT_MODES as ALL_WAIT_MODES
from tests.support.waiting import until


def loads(probe: Probe, **options: Any) -> DAG:
    """Return a DAG that calls `probe` while it has one of two permits."""
    with DAG("loads", schedule=None) as dag:
        permit = AcquireSemaphoreOperator(task_id="permit", semaphore="/loads", limit=2, **options)
        done = ReleaseSemaphoreOperator(task_id="done", held=permit.output, quarantine=300).as_teardown(setups=permit)

        @task
        def work(held: Any) -> None:
            Fence(held).check()
            probe()

        work(permit.output) >> done
    return dag


@pytest.mark.quick(1)
@WAIT_MODES
def test_permit_is_waited_for_and_held_from_setup_to_teardown(client: coord_core.Client, run: Any, options: dict[str, Any]):
    """Other clients have both permits until the DAG is in the queue."""
    blockers = [client.semaphore("/loads", 2) for _ in range(2)]
    for blocker in blockers:
        blocker.acquire()

    def release_blocker() -> None:
        until(lambda: bool(blockers[0].waiters()), "the DAG waits", timeout_s=60)
        blockers[0].release()

    releaser = threading.Thread(target=release_blocker)
    releaser.start()
    labels: list[str] = []
    done = run(loads(lambda: labels.extend(holder.owner.label for holder in blockers[0].holders()), **options))
    releaser.join()
    assert done.states == {"permit": "success", "work": "success", "done": "success"}
    assert [label for label in labels if "loads.permit" in label]
    assert len(labels) == 2
    assert blockers[0].state().taken == 1


@pytest.mark.more
def test_permit_stays_taken_while_a_process_may_still_be_running(client: coord_core.Client, run: Any):
    """A command that a failed task has started may still be running."""
    assert run(loads(lambda: 1 / 0)).states["done"] == "success"
    [holder] = client.semaphore("/loads", 2).holders()
    [held_ms] = [row.detached.held_ms for row in client.list_sessions().rows if row.session == holder.session and row.detached]
    assert held_ms is not None
    assert 0 < held_ms <= 300_000


@pytest.mark.quick(1)
@ALL_WAIT_MODES
def test_task_is_skipped_while_all_permits_are_taken(client: coord_core.Client, how: dict[str, Any]):
    sensor = SemaphoreSensor(task_id="permit", semaphore="/loads", limit=1, on_busy="skip", **how)
    with (
        client.semaphore("/loads", 1, label="another run"),
        pytest.raises(AirflowSkipException, match=r"1 of 1 permits of /loads are taken.*another run"),
    ):
        sensor.execute(task_context())
    assert sensor.execute(task_context())["semaphore"] == "/loads"


@pytest.mark.quick(1)
@pytest.mark.parametrize("on_busy", ["skip", "wait"])
def test_retry_takes_over_the_permit_of_the_previous_try_at_once(client: coord_core.Client, on_busy: Any):
    """The earlier try holds the permit for up to an hour, and other tasks are waiting."""
    sensor = SemaphoreSensor(task_id="permit", semaphore="/loads", limit=1, on_busy=on_busy, timeout=0)
    first = sensor.execute(task_context())
    second = sensor.execute(task_context(try_number=2, id="b"))
    assert first["token"] < second["token"]
    [holder] = client.semaphore("/loads", 1).holders()
    assert holder.token == second["token"]


@pytest.mark.quick(1)
@ALL_WAIT_MODES
def test_task_that_must_not_wait_fails_if_all_permits_are_taken(client: coord_core.Client, how: dict[str, Any]):
    with client.semaphore("/loads", 1), pytest.raises(AirflowSensorTimeout):
        SemaphoreSensor(task_id="permit", semaphore="/loads", limit=1, timeout=0, **how).execute(task_context())


@pytest.mark.more
def test_changed_limit_applies_while_others_hold_permits(client: coord_core.Client):
    """Otherwise a new limit in a DAG would have no effect on a semaphore that is always in use."""
    with client.semaphore("/loads", 1):
        assert SemaphoreSensor(task_id="permit", semaphore="/loads", limit=2, timeout=0).execute(task_context())["limit"] == 2


def test_lost_permit_is_reported(client: coord_core.Client):
    held = SemaphoreSensor(task_id="permit", semaphore="/loads", limit=1, hold=0.1).execute(task_context())
    until(lambda: not client.semaphore("/loads", 1).is_held(held["token"]), "the permit is lost", timeout_s=60)
    with pytest.raises(coord_core.LockLost):
        Fence(held).check()
    with pytest.raises(coord_core.LockLost, match="another task may have run"):
        ReleaseSemaphoreOperator(task_id="done", held=held).execute(task_context())
    assert client.semaphore("/loads", 1).state().taken == 0


@pytest.mark.parametrize(("trigger", "more"), [(SemaphoreTrigger, {}), (SemaphoreKeeperTrigger, {"token": 7})])
def test_trigger_serialization_round_trips(trigger: Any, more: dict[str, Any]):
    arguments = {"semaphore": "/loads", "limit": 3, "permits": 2, "coord_conn_id": "c", "session": {}, "deadline": 1.0, **more}
    path, stored = trigger(**arguments).serialize()
    assert path == f"coord_airflow.triggers.semaphore.{trigger.__name__}"
    assert trigger(**stored).serialize() == (path, stored)
    assert arguments.items() <= stored.items()


def test_keeper_defers_until_the_permit_is_released(client: coord_core.Client):
    held = SemaphoreSensor(task_id="permit", semaphore="/loads", limit=1).execute(task_context())
    keeper = SemaphoreKeeperOperator(task_id="keep", held=held, ttl=300)
    with pytest.raises(TaskDeferred) as deferred:
        keeper.execute(task_context())
    assert isinstance(deferred.value.trigger, SemaphoreKeeperTrigger)
    with pytest.raises(TaskDeferred):  # The task defers again if it is resumed before the permit is released.
        keeper.execute_complete(task_context(), {})
    ReleaseSemaphoreOperator(task_id="done", held=held).execute(task_context())
    keeper.execute_complete(task_context(), {})


@pytest.mark.parametrize("wrong", [{"limit": 0}, {"limit": "3"}, {"limit": 1, "permits": 2}], ids=str)
def test_invalid_limit_or_permits_are_refused_when_the_dag_is_parsed(wrong: dict[str, Any]):
    with pytest.raises(coord_core.InvalidRequest, match="must be"):
        SemaphoreSensor(task_id="permit", semaphore="/loads", **wrong)
