"""Receives a leader's snapshot: stages it on the disk and reads it into a new machine as it arrives.

The follower acknowledges a chunk when it is durable and read.  So neither the disk nor the machine can lag by more than the
leader's window.  After the last chunk, the follower verifies the checksum over all of them.  Then the machine shows which records
its topics have.  The follower requests those that it lacks.  When all are durable, consensus may install the snapshot.

On a slow link, one part delays the leader's heartbeats and offers for longer than the election timeout.  So the follower talks to
the sender of the offer even while Raft knows no leader, and ignores repeated offers while parts keep arriving (ADR 121).
"""

from collections import deque

from coord_core.machine import Machine
from coord_core.replica.snapshot_transfer import PeerMessage, RecordsAsk, RecordsPart, SnapshotAck, SnapshotChunk, SnapshotOffer
from coord_core.replica.snapshots.snapshot_capture import take_chunks
from coord_core.replica.snapshots.snapshot_loader import SnapshotLoader
from coord_core.storage.api import Batch
from coord_core.storage.snapshots import Chunk, SnapshotSum, Staging, chunk_crc
from coord_core.types import TopicNumber


class SnapshotReceiver:
    """One snapshot from a leader, and the messages about it to the leader."""

    def __init__(
        self,
        offer: SnapshotOffer,
        staging: Staging,
        machine: Machine,
        record_ends: dict[TopicNumber, int],
        messages: list[PeerMessage],
    ) -> None:
        """`record_ends`: up to which offset this node has the records of each topic.

        `messages` collects messages to the leader.
        """
        self.info = offer.info
        self.staging = staging
        self.loader = SnapshotLoader(machine)
        #: Ticks since the leader's last part, or its last offer that was answered.
        self.idle_ticks = 0
        # The last offer that was answered.  Only its sender's parts are accepted, and all answers go there.
        self._offer = offer
        self._record_ends = record_ends
        self._messages = messages
        self._sum = SnapshotSum(self.info.metadata, self.info.members)
        # Chunks that wait for a write; the number of chunks passed to writes; and the number on the disk.
        self._chunks: deque[Chunk] = deque()
        self._taken = 0
        self._staged = 0
        # The number of chunks in the last acknowledgement to the leader.
        self._acknowledged = 0
        # The chunk from which this node last asked the leader to resume.  The leader is asked once per gap, not for each chunk
        # after the gap.
        self._resumed_at = -1
        # Whether all chunks are verified, on the disk and in the machine.  Records may still be missing.
        self._is_verified = False
        # Records that this node lacks: topic, first offset, and end (exclusive).
        self._missing: deque[tuple[TopicNumber, int, int]] = deque()
        # The last records that arrived, until they are on the disk.
        self._part: RecordsPart | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the snapshot may be installed."""
        return self._is_verified and not self._missing

    # --- from the leader ---------------------------------------------------------------------------------------------------------

    def is_redundant(self, offer: SnapshotOffer, retry_ticks: int) -> bool:
        """Whether the leader repeats its offer although the transfer is running.  An answer would make it send parts twice."""
        if offer != self._offer or self.is_complete:
            return False
        return self.idle_ticks < retry_ticks

    def offered(self, offer: SnapshotOffer) -> None:
        """A leader offers this snapshot.  It repeats the offer if this node does not respond."""
        self._offer = offer
        self.idle_ticks = 0
        self._resumed_at = -1
        self._request_resume()

    def receive_chunk(self, message: SnapshotChunk) -> None:
        """Accept the next chunk.  If another one arrives, or a damaged one, ask the leader to resume."""
        if not self._belongs_to_offer(message):
            return
        self.idle_ticks = 0
        seq = self._sum.chunks
        if message.seq < seq:
            return
        if message.seq != seq or seq >= self.info.chunks or chunk_crc(seq, message.data) != message.crc:
            self._request_resume()
            return
        self._sum.add(message.data)
        self._chunks.append(Chunk(self.staging, seq, message.crc, message.data))
        self.loader.add(message.data)

    def receive_records(self, message: RecordsPart) -> None:
        """Accept the records that were asked for last."""
        if not self._belongs_to_offer(message):
            return
        self.idle_ticks = 0
        is_asked = self._part is None and self._missing and (message.topic, message.offset) == self._missing[0][:2]
        if is_asked:
            self._part = message

    def _belongs_to_offer(self, part: SnapshotChunk | RecordsPart) -> bool:
        return (part.sender, part.term, part.sha256) == (self._offer.sender, self._offer.term, self.info.sha256)

    # --- to the disk -------------------------------------------------------------------------------------------------------------

    @property
    def has_write(self) -> bool:
        return bool(self._chunks) or self._part is not None

    def take_write(self, bytes_max: int) -> Batch:
        """Return the next transaction: records, or chunks of up to `bytes_max`."""
        if self._part is not None:
            return Batch(records=[(self._part.topic, record) for record in self._part.records])
        chunks = take_chunks(self._chunks, bytes_max)
        self._taken += len(chunks)
        return Batch(stage=chunks)

    def written(self) -> None:
        """The last transaction is durable."""
        self._staged = self._taken
        part, self._part = self._part, None
        if part is not None:
            # The stored topic records stay valid even if the snapshot is abandoned.
            self._record_ends[part.topic] = max(self._record_ends.get(part.topic, 0), part.next)
            topic, _, end = self._missing.popleft()
            if part.next < end:
                self._missing.appendleft((topic, part.next, end))

    # --- to the leader -----------------------------------------------------------------------------------------------------------

    def acknowledge(self) -> bool:
        """Report progress to the leader.  Return False if all chunks are here, and are not those of the offered snapshot."""
        safe = self._durable_and_loaded_chunk_count
        if safe == self.info.chunks and not self._is_verified:
            if not self._sum.fits(self.info):
                return False
            self._is_verified = True
            self.loader.finish()
            self._find_missing_records()
        if self._missing:
            self._request_records()
        elif safe > self._acknowledged:
            self._acknowledged = safe
            self._messages.append(acknowledgement(self._offer, safe))
        return True

    def _request_resume(self) -> None:
        """Tell the leader where to continue: after the last chunk that arrived in order."""
        accepted = self._sum.chunks
        if self.is_complete:
            self._messages.append(acknowledgement(self._offer, self.info.chunks))
        elif self._is_verified:
            self._request_records()
        elif self._resumed_at < accepted < self.info.chunks:
            self._resumed_at = accepted
            self._messages.append(acknowledgement(self._offer, self._durable_and_loaded_chunk_count, accepted))

    def _request_records(self) -> None:
        """Ask for the next missing records, unless some are being written."""
        if self._part is None:
            topic, offset, end = self._missing[0]
            offer, sha256 = self._offer, self.info.sha256
            ask = RecordsAsk(sender=offer.to, to=offer.sender, term=offer.term, sha256=sha256, topic=topic, offset=offset, end=end)
            self._messages.append(ask)

    @property
    def _durable_and_loaded_chunk_count(self) -> int:
        """The number of leading chunks that are durable and read."""
        return min(self._staged, self.loader.read)

    def _find_missing_records(self) -> None:
        for topic, earliest, end in self.loader.machine.logs.ranges():
            first = max(earliest, self._record_ends.get(topic, 0))
            if first < end:
                self._missing.append((topic, first, end))


def acknowledgement(offer: SnapshotOffer, safe: int, resume: int | None = None) -> SnapshotAck:
    """Return the message that tells the sender of the offer which chunks are here."""
    return SnapshotAck(sender=offer.to, to=offer.sender, term=offer.term, sha256=offer.info.sha256, safe=safe, resume=resume)
