"""Real workers that die, are shut down or are only cut off.  `test_announcing.py` has the cases of one lost run."""

import json
import os
import signal
import time
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from celery import chord, states
from celery.exceptions import ChordError, WorkerLostError
from coord_celery import singleton_workflow
from coord_celery.cluster.paths import lost_path

from coord_core.client.lost_runs import LostRuns
from tests.coord_celery.conftest import on_both_brokers
from tests.coord_celery.relay import Relay
from tests.support.cluster.nodes import Nodes
from tests.support.tiers import more, slow
from tests.support.waiting import until

TASKS = ("-I", "tests.coord_celery.lost.tasks")
#: Short, because a loss takes two TTLs to show.
TTL = {"ttl": "4", "margin": "0.5"}
SHOP = "tests.coord_celery.shop"


def start(shop, task, name, gate=None, **options):
    """Publish a task with an errback, and wait until it runs."""
    signature = shop.app.signature(task, (name, gate or shop.gate()))
    result = signature.apply_async(link_error=shop.app.signature("errback"), **options)
    shop.run_of(result.id)
    return result


def errbacks(shop):
    file = shop.directory / "errbacks"
    return file.read_text().splitlines() if file.exists() else []


def lost_runs(shop):
    return LostRuns(shop.client, lost_path("shop"))


def wait_announced(shop, count):
    def are_announced():
        runs = lost_runs(shop).reported().runs
        return len(runs) == count and all(run.is_announced for run in runs)

    until(are_announced, "the losses are announced", timeout_s=120, poll_s=0.1)


def assert_lost(result, worker):
    with pytest.raises(WorkerLostError, match=f"the worker {worker.name}@localhost was"):
        result.get(timeout=120)


@pytest.mark.parametrize("pool", [more("prefork"), slow("threads"), slow("gevent")])
def test_tasks_of_a_killed_worker_fail_when_the_next_worker_starts(make_shop, pool):
    """Only the main process is killed, and the next worker has the same name."""
    shop = make_shop(**TTL)
    dying = shop.start_worker("-P", pool, "-c", "6", *TASKS)
    names = (f"{SHOP}.guarded", f"{SHOP}.limited", f"{SHOP}.guarded_and_retried", "second attempt")
    results = [start(shop, name, f"k{number}") for number, name in enumerate(names)]
    member = shop.task("guarded").s("member", shop.gate())
    member_id = member.freeze().id
    body = chord([member], shop.task("add_up").s()).delay()
    shop.run_of(member_id)
    duplicate = shop.task("guarded").delay("k0")
    assert duplicate.id == results[0].id
    dying.kill()
    until(lambda: lost_runs(shop).due().total == 5, "the runs are lost", timeout_s=120, poll_s=0.1)

    shop.start_worker("-P", pool, "-c", "1", *TASKS, "-n", f"{dying.name}@localhost")
    for result in (*results, duplicate):
        assert_lost(result, dying)
    with pytest.raises(ChordError, match="WorkerLostError"):
        body.get(timeout=120, follow_parents=False)
    wait_announced(shop, 5)
    assert sorted(errbacks(shop)) == sorted(f"{each.id} WorkerLostError k{number}" for number, each in enumerate(results))

    again = shop.task("guarded").delay("k0")
    assert again.id != duplicate.id
    again.get(timeout=120)
    wait_announced(shop, 4)


@pytest.mark.slow
def test_task_fails_once_if_its_pool_process_is_killed_before_its_worker(make_shop):
    """The worker has reported the first task, and dies before it reports the second.  Only the errbacks show their ends."""
    shop = make_shop(**TTL)
    dying = shop.start_worker("-c", "2", *TASKS)
    reported = start(shop, f"{SHOP}.guarded", "k0", ignore_result=True)
    os.kill(shop.run_of(reported.id).pid, signal.SIGKILL)
    until(lambda: errbacks(shop), "the worker calls the errback", timeout_s=120)
    time.sleep(3)  # nothing shows that the worker has withdrawn the will

    unreported = start(shop, f"{SHOP}.guarded", "k1")
    lock = shop.lock("guarded", 'name="k1"')
    assert lock.holder() is not None
    shop.app.control.broadcast("hang")
    until((shop.directory / "hangs").exists, "the loop of the worker hangs")
    os.kill(shop.run_of(unreported.id).pid, signal.SIGKILL)
    until(lambda: lock.holder() is None, "the worker frees the lock")
    dying.kill()

    shop.start_worker("-c", "1", *TASKS)
    with pytest.raises(WorkerLostError):
        unreported.get(timeout=60)
    until(lambda: len(errbacks(shop)) >= 2 and not lost_runs(shop).due().total, "the loss is announced")
    assert errbacks(shop) == [f"{reported.id} WorkerLostError k0", f"{unreported.id} WorkerLostError k1"]


@pytest.mark.slow
@on_both_brokers
def test_task_with_acks_late_runs_again_and_does_not_fail(make_shop):
    shop = make_shop(**TTL)
    gate = shop.gate()
    dying = shop.start_worker("-c", "1", *TASKS)
    result = start(shop, f"{SHOP}.guarded_and_redelivered", "k", gate)
    dying.kill()
    shop.open_gate(gate)
    until(lambda: lost_runs(shop).due().total, "the run is lost", timeout_s=120, poll_s=0.1)
    shop.start_worker("-c", "1", *TASKS)
    result.get(timeout=120)
    wait_announced(shop, 0)
    assert errbacks(shop) == []


@pytest.mark.slow
@on_both_brokers
def test_task_of_the_pool_solo_runs_again_with_rabbitmq_and_fails_with_redis(make_shop, broker_url):
    """Redis would deliver it only after the visibility timeout."""
    shop = make_shop(**TTL)
    dying, gate = shop.start_worker("-P", "solo", *TASKS), shop.gate()
    result = start(shop, f"{SHOP}.guarded", "k", gate)
    dying.kill()
    shop.open_gate(gate)
    until(lambda: lost_runs(shop).due().total, "the run is lost", timeout_s=120, poll_s=0.1)
    shop.start_worker("-P", "solo", *TASKS)
    if broker_url.startswith("redis"):
        assert_lost(result, dying)
    else:
        result.get(timeout=120)
        assert errbacks(shop) == []


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_task_that_a_cold_shutdown_stops_fails_without_another_worker(shop, pool):
    worker = shop.start_worker("-P", pool, "-c", "2", *TASKS)
    result = start(shop, f"{SHOP}.guarded", "k")
    late = start(shop, f"{SHOP}.guarded_and_redelivered", "k")
    shop.app.backend.client.client_pause(500)  # the worker has to wait for Redis
    worker.stop(signal.SIGQUIT)
    assert_lost(result, worker)
    assert errbacks(shop) == [f"{result.id} WorkerLostError k"]
    assert late.state == states.PENDING


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "signum", "logged"), [("prefork", signal.SIGTERM, "Warm shutdown"), ("threads", signal.SIGQUIT, "kill_job")]
)
def test_task_fails_if_its_worker_is_killed_during_a_shutdown(make_shop, pool, signum, logged):
    """Celery cannot stop a thread, so even a cold shutdown waits for it."""
    shop = make_shop(**TTL)
    dying = shop.start_worker("-P", pool, "-c", "1", *TASKS)
    result = start(shop, f"{SHOP}.guarded", "k")
    shop.start_worker("-c", "1", *TASKS)
    dying.process.send_signal(signum)
    until(lambda: logged in dying.log.read_text(), "it shuts down")
    dying.kill()
    assert_lost(result, dying)


@pytest.mark.slow
def test_operator_ends_the_sessions_of_a_dead_and_of_a_live_worker(make_shop):
    """The live one fails its task itself."""
    shop = make_shop(**TTL)
    dead = shop.start_worker("-c", "1", *TASKS)
    lost = start(shop, f"{SHOP}.guarded", "dead")
    dead.kill()
    live = shop.start_worker("-c", "1", *TASKS)
    stopped = start(shop, f"{SHOP}.guarded", "live")
    shop.end_sessions(dead, live)
    assert_lost(lost, dead)
    with pytest.raises(WorkerLostError, match="coord stopped"):
        stopped.get(timeout=120)
    wait_announced(shop, 1)
    assert sorted(line.split()[0] for line in errbacks(shop)) == sorted([lost.id, stopped.id])


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_workflow_fails_if_its_step_is_lost_and_the_next_call_runs(make_shop, pool):
    """A thread may outlive its worker's session, so its workflow keeps the lock for `hold`."""
    shop = make_shop(**TTL)
    dying, gate = shop.start_worker("-P", pool, "-c", "3", *TASKS), shop.gate()
    steps = {"guarded": shop.task("guarded").si("k", gate)}
    steps |= {name: shop.app.signature(f"{name} step", (gate,)) for name in ("plain", "rated")}
    hold = 600 if pool == "prefork" else 30
    workflows = [
        singleton_workflow(step | shop.task("follow").s(), name, on_conflict="skip", hold=hold) for name, step in steps.items()
    ]
    calls = [workflow.delay() for workflow in workflows]
    until(lambda: len(shop.runs()) == 2 and Path(f"{gate}-reached").exists(), "the steps run")
    dying.kill()
    shop.open_gate(gate)
    shop.start_worker("-c", "3", *TASKS)
    for call in calls:
        assert_lost(call, dying)

    wait_announced(shop, 3)
    for call in [workflow.delay() for workflow in workflows]:
        assert call.get(timeout=120)[0] == "followed"
    wait_announced(shop, 0)


@pytest.mark.slow
def test_worker_that_thaws_does_not_call_the_errbacks_again(make_shop):
    shop = make_shop(**TTL)
    frozen, gate = shop.start_worker("-c", "2", *TASKS), shop.gate()
    step = shop.app.signature("plain step", (gate,)).on_error(shop.app.signature("errback"))
    results = [singleton_workflow(step, "plain").delay(), start(shop, f"{SHOP}.guarded", "k")]
    until(Path(f"{gate}-reached").exists, "the step runs")
    family = [frozen.pid, *(pid for pid, _ in frozen.family())]
    for pid in family:
        os.kill(pid, signal.SIGSTOP)
    try:
        shop.start_worker("-c", "1", *TASKS)
        wait_announced(shop, 2)
    finally:
        for pid in family:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    frozen.stop()  # it waits for the end of its tasks
    for result in results:
        assert_lost(result, frozen)
    assert len(errbacks(shop)) == 2


@pytest.mark.slow
def test_each_call_after_a_kill_gets_an_outcome(make_shop):
    shop = make_shop(**TTL)
    dying, gate = shop.start_worker("-c", "2", *TASKS), shop.gate()
    guarded = shop.task("guarded")
    lost = [start(shop, guarded.name, name, gate) for name in ("at once", "later")]
    with_own_id = guarded.apply_async(("later",), task_id="own")
    shop.start_worker("-c", "2", *TASKS)
    dying.kill()
    stand_in = until(lambda: (call := guarded.delay("at once")).id != lost[0].id and call, "the worker is suspected")
    assert stand_in.get(timeout=120)
    with suppress(WorkerLostError):  # it runs if it finds the lock free before the loss is announced
        with_own_id.get(timeout=120)
    for result in lost:
        assert_lost(result, dying)
    assert guarded.delay("later").get(timeout=120)


@pytest.mark.slow
@pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)
def test_callers_get_the_failure_with_rpc(make_shop):
    shop = make_shop(**TTL, SHOP_SETTINGS=json.dumps({"result_backend": "rpc://"}))
    dying = shop.start_worker("-c", "1", *TASKS)
    first = shop.task("guarded").delay("k", shop.gate())
    shop.run_of(first.id)
    duplicate = shop.task("guarded").apply_async(("k",), task_id="own")
    dying.kill()
    shop.start_worker("-c", "1", *TASKS)
    for result in (first, duplicate):
        assert_lost(result, dying)


# --- No false failures, with the default TTL --------------------------------------------------------------------------------------


def outlast(shop, worker, fault, seconds):
    """Run a singleton task and a limited one through a fault, beside a worker that would announce their loss."""
    gate = shop.gate()
    results = [start(shop, name, "k", gate) for name in (f"{SHOP}.guarded", "goes on")]
    shop.workers[0].wait_ready()
    fault(True)
    try:
        time.sleep(seconds)  # the length of the fault is what is tested
    finally:
        fault(False)
    until(lambda: "has its permits again" in worker.log.read_text(), "the limited task counts again", timeout_s=120)
    until(lambda: len(shop.runs()) == 3, "the singleton task is repeated", timeout_s=120)

    # A later loss has been announced, so the doubt about these runs is over, too.
    witness = shop.start_worker("-c", "1", "-Q", f"{shop.environment['SHOP_QUEUE']}-witness", *TASKS)
    lost = start(shop, f"{SHOP}.guarded", "witness", queue=f"{shop.environment['SHOP_QUEUE']}-witness")
    witness.kill()
    assert_lost(lost, witness)
    wait_announced(shop, 1)
    assert not any(result.ready() for result in results)
    shop.open_gate(gate)
    for result in results:
        result.get(timeout=120)
    assert errbacks(shop) == [f"{lost.id} WorkerLostError witness"]


def start_bystander(shop):
    shop.start_worker("-c", "1", "-Q", f"{shop.environment['SHOP_QUEUE']}-idle", *TASKS, ready=False)


@pytest.fixture
def own_cluster(start_dev):
    return start_dev("--nodes", "1")


@pytest.fixture
def nodes():
    with Nodes(1, network="proxy") as nodes:
        nodes.start_all()
        yield nodes


@pytest.mark.slow
def test_outage_of_thirty_seconds_fails_no_task(own_cluster, make_shop):
    shop = make_shop(own_cluster, ttl="15", url=own_cluster.url)
    start_bystander(shop)
    worker = shop.start_worker("-c", "3", *TASKS)
    outlast(shop, worker, lambda is_on: own_cluster.signal_nodes(signal.SIGSTOP if is_on else signal.SIGCONT), 30)


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "also_from_broker"), [("prefork", False), ("prefork", True), ("threads", True)])
def test_worker_that_is_cut_off_for_twenty_seconds_fails_no_task(nodes, make_shop, broker_url, pool, also_from_broker):
    url = nodes.url().partition("?")[0]
    shop = make_shop(SimpleNamespace(url=url), ttl="15", url=url)
    start_bystander(shop)
    with closing(Relay(broker_url)) as to_broker:
        direct = shop.environment
        shop.environment = direct | {
            "SHOP_COORD_URL": url.replace("://", "://n1@")
        }  # the proxies take it for a client on n1's host
        if also_from_broker:
            shop.environment |= {"SHOP_BROKER": to_broker.url, "SHOP_RESULTS": to_broker.url}
        worker = shop.start_worker("-P", pool, "-c", "3", *TASKS)
        shop.environment = direct

        def cut_off(is_on):
            (nodes.network.block if is_on else nodes.network.unblock)([("n1", "n1")])
            to_broker.fault = "closed" if is_on else None

        outlast(shop, worker, cut_off, 20)
