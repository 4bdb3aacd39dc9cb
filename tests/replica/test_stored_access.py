"""A revoked access token gets nothing, whatever happens to the nodes, and a role cannot raise its rights."""

import random
from itertools import count

import pytest

from coord_core.access import FULL_RIGHTS, ROLES, Rights
from coord_core.access.entries import hash_of
from coord_core.machine import VERSION_MAX
from coord_core.protocol.access import AccessChanged, AddAccess, RecordCredentials, RevokeAccess, Sender
from coord_core.protocol.administration import TransferLeadership
from coord_core.protocol.commands import Attempt, ClearLostWrites, CloseSession, OpenAttachment, OpenDetached, OpenSession
from coord_core.protocol.messages import Administer, Ask, Follow, KeepAlive, Redirect, Submit
from coord_core.protocol.results import Failed
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.values import ValueGet, ValueSet
from coord_core.raft.messages import Append
from coord_core.replica.access_view import Freshness
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.wire.codec import encode_command
from tests.replica.harness import OWNER, Driver, call
from tests.replica.nodes import Nodes

CONNECTIONS = count(1_000)


class Cluster(Nodes):
    version = VERSION_MAX


def send(nodes, node, rights, request):
    message = request if isinstance(request, Ask | KeepAlive | Administer) else Submit(1, encode_command(request))
    nodes.replicas[node].request(connection := next(CONNECTIONS), message, rights)
    return connection


def do(nodes, request, rights=FULL_RIGHTS):
    connection = send(nodes, nodes.elect(), rights, request)
    nodes.settle()
    return nodes.result(connection, 1)


def add(nodes, name, role="admin", **more):
    """Return the rights that a connection with the new access token gets; None if the cluster did not confirm it."""
    is_added = isinstance(do(nodes, AddAccess(name, (hash_of(name),), role, **more)), AccessChanged)
    return nodes.replicas[nodes.elect()].machine.access.rights_of(hash_of(name)) if is_added else None


@pytest.fixture
def node():
    found = Driver(version=VERSION_MAX)
    found.elect()
    found.settle()
    return found


def replace_fault(nodes, chance):
    """End the last fault, and let one node crash, lose its network, or get no entries."""
    for each in list(nodes.down):
        nodes.start(each)
    victim, fault = chance.choice([1, 2, 3]), chance.choice(["crash", "cut", "starve", "none"])
    nodes.cut = {victim} if fault == "cut" else set()
    nodes.passes = lambda message: not (fault == "starve" and message.to == victim and type(message) is Append)
    if fault == "crash":
        nodes.crash(victim)


@pytest.mark.quick(4, more=8)
@pytest.mark.parametrize("seed", range(60))
def test_revoked_token_gets_nothing_through_failovers_restarts_and_snapshots(seed):
    chance, nodes = random.Random(seed), Cluster()
    valid, revoked, asked = [], [], []
    # A node that has missed the leader's report gets the next one within a second.
    informed_at_ms = dict.fromkeys(nodes.replicas, 0)
    for step in range(120):
        informed_at_ms |= dict.fromkeys(nodes.cut, nodes.now_ms + 1_000)
        if chance.random() < 0.15:
            replace_fault(nodes, chance)
        if not valid or chance.random() < 0.5:
            valid += filter(None, [add(nodes, f"t{step}")])
        elif isinstance(do(nodes, RevokeAccess((rights := valid.pop(0)).name)), AccessChanged):
            revoked.append(rights)
        for number in nodes.replicas.keys() - nodes.down:
            table, freshness = nodes.replicas[number].access()
            if freshness is Freshness.CURRENT and number not in nodes.cut and nodes.now_ms >= informed_at_ms[number]:
                assert not any(table.rights_of(each.stored_hash) for each in revoked)
                assert all(table.rights_of(each.stored_hash) for each in valid)
            for rights in revoked[-2:]:
                again = AddAccess(rights.name, (rights.stored_hash,), "admin")
                requests = OpenSession(9_000, OWNER), Ask(1, ValueGet("/x")), again
                asked += [send(nodes, number, rights, each) for each in requests]
        nodes.advance(chance.choice([50, 50, 400]))
    assert len(revoked) > 10
    assert {type(nodes.result(each, 1)) for each in asked} <= {Redirect, type(None)}


def test_leader_refuses_every_kind_of_request_before_the_connection_is_closed(node):
    anna = add(node, "anna")
    opened = do(node, OpenSession(9_000, OWNER), anna)
    subscribed = do(node, call(opened.session, 1, Subscribe("value", "/x")), anna)
    do(node, RevokeAccess("anna"))
    for request in (KeepAlive(1, opened.session, opened.generation), call(opened.session, 2, ValueSet("/x", b"1"))):
        assert do(node, request, anna) == Redirect(1, "")
    assert do(node, Administer(1, TransferLeadership(1)), anna).code == "Unavailable"
    node.replicas[1].follow(7, Follow(opened.attachment, subscribed.subscription, 0, 0), anna)
    node.settle()
    assert node.pushes == [(7, Redirect(0, ""))]


def test_administrator_cannot_undo_a_revocation_in_the_same_batch(node):
    anna = add(node, "anna")
    send(node, 1, FULL_RIGHTS, RevokeAccess("anna"))
    assert do(node, AddAccess("anna", (anna.stored_hash,), "admin"), anna).code == "PermissionDenied"


@pytest.mark.parametrize("rights", [Rights("x", role, spaces) for role in ROLES.values() for spaces in ((), ("/shop", "/.coord"))])
def test_only_an_administrator_without_namespaces_changes_the_cluster(node, rights):
    for request in (AddAccess("x", (hash_of("x"),), "read", ("/shop",)), RevokeAccess("x"), ClearLostWrites()):
        assert isinstance(do(node, request, rights), Failed) is not rights.are_full
    assert "only the leader" in do(node, RecordCredentials(("abc",)), rights).message


def test_leader_names_the_sender_itself(node):
    for rights in (FULL_RIGHTS, add(node, "anna")):
        entry = do(node, AddAccess("x", (hash_of("x"),), "read", sender=Sender("bob", "", 5)), rights).entry
        assert (entry.added_by, entry.added_ms) == (rights.name, 0)


@pytest.mark.parametrize("is_imported", [False, True])
def test_only_an_imported_token_can_use_sessions_from_before_access_control(node, is_imported):
    opened = do(node, OpenSession(9_000, OWNER))
    do(node, OpenDetached("/run", Attempt(1), 9_000, OWNER, b"1"))
    worker = add(node, "worker", "use", is_imported=is_imported)
    for request in (
        KeepAlive(1, opened.session, opened.generation),
        call(opened.session, 1, ValueSet("/x", b"1")),
        OpenAttachment(opened.session, OWNER),
        OpenDetached("/run", Attempt(1), 9_000, OWNER, b"2"),
        OpenDetached("/run", Attempt(2), 9_000, OWNER, b"3"),
        CloseSession(opened.session),
    ):
        assert isinstance(do(node, request, worker), Failed) is not is_imported, request


def test_tokens_are_refused_until_all_nodes_are_upgraded():
    assert do(Driver(version=4), AddAccess("x", (hash_of("x"),), "read")).code == "UnsupportedVersion"


def test_member_without_an_access_file_leads_only_while_no_member_with_one_runs():
    nodes = Cluster()
    without = nodes.elect()
    nodes.crash(with_file := without % 3 + 1)
    nodes.has_access_file = True
    nodes.start(with_file)
    nodes.wait(lambda: nodes.elect() == with_file)
    nodes.advance(5_000)
    assert "no access file" in do(nodes, Administer(1, TransferLeadership(without))).message
    nodes.crash(with_file)
    assert add(nodes, "anna")


def test_member_with_an_access_file_and_little_space_does_not_get_the_leadership():
    """It would refuse all new commands."""
    nodes = Cluster()
    without = nodes.elect()
    nodes.crash(with_file := without % 3 + 1)
    nodes.has_access_file = True
    nodes.start(with_file)
    nodes.replicas[with_file].disk_space_changed(DiskSpace(SpaceLevel.LOW, 3_000_000))
    nodes.advance(10_000)
    assert nodes.elect() == without
