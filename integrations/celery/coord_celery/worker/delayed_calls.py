"""Looks after the plugin's own messages with an ETA while a worker keeps them: requeued calls, and large debounced ones.

- They must not keep the worker from taking other tasks (`adapter/delayed_messages.py`, ADR 135).
- A call that has gone back to the broker in an outage need not sit out its pause if this worker can reach the cluster.
"""

import time
from typing import Any

from celery import bootsteps

from coord_celery.adapter import delayed_messages
from coord_celery.adapter.steps import TASKS_STEP
from coord_celery.messages.headers import ATTEMPT_HEADER, OUTAGE_HEADER, TICKET_HEADER, WINDOW_HEADER

#: How often to look at the messages, in seconds.
INTERVAL_S = 0.5


class DelayedCallsStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Starts again for each connection to the broker, because Celery forgets the messages of a lost one."""

    label = "Coord delayed calls"
    requires = (TASKS_STEP,)

    def start(self, consumer: Any) -> None:
        consumer.app.coord_delayed_calls = DelayedCalls(consumer)

    def stop(self, consumer: Any) -> None:
        calls, consumer.app.coord_delayed_calls = consumer.app.coord_delayed_calls, None
        if calls is not None:
            calls.stop()

    shutdown = stop


class DelayedCalls:
    """The delayed calls that have arrived over one connection."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._has_fixed_limit = delayed_messages.has_fixed_prefetch_limit(consumer)
        #: The consumers of RabbitMQ whose prefetch limit counts such a call.
        self._tags: set[str] = set()
        #: The requests that wait for the end of an outage, and their ETAs on the clock `time.monotonic`.
        self._of_outage: dict[Any, float] = {}
        self._is_stopped = False
        self._timer = consumer.timer.call_repeatedly(INTERVAL_S, self._on_timer)

    def stop(self) -> None:
        self._is_stopped = True
        self._consumer.timer.cancel(self._timer)

    def on_received(self, request: Any) -> None:
        """The message of a guarded task or of a step has arrived."""
        if request.eta is None:
            return
        headers = request.message.headers
        pause_s = request.eta.timestamp() - time.time()
        if pause_s <= 0:
            return

        if OUTAGE_HEADER in headers and headers[OUTAGE_HEADER] == headers.get("eta"):
            self._of_outage[request] = time.monotonic() + pause_s
        if self._has_fixed_limit and any(name in headers for name in (ATTEMPT_HEADER, TICKET_HEADER, WINDOW_HEADER)):
            self._tags.add(delayed_messages.consumer_tag_of(request))
            self._consumer.call_soon(self._free_places)

    def _on_timer(self) -> None:
        if self._tags:
            self._consumer.call_soon(self._free_places)  # with gevent and eventlet, a timer must not read from the connection
        has_contact = not self._consumer.app.coord_link.contact().is_lost
        for request, due_s in list(self._of_outage.items()):
            if self._is_stopped:
                return
            is_left_to_celery = due_s < time.monotonic() + INTERVAL_S
            if is_left_to_celery or (has_contact and delayed_messages.start_now(self._consumer, request)):
                del self._of_outage[request]

    def _free_places(self) -> None:
        """Only while the worker needs tasks: each new consumer may fetch a whole prefetch limit of them."""
        if self._is_stopped or not delayed_messages.wants_messages(self._consumer):
            return
        tags, self._tags = self._tags, set()
        for tag in tags:
            delayed_messages.replace_consumer(self._consumer, tag)
