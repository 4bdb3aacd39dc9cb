"""A bounded queue of events and acknowledgements, from Celery's event loop to the recorder's thread.

It holds `limit` events.  While it is full, further events are dropped, and a `Gap` with their number takes their place.  Events of
unacknowledged messages are exempt from the limit: the broker already limits how many of these a worker can have.

Putting never blocks.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from coord_celery.events.records import Event
from coord_core.system.greenlets import RLock


@dataclass(slots=True)
class Gap:
    """Marks the place of dropped events."""

    lost: int


#: An item of the buffer.  A function is called when all events before it are published.
type Item = Event | Gap | Callable[[], object]


class Buffer:
    """Any thread can put items; one asyncio task takes them."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._items: deque[Item] = deque()
        #: The items that `take` has returned last.
        self._taken: list[Item] = []
        #: The lock is reentrant, because a signal handler may put an item while its own thread is putting one.
        self._lock = RLock()
        #: Wakes the task that waits for an item; None: no task waits.
        self._wake: Callable[[], object] | None = None
        self._closed = False

    def put(self, item: Item, *, exempt: bool = False) -> None:
        """Append the item.  If the buffer is full, drop and count it, unless it is `exempt`."""
        with self._lock:
            if exempt or len(self._items) < self._limit:
                self._items.append(item)
            elif isinstance(last := self._items[-1], Gap):
                last.lost += 1
            else:
                self._items.append(Gap(1))
            self._wake_up()

    def close(self) -> None:
        """End the queue: `take` returns the remaining items, and then an empty list."""
        with self._lock:
            self._closed = True
            self._wake_up()

    async def take(self, count: int) -> list[Item]:
        """Wait for items and return the oldest, at most `count`.  Returns an empty list when the buffer is closed and empty."""
        loop = asyncio.get_running_loop()
        while True:
            with self._lock:
                if self._items or self._closed:
                    self._taken = [self._items.popleft() for _ in range(min(count, len(self._items)))]
                    return self._taken
                woken = asyncio.Event()
                self._wake = lambda woken=woken: loop.call_soon_threadsafe(woken.set)
            await woken.wait()

    def unfinished(self) -> list[Item]:
        """Return the waiting items, after those that the task is working on."""
        with self._lock:
            return [*self._taken, *self._items]

    def _wake_up(self) -> None:
        wake, self._wake = self._wake, None
        if wake is not None:
            wake()
