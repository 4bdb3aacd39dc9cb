"""`TopicIndex`: follows the newest records of a topic.  Each update reads just the new ones."""

import asyncio
from abc import ABC, abstractmethod
from time import time

from coord_core import AsyncDistributedTopic
from coord_core.client.for_plugins import fetch_records
from coord_core.protocol.topics import LATEST

#: Number of events in one fetch.  Indexing that many takes only a few milliseconds, so an update that has at most this many to read
#: waits for them without a timeout.
_BATCH = 2_000


class TopicIndex(ABC):
    """Several clients can share an index: each update checks that its client may read the topic."""

    def __init__(self, events_max: int) -> None:
        """`events_max`: how many events a new index reads."""
        self._events_max = events_max
        #: Whether the topic has more events than a new index reads.
        self.is_topic_longer = False
        self._reading: asyncio.Task[None] | None = None
        self._reset(0, 0)

    @abstractmethod
    def _add_record(self, payload: bytes, offset: int, published: float) -> None: ...

    @abstractmethod
    def _drop_oldest(self) -> None:
        """Called after each batch."""

    def _reset(self, number: int, start: int) -> None:
        """Empty the index.  `number`: the cluster's number for the topic.  `start`: the first offset to read."""
        self._topic_number = number
        self._next_offset = start

    async def update(self, topic: AsyncDistributedTopic, timeout: float | None) -> float:
        """Read the new events.  If there are many, continue in the background after `timeout` seconds.

        Returns the fraction of the events that is read: 1 if the index is up to date.  Raises the errors of the topic.
        """
        state = await fetch_records(topic, LATEST, 1)
        start = max(state.earliest, state.end - self._events_max)
        self.is_topic_longer = start > state.earliest

        # Rebuild the index after a gap in the events, or tasks whose last event was missed would seem to be running.
        if state.topic != self._topic_number or self._next_offset < start:
            if self._reading is not None:
                self._reading.cancel()
            self._reading = None
            self._reset(state.topic, start)

        while self._next_offset < state.end and self._topic_number == state.topic:
            if self._reading is None or self._reading.done():
                self._reading = asyncio.create_task(self._fetch_events(topic))
                self._reading.add_done_callback(_retrieve_exception)

            reading = self._reading
            if state.end - self._next_offset > _BATCH:
                await asyncio.wait([reading], timeout=timeout)
            else:
                await asyncio.wait([reading])

            if not reading.done():
                return min(0.99, (self._next_offset - start) / (state.end - start))
            if not reading.cancelled():
                reading.result()
        return 1.0

    async def _fetch_events(self, topic: AsyncDistributedTopic) -> None:
        while True:
            fetched = await fetch_records(topic, self._next_offset, _BATCH)
            if fetched.topic != self._topic_number:
                self._reset(fetched.topic, fetched.earliest)
                return

            clock_offset_s = time() - fetched.time_ms / 1000  # converts the cluster's time to the wall clock
            for record in fetched.records:
                self._add_record(record.payload, record.offset, clock_offset_s + record.time_ms / 1000)
            self._next_offset = fetched.next
            self._drop_oldest()
            if fetched.next >= fetched.end:
                return


def _retrieve_exception(task: asyncio.Task[None]) -> None:
    """Keep asyncio from logging the error of a background read that no update waits for."""
    if not task.cancelled():
        task.exception()
