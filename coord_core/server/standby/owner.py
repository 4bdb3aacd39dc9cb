"""The node that owns the shared storage: `OwnerNode`.

It is a Raft cluster of one voter, and runs as `MemberNode` like any other member.  All nodes have this member's identity in turn.
The owner answers only what a write of its own epoch has confirmed (`RaftConfig.reads_rest_on_disk`).  So a former owner that does
not know about its successor yet cannot answer with old values.
"""

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import replace

import msgspec

from coord_core.access import Rights
from coord_core.access.entries import hash_of
from coord_core.protocol.messages import CLIENT, DatabaseProblem, Hello, PeerIdentity
from coord_core.replica import ReplicaStatus, WarmStart
from coord_core.server.bootstrap.bootstrapping import Founders
from coord_core.server.lifecycle import NodeParts
from coord_core.server.member_node import MemberNode
from coord_core.server.net.connections import AcceptedConnection, ConnectionHandler
from coord_core.server.net.peers import ConnectionSettings
from coord_core.server.recovery.new_cluster import MEMBER_NAME
from coord_core.server.standby.standbys import OWNER_ID, Standbys
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.api import Bootstrap, Restored

#: Pause before the active node compares its address and release with the log again.
REPORT_EVERY_S = 5.0


def initial_bootstrap(own: PeerIdentity, first_index: int) -> Bootstrap:
    """Return the bootstrap of a new cluster, whose first owner is this node."""
    return Founders(msgspec.structs.replace(own, name=MEMBER_NAME), ()).bootstrap(secrets.token_hex(16), first_index)


class OwnerNode:
    """Takes part in the cluster from its creation on, until `abandon` or `stop`."""

    def __init__(
        self,
        parts: NodeParts,
        own: PeerIdentity,
        restored: Restored,
        warm: WarmStart | None,
        storage: StorageThread,
        *,
        engine: str,
        epoch: int,
        lease_ms_max: int,
        problems: Callable[[], tuple[DatabaseProblem, ...]],
    ) -> None:
        """`warm`: the state that this node had as a standby, if it can be used.  `engine`, `epoch`, `problems`: for the status."""
        self._engine, self._epoch, self._problems = engine, epoch, problems
        self._registry = parts.registry
        self._connections: set[AcceptedConnection] = set()
        identity = restored.bootstrap.identity
        own = msgspec.structs.replace(own, node_id=identity.node_id, incarnation=identity.incarnation)
        known = next(member for member in restored.members if member.node_id == OWNER_ID)
        # This node's identity as the log records it: the log uses the same member name for whichever node is active.
        self._recorded = msgspec.structs.replace(own, name=identity.name)
        member = own.as_member(OWNER_ID)
        self._standbys = Standbys(member, self._standbys_changed)
        self.member_node = MemberNode(
            parts.config,
            restored,
            member,
            settings=ConnectionSettings(identity.cluster_id, own, parts.credentials, parts.config.limits),
            storage=storage,
            credentials=parts.credentials,
            stats=parts.stats,
            audit=parts.audit,
            failed=parts.fail,
            complete=self._complete_status,
            warm=warm,
            lease_ms_max=lease_ms_max,
        )
        self._reporting = asyncio.get_running_loop().create_task(
            self._keep_member_record_current(known.machine_version), name="reporting the owner"
        )
        self._reporting.add_done_callback(parts.stop_if_failed)

    async def _keep_member_record_current(self, machine_version: int) -> None:
        """Keep the log's record of this member up to date, and let standbys check their states.

        `machine_version`: the one that the log has.

        The cluster switches to a newer version only when all standbys know it, because the others could not take over any more.
        They connect to a new owner within a few seconds.
        """
        while True:
            present = msgspec.structs.replace(self._recorded, machine_version=machine_version)
            if not self.member_node.has_recorded(present):
                self.member_node.join(present)
            self._inform_standbys()
            await asyncio.sleep(REPORT_EVERY_S)
            machine_version = max(machine_version, self._standbys.machine_version())

    def _inform_standbys(self) -> None:
        self.member_node.record_credentials()
        self._standbys.broadcast(self.member_node.state_hashes())

    def review_tokens(self) -> None:
        """Apply changed tokens to the connected clients, and let the standbys know."""
        self.member_node.review_tokens()
        self._inform_standbys()

    def _complete_status(self, status: ReplicaStatus) -> ReplicaStatus:
        return replace(self._standbys.complete(status), engine=self._engine, epoch=self._epoch, database_problems=self._problems())

    def _standbys_changed(self) -> None:
        self._standbys.broadcast(self.member_node.broadcast_members())

    def accept(self, connection: AcceptedConnection, hello: Hello, protocol_version: int, rights: Rights) -> ConnectionHandler:
        """Answer the Hello of a client or a standby, and return the handler of the connection."""
        handler: ConnectionHandler
        if hello.role == CLIENT:
            handler = self.member_node.accept_client(connection, rights, hash_of(hello.token))
        else:
            assert hello.peer is not None, "checked by the handshake"
            handler = self._standbys.accept(connection, hello.peer)
        connection.send(self.member_node.welcome(protocol_version, to_member=False))
        if hello.role != CLIENT:
            self._standbys_changed()
        return handler

    def abandon(self) -> None:
        """Stop all communication at once: another node owns the storage."""
        self._reporting.cancel()
        self.member_node.halt()
        self._connections = set(self._registry.connections)
        self._registry.abort_all()

    def stop(self) -> None:
        """Run no more turns, and notify the clients that the node stops.  Idempotent."""
        self._reporting.cancel()
        self.member_node.stop()

    async def stopped(self) -> None:
        """Return when nothing runs any more, after `abandon` or `stop`."""
        await asyncio.wait([self._reporting])
        await self.member_node.stopped()

    async def forget(self) -> None:
        """Free the state, after `abandon`."""
        await self.stopped()
        await self._registry.closed(self._connections)
        await self.member_node.forget()
