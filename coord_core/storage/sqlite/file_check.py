"""Checks that the files which a node has open are still those in its data directory, with what it wrote into them.

A write to a deleted file succeeds, and so does its sync.  SQLite does not notice a write-ahead log that was truncated, either.  So
the storage checks after each COMMIT, before it acknowledges the batch, and ten times a second.  `rescue` then saves the data.

- *Names:* the directory, the database, its log, the commit marker and the lock must be the files that were opened.  A changed name
  changes the ctime of the directory, so most checks read only that.
- *The log* must have the last frame of the previous transaction, and another transaction behind it.
- *The database* changes only in checkpoints.  If its timestamp has changed, its size and its first pages must be the same.

So a write costs one stat(2), and reading its own frames back from memory.  The node can do without its other files.
"""

import os
import time
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from struct import Struct

from coord_core.errors import StorageFailed
from coord_core.storage.directory import DataDirectory, is_same_file
from coord_core.storage.sqlite.checkpointed_pages import WAL_HEADER
from coord_core.storage.sqlite.commit_marker import CommitMarker

#: Interval between full checks of the data files, even if their directory seems unchanged.
CHECK_EVERY_S = 0.1

#: Timestamp granularity: two changes within it can leave a directory with the same ctime.  Some file systems keep only whole
#: seconds.
_TICK_NS, _COARSE_TICK_NS = 20_000_000, 2_000_000_000
_SECOND_NS = 1_000_000_000

#: How many bytes at the start of the database file are compared to detect changes.  These bytes contain the first page of each
#: table, including the table that stores the number of the last transaction.
_HEAD_BYTES = 128 * 1024

#: Two fields of a WAL frame's header (https://sqlite.org/fileformat2.html#walformat): the size of the database, which is 0 except
#: in a transaction's last frame, and the salts.
_FRAME_HEADER = Struct(">4xI8s8x")
#: The number of frames in the first read: a usual transaction and the one before it.  It doubles for each further read.
_FIRST_FRAMES = 4
_READ_BYTES_MAX = 1024 * 1024


class FilesChanged(StorageFailed):
    """Another program has deleted or changed a file of the node.  Closing the storage saves the data, for the next start."""


class FileCheck:
    """Detects outside changes to the files of an open database.  Only the storage thread uses it."""

    def __init__(self, directory: DataDirectory, marker: CommitMarker, clock: Callable[[], float]) -> None:
        """Raises `OSError`."""
        self._directory = directory
        self._name = os.fsencode(directory.path)
        self._marker = marker
        self._clock = clock
        # While these descriptors are open, no other file can get their inode numbers.
        self._fds: dict[Path, int] = {}
        with ExitStack() as undo:
            undo.callback(self.close)
            for path in (directory.path, directory.database, directory.wal):
                self._fds[path] = os.open(path, os.O_RDONLY)
            self._wal = _WalEnd(self._fds[directory.wal])
            self.database_written()
            undo.pop_all()
        #: The directory's device, inode and ctime when its files were last checked; None if it may have changed since without a new
        #: ctime.
        self._checked: tuple[int, int, int] | None = None
        self._checked_at = float("-inf")

    def close(self) -> None:
        """Call it after the database is closed, because it drops SQLite's locks (fcntl(2)).  Idempotent."""
        while self._fds:
            os.close(self._fds.popitem()[1])

    # --- notifications from the storage -------------------------------------------------------------------------------------------

    def committed(self) -> None:
        """Check the files after a commit.  Raises `FilesChanged` if the transaction must not be acknowledged."""
        if not self._wal.advance() or self._stat_directory() != self._checked:
            self.check()

    def formed(self) -> None:
        """Check the files after the first transactions of a new database.  Raises `FilesChanged`."""
        self._wal.find_end()
        self.check()

    def database_written(self) -> None:
        """Record that a checkpoint has ended, with or without success."""
        fd = self._fds[self._directory.database]
        found = os.fstat(fd)
        self._size, self._mtime_ns, self._head = found.st_size, found.st_mtime_ns, zlib.crc32(os.pread(fd, _HEAD_BYTES, 0))

    def wal_copied(self) -> None:
        """Record that a checkpoint has copied the whole log, so the next transaction is at its start."""
        self._wal.restart()

    # --- checks ------------------------------------------------------------------------------------------------------------------

    def check_if_due(self) -> None:
        """Like `check`, unless that was done a moment ago."""
        if self._clock() - self._checked_at >= CHECK_EVERY_S:
            self.check()

    def check(self) -> None:
        """Check everything.  Raises `FilesChanged`."""
        now_ns, stamp = time.time_ns(), self._stat_directory()
        if (changed := self.find_change()) is not None:
            raise changed
        is_settled = stamp[2] + (_TICK_NS if stamp[2] % _SECOND_NS else _COARSE_TICK_NS) < now_ns
        self._checked, self._checked_at = stamp if is_settled else None, self._clock()

    def find_change(self) -> FilesChanged | None:
        """Return the error for the first file that was changed; None if there is none."""
        directory = self._directory
        path = next((path for path in self._fds if not self.is_in_place(path)), None)
        if path is None and not directory.is_locked():
            path = directory.lock
        if path is None and not self._marker.is_intact():
            path = directory.marker
        if path is None and (path := self.overwritten()) is None:
            return None
        return FilesChanged(
            f"{path} was deleted, moved, replaced or overwritten while the node was running. Keep other programs, such as clean-up "
            "jobs, away from the data directory.",
            path=str(path),
            full=False,
        )

    def is_in_place(self, path: Path) -> bool:
        """Whether this name of the directory, the database or its log still leads to the open file."""
        return is_same_file(self._fds[path], path)

    def overwritten(self) -> Path | None:
        """Return the name of an open file that has lost data; None if the database and its log have everything."""
        if not self._wal.is_intact():
            return self._directory.wal
        fd = self._fds[self._directory.database]
        found = os.fstat(fd)
        if found.st_size == self._size and (
            found.st_mtime_ns == self._mtime_ns or zlib.crc32(os.pread(fd, _HEAD_BYTES, 0)) == self._head
        ):
            return None
        return self._directory.database

    def _stat_directory(self) -> tuple[int, int, int]:
        try:
            found = os.stat(self._name)
        except FileNotFoundError, NotADirectoryError:
            return 0, 0, 0
        return found.st_dev, found.st_ino, found.st_ctime_ns


class _WalEnd:
    """Follows the end of a write-ahead log, one transaction at a time.  It starts with `restart` or `find_end`."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        #: The last WAL frame of the last transaction, and the frame's offset.  The frame is empty if there was no transaction since
        #: the checkpoint, and None before `restart` or `find_end`.
        self._frame: bytes | None = None
        self._offset = 0
        self._frame_bytes = 0
        self._salts = b""
        self._is_cut = False

    def restart(self) -> None:
        self._frame, self._offset = b"", WAL_HEADER.size

    def find_end(self) -> None:
        """Start at the end of a new log.  An old one may have frames behind its end, from a write that a crash has cut off."""
        self.restart()
        while self._find_next_transaction(self._frame or b""):
            pass

    def is_intact(self) -> bool:
        frame = self._frame
        return not self._is_cut and (not frame or os.pread(self._fd, len(frame), self._offset) == frame)

    def advance(self) -> bool:
        """Go to the end of the transaction that was just committed.  Return False if it, or the one before it, is missing."""
        if self._frame is not None and not self._find_next_transaction(self._frame):
            self._is_cut = True
        return not self._is_cut

    def _find_next_transaction(self, last: bytes) -> bool:
        if not last:
            header = os.pread(self._fd, WAL_HEADER.size, 0).ljust(WAL_HEADER.size, b"\0")
            page_bytes, self._salts = WAL_HEADER.unpack(header)
            if not 0 < page_bytes <= _HEAD_BYTES:
                return False
            self._frame_bytes = _FRAME_HEADER.size + page_bytes
        size, offset, start = self._frame_bytes, self._offset, len(last)
        data = os.pread(self._fd, _FIRST_FRAMES * size, offset)
        if not data.startswith(last):
            return False
        while start + size <= len(data):
            ends_transaction, salts = _FRAME_HEADER.unpack_from(data, start)
            if salts != self._salts:
                return False
            if ends_transaction:
                self._frame, self._offset = data[start : start + size], offset + start
                return True
            start += size
            if start == len(data):
                offset, start = offset + start, 0
                data = os.pread(self._fd, min(2 * len(data), _READ_BYTES_MAX // size * size), offset)
        return False
