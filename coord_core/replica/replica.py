"""The interface of a replica, and the order of work in a turn.

Duties of the driver (the server's loop, or the simulator):

1. Pass in what has arrived (`receive`, `request`, `persisted`, ...), then soon call `turn` with its monotonic clock.  `receive`,
   `persisted` and `acknowledge` return False if no turn is needed.
2. Carry out the effects.  Send messages and answers at once.  Write `batch()` in one transaction, then call `persisted` with the
   ack of `persist`.  At most one such write is outstanding.  Messages that depend on a write come out of a later turn.
3. Write `stage` in a transaction of its own, then call `staged`; at most one is outstanding.  Read `reads` and call `chunk_read`
   for each.  Do these writes and reads one after the other, in the order in which they came out.  Read `record_reads` and call
   `records_read`; these may run at the same time, in any order.
   Write an empty batch for `probes_disk`, then call `probed`.
4. Call `tick` every `tick_ms`.  Do not make up for missed ticks.
5. Between turns, call `work` while it returns True, but for no longer than a turn may take.
6. If a write fails or a turn raises, stop.  Do not use the replica again.
7. Call `disk_space_changed` when the free space on the disk has changed.
8. If the replica has a `timeline`, store it after each turn that has changed it, before the effects.
9. To stop without a failure, write `last_batch()` after all other writes.  Do not use the replica again.

A turn takes the control commands, then the others, and proposes them.  It takes what consensus returns, applies committed
entries, and serves confirmed reads.

*Most turns only advance the log.*  New commands, replication and finished writes rarely concern the other parts of the replica: the
members, snapshots, subscribers, reads, health reports.  A part that has something to do registers itself (`work`), and a turn
serves only these.  With every tick and every new role, all parts are served that may have something to do then.

*Applying entries delays no write or message.*  If a turn has something to send or to write, it leaves committed entries to the next
turn (`must_apply`), so that the disk and the other nodes can work meanwhile.  A follower applies entries only after its write is
durable and acknowledged: every command waits for that acknowledgement, and no command waits for the follower's state.
"""

import random
from collections import deque
from collections.abc import Callable, Sequence
from copy import copy

import msgspec

from coord_core.access import FULL_RIGHTS, Rights
from coord_core.errors import LOG_DIVERGED
from coord_core.machine import Applied, Machine
from coord_core.protocol.access import AccessChanged, RecordCredentials
from coord_core.protocol.administration import Administration
from coord_core.protocol.commands import SetMachineVersion, Tick
from coord_core.protocol.locks import LockBroken
from coord_core.protocol.messages import (
    Acknowledge,
    Administer,
    Ask,
    Follow,
    KeepAlive,
    PeerIdentity,
    Redirect,
    Reply,
    ServerMessage,
    StateHashes,
    Submit,
)
from coord_core.protocol.parking import Purge
from coord_core.protocol.remote_calls import WorkAwait, WorkSubmit
from coord_core.protocol.results import DetachedOpened, Failed, SessionOpened
from coord_core.protocol.streams import AnnouncedStruct
from coord_core.protocol.topics import TopicRecord
from coord_core.protocol.unions import Answer, Call, Command, Query
from coord_core.raft.messages import COMMAND, Append, AppendReply, Entry, EntryKind, InstallSnapshot, RaftMessage
from coord_core.raft.node import RaftNode
from coord_core.raft.outbox import PersistAck
from coord_core.raft.progress import ProgressState
from coord_core.raft.state import RaftRole
from coord_core.replica.access_view import NO_STATE, AccessView, Freshness
from coord_core.replica.catch_up import CatchUp
from coord_core.replica.config import ReplicaConfig
from coord_core.replica.effects import ChunkRead, Effects, ReplicaStatus, with_records
from coord_core.replica.entry_format import HAS_NONCE, decode_entry, timestamp_prefix
from coord_core.replica.facts import (
    LeaderReady,
    MessagesDropped,
    RoleChanged,
    SessionDismissed,
    SessionsEnded,
    Stalled,
    VersionRaised,
)
from coord_core.replica.fetches import Fetches, RecordRead
from coord_core.replica.health.disk_admission import DiskAdmission
from coord_core.replica.health.health_reports import ClusterHealth, Vitals
from coord_core.replica.health.log_check import LogCheck
from coord_core.replica.health.loss_reports import LossReports
from coord_core.replica.health.state_hash_check import COMPARE_EVERY, StateHashCheck
from coord_core.replica.leader_state import LeaderState
from coord_core.replica.leases import STALL_MS, LeaseClock
from coord_core.replica.membership import Membership, approved_at, changed_members
from coord_core.replica.pending_requests import NOBODY, Origin, PendingRequests
from coord_core.replica.proposals import Proposals
from coord_core.replica.push.notifications import Notifications
from coord_core.replica.reads import GATHERED_TTL_MS_MIN, ExpiryCheck, QueryRead, Reads, Renewal
from coord_core.replica.record_buffer import RecordBuffer
from coord_core.replica.rights_check import RightsCheck
from coord_core.replica.snapshot_transfer import (
    PeerMessage,
    RecordsAsk,
    RecordsPart,
    SnapshotAck,
    SnapshotChunk,
    SnapshotOffer,
    TransferMessage,
)
from coord_core.replica.snapshots.healing import Healing
from coord_core.replica.snapshots.snapshots import Installed, MakeMachine, Snapshots
from coord_core.replica.standby_state import WarmStart
from coord_core.replica.timeline import Timeline
from coord_core.replica.work import Work
from coord_core.storage.api import Batch, Restored
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.storage.snapshots import Chunk
from coord_core.types import LogIndex, NodeId, Term, TopicNumber
from coord_core.wire.codec import encode, encode_command

#: Maximum number of responses sent in one loop iteration; each is a write to a socket.  A deposed leader may have to redirect tens
#: of thousands of clients.
ANSWERS_PER_TURN = 1_000
#: A loop iteration sends no further response after this many bytes.  Results of commands and reads from the disk can be large.
ANSWER_BYTES_PER_TURN = 2 * 1024 * 1024

#: When this many committed entries wait to be applied, a follower takes no more from Raft.  It then applies entries even while a
#: disk write is outstanding.
WAITING_ENTRIES_MAX = 4_096

#: Message types that go to `Snapshots`, not to the Raft node.  The Raft node gets an InstallSnapshot later, when the whole snapshot
#: has arrived.  It never gets the other types.
_SNAPSHOT_MESSAGES = frozenset({InstallSnapshot, SnapshotOffer, SnapshotChunk, SnapshotAck, RecordsAsk, RecordsPart})

#: Maximum number of entries applied in one loop iteration, so that a node with a backlog answers votes and sends heartbeats in
#: between.
APPLIED_PER_TURN = 256

#: A loop iteration stops applying entries after this many state changes (`Machine.work`).  If a rack of machines fails, hundreds of
#: sessions expire together, and each may free thousands of locks.
CHANGES_PER_TURN = 2_000

#: Result types whose response waits until subscribers have acknowledged the change.  A set lookup is much faster than `isinstance`
#: on a Struct.
_ANNOUNCED_RESULTS = frozenset(AnnouncedStruct.__subclasses__())

_SESSION_ENDING_ERROR = Failed("Busy", "the lease of this detached session has just ended; try again in a moment", {})


class Replica:
    """One node's replica.  The module's docstring lists the driver's duties."""

    def __init__(
        self,
        config: ReplicaConfig,
        restored: Restored,
        *,
        rng: random.Random,
        now_ms: int,
        make_machine: MakeMachine = Machine,
        warm: WarmStart | None = None,
        timeline: Timeline | None = None,
        unix_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        """`warm`: the state of a standby that has taken over.  Then `restored` must be `warm.restored`.

        `timeline`: only for a node that is always the only member.  `unix_ms`: the wall clock, which only dates things.
        """
        self._config = config
        self._timeline = timeline
        self._unix_ms = unix_ms
        #: The components that have work to do in the next loop iteration.
        self._work = work = Work()
        stored = restored.snapshot
        self._raft = RaftNode(
            config.raft,
            hard_state=restored.hard_state,
            snapshot=restored.metadata,
            entries=restored.entries,
            rng=rng,
            begin=None if stored is None or restored.reached is not None else (stored.log_index, stored.log_term),
        )
        self._records = RecordBuffer(restored.held)
        self._snapshots = Snapshots(config.snapshots, self._raft, restored, make_machine, self._records.ends)
        #: The state machine.  It must not be used while the replica `is_loading`.
        self.machine = self._snapshots.first_machine() if warm is None else warm.machine
        self._health = ClusterHealth(self._raft, config, work)
        approved = (lambda name: approved_at(self.machine, name)) if config.has_access_file else None
        self._membership = Membership(self._raft, restored.members, self._health, work, approved)
        #: The members in the last `Effects.members`.
        self._reported_members = self._membership.members
        if warm is not None:
            self._records.published(warm.records)
        self._fetches = Fetches(self._records, work)
        self._admission = DiskAdmission(self._raft, self._health)
        self._healing = Healing(restored.wrong_state, self._raft, self._snapshots, self._health, config.tick_ms)
        self._hash_check = StateHashCheck(self._raft.node_id)
        self._log_check = LogCheck(self._raft, restored.remembered)
        if restored.wrong_state is not None and restored.wrong_state.reason.startswith(LOG_DIVERGED):
            self._raft.await_log()
        self._bootstrap_index = restored.bootstrap.snapshot.index
        self._applied: LogIndex = restored.metadata.index
        self._catch_up = CatchUp(self._raft)
        #: The stored commit index at the start.  An earlier process has applied the entries up to here, or was about to.
        self._restored_commit = restored.hard_state.commit
        self._messages: deque[PeerMessage] = deque()
        self._reads = Reads(work)
        #: The open connections over which a client has sent a request.
        self._connections: set[int] = set()
        self._pending = PendingRequests()
        self._notifications = Notifications(config.pushed_records_max, work)
        self._rights_check = RightsCheck(work, unix_ms)
        self._health.lost = restored.lost
        self._losses = LossReports(restored.bootstrap.identity, self._raft, self._health)
        self._proposals = Proposals(
            config.queues,
            self._raft,
            self._membership,
            self._admission,
            self._rights_check,
            self._pending,
            self._losses,
            work,
            copy(rng),  # Pass a copy of the random generator, so that election timeouts do not depend on the commands.
            config.lease_ms_max,
        )
        self._lease_clock = LeaseClock(now_ms)
        self._leader_state: LeaderState | None = None
        #: Responses to send in the next loop iteration: refusals, and those that exceeded the limit of the last iteration.
        self._answers: list[tuple[int, ServerMessage]] = []
        self._known_role: tuple[RaftRole, Term, NodeId] = self._role_term_and_leader()
        self._ticks = 0
        #: The number of invalid messages that facts have reported.
        self._reported_drops = 0
        #: Committed entries that are not applied yet.
        self._waiting: deque[Entry] = deque()
        #: Whether a follower's write is outstanding.  The follower applies entries only after it has acknowledged that write.
        self._awaits_write = False
        #: Whether a follower's write has become durable, so that the next loop iteration acknowledges it.
        self._acknowledges = False
        #: Whether this node can campaign without an election timeout, and has not done so yet.
        self._campaigns_soon = self._can_campaign_at_once(restored.bootstrap.snapshot.index) and not self._healing.is_under_way
        self._schedule_all_components()
        self._campaign_if_due()

    def _campaign_if_due(self) -> None:
        """Campaign once.  If a committed change of the members is not applied yet, consensus refuses that until it is."""
        if self._campaigns_soon:
            self._raft.campaign()
            self._campaigns_soon = self._raft.role is RaftRole.FOLLOWER

    def _can_campaign_at_once(self, bootstrap_index: LogIndex) -> bool:
        """Whether no other node can lead now: this is the only voter, or the first founder of a cluster without entries."""
        voters = self._raft.configuration.voters
        return voters[:1] == (self._raft.node_id,) and (len(voters) == 1 or self._raft.last_index == bootstrap_index)

    # --- status and queries -------------------------------------------------------------------------------------------------------

    def status(self) -> ReplicaStatus:
        return ReplicaStatus(
            role=self._raft.role.name.lower(),
            term=self._raft.term,
            leader=self._membership.members.get(self._raft.leader_id),
            members=self._membership.in_force,
            configuration=self._raft.configuration,
            commit_index=self._raft.commit_index,
            applied_index=self._applied,
            last_index=self._raft.last_index,
            sessions=self.machine.session_count(),
            ready=self._leader_state is not None,
            snapshot_index=self._snapshots.index,
            first_index=self._raft.first_index,
            bootstrap_index=self._bootstrap_index,
            durable_commit=self._raft.durable_commit,
            refuses=self._admission.reason(self._membership.members) if self._admission.refuses_commands else "",
            heard_commit=self._raft.heard_commit,
            is_catching_up=not self._catch_up.is_done,
            is_loading=self.is_loading,
            disk_hangs_ms=self._health.disk.hangs_ms,
            hung_disks=tuple(filter(self._health.hangs, self._membership.members)),
            low_disks=tuple(filter(self._health.is_low, self._membership.members)),
            slow_disks=self._health.slow_disks(),
            copying=tuple(peer.node_id for peer in self._raft.progress() if peer.state is ProgressState.SNAPSHOT),
            heard=tuple(peer.node_id for peer in self._raft.progress() if peer.is_active and peer.node_id != self._raft.node_id),
            is_copying=self._snapshots.is_receiving,
            contradicts_leader=self._raft.forgotten is not None,
            machine_version=self.machine.version,
            healing=self._healing.describe(self._membership.members),
            shares_storage=self._config.raft.reads_rest_on_disk,
            lost=self._losses.status(self.machine, self._applied),
        )

    def recent_records(self, topic: TopicNumber) -> Sequence[TopicRecord]:
        """Return the records of a topic that are in memory, stored or not.  The simulator checks them."""
        return self._records.recent(topic)

    @property
    def log_ends(self) -> tuple[LogIndex, LogIndex] | None:
        """The index of the last entry and of the last committed one; None if this node does not lead."""
        return None if self._leader_state is None else self._raft.ends

    @property
    def durable_commit(self) -> LogIndex:
        """As in `status`, but cheap enough to read for every message."""
        return self._raft.durable_commit

    def absent_holders(self) -> int | None:
        """Return for how many holders a new leader keeps a connection free; None if this node does not lead."""
        if self._leader_state is not None:
            return self._leader_state.absent_holders
        if self._raft.role is RaftRole.LEADER and not self.is_loading:
            return self.machine.session_count()
        return None

    def query_local(self, query: Query, now_ms: int) -> Answer:
        """Answer a query from the state of this node, which may be older than the leader's."""
        return self.machine.query(query, 0 if self._leader_state is None else self._leader_state.stamp_ms(now_ms))

    @property
    def lease_count(self) -> int:
        """Number of leases that this leader keeps: those of the sessions that it has seen."""
        return 0 if self._leader_state is None else self._leader_state.lease_count

    def matched(self) -> dict[NodeId, LogIndex]:
        """On a leader: return for each member the last index at which its log is known to match."""
        return {progress.node_id: progress.match for progress in self._raft.progress()}

    def state_hashes(self) -> StateHashes:
        """Return the last hashes of the state, for standbys."""
        return StateHashes(self.machine.version, self._hash_check.own, self.machine.access.revision)

    def access(self) -> AccessView:
        if self.is_loading:
            return NO_STATE
        if self._raft.leader_id and (self._leader_state is not None or self._raft.role is not RaftRole.LEADER):
            return AccessView.compared(self.machine.access, self._health.access_revision)
        return AccessView(self.machine.access, Freshness.LEADERLESS)

    @property
    def is_loading(self) -> bool:
        """Whether this node has no state yet: it reads its snapshot, or waits for the leader's."""
        return self._snapshots.is_loading

    # --- events -------------------------------------------------------------------------------------------------------------------

    def receive(self, message: PeerMessage) -> bool:
        """A peer's message arrived.  Return whether a turn must follow.

        An acknowledgement is processed at once, because most change nothing: the entry is committed already.  Over the limit, a
        message is dropped, as if the network had lost it: the sender repeats it.
        """
        if type(message) is AppendReply and not self._messages:
            self._raft.step(message)
            return self._raft.has_ready()
        if len(self._messages) < self._config.queues.peer_messages_max:
            self._messages.append(message)
        return True

    def follow(self, connection: int, message: Follow, rights: Rights = FULL_RIGHTS) -> None:
        """A connection follows a subscription from now on.  A later turn has the changes in `Effects.pushes`."""
        self._notifications.follow(connection, message, rights)

    def rights_changed(self, connection: int, rights: Rights) -> None:
        """The rights of a client's access token have changed."""
        self._notifications.rights_changed(connection, rights)

    def acknowledge(self, connection: int, message: Acknowledge) -> bool:
        """A client has processed the changes that were pushed on this connection.  Return whether a turn must follow."""
        return self._notifications.acknowledge(connection, message)

    def request(self, connection: int, message: Submit | KeepAlive | Ask | Administer, rights: Rights = FULL_RIGHTS) -> None:
        """A client's request arrived.  A later turn has the answer in `Effects.replies`.  `rights`: of the connection."""
        origin = Origin(connection, message.seq)
        self._connections.add(connection)
        if type(message) is Submit:
            if message.within:
                self._notifications.announcements.requested(origin, message.within)
            refused = self._proposals.submit(origin, message.command, rights, self.machine, is_ready=self._leader_state is not None)
            if refused is not None:
                self._answers.append((connection, refused))
        elif type(message) is KeepAlive:
            self._queue_read(Renewal(origin, message.session, message.generation, rights, message.attachment, message.acknowledged))
        elif type(message) is Ask:
            self._queue_read(QueryRead(origin, message.query, rights))
        elif type(message) is Administer:
            self._queue_admin_request(origin, message.request, rights)

    def _queue_admin_request(self, origin: Origin, request: Administration, rights: Rights) -> None:
        if self._raft.role is not RaftRole.LEADER:
            # Redirect instead of queueing: the client's rights are not checked here, and this node may be elected in the next loop
            # iteration.
            self._answers.append((origin.connection, Redirect(origin.seq, self._membership.leader_address())))
            return
        if rights.stored_hash and (self._leader_state is None or self.machine.access.are_outdated(rights)):
            self._refuse_request(origin, "Unavailable", "the leader must check the access token again; try again in a moment")
            return
        member = self._membership.members.get(request.node_id)
        about = "" if member is None else f"node {member.name!r}"
        if not self._rights_check.administration(origin, rights, request, about):
            return
        if (refusal := self._membership.ask(origin, request)) is not None:
            self._answers.append((origin.connection, refusal))

    def _queue_read(self, item: Renewal | QueryRead) -> None:
        if not self._reads.add(item, can_wait=self._can_delay_keep_alive(item)):
            self._refuse_request(
                item.origin, "Busy", "too many reads and keep-alives are waiting for a majority; try again in a moment"
            )

    def _can_delay_keep_alive(self, item: Renewal | QueryRead) -> bool:
        """Whether a keep-alive may wait for others, because each round is a write to a shared storage."""
        if not self._config.raft.reads_rest_on_disk or type(item) is not Renewal or self._leader_state is None:
            return False
        view = self.machine.session(item.session)
        return view is not None and view.ttl_ms >= GATHERED_TTL_MS_MIN

    def join(self, caller: PeerIdentity) -> None:
        """A node asks to join, or reports a new address.

        When the log has it, the node is in `Effects.members`.  If this node leads and refuses it, it is in `Effects.turned_away`.
        """
        self._membership.join(caller)

    def record_credentials(self, command: RecordCredentials) -> None:
        """On a ready leader: propose the command, unless the state has it.  It is dropped if that is not possible now."""
        if self._leader_state is not None and command != self.machine.access.credentials.needed:
            self._proposals.submit_own(command)

    def transfer_leadership(self, to: NodeId) -> None:
        """Hand leadership to another voter.  Raises `NotLeaderError`, `TransferRefused`."""
        self._membership.transfer(to)

    def connection_closed(self, connection: int) -> None:
        """A client's connection closed.  Its requests stay valid, because they belong to its session."""
        self._connections.discard(connection)
        self._notifications.connection_closed(connection)
        self._reads.queries.connection_closed(connection)
        self._proposals.may_be_abandoned = True

    def leader_connection_lost(self, peer: NodeId) -> None:
        """The connection to `peer` closed.  If `peer` leads, this node can campaign without an election timeout."""
        if peer == self._raft.leader_id and self._raft.role is not RaftRole.LEADER:
            if self._snapshots.is_loading:
                # This node has no state yet, so it lets the nodes that have one campaign first.
                self._raft.forget_leader()
            else:
                self._raft.leader_lost()

    def unreachable(self, peer: NodeId) -> None:
        """Sending to `peer` failed."""
        self._raft.unreachable(peer)

    def persisted(self, ack: PersistAck) -> bool:
        """The write of `Effects.persist` is durable.  Return whether a turn must follow."""
        self._awaits_write = False
        self._acknowledges = self._raft.role is not RaftRole.LEADER
        self._health.disk.written(has_entries=ack.last_index > self._raft.durable_index)
        self._raft.persisted(ack)
        self._records.stored("persist")
        self._proposals.stored()
        if self._snapshots.is_active and (installed := self._snapshots.installed(self.machine)) is not None:
            self._continue_from_snapshot(installed)
        return bool(self._work) or self._snapshots.is_active or self._raft.has_ready() or self.must_apply

    def _adopt_leader_state(self, adopted: Installed) -> None:
        """The state that this node lacked is on its disk: apply the node's own log from there."""
        metadata = adopted.info.metadata
        while self._waiting and self._waiting[0].index <= metadata.index:
            entry = self._waiting.popleft()
            if entry.kind == EntryKind.CONFIGURATION:
                self._membership.applied(entry, self._raft.apply_membership(entry))
        self._continue_from_snapshot(adopted)
        self._raft.snapshot_taken(metadata)

    def _continue_from_snapshot(self, installed: Installed) -> None:
        """Continue from a leader's snapshot, which has replaced the node's own on the disk."""
        metadata = installed.info.metadata
        self._log_check.installed(metadata.index, metadata.term)
        self.machine = installed.machine
        self._membership.installed(installed.info.members, metadata.index)
        self._applied = metadata.index
        self._raft.applied(metadata.index)
        self._records.reset(self.machine)
        self._schedule_all_components()

    def staged(self) -> None:
        """The write of `Effects.stage` is durable."""
        self._health.disk.request_finished()
        self._records.stored("stage")
        self._snapshots.staged()
        if (adopted := self._snapshots.adopted()) is not None:
            self._adopt_leader_state(adopted)

    def probed(self) -> bool:
        """The write for `Effects.probes_disk` is done.  Return whether a turn must follow, which is never the case."""
        self._health.disk.written()
        return False

    def disk_space_changed(self, space: DiskSpace) -> None:
        """The free space on the disk has changed."""
        self._health.measured(space)
        self._snapshots.space = space
        self._admission.evaluate(self._membership.members)
        self._schedule_all_components()

    def lost_entries_deleted(self) -> None:
        """An operator has deleted this node's copy of `Restored.lost`."""
        self._health.lost = None
        self._health.changed()

    def chunk_read(self, read: ChunkRead, chunk: Chunk | None) -> None:
        """The disk has answered one of `Effects.reads`."""
        self._health.disk.request_finished()
        self._snapshots.chunk_read(read, chunk)

    def records_read(self, read: RecordRead, records: Sequence[TopicRecord]) -> None:
        """The disk has answered one of `Effects.record_reads`.  Raises `StorageCorrupt`."""
        self._fetches.records_read(read, list(records), self.machine)

    def tick(self) -> None:
        """`tick_ms` have passed.  Several calls before a turn count once, because messages that arrived earlier come first."""
        self._ticks = 1

    # --- turns --------------------------------------------------------------------------------------------------------------------

    def turn(self, now_ms: int) -> Effects:
        """Do all waiting work, and return what the driver must carry out.  `now_ms`: monotonic milliseconds.

        Raises `NodeSuspect` if this node has lost entries that it had acknowledged, and `StateDiverged` if a majority has another
        state.  Then the driver records that in the storage and starts the node again: `Restored.wrong_state`.
        """
        effects = Effects()
        acknowledges, self._acknowledges = self._acknowledges, False
        overdue = bool(self._waiting) and not acknowledges and self.must_apply
        if (gap_ms := now_ms - self._lease_clock.last_ms) > STALL_MS:
            effects.facts.append(Stalled(gap_ms))
            self._membership.stalled(gap_ms // self._config.tick_ms)
        lease_ms = self._lease_clock.advance(now_ms)
        if self._timeline is not None:
            self._timeline.advance(now_ms)
        if self._answers:
            effects.replies.extend(self._answers)
            self._answers.clear()
        ticked = bool(self._ticks)
        if self._messages or self._ticks:
            self._step_messages()
        if ticked:
            self._report_dropped_messages(effects)
        if self._raft.has_changed:
            self._handle_role_change(effects)
        if self._work:
            self._lead_or_redirect(now_ms, lease_ms, effects, ticked=ticked)
        self._process_raft_output(effects)
        if overdue or (effects.persist is None and not effects.send):
            self._apply_committed_entries(now_ms, lease_ms, effects)
        elif effects.persist is not None and not acknowledges and self._raft.role is not RaftRole.LEADER:
            self._awaits_write = True
        if not self._catch_up.is_done and not self.is_loading:
            self._catch_up.update(self._applied)
        if effects.persist is not None:  # Check for a disk write again, because applying entries can add one.
            self._health.disk.requests_sent(1)
        if self._applied >= self._snapshots.check_at:
            self._snapshots.start_if_due(self.machine, self._membership.in_force)
        if self._work:
            self._run_components(now_ms, lease_ms, effects)
        if ticked or self._snapshots.is_active:
            if self._snapshots.is_active:
                self._snapshots.advance(effects)
            self._store_log_check(effects)
            self._advance_records(effects)
            self._health.disk.requests_sent((effects.stage is not None) + len(effects.reads))
        elif effects.persist is not None and self._records.is_due:
            self._advance_records(effects)
        if self._membership.members is not self._reported_members:
            self._reported_members = self._membership.members
            effects.members, effects.members_index = tuple(self._reported_members.values()), self._applied
        if ticked and self._health.disk.needs_probe:
            effects.probes_disk = True
            self._health.disk.requests_sent(1)
        if len(effects.replies) > 1:
            count = _answers_in_a_turn(effects.replies)
            self._answers[:0] = effects.replies[count:]
            del effects.replies[count:]
        return effects

    def last_batch(self) -> Batch | None:
        """Return the write of a node that stops cleanly; None if its disk has all committed entries.

        The other nodes can commit an entry, and this one can answer the client, before this node's disk has the entry.
        """
        if self._raft.durable_index >= self._raft.commit_index:
            return None
        if self._raft.installing is not None:
            return None  # the entries follow a leader's snapshot, which the disk may not have
        entries, hard_state = self._raft.last_write()
        return Batch(entries, hard_state)

    def _schedule_all_components(self) -> None:
        """Let the next turn serve all parts to which time, space, a new role or a new state matters."""
        self._work.update((LeaderState, Membership, Proposals, Reads, Notifications))

    def _lead_or_redirect(self, now_ms: int, lease_ms: int, effects: Effects, *, ticked: bool) -> None:
        """Propose the waiting commands, or redirect all requests if another node leads.  A leader that is not ready keeps them."""
        work, leader_state = self._work, self._leader_state
        if leader_state is None:
            if self._raft.role is not RaftRole.LEADER:
                self._redirect_queued_requests(effects)
            # Drop the pending work of the leader's components.  It is scheduled again when this node is a ready leader.
            work.difference_update((LeaderState, Membership, Proposals))
            return
        own = work.take(LeaderState)
        if own and not self._admission.refuses_control:
            leader_state.check_expiries(now_ms, lease_ms)
        if work.take(Membership):
            # A membership change may let all members support a newer state machine version, which the leader itself must propose.
            own = True
            effects.replies += self._membership.lead(ticked=ticked, machine_version=self.machine.version)
            effects.turned_away, self._membership.turned_away = self._membership.turned_away, []
            effects.facts += self._membership.take_facts()
        if work.take(Proposals) or own:
            self._proposals.propose(leader_state, self.machine, now_ms, effects, own=own)
        if Reads in work and (number := self._reads.begin(now_ms)) is not None:
            self._raft.read_index(number)

    def _run_components(self, now_ms: int, lease_ms: int, effects: Effects) -> None:
        """Serve the parts whose work may come from the entries of this turn."""
        work = self._work
        if work.take(Reads) and self._leader_state is not None:
            items = self._rights_check.reads(self._reads.take(self._applied), self.machine)
            items = self._reads.hold(items, lambda: self._proposals.abandoned_paths(self._connections))
            effects.replies += self._leader_state.answer(items, self._fetches, now_ms, lease_ms)
        if work.take(Notifications):
            effects.pushes += self._notifications.take_redirects(self._membership.leader_address())
            if self._leader_state is not None:
                pushes, replies = self._notifications.notify(self.machine, lease_ms)
                effects.pushes += pushes
                effects.replies += replies
        if work.take(RightsCheck):
            self._rights_check.report(effects)
        if work.take(Fetches):
            effects.record_reads, self._fetches.reads = self._fetches.reads, []
            effects.replies += self._fetches.replies
            effects.send += self._fetches.messages
            self._fetches.replies, self._fetches.messages = [], []
        if work.take(ClusterHealth):
            self._send_health_reports(effects)

    def _step_messages(self) -> None:
        messages, step, accepts_entries = self._messages, self._raft.step, self._health.accepts_entries
        # A health report is no sign of a leader: a node that has stepped down sends them, too.
        if messages and messages[-1].sender == self._raft.leader_id and type(messages[-1]) is not Vitals:
            self._health.leader_silent_ticks = 0
        while messages:
            message = messages.popleft()
            if not accepts_entries and _needs_space(message):
                # Drop the message, as if the network had lost it: the leader resends it until there is disk space.
                continue
            if type(message) in _SNAPSHOT_MESSAGES:
                self._handle_snapshot_message(message)  # type: ignore[arg-type]
            elif type(message) is Vitals:
                self._on_health_report(message)
            else:
                step(message)  # type: ignore[arg-type]
        if self._ticks:
            self._ticks = 0
            self._raft.tick()
            self._snapshots.tick()
            if (replacement := self._snapshots.replacement()) is not None:
                self._handle_snapshot_message(replacement)
            self._records.tick()
            self._healing.tick()
            self._health.tick()
            self._hash_check.tick()
            self._log_check.tick()
            self._membership.tick()
            self._notifications.tick()
            self._admission.evaluate(self._membership.members)
            self._schedule_all_components()

    # --- health reports -----------------------------------------------------------------------------------------------------------

    def _on_health_report(self, message: Vitals) -> None:
        # Check the log before checking that the sender is the leader: a new leader's first report arrives before its entries, so
        # this follower may not know yet that the sender leads.
        if self._log_check.receive_report(message):
            self._health.changed()
        if not self._health.receive_report(message):
            return
        self._admission.evaluate(self._membership.members)
        if self._raft.role is RaftRole.LEADER and (member := self._membership.members.get(message.sender)) is not None:
            self._losses.receive_report(message, member.name)
        if message.wants_state > 0 and self._raft.role is RaftRole.LEADER:
            self._proposals.fill_log(LogIndex(message.wants_state))
            self._snapshots.asked_for_state(message.sender, LogIndex(message.wants_state))
        if message.version != self.machine.version:
            return
        if self._raft.role is not RaftRole.LEADER:
            self._hash_check.learn(message.agreed)
        elif message.marks:
            self._hash_check.receive_hashes(message.sender, message.marks)
            self._check_states()

    def _send_health_reports(self, effects: Effects) -> None:
        own, agreed = self._hash_check.own, self._hash_check.agreed
        if receivers := self._health.receivers():
            self._log_check.report(self._health)
            reports = [self._health.report(to, self.machine.version, own, agreed) for to in receivers]
            effects.send = [*reports, *effects.send]
        effects.facts += self._health.take_facts()

    # --- snapshots ----------------------------------------------------------------------------------------------------------------

    def _handle_snapshot_message(self, message: InstallSnapshot | TransferMessage) -> None:
        snapshots = self._snapshots
        if not isinstance(message, InstallSnapshot):
            if type(message) is SnapshotOffer and not self._may_replace_log():
                return
            snapshots.receive(message)
            if isinstance(message, RecordsAsk) and message.term == self._raft.term:
                self._send_records_to_follower(message)
        elif snapshots.may_step(message) and self._may_replace_log():
            if snapshots.has_received_state:
                self._log_check.check_before_replacement()
            self._raft.step(message)
            if snapshots.stepped():
                # The snapshot, which replaces the machine, covers these committed entries.
                self._waiting.clear()

    def _may_replace_log(self) -> bool:
        """Whether a leader's snapshot may replace this node's log.  The leader offers it again.

        Not before the leader has reported and the logs are compared, and not while they contradict each other: this node may be the
        only one that still has some committed entries (`log_check`).  A node that has no entries need not wait.
        """
        if self._snapshots.lacks_state or self._applied == self._bootstrap_index:
            return True
        return self._health.has_leader_report and self._raft.forgotten is None

    def _send_records_to_follower(self, ask: RecordsAsk) -> None:
        """Send records to a follower.  A leader that is not ready does so too: it may need this follower to become ready."""
        if self._raft.role is RaftRole.LEADER and not self._snapshots.is_loading:
            self._fetches.serve_follower(ask, self.machine)

    def _send_raft_messages(self, messages: list[RaftMessage], effects: Effects) -> None:
        if full := self._admission.full:
            messages = [message for message in messages if not (message.to in full and _carries_entries(message))]
        if InstallSnapshot not in map(type, messages):
            effects.send.extend(messages)
            return
        for message in messages:
            if type(message) is InstallSnapshot:
                self._snapshots.wanted(message)
            else:
                effects.send.append(message)

    # --- records of topics --------------------------------------------------------------------------------------------------------

    def _store_log_check(self, effects: Effects) -> None:
        """Store the data of the log check: once a second if it has changed, and before a snapshot removes a part of the log."""
        stage, is_due = effects.stage, self._log_check.is_due
        if stage is None and is_due:
            stage = self._snapshots.start_empty_write()
        if stage is not None and (is_due or stage.publish is not None):
            effects.stage = msgspec.structs.replace(stage, remembered=self._log_check.to_store())

    def _advance_records(self, effects: Effects) -> None:
        """Add applied records to the next write, and request records from the disk for readers."""
        records, snapshots = self._records, self._snapshots
        if records.must_compare and not snapshots.is_loading:
            records.compare(self.machine)
        trim = not snapshots.is_sending
        # On a full disk, topic records are not written: they stay in the log and in memory.  No new messages are published
        # meanwhile.
        is_due = records.is_due and snapshots.space.level is not SpaceLevel.FULL
        # Deletions usually wait for another write.  If commands are refused, there may be none.
        frees_space = trim and records.has_trims and snapshots.space.runs_low
        needs_own_write = records.wants_write or frees_space
        if effects.persist is not None and (is_due or effects.publish is not None):
            snapshot = effects.persist.snapshot
            effects.taken = records.take("persist", self._applied if snapshot is None else snapshot.index, trim=trim)
        elif effects.stage is None and is_due and needs_own_write:
            effects.stage = snapshots.start_empty_write()
        # Write the topic records of applied entries before the records that came with a snapshot.  A storage ignores records that
        # are out of order within their topic.
        stage = effects.stage
        if stage is not None and (is_due or stage.publish is not None or stage.records):
            # If this node had no state, the snapshot may be ahead of the node's applied entries.  All topic records up to the
            # snapshot's index have arrived then, so use that index.
            reached = self._applied if stage.publish is None else max(self._applied, stage.publish.info.metadata.index)
            effects.stage = with_records(stage, records.take("stage", reached, trim=trim))

    @property
    def has_slices(self) -> bool:
        """Whether `work` has something to do now."""
        return self._snapshots.is_active and self._snapshots.has_work

    def work(self, items: int) -> bool:
        """Do about `items` items of the work between turns.  Return whether there is more."""
        self._snapshots.work(items)
        return self._snapshots.has_work

    @property
    def makes_many_objects(self) -> bool:
        """Whether `work` creates many long-lived objects, so that the garbage collector should pause."""
        return self._snapshots.makes_many_objects

    # --- output of Raft -----------------------------------------------------------------------------------------------------------

    @property
    def must_apply(self) -> bool:
        """Whether committed entries wait only for another turn.  The driver should start it after carrying out these effects."""
        if not self._waiting or (self._awaits_write and len(self._waiting) < WAITING_ENTRIES_MAX):
            return False
        return not self._snapshots.is_loading

    def _process_raft_output(self, effects: Effects) -> None:
        # While a node loads its state, it takes entries from Raft without a limit, so that it can keep voting and acknowledging.
        waiting = self._waiting
        while (len(waiting) < WAITING_ENTRIES_MAX or self._snapshots.is_loading) and (ready := self._raft.ready()) is not None:
            if ready.changed:
                self._handle_role_change(effects)
            if ready.persist is not None:
                assert effects.persist is None, "two writes in one turn"
                effects.persist = ready.persist
                if ready.persist.snapshot is not None:
                    effects.publish = self._snapshots.publish_installed(ready.persist.snapshot)
            self._send_raft_messages(ready.messages, effects)
            for state in ready.read_states:
                self._reads.confirm(state.context, state.index)
            waiting.extend(ready.committed)
            if ready.is_last:
                break

    def _apply_committed_entries(self, now_ms: int, lease_ms: int, effects: Effects) -> None:
        if self._waiting and not self._snapshots.is_loading:
            self._apply_batch(now_ms, lease_ms, effects)
            self._campaign_if_due()
            if Membership in self._work:
                self._process_raft_output(effects)  # Applying a membership change may have produced more Raft output.

    # --- roles --------------------------------------------------------------------------------------------------------------------

    def _handle_role_change(self, effects: Effects) -> None:
        role = self._role_term_and_leader()
        if role == self._known_role:
            return
        self._known_role = role
        effects.facts.append(RoleChanged(role[0].name.lower(), role[1], role[2]))
        if self._leader_state is not None and (role[0] is not RaftRole.LEADER or role[1] != self._leader_state.term):
            self._leader_state = None
        self._snapshots.role_changed()
        self._health.role_changed()
        self._hash_check.role_changed()
        self._log_check.role_changed()
        self._losses.role_changed()
        self._admission.role_changed(self._membership.members)
        if role[0] is not RaftRole.LEADER:
            self._redirect_unanswered_requests(effects)
        self._schedule_all_components()

    # --- facts --------------------------------------------------------------------------------------------------------------------

    def _report_dropped_messages(self, effects: Effects) -> None:
        total, reason = self._raft.dropped_messages
        if total > self._reported_drops:
            effects.facts.append(MessagesDropped(total - self._reported_drops, self._raft.last_dropped_sender, reason))
            self._reported_drops = total

    def has_work(self) -> bool:
        """Whether another turn would do something now, without a further event.

        Work that waits for something else does not count, or the driver would busy-loop.
        """
        if self._messages or self._ticks or self._answers or self._work or (self._waiting and self.must_apply):
            return True
        return self._snapshots.is_active and (self._snapshots.has_output or self._snapshots.has_work)

    # --- applying entries ---------------------------------------------------------------------------------------------------------

    def _apply_batch(self, now_ms: int, lease_ms: int, effects: Effects) -> None:
        """Apply entries, up to the limits of a turn, or to the next index at which all nodes record their state hash."""
        changes, waiting, apply, index = 0, self._waiting, self.machine.apply, self._applied
        until_noted = COMPARE_EVERY - index % COMPARE_EVERY
        for _ in range(min(APPLIED_PER_TURN, len(waiting), until_noted)):
            entry = waiting.popleft()
            index = entry.index
            if entry.kind != COMMAND or not entry.data:
                self._apply_raft_entry(entry, now_ms, lease_ms, effects)
                continue
            if entry.data[0] == HAS_NONCE:
                self._log_check.record_nonce(entry)
            if self._leader_state is None:
                (time_ms, command), origin = decode_entry(entry.data), NOBODY
            else:
                time_ms, command, origin = self._proposals.decode(entry)
            applied = apply(index, time_ms, command)
            if applied.effects is not None:
                changes += self._dispatch_side_effects(index, command, applied, lease_ms, effects)
            if type(command) is not Call:
                self._on_leader_command(index, command, effects)
            elif type(command.operation) is Purge:
                self._admission.cleanup.purged(command.attachment, command.operation)
            if self._leader_state is not None:
                self._answer_command(origin, command, applied, lease_ms, effects)
            if changes >= CHANGES_PER_TURN:
                break
        self._applied = index
        if not index % COMPARE_EVERY:
            self._record_state_hash(index)
        self._raft.applied(index)
        self._reads.applied()

    def _apply_raft_entry(self, entry: Entry, now_ms: int, lease_ms: int, effects: Effects) -> None:
        """Apply an entry of consensus: a change of the members, or an empty one, such as the first entry of a leader."""
        self._log_check.applied(entry)
        if entry.kind != COMMAND:
            before = self._membership.in_force
            effects.replies += self._membership.applied(entry, self._raft.apply_membership(entry))
            if self._leader_state is not None:
                effects.facts += changed_members(before, self._membership.in_force, entry.index)
        elif entry.term == self._raft.term and self._raft.role is RaftRole.LEADER:
            self._become_ready(entry, now_ms, lease_ms, effects)

    def _dispatch_side_effects(self, index: LogIndex, command: Command, applied: Applied, lease_ms: int, effects: Effects) -> int:
        """Pass on the side effects of an entry; return how many things it changed."""
        done, leader_state = applied.effects, self._leader_state
        assert done is not None
        if done.records:
            self._records.published(done.records)
        if done.trimmed:
            self._records.trimmed(done.trimmed)
        if leader_state is not None:
            if done.unsubscribed:
                self._notifications.ended(applied, command)
            if done.emitted:
                self._notifications.emitted(applied)
            for session in done.leased:
                leader_state.leased(session, lease_ms)
            for session in done.revoked:
                leader_state.revoked(session, lease_ms)
            for session in done.dismissed:
                leader_state.dismiss(session)
            for session in done.closed:
                leader_state.closed(session)
            for session in done.doubted:
                leader_state.doubts.watch(session, lease_ms)
        if done.closed and self._catch_up.is_done:
            effects.facts.append(SessionsEnded(index, tuple(done.closed), done.expired))
        if done.ended_by_operator is not None and self._catch_up.is_done:
            effects.facts.append(SessionDismissed(done.ended_by_operator))
        return done.work + done.effort

    def _on_leader_command(self, index: LogIndex, command: Command, effects: Effects) -> None:
        """Handle a command that a leader has proposed itself, after it was applied."""
        if type(command) is Tick and self._leader_state is not None:
            self._leader_state.ticked()
        elif type(command) is SetMachineVersion:
            if self._leader_state is not None:
                self._leader_state.raises_version = False
                self._schedule_all_components()
            if index > self._restored_commit:
                effects.facts.append(VersionRaised(index, self.machine.version))
                # Store the commit index now, or the next start of an idle node would take this entry for a new one.
                self._raft.keep_commit(index)

    def _answer_command(self, origin: Origin, command: Command, applied: Applied, lease_ms: int, effects: Effects) -> None:
        result = applied.result
        if type(result) is LockBroken:
            effects.facts.append(result)
        elif type(result) is AccessChanged:
            self._health.access_changed(result.revision)
        if origin is NOBODY:
            pass
        elif result is None:
            if type(command) is Call:
                self._pending.expect(command.attachment, command.request, origin)
                if type(operation := command.operation) is WorkSubmit:
                    self._notifications.announcements.called(origin, self.machine.index)
                elif type(operation) is WorkAwait:
                    self._notifications.announcements.called(origin, operation.work)
        elif (
            type(result) in _ANNOUNCED_RESULTS and isinstance(result, AnnouncedStruct) and result.audience and type(command) is Call
        ):
            self._notifications.announce(origin, command, result, self.machine, lease_ms)
        else:
            if (type(result) is SessionOpened or type(result) is DetachedOpened) and self._leader_state is not None:
                self._leader_state.heard(result.session, origin.connection)
                if type(result) is DetachedOpened and self._leader_state.is_ending(result.session):
                    result = _SESSION_ENDING_ERROR
            effects.replies.append((origin.connection, Reply(origin.seq, result)))
        if applied.effects is not None:
            for attachment, request, late in applied.effects.replies:
                waiting = self._pending.pop(attachment, request)
                if waiting is not None:
                    effects.replies.append((waiting.connection, Reply(waiting.seq, late)))

    def _become_ready(self, entry: Entry, now_ms: int, lease_ms: int, effects: Effects) -> None:
        if self._leader_state is None and self._has_caught_up():
            self._leader_state = LeaderState(
                entry.term,
                self.machine,
                self._reads,
                self._work,
                now_ms,
                lease_ms,
                self._timeline,
                self._connections,
                self._unix_ms,
            )
            self._schedule_all_components()
            self._health.access_changed(self.machine.access.revision)
            effects.facts.append(LeaderReady(entry.term, entry.index, self.machine.session_count()))

    def _has_caught_up(self) -> bool:
        """Propose what has become due while this node did not run.  Return whether it need not wait for that."""
        due = [] if self._timeline is None else self._timeline.catch_up(self.machine)
        if not due or self._admission.refuses_control:
            return True
        # Propose the overdue commands, followed by an empty entry.  This method is called again when the empty entry is applied.
        self._raft.propose([*(timestamp_prefix(time_ms) + encode_command(command) for time_ms, command in due), b""])
        self._schedule_all_components()
        return False

    def _record_state_hash(self, index: LogIndex) -> None:
        """Record the hash of the state, at an index at which all nodes do so."""
        if not self.machine.rolling_hash:
            return
        self._hash_check.record_own(index, self.machine.rolling_hash)
        self._health.changed()
        if self._raft.role is RaftRole.LEADER:
            self._check_states()

    def _check_states(self) -> None:
        if self._hash_check.compare_reports(self._raft.configuration):
            self._health.changed()
        self._health.add_facts(*self._hash_check.take_facts())

    # --- redirects ---------------------------------------------------------------------------------------------------------------

    def _redirect_unanswered_requests(self, effects: Effects) -> None:
        """Redirect clients that wait for an answer.  They retry at the next leader, and the command is applied once."""
        leader = self._membership.leader_address()
        for origin in [
            *self._pending.drain(),
            *self._proposals.drain_proposed(),
            *self._notifications.drain(),
            *self._fetches.drain(),
        ]:
            effects.replies.append((origin.connection, Redirect(origin.seq, leader)))

    def _redirect_queued_requests(self, effects: Effects) -> None:
        """Redirect all queued requests: this node does not lead."""
        leader = self._membership.leader_address()
        effects.replies += self._membership.drain(leader)
        self._notifications.redirect_subscribers()
        effects.replies.extend((origin.connection, Redirect(origin.seq, leader)) for origin in self._proposals.drain_waiting())
        for item in self._reads.drain():
            if not isinstance(item, ExpiryCheck):
                effects.replies.append((item.origin.connection, Redirect(item.origin.seq, leader)))

    def _role_term_and_leader(self) -> tuple[RaftRole, Term, NodeId]:
        return self._raft.role, self._raft.term, self._raft.leader_id

    def _refuse_request(self, origin: Origin, code: str, message: str) -> None:
        self._answers.append((origin.connection, Reply(origin.seq, Failed(code, message, {}))))


def _answers_in_a_turn(replies: Sequence[tuple[int, ServerMessage]]) -> int:
    """Return how many of these responses are within the limits of a turn."""
    size = 0
    for count, (_, reply) in enumerate(replies, 1):
        size += len(encode(reply))
        if count >= ANSWERS_PER_TURN or size >= ANSWER_BYTES_PER_TURN:
            return count
    return len(replies)


def _needs_space(message: PeerMessage) -> bool:
    """Whether a message needs more disk space than a vote."""
    return _carries_entries(message) or type(message) in (InstallSnapshot, SnapshotOffer, SnapshotChunk, RecordsPart)


def _carries_entries(message: PeerMessage) -> bool:
    """Whether a message has entries with content.  Entries without any are sent even to full disks: a new leader needs one."""
    return type(message) is Append and any(entry.data for entry in message.entries)
