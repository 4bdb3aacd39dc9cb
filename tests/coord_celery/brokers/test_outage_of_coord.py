"""Calls that go back to the broker stop no plain task, and run when coord is back."""

import json
import signal
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import group
from coord_celery import singleton_task, singleton_workflow
from coord_celery.adapter import delayed_messages
from coord_celery.brokers import connections
from coord_celery.messages.headers import ATTEMPT_HEADER, OUTAGE_HEADER
from coord_celery.pool import contact
from coord_celery.pool.contact import Contact
from coord_celery.running import admission
from coord_celery.watching.reports.queue_lengths import QueueLengths
from coord_celery.worker.delayed_calls import DelayedCalls
from kombu import Queue

from coord_core import errors
from tests.coord_celery.queued import run_next
from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.xdist_group("celery")

#: A call that sits out its pause fails the test.
LONG_PAUSES = json.dumps({"running.finish.REQUEUE_IN_OUTAGE_S_MIN": 3600, "running.finish.REQUEUE_S_MAX": 3600})
QUORUM = {"task_default_queue_type": "quorum", "task_create_missing_queue_type": "quorum"}
TOPIC = {"task_default_exchange_type": "topic", "task_create_missing_queue_exchange_type": "topic"}
QUEUES = {"classic": {}, "quorum": QUORUM, "quorum with delays": QUORUM | TOPIC}


@pytest.mark.parametrize(
    ("broker_url", "queues", "pool"),
    [
        more("rabbitmq", "quorum", "prefork"),
        slow("rabbitmq", "quorum with delays", "prefork"),
        *(slow("rabbitmq", "classic", pool) for pool in ("prefork", "threads", "gevent", "eventlet", "solo")),
        *(slow("redis", "classic", pool) for pool in ("prefork", "threads", "gevent")),
    ],
    indirect=["broker_url"],
)
def test_plain_task_runs_beside_requeued_calls_and_they_run_after_the_outage(start_dev, make_shop, queues, pool):
    nodes = start_dev("--nodes", "1")
    shop = make_shop(cluster=nodes, SHOP_SETTINGS=json.dumps(QUEUES[queues]), SHOP_CONSTANTS=LONG_PAUSES)
    queue = f"{shop.app.conf.task_default_queue}-late"
    starter = shop.start_worker("-P", "solo")
    steps = group(shop.task("follow").si(number).set(queue=queue) for number in range(30))
    singleton_workflow(steps, "steps", hold=3600).delay()
    with connections.opened(connections.for_reading(shop.app)) as connection:
        until(lambda: not QueueLengths(connection).is_empty(queue), "the steps are published")
    starter.stop()
    for number in range(30):
        for name in ("limited", "guarded"):
            shop.task(name).apply_async((f"k{number}",), queue=queue)

    nodes.signal_nodes(signal.SIGSTOP)
    worker = shop.start_worker("-c", "2", "-P", pool, "-Q", queue, ready=False)
    until(lambda: worker.log.read_text().count("goes back to the broker") >= 90, "all calls have gone back")
    assert shop.task("follow").apply_async(("plain",), queue=queue).get(TIMEOUT_S) == ["followed", "plain"]
    assert not shop.runs()

    nodes.signal_nodes(signal.SIGCONT)
    until(lambda: worker.log.read_text().count("succeeded") == 91, "all calls have run")
    assert len(shop.runs()) == 60


@pytest.mark.parametrize("pool", [more("prefork"), slow("threads"), slow("gevent")])
def test_worker_that_shuts_down_in_an_outage_gives_its_messages_back_without_waiting(start_dev, make_shop, redis_client, pool):
    """Docker kills a worker after 10 s, and Redis would then keep its plain tasks for an hour."""
    nodes = start_dev("--nodes", "1")
    shop = make_shop(cluster=nodes, url=f"{nodes.url}?timeout=3600s")
    worker = shop.start_worker("-c", "1", "-P", pool)
    later = shop.task("follow").apply_async(("plain",), countdown=3600)
    until(lambda: later.id in worker.log.read_text(), "the worker has the task")
    nodes.signal_nodes(signal.SIGKILL)
    until(lambda: "is suspended" in worker.log.read_text(), "the worker knows of the outage")
    worker.process.terminate()
    until(lambda: redis_client.llen(shop.app.conf.task_default_queue) == 1, "the task is back")
    worker.process.wait(TIMEOUT_S)
    shop.workers.clear()  # no cluster is left that could end its session


@pytest.mark.parametrize("acks_late", [False, True])
def test_run_that_ends_in_an_outage_frees_its_process_and_releases_its_lock_later(app, cluster, monkeypatch, acks_late):
    @singleton_task(app, name="sync", shared=False, acks_late=acks_late)
    def sync():
        cluster.signal_nodes(signal.SIGSTOP)
        app.coord_link.contact().record(is_lost=True)
        monkeypatch.setattr(contact, "clock_ns", lambda: 2**62)

    app.conf.coord_url = f"{app.conf.coord_url.partition('?')[0]}?timeout=3600s"
    sync.delay()
    try:
        run_next(sync)
    finally:
        cluster.signal_nodes(signal.SIGCONT)
    until(lambda: sync.coord_status() is None, "the lock is released")


def test_wait_counts_from_the_start_of_the_outage(monkeypatch):
    monkeypatch.setattr(contact, "clock_ns", Mock(side_effect=[1, 1 + 3600 * 10**9]))
    worker = Contact()
    worker.record(is_lost=True)
    worker.record(is_lost=True)
    with pytest.raises(errors.Unavailable):
        worker.wait(3600)
    worker.record(is_lost=False)
    worker.wait(0)


@pytest.mark.parametrize(
    ("options", "expected_s"),
    [({}, 3), ({"scope": "running"}, 60), ({"on_unavailable": ("raise", "fail")}, 60)],
)
def test_message_waits_for_the_timeout_of_the_url_only_if_a_requeue_would_cost_it(app, declare, monkeypatch, options, expected_s):
    task = declare(**options)
    monkeypatch.setattr(Contact, "wait", wait := Mock())
    run = SimpleNamespace(task=task, options=task.coord_options, is_inline=False, has_started=False, spares_caller=False)
    with admission.short_waits(run):
        app.coord_link.client()
    app.coord_link.client()
    wait.assert_called_once_with(expected_s)


@pytest.fixture
def consumer(app):
    """A consumer of RabbitMQ 4 with one queue."""
    consumer = Mock(app=app, qos_global=False, initial_prefetch_count=4, call_soon=lambda act: act())
    consumer.connection.transport.driver_name = "py-amqp"
    consumer.qos.max_prefetch = None
    consumer.task_consumer.queues = [Queue("tasks")]
    consumer.task_consumer._active_tags = {"tasks": "first"}
    return consumer


def request_with(headers):
    request = Mock()
    request.eta.timestamp.return_value = time.time() + 3600
    request.message.headers = {"eta": "later", **headers}
    request.message.delivery_info = {"consumer_tag": "first"}
    return request


def test_only_the_pause_of_an_outage_ends_early(app, consumer):
    """The retry of a plain step inherits the header, and has another ETA."""
    requests = [request_with(headers) for headers in ({OUTAGE_HEADER: "later"}, {OUTAGE_HEADER: "earlier"}, {ATTEMPT_HEADER: 1})]
    calls = DelayedCalls(consumer)
    for request in requests:
        calls.on_received(request)
    for is_lost, starts in (True, [0, 0, 0]), (False, [1, 0, 0]), (False, [1, 0, 0]):
        app.coord_link.contact().record(is_lost=is_lost)
        calls._on_timer()
        assert [request._eta_timer_entry.entry.call_count for request in requests] == starts


def test_busy_worker_fetches_more_only_when_it_has_room(consumer, monkeypatch):
    reserved = set(range(4))
    monkeypatch.setattr(delayed_messages.worker_state, "reserved_requests", reserved)
    cancel = consumer.task_consumer.channel.basic_cancel
    calls = DelayedCalls(consumer)
    calls.on_received(request_with({ATTEMPT_HEADER: 1}))
    cancel.assert_not_called()
    reserved.pop()
    calls._on_timer()
    cancel.assert_called_once_with("first")


def test_single_active_consumer_is_not_replaced(consumer):
    consumer.task_consumer.queues = [Queue("tasks", queue_arguments={"x-single-active-consumer": True})]
    DelayedCalls(consumer).on_received(request_with({ATTEMPT_HEADER: 1}))
    consumer.task_consumer.channel.basic_cancel.assert_not_called()
