"""Forms a new cluster, once.

One node knows the names of all founders.  The others (`join`) ask it until they get an answer (`joining`).  When all founders have
asked, the forming node chooses the cluster's id and numbers the founders in the order of their names in the configuration.  It
writes this to disk, and then answers.  Members answer at any time later (`admission`), so a founder that missed the answer asks
again.

The forming node is the one with `init`.  If all nodes have the same settings, with `founders` and `join`, it is the founder whose
name comes first.  This node also asks the others itself (`new_node`), because a cluster may exist already.

A node can be killed at any moment: its incarnation is on its disk before it is sent, and the bootstrap is on the forming node's
disk before it is sent.  A founder can lose its disk: the new directory has a new incarnation, which the cluster refuses.  Otherwise
a founder that has forgotten its votes could vote twice in one term (Raft, 5.2).
"""

import asyncio
import secrets
from collections.abc import Iterable, Sequence
from pathlib import Path

from coord_core.errors import InvalidRequest, Unavailable
from coord_core.protocol.members import Member
from coord_core.protocol.messages import PeerIdentity
from coord_core.raft.messages import Configuration, SnapshotMetadata
from coord_core.server.bootstrap.joining import JoinRequest, check_queue
from coord_core.server.net.connections import AcceptedConnection
from coord_core.storage.api import Bootstrap, Identity
from coord_core.system.atomic_file import replacing, sync_directory
from coord_core.types import LogIndex, NodeId, Term

_INCARNATION_FILE = "incarnation"


# --- the incarnation file, used until the node is a member ------------------------------------------------------------------------


def read_or_draw_incarnation(data_dir: Path) -> str:
    """Return the incarnation of a directory without data.  It is chosen once, and on disk before this returns."""
    path = data_dir / _INCARNATION_FILE
    if path.exists():
        return path.read_text(encoding="ascii").strip()
    incarnation = secrets.token_hex(16)
    with replacing(path) as file:
        file.write(f"{incarnation}\n".encode("ascii"))
    return incarnation


def forget_incarnation(data_dir: Path) -> None:
    """Remove the file when the database has the incarnation.

    If the database is lost later and the rest of the directory stays, the node must not come back with its old incarnation.
    """
    path = data_dir / _INCARNATION_FILE
    if path.exists():
        path.unlink()
        sync_directory(data_dir)


# --- choosing the first members, without I/O --------------------------------------------------------------------------------------


def not_formed_yet() -> Unavailable:
    """Return the answer of a node that is forming a cluster of its own: others can join in a moment."""
    return Unavailable("this node is forming its cluster: try again in a moment")


class Founders:
    """The founders that have asked the forming node."""

    def __init__(self, own: PeerIdentity, founders: Sequence[str], *, others_wait: bool = False) -> None:
        """`others_wait`: a node that is not a founder may ask again until the cluster is formed."""
        self._own = own
        self._others_wait = others_wait
        self._founders = tuple(founders) or (own.name,)
        self._is_alone = set(self._founders) == {own.name}
        # Maps the name of each initial member that is connected to this node to that member's identity and connection.
        self._callers: dict[str, tuple[PeerIdentity, object]] = {}

    def add(self, caller: PeerIdentity, connection: object) -> None:
        """Record a founder that has connected.  Raises an error if it is not a founder."""
        if caller.name == self._own.name and caller.incarnation == self._own.incarnation:
            return  # this node has connected to itself, through an alias of its own address
        if self._is_alone and caller.name != self._own.name:
            raise not_formed_yet()
        if caller.name not in self._founders and self._others_wait:
            raise Unavailable(
                f"{caller.name!r} is not among the founders ({', '.join(self._founders)}), so it can join when these have formed "
                "the cluster; if it is one of them, correct its name"
            )
        if caller.name not in self._founders:
            raise InvalidRequest(
                f"{caller.name!r} is not among the founders of this cluster ({', '.join(self._founders)}): "
                "add it to --founders of the node with --init, or correct its --name"
            )
        if caller.name == self._own.name:
            raise InvalidRequest(
                f"the node that forms the cluster has the name {caller.name!r}, too: give every node a unique name"
            )
        known = self._callers.get(caller.name)
        if known is not None and known[0].incarnation != caller.incarnation:
            raise InvalidRequest(
                f"another node named {caller.name!r}, at {known[0].peer_address}, has asked already: give every node a unique name"
            )
        self._callers[caller.name] = (caller, connection)

    def remove(self, caller: PeerIdentity, connection: object) -> None:
        """A connection was closed: this founder must ask again, perhaps with another disk."""
        known = self._callers.get(caller.name)
        if known is not None and known[1] is connection:
            del self._callers[caller.name]

    def missing(self) -> list[str]:
        return [name for name in self._founders if name != self._own.name and name not in self._callers]

    def is_founder(self, name: str) -> bool:
        return name in self._founders

    def unknown(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses that no connected founder has."""
        return sorted(set(addresses) - {caller.peer_address for caller, _ in self._callers.values()})

    @property
    def are_one(self) -> bool:
        """Whether this node is the only founder."""
        return self._founders == (self._own.name,)

    def bootstrap(self, cluster_id: str, first_index: int = 0) -> Bootstrap:
        """Return the bootstrap of the forming node.  All founders must be connected.  `first_index`: as in `Founding`."""
        identities = {name: caller for name, (caller, _) in self._callers.items()} | {self._own.name: self._own}
        members = tuple(identities[name].as_member(NodeId(number)) for number, name in enumerate(self._founders, start=1))
        voters = tuple(member.node_id for member in members)
        # The snapshot's index is at least the highest id of an initial member.  A node that joins later gets the index of the log
        # entry that adds it as its id, so the ids cannot collide.
        snapshot = SnapshotMetadata(LogIndex(max(len(voters), first_index)), Term(1), Configuration(voters))
        return Bootstrap(_identity_in_cluster(cluster_id, members, self._own), members, snapshot)


def _identity_in_cluster(cluster_id: str, members: Sequence[Member], of: PeerIdentity) -> Identity:
    member = next(member for member in members if member.name == of.name)
    return Identity(cluster_id, member.node_id, member.name, member.incarnation)


# --- handling join requests before the cluster exists -----------------------------------------------------------------------------


class EarlyAdmission:
    """Answers nodes that ask to join before this node is a member itself.  Afterwards, `admission` answers them."""

    def __init__(self, founders: Founders | None) -> None:
        #: The connected initial members; None if this node does not bootstrap a cluster, or has already done so.
        self.founders = founders
        self._waiting: list[JoinRequest] = []
        #: Set when another initial member has connected.
        self.changed = asyncio.Event()

    def admit(self, connection: AcceptedConnection, caller: PeerIdentity) -> JoinRequest:
        """Return the handler of the connection.  Raises an error if the node is refused."""
        check_queue(len(self._waiting))
        join_request = JoinRequest(self, connection, caller)
        if self.founders is not None:
            self.founders.add(caller, join_request)
        self._waiting.append(join_request)
        self.changed.set()
        return join_request

    def welcome_sent(self, join_request: JoinRequest) -> None:
        """Do nothing: the answer comes when the cluster is formed."""

    def take_waiting(self) -> list[JoinRequest]:
        """Return the connected nodes, and forget them: the caller answers them."""
        waiting, self._waiting = self._waiting, []
        return waiting

    def disconnected(self, join_request: JoinRequest) -> None:
        if join_request in self._waiting:
            self._waiting.remove(join_request)
        if self.founders is not None:
            self.founders.remove(join_request.caller, join_request)
