"""After a failover, only the main process of an idle worker connects."""

import os
import signal

import pytest

from tests.support.waiting import until

PROCESSES = 4


def fill_the_pool(shop, batch):
    gate = shop.gate()
    results = [shop.task("guarded").delay(f"{batch}{number}", gate) for number in range(PROCESSES)]
    for result in results:
        shop.run_of(result.id)

    def task_locks():
        return [row for row in shop.client.list_locks("/", kinds=("lock",)).rows if batch in row.path]

    assert len(task_locks()) == PROCESSES
    shop.open_gate(gate)
    for result in results:
        result.get(timeout=60)
    # A result is stored under the lock, and a process is not idle before its release is answered.
    until(lambda: not task_locks(), "the locks are released")


@pytest.mark.slow
def test_idle_pool_processes_connect_at_their_next_task(start_dev, make_shop):
    cluster = start_dev("--nodes", "3")
    shop = make_shop(cluster)
    shop.start_worker("-c", str(PROCESSES))

    def leader():
        return until(lambda: shop.client.status().leader, "there is a leader")

    fill_the_pool(shop, "before")
    former = leader()
    os.kill(cluster.pids[former.node], signal.SIGKILL)
    until(lambda: leader().term > former.term, "there is a new leader")
    # Meanwhile, every process that wants to has had time to connect.
    back_ms = leader().uptime_ms + 3_000
    until(lambda: leader().uptime_ms > back_ms, "the longest pause of a client is over")
    while_idle = leader().connections
    fill_the_pool(shop, "after")
    assert leader().connections - while_idle >= PROCESSES // 2
    assert len(shop.runs()) == 2 * PROCESSES
