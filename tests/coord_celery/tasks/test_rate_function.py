"""`rate_limit` of a limited task as a function of its arguments."""

import math
from functools import partial

import pytest
from coord_celery import Limit, LimitedTask, limited_task, singleton_task
from coord_celery.cluster.paths import rate_path
from coord_celery.watching.reports import queues


def send(customer):
    return customer


def bound_send(self, customer):
    return customer


def declare(app, rate_limit, body=send, **options):
    app.conf.coord_eager = True
    return limited_task(app, name="send", shared=False, key="{customer}", rate_limit=rate_limit, **options)(body)


def test_each_key_has_the_rate_of_its_latest_call(app):
    rates = {"small": "1/d", "large": "1/h"}
    task = declare(app, lambda customer: rates[customer], bound_send, bind=True, burst=5)

    def starts_a_day_after_call(customer):
        assert task.apply(kwargs={"customer": customer}).get() == customer
        state = app.coord_link.client().rate_limiter(rate_path("send", customer), 1).state()
        return round(86_400_000 * state.permits / state.per_ms)

    assert [starts_a_day_after_call(customer) for customer in rates] == [1, 24]
    rates["small"] = "5/d"
    assert starts_a_day_after_call("small") == 5


def test_call_fails_if_the_function_returns_no_rate(app):
    values = [None, 0, -1, "", "0/s", "fast", "1/y", "inf/s", True, False, math.inf, math.nan, 10**400, [1], len]
    task = declare(app, values.__getitem__)
    for customer in range(len(values)):
        with pytest.raises(ValueError, match="the function for rate_limit must return"):
            task.apply((customer,)).get()


def test_call_fails_with_the_error_of_the_function(app):
    with pytest.raises(KeyError, match="unknown"):
        declare(app, {}.__getitem__).apply(("unknown",)).get()


def test_function_is_called_in_the_context_of_the_apps_task_class(app):
    context, seen = [], []

    class InContext(app.Task):
        def __call__(self, *args, **kwargs):
            context.append("entered")
            return self.run(*args, **kwargs)

    def rate_of(customer):
        seen.append(list(context))
        return "1/s"

    app.Task = InContext
    assert declare(app, rate_of).apply(("a",)).get() == "a"
    assert seen == [["entered"]]


def test_shared_limit_refuses_a_function():
    with pytest.raises(ValueError, match="rate_limit of a Limit cannot be a function"):
        Limit("crm", rate_limit=send)


def test_function_is_refused_as_celerys_own_option(app):
    for decorator in (partial(singleton_task, app), partial(app.task, base=LimitedTask)):
        with pytest.raises(TypeError, match="a function as Celery's own rate_limit"):
            decorator(name=str(decorator.func), shared=False, lazy=False, rate_limit=send)(send)


def test_function_is_not_passed_to_celery_or_shown(app):
    task = declare(app, partial(send, "a secret"))
    assert task.rate_limit is None
    assert [limit.rate for limit in queues._limits_of(app)] == ["variable rate"]
