"""Functions as `key`, `limit`, `rate_limit` and `cost`: their errors, and their arguments with `pydantic=True`."""

import time
from datetime import datetime
from unittest import mock

import pytest
from celery import states
from celery.exceptions import Ignore
from coord_celery import Limit, limited_task, singleton_task
from pydantic import BaseModel

from coord_core.errors import Unavailable
from tests.coord_celery.queued import dispatch, parked, run, run_all, run_next, take

GATE = Limit("gate", limit=1)

#: Each place for a function: the decorator, and its options.
PLACES = {
    "limit": lambda function: (limited_task, {"limit": function, "limits": [GATE]}),
    "rate_limit": lambda function: (limited_task, {"rate_limit": function, "burst": 100, "limits": [GATE]}),
    "key": lambda function: (limited_task, {"key": function, "limit": 2, "limits": [GATE]}),
    "key of a singleton": lambda function: (singleton_task, {"key": function, "limits": [GATE]}),
    "key of a limit": lambda function: (limited_task, {"limits": [GATE, Limit("api", limit=9, key=function)]}),
    "cost": lambda function: (limited_task, {"limits": [GATE, Limit("api", limit=9, cost=function)]}),
}
in_each_place = pytest.mark.parametrize("place", PLACES)


class Plans:
    """A database that can be down."""

    error = None

    def read(self, number):
        if self.error is not None:
            raise self.error
        return 3


@pytest.fixture
def plans():
    return Plans()


@pytest.fixture
def declare(app, plans, ran):
    def send(self, number):
        ran.append((number, self.request.retries))

    def declare(place="limit", **options):
        decorator, limits = PLACES[place](plans.read)
        return decorator(app, name="send", shared=False, bind=True, **limits, **options)(send)

    return declare


def after_a_wait(task, count=1):
    """Let calls wait, and return their results.  The first one has its turn, and is in the broker."""
    with task.app.coord_link.client().lock(GATE.path()):
        results = [task.delay(number) for number in range(count)]
        for _ in results:
            run_next(task)
    dispatch(task.app)
    return results


@in_each_place
@pytest.mark.parametrize("errors", [1, 8])
def test_call_that_has_waited_runs_once_when_the_function_works_again(app, declare, plans, ran, caplog, place, errors):
    caplog.set_level("INFO", "coord.celery")
    task = declare(place)
    (result,) = after_a_wait(task)
    plans.error = ConnectionError("password=secret")
    for _ in range(errors):
        run_next(task)
        assert result.state == "WAITING"
        assert "ConnectionError" in result.info["reason"]
    plans.error = None
    run_next(task)
    assert (result.state, ran, parked(app)) == (states.SUCCESS, [(0, 0)], 0)
    assert "secret" not in caplog.text


@in_each_place
def test_call_fails_with_the_error_after_eight_growing_pauses_and_frees_its_key(app, declare, plans, ran, place):
    task = declare(place)
    (result,) = after_a_wait(task)
    plans.error = ConnectionError("down")
    message = take(task)
    for pause_s in (1, 2, 4, 8, 16, 32, 40, 40):
        before = time.time()
        run(task, message)
        message = take(task)
        assert datetime.fromisoformat(message.headers["eta"]).timestamp() >= before + pause_s
    run(task, message)
    assert isinstance(result.result, ConnectionError)
    assert (result.state, ran, parked(app)) == (states.FAILURE, [], 0)

    plans.error = None
    task.delay(1)
    run_next(task)
    assert ran == [(1, 0)]


def test_requeue_is_logged_as_a_warning(declare, plans, caplog, monkeypatch):
    monkeypatch.setattr("coord_celery.throttled_log.INTERVAL_S", 0)
    task = declare()
    after_a_wait(task)
    plans.error = ConnectionError()
    run_next(task)
    assert [record.levelname for record in caplog.records if "send requeues its calls" in record.getMessage()] == ["WARNING"]


def test_requeued_call_does_not_hold_up_the_next_one(app, declare, plans, ran):
    task = declare()
    after_a_wait(task, count=2)
    plans.error = ConnectionError()
    run_next(task)
    requeued = take(task)
    plans.error = None
    dispatch(app)
    run_next(task)
    run(task, requeued)
    assert ran == [(1, 0), (0, 0)]


def test_requeued_call_never_runs_after_the_call_that_has_replaced_it(declare, plans, ran):
    task = declare("key of a singleton", on_duplicate="replace")
    after_a_wait(task)
    plans.error = ConnectionError()
    run_next(task)
    requeued = take(task)
    plans.error = None
    task.delay(1)
    run_all(task)
    run(task, requeued)
    assert ran == [(1, 0)]


def test_replaceable_call_that_had_started_in_a_killed_worker_is_not_lost(app, declare, plans, ran):
    task = declare("key of a singleton", on_duplicate="replace", acks_late=True)
    after_a_wait(task)
    message = take(task)
    with mock.patch("coord_celery.running.interruptions.call_body", side_effect=SystemExit), pytest.raises(SystemExit):
        run(task, message)
    plans.error = ConnectionError()
    run(task, message, redelivered=True)
    plans.error = None
    run_next(task)
    assert ran == [(0, 0)]


def test_requeues_in_an_outage_of_the_cluster_do_not_count(declare, plans, ran):
    task = declare()
    task.delay(0)
    for error in [Unavailable("no leader")] * 9 + [ConnectionError()] * 8 + [None]:
        plans.error = error
        run_next(task)
    assert ran == [(0, 0)]


def test_error_in_dont_autoretry_for_fails_the_call_at_once(declare, plans):
    task = declare(dont_autoretry_for=(ConnectionError,))
    (result,) = after_a_wait(task)
    plans.error = ConnectionError()
    run_next(task)
    assert result.state == states.FAILURE


def test_ignore_is_not_requeued(app, declare, plans):
    task = declare(autoretry_for=(Exception,))
    after_a_wait(task)
    plans.error = Ignore()
    run_next(task)
    later = task.delay(1)
    assert take(task).headers["id"] == later.id


@in_each_place
def test_call_is_requeued_at_its_first_arrival(declare, plans, ran, place):
    task = declare(place)
    result = task.delay(0)
    plans.error = ConnectionError()
    run_next(task)
    assert result.state == "WAITING"
    plans.error = None
    run_next(task)
    assert (result.state, ran) == (states.SUCCESS, [(0, 0)])


@pytest.mark.parametrize("errors", [8, 9])
def test_duplicates_share_the_result_of_a_requeued_call_and_its_key_is_free_afterwards(declare, plans, errors):
    task = declare("key of a singleton")
    result = task.delay(0)
    for _ in range(errors):
        assert task.delay(0).id == result.id
        plans.error = ConnectionError()
        run_next(task)
        plans.error = None
    run_all(task)
    assert result.state == (states.SUCCESS if errors == 8 else states.FAILURE)
    assert task.delay(0).id != result.id


def test_error_of_the_tenant_function_requeues_the_call_of_another_program(app, declare, plans, ran):
    def send(number):
        ran.append((number, 0))

    app.conf.coord_key_prefix = plans.read
    task = singleton_task(app, name="send", shared=False)(send)
    result = app.send_task("send", (0,))
    plans.error = ConnectionError()
    run_next(task)
    assert result.state == "WAITING"
    plans.error = None
    run_next(task)
    assert ran == [(0, 0)]


@in_each_place
@pytest.mark.parametrize("call", [{"args": ()}, {"args": (1, 2)}, {"kwargs": {"other": 1}}], ids=str)
def test_arguments_that_do_not_fit_fail_at_once(app, declare, place, call):
    task = declare(place)
    result = app.send_task("send", **call)
    run_next(task)
    assert result.state == states.FAILURE


def test_call_is_requeued_from_the_context_of_the_apps_task_class(app, declare, plans, ran):
    class InContext(app.Task):
        def __call__(self, *args, **kwargs):
            return self.run(*args, **kwargs)

    app.Task = InContext
    task = declare(autoretry_for=(Exception,))
    after_a_wait(task)
    plans.error = ConnectionError()
    run_next(task)
    plans.error = None
    run_next(task)
    assert ran == [(0, 0)]


class Order(BaseModel):
    size: int
    items: int = 2


def ship(order: Order):
    return order.size


@in_each_place
@pytest.mark.parametrize(
    "function",
    [lambda order: order.size, lambda order: order.items, lambda order: order["size"], lambda order: len(order.items())],
    ids=["attribute", "default", "dict", "hidden method of dict"],
)
def test_function_can_use_a_model_or_a_dict(app, place, function):
    decorator, options = PLACES[place](function)
    task = decorator(app, name="ship", shared=False, pydantic=True, **options)(ship)
    for call in (task.s({"size": 3}), task.s(order={"size": 3})):
        result = call.delay()
        run_next(task)
        assert result.result == 3


def test_limit_function_of_a_direct_call_gets_the_callers_model(app):
    app.conf.coord_eager = True
    task = limited_task(app, name="ship", shared=False, pydantic=True, limit=lambda order: {Order: 1}[type(order)])(ship)
    assert task(Order(size=3)) == 3
