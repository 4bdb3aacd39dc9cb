"""Real workers and beats while RabbitMQ has an alarm, drops a connection, or lacks the node of a queue."""

import contextlib
import json
import signal
import time
from collections import Counter

import pytest
from amqp.exceptions import NotFound
from coord_celery.adapter.broker_errors import is_queue_down
from coord_celery.beat.scheduler import Scheduler
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.stored_progress import StoredProgress
from coord_celery.watching.monitoring.problem import Problem
from kombu import Connection
from kombu.exceptions import OperationalError

from tests.coord_celery.beat.beat_processes import Beats
from tests.coord_celery.command_line import invoke
from tests.coord_celery.manual import quorum_settings
from tests.coord_celery.rabbitmq import RabbitMQCluster
from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.xdist_group("celery")
on_rabbitmq = pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)

CONFIRMS = json.dumps({"broker_transport_options": {"confirm_publish": True}})
ALARM_WARNING = "because RabbitMQ has a memory or disk alarm"


@pytest.fixture
def alarm(rabbitmq):
    """Return the server.  Its alarm ends with the test."""
    yield rabbitmq
    rabbitmq.clear_alarm()


@pytest.fixture
def beats(make_shop):
    beats = Beats(make_shop(ttl="15"), every=2)
    yield beats
    for process in beats.processes:
        process.kill()
        process.wait()


def take_all(app, queue):
    """Empty the queue, and return the headers of its messages."""
    with app.connection() as connection:
        messages = iter(lambda: connection.default_channel.basic_get(queue, no_ack=True), None)
        return [message.headers for message in messages]


def progress_of(shop, name):
    return StoredProgress(shop.client, BeatSettings.read(shop.app)).entries.get(name)


def runs_of(shop, name="tick"):
    """Return how many tasks of an entry count as published."""
    progress = progress_of(shop, name)
    return progress.runs if progress else 0


def log_of_beat(beats, number=0):
    return (beats.shop.directory / f"beat{number}.log").read_text()


# --- Alarms -----------------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@on_rabbitmq
def test_beat_keeps_leading_through_an_alarm_and_publishes_each_due_time_once(beats, alarm):
    """The alarm lasts longer than the session's TTL, after which another hang would let the standby lead."""
    shop = beats.shop
    first = beats.start()
    until(lambda: runs_of(shop), "the first beat publishes")
    beats.start()
    beats.wait_for_candidates(2)
    epoch = beats.election().leader().epoch

    alarm.raise_alarm()
    until(lambda: ALARM_WARNING in log_of_beat(beats), "the beat waits")
    with pytest.raises(AssertionError):
        until(lambda: beats.election().leader().epoch != epoch, "the standby leads", timeout_s=15)
    before = runs_of(shop)
    alarm.clear_alarm()

    until(lambda: runs_of(shop) >= before + 10, "the beat catches up")
    assert (beats.leader(), beats.election().leader().epoch) == (first.pid, epoch)
    due_times = Counter(headers["coord_due"] for headers in take_all(shop.app, shop.app.conf.task_default_queue))
    assert len(due_times) >= before + 10
    assert set(due_times.values()) == {1}


@pytest.mark.slow
@on_rabbitmq
def test_sigterm_ends_a_beat_that_waits_for_the_end_of_an_alarm(beats, alarm):
    alarm.raise_alarm()
    beat = beats.start()
    until(lambda: beats.leader() and ALARM_WARNING in log_of_beat(beats), "the beat waits")
    beat.terminate()
    assert beat.wait(TIMEOUT_S) == 0
    assert beats.leader() is None
    assert progress_of(beats.shop, "tick").open_ms, "the task is still due"


@pytest.mark.slow
@on_rabbitmq
def test_beat_hands_over_if_rabbitmq_hangs_after_an_alarm(beats, alarm):
    alarm.raise_alarm()
    first = beats.start()
    until(lambda: beats.leader() and ALARM_WARNING in log_of_beat(beats), "the beat waits")
    beats.start()
    beats.wait_for_candidates(2)
    alarm.clear_alarm()
    until(lambda: runs_of(beats.shop) >= 2, "the beat publishes")
    alarm.pause()
    try:
        until(lambda: beats.leader() not in (None, first.pid), "the standby leads")
    finally:
        alarm.stop(signal.SIGKILL)
        alarm.start()


@pytest.mark.slow
@on_rabbitmq
def test_task_whose_turn_comes_during_an_alarm_is_sent_once(make_shop, alarm):
    shop = make_shop()
    worker = shop.start_worker("-c", "1")
    with shop.lock("in_turn", 'name="k"'):
        result = shop.task("in_turn").delay("k")
        shop.wait_parked(result)
        alarm.raise_alarm()
    until(lambda: ALARM_WARNING in worker.log.read_text(), "the dispatcher waits")
    alarm.clear_alarm()
    assert result.get(TIMEOUT_S)
    assert shop.task("follow").delay(1).get(TIMEOUT_S)
    assert worker.log.read_text().count(f"in_turn[{result.id}] received") == 2  # before and after its wait


@on_rabbitmq
@pytest.mark.parametrize("pool", [more("gevent"), slow("eventlet"), slow("prefork"), slow("threads"), slow("solo")])
def test_worker_with_confirm_publish_waits_for_no_confirmation_of_an_event(make_shop, alarm, pool):
    """During an alarm none would come.  So this also shows that no greenlet can miss one."""
    shop = make_shop(SHOP_SETTINGS=CONFIRMS)
    results = [shop.task("follow").delay(number) for number in range(30)]
    alarm.raise_alarm()
    shop.start_worker("-P", pool, "-c", "2", "-E")
    assert [result.get(TIMEOUT_S) for result in results] == [["followed", number] for number in range(30)]


@pytest.mark.parametrize("pool", [more("prefork"), slow("threads"), slow("gevent")])
@on_rabbitmq
def test_events_that_fill_a_blocked_connection_repeat_no_task(make_shop, alarm, pool):
    """Each event has its task's arguments, so together they exceed the socket's buffers."""
    shop = make_shop(SHOP_SETTINGS=CONFIRMS)
    results = [shop.task("follow").apply_async((number,), argsrepr="x" * 100_000) for number in range(150)]
    alarm.raise_alarm()
    worker = shop.start_worker("-P", pool, "-c", "2", "-E")
    until(lambda: ALARM_WARNING in worker.log.read_text(), "the worker notices the alarm")
    time.sleep(5)  # py-amqp lets the kernel close a connection that takes no data for a second
    alarm.clear_alarm()
    assert [result.get(TIMEOUT_S) for result in results] == [["followed", number] for number in range(150)]
    assert "Connection to broker lost" not in worker.log.read_text()


@pytest.mark.more
@on_rabbitmq
def test_worker_with_confirm_publish_goes_on_after_a_reply_during_an_alarm(make_shop, alarm):
    shop = make_shop(SHOP_SETTINGS=CONFIRMS)
    worker = shop.start_worker("-c", "1")
    gate = shop.gate()
    results = [shop.task("guarded").delay(number, gate) for number in range(2)]
    shop.run_of(results[0].id)
    reply_to = {"exchange": "reply.celery.pidbox", "routing_key": "nobody"}
    command = {"method": "revoke", "arguments": {"task_id": "none"}, "destination": [f"{worker.name}@localhost"]}
    command |= {"reply_to": reply_to, "ticket": "t"}
    worker.process.send_signal(signal.SIGSTOP)  # RabbitMQ takes no command during the alarm
    with shop.app.producer_pool.acquire() as producer:
        producer.publish(command, exchange=shop.app.control.mailbox.exchange)
    alarm.raise_alarm()
    worker.process.send_signal(signal.SIGCONT)
    until(lambda: "flagged as revoked" in worker.log.read_text(), "the worker replies")
    shop.open_gate(gate)
    assert all(result.get(TIMEOUT_S) for result in results)


@pytest.mark.more
@on_rabbitmq
def test_programs_keep_confirm_publish_beside_their_events_and_commands(make_shop):
    app = make_shop(SHOP_SETTINGS=CONFIRMS).app
    with app.connection_for_write() as connection, app.events.Dispatcher(connection) as events:
        events.send("order-placed")
        assert connection.connection.confirm_publish
    app.control.revoke("none")
    with app.producer_pool.acquire() as producer:
        assert producer.connection.connection.confirm_publish


@pytest.mark.more
@pytest.mark.parametrize("broker_url", ["rabbitmq", "redis"], indirect=True)
@pytest.mark.parametrize("has_problem", [False, True])
def test_why_says_that_it_cannot_see_alarms(busy_shop, broker_url, monkeypatch, has_problem):
    problems = [Problem("notice", "broker", "Tasks wait", "Wait", namespace="", about="workers")] if has_problem else []
    monkeypatch.setattr("coord_celery.watching.monitoring.monitor.problems_of", lambda *_: problems)  # not those of other tests
    code, output = invoke(busy_shop.app, "why")
    assert code == 0
    assert ("alarms" in output.partition("not checked:")[2]) == broker_url.startswith("amqp")


# --- A lost connection ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@on_rabbitmq
@pytest.mark.parametrize("task", ["guarded", "limited", "paced_quickly"])
def test_task_runs_once_if_rabbitmq_drops_the_connection_of_a_solo_worker(make_shop, rabbitmq, task):
    """RabbitMQ does that by itself when a long task keeps the worker from sending heartbeats."""
    shop = make_shop()
    worker = shop.start_worker("-P", "solo")
    gate = shop.gate()
    result = shop.task(task).delay("k", gate)
    shop.run_of(result.id)
    rabbitmq.control("close_all_connections", "--global", "no heartbeats")
    queued = f"{shop.app.conf.task_default_queue}\t1"
    until(lambda: queued in rabbitmq.control("list_queues", "name", "messages_ready").splitlines(), "the message is back")
    shop.open_gate(gate)
    until(lambda: "a copy of its message has run" in worker.log.read_text() or len(shop.runs()) > 1, "the copy arrives")
    assert len(shop.runs()) == 1


# --- A node is down ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "is_down"),
    [
        ("no queue 'a' in vhost '/'", False),
        ("no exchange 'a' in vhost '/'", False),
        ("No exchange 'a'", False),
        ("home node 'rabbit@b' of durable queue 'a' in vhost '/' is down or inaccessible", True),
        ("queue 'a' in vhost '/' process is stopped by supervisor", True),
        ("failed to perform operation on queue 'a' in vhost '/' due to timeout", True),
    ],
)
def test_queue_that_is_down_is_told_from_a_missing_one(text, is_down):
    """These are the texts of RabbitMQ 3.10 and 4.2.  LavinMQ uses a capital letter."""
    error = NotFound(f"NOT_FOUND - {text}", (50, 10), "Queue.declare", 404)
    assert is_queue_down(error) == is_down


@pytest.fixture
def three_nodes_of_rabbitmq(tmp_path):
    nodes = RabbitMQCluster(tmp_path / "rabbitmq", 3)
    try:
        nodes.start()
        yield nodes.nodes
    finally:
        nodes.stop(signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL], ids=lambda signum: signum.name)
def test_due_times_stay_due_while_the_node_of_their_queue_is_down(three_nodes_of_rabbitmq, make_shop, signum):
    """RabbitMQ 3 confirms messages for such a queue.  After a kill, RabbitMQ 4 does not answer questions about it for a minute."""
    stays, _, leaves = three_nodes_of_rabbitmq
    with Connection(leaves.url) as connection:  # a classic queue lives on the node at which it is declared
        connection.default_channel.queue_declare("away", durable=True, auto_delete=False)
    shop = make_shop(ttl="15", SHOP_SETTINGS=json.dumps({"broker_url": stays.url}))
    entry = {"task": "tests.coord_celery.shop.follow", "schedule": 3.0, "args": [None]}
    shop.app.conf.beat_schedule = {
        "away": {**entry, "options": {"catch_up": "all", "queue": "away"}},
        "healthy": {**entry, "options": {"catch_up": "all"}},
    }
    beat = Scheduler(shop.app)

    def tick_until(condition, what):
        until(lambda: [beat.tick()] and condition(), what, timeout_s=180, poll_s=0.1)

    try:
        tick_until(lambda: runs_of(shop, "away"), "the beat publishes")
        leaves.stop(signum)
        away, healthy = runs_of(shop, "away"), runs_of(shop, "healthy")
        tick_until(lambda: runs_of(shop, "healthy") >= healthy + 8, "the other queue gets its tasks")
        assert runs_of(shop, "away") == away
        leaves.start()
        tick_until(lambda: runs_of(shop, "away") >= away + 8, "the beat catches up")
    finally:
        beat.close()
    assert len({headers["coord_due"] for headers in take_all(shop.app, "away")}) == runs_of(shop, "away")


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_worker_goes_on_while_the_node_that_it_was_connected_to_is_down(three_nodes_of_rabbitmq, make_shop, pool):
    """RabbitMQ 4.2 keeps the worker's queue for remote control on that node, and confirms no command."""
    nodes = three_nodes_of_rabbitmq
    urls = ";".join(node.url for node in nodes)
    shop = make_shop(SHOP_SETTINGS=json.dumps(quorum_settings() | {"broker_url": urls}))
    worker = shop.start_worker("-P", pool, "-c", "2")
    ping = shop.app.control.inspect([f"{worker.name}@localhost"]).ping
    until(ping, "the worker answers")
    nodes[0].stop(signal.SIGKILL)

    until(lambda: worker.log.read_text().count("] Connected to amqp") >= 2, "the worker reconnects")
    later = make_shop(SHOP_SETTINGS=json.dumps({"broker_url": nodes[1].url} | quorum_settings()))

    def send():
        with contextlib.suppress(OperationalError):  # RabbitMQ 3 refuses messages while the queue elects a leader
            return later.app.send_task("tests.coord_celery.shop.follow", (1,), queue=shop.app.conf.task_default_queue)

    result = until(send, "the queue has a new leader")
    assert result.get(2 * TIMEOUT_S) == ["followed", 1]
    until(later.app.control.inspect([f"{worker.name}@localhost"]).ping, "the worker answers again", timeout_s=2 * TIMEOUT_S)
    worker.stop()
    assert worker.process.returncode == 0
