"""Answers the clients of a node that does not own the shared storage: `StandbyClients`.

A client that connects here gets the address of the owner, and goes there.  So clients can use any node, or one DNS name for all.
"""

import time
from collections.abc import Callable, Sequence

import msgspec

from coord_core.access import Rights
from coord_core.config import LimitsConfig
from coord_core.errors import Unavailable
from coord_core.health.verdict import judge_own
from coord_core.machine import VERSION_MAX
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    Acknowledge,
    DatabaseProblem,
    Follow,
    NodeStatus,
    PeerIdentity,
    Redirect,
    Refused,
    Welcome,
)
from coord_core.server.auth.credentials import Credentials
from coord_core.server.net.clients import ClientConnection, Clients, Request, apply_changed_tokens
from coord_core.server.net.connections import AcceptedConnection
from coord_core.server.progress import release
from coord_core.server.standby.log_follower import LogFollower
from coord_core.server.standby.standbys import OWNER_ID
from coord_core.storage.shared import Ownership
from coord_core.types import AttachmentId, NodeId, SessionId

#: The role of a standby, in its status.
ROLE = "standby"


class StandbyClients:
    """Implements `Requests`: it passes on nothing."""

    def __init__(
        self,
        own: PeerIdentity,
        limits: LimitsConfig,
        credentials: Credentials,
        follower: LogFollower,
        engine: str,
        hangs_s: Callable[[], float],
        problems: Callable[[], tuple[DatabaseProblem, ...]],
    ) -> None:
        """`hangs_s`: for how long the database has not answered, if that is too long; otherwise 0."""
        self._own = own
        self._engine = engine
        self._credentials = credentials
        self._follower = follower
        self._clients = Clients(limits, self, self.status, credentials)
        self._began = time.monotonic()
        #: The currently active node.  Its name and address are empty if there is none, or if it has exited.
        self.owner = Ownership()
        #: All nodes, as listed by the active node to which this standby was last connected.
        self.nodes: tuple[Member, ...] = ()
        #: Why this standby has no connection to the active node; empty if it has one.
        self.owner_unreached = ""
        #: As in `NodeStatus`.
        self.misfit = ""
        self._hangs_s, self._problems = hangs_s, problems

    # --- connections --------------------------------------------------------------------------------------------------------------

    def accept(self, connection: AcceptedConnection, protocol_version: int, rights: Rights, token_hash: str) -> ClientConnection:
        """Raises `Unavailable` if there is no cluster yet, and `Busy` if the maximum number of clients is connected."""
        owner = self.owner
        if not owner.cluster_id:
            raise Unavailable("there is no cluster in the database yet: try again in a moment")
        self._clients.check_capacity()
        client = self._clients.add(connection, rights, token_hash)
        stopped_by = judge_own(self.status()).stopped_by
        members = self._members()
        connection.send(Welcome(protocol_version, owner.cluster_id, self._own.name, members, owner.address, 1, stopped_by))
        return client

    def review_tokens(self) -> None:
        """Apply changed tokens to the connected clients."""
        apply_changed_tokens(self._clients.connected(), self._credentials)

    def disconnect_all(self, why: str) -> None:
        self._clients.disconnect_all(Refused("Unavailable", why))

    # --- responses to requests ----------------------------------------------------------------------------------------------------

    def take(self, connection: int, requests: Sequence[Request], rights: Rights) -> None:
        self._clients.deliver([(connection, Redirect(request.seq, self.owner.address)) for request in requests])

    def follow(self, connection: int, message: Follow, rights: Rights) -> None:
        self._clients.push([(connection, Redirect(0, self.owner.address))])

    def acknowledge(self, connection: int, message: Acknowledge) -> None:
        """Only the owner pushes something."""

    def rights_changed(self, connection: int, rights: Rights) -> None:
        """Only the owner checks rights."""

    def connection_closed(self, connection: int) -> None:
        """There is nothing to clean up."""

    def absent_holders(self) -> None:
        """Only the owner serves holders."""

    def holders(self, session: SessionId) -> Sequence[AttachmentId]:
        return ()

    def status(self, seq: int = 0) -> NodeStatus:
        ends = self._credentials.certificate_ends
        return NodeStatus(
            seq=seq,
            cluster_id=self.owner.cluster_id,
            node=self._own.name,
            role=ROLE,
            term=0,
            leader=self.owner.address,
            commit_index=self._follower.index,
            # Report 0: clients take the list of members from the node with the highest applied index, which must be the active
            # node.
            applied_index=0,
            last_index=self._follower.index,
            sessions=0,
            members=self._members(),
            version=release(),
            connections=len(self._clients),
            uptime_ms=round((time.monotonic() - self._began) * 1000),
            voters=(OWNER_ID,),
            unreached={self.owner.name: self.owner_unreached} if self.owner.name and self.owner_unreached else {},
            disk_hangs_ms=round(self._hangs_s() * 1000),
            certificate_ends_ms=-1 if ends is None else round(ends * 1000),
            known_version=VERSION_MAX,
            access_file=self._credentials.access_hash,
            unused_files=self._credentials.problem,
            clock_ms=round(time.time() * 1000),
            engine=self._engine,
            epoch=self.owner.epoch,
            database_problems=self._problems(),
            connections_max=self._clients.limits.client_connections_max,
            misfit=self.misfit,
            _expiring_tokens=self._credentials.expiring_tokens(),
        )

    def _members(self) -> tuple[Member, ...]:
        """Return the owner, this node, and the others, which may be down."""
        own, owner = self._own, self.owner
        described = {(own.name, own.client_address), (owner.name, owner.address)}
        others = [member for member in self.nodes if (member.name, member.client_address) not in described]
        standbys = [Member(OWNER_ID, own.name, own.peer_address, own.client_address, "", own.machine_version), *others]
        numbered = [msgspec.structs.replace(each, node_id=NodeId(OWNER_ID + at)) for at, each in enumerate(standbys, start=1)]
        return tuple(numbered) if not owner.name else (Member(OWNER_ID, owner.name, owner.address, owner.address, ""), *numbered)
