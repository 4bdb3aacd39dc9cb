"""The output of a replica for its driver: the work to carry out after a turn, and the node's status."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from coord_core.errors import CoordError
from coord_core.protocol.members import Member
from coord_core.protocol.messages import DatabaseProblem, LostEntries, PeerIdentity, ServerMessage
from coord_core.raft.constants import NO_INDEX
from coord_core.raft.messages import Configuration
from coord_core.raft.outbox import Persist
from coord_core.replica.facts import Fact
from coord_core.replica.fetches import RecordRead
from coord_core.replica.record_buffer import RecordWrite
from coord_core.replica.snapshot_transfer import PeerMessage
from coord_core.storage.api import Batch
from coord_core.storage.snapshots import Publish, Staging
from coord_core.types import LogIndex, NodeId, Term


@dataclass(frozen=True, slots=True)
class ChunkRead:
    """Read a chunk from the disk for a follower."""

    to: NodeId
    staging: Staging
    seq: int


class Effects(msgspec.Struct):
    """The writes, reads and messages that the driver must carry out after a turn."""

    persist: Persist | None = None
    #: Part of the same transaction as `persist`: a leader's snapshot that replaces the log.
    publish: Publish | None = None
    #: A write of snapshot data, in a transaction separate from the log's.
    stage: Batch | None = None
    reads: Sequence[ChunkRead] = ()
    #: Whether to do an empty write, which checks that the disk of an idle node still accepts writes.
    probes_disk: bool = False
    #: Topic records to write, in the same transaction as `persist`.
    taken: RecordWrite | None = None
    record_reads: Sequence[RecordRead] = ()
    send: list[PeerMessage] = msgspec.field(default_factory=list)
    replies: list[tuple[int, ServerMessage]] = msgspec.field(default_factory=list)
    #: Change notifications for subscribed clients, by connection.  Send them to a client after its `replies`.
    pushes: list[tuple[int, ServerMessage]] = msgspec.field(default_factory=list)
    facts: list[Fact] = msgspec.field(default_factory=list)
    #: The nodes to connect to, and the index of the applied entry that lists them; None if nothing changed.  The event loop must
    #: update its connections before it sends the messages in `send`.
    members: tuple[Member, ...] | None = None
    members_index: LogIndex = NO_INDEX
    #: Nodes that asked to join and were refused, with the reason.
    turned_away: Sequence[tuple[PeerIdentity, CoordError]] = ()

    def batch(self) -> Batch | None:
        """Return the transaction that `persist` asks for."""
        persist = self.persist
        if persist is None:
            return None
        return with_records(Batch(persist.entries, persist.hard_state, publish=self.publish), self.taken)


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    """A node's view of itself.  Immutable, so any thread may read it."""

    role: str
    term: Term
    leader: Member | None
    #: The members of the current configuration.
    members: tuple[Member, ...]
    configuration: Configuration
    commit_index: LogIndex
    applied_index: LogIndex
    last_index: LogIndex
    sessions: int
    #: Whether this node leads and accepts commands.
    ready: bool
    #: The indexes of the node's last snapshot, and of the first entry of its log.
    snapshot_index: LogIndex
    first_index: LogIndex
    #: The commit index that this node would know after a crash.
    durable_commit: LogIndex
    #: Why this leader refuses new commands (full or hung disks); empty if it accepts them or does not lead.
    refuses: str = ""
    #: The highest commit index that a leader has reported since this node started; 0 before the first report.
    heard_commit: LogIndex = NO_INDEX
    #: Whether this node has yet to apply what was committed when it first heard from a leader (`catch_up`).
    is_catching_up: bool = False
    #: Whether this node has no state yet: it reads its snapshot, or waits for the leader's.
    is_loading: bool = False
    #: For how long this node's disk has not answered, if it hangs; otherwise 0.
    disk_hangs_ms: int = 0
    #: Nodes whose disks do not answer.  A follower lists only itself.  A leader also lists the nodes that report a hung disk to it.
    hung_disks: tuple[NodeId, ...] = ()
    #: Nodes with little disk space.  A follower lists only itself.  A leader also lists the nodes that report low space to it.
    low_disks: tuple[NodeId, ...] = ()
    #: Nodes with slow disks, and their write times in milliseconds.  A follower lists only itself.  A leader also lists the nodes
    #: that report a slow disk to it.
    slow_disks: Mapping[NodeId, int] = field(default_factory=dict)
    #: On a leader: the nodes that need a snapshot, because the leader's log no longer has the entries that they lack.
    copying: tuple[NodeId, ...] = ()
    #: On a leader: the nodes that have answered it within an election timeout or two.
    heard: tuple[NodeId, ...] = ()
    #: Whether this node is receiving a snapshot from its leader.
    is_copying: bool = False
    #: Whether this node rejects its leader's entries, because the leader's log contradicts entries that this node has committed.
    contradicts_leader: bool = False
    #: The version of the state machine.
    machine_version: int = 0
    #: A status text on how the node is repairing its diverged state machine; empty if the state is valid.
    healing: str = ""
    #: The database that the nodes share (empty for a local disk), and the number of the takeover that made this node the active
    #: one.
    engine: str = ""
    epoch: int = 0
    #: The wrong settings of that database.
    database_problems: tuple[DatabaseProblem, ...] = ()
    #: Whether the node's disk is a storage that it shares with other nodes, such as a database.
    shares_storage: bool = False
    #: Acknowledged entries that a majority has lost.
    lost: LostEntries | None = None
    #: The index at which the cluster's log began.
    bootstrap_index: int = 0


def with_records(batch: Batch, taken: RecordWrite | None) -> Batch:
    if taken is None:
        return batch
    return msgspec.structs.replace(batch, records=[*taken.records, *batch.records], records_index=taken.index, trims=taken.trims)
