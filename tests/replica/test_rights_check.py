"""Clients with their own access tokens: the requests that the leader refuses, whatever a client sends."""

from typing import Any

import pytest

from coord_core.access import FULL_RIGHTS, Rights, Role
from coord_core.access.approvals import APPROVAL_PATHS, Approval, encode
from coord_core.machine import Machine
from coord_core.protocol.administration import RemoveMember, TransferLeadership
from coord_core.protocol.commands import (
    Attempt,
    CloseAttachment,
    CloseSession,
    ExtendDetached,
    HandOff,
    OpenAttachment,
    OpenDetached,
    OpenSession,
)
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.locks import Granted, LockAcquire, LockList, LockRelease, LockRows, SessionList
from coord_core.protocol.messages import (
    Acknowledge,
    Administer,
    Ask,
    Follow,
    KeepAlive,
    KeptAlive,
    NotSubscribed,
    Records,
    Redirect,
    Resync,
    Submit,
    Told,
)
from coord_core.protocol.results import DetachedOpened, Done, Failed, SessionOpened
from coord_core.protocol.streams import Subscribe, Subscribed
from coord_core.protocol.topics import TopicCreate, TopicList
from coord_core.protocol.unions import Call, Command, Query
from coord_core.protocol.values import ValueDelete, ValueGet, ValueSet
from coord_core.replica import PermissionRefused, PermissionUsed
from coord_core.replica.push import watches
from coord_core.types import AttachmentId, LogIndex, NodeId, RequestNumber, SessionId
from coord_core.wire.codec import encode_command
from tests.replica.harness import OWNER, TICK_MS, Driver, call

ALICE, BOB = Rights("alice", Role.USE, ("/shop",)), Rights("bob", Role.USE, ("/shop",))
OPERATOR = Rights("operator", Role.OPERATE)


class RightsDriver(Driver):
    """One node, and clients that differ in their rights; each request has a connection of its own."""

    def __init__(self, version: int = 2) -> None:
        super().__init__(version=version)
        self.elect()
        self.settle()
        self.connection = 0

    def ask(self, rights: Rights, message: Any) -> Any:
        """Return the answer to a message whose seq is 1; None if there is none yet."""
        self.connection += 1
        self.replicas[1].request(self.connection, message, rights)
        self.settle()
        return self.result(self.connection, 1)

    def do(self, rights: Rights, command: Command) -> Any:
        return self.ask(rights, Submit(1, encode_command(command)))  # type: ignore[arg-type]

    def run_query(self, rights: Rights, query: Query) -> Any:
        told = self.ask(rights, Ask(1, query))
        return told.answer if isinstance(told, Told) else told

    def session(self, rights: Rights) -> SessionId:
        opened = self.do(rights, OpenSession(10_000, OWNER))
        assert isinstance(opened, SessionOpened)
        return opened.session

    @property
    def machine(self) -> Machine:
        return self.replicas[1].machine

    def facts_of(self, kind: type) -> list[Any]:
        return [fact for _, fact in self.facts if isinstance(fact, kind)]


def test_client_cannot_act_in_a_session_of_another_access_token() -> None:
    """Numbers of sessions can be guessed."""
    cluster = RightsDriver()
    alices = cluster.session(ALICE)
    attachment = AttachmentId(alices)
    assert cluster.machine.token_name_of(alices) == "alice"
    assert isinstance(cluster.do(ALICE, call(alices, 1, LockAcquire("/shop/l", 0, OWNER))), Granted)
    for command, code in (
        (call(alices, 2, LockAcquire("/shop/m", 0, OWNER)), "SessionExpired"),
        (CloseSession(alices), "PermissionDenied"),
        (OpenAttachment(alices, OWNER), "PermissionDenied"),
        (CloseAttachment(alices, attachment), "PermissionDenied"),
        (HandOff(alices, attachment, 1_000), "PermissionDenied"),
        (ExtendDetached(alices, "/shop/l", 1, b"bob", 1_000, 1_000), "PermissionDenied"),
    ):
        refused = cluster.do(BOB, command)
        assert isinstance(refused, Failed), command
        assert refused.code == code
        assert "'bob'" in refused.message
    assert cluster.ask(BOB, KeepAlive(1, alices, 1)).code == "SessionExpired"
    assert len(cluster.facts_of(PermissionRefused)) == 7
    # Alice's session is unaffected.
    assert isinstance(cluster.ask(ALICE, KeepAlive(1, alices, 1)), KeptAlive)
    assert isinstance(cluster.do(ALICE, call(alices, 2, LockAcquire("/shop/m", 0, OWNER))), Granted)
    assert cluster.do(ALICE, CloseSession(alices)) == Done()


def test_client_cannot_get_the_response_to_another_clients_request() -> None:
    """It names its own session, but an attachment and a request of the other one."""
    cluster = RightsDriver()
    alices, bobs = cluster.session(ALICE), cluster.session(BOB)
    granted = cluster.do(BOB, call(bobs, 1, LockAcquire("/shop/l", 0, OWNER)))
    assert cluster.do(ALICE, call(alices, 1, LockAcquire("/shop/l", None, OWNER))) is None
    waiting = cluster.connection
    stolen = Call(bobs, AttachmentId(alices), RequestNumber(1), RequestNumber(0), (), LockAcquire("/shop/l", None, OWNER))
    assert cluster.do(BOB, stolen).code == "AttachmentClosed"
    cluster.do(BOB, call(bobs, 2, LockRelease("/shop/l", granted.token)))
    assert isinstance(cluster.result(waiting, 1), Granted)


def test_command_for_a_session_that_is_not_applied_yet_has_no_effect() -> None:
    """The command would follow the one that opens the session in the log."""
    cluster = RightsDriver()
    unborn = SessionId(cluster.machine.index + 1)
    for command in (CloseSession(unborn), call(unborn, 1, TopicCreate("/shop/t"))):
        assert isinstance(cluster.do(BOB, command), Redirect)


def test_client_cannot_choose_which_access_token_owns_its_session() -> None:
    cluster = RightsDriver()
    for rights in (BOB, FULL_RIGHTS):
        refused = cluster.do(rights, OpenSession(10_000, OWNER, "alice"))
        assert (refused.code, "only the leader" in refused.message) == ("InvalidRequest", True)


def test_operator_can_end_other_sessions_and_is_audited() -> None:
    cluster = RightsDriver()
    for number, command in enumerate((CloseSession, lambda session: CloseAttachment(session, AttachmentId(session)))):
        alices = cluster.session(ALICE)
        assert cluster.do(Rights("o", Role.OPERATE, ("/shop",)), command(alices)).code == "PermissionDenied"
        assert cluster.do(OPERATOR, command(alices)) == Done()
        used = cluster.facts_of(PermissionUsed)[number]
        assert (used.token, used.about, used.role) == ("operator", f"session {alices} of token 'alice'", "operate")


def test_node_approvals_are_audited_with_the_node_name() -> None:
    """They are values, which other clients may write, too."""
    cluster = RightsDriver()
    admin = Rights("admin", Role.ADMIN)
    session, path = cluster.session(admin), APPROVAL_PATHS[3]
    for number, operation in enumerate((ValueSet(path, encode(Approval("n4", 0))), ValueDelete(path), ValueSet("/v", b"")), 1):
        cluster.do(admin, call(session, number, operation))
    assert [(fact.request, fact.about, fact.role) for fact in cluster.facts_of(PermissionUsed)] == [
        ("ValueSet", "approval of node 'n4'", "admin"),
        ("ValueDelete", "approval of node 'n4'", "admin"),
    ]


@pytest.mark.parametrize("rights", [ALICE, OPERATOR, Rights("shop's", Role.ADMIN, ("/shop", "/.coord"))])
def test_only_administrators_for_all_namespaces_approve_nodes(rights: Rights) -> None:
    cluster = RightsDriver()
    approval = ValueSet(APPROVAL_PATHS[0], encode(Approval("n4", 0)), 60_000)
    assert cluster.do(rights, call(cluster.session(rights), 1, approval)).code == "PermissionDenied"
    assert cluster.run_query(rights, ValueGet(APPROVAL_PATHS[0])).code == "PermissionDenied"


@pytest.mark.parametrize(("version", "rights"), [(1, ALICE), (2, FULL_RIGHTS)])
def test_session_not_tied_to_an_access_token_can_be_used_by_any_client_with_the_use_role(version: int, rights: Rights) -> None:
    """During the upgrade, and from before the access file: no running program loses its locks."""
    cluster = RightsDriver(version)
    session = cluster.session(rights)
    assert cluster.machine.token_name_of(session) == ""
    assert isinstance(cluster.do(BOB, call(session, 1, LockAcquire("/shop/l", 0, OWNER))), Granted)
    assert isinstance(cluster.ask(BOB, KeepAlive(1, session, 1)), KeptAlive)
    assert cluster.do(Rights("reader", Role.READ), CloseSession(session)).code == "PermissionDenied"


def test_read_only_client_gets_no_session_at_machine_version_1() -> None:
    """Otherwise it would lose each session at once, and open the next."""
    reader = Rights("reader", Role.READ)
    refused = RightsDriver(version=1).do(reader, OpenSession(10_000, OWNER))
    assert (refused.code, "machine version 2" in refused.message) == ("PermissionDenied", True)
    cluster = RightsDriver(version=2)
    assert isinstance(cluster.ask(reader, KeepAlive(1, cluster.session(reader), 1)), KeptAlive)


def test_detached_session_belongs_to_the_access_token_that_opened_it() -> None:
    """A later attempt with another token would get its locks, so it is refused, even if both are in one batch."""
    cluster = RightsDriver()

    def opening(number: int, actor: bytes) -> OpenDetached:
        return OpenDetached("/shop/run", Attempt(number), 10_000, OWNER, actor)

    assert isinstance(cluster.do(ALICE, opening(1, b"a")), DetachedOpened)
    for number in (1, 2):
        refused = cluster.do(BOB, opening(number, b"b"))
        assert (refused.code, "'bob'" in refused.message) == ("PermissionDenied", True)
    assert isinstance(cluster.do(ALICE, opening(2, b"c")), DetachedOpened)
    named = OpenDetached("/shop/run", Attempt(3), 10_000, OWNER, b"d", "bob")
    answer = cluster.machine.apply(LogIndex(cluster.machine.index + 1), cluster.machine.time_ms, named).result
    assert isinstance(answer, Failed)
    assert answer.code == "PermissionDenied"


def test_client_cannot_follow_a_subscription_of_another_access_token() -> None:
    cluster = RightsDriver()
    session = cluster.session(ALICE)
    subscribed = cluster.do(ALICE, call(session, 1, Subscribe("value", "/shop/v")))
    assert isinstance(subscribed, Subscribed)
    heard = {}
    for connection, rights in ((101, BOB), (102, Rights("alice", Role.USE, ("/mail",))), (103, ALICE)):
        message = Follow(AttachmentId(session), subscribed.subscription, LogIndex(0), LogIndex(0))
        cluster.replicas[1].follow(connection, message, rights)
        cluster.settle()
        heard[connection] = [type(push) for to, push in cluster.pushes if to == connection]
    assert heard == {101: [NotSubscribed], 102: [NotSubscribed], 103: [Resync]}
    cluster.do(ALICE, call(session, 2, ValueSet("/shop/v", b"1")))
    assert [to for to, push in cluster.pushes if isinstance(push, Records)] == [103]


def test_client_whose_rights_change_keeps_its_permitted_subscriptions() -> None:
    """On the same connection, and without a gap."""
    cluster = RightsDriver()
    session = cluster.session(ALICE)
    subscriptions = {}
    for number, path in enumerate(("/shop/a", "/shop/b/c"), 1):
        subscribed = cluster.do(ALICE, call(session, number, Subscribe("value", path)))
        subscriptions[subscribed.subscription] = path
        message = Follow(AttachmentId(session), subscribed.subscription, LogIndex(0), LogIndex(0))
        cluster.replicas[1].follow(100, message, ALICE)
    cluster.settle()
    cluster.do(ALICE, call(session, 3, ValueSet("/shop/b/c", b"1")))
    before = cluster.machine.index
    cluster.pushes.clear()
    cluster.replicas[1].rights_changed(100, Rights("alice", Role.USE, ("/shop/b",)))
    for number, path in enumerate(("/shop/a", "/shop/b/c"), 4):
        cluster.do(ALICE, call(session, number, ValueSet(path, b"2")))
    [lost] = [push for _, push in cluster.pushes]
    assert isinstance(lost, NotSubscribed)
    assert subscriptions.pop(lost.subscription) == "/shop/a"
    [kept] = subscriptions
    cluster.replicas[1].acknowledge(100, Acknowledge(kept, before))
    cluster.settle()
    _, records = cluster.pushes[-1]
    assert isinstance(records, Records)
    assert [record.previous for record in records.records] == [before]


@pytest.mark.parametrize(
    ("role", "left"),
    [
        (Role.READ, {"value"}),  # readers lose group subscriptions, which can carry message bus secrets and remote call arguments
        (Role.MONITOR, set()),
    ],
)
def test_client_that_loses_its_role_gets_no_more_changes(role: Role, left: set[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the leader is at its limit of followers, and if the client reconnects."""
    cluster = RightsDriver()
    session = cluster.session(ALICE)
    joined = cluster.do(ALICE, call(session, 1, GroupJoin("/shop/g", b"", OWNER, 0, callable=True)))
    subscriptions = {}
    for number, (kind, path) in enumerate((("value", "/shop/v"), ("group", "/shop/g"), ("work", f"/shop/g@{joined.member}")), 2):
        subscriptions[cluster.do(ALICE, call(session, number, Subscribe(kind, path))).subscription] = kind
    follows = [Follow(AttachmentId(session), subscription, LogIndex(0), LogIndex(0)) for subscription in subscriptions]
    for message in follows:
        cluster.replicas[1].follow(100, message, ALICE)
    cluster.settle()
    monkeypatch.setattr(watches, "FOLLOWERS_MAX", len(follows))
    fewer = Rights("alice", role, ("/shop",))
    for connection in (100, 101):
        cluster.pushes.clear()
        if connection == 100:
            cluster.replicas[1].rights_changed(connection, fewer)
        else:
            cluster.replicas[1].connection_closed(100)
            for message in follows:
                cluster.replicas[1].follow(connection, message, fewer)
        cluster.settle()
        lost = {subscriptions[push.subscription] for _, push in cluster.pushes if isinstance(push, NotSubscribed)}
        assert lost == set(subscriptions.values()) - left


def test_listings_contain_only_paths_that_the_client_may_read() -> None:
    """This holds for any prefix.  Unrestricted clients get all, and the cluster's own paths are only for administrators."""
    cluster = RightsDriver()
    session = cluster.session(FULL_RIGHTS)
    for number, namespace in enumerate(("/shop", "/shopping", "/mail", "/.coord")):
        cluster.do(FULL_RIGHTS, call(session, 2 * number + 1, LockAcquire(f"{namespace}/l", 0, OWNER)))
        cluster.do(FULL_RIGHTS, call(session, 2 * number + 2, TopicCreate(f"{namespace}/t")))
    for rights, seen in (
        (BOB, ["/shop"]),
        (Rights("two", Role.READ, ("/shop", "/mail")), ["/mail", "/shop"]),
        (Rights("all", Role.READ), ["/mail", "/shop", "/shopping"]),
        (FULL_RIGHTS, ["/.coord", "/mail", "/shop", "/shopping"]),
    ):
        listed = cluster.run_query(rights, LockList("/"))
        assert isinstance(listed, LockRows)
        assert sorted(row.path for row in listed.rows) == [f"{namespace}/l" for namespace in seen]
        first, rest = cluster.run_query(rights, TopicList("", limit=1)), cluster.run_query(rights, TopicList("", f"{seen[0]}/t"))
        assert first.more == (len(seen) > 1)
        assert [topic.path for topic in (*first.topics, *rest.topics)] == [f"{namespace}/t" for namespace in seen]


def test_sessions_are_listed_with_their_access_token_names() -> None:
    """A client with namespaces sees those of its own token."""
    cluster = RightsDriver()
    alices, bobs = cluster.session(ALICE), cluster.session(BOB)
    assert [row.session for row in cluster.run_query(BOB, SessionList()).rows] == [bobs]
    both = [(row.session, row.token_name) for row in cluster.run_query(OPERATOR, SessionList()).rows]
    assert both == [(alices, "alice"), (bobs, "bob")]


def test_refusal_leaves_the_other_requests_alone() -> None:
    cluster = RightsDriver()
    session = cluster.session(BOB)
    assert cluster.do(BOB, call(session, 1, LockAcquire("/mail/l", 0, OWNER))).code == "PermissionDenied"
    assert isinstance(cluster.do(BOB, call(session, 2, LockAcquire("/shop/l", 0, OWNER), low_water=1)), Granted)
    assert cluster.run_query(BOB, ValueGet("/mail/v")).code == "PermissionDenied"
    assert cluster.ask(BOB, Administer(1, TransferLeadership(NodeId(0)))).code == "PermissionDenied"
    assert [fact.about for fact in cluster.facts_of(PermissionRefused)] == ["'/mail/l'", "'/mail/v'", ""]


def test_permission_error_for_a_very_long_path_has_a_short_message() -> None:
    """The machine checks the length of paths, but a request that is refused does not get there."""
    cluster = RightsDriver()
    refused = cluster.run_query(BOB, ValueGet("/mail/" + "\0" * 500_000))
    assert refused.code == "PermissionDenied"
    [facts_of] = cluster.facts_of(PermissionRefused)
    assert max(len(refused.message), len(facts_of.about)) < 5_000


def test_permissions_are_checked_for_a_request_that_arrives_during_an_election() -> None:
    """A follower does not check it, because it does not carry it out."""
    cluster = Driver(3, version=2)
    while not any(replica.status().ready for replica in cluster.replicas.values()):
        for replica in cluster.replicas.values():
            replica.request(1, Administer(1, RemoveMember(NodeId(3))), BOB)
        cluster.advance(TICK_MS)
    cluster.advance(5_000)
    assert [member.name for member in cluster.replicas[cluster.elect()].status().members] == ["n1", "n2", "n3"]


def test_snapshot_keeps_the_access_token_that_owns_a_session() -> None:
    cluster = RightsDriver()
    session = cluster.session(ALICE)
    snapshot, chunks = cluster.machine.begin_snapshot(), []
    while not snapshot.done:
        chunks += snapshot.step(1_000)
    restored = Machine.restore(chunks)
    assert restored.token_name_of(session) == "alice"
    assert restored.digest() == cluster.machine.digest()
