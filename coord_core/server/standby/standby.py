"""A node that stands by, because another one owns the shared storage: `Standby`.

It takes over only when it has read the log, and its credentials fit those that the owner has recorded there.
"""

import asyncio
import logging
from collections.abc import Callable

from coord_core.access import Rights
from coord_core.access.entries import hash_of
from coord_core.errors import InvalidConfig, Unavailable
from coord_core.machine.access import RecordedCredentials
from coord_core.protocol.members import Member
from coord_core.protocol.messages import CLIENT, DatabaseProblem, Hello, NodeStatus, PeerIdentity, StateHashes
from coord_core.replica import WarmStart
from coord_core.replica.access_view import AccessView
from coord_core.replica.health.hung_disk import HANGS_AFTER_MS
from coord_core.server.lifecycle import NodeParts
from coord_core.server.net.clients import ClientConnection
from coord_core.server.net.connections import AcceptedConnection
from coord_core.server.progress import Progress, founding_progress
from coord_core.server.standby.log_follower import LogFollower
from coord_core.server.standby.owner_watch import OwnerWatch
from coord_core.server.standby.standby_clients import StandbyClients
from coord_core.server.standby.takeover import Silence, Takeover
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.shared import Ownership, SharedStorage

logger = logging.getLogger("coord.server")

#: If the shared database has not answered for this time, this standby could not take over.  The active node uses the same limit to
#: detect a hung database.
SLOW_S = HANGS_AFTER_MS / 1000


class Standby:
    """Redirects clients to the owner, and watches the owner."""

    def __init__(
        self,
        parts: NodeParts,
        own: PeerIdentity,
        storage: StorageThread,
        engine: str,
        silence: Silence,
        problems: Callable[[], tuple[DatabaseProblem, ...]],
    ) -> None:
        """`engine`, `problems`: the name of the database and its wrong settings, for the status."""
        self._follower = LogFollower(own.name, storage, self._check_credentials)
        self._clients = StandbyClients(own, parts.config.limits, parts.credentials, self._follower, engine, self.hangs_s, problems)
        self._watch = OwnerWatch(own, parts.credentials, parts.config.limits, self)
        self._takeover = Takeover(
            own.name, own.client_address, storage, self._watch, self._on_owner_observed, silence, parts.founding
        )
        self._takeover.is_allowed = False
        # Whether this node's credentials have ever fitted.  If this node has been part of its cluster already, it was the owner.
        self._has_fitted = parts.formed.is_set()
        self._following: asyncio.Task[None] | None = None
        self._parts = parts
        self._engine = engine
        # The active node, as last read from the shared database; None if this node has not reached the database yet.
        self._owner: Ownership | None = None
        #: The reason why the storage is unreachable; empty if it is not known.
        self.problem = ""

    async def own(self, shared: SharedStorage) -> Ownership:
        """Return when this node owns the storage.  Clients are still answered, but there is no owner to whom they could go."""
        self._following = asyncio.get_running_loop().create_task(self._follower.follow(shared), name="following the log")
        self._following.add_done_callback(self._parts.stop_if_failed)
        owned = await self._takeover.own(shared)
        self._watch.stop()
        self._following.cancel()
        await asyncio.wait([self._following])
        self._clients.owner = Ownership(owned.epoch, cluster_id=owned.cluster_id)
        return owned

    async def warm_start(self, shared: SharedStorage) -> WarmStart | None:
        """As in `LogFollower`."""
        return await self._follower.warm_start(shared)

    def stop(self, why: str) -> None:
        """Disconnect the clients, and end the watch.  Idempotent."""
        self._watch.stop()
        if self._following is not None:
            self._following.cancel()
        self._clients.disconnect_all(why)

    def _check_credentials(self) -> None:
        """Raises `InvalidConfig` if they have never fitted.  Otherwise the node waits: its files may be the next to be changed."""
        recorded = self._follower.credentials
        before, misfit = self._clients.misfit, _misfit(self._parts, recorded)
        self._clients.misfit = misfit
        if misfit and not self._has_fitted:
            self._takeover.is_allowed = False
            raise InvalidConfig(misfit, faults=[misfit])
        self._has_fitted |= bool(recorded.index)
        if misfit and misfit != before:
            logger.error("node %s will not take over: %s", self._parts.config.name, misfit)
        if self._takeover.is_allowed == bool(misfit):
            self._takeover.is_allowed = not misfit
            self._takeover.wake()

    def _on_owner_observed(self, owner: Ownership) -> None:
        self._owner = owner
        self._clients.owner = Ownership(owner.epoch, cluster_id=owner.cluster_id) if self._watch.has_ended else owner
        if owner.cluster_id and owner.name:
            self._parts.formed.set()

    def connection_lost(self) -> None:
        self._takeover.wake()

    def owner_unreached(self, why: str) -> None:
        self._clients.owner_unreached = why

    def members_known(self, members: tuple[Member, ...]) -> None:
        self._clients.nodes = members

    def hashes_known(self, known: StateHashes) -> None:
        self._follower.owner_hashes = known

    # --- connections and status queries -------------------------------------------------------------------------------------------

    @property
    def cluster_id(self) -> str:
        """Empty if there is no cluster yet."""
        return self._clients.owner.cluster_id

    @property
    def _waits_to_form(self) -> bool:
        return not self.cluster_id and self._parts.founding.wait_s > 0

    def accept(self, connection: AcceptedConnection, hello: Hello, protocol_version: int, rights: Rights) -> ClientConnection:
        """Answer Hello, and return the handler of the connection."""
        if hello.role != CLIENT:
            raise Unavailable("this node does not own the storage of its cluster")
        if self._owner is None:
            why = self.problem or f"{self._engine} has not answered yet"
            raise Unavailable(f"this node does not know its cluster yet, and tries again: {why}")
        if self._waits_to_form:
            raise Unavailable(self._parts.founding.notice)
        return self._clients.accept(connection, protocol_version, rights, hash_of(hello.token))

    def access(self) -> AccessView:
        return self._follower.access()

    def review_tokens(self) -> None:
        """Apply changed tokens to the connected clients."""
        self._clients.review_tokens()

    def status(self) -> NodeStatus:
        return self._clients.status()

    def progress(self) -> Progress:
        owner = self._owner
        if owner is None or self.hangs_s():
            return Progress("waits for the database of its cluster", advances=True)
        if self._clients.misfit:
            return Progress(f"will not take over: {self._clients.misfit}")
        if self._waits_to_form:
            return founding_progress(self._parts.founding.notice)
        if not owner.name:
            return Progress("waits for a heartbeat of the owner, or takes over the storage", advances=True)
        if not self._follower.has_caught_up:
            return Progress("reads the state of its cluster", advances=True)
        return Progress(f"stands by; the owner is {owner.name} at {owner.address}", advances=True, stands_by=True)

    def hangs_s(self) -> float:
        """Return for how long the storage has not answered; 0 if that is short."""
        silent_s = asyncio.get_running_loop().time() - self._takeover.answered_at
        return silent_s if silent_s >= SLOW_S else 0.0


def _misfit(parts: NodeParts, recorded: RecordedCredentials) -> str:
    """Return why this node would lock the cluster's programs out, and what to do; empty if it would not."""
    needed, config = recorded.needed, parts.config
    if config.replace_credentials == recorded.index:
        return ""
    if needed.fingerprints and set(needed.fingerprints).isdisjoint(parts.credentials.fingerprints):
        problem = "has another secret or token than this node, so its programs could not connect here.  Copy it from another node"
        exception = "it is lost, or the database is a copy or was restored"
    elif needed.needs_access_file and config.access_file is None:
        problem = "has an access file, but this node has none, and would refuse the programs in it.  Copy it, and set access_file"
        exception = "no program needs it any more"
    else:
        return ""
    override = f"stop all nodes, and start one with --replace-credentials {recorded.index}"
    return f"the cluster in this database {problem}.  If {exception}, {override}"
