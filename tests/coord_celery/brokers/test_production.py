"""Real workers with the defaults, and with the decisions of production.md as the page has them."""

import json
import os
import signal

import pytest

from tests.coord_celery.conftest import assert_no_overlap
from tests.coord_celery.manual import quorum_settings, settings_without_prefetching
from tests.coord_celery.processes import is_running
from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S, until


@pytest.fixture
def production_shop(make_shop):
    def make(**settings):
        return make_shop(SHOP_SETTINGS=json.dumps(settings), SHOP_FLOW="1")

    return make


def assert_each_kind_of_task_runs_once(shop):
    """The worker needs two processes: one holds a lock, while the other moves the next calls into the cluster."""
    gate = shop.gate()
    in_turn = shop.task("in_turn_acknowledged_late")
    holder = in_turn.delay("lock", gate)
    shop.run_of(holder.id)
    waiting = [in_turn.delay("lock") for _ in range(2)]
    shop.wait_parked(*waiting)
    shop.open_gate(gate)

    results = [holder, *waiting]
    results += [shop.task("limited").delay("limit") for _ in range(3)]
    results += [shop.task("paced_quickly").delay("rate") for _ in range(3)]
    results.append(shop.task("guarded").apply_async(("countdown",), countdown=1))
    results.append(shop.app.tasks["render"].delay(group="debounce", call=0))
    for result in results:
        result.get(TIMEOUT_S)

    assert [run.task_id for run in shop.runs_of("lock")] == [result.id for result in (holder, *waiting)]
    assert_no_overlap(shop.runs_of("lock"))
    assert [len(shop.runs_of(name)) for name in ("limit", "rate", "countdown")] == [3, 3, 1]


@pytest.mark.parametrize(
    "options", [more("-c 2"), slow("--autoscale 2,1"), slow("-c 2 -P threads"), slow("-c 2 -P gevent"), slow("-c 2 -P eventlet")]
)
def test_worker_on_redis_prefetches_nothing_and_runs_each_kind_of_task(production_shop, redis_client, options):
    """This setting, the lease and safe fetching change the same channel of kombu, so one could undo another."""
    shop = production_shop(**settings_without_prefetching(is_redis=True))
    gate = shop.gate()
    results = [shop.task("guarded").delay(f"busy-{number}", gate) for number in range(5)]
    worker = shop.start_worker(*options.split())
    until(lambda: len(shop.runs()) == 2, "the worker is full")

    hostname = f"{worker.name}@localhost"
    assert until(shop.app.control.inspect([hostname]).reserved, "the worker answers") == {hostname: []}
    assert redis_client.llen(shop.app.conf.task_default_queue) == 3

    shop.open_gate(gate)
    for result in results:
        result.get(TIMEOUT_S)
    assert_each_kind_of_task_runs_once(shop)


@pytest.mark.slow
def test_task_of_a_full_worker_on_redis_runs_again_after_a_kill(production_shop):
    shop = production_shop(coord_redeliver_after=10, **settings_without_prefetching(is_redis=True))
    worker = shop.start_worker("-c", "1")
    gate = shop.gate()
    result = shop.task("guarded_and_redelivered").delay("a", gate)
    first = shop.run_of(result.id)
    worker.kill()
    shop.end_sessions(worker)
    shop.open_gate(gate)
    shop.start_worker("-c", "1")
    assert result.get(TIMEOUT_S) > first.token


@pytest.mark.more
@pytest.mark.xdist_group("celery")
@pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)
@pytest.mark.parametrize(
    "settings", [{}, quorum_settings() | settings_without_prefetching(is_redis=False)], ids=["defaults", "quorum"]
)
def test_worker_on_rabbitmq_runs_each_kind_of_task(production_shop, settings):
    shop = production_shop(**settings)
    shop.start_worker("-c", "2")
    assert_each_kind_of_task_runs_once(shop)


@pytest.mark.slow
def test_sigterm_to_all_processes_kills_the_running_task(production_shop):
    """This is what systemd does without `KillMode=mixed`."""
    shop = production_shop()
    worker = shop.start_worker("-c", "1")
    result = shop.task("guarded").delay("a", shop.gate())
    run = shop.run_of(result.id)
    start_times = dict(worker.family())
    for pid in (worker.pid, *start_times):
        os.kill(pid, signal.SIGTERM)
    until(lambda: not is_running(run.pid, start_times[run.pid]), "the pool process has ended")
    assert shop.run_of(result.id).end is None
