"""Redis behind Sentinel as the broker: the worker, `coord_safe_redis` and beat work as with Redis itself."""

import json

import pytest
from coord_celery.beat.broker import BrokerConnection
from coord_celery.beat.settings import BeatSettings

from tests.coord_celery.conftest import close_shop, open_shop
from tests.support.redis_servers import RedisWithSentinel

pytestmark = pytest.mark.more


@pytest.fixture
def sentinel(tmp_path):
    """Start Redis behind Sentinel, and return the URL for Celery."""
    with RedisWithSentinel(tmp_path) as servers:
        yield servers.url


def test_singleton_tasks_and_beat_deduplication_work_with_redis_sentinel(tmp_path, sentinel, redis_socket, cluster):
    settings = {"broker_transport_options": {"master_name": "shop"}, "coord_safe_redis": True}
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
