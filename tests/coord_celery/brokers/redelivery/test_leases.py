"""Leases on the messages of real kombu channels.  No test waits for a period: the restorer is given later times instead."""

import json
import random
import time
import uuid
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from coord_celery.adapter.pools import Pool
from coord_celery.brokers.redis.adapter import leases as redis_leases
from coord_celery.brokers.redis.adapter.leases import Lease, LeaseStore, app_id
from coord_celery.brokers.redis.adapter.unacked import separate_client
from coord_celery.brokers.redis.redelivery import renewing
from coord_celery.brokers.redis.redelivery.restoring import Restorer
from coord_celery.pool.shared_state import Renewals
from kombu import Connection, Exchange, Producer, Queue

from tests.support.waiting import until

VISIBILITY_S = 3600
NO_EXPIRY = -1


class Worker:
    """A channel with a lease."""

    def __init__(self, channel, period_s):
        self.channel, self.store, self.lease = channel, LeaseStore(channel), Lease.new("a worker", period_s)
        channel.do_restore = False

    def publish(self, *names, **options):
        for name in names:
            Producer(self.channel).publish("", headers={"id": name}, **{"routing_key": "q", **options})

    def fetch(self):
        """Take a message as a worker without the setting does."""
        return self.channel.basic_get("q")

    def take(self):
        message = self.fetch()
        if message is not None:
            self.store.add(self.lease, message.delivery_tag)
        return message

    def hold(self, *names, **options):
        self.publish(*names, **options)
        return [self.take() for _ in names]


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}:"


@pytest.fixture
def new_worker(redis_socket, prefix):
    def new(period_s=10, visibility_s=VISIBILITY_S, **options):
        options |= {"global_keyprefix": prefix, "visibility_timeout": visibility_s}
        connection = stack.enter_context(Connection(f"redis+socket://{redis_socket}", transport_options=options))
        return Worker(connection.default_channel, period_s)

    with ExitStack() as stack:
        yield new


@pytest.fixture
def queued(redis_client, prefix):
    return lambda: [json.loads(text)["headers"]["id"] for text in reversed(redis_client.lrange(f"{prefix}q", 0, -1))]


def restorer_of(lease, *, later_s=20):
    """Return a restorer that has found the lease expired, so many seconds from now."""
    restorer = Restorer(uuid.uuid4().hex)
    now = time.time() + later_s
    for before_s in range(int(lease.period_s) + 1, 0, -1):
        restorer.on_renewed(now - before_s, [])
    restorer.on_renewed(now, [lease])
    return restorer


def finish(restorer, worker):
    while restorer.has_work:
        restorer.restore_batch(worker.store)


def restore(worker, **options):
    finish(restorer_of(worker.lease, **options), worker)


def test_messages_come_back_ahead_of_the_backlog_and_leave_no_key(new_worker, queued, redis_client, prefix):
    worker = new_worker()
    worker.hold(1, 2, 3)[1].ack()
    worker.publish(4)
    assert [redis_client.ttl(key) for key in redis_client.keys(f"{prefix}*coord*")] == [NO_EXPIRY] * 3
    restore(worker)
    assert queued() == [1, 3, 4]
    assert redis_client.keys(f"{prefix}*") == [f"{prefix}q"]
    assert worker.take().delivery_info["redelivered"]


@pytest.mark.parametrize(("bound", "value", "size"), [("BATCH_MESSAGES_MAX", 3, 3), ("BATCH_BYTES_MAX", 1, 1)])
def test_one_worker_restores_all_batches_in_order(new_worker, queued, monkeypatch, caplog, bound, value, size):
    monkeypatch.setattr(redis_leases, bound, value)
    worker = new_worker()
    worker.hold(*range(8))
    first = restorer_of(worker.lease)
    first.restore_batch(worker.store)
    restore(worker)
    assert queued() == list(range(size))
    finish(first, worker)
    assert queued() == list(range(8))
    assert [text[:12] for text in caplog.messages] == ["8 message(s)"]


@pytest.mark.parametrize("meanwhile", ["acknowledged", "taken by another", "renewed"])
def test_message_stays_if_it_changes_between_the_read_and_the_restore(new_worker, queued, redis_client, prefix, meanwhile):
    worker = new_worker()
    [message] = worker.hold(1)
    redis_client.zadd(f"{prefix}unacked.coord.leases", {str(worker.lease): 0})
    now, [lease] = worker.store.renew(Lease.new("another", 600))
    batch = worker.store.read(lease, expired_at=now, restorer="another")
    assert len(batch) == 1
    if meanwhile == "acknowledged":
        message.ack()
    elif meanwhile == "renewed":
        worker.store.renew(worker.lease)
    else:
        message.requeue()
        assert new_worker().fetch()
    assert worker.store.restore(lease, batch, expired_at=now, to_front=True) == []
    assert queued() == []


def test_period_of_the_silent_worker_counts(new_worker, queued):
    worker = new_worker(period_s=600)
    worker.hold(1)
    restore(worker, later_s=300)
    assert queued() == []
    restore(worker, later_s=601)
    assert queued() == [1]


@pytest.mark.parametrize(("has_failed", "back_at"), [(True, 101), (False, 108), (False, 50)], ids=["error", "hang", "clock"])
def test_owner_gets_its_whole_period_after_redis_was_unreachable(has_failed, back_at):
    restorer, expired = Restorer("restorer"), [Lease.new("owner", 30)]
    for now in range(101):
        restorer.on_renewed(now, [])
    if has_failed:
        restorer.on_unreachable()
    for now in range(back_at, back_at + 31):
        assert not restorer.has_work
        restorer.on_renewed(now, expired)
    assert restorer.has_work


@pytest.mark.parametrize("is_soon", [True, False])
def test_message_comes_back_three_times_in_a_visibility_timeout(new_worker, queued, caplog, is_soon):
    worker = new_worker()
    worker.hold(1)
    for _ in range(3):
        restore(worker)
        message = worker.take()
    worker.hold(2)
    restore(worker, later_s=20 if is_soon else VISIBILITY_S + 30)
    assert queued() == ([2] if is_soon else [1, 2])
    assert ("has come back 3 times" in caplog.text) == is_soon
    worker.channel.qos.restore_by_tag(message.delivery_tag)
    assert queued() == [1, 2]


@pytest.mark.parametrize(("kind", "binding"), [("direct", "mail.eu"), ("topic", "mail.*")])
def test_message_keeps_its_queue_and_priority_if_the_restorer_does_not_know_its_exchange(new_worker, queued, kind, binding):
    worker = new_worker()
    for name, key in (("q", binding), ("other", "mail")):
        Queue(name, Exchange("x", kind), key).declare(channel=worker.channel)
    worker.hold(1, exchange="x", routing_key="mail.eu", priority=6)
    finish(restorer_of(worker.lease), new_worker())
    assert queued() == []
    assert worker.take().properties["priority"] == 6
    assert worker.channel.basic_get("other") is None


@pytest.mark.parametrize(("fault", "warning"), [("unbound", "no queue is bound"), ("no list", "Redis refuses")])
def test_message_that_cannot_be_restored_is_not_dropped(new_worker, redis_client, prefix, caplog, fault, warning):
    worker = new_worker()
    Queue("q", Exchange("x"), "q").declare(channel=worker.channel)
    worker.hold(1, exchange="x")
    if fault == "unbound":
        redis_client.delete(f"{prefix}_kombu.binding.x")
    else:
        redis_client.set(f"{prefix}q", "text")
    restore(worker)
    assert (redis_client.hlen(f"{prefix}unacked"), redis_client.zcard(f"{prefix}unacked_index")) == (1, 1)
    assert warning in caplog.text


def test_restorer_that_redis_refuses_gives_way(new_worker, queued, redis_client, prefix):
    worker = new_worker()
    worker.hold(1)
    redis_client.set(f"{prefix}q", "text")
    restore(worker)
    redis_client.delete(f"{prefix}q")
    restore(worker)
    assert queued() == [1]


@pytest.mark.parametrize("timeout_s", [None, 120])
def test_renewals_time_out_whatever_the_app_sets(redis_socket, timeout_s):
    with Connection(f"redis+socket://{redis_socket}", transport_options={"socket_timeout": timeout_s}) as connection:
        assert separate_client(connection.default_channel, 5).get_connection_kwargs()["socket_timeout"] == 5
        assert connection.default_channel.pool.connection_kwargs["socket_timeout"] == timeout_s


@pytest.mark.parametrize(
    ("name", "options", "is_own"),
    [("shop", {}, True), ("blog", {}, False), ("shop", {"sep": ":"}, False), ("shop", {"priority_steps": [0, 1, 2]}, False)],
)
def test_worker_finds_only_the_expired_leases_of_its_own_app(new_worker, redis_client, prefix, name, options, is_own):
    dead = Lease.new("dead", 10, app_id("shop", new_worker().channel)).successor()
    redis_client.zadd(f"{prefix}unacked.coord.leases", {str(dead): 1})
    worker = new_worker(**options)
    _, expired = worker.store.renew(Lease.new("alive", 10, app_id(name, worker.channel)))
    assert expired == [dead] * is_own


def test_expired_leases_of_other_apps_do_not_hide_one_of_the_previous_release(new_worker, redis_client, prefix):
    previous = Lease("0123456789abcdef", 10, "dead-1")
    others = {str(Lease.new("dead", 10, "a")): 1 for _ in range(200)}
    redis_client.zadd(f"{prefix}unacked.coord.leases", others | {str(previous): 2})
    assert new_worker().store.renew(Lease.new("alive", 10, "b"))[1] == [previous]


def test_visibility_timeout_restarts_only_for_messages_that_celery_holds(new_worker, redis_client, prefix):
    class Request(SimpleNamespace):
        __hash__ = object.__hash__

    def score(request):
        return redis_client.zscore(f"{prefix}unacked_index", request.message.delivery_tag)

    worker = new_worker(period_s=3600, visibility_s=0.1)
    worker.publish(1, 2, 3)
    waiting, acknowledging, dropped = requests = [
        Request(message=worker.fetch(), request_dict={}, time_start=start, acknowledged=is_acknowledged)
        for start, is_acknowledged in ((None, False), (1, True), (1, False))
    ]
    before = {request: score(request) for request in requests}
    renewer = renewing.Renewer(Lease.new("worker", 3600), Renewals(), Pool.PROCESSES)
    renewer.on_connected(worker.store, new_worker(visibility_s=0.1).store)
    try:
        for request in reversed(requests):
            renewer.on_received(request, are_copies_dropped=True)
        until(lambda: score(waiting) > before[waiting] and score(acknowledging) > before[acknowledging])
        assert score(dropped) == before[dropped]
        for request in requests:
            request.message.ack()
        until(lambda: not redis_client.keys(f"{prefix}*"), "the keys go with the messages")
    finally:
        renewer.stop()


@pytest.mark.quick(2, more=3)
@pytest.mark.parametrize("seed", range(30))
def test_expired_lease_gives_back_exactly_its_own_deliveries_in_order(new_worker, queued, seed):
    draw = random.Random(seed)
    workers = [new_worker() for _ in range(3)]
    workers[0].publish(*range(12))
    #: The lease and the message of each unacknowledged delivery, in the order of arrival.
    held = {}
    tags = set()
    for step in range(1, 120):
        worker = draw.choice(workers)
        own = [name for name, (lease, _) in held.items() if lease == worker.lease]
        match draw.choice(["take", "take", "take", "fetch", "ack", "sweep", "sweep", "refresh", "prune", "reconnect", "expire"]):
            case "take" | "fetch" as action if message := getattr(worker, action)():
                held[message.headers["id"]] = worker.lease if action == "take" else None, message
                tags.add(message.delivery_tag)
            case "ack" if own:
                held.pop(draw.choice(own))[1].ack()
            case "sweep" if held:
                worker.channel.qos.restore_by_tag(held.pop(draw.choice(list(held)))[1].delivery_tag)
            case "refresh":
                worker.store.refresh(worker.lease, list(tags))
            case "prune":
                assert worker.store.prune(worker.lease, list(tags)) == {held[name][1].delivery_tag for name in own}
            case "reconnect":
                old, worker.lease = worker.lease, Lease.new("a worker", 10)
                worker.store.move(old, worker.lease, list(tags))
                held |= {name: (worker.lease, held[name][1]) for name in own}
            case "expire":
                expected = own + queued()
                restore(worker, later_s=step * VISIBILITY_S)
                assert queued() == expected
                held = {name: each for name, each in held.items() if name not in own}
