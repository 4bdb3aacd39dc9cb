"""Fetching with a lease, on real kombu channels: each message is in its queue or in a lease, also if Redis is full."""

import json
import random
import time
from contextlib import ExitStack, suppress
from queue import Empty
from types import SimpleNamespace

import pytest
import redis
from coord_celery.adapter.pools import Pool
from coord_celery.brokers import connections
from coord_celery.brokers.redis.adapter import fetching as redis_fetching
from coord_celery.brokers.redis.adapter import full as redis_full
from coord_celery.brokers.redis.adapter.faults import has_redis_failed_task, keep_usable_when_closed
from coord_celery.brokers.redis.adapter.fetching import MIXED_S, RECENT_S, WAIT_S, Fetcher, Safety
from coord_celery.brokers.redis.adapter.leases import Coverage, Lease, LeaseStore
from coord_celery.brokers.redis.adapter.scripts import exit_key, leased_at
from coord_celery.brokers.redis.redelivery.renewing import Renewer
from coord_celery.messages.copies import HELD_PART
from coord_celery.messages.headers import RECEIVED
from coord_celery.pool.shared_state import Renewals
from kombu import Connection, Consumer, Exchange, Producer, Queue
from kombu.exceptions import OperationalError

from tests.support.waiting import until

QUEUES = [Queue(name, Exchange("x", "topic"), f"{name}.*") for name in "abc"]
PERIOD_S = 600


class Worker:
    """A channel whose test decides when it sends a command, and when it reads the response."""

    def __init__(self, connection, safety, coverage, queues):
        self.connection = connection
        self.channel = connection.default_channel
        self.channel.do_restore = False
        self.lease = Lease.new("a worker", PERIOD_S)
        self.store = LeaseStore(self.channel)
        self.messages = []
        keep_usable_when_closed(self.channel)
        self.fetcher = Fetcher(self.channel, safety, HELD_PART, self.lease, coverage)
        self.fetcher.install()
        self.consumer = Consumer(self.channel, queues, on_message=self.messages.append)
        self.consumer.consume()

    def publish(self, name, queue="a", headers=(), **options):
        Producer(self.channel).publish("", headers={"id": name, **dict(headers)}, exchange="x", routing_key=f"{queue}.1", **options)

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

    def take(self):
        count = len(self.messages)
        while len(self.messages) == count:
            self.poll()
        return self.messages[-1]

    def wait_blocked(self, broker, count=1):
        """Find no message, and start to wait for one.  Return the commands with which Redis's clients wait."""
        self.poll()
        self.connection.transport.cycle.on_poll_start()
        until(lambda: broker.client.info("clients")["blocked_clients"] == count, "the worker waits")
        return {client["cmd"] for client in broker.client.client_list() if "b" in client["flags"]}

    def leased(self):
        """Return the messages that would come back if the worker were killed now."""
        return self.store.read(self.lease, expired_at=2 * time.time(), restorer="test") or []


@pytest.fixture
def new_worker(broker):
    broker.client.config_set("hz", 500)  # so that short waits are short

    def new(safety=Safety.ALWAYS, coverage=None, queues=QUEUES, **options):
        connection = Connection(broker.url, transport_options=options)
        stack.callback(connections.abort, connection)
        return Worker(connection, safety, coverage, queues)

    with ExitStack() as stack:
        yield new
        broker.stop()  # so that no channel waits for its last response


@pytest.fixture
def _long_waits(monkeypatch):
    monkeypatch.setattr(redis_fetching, "WAIT_S", 3600)
    monkeypatch.setattr("kombu.transport.redis.Transport.brpop_timeout", 3600)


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
    time.sleep(0.002)  # lapses are recorded in milliseconds
    request = SimpleNamespace(message=worker.messages[0], request_dict={RECEIVED: time.time()})
    Renewer(worker.lease, renewals, Pool.PROCESSES).on_received(request, are_copies_dropped=True)
    assert renewals.has_lapsed_since(request.request_dict[RECEIVED])


@pytest.mark.usefixtures("_long_waits")
@pytest.mark.parametrize("has_lapsed", [False, True])
def test_message_does_not_count_as_received_before_it_was_published(new_worker, broker, has_lapsed):
    """Otherwise a run just before an unchecked call would serve that call."""
    worker, renewals = new_worker(queues=QUEUES[:1]), Renewals()
    worker.wait_blocked(broker)
    published_at = time.time()
    worker.publish(1)
    worker.take()
    if has_lapsed:
        renewals.record_lapse()
    request = SimpleNamespace(message=worker.messages[0], request_dict={RECEIVED: time.time()})
    Renewer(worker.lease, renewals, Pool.PROCESSES).on_received(request, are_copies_dropped=True)
    assert request.request_dict[RECEIVED] >= published_at


def test_worker_records_a_message_that_lua_cannot_read(new_worker, broker):
    worker = new_worker()
    worker.publish("\ud800")
    broker.make_full()
    worker.poll()
    assert not worker.messages
    broker.make_room()
    while not worker.messages:
        worker.poll()
    assert leased_at(worker.messages[0]) is None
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
    pack = connection.pack_commands
    monkeypatch.setattr(connection, "pack_commands", lambda sent: (commands.append(sent[0]), pack(sent))[1])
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
    assert [name for name, *_ in commands] == ["EVALSHA", "BLMOVE", "BRPOP", "ZADD", "BRPOP", "ZADD"]
    assert caplog.text.count("Redis is full") == 1


@pytest.mark.parametrize("safety", Safety)
def test_worker_takes_nothing_from_a_full_redis_but_acknowledges_and_requeues(new_worker, broker, monkeypatch, safety):
    monkeypatch.setattr(redis_fetching, "WAIT_S", 0.005)
    worker = new_worker(safety)
    for name in range(4):
        worker.publish(name)
    acknowledged, requeued = worker.take(), worker.take()
    broker.make_full()
    for _ in range(5):
        worker.poll()
    acknowledged.ack()
    requeued.requeue()
    assert (len(worker.messages), broker.client.keys("unacked*")) == (2, [])
    broker.make_room()
    assert [worker.take().headers["id"] for _ in range(3)] == [2, 3, 1]


def test_worker_without_scripts_keeps_the_message_that_a_full_redis_does_not_take_back(new_worker, broker):
    worker = new_worker(Safety.NEVER)
    worker.channel.unacked_restore_throttle = 3600
    worker.publish(1)
    worker.take().requeue()
    broker.client.execute_command("ACL", "SETUSER", "default", "-@scripting")
    worker.take().requeue()
    broker.make_full()
    worker.take().ack()
    assert len(worker.messages) == 3


# --- What the lease covers --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("headers", "is_covered"),
    [
        ({"task": "shop.sync"}, True),
        ({"task": "shop.syn"}, False),
        ({"task": "sync"}, False),
        ({"task": "plain", "stamps": {"coord_workflow": "1"}}, True),
        ({"task": "plain", "stamps": {"other": "1"}}, False),
        ({"task": None, "stamps": None}, False),
    ],
)
def test_script_leases_only_guarded_tasks_and_steps_by_default(new_worker, broker, headers, is_covered):
    worker = new_worker(coverage=Coverage(("shop.mail", "shop.sync"), "coord_workflow"))
    worker.publish(1, headers=headers)
    worker.ask()
    assert (len(worker.leased()), broker.client.hlen("unacked")) == (is_covered, 1)
    worker.take().ack()
    assert broker.client.keys("unacked*") == []


@pytest.mark.parametrize("are_copies_dropped", [True, False])
def test_renewer_leases_only_guarded_tasks_and_steps_by_default(new_worker, monkeypatch, are_copies_dropped):
    monkeypatch.setattr("coord_celery.brokers.redis.redelivery.renewing.start_thread", lambda *_: None)
    coverage = Coverage((), "coord_workflow")
    worker = new_worker(Safety.NEVER, coverage)
    renewer = Renewer(worker.lease, Renewals(), Pool.PROCESSES, coverage)
    renewer.on_connected(worker.store, worker.store)
    worker.publish(1)
    renewer.on_received(SimpleNamespace(message=worker.take(), request_dict={}), are_copies_dropped=are_copies_dropped)
    assert len(worker.leased()) == are_copies_dropped


@pytest.mark.parametrize("body", ["", "e30=", '{"properties": {"delivery_tag": "other"}}', "\\", '\\"'])
@pytest.mark.parametrize("is_body_first", [True, False])
@pytest.mark.parametrize("separators", [(", ", ": "), (",", ":")])
def test_script_reads_the_messages_of_other_publishers(new_worker, broker, body, is_body_first, separators):
    worker = new_worker()
    fields = {"headers": {}, "properties": {"delivery_tag": "tag", "delivery_info": {"exchange": "", "routing_key": "a"}}}
    message = {"body": body} | fields if is_body_first else fields | {"body": body}
    broker.client.lpush("a", json.dumps(message, separators=separators))
    assert leased_at(worker.take())
    assert json.loads(broker.client.hget("unacked", "tag")) == [message, "", "a"]


def test_script_does_not_parse_the_body(new_worker, broker):
    """Lua cannot parse this body."""
    worker = new_worker()
    properties = {"delivery_tag": "tag", "delivery_info": {"exchange": "", "routing_key": "a"}}
    broker.client.lpush("a", json.dumps({"body": "\ud800", "properties": properties}))
    worker.ask()
    assert len(worker.leased()) == 1


def test_message_of_a_consumer_without_acknowledgements_is_not_kept(new_worker, broker):
    worker = new_worker(queues=[Queue("a", Exchange("x", "topic"), "a.*", no_ack=True)])
    worker.publish(1)
    worker.take()
    assert broker.client.keys("unacked*") == []


# --- How an idle worker waits -----------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("_long_waits")
def test_message_wakes_one_idle_worker_and_is_in_its_lease_although_that_reads_nothing(new_worker, broker):
    first, second = (new_worker(Safety.UNLESS_SLOWER, queues=QUEUES[:1]) for _ in range(2))
    first.wait_blocked(broker)
    second.wait_blocked(broker, 2)
    first.publish(1)
    assert len(first.leased()) == 1
    assert broker.client.info("clients")["blocked_clients"] == 1
    assert first.take().headers["id"] == 1


def test_message_that_is_left_in_an_exit_is_taken_first(new_worker, broker):
    worker = new_worker(Safety.UNLESS_SLOWER)
    worker.publish(1, "b")
    worker.publish(2, "a")
    broker.client.rename("b", exit_key(worker.channel, "b"))
    assert [worker.take().headers["id"] for _ in range(2)] == [1, 2]


@pytest.mark.usefixtures("_long_waits")
@pytest.mark.parametrize(("change", "command"), [("nothing", "blmove"), ("added", "brpop"), ("added and cancelled", "blmove")])
def test_worker_waits_for_all_of_several_queues_by_default(new_worker, broker, change, command):
    worker = new_worker(Safety.UNLESS_SLOWER, queues=QUEUES[:1])
    if "added" in change:
        worker.consumer.add_queue(QUEUES[1])
        worker.consumer.consume()
    if "cancelled" in change:
        worker.consumer.cancel_by_queue("a")
    assert worker.wait_blocked(broker) == {command}
    worker.publish(1, "a" if change == "nothing" else "b")
    assert worker.take().headers["id"] == 1
    assert broker.client.hlen("unacked") == 1


@pytest.mark.usefixtures("_long_waits")
@pytest.mark.parametrize(
    ("priorities", "idle_s", "command"), [((6, 6), 0, "blmove"), ((0, 6), 0, "brpop"), ((0, 6), MIXED_S, "blmove")]
)
def test_worker_waits_for_the_priorities_that_are_in_use(new_worker, broker, clock, priorities, idle_s, command):
    worker = new_worker(Safety.UNLESS_SLOWER, queues=QUEUES[:1])
    for priority in priorities:
        worker.publish(0, priority=priority)
        worker.take()
    clock.now_s += idle_s
    assert worker.wait_blocked(broker) == {command}
    worker.publish(1, priority=6)
    assert worker.take().headers["id"] == 1


@pytest.mark.usefixtures("_long_waits")
@pytest.mark.parametrize("safety", [Safety.ALWAYS, Safety.UNLESS_SLOWER])
def test_worker_sends_the_script_again_if_redis_has_forgotten_it(new_worker, broker, safety):
    worker = new_worker(safety, queues=QUEUES[:1])
    worker.wait_blocked(broker)
    broker.client.script_flush()
    worker.publish(1)
    assert leased_at(worker.take())


@pytest.mark.usefixtures("_long_waits")
def test_worker_continues_with_brpop_if_redis_starts_to_refuse_the_script(new_worker, broker, caplog):
    worker = new_worker(Safety.UNLESS_SLOWER, queues=QUEUES[:1])
    worker.wait_blocked(broker)
    broker.client.execute_command("ACL", "SETUSER", "default", "-lindex")
    worker.publish(1)
    worker.publish(2)
    assert [worker.take().headers["id"] for _ in range(2)] == [1, 2]
    assert caplog.text.count("continues without safe fetching") == 1
