"""The plugin's own connections to the broker, and the app's to Redis, have timeouts, and an unknown length is not 0."""

import json
import uuid
from contextlib import closing
from unittest.mock import Mock

import pytest
import redis
from amqp.exceptions import NotFound
from celery import Celery
from coord_celery import init_app
from coord_celery.adapter.remote_control import ask_workers
from coord_celery.brokers import connections
from coord_celery.waiting.lost_turns import LostTurns
from coord_celery.watching.reports.queue_lengths import QueueLengths
from kombu.exceptions import OperationalError
from kombu.transport import memory

from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.relay import Relay


def app_with(url, **options):
    app = init_app(Celery(broker=url, set_as_current=False))
    app.conf.broker_transport_options = options
    return app


def timeouts_of(options):
    return options["socket_timeout"], options["socket_connect_timeout"]


@pytest.mark.parametrize(
    ("driver", "given", "expected"),
    [
        ("redis", {"socket_timeout": 60}, {"socket_timeout": 60, "socket_connect_timeout": 5}),
        ("amqp", {"write_timeout": None}, {"read_timeout": 5, "write_timeout": None}),
        ("sqs", {"client-config": {"read_timeout": 60}}, {"client-config": {"connect_timeout": 5, "read_timeout": 60}}),
        ("sql", {}, {}),
    ],
)
def test_options_of_the_app_win_and_are_not_changed(monkeypatch, driver, given, expected):
    monkeypatch.setattr(connections, "driver_of", lambda _: driver)
    app, before = app_with("memory://", **given), repr(given)
    assert connections.for_reading(app).transport_options == expected
    assert repr(app.conf.broker_transport_options) == before


@pytest.mark.parametrize(
    ("given", "of_app", "of_plugin"),
    [
        ({}, (10, 10), (5, 5)),
        ({"polling_interval": 30}, (40, 10), (5, 5)),
        ({"socket_timeout": 60, "polling_interval": 30}, (60, 10), (60, 5)),
        ({"socket_timeout": 2}, (2, 2), (2, 2)),
        ({"socket_timeout": None}, (None, 10), (None, 5)),
        ({"socket_timeout": False, "socket_connect_timeout": False}, (None, None), (None, None)),
    ],
)
def test_connections_to_redis_have_timeouts(given, of_app, of_plugin):
    app = app_with("redis://", **given)
    for connection in app.connection_for_read(), app.connection_for_write(), app.pool.connection:
        assert timeouts_of(connection.transport_options) == of_app
    assert timeouts_of(connections.for_writing(app).transport_options) == of_plugin
    assert app.conf.broker_transport_options == given


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, (5, 5)),
        ({"sentinel_kwargs": {"password": "p"}}, (5, 5)),
        ({"socket_timeout": 60}, (60, 5)),
        ({"socket_timeout": 60, "sentinel_kwargs": {"socket_timeout": 1}}, (1, 1)),
        ({"sentinel_kwargs": {"socket_timeout": False, "socket_connect_timeout": None}}, (None, None)),
    ],
)
def test_sentinels_have_timeouts_and_no_retries(given, expected):
    app = app_with("sentinel://", master_name="main", **given)
    for connection in app.connection_for_read(), connections.for_writing(app):
        options = json.loads(json.dumps(connection.transport_options))["sentinel_kwargs"]  # `inspect stats` sends them
        assert timeouts_of(options) == expected
        assert options.get("password") == given.get("sentinel_kwargs", {}).get("password")
        assert redis.Redis(**options).connection_pool.make_connection().retry.get_retries() == 0


class ForeignTransport(memory.Transport):
    driver_type = "redis"


@pytest.mark.parametrize("transport", ["memory", "amqp", ForeignTransport])
def test_other_transports_of_the_app_get_no_options(transport):
    assert app_with(None).connection_for_write(transport=transport).transport_options == {}


def test_call_raises_if_redis_is_silent(broker_url, monkeypatch):
    monkeypatch.setattr(connections, "APP_TIMEOUT_S", 0.05)
    with closing(Relay(broker_url)) as relay:
        relay.fault = "silent"
        with pytest.raises(OperationalError, match="Timeout"):
            app_with(relay.url).send_task("plain", retry=False)


def test_reading_and_writing_have_their_own_urls():
    app = app_with("memory://")
    app.conf.update(broker_read_url="memory://read", broker_write_url="memory://write")
    assert (connections.for_reading(app).hostname, connections.for_writing(app).hostname) == ("read", "write")


@on_both_brokers
def test_each_failover_url_is_tried(broker_url):
    with closing(Relay(broker_url)) as broken, closing(Relay(broker_url)) as working:
        broken.fault = "closed"
        with connections.opened(connections.for_writing(app_with(f"{broken.url};{broken.url};{working.url}"))):
            assert working.connections


@pytest.mark.slow
@on_both_brokers
@pytest.mark.parametrize("step", ["connect", "publish", "measure", "close"])
def test_silent_broker_blocks_no_step(broker_url, step):
    with closing(Relay(broker_url)) as relay:
        producer = connections.producer_for(app_with(relay.url))
        connection = producer.connection
        steps = {
            "connect": lambda: connections.connect(connection),
            "publish": lambda: producer.publish("", routing_key=uuid.uuid4().hex),
            "measure": lambda: QueueLengths(connection).measure("any"),
        }
        if step != "connect":
            steps["connect"](), steps["publish"]()
        relay.fault = "silent"
        if step == "close":
            connections.close(connection)
            return
        with pytest.raises((OperationalError, *connection.connection_errors)):
            steps[step]()
        connections.abort(connection)


def test_workers_are_not_asked_over_the_pool_of_the_app(broker_url):
    app = app_with(broker_url)
    app.conf.control_exchange = uuid.uuid4().hex
    pool = app.control.mailbox.producer_pool = Mock(acquire=pytest.fail)
    with connections.opened(connections.for_writing(app)) as connection:
        assert ask_workers(app, connection, "reserved", 0.01) == []
    assert app.control.mailbox.producer_pool is pool


def test_turn_is_not_lost_in_a_queue_with_a_prefix_or_an_unknown_length(broker_url, redis_client):
    prefix = uuid.uuid4().hex
    redis_client.lpush(f"{prefix}filled", "message")
    redis_client.set(f"{prefix}unknown", "no list")
    turns = LostTurns(app_with(broker_url, global_keyprefix=prefix), Mock())
    assert turns._empty_queues({"filled", "unknown", "empty"}) == {"empty"}


@pytest.mark.parametrize(
    ("text", "is_empty"), [("no queue 'q' in vhost '/'", True), ("home node 'n' of durable queue 'q' is down", False)]
)
def test_queue_whose_node_is_down_is_not_empty(text, is_empty):
    connection = Mock(connection_errors=())
    connection.default_channel.queue_declare.side_effect = NotFound(f"NOT_FOUND - {text}")
    assert QueueLengths(connection).is_empty("q") is is_empty
