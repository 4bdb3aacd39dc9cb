"""A node that is a member of a cluster: the replica with its loop, its clients and its connections to other nodes."""

import asyncio
import random
import secrets
import time
from collections.abc import Callable, Sequence

import msgspec

from coord_core.access import Rights
from coord_core.config import ServerConfig
from coord_core.errors import CoordError
from coord_core.health.verdict import judge_own
from coord_core.machine import VERSION_MAX
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    Hello,
    Members,
    NodeStatus,
    PeerIdentity,
    Refused,
    ServerMessage,
    StateHashes,
    Welcome,
)
from coord_core.protocol.topics import TOPICS_LISTED_MAX
from coord_core.raft import RaftConfig
from coord_core.replica import KnownPeers, PeerMessage, Replica, ReplicaConfig, ReplicaStatus, SnapshotConfig, WarmStart
from coord_core.replica.access_view import AccessView
from coord_core.replica.known_peers import addresses_of, copy_refused
from coord_core.server.auth.audit import Audit, Audited
from coord_core.server.auth.credentials import Credentials, unix_ms
from coord_core.server.bootstrap.admission import Admission
from coord_core.server.loop import NodeLoop, Timekeeper, now_ms
from coord_core.server.loop_stats import LoopStats
from coord_core.server.monitoring.report import Activity, Inventory, TopicReport, collect, collect_topics
from coord_core.server.monitoring.view import PageView
from coord_core.server.net.clients import ClientConnection, Clients, apply_changed_tokens
from coord_core.server.net.connections import AcceptedConnection
from coord_core.server.net.handshake import check_peer
from coord_core.server.net.peers import ConnectionSettings, IncomingPeer, Peers
from coord_core.server.progress import Progress, lag_of, member_progress, release
from coord_core.server.samples import Samples
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.api import Restored
from coord_core.storage.disk_space import UNMEASURED
from coord_core.types import LogIndex, NodeId

#: How often the node checks its health, to notify clients of a problem that blocks them.
POLL_INTERVAL_S = 1.0


class MemberNode:
    """Takes part in the cluster from its creation on."""

    def __init__(
        self,
        config: ServerConfig,
        restored: Restored,
        own: Member,
        *,
        settings: ConnectionSettings,
        storage: StorageThread,
        credentials: Credentials,
        stats: LoopStats,
        audit: Audit,
        failed: Callable[[BaseException], None],
        complete: Callable[[ReplicaStatus], ReplicaStatus] | None = None,
        warm: WarmStart | None = None,
        lease_ms_max: int = 0,
        has_moved: bool = False,
        timekeeper: Timekeeper | None = None,
    ) -> None:
        """`own`: this node as a member.  `complete`: as in `NodeLoop`.  `warm`, `lease_ms_max`: as in `Replica`.

        `has_moved`: as in `KnownPeers`.
        """
        self.cluster_id = restored.bootstrap.identity.cluster_id
        self._config = config
        self._own = own
        self._identity = settings.own
        self._storage = storage
        self._credentials = credentials
        self._audit = audit
        self._known_peers = KnownPeers(restored.members, restored.metadata.index, has_moved=has_moved)
        self._began_ms = now_ms()
        self._version = release()
        # The seed decides when this node starts an election, and the random numbers of its terms.  The simulator has its own seed.
        seed = random.Random(secrets.randbits(64))
        began_ms, timeline = (now_ms(), None) if timekeeper is None else (timekeeper.now_ms(), timekeeper.timeline)
        replica = Replica(
            _replica_config(config, own, lease_ms_max),
            restored,
            rng=seed,
            now_ms=began_ms,
            warm=warm,
            timeline=timeline,
            unix_ms=unix_ms,
        )
        self._loop = NodeLoop(
            name=own.name,
            replica=replica,
            storage=storage,
            effect_handler=self,
            tick_ms=config.raft.tick_ms,
            stats=stats,
            failed=failed,
            complete=complete,
            timekeeper=timekeeper,
        )
        self._clients = Clients(config.limits, self._loop, self._status_for_clients, credentials)
        self._samples = Samples(stats)
        self._clients.samples = self._samples.latest
        self._clients.leaders = self._samples.leaders
        self._clients.expired_sessions = stats.expired_sessions.latest
        self._peers = Peers(settings, self._known_peers.everyone(), self._loop, self._peer_disconnected, self._known_peers)
        self._peers.start()
        self.admission = Admission(restored.bootstrap, restored.members, self._handle_join_request)
        # The reason why no client can get a lock, as sent to clients; empty if there is none.
        self._stopped_by = ""
        self._health_timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._check_health)

    # --- effects of a turn -------------------------------------------------------------------------------------------------------

    def send(self, messages: Sequence[PeerMessage]) -> None:
        self._peers.send(messages)

    def deliver(self, replies: Sequence[tuple[int, ServerMessage]]) -> None:
        self._clients.deliver(replies)

    def push(self, pushes: Sequence[tuple[int, ServerMessage]]) -> None:
        self._clients.push(pushes)

    def members_changed(self, members: Sequence[Member], index: LogIndex) -> None:
        """Connect to the members that the log has, and notify the clients."""
        self._known_peers.follow(members, index)
        self._peers.set_members(self._known_peers.everyone())
        self.admission.set_members(members)
        self.broadcast_members()

    def broadcast_members(self) -> Members:
        """Send the members to all clients, without nodes that are still joining: nobody should connect to them yet."""
        message = Members(_without_incarnations(self._loop.status().members), self._stopped_by)
        self._clients.send_members(message)
        return message

    def _check_health(self) -> None:
        """Notify the clients when a problem that blocks them starts or ends."""
        self._health_timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._check_health)
        status = self.status()
        self._samples.add_if_due(status, self._loop.census)
        stopped_by = judge_own(status).stopped_by
        if stopped_by != self._stopped_by:
            self._stopped_by = stopped_by
            self.broadcast_members()
        if not self._config.has_engine:
            self._report_addresses()

    def _report_addresses(self) -> None:
        """Report this node's addresses again wherever others are used, such as those of a copy that has stopped."""
        own, recorded = self._identity, self._known_peers.members.get(self._own.node_id)
        is_wrong = recorded is not None and addresses_of(recorded) != addresses_of(own)
        if is_wrong:
            self.join(own)
        self._peers.report_addresses(to_all=is_wrong)

    def refuse_join(self, caller: PeerIdentity, error: CoordError) -> None:
        self.admission.refuse_join(caller, error)

    def audit(self, fact: Audited) -> None:
        self._audit.record_fact(fact, self._clients.address_of)

    # --- new connections ----------------------------------------------------------------------------------------------------------

    def accept_client(self, connection: AcceptedConnection, rights: Rights, token_hash: str) -> ClientConnection:
        """Raises `Busy` if the maximum number of clients is connected."""
        self._clients.check_capacity()
        return self._clients.add(connection, rights, token_hash)

    def access(self) -> AccessView:
        return self._loop.access()

    def record_credentials(self) -> None:
        """Record in the log what a node needs to take this one's place, if this node leads."""
        self._loop.record_credentials(self._credentials.needed_by_successor())

    def review_tokens(self) -> None:
        """Apply changed tokens to the connected clients."""
        apply_changed_tokens(self._clients.connected(), self._credentials)

    def accept_peer(self, connection: AcceptedConnection, hello: Hello) -> IncomingPeer:
        """Raises `WrongCluster` if the caller is not another member with its present incarnation, or is a copy of one; `Busy` if
        it may be a copy; `NodeRemoved` if it was removed.
        """
        member = check_peer(hello, self._own, self._known_peers, self._loop.status().durable_commit)
        assert hello.peer is not None, "checked with the member"
        if member.node_id not in self._known_peers.members:
            self._known_peers.expect(member)
            self._peers.set_members(self._known_peers.everyone())
        else:
            self._handle_join_request(hello.peer)
        connection.who = f"node {member.name} at {connection.who}"
        connection.parser.limit = self._config.limits.peer_frame_bytes_max
        return self._peers.accept(connection, member, hello.peer)

    def _handle_join_request(self, caller: PeerIdentity) -> None:
        """Handle another node's join request or address report.  Raises an error if it is, or may be, a copy of a member."""
        member = self._known_peers.member_of(caller)
        if caller.incarnation == self._own.incarnation and caller.name == self._own.name:
            if caller.process_id != self._identity.process_id:
                raise copy_refused(caller, self._identity)
        elif member is not None:
            try:
                self._known_peers.check_caller(member, caller, now_ms())
            finally:
                for doubted in self._known_peers.take_probes():
                    self._peers.probe(doubted)
            # Connect to the caller's new address before the log has recorded it, because the caller may be the leader.
            self._peers.set_members(self._known_peers.everyone())
        self.join(caller)

    def join(self, caller: PeerIdentity) -> None:
        """Record the node in the log as it describes itself, if this node is the leader or becomes it soon."""
        self._loop.join(caller)

    def has_recorded(self, caller: PeerIdentity) -> bool:
        """Return whether the log has this member as it describes itself."""
        return self._known_peers.members.get(NodeId(caller.node_id)) == caller.as_member(NodeId(caller.node_id))

    def _peer_disconnected(self, peer: NodeId) -> None:
        if self._known_peers.hung_up(peer):
            self._peers.set_members(self._known_peers.everyone())

    def welcome(self, protocol_version: int, *, to_member: bool) -> Welcome:
        """`to_member`: the other side is a node that has shown its incarnation."""
        known = self._loop.status()
        leader = "" if known.leader is None else known.leader.client_address
        members = known.members if to_member else _without_incarnations(known.members)
        if to_member and all(member.node_id != self._own.node_id for member in members):
            # This node has joined, but has not applied the entry that adds it.
            members = (*members, self._own)
        name, version, process_id = self._own.name, known.machine_version, self._identity.process_id
        return Welcome(protocol_version, self.cluster_id, name, members, leader, version, self._stopped_by, VERSION_MAX, process_id)

    def status(self, seq: int = 0) -> NodeStatus:
        known, free_space = self._loop.status(), self._storage.free_space
        ends = self._credentials.certificate_ends

        def names_of(nodes: Sequence[NodeId]) -> tuple[str, ...]:
            return tuple(member.name for member in known.members if member.node_id in nodes)

        return NodeStatus(
            seq=seq,
            cluster_id=self.cluster_id,
            node=self._own.name,
            role=known.role,
            term=known.term,
            leader="" if known.leader is None else known.leader.client_address,
            commit_index=known.commit_index,
            applied_index=known.applied_index,
            last_index=known.last_index,
            sessions=known.sessions,
            members=known.members,
            version=self._version,
            connections=len(self._clients),
            storage_bytes=self._storage.size_bytes(),
            uptime_ms=now_ms() - self._began_ms,
            voters=self._voters(known),
            learners=known.configuration.learners,
            matched=dict(self._loop.matched()),
            disk="" if free_space is UNMEASURED else free_space.level.name.lower(),
            disk_free_bytes=free_space.free_bytes,
            refuses=known.refuses,
            unreached=self._peers.connection_errors(),
            disk_runs_low=free_space.runs_low,
            disk_needed_bytes=free_space.needed_bytes,
            certificate_ends_ms=-1 if ends is None else round(ends * 1000),
            disk_hangs_ms=known.disk_hangs_ms,
            hung_disks=names_of(known.hung_disks),
            machine_version=known.machine_version,
            known_version=VERSION_MAX,
            healing=known.healing,
            states_replaced=self._loop.stats.states_replaced,
            access_file=self._credentials.access_hash,
            unused_files=self._credentials.problem,
            clock_ms=round(time.time() * 1000),
            unreached_ms=self._peers.unreached_ms(),
            engine=known.engine,
            epoch=known.epoch,
            database_problems=known.database_problems,
            connections_max=self._clients.limits.client_connections_max,
            low_disks=names_of(known.low_disks),
            slow_disks={each.name: known.slow_disks[each.node_id] for each in known.members if each.node_id in known.slow_disks},
            copying=names_of(known.copying),
            heard=names_of(known.heard) if known.role == "leader" else None,
            lag=lag_of(known),
            lost=known.lost,
            process_id=self._identity.process_id,
            client_address=self._identity.client_address,
            copies=self._known_peers.copies(now_ms()),
            _expiring_tokens=self._credentials.expiring_tokens(),
        )

    def _voters(self, known: ReplicaStatus) -> tuple[NodeId, ...]:
        """Return the voters, without a member that this node has replaced: it has the same name, and is in the older entries."""
        own = self._own
        replaced = {member.node_id for member in known.members if member.name == own.name and member.node_id != own.node_id}
        return tuple(sorted({*known.configuration.voters, *known.configuration.outgoing} - replaced))

    def lost_entries_deleted(self) -> None:
        self._loop.lost_entries_deleted()

    def activity(self) -> Activity:
        """Return the data for monitoring."""
        return Activity(self.status(), *self._loop.census(), self._loop.capacities(), self._loop.stats, self._loop.pending_usage())

    def state_hashes(self) -> StateHashes:
        """Return the last hashes of the state, for standbys."""
        return self._loop.state_hashes()

    def topic_report(self) -> TopicReport:
        """Return the topics in the order of their paths, as far as they fit."""
        if self._loop.status().is_loading:
            return TopicReport({}, more=True)
        return collect_topics(self._loop.query, TOPICS_LISTED_MAX)

    def progress(self) -> Progress:
        return member_progress(self._loop.status(), self._peers.connection_errors(), self._peers.silent())

    async def inventory(self, view: PageView) -> Inventory | None:
        """Return what the web page shows.

        Returns None while the node loads its snapshot, because held locks would seem free.
        """
        if self._loop.status().is_loading:
            return None
        return await collect(self._loop.query, self.activity(), view)

    def _status_for_clients(self, seq: int) -> NodeStatus:
        status = self.status(seq)
        return msgspec.structs.replace(status, members=_without_incarnations(status.members))

    # --- stopping -----------------------------------------------------------------------------------------------------------------

    def halt(self) -> None:
        """Run no more turns, and send nothing more.  Idempotent."""
        self._health_timer.cancel()
        self._loop.stop()
        self._peers.stop()

    def stop(self) -> None:
        """Run no more turns, and notify the clients that the node stops.  Idempotent."""
        self.halt()
        self._clients.disconnect_all(Refused("Unavailable", "the node is shutting down"))

    async def stopped(self) -> None:
        await self._peers.stopped()

    async def store_committed(self) -> None:
        """As in `NodeLoop`."""
        await self._loop.store_committed()

    async def forget(self) -> None:
        """Free the state, after `stopped`, when all connections are closed."""
        await self._loop.forget()


def _without_incarnations(members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Return the members without their incarnations, which only members may know: with it, a client could pose as a node."""
    return tuple(msgspec.structs.replace(member, incarnation="") for member in members)


def _replica_config(config: ServerConfig, own: Member, lease_ms_max: int) -> ReplicaConfig:
    times = config.raft
    raft = RaftConfig(
        own.node_id,
        election_timeout_ticks=times.election_timeout_ms // times.tick_ms,
        heartbeat_ticks=times.heartbeat_ms // times.tick_ms,
        reads_rest_on_disk=config.has_engine,
    )
    asked = config.snapshots
    snapshots = SnapshotConfig(asked.entries, asked.bytes, asked.trailing_entries, asked.trailing_bytes)
    return ReplicaConfig(
        raft, times.tick_ms, snapshots=snapshots, has_access_file=config.access_file is not None, lease_ms_max=lease_ms_max
    )
