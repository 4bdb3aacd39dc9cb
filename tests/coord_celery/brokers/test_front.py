"""A task whose turn has come goes to the front of its queue, where the broker has one, and keeps its published priority."""

import json
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery
from coord_celery import init_app, singleton_task
from coord_celery.messages.headers import PARKED_HEADER
from coord_celery.messages.task_message import TaskMessage, top_priority
from coord_celery.waiting.sender import Sender
from coord_celery.waiting.task_dispatcher import TaskDispatcher
from kombu import Queue

from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.queued import lock_of, run, run_next, take
from tests.support.tiers import slow
from tests.support.waiting import until


@pytest.fixture
def sender(redis_socket):
    """Return a function that makes an app on Redis and a sender, whose messages are only an id."""
    senders = []

    def make(**options):
        app, queue = Celery(broker=f"redis+socket://{redis_socket}", set_as_current=False), uuid.uuid4().hex
        app.conf.update(broker_transport_options=options, task_default_queue=queue)
        senders.append(Sender(app))

        def message(id, priority=None):
            place = {"exchange": "", "routing_key": queue, "content_type": "application/json", "priority": priority}
            return TaskMessage(b"[]", {"id": id, PARKED_HEADER: "n ok k"}, place)

        def call(id, priority=None):
            with app.producer_pool.acquire() as producer:
                message(id, priority).publish(app, producer)

        def turn(id, priority=None, expired=False):
            senders[-1].send(message(id, priority), goes_first=not expired)

        def take_all():
            with app.connection_for_read() as connection:
                channel = connection.default_channel
                return [channel.basic_get(queue, no_ack=True).headers["id"] for _ in range(channel._size(queue))]

        return SimpleNamespace(call=call, turn=turn, take=take_all)

    yield make
    for each in senders:
        each.close()


@pytest.mark.parametrize("options", [{}, {"global_keyprefix": "shop:"}, {"priority_steps": list(range(10)), "sep": ":"}])
@pytest.mark.parametrize("priority", [None, 0, 7])
def test_turn_overtakes_the_backlog_in_redis_unless_it_has_expired(sender, options, priority):
    queue = sender(**options)
    for id in ("urgent", "next", "backlog"):
        queue.call(id, None if id == "urgent" else priority)
    queue.turn("turn", priority)
    queue.turn("expired", priority, expired=True)
    first = ["urgent", "next", "turn"] if priority else ["urgent", "turn", "next"]
    assert queue.take() == [*first, "backlog", "expired"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, None),
        ({"task_queue_max_priority": 5}, 5),
        ({"task_queues": [Queue("a"), Queue("b", max_priority=3)]}, 3),
        ({"task_queues": [Queue("a", queue_arguments={"x-max-priority": 10}), Queue("b", max_priority=3)]}, 10),
    ],
)
def test_top_priority_in_rabbitmq_is_the_highest_that_the_app_declares(settings, expected):
    app = Celery(set_as_current=False)
    app.conf.update(settings)
    assert top_priority(app) == expected


@pytest.mark.xdist_group("celery")
@pytest.mark.parametrize(("broker_url", "priority"), [slow("rabbitmq", 4), slow("rabbitmq", 0)], indirect=["broker_url"])
def test_task_and_its_retry_and_child_keep_the_published_priority(broker_url, cluster, priority):
    app = init_app(Celery("app", broker=broker_url, backend="cache+memory://", set_as_current=False))
    app.conf.update(coord_url=url_of_new_namespace(cluster), task_default_queue=uuid.uuid4().hex)
    app.conf.update(task_queue_max_priority=9, task_inherit_parent_priority=True)
    seen = []

    @app.task(name="child", shared=False)
    def child():
        pass

    @singleton_task(app, name="book", shared=False, scope="running", bind=True)
    def book(self):
        seen.extend([self.request.delivery_info["priority"], self.request.properties.get("priority")])
        child.delay()
        raise self.retry(countdown=0)

    def queued():
        with app.connection_for_read() as connection:
            return connection.default_channel.queue_declare(app.conf.task_default_queue, passive=True).message_count

    dispatcher = TaskDispatcher(app, SimpleNamespace(dispatcher_client=app.coord_link.client))
    dispatcher.start()
    try:
        with lock_of(book):
            book.apply_async(priority=priority)
            run_next(book)
            child.apply_async(priority=priority)
        until(lambda: queued() == 2, "the turn is sent")
        with lock_of(book):  # so the task is parked again
            turn = take(book)
            assert turn.headers["task"] == "book"
            run(book, turn)
        until(lambda: queued() == 2, "the turn is sent again")
        turn = take(book)
        assert json.loads(turn.headers["coord_published"])["options"] == {"priority": priority}
        take(book)
        run(book, turn)
        assert seen == [priority, priority]
        assert [take(book).properties.get("priority") for _ in range(2)] == [priority, priority]
    finally:
        dispatcher.stop()
        app.coord_link.close()
