"""`TopicReceiver`: a `celery.events.EventReceiver` that reads the topic instead of the broker's queue.

Programs written for Celery's receiver work with it: a mapping of handlers, `celery.events.state.State`, and cameras.  Set
`app.events.receiver_cls` to it for tools that ask the app for a receiver, but not in a worker: its gossip needs Celery's receiver.
"""

import logging
import time
from collections.abc import Iterator, Mapping
from datetime import timedelta
from typing import Any

from celery.events.receiver import EventReceiver

from coord_celery.events.calling import run_to_end
from coord_celery.events.event_types import warn_of_mistaken_types
from coord_celery.events.losses import is_about_loss
from coord_celery.events.records import Event, decode_strictly
from coord_celery.events.settings import EventsSettings
from coord_core.client.for_plugins import From
from coord_core.errors import InvalidRequest, TimedOut

logger = logging.getLogger("coord.celery")

_POLL_S = 0.2
_BATCH = 1_000
#: Celery's monitors show a worker as offline after twice this time without an event.
_HEARTBEAT_INTERVAL_S = 60.0


class TopicReceiver(EventReceiver):  # type: ignore[misc]
    """Calls functions for the events on the topic.

        state = celery.events.state.State()
        TopicReceiver(handlers={"*": state.event}, app=app).capture(limit=None)

    `channel`: ignored; None is fine.  `handlers`: functions by event type.  `start`: the first event: "earliest", so that a `State`
    is complete, "latest", an offset, a datetime, or a timedelta ago.  It belongs to no group, and saves no position.
    """

    def __init__(self, channel: Any = None, handlers: Any = None, *args: Any, start: From = "earliest", **options: Any) -> None:
        super().__init__(None, handlers, *args, **options)
        if isinstance(handlers, Mapping):  # Celery accepts any object with the method `get`
            warn_of_mistaken_types(handlers, "TopicReceiver")
        self._from = start
        #: The id of the topic at the last read; 0 before the first one.  A recreated topic has a new id.
        self._number = 0
        self._has_read = False

    def process(self, type: str, event: Event) -> Any:
        """Call the handler for the event's type, and run it to its end.  The method of a subclass can be async, too."""
        handler = self.handlers.get(type) or self.handlers.get("*")
        if handler:
            run_to_end(handler(event))

    def _as_received(self, event: Event, recorded_at: float) -> Event:
        """Add what Celery's receiver adds.  The time of receipt is that of the recording, so former workers do not look alive."""
        if event["type"] == "worker-online":  # it promises a heartbeat every 2 s, but the topic has none
            event["freq"] = _HEARTBEAT_INTERVAL_S
        received_at = recorded_at
        if is_about_loss(event):
            received_at = 0  # with any other time, `State` takes the event for a heartbeat of the dead worker
        self.event_from_message(event, now=lambda: received_at)
        return event

    def consume(self, limit: int | None = None, timeout: float | None = None, **_: Any) -> Iterator[None]:
        """Call the handlers for up to `limit` events, and yield after each.  `capture` and `itercapture` use it.

        Raises `TimeoutError` if there is no event for `timeout` seconds, as Celery's receiver does, and `CoordError` if the topic
        cannot be read.
        """
        topic = self.app.coord_link.client().topic(EventsSettings.demand(self.app).topic)
        seen, last = 0, time.monotonic()
        while not self.should_stop:
            status = topic.info()
            if self._from == "latest":
                self._from = status.end if status else 0
            if status is not None and status.number != self._number:
                # If the topic was deleted and recreated, the old offset is meaningless, so read from the start.
                self._from, self._number = "earliest" if self._number else self._from, status.number
            try:
                messages = topic.read(self._from, _BATCH if limit is None else min(_BATCH, limit - seen))
            except InvalidRequest:
                if not self._has_read or self._from == "earliest":
                    raise
                self._from = "earliest"  # the topic was deleted
                continue
            self._has_read = True
            if isinstance(self._from, timedelta):  # an age would stand for a later time at each read
                self._from = status.end if status else 0
            for message in messages:
                self._from = message.offset + 1
                try:
                    event = decode_strictly(message)
                except ValueError as error:
                    logger.warning("event receiver: skipped a message: %s", error)
                    continue
                run_to_end(self.process(event["type"], self._as_received(event, message.published_at.timestamp())))
                seen += 1
                yield
            if limit is not None and seen >= limit:
                return
            if messages:
                last = time.monotonic()
            elif timeout is not None and time.monotonic() - last >= timeout:
                raise TimedOut(f"no event for {timeout:g} s")
            else:
                time.sleep(_POLL_S)
