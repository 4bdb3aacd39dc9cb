"""Sections with two schedulers, two triggerers and the CeleryExecutor: `make test-airflow-celery`.

A task works until the test opens its gate.  So the test decides which runs work and which wait at each fault, and a run that starts
too early always overlaps with a holder.  No process is killed while Airflow starts a task.
"""

import itertools
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

import coord_core
from examples.airflow.servers import Servers
from tests.coord_airflow.runs import Api, Run, poll_slowly
from tests.coord_airflow.stack import Stack
from tests.support.databases.fencing_servers import redis_server
from tests.support.databases.servers import postgresql
from tests.support.dev_cluster import is_running, read_json_lines

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(not find_spec("airflow.providers.celery"), reason="needs the packages of constraints/airflow-celery.in"),
]

DAG_FILE = """
import json, os, time
from datetime import timedelta
from pathlib import Path
from airflow.sdk import DAG, task
from coord_airflow.sections import locked_section

HOME = Path(os.environ["AIRFLOW_HOME"])

@task(retries=10, retry_delay=timedelta(seconds=5))
def work(resource, run_id=None):
    def write(event):
        with (HOME / f"{resource}.journal").open("a") as journal:
            journal.write(json.dumps({"event": event, "run": run_id, "pid": os.getpid()}) + "\\n")

    write("start")
    while not (HOME / f"{run_id}.gate").exists():
        time.sleep(0.2)
    write("end")

for resource, limit in (("lock", None), ("semaphore", 2)):
    for letter in "ab":
        with DAG(f"{resource}_{letter}", schedule=None), locked_section(f"/{resource}", limit=limit, deferrable=True):
            work(resource)
"""
#: Three runs work at a time.  The other slots are for `lock` and `unlock`, and for a task that starts too early.
SLOTS = 6
#: The number of runs of each queue that wait in each triggerer at first.
WAITERS = 2
SETTINGS = {
    # The first triggerer takes only the first waiters of the two queues.
    "AIRFLOW__TRIGGERER__CAPACITY": str(2 * WAITERS),
    # Airflow's default.  With less, triggers could move only because the machine is busy.
    "AIRFLOW__TRIGGERER__TRIGGERER_HEALTH_CHECK_THRESHOLD": "30",
    "AIRFLOW__SCHEDULER__ORPHANED_TASKS_CHECK_INTERVAL": "5",
    # If a restart of the api-server takes longer than this, that only costs the working tasks a retry.
    "AIRFLOW__SCHEDULER__TASK_INSTANCE_HEARTBEAT_TIMEOUT": "45",
    "AIRFLOW__CORE__DAGBAG_IMPORT_TIMEOUT": "300",
    "AIRFLOW__DAG_PROCESSOR__DAG_FILE_PROCESSOR_TIMEOUT": "300",
}


class Resource:
    """The lock or the semaphore, with the runs that contend for it and their journal."""

    def __init__(self, name: str, handle: Any, limit: int, api: Api, home: Path) -> None:
        self.name, self.handle, self.limit = name, handle, limit
        self._api, self._home = api, home
        self._dag_ids = itertools.cycle([f"{name}_a", f"{name}_b"])
        #: All runs, in the order in which they have asked for the resource.
        self.runs: list[str] = []
        self._unfinished: list[Run] = []

    def holders(self) -> list[str]:
        """Return the runs that should work now."""
        return [run.run_id for run in self._unfinished[: self.limit]]

    def waiters(self) -> list[str]:
        """Return the runs that should wait now, the next holder first."""
        return [run.run_id for run in self._unfinished[self.limit :]]

    def queue(self) -> list[str]:
        """Return the runs that wait in the cluster's queue."""
        return [waiter.owner.label.split()[-1] for waiter in self.handle.waiters()]

    def journal(self) -> list[dict[str, Any]]:
        return read_json_lines(self._home / f"{self.name}.journal")

    def working_processes(self) -> dict[str, int]:
        """Return the process id of each run's try that has started and not ended, without killed tries."""
        last_lines = {line["pid"]: line for line in self.journal()}
        return {line["run"]: pid for pid, line in last_lines.items() if line["event"] == "start" and is_running(pid)}

    def add_run(self) -> None:
        """Start a run, and wait until it works or is in the queue."""
        run = Run(self._api, next(self._dag_ids), f"{self.name}-{len(self.runs)}")
        poll_slowly(lambda: self._api.has_parsed(run.dag_id), f"{run.dag_id} was read")
        self._api.call("POST", f"/api/v2/dags/{run.dag_id}/dagRuns", {"dag_run_id": run.run_id, "logical_date": None})
        self.runs.append(run.run_id)
        self._unfinished.append(run)
        poll_slowly(lambda: run.run_id in [*self.working_processes(), *self.queue()], f"{run.run_id} works or waits")

    def finish_oldest_run(self) -> None:
        run = self._unfinished.pop(0)
        (self._home / f"{run.run_id}.gate").touch()
        run.wait("success")
        assert set(run.states().values()) == {"success"}  # A run also succeeds if `unlock` reports a lost lock.

    def wait_for_holders(self) -> None:
        poll_slowly(lambda: len(self.working_processes()) >= len(self.holders()), f"{self.holders()} work")
        assert set(self.working_processes()) <= set(self.holders())
        assert self.queue() == self.waiters()

    def most_runs_at_once(self) -> int:
        """A run counts from its first start to its last end, because it keeps the resource between its tries.

        So a killed try needs no end line: the run counts until a retry has ended.
        """
        runs = [line["run"] for line in self.journal()]
        return max(len(set(runs[: index + 1]) & set(runs[index:])) for index in range(len(runs)))

    def order_of_starts(self) -> list[str]:
        return list(dict.fromkeys(line["run"] for line in self.journal()))


class Deployment:
    """Airflow's processes, what its database says about them, and the steps of the test."""

    def __init__(self, stack: Stack, resources: list[Resource]) -> None:
        self._stack, self._resources = stack, resources
        #: The component's name for each row in Airflow's table `job`.
        self._components: dict[int, str] = {}
        names = {"SchedulerJob": "scheduler", "TriggererJob": "triggerer", "DagProcessorJob": "dag-processor"}
        for job, kind in stack.query("SELECT id, job_type FROM job"):
            self._components[job] = names[kind]

    def start(self, name: str) -> None:
        """Start a scheduler, a triggerer or a DAG processor, and wait until it has registered its job."""
        self._stack.start(name)
        poll_slowly(lambda: self._jobs() - set(self._components), f"{name} has started")
        [job] = self._jobs() - set(self._components)
        self._components[job] = name

    def pass_on(self) -> None:
        """Let one holder of each resource finish, and wait until the next run works."""
        for resource in self._resources:
            resource.finish_oldest_run()
        self._wait_for_holders()

    def stop_triggerer_of_first_waiters(self) -> None:
        for resource in self._resources:
            assert self._triggerers_of(resource) == ["triggerer"] * WAITERS + ["triggerer 2"] * WAITERS
        self._stack.stop("triggerer")
        self._wait_for_triggers_in("triggerer 2")
        for resource in self._resources:
            assert resource.queue() == resource.waiters(), "SIGTERM to a triggerer has cost a run its place in the queue"
        self.start("triggerer")

    def kill_triggerer_of_all_waiters(self) -> None:
        """The resources go to runs whose triggerer is dead.

        The cluster cannot know that it is dead.  So after such a run, the next one waits until the session's `ttl` (120 s) is over.
        """
        self._wait_for_triggers_in("triggerer 2")
        self._stack.kill("triggerer 2")
        self.pass_on()
        self._wait_for_triggers_in("triggerer")
        self.start("triggerer 2")

    def kill_scheduler_of_lock_holder(self) -> None:
        """The other scheduler adopts the working task, and starts the next runs."""
        name = self._scheduler_of_lock_holder()
        self._stack.kill(name)
        poll_slowly(lambda: self._scheduler_of_lock_holder() != name, "the other scheduler has adopted the task")
        self.pass_on()
        self.start(name)

    def kill_worker(self) -> None:
        """The holders keep their resources until their retries have ended."""
        self._stack.kill("worker")
        poll_slowly(lambda: not any(each.working_processes() for each in self._resources), "the tasks have died with their worker")
        self._stack.start("worker")
        self._wait_for_holders()
        self.pass_on()

    def kill_api_server_and_dag_processor(self) -> None:
        self._stack.kill("api-server")
        self._stack.kill("dag-processor")
        self._stack.start("api-server")
        self._stack.wait_for_api()
        self.start("dag-processor")
        self._wait_for_holders()
        self.pass_on()

    def finish_all_runs(self) -> None:
        for resource in self._resources:
            while resource.holders():
                resource.finish_oldest_run()

    def _wait_for_holders(self) -> None:
        for resource in self._resources:
            resource.wait_for_holders()

    def _wait_for_triggers_in(self, name: str) -> None:
        poll_slowly(lambda: all(set(self._triggerers_of(each)) == {name} for each in self._resources), f"all runs wait in {name}")

    def _jobs(self) -> set[int]:
        return {job for (job,) in self._stack.query("SELECT id FROM job")}

    def _triggerers_of(self, resource: Resource) -> list[str | None]:
        """Return the triggerer of each waiting run."""
        jobs = dict(self._stack.query("SELECT run_id, triggerer_id FROM task_instance JOIN trigger ON trigger.id = trigger_id"))
        return [self._components.get(jobs.get(run)) for run in resource.waiters()]

    def _scheduler_of_lock_holder(self) -> str:
        [run] = self._resources[0].holders()
        tries = f"SELECT queued_by_job_id FROM task_instance WHERE run_id = '{run}' AND task_id = 'work' ORDER BY queued_dttm"
        [*_, (job,)] = self._stack.query(tries)
        return self._components[job]


@pytest.fixture
def stack(client: coord_core.Client, tmp_path: Path) -> Iterator[Stack]:
    """Needs `client` for the connection to the cluster, which Airflow's processes inherit."""
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags" / "contenders.py").write_text(DAG_FILE)
    with postgresql() as database, redis_server() as socket:
        stack = Stack(tmp_path, SLOTS, Servers(database.url, f"redis+socket://{socket}"))
        stack.environment |= SETTINGS
        with stack:
            del stack.environment["AIRFLOW__TRIGGERER__CAPACITY"]
            yield stack


def test_runs_keep_their_order_and_never_overlap_while_processes_fail(client: coord_core.Client, stack: Stack, tmp_path: Path):
    api = Api(stack.api)
    lock = Resource("lock", client.lock("/lock"), 1, api, tmp_path)
    semaphore = Resource("semaphore", client.semaphore("/semaphore", 2), 2, api, tmp_path)
    deployment = Deployment(stack, [lock, semaphore])

    deployment.start("scheduler 2")
    for resource in (lock, semaphore):
        for _ in range(resource.limit + WAITERS):
            resource.add_run()
    deployment.start("triggerer 2")
    for resource in (lock, semaphore):
        for _ in range(WAITERS):
            resource.add_run()

    deployment.stop_triggerer_of_first_waiters()
    deployment.kill_triggerer_of_all_waiters()
    deployment.kill_scheduler_of_lock_holder()
    deployment.kill_worker()
    deployment.kill_api_server_and_dag_processor()
    deployment.finish_all_runs()

    for resource in (lock, semaphore):
        assert resource.most_runs_at_once() == resource.limit, resource.journal()
        assert resource.order_of_starts() == resource.runs
        assert resource.queue() == []
    assert lock.handle.holder() is None
    assert not semaphore.handle.holders()
