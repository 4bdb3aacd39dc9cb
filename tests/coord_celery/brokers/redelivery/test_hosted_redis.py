"""Connections that no longer work although Redis does: a gateway has dropped them, or they lead to a former primary."""

from contextlib import ExitStack, closing
from queue import Empty
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import redis
from celery.exceptions import Reject
from coord_celery.adapter.pools import Pool
from coord_celery.beat.broker import BrokerConnection, PublishOutcome
from coord_celery.beat.settings import BeatSettings
from coord_celery.brokers import connections
from coord_celery.brokers.redis.adapter import fetching as redis_fetching
from coord_celery.brokers.redis.adapter.faults import has_redis_failed_task
from coord_celery.brokers.redis.adapter.fetching import Fetcher, Safety
from coord_celery.brokers.redis.adapter.leases import Lease, LeaseStore
from coord_celery.brokers.redis.redelivery import renewing
from coord_celery.brokers.redis.restart import RedisRestartStep
from coord_celery.messages.copies import FORMER_HEADER, HELD_PART, acknowledge_former
from coord_celery.messages.task_message import publish_again
from coord_celery.pool.shared_state import Renewals
from coord_celery.watching.reports.queues import QueueMeter
from kombu import Connection, Consumer, Producer, Queue
from kombu.exceptions import OperationalError

from tests.coord_celery.brokers.redelivery.conftest import logged, names, send, wait_for
from tests.coord_celery.relay import Relay
from tests.coord_celery.shop import make_app
from tests.support.redis_servers import HOST, RedisProcess
from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S, until


class Hosted:
    """A Redis behind one address.  `client` leads to the present primary."""

    def __init__(self, primary, relay, spare):
        self._primary, self._relay, self._spare = primary, relay, spare
        self.url, self.client = relay.url, primary.client

    def break_connections(self, fault):
        if fault == "failover":
            self._fail_over()
        elif fault == "killed":  # as Redis's `timeout` does
            self.client.client_kill_filter(_type="normal", skipme=True)
        else:
            self._relay.drop_connections(fault)

    def _fail_over(self):
        new = self._spare()
        new.client.replicaof(HOST, self._primary.port)
        until(lambda: new.client.info()["master_link_status"] == "up", "the replica follows")
        self._primary.client.execute_command("FAILOVER")
        until(lambda: self._primary.client.info()["master_failover_state"] == "no-failover", "the roles are swapped")
        self._relay.redirect(new.port)
        self.client = new.client


@pytest.fixture
def hosted(broker, tmp_path):
    with closing(Relay(broker.url)) as relay, ExitStack() as stack:
        yield Hosted(broker, relay, lambda: stack.enter_context(RedisProcess(tmp_path / "spare")))


@pytest.fixture
def channel(hosted):
    """A worker's channel, with two messages in the queue "q"."""
    connection = Connection(hosted.url, transport_options={"socket_timeout": 10})
    channel = connection.default_channel
    channel.do_restore = False
    consumer = SimpleNamespace(connection=connection, task_consumer=SimpleNamespace(channel=channel))
    RedisRestartStep(consumer).start(consumer)
    for body in ("first", "second"):
        Producer(channel).publish(body, routing_key="q")
    yield channel
    connections.abort(connection)


# --- The connection that takes messages -------------------------------------------------------------------------------------------


@pytest.fixture
def full_worker(channel, monkeypatch):
    """Return the messages of a worker that has taken one, and has been too busy for the next one for a long time."""
    clock, messages = SimpleNamespace(now_s=0.0), []
    monkeypatch.setattr(redis_fetching, "monotonic", lambda: clock.now_s)
    Fetcher(channel, Safety.ALWAYS, HELD_PART).install()
    Consumer(channel, [Queue("q")], on_message=messages.append).consume()
    channel.connection.client.drain_events(timeout=60)
    clock.now_s += 600
    return messages


@pytest.mark.parametrize("fault", ["closed", "silent", "killed"])
def test_worker_takes_a_message_although_its_idle_connection_was_dropped(hosted, channel, full_worker, monkeypatch, fault):
    monkeypatch.setattr(redis_fetching, "PING_TIMEOUT_S", 0.01)
    hosted.break_connections(fault)
    channel.connection.client.drain_events(timeout=60)
    assert [message.payload for message in full_worker] == ["first", "second"]
    assert list(channel.connection.cycle.fds) == [channel.client.connection._sock.fileno()]


def test_idle_connection_that_redis_closes_just_before_the_next_request_raises_nothing(hosted, channel, full_worker):
    hosted.break_connections("killed")
    (fileno,) = channel.connection.cycle.fds
    with pytest.raises(Empty):
        channel.connection.cycle.on_readable(fileno)
    channel.connection.client.drain_events(timeout=60)
    assert len(full_worker) == 2


def test_full_worker_stops_polling_a_connection_that_redis_has_closed(hosted, channel, full_worker):
    """With eventlet, the closed socket would end the worker."""
    channel.basic_qos(prefetch_count=1)
    hosted.break_connections("killed")
    channel.connection.client.drain_events(timeout=60)
    assert not channel.connection.cycle.fds


def test_worker_that_was_busy_during_a_failover_still_gets_readonly(hosted, channel, full_worker, monkeypatch):
    """That ends the worker.  Otherwise its result backend would stay on the former primary, and store no result any more."""
    monkeypatch.setattr(redis_fetching, "PING_TIMEOUT_S", 60)
    hosted.break_connections("failover")
    with pytest.raises(redis.ResponseError, match="read only"):
        channel.connection.client.drain_events(timeout=60)


@pytest.mark.parametrize(
    ("pool", "fault"),
    [
        more("prefork", "closed"),
        slow("prefork", "silent"),
        slow("threads", "closed"),
        slow("gevent", "closed"),
        slow("eventlet", "closed"),
    ],
)
def test_running_task_is_not_restored_after_the_idle_connections_of_a_full_worker_were_dropped(make_shop, hosted, pool, fault):
    shop = make_shop(url=hosted.url, worker_prefetch_multiplier=1, transport={"socket_timeout": 10})
    shop.start_worker("-P", pool, "-c", "2")
    gates = {name: shop.gate() for name in ("long", "short")}
    for name, gate in gates.items():
        send(shop, "late", name, gate)
    wait_for(shop, "start", *gates)
    send(shop, "late", "next")

    def has_idle_fetcher():
        # The other connections that send scripts do that every second or two.
        return any(client["cmd"].startswith("eval") and int(client["idle"]) > 3 for client in hosted.client.client_list())

    until(has_idle_fetcher, "the connection is idle", poll_s=0.2)
    hosted.break_connections(fault)
    shop.open_gate(gates["short"])
    wait_for(shop, "end", "short", "next")
    until(lambda: hosted.client.hlen("unacked") == 1, "both are acknowledged")
    assert sorted(names(shop, "start")) == ["long", "next", "short"]
    assert not logged(shop, "Connection to broker lost")


# --- Acknowledgements -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["closed", "failover"])
@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize(("action", "queued"), [("ack", 1), ("requeue", 2)])
def test_acknowledgement_and_requeue_are_repeated_on_a_new_connection(hosted, channel, fault, is_known, action, queued):
    if is_known:
        Fetcher(channel, Safety.ALWAYS, HELD_PART).install()
    message = channel.basic_get("q")
    hosted.break_connections(fault)
    getattr(message, action)()
    assert (hosted.client.hlen("unacked"), hosted.client.llen("q")) == (0, queued)


@pytest.mark.parametrize("fault", ["closed", "failover"])
def test_former_message_of_a_task_that_has_waited_is_acknowledged_on_a_new_connection(hosted, channel, fault):
    former = channel.basic_get("q")
    hosted.break_connections(fault)
    acknowledge_former(SimpleNamespace(channel=channel, headers={FORMER_HEADER: former.delivery_tag}))
    assert hosted.client.hlen("unacked") == 0


@pytest.mark.parametrize("has_acknowledged_another", [False, True])
def test_task_whose_result_the_former_primary_refuses_is_requeued(hosted, channel, has_acknowledged_another):
    message, another = channel.basic_get("q"), channel.basic_get("q")
    error = redis.ReadOnlyError("You can't write against a read only replica.")
    assert not has_redis_failed_task(message, error), "it comes from another Redis"
    hosted.break_connections("failover")
    if has_acknowledged_another:
        another.ack()
    assert has_redis_failed_task(message, Reject(error)), "as `retry` raises it"
    assert has_redis_failed_task(message, error)

    message.requeue()
    assert not has_redis_failed_task(channel.basic_get("q"), error), "a backend that stays on the replica causes no loop"


# --- The plugin's own connections -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["closed", "failover"])
def test_renewer_connects_again_after_an_error(hosted, channel, monkeypatch, fault):
    monkeypatch.setattr(renewing, "INTERVAL_S", 0.02)
    renewer = renewing.Renewer(Lease.new("worker", 3600), Renewals(), Pool.PROCESSES)
    renewer.on_connected(LeaseStore(channel), LeaseStore(channel, own_timeout_s=60))

    def wait_for_renewal():
        before = hosted.client.zscore("unacked.coord.leases", str(renewer.lease))
        until(lambda: hosted.client.zscore("unacked.coord.leases", str(renewer.lease)) > before, "the lease is renewed")
        return before

    try:
        renewer.on_received(Mock(message=channel.basic_get("q"), request_dict={}), are_copies_dropped=True)
        first = wait_for_renewal()
        hosted.break_connections(fault)
        assert wait_for_renewal() > first
    finally:
        renewer.stop()


@pytest.mark.parametrize("fault", ["closed", "failover"])
def test_beat_connects_again_after_an_error(hosted, fault):
    app = make_app({"SHOP_BROKER": hosted.url})
    with closing(BrokerConnection(app, BeatSettings.read(app))) as beat:
        beat.start("c1")
        hosted.break_connections(fault)
        with pytest.raises(redis.RedisError) as refusal:
            beat.start("c1")
        assert beat.outcome_of(refusal.value) is not PublishOutcome.DONE
        beat.start("c1")
        beat.producer().publish([], routing_key="q", correlation_id="a")
        assert beat.deduplicates
    assert hosted.client.llen("q") == 1


@pytest.mark.parametrize("fault", ["closed", "failover"])
def test_queues_are_still_measured(hosted, fault):
    app = make_app({"SHOP_BROKER": hosted.url})
    with closing(QueueMeter(app)) as meter:
        meter.measure(None, [])
        hosted.client.lpush(app.conf.task_default_queue, "a message")
        hosted.break_connections(fault)
        report = meter.measure(None, [])
    assert [queue.messages for queue in report.queues] == [1]


@pytest.mark.parametrize("fault", ["closed", "failover"])
@pytest.mark.parametrize("has_retries", [True, False])
def test_task_goes_back_to_the_broker_on_a_new_connection(hosted, fault, has_retries):
    app = make_app({"SHOP_BROKER": hosted.url})
    app.conf.task_publish_retry = has_retries
    message = Mock(publish=lambda app, producer, **options: producer.publish("", routing_key="q", **options))
    publish_again(app, message)
    hosted.break_connections(fault)
    if not has_retries:
        with pytest.raises((OperationalError, redis.RedisError)):
            publish_again(app, message)
    publish_again(app, message)
    assert hosted.client.llen("q") == 2


@pytest.mark.parametrize("fault", [more("failover"), slow("closed")])
def test_dispatcher_sends_a_waiting_call_on_a_new_connection(make_shop, hosted, fault):
    shop = make_shop(url=hosted.url, worker_prefetch_multiplier=1)
    shop.start_worker("-c", "1")
    with shop.lock("in_turn", 'name="second"'):
        with shop.lock("in_turn", 'name="first"'):
            first, second = (shop.task("in_turn").delay(name) for name in ("first", "second"))
            shop.wait_parked(first, second)
        first.get(TIMEOUT_S)  # so the dispatcher is connected
        send(shop, "late", "busy", shop.gate())
        wait_for(shop, "start", "busy")
        hosted.break_connections(fault)
    until(lambda: hosted.client.llen(shop.app.conf.task_default_queue), "the call is sent")
    assert second.id in hosted.client.lindex(shop.app.conf.task_default_queue, 0)
