"""Examines a node's data directory.  It writes a few KiB to a file of its own, which has no name and so is never left behind.

`python -m coord_core.cli.commands.doctor.data_dir DIRECTORY` prints the result as JSON.  `examine` runs this as a process of its
own.  If a disk does not answer, nothing can end a call to it, but nobody has to wait for another process.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from coord_core.errors import NodeSuspect
from coord_core.storage.directory import DATABASE, LOCK
from coord_core.storage.sqlite.reserve import file_system_bytes
from coord_core.storage.suspect_file import divergence_reason, refuse_suspect
from coord_core.system.interpreter import module_command, module_environment

#: The number of test writes that measure the disk's latency, and the time limit for all of them.
_TEST_WRITES = 10
_TEST_WRITES_TIMEOUT_S = 1.0
_TEST_BLOCK = bytes(4096)


@dataclass(slots=True)
class DataDir:
    """The result of examining a data directory.  Numbers are -1 where they are not known."""

    path: str
    exists: bool = False
    #: Why the directory cannot be examined, and whether the reason is a lack of permission.
    error: str = ""
    is_private: bool = False
    #: Whether the disk did not respond in time.
    hangs: bool = False
    file_system: str = ""
    free_bytes: int = -1
    #: The free pages in the database file, as of its last checkpoint.
    unused_bytes: int = 0
    #: How long it takes until a small write is durable, typically.
    write_ms: float = -1.0
    #: User ID and permissions of the directory.
    owner: int = -1
    mode: int = -1
    #: Files that belong to another user than the directory, and files that other users can read.
    of_others: list[str] = field(default_factory=list)
    readable: list[str] = field(default_factory=list)
    #: Whether the directory has the database of a node.
    has_data: bool = False
    #: Why a node must not run on this directory again; empty if it may.
    suspect: str = ""
    #: The pid of the node that runs on the directory (0 if none does), and its limit of open files.
    pid: int = 0
    open_files_max: int = -1


def examine(path: Path, limit_s: float) -> DataDir:
    """Examine a directory in another process."""
    process = subprocess.Popen(
        module_command(__name__, [str(path)]),
        env=module_environment(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        out, errors = process.communicate(timeout=limit_s)
    except subprocess.TimeoutExpired:
        process.kill()  # do not wait for the exit: the process cannot exit until the disk responds
        return DataDir(str(path), hangs=True)
    if process.returncode:
        return DataDir(str(path), error=errors.strip().rpartition("\n")[2])
    return DataDir(**json.loads(out))


def inspect_directory(path: Path) -> DataDir:
    found = DataDir(str(path))
    try:
        there = path.stat()
    except FileNotFoundError:
        return found
    except OSError as error:
        return _record_error(found, error)
    found.exists = True
    found.owner, found.mode = there.st_uid, there.st_mode & 0o777
    found.file_system = file_system_of(path)
    try:
        _inspect_contents(path, found)
        found.free_bytes = file_system_bytes(path)
        found.write_ms = _measure_write_ms(path)
    except OSError as error:
        return _record_error(found, error)
    return found


def _record_error(found: DataDir, error: OSError) -> DataDir:
    found.error, found.is_private = error.strerror or str(error), isinstance(error, PermissionError)
    return found


def _unused_bytes(database: Path) -> int:
    """Read the page size and the number of free pages from SQLite's header, because a node may have locked the database."""
    with suppress(OSError), database.open("rb") as file:
        header = file.read(40)
        return int.from_bytes(header[16:18], "big") * int.from_bytes(header[36:40], "big")
    return 0


def _inspect_contents(path: Path, found: DataDir) -> None:
    for file in sorted(path.iterdir()):
        with suppress(FileNotFoundError):  # a running node removes files
            there = file.lstat()
            if there.st_uid != found.owner:
                found.of_others.append(file.name)
            if file.is_file() and there.st_mode & 0o004:
                found.readable.append(file.name)
    found.has_data = (path / DATABASE).exists()
    found.unused_bytes = _unused_bytes(path / DATABASE)
    try:
        refuse_suspect(path)
    except NodeSuspect as error:
        if not divergence_reason(path):  # do not report a diverged state: the node repairs that by itself
            found.suspect = error.message
    found.pid = _pid_of_node(path)
    if found.pid:
        found.open_files_max = _open_files_max(found.pid)


def _measure_write_ms(path: Path) -> float:
    """Return how long a small durable write takes: the median of a few."""
    took: list[float] = []
    with tempfile.TemporaryFile(dir=path, buffering=0) as file:
        end = time.perf_counter() + _TEST_WRITES_TIMEOUT_S
        while len(took) < _TEST_WRITES and time.perf_counter() < end:
            began = time.perf_counter()
            file.write(_TEST_BLOCK)
            os.fsync(file.fileno())
            took.append(time.perf_counter() - began)
    return statistics.median(took) * 1000


def file_system_of(path: Path) -> str:
    """Return the type of the file system, such as `ext4`; empty if the system does not report it."""
    real, best, kind = str(path.resolve()), "", ""
    with suppress(OSError):
        for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
            before, _, after = line.partition(" - ")
            mount = before.split()[4].encode().decode("unicode_escape")  # mountinfo escapes a space as \040; see proc(5)
            if len(mount) >= len(best) and (real == mount or real.startswith(mount.rstrip("/") + "/")):
                best, kind = mount, after.split()[0]
    return kind


def _pid_of_node(path: Path) -> int:
    """Return the pid that has locked the directory; 0 if there is none.  Trying the lock could stop a node from starting."""
    with suppress(OSError, ValueError):
        lock = path / LOCK
        pid, inode = int(lock.read_text()), lock.stat().st_ino
        for line in Path("/proc/locks").read_text().splitlines():
            words = line.split()  # a line reads "1: FLOCK ADVISORY WRITE PID MAJOR:MINOR:INODE ..."; see proc_locks(5)
            if words[1] == "FLOCK" and words[4] == str(pid) and words[5].endswith(f":{inode}"):
                return pid
    return 0


def _open_files_max(pid: int) -> int:
    with suppress(OSError, ValueError):
        for line in Path(f"/proc/{pid}/limits").read_text().splitlines():
            if line.startswith("Max open files"):
                return int(line.split()[3])
    return -1


if __name__ == "__main__":
    print(json.dumps(asdict(inspect_directory(Path(sys.argv[1])))))
