"""Workers, triggerers and nodes of release 0.4.0 beside those of today."""

import asyncio
import json
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from airflow.sdk import DAG, task
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.runs.lease import Lease
from coord_airflow.sections import locked_section
from coord_airflow.session import TaskSession
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.coord_airflow.rival import Rival
from tests.coord_airflow.triggerer import Query, Triggerer, take_lock
from tests.support.cluster.releases import Release, released
from tests.support.dev_cluster import Dev
from tests.support.waiting import until_async

COMMIT = "15949e20"

#: Does what the triggerer and the workers of 0.4.0 do with what today's release has stored.
OLD_PROCESS = """
import asyncio, json, sys
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.runs.lease import session_of  # only 0.4.0 has it
from coord_airflow.triggers.lock import LockKeeperTrigger
from coord_airflow.triggers.renewing import RenewingTrigger

held, arguments = json.loads(sys.argv[1])


async def main():
    assert await LockKeeperTrigger(**held)._renew_lease(5000)
    await anext(RenewingTrigger(**arguments).run())


asyncio.run(main())
ReleaseLockOperator(task_id="unlock", held=held).execute({})
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Release:
    release = released(COMMIT, tmp_path_factory.mktemp("old") / "release", "integrations/airflow/coord_airflow")
    (release.path / "integrations/airflow/coord_airflow").rename(release.path / "coord_airflow")
    return release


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


async def test_trigger_that_0_4_0_has_stored_keeps_the_lock(client: coord_core.Client):
    Query.is_done.clear()
    held = await asyncio.to_thread(take_lock, hold=100)
    assert set(held) == {"lock", "token", "session", "coord_conn_id"}
    classpath, arguments = Query(42).serialize()
    leases = [{"held": held, "hold": 3600, "ttl": 120, "times_out": None}]
    triggerer = Triggerer(RenewingTrigger(classpath=classpath, arguments=arguments, leases=leases))
    await until_async(lambda: left_s(client) > 100, "the trigger renews the lock", in_thread=True)
    Query.is_done.set()
    assert await triggerer.event() == {"answer": 42}
    await asyncio.to_thread(ReleaseLockOperator(task_id="unlock", held=held).execute, task_context())
    assert await asyncio.to_thread(client.lock("/orders").acquire, 0)


@pytest.mark.slow
def test_0_4_0_renews_and_releases_the_lock_of_a_task_that_works_without_an_overlap(client: coord_core.Client, old: Release):
    lease = Lease(take_lock(), 3600, 60, name="load")
    lease.extend()
    rival = Rival(client, "lock")
    arguments = {"classpath": "airflow.triggers.testing.SuccessTrigger", "arguments": {}, "leases": [lease.plain()]}
    subprocess.run(old.python("-c", OLD_PROCESS, json.dumps([lease.held, arguments])), check=True)
    assert client.lock("/orders").closure().left_ms > 1800_000
    assert not rival.has_it()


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
def test_section_fails_before_it_takes_a_lock_that_old_nodes_could_not_keep(
    old_cluster: coord_core.Client, run: Any, capfd: pytest.CaptureFixture[str]
):
    """It reads the error from the log, because `dag.test()` of Airflow 3.1 does not pass it to callbacks."""
    started = []
    with DAG("too_old", schedule=None) as dag, locked_section("/orders", retries=0):
        task(lambda: started.append(True), task_id="load")()
    assert (run(dag).state, started) == ("failed", [])
    assert "upgrade the nodes first" in capfd.readouterr().out
    assert not old_cluster.lock("/orders").locked()


@pytest.mark.slow
async def test_with_old_nodes_a_run_that_has_a_lock_stops_its_work_and_releases_it(old_cluster: coord_core.Client):
    Query.is_done.clear()
    Query.is_killed.clear()
    held = await asyncio.to_thread(take_lock)
    with pytest.raises(coord_core.UnsupportedVersion, match="upgrade the nodes first"):
        await Triggerer(RenewingTrigger.around(Query(42), [Lease(held, 3600, 60, name="query")])).event()
    assert Query.is_killed.is_set()
    await asyncio.to_thread(ReleaseLockOperator(task_id="unlock", held=held).execute, task_context())
    assert await asyncio.to_thread(old_cluster.lock("/orders").acquire, 0)
