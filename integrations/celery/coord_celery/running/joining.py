"""Gives a message the result of another task that does its work: the message *joins* that task, whose id is in its header.

A message joins a task with `on_conflict="join"`, if it is a duplicate with a task id of its own (`publishing/publish.py`), and if
it is skipped only because that task waits.  It comes back to a worker until that task has ended:

    that task runs              it is parked until the lock is free
    that task is queued         it is parked while any task has the lock, and goes back to the broker otherwise
    that task waits, or retries it goes back to the broker
    that task may run unlocked  it goes back to the broker
    that task has a result      it ends with that
    otherwise                   it goes on as a new call: it runs, waits, or joins another task

Rule: a joining message has no reservation, because the run that it takes its result from may start before the next call.
"""

from celery import states

from coord_celery.adapter.tracer import ignores_result
from coord_celery.cluster.paths import is_uuid, task_id_of
from coord_celery.errors import SingletonConflict
from coord_celery.messages.headers import JOINED_HEADER, OWN_ID_HEADER, STAND_IN_HEADER
from coord_celery.reservations import replies
from coord_celery.running import results
from coord_celery.running.decide import Action, Outcome, requeue
from coord_celery.running.finish import abandon_reservation
from coord_celery.running.run_state import Run
from coord_celery.waiting.parking import WAITING

#: A task that is killed or cancelled keeps its last state.  So after this many requeues, about three minutes, that proves nothing.
_REQUEUES_MAX = 8

#: The states that show that a waiting task will store its result.
_UNFINISHED_STATES = (WAITING, states.STARTED, states.RETRY)


def check(run: Run) -> Outcome | None:
    """Return the outcome of a message that has joined another task; None if it goes on as a new call."""
    if JOINED_HEADER not in run.headers or STAND_IN_HEADER in run.headers:
        return None
    if (dropped := run.check_copies()) is not None:
        return dropped

    # Read in the order in which that task moves: from the queue to the lock, and then to its result.
    other = str(run.headers[JOINED_HEADER])
    is_queued = results.is_queued(run, other, str(run.headers.get(OWN_ID_HEADER, "")))
    holder = _holder_id(run)
    if is_queued or holder == other:
        return _wait_for(run, other, holder)

    state = results.stored_state(run.task, other)
    if state == states.RETRY and results.is_queued(run, other):
        return _wait_for(run, other, holder)
    if _may_be_unfinished(run, state):
        if run.other_requeues >= _REQUEUES_MAX:
            return None
        return requeue(run.options, SingletonConflict(run.key, other, "that task has no result yet"))
    was_skipped = OWN_ID_HEADER not in run.headers and run.options.rules.conflict == "wait"
    if state in (states.PENDING, states.STARTED):  # do not read it again: it may be REVOKED by then
        return None
    if state == states.REVOKED and was_skipped:  # its caller does not know that task, and has revoked nothing
        return None
    return results.result_of(run, other)


def _may_be_unfinished(run: Run, state: str | None) -> bool:
    """Whether a task that has neither the reservation nor the lock may still store its result, but may also be gone."""
    rules = run.options.rules
    if state is None or state in states.READY_STATES:
        return False
    if state == states.RETRY:
        return rules.reserves  # otherwise a real retry has no reservation either, and it can take any time
    return state == WAITING or rules.is_over_at_start or not rules.locks


def wants_result(run: Run) -> bool:
    """Whether the caller of the message can get a result."""
    if ignores_result(run.task, run.request):
        return False
    if replies.are_forwarded(run.task):
        return bool(run.request.reply_to)
    return results.is_readable(run.task.backend)


def join_waiting(run: Run, parked_ids: list[str]) -> Outcome | None:
    """Return the outcome of a message that takes the result of one of these waiting tasks; None if they store none."""
    for parked_id in dict.fromkeys((parked_ids[0], parked_ids[-1])):
        other = task_id_of(parked_id)
        if results.stored_state(run.task, other) in _UNFINISHED_STATES:
            abandon_reservation(run)
            run.headers[JOINED_HEADER] = other
            return _wait_for(run, other, _holder_id(run))
    return None


def subscribe_to_waiting(run: Run, parked_id: str) -> Outcome | None:
    """Like `join_waiting` for `rpc://`, where the waiting task's worker sends the result.  Check afterwards that it still waits."""
    other = task_id_of(parked_id)
    if not is_uuid(other):  # another id cannot be read reliably from a parked id
        return None
    if not replies.subscribe_message(run.task, other, run.request):
        return None
    return Outcome(Action.DROP, other=other, reason=f"task {other} already waits, and its caller gets that task's result")


def unsubscribe(run: Run, parked_id: str) -> bool:
    """Undo `subscribe_to_waiting`.  Return False if it is too late, and the caller gets that task's result."""
    return replies.unsubscribe(run.task, task_id_of(parked_id), run.request.reply_to, run.task_id)


def _wait_for(run: Run, other: str, holder: str | None) -> Outcome:
    if holder is None:
        return requeue(run.options, SingletonConflict(run.key, other, "that task has not started yet"))
    # `wait_timeout` limits the wait for a lock.  A duplicate waits for a result instead, as its caller would.
    timeout = run.options.wait_timeout if run.options.rules.conflict == "join" else None
    return Outcome(Action.JOIN, path=run.find_lock_in_use(), other=other, timeout=timeout)


def _holder_id(run: Run) -> str | None:
    if not run.options.rules.locks:
        return None
    holder = run.task.app.coord_link.client().lock(run.find_lock_in_use()).holder()
    return None if holder is None else holder.owner.label
