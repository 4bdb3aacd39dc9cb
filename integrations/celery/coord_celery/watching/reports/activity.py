"""`Activity`: what a worker does, for its membership (`worker/membership.py`).

Each change is a write.  So a state is reported only when it has lasted for a while, and short tasks cause no write.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any

from celery import bootsteps

from coord_celery.adapter.request import count_prefetched, running_here
from coord_celery.adapter.steps import TASKS_STEP
from coord_celery.watching.reports.outcomes import text_of
from coord_celery.worker.membership import BUSY, DISCONNECTED, IDLE, WORKING, Freeze, LongTask

#: After this many seconds, a worker is reported as busy or idle, and a task as long.
LASTING_S = 20.0
#: A worker has frozen if its reporter wakes this many seconds late.
FROZEN_S = 10.0


class Activity:
    def __init__(self, concurrency: Callable[[], int]) -> None:
        """`concurrency`: returns the number of slots, which remote control can change."""
        self._concurrency = concurrency
        #: Celery's consumer of tasks, while the worker is connected to its broker.
        self.task_consumer: Any = None
        #: Set for each message, and cleared by `sample`.
        self.has_received = False
        self._disconnected_at = 0.0
        self._state = DISCONNECTED
        self._since = time.time()
        #: The time and the name of the last start of a task, and of the last one after which there was none for `FROZEN_S`.
        self._last_start = self._before_pause = 0.0, ""
        self._freeze: Freeze | None = None

    def started(self, name: str) -> None:
        now = time.time()
        last_started_at, _ = self._last_start
        if now > last_started_at + FROZEN_S:
            self._before_pause = self._last_start
        self._last_start = now, name

    def disconnected(self) -> None:
        if self.task_consumer is not None:
            self._disconnected_at = round(time.time(), 3)
        self.task_consumer = None

    def woke(self, late_s: float) -> None:
        """Record a freeze if the reporter has overslept by `FROZEN_S` or more."""
        if late_s < FROZEN_S:
            return

        now = time.time()
        started_at, name = self._last_start
        if started_at >= now - FROZEN_S:  # this task has started after the freeze
            started_at, name = self._before_pause

        frozen_at = now - late_s
        suspect = text_of(name) if started_at > frozen_at - FROZEN_S else ""
        self._freeze = Freeze(until=round(now), seconds=round(late_s), task=suspect)

    def sample(self) -> dict[str, Any]:
        """Return the fields of `WorkerInfo` as they are now.  Call it every few seconds."""
        now = time.time()
        consumer = self.task_consumer
        running = running_here()
        slots = self._concurrency()
        has_received, self.has_received = self.has_received, False

        if consumer is None:
            state = DISCONNECTED
        elif len(running) >= slots > 0:
            state = BUSY
        elif running or has_received:
            state = WORKING
        else:
            state = IDLE

        if state != self._state:
            self._state = state
            self._since = now

        fields = {
            "concurrency": slots,
            "activity": WORKING,
            "activity_since": 0,
            "long_task": _long_task(running, now, is_busy=state == BUSY),
            "freeze": self._freeze,
            "disconnected_at": self._disconnected_at,
        }
        has_lasted = state != WORKING and self._since < now - LASTING_S
        if has_lasted or state == DISCONNECTED:
            fields["activity"] = state
            fields["activity_since"] = round(self._since)
        if consumer is not None:
            # A queue that is deleted with its consumer, as that of a broadcast, belongs to this worker alone.
            fields["queues"] = sorted(queue.name for queue in consumer.queues if not queue.auto_delete)
        return fields


def _long_task(running: Sequence[tuple[float, str, str]], now: float, *, is_busy: bool) -> LongTask | None:
    """Return the oldest task, if it has run for `LASTING_S`.  `running`: the start, the name and the id of each task."""
    if not running:
        return None
    started_at, name, task_id = min(running)
    if started_at >= now - LASTING_S:
        return None

    last_started_at, _, _ = max(running)
    fills_pool = is_busy and last_started_at < now - LASTING_S
    prefetched = count_prefetched() if fills_pool else 0
    return LongTask(text_of(name), text_of(task_id), since=round(started_at), fills_pool=fills_pool, prefetched=prefetched)


class ActivityStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Tells `Activity` of the broker connection.  Celery stops it when that is lost, and starts it again with the next one."""

    label = "Coord activity"
    requires = (TASKS_STEP,)

    def start(self, consumer: Any) -> None:
        consumer.controller.coord.activity.task_consumer = consumer.task_consumer

    def stop(self, consumer: Any) -> None:
        if hasattr(consumer.controller, "coord"):  # not if the start has failed
            consumer.controller.coord.activity.disconnected()
