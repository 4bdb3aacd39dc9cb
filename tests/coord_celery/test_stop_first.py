"""An operator takes away what a real worker or beat holds: the work learns of it, and stops before the next holder starts."""

import os
import signal

import pytest
from celery import group
from coord_celery import singleton_workflow
from coord_celery.cluster.paths import lock_path, permits_path

from tests import stop_first
from tests.coord_celery.beat.beat_processes import Beats
from tests.coord_celery.workflows.step_log import STEPS, assert_calls_do_not_overlap, log_of, started, step, wait_free
from tests.stop_first import BREAK, KILL
from tests.support.tiers import more, slow
from tests.support.waiting import until

HOUR_S = 3600
WAYS = stop_first.WAYS["lock"]


def take_away(shop, way, path, token, session):
    """Return when the next holder can start."""
    if way == KILL:
        shop.client.end_session(session)
    elif way == BREAK:
        shop.client.lock(path).break_(token, "it hangs")
    else:
        shop.client.election(path).transfer(epoch=token)


def take_workflow_lock(shop, way):
    holder = shop.client.lock("/nightly").holder()
    take_away(shop, way, "/nightly", holder.token, holder.session)


def check_task(make_shop, background, row):
    # After the end of its session, the locks of a killed pool process are free only when the lease has ended.
    shop = make_shop(ttl="20" if row.way == KILL else "60")
    name = "in_turn" if row.resource == "lock" else "limited"
    (shop.directory / "limit-k").write_text("1")
    shop.start_worker("-c", "2")
    task = shop.task(name)
    first = shop.run_of(task.delay("k", shop.gate()).id)
    second = task.delay("k")
    shop.wait_parked(second)
    if row.resource == "lock":
        handle = shop.client.lock(lock_path(task.name, first.key))
        session = handle.holder().session
    else:
        handle = shop.client.semaphore(permits_path(task.name, first.key), 1)
        session = handle.holders()[0].session
    take_away(shop, row.way, handle.path, first.token, session)
    after = shop.run_of(second.id, ended=True)
    until(lambda: not os.path.exists(f"/proc/{first.pid}"), "the first task is killed")
    assert shop.run_of(first.task_id).seen < after.start


def check_workflow(make_shop, background, row):
    """Two steps run.  Only their own release frees the lock within an hour."""
    shop = make_shop(ttl=str(HOUR_S))
    shop.start_worker("-c", "3", *STEPS)
    never = shop.gate()
    steps = [step(shop, "old", gate=never), step(shop, "old", "single_step", gate=never)]
    singleton_workflow(group(steps), "nightly", hold=HOUR_S).delay()
    pids = [line["pid"] for line in started(shop, "old", 2)]
    second = singleton_workflow(step(shop, "next"), "nightly").delay()
    shop.wait_parked(second)
    taken = background(take_workflow_lock, shop, row.way)
    assert second.get(timeout=90) == "next"
    taken.result(60)
    assert not any(os.path.exists(f"/proc/{pid}") for pid in pids)
    assert_calls_do_not_overlap(shop)


def check_beat(make_shop, background, row):
    """The leader is paused, so it cannot report that it has stopped."""
    beats = Beats(make_shop(ttl="30" if row.way == KILL else str(HOUR_S)), 1)
    election = beats.election()
    try:
        first = beats.start()
        beats.wait_published(1)
        second = beats.start()
        beats.wait_for_candidates(2)
        leader = election.leader()
        first.send_signal(signal.SIGSTOP)
        taken = background(take_away, beats.shop, row.way, election.path, leader.epoch, leader.session)
        until(lambda: not election.is_leader(leader.epoch), "the cluster has the operator's command")
        assert beats.leader() != second.pid
        first.send_signal(signal.SIGCONT)
        until(lambda: beats.leader() == second.pid, "the other beat leads")
        taken.result(60)
        beats.wait_for_candidates(2)
        beats.wait_published(2)
        beats.assert_complete()
    finally:
        for process in beats.processes:
            process.kill()
            process.wait()


CHECKS = {"singleton task": check_task, "limited task": check_task, "workflow": check_workflow, "beat": check_beat}


@pytest.mark.parametrize(
    "row", [more(row) if (row.holder, row.way) == ("workflow", KILL) else slow(row) for row in stop_first.rows("celery")], ids=str
)
def test_work_has_stopped_before_the_next_holder_starts(make_shop, background, row):
    CHECKS[row.holder](make_shop, background, row)


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("runs", [False, True], ids=["idle", "running"])
def test_workflow_with_a_step_that_is_not_due_loses_its_lock_after_one_ttl(make_shop, way, runs):
    shop = make_shop(ttl="10")
    shop.start_worker("-c", "2", *STEPS)
    first = step(shop, "first", gate=shop.gate()) if runs else step(shop, "first")
    singleton_workflow(group(first, step(shop, "late").set(countdown=HOUR_S)), "nightly", hold=HOUR_S).delay()
    started(shop, "first")
    second = singleton_workflow(step(shop, "next"), "nightly").delay()
    shop.wait_parked(second)
    take_workflow_lock(shop, way)
    assert second.get(timeout=90) == "next"


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "way"), [("threads", BREAK), ("gevent", KILL)])
def test_next_call_waits_for_a_step_that_cleans_up_in_a_thread(make_shop, background, pool, way):
    """The step is stopped, and then cleans up for longer than its neighbour needs to end."""
    shop = make_shop(ttl=str(HOUR_S))
    shop.start_worker("-c", "3", "-P", pool, *STEPS)
    gates = shop.gate(), shop.gate()
    steps = [step(shop, f"old {number}", "cleaning_step", gate=gate) for number, gate in enumerate(gates)]
    singleton_workflow(group(steps), "nightly", hold=HOUR_S).delay()
    task_id = started(shop, "old 0")[0]["task_id"]
    started(shop, "old 1")
    second = singleton_workflow(step(shop, "next"), "nightly").delay()
    shop.wait_parked(second)
    taken = background(take_workflow_lock, shop, way)
    shop.open_gate(gates[0])
    until(shop.app.AsyncResult(task_id).failed, "the first step has stopped")
    cleaned = len(log_of(shop, event="alive", call="old 1"))
    until(lambda: len(log_of(shop, event="alive", call="old 1")) > cleaned + 20, "the second step cleans up")
    shop.open_gate(gates[1])
    assert second.get(timeout=90) == "next"
    taken.result(60)
    wait_free(shop)
    assert_calls_do_not_overlap(shop)


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "name"), [("threads", "guarded_regardless"), ("solo", "guarded_regardless")])
def test_end_of_a_workers_session_waits_for_a_task_that_is_not_stopped(make_shop, background, pool, name):
    shop = make_shop()
    worker = shop.start_worker("-c", "2", "-P", pool)
    gate = shop.gate()
    first = shop.run_of(shop.task(name).delay("k", gate).id)
    lock = shop.lock(name, first.key)
    taken = background(shop.client.end_session, lock.holder().session)
    until(lambda: worker.log.read_text().count("is open") == 2, "the worker has a new session")
    assert lock.acquire(1) is None
    shop.open_gate(gate)
    assert lock.acquire(30)
    taken.result(60)
