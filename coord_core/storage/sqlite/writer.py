"""The write transaction: stage chunks, publish a snapshot, replace the end of the log, append entries, and store the hard state.

One transaction has everything of a batch, and costs one fsync.  After an error, the writer must not be used again, except if the
disk was full: then it has changed nothing before COMMIT.  `sqlite` takes care of that.
"""

from pathlib import Path
from typing import NamedTuple

from sqlalchemy import ColumnElement, column, insert, literal_column, table, update
from sqlalchemy.dialects.sqlite.pysqlite import dialect

from coord_core.errors import StorageFailed
from coord_core.raft.messages import HardState
from coord_core.storage import integrity
from coord_core.storage.api import Batch, Identity
from coord_core.storage.compiler import Compiler
from coord_core.storage.log_rows import DamagedRow, LogRow, pack, unpack
from coord_core.storage.record_rows import progress_crc
from coord_core.storage.record_table import RecordTable
from coord_core.storage.snapshot_row import seal_snapshot
from coord_core.storage.snapshots import Publish, Staging
from coord_core.storage.sqlite import statements as sql
from coord_core.storage.sqlite.database import SqliteDatabase
from coord_core.storage.sqlite.failures import corrupt
from coord_core.storage.sqlite.tables import hard_state, log, meta
from coord_core.storage.sqlite.verified_load import LastTransaction, LogStart
from coord_core.storage.validation import entries_problem, snapshot_problem
from coord_core.types import LogIndex

#: A page in the WAL, with the header of its frame.  A transaction rewrites a page of each table it touches.
_PAGE_BYTES = 4096
_FRAME_BYTES = _PAGE_BYTES + 24


class LogEnd(NamedTuple):
    """Where the log ends."""

    last_index: LogIndex
    chain: bytes


class SqliteWriter:
    """Writes batches to a verified database of a node."""

    def __init__(self, database: SqliteDatabase, path: Path, identity: Identity, first: LogStart, tail: LastTransaction) -> None:
        self._path = path
        _create_commit_view(database)
        self._execute = database.cursor.execute
        self._identity_crc = integrity.identity_crc(identity)
        self._log_start = first
        self.record_table = RecordTable(self._execute, sql.RECORDS, read_progress(database, path))
        #: The last committed transaction; updated only after COMMIT.
        self.tail = tail
        #: Staged snapshots to delete, a few chunks at a time: deleting a large one at once would delay the next write of the log.
        self.leftovers: list[Staging] = []

    def write(self, batch: Batch) -> int:
        """Commit the batch.  Returns about how many bytes the WAL took."""
        if batch.hard_state is not None and self._only_appends(batch):
            return self._append_entries(batch, batch.hard_state)
        old, first = self.tail, self._log_start
        end, state_crc = LogEnd(old.last_index, old.chain), old.hard_state_crc
        wal_bytes = _FRAME_BYTES
        if (problem := self.record_table.trim_problem(batch)) is not None:
            raise StorageFailed(f"{self._path}: {problem}", path=str(self._path))
        self._execute(sql.BEGIN)
        self.record_table.begin(batch)
        if batch.stage:
            self._delete_leftover_chunks(2 * len(batch.stage))
            wal_bytes += self._store_snapshot_chunks(batch)
        if batch.publish is not None:
            first, end = self._publish_snapshot(batch.publish, end)
            wal_bytes += _FRAME_BYTES
        if batch.entries:
            rows = self._replace_log_tail(batch, first, end)
            end = LogEnd(LogIndex(rows[-1].last_index), rows[-1].chain)
            wal_bytes += sum(_estimate_wal_frames(len(row.data)) for row in rows) * _FRAME_BYTES
        if batch.hard_state is not None:
            state = batch.hard_state
            state_crc = integrity.hard_state_crc(state)
            self._execute(sql.UPDATE_HARD_STATE, (state.term, state.voted_for, state.commit, state_crc))
            wal_bytes += _FRAME_BYTES
        if batch.records or batch.records_index is not None:
            self._put_records(self.record_table)
            # Each row changes a page of the index, and the progress row is one more page.
            record_pages = sum(1 + _estimate_wal_frames(len(row.data)) for row in self.record_table.new_rows)
            wal_bytes += (1 + record_pages) * _FRAME_BYTES
        commit_seq = old.commit_seq + 1
        crc = integrity.meta_crc(self._identity_crc, commit_seq, end.last_index, end.chain, state_crc)
        self._execute(sql.UPDATE_META, (commit_seq, end.last_index, end.chain, state_crc, crc))
        self._execute(sql.COMMIT)
        self.tail = LastTransaction(commit_seq, end.last_index, end.chain, state_crc)
        self._log_start = first
        self.leftovers += batch.discard
        self.record_table.committed(batch.trims)
        return wal_bytes

    def _only_appends(self, batch: Batch) -> bool:
        """Whether the batch has nothing but entries that follow the log, and perhaps a hard state."""
        if not batch.entries or batch.entries[0].index <= self.tail.last_index:
            return False
        return not (batch.stage or batch.discard or batch.records or batch.trims or batch.publish)

    def _append_entries(self, batch: Batch, state: HardState) -> int:
        """Commit entries that follow the log, and the hard state.  One statement does it, unless the entries need several rows."""
        old = self.tail
        self._check_entries(batch, self._log_start, old.last_index)
        *full_rows, row = pack(batch.entries, old.chain)
        commit_seq, state_crc = old.commit_seq + 1, integrity.hard_state_crc(state)
        crc = integrity.meta_crc(self._identity_crc, commit_seq, row.last_index, row.chain, state_crc)
        wal_frames = 2 + _estimate_wal_frames(len(row.data))
        if full_rows:
            self._execute(sql.BEGIN)
            for full_row in full_rows:
                self._execute(sql.INSERT_LOG_ROW, full_row)
                wal_frames += _estimate_wal_frames(len(full_row.data))
        self._execute(INSERT_COMMIT, (*row, state.term, state.voted_for, state.commit, state_crc, commit_seq, crc))
        if full_rows:
            self._execute(sql.COMMIT)
        self.tail = LastTransaction(commit_seq, LogIndex(row.last_index), row.chain, state_crc)
        return wal_frames * _FRAME_BYTES

    def _put_records(self, table: RecordTable) -> None:
        table.put(self._execute, table.new_rows)
        if table.new_index > table.applied_index:
            self._execute(sql.DELETE_RECORD_PROGRESS)
            self._execute(sql.INSERT_RECORD_PROGRESS, (1, table.new_index, progress_crc(table.new_index)))
        table.clean_up(self._execute, 2 * len(table.new_rows))

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    @property
    def has_leftovers(self) -> bool:
        """Whether `clean_up` has something to do."""
        return bool(self.leftovers) or self.record_table.has_trims

    def clean_up(self, chunks: int) -> bool:
        """Delete up to `chunks` chunks, and as many rows of records, in a separate transaction.  They are not needed any more."""
        self._execute(sql.BEGIN)
        self.record_table.begin()
        self._delete_leftover_chunks(chunks)
        self.record_table.clean_up(self._execute, chunks)
        self._execute(sql.COMMIT)
        self.record_table.committed(())
        return True

    def _delete_leftover_chunks(self, chunks: int) -> None:
        while chunks > 0 and self.leftovers:
            staging = self.leftovers[0]
            [first_seq] = self._execute(sql.SELECT_FIRST_SEQ, (staging,)).fetchone()
            if first_seq is None:
                self.leftovers.pop(0)
                continue
            self._execute(sql.DELETE_CHUNKS_BELOW, (staging, first_seq + chunks))
            chunks = 0

    def _store_snapshot_chunks(self, batch: Batch) -> int:
        wal_bytes = 0
        for chunk in batch.stage:
            self._execute(sql.INSERT_CHUNK, (chunk.staging, chunk.seq, chunk.crc, chunk.data))
            wal_bytes += _estimate_wal_frames(len(chunk.data)) * _FRAME_BYTES
        return wal_bytes

    def _publish_snapshot(self, publish: Publish, end: LogEnd) -> tuple[LogStart, LogEnd]:
        """Publish a snapshot.  Returns the new start and end of the log."""
        chunks, size = self._execute(sql.MEASURE_STAGING, (publish.staging,)).fetchone()
        problem = snapshot_problem(publish, chunks, size or 0, self._log_start.log_index, end.last_index)
        if problem is not None:
            raise StorageFailed(f"{self._path}: {problem}", path=str(self._path))
        if publish.replaces_log:
            self._execute(sql.DELETE_ALL_ROWS)
            end = LogEnd(publish.log_index, integrity.link_behind_snapshot(publish.info.sha256))
            row_index, link = publish.log_index, end.chain
        else:
            row_index, link = self._trim_log(publish.log_index)
        self._execute(sql.DELETE_SNAPSHOT)
        self._execute(sql.INSERT_SNAPSHOT, seal_snapshot(publish, row_index, link))
        return LogStart(publish.log_index, link, publish.info.metadata.index), end

    def _trim_log(self, log_index: LogIndex) -> tuple[LogIndex, bytes]:
        """Delete the rows up to `log_index`.  Returns the index and the link before the first remaining row."""
        keep = log_index + 1
        row = self._row_before(keep + 1)
        if row is not None and row.last_index > log_index:
            keep = row.first_index
        before = self._row_before(keep)
        self._execute(sql.DELETE_ROWS_BEFORE, (keep,))
        return LogIndex(keep - 1), self._log_start.link if before is None else before.chain

    # --- the log -----------------------------------------------------------------------------------------------------------------

    def _check_entries(self, batch: Batch, first: LogStart, last_index: LogIndex) -> None:
        problem = entries_problem(batch, first.snapshot_index, last_index)
        if problem is not None:
            raise StorageFailed(f"{self._path}: {problem}", path=str(self._path))

    def _replace_log_tail(self, batch: Batch, first: LogStart, end: LogEnd) -> list[LogRow]:
        self._check_entries(batch, first, end.last_index)
        first_index = batch.entries[0].index
        link = end.chain if first_index > end.last_index else self._truncate_log(first_index, first.link)
        rows = pack(batch.entries, link)
        for row in rows:
            self._execute(sql.INSERT_LOG_ROW, row)
        return rows

    def _truncate_log(self, first_index: int, first_link: bytes) -> bytes:
        """Delete the entries from `first_index` on.  Returns the link of the last remaining row."""
        row = self._row_before(first_index)
        self._execute(sql.DELETE_ROWS_FROM, (first_index,))
        if row is None:
            return first_link
        if row.last_index < first_index:
            return row.chain
        return self._truncate_row(row, first_index, first_link)

    def _truncate_row(self, row: LogRow, first_index: int, first_link: bytes) -> bytes:
        """Write a row again without its entries from `first_index` on."""
        before = self._row_before(row.first_index)
        link = first_link if before is None else before.chain
        try:
            kept = unpack(row, link)[: first_index - row.first_index]
        except DamagedRow as damage:
            # Do not rewrite a damaged row: a new checksum would make its data look valid.
            raise corrupt(self._path, f"the log row at {row.first_index} {damage}") from damage
        [head] = pack(kept, link)
        self._execute(sql.DELETE_ROWS_FROM, (row.first_index,))
        self._execute(sql.INSERT_LOG_ROW, head)
        return head.chain

    def _row_before(self, index: int) -> LogRow | None:
        """Return the last row that starts before `index`.  It may end after it."""
        columns = self._execute(sql.SELECT_ROW_BEFORE, (index,)).fetchone()
        return None if columns is None else LogRow(*columns)


def read_progress(database: SqliteDatabase, path: Path) -> LogIndex:
    """Return the entry up to which all records are stored.  Raises `StorageCorrupt`."""
    row = database.cursor.execute(sql.SELECT_RECORD_PROGRESS).fetchone()
    if row is None:
        return LogIndex(0)
    index, crc = row
    if progress_crc(index) != crc:
        raise corrupt(path, "the row of table record_progress is damaged: its checksum does not fit")
    return LogIndex(index)


def delete_all_records(database: SqliteDatabase) -> None:
    """Delete the records of all topics, in a separate transaction."""
    for statement in (sql.BEGIN, sql.DELETE_ALL_RECORDS, sql.DELETE_RECORD_PROGRESS, sql.COMMIT):
        database.cursor.execute(statement)


def _estimate_wal_frames(size: int) -> int:
    """Return about how many pages a row changes: a leaf, and for a large row also overflow pages and the first page."""
    return 1 if size < _PAGE_BYTES // 2 else 2 + size // _PAGE_BYTES


# --- the usual commit: append one log row, and store the hard state, in one statement ---------------------------------------------
#
# The statement inserts a row into a temporary view.  The view has no data: its trigger writes the row's values to the tables.
# SQLite runs a statement outside BEGIN and COMMIT as a transaction of its own, so everything becomes durable together, with one
# sync.  This takes less time than five statements.  Above all, the thread gives up the interpreter's lock once, not five times.
#
# The view belongs to the connection.  It is not in the database file.

_compile = Compiler(dialect(paramstyle="qmark"))

#: The view's columns: a `LogRow`, the hard state with its checksum, and the commit number with the checksum of the meta row.
_COLUMNS = (
    *("first_index", "last_index", "crc", "chain", "data"),
    *("term", "voted_for", "commit_index", "hard_state_crc"),
    *("commit_seq", "meta_crc"),
)

_view = table("usual_commit", *map(column, _COLUMNS))

#: Appends a row to the log and stores the hard state.  The end of the log in the meta row is the end of this row.
INSERT_COMMIT = _compile(insert(_view), *_COLUMNS)


def _trigger_values(*names: str, **renamed: str) -> dict[str, ColumnElement[object]]:
    """Return values for columns of a table: the columns of the inserted row with the same names, or with other ones."""
    return {name: literal_column(f"new.{source}") for name, source in [*zip(names, names, strict=True), *renamed.items()]}


_TRIGGER_STATEMENTS = (
    insert(log).inline().values(_trigger_values("first_index", "last_index", "crc", "chain", "data")),
    update(hard_state).values(_trigger_values("term", "voted_for", "commit_index", crc="hard_state_crc")),
    update(meta).values(_trigger_values("commit_seq", "last_index", "chain", "hard_state_crc", crc="meta_crc")),
)

_CREATE_VIEW = f"CREATE TEMP VIEW IF NOT EXISTS {_view.name} AS SELECT {', '.join(f'NULL AS {name}' for name in _COLUMNS)}"
_CREATE_TRIGGER = (
    f"CREATE TEMP TRIGGER IF NOT EXISTS write_{_view.name} INSTEAD OF INSERT ON {_view.name} "
    f"BEGIN {' '.join(f'{_compile(write)};' for write in _TRIGGER_STATEMENTS)} END"
)


def _create_commit_view(database: SqliteDatabase) -> None:
    """Let the connection execute `INSERT_COMMIT`.  The database must have the latest tables."""
    database.cursor.execute(_CREATE_VIEW)
    database.cursor.execute(_CREATE_TRIGGER)
