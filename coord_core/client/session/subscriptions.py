"""Tracks the subscriptions of a session: the position of each, and the messages to send to the cluster about it.

Every record is delivered once and in order, whatever connections break. After a gap, the client asks for the missing records. A
record is acknowledged when the application has processed it. Subscriptions end with the session. Pure.
"""

from dataclasses import dataclass

from coord_core.errors import LostError, SubscriptionLost
from coord_core.protocol.messages import Acknowledge, ClientMessage, Follow, NotSubscribed, Records, Resync
from coord_core.protocol.unions import Answer, Record
from coord_core.types import AttachmentId, LogIndex, SubscriptionId


@dataclass(frozen=True, slots=True)
class StateDelivered:
    """The current state as of `revision`, instead of the changes up to it."""

    revision: LogIndex
    state: Answer


@dataclass(frozen=True, slots=True)
class SubscriptionEnded:
    """There will be no more changes: the subscription or its session has ended."""

    error: LostError


Delivery = Record | StateDelivered | SubscriptionEnded


class _SubscriptionState:
    __slots__ = ("acknowledged", "cursor", "is_known", "only_own", "reported")

    def __init__(self, after: LogIndex, *, only_own: bool) -> None:
        self.only_own = only_own
        #: The last revision delivered; 0: the current state comes first.
        self.cursor = after
        #: The last revision that the application has processed, and the last one acknowledged on the current connection.
        self.acknowledged = self.reported = after
        #: Whether the connected node knows that it must send this subscription's records.
        self.is_known = False


class Subscriptions:
    """All subscriptions of one session."""

    def __init__(self) -> None:
        #: The active subscriptions.
        self.followed: dict[SubscriptionId, _SubscriptionState] = {}
        #: The subscriptions for which a message must be sent, the oldest first.
        self.due: dict[SubscriptionId, _SubscriptionState] = {}
        #: Changes and states for the driver to deliver, in order.
        self.deliveries: list[tuple[SubscriptionId, Delivery]] = []

    def add(self, subscription: SubscriptionId, after: LogIndex, *, only_own: bool = False) -> None:
        """Follow the records after a revision. 0: start with the current state. `only_own`: see `Follow`."""
        self.followed[subscription] = self.due[subscription] = _SubscriptionState(after, only_own=only_own)

    def remove(self, subscription: SubscriptionId) -> None:
        self.followed.pop(subscription, None)
        self.due.pop(subscription, None)

    def acknowledge(self, subscription: SubscriptionId, revision: LogIndex) -> None:
        """The application has processed everything up to a revision that was delivered."""
        followed = self.followed.get(subscription)
        if followed is not None and followed.acknowledged < revision <= followed.cursor:
            followed.acknowledged = revision
            self.due[subscription] = followed

    def received(self, message: Records | Resync | NotSubscribed) -> None:
        followed = self.followed.get(message.subscription)
        if followed is None or not followed.is_known:
            return  # Ignore the message: the subscription has ended locally, or the records were requested again.
        if isinstance(message, NotSubscribed):
            self.remove(message.subscription)
            error = SubscriptionLost("the cluster has ended the subscription: subscribe again")
            self.deliveries.append((message.subscription, SubscriptionEnded(error)))
        elif isinstance(message, Resync):
            followed.cursor = message.revision
            self.deliveries.append((message.subscription, StateDelivered(message.revision, message.state)))
        else:
            self._deliver_records(message, followed)

    def _deliver_records(self, message: Records, followed: _SubscriptionState) -> None:
        for record in message.records:
            if record.revision <= followed.cursor:
                continue
            if record.previous > followed.cursor:
                followed.is_known = False
                self.due[message.subscription] = followed
                return
            followed.cursor = record.revision
            self.deliveries.append((message.subscription, record))

    def messages(self, attachment: AttachmentId) -> list[ClientMessage]:
        """Return the messages to send on the current connection."""
        messages: list[ClientMessage] = []
        for subscription, followed in self.due.items():
            if not followed.is_known:
                followed.is_known = True
                messages.append(Follow(attachment, subscription, followed.cursor, followed.acknowledged, followed.only_own))
            elif followed.reported < followed.acknowledged:
                messages.append(Acknowledge(subscription, followed.acknowledged))
            followed.reported = followed.acknowledged
        self.due.clear()
        return messages

    def connection_lost(self) -> None:
        """Send all subscriptions again on the next connection."""
        for followed in self.followed.values():
            followed.is_known = False
        self.due = dict(self.followed)

    def session_lost(self, error: LostError) -> None:
        for subscription in self.followed:
            self.deliveries.append((subscription, SubscriptionEnded(error)))
        self.followed.clear()
        self.due.clear()
