"""Refuses `@app.task` or `@shared_task` directly above `@singleton_task` or `@limited_task`.

Celery would ignore the upper decorator with its options, or publish a plain task that is not checked for duplicates.
"""

from celery import Celery, Task

from coord_celery.adapter.task import check_bodies


def refuse_second_decorator(app: Celery) -> None:
    """Make the app raise `TypeError` for a task whose body is a guarded task.  A second call changes nothing."""
    check_bodies(app, _check_body)


def _check_body(body: object) -> None:
    if isinstance(body, Task) and hasattr(body, "coord_options"):
        raise TypeError(
            f"{body.name} has @app.task or @shared_task above @singleton_task or @limited_task: remove the upper decorator, "
            "and give its options to the lower one, as in @singleton_task(app, name=..., acks_late=True)"
        )
