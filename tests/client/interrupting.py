"""Raises an exception at each point of a blocking call at which a signal handler can raise one."""

import gc
import itertools
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType, SimpleNamespace
from typing import Any

import pytest

from coord_core.client.blocking import threads
from coord_core.system.greenlets import new_held_lock


class TimeLimitExceeded(Exception):
    """Raised by a signal handler, such as Celery's for its soft time limit."""


def interrupt_at(moment: int) -> Callable[[FrameType, str, object], None]:
    """Return a function for `sys.setprofile` that raises `TimeLimitExceeded` once, at a given moment.

    Python runs signal handlers at the start of a function and after a call of a C function: that is where this is called.
    """
    left = moment

    def profile(frame: FrameType, event: str, _: object) -> None:
        nonlocal left
        if event in ("call", "c_return") and any(
            f"/coord_core/{name}/" in frame.f_code.co_filename for name in ("client", "system")
        ):
            left -= 1
            if left == 0:
                raise TimeLimitExceeded

    return profile


@contextmanager
def interrupting(moment: int) -> Iterator[None]:
    """Interrupt the body at a given point. The collector is off, because an exception in a finalizer would be lost."""
    gc.disable()
    sys.setprofile(interrupt_at(moment))
    try:
        yield
    finally:
        sys.setprofile(None)
        gc.enable()


def interrupt_everywhere(manager: Callable[[], Any], enter: Callable[[Any], None]) -> Iterator[TimeLimitExceeded]:
    """Interrupt `enter` at each possible point in turn, and yield the exception."""
    for moment in itertools.count(1):
        kept = manager()
        try:
            with interrupting(moment):
                enter(kept)
        except TimeLimitExceeded as limit:
            yield limit
        else:
            assert moment > 20
            return


def interrupt_wait(client, call, turns):
    """Interrupt a blocking call while it waits, after so many turns of the client's loop.

    The loop then stands still until the client's next call waits, as if the caller were much faster than the loop.
    """
    thread = client._client._runner.thread()
    loop = thread._loop
    may_start, stands_still, may_continue = threading.Event(), threading.Event(), threading.Event()

    def stand_still(turns_left):
        if turns_left:
            loop.call_soon(stand_still, turns_left - 1)
            return
        stands_still.set()
        may_continue.wait(60)

    def interrupt():
        loop.call_soon_threadsafe(stand_still, turns)
        may_start.set()
        assert stands_still.wait(60)
        raise TimeLimitExceeded

    loop.call_soon_threadsafe(may_start.wait, 60)
    _give_next_call(thread, SimpleNamespace(acquire=interrupt, release=lambda: None))
    with pytest.raises(TimeLimitExceeded):
        call()
    lock = new_held_lock()
    _give_next_call(thread, SimpleNamespace(acquire=lambda: (may_continue.set(), lock.acquire()), release=lock.release))


def _give_next_call(thread, lock):
    """Let the next blocking call of this `LoopThread` wait on `lock`.  Other clients keep their own locks."""

    def lock_for_one_call():
        threads.new_held_lock = new_held_lock
        return lock

    def call(*arguments, **options):
        del thread.call
        threads.new_held_lock = lock_for_one_call
        return thread.call(*arguments, **options)

    thread.call = call
