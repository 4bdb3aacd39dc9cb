"""Changes the members of the cluster during faults: an operator, and nodes that ask to join.

The operator adds nodes, removes nodes (also the leader and dead ones), replaces nodes with a lost disk by new ones with an empty
disk, and transfers the leadership.  It makes one change at a time, and repeats the request until a leader answers.

Rule: while a node with a lost disk is a member, the operator removes no other one.  So the remaining nodes can always form a
majority, and the cluster must continue.
"""

from typing import Protocol

from coord_core.errors import CoordError
from coord_core.machine import VERSION_MAX
from coord_core.protocol.administration import Administration, RemoveMember, TransferLeadership
from coord_core.protocol.messages import Administer, PeerIdentity, Reply, ServerMessage
from coord_core.protocol.results import Done, Failed
from coord_core.raft.messages import Configuration
from coord_core.replica.member_ids import everyone
from coord_core.storage.api import Bootstrap
from coord_core.types import NodeId
from tests.simulator.connection import Connection
from tests.simulator.network import Network
from tests.simulator.node import Node
from tests.simulator.process import Process
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator
from tests.support.identities import peer_identity

#: Maximum size of the cluster.
MEMBERS_MAX = 6

#: How long the operator waits for a response before it tries another node.
REQUEST_TIMEOUT_US = 3 * SECOND


class Site(Protocol):
    """The part of the cluster's interface that the operator uses."""

    nodes: dict[NodeId, Node]

    def configuration(self) -> Configuration:
        """The configuration in the committed log."""

    def create_node(self, applicant: Applicant, bootstrap: Bootstrap) -> None:
        """Start a new node on an empty disk."""


class Applicant(Process):
    """A node that is not a member yet.  It asks one node after the other until it gets a bootstrap."""

    def __init__(self, simulator: Simulator, network: Network, site: Site, name: str, identity: PeerIdentity) -> None:
        super().__init__(simulator, name, drift=0.0)
        self.identity = identity
        self.formed = False
        self._network = network
        self._site = site

    def start(self) -> None:
        super().start()
        self._send_request()

    def _send_request(self) -> None:
        if self.formed:
            return
        node = self.rng.choice([node for node in self._site.nodes.values() if not node.removed])
        self._network.tell(self, node, node.on_join_request, self)
        self.later(self.rng.randint(100, 1_000) * MILLISECOND, self._send_request)

    def on_admitted(self, bootstrap: Bootstrap) -> None:
        if not self.formed:
            self.formed = True
            self.log_event(f"is let in as node {bootstrap.identity.node_id}")
            self._site.create_node(self, bootstrap)

    def on_rejected(self, error: CoordError) -> None:
        self.log_event(f"is turned away: {error.message}")


class Operator(Process):
    """Makes one change after the other until `end` is called."""

    def __init__(self, simulator: Simulator, network: Network, site: Site) -> None:
        super().__init__(simulator, "op", drift=0.0)
        self._network = network
        self._site = site
        self._has_ended = False
        self._applicant: Applicant | None = None
        self._request: Administration | None = None
        self._connection: Connection | None = None
        self._seq = 0
        self._added_count = 0
        #: Counts the membership changes of each kind, the leadership transfers, and the refused requests.
        self.done: dict[str, int] = {"add": 0, "remove": 0, "replace": 0, "transfer": 0, "refused": 0}

    def start(self) -> None:
        super().start()
        self.later(self.rng.randint(500, 2_000) * MILLISECOND, self._start_next_change)

    def end(self) -> None:
        """Start no further change."""
        self._has_ended = True

    @property
    def idle(self) -> bool:
        """Whether the outcome of every change is known."""
        return self._request is None and (self._applicant is None or self._is_voter(self._applicant))

    def busy(self) -> str:
        """Return what is not complete yet; empty if everything is."""
        if self._request is not None:
            return f"nobody has answered {self._request}"
        return "" if self.idle or self._applicant is None else f"{self._applicant.name} does not vote yet"

    def _is_voter(self, applicant: Applicant) -> bool:
        """Whether the new node was promoted to a voter, or was removed or lost before that."""
        for node in self._site.nodes.values():
            if node.incarnation == applicant.identity.incarnation:
                return node.removed or node.lost or node.node_id in self._site.configuration().voters
        return False

    # --- membership changes -------------------------------------------------------------------------------------------------------

    def _start_next_change(self) -> None:
        if self._has_ended:
            return
        if self.idle:
            self._applicant = None
            self._choose_change()
        self.later(self.rng.randint(300, 3_000) * MILLISECOND, self._start_next_change)

    def _choose_change(self) -> None:
        configuration = self._site.configuration()
        members = [node for node in self._site.nodes.values() if node.node_id in everyone(configuration)]
        lost = [node for node in members if node.lost]
        choice = self.rng.random()
        if lost and choice < 0.7:
            self._replace_node(lost[0]) if choice < 0.4 else self._remove_node(lost[0])
        elif choice < 0.4 and len(members) < MEMBERS_MAX:
            self._add_node()
        elif choice < 0.8 and not lost and len(configuration.voters) > 2:
            self._remove_node(self.rng.choice(members))
        elif members:
            self._request_change("transfer", TransferLeadership(self.rng.choice(members).node_id))

    def _add_node(self) -> None:
        self._added_count += 1
        name = f"m{self._added_count}"
        self._start_joining_node(name, name, replaces=False)
        self.done["add"] += 1

    def _replace_node(self, node: Node) -> None:
        """Replace the node by one with an empty disk and the same name."""
        self._added_count += 1
        self._start_joining_node(f"m{self._added_count}", node.member_name, replaces=True)
        self.done["replace"] += 1

    def _start_joining_node(self, name: str, member_name: str, *, replaces: bool) -> None:
        names = member_name, f"{name}:incarnation", f"{name}:7400", f"{name}:7401"
        identity = peer_identity(*names, replaces=replaces, machine_version=VERSION_MAX)
        self.log_event(f"starts {name}{f' in place of {member_name}' if replaces else ''}")
        self._applicant = Applicant(self.simulator, self._network, self._site, name, identity)
        self._applicant.start()

    def _remove_node(self, node: Node) -> None:
        self._request_change("remove", RemoveMember(node.node_id))

    # --- requests to the cluster --------------------------------------------------------------------------------------------------

    def _request_change(self, kind: str, request: Administration) -> None:
        self.log_event(f"wants {request}")
        self._request = request
        self.done[kind] += 1
        self._send_request()

    def _send_request(self) -> None:
        """Send the request to a node.  If that node does not lead, it refuses."""
        self._disconnect()
        self._seq += 1
        node = self.rng.choice([node for node in self._site.nodes.values() if not node.removed])
        self._connection = Connection(self._network, self._network.next_number(), self, node)
        self._connection.dial()
        self.later(REQUEST_TIMEOUT_US, self._retry_request, self._seq)

    def _retry_request(self, seq: int) -> None:
        if seq == self._seq and self._request is not None:
            self._send_request()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def connected(self, connection: Connection) -> None:
        if connection is self._connection and self._request is not None:
            connection.send(Administer(self._seq, self._request))

    def connection_failed(self, connection: Connection) -> None:
        self._try_another_node(connection)

    def connection_lost(self, connection: Connection) -> None:
        self._try_another_node(connection)

    def answered(self, connection: Connection, message: ServerMessage) -> None:
        if connection is not self._connection or self._request is None:
            return
        match message:
            case Reply(result=Done()):
                self._finish_request("is done")
            case Reply(result=Failed(code=code, message=why)) if self._is_final_refusal(code):
                self.done["refused"] += 1
                self._finish_request(f"is refused: {why}")
            case _:
                self._try_another_node(connection)

    def _is_final_refusal(self, code: str) -> bool:
        """Whether a refusal is final.  A removal that is not possible now is requested again, because it may be in progress
        already.
        """
        return code not in ("Unavailable", "Busy") or isinstance(self._request, TransferLeadership)

    def _finish_request(self, how: str) -> None:
        self.log_event(f"{self._request} {how}")
        self._request = None
        self._disconnect()

    def _try_another_node(self, connection: Connection) -> None:
        if connection is self._connection:
            self.later(self.rng.randint(50, 300) * MILLISECOND, self._retry_request, self._seq)
