"""The plugin's own connections to the broker have timeouts, and an unknown length is not 0."""

import uuid
from contextlib import closing
from unittest.mock import Mock

import pytest
from amqp.exceptions import NotFound
from celery import Celery
from coord_celery import connections
from coord_celery.adapter.remote_control import ask_workers
from coord_celery.reports.queue_lengths import QueueLengths
from coord_celery.waiting.lost_turns import LostTurns
from kombu.exceptions import OperationalError

from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.relay import Relay


def app_with(url, **options):
    return Celery(broker=url, broker_transport_options=options, set_as_current=False)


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


def test_sentinels_with_a_password_have_timeouts():
    options = connections.for_writing(app_with("sentinel://", sentinel_kwargs={"password": "p"})).transport_options
    assert options["sentinel_kwargs"] == {"password": "p", "socket_timeout": 5, "socket_connect_timeout": 5}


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
