"""Tracks the work that needs a client's locks and leaderships, so that the client gives them up only after it has ended (ADR 80).

Work is the body of a `with` statement, a listener of a leader or a consumer group, or a call of a group's member.
"""

import asyncio
from collections.abc import Callable, Hashable, Mapping
from typing import Any

from coord_core.client.runtime import callers
from coord_core.types import FencingToken

#: How long `close` and `resign` wait for work to end, by default.
GRACE_S = 10.0
_POLL_INTERVAL_S = 0.005
#: Maximum number of paths in a message.
_NAMED_MAX = 3


class RunningWork:
    """The work of one client.  Any thread may add and discard work."""

    def __init__(self) -> None:
        # By a key of its resource: the path, and `callers.note_of` the task or thread that works, if that is known.
        self._running: dict[Hashable, tuple[str, Hashable]] = {}
        #: Each is called when the client starts to close while work runs.
        self.on_stop: list[Callable[[], object]] = []
        #: The client is closing: no new work starts.
        self.is_stopping = False

    def __contains__(self, key: object) -> bool:
        return key in self._running

    def add(self, key: Hashable, path: str, holder: Hashable = None) -> None:
        """Count work as running until `discard`, or until its task or thread `holder` has ended."""
        self._running[key] = path, callers.note_of(holder)

    def add_until(self, key: Hashable, path: str, end: "asyncio.Future[Any]") -> None:
        """Count work as running until a future is done."""
        self.add(key, path)
        end.add_done_callback(lambda _: self.discard(key))

    def add_cancelled(self, holders: Mapping[tuple[str, FencingToken], Hashable]) -> None:
        """Add tasks that hold a grant and are being cancelled: they release it in a `finally`.  `holders`: notes, by grant."""
        for key, noted in holders.items():
            holder = None if noted is None else callers.holder_of(noted)
            if isinstance(holder, asyncio.Task) and holder.cancelling():
                self.add(key, key[0], holder)

    def discard(self, key: Hashable) -> None:
        self._running.pop(key, None)

    def of_caller(self) -> list[Hashable]:
        """Return the keys of the work of the present task or thread, and of those that have started it."""
        own = {callers.note_of(holder) for holder in (callers.caller(), *callers.inherited_holders())}
        return [key for key, (_, noted) in self._running.copy().items() if noted in own]

    def paths(self) -> str:
        """Return the paths that running work needs, for a message; empty if no work runs."""
        paths = sorted({path for path, noted in self._running.copy().values() if not _has_ended(noted)})
        return ", ".join(paths[:_NAMED_MAX]) + (", ..." if len(paths) > _NAMED_MAX else "")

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
            await asyncio.sleep(_POLL_INTERVAL_S)  # a thread doesn't announce its end
        return True


def _has_ended(noted: Hashable) -> bool:
    if noted is None:
        return False
    holder = callers.holder_of(noted)
    return holder is None or callers.has_ended(holder)
