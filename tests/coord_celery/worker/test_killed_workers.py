"""Killed workers.  Afterwards there is one run at a time, no task is stuck, and no process or file is left."""

import os
import shutil
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
from celery import states
from celery.app.trace import trace_task
from coord_celery import LockLost
from coord_celery.adapter.request import DELIVERY
from coord_celery.pool.shared_state import SharedState, process_started
from coord_celery.running import admission, results
from kombu import Message

from tests.coord_celery.conftest import assert_no_overlap
from tests.coord_celery.processes import children_of, is_running, session_of
from tests.coord_celery.queued import request_of, waiting_at_the_broker
from tests.coord_celery.shop import make_app
from tests.support.waiting import until

PUBLISHER = """
import sys
from tests.coord_celery.shop import app
guarded_at_run = app.tasks["tests.coord_celery.shop.guarded_at_run"]
for number in range(int(sys.argv[1])):
    guarded_at_run.delay(f"k{number % 4}")
"""


def publish_from_processes(shop, processes, each):
    command = [sys.executable, "-c", PUBLISHER, str(each)]
    publishers = [subprocess.Popen(command, env=shop.environment) for _ in range(processes)]
    for publisher in publishers:
        assert publisher.wait(180) == 0


def shared_state_of(shop):
    (path,) = shop.directory.glob("coord-celery-*/state")
    return SharedState(path)


@pytest.mark.search
def test_two_hundred_duplicates_never_overlap_whatever_is_killed(make_shop):
    """Four publishers, two workers; a pool process and then a whole worker are killed in the middle of a run."""
    shop = make_shop(ttl="15")
    victim, survivor = shop.start_worker("-c", "3", ready=False), shop.start_worker("-c", "3", ready=False)
    for worker in (victim, survivor):
        worker.wait_ready()
    gate = shop.gate()
    blocked = shop.task("guarded_at_run").delay("k0", gate)
    run = shop.run_of(blocked.id)
    publish_from_processes(shop, 4, 50)

    killed = [(run.pid, time.monotonic_ns())]
    os.kill(run.pid, signal.SIGKILL)

    family = victim.family()

    def victim_is_busy():
        for number in range(4):  # publish more tasks, because the 200 earlier ones may all have run by now
            shop.task("guarded_at_run").delay(f"k{number}")
        return any(open_run(shop, pid) for pid, _ in family)

    until(victim_is_busy, "the victim runs something")
    now = time.monotonic_ns()
    killed += [(pid, now) for pid, _ in family]
    victim.kill()

    def runs_again():
        publish_from_processes(shop, 1, 4)
        return {run.key for run in shop.runs() if run.start > now} == {f'name="k{number}"' for number in range(4)}

    until(runs_again, "every key is free again")
    until(lambda: all(shop.lock("guarded_at_run", f'name="k{number}"').holder() is None for number in range(4)), "all is released")
    survivor.stop()
    assert_no_overlap(shop.runs(), killed=killed)
    assert len(shop.runs()) >= 8


def open_run(shop, pid):
    return [run for run in shop.runs() if run.pid == pid and run.end is None]


@pytest.mark.smoke
def test_killed_worker_frees_its_locks_within_the_ttl_and_leaves_nothing_behind(make_shop):
    """No process and no directory is left, and the lock is free when the session expires."""
    shop = make_shop(ttl="15")
    worker = shop.start_worker("-c", "2")
    result = shop.task("guarded").delay("k", shop.gate())
    run = shop.run_of(result.id)
    assert list(shop.directory.glob("coord-celery-*"))
    holder = shop.lock("guarded", 'name="k"').holder()
    (session,) = shop.client.list_sessions(limit=1, after=holder.session - 1).rows
    assert (session.session, session.ttl_ms) == (holder.session, 15_000)
    worker.kill()
    grant = shop.lock("guarded", 'name="k"').acquire(timeout=60)
    assert grant.token > run.token
    assert not list(shop.directory.glob("coord-celery-*"))


@pytest.mark.more
def test_worker_continues_if_its_temporary_files_are_deleted(shop):
    """Many machines delete old files in /tmp.  The worker still acknowledges tasks, and watches pool processes that start later."""
    shop.start_worker("-c", "1")
    shared_state = shared_state_of(shop)
    first = shop.task("guarded").delay("first", shop.gate())
    killed = shop.run_of(first.id).pid
    shutil.rmtree(shared_state.path.parent)
    os.kill(killed, signal.SIGKILL)
    for number in range(6):  # publish more tasks than the worker prefetches
        shop.run_of(shop.task("guarded").delay(f"k{number}").id, ended=True)
    until(lambda: not waiting_at_the_broker(shop), "all tasks are acknowledged")
    last = shop.task("guarded").delay("last", shop.gate())
    assert shop.run_of(last.id).pid in {slot.pid for slot in shared_state.occupied()}


@pytest.mark.more
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGQUIT])
def test_worker_that_is_shut_down_closes_its_session(shop, signum):
    """A warm shutdown waits for the running task, a cold one stops it.  Either way the lock is free when the worker exits."""
    worker = shop.start_worker("-c", "2")
    gate = shop.gate()
    result = shop.task("guarded").delay("k", gate)
    run = shop.run_of(result.id)
    family = worker.family()
    worker.process.send_signal(signum)
    shop.open_gate(gate)
    worker.process.wait(60)
    assert shop.lock("guarded", 'name="k"').try_lock().token > run.token
    assert not any(is_running(*member) for member in family)
    assert not list(shop.directory.glob("coord-celery-*"))


@pytest.mark.more
def test_child_of_a_stopped_worker_is_dead_before_its_lock_is_granted_again(make_shop):
    """SIGSTOP of the main process past the TTL: it can neither renew nor stop tasks; the watchdog does."""
    shop = make_shop(ttl="30", margin="10")
    worker = shop.start_worker("-c", "2")
    result = shop.task("guarded").delay("k", shop.gate())
    run = shop.run_of(result.id)
    started = process_started(run.pid)
    worker.process.send_signal(signal.SIGSTOP)
    grant = shop.lock("guarded", 'name="k"').acquire(timeout=60)
    assert not is_running(run.pid, started)
    assert grant.token > run.token


@pytest.mark.slow
def test_worker_that_was_stopped_for_too_long_works_again(make_shop):
    """After SIGCONT it opens a new session, which its pool then uses."""
    shop = make_shop(ttl="15")
    worker = shop.start_worker("-c", "1")
    first = shop.task("guarded").delay("k", shop.gate())
    run = shop.run_of(first.id)
    worker.process.send_signal(signal.SIGSTOP)
    held = shop.lock("guarded", 'name="k"')
    held.acquire(timeout=60)
    worker.process.send_signal(signal.SIGCONT)
    held.release()
    second = shop.app.send_task("tests.coord_celery.shop.guarded", ("k",))
    assert second.get(timeout=60) > run.token


@pytest.mark.slow
def test_task_with_on_lost_raise_gets_lock_lost(make_shop):
    """The task is not killed, but gets `LockLost` before any other task can have the lock."""
    shop = make_shop(ttl="15")
    worker = shop.start_worker("-c", "1")
    result = shop.task("guarded_by_exception").delay("k", shop.gate())
    run = shop.run_of(result.id)
    worker.process.send_signal(signal.SIGSTOP)
    shop.lock("guarded_by_exception", 'name="k"').acquire(timeout=60)
    worker.process.send_signal(signal.SIGCONT)
    until(lambda: result.state == states.FAILURE, "the task has failed")
    assert type(result.result).__name__ == "LockLost"
    assert is_running(run.pid, process_started(run.pid))


@pytest.mark.search
def test_child_killed_between_its_acquire_and_the_response_leaves_nothing_held(start_dev, make_shop):
    """The leader cannot commit the acquire in its log.  The child dies, and then the lock is granted to the dead child."""
    cluster = start_dev("--nodes", "3")
    shop = make_shop(cluster)
    worker = shop.start_worker("-c", "1")
    until(lambda: kill_with_acquire_in_the_log(shop, cluster), "the acquire of a dead child is committed", timeout_s=240)
    again = lambda: shop.app.send_task("tests.coord_celery.shop.guarded", ("k",)).get(timeout=60)  # noqa: E731
    assert until(again, "the lock is free again")
    assert worker.process.poll() is None


def kill_with_acquire_in_the_log(shop, cluster):
    """Kill the child at that moment; return whether the leader remained the leader, and so committed the acquire."""
    gate = shop.gate()
    assert shop.task("guarded").delay(str(gate)).get(timeout=60)  # after this task, the child has joined the worker's session
    slot = until(
        lambda: [slot for slot in shared_state_of(shop).occupied() if is_running(slot.pid, slot.started)], "there is a child"
    )[0]
    before = until(lambda: shop.client.status().leader, "there is a leader")
    cluster.signal_nodes(signal.SIGSTOP, but=before.node)
    try:
        shop.app.send_task("tests.coord_celery.shop.guarded", ("k", gate))  # `send_task` does not check for duplicates
        until(lambda: has_more_or_has_resigned(shop, before), "the leader has the acquire in its log")
        os.kill(slot.pid, signal.SIGKILL)
        until(lambda: not is_running(slot.pid, slot.started), "the child is dead")
    finally:
        cluster.signal_nodes(signal.SIGCONT)
        shop.open_gate(gate)
    after = until(lambda: shop.client.status().leader, "there is a leader")
    return (after.node, after.term) == (before.node, before.term)


def has_more_or_has_resigned(shop, before):
    """Query the only node that is not stopped."""
    statuses = [node.status for node in shop.client.status(timeout=0.05).nodes if node.status is not None]
    return any(status.role != "leader" or status.last_index > before.last_index for status in statuses)


@pytest.mark.more
def test_task_is_put_back_while_the_cluster_is_down_and_runs_when_it_is_back(make_shop, cluster):
    """It never runs without its lock, is never lost, and uses up no retry."""
    shop = make_shop(url=f"{cluster.url}?timeout=500ms")
    shop.start_worker("-c", "1")
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        result = shop.app.send_task("tests.coord_celery.shop.guarded", ("k",))
        until(lambda: result.state == "WAITING", "the task is put back")
        assert result.info["reason"]
        assert shop.runs() == []
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    assert result.get(timeout=60)
    assert len(shop.runs()) == 1


@pytest.mark.slow
def test_task_whose_process_is_stopped_while_it_requests_its_lock_runs_later(make_shop, cluster):
    """The cluster does not answer, and the lease ends before the process has given up."""
    shop = make_shop(url=f"{cluster.url}?timeout=30s", ttl="6")
    worker, gate = shop.start_worker("-c", "2"), shop.gate()
    for name in ("first", "second"):  # run two tasks, so that both pool processes connect to the cluster
        shop.run_of(shop.task("guarded").delay(name, gate).id)
    shop.open_gate(gate)
    until(lambda: not any(shop.lock("guarded", f'name="{name}"').holder() for name in ("first", "second")), "the locks are free")
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        # The task "replaced" has `acks_late`, but not `reject_on_worker_lost`.
        results = [shop.app.send_task(f"tests.coord_celery.shop.{task}", ("k",)) for task in ("guarded", "replaced")]
        until(lambda: worker.log.read_text().count("goes back to the broker") >= 2, "the tasks are put back")
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    for result in results:
        assert result.get(timeout=60)
    assert len(shop.runs()) == 4


@pytest.mark.slow
def test_waiting_task_is_not_redelivered_after_its_worker_is_killed(shop, cluster):
    """Redis would redeliver it after the visibility timeout, when the cluster has forgotten that the task has run."""
    worker = shop.start_worker("-c", "1")
    shop.task("in_turn").delay("warm").get(timeout=60)  # this task makes the pool process connect to the cluster
    with shop.lock("in_turn", 'name="k"'):
        cluster.signal_nodes(signal.SIGSTOP)
        try:
            sent = shop.app.send_task("tests.coord_celery.shop.in_turn", ("k",))
            until(lambda: sent.id in taken_by_a_process(shop), "the process asks for the lock")
            worker.process.send_signal(signal.SIGSTOP)
        finally:
            cluster.signal_nodes(signal.SIGCONT)
        until(shop.waiting, "the task waits in the cluster")
        worker.kill()
        shop.end_sessions(worker)
        assert waiting_at_the_broker(shop) == {sent.id}
        shop.start_worker("-c", "1")
    assert sent.get(timeout=60)
    until(lambda: not waiting_at_the_broker(shop), "both messages are acknowledged")


@pytest.mark.more
def test_lock_is_released_although_the_soft_time_limit_expires_during_the_release(make_shop, cluster):
    """The limit applies until the task has completely ended.  Its exception must not leave the lock with a living process."""
    # The release must time out long before the lease ends, which would also free the lock.
    shop = make_shop(url=f"{cluster.url}?timeout=20s", ttl="120")
    worker = shop.start_worker("-c", "1")
    gate = shop.gate()
    result = shop.task("in_turn_acknowledged_late").delay("k", gate)
    run = shop.run_of(result.id)
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        shop.open_gate(gate)
        until(lambda: "succeeded in" in worker.log.read_text(), "the task has ended, but for its lock")
        os.kill(run.pid, signal.SIGUSR1)  # Celery signals a soft time limit in this way
        until(lambda: "SoftTimeLimitExceeded" in worker.log.read_text(), "the limit strikes")
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    until(lambda: shop.lock("in_turn_acknowledged_late", 'name="k"').holder() is None, "the lock is given back")
    assert is_running(run.pid, process_started(run.pid))
    assert "was lost" not in worker.log.read_text()


@pytest.mark.more
def test_task_is_not_lost_if_its_worker_is_killed_while_it_requests_its_lock(shop, cluster):
    """With or without `acks_late`: its body has not started.  Started tasks are lost with the worker, as in Celery."""
    worker = shop.start_worker("-c", "2")
    begun = shop.task("guarded").delay("begun", shop.gate())
    shop.run_of(begun.id)
    until(lambda: begun.id not in waiting_at_the_broker(shop), "what has begun is acknowledged")
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        asking = shop.app.send_task("tests.coord_celery.shop.guarded", ("asking",))
        until(lambda: asking.id in taken_by_a_process(shop), "a process has taken the task")
        worker.kill()
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    assert waiting_at_the_broker(shop) == {asking.id}


@pytest.mark.parametrize(("task", "delivery"), [("guarded", "held"), ("guarded_and_redelivered", None)])
@pytest.mark.more
def test_task_that_cannot_be_parked_or_resent_goes_back_to_the_broker(task, delivery):
    """Neither the cluster nor the broker can be reached, so only the original message is left."""
    app = make_app({"SHOP_BROKER": "redis://127.0.0.1:1"})
    task = app.tasks[f"tests.coord_celery.shop.{task}"]
    kind = {"content_type": "application/json", "content_encoding": "utf-8"}
    place = {"exchange": "", "routing_key": "shop"}
    message = Message('[["k"], {}, {}]', headers={"task": task.name, "id": "stranded"}, delivery_info=place, **kind)
    request = request_of(task, message) | {DELIVERY: delivery}
    app.coord_link.become_main_process(None)  # as a worker with the threads pool
    outcome = trace_task(task, "stranded", ("k",), {}, request, app=app).info
    app.coord_link.close()
    assert (outcome.state, outcome.retval.requeue) == (states.REJECTED, True)


def test_joining_task_fails_with_lock_lost_if_the_running_task_lost_its_lock(monkeypatch):
    """It does not go back to the broker, as it would if it could not reach the cluster itself."""
    app = make_app({"SHOP_BROKER": "memory://", "SHOP_RESULTS": "cache+memory://"})
    task = app.tasks["tests.coord_celery.shop.guarded"]
    joined = SimpleNamespace(state=states.FAILURE, result=LockLost("k", None, "the lease is about to end"))
    monkeypatch.setattr(type(task), "AsyncResult", lambda *_: joined)
    monkeypatch.setattr(admission.joining, "check", lambda run: results.result_of(run, "joined"))
    outcome = trace_task(task, "joining", ("k",), {}, {"id": "joining", "delivery_info": {}}, app=app).info
    assert (outcome.state, type(outcome.retval)) == (states.FAILURE, LockLost)


def taken_by_a_process(shop):
    """Return the ids of the tasks that run, as Celery sees it."""
    replies = shop.app.control.inspect(timeout=0.5).active() or {}
    return {task["id"] for tasks in replies.values() for task in tasks}


@pytest.mark.more
def test_worker_that_cannot_reach_the_cluster_kills_tasks_that_hold_a_lock(start_dev, make_shop):
    """It does so before the lease ends, so no other task can have the lock at the same time."""
    cluster = start_dev("--nodes", "1")
    shop = make_shop(cluster, ttl="30", margin="10")
    shop.start_worker("-c", "1")
    run = shop.run_of(shop.task("guarded").delay("k", shop.gate()).id)
    started = process_started(run.pid)
    silent_ns = time.monotonic_ns()
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        until(lambda: not is_running(run.pid, started), "the process is killed", poll_s=0.1)
        assert shop.run_of(run.task_id).seen - silent_ns < 30e9
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    assert shop.lock("guarded", 'name="k"').acquire(timeout=60).token > run.token


@pytest.mark.slow
def test_task_with_on_lost_ignore_continues_without_its_lock(make_shop):
    """With on_lost="ignore" the task is not stopped; `check` raises an error."""
    shop = make_shop(ttl="15")
    worker = shop.start_worker("-c", "1")
    gate = shop.gate()
    result = shop.task("guarded_regardless").delay("k", gate)
    run = shop.run_of(result.id)
    worker.process.send_signal(signal.SIGSTOP)
    shop.lock("guarded_regardless", 'name="k"').acquire(timeout=60)
    shop.open_gate(gate)
    assert shop.run_of(result.id, ended=True).token == run.token
    worker.process.send_signal(signal.SIGCONT)
    until(lambda: result.state == states.FAILURE, "the task has failed")
    assert type(result.result).__name__ == "LockLost"


@pytest.mark.more
def test_watchdog_that_dies_is_replaced(shop):
    worker = shop.start_worker("-c", "1")
    (watchdog,) = until(lambda: watchdogs_of(worker), "there is a watchdog")
    os.kill(watchdog, signal.SIGKILL)
    until(lambda: [pid for pid in watchdogs_of(worker) if pid != watchdog], "there is another watchdog")


def watchdogs_of(worker):
    """Return the watchdogs of a worker: only they have their own terminal session."""
    return [pid for pid in children_of(worker.pid) if session_of(pid) == pid]


@pytest.mark.more
@pytest.mark.parametrize("pool", ["solo", "threads", "spawn"])
def test_tasks_of_one_key_do_not_overlap_in_solo_thread_and_spawn_pools(shop, pool):
    options = {"solo": ["-P", "solo"], "threads": ["-P", "threads", "-c", "3"], "spawn": ["-c", "2"]}[pool]
    if pool == "spawn":
        shop.environment["SHOP_START_METHOD"] = "spawn"
    shop.start_worker(*options)
    in_turn = shop.task("in_turn")
    results = [in_turn.delay(f"k{number % 2}") for number in range(8)]
    tokens = [result.get(timeout=60) for result in results]
    assert len(set(tokens)) == 8
    assert_no_overlap(shop.runs())
    assert {run.key for run in shop.runs()} == {'name="k0"', 'name="k1"'}
    until(lambda: shop.lock("in_turn", 'name="k0"').holder() is None, "the lock is given back")
    until(lambda: not waiting_at_the_broker(shop), "all is acknowledged")
