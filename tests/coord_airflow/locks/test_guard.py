"""A task finds the lock of its run, or takes the same one again, in DAGs of many shapes."""

from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from airflow.sdk import DAG, TaskGroup, chain, task, task_group
from airflow.sdk.exceptions import TaskDeferred
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.sensors.lock import LockSensor

import coord_core
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import break_lock, mark, token
from tests.support.tiers import slow

pytestmark = pytest.mark.more

TABLES = ["orders", "returns"]


def assert_all_free(client: coord_core.Client, *paths: str) -> None:
    assert [token(client, path) for path in paths] == [None] * len(paths)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("named_by", ["a task", "the argument", "the index"])
def test_task_of_a_mapped_group_reacquires_the_lost_lock_of_its_own_item(client: coord_core.Client, run: Any, named_by: str):
    paths = [f"/{name}" for name in (range(2) if named_by == "the index" else TABLES)]
    seen = {}

    @task
    def same(path: Any) -> Any:
        return path

    @task
    def first(path: str) -> None:
        break_lock(client, path)

    @task
    def second(path: str, held: Any) -> None:
        seen[path] = held["lock"], held["token"] == token(client, path)

    @task_group
    def rebuild(path: Any) -> None:
        name = same(path) if named_by == "a task" else path if named_by == "the argument" else "/{{ ti.map_index }}"
        lock = AcquireLockOperator(task_id="lock", lock=name, timeout=60)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
        with TaskGroup("inner"):
            work = first(path), second(path, lock.output)
        lock >> work[0] >> work[1] >> unlock

    with DAG("items", schedule=None) as dag:
        rebuild.expand(path=same(paths))
    assert set(run(dag).states.values()) == {"success"}
    assert seen == {path: (path, True) for path in paths}
    assert_all_free(client, *paths)


def test_reacquired_lock_name_is_rendered_in_the_context_of_the_lock_task(client: coord_core.Client, run: Any):
    name = "/{{ ti.task_id }}/{{ task_instance.map_index }}/{{ task.task_id }}/{{ params.table }}"
    path, seen = "/lock/-1/lock/orders", []
    with DAG("named", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock=name, params={"table": "orders"})
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)

        @task
        def first() -> None:
            break_lock(client, path)

        @task(params={"table": "returns"})
        def second(number: int, held: Any) -> None:
            seen.append((number, held["lock"], held["token"] == token(client, path)))

        lock >> first() >> second.partial(held=lock.output).expand(number=[1, 2]) >> unlock
    assert set(run(dag).states.values()) == {"success"}
    assert sorted(seen) == [(1, path, True), (2, path, True)]
    assert_all_free(client, path)


@pytest.mark.parametrize("is_lost", [slow(False), True], ids=["held", "lost"])
@pytest.mark.parametrize("shape", ["mapped operators", "mapped group"])
def test_task_after_mapped_lock_tasks_needs_all_their_locks(client: coord_core.Client, run: Any, shape: str, is_lost: bool):
    paths, seen = [f"/{name}" for name in TABLES], []

    @task
    def first() -> None:
        if is_lost:
            for path in paths:
                break_lock(client, path)

    @task
    def second() -> None:
        seen.extend(token(client, path) is not None for path in paths)

    @task_group
    def each(path: Any) -> None:
        lock = LockSensor(task_id="lock", lock=path, timeout=60)
        chain(lock, *work, ReleaseLockOperator(task_id="unlock", held=lock.output))

    with DAG("all", schedule=None) as dag:
        work = first(), second()
        if shape == "mapped group":
            each.expand(path=paths)
        else:
            held = AcquireLockOperator.partial(task_id="lock", timeout=60).expand(lock=paths).output
            chain(held, *work, ReleaseLockOperator.partial(task_id="unlock").expand(held=held))
    assert set(run(dag).states.values()) == {"success"}
    assert seen == [True, True]
    assert_all_free(client, *paths)


def test_task_of_a_nested_mapped_group_finds_the_lock_of_the_outer_item(client: coord_core.Client, run: Any):
    worked = []

    @task
    def work(number: int) -> None:
        worked.append(number)

    @task_group
    def inner(number: Any) -> None:
        work(number)

    @task_group
    def outer(path: Any) -> None:
        lock = AcquireLockOperator(task_id="lock", lock=path, timeout=60)
        lock >> inner.expand(number=[1, 2]) >> ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)

    with DAG("nested", schedule=None) as dag:
        outer.expand(path=["/orders", "/returns"])
    assert run(dag).state == "success"
    assert sorted(worked) == [1, 1, 2, 2]
    assert_all_free(client, "/orders", "/returns")


def test_last_task_releases_the_mapped_locks_that_it_has_reacquired(client: coord_core.Client, run: Any):
    paths, seen = [f"/{name}" for name in TABLES], []

    @task
    def first(ti: Any = None) -> None:
        mark(ti, "unlock", "success")
        for path in paths:
            break_lock(client, path)

    @task
    def second() -> None:
        seen.extend(token(client, path) is not None for path in paths)

    with DAG("orphans", schedule=None) as dag:
        held = AcquireLockOperator.partial(task_id="lock", timeout=60).expand(lock=paths).output
        held >> first() >> second() >> ReleaseLockOperator.partial(task_id="unlock").expand(held=held)
    run(dag)
    assert seen == [True, True]
    assert_all_free(client, *paths)


def test_lock_that_was_taken_again_is_kept_for_the_retry_of_the_task(client: coord_core.Client, run: Any):
    """Airflow can start the retry while the process of the failed try still runs its callbacks."""
    tokens = []
    with DAG("retried", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, quarantine=0).as_teardown(setups=lock)

        @task
        def first(ti: Any = None) -> None:
            mark(ti, "unlock", "success")
            break_lock(client, "/orders")

        @task(retries=1, retry_delay=timedelta(0))
        def second() -> None:
            tokens.append(token(client, "/orders"))
            assert len(tokens) == 2

        lock >> first() >> second() >> unlock
    assert run(dag).states["second"] == "success"
    assert tokens[0] == tokens[1]
    assert_all_free(client, "/orders")


def test_task_still_needs_the_lock_if_the_lock_task_skipped_itself(client: coord_core.Client, run: Any):
    """The lock's task then has the same state as a task that a branch has left out."""
    with DAG("marked", schedule=None) as dag:
        lock = LockSensor(task_id="lock", lock="/orders", timeout=0, soft_fail=True)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output)

        @task(trigger_rule="none_failed")
        def work() -> None: ...

        lock >> work() >> unlock
    with client.lock("/orders"):
        states = run(dag).states
    assert (states["lock"], states["work"]) == ("skipped", "failed")


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("state", ["running", "deferred"])
def test_release_task_waits_for_a_task_that_still_runs_under_the_lock(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch, state: str
):
    """Airflow starts the release when the tasks directly before it have ended, for example because another task has failed."""
    instances, seen = [], []

    def end_first(_seconds: float) -> None:
        seen.append(token(client, "/orders") is not None)
        mark(instances[0], "first", "success")

    monkeypatch.setattr("coord_airflow.operators.release.time", SimpleNamespace(sleep=end_first))
    monkeypatch.setattr("coord_airflow.runs.slots.Slot.is_due", lambda *_: False)
    with DAG("overtaken", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")

        def overtake(context: Any) -> None:
            instances.append(context["ti"])
            mark(context["ti"], "first", state)

        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, pre_execute=overtake)
        unlock.on_success_callback = [lambda context: mark(context["ti"], "first", "success")]

        @task
        def first() -> None: ...

        @task
        def second() -> None: ...

        lock >> first() >> second() >> unlock
    assert run(dag).state == "success"
    assert seen == [True]
    assert_all_free(client, "/orders")


@pytest.mark.parametrize("state", ["queued", "running"])
def test_lock_keeper_keeps_renewing_when_its_paused_dag_resumes(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, state: str
):
    """Its trigger has given up during the pause.  Airflow delivers that event only now, and the next task relies on the keeper."""
    held = LockSensor(task_id="lock", lock="/orders").execute(task_context())
    monkeypatch.setattr("coord_airflow.triggers.keeper.other_states", lambda *_: ["success", state, None])
    with pytest.raises(TaskDeferred):
        LockKeeperOperator(task_id="keep", held=held).execute_complete(task_context(), {"is_last": True})


def test_release_task_is_paired_with_the_lock_task_that_its_template_names(client: coord_core.Client, run: Any):
    seen = []
    with DAG("templates", schedule=None, render_template_as_native_obj=True) as dag:
        locks = [AcquireLockOperator(task_id=name, lock=f"/{name}") for name in TABLES]
        unlocks = [ReleaseLockOperator(task_id=f"un{name}", held=f"{{{{ ti.xcom_pull('{name}') }}}}") for name in TABLES]

        @task
        def work() -> None:
            seen.extend(token(client, f"/{name}") is not None for name in TABLES)

        locks[0] >> unlocks[0] >> locks[1] >> work() >> unlocks[1]
    assert run(dag).state == "success"
    assert seen == [False, True]
    assert_all_free(client, "/orders", "/returns")


@pytest.mark.parametrize("options", [{}, slow({"deferrable": True}), {"on_busy": "skip"}], ids=["waits", "defers", "skips"])
def test_lock_task_succeeds_if_a_later_task_has_taken_the_lock(client: coord_core.Client, run: Any, options: dict[str, Any]):
    """With this trigger rule, Airflow starts `early` although `lock` has not started."""
    tokens = []
    with DAG("early", schedule=None) as dag:
        lock = LockSensor(task_id="lock", lock="/orders", timeout=60, **options)

        @task
        def prepare() -> None: ...

        @task
        def work() -> None:
            tokens.append(token(client, "/orders"))

        early, late = work.override(task_id="early", trigger_rule="always")(), work.override(task_id="late")()
        prepare() >> lock >> early >> late >> ReleaseLockOperator(task_id="unlock", held=lock.output)
        lock >> late
    done = run(dag)
    assert done.instances["early"].end_date < done.instances["lock"].start_date
    assert set(done.states.values()) == {"success"}
    assert tokens == [done.result("lock")["token"]] * 2
    assert_all_free(client, "/orders")


def test_next_task_finds_the_lock_even_if_the_lock_task_stored_no_output(client: coord_core.Client, run: Any):
    """Airflow deletes the output when `lock` starts again.  There is none if `lock` is new in the DAG's file."""
    tokens = []
    with DAG("no_output", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders", timeout=60, do_xcom_push=False, hold=120)

        @task
        def work() -> None:
            tokens.append(token(client, "/orders"))

        lock >> work() >> ReleaseLockOperator(task_id="unlock", held=lock.output)
    assert set(run(dag).states.values()) == {"success"}
    assert tokens != [None]
    assert_all_free(client, "/orders")
