"""Polls a condition until it is true: `until`, and `until_async` for tests that run on an event loop."""

import asyncio
import time
from collections.abc import Callable

#: Long enough for a busy machine.  Only a failing test waits for so long.
TIMEOUT_S = 90.0

#: A pause between two polls is this share of the time waited so far, up to a limit.  So a long wait costs little processor time.
_PAUSE_SHARE, _PAUSE_S_MAX = 0.1, 0.05


def until[T](condition: Callable[[], T], what: str = "the condition", *, timeout_s: float = TIMEOUT_S, poll_s: float = 0.01) -> T:
    """Return the first true value of `condition()`.  Fails with `what` after the timeout."""
    started_s = time.monotonic()
    while not (value := condition()):
        time.sleep(max(poll_s, _pause_s(started_s, timeout_s, what)))
    return value


async def until_async[T](
    condition: Callable[[], T], what: str = "the condition", *, timeout_s: float = TIMEOUT_S, in_thread: bool = False
) -> T:
    """As `until`, also for a coroutine function.  `in_thread`: the condition blocks, so another thread evaluates it."""
    started_s = time.monotonic()
    while True:
        value = await asyncio.to_thread(condition) if in_thread else condition()
        if value := await value if asyncio.iscoroutine(value) else value:
            return value
        pause_s = _pause_s(started_s, timeout_s, what)
        await asyncio.sleep(max(0.01 if in_thread else 0.004, pause_s))


def _pause_s(started_s: float, timeout_s: float, what: str) -> float:
    """Return the time until the next poll.  Fails with `what` after the timeout."""
    waited_s = time.monotonic() - started_s
    if waited_s > timeout_s:
        raise AssertionError(f"timed out after {timeout_s:g} s: {what}")
    return min(_PAUSE_SHARE * waited_s, _PAUSE_S_MAX)
