"""Calls the listeners that the application has registered: coroutine functions on the client's event loop, others on the callback
thread, one at a time.

If a listener raises, the exception is logged. A consumer group's listener gets its message again (`FailedMessages`); for others,
the item counts as processed. Calls that a listener makes on its own client are marked (`is_inside`), so that they do not wait for
that listener.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from coord_core.client.arguments import check_not_deferred, is_coroutine_function
from coord_core.client.runtime.callbacks import CallbackThread
from coord_core.client.runtime.nested_calls import Activity, Blocked

logger = logging.getLogger("coord.client")

#: The first and the longest pause before a consumer group's listener gets a failed message again.
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.1, 5.0
#: How often the failures of such a listener are logged.
_LOG_INTERVAL_S = 60.0

type _OnError = Callable[[BaseException], None]

#: A function or coroutine function with one argument.
type Listener[T] = Callable[[T], object]

_in_listener: ContextVar[bool] = ContextVar("coord_inside_listener", default=False)


def is_inside() -> bool:
    """Whether the caller runs in a listener."""
    return _in_listener.get()


class FailedMessages:
    """The backoff and the rate-limited log of one consumer group's listener."""

    def __init__(self, path: str, group: str) -> None:
        self._path = path
        self._group = group
        self._count = 0
        self._log_at_s = 0.0
        # The offset of the last failed message, and the pause before it comes again.
        self._offset: int | None = None
        self.pause_s = BACKOFF_S_MIN

    def add(self, offset: int, error: BaseException) -> None:
        self.pause_s = min(2 * self.pause_s, BACKOFF_S_MAX) if offset == self._offset else BACKOFF_S_MIN
        self._offset = offset
        self._count += 1
        if time.monotonic() >= self._log_at_s:
            self._log_at_s = time.monotonic() + _LOG_INTERVAL_S
            logger.error(
                "the listener of group %s raised for offset %d of %s (failures so far: %d). It gets the message again, "
                "and later ones wait; to skip a message, catch the exception in the listener",
                *(self._group, offset, self._path, self._count),
                exc_info=error,
            )


def _log_error(error: BaseException) -> None:
    logger.error("a listener raised", exc_info=error)


async def call_listener(
    thread: CallbackThread, listener: Callable[..., Any], *arguments: object, blocked: Blocked = (), on_error: _OnError = _log_error
) -> bool:
    """Wait for the end of the listener; return False if it raised.  `blocked`: its subscription, if others may wait for it."""
    activity = Activity(blocked, may_overtake=bool(blocked))
    if is_coroutine_function(listener):
        with activity:
            return await _await_listener(on_error, listener, *arguments)
    return await _run_on_thread(thread, activity, on_error, listener, *arguments)


async def _await_listener(on_error: _OnError, listener: Callable[..., Any], *arguments: object) -> bool:
    token = _in_listener.set(True)
    try:
        await listener(*arguments)
        return True
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        on_error(error)  # the listener has awaited something that was cancelled
        return False
    except (Exception, SystemExit) as error:  # noqa: BLE001 - it must not end the stream, or the blocking client's loop
        on_error(error)
        return False
    finally:
        _in_listener.reset(token)


async def _run_on_thread(
    thread: CallbackThread, activity: Activity, on_error: _OnError, listener: Callable[..., Any], *arguments: object
) -> bool:
    loop = asyncio.get_running_loop()
    done = asyncio.Event()
    has_returned = False

    def job() -> None:
        nonlocal has_returned
        token = _in_listener.set(True)
        try:
            check_not_deferred(listener, listener(*arguments))
            has_returned = True
        except BaseException as error:  # noqa: BLE001 - it is the application's code
            on_error(error)
        finally:
            _in_listener.reset(token)
            with contextlib.suppress(RuntimeError):  # the event loop is closed, so no task waits
                loop.call_soon_threadsafe(done.set)

    thread.submit(job, activity)
    await done.wait()
    return has_returned
