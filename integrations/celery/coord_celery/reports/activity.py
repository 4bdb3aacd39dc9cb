"""`Activity`: what a worker does, for its membership (`worker/membership.py`).

Each change is a write.  So a state is reported only when it has lasted for a while, and short tasks cause no write.
"""

import time
from collections.abc import Callable
from typing import Any

from celery import bootsteps

from coord_celery.adapter.request import count_prefetched, running_here
from coord_celery.adapter.steps import TASKS_STEP
from coord_celery.reports.outcomes import text_of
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
        self._state, self._since = DISCONNECTED, time.time()
        #: The time and the name of the last start of a task, and of the last one after which there was none for `FROZEN_S`.
        self._last_start = self._before_pause = 0.0, ""
        self._freeze: Freeze | None = None

    def started(self, name: str) -> None:
        if (now := time.time()) > self._last_start[0] + FROZEN_S:
            self._before_pause = self._last_start
        self._last_start = now, name

    def woke(self, late_s: float) -> None:
        """The reporter has slept for this many seconds too long."""
        if late_s >= FROZEN_S:
            now = time.time()
            at, task = self._last_start if self._last_start[0] < now - FROZEN_S else self._before_pause
            self._freeze = Freeze(round(now), round(late_s), text_of(task) if at > now - late_s - FROZEN_S else "")

    def sample(self) -> dict[str, Any]:
        """Return the fields of `WorkerInfo` as they are now.  Call it every few seconds."""
        now, consumer, running, slots = time.time(), self.task_consumer, running_here(), self._concurrency()
        has_received, self.has_received = self.has_received, False
        if consumer is None:
            state = DISCONNECTED
        else:
            state = BUSY if len(running) >= slots > 0 else WORKING if running or has_received else IDLE
        if state != self._state:
            self._state, self._since = state, now
        is_reported = state == DISCONNECTED or (state != WORKING and self._since < now - LASTING_S)
        started, name, task_id = min(running, default=(now, "", ""))
        fills_pool = state == BUSY and max(running)[0] < now - LASTING_S
        task = LongTask(text_of(name), text_of(task_id), round(started), fills_pool, count_prefetched() if fills_pool else 0)
        fields = {
            "concurrency": slots,
            "activity": state if is_reported else WORKING,
            "activity_since": round(self._since) if is_reported else 0,
            "long_task": task if started < now - LASTING_S else None,
            "freeze": self._freeze,
        }
        # A queue that is deleted with its consumer, as that of a broadcast, belongs to this worker alone.
        return fields if consumer is None else fields | {"queues": sorted(q.name for q in consumer.queues if not q.auto_delete)}


class ActivityStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Tells `Activity` of the broker connection.  Celery stops it when that is lost, and starts it again with the next one."""

    label = "Coord activity"
    requires = (TASKS_STEP,)

    def start(self, consumer: Any) -> None:
        consumer.controller.coord.activity.task_consumer = consumer.task_consumer

    def stop(self, consumer: Any) -> None:
        if hasattr(consumer.controller, "coord"):  # not if the start has failed
            consumer.controller.coord.activity.task_consumer = None
