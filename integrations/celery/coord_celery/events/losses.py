"""Publishes `task-failed` for a run that was lost with its worker.  The worker that announces the loss does that.

The event looks as if the lost worker had sent it when its session ended.  Celery's monitors take the time of a task's event for a
heartbeat of its worker, so with the time of the announcement they would show a dead worker as online.
"""

import traceback
from typing import Any

from celery import Celery
from celery.events import Event as new_event
from celery.utils.time import utcoffset

from coord_celery.brokers import connections
from coord_celery.events.details import DETAILS, Details
from coord_celery.events.records import Event, TaskDelivery, encode, identify
from coord_celery.events.settings import EventsSettings
from coord_core import Client
from coord_core.client.for_plugins import own_topic

_FAILED = "task-failed"


def loss_event(task_id: str, name: str, *, worker: str, error: BaseException, at: float, session: int, retries: int = 0) -> Event:
    """Return the event for a lost run.  `worker`, `session`: those that had the run.  `at`: when the session ended.

    The record id is the same however often the loss is announced.
    """
    fields: dict[str, Any] = {"uuid": task_id, "name": name, "hostname": worker, "timestamp": at, "utcoffset": utcoffset()}
    fields |= {"exception": repr(error), "traceback": "".join(traceback.format_exception_only(error))}
    event = new_event(_FAILED, **fields, **Details(lost=True).field())
    return identify(event, TaskDelivery(task_id, retries, attempt=f"lost-{session}", acks_late=False))


def is_about_loss(event: Event) -> bool:
    details = event.get(DETAILS)
    return isinstance(details, dict) and details.get("lost") is True


def record_loss(app: Celery, client: Client, event: Event) -> None:
    """Return when the app's events topic has the event, if the app has one.  Raises the errors of the client."""
    settings = EventsSettings.read(app)
    if settings is not None:
        own_topic(client.topic(settings.topic)).publish_all([encode(event | {"clock": app.clock.forward()})])


def send_loss(app: Celery, event: Event) -> None:
    """Send the event to the monitors that listen at the broker, such as Flower.  Raises the errors of the broker."""
    fields = {name: event[name] for name in ("uuid", "name", "timestamp", "exception", "traceback")}
    with connections.opened(connections.for_writing(app)) as connection:
        # With a channel and no connection, the dispatcher does not pass the event to this worker's recorder.
        options = {"hostname": event["hostname"], "buffer_while_offline": False}
        with app.events.Dispatcher(channel=connection.default_channel, **options) as dispatcher:
            dispatcher.send(_FAILED, **fields)
