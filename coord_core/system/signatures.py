"""Reads the signatures of users' functions."""

import inspect
import sys
from importlib import import_module
from typing import Any


def read_signature(function: Any) -> inspect.Signature:
    """Like `inspect.signature`, but evaluates no annotation.

    From Python 3.14 on, a function's annotations are evaluated only when they are read.  So they may name types that are imported
    only for type checkers.
    """
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        options["annotation_format"] = import_module("annotationlib").Format.STRING
    return inspect.signature(function, **options)
