"""Whether a node has caught up since its start: it has applied what was committed when it first heard from a leader.

Until then, the cluster cannot do without another node, however few entries this one lacks: they may be large, and its link may be
slow.  And the entries that it applies are old, so it does not report the sessions that they end.

A node catches up once.  Later it may lag again, as any follower of a busy leader does.
"""

from coord_core.raft.constants import NO_INDEX
from coord_core.raft.node import RaftNode
from coord_core.raft.state import RaftRole
from coord_core.types import LogIndex


class CatchUp:
    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        #: The first commit index that a leader has reported.
        self._goal: LogIndex = NO_INDEX
        self.is_done = False

    def update(self, applied: LogIndex) -> None:
        """Call this after each turn, until `is_done`."""
        raft = self._raft
        if self._goal == NO_INDEX:
            self._goal = raft.heard_commit
        if raft.term_at(applied) != raft.term:
            # A new leader's commit index may be too low, until it has committed an entry of its own term (Raft, 8).
            return
        self.is_done = raft.role is RaftRole.LEADER or NO_INDEX < self._goal <= applied
