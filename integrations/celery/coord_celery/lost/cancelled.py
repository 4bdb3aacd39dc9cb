"""Decides whether a task fails that a cold shutdown stops.  Its worker lives long enough to do that, so no record is needed."""

import logging
from typing import Any

from celery import Task, states

from coord_celery.running.results import stored_state

logger = logging.getLogger("coord.celery")


def error_of_cancelled(task: Task, request: Any) -> str | None:
    """Return the text of the `WorkerLostError` of a task whose message is acknowledged; None if only its hooks were left."""
    state = stored_state(task, request.id)
    if state in states.READY_STATES or state == states.RETRY:
        return None
    logger.warning(
        "Task %s[%s] was stopped by the shutdown of its worker: to run again, it needs acks_late=True", task.name, request.id
    )
    return f"the worker {request.hostname} was shut down while it ran {task.name}"
