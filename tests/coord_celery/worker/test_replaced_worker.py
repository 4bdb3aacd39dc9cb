"""A new worker gets the messages of the one that it replaces.  It runs no call that was replaced or revoked, and loses no other."""

import signal

import pytest
from celery import chord, states
from coord_celery import singleton_workflow

from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.queued import pending_of
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.more


def start_busy_worker(shop):
    """Start a worker that prefetches messages and starts none.  Return a function that gives it a warm shutdown."""
    worker, gate = shop.start_worker("-c", "1", "--prefetch-multiplier", "20"), shop.gate()
    shop.run_of(shop.task("guarded").delay("busy", gate).id)

    def shut_down():
        worker.process.terminate()
        until(lambda: "Warm shutdown" in worker.log.read_text(), "it takes no more tasks")
        shop.open_gate(gate)
        worker.process.wait(60)

    return worker, shut_down


def wait_received(worker, *task_ids):
    until(lambda: all(f"[{each}] received" in worker.log.read_text() for each in task_ids), "the worker has the messages")


def task_ids_of_runs(shop, name):
    return [run.task_id for run in shop.runs_of(name)]


@on_both_brokers
def test_prefetched_call_does_not_run_after_the_call_that_has_replaced_it(shop):
    worker, shut_down = start_busy_worker(shop)
    older = []
    for countdown in (1, None):
        older.append(shop.task("newest").apply_async(("price",), countdown=countdown))
        wait_received(worker, older[-1].id)

    queue = shop.environment["SHOP_QUEUE"]
    shop.start_worker("-c", "1", "-Q", f"{queue},{queue}-new")
    new = shop.task("newest").apply_async(("price",), queue=f"{queue}-new")
    new.get(timeout=60)
    shut_down()
    assert [each.get(timeout=60) for each in older] == [None, None]
    assert task_ids_of_runs(shop, "price") == [new.id]


@pytest.mark.slow
@pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)
def test_newest_call_runs_again_after_it_has_waited_for_the_lock_of_its_killed_worker(shop):
    """RabbitMQ redelivers the message at once, while the dead worker's session still has the lock."""
    worker, gate = shop.start_worker("-c", "1"), shop.gate()
    result = shop.task("newest").delay("price", gate)
    shop.run_of(result.id)
    worker.kill()
    shop.open_gate(gate)
    shop.start_worker("-c", "1")
    shop.wait_parked(result)
    shop.end_sessions(worker)
    result.get(timeout=60)
    assert task_ids_of_runs(shop, "price") == [result.id] * 2


@pytest.mark.slow
@on_both_brokers
def test_interrupted_call_does_not_run_after_the_newer_one_that_has_started_in_a_cold_shutdown(shop):
    """The lock is released before the message returns to the broker."""
    worker, gate = shop.start_worker("-c", "1", "--prefetch-multiplier", "1"), shop.gate()
    old = shop.task("newest").delay("price", gate)
    shop.run_of(old.id)
    shop.start_worker("-c", "2")
    new = shop.task("newest").delay("price", gate)
    until(lambda: pending_of(shop.app) == ["locked"], "it waits")
    worker.process.send_signal(signal.SIGQUIT)
    worker.process.wait(60)
    shop.run_of(new.id)
    until(lambda: old.state == states.SUCCESS, "the older call is dropped")
    shop.open_gate(gate)
    new.get(timeout=60)
    assert task_ids_of_runs(shop, "price") == [old.id, new.id]


@on_both_brokers
@pytest.mark.parametrize("pool", ["prefork", slow("threads"), slow("solo"), slow("gevent")])
def test_revoked_calls_end_as_revoked_on_the_next_worker(shop, pool):
    worker, shut_down = start_busy_worker(shop)
    revoked = [shop.task(name).delay("order") for name in ("guarded", "newest", "in_turn", "limited")]
    total = chord([shop.task("in_turn").si("order")], shop.task("add_up").s()).delay()
    revoked.extend(total.parent.results)
    wait_received(worker, *(each.id for each in revoked))

    # No worker gets this command, so that only the new one can store REVOKED.
    shop.app.control.revoke([each.id for each in revoked], destination=["nobody"])
    wanted = shop.task("guarded").delay("order")
    shut_down()
    shop.start_worker("-c", "1", "-P", pool)
    until(lambda: all(each.ready() for each in (*revoked, total, wanted)), "all calls end")
    assert task_ids_of_runs(shop, "order") == [wanted.id]
    assert ({each.state for each in revoked}, total.state) == ({states.REVOKED}, states.FAILURE)


@on_both_brokers
def test_calls_that_have_waited_end_as_revoked_at_their_first_delivery_to_the_next_worker(shop):
    """The call whose turn has come is in a queue that only the next worker reads."""
    queue = f"{shop.environment['SHOP_QUEUE']}-next"
    worker, gate = shop.start_worker("-c", "2", "-Q", f"{shop.environment['SHOP_QUEUE']},{queue}"), shop.gate()
    holder = shop.task("in_turn").delay("order", gate)
    shop.run_of(holder.id)
    waiting = shop.task("in_turn").apply_async(("order",), queue=queue)
    shop.wait_parked(waiting)
    until(lambda: shop.app.control.cancel_consumer(queue, destination=[f"{worker.name}@localhost"], reply=True), "it is cancelled")
    shop.open_gate(gate)
    holder.get(timeout=60)
    scheduled = shop.task("guarded").apply_async(("order",), countdown=1, queue=queue)

    worker.stop()
    shop.app.control.revoke([waiting.id, scheduled.id])
    shop.start_worker("-c", "1", "-Q", queue)
    until(lambda: waiting.ready() and scheduled.ready(), "both calls end")
    assert (waiting.state, scheduled.state, task_ids_of_runs(shop, "order")) == (states.REVOKED, states.REVOKED, [holder.id])
    until(lambda: not shop.waiting(), "the turn is given up")


def test_revoked_step_ends_its_workflow_on_the_next_worker(shop):
    worker, shut_down = start_busy_worker(shop)
    queue = shop.environment["SHOP_QUEUE"]
    shop.start_worker("-c", "1", "-Q", f"{queue}-starter")
    steps = shop.task("guarded").si("order").set(task_id=f"{queue}-step") | shop.task("in_turn").si("order")
    result = singleton_workflow(steps, "nightly").apply_async(queue=f"{queue}-starter")
    wait_received(worker, f"{queue}-step")

    shop.app.control.revoke(f"{queue}-step", destination=["nobody"])
    shut_down()
    shop.start_worker("-c", "1")
    until(lambda: result.ready() and shop.client.lock("/nightly").holder() is None, "the workflow ends")
    assert (result.state, task_ids_of_runs(shop, "order")) == (states.REVOKED, [])
