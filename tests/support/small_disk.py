"""A small disk to fill up: its own tmpfs if this process may mount one, else a directory with a quota."""

import errno
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

MIB = 1024 * 1024


@dataclass(frozen=True)
class SmallDisk:
    """A disk at `path`.  A filler file simulates the data of other programs."""

    path: Path
    size: int
    #: Whether the kernel itself refuses writes that do not fit.
    is_real: bool

    @property
    def quota_bytes(self) -> int:
        """The quota for the node's configuration."""
        return 0 if self.is_real else self.size

    def free(self) -> int:
        if self.is_real:
            found = os.statvfs(self.path)
            return found.f_bavail * found.f_frsize
        return self.size - sum(file.stat().st_size for file in self.path.iterdir())

    def fill(self, leave: int) -> None:
        """Use up all but `leave` bytes of the free space, as other programs would."""
        while (more := self.free() - leave) > 0:
            try:
                self._grow_filler(more)
                return
            except OSError as error:
                if error.errno != errno.ENOSPC:  # ENOSPC: the node has written something since `free`
                    raise

    def _grow_filler(self, more: int) -> None:
        with (self.path / "filler").open("ab") as filler:
            size = filler.seek(0, os.SEEK_END)
            if self.is_real:
                os.posix_fallocate(filler.fileno(), size, more)
            else:
                filler.truncate(size + more)

    def clear(self) -> None:
        """Free the space that `fill` has used."""
        (self.path / "filler").unlink(missing_ok=True)


def _mount(path: Path, size: int) -> bool:
    """Try to mount a tmpfs, and return whether that has worked."""
    if shutil.which("mount") is None:
        return False
    command = ["mount", "-t", "tmpfs", "-o", f"size={size},mode=0700", "coord-test", str(path)]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


@contextmanager
def small_disk(path: Path, size: int) -> Iterator[SmallDisk]:
    path.mkdir(parents=True)
    is_real = _mount(path, size)
    try:
        yield SmallDisk(path, size, is_real)
    finally:
        if is_real:
            subprocess.run(["umount", "-l", str(path)], check=True)


#: Creates a small disk at the given path.  The disk is removed at the end of the test.
MakeDisk = Callable[[Path], SmallDisk]
