"""The cluster says what a run holds: after a deploy, in a copy of Airflow's database, and for runs that 0.4.0 has begun."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest
from airflow.sdk import DAG, task, task_group
from coord_airflow.fence import Fence
from coord_airflow.holding import holders_of
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import LockKeeperOperator, ReleaseLockOperator
from coord_airflow.runs.lease import Lease
from coord_airflow.runs.run_end import _follow_hints
from coord_airflow.runs.run_lock import RunLock
from coord_airflow.sections import locked_section
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.session import TaskSession, label_of
from coord_airflow.triggers.lock import LockTrigger
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.coord_airflow.triggerer import Query, Triggerer
from tests.support.tiers import more, slow

BRIEFLY = {"timeout": 0, "retries": 0, "quarantine": 0}
LOCKS_AND_PERMITS = pytest.mark.parametrize("kind", [more({}), slow({"limit": 1})], ids=["lock", "permit"])


def tokens(client: coord_core.Client, path: str, kind: dict[str, Any]) -> list[int]:
    return [holder.token for holder in holders_of(client, {"semaphore": path, **kind} if kind else {"lock": path})]


def deploy(dag: DAG, **paths: str) -> None:
    """Give the lock tasks other paths, as a deploy does that adds or removes a section above them."""
    for name, path in paths.items():
        taker = dag.get_task(name)
        setattr(taker, taker._takes, path)


def step(name: str, action: Callable[..., Any] = lambda: None, *arguments: Any, **options: Any) -> Any:
    return task(action, task_id=name, **options)(*arguments)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_airflow.guard._FIRST_TRY_TIMEOUT_S", 0)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("kind", [{}, more({"limit": 1})], ids=["lock", "permit"])
def test_task_does_not_work_under_the_lock_of_the_section_that_had_its_position(client: coord_core.Client, run: Any, kind: Any):
    with DAG("shifted", schedule=None) as dag, locked_section("/facts", **kind, **BRIEFLY):
        step("first", lambda: deploy(dag, lock="/dimensions")) >> step("second")
    with client.semaphore("/dimensions", 1) if kind else client.lock("/dimensions"):
        assert run(dag).states["second"] == "failed"


@pytest.mark.usefixtures("impatient")
@LOCKS_AND_PERMITS
def test_sections_that_swap_their_positions_keep_and_release_their_own_locks(client: coord_core.Client, run: Any, kind: Any):
    seen, before = [], {}

    def swap() -> None:
        before.update({path: tokens(client, path, kind) for path in ("/a", "/b")})
        deploy(dag, lock="/b", lock__1="/a")

    with DAG("swapped", schedule=None) as dag:
        with locked_section("/a", **kind, **BRIEFLY) as first:
            one = step("one", lambda held: seen.append((held.get("lock") or held["semaphore"], [held["token"]])), first.held)
        with locked_section("/b", **kind, **BRIEFLY) as second:
            two = step("two")
        [*first._locks, *second._locks] >> step("deploy", swap) >> [one, two]
        first._locks[0]._on_parsed = second._locks[0]._on_parsed = None
    assert set(run(dag).states.values()) == {"success"}
    assert seen == [("/b", before["/b"])]
    assert tokens(client, "/a", kind) == tokens(client, "/b", kind) == []


@LOCKS_AND_PERMITS
def test_two_templates_with_one_result_take_it_once(client: coord_core.Client, run: Any, kind: Any):
    seen = []
    dag = DAG("same", schedule=None, params={"source": "orders", "target": "orders"})
    with dag, locked_section("/{{ params.source }}", "/{{ params.target }}", **kind, **BRIEFLY):
        step("copy", lambda: seen.extend(tokens(client, "/orders", kind)))
    assert set(run(dag).states.values()) == {"success"}
    assert (len(seen), tokens(client, "/orders", kind)) == (1, [])


@pytest.mark.more
def test_inner_section_uses_the_lock_of_the_outer_one_and_does_not_release_it(client: coord_core.Client, run: Any):
    seen = []
    with DAG("nested", schedule=None) as dag, locked_section("/orders", **BRIEFLY):
        with locked_section("/{{ 'orders' }}", **BRIEFLY) as inner:
            step("inside", lambda held: seen.append([held["token"]]), inner.held)
        inner._unlocks >> step("after", lambda: seen.append(tokens(client, "/orders", {})))
    assert set(run(dag).states.values()) == {"success"}
    assert seen[0] == seen[1]
    assert not client.lock("/orders").locked()


@pytest.mark.parametrize("shape", [more("side by side"), slow("mapped")])
@LOCKS_AND_PERMITS
def test_sections_of_one_run_with_the_same_path_exclude_each_other(client: coord_core.Client, run: Any, shape: str, kind: Any):
    seen = []

    @task_group
    def item(_number: int) -> None:
        with locked_section("/orders", **kind, quarantine=0):
            step("load", lambda: seen.extend(tokens(client, "/orders", kind)))

    with DAG("rivals", schedule=None) as dag:
        item.expand(_number=[1, 2]) if shape == "mapped" else [item(1), item(2)]
    assert run(dag).state == "success"
    assert len(set(seen)) == len(seen) == 2


@pytest.mark.parametrize("other", [more({"limit": 3, "permits": 2}), slow({"limit": 4})], ids=["permits", "limit"])
def test_section_does_not_use_the_permit_of_one_with_other_numbers(client: coord_core.Client, run: Any, other: dict[str, int]):
    seen = []
    with DAG("numbers", schedule=None) as dag:
        with locked_section("/loads", limit=3, **BRIEFLY):
            first, last = step("first"), step("last")
        with locked_section("/loads", **other, **BRIEFLY) as section:
            step("between", lambda: seen.extend(holder.permits for holder in client.semaphore("/loads", 3).holders()))
        first >> section >> last
    assert set(run(dag).states.values()) == {"success"}
    assert seen == [1, other.get("permits", 1)]


@pytest.mark.more
def test_subclass_can_choose_its_path_when_it_runs(client: coord_core.Client, run: Any):
    class RegionLock(LockSensor):
        def execute(self, context: Any) -> Any:
            self.lock += "/eu"
            return super().execute(context)

    seen = []
    with DAG("subclass", schedule=None) as dag:
        lock = RegionLock(task_id="lock", lock="/orders")
        load = step("load", lambda: seen.extend(client.lock(path).locked() for path in ("/orders", "/orders/eu")))
        lock >> load >> ReleaseLockOperator(task_id="unlock", held=lock.output)
    assert run(dag).state == "success"
    assert (seen, client.lock("/orders/eu").locked()) == ([False, True], False)


@pytest.mark.usefixtures("impatient")
@LOCKS_AND_PERMITS
def test_copy_of_the_database_neither_uses_nor_releases_the_lock(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch, kind: Any
):
    with DAG("copied", schedule=None) as dag, locked_section("/orders", **kind, **BRIEFLY):
        step("first", lambda: monkeypatch.setenv("AIRFLOW__COORD__DEPLOYMENT", "copy")) >> step("second")
    done = run(dag)
    assert done.states["second"] == "failed"
    assert tokens(client, "/orders", kind) == [done.result("lock")["token"]]
    assert max(row.detached.held_ms or 0 for row in client.list_sessions().rows if row.detached) > 1800_000


@pytest.fixture
def foreign(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The output of another deployment's task."""
    held = LockSensor(task_id="t", lock="/orders", hold=1000).execute(task_context())
    monkeypatch.setenv("AIRFLOW__COORD__DEPLOYMENT", "copy")
    return held


def test_output_of_another_deployment_is_no_fence_and_is_neither_kept_nor_released(client: coord_core.Client, foreign: Any):
    with pytest.raises(coord_core.LockLost, match="another deployment"):
        Fence(foreign)
    with pytest.raises(coord_core.LockLost):
        Lease(foreign, 5000, 60).extend()
    LockKeeperOperator(task_id="keep", held=foreign).execute_complete(task_context(), {})
    ReleaseLockOperator(task_id="unlock", held=foreign).execute(task_context())
    _follow_hints([foreign, {key: foreign[key] for key in ("session", "coord_conn_id")}], True)
    assert 500 < left_s(client) <= 1000


async def test_triggers_of_another_deployment_leave_its_session_and_its_work_alone(client: coord_core.Client, foreign: Any):
    session = client.lock("/orders").holder().session
    waiting = LockTrigger(lock="/orders", coord_conn_id="coord_default", session=foreign["session"], deadline=time.time() + 600)
    assert "another deployment" in (await Triggerer(waiting).event())["lost"]
    Query.is_killed.clear()
    with pytest.raises(coord_core.LockLost, match="another deployment"):
        await Triggerer(RenewingTrigger.around(Query(42), [Lease(foreign, 5000, 60, name="query")])).event()
    assert not Query.is_killed.is_set()
    assert (await asyncio.to_thread(client.lock("/orders").holder)).session == session


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("taken_by", [more("lock"), slow("first"), more("removed")])
def test_run_that_0_4_0_has_begun_keeps_and_releases_its_lock(client: coord_core.Client, run: Any, taken_by: str):
    """That release named a session after the task, and after the taker if a later task took the lock."""
    seen = []

    def take_as_0_4_0(ti: Any = None) -> None:
        name = TaskSession.name_of(ti, taken_by, -1, *(["lock"] if taken_by == "first" else []))
        label = label_of(ti.model_copy(update={"task_id": taken_by}))
        with CoordHook().open(label=label, detached=coord_core.Detached(name, 1, "a")) as old:
            seen.append([old.lock("/orders").acquire().token])
            old.hand_off(600)

    with DAG("upgraded", schedule=None) as dag:
        with locked_section("/orders", **BRIEFLY) as section:
            step("first", lambda: seen.append(tokens(client, "/orders", {})))
        step("before", take_as_0_4_0) >> section
    assert set(run(dag).states.values()) == {"success"}
    assert seen[0] == seen[1]
    assert not client.lock("/orders").locked()


@pytest.mark.more
def test_run_does_not_use_the_lock_of_a_dag_whose_tasks_have_the_same_labels(client: coord_core.Client, run: Any):
    """The task `daily.lock` of the DAG `sales` has the label of the task `lock` of the DAG `sales.daily`."""

    def take_for_other_dag(ti: Any = None) -> None:
        LockSensor(task_id="lock", lock="/orders").execute(task_context(dag_id="sales.daily", run_id=ti.run_id, task_id="lock"))

    with DAG("sales", schedule=None) as dag:
        with locked_section("/orders", **BRIEFLY) as section:
            step("load")
        step("before", take_for_other_dag) >> section
    assert run(dag).states["lock"] == "failed"


@pytest.mark.slow
def test_permit_is_found_beyond_the_holders_that_the_cluster_lists(client: coord_core.Client, run: Any, monkeypatch: Any):
    monkeypatch.setattr(coord_core.DistributedSemaphore, "holders", lambda *_: [])
    monkeypatch.setattr(RunLock, "publish", None)
    with DAG("crowded", schedule=None) as dag, locked_section("/loads", limit=1000, **BRIEFLY):
        step("load")
    assert set(run(dag).states.values()) == {"success"}
