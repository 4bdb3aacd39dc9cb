"""Many tasks wait for some keys, and processes are killed at random.  None is lost, none runs twice, and all keep their order."""

import bisect
import os
import random
import signal
import time
from collections import defaultdict
from pathlib import Path

import pytest

from tests.coord_celery.conftest import assert_no_overlap
from tests.support.waiting import until

TASK = "in_turn_acknowledged_late"


@pytest.mark.search
@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    ("broker_url", "tasks", "keys", "kills"),
    [
        pytest.param("redis", 40, 4, 1, id="redis-40"),
        pytest.param("redis", 150, 10, 6, id="redis-150"),
        pytest.param("rabbitmq", 150, 10, 6, id="rabbitmq-150"),
        pytest.param("redis", 10_000, 100, 60, id="redis-10000"),
        pytest.param("rabbitmq", 10_000, 100, 60, id="rabbitmq-10000"),
    ],
    indirect=["broker_url"],
)
def test_queue_loses_and_repeats_no_task_whatever_is_killed(make_shop, broker_url, tasks, keys, kills):
    # A killed worker's tasks wait until its session expires.  The other sessions must not expire, or their workers kill tasks.
    ttl = "10" if kills > 1 else "15"
    shop = make_shop(ttl=ttl, margin="1", SHOP_VISIBILITY="5")
    killer = Killer(shop, random.Random(tasks), processes=2 if tasks < 1000 else 4)
    killer.start_workers(2 if kills > 1 else 1)
    names, task, gate = [f"k{number}" for number in range(keys)], shop.task(TASK), shop.gate()
    shop.open_gate(gate)  # with the gate open, runs finish at once
    lot = shop.client.parking("/celery/apps/shop/waiting")
    locks = [shop.lock(TASK, f'name="{name}"') for name in names]
    for lock in locks:
        lock.acquire()
    with shop.app.producer_pool.acquire() as producer:
        for number in range(tasks):
            task.apply_async((names[number % keys], gate), producer=producer, ignore_result=True)

    killer.kill(kills // 3, tasks, shop.waiting)
    until(lambda: shop.waiting() == tasks, "all of them wait", timeout_s=600, poll_s=0.2)
    place = {piece.id: (key.key, number) for key in lot.info(keys).keys for number, piece in enumerate(lot.waiting(key.key, 1000))}
    assert len(place) == tasks
    for lock in locks:
        lock.release()

    log = Path(shop.environment["SHOP_LOG"])
    killer.kill(kills - kills // 3, tasks, lambda: log.exists() and log.read_bytes().count(b'"end"'))
    until(lambda: len({run.task_id for run in shop.runs() if run.end}) == tasks, "none is lost", timeout_s=600, poll_s=0.5)
    until(lambda: not shop.waiting(), "nothing waits", timeout_s=120)

    runs, killed = shop.runs(), killer.killed
    assert_no_overlap(runs, killed=killed)
    latest, last = {run.task_id: run for run in runs}, {run.pid: run for run in runs}
    repeated = [run for run in runs if run.end and run is not latest[run.task_id]]
    # A task runs again only if its process was killed after the end of the body, before the acknowledgement.
    assert all(run.pid in dict(killed) and run is last[run.pid] for run in repeated), "no other task runs twice"
    starts = defaultdict(list)
    for task_id in dict.fromkeys(run.task_id for run in runs):
        starts[place[task_id][0]].append(place[task_id][1])
    late = sum(len(each) - longest_rising(each) for each in starts.values())
    print(f"{tasks} tasks; killed: {killer.workers} workers, {killer.processes} processes; repeated: {len(repeated)}, late: {late}")
    # If a process is killed after it got the lock and before it logged its start, its task loses its place in the order.  The
    # broker redelivers that task alongside the next task of the key.  Two tasks of this key are then in flight, until one of them
    # finds the lock taken and has to wait again, which makes that task late, too.  So each kill can make two tasks late.
    assert late <= 2 * len(killed), "the others run in order"


class Killer:
    """Kills pool processes and workers of a shop at random, and starts other workers instead."""

    def __init__(self, shop, chance, *, processes):
        self.shop, self.chance, self.options = shop, chance, ("-c", str(processes))
        #: (pid, time) of each process that was killed, or that ended with its worker.
        self.killed = []
        self.workers = self.processes = 0

    def start_workers(self, number):
        for worker in [self.shop.start_worker(*self.options, ready=False) for _ in range(number)]:
            worker.wait_ready()

    def kill(self, times, tasks, done):
        """Kill `times` times, evenly spaced while `done()` grows to `tasks`."""
        for number in range(times):
            target = tasks * (number + 1) // (times + 2)
            until(lambda target=target: done() >= target, "the tasks go on", timeout_s=300, poll_s=0.05)
            worker = self.chance.choice([worker for worker in self.shop.workers if worker.process.poll() is None])
            family = worker.family()
            if number % 2:
                self.killed += [(pid, time.monotonic_ns()) for pid, _ in family]
                worker.kill()
                self.workers += 1
                self.shop.start_worker(*self.options, ready=False)
            elif family:
                pid = self.chance.choice(family)[0]
                self.killed.append((pid, time.monotonic_ns()))
                os.kill(pid, signal.SIGKILL)
                self.processes += 1


def longest_rising(numbers):
    """Return the length of the longest increasing subsequence."""
    ends = []  # type: ignore[var-annotated]
    for number in numbers:
        place = bisect.bisect_left(ends, number)
        ends[place : place + 1] = [number]
    return len(ends)
