"""A server process: a simulated loop around a real `Replica`, which can crash at any point.

The loop does what the docstring of `coord_core.replica.replica` demands of its caller.  Between two steps there is a *boundary*, at
which a planned crash happens.  So the simulation covers all orders of sending, writing, acknowledging and crashing.

A turn takes as long as its work (`processor`).  It processes the events before its start, and its effects are executed at its end.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any, Protocol

from coord_core.errors import NodeError, RetryableError, StateDiverged, StorageCorrupt
from coord_core.machine import VERSION_MAX, Machine
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    Acknowledge,
    Administer,
    Ask,
    ClientMessage,
    Follow,
    GetStatus,
    Hello,
    KeepAlive,
    Members,
    NodeStatus,
    ServerMessage,
    Submit,
    Welcome,
)
from coord_core.raft import PersistAck
from coord_core.replica import ChunkRead, Effects, PeerMessage, PeerStatus, RecordRead, Replica, ReplicaConfig, WarmStart
from coord_core.storage.api import Batch, Restored
from coord_core.types import NodeId
from coord_core.wire.codec import decode_server, encode
from tests.simulator.connection import Connection
from tests.simulator.disks.disk import SimulatedDisk
from tests.simulator.network import Network
from tests.simulator.peers import Applicant, SimulatedPeers
from tests.simulator.process import Process
from tests.simulator.processor import QUICK, Processor, Speed
from tests.simulator.simulator import MILLISECOND, Simulator

#: How often a node checks whether a hung disk responds again.
HUNG_POLL_INTERVAL_US = 20 * MILLISECOND


class Boundary(Enum):
    """The points at which a crash can happen."""

    BEFORE_TURN = "before a turn"
    AFTER_TURN = "after a turn, nothing carried out"
    BEFORE_APPLYING = "with all effects carried out, before what is committed is applied"
    BETWEEN_SENDS = "between two sends"
    WRITE_BEGUN = "with a write on its way"
    WRITTEN = "after a write, before it is acknowledged"
    ACKNOWLEDGED = "after a write was acknowledged"
    ANSWERED = "after answering clients"
    STAGE_BEGUN = "with a snapshot's write on its way"
    STAGED = "after a snapshot's write, before it is acknowledged"
    STAGED_TOLD = "after a snapshot's write was acknowledged"
    INSTALLING = "with a leader's snapshot on its way to take the log's place"
    WORKED = "after a slice of a snapshot"


class NodeObserver(Protocol):
    """Observes the nodes: the `checkers`."""

    def booted(self, node: Node) -> None: ...

    def turned(self, node: Node, effects: Effects) -> None: ...

    def asked(self, node: Node, connection: Connection, message: ClientMessage) -> None: ...

    def answered(self, node: Node, connection: Connection, message: ServerMessage) -> None: ...

    def machine_for(self, node: Node) -> Machine: ...


@dataclass(frozen=True, slots=True)
class Pace:
    """The speed of one node's loop."""

    #: Maximum time from an event to the loop iteration that processes it.
    turn_us_max: int = 300
    #: Maximum number of background work items between two loop iterations.  The actual number is random.
    work_items_max: int = 1_000
    #: Real time between two ticks, relative to the configured time.
    tick_rate: float = 1.0
    speed: Speed = QUICK
    #: How often the node connects to the others to learn whether it was removed; None: never, because the members do not change.
    dial_us: int | None = None


class Node(Process):
    """One node: its process, its disk and its clock.  The disk and the clock's drift stay when the process ends."""

    def __init__(
        self,
        simulator: Simulator,
        network: Network,
        config: ReplicaConfig,
        disk: SimulatedDisk,
        observer: NodeObserver,
        *,
        name: str,
        drift: float,
        pace: Pace,
    ) -> None:
        self.node_id: NodeId = config.raft.node_id
        super().__init__(simulator, name, drift=drift)
        identity = disk.bootstrap.identity
        #: The node's name as a member.  An earlier node with a lost disk may have had the same name.
        self.member_name = identity.name
        self.incarnation = identity.incarnation
        #: The node knows that it was removed.  Its process ends, also after each later start.
        self.removed = False
        self.disk = disk
        self.pace = pace
        self.processor = Processor(pace.speed)
        #: Start of the last loop iteration.  Leases that it extended count from this time.
        self.turned_us = 0
        self.usual_speed = disk.speed
        #: Number of lost connections to other nodes, and of leadership transfers.  Each may cause an election.
        self.interruptions = 0
        self.armed: Boundary | None = None
        #: Time until the node restarts by itself after a planned crash; None: it does not.
        self.back_us: int | None = None
        #: A write has started, and is not acknowledged yet.
        self.writing = False
        #: Whether the storage thread is writing a part of a snapshot.  Other writes wait until it is done.
        self._staging = False
        self._queued: deque[tuple[Batch, Callable[..., None], tuple[Any, ...]]] = deque()
        self.replica: Replica
        self._config = config
        self._network = network
        self._observer = observer
        self._connections: dict[int, Connection] = {}
        self._peers = SimulatedPeers(disk.restored())
        self._turn_scheduled = False

    # --- lifecycle ----------------------------------------------------------------------------------------------------------------

    @property
    def has_replica(self) -> bool:
        return self.up

    @property
    def lost(self) -> bool:
        """Whether the disk is damaged.  When the process ends, no node can start on that disk again."""
        return bool(self.disk.damage)

    def start(self) -> None:
        if self.removed:
            return
        if self.disk.hangs:
            self.log_event("waits for its disk, and is not started")
            return
        try:
            restored = self.disk.restored()
        except StorageCorrupt as fault:
            self.log_event(f"refuses to start: {fault.message}")
            return
        super().start()
        self._run_replica(restored)

    def _run_replica(self, restored: Restored, warm: WarmStart | None = None) -> None:
        self.armed = self.back_us = None
        self._turn_scheduled = self.writing = False
        self._staging = False
        self._queued.clear()
        rng = self.simulator.stream(f"raft {self.name} life {self.boot_id}")
        now_ms = self.clock.now_ms()
        self.replica = Replica(self._config, restored, rng=rng, now_ms=now_ms, make_machine=self._make_machine, warm=warm)
        self._peers = SimulatedPeers(restored)
        self._observer.booted(self)
        self._tick_later()
        if self.pace.dial_us is not None:
            self._dial_peers(self.pace.dial_us)

    def _make_machine(self) -> Machine:
        return self._observer.machine_for(self)

    def kill(self) -> None:
        landed = self.disk.crash()
        super().kill()
        if landed:
            self.log_event("the write that was on its way had made it")
        connections, self._connections = self._connections, {}
        for connection in connections.values():
            connection.broken(at_once=self.rng.random() < 0.5)
        self._network.gone(self.node_id)

    def _crash_if_planned(self, boundary: Boundary) -> bool:
        """Crash here if this was planned.  Returns whether the node has crashed."""
        if self.armed is boundary:
            self.log_event(f"crashes {boundary.value}")
            self.kill()
            if self.back_us is not None:
                self.simulator.after(self.back_us, self.start_again)
            return True
        return False

    def _restart_after_divergence(self, error: StateDiverged) -> None:
        """Mark the state as wrong on the disk, and continue with the log, in the same process, as a server does.

        A crash can happen before the mark is written.
        """
        self.log_event(f"has a wrong state: {error.message}")
        self.kill()
        self.disk.record_lost_entries(error)
        if self.rng.random() < 0.8:
            self.disk.mark_state_wrong(error.message)
        self.start()

    def start_again(self) -> None:
        """Start the node if it does not run."""
        if not self.up:
            self.start()

    # --- incoming events ----------------------------------------------------------------------------------------------------------

    def message(self, message: PeerMessage) -> bool:
        self.simulator.detail(self.name, f"hears {type(message).__name__} of term {message.term} from n{message.sender}")
        return self._accepts_peer(message.sender) and self.replica.receive(message)

    def peer_unreachable(self, peer: NodeId) -> None:
        self.replica.unreachable(peer)

    def peer_connection_lost(self, peer: NodeId) -> None:
        self.log_event(f"lost its connection to n{peer}")
        self.interruptions += 1
        self.replica.leader_connection_lost(peer)

    # --- membership ---------------------------------------------------------------------------------------------------------------

    def _dial_peers(self, every_us: int) -> None:
        """Connect to all other nodes from time to time.  A removed node learns from them that it was removed."""
        for peer in self._peers.everyone():
            self._network.call(self.node_id, peer)
        self.later(every_us, self._dial_peers, every_us)

    def called_by(self, peer: NodeId) -> None:
        self._accepts_peer(peer)

    def _accepts_peer(self, peer: NodeId) -> bool:
        standing = self._peers.status_of_caller(peer, self.replica.durable_commit)
        if standing is PeerStatus.REMOVED:
            self._network.notify_removed(self.node_id, peer)
        return standing in (PeerStatus.MEMBER, PeerStatus.NOT_ADDED_YET)

    def on_removed(self) -> None:
        self.log_event("was removed: it stops for good")
        self.removed = True
        self.kill()

    def on_join_request(self, applicant: Applicant) -> None:
        """A node asks to join."""
        bootstrap = self._peers.apply(applicant)
        if bootstrap is None:
            self.replica.join(applicant.identity)
        else:
            self._network.tell(self, applicant, applicant.on_admitted, bootstrap)

    def _update_peers(self, effects: Effects) -> None:
        if effects.members is not None:
            for applicant, bootstrap in self._peers.follow(effects.members, effects.members_index):
                self._network.tell(self, applicant, applicant.on_admitted, bootstrap)
            news = Members(self._members())
            for connection in list(self._connections.values()):
                connection.answer(news)
        for identity, error in effects.turned_away:
            for applicant in self._peers.reject(identity):
                self._network.tell(self, applicant, applicant.on_rejected, error)

    # --- clients ------------------------------------------------------------------------------------------------------------------

    def accept(self, connection: Connection) -> None:
        self._connections[connection.number] = connection

    def asked(self, connection: Connection, message: ClientMessage) -> None:
        if connection.number not in self._connections:
            connection.broken(at_once=True)
            return
        match message:
            case Hello():
                connection.answer(self._welcome())
            case GetStatus(seq):
                connection.answer(self._status(seq))
            case Submit() | KeepAlive() | Ask() | Administer():
                self._observer.asked(self, connection, message)
                self.replica.request(connection.number, message)
            case Follow():
                self._observer.asked(self, connection, message)
                self.replica.follow(connection.number, message)
            case Acknowledge():
                self._observer.asked(self, connection, message)
                self.replica.acknowledge(connection.number, message)

    def client_disconnected(self, connection: Connection) -> None:
        if self._connections.pop(connection.number, None) is not None:
            self.replica.connection_closed(connection.number)

    def _welcome(self) -> Welcome:
        identity, version = self.disk.bootstrap.identity, self.replica.status().machine_version
        return Welcome(1, identity.cluster_id, self.name, self._members(), self._leader_address(), version, "", VERSION_MAX)

    def _leader_address(self) -> str:
        leader = self.replica.status().leader
        return "" if leader is None else leader.client_address

    def _members(self) -> tuple[Member, ...]:
        """Return the members that this node reports to its clients."""
        return self.replica.status().members

    def _status(self, seq: int) -> NodeStatus:
        status = self.replica.status()
        return NodeStatus(
            seq=seq,
            cluster_id=self.disk.bootstrap.identity.cluster_id,
            node=self.name,
            role=status.role,
            term=status.term,
            leader=self._leader_address(),
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            last_index=status.last_index,
            sessions=status.sessions,
            members=self._members(),
            version="simulated",
        )

    def transfer_leadership(self, to: NodeId) -> None:
        """An operator asks this node to transfer the leadership."""
        self.interruptions += 1
        try:
            self.replica.transfer_leadership(to)
        except RetryableError as refused:
            self.log_event(f"does not hand over to n{to}: {refused.message}")

    # --- the loop -----------------------------------------------------------------------------------------------------------------

    def react(self) -> None:
        if not self._turn_scheduled:
            self._turn_scheduled = True
            self.simulator.after(self.rng.randint(1, self.pace.turn_us_max), self._on_iteration_timer, self.boot_id)

    def _tick_later(self) -> None:
        self.later(int(self._config.tick_ms * MILLISECOND * self.pace.tick_rate), self._tick)

    def _tick(self) -> None:
        self.replica.tick()
        self._tick_later()

    def _on_iteration_timer(self, boot_id: int) -> None:
        if boot_id != self.boot_id or not self.up:
            return
        self._turn_scheduled = False
        if not self.stopped and not self._crash_if_planned(Boundary.BEFORE_TURN):
            self._run_iteration(self._apply_committed_entries)

    def _apply_committed_entries(self) -> None:
        """Run another turn if there are more committed entries to apply, and then do the work between turns."""
        if not self.replica.must_apply:
            self._do_background_work()
        elif not self._crash_if_planned(Boundary.BEFORE_APPLYING):
            self._run_iteration(self._do_background_work)

    def _do_background_work(self) -> None:
        if self.replica.has_slices:
            self.replica.work(self.rng.randint(1, self.pace.work_items_max))
            if self._crash_if_planned(Boundary.WORKED):
                return
        if self.replica.has_work():
            self.react()

    def _run_iteration(self, then: Callable[[], None]) -> None:
        """Run a turn, execute its effects when its time has passed, and then call `then`, unless the node has crashed."""
        self.turned_us = self.simulator.now_us
        leases = self.replica.lease_count
        try:
            effects = self.replica.turn(self.clock.now_ms())
        except StateDiverged as error:
            self._restart_after_divergence(error)
            return
        for fact in effects.facts:
            self.log_event(str(fact))
        self._observer.turned(self, effects)
        self.writing = self.writing or effects.persist is not None
        if self._crash_if_planned(Boundary.AFTER_TURN):
            return
        self.processor.turned(len(effects.replies) + len(effects.pushes), self.replica.lease_count - leases)
        busy_us = self.processor.take_us()
        if busy_us:
            self.occupy(busy_us, self._finish_iteration, effects, then)
        else:
            self._finish_iteration(effects, then)

    def _finish_iteration(self, effects: Effects, then: Callable[[], None]) -> None:
        if not self._execute_effects(effects):
            then()

    # Each of the following methods returns whether the node has crashed.

    def _execute_effects(self, effects: Effects) -> bool:
        self._update_peers(effects)
        write_first = effects.persist is not None and self.rng.random() < 0.5
        if write_first and self._begin_write(effects):
            return True
        if self._send_peer_messages(effects) or self._send_responses(effects):
            return True
        if not write_first and self._begin_write(effects):
            return True
        return self._begin_snapshot_io(effects)

    def _send_peer_messages(self, effects: Effects) -> bool:
        for message in effects.send:
            if self._peers.reaches(message.to):
                self._transmit(message)
            if self._crash_if_planned(Boundary.BETWEEN_SENDS):
                return True
        return False

    def _transmit(self, message: PeerMessage) -> None:
        self._network.send(message)

    def _send_responses(self, effects: Effects) -> bool:
        for number, message in effects.replies:
            connection = self._connections.get(number)
            if connection is not None:
                self._observer.answered(self, connection, message)
                connection.answer(message)
        for number, push in effects.pushes:
            connection = self._connections.get(number)
            if connection is not None:
                # The push goes through the codec, because pre-encoded records are only decoded there.
                connection.answer(decode_server(encode(push)))
        return bool(effects.replies or effects.pushes) and self._crash_if_planned(Boundary.ANSWERED)

    def _begin_write(self, effects: Effects) -> bool:
        persist = effects.persist
        if persist is None:
            return False
        batch = effects.batch()
        assert batch is not None, "there is something to persist"
        if self._staging:
            self._queued.append((batch, self._on_write_done, (persist.ack,)))
        else:
            self._submit_batch(batch, self._on_write_done, persist.ack)
        if persist.snapshot is not None and self._crash_if_planned(Boundary.INSTALLING):
            return True
        return self._crash_if_planned(Boundary.WRITE_BEGUN)

    def _begin_snapshot_io(self, effects: Effects) -> bool:
        for read in effects.reads:
            self._call_after_disk(self.rng.randint(50, 2 * MILLISECOND), self._read_chunk, self.boot_id, read)
        for record_read in effects.record_reads:
            self._call_after_disk(self.rng.randint(50, 2 * MILLISECOND), self._read_records, self.boot_id, record_read)
        if effects.probes_disk:
            self._call_after_disk(max(MILLISECOND, self.disk.speed.usual_us_min), self._on_disk_probed, self.boot_id)
        if effects.stage is None:
            return False
        if self.disk.busy:
            self._queued.append((effects.stage, self._on_snapshot_chunks_written, ()))
        else:
            self._submit_batch(effects.stage, self._on_snapshot_chunks_written)
        return self._crash_if_planned(Boundary.STAGE_BEGUN)

    def _submit_batch(self, batch: Batch, then: Callable[..., None], *arguments: Any) -> None:
        duration_us = self.disk.begin(batch)
        self._staging = then == self._on_snapshot_chunks_written
        self._call_after_disk(duration_us, then, self.boot_id, *arguments)

    def _call_after_disk(self, delay_us: int, then: Callable[..., None], boot_id: int, *arguments: Any) -> None:
        """Call `then` when the disk answers."""
        self.simulator.after(delay_us, self._call_unless_hung, then, boot_id, *arguments)

    def _call_unless_hung(self, then: Callable[..., None], boot_id: int, *arguments: Any) -> None:
        if self.disk.is_silent and boot_id == self.boot_id:
            self._call_after_disk(HUNG_POLL_INTERVAL_US, then, boot_id, *arguments)
        else:
            then(boot_id, *arguments)

    def _submit_next_batch(self) -> None:
        self._staging = False
        if self._queued:
            batch, then, arguments = self._queued.popleft()
            self._submit_batch(batch, then, *arguments)

    def _read_chunk(self, boot_id: int, read: ChunkRead) -> None:
        if boot_id != self.boot_id or not self.up:
            return
        try:
            chunk = self.disk.read_chunk(read.staging, read.seq)
        except NodeError as error:
            self.arrive(self._fail, error)
        else:
            self.arrive(self.replica.chunk_read, read, chunk)

    def _read_records(self, boot_id: int, read: RecordRead) -> None:
        if boot_id != self.boot_id or not self.up:
            return
        try:
            records = self.disk.read_records(read.topic, read.offset, read.records_max, read.bytes_max)
        except NodeError as error:
            self.arrive(self._fail, error)
        else:
            self.arrive(self.replica.records_read, read, records)

    def _complete_write(self) -> bool:
        """End the pending write.  If it has failed, the loop gets the error as an event."""
        try:
            self.disk.complete()
        except NodeError as error:
            self.arrive(self._fail, error)
            return False
        return True

    def _fail(self, error: NodeError) -> None:
        self.log_event(f"stops: {error.message}")
        self.kill()

    def _on_disk_probed(self, boot_id: int) -> None:
        if boot_id == self.boot_id and self.up:
            self.arrive(self.replica.probed)

    def _on_snapshot_chunks_written(self, boot_id: int) -> None:
        if boot_id != self.boot_id or not self.up or not self._complete_write():
            return
        if not self._crash_if_planned(Boundary.STAGED):
            self._submit_next_batch()
            self.arrive(self._acknowledge_snapshot_chunks)

    def _acknowledge_snapshot_chunks(self) -> None:
        self.replica.staged()
        self._crash_if_planned(Boundary.STAGED_TOLD)

    def _on_write_done(self, boot_id: int, ack: PersistAck) -> None:
        """The storage thread has committed, and notifies the loop.  The process may be stopped or dead by then."""
        if boot_id != self.boot_id or not self.up or not self._complete_write():
            return
        if not self._crash_if_planned(Boundary.WRITTEN):
            self._submit_next_batch()
            self.arrive(self._acknowledge_write, ack)

    def _acknowledge_write(self, ack: PersistAck) -> bool:
        self.writing = False
        needs_turn = self.replica.persisted(ack)
        return not self._crash_if_planned(Boundary.ACKNOWLEDGED) and needs_turn
