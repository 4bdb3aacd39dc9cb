"""Which calls have the same key."""

import json
import threading
import uuid
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest
from celery import Celery
from coord_celery import singleton_task
from coord_celery.definition.call_key import call_key
from coord_celery.definition.key_text import GLOBAL_KEY
from coord_celery.definition.parameters import Parameters
from hypothesis import given
from hypothesis import strategies as st
from kombu.serialization import dumps, loads


def report(a, b=2, *rest, c=None, **others):
    """A signature with every kind of parameter."""


PARAMETERS = Parameters(report)


def key_of(*args, key=None, unique_on=None, **kwargs):
    return call_key(lambda: PARAMETERS, args, kwargs, key=key, unique_on=unique_on)


def test_positional_and_keyword_arguments_make_one_key():
    """celery-once and celery-singleton differ here: users of the latter got two locks for one piece of work."""
    assert key_of(1) == key_of(a=1) == key_of(1, 2) == key_of(b=2, a=1) == key_of(1, c=None)


def test_different_arguments_make_different_keys():
    """This holds even if their texts look alike."""
    keys = [
        key_of(1),
        key_of("1"),
        key_of(1.5),
        key_of(None),
        key_of(True),
        key_of([1]),
        key_of({"1": 1}),
        key_of(1, 3),
        key_of(1, x=1),
    ]
    assert len(set(keys)) == len(keys)


def test_an_argument_cannot_forge_the_text_of_another():
    """The key is text; a string with its separators in it must stay a string."""
    assert key_of('x",b="y') != key_of("x", "y")


def test_key_does_not_depend_on_the_order_of_dict_members_sets_or_keyword_arguments():
    assert key_of({"x": 1, "y": 2}) == key_of({"y": 2, "x": 1})
    assert key_of({"b", "a"}) == key_of({"a", "b"})
    assert key_of(1, x=1, y=2) == key_of(1, y=2, x=1)


@pytest.mark.parametrize(
    "value",
    [
        (1, 2),
        datetime(2026, 11, 23, 12, 30, tzinfo=UTC),
        datetime(2026, 11, 23, 12, 30, 1, 500),  # noqa: DTZ001 - users have naive ones
        date(2026, 11, 23),
        uuid.UUID(int=7),
        Decimal("1.50"),
        b"text",
        b"\xff\xfe",
        {1: "int", False: "bool", None: "none", 1.5: "float"},
    ],
    ids=repr,
)
def test_key_is_the_same_after_the_serializer(value):
    """The publisher sees the value, the worker what kombu's JSON made of it."""
    content_type, encoding, body = dumps([value], "json")
    (received,) = loads(body, content_type, encoding, accept=[content_type])
    assert key_of(received) == key_of(value)


SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text()


@pytest.mark.more
@given(st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner)))
def test_key_survives_any_json_round_trip(value):
    assert key_of(json.loads(json.dumps(value))) == key_of(value)


def test_unique_on_uses_only_the_named_arguments():
    assert key_of(1, 2, unique_on=("a",)) == key_of(1, 3, x=9, unique_on=("a",))
    assert key_of(1, 2, unique_on=("a", "b")) != key_of(1, 3, unique_on=("a", "b"))
    assert key_of(1, x=9, unique_on=("x",)) == key_of(2, x=9, unique_on=("x",))


def test_empty_unique_on_gives_all_calls_one_key():
    assert key_of(1, unique_on=()) == key_of(2, 3, unique_on=()) == GLOBAL_KEY


def test_key_can_be_a_format_string_over_the_arguments():
    assert key_of(7, key="user-{a:03d}-{b}") == "user-007-2"


def test_key_can_be_a_function_of_the_arguments():
    assert key_of(7, c=1, key=lambda a, c: f"{a}/{c}") == "7/1"


@pytest.mark.parametrize("number", [7, uuid.UUID(int=7)])
def test_key_function_can_return_a_non_string_id(number):
    assert key_of(number, key=lambda a: a) == key_of(number, key="{a}") == key_of(str(number), key=lambda a: a)


def test_annotation_of_a_key_function_may_name_a_type_that_only_type_checkers_import():
    def by_name(b: Account) -> Key:  # noqa: F821
        return b

    assert key_of(1, b=7, key=by_name) == key_of(1, b=7, key=lambda b: b) == "7"


@pytest.mark.parametrize("value", [None, True, object()], ids=["NoneType", "bool", "object"])
def test_key_function_must_return_text_or_an_id(value):
    with pytest.raises(TypeError, match=f"must return a str, an int or a UUID, not {type(value).__name__}"):
        key_of(value, key=lambda a: a)


def test_argument_without_stable_text_is_refused_with_a_hint():
    """`repr` would differ between publisher and worker: two locks for one piece of work."""
    with pytest.raises(TypeError, match=r"argument 'a' has no stable key.*unique_on"):
        key_of(threading.Lock())


@pytest.mark.parametrize("key", ["user-%s", "user:%(user_id)d"])
def test_key_with_a_placeholder_for_percent_is_refused(key):
    def sync(user_id): ...

    with pytest.raises(ValueError, match="is not formatted with %"):
        singleton_task(Celery(set_as_current=False), shared=False, lazy=False, key=key)(sync)
