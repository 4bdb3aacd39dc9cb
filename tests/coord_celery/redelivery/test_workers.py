"""The promises of `coord_redeliver_after`, with real workers and a Redis for each test."""

import json
import os
import signal
import subprocess
import time
from collections import namedtuple

import celery
import kombu
import pytest
import redis
from coord_celery.copies import run_record_path
from coord_celery.messages import MESSAGE_ID_HEADER

from tests.coord_celery.conftest import close_shop, open_shop, responds_to_ping
from tests.support.dev_cluster import Dev
from tests.support.programs import program
from tests.support.waiting import until

PERIOD_S = 10
HAS_SAFE_REDIS = kombu.VERSION >= (5, 7)
POOLS = ["prefork", "threads", "solo", "gevent", "eventlet"]

Note = namedtuple("Note", "name worker at")


class Broker:
    """A Redis that keeps its data in a restart."""

    def __init__(self, directory):
        self.socket = directory / "r.sock"
        self.client = redis.Redis(unix_socket_path=str(self.socket), decode_responses=True)
        self.start()

    def start(self):
        options = ["--port", "0", "--unixsocket", self.socket, "--dir", self.socket.parent, "--save", "3600 1"]
        self.process = subprocess.Popen([program("redis-server"), *options], stdout=subprocess.DEVNULL)
        until(lambda: responds_to_ping(self.client), "Redis answers")

    def stop(self):
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        self.process.wait()

    def wait_leased(self, count):
        until(lambda: sum(map(self.client.zcard, self.client.keys("*.coord.*.order"))) == count, f"{count} messages are in leases")

    def wait_empty(self):
        """Wait until each message is acknowledged, and no lease has left a key."""

        def is_empty():
            return all("_kombu." in key or key.endswith("mutex") for key in self.client.keys("*"))

        until(is_empty, "Redis has neither messages nor leases", poll_s=0.1)


@pytest.fixture
def broker(tmp_path):
    broker = Broker(tmp_path)
    yield broker
    broker.client.close()
    broker.stop()


@pytest.fixture
def make_shop(tmp_path, broker, redis_socket, cluster):
    shops = []

    def make(*, visibility_s=3600, transport=(), cluster=cluster, url=f"redis+socket://{broker.socket}", **settings):
        sweeps = {"unacked_restore_interval": 1, "unacked_restore_throttle": 1, "unacked_mutex_expire": 2}
        settings = {
            "coord_redeliver_after": PERIOD_S,
            "include": ["tests.coord_celery.redelivery.tasks"],
            "broker_transport_options": {"visibility_timeout": visibility_s, **sweeps, **dict(transport)},
            "worker_prefetch_multiplier": 10,
            **settings,
        }
        shops.append(open_shop(tmp_path, url, redis_socket, cluster, SHOP_SETTINGS=json.dumps(settings)))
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


def run_records(shop):
    """Return the names of the calls whose runs the cluster remembers."""
    task = shop.task("guarded")
    return {name for name in names(shop, "start") if shop.client.value(run_record_path(task, f"message-{name}")).get()}


@pytest.mark.more
def test_messages_of_a_worker_that_is_killed_in_a_deploy_come_back_in_order(make_shop, broker):
    shop = make_shop(transport={"global_keyprefix": "shop:"}, coord_safe_redis=HAS_SAFE_REDIS)
    old = shop.start_worker("-c", "2")
    gate = shop.gate()
    send(shop, "early", "lost", gate)
    send(shop, "singleton", "running", gate)
    wait_for(shop, "start", "lost", "running")
    broker.wait_leased(1)
    for task in ("early", "limited", "singleton", "late"):
        send(shop, task, task)
    broker.wait_leased(5)
    assert all(key.startswith("shop:") for key in broker.client.keys("*"))

    old.process.terminate()
    until(lambda: logged(shop, "Warm shutdown"))
    old.kill()
    shop.end_sessions(old)
    shop.open_gate(gate)
    shop.start_worker("-c", "1")
    broker.wait_empty()
    assert names(shop, "end") == ["running", "early", "limited", "singleton", "late"]
    assert len(until(lambda: logged(shop, f"5 message(s) of the worker {old.name}@localhost came back"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS)
def test_healthy_worker_keeps_its_messages_also_in_a_warm_shutdown(make_shop, broker, pool):
    shop = make_shop(visibility_s=8)
    worker = shop.start_worker("-P", pool, "-c", "2")
    gate = shop.gate()
    send(shop, "early", "countdown", countdown=3600)
    send(shop, "late", "long", gate, 0)
    wait_for(shop, "start", "long")
    shop.start_worker("-c", "1")

    time.sleep(1.5 * PERIOD_S)
    worker.process.terminate()
    time.sleep(1.5 * PERIOD_S)
    assert len(logged(shop, "] received")) == 2
    # Kombu 5.5 looks for old messages only every 100 s.
    assert broker.client.zcount("unacked_index", time.time() - 8, "inf") == 2

    shop.open_gate(gate)
    worker.process.wait(60)
    until(lambda: len(logged(shop, "Task early[")) == 2, "the other worker gets the countdown")
    assert not any(worker.name in lease for lease in broker.client.zrange("unacked.coord.leases", 0, -1))
    assert not logged(shop, "came back")


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "start_method"), [("prefork", "fork"), ("prefork", "spawn"), ("threads", "fork")])
def test_guarded_tasks_run_once_if_a_frozen_worker_comes_back(make_shop, broker, pool, start_method):
    shop = make_shop(worker_pool_start_method=start_method)
    frozen = shop.start_worker("-P", pool, "-c", "1")
    gate = shop.gate()
    send(shop, "singleton", "healthy")
    send(shop, "singleton", "running", gate)
    wait_for(shop, "start", "running")
    broker.wait_leased(1)
    assert run_records(shop) == set()
    for task in ("singleton", "limited", "early"):
        send(shop, task, task)
    broker.wait_leased(4)

    pids = [frozen.pid, *(pid for pid, _ in frozen.family())]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        shop.start_worker("-c", "1")
        wait_for(shop, "end", "singleton", "limited", "early")
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    shop.open_gate(gate)
    until(lambda: names(shop, "end").count("early") == 2, "the frozen worker has worked off its messages")
    until(lambda: shop.waiting() == 0, "no copy waits")
    broker.wait_empty()
    assert sorted(names(shop, "start")) == ["early", "early", "healthy", "limited", "running", "singleton"]
    assert run_records(shop) == {"running", "singleton", "limited"}


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet"])
def test_each_task_runs_once_after_a_restart_of_redis(make_shop, broker, pool):
    shop = make_shop(visibility_s=90)
    is_green = pool in ("gevent", "eventlet")  # a full pool of greenlets blocks the consumer
    shop.start_worker("-P", pool, "-c", "3" if is_green else "1")
    gate = shop.gate()
    send(shop, "late", "running", gate)
    wait_for(shop, "start", "running")
    send(shop, "late", "prefetched", gate)
    send(shop, "early", "countdown", countdown=40)
    broker.wait_leased(3)
    shop.start_worker("-c", "1", "-Q", "another")

    broker.stop()
    time.sleep(1.2 * PERIOD_S)
    broker.start()
    until(lambda: logged(shop, "came back"), "the forgotten messages come back")
    assert logged(shop, f" {2 if pool == 'prefork' else 1} message(s)")
    shop.open_gate(gate)
    wait_for(shop, "end", "running", "prefetched", "countdown")
    if pool == "prefork" and celery.VERSION < (5, 6):  # Celery never acknowledges the running task, so its timeout must pass
        until(lambda: broker.client.zcount("unacked_index", 0, time.time() - 50) == 1, "its timeout is not restarted")
    else:
        broker.wait_empty()
    assert sorted(names(shop, "start")) == ["countdown", "prefetched", "running"]


@pytest.mark.slow
def test_singleton_task_that_ends_in_a_warm_shutdown_does_not_run_again_after_the_kill(make_shop, broker):
    """The pool of threads acknowledges it only when all tasks have ended."""
    shop = make_shop()
    worker = shop.start_worker("-P", "threads", "-c", "2", "-l", "debug")
    short, long = shop.gate(), shop.gate()
    send(shop, "singleton", "short", short)
    send(shop, "late", "long", long)
    wait_for(shop, "start", "short", "long")
    worker.process.terminate()
    until(lambda: logged(shop, "Stopping Pool"), "the worker waits for its tasks")
    shop.open_gate(short)
    until(lambda: run_records(shop), "the run is recorded")
    worker.kill()
    shop.open_gate(long)
    shop.start_worker("-c", "1")
    broker.wait_empty()
    assert sorted(names(shop, "start")) == ["long", "long", "short"]


@pytest.fixture
def own_cluster():
    cluster = Dev("--nodes", "1")
    yield cluster
    cluster.stop()


@pytest.mark.slow
def test_outage_of_redis_or_of_the_cluster_redelivers_nothing(own_cluster, make_shop, broker):
    shop = make_shop(cluster=own_cluster)
    holder = shop.start_worker("-c", "1")
    send(shop, "early", "countdown", countdown=3600)
    broker.wait_leased(1)
    shop.start_worker("-c", "1")

    own_cluster.signal_nodes(signal.SIGSTOP)
    time.sleep(1.5 * PERIOD_S)
    own_cluster.signal_nodes(signal.SIGCONT)

    for process in (holder.process, broker.process):
        process.send_signal(signal.SIGSTOP)
    time.sleep(1.2 * PERIOD_S)
    broker.process.send_signal(signal.SIGCONT)
    time.sleep(0.4 * PERIOD_S)  # the other worker reaches Redis first
    holder.process.send_signal(signal.SIGCONT)
    time.sleep(PERIOD_S)
    assert len(logged(shop, "] received")) == 1


@pytest.mark.slow
def test_task_that_kills_its_workers_comes_back_three_times_although_it_waits_for_its_lock(make_shop, broker):
    shop = make_shop()
    shop.start_worker("-c", "1", "-Q", "another")
    send(shop, "fatal", "fatal")
    dead = None
    for _ in range(4):
        worker = shop.start_worker("-P", "solo", ready=False)
        if dead is not None:
            until(shop.waiting, "the task waits for the lock of the dead worker")
            shop.end_sessions(dead)
        worker.process.wait(90)
        dead = worker
    until(lambda: logged(shop, "it has come back 3 times"), "the warning")
    assert len(names(shop, "start")) == 4
    assert (broker.client.hlen("unacked"), broker.client.zcard("unacked_index")) == (1, 1)


@pytest.mark.search
@pytest.mark.skipif(not HAS_SAFE_REDIS, reason="coord_safe_redis needs kombu 5.7")
def test_each_call_ends_and_only_those_of_killed_workers_run_again(make_shop, broker):
    shop = make_shop(visibility_s=120, coord_safe_redis=True, worker_prefetch_multiplier=4)
    calls = [str(number) for number in range(2000)]
    for name in calls:
        send(shop, "late", name, None, 0.1, task_id=name)
    shop.start_worker("-c", "2")
    killed_at = {}
    for _ in range(5):
        worker = shop.start_worker("-c", "2")
        until(lambda worker=worker: sum(note.worker == worker.name for note in notes(shop, "end")) >= 100, poll_s=0.07)
        killed_at[worker.name] = time.monotonic()
        worker.kill()
    wait_for(shop, "end", *calls, timeout_s=220)
    broker.wait_empty()

    starts = notes(shop, "start")
    last = {note.name: note for note in starts}
    repeated = [note for note in starts if note != last[note.name]]
    assert {note.worker for note in repeated} <= set(killed_at)
    delays = [
        last[line.partition("late[")[2].partition("]")[0]].at - killed_at[worker.name]
        for worker in shop.workers[1:]
        for line in worker.log.read_text().splitlines()
        if line.endswith("] received")
    ]
    took_s = starts[-1].at - starts[0].at
    print(f"{len(repeated)} runs were repeated in {took_s:.0f} s; the longest delay after a kill was {max(delays):.1f} s")


@pytest.mark.slow
def test_worker_without_the_setting_sends_no_script_for_its_messages(make_shop, broker):
    shop = make_shop(coord_redeliver_after=None)
    shop.start_worker("-c", "1")
    send(shop, "late", "task")
    wait_for(shop, "end", "task")
    assert "cmdstat_zscore" not in broker.client.info("commandstats")


@pytest.mark.slow
def test_other_broker_logs_one_line(make_shop):
    shop = make_shop(url="memory://")
    shop.start_worker("-c", "1")
    assert len(logged(shop, "coord_redeliver_after has no effect")) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "error"), [({}, "may run its scripts"), ({"ack_emulation": False}, "ack_emulation")])
def test_worker_does_not_start_if_it_cannot_have_a_lease(make_shop, broker, transport, error):
    broker.client.execute_command("ACL", "SETUSER", "default", "-time")
    shop = make_shop(transport=transport, worker_enable_remote_control=False)  # kombu needs TIME for it, and could fail first
    assert shop.start_worker("-c", "1", ready=False).process.wait(90) != 0
    assert any(error in line for line in logged(shop, "ImproperlyConfigured"))
