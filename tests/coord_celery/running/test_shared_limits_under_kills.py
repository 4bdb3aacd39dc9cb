"""Shared limits and debounce on two real workers that are killed.  A seed draws the calls."""

import os
import random
import signal
import time
from collections import defaultdict
from pathlib import Path

import pytest

from tests.coord_celery.flow import CRM, LIMITS
from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

pytestmark = pytest.mark.search

CALLS = 90


def runs_of(shop):
    """Return the first line of each run, with the time at which it was last alive, in the order of their starts."""
    runs = {}
    for line in read_json_lines(Path(shop.environment["SHOP_LOG"])):
        runs.setdefault((line["pid"], line["token"]), line).update(seen=line["at"], has_ended=line["event"] == "end")
    return sorted(runs.values(), key=lambda run: run["at"])


def play(shop, rng):
    """Make the calls.  Meanwhile, kill a pool process and a worker while they work.  Return (task, group, time, result) of each."""
    calls, workers = [], [shop.start_worker("-c", "3", ready=False) for _ in range(2)]
    for worker in workers:
        worker.wait_ready()
    for call in range(CALLS):
        name = rng.choice(("pull", "push", "commit", "query", "query", "export", f"crm{rng.randrange(15)}", "render", "render"))
        group = rng.choice("aaab")
        calls.append((name, group, time.monotonic_ns(), shop.app.tasks[name].delay(group, call)))
        time.sleep(0.03)
        if call in (CALLS // 3, 2 * CALLS // 3):
            pid = until(lambda: runs_of(shop), "a task has started")[-1]["pid"]
            if call == CALLS // 3:
                os.kill(pid, signal.SIGKILL)
            else:
                next((each for each in workers if pid in dict(each.family())), workers[0]).kill()
    return calls


@pytest.mark.parametrize("broker_url", ["redis", "rabbitmq"], indirect=True)
@pytest.mark.parametrize("seed", range(4))
def test_no_limit_is_exceeded_and_no_call_is_lost(make_shop, seed, broker_url):
    shop = make_shop(ttl="5", margin="1", SHOP_FLOW="1", SHOP_VISIBILITY="6")
    calls = play(shop, random.Random(seed))
    served = [result.get(timeout=120) for *_, result in calls]
    runs, holders = runs_of(shop), defaultdict(list)
    for run in runs:
        limits = [(each.path(each.key and run["group"]), each.limit) for each in LIMITS.get(run["task"], ())]
        for path, limit in limits or [(run["group"], 1)]:
            assert len([other for other in holders[path] if other["seen"] > run["at"]]) < limit, f"{path} is exceeded by {run}"
            assert limit > 1 or all(other["token"] < run["token"] for other in holders[path])
            holders[path].append(run)
    assert all(run["at"] - calls[0][2] >= number * 1e8 for number, run in enumerate(holders[CRM.path()])), "over the rate"
    starts = {run["call"]: run for run in runs if run["has_ended"]}
    for number, ((name, group, made, _), by) in enumerate(zip(calls, served, strict=True)):
        assert by == number or (name == "render" and by > number and calls[by][:2] == (name, group))
        assert starts[by]["at"] > made
    for group in "ab":
        rendered = [run["call"] for run in holders[group]]
        assert rendered == sorted(rendered)
