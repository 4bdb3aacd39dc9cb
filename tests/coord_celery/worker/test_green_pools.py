"""Workers whose tasks are greenlets of one process: `--pool gevent` and `--pool eventlet`."""

import json
import signal
from pathlib import Path

import pytest
from celery import states
from celery.exceptions import TaskRevokedError, TimeLimitExceeded
from coord_celery import LockLost
from coord_celery.cluster.paths import app_path

from tests.coord_celery.conftest import assert_no_overlap, close_shop, open_shop
from tests.coord_celery.events.handler_processes import handler_environment, processed_events
from tests.coord_celery.publishing.new_task import until_new
from tests.coord_celery.queued import waiting_at_the_broker
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.more

KINDS = ["gevent-redis", "eventlet-redis", slow("eventlet-rabbitmq"), slow("gevent-rabbitmq")]


@pytest.fixture(scope="module", params=KINDS)
def shop(request, tmp_path_factory, redis_socket, cluster):
    """One worker for all tests of this file.  It publishes events, too, and handles them."""
    pool, broker = request.param.split("-")
    url = f"redis+socket://{redis_socket}" if broker == "redis" else request.getfixturevalue("rabbitmq").url
    events = {"coord_events_topic": "/celery/events", "coord_events_durability": "sync", "coord_events_in_worker": True}
    settings = json.dumps({**events, "include": ["tests.coord_celery.listeners"]})
    directory = tmp_path_factory.mktemp(pool)
    shop = open_shop(directory, url, redis_socket, cluster, ttl="15", SHOP_SETTINGS=settings, **handler_environment(directory))
    worker = shop.start_worker("-P", pool, "-c", "10")
    yield shop
    close_shop(shop)
    assert "Exception ignored" not in worker.log.read_text(), "no thread has failed"


@pytest.mark.parametrize("task_name", ["in_turn", "in_turn_acknowledged_late"])
def test_tasks_of_a_key_run_one_at_a_time_and_in_order(shop, name, task_name):
    """The others wait in the cluster, and another key runs meanwhile."""
    gate, task = shop.gate(), shop.task(task_name)
    first = task.delay(name, gate)
    shop.run_of(first.id)
    others = []
    for _ in range(3):
        others.append(task.delay(name))
        shop.wait_parked(others[-1])
    assert task.delay(f"{name}-other").get(timeout=60)
    shop.open_gate(gate)
    tokens = [result.get(timeout=60) for result in (first, *others)]
    assert tokens == sorted(set(tokens))
    assert_no_overlap(shop.runs_of(name))
    until(lambda: shop.lock(task_name, f'name="{name}"').holder() is None, "the lock is released")
    if shop.app.conf.broker_url.startswith("redis"):
        until(lambda: not waiting_at_the_broker(shop), "all messages are acknowledged")
    ids = {first.id, *(other.id for other in others)}
    until(lambda: ids <= {task_id for task_id, _ in processed_events(shop, "billing")}, "the handler of their events is called")
    until(lambda: ids <= {task_id for task_id, _ in processed_events(shop, "async")}, "the async handler is called, too")


def test_task_can_run_an_event_loop(shop):
    """This works because the plugin runs no event loop in the thread of the greenlets."""
    assert shop.task("count_on_a_loop").delay(3).get(timeout=60) == 3


def test_task_that_is_revoked_before_it_runs_frees_its_reservation(shop, name):
    """A thread of the operating system does that, and needs the session of the greenlets."""
    shop.revoke(f"revoked-{name}")
    first = shop.task("guarded").apply_async((name,), task_id=f"revoked-{name}")
    with pytest.raises(TaskRevokedError):
        first.get(timeout=60)
    assert until_new(shop.task("guarded"), first.id, name).get(timeout=60)


def test_revoked_task_frees_its_lock(shop, name):
    first = shop.task("guarded").delay(name, shop.gate())
    shop.run_of(first.id)
    first.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        first.get(timeout=60)
    until(lambda: shop.lock("guarded", f'name="{name}"').holder() is None, "the lock is released")


def test_time_limit_frees_the_lock(shop, name):
    if shop.workers[0].options[1] == "eventlet":
        pytest.skip("this pool of Celery ignores time limits")
    first = shop.task("guarded_with_limit").delay(name, shop.gate())
    with pytest.raises(TimeLimitExceeded):
        first.get(timeout=60)
    until(lambda: shop.lock("guarded_with_limit", f'name="{name}"').holder() is None, "the lock is released")


def test_broken_lock_raises_lock_lost_only_in_the_task_that_held_it(shop, name):
    gate = shop.gate()
    result, other = (shop.task("guarded_by_exception").delay(each, gate) for each in (name, f"{name}-other"))
    shop.run_of(other.id)
    shop.lock("guarded_by_exception", f'name="{name}"').break_(shop.run_of(result.id).token, "it hangs", force=True)
    with pytest.raises(LockLost, match="an operator has broken it"):
        result.get(timeout=60)
    shop.open_gate(gate)
    other.get(timeout=60)


@pytest.mark.slow
def test_lost_lock_is_raised_in_the_task_with_on_lost_raise(shop, name, cluster):
    """It is raised in no other task, although all are greenlets of one thread.  The worker's session has not expired yet."""
    gate = shop.gate()
    others = [shop.task(task_name).delay(name, gate) for task_name in ("guarded", "guarded_regardless")]
    result = shop.task("guarded_by_exception").delay(name, gate)
    for started in (*others, result):
        shop.run_of(started.id)
    cluster.signal_nodes(signal.SIGSTOP)
    try:
        until(lambda: result.state == states.FAILURE, "the task has failed")
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    assert isinstance(result.result, LockLost)
    assert result.result.key == f'name="{name}"'
    shop.open_gate(gate)
    for other in others:
        shop.run_of(other.id, ended=True)


def test_worker_that_is_shut_down_closes_its_session(shop, name):
    """This must be the last test that uses this worker."""
    gate = shop.gate()
    running = shop.task("guarded").delay(name, gate)
    token = shop.run_of(running.id).token
    (worker,) = shop.workers
    worker.process.send_signal(signal.SIGTERM)
    shop.open_gate(gate)
    assert worker.process.wait(90) == 0
    assert running.get(timeout=60)
    assert shop.lock("guarded", f'name="{name}"').try_lock().token > token


@pytest.mark.parametrize("pool", ["gevent", slow("eventlet")])
def test_task_that_computes_does_not_hold_up_the_waiting_tasks_of_other_workers(make_shop, pool):
    """The first worker sends waiting tasks to the broker, until it is blocked.  It keeps its session."""
    shop = make_shop(ttl="600")  # the other worker must not have to wait for the end of a lease
    gate, dispatcher = shop.gate(), shop.client.lock(app_path("shop", "porter"))
    blocked = shop.start_worker("-P", pool, "-c", "10", "--prefetch-multiplier", "1")
    holding = shop.task("guarded").delay("held", gate)
    shop.run_of(holding.id)
    assert until(dispatcher.holder, "it is the dispatcher").owner.pid == blocked.pid
    computing = shop.task("compute").delay(gate)
    until(Path(f"{gate}-reached").exists, "it computes")
    other = shop.start_worker("-c", "2")
    until(lambda: (holder := dispatcher.holder()) and holder.owner.pid == other.pid, "the other worker takes over")
    assert shop.lock("guarded", 'name="held"').holder().owner.label == holding.id
    shop.open_gate(gate)
    computing.get(timeout=60)
    holding.get(timeout=60)
    # The worker's greenlets write what its other threads log, so this line comes after the task.
    until(lambda: "has kept the other greenlets" in blocked.log.read_text(), "the log says why")
