"""The members of a cluster on a shared storage, as clients see them: `Standbys`.

The log has one member only, whose name and addresses are those of whichever node was the owner at the time.  The present owner
knows its own, and which nodes stand by, because they are connected to it (`owner_watch`).  It tells clients all of them, so that a
client that knows one node finds the others when that one fails.
"""

from collections.abc import Callable
from dataclasses import replace

from coord_core.errors import Busy, ProtocolError
from coord_core.protocol.members import Member
from coord_core.protocol.messages import Members, PeerIdentity, StateHashes
from coord_core.replica import ReplicaStatus
from coord_core.server.net.connections import AcceptedConnection
from coord_core.types import NodeId

#: The id of the only member in the log.
OWNER_ID = NodeId(1)
#: Maximum number of connected standbys.
STANDBYS_MAX = 64


class StandbyConnection:
    """The handler of a standby's connection."""

    def __init__(self, standbys: Standbys, connection: AcceptedConnection, member: Member) -> None:
        self._standbys = standbys
        self.connection = connection
        self.member = member

    def payloads(self, payloads: list[bytes]) -> None:
        raise ProtocolError("a node that stands by must not send anything after its Hello")

    def paused(self, paused: bool) -> None:
        """A standby gets only small messages."""

    def lost(self, by_other_side: bool) -> None:
        self._standbys.remove(self)


class Standbys:
    """On the owner: the connected standbys."""

    def __init__(self, owner: Member, changed: Callable[[], None]) -> None:
        """`owner`: this node.  `changed` is called when a standby has disconnected."""
        self._owner = owner
        self._changed = changed
        self._connected: list[StandbyConnection] = []
        self._last_id = OWNER_ID

    def accept(self, connection: AcceptedConnection, caller: PeerIdentity) -> StandbyConnection:
        """Return the handler of the connection."""
        if len(self._connected) >= STANDBYS_MAX:
            raise Busy(f"{STANDBYS_MAX} nodes stand by already, which is the limit", limit="standbys")
        self._last_id = NodeId(self._last_id + 1)
        connection.who = f"node {caller.name} at {connection.who}"
        handler = StandbyConnection(self, connection, caller.as_member(self._last_id))
        self._connected.append(handler)
        return handler

    def broadcast(self, message: Members | StateHashes) -> None:
        """Send a message to all standbys."""
        for handler in self._connected:
            handler.connection.send(message)

    def remove(self, handler: StandbyConnection) -> None:
        self._connected.remove(handler)
        self._changed()

    def machine_version(self) -> int:
        """Return the latest machine version that the owner and all connected standbys know."""
        return min(member.machine_version for member in (self._owner, *(handler.member for handler in self._connected)))

    def complete(self, status: ReplicaStatus) -> ReplicaStatus:
        """Return the status with the present members, in an order that does not change with the owner."""
        leader = None if status.leader is None else self._owner
        standbys = [handler.member for handler in self._connected]
        members = tuple(sorted((self._owner, *standbys), key=lambda it: (it.name, it.client_address)))
        return replace(status, leader=leader, members=members, heard=tuple(each.node_id for each in standbys))
