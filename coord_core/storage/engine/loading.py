"""Loads a cluster from a database and verifies it, whatever the kind of the database: `Reader` reads what is stored."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

import msgspec

from coord_core.errors import StorageCorrupt, StorageFailed
from coord_core.raft.messages import Entry
from coord_core.storage import integrity
from coord_core.storage.api import Bootstrap, Restored
from coord_core.storage.engine.rows import FORMAT, EngineLogEnd, EngineLogRow, unpack
from coord_core.storage.log_rows import DamagedRow
from coord_core.storage.shared import FollowedEntries, LogPosition
from coord_core.storage.snapshot_row import SnapshotRow
from coord_core.storage.snapshots import SnapshotSum, Staging, StoredSnapshot, chunk_crc
from coord_core.storage.validation import initial_hard_state
from coord_core.types import LogIndex

_SEQ_BYTES = 8


class Reader(Protocol):
    """Reads one state of a database.  Rows are those of the log; `seq` is their number."""

    def founding(self) -> tuple[int, bytes, int] | None:
        """Return format, data and checksum of the bootstrap configuration; None if there is no cluster yet."""

    def snapshot(self) -> SnapshotRow | None: ...

    def chunks(self, staging: Staging) -> Iterable[tuple[int, int, bytes]]:
        """Return number, checksum and data of the chunks of a snapshot."""

    def stagings(self) -> Sequence[Staging]:
        """Return the stagings that have a chunk."""

    def first_index(self, seq: int) -> int | None:
        """Return the first index of a row; None if it does not exist."""

    def link(self, seq: int) -> bytes | None:
        """Return the hash chain link of a row; None if it does not exist."""

    def rows(self, seq: int) -> Iterable[EngineLogRow]:
        """Return all rows from `seq` on."""

    def some_rows(self, seq: int) -> tuple[Sequence[EngineLogRow], bool]:
        """Return the first of these rows, with at most `ROW_BYTES_MAX` of data or one row, and whether there are more."""


@dataclass(frozen=True, slots=True)
class LoadedCluster:
    restored: Restored
    #: The last row of the log.
    end: EngineLogEnd
    #: The first hash of the log's hash chain.
    first_link: bytes
    #: Staged snapshots that are no longer needed.
    leftovers: list[Staging]


@dataclass(frozen=True, slots=True)
class RowPosition:
    """The position after a row of the log."""

    seq: int
    link: bytes
    last_index: LogIndex

    def as_position(self) -> LogPosition:
        return LogPosition(self.last_index, self.seq.to_bytes(_SEQ_BYTES, "big") + self.link)

    @classmethod
    def of(cls, position: LogPosition) -> RowPosition:
        chain = position.chain
        return cls(int.from_bytes(chain[:_SEQ_BYTES], "big"), chain[_SEQ_BYTES:], position.index)


def corrupt(what: str) -> StorageCorrupt:
    """Return the error for damaged data.  It says what to do, because a restart does not help."""
    return StorageCorrupt(
        f"coord's tables in the database: {what}. No node can use them. Check the database, restore a backup of it, or make a new "
        "cluster from a backup with `coord recover`."
    )


def load(reader: Reader, after: LogPosition | None = None) -> LoadedCluster | None:
    """Return the verified content, or None if there is no cluster yet.

    `after`: return only the entries after this position, and no chunks of the snapshot.  None if the log does not have it.

    Raises `StorageCorrupt`, and `StorageFailed` for a newer format.
    """
    found = load_snapshot(reader, has_chunks=after is None)
    if found is None:
        return None
    restored, start, first_link = found
    if after is not None:
        start = RowPosition.of(after)
        if not _has_position(reader, start):
            return None
    entries, end = replay(reader.rows(start.seq), start)
    if after is None:
        del entries[: log_index(restored) - start.last_index]
    stagings = reader.stagings()
    published = None if restored.snapshot is None else restored.snapshot.staging
    restored = replace(
        restored,
        hard_state=end.hard_state,
        entries=entries,
        next_staging=Staging(max(stagings, default=0) + 1),
        records_index=end.records_index,
    )
    return LoadedCluster(restored, end, first_link, sorted(staging for staging in stagings if staging != published))


def load_snapshot(reader: Reader, *, has_chunks: bool) -> tuple[Restored, RowPosition, bytes] | None:
    """Return the last snapshot or the bootstrap snapshot, the position before the first remaining row, and the log's first link."""
    founding = reader.founding()
    if founding is None:
        return None
    bootstrap, first_link = _decode_bootstrap(*founding), integrity.first_link(founding[1])
    row = reader.snapshot()
    if row is None:
        empty = Restored(bootstrap, initial_hard_state(bootstrap), ())
        return empty, RowPosition(0, first_link, bootstrap.snapshot.index), first_link
    if not row.has_valid_crc:
        raise corrupt(f"the snapshot at {row.last_index} is damaged: its checksum does not fit")
    first_index = reader.first_index(row.row_index + 1)
    if first_index is None or first_index > row.log_index + 1:
        raise corrupt(f"the log after {row.log_index} is missing")
    chunks = _verified_chunks(reader.chunks(row.staging), row) if has_chunks else ()
    snapshot = StoredSnapshot(row.staging, row.info(), row.log_index, row.log_term, chunks)
    restored = Restored(bootstrap, initial_hard_state(bootstrap), (), snapshot)
    return restored, RowPosition(row.row_index, row.chain, LogIndex(first_index - 1)), first_link


def log_index(restored: Restored) -> LogIndex:
    """Return the index after which the log starts."""
    return restored.bootstrap.snapshot.index if restored.snapshot is None else restored.snapshot.log_index


def _decode_bootstrap(format_: int, data: bytes, crc: int) -> Bootstrap:
    if format_ > FORMAT:
        raise StorageFailed(
            f"coord's tables in the database were written by a newer release (format {format_}; this one knows up to {FORMAT}). "
            "Start that release."
        )
    if integrity.founding_crc(data) != crc:
        raise corrupt("the founding configuration is damaged: its checksum does not fit")
    return msgspec.msgpack.decode(data, type=Bootstrap)


def replay(rows: Iterable[EngineLogRow], start: RowPosition) -> tuple[list[Entry], EngineLogEnd]:
    """Return the entries in the rows after `start`, and the last row.  The row of `start` may be among them."""
    entries: list[Entry] = []
    end: EngineLogEnd | None = None
    seq, link, first_index = start.seq, start.link, start.last_index + 1
    for row in rows:
        if row.seq > start.seq:
            if row.seq != seq + 1:
                raise corrupt(f"rows of the log are missing: {seq} is followed by {row.seq}")
            try:
                added = unpack(row, link)
            except DamagedRow as damage:
                raise corrupt(f"row {row.seq} of the log {damage}") from damage
            if not 0 <= row.first_index - first_index <= len(entries):
                raise corrupt(f"row {row.seq} of the log does not continue it: it begins with entry {row.first_index}")
            entries[row.first_index - first_index :] = added
        seq, link, end = row.seq, row.chain, EngineLogEnd.of(row)
    if end is None:
        raise corrupt("the log is missing")
    return entries, end


def _verified_chunks(chunks_found: Iterable[tuple[int, int, bytes]], row: SnapshotRow) -> list[bytes]:
    """Return the data of all chunks of a snapshot.  `chunks_found`: number, checksum and data of each."""
    info = row.info()
    total, chunks = SnapshotSum(info.metadata, info.members), list[bytes]()
    for seq, crc, data in chunks_found:
        if seq != total.chunks:
            raise corrupt(f"chunk {total.chunks} of the snapshot at {row.last_index} is missing")
        if chunk_crc(seq, data) != crc:
            raise corrupt(f"chunk {seq} of the snapshot at {row.last_index} is damaged: its checksum does not fit")
        total.add(data)
        chunks.append(data)
    if not total.fits(info):
        raise corrupt(f"the chunks of the snapshot at {row.last_index} are not those that were published: their sum differs")
    return chunks


def follow(reader: Reader, after: LogPosition) -> FollowedEntries | None:
    """See `SharedStorage.follow`."""
    position = RowPosition.of(after)
    if not _has_position(reader, position):
        return None
    entries: list[Entry] = []
    rows, has_more = reader.some_rows(position.seq + 1)
    for row in rows:
        if (row.seq, row.first_index) != (position.seq + 1, position.last_index + 1):
            return None
        try:
            entries += unpack(row, position.link)
        except DamagedRow as damage:
            raise corrupt(f"row {row.seq} of the log {damage}") from damage
        position = RowPosition(row.seq, row.chain, row.last_index)
    return FollowedEntries(entries, position.as_position(), has_more)


def _has_position(reader: Reader, position: RowPosition) -> bool:
    """Whether the log has the row of this position, or only the one after it."""
    link = reader.link(position.seq)
    if link is not None:
        return link == position.link
    rows, _ = reader.some_rows(position.seq + 1)
    return bool(rows) and rows[0].seq == position.seq + 1 and _row_continues_at(rows[0], position)


def _row_continues_at(row: EngineLogRow, position: RowPosition) -> bool:
    """Whether the next row of the log continues it at this position.  After a snapshot that replaces the log, it does not."""
    if row.first_index != position.last_index + 1:
        return False
    try:
        unpack(row, position.link)
    except DamagedRow:
        return False
    return True
