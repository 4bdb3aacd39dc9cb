"""The bootsteps that add the recorder to a worker, and the handlers if `coord_events_in_worker` is set."""

from functools import partial
from typing import Any

from celery import bootsteps

from coord_celery.adapter.steps import EVENTS_STEP, FORKING_STEPS, POOL_STEP, enable_events, insert_before_pool
from coord_celery.events.consumers import EventConsumers
from coord_celery.events.handover import hand_over
from coord_celery.events.logs import LogRecorder
from coord_celery.events.recorder import Recorder
from coord_celery.events.settings import EventsSettings

#: How long a warm and a cold shutdown try to publish the remaining events if the broker does not take them, in seconds.  The cold
#: timeout also limits the wait for running handlers.
_WARM_STOP_S, _COLD_STOP_S = 10.0, 2.0


class EventsStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Records events if `coord_events_topic` is set."""

    label = "Coord events"
    requires = (POOL_STEP,)

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        self._settings = EventsSettings.read(worker.app)
        self._recorder: Recorder | None = None
        self._logs = LogRecorder(worker.app)

    def include(self, worker: Any) -> bool:
        """Insert this step right before the pool: it stops when all tasks have ended and messages can still be acknowledged."""
        if self._settings is None:
            return False
        insert_before_pool(worker, self)
        return True

    def start(self, worker: Any) -> None:
        assert self._settings is not None
        app = worker.app
        self._recorder = Recorder(app.coord_link.settings.url, self._settings, worker.hostname, worker.coord.worker_info.id)
        app.coord_recorder = self._recorder
        if self._settings.logs:
            self._logs.start()

    def stop(self, worker: Any) -> None:
        self._stop(worker, _WARM_STOP_S)

    def terminate(self, worker: Any) -> None:
        self._stop(worker, _COLD_STOP_S)

    def _stop(self, worker: Any, timeout: float) -> None:
        self._logs.stop()
        worker.app.coord_recorder = None
        if self._recorder is not None:
            self._recorder.stop(timeout, partial(hand_over, worker.app))


class DispatcherStep(bootsteps.Step):  # type: ignore[misc]
    """Makes the consumer create an event dispatcher even without `-E`, heartbeats and gossip."""

    label = "Coord event dispatcher"
    requires = (EVENTS_STEP,)

    def __init__(self, consumer: Any, **options: Any) -> None:
        super().__init__(consumer, **options)
        if EventsSettings.read(consumer.app) is not None:
            enable_events(consumer)


class HandlersStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Runs the handlers in threads of the main process if `coord_events_in_worker` is set."""

    label = "Coord event handlers"
    requires = FORKING_STEPS

    def __init__(self, worker: Any, **options: Any) -> None:
        super().__init__(worker, **options)
        settings = EventsSettings.read(worker.app)
        self.enabled = settings is not None and settings.in_worker
        self._groups: EventConsumers | None = None

    def start(self, worker: Any) -> None:
        self._groups = EventConsumers(worker.app, restart=True)
        self._groups.start()

    def stop(self, worker: Any) -> None:
        if self._groups is not None:
            self._groups.stop()

    def terminate(self, worker: Any) -> None:
        if self._groups is not None:
            self._groups.stop(_COLD_STOP_S)
