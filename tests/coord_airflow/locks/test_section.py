"""Locks and leaderships end at once after tasks that have ended, and later if the process of a task may still be running."""

import os
import signal
import time
from types import SimpleNamespace
from typing import Any

import pytest
from airflow.providers.standard.operators.empty import EmptyOperator
from airflow.sdk import DAG, task
from airflow.sdk.exceptions import AirflowSkipException
from coord_airflow import section_end as section
from coord_airflow.guard import SectionGuard
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import ReleaseSemaphoreOperator
from coord_airflow.plugins.sections import SectionListener
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor

import coord_core
from coord_core.system.parent_death import die_with_parent
from tests.coord_airflow.lock_tasks import task_context
from tests.support.waiting import until


def locked_and_led() -> DAG:
    """Return a DAG whose task runs under a lock and a leadership."""
    with DAG("marked", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        leads = LeaderSensor(task_id="leads", election="/refresh", scope="dag_run")
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, quarantine=300).as_teardown(setups=lock)
        resign = ResignOperator(task_id="resign", leads=leads.output, quarantine=300).as_teardown(setups=leads)

        @task
        def work() -> None: ...

        [lock, leads] >> work() >> [unlock, resign]
    return dag


@pytest.mark.more
def test_lock_is_free_at_once_after_skipped_and_empty_tasks(client: coord_core.Client, run: Any):
    """A branch skips some of them, and Airflow starts no process for an `EmptyOperator`."""
    with DAG("branches", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)

        @task.branch
        def choose() -> str:
            return "left"

        @task
        def left() -> None: ...

        @task
        def right() -> None: ...

        @task(trigger_rule="none_failed_min_one_success")
        def each(number: int) -> None:
            if number == 2:
                raise AirflowSkipException("nothing to do")

        join = EmptyOperator(task_id="join", trigger_rule="all_done")
        lock >> choose() >> [left(), right()] >> each.expand(number=[1, 2]) >> join >> unlock
    assert run(dag).states["unlock"] == "success"
    assert client.lock("/orders").holder() is None
    assert client.lock("/orders").closure() is None


@pytest.mark.more
def test_leadership_ends_at_once_after_a_task_that_exited_normally(client: coord_core.Client, run: Any):
    run(locked_and_led())
    assert client.election("/refresh").leader() is None


@pytest.mark.more
def test_next_holder_waits_for_a_process_that_outlives_its_task(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch
):
    """If a user marks a task, deletes it or removes it from the DAG's file, Airflow kills its process only some seconds later."""
    alive, leave = [], SectionGuard.leave
    monkeypatch.setattr(SectionGuard, "leave", lambda guard: alive.append(guard))
    monkeypatch.setattr(section, "_EXIT_GRACE_S", 0)
    assert set(run(locked_and_led()).states.values()) == {"success"}
    for guard in alive:
        guard._ti.state = None
        leave(guard)
    assert client.lock("/orders").closure() is not None
    leader: Any = client.election("/refresh").leader()
    [held_ms] = [row.detached.held_ms for row in client.list_sessions().rows if row.session == leader.session and row.detached]
    assert held_ms is not None
    assert 0 < held_ms <= 300_000


@pytest.mark.quick(1)
@pytest.mark.parametrize("quarantine", [0, 0.1])
@pytest.mark.parametrize(
    ("begin", "end", "is_free"),
    [
        (
            LockSensor(task_id="begin", lock="/orders"),
            lambda held: ReleaseLockOperator(task_id="end", held=held),
            lambda client: client.lock("/orders").closure() is None,
        ),
        (
            SemaphoreSensor(task_id="begin", semaphore="/loads", limit=1),
            lambda held: ReleaseSemaphoreOperator(task_id="end", held=held),
            lambda client: client.semaphore("/loads", 1).state().taken == 0,
        ),
        (
            LeaderSensor(task_id="begin", election="/turn", scope="task"),
            lambda leads: ResignOperator(task_id="end", leads=leads),
            lambda client: client.election("/turn").leader() is None,
        ),
    ],
    ids=["lock", "semaphore", "leadership"],
)
def test_repeated_release_does_not_report_a_loss(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, begin: Any, end: Any, is_free: Any, quarantine: float
):
    """Its first try was killed after it had released the lock, and before it could report that to Airflow."""
    monkeypatch.setattr(section.SectionEnd, "_quarantine_s", lambda *_: quarantine)
    held = begin.execute(task_context())
    end(held).execute(task_context())
    until(lambda: is_free(client), "the quarantine is over", timeout_s=60)
    end(held).execute(task_context(try_number=2, id="b"))


@pytest.mark.quick(1)
@pytest.mark.parametrize(
    "begin",
    [
        LockSensor(task_id="begin", lock="/orders"),
        SemaphoreSensor(task_id="begin", semaphore="/loads", limit=1),
        LeaderSensor(task_id="begin", election="/turn", scope="task"),
    ],
    ids=["lock", "semaphore", "leadership"],
)
def test_cleared_section_starts_after_the_processes_of_its_earlier_tasks_have_ended(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, begin: Any
):
    """Airflow starts the cleared task at once, and ends those processes some seconds later."""
    monkeypatch.setattr("coord_airflow.hold_limit._POLL_INTERVAL_S", 0)
    states = iter(["restarting", "restarting", None])
    context = task_context(try_number=2, get_task_states=lambda **_: {"r": {"begin": "running", "work": next(states)}})
    context |= {"dag": DAG("d", schedule=None), "dag_run": SimpleNamespace(start_date=None, run_type="scheduled")}
    begin.pre_execute(context)
    begin.execute(context)
    assert next(states, "all were asked for") == "all were asked for"


def test_listener_does_not_fail_when_the_api_server_marks_a_task():
    """In the API server, Airflow calls listeners with a row of its database."""
    SectionListener().on_task_instance_success(object())


def test_task_is_killed_together_with_its_supervisor():
    """Otherwise it would keep running after Airflow has given it up and another task has got the lock."""
    read, write = os.pipe()
    supervisor = os.fork()
    if supervisor == 0:
        try:
            itself = os.getpid()
            if os.fork() == 0:
                die_with_parent(itself)
                os.write(write, b"started")
            time.sleep(120)
            os.write(write, b"survived")
        finally:
            os._exit(0)
    os.close(write)
    assert os.read(read, 100) == b"started"
    os.kill(supervisor, signal.SIGKILL)
    os.waitpid(supervisor, 0)
    assert os.read(read, 100) == b""
    os.close(read)
