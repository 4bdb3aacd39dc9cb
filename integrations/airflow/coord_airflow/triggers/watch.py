"""`TopicEventTrigger`: starts DAGs that are scheduled by an asset when a topic gets messages.

One event covers a range of messages: all that are on the topic when Airflow has stored the previous event.  So Airflow's database
holds no messages.  Whether each event gets its own DAG run depends on the DAG's timetable.

Rule: a range is committed only after Airflow has stored its event.  If the triggerer or the cluster fails before that, the next
event covers the same messages again, perhaps in another range: each message is delivered at least once.

Rule: with an election, leadership decides whether a range becomes an event, but not whether it is committed.  A stored event starts
a run, so its messages must not start another one in the next leader.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Hashable, Sequence
from typing import TYPE_CHECKING, Any

from airflow.sdk.exceptions import AirflowNotFoundException
from airflow.triggers.base import BaseEventTrigger, TriggerEvent
from airflow.triggers.shared_stream import AdvanceItem, SharedStreamProducer

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.templates import require_path
from coord_core.errors import CoordError, LostError, NotFound, NotHolder, OutcomeUnknown, RetryableError
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import AsyncClient, AsyncDistributedTopic

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Maximum number of messages per event, because the DAG run reads all of them into memory.
RANGE_MAX = 1_000
#: Seconds between two tries while the cluster does not answer, or after Airflow refused an event.
_RETRY_DELAY_S = 1.0
#: Seconds between two tries after an error that a user has to fix.  Airflow would restart a failed trigger at once, again and
#: again.
_PERMANENT_ERROR_DELAY_S = 60.0
#: Temporary errors.  The next event repeats the messages that were not committed.
_TEMPORARY_ERRORS = (RetryableError, OutcomeUnknown, LostError, NotHolder, NotFound)


class TopicEventTrigger(BaseEventTrigger):
    """Sends an event when a topic has messages that a consumer group has not processed.

        trigger = TopicEventTrigger(topic="/orders", group="warehouse")
        orders = Asset("orders", watchers=[AssetWatcher(name="orders", trigger=trigger)])

        with DAG("import_orders", schedule=[orders]): ...

    The event's payload is `{"topic", "start", "end"}`; `CoordHook().read(**payload)` returns the messages.  If several Airflow
    deployments use the same group, each event goes to any one of them.

    `election`: take messages only while this deployment, `[coord] deployment`, leads the election of `coord airflow-agent`.  While
    no deployment leads, they wait on the topic.  By default, it is the election of the `LeaderSensor` with which the DAG starts.  A
    takeover fails the runs of earlier events, so let the event only start a task that reads the topic with a group of its own.

    `member`, `election_conn_id`: the sensor's `member` and `coord_conn_id`, if the trigger's defaults differ from them.
    """

    def __init__(
        self,
        *,
        topic: str,
        group: str,
        election: str | None = None,
        coord_conn_id: str = CoordHook.default_conn_name,
        member: str | None = None,
        election_conn_id: str | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        require_path("topic", topic, str(topic))
        if election is not None:
            require_path("election", election, str(election))
        self.topic = topic
        self.group = group
        self.election = election
        self.coord_conn_id = coord_conn_id
        self.member = member
        self.election_conn_id = election_conn_id

    def _election_arguments(self) -> dict[str, str]:
        """Airflow identifies a stored trigger by its arguments, so they have no defaults."""
        arguments = {"election": self.election, "member": self.member, "election_conn_id": self.election_conn_id}
        return {name: value for name, value in arguments.items() if value is not None}

    def serialize(self) -> tuple[str, dict[str, Any]]:
        arguments = {"topic": self.topic, "group": self.group, "coord_conn_id": self.coord_conn_id, **self._election_arguments()}
        return f"{type(self).__module__}.{type(self).__qualname__}", arguments

    def shared_stream_key(self) -> Hashable:
        """Return the name of the stream.  Airflow confirms that it stored an event only to triggers with a shared stream."""
        return type(self).__qualname__, self.coord_conn_id, self.topic, self.group, *self._election_arguments().values()

    @classmethod
    def create_shared_stream_producer(cls, kwargs: dict[str, Any]) -> Ranges:
        return Ranges(**kwargs)

    async def filter_shared_stream(self, shared_stream: AsyncIterator[dict[str, Any]]) -> AsyncIterator[TriggerEvent]:
        async for messages in shared_stream:
            yield TriggerEvent(messages)

    def run(self) -> AsyncIterator[TriggerEvent]:
        raise NotImplementedError("the triggerer runs this trigger through its shared stream")


class Ranges(SharedStreamProducer):
    """Yields the group's unprocessed messages in ranges, the next one after the previous one was committed or refused."""

    def __init__(
        self,
        *,
        topic: str,
        group: str,
        election: str | None = None,
        coord_conn_id: str = CoordHook.default_conn_name,
        member: str | None = None,
        election_conn_id: str | None = None,
    ) -> None:
        from coord_airflow.triggers.leader import WatcherLeadership  # It loads the client, which a DAG file must not.

        self.topic = topic
        self.group = group
        self._leadership = None if election is None else WatcherLeadership(election, topic, member)
        self._conn_id = coord_conn_id
        self._election_conn_id = election_conn_id or coord_conn_id
        # By connection id.
        self._clients: dict[str, AsyncClient] = {}
        self._topic: AsyncDistributedTopic | None = None
        # The first offset of the last range.
        self._start = 0
        # Set when the last range was committed or refused.
        self._processed = asyncio.Event()

    async def open_stream(self) -> AsyncIterator[tuple[dict[str, Any], int]]:
        """Yield each range together with its end, the offset to commit."""
        while True:
            try:
                client, observer = await self._get_client(self._conn_id), await self._get_client(self._election_conn_id)
                if self._leadership is not None:
                    await self._leadership.wait(observer)
                topic = self._topic = client.topic(self.topic)
                # While this subscription is open, no other process commits for the group.
                async with topic.subscribe(group=self.group, commit=False) as messages:
                    start = self._start = (await anext(messages)).offset
                    end = min(start + RANGE_MAX, await _read_end_offset(topic))
                    if self._leadership is not None and not await self._leadership.check(observer):
                        continue  # Leave the group without a commit, so that the leader gets these messages.
                    self._processed.clear()
                    yield {"topic": self.topic, "start": start, "end": end}, end
                    await self._processed.wait()
            except _TEMPORARY_ERRORS as error:
                logger.warning("%s; trying again", error)
                await asyncio.sleep(_RETRY_DELAY_S)
            except (CoordError, AirflowNotFoundException) as error:
                logger.error("the asset watcher of topic %s cannot start: %s; trying again every minute", self.topic, error)
                await asyncio.sleep(_PERMANENT_ERROR_DELAY_S)

    async def _get_client(self, conn_id: str) -> AsyncClient:
        if conn_id not in self._clients:
            self._clients[conn_id] = await CoordHook(conn_id).aopen(label=f"asset watcher of {self.group}")
        return self._clients[conn_id]

    async def advance(self, batch: Sequence[AdvanceItem]) -> None:
        """Commit the ranges whose events Airflow has stored.  The next event repeats the others."""
        for item in batch:
            if item.outcome.is_clean:
                await self._commit_offset(item.broker_payload)
            else:
                await asyncio.sleep(_RETRY_DELAY_S)
        self._processed.set()

    async def _commit_offset(self, end: int) -> None:
        assert self._topic is not None, "only ranges that were read are committed"
        while True:
            try:
                await self._commit_as_consumer(self._topic, end)
                return
            except (RetryableError, OutcomeUnknown) as error:
                logger.warning("%s; committing again", error)
                await asyncio.sleep(_RETRY_DELAY_S)
            except _TEMPORARY_ERRORS as error:
                logger.warning("%s; the next event repeats the messages of %s before offset %d", error, self.topic, end)
                return

    async def _commit_as_consumer(self, topic: AsyncDistributedTopic, end: int) -> None:
        """If an outage has cost the group, claim it again.  Otherwise a second event would repeat the range."""
        try:
            await topic.commit(self.group, end)
        except NotHolder:
            claim = await topic.claim(self.group)
            if claim is None:
                raise
            try:
                if claim.committed == self._start:  # no other consumer and no seek has moved the group
                    await topic.commit(self.group, end)
            finally:
                await topic.release(self.group)

    async def aclose(self) -> None:
        for client in self._clients.values():
            await client.close()


async def _read_end_offset(topic: AsyncDistributedTopic) -> int:
    status = await topic.info()
    if status is None:
        raise NotFound(f"the topic {topic.path} was deleted", path=topic.path)
    return status.end
