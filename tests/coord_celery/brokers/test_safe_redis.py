"""Taking a message from Redis and recording it as unacknowledged, in one atomic step."""

import uuid

import kombu
import pytest
import redis
from celery import Celery
from coord_celery.brokers.redis.adapter.fetching import Fetcher, Safety
from coord_celery.messages.copies import HELD_PART

from tests.support.waiting import until


@pytest.fixture
def server(redis_socket):
    with redis.Redis(unix_socket_path=str(redis_socket)) as server:
        yield server


@pytest.fixture
def app(redis_socket):
    app = Celery("taking", broker=f"redis+socket://{redis_socket}", set_as_current=False)
    queues = {uuid.uuid4().hex: {}, uuid.uuid4().hex: {}}
    # Use separate Redis keys, because a visibility timeout of 0 makes every message count as lost.
    options = {"visibility_timeout": 0, "unacked_key": uuid.uuid4().hex, "unacked_index_key": uuid.uuid4().hex}
    options["unacked_mutex_key"] = uuid.uuid4().hex  # the workers of other tests take the default one
    app.conf.update(task_queues=queues, task_default_queue=next(iter(queues)), broker_transport_options=options)
    yield app
    app.close()


@pytest.fixture
def worker(app):
    """A connection that takes tasks as a worker's main process does, and the ids of the tasks that it has got."""
    with app.connection_for_read() as connection:
        received = []
        consumer = app.amqp.TaskConsumer(connection.default_channel, on_message=lambda message: received.append(message))
        Fetcher(connection.default_channel, Safety.ALWAYS, HELD_PART).install()
        consumer.consume()
        yield connection, received


def receive(worker, number):
    connection, received = worker

    def has_received():
        connection.drain_events(timeout=60)
        return len(received) >= number

    until(has_received, "the messages come")
    return [message.headers["id"] for message in received]


def test_messages_come_in_order_from_all_queues_and_with_priorities(app, server, worker):
    first, second = app.conf.task_queues
    worker[0].default_channel.visibility_timeout = 3600  # no message of this test is lost
    sent = [app.send_task("task", queue=first).id for _ in range(5)]
    assert receive(worker, 5) == sent
    for number, (queue, priority) in enumerate([(first, 0), (second, 0), (first, 9), (second, 9)]):
        sent.append(app.send_task("task", queue=queue, priority=priority).id)
        assert receive(worker, 6 + number) == sent, "an idle worker finds it"
    for message in worker[1]:
        message.ack()
    assert not server.exists(app.conf.broker_transport_options["unacked_key"])


def test_message_is_redelivered_if_its_worker_was_killed_before_reading_it(app, server, worker):
    sent = app.send_task("task")
    with app.connection_for_read() as killed:
        consumer = app.amqp.TaskConsumer(killed.default_channel)
        Fetcher(killed.default_channel, Safety.ALWAYS, HELD_PART).install()
        consumer.consume()
        killed.transport.cycle.on_poll_start()  # the worker requests a message
        until(lambda: not server.exists(app.conf.task_default_queue), "Redis has handed it out")
        killed.default_channel.client.connection.disconnect()
    assert receive(worker, 1) == [sent.id]
    assert worker[1][0].headers["redelivered"]


def test_message_is_marked_as_redelivered_if_a_busy_worker_reads_it_late(app, server, worker):
    """Another worker may have received it meanwhile, so its task must check whether it has run."""
    sent = app.send_task("task")
    worker[0].transport.cycle.on_poll_start()  # the worker requests a message
    until(lambda: not server.exists(app.conf.task_default_queue), "Redis has handed it out")
    assert receive(worker, 1) == [sent.id]
    assert worker[1][0].delivery_info["redelivered"]


def test_worker_receives_tasks_after_mingle(app):
    """Celery's "mingle" looks for other workers on the same connection, and stops before Redis answers its last BRPOP."""
    sent = app.send_task("task")
    with app.connection_for_read() as connection:
        mingle = app.control.inspect(timeout=0.1, connection=connection).ping
        until(lambda: [mingle()] and connection.default_channel._in_poll, "a BRPOP is left unanswered")
        received = []
        consumer = app.amqp.TaskConsumer(connection.default_channel, on_message=received.append)
        Fetcher(connection.default_channel, Safety.ALWAYS, HELD_PART).install()
        consumer.consume()
        assert receive((connection, received), 1) == [sent.id]


def test_polling_interval_adds_no_pause(app, monkeypatch):
    """Workers with gevent and eventlet call `drain_events`, which sleeps after each response without a message."""
    pauses, received = [], []
    monkeypatch.setattr("kombu.transport.virtual.base.sleep", pauses.append)
    app.conf.broker_transport_options["polling_interval"] = 3600
    with app.connection_for_read() as connection:
        consumer = app.amqp.TaskConsumer(connection.default_channel, on_message=received.append)
        Fetcher(connection.default_channel, Safety.ALWAYS, HELD_PART).install()
        consumer.consume()
        connection.transport.cycle.on_poll_start()  # the worker requests a message
        assert connection.transport.cycle.poller.poll(60), "Redis responds that it has none"
        sent = app.send_task("task")
        assert receive((connection, received), 1) == [sent.id]
    assert pauses == []


@pytest.mark.parametrize(("interval", "has_epoll"), [(3600, True), (3600, False), (0, True)])
def test_worker_does_not_wait_for_the_polling_interval_after_mingle(app, monkeypatch, interval, has_epoll):
    """The interval is also the timeout of the last BRPOP of "mingle", where 0 means for ever.  macOS has no epoll."""
    if not has_epoll:
        monkeypatch.setattr("kombu.transport.redis.poll", kombu.utils.eventio._poll)
    app.conf.broker_transport_options["polling_interval"] = interval
    sent, received = app.send_task("task"), []
    with app.connection_for_read() as connection:
        app.control.inspect(timeout=0.1, connection=connection).ping()
        assert connection.default_channel._in_poll
        consumer = app.amqp.TaskConsumer(connection.default_channel, on_message=received.append)
        Fetcher(connection.default_channel, Safety.ALWAYS, HELD_PART).install()
        consumer.consume()
        assert receive((connection, received), 1) == [sent.id]
