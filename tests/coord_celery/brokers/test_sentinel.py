"""Redis behind Sentinel as the broker: the worker, safe fetching and beat work as with Redis itself."""

import json
from contextlib import closing
from types import SimpleNamespace
from unittest import mock
from uuid import uuid4

import pytest
import redis
from coord_celery.beat.broker import BrokerConnection
from coord_celery.beat.settings import BeatSettings
from coord_celery.brokers.redis.adapter import sentinel as redis_sentinel

from tests.coord_celery.conftest import close_shop, open_shop
from tests.coord_celery.shop import make_app
from tests.support.redis_servers import HOST, RedisProcess, RedisWithSentinel
from tests.support.waiting import until

pytestmark = pytest.mark.more


@pytest.fixture
def servers(tmp_path):
    with RedisWithSentinel(tmp_path) as servers:
        yield servers


@pytest.fixture
def sentinel(servers):
    """The URL for Celery."""
    return servers.url


def test_singleton_tasks_and_beat_deduplication_work_with_redis_sentinel(tmp_path, sentinel, redis_socket, cluster):
    settings = {"broker_transport_options": {"master_name": "shop"}}
    shop = open_shop(tmp_path, sentinel, redis_socket, cluster, SHOP_SETTINGS=json.dumps(settings))
    try:
        shop.start_worker("-c", "1")
        gate = shop.gate()
        first = shop.task("guarded").delay("k", gate)
        shop.run_of(first.id)
        assert shop.task("guarded").delay("k", gate).id == first.id
        shop.open_gate(gate)
        assert first.get(timeout=60)
        with shop.lock("in_turn", 'name="k"'):
            waiting = shop.task("in_turn").delay("k")
            shop.wait_parked(waiting)
        assert waiting.get(timeout=60)
        beat = BrokerConnection(shop.app, BeatSettings.read(shop.app))
        beat.start("c1")
        assert beat.deduplicates
        beat.close()
    finally:
        close_shop(shop)


@pytest.mark.slow
def test_messages_of_a_killed_worker_come_back_with_redis_sentinel(tmp_path, sentinel, redis_socket, cluster):
    settings = {"broker_transport_options": {"master_name": "shop"}, "coord_redeliver_after": 10}
    shop = open_shop(tmp_path, sentinel, redis_socket, cluster, SHOP_SETTINGS=json.dumps(settings))
    try:
        worker = shop.start_worker("-c", "1")
        gate = shop.gate()
        result = shop.task("guarded_and_redelivered").delay("k", gate)
        shop.run_of(result.id)
        worker.kill()
        shop.end_sessions(worker)
        shop.open_gate(gate)
        shop.start_worker("-c", "1")
        assert result.get(timeout=90)
    finally:
        close_shop(shop)


# --- After `SENTINEL FAILOVER`, the old master accepts messages for a while, and then drops them ----------------------------------


@pytest.fixture
def clock(monkeypatch):
    """The clock of the checks for a new master.  Each reading advances it by `step_s`."""
    clock = SimpleNamespace(now_s=0, step_s=0)

    def monotonic():
        clock.now_s += clock.step_s
        return clock.now_s

    monkeypatch.setattr(redis_sentinel, "time", SimpleNamespace(monotonic=monotonic))
    return clock


def beat_of(url, **options):
    """Return a context with the connection of a beat.  A test fails if the beat waits for this connection's timeout."""
    app = make_app({"SHOP_BROKER": url})
    app.conf.broker_transport_options = {"master_name": "shop", "socket_timeout": 3600, **options}
    return closing(BrokerConnection(app, BeatSettings.read(app)))


def publish(beat):
    beat.start("c1")
    beat.producer().publish([], routing_key="tasks", correlation_id=uuid4().hex)


def test_waiting_call_goes_to_the_new_master(tmp_path, servers, redis_socket, cluster):
    settings = json.dumps({"broker_transport_options": {"master_name": "shop"}})
    constants = json.dumps({"brokers.redis.adapter.sentinel.INTERVAL_S": 0, "brokers.redis.adapter.sentinel.TIMEOUT_S": 60})
    shop = open_shop(tmp_path, servers.url, redis_socket, cluster, SHOP_SETTINGS=settings, SHOP_CONSTANTS=constants)
    try:
        shop.start_worker("-c", "1")
        with shop.lock("in_turn", 'name="second"'):
            with shop.lock("in_turn", 'name="first"'):
                first = shop.task("in_turn").delay("first")
                second = shop.task("in_turn").delay("second")
                shop.wait_parked(first, second)
            shop.run_of(first.id)  # so the dispatcher is connected to the old master
            servers.fail_over()
            servers.replica.client.config_resetstat()
        until(lambda: "cmdstat_rpush" in servers.replica.client.info("commandstats"), "the new master gets the call")
    finally:
        close_shop(shop)


def test_beat_publishes_to_the_new_master_with_passwords_and_a_dead_sentinel(tmp_path, servers, clock, monkeypatch):
    monkeypatch.setattr(redis_sentinel, "TIMEOUT_S", 60)
    for server in (servers.master, servers.replica):
        server.client.execute_command("ACL SETUSER default on resetpass >for-redis")
        server.client.config_set("masterauth", "for-redis")
    servers.sentinel.client.sentinel_set("shop", "auth-pass", "for-redis")
    servers.sentinel.client.execute_command("ACL SETUSER default on resetpass >for-sentinel")
    until(lambda: not servers.sentinel.client.sentinel_slaves("shop")[0]["is_disconnected"], "Sentinel has reconnected")

    with RedisProcess(tmp_path / "other", "--sentinel") as other:
        other.stop()
        url = ";".join(f"sentinel://:for-redis@{HOST}:{each.port}" for each in (other, servers.sentinel))
        with beat_of(url, sentinel_kwargs={"password": "for-sentinel"}) as beat:
            beat.start("c1")
            servers.fail_over()
            clock.now_s += 1
            publish(beat)
    with redis.Redis(HOST, servers.replica.port, password="for-redis") as new_master:
        assert new_master.llen("tasks") == 1


@pytest.mark.parametrize(("is_frozen", "step_s"), [(False, 0), (True, 0.5)])
def test_beat_does_not_wait_for_sentinel_before_each_task(servers, clock, is_frozen, step_s):
    with beat_of(servers.url) as beat:
        beat.start("c1")
        if is_frozen:
            servers.sentinel.freeze()
        clock.step_s = step_s
        with mock.patch.object(redis.Sentinel, "discover_master", autospec=True, side_effect=redis.Sentinel.discover_master) as ask:
            for _ in range(2):
                clock.now_s += 60
                for _ in range(5):
                    publish(beat)
    assert (servers.master.client.llen("tasks"), ask.call_count) == (10, 2)
