"""Creates a whole cluster from one seed: nodes, disks, network, clients, and the checkers.

`run` then runs the simulation.
"""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from coord_core.client.session.session import SessionConfig
from coord_core.client.session.settings import DetachedConfig
from coord_core.machine import VERSION_MAX, Applied, Machine
from coord_core.machine.base.versions import VERSION_FIRST
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import CloseAttachment
from coord_core.protocol.members import Member
from coord_core.protocol.messages import MACHINE_VERSION_MIN, Acknowledge, ClientMessage, Follow, ServerMessage
from coord_core.protocol.unions import Command
from coord_core.raft import RaftConfig
from coord_core.raft.messages import Configuration, SnapshotMetadata
from coord_core.replica import Effects, MessagesDropped, QueueLimits, ReplicaConfig, SnapshotInstalled, SnapshotTaken
from coord_core.replica.member_ids import everyone
from coord_core.storage.api import Bootstrap, Identity
from coord_core.types import LogIndex, NodeId, SessionId, Term
from tests.simulator.checkers.announcements import AnnouncementChecks
from tests.simulator.checkers.applied import AppliedChecks, ObservedMachine
from tests.simulator.checkers.barriers import BarrierChecks
from tests.simulator.checkers.claims import ClaimChecks
from tests.simulator.checkers.consensus import ConsensusChecks
from tests.simulator.checkers.deliveries import DeliveryChecks
from tests.simulator.checkers.detached_sessions import DetachedSessionChecks
from tests.simulator.checkers.jobs import JobChecks
from tests.simulator.checkers.leases import LeaseChecks
from tests.simulator.checkers.liveness import LivenessChecks
from tests.simulator.checkers.mutual_exclusion import MutualExclusionChecks
from tests.simulator.checkers.parking import ParkingChecks
from tests.simulator.checkers.pending import PendingChecks
from tests.simulator.checkers.refusals import RefusalChecks
from tests.simulator.checkers.stability import StabilityChecks
from tests.simulator.checkers.stop_first import StopFirstChecks
from tests.simulator.checkers.streams import StreamChecks
from tests.simulator.client import ClientProcess
from tests.simulator.connection import Connection
from tests.simulator.copies import AddressedNode, Copies
from tests.simulator.disks.disk import DiskSpeed, SimulatedDisk
from tests.simulator.disks.shared_disk import Database, SharedDisk
from tests.simulator.invariants import check
from tests.simulator.mix import Mix
from tests.simulator.network import Network
from tests.simulator.node import Node, Pace
from tests.simulator.operators import Applicant, Operator
from tests.simulator.shared_node import RENEWAL_WAIT_S, SharedNode
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator, Violation
from tests.simulator.upgrades import RollingUpgrade
from tests.simulator.workloads.attachments import ProcessFamily
from tests.simulator.workloads.calls import CallOutcomes
from tests.simulator.workloads.detached_leases import LEASED_PATHS, Contest
from tests.simulator.workloads.detached_sessions import DetachedJob
from tests.simulator.workloads.http_leases import HttpLeases
from tests.simulator.workloads.large_clients import LargeClient
from tests.simulator.workloads.locks import (
    BARRIERS,
    CLOSING_LOCKS,
    COUNTERS,
    ELECTIONS,
    LIMITERS,
    LOCKS,
    READ_WRITE,
    REVOKED_LOCK,
    SEMAPHORES,
    STREAMS,
    SharedRecords,
)
from tests.simulator.workloads.pending import App, draw_settings

#: 32 hexadecimal digits, like a real cluster id.
CLUSTER_ID = "5eed" * 8


#: Maximum time from the start, or from the end of a fault, until a healthy cluster has a stable leader.
SETTLING_US = 3 * SECOND

#: A factory for a node's disk.
Disks = Callable[[Bootstrap, random.Random, DiskSpeed], SimulatedDisk]


class Checkers:
    """Combines all checkers that observe the nodes into one `node.NodeObserver`."""

    def __init__(self, nodes: dict[NodeId, Node], base: SnapshotMetadata, mix: Mix, network: Network) -> None:
        self.consensus = ConsensusChecks(nodes, int(base.index), int(base.term), [(int(base.index), base.configuration)])
        #: The consensus checker of the cluster in which each node was started.
        self._consensus: dict[Node, ConsensusChecks] = {}
        self.applied = AppliedChecks(LOCKS, self._on_first_applied, self._on_applied, mix.ring_records_max)
        self.leases = LeaseChecks()
        self.beliefs = MutualExclusionChecks()
        self.streams = StreamChecks(STREAMS, mix.pushed_records_max)
        self.claims = ClaimChecks(CLOSING_LOCKS, SEMAPHORES, LIMITERS, mix.habits.bursts)
        self.parking = ParkingChecks()
        self._has_parkers = mix.habits.parking_workers > 0
        self.jobs = JobChecks()
        self._has_job_workers = mix.habits.job_workers > 0
        self.pending = PendingChecks()
        self._has_pending_workers = mix.habits.pending_workers > 0
        self.barrier_checks = BarrierChecks(COUNTERS, READ_WRITE, [path for path, _ in BARRIERS])
        self._has_barrier_workers = mix.habits.barrier_workers > 0
        self.deliveries = DeliveryChecks()
        self.refusals = RefusalChecks(is_enabled=not mix.shared)
        self.announcements = AnnouncementChecks(self.streams)
        self.detached_sessions = DetachedSessionChecks()
        revoked = {REVOKED_LOCK: "lock", ELECTIONS[0]: "leadership"} if mix.habits.revocations else {}
        self.stop_first = StopFirstChecks(revoked | {LEASED_PATHS[kind]: kind for kind in mix.habits.leased}, self.beliefs)
        self.stability = StabilityChecks(settling_us=SETTLING_US, ttl_us=mix.habits.ttl_ms * MILLISECOND, is_steady=mix.steady)
        self.liveness = LivenessChecks(nodes, network, mix, lambda: self.consensus.configurations[-1][1])
        #: Number of snapshot events that the nodes have logged, by type.
        self.snapshots: Counter[str] = Counter()

    def renewed(self, base: SnapshotMetadata) -> None:
        """A new cluster continues, because the shared disk has lost writes.  Processes of the former one may still run."""
        self.consensus = ConsensusChecks(
            self.consensus.nodes, int(base.index), int(base.term), [(int(base.index), base.configuration)]
        )
        self.leases = LeaseChecks(expired=self.leases.expired)  # all leases have ended
        self.detached_sessions = DetachedSessionChecks(seen=self.detached_sessions.seen, first_index=int(base.index))

    def booted(self, node: Node) -> None:
        self._consensus[node] = self.consensus
        self.consensus.booted(node)

    def machine_for(self, node: Node) -> Machine:
        return self.applied.machine_for(node)

    def turned(self, node: Node, effects: Effects) -> None:
        self._consensus[node].turned(node, effects)
        self.leases.turned(node, effects)
        self.liveness.turned()
        if effects.facts:
            self.announcements.turned(node, effects)
            self.stability.turned(node, effects)
        for fact in effects.facts:
            if isinstance(fact, SnapshotTaken | SnapshotInstalled):
                self.snapshots[type(fact).__name__] += 1
            elif isinstance(fact, MessagesDropped):
                raise Violation(f"{node.name} warns of an invalid message, though all nodes are correct: {fact}")

    def asked(self, node: Node, connection: Connection, message: ClientMessage) -> None:
        self.leases.keep_alive(connection.number, message)
        if isinstance(message, Follow | Acknowledge):
            self.announcements.asked(node, connection.number, message)

    def answered(self, node: Node, connection: Connection, message: ServerMessage) -> None:
        self.leases.answered(node, connection, message)
        self.announcements.answered(node, message)

    def _on_first_applied(self, machine: ObservedMachine, index: int, command: Command, applied: Applied) -> None:
        consensus = self._consensus.get(machine.node, self.consensus)
        self.leases.applied(machine.node, consensus.term_of(machine.node, index), index, command, applied)
        self.streams.applied(machine, index, command, applied)
        self.claims.applied(machine, index, command, applied)
        if self._has_parkers:
            self.parking.applied(machine, index, command, applied)
        if self._has_job_workers:
            self.jobs.applied(machine, index, command, applied)
        if self._has_pending_workers:
            self.pending.applied(machine, index, command, applied)
            machine._pending.check()
        if self._has_barrier_workers:
            self.barrier_checks.applied(machine, index, command, applied)
        self.detached_sessions.applied(index, machine.time_ms, command, applied)
        self.stop_first.applied(machine, index, command)
        self.deliveries.applied(index, machine.time_ms, command, applied)
        self.refusals.applied(machine)
        if applied.closed or type(command) is CloseAttachment:
            check(machine)  # An ended session must not leave anything behind.

    def _on_applied(self, node: Node, command: Command, applied: Applied) -> None:
        if node.has_replica:  # a standby also applies entries, but sends no responses
            self.announcements.applied(node, command, applied)


class Cluster:
    """All parts of the simulation of one seed."""

    def __init__(self, simulator: Simulator, mix: Mix, disks: Disks = SimulatedDisk) -> None:
        self.simulator = simulator
        self.mix = mix
        self._disks = disks
        self._rng = simulator.stream("cluster")
        self.network = Network(simulator, mix.weather)
        self.nodes: dict[NodeId, Node] = {}
        # Usually all nodes support the newest state machine version from the start.  In the other seeds, all or some of the nodes
        # are upgraded during the run.  A run with large clients always starts with the newest version, because before version 2,
        # removing a client with many locks blocks the whole cluster.  So does a run with consumer groups, whose commands the
        # first version lacks.  A run with jobs or pending calls is upgraded from the version of the last release.
        releases = simulator.stream("releases")
        choice = releases.random()
        has_jobs = mix.habits.job_workers or mix.habits.pending_workers
        needs_newest = mix.habits.large_clients or has_jobs or mix.habits.consumers
        is_new = choice < 0.7 or needs_newest or mix.shared or mix.addressed
        version = VERSION_MAX if is_new else VERSION_FIRST
        if has_jobs and 0.7 <= choice < 0.95:
            version = MACHINE_VERSION_MIN
        self._upgrade = RollingUpgrade(simulator, self, releases) if 0.7 <= choice < 0.95 and not mix.shared else None
        self._members = tuple(_make_member(number, version) for number in range(1, mix.nodes + 1))
        self._initial_snapshot = _initial_snapshot(self._members[:1] if mix.shared else self._members)
        self.all_checks = Checkers(self.nodes, self._initial_snapshot, mix, self.network)
        all_checks = self.all_checks
        told = all_checks.applied.acknowledged, all_checks.beliefs, all_checks.streams
        app_rng = simulator.stream("pending")
        self.shared_records = SharedRecords(
            *told,
            effects=all_checks.applied.effects,
            parking=all_checks.parking,
            jobs=all_checks.jobs,
            app=App(all_checks.pending, draw_settings(app_rng), app_rng, lambda: simulator.now_us // MILLISECOND),
            barrier_checks=all_checks.barrier_checks,
            deliveries=all_checks.deliveries,
        )
        self.calls = CallOutcomes()
        self.tick_ms = 50
        self.ttl_ms = mix.habits.ttl_ms
        self.servers: dict[str, Node] = {}
        #: The disk that all nodes share; None: each has its own.
        self.database: Database | None = None
        self._copies = Copies(simulator, self.network, mix.faults_us, all_checks.stability.disturbed)
        if mix.shared:
            self._add_shared_nodes()
        else:
            for member in self._members:
                self._add_node(
                    member.name, member.client_address, Bootstrap(_identity(member), self._members, self._initial_snapshot)
                )
        self.operator = Operator(simulator, self.network, self) if mix.operator else None
        self.process_families = [self._make_parent_and_children(f"c{number}") for number in range(1, self._rng.randint(2, 4) + 1)]
        self.detached_jobs = [self._make_detached_job(number) for number in range(mix.habits.detached_jobs)]
        self.contests = [
            Contest(kind, simulator, self._make_contestant, self.shared_records, all_checks.stop_first)
            for kind in mix.habits.leased
        ]
        self.large_clients = [self._make_large_client(number) for number in range(mix.habits.large_clients)]
        self.http_leases = self._make_http_leases()
        for process in (*self.parents(), *(large_client.process for large_client in self.large_clients)):
            process.on_lost = partial(all_checks.stability.lost, process)

    def start(self) -> None:
        for node in self.nodes.values():
            node.start()
        for process_family in self.process_families:
            process_family.parent.start()
        for job in (*self.detached_jobs, *self.contests):
            job.start()
        for large_client in self.large_clients:
            large_client.start()
        self.http_leases.start()
        if self.operator is not None:
            self.operator.start()
        if self._upgrade is not None:
            self._upgrade.start()

    def parents(self) -> list[ClientProcess]:
        return [process_family.parent for process_family in self.process_families]

    def configuration(self) -> Configuration:
        """Return the configuration in the committed log."""
        return self.all_checks.consensus.configurations[-1][1]

    def usable_nodes(self) -> list[Node]:
        """Return the members that can run: all except those with a lost disk."""
        if self.database is not None:
            leader = self.leader()
            return [] if leader is None else [leader]
        members = everyone(self.configuration())
        return [node for node in self.nodes.values() if node.node_id in members and not node.lost]

    def not_notified(self) -> list[Node]:
        """Return the removed nodes that do not know that they were removed, although a member could have notified them."""
        members = everyone(self.configuration())
        return [node for node in self.nodes.values() if node.node_id not in members and node.up]

    def may_lose(self, node: Node) -> bool:
        """Whether the cluster survives the permanent loss of this node, also during a change of its members."""
        index, configuration = self.all_checks.consensus.configurations[-1]
        members = everyone(configuration)
        lost = [other for other in self.nodes.values() if other.disk.in_doubt and other.node_id in members]
        if self.operator is not None:
            # Until a change is known to be committed, its outcome may depend on the former members.
            is_known = all(other.disk.hard_state.commit >= index for other in self.usable_nodes())
            if not self.operator.idle or configuration.outgoing or node.node_id not in members or not is_known:
                return False
        return len(lost) < (len(configuration.voters) - 1) // 2

    def create_node(self, applicant: Applicant, bootstrap: Bootstrap) -> None:
        """Create the node for an applicant that has received its bootstrap."""
        applicant.kill()
        self._add_node(applicant.name, applicant.identity.client_address, bootstrap).start()

    def _add_node(self, name: str, client_address: str, bootstrap: Bootstrap) -> Node:
        node = self._make_node(name, bootstrap)
        self._register_node(node, client_address)
        if isinstance(node, AddressedNode):
            self._copies.add(node)
        return node

    def _register_node(self, node: Node, client_address: str) -> None:
        self.nodes[node.node_id] = self.servers[client_address] = node
        self.network.join(node.node_id, node)

    def _add_shared_nodes(self) -> None:
        """Add nodes that share one disk, with the same identity."""
        bootstrap = Bootstrap(_identity(self._members[0]), self._members[:1], self._initial_snapshot)
        loses_writes = "lost tail" in self.mix.kinds
        self.database = Database(self.simulator, bootstrap, self.all_checks.renewed, loses_writes=loses_writes)
        config = _node_config(self._members[0].node_id, self.mix, self.tick_ms)
        config = replace(config, raft=replace(config.raft, reads_rest_on_disk=True))
        config = replace(config, lease_ms_max=round(RENEWAL_WAIT_S * 1000) if loses_writes else 0)
        for number, member in enumerate(self._members, 1):
            disk = SharedDisk(self.database, bootstrap, self.simulator.stream(f"disk {member.name}"))
            node = SharedNode(
                self.simulator,
                self.network,
                config,
                disk,
                self.all_checks,
                number=number,
                members=self._members,
                drift=self._draw_drift(),
                pace=self._draw_node_timing(),
            )
            self._register_node(node, member.client_address)

    def leader(self) -> Node | None:
        """Return the node that leads in the most recent term and accepts commands."""
        leading = [node for node in self.nodes.values() if node.has_replica and not node.stopped and node.replica.status().ready]
        return max(leading, key=lambda node: node.replica.status().term, default=None)

    def _draw_drift(self) -> float:
        return self._rng.uniform(-self.mix.drift_max, self.mix.drift_max)

    def _make_node(self, name: str, bootstrap: Bootstrap) -> Node:
        disk = self._disks(bootstrap, self.simulator.stream(f"disk {name}"), DiskSpeed())
        config = _node_config(bootstrap.identity.node_id, self.mix, self.tick_ms)
        skew = self._rng.uniform(-self.mix.tick_skew_max, self.mix.tick_skew_max)
        drift = self._draw_drift()
        kind = AddressedNode if self.mix.addressed else Node
        return kind(
            self.simulator, self.network, config, disk, self.all_checks, name=name, drift=drift, pace=self._draw_node_timing(skew)
        )

    def _draw_node_timing(self, skew: float = 0.0) -> Pace:
        return Pace(
            turn_us_max=30_000 if self.mix.cramped else self._rng.choice((200, 5_000)),
            work_items_max=self.mix.work_items_max,
            tick_rate=1.0 + skew,
            speed=self.mix.speed,
            dial_us=SECOND if self.mix.operator else None,
        )

    def _make_parent_and_children(self, name: str) -> ProcessFamily:
        parent = self._make_client(name, self._draw_drift())
        return ProcessFamily(
            parent, self.shared_records, self.calls, self.mix.habits, self.simulator.stream(f"work of {name}"), self._spawn_child
        )

    def _make_client(self, name: str, drift: float) -> ClientProcess:
        seeds = tuple(member.client_address for member in self._members)
        config = SessionConfig(seeds, Owner(name, 1), ttl_ms=self.ttl_ms)
        return ClientProcess(self.simulator, self.network, name, self.servers, config, drift=drift)

    def _make_large_client(self, number: int) -> LargeClient:
        rng = self.simulator.stream(f"crowd {number}")
        process = self._make_client(f"m{number}", rng.uniform(-self.mix.drift_max, self.mix.drift_max))
        return LargeClient(number, process, self.shared_records, self.mix.habits.crowd_size, rng)

    def _make_http_leases(self) -> HttpLeases:
        rng, programs = self.simulator.stream("http"), self.mix.habits.http_programs
        drift = partial(rng.uniform, -self.mix.drift_max, self.mix.drift_max)
        consoles = [self._make_client(f"console{number}", drift()) for number in range(2 if programs else 0)]
        return HttpLeases(
            self.simulator, consoles, [drift() for _ in range(programs)], self.shared_records, self.all_checks.refusals, rng
        )

    def _make_detached_job(self, number: int) -> DetachedJob:
        rng = self.simulator.stream(f"relay {number}")

        def start_process(name: str, detached: DetachedConfig) -> ClientProcess:
            seeds = tuple(member.client_address for member in self._members)
            config = SessionConfig(seeds, Owner(name, 1), ttl_ms=self.ttl_ms, detached=detached)
            drift = rng.uniform(-self.mix.drift_max, self.mix.drift_max)
            return ClientProcess(self.simulator, self.network, name, self.servers, config, drift=drift)

        return DetachedJob(number, start_process, self.shared_records, rng, self.simulator.after)

    def _make_contestant(self, name: str, ttl_ms: int, detached: DetachedConfig | None) -> ClientProcess:
        process = self._make_client(name, self.simulator.stream(f"clock of {name}").uniform(-1, 1) * self.mix.drift_max)
        process.config = replace(process.config, ttl_ms=ttl_ms, detached=detached)
        return process

    def _spawn_child(self, parent: ClientProcess, name: str, session_id: SessionId) -> ClientProcess:
        config = replace(parent.config, session_id=session_id)
        return ClientProcess(self.simulator, self.network, name, self.servers, config, drift=parent.drift, parent=parent)


def _make_member(number: int, version: int) -> Member:
    return Member(NodeId(number), f"n{number}", f"n{number}:7400", f"n{number}:7401", f"{number:032x}", version)


def _identity(member: Member) -> Identity:
    return Identity(CLUSTER_ID, member.node_id, member.name, member.incarnation)


def _node_config(node_id: NodeId, mix: Mix, tick_ms: int) -> ReplicaConfig:
    raft = RaftConfig(node_id=node_id, max_append_bytes=mix.append_bytes_max)
    if not mix.cramped:
        return ReplicaConfig(raft, tick_ms, snapshots=mix.snapshots, pushed_records_max=mix.pushed_records_max)
    return ReplicaConfig(
        raft=replace(raft, max_append_bytes=100, max_inflight_appends=2, max_inflight_bytes=1_000, max_uncommitted_bytes=150),
        tick_ms=tick_ms,
        snapshots=mix.snapshots,
        queues=QueueLimits(control_requests_max=4, peer_messages_max=32, commands_max=2, turn_commands_max=1),
        pushed_records_max=mix.pushed_records_max,
    )


def _initial_snapshot(members: tuple[Member, ...]) -> SnapshotMetadata:
    return SnapshotMetadata(LogIndex(len(members)), Term(1), Configuration(tuple(member.node_id for member in members)))
