"""Stops a task in a thread or a greenlet of the worker's main process (ADR 136), and a direct call (ADR 144), with an exception.

Rule: the task's own thread raises the exception, and only in the task's own code (`adapter/frames.py`).  So a stop cannot race with
the end of the run: one that comes too late has no effect.

While a task is to be stopped, `sys.monitoring` reports each call and each iteration of a loop in this process, and the callback
raises the exception.  A greenlet that waits gets it from its hub.  `worker/stopper.py` decides when to stop a task.

A task that handles `Stopped`, for example in `finally`, is left alone meanwhile.  If it swallows the exception, it gets it again.
"""

import atexit
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import CodeType, FrameType
from typing import Any

from celery import Task

from coord_celery.adapter.frames import can_be_interrupted, is_cleanup, is_in_body
from coord_celery.errors import LockLost
from coord_celery.pool.shared_state import LossPolicy, StopCause
from coord_core.system.greenlets import RLock, current_greenlet, patched_by

#: The ids of `sys.monitoring`, starting with those that Python does not set aside for debuggers, coverage and profilers.
_TOOL_IDS = (4, 3, 5, 2, 1, 0)
_TOOL_NAME = "coord"

#: Those whose code this thread or greenlet is in, the outermost first.
_entered: ContextVar[tuple[Stoppable, ...]] = ContextVar("coord_stoppables", default=())

#: Those that are to be stopped, in all threads.
_stopping: set[Stoppable] = set()
_changing = RLock()


class Stopped(BaseException):
    """coord stops this task.  It is no `Exception`, so that neither `except Exception` nor `autoretry_for` catches it."""

    def __init__(self, cause: StopCause, reason: str) -> None:
        super().__init__(cause, reason)
        self.cause = cause
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class Stoppable:
    """A run, or a step of a workflow, from its request for a lock to the release."""

    def __init__(
        self,
        task: Task,
        task_id: str,
        key: str,
        loss_policy: LossPolicy,
        *,
        needs_session: bool = True,
        spares_caller: bool = False,
    ) -> None:
        self.task = task
        self.task_id = task_id
        self.key = key
        self.loss_policy = loss_policy
        #: Whether it is stopped when the lease of the worker's session ends.
        self.needs_session = needs_session
        #: Whether it is a direct call.  A pool process stops that with an exception, too.
        self.spares_caller = spares_caller
        #: When it is stopped in any case, on the clock `boottime_ns`.  0: never.
        self.deadline_ns = 0
        #: Why it is stopped; NONE until then.
        self.cause = StopCause.NONE
        self._reason = ""
        self.was_raised = False
        self.is_closed = False
        self.greenlet: Any = None

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Let the task's code be stopped in this context."""
        if patched_by():
            self.greenlet = current_greenlet()
        token = _entered.set((*_entered.get(), self))
        try:
            yield
        finally:
            _entered.reset(token)

    def stop(self, cause: StopCause, reason: str) -> None:
        """Have the exception raised as soon as possible.  Any thread may call it, and the first cause stays."""
        with _changing:
            if self.is_closed or self.cause:
                return
            self._reason = reason
            self.cause = cause
            _stopping.add(self)
            _monitor()

    def close(self) -> None:
        """Raise nothing from now on."""
        with _changing:
            self.is_closed = True
            if self in _stopping:
                _stopping.remove(self)
                _monitor()

    @property
    def is_stopping(self) -> bool:
        return self in _stopping

    def interrupt_wait(self) -> None:
        """In the hub: raise the exception in the task's greenlet if that waits in its own code, and has not got it yet."""
        greenlet = self.greenlet
        if greenlet is None or not self.is_stopping:
            return
        if any(each.was_raised and each.greenlet is greenlet for each in _stopping.copy()):  # a step can have two
            return
        if is_in_body(greenlet.gr_frame, self.task):
            greenlet.throw(self.take_exception())

    def take_exception(self) -> BaseException:
        self.was_raised = True
        if self.loss_policy is not LossPolicy.RAISE:
            return Stopped(self.cause, self._reason)
        self.close()  # the task may catch `LockLost`, and go on
        return self.lock_lost()

    def lock_lost(self) -> LockLost:
        reason = "an operator has broken it" if self.cause is StopCause.LOCK_TAKEN else "the lease is about to end"
        return LockLost(self.key, reason=reason)


def close_entered() -> None:
    """Do not stop the task of this thread any more."""
    for stoppable in _entered.get():
        stoppable.close()


def interrupt(frame: FrameType | None) -> None:
    """In a signal handler: raise the exception in the task's own code, where that may be in a blocking call."""
    for stoppable in _entered.get():
        if stoppable.is_stopping and not _is_handling_stop() and is_in_body(frame, stoppable.task):
            raise stoppable.take_exception()


def raise_if_stopped(*, has_failed: bool) -> None:
    """The body of this thread has ended.  Raise `Stopped` if it has swallowed that, or has failed before the stop could reach it.

    Such a failure is likely to have the same cause as the stop, like that of `self.coord.check()`.
    """
    for stoppable in _entered.get():
        if stoppable.loss_policy is LossPolicy.RAISE or not stoppable.is_stopping:
            continue
        if has_failed or stoppable.was_raised:
            raise stoppable.take_exception()


def _monitor() -> None:
    """Turn the events on if a task is to be stopped, and off otherwise.  Raises `ValueError` if other tools use all ids."""
    monitoring = sys.monitoring
    tool = next((each for each in _TOOL_IDS if monitoring.get_tool(each) == _TOOL_NAME), None)
    if tool is None:
        tool = next((each for each in _TOOL_IDS if monitoring.get_tool(each) is None), _TOOL_IDS[0])
        if not _stopping:
            return
        monitoring.use_tool_id(tool, _TOOL_NAME)
        monitoring.register_callback(tool, monitoring.events.CALL, _on_call)
        monitoring.register_callback(tool, monitoring.events.JUMP, _on_jump)
        atexit.register(monitoring.clear_tool_id, tool)  # the callbacks cannot work while Python takes this module apart
    monitoring.set_events(tool, monitoring.events.CALL | monitoring.events.JUMP if _stopping else monitoring.events.NO_EVENTS)


def _on_call(code: CodeType, offset: int, function: object, argument: object) -> None:
    for stoppable in _entered.get():
        if stoppable.cause and _is_safe(stoppable, sys._getframe(1)) and not is_cleanup(function):  # noqa: SLF001
            raise stoppable.take_exception()


def _on_jump(code: CodeType, offset: int, destination: int) -> None:
    for stoppable in _entered.get():
        if stoppable.cause and destination <= offset and _is_safe(stoppable, sys._getframe(1)):  # noqa: SLF001
            raise stoppable.take_exception()


def _is_safe(stoppable: Stoppable, frame: FrameType) -> bool:
    if not stoppable.is_stopping or not can_be_interrupted(frame):
        return False
    return not _is_handling_stop() and is_in_body(frame, stoppable.task)


def _is_handling_stop() -> bool:
    error = sys.exception()
    seen = set()  # a program can link exceptions in a circle
    while error is not None and id(error) not in seen:
        if isinstance(error, Stopped):
            return True
        seen.add(id(error))
        error = error.__context__
    return False
