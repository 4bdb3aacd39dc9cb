"""Wraps `app.send_task`, which every call of a task reaches last."""

from collections.abc import Callable
from typing import Any

from celery import Celery

from coord_celery.adapter.wrapping import method_of_class

#: A function with the arguments of `send_task`.
Send = Callable[..., Any]


class _SendTask:
    def __init__(self, app: Celery, send_task: Callable[..., Any]) -> None:
        self._app = app
        self._send_task = send_task
        #: The function with which the program or another tool had replaced the app's method; usually None.
        self._patched = vars(app).get("send_task")

    def __call__(self, *call: Any, **options: Any) -> Any:
        send = self._patched or method_of_class(self._app, "send_task")
        return self._send_task(self._app, send, *call, **options)


def wrap_send_task(app: Celery, send_task: Callable[..., Any]) -> None:
    """Make the app call `send_task(app, send, ...)` instead of its own method, which is `send`."""
    app.send_task = _SendTask(app, send_task)


def is_outermost(app: Celery) -> bool:
    """Return whether nothing has wrapped or replaced the plugin's `send_task`."""
    return type(app.send_task) is _SendTask
