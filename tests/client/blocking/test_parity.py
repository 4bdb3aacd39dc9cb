"""Each async class has a blocking counterpart with the same names and the same arguments."""

import functools
import inspect
import re
from typing import Any

import pytest

import coord_core
from tests.client.class_pairs import CLASS_PAIRS, INTERNAL_MEMBERS

#: Async method names, and their blocking equivalents.
NAMES = {"aclose": "close", "__aenter__": "__enter__", "__aexit__": "__exit__", "__aiter__": "__iter__", "__anext__": "__next__"}


@pytest.mark.parametrize("pair", CLASS_PAIRS, ids=lambda pair: pair[0].__name__)
def test_async_and_blocking_classes_have_the_same_members(pair: tuple[type, type]):
    """Neither can do what the other cannot."""
    asynchronous, blocking = (public(kind) for kind in pair)
    assert {NAMES.get(name, name) for name in asynchronous} == set(blocking)


@pytest.mark.parametrize("pair", CLASS_PAIRS, ids=lambda pair: pair[0].__name__)
def test_async_and_blocking_methods_take_the_same_arguments(pair: tuple[type, type]):
    """In the same order, with the same defaults."""
    asynchronous, blocking = (public(kind) for kind in pair)
    for name, method in asynchronous.items():
        twin = blocking.get(NAMES.get(name, name))
        if callable(method) and callable(twin) and not name.startswith("__"):
            assert arguments(method) == arguments(twin), name


def test_connect_takes_the_same_arguments_as_connect_async():
    assert arguments(coord_core.connect) == arguments(coord_core.connect_async)


@functools.cache
def source_of(kind: type) -> str:
    """Return the source of a class.  `inspect` parses the whole module for it, and many classes share their bases."""
    return inspect.getsource(kind)


def public(kind: type) -> dict[str, Any]:
    """Return the public members of a class by name: methods, properties and instance attributes."""
    found = {name: getattr(kind, name) for name in (*NAMES, *NAMES.values()) if hasattr(kind, name)}
    for base in reversed([base for base in kind.__mro__ if base.__module__.startswith("coord_core")]):
        found |= {name: value for name, value in vars(base).items() if not name.startswith("_")}
        found |= dict.fromkeys(re.findall(r"self\.([a-z]\w*)\b[^=\n(]*= ", source_of(base)))
    return {name: value for name, value in found.items() if name not in INTERNAL_MEMBERS.get(kind.__name__, ())}


def arguments(method: Any) -> list[tuple[str, Any, Any]]:
    return [(each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()]
