"""Announcements: answers that wait until an audience has acknowledged a change.

The result of the announced entry names its audience.  It is kept like any other result, so a repeated request gets the same one.
Only the leader waits; the wait is not logged.  It ends when all subscribers of the audience have acknowledged the revision or have
left, or after a timeout.  The answer then lists those that have not acknowledged.  After a failover, the caller retries, the
subscribers report what they have acknowledged, and the new leader waits again.

Two calls must not wait for each other.  A listener that joins a group waits for all members that are about to join, and they wait
for the listener.  So a call from a listener does not wait for members whose own joins wait for its session.  They learn of it when
they have joined.

Other cycles pass through listeners and callbacks that make calls.  Such a call lists the subscriptions that it blocks
(`Submit.within`); a callback blocks the same ones as its caller.  A wait that would close a cycle skips that subscriber, and
reports it.

If n members join together, each waits for those before it, which makes n * n / 2 acknowledgements.  So a wait watches one
subscriber at a time: the last one that has not acknowledged, and then the one before.

Limits: with WAITS_MAX waits, a further one is answered at once, with its whole audience as unacknowledged.  A turn checks about
CHECKS_PER_TURN subscribers, and leaves the other waits to the next turn.
"""

import heapq
from collections import OrderedDict
from collections.abc import Sequence
from itertools import count, islice

import msgspec

from coord_core.machine import Machine
from coord_core.machine.base.streams import Stream, Subscription
from coord_core.protocol.base import Owner
from coord_core.protocol.messages import WITHIN_MAX, Reply, ServerMessage
from coord_core.protocol.streams import AnnouncedStruct, Joined, Unacknowledged
from coord_core.protocol.unions import Result
from coord_core.raft.constants import NO_INDEX
from coord_core.replica.pending_requests import Origin
from coord_core.types import LogIndex, SessionId, SubscriptionId

WAITS_MAX = 16_384
CHECKS_PER_TURN = 20_000

#: The heap is rebuilt only if it has more obsolete deadlines than this.
_STALE_DEADLINES_MAX = 1_024

#: A table is rebuilt only if it has more obsolete subscribers than this.
_STALE_SUBSCRIBERS_MAX = 64


class _Subscriber:
    """A subscriber, or a former one for which an announcement waits."""

    __slots__ = ("acknowledged", "owner", "subscription", "waits")

    def __init__(self) -> None:
        self.acknowledged: LogIndex = NO_INDEX
        #: The subscription in the state machine.  None until a response first waits for this subscriber, and after the subscription
        #: ends.
        self.subscription: Subscription | None = None
        #: The identity of the subscribing client.  Set when the subscription ends.
        self.owner: Owner | None = None
        #: The delayed responses that wait for this subscriber's acknowledgement.
        self.waits: dict[int, _AnnouncementWait] = {}

    def check_session(self) -> None:
        """Check whether the subscriber's session has ended: the machine may remove the subscriptions later."""
        if self.subscription is not None and not self.subscription.attachment.alive:
            self.leave()

    def leave(self) -> None:
        if self.subscription is not None:
            self.owner, self.subscription = self.subscription.attachment.owner, None


class _AnnouncementWait:
    __slots__ = (
        "at",
        "excused",
        "from_listener",
        "is_over",
        "known",
        "left",
        "missing",
        "origin",
        "own",
        "result",
        "session",
        "within",
    )

    def __init__(self, origin: Origin, session: SessionId, result: AnnouncedStruct, *, from_listener: bool) -> None:
        self.origin = origin
        #: The requesting client's session, and whether the request came from one of that client's listener callbacks.
        self.session = session
        self.from_listener = from_listener
        #: The subscriptions whose callbacks are blocked by this request, and so cannot acknowledge anything before it is answered.
        self.within: tuple[int, ...] = ()
        self.result = result
        #: The subscription that the requesting client gets with the response if it joins a group; otherwise None.
        self.own = SubscriptionId(result.member) if isinstance(result, Joined) else None
        #: The subscribers that must acknowledge the change, except those that had left before this wait started.
        self.known: dict[SubscriptionId, _Subscriber] = {}
        #: Subscribers whose acknowledgement is not awaited, because that would deadlock.
        self.excused: set[SubscriptionId] = set()
        #: Only the subscribers in `result.audience[:left]` may still have to acknowledge the change.  `at` is the last of these
        #: subscribers.
        self.left = len(result.audience)
        self.at: _Subscriber | None = None
        #: Subscribers that have not acknowledged, and for which the answer does not wait any more.
        self.missing: list[Unacknowledged] = []
        #: Whether the wait has timed out.
        self.is_over = False


class Announcements:
    """The waits of one leadership."""

    def __init__(self) -> None:
        self._waits: dict[int, _AnnouncementWait] = {}
        self._numbers = count(1)
        # Delayed responses that may have got all their acknowledgements, and must be checked.
        self._due: dict[int, _AnnouncementWait] = {}
        # Delayed responses to requests that clients made from listener callbacks.
        self._listening: dict[int, _AnnouncementWait] = {}
        # The subscriptions of joining group members whose own join responses are still delayed.
        self._own: set[SubscriptionId] = set()
        # A heap of (deadline, wait number).  Obsolete items are removed at their deadline, or when there are too many.
        self._deadlines: list[tuple[int, int]] = []
        # Subscribers whose acknowledgement is awaited, or was awaited recently.  The latter are kept because an acknowledgement may
        # arrive before a response starts to wait for it.
        self._subscribers: dict[SubscriptionId, _Subscriber] = {}
        # By stream: a table of all subscribers that the stream has had since that table was built, in ascending order.  All delayed
        # responses of a stream use the same table.
        self._of_stream: dict[Stream, dict[SubscriptionId, _Subscriber]] = {}
        self._replies: list[tuple[int, ServerMessage]] = []
        # Maps a request to the subscriptions whose callbacks are blocked until the request is answered.  When a remote call to a
        # group member is applied, the call's number replaces the request as the key.  Only the last WAITS_MAX items are kept.
        self._within: OrderedDict[Origin | int, tuple[int, ...]] = OrderedDict()
        # By subscription: the delayed responses for which the subscription's callback waits.
        self._blocking: dict[int, dict[int, _AnnouncementWait]] = {}

    @property
    def is_active(self) -> bool:
        """Whether there are waits, or answers to send."""
        return bool(self._waits or self._replies)

    @property
    def has_work(self) -> bool:
        """Whether `take_replies` would do something without a further event."""
        return bool(self._due)

    # --- events ------------------------------------------------------------------------------------------------------------------

    def requested(self, origin: Origin, within: Sequence[int]) -> None:
        """A request has arrived that blocks these subscriptions and calls of members."""
        blocked = {number: None for each in within[:WITHIN_MAX] for number in self._within.get(each, (each,))}
        self._within[origin] = tuple(blocked)[:WITHIN_MAX]
        if len(self._within) > WAITS_MAX:
            self._within.popitem(last=False)

    def called(self, origin: Origin, work: int) -> None:
        """A request waits for the result of a member's call."""
        if within := self._within.pop(origin, ()):
            self._within[work] = within

    def announce(
        self,
        origin: Origin,
        session: SessionId,
        result: AnnouncedStruct,
        machine: Machine,
        lease_ms: int,
        *,
        from_listener: bool = False,
    ) -> None:
        """Answer a call of `session` when the audience has acknowledged."""
        wait = _AnnouncementWait(origin, session, result, from_listener=from_listener)
        wait.known = self._stream_subscribers(result, machine)
        wait.is_over = len(self._waits) >= WAITS_MAX
        wait.within = self._within.pop(origin, ())
        self._avoid_deadlock(wait)
        key = next(self._numbers)
        for number in wait.within:
            self._blocking.setdefault(number, {})[key] = wait
        self._waits[key] = self._due[key] = wait
        if from_listener:
            self._listening[key] = wait
        heapq.heappush(self._deadlines, (lease_ms + result.wait_ms, key))
        if len(self._deadlines) > 2 * len(self._waits) + _STALE_DEADLINES_MAX:
            self._deadlines = [item for item in self._deadlines if item[1] in self._waits]
            heapq.heapify(self._deadlines)

    def _stream_subscribers(self, result: AnnouncedStruct, machine: Machine) -> dict[SubscriptionId, _Subscriber]:
        """Return all subscribers of the result's stream, and perhaps some former ones."""
        living = (machine.streams.subscription(number) for number in reversed(result.audience))
        stream = next((subscription.stream for subscription in living if subscription is not None), None)
        if stream is None:
            return {}
        known = self._of_stream.get(stream)
        if known is None or len(known) > 2 * len(stream.subscriptions) + _STALE_SUBSCRIBERS_MAX:
            self._prune_stream_tables()
            known = self._of_stream[stream] = {}
        last = next(reversed(known), 0)
        new = []
        for number in reversed(stream.subscriptions):
            if number <= last:
                break
            new.append(number)
        for number in reversed(new):
            subscriber = known[number] = self._subscribers.setdefault(number, _Subscriber())
            subscriber.subscription = stream.subscriptions[number]
        return known

    def _prune_stream_tables(self) -> None:
        """Check two tables for each new one, so that tables of ended streams do not accumulate."""
        for stream in list(islice(self._of_stream, 2)):
            known = self._of_stream.pop(stream)
            if not stream.ended_at:
                self._of_stream[stream] = known

    def _avoid_deadlock(self, wait: _AnnouncementWait) -> None:
        """Keep listeners from waiting for callers that wait for them: both would wait until the timeout."""
        if wait.own is not None:
            self._own.add(wait.own)
            # Check the existing waits for a deadlock too, because clients resend their requests to a new leader in any order.
            for key, other in self._listening.items():
                if wait.own < other.result.revision and _joiners_waiting_for(other, {wait.own}):
                    other.excused.add(wait.own)
                    self._due[key] = other
        if wait.within:
            wait.excused = self._own.intersection(wait.result.audience)
        elif wait.from_listener and self._own:
            wait.excused = _joiners_waiting_for(wait, self._own)

    def acknowledged(self, acknowledged: Sequence[tuple[SubscriptionId, LogIndex]]) -> None:
        """Subscribers have acknowledged up to these revisions."""
        moved: dict[SubscriptionId, _Subscriber] = {}
        for number, revision in acknowledged:
            subscriber = self._subscribers.get(number)
            if subscriber is None:
                subscriber = self._subscribers[number] = _Subscriber()
            if revision > subscriber.acknowledged:
                subscriber.acknowledged = revision
                moved[number] = subscriber
        for subscriber in moved.values():
            for key, wait in subscriber.waits.items():
                if wait.result.revision <= subscriber.acknowledged:
                    self._due[key] = wait

    def unsubscribed(self, subscriptions: Sequence[SubscriptionId]) -> None:
        """An entry has ended these subscriptions."""
        for number in subscriptions:
            subscriber = self._subscribers.pop(number, None)
            if subscriber is not None:
                subscriber.leave()
                self._due.update(subscriber.waits)

    def expire(self, lease_ms: int) -> None:
        """End the waits that have timed out."""
        while self._deadlines and self._deadlines[0][0] <= lease_ms:
            key = heapq.heappop(self._deadlines)[1]
            wait = self._waits.get(key)
            if wait is not None:
                wait.is_over = True
                self._due[key] = wait

    def drain(self) -> list[Origin]:
        """Return the callers to redirect to the next leader, in the order of their calls.  The object is useless afterwards."""
        return [wait.origin for wait in self._waits.values()]

    # --- answers -----------------------------------------------------------------------------------------------------------------

    def take_replies(self) -> list[tuple[int, ServerMessage]]:
        """Return the answers whose wait is over."""
        looks, seen = 0, []
        for key, wait in self._due.items():
            if looks >= CHECKS_PER_TURN:
                break
            looks += self._advance_wait(key, wait)
            seen.append(key)
        for key in seen:
            del self._due[key]
        replies, self._replies = self._replies, []
        return replies

    def _advance_wait(self, key: int, wait: _AnnouncementWait) -> int:
        """Find the next missing subscriber, or answer if there is none.  Return the number of subscribers that were checked."""
        if wait.at is not None:
            wait.at.waits.pop(key, None)
            wait.at = None
        audience, revision, before = wait.result.audience, wait.result.revision, wait.left
        while wait.left:
            number = audience[wait.left - 1]
            subscriber = wait.known.get(number)
            if subscriber is None:
                wait.missing.append(Unacknowledged(number, "gone"))
            elif subscriber.acknowledged < revision and number not in wait.excused:
                subscriber.check_session()
                if subscriber.subscription is None:
                    wait.missing.append(Unacknowledged(number, "gone", subscriber.owner))
                elif wait.is_over:
                    wait.missing.append(Unacknowledged(number, "deadline", subscriber.subscription.attachment.owner))
                elif wait.within and self._would_close_wait_cycle(wait, number):
                    wait.missing.append(Unacknowledged(number, "deadlock", subscriber.subscription.attachment.owner))
                else:
                    subscriber.waits[key], wait.at = wait, subscriber
                    return 1 + before - wait.left
            wait.left -= 1
        self._finish_wait(key, wait)
        return 1 + before

    def _would_close_wait_cycle(self, wait: _AnnouncementWait, first: int) -> bool:
        """Whether the subscription `first` is blocked by `wait`, directly or through other waits."""
        found, seen = [first], {first}
        for number in found:
            if number in wait.within:
                return True
            for other in self._blocking.get(number, {}).values():
                if other.at is not None and other.at.acknowledged < other.result.revision:
                    awaited = other.result.audience[other.left - 1]
                    if awaited not in seen:
                        seen.add(awaited)
                        found.append(awaited)
        return False

    def _finish_wait(self, key: int, wait: _AnnouncementWait) -> None:
        del self._waits[key]
        for number in wait.within:
            del self._blocking[number][key]
            if not self._blocking[number]:
                del self._blocking[number]
        self._listening.pop(key, None)
        if wait.own is not None:
            self._own.discard(wait.own)
        named = tuple(reversed(wait.missing))
        result: Result = msgspec.structs.replace(wait.result, audience=(), unacknowledged=named)  # type: ignore[assignment]
        self._replies.append((wait.origin.connection, Reply(wait.origin.seq, result)))


def _joiners_waiting_for(wait: _AnnouncementWait, joining: set[SubscriptionId]) -> set[SubscriptionId]:
    """Return the subscribers of the audience that are about to join and wait for the session of this call.

    A joining subscriber waits for all earlier ones.
    """
    first = next((number for number, one in wait.known.items() if _belongs_to_session(one, wait.session)), None)
    return set() if first is None else {number for number in wait.result.audience if number in joining and number > first}


def _belongs_to_session(subscriber: _Subscriber, session: SessionId) -> bool:
    return subscriber.subscription is not None and subscriber.subscription.attachment.session == session
