"""The key of a call whose arguments are pydantic models: the caller and the worker calculate the same."""

import json
from typing import Optional

import pytest
from celery import Celery
from coord_celery import SingletonTask, singleton_task
from pydantic import BaseModel, ValidationError, ValidationInfo, field_validator

app = Celery("orders", set_as_current=False)


class Customer(BaseModel):
    name: str = "Ann"


class Order(BaseModel):
    id: int
    items: list[str] = []
    customer: Customer = Customer()

    @field_validator("id")
    @classmethod
    def known_to_the_app(cls, value: int, info: ValidationInfo) -> int:
        """Needs what Celery and the declaration of the task give to validators."""
        assert info.context["celery_app"] is app
        return value + info.context.get("offset", 0)


ORDER = {"id": 1, "items": ["pen", "ink"], "customer": {"name": "Bo"}}


def declare(name, key, **options):
    @singleton_task(app, name=name, pydantic=True, key=key, **options)
    def ship(order: Order, to: Optional[Order] = None, note: str = ""): ...  # noqa: UP045 - as in Celery's documentation

    return ship


def keys_of(task, *args, **kwargs):
    """Return the keys that the caller and the worker calculate."""
    sent = json.loads(json.dumps([args, kwargs], default=lambda model: model.model_dump(mode="json")))
    return {task.coord_key(args, kwargs), task.coord_key(*sent)}


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("{order.id}", "1"),
        ("{order.items[0]}", "pen"),  # `items` must be the model's field, not the dict method
        ("{order.customer.name}", "Bo"),
        (lambda order, **_: str(order.id), "1"),
        (lambda order, **_: "+".join(order.items), "pen+ink"),
        (lambda order, **_: order.model_dump_json(include={"id"}), '{"id":1}'),
        # Celery sends the model as a dict, so keys that treat it as a dict work, too.
        ("{order[id]}", "1"),
        ("{order}", str(ORDER)),
        (lambda order, **_: str(order["customer"]["name"]), "Bo"),
        (lambda order, **_: json.dumps(order), json.dumps(ORDER)),
        (lambda order, **_: str(order.get("id")), "1"),
    ],
)
def test_key_can_use_a_model_and_its_serialized_form(key, expected):
    task = declare(f"ship-{expected}-{key}", key)
    assert keys_of(task, ORDER) == keys_of(task, order=ORDER) == {expected}


def test_key_gets_pydantic_models_however_the_task_is_declared():
    """With each way to declare and to call it."""

    @singleton_task(app, name="bound", pydantic=True, key="{order.id} {to.id}", bind=True, pydantic_context={"offset": 5})
    def send(self, order: Order, to: Optional[Order] = None): ...  # noqa: UP045 - as in Celery's documentation

    @app.task(base=SingletonTask, name="by hand", pydantic=True, key="{order.id} {note}", bind=True)
    def ship(self, order: Order, *rest: str, note: str = "", **others: str): ...

    assert keys_of(ship, ORDER, "rest", note="x", other="y") == {"1 x"}
    assert keys_of(send, ORDER, to={"id": 2}) == {"6 7"}
    with pytest.raises(AttributeError, match="'NoneType' object has no attribute 'id'"):
        send.coord_key([ORDER], {})


def test_key_function_gets_arguments_that_are_no_models_unchanged():
    task = declare("with others", lambda order, to=None, note="": f"{order.id} {to} {note}")
    assert keys_of(task, ORDER, None, "x") == keys_of(task, note="x", order=ORDER) == {"1 None x"}


def test_invalid_model_raises_only_if_the_key_needs_the_model():
    assert keys_of(declare("invalid dict", "{order[id]}"), {"id": "x"}) == {"x"}
    with pytest.raises(ValidationError, match="valid integer"):
        declare("invalid model", "{order.id}").coord_key([{"id": "x"}], {})


def test_key_can_be_computed_from_a_pydantic_model_instance():
    order = Order.model_validate(ORDER, context={"celery_app": app})
    for key in ("{order.id}", lambda order: str(order.id)):
        assert keys_of(declare(f"model-{key}", key), order) == {"1"}
    whole = json.dumps(ORDER, sort_keys=True, separators=(",", ":"))
    assert keys_of(declare("all", None), order) == {f'order={whole},to=null,note=""'}
