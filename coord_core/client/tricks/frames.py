"""Reads the call stack to answer questions for which Python has no API.  Each function says why the client asks."""

import contextvars
import sys
import traceback
from collections.abc import Hashable
from opcode import opmap
from types import CodeType, FrameType

#: The code and the current instruction of each function that runs on a thread, the innermost first.
Stack = list[tuple[CodeType, int]]

#: The function in which a `ThreadPoolExecutor` runs each job.
_RUN_JOB_FUNCTION_NAME = "_WorkItem.run"


def pool_job_or_stack() -> tuple[Hashable, Stack | None]:
    """Return the job of a `ThreadPoolExecutor` that this thread runs, and None.  Outside such a job: None, and the thread's stack.

    One thread of a pool runs many jobs.  If they counted as one holder, a job that has lost its lock would release the lock of
    the next job.
    """
    stack: Stack = []
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_qualname == _RUN_JOB_FUNCTION_NAME:
            return frame.f_locals["self"], None
        stack.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return None, stack


def has_moved_on(earlier: Stack, present: Stack) -> bool:
    """Return whether a function has moved on to another instruction between two stacks of one thread.

    Then both stacks belong to one job, because the thread of an unknown pool calls all jobs from one instruction.  Without this, a
    thread that acquires its lock twice would hang instead of getting an error.
    """
    for then, now in zip(reversed(earlier), reversed(present), strict=False):
        if then != now:
            return then[0] is now[0]
    return False


def contexts_of_threads() -> list[contextvars.Context]:
    """Return the context of each function that `asyncio.to_thread` runs now.

    Such a function goes on when its task is cancelled.  Without this, the client would give up a leadership while it still runs.
    """
    contexts = []
    for innermost in sys._current_frames().values():
        for frame, _ in traceback.walk_stack(innermost):
            if frame.f_code.co_qualname == _RUN_JOB_FUNCTION_NAME:
                # The task is `(partial(context.run, function), args, kwargs)`.  A job that has failed drops its `self`.
                job = getattr(frame.f_locals.get("self"), "task", [None])[0]
                if isinstance(context := getattr(getattr(job, "func", None), "__self__", None), contextvars.Context):
                    contexts.append(context)
    return contexts


def thread_ids() -> set[int]:
    """Return the ids of all threads.  `threading.enumerate` omits those that C code has started: they would count as ended."""
    return set(sys._current_frames())


def is_called_by_for_loop(depth: int) -> bool:
    """Return whether a `for` loop has called the function that is `depth` calls above the caller of this one.

    The thread of a loop also processes the item, unlike a thread that only calls `next`.  Without this, a loop over a topic that
    publishes to it with ATOMIC consistency would wait for itself until the timeout.
    """
    frame = sys._getframe(depth + 1).f_back
    return frame is not None and frame.f_code.co_code[frame.f_lasti] == opmap["FOR_ITER"]
