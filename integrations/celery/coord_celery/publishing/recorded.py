"""Sends a call of an app that records events, and passes it on to `events/calls.py`."""

import time
from contextlib import suppress
from typing import Any

from celery import Celery
from celery.exceptions import ImproperlyConfigured, SoftTimeLimitExceeded

from coord_celery.adapter.app import has_task, sends_events
from coord_celery.adapter.sending import Send
from coord_celery.cluster.link import Role
from coord_celery.events.calls import Route, calls
from coord_celery.messages.headers import MESSAGE_ID_HEADER, SENT_HEADER, TICKET_HEADER, WHILE_QUEUED_HEADER, is_resent_id
from coord_core import errors


class _Router:
    """Keeps the options that Celery's router returns.  Asking it again could give another answer."""

    def __init__(self, router: Any) -> None:
        self._router = router
        self.routed: dict[str, Any] = {}

    def route(self, *call: Any, **more: Any) -> Any:
        self.routed = self._router.route(*call, **more)
        return self.routed

    @property
    def queue(self) -> str:
        """The name of the queue; "" if an exchange decides, or the queue belongs to one worker."""
        queue = self.routed.get("queue")
        if queue is None or self.routed.get("exchange"):
            return ""
        exchange = getattr(queue, "exchange", None)
        is_direct = getattr(exchange, "type", "") == "direct"
        if not is_direct or queue.auto_delete:
            return ""
        return str(queue.name)


def send_recorded(app: Celery, send: Send, name: str, args: Any, kwargs: Any, /, *more: Any, **options: Any) -> Any:
    """Send a call.  Record it if the publish fails, or if a worker should report the call at once."""
    headers = options.get("headers") or {}
    options["headers"] = {**headers, SENT_HEADER: f"{time.time():.3f}"}
    if more or type(app).send_task is not Celery.send_task:  # `more` may have the router, and a subclass may store the options
        return send(name, args, kwargs, *more, **options)

    router = _Router(options.get("router") or app.amqp.router)
    options["router"] = router
    try:
        result = send(name, args, kwargs, **options)
    except SoftTimeLimitExceeded, errors.CoordError:  # a signal's handler has raised it
        raise
    except Exception as error:
        _record(app, name, task_id="", error=type(error).__name__)
        raise

    task_id = getattr(result, "id", None)  # a spy may return nothing
    if task_id and _is_reported_at_once(app, name, router.queue, options):
        _record(app, name, task_id=str(task_id), queue=router.queue)
    return result


def _is_reported_at_once(app: Celery, name: str, queue: str, options: dict[str, Any]) -> bool:
    if not queue or not sends_events(app, name):
        return False
    # Some brokers drop a message if it expires, or keep it until its ETA.
    if options.get("expires"):
        return False
    if _may_stay_in_cluster(options["headers"]):
        return False
    return not any(options.get(option) for option in ("eta", "countdown"))


def _may_stay_in_cluster(headers: dict[str, Any]) -> bool:
    """Whether the message is that of a pending call, which may never reach the broker."""
    return TICKET_HEADER in headers or WHILE_QUEUED_HEADER in headers or is_resent_id(headers.get(MESSAGE_ID_HEADER))


def _record(app: Celery, name: str, task_id: str, queue: str = "", *, error: str = "") -> None:
    link = app.coord_link
    with suppress(ImproperlyConfigured):  # a publisher of plain tasks needs no `coord_url`
        if link.open_connection is None:
            connection = link.connection()
            if link.role is Role.PRODUCER:
                # Create the client in this thread, because under gevent it belongs to its creator's hub.  It sends nothing yet.
                with suppress(errors.CoordError, OSError, RuntimeError):
                    connection.client()

        caller = getattr(app.current_worker_task, "name", "")
        route = Route(name=str(name), queue=queue, caller=caller, is_declared=has_task(app, name), error=error)
        calls.add_sent(link, route, task_id)
