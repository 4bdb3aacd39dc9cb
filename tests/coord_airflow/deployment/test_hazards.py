"""Kills and stops Airflow's components while a DAG holds a lock or waits for it.  `test_states` covers the actions of users.

The tests read the result from the cluster, not from Airflow.  They all check one rule: a task writes only with the fencing token of
the current holder, and tokens only rise.
"""

import json
import os
import signal
from collections.abc import Iterator

import pytest

import coord_core
from coord_core.protocol.locks import ListedDetached
from tests.coord_airflow.runs import Api, Run, poll_slowly
from tests.coord_airflow.stack import Stack
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

#: Each run gets its lock's path from its configuration, so that tests do not wait for each other.  The task under the lock
#: publishes a message when it starts, and another when the test lets it continue.
DAG_FILE = """
import os, time
from datetime import timedelta
from airflow.sdk import DAG, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.sensors.lock import LockSensor

LOCK = "{{ dag_run.conf['lock'] }}"
AGAIN = {"retries": 5, "retry_delay": timedelta(seconds=1)}


def write(name, token):
    hook = CoordHook()
    hook.publish("/written" + name, b"%d" % token, fence=(name, token), headers={"pids": f"{os.getpid()} {os.getppid()}"})
    hook.close()


def pass_gate(name):
    hook = CoordHook()
    while hook.get_conn().lock("/gate" + name).holder():
        time.sleep(0.1)
    hook.close()


with DAG("section", schedule=None):
    lock = AcquireLockOperator(task_id="lock", lock=LOCK, deferrable=True, ttl=300, **AGAIN)
    unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, quarantine=300).as_teardown(setups=lock)

    @task
    def work(held):
        write(held["lock"], held["token"])
        pass_gate(held["lock"])
        write(held["lock"], held["token"])

    work(lock.output) >> unlock

with DAG("kept", schedule=None):
    lock = AcquireLockOperator(task_id="lock", lock=LOCK, deferrable=True, ttl=300, hold=30)
    unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
    LockKeeperOperator(task_id="keep", held=lock.output, ttl=300)
    work(lock.output) >> unlock

with DAG("patient", schedule=None):
    LockSensor(task_id="lock", lock=LOCK, ttl=300, **AGAIN)

with DAG("alone", schedule=None):

    @task(**AGAIN)
    def alone(dag_run=None):
        name = dag_run.conf["lock"]
        with CoordHook().lock(name, ttl=5) as held:
            write(name, held.token)
            pass_gate(name)
            write(name, held.token)

    alone()
"""


@pytest.fixture(scope="module")
def client(node: str) -> Iterator[coord_core.Client]:
    """All tests share one namespace, because Airflow's processes keep their connection from test to test."""
    with coord_core.connect(f"coord://{node}/hazards") as client:
        yield client


@pytest.fixture(scope="module")
def stack(node: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    home = tmp_path_factory.mktemp("airflow")
    (home / "dags").mkdir()
    (home / "dags" / "section.py").write_text(DAG_FILE)
    connection = {"conn_type": "coord", "host": node, "schema": "hazards"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
        patch.setenv("AIRFLOW__SCHEDULER__TASK_INSTANCE_HEARTBEAT_TIMEOUT", "40")
        with Stack(home) as stack:
            yield stack


@pytest.fixture(scope="module")
def api(stack: Stack) -> Api:
    return Api(stack.api)


class Section:
    """The lock of one run, as the cluster sees it."""

    def __init__(self, client: coord_core.Client, lock: str) -> None:
        self.lock = client.lock(lock)
        self.gate = client.lock(f"/gate{lock}")
        self._written = client.topic(f"/written{lock}")

    def wait_for_waiter(self) -> None:
        until(self.lock.waiters, "the run waits for the lock", timeout_s=240)

    def wait_for_writes(self, times: int) -> list[int]:
        """Wait until `work` has written this many times; return the fencing tokens of the writes."""
        return [int(message.payload) for message in until(lambda: self._read_writes(times), f"{times} messages", timeout_s=240)]

    def pids(self) -> list[int]:
        """Return the process ids of the last task that wrote, and of its supervisor."""
        return [int(pid) for pid in self._read_writes(1)[-1].headers["pids"].split()]

    def _read_writes(self, times: int) -> list[coord_core.TopicMessage]:
        messages = list(self._written.read())
        return messages if len(messages) >= times else []


def test_place_in_the_queue_outlives_a_triggerer_that_is_killed(stack: Stack, api: Api, client: coord_core.Client):
    """The lock becomes free while no triggerer is running."""
    section, blocker = Section(client, "/a"), client.lock("/a")
    section.lock.acquire()
    run = api.run("section", lock="/a")
    section.wait_for_waiter()
    stack.kill("triggerer")
    section.lock.release()
    assert blocker.acquire(0) is None
    stack.start("triggerer")
    run.wait()
    first, last = section.wait_for_writes(2)
    assert first == last


def test_cleared_waiting_task_continues_as_a_new_attempt(api: Api, client: coord_core.Client):
    """The earlier attempt is ended later, and must not release what the new one holds."""
    section = Section(client, "/b")
    section.lock.acquire()
    run = api.run("section", lock="/b")
    section.wait_for_waiter()
    run.clear("lock")
    until(lambda: [it.attempt for it in _detached_sessions(client, run)] == [2], "there is one attempt, the second", timeout_s=240)
    section.wait_for_waiter()
    section.lock.release()
    run.wait()
    assert len(section.wait_for_writes(2)) == 2


def test_cleared_locked_section_restarts_with_a_greater_fencing_token(api: Api, client: coord_core.Client):
    """Even if the task with the old fencing token is killed late, it must not write after the new one was granted."""
    section = Section(client, "/c")
    section.gate.acquire()
    run = api.run("section", lock="/c")
    [first] = section.wait_for_writes(1)
    run.clear("lock")
    until(lambda: not section.lock.is_held(first), "the lock is held anew", timeout_s=240)
    # Airflow cannot handle a cleared task that ends by itself before it is killed.
    poll_slowly(lambda: run.states()["work"] != "restarting", "the work under the old lock was killed")
    section.gate.release()
    run.wait()
    _, second, last = section.wait_for_writes(3)
    assert first < second == last


@pytest.mark.parametrize("dag", ["section", "patient"])
def test_waiting_task_that_is_marked_as_failed_leaves_the_queue(api: Api, client: coord_core.Client, dag: str):
    """It leaves at once, without waiting for the lease of five minutes, in the triggerer and in the worker.  It is not retried."""
    section = Section(client, f"/e/{dag}")
    with section.lock:
        run = api.run(dag, lock=f"/e/{dag}")
        section.wait_for_waiter()
        run.mark("lock", "failed")
        until(lambda: not section.lock.waiters(), "nobody waits", timeout_s=120)
        run.wait("failed")
        assert not section.lock.waiters()


def test_retry_takes_the_queue_position_of_a_killed_worker(api: Api, client: coord_core.Client):
    section = Section(client, "/i")
    section.lock.acquire()
    run = api.run("patient", lock="/i")
    section.wait_for_waiter()
    [killed] = section.lock.waiters()
    os.kill(killed.owner.pid, signal.SIGKILL)
    until(
        lambda: [waiter.owner.pid == killed.owner.pid for waiter in section.lock.waiters()] == [False],
        "another waits",
        timeout_s=240,
    )
    section.lock.release()
    run.wait()


def test_stalled_triggerer_that_resumes_does_not_release_the_lock(stack: Stack, api: Api, client: coord_core.Client):
    """Another triggerer has its triggers by then.  Airflow makes the first one cancel them, as if a user had ended the tasks."""
    section = Section(client, "/f")
    section.gate.acquire()
    section.lock.acquire()
    run = api.run("section", lock="/f")
    section.wait_for_waiter()
    with stack.stalled("triggerer"):
        stack.start("triggerer")
        section.lock.release()
        [token] = section.wait_for_writes(1)
    assert section.lock.is_held(token)
    section.gate.release()
    run.wait()


def test_lock_keeper_resumes_renewing_after_a_triggerer_restart(stack: Stack, api: Api, client: coord_core.Client):
    section = Section(client, "/h")
    section.gate.acquire()
    run = api.run("kept", lock="/h")
    poll_slowly(lambda: 30 < _remaining_hold_s(client, run) < 301, "the keeper renews the lock for longer than its task")
    stack.stop("triggerer")
    poll_slowly(lambda: _remaining_hold_s(client, run) < 265, "nobody renews it")
    stack.start("triggerer")
    poll_slowly(lambda: 270 < _remaining_hold_s(client, run) < 301, "it is renewed")
    section.gate.release()
    run.wait()


def test_worker_that_airflow_considers_dead_writes_nothing_when_it_resumes(api: Api, client: coord_core.Client):
    """The worker is stopped until Airflow runs the task again elsewhere."""
    section = Section(client, "/g")
    section.gate.acquire()
    run = api.run("alone", lock="/g")
    [first] = section.wait_for_writes(1)
    stopped = section.pids()
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    second = section.wait_for_writes(2)[1]
    for pid in stopped:
        os.kill(pid, signal.SIGCONT)
    section.gate.release()
    run.wait()
    assert first < second
    assert section.wait_for_writes(3) == [first, second, second]


def _detached_sessions(client: coord_core.Client, run: Run) -> list[ListedDetached]:
    """Return the detached sessions of a run's tasks, also those that no process has at the moment."""
    rows = [row for row in client.list_sessions().rows if row.owner is not None and row.owner.label.endswith(run.run_id)]
    return [row.detached for row in rows if row.detached is not None]


def _remaining_hold_s(client: coord_core.Client, run: Run) -> float:
    """Return for how long the session without a process is kept, or 3600 if there is none."""
    return min((it.held_ms / 1000 for it in _detached_sessions(client, run) if it.held_ms is not None), default=3600)
