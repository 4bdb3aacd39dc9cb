"""Storage in SQLite: one database and one connection.  Each batch is one transaction with one fsync.

A write is acknowledged only after COMMIT has returned, the files are checked (`file_check`), and the commit marker is written.
Nothing is retried: after the first error, the storage refuses all calls, and the node stops.  The only exception is a full disk
while there is a reserve.  `_retry_if_disk_full` says why that is safe.  After `FilesChanged`, `close` saves the data (`rescue`).

This file opens and closes the database, makes checkpoints and handles errors.  The transaction is in `writer`, reading and
verifying in `verified_load`, the way rows are sealed in `log_rows` and `integrity`, what is known outside the database in
`commit_marker`, and free space in `reserve`.
"""

import sqlite3
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any

import msgspec
from sqlalchemy import Table, insert

from coord_core.errors import NodeError, StorageFailed
from coord_core.protocol.topics import TopicRecord
from coord_core.storage import integrity
from coord_core.storage.api import Batch, Bootstrap, Restored, WrongState
from coord_core.storage.directory import DataDirectory
from coord_core.storage.disk_space import DiskSpace, DiskSpaceLimits, SpaceLevel
from coord_core.storage.integrity import FORMAT
from coord_core.storage.remembered import read_remembered, write_remembered
from coord_core.storage.snapshots import Chunk, Staging, chunk_crc
from coord_core.storage.sqlite.backup import refuse_backup
from coord_core.storage.sqlite.checkpointed_pages import CheckpointedPages
from coord_core.storage.sqlite.commit_marker import CommitMarker, MarkerValue
from coord_core.storage.sqlite.database import SqliteDatabase
from coord_core.storage.sqlite.diverged_copy import keep_diverged_copy, read_lost_entries
from coord_core.storage.sqlite.failures import corrupt, failure_of, full, is_full, is_refused_write
from coord_core.storage.sqlite.file_check import FileCheck, FilesChanged
from coord_core.storage.sqlite.migrate import bring_up_to_date
from coord_core.storage.sqlite.record_reader import RecordReader
from coord_core.storage.sqlite.rescue import close_without_checkpoint, rescue
from coord_core.storage.sqlite.reserve import Reserve, file_system_bytes, preallocated
from coord_core.storage.sqlite.statements import SELECT_CHUNK
from coord_core.storage.sqlite.tables import founding, hard_state, meta
from coord_core.storage.sqlite.verified_load import LastTransaction, LogStart, load_verified
from coord_core.storage.sqlite.writer import SqliteWriter, delete_all_records
from coord_core.storage.suspect_file import clear_suspect, divergence_reason, refuse_suspect
from coord_core.storage.validation import initial_hard_state
from coord_core.types import LogIndex, TopicNumber

#: An idle node makes a checkpoint when the WAL has this size.
CHECKPOINT_IDLE_BYTES = 2 << 20
#: A busy node makes a checkpoint at this WAL size, before the next write.  Then the WAL is reused from its start.
CHECKPOINT_BUSY_BYTES = 8 << 20

#: With little free space, an idle node makes checkpoints earlier, so that the next writes reuse the WAL's space and do not grow it.
#: On a full disk, the node makes a checkpoint after each transaction, such as a vote.
CHECKPOINT_LOW_BYTES = 256 << 10
CHECKPOINT_FULL_BYTES = 1
_CHECKPOINT_IDLE = {
    SpaceLevel.AMPLE: CHECKPOINT_IDLE_BYTES,
    SpaceLevel.LOW: CHECKPOINT_LOW_BYTES,
    SpaceLevel.FULL: CHECKPOINT_FULL_BYTES,
}

#: Chunks of old snapshots that an idle node deletes at a time, and how soon it tries again if the disk was full.
IDLE_CHUNKS = 16
CLEAN_UP_AGAIN_SECONDS = 1.0
#: About how much such a deletion writes to the WAL.
_CLEAN_UP_WAL_BYTES = 64 << 10


class SqliteStorage:
    """`api.Storage` on a data directory, with `idle`, `measure_space` and `size_bytes` for the storage thread."""

    def __init__(
        self,
        data_dir: Path,
        *,
        clock: Callable[[], float] = time.monotonic,
        space: DiskSpaceLimits | None = None,
        free_bytes: Callable[[Path], int] = file_system_bytes,
        is_backup: bool = False,
        heals: bool = False,
    ) -> None:
        """Create or open the directory, lock it, and migrate the database.

        `space`: limits for the free space; None: measure and reserve nothing.
        `is_backup`: the directory may contain a backup.  No node runs on it.
        `heals`: the node that opens it can replace a wrong state (`Restored.wrong_state`).

        Raises `DataDirInUse`, `StorageCorrupt`, `NodeSuspect`, or `StorageFailed` (also for a database of a newer release).
        """
        self._failure: NodeError | None = None
        #: None until `load` has found a node's data, or `form` has initialized it.
        self._writer: SqliteWriter | None = None
        self._directory = DataDirectory(data_dir)
        self._path = self._directory.database
        self._marker = CommitMarker(self._directory.marker, clock)
        self._reserve = Reserve(self._directory.path, space, clock, free_bytes)
        self._checkpointed = CheckpointedPages(self._directory.path, self._directory.wal)
        self._final_errors = _FatalErrorContext(self)
        #: Why the stored state is wrong; None if it is valid, or if a leader's snapshot has replaced it.
        self._wrong_state: WrongState | None = None
        #: Whether the files are open.
        self._is_open = False
        with self._final_errors:
            self._database, self._files = self._open_database(is_backup, heals, clock)
        self._is_open = True
        self._reader: RecordReader | None = None
        #: Whether a checkpoint has copied the whole WAL, so that the next write reuses it from its start unless a reader is active.
        self._restarts_wal = False
        #: Bytes that still must be preallocated in the WAL.
        self._wal_missing_bytes = 0 if space is None else space.reserve_bytes
        #: The approximate number of bytes written to the WAL since its last restart.  The file keeps its size when it is reused.
        self._wal_bytes = self._database.wal_bytes()

    def load(self) -> Restored | None:
        with self._final_errors:
            found = load_verified(self._database, self._path, self._marker.read())
            if found is None:
                return None
            # A killed process may have written data without a sync.  The node treats all loaded data as durable, so sync the data
            # now.
            self._checkpoint()
            if self._wrong_state is not None:
                self._retry_if_disk_full(self._run_deletion, lambda: delete_all_records(self._database))
            writer = self._create_writer(found.restored.bootstrap, found.first, found.tail, found.leftovers)
        held = dict(writer.record_table.held)
        return replace(
            found.restored,
            records_index=writer.record_table.applied_index,
            held=held,
            wrong_state=self._wrong_state,
            remembered=read_remembered(self._directory.path),
            lost=read_lost_entries(self._directory.path),
        )

    def form(self, bootstrap: Bootstrap) -> None:
        self._check_usable()
        if self._writer is not None or self.load() is not None:
            raise StorageFailed(f"{self._path}: this directory holds a node of a cluster already", path=str(self._path))
        with self._final_errors:
            data = msgspec.msgpack.encode(bootstrap)
            first = LogStart(bootstrap.snapshot.index, integrity.first_link(data), bootstrap.snapshot.index)
            tail = self._insert_bootstrap(bootstrap, data)
            self._files.formed()
            self._create_writer(bootstrap, first, tail, [])

    def write(self, batch: Batch) -> None:
        with self._final_errors:
            if batch.remembered is not None:
                write_remembered(self._directory.path, batch.remembered)
            writer = self._require_writer()
            if batch.is_empty:
                self._files.check_if_due()
                self._marker.touch(MarkerValue(writer.tail.commit_seq, writer.tail.chain))
                return
            if self._wal_bytes >= self._wal_bytes_max():
                self._checkpoint()
            if self._reserve.space.runs_low and self._can_clean_up():
                self._clean_up()  # a busy node may never be idle
            with self._without_readers() if self._restarts_wal else nullcontext():
                written = self._retry_if_disk_full(writer.write, batch)
            self._files.committed()
            self._restarts_wal = False
            self._wal_bytes += written
            self._reserve.wrote(written)
            self._marker.advance(MarkerValue(writer.tail.commit_seq, writer.tail.chain))
            if batch.publish is not None and self._wrong_state is not None:
                # A node with a diverged state publishes only a leader's snapshot, which replaces that state.
                self._wrong_state = None
                clear_suspect(self._directory.path)

    def read_chunk(self, staging: Staging, seq: int) -> Chunk | None:
        with self._final_errors:
            row = self._database.cursor.execute(SELECT_CHUNK, (staging, seq)).fetchone()
            if row is None or staging in self._require_writer().leftovers:
                return None
            crc, data = row
            if not isinstance(data, bytes) or chunk_crc(seq, data) != crc:
                raise corrupt(self._path, f"chunk {seq} of staging {staging} is damaged: its checksum does not fit")
            return Chunk(staging, seq, crc, data)

    def read_records(self, topic: TopicNumber, offset: int, records_max: int, bytes_max: int) -> list[TopicRecord]:
        with self._final_errors:
            if self._reader is None:
                # The reader opens the files by name, so they must still be in place.
                if not all(map(self._files.is_in_place, (self._path, self._directory.wal))):
                    self._files.check()
                self._reader = RecordReader(self._path)
            return self._reader.read(topic, offset, records_max, bytes_max)

    def last_index(self) -> LogIndex:
        self._check_usable()
        return self._require_writer().tail.last_index

    def idle(self) -> float | None:
        """Do background work: make a checkpoint, delete old snapshots, sync the marker.

        The writer thread calls it when it has nothing to write.  Returns the seconds until the next call, if there is no write
        before; None if no work is left.
        """
        with self._final_errors:
            if self._wal_bytes >= _CHECKPOINT_IDLE[self._reserve.space.level]:
                self._checkpoint()
            if self._can_clean_up():
                return 0.0 if self._clean_up() else CLEAN_UP_AGAIN_SECONDS
            return self._marker.sync_if_due()

    def measure_space(self) -> DiskSpace:
        """Return the free space, which was measured a moment ago at most.  For the writer thread, which may call it often."""
        with self._final_errors:
            self._files.check_if_due()
            space = self._reserve.measure_space()
            if self._wal_missing_bytes and self._writer is not None and space.free_bytes >= 2 * self._wal_missing_bytes:
                self._preallocate_wal()
            return space

    def size_bytes(self) -> int:
        """Bytes on disk, the write-ahead log included.  May be called from any thread."""
        return self._database.size_bytes()

    def close(self) -> None:
        """Release files and locks, after saving the data if another program has changed the files.  Idempotent.

        Raises a `NodeError` if that fails.
        """
        try:
            if self._failure is None:
                with suppress(FilesChanged), self._final_errors:
                    self._files.check()
                    self._marker.sync_if_written()
            if self._is_open and isinstance(self._failure, FilesChanged):
                self._rescue_data()
        finally:
            self._is_open = False
            self._failure = self._failure or StorageFailed(f"{self._path}: the storage is closed", path=str(self._path))
            self._marker.close()
            if self._reader is not None:
                self._reader.close()
            # Closing runs a last checkpoint, so make any running backup start again: delete its page list both before and after,
            # because a backup may start in between.
            self._checkpointed.discard_list()
            self._database.close()
            self._checkpointed.discard_list()
            self._files.close()
            self._directory.release()

    def _rescue_data(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self._checkpointed.discard_list()
        try:
            self._retry_if_disk_full(rescue, self._directory, self._database, self._marker, self._files)
        except Exception as error:
            close_without_checkpoint(self._directory, self._database, self._files)
            if isinstance(error, NodeError):
                raise
            what = f"{self._path}: another program has changed the node's files, and their data could not be saved ({error})."
            raise StorageFailed(f"{what} If the node does not start again, replace it.", path=str(self._path)) from error

    def _open_database(self, is_backup: bool, heals: bool, clock: Callable[[], float]) -> tuple[SqliteDatabase, FileCheck]:
        with ExitStack() as undo:
            undo.callback(self._directory.release)
            reason = divergence_reason(self._directory.path) if heals else ""
            if not reason:
                refuse_suspect(self._directory.path)
            if not is_backup:
                refuse_backup(self._path)
            self._checkpointed.discard_list()
            self._reserve.begin()
            if reason:
                self._wrong_state = keep_diverged_copy(self._directory.path, reason, fits=self._reserve.has_space_for)
            # Create the commit marker before the database, so that a database without a marker has certainly lost it.
            if not self._path.exists() and not self._directory.marker.exists():
                self._marker.create()
                self._directory.sync()
            database = SqliteDatabase(self._path)
            undo.callback(database.close)
            bring_up_to_date(database.core, self._path)
            self._directory.sync()
            files = FileCheck(self._directory, self._marker, clock)
            undo.pop_all()
        return database, files

    def _create_writer(
        self, bootstrap: Bootstrap, first: LogStart, tail: LastTransaction, leftovers: list[Staging]
    ) -> SqliteWriter:
        """Create the writer, which continues after the durable transaction `tail`."""
        self._writer = SqliteWriter(self._database, self._path, bootstrap.identity, first, tail)
        self._writer.leftovers += leftovers
        self._reserve.count_pages(self._database.unused_bytes)
        self._marker.advance(MarkerValue(tail.commit_seq, tail.chain))
        self._marker.sync_if_written()
        return self._writer

    def _insert_bootstrap(self, bootstrap: Bootstrap, data: bytes) -> LastTransaction:
        state = initial_hard_state(bootstrap)
        state_crc = integrity.hard_state_crc(state)
        tail = LastTransaction(1, bootstrap.snapshot.index, integrity.first_link(data), state_crc)
        identity = integrity.identity_crc(bootstrap.identity)
        tables: dict[Table, dict[str, Any]] = {
            founding: {"data": data, "crc": integrity.founding_crc(data)},
            hard_state: {"term": state.term, "voted_for": state.voted_for, "commit_index": state.commit, "crc": state_crc},
            meta: {
                "format": FORMAT,
                **msgspec.structs.asdict(bootstrap.identity),
                "commit_seq": tail.commit_seq,
                "last_index": tail.last_index,
                "chain": tail.chain,
                "hard_state_crc": state_crc,
                "crc": integrity.meta_crc(identity, tail.commit_seq, tail.last_index, tail.chain, state_crc),
            },
        }
        with self._database.core.begin():
            for table, row in tables.items():
                self._database.core.execute(insert(table), {"id": 1, **row})
        return tail

    def _preallocate_wal(self) -> None:
        size = self._wal_missing_bytes
        if preallocated(lambda: self._database.preallocate_wal(size)):
            self._wal_missing_bytes = 0

    def _checkpoint(self) -> None:
        """Copy the WAL into the database, if the disk has space.

        A checkpoint that fails on a full disk is harmless: SQLite still reads the pages from the WAL, and reuses the WAL only when
        all of it was copied and synced.
        """
        with self._without_readers():
            # Check the files first: from a truncated WAL, a checkpoint would copy zeros.
            self._files.check()
            try:
                is_copied = self._run_unless_disk_full(self._database.checkpoint)
            finally:
                self._files.database_written()
            if is_copied:
                self._files.wal_copied()
                self._checkpointed.add()
                self._wal_bytes = 0
                self._restarts_wal = True

    def _wal_bytes_max(self) -> int:
        """Return the size of the WAL at which a busy node makes a checkpoint.  Its file never gives space back."""
        room_bytes = self._reserve.space.wal_room_bytes
        if room_bytes < 0:
            return CHECKPOINT_BUSY_BYTES
        return min(CHECKPOINT_BUSY_BYTES, room_bytes // 8)

    def _can_clean_up(self) -> bool:
        """Not on a full disk: a deletion frees space in the end, but first needs space in the WAL."""
        return self._writer is not None and self._writer.has_leftovers and self._reserve.space.level is not SpaceLevel.FULL

    def _clean_up(self) -> bool:
        """Delete some chunks and records that are not needed any more.  Return False if the disk was full."""
        writer, before = self._require_writer(), self._database.changed_rows
        with self._without_readers() if self._restarts_wal else nullcontext():
            if not self._run_unless_disk_full(lambda: self._run_deletion(lambda: writer.clean_up(IDLE_CHUNKS))):
                return False
        if self._database.changed_rows != before:
            self._restarts_wal = False
            self._wal_bytes += _CLEAN_UP_WAL_BYTES
        return True

    def _run_deletion(self, transaction: Callable[[], object]) -> bool:
        """Run a transaction that deletes rows.  If it finds none, it writes nothing."""
        before = self._database.changed_rows
        transaction()
        if self._database.changed_rows != before:
            self._files.committed()
        return True

    def _without_readers(self) -> AbstractContextManager[object]:
        """Lock out the reader, which would keep the WAL from being completely copied or reused."""
        return nullcontext() if self._reader is None else self._reader.lock

    def _run_unless_disk_full[T](self, work: Callable[[], T]) -> T | None:
        """Do `work` that can wait.  Return None if the disk is full even without the reserve: it is rolled back and done later."""
        try:
            return self._retry_if_disk_full(work)
        except sqlite3.OperationalError as error:
            if not self._lacks_space(error):
                raise
            self._database.roll_back()
            return None

    def _retry_if_disk_full[*Ts, T](self, work: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Do `work`.  If the disk is full, give up the reserve and try once more.

        Nothing else is tried twice.  This is safe because SQLITE_FULL and SQLITE_IOERR_WRITE come from a write, never from a sync.
        So the kernel has dropped no page that it considers clean (those errors have other codes).  The transaction is rolled back:
        its frames in the WAL are not part of the database without the last one, the commit frame.  Even if that one was written and
        the error came after it (padding to a sector), nothing is lost.  The second attempt writes the same transaction, with the
        same number, over the same frames, and a crash in between leaves the state before or after it.
        """
        try:
            return work(*arguments)
        except sqlite3.OperationalError as error:
            if not self._lacks_space(error) or not self._reserve.give_up_refused():
                raise
            self._database.roll_back()
        return work(*arguments)

    def _lacks_space(self, error: BaseException) -> bool:
        """Whether the disk was full.  SQLite does not report a used-up quota as such, but the disk refuses to allocate more."""
        return is_full(error) or (is_refused_write(error) and self._reserve.refuses())

    def _require_writer(self) -> SqliteWriter:
        if self._writer is None:
            raise StorageFailed(f"{self._path}: no node was loaded or formed", path=str(self._path))
        return self._writer

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _mark_failed(self, error: BaseException) -> NodeError:
        """Convert `error`, and store the result: every later call raises it."""
        changed = error if isinstance(error, FilesChanged) else None
        if changed is None and self._is_open:
            # A changed file may be the real cause: for example, SQLite reports a truncated file as damaged.
            with suppress(OSError):
                changed = self._files.find_change()
        self._failure = changed or (full(self._path, error) if self._lacks_space(error) else failure_of(error, self._path))
        return self._failure


class _FatalErrorContext:
    """A context in which any error makes the storage unusable, and is raised as a `NodeError`.  Each later use raises it, too."""

    def __init__(self, storage: SqliteStorage) -> None:
        self._storage = storage

    def __enter__(self) -> None:
        self._storage._check_usable()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None) -> None:
        if error is None:
            return
        failure = self._storage._mark_failed(error)
        if failure is not error:
            raise failure from error
