"""A Redis for each test, and a shop whose workers have the tasks of `tasks.py`, and a short lease that covers plain tasks."""

import json
import math
from collections import namedtuple

import pytest
from coord_celery.brokers.redis.adapter import full as redis_full
from coord_celery.messages.headers import MESSAGE_ID_HEADER

from tests.coord_celery.conftest import TTL, close_shop, open_shop
from tests.support.redis_servers import RedisProcess
from tests.support.waiting import until

PERIOD_S = 10
POOLS = ["prefork", "threads", "solo", "gevent", "eventlet"]

Note = namedtuple("Note", "name worker at")


class Broker(RedisProcess):
    def wait_leased(self, count):
        until(lambda: sum(map(self.client.zcard, self.client.keys("*.coord.*.order"))) == count, f"{count} messages are in leases")

    def wait_empty(self):
        """Wait until each message is acknowledged, and no lease has left a key."""

        def is_empty():
            return all("_kombu." in key or key.endswith("mutex") for key in self.client.keys("*"))

        until(is_empty, "Redis has neither messages nor leases", poll_s=0.1)


@pytest.fixture(autouse=True)
def _redis_was_never_full(monkeypatch):
    monkeypatch.setattr(redis_full, "_refused_s", -math.inf)


@pytest.fixture
def broker(tmp_path):
    with Broker(tmp_path / "redis") as broker:
        yield broker


@pytest.fixture
def make_shop(tmp_path, broker, redis_socket, cluster):
    shops = []

    def make(*, visibility_s=3600, transport=(), cluster=cluster, url=broker.url, ttl=TTL, **settings):
        sweeps = {"unacked_restore_interval": 1, "unacked_restore_throttle": 1, "unacked_mutex_expire": 2}
        settings = {
            "coord_redeliver_after": PERIOD_S,
            "include": ["tests.coord_celery.brokers.redelivery.tasks"],
            "broker_transport_options": {"visibility_timeout": visibility_s, **sweeps, **dict(transport)},
            "worker_prefetch_multiplier": 10,
            **settings,
        }
        shops.append(open_shop(tmp_path, url, redis_socket, cluster, ttl=ttl, SHOP_SETTINGS=json.dumps(settings)))
        return shops[-1]

    yield make
    for shop in shops:
        close_shop(shop)


def send(shop, task, name, *args, **options):
    shop.app.send_task(task, (name, *args), headers={MESSAGE_ID_HEADER: f"message-{name}"}, ignore_result=True, **options)


def notes(shop, event):
    path = shop.directory / "notes"
    rows = [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []
    return [Note(name, worker, float(at)) for kind, name, worker, at in rows if kind == event]


def names(shop, event):
    return [note.name for note in notes(shop, event)]


def wait_for(shop, event, *expected, **options):
    until(lambda: set(expected) <= set(names(shop, event)), f"the {event} of {expected[:10]}", poll_s=0.05, **options)


def logged(shop, text):
    return [line for worker in shop.workers for line in worker.log.read_text().splitlines() if text in line]
