"""`@limited_task`: how many tasks of a key run at a time, and how often they start."""

import time

import pytest
from coord_celery.waiting.parking import parking_path

from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("celery")


@pytest.fixture
def shop(busy_shop):
    return busy_shop


def running(shop, name):
    return [run.task_id for run in shop.runs_of(name) if run.end is None]


@pytest.mark.more
def test_as_many_tasks_run_as_there_are_permits_and_the_others_wait(shop, name):
    """The worker has a process to spare, and serves another key with it."""
    gates, limited = [shop.gate() for _ in range(4)], shop.task("limited")
    results = []
    for gate in gates[:2]:
        results.append(limited.delay(name, gate))
        shop.run_of(results[-1].id)
    for gate in gates[2:]:
        results.append(limited.delay(name, gate))
        shop.wait_parked(results[-1])
    assert limited.delay(f"{name}-other").get(timeout=60)
    shop.open_gate(gates[1])
    until(lambda: running(shop, name) == [results[0].id, results[2].id], "the third has the place of the second")
    for gate in gates:
        shop.open_gate(gate)
    assert len({result.get(timeout=60) for result in results}) == 4


def test_limit_can_be_changed_while_tasks_run(shop, name):
    """Each run calculates the limit, and waiting tasks start as soon as one run has reported a higher one."""
    gate, limited = shop.gate(), shop.task("limited")
    results = [limited.delay(name, gate) for _ in range(2)]
    until(lambda: len(running(shop, name)) == 2, "two run")
    results.append(limited.delay(name, gate))
    shop.wait_parked(results[-1])
    (shop.directory / f"limit-{name}").write_text("3")
    results.append(limited.delay(name, gate))
    until(lambda: len(running(shop, name)) == 3, "three run")
    shop.wait_parked(results[-1])
    shop.open_gate(gate)
    for result in results:
        assert result.get(timeout=60)


def test_task_without_a_permit_is_skipped_if_so_configured(shop, name):
    gate = shop.gate()
    first = shop.task("limited_or_skipped").delay(name, gate)
    shop.run_of(first.id)
    assert shop.task("limited_or_skipped").delay(name).get(timeout=60) is None
    shop.open_gate(gate)
    assert first.get(timeout=60)


def test_no_second_has_more_starts_than_the_rate(shop, name):
    """Waiting tasks also use most of the starts that the rate allows."""
    sent = time.monotonic_ns()
    results = [shop.task("paced_quickly").delay(name) for _ in range(11)]
    for result in results:
        result.get(timeout=60)
    starts = [(run.start - sent) / 1e9 for run in shop.runs_of(name)]
    # Measure from the publish: two starts can be closer together, because a process may start long after it was allowed to.
    assert all(start >= number // 5 for number, start in enumerate(starts)), starts


def test_runs_within_the_burst_allowance_start_without_delay(shop, name):
    for result in [shop.task("paced_after_a_burst").delay(name) for _ in range(3)]:
        result.get(timeout=60)
    fourth = shop.task("paced_after_a_burst").delay(name)
    shop.wait_parked(fourth)
    assert fourth.state == "WAITING"
    lot = shop.client.parking(parking_path(shop.app))
    assert any(lot.unpark(key.key, fourth.id) for key in lot.info().keys)  # other tests share the shop
