"""Workflows on real workers, which are killed."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from celery import chord
from celery.exceptions import NotRegistered
from coord_celery import LockLost, singleton_workflow
from coord_celery.pool.shared_state import process_started

from tests.coord_celery.earlier_release import environment_of
from tests.coord_celery.processes import is_running
from tests.coord_celery.workflows.step_log import STEPS, assert_calls_do_not_overlap, log_of, started, step, wait_free
from tests.support.cluster.releases import ROOT
from tests.support.tiers import slow
from tests.support.waiting import until

PLAIN_APP = """
import os
from celery import Celery

app = Celery("plain", broker=os.environ["SHOP_BROKER"], backend=os.environ["SHOP_RESULTS"])
app.conf.task_default_queue = os.environ["SHOP_QUEUE"]

@app.task(name="step")
def step(call):
    return call
"""


@pytest.mark.more
def test_lock_is_free_after_a_step_is_killed_or_terminated(shop):
    """With the default `hold`, which is longer than this test waits."""
    shop.start_worker("-c", "2", *STEPS)
    never = shop.gate()
    killed = singleton_workflow(step(shop, "killed", gate=never) | step(shop, "not"), "nightly").delay()
    pid = started(shop, "killed")[0]["pid"]
    singleton_workflow(step(shop, "terminated", gate=never) | step(shop, "not"), "nightly").delay()
    os.kill(pid, signal.SIGKILL)
    task_id = started(shop, "terminated")[0]["task_id"]
    last = singleton_workflow(chord([step(shop, "last"), step(shop, "last", "single_step")], step(shop, "last")), "nightly").delay()
    shop.app.control.revoke(task_id, terminate=True)
    assert last.get(timeout=90) == "last"
    assert killed.state == "FAILURE"
    wait_free(shop)
    assert_calls_do_not_overlap(shop)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("broker_url", [slow("redis"), slow("rabbitmq")], indirect=True)
def test_chords_on_two_workers_with_kills_neither_overlap_nor_get_lost(make_shop):
    shop = make_shop(ttl="6", margin="1", SHOP_VISIBILITY="8")
    workers = [shop.start_worker("-c", "3", *STEPS, ready=False) for _ in range(2)]
    for worker in workers:
        worker.wait_ready()
    gates, results = [shop.gate() for _ in range(3)], []
    for call, gate in enumerate(gates):
        header = [step(shop, call, "safe_step", gate=gate) for _ in range(2)] + [step(shop, call, "single_step")]
        results.append(singleton_workflow(chord(header, step(shop, call, "safe_step")), "nightly", hold=60).delay())
        started(shop, 0)
        shop.wait_parked(*results[1:])

    def running(call, number):
        return until(
            lambda: len(found := {line["pid"]: line for line in log_of(shop, event="alive", call=call)}) >= number and found, ""
        )

    os.kill(next(iter(running(0, 2))), signal.SIGKILL)
    running(0, 3)
    shop.open_gate(gates[0])
    victim = next(iter(running(1, 2).values()))["worker"]
    until(lambda: log_of(shop, event="end", call=1), "the step that is acknowledged early has ended")
    next(worker for worker in workers if worker.pid == victim).kill()
    shop.open_gate(gates[1]), shop.open_gate(gates[2])
    assert [result.get(timeout=200) for result in results] == [0, 1, 2]
    wait_free(shop)
    assert_calls_do_not_overlap(shop)


@pytest.mark.parametrize("broker_url", [slow("redis"), slow("rabbitmq")], indirect=True)
def test_workflow_lock_expires_if_a_worker_dies_during_a_step(shop):
    worker = shop.start_worker("-c", "1", *STEPS)
    late = step(shop, "lost", gate=shop.gate())
    first = singleton_workflow(chord([late, step(shop, "late").set(queue=f"late-{worker.name}")], late), "nightly", hold=10).delay()
    started(shop, "lost")
    worker.kill()
    shop.end_sessions(worker)
    second = singleton_workflow(step(shop, "next"), "nightly").delay()
    shop.start_worker("-c", "1", *STEPS)
    assert second.get(timeout=90) == "next"
    assert isinstance(first.result, LockLost)
    other = shop.start_worker("-c", "1", "-Q", f"late-{worker.name}", *STEPS)
    until(lambda: LockLost.__name__ in other.log.read_text(), "the late step fails")
    assert (log_of(shop, call="late"), first.state) == ([], "FAILURE")
    assert_calls_do_not_overlap(shop)


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
def test_step_that_outlasts_the_visibility_timeout_never_overlaps_itself(make_shop, is_killed):
    shop = make_shop(ttl="6", margin="1", SHOP_VISIBILITY="3", SHOP_SETTINGS='{"coord_redeliver_after": false}')
    shop.start_worker("-c", "1", *STEPS)
    gate = shop.gate()
    result = singleton_workflow(step(shop, "long", "safe_step", gate=gate) | step(shop, "last"), "nightly").delay()
    (first,) = started(shop, "long")
    shop.app.control.cancel_consumer(shop.app.conf.task_default_queue, reply=True, limit=1, timeout=60)  # the other gets the copy
    with shop.app.connection_for_read() as connection:
        qos = connection.default_channel.qos
        until(lambda: qos.restore_visible(interval=1) or connection.default_channel.client.hlen("unacked") == 0, "the copy is sent")
    other = shop.start_worker("-c", "1", *STEPS)
    until(lambda: "the other delivery is running" in other.log.read_text(), "the copy waits")
    if is_killed:
        os.kill(first["pid"], signal.SIGKILL)
        started(shop, "long", 2)
    shop.open_gate(gate)
    assert result.get(timeout=60) == "last"
    wait_free(shop)
    assert [line["call"] for line in log_of(shop, event="start")] == ["long"] * (1 + is_killed) + ["last"]


@pytest.mark.slow
def test_long_step_keeps_the_lock_as_long_as_it_can_renew_the_lease(shop):
    shop.start_worker("-c", "2", *STEPS)
    gate = shop.gate()
    canvas = step(shop, "long", gate=gate) | step(shop, "delayed").set(countdown=13) | step(shop, "blocks", blocks_s=80)
    first = singleton_workflow(canvas, "nightly", hold=10).delay()
    began = started(shop, "long")[0]["at"]
    second = singleton_workflow(step(shop, "next"), "nightly").delay()
    until(lambda: log_of(shop, call="long")[-1]["at"] > began + 13e9, "the step has run for longer than hold")
    shop.open_gate(gate)
    pid = started(shop, "blocks")[0]["pid"]
    since = process_started(pid)
    assert is_running(pid, since)
    assert second.get(timeout=60) == "next"
    assert not is_running(pid, since)  # Celery may not have reaped it yet
    assert first.state == "FAILURE"
    assert_calls_do_not_overlap(shop)


@pytest.mark.slow
def test_step_is_stopped_if_an_operator_breaks_the_lock(shop):
    shop.start_worker("-c", "1", *STEPS)
    result = singleton_workflow(step(shop, "long", gate=shop.gate()), "nightly").delay()
    shop.client.lock("/nightly").break_(started(shop, "long")[0]["token"], "a test", force=True)
    assert str(result.get(timeout=60, propagate=False)) == "coord stopped step, because its lock was taken away"


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", "solo", "gevent", "spawn"])
def test_workflows_run_in_other_pools(make_shop, pool):
    shop = make_shop(SHOP_START_METHOD="spawn" if pool == "spawn" else "fork")
    shop.start_worker("-c", "2", "-P", "prefork" if pool == "spawn" else pool, *STEPS)
    canvases = [chord([step(shop, call), step(shop, call, "single_step")], step(shop, call)) for call in range(3)]
    results = [singleton_workflow(canvas, "nightly").delay() for canvas in canvases]
    assert [result.get(timeout=90) for result in results] == [0, 1, 2]
    wait_free(shop)
    assert_calls_do_not_overlap(shop)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_chord_with_a_thousand_members_completes(shop):
    shop.start_worker("-c", "4", *STEPS)
    with shop.client.lock("/nightly"):
        result = singleton_workflow(chord((step(shop, 0) for _ in range(1000)), step(shop, 0)), "nightly").delay()
        shop.wait_parked(result)
    assert result.get(timeout=300) == 0
    wait_free(shop)
    assert len(log_of(shop, event="end")) == 1001
    assert_calls_do_not_overlap(shop)


@pytest.mark.slow
def test_worker_without_the_plugin_fails_a_locked_workflow_and_does_not_release_its_lock(shop):
    queue = f"plain-{shop.app.conf.task_default_queue}"
    (shop.directory / "plain.py").write_text(PLAIN_APP)
    command = [sys.executable, "-m", "celery", "-q", "-A", "plain", "worker", "-P", "solo", "-Q", queue]
    with subprocess.Popen(command, env=environment_of(shop, ROOT), cwd=shop.directory) as plain:
        try:
            guarded = shop.start_worker("-c", "1", *STEPS)
            with pytest.raises(NotRegistered):
                singleton_workflow(step(shop, "never"), "nightly").apply_async(queue=queue).get(timeout=90)
            result = singleton_workflow(step(shop, "plain").set(queue=queue) | step(shop, "guarded"), "nightly").delay()
            assert result.get(timeout=90) == "guarded"
        finally:
            plain.terminate()
    token = shop.client.lock("/nightly").holder().token
    assert [(line["call"], line["token"]) for line in log_of(shop, event="end")] == [("guarded", token)]
    assert "comes from a worker without the plugin" in guarded.log.read_text()


@pytest.mark.slow
def test_outage_stops_running_steps_and_delays_queued_ones(make_shop, start_dev):
    nodes = start_dev("--nodes", "1")
    shop = make_shop(url=nodes.url, ttl="4", margin="1", SHOP_CONSTANTS='{"running.finish.REQUEUE_S_MAX": 2}')
    worker = shop.start_worker("-c", "1", *STEPS)
    gate = shop.gate()
    header = [step(shop, 0, "safe_step", gate=gate), step(shop, 0), step(shop, 0, "single_step")]
    result = singleton_workflow(chord(header, step(shop, 0)), "nightly").delay()
    pid = started(shop, 0)[0]["pid"]
    nodes.signal_nodes(signal.SIGSTOP)
    try:
        until(lambda: not Path(f"/proc/{pid}").exists(), "the running step is killed")
        until(lambda: worker.log.read_text().count("goes back to the broker") >= 3, "the steps go back to the broker")
        shop.open_gate(gate)
    finally:
        nodes.signal_nodes(signal.SIGCONT)
    assert result.get(timeout=120) == 0
    wait_free(shop)
    assert len(log_of(shop, event="end")) == 4
