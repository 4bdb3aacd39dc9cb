"""Stores the `Timeline` of an embedded node in the file `clock`, and finds out how much time has passed since.

Until the machine restarts, elapsed time is measured by the boot clock, which cannot be set.  After a reboot, on another machine, or
in a container with its own clock, only the wall clock is available.  Only the difference to the last run counts, so a wrong wall
clock has an effect once.  docs/adr/0015-embedded.md explains why this is safe.

The file is overwritten in place, with a checksum.  If it is missing or damaged, no time has passed, and sessions get a full TTL.
"""

import contextlib
import os
import time
import zlib
from pathlib import Path

import msgspec

from coord_core.replica.timeline import Timeline
from coord_core.system.clocks import boot_id, clock_ns
from coord_core.types import SessionId


class Clocks:
    """The clocks of this machine."""

    def boot(self) -> str:
        """Return an id of the clock that `boot_ms` reads; empty if the system has none."""
        return boot_id()

    def boot_ms(self) -> int:
        """Return the time since the boot, including the time for which the machine slept."""
        return clock_ns() // 1_000_000

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


class _StoredTimeline(msgspec.Struct, frozen=True):
    """A timeline, and the clock readings at its `time_ms`."""

    boot: str
    boot_ms: int
    wall_ms: int
    time_ms: int
    lease_ends: dict[SessionId, int]


class ClockFile:
    """Implements `Timekeeper`.  Only for the process that runs the node."""

    def __init__(self, path: Path, clocks: Clocks) -> None:
        """Raises `OSError`."""
        self._clocks, self._boot = clocks, clocks.boot()
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        # Read the clocks in this order, and in the opposite order in `store`.  Then a pause of the process between two readings
        # cannot make the elapsed time seem longer than it was.
        wall_ms, now_ms = clocks.wall_ms(), clocks.boot_ms()
        stored = _decode_timeline(path.read_bytes())
        if stored is None:
            self.timeline = Timeline(now_ms)
            return
        is_same_boot = bool(self._boot) and stored.boot == self._boot and stored.boot_ms <= now_ms
        passed_ms = now_ms - stored.boot_ms if is_same_boot else max(0, wall_ms - stored.wall_ms)
        self.timeline = Timeline(now_ms, stored.time_ms, stored.lease_ends, passed_ms)

    def now_ms(self) -> int:
        return self._clocks.boot_ms()

    def store(self) -> None:
        """Write the timeline if it has changed.  Raises `OSError` if the former one can be neither replaced nor removed."""
        timeline = self.timeline
        if not timeline.has_changed:
            return
        timeline.advance(self.now_ms())
        stored = _StoredTimeline(self._boot, timeline.now_ms, self._clocks.wall_ms(), timeline.time_ms, timeline.lease_ends)
        content = msgspec.json.encode(stored)
        line = b"%08x %s\n" % (zlib.crc32(content), content)
        try:
            os.pwrite(self._fd, line, 0)
        except OSError:
            # The disk is full.  Empty the file, because its outdated lease deadlines would expire the leases too early.
            os.ftruncate(self._fd, 0)
        if timeline.must_sync:
            os.fsync(self._fd)
        timeline.has_changed = timeline.must_sync = False

    def close(self) -> None:
        os.close(self._fd)


def _decode_timeline(data: bytes) -> _StoredTimeline | None:
    """Decode the file's first line.  The rest may be left over from longer contents."""
    checksum, _, content = data.partition(b"\n")[0].partition(b" ")
    if checksum == b"%08x" % zlib.crc32(content):
        with contextlib.suppress(msgspec.DecodeError):
            return msgspec.json.decode(content, type=_StoredTimeline)
    return None
