"""Notices that files have changed: `stamp_of`."""

import os
import stat
from pathlib import Path

#: A file's version: it stays equal while the file is unchanged.  None: the file cannot be found.
type Stamp = tuple[int, ...] | None
#: The version stamp of a pipe, such as `--token-file <(pass coord)`.  A pipe can be read only once: a second read could block
#: forever.
ONCE: Stamp = ()


def stamp_of(path: str | Path) -> Stamp:
    """Return a value that changes when the file is written or replaced, or when a link on the way to it is.

    Kubernetes and Vault replace files by changing such a link.  The time of the last status change (`st_ctime_ns`) also shows
    that the file may have become readable, and it cannot be set back.
    """
    try:
        found = os.stat(path)
    except OSError, ValueError:  # a null byte in the path raises ValueError
        return None
    if not stat.S_ISREG(found.st_mode):
        return ONCE
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
