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
from coord_celery.messages.headers import STAND_IN_HEADER
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.stand_in import SilentHolder
from coord_celery.running.decide import Action, Outcome, fail, requeue, skip
from coord_celery.running.results import is_queued, is_readable, result_of, stored_state, was_lost
from coord_celery.running.run_state import Run
from coord_celery.waiting.parking import WAITING
from coord_core.protocol.locks import LockState


def silent_holder(run: Run) -> SilentHolder | None:
    """Return the run that this message stands in for.  A stored retry of an early release may still have the header."""
    if not run.options.rules.locks:
        return None
    if run.is_inline or run.request.retries:
        return None
    return SilentHolder.parse(run.headers.get(STAND_IN_HEADER))


def check(run: Run) -> Outcome | None:
    """Return the outcome of a stand-in that is a duplicate or has to wait; None if the message can request the lock."""
    silent = silent_holder(run)
    if silent is None:
        return None
    if (dropped := run.check_copies()) is not None:
        return dropped

    reads = Reads(run.task.app.coord_link.client())
    path = run.find_lock_in_use()
    lock = reads.lock(path)
    if lock.holder is not None:
        holder_id = lock.holder.owner.label
        if holder_id == run.task_id:
            return None
        return Outcome(Action.JOIN, path=path, other=holder_id)
    if silent.is_lost(lock, run.task_id):
        return None
    return _check_last_holder(run, silent, path, lock, reads)


def _check_last_holder(run: Run, silent: SilentHolder, path: str, lock: LockState, reads: Reads) -> Outcome | None:
    """Return the outcome of a stand-in whose lock is free, and is not known to have been lost."""
    last_hold = silent.last_hold(lock)
    holder_id = silent.task_id if last_hold is None else last_hold.owner.label
    has_retry = is_queued(run, holder_id)
    holder_state = stored_state(run.task, holder_id)

    # Read the lock again: a retry that has started since the first read is no longer queued.
    lock_now = reads.lock(path)
    was_taken = lock_now.holder is not None or _last_token(lock_now) != _last_token(lock)
    if has_retry or was_taken:
        return requeue(run.options, SingletonConflict(run.key, holder_id, "that task will be retried"))

    if holder_state in (states.RETRY, WAITING):
        return None  # a worker of release 0.9 stores RETRY in a cold shutdown, and releases the lock, but sends no retry
    if holder_state == states.FAILURE and was_lost(run.task, holder_id):
        return None
    if holder_state in states.READY_STATES or last_hold is not None:
        return end_as_duplicate(run, holder_id, f"it is a duplicate of task {holder_id}, whose worker seemed to be dead")
    return None


def _last_token(lock: LockState) -> int | None:
    if lock.last is None:
        return None
    return lock.last.token


def end_as_duplicate(run: Run, other_task_id: str, reason: str) -> Outcome:
    """Return the outcome of a call that was sent, although a task that has ended meanwhile has done its work."""
    run.request.callbacks = None
    run.request.errbacks = None

    on_duplicate = getattr(run.options, "on_duplicate", "return")
    if on_duplicate == "ignore" or not _stores_result(run):
        return skip(reason, other=other_task_id)

    outcome = None
    if on_duplicate == "return" and is_readable(run.task.backend):
        outcome = result_of(run, other_task_id)
    if outcome is None:
        outcome = fail(DuplicateTask(run.key, other_task_id, "that task has ended meanwhile"), other=other_task_id)
    return replace(outcome, reason=outcome.reason or reason)


def _stores_result(run: Run) -> bool:
    if run.task.ignore_result or run.request.ignore_result:
        return False
    return not isinstance(run.task.backend, DisabledBackend)
