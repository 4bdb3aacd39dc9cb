"""A process that consumes topics for several groups, and records every message that it has processed.

    python -m tests.torture.consumers URL FILE NAME SEED GROUP...

A GROUP is TOPIC:NAME:FROM, with FROM as in `STARTS`.  The process exits gracefully when its standard input closes.  `deliveries`
checks its records.
"""

import asyncio
import contextlib
import random
import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from coord_core import AsyncClient, TopicMessage
from coord_core.client.resources.consuming import Consumer
from coord_core.errors import CoordError, SessionClosed
from tests.torture.records import GroupStarted, Processed, Recorder, now_ns

#: How far back a group starts if its start position is a time.
AGO_S = 1.0
OFFSET = 5
STARTS: dict[str, str | int | timedelta] = {
    "earliest": "earliest",
    "latest": "latest",
    "offset": OFFSET,
    "time": timedelta(seconds=AGO_S),
}
WORK_S_MAX = 0.004


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group of a topic, and where it starts."""

    topic: str
    name: str
    start: str

    @classmethod
    def parse(cls, text: str) -> Group:
        return cls(*text.split(":"))

    def __str__(self) -> str:
        return f"{self.topic}:{self.name}:{self.start}"


class GroupConsumer:
    """One client that consumes for one group, or stands by."""

    def __init__(self, client: AsyncClient, name: str, group: Group, recorder: Recorder, rng: random.Random) -> None:
        self._client = client
        self._name = name
        self._group = group
        self._recorder = recorder
        self._rng = rng
        self._commits_itself = rng.random() < 0.25
        self._topic = client.topic(group.topic)

    async def consume(self) -> None:
        """Consume until the client is closed, or the task is cancelled."""
        start = STARTS[self._group.start]
        messages = self._topic.subscribe(start, group=self._group.name, commit=not self._commits_itself)
        try:
            await self._process_messages(messages)
        finally:
            with contextlib.suppress(CoordError):  # the session is lost: the next consumer gets the messages again
                await messages.aclose()

    async def _process_messages(self, messages: Consumer[TopicMessage]) -> None:
        if not await self._start_consumer(messages):
            return
        asked = now_ns()
        async for message in messages:
            got, session = now_ns(), self._client.session.session_id
            await asyncio.sleep(self._rng.choice((0, self._rng.uniform(0, WORK_S_MAX))))
            self._record_processed(message, session or 0, asked, got)
            if self._commits_itself:
                await self._commit(message.offset + 1)
            asked = now_ns()

    async def _start_consumer(self, messages: Consumer[TopicMessage]) -> bool:
        """Return False if the client was closed meanwhile."""
        asked = now_ns()
        while True:
            try:
                await messages.start()
            except SessionClosed:
                return False
            except CoordError:
                continue
            break
        is_consumer = messages.is_consumer_locally()
        self._recorder.write(GroupStarted(now_ns(), self._name, self._group.topic, self._group.name, asked, is_consumer))
        return True

    async def _commit(self, offset: int) -> None:
        with contextlib.suppress(CoordError):  # the next consumer gets the messages again
            await self._topic.commit(self._group.name, offset)

    def _record_processed(self, message: TopicMessage, session: int, asked: int, got: int) -> None:
        place = (self._group.topic, self._group.name, session, message.offset, message.revision)
        self._recorder.write(Processed(now_ns(), self._name, *place, message.payload.decode(), asked, got))


async def _stdin_closed() -> asyncio.Future[bytes]:
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return asyncio.ensure_future(reader.read())


async def main(url: str, file: str, name: str, seed: str, *groups: str) -> None:
    rng, recorder = random.Random(seed), Recorder(Path(file))
    async with AsyncClient(url, label=name) as client:
        consuming = [
            asyncio.ensure_future(GroupConsumer(client, name, Group.parse(group), recorder, rng).consume()) for group in groups
        ]
        await asyncio.wait([await _stdin_closed(), *consuming], return_when=asyncio.FIRST_COMPLETED)
        if rng.random() < 0.5:  # otherwise the client is closed while the consumers still run
            for task in consuming:
                task.cancel()
            await asyncio.wait(consuming)
    await asyncio.wait(consuming)
    for task in consuming:
        if not task.cancelled():
            with contextlib.suppress(SessionClosed):  # the last commit was not confirmed in time: the messages are redelivered
                task.result()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
