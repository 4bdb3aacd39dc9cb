"""The settings of a replica."""

from dataclasses import dataclass, field

from coord_core.machine import CHUNK_BYTES_MAX
from coord_core.raft.config import RaftConfig
from coord_core.replica.request_queues import QueueLimits

_MIB = 1024 * 1024

PUSHED_RECORDS_MAX = 256


@dataclass(frozen=True, slots=True)
class SnapshotConfig:
    """When a node takes a snapshot, how much of the log it keeps then, and how it transfers snapshots."""

    #: A snapshot is due after this many applied entries, or this many bytes of them.  But it is not taken before the log has grown
    #: by the size of the last snapshot: a large state should not be written often for a few entries.
    entries: int = 50_000
    bytes: int = 64 * _MIB
    #: How much of the log before the applied index is kept, in entries and in bytes.  A follower that lags by less needs no
    #: snapshot.  The log is compacted even if a follower lags by more.
    trailing_entries: int = 10_000
    trailing_bytes: int = 16 * _MIB
    #: Size of a snapshot chunk.  A chunk must fit into a frame between nodes.
    chunk_bytes: int = CHUNK_BYTES_MAX
    #: Bytes of snapshot chunks that one transaction writes.  A commit of the log may have to wait for that transaction.
    stage_bytes: int = _MIB
    #: Encoding a snapshot pauses when this many bytes of it wait for the disk.  If eight times as many wait, the snapshot is
    #: abandoned.
    pending_bytes: int = 4 * _MIB
    #: Maximum number of chunks in flight to one follower.  A heartbeat may have to wait for them.
    window_chunks: int = 4
    #: The leader offers a snapshot again after this time without progress.  The follower answers only after as long a silence.
    retry_ticks: int = 10
    #: A snapshot transfer that takes longer is abandoned, because its snapshot must not stay on the disk forever.
    give_up_ticks: int = 12_000


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    raft: RaftConfig
    #: Milliseconds between two calls of `Replica.tick`, the unit of elections and heartbeats.
    tick_ms: int = 50
    queues: QueueLimits = field(default_factory=QueueLimits)
    snapshots: SnapshotConfig = field(default_factory=SnapshotConfig)
    #: Maximum number of unacknowledged records per subscriber.
    pushed_records_max: int = PUSHED_RECORDS_MAX
    #: If so, this node as leader accepts a new node only after an administrator has approved it (`membership`).
    has_access_file: bool = False
    #: The longest lease that this node, as leader, grants to new sessions (`OpenSession.lease_ms_max`), because the storage may
    #: lose acknowledged writes.  0: no limit.
    lease_ms_max: int = 0
