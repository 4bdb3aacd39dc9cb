"""A task that has waited, or that a worker has put back, keeps all the options that its caller gave."""

import contextlib
import json
import pickle
import uuid
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import SimpleNamespace
from unittest.mock import Mock

import amqp
import pytest
from celery import Celery, signature
from celery.app.task import Context
from celery.signals import before_task_publish
from celery.worker.request import Request
from coord_celery import limited_task
from coord_celery.messages.headers import ATTEMPT_HEADER, PARKED_HEADER
from coord_celery.messages.signing import Keyring
from coord_celery.messages.task_message import Changes, TaskMessage, publish_again, receive
from coord_celery.waiting.parking import Location, decode_message, encode_message, parking_path
from coord_celery.waiting.refused import RefusedTasks
from kombu import Exchange, Queue
from kombu.transport import pyamqp
from kombu.transport.native_delayed_delivery import calculate_routing_key

from tests.coord_celery.queued import request_of
from tests.support.waiting import until

FOLLOW = signature("tests.coord_celery.shop.follow", (1,), immutable=True)

#: What a caller can give to `apply_async`, and properties of the message.
OPTIONS = {
    "nothing": {},
    "countdown": {"countdown": 1},
    "eta": {"eta": datetime(2026, 1, 1, tzinfo=UTC)},
    "expires": {"expires": datetime.now(UTC) + timedelta(days=1)},
    "expiration": {"expiration": 3600.001},
    "time_limits": {"time_limit": 600, "soft_time_limit": 500.5},
    "priority": {"priority": 3},
    "delivery_mode": {"delivery_mode": "transient"},
    "pickle": {"serializer": "pickle", "args": ({3, 4},)},
    "yaml": {"serializer": "yaml"},
    "zlib": {"compression": "zlib"},
    "bzip2": {"compression": "bzip2", "serializer": "pickle"},
    "headers": {"headers": {"shop": "Übersee", "nested": {"a": [1, None, 2.5]}}},
    "typed_headers": {"headers": {"price": Decimal("1.10"), "at": datetime(2026, 1, 1, 12, tzinfo=UTC)}},
    "stamps": {"customer": "c1", "stamped_headers": ["customer"]},
    "link": {"link": FOLLOW, "link_error": FOLLOW},
    "chain": {"chain": [FOLLOW]},
    "group": {"group_id": "g", "group_index": 7},
    "ids": {"root_id": "r", "parent_id": "p"},
    "shadow": {"shadow": "another name"},
    "ignore_result": {"ignore_result": True},
    "reprs": {"argsrepr": "(...)", "kwargsrepr": "{...}"},
    "reply_to": {"reply_to": "replies"},
    "large": {"args": ("x" * 100_000,), "compression": "zlib"},
    "retries": {"retries": 2},
    "properties": {"message_id": "m", "app_id": "a", "type": "t", "timestamp": 1_800_000_000},
}

#: The fields of a request that depend on the delivery or on the worker.
OF_DELIVERY = {"headers", "properties", "coord_received"}

every_option = pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)


@pytest.fixture(params=[2, pytest.param(1, marks=pytest.mark.more)], ids="protocol {}".format)
def app(request):
    """Return an app whose messages stay in this process."""
    app = Celery("whole", broker="memory://whole", set_as_current=False, task_protocol=request.param)
    app.conf.update(accept_content=["json", "pickle", "yaml"], task_default_queue="whole")

    @app.task(name="call", shared=False)
    def call(*args): ...

    with app.connection_for_write() as connection:
        connection.default_channel.queue_purge("whole")
    yield app
    app.close()


def take(app):
    """Return the next message, and the request of its task as the pool process sees it."""
    with app.connection_for_read() as connection:
        message = app.amqp.queues["whole"].bind(connection.default_channel).get(no_ack=True, accept=app.conf.accept_content)
    return message, Context(request_of(app.tasks["call"], message))


def facts(message):
    """Return all of a message, without what brokers and coord add.  Without `task_protocol = 1`, it always has the header `eta`."""
    properties = {name: value for name, value in message.properties.items() if name != "delivery_tag"}
    headers = {"eta": message.payload["eta"] if "task" not in message.headers else None}
    headers |= {name: value for name, value in message.headers.items() if not name.startswith("coord_")}
    return message.body, message.content_type, message.content_encoding, headers, properties, message.delivery_info


@every_option
def test_message_rebuilt_from_a_request_equals_the_published_one(app, options):
    app.tasks["call"].apply_async(**options)
    published, request = take(app)
    publish_again(app, TaskMessage.of_run(request, {}))
    assert facts(take(app)[0]) == facts(published)


@every_option
def test_message_is_unchanged_after_five_requeues(app, options):
    """All that changes is its ETA.  The task itself sees the one that its caller gave."""
    app.tasks["call"].apply_async(**options)
    published, request = take(app)
    seen = vars(request).copy()
    for attempt in range(1, 6):
        publish_again(app, TaskMessage.of_run(request, {ATTEMPT_HEADER: attempt}).delayed(app, 5))
        put_back, request = take(app)
        assert datetime.fromisoformat(put_back.headers["eta"]) > datetime.now(UTC)
    assert {name: request.get(name) for name in seen.keys() - OF_DELIVERY} == {
        name: seen[name] for name in seen.keys() - OF_DELIVERY
    }
    publish_again(app, TaskMessage.of_run(request, {}))
    assert facts(take(app)[0]) == facts(published)


@every_option
def test_message_is_unchanged_after_waiting_in_the_cluster(app, options):
    app.tasks["call"].apply_async(**options)
    published, request = take(app)
    place = Location("/waiting", "/lock", "task")
    parked = encode_message(TaskMessage.of_run(request, {PARKED_HEADER: "n1 ok /lock"}), Keyring(), place)
    publish_again(app, decode_message(parked).with_turn(expired=False).as_dispatched())
    called, request = take(app)
    # The message has no broker expiry now: only a worker may drop it, because that lets the next waiting task run.  If it is
    # resent, it gets the expiry again.
    of_broker = {"expiration": published.properties["expiration"]} if published.headers.get("expires") else {}
    assert not of_broker.keys() & called.properties.keys()
    called.properties |= of_broker
    assert facts(called) == facts(published)
    publish_again(app, TaskMessage.of_run(request, {}))
    assert facts(take(app)[0]) == facts(published)


def from_rabbitmq(app, headers, *, exchange, routing_key, **properties):
    """Return the request of a task whose message RabbitMQ has delivered."""
    headers = {"task": "call", "id": "c", "eta": "2026-01-01T00:00:00+00:00", **headers}
    message = amqp.Message("[[], {}, {}]", application_headers=headers, content_type="application/json", **properties)
    message.properties["content_encoding"] = "utf-8"
    message.delivery_info = {"consumer_tag": "1", "delivery_tag": 7, "exchange": exchange, "routing_key": routing_key}
    return Context(request_of(app.tasks["call"], pyamqp.Message(message)))


@pytest.fixture
def quorum_app():
    app = Celery("whole", broker="amqp://127.0.0.1:1", set_as_current=False, task_default_queue="whole")
    app.conf.update(task_default_queue_type="quorum", task_default_exchange_type="topic")

    @app.task(name="call", shared=False)
    def call(*args): ...

    return app


def test_message_from_rabbitmq_is_resent_without_the_fields_that_rabbitmq_added(quorum_app):
    """It arrived through RabbitMQ's delay queues, which remove `expiration`.  It goes to its own queue again."""
    death = {"queue": "celery_delayed_2", "reason": "expired", "count": 1, "original-expiration": "60001"}
    added = {"x-death": [death], "x-first-death-queue": "celery_delayed_2", "x-last-death-reason": "expired", "x-delivery-count": 1}
    delayed = calculate_routing_key(7, "whole")
    request = from_rabbitmq(quorum_app, added | {"mine": 1}, exchange="celery_delayed_delivery", routing_key=delayed, priority=3)
    message = TaskMessage.of_run(request, {})
    assert message.headers == {"task": "call", "id": "c", "eta": "2026-01-01T00:00:00+00:00", "mine": 1}
    assert (message.body, message.options.pop("expiration")) == (b"[[], {}, {}]", pytest.approx(60.001, abs=0.001))
    kind = {"content_type": "application/json", "content_encoding": "utf-8"}
    assert message.options == {"exchange": "celery_delayed_delivery", "routing_key": "whole", "priority": 3, **kind}


@pytest.mark.parametrize(
    ("exchange", "sent_to"),
    [("whole", ("celery_delayed_27", calculate_routing_key(5, "whole"))), ("", ("", "whole")), ("strange", ("strange", "whole"))],
)
def test_delayed_task_uses_rabbitmqs_delay_queues_only_if_it_can_be_routed_back_to_its_queue(quorum_app, exchange, sent_to):
    """Otherwise a worker keeps it.  After the pause, the message is the same as before."""
    request = from_rabbitmq(quorum_app, {}, exchange=exchange, routing_key="whole", expiration="60000")
    message = TaskMessage.of_run(request, {ATTEMPT_HEADER: 1})
    later = message.delayed(quorum_app, 5.9)
    assert (later.options["exchange"], later.options["routing_key"]) == sent_to
    place = {"exchange": "celery_delayed_delivery" if exchange == "whole" else exchange, "routing_key": sent_to[1]}
    if later.options["expiration"]:
        place["expiration"] = "60000"
    request = from_rabbitmq(quorum_app, later.headers, **place)
    assert TaskMessage.of_run(request, {}) == message
    assert request.delivery_info["exchange"] == exchange
    assert request.eta == message.headers["eta"]


def test_invalid_contents_of_the_coord_published_header_are_ignored():
    """A damaged header is ignored."""
    text = Changes({"a": Decimal(1)}, {"retry": True, "declare": [], "expiration": 5.0}).header()
    parked = {PARKED_HEADER: "n ok k"}
    assert Changes.from_headers({**parked, "coord_published": text}) == Changes({"a": Decimal(1)}, {"expiration": 5.0})
    for damaged in ("", "[]", '{"headers": 5}', '{"headers": {"a": {"__type__": "uuid", "__value__": 1}}}', 7):
        assert Changes.from_headers({**parked, "coord_published": damaged}) == Changes()


@pytest.mark.parametrize(("user", "sent"), [("web", {}), ("worker", {"user_id": "worker"})])
def test_worker_sends_no_message_in_the_name_of_another_user(quorum_app, user, sent):
    """RabbitMQ would close its channel."""
    producer = Mock(connection=SimpleNamespace(userid="worker"))
    TaskMessage(b"", {}, {"exchange": "", "user_id": user}).publish(quorum_app, producer)
    options = producer.publish.call_args.kwargs
    assert {name: options[name] for name in options if name == "user_id"} == sent


def test_retry_goes_to_the_queue_of_its_task(quorum_app):
    """Celery itself sends it to the default queue if it has a countdown."""

    @limited_task(quorum_app, name="limited", shared=False, limit=1)
    def limited(): ...

    quorum_app.amqp.queues.add(Queue("slow", Exchange("slow", type="topic"), routing_key="slow"))
    for place in (("slow", "slow"), ("celery_delayed_delivery", calculate_routing_key(7, "slow"))):
        request = Context(delivery_info=dict(zip(("exchange", "routing_key"), place, strict=True)), id="r", args=(), kwargs={})
        assert limited.signature_from_request(request, countdown=1).options["queue"] == "slow"


@pytest.mark.parametrize("app", [2], indirect=True)
def test_message_is_not_sent_to_the_pool_process_twice(app):
    """Only its headers are."""
    app.tasks["call"].apply_async(("x" * 100_000,))
    with app.connection_for_read() as connection:
        message = app.amqp.queues["whole"].bind(connection.default_channel).get(no_ack=True)
    request = Request(message, app=app, task=app.tasks["call"])
    before = len(pickle.dumps((request.request_dict, request.body)))
    receive(request)
    assert len(pickle.dumps((request.request_dict, request.body))) - before < 1_000


class Calls:
    """Calls of a shop's tasks, with each option, and what their runs have reported."""

    def __init__(self, shop, options):
        self._shop = shop
        self._options = options
        #: The headers of each published message, by task id.
        self.sent = {}

    def publish(self, task, way):
        """Publish one call for each option, and return the ids."""
        record_headers = lambda headers, **_: self.sent.update({headers["id"]: headers})  # noqa: E731 - it is connected while it exists
        before_task_publish.connect(record_headers)
        for name, options in self._options.items():
            args = (name, *options.get("args", ()))
            self._shop.task(task).apply_async(**{**options, "args": args, "task_id": f"{way}-{name}"})
        return [f"{way}-{name}" for name in self._options]

    def reports(self, way):
        """Wait until all these tasks have run, each once.  Return their reports, by option."""

        def reports():
            calls = [pickle.loads(file.read_bytes()) for file in self._shop.directory.glob("*.call")]
            return [call for call in calls if call["id"].startswith(f"{way}-")]

        until(lambda: len(reports()) >= len(self._options), f"all tasks of `{way}` run", poll_s=0.1)
        return {call["id"].removeprefix(f"{way}-"): self._strip_per_call_fields(call) for call in reports()}

    def _strip_per_call_fields(self, call):
        """Check and remove what differs between two calls."""
        assert call["seen"].pop("eta") == call["headers"].pop("eta") == self.sent[call["id"]]["eta"]
        if call["seen"]["expires"]:
            assert call["options"].pop("expiration"), "Celery makes it from the time that is left"
        own = call.pop("id")
        values = {**call["seen"], **call["headers"], **call["options"]}
        return {name: value for name, value in values.items() if value != own} | {"body": call["body"]}


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize(
    ("broker_url", "kind"), [("redis", "classic"), ("rabbitmq", "classic"), ("rabbitmq", "quorum")], indirect=["broker_url"]
)
def test_real_workers_see_resent_tasks_as_they_were_published(make_shop, kind):
    """They have waited for their lock or for their rate, were put back five times, or were refused and then run by an operator."""
    queue, exchange = uuid.uuid4().hex, "topic" if kind == "quorum" else "direct"
    slow, shops = f"slow-{queue}", f"shops-{queue}"  # unique names, because tests share the broker
    queues = [(queue, queue, exchange, queue), (slow, slow, exchange, slow), (f"orders-{queue}", shops, "topic", "orders.*")]
    settings = {"accept_content": ["json", "pickle", "yaml"], "task_default_queue": queue, "result_extended": False}
    if kind == "quorum":
        settings |= {"task_default_queue_type": "quorum", "task_default_exchange_type": "topic"}
    short_pauses = json.dumps({"running.finish.REQUEUE_S_MAX": 1})
    shop = make_shop(
        SHOP_SETTINGS=json.dumps(settings), SHOP_QUEUES=json.dumps(queues), SHOP_CONSTANTS=short_pauses, C_FORCE_ROOT="1"
    )
    place = {"exchange": shops, "routing_key": "orders.new", "declare": [Exchange(shops, type="topic")]}
    calls = Calls(shop, OPTIONS | {"queue": {"queue": slow}, "place": place})

    refused = RefusedTasks(shop.app, shop.client)
    with shop.client.lock("/celery/apps/shop/porter"), contextlib.ExitStack() as locks:
        shop.start_worker("-c", "4")
        calls.publish("told_in_turn", "at once")
        published = calls.reports("at once")
        for name in published:
            locks.enter_context(shop.lock("told_in_turn", f'name="{name}"'))
        ids = calls.publish("told_in_turn", "refused")
        until(lambda: shop.waiting() == len(ids), "all wait")
        locks.close()
        with shop.client.parking(parking_path(shop.app)).consume() as pieces:
            for _ in ids:
                refused.add(next(pieces), "a test")
                pieces.worked_off()
        for task in list(refused):
            refused.run(task)
        assert calls.reports("refused") == published

        for name in published:
            locks.enter_context(shop.lock("told_in_turn", f'name="{name}"'))
        ids = calls.publish("told_in_turn", "waited")
        until(lambda: shop.waiting() == len(ids), "all wait")  # before the others, which wait in the same parking lot
        calls.publish("told_at_last", "put back")
        calls.publish("told_at_a_pace", "paced")
    for way in ("waited", "put back", "paced"):
        assert calls.reports(way) == published
