"""Replicas that other nodes can join."""

import msgspec

from coord_core.errors import CoordError
from coord_core.protocol.administration import Administration
from coord_core.protocol.members import Member
from coord_core.protocol.messages import Administer, PeerIdentity, Reply
from coord_core.replica import SnapshotConfig
from coord_core.storage.api import Bootstrap, Identity
from tests.replica.harness import restored
from tests.replica.nodes import Nodes
from tests.simulator.disks.memory_storage import MemoryStorage
from tests.support.identities import peer_identity

FEW_SNAPSHOTS = SnapshotConfig()


class GrowingCluster(Nodes):
    """A cluster to which nodes can be added, as a server would add them."""

    def __init__(self, nodes: int = 3, snapshots: SnapshotConfig = FEW_SNAPSHOTS) -> None:
        super().__init__(nodes, snapshots)
        self._founders = nodes
        self.turned_away: list[tuple[PeerIdentity, CoordError]] = []
        #: Write some entries, so that new nodes get ids above those of the initial members.
        self.load(5)

    def turn(self, node: int):
        effects = super().turn(node)
        self.turned_away += effects.turned_away
        return effects

    def member(self, name: str) -> Member | None:
        leader = self.replicas[self.elect()]
        return next((member for member in leader.status().members if member.name == name), None)

    def add_node(self, caller: PeerIdentity) -> int:
        """Request that the node joins, start it as a member, and return its id."""
        self.replicas[self.elect()].join(caller)
        self.wait(lambda: (member := self.member(caller.name)) is not None and member.incarnation == caller.incarnation)
        member = self.member(caller.name)
        assert member is not None
        self.boot_as(member)
        return member.node_id

    def boot_as(self, member: Member) -> None:
        founding = restored(1, self._founders).bootstrap
        members = self.replicas[self.elect()].status().members
        identity = Identity(founding.identity.cluster_id, member.node_id, member.name, member.incarnation)
        self.disks[member.node_id] = MemoryStorage()
        self.disks[member.node_id].form(Bootstrap(identity, members, founding.snapshot))
        self.start(member.node_id)

    def voters(self, node: int = 0) -> tuple[int, ...]:
        return self.replicas[node or self.elect()].status().configuration.voters

    def request_change(self, node: int, request: Administration, seq: int = 1) -> None:
        self.replicas[node].request(900, Administer(seq, request))

    def outcome(self, seq: int = 1) -> object:
        answer = self.answers.get((900, seq))
        return answer.result if isinstance(answer, Reply) else answer

    def follower(self) -> int:
        leader = self.elect()
        return next(node for node in self.voters() if node != leader and node not in self.down)


def new_node_identity(name: str, **changes: object) -> PeerIdentity:
    return msgspec.structs.replace(peer_identity(name, f"life of {name}", f"{name}:1", f"{name}:2"), **changes)
