"""`Samples`: a node's measurements of the last hours, for the charts of the console.

The node keeps them itself, in a small ring buffer, so every console gets them, also without Prometheus.  They start when the
process starts.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping
from itertools import dropwhile

from coord_core.protocol.messages import NodeStatus, Sample
from coord_core.server.loop_stats import LoopStats

#: The interval between samples, and how many are kept: those of six hours.
SAMPLE_S = 15.0
KEPT_MAX = 1_440
#: Maximum number of changes of the leader that are kept.
LEADERS_MAX = 200
#: The kinds of resources that count toward the numbers of held locks and of waiters.
_LOCK_KINDS = ("lock", "semaphore", "read-write lock", "barrier")

Census = Callable[[], tuple[Mapping[str, int], Mapping[str, int]]]


class Samples:
    def __init__(self, stats: LoopStats) -> None:
        self._stats = stats
        self._kept: deque[Sample] = deque(maxlen=KEPT_MAX)
        #: As `NodeStatus.leaders`.
        self.leaders: deque[tuple[int, str]] = deque(maxlen=LEADERS_MAX)
        self._next_s = time.monotonic() + SAMPLE_S
        # The counters at the end of the last sample.
        self._commit_index: int | None = None
        self._commits = self._total_s = self._expired = 0.0

    def add_if_due(self, status: NodeStatus, census: Census) -> None:
        """Add a sample if it is time.  Call this every second or so.

        `census`: returns, by kind of resource, how many names are in use and how many requests wait.
        """
        self._stats.expired_sessions.is_current = bool(status.leader) and not status.lag
        leader = next((each.name for each in status.members if each.client_address == status.leader), "")
        if not self.leaders or self.leaders[-1][1] != leader:
            self.leaders.append((round(time.time() * 1000), leader))
        if self._commit_index is not None and time.monotonic() < self._next_s:
            return
        self._next_s = time.monotonic() + SAMPLE_S
        measured, total_s = self._stats.commits.buckets()[-1][1], self._stats.commits.total_s
        expired = self._stats.sessions_ended["expired"]
        if self._commit_index is not None:
            names, waiters = census()
            count = measured - self._commits
            self._kept.append(
                Sample(
                    time_ms=round(time.time() * 1000),
                    leader=leader,
                    commits=max(0, status.commit_index - self._commit_index),
                    commit_us=round((total_s - self._total_s) / count * 1e6) if count else -1,
                    sessions=status.sessions,
                    held=sum(names.get(kind, 0) for kind in _LOCK_KINDS),
                    waiting=sum(waiters.get(kind, 0) for kind in _LOCK_KINDS),
                    expired=round(expired - self._expired),
                )
            )
        self._commit_index, self._commits, self._total_s, self._expired = status.commit_index, measured, total_s, expired

    def latest(self, ms: int) -> tuple[Sample, ...]:
        """Return the samples of the last `ms` milliseconds, the oldest first."""
        if ms <= 0:
            return ()
        start_ms = time.time() * 1000 - ms
        return tuple(dropwhile(lambda sample: sample.time_ms < start_ms, self._kept))
