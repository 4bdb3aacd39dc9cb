"""Counts the messages that a topic's retention has deleted before a consumer read them.

A *gap* is a range of such offsets.  A consumer that loses its group goes back to the committed offset, and meets gaps again.
"""

from collections import deque
from typing import NamedTuple

#: How many gaps a consumer remembers.  It counts an older one again if it meets it again.
GAPS_MAX = 100


class Uncommitted(NamedTuple):
    """The numbers of missed messages on both sides of an offset that is about to be committed."""

    before: int
    after: int


class MissedMessages:
    def __init__(self) -> None:
        self._gaps: deque[range] = deque(maxlen=GAPS_MAX)
        #: How many were missed since the group's committed offset.
        self.uncommitted = 0

    def add(self, gap: range) -> int:
        """Record a gap; return how many of its messages were not in an earlier one."""
        count = len(gap)
        while self._gaps and self._gaps[-1].stop > gap.start:
            counted = self._gaps.pop()
            count -= counted.stop - max(counted.start, gap.start)
        self._gaps.append(gap)
        self.uncommitted += len(gap)
        return count

    def split_at(self, offset: int) -> Uncommitted:
        """A commit reports only those before its offset: the cluster itself counts the deleted messages after it."""
        after = sum(len(gap) for gap in self._gaps if gap.start >= offset)
        return Uncommitted(max(0, self.uncommitted - after), after)

    def forget_gaps(self) -> None:
        """The same offsets are other messages in the next topic at this path."""
        self._gaps.clear()
