"""`coord_safe_redis` with a lease, on real kombu channels: each message is in its queue or in a lease, also if Redis is full."""

import json
import math
import random
import time
from contextlib import ExitStack, suppress
from queue import Empty
from types import SimpleNamespace

import pytest
import redis
from coord_celery.adapter import redis_fetching, redis_full
from coord_celery.adapter.pools import Pool
from coord_celery.adapter.redis_faults import has_redis_failed_task, keep_usable_when_closed
from coord_celery.adapter.redis_fetching import RECENT_S, WAIT_S, SafeFetcher
from coord_celery.adapter.redis_leases import Lease, LeaseStore
from coord_celery.adapter.redis_scripts import taken_at
from coord_celery.copies import HELD_PART
from coord_celery.messages import RECEIVED
from coord_celery.pool.shared_state import Renewals
from coord_celery.redelivery.renewing import Renewer
from kombu import Connection, Consumer, Exchange, Producer, Queue
from kombu.exceptions import OperationalError

QUEUES = [Queue(name, Exchange("x", "topic"), f"{name}.*") for name in "abc"]
PERIOD_S = 600


class Worker:
    """A channel whose test decides when it sends a command, and when it reads the response."""

    def __init__(self, connection):
        self.connection = connection
        self.channel = connection.default_channel
        self.channel.do_restore = False
        self.lease = Lease.new("a worker", PERIOD_S)
        self.store = LeaseStore(self.channel)
        self.messages = []
        keep_usable_when_closed(self.channel)
        self.fetcher = SafeFetcher(self.channel, HELD_PART, self.lease)
        self.fetcher.install(QUEUES)
        self.consumer = Consumer(self.channel, QUEUES, on_message=self.messages.append)
        self.consumer.consume()

    def publish(self, name, queue="a", **options):
        Producer(self.channel).publish("", headers={"id": name}, exchange="x", routing_key=f"{queue}.1", **options)

    def ask(self):
        """Send the next command, and wait until Redis has run it."""
        self.connection.transport.cycle.on_poll_start()
        assert self.channel.client.connection.can_read(timeout=60)

    def read(self):
        with suppress(Empty):
            self.fetcher.read()

    def poll(self):
        self.ask()
        self.read()

    def leased(self):
        """Return the messages that would come back if the worker were killed now."""
        return self.store.read(self.lease, expired_at=2 * time.time(), restorer="test") or []


@pytest.fixture
def new_worker(broker, monkeypatch):
    monkeypatch.setattr(redis_full, "_refused_s", -math.inf)
    broker.client.config_set("hz", 500)  # so that short waits are short
    with ExitStack() as stack:
        yield lambda **options: Worker(stack.enter_context(Connection(broker.url, transport_options=options)))


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(redis_fetching, "monotonic", lambda: clock.now_s)
    return clock


@pytest.mark.quick(2, more=3)
@pytest.mark.parametrize("seed", range(30))
def test_each_unacknowledged_message_is_in_one_queue_or_in_one_lease(new_worker, broker, monkeypatch, seed):
    monkeypatch.setattr(redis_fetching, "WAIT_S", 0.005)
    draw = random.Random(seed)
    workers = [new_worker() for _ in range(3)]
    unacknowledged = list(range(15))
    for name in unacknowledged:
        workers[0].publish(name, draw.choice("abc"), priority=draw.choice([0, 6]))

    for _ in range(80):
        worker = draw.choice(workers)
        is_open = not worker.channel.closed
        if draw.random() < 0.3:
            broker.make_full()
        match draw.choice(["ask", "poll", "poll", "poll", "ack", "reject", "requeue", "requeue", "close"]):
            case "ask" | "poll" as action if is_open:
                getattr(worker, action)()
            case "ack" | "reject" as action if worker.messages:
                unacknowledged.remove(worker.messages[0].headers["id"])
                getattr(worker.messages.pop(0), action)()
            case "requeue" if worker.messages:
                worker.messages.pop().requeue()
            case "close" if worker.messages and worker is not workers[0]:
                worker.connection.collect()
        broker.make_room()

        queued = [json.loads(text)["headers"] for key in broker.client.keys("[abc]*") for text in broker.client.lrange(key, 0, -1)]
        leased = [message.headers for each in workers for message in each.leased()]
        assert sorted(headers["id"] for headers in queued + leased) == unacknowledged
        assert broker.client.hlen("unacked") == broker.client.zcard("unacked_index") == len(leased)


@pytest.mark.parametrize(("late_s", "is_redelivered"), [(PERIOD_S / 2 - 1, False), (PERIOD_S / 2, True)])
def test_response_that_is_read_half_a_period_late_counts_as_redelivered(new_worker, clock, late_s, is_redelivered):
    worker = new_worker()
    worker.publish(1)
    worker.ask()
    clock.now_s += late_s
    worker.read()
    assert worker.messages[0].delivery_info.get("redelivered", False) == is_redelivered


def test_lapse_counts_for_a_message_that_was_read_but_had_not_reached_the_plugin(new_worker):
    worker, renewals = new_worker(), Renewals()
    worker.publish(1)
    worker.poll()
    renewals.record_lapse()
    request = SimpleNamespace(message=worker.messages[0], request_dict={RECEIVED: time.time() + 1})
    Renewer("worker", PERIOD_S, renewals, Pool.PROCESSES).on_received(request)
    assert renewals.has_lapsed_since(request.request_dict[RECEIVED])


def test_kombu_records_a_message_that_lua_cannot_read(new_worker, broker):
    worker = new_worker()
    worker.publish("\ud800")
    broker.make_full()
    worker.poll()
    assert not worker.messages
    broker.make_room()
    while not worker.messages:
        worker.poll()
    assert taken_at(worker.messages[0]) is None
    assert broker.client.hlen("unacked") == 1


def test_message_of_a_cancelled_queue_goes_back_and_leaves_the_lease(new_worker, broker):
    worker = new_worker()
    worker.publish(1)
    worker.ask()
    worker.consumer.cancel()
    worker.read()
    assert broker.client.llen("a") == 1
    assert broker.client.keys("unacked*") == []


def test_key_prefix_none_means_no_prefix(new_worker, broker):
    worker = new_worker(global_keyprefix=None)
    worker.publish(1)
    worker.poll()
    worker.messages[0].requeue()
    assert broker.client.llen("a") == 1
    assert redis_full.unused_key(worker.channel) == "unacked.coord.unused"


@pytest.mark.parametrize(
    ("error", "is_full"),
    [
        (redis.OutOfMemoryError("command not allowed under OOM prevention."), True),
        (redis.OutOfMemoryError("any other text"), True),
        (redis.ResponseError("Error running script: @user_script:1: -OOM command not allowed under OOM prevention."), True),
        (OperationalError("command not allowed under OOM prevention."), True),
        (redis.ResponseError("command not allowed in a transaction"), False),
        (ValueError("command not allowed under OOM prevention."), False),
    ],
)
def test_full_redis_is_recognised_by_other_texts(error, is_full):
    assert redis_full.is_full(error) is is_full


def test_redis_that_was_just_full_counts_as_the_cause_of_a_refused_publish(new_worker, broker, monkeypatch):
    monkeypatch.setattr(redis_full, "_RECENT_S", 3600)
    worker = new_worker()
    worker.publish(1)
    worker.publish(2)
    worker.poll()
    assert not has_redis_failed_task(worker.messages[0], OperationalError())
    broker.make_full()
    worker.poll()
    broker.make_room()
    assert has_redis_failed_task(worker.messages[0], OperationalError())
    assert not has_redis_failed_task(worker.messages[0], ValueError())


@pytest.fixture
def recent_worker(new_worker, clock, monkeypatch):
    """Return a worker that has just taken a message with a priority from its second queue, and the commands that it sends."""
    worker = new_worker()
    worker.publish(1, "b", priority=6)
    worker.poll()
    connection, commands = worker.channel.client.connection, []
    send = connection.send_command
    monkeypatch.setattr(connection, "send_command", lambda *words, **options: (commands.append(words), send(*words, **options)))
    return worker, commands


@pytest.mark.parametrize("since", ["nothing", "idle", "cancelled"])
def test_worker_waits_briefly_for_the_list_of_a_recent_message(recent_worker, clock, since):
    worker, commands = recent_worker
    if since == "idle":
        clock.now_s += RECENT_S
    if since == "cancelled":
        worker.consumer.cancel_by_queue("b")
    worker.poll()
    worker.poll()
    _, key, *_, wait_s = commands[-1]
    assert (key == "b\x06\x166", wait_s < WAIT_S) == (since == "nothing",) * 2


def test_worker_pauses_between_attempts_while_redis_is_full(recent_worker, broker, monkeypatch, caplog):
    monkeypatch.setattr(redis_fetching, "WAIT_S", 0.005)
    worker, commands = recent_worker
    broker.make_full()
    for _ in range(6):
        worker.poll()
    assert [name for name, *_ in commands if name != "PING"] == ["EVAL", "BLMOVE", "BRPOP"] * 2
    assert caplog.text.count("Redis is full") == 1
