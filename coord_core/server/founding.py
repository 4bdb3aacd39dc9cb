"""How a new cluster protects the clients of an earlier one: `Founding`.

Nodes without data cannot know whether they are new, or have lost a cluster whose clients still work.  So they assume the latter,
as `coord recover` and `standby.renewal` do: the new log starts at an index that is greater than all earlier fencing tokens, and
nothing is granted until the earlier leases have ended.

The wait comes before the cluster is stored.  So it covers every kind of grant, and a node that restarts during it waits again.
"""

from dataclasses import dataclass

from coord_core.errors import InvalidRequest
from coord_core.machine.base.bounds import NUMBER_MAX
from coord_core.protocol.messages import FIRST_START
from coord_core.types import LogIndex

#: The first index of a new log is this number times the seconds since 1970.  Continuing at an old log's end would not be safe:
#: the lost nodes, or a cluster that was recovered earlier from the same backup, may have used greater indexes.  No cluster writes a
#: million entries per second, so all indexes that were used until now are smaller than the time-based one.  Indexes stay below
#: 2**53 until the year 2242.
INDEXES_PER_SECOND = 2**20
#: If an old log ends after that time-based index, the new log starts this many entries after the old one's end.
GAP = 2**40
#: 2026-01-01: an earlier time means that the clock was never set.
_CLOCK_MIN_S = 1_767_225_600

#: The time to wait for leases of which nothing is known.  It covers the longest default TTL, which is that of HTTP leases.
UNKNOWN_LEASES_S = 30.0


def unused_index(now: float, after: int = 0) -> LogIndex:
    """Return an index that no cluster has used.  `now`: seconds since 1970.  `after`: the end of the old log, if it is known.

    Raises `InvalidRequest` if `now` cannot be right.
    """
    index = int(now * INDEXES_PER_SECOND)
    if index <= after:
        index = after + GAP
    if now < _CLOCK_MIN_S or index + GAP > NUMBER_MAX:
        raise InvalidRequest("this machine's clock is wrong: set it first, because the new fencing tokens depend on it")
    return LogIndex(index)


@dataclass(frozen=True, slots=True)
class Founding:
    """The precautions of a node that forms a cluster."""

    #: How long the node waits before it forms the cluster, from the moment when no earlier cluster can renew a lease.
    wait_s: float
    #: Whether the log starts at an `unused_index`.
    skips_old_tokens: bool

    def first_index(self, now: float) -> int:
        """Return the lowest index at which the log may start.  `now`: seconds since 1970."""
        return unused_index(now) if self.skips_old_tokens else 0

    @property
    def notice(self) -> str:
        """The text that the log and `coord status` show during the wait."""
        return f"{FIRST_START} {self.wait_s:g} s at its first start, in case programs still hold locks of an earlier one"


SAFE = Founding(UNKNOWN_LEASES_S, skips_old_tokens=True)
#: For development and tests.
QUICK = Founding(0.0, skips_old_tokens=False)
