"""The demo and a section with the CeleryExecutor, Redis and PostgreSQL: `make test-airflow-celery`."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest

import coord_core
from examples.airflow.servers import Servers
from examples.demo.stage import ROOT
from tests.coord_airflow.stack import Stack
from tests.support.databases.fencing_servers import redis_server
from tests.support.databases.servers import postgresql
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not find_spec("airflow.providers.celery"), reason="needs the packages of constraints/airflow-celery.in"),
]

DAG_FILE = """
from airflow.sdk import DAG, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.sections import locked_section

@task
def work(run_id=None):
    CoordHook().publish("/worked", run_id.encode())

with DAG("section", schedule=None), locked_section("/orders", "/customers"):
    work() >> work()
"""
SLOTS, RUNS = 2, 4


@pytest.fixture(scope="module")
def urls() -> Iterator[tuple[str, str]]:
    with postgresql() as database, redis_server() as socket:
        yield database.url, f"redis+socket://{socket}"


def test_demo_succeeds_with_the_celery_executor(urls: tuple[str, str]):
    subprocess.run([sys.executable, "-m", "examples.airflow", "--celery", *urls], cwd=ROOT, check=True)


def test_dag_runs_execute_a_locked_section_one_after_the_other(client: coord_core.Client, urls: tuple[str, str], tmp_path: Path):
    """More runs wait than the worker has slots."""
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags" / "section.py").write_text(DAG_FILE)
    with Stack(tmp_path, SLOTS, Servers(*urls)) as stack:
        with urlopen(f"{stack.api}/auth/token", timeout=60) as answer:
            headers = {"Authorization": f"Bearer {json.load(answer)['access_token']}", "Content-Type": "application/json"}

        def call_api(path: str, body: Any = None) -> Any:
            time.sleep(0.5)  # without a pause, `until` would keep the API server busy
            with urlopen(Request(f"{stack.api}/api/v2/{path}", body and json.dumps(body).encode(), headers), timeout=60) as answer:
                return json.load(answer)

        def states() -> list[str]:
            return [run["state"] for run in call_api("dags/section/dagRuns")["dag_runs"]]

        until(lambda: call_api("dags")["dags"], "the DAG", timeout_s=120)
        with client.lock("/customers") as first:  # `locked_section` takes its locks in the order of their paths
            for number in range(RUNS):
                call_api("dags/section/dagRuns", {"dag_run_id": f"run{number}", "logical_date": None})
            until(lambda: len(client.lock("/customers").waiters()) == RUNS, "all runs in the queue", timeout_s=180)
            first.check()
        until(lambda: set(states()) <= {"success", "failed"}, "the end of all runs", timeout_s=400)
        assert states() == ["success"] * RUNS
    worked = [message.payload for message in client.topic("/worked").read()]
    assert worked[::2] == worked[1::2]
    assert len(set(worked)) == RUNS
    assert [client.lock(name).holder() for name in ("/orders", "/customers")] == [None, None]
