"""Handles calls between tasks that have `limits`: names the finished caller in a header, or warns of a possible deadlock."""

import functools
import logging

from celery import Task

from coord_celery.definition.limit import root_of
from coord_celery.messages.headers import FOLLOWS_HEADER
from coord_celery.running.runner import own_run

logger = logging.getLogger("coord.celery")


def headers_from_caller(caller: Task | None, task: Task) -> dict[str, str]:
    """Return the headers for the task.  Logs a warning once if the caller's body publishes it while it holds one of its limits."""
    run = own_run(caller) if caller else None
    if run is None:
        return {}
    if not run.held or not run.options.limits:
        return {}
    if run.has_returned:
        return {FOLLOWS_HEADER: run.task_id}

    if run.task.name != task.name:
        held = {root_of(limit) for limit in run.options.limits if limit.limit is not None}
        for root in held.intersection(root_of(limit) for limit in task.coord_options.limits):
            _warn_of_possible_deadlock(run.task.name, task.name, root)
    return {}


@functools.lru_cache(maxsize=1024)
def _warn_of_possible_deadlock(caller: str, task: str, root: str) -> None:
    advice = "if it waits for the result, it may wait for ever; a chain does not have this problem"
    logger.warning("Task %s calls %s, and both have the limit %s: %s", caller, task, root, advice)
