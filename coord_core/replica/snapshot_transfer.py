"""The messages with which nodes transfer a snapshot: offer, acknowledgement, chunks, and records of topics.

    leader:   SnapshotOffer  ->
    follower:                <-  SnapshotAck(safe=0, resume=0)
    leader:   SnapshotChunk 0, 1, 2, 3  ->
    follower:                <-  SnapshotAck(safe=2), SnapshotAck(safe=4), ...
    follower:                <-  RecordsAsk(topic, 17, 2000)     for records that the topics have and the follower lacks
    leader:   RecordsPart(17 ... 940)  ->
    follower:                <-  RecordsAsk(topic, 941, 2000), ...
    follower:                <-  SnapshotAck(safe=all)
    leader:   InstallSnapshot (consensus) ->         when the follower has everything on its disk

The snapshot defines which records must exist: for each topic, from its earliest to its end.  The follower requests one part at a
time and writes it to its disk before it requests the next.  So it can continue after a restart, or with another leader.

Every message may be lost or repeated.  A follower accepts chunks only in order, and reports which one it needs next.  If there is
no progress for too long, the leader offers the snapshot again, and the follower reports where to resume.
"""

import msgspec

from coord_core.protocol.topics import TopicRecord
from coord_core.raft.messages import RaftMessage
from coord_core.replica.health.health_reports import Vitals
from coord_core.storage.snapshots import SnapshotInfo
from coord_core.types import NodeId, Term, TopicNumber


class _Transfer(msgspec.Struct, frozen=True, array_like=True, gc=False, kw_only=True):
    # Tags start at 20, because these messages share a union with Raft's messages.
    sender: NodeId
    to: NodeId
    #: The leader's term.  Messages of other terms belong to other leaderships.
    term: Term


class SnapshotOffer(_Transfer, frozen=True, tag=20):
    info: SnapshotInfo


class SnapshotChunk(_Transfer, frozen=True, tag=21):
    #: The checksum of the whole snapshot.
    sha256: bytes
    seq: int
    crc: int
    data: bytes


class SnapshotAck(_Transfer, frozen=True, tag=22):
    sha256: bytes
    #: Every chunk below this number is on the follower's disk and in its state machine.  The leader may send a window of chunks
    #: beyond this number.  If `safe` equals the total number of chunks, the snapshot is complete and verified.
    safe: int
    #: The leader must send again from this chunk on.  None: continue.
    resume: int | None


class RecordsAsk(_Transfer, frozen=True, tag=23):
    sha256: bytes
    topic: TopicNumber
    #: The range of topic records that the follower requests: the first offset, and the end (exclusive).
    offset: int
    end: int


class RecordsPart(_Transfer, frozen=True, tag=24):
    sha256: bytes
    topic: TopicNumber
    #: The first offset of the request that this message answers.
    offset: int
    records: tuple[TopicRecord, ...]
    #: The offset for the next request.  Any records after the last one in `records` and before this offset were deleted.
    next: int


TransferMessage = SnapshotOffer | SnapshotChunk | SnapshotAck | RecordsAsk | RecordsPart

#: All messages between nodes.
PeerMessage = RaftMessage | TransferMessage | Vitals
