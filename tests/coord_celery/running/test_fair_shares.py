"""Two real workers, one of which is killed, share limits fairly.  With `-s`, the tests print what they have measured."""

import os
import signal
import time
from collections import Counter
from itertools import accumulate
from pathlib import Path

import pytest

from tests.coord_celery.crowd import TOKENS
from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

pytestmark = [
    pytest.mark.search,
    pytest.mark.timeout(1200),
    pytest.mark.parametrize("broker_url", ["redis", "rabbitmq"], indirect=True),
]

BACKLOG, PAUSE_S = 20_000, 5
#: A run may log its start this long after the cluster has allowed it.
LAG_S = 2


@pytest.fixture
def shop(make_shop, broker_url):
    shop = make_shop(ttl="8", margin="1", SHOP_CROWD="1", SHOP_VISIBILITY="10")
    for worker in [shop.start_worker("-c", "4", ready=False) for _ in range(2)]:
        worker.wait_ready()
    return shop


def starts(shop, **like):
    lines = read_json_lines(Path(shop.environment["SHOP_LOG"])) if Path(shop.environment["SHOP_LOG"]).exists() else ()
    found = [line | {"at": line["at"] / 1e9} for line in lines if line["event"] == "start" and like.items() <= line.items()]
    return sorted(found, key=lambda line: line["at"])


def kill(shop, *, worker):
    """Kill the pool process that has started a task last, or its worker.  Another one takes its place."""
    pid = starts(shop)[-1]["pid"]
    if worker:
        next(each for each in shop.workers if each.process.poll() is None and pid in dict(each.family())).kill()
        shop.start_worker("-c", "4")
    else:
        os.kill(pid, signal.SIGKILL)


def assert_within_limit(runs, limit):
    ended = [run for run in runs if run.end]
    assert (
        max(accumulate(step for _, step in sorted([*((run.start, 1) for run in ended), *((run.end, -1) for run in ended)])))
        <= limit
    )


def call_until_it_starts(shop, tenant):
    """Return for how many seconds a call has waited."""
    before, sent = len(starts(shop, tenant=tenant)), time.monotonic()
    shop.app.tasks["prompt"].delay(tenant, 10)
    until(lambda: len(starts(shop, tenant=tenant)) > before, "the small tenant's call starts", timeout_s=600, poll_s=0.5)
    return starts(shop, tenant=tenant)[before]["at"] - sent


def test_small_tenant_is_served_beside_a_backlog_at_a_shared_rate_with_weights_and_a_pause(shop):
    began = time.monotonic()
    shop.app.tasks["prompt"].delay_many(("big", 1 + number % 9) for number in range(BACKLOG))
    first_s, moved = call_until_it_starts(shop, "small"), time.monotonic()  # it stands behind the backlog in the broker
    waits = [call_until_it_starts(shop, "small") for _ in range(20)]
    calm = time.monotonic()
    after_kills = []
    for worker in (False, True):
        kill(shop, worker=worker)
        after_kills += [call_until_it_starts(shop, "small") for _ in range(10)]
    asked = time.monotonic()
    TOKENS.pause(PAUSE_S, app=shop.app)
    paused = time.monotonic()
    call_until_it_starts(shop, "small")
    until(lambda: starts(shop)[-1]["at"] > asked + PAUSE_S + 3, "tasks go on after the pause", poll_s=0.5)

    runs = starts(shop)
    assert shop.waiting() > BACKLOG / 2, "the small tenant has not waited for the backlog"
    assert not [run for run in runs if paused + LAG_S < run["at"] < asked + PAUSE_S], "no task starts during the pause"
    used = [0, *accumulate(run["size"] for run in runs)]
    ahead = [used[number] - 100 * run["at"] for number, run in enumerate(runs)]
    assert max(now - least for now, least in zip(ahead, accumulate(ahead, min), strict=True)) <= 20 + 100 * LAG_S
    big = {run["task_id"] for run in runs if run["tenant"] == "big"}
    assert_within_limit([run for run in shop.runs() if run.task_id in big], 2)

    def speed(start, end):
        part = [run for run in runs if start <= run["at"] < end]
        return f"{len(part) / (end - start):.1f} starts and {sum(run['size'] for run in part) / (end - start):.0f} tokens a second"

    print(f"\nwhile the backlog moves to the cluster: {speed(began, moved)}; the small tenant waits {first_s:.0f} s")
    print(f"afterwards: {speed(moved, calm)}; it waits at most {max(waits):.2f} s")
    print(f"with kills: {speed(calm, asked)}; it waits at most {max(after_kills):.2f} s")
    in_pause = [run["at"] - paused for run in runs if paused < run["at"] < asked + PAUSE_S]
    print(f"in the pause: {len(in_pause)} starts, the last after {max(in_pause, default=0):.2f} s")
    print(f"in the second after it: {speed(asked + PAUSE_S, asked + PAUSE_S + 1)}")


def test_task_with_three_limits_that_are_always_busy_gets_its_turn(shop):
    """The limits are locks, so the task waits for earlier calls.  The backlog of later calls must not keep it out."""
    for number in range(400):
        for name in "abc":
            shop.app.tasks[name].delay()
        if number in range(10, 90, 10):
            shop.app.tasks["abc"].delay()

    def wait_for_starts(count):
        def have_started():
            return len({run["task_id"] for run in starts(shop, task="abc")}) >= count

        until(have_started, f"{count} calls of the task start", timeout_s=300, poll_s=0.5)

    wait_for_starts(4)
    kill(shop, worker=False)
    wait_for_starts(6)
    kill(shop, worker=True)
    wait_for_starts(8)

    runs = starts(shop)
    assert max(Counter(run["task"] for run in runs).values()) < 400, "it has not waited for the backlogs"
    for name in "abc":
        ids = {run["task_id"] for run in runs if name in run["task"]}
        assert_within_limit([run for run in shop.runs() if run.task_id in ids], 1)
    print(f"\nstarts so far: {dict(Counter(run['task'] for run in runs))}")
