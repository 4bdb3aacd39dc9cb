"""Consumers of consumer groups: the client's real `AsyncDistributedTopic` and `Consumer`, on a simulated process.

Each process has some consumer threads.  They publish, or consume for some time, and start again.  At the end of the simulation,
they consume until each group has processed all its messages.  `checkers.deliveries` checks the result.
"""

import asyncio
import random
import weakref
from collections.abc import Callable, Hashable
from datetime import timedelta
from functools import partial
from typing import Any, cast

from coord_core.client.client import AsyncClient
from coord_core.client.resources.consuming import Consumer
from coord_core.client.resources.topic_data import OutgoingMessage, TopicMessage
from coord_core.client.runtime.blocks import OpenBlocks
from coord_core.client.runtime.driver import Driver
from coord_core.client.session.session import CallId, ClientSession, Outcome, SessionState
from coord_core.client.session.subscriptions import Delivery
from coord_core.errors import CoordError, InvalidRequest, LostError, NotFound, NotHolder, OutcomeUnknown, RetryableError
from coord_core.protocol.base import Owner
from coord_core.protocol.unions import Operation, Query
from coord_core.types import LogIndex, SubscriptionId
from tests.simulator.checkers.deliveries import TOPICS, DeliveryChecks, Subscription
from tests.simulator.client import ClientProcess
from tests.simulator.loop import Killed, ProcessLoop
from tests.simulator.simulator import SECOND
from tests.simulator.workloads.locks import Habits, SharedRecords

AGO_MS = 500
#: Where each group starts to read, by its name.
STARTS: dict[str, str | int] = {"earliest": "earliest", "latest": "latest", "offset": 3, "time": -AGO_MS}
#: Maximum time to process one message, and maximum time for which a consumer runs.
WORK_S_MAX = 0.4
CONSUME_S_MAX = 6.0
#: Number of messages that are published together, so that a consumer fetches several at once.
BATCH_SIZE = 12
#: How often a consumer checks at the end whether all messages are processed.
POLL_INTERVAL_S = 0.1


class SimulatedDriver:
    """The methods of `client.runtime.driver.Driver` that resources use, for a simulated process."""

    def __init__(self, process: ClientProcess, loop: ProcessLoop) -> None:
        self._process = process
        self._loop = self.loop = loop
        self.iterated = weakref.WeakSet()
        self.blocks = OpenBlocks(process.session, None, lambda: None)  # it stays empty: no consumer here holds a lock

    @property
    def session(self) -> ClientSession:
        return self._process.session

    def call(self, operation: Operation, order: Hashable | None = None) -> tuple[CallId, asyncio.Future[Any]]:
        future = self._loop.create_future()
        return self._process.call(operation, partial(_resolve_future, future), order=order), future

    async def run(self, operation: Operation, path: str, order: Hashable | None = None, *, release: object = None) -> Any:
        """Execute an operation.  No caller is cancelled here."""
        return await self.call(operation, order)[1]

    def ask(self, query: Query, order: Hashable | None = None, *, timeout_ms: int | None = None) -> asyncio.Future[Any]:
        future = self._loop.create_future()
        self._process.ask(query, partial(_resolve_future, future))
        return future

    def submit_and_forget(self, operation: Operation) -> None:
        self._check_alive()
        if self.session.state is not SessionState.CLOSED:
            self._process.call(operation, _ignore_outcome)

    def check_loop(self) -> None:
        """Do nothing: there is only one event loop."""

    def run_soon(self, job: Callable[[], object]) -> None:
        """Do nothing: the garbage collector calls this, at different times in each run of a seed."""

    def follow(
        self, subscription: SubscriptionId, after: LogIndex, sink: Callable[[Delivery], object], *, only_own: bool = False
    ) -> None:
        self._check_alive()
        self._process.follow(subscription, after, cast(Callable[[Delivery], None], sink), only_own=only_own)

    def unfollow(self, subscription: SubscriptionId) -> None:
        self._check_alive()
        self._process.unfollow(subscription)

    def acknowledge(self, subscription: SubscriptionId, revision: LogIndex) -> None:
        self._check_alive()
        self.session.acknowledge(subscription, revision)

    def is_leased(self) -> bool:
        deadline_ms = self.session.lease_deadline_ms
        return deadline_ms is not None and self._process.now_ms() < deadline_ms

    def _check_alive(self) -> None:
        if self._loop.is_dead:
            raise Killed


def _resolve_future(future: asyncio.Future[Any], outcome: Outcome) -> None:
    if isinstance(outcome, CoordError):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


def _ignore_outcome(outcome: Outcome) -> None:
    """Ignore the outcome."""


class SimulatedClient(AsyncClient):
    """A client that uses the session of a simulated process."""

    def __init__(self, process: ClientProcess, loop: ProcessLoop) -> None:
        super().__init__("coord://simulated:7400")
        self._core._owner = Owner("simulated", 1, process.name)  # a fixed identity, so that every run is reproducible
        self._core._driver = cast(Driver, SimulatedDriver(process, loop))


class GroupConsumer:
    """One thread of a process.  `number`: each thread of a process has its own groups, because a client is only one consumer."""

    def __init__(
        self, process: ClientProcess, shared_records: SharedRecords, habits: Habits, rng: random.Random, number: int
    ) -> None:
        self._process = process
        self._shared_records = shared_records
        self._checks: DeliveryChecks = shared_records.deliveries
        self._habits = habits
        self._rng = rng
        self._number = number
        self._loop = ProcessLoop(process)
        self._client = SimulatedClient(process, self._loop)
        self._doing = ""

    @property
    def doing(self) -> str:
        """A description of what this thread does; empty if it is idle."""
        if self._shared_records.is_finishing:
            return "; ".join(self._unfinished_groups().values())
        return self._doing

    def start(self) -> None:
        self._process.on_kill.append(self._loop.kill)
        self._loop.run(self._run())

    def finish_work(self) -> None:
        """Do nothing: the thread continues until everything is processed."""

    def _unfinished_groups(self) -> dict[tuple[str, str], str]:
        mine = f"-{self._number}"
        return {which: why for which, why in self._checks.missing().items() if which[1].endswith(mine)}

    async def _run(self) -> None:
        think_s = self._habits.think_us_max / SECOND
        while self._process.session.state is not SessionState.CLOSED:
            await asyncio.sleep(POLL_INTERVAL_S if self._shared_records.is_finishing else self._rng.uniform(0, think_s))
            if self._shared_records.is_finishing:
                missing = self._unfinished_groups()
                if missing:
                    path, group = self._rng.choice(list(missing))
                    await self._consume(path, group)
            elif self._rng.random() < 0.7:
                await self._publish_or_delete(self._rng.choice(TOPICS))
            else:
                await self._consume(self._rng.choice(TOPICS), f"{self._rng.choice(list(STARTS))}-{self._number}")

    async def _publish_or_delete(self, path: str) -> None:
        topic = self._client.topic(path)
        try:
            if path == TOPICS[1] and self._rng.random() < 0.05:
                await topic.delete()
            elif self._rng.random() < 0.1:
                await topic.publish_all(
                    [OutgoingMessage(self._shared_records.name(self._process).encode()) for _ in range(BATCH_SIZE)]
                )
            else:
                await topic.publish(self._shared_records.name(self._process).encode())
        except CoordError:
            return

    # --- consuming ----------------------------------------------------------------------------------------------------------------

    async def _consume(self, path: str, group: str) -> None:
        start = STARTS[group.partition("-")[0]]
        from_ = timedelta(milliseconds=-start) if isinstance(start, int) and start < 0 else start
        commits = self._rng.random() < 0.8
        consumer = self._client.topic(path).subscribe(from_, group=group, commit=commits)
        subscription = self._checks.subscribes(f"{self._process.name}.{self._process.boot_id}", path, group, start)
        self._doing = f"consume {path} for {group}"
        self._loop.run(self._close_later(consumer, path, group))
        try:
            await consumer.start()
            self._checks.started(subscription, is_consumer=consumer.is_consumer_locally())
            async for message in consumer:
                await self._process_one(subscription, message)
                if not commits and self._rng.random() < 0.3:
                    await self._commit(path, group, message.offset + 1)
        except RetryableError, OutcomeUnknown, LostError:
            pass  # `start` failed, or the session has ended
        except InvalidRequest:
            assert start == STARTS["offset"], "only an offset can be beyond the topic's end"
        await self._close(consumer)
        self._doing = ""

    async def _process_one(self, subscription: Subscription, message: TopicMessage) -> None:
        self._checks.handed(subscription, self._process.session.session_id or 0, message.payload, message.offset)
        if not self._shared_records.is_finishing and self._rng.random() < 0.5:
            await asyncio.sleep(self._rng.uniform(0, WORK_S_MAX))
        self._checks.processed(subscription, message.payload)

    async def _commit(self, path: str, group: str, offset: int) -> None:
        try:
            await self._client.topic(path).commit(group, offset)
        except CoordError:
            return  # the next consumer gets the messages again

    async def _close_later(self, consumer: Consumer[TopicMessage], path: str, group: str) -> None:
        """Close the consumer after some time.  At the end of the simulation, close it when everything is processed."""
        until = self._loop.time() + self._rng.uniform(0, CONSUME_S_MAX)
        while self._loop.time() < until and not self._shared_records.is_finishing:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(POLL_INTERVAL_S)
        while self._shared_records.is_finishing and (path, group) in self._checks.missing():  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        await self._close(consumer)

    async def _close(self, consumer: Consumer[TopicMessage]) -> None:
        try:
            await consumer.aclose()
        except RetryableError, OutcomeUnknown, LostError, NotHolder, NotFound:
            return  # uncommitted messages are delivered again
