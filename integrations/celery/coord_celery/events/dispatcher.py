"""Celery's event dispatcher, which also passes events to the recorder.

Celery's own events at the broker do not change: `celery events`, Flower and gossip work as before, and `-E` switches task events on
there. The topic gets task events without `-E`, and it gets no heartbeats.

Only a worker's dispatcher records events; `app.events` also creates dispatchers for programs that publish tasks.
"""

from typing import Any

from celery.events import dispatcher, event
from celery.utils.time import utcoffset

from coord_celery.brokers.rabbitmq.adapter.confirms import events_without_confirmations, is_dispatcher_of_worker
from coord_celery.events.recorder import Recorder
from coord_celery.events.records import TaskDelivery, unregistered_name

_RECEIVED, _HEARTBEAT = "task-received", "worker-heartbeat"
_FAILED = "task-failed"


class Dispatcher(dispatcher.EventDispatcher):  # type: ignore[misc]
    """Sends events to the broker as Celery does, and to the recorder."""

    enabled: bool

    def __init__(self, connection: Any = None, hostname: Any = None, enabled: bool = True, *args: Any, **options: Any) -> None:
        if connection is not None and is_dispatcher_of_worker(options):
            events_without_confirmations(connection)
        recorder: Recorder | None = getattr(self.app, "coord_recorder", None)
        self._recorder = recorder if recorder is not None and recorder.is_here and connection is not None else None
        super().__init__(connection, hostname, enabled or self._recorder is not None, *args, **options)
        # With a database as the broker, Celery has disabled the dispatcher, and requests would pass no events to it.
        self._only_records = self._recorder is not None and not self.enabled
        if self._only_records:
            self.enabled = True
        if self._recorder is not None:
            self._recorder.start()

    @property
    def records_events(self) -> bool:
        """Whether the recorder gets all task events, also without `-E`."""
        return self._recorder is not None

    def send(
        self,
        type: str,
        blind: bool = False,
        *,
        delivery: TaskDelivery | None = None,
        recorded: dict[str, Any] | None = None,
        retry: bool = False,
        retry_policy: Any = None,
        Event: Any = event.Event,
        **fields: Any,
    ) -> Any:
        """Send an event as Celery does, and record it.

        `delivery`: the delivery that the event belongs to, if a request sends it.  `recorded`: fields that only the topic gets.
        """
        if self._recorder is not None and type != _HEARTBEAT:
            # Celery sends `task-received` right after it has created the request, whose constructor has set `arrived`.
            if type == _RECEIVED:
                delivery, details = self._recorder.arrived
                recorded = details.field()
            elif type == _FAILED and delivery is None:
                name = unregistered_name(str(fields.get("exception")))
                if name:
                    recorded = {"name": name}
            clock = None if blind else self.clock.forward()
            facts = {"hostname": self.hostname, "utcoffset": utcoffset(), "pid": self.pid, "clock": clock}
            self._recorder.record(Event(type, **facts, **fields) | (recorded or {}) | fields, delivery)
        if self._only_records:
            return None
        return super().send(type, blind=blind, retry=retry, retry_policy=retry_policy, Event=Event, **fields)
