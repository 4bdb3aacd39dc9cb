"""Loads a whole database and verifies it before the node uses it.

Nothing is repaired: a node that guesses what it has promised can vote twice.  Each error names the file and the row, and says what
to do.
"""

from dataclasses import dataclass
from pathlib import Path
from struct import error as StructError
from typing import Any, NamedTuple

import msgspec
from sqlalchemy import Connection, Row, Table, select

from coord_core.errors import StorageFailed
from coord_core.raft.messages import Entry, HardState
from coord_core.storage import integrity
from coord_core.storage.api import Bootstrap, Identity, Restored
from coord_core.storage.integrity import FORMAT
from coord_core.storage.log_rows import DamagedRow, LogRow, unpack
from coord_core.storage.snapshot_row import SnapshotRow
from coord_core.storage.snapshots import SnapshotSum, Staging, StoredSnapshot, chunk_crc
from coord_core.storage.sqlite.commit_marker import MarkerValue
from coord_core.storage.sqlite.database import SqliteDatabase
from coord_core.storage.sqlite.failures import corrupt
from coord_core.storage.sqlite.statements import SELECT_CHUNKS, SELECT_ROWS, SELECT_STAGINGS
from coord_core.storage.sqlite.tables import founding, hard_state, meta
from coord_core.storage.sqlite.tables import snapshot as snapshot_table
from coord_core.types import LogIndex, NodeId, Term


class LogStart(NamedTuple):
    """The start of the log."""

    #: The log entries up to this index have been compacted away.
    log_index: LogIndex
    #: The link of the hash chain before the first row.
    link: bytes
    #: Entries up to this snapshot are never replaced.
    snapshot_index: LogIndex


@dataclass(slots=True)
class LastTransaction:
    """The state of the database after the last transaction."""

    commit_seq: int
    last_index: LogIndex
    #: The hash chain link of the last log row, or of the bootstrap configuration if there is no row.
    chain: bytes
    hard_state_crc: int


@dataclass(frozen=True, slots=True)
class LoadedDatabase:
    restored: Restored
    first: LogStart
    tail: LastTransaction
    #: Staged snapshots on the disk that are no longer needed.
    leftovers: list[Staging]


def load_verified(database: SqliteDatabase, path: Path, marker: MarkerValue) -> LoadedDatabase | None:
    """Return the verified content of the database at `path`, or None if no node was formed in it.

    Raises `StorageCorrupt`, and `StorageFailed` if the content has a newer format.
    """
    with database.core.begin():
        meta_row = _only_row(database.core, meta)
        founding_row = _only_row(database.core, founding)
        state_row = _only_row(database.core, hard_state)
        snapshot_row = _only_row(database.core, snapshot_table)
    if meta_row is None:
        _check_never_formed(marker, path)
        return None
    try:
        identity, tail = _read_meta(meta_row, path)
        _check_commit_marker(tail, marker, path)
        bootstrap, first_link = _decode_bootstrap(founding_row, identity, path)
        state = _read_hard_state(state_row, tail, path)
        row = None if snapshot_row is None else _checked_snapshot(SnapshotRow._make(snapshot_row), tail, path)
        founded = bootstrap.snapshot.index
        first, row_index = LogStart(founded, first_link, founded), founded
        if row is not None:
            first, row_index = LogStart(row.log_index, row.chain, row.last_index), row.row_index
        entries = _read_log(database, row_index, first.link, tail, path)
        del entries[: first.log_index - row_index]
        snapshot = None if row is None else _read_snapshot(database, row, path)
        stagings = [Staging(staging) for (staging,) in database.cursor.execute(SELECT_STAGINGS).fetchall()]
    except (TypeError, ValueError, StructError, msgspec.MsgspecError) as error:
        # A damaged record header can make SQLite return a value of the wrong type.
        raise corrupt(path, f"a row holds what was never written there ({error})") from error
    leftovers = [staging for staging in stagings if row is None or staging != row.staging]
    next_staging = Staging(max(stagings, default=0) + 1)
    return LoadedDatabase(Restored(bootstrap, state, entries, snapshot, next_staging), first, tail, leftovers)


def _only_row(connection: Connection, table: Table) -> Row[Any] | None:
    return connection.execute(select(table)).one_or_none()


def _checked_snapshot(row: SnapshotRow, tail: LastTransaction, path: Path) -> SnapshotRow:
    if not row.has_valid_crc:
        raise corrupt(path, f"the row of table snapshot, at {row.last_index}, is damaged: its checksum does not fit")
    if row.last_index > tail.last_index:
        raise corrupt(path, f"the snapshot at {row.last_index} goes beyond the log, which ends at {tail.last_index}")
    return row


def _read_snapshot(database: SqliteDatabase, row: SnapshotRow, path: Path) -> StoredSnapshot:
    info = row.info()
    total, chunks = SnapshotSum(info.metadata, info.members), []
    for seq, crc, data in database.cursor.execute(SELECT_CHUNKS, (row.staging,)):
        if seq != total.chunks:
            raise corrupt(path, f"chunk {total.chunks} of the snapshot at {row.last_index} is missing")
        if chunk_crc(seq, data) != crc:
            raise corrupt(path, f"chunk {seq} of the snapshot at {row.last_index} is damaged: its checksum does not fit")
        total.add(data)
        chunks.append(data)
    if not total.fits(info):
        raise corrupt(path, f"the chunks of the snapshot at {row.last_index} are not those that were published: their sum differs")
    return StoredSnapshot(row.staging, info, row.log_index, row.log_term, chunks)


def _check_never_formed(marker: MarkerValue, path: Path) -> None:
    if marker.commit_seq:
        raise corrupt(path, f"the database is empty, but {marker.commit_seq} transactions were acknowledged in this directory")


def _read_meta(row: Row[Any], path: Path) -> tuple[Identity, LastTransaction]:
    if row.format > FORMAT:
        raise StorageFailed(
            f"{path} was written by a newer release (format {row.format}; this one knows up to {FORMAT}). Start that release.",
            path=str(path),
            full=False,
        )
    identity = Identity(row.cluster_id, NodeId(row.node_id), row.name, row.incarnation)
    tail = LastTransaction(row.commit_seq, LogIndex(row.last_index), row.chain, row.hard_state_crc)
    crc = integrity.meta_crc(integrity.identity_crc(identity), tail.commit_seq, tail.last_index, tail.chain, tail.hard_state_crc)
    if crc != row.crc:
        raise corrupt(path, "the row of table meta is damaged: its checksum does not fit")
    return identity, tail


def _check_commit_marker(tail: LastTransaction, marker: MarkerValue, path: Path) -> None:
    if tail.commit_seq < marker.commit_seq:
        raise corrupt(
            path,
            f"committed transactions are missing: the commit marker says {marker.commit_seq}, but the database ends at "
            f"{tail.commit_seq}. Possible causes are a damaged write-ahead log, and a database that was restored without the "
            "other files",
        )
    if tail.commit_seq == marker.commit_seq and tail.chain != marker.chain:
        raise corrupt(path, f"the log of transaction {tail.commit_seq} is not the one that the commit marker names")


def _decode_bootstrap(row: Row[Any] | None, identity: Identity, path: Path) -> tuple[Bootstrap, bytes]:
    if row is None or integrity.founding_crc(row.data) != row.crc:
        raise corrupt(path, "the row of table founding is missing or damaged")
    bootstrap = msgspec.msgpack.decode(row.data, type=Bootstrap)
    if bootstrap.identity != identity:
        raise corrupt(path, "tables founding and meta belong to different nodes")
    return bootstrap, integrity.first_link(row.data)


def _read_hard_state(row: Row[Any] | None, tail: LastTransaction, path: Path) -> HardState:
    if row is None:
        raise corrupt(path, "the row of table hard_state is missing")
    state = HardState(Term(row.term), NodeId(row.voted_for), LogIndex(row.commit_index))
    if integrity.hard_state_crc(state) != row.crc:
        raise corrupt(path, "the row of table hard_state is damaged: its checksum does not fit")
    if row.crc != tail.hard_state_crc:
        raise corrupt(path, f"the row of table hard_state is not the one of the last transaction, {tail.commit_seq}")
    return state


def _read_log(database: SqliteDatabase, last_index: LogIndex, link: bytes, tail: LastTransaction, path: Path) -> list[Entry]:
    """Return all entries, verified.  The first row must follow `last_index` and `link`."""
    entries: list[Entry] = []
    for row in map(LogRow._make, database.cursor.execute(SELECT_ROWS)):
        if row.first_index != last_index + 1:
            raise corrupt(path, f"log rows are missing: {last_index} is followed by {row.first_index}")
        try:
            entries += unpack(row, link)
        except DamagedRow as damage:
            raise corrupt(path, f"the log row at {row.first_index} {damage}") from damage
        last_index, link = LogIndex(row.last_index), row.chain
    if (last_index, link) != (tail.last_index, tail.chain):
        raise corrupt(path, f"the log ends at {last_index}, but the last transaction left it ending at {tail.last_index}")
    return entries
