"""Decorators accept a function whatever its annotations are."""

import asyncio
import functools
import inspect
from typing import Annotated

import pytest

import coord_core
from coord_core.system.signatures import read_signature
from tests.support.fake_cluster import FakeCluster

NAMES = {"Annotated": Annotated, "LIMIT": 40, "WORDS": ["a", "b"], "OPTIONS": {"gt": 0}}
#: No name that starts with `Missing` is defined, as if only type checkers imported it.
ANNOTATIONS = [
    "Annotated[str, f'at most {LIMIT}']",
    "Annotated[str, 'at most {}'.format(LIMIT)]",
    "Annotated[str, 'at most %d' % LIMIT]",
    "Annotated[str, ', '.join(WORDS)]",
    "Annotated[str, dict(**OPTIONS)]",
    "Missing",
    "Missing[str] | None",
    "Annotated[Missing, f'at most {LIMIT}']",
    "Annotated[str, f'at most {MissingLimit}']",
    "Annotated[str, 'at most %d' % MissingLimit]",
    "Annotated[str, ', '.join(MissingWords)]",
    "Annotated[str, MissingQuery(**MissingOptions)]",
    "Annotated[str, WORDS.missing, f'{LIMIT}']",
    "int['no such type']",
    "1 / 0",
]


def define(source, annotation):
    names = dict(NAMES)
    exec(source.replace("ANNOTATION", annotation), names)
    return names["defined"]


def wrapped(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


@pytest.mark.parametrize("annotation", ANNOTATIONS)
def test_parameters_of_each_kind_of_callable_are_read(annotation):
    parameters = "a: ANNOTATION, /, b=1, *rest, c=2, **others"
    function = define(f"def defined({parameters}) -> ANNOTATION: ...", annotation)
    with_first = define(f"def defined(first, {parameters}): ...", annotation)
    instance = type("Callable", (), {"__call__": with_first, "method": with_first, "decorated": wrapped(with_first)})()
    callables = [
        function,
        wrapped(wrapped(function)),
        staticmethod(function),
        functools.cache(function),
        functools.partial(with_first, 0),
        instance,
        instance.method,
        instance.decorated,
        wrapped(instance.method),
        type("WithInit", (), {"__init__": with_first}),
        type("WithNew", (), {"__new__": with_first}),
    ]
    expected = inspect.signature(lambda a, /, b=1, *rest, c=2, **others: None).parameters.values()
    for each in callables:
        found = read_signature(each).parameters.values()
        assert [parameter.replace(annotation=parameter.empty) for parameter in found] == list(expected), each


def test_annotations_that_can_be_evaluated_are_kept():
    """Airflow gets the signature of a function with `@locked`."""
    function = define("def defined(a: ANNOTATION, b: Missing): ...", "Annotated[str, f'{LIMIT}']")
    assert read_signature(function).parameters["a"].annotation == Annotated[str, "40"]


def test_object_without_a_signature_raises_as_in_inspect():
    with pytest.raises(TypeError, match="not a callable"):
        read_signature(1)
    with pytest.raises(ValueError, match="no signature found"):
        read_signature(dict)


def decorators_of(client):
    for number, handle in enumerate((client.lock, functools.partial(client.semaphore, limit=1))):
        yield handle(f"/{number}/{{account}}").guards
    yield client.read_write_lock("/read-write/{account}").write().guards
    yield client.lock("/if-free/{account}").if_free()
    yield client.lock("/once/{account}").once_per(3600)


@pytest.fixture
async def url():
    cluster = await FakeCluster().start()
    yield f"coord://{cluster.addresses[0]}"
    await cluster.stop()


async def test_async_decorators_accept_any_annotation(url):
    async with coord_core.connect_async(url) as client:
        for number, annotation in enumerate(ANNOTATIONS):
            function = define("async def defined(account: ANNOTATION): return account", annotation)
            for decorate in decorators_of(client):
                assert await decorate(function)(number) == number


async def test_blocking_decorators_accept_any_annotation(url):
    def check():
        with coord_core.connect(url) as client:
            for number, annotation in enumerate(ANNOTATIONS):
                function = define("def defined(account: ANNOTATION): return account", annotation)
                for decorate in decorators_of(client):
                    assert decorate(function)(number) == number

    await asyncio.to_thread(check)
