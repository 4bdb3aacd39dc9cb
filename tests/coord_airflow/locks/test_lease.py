"""One rule for renewal: working tasks renew, nothing shortens a lease, and the end of a run releases its locks."""

import asyncio
import json
import random
import signal
import subprocess
import threading
import time
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from typing import Any

import pytest
from airflow.models.dagrun import DagRun
from airflow.providers.standard.operators.trigger_dagrun import TriggerDagRunOperator
from airflow.providers.standard.triggers.external_task import DagStateTrigger
from airflow.sdk import DAG, BaseOperator, task
from airflow.triggers.base import TriggerEvent
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.plugins.sections import SectionListener
from coord_airflow.runs.lease import Lease, keep_all
from coord_airflow.sections import locked_section
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor
from coord_airflow.session import QUARANTINE_S
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.conftest import serialize
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import break_lock, left_s, mark
from tests.coord_airflow.triggerer import TASK, Query, Triggerer, take_lock
from tests.support.waiting import until


def test_no_renewal_shortens_a_lease(client: coord_core.Client):
    held, longest_s, draw = take_lock(hold=500), 500, random.Random(1)
    for hold in [draw.choice([100, 1000, 2000, 5000]) for _ in range(8)]:
        Lease(held, hold, 60).extend(client)
        longest_s = max(longest_s, hold)
        assert longest_s * 0.7 < left_s(client) <= longest_s


def test_released_permit_is_not_renewed_during_its_safety_delay(client: coord_core.Client):
    from coord_airflow.runs.run_end import _release_or_leave_queue

    held = SemaphoreSensor(task_id="permit", semaphore="/loads", limit=1).execute(task_context())
    _release_or_leave_queue(held)
    with pytest.raises(coord_core.LockLost, match="has ended the work"):
        Lease(held, 1000, 60).extend(client)


def test_lock_is_freed_if_its_release_races_with_the_end_of_the_run(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """A task that has taken the lock again releases it after Airflow has stored its success, and so does the scheduler."""
    from coord_airflow.runs.run_end import _follow_hints

    held = take_lock(hold=100)
    unlock = ReleaseLockOperator(task_id="unlock", held=held)
    monkeypatch.setattr("coord_airflow.runs.run_end.remember_end", lambda *_: unlock.execute(task_context()))
    _follow_hints([held], True)
    assert not client.lock("/orders").holder()
    closure = client.lock("/orders").closure()
    assert closure is None or closure.left_ms <= QUARANTINE_S * 1000


def test_safety_delay_applies_if_the_scheduler_closes_a_session_during_a_release(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """The run has recorded the session as waiting, and that session has got the lock since then."""
    from coord_airflow.runs.run_end import _follow_hints

    held = take_lock(hold=100)

    def release_when_connected(scheduler: coord_core.Client, timeout: float) -> None:
        wait_connected(scheduler, timeout)
        ReleaseLockOperator(task_id="unlock", held=held).execute(task_context())

    wait_connected = coord_core.Client.wait_connected
    monkeypatch.setattr(coord_core.Client, "wait_connected", release_when_connected)
    _follow_hints([{key: held[key] for key in ("session", "coord_conn_id")}], True)
    assert 0 < client.lock("/orders").closure().left_ms <= QUARANTINE_S * 1000


@pytest.mark.more
def test_running_task_renews_the_lock_even_if_the_dag_has_a_lock_keeper(client: coord_core.Client, run: Any):
    """The keeper's triggerer may be down."""
    seen = []
    with DAG("kept", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders", hold=1000)
        LockKeeperOperator(task_id="keep", held=lock.output, ttl=30)

        @task
        def load() -> None:
            seen.append(left_s(client))

        lock >> load() >> ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
    assert run(dag).state == "success"
    assert seen[0] > 500


def test_task_that_loses_its_lock_is_stopped(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.runs.lease._INTERVAL_S", 0.1)
    steps = []

    class Load(BaseOperator):
        def execute(self, context: Any) -> None:
            break_lock(client, "/orders")
            time.sleep(120)
            steps.append("wrote")

        def on_kill(self) -> None:
            steps.append("killed")

    with DAG("lost", schedule=None) as dag, locked_section("/orders"):
        Load(task_id="load")
    assert run(dag).states["load"] == "failed"
    assert steps == ["killed"]


@pytest.mark.more
def test_child_process_of_a_task_that_loses_its_lock_is_killed(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch
):
    """The operator of `@task.virtualenv` waits for its child process in the same way."""
    monkeypatch.setattr("coord_airflow.runs.lease._INTERVAL_S", 0.1)
    children = []

    @task
    def load() -> None:
        with subprocess.Popen(["sleep", "120"]) as child:
            children.append(child)
            break_lock(client, "/orders")
            child.wait()

    with DAG("child", schedule=None) as dag, locked_section("/orders"):
        load()
    assert run(dag).states["load"] == "failed"
    assert children[0].wait() == -9


@pytest.mark.more
def test_task_is_stopped_while_its_renewal_hangs(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    is_over, steps = threading.Event(), []

    async def hang(*_: Any, **__: Any) -> None:
        await asyncio.Event().wait()

    @task
    def load() -> None:
        with monkeypatch.context() as network:
            network.setattr(coord_core.AsyncDetachedLease, "extend", hang)
            is_over.wait(120)
        steps.append("wrote")

    monkeypatch.setattr("coord_airflow.runs.lease._WORK_FRACTION", 0)
    monkeypatch.setattr("coord_airflow.runs.lease._INTERVAL_S", 0.1)
    with DAG("cut_off", schedule=None) as dag, locked_section("/orders", quarantine=0):
        load()
    assert (run(dag).states["load"], steps) == ("failed", [])
    is_over.set()


@pytest.mark.slow
def test_task_that_starts_late_ignores_timeouts_while_reacquiring_the_lock(client: coord_core.Client, run: Any):
    """Airflow was slow to start it, so the run has given the lock up."""
    blocker = client.lock("/orders")

    def take_away(_context: Any) -> None:
        break_lock(client, "/orders")
        assert blocker.acquire(60)
        threading.Thread(target=give_back).start()

    def give_back() -> None:
        until(blocker.waiters, "the task waits")
        time.sleep(3)
        blocker.release()

    with DAG("slow_start", schedule=None) as dag, locked_section("/orders", timeout=0, on_success_callback=take_away):
        task(lambda: None, task_id="load", execution_timeout=timedelta(seconds=2))()
    assert run(dag).states["load"] == "success"


def when_trigger_extends(monkeypatch: pytest.MonkeyPatch, event: threading.Event) -> None:
    async def extend_and_keep(leases: list[Lease]) -> None:
        await asyncio.to_thread(leases[0].extend)
        event.set()
        await keep_all(leases)

    monkeypatch.setattr("coord_airflow.triggers.renewing.keep_all", extend_and_keep)


def test_deferred_task_renews_the_lock_and_gets_its_event(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    when_trigger_extends(monkeypatch, Query.is_done)

    class Deferring(BaseOperator):
        def execute(self, context: Any) -> None:
            self.defer(trigger=Query(42), method_name="execute_complete")

        def execute_complete(self, context: Any, event: Any) -> int:
            return event["answer"]

    Query.is_done.clear()
    with DAG("deferring", schedule=None) as dag, locked_section("/orders"):
        Deferring(task_id="query")
    assert run(dag).result("query") == 42


@pytest.mark.more
def test_deferred_wait_for_another_dag_renews_the_lock(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    """Airflow defers a `TriggerDagRunOperator` by itself, after the task's code."""
    renewed = threading.Event()
    when_trigger_extends(monkeypatch, renewed)

    async def wait_for_renewal(trigger: DagStateTrigger) -> AsyncIterator[TriggerEvent]:
        yield TriggerEvent({"renewed": await asyncio.to_thread(renewed.wait, 90), "runs": trigger.run_ids})

    class Starting(TriggerDagRunOperator):
        def execute_complete(self, context: Any, event: Any) -> Any:
            return event

    monkeypatch.setattr(DagStateTrigger, "run", wait_for_renewal)
    serialize(DAG("awaited", schedule=None))
    with DAG("awaiting", schedule=None) as dag, locked_section("/orders"):
        Starting(task_id="start", trigger_dag_id="awaited", trigger_run_id="deferred", wait_for_completion=True, deferrable=True)
    assert run(dag).result("start") == {"renewed": True, "runs": ["deferred"]}


@pytest.mark.more
def test_wait_for_another_dag_fails_if_the_lock_is_lost(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    def lose_soon() -> None:
        until(lambda: DagRun.find(dag_id="started"), "the other run exists", timeout_s=120)
        break_lock(client, "/orders")

    monkeypatch.setattr("coord_airflow.runs.lease._INTERVAL_S", 0.1)
    serialize(DAG("started", schedule=None))
    errors = []
    with DAG("starting", schedule=None) as dag, locked_section("/orders"):
        how = {"wait_for_completion": True, "on_failure_callback": lambda context: errors.append(type(context["exception"]))}
        TriggerDagRunOperator(task_id="start", trigger_dag_id="started", **how)
    threading.Thread(target=lose_soon).start()
    assert (run(dag).states["start"], errors) == ("failed", [coord_core.LockLost])


@pytest.mark.more
def test_short_lease_is_extended_when_a_task_defers(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    class Deferring(BaseOperator):
        def execute(self, context: Any) -> None:
            self.defer(trigger=Query(42), method_name="execute_complete")

        def execute_complete(self, context: Any, event: Any) -> None: ...

    left = []
    Query.is_done.set()
    monkeypatch.setattr(RenewingTrigger, "around", lambda trigger, _: left.append(left_s(client)) or trigger)
    with DAG("short", schedule=None) as dag, locked_section("/orders", hold=60, ttl=500):
        Deferring(task_id="query")
    assert run(dag).state == "success"
    assert left[0] > 400


@pytest.mark.more
def test_task_fails_if_its_lock_was_lost_while_it_was_deferred(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch
):
    """Its trigger may not have noticed.  If it took the lock again, the run would hide that another one has worked."""

    class Deferring(BaseOperator):
        def execute(self, context: Any) -> None:
            break_lock(client, "/orders")
            self.defer(trigger=Query(42), method_name="execute_complete")

        def execute_complete(self, context: Any, event: Any) -> None: ...

    Query.is_done.set()
    monkeypatch.setattr(RenewingTrigger, "around", lambda trigger, _: trigger)
    with DAG("unnoticed", schedule=None) as dag, locked_section("/orders"):
        Deferring(task_id="query")
    assert run(dag).states["query"] == "failed"


async def test_deferred_task_is_killed_if_its_lock_cannot_be_renewed(unused_address: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv(
        "AIRFLOW_CONN_NOWHERE", json.dumps({"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}})
    )
    monkeypatch.setattr("coord_airflow.runs.lease.HOLD_S_MIN", 1)
    Query.is_done.clear()
    held = {"lock": "/orders", "token": 1, "session": TASK.plain(), "coord_conn_id": "nowhere"}
    with pytest.raises(coord_core.LockLost, match="could not be renewed"):
        await Triggerer(RenewingTrigger.around(Query(42), [Lease(held, 1, 60, name="query")])).event()


async def test_deferred_task_that_loses_its_lock_is_killed(client: coord_core.Client):
    Query.is_done.clear()
    Query.is_killed.clear()
    lease = Lease(await asyncio.to_thread(take_lock), 1, 60, name="query")
    await asyncio.to_thread(break_lock, client, "/orders")
    with pytest.raises(coord_core.LockLost):
        await Triggerer(RenewingTrigger.around(Query(42), [lease])).event()
    assert Query.is_killed.is_set()


@pytest.mark.more
@pytest.mark.parametrize("how", ["unlock is marked", "unlock is no teardown", "there is no unlock"])
def test_end_of_a_run_releases_its_lock(client: coord_core.Client, run: Any, how: str):
    @task
    def load(ti: Any = None) -> None:
        if how == "unlock is marked":
            mark(ti, "unlock", "success")
        assert how != "unlock is no teardown"

    with DAG("ends", schedule=None) as dag:
        lock = LockSensor(task_id="lock", lock="/orders")
        loaded = lock >> load()
        if how != "there is no unlock":
            loaded >> ReleaseLockOperator(task_id="unlock", held=lock.output)
    run(dag)
    assert not client.lock("/orders").locked() or left_s(client) <= QUARANTINE_S


@pytest.mark.more
@pytest.mark.parametrize(
    "fault", ["the guard cannot be built", "Airflow does not call the listener", "Airflow does not call hooks"]
)
def test_no_task_runs_without_a_lock_check_if_airflow_internals_change(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch, fault: str
):
    held = []
    if fault == "the guard cannot be built":
        monkeypatch.setattr("coord_airflow.guard.run_first", lambda task, _: task.renamed_attribute)
    elif fault == "Airflow does not call the listener":
        monkeypatch.setattr(SectionListener.on_task_instance_running, "__code__", (lambda self, task_instance: None).__code__)
    else:
        monkeypatch.setattr(BaseOperator, "_pre_execute_hook", property(lambda _: None, lambda *_: None), raising=False)

    @task
    def load() -> None:
        held.append(left_s(client) > 500)

    with DAG("future", schedule=None) as dag, locked_section("/orders", retries=0):
        load()
    assert (run(dag).state, held) == (("success", [True]) if fault == "Airflow does not call hooks" else ("failed", []))


@pytest.mark.slow
def test_execution_timeout_covers_the_wait_for_the_lock(client: coord_core.Client, run: Any, caplog: pytest.LogCaptureFixture):
    """The log also shows why the task waits, outside of the group that Airflow's web interface hides."""

    def take_away() -> None:
        client.end_session(blocker.holders()[0].session, force=True)
        until(lambda: blocker.acquire(1), "another program has the permits", timeout_s=60)

    blocker = client.semaphore("/orders", 2, permits=2)
    with DAG("timed", schedule=None) as dag, locked_section("/orders", limit=2):
        task(take_away)() >> task(lambda: None, task_id="load", execution_timeout=timedelta(seconds=2))()
    with caplog.at_level("INFO", "coord_airflow"):
        assert run(dag).states["load"] == "failed"
    reported = [record.getMessage() for record in caplog.records if record.name.startswith("coord_airflow")]
    assert "load works only under /orders" in reported[reported.index("::endgroup::") + 1]
    assert blocker.waiters() == ()


@pytest.mark.more
def test_pre_execute_hook_that_is_a_generator_runs_under_the_lock(client: coord_core.Client, run: Any):
    seen = []

    def hook(_context: Any) -> Iterator[Any]:
        seen.append(("hook", client.lock("/orders").locked()))
        yield from ()

    with DAG("hooked", schedule=None) as dag, locked_section("/orders", retries=0):
        task(lambda: seen.append(("task", client.lock("/orders").locked())), task_id="load", pre_execute=hook)()
    assert (run(dag).state, seen) == ("success", [("hook", True), ("task", True)])


@pytest.mark.more
def test_task_that_is_terminated_during_its_lock_check_does_not_start(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch
):
    """Its `on_kill` is not called either."""
    calls = []

    class Load(BaseOperator):
        def execute(self, context: Any) -> None:
            calls.append("execute")

        def on_kill(self) -> None:
            calls.append("on_kill")

    monkeypatch.setattr("coord_airflow.guard.SectionGuard._find_missing_locks", lambda *_: signal.raise_signal(signal.SIGTERM))
    with DAG("terminated", schedule=None) as dag, locked_section("/orders", retries=0):
        Load(task_id="load")
    assert (run(dag).states["load"], calls) == ("failed", [])
