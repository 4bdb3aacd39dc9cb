"""Measures the free space of a data directory, and reserves some of it.

Other programs may share the disk.  A node whose disk is full must still be able to vote, to store a term and to release a lock.  So
it preallocates a file `reserve`, whose bytes nobody else can use.  When almost nothing else is free, the node deletes the file.
When there is enough space again, it allocates a new one.

Another program may use up those bytes in the same moment.  For this case, the write-ahead log has as much preallocated space in its
own file.  All entries in flight fit in there, and so do any number of terms and votes.

The database file never shrinks, but SQLite reuses its free pages.  They count as free space while the file system has room for the
write-ahead log.  They never keep a disk from being full.

A measurement is cheap and valid for a short time (`POLL_INTERVAL_S`) and a number of written bytes (`POLL_INTERVAL_BYTES`).
If the disk fills up faster, SQLite reports it, and the reserve is given up at once (`sqlite`).

A disk may refuse space that it seems to have: statvfs(3) does not show the quota of a user, for example.  From then on the node
counts only its reserve, until it could allocate enough bytes again (`RETRY_INTERVAL_S`).
"""

import os
import resource
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from coord_core.storage.directory import DATABASE, DISK_FULL_ERRNOS, DIVERGED, WAL, allocate, file_size
from coord_core.storage.disk_space import UNMEASURED, DiskSpace, DiskSpaceLimits, SpaceLevel
from coord_core.system.atomic_file import sync_directory

RESERVE = "reserve"

#: A measurement is valid for at most this many seconds, and this many written bytes.
POLL_INTERVAL_S = 0.1
POLL_INTERVAL_BYTES = 4 * 1024 * 1024

#: How often a node tries to allocate space after the disk has refused some.
RETRY_INTERVAL_S = 10.0
#: The size of the test allocation that shows whether the disk is full: more than SQLite writes at once.
_PROBE_BYTES = 64 * 1024
#: The unit of `st_blocks`.
_BLOCK_BYTES = 512
_FILL_BYTES = 1024 * 1024

_OUTSIDE_ADVICE = "Free space there, on the volume of the data directory (a quota counts, too); deleting coord's data does not help"


def file_system_bytes(data_dir: Path) -> int:
    """Return the free bytes of the file system for this process."""
    found = os.statvfs(data_dir)
    return found.f_bavail * found.f_frsize


def preallocated(preallocate: Callable[[], None]) -> bool:
    """Call `preallocate`.  Return False if the disk is full.  Raises any other `OSError`."""
    try:
        preallocate()
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        return False
    return True


class Reserve:
    """Measures and reserves space for one data directory.  Only the storage thread uses it, but any thread may read `space`."""

    def __init__(
        self,
        data_dir: Path,
        limits: DiskSpaceLimits | None,
        clock: Callable[[], float],
        free_bytes: Callable[[Path], int] = file_system_bytes,
    ) -> None:
        """`limits`: None: measure and reserve nothing."""
        self.space: DiskSpace = UNMEASURED
        #: `SqliteDatabase.unused_bytes`; None until the database is verified.
        self._unused_bytes: Callable[[], int] | None = None
        self._counts_pages = True
        self._data_dir = data_dir
        self._path = data_dir / RESERVE
        #: A temporary file that exists during a test allocation.
        self._probe_path = data_dir / (RESERVE + ".new")
        self._limits = limits
        self._clock = clock
        self._file_system_bytes = free_bytes
        self._measured_at = float("-inf")
        self._written = 0
        #: The size of the reserve file (spare disk space); 0 if it has been deleted to free that space.
        self._reserved_bytes = 0
        #: Whether the disk has refused space that statvfs(3) reported as free; and the time of the last attempt to allocate.
        self._distrusts_statvfs = False
        self._tried_at = float("-inf")

    def begin(self) -> None:
        """Reuse the reserve of an earlier run, measure, and reserve space if needed.  Raises `OSError`."""
        if self._limits is None:
            return
        self._probe_path.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            self._reserved_bytes = self._path.stat().st_size
        if self._reserved_bytes not in (0, self._limits.reserve_bytes):
            # The reserve file is incomplete, or was made with another configured size.
            self.give_up()
        self.measure_space()

    def count_pages(self, unused_bytes: Callable[[], int]) -> None:
        """Count the free pages of the database from now on.  The level so far has ignored them, so it is forgotten."""
        self._unused_bytes = unused_bytes
        if self._limits is not None:
            self.space = UNMEASURED
            self._measure(self._limits)

    def wrote(self, count: int) -> None:
        """Record that about `count` bytes were written."""
        self._written += count

    def measure_space(self) -> DiskSpace:
        """Return the free space.  Measure again if the last measurement is too old.  Raises `OSError`."""
        if self._limits is None:
            return self.space
        now = self._clock()
        if now - self._measured_at >= POLL_INTERVAL_S or self._written >= POLL_INTERVAL_BYTES:
            self._measured_at, self._written = now, 0
            self._measure(self._limits)
        return self.space

    def has_space_for(self, size: int) -> bool:
        """Whether the level stays AMPLE if `size` more bytes are used.  Raises `OSError`."""
        if self._limits is None:
            return self._file_system_bytes(self._data_dir) >= 2 * size
        space = self.measure_space()
        return space.free_bytes - size >= space.needed_bytes

    def refuses(self) -> bool:
        """Whether the disk refuses even a small file now."""
        with suppress(OSError):  # an error other than a full disk does not count as a refusal
            return not self._can_allocate(_PROBE_BYTES)
        return False

    def give_up_refused(self) -> bool:
        """Like `give_up`, after a refused write.  If the disk seems to have space, do not rely on that from now on."""
        if self._limits is not None and self._free_bytes(self._limits) >= self._limits.give_up_bytes:
            self._distrusts_statvfs = True
        return self.give_up()

    def give_up(self) -> bool:
        """Delete the reserve; False if there is none.  Raises `OSError`."""
        if not self._reserved_bytes:
            return False
        self._path.unlink(missing_ok=True)
        # Many file systems free the blocks only after the deletion is synced.
        sync_directory(self._data_dir)
        self._reserved_bytes = 0
        self._measured_at = float("-inf")
        return True

    def _measure(self, limits: DiskSpaceLimits) -> None:
        if self._reserved_bytes and file_size(self._path) < self._reserved_bytes:
            # Another program has deleted or truncated the reserve file.
            self.give_up()
        if self._distrusts_statvfs:
            self._retry_allocation(limits)
        free = self._free_bytes(limits)
        if self._distrusts_statvfs:
            free = 0
        elif self._reserved_bytes and free < limits.give_up_bytes:
            self.give_up()
            free = self._free_bytes(limits)
        elif not self._reserved_bytes and free >= 2 * limits.reserve_bytes:
            is_taken = self._allocate_reserve(limits.reserve_bytes)
            free = self._free_bytes(limits)
            if not is_taken and free >= 2 * limits.reserve_bytes:
                self._distrusts_statvfs, free = True, 0
        self.space = self._space_for(limits, free)

    def _space_for(self, limits: DiskSpaceLimits, file_system_free: int) -> DiskSpace:
        reserved = self._reserved_bytes
        wal_room = file_system_free + reserved + file_size(self._data_dir / WAL)
        wal_room_min = limits.wal_room_bytes_min if self._counts_pages else limits.wal_room_warning_bytes
        self._counts_pages = wal_room >= wal_room_min and not self._distrusts_statvfs
        free = file_system_free
        level = limits.level(free + reserved, self.space.level)
        if level is not SpaceLevel.FULL and self._counts_pages and self._unused_bytes is not None:
            free = max(free + self._unused_bytes(), 0)
            level = min(limits.level(free + reserved, self.space.level), SpaceLevel.LOW)
        warns = free + reserved < limits.warning_bytes(self._volume_bytes(limits)) or wal_room < limits.wal_room_warning_bytes
        needed = limits.ample_again_bytes - reserved
        advice = "" if self._counts_pages else _OUTSIDE_ADVICE
        if not self._counts_pages and not self._distrusts_statvfs and self._unused_bytes is not None:
            pages_count_from = free + limits.wal_room_warning_bytes - wal_room
            needed = max(pages_count_from, needed - self._unused_bytes())
        return DiskSpace(level, free, needed, advice, low_bytes=limits.low_bytes, warns=warns, wal_room_bytes=wal_room)

    def _volume_bytes(self, limits: DiskSpaceLimits) -> int:
        found = os.statvfs(self._data_dir)
        size_max, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
        sizes = (found.f_blocks * found.f_frsize, limits.quota_bytes, size_max)
        return min((size for size in sizes if size > 0), default=0)

    def _retry_allocation(self, limits: DiskSpaceLimits) -> None:
        """Allocate the reserve again, and test whether there is enough space besides it."""
        if self._clock() - self._tried_at < RETRY_INTERVAL_S:
            return
        if not self._reserved_bytes:
            self._allocate_reserve(limits.reserve_bytes)
        needed = limits.ample_again_bytes - self._reserved_bytes
        if self._reserved_bytes and self._free_bytes(limits) >= needed and self._can_allocate(needed):
            self._distrusts_statvfs = False
        self._tried_at = self._clock()

    def _can_allocate(self, size: int) -> bool:
        """Whether `size` bytes can be allocated.  They are freed again."""
        try:
            return preallocated(lambda: _allocate_file(self._probe_path, size))
        finally:
            self._probe_path.unlink(missing_ok=True)

    def _allocate_reserve(self, size: int) -> bool:
        if preallocated(lambda: _allocate_file(self._path, size)):
            self._reserved_bytes = size
            return True
        self._path.unlink(missing_ok=True)
        return False

    def _free_bytes(self, limits: DiskSpaceLimits) -> int:
        free = self._file_system_bytes(self._data_dir)
        if limits.quota_bytes:
            free = min(free, limits.quota_bytes - self._used_bytes())
        size_max, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
        if size_max != resource.RLIM_INFINITY:
            free = min(free, size_max - max(file_size(self._data_dir / name) for name in (DATABASE, WAL)))
        return max(free, 0)

    def _used_bytes(self) -> int:
        return _bytes_in(self._data_dir) + _bytes_in(self._data_dir / DIVERGED)


def _allocate_file(path: Path, size: int) -> None:
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        allocate(fd, size)
        if os.fstat(fd).st_blocks * _BLOCK_BYTES < size:
            # ZFS only records the size, and it would compress zeros, so write random bytes.
            for offset in range(0, size, _FILL_BYTES):
                os.pwrite(fd, os.urandom(min(_FILL_BYTES, size - offset)), offset)
    finally:
        os.close(fd)


def _bytes_in(directory: Path) -> int:
    used = 0
    # Other programs may create and delete files there.
    with suppress(FileNotFoundError), os.scandir(directory) as files:
        for file in files:
            with suppress(FileNotFoundError):
                used += file.stat(follow_symlinks=False).st_size
    return used
