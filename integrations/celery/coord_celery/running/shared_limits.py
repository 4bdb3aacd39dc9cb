"""Takes the locks and permits that a task shares with other tasks (`tasks/limit.py`): all of them, or none.

A run takes the lock of its own key first, so duplicates and copies of its message are dealt with before it gets here.  Then it
takes its limits, the narrowest first.  If one is full, it releases everything and is parked at that one.  So a task that waits
holds nothing, and no order of `limits` can cause a deadlock.

Tasks that are parked at a limit go first.  But a task whose turn has come at one limit does not give way at narrower ones again:
it has passed them before.

Direct and eager calls cannot be parked.  They wait for one limit after the other, and all of them use the same order.
"""

import functools
import logging
from collections.abc import Sequence

from celery import Task

from coord_celery.errors import SingletonConflict
from coord_celery.running import conflict_policy
from coord_celery.running.ending import has_ended
from coord_celery.running.run_lock import RunLock, key_lock, key_permit
from coord_celery.running.run_state import AlternativeResult, RunState
from coord_core import errors

logger = logging.getLogger("coord.celery")


def take_limits(run: RunState, callers: Sequence[RunState]) -> AlternativeResult | None:
    """Return None if the run has all its limits.  Otherwise return or raise the outcome of the message.

    `callers`: the runs in this thread.  A call from one of them uses what that one holds, because it cannot wait for its end.
    """
    wanted = sorted((limit.limit, limit.path(key)) for limit, key in run.limits if limit.limit is not None)
    paths, connection = [path for _, path in wanted], run.task.coord_link.connection()
    turn = paths.index(run.parked_header.key) if run.parked_header and run.parked_header.key in paths else -1
    waits = run.options.when_limit_is_full == "wait"
    if wanted and not run.fence:
        run.add_fence(connection)
    for place, (limit, path) in enumerate(wanted):
        if run.is_call and (held := next((each.shared[path] for each in callers if path in each.shared), None)):
            run.borrowed.append(held)
            continue
        make = key_lock if limit == 1 else functools.partial(key_permit, limit=limit)
        lock = make(connection.client(), path, run.task_id, after_parked=waits and not run.is_call and place > turn)
        run.shared[path] = lock
        try:
            if lock.take(run.options.wait_timeout if waits and run.is_call else 0) is None:
                return _when_full(run, path, lock)
        except errors.WrongType as error:
            # Its limit was changed from 1 or to 1, and tasks with the former one still hold it.
            logger.warning("Task %s[%s] cannot take %s, and tries again: %s", run.task.name, run.task_id, path, error)
            run.release_lock()
            conflict_policy.requeue(run, SingletonConflict(path, None, str(error)))
    if not all(grant.is_held_locally() for grant in run.grants):
        raise errors.Unavailable("the limits were not granted in time")
    # The cluster counts each grant for the task that was called first.  If that is another one, it may never ask for this limit.
    conflict_policy.give_up_turn(run)
    return None


def _when_full(run: RunState, path: str, lock: RunLock) -> AlternativeResult:
    """Release everything, and wait, skip or fail."""
    run.release_lock()
    holders, how = [owner.label for owner in lock.holders()], run.options.when_limit_is_full
    holder = holders[0] if holders else None
    # Its former attempt and the step before it are no conflict, nor is a task whose caller has its result already.
    is_conflict = how == "wait" or not ({run.task_id, run.request.parent_id} & set(holders) or has_ended(run, holder))
    if not run.is_call and (how == "wait" or not is_conflict):
        return conflict_policy.wait_for_limit(run, path, holder, is_conflict=is_conflict)
    if how == "skip":
        return conflict_policy.skip(run, f"the limit {path} is reached")
    raise SingletonConflict(path, holder, "the limit is reached")


def warn_of_nesting(caller: Task | None, task: Task) -> None:
    """Log it once if the body of a task publishes another one that needs one of its limits."""
    run: RunState | None = getattr(caller, "own_run", None)
    if run is not None and run.shared and not (run.has_returned or run.is_ending) and run.task.name != task.name:
        held = {limit.root for limit in run.options.limits if limit.limit is not None}
        for root in held.intersection(limit.root for limit in task.coord_options.limits):
            _warn(run.task.name, task.name, root)


@functools.lru_cache(maxsize=1024)
def _warn(caller: str, task: str, root: str) -> None:
    what = "if it waits for the result, it may wait for ever; a chain does not have this problem"
    logger.warning("Task %s calls %s, and both have the limit %s: %s", caller, task, root, what)
