"""Debounced, replaced and lost calls with real brokers and workers."""

import json

import pytest
from celery import states

from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.xdist_group("celery")

SETTINGS = {
    "defaults": {},
    "rpc": {"result_backend": "rpc://"},
    "quorum": {"task_default_queue_type": "quorum", "task_default_exchange_type": "topic"},
}


@pytest.mark.parametrize(
    ("broker_url", "settings", "pool"),
    [
        more("redis", "defaults", "prefork"),
        slow("redis", "defaults", "gevent"),
        slow("rabbitmq", "rpc", "prefork"),
        slow("rabbitmq", "quorum", "threads"),
    ],
    indirect=["broker_url"],
)
def test_newest_calls_and_the_duplicate_of_a_purged_task_run(make_shop, settings, pool):
    constants = {"pending.dispatcher.LOST_S": 1, "pending.probes.LOST_S": 1, "pending.dispatcher.POLL_INTERVAL_S": 0.2}
    shop = make_shop(SHOP_SETTINGS=json.dumps(SETTINGS[settings]), SHOP_CONSTANTS=json.dumps(constants))
    lost = [shop.task("guarded").delay("lost") for _ in range(2)]
    assert shop.app.control.purge() == 1
    debounced = [shop.task("debounced").delay("page") for _ in range(5)]
    replaced = [shop.task("newest").delay("price") for _ in range(5)]

    shop.start_worker("-c", "2", "-P", pool)
    values = [result.get(TIMEOUT_S) for result in (*replaced, *debounced, *lost)]
    assert [value is None for value in values] == [True] * 4 + [False] * 8
    assert {result.state for result in replaced} == {states.SUCCESS}
    assert sorted(run.task_id for run in shop.runs()) == sorted([lost[0].id, debounced[0].id, replaced[-1].id])
