"""`TopicTrigger`: waits for a message of a topic in the triggerer."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from airflow.triggers.base import BaseTrigger, TriggerEvent

from coord_airflow.hooks.coord import CoordHook
from coord_core import TopicMessage
from coord_core.errors import InvalidRequest, RetryableError

if TYPE_CHECKING:
    from coord_core import AsyncDistributedTopic, TopicStatus

#: Seconds between two checks whether the consumer group is free.
_POLL_INTERVAL_S = 1.0


def matches(message: TopicMessage, key: str | None, text: str | None) -> bool:
    """Return whether a message has this key and contains this text.

    Regular expressions are not supported: a slow one would block all triggers, even from a thread, because it holds the GIL.
    """
    return (key is None or message.key == key.encode()) and (text is None or text.encode() in message.payload)


class TopicTrigger(BaseTrigger):
    """Sends its event when the topic has a message that matches, or at `deadline`.  `TopicSensor(deferrable=True)` creates it.

    It searches from the offset `start`.  With a `group`, it sends the event when the group has no consumer, so that the worker
    can become the consumer, and check whether the message is still free.  The trigger itself claims and commits nothing.

    `number`: of the topic to which `start` belongs.  If the topic was deleted and created again, the trigger searches all of it.
    Stored triggers of 0.1.0 have no number.
    """

    def __init__(
        self,
        *,
        topic: str,
        start: int,
        group: str | None,
        key: str | None,
        contains: str | None,
        deadline: float,
        coord_conn_id: str,
        number: int = 0,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)  # type: ignore[no-untyped-call]
        self.topic = topic
        self.start = start
        self.group = group
        self.key = key
        self.contains = contains
        #: When the sensor's `timeout` is over, in Unix time.
        self.deadline = deadline
        self.coord_conn_id = coord_conn_id
        self.number = number

    def serialize(self) -> tuple[str, dict[str, Any]]:
        names = ("topic", "start", "group", "key", "contains", "deadline", "coord_conn_id", "number")
        return f"{type(self).__module__}.{type(self).__qualname__}", {name: getattr(self, name) for name in names}

    async def run(self) -> AsyncIterator[TriggerEvent]:
        offset, number = self.start, self.number
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, self.deadline - time.time())):
                message = await self._wait_for_message()
                offset, number = message.offset, message.topic_number
        yield TriggerEvent({"deadline": self.deadline, "offset": offset, "number": number})

    async def _wait_for_message(self) -> TopicMessage:
        client = await CoordHook(self.coord_conn_id).aopen(label=f"waits for a message of {self.topic}")
        async with client:
            topic, start = client.topic(self.topic), self.start
            if self.number and (status := await self._read_status(topic)) is not None and status.number != self.number:
                start = 0
            message = await self._search_topic(topic, start)
            if self.group is not None:
                await self._wait_for_group(topic)
            return message

    async def _search_topic(self, topic: AsyncDistributedTopic, start: int) -> TopicMessage:
        # Close the subscription before waiting for anything else: publishers may wait for their subscribers.
        try:
            async with topic.subscribe(start) as messages:
                async for message in messages:
                    if matches(message, self.key, self.contains):
                        return message
        except InvalidRequest:
            if start <= 0:
                raise
            return await self._search_topic(topic, 0)  # the topic that had this offset was deleted
        raise RuntimeError("the subscription ended although it was not closed")

    async def _wait_for_group(self, topic: AsyncDistributedTopic) -> None:
        """Wait until the group has no consumer."""
        while status := await self._read_status(topic):
            if all(group.owner is None for group in status.groups if group.name == self.group):
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _read_status(self, topic: AsyncDistributedTopic) -> TopicStatus | None:
        while True:
            try:
                return await topic.info()
            except RetryableError as error:
                self.log.warning("%s; trying again", error)
            await asyncio.sleep(_POLL_INTERVAL_S)
