"""Decides whether a stand-in runs (`reservations/stand_in.py`).

    a task has the lock                     it waits, whatever `on_conflict` says, and takes no place of a waiting task
    the last holder has lost the lock       it runs, but after all tasks that wait: the broker may have delivered that one again
    the last holder has released the lock   it is a duplicate.  If that task will be retried, it waits for the retry

A duplicate ends as `on_duplicate` says, and calls no callbacks, like a duplicate that is not sent.
"""

from dataclasses import replace

from celery import states
from celery.backends.base import DisabledBackend

from coord_celery.errors import DuplicateTask, SingletonConflict
from coord_celery.messages import STAND_IN_HEADER
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.stand_in import SilentHolder
from coord_celery.running.decide import Action, Outcome, fail, requeue, skip
from coord_celery.running.results import is_queued, is_readable, result_of, stored_state
from coord_celery.running.run_state import Run
from coord_celery.waiting.parking import WAITING


def silent_holder(run: Run) -> SilentHolder | None:
    """Return the run that this message stands in for.  A retry has the header only if an earlier release has published it."""
    is_possible = run.options._locks and not (run.is_call or run.request.retries)
    return SilentHolder.parse(run.headers.get(STAND_IN_HEADER)) if is_possible else None


def check(run: Run) -> Outcome | None:
    """Return the outcome of a stand-in that is a duplicate or has to wait; None if the message can request the lock."""
    silent = silent_holder(run)
    if silent is None:
        return None
    if (dropped := run.check_copies()) is not None:
        return dropped
    reads = Reads(run.task._coord_link.client())
    state = reads.lock(run.lock_path)
    if state.holder is not None:
        holder = state.holder.owner.label
        return None if holder == run.task_id else Outcome(Action.JOIN, path=run.lock_path, other=holder)
    if silent.is_lost(state, run.task_id):
        return None
    last = silent.last_hold(state)
    other = silent.task_id if last is None else last.owner.label
    has_retry = is_queued(run, other)
    stored = stored_state(run.task, other)
    # A retry that has started between the reads is no longer queued.
    again = reads.lock(run.lock_path)
    if has_retry or again.holder is not None or (again.last and again.last.token) != (state.last and state.last.token):
        return requeue(run.options, SingletonConflict(run.key, other, "that task will be retried"))
    # A task that a cold shutdown has stopped releases its lock, too.  It has the state RETRY, but no retry.
    is_duplicate = stored in states.READY_STATES or (last is not None and stored not in (states.RETRY, WAITING))
    return _end_as_duplicate(run, other) if is_duplicate else None


def _end_as_duplicate(run: Run, other_task_id: str) -> Outcome:
    task = run.task
    request = run.request
    request.callbacks = request.errbacks = None
    why = f"it is a duplicate of task {other_task_id}, whose worker seemed to be dead"
    on_duplicate = getattr(run.options, "on_duplicate", "return")
    if on_duplicate == "ignore" or task.ignore_result or request.ignore_result or isinstance(task.backend, DisabledBackend):
        return skip(why, other=other_task_id)
    outcome = result_of(run, other_task_id) if on_duplicate == "return" and is_readable(task.backend) else None
    outcome = outcome or fail(DuplicateTask(run.key, other_task_id, "that task has ended meanwhile"), other=other_task_id)
    return replace(outcome, reason=outcome.reason or why)
