"""Calls the listeners that the application has registered: coroutine functions on the client's event loop, others on the callback
thread, one at a time.

If a listener raises, the exception is logged, and the item counts as processed. Calls that a listener makes on its own client
are marked (`is_inside`), so that they do not wait for that listener.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from coord_core.client.arguments import check_not_deferred, is_coroutine_function
from coord_core.client.runtime.callbacks import CallbackThread
from coord_core.client.runtime.nested_calls import Activity, Blocked

logger = logging.getLogger("coord.client")


#: A function or coroutine function with one argument.
type Listener[T] = Callable[[T], object]

_in_listener: ContextVar[bool] = ContextVar("coord_inside_listener", default=False)


def is_inside() -> bool:
    """Whether the caller runs in a listener."""
    return _in_listener.get()


async def call_listener(thread: CallbackThread, listener: Callable[..., Any], *arguments: object, blocked: Blocked = ()) -> bool:
    """Wait for the end of the listener; return False if it raised.  `blocked`: its subscription, if others may wait for it."""
    activity = Activity(blocked, may_overtake=bool(blocked))
    if is_coroutine_function(listener):
        with activity:
            return await _await_listener(listener, *arguments)
    return await _run_on_thread(thread, activity, listener, *arguments)


async def _await_listener(listener: Callable[..., Any], *arguments: object) -> bool:
    token = _in_listener.set(True)
    try:
        await listener(*arguments)
        return True
    except Exception, SystemExit:  # an error in the application must not end the stream, or the blocking client's loop
        logger.exception("a listener raised")
        return False
    finally:
        _in_listener.reset(token)


async def _run_on_thread(thread: CallbackThread, activity: Activity, listener: Callable[..., Any], *arguments: object) -> bool:
    loop = asyncio.get_running_loop()
    done = asyncio.Event()
    has_returned = False

    def job() -> None:
        nonlocal has_returned
        token = _in_listener.set(True)
        try:
            check_not_deferred(listener, listener(*arguments))
            has_returned = True
        finally:
            _in_listener.reset(token)
            with contextlib.suppress(RuntimeError):  # the event loop is closed, so no task waits
                loop.call_soon_threadsafe(done.set)

    thread.submit(job, activity)
    await done.wait()
    return has_returned
