"""A worker without any setting loses its connection to Redis.  `redelivery/test_faults.py` has more tests with real workers."""

import uuid

import pytest
from celery import Celery
from coord_celery.brokers.redis.adapter.faults import keep_usable_when_closed, restore_only_when_open
from kombu import Connection, Exchange, Queue

from tests.coord_celery.conftest import close_shop, open_shop
from tests.support.redis_servers import RedisProcess
from tests.support.waiting import until


def test_closing_a_channel_whose_redis_connection_is_already_closed_does_not_raise(redis_socket):
    """Kombu 5.7 raises AttributeError without our change."""
    app = Celery("kept", broker=f"redis+socket://{redis_socket}", set_as_current=False)
    app.conf.task_default_queue = uuid.uuid4().hex
    app.send_task("task", countdown=600)
    received = []
    with app.connection_for_read() as connection:
        channel = connection.default_channel
        restore_only_when_open(channel)
        app.amqp.TaskConsumer(connection, on_message=received.append).consume()
        connection.drain_events(timeout=60)
        assert received
        channel.connection.client = None
        channel.close()


@pytest.fixture
def server(tmp_path):
    with RedisProcess(tmp_path / "redis") as server:
        yield server


@pytest.mark.parametrize(("exchange", "kind", "binding"), [("", "direct", "q"), ("x", "direct", "q"), ("x", "topic", "*")])
def test_closed_channel_acknowledges_and_requeues_without_scripts(server, exchange, kind, binding):
    server.client.execute_command("ACL", "SETUSER", "default", "-@scripting")
    connection = Connection(server.url, transport_options={"global_keyprefix": "shop:"})
    channel = connection.default_channel
    keep_usable_when_closed(channel)
    Queue("q", Exchange(exchange, kind), binding).declare(channel=channel)
    for body in ("acknowledged", "requeued"):
        connection.Producer().publish(body, exchange=exchange, routing_key="q")
    acknowledged, requeued = channel.basic_get("q"), channel.basic_get("q")
    server.stop()
    connection.collect()
    server.start()

    acknowledged.ack()
    requeued.requeue()
    assert (server.client.llen("shop:q"), server.client.hlen("shop:unacked")) == (1, 0)


@pytest.mark.more
def test_worker_continues_after_a_redis_restart(tmp_path, server, redis_socket, cluster):
    shop = open_shop(tmp_path, server.url, redis_socket, cluster)
    try:
        worker = shop.start_worker("-c", "1")
        shop.task("guarded").apply_async(("kept",), countdown=600)
        until(lambda: "received" in worker.log.read_text(), "the worker keeps the task")
        server.stop()
        server.start()
        assert shop.task("guarded").delay("new").get(timeout=60)
    finally:
        close_shop(shop)
