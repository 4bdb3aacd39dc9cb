"""CPU time, memory and writes of processes, from /proc (proc(5)).  CPU time is user and system time of all threads."""

import os
from collections.abc import Iterable
from pathlib import Path

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
# Fields 14 and 15 of the file, as indexes into the part after the command's closing parenthesis, which starts with field 3.
_UTIME, _STIME = 11, 12


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[_UTIME]) + int(fields[_STIME])) / _TICKS_PER_SECOND


def cpu_seconds_of(pids: Iterable[int]) -> dict[int, float]:
    return {pid: cpu_seconds(pid) for pid in pids}


def thread_seconds(pid: int) -> dict[int, float]:
    """Return the processor time of each thread, more exactly than `cpu_seconds`: from the kernel's schedstat."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    return {int(thread.name): int((thread / "schedstat").read_text().split()[0]) / 1e9 for thread in threads}


def resident_mb(pid: int, field: str = "VmRSS") -> float:
    """Return the current resident memory of a process; with `field="VmHWM"`, its peak."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) / 1024
    return 0.0


def written_bytes(pid: int, *, thread: int | None = None) -> int:
    """Return how many bytes a process has written to files and sockets.

    The kernel's count for disks alone, `write_bytes`, can differ by a factor of two between runs of the same work.
    """
    folder = f"/proc/{pid}" if thread is None else f"/proc/{pid}/task/{thread}"
    counters = dict(line.split(": ") for line in Path(folder, "io").read_text().splitlines())
    return int(counters["wchar"])
