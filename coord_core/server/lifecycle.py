"""`Lifecycle`: the interface that takes a node from its start to serving clients.

`Server` has what all nodes have, and passes it on as `NodeParts`.  Each of these classes does the rest for its kind of node, and
has the interface `Lifecycle`:

- `disk_node`: the node has a data directory.  It forms a cluster or joins one, and then it is a member.
- `engine_node`: all nodes share a storage.  One of them, the owner, is the only member.  The others stand by.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from coord_core.access import Rights
from coord_core.config import ServerConfig
from coord_core.protocol.messages import Hello, NodeStatus
from coord_core.replica.access_view import AccessView
from coord_core.server.auth.audit import Audit
from coord_core.server.auth.credentials import Credentials
from coord_core.server.founding import Founding
from coord_core.server.loop import Timekeeper
from coord_core.server.loop_stats import LoopStats
from coord_core.server.member_node import MemberNode
from coord_core.server.net.connections import AcceptedConnection, AcceptedConnections, ConnectionHandler
from coord_core.server.net.listeners import Listeners
from coord_core.server.progress import Progress
from coord_core.server.storage_thread import StorageThread


@dataclass(frozen=True, slots=True)
class NodeParts:
    """The parts that every node has, whether it is a member of a cluster or not."""

    config: ServerConfig
    listeners: Listeners
    registry: AcceptedConnections
    credentials: Credentials
    audit: Audit
    stats: LoopStats
    #: Set when this node belongs to a cluster.
    formed: asyncio.Event
    #: Stops the node because of an error.
    fail: Callable[[BaseException], None]
    founding: Founding
    #: The clock of an embedded node; None for other nodes.
    timekeeper: Timekeeper | None = None

    def stop_if_failed(self, task: asyncio.Task[None]) -> None:
        """Stop the node if a task of it has ended with an error."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)


class Lifecycle(Protocol):
    storage: StorageThread

    @property
    def member_node(self) -> MemberNode | None:
        """Set while this node is a member of a cluster, and takes part in it."""

    @property
    def cluster_id(self) -> str:
        """Of the cluster to which this node belongs; empty if there is none yet."""

    async def start(self) -> None:
        """Open the storage and listen.  Returns when others can connect."""

    def survives(self, error: BaseException) -> bool:
        """The member node has failed.  Return whether this node continues without it."""

    def access(self) -> AccessView:
        """Return the access tokens in this node's state."""

    def review_tokens(self) -> None:
        """Apply changed tokens to the connected clients."""

    def halt(self) -> None:
        """Stop serving clients and peers, because the node has failed."""

    def disconnect(self) -> None:
        """Serve no more requests, and notify the clients that the node stops."""

    async def end_tasks(self) -> None:
        """End everything that still runs, except the connections and the storage."""

    async def close_storage(self, error: BaseException | None) -> None:
        """Close the storage, after the connections.  `error`: the error that stops the node, if any."""

    def accept(self, connection: AcceptedConnection, hello: Hello, protocol_version: int, rights: Rights) -> ConnectionHandler:
        """Send Welcome, and return the handler of the connection.  Raises an error if the connection is refused."""

    def status(self) -> NodeStatus:
        """Return the status of this node and its cluster.  Raises `Unavailable` if it does not belong to a cluster yet."""

    def progress(self) -> Progress:
        """Return what this node is doing while it is not a member."""

    def hangs_s(self) -> float:
        """Return for how long a node that is not a member has waited for its storage; 0 if that is short."""

    def missing_founders(self) -> list[str]:
        """Return the founders that this node waits for, to form the cluster; empty if it does not wait."""
