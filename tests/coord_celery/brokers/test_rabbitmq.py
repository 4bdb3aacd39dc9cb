"""Behaviour specific to RabbitMQ: unacknowledged messages, immediate redelivery, consumer timeouts and rejected messages.

Tests for both RabbitMQ and Redis are in the other files, marked `on_both_brokers`.  They run with RabbitMQ only nightly.
"""

import json
import random

import pytest

from tests.coord_celery.conftest import assert_no_overlap
from tests.coord_celery.publishing.new_task import until_new
from tests.support.waiting import until

pytestmark = [
    pytest.mark.xdist_group("celery"),
    pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True),
]


@pytest.fixture
def wait(name):
    """Publish a task while its key is taken; return its result when it is parked."""

    def wait(shop, task_name, **options):
        result = shop.task(task_name).apply_async((name,), **options)
        shop.wait_parked(result)
        return result

    return wait


@pytest.mark.more
def test_duplicate_of_a_running_task_is_not_sent(busy_shop, name):
    gate, guarded = busy_shop.gate(), busy_shop.task("guarded")
    first = guarded.delay(name, gate)
    busy_shop.run_of(first.id)
    assert guarded.delay(name).id == first.id
    busy_shop.open_gate(gate)
    assert first.get(timeout=60) < until_new(guarded, first.id, name).get(timeout=60)


@pytest.mark.more
def test_broker_holds_no_message_of_a_parked_task(make_shop, rabbitmq, name, wait):
    """The message is neither in the queue nor unacknowledged, so more tasks can wait than workers prefetch.

    The test uses its own queue, because other tests leave tasks behind that are delivered again after a delay.
    """
    shop = make_shop()
    shop.start_worker("-c", "2")
    with shop.lock("in_turn", f'name="{name}"'):
        results = [wait(shop, "in_turn") for _ in range(20)]
        empty = f"{shop.app.conf.task_default_queue}\t0"
        until(lambda: empty in rabbitmq.control("list_queues", "name", "messages").splitlines(), "no message is left")
    tokens = [result.get(timeout=60) for result in results]
    assert tokens == sorted(tokens)


@pytest.mark.slow
def test_task_that_the_broker_refuses_is_sent_again_until_it_is_accepted(busy_shop, rabbitmq, name, wait):
    """Its queue is full when the dispatcher sends it.  Without confirmations it would be lost without an error."""
    (worker,) = busy_shop.workers
    with busy_shop.lock("in_turn", f'name="{name}"'):
        result = wait(busy_shop, "in_turn")
        full = json.dumps({"max-length": 0, "overflow": "reject-publish"})
        rabbitmq.control("set_policy", "--apply-to", "queues", "full", busy_shop.app.conf.task_default_queue, full)
    try:
        until(lambda: f"{result.id} has waited and cannot be sent" in worker.log.read_text(), "it is refused")
    finally:
        rabbitmq.control("clear_policy", "full")
    assert result.get(timeout=60)


@pytest.mark.more
def test_task_of_a_killed_worker_runs_again_as_soon_as_its_lock_is_free(make_shop):
    """The broker delivers it at once, while the dead worker's session still has the lock: it waits."""
    shop = make_shop()
    victim = shop.start_worker("-c", "1")
    gate = shop.gate()
    first = shop.task("in_turn_acknowledged_late").delay("k", gate)
    run = shop.run_of(first.id)
    shop.start_worker("-c", "1")
    victim.kill()
    shop.wait_parked(first)
    shop.end_sessions(victim)
    shop.open_gate(gate)
    assert first.get(timeout=60) > run.token
    assert_no_overlap(shop.runs(), killed=[(run.pid, run.seen)])


QUORUM_SETTINGS = {
    "task_default_queue_type": "quorum",
    "task_default_exchange_type": "topic",
    "broker_transport_options": {"confirm_publish": True},
}


@pytest.mark.slow
def test_call_that_is_revoked_in_a_delay_queue_stays_revoked(make_shop):
    """No worker has its message meanwhile, and none gets the command."""
    shop = make_shop(SHOP_SETTINGS=json.dumps(QUORUM_SETTINGS))
    shop.start_worker("-c", "1")
    task_id = shop.environment["SHOP_QUEUE"]
    shop.app.control.revoke(task_id, destination=["nobody"])
    result = shop.task("guarded").apply_async(("k",), countdown=2, task_id=task_id)
    until(result.ready, "the call ends")
    assert (result.state, shop.runs()) == ("REVOKED", [])


@pytest.mark.more
def test_delayed_task_returns_to_its_quorum_queue(make_shop):
    """RabbitMQ keeps the task in its delay queues, from which it arrives with another exchange and routing key."""
    shop = make_shop(SHOP_SETTINGS=json.dumps(QUORUM_SETTINGS))
    shop.start_worker("-c", "2")
    gate = shop.gate()
    first = shop.task("in_turn").delay("k", gate)
    shop.run_of(first.id)
    large = shop.task("in_turn").delay("k", None, random.Random(0).randbytes(300_000).hex())
    until(lambda: large.state == "WAITING" and "reason" in large.info, "it is too large to be parked, and put back")
    shop.open_gate(gate)
    assert first.get(timeout=60) < large.get(timeout=60)

    gate = shop.gate()
    retried = shop.task("retried").delay("k", 1, 2, gate=gate)
    shop.run_of(retried.id)
    with shop.lock_after(shop.lock("retried", 'name="k"'), gate):
        shop.wait_parked(retried)  # its countdown is over
    assert retried.get(timeout=60)


@pytest.mark.slow
def test_task_that_exceeds_rabbitmqs_consumer_timeout_runs_only_once(make_shop, rabbitmq):
    """RabbitMQ closes the channel of a worker that does not acknowledge in time, and redelivers the running task."""
    allow = lambda ms: rabbitmq.control("eval", f"application:set_env(rabbit, consumer_timeout, {ms}).")  # noqa: E731
    allow(1000)
    try:
        shop = make_shop()
        for worker in [shop.start_worker("-c", "1", ready=False) for _ in range(2)]:
            worker.wait_ready()
        gate = shop.gate()
        first = shop.task("in_turn_acknowledged_late").delay("k", gate)
        until(shop.waiting, "it is delivered again, and waits")
        shop.open_gate(gate)
        assert first.get(timeout=60)
        until(lambda: not shop.waiting(), "nothing waits any more")
    finally:
        allow(30 * 60_000)
    assert [run.task_id for run in shop.runs()] == [first.id]
