"""RabbitMQ confirms guarded calls by default, over the app's own connection, and with a bounded wait."""

import uuid
from contextlib import closing

import pytest
from amqp import Channel
from celery import Celery, group
from coord_celery import init_app, limited_task, singleton_task, singleton_workflow
from coord_celery.brokers.rabbitmq.adapter import publishing as rabbitmq_publishing
from coord_celery.brokers.rabbitmq.adapter.publishing import Confirmation
from coord_celery.brokers.rabbitmq.support import confirmation_of
from coord_celery.cluster.link import AppLink
from coord_celery.messages.stamps import WORKFLOW_STAMP, with_stamps
from kombu import Queue
from kombu.exceptions import OperationalError

from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.relay import Relay
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("celery")


def body(key):
    pass


@pytest.fixture
def relay(rabbitmq):
    with closing(Relay(rabbitmq.url)) as relay:
        yield relay


@pytest.fixture
def app(relay, cluster, monkeypatch):
    monkeypatch.setattr(rabbitmq_publishing, "TIMEOUT_S", 60)
    app = init_app(Celery("shop", broker=relay.url, backend="cache+memory://", set_as_current=False))
    app.conf.update(coord_url=url_of_new_namespace(cluster), task_default_queue=uuid.uuid4().hex)
    app.task(name="plain", shared=False)(body)
    singleton_task(app, name="sync", shared=False)(body)
    limited_task(app, name="export", limit=2, shared=False)(body)
    yield app
    app.coord_link.close()


@pytest.fixture
def confirmed(monkeypatch):
    """The task names of the messages that RabbitMQ has confirmed; None for other messages."""
    names = []
    publish = Channel.basic_publish_confirm

    def record(channel, message, **options):
        publish(channel, message, **options)
        names.append(message.headers.get("task"))

    monkeypatch.setattr(Channel, "basic_publish_confirm", record)
    return names


def take_all(app):
    """Empty the queue, and return the arguments of its messages."""
    with app.connection() as connection:
        messages = iter(lambda: connection.default_channel.basic_get(app.conf.task_default_queue, no_ack=True), None)
        return [message.headers["argsrepr"].strip("[](),'") for message in messages]


def test_task_is_known_as_guarded_before_its_app_is_finalized():
    app = init_app(Celery("shop", set_as_current=False))
    singleton_task(app, name="declared", shared=False)(body)
    assert confirmation_of(app, "declared", {}) is Confirmation.REQUIRED
    assert confirmation_of(app, "unknown", {}) is Confirmation.NONE
    assert not app.finalized


@pytest.mark.more
def test_only_guarded_calls_and_steps_are_confirmed_and_all_share_one_connection(app, relay, confirmed):
    app.conf.task_send_sent_event = True
    plain, sync, export = (app.tasks[name] for name in ("plain", "sync", "export"))
    plain.delay(1)
    app.send_task("unknown")
    assert confirmed == []

    sync.delay(1)
    sync.delay_many([(2,), (3,)])
    sync.apply_async((4,), retries=1)
    app.send_task("sync", (5,))
    group(plain.s(1), export.s(1)).delay()
    singleton_workflow(plain.s(1), "nightly").delay()
    plain.delay(2)
    assert confirmed == [*["sync"] * 5, "export", "coord.workflow"]
    assert relay.connections == 1
    step = app.amqp.as_task_v2("id", "plain", **with_stamps({}, {WORKFLOW_STAMP: "run"}))
    assert confirmation_of(app, "plain", step.headers) is Confirmation.REQUIRED


@pytest.mark.more
@pytest.mark.parametrize(("option", "expected"), [(True, ["plain", "sync"]), (False, [])])
def test_confirm_publish_of_the_app_wins(app, confirmed, option, expected):
    app.conf.broker_transport_options = {"confirm_publish": option}
    for name in ("plain", "sync"):
        app.tasks[name].delay(1)
    assert confirmed == expected


@pytest.mark.more
@pytest.mark.parametrize("fault", ["closed", "silent"])
def test_call_is_not_lost_with_its_connection(app, relay, fault):
    sync = app.tasks["sync"]
    sync.delay("first")
    relay.drop_connections(fault)
    if fault == "silent":
        with pytest.raises(OperationalError, match="has not confirmed"):
            sync.apply_async(("second",), confirm_timeout=0.1)
    sync.delay("second")
    assert take_all(app) == ["first", "second"]


@pytest.mark.more
def test_call_that_a_full_queue_refuses_raises_and_frees_its_key(app):
    arguments = {"x-max-length": 1, "x-overflow": "reject-publish"}
    app.conf.task_queues = [Queue(app.conf.task_default_queue, queue_arguments=arguments)]
    sync = app.tasks["sync"]
    sync.delay("first")
    with pytest.raises(OperationalError):
        sync.delay("second")
    assert take_all(app) == ["first"]
    sync.delay("second")
    assert take_all(app) == ["second"]


@pytest.mark.more
def test_alarm_makes_calls_raise_and_loses_no_plain_task_or_later_call(app, relay, rabbitmq):
    plain, sync = app.tasks["plain"], app.tasks["sync"]
    sync.delay("before")
    rabbitmq.raise_alarm()
    try:
        plain.delay("plain")
        with pytest.raises(OperationalError, match="may still deliver it"):
            group(sync.s("late").set(confirm_timeout=3)).delay()  # the group has the producer, and would close its connection
        with pytest.raises(OperationalError):
            sync.apply_async(("late",), confirm_timeout=3)
        connections = relay.connections
        for _ in range(3):
            with pytest.raises(OperationalError, match="was not sent"):
                sync.apply_async(("unsent",), confirm_timeout=0.01)
        assert relay.connections == connections
    finally:
        rabbitmq.clear_alarm()

    sync.delay("unsent")
    sync.delay("late")
    found = []
    until(lambda: found.extend(take_all(app)) or "plain" in found, "the plain task arrives")
    assert found.count("unsent") == 1
    assert "late" in found


@pytest.mark.slow
@pytest.mark.parametrize("is_channel_open", [True, False])
def test_worker_goes_on_in_an_alarm_and_each_call_arrives_once(app, rabbitmq, confirmed, monkeypatch, is_channel_open):
    monkeypatch.setattr(AppLink, "is_in_worker", True)
    plain, sync = app.tasks["plain"], app.tasks["sync"]
    (sync if is_channel_open else plain).delay("before")
    rabbitmq.raise_alarm()
    try:
        plain.delay("plain")
        sync.apply_async(("first",), confirm_timeout=3)
        sync.apply_async(("second",), confirm_timeout=3600)
    finally:
        rabbitmq.clear_alarm()

    found = []
    until(lambda: found.extend(take_all(app)) or len(found) >= 4, "all arrive")
    assert sorted(found) == ["before", "first", "plain", "second"]
    confirmed.clear()
    until(lambda: sync.delay(uuid.uuid4().hex) and confirmed, "calls are confirmed again")
