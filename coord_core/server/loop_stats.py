"""Counters and timers of a node, for its metrics (`monitoring`).

They must be cheap, because they are used in every turn.  Each one is written by a single thread.  A reader may miss the newest
value, and gets it next time.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence

from coord_core.server.expired_sessions import ExpiredSessions

#: Upper bounds in seconds, from the sync of a fast disk to an election.
_BOUNDS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)


class Histogram:
    """A histogram of durations."""

    __slots__ = ("_numbers", "total_s")

    def __init__(self) -> None:
        self._numbers = [0] * (len(_BOUNDS_S) + 1)
        self.total_s = 0.0

    def add(self, seconds: float) -> None:
        self._numbers[bisect_left(_BOUNDS_S, seconds)] += 1
        self.total_s += seconds

    def buckets(self) -> Sequence[tuple[float, int]]:
        """Return, for each upper bound, the number of durations up to it.  The last bound is infinite."""
        found, number = [], 0
        for bound, more in zip((*_BOUNDS_S, float("inf")), self._numbers, strict=True):
            number += more
            found.append((bound, number))
        return found


class LoopStats:
    """The measurements of a node's loop since the start of its process."""

    def __init__(self) -> None:
        #: Time from adding an entry to this leader's log until a majority has it.  Only a sample of the entries is measured.
        self.commits = Histogram()
        #: How late the ticks of the node's clock come, because the loop or the machine was busy.
        self.lateness = Histogram()
        #: Number of times that this node has seen a new leader.
        self.leader_changes = 0
        #: Number of Raft messages that this node has dropped as invalid.
        self.invalid_messages = 0
        #: Number of sessions that were closed, and that expired.
        self.sessions_ended: Counter[str] = Counter()
        self.expired_sessions = ExpiredSessions()
        #: Number of locks that operators have broken; counted by the leader.
        self.locks_broken = 0
        #: Number of times that this node has replaced its diverged state with the leader's.
        self.states_replaced = 0
