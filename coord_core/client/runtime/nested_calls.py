"""Calls that a listener, a callback or a handler makes while other processes wait for it.

Such a call may need the very function that makes it, or its thread.  So each run of a function is an `Activity`, and each call that
waits for functions of others is a `Wait`, which reports what it blocks to three parties (docs/adr/0078-nested-calls.md):

- the callback thread and the `Callee`, which let the functions start that the call may wait for;
- the leader, which ends an announcement that waits in a cycle (`replica.push.announcements`);
- a consumer of a bus, which declines a message for which all its handlers wait.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Hashable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Self

from coord_core.client.runtime.callers import caller
from coord_core.client.tricks import frames
from coord_core.protocol.messages import WITHIN_MAX
from coord_core.protocol.unions import Operation

if TYPE_CHECKING:
    from coord_core.client.runtime.driver import Driver

logger = logging.getLogger("coord.client")

#: The subscriptions and remote calls that a function blocks, each as (cluster id, number).
type Blocked = tuple[tuple[str, int], ...]

#: Maximum number of waiting handlers that a bus message lists; the latest ones are kept.
_HANDLERS_MAX = 1_024

_current_callback_run: ContextVar[Activity | None] = ContextVar("coord_activity", default=None)
#: Whether the thread that calls `next` on a blocking iterator will also process the item.
_caller_processes_item: ContextVar[bool] = ContextVar("coord_processes_item", default=True)


class Activity:
    """One run of an application's function.  A context manager, for the task or thread that runs it."""

    __slots__ = ("_token", "blocked", "handlers", "is_running", "may_overtake", "on_wait", "task", "waits")

    def __init__(self, blocked: Blocked = (), handlers: tuple[int, ...] = (), *, may_overtake: bool = False) -> None:
        #: The subscriptions and remote calls, and the bus handlers, that are blocked until this run of the function ends.
        self.blocked, self.handlers = blocked, handlers
        #: Whether this function may start while earlier ones are blocked in a nested call (a `Wait`).
        self.may_overtake = may_overtake
        self.waits: set[Wait] = set()
        #: Callbacks that run, on any thread, when the function starts to wait in a nested call.
        self.on_wait: list[Callable[[], object]] = []
        self.is_running = False
        #: The task of a handler that is a coroutine function.
        self.task: asyncio.Task[Any] | None = None

    def __enter__(self) -> None:
        self.is_running, self._token = True, _current_callback_run.set(self)

    def __exit__(self, *_: object) -> None:
        self.is_running, self.task = False, None
        self.on_wait.clear()
        _current_callback_run.reset(self._token)


def current() -> Activity | None:
    """Return the activity that makes the current call, itself or in a task that it has started."""
    activity = _current_callback_run.get()
    return activity if activity is not None and activity.is_running else None


def waiting_handlers() -> tuple[int, ...]:
    """Return the handlers that wait for the current call.  Empty in a task that a handler has started, which it may not await."""
    activity = current()
    if activity is None or activity.task not in (None, asyncio.current_task()):
        return ()
    return activity.handlers[-_HANDLERS_MAX:]


def record_iteration() -> None:
    """Call this in `__next__` of a blocking iterator.  A thread of a pool may only fetch the item, and then run another job."""
    is_loop = frames.is_called_by_for_loop(depth=1)
    _caller_processes_item.set(is_loop or threading.get_ident() == threading.main_thread().ident)


def reader() -> Hashable:
    """Return the task or thread that processes the item that an iterator returns now; None if that is not known."""
    return caller() if _caller_processes_item.get() else None


class Wait:
    """A context manager around a call that waits for listeners, callbacks or handlers."""

    __slots__ = ("_activity", "_driver", "blocked")

    def __init__(self, driver: Driver) -> None:
        self._driver, self._activity = driver, current()
        blocked = () if self._activity is None else self._activity.blocked
        if driver.iterated:
            me, cluster = caller(), driver.session.cluster_id
            blocked += tuple((cluster, feed.subscription) for feed in driver.iterated if feed.reader == me)
        self.blocked: Blocked = blocked[-WITHIN_MAX:]

    @property
    def is_nested(self) -> bool:
        return self._activity is not None or bool(self.blocked)

    @property
    def within(self) -> tuple[int, ...]:
        """What the call blocks in its own cluster: see `Submit`."""
        return tuple(number for cluster, number in self.blocked if cluster == self._driver.session.cluster_id)

    def __enter__(self) -> Self:
        if self._activity is not None:
            self._activity.waits.add(self)
            for notify in tuple(self._activity.on_wait):
                notify()
        return self

    def __exit__(self, *_: object) -> None:
        if self._activity is not None:
            self._activity.waits.discard(self)

    async def run(self, operation: Operation, path: str) -> Any:
        """Carry out an operation that waits, as `Driver.run` does."""
        with self:
            result = await self._driver.run(operation, path, within=self.within)
        missing: Sequence[Any] = getattr(result, "unacknowledged", ())
        if any(each.reason == "deadlock" for each in missing):
            logger.warning("a change of %s has not waited for a subscriber, because that subscriber waits for this call", path)
        return result


async def announce(driver: Driver, operation: Operation, path: str, wait_ms: int) -> Any:
    """Carry out an operation that waits for subscribers, unless `wait_ms` is 0."""
    return await (Wait(driver).run(operation, path) if wait_ms else driver.run(operation, path))
