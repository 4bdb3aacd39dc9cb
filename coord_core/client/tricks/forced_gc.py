"""Runs the garbage collector in the user's process, but only while that process waits for a lock that it holds itself.

The holder may be a dropped generator in a reference cycle.  A process that only waits allocates little, so Python may not collect
the generator for a long time.  Without this module, `acquire` would hang until then, or raise an error for a read-write lock.

The young generations come first, which takes about a millisecond.  A full collection follows only if that has not helped, and if
the holder and the waiter are the same task or thread.  Different ones just take turns, and it would stop them all.
"""

import asyncio
import gc
from collections.abc import Callable
from functools import partial

#: Minimum interval between garbage collections while a process waits for a lock that it holds itself.
COLLECT_EVERY_MS = 1_000
#: Minimum interval between full collections, which can take a second in a large process.
COLLECT_ALL_EVERY_MS = 60_000
#: A dropped generator exits its `with` statement within this many iterations of the event loop.
_LOOP_ITERATIONS_TO_EXIT = 10


class PeriodicCollector:
    """Collects garbage at a limited rate, unless the program has turned the collector off."""

    def __init__(self) -> None:
        self._collected_ms = 0
        self._collected_all_ms: int | None = None

    def collect_if_due(self, now_ms: int, *, stuck_since_ms: int | None) -> None:
        """`stuck_since_ms`: since when a task or thread waits for itself; None if none does."""
        if now_ms - self._collected_ms < COLLECT_EVERY_MS or not gc.isenabled():
            return
        self._collected_ms = now_ms
        was_long = stuck_since_ms is not None and now_ms - stuck_since_ms >= COLLECT_EVERY_MS
        if was_long and (self._collected_all_ms is None or now_ms - self._collected_all_ms >= COLLECT_ALL_EVERY_MS):
            self._collected_all_ms = now_ms
            gc.collect()
        else:
            gc.collect(1)


async def collect_while(is_blocked: Callable[[], bool]) -> None:
    """Collect the young garbage and then all garbage, each only if `is_blocked()`, and let dropped generators end."""
    for collect in (partial(gc.collect, 1), gc.collect):
        if not is_blocked():
            return
        collect()
        for _ in range(_LOOP_ITERATIONS_TO_EXIT):
            await asyncio.sleep(0)
