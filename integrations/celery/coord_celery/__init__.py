"""Celery tasks that never run twice at the same time, on any number of workers.

    from celery import Celery
    from coord_celery import init_app, singleton_task

    app = Celery("shop", broker="redis://localhost", backend="redis://localhost")
    app.conf.coord_url = "coord://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403/shop"
    init_app(app)

    @singleton_task(app, unique_on=("user_id",))
    def sync_user(user_id, full=False): ...

    first = sync_user.delay(7)
    again = sync_user.delay(user_id=7)  # the same work: nothing is sent
    assert again.id == first.id

`coord_celery.testing` is for the tests of your tasks.  The README beside this package describes all options, settings and limits.
"""

from coord_celery.app import init_app
from coord_celery.beat.entries import BeatEntries, ListedEntry
from coord_celery.definition.limit import Limit
from coord_celery.definition.options import LimitedOptions, SingletonOptions
from coord_celery.errors import CoordUnavailable, DuplicateTask, LockLost, SingletonConflict, SingletonError
from coord_celery.events.handlers import on_event
from coord_celery.publishing.status import TaskStatus
from coord_celery.tasks.decorator import limited_task, singleton_task
from coord_celery.tasks.task import Coord, LimitedTask, SingletonTask
from coord_celery.workflows.starter import singleton_workflow
from coord_celery.workflows.steps import check_workflow
from coord_core.text import escape_log

__all__ = [
    "BeatEntries",
    "Coord",
    "CoordUnavailable",
    "DuplicateTask",
    "Limit",
    "LimitedOptions",
    "LimitedTask",
    "ListedEntry",
    "LockLost",
    "SingletonConflict",
    "SingletonError",
    "SingletonOptions",
    "SingletonTask",
    "TaskStatus",
    "check_workflow",
    "init_app",
    "limited_task",
    "on_event",
    "singleton_task",
    "singleton_workflow",
]

escape_log("coord.celery")
