"""Runs a handler to its end, also if calling it only returns a coroutine or a generator.

Rule: the result of the call decides, not the kind of the function.  So partials, callable objects and decorators need no cases.

All awaitables of a process run on one event loop, which has its own thread and runs as long as the process.  So handlers can keep
and share objects that belong to a loop, such as connection pools, and the background tasks of these run between events, too.
"""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from coord_core.client.blocking.threads import new_loop
from coord_core.client.runtime import forks
from coord_core.client.runtime.greenlets import Hub, RLock, current_hub, start_thread, taken_lock

logger = logging.getLogger("coord.celery")


def run_to_end(result: object) -> None:
    """Run what a handler has returned, if it is an awaitable or a generator.  Raises what that raises."""
    # Of the later results only coroutines are awaited: a client object can be an awaitable that returns itself.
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
    """An event loop on a thread of the operating system.  Under gevent and eventlet, the tasks of a worker must not see it."""

    def __init__(self) -> None:
        self._loop = new_loop()
        if (hub := current_hub()) is not None:
            self._loop.set_default_executor(_GreenletExecutor(hub, self._loop))
        start_thread(self._run, "coord-events-loop")

    def wait(self, awaitable: Awaitable[object]) -> object:
        """Return the result of the awaitable, or raise its exception.  If the caller is interrupted, the awaitable is cancelled."""
        done = taken_lock()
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
        while True:  # a handler can stop the loop
            try:
                self._loop.run_forever()
            except BaseException:  # asyncio passes on SystemExit and KeyboardInterrupt of any task
                logger.exception("event handlers: a background task of an async handler has failed")


async def _outcome_of(awaitable: Awaitable[object]) -> tuple[object, BaseException | None]:
    try:
        return await awaitable, None
    except BaseException as error:  # noqa: BLE001 - `wait` raises it
        return None, error


class _GreenletExecutor(ThreadPoolExecutor):
    """Runs the jobs of `asyncio.to_thread` as greenlets of the application, under gevent and eventlet.

    The threads of the usual executor would be greenlets of the loop's thread, which never switches to them.  Only that thread uses
    the futures, because their locks are patched, too.
    """

    def __init__(self, hub: Hub, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._hub = hub
        self._loop = loop

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                finish = partial(future.set_result, function(*args, **kwargs))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                finish = partial(future.set_exception, error)
            self._loop.call_soon_threadsafe(finish)

        self._hub.call_soon(partial(self._hub.spawn, run))
        return future


#: By `forks.generation`: a forked child does not have the thread of its parent's loop.
_loops: dict[int, _HandlerLoop] = {}
_creating = RLock()


def _handler_loop() -> _HandlerLoop:
    generation = forks.generation()
    if generation not in _loops:
        with _creating:
            if generation not in _loops:
                _loops[generation] = _HandlerLoop()
    return _loops[generation]
