"""The leader pushes changes from a revision on, within a window, to the connection that follows the subscription."""

from typing import Any

import pytest

from coord_core.machine import VERSION_MAX
from coord_core.protocol.commands import Attempt, CloseSession, OpenDetached
from coord_core.protocol.elections import ElectionEnter, ElectionResign, ElectionTransfer
from coord_core.protocol.groups import GroupJoin, GroupRemove
from coord_core.protocol.messages import Acknowledge, Follow, NotSubscribed, Records, Redirect, Reply, Resync
from coord_core.protocol.streams import Joined, Subscribe, Subscribed, Unsubscribe
from coord_core.protocol.unions import Call, Operation
from coord_core.protocol.values import ValueSet, ValueState
from coord_core.replica.config import PUSHED_RECORDS_MAX
from coord_core.replica.pending_requests import Origin
from coord_core.replica.push import announcements as announcements_module
from coord_core.replica.push import watches as watches_module
from coord_core.replica.push.announcements import Announcements
from coord_core.replica.push.notifications import Notifications
from coord_core.replica.push.watches import PushedBatch, PushedBatches
from coord_core.replica.work import Work
from coord_core.types import AttachmentId, LogIndex, RequestNumber, SessionId, SubscriptionId
from tests.machine.driver import Log
from tests.replica.harness import OWNER, Driver, call

WRITER, WATCHER = 1, 2


class Client:
    """One session on one connection of a leader."""

    def __init__(self, driver: Driver, node: int, connection: int, ttl_ms: int = 60_000) -> None:
        self.driver, self.node, self.connection = driver, node, connection
        self.session: SessionId = driver.open(node, ttl_ms=ttl_ms, connection=connection, seq=1)
        self.requests = 0

    def send(self, operation: Operation) -> int:
        """Submit; return the seq of the answer."""
        self.requests += 1
        return self.send_again(self.requests, operation)

    def send_again(self, request: int, operation: Operation) -> int:
        seq = 100 + request
        self.driver.submit(self.node, self.connection, seq, call(self.session, request, operation))
        self.driver.settle()
        return seq

    def do(self, operation: Operation) -> Any:
        return self.driver.result(self.connection, self.send(operation))

    def subscribe(self, kind: str, path: str) -> SubscriptionId:
        subscribed = self.do(Subscribe(kind, path))
        assert isinstance(subscribed, Subscribed)
        return subscribed.subscription

    def follow(self, subscription: int, after: int = 0, acknowledged: int | None = None, *, only_own: bool = False) -> None:
        """`acknowledged`: the last acknowledged revision; None means `after`."""
        processed = after if acknowledged is None else acknowledged
        message = Follow(
            AttachmentId(self.session), SubscriptionId(subscription), LogIndex(after), LogIndex(processed), only_own=only_own
        )
        self.driver.replicas[self.node].follow(self.connection, message)
        self.driver.settle(2)

    def acknowledge(self, subscription: int, revision: int) -> None:
        message = Acknowledge(SubscriptionId(subscription), LogIndex(revision))
        self.driver.replicas[self.node].acknowledge(self.connection, message)
        self.driver.settle(2)

    def pushed(self) -> list[Any]:
        """Return the messages that were pushed since the last call."""
        mine = [push for connection, push in self.driver.pushes if connection == self.connection]
        self.driver.pushes = [push for push in self.driver.pushes if push[0] != self.connection]
        return mine

    def revisions(self) -> list[int]:
        return [record.revision for push in self.pushed() if isinstance(push, Records) for record in push.records]


@pytest.fixture
def driver() -> Driver:
    driver = Driver(nodes=1, version=VERSION_MAX)
    driver.elect()
    driver.advance(100)  # let the leader raise the state machine version
    return driver


@pytest.fixture
def writer(driver: Driver) -> Client:
    return Client(driver, 1, WRITER)


@pytest.fixture
def watcher(driver: Driver) -> Client:
    return Client(driver, 1, WATCHER)


def test_subscriber_gets_the_current_state_first_and_then_changes(writer: Client, watcher: Client) -> None:
    """There is no gap between the two: every later change arrives as a record."""
    writer.do(ValueSet("/v", b"one"))
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription)
    (resync,) = watcher.pushed()
    assert isinstance(resync, Resync)
    assert isinstance(resync.state, ValueState)
    assert resync.state.value == b"one"
    written = writer.do(ValueSet("/v", b"two"))
    (records,) = watcher.pushed()
    assert [(record.revision, record.previous <= resync.revision) for record in records.records] == [(written.version, True)]


def test_subscriber_that_resumes_from_a_revision_gets_only_later_records(writer: Client, watcher: Client) -> None:
    """Each revision arrives once, in order: this is how a watcher resumes after a reconnect."""
    subscription = watcher.subscribe("value", "/v")
    versions = [writer.do(ValueSet("/v", bytes([number]))).version for number in range(5)]
    watcher.follow(subscription, after=versions[1])
    assert watcher.revisions() == versions[2:]


def test_nothing_is_pushed_before_a_follow_request(writer: Client, watcher: Client) -> None:
    """A subscription defines what to push, but only a Follow request defines the connection."""
    watcher.subscribe("value", "/v")
    writer.do(ValueSet("/v", b""))
    assert watcher.pushed() == []


def test_records_go_to_the_connection_with_the_latest_follow_request(driver: Driver, writer: Client, watcher: Client) -> None:
    """A client that has reconnected must not lose them to its old connection."""
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription)
    watcher.pushed()
    old, watcher.connection = watcher.connection, 77
    watcher.follow(subscription, after=subscription)
    written = writer.do(ValueSet("/v", b""))
    assert watcher.revisions() == [written.version]
    assert not [push for connection, push in driver.pushes if connection == old]


def test_late_follow_request_on_an_older_connection_is_ignored(driver: Driver, writer: Client, watcher: Client) -> None:
    """A client has one connection at a time.  A message in flight on the previous one must not divert the records."""
    subscription = watcher.subscribe("value", "/v")
    old, watcher.connection = watcher.connection, 77
    watcher.follow(subscription, after=subscription)
    watcher.connection = old
    watcher.follow(subscription, after=subscription)
    driver.replicas[1].connection_closed(old)
    watcher.connection = 77
    written = writer.do(ValueSet("/v", b""))
    assert watcher.revisions() == [written.version]


def test_process_that_takes_over_a_session_is_notified_despite_its_older_connection(driver: Driver) -> None:
    """The age of connections orders only those of one client, not those of two processes."""
    replica = driver.replicas[1]
    entered = {}
    for connection, actor in ((6, b"former"), (5, b"latter")):
        driver.submit(1, connection, 1, OpenDetached("job", Attempt(1), 60_000, OWNER, actor))
        driver.settle()
        opened = driver.result(connection, 1)
        request = RequestNumber(opened.request_last + 1)
        entering = ElectionEnter("/e", OWNER)
        driver.submit(1, connection, 2, Call(opened.session, opened.attachment, request, RequestNumber(0), (), entering))
        driver.settle()
        entered[connection] = driver.result(connection, 2)
        replica.follow(connection, Follow(opened.attachment, entered[connection].candidate, LogIndex(0), LogIndex(0)))
        driver.settle(2)
    assert entered[5] == entered[6], "the candidacy has passed on"
    assert [connection for connection, push in driver.pushes if isinstance(push, Resync)] == [6, 5]


def test_nothing_is_pushed_to_a_closed_connection(driver: Driver, writer: Client, watcher: Client) -> None:
    """The node also keeps no state for it."""
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription)
    driver.replicas[1].connection_closed(watcher.connection)
    watcher.pushed()
    writer.do(ValueSet("/v", b""))
    assert watcher.pushed() == []
    assert driver.replicas[1]._notifications.watches.is_empty


@pytest.mark.parametrize("pushed", [True, False])
def test_node_keeps_working_when_subscriber_connections_close(
    driver: Driver, writer: Client, watcher: Client, *, pushed: bool
) -> None:
    """This holds whatever was pushed to them, and when the subscriptions end later."""
    subscriptions = [watcher.subscribe("value", "/v"), watcher.subscribe("value", "/w")]
    for subscription in subscriptions:
        watcher.follow(subscription, after=subscription)
    if pushed:
        writer.do(ValueSet("/v", b""))
    driver.replicas[1].connection_closed(watcher.connection)
    watcher.connection = 78
    for subscription in subscriptions:
        watcher.follow(subscription, after=subscription)
        watcher.do(Unsubscribe(subscription))
    assert driver.replicas[1]._notifications.watches.is_empty
    assert driver.replicas[1]._notifications.watches._connection_bytes == {}


@pytest.mark.parametrize("what", ["unknown", "another's"])
def test_following_another_clients_subscription_is_refused(writer: Client, watcher: Client, what: str) -> None:
    """The client gets an error instead of silence."""
    subscription = writer.subscribe("value", "/v") if what == "another's" else 2
    watcher.follow(subscription)
    assert watcher.pushed() == [NotSubscribed(SubscriptionId(subscription))]


def test_stale_leader_does_not_report_that_a_subscription_has_ended(writer: Client, watcher: Client) -> None:
    """The subscription may belong to an entry of the next leader, of which this node does not know."""
    later = watcher.driver.replicas[watcher.node].status().applied_index + 1
    watcher.follow(later)
    assert watcher.pushed() == [Redirect(0, "")]


def test_slow_subscriber_gets_a_limited_number_of_records_until_it_acknowledges(writer: Client, watcher: Client) -> None:
    """It uses no memory on the node, however far behind it is."""
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription, after=subscription)
    size = watches_module.PUSHED_BYTES_MAX // 4
    versions = [writer.do(ValueSet("/v", bytes(size))).version for _ in range(10)]
    given = watcher.revisions()
    assert given == versions[: len(given)]
    assert 1 < len(given) < 6
    watcher.acknowledge(subscription, given[0])
    more = watcher.revisions()
    assert more == versions[len(given) : len(given) + len(more)]
    assert more
    while len(given) + len(more) < 10:
        watcher.acknowledge(subscription, more[-1])
        more += watcher.revisions()
    assert given + more == versions


def test_acknowledgement_needs_a_loop_iteration_only_if_something_waits_for_it(
    driver: Driver, writer: Client, watcher: Client
) -> None:
    """Every message causes an acknowledgement from each subscriber, and a turn costs as much as the message."""
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription, after=subscription)
    replica = driver.replicas[watcher.node]

    def acknowledge(revision: int) -> bool:
        return replica.acknowledge(watcher.connection, Acknowledge(subscription, LogIndex(revision)))

    assert not acknowledge(writer.do(ValueSet("/v", b"")).version)
    full = [writer.do(ValueSet("/v", bytes(watches_module.PUSHED_BYTES_MAX))).version for _ in range(2)]
    assert acknowledge(full[0]), "the second is held back until now"
    driver.settle(2)
    join(writer)
    assert joined(watcher, join(watcher)) is None, "it waits for the first member"
    assert acknowledge(full[1])


def test_reconnecting_does_not_reset_a_subscribers_limit_of_unacknowledged_records(writer: Client, watcher: Client) -> None:
    """The messages that a client has and has not processed are bounded, however often its connection breaks."""
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription, after=subscription)
    versions = [writer.do(ValueSet("/v", b"")).version for _ in range(4)]
    assert watcher.revisions() == versions
    watcher.connection = 77
    watcher.follow(subscription, after=versions[3], acknowledged=versions[0])
    later = writer.do(ValueSet("/v", b"")).version
    assert watcher.revisions() == []
    watcher.acknowledge(subscription, versions[2])
    assert watcher.revisions() == []
    watcher.acknowledge(subscription, versions[3])
    assert watcher.revisions() == [later]


def test_record_larger_than_the_flow_control_window_is_still_pushed(writer: Client, watcher: Client) -> None:
    """Such records are sent one at a time."""
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription, after=subscription)
    versions = [writer.do(ValueSet("/v", bytes(200_000))).version for _ in range(2)]
    assert watcher.revisions() == versions[:1]
    watcher.acknowledge(subscription, versions[0])
    assert watcher.revisions() == versions[1:]


def test_unacknowledged_bytes_are_bounded_on_a_connection_with_many_slow_subscribers(
    driver: Driver, writer: Client, watcher: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection's unread bytes are bounded, however many subscriptions it follows.  The rest arrives when it acknowledges."""
    monkeypatch.setattr(watches_module, "CONNECTION_BYTES_MAX", 10_000)
    subscriptions = [watcher.subscribe("value", f"/v{number}") for number in range(8)]
    for subscription in subscriptions:
        watcher.follow(subscription, after=subscription)
    for number in range(8):
        writer.do(ValueSet(f"/v{number}", bytes(4_000)))
    first = watcher.pushed()
    assert len(first) == 3
    got = list(first)
    while first:
        for push in first:
            watcher.acknowledge(push.subscription, push.records[-1].revision)
        first = watcher.pushed()
        got += first
    assert sorted(push.subscription for push in got) == sorted(subscriptions)


def test_removing_slow_subscribers_frees_the_connections_flow_control_window_for_the_others(
    writer: Client, watcher: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing else would wake the remaining follower: it has nothing to acknowledge, and its stream may stay idle forever."""
    monkeypatch.setattr(watches_module, "CONNECTION_BYTES_MAX", 4_000)
    slow, other = watcher.subscribe("value", "/slow"), watcher.subscribe("value", "/other")
    for subscription in (slow, other):
        watcher.follow(subscription, after=subscription)
    writer.do(ValueSet("/slow", bytes(4_000)))
    version = writer.do(ValueSet("/other", b"")).version
    assert [push.subscription for push in watcher.pushed()] == [slow]
    watcher.do(Unsubscribe(slow))
    assert watcher.revisions() == [version]


def test_initial_states_of_new_subscribers_are_pushed_over_several_loop_iterations(
    writer: Client, watcher: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failover all followers arrive at once.  They must not delay other work, and none may be skipped."""
    monkeypatch.setattr(watches_module, "FOLLOWERS_PER_TURN", 2)
    monkeypatch.setattr(watches_module, "STATES_PER_TURN", 1)
    subscriptions = [watcher.subscribe("value", f"/v{number}") for number in range(5)]
    replica = watcher.driver.replicas[watcher.node]
    for subscription in subscriptions:
        replica.follow(watcher.connection, Follow(AttachmentId(watcher.session), subscription, LogIndex(0), LogIndex(0)))
    assert [len(replica.turn(watcher.driver.now_ms).pushes) for _ in range(7)] == [1, 1, 1, 1, 1, 0, 0]


class CountingConnection(int):
    """A connection number that counts how often it is compared with another."""

    count = 0

    def __eq__(self, other: object) -> bool:
        CountingConnection.count += 1
        return int(self) == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = int.__hash__


def test_closing_a_connection_does_not_scan_the_other_connections() -> None:
    """A leader that is not ready may have thousands of Follow requests.  Closing each connection must take constant time."""
    watches = watches_module.Watches()
    for number in range(1, 1_001):
        watches.follow(CountingConnection(number), Follow(AttachmentId(number), SubscriptionId(number), LogIndex(0), LogIndex(0)))
    CountingConnection.count = 0
    for number in range(1, 1_001):
        watches.closed(CountingConnection(number))
    assert watches.is_empty
    assert CountingConnection.count <= 4_000


def test_all_changes_of_one_loop_iteration_reach_a_subscriber_in_one_message(
    driver: Driver, writer: Client, watcher: Client
) -> None:
    """If a hundred clients join a group together, each member gets one message, not a hundred."""
    subscription = watcher.subscribe("group", "/g")
    watcher.follow(subscription, after=subscription)
    for number in range(5):
        driver.submit(1, 50 + number, 1, call(writer.session, 1 + number, GroupJoin("/g", b"", OWNER, 0)))
    driver.settle()
    (records,) = watcher.pushed()
    assert len(records.records) == 5


def test_subscribers_at_the_same_revision_share_one_batch(writer: Client, watcher: Client) -> None:
    """A thousand subscribers of one value get the same batch."""
    subscription = watcher.subscribe("value", "/v")
    versions = [writer.do(ValueSet("/v", bytes([number]))).version for number in range(3)]
    portions = PushedBatches(watcher.driver.replicas[1].machine)
    portion = portions.read(("value", "/v"), LogIndex(subscription), 100, 10_000)
    assert isinstance(portion, PushedBatch)
    assert [revision for revision, _ in portion.sizes] == versions
    assert portions.read(("value", "/v"), LogIndex(subscription), 100, 10_000) is portion
    assert portions.count == 3


def test_loop_iteration_pushes_a_limited_number_of_records_and_defers_the_rest(
    writer: Client, watcher: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Followers at different positions each need their own batch, which takes time."""
    monkeypatch.setattr(watches_module, "RECORDS_PER_TURN", 4)
    subscriptions = [watcher.subscribe("value", "/v") for _ in range(3)]
    versions = [writer.do(ValueSet("/v", bytes([number]))).version for number in range(4)]
    replica = watcher.driver.replicas[1]
    for subscription, after in zip(subscriptions, versions, strict=False):
        replica.follow(watcher.connection, Follow(AttachmentId(watcher.session), subscription, after, after))
    assert [len(replica.turn(watcher.driver.now_ms).pushes) for _ in range(3)] == [2, 1, 0]


def test_messages_per_tick_are_bounded_and_waiting_changes_are_batched(
    driver: Driver, writer: Client, watcher: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large group that forms must not take all of the leader's time."""
    monkeypatch.setattr(watches_module, "MESSAGES_PER_TICK", 1)
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription, after=subscription)
    driver.advance(50)
    versions = [writer.do(ValueSet("/v", bytes([number]))).version for number in range(3)]
    assert watcher.revisions() == versions[:1]
    assert not driver.replicas[1].has_work(), "it waits for the tick, not for more turns"
    driver.advance(50)
    (records,) = watcher.pushed()
    assert [record.revision for record in records.records] == versions[1:]


def test_subscriber_behind_the_ring_buffer_gets_the_current_state(driver: Driver, writer: Client, watcher: Client) -> None:
    """It ends in the right state, and continues with records from there."""
    driver.replicas[1].machine.streams.ring_records_max = 3
    subscription = watcher.subscribe("value", "/v")
    for number in range(10):
        last = writer.do(ValueSet("/v", bytes([number]))).version
    watcher.follow(subscription, after=subscription)
    (resync,) = watcher.pushed()
    assert isinstance(resync, Resync)
    assert resync.state == ValueState(last, bytes([9]))
    watcher.acknowledge(subscription, resync.revision)
    written = writer.do(ValueSet("/v", b"")).version
    assert watcher.revisions() == [written]


def test_subscriber_on_a_node_that_does_not_lead_is_redirected_to_the_leader() -> None:
    """An idle watcher has no request whose response could redirect it."""
    driver = Driver(nodes=3)
    leader = driver.elect()
    other = next(node for node in driver.replicas if node != leader)
    message = Follow(AttachmentId(5), SubscriptionId(5), LogIndex(0), LogIndex(0))
    driver.replicas[other].follow(9, message)
    driver.turn(other)
    assert driver.pushes == [(9, Redirect(0, f"127.0.0.1:{7400 + leader}"))]
    assert not driver.replicas[other].has_work()


def test_subscribers_are_redirected_without_waiting_for_a_tick() -> None:
    """A leader that applies its own removal finds out after the turn has served its followers."""
    notifications = Notifications(PUSHED_RECORDS_MAX, work := Work())
    notifications.follow(9, Follow(AttachmentId(5), SubscriptionId(5), LogIndex(0), LogIndex(0)))
    assert work.take(Notifications)
    notifications.redirect_subscribers()
    assert work.take(Notifications)
    assert notifications.take_redirects("leader:7400") == [(9, Redirect(0, "leader:7400"))]


def test_subscribers_resume_from_their_revision_at_the_next_leader() -> None:
    """Each revision arrives once, whichever node leads."""
    driver = Driver(nodes=3)
    leader = driver.elect()
    writer, watcher = Client(driver, leader, WRITER), Client(driver, leader, WATCHER)
    subscription = watcher.subscribe("value", "/v")
    watcher.follow(subscription, after=subscription)
    first = writer.do(ValueSet("/v", b"one")).version
    assert watcher.revisions() == [first]
    driver.replicas[leader].transfer_leadership(next(node for node in driver.replicas if node != leader))  # type: ignore[arg-type]
    driver.settle(20)
    successor = driver.elect()
    assert successor != leader
    assert [type(push) for push in watcher.pushed()] == [Redirect], "to whom is not known yet"
    writer.node = watcher.node = successor
    second = writer.do(ValueSet("/v", b"two")).version
    watcher.follow(subscription, after=first)
    assert watcher.revisions() == [second]


def test_subscribers_over_the_limit_are_redirected(writer: Client, watcher: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """They retry, as if this node did not lead, so memory stays bounded."""
    monkeypatch.setattr(watches_module, "FOLLOWERS_MAX", 1)
    one, two = watcher.subscribe("value", "/v"), watcher.subscribe("value", "/w")
    watcher.follow(one)
    watcher.pushed()
    watcher.follow(two)
    assert watcher.pushed() == [Redirect(0, "127.0.0.1:7401")]


# --- announcements ---------------------------------------------------------------------------------------------------------------


def join(client: Client, wait_ms: int = 30_000) -> int:
    return client.send(GroupJoin("/g", b"", OWNER, wait_ms))


def joined(client: Client, seq: int) -> Joined | None:
    result = client.driver.answers.get((client.connection, seq))
    return None if result is None else result.result  # type: ignore[attr-defined]


def test_group_join_waits_until_earlier_members_have_acknowledged_it(writer: Client, watcher: Client) -> None:
    """Received is not enough: acknowledged means that their listeners have returned."""
    member = joined(watcher, join(watcher))
    assert member is not None
    watcher.follow(member.member, after=member.revision)
    seq = join(writer)
    (revision,) = watcher.revisions()
    assert joined(writer, seq) is None
    watcher.acknowledge(member.member, revision)
    result = joined(writer, seq)
    assert result is not None
    assert (result.revision, result.audience, result.unacknowledged) == (revision, (), ())


def test_group_join_times_out_and_lists_the_members_that_have_not_acknowledged(
    driver: Driver, writer: Client, watcher: Client
) -> None:
    """One stopped member must not keep others out, and operators need to know which one it was."""
    member = joined(watcher, join(watcher))
    assert member is not None
    watcher.follow(member.member, after=member.revision)
    seq = join(writer, wait_ms=5_000)
    driver.advance(4_900)
    assert joined(writer, seq) is None
    driver.advance(200)
    result = joined(writer, seq)
    assert result is not None
    (missing,) = result.unacknowledged
    assert (missing.subscription, missing.reason, missing.owner) == (SubscriptionId(member.member), "deadline", OWNER)


def test_group_join_returns_when_the_awaited_member_has_left(driver: Driver, writer: Client) -> None:
    """A dead session cannot acknowledge, so the member is reported as gone."""
    watcher = Client(driver, 1, WATCHER, ttl_ms=1_000)
    member = joined(watcher, join(watcher))
    assert member is not None
    seq = join(writer)
    assert joined(writer, seq) is None
    driver.advance(2_000)
    result = joined(writer, seq)
    assert result is not None
    (missing,) = result.unacknowledged
    assert (missing.subscription, missing.reason, missing.owner) == (SubscriptionId(member.member), "gone", OWNER)


def test_following_from_a_future_revision_does_not_count_as_acknowledging_a_group_join(writer: Client, watcher: Client) -> None:
    """No later change is skipped either."""
    own = joined(watcher, join(watcher))
    assert own is not None
    watcher.follow(own.member, after=1 << 50)
    seq = join(writer)
    assert joined(writer, seq) is None
    (revision,) = watcher.revisions()
    watcher.acknowledge(own.member, revision)
    assert joined(writer, seq) is not None


def test_subscriber_cannot_acknowledge_changes_that_were_not_pushed_to_it(writer: Client, watcher: Client) -> None:
    """A faulty client must not acknowledge changes that it has not received."""
    member = joined(watcher, join(watcher))
    assert member is not None
    seq = join(writer)
    watcher.acknowledge(member.member, 2**40)
    assert joined(writer, seq) is None
    watcher.follow(member.member, after=member.revision)
    watcher.acknowledge(member.member, 2**40)
    assert joined(writer, seq) is not None
    later = writer.send(GroupJoin("/g", b"", OWNER, 30_000, from_listener=True))
    assert joined(writer, later) is None, "it is told of this one only now"


@pytest.mark.parametrize("first", ["the listener's", "the other's"])
def test_group_join_from_a_listener_callback_does_not_deadlock_with_another_clients_join(first: str) -> None:
    """The listener waits for its own join, and the other join waits for the listener: both would block until the timeout.

    Both orders are tested, because a new leader gets the two calls again in any order.
    """
    log = Log()
    listening, joining = log.open(), log.open()
    subscription = listening.subscribe("group", "/g")
    outer = joining.join(announce_ms=30_000)
    inner = listening.join(announce_ms=30_000, from_listener=True)
    assert list(map(int, inner.audience)) == [outer.member]
    announcements = Announcements()
    asked = [(1, joining, outer), (2, listening, inner)]
    for connection, process, result in asked if first == "the other's" else reversed(asked):
        from_listener = process is listening
        announcements.announce(Origin(connection, 1), process.session, result, log.machine, 0, from_listener=from_listener)
    assert [connection for connection, _ in announcements.take_replies()] == [2]
    announcements.acknowledged([(subscription, outer.revision)])
    assert [connection for connection, _ in announcements.take_replies()] == [1]
    assert not announcements.is_active


def waiting_joins(announcements: Announcements, count: int) -> tuple[list[Joined], list[SubscriptionId]]:
    """Let `count` clients join a group with three subscribers at once; return the joins and the three."""
    log = Log()
    listeners = [log.open().subscribe("group", "/g") for _ in range(3)]
    joins = []
    for number in range(count):
        process = log.open()
        joins.append(process.join(announce_ms=30_000))
        announcements.announce(Origin(number, 1), process.session, joins[-1], log.machine, 0)
    return joins, listeners


def test_acknowledgement_rechecks_only_the_responses_that_wait_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thousand simultaneous joins wait for half a million acknowledgements.  Each one must not scan all the waits."""
    looks: list[int] = []
    look = Announcements._advance_wait

    def counted(announcements: Announcements, key: int, wait: Any) -> int:
        looks.append(key)
        return look(announcements, key, wait)

    monkeypatch.setattr(Announcements, "_advance_wait", counted)
    announcements = Announcements()
    joins, listeners = waiting_joins(announcements, 20)
    assert announcements.take_replies() == []
    assert len(looks) == 20
    looks.clear()
    for listener in listeners:
        announcements.acknowledged([(listener, joins[-1].revision)])
        for connection, _ in announcements.take_replies():
            assert connection == 0, "the others wait for those that join before them"
    assert len(looks) == 1
    for number, join in enumerate(joins[:-1]):
        announcements.acknowledged([(SubscriptionId(join.member), joins[-1].revision)])
        assert [connection for connection, _ in announcements.take_replies()] == [number + 1]
    assert len(looks) == 20


def test_many_responses_that_are_due_together_are_sent_over_several_loop_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each answer lists the subscribers that did not acknowledge, which takes time.  No answer is lost."""
    monkeypatch.setattr(announcements_module, "CHECKS_PER_TURN", 10)
    announcements = Announcements()
    waiting_joins(announcements, 6)
    announcements.expire(30_000)
    turns = []
    while announcements.has_work:
        turns.append([connection for connection, _ in announcements.take_replies()])
    assert turns == [[0, 1, 2], [3, 4], [5]]
    assert not announcements.is_active


def test_subscriber_that_acknowledged_and_left_is_not_reported_as_unacknowledged() -> None:
    """It has processed the change, however late the wait checks it."""
    announcements = Announcements()
    (join,), (first, second, third) = waiting_joins(announcements, 1)
    assert announcements.take_replies() == []
    announcements.acknowledged([(first, join.revision)])
    announcements.unsubscribed([first, second])
    announcements.acknowledged([(third, join.revision)])
    ((_, reply),) = announcements.take_replies()
    assert isinstance(reply, Reply)
    assert isinstance(reply.result, Joined)
    (missing,) = reply.result.unacknowledged
    assert (missing.subscription, missing.reason, missing.owner is None) == (second, "gone", False)


def test_listener_is_reported_as_gone_while_its_ended_session_is_still_being_cleaned_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine removes its subscription some entries later, and the wait may time out before that."""
    monkeypatch.setattr("coord_core.machine.session_cleanup.ENTRY_WORK_MAX", 1)
    log, announcements = Log(), Announcements()
    listener, joining = log.open(), log.open()
    subscription = listener.subscribe("group", "/g")
    listener.subscribe("group", "/other")
    announcements.announce(Origin(1, 1), joining.session, joining.join(announce_ms=1_000), log.machine, 0)
    assert announcements.take_replies() == []
    assert log.apply(CloseSession(listener.session)).unsubscribed == []
    announcements.expire(1_000)
    ((_, reply),) = announcements.take_replies()
    assert isinstance(reply, Reply)
    assert isinstance(reply.result, Joined)
    assert [(missing.subscription, missing.reason) for missing in reply.result.unacknowledged] == [(subscription, "gone")]


def test_acknowledgement_right_after_a_follow_request_counts(driver: Driver, writer: Client, watcher: Client) -> None:
    """A listener may return before the leader has processed the Follow request, and the acknowledgement is not repeated."""
    member = joined(watcher, join(watcher))
    assert member is not None
    watcher.follow(member.member, after=member.revision)
    seq = join(writer)
    (revision,) = watcher.revisions()
    replica, subscription = driver.replicas[1], SubscriptionId(member.member)
    watcher.connection = 78
    replica.follow(78, Follow(AttachmentId(watcher.session), subscription, LogIndex(revision), LogIndex(member.revision)))
    replica.acknowledge(78, Acknowledge(subscription, LogIndex(revision)))
    driver.settle(2)
    result = joined(writer, seq)
    assert result is not None
    assert result.unacknowledged == ()


def test_members_that_join_together_wait_for_each_other(driver: Driver, writer: Client, watcher: Client) -> None:
    """Only a listener is exempt.  Every earlier member is notified, even if its own join has not completed."""
    first = joined(watcher, join(watcher))
    assert first is not None
    other = Client(driver, 1, 3)
    second = join(other)
    third = watcher.send(GroupJoin("/g", b"", OWNER, 30_000))
    watcher.follow(first.member, after=first.member)
    watcher.acknowledge(first.member, max(watcher.revisions()))
    second_joined = joined(other, second)
    assert second_joined is not None
    assert joined(watcher, third) is None
    other.follow(second_joined.member, after=second_joined.member)
    other.acknowledge(second_joined.member, max(other.revisions()))
    assert joined(watcher, third) is not None


def test_group_join_still_waits_for_all_acknowledgements_after_a_failover() -> None:
    """The new leader knows neither the waits nor the acknowledgements: the caller retries, and the audience follows again."""
    driver = Driver(nodes=3)
    leader = driver.elect()
    writer, watcher, slow = (Client(driver, leader, connection) for connection in (1, 2, 3))
    members = []
    for client in (watcher, slow):
        member = joined(client, join(client, wait_ms=0))
        assert member is not None
        members.append(member.member)
        client.follow(member.member, after=member.revision)
    operation = GroupJoin("/g", b"", OWNER, 30_000)
    seq = writer.send(operation)
    revision = watcher.revisions()[-1]
    watcher.acknowledge(members[0], revision)
    driver.replicas[leader].transfer_leadership(next(node for node in driver.replicas if node != leader))  # type: ignore[arg-type]
    driver.settle(20)
    writer.node = watcher.node = slow.node = driver.elect()
    assert isinstance(driver.answers[writer.connection, seq], Redirect)
    watcher.follow(members[0], after=revision, acknowledged=revision)
    slow.follow(members[1], after=revision, acknowledged=members[1])
    del driver.answers[writer.connection, seq]
    writer.send_again(writer.requests, operation)
    assert (writer.connection, seq) not in driver.answers
    slow.acknowledge(members[1], revision)  # The subscriber acknowledges a revision that the former leader pushed.
    result = joined(writer, seq)
    assert result is not None
    assert (result.revision, result.unacknowledged) == (revision, ())


def test_candidate_is_notified_when_it_is_elected(writer: Client, watcher: Client) -> None:
    """A candidate's number is its subscription's: it follows at once, without another entry."""
    writer.do(ElectionEnter("/e", OWNER))
    entered = watcher.do(ElectionEnter("/e", OWNER))
    watcher.follow(entered.candidate, after=entered.candidate)
    assert watcher.pushed() == []
    watcher.driver.submit(1, 1, 50, CloseSession(writer.session))
    watcher.driver.settle()
    (records,) = watcher.pushed()
    (change,) = records.records[0].changes
    assert (change.leader.candidate, change.leader.epoch) == (entered.candidate, records.records[0].revision)


# --- followers of only their own changes ------------------------------------------------------------------------------------------


def test_group_member_without_a_listener_is_notified_only_of_its_own_removal(writer: Client, watcher: Client) -> None:
    """Listeners have their own subscriptions.  No join waits for a member that does not listen."""
    member = joined(watcher, join(watcher))
    assert member is not None
    watcher.follow(member.member, after=member.revision, only_own=True)
    second = joined(writer, join(writer))
    assert second is not None
    assert second.unacknowledged == ()
    assert watcher.pushed() == []
    writer.do(GroupRemove("/g", member.member))
    assert watcher.pushed() == [NotSubscribed(SubscriptionId(member.member))]


def test_group_join_waits_for_a_listener_even_if_other_members_do_not_listen(
    driver: Driver, writer: Client, watcher: Client
) -> None:
    quiet = Client(driver, 1, 3)
    member = joined(quiet, join(quiet))
    assert member is not None
    quiet.follow(member.member, after=member.revision, only_own=True)
    listening = watcher.subscribe("group", "/g")
    watcher.follow(listening, after=listening)
    seq = join(writer)
    assert joined(writer, seq) is None
    (revision,) = watcher.revisions()
    watcher.acknowledge(listening, revision)
    assert joined(writer, seq) is not None


def test_candidates_are_notified_only_of_their_own_elections(driver: Driver) -> None:
    """So n candidates that lead in turn get about 2 * n messages, and not n * n."""
    clients = [Client(driver, 1, connection) for connection in range(1, 21)]
    entered = [client.do(ElectionEnter("/e", OWNER)).candidate for client in clients]
    for client, candidate in zip(clients, entered, strict=True):
        client.follow(candidate, after=candidate, only_own=True)
    messages = 0
    for client, candidate, successor in zip(clients, entered, clients[1:], strict=False):
        client.do(ElectionResign("/e", candidate))
        (records,) = (push for push in successor.pushed() if isinstance(push, Records))
        assert records.records[-1].revision == driver.replicas[1].machine.index
        messages += 1 + sum(len(other.pushed()) for other in clients)
    assert messages < 3 * len(clients)


def test_outgoing_leader_is_notified_even_if_only_own_is_set(writer: Client, watcher: Client) -> None:
    """It must stop its work, confirm that, and learn when another candidate leads."""
    first, second = watcher.do(ElectionEnter("/e", OWNER)), writer.do(ElectionEnter("/e", OWNER))
    watcher.follow(first.candidate, after=first.candidate, only_own=True)
    writer.follow(second.candidate, after=second.candidate, only_own=True)
    writer.do(ElectionTransfer("/e", first.epoch, second.candidate))
    (leaving,) = watcher.revisions()
    watcher.do(ElectionTransfer("/e", first.epoch, second.candidate, force=True))
    (elected,) = watcher.revisions()
    assert elected > leaving
    assert writer.revisions()[-1] == elected


def test_candidate_that_is_far_behind_gets_only_the_current_state(driver: Driver, writer: Client, watcher: Client) -> None:
    """It does not get the many elections before its own."""
    others = [writer.do(ElectionEnter("/e", OWNER)).candidate for _ in range(2)]
    mine = watcher.do(ElectionEnter("/e", OWNER)).candidate
    watcher.follow(mine, after=mine, only_own=True)

    def leader() -> Any:
        return driver.replicas[1].machine.streams.watchable["election"]("/e").leader  # type: ignore[union-attr]

    for turn in range(PUSHED_RECORDS_MAX + 2):
        writer.do(ElectionTransfer("/e", leader().epoch, others[1 - turn % 2], force=True))
    watcher.pushed()
    writer.do(ElectionTransfer("/e", leader().epoch, mine, force=True))
    (resync,) = watcher.pushed()
    assert isinstance(resync, Resync)
    assert resync.state.leader == leader()  # type: ignore[union-attr]
    assert leader().candidate == mine
