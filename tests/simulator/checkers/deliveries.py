"""Checks consumer groups: each message is processed at least once, in order, by one consumer at a time.

The log has the messages.  A group must get all of them, starting at an offset that depends on its start position:

- `earliest`, or if its consumer had subscribed before the topic was created: the first message.
- `latest`: at the latest, the first message after the end of the topic when `start` returned.
- An offset: that message.  A time: the first message that is not older, relative to the return of `start`.
- In any case: the first message that the group has processed.

If a topic is deleted and created again, it is a new topic with new groups.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from coord_core.machine import Applied
from coord_core.protocol.results import Done
from coord_core.protocol.topics import Published, TopicAppend, TopicDelete, TopicPublish
from coord_core.protocol.unions import Call, Command
from tests.simulator.simulator import Violation

#: The second topic is sometimes deleted.  The next message creates it again.
TOPICS = ("/consumed/kept", "/consumed/renewed")


@dataclass(slots=True)
class Topic:
    """The messages of one topic in the log."""

    number: int
    payloads: list[bytes] = field(default_factory=list)
    #: The cluster time of each message.
    times_ms: list[int] = field(default_factory=list)
    groups: dict[str, Group] = field(default_factory=dict)


@dataclass(slots=True)
class Group:
    """The progress of one group of one topic."""

    #: The group must process every message from this offset on; None: the group has not started.
    owed: int | None = None
    #: The offset after the last processed message.
    next: int = 0
    #: The subscription and session that got the last message.  `followed` has the earlier consumers, each with the time at which it
    #: was replaced.
    consumer: tuple[int, int] | None = None
    followed: dict[tuple[int, int], int] = field(default_factory=dict)
    #: The most recent events, for the failure message.
    history: list[str] = field(default_factory=list)

    def require_from(self, offset: int) -> None:
        if self.owed is None or offset < self.owed:
            self.owed = offset


@dataclass(slots=True)
class Subscription:
    """A process that consumes, or waits until it can."""

    number: int
    who: str
    path: str
    group: str
    #: "earliest", "latest", an offset, or a relative time as a negative number of milliseconds.
    start: str | int
    #: The last applied index when `start` returned; None: `start` has not returned.
    index: int | None = None
    #: When the process last requested a message, as a count of consumer events.
    asked: int = 0

    def is_older(self, topic: Topic) -> bool:
        """Whether the process had subscribed before the topic was created."""
        return self.index is not None and self.index < topic.number


class DeliveryChecks:
    def __init__(self) -> None:
        self._topics: dict[str, Topic] = {}
        self._places: dict[bytes, tuple[Topic, int]] = {}
        # A request that is sent again gets the same answer, but deletes nothing.
        self._deletions: set[tuple[int, int]] = set()
        self._index = 0
        self._time_ms = 0
        self._subscriptions = 0
        #: Number of consumer events so far.
        self._event_count = 0
        #: Number of events by kind, so that tests can check that a run covered them.
        self.seen: Counter[str] = Counter()

    # --- log entries --------------------------------------------------------------------------------------------------------------

    def applied(self, index: int, time_ms: int, command: Command, applied: Applied) -> None:
        """The first node has applied an entry."""
        self._index, self._time_ms = index, time_ms
        if type(command) is not Call:
            return
        match command.operation, applied.result:
            case TopicPublish(path=path, payload=payload), Published(revision=revision) if path in TOPICS and revision == index:
                self._record_published(path, [payload], applied.result)
            case TopicAppend(path=path, messages=messages), Published(revision=revision) if path in TOPICS and revision == index:
                self._record_published(path, [message.payload for message in messages], applied.result)
            case TopicDelete(path=path), Done() if (command.attachment, command.request) not in self._deletions:
                self._deletions.add((command.attachment, command.request))
                self.seen["deleted"] += self._topics.pop(path, None) is not None

    def _record_published(self, path: str, payloads: Sequence[bytes], where: Published) -> None:
        topic = self._topics.get(path)
        if topic is None:
            topic = self._topics[path] = Topic(where.topic)
        if (topic.number, len(topic.payloads)) != (where.topic, where.offset):
            raise Violation(f"{payloads} are at {where}, and not at {len(topic.payloads)} of {topic.number}")
        for payload in payloads:
            self._places[payload] = topic, len(topic.payloads)
            topic.payloads.append(payload)
            topic.times_ms.append(self._time_ms)

    # --- consumer events ----------------------------------------------------------------------------------------------------------

    def subscribes(self, who: str, path: str, group: str, start: str | int) -> Subscription:
        self._subscriptions += 1
        return Subscription(self._subscriptions, who, path, group, start)

    def started(self, subscription: Subscription, *, is_consumer: bool) -> None:
        """`start` has returned."""
        subscription.index = self._index
        subscription.asked = self._next_event_number()
        topic = self._topics.get(subscription.path)
        if topic is None or not is_consumer:
            return
        start, end = subscription.start, len(topic.payloads)
        if start == "latest":
            first = end
        elif isinstance(start, str):
            first = 0
        elif start >= 0:
            first = start
        else:
            first = next((offset for offset, time_ms in enumerate(topic.times_ms) if time_ms > self._time_ms + start), end)
        group = topic.groups.setdefault(subscription.group, Group())
        _add_to_history(group, f"{subscription.who} begins at {start}, {end} are there")
        if group.owed is None:
            group.require_from(first)

    def handed(self, subscription: Subscription, session: int, payload: bytes, offset: int) -> None:
        """A consumer got a message."""
        topic, place = self._places.get(payload, (None, 0))
        if topic is None or place != offset:
            raise Violation(f"{subscription.who} got {payload!r} as {offset}, which is not there")
        group = topic.groups.setdefault(subscription.group, Group())
        _add_to_history(group, f"{subscription.who} got {offset} in session {session}")
        me = subscription.number, session
        if me in group.followed:
            # This consumer was replaced.  It may have requested the message before its successor started, and then been paused.  It
            # must get no further message.
            if subscription.asked > group.followed[me]:
                raise Violation(f"{subscription} asked for {offset} after its successor had got one:{_format_history(group)}")
            return
        if group.consumer is not None and group.consumer != me:
            self.seen["taken over"] += 1
            group.followed[group.consumer] = self._next_event_number()
        group.consumer = me

    def processed(self, subscription: Subscription, payload: bytes) -> None:
        """A consumer has processed a message."""
        topic, offset = self._places[payload]
        group = topic.groups[subscription.group]
        _add_to_history(group, f"{subscription.who} processed {offset}")
        if group.owed is None or not group.next:
            everything = subscription.start == "earliest" or subscription.is_older(topic)
            group.require_from(0 if everything else offset)
        self.seen["processed" if offset >= group.next else "repeated"] += 1
        missing = max(group.next, group.owed or 0)
        if offset > missing:
            raise Violation(f"{subscription} processed {offset} of topic {topic.number} before {missing}:{_format_history(group)}")
        group.next = max(group.next, offset + 1)
        subscription.asked = self._next_event_number()

    def _next_event_number(self) -> int:
        self._event_count += 1
        return self._event_count

    # --- final checks -------------------------------------------------------------------------------------------------------------

    def missing(self) -> dict[tuple[str, str], str]:
        """Return the groups with unprocessed messages, by path and name, with a description of what is missing."""
        found = {}
        for path, topic in self._topics.items():
            for name, group in topic.groups.items():
                end = len(topic.payloads)
                if group.owed is not None and max(group.owed, group.next) < end:
                    found[path, name] = f"{name} has processed {path} up to {group.next}, not {end}:{_format_history(group)}"
        return found


def _add_to_history(group: Group, what: str) -> None:
    group.history.append(what)
    del group.history[:-12]


def _format_history(group: Group) -> str:
    return "".join(f"\n  {line}" for line in group.history)
