"""`StalledTasks`: the tasks whose turn has come while their queue in the broker is down (ADR 140).

They stay in the parking lot, as deliveries that are not committed.  The dispatcher only remembers their offsets, queue by queue,
and tries the first task of each queue again.  The next dispatcher gets all of them anew.

Rule: while a queue has stalled tasks, its later tasks are stalled behind them, so that they keep their order.
"""

import logging
import math
import time
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter

from celery import Celery

from coord_celery.messages.task_message import TaskMessage, queue_of
from coord_celery.waiting.sender import QueueDown
from coord_core import Piece
from coord_core.client.deliveries import Deliveries

logger = logging.getLogger("coord.celery")

#: The first and the longest pause before a queue is tried again, in seconds.
RETRY_S_MIN = 0.5
RETRY_S_MAX = 4.0

#: For how many seconds stalled tasks are sent at a time.  Other tasks then get as much time.
_SLICE_S = 0.25

#: How often the log repeats that a queue is down, in seconds.
_WARN_S = 60.0


@dataclass(slots=True)
class _Queue:
    destination: tuple[str, str]
    name: str
    #: The deliveries, in order.  Some may have left the lot, for example by a purge.
    offsets: list[int] = field(default_factory=list)
    pause_s: float = 0
    retry_at_s: float = 0
    warned_s: float = -math.inf


class StalledTasks:
    """For one consumer of the lot, whose limits bound the number of tasks.  Calls raise the errors of the cluster."""

    def __init__(self, app: Celery, deliveries: Deliveries) -> None:
        self._app = app
        self._deliveries = deliveries
        self._queues: dict[tuple[str, str], _Queue] = {}
        #: No task is tried again before this time, which is left to the tasks of other queues.
        self._resting_until_s = 0.0

    def queue_names(self) -> list[str]:
        """Return the queues that are down.  Any thread may call this."""
        return sorted({queue.name for queue in self._queues.copy().values() if queue.pause_s})

    def has_queue_of(self, message: TaskMessage) -> bool:
        return message.destination in self._queues

    def add(self, parked: Piece, message: TaskMessage, error: QueueDown | None = None) -> None:
        """Stall the task that the consumer has returned last.  `error`: None if it only has to stay behind others."""
        self._deliveries.stall(parked)
        queue = self._queues.get(message.destination)
        if queue is None:
            exchange, routing_key = message.destination
            name = queue_of(self._app, message.options) or routing_key or exchange
            queue = self._queues[message.destination] = _Queue(message.destination, name)

        at = bisect_left(queue.offsets, parked.offset)
        if parked.offset not in queue.offsets[at : at + 1]:  # a consumer that has lost its claim starts again
            queue.offsets.insert(at, parked.offset)
        if error is not None:
            self._back_off(queue, error)

    def due_at_s(self) -> float:
        """Return when to call `retry`, by `time.monotonic`; infinity if no task is stalled."""
        first_s = min((queue.retry_at_s for queue in self._queues.values()), default=math.inf)
        return max(first_s, self._resting_until_s)

    def retry(self, send: Callable[[Piece], None]) -> None:
        """Send the first tasks of the queue that is due.  Raises what `send` raises, such as `QueueDown`."""
        queue = min(self._queues.values(), key=attrgetter("retry_at_s"))
        started_s = queue.retry_at_s = time.monotonic()
        try:
            self._send_first(queue, send, until_s=started_s + _SLICE_S)
        except QueueDown as error:
            self._back_off(queue, error)
            raise
        finally:
            now_s = time.monotonic()
            self._resting_until_s = now_s + min(_SLICE_S, now_s - started_s)

        queue.pause_s = 0
        if not queue.offsets:
            logger.info("no more tasks are stalled for the queue %s", queue.name)
            del self._queues[queue.destination]

    def _send_first(self, queue: _Queue, send: Callable[[Piece], None], *, until_s: float) -> None:
        batch, end = self._deliveries.read(queue.offsets[0])
        by_offset = {parked.offset: parked for parked in batch}
        count = max(1, bisect_left(queue.offsets, end))

        sent = []
        passed = 0
        try:
            for offset in queue.offsets[:count]:
                if offset in by_offset:
                    send(by_offset[offset])
                    sent.append(offset)
                passed += 1
                if time.monotonic() >= until_s:
                    break
        finally:
            self._deliveries.commit_stalled(sent)
            del queue.offsets[:passed]

    def _back_off(self, queue: _Queue, error: QueueDown) -> None:
        now_s = time.monotonic()
        queue.pause_s = min(RETRY_S_MAX, max(RETRY_S_MIN, 2 * queue.pause_s))
        queue.retry_at_s = now_s + queue.pause_s
        if now_s >= queue.warned_s + _WARN_S:
            queue.warned_s = now_s
            logger.warning("tasks cannot be sent to the queue %s, and wait until it is back: %s", queue.name, error)
