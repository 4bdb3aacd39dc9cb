"""What Celery has no public way to ask of an app, or to change in it."""

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import Celery
from celery.app import utils
from celery.app.defaults import DEFAULTS
from celery.schedules import crontab


def hide_setting(name: str) -> None:
    """Keep the value of a setting out of `celery report` and `inspect conf`.  Celery hides those whose names match a pattern."""
    if (hidden := getattr(utils, "HIDDEN_SETTINGS", None)) is not None:  # otherwise no worker starts
        utils.HIDDEN_SETTINGS = re.compile(f"{hidden.pattern}|{name.upper()}", hidden.flags)


def is_default_broker(app: Celery, url: str | None) -> bool:
    """Return whether this URL was passed as `Celery(broker=...)`."""
    return "broker_url" in app._preconf_set_by_auto and url == app._preconf.get("broker_url")


def has_task(app: Celery, name: str) -> bool:
    """Return whether the task is registered.  Unlike `app.tasks`, this does not finalize the app."""
    return name in app._tasks


def registered_task(app: Celery, name: str) -> Any:
    """Return the task; None if it is not registered.  This does not finalize the app either."""
    return app._tasks.get(name)


def settings_of(app: Celery) -> dict[str, object]:
    """Return the value of each setting that Celery knows.  The two URLs may come from the environment."""
    urls = {"broker_url": app.conf.broker_url, "result_backend": app.conf.result_backend}
    return {name: app.conf.get(name) for name in DEFAULTS} | urls


def sends_events(app: Celery, name: str) -> bool:
    """Return whether workers send events for this task, as far as the app knows.  This does not finalize it either."""
    return bool(getattr(app._tasks.get(name), "send_events", True))


@contextmanager
def new_connections(app: Celery) -> Iterator[None]:
    """Let the app connect anew to its broker and result backend, and give it its former connections back at the end."""
    from unittest import mock

    connections: dict[str, Any] = {"_pool": None, "_backend_cache": None, "_local": threading.local(), "backend_cls": None}
    with mock.patch.multiple(app, **connections), mock.patch.object(app.amqp, "_producer_pool", None):
        yield


def fields_as_given(schedule: crontab) -> list[Any]:
    """Return the fields of a crontab before Celery has expanded them, in cron's order."""
    return [
        schedule._orig_minute,
        schedule._orig_hour,
        schedule._orig_day_of_month,
        schedule._orig_month_of_year,
        schedule._orig_day_of_week,
    ]
