"""A cluster that requires approvals accepts a new node only after an administrator has approved it, once per approval."""

from coord_core.access.approvals import APPROVAL_PATHS, Approval, encode
from coord_core.errors import Unavailable
from coord_core.protocol.messages import PeerIdentity
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.types import NodeId
from tests.replica.joinable import GrowingCluster, new_node_identity
from tests.support.identities import peer_identity


class ApprovalCluster(GrowingCluster):
    has_access_file = True

    def approve(self, name: str, ttl_ms: int = 3_600_000, place: int = 0) -> None:
        leader = self.elect()
        self.ask(leader, self.session(leader), ValueSet(APPROVAL_PATHS[place], encode(Approval(name, 0)), ttl_ms))

    def refusal(self, caller: PeerIdentity) -> str:
        """Ask to join, and return why the leader refuses it."""
        before = len(self.turned_away)
        self.replicas[self.elect()].join(caller)
        self.wait(lambda: len(self.turned_away) > before)
        refused, error = self.turned_away[-1]
        assert refused == caller
        assert isinstance(error, Unavailable), "the node must ask again"
        return error.message


def test_a_new_node_joins_after_it_was_approved() -> None:
    nodes = ApprovalCluster()
    assert "run: coord members add n4" in nodes.refusal(new_node_identity("n4"))
    nodes.approve("n5")
    assert "is not approved" in nodes.refusal(new_node_identity("n4"))
    nodes.approve("n4", place=7)
    joined = nodes.add_node(new_node_identity("n4"))
    nodes.wait(lambda: joined in nodes.voters())


def test_the_next_leader_knows_of_an_approval() -> None:
    nodes = ApprovalCluster()
    nodes.approve("n4")
    before, successor = nodes.elect(), nodes.follower()
    nodes.replicas[before].transfer_leadership(NodeId(successor))
    nodes.wait(lambda: nodes.elect() == successor)
    nodes.add_node(new_node_identity("n4"))


def test_invalid_approval_value_stops_no_node() -> None:
    """Any program can have written it before the nodes had an access file."""
    nodes = ApprovalCluster()
    leader = nodes.elect()
    for number, value in enumerate((b"\xff", b'{"more": ' + b"[" * 100_000)):
        nodes.ask(leader, nodes.session(leader), ValueSet(APPROVAL_PATHS[number], value))
    assert "is not approved" in nodes.refusal(new_node_identity("n4"))


def test_approval_expires() -> None:
    """It expires even if nothing is written meanwhile, and it ends if it is withdrawn."""
    nodes = ApprovalCluster()
    nodes.approve("n4", ttl_ms=5_000)
    nodes.advance(6_000)
    assert "is not approved" in nodes.refusal(new_node_identity("n4"))
    nodes.approve("n4")
    nodes.ask(nodes.elect(), nodes.session(nodes.elect()), ValueDelete(APPROVAL_PATHS[0]))
    assert "is not approved" in nodes.refusal(new_node_identity("n4"))


def test_node_approval_is_valid_for_only_one_join() -> None:
    """Another disk under the same name needs another one."""
    nodes = ApprovalCluster()
    nodes.approve("n4")
    joined = nodes.add_node(new_node_identity("n4"))
    nodes.wait(lambda: joined in nodes.voters())
    nodes.crash(joined)
    nodes.advance(1_000)
    again = new_node_identity("n4", incarnation="another life", replaces=True)
    assert "is not approved" in nodes.refusal(again)
    nodes.approve("n4")
    assert nodes.add_node(again) > joined


def test_member_needs_no_approval_to_return_at_a_new_address() -> None:
    nodes = ApprovalCluster()
    moved = nodes.follower()
    known = nodes.replicas[moved].status().members[moved - 1]
    nodes.replicas[nodes.elect()].join(peer_identity(known.name, known.incarnation, "elsewhere:1", "elsewhere:2", moved))
    nodes.wait(lambda: nodes.replicas[nodes.elect()].status().members[moved - 1].peer_address == "elsewhere:1")


def test_invalid_approval_value_is_ignored() -> None:
    nodes = ApprovalCluster()
    leader = nodes.elect()
    nodes.ask(leader, nodes.session(leader), ValueSet(APPROVAL_PATHS[0], b"n4"))
    assert "is not approved" in nodes.refusal(new_node_identity("n4"))
