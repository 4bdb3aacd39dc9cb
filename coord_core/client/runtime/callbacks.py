"""Runs the application's callbacks one after the other, on a thread of their own.

A callback that blocks or raises only delays other callbacks. Keep-alives never wait for one.

The exception: while all running callbacks wait for functions of other clients, these may wait for a callback here. So the next one
that `may_overtake` starts on a further thread (`nested_calls`).

In a process that gevent or eventlet has patched, greenlets run them (see `greenlets`).
"""

import logging
import queue
import threading
from collections import OrderedDict
from collections.abc import Callable
from functools import partial

from coord_core.client.runtime.nested_calls import Activity, current
from coord_core.system.greenlets import Hub, RLock

logger = logging.getLogger("coord.client")


class CallbackThread:
    """A daemon thread, started with the first callback. With a `hub`, a greenlet there for each callback."""

    def __init__(self, hub: Hub | None) -> None:
        self.hub = hub
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._has_thread = False
        # Guards the three attributes below.
        self._lock = RLock()
        self._queued: OrderedDict[Activity, Callable[[], object]] = OrderedDict()
        self._running: set[Activity] = set()
        self._is_stopped = False

    def submit(self, job: Callable[[], object], activity: Activity | None = None) -> None:
        with self._lock:
            if not self._is_stopped:
                self._queued[activity or Activity()] = job
        self._start_next_callback()

    def stop(self) -> None:
        """End the thread after the callbacks that were submitted."""
        with self._lock:
            self._is_stopped = self._has_thread
        self._start_next_callback()

    def is_caller(self) -> bool:
        """Return whether a callback makes the current call.  Then the next callback waits until that call has returned."""
        return current() in self._running

    def _start_next_callback(self) -> None:
        with self._lock:
            overtakes = bool(self._running)
            if not all(running.waits for running in self._running):
                return
            activity = next((each for each in self._queued if each.may_overtake or not overtakes), None)
            if activity is None:
                if self._is_stopped and not overtakes:
                    self._jobs.put(None)
                return
            run = partial(self._run_callback, self._queued.pop(activity), activity)
            self._running.add(activity)
        if self.hub is not None:
            self.hub.call_soon(partial(self.hub.spawn, run))
        elif self._has_thread and not overtakes:
            self._jobs.put(run)
        else:
            self._start_thread(run, activity, overtakes=overtakes)

    def _start_thread(self, run: Callable[[], object], activity: Activity, *, overtakes: bool) -> None:
        self._has_thread = True
        try:
            threading.Thread(target=run if overtakes else self._run_queued_callbacks, name="coord-callbacks", daemon=True).start()
        except RuntimeError:
            self._has_thread = overtakes
            with self._lock:
                self._running.discard(activity)
            raise
        if not overtakes:
            self._jobs.put(run)

    def _run_queued_callbacks(self) -> None:
        while (run := self._jobs.get()) is not None:
            run()

    def _run_callback(self, job: Callable[[], object], activity: Activity) -> None:
        activity.on_wait.append(self._start_next_callback)
        try:
            with activity:
                job()
        except BaseException:  # an error in the application, or its `sys.exit`, must not end the thread
            logger.exception("a callback raised")
        with self._lock:
            self._running.discard(activity)
        self._start_next_callback()
