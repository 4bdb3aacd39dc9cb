"""The rows of "stop first" in a whole Airflow, and what users do to a section whose task works or was killed.

`hold` is an hour.  A task needs longer to stop than `ttl`, so only its lease keeps the next holder waiting.
"""

import json
import os
import signal
from collections.abc import Iterator

import pytest

import coord_core
from tests.coord_airflow.rival import Rival
from tests.coord_airflow.runs import Api, Run, poll_slowly
from tests.coord_airflow.stack import Stack
from tests.stop_first import BREAK, Row, rows
from tests.support.dev_cluster import is_running
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

#: The work records its process when it starts.  When it stops, it records whether its run still has the resource.
WORK_FILE = """
import asyncio, json, os, subprocess, time
from airflow.sdk import BaseOperator
from airflow.triggers.base import BaseTrigger, TriggerEvent
from coord_airflow.holding import holder_of, name_of, token_of
from coord_airflow.hooks.coord import CoordHook

STOP_S = 4


def is_ours(holder, held):
    return holder is not None and (holder.epoch if "election" in held else holder.token) == token_of(held)


class Query(BaseTrigger):
    def __init__(self, held):
        super().__init__()
        self.held, self.hook = held, CoordHook()

    def serialize(self):
        return "stopping_work.Query", {"held": self.held}

    async def run(self):
        async with await self.hook.aopen() as client:
            await client.value("/started" + name_of(self.held)).set(b"[]")
        await asyncio.sleep(3600)
        yield TriggerEvent({})

    async def on_kill(self):
        await asyncio.sleep(STOP_S)
        async with await self.hook.aopen() as client:
            held = is_ours(await holder_of(client, self.held), self.held)
            await client.value("/stopped" + name_of(self.held)).set(json.dumps(held).encode())


class Work(BaseOperator):
    template_fields = ("held",)

    def __init__(self, held, **options):
        super().__init__(**options)
        self.held = held

    def execute(self, context):
        how, client, path = context["params"]["how"], CoordHook().get_conn(), name_of(self.held)
        if how == "deferred task":
            self.defer(trigger=Query(self.held), method_name="execute")
        if how == "short":
            client.value("/started" + path).set(json.dumps([os.getpid()]).encode())
            while client.lock("/gate" + path).holder():
                time.sleep(0.2)
            return token_of(self.held)
        client.value("/started" + path).set(json.dumps([os.getpid(), subprocess.Popen(["sleep", "600"]).pid]).encode())
        while how == "stubborn":
            try:
                time.sleep(3600)
            except SystemExit:
                pass
        try:
            time.sleep(3600)
        finally:
            time.sleep(STOP_S)
            client.value("/stopped" + path).set(json.dumps(is_ours(holder_of(client, self.held), self.held)).encode())
"""

DAG_FILE = """
from airflow.sdk import DAG
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator, ReleaseSemaphoreOperator
from coord_airflow.sensors.leader import LeaderSensor
from stopping_work import Work

PATH, COMMON = "{{ params.path }}", {"task_id": "begin", "ttl": 2, "poke_interval": 1}
DAG_OPTIONS = {"schedule": None, "params": {"path": "", "how": ""}}

with DAG("lock", **DAG_OPTIONS):
    begin = AcquireLockOperator(lock=PATH, **COMMON)
    Work(task_id="work", held=begin.output) >> ReleaseLockOperator(task_id="end", held=begin.output).as_teardown(setups=begin)

with DAG("permits", **DAG_OPTIONS):
    begin = AcquireSemaphoreOperator(semaphore=PATH, limit=1, **COMMON)
    Work(task_id="work", held=begin.output) >> ReleaseSemaphoreOperator(task_id="end", held=begin.output).as_teardown(setups=begin)

with DAG("leadership", **DAG_OPTIONS):
    begin = LeaderSensor(election=PATH, scope="dag_run", **COMMON)
    Work(task_id="work", held=begin.output) >> ResignOperator(task_id="end", leads=begin.output).as_teardown(setups=begin)

with DAG("retried", **DAG_OPTIONS):
    begin = AcquireLockOperator(lock=PATH, **COMMON)
    work = Work(task_id="work", held=begin.output, retries=1, retry_delay=3600)
    work >> ReleaseLockOperator(task_id="end", held=begin.output).as_teardown(setups=begin)
"""


@pytest.fixture(scope="module")
def client(node: str) -> Iterator[coord_core.Client]:
    with coord_core.connect(f"coord://{node}/stopping?ttl=60s&timeout=60s") as client:
        yield client


@pytest.fixture(scope="module")
def api(node: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    home = tmp_path_factory.mktemp("airflow")
    for folder, name, text in (("dags", "stopping.py", DAG_FILE), ("config", "stopping_work.py", WORK_FILE)):
        (home / folder).mkdir()
        (home / folder / name).write_text(text)
    connection = {"conn_type": "coord", "host": node, "schema": "stopping", "extra": {"ttl": "60s", "timeout": "60s"}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
        with Stack(home, parallelism=3) as stack:
            yield Api(stack.api)


def start(api: Api, client: coord_core.Client, dag_id: str, path: str, how: str) -> tuple[Run, list[int]]:
    """Return a run whose task works, and the processes of that work."""
    run = api.run(dag_id, path=path, how=how)
    return run, json.loads(until(client.value(f"/started{path}").get, "the task works", timeout_s=400, poll_s=0.2).value)


@pytest.mark.parametrize("row", rows("airflow"), ids=str)
def test_work_stops_before_the_next_holder(api: Api, client: coord_core.Client, row: Row):
    path = f"/{row}"
    run, processes = start(api, client, row.resource, path, row.holder)
    rival = Rival(client, row.resource, path)
    rival.take_away(row.way)
    rival.wait()
    assert client.value(f"/stopped{path}").get().value == b"true"
    assert not any(map(is_running, processes[1:]))
    run.wait("failed")


def test_task_that_ignores_the_stop_is_ended_before_the_next_holder(api: Api, client: coord_core.Client):
    """It has a retry, so the section's end does not run."""
    _, processes = start(api, client, "retried", "/stubborn", "stubborn")
    rival = Rival(client, "lock", "/stubborn")
    rival.take_away(BREAK)
    rival.wait()
    assert not any(map(is_running, processes))


def test_lock_of_a_killed_task_is_free_after_the_quarantine(api: Api, client: coord_core.Client):
    with client.lock("/gate/killed"):
        run, (process,) = start(api, client, "lock", "/killed", "short")
        rival = Rival(client, "lock", "/killed")
        os.kill(process, signal.SIGKILL)
        rival.wait()
    run.wait("failed")


def test_task_works_on_when_only_the_lock_task_is_cleared(api: Api, client: coord_core.Client):
    with client.lock("/gate/cleared"):
        run, (process,) = start(api, client, "lock", "/cleared", "short")
        token = client.lock("/cleared").holder().token
        run.clear_tasks(task_ids=["begin"], only_failed=False)
        poll_slowly(lambda: ("begin", "success", 2) in _tries(run), "the lock's task has run again")
        client.lock("/cleared").check(token)
        assert is_running(process)
    run.wait()
    assert ("work", "success", 1) in _tries(run)
    assert client.lock("/cleared").acquire(120)


def _tries(run: Run) -> list[tuple[str, str, int]]:
    return [(task["task_id"], task["state"], task["try_number"]) for task in run.tasks()]
