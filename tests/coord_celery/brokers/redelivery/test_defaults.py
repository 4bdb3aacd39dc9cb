"""Real workers without `coord_redeliver_after`: the lease covers guarded tasks and steps, and leaves plain tasks to Celery."""

import json
import os
import signal
from contextlib import contextmanager

import pytest
from celery import Celery, chain
from coord_celery import singleton_workflow
from coord_celery.brokers import connections

from tests.coord_celery.brokers.redelivery.conftest import POOLS, logged, names, send, wait_for
from tests.support.waiting import until

GUARDED = ["singleton", "limited", "limited_late", "rated", "until_start"]
PLAIN = ["early", "late"]


@pytest.fixture
def make_default_shop(make_shop):
    return lambda **settings: make_shop(coord_redeliver_after=None, ttl="15", **settings)


def hold_each_kind(shop, broker):
    """Let the shop's only worker keep a message of each kind for a few seconds."""
    workflow = chain(shop.app.signature("early", ("step",), immutable=True, countdown=8), app=shop.app)
    singleton_workflow(workflow, "nightly").delay().forget()
    until(lambda: logged(shop, "Task early["), "the worker has the step")
    for task in GUARDED + PLAIN:
        shop.app.send_task(task, (task,), countdown=8, ignore_result=True)
    until(lambda: broker.client.hlen("unacked") == len(GUARDED + PLAIN) + 1, "the worker has all messages")
    broker.wait_leased(len(GUARDED) + 1)


def unacknowledged(broker):
    return sorted(json.loads(text)[0]["headers"]["task"] for text in broker.client.hvals("unacked"))


@contextmanager
def frozen(worker):
    pids = [worker.pid, *(pid for pid, _ in worker.family())]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("queues", ["", ",another"])
def test_guarded_tasks_and_steps_of_a_killed_worker_come_back_and_plain_ones_wait(make_default_shop, broker, queues):
    shop = make_default_shop()
    killed = shop.start_worker("-c", "1", "-Q", shop.app.conf.task_default_queue + queues)
    hold_each_kind(shop, broker)
    killed.kill()
    shop.start_worker("-c", "1")
    wait_for(shop, "end", *GUARDED, "step")
    until(lambda: unacknowledged(broker) == PLAIN, "only the plain tasks wait for their visibility timeout")


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS)
def test_frozen_worker_that_comes_back_runs_nothing_twice(make_default_shop, broker, pool):
    shop = make_default_shop()
    worker = shop.start_worker("-P", pool, "-c", "2")
    hold_each_kind(shop, broker)
    with frozen(worker):
        assert names(shop, "start") == []
        shop.start_worker("-c", "1")
        wait_for(shop, "end", *GUARDED, "step")
        assert not set(PLAIN) & set(names(shop, "start"))
    wait_for(shop, "end", *PLAIN)
    broker.wait_empty()
    until(lambda: shop.waiting() == 0, "no copy waits")
    assert sorted(names(shop, "start")) == sorted([*GUARDED, *PLAIN, "step"])


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS)
def test_task_without_acks_late_leaves_the_lease_when_it_starts(make_default_shop, broker, pool):
    """The pool `solo` acknowledges it only after its body.  If the worker froze meanwhile, the copy would run, too."""
    shop = make_default_shop()
    shop.start_worker("-P", pool, "-c", "2")
    send(shop, "limited", "running", shop.gate())
    wait_for(shop, "start", "running")
    broker.wait_leased(0)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("pool", ["threads", "solo", "gevent"])
@pytest.mark.parametrize("is_step", [False, True])
def test_task_without_acks_late_leaves_the_lease_before_it_keeps_the_gil(make_default_shop, broker, pool, is_step):
    """These pools leave the acknowledgement to the worker's loop, which cannot run then."""
    shop = make_default_shop()
    shop.start_worker("-P", pool, "-c", "2")
    gate = shop.gate()
    if is_step:
        step = shop.app.signature("holding_gil", ("running", gate), immutable=True, countdown=1)
        singleton_workflow(chain(step, app=shop.app), "nightly").delay().forget()
    else:
        send(shop, "limited_holding_gil", "running", gate)
    try:
        wait_for(shop, "start", "running")
        broker.wait_leased(0)
    finally:
        shop.open_gate(gate)


@pytest.mark.slow
def test_worker_leaves_the_messages_of_another_app_to_that_apps_workers(make_default_shop, broker):
    shop = make_default_shop(transport={"priority_steps": list(range(10)), "sep": ":"})
    killed = shop.start_worker("-c", "1")
    send(shop, "late", "busy", shop.gate())
    send(shop, "singleton", "prefetched", priority=5)
    broker.wait_leased(1)
    other = make_default_shop()
    other.start_worker("-c", "1")
    killed.kill()
    shop.start_worker("-c", "1")
    wait_for(shop, "end", "prefetched")
    assert not logged(other, "came back")


def test_connection_of_the_plugin_has_one_socket_and_can_still_consume(broker):
    app = Celery(broker=broker.url, set_as_current=False)
    with connections.opened(connections.for_writing(app)) as connection, connection.SimpleQueue("q") as queue:
        queue.put("text")
        until(lambda: len(broker.client.client_list()) == 2, "only the test's own client is connected besides")
        assert queue.get(timeout=60).payload == "text"
