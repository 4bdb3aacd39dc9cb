"""A program that both releases run: it makes eager calls of many kinds, and prints the locks that each of them holds."""

import dataclasses
import functools
import json
import sys
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pydantic
from celery import Celery
from coord_celery import SingletonTask, init_app, limited_task, singleton_task

import coord_core

URL = sys.argv[1]
SENTINEL = object()


class Color(Enum):
    RED = "red"


@dataclasses.dataclass
class Point:
    x: int
    tags: set[str]


class Order(pydantic.BaseModel):
    id: int
    note: str = "none"
    token: str = "t"


class Prefixed(SingletonTask):
    def coord_key(self, args, kwargs):
        return "shop-" + super().coord_key(args, kwargs)


class OwnKey(SingletonTask):
    def coord_key(self, args, kwargs):
        return str(args[0])


class WithSession(SingletonTask):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, session="db", **kwargs)


def with_session(function):
    def call(*args, region="eu", **kwargs):
        return function("db", *args, **kwargs)

    return call


def wrapped(function):
    @functools.wraps(function)
    def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


def held():
    return sorted(row.path.partition("/celery/")[2] for row in client.list_locks("/celery/").rows if row.taken)


def plain(user, password="", full=False, since=SENTINEL):
    return held()


def variadic(user, *more, api_key=None, **options):
    return held()


def after_session(session, user, password=""):
    return held()


def before_session(user, password="", session=None):
    return held()


def with_model(order: Order, password: str = ""):
    return held()


VALUES = ["anna", "", "a/b%c", 'it\'s "é"\n', "x" * 300, 7, -1.5, True, None, [1, "a"], (1, 2), {"b": 1, "a": {"c": "d"}}]
VALUES += [UUID(int=7), Decimal("1.10"), date(2027, 1, 9), datetime(2027, 1, 9, tzinfo=UTC), b"bytes", b"\xff"]
OBJECTS = [Color.RED, Point(1, {"a", "b", "c"}), {"a", "b", "c"}, {1: "a"}]
SHAPES = [(("anna",), {}), (("anna", ""), {}), (("anna", "pw"), {}), ((), {"password": "pw", "user": "anna"})]
CALLS = [((value, value), {}) for value in VALUES] + SHAPES + [((7,), {"full": True}), ((7, "", 0), {})]
MODELS = [((order,), {}) for order in ({"id": 1}, {"id": "1", "note": "none"}, Order(id=2, token="x").model_dump())]
KEYS = [{}, {"unique_on": ("user",)}, {"unique_on": ("password", "user")}, {"key": "{user}:{password!r}"}]

CASES = [(singleton_task, plain, options, CALLS) for options in (*KEYS, {"key": lambda user, password="", full=0: f"{password}"})]
CASES += [(singleton_task, plain, {**options, "serializer": "pickle"}, [((1, each), {}) for each in OBJECTS]) for options in KEYS]
CASES += [(limited_task, plain, {**options, "limit": 2}, SHAPES) for options in ({"unique_on": None}, *KEYS[1:])]
CASES += [(singleton_task, plain, {"base": base}, SHAPES[:3]) for base in (Prefixed, OwnKey)]
CASES += [(singleton_task, plain, {"unique_on": ()}, SHAPES), (singleton_task, plain, {"key": "{password:>5}"}, SHAPES)]
CASES += [(singleton_task, wrapped(plain), options, SHAPES) for options in KEYS]
CASES += [(singleton_task, with_session(after_session), each, [*SHAPES, (("anna",), {"region": "us"})]) for each in KEYS]
CASES += [(singleton_task, before_session, {**options, "base": WithSession}, SHAPES) for options in KEYS]
CASES += [
    (singleton_task, variadic, options, [(("anna",), {}), (("anna", "b", 3), {"api_key": "k", "z": "1", "secret": "s"})])
    for options in ({}, {"unique_on": ("user", "api_key", "secret")})
]
CASES += [
    (singleton_task, with_model, {**options, "pydantic": True}, MODELS)
    for options in ({}, {"unique_on": ("order",)}, {"key": "{order.id}-{order.token}-{password}"}, {"key": "{order}"})
]
SETTINGS = [{}, {"coord_hash_keys": True}, {"coord_hash_keys": "s" * 32}, {"coord_key_prefix": lambda headers: "acme"}]


def locks_of_calls(settings, cases):
    app = init_app(Celery("keyed", broker="memory://", set_as_current=False))
    app.conf.update(coord_url=URL, coord_eager=True, **settings)
    for number, (decorator, body, options, calls) in enumerate(cases):
        task = decorator(app, name=f"task{number}", shared=False, **options)(body)
        for args, kwargs in calls:
            yield task.apply(args, kwargs, throw=True).result


if __name__ == "__main__":
    with coord_core.connect(URL) as client:
        short = [(*case[:3], case[3][-2:]) for case in CASES]
        print(json.dumps([locks for settings in SETTINGS for locks in locks_of_calls(settings, short if settings else CASES)]))
