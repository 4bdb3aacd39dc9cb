"""Raises an exception at each point of a blocking call at which a signal handler can raise one."""

import gc
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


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
