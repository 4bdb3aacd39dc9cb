"""Detects whether the holder of a lock has finished its work, and only has to release the lock.

Celery publishes the next step of a chain and stores the result before it calls `on_success` and `after_return`, and the lock covers
these.  So a task that comes *after* the holder can still find the lock held.  That is no conflict: the task waits for the release,
whatever its options say.

A run that is followed by other tasks writes its id next to its lock when its body has ended.  Other runs write nothing: only their
result shows that they have ended.
"""

import logging
from collections.abc import Sequence

from celery import states

from coord_celery.cluster.revoked import is_terminated
from coord_celery.running.results import has_followers, stored_state
from coord_celery.running.run_state import Phase, Run
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: TTL of the marker which shows that a run's body has ended, in seconds.  If the task's hooks take longer than this, the stored
#: result shows it instead.
MARK_S = 600.0
#: How many of a semaphore's newest holders are checked, in addition to the first one.  Each costs two round trips.
_NEWEST_HOLDERS_MAX = 4


def after_body(run: Run) -> None:
    """The body has ended without a retry.  Call `mark` if Celery is about to publish other tasks."""
    if has_followers(run.request):
        mark(run)
    elif run.phase is not Phase.ENDING:
        run.phase = Phase.RETURNED


def mark(run: Run) -> None:
    """Record that the body has ended."""
    if run.phase is Phase.ENDING:
        return
    run.phase = Phase.ENDING
    if run.is_inline or run.grant is None:
        return
    if not needs_marker(run):
        return

    try:
        for path in _marker_paths(run):
            run.task.app.coord_link.client().value(path).set(run.task_id.encode(), ttl=MARK_S)
    except errors.CoordError as error:
        reason = run.shown_text(error)
        logger.warning("the tasks that follow %s[%s] may take it for a running task: %s", run.task.name, run.task_id, reason)


def is_any_ending(run: Run, holders: Sequence[str]) -> bool:
    """Whether one of the tasks with these ids is about to release the lock or permit that `run` needs."""
    if not (holders and needs_marker(run)):
        return False
    for path in _marker_paths(run):
        marker = run.task.app.coord_link.client().value(path).get()
        if marker is not None and marker.value.decode(errors="replace") in holders:
            return True
    return has_any_ended(run, holders)


def has_any_ended(run: Run, holders: Sequence[str]) -> bool:
    """Whether one of the tasks that block `run` has its result, or is being terminated."""
    oldest = holders[:1]
    newest = holders[1:][-_NEWEST_HOLDERS_MAX:]
    for task_id in (*oldest, *newest):
        if stored_state(run.task, task_id) in states.READY_STATES:
            return True
        if is_terminated(run.task.app.coord_link.client(), task_id):
            return True
    return False


def needs_marker(run: Run) -> bool:
    """Whether other tasks need the marker.  Tasks that wait without a timeout do not need it."""
    options = run.options
    if options.rules.cooldown_s:  # the cooldown is a conflict, even if the holder has ended
        return False
    return options.rules.conflict != "wait" or options.wait_timeout is not None


def _marker_paths(run: Run) -> list[str]:
    return [f"{path}/ending" for path in run.lock_paths]
