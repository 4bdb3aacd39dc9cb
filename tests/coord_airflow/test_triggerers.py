"""A deferred task keeps its place and its lock when triggerers stop, stall, or run two copies of its trigger."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from airflow.sdk.exceptions import TaskDeferred
from airflow.sdk.execution_time.task_runner import RuntimeTaskInstance
from airflow.triggers.base import TriggerEvent
from coord_airflow.runs.lease import Lease, is_usable
from coord_airflow.session import TaskSession
from coord_airflow.triggers import holding
from coord_airflow.triggers.base import SessionTrigger
from coord_airflow.triggers.leader import CandidateTrigger
from coord_airflow.triggers.lock import LockTrigger
from coord_airflow.triggers.renewing import RenewingTrigger
from coord_airflow.triggers.semaphore import SemaphoreTrigger
from coord_airflow.triggers.topic import TopicTrigger

import coord_core
from tests.coord_airflow.leader.sensors import Scheduled
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.section_sensor import new_sensor, sensor_before
from tests.coord_airflow.triggerer import TASK, Query, Triggerer, has_session, kept_s, run_until_shutdown, take_lock
from tests.support.waiting import until, until_async


@dataclass
class Resource:
    """A lock, a semaphore with one permit, or an election."""

    client: coord_core.Client
    kind: str

    def occupy(self) -> Any:
        """Take it, and return the function that releases it."""
        if self.kind == "election":
            return self.client.election("/orders").enter().resign
        handle = self._handle()
        handle.acquire()
        return handle.release

    def labels(self) -> list[str]:
        """Return the labels of the sessions that wait."""
        parties = self.client.election("/orders").candidates() if self.kind == "election" else self._handle().waiters()
        return [party.owner.label for party in parties]

    def queue(self) -> list[str]:
        """Return the names of the tasks that wait."""
        return [label.partition(",")[0] for label in self.labels()]

    def label(self, task: int, copy: str = "") -> str:
        """Return a label that shows which copy of a trigger has the session.  Other tests have sessions in the same cluster."""
        return f"task {task}, copy {copy} in {self.client.namespace}"

    def trigger(self, task: int, copy: str = "") -> SessionTrigger:
        session = TaskSession(f"/airflow/task{task}", 1, "a", self.label(task, copy))
        common = {"coord_conn_id": "coord_default", "session": session.plain()}
        if self.kind == "election":
            return CandidateTrigger(election="/orders", shared=False, **common)
        if self.kind == "semaphore":
            return SemaphoreTrigger(semaphore="/orders", limit=1, permits=1, **common)
        return LockTrigger(lock="/orders", **common)

    def is_waiting_in(self, task: int, copy: str) -> bool:
        return has_session(self.client, self.label(task, copy)) and f"task {task}" in self.queue()

    def _handle(self) -> Any:
        return self.client.semaphore("/orders", 1) if self.kind == "semaphore" else self.client.lock("/orders")


@pytest.fixture(params=["lock", "semaphore", "election"])
def resource(request: pytest.FixtureRequest, client: coord_core.Client) -> Resource:
    return Resource(client, request.param)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_airflow.triggers.base._REPLACED_WAIT_S", 0)
    monkeypatch.setattr("coord_airflow.triggers.base._LATE_CHECK_TIMEOUT_S", 60)
    monkeypatch.setattr(holding, "_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(holding, "_CONNECT_TIMEOUT_S", 60)


class Airflow:
    """Answers a trigger's requests for the state of its task, but only while `answers` is set."""

    def __init__(self) -> None:
        self.state = "deferred"
        self.answers = threading.Event()
        self.answers.set()

    def get_task_states(self, **_: Any) -> dict[str, Any]:
        assert self.answers.wait(90)
        return {"r": {"t": self.state}}


@pytest.fixture
def airflow(monkeypatch: pytest.MonkeyPatch) -> Airflow:
    airflow = Airflow()
    monkeypatch.setattr(RuntimeTaskInstance, "get_task_states", airflow.get_task_states)
    return airflow


# --- the place in the queue -------------------------------------------------------------------------------------------------------


async def stop_with_sigterm(resource: Resource, task: int, copy: str) -> None:
    trigger = resource.trigger(task, copy)
    await asyncio.to_thread(run_until_shutdown, trigger, lambda: resource.is_waiting_in(task, copy), "the task waits")


async def start_copy(resource: Resource, task: int, copy: str) -> Triggerer:
    triggerer = Triggerer(resource.trigger(task, copy))
    await until_async(lambda: resource.is_waiting_in(task, copy), "the task waits", in_thread=True)
    return triggerer


async def move_to_another_triggerer(resource: Resource, task: int, copy: str) -> None:
    triggerer = await start_copy(resource, task, copy)
    await triggerer.stop()


async def start_late_copy(resource: Resource, task: int, copy: str) -> None:
    """A stalled triggerer starts a copy, which takes the session and is cancelled.  The other copy must wake the task."""
    survivor = await start_copy(resource, task, copy)
    await move_to_another_triggerer(resource, task, f"{copy} late")
    event = await asyncio.wait_for(survivor.event(), 90)
    assert event["lost"]


FAULTS = [stop_with_sigterm, move_to_another_triggerer, start_late_copy]


@pytest.mark.parametrize("fault", FAULTS)
async def test_task_keeps_its_place_in_the_queue(resource: Resource, fault: Any):
    await asyncio.to_thread(resource.occupy)
    await fault(resource, 0, "")
    assert await asyncio.to_thread(resource.queue) == ["task 0"]


@pytest.mark.more
@pytest.mark.parametrize("seed", range(2))
async def test_tasks_get_their_turn_in_order_of_arrival_after_any_faults(resource: Resource, seed: int):
    draw = random.Random(seed)
    release = await asyncio.to_thread(resource.occupy)
    for step, task in enumerate([0, 1, 2, *draw.choices(range(3), k=8)]):
        await draw.choice(FAULTS)(resource, task, str(step))
    assert await asyncio.to_thread(resource.queue) == ["task 0", "task 1", "task 2"]
    await asyncio.to_thread(release)
    assert not (await Triggerer(resource.trigger(0)).event())["lost"]


def sensor_for(resource: Resource, *, has_section: bool) -> tuple[Any, Any]:
    """Return a deferrable sensor and its context."""
    if resource.kind == "election":
        task = Scheduled("tests", election="/orders", scope="task", claim=None, deferrable=True)
        task.context["ti"].xcom_pull = lambda *_, **__: None
        return task.sensor, task.context
    if has_section:
        return sensor_before(kind=resource.kind, deferrable=True)
    return new_sensor(resource.kind, deferrable=True), task_context() | {"dag_run": SimpleNamespace()}


async def defer(call: Any, *arguments: Any) -> SessionTrigger:
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(call, *arguments)
    return deferral.value.trigger


@pytest.mark.parametrize(
    ("kind", "has_section"), [("lock", True), ("lock", False), ("semaphore", True), ("semaphore", False), ("election", False)]
)
async def test_worker_keeps_the_place_after_an_early_event(client: coord_core.Client, kind: str, has_section: bool):
    """A replaced trigger sends its event although the task still has to wait."""
    resource = Resource(client, kind)
    release = await asyncio.to_thread(resource.occupy)
    sensor, context = sensor_for(resource, has_section=has_section)
    trigger = await defer(sensor.execute, context)
    cancelled = Triggerer(trigger)
    await until_async(resource.labels, "the task waits", in_thread=True)
    later = await start_copy(resource, 1, "")
    await cancelled.stop()
    queue = await asyncio.to_thread(resource.labels)

    trigger = await defer(sensor.execute_complete, context, {"deadline": trigger.deadline, "lost": "replaced"})
    assert await asyncio.to_thread(resource.labels) == queue
    await asyncio.to_thread(release)
    assert await asyncio.to_thread(sensor.execute_complete, context, await Triggerer(trigger).event())
    assert later.is_pending
    await later.stop()


async def test_trigger_whose_lease_has_expired_waits_before_its_event(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """After a long stall, it cannot know that another copy has the session.  Its event would make Airflow end that copy."""
    monkeypatch.setattr(LockTrigger, "wait", AsyncMock(side_effect=coord_core.SessionExpired("the lease has ended")))
    monkeypatch.setattr(LockTrigger, "replaced", replaced := AsyncMock())
    assert (await Triggerer(Resource(client, "lock").trigger(0)).event())["lost"]
    replaced.assert_awaited_once()


async def test_trigger_that_is_cancelled_twice_stops_renewing_its_session(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """A triggerer that shuts down cancels all asyncio tasks, also that of a trigger in a slow hand-off."""
    clients = []

    async def hand_off_slowly(self: coord_core.AsyncClient, *_: Any) -> None:
        clients.append(self)
        await asyncio.Event().wait()

    monkeypatch.setattr(coord_core.AsyncClient, "hand_off", hand_off_slowly)
    resource = Resource(client, "lock")
    await asyncio.to_thread(resource.occupy)
    triggerer = await start_copy(resource, 0, "")
    stopping = asyncio.create_task(triggerer.stop())
    await until_async(lambda: clients, "the hand-off")
    await triggerer.stop()
    await stopping
    with pytest.raises(coord_core.SessionClosed):
        await clients[0].wait_connected()
    assert await asyncio.to_thread(resource.queue) == ["task 0"]


# --- the lock that a trigger has waited for ---------------------------------------------------------------------------------------


async def defer_in_section(client: coord_core.Client) -> tuple[Any, Any, SessionTrigger]:
    """Return the sensor of a section, its context and its trigger.  The lock has just become free."""
    sensor, context = sensor_before(deferrable=True)
    blocker = client.lock("/orders")
    await asyncio.to_thread(blocker.acquire)
    trigger = await defer(sensor.execute, context)
    await asyncio.to_thread(blocker.release)
    return sensor, context, trigger


async def end_of_polls() -> None:
    await asyncio.gather(*holding._background_tasks)


async def test_task_keeps_the_lock_if_it_is_deferred_again_between_two_polls(client: coord_core.Client, airflow: Airflow):
    sensor, context, trigger = await defer_in_section(client)
    airflow.answers.clear()
    event = await Triggerer(trigger, context["ti"]).event()
    held = await asyncio.to_thread(sensor.execute_complete, context, event)
    airflow.answers.set()
    await end_of_polls()
    assert await asyncio.to_thread(is_usable, client, held)


async def test_task_keeps_the_lock_if_a_worker_accepts_it_just_after_the_last_check(
    client: coord_core.Client, airflow: Airflow, monkeypatch: pytest.MonkeyPatch
):
    sensor, context, trigger = await defer_in_section(client)
    wait_connected, held = coord_core.AsyncClient.wait_connected, {}

    async def connect_after_the_worker(self: coord_core.AsyncClient, *arguments: Any) -> None:
        monkeypatch.setattr(coord_core.AsyncClient, "wait_connected", wait_connected)
        held.update(await asyncio.to_thread(sensor.execute_complete, context, event))
        await wait_connected(self, *arguments)

    event = await Triggerer(trigger, context["ti"]).event()
    monkeypatch.setattr(coord_core.AsyncClient, "wait_connected", connect_after_the_worker)
    await end_of_polls()
    assert await asyncio.to_thread(is_usable, client, held)


async def test_task_keeps_the_lock_if_the_cluster_does_not_say_who_has_the_turn(
    client: coord_core.Client, airflow: Airflow, monkeypatch: pytest.MonkeyPatch
):
    async def fail(*_: Any) -> None:
        raise coord_core.Unavailable("no leader")

    _, context, trigger = await defer_in_section(client)
    await Triggerer(trigger, context["ti"]).event()
    with monkeypatch.context() as outage:
        outage.setattr(coord_core.AsyncDistributedLock, "holder", fail)
        await end_of_polls()
    assert await asyncio.to_thread(client.lock("/orders").locked)


@pytest.mark.parametrize("state", ["deferred", "scheduled"])
async def test_lock_is_given_back_if_no_worker_continues_the_task(client: coord_core.Client, airflow: Airflow, state: str):
    airflow.state = state
    _, context, trigger = await defer_in_section(client)
    await Triggerer(trigger, context["ti"]).event()
    await end_of_polls()
    assert not await asyncio.to_thread(client.lock("/orders").locked)


async def test_late_copy_leaves_the_lock_of_a_section_alone(client: coord_core.Client, airflow: Airflow):
    """A triggerer has stalled until another one has sent the event, and a worker has continued the task."""
    sensor, context, trigger = await defer_in_section(client)
    event = await Triggerer(trigger).event()
    held = await asyncio.to_thread(sensor.execute_complete, context, event)
    await Triggerer(trigger, context["ti"]).event()
    await end_of_polls()
    assert await asyncio.to_thread(is_usable, client, held)


async def test_late_copy_takes_nothing_for_a_task_that_has_ended(resource: Resource, airflow: Airflow):
    airflow.state = "success"
    await Triggerer(resource.trigger(0), task_context()["ti"]).event()
    assert not await asyncio.to_thread(has_session, resource.client, resource.label(0))


async def test_trigger_goes_on_if_airflow_is_slow_to_report_the_state_of_its_task(
    client: coord_core.Client, airflow: Airflow, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("coord_airflow.triggers.base._LATE_CHECK_TIMEOUT_S", 0.01)
    airflow.answers.clear()
    try:
        event = await asyncio.wait_for(Triggerer(Resource(client, "election").trigger(0), task_context()["ti"]).event(), 60)
    finally:
        airflow.answers.set()
    assert not event["lost"]


async def test_late_copy_does_not_shorten_the_hold_of_a_lock_without_a_section(client: coord_core.Client, airflow: Airflow):
    """No task renews such a lock."""
    session = replace(TASK, label="without a section")
    await asyncio.to_thread(take_lock, session, hold=3600)
    airflow.state = "success"
    trigger = LockTrigger(lock="/orders", coord_conn_id="coord_default", session=session.plain())
    await Triggerer(trigger, task_context()["ti"]).event()
    assert await asyncio.to_thread(kept_s, client, session.label) > 3000


def test_leader_sensor_tries_again_if_a_late_copy_takes_its_session(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    task = Scheduled("tests", scope="task", claim=None)
    hand_off = coord_core.AsyncClient.hand_off

    async def hand_off_after_late_copy(self: coord_core.AsyncClient, *arguments: Any) -> None:
        monkeypatch.setattr(coord_core.AsyncClient, "hand_off", hand_off)
        session = TaskSession.of(task.context).plain()
        await Triggerer(CandidateTrigger(election="/leader", shared=False, coord_conn_id="coord_default", session=session)).event()
        await hand_off(self, *arguments)

    monkeypatch.setattr(coord_core.AsyncClient, "hand_off", hand_off_after_late_copy)
    assert [task.check(), task.check()] == ["waits", "passes"]


# --- other triggers ---------------------------------------------------------------------------------------------------------------


class QueryWithConnection(Query):
    """Needs some time to close its connection when it is cancelled."""

    is_started = threading.Event()

    def serialize(self) -> tuple[str, dict[str, Any]]:
        return f"{__name__}.QueryWithConnection", {"answer": self.answer}

    async def run(self) -> AsyncIterator[TriggerEvent]:
        self.is_started.set()
        try:
            await asyncio.Event().wait()
            yield TriggerEvent(None)
        finally:
            await until_async(lambda: len(asyncio.all_tasks()) == 1, "the end of all other asyncio tasks")


def test_work_of_a_deferred_task_goes_on_when_its_triggerer_gets_sigterm(client: coord_core.Client):
    Query.is_killed.clear()
    lease = Lease(take_lock(), 3600, 60, name="load")
    trigger = RenewingTrigger.around(QueryWithConnection(42), [lease])
    run_until_shutdown(trigger, QueryWithConnection.is_started.is_set, "the query runs")
    assert not Query.is_killed.is_set()
    lease.extend(client)


async def test_topic_trigger_goes_on_after_its_session_has_ended(client: coord_core.Client):
    """The session expires if the triggerer stalls."""
    topic = client.topic("/loaded")
    await asyncio.to_thread(topic.publish, b"other")
    arguments = {"start": 0, "group": None, "key": None, "contains": "orders", "deadline": 2**40}
    triggerer = Triggerer(TopicTrigger(topic="/loaded", coord_conn_id="coord_default", **arguments))

    def end_session() -> None:
        label = "waits for a message of /loaded"
        [row] = until(lambda: [row for row in client.list_sessions().rows if row.owner.label == label], "the trigger's session")
        client.end_session(row.session, force=True)
        until(lambda: not triggerer.is_pending or has_session(client, label), "the trigger notices it")

    await asyncio.to_thread(end_session)
    await asyncio.to_thread(topic.publish, b"orders")
    assert (await triggerer.event())["offset"] == 1
