"""The settings for events.  They are read like the plugin's other settings (`coord_celery.config.settings`).

coord_events_topic        path of the topic; without it nothing is recorded
coord_events_durability   "async" (default) or "sync": see `RecordedRequest`
coord_events_buffer       how many events may wait in a worker to be published (10000)
coord_events_in_worker    whether workers also run the handlers (False)
coord_events_logs         whether workers record the warnings and errors that they log (False)
"""

from dataclasses import dataclass
from typing import Any

from celery import Celery

from coord_celery.config.setting_names import misconfigured, switch

BUFFER = 10_000
_DURABILITIES = ("async", "sync")


@dataclass(frozen=True, slots=True)
class EventsSettings:
    """The validated settings."""

    topic: str
    #: Whether messages of tasks with `acks_late` are acknowledged only when their events are durable.
    sync: bool
    buffer: int
    in_worker: bool
    logs: bool = False

    @classmethod
    def read(cls, app: Celery) -> EventsSettings | None:
        """Return the app's settings, or None if `coord_events_topic` is not set.  Raises `ImproperlyConfigured`."""
        conf: Any = app.conf
        topic = conf.get("coord_events_topic")
        if not topic:
            return None
        durability, buffer = conf.get("coord_events_durability", "async"), conf.get("coord_events_buffer", BUFFER)
        if not str(topic).startswith("/"):
            raise misconfigured(f'coord_events_topic must be a path such as "/celery/events", not {topic!r}', app.conf)
        if durability not in _DURABILITIES:
            raise misconfigured(f'coord_events_durability must be "async" or "sync", not {durability!r}', app.conf)
        if not isinstance(buffer, int) or buffer < 1:
            raise misconfigured(f"coord_events_buffer must be a number of events from 1, not {buffer!r}", app.conf)
        in_worker = bool(switch(conf, "coord_events_in_worker"))
        return cls(topic, durability == "sync", buffer, in_worker, logs=bool(switch(conf, "coord_events_logs")))

    @classmethod
    def demand(cls, app: Celery) -> EventsSettings:
        """Return the app's settings.  Raises `ImproperlyConfigured` also if `coord_events_topic` is not set."""
        settings = cls.read(app)
        if settings is None:
            raise misconfigured('coord_events_topic is not set; set it to a path such as "/celery/events"', app.conf)
        return settings
