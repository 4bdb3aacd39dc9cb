"""Outages of coord while thousands of tasks wait, are paced and are retried, in quorum queues.  Each task runs exactly once."""

import json
import signal
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

#: Without `confirm_publish`, RabbitMQ loses calls with a countdown if hundreds are published at once.
SETTINGS = {
    "task_default_queue_type": "quorum",
    "task_default_exchange_type": "topic",
    "broker_transport_options": {"confirm_publish": True},
}


@pytest.mark.search
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)
@pytest.mark.parametrize(
    ("tasks", "outages_s"),
    [
        pytest.param(100, [20], id="100"),
        pytest.param(2_000, [20, 80, 20], id="2000"),  # five minutes
    ],
)
def test_no_task_is_lost_or_repeated_during_outages(make_shop, start_dev, rabbitmq, tasks, outages_s):
    nodes = start_dev("--nodes", "3")
    shop = make_shop(url=nodes.url, ttl="15", SHOP_SETTINGS=json.dumps(SETTINGS))
    for worker in [shop.start_worker("-c", "4", ready=False) for _ in range(2)]:
        worker.wait_ready()
    expected = Counter()
    with shop.app.producer_pool.acquire() as producer:
        for number in range(tasks):
            task, runs = [("in_turn", 1), ("paced_quickly", 1), ("retried_by_turns", 3)][number % 3]
            name = f"k{number // 3 % 20}"
            result = shop.task(task).apply_async((name,), producer=producer, ignore_result=True, countdown=number % 4)
            expected.update((result.id, retry) for retry in range(runs))

    log = Path(shop.environment["SHOP_LOG"])

    def started():
        return Counter((line["task_id"], line["retries"]) for line in read_json_lines(log) if line["event"] == "start")

    for number, outage_s in enumerate(outages_s):
        part = sum(expected.values()) * (number + 1) // (len(outages_s) + 2)
        until(lambda part=part: len(started()) >= part, "a part has run", timeout_s=900, poll_s=0.5)
        nodes.signal_nodes(signal.SIGSTOP)
        time.sleep(outage_s)
        nodes.signal_nodes(signal.SIGCONT)
    until(lambda: len(started()) >= len(expected), "all have run", timeout_s=900, poll_s=0.5)
    empty = f"{shop.app.conf.task_default_queue}\t0"
    until(lambda: empty in rabbitmq.control("list_queues", "name", "messages").splitlines(), "no message is left")
    assert started() == expected
