"""Delayed messages in RabbitMQ: debounced calls stop no worker, and what brokers.md says of quorum queues."""

import json

import pytest

from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.xdist_group("celery")
on_rabbitmq = pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)

CLASSIC = {"worker_prefetch_multiplier": 1}
QUORUM = CLASSIC | {"task_default_queue_type": "quorum", "task_default_exchange_type": "topic"}
SETTINGS = {"classic": CLASSIC, "quorum with a direct exchange": QUORUM | {"task_default_exchange_type": "direct"}}


@on_rabbitmq
@pytest.mark.parametrize("kind", [slow("classic"), more("quorum with a direct exchange")])
def test_debounced_calls_stop_no_worker(make_shop, kind):
    shop = make_shop(SHOP_SETTINGS=json.dumps(SETTINGS[kind]))
    shop.start_worker("-c", "1")
    for number in range(5):
        shop.task("debounced_for_an_hour").delay(f"k{number}")
    assert shop.task("follow").delay("now").get(TIMEOUT_S) == ["followed", "now"]


@pytest.mark.slow
@on_rabbitmq
def test_move_to_a_quorum_queue_loses_no_call(make_shop):
    """These are the steps of brokers.md.  At the switch, old calls run, wait in the cluster, and count down."""
    old = make_shop(SHOP_SETTINGS=json.dumps(CLASSIC))
    new_settings = QUORUM | {"task_default_queue": f"{old.app.conf.task_default_queue}-quorum"}
    new = make_shop(SHOP_SETTINGS=json.dumps(new_settings | {"coord_namespace": old.environment["SHOP_NAMESPACE"]}))
    old_worker = old.start_worker("-c", "3")
    gate = old.gate()
    results = [old.task("in_turn").delay("k", gate)]
    old.run_of(results[0].id)
    results.append(old.task("in_turn").delay("k"))
    old.wait_parked(results[-1])

    new.start_worker("-c", "2")
    results.append(new.task("in_turn").delay("k"))
    old.wait_parked(results[-1])
    results += [shop.task("in_turn").apply_async(("k",), countdown=2) for shop in (old, new)]
    old.open_gate(gate)
    for result in results:
        result.get(TIMEOUT_S)

    old_worker.stop()
    results.append(new.task("in_turn").apply_async(("k",), countdown=1))
    results[-1].get(TIMEOUT_S)
    assert sorted(run.task_id for run in old.runs()) == sorted(result.id for result in results)
