"""Reading a topic or a parking lot without end: `Consumer`. `blocking.subscription` has the blocking form.

The consumer fetches messages until it has reached the end, then it subscribes. From then on the cluster notifies it of every
message. Notifications contain short messages; the consumer fetches the others, and those that it missed.

Messages that were returned and not committed are returned again, to the group's consumer at that time. None is left out, except
those that the topic's retention has removed. The consumer waits while there is no leader or no session; errors that need the
caller's attention are raised. A listener has no caller, so its consumer logs these errors and retries.

`wait_message` sends its requests in a task, a *step*, which continues after the timeout. If the timeout cancelled them, a caller
whose timeout is shorter than a round trip would never get a message. A step never takes a message from the buffer, so none is lost.
It never waits for a publisher either, so a consumer that its user has dropped is still collected.
"""

import asyncio
import contextlib
import logging
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast

from coord_core.client.arguments import Seconds, timeout_seconds
from coord_core.client.resources.consumer_group import Position, Sharing
from coord_core.client.resources.feed import Feed, Item, subscribe
from coord_core.client.resources.listeners import is_inside
from coord_core.client.resources.missed import MissedMessages
from coord_core.client.resources.retries import Retries
from coord_core.client.resources.topic_data import From, parse_start, time_of
from coord_core.client.runtime.nested_calls import Blocked
from coord_core.client.session.subscriptions import StateDelivered
from coord_core.client.tricks.with_statement import INTERRUPTIONS
from coord_core.errors import (
    CoordError,
    LimitExceeded,
    LostError,
    NotFound,
    NotHolder,
    OutcomeUnknown,
    RetryableError,
    SessionClosed,
    SessionExpired,
)
from coord_core.protocol.topics import LATEST, MessagePublished, TopicDeleted, TopicRecord
from coord_core.protocol.unions import Answer, Record
from coord_core.types import AttachmentId

if TYPE_CHECKING:
    from coord_core.client.runtime.driver import Driver

logger = logging.getLogger("coord.client")

#: The first and the longest poll interval while there are too many subscribers.
POLL_S_MIN, POLL_S_MAX = 0.02, 0.5
#: Retry delay after an error.
RETRY_DELAY_S = 0.5
#: Yield to the event loop at least this often, or after each message.
YIELD_INTERVAL_S = 0.05

#: How often a group's consumer commits while it still has fetched messages.
COMMIT_INTERVAL_S = 1.0

#: How long a cancelled `async with` waits for the commit, which then continues in the background. It usually takes milliseconds.
INTERRUPTED_CLOSE_TIMEOUT_S = 0.5

#: How long closing waits for a listener to finish its message.
LISTENER_TIMEOUT_S = 2.0


class Fetched[M](NamedTuple):
    """The result of one fetch."""

    #: The id of the topic or queue of parked messages; 0: it does not exist.
    number: int
    #: The messages with their offsets, which rise and may have gaps.
    messages: list[tuple[int, M]]
    #: The offset at which the next fetch starts.
    next: int
    end: int
    #: How many messages the topic's retention has deleted between the requested offset and the first message.
    missed: int = 0


class _Batch(NamedTuple):
    """The messages that a consumer has returned since the group's committed offset."""

    #: As in `Fetched`.
    number: int
    offsets: range


class Source[M](Protocol):
    """The source of a consumer: a topic, with or without a group; or a parking lot, which has one group."""

    #: The resource kind to subscribe to.
    kind: str
    full_path: str
    is_group: bool
    #: The state that this client's consumers of the group share.
    sharing: Sharing

    def driver(self) -> Driver: ...

    async def locate(self, start: int, ago_ms: int | None) -> Position:
        """Return the position that an offset or an age stands for now.  Raises `InvalidRequest` if there is none."""

    async def claim(self, origin: Position) -> Position | None:
        """Become the group's consumer; return its position, which the cluster has stored. None: another process is the consumer.

        `origin`: where the group starts if it is new. Raises `NotFound` if there is no topic yet.
        """

    async def release(self) -> None: ...

    async def commit(self, offset: int, missed: int) -> None:
        """`missed`: how many of the messages since the last commit were deleted before they were fetched."""

    async def fetch(self, start: int) -> Fetched[M]: ...

    def message(self, number: int, record: TopicRecord) -> M:
        """Return a message that was included in a notification."""

    def position(self, state: Answer) -> tuple[int, int]:
        """Return the number and the end offset of the topic or parking lot."""


class Consumer[M](AsyncIterator[M]):
    """The messages of a topic, or the work of a parking lot, one after the other.

        await client.topic("/orders").publish(b"new order")
        async with client.topic("/orders").subscribe("earliest") as orders:
            async for order in orders:
                print(order.payload)
                break

    Asking for the next message marks the one before as processed. It closes itself when
    nothing refers to it any more, as after a `break`. `async with` closes it at once. Made
    by `subscribe` and `consume`.

    Attributes:
        missed: How many messages the topic's retention deleted before this subscription got
            them. Each time, a warning is logged.
    """

    # The default for `__del__`, in case `__init__` raises.
    _closed = True

    def __init__(self, source: Source[M], from_: From, *, commit: bool) -> None:
        self._source = source
        self._from = from_
        # While `_ago_ms` is not None, the start is a time whose offset is not known yet: see `_locate_start`.
        self._start, self._ago_ms = parse_start(from_)
        self._is_from_latest = self._start == LATEST
        # Whether `from_` is an offset that was not compared with the topic's end yet.
        self._is_start_unchecked = self._start > 0
        self._is_group = source.is_group
        self._commits = commit and self._is_group
        self._buffer: deque[tuple[int, M]] = deque()
        #: The number of the topic that is being read; 0: the topic did not exist yet.
        self._number = 0
        self._is_consumer = not self._is_group
        #: The position at which a new consumer group starts reading. `from_` is converted to this position at the first request,
        #: and not later, because this consumer may wait for a long time while another process consumes the group.
        self._origin: Position | None = None
        # The id of this process within its session (attachment id), recorded when the process became the group's consumer.
        self._claimed_by: AttachmentId | None = None
        # Whether the last call of `commit` has failed, so that the caller may undo its batch: see `_rewind`.
        self._has_failed_commit = False
        # Whether this consumer has dropped its claim only to get the group's position again.  The cluster still has the claim.
        self._is_rewinding = False
        # Whether this consumer has logged that it waits for another one of its client.
        self._has_warned_of_rival = False
        # The group's position, as of this consumer's claim or last commit.
        self._committed_offset = 0
        # The offset after the last processed message, if it is not committed yet.
        self._processed_offset: int | None = None
        self.missed = 0
        self._missed_messages = MissedMessages()
        # When to commit next while fetched messages are left, by the loop's clock.
        self._commit_at_s = 0.0
        # This lock serializes the fetches of tasks and threads that share the subscription. Otherwise each would get all messages.
        self._fetching = asyncio.Lock()
        # The last step of `wait_message`, until a caller has got its outcome. The next holder of `_fetching` waits for it.
        self._step: asyncio.Task[Feed | None] | None = None
        # The message that was returned to the caller and is not processed yet.
        self._current_message: tuple[int, M] | None = None
        # The messages that were returned and not committed when the group was lost.  None: there are none, they were read again, or
        # `commit` has reported them.
        self._lost: _Batch | None = None
        self._pause_s = POLL_S_MIN
        #: The subscription to new messages. It is None until the end of the topic is reached, and again after the session is lost.
        self._feed: Feed | None = None
        #: The subscription that notifies this consumer when the group becomes free. It is None until this consumer finds that
        #: another process is consuming the group.
        self._vacancies: Feed | None = None
        # The topic's end offset, as notifications have reported it; None: unknown until the next fetch.
        self._end: int | None = None
        # Notifications, each with its end offset. One is acknowledged when all messages before that offset are processed.
        self._notifications: deque[tuple[int, Item]] = deque()
        # When this consumer last yielded to the event loop, by the loop's clock.
        self._turn_s = 0.0
        self._closed = False
        self._closing: asyncio.Future[None] | None = None
        #: The task that calls a listener for each message. None: the caller iterates.
        self._listening: asyncio.Task[None] | None = None
        self._listener_retries = Retries(f"this process cannot listen to topic {source.full_path}")
        #: Removes the listener from the client's registrations.
        self._unregister: Callable[[], None] = lambda: None
        #: Whether the listener is a plain function, which cannot be cancelled.
        self._has_plain_listener = False
        # This future is done when closing has stopped waiting for a listener that is a plain function, and continues in the
        # background.
        self._overdue: asyncio.Future[None] | None = None

    def __del__(self) -> None:
        """Let another process of the group take over from a consumer that its user has dropped.

        As with asynchronous generators, the event loop keeps the object until it is closed.
        """
        if not self._closed and self._must_release:
            with contextlib.suppress(CoordError):  # the client is closed, or belongs to the parent of this process
                self._source.driver().run_soon(self._start_closing)

    @property
    def _must_release(self) -> bool:
        return self._is_group and (self._is_consumer or self._is_rewinding)

    @property
    def _has_rival(self) -> bool:
        """Whether another consumer of this client has the group."""
        rival = self._source.sharing.consumer()
        if rival is None or rival is self:
            return False
        return rival._must_release and rival._claimed_by == self._source.driver().session.attachment_id

    def __aiter__(self) -> Consumer[M]:
        return self

    async def __anext__(self) -> M:
        await self._prepare_read()
        try:
            if self._is_commit_due():
                await self._commit_periodically()
            while not self._buffer and not self._closed:
                async with self._fetching:
                    await self._finish_step()
                    # another task may have filled the buffer while this one waited for the lock
                    if self._buffer or self._closed:
                        break
                    if self._ago_ms is not None and self._origin is None:
                        # The search for a time takes many requests, so it must outlast a read that is cancelled.
                        await self._run_step(self._fetch_or_wait(return_if_idle=True))
                    else:
                        await self._fetch_or_wait()
        except SessionClosed:
            raise StopAsyncIteration from None
        if self._closed:
            raise StopAsyncIteration
        return self._pop_message()

    async def wait_message(self, timeout: Seconds | None = None) -> M | None:
        """Return the next message, or None if none comes within `timeout`.

            await client.topic("/orders").publish(b"new order")
            async with client.topic("/orders").subscribe("earliest") as orders:
                if order := await orders.wait_message(timeout=5):
                    print(order.payload)

        It marks the message before as processed, as iteration does. After a timeout, the
        subscription stays open and loses no message. None does not mean that there are no
        messages: the cluster may be down, or the group may have another consumer.

        Args:
            timeout: Seconds to wait. None: no limit. 0: return only a message that has
                reached this process; others are fetched for a later call.

        Raises:
            SessionClosed: The subscription or its client is closed.
            CoordError: As iteration does, for example `WrongType` or `PermissionDenied`.
        """
        timeout_s = timeout_seconds(timeout)
        await self._prepare_read()
        try:
            async with asyncio.timeout(timeout_s), self._fetching:
                await self._fill_buffer_in_steps()
        except TimeoutError:
            self._check_consumer_role()
            self._take_arrived_notifications()
        if self._closed:
            raise SessionClosed(f"this subscription of {self._source.full_path} was closed: subscribe again, with an open client")
        if self._buffer:
            return self._pop_message()
        if self._feed is not None and not self._fetching.locked():
            # Nobody reads until the caller returns, so its own ATOMIC publishes must not wait for this subscription.
            self._feed.start_processing()
        return None

    async def _fill_buffer_in_steps(self) -> None:
        await self._finish_step()
        if self._is_commit_due():
            await self._run_step(self._commit_periodically())
        while not self._buffer and not self._closed:
            idle_feed = await self._run_step(self._fetch_or_wait(return_if_idle=True))
            if idle_feed is not None:
                await idle_feed.wait_ready()

    async def _run_step(self, requests: Coroutine[Any, Any, Feed | None]) -> Feed | None:
        self._step = asyncio.create_task(requests)
        self._step.add_done_callback(_retrieve_exception)
        return await self._finish_step()

    async def _finish_step(self) -> Feed | None:
        """Wait for the step, if there is one; return its result or raise its error.  It continues if the caller is cancelled."""
        step = self._step
        if step is None:
            return None
        if not step.done():
            await asyncio.wait([step])
        if self._step is step:
            self._step = None
        if step.cancelled() or self._closed:
            return None
        return step.result()

    def _cancel_step(self) -> None:
        if self._step is not None:
            self._step.cancel()

    async def _prepare_read(self) -> None:
        if not self._closed:
            self._source.driver().check_loop()
            if self._has_failed_commit:
                self._rewind()
        self.worked_off()
        if self._feed is not None:
            self._feed.end_processing()
        await self._yield_to_loop()
        self._check_consumer_role()

    def _rewind(self) -> None:
        """Continue at the group's position.  Only the cluster knows whether it has stored the failed commit, so claim again."""
        self._has_failed_commit = False
        self._is_rewinding = self._must_release
        self._lose_consumer_role()
        self._lost = None  # `commit` has raised for this batch already

    def _check_consumer_role(self) -> None:
        if self._is_consumer and not self.is_consumer_locally():
            self._lose_consumer_role()

    def _pop_message(self) -> M:
        self._current_message = self._buffer.popleft()
        if self._feed is not None and self._listening is None:
            self._feed.start_processing()
        return self._current_message[1]

    async def _yield_to_loop(self) -> None:
        """Yield to the event loop from time to time.

        Messages that are fetched already come without a wait. If the caller doesn't wait either, the client could send no
        keep-alives for a whole batch.
        """
        now_s = asyncio.get_running_loop().time()
        if now_s - self._turn_s > YIELD_INTERVAL_S:
            self._turn_s = now_s
            await asyncio.sleep(0)

    def worked_off(self) -> None:
        """Mark the last message as processed, without asking for the next one."""
        if self._current_message is not None:
            self._processed_offset, self._current_message = self._current_message[0] + 1, None
            if self._commits or self._has_read_lost_messages_again(self._processed_offset):
                self._lost = None
            if self._feed is not None:
                self._feed.end_processing()
            self._acknowledge_notifications()

    def _has_read_lost_messages_again(self, offset: int) -> bool:
        if self._lost is None or self._lost.number != self._number:
            return False
        return self._committed_offset <= self._lost.offsets.start and self._lost.offsets.stop <= offset

    @property
    def _blocked_subscriptions(self) -> Blocked:
        return () if self._feed is None else self._feed.blocked

    def _take_back(self, message: M) -> None:
        """Requeue a message that an interrupted caller did not receive, or that was not processed."""
        if self._current_message is not None and self._current_message[1] is message:
            self._buffer.appendleft(self._current_message)
            self._current_message = None

    async def _repeat_after(self, message: M, pause_s: float) -> None:
        """Requeue a message for which the listener has raised, and wait."""
        self._take_back(message)
        if self._closed:
            return
        await asyncio.sleep(pause_s)
        if self._buffer:
            # Let the next read commit the messages before it.  That also finds out whether this is still the group's consumer.
            self._processed_offset, self._commit_at_s = self._buffer[0][0], 0.0

    async def commit(self) -> None:
        """Mark the last message as processed, and commit it now instead of with the next ones.

        Works also with `commit=False`. Does nothing without a group. If the call fails or is
        interrupted, the next read starts at the group's position, and closing commits nothing.

        Raises:
            NotHolder, NotFound: Messages that were returned cannot be committed, because this
                process has lost the group, or the topic was deleted. Raised once, and not if
                they were read again. The call commits nothing. Iteration continues at the
                group's position when this one becomes the consumer again.
            OutcomeUnknown, SessionExpired: The commit may have been stored. Repeat it before the
                next read. For a topic, check `committed` before you undo any work.
            CoordError: As every call does.
        """
        try:
            await self._commit_without_rewind()
        except BaseException:
            self._note_failed_commit()
            raise
        self._has_failed_commit = False

    def _note_failed_commit(self) -> None:
        has_batch = self._processed_offset is not None or self._current_message is not None
        self._has_failed_commit = self._is_group and has_batch

    async def _commit_without_rewind(self) -> None:
        """`commit`, for a caller that undoes nothing if it fails.  Then a later commit covers the same messages."""
        self.worked_off()
        if self._lost is not None:
            error = self._error_for(self._lost)
            await self._give_up_batch()
            raise error
        try:
            await self._commit_offset(by_hand=self._is_group)
        except NotHolder, NotFound:
            self._lose_consumer_role()
            self._lost = None
            raise

    def _error_for(self, lost: _Batch) -> CoordError:
        path = self._source.full_path
        if lost.number != self._number:
            return NotFound(f"messages can no longer be committed: {path} was deleted after they were read")
        return NotHolder(f"messages can no longer be committed, and can come again: this process had lost its group of {path}")

    async def _give_up_batch(self) -> None:
        """Let the messages that were read after a loss come again, because the caller may roll back its whole batch."""
        if self._processed_offset is not None:
            self._lose_consumer_role()
            with contextlib.suppress(CoordError):  # the next read claims the group again, or the session ends
                async with self._source.sharing.turn:
                    await self._release_group()
        self._lost = None

    def is_consumer_locally(self) -> bool:
        """Return whether this subscription is the group's consumer, as far as it knows.

        Always true without a group.
        """
        if not self._is_group:
            return True
        driver = self._source.driver()
        return self._is_consumer and self._claimed_by == driver.session.attachment_id and driver.is_leased()

    async def start(self) -> None:
        """Subscribe now, instead of with the first message that you ask for.

        From then on ATOMIC publishes wait for this subscription, unless it has found that the group
        has another consumer.

        Raises:
            InvalidRequest: The start is an offset beyond the topic's end.
            CoordError: As every call does.
        """
        if self._step is not None:
            self._source.driver().check_loop()
            await self._finish_step()
        self._check_consumer_role()
        # A second claim would go back to the committed offset, and repeat messages.
        if not self.is_consumer_locally() and await self._is_group_acquisition_refused():
            return
        if self._feed is not None and self._feed.ended is None:
            self._source.driver().check_loop()
            return
        if not self._closed:
            self._unsubscribe()  # a feed may be left from a lost session
        if self._ago_ms is not None or self._is_start_unchecked:
            await self._move_to_start()
        if self._is_from_latest and not self._is_group and self._feed is None:
            self._feed = await self._subscribe(self._source.kind)  # unlike `_message_feed`, this raises `LimitExceeded`
            await self._receive_notification(self._feed)
        elif feed := await self._message_feed():
            await self._receive_notification(feed)

    async def aclose(self) -> None:
        """Stop reading, and commit what was processed.

        A message that is still being processed comes again, to the group's next consumer. Does
        nothing if it is closed already.
        """
        if not self._closed:
            try:
                self._source.driver().check_loop()
            except SessionClosed:
                pass
            except SessionExpired:  # the subscription has ended with its event loop
                return
        closing = self._start_closing()
        assert self._overdue is not None
        # every caller of this method waits for the final commit, not only the first caller
        await asyncio.wait([closing, self._overdue], return_when=asyncio.FIRST_COMPLETED)
        if closing.done():
            closing.result()

    def _start_closing(self) -> asyncio.Future[None]:
        self._closed = True
        self._unregister()
        self._cancel_step()
        if self._closing is None:
            self._overdue = asyncio.get_running_loop().create_future()
            self._closing = asyncio.ensure_future(self._close(self._overdue))
            self._closing.add_done_callback(_retrieve_exception)
        return self._closing

    async def _close(self, overdue: asyncio.Future[None]) -> None:
        if self._listening is not None and not is_inside():
            if self._current_message is not None:
                await self._let_listener_finish(self._listening, overdue)
            self._listening.cancel()
            await asyncio.wait([self._listening])
        for feed in (self._feed, self._vacancies):
            if feed is not None:
                feed.close()
        if self._must_release:
            async with self._source.sharing.turn:
                self._is_consumer = self._is_rewinding = False
                try:
                    await self._commit_offset()
                finally:
                    await self._release_group()

    def _on_listener_ended(self, listening: asyncio.Task[None]) -> None:
        if not listening.cancelled():  # the client warns of a listener that has ended with its event loop
            self._unregister()

    async def _let_listener_finish(self, listening: asyncio.Task[None], overdue: asyncio.Future[None]) -> None:
        """Wait for the running listener.  The group's next consumer would get the same message, so it must not start before."""
        driver, path = self._source.driver(), self._source.full_path
        if self._is_group:
            driver.work.add_until(self, path, cast(asyncio.Task[None], asyncio.current_task()))
        await asyncio.wait([listening], timeout=LISTENER_TIMEOUT_S)
        if self._is_group and self._has_plain_listener and not listening.done():
            ttl_s = driver.session.ttl_ms / 1000
            logger.warning("a listener of %s still runs: its consumer group is kept until it ends, for up to %g s", path, ttl_s)
            overdue.set_result(None)
            await asyncio.wait([listening], timeout=ttl_s)

    async def __aenter__(self) -> Consumer[M]:
        await self._fix_start()
        return self

    @property
    def _has_moving_start(self) -> bool:
        """Whether the first message depends on when reading starts."""
        return self._start == LATEST or self._ago_ms is not None

    @property
    def _has_open_start(self) -> bool:
        """Whether the cluster must be asked for the start."""
        if self._closed or self._origin is not None:
            return False
        return self._has_moving_start or self._is_start_unchecked

    async def _fix_start(self) -> None:
        """Convert "latest" or an age to an offset.  Do not subscribe, or an ATOMIC publish of the caller would wait for itself."""
        if not self._has_open_start:
            return
        try:
            await self._move_to_start()
        except SessionClosed:
            return
        except RetryableError:
            if self._has_moving_start:  # an offset misses no message, and the first read checks it
                raise

    async def _move_to_start(self) -> None:
        position = await self._locate_start()
        if not self._has_open_start:  # another task has started to read meanwhile
            return
        if self._is_group:
            self._origin = position
        elif self._has_moving_start:
            self._number, self._start, self._ago_ms = *position, None
        else:
            self._number = position.number  # keep the offset, so that deleted messages count as missed
        self._is_start_unchecked = False

    async def _locate_start(self) -> Position:
        if isinstance(self._from, timedelta):
            self._from = time_of(self._from)  # a retry must not start later
        return await self._source.locate(*parse_start(self._from))

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        left = INTERRUPTED_CLOSE_TIMEOUT_S if isinstance(error, INTERRUPTIONS) else None
        try:
            async with asyncio.timeout(left):
                await self.aclose()
        except (CoordError, TimeoutError) as failure:
            if error is None:
                raise
            logger.warning("messages of %s can come again: their commit was not confirmed: %s", self._source.full_path, failure)

    async def _fetch_or_wait(self, *, return_if_idle: bool = False) -> Feed | None:
        """Make progress towards the next message.  `return_if_idle`: return an idle feed instead of waiting for it."""
        feed = None
        try:
            feed = await self._send_requests()
            if feed is None:
                return None
            if return_if_idle and feed.is_idle:
                return feed
            if feed is self._vacancies:
                feed.acknowledge(await feed.get())
            else:
                await self._receive_notification(feed)
        except SessionClosed:
            # Another task's `commit` closes the feed if it finds the group lost.  That does not end the subscription.
            if self._closed or feed in (None, self._feed, self._vacancies):
                raise
        except RetryableError, OutcomeUnknown:
            await asyncio.sleep(RETRY_DELAY_S)
        except LostError, NotHolder, NotFound:
            self._source.driver().blocks.check()
            if self._source.driver().session.over is not None:
                raise
            self._lose_consumer_role()
        except CoordError as error:
            if self._listening is None:
                raise
            await self._listener_retries.pause(error)
        return None

    async def _send_requests(self) -> Feed | None:
        """Claim the group, commit or fetch.  If a notification is needed next, return its feed."""
        if not self._is_consumer:
            return await self._try_to_become_consumer()
        if self._ago_ms is not None or self._is_start_unchecked:
            await self._move_to_start()
            return None
        if self._needs_commit:
            # Do nothing after the commit: `wait_message` may have returned another message meanwhile.
            await self._commit_offset()
            return None
        if self._needs_fetch and await self._fetch_messages():
            return None
        return await self._message_feed()

    @property
    def _needs_commit(self) -> bool:
        return self._commits and self._processed_offset is not None and not self._has_failed_commit

    def _is_commit_due(self) -> bool:
        if self._closed or not self._buffer:
            return False
        return self._needs_commit and asyncio.get_running_loop().time() >= self._commit_at_s

    async def _commit_periodically(self) -> None:
        """Commit from time to time while fetched messages are left.

        So fewer messages are redelivered after a crash, and a consumer that was replaced, or whose topic was deleted, notices it
        soon.
        """
        self._commit_at_s = asyncio.get_running_loop().time() + COMMIT_INTERVAL_S
        try:
            await self._commit_offset()
        except RetryableError, OutcomeUnknown:
            # The next commit covers these messages too, unless the lease has ended meanwhile.
            self._check_consumer_role()
        except LostError, NotHolder, NotFound:
            self._source.driver().blocks.check()
            self._lose_consumer_role()
        except CoordError:
            # A listener finishes the fetched messages.  The commit before its next fetch logs the error, and is retried.
            if self._listening is None:
                raise

    def _lose_consumer_role(self) -> None:
        """Stop being the consumer: the group may have another one, which gets the uncommitted messages, or its topic is deleted."""
        if self._is_group:
            self._drop_claim()
            self._cancel_step()  # its fetch would fill the buffer again
        self._unsubscribe()

    def _drop_claim(self) -> None:
        """Forget all that was read as the group's consumer.  The next claim may find another position, or another topic."""
        returned = self._processed_offset
        if self._current_message is not None:
            returned = self._current_message[0] + 1
        if self._lost is None and returned is not None:
            self._lost = _Batch(self._number, range(self._committed_offset, returned))
        self._is_consumer = False
        self._current_message = self._processed_offset = None
        self._missed_messages.uncommitted = 0
        self._buffer.clear()

    async def _try_to_become_consumer(self) -> Feed | None:
        """Become the group's consumer, or return the feed that reports when that may be possible."""
        if await self._is_group_acquisition_refused():
            if self._has_rival:  # the cluster cannot tell the two apart, so poll; that sends no request
                await self._back_off()
                return None
            return await self._vacancy_feed()
        if not self._is_consumer:
            return await self._message_feed()  # wait for the topic's first message
        return None

    async def _vacancy_feed(self) -> Feed | None:
        """Return the feed that reports when the consumer may have left; None after a pause, if the caller must poll.

        Its first item comes at once, because the consumer may have left before the subscription.
        """
        if self._vacancies is None or self._vacancies.ended is not None:
            try:
                self._vacancies = await self._subscribe(f"{self._source.kind}-consumer")
            except LimitExceeded:
                await self._back_off()
                return None
        return self._vacancies

    async def _is_group_acquisition_refused(self) -> bool:
        """Claim the group; return whether it has another consumer.

        If there is no topic yet, there is no consumer either.
        """
        if self._origin is None:
            self._origin = await self._locate_start()
            self._is_start_unchecked = False
        async with self._source.sharing.turn:
            return await self._acquire_group(self._origin)

    async def _acquire_group(self, origin: Position) -> bool:
        if self._has_rival:
            self._warn_of_rival()
            self._unsubscribe()
            return True
        try:
            position = await self._source.claim(origin)
        except NotFound:
            self._start, self._ago_ms = 0, None
            return False
        self._is_rewinding = False
        if position is None:
            self._unsubscribe()
            return True
        # This consumer was closed while it acquired the consumer group. Release the group here, because no other task will.
        if self._closed:
            await self._release_group()
            return True
        if self._vacancies is not None:
            self._vacancies.close()
        self._source.sharing.consumer = weakref.ref(self)
        self._is_consumer, self._claimed_by = True, self._source.driver().session.attachment_id
        if position.number != self._number:
            self._missed_messages.forget_gaps()
        self._number, self._start, self._ago_ms = *position, None
        self._committed_offset = position.offset
        self._commit_at_s = asyncio.get_running_loop().time() + COMMIT_INTERVAL_S
        self._end = None
        return False

    def _warn_of_rival(self) -> None:
        if not self._has_warned_of_rival:
            self._has_warned_of_rival = True
            text = "a subscription of %s waits until another one of this client is closed, which is the consumer of its group"
            logger.warning(text, self._source.full_path)

    async def _release_group(self) -> None:
        if not self._has_rival:
            await self._source.release()

    async def _commit_offset(self, *, by_hand: bool = False) -> None:
        done = self._processed_offset
        if done is None or not (self._needs_commit or by_hand):
            return
        if self._has_rival:
            raise NotHolder(f"messages of {self._source.full_path} cannot be committed: another subscription has the group now")
        missed = self._missed_messages.split_at(done)
        await self._source.commit(done, missed.before)
        self._committed_offset = done
        self._missed_messages.uncommitted = missed.after
        if self._processed_offset == done:  # the caller may have processed more messages meanwhile
            self._processed_offset = None

    @property
    def _needs_fetch(self) -> bool:
        """Whether there may be messages that no notification has included."""
        return self._feed is None or self._end is None or self._start < self._end

    async def _fetch_messages(self) -> bool:
        """Fetch once; return whether there were any messages."""
        fetched = await self._source.fetch(self._start)
        if not self._is_consumer:  # another task's `commit` has found the group lost meanwhile
            return True
        if not fetched.number:
            return False
        if self._number and fetched.number != self._number:
            # The topic was deleted and created again: read it from the start.
            self._on_topic_deleted()
            self._number, self._end = fetched.number, None
            return True
        self._number = fetched.number
        if fetched.missed:
            self._record_missed(range(self._start, self._start + fetched.missed))
        self._start = fetched.next
        self._end = fetched.end if self._end is None else max(self._end, fetched.end)
        self._buffer += fetched.messages
        self._pause_s = POLL_S_MIN if self._buffer else self._pause_s
        return bool(self._buffer)

    def _record_missed(self, gap: range) -> None:
        count = self._missed_messages.add(gap)
        self.missed += count
        if count:
            logger.warning("%d messages of %s were deleted by its retention before they were read", count, self._source.full_path)

    # --- notifications -----------------------------------------------------------------------------------------------------------

    async def _message_feed(self) -> Feed | None:
        """Return the feed of new messages, which may have been read already; None after a pause, if the caller must poll."""
        if self._feed is None:
            try:
                self._feed = await self._subscribe(self._source.kind)
            except LimitExceeded:
                await self._back_off()
                return None
            self._end = None  # unknown until the feed's first item
        return self._feed

    async def _subscribe(self, kind: str) -> Feed:
        feed = await subscribe(self._source.driver(), kind, self._source.full_path)
        if self._closed:  # The consumer was closed meanwhile: end the subscription, or publishers would wait for it.
            feed.close()
        return feed

    async def _receive_notification(self, feed: Feed) -> None:
        """Process one notification. Raises `LostError` if there will be no more."""
        item = await feed.get()
        self._pause_s = POLL_S_MIN
        self._take(item)
        self._acknowledge_notifications()

    def _take_arrived_notifications(self) -> None:
        """Look for the next message in the notifications that have arrived, without waiting for a commit."""
        if self._feed is None or self._fetching.locked():
            return
        while not self._buffer:
            # In these states a step may be about to move the position, so only the step may take notifications.
            if self._needs_fetch or not self._is_consumer:
                return
            item = self._feed.get_nowait()
            if item is None:
                return
            self._take(item)
            self._acknowledge_notifications()

    def _take(self, item: Item) -> None:
        """Process a notification about the topic.  This is a separate method for tests."""
        # A topic's number is the revision that created it.  A fetch can find a new topic before the old one's notifications are
        # taken.  Applying these would start the new topic again.
        if item.revision < self._number:
            self._notifications.append((0, item))
        elif isinstance(item, StateDelivered):
            number, end = self._source.position(item.state)
            self._apply_state(number, end)
            self._notifications.append((end, item))
        else:
            self._apply_record(item)

    def _apply_state(self, number: int, end: int) -> None:
        if self._start == LATEST:
            self._start, self._number = end, number
        elif self._number and number != self._number:
            self._on_topic_deleted()
            self._number = number
        self._end = end if number == self._number else None

    def _apply_record(self, item: Record) -> None:
        end = 0
        for change in item.changes:
            if isinstance(change, TopicDeleted):
                self._on_topic_deleted()
            elif isinstance(change, MessagePublished):
                end = change.offset + 1
                self._end = end if self._end is None else max(self._end, end)
                # Notifications do not include the topic's id. If the topic is new, its id is not known yet, so its first message
                # must be fetched and cannot be taken from the notification.
                is_next = change.offset == self._start and self._ago_ms is None and self._number
                if change.record is not None and is_next and self._is_consumer:
                    self._buffer.append((change.offset, self._source.message(self._number, change.record)))
                    self._start = end
        self._notifications.append((end, item))

    def _on_topic_deleted(self) -> None:
        """Reset the position, because the topic was deleted: the next topic at this path is read from its start."""
        if self._is_group:  # The consumer group was deleted with the topic.
            self._drop_claim()
        self._start, self._ago_ms, self._number, self._end = 0, None, 0, 0
        self._notifications = deque((0, item) for _, item in self._notifications)
        self._missed_messages.forget_gaps()

    def _acknowledge_notifications(self) -> None:
        """Acknowledge notifications whose messages are all processed, so that publishers do not wait longer."""
        next_due = self._start if not self._buffer else self._buffer[0][0]
        if self._current_message is not None:
            next_due = self._current_message[0]
        while self._notifications and self._notifications[0][0] <= next_due and self._feed is not None:
            self._feed.acknowledge(self._notifications.popleft()[1])

    def _unsubscribe(self) -> None:
        """End the subscription, so that publishers do not wait for it."""
        if self._feed is not None:
            self._feed.close()
        self._feed = self._end = None
        self._notifications.clear()

    async def _back_off(self) -> None:
        await asyncio.sleep(self._pause_s)
        self._pause_s = min(2 * self._pause_s, POLL_S_MAX)


def _retrieve_exception(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging an exception for which no caller waits any more."""
    if not future.cancelled():
        future.exception()
