"""The machine on which a client's processes run: its clocks, and pauses that only one of them counts.

A pause stops every process of the machine.  Afterwards, one of the two clocks shows how long it took.  Which one depends on the
system and on the cause.  The wall clock can also be set at any time.
"""

from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING

from tests.simulator.simulator import Clock, Simulator

if TYPE_CHECKING:
    from tests.simulator.client import ClientProcess


class ClockKind(Enum):
    """The clock that counts a pause."""

    BOOTTIME = "CLOCK_BOOTTIME"
    WALL = "the wall clock"


class Host:
    """One client machine."""

    def __init__(self, simulator: Simulator, drift: float) -> None:
        self._time = Clock(simulator, origin_us=0, drift=drift)
        self._processes: list[ClientProcess] = []
        #: Time in microseconds that each clock has missed.  For the wall clock, this includes by how much it was set back.
        self._missing_us = dict.fromkeys(ClockKind, 0)
        # The start of the current pause, and the clock that does not count it.
        self._paused: tuple[int, ClockKind] | None = None

    def runs(self, process: ClientProcess) -> None:
        """Add a process to this machine."""
        self.resume()
        self._processes = [other for other in self._processes if other.up and other is not process] + [process]

    def clock(self, which: ClockKind) -> Callable[[], int]:
        """Return a clock of this machine, in nanoseconds."""
        return lambda: self._now_us(which) * 1_000

    def pause(self, counts: ClockKind) -> None:
        if self._paused is None:
            (other,) = set(ClockKind) - {counts}
            self._paused = self._time.now_us(), other
            for process in self._processes:
                process.stop()

    def resume(self) -> None:
        if self._paused is None:
            return
        since_us, which = self._paused
        self._missing_us[which] += self._time.now_us() - since_us
        self._paused = None
        for process in self._processes:
            process.resume()

    def set_wall_clock(self, by_us: int) -> None:
        """Set the wall clock, as a person or NTP does."""
        if self._paused is None:
            self._missing_us[ClockKind.WALL] -= by_us
            # Let each process read the clock now.  Otherwise setting the clock back could cancel out a later pause, and hide that
            # pause.
            for process in self._processes:
                process.now_ms()

    def _now_us(self, which: ClockKind) -> int:
        now_us = self._time.now_us()
        if self._paused is not None and self._paused[1] is which:
            now_us = self._paused[0]
        return now_us - self._missing_us[which]
