"""Tells from a stack whose code an exception comes from, or would be raised in (`pool/stoppable.py`).

A task's own code is its body, with the libraries that it calls.  It is not code whose state the task shares with its worker, such
as that of Celery, coord and `logging`, nor code which that calls, such as a signal handler or the client of the broker.
"""

import traceback
from types import BuiltinFunctionType, FrameType, FunctionType, MethodDescriptorType, MethodType
from typing import Any

from celery import Task

_SHARED_PACKAGES = frozenset({"amqp", "billiard", "celery", "coord_celery", "coord_core", "importlib", "kombu", "logging"})

#: The functions of these packages that call a task's body, or a `__call__` around it.
_CALLERS_OF_BODIES = frozenset(
    {
        "Task.__call__",
        "_install_stack_protection.<locals>.__protected_call__",
        "add_autoretry_behaviour.<locals>.run",
        "build_tracer.<locals>.trace_task",
        "pydantic_wrapper.<locals>.wrapper",
        "Body.__get__.<locals>.run.<locals>.call_body",
        "Body.__get__.<locals>.run_async",
        "_wrap_own_call.<locals>.checked_call",
        "GuardedTask.__call__.<locals>.<lambda>",
    }
)

#: An exception between two lines of these packages can leave a lock held, or a waiter asleep.  The code that they call is safe.
_FRAGILE_PACKAGES = frozenset({"asyncio", "concurrent", "contextlib", "eventlet", "gevent", "queue", "threading", "weakref"})

#: Functions that give something back.  An exception before or in one of them would leak it.
_CLEANUP_NAMES = frozenset({"__aexit__", "__del__", "__exit__"})

#: The packages with which the plugin binds, converts and formats the arguments of a call.
_PACKAGES_FOR_KEYS = frozenset(
    {"celery", "coord_celery", "dataclasses", "functools", "inspect", "json", "kombu", "pydantic", "string", "typing"}
)

#: The types of functions and methods.  Other objects may run code when their name is read, as lazy proxies do.
_FUNCTION_TYPES = (FunctionType, MethodType, BuiltinFunctionType, MethodDescriptorType)


def is_in_body(frame: FrameType | None, task: Task) -> bool:
    """Return whether the stack that ends with this frame is in the task's own code."""
    entries = [getattr(function, "__code__", None) for function in (task.run, type(task).__call__)]
    is_called_as_body = False
    while frame is not None:
        code = frame.f_code
        if code.co_name in _CLEANUP_NAMES:
            return False
        if not is_called_as_body and _package_of(frame) in _SHARED_PACKAGES:
            if code.co_qualname not in _CALLERS_OF_BODIES:
                return False
            is_called_as_body = True
        if code in entries:  # the tracer also calls hooks
            return True
        frame = frame.f_back
    return False


def can_be_interrupted(frame: FrameType) -> bool:
    """Return whether an exception may be raised in the running frame itself."""
    package = _package_of(frame)
    return package not in _SHARED_PACKAGES and package not in _FRAGILE_PACKAGES


def is_cleanup(function: Any) -> bool:
    """Return whether the call of this function must not be skipped: it ends a `with` block, or releases a lock."""
    if type(function) not in _FUNCTION_TYPES:
        return False
    name = getattr(function, "__name__", "")
    return name in _CLEANUP_NAMES or name == "release"


def is_from_function_of_user(error: Exception) -> bool:
    """Return whether a function of the user has raised this error in the calculation of a key or a limit, and not the plugin."""
    return any(_package_of(frame) not in _PACKAGES_FOR_KEYS for frame, _ in traceback.walk_tb(error.__traceback__))


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
