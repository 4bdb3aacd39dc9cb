"""Only one task of a run waits for the lock of a section: the one that has the turn."""

import asyncio
import sys
import time
from types import SimpleNamespace
from typing import Any

import pytest
from airflow.sdk.exceptions import AirflowRescheduleException, AirflowSensorTimeout, AirflowSkipException, TaskDeferred
from coord_airflow.holding import HELD
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.runs.lease import Lease, is_usable
from coord_airflow.runs.run_lock import RunLock, RunLocks, turn_path
from coord_airflow.sensors.holding import Wait

import coord_core
from coord_core.errors import Unavailable
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.coord_airflow.locks.section_sensor import sensor_before
from tests.coord_airflow.triggerer import Triggerer
from tests.support.waiting import until_async


def lock_of(context: Any, task_id: str) -> RunLock:
    """Return the section's lock as a task sees it."""
    sensor = context["dag"].get_task("t")
    lock = RunLocks({**context, "ti": SimpleNamespace(**{**vars(context["ti"]), "task_id": task_id})}).get(sensor, -1)
    lock.sensor = sensor
    return lock


def turn_of(client: coord_core.Client, context: Any) -> coord_core.DistributedLock:
    return client.lock(turn_path(lock_of(context, "t").session()))


def take_as_later_task(context: Any) -> dict[str, Any] | None:
    lock = lock_of(context, "load")
    return lock.sensor._obtain(lock.session(), None, Wait(context, lock=lock, is_taker=False))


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


async def test_deferred_task_gives_back_the_lock_of_a_section_that_a_deploy_has_moved(client: coord_core.Client):
    sensor, context = sensor_before(deferrable=True)
    xcoms: dict[str, Any] = {}
    vars(context["ti"]).update(xcom_push=xcoms.__setitem__, xcom_pull=lambda *_, key="", **__: xcoms.get(key))
    blocker = client.lock("/orders")
    await asyncio.to_thread(blocker.acquire)
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(sensor.execute, context)
    await asyncio.to_thread(blocker.release)
    event = await Triggerer(deferral.value.trigger).event()
    sensor.lock = "/returns"
    assert (await asyncio.to_thread(sensor.execute_complete, context, event))["lock"] == "/returns"
    assert await asyncio.to_thread(blocker.acquire, 0)


def test_deferred_task_holds_the_runs_helper_lock_until_it_times_out(client: coord_core.Client):
    sensor, context = sensor_before(deferrable=True)
    with client.lock("/orders"):
        with pytest.raises(TaskDeferred) as deferral:
            sensor.execute(context)
        assert deferral.value.trigger.lock == "/orders"
        assert turn_of(client, context).locked()
        with pytest.raises(AirflowSensorTimeout):
            sensor.execute_complete(context, {"deadline": time.time() - 1})
    assert not turn_of(client, context).locked()


def test_lock_task_is_rescheduled_while_another_task_of_its_run_is_acquiring(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("coord_airflow.sensors.holding._TURN_TIMEOUT_S", 0)
    sensor, context = sensor_before(deferrable=True)
    with turn_of(client, context), pytest.raises(AirflowRescheduleException):
        sensor.execute(context)
    assert not client.lock("/orders").locked()


def test_on_busy_skip_applies_while_a_later_task_waits_for_the_lock(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.sensors.holding._TURN_TIMEOUT_S", 0)
    sensor, context = sensor_before(on_busy="skip")
    with client.lock("/orders"), turn_of(client, context), pytest.raises(AirflowSkipException):
        sensor.execute(context)


async def test_later_task_does_not_queue_behind_the_lock_task(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """The process of a marked task runs until its next heartbeat.  Behind it, the later task would wait for its own run."""
    monkeypatch.setattr("coord_airflow.sensors.holding._TURN_TIMEOUT_S", 0)
    (sensor, context), (_, later) = sensor_before(None, deferrable=False), sensor_before(None)
    blocker = client.lock("/orders")
    await asyncio.to_thread(blocker.acquire)
    marked = asyncio.create_task(asyncio.to_thread(sensor.execute, context))
    await until_async(blocker.waiters, "the marked task waits", in_thread=True)
    assert await asyncio.to_thread(take_as_later_task, later) is None
    await asyncio.to_thread(blocker.release)
    assert await marked == await asyncio.to_thread(take_as_later_task, later)


def test_task_that_is_killed_while_it_stores_its_output_delays_nobody(client: coord_core.Client):
    sensor, context = sensor_before()
    context["ti"].xcom_push = lambda key, *_, **__: key.startswith(HELD) and sys.exit(143)
    with pytest.raises(SystemExit):
        sensor.execute(context)
    assert not turn_of(client, context).locked()
    held = take_as_later_task(sensor_before()[1])
    Lease(held, 1000, 60).extend(client)
    ReleaseLockOperator(task_id="unlock", held=held).execute(task_context())
    assert client.lock("/orders").acquire(0)


async def test_retry_of_a_task_that_was_killed_while_acquiring_is_first_in_the_queue(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """No task works under a lock that its taker has not accepted."""
    sensor, context = sensor_before(deferrable=False)
    with monkeypatch.context() as killed, pytest.raises(SystemExit):  # noqa: PT012
        killed.setattr(coord_core.DistributedLock, "release", lambda *_: sys.exit(137))
        killed.setattr(coord_core.Client, "__exit__", lambda client, *_: client.abandon())
        sensor.execute(context)
    lock = client.lock("/orders")
    assert (turn_of(client, context).locked(), lock_of(context, "load").find(client)) == (True, None)
    token = lock.holder().token

    vars(context["ti"]).update(try_number=2)
    next_try = asyncio.create_task(asyncio.to_thread(sensor.execute, context))
    await until_async(lock.waiters, "the next try waits", in_thread=True)
    await asyncio.to_thread(lock.break_, token, "instead of the end of its lease", force=True)
    assert (await next_try)["token"] > token


@pytest.mark.parametrize(("state", "is_kept"), [("running", True), ("deferred", True), ("failed", False), (None, False)])
def test_next_try_of_the_lock_task_keeps_the_lock_if_a_task_works_under_it(client: coord_core.Client, state: str, is_kept: bool):
    """Otherwise it gets a greater fencing token, and does not wait for the lease of a task that was killed."""
    sensor, context = sensor_before(state, timeout=0)
    lease = Lease(sensor.execute(context), 3600, 60, name="load")
    lease.extend()
    vars(context["ti"]).update(try_number=2, id="b")
    assert (sensor.execute(context) == lease.held) is is_kept
    assert is_usable(client, lease.held) is is_kept


def test_lock_is_given_back_if_the_session_hand_off_fails(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: Any) -> None:
        raise Unavailable("no leader")

    monkeypatch.setattr(coord_core.Client, "hand_off", fail)
    sensor, context = sensor_before(mode="reschedule")
    assert not sensor.poke(context)
    assert not client.lock("/orders").locked()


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
    take_as_later_task(sensor_before(hold=1)[1])
    assert left_s(client) > 300
