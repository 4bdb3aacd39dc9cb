"""Sends a leader's snapshots to followers that lag behind its log.

A follower that needs a snapshot costs the leader a few chunks of memory and one read of the disk for each.  It delays no heartbeat
and does not stop compaction.  If the log is compacted beyond the snapshot that was sent, the follower gets the next one.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from coord_core.raft.messages import InstallSnapshot
from coord_core.raft.node import RaftNode
from coord_core.raft.progress import ProgressState as Flow
from coord_core.replica.config import SnapshotConfig
from coord_core.replica.effects import ChunkRead
from coord_core.replica.facts import Fact, SnapshotSent
from coord_core.replica.snapshot_transfer import PeerMessage, SnapshotAck, SnapshotChunk, SnapshotOffer
from coord_core.storage.snapshots import Chunk, SnapshotInfo, Staging
from coord_core.types import NodeId


@dataclass(slots=True)
class _Transfer:
    staging: Staging
    info: SnapshotInfo
    #: The follower has every chunk below this number on its disk.
    safe: int = 0
    #: The number of the next chunk to read from the disk.
    next: int = 0
    #: Whether the follower has the log, and requested the snapshot only to replace its diverged state.  Raft does not know of such
    #: a transfer.
    is_for_state: bool = False
    #: Whether the follower has answered the offer.  One without disk space does not.
    is_accepted: bool = False
    #: Ticks since the follower's last progress, and since the start.
    idle_ticks: int = 0
    age_ticks: int = 0


class SnapshotSender:
    """All transfers of one leadership."""

    def __init__(self, config: SnapshotConfig, raft: RaftNode) -> None:
        self._config = config
        self._raft = raft
        self._transfers: dict[NodeId, _Transfer] = {}
        #: The messages to send in the next loop iteration.
        self.messages: list[PeerMessage] = []
        self.reads: list[ChunkRead] = []
        self.facts: list[Fact] = []

    @property
    def is_active(self) -> bool:
        return bool(self._transfers)

    @property
    def has_accepted_transfer(self) -> bool:
        return any(transfer.is_accepted for transfer in self._transfers.values())

    @property
    def has_output(self) -> bool:
        return bool(self.messages or self.reads)

    def in_use(self) -> Iterable[Staging]:
        """The snapshots that must stay on the disk."""
        return [transfer.staging for transfer in self._transfers.values()]

    def begin(self, to: NodeId, staging: Staging, info: SnapshotInfo) -> None:
        """Offer the snapshot to a follower that needs entries which the log does not have any more."""
        self._transfers[to] = _Transfer(staging, info)
        self._send_offer(to, info)

    def send_state(self, to: NodeId, staging: Staging, info: SnapshotInfo) -> None:
        """Offer the snapshot to a follower that asks for a state, unless a transfer to it is under way."""
        if to not in self._transfers:
            self._transfers[to] = _Transfer(staging, info, is_for_state=True)
            self._send_offer(to, info)

    def end_all(self) -> None:
        """This node does not lead any more, or leads in another term."""
        self._transfers.clear()
        self.messages.clear()
        self.reads.clear()

    def acknowledged(self, message: SnapshotAck) -> None:
        """A follower reports which chunks it has."""
        transfer = self._transfers.get(message.sender)
        if transfer is None or message.sha256 != transfer.info.sha256 or not _is_plausible_ack(message):
            return
        transfer.is_accepted = True
        if message.safe > transfer.safe:
            transfer.idle_ticks = 0
        if message.safe >= transfer.info.chunks:
            self._finish_transfer(message.sender, transfer)
            return
        if message.resume is None:
            transfer.safe = max(transfer.safe, message.safe)
            # The follower may have chunks from an earlier transfer of the same snapshot.
            transfer.next = max(transfer.next, transfer.safe)
        else:
            # After a restart, the follower may have fewer chunks than before.
            transfer.safe, transfer.next = message.safe, message.resume
        self._read_next_chunks(message.sender, transfer)

    def records_requested(self, follower: NodeId) -> None:
        """A follower that has all chunks asks for records, so it makes progress."""
        if follower in self._transfers:
            self._transfers[follower].idle_ticks = 0
            self._transfers[follower].is_accepted = True

    def chunk_read(self, read: ChunkRead, chunk: Chunk | None) -> None:
        """The disk has returned a chunk; None if the chunk no longer exists."""
        transfer = self._transfers.get(read.to)
        if transfer is None or transfer.staging != read.staging:
            return
        if chunk is None:
            self._fail_transfer(read.to, transfer, "it is gone from the disk")
            return
        self.messages.append(
            SnapshotChunk(
                sender=self._raft.node_id,
                to=read.to,
                term=self._raft.term,
                sha256=transfer.info.sha256,
                seq=chunk.seq,
                crc=chunk.crc,
                data=chunk.data,
            )
        )

    def tick(self) -> None:
        if not self._transfers:
            return
        flows = {peer.node_id: peer.state for peer in self._raft.progress()}
        for to, transfer in list(self._transfers.items()):
            transfer.age_ticks += 1
            transfer.idle_ticks += 1
            if to not in flows or (flows[to] is not Flow.SNAPSHOT and not transfer.is_for_state):
                # The follower no longer needs this snapshot: it got another leader's snapshot, or late entries.
                del self._transfers[to]
            elif transfer.age_ticks >= self._config.give_up_ticks:
                self._fail_transfer(to, transfer, "it took too long")
            elif transfer.idle_ticks % self._config.retry_ticks == 0:
                self._send_offer(to, transfer.info)

    def _send_offer(self, to: NodeId, info: SnapshotInfo) -> None:
        self.messages.append(SnapshotOffer(sender=self._raft.node_id, to=to, term=self._raft.term, info=info))

    def _read_next_chunks(self, to: NodeId, transfer: _Transfer) -> None:
        end = min(transfer.info.chunks, transfer.safe + self._config.window_chunks)
        self.reads += [ChunkRead(to, transfer.staging, seq) for seq in range(transfer.next, end)]
        transfer.next = max(transfer.next, end)

    def _finish_transfer(self, to: NodeId, transfer: _Transfer) -> None:
        del self._transfers[to]
        metadata = transfer.info.metadata
        if not transfer.is_for_state:
            # Use the current term: Raft may have requested the snapshot in an earlier one.
            self.messages.append(InstallSnapshot(sender=self._raft.node_id, to=to, term=self._raft.term, metadata=metadata))
            self._raft.report_snapshot(to, ok=True)
        self.facts.append(SnapshotSent(metadata.index, to))

    def _fail_transfer(self, to: NodeId, transfer: _Transfer, reason: str) -> None:
        del self._transfers[to]
        if not transfer.is_for_state:
            self._raft.report_snapshot(to, ok=False)
        self.facts.append(SnapshotSent(transfer.info.metadata.index, to, reason))


def _is_plausible_ack(message: SnapshotAck) -> bool:
    """Whether an acknowledgement is possible: chunks arrive in order."""
    return message.safe >= 0 and (message.resume is None or message.safe <= message.resume)
