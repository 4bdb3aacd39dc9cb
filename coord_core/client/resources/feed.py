"""One subscription of one session: the resources read its items in order, one after the other.

The cluster limits how much is held here: it sends only a limited number of items that are not acknowledged.
"""

import asyncio
import weakref
from collections import deque
from collections.abc import Hashable

from coord_core.client.resources import retries
from coord_core.client.runtime.driver import Driver
from coord_core.client.runtime.nested_calls import Blocked, reader
from coord_core.client.session.subscriptions import Delivery, StateDelivered, SubscriptionEnded
from coord_core.errors import CoordError, LostError, NotHolder, OutcomeUnknown, PermissionDenied, SessionClosed, SessionExpired
from coord_core.protocol.elections import ElectionResign
from coord_core.protocol.groups import GroupLeave
from coord_core.protocol.streams import Subscribe, Subscribed, Unsubscribe
from coord_core.protocol.unions import Record
from coord_core.types import LogIndex, SessionId, SubscriptionId

type Item = Record | StateDelivered


class Feed:
    """One subscription.

    `subscribe` makes one. Members of groups and candidates make one for their own subscription, from the revision `after` on. If
    the feed owns the subscription, `close` ends it, and so does the garbage collector when nothing refers to the feed any more.
    """

    def __init__(self, driver: Driver, subscription: SubscriptionId, after: int = 0, *, owned: bool = False) -> None:
        self._driver = driver
        self.subscription = subscription
        #: The task or thread that is processing an item.
        self.reader: Hashable = None
        self._is_iterated = False
        self._inbox = _Inbox(driver, subscription, owned=owned)
        driver.follow(subscription, LogIndex(after), self._inbox.deliver, only_own=not owned)
        if owned:
            weakref.finalize(self, driver.run_soon, self._inbox.close).atexit = False

    @property
    def ended(self) -> CoordError | None:
        """Why there will be no more items. None: there may be some."""
        return self._inbox.ended

    @property
    def session_id(self) -> SessionId | None:
        """The session of the subscription.  None: it was lost before this feed was made."""
        return self._inbox.session_id

    @property
    def has_session(self) -> bool:
        """Whether the client still has the session of the subscription."""
        return _is_current(self._driver, self.session_id)

    def clean_up(self, operation: ElectionResign | GroupLeave) -> None:
        """After the feed has ended: remove its candidate or member, if the cluster may still have it."""
        _clean_up(self._driver, self.session_id, operation)

    async def get(self) -> Item:
        """Return the next item, when it comes. Raises `LostError` if there will be no more."""
        return await self._inbox.get()

    def get_nowait(self) -> Item | None:
        """Return the next item if it has arrived."""
        return self._inbox.get_nowait()

    @property
    def is_idle(self) -> bool:
        """Whether `get` would wait until the resource changes.  The first item, the state, comes without a change."""
        return self._inbox.is_idle

    async def wait_ready(self) -> None:
        """Wait until there is an item or the feed has ended.  Take no item."""
        await self._inbox.wait_ready()

    def acknowledge(self, item: Item) -> None:
        """Mark the item as processed: the cluster may send more, and operations that wait for it can complete."""
        self._driver.acknowledge(self.subscription, item.revision)

    @property
    def blocked(self) -> Blocked:
        """The subscription that a listener blocks while it processes an item."""
        return ((self._driver.session.cluster_id, self.subscription),)

    def start_processing(self) -> None:
        """Record that the current task or thread processes an item, so that its calls block the subscription from now on."""
        self.reader = reader()
        if not self._is_iterated:
            self._is_iterated = True
            self._driver.iterated.add(self)

    def end_processing(self) -> None:
        self.reader = None

    def close(self) -> None:
        """Stop reading, and end the subscription if it belongs to this feed."""
        self.end_processing()
        self._inbox.close()


class _Inbox:
    """The items of a subscription that were not read yet.

    The driver refers to this, and not to the `Feed`. So a feed that its user drops is collected, unless a task waits for its next
    item.
    """

    def __init__(self, driver: Driver, subscription: SubscriptionId, *, owned: bool) -> None:
        self._driver = driver
        self._subscription = subscription
        self.session_id = driver.session.session_id
        # Whether the subscription ends with the feed.
        self._owned = owned
        self._items: deque[Item] = deque()
        self._arrived = asyncio.Event()
        self._has_received = False
        self.ended: CoordError | None = None

    @property
    def _is_ready(self) -> bool:
        return bool(self._items) or self.ended is not None

    @property
    def is_idle(self) -> bool:
        return self._has_received and not self._is_ready

    async def wait_ready(self) -> None:
        while not self._is_ready:
            self._arrived.clear()
            await self._arrived.wait()

    def get_nowait(self) -> Item | None:
        return self._items.popleft() if self._items else None

    async def get(self) -> Item:
        while not self._items:
            if self.ended is not None:
                raise type(self.ended)(self.ended.message, **self.ended.details)
            await self.wait_ready()
        return self._items.popleft()

    def deliver(self, delivery: Delivery) -> None:
        if isinstance(delivery, SubscriptionEnded):
            self.ended = _as_loss(delivery.error)
            if self._owned:
                _clean_up(self._driver, self.session_id, Unsubscribe(self._subscription))
        else:
            self._items.append(delivery)
            self._has_received = True
        self._arrived.set()

    def close(self) -> None:
        self._driver.unfollow(self._subscription)
        if self._owned and self.ended is None and self._driver.session.session_id is not None:
            self._driver.submit_and_forget(Unsubscribe(self._subscription))
        self._owned = False
        if self.ended is None:
            self.ended = SessionClosed("this subscription was closed")
        self._arrived.set()


def _as_loss(error: LostError) -> LostError:
    """Return `SessionClosed` only if the program has closed the client, because readers then stop without a word.

    The cluster also answers it to the waiting calls of a session that an operator or its owner ends.
    """
    if isinstance(error, SessionClosed) and "session" in error.details:
        return SessionExpired(error.message, **error.details)
    return error


def _is_current(driver: Driver, session_id: SessionId | None) -> bool:
    return session_id is not None and session_id == driver.session.session_id


def _clean_up(driver: Driver, session_id: SessionId | None, operation: Unsubscribe | ElectionResign | GroupLeave) -> None:
    """Send an operation in the background, until the access token permits it or the session has ended.

    If an access token loses its rights, the leader stops sending changes.  But the subscriber, candidate or member stays in the
    cluster, and other clients would wait for it for as long as its session lives.
    """

    def repeat_if_denied(answer: asyncio.Future[object]) -> None:
        if isinstance(answer.exception(), PermissionDenied):
            driver.loop.call_later(retries.PAUSE_S_MAX, _clean_up, driver, session_id, operation)

    if _is_current(driver, session_id):
        _, answer = driver.submit(operation)
        answer.add_done_callback(repeat_if_denied)


async def subscribe(driver: Driver, kind: str, path: str) -> Feed:
    """Subscribe to the changes of a resource; the current state comes first.

    Raises as every call does: `Unavailable`, `OutcomeUnknown`, `SessionExpired`, `WrongType`, `LimitExceeded`.
    """
    try:
        result = await driver.run(Subscribe(kind, path), path)
    except SessionClosed as error:
        raise _as_loss(error) from None
    assert isinstance(result, Subscribed)
    return Feed(driver, result.subscription, owned=True)


async def end(driver: Driver, operation: ElectionResign | GroupLeave) -> None:
    """End a candidacy or a membership. Raises `OutcomeUnknown` if that is not confirmed in time."""
    try:
        await driver.call(operation)[1]
    except LostError, NotHolder:
        pass  # Ignore the error: the session of the candidate or member has ended, and the cluster removes them with it.
    except OutcomeUnknown as error:
        if "lost" not in error.details:
            raise
