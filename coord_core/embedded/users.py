"""Shows that a process still uses the embedded node of a path, even after the directory was deleted.

A new node must not grant the locks that such a process may hold.  But a first start must be quick, so the node waits only if there
is one.  The evidence cannot be in the directory.  It is a shared lock on one byte of `/`, at an offset that the path determines:
that needs no file and no right to write, blocks nobody, and ends with its process.  Only Linux has such locks.
"""

import fcntl
import hashlib
import os
import struct
import sys
from contextlib import suppress
from pathlib import Path

#: `struct flock`: type, whence, start, length, pid.
_FLOCK = struct.Struct("@hhqqi0q")


class Users:
    """The processes that have connected to the node of a directory."""

    def __init__(self, directory: Path) -> None:
        digest = hashlib.sha256(os.fsencode(os.path.realpath(directory))).digest()
        self._offset = int.from_bytes(digest[:7])
        self._fd: int | None = None

    def enter(self) -> None:
        """Count this process, until `leave`.  Idempotent."""
        if sys.platform == "linux" and self._fd is None:
            with suppress(OSError):
                self._fd = os.open("/", os.O_RDONLY)
                fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, self._lock(fcntl.F_RDLCK))

    def leave(self) -> None:
        """Idempotent.  In a forked child, it leaves the parent's lock alone."""
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)

    def exist(self) -> bool:
        """Whether any process is counted, including this one."""
        if sys.platform == "linux":
            with suppress(OSError):
                fd = os.open("/", os.O_RDONLY)
                try:
                    kind, *_ = _FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_OFD_GETLK, self._lock(fcntl.F_WRLCK)))
                finally:
                    os.close(fd)
                return bool(kind != fcntl.F_UNLCK)
        return False

    def _lock(self, kind: int) -> bytes:
        return _FLOCK.pack(kind, os.SEEK_SET, self._offset, 1, 0)
