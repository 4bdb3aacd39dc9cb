"""A node's own snapshot: decides when to take one, and encodes the state in slices, between turns.

A snapshot is taken after enough entries since the last one, and only if the disk has space for it.  If the space is tight,
it is taken as soon as it frees enough: only a snapshot frees the log, and deleted values.

The capture is as fast as the disk: it limits the bytes that are encoded but not staged.  It cannot limit what the machine must
encode at once because it is about to change.  If too much of that gathers (a disk that does not answer under full load), the node
abandons the snapshot and takes another one soon.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from coord_core.machine import Machine
from coord_core.protocol.members import Member
from coord_core.raft.messages import SnapshotMetadata
from coord_core.replica.config import SnapshotConfig
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.storage.snapshots import Chunk, SnapshotInfo, SnapshotSum, Staging, chunk_crc

#: On a disk that fills up, a snapshot is taken early only if it frees at least this much.
EARLY_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Growth:
    """The entries that a node has applied since its last snapshot."""

    entries: int
    size: int
    #: The size of the last snapshot.  None: the node has only the bootstrap snapshot.
    last_size: int | None
    #: Set if a follower needs a snapshot to repair its diverged state: the number of entries since the last snapshot that the new
    #: snapshot must cover.
    entries_wanted: int | None


def is_due(growth: Growth, config: SnapshotConfig, space: DiskSpace, machine: Machine) -> bool:
    """Whether to take a snapshot now, because the log is long or a follower needs one."""
    entries, size, last_size = growth.entries, growth.size, growth.last_size
    if entries <= 0:
        return False
    if growth.entries_wanted is not None and entries >= growth.entries_wanted:
        return fits(size if last_size is None else 2 * last_size, space)
    if space.level is not SpaceLevel.AMPLE:
        return False
    if entries < config.entries and size < config.bytes:
        return False
    if space.low_bytes and machine.estimate_snapshot_bytes() > _snapshot_bytes_max(space):
        return False
    if last_size is None or size < last_size:
        return last_size is None
    # Writing one resource to a snapshot costs about half as much as applying an entry.  So wait longer if there are many resources:
    # with a million held locks, a snapshot after every 40 MB of small values would take a quarter of the processor time.
    is_cheap = size >= 2 * last_size or entries >= sum(machine.names_by_kind().values()) // 2
    return is_cheap or growth.entries_wanted is not None


def is_tight(size: int, space: DiskSpace) -> bool:
    """Whether to free the log early: the disk runs low, or soon has no room for a snapshot of about `size` bytes."""
    if not space.low_bytes:
        return space.level is not SpaceLevel.AMPLE  # in an etcd, a snapshot only takes space until the next compaction
    # The log may grow by as much as the snapshot while that is written.
    return space.runs_low or space.free_bytes < 2 * size + space.needed_bytes


def is_due_early(size: int, freed_bytes: int, space: DiskSpace) -> bool:
    """Whether to take a snapshot of about `size` bytes while the space is tight.  `freed_bytes`: what it gains in the end.

    A snapshot needs space before it frees any.  So take it if it frees much, and not at all if it might use up the disk.
    """
    if space.level is SpaceLevel.FULL or freed_bytes < EARLY_BYTES or size > _snapshot_bytes_max(space):
        return False
    if freed_bytes >= space.free_bytes // 8:
        return True
    if space.level is SpaceLevel.AMPLE:
        return False
    ends_shortage = 0 <= space.needed_bytes <= space.free_bytes + freed_bytes
    return ends_shortage or freed_bytes >= size


def _snapshot_bytes_max(space: DiskSpace) -> int:
    """A snapshot may take half of the free space, or all but half of `low_bytes`."""
    half = (space.free_bytes - EARLY_BYTES) // 2
    if not space.low_bytes:
        return half
    return max(half, space.free_bytes - space.low_bytes // 2)


def fits(size: int, space: DiskSpace) -> bool:
    """Whether the disk has space for a snapshot of `size` bytes, and some more."""
    return space.level is SpaceLevel.AMPLE or (space.level is SpaceLevel.LOW and 2 * size + EARLY_BYTES <= space.free_bytes)


def offer_fits(size: int, space: DiskSpace) -> bool:
    """Whether to accept a leader's snapshot.  Its size is exact, so it need only leave the room of the write-ahead log."""
    if space.level is not SpaceLevel.LOW or not space.low_bytes:
        return fits(size, space)
    stored_bytes = size + size // 64  # with the overhead of pages
    return fits(size, space) or stored_bytes <= space.free_bytes - space.low_bytes // 4


#: The snapshot is abandoned if this many times `pending_bytes` wait for the disk.
_ABANDON_SNAPSHOT_FACTOR = 8


class SnapshotCapture:
    """One snapshot of this node's own state, until it is staged."""

    def __init__(
        self, config: SnapshotConfig, staging: Staging, metadata: SnapshotMetadata, members: Sequence[Member], machine: Machine
    ) -> None:
        self.staging = staging
        self.metadata = metadata
        self.estimated_bytes = machine.estimate_snapshot_bytes()
        self._config = config
        self._members = tuple(members)
        self._machine = machine
        self._snapshot = machine.begin_snapshot(config.chunk_bytes)
        self._sum = SnapshotSum(metadata, members)
        self._chunks: deque[Chunk] = deque()
        self._chunk_bytes = 0

    @property
    def has_work(self) -> bool:
        """Whether a slice may be encoded now."""
        return not self._snapshot.done and self._chunk_bytes < self._config.pending_bytes

    @property
    def exceeds_pending_limit(self) -> bool:
        return self._chunk_bytes + self._snapshot.pending_bytes > _ABANDON_SNAPSHOT_FACTOR * self._config.pending_bytes

    @property
    def is_encoded(self) -> bool:
        """Whether the whole state is encoded, and all chunks were taken."""
        return self._snapshot.done and not self._chunks

    @property
    def has_chunks(self) -> bool:
        return bool(self._chunks)

    def outgrows(self, space: DiskSpace) -> bool:
        """Whether the snapshot is about to take the room of the write-ahead log, which the database would never give back."""
        return space.level is SpaceLevel.LOW and space.free_bytes < min(self._sum.size, 3 * space.low_bytes // 8)

    def step(self, items: int) -> None:
        """Encode about `items` items."""
        for data in self._snapshot.step(items):
            self._chunks.append(Chunk(self.staging, self._sum.chunks, chunk_crc(self._sum.chunks, data), data))
            self._sum.add(data)
            self._chunk_bytes += len(data)
        if self._snapshot.done:
            self._machine.end_snapshot()

    def take(self) -> list[Chunk]:
        """Return the chunks for the next transaction, at least one if there is any."""
        taken = take_chunks(self._chunks, self._config.stage_bytes)
        self._chunk_bytes -= sum(len(chunk.data) for chunk in taken)
        return taken

    def info(self) -> SnapshotInfo:
        """Describe the snapshot for `Publish`, after the whole state is encoded."""
        return SnapshotInfo(self.metadata, self._members, self._sum.chunks, self._sum.size, self._sum.digest())

    def abandon(self) -> None:
        self._machine.end_snapshot()


def take_chunks(queue: deque[Chunk], bytes_max: int) -> list[Chunk]:
    """Remove and return the first chunks, up to `bytes_max`, but at least one if there is any."""
    taken: list[Chunk] = []
    size = 0
    while queue and (not taken or size + len(queue[0].data) <= bytes_max):
        size += len(queue[0].data)
        taken.append(queue.popleft())
    return taken
