"""Publisher and worker calculate the same key, with each serializer and each form of `key`.  Readable ones are those of 0.3.0."""

import base64
import dataclasses
import enum
import inspect
import json
import subprocess
import sys
import uuid
from collections import Counter, OrderedDict
from datetime import UTC, date, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from typing import NamedTuple

import pytest
from celery import Celery
from coord_celery import KeyArgumentError, singleton_task
from coord_celery.definition.call_key import key_of_message
from hypothesis import given, settings
from hypothesis import strategies as st
from kombu import serialization
from kombu.exceptions import EncodeError, KombuError
from kombu.utils import json as kombu_json

from tests.coord_celery.processes import with_our_path
from tests.coord_celery.queued import run_next

SERIALIZERS = ["json", "pickle", "msgpack", "yaml"]


class Size(enum.IntEnum):
    SMALL = 1


class Color(enum.StrEnum):
    RED = "red"


class Point(NamedTuple):
    x: int


class Thing:
    """Only pickle can send it, and its `repr` has its address."""

    def __init__(self, x):
        self.x = x


class Reducible(Thing):
    def __json__(self):
        return {"x": self.x}


@dataclasses.dataclass
class Money:
    x: int


@pytest.fixture(scope="module", autouse=True)
def registered_type():
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(kombu_json._encoders, Money, ("money", lambda money: money.x))
        patch.setitem(kombu_json._decoders, "money", Money)
        yield


def body(x, y=2, **others): ...


FORMS = {
    "all": {},
    "unique_on": {"unique_on": ("x", "z")},
    **{text: {"key": text} for text in ("{x}", "{x!r}", "{x!a:>9}", "{x.x}", "{x[0]}", "{x[a]}", "{x:03}", "{x:%Y}", "{x!s:{y}}")},
    "str": {"key": lambda x, **_: str(x)},
    "type": {"key": lambda x, **_: type(x).__name__},
    "keywords": {"key": lambda *_, **named: ",".join(named)},
}
_app = Celery("keys", set_as_current=False)
TASKS = {name: singleton_task(_app, name=name, shared=False, **options)(body) for name, options in FORMS.items()}

NAMES = st.sampled_from(["a", "b", "1", 0, 1, None, True, Size.SMALL, Color.RED])
PLAIN = st.one_of(
    st.sampled_from([None, True, Size.SMALL, Color.RED, Point(1), Decimal("1.50"), date(2026, 3, 1), time(12), "\ud83d\ude00"]),
    st.integers(),
    st.floats(),
    st.text(max_size=3),
    st.binary(max_size=3),
    st.uuids(),
    st.datetimes(timezones=st.sampled_from([None, UTC])),
)
OBJECTS = st.builds(
    lambda kind, number: kind(number),
    st.sampled_from([Thing, Reducible, Money, timedelta, Fraction, complex, range, bytearray]),
    st.integers(0, 3),
)
VALUES = st.recursive(
    PLAIN | OBJECTS | st.sets(st.integers(0, 40) | st.sampled_from("abc"), max_size=4),
    lambda inner: (
        st.lists(inner, max_size=2) | st.tuples(inner) | st.dictionaries(NAMES, inner, max_size=2) | st.builds(Thing, inner)
    ),
    max_leaves=3,
)


def received(args, kwargs, serializer):
    content_type, encoding, data = serialization.dumps((args, kwargs, {}), serializer)
    return serialization.loads(data, content_type, encoding, accept=[content_type])[:2]


def released_plain(value):
    """Return the JSON that release 0.3.0 has for a value."""
    match value:
        case enum.Enum():
            return released_plain(value.value)
        case None | int() | float() | str():
            return value
        case dict():
            named = [(released_plain(name), released_plain(member)) for name, member in value.items()]
            return {name if isinstance(name, str) else json.dumps(name): member for name, member in named}
        case list() | tuple():
            return [*map(released_plain, value)]
        case set():
            return sorted(map(released_plain, value), key=json.dumps)
        case date() | time():
            return value.isoformat()
        case uuid.UUID() | Decimal():
            return str(value)
        case bytes():
            is_text = value.decode(errors="ignore").encode() == value
            return (value if is_text else base64.b64encode(value)).decode()
    raise TypeError


def released_key(args, kwargs, key=None, unique_on=None):
    """Return the key that a worker of release 0.3.0 calculates."""
    if callable(key):
        return key(*args, **kwargs)
    bound = inspect.signature(body).bind(*args, **kwargs)
    bound.apply_defaults()
    arguments = bound.arguments | dict(sorted(bound.arguments["others"].items()))
    del arguments["others"]
    if key is not None:
        return key.format_map(arguments)
    options = {"sort_keys": True, "ensure_ascii": False, "separators": (",", ":")}
    return ",".join(f"{name}={json.dumps(released_plain(arguments.get(name)), **options)}" for name in unique_on or arguments)


def outcome(function, *args, **kwargs):
    try:
        return function(*args, **kwargs)
    except KombuError, TypeError, ValueError, LookupError, AttributeError:
        return None


@pytest.mark.more
@settings(max_examples=100, deadline=None)
@given(VALUES, st.booleans(), st.dictionaries(st.sampled_from("zw"), st.integers(0, 1)))
def test_publisher_and_old_and_new_workers_compute_the_same_key(value, by_name, others):
    args, kwargs = ((), {**others, "x": value}) if by_name else ((value,), others)
    for serializer in SERIALIZERS:
        message = outcome(received, args, kwargs, serializer)
        for form, task in TASKS.items() if message else ():
            key = outcome(task.coord_key, *message)
            is_refused = form == "unique_on" and others.keys() == {"w"}  # "z" may be a misspelt "w"
            assert key is not None or "key" in FORMS[form] or is_refused, "each value that can be sent has a key"
            if key is not None:
                assert key_of_message(task, args, kwargs, {}, serializer) == key, (serializer, form)
            released = outcome(released_key, *message, **FORMS[form])
            is_of_one_process = "key" in FORMS[form] and released and (" at 0x" in released or has_set_with_text(message))
            if released is not None and form != "all" and not is_of_one_process and not is_refused:
                assert key == released, (serializer, form)


def has_set_with_text(value):
    if isinstance(value, Thing):
        return has_set_with_text(value.x)
    if isinstance(value, set):
        return any(isinstance(member, str) for member in value)
    members = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return any(map(has_set_with_text, members))


def cycle(x):
    thing = Thing(x)
    thing.owner = [thing]
    return thing


DIFFERENT = [
    *(kind(number) for kind in (Thing, Reducible, Money, timedelta, Fraction, range, bytearray, cycle) for number in (1, 2)),
    *(PurePosixPath("a"), PurePosixPath("b"), Thing, Money, len, max, KeyError(1), KeyError(2), Counter("ab"), OrderedDict(a=2)),
    *(Thing({"a", "b", "c", "d"}), {"a", "b", "c", "d"}, {frozenset("abcd"), frozenset("efgh")}),
]


def keys_of_different_objects():
    return [[key_of_message(TASKS[form], (value,), {}, {}, "pickle") for value in DIFFERENT] for form in ("all", "{x!r}", "str")]


def test_different_objects_have_different_keys():
    whole, shown, _ = keys_of_different_objects()
    assert len(set(whole)) == len(set(shown)) == len(DIFFERENT)


@pytest.mark.more
def test_objects_have_the_same_key_in_another_process():
    program = f"import json, {__name__} as module; print(json.dumps(module.keys_of_different_objects()))"
    keys = [
        subprocess.check_output([sys.executable, "-c", program], env=with_our_path() | {"PYTHONHASHSEED": seed}) for seed in "12"
    ]
    assert keys[0] == keys[1]


@pytest.mark.parametrize("serializer", SERIALIZERS)
def test_publisher_reserves_the_same_key_that_the_worker_locks(app, serializer, monkeypatch, background):
    monkeypatch.setattr(serialization.registry, "_disabled_content_types", set())
    during_the_run = []

    @singleton_task(app, shared=False, key="{ids}")
    def merge(ids):
        during_the_run.append(background(merge.apply_async, ((1, 2),), serializer=serializer).result().id)

    first = merge.apply_async(((1, 2),), serializer=serializer)
    run_next(merge)
    assert during_the_run == [first.id]


def test_ordinary_arguments_are_not_serialized_for_the_key(monkeypatch):
    monkeypatch.setattr(serialization.registry, "dumps", None)
    assert key_of_message(TASKS["all"], (7, "größe"), {"z": None}, {}, "json") == "x=7,y=#aab08de900411ba4f77d,z=null"


def test_unserializable_argument_raises_the_same_error_as_for_a_plain_task(app):
    with pytest.raises(EncodeError, match="not JSON serializable"):
        singleton_task(app, shared=False)(body).delay(Thing(1))


@pytest.mark.parametrize("key", ["{x.x}", lambda x: x.x])
def test_call_is_refused_if_its_key_cannot_be_computed_after_serialization(app, key):
    with pytest.raises(KeyArgumentError, match="the arguments as the task gets them"):
        singleton_task(app, shared=False, key=key)(body).delay(Point(1))


def test_error_of_a_key_function_is_raised_as_it_is(app):
    with pytest.raises(ZeroDivisionError):
        singleton_task(app, shared=False, key=lambda x: x[0] // 0)(body).delay((1,))


def test_publisher_without_a_decoder_can_send_only_plain_values(monkeypatch):
    monkeypatch.setattr(serialization.registry, "loads", None)
    assert key_of_message(TASKS["all"], (7,), {}, {}, "yaml") == "x=7"
    with pytest.raises(KeyArgumentError, match="cannot decode yaml"):
        key_of_message(TASKS["all"], ([7],), {}, {}, "yaml")
