"""The promises of `coord_redeliver_after`, with real workers and a Redis for each test."""

import os
import signal
import time

import pytest
from coord_celery.messages.copies import run_record_path

from tests.coord_celery.brokers.redelivery.conftest import PERIOD_S, POOLS, logged, names, notes, send, wait_for
from tests.coord_celery.earlier_release import environment_of
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, released
from tests.support.dev_cluster import Dev
from tests.support.waiting import until


def run_records(shop):
    """Return the names of the calls whose runs the cluster remembers."""
    task = shop.task("guarded")
    return {name for name in names(shop, "start") if shop.client.value(run_record_path(task, f"message-{name}")).get()}


@pytest.mark.more
def test_messages_of_a_worker_that_is_killed_in_a_deploy_come_back_in_order(make_shop, broker):
    shop = make_shop(transport={"global_keyprefix": "shop:"})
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
def test_each_call_ends_and_only_those_of_killed_workers_run_again(make_shop, broker):
    shop = make_shop(worker_prefetch_multiplier=4)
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
def test_worker_with_both_settings_off_sends_no_script_for_its_messages(make_shop, broker):
    shop = make_shop(coord_redeliver_after=False, coord_safe_redis=False)
    shop.start_worker("-c", "1")
    send(shop, "singleton", "task")
    wait_for(shop, "end", "task")
    assert not {"cmdstat_zscore", "cmdstat_eval"} & broker.client.info("commandstats").keys()


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "error"), [({}, "Redis refuses"), ({"ack_emulation": False}, "ack_emulation")])
def test_worker_does_not_start_if_it_cannot_have_a_lease(make_shop, broker, transport, error):
    broker.client.execute_command("ACL", "SETUSER", "default", "-time")
    shop = make_shop(transport=transport, worker_enable_remote_control=False)  # kombu needs TIME for it, and could fail first
    assert shop.start_worker("-c", "1", ready=False).process.wait(90) != 0
    assert any(error in line for line in logged(shop, "ImproperlyConfigured"))


@pytest.mark.more
def test_discarded_messages_leave_the_lease(make_shop, broker):
    shop = make_shop()
    shop.start_worker("-c", "1")
    shop.app.control.revoke("revoked", reply=True, limit=1, timeout=60)
    send(shop, "late", "revoked", task_id="revoked")
    send(shop, "late", "expired", expires=-1)
    send(shop, "unknown", "unknown")
    send(shop, "late", "not accepted", serializer="pickle")
    with shop.app.producer_or_acquire() as producer:
        for body in ("{", "{}"):
            producer.publish(body, routing_key=shop.app.conf.task_default_queue, content_type="application/json")
    send(shop, "late", "last")
    wait_for(shop, "end", "last")
    broker.wait_empty()
    assert names(shop, "start") == ["last"]


@pytest.mark.slow
@pytest.mark.parametrize("survivor", ["old", "new"])
def test_workers_of_two_releases_restore_each_others_messages(make_shop, broker, tmp_path, survivor):
    shop = make_shop(worker_prefetch_multiplier=3)
    old = released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old", "integrations/celery")
    environments = {"old": environment_of(shop, old.path), "new": shop.environment}
    gate = shop.gate()
    calls = []
    for release, environment in environments.items():
        shop.environment = environment
        shop.start_worker("-c", "1")
        for task in ("singleton", "late", "limited"):
            calls.append(f"{release}-{task}")
            send(shop, task, calls[-1], gate)
        broker.wait_leased(len(calls))

    for worker in shop.workers:
        worker.kill()
    shop.end_sessions(*shop.workers)
    shop.open_gate(gate)
    shop.environment = environments[survivor]
    shop.start_worker("-c", "1")
    wait_for(shop, "end", *calls)
    broker.wait_empty()
    assert sorted(names(shop, "end")) == sorted(calls)
