"""Actions of users and Airflow on tasks and runs under a lock: each row of the tables in `integrations/airflow/states.md`.

All tests share one Airflow.  Each run gets its own lock from its parameters, and its tasks record whether their run holds it.
Most tests are slow.  They also depend on the machine: Airflow fails a rescheduled task if its scheduler lags by 15 s.
"""

import json
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode

import pytest

import coord_core
from tests.coord_airflow.runs import Api, Run, poll_slowly
from tests.coord_airflow.stack import Stack
from tests.support.dev_cluster import is_running
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(600)

PAGE = Path(__file__).resolve().parents[3] / "integrations" / "airflow" / "states.md"
#: Long timeouts for the clients, because a busy machine can stall for seconds.
LONG_TIMEOUTS = {"ttl": "60s", "timeout": "60s"}
#: Airflow builds an API server within the process for `tasks test`, and at a triggerer's first request.  That can take minutes.
API_STARTUP_TIMEOUT_S = 400

DAG_FILE = """
import json, os, time
from datetime import datetime, timedelta
from airflow.sdk import DAG, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator, ReleaseSemaphoreOperator
from coord_airflow.sensors.lock import LockSensor


def works(params=None, ti=None):
    hook, path = CoordHook(), params["lock"]
    client = hook.get_conn()

    def note(what):
        holders = client.semaphore(path, 1).holders() if "permits" in path else [client.lock(path).holder()]
        is_held = [holder is not None and holder.owner.label.endswith(ti.run_id) for holder in holders] == [True]
        is_ours = is_held != params["free"]
        hook.publish("/noted" + path, json.dumps([ti.task_id, what, is_ours]).encode())

    if ti.task_id in params["fail"] and ti.try_number == 1:
        raise ValueError("the first try fails")
    client.value("/process" + path).set(b"%d" % os.getpid())
    note("begins")
    while client.lock("/gate/" + ti.task_id + path).holder():
        time.sleep(0.1)
    note("ends")
    hook.close()


def section(dag_id, retries=0, retry_delay=timedelta(seconds=1), fail_fast=False, semaphore=False, keeper=False, dag={}, **options):
    if options.pop("may_race", False):
        # Airflow fails a task whose trigger fires before the scheduler has heard that its first process has ended.
        options |= {"retries": 2, "retry_delay": retry_delay}
    with DAG(dag_id, params={"lock": "/alone", "fail": [], "free": False}, fail_fast=fail_fast, **{"schedule": None, **dag}):
        if semaphore:
            lock = AcquireSemaphoreOperator(task_id="lock", semaphore="{{ params.lock }}", limit=1, **options)
            unlock = ReleaseSemaphoreOperator(task_id="unlock", held=lock.output)
        else:
            lock = AcquireLockOperator(task_id="lock", lock="{{ params.lock }}", **options)
            unlock = ReleaseLockOperator(task_id="unlock", held=lock.output)
        if keeper:
            LockKeeperOperator(task_id="keep", held=lock.output, hold=keeper, ttl=15)
        first, second = (
            task(works, retries=retries, retry_delay=retry_delay).override(task_id=name)() for name in ("first", "second")
        )
        lock >> first >> second >> unlock.as_teardown(setups=lock)


section("deferrable", deferrable=True)
section("plain")
section("single", deferrable=True, dag={"default_args": {"max_active_tis_per_dag": 1}})
section("starts", deferrable=True, may_race=True)
section("permits", deferrable=True, semaphore=True)
section("retried", retries=1)
section("late", retries=1, retry_delay=timedelta(seconds=45), hold=20)
section("brief", hold=25)
section("kept", keeper=5, hold=25)
section("fast", fail_fast=True)
section("skips", on_busy="skip")
section("times_out", ttl=15, dag={"dagrun_timeout": timedelta(seconds=75)})
DAYS = {"schedule": "@daily", "start_date": datetime(2026, 1, 1), "end_date": datetime(2026, 1, 2)}
section("days", deferrable=True, may_race=True, dag=DAYS)

with DAG("parallel", schedule=None, params={"lock": "/alone", "fail": [], "free": False}):
    lock = AcquireLockOperator(task_id="lock", lock="{{ params.lock }}", deferrable=True)
    unlock = ReleaseLockOperator(task_id="unlock", held=lock.output)
    lock >> [task(works).override(task_id=name)() for name in ("first", "second")] >> unlock.as_teardown(setups=lock)

with DAG("branches", schedule=None, params={"lock": "/alone", "fail": [], "free": False, "way": []}):
    lock = LockSensor(task_id="lock", lock="{{ params.lock }}")
    unlock = ReleaseLockOperator(task_id="unlock", held=lock.output)

    @task.branch
    def choose(params=None):
        return params["way"]

    @task
    def other(): ...

    first = task(works, trigger_rule="none_failed_min_one_success").override(task_id="first")()
    choose() >> [lock, other()] >> first >> unlock
"""

#: A DAG whose file changes while it runs.
CHANGING_DAG_FILE = """
import time
from airflow.sdk import DAG, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator

def works(ti=None):
    hook = CoordHook()
    hook.publish("/begun/PATH", b"")  # Airflow calls a task running before its process has read the file
    while hook.get_conn().lock("/gate/" + ti.task_id + "/PATH").holder():
        time.sleep(0.1)
    hook.publish("/noted/PATH", ti.task_id.encode())
    hook.close()

with DAG("PATH", schedule=None):
    first, second = (task(works).override(task_id=name)() for name in ("first", "second"))
    first >> second
"""
LOCK_TASKS_SOURCE = """
    lock = AcquireLockOperator(task_id="lock", lock="/NAME")
    lock >> first >> second >> ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
"""


@pytest.fixture(scope="module")
def client(node: str) -> Iterator[coord_core.Client]:
    with coord_core.connect(f"coord://{node}/states?{urlencode(LONG_TIMEOUTS)}") as client:
        yield client


@pytest.fixture(scope="module")
def dags(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the DAGs' files."""
    folder = tmp_path_factory.mktemp("airflow") / "dags"
    folder.mkdir()
    (folder / "states.py").write_text(DAG_FILE)
    return folder


@pytest.fixture(scope="module")
def stack(node: str, dags: Path) -> Iterator[Stack]:
    with pytest.MonkeyPatch.context() as patch:
        connection = {"conn_type": "coord", "host": node, "schema": "states", "extra": LONG_TIMEOUTS}
        patch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
        with Stack(dags.parent, parallelism=4) as stack:
            yield stack


@pytest.fixture(scope="module")
def api(stack: Stack) -> Api:
    return Api(stack.api)


class Section:
    """A lock, and the steps that the tasks under it have recorded."""

    def __init__(self, client: coord_core.Client, path: str) -> None:
        self.path = path
        self.lock: Any = client.semaphore(path, 1) if "permits" in path else client.lock(path)
        self._client = client

    def gate(self, task_id: str) -> coord_core.DistributedLock:
        """Return the lock that blocks this task while a test holds it."""
        return self._client.lock(f"/gate/{task_id}{self.path}")

    def recorded_steps(self) -> list[tuple[str, str]]:
        """Return the steps of the tasks.  All must be under the lock: otherwise another run could work at the same time."""
        found = [json.loads(message.payload) for message in self._client.topic(f"/noted{self.path}").read()]
        assert [step for *step, is_ours in found if not is_ours] == []
        return [(task_id, what) for task_id, what, _ in found]

    def wait_for_step(self, *step: str, times: int = 1) -> None:
        until(lambda: self.recorded_steps().count(step) == times, f"{step} {times} times", timeout_s=240)  # type: ignore[arg-type]

    def has_waiters(self) -> bool:
        """Return whether the lock has waiters."""
        return bool(self.lock.waiters())

    def release_blocker(self, stack: Stack, run: Run) -> None:
        """Release the lock.

        Airflow fails a task that continues from the triggerer before the scheduler knows that its first process has ended.
        """
        deferred = [task for task in run.tasks() if task["state"] == "deferred"]
        poll_slowly(lambda: all(map(stack.has_processed_deferral, deferred)), "the scheduler knows of the deferred tasks")
        self.lock.release()

    def assert_free_within(self, seconds: float) -> None:
        grant = self.lock.acquire(timeout=seconds)
        assert grant is not None, f"not free within {seconds} s"
        self.lock.release()


@pytest.fixture
def section(client: coord_core.Client, request: pytest.FixtureRequest) -> Section:
    return Section(client, f"/{re.sub('[^a-z]+', '-', request.node.name)}")


ROWS: list[str] = []


def row(text: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Name the row of the page that a test checks."""
    ROWS.append(text)
    return lambda test: test


ALL_STEPS = [("first", "begins"), ("first", "ends"), ("second", "begins"), ("second", "ends")]


def test_each_row_of_states_md_has_a_test():
    rows = [line.split("|")[1].strip() for line in PAGE.read_text().splitlines() if line.startswith("| ")]
    assert [text for text in rows if text not in ROWS and not text.startswith(("event", "what"))] == []


# --- Start


@pytest.mark.more
def test_run_waits_for_the_lock_in_the_triggerer_and_then_works_under_it(stack: Stack, api: Api, section: Section):
    """No task is rescheduled, so the result does not depend on the speed of the scheduler."""
    assert section.lock.acquire(0)
    run = api.run("deferrable", lock=section.path)
    poll_slowly(section.has_waiters, "it waits")
    poll_slowly(lambda: run.states()["lock"] == "deferred", "it waits in the triggerer")
    assert section.recorded_steps() == []
    section.release_blocker(stack, run)
    run.wait()
    assert section.recorded_steps() == ALL_STEPS
    section.assert_free_within(60)


@pytest.mark.slow
@row("a run starts: by its schedule, an asset, a person or another DAG")
def test_two_runs_work_one_after_the_other(api: Api, section: Section):
    runs = [api.run(dag_id, lock=section.path) for dag_id in ("starts", "plain")]
    for run in runs:
        run.wait()
    assert section.recorded_steps() == ALL_STEPS * 2


@pytest.mark.slow
@row("a backfill starts several runs")
def test_runs_of_a_backfill_work_one_after_the_other(api: Api, section: Section):
    poll_slowly(lambda: api.has_parsed("days"), "the DAG was read")
    body = {"dag_id": "days", "from_date": "2026-01-01T00:00:00Z", "to_date": "2026-01-02T00:00:00Z"}
    api.call("POST", "/api/v2/backfills", {**body, "dag_run_conf": {"lock": section.path}, "reprocess_behavior": "completed"})
    section.wait_for_step("second", "ends", times=2)
    section.assert_free_within(120)
    assert section.recorded_steps() == ALL_STEPS * 2


@pytest.mark.slow
@row("a user tests one task: `airflow tasks test`")
def test_task_run_with_airflow_tasks_test_takes_the_lock(stack: Stack, api: Api, client: coord_core.Client):
    section = Section(client, "/alone")
    poll_slowly(lambda: api.has_parsed("plain"), "the DAG was read")
    with stack.only_api():  # a scheduler would start other tasks of the temporary run, which the command deletes at its end
        with section.lock:
            testing = subprocess.Popen([sys.executable, "-m", "airflow", "tasks", "test", "plain", "first"], env=stack.environment)
            until(section.lock.waiters, "it waits for the lock", timeout_s=API_STARTUP_TIMEOUT_S)
            assert section.recorded_steps() == []
        assert testing.wait(120) == 0
    assert section.recorded_steps() == ALL_STEPS[:2]
    section.assert_free_within(60)


# --- Repeat


@pytest.mark.slow
@row("Airflow retries a task")
def test_retried_task_still_has_the_lock(api: Api, section: Section):
    api.run("retried", lock=section.path, fail=["first"]).wait()
    assert section.recorded_steps() == ALL_STEPS


@pytest.mark.slow
@row("Airflow retries a task later than `hold`")
def test_task_that_is_retried_late_waits_for_the_lock(api: Api, section: Section):
    run = api.run("late", lock=section.path, fail=["first"])
    poll_slowly(lambda: run.states()["first"] == "up_for_retry", "the first try has failed")
    assert section.lock.acquire(timeout=40)
    until(section.lock.waiters, "the next try waits", timeout_s=120)
    assert section.recorded_steps() == []
    section.lock.release()
    run.wait()
    assert section.recorded_steps() == ALL_STEPS


ONLY_FAILED = "a user clears the failed tasks of a run"
CLEARS = {
    ONLY_FAILED: {"only_failed": True},
    "a user clears one task": {"task_ids": ["first"], "only_failed": False},
    "a user clears a task and the tasks after it": {"task_ids": ["first"], "only_failed": False, "include_downstream": True},
    "a user clears a whole run": {"only_failed": False},
}
ROWS += CLEARS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dag_id", "clear"),
    [*(("deferrable", each) for each in CLEARS), ("plain", ONLY_FAILED), ("permits", ONLY_FAILED)],
)
def test_cleared_task_takes_the_lock_again(stack: Stack, api: Api, section: Section, dag_id: str, clear: str):
    """Another client has it when the task is cleared.  After the last task, the lock is free."""
    run = api.run(dag_id, lock=section.path, fail=["first"])
    run.wait("failed")
    grant = section.lock.acquire(timeout=60)
    assert grant is not None
    run.clear_tasks(**CLEARS[clear])
    until(section.has_waiters, "a task waits", timeout_s=API_STARTUP_TIMEOUT_S)
    assert section.recorded_steps() == []
    section.release_blocker(stack, run)
    run.wait("failed" if clear == "a user clears one task" else "success")
    assert section.recorded_steps() == (ALL_STEPS[:2] if clear == "a user clears one task" else ALL_STEPS)
    section.assert_free_within(60)


@pytest.mark.slow
def test_cleared_tasks_of_one_run_share_the_reacquired_lock_and_run_in_parallel(stack: Stack, api: Api, section: Section):
    """Only one of them waits for the lock, and the last one releases it."""
    run = api.run("parallel", lock=section.path, fail=["first", "second"])
    run.wait("failed")
    assert section.lock.acquire(timeout=60)
    run.clear_tasks(only_failed=True)
    until(section.has_waiters, "a task waits", timeout_s=120)
    poll_slowly(
        lambda: {run.states()[task_id] for task_id in ("first", "second")} == {"deferred", "up_for_reschedule"}, "both wait"
    )
    with section.gate("first"), section.gate("second"):
        section.release_blocker(stack, run)
        for task_id in ("first", "second"):
            section.wait_for_step(task_id, "begins")
    run.wait()
    assert sorted(section.recorded_steps()) == ALL_STEPS
    section.assert_free_within(60)


@pytest.mark.slow
def test_cleared_task_uses_no_concurrency_slot_while_it_waits_for_the_lock(api: Api, section: Section):
    """Airflow counts deferred tasks for `max_active_tis_per_dag`, so the holder could not run the same task."""
    earlier = api.run("single", lock=section.path)
    earlier.wait()
    with section.gate("first"):
        later = api.run("single", lock=section.path)
        section.wait_for_step("first", "begins", times=2)
        earlier.clear_tasks(task_ids=["second"], only_failed=False)
        until(section.has_waiters, "the cleared task waits", timeout_s=120)
    later.wait()
    earlier.wait()
    assert section.recorded_steps() == [*ALL_STEPS, *ALL_STEPS, *ALL_STEPS[2:]]


@pytest.mark.slow
@row("a user clears a task that is running")
def test_running_task_that_is_cleared_is_stopped_before_its_next_try_starts(api: Api, section: Section):
    with section.gate("first"):
        run = api.run("deferrable", lock=section.path)
        section.wait_for_step("first", "begins")
        run.clear("lock")
        section.wait_for_step("first", "begins", times=2)
    run.wait()
    assert section.recorded_steps() == [ALL_STEPS[0], *ALL_STEPS]


@pytest.mark.slow
@row("a user clears `lock` while a later task has the lock, or waits for it")
@pytest.mark.parametrize("dag_id", ["deferrable", "plain", "permits"])
def test_cleared_lock_task_does_not_deadlock_with_its_own_run(stack: Stack, api: Api, section: Section, dag_id: str):
    run = api.run(dag_id, lock=section.path, fail=["first"])
    run.wait("failed")
    assert section.lock.acquire(timeout=60)
    run.clear_tasks(only_failed=True)
    until(section.has_waiters, "the first task waits", timeout_s=120)
    run.clear_tasks(task_ids=["lock"], only_failed=False)
    poll_slowly(lambda: run.states()["lock"] == "up_for_reschedule", "`lock` waits, too")
    section.release_blocker(stack, run)
    run.wait()
    assert section.recorded_steps() == ALL_STEPS
    section.assert_free_within(60)


@pytest.mark.slow
@row("a user clears only `unlock`")
def test_cleared_release_task_succeeds_when_it_runs_again(api: Api, section: Section):
    run = api.run("plain", lock=section.path)
    run.wait()
    with section.lock:
        run.clear_tasks(task_ids=["unlock"], only_failed=False)
        poll_slowly(lambda: any(task["try_number"] == 2 for task in run.tasks()), "it runs again")
        run.wait()
        assert run.states()["unlock"] == "success"


# --- Pause


@pytest.mark.slow
@row("a user pauses the DAG while `lock` waits in the triggerer")
@pytest.mark.parametrize("dag_id", ["deferrable", "permits"])
def test_deferred_task_of_a_paused_dag_releases_the_lock(stack: Stack, api: Api, section: Section, dag_id: str):
    assert section.lock.acquire(0)
    run = api.run(dag_id, lock=section.path)
    until(section.has_waiters, "it waits", timeout_s=120)
    poll_slowly(lambda: run.states()["lock"] == "deferred", "it waits in the triggerer")
    api.pause(dag_id)
    try:
        section.release_blocker(stack, run)
        time.sleep(2)
        section.assert_free_within(API_STARTUP_TIMEOUT_S)
    finally:
        api.pause(dag_id, False)
    run.wait()
    assert section.recorded_steps() == ALL_STEPS


@pytest.mark.slow
@row("a user pauses the DAG while `lock` is queued or waits in a worker")
def test_paused_dag_takes_no_lock(api: Api, section: Section):
    with section.lock:
        run = api.run("plain", lock=section.path)
        until(section.has_waiters, "it waits", timeout_s=120)
        api.pause("plain")
    try:
        poll_slowly(lambda: run.states()["lock"] == "up_for_reschedule", "it gives way")
        # The lock is usually free at once, unless the task had left its worker before the DAG was paused.
        section.assert_free_within(180)
    finally:
        api.pause("plain", False)  # unpause at once, while the scheduler may not know that the task's process has ended
    run.wait()
    assert section.recorded_steps() == ALL_STEPS


@pytest.mark.slow
@row("a user pauses the DAG between two tasks")
@pytest.mark.parametrize(("dag_id", "has_rival"), [("brief", True), ("kept", False)])
def test_paused_run_loses_the_lock_after_hold_and_fails_after_a_rival(api: Api, section: Section, dag_id: str, has_rival: bool):
    """With a keeper, it takes some time longer to notice that no task works."""
    with section.gate("first"):
        run = api.run(dag_id, lock=section.path)
        section.wait_for_step("first", "begins")
        api.pause(dag_id)
    try:
        section.wait_for_step("first", "ends")
        assert section.lock.acquire(0) is None
        until(lambda: not section.lock.locked(), "the lock has lapsed", timeout_s=120)
        if has_rival:
            assert section.lock.acquire(timeout=120)
            section.lock.release()
    finally:
        api.pause(dag_id, False)
    if has_rival:
        run.wait("failed")
        assert section.recorded_steps() == ALL_STEPS[:2]
        run.clear_tasks(only_failed=True)
    run.wait()
    assert section.recorded_steps() == ALL_STEPS


# --- Skip


@pytest.mark.slow
@row("a branch leaves out the whole section")
def test_branch_that_skips_the_section_takes_no_lock(api: Api, section: Section):
    with section.lock:
        api.run("branches", lock=section.path, way=[], free=True).wait()
    assert section.recorded_steps() == []


@pytest.mark.slow
@row("a branch leaves out `lock`, but a trigger rule starts a task of the section")
def test_task_waits_for_the_lock_that_a_branch_has_skipped(api: Api, section: Section):
    with section.lock:
        run = api.run("branches", lock=section.path, way=["other"])
        until(section.has_waiters, "it waits", timeout_s=240)
        assert section.recorded_steps() == []
    run.wait()
    assert section.recorded_steps() == ALL_STEPS[:2]


@pytest.mark.slow
@row("`lock` skips itself, because another run has the lock")
def test_skipped_lock_task_skips_the_tasks_under_the_lock(api: Api, section: Section):
    with section.lock:
        run = api.run("skips", lock=section.path)
        run.wait()
    assert set(run.states().values()) == {"skipped"}
    assert section.recorded_steps() == []


@pytest.mark.slow
@row("a user marks `lock` while it waits: as failed or skipped")
@pytest.mark.parametrize("state", ["failed", "skipped"])
def test_lock_task_that_a_user_marks_leaves_the_queue(api: Api, section: Section, state: str):
    with section.lock:
        run = api.run("plain", lock=section.path)
        until(section.has_waiters, "it waits", timeout_s=120)
        run.mark("lock", state)
        until(lambda: not section.has_waiters(), "nobody waits", timeout_s=180)
        run.wait("failed" if state == "failed" else "success")
    assert section.recorded_steps() == []


@pytest.mark.slow
@row("a user marks `lock` while it waits: as successful")
def test_next_task_takes_the_lock_if_the_lock_task_was_marked_successful(api: Api, section: Section):
    with section.lock:
        run = api.run("plain", lock=section.path)
        until(section.has_waiters, "it waits", timeout_s=120)
        run.mark("lock", "success")
        poll_slowly(lambda: run.states()["first"] == "running", "the next task has started")
        until(lambda: any("plain.first" in each.owner.label for each in section.lock.waiters()), "it waits, too", timeout_s=120)
        assert section.recorded_steps() == []
    run.wait()
    assert section.recorded_steps() == ALL_STEPS


# --- End


@pytest.mark.slow
@row("a task fails in a DAG with `fail_fast`")
def test_failed_task_releases_the_lock(api: Api, section: Section):
    run = api.run("fast", lock=section.path, fail=["first"])
    run.wait()  # The run succeeds: Airflow derives its state from its last task, which was skipped.
    assert run.states() == {"lock": "success", "first": "failed", "second": "skipped", "unlock": "success"}
    section.assert_free_within(60)


@pytest.mark.slow
@row("a user marks a running task, or the whole run")
@pytest.mark.parametrize("state", ["success", "run failed", "failed", "skipped", "run success"])
def test_lock_release_is_delayed_after_a_user_marks_a_running_task(
    api: Api, client: coord_core.Client, section: Section, state: str
):
    """Its process runs for some more seconds.  On a busy machine, it can end before Airflow has started `unlock`."""
    with section.gate("first"), section.gate("second"):
        run = api.run("plain", lock=section.path)
        section.wait_for_step("first", "begins")
        if state == "success":
            run.mark("second", state)  # Mark `second` before `first`, or the scheduler could start `second` in between.
        if state.startswith("run "):
            run.mark_all(state.removeprefix("run "))
        else:
            run.mark("first", state)
        process = int(client.value(f"/process{section.path}").get().value)
        until(lambda: not section.lock.locked(), "the lock is given back", timeout_s=240)
        closure = section.lock.closure()
        assert (closure and closure.reason == "quarantine") or not is_running(process)


@pytest.mark.slow
@row("a user marks `unlock`")
def test_lock_without_a_release_is_free_after_the_run(api: Api, section: Section):
    with section.gate("second"):
        run = api.run("plain", lock=section.path)
        section.wait_for_step("second", "begins")
        run.mark("unlock", "success")
    run.wait()
    section.assert_free_within(60)


@pytest.mark.slow
@row("the run exceeds its `dagrun_timeout`")
def test_lock_of_a_run_that_timed_out_is_free(api: Api, section: Section):
    """Airflow does not start the teardowns of such a run."""
    with section.gate("first"):
        run = api.run("times_out", lock=section.path)
        section.wait_for_step("first", "begins")
        run.wait("failed")
        assert run.states()["unlock"] == "skipped"
        section.assert_free_within(90)


@pytest.mark.slow
@row("a user deletes the run")
def test_run_with_a_lock_cannot_be_deleted(api: Api, section: Section):
    with section.gate("first"):
        run = api.run("plain", lock=section.path)
        section.wait_for_step("first", "begins")
        with pytest.raises(HTTPError, match="409"):
            run.delete()
    run.wait()
    assert section.recorded_steps() == ALL_STEPS


ROWS += [
    "a section moves, so that `lock__1` becomes `lock`",  # test_two_deployments.py
    "a section moves while the run waits for its lock",  # ../locks/test_turn.py
]


@pytest.mark.slow
@row("a section is new")
def test_next_task_takes_a_lock_that_was_added_during_the_run(stack: Stack, api: Api, client: coord_core.Client, dags: Path):
    """The task reads the new file first.  Airflow adds `lock` to the run while that task waits."""
    file, lock = dags / "new.py", client.lock("/added")
    file.write_text(CHANGING_DAG_FILE.replace("PATH", "new"))
    with client.lock("/gate/first/new"):
        run = api.run("new")
        poll_slowly(client.topic("/begun/new").info, "the first task works")
        stack.kill("dag-processor")
        file.write_text((CHANGING_DAG_FILE + LOCK_TASKS_SOURCE).replace("PATH", "new").replace("NAME", "added"))
        lock.acquire()
    try:
        until(lock.waiters, "the second task waits for the lock", timeout_s=120)
    finally:
        stack.start("dag-processor")
    poll_slowly(lambda: run.states().get("lock") in ("running", "up_for_reschedule"), "Airflow has added `lock`")
    assert [message.payload for message in client.topic("/noted/new").read()] == [b"first"]
    lock.release()
    run.wait()
    Section(client, "/added").assert_free_within(60)


@pytest.mark.slow
@row("a section is removed, or gets another path")
def test_next_task_waits_for_the_new_lock_if_the_dag_file_renames_it(api: Api, client: coord_core.Client, dags: Path):
    file, text = dags / "other.py", (CHANGING_DAG_FILE + LOCK_TASKS_SOURCE).replace("PATH", "other")
    file.write_text(text.replace("NAME", "before"))
    with client.lock("/after"):
        with client.lock("/gate/first/other"):
            run = api.run("other")
            poll_slowly(client.topic("/begun/other").info, "the first task works")
            file.write_text(text.replace("NAME", "after"))
        poll_slowly(client.lock("/after").waiters, "the second task waits for the new lock")
        assert [message.payload for message in client.topic("/noted/other").read()] == [b"first"]
        assert client.lock("/before").acquire(0) is None
    run.wait()
    Section(client, "/before").assert_free_within(60)
    Section(client, "/after").assert_free_within(60)
