"""Makes a plain function look like a coroutine function, and finds out which function a task runs.

`acquire` and `release` of the async locks are plain functions that record the calling task and then return a coroutine (see
`callers.records_caller`).  `connect_async` is a plain function whose result also works in `async with`.  Frameworks such as FastAPI
inspect a function to decide whether to await its result.  Without a mark they would not await these.

Python 3.12 has `inspect.markcoroutinefunction` for this.  The other branches are only for Python 3.11.
"""

import asyncio
import inspect
import sys
from collections.abc import Callable
from types import CodeType, CoroutineType
from typing import Any


def mark_coroutine_function(function: Callable[..., Any]) -> None:
    """Make `iscoroutinefunction` of both `inspect` and `asyncio` return True for `function`."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:  # In CPython 3.11, `inspect` checks the code flag `CO_COROUTINE`, and setting the flag has no other effect.
        function.__code__ = function.__code__.replace(co_flags=function.__code__.co_flags | inspect.CO_COROUTINE)


def mark_for_asyncio(function: Callable[..., Any]) -> None:
    """Like `mark_coroutine_function`, but in Python 3.11 `inspect` still sees a plain function."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        vars(function)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]


class CoroutineFunctions:
    """A set of coroutine functions that recognizes the tasks which run one of them.

    Without it, the task in which `asyncio.wait_for` runs `acquire` would hold the lock, and the caller could not release it.
    """

    def __init__(self) -> None:
        # The code objects are keyed by `id`, because hashing them is slow.
        self._codes: dict[int, CodeType] = {}

    def add(self, function: Callable[..., Any]) -> None:
        self._codes[id(function.__code__)] = function.__code__

    def is_run_by(self, task: object) -> bool:
        """Return whether `task` is a task whose own coroutine is a call of one of the functions."""
        call = task.get_coro() if isinstance(task, asyncio.Task) else None
        return type(call) is CoroutineType and id(call.cr_code) in self._codes
