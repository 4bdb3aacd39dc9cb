"""No DAG stalls because of a lock: waiting tasks leave their slots, and runs do not wait for each other."""

import threading
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from airflow.models.serialized_dag import SerializedDagModel
from airflow.sdk import DAG, BaseOperator, TaskGroup, task, task_group
from airflow.sdk.exceptions import AirflowRescheduleException, AirflowSkipException
from airflow.sdk.execution_time.task_runner import RuntimeTaskInstance
from airflow.utils.state import DagRunState
from airflow.utils.types import DagRunTriggeredByType, DagRunType
from coord_airflow.decorators import locked
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.runs.deadlock import UNUSED_S, Deadlock, OtherLocks
from coord_airflow.runs.lease import Lease
from coord_airflow.runs.shape import sections
from coord_airflow.runs.slots import Slot
from coord_airflow.runs.states import blocked_by_past
from coord_airflow.sections import locked_section
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor

import coord_core
from tests.coord_airflow.conftest import serialize
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.support.tiers import slow
from tests.support.waiting import until

LIMIT = SimpleNamespace(hold=1000, ttl=60, _times_out=None)


def reschedulable_context(run_id: str) -> Any:
    """Return the context of a task that Airflow can reschedule."""
    return task_context(run_id=run_id) | {"dag_run": SimpleNamespace(start_date=None)}


@pytest.mark.quick(1)
@pytest.mark.parametrize("options", [{"never_fail": True}, {"limit": 1}], ids=["lock", "permit"])
def test_waiting_task_frees_its_worker_slot_and_keeps_its_queue_position(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, caplog: Any, options: Any
):
    def is_queued() -> bool:
        return any(party.owner.label.endswith(run_id) for party in blocker.waiters())

    is_due = Slot.is_due
    monkeypatch.setattr(Slot, "is_due", lambda *arguments: is_due(*arguments) and is_queued())
    monkeypatch.setattr("coord_airflow.runs.slots._SLOT_WAIT_IF_NEXT_S", 0)
    monkeypatch.setattr("coord_airflow.runs.slots._SLOT_WAIT_S", 0)
    monkeypatch.setattr("coord_airflow.sensors.holding._RETRY_DELAY_S", 0.05)
    if "limit" in options:
        sensor, blocker = SemaphoreSensor(task_id="t", semaphore="/orders", **options), client.semaphore("/orders", 1)
    else:
        sensor, blocker = LockSensor(task_id="t", lock="/orders", **options), client.lock("/orders")
    with blocker:
        for run_id in ("first", "second", "first"):
            with pytest.raises(AirflowRescheduleException):
                sensor.execute(reschedulable_context(run_id))
        assert [party.owner.label.split()[-1] for party in blocker.waiters()] == ["first", "second"]
    assert "is lost" not in caplog.text
    assert blocker.acquire(0) is None
    assert sensor.execute(reschedulable_context("first"))["session"]["label"].endswith("first")


def test_lock_task_has_the_absolute_weight_rule():
    with DAG("d", schedule=None), locked_section("/orders") as section:
        BaseOperator(task_id="load")
    assert "absolute" in repr(section._locks[0].weight_rule).lower()


@pytest.mark.more
@pytest.mark.parametrize("options", [{}, slow({"deferrable": True}), {"limit": 1}], ids=str)
def test_dag_test_runs_parallel_sections_one_after_the_other(client: coord_core.Client, run: Any, options: Any):
    steps = []
    with DAG("parallel", schedule=None) as dag:
        for name in ("orders", "returns"):
            with TaskGroup(name), locked_section("/warehouse", **options):
                task(lambda name: steps.append(name), task_id="load")(name)
    assert set(run(dag).states.values()) == {"success"}
    assert sorted(steps) == ["orders", "returns"]


@pytest.mark.more
def test_lock_release_waits_for_the_teardown_of_a_task_group(client: coord_core.Client, run: Any):
    tokens = []
    with DAG("staged", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        with TaskGroup("import") as group:
            create, load, drop, sweep = (
                task(lambda: tokens.append(client.lock("/orders").holder().token), task_id=name)()
                for name in ("create", "load", "drop", "sweep")
            )
            create >> load >> drop.as_teardown(setups=create) >> sweep.as_teardown()
        lock >> group >> ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
    done = run(dag)
    assert set(done.states.values()) == {"success"}
    assert tokens == [tokens[0]] * 4
    assert client.lock("/orders").acquire(0)


def test_release_reads_all_task_states_with_one_request(client: coord_core.Client):
    with DAG("large", schedule=None) as dag, locked_section("/orders") as section:
        names = [BaseOperator(task_id=f"load_{number}").task_id for number in range(300)]
    [unlock], asked = section._unlocks, []
    unlock.held = LockSensor(task_id="lock", lock="/orders").execute(task_context())

    def get_task_states(**which: Any) -> Any:
        asked.append(which)
        return {"r": dict.fromkeys(names, "success")}

    unlock.execute(task_context(get_task_states=get_task_states, task=unlock, task_id="unlock") | {"dag": dag})
    assert [which["task_ids"] for which in asked] == [None]
    assert client.lock("/orders").acquire(0)


@pytest.mark.parametrize(
    ("previous", "state", "is_blocked"),
    [("failed", "failed", True), ("running", None, True), ("success", "skipped", False), (None, None, False)],
)
def test_run_that_is_blocked_by_depends_on_past_does_not_request_the_lock(
    previous: str | None, state: str | None, is_blocked: bool
):
    with DAG("ledger", schedule=None) as dag, locked_section("/ledger") as section:
        BaseOperator(task_id="extract") >> BaseOperator(task_id="load", depends_on_past=True)
    monday = previous and SimpleNamespace(run_id="monday", run_type="scheduled", state=previous)
    states = {"r": {"load": None}, "monday": {"load": state}}
    context = task_context(get_previous_dagrun=lambda: monday, get_task_states=lambda **_: states)
    context |= {"dag": dag, "dag_run": SimpleNamespace(run_type="scheduled")}
    assert bool(blocked_by_past(context, sections(section._locks[0].dag)[0], certainly=True)) is is_blocked


@pytest.mark.more
def test_run_with_catchup_ignores_manual_runs_for_depends_on_past(client: coord_core.Client):
    blocked = []

    @task
    def probe(**context: Any) -> None:
        blocked.append(blocked_by_past(context, sections(section._locks[0].dag)[0], certainly=True))
        raise AirflowSkipException

    with DAG("caught_up", schedule="@daily", start_date=datetime(2026, 1, 1, tzinfo=UTC), catchup=True) as dag:
        with locked_section("/ledger") as section:
            BaseOperator(task_id="load", depends_on_past=True)
        probe() >> section
    serialize(dag)
    for day, kind in enumerate(["scheduled", "manual", "manual"], 1):
        add_run(dag, f"day{day}", datetime(2026, 1, day, tzinfo=UTC), kind)
    dag.test(logical_date=datetime(2026, 1, 4, tzinfo=UTC))
    assert blocked == ["a task depends on the past, and load has not succeeded in the run scheduled__day1"]


def add_run(dag: DAG, run_id: str, date: datetime, kind: str) -> None:
    """Store a run whose tasks have not started."""
    stored, when = SerializedDagModel.get_dag(dag.dag_id), {"logical_date": date, "run_after": date, "data_interval": (date, date)}
    how = {"run_type": DagRunType(kind), "triggered_by": DagRunTriggeredByType.TEST, "state": DagRunState.RUNNING}
    stored.create_dagrun(run_id=f"{kind}__{run_id}", **when, **how)


@pytest.mark.more
def test_run_releases_its_lock_while_it_depends_on_an_earlier_run_that_was_cleared(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """The previous run needs the lock for its cleared task."""
    seen, get_states = [], RuntimeTaskInstance.get_task_states
    monday = SimpleNamespace(run_id="monday", run_type="manual", state="running")

    def states(**which: Any) -> Any:
        return {"monday": {"load": None}} if which["run_ids"] == ["monday"] else get_states(**which)

    @task
    def extract() -> None:
        seen.append(client.lock("/ledger").holder().token)
        monkeypatch.setattr(RuntimeTaskInstance, "get_previous_dagrun", lambda _: monday)
        monkeypatch.setattr(RuntimeTaskInstance, "get_task_states", staticmethod(states))

    @task(depends_on_past=True)
    def load() -> None:
        seen.append(client.lock("/ledger").holder().token)

    with DAG("gives_way", schedule=None) as dag, locked_section("/ledger"):
        extract() >> load()
    serialize(dag)
    assert dag.test(logical_date=datetime(2026, 1, 6, tzinfo=UTC)).state == "success"
    assert seen[0] < seen[1]


def other_lock(held: dict[str, Any]) -> OtherLocks:
    lease = Lease(held, LIMIT.hold, LIMIT.ttl)
    return OtherLocks([Mock(wanted=None, find=lambda _: held, lease=lambda *_, **__: lease, has_worked=lambda: False)])


def run_with_lock(client: coord_core.Client, run_id: str, path: str, hold: float) -> OtherLocks:
    held = LockSensor(task_id="t", lock=path, hold=hold).execute(task_context(run_id=run_id))
    return other_lock(held)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_run_that_closes_a_wait_cycle_fails_with_deadlock(client: coord_core.Client, size: int):
    runs = [run_with_lock(client, f"run{number}", f"/{number}", 1000) for number in range(size)]
    for number, run in enumerate(runs[:-1]):
        run.check(client, {"lock": f"/{number + 1}"})
    with pytest.raises(Deadlock, match=f"/{size - 1}, held by this run"):
        runs[-1].check(client, {"lock": "/0"})
    for number, run in enumerate(runs[:-1]):
        run.check(client, {"lock": f"/{number + 1}"})  # the other runs do not fail


def test_deadlock_is_resolved_in_favor_of_the_run_whose_lock_path_sorts_first(client: coord_core.Client):
    first, second = run_with_lock(client, "first", "/a", UNUSED_S), run_with_lock(client, "second", "/b", UNUSED_S)
    for _ in range(2):
        first.check(client, {"lock": "/b"})
        second.check(client, {"lock": "/a"})
    assert left_s(client, "/b") <= UNUSED_S < left_s(client, "/a")


def test_lock_that_no_task_has_used_is_not_renewed_in_a_wait_cycle(client: coord_core.Client):
    unused, used = run_with_lock(client, "first", "/a", UNUSED_S), run_with_lock(client, "second", "/b", 1000)
    for _ in range(2):
        used.check(client, {"lock": "/a"})
        unused.check(client, {"lock": "/b"})
    assert left_s(client, "/a") <= UNUSED_S


@pytest.mark.more
def test_run_keeps_renewing_a_used_lock_while_it_waits_for_a_second_lock(client: coord_core.Client, run: Any):
    blocker, recorded = client.lock("/a"), []

    def release_blocker() -> None:
        try:
            until(blocker.waiters, "the run waits", timeout_s=120)
            record = client.value(f"/airflow/waits/{client.lock('/z').holder().session}")
            recorded.append(until(record.get, "/z counts as used").value)
        finally:
            blocker.release()

    with DAG("short_hold", schedule=None) as dag, locked_section("/z", hold=120):
        first = task(lambda: None, task_id="first")()
        with locked_section("/a"):
            first >> task(lambda: None, task_id="second")()
    blocker.acquire()
    threading.Thread(target=release_blocker).start()
    assert (run(dag).state, recorded) == ("success", [b'{"lock": "/a"}'])


def test_waiting_for_a_permit_that_another_client_can_free_is_not_a_deadlock(client: coord_core.Client):
    wanted = {"semaphore": "/loads", "limit": 2, "permits": 1}
    held = SemaphoreSensor(task_id="t", semaphore="/loads", limit=2).execute(task_context())
    Lease(held, 1000, 60).extend(client)
    own = other_lock(held)
    with client.semaphore("/loads", 2):
        own.check(client, wanted)
        with pytest.raises(Deadlock):
            own.check(client, wanted | {"permits": 2})


@pytest.mark.more
@pytest.mark.parametrize("shape", ["nested permits", "mapped"])
def test_task_that_needs_one_lock_twice_fails_at_once(client: coord_core.Client, run: Any, shape: str):
    @task_group
    def item(path: Any) -> None:
        lock = AcquireLockOperator(task_id="lock", lock=path)
        lock >> merge >> ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)

    with DAG("twice", schedule=None) as dag:
        if shape == "nested permits":
            with locked_section("/loads", limit=1), locked_section("/loads", limit=1):
                BaseOperator(task_id="merge")
        else:
            merge = BaseOperator(task_id="merge")
            item.expand(path=["/orders", "/orders"])
    assert run(dag).states["merge"] == "upstream_failed"


@pytest.mark.more
def test_waiting_task_frees_its_worker_slot_if_the_lock_holder_is_idle(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("coord_airflow.runs.slots._POLL_INTERVAL_S", 0.05)
    steps = []
    with DAG("mixed", schedule=None) as dag:
        with locked_section("/orders") as section:
            task(lambda: steps.append("load"), task_id="load")() >> task(lambda: steps.append("check"), task_id="check")()
        section._locks[0] >> task(locked("/orders", timeout=240)(lambda: steps.append("alone")), task_id="alone")()
    assert set(run(dag).states.values()) == {"success"}
    assert steps == ["load", "check", "alone"]
