"""The key of a call whose arguments are pydantic models: the caller and the worker calculate the same."""

import json
import uuid
from datetime import datetime
from decimal import Decimal
from typing import Literal, Optional

import pytest
from celery import Celery
from coord_celery import KeyArgumentError, Limit, SingletonTask, singleton_task
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr, ValidationInfo, create_model, field_validator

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
        ("{order}", json.dumps(ORDER, sort_keys=True, separators=(",", ":"))),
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
    with pytest.raises(KeyArgumentError, match="to is of type NoneType"):
        send.coord_key([ORDER], {})


def test_key_function_gets_arguments_that_are_no_models_unchanged():
    task = declare("with others", lambda order, to=None, note="": f"{order.id} {to} {note}")
    assert keys_of(task, ORDER, None, "x") == keys_of(task, note="x", order=ORDER) == {"1 None x"}


def test_invalid_model_raises_only_if_the_key_needs_the_model():
    assert keys_of(declare("invalid dict", "{order[id]}"), {"id": "x"}) == {"x"}
    with pytest.raises(KeyArgumentError, match=r"not a valid Order \(int_parsing\)"):
        declare("invalid model", "{order.id}").coord_key([{"id": "x"}], {})


def test_key_can_be_computed_from_a_pydantic_model_instance():
    order = Order.model_validate(ORDER, context={"celery_app": app})
    for key in ("{order.id}", lambda order: str(order.id)):
        assert keys_of(declare(f"model-{key}", key), order) == {"1"}
    whole = declare("all", None)
    assert keys_of(whole, order) == keys_of(whole, ORDER) == {"order=#681b28bd3f14f8ff72bd"}


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Login(BaseModel):
    user: str = ""
    password: str = ""
    pin: SecretStr | None = None
    code: str = Field("", alias="accessToken")


class Visit(BaseModel):
    model_config = ConfigDict(extra="allow")

    id: int
    request: uuid.UUID = Field(default_factory=uuid.uuid4)
    tags: set[str] = Field(default_factory=set)
    languages: list[str] = Field(default_factory=lambda: ["en"])
    owner: Customer = Field(default_factory=Customer)
    payer: Customer = Customer()
    guests: list[Customer] = []
    pet: Cat | Dog | None = None
    price: Decimal = Decimal(0)
    at: datetime | None = None
    url: HttpUrl | None = None
    internal: int = Field(0, exclude=True)
    login: Login | None = None


def task_for(model, **options):
    def visit(visit, full=False): ...

    visit.__annotations__ = {"visit": model}
    return singleton_task(Celery("visits", set_as_current=False), shared=False, pydantic=True, **options)(visit)


WHOLE_MODEL = pytest.mark.parametrize("options", [{}, {"unique_on": "visit"}, {"key": "{visit}"}], ids=str)

#: Each row has the spellings of one model.
SPELLINGS = [
    [{}, {"id": "7"}, {"tags": [], "languages": ["en"], "owner": {"name": "Ann"}, "guests": [], "price": "0.00", "at": None}],
    [{"id": 8}, {"id": 8, "payer": {}}, {"id": 8, "payer": {"name": "Ann"}}],
    [{"tags": ["a", "b"]}, {"tags": ["b", "a", "a"]}],
    [{"guests": [{}]}, {"guests": [{"name": "Ann"}]}],
    [{"pet": {"kind": "cat"}}],
    [{"pet": {"kind": "dog"}}],
    [{"price": "1.50"}, {"price": 1.5}],
    [{"price": "10"}, {"price": "10.0"}],
    [{"price": "1"}],
    [{"at": "2026-01-01T12:00:00Z"}, {"at": "2026-01-01T13:00:00+01:00"}],
    [{"url": "https://example.org"}, {"url": "https://EXAMPLE.org/"}],
    [{"internal": 1}],
    [{"extra": 1}],
    [{"request": str(uuid.UUID(int=1))}],
    *([{"login": {name: f"hunter{number}"}}] for name in ("password", "pin", "accessToken") for number in (1, 2)),
]


@WHOLE_MODEL
def test_only_equal_models_have_one_key_and_it_shows_no_secret(options):
    task = task_for(Visit, **options)
    keys = [{task.coord_key([{"id": 7} | fields], {}) for fields in spellings} for spellings in SPELLINGS]
    assert [len(each) for each in keys] == [1] * len(SPELLINGS)
    assert len(set().union(*keys)) == len(SPELLINGS)
    assert "hunter" not in str(keys)


@WHOLE_MODEL
def test_new_field_with_a_default_changes_no_key(options):
    old = create_model("Old", id=int, guests=list[create_model("OldGuest", name=str)])
    new = create_model("New", id=int, note=(str, ""), guests=list[create_model("NewGuest", name=str, age=(int, 0))])
    sent = {"id": 7, "guests": [{"name": "Bo"}]}
    assert keys_of(task_for(old, **options), old(**sent)) == keys_of(task_for(new, **options), new(**sent))


def test_fields_in_a_format_string_are_validated_and_secret_ones_are_digests():
    task = task_for(Visit, key="{visit[id]} {visit[owner][name]} {visit.login.password} {visit.login.pin}")
    calls = [{"id": "07", "login": {"password": "hunter", "pin": pin}} for pin in ("hunter1", "hunter2")]
    first, second = (task.coord_key([call], {}) for call in calls)
    assert first.startswith("7 Ann #")
    assert first != second
    assert "hunter" not in first


def test_path_of_a_limit_has_the_fields_as_they_are():
    limit = Limit("visits", limit=1, key="{visit[id]}/{visit[internal]}/{visit.login.password}")
    task = task_for(Visit, limits=[limit])
    assert task.coord_internals.limit_key(limit, [{"id": 7, "login": {"password": "x"}}], {}) == "7/0/x"


def test_equal_root_models_have_one_key():
    task = task_for(RootModel[set[int]])
    assert task.coord_key([[1, 2]], {}) == task.coord_key([["2", 1]], {}) != task.coord_key([[1]], {})


def test_equal_models_that_pickle_delivers_have_one_key():
    @singleton_task(app, shared=False)
    def task(value): ...

    assert task.coord_key([[Customer()]], {}) == task.coord_key([[Customer(name="Ann")]], {})
    assert task.coord_key([Cat()], {}) != task.coord_key([Dog()], {})


class Click(BaseModel):
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


class Cart(BaseModel):
    items: list[int] = []
    _coupon: str = ""


class Session(BaseModel):
    cart: Cart = Field(default_factory=Cart)


@pytest.mark.parametrize("options", [{}, {"unique_on": "value"}, {"key": "{value}"}], ids=str)
def test_different_models_that_pickle_delivers_have_different_keys(options):
    """pickle also sends what the caller has not set: the value of a default factory, and a default that was changed in place."""

    @singleton_task(app, name=uuid.uuid4().hex, shared=False, **options)
    def task(value): ...

    filled, reduced = Session(), Session()
    filled.cart.items.append(1)
    reduced.cart._coupon = "half"
    values = [Click(), Click(), [Click()], [Click()], Session(), filled, reduced]
    assert len({task.coord_key([value], {}) for value in values}) == len(values)


@pytest.mark.parametrize("key", ["{visit}", "{visit.click}", "{visit.clicks}"])
def test_default_factory_that_runs_in_each_process_changes_no_key(key):
    task = task_for(create_model("Clicks", click=Click, clicks=list[Click]), key=key)
    sent = {"click": {}, "clicks": [{}]}
    assert task.coord_key([sent], {}) == task.coord_key([sent], {})


def test_model_that_equals_the_default_is_left_out():
    @singleton_task(app, shared=False, pydantic=True)
    def greet(number, customer: Customer = Customer(name="Bo")): ...  # noqa: B008 - as people write it

    assert keys_of(greet, 1) == keys_of(greet, 1, {"name": "Bo"}) == {"number=1"} != keys_of(greet, 1, {})


@pytest.mark.parametrize("validate", [lambda value: value + uuid.uuid4().hex, lambda value: 1 / 0], ids=["salt", "error"])
def test_model_without_a_stable_value_has_the_key_of_its_dict(validate):
    validator = field_validator("name")(classmethod(lambda cls, value: validate(value)))
    task = task_for(create_model("Salted", name=str, __validators__={"validator": validator}), unique_on="visit")
    assert task.coord_key([{"name": "Bo"}], {}) == 'visit={"name":"Bo"}'
