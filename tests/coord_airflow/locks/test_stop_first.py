"""An operator takes something away from a run: its tasks learn it long before their leases end, and stop before the next holder.

`hold` is an hour.  `ttl` is short, so only the tasks' leases keep the next holder waiting.
"""

import asyncio
import contextlib
import signal
import subprocess
import time
from dataclasses import replace
from typing import Any

import pytest
from airflow.sdk import DAG, BaseOperator, task
from coord_airflow.fence import Fence
from coord_airflow.guard import SectionGuard
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.leader_check import LeaderCheck
from coord_airflow.operators.leader import ResignOperator
from coord_airflow.operators.lock import LockKeeperOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import ReleaseSemaphoreOperator
from coord_airflow.runs.lease import Lease
from coord_airflow.runs.run_end import _follow_hints
from coord_airflow.section_end import SectionEnd
from coord_airflow.sections import locked_section
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor
from coord_airflow.session import QUARANTINE_S
from coord_airflow.triggers.lock import LockKeeperTrigger
from coord_airflow.triggers.renewing import RenewingTrigger

import coord_core
from tests.coord_airflow.lock_tasks import task_context
from tests.coord_airflow.locks.interventions import left_s
from tests.coord_airflow.rival import Rival
from tests.coord_airflow.triggerer import TASK, Query, Triggerer, take_lock
from tests.stop_first import BREAK, KILL, TRANSFER, WAYS, Row, rows
from tests.support.tiers import more
from tests.support.waiting import until_async

HOUR_S = 3600
WORKING = [row for row in rows("airflow") if row.holder == "working task"]
DEFERRED = [row for row in rows("airflow") if row.holder == "deferred task"]
RESOURCES = ["lock", "permits", "leadership"]


@pytest.fixture(autouse=True)
def quick_extensions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_airflow.runs.lease._INTERVAL_S", 0.05)
    Query.is_done.clear()
    Query.is_killed.clear()


def begin(resource: str, **options: Any) -> Any:
    if resource == "leadership":
        return LeaderSensor(task_id="begin", election="/orders", scope="dag_run", poke_interval=0.1, **options)
    if resource == "permits":
        return SemaphoreSensor(task_id="begin", semaphore="/orders", limit=1, **options)
    return LockSensor(task_id="begin", lock="/orders", **options)


def end(resource: str, held: Any, **options: Any) -> Any:
    if resource == "leadership":
        return ResignOperator(task_id="end", leads=held, **options)
    return (ReleaseSemaphoreOperator if resource == "permits" else ReleaseLockOperator)(task_id="end", held=held, **options)


def lease_of_a_task(resource: str, **options: Any) -> Lease:
    """Take a resource, and return the lease of a task that has started to work under it."""
    lease = Lease(begin(resource, **options).execute(task_context()), HOUR_S, 60, name="load")
    lease.extend()
    return lease


@pytest.mark.usefixtures("client")
def test_run_that_has_resigned_with_a_quarantine_leads_again_in_a_new_epoch(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(SectionEnd, "_quarantine_s", lambda *_: 1)
    first = lease_of_a_task("leadership").held
    end("leadership", first).execute(task_context())
    assert lease_of_a_task("leadership").held["epoch"] > first["epoch"]


def test_every_row_has_a_test():
    assert sorted(WORKING + DEFERRED) == sorted(rows("airflow"))


@pytest.mark.quick(1, more=4)
@pytest.mark.parametrize("row", WORKING, ids=str)
def test_working_task_and_its_child_stop_before_the_next_holder(client: coord_core.Client, run: Any, row: Row):
    """The section's end does not run, so the task itself has to end its lease."""
    seen: dict[str, Any] = {}

    class Load(BaseOperator):
        def execute(self, context: Any) -> None:
            seen["child"] = subprocess.Popen(["sleep", "600"])
            seen["rival"] = rival = Rival(client, row.resource)
            try:
                rival.take_away(row.way)
                time.sleep(120)
            except SystemExit:
                seen["while stopping"] = rival.has_it(), rival.promised_s() > HOUR_S / 2
                raise

    def record_child(_context: Any) -> None:
        seen["before the lease ends"] = seen["child"].poll(), seen["rival"].has_it()

    with DAG("stopped", schedule=None) as dag:
        first = begin(row.resource, ttl=1)
        first >> Load(task_id="load", on_failure_callback=record_child) >> end(row.resource, first.output)
    assert run(dag).states["load"] == "failed"
    assert (seen["while stopping"], seen["before the lease ends"]) == ((False, True), (-signal.SIGKILL, False))
    seen["rival"].wait()


@pytest.mark.quick(1)
@pytest.mark.parametrize("row", DEFERRED, ids=str)
async def test_deferred_task_stops_before_the_next_holder(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, row: Row):
    """Its lease has passed from the worker to one triggerer, and from there to another."""
    seen = []

    async def on_kill(_query: Query) -> None:
        seen.append((rival.has_it(), await asyncio.to_thread(rival.promised_s) > HOUR_S / 2))

    monkeypatch.setattr(Query, "on_kill", on_kill)
    lease = await asyncio.to_thread(lease_of_a_task, row.resource, ttl=1)
    rival = await asyncio.to_thread(Rival, client, row.resource)
    trigger = RenewingTrigger.around(Query(42), [lease])
    first = Triggerer(trigger)
    await asyncio.sleep(0.1)
    await first.stop()
    await asyncio.to_thread(rival.take_away, row.way)
    with pytest.raises(coord_core.LockLost):
        await Triggerer(trigger).event()
    assert seen == [(False, True)]
    await asyncio.to_thread(rival.wait)


@pytest.mark.more
def test_worker_and_trigger_of_a_try_share_one_lease(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    rivals, promised, leave = [], [], SectionGuard.leave

    class Deferring(BaseOperator):
        def execute(self, context: Any) -> None:
            rivals.append(Rival(client, "lock"))
            self.defer(trigger=Query(42), method_name="execute_complete")

        def execute_complete(self, context: Any, event: Any) -> None: ...

    def leave_and_record(guard: SectionGuard) -> None:
        leave(guard)
        promised.append(rivals[0].promised_s() > 0)

    Query.is_done.set()
    monkeypatch.setattr(SectionGuard, "leave", leave_and_record)
    with DAG("shared", schedule=None) as dag, locked_section("/orders"):
        Deferring(task_id="query")
    assert (run(dag).state, promised) == ("success", [True, False])


@pytest.mark.more
def test_task_that_finds_the_loss_itself_leaves_no_process(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.runs.watchdog.keep_all", lambda _: asyncio.Event().wait())
    children = []

    @task
    def load(held: Any) -> None:
        children.append(subprocess.Popen(["sleep", "600"]))
        Rival(client, "lock").take_away(BREAK)
        Fence(held).check()

    with DAG("fenced", schedule=None) as dag, locked_section("/orders") as section:
        load(section.held)
    assert (run(dag).states["load"], children[0].poll()) == ("failed", -signal.SIGKILL)


@pytest.mark.quick(2, more=1)
@pytest.mark.parametrize("row", [WORKING[0], WORKING[3], *WORKING[1:3], *WORKING[4:]], ids=str)
def test_task_does_not_start_under_what_is_being_taken_away(
    client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch, row: Row
):
    """It would wait for the lock again, and cannot wait for the leadership."""
    monkeypatch.setattr("coord_airflow.guard._FIRST_TRY_TIMEOUT_S", 0)
    started = []
    with DAG("not_started", schedule=None) as dag:
        first = begin(
            row.resource, ttl=600, timeout=0, on_success_callback=lambda _: Rival(client, row.resource).take_away(row.way)
        )
        first >> task(lambda: started.append(True), task_id="load")() >> end(row.resource, first.output)
    monkeypatch.setattr("coord_airflow.runs.run_end.finish_run", lambda _: None)
    states = run(dag).states
    assert (states["begin"], states["load"], started) == ("success", "failed", [])


@pytest.mark.parametrize("row", WORKING, ids=str)
def test_checks_report_that_the_resource_is_being_taken_away(client: coord_core.Client, row: Row):
    held = lease_of_a_task(row.resource).held
    Fence(held).check()
    rival = Rival(client, row.resource)
    rival.take_away(row.way)
    with pytest.raises(coord_core.LeadershipLost if row.resource == "leadership" else coord_core.LockLost):
        Fence(held).check()
    if row.resource == "lock":
        with pytest.raises(coord_core.LockLost):
            CoordHook().check("/orders", held["token"])
    assert not rival.has_it()


@pytest.mark.parametrize("way", WAYS["leadership"])
async def test_sensor_does_not_pass_while_its_agent_has_to_stop(client: coord_core.Client, way: str):
    held = (await asyncio.to_thread(lease_of_a_task, "leadership")).held
    check = LeaderCheck("/orders", held["session"]["label"], False, patient=False, min_remaining=0, claim=None, claimant="")
    async with await CoordHook().aopen() as observer:
        assert await check.evaluate(observer, print) is not None
        await asyncio.to_thread(lambda: Rival(client, "leadership").take_away(way))
        assert await check.evaluate(observer, print) is None


def test_second_sensor_of_a_run_does_not_complete_a_transfer_while_a_task_works(client: coord_core.Client):
    lease_of_a_task("leadership")
    rival = Rival(client, "leadership")
    rival.take_away(TRANSFER)
    assert not begin("leadership").poke(task_context())
    assert client.election("/orders").leader().epoch == rival.holder.epoch


@pytest.mark.parametrize("way", WAYS["lock"])
async def test_keeper_ends_and_does_not_delay_the_next_holder(client: coord_core.Client, way: str):
    held = await asyncio.to_thread(take_lock, replace(TASK, label="kept"), hold=60)
    rival, keeper = await asyncio.to_thread(Rival, client, "lock"), Triggerer(LockKeeperTrigger(**held, ttl=HOUR_S))
    await until_async(lambda: left_s(client) > 60, "the keeper renews the lock", in_thread=True)
    assert await asyncio.to_thread(rival.promised_s) == 0
    await asyncio.to_thread(rival.take_away, way)
    await asyncio.to_thread(LockKeeperOperator(task_id="keep", held=held).execute_complete, task_context(), await keeper.event())


# --- tasks that were killed, and never end their leases ---------------------------------------------------------------------------


@pytest.mark.parametrize("quarantine", [0, more(0.2)])
@pytest.mark.parametrize("resource", RESOURCES)
def test_release_does_not_wait_for_the_lease_of_a_killed_task(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, resource: str, quarantine: float
):
    monkeypatch.setattr(SectionEnd, "_quarantine_s", lambda *_: quarantine)
    lease, rival = lease_of_a_task(resource), Rival(client, resource)
    end(resource, lease.held).execute(task_context())
    rival.wait()


@pytest.mark.parametrize("resource", RESOURCES)
def test_task_cannot_extend_its_lease_during_the_release(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, resource: str):
    """A user has marked it, and it still runs.  The next holder would wait for the whole new lease."""
    lease = lease_of_a_task(resource)
    operator = end(resource, lease.held)
    monkeypatch.setattr(type(operator), "_end", lambda *_: lease.extend())
    with pytest.raises(coord_core.LockLost, match="has ended the work"):
        operator.execute(task_context())


@pytest.mark.parametrize("row", WORKING, ids=str)
def test_release_during_an_operators_command_leaves_a_task_the_quarantine_to_stop(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch, row: Row
):
    monkeypatch.setattr(SectionEnd, "_quarantine_s", lambda *_: 600)
    lease, rival = lease_of_a_task(row.resource), Rival(client, row.resource)
    rival.take_away(row.way)
    if row.way == KILL:  # The cluster would let the release wait until the session has ended.
        monkeypatch.setattr(type(end(row.resource, lease.held)), "_end", lambda *_: None)
    with contextlib.suppress(coord_core.LockLost, coord_core.LeadershipLost):
        end(row.resource, lease.held).execute(task_context())
    assert 300 < rival.promised_s() <= 600
    assert not rival.has_it()


@pytest.mark.parametrize("resource", ["lock", "permits"])
def test_end_of_the_run_does_not_wait_for_the_lease_of_a_killed_task(client: coord_core.Client, resource: str):
    lease, rival = lease_of_a_task(resource), Rival(client, resource)
    _follow_hints([lease.held], True)
    assert rival.promised_s() <= QUARANTINE_S


# --- outages ----------------------------------------------------------------------------------------------------------------------


async def test_lease_outlasts_an_outage_and_opens_no_session(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    lease, errors = await asyncio.to_thread(lease_of_a_task, "lock"), [coord_core.Unavailable("no leader")] * 5
    extend, is_extended = coord_core.AsyncDetachedLease.extend, asyncio.Event()

    async def fail_first(*arguments: Any, **keywords: Any) -> None:
        if errors:
            raise errors.pop()
        await extend(*arguments, **keywords)
        is_extended.set()

    monkeypatch.setattr(coord_core.AsyncDetachedLease, "extend", fail_first)
    monkeypatch.setattr("coord_airflow.runs.lease._RETRY_DELAY_S", 0.01)
    before = {row.session for row in (await asyncio.to_thread(client.list_sessions)).rows}
    keeping = asyncio.create_task(lease.keep())
    await until_async(is_extended.is_set, "the lease is extended again")
    assert {row.session for row in (await asyncio.to_thread(client.list_sessions)).rows} <= before
    assert keeping.cancel()


async def test_work_stops_within_the_lease_that_was_granted(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """A cluster on an asynchronous database grants much less than `hold`."""
    lease, granted = await asyncio.to_thread(lease_of_a_task, "lock"), [True]

    async def grant_once(*_: Any, **__: Any) -> None:
        if not granted:
            raise coord_core.Unavailable("no leader")
        granted.pop()

    monkeypatch.setattr(coord_core.AsyncDetachedLease, "extend", grant_once)
    monkeypatch.setattr(coord_core.AsyncDetachedLease, "remaining", lambda _: 0.1)
    with pytest.raises(coord_core.LockLost, match="could not be renewed"):
        await lease.keep()
