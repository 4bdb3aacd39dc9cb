"""Makes a new cluster from everything that an old one has stored.

The new cluster begins with a snapshot of the old one's state.  Its log indexes are greater than all that the old cluster has used,
and so are its fencing tokens, epochs, versions and revisions, because these are log indexes.
"""

import secrets
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from coord_core.machine import Machine
from coord_core.protocol.members import Member
from coord_core.protocol.topics import TopicRecord
from coord_core.raft.constants import NO_NODE
from coord_core.raft.membership import at_end
from coord_core.raft.messages import Configuration, Entry, EntryKind, HardState, SnapshotMetadata
from coord_core.replica import SnapshotConfig, decode_entry
from coord_core.replica.membership import members_of
from coord_core.replica.snapshots.snapshot_capture import SnapshotCapture
from coord_core.server.founding import unused_index
from coord_core.storage.api import Batch, Bootstrap, Identity, Restored, Storage
from coord_core.storage.records import Stored
from coord_core.storage.snapshots import Publish, Staging
from coord_core.types import LogIndex, NodeId, Term, TopicNumber

#: The name of the only member in the log of a shared database.  Clients see the name of the active node instead.
MEMBER_NAME = "owner"
#: Rows that are read or written in one step.
_ROWS_PER_STEP = 10_000
#: Bytes of records that are copied in one step.
_RECORD_BYTES = 4 * 1024 * 1024
_FIRST_NODE_ID = NodeId(1)


class RecordSource(Protocol):
    """The part of a storage that has the records of topics."""

    def read_records(self, topic: TopicNumber, offset: int, records_max: int, bytes_max: int) -> Sequence[TopicRecord]: ...


@dataclass(frozen=True, slots=True)
class Content:
    """The initial content of a new cluster."""

    bootstrap: Bootstrap
    #: The metadata of the first snapshot.
    metadata: SnapshotMetadata
    machine: Machine
    #: The records of topics, a few at a time.  Records that are already in the storage may be left out.
    records: Iterable[Sequence[Stored]]

    def stage(self, storage: Storage, staging: Staging) -> Batch:
        """Write everything to a storage that has been formed, and return the batch that makes it valid."""
        capture = SnapshotCapture(SnapshotConfig(), staging, self.metadata, self.bootstrap.members, self.machine)
        while not capture.is_encoded:
            capture.step(_ROWS_PER_STEP)
            while capture.has_chunks:
                storage.write(Batch(stage=capture.take()))
        for some in self.records:
            storage.write(Batch(records=some))
        index, term = self.metadata.index, self.metadata.term
        publish = Publish(capture.staging, capture.info(), index, term, replaces_log=True)
        return Batch(hard_state=HardState(term, NO_NODE, index), publish=publish, records_index=index)


def machine_of(restored: Restored) -> tuple[Machine, list[Stored]]:
    """Return the state after all stored entries, and the records that these have published."""
    machine = Machine() if restored.snapshot is None else Machine.restore(restored.snapshot.chunks)
    fresh: list[Stored] = []
    for entry in restored.entries:
        if entry.index > restored.metadata.index and entry.kind == EntryKind.COMMAND and entry.data:
            fresh += machine.apply(entry.index, *decode_entry(entry.data)).records
    return machine, fresh


def all_records(storage: RecordSource, machine: Machine, fresh: Sequence[Stored]) -> Iterator[list[Stored]]:
    """Yield the records of all topics, a few at a time: those that are stored, and those that are only in the log.

    Some are in both.  Stored records after the end of a topic belong to an incomplete snapshot, and are left out.
    """
    for topic, earliest, end in machine.logs.ranges():
        offset = earliest
        while found := storage.read_records(topic, offset, _ROWS_PER_STEP, _RECORD_BYTES) if offset < end else []:
            offset = found[-1].offset + 1
            yield [(topic, record) for record in found if record.offset < end]
    known = {topic: range(earliest, end) for topic, earliest, end in machine.logs.ranges()}
    yield [(topic, record) for topic, record in fresh if record.offset in known.get(topic, ())]


def end_of(restored: Restored) -> SnapshotMetadata:
    """Return the end of the old log, with the members as of there."""
    end = restored.entries[-1] if restored.entries else restored.metadata
    return SnapshotMetadata(end.index, end.term, at_end(restored.metadata, restored.entries))


def first_snapshot_metadata(end: SnapshotMetadata, now: float) -> SnapshotMetadata:
    """Return the metadata of the new cluster's first snapshot.  `now`: seconds since 1970.

    Its index is greater than all indexes of the old log.
    """
    return SnapshotMetadata(unused_index(now, end.index), end.term, Configuration((_FIRST_NODE_ID,)))


def bootstrap_after(restored: Restored, metadata: SnapshotMetadata, *, name: str = "", cluster_id: str = "") -> Bootstrap:
    """Return the bootstrap of a new cluster with one node.

    `name`: of the node; empty: that of the old one.  `cluster_id`: empty: a new one, so that programs have to be restarted.
    """
    own = restored.bootstrap.identity
    known = all_members(restored)[own.node_id]
    identity = Identity(cluster_id or secrets.token_hex(16), _FIRST_NODE_ID, name or own.name, secrets.token_hex(16))
    addresses = known.peer_address, known.client_address
    member = Member(_FIRST_NODE_ID, identity.name, *addresses, identity.incarnation, known.machine_version)
    return Bootstrap(identity, (member,), SnapshotMetadata(LogIndex(1), Term(1), metadata.configuration))


def all_members(restored: Restored) -> dict[NodeId, Member]:
    """Return all known members as of the last entry, including this node, and some that were removed."""
    found = {member.node_id: member for member in (*restored.bootstrap.members, *restored.members)}
    for entry in _membership_changes(restored):
        found |= {member.node_id: member for member in members_of(entry)}
    return found


def _membership_changes(restored: Restored) -> list[Entry]:
    """Return the membership changes after the snapshot."""
    return [entry for entry in restored.entries if entry.index > restored.metadata.index and entry.kind == EntryKind.CONFIGURATION]
