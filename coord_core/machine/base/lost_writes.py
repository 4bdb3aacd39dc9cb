"""What the cluster knows about acknowledged writes that a majority has lost: the report, and which numbers it must not use again.

Fencing tokens, epochs and versions are indexes of entries, and the lost entries had indexes, too.  So after `RecordLostWrites`,
leaders propose only empty entries until the log reaches `reserved_until` (`replica.health.loss_reports`).

That is not enough for waiters of semaphores and read-write locks: they have had their tokens since they asked.  So the reserved
indexes include a spare one for each waiter, which becomes its token when it is served.
"""

import msgspec

from coord_core.protocol.commands import RecordLostWrites
from coord_core.types import FencingToken, LogIndex


class LostWrites(msgspec.Struct, frozen=True, array_like=True):
    """Part of the header of a snapshot, if the cluster has ever lost writes."""

    #: The report for operators that the database has lost acknowledged writes.  None: an operator has cleared it.
    report: RecordLostWrites | None = None
    #: Fencing tokens up to this one may have been issued by lost entries.
    used_until: int = 0
    #: The last fencing token that was taken from the reserved log indexes.  The indexes after it, up to `reserved_until`, are still
    #: unused.
    last_spare: int = 0
    #: Log indexes up to this one are reserved: no command may use them.
    reserved_until: int = 0

    def recorded(self, report: RecordLostWrites, index: LogIndex, waiters: int) -> LostWrites:
        """Return the state after the entry `index` with `report`, while there are `waiters` that have tokens."""
        if report.last <= self.used_until:
            return msgspec.structs.replace(self, report=report)
        used_until = max(report.last, index, self.reserved_until)
        return LostWrites(report, used_until, used_until, used_until + waiters)

    def with_spare(self) -> tuple[LostWrites, FencingToken]:
        """Return the state after the next spare token is given out, and that token."""
        return msgspec.structs.replace(self, last_spare=self.last_spare + 1), FencingToken(self.last_spare + 1)


NOTHING_LOST = LostWrites()
