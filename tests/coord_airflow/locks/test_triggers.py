"""The lock of a task when its trigger is moved, replaced or ended, and the renewals of a keeper."""

import asyncio
import io
import json
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from airflow.sdk.exceptions import TaskDeferred
from airflow.sdk.execution_time.task_runner import RuntimeTaskInstance
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import LockKeeperOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import ReleaseSemaphoreOperator
from coord_airflow.runs import slots
from coord_airflow.sensors.semaphore import SemaphoreSensor
from coord_airflow.session import TaskSession
from coord_airflow.triggers.leader import CandidateTrigger
from coord_airflow.triggers.lock import LockKeeperTrigger, LockTrigger
from coord_airflow.triggers.semaphore import SemaphoreKeeperTrigger

import coord_core
from coord_core.testing.real_cluster import RealCluster
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.triggerer import TASK, Triggerer, has_session, kept_s, take_lock
from tests.support.databases.selected_engine import new_engine
from tests.support.waiting import until_async


@pytest.fixture
def three_nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[RealCluster]:
    """A cluster that a test can partition.  Triggers reach it through the connection `coord_default`."""
    with RealCluster(3, engine=new_engine()) as cluster:
        connection = {"conn_type": "coord", "host": ",".join(map(cluster.address, range(3))), "extra": {"ttl": "60s"}}
        monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
        yield cluster


def wait_for_lock(session: TaskSession = TASK) -> Triggerer:
    return Triggerer(
        LockTrigger(lock="/orders", coord_conn_id="coord_default", session=session.plain(), deadline=time.time() + 600)
    )


def waiting(client: coord_core.Client) -> list[str]:
    return [waiter.owner.label for waiter in client.lock("/orders").waiters()]


async def test_place_in_the_queue_outlives_the_triggerer(client: coord_core.Client):
    """A later task does not overtake it while its triggerer restarts."""
    holder = client.lock("/orders")
    await asyncio.to_thread(holder.acquire)
    first = wait_for_lock()
    await until_async(lambda: waiting(client) == ["a task"], "the task waits", in_thread=True)
    later = wait_for_lock(TaskSession("/airflow/another", 1, "b", "another"))
    await until_async(lambda: waiting(client) == ["a task", "another"], "another waits", in_thread=True)
    await first.stop()
    await asyncio.to_thread(holder.release)
    assert not (await wait_for_lock().event())["lost"]
    await asyncio.to_thread(take_lock)
    assert later.is_pending


async def test_task_that_a_user_ends_leaves_the_queue(client: coord_core.Client):
    with CoordHook().lock("/orders"):
        trigger = wait_for_lock()
        await until_async(lambda: waiting(client) == ["a task"], "the task waits", in_thread=True)
        await trigger.stop(by_user=True)
        assert await asyncio.to_thread(waiting, client) == []


async def test_stopping_a_replaced_trigger_does_not_affect_its_replacement(client: coord_core.Client):
    """A triggerer stalls, another one continues its triggers, and then the first one cancels them."""
    holder = client.lock("/orders")
    await asyncio.to_thread(holder.acquire)
    stalled = wait_for_lock()
    await until_async(lambda: waiting(client) == ["a task"], "the task waits", in_thread=True)
    replacement = wait_for_lock(replace(TASK, label="its replacement"))
    await until_async(lambda: has_session(client, "its replacement"), "the replacement has the session", in_thread=True)
    await stalled.stop(by_user=True)
    assert len(await asyncio.to_thread(waiting, client)) == 1
    await asyncio.to_thread(holder.release)
    assert not (await replacement.event())["lost"]
    await asyncio.to_thread(take_lock)


@pytest.mark.more
async def test_leader_trigger_falls_back_to_polling_if_another_trigger_takes_its_session(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """Several sensors share the run's session, which one process has at a time.

    Otherwise the others would wait until they time out.
    """
    monkeypatch.setattr("coord_airflow.triggers.base._REPLACED_WAIT_S", 0)
    election = client.election("/turn")
    await asyncio.to_thread(election.enter)

    def wait_for_turn(label: str) -> Triggerer:
        session = replace(TASK, label=label).plain()
        return Triggerer(CandidateTrigger(election="/turn", shared=True, coord_conn_id="coord_default", session=session, ttl=50))

    first = wait_for_turn("first")
    await until_async(election.candidates, "the run stands", in_thread=True)
    second = wait_for_turn("second")
    await first.event()
    assert second.is_pending
    await second.stop()


@pytest.mark.more
async def test_trigger_waits_through_a_cluster_outage(three_nodes: RealCluster):
    """The trigger must not report a lock that the cluster has not granted."""
    for number in (0, 1):
        three_nodes.partition(number)
    try:
        trigger = wait_for_lock()
        with pytest.raises(coord_core.Unavailable):
            await asyncio.to_thread(three_nodes.client.lock("/orders").holder)
        assert trigger.is_pending
    finally:
        three_nodes.heal()
    assert not (await trigger.event())["lost"]


async def test_lock_trigger_stops_waiting_at_its_deadline(client: coord_core.Client):
    with CoordHook().lock("/orders"):
        trigger = LockTrigger(lock="/orders", coord_conn_id="coord_default", session=TASK.plain(), deadline=time.time() + 0.1)
        assert not (await Triggerer(trigger).event())["lost"]
        assert await asyncio.to_thread(waiting, client) == []


@pytest.mark.more
async def test_wait_ends_with_its_deadline_even_if_the_cluster_does_not_answer(three_nodes: RealCluster):
    for number in (0, 1):
        three_nodes.partition(number)
    try:
        trigger = LockTrigger(lock="/orders", coord_conn_id="coord_default", session=TASK.plain(), deadline=time.time() + 0.1)
        assert await Triggerer(trigger).event() == {"deadline": trigger.deadline, "lost": ""}
    finally:
        three_nodes.heal()


async def test_keeper_renews_the_lock_until_it_is_released(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """After the release, the lock is free at once."""
    monkeypatch.setattr("coord_airflow.runs.lease._INTERVAL_S", 0.1)
    held = await asyncio.to_thread(take_lock, replace(TASK, label="kept"), hold=30)
    keeper = Triggerer(LockKeeperTrigger(**held, ttl=120))
    await until_async(lambda: kept_s(client, "kept") > 30, "the lock is kept for longer", in_thread=True)
    assert keeper.is_pending
    await asyncio.to_thread(ReleaseLockOperator(task_id="unlock", held=held).execute, {})
    assert await keeper.event() == {"is_last": False}
    assert await asyncio.to_thread(client.lock("/orders").acquire, 0) is not None


async def test_keeper_renews_permits_until_they_are_released(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.runs.lease._INTERVAL_S", 0.1)
    permit = SemaphoreSensor(task_id="permit", semaphore="/loads", limit=1, hold=30)
    held = await asyncio.to_thread(permit.execute, task_context(run_id="kept"))
    keeper = Triggerer(SemaphoreKeeperTrigger(**held, ttl=120))
    await until_async(lambda: kept_s(client, "tests: d.t kept") > 30, "the permit is kept for longer", in_thread=True)
    assert keeper.is_pending
    await asyncio.to_thread(ReleaseSemaphoreOperator(task_id="done", held=held).execute, {})
    assert await keeper.event() == {"is_last": False}
    assert (await asyncio.to_thread(client.semaphore("/loads", 1).state)).taken == 0


async def test_lock_keeper_ends_when_all_tasks_except_other_keepers_have_ended(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """If a user has marked the tasks that release the locks, the keepers would renew them for ever, or wait for each other."""
    states = {"lock": "success", "load": "running", "unlock": "success", "keep": "deferred", "keep_2": "deferred"}

    def get_task_states(*, task_ids: list[str] | None, **_: Any) -> dict[str, Any]:
        return {"r": {name: state for name, state in states.items() if task_ids is None or name in task_ids}}

    monkeypatch.setattr(RuntimeTaskInstance, "get_task_states", get_task_states)
    monkeypatch.setattr("coord_airflow.triggers.keeper._POLL_INTERVAL_S", 0.1)
    held = await asyncio.to_thread(take_lock, replace(TASK, label="marked"), hold=30)
    keeper = Triggerer(LockKeeperTrigger(**held, ttl=60, keepers=["keep_2"]), task_context(task_id="keep")["ti"])
    await until_async(lambda: 30 < kept_s(client, "marked") <= 60, "the keeper renews the lock", in_thread=True)
    assert keeper.is_pending
    states["load"] = "success"
    event = await keeper.event()
    assert 0 < kept_s(client, "marked") <= 60
    operator = LockKeeperOperator(task_id="keep", held=held)
    operator._keepers = ["keep_2"]
    await asyncio.to_thread(operator.execute_complete, task_context(task_id="keep"), event)


async def test_lock_keeper_counts_tasks_that_start_and_end_between_two_polls(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    polls = [["success"] * ended + ["scheduled"] for ended in (1, 2, 3, 3)]
    monkeypatch.setattr("coord_airflow.triggers.keeper.other_states", lambda *_: polls.pop(0))
    monkeypatch.setattr("coord_airflow.triggers.keeper._POLL_INTERVAL_S", 0)
    held = await asyncio.to_thread(take_lock)
    keeper = Triggerer(LockKeeperTrigger(**held, handoff_ttl=0), task_context(task_id="keep")["ti"])
    assert await keeper.event() == {"is_last": True}
    assert polls == [], "it ends at the first poll that shows no progress"


@pytest.mark.parametrize("state", ["queued", "running", "deferred", "up_for_reschedule"])
def test_lock_keeper_goes_on_if_a_task_works_again_after_a_pause(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, state: str
):
    monkeypatch.setattr("coord_airflow.triggers.keeper.other_states", lambda *_: ["success", state])
    with pytest.raises(TaskDeferred):
        LockKeeperOperator(task_id="keep", held=take_lock()).execute_complete(task_context(), {"is_last": True})


async def test_run_keeps_its_lock_when_a_user_ends_the_lock_keeper_task(client: coord_core.Client):
    held = await asyncio.to_thread(take_lock, replace(TASK, label="not kept"), hold=30)
    keeper = Triggerer(LockKeeperTrigger(**held, handoff_ttl=3600))
    await asyncio.sleep(0)
    await keeper.stop(by_user=True)
    assert kept_s(client, "not kept") > 3000


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b'{"triggerer": {"status": "healthy"}}', True),
        (b'{"triggerer": {"status": "unhealthy"}}', False),
        (b'{"triggerer": null}', False),
        (b"{}", False),
        (b"<html>", False),
        (TimeoutError(), False),
    ],
    ids=str,
)
def test_triggerer_counts_as_running_only_if_airflow_reports_it_as_healthy(
    monkeypatch: pytest.MonkeyPatch, response: bytes | Exception, expected: bool
):
    urlopen = Mock(side_effect=[io.BytesIO(response) if isinstance(response, bytes) else response])
    monkeypatch.setattr(slots, "urlopen", urlopen)
    monkeypatch.setenv("AIRFLOW__CORE__EXECUTION_API_SERVER_URL", "http://airflow.invalid/eu/execution/")
    assert slots.has_triggerer() is expected
    assert urlopen.call_args.args == ("http://airflow.invalid/eu/api/v2/monitor/health",)
