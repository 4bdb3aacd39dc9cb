"""How to wait, and how to start a thread, in a process that gevent or eventlet has patched.

Both libraries can replace `threading`, `socket`, `time` and other modules of Python. Then a "thread" is a *greenlet*, and the
greenlets of one thread take turns. A greenlet that waits switches to the *hub* of its thread, which runs the others.

- The client's event loop waits in the kernel, so it needs a thread of the operating system: `start_thread`.
- Its callers wait for a `new_held_lock`. In a patched process that lets other greenlets run.
- The application's callbacks run as greenlets of the thread that made the client: `Hub.spawn`. There they can wait, start other
  greenlets and use what belongs to them.

A program can patch itself before or after it imports coord. So this module checks for patches each time, which costs two dict
lookups, and never imports either library by itself.
"""

import logging
import os
import sys
import threading
import time
import weakref

# Neither gevent nor eventlet patches these two classes, which work between threads and greenlets alike.
from _queue import SimpleQueue
from _thread import RLock
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, Protocol

from coord_core.system import forks

__all__ = [
    "Hub",
    "Lock",
    "RLock",
    "SimpleQueue",
    "Thread",
    "current_greenlet",
    "current_hub",
    "patched_by",
    "start_thread",
    "new_held_lock",
]

Job = Callable[[], object]

#: How often `join` checks whether a thread has ended, in a patched process.
_POLL_INTERVAL_S = 0.005
#: The loggers that the client's threads use.
_LOGGERS = ("coord.client", "coord.embedded", "coord.celery", "asyncio")


class Lock(Protocol):
    """The part of `threading.Lock` that a `new_held_lock` has."""

    def acquire(self) -> object: ...

    def release(self) -> None: ...


class Thread(Protocol):
    """The part of `threading.Thread` that the client needs."""

    @property
    def ident(self) -> int | None:
        """What `threading.get_ident` returns on this thread."""

    def is_alive(self) -> bool: ...

    def join(self, timeout: float | None = None) -> None: ...


def new_held_lock() -> Lock:
    """Return a lock that is already held. The current thread can `acquire` it once any thread has released it."""
    library = patched_by()
    if library is not None:
        return _GreenLock(_hub_of(library))
    lock = threading.Lock()
    lock.acquire()
    return lock


def start_thread(run: Job, name: str) -> Thread:
    """Start a daemon thread of the operating system."""
    hub = current_hub()
    if hub is not None:
        return _NativeThread(run, hub)
    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread


def current_hub() -> Hub | None:
    """Return the hub of the current thread; None in a process that is not patched."""
    library = patched_by()
    return None if library is None else _hub_of(library)


def current_greenlet() -> Any:
    """Return the current greenlet of a patched process."""
    return import_module("greenlet").getcurrent()


def patched_by() -> type[_GeventHub | _EventletHub] | None:
    """Return the hub class of the library that has monkey-patched this process; None if none has."""
    modules = sys.modules
    if "gevent.monkey" not in modules and "eventlet.patcher" not in modules:
        return None
    return next((library for library in (_GeventHub, _EventletHub) if library.has_patched()), None)


def _hub_of(library: type[_GeventHub | _EventletHub]) -> Hub:
    """Return the `Hub` that wraps the library's own hub of this thread. A forked child makes another."""
    native = library.native()
    hub, born = getattr(native, "coord_hub", (None, None))
    if hub is None or born != forks.generation():
        hub = library(native)
        native.coord_hub = hub, forks.generation()
    return hub


class Hub(ABC):
    """Runs the greenlets of one thread."""

    def __init__(self) -> None:
        self._due: deque[Job] = deque()

    def call_soon(self, job: Job) -> None:
        """Run `job`, which must not wait, in the hub. Any thread may call this."""
        self._due.append(job)
        self._wake()

    @abstractmethod
    def spawn(self, job: Job) -> None:
        """Run `job` in a new greenlet of the current thread."""

    @abstractmethod
    def wait(self) -> None:
        """Run other greenlets until one of them, or the hub, switches to the current one."""

    @staticmethod
    @abstractmethod
    def start_new_thread(run: Job) -> None:
        """Call `run` on a new thread of the operating system, as `_thread.start_new_thread` does without patches."""

    @abstractmethod
    def _wake(self) -> None:
        """Have the hub call `_schedule_due_jobs`. Any thread may call this."""

    @abstractmethod
    def _schedule(self, job: Job) -> None:
        """Have the hub run `job` in its next turn."""

    def _schedule_due_jobs(self) -> None:
        # Schedule the jobs, and do not run them here. If a job switches to a greenlet that ends with an exception, the job raises
        # that exception, which would end this loop.
        while self._due:
            self._schedule(self._due.popleft())


class _GeventHub(Hub):
    def __init__(self, native: Any) -> None:
        super().__init__()
        self._native = native
        self._waiting = 0
        # `send` on an async watcher is the only part of gevent's event loop that other threads may call.
        self._watcher = native.loop.async_(ref=False)
        self._watcher.start(self._schedule_due_jobs)

    def spawn(self, job: Job) -> None:
        import_module("gevent").spawn(job)

    def wait(self) -> None:
        # gevent raises LoopExit if it finds nothing that can wake a greenlet. A watcher with `ref` prevents that.
        self._waiting += 1
        self._watcher.ref = True
        try:
            self._native.switch()
        finally:
            self._waiting -= 1
            self._watcher.ref = self._waiting > 0

    def _wake(self) -> None:
        self._watcher.send()

    def _schedule(self, job: Job) -> None:
        self._native.loop.run_callback(job)

    @staticmethod
    def has_patched() -> bool:
        monkey = sys.modules.get("gevent.monkey")
        return monkey is not None and (monkey.is_module_patched("threading") or monkey.is_module_patched("socket"))

    @staticmethod
    def native() -> Any:
        return import_module("gevent").get_hub()

    @staticmethod
    def start_new_thread(run: Job) -> None:
        import_module("gevent.monkey").get_original("_thread", "start_new_thread")(run, ())


class _EventletHub(Hub):
    def __init__(self, native: Any) -> None:
        super().__init__()
        self._native = native
        # eventlet's hubs are not thread-safe, so other threads wake the hub by writing to a pipe that it reads.
        self._os = import_module("eventlet.patcher").original("os")
        self._reader, self._writer = os.pipe()
        for end in (self._reader, self._writer):
            os.set_blocking(end, False)
            weakref.finalize(self, os.close, end).atexit = False
        native.add(native.READ, self._reader, self._drain_wakeup_pipe, _ignore_closed_descriptor, None)

    def spawn(self, job: Job) -> None:
        import_module("eventlet").spawn_n(job)

    def wait(self) -> None:
        self._native.switch()

    def _wake(self) -> None:
        with suppress(BlockingIOError):  # the pipe is full, so the hub wakes anyway
            self._os.write(self._writer, b"\0")

    def _drain_wakeup_pipe(self, _: int) -> None:
        with suppress(BlockingIOError):
            self._os.read(self._reader, 65_536)
        self._schedule_due_jobs()

    def _schedule(self, job: Job) -> None:
        self._native.schedule_call_global(0, job)

    @staticmethod
    def has_patched() -> bool:
        patcher = sys.modules.get("eventlet.patcher")
        return patcher is not None and (patcher.is_monkey_patched("thread") or patcher.is_monkey_patched("socket"))

    @staticmethod
    def native() -> Any:
        return import_module("eventlet.hubs").get_hub()

    @staticmethod
    def start_new_thread(run: Job) -> None:
        import_module("eventlet.patcher").original("_thread").start_new_thread(run, ())


def _ignore_closed_descriptor(_: object) -> None:
    """The descriptor was closed: only the end of its thread does that."""


class _GreenLock:
    """A `new_held_lock` for one greenlet."""

    __slots__ = ("_hub", "_is_free", "_switch")

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._is_free = False
        self._switch: Job | None = None

    def acquire(self) -> None:
        # Set `_switch` before reading `_is_free`; `release` uses the opposite order. So one of them sees the other's write.
        self._switch = current_greenlet().switch
        try:
            while not self._is_free:
                self._hub.wait()
        finally:
            self._switch = None

    def release(self) -> None:
        self._is_free = True
        if self._switch is not None:
            self._hub.call_soon(self._resume_greenlet)

    def _resume_greenlet(self) -> None:
        if self._switch is not None:  # `_switch` is None if the greenlet was killed meanwhile
            self._switch()


class _NativeThread:
    """A thread of the operating system in a patched process, where `threading.Thread` starts a greenlet."""

    def __init__(self, run: Job, hub: Hub) -> None:
        self.ident: int | None = None
        self._job = run
        self._hub = hub
        self._has_ended = False
        for name in _LOGGERS:
            logging.getLogger(name).addFilter(_log_in_hub)
        hub.start_new_thread(self._run)

    def is_alive(self) -> bool:
        return not self._has_ended

    def join(self, timeout: float | None = None) -> None:
        end_s = None if timeout is None else time.monotonic() + timeout
        while not self._has_ended and (end_s is None or time.monotonic() < end_s):
            time.sleep(_POLL_INTERVAL_S)

    def _run(self) -> None:
        self.ident = threading.get_ident()
        _hubs[self.ident] = self._hub
        try:
            self._job()
        finally:
            del _hubs[self.ident]
            self._has_ended = True


#: By thread id: the hub in which the thread's log records are handled.
_hubs: dict[int, Hub] = {}


def _log_in_hub(record: logging.LogRecord) -> bool:
    """Leave the log records of native threads to a greenlet.

    The locks of log handlers are patched too. With eventlet, a native thread that waits for one of them waits for ever.
    """
    hub = _hubs.get(threading.get_ident())
    if hub is None:
        return True
    handle = logging.getLogger(record.name).handle
    hub.call_soon(lambda: hub.spawn(lambda: handle(record)))
    return False
