"""Workers, triggerers and nodes of the previous release beside those of today."""

import asyncio
import json
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from airflow.sdk import DAG, task
from airflow.sdk.exceptions import TaskDeferred
from airflow.triggers.testing import SuccessTrigger
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import LockKeeperOperator, ReleaseLockOperator
from coord_airflow.runs.lease import Lease
from coord_airflow.sections import locked_section
from coord_airflow.session import TaskSession
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.leader.sensors import Scheduled
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.coord_airflow.locks.section_sensor import sensor_before
from tests.coord_airflow.rival import Rival
from tests.coord_airflow.triggerer import Query, Triggerer, take_lock
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, Release, released
from tests.support.dev_cluster import Dev
from tests.support.waiting import until_async

#: A triggerer: runs a stored trigger, and prints its event.
TRIGGERER = """
import asyncio, json, sys
from pkgutil import resolve_name

classpath, arguments = json.loads(sys.argv[1])
print(json.dumps(asyncio.run(anext(resolve_name(classpath)(**arguments).run())).payload))
"""

#: A worker: releases a lock.
RELEASING_WORKER = """
import json, sys
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import ReleaseLockOperator

print(json.dumps(ReleaseLockOperator(task_id="unlock", held=json.loads(sys.argv[1])).execute({})))
"""

#: A worker: takes a lock, and prints the task's output and the leases of a task that is deferred under it.
TAKING_WORKER = """
import json, sys
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.runs.lease import Lease
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.session import TaskSession

session = TaskSession("/airflow/a-task", 1, "a", "a task")
with CoordHook().open(label=session.label, detached=session.detached()) as client:
    held = LockSensor(task_id="t", lock=json.loads(sys.argv[1]), hold=100)._take(client, session, 0)
print(json.dumps([held, [Lease(held, 3600, 60, name="query").plain()]]))
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Release:
    return released(PREVIOUS_RELEASE_COMMIT, tmp_path_factory.mktemp("old") / "release", "integrations/airflow/coord_airflow")


def run_in(release: Release, script: str, argument: Any) -> Any:
    """Run a script with the release, and return the JSON that it prints last."""
    check = f"import coord_airflow; assert coord_airflow.__file__.startswith({str(release.path)!r})\n"
    done = subprocess.run(release.python("-c", check + script, json.dumps(argument)), check=True, stdout=subprocess.PIPE, text=True)
    return json.loads(done.stdout.splitlines()[-1])


def trigger_of(operator: Any, context: Any) -> Any:
    with pytest.raises(TaskDeferred) as deferral:
        operator.execute(context)
    return deferral.value.trigger


@pytest.mark.parametrize("way", ["hands off briefly", "closes"])
def test_process_that_takes_the_session_over_frees_nothing_under_a_working_task(client: coord_core.Client, way: str):
    held = take_lock()
    Lease(held, 3600, 60, name="load").extend()
    rival = Rival(client, "lock")
    with Lease(held, 1, 1).hook.open(detached=TaskSession(**held["session"]).detached()) as earlier:
        earlier.wait_connected()
        if way == "hands off briefly":
            earlier.hand_off(0.001)
    assert rival.promised_s() > 1800
    assert not rival.has_it()


@pytest.mark.slow
def test_old_triggerer_and_worker_finish_the_section_of_a_new_worker(client: coord_core.Client, old: Release):
    held = take_lock()
    lease = Lease(held, 3600, 60, name="load")
    lease.extend()
    keeper, rival = trigger_of(LockKeeperOperator(task_id="keep", held=held), {}), Rival(client, "lock")
    assert run_in(old, TRIGGERER, RenewingTrigger.around(SuccessTrigger(), [lease]).serialize()) is True
    assert not rival.has_it()
    run_in(old, RELEASING_WORKER, held)
    assert not client.lock("/orders").is_held(held["token"])
    assert run_in(old, TRIGGERER, keeper.serialize()) == {"is_last": False}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_old_triggerer_waits_for_a_new_worker(client: coord_core.Client, old: Release, kind: str):
    blocker = client.lock("/orders") if kind == "lock" else client.semaphore("/orders", 1)
    blocker.acquire()
    sensor, context = sensor_before(kind=kind, deferrable=True)
    trigger = trigger_of(sensor, context)
    blocker.release()
    event = run_in(old, TRIGGERER, trigger.serialize())
    assert not blocker.acquire(0)
    assert blocker.is_held(sensor.execute_complete(context, event)["token"])


@pytest.mark.slow
def test_old_triggerer_waits_for_the_leadership_of_a_new_workers_run(client: coord_core.Client, old: Release):
    run = Scheduled("tests", scope="dag_run", deferrable=True)
    with CoordHook().open(ttl=300, label="other") as other:
        other.election("/leader").enter()
        trigger = trigger_of(run.sensor, run.context)
    assert not run_in(old, TRIGGERER, trigger.serialize()).get("lost")
    assert run.check() == "passes"


@pytest.mark.slow
async def test_new_triggerer_and_worker_finish_the_section_of_an_old_worker(client: coord_core.Client, old: Release):
    Query.is_done.clear()
    held, leases = await asyncio.to_thread(run_in, old, TAKING_WORKER, "/orders")
    classpath, arguments = Query(42).serialize()
    triggerer = Triggerer(RenewingTrigger(classpath=classpath, arguments=arguments, leases=leases))
    await until_async(lambda: left_s(client) > 100, "the trigger renews the lock", in_thread=True)
    Query.is_done.set()
    assert await triggerer.event() == {"answer": 42}
    await asyncio.to_thread(ReleaseLockOperator(task_id="unlock", held=held).execute, task_context())
    assert await asyncio.to_thread(client.lock("/orders").acquire, 0)


@pytest.fixture
def old_cluster(old: Release, monkeypatch: pytest.MonkeyPatch) -> Iterator[coord_core.Client]:
    dev = Dev("--nodes", "1", command=old.coord())
    try:
        monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps({"conn_type": "coord", "host": dev.url}))
        with coord_core.connect(dev.url) as client:
            yield client
    finally:
        dev.stop()


@pytest.mark.slow
def test_section_works_with_old_nodes(old_cluster: coord_core.Client, run: Any):
    lock, found = old_cluster.lock("/orders"), []
    with DAG("old_nodes", schedule=None) as dag, locked_section("/orders", retries=0):
        task(lambda: found.append(lock.locked()), task_id="load")()
    assert (run(dag).state, found, lock.locked()) == ("success", [True], False)
