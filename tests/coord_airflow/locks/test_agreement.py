"""The task that takes a run's lock agrees with the later tasks of its run, which can take it, too."""

import asyncio
import sys
import time
from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator
from coord_airflow.compat import AirflowRescheduleException, AirflowSensorTimeout, AirflowSkipException, TaskDeferred
from coord_airflow.holding import HELD
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.runs.agreement import Agreement, can_be_overtaken
from coord_airflow.runs.lease import Lease, is_usable
from coord_airflow.runs.shape import section_from
from coord_airflow.sensors.holding import Wait
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.session import TaskSession

import coord_core
from coord_core.errors import Unavailable
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.coord_airflow.triggerer import Triggerer
from tests.support.waiting import until_async


def sensor_before(state: str | None = "running", rule: str = "all_success", **options: Any) -> tuple[LockSensor, Any]:
    """Return a sensor and its context.  The first instance of the task after it has this state and trigger rule."""
    with DAG("d", schedule=None) as dag:
        sensor = LockSensor(task_id="t", lock="/orders", **options)
        sensor >> BaseOperator(task_id="load", trigger_rule=rule) >> ReleaseLockOperator(task_id="unlock", held=sensor.output)
    context = task_context(get_task_states=lambda **_: {"r": {"t": "running", "load_0": state}})
    context |= {"dag": dag, "dag_run": task_context(start_date=None)["ti"]}
    sensor.pre_execute(context)
    sensor.is_guarded = True
    return sensor, context


def agreement_lock_of(client: coord_core.Client, context: Any) -> coord_core.DistributedLock:
    return Agreement(client, TaskSession.of(context).name).turn


@pytest.mark.parametrize(
    ("state", "rule", "can"),
    [
        (None, "all_success", False),
        (None, "one_failed", True),
        ("running", "all_success", True),
        ("up_for_retry", "all_done", True),
    ],
)
def test_lock_task_detects_whether_a_later_task_can_start_before_it_ends(state: str | None, rule: str, can: bool):
    sensor, context = sensor_before(state, rule)
    assert can_be_overtaken(section_from(sensor), context["ti"]) is can


async def test_trigger_stops_waiting_for_the_lock_when_its_session_has_ended(client: coord_core.Client):
    """The triggerer was down for longer than `ttl`.  Another task may have taken the lock for the run in the meantime."""
    sensor, context = sensor_before(deferrable=True)
    blocker = client.lock("/orders")
    await asyncio.to_thread(blocker.acquire)
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(sensor.execute, context)
    first = Triggerer(deferral.value.trigger)
    await until_async(blocker.waiters, "the trigger waits", in_thread=True)
    await first.stop(by_user=True)  # ends the trigger's session, as an expired lease would
    async with asyncio.timeout(90):
        assert await Triggerer(deferral.value.trigger).event()


def test_deferred_task_holds_the_runs_helper_lock_until_it_times_out(client: coord_core.Client):
    sensor, context = sensor_before(deferrable=True)
    with client.lock("/orders"):
        with pytest.raises(TaskDeferred) as deferral:
            sensor.execute(context)
        assert deferral.value.trigger.lock == "/orders"
        assert agreement_lock_of(client, context).locked()
        with pytest.raises(AirflowSensorTimeout):
            sensor.execute_complete(context, {"deadline": time.time() - 1})
    assert not agreement_lock_of(client, context).locked()


def test_lock_task_is_rescheduled_while_another_task_of_its_run_is_acquiring(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("coord_airflow.sensors.holding._AGREEMENT_TIMEOUT_S", 0)
    sensor, context = sensor_before(deferrable=True)
    with agreement_lock_of(client, context), pytest.raises(AirflowRescheduleException):
        sensor.execute(context)
    assert not client.lock("/orders").locked()


def test_on_busy_skip_applies_while_a_later_task_waits_for_the_lock(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.sensors.holding._AGREEMENT_TIMEOUT_S", 0)
    sensor, context = sensor_before(on_busy="skip")
    with client.lock("/orders"), agreement_lock_of(client, context), pytest.raises(AirflowSkipException):
        sensor.execute(context)


async def test_lock_task_marked_as_finished_does_not_block_later_tasks_of_its_run(client: coord_core.Client):
    """Its process runs until its next heartbeat.  The later task waits behind it, and would wait for its own run."""
    sensor, context = sensor_before(None, deferrable=False)
    blocker = client.lock("/orders")
    await asyncio.to_thread(blocker.acquire)
    marked = asyncio.create_task(asyncio.to_thread(sensor.execute, context))
    await until_async(blocker.waiters, "the marked task waits", in_thread=True)

    def later_task() -> bool:
        with agreement_lock_of(client, context):
            blocker.release()
            if granted := blocker.acquire(timeout=60):
                blocker.release()
            return granted is not None

    try:
        assert await asyncio.to_thread(later_task)
    finally:
        await marked


MARKED_OR_OVERTAKEN = pytest.mark.parametrize("state", [None, "running"], ids=["marked", "overtaken"])


def kill_while_storing_output(sensor: LockSensor, context: Any) -> dict[str, Any]:
    """End the task when it stores its output, as Airflow does with a marked task.  Return what a later task then gets."""
    context["ti"].xcom_push = lambda key, *_, **__: key == HELD and sys.exit(143)
    with pytest.raises(SystemExit):
        sensor.execute(context)
    held = sensor.obtain(TaskSession("/airflow/load", 1, "x"), None, Wait(context, instead_of=TaskSession.of(context).name))
    assert held is not None
    assert held["session"] == TaskSession.of(context).plain()
    return held


@MARKED_OR_OVERTAKEN
def test_task_that_is_killed_while_it_stores_its_output_does_not_delay_the_next_run(client: coord_core.Client, state: str | None):
    held = kill_while_storing_output(*sensor_before(state))
    Lease(held, 1000, 60).extend(client)
    ReleaseLockOperator(task_id="unlock", held=held).execute(task_context())
    assert client.lock("/orders").acquire(0)


@MARKED_OR_OVERTAKEN
async def test_task_killed_while_acquiring_does_not_delay_its_retry_or_later_tasks(
    client: coord_core.Client, state: str | None, monkeypatch: pytest.MonkeyPatch
):
    """If a later task works under the lock, the next try keeps it.  Otherwise it is first in the queue."""
    monkeypatch.setattr("coord_airflow.sensors.holding._AGREEMENT_TIMEOUT_S", 0)
    sensor, context = sensor_before(state, deferrable=False)
    with monkeypatch.context() as killed:
        killed.setattr(coord_core.DistributedLock, "release", lambda *_: sys.exit(137))
        held = await asyncio.to_thread(kill_while_storing_output, sensor, context)
    assert agreement_lock_of(client, context).locked()

    lock = client.lock("/orders")
    vars(context["ti"]).update(try_number=2, xcom_push=lambda *_: None)
    next_try = asyncio.create_task(asyncio.to_thread(sensor.execute, context))
    if state == "running":
        assert await next_try == held
        return
    await until_async(lock.waiters, "the next try waits", in_thread=True)
    await asyncio.to_thread(lock.break_, held["token"], "instead of the end of its lease")
    assert (await next_try)["token"] > held["token"]


@pytest.mark.parametrize(("state", "is_kept"), [("running", True), ("deferred", True), ("failed", False), (None, False)])
def test_next_try_of_the_lock_task_keeps_the_lock_if_a_task_works_under_it(client: coord_core.Client, state: str, is_kept: bool):
    """Otherwise it gets a greater fencing token, and does not wait for the lease of a task that was killed."""
    sensor, context = sensor_before(state, timeout=0)
    lease = Lease(sensor.execute(context), 3600, 60, name="load")
    lease.extend()
    vars(context["ti"]).update(try_number=2, id="b")
    assert (sensor.execute(context) == lease.held) is is_kept
    assert is_usable(client, lease.held) is is_kept


def test_run_keeps_its_recorded_lock_if_the_session_hand_off_fails(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: Any) -> None:
        raise Unavailable("no leader")

    monkeypatch.setattr(coord_core.Client, "hand_off", fail)
    sensor, context = sensor_before(mode="reschedule")
    assert not sensor.poke(context)
    found = Agreement(client, TaskSession.of(context).name).held_by_another(TaskSession("/airflow/load", 1, "x"))
    assert found is not None
    assert client.lock("/orders").is_held(found["token"])


def test_lock_is_kept_if_the_response_to_a_hand_off_is_lost(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    hand_off, tokens = coord_core.Client.hand_off, []

    def lose_answer(*arguments: Any) -> None:
        hand_off(*arguments)
        tokens.append(client.lock("/orders").holder().token)
        if len(tokens) == 1:
            raise coord_core.OutcomeUnknown("the answer got lost")

    monkeypatch.setattr(coord_core.Client, "hand_off", lose_answer)
    sensor, context = sensor_before()
    held = sensor.execute(context)
    assert tokens == [held["token"]] * 2


def test_reacquired_lock_has_a_lease_long_enough_for_its_first_renewal(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """Otherwise a slow worker would lose it before it starts to work, and take it again and again."""
    monkeypatch.setattr("coord_airflow.sensors.holding.HOLD_S_MIN", 600)
    sensor, context = sensor_before(hold=1)
    sensor.obtain(TaskSession("/airflow/load", 1, "x"), None, Wait(context, instead_of=TaskSession.of(context).name))
    assert left_s(client) > 300
