"""Reads the stacks of other threads safely.

Python 3.11 can collect garbage in any allocation, and a finalizer can then let other threads run.  Inside `sys._current_frames`,
that deadlocks the process (https://github.com/python/cpython/issues/106883).  Inside `f_back` or `f_locals`, Python goes on with a
frame that has returned meanwhile, and corrupts its memory.  So the collector is off while stacks are read.  Later versions
collect only between instructions.

There is no lock, because finalizers, forks and eventlet could each make one block for good.  Python 3.11 changes threads only at
calls and loops, so no reader can start between the last one's check and its `gc.enable`.
"""

import gc
import sys
from collections.abc import Callable, Mapping
from types import FrameType

from coord_core.system import forks

_active_stack_readers: set[object] = set()
#: True if this module has turned the garbage collector off. It stays False if the program has done so.
_is_gc_paused = False


def read_stacks[T](read: Callable[[Mapping[int, FrameType]], T]) -> T:
    """Call `read` with the innermost frame of each thread, by the thread's number.  It must not keep a frame."""
    global _is_gc_paused
    reader = object()
    try:
        _active_stack_readers.add(reader)
        if sys.version_info < (3, 12) and gc.isenabled():
            _is_gc_paused = True
            gc.disable()
        return read(sys._current_frames())  # noqa: TID251
    finally:
        _active_stack_readers.discard(reader)
        _resume_gc()


def _resume_gc() -> None:
    global _is_gc_paused
    if _is_gc_paused and not _active_stack_readers:
        _is_gc_paused = False
        gc.enable()


def _forget_readers() -> None:
    _active_stack_readers.clear()
    _resume_gc()


forks.in_child(_forget_readers)
