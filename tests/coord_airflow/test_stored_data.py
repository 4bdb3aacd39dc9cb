"""Deferred tasks that any release has left in Airflow's database continue today.

Stored claims are tested in `leader/test_claims.py` and `leader/test_intervals.py`, and session names in `locks/test_record.py`.
"""

import asyncio
import json
import time
from pkgutil import resolve_name
from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator
from airflow.sdk.exceptions import TaskDeferred
from airflow.triggers.testing import SuccessTrigger
from coord_airflow.operators.lock import LockKeeperOperator, ReleaseLockOperator
from coord_airflow.sections import locked_section
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.leader.sensors import Scheduled
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.coord_airflow.triggerer import Query, Triggerer, take_lock
from tests.support.waiting import until_async

CONNECTION = {"coord_conn_id": "coord_default"}
SESSION = {"name": "/airflow/a-task", "attempt": 1, "instance": "a", "label": "a task"}
IN_SESSION = {**CONNECTION, "session": SESSION, "deadline": None, "ttl": 120.0, "handoff_ttl": 600.0}
LOCK = {**IN_SESSION, "lock": "/orders"}
PERMITS = {**IN_SESSION, "semaphore": "/loads", "limit": 3, "permits": 1}
SECTION = {"order": "2026", "had_turn": True, "agreement_lock": "/airflow/turn"}
QUESTION = {"election": "/leader", "member": "eu", "stands": False, "patient": True, "min_remaining": 30.0}
QUESTION |= {"claim": "/airflow/claims/day", "claimant": '["eu", "d", "r"]'}
TIMES = {"scheduled_at": 1.0, "requested_at": 2.0, "is_backfill": True}
REPEATS = {"is_only_run": True, "clear_number": 1}
LEADER = {**CONNECTION, "question": QUESTION, "outlasts": False, "deadline": 1.0}
MARK = {**CONNECTION, "election": "/leader", "claimant": '["eu", "d", "r"]', "label": "eu: d.leads r", "latest_due": 1.0}
TOPIC = {**CONNECTION, "topic": "/loaded", "start": 7, "group": None, "key": None, "contains": None, "deadline": 1.0}
WATCHER = {**CONNECTION, "topic": "/orders", "group": "etl"}
GOT_IT = {"deadline": None, "lost": ""}

#: The first release that stored a trigger in this form, its path below `coord_airflow.triggers`, its arguments, and its event in an
#: empty cluster.  Add a row when the arguments of a trigger change, and remove none.
STORED_TRIGGERS = [
    ("0.1.0", "lock.LockTrigger", LOCK, GOT_IT),
    ("0.4.0", "lock.LockTrigger", LOCK | SECTION, GOT_IT),
    ("0.1.0", "lock.LockKeeperTrigger", LOCK | {"token": 7}, {"is_last": False}),
    ("0.2.0", "lock.LockKeeperTrigger", LOCK | {"token": 7, "keepers": ["other"]}, {"is_last": False}),
    ("0.3.0", "semaphore.SemaphoreTrigger", PERMITS, GOT_IT),
    ("0.4.0", "semaphore.SemaphoreTrigger", PERMITS | SECTION, GOT_IT),
    ("0.2.0", "semaphore.SemaphoreKeeperTrigger", PERMITS | {"token": 7}, {"is_last": False}),
    ("0.2.0", "semaphore.SemaphoreKeeperTrigger", PERMITS | {"token": 7, "keepers": ["other"]}, {"is_last": False}),
    ("0.1.0", "leader.CandidateTrigger", IN_SESSION | {"election": "/leader", "shared": True}, GOT_IT),
    ("0.1.0", "leader.LeaderTrigger", LEADER, {"deadline": 1.0}),
    ("0.6.0", "leader.LeaderTrigger", LEADER | {"question": QUESTION | TIMES}, {"deadline": 1.0}),
    ("0.10.0", "leader.LeaderTrigger", LEADER | {"question": QUESTION | TIMES | REPEATS}, {"deadline": 1.0}),
    ("0.10.0", "leader.MarkTrigger", {"mark": MARK, "holder": "[]", "outlasts": True, "deadline": 1.0}, {"deadline": 1.0}),
    ("0.1.0", "topic.TopicTrigger", TOPIC, {"deadline": 1.0, "offset": 7, "number": 0}),
    ("0.2.0", "topic.TopicTrigger", TOPIC | {"number": 1}, {"deadline": 1.0, "offset": 7, "number": 1}),
]


@pytest.mark.parametrize(
    ("path", "arguments", "event"), [pytest.param(*row[1:], id=f"{row[1]}-{row[0]}") for row in STORED_TRIGGERS]
)
async def test_stored_trigger_sends_its_event(client: coord_core.Client, path: str, arguments: Any, event: Any):
    trigger = resolve_name(f"coord_airflow.triggers.{path}")(**json.loads(json.dumps(arguments)))
    assert trigger.serialize()[1].items() >= arguments.items()
    assert await Triggerer(trigger).event() == event


@pytest.mark.parametrize("arguments", [WATCHER, WATCHER | {"election": "/leader"}], ids=["0.1.0", "0.7.0"])
def test_stored_asset_watcher_keeps_its_identity(arguments: Any):
    """Airflow identifies it by its path and arguments."""
    path = "coord_airflow.triggers.watch.TopicEventTrigger"
    trigger = resolve_name(path)(**arguments)
    assert trigger.serialize() == (path, arguments)
    assert trigger.create_shared_stream_producer(arguments).group == "etl"


@pytest.mark.parametrize("name", [{}, {"lease": "a 1 0"}], ids=["0.4.0", "0.5.0"])
async def test_stored_trigger_of_a_task_in_a_section_keeps_the_lock(client: coord_core.Client, name: Any):
    Query.is_done.clear()
    held = await asyncio.to_thread(take_lock, hold=100)
    assert set(held) == {"lock", "token", "session", "coord_conn_id"}
    classpath, arguments = Query(42).serialize()
    leases = [{"held": held | name, "hold": 3600, "ttl": 120, "times_out": None}]
    trigger = RenewingTrigger(classpath=classpath, arguments=arguments, leases=leases)
    assert trigger.serialize()[0] == "coord_airflow.triggers.renewing.RenewingTrigger"
    triggerer = Triggerer(trigger)
    await until_async(lambda: left_s(client) > 100, "the trigger renews the lock", in_thread=True)
    Query.is_done.set()
    assert await triggerer.event() == {"answer": 42}
    await asyncio.to_thread(ReleaseLockOperator(task_id="unlock", held=held).execute, task_context())
    assert await asyncio.to_thread(client.lock("/orders").acquire, 0)


def test_keeper_goes_on_after_the_empty_event_of_0_1_0(client: coord_core.Client):
    with pytest.raises(TaskDeferred):
        LockKeeperOperator(task_id="keep", held=take_lock()).execute_complete(task_context(), {})


def test_leader_sensor_that_0_3_0_has_deferred_keeps_its_deadline(client: coord_core.Client):
    """It has no XCom with its start time."""
    run, deadline = Scheduled("eu", deferrable=True), time.time() + 600
    run.context["ti"].xcom_pull = lambda *_, **__: None
    with pytest.raises(TaskDeferred) as deferral:
        run.sensor.execute_complete(run.context, {"deadline": deadline})
    assert deferral.value.trigger.deadline == pytest.approx(deadline, abs=0.01)


@pytest.mark.more
@pytest.mark.parametrize("method", ["coord_start", "coord_start 1767225600.0"], ids=["0.3.0", "0.4.0"])
def test_task_that_has_waited_for_its_lock_in_the_triggerer_runs_from_its_start(client: coord_core.Client, run: Any, method: str):
    starts = []

    class Load(BaseOperator):
        def execute(self, context: Any) -> None:
            starts.append(client.lock("/orders").locked())
            if len(starts) == 1:
                self.defer(trigger=SuccessTrigger(), method_name=method)

    with DAG("waited", schedule=None) as dag, locked_section("/orders"):
        Load(task_id="load")
    assert (run(dag).state, starts) == ("success", [True, True])
