"""Reads the stacks of other threads safely.

Python 3.11 can collect garbage in any allocation, and a finalizer can then let other threads run.  Inside `sys._current_frames`,
that deadlocks the process (https://github.com/python/cpython/issues/106883).  Inside `f_back` or `f_locals`, Python goes on with a
frame that has returned meanwhile, and corrupts its memory.  So the collector is off while stacks are read.  Later versions
collect only between instructions.
"""

import gc
import os
import sys
from _thread import RLock  # gevent and eventlet do not replace this one
from collections.abc import Callable, Mapping
from types import FrameType
from typing import TypeVar

T = TypeVar("T")

#: Held while the collector is off, so that no other thread turns it on, and no forked child starts without it.
_reading = RLock()
os.register_at_fork(before=_reading.acquire, after_in_parent=_reading.release, after_in_child=_reading.release)


def read_stacks(read: Callable[[Mapping[int, FrameType]], T]) -> T:
    """Call `read` with the innermost frame of each thread, by the thread's number.  It must not wait, nor keep a frame."""
    frames: dict[int, FrameType] = {}
    try:
        with _reading:
            pauses = sys.version_info < (3, 12) and gc.isenabled()
            try:
                if pauses:
                    gc.disable()
                frames = sys._current_frames()  # noqa: TID251
                return read(frames)
            finally:
                if pauses:
                    gc.enable()
    finally:
        # One of the frames is this one, which makes a cycle.  The variables of the others may have finalizers that wait.
        frames.clear()
