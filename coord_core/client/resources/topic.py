"""A topic, which keeps its messages in order, and its consumer groups: `AsyncDistributedTopic`. `blocking.topic` has the blocking
form.

Offsets count a topic's messages from 0. The offset that a group has *committed* is that of the next message for it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any

from coord_core.client import arguments
from coord_core.client.arguments import (
    Data,
    IntLike,
    ResourcePath,
    Seconds,
    check_bool,
    check_int,
    check_limit,
    function,
    is_coroutine_function,
    short_repr,
    text,
    timeout_seconds,
)
from coord_core.client.core import Core
from coord_core.client.forms import undone_by
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.consumer_group import Claim as Claim
from coord_core.client.resources.consumer_group import ConsumerGroup, Position
from coord_core.client.resources.consuming import Consumer, Fetched
from coord_core.client.resources.group import ANNOUNCE_TIMEOUT_S
from coord_core.client.resources.handle import Handle, makes_handle
from coord_core.client.resources.listed import ResultList
from coord_core.client.resources.listeners import FailedMessages, Listener, call_listener, is_inside
from coord_core.client.resources.lock import AsyncDistributedLock
from coord_core.client.resources.retries import ADVICE_AT_END
from coord_core.client.resources.topic_data import (
    NOT_GIVEN,
    Consistency,
    From,
    GroupStatus,
    NotGiven,
    OutgoingMessage,
    Published,
    TopicMessage,
    TopicStatus,
    check_batch,
    check_start,
    message_of,
    messages,
    parse_start,
)
from coord_core.client.resources.topic_data import TopicListed as TopicListed
from coord_core.client.runtime import blocks
from coord_core.client.runtime.driver import Driver
from coord_core.client.runtime.nested_calls import announce
from coord_core.errors import CoordError, DiskFull, InvalidRequest, NotFound, SessionClosed, UnsupportedVersion
from coord_core.protocol.base import PATH_BYTES_MAX, Fence, Owner
from coord_core.protocol.streams import Announced
from coord_core.protocol.topics import (
    EARLIEST,
    FETCH_RECORDS_MAX,
    RETENTION_BYTES_DEFAULT,
    RETENTION_BYTES_MAX,
    RETENTION_RECORDS_MAX,
    Retention,
    TopicAppend,
    TopicConfigure,
    TopicCreate,
    TopicCreated,
    TopicDelete,
    TopicFetch,
    TopicFetched,
    TopicInfo,
    TopicPublish,
    TopicRecord,
    TopicState,
)
from coord_core.protocol.topics import Published as PublishedResult
from coord_core.protocol.unions import Answer, Operation
from coord_core.system.clocks import clock_ms
from coord_core.types import FencingToken, TopicNumber

logger = logging.getLogger("coord.client")

#: Number of messages per fetch. It is smaller for a consumer group, whose messages may be redelivered.
_FETCH_BATCH_SIZE, _GROUP_FETCH_BATCH_SIZE = 1_000, 100

#: Reading from a time starts this much earlier, so that rounding and small differences between clocks skip no message.
_TIME_MARGIN_MS = 500

#: The lock of `_replace_limits`, below the topic's path, and the seconds to wait for it: longer than the TTL of a holder that died.
_LIMITS_LOCK, _LIMITS_WAIT_S = "/.limits", 60


@made_by("topic")
class AsyncDistributedTopic(Handle):
    """A topic: messages in order, stored by every node until the retention removes them.

        topic = client.topic("/orders")
        await topic.publish(b"new order", key="4711")
        async with topic.subscribe(group="billing") as orders:
            async for order in orders:
                print(order.offset, order.payload)
                break

    All readers see the same messages at the same offsets. The cluster remembers how far
    each consumer group has read. Publishing creates the topic.

    Made by `AsyncClient.topic`.

    Attributes:
        consistency: When `publish` returns; see `with_consistency`.

    Raises:
        Unavailable, DiskFull, Busy: By every change: nothing was changed; try again.
        SessionExpired: By every change: the session was lost, and nothing was changed.
        OutcomeUnknown: By every change: it was sent, but not confirmed. Check before you
            try again, or publish with `once`.
        WrongType: The path belongs to a resource of another type.
        LimitExceeded: A message is too large, or there are too many topics or groups.
    """

    consistency: Consistency

    #: Whether a publish makes the topic's age count as chosen: see `for_plugins.own_topic`.
    _chooses_age = False

    def __init__(self, client: Core, path: str, owner: Owner, consistency: Consistency = Consistency.ASYNCHRONOUS) -> None:
        super().__init__(client, path)
        self.consistency = consistency
        self._owner = owner

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    @makes_handle
    def with_consistency(self, consistency: Consistency) -> AsyncDistributedTopic:
        """Return a handle of the same topic whose `publish` returns as `consistency` says."""
        try:
            chosen = Consistency(consistency)
        except ValueError:
            error_text = f"consistency must be a Consistency, not {short_repr(consistency)}"
            raise InvalidRequest(error_text, field="consistency") from None
        return AsyncDistributedTopic(self._client, self.path, self._owner, chosen)

    # --- the topic itself --------------------------------------------------------------------------------------------------------

    async def create(
        self,
        *,
        max_bytes: IntLike = RETENTION_BYTES_DEFAULT,
        max_records: IntLike | None = None,
        max_age: Seconds | NotGiven | None = NOT_GIVEN,
    ) -> bool:
        """Create the topic; return False if it exists already, which does not change it.

        Args:
            max_bytes: How many bytes to keep; default 1 GiB.
            max_records: How many messages to keep; up to 1/64 more may be there. None: no
                limit.
            max_age: Seconds to keep each message, read or not, by the cluster's clock, which
                stands still without a leader. None: no limit. Default: 7 days, and until every
                consumer group has read the message.
        """
        limits = _parse_limits(max_bytes, max_records, max_age)
        created: TopicCreated = await self._run_operation(TopicCreate(self._full_path, Retention(**limits), "age_ms" in limits))
        return created.created

    async def configure(
        self,
        *,
        max_bytes: IntLike | NotGiven = NOT_GIVEN,
        max_records: IntLike | NotGiven | None = NOT_GIVEN,
        max_age: Seconds | NotGiven | None = NOT_GIVEN,
    ) -> None:
        """Change the limits that are given. The others stay as they are.

        Args:
            max_bytes, max_records, max_age: As for `create`.

        Raises:
            NotFound: There is no such topic.
        """
        limits = _parse_limits(max_bytes, max_records, max_age)
        change = TopicConfigure(self._full_path, Retention(**limits), tuple(limits))
        try:
            await self._run_operation(change)
        except UnsupportedVersion:
            await self._replace_limits(change)

    async def delete(self) -> None:
        """Delete the topic with its messages and groups. Does nothing if there is none."""
        await self._run_operation(TopicDelete(self._full_path))

    async def info(self) -> TopicStatus | None:
        """Return the state of the topic; None if there is none.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        state: TopicState = await self._client.driver().ask(TopicInfo(self._full_path))
        if not state.topic:
            return None
        groups = tuple(GroupStatus(group.name, group.committed, group.lag, group.owner, group.missed) for group in state.groups)
        return TopicStatus(
            self.path, state.topic, state.earliest, state.end, state.bytes, state.retention, groups, state.keeps_unread
        )

    # --- messages ----------------------------------------------------------------------------------------------------------------

    async def publish(
        self,
        message: Data,
        headers: Mapping[str, str | Data] | None = None,
        key: str | Data | None = None,
        timeout: Seconds = ANNOUNCE_TIMEOUT_S,
        *,
        once: ResourcePath | None = None,
        once_ttl: Seconds | None = None,
        fence: tuple[ResourcePath, IntLike] | None = None,
    ) -> Published:
        """Append a message; return its offset when a majority of nodes has stored it.

            topic = client.topic("/orders")
            published = await topic.publish(b"paid", key="4711", once="/orders/4711/paid")
            print("offset", published.offset)

        Messages that are published one after the other keep their order. Of several sent at the
        same time, one that the cluster was too busy for may be stored after later ones.

        Args:
            message: At most 256 KiB.
            headers: Names and values that consumers can read.
            key: What the message is about, such as an order's number.
            timeout: With ATOMIC consistency: seconds to wait until all current subscribers have
                processed the message. `unacknowledged` of the result lists those that have not.
                The message is stored in any case.
            once: Path of your choice that identifies the message, such as "/orders/4711/paid".
                If it was published under this path within the last 7 days, nothing is appended
                and the first offset is returned.
            once_ttl: Seconds for which the cluster remembers `once`, if not 7 days.
            fence: Path of a lock, semaphore or election, and the token or epoch: append the
                message only while it is held under that token.

        Raises:
            StaleToken: It is not held under the token of `fence`. Nothing was appended; stop.
            LimitExceeded: The cluster remembers as many messages as it can. Use a shorter
                `once_ttl`.
        """
        timeout_seconds(timeout)  # validate the timeout even if the call does not wait
        wait_ms = arguments.announce_ms(timeout) if self.consistency is Consistency.ATOMIC else 0
        content = (self._full_path, arguments.payload(message), arguments.key(key), arguments.headers(headers))
        if once is None and once_ttl is not None:
            raise InvalidRequest("once_ttl needs `once`, the path that the cluster is to remember", field="once_ttl")
        message_id = "" if once is None else self._client.full_path(once, "once")
        conditions = (message_id, self._parse_fence(fence), arguments.ttl_ms(once_ttl, "once_ttl"))
        operation = TopicPublish(*content, wait_ms, is_inside(), *conditions, self._chooses_age)
        result: PublishedResult | Announced = await announce(self._client.driver(), operation, self._full_path, wait_ms)
        unacknowledged_by = result.unacknowledged if type(result) is Announced else ()
        return Published(result.offset, result.revision, unacknowledged_by)

    async def publish_all(self, messages: Iterable[OutgoingMessage]) -> Published | None:
        """Append messages one behind the other, all or none; return the offset of the first.

        It does not wait for subscribers, whatever the consistency.

        Args:
            messages: At most 1,000 `OutgoingMessage`, of 512 KiB together: payload, key,
                headers and 48 bytes each.

        Returns:
            The place of the first message; None if there are no messages.

        Raises:
            InvalidRequest: A message is not valid.
            LimitExceeded: There are too many messages or bytes.
        """
        content = check_batch(messages)
        if not content:
            return None
        result: PublishedResult = await self._run_operation(TopicAppend(self._full_path, content, self._chooses_age))
        return Published(result.offset, result.revision, ())

    async def read(self, from_: From = "earliest", limit: IntLike = 1_000) -> ResultList[TopicMessage]:
        """Return messages that are in the topic now.

            for message in await client.topic("/orders").read("earliest", limit=10):
                print(message.offset, message.payload)

        Args:
            from_: Where to start: "earliest", "latest", an offset, a `timedelta` (how long ago)
                or a `datetime`. A time starts up to a second early. A future time is the same
                as "latest".
            limit: Number of messages to return at most.

        Returns:
            A list. If its `more` is True, read on from the offset after its last message.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        found = ResultList[TopicMessage](more=True)
        start, ago_ms = parse_start(from_)
        number, most = None, check_limit("limit", limit)
        if ago_ms is not None:
            number, start = await self._locate_time(ago_ms)
        if not most:
            return ResultList(more=bool((await self._fetch(start, 1)).records))
        while found.more and len(found) < most:
            fetched = await self._fetch(start, min(most - len(found), FETCH_RECORDS_MAX))
            if number not in (None, fetched.topic):
                break  # The topic was deleted meanwhile.
            check_start(start, fetched.end, self.path)
            number = fetched.topic
            found += messages(fetched)
            found.more = fetched.next < fetched.end
            start = fetched.next
        return found

    def subscribe(self, from_: From | None = None, *, group: str | None = None, commit: bool = True) -> Consumer[TopicMessage]:
        """Iterate over messages, including those that are published later.

            await client.topic("/orders").publish(b"new order")
            async with client.topic("/orders").subscribe(group="billing") as orders:
                async for order in orders:
                    print(order.payload)
                    break

        Iteration continues after lost connections and sessions. Asking for the next message
        marks the one before as processed. After a crash, messages that were not committed come
        again.

        Args:
            from_: Where to start, as for `read`. Default: "earliest" for a group, otherwise
                "latest". "latest" and an age count from when you enter the subscription's
                block, call `start()` or ask for the first message.
            group: Read as the one consumer of this group, waiting until it has no other.
                `from_` counts only if the group is new; the cluster stores its start before the
                first message is returned.
            commit: Commit processed messages from time to time. False: call `commit` yourself.

        Raises:
            Unavailable: By entering the block at "latest" or a time, if the cluster did not
                answer; try again.
            InvalidRequest: By entering or reading, if the offset is beyond the topic's end.
        """
        if from_ is None:
            from_ = "latest" if group is None else "earliest"
        own = AsyncDistributedTopic(self._client, self.path, self._owner)  # unlike this handle, it stays in this process
        consumer = Consumer(
            _TopicSource(own, None if group is None else text("group", group)), from_, commit=check_bool("commit", commit)
        )
        self._client.consumers.add(consumer)
        return consumer

    def __aiter__(self) -> Consumer[TopicMessage]:
        return self.subscribe()

    async def on_message(
        self, listener: Listener[TopicMessage], from_: From | None = None, *, group: str | None = None
    ) -> Callable[[], Coroutine[Any, Any, None]]:
        """Call `listener(message)` for messages, one after the other.

            async def bill(order):
                print(order.payload)

            stop = await client.topic("/orders").on_message(bill, group="billing")
            await stop()

        Returns when subscribed: from then on, ATOMIC publishes wait for the listener. It continues
        after an outage, and when a refused access token is accepted again.

        Args:
            listener: Function or coroutine function. A plain function runs on the client's
                callback thread. If it raises, the exception is logged. With a group, it gets
                the message again after a pause of up to 5 seconds, and later messages wait.
                Without one, it continues with the next message.
            from_: Where to start, as for `subscribe`.
            group: Read as the one consumer of this group, as for `subscribe`.

        Returns:
            A function that stops the calls. It lets a running call finish, for up to 2 seconds.
        """
        function("listener", listener)
        consumer = self.subscribe(from_, group=group)
        try:
            await consumer.start()
        except asyncio.CancelledError:
            consumer._start_closing()
            raise
        except BaseException:
            with contextlib.suppress(CoordError):  # if closing fails, the group is released when the session ends
                await consumer.aclose()
            raise
        consumer._has_plain_listener = not is_coroutine_function(listener)
        consumer._listening = asyncio.get_running_loop().create_task(self._run_listener(consumer, listener, group))
        consumer._unregister = self._client.registrations.add(f"on_message of {self.path}")
        consumer._listening.add_done_callback(consumer._on_listener_ended)
        return consumer.aclose

    async def _run_listener(self, consumer: Consumer[TopicMessage], listener: Listener[TopicMessage], group: str | None) -> None:
        blocks.leave_all()
        call = partial(call_listener, self._client.callbacks, listener)
        failed = None if group is None else FailedMessages(self.path, group)
        try:
            async for message in consumer:
                blocked = consumer._blocked_subscriptions
                if failed is None:
                    await call(message, blocked=blocked)
                elif not await call(message, blocked=blocked, on_error=partial(failed.add, message.offset)):
                    await consumer._repeat_after(message, failed.pause_s)
                    continue
                consumer.worked_off()
        except SessionClosed:
            return
        except CoordError as error:  # no caller waits for this task, so the error is handled here
            logger.error("a listener of topic %s is not called any more: %s; %s", self.path, error.message, ADVICE_AT_END)

    def _driver(self) -> Driver:
        """Return the client's driver (for the consumer)."""
        return self._client.driver()

    # --- consumer groups ---------------------------------------------------------------------------------------------------------

    async def commit(self, group: str, offset: IntLike | TopicMessage) -> int:
        """Record that a group has processed all messages before `offset`; return its offset.

        The offset only moves forward; use `seek` to go back.

        Args:
            group: Name of the consumer group.
            offset: The last message that was processed, or the offset of the *next* message.

        Raises:
            NotHolder: Another process is the group's consumer, or this client has lost the
                group and has not claimed it again.
            NotFound: There is no such topic, or it was deleted and created again since the
                message was read.
            InvalidRequest: The offset is behind the end of the topic.
        """
        consumers = self._consumer_group(group)
        if isinstance(offset, TopicMessage):
            return await consumers.commit(offset.offset + 1, topic=TopicNumber(offset.topic_number))
        return await consumers.commit(check_int("offset", offset))

    async def seek(self, group: str, to: From | TopicMessage) -> int:
        """Let a group continue from another place, forward or back; return the offset.

        If a subscription of this client is the group's consumer, it continues there.

        Args:
            group: Name of the consumer group.
            to: Where to continue, as for `read`, or the message that comes next.

        Raises:
            NotHolder: Another process is the group's consumer.
            NotFound: There is no such topic, or it was deleted and created again since the
                message was read.
            InvalidRequest: The offset is behind the end of the topic.
        """
        if isinstance(to, TopicMessage):
            return await self._consumer_group(group).seek(to.offset, TopicNumber(to.topic_number))
        consumers, (start, ago_ms) = self._consumer_group(group), parse_start(to, "to")
        if start >= 0 and ago_ms is None:
            return await consumers.seek(start)
        place = await self._locate(start, ago_ms)
        if not place.number:
            raise NotFound(f"there is no topic {self.path}", path=self.path)
        return await consumers.seek(place.offset, place.number)

    async def committed(self, group: str) -> int | None:
        """Return the offset of the next message for a group; None if it has committed nothing.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return await self._consumer_group(group).committed()

    @undone_by("_undo_claim")
    async def claim(self, group: str, *, takeover: bool = False, from_: From | None = None) -> Claim | None:
        """Become the one consumer of a group until this process ends or calls `release`.

        `subscribe(group=...)` does this by itself. While a group has a consumer, no other process
        can commit.

        Args:
            group: Name of the consumer group.
            takeover: Replace the current consumer, which cannot commit any more.
            from_: Where a new group starts, as for `read`. The cluster stores it, so that the
                next consumer continues there. None: commit the start yourself.

        Returns:
            The consumer's claim, with a `token` that rises with every new consumer, and the
            `committed` offset. None if another process is the consumer.

        Raises:
            NotFound: There is no such topic.
        """
        origin = None if from_ is None else await self._locate(*parse_start(from_), group)
        return await self._consumer_group(group).claim(takeover=check_bool("takeover", takeover), origin=origin)

    async def release(self, group: str) -> None:
        """Stop being the consumer of a group. Does nothing if this process is not."""
        await self._consumer_group(group).release()

    async def forget_group(self, group: str) -> None:
        """Delete a group and its offset.

        Raises:
            NotHolder: Another process is the group's consumer.
        """
        await self._consumer_group(group).forget()

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    async def _undo_claim(self, group: str) -> None:
        """Undo a claim. If this client was the group's consumer before, it still is."""
        await self._consumer_group(group).release(only_new=True)

    async def _replace_limits(self, change: TopicConfigure) -> None:
        """Make a change in machine version 6, which can only replace all limits. A lock keeps concurrent changes apart."""
        stem = self._full_path.encode()[: PATH_BYTES_MAX - len(_LIMITS_LOCK)].decode(errors="ignore").rstrip("/")
        path = stem.removeprefix(self._client.url.namespace) + _LIMITS_LOCK
        async with contextlib.AsyncExitStack() as stack:
            with contextlib.suppress(DiskFull):  # a full disk refuses locks, and a lower limit is what frees it
                await stack.enter_async_context(AsyncDistributedLock(self._client, path, self._owner, timeout=_LIMITS_WAIT_S))
            state: TopicState = await self._client.driver().ask(TopicInfo(self._full_path))
            await self._run_operation(TopicConfigure(self._full_path, change.applied_to(state.retention)))

    async def _fetch(self, start: int, records_max: int) -> TopicFetched:
        """Fetch records once, as `TopicFetch` describes."""
        fetched: TopicFetched = await self._client.driver().ask(TopicFetch(self._full_path, start, records_max))
        return fetched

    def _parse_fence(self, fence: tuple[ResourcePath, IntLike] | None) -> Fence | None:
        if fence is None:
            return None
        path, token = arguments.check_path_and_int("fence", fence)
        return Fence(self._client.full_path(path, "fence"), FencingToken(token))

    async def _locate(self, start: int, ago_ms: int | None, group: str | None = None) -> Position:
        """Return the position that an offset or an age stands for.  `group`: it ignores the start if it has a position."""
        if ago_ms is not None:
            return await self._locate_time(ago_ms)
        fetched = await self._fetch(start, 1)
        if start > fetched.end and group is not None:
            committed = await self.committed(group)
            if committed is not None:
                return Position(fetched.topic, committed)
        check_start(start, fetched.end, self.path)
        return Position(fetched.topic, fetched.next - len(fetched.records))

    async def _locate_time(self, ago_ms: int) -> Position:
        """Return the position of the first message that is at most `ago_ms` old at this call, by a binary search.

        A fetch by age would only find the message's block, and would count the age from the arrival of the request.
        """
        asked_ms = clock_ms()
        first = await self._fetch(EARLIEST, 1)
        from_ms = first.time_ms - (clock_ms() - asked_ms) - ago_ms - _TIME_MARGIN_MS
        low, high = first.earliest, first.end
        while low < high:
            middle = (low + high) // 2
            fetched = await self._fetch(middle, 1)
            if fetched.topic != first.topic:
                return Position(fetched.topic, 0)  # all messages of the next topic are newer than this call
            if fetched.records and fetched.records[0].time_ms < from_ms:
                low = fetched.next
            else:
                high = middle
        return Position(first.topic, low)

    def _consumer_group(self, name: str) -> ConsumerGroup:
        """Return the object that operates on a consumer group (for the consumer)."""
        return ConsumerGroup(self._client, self.path, text("group", name), self._owner)

    async def _run_operation(self, operation: Operation) -> Any:
        return await self._client.driver().run(operation, self._full_path)


class _TopicSource:
    """A topic as its consumer sees it."""

    kind = "topic"

    def __init__(self, topic: AsyncDistributedTopic, group: str | None) -> None:
        self._topic = topic
        self._group = group or ""
        # The topic of the last claim.  The client's own record of it may be gone, or come from another subscription.
        self._number = TopicNumber(0)
        # The token of that claim; 0 after its release.
        self._token = 0
        self.is_group = group is not None
        self.full_path = topic._full_path
        self.sharing = topic._consumer_group(self._group).sharing

    def driver(self) -> Driver:
        return self._topic._driver()

    async def locate(self, start: int, ago_ms: int | None) -> Position:
        return await self._topic._locate(start, ago_ms, self._group or None)

    async def claim(self, origin: Position) -> Position | None:
        group = self._topic._consumer_group(self._group)
        position = await group.stand_by(origin)
        if position is not None:
            self._number, self._token = position.number, group.token
        return position

    async def release(self) -> None:
        await self._topic.release(self._group)
        self._token = 0

    async def commit(self, offset: int, missed: int) -> None:
        await self._topic._consumer_group(self._group).commit(offset, topic=self._number, missed=missed, token=self._token)

    async def fetch(self, start: int) -> Fetched[TopicMessage]:
        fetched = await self._topic._fetch(start, _GROUP_FETCH_BATCH_SIZE if self.is_group else _FETCH_BATCH_SIZE)
        found = [(message.offset, message) for message in messages(fetched)]
        missed = max(0, fetched.earliest - start) if start >= 0 else 0
        return Fetched(fetched.topic, found, fetched.next, fetched.end, missed)

    def message(self, number: int, record: TopicRecord) -> TopicMessage:
        return message_of(number, record, datetime.now(UTC))

    def position(self, state: Answer) -> tuple[int, int]:
        assert isinstance(state, TopicState)
        return state.topic, state.end


def _parse_limits(
    max_bytes: IntLike | NotGiven, max_records: IntLike | NotGiven | None, max_age: Seconds | NotGiven | None
) -> dict[str, Any]:
    """Return the limits that are given, as fields of `Retention`."""
    limits: dict[str, Any] = {}
    if not isinstance(max_bytes, NotGiven):
        limits["bytes"] = check_int("max_bytes", max_bytes, 1, RETENTION_BYTES_MAX)
    if not isinstance(max_records, NotGiven):
        limits["records"] = None if max_records is None else check_int("max_records", max_records, 1, RETENTION_RECORDS_MAX)
    if not isinstance(max_age, NotGiven):
        limits["age_ms"] = arguments.age_ms(max_age)
    return limits
