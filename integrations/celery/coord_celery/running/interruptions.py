"""Prepares a run for being cut short.

In the pools without processes, its body can be stopped with an exception (`pool/stoppable.py`).  So can that of a direct call, in
any pool.  A pool process records how far the run has got, so that only an unfinished one is repeated.

A pool process also marks the programs of a run, and kills them if an exception cuts the run short (`pool/programs.py`).
A process has one environment, so only its outermost run has a mark.  The programs of a task that this run calls count as its own.
A plain task has a mark only as a step of a workflow.
"""

import itertools
import os
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, TypeGuard

from celery import Task, states
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded

from coord_celery.adapter.tracer import Tracer, raised_in
from coord_celery.cluster.link import PoolChildConnection, ProcessConnection
from coord_celery.errors import LockLost
from coord_celery.pool import programs
from coord_celery.pool.shared_state import Progress, Slot
from coord_celery.pool.stoppable import Stoppable, Stopped, close_entered, raise_if_stopped
from coord_celery.running.run_state import Guarded, Run

#: The exceptions that cut a run short.  A hard time limit, a revoke and a cold shutdown send SIGTERM, which raises `SystemExit`.
_INTERRUPTIONS = (SystemExit, SoftTimeLimitExceeded, LockLost)

_run_counter = itertools.count()


def mark_programs(run: Run) -> None:
    """Give a run that starts its mark, if `coord_kill_programs` applies to it."""
    if run.is_inline and threading.current_thread() is not threading.main_thread():
        return  # its mark would also go to the programs of the other threads
    run.marked_slot = _set_mark(run.connection)


def trace_plain_step(task: Task, tracer: Tracer, task_id: str, *call: Any) -> Any:
    """Call the tracer of a workflow's step that has no run, and kill its programs if it is cut short."""
    slot = _set_mark(task.app.coord_link.connection())
    error = None
    try:
        outcome = tracer(task_id, *call)
        error = raised_in(outcome)
    except BaseException as raised:
        error = raised
        raise
    finally:
        if _matches(error, _INTERRUPTIONS):
            _kill(slot, f"task {task.name}[{task_id}]")
        else:
            _remove_mark(slot)
    return outcome


def _set_mark(connection: ProcessConnection | None) -> Slot | None:
    """Return the slot of this process, unless it marks no programs, or has a mark already."""
    if not isinstance(connection, PoolChildConnection) or not connection.settings.kills_programs:
        return None
    slot = connection.slot()
    if slot.run_number:
        return None
    programs.set_mark(slot, 1 + next(_run_counter) % programs.RUN_NUMBER_MAX)
    return slot


def call_body(run: Run, body: Callable[[Guarded], Any], task: Guarded) -> Any:
    """Call the body, or a `__call__` around it, and record whether it was interrupted."""
    try:
        if run.spares_caller and run.stoppable is not None:
            result = _call_for_caller(run, run.stoppable, body, task)
        else:
            result = _call_stoppable(run, body, task)
    except BaseException as error:
        run.was_stopped = isinstance(error, Stopped)
        if _matches(error, _INTERRUPTIONS):
            run.was_interrupted = True
        if _matches(error, (LockLost,)):  # do not wait for the end: the result backend may be as unreachable as the cluster
            kill_programs(run)
        raise
    run.was_interrupted = False  # the task's class may have caught the exception of an inner call
    return result


def _call_for_caller(run: Run, stoppable: Stoppable, body: Callable[[Guarded], Any], task: Guarded) -> Any:
    """Call the body of a direct call.  Raises `LockLost` if it was stopped, or has lost a lock before the stop could reach it."""
    try:
        result = _call_stoppable(run, body, task)
    except Stopped:
        if stoppable.is_closed or not stoppable.was_raised:
            raise  # it stops a guarded caller
    else:
        is_watched = bool(run.loss_policy) and not stoppable.was_raised
        if not is_watched or all(part.grant.is_held_locally() for part in run.held):
            return result
    stoppable.was_raised = True
    run.unwatch_lease()
    stoppable.close()
    raise stoppable.lock_lost()


def _call_stoppable(run: Run, body: Callable[[Guarded], Any], task: Guarded) -> Any:
    with nullcontext() if run.stoppable is None else run.stoppable.entered():
        try:
            result = body(task)
        except Stopped, Ignore, Reject, Retry, SystemExit, KeyboardInterrupt:
            raise
        except BaseException:
            raise_if_stopped(has_failed=True)
            raise
        raise_if_stopped(has_failed=False)
        return result


def record_progress(run: Run, progress: Progress) -> None:
    """The run has done what must not happen twice.  Only the first call counts."""
    if run.is_inline or not run.has_started:
        return
    close_entered()
    if run.stoppable is not None:  # another thread may work for the run
        run.stoppable.close()
    if isinstance(run.connection, PoolChildConnection) and not (slot := run.connection.slot()).progress:
        slot.set_progress(progress)


def forget_progress(task: Guarded) -> None:
    """This process is about to handle a message of the task."""
    connection = task.app.coord_link.open_connection
    if isinstance(connection, PoolChildConnection):
        connection.slot().set_progress(Progress.NONE)


def on_end(run: Run, state: str | None, result: object) -> None:
    """Remove the run's mark, and kill its programs if it was cut short.  Call it before the release."""
    if run.marked_slot is None:
        return
    if _is_cut_short(run, state, result):
        kill_programs(run)
    else:
        _remove_mark(run.marked_slot)
        run.marked_slot = None


def _is_cut_short(run: Run, state: str | None, result: object) -> bool:
    if run.was_interrupted and state != states.SUCCESS:  # `autoretry_for` or a hook may have replaced the error
        return True
    if state == states.FAILURE and _matches(result, _INTERRUPTIONS):
        return True
    if run.is_inline:  # the current exception may be one that its caller is handling
        return False
    return _matches(sys.exception(), _INTERRUPTIONS)


def _matches(error: object, classes: tuple[type[BaseException], ...]) -> bool:
    """Like `isinstance`, but also looks into a group of exceptions, such as that of `asyncio.TaskGroup`."""
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(classes) is not None
    return isinstance(error, classes)


def kill_programs(run: Run) -> None:
    """Kill the programs of the run, unless it has no mark any more."""
    try:
        _kill(run.marked_slot, f"task {run.task.name}[{run.task_id}]")
    finally:
        run.marked_slot = None


def _kill(slot: Slot | None, owner: str) -> None:
    if not _is_own(slot):
        return
    marks = programs.marks_of([slot])
    try:
        programs.kill_and_log(marks, owner)
    except _INTERRUPTIONS:  # a second one, such as the hard time limit after the soft one
        programs.kill_and_log(marks, owner)
        raise
    finally:
        programs.remove_mark(slot)


def _remove_mark(slot: Slot | None) -> None:
    if _is_own(slot):
        programs.remove_mark(slot)


def _is_own(slot: Slot | None) -> TypeGuard[Slot]:
    """Return False also in a child that the task has forked, which ends its copy of the run if it calls `sys.exit`."""
    return slot is not None and slot.pid == os.getpid()
