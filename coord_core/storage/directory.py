"""The data directory: only its owner can read it, and one process at a time can use it.

Files: `coord.db` and `coord.db-wal` (SQLite), `mark` (see `commit_marker`), `reserve`, `suspect` (see `suspect_file`), `moved` (see
`checkpointed_pages`), `remembered`, and `lock`.  Copy or restore all of them together; only `reserve` and `remembered` may be
missing.  `live_copy` copies the files of a running node, and `file_check` notices if another program changes them.
"""

import errno
import fcntl
import os
import shlex
import stat
from contextlib import suppress
from pathlib import Path

from coord_core.errors import DataDirInUse, StorageFailed
from coord_core.system.atomic_file import sync_directory
from coord_core.text import user_name

DATABASE = "coord.db"
WAL = "coord.db-wal"
COMMIT_MARKER = "mark"
LOCK = "lock"
#: The subdirectory with the copy of a diverged database: see `diverged_copy`.
DIVERGED = "diverged"

#: The errno values of a write to a full disk, or beyond the user's quota.
DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})

_ZERO_FILL_BYTES = 1024 * 1024

#: The fcntl command that makes data durable on macOS, where fsync(2) leaves the data in the disk's cache.  SQLite is configured to
#: use it, too (see the module `database`).
_FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)


class DataDirectory:
    """An existing directory that this process has locked until `release`."""

    def __init__(self, path: Path) -> None:
        """Lock the directory, and create it if it does not exist.

        Raises `DataDirInUse` if another process (or another storage in this one) uses it, and `StorageFailed` if it cannot be
        created or opened.
        """
        # Make the path absolute, because the process may change its working directory while the storage is open.
        self.path = path.absolute()
        self.database = self.path / DATABASE
        self.wal = self.path / WAL
        self.marker = self.path / COMMIT_MARKER
        self.lock = self.path / LOCK
        self._lock_fd = -1
        try:
            self._create_directory()
            self._lock()
            self._check_access()
        except OSError as error:
            self.release()
            raise _unusable_directory_error(self.path, error) from error

    def sync(self) -> None:
        """Make created, renamed and removed names durable."""
        sync_directory(self.path)

    def is_locked(self) -> bool:
        """Whether the file that this process has locked is still in the directory."""
        return is_same_file(self._lock_fd, self.lock)

    def is_copy(self) -> bool:
        """Whether the directory at this path was copied from this one while it was locked."""
        try:
            return self.lock.read_bytes() == _lock_content()
        except OSError:
            return False

    def lock_again(self) -> None:
        """Lock the directory again if the file was deleted or replaced.  Raises `DataDirInUse` and `OSError`."""
        if not self.is_locked():
            self.release()
            self._lock()

    def release(self) -> None:
        """Release the lock.  Idempotent.  The lock file stays, because removing it would race with the next process."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def _create_directory(self) -> None:
        if not self.path.is_dir():
            make_directory(self.path)
            sync_directory(self.path.parent)

    def _lock(self) -> None:
        # Use flock, not fcntl: closing another descriptor of the file does not drop such a lock.  The kernel releases the lock when
        # the process ends.
        self._lock_fd = os.open(self.lock, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            pid = os.pread(self._lock_fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
            self.release()
            raise DataDirInUse(
                f"data directory {self.path} is in use by process {pid}; stop that process or choose another directory",
                path=str(self.path),
                pid=int(pid) if pid.isdigit() else None,
            ) from error
        # Overwrite the lock file in place, with the same length: on a full disk, a truncated file might not grow again.
        os.pwrite(self._lock_fd, _lock_content(), 0)

    def _check_access(self) -> None:
        """Check the permissions of the files, because SQLite would not report which file it cannot open, or why."""
        for file in (self.database, self.wal, self.marker):
            if file.exists() and not os.access(file, os.R_OK | os.W_OK):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(file))


def _lock_content() -> bytes:
    return f"{os.getpid():<31}\n".encode("ascii")


def is_same_file(fd: int, path: Path) -> bool:
    """Return whether `path` leads to this open file.  Raises `OSError`."""
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError, NotADirectoryError:
        return False


def has_database(path: Path) -> bool:
    """Return whether a directory has the data of a node.  Raises `StorageFailed` if this process may not read it."""
    try:
        return (path / DATABASE).exists()
    except OSError as error:
        raise _unusable_directory_error(path.absolute(), error) from error


def _unusable_directory_error(path: Path, error: OSError) -> StorageFailed:
    return StorageFailed(f"data directory {path}: {_explain_os_error(path, error)}", path=str(path), full=False)


def _explain_os_error(path: Path, error: OSError) -> str:
    if isinstance(error, FileExistsError | NotADirectoryError):
        return f"{error.filename} exists and is not a directory"
    if isinstance(error, PermissionError):
        user = user_name(os.geteuid())
        command = f"chown -R {user}" if os.access(path, os.F_OK) else f"install -d -m 700 -o {user}"
        return f"user {user!r} may not use {error.filename}; as root, run: {command} {shlex.quote(str(path))}"
    if error.errno == errno.EROFS:
        return (
            "its file system is read-only; if it was not before, see the log of the machine (dmesg) for errors of the disk; "
            "systemd also needs the directory in StateDirectory= or ReadWritePaths="
        )
    return f"it cannot be created or opened: {error.strerror or error}"


def make_directory(path: Path) -> None:
    """Create a directory and its missing parents.  Only the owner can read them.  Raises `OSError`."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)


def open_private(path: str | Path, flags: int) -> int:
    """An `opener` for `open`: only the owner can read a file that it creates."""
    return os.open(path, flags, 0o600)


def make_private(path: Path) -> None:
    """Let only the owner read an existing file, if it belongs to this user.  Errors are ignored.

    It does not open the file: closing it would drop the locks that SQLite has on it in this process.
    """
    with suppress(OSError):
        found = path.lstat()
        if stat.S_ISREG(found.st_mode) and found.st_uid == os.geteuid() and found.st_mode & 0o077:
            path.chmod(0o600)


def allocate(fd: int, size: int) -> None:
    """Extend a file to `size` bytes on the disk.  Raises `OSError`."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(fd, 0, size)
            return
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise
    # Preallocation is not supported (macOS, some file systems and C libraries), so write zeros instead.
    for offset in range(os.fstat(fd).st_size, size, _ZERO_FILL_BYTES):
        os.pwrite(fd, bytes(min(_ZERO_FILL_BYTES, size - offset)), offset)


def file_size(path: Path) -> int:
    """Return the size of a file; 0 if there is none."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def sync_data(fd: int) -> None:
    """Make what was written to a file durable."""
    if _FULL_SYNC is not None:
        with suppress(OSError):  # if the file system does not support a full sync, fall back to a normal one
            fcntl.fcntl(fd, _FULL_SYNC)
            return
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        os.fsync(fd)
