"""The worker's session in the gevent and eventlet pools, where every task is a greenlet of the main process.

Nothing is killed there: like those of the threads and solo pools, tasks use `check()` and the fencing token.  But with
`on_lost="raise"`, `LockLost` is raised in the task, before another task can get its lock.  Every greenlet can be interrupted while
it waits.  A signal, as in the prefork pool, would interrupt any greenlet that happens to run.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from coord_celery.errors import LockLost
from coord_celery.link import ProducerConnection
from coord_celery.pool.shared_state import LeaseFence
from coord_celery.settings import Settings
from coord_celery.worker.session import WorkerSession
from coord_core import Client
from coord_core.system.clocks import clock
from coord_core.system.greenlets import Hub, Thread, current_greenlet, current_hub, start_thread

logger = logging.getLogger("coord.celery")

#: How often to compare the lease with the clock, in seconds.
_TICK_S = 0.1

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


@dataclass(frozen=True, slots=True, eq=False)
class _Run:
    """A run with on_lost="raise"."""

    key: str
    greenlet: Any


class GreenletSession(WorkerSession):
    """A session that raises `LockLost` in greenlets.  The dispatcher has another one: see `GreenletWatch`."""

    _tick_s = _TICK_S

    def __init__(self, settings: Settings, hub: Any = None) -> None:
        super().__init__(settings, None, hub)
        self._runs: list[_Run] = []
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

    def add_fence(self, fence: LeaseFence, key: str) -> Callable[[], None] | None:
        self._fences.append(fence)
        if fence is not LeaseFence.RAISE:
            return None
        run = _Run(key, current_greenlet())
        self._runs.append(run)
        return lambda: self._interrupt_runs([run], "an operator has broken it")

    def remove_fence(self, fence: LeaseFence) -> None:
        super().remove_fence(fence)
        if fence is LeaseFence.RAISE:
            own = current_greenlet()
            run = next((run for run in reversed(self._runs) if run.greenlet is own), None)
            if run is not None:  # the run is already removed if LockLost was raised in its greenlet
                self._runs.remove(run)

    def _check_lease(self) -> None:
        _, end_ns = self.lease()
        if end_ns / 1e9 - self.settings.lease_margin_s <= clock():
            self._raise_lost()

    def _raise_lost(self) -> None:
        self._interrupt_runs(self._runs, "the lease is about to end")

    def _interrupt_runs(self, runs: list[_Run], reason: str) -> None:
        """Raise `LockLost` in the greenlets.  The hub does it: a greenlet that ends returns to the one that has switched to it."""
        hub = current_hub()
        assert hub is not None, "this class is only used in patched processes"
        for run in runs:
            hub.call_soon(partial(self._raise_lock_lost_in, run, reason))

    def _raise_lock_lost_in(self, run: _Run, reason: str) -> None:
        if run in self._runs:  # otherwise the run has ended meanwhile
            self._runs.remove(run)
            run.greenlet.throw(LockLost(run.key, None, reason))
