"""Runs a handler to its end, also if calling it only returns a coroutine or a generator.

Rule: the result of the call decides, not the kind of the function.  So partials, callable objects and decorators need no cases.

All awaitables of a process run on one event loop, which has its own thread and runs as long as the process.  So handlers can keep
and share objects that belong to a loop, such as connection pools, and the background tasks of these run between events, too.
"""

import asyncio
import inspect
import logging
import sys
import threading
from collections.abc import AsyncIterator, Awaitable
from importlib import import_module
from typing import Any, NamedTuple

from coord_core.system import forks
from coord_core.system.greenlets import new_held_lock, patched_by

logger = logging.getLogger("coord.celery")


def run_to_end(result: object) -> None:
    """Run what a handler has returned, if it is an awaitable or a generator.  Raises what that raises."""
    # Await any awaitable once, and after that only coroutines.  A client object can be an awaitable that returns itself, which
    # would loop forever.
    if inspect.isawaitable(result):
        result = _handler_loop().wait(result)
    while inspect.iscoroutine(result):
        result = _handler_loop().wait(result)
    if inspect.isasyncgen(result):
        _handler_loop().wait(_exhaust(result))
    elif inspect.isgenerator(result):
        for _ in result:
            pass


async def _exhaust(generator: AsyncIterator[object]) -> None:
    async for _ in generator:
        pass


class _HandlerLoop:
    """An event loop on its own thread.

    Under gevent and eventlet that is a greenlet, because their locks and sockets, such as those of `logging`, do not work between
    threads of the operating system.  Then the loop waits with their patched selector, so other greenlets run meanwhile.
    """

    def __init__(self) -> None:
        self._loop = asyncio.SelectorEventLoop()

    def start(self) -> None:
        threading.Thread(target=self._run, name="coord-events-loop", daemon=True).start()

    def close(self) -> None:
        """Only for a loop that was not started."""
        self._loop.close()

    def wait(self, awaitable: Awaitable[object]) -> object:
        """Return the result of the awaitable, or raise its exception.  If the caller is interrupted, the awaitable is cancelled."""
        done = new_held_lock()
        tasks: list[asyncio.Task[tuple[object, BaseException | None]]] = []

        def start() -> None:
            tasks.append(self._loop.create_task(_outcome_of(awaitable)))
            tasks[0].add_done_callback(lambda _: done.release())

        self._loop.call_soon_threadsafe(start)
        try:
            done.acquire()
        except BaseException:
            self._loop.call_soon_threadsafe(lambda: tasks[0].cancel())
            raise
        result, error = tasks[0].result()
        if error is not None:
            raise error
        return result

    def _run(self) -> None:
        if patched_by() is not None:
            _hide_loop_from_other_greenlets()
        while True:  # restart the loop if a handler stops it
            try:
                self._loop.run_forever()
            except SystemExit, KeyboardInterrupt:  # asyncio propagates these exceptions from any task
                logger.exception("event handlers: a background task of an async handler has failed")


async def _outcome_of(awaitable: Awaitable[object]) -> tuple[object, BaseException | None]:
    try:
        return await awaitable, None
    except BaseException as error:  # noqa: BLE001 - `wait` raises it
        return None, error


class _AsyncioState(NamedTuple):
    """The running loop of a thread, its running task, and its hooks for async generators."""

    loop: asyncio.AbstractEventLoop | None
    #: A thread has one running task, and not one for each loop.
    task: asyncio.Task[Any] | None
    hooks: tuple[Any, ...]

    @classmethod
    def take(cls) -> _AsyncioState:
        """Return the state of this thread, which then has no running loop and no running task."""
        loop: asyncio.AbstractEventLoop | None = asyncio._get_running_loop()
        task = None if loop is None else asyncio.current_task(loop)
        if task is not None:
            asyncio._leave_task(task.get_loop(), task)
        asyncio._set_running_loop(None)
        return cls(loop, task, sys.get_asyncgen_hooks())

    def restore(self) -> None:
        asyncio._set_running_loop(self.loop)
        if self.task is not None:
            asyncio._enter_task(self.task.get_loop(), self.task)
        sys.set_asyncgen_hooks(*self.hooks)


def _hide_loop_from_other_greenlets() -> None:
    """Give the current greenlet its own `_AsyncioState`, which Python keeps for each thread.

    Otherwise the tasks of a worker could not call `asyncio.run`, and Django would refuse their queries.
    """
    greenlet = import_module("greenlet")
    own, former_trace = greenlet.getcurrent(), greenlet.gettrace()
    hidden = _AsyncioState.take()

    def swap(event: str, origin_and_target: tuple[Any, Any]) -> None:
        nonlocal hidden
        if own in origin_and_target:
            of_origin = _AsyncioState.take()
            hidden.restore()
            hidden = of_origin
        if former_trace is not None:
            former_trace(event, origin_and_target)

    greenlet.settrace(swap)


#: The loops by `forks.generation`, because a forked child does not have the thread of its parent's loop.
_loops: dict[int, _HandlerLoop] = {}


def _handler_loop() -> _HandlerLoop:
    generation = forks.generation()
    if generation not in _loops:
        new = _HandlerLoop()
        if _loops.setdefault(generation, new) is new:  # another thread may have created a loop first
            new.start()
        else:
            new.close()
    return _loops[generation]
