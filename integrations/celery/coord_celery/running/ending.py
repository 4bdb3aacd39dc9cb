"""Tells whether the holder of a lock has finished its work, and only has to release the lock.

Celery publishes the next step of a chain and stores the result before it calls `on_success` and `after_return`, and the lock covers
these.  So a task that comes *after* the holder can still find it in the way.  That is no conflict: the task waits for the release,
whatever its options say.

A run that is followed by other tasks writes its id next to its lock when its body has ended.  Other runs write nothing: only their
result tells anybody that they have ended.
"""

import logging
from collections.abc import Sequence

from celery import states

from coord_celery.revoked import is_terminated
from coord_celery.running.results import has_followers, stored_state
from coord_celery.running.run_state import RunState
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: How long the mark exists, in seconds.  If hooks take longer, the result shows that the body has ended.
MARK_S = 600.0
#: Of a semaphore's holders, the first one and so many of the newest ones are looked up: each costs two round trips.
_NEWEST_MAX = 4


def mark_if_followed(run: RunState) -> None:
    """Call `mark` if Celery is about to publish other tasks."""
    if has_followers(run.request):
        mark(run)


def mark(run: RunState) -> None:
    """Note that the body has ended."""
    was_ending, run.is_ending = run.is_ending, True
    if was_ending or run.is_call or run.grant is None or not _matters(run):
        return
    try:
        run.task.coord_link.client().value(_path(run)).set(run.task_id.encode(), ttl=MARK_S)
    except errors.CoordError as error:
        logger.warning("the tasks that follow %s[%s] may take it for a running task: %s", run.task.name, run.task_id, error)


def is_any_ending(run: RunState, holders: Sequence[str]) -> bool:
    """Whether one of the tasks with these ids is about to release the lock or permit that `run` needs."""
    if not (holders and _matters(run)):
        return False
    marked = run.task.coord_link.client().value(_path(run)).get()
    return (marked is not None and marked.value.decode(errors="replace") in holders) or has_any_ended(run, holders)


def has_any_ended(run: RunState, holders: Sequence[str]) -> bool:
    """Whether one of the tasks in the way of `run` has its result, or is being terminated."""
    return any(
        stored_state(run.task, task_id) in states.READY_STATES or is_terminated(run.task.coord_link.client(), task_id)
        for task_id in (*holders[:1], *holders[1:][-_NEWEST_MAX:])
    )


def _matters(run: RunState) -> bool:
    """Whether other tasks need to know.  Those that wait without a timeout do not, and a cooldown is a conflict in any case."""
    options = run.options
    return not options.cooldown_s and (options.conflict != "wait" or options.wait_timeout is not None)


def _path(run: RunState) -> str:
    return f"{run.lock_path}/ending"
