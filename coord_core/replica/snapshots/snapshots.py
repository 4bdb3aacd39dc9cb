"""All work with snapshots on one node: taking, loading, sending, receiving and installing them.

Every node takes its own snapshots (`snapshot_capture` decides when).  Then it compacts the log, except for its last part, even if a
follower lags.  A follower that needs removed entries gets the leader's snapshot (`snapshot_transfer`).

The rules:

- One write of this module is outstanding at a time (`Effects.stage`), beside that of consensus.  A snapshot is published in the
  write that compacts the log, when all its chunks are staged and the log on the disk reaches it.
- A leader's snapshot is installed in the write of consensus that replaces the log.  Consensus gets it when it is staged, read and
  verified.  The old machine stays until that write is durable.  Then the new one replaces it.
- Long work runs in `work`, in slices between turns: encoding, reading, and freeing replaced state.
- A leader's snapshot is complete when the records of its topics have arrived too.  Its machine lists them.
- The members in a snapshot are those at its index: the applied configuration, never a newer one.
- A node without a state (`healing`) publishes a leader's snapshot as its own, and keeps its log.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from coord_core.errors import LOG_DIVERGED
from coord_core.machine import Machine, tear_down
from coord_core.protocol.members import Member
from coord_core.raft.messages import InstallSnapshot, SnapshotMetadata
from coord_core.raft.node import RaftNode
from coord_core.raft.state import RaftRole
from coord_core.replica.config import SnapshotConfig
from coord_core.replica.effects import ChunkRead, Effects
from coord_core.replica.facts import Fact, MachineLoaded, SnapshotAbandoned, SnapshotInstalled, SnapshotTaken, StateReplaced
from coord_core.replica.snapshot_transfer import (
    PeerMessage,
    RecordsAsk,
    RecordsPart,
    SnapshotAck,
    SnapshotChunk,
    SnapshotOffer,
    TransferMessage,
)
from coord_core.replica.snapshots.snapshot_capture import Growth, SnapshotCapture, is_due, is_due_early, is_tight, offer_fits
from coord_core.replica.snapshots.snapshot_loader import SnapshotLoader
from coord_core.replica.snapshots.snapshot_receiver import SnapshotReceiver, acknowledgement
from coord_core.replica.snapshots.snapshot_sender import SnapshotSender
from coord_core.storage.api import Batch, Restored
from coord_core.storage.disk_space import ENTRY_ROW_BYTES, UNMEASURED, DiskSpace, SpaceLevel
from coord_core.storage.snapshots import Chunk, Publish, SnapshotInfo, Staging
from coord_core.types import LogIndex, NodeId, TopicNumber

#: Number of log entries that are removed from memory in one step: removing fifty thousand at once would block the event loop for
#: too long.
COMPACTED_PER_SLICE = 4_096

#: Entries between two checks whether a snapshot is due.
_CHECK_INTERVAL_ENTRIES = 64

#: A follower stops waiting for the rest of a snapshot after this many retry intervals.
_RECEIVE_TIMEOUT_RETRIES = 20

#: While disk space is tight, the log that is kept for followers takes at most the free space divided by this.
_TRAILING_SHARE = 64

#: After a snapshot has turned out too large for the disk, the next one waits for this long.
_TOO_LARGE_PAUSE_TICKS = 200

MakeMachine = Callable[[], Machine]


@dataclass(frozen=True, slots=True)
class Installed:
    """The state and the snapshot that replace those of this node."""

    machine: Machine
    info: SnapshotInfo


class Snapshots:
    """The snapshots of one node.  The replica passes events in, and carries out the output."""

    def __init__(
        self,
        config: SnapshotConfig,
        raft: RaftNode,
        restored: Restored,
        make_machine: MakeMachine,
        record_ends: dict[TopicNumber, int],
    ) -> None:
        """`record_ends`: up to which offset this node has the records of each topic.  `record_buffer` shares this dict."""
        self._config = config
        self._raft = raft
        self._make_machine = make_machine
        self._next_staging = restored.next_staging
        stored = restored.snapshot
        #: The node's current complete snapshot on the disk.  None if it has only the bootstrap snapshot.
        self._published: tuple[Staging, SnapshotInfo] | None = None if stored is None else (stored.staging, stored.info)
        self.index: LogIndex = restored.bootstrap.snapshot.index if stored is None else stored.info.metadata.index
        # Approximate size of the entries since the snapshot that this node applied while it was a standby.  These entries are not
        # in its log.
        self._followed_bytes = 0 if restored.reached is None else restored.reached.log_bytes
        # The estimate for the current snapshot if this process has taken it, else its size.  The difference of two estimates shows
        # how much the state has shrunk, even if both are too low.
        self._state_bytes = 0 if stored is None else stored.info.size
        # The estimate for the state at the last check whether a snapshot is due.
        self._estimated_bytes = self._state_bytes
        self._pause_ticks = 0
        self._record_ends = record_ends
        #: The free space on the disk.
        self.space: DiskSpace = UNMEASURED
        #: Whether any snapshot work is under way.  If not, the replica's loop skips this object.
        self.is_active = stored is not None
        #: The applied index at which to check whether a snapshot is due.
        self.check_at: LogIndex = self.index
        #: Whether the node has no valid state: the one on its disk is wrong, and a leader's snapshot must replace it.
        self.lacks_state = restored.wrong_state is not None
        self._lacks_log = restored.wrong_state is not None and restored.wrong_state.reason.startswith(LOG_DIVERGED)
        #: A node whose state has diverged needs a leader's snapshot at this index or later.  The index is above all entries that
        #: the node ever had: wrong entries may have caused the divergence, and must not be applied again.
        self.state_from = LogIndex(max(raft.last_index, restored.remembered.until) + 1)
        #: Loads the node's own snapshot after a start.
        self._loader: SnapshotLoader | None = None
        if stored is not None and not self.lacks_state and restored.reached is None:
            self._loader = SnapshotLoader(make_machine(), stored.chunks)
        self._capture: SnapshotCapture | None = None
        self._receiver: SnapshotReceiver | None = None
        #: A received snapshot that Raft has accepted, until the write that replaces the log is durable.
        self._installing: SnapshotReceiver | None = None
        #: A received snapshot that replaces this node's diverged state, until the write that makes it the current one is durable.
        self._adopting: SnapshotReceiver | None = None
        #: Set if a follower without a state needs a newer snapshot than this leader has: the lowest index that the new snapshot may
        #: have.
        self._wanted_from: LogIndex | None = None
        self._sender = SnapshotSender(config, raft)
        #: Called when the outstanding write is durable; None: no write is outstanding.
        self._when_staged: Callable[[], None] | None = None
        #: Snapshots on the disk that are to be deleted as soon as they are no longer being sent.
        self._unneeded: list[Staging] = []
        self._compact_to: LogIndex = LogIndex(0)
        self._replaced: deque[Machine] = deque()
        self._messages: list[PeerMessage] = []
        self._facts: list[Fact] = []

    # --- the state machine --------------------------------------------------------------------------------------------------------

    def first_machine(self) -> Machine:
        """Return the machine with which a node starts that has none.  It may still be loading."""
        return self._make_machine() if self._loader is None else self._loader.machine

    @property
    def is_loading(self) -> bool:
        """Whether there is no state yet: the snapshot is being read, or a leader's must arrive.  Then no entry may be applied."""
        return self._loader is not None or self.lacks_state

    @property
    def makes_many_objects(self) -> bool:
        """Whether `work` creates many long-lived objects, which a garbage collector would scan again and again."""
        return self._loader is not None or self._receiver is not None

    @property
    def is_receiving(self) -> bool:
        """Whether a leader's snapshot is on its way to this node, or on its way to the disk."""
        return self._receiver is not None or self._installing is not None

    # --- events ------------------------------------------------------------------------------------------------------------------

    def receive(self, message: TransferMessage) -> None:
        """Handle a message about a transfer.  Messages that are useless now are dropped, because the sender repeats them."""
        self.is_active = True
        if message.term != self._raft.term:
            return
        if isinstance(message, SnapshotAck):
            if self._raft.role is RaftRole.LEADER:
                self._sender.acknowledged(message)
        elif isinstance(message, RecordsAsk):
            self._sender.records_requested(message.sender)
        elif self._installing is None and self._adopting is None:
            if isinstance(message, SnapshotOffer) and message.sender == self._raft.leader_id:
                self._on_offer(message)
            elif isinstance(message, SnapshotChunk) and self._receiver is not None:
                self._receiver.receive_chunk(message)
            elif isinstance(message, RecordsPart) and self._receiver is not None:
                self._receiver.receive_records(message)

    def may_step(self, message: InstallSnapshot) -> bool:
        """Whether consensus may get this message: the whole snapshot has arrived, or this node does not need it."""
        metadata = message.metadata
        if metadata.index <= self._raft.commit_index or self._raft.term_at(metadata.index) == metadata.term:
            return True
        receiver = self._receiver
        is_here = receiver is not None and receiver.is_complete and receiver.info.metadata == metadata
        return is_here and self._installing is None and self._when_staged is None

    def wanted(self, message: InstallSnapshot) -> None:
        """On a leader: a follower needs entries that are removed, so send it the snapshot."""
        if self.lacks_state:
            # The published snapshot has a diverged state, so it must not be sent.
            self._raft.report_snapshot(message.to, ok=False)
            return
        if self._published is None or self._published[1].metadata.index != message.metadata.index:
            # Treat the snapshot as sent: every node has the bootstrap snapshot, so replication can continue with the entries after
            # it.
            self._raft.report_snapshot(message.to, ok=True)
            return
        self.is_active = True
        self._sender.begin(message.to, *self._published)

    def asked_for_state(self, follower: NodeId, index: LogIndex) -> None:
        """On a leader: a follower without a state needs a snapshot at `index` or later.  If there is none, take one."""
        if self.lacks_state:
            return
        if self._published is not None and self.index >= index:
            self.is_active = True
            self._sender.send_state(follower, *self._published)
        else:
            self._wanted_from, self.check_at = index, self.index

    def role_changed(self) -> None:
        self._sender.end_all()
        self._wanted_from = None

    def tick(self) -> None:
        self._sender.tick()
        self._pause_ticks = max(self._pause_ticks - 1, 0)
        if self.space.runs_low or self.space.low_bytes:
            self.check_at = self.index  # do not wait for more entries: they may be refused, or large
        receiver = self._receiver
        if receiver is not None:
            receiver.idle_ticks += 1
            is_late = receiver.idle_ticks >= _RECEIVE_TIMEOUT_RETRIES * self._config.retry_ticks and not self.has_received_state
            if is_late or not self._needs_snapshot(receiver.info.metadata.index):
                # The node no longer needs the partly received snapshot, or the snapshot's sender is gone.  Drop it, so that the
                # node can take a snapshot of its own.
                self._drop_received_snapshot()

    def chunk_read(self, read: ChunkRead, chunk: Chunk | None) -> None:
        self._sender.chunk_read(read, chunk)

    def staged(self) -> None:
        """The write of `Effects.stage` is durable."""
        then, self._when_staged = self._when_staged, None
        assert then is not None, "nothing was to be staged"
        then()

    # --- installing --------------------------------------------------------------------------------------------------------------

    def stepped(self) -> bool:
        """Consensus got an InstallSnapshot.  Return whether it has accepted it; then its earlier committed entries are obsolete."""
        if self._raft.installing is None or self._installing is not None:
            return False
        receiver, self._receiver = self._receiver, None
        assert receiver is not None, "a snapshot is installed that is not here"
        assert receiver.is_complete, "a snapshot is installed that is not whole"
        self._installing = receiver
        self._abandon_own_snapshot("the leader's is installed")
        return True

    def publish_installed(self, metadata: SnapshotMetadata) -> Publish:
        """Return the snapshot to publish in the write that replaces the log."""
        installing = self._installing
        assert installing is not None, "a snapshot is written that was not stepped"
        assert installing.info.metadata == metadata, "another snapshot is written than the one that was stepped"
        return Publish(installing.staging, installing.info, metadata.index, metadata.term, replaces_log=True)

    def installed(self, former: Machine) -> Installed | None:
        """A write of consensus is durable.  If it installed a snapshot, return what replaces the machine `former`."""
        receiver = self._installing
        if receiver is None or self._raft.installing is not None:
            return None
        self._installing = self._loader = None
        self._replaced.append(former)
        self._set_current_snapshot(receiver.staging, receiver.info)
        self._compact_to = LogIndex(0)
        self._facts.append(SnapshotInstalled(self.index, receiver.info.size))
        self._mark_state_replaced()
        return Installed(receiver.loader.machine, receiver.info)

    # --- replacing a wrong state -------------------------------------------------------------------------------------------------

    @property
    def has_received_state(self) -> bool:
        """Whether the snapshot that replaces the missing state has arrived.  This node's log may not reach it yet."""
        if self._adopting is not None:
            return True
        return self.lacks_state and self._receiver is not None and self._receiver.is_complete

    def _replacement_state_snapshot(self) -> SnapshotReceiver | None:
        """Return the leader's snapshot, if this node's durable and committed log reaches it.

        Otherwise `replacement` may be possible.
        """
        receiver = self._receiver
        if not self.lacks_state or receiver is None or not receiver.is_complete:
            return None
        return receiver if min(self._raft.commit_index, self._raft.durable_index) >= receiver.info.metadata.index else None

    def _write_replacement_state(self) -> Batch | None:
        receiver = self._replacement_state_snapshot()
        if receiver is None:
            return None
        self._adopting, self._receiver = receiver, None
        self._when_staged = _noop
        # Drop the whole log before the snapshot: those entries may be wrong, so no follower must get them.
        metadata = receiver.info.metadata
        return Batch(publish=Publish(receiver.staging, receiver.info, metadata.index, metadata.term))

    def replacement(self) -> InstallSnapshot | None:
        """Return the snapshot that must replace the log, too, because the leader does not have the committed entries in it."""
        receiver, raft = self._receiver, self._raft
        if not self.lacks_state or receiver is None or not receiver.is_complete:
            return None
        if not raft.awaits_log and raft.forgotten is None:
            return None
        if not raft.leader_id:
            return None  # consensus would drop a message without a sender as invalid
        return InstallSnapshot(sender=raft.leader_id, to=raft.node_id, term=raft.term, metadata=receiver.info.metadata)

    def adopted(self) -> Installed | None:
        """A write of this module is durable.  If it has replaced the missing state, return the new one."""
        receiver, self._adopting = self._adopting, None
        if receiver is None:
            return None
        self._set_current_snapshot(receiver.staging, receiver.info)
        self._compact_to = self.index
        self._mark_state_replaced()
        return Installed(receiver.loader.machine, receiver.info)

    def _mark_state_replaced(self) -> None:
        """The published snapshot came from a leader, so this node has a valid state again."""
        if self.lacks_state:
            self.lacks_state = False
            self._facts.append(StateReplaced(self.index, self._lacks_log))

    def _needs_snapshot(self, index: LogIndex) -> bool:
        """Whether this node needs a leader's snapshot at `index`."""
        return index >= self.state_from if self.lacks_state else index > self._raft.commit_index

    # --- turns --------------------------------------------------------------------------------------------------------------------

    def start_if_due(self, machine: Machine, members: Iterable[Member]) -> None:
        """Start a snapshot of the current state, if one is due."""
        index = self._raft.applied_index
        self.check_at = LogIndex(index + min(self._config.entries, _CHECK_INTERVAL_ENTRIES))
        if self._capture is not None or self._receiver is not None or self._installing is not None:
            return
        if self.is_loading or self._when_staged is not None or self._pause_ticks:
            return
        self._estimated_bytes = machine.estimate_snapshot_bytes()
        if not is_due(self._log_growth(), self._config, self.space, machine) and not self._frees_space():
            return
        self.is_active = True
        term = self._raft.term_at(index)
        assert term is not None, "the last entry applied is held"
        metadata = SnapshotMetadata(index, term, self._raft.configuration)
        self._capture = SnapshotCapture(self._config, self._allocate_snapshot_id(), metadata, tuple(members), machine)

    def advance(self, effects: Effects) -> None:
        """Add the snapshot writes, reads and messages that are due to the turn's effects."""
        self._abandon_if_over_limit()
        effects.stage = self._next_write()
        sender = self._sender
        effects.send += [*self._messages, *sender.messages]
        effects.reads = sender.reads.copy()
        effects.facts += [*self._facts, *sender.facts]
        for output in (self._messages, self._facts, sender.messages, sender.reads, sender.facts):
            output.clear()
        under_way = (self._capture, self._receiver, self._installing, self._adopting, self._when_staged)
        self.is_active = self.has_output or self.has_work or sender.is_active or any(each is not None for each in under_way)

    def _next_write(self) -> Batch | None:
        if self._when_staged is not None:
            return None
        return (
            self._write_received_snapshot()
            or self._write_replacement_state()
            or self._write_own_snapshot()
            or self._write_snapshot_deletion()
        )

    def start_empty_write(self) -> Batch | None:
        """Return an empty write, to which the caller adds records, if none is outstanding."""
        if self._when_staged is not None:
            return None
        self._when_staged = _noop
        self.is_active = True
        return Batch()

    @property
    def is_sending(self) -> bool:
        """Whether a follower is being sent a snapshot, and the records that belong to it.  An unanswered offer reads none."""
        return self._sender.has_accepted_transfer

    @property
    def has_output(self) -> bool:
        """Whether a turn would have output of this object."""
        if self._messages or self._facts or self._sender.has_output:
            return True
        return self._when_staged is None and self._has_pending_write()

    # --- between turns -----------------------------------------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        return (
            self._loader is not None
            or bool(self._replaced)
            or self._raft.first_index <= self._compact_to
            or (self._receiver is not None and self._receiver.loader.has_work)
            or (self._capture is not None and self._capture.has_work)
        )

    def work(self, items: int) -> None:
        """Do about `items` items of the work between turns."""
        if self._loader is not None:
            if self._loader.step_to_end(items):
                self._loader = None
                self._facts.append(MachineLoaded(self.index))
        elif self._receiver is not None and self._receiver.loader.has_work:
            self._receiver.loader.step(items)
            self._acknowledge_chunks(self._receiver)
        elif self._raft.first_index <= self._compact_to:
            self._raft.compact(LogIndex(min(self._compact_to, self._raft.first_index - 1 + COMPACTED_PER_SLICE)))
        elif self._capture is not None and self._capture.has_work:
            self._capture.step(items)
        elif self._replaced and not tear_down(self._replaced[0], items):
            self._replaced.popleft()

    # --- the node's own snapshot -------------------------------------------------------------------------------------------------

    def _log_growth(self) -> Growth:
        size = self._raft.bytes_since(self.index) + self._followed_bytes
        last_size = None if self._published is None else self._published[1].size
        entries_wanted = None if self._wanted_from is None else self._wanted_from - self.index
        return Growth(self._raft.applied_index - self.index, size, last_size, entries_wanted)

    def _frees_space(self) -> bool:
        """Whether disk space is tight, and a snapshot would help."""
        raft, size = self._raft, self._estimated_bytes
        if not is_tight(size, self.space) or raft.applied_index <= self.index or raft.first_index <= self._compact_to:
            return False
        start, end = LogIndex(raft.first_index - 1), self._trailing_index()
        log_bytes = raft.bytes_since(start) - raft.bytes_since(end) + ENTRY_ROW_BYTES * (end - start) + self._followed_bytes
        return is_due_early(size, log_bytes + self._state_bytes - size, self.space)

    def _trailing_index(self) -> LogIndex:
        """Return the index up to which a snapshot would compact the log."""
        entries, size = self._config.trailing_entries, self._config.trailing_bytes
        if is_tight(self._estimated_bytes, self.space):
            share = self.space.free_bytes // _TRAILING_SHARE
            entries, size = min(entries, share // ENTRY_ROW_BYTES), min(size, share)
        return self._raft.trailing_index(entries, size)

    def _write_own_snapshot(self) -> Batch | None:
        capture = self._capture
        if capture is None:
            return None
        if capture.has_chunks:
            self._when_staged = _noop
            return Batch(stage=capture.take())
        if not capture.is_encoded or self._raft.durable_index < capture.metadata.index:
            return None
        return self._write_snapshot_completion(capture)

    def _write_snapshot_completion(self, capture: SnapshotCapture) -> Batch:
        info = capture.info()
        log_index = LogIndex(min(info.metadata.index, self._trailing_index()))
        log_term = self._raft.term_at(log_index)
        assert log_term is not None, "what is kept is held"
        self._when_staged = lambda: self._on_snapshot_published(capture, info, log_index)
        return Batch(publish=Publish(capture.staging, info, log_index, log_term))

    def _on_snapshot_published(self, capture: SnapshotCapture, info: SnapshotInfo, log_index: LogIndex) -> None:
        assert self._capture is capture, "a snapshot is not given up while it is published"
        self._capture = None
        self._set_current_snapshot(capture.staging, info)
        self._state_bytes = capture.estimated_bytes
        self._raft.snapshot_taken(info.metadata)
        self._compact_to = log_index
        self._facts.append(SnapshotTaken(self.index, info.size, log_index))

    def _abandon_if_over_limit(self) -> None:
        if self._capture is None:
            return
        if self.space.level is SpaceLevel.FULL and not self._capture.is_encoded:
            self._abandon_own_snapshot("the disk is full")
        elif self._capture.outgrows(self.space) and not self._capture.is_encoded:
            self._abandon_own_snapshot("it is too large for the free disk space")
            self._pause_ticks = _TOO_LARGE_PAUSE_TICKS
        elif self._capture.exceeds_pending_limit:
            self._abandon_own_snapshot("the disk is slower than the changes of the state")

    def _abandon_own_snapshot(self, reason: str) -> None:
        capture, self._capture = self._capture, None
        if capture is not None:
            capture.abandon()
            self._unneeded.append(capture.staging)
            self._facts.append(SnapshotAbandoned(capture.metadata.index, reason))

    # --- a leader's snapshot -----------------------------------------------------------------------------------------------------

    def _on_offer(self, offer: SnapshotOffer) -> None:
        info = offer.info
        if not self._needs_snapshot(info.metadata.index):
            # Acknowledge all chunks, to end the transfer.  The leader learns the follower's real progress from Raft.
            self._messages.append(acknowledgement(offer, info.chunks))
            return
        if self._receiver is not None and self._receiver.is_redundant(offer, self._config.retry_ticks):
            return
        if not self._has_space_for(info):
            # The disk lacks space for the snapshot.  The leader will offer it again.
            return
        if self._when_staged is not None and self._receiver is None:
            # This offer would abandon a snapshot whose write is outstanding, so ignore it.
            return
        if self._receiver is None or self._receiver.info.sha256 != info.sha256:
            self._abandon_own_snapshot("the leader's arrives")
            self._drop_received_snapshot()
            staging, machine = self._allocate_snapshot_id(), self._make_machine()
            self._receiver = SnapshotReceiver(offer, staging, machine, self._record_ends, self._messages)
        self._receiver.offered(offer)

    def _has_space_for(self, info: SnapshotInfo) -> bool:
        if self._receiver is not None and self._receiver.info.sha256 == info.sha256:
            return self.space.level is not SpaceLevel.FULL  # it did fit, and a part of it has taken space since
        return offer_fits(info.size, self.space)

    def _drop_received_snapshot(self) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            self._unneeded.append(receiver.staging)
            self._replaced.append(receiver.loader.machine)

    def _write_received_snapshot(self) -> Batch | None:
        receiver = self._receiver
        if receiver is None or not receiver.has_write:
            return None
        self._when_staged = lambda: self._on_received_part_written(receiver)
        return receiver.take_write(self._config.stage_bytes)

    def _on_received_part_written(self, receiver: SnapshotReceiver) -> None:
        receiver.written()
        if receiver is self._receiver:
            self._acknowledge_chunks(receiver)

    def _acknowledge_chunks(self, receiver: SnapshotReceiver) -> None:
        if not receiver.acknowledge():
            # The checksum is wrong: the chunks belong to different snapshots, or the leader has a bug.  The next offer starts
            # again.
            self._drop_received_snapshot()

    # --- cleaning up -------------------------------------------------------------------------------------------------------------

    def _set_current_snapshot(self, staging: Staging, info: SnapshotInfo) -> None:
        """The snapshot is on the disk as the node's own."""
        if self._published is not None:
            self._unneeded.append(self._published[0])
        self._published = (staging, info)
        self.index = info.metadata.index
        self._state_bytes = info.size
        self._followed_bytes = 0
        self._wanted_from = None

    def _write_snapshot_deletion(self) -> Batch | None:
        discard = self._deletable_snapshot_ids()
        if not discard:
            return None
        self._unneeded = [staging for staging in self._unneeded if staging not in discard]
        self._when_staged = _noop
        return Batch(discard=discard)

    def _deletable_snapshot_ids(self) -> list[Staging]:
        in_use = self._sender.in_use()
        return [staging for staging in self._unneeded if staging not in in_use]

    def _has_pending_write(self) -> bool:
        capture = self._capture
        if self._receiver is not None and self._receiver.has_write:
            return True
        if capture is not None and (
            capture.has_chunks or (capture.is_encoded and self._raft.durable_index >= capture.metadata.index)
        ):
            return True
        return self._replacement_state_snapshot() is not None or bool(self._deletable_snapshot_ids())

    def _allocate_snapshot_id(self) -> Staging:
        staging = self._next_staging
        self._next_staging = Staging(staging + 1)
        return staging


def _noop() -> None:
    """Do nothing after the write."""
