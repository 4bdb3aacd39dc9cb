"""The cost of a call: how much of a `Limit` it uses."""

import math
from decimal import Decimal
from fractions import Fraction

import pydantic
import pytest
from coord_celery import KeyArgumentError, Limit, limited_task


class Prompt(pydantic.BaseModel):
    tokens: int


def ask(prompt, extra=2): ...


def cost_of(app, limit, *args, body=ask, options=None, **kwargs):
    task = limited_task(app, name="ask", shared=False, limits=[limit], **options or {})(body)
    return task.coord_internals.limit_cost(limit, args, kwargs)


@pytest.mark.parametrize(("cost", "amount"), [(3, 3), (2.1, 3), (0, 1), (10, 10), (Decimal("4.5"), 5), (Fraction(1, 3), 1)])
@pytest.mark.parametrize("is_fixed", [True, False])
def test_cost_is_rounded_up_and_at_least_one(app, cost, amount, is_fixed):
    assert cost_of(app, Limit("tokens", limit=10, cost=cost if is_fixed else lambda prompt: cost), "") == amount


@pytest.mark.parametrize(
    ("options", "cost", "message"),
    [
        *(({"limit": 10}, cost, "must be a number") for cost in (-1, -0.5, math.nan, Decimal("NaN"), None, "3", True, 1j)),
        *(({"limit": 10}, cost, "never fits into limit=10") for cost in (11, 10.1, math.inf, 10**400)),
        ({"rate_limit": "100/s"}, 2, "never fits into burst=1"),
        ({"limit": 10, "rate_limit": "100/s", "burst": 5}, 6, "never fits into burst=5"),
    ],
)
def test_invalid_cost_is_refused_at_import_or_for_its_call(app, options, cost, message):
    with pytest.raises(ValueError, match=message):
        Limit("tokens", cost=cost, **options)
    with pytest.raises(ValueError, match=f"'tokens'.*{message}"):
        cost_of(app, Limit("tokens", cost=lambda prompt: cost, **options), "")


def test_cost_function_gets_the_arguments_that_it_names(app):
    assert cost_of(app, Limit("tokens", limit=10, cost=lambda prompt, extra: len(prompt) + extra), prompt="abc") == 5


def test_cost_function_that_names_an_unknown_argument_is_an_error(app):
    with pytest.raises(KeyArgumentError, match="needs the argument size"):
        cost_of(app, Limit("tokens", limit=10, cost=lambda size, other: size), "abc")


def test_cost_function_gets_the_models_of_a_pydantic_task(app):
    def body(prompt: Prompt): ...

    limit = Limit("tokens", limit=10, cost=lambda prompt: prompt.tokens)
    assert cost_of(app, limit, {"tokens": 7}, body=body, options={"pydantic": True}) == 7


def test_tasks_that_share_a_name_may_have_different_costs(app):
    for cost in (1, 4, len):
        task = limited_task(app, name=f"ask {cost}", shared=False, limits=[Limit("tokens", limit=10, cost=cost)])(ask)
        assert task.coord_internals.traits.has_functions == callable(cost)


def test_task_has_at_most_60_limits(app):
    with pytest.raises(ValueError, match="at most 60 limits"):
        limited_task(app, name="ask", shared=False, limits=[Limit(f"l{number}", limit=2) for number in range(61)])(ask)
