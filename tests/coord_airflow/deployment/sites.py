"""Two whole Airflow deployments, "old" and "new", each with its own database, its agent and the policy `leader_only`.

The tests of a module share the deployments.  Each test has its own DAG files and its own election, which "old" leads first.
"""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

import coord_core
from tests.coord_airflow.runs import Api, Run, poll_slowly
from tests.coord_airflow.stack import COORD, Stack

#: A DAG's tag names its election.  A DAG without a tag has no policy.  Airflow fails a try that is rescheduled before the scheduler
#: knows that its process has ended.  That can take 5 s, and more on a busy machine.
LOCAL_SETTINGS = """
from datetime import timedelta
from coord_airflow.policy import leader_only

def dag_policy(dag):
    for election in dag.tags:
        leader_only(election, poke_interval=8, min_remaining=5, retries=10, retry_delay=timedelta(seconds=1))(dag)
"""

#: The start of each DAG file.  `work` writes a line to the DAG's journal, and then waits until the test opens its gate.
PRELUDE = """
import os, time
from datetime import datetime, timedelta
from pathlib import Path
from airflow.sdk import DAG, BaseOperator, task

FOLDER = Path(os.environ["TEST_FOLDER"])

def daily(dag_id, tags=(ELECTION,)):
    retries = {"retries": 1, "retry_delay": timedelta(seconds=1)}
    return DAG(dag_id, schedule=SCHEDULE, start_date=datetime(2020, 1, 1), catchup=False, tags=tags, default_args=retries)

def work(task_id, gate=None, lock=None, fails=False):
    @task(task_id=task_id, **({"retries": 0} if fails else {}))
    def run(ti=None):
        line, supervisor = f"{task_id} in {os.environ['AIRFLOW__COORD__DEPLOYMENT']}", os.getppid()
        if lock:
            import coord_core

            with coord_core.connect(os.environ["COORD_URL"]) as client:
                holder = client.lock(lock).holder()
            line += f" under the lock of {holder and holder.owner.label.partition('.')[0]}"
        with (FOLDER / f"{ti.dag_id}.journal").open("a") as journal:
            journal.write(line + "\\n")
        while gate and not (FOLDER / gate).exists():
            if os.getppid() != supervisor:  # The test has killed the deployment, and this process has its own process group.
                os._exit(1)
            time.sleep(0.2)
        assert not fails

    return run()
"""

#: Once a day, and not within hours of the tests.  So each DAG has one run, with the same id in both deployments.
SCHEDULE = f"0 {(datetime.now(UTC).hour + 12) % 24} * * *"


class Site:
    """One deployment."""

    def __init__(self, name: str, home: Path, stack: Stack, client: coord_core.Client) -> None:
        self.name, self.stack, self.api = name, stack, Api(stack.api)
        self._home, self._client = home, client
        #: The election of the current test.
        self.election = ""

    def deploy(self, name: str, dags: str) -> None:
        draft = self._home / "draft"
        draft.write_text(f"ELECTION, SCHEDULE = {self.election!r}, {SCHEDULE!r}\n{PRELUDE}{dags}")
        draft.replace(self._home / "dags" / f"{name}.py")

    def redeploy(self, dag_id: str, dags: str) -> None:
        """Change the tasks of a DAG that has its own file, and wait until Airflow knows them."""
        before = self.api.task_ids(dag_id)
        self.deploy(dag_id, dags)
        self.api.parse_again(dag_id)
        poll_slowly(lambda: self.api.task_ids(dag_id) != before, f"{dag_id} has a new version")

    def start_agent(self) -> None:
        self.stack.start_agent("--election", self.election, "--group", f"{self.election}/agents", "--ttl=30s", "--min-remaining=5s")

    def wait_until_leader(self) -> None:
        election = self._client.election(self.election)
        poll_slowly(lambda: (leader := election.leader()) is not None and leader.owner.label == self.name, f"{self.name} leads")

    def lead(self) -> None:
        self.start_agent()
        self.wait_until_leader()

    def log(self, component: str) -> str:
        return (self._home / f"{component}.log").read_text(errors="replace")

    def sensor_log(self, run: Run) -> str:
        return "".join(log.read_text() for log in self._home.glob(f"logs/dag_id={run.dag_id}/*/task_id=coord_leader/*.log"))


class Tasks:
    """The journals and the gates of the tasks of both deployments."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def journal(self, dag_id: str) -> list[str]:
        file = self.folder / f"{dag_id}.journal"
        return file.read_text().splitlines() if file.exists() else []

    def wait_for_start(self, dag_id: str, task_id: str) -> None:
        poll_slowly(lambda: any(line.startswith(f"{task_id} ") for line in self.journal(dag_id)), f"{dag_id}.{task_id} works")

    def open_gate(self, name: str) -> None:
        (self.folder / name).touch()


@pytest.fixture(scope="module")
def tasks(tmp_path_factory: pytest.TempPathFactory) -> Tasks:
    return Tasks(tmp_path_factory.mktemp("tasks"))


@pytest.fixture(scope="module")
def client(node: str) -> Iterator[coord_core.Client]:
    """All tests share one namespace, because Airflow's processes keep their connection from test to test."""
    url = f"coord://{node}/two?timeout=60s"
    connection = {"conn_type": "coord", "host": node, "schema": "two", "extra": {"timeout": "60s"}}
    with pytest.MonkeyPatch.context() as patch, coord_core.connect(f"{url}&ttl=300s") as client:
        patch.setenv("COORD_URL", url)
        patch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
        yield client


@pytest.fixture(scope="module")
def deployments(client: coord_core.Client, tasks: Tasks, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Site]]:
    with contextlib.ExitStack() as cleanup:
        sites = {}
        for name in ("old", "new"):
            home = tmp_path_factory.mktemp(name)
            (home / "dags").mkdir()
            (home / "config").mkdir()
            (home / "config" / "airflow_local_settings.py").write_text(LOCAL_SETTINGS)
            stack = Stack(home, parallelism=4)
            stack.environment |= {
                "TEST_FOLDER": str(tasks.folder),
                "AIRFLOW__COORD__DEPLOYMENT": name,
                "AIRFLOW__CORE__DAGBAG_IMPORT_TIMEOUT": "300",
                "AIRFLOW__CORE__MIN_SERIALIZED_DAG_UPDATE_INTERVAL": "0",
                "AIRFLOW__DAG_PROCESSOR__MIN_FILE_PROCESS_INTERVAL": "3600",
                "AIRFLOW__SCHEDULER__ORPHANED_TASKS_CHECK_INTERVAL": "10",
            }
            sites[name] = Site(name, home, cleanup.enter_context(stack), client)
        yield sites


@pytest.fixture
def sites(deployments: dict[str, Site], request: pytest.FixtureRequest) -> Iterator[list[Site]]:
    """The deployments "old" and "new", without agents."""
    for site in deployments.values():
        site.election = f"/{request.node.name[5:45]}/leader"
    yield list(deployments.values())
    for site in deployments.values():
        site.stack.kill("agent")


def claims(*words: str) -> dict:
    """Run `coord airflow-claims`, and return its output."""
    return json.loads(subprocess.run([COORD, "airflow-claims", *words, "-o", "json"], stdout=subprocess.PIPE, check=True).stdout)


def claim_of(run: Run) -> tuple[str, str]:
    """Return the deployment that has claimed the run's interval, and the outcome."""
    [claim] = claims("ls", f"{run.dag_id}/{run.run_id}")["claims"]
    return claim["deployment"], claim["outcome"]


def wait_for_outcome(run: Run, outcome: str) -> None:
    poll_slowly(lambda: claim_of(run)[1] == outcome, f"the claim of {run.dag_id} has the outcome {outcome}")


def take_over(old: Site, new: Site) -> None:
    old.stack.stop("agent")
    new.wait_until_leader()


def transfer_to(site: Site) -> None:
    subprocess.run([COORD, "elections", "transfer", site.election], check=True)
    site.wait_until_leader()
