"""`WallClock`: how far cluster time has fallen behind the leaders' wall clocks, so that an age includes the outages in it.

Cluster time stands still without a leader.  That is right for timeouts, but "now minus age" would move each past moment by the
length of every later outage.  So a leader logs its wall clock when that has run away from cluster time (`RecordClock`).

Rule: only ages in answers use the wall clock.  No timeout, lease or order does, so a wrong clock cannot harm safety
(docs/adr/0166-ages-include-outages.md).
"""

from bisect import bisect_right
from operator import itemgetter

import msgspec

#: A leader logs its wall clock if the log's idea of it is wrong by this much.
ERROR_MS_MAX = 250
#: Maximum number of periods.  Beyond it, the shortest outage is forgotten.
PERIODS_MAX = 256

_START = itemgetter(0)


class WallClock(msgspec.Struct, frozen=True, array_like=True):
    """Part of the header of a snapshot, if a leader has logged its wall clock."""

    #: The periods in which cluster time ran steadily, the oldest first: the start in cluster time, and Unix time minus cluster
    #: time.  The first period also covers the time before its start.
    periods: tuple[tuple[int, int], ...] = ()

    def is_wrong(self, time_ms: int, unix_ms: int) -> bool:
        """Return whether a leader must log that the cluster time `time_ms` is the Unix time `unix_ms`."""
        return not self.periods or abs(unix_ms - time_ms - self.periods[-1][1]) >= ERROR_MS_MAX

    def recorded(self, time_ms: int, unix_ms: int) -> WallClock:
        """Return the clock with a period that starts at the cluster time `time_ms`."""
        periods = [*self.periods, (time_ms, unix_ms - time_ms)]
        if len(periods) > PERIODS_MAX:
            del periods[min(range(1, PERIODS_MAX), key=lambda at: abs(periods[at][1] - periods[at - 1][1]))]
        return WallClock(tuple(periods))

    def missed_ms(self, since_ms: int) -> int:
        """Return for how long cluster time has stood still since the cluster time `since_ms`."""
        periods = self.periods
        if not periods or since_ms >= periods[-1][0]:
            return 0
        then = max(0, bisect_right(periods, since_ms, key=_START) - 1)
        return max(0, periods[-1][1] - periods[then][1])


NO_WALL_CLOCK = WallClock()
