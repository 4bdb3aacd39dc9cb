"""Finds out which function a task runs."""

import asyncio
from collections.abc import Callable
from types import CodeType, CoroutineType
from typing import Any


class CoroutineFunctions:
    """A set of coroutine functions that recognizes the tasks which run one of them.

    Without it, the task of `asyncio.create_task(lock.acquire())` would hold the lock, and the caller could not release it.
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
