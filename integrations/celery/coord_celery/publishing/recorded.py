"""Sends a call of an app that records events, and passes it on to `events/calls.py`."""

import time
from contextlib import suppress
from typing import Any

from celery import Celery
from celery.exceptions import ImproperlyConfigured, SoftTimeLimitExceeded

from coord_celery.adapter.app import has_task, sends_events
from coord_celery.adapter.sending import Send
from coord_celery.events.calls import Route, calls
from coord_celery.link import Role
from coord_celery.messages import SENT_HEADER
from coord_core import errors


class _Router:
    """Keeps the options that Celery's router returns.  Asking it again could give another answer."""

    def __init__(self, router: Any) -> None:
        self._router, self.routed = router, dict[str, Any]()

    def route(self, *call: Any, **more: Any) -> Any:
        self.routed = self._router.route(*call, **more)
        return self.routed

    @property
    def queue(self) -> str:
        """The name of the queue; "" if an exchange decides, or the queue belongs to one worker."""
        queue = self.routed.get("queue")
        is_direct = getattr(getattr(queue, "exchange", None), "type", "") == "direct" and not self.routed.get("exchange")
        return str(queue.name) if queue is not None and is_direct and not queue.auto_delete else ""


def send_recorded(app: Celery, send: Send, name: str, args: Any, kwargs: Any, /, *more: Any, **options: Any) -> Any:
    """Record only a call that a worker should report at once.  Some brokers keep one until its ETA, or drop it if it expires."""
    options["headers"] = {**(options.get("headers") or {}), SENT_HEADER: f"{time.time():.3f}"}
    if more or type(app).send_task is not Celery.send_task:  # `more` may have the router, and a subclass may store the options
        return send(name, args, kwargs, *more, **options)
    router = options["router"] = _Router(options.get("router") or app.amqp.router)
    try:
        result = send(name, args, kwargs, **options)
    except (SoftTimeLimitExceeded, errors.CoordError):  # a signal's handler has raised it
        raise
    except Exception as error:
        _record(app, name, "", error=type(error).__name__)
        raise
    task_id = getattr(result, "id", None)  # a spy may return nothing
    if task_id and router.queue and sends_events(app, name) and not any(map(options.get, ("eta", "countdown", "expires"))):
        _record(app, name, str(task_id), router.queue)
    return result


def _record(app: Celery, name: str, task_id: str, queue: str = "", *, error: str = "") -> None:
    link = app.coord_link
    with suppress(ImproperlyConfigured):  # a publisher of plain tasks needs no `coord_url`
        if link.open_connection is None:
            connection = link.connection()
            if link.role is Role.PRODUCER:  # a new client sends nothing yet; under gevent, it belongs to the hub of its creator
                with suppress(errors.CoordError, OSError, RuntimeError):
                    connection.client()
        caller = getattr(app.current_worker_task, "name", "")
        calls.add_sent(link, Route(str(name), queue, caller, has_task(app, name), error), task_id)
