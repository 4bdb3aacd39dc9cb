"""Tracks the work that needs a client's locks and leaderships, so that the client gives them up only after it has ended (ADR 80).

Work is the body of a `with` statement, a listener of a leader or a consumer group, a call of a group's member, or a bus's handler.
"""

import asyncio
import secrets
from collections.abc import Callable, Hashable, Mapping
from contextvars import ContextVar
from typing import Any

from coord_core.client.runtime import callers
from coord_core.client.tricks import frames
from coord_core.types import FencingToken

#: How long `close` and `resign` wait for work to end, by default.
GRACE_S = 10.0
_POLL_INTERVAL_S = 0.005
_THREAD_POLL_INTERVAL_S = 0.05
#: Maximum number of paths that a log message lists.
_LISTED_PATHS_MAX = 3


#: The `ThreadJobs` to which the current task, and the threads that it starts, belong.
_current_thread_jobs: ContextVar[ThreadJobs | None] = ContextVar("coord_threads", default=None)


class ThreadJobs:
    """The functions that the current task starts with `asyncio.to_thread` from now on.  They continue when it is cancelled."""

    def __init__(self) -> None:
        self._outer = _current_thread_jobs.get()
        _current_thread_jobs.set(self)

    def leave(self) -> None:
        """Stop tracking functions that start from now on."""
        _current_thread_jobs.set(self._outer)

    def are_running(self) -> bool:
        return any(context.get(_current_thread_jobs) is self for context in frames.contexts_of_threads())

    async def wait(self) -> None:
        while self.are_running():  # noqa: ASYNC110 - nothing announces their end
            await asyncio.sleep(_THREAD_POLL_INTERVAL_S)


class RunningWork:
    """The work of one client.  Any thread may add and discard work."""

    def __init__(self) -> None:
        # By resource key: the resource's path, and a weak key of each task or thread that works while holding the resource. An
        # unknown task or thread is listed as None.
        self._running: dict[Hashable, tuple[str, list[Hashable]]] = {}
        # The keys of the work that goes on even if its own task closes the client.
        self._kept: set[Hashable] = set()
        #: Callbacks that run when the client starts to close.
        self.on_stop: list[Callable[[], object]] = []
        #: The client is closing: no new work starts.
        self.is_stopping = False
        #: Marks the messages that this work sends while the client closes, so that the client's own buses still take them.
        self.mark = secrets.randbits(62)

    def __contains__(self, key: object) -> bool:
        return key in self._running

    def add(self, key: Hashable, path: str, holder: Hashable = None) -> None:
        """Count work as running until `discard`, or until its task or thread `holder` has ended."""
        self._running[key] = path, [callers.weak_key_of(holder)]

    def enter(self, key: Hashable, path: str, holder: Hashable) -> None:
        """Like `add`, for a `with` statement.  Several of them can share the grant of a reentrant handle."""
        self._running.setdefault(key, (path, []))[1].append(callers.weak_key_of(holder))

    def leave(self, key: Hashable, holder: Hashable) -> None:
        """The statement that `holder` has entered ends.  Another task or thread may end it."""
        if notes := self._running.get(key, ("", []))[1]:
            reference = callers.weak_key_of(holder)
            notes.remove(reference if reference in notes else notes[0])

    def add_until(self, key: Hashable, path: str, end: asyncio.Future[Any]) -> None:
        """Count work as running until a future is done."""
        self.add(key, path)
        end.add_done_callback(lambda _: self.discard(key))

    def add_cancelled(self, holders: Mapping[tuple[str, FencingToken], Hashable]) -> None:
        """Add tasks that hold a grant and are being cancelled: they release it in a `finally`.  `holders`: references, by grant."""
        for key, reference in holders.items():
            holder = None if reference is None else callers.holder_of(reference)
            if isinstance(holder, asyncio.Task) and holder.cancelling():
                self.enter(key, key[0], holder)

    def discard(self, key: Hashable) -> None:
        self._running.pop(key, None)
        self._kept.discard(key)

    def keep_through_close(self, key: Hashable) -> None:
        """Exempt running work from `discard_own`."""
        self._kept.add(key)

    def discard_own(self) -> None:
        """Mark the work of the current task or thread as ended."""
        own = callers.weak_key_of(callers.caller())
        for key, (_, notes) in self._running.copy().items():
            if own in notes and key not in self._kept:
                notes[:] = [reference for reference in notes if reference != own]
                if not notes:
                    self.discard(key)

    def discard_lost(self) -> None:
        """Forget the work of a lost session.  Only listeners and calls remain, because the client has to run them."""
        for key, (_, notes) in self._running.copy().items():
            if None not in notes:
                self.discard(key)

    def includes_caller(self) -> bool:
        """Return whether the current task or thread is running work, or was started by one that is."""
        own = {callers.weak_key_of(holder) for holder in (callers.caller(), *callers.inherited_holders())}
        return any(not own.isdisjoint(notes) for _, notes in self._running.copy().values())

    def runs(self, key: Hashable) -> bool:
        return not all(map(_has_ended, self._running.get(key, ("", []))[1]))

    def is_run_by_caller(self, key: Hashable) -> bool:
        return callers.weak_key_of(callers.caller()) in self._running.get(key, ("", []))[1]

    async def wait_for(self, key: Hashable) -> None:
        """Wait until one piece of work has ended."""
        while self.runs(key):  # noqa: ASYNC110 - no event tells that a thread has ended
            await asyncio.sleep(_THREAD_POLL_INTERVAL_S)

    def paths(self) -> str:
        """Return the paths that running work needs, for a message; empty if no work runs."""
        paths = sorted({path for path, notes in self._running.copy().values() if not all(map(_has_ended, notes))})
        return ", ".join(paths[:_LISTED_PATHS_MAX]) + (", ..." if len(paths) > _LISTED_PATHS_MAX else "")

    def stop(self) -> None:
        """Ask all work to end."""
        self.is_stopping = True
        for stop in tuple(self.on_stop):
            stop()

    async def wait(self, timeout_s: float) -> bool:
        """Wait until no work runs; return False if the time passes first."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + timeout_s
        while self.paths():
            if loop.time() >= until_s:
                return False
            await asyncio.sleep(_POLL_INTERVAL_S)  # poll, because a thread does not signal its end
        return True


def _has_ended(reference: Hashable) -> bool:
    if reference is None:
        return False
    holder = callers.holder_of(reference)
    return holder is None or callers.has_ended(holder)
