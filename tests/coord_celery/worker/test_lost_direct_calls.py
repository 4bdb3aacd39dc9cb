"""Real workers whose direct calls lose their locks."""

import signal

import pytest
from celery import states
from coord_celery import CoordUnavailable

from tests.support.tiers import more, slow
from tests.support.waiting import until

WAYS = ("call", "apply", "thread", "permit")
OTHER_POOLS = [slow("spawn"), slow("threads"), slow("gevent"), slow("eventlet")]


def start_worker(make_shop, pool, *cluster, slots=1, **settings):
    shop = make_shop(*cluster, SHOP_START_METHOD="spawn" if pool == "spawn" else "fork", **settings)
    shop.start_worker("-P", pool.replace("spawn", "prefork"), "-c", str(slots), "-I", "tests.coord_celery.worker.direct_tasks")
    return shop


def start(shop, way):
    result = shop.app.send_task("guarded caller") if way == "guarded" else shop.app.send_task("plain caller", (way,))
    until((shop.directory / f"started-{way}").exists, "the body runs")
    return result


def rows_of_holders(shop):
    return [row for row in shop.client.list_locks("/celery").rows if row.holder and row.holder.owner.label.startswith("direct-")]


@pytest.mark.parametrize("pool", [more("prefork"), *OTHER_POOLS, slow("solo")])
@pytest.mark.parametrize("way", ["thread", slow("call")])
def test_plain_caller_catches_the_break_of_a_lock(make_shop, pool, way):
    shop = start_worker(make_shop, pool, ttl="9")
    result = start(shop, way)
    (row,) = rows_of_holders(shop)
    shop.client.lock(row.path.removeprefix(shop.client.namespace)).break_(row.holder.token, "it hangs", force=True)
    assert result.get(timeout=120) == "caught"


@pytest.fixture
def own_cluster(start_dev):
    return start_dev("--nodes", "1")


@pytest.mark.parametrize("pool", [slow("prefork"), *OTHER_POOLS])
def test_outage_stops_the_calls_and_guarded_callers_but_no_plain_caller(own_cluster, make_shop, pool):
    shop = start_worker(make_shop, pool, own_cluster, slots=6, ttl="9")
    plain = [start(shop, way) for way in WAYS]
    guarded = start(shop, "guarded")
    lock = shop.client.lock("/celery/singleton/token/waiting/lock")
    lock.acquire()
    waiting = shop.app.send_task("plain caller", ("waiting",))
    until(lock.waiters, "the call waits")

    own_cluster.signal_nodes(signal.SIGSTOP)
    try:
        assert [result.get(timeout=120) for result in plain] == ["caught"] * len(WAYS)
        until(lambda: guarded.state == states.FAILURE, "the guarded caller is stopped")
        assert "coord stopped guarded caller" in str(guarded.result)
        assert isinstance(waiting.get(timeout=120, propagate=False), CoordUnavailable)
    finally:
        own_cluster.signal_nodes(signal.SIGCONT)
    assert isinstance(shop.app.send_task("token", ("afterwards",)).get(timeout=120), int)
