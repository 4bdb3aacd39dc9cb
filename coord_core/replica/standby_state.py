"""The state of a standby: starts with the snapshot in a shared storage, and applies the entries that the owner writes there.

When the standby takes over, its replica starts with this state (`WarmStart`) instead of reading the snapshot and the log again.

- Every entry in a shared storage is committed, because its owner is the only voter.  An entry can disappear only if the server
  loses acknowledged writes.  Then the storage does not know the standby's position any more, and this state must be discarded.
- The owner stores the messages of topics a little later than their entries.  So the standby keeps the latest ones, and stores them
  after a takeover.
- The owner sends hashes of its state from time to time.  If this one differs, it must be discarded, too.
- A standby that is still reading the snapshot, or lacks messages that are not stored, starts like a node without a state.

A standby needs as much memory as its owner, except for the log.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from coord_core.machine import Machine, tear_down
from coord_core.machine.access import AccessTable
from coord_core.protocol.members import Member
from coord_core.protocol.messages import StateHashes
from coord_core.raft.constants import NO_INDEX
from coord_core.raft.log import ENTRY_OVERHEAD_BYTES
from coord_core.raft.membership import changed, decode
from coord_core.raft.messages import Entry, EntryKind, SnapshotMetadata
from coord_core.replica.entry_format import decode_entry
from coord_core.replica.health.state_hash_check import COMPARE_EVERY, StateHashCheck
from coord_core.replica.membership import members_of, remaining
from coord_core.replica.snapshots.snapshot_loader import SnapshotLoader
from coord_core.replica.snapshots.snapshots import MakeMachine
from coord_core.storage.api import AppliedPosition, Restored
from coord_core.storage.records import Stored, size_of
from coord_core.storage.shared import FollowedEntries, FollowedSnapshot, LogPosition
from coord_core.types import LogIndex, NodeId

#: Bytes of the latest topic messages that a standby keeps in memory for a takeover.  The active node rarely has more unstored
#: messages than fit into one write.
RECORD_BYTES_MAX = 8 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class WarmStart:
    """The state with which a replica starts after a takeover."""

    #: The storage's contents, with the entries that `machine` has not applied yet.
    restored: Restored
    machine: Machine
    #: Messages of applied entries that are not stored yet.
    records: list[Stored]


class StandbyState:
    """Call `work` as long as it returns True.  Then read the storage from `position` on, and call `add`."""

    def __init__(self, start: FollowedSnapshot, make_machine: MakeMachine = Machine) -> None:
        restored = start.restored
        #: The log position up to which this object has all entries.
        self.position: LogPosition = start.position
        self._machine = make_machine()
        self._loader: SnapshotLoader | None = None
        if restored.snapshot is not None:
            self._loader = SnapshotLoader(self._machine, restored.snapshot.chunks)
        # The last applied entry, and the configuration and its members at that entry.
        metadata = restored.metadata
        self._index, self._term, self._configuration = metadata.index, metadata.term, metadata.configuration
        self._members: dict[NodeId, Member] = {member.node_id: member for member in restored.members}
        self._waiting: deque[Entry] = deque()
        self._records: deque[Stored] = deque()
        self._record_bytes = 0
        # The index of the last log entry whose topic message was evicted from `_records`.
        self._forgotten: LogIndex = NO_INDEX
        self._hash_check = StateHashCheck(restored.bootstrap.identity.node_id)
        # Number and size of the entries that were applied here.
        self._applied = self._applied_bytes = 0

    @property
    def index(self) -> LogIndex:
        """The last applied entry."""
        return self._index

    @property
    def is_loading(self) -> bool:
        """Whether the snapshot is not completely read yet."""
        return self._loader is not None

    @property
    def access(self) -> AccessTable:
        return self._machine.access

    def add(self, following: FollowedEntries) -> None:
        """Add the entries that follow `position`."""
        self._waiting.extend(self._entries_after_snapshot(following.entries))
        self.position = following.position

    def work(self, items: int) -> bool:
        """Read about `items` rows of the snapshot, or apply entries with about as many changes.  Return whether there is more.

        Raises `StorageCorrupt` if the snapshot is not valid, and `ReleaseTooOld` if only a newer release knows the next entry.
        """
        if self._loader is not None and self._loader.step_to_end(items):
            self._loader = None
        while items > 0 and self._waiting and self._loader is None:
            items -= 1 + self._apply_entry(self._waiting.popleft())
        return self._loader is not None or bool(self._waiting)

    def compare(self, owner: StateHashes) -> None:
        """Compare this state with the owner's, now and when it reaches those entries.

        Raises `StateDiverged`, as `work` may do from then on.  Then the state must be discarded.
        """
        if owner.version == self._machine.version:
            self._hash_check.learn(owner.hashes)

    def warm_start(self, restored: Restored) -> WarmStart | None:
        """Return the replica's initial state.  `restored`: the storage's contents after `position`.  Do not use this object again.

        None if this state cannot be used.  Then the replica starts with all that is stored.
        """
        if self._loader is not None or restored.records_index < self._forgotten:
            return None
        metadata = SnapshotMetadata(self._index, self._term, self._configuration)
        since_snapshot = max(0, self._index - restored.metadata.index)
        log_bytes = since_snapshot * self._applied_bytes // max(self._applied, 1)
        reached = AppliedPosition(metadata, tuple(self._members.values()), log_bytes)
        records = [record for record in self._records if record[1].revision > restored.records_index and self._is_retained(record)]
        return WarmStart(
            replace(restored, entries=[*self._waiting, *self._entries_after_snapshot(restored.entries)], reached=reached),
            self._machine,
            records,
        )

    def tear_down(self, items: int) -> bool:
        """Free about `items` items of a state that is not needed any more.  Return whether there is more."""
        return tear_down(self._machine, items)

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _entries_after_snapshot(self, entries: Sequence[Entry]) -> Iterator[Entry]:
        """Leave out the entries that the snapshot includes: the log may start before it."""
        return (entry for entry in entries if entry.index > self._index)

    def _apply_entry(self, entry: Entry) -> int:
        """Apply an entry as `Replica` does.  Return how many things it changed."""
        assert entry.index == self._index + 1, "the storage has left out entries"
        work = 0
        if entry.kind == EntryKind.CONFIGURATION:
            self._configuration = changed(self._configuration, decode(entry.data))
            added = {member.node_id: member for member in members_of(entry)}
            self._members = remaining({**self._members, **added}, entry.index, self._configuration)
        elif entry.data:
            applied = self._machine.apply(entry.index, *decode_entry(entry.data))
            if applied.records:
                self._keep_records(applied.records)
            work = applied.work
        self._index, self._term = entry.index, entry.term
        if not entry.index % COMPARE_EVERY and self._machine.rolling_hash:
            self._hash_check.record_own(entry.index, self._machine.rolling_hash)
        self._applied += 1
        self._applied_bytes += len(entry.data) + ENTRY_OVERHEAD_BYTES
        return work

    def _keep_records(self, records: Sequence[Stored]) -> None:
        self._records.extend(records)
        self._record_bytes += sum(size_of(record) for _, record in records)
        while self._record_bytes > RECORD_BYTES_MAX:
            _, record = self._records.popleft()
            self._record_bytes -= size_of(record)
            self._forgotten = record.revision

    def _is_retained(self, record: Stored) -> bool:
        """Whether retention, or the end of its topic, has not removed a message yet."""
        log = self._machine.logs.get(record[0])
        return log is not None and record[1].offset >= log.earliest
