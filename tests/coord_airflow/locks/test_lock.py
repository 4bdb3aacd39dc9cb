"""Locks across tasks: a setup takes the lock, and the DAG run holds it until the teardown."""

import os
import signal
import socket
import threading
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from airflow.cli.cli_parser import get_parser
from airflow.cli.commands.task_command import task_test
from airflow.sdk import DAG, BaseOperator, task, task_group
from coord_airflow.fence import FenceMixin
from coord_airflow.hold_limit import remaining_hold_s
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.session import QUARANTINE_S, TaskSession

import coord_core
from coord_core import DistributedLock
from tests.coord_airflow.conftest import serialize
from tests.coord_airflow.lock_tasks import WAIT_MODES, Probe, task_context
from tests.support.waiting import until


def section(probe: Probe, **options: Any) -> DAG:
    """Return a DAG that calls `probe` while it has the lock."""
    with DAG("section", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders", **options)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, quarantine=300).as_teardown(setups=lock)

        @task
        def work() -> None:
            probe()

        lock >> work() >> unlock
    return dag


@pytest.mark.quick(1)
@WAIT_MODES
def test_lock_is_waited_for_and_held_from_setup_to_teardown(client: coord_core.Client, run: Any, options: dict[str, Any]):
    """Another client has the lock until the DAG is in the queue."""
    blocker = client.lock("/orders")
    blocker.acquire()

    def release_blocker() -> None:
        until(lambda: bool(client.lock("/orders").waiters()), "the DAG waits", timeout_s=60)
        blocker.release()

    releaser = threading.Thread(target=release_blocker)
    releaser.start()
    holders: list[Any] = []
    done = run(section(lambda: holders.append(client.lock("/orders").holder()), **options))
    releaser.join()
    assert done.states == {"lock": "success", "work": "success", "unlock": "success"}
    assert holders[0].token == done.result("lock")["token"]
    assert "section.lock" in holders[0].owner.label
    assert client.lock("/orders").holder() is None
    assert client.lock("/orders").closure() is None


@pytest.mark.more
def test_lock_is_acquired_in_reschedule_mode(client: coord_core.Client, run: Any):
    """With mode="reschedule" the task has no place in the queue, but still gets the lock alone."""
    done = run(section(lambda: None, mode="reschedule"))
    assert set(done.states.values()) == {"success"}


def test_log_names_the_holder_of_the_lock(client: coord_core.Client, caplog: pytest.LogCaptureFixture):
    """Users look there first when a DAG does not continue."""
    with caplog.at_level("INFO"):
        with client.lock("/orders", label="a stranger"), pytest.raises(Exception, match="has waited"):
            LockSensor(task_id="lock", lock="/orders", timeout=0.1).execute(task_context())
        sensor = LockSensor(task_id="lock", lock="/orders")
        assert f"/orders is held by {socket.gethostname()}:{os.getpid()} a stranger; waiting" in caplog.messages
        held = sensor.execute(task_context())
        assert f"/orders is held by this task and the next ones, with token {held['token']}" in caplog.messages
        sensor.execute(task_context(try_number=2, id="b"))
        # the retry does not log a wait for its own earlier attempt
        assert sum("waiting" in message for message in caplog.messages) == 1


@pytest.mark.quick(0, more=1)
@WAIT_MODES
def test_task_that_times_out_fails_and_leaves_the_queue(client: coord_core.Client, run: Any, options: dict[str, Any]):
    with client.lock("/orders"):
        done = run(section(lambda: None, timeout=0.3, **options))
        assert done.states["lock"] == "failed"
        assert "success" not in done.states.values()
        assert client.lock("/orders").waiters() == ()


@pytest.mark.quick(0, more=1)
@WAIT_MODES
def test_task_that_times_out_is_skipped_with_soft_fail(client: coord_core.Client, run: Any, options: dict[str, Any]):
    with client.lock("/orders"):
        assert run(section(lambda: None, timeout=0.3, soft_fail=True, **options)).states["lock"] == "skipped"


def test_lock_release_is_delayed_after_a_task_under_the_lock_failed(client: coord_core.Client, run: Any):
    """The process of a task that was marked as failed may still be running.  The DAG run fails with the task."""
    done = run(section(lambda: 1 / 0))
    assert done.states == {"lock": "success", "work": "failed", "unlock": "success"}
    assert done.state == "failed"
    assert client.lock("/orders").closure() is not None


@pytest.mark.more
def test_failed_item_of_a_mapped_group_delays_the_release_of_only_its_own_lock(client: coord_core.Client, run: Any):
    with DAG("shards", schedule=None) as dag:

        @task
        def work(path: str) -> None:
            assert path != "/bad"

        @task_group
        def shard(path: str) -> None:
            lock = AcquireLockOperator(task_id="lock", lock=path)
            unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, quarantine=300).as_teardown(setups=lock)
            lock >> work(path) >> unlock

        shard.expand(path=["/good", "/bad"])
    run(dag)
    assert client.lock("/bad").closure() is not None
    assert client.lock("/good").closure() is None


def test_lock_lease_is_limited_by_dagrun_timeout(client: coord_core.Client):
    """At a run's `dagrun_timeout`, Airflow ends it without running its teardowns.  This limit needs no listener."""
    dag = DAG("short", schedule=None, dagrun_timeout=timedelta(minutes=5))
    sensor = LockSensor(task_id="lock", lock="/orders", ttl=60)
    context = task_context() | {"dag": dag, "dag_run": SimpleNamespace(start_date=datetime.now(UTC))}
    sensor.pre_execute(context)
    sensor.execute(context)
    holder: Any = client.lock("/orders").holder()
    sessions: Any = client.list_sessions().rows
    assert [0 < row.detached.held_ms <= 360_000 for row in sessions if row.session == holder.session] == [True]


@pytest.mark.more
def test_lock_is_released_after_airflow_tasks_test_has_run_the_lock_task(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """`airflow tasks test` deletes the DAG run.  Otherwise the lock would stay held for an hour."""
    dag = section(lambda: None)
    serialize(dag)
    monkeypatch.setenv("AIRFLOW_TEST_MODE", "")  # The command sets it, and it would turn off checks in later tests.
    task_test(get_parser().parse_args(["tasks", "test", "section", "lock"]), dag=dag)
    until(lambda: client.lock("/orders").holder() is None, "the lock is free", timeout_s=60)


def test_timed_out_run_keeps_its_lock_until_its_processes_can_be_stopped():
    """Airflow needs some seconds to end them, however short the lock's `ttl` is."""
    assert remaining_hold_s(3600, ttl=1, times_out=0) == QUARANTINE_S


def test_clearing_a_task_also_clears_the_lock_keeper_task():
    """Together with a task, Airflow clears only its setups and their teardowns.  So the keeper has to be a teardown."""
    with DAG("kept", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/orders")
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
        LockKeeperOperator(task_id="keep", held=lock.output)
        lock >> BaseOperator(task_id="work") >> unlock
    assert set(dag.partial_subset("work", include_upstream=False).task_ids) == {"lock", "work", "keep", "unlock"}


@pytest.mark.more
def test_release_fails_if_the_lock_was_lost(client: coord_core.Client, run: Any):
    def take_away() -> None:
        holder = client.lock("/orders").holder()
        assert holder is not None
        client.lock("/orders").break_(holder.token, "a test", force=True)

    done = run(section(take_away))
    assert done.states == {"lock": "success", "work": "success", "unlock": "failed"}


class Write(FenceMixin, BaseOperator):
    def execute(self, context: Any) -> int:
        self.fence.check()
        token: int = self.fence.token
        return token


def test_fenced_task_does_not_start_without_the_lock(client: coord_core.Client, run: Any):
    with DAG("fenced", schedule=None) as dag:
        lock = LockSensor(task_id="lock", lock="/orders")
        first = Write(task_id="first", fence=lock.output)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output)
        first >> unlock >> Write(task_id="late", fence=lock.output)
    done = run(dag)
    assert done.states == {"lock": "success", "first": "success", "unlock": "success", "late": "failed"}
    assert done.result("first") == done.result("lock")["token"]


def test_killed_task_leaves_the_queue(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """As in Airflow, a signal handler calls `on_kill`.  A request to Airflow for a connection would never return there."""
    sensor = LockSensor(task_id="lock", lock="/orders")

    def kill(*_: Any) -> None:
        monkeypatch.delenv("AIRFLOW_CONN_COORD_DEFAULT")
        sensor.on_kill()

    def kill_later() -> None:
        until(lambda: bool(client.lock("/orders").waiters()), "the task waits", timeout_s=60)
        os.kill(os.getpid(), signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, kill)
    try:
        with client.lock("/orders"):
            killing = threading.Thread(target=kill_later)
            killing.start()
            with pytest.raises(SystemExit):
                sensor.execute(task_context())
            killing.join()
            assert client.lock("/orders").waiters() == ()
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.more
def test_release_is_retried_after_temporary_errors(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """The first release fails, and the answer to the second is lost.  The operator must not report a lost lock."""
    monkeypatch.setattr("coord_airflow.section_end._RETRY_DELAY_S", 0)
    errors: list[Exception] = [coord_core.OutcomeUnknown("no answer"), coord_core.Unavailable("nobody there")]
    release = DistributedLock.release

    def release_or_not(lock: DistributedLock, **options: Any) -> None:
        error = errors.pop()
        if isinstance(error, coord_core.OutcomeUnknown):
            release(lock, **options)
        raise error

    held = LockSensor(task_id="lock", lock="/orders").execute(task_context())
    monkeypatch.setattr(DistributedLock, "release", release_or_not)
    ReleaseLockOperator(task_id="unlock", held=held).execute(task_context())
    assert not errors
    assert client.lock("/orders").holder() is None


@pytest.mark.more
def test_release_succeeds_while_a_keeper_of_0_4_0_renews_the_lock(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """The keeper takes over the session for a moment.  If the release gave up then, the keeper would renew the lock for ever."""
    release, moments = DistributedLock.release, iter(["this one"])

    def release_late(lock: DistributedLock, **options: Any) -> None:
        if next(moments, None):
            with CoordHook().open(detached=TaskSession(**held["session"]).detached()) as keeper:
                keeper.wait_connected()
                keeper.hand_off(60)
        release(lock, **options)

    held = LockSensor(task_id="lock", lock="/orders").execute(task_context())
    monkeypatch.setattr(DistributedLock, "release", release_late)
    ReleaseLockOperator(task_id="unlock", held=held).execute(task_context())
    assert client.lock("/orders").holder() is None


@pytest.mark.quick(1)
@pytest.mark.parametrize("held", [None, [{"lock": "/orders"}], {"election": "/leader"}], ids=["failed", "mapped", "leads"])
def test_release_refuses_an_output_that_is_not_a_lock(held: Any):
    with pytest.raises(TypeError, match="held must be the output of"):
        ReleaseLockOperator(task_id="unlock", held=held).execute(task_context())


def test_retry_takes_over_the_lock_from_the_previous_try(client: coord_core.Client):
    """A setup that runs again does not wait until `hold` (an hour) of its earlier attempt is over."""
    sensor = LockSensor(task_id="lock", lock="/orders")
    first = sensor.execute(task_context())
    second = sensor.execute(task_context(try_number=2, id="b"))
    assert second["token"] > first["token"]


def test_two_deployments_exclude_each_other_even_with_the_same_run_id(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """Active and standby deployments run the same DAG with the same run id."""
    LockSensor(task_id="lock", lock="/orders").execute(task_context())
    monkeypatch.setenv("AIRFLOW__COORD__DEPLOYMENT", "standby")
    with pytest.raises(Exception, match="has waited"):
        LockSensor(task_id="lock", lock="/orders", timeout=0.1).execute(task_context(id="b"))


def test_durations_are_checked_when_the_dag_is_parsed():
    """They can be a `timedelta`, as those of Airflow's own operators are."""
    sensor = LockSensor(task_id="wait", lock="/a", ttl=timedelta(minutes=2), hold=timedelta(hours=1), handoff_ttl=600)
    assert (sensor.ttl, sensor.hold, sensor.handoff_ttl) == (120, 3600, 600)
    with pytest.raises(coord_core.InvalidRequest, match="hold must be a number of seconds"):
        LockSensor(task_id="wait", lock="/a", hold="1h")  # type: ignore[arg-type]


def test_missing_deployment_name_raises_an_error_that_names_the_setting(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AIRFLOW__COORD__DEPLOYMENT", "")
    with pytest.raises(coord_core.InvalidConfig, match="AIRFLOW__COORD__DEPLOYMENT"):
        TaskSession.of(task_context())
