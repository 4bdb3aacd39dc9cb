"""Checks streams: subscribers get every change of a resource once and in order, or its current state instead, and nothing else.

After each entry, the checker queries the resources' states on the first machine that applies it.  The records of that entry must
have exactly the difference between two states, and there must be records if there are subscribers.  Everything that clients get
must match these records and states.  Durations are compared as cluster times of their start.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

import msgspec

from coord_core.client.session.subscriptions import Delivery, StateDelivered, SubscriptionEnded
from coord_core.errors import SubscriptionLost
from coord_core.machine import Applied, Machine
from coord_core.machine.base.bounds import NUMBER_MAX
from coord_core.machine.base.streams import StreamName, StreamRecord
from coord_core.protocol.commands import CloseAttachment
from coord_core.protocol.elections import (
    LEAVING,
    Candidate,
    ElectionEnter,
    ElectionState,
    ElectionTransfer,
    Entered,
    LeaderElected,
)
from coord_core.protocol.groups import GroupJoin, GroupRemove, GroupUpdate
from coord_core.protocol.streams import Joined, Subscribe, Subscribed, Updated
from coord_core.protocol.unions import FREEING, Call, Change, Command, Record
from coord_core.types import AttachmentId, MemberId, SessionId, SubscriptionId
from tests.simulator.checkers.applied import ObservedMachine
from tests.simulator.checkers.states import EMPTY_STATES, State, after, query_state, since, visible_part
from tests.simulator.simulator import Violation

_revision = attrgetter("revision")
_decode_change = msgspec.msgpack.Decoder(Change).decode


@dataclass(slots=True, eq=False)
class Subscription:
    """One subscription, as the log has it."""

    id: SubscriptionId
    stream: StreamName
    session: SessionId
    attachment: AttachmentId
    #: The index of the entry that ended the subscription; 0: it has not ended.
    ended: int = 0


@dataclass(frozen=True, slots=True)
class Announcement:
    """A member that has joined a group or updated its metadata, and the subscribers that must process this."""

    revision: int
    wait_ms: int
    audience: tuple[SubscriptionId, ...]
    from_listener: bool


@dataclass(slots=True)
class ResourceHistory:
    """The real history of one resource."""

    #: The indexes of the entries that changed the resource, and its state after each.
    indexes: list[int] = field(default_factory=list)
    states: list[State] = field(default_factory=list)
    records: list[Record] = field(default_factory=list)
    #: The revision of the last record.
    last: int = 0
    #: A subscriber that is behind this revision cannot replay the changes, and gets the current state instead.
    floor: int = 0
    #: For an election: the highest epoch, and the epochs that an operator has ended.
    epoch: int = 0
    handed_on: set[int] = field(default_factory=set)
    waiting: tuple[Candidate, ...] = ()
    subscribed: dict[SubscriptionId, Subscription] = field(default_factory=dict)
    #: Subscriptions of ended sessions that are not removed yet.  They keep the stream, but get no records.
    leftover: set[SubscriptionId] = field(default_factory=set)

    def state_at(self, index: int) -> State | None:
        at = bisect_right(self.indexes, index)
        return self.states[at - 1] if at else None

    def next_after(self, revision: int) -> Record | None:
        at = bisect_right(self.records, revision, key=_revision)
        return self.records[at] if at < len(self.records) else None


@dataclass(slots=True, eq=False)
class Follower:
    """A subscription on the client's side."""

    who: str
    subscription: Subscription
    #: Whether the process still uses the subscription.
    stands: Callable[[], bool]
    #: The last revision that the client has received; 0: the client gets the current state first.
    cursor: int
    #: The last revision that the client has acknowledged.
    acknowledged_up_to: int = 0
    #: Whether the client gets only the changes that concern its own membership or candidacy.
    only_own: bool = False


class StreamChecks:
    """`names`: all streams to which clients subscribe.  `window`: maximum number of unacknowledged items of a client."""

    def __init__(self, names: Sequence[StreamName], window: int) -> None:
        self._window = window
        self.truths = {name: ResourceHistory() for name in names}
        self.subscriptions: dict[SubscriptionId, Subscription] = {}
        self.announcements: dict[int, Announcement] = {}
        #: Subscriptions to other streams, which other checkers check.
        self.others: set[int] = set()
        self.followers: list[Follower] = []
        #: The last acknowledged revision of each subscription.
        self.acknowledged_up_to: dict[SubscriptionId, int] = {}
        #: Number of items that clients have got, by kind: "record", "state" (the first one), "resync".
        self.handed: Counter[str] = Counter()
        # Maps the index of each log entry to the cluster time of that entry.
        self._times: dict[int, int] = {}

    # --- effects of entries -------------------------------------------------------------------------------------------------------

    def applied(self, machine: ObservedMachine, index: int, command: Command, applied: Applied) -> None:
        """The first node has applied an entry."""
        self._times[index] = machine.time_ms
        for number in applied.unsubscribed:
            self._on_subscription_ended(number, index, command, applied)
        throughout = {name for name, truth in self.truths.items() if truth.subscribed}
        self._check_none_outlives_session(machine, index, command, applied)
        if type(command) is Call and type(applied.result) in (Subscribed, Entered, Joined):
            self._on_subscribed(machine, index, command, applied)
        if type(command) is Call and type(applied.result) is Updated and applied.result.revision == index:
            assert isinstance(command.operation, GroupUpdate)
            self._record_group_change(index, command, applied.result, self.truths["group", command.operation.path])
        self._check_subscriptions_match(machine, index, applied)
        for name, truth in self.truths.items():
            self._check_stream(machine, name, truth, index, command, notified_before=name in throughout)

    def _check_subscriptions_match(self, machine: Machine, index: int, applied: Applied) -> None:
        alive = machine.streams.subscription
        wrong = [number for number in applied.unsubscribed if alive(number) is not None]
        for truth in self.truths.values():
            wrong += [number for number in truth.subscribed if alive(number) is None]
        if wrong:
            raise Violation(f"entry {index}: whether subscriptions {wrong} live is not clear")

    def _on_subscription_ended(self, number: SubscriptionId, index: int, command: Command, applied: Applied) -> None:
        if number in self.others:
            return
        subscription = self.subscriptions.get(number)
        if subscription is not None and number in self.truths[subscription.stream].leftover:
            self.truths[subscription.stream].leftover.remove(number)
            return
        if subscription is None or subscription.ended:
            raise Violation(f"entry {index} ends subscription {number}, which is none")
        own = type(command) is Call and command.attachment == subscription.attachment and type(command.operation) in FREEING
        own |= type(command) is Call and command.operation == GroupRemove(subscription.stream[1], MemberId(number))
        closed = type(command) is CloseAttachment and command.attachment == subscription.attachment
        if not own and not closed and subscription.session not in applied.closed:
            raise Violation(f"entry {index} ends subscription {number} without a cause: {command}")
        subscription.ended = index
        del self.truths[subscription.stream].subscribed[number]

    def _check_none_outlives_session(self, machine: ObservedMachine, index: int, command: Command, applied: Applied) -> None:
        """Check that subscriptions end with their session or process.  One entry removes a limited number; later ones remove the
        rest.
        """
        if not applied.closed and type(command) is not CloseAttachment:
            return
        closed = command.attachment if type(command) is CloseAttachment else 0
        for truth in self.truths.values():
            for subscription in list(truth.subscribed.values()):
                if subscription.session not in applied.closed and subscription.attachment != closed:
                    continue
                if not machine.is_ending(subscription.attachment):
                    raise Violation(f"subscription {subscription.id} outlives its session or process")
                subscription.ended = index
                truth.leftover.add(subscription.id)
                del truth.subscribed[subscription.id]

    def _on_subscribed(self, machine: Machine, index: int, command: Call, applied: Applied) -> None:
        result = applied.result
        name = _stream_of_request(command)
        match result:
            case Subscribed(subscription=number) | Entered(candidate=number) | Joined(member=number) if number == index:
                pass
            case _:
                return  # The request is a duplicate, and got its cached response.
        found = machine.streams.subscription(SubscriptionId(index))
        if name is None or found is None or found.stream.name != name or found.attachment.number != command.attachment:
            raise Violation(f"{command} was answered with {result}, and is not subscribed")
        if name not in self.truths:
            self.others.add(index)
            return
        truth = self.truths[name]
        if isinstance(result, Joined):
            self._record_group_change(index, command, result, truth)
        if isinstance(result, Entered):
            self._check_campaign_response(machine, name, index, result)
        subscription = Subscription(found.id, name, command.session, command.attachment)
        truth.subscribed[found.id] = self.subscriptions[found.id] = subscription

    @staticmethod
    def _check_campaign_response(machine: Machine, name: StreamName, index: int, result: Entered) -> None:
        """Check the answer to a new candidate.  It must include the effect of its own entry, because the candidate's stream starts
        later.
        """
        state, _ = query_state(machine, name)
        leader = state.leader if isinstance(state, ElectionState) else None
        epoch = leader.epoch if leader is not None and leader.candidate == index else 0
        if result.epoch != epoch:
            raise Violation(f"{name}: entry {index} lets candidate {index} lead under epoch {epoch}, and answers {result}")

    def _record_group_change(self, index: int, command: Call, result: Joined | Updated, truth: ResourceHistory) -> None:
        assert isinstance(command.operation, GroupJoin | GroupUpdate)
        wait_ms, but = command.operation.announce_ms, command.session if command.operation.from_listener else 0
        told = [number for number, found in truth.subscribed.items() if found.session != but]
        audience = tuple(told) if wait_ms else ()
        if (result.revision, result.wait_ms, result.audience) != (index, wait_ms, audience):
            raise Violation(f"entry {index} is to be announced to {audience} for {wait_ms} ms, and was answered with {result}")
        self.announcements[index] = Announcement(index, wait_ms, audience, command.operation.from_listener)

    # --- effects on a stream ------------------------------------------------------------------------------------------------------

    def _check_stream(
        self, machine: Machine, name: StreamName, truth: ResourceHistory, index: int, command: Command, *, notified_before: bool
    ) -> None:
        state, waiting = query_state(machine, name)
        before = truth.states[-1] if truth.states else EMPTY_STATES[name[0]]
        record = None
        if truth.subscribed or truth.leftover:
            record = self._record_of_entry(machine, name, truth, index)
        if record is not None:
            acknowledged_up_to = after(before, record.changes, machine.time_ms)
            if visible_part(acknowledged_up_to) != visible_part(state):
                raise Violation(f"entry {index}: {name} is told as {acknowledged_up_to}, and is {state}")
            truth.records.append(record)
        elif notified_before and truth.subscribed and visible_part(before) != visible_part(state):
            raise Violation(f"entry {index} makes {name} {state}, and nobody is told")
        if isinstance(state, ElectionState):
            assert isinstance(before, ElectionState)
            self._check_leader_change(name, truth, before.leader, state.leader, waiting, index, command)
        if state != before:
            truth.indexes.append(index)
            truth.states.append(state)

    @staticmethod
    def _record_of_entry(machine: Machine, name: StreamName, truth: ResourceHistory, index: int) -> Record | None:
        """Return the machine's record for this entry; None if there is none."""
        stream = machine.streams.by_name.get(name)
        if stream is None:
            raise Violation(f"entry {index} has lost the subscriptions to {name}")
        truth.floor = int(stream.floor)
        records = stream.left()
        if not records or records[-1].revision != index:
            return None
        record = _decode_record(records[-1])
        # A subscriber that has all records is at the revision of the last record, or at the revision at which it subscribed if that
        # is later.
        stands_at = max(truth.last, min((*truth.subscribed, *truth.leftover)))
        if not truth.last <= record.previous <= stands_at:
            raise Violation(
                f"{name}: record {index} comes after {record.previous}; the one before it is {truth.last}, "
                f"and a subscriber that has everything stands at {stands_at}"
            )
        truth.last = index
        return record

    @staticmethod
    def _check_leader_change(
        name: StreamName,
        truth: ResourceHistory,
        before: Candidate | None,
        leader: Candidate | None,
        waiting: tuple[Candidate, ...],
        index: int,
        command: Command,
    ) -> None:
        """Check that epochs rise, and that the first waiting candidate becomes the leader."""
        waited, truth.waiting = truth.waiting, waiting
        is_transfer = type(command) is Call and type(command.operation) is ElectionTransfer
        places = {candidate.candidate: place for place, candidate in enumerate(waited)}
        order = [places.get(candidate.candidate, len(places)) for candidate in waiting]
        if order != sorted(order) and not is_transfer:
            raise Violation(f"{name}: candidates do not wait in order of arrival: {[one.owner.label for one in waiting]}")
        if leader is None or (before is not None and leader.epoch == before.epoch):
            if leader is None and waiting:
                raise Violation(f"{name} is led by nobody, and {len(waiting)} would lead")
            return
        if leader.epoch != index or leader.epoch <= truth.epoch:
            raise Violation(f"{name}: epoch {leader.epoch} begins at {index} after epoch {truth.epoch}")
        truth.epoch = int(leader.epoch)
        if is_transfer:
            # With force, the leader itself has reported that it stopped.  Without force, the cluster has not waited for the leader.
            if not command.operation.force and before is not None:
                truth.handed_on.add(int(before.epoch))
            return
        ids = [candidate.candidate for candidate in waited]
        left = {candidate.candidate for candidate in waiting}
        longer = ids[: ids.index(leader.candidate)] if leader.candidate in ids else ids
        if left.intersection(longer):
            raise Violation(f"{name}: {leader.owner.label} was elected before {left.intersection(longer)}, who waited longer")

    # --- deliveries to clients ----------------------------------------------------------------------------------------------------

    def follows(
        self, who: str, number: SubscriptionId, after: int, stands: Callable[[], bool], *, only_own: bool = False
    ) -> Follower:
        """A client starts to use its subscription."""
        subscription = self.subscriptions.get(number)
        if subscription is None:
            raise Violation(f"{who} was told of subscription {number}, which the log does not have")
        follower = Follower(who, subscription, stands, after, only_own=only_own)
        if only_own:
            self.acknowledged_up_to[number] = NUMBER_MAX  # joins and updates do not wait for this subscriber's acknowledgement
        self.followers.append(follower)
        return follower

    def delivered(self, follower: Follower, delivery: Delivery) -> None:
        """A client has got an item."""
        if isinstance(delivery, Record):
            self._check_record(follower, delivery)
        elif isinstance(delivery, StateDelivered):
            self._check_state(follower, delivery)
        elif isinstance(delivery, SubscriptionEnded):
            subscription = follower.subscription
            # The client may have closed its session in the loop iteration that delivered the response.  The cluster may not know of
            # the close yet.
            by_client = delivery.error.message == "the session of this subscription has ended"
            if isinstance(delivery.error, SubscriptionLost) and not subscription.ended and not by_client:
                raise Violation(f"{follower.who} was told that subscription {subscription.id} is gone, and it is not")

    def _check_record(self, follower: Follower, record: Record) -> None:
        subscription, name = follower.subscription, follower.subscription.stream
        following = self.truths[name].next_after(follower.cursor) if follower.cursor else None
        if record != following:
            raise Violation(f"{follower.who} has read {name} up to {follower.cursor} and was handed {record}; next is {following}")
        if subscription.ended and record.revision >= subscription.ended:
            raise Violation(f"{follower.who} was handed {record} of subscription {subscription.id}, ended at {subscription.ended}")
        follower.cursor = int(record.revision)
        self.handed["record"] += 1

    def _check_state(self, follower: Follower, delivered: StateDelivered) -> None:
        name, revision = follower.subscription.stream, int(delivered.revision)
        truth = self.truths[name]
        if revision not in self._times or revision <= follower.cursor:
            raise Violation(f"{follower.who} has read {name} up to {follower.cursor} and was told the state at {revision}")
        if 0 < truth.floor <= follower.cursor and not follower.only_own:
            raise Violation(f"{follower.who} was told the state of {name}, though nothing after {follower.cursor} is forgotten")
        state, true = since(delivered.state, self._times[revision]), truth.state_at(revision) or EMPTY_STATES[name[0]]
        if state != true:
            raise Violation(f"{follower.who} was told at {revision} that {name} is {state}; it was {true}")
        self.handed["resync" if follower.cursor else "state"] += 1
        follower.cursor = revision

    def holds(self, follower: Follower, items: int) -> None:
        """A client has this number of unacknowledged items."""
        if items > self._window:
            raise Violation(f"{follower.who} was given {items} of {follower.subscription.stream} that it has not worked off")

    def on_acknowledged(self, follower: Follower, revision: int) -> None:
        """A client has acknowledged everything up to a revision."""
        follower.acknowledged_up_to = revision
        number = follower.subscription.id
        self.acknowledged_up_to[number] = max(revision, self.acknowledged_up_to.get(number, 0))

    def leads(self, path: str, epoch: int) -> bool:
        """Whether an epoch is still valid: no transfer has ended it at once, by an old version or at the leader's own request."""
        return epoch not in self.truths["election", path].handed_on

    # --- final checks -------------------------------------------------------------------------------------------------------------

    def behind(self) -> list[str]:
        """Return the subscribers that lack changes, or the end of their subscription."""
        found = []
        for follower in self.followers:
            subscription, stream = follower.subscription, follower.subscription.stream
            if not follower.stands():
                continue
            if subscription.ended:
                found.append(f"{follower.who} does not know that subscription {subscription.id} is gone")
            elif follower.cursor < (last := self._last_relevant_revision(follower)):
                found.append(f"{follower.who} has read {stream} up to {follower.cursor} of {last}")
        return found

    def _last_relevant_revision(self, follower: Follower) -> int:
        """Return the last revision that a subscriber must know."""
        subscription, truth = follower.subscription, self.truths[follower.subscription.stream]
        if not follower.only_own:
            return max(truth.last, subscription.id)
        last, is_leader = int(subscription.id), False
        for record in truth.records if subscription.stream[0] == "election" else ():
            led, is_leader = is_leader, _leads_after(record, subscription.id, is_leader=is_leader)
            if led or is_leader:
                last = max(last, record.revision)
        return last

    def forgotten(self) -> list[str]:
        """Return the subscriptions that no client uses."""
        followed = {follower.subscription.id for follower in self.followers if follower.stands()}
        living = [subscription for subscription in self.subscriptions.values() if not subscription.ended]
        return [f"nobody follows subscription {found.id} to {found.stream}" for found in living if found.id not in followed]


def _stream_of_request(command: Call) -> StreamName | None:
    match command.operation:
        case Subscribe(kind=kind, path=path):
            return kind, path
        case GroupJoin(path=path):
            return "group", path
        case ElectionEnter(path=path):
            return "election", path
        case _:
            return None


def _leads_after(record: Record, candidate: int, *, is_leader: bool) -> bool:
    """Return whether a candidate leads after a record.  `is_leader`: whether it did before."""
    for change in record.changes:
        leader = change.leader.candidate if isinstance(change, LeaderElected) else None
        is_leader = is_leader if leader == LEAVING else leader == candidate
    return is_leader


def _decode_record(record: StreamRecord) -> Record:
    return Record(record.revision, record.previous, tuple(map(_decode_change, record.changes)))
