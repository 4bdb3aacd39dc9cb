"""A task that coord kills says so, with the cause.  A task that something else kills does not."""

import json
import os
import random
import signal
import subprocess
import time

import pytest
from celery import Celery, states
from celery.exceptions import WorkerLostError
from coord_celery import singleton_workflow
from coord_celery.config.settings import Settings
from coord_celery.pool.shared_state import LossPolicy, Progress, SharedState, StopCause, process_started
from coord_celery.pool.watchdog import enforce
from coord_celery.watching.monitoring.problem import explain_error
from coord_celery.worker.child_monitor import ChildMonitor
from coord_celery.worker.stopped_tasks import REASONS, StoppedTasks

from tests.coord_celery.command_line import invoke
from tests.coord_celery.processes import is_running
from tests.coord_celery.workflows.step_log import STEPS, started, step
from tests.support.tiers import slow
from tests.support.waiting import until

S = 1_000_000_000
GUARDED = "tests.coord_celery.shop.in_turn"
NOT_RENEWED = "because its worker could not renew its session for 13 s (coord_session_ttl is 15 s)"


class Pool:
    """A shared state whose session has the number 5 and a lease until 10 s, with one process that holds a lock."""

    def __init__(self, directory, conf=None):
        self.state = SharedState.create(directory, margin_ns=2 * S)
        self.state.publish_lease(5, 10 * S)
        settings = Settings("coord://127.0.0.1:1/?ttl=15s", lease_margin_s=2)
        self.stopped = StoppedTasks(self.state, settings, conf or Celery(set_as_current=False).conf)
        self.process = subprocess.Popen(["sleep", "3600"])
        self.accepted_s = time.monotonic()
        self.slot = self.state.claim()
        self.slot.occupy(self.process.pid)
        self.slot.attach(5, 6)
        self.slot.set_loss_policy(LossPolicy.ABORT)

    def wait_dead(self):
        """Wait for the death of the process, without reaping it."""
        if self.process.returncode is None:
            os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOWAIT)

    def explain(self):
        stop = self.stopped.explain("shop.rebuild", "id-1", self.process.pid, self.accepted_s)
        return stop and stop.text


@pytest.fixture
def make_pool(tmp_path):
    pools = []
    yield lambda conf=None: pools.append(Pool(tmp_path, conf)) or pools[-1]
    for pool in pools:
        pool.process.kill()
        pool.process.wait()


@pytest.fixture
def pool(make_pool):
    return make_pool()


def test_error_names_coord_the_task_the_cause_and_the_setting(pool):
    enforce(pool.state, 8 * S)
    assert pool.explain() == f"coord stopped shop.rebuild, {NOT_RENEWED}"


def test_error_names_the_setting_as_a_django_project_writes_it(make_pool):
    app = Celery(set_as_current=False)
    app.config_from_object({"CELERY_COORD_SESSION_TTL": 15}, namespace="CELERY")
    pool = make_pool(app.conf)
    enforce(pool.state, 8 * S)
    assert "CELERY_COORD_SESSION_TTL is 15 s" in pool.explain()


def test_session_that_ends_before_its_lease_is_not_called_a_timeout(pool):
    pool.state.publish_lease(0, 0)
    enforce(pool.state, 1 * S)
    assert pool.explain().endswith(REASONS[StopCause.SESSION_ENDED])


def test_step_whose_own_lease_ends_names_its_workflow(pool):
    pool.slot.set_deadline(3 * S)
    enforce(pool.state, 3 * S)
    assert pool.explain().endswith(REASONS[StopCause.WORKFLOW_NOT_RENEWED])


@pytest.mark.parametrize("progress", Progress)
def test_worker_learns_how_far_the_killed_run_had_got(pool, progress):
    pool.slot.set_progress(progress)
    enforce(pool.state, 8 * S)
    pool.stopped.record(pool.slot)
    pool.slot.free()
    stop = pool.stopped.explain("shop.rebuild", "id-1", pool.process.pid, pool.accepted_s)
    assert stop.is_session_lost
    assert (stop.has_successor, stop.has_result) == (progress is Progress.HAS_SUCCESSOR, progress is Progress.HAS_RESULT)
    assert pool.state.claim().progress is Progress.NONE


def test_signal_for_lock_lost_is_no_kill(pool):
    pool.slot.set_loss_policy(LossPolicy.RAISE)
    enforce(pool.state, 8 * S)
    assert pool.explain() is None


def test_task_that_gets_lock_lost_is_logged_although_it_removes_its_fence_at_once(pool, monkeypatch, caplog):
    def handle(slot, signum):
        slot.set_loss_policy(LossPolicy.NONE)
        return True

    monkeypatch.setattr("coord_celery.pool.watchdog.send", handle)
    monkeypatch.setattr("coord_celery.worker.stopped_tasks.task_of_process", lambda _: ("shop.rebuild", "id-1"))
    pool.slot.set_loss_policy(LossPolicy.RAISE)
    pool.state.publish_lease(5, 1)
    ChildMonitor(pool.state, None, pool.stopped, None)._enforce()
    assert caplog.messages == [f"Task shop.rebuild[id-1] gets LockLost, {NOT_RENEWED}"]


def test_later_process_with_the_same_pid_or_slot_is_not_taken_for_the_killed_one(pool):
    enforce(pool.state, 8 * S)
    pool.stopped.record(pool.slot)
    pool.slot.free()
    pool.accepted_s = time.monotonic() + 1
    assert pool.explain() is None
    assert pool.state.claim().kill_cause is StopCause.NONE


@pytest.mark.parametrize("seed", range(30))
def test_coord_is_blamed_once_if_it_has_killed_the_process_and_never_otherwise(pool, seed, caplog, monkeypatch):
    """The watchdog, the child monitor and Celery's pool go on in any order."""
    draw = random.Random(seed)
    is_task_known = draw.random() < 0.5
    monkeypatch.setattr(
        "coord_celery.worker.stopped_tasks.task_of_process", lambda _: ("shop.rebuild", "id-1") if is_task_known else None
    )
    is_killed_by_coord = draw.random() < 0.5
    if is_killed_by_coord:
        enforce(pool.state, 8 * S)
    else:
        os.kill(pool.process.pid, signal.SIGKILL)
    pool.wait_dead()

    texts = []
    watchdog = [lambda: enforce(pool.state, 9 * S), lambda: pool.state.publish_lease(0, 0), lambda: enforce(pool.state, 11 * S)]
    monitor = [lambda: pool.stopped.record(pool.slot), pool.slot.free]
    celery = [pool.process.wait, lambda: texts.append(pool.explain())]
    while actors := [steps for steps in (watchdog, monitor, celery) if steps]:
        draw.choice(actors).pop(0)()

    if is_killed_by_coord:
        assert texts == [f"coord stopped shop.rebuild, {NOT_RENEWED}"]
        assert caplog.messages == [f"coord stopped shop.rebuild[id-1] in pool process {pool.process.pid}, {NOT_RENEWED}"]
    else:
        assert (texts, caplog.messages) == ([None], [])


@pytest.mark.parametrize("cause", REASONS)
def test_operators_get_advice_for_each_cause_that_is_not_about_memory(cause):
    meaning, advice = explain_error(f"WorkerLostError: coord stopped shop.rebuild, because {REASONS[cause]}")
    assert meaning == ": coord stopped that run"
    assert "memory" not in advice
    assert ("coord_session_ttl" in advice) == (cause is StopCause.SESSION_NOT_RENEWED)


# --- real workers ----------------------------------------------------------------------------------------------------------------


def error_of(result):
    until(lambda: result.state == states.FAILURE, "the task has failed", timeout_s=120)
    assert type(result.result) is WorkerLostError
    return str(result.result)


def own_lines(worker, result):
    """Return the errors in the worker's log that name the task's id."""
    return [line for line in worker.log.read_text().splitlines() if "ERROR" in line and result.id in line]


def start_runs(shop, *names):
    """Each call of this task is distinct work, so coord does not repeat it."""
    results = [shop.task("in_turn").delay(name, shop.gate()) for name in names]
    return results, [shop.run_of(result.id).pid for result in results]


def wait_dead(*pids):
    until(lambda: not any(is_running(pid, process_started(pid)) for pid in pids), "the tasks are killed", timeout_s=120)


@pytest.fixture
def own_cluster(start_dev):
    return start_dev("--nodes", "1")


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"coord_events_topic": "/celery/events"}], ids=["without events", "with events"])
def test_outage_is_named_by_the_result_the_log_the_event_and_why(own_cluster, make_shop, monkeypatch, settings):
    shop = make_shop(own_cluster, ttl="15", SHOP_SETTINGS=json.dumps(settings))
    worker = shop.start_worker("-c", "2")
    results, _ = start_runs(shop, "a", "b")
    own_cluster.signal_nodes(signal.SIGSTOP)
    try:
        errors = [error_of(result) for result in results]
    finally:
        own_cluster.signal_nodes(signal.SIGCONT)

    text = f"coord stopped {GUARDED}, {NOT_RENEWED}"
    assert errors == [text] * 2
    for result in results:
        (line,) = own_lines(worker, result)
        assert f"coord stopped {GUARDED}[{result.id}]" in line

    monkeypatch.setattr("coord_celery.watching.monitoring.checks.failures.LATE_S", 0)
    shop.app.coord_link.close()  # its session has expired, too
    found = until(lambda: "has failed 2 times" in (output := invoke(shop.app, "why")[1]) and output, "the failures are stored")
    assert text in found
    assert "memory" not in found
    if settings:
        until(lambda: invoke(shop.app, "tasks", "--state", "failed")[1].count(text) == 2, "the events have the text")


@pytest.mark.more
@pytest.mark.parametrize("start_method", ["fork", slow("spawn")])
def test_watchdog_of_a_frozen_worker_is_blamed_only_for_its_own_kill(make_shop, start_method):
    """The process that `kill -9` has ended is a zombie until the lease ends, and then gets the watchdog's signal, too."""
    shop = make_shop(ttl="24", margin="8", SHOP_START_METHOD=start_method)
    worker = shop.start_worker("-c", "2")
    (ours, theirs), pids = start_runs(shop, "a", "b")
    worker.process.send_signal(signal.SIGSTOP)
    os.kill(pids[1], signal.SIGKILL)
    wait_dead(*pids)
    worker.process.send_signal(signal.SIGCONT)

    reason = "its worker could not renew its session for 16 s (coord_session_ttl is 24 s)"
    assert error_of(ours) == f"coord stopped {GUARDED}, because {reason}"
    assert error_of(theirs).startswith("Worker exited prematurely")
    assert (len(own_lines(worker, ours)), len(own_lines(worker, theirs))) == (1, 0)


@pytest.mark.more
def test_broken_lock_and_ended_session_are_named(make_shop):
    shop = make_shop(ttl="60")
    worker = shop.start_worker("-c", "2")
    (broken, ended), _ = start_runs(shop, "a", "b")
    lock = shop.lock("in_turn", 'name="a"')
    holder = lock.holder()

    lock.break_(holder.token, "it hangs")
    assert error_of(broken) == f"coord stopped {GUARDED}, because its lock was taken away"
    (line,) = own_lines(worker, broken)
    assert "it hangs" in line

    shop.client.end_session(holder.session, force=True)
    assert error_of(ended) == f"coord stopped {GUARDED}, because an operator or the cluster has ended its worker's session"
    assert len(own_lines(worker, ended)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("cause", [StopCause.LOCK_TAKEN, StopCause.WORKFLOW_NOT_RENEWED], ids=lambda cause: cause.name)
def test_plain_step_of_a_workflow_says_why_it_was_stopped(own_cluster, make_shop, cause):
    shop = make_shop(own_cluster)
    worker = shop.start_worker("-c", "2", *STEPS)
    result = singleton_workflow(step(shop, "old", gate=shop.gate()), "nightly", hold=15).delay()
    (line,) = started(shop, "old")
    if cause is StopCause.LOCK_TAKEN:
        lock = shop.client.lock("/nightly")
        lock.break_(lock.holder().token, "it hangs")
    else:
        own_cluster.signal_nodes(signal.SIGSTOP)
    wait_dead(line["pid"])
    own_cluster.signal_nodes(signal.SIGCONT)

    assert error_of(result) == f"coord stopped step, because {REASONS[cause]}"
    (line,) = own_lines(worker, result)
    assert f"step[{result.id}]" in line


@pytest.mark.slow
def test_task_with_reject_on_worker_lost_runs_again_after_coord_has_stopped_it(make_shop):
    shop = make_shop(ttl="60")
    worker, gate = shop.start_worker("-c", "1"), shop.gate()
    result = shop.task("guarded_and_redelivered").delay("k", gate)
    first = shop.run_of(result.id)
    shop.client.end_session(shop.lock("guarded_and_redelivered", 'name="k"').holder().session, force=True)
    wait_dead(first.pid)
    shop.open_gate(gate)
    assert result.get(timeout=120) > first.token
    assert len(own_lines(worker, result)) == 1
