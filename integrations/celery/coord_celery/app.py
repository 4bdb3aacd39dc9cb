"""`init_app`: adds the plugin to a Celery app.  The first use, or the worker, opens the connection."""

import logging
from typing import Any
from weakref import WeakValueDictionary

from celery import Celery, signals

from coord_celery.bootsteps import CoordStep, CoordThreadsStep
from coord_celery.events.bootsteps import DispatcherStep, EventsStep, HandlersStep
from coord_celery.link import AppLink
from coord_celery.messages import TENANT_HEADER, ParkedHeader, Reservation, own_headers, receive
from coord_celery.paths import reservation_path
from coord_celery.publishing.reservation import withdraw_later, withdraw_task_later
from coord_celery.redis_restart import RedisRestartStep
from coord_celery.running import runner
from coord_celery.running.copies import acknowledge_former
from coord_celery.safe_redis import SafeRedisStep
from coord_celery.tasks.call_key import key_of_message
from coord_celery.tasks.task import GuardedTask, SingletonTask
from coord_celery.waiting.parking import unpark_later

logger = logging.getLogger("coord.celery")

#: Main process: the requests of tasks that belong to a tenant, by task id.  An entry disappears with its request.
_of_tenants: "WeakValueDictionary[str, Any]" = WeakValueDictionary()


def init_app(app: Celery) -> Celery:
    """Add the plugin to a Celery app, and return the app.

        app = Celery("shop", broker="redis://localhost")
        app.conf.coord_url = "coord://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403/shop"
        init_app(app)

    It opens no connection, and a second call changes nothing.  `@singleton_task(app)` calls it too; an app that has only event
    handlers needs it for its workers.
    """
    if not hasattr(app, "coord_link"):
        app.coord_link = AppLink(app)
        app.steps["worker"].update((CoordStep, CoordThreadsStep, EventsStep, HandlersStep))
        app.steps["consumer"].update((DispatcherStep, RedisRestartStep, SafeRedisStep))
        app.events.dispatcher_cls = "coord_celery.events.dispatcher:Dispatcher"
    _connect_signals()
    return app


def _connect_signals() -> None:
    """Connect the signal handlers, once for each process: they ignore tasks that are not ours."""
    signals.task_received.connect(_on_received, weak=False, dispatch_uid="coord_celery.received")
    signals.task_postrun.connect(_on_postrun, weak=False, dispatch_uid="coord_celery.postrun")
    signals.task_revoked.connect(_on_revoked, weak=False, dispatch_uid="coord_celery.revoked")
    signals.task_failure.connect(_on_failure, weak=False, dispatch_uid="coord_celery.failure")
    signals.task_retry.connect(_on_retry, weak=False, dispatch_uid="coord_celery.retry")
    signals.task_unknown.connect(_on_unknown, weak=False, dispatch_uid="coord_celery.unknown")


def _on_received(request: Any = None, **_: Any) -> None:
    if isinstance(request.task, GuardedTask):
        receive(request)
        if TENANT_HEADER in request.request_dict:
            _of_tenants[request.id] = request
        acknowledge_former(request.message)


def _on_postrun(task: Any = None, task_id: str = "", state: str | None = None, **_: Any) -> None:
    if isinstance(task, GuardedTask):
        runner.end(task, task_id, state)


def _on_revoked(sender: Any = None, request: Any = None, **_: Any) -> None:
    """Main process: the task will not run, so its key becomes free.  This is the event loop: do it in the background."""
    if not isinstance(sender, GuardedTask):
        return
    headers = (request.headers or {}) | own_headers(vars(request))
    reservation, parked_header = Reservation.from_headers(headers), ParkedHeader.from_headers(headers)
    if reservation is not None:
        withdraw_later(sender.coord_link, reservation)
    if parked_header is not None:
        unpark_later(sender, parked_header.key, request)


def _on_failure(sender: Any = None, task_id: str = "", args: Any = None, kwargs: Any = None, **_: Any) -> None:
    """Main process: a signal or a time limit has ended the pool process, perhaps before it deleted its reservation."""
    if isinstance(sender, SingletonTask) and sender.coord_link.must_not_block:
        request = _of_tenants.get(task_id)
        path = reservation_path(sender.name, key_of_message(sender, args, kwargs, request.request_dict if request else {}))
        withdraw_task_later(sender.coord_link, path, task_id)


def _on_retry(sender: Any = None, request: Any = None, einfo: Any = None, **_: Any) -> None:
    """Main process: log a task that a cold shutdown has stopped.  Celery sets its state to RETRY, but does not publish it again.

    For a real retry, `einfo` is set.  A task with `acks_late` is also stopped if the broker's connection is lost, and comes again.
    """
    if isinstance(sender, GuardedTask) and einfo is None and not sender.acks_late:
        what = "was stopped by the shutdown of its worker, and does not run again: for that, it needs acks_late=True"
        logger.warning("Task %s[%s] %s", sender.name, request.id, what)


def _on_unknown(sender: Any = None, message: Any = None, **_: Any) -> None:
    """Main process: this worker does not know the singleton task and has discarded its message."""
    reservation = Reservation.from_headers(getattr(message, "headers", None))
    link = getattr(getattr(sender, "app", None), "coord_link", None)
    if reservation is not None and link is not None:
        withdraw_later(link, reservation)
