"""Lists the processes of this machine: from /proc on Linux, and with ps(1) on other systems."""

import contextlib
import os
import sys
import time
from collections.abc import Container, Iterable
from typing import NamedTuple

#: Maximum time for one call of ps(1).
_PS_SECONDS_MAX = 1.0


class Process(NamedTuple):
    pid: int
    parent: int
    group: int
    #: When it started, in the system's unit.  With the pid, this identifies a process even if its number is reused.
    start: float
    name: str
    #: False for a zombie.  In a container, nothing may reap it.
    is_running: bool


def list_processes(known: Container[int] = ()) -> dict[int, Process | None]:
    """Return the visible processes by their pids.  To save time, those in `known` may be listed as None."""
    if sys.platform == "linux":
        table: dict[int, Process | None] = {}
        with contextlib.suppress(FileNotFoundError):  # /proc is not mounted
            for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
                with contextlib.suppress(OSError, IndexError):  # the process has exited
                    table[pid] = None if pid in known else _read_stat(pid)
        return table
    else:
        lines = _ps("-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat=", "-o", "lstart=", "-o", "ucomm=")
        return {process.pid: process for process in map(_parse_ps_line, lines) if process}


def start_of(pid: int) -> float:
    """Return `Process.start` of a process, or 0 if the system does not tell."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            return _read_stat(pid).start
    process = list_processes().get(pid)
    return 0 if process is None else process.start


def with_variable(pids: Iterable[int], assignment: str) -> set[int]:
    """Return those of the processes that were started with `NAME=value`.  The system tells that for the same user only."""
    if sys.platform == "linux":
        return {pid for pid in pids if _has_variable(pid, assignment)}
    else:
        rows = [line.split() for line in _ps("-E", "-ww", "-o", "pid=", "-o", "command=")]
        return {int(words[0]) for words in rows if assignment in words and words[0].isdigit()}.intersection(pids)


def _read_stat(pid: int) -> Process:
    """See proc_pid_stat(5)."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
        name, _, rest = file.read().decode(errors="replace").partition("(")[2].rpartition(")")
    fields = rest.split()
    is_running = fields[0] not in "ZX" or int(fields[17]) > 1  # the main thread may have ended before the others
    return Process(pid, int(fields[1]), int(fields[2]), int(fields[19]), name, is_running)


def _has_variable(pid: int, assignment: str) -> bool:
    try:
        if os.readlink(f"/proc/{pid}/ns/pid") != os.readlink("/proc/self/ns/pid"):
            return False  # in a container, a pid in the variable means another process
        with open(f"/proc/{pid}/environ", "rb") as file:
            return assignment.encode() in file.read().split(b"\0")
    except OSError:  # the process has exited, or belongs to another user
        return False


def _ps(*options: str) -> list[str]:
    """Return the lines of ps(1) about all processes but itself; none if it fails."""
    import subprocess

    try:
        with subprocess.Popen(
            ["/bin/ps", "-A", *options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={"LC_ALL": "C", "TZ": "UTC"},
            start_new_session=True,
        ) as ps:
            try:
                output = ps.communicate(timeout=_PS_SECONDS_MAX)[0]
            finally:
                ps.kill()
    except OSError, subprocess.TimeoutExpired:
        return []
    return [line for line in output.decode(errors="replace").split("\n") if line.split()[:1] not in ([], [str(ps.pid)])]


def _parse_ps_line(line: str) -> Process | None:
    import calendar

    try:
        pid, parent, group, state, *words = line.split()
        start = calendar.timegm(time.strptime(" ".join(words[:5])))
        return Process(int(pid), int(parent), int(group), start, " ".join(words[5:]), not state.startswith("Z"))
    except ValueError:  # the rest of a name with a line break
        return None
