"""The state of one node, on which `election`, `replication`, `reads` and `membership` work.

It has only data and simple properties.  `term`, `voted_for`, `role` and `leader_id` change only in `roles.py` (`voted_for` also in
`election.py`, where a vote is given).  The indexes of the log change only in `log.py`, and progress in `progress.py`.
"""

import random
from dataclasses import dataclass, field
from enum import Enum

from coord_core.raft.config import RaftConfig
from coord_core.raft.constants import NO_INDEX, NO_NODE
from coord_core.raft.invariants import InvariantChecker
from coord_core.raft.log import RaftLog
from coord_core.raft.messages import Configuration, HardState
from coord_core.raft.outbox import Outbox
from coord_core.raft.progress import Inflight, ReplicationProgress
from coord_core.raft.reads import ReadRounds
from coord_core.types import LogIndex, NodeId, Term

#: After failed elections, the election timeout is at most this many times the configured one: 10 to 20 s by default.
BACKOFF_MAX = 32
#: Failed elections are forgotten if the next one starts more than this many configured timeouts after the last.
FORGET_AFTER_TIMEOUTS = 8 * BACKOFF_MAX


class RaftRole(Enum):
    """The role of a node (Raft, 5.1).  The pre-candidate is from the dissertation, 9.6."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Forgotten:
    """Committed entries of this node that the leader's log does not have: a majority has lost what it had acknowledged."""

    #: The first committed entry that is known to differ from the leader's log.  If the log before this entry is compacted, the
    #: leader may lack earlier entries, too.
    first: LogIndex
    #: The last entry that this node knows to be committed.
    last: LogIndex


@dataclass(slots=True)
class State:
    """The state of one node."""

    config: RaftConfig
    node_id: NodeId
    log: RaftLog
    rng: random.Random
    #: Latest term seen (Raft, figure 2).  It may be ahead of the disk: `outbox` delays the messages that depend on it.
    term: Term
    #: The node that got this node's vote in `term`; 0 for none.
    voted_for: NodeId
    outbox: Outbox
    configuration: Configuration
    role: RaftRole = RaftRole.FOLLOWER
    #: The leader's id; on a leader, the node's own id.  0 while the leader is unknown.
    leader_id: NodeId = NO_NODE
    #: All nodes of the configuration, in the order of their ids, including this one.  The values are valid only on a leader.
    progress: dict[NodeId, ReplicationProgress] = field(default_factory=dict)
    #: The votes for and against this node in `term`.  They are kept while this node requests pre-votes for the next term.
    votes: dict[NodeId, bool] = field(default_factory=dict)
    #: The answers to this node's last request for pre-votes.
    pre_votes: dict[NodeId, bool] = field(default_factory=dict)
    #: Ticks since the last message of the leader (follower), the start of the campaign, or the last quorum check (leader).
    election_elapsed: int = 0
    #: Ticks since the last heartbeat round (leader).
    heartbeat_elapsed: int = 0
    #: This node's random election timeout, from [t, 2t).
    timeout_drawn: int = 0
    #: The factor for election timeouts.  It doubles with each term in which nothing is committed, and is 1 again after a commit.
    backoff: int = 1
    #: While `backoff` is above 1: the longer timeout, from [t, 2t) times `backoff`.
    backoff_drawn: int = 0
    #: The number of ticks since this node stored `term`.  It is None if an entry of the term is committed, if the term is too old
    #: to count as a failed election, or if this node was started during the term.
    election_ticks: int | None = None
    #: On a new leader: for how many more ticks it waits for the first answers of a quorum, besides its election timeout.
    grace_ticks: int = 0
    #: Ticks until a campaign after the leader's connection closed; 0 for none (`election.leader_lost`).
    campaign_countdown: int = 0
    #: Ticks until a node that lost its leader repeats its pre-vote, doubled each time; 0: it does not repeat it.
    ask_again_ticks: int = 0
    #: The highest commit index that a leader has reported since this node started.  This node may be far behind it.
    heard_commit: LogIndex = NO_INDEX
    #: The node that is to take over; 0 for none.  Meanwhile this node proposes nothing.
    transferee: NodeId = NO_NODE
    #: For how many more ticks the leader waits for `transferee` to take over, in addition to the election timeout.
    transfer_ticks: int = 0
    #: On a leader: the index of its no-op, the first entry of its term.
    leading_from: LogIndex = NO_INDEX
    #: On a leader: another membership change may be proposed only after this index is applied.
    pending_membership: LogIndex = NO_INDEX
    #: Index of the last applied membership change.
    configured: LogIndex = NO_INDEX
    #: The commit index that must survive a crash, because the driver has requested that (`keep_commit`).
    commit_to_keep: LogIndex = NO_INDEX
    #: Set when a leader's log lacks committed entries of this node.  From then on, this node accepts no entries of that leader.
    forgotten: Forgotten | None = None
    #: Whether this node waits for a leader's snapshot to replace its log.  That is necessary when the majority has lost entries
    #: that this node has committed, and has continued without them.  While it waits, this node accepts no entries and does not
    #: campaign.  It still votes, and compares the candidates' logs with its own.
    awaits_log: bool = False
    #: Whether the driver has waited too long for the outstanding Persist (`RaftNode.disk_hangs`).
    disk_hangs: bool = False
    reads: ReadRounds = field(default_factory=ReadRounds)
    invariants: InvariantChecker = field(default_factory=InvariantChecker)
    #: Number of invalid messages since the start, and the reason and the sender of the last one.
    dropped: int = 0
    last_dropped: str = ""
    last_dropped_sender: NodeId = NO_NODE

    @property
    def is_leader(self) -> bool:
        return self.role is RaftRole.LEADER

    @property
    def own_term_committed(self) -> bool:
        """Whether an entry of this leader's term is committed.  Only then it knows the commit index (dissertation, 6.4)."""
        return self.is_leader and self.log.commit >= self.leading_from

    @property
    def is_promotable(self) -> bool:
        """Whether this node may campaign: it votes, has a valid log, is not installing a snapshot, and can store its vote."""
        own = self.progress.get(self.node_id)
        if own is None or own.is_learner or self.awaits_log:
            return False
        return self.log.installing is None and not self.disk_hangs

    @property
    def is_storing_vote(self) -> bool:
        """Whether the term or the vote waits for an outstanding Persist."""
        durable = self.outbox.durable
        return self.outbox.outstanding is not None and (durable.term != self.term or durable.voted_for != self.voted_for)

    def hard_state(self) -> HardState:
        return HardState(self.term, self.voted_for, self.log.commit)

    def new_progress(self, next_index: LogIndex) -> ReplicationProgress:
        return ReplicationProgress(next_index, Inflight(self.config.max_inflight_appends, self.config.max_inflight_bytes))

    def drop(self, sender: NodeId, reason: str) -> None:
        """Count an invalid message, which is ignored."""
        self.dropped += 1
        self.last_dropped = reason
        self.last_dropped_sender = sender
