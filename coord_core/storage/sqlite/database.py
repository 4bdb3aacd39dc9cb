"""The connection to `coord.db`: opens, checkpoints and closes it.

Durability rests on three settings.  WAL with `synchronous=FULL`: one fsync a COMMIT, before it returns.  No automatic checkpoint:
it would run inside a COMMIT and make it ten times slower, so the owner calls `checkpoint`.  Exclusive
locking, by SQLite's `unix-excl` file system: one process has the file, so the WAL's index lives in memory instead of in a shared
file, which a full disk could not let grow.  Within the process, a second connection may read (`connect_reader`); `record_reader`
says how it keeps the WAL from being pinned.
"""

import contextlib
import os
import sqlite3
from pathlib import Path
from urllib.parse import quote

from sqlalchemy import Connection, StaticPool, create_engine, event
from sqlalchemy.exc import SQLAlchemyError

from coord_core.storage.directory import allocate, file_size, make_private, open_private, sync_data
from coord_core.storage.sqlite.statements import BEGIN

_PRAGMAS = (
    "PRAGMA journal_mode=WAL",
    "PRAGMA synchronous=FULL",
    # On macOS, fsync(2) leaves data in the cache of the disk.  On other systems, the two fullfsync pragmas have no effect.
    "PRAGMA fullfsync=ON",
    "PRAGMA checkpoint_fullfsync=ON",
    "PRAGMA wal_autocheckpoint=0",
    # Many builds overwrite what is deleted with zeros.  Trimming the log would then write as much as was trimmed, in one
    # transaction.
    "PRAGMA secure_delete=OFF",
    # The temporary view (`writer.INSERT_COMMIT`) needs no file in a directory for temporary files, which may be full.
    "PRAGMA temp_store=MEMORY",
    # 12 MiB: more than the WAL grows between two checkpoints.  So if another program truncates the WAL, its pages can be saved from
    # the cache (`rescue`).
    "PRAGMA cache_size=-12288",
)

_COPY_CACHE_KIB = 256 * 1024


class SqliteDatabase:
    """An open database.

    `core` is for rare statements: `with database.core.begin(): ...`.  `cursor` is the driver's cursor on the same connection, for
    the hot path; its users begin and commit by hand.  There is only one, so that `close` can end its statement: an open statement
    keeps SQLite's locks longer than the connection.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file; raises what SQLite raises."""
        self._path = path
        self._wal = path.with_name(path.name + "-wal")
        _restrict_file_permissions(path, self._wal)
        self._raw = _connect(path)
        self.cursor = self._raw.cursor()
        self._engine = create_engine("sqlite+pysqlite://", creator=lambda: self._raw, poolclass=StaticPool)
        event.listen(self._engine, "begin", lambda connection: connection.exec_driver_sql(BEGIN))
        self.core: Connection = self._engine.connect()

    def checkpoint(self) -> bool:
        """Copy the WAL into the database file, and sync both.  True if all was copied, so that the next write reuses the WAL."""
        busy, frames, copied = self.cursor.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        return not busy and frames == copied

    def roll_back(self) -> None:
        """Roll back the transaction after an error, if SQLite has not done it already."""
        if self._raw.in_transaction:
            self.cursor.execute("ROLLBACK")

    @property
    def changed_rows(self) -> int:
        """A number that rises with each row that is written or deleted."""
        return self._raw.total_changes

    def copy_to(self, path: Path) -> None:
        """Write the content into a new database, durably.  It reads the open files, whatever their names are now."""
        # The cache may have pages that the files have lost.  Enlarge it, so that reading the other pages does not evict them.
        self.cursor.execute(f"PRAGMA cache_size=-{_COPY_CACHE_KIB}")
        with open(path, "xb", opener=open_private) as file:
            with contextlib.closing(_open(path)) as copy:
                copy.execute("PRAGMA journal_mode=OFF")
                self._raw.backup(copy)
            sync_data(file.fileno())

    def preallocate_wal(self, size: int) -> None:
        """Reserve disk space for `size` bytes in the WAL.  Raises `OSError`.

        SQLite reads a WAL up to the first invalid frame, such as zeros, and does not shorten it while it is open.
        It has no locks on this file, so closing another handle does not drop any.
        """
        fd = os.open(self._wal, os.O_RDWR)
        try:
            allocate(fd, size)
        finally:
            os.close(fd)

    def unused_bytes(self) -> int:
        """Return how much the file can take without growing.  Negative: pages in the WAL will make it grow by that much."""
        [(pages,)] = self.cursor.execute("PRAGMA page_count").fetchall()
        [(free_pages,)] = self.cursor.execute("PRAGMA freelist_count").fetchall()
        [(page_bytes,)] = self.cursor.execute("PRAGMA page_size").fetchall()
        return file_size(self._path) - int((pages - free_pages) * page_bytes)

    def wal_bytes(self) -> int:
        return file_size(self._wal)

    def size_bytes(self) -> int:
        return file_size(self._path) + file_size(self._wal)

    def close(self) -> None:
        """Close the connection in any state.  Idempotent."""
        # Ignore errors: if the disk has failed, each step may fail.  The writer has already seen that failure, and there is nothing
        # more to save.
        for step in (self.cursor.close, self._raw.rollback, self.core.close, self._engine.dispose, self._raw.close):
            with contextlib.suppress(sqlite3.Error, SQLAlchemyError):
                step()


def _restrict_file_permissions(path: Path, wal: Path) -> None:
    """Let only the owner read the files, whatever the umask is.  SQLite gives a new WAL the mode of the database."""
    if path.exists():
        make_private(path)
        make_private(wal)
    else:
        os.close(open_private(path, os.O_WRONLY | os.O_CREAT))


def connect_reader(path: Path) -> sqlite3.Connection:
    """Return a connection that only reads a database which is open in this process."""
    return _open(path, "&mode=ro")


def _open(path: Path, mode: str = "") -> sqlite3.Connection:
    # Each connection is used by one thread at a time, but not always by the thread that opened it.
    name = f"file:{quote(str(path))}?vfs=unix-excl{mode}"
    return sqlite3.connect(name, uri=True, isolation_level=None, check_same_thread=False)


def _connect(path: Path) -> sqlite3.Connection:
    raw = _open(path)
    try:
        for pragma in _PRAGMAS:
            raw.execute(pragma).fetchall()
    except sqlite3.Error:
        raw.close()
        raise
    return raw
