"""Delayed messages in RabbitMQ: when they stop a worker, the warning about that, and what brokers.md says of quorum queues."""

import json
from types import SimpleNamespace

import kombu
import pytest
from celery import Celery
from coord_celery.adapter.quorum_queues import configured_queue

from tests.coord_celery.manual import production_settings
from tests.support.tiers import more, slow
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.xdist_group("celery")
on_rabbitmq = pytest.mark.parametrize("broker_url", ["rabbitmq"], indirect=True)

WARNING = "debounced calls of render can stop this worker"
CLASSIC, QUORUM = production_settings("RabbitMQ 3"), production_settings("RabbitMQ 4")
SETTINGS = {
    "classic": CLASSIC,
    "quorum": QUORUM,
    "quorum with a direct exchange": QUORUM | {"task_default_exchange_type": "direct"},
    "no prefetch limit": QUORUM | {"task_default_exchange_type": "direct", "worker_prefetch_multiplier": 0},
}


def ready_messages(rabbitmq, queue):
    lines = rabbitmq.control("list_queues", "name", "messages_ready").splitlines()
    return next(int(line.split()[1]) for line in lines if line.split()[0] == queue)


@on_rabbitmq
@pytest.mark.parametrize(
    "kind", [slow("classic"), more("quorum"), more("quorum with a direct exchange"), slow("no prefetch limit")]
)
def test_worker_warns_if_and_only_if_delayed_messages_stop_it(make_shop, rabbitmq, kind):
    stops = kind == "quorum with a direct exchange"
    if kind == "classic":
        stops = rabbitmq.major >= 4
    shop = make_shop(SHOP_SETTINGS=json.dumps(SETTINGS[kind]), SHOP_FLOW="1")
    worker = shop.start_worker("-c", "1")
    assert (WARNING in worker.log.read_text()) == stops

    for _ in range(3):
        shop.task("follow").apply_async((None,), countdown=3600)
    plain = shop.task("follow").delay("now")
    if stops:
        assert "task_default_exchange_type='topic'" in worker.log.read_text()
        until(lambda: ready_messages(rabbitmq, shop.app.conf.task_default_queue) == 3, "the worker keeps one message")
        assert not plain.ready()
    else:
        assert plain.get(TIMEOUT_S) == ["followed", "now"]


@pytest.mark.slow
@on_rabbitmq
@pytest.mark.parametrize(
    "environment",
    [
        {"SHOP_SETTINGS": json.dumps(SETTINGS["quorum with a direct exchange"])},
        {
            "SHOP_SETTINGS": json.dumps(SETTINGS["quorum with a direct exchange"] | {"task_routes": {"render": "pages"}}),
            "SHOP_FLOW": "1",
        },
    ],
    ids=["no debounced task", "another queue"],
)
def test_worker_that_gets_no_debounced_call_does_not_warn(make_shop, environment):
    assert "can stop this worker" not in make_shop(**environment).start_worker("-c", "1").log.read_text()


@pytest.mark.parametrize(
    ("option", "routes", "expected"),
    [
        (None, None, "celery"),
        ("own", {"shop.*": "routed"}, "own"),
        (kombu.Queue("own"), None, "own"),
        (None, {"shop.*": {"queue": "routed"}}, "routed"),
        (None, [{"blog.*": "other"}, {"shop.render": "routed"}], "routed"),
        (None, {"shop.*": {"exchange": "pages", "routing_key": "a"}}, None),
        (None, [lambda *_, **__: pytest.fail("the router was called")], None),
    ],
)
def test_queue_of_a_task_is_read_from_the_settings(option, routes, expected):
    app = Celery("shop", set_as_current=False)
    app.conf.task_routes = routes
    assert configured_queue(SimpleNamespace(app=app, name="shop.render", queue=option)) == expected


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
