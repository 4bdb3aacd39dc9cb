"""Real workers whose tasks hold only permits, and lose their session.  `running/test_retaking.py` has the orders of events."""

import os
import signal
from types import SimpleNamespace

import pytest
from celery import states
from coord_celery.pool.shared_state import process_started

from tests.coord_celery.processes import is_running
from tests.support.cluster.nodes import Nodes
from tests.support.tiers import more, slow
from tests.support.waiting import until

TASKS = ("-I", "tests.coord_celery.worker.permit_tasks")
TTL = "12"


@pytest.fixture
def own_cluster(start_dev):
    return start_dev("--nodes", "1")


def send(shop, name, gate):
    return shop.app.send_task(name, (gate,))


def start(shop, name, gate):
    result = send(shop, name, gate)
    shop.run_of(result.id)
    return result


def holders(shop, path="/crm"):
    return shop.client.semaphore(path, 2).holders()


def wait_retaken(worker, count):
    until(lambda: worker.log.read_text().count("has its permits again") >= count, "the tasks count again", timeout_s=120)


def freeze(worker, signum):
    for pid in (worker.pid, *(pid for pid, _ in worker.family())):
        os.kill(pid, signum)


@pytest.mark.parametrize("pool", [more("prefork"), slow("spawn"), slow("threads"), slow("gevent"), slow("eventlet")])
def test_tasks_outlast_an_outage_and_waiting_ones_do_not_slip_in(own_cluster, make_shop, pool):
    shop = make_shop(own_cluster, ttl=TTL, SHOP_START_METHOD="spawn" if pool == "spawn" else "fork")
    worker, gate = shop.start_worker("-P", pool.replace("spawn", "prefork"), "-c", "9", *TASKS), shop.gate()
    running = [start(shop, name, gate) for name in ("own", "own", "shared", "shared", "after its lock")]
    running.append(shop.app.send_task("celery.map", (shop.app.signature("item"), [gate])))
    until(lambda: len(shop.runs()) == len(running), "the item runs")
    stopped = [start(shop, name, gate) for name in ("one", "abort")]
    waiting = [send(shop, name, gate) for name in ("own", "shared")]
    shop.wait_parked(*waiting)
    (lost,) = {holder.session for holder in holders(shop)}

    own_cluster.signal_nodes(signal.SIGSTOP)
    try:
        until(lambda: "with coord was lost" in worker.log.read_text(), "the session is lost", timeout_s=120)
    finally:
        own_cluster.signal_nodes(signal.SIGCONT)
    wait_retaken(worker, len(running))
    until(lambda: lost not in [row.session for row in shop.client.list_sessions().rows], "the lost session has ended")
    assert (len(holders(shop)), shop.waiting()) == (2, 2)
    for result in stopped:
        until(lambda: result.state == states.FAILURE, "the task is stopped")  # noqa: B023

    shop.open_gate(gate)
    for result in (*running, *waiting):
        result.get(timeout=120)
    assert worker.log.read_text().count("has its permits again") == len(running)
    assert len(shop.runs()) == len(running) + len(stopped) + len(waiting)
    until(lambda: not holders(shop), "the permits are released")


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_task_of_a_frozen_worker_counts_above_the_limit(make_shop, pool):
    shop = make_shop(ttl=TTL)
    frozen, gate, other_gate = shop.start_worker("-P", pool, "-c", "1", *TASKS), shop.gate(), shop.gate()
    first = start(shop, "own", gate)
    path = "/celery/limited/own/*/permits"
    freeze(frozen, signal.SIGSTOP)
    try:
        shop.start_worker("-c", "3", *TASKS)
        until(lambda: not holders(shop, path), "the session has expired", timeout_s=120)
        others = [send(shop, "own", each) for each in (gate, other_gate, gate)]
        until(lambda: len(holders(shop, path)) == 2, "other tasks have the permits")
    finally:
        freeze(frozen, signal.SIGCONT)
    wait_retaken(frozen, 1)
    assert len(holders(shop, path)) == 3

    shop.open_gate(gate)
    shop.open_gate(other_gate)
    for result in (first, *others):
        result.get(timeout=120)
    assert len(shop.runs()) == 4


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_task_of_a_frozen_worker_leaves_its_result_to_the_copy_that_runs(make_shop, pool):
    shop = make_shop(ttl=TTL)
    frozen, gate = shop.start_worker("-P", pool, "-c", "1", *TASKS), shop.gate()
    result = start(shop, "shared", gate)
    freeze(frozen, signal.SIGSTOP)
    try:
        shop.start_worker("-c", "1", *TASKS)
        until(lambda: len(shop.runs()) == 2, "the copy runs", timeout_s=120)
    finally:
        freeze(frozen, signal.SIGCONT)
    until(lambda: "is stopped: a copy of its message runs" in frozen.log.read_text(), "the first run is stopped", timeout_s=120)
    frozen.stop()
    assert not result.ready()
    shop.open_gate(gate)
    assert result.get(timeout=120) == shop.runs()[1].token


@pytest.mark.slow
def test_retaken_permits_are_released_when_the_process_dies(make_shop):
    shop = make_shop(ttl=TTL)
    worker = shop.start_worker("-c", "1", *TASKS)
    pid = shop.run_of(send(shop, "after its lock", shop.gate()).id).pid
    worker.process.send_signal(signal.SIGSTOP)
    until(lambda: not holders(shop, "/mail"), "the session has expired", timeout_s=120)
    worker.process.send_signal(signal.SIGCONT)
    wait_retaken(worker, 1)
    os.kill(pid, signal.SIGKILL)
    until(lambda: not holders(shop, "/mail"), "the permit is released")


@pytest.mark.slow
def test_task_is_stopped_while_the_cluster_holds_machine_version_6(make_shop):
    with Nodes(1, flags=("--hold-version", "6"), network="proxy") as nodes:
        nodes.start_all()
        shop = make_shop(SimpleNamespace(url=nodes.url().partition("?")[0]), ttl=TTL)
        worker = shop.start_worker("-c", "1", *TASKS)
        for _ in range(2):
            assert shop.task("guarded").delay("key").get(timeout=120)
        pid = shop.run_of(send(shop, "own", shop.gate()).id).pid
        worker.process.send_signal(signal.SIGSTOP)
        until(lambda: not is_running(pid, process_started(pid)), "the task is killed", timeout_s=120)
        worker.process.send_signal(signal.SIGCONT)
        worker.kill()
        shop.workers.clear()
        shop.app.coord_link.close()
        shop.client.close()


@pytest.mark.parametrize(
    ("pool", "force"), [more("prefork", False), slow("prefork", True), slow("threads", False), slow("gevent", True)]
)
def test_task_is_stopped_if_an_operator_ends_its_session(make_shop, background, pool, force):
    shop = make_shop(ttl="60")
    shop.start_worker("-P", pool, "-c", "1", *TASKS)
    result = start(shop, "own", shop.gate())
    background(shop.client.end_session, holders(shop, "/celery/limited/own/*/permits")[0].session, force=force)
    until(lambda: result.state == states.FAILURE, "the task has failed", timeout_s=120)
    assert "an operator or the cluster has ended its worker's session" in str(result.result)
