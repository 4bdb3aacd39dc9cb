"""Reads the signatures of users' functions."""

import inspect
from annotationlib import Format
from functools import partial
from types import FunctionType, MethodType
from typing import Any


def read_signature(function: Any) -> inspect.Signature:
    """Like `inspect.signature`, but no annotation makes it fail.

    A name that only type checkers import becomes a `ForwardRef`.  If an annotation cannot be evaluated even then, such as an
    f-string with such a name, the signature has no annotations.
    """
    try:
        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    except Exception:  # noqa: BLE001 -- an annotation can raise anything; the next call raises any other error again
        return inspect.signature(_without_annotations(function))


def _without_annotations(function: Any) -> Any:
    """Return a callable with the same parameters, which is only good for reading them."""
    function = inspect.unwrap(function, stop=inspect.ismethod)
    if isinstance(function, MethodType):
        return MethodType(_without_annotations(function.__func__), function.__self__)
    if isinstance(function, partial):
        return partial(_without_annotations(function.func), *function.args, **function.keywords)
    if isinstance(function, FunctionType):
        return FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__, function.__kwdefaults__)

    methods = [getattr(type(function), "__call__", None)]  # noqa: B004
    if isinstance(function, type):
        methods += [function.__new__, inspect.getattr_static(function, "__init__")]
    for method in methods:
        if inspect.isfunction(method):
            return MethodType(_without_annotations(method), function)
    return function
