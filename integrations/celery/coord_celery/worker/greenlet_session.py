"""The worker's session in the gevent and eventlet pools, where every task is a greenlet of the main process."""

import logging
import time
from collections.abc import Callable
from typing import Any

from coord_celery.cluster.link import ProducerConnection
from coord_celery.config.settings import Settings
from coord_celery.worker.session import WorkerSession
from coord_core import Client
from coord_core.system.greenlets import Hub, Thread, current_hub, start_thread

logger = logging.getLogger("coord.celery")

#: How long the greenlets may be blocked, and how often that is checked, in seconds.
BLOCKED_S = 5.0
_POLL_INTERVAL_S = 0.5


class GreenletWatch:
    """Calls `on_blocked`, on its own thread, whenever the greenlets have not run for BLOCKED_S, because a task computes.

    One worker at a time sends the waiting tasks of all workers to the broker.  In a gevent or eventlet worker a greenlet does that.
    So that one task there cannot hold up the others everywhere, this dispatcher has a session of its own, which a thread of the
    operating system closes.  Then another worker takes over.
    """

    def __init__(self, on_blocked: Callable[[], None]) -> None:
        self._on_blocked = on_blocked
        self._has_heartbeat = True
        self._is_stopping = False
        self._thread: Thread | None = None

    def start(self) -> None:
        """Watch the greenlets of the calling thread."""
        hub = current_hub()
        assert hub is not None, "this class is only used in patched processes"
        self._thread = start_thread(lambda: self._run(hub), "coord-greenlets")

    def stop(self) -> None:
        self._is_stopping = True
        if self._thread is not None:
            self._thread.join()

    def _run(self, hub: Hub) -> None:
        asked_s, is_blocked = time.monotonic(), False
        while not self._is_stopping:
            if self._has_heartbeat:
                self._has_heartbeat, asked_s, is_blocked = False, time.monotonic(), False
                hub.call_soon(self._record_heartbeat)
            elif not is_blocked and time.monotonic() - asked_s > BLOCKED_S:
                is_blocked = True
                logger.warning("a task has kept the other greenlets of this worker from running for %g s", BLOCKED_S)
                self._on_blocked()
            time.sleep(_POLL_INTERVAL_S)

    def _record_heartbeat(self) -> None:
        self._has_heartbeat = True


class GreenletSession(WorkerSession):
    """Gives the dispatcher a session of its own: see `GreenletWatch`."""

    def __init__(self, settings: Settings, hub: Any = None) -> None:
        super().__init__(settings, None, hub)
        self._dispatcher_connection = ProducerConnection(settings)
        self._watch = GreenletWatch(self._dispatcher_connection.close)

    def start(self) -> None:
        super().start()
        self._watch.start()

    def stop(self) -> None:
        self._watch.stop()
        self._dispatcher_connection.close()
        super().stop()

    def dispatcher_client(self) -> Client:
        self.client()  # waits until the cluster can be reached
        return self._dispatcher_connection.client()
