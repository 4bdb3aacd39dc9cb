"""Runs a guarded task: takes the lock of its key, or a permit, and releases it afterwards.

The task's `__call__` takes the lock, with this process's own attachment to the worker's session.  `task_postrun` releases it, after
Celery has stored the result and published callbacks, the rest of a chain, or a retry.  If the pool process dies in between, the
main process closes its attachment (`child_monitor.py`); if that dies too, the session expires.

Direct calls, `sync_user(7)` instead of `sync_user.delay(7)`, are plain function calls, as in Celery.  They take the lock only with
the setting `coord_eager`, and for `sync_user.map(...)`, `starmap` and `chunks`: these are published, and then one task calls the
other for each item.

`conflict_policy.py` decides what happens to a task that does not get the lock.
"""

import contextlib
import logging
import random
import signal
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from celery import _state, states

from coord_celery.errors import CoordUnavailable, LockLost, SingletonError
from coord_celery.messages import DELIVERY, ParkedHeader, Reservation, number_of
from coord_celery.publishing.reservation import withdraw
from coord_celery.running import conflict_policy
from coord_celery.running.copies import can_have_copies, run_record_path
from coord_celery.running.rate_limit import apply_rate_limit
from coord_celery.running.run_lock import RunLock, key_lock
from coord_celery.running.run_state import RunStack, RunState
from coord_celery.worker.shared_state import LeaseFence
from coord_celery.worker.watchdog import LOST_SIGNAL
from coord_core import Grant, Job, errors

if TYPE_CHECKING:
    from coord_celery.tasks.task import GuardedTask

logger = logging.getLogger("coord.celery")

#: How long a retry waits in the lock's queue, in seconds, if the attempt before it has the lock.  That attempt is just ending: the
#: retry was faster than the release.
SAME_TASK_WAIT_S = 3.0

#: How often to ask again for a lock that was refused, but then has no holder.
ATTEMPTS = 3

_FENCES = {"abort": LeaseFence.ABORT, "raise": LeaseFence.RAISE, "ignore": LeaseFence.NONE}

_runs = RunStack()

#: Names of tasks that have ended without asking for their lock.
_unguarded: set[str] = set()

#: The tasks behind `map`, `starmap` and `chunks`.
_MAPS = ("celery.map", "celery.starmap")

#: Names of tasks whose direct calls were logged.
_called_directly: set[str] = set()


def current(task: "GuardedTask") -> RunState | None:
    """Return the innermost run of `task` in this thread; None if there is none."""
    for run in reversed(_runs.stack):
        if run.task.name == task.name:
            return run
    return None


def current_or_fail(task: "GuardedTask") -> RunState | None:
    """Return the run of `task` in this thread; None if this is no thread of a run.

    Raises `InvalidRequest` if that is not known: an earlier run may have started this thread, or one that runs beside others.
    """
    run = current(task)
    # A thread that runs tasks itself is no helper of a run.  Nor is there a run to help in a process that has never run the task.
    if run is None and task.request_stack.top is None and task.name in RunStack.started and task.name not in _runs.names:
        reason = (
            f"it is not known for which run of {task.name} this thread works: in the task's body, use self.coord (with bind=True), "
            "or pass `coord = task.coord` to the thread"
        )
        raise errors.InvalidRequest(reason)
    return run


def is_entered(task: "GuardedTask", task_id: str) -> bool:
    """Whether this run already has its lock: a task that calls itself directly stays one run."""
    run = current(task)
    return run is not None and run.task_id == task_id


def run_guarded(task: "GuardedTask", task_id: str, args: Any, kwargs: Any, body: Callable[[], Any]) -> Any:
    """Take the lock or the permit and call the body.  The caller must call `end` in any case.

    If the task does not run, returns or raises what its options say.  Raises Celery's `Ignore` and `Retry` if the task runs later.
    """
    run = RunState(task, task_id, (args, kwargs), reservation=Reservation.from_headers(task.request.headers))
    _runs.push(run)
    run.key = task.key_of_run(args, kwargs)
    try:
        alternative = _enter(run)
    except SingletonError:
        run.withdraw_reservation()  # before the result is stored
        raise
    run.withdraw_reservation()
    if alternative is not None:
        return alternative.get()
    run.has_started = True
    _acknowledge(task, run.request)
    if run.options.is_over_at_start:
        run.release_at_start()
    return body()


def end(task: "GuardedTask", task_id: str, state: str | None = None) -> None:
    """End the run, whatever its outcome: release what it holds."""
    run = current(task)
    if run is not None and run.task_id == task_id:
        _runs.stack.remove(run)
        run.is_finished = run.is_finished and state != states.REJECTED
        if run.has_started and state not in (states.RETRY, states.REJECTED):
            run.cooldown_s = run.options.cooldown_s
        run.release()
    elif state == states.SUCCESS and not task.request.is_eager:
        _warn_unguarded(task)
    if state != states.REJECTED:
        _acknowledge(task, task.request)


def takes_lock_directly(task: "GuardedTask") -> bool:
    """Whether a direct call of `task` in this thread takes the lock.  Logs a call without it in a worker, once for each task."""
    if task.coord_link.eager:
        return True
    caller = _state.get_current_worker_task()
    if caller is None or caller.request.is_eager or caller.name == task.name:
        return False
    if caller.name in _MAPS:
        return True
    if task.name not in _called_directly:
        _called_directly.add(task.name)
        how = "publish it, or set coord_eager"
        logger.warning("Task %s calls %s directly, so that runs without its lock: %s", caller.name, task.name, how)
    return False


def run_directly(task: "GuardedTask", args: Any, kwargs: Any, body: Callable[[], Any]) -> Any:
    """Run a direct call under the lock.  Releases the lock itself, because there is no `task_postrun`."""
    caller = task.own_run
    if caller is not None and caller.lock is not None and caller.key == task.key_of_run(args, kwargs):
        return body()  # it would wait for itself
    task_id = f"direct-{random.getrandbits(64):016x}"
    try:
        return run_guarded(task, task_id, args, kwargs, body)
    finally:
        end(task, task_id)


def _warn_unguarded(task: "GuardedTask") -> None:
    """Log a task that has ended without asking for its lock, once for each task."""
    if task.name not in _unguarded:
        _unguarded.add(task.name)
        how = "its __call__ must call super().__call__(...) or self.run(...), in the same thread"
        logger.error("Task %s[%s] has ended, but never took its lock: %s", task.name, task.request.id, how)


def _acknowledge(task: "GuardedTask", request: Any) -> None:
    """Acknowledge the task's message, if that was deferred until now."""
    delivery = request.__dict__.pop(DELIVERY, None)
    if delivery is not None:
        task.coord_link.connection().acknowledge(delivery)


def _enter(run: RunState) -> conflict_policy.AlternativeResult | None:
    """Take the lock or the permit; if the task does not run, return its result instead."""
    request = run.request
    run.parked_header = ParkedHeader.from_headers(request.headers)
    run.number = number_of(request) if can_have_copies(run.task) else None
    try:
        alternative = conflict_policy.check_reservation(run) or conflict_policy.check_turn(run)
        if alternative is not None:
            return alternative
        if not run.takes_lock:
            _leave_queue(run)
        holder = _acquire(run) if run.takes_lock else None
        if holder is None:
            conflict_policy.check_first(run)
            apply_rate_limit(run)
    except (errors.RetryableError, errors.OutcomeUnknown, errors.LostError) as error:
        conflict_policy.requeue(run, CoordUnavailable(run.key, None, str(error)))
    if holder is not None:
        return conflict_policy.apply_policy(run, holder)
    return None


def _leave_queue(run: RunState) -> None:
    """Delete the reservation of a task without a lock.  After that nobody sends it again, but somebody may have done so before."""
    reservation = run.reservation
    if reservation is not None and not (withdraw(run.task.coord_link, reservation) and conflict_policy.check_copies(run)):
        run.reservation = None


def _acquire(run: RunState) -> conflict_policy.Holder | None:
    """Take the lock or the permit, or return the task in the way.  The fence is set before the lock is requested."""
    connection, options = run.task.coord_link.connection(), run.options
    # Parked tasks get the lock first, unless this task was parked and is next in the queue.
    after_parked = conflict_policy.parks_in_order(run) and run.parked_header is None
    if options.locks:
        lock = options.gate(connection.client(), run.lock_path, run.task_id, run.call, after_parked=after_parked)
        fence = _FENCES[options.on_lost]
    else:
        lock = key_lock(connection.client(), run.lock_path, run.task_id, after_parked=after_parked)
        fence = LeaseFence.NONE
    run.lock = lock
    if fence is LeaseFence.RAISE and run.task.coord_link.main is None:
        _listen_for_loss()
    run.add_fence(connection, fence)
    grant, holder = _ask(run, lock)
    if grant is not None and grant.is_held_locally():
        return None
    run.remove_fence()
    if grant is not None:  # granted too late: the lease has ended or is about to end
        with contextlib.suppress(errors.CoordError):
            lock.release()
    if grant is not None or holder is None:
        raise errors.Unavailable("the lock was not granted in time")
    return holder


def _ask(run: RunState, lock: RunLock) -> tuple[Grant | None, conflict_policy.Holder | None]:
    """Return the grant, or the task in the way; neither, if other tasks took and released the lock meanwhile."""
    queue_timeout_s = conflict_policy.queue_timeout_s(run)
    for _ in range(ATTEMPTS):
        job = _job(run) if queue_timeout_s == 0 else None
        grant = lock.take(queue_timeout_s, job)
        if grant is not None:
            if job is not None:
                run.mark_started()
                run.release_records_run = job.done is not None
            return grant, None
        if conflict_policy.check_copies(run):
            continue
        holder = conflict_policy.holder_among(run, lock.holders())
        if holder is not None and holder.task_id == run.task_id:
            return lock.take(SAME_TASK_WAIT_S) if conflict_policy.awaits_release(run) else None, holder
        if holder is not None and conflict_policy.blocks_call(run, holder):
            return lock.take(run.options.wait_timeout), holder
        if holder is not None or conflict_policy.parks_in_order(run):
            return None, holder or conflict_policy.Holder(None)
        # It has just become free, or the cluster did not answer in time.
    return None, None


def _job(run: RunState) -> Job | None:
    """Return the values to check and delete together with the grant: the task's reservation, and the record that it has run."""
    reservation, number = run.reservation, run.checked_number
    if reservation is None and number is None:
        return None
    queued = None if reservation is None else (reservation.path, reservation.version)
    return Job(None if number is None else run_record_path(run.task, number), queued)


def _listen_for_loss() -> None:
    """Pool child: install the signal handler for on_lost="raise", if this is the main thread and there is no other handler."""
    in_main_thread = threading.current_thread() is threading.main_thread()
    if in_main_thread and signal.getsignal(LOST_SIGNAL) in (signal.SIG_DFL, None):
        signal.signal(LOST_SIGNAL, _raise_lost)


def _raise_lost(signum: int, frame: Any) -> None:
    """Signal handler: raise `LockLost` in the task that is about to lose its lock."""
    for run in reversed(_runs.stack):
        if run.fence is LeaseFence.RAISE:
            run.remove_fence()
            is_broken = run.grant is not None and run.grant.broken() is not None
            raise LockLost(run.key, None, "an operator has broken it" if is_broken else "the lease is about to end")
