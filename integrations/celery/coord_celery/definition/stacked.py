"""Finds `@app.task` above `@singleton_task` or `@limited_task`.

Celery makes two tasks of that: a plain one, which is published, and the guarded one, which the plain one calls as its body.
"""

import inspect
import logging

from celery import Task

logger = logging.getLogger("coord.celery")


def name_of_guarded_body(task: Task) -> str | None:
    """Return the name of the guarded task that is the body of this one, also behind `functools.wraps`; None if there is none."""
    try:
        body = inspect.unwrap(task.run, stop=_is_guarded)
    except ValueError:  # the chain of `__wrapped__` has no end
        return None
    if not _is_guarded(body):
        return None
    return str(body.name)


def log_if_stacked(task: Task) -> None:
    name = name_of_guarded_body(task)
    if name is not None:
        logger.error(
            "Task %s has a second task decorator above @singleton_task or @limited_task, which registers it as %s.  So its calls"
            " are not checked for duplicates, occupy a process while they wait, and fail if coord is down.  Use one decorator:"
            " remove the upper one, and give its options to the lower one.  Queued calls still need the second name",
            name,
            task.name,
        )


def _is_guarded(body: object) -> bool:
    return isinstance(body, Task) and hasattr(body, "coord_options")
