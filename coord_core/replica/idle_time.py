"""Decides when an idle leader records cluster time in the log: `IdleTime`.

A new leader continues from the last timestamp in the log, so the time since then is lost.  An idle leader therefore logs a `Tick`
whenever a tenth of the idle time is not in the log, within PAUSE_MS_MIN and PAUSE_MS_MAX.  Every TTL, hold and age starts with an
entry.  So a change of the leader makes a short one only a little longer, and a cluster that is idle for hours writes seldom.

Only the leader's monotonic clock advances cluster time, so it never runs ahead (docs/adr/0092-idle-time.md).
"""

from coord_core.machine import Machine

PAUSE_MS_MIN = 2_000
PAUSE_MS_MAX = 30_000
#: The pause between two ticks is the idle time divided by this.
_IDLE_DIVISOR = 10


class IdleTime:
    """For how long the log of one leadership has got nothing but ticks."""

    __slots__ = ("_index", "_machine", "_since_ms")

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        # The cluster time since which only ticks were applied, and the machine's index if that is still so.
        self._since_ms, self._index = machine.time_ms, int(machine.index)

    def ticked(self) -> None:
        """A Tick was applied."""
        self._index += 1

    def needs_tick(self, stamp_ms: int) -> bool:
        """Whether too much of the cluster time `stamp_ms` is not in the log."""
        machine = self._machine
        if machine.index != self._index:
            self._since_ms, self._index = machine.time_ms, machine.index
        pause_ms = min(max((stamp_ms - self._since_ms) // _IDLE_DIVISOR, PAUSE_MS_MIN), PAUSE_MS_MAX)
        return stamp_ms - machine.time_ms >= pause_ms
