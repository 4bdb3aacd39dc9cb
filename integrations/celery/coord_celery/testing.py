"""Lets tests publish tasks without touching the project's broker, result backend or coord cluster.

    @pytest.fixture(autouse=True)
    def celery_without_servers():
        with without_servers(app):
            yield

`app.conf.update(broker_url=...)` is not enough for that.  Celery prefers the environment variable CELERY_BROKER_URL, and it keeps
the connections that it has made.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any

from celery import Celery

from coord_celery.adapter.app import new_connections
from coord_celery.app import init_app
from coord_celery.config.setting_names import prefixed
from coord_core.typos import encode

__all__ = ["without_servers"]

#: Celery prefers these environment variables to all settings.
_ENVIRONMENT_VARIABLES = ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL", "CELERY_RESULT_BACKEND")

_IN_MEMORY = {"broker_url": "memory://", "broker_read_url": None, "broker_write_url": None, "result_backend": "cache+memory://"}


@contextmanager
def without_servers(app: Celery, *, coord_url: str | None = None) -> Iterator[Celery]:
    """Give the app a broker and a result backend in memory, and an empty coord node inside this process.

        with without_servers(app):
            assert sync_user.delay(7).id == sync_user.delay(7).id

    No worker runs the tasks, and `task_always_eager` is off.  At the end of the block they are discarded, and the app has its own
    settings again.

    `coord_url`: use this cluster instead, such as that of the fixture `coord`.
    """
    with ExitStack() as stack:
        if coord_url is None:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="coord-test-", ignore_cleanup_errors=True))
            stack.callback(import_module("coord_core.embedded").stop, directory)
            coord_url = f"coord+embedded://{encode(directory)}"
        values = {**_IN_MEMORY, "coord_url": coord_url, **({"task_always_eager": False} if app.conf.task_always_eager else {})}
        values |= {prefixed(app.conf, name): value for name, value in values.items()}
        stack.enter_context(_patch_mapping(os.environ, dict.fromkeys(_ENVIRONMENT_VARIABLES, _ABSENT)))
        stack.enter_context(_patch_mapping(app.conf.changes, values))
        stack.enter_context(new_connections(app))
        stack.callback(init_app(app).coord_link.close)
        stack.callback(_discard_tasks, app)
        yield app


_ABSENT: Any = object()


@contextmanager
def _patch_mapping(mapping: Any, values: dict[str, Any]) -> Iterator[None]:
    """Set some members of a mapping for a while.  Unlike `mock.patch.dict`, it keeps what others change meanwhile."""

    def assign(members: dict[str, Any]) -> None:
        for name, value in members.items():
            if value is _ABSENT:
                mapping.pop(name, None)
            else:
                mapping[name] = value

    before = {name: mapping.get(name, _ABSENT) for name in values}
    assign(values)
    try:
        yield
    finally:
        assign(before)


def _discard_tasks(app: Celery) -> None:
    """Empty the app's queues in memory.  It names the broker, because the test may have given the app another one."""
    with app.connection_for_write("memory://") as connection:
        for name in app.amqp.queues:
            connection.default_channel.queue_purge(name)
