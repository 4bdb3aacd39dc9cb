"""What happens to the running tasks of real workers, in each pool, when coord does not answer or an operator takes their locks."""

import json
import signal
import time

import pytest
from celery import chord, states
from celery.exceptions import WorkerLostError
from coord_celery import LockLost, singleton_workflow

from tests.coord_celery.command_line import invoke
from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.queued import waiting_at_the_broker
from tests.coord_celery.workflows.step_log import STEPS, log_of, started, step, wait_free
from tests.support.tiers import slow
from tests.support.waiting import until

SHOP = "tests.coord_celery.shop"
NOT_RENEWED = "because its worker could not renew its session for 8 s (coord_session_ttl is 10 s)"


@pytest.fixture
def own_cluster(start_dev):
    return start_dev("--nodes", "1")


def during_outage(cluster, shop, condition):
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        until(condition, "the tasks are stopped", timeout_s=120)
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    shop.app.coord_link.close()  # its session may have expired, too


def starts_of(shop, result):
    return [run for run in shop.runs() if run.task_id == result.id]


@pytest.mark.slow
@on_both_brokers
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet"])
def test_outage_repeats_duplicates_once_and_fails_distinct_work(own_cluster, make_shop, pool):
    shop = make_shop(own_cluster, ttl="10", SHOP_SETTINGS=json.dumps({"coord_events_topic": "/celery/events"}))
    worker, gate = shop.start_worker("-P", pool, "-c", "9", *STEPS), shop.gate()
    names = ("guarded", "guarded_once", "guarded_and_redelivered", "guarded_and_retried")
    repeated = [shop.task(name).delay(name, gate) for name in names]
    member = shop.task("guarded").s("member", gate)
    whole = chord([member], shop.task("add_up").s()).delay()
    repeated.append(whole.parent.results[0])
    distinct = shop.task("in_turn").delay("distinct", gate)
    raising = shop.task("guarded_by_exception").delay("raising", gate)
    plain = step(shop, "plain", gate=gate).delay()
    for result in (*repeated, distinct, raising):
        shop.run_of(result.id)
    started(shop, "plain")

    def are_stopped():
        assert not any(result.failed() for result in repeated)
        return distinct.failed() and raising.failed() and all(result.state == "WAITING" for result in repeated)

    during_outage(own_cluster, shop, are_stopped)
    until(lambda: all(len(starts_of(shop, result)) == 2 for result in repeated), "the repeats start", timeout_s=120)
    shop.open_gate(gate)

    for result in repeated:
        token = result.get(timeout=60)
        first, second = starts_of(shop, result)
        assert (first.end, first.seen < second.start, second.token) == (None, True, token)
    assert len(whole.get(timeout=60)) == 1
    assert {line["retries"] for line in log_of(shop) if "retries" in line} == {0}
    assert (type(distinct.result), str(distinct.result)) == (WorkerLostError, f"coord stopped {SHOP}.in_turn, {NOT_RENEWED}")
    assert type(raising.result) is LockLost
    assert (plain.get(timeout=60), len(log_of(shop, event="start", call="plain"))) == ("plain", 1)
    assert worker.log.read_text().count("is sent again") == len(repeated)

    def have_succeeded():
        listed = invoke(shop.app, "tasks", "--state", "succeeded")[1]
        return all(result.id in listed for result in repeated)

    until(have_succeeded, "the events show the end of the repeats")
    assert "ran more than once" not in invoke(shop.app, "why")[1]


@pytest.mark.parametrize("pool", [pytest.param("solo", marks=pytest.mark.more), slow("prefork")])
def test_frozen_worker_repeats_its_task(make_shop, pool):
    shop = make_shop(ttl="10")
    worker, gate = shop.start_worker("-P", pool, "-c", "1"), shop.gate()
    result = shop.task("guarded").delay("k", gate)
    shop.run_of(result.id)
    worker.process.send_signal(signal.SIGSTOP)
    until(lambda: shop.lock("guarded", 'name="k"').holder() is None, "the session has expired")
    worker.process.send_signal(signal.SIGCONT)
    until(lambda: len(starts_of(shop, result)) == 2, "the repeat starts")
    shop.open_gate(gate)
    assert result.get(timeout=60) == starts_of(shop, result)[1].token


@pytest.mark.slow
@pytest.mark.parametrize("has_ended", [False, True], ids=["the copy runs", "the copy has ended"])
def test_frozen_worker_adds_no_run_to_the_one_that_the_broker_has_redelivered(make_shop, has_ended):
    shop = make_shop(ttl="10")
    frozen, gate = shop.start_worker("-c", "1"), shop.gate()
    result = shop.task("guarded_and_redelivered").delay("k", gate)
    shop.run_of(result.id)
    shop.start_worker("-c", "2")
    frozen.process.send_signal(signal.SIGSTOP)
    until(lambda: len(starts_of(shop, result)) == 2, "the other worker runs the task", timeout_s=120)
    if has_ended:
        shop.open_gate(gate)
        result.get(timeout=60)
    frozen.process.send_signal(signal.SIGCONT)
    if has_ended:
        until(lambda: "succeeded before the worker was lost" in frozen.log.read_text(), "the worker has handled the stop")
    else:
        shop.wait_parked(result)
        shop.open_gate(gate)
    assert result.get(timeout=60) == starts_of(shop, result)[1].token
    until(lambda: not shop.waiting() and not waiting_at_the_broker(shop), "no message is left")
    assert (len(starts_of(shop, result)), shop.app.AsyncResult(result.id).state) == (2, states.SUCCESS)


@pytest.mark.slow
def test_task_that_is_killed_in_a_hook_after_its_body_is_not_repeated(own_cluster, make_shop):
    """It stores no result, so only its pool process knows how far it has got."""
    shop = make_shop(own_cluster, ttl="10")
    worker = shop.start_worker("-c", "1")
    shop.run_of(shop.task("lingering").delay("k", linger=shop.gate()).id, ended=True)
    during_outage(own_cluster, shop, lambda: "Task handler raised error" in worker.log.read_text())
    assert "is sent again" not in worker.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_workflow_goes_on_after_its_stopped_steps_have_run_again(own_cluster, make_shop, pool):
    """coord repeats the singleton step, and Celery's options repeat the two others."""
    shop = make_shop(own_cluster, ttl="10")
    worker, gate = shop.start_worker("-P", pool, "-c", "4", *STEPS), shop.gate()
    names = ("unique_step", "safe_step", "retried_step")
    result = singleton_workflow(chord([step(shop, name, name, gate=gate) for name in names], step(shop, "last")), "nightly").delay()
    for name in names:
        started(shop, name)
    during_outage(own_cluster, shop, lambda: worker.log.read_text().count("ERROR/MainProcess] coord stopped") == len(names))
    for name in names:
        started(shop, name, 2)
    shop.open_gate(gate)
    assert result.get(timeout=60) == "last"
    assert sorted(line["call"] for line in log_of(shop, event="end")) == sorted((*names, "last"))
    wait_free(shop)


@pytest.mark.slow
def test_plain_step_in_a_thread_outlives_the_session_of_its_worker(own_cluster, make_shop):
    shop = make_shop(own_cluster, ttl="10")
    worker, gate = shop.start_worker("-P", "threads", *STEPS), shop.gate()
    result = singleton_workflow(step(shop, "first", gate=gate) | step(shop, "last"), "nightly").delay()
    started(shop, "first")
    during_outage(own_cluster, shop, lambda: "with coord was lost" in worker.log.read_text())
    until(lambda: worker.log.read_text().count("is open") == 2, "the worker has a new session")
    shop.open_gate(gate)
    assert result.get(timeout=60) == "last"
    wait_free(shop)


@pytest.mark.parametrize("pool", [pytest.param("threads", marks=pytest.mark.more), slow("solo"), slow("gevent"), slow("eventlet")])
def test_operator_stops_a_task_or_a_step_for_good(make_shop, pool):
    shop = make_shop(ttl="30")
    shop.start_worker("-P", pool, "-c", "2", *STEPS)

    def assert_fails(result, text):
        until(lambda: result.state == states.FAILURE, "the task has failed")
        assert (type(result.result), str(result.result)) == (WorkerLostError, text)

    lock = shop.lock("guarded", 'name="k"')
    broken = shop.task("guarded").delay("k", shop.gate())
    lock.break_(shop.run_of(broken.id).token, "it hangs")
    freed_ns = time.monotonic_ns()
    assert_fails(broken, f"coord stopped {SHOP}.guarded, because its lock was taken away")
    assert shop.run_of(broken.id).seen < freed_ns

    workflow = singleton_workflow(step(shop, "first", gate=shop.gate()) | step(shop, "last"), "nightly").delay()
    shop.client.lock("/nightly").break_(started(shop, "first")[0]["token"], "it hangs")
    assert_fails(workflow, "coord stopped step, because its lock was taken away")

    ended = shop.task("guarded").delay("k", shop.gate())
    shop.run_of(ended.id)
    shop.client.end_session(lock.holder().session)
    assert_fails(ended, f"coord stopped {SHOP}.guarded, because an operator or the cluster has ended its worker's session")
    assert shop.task("guarded").delay("k").get(timeout=60)
