"""Linearizable reads without a log entry (ReadIndex: dissertation, 6.4).

A read may be answered from the machine when two conditions are met.  First, this node has shown after the request that it still
leads.  Second, the machine has applied everything that was committed at the time of the request.  The first condition needs a
*round*: heartbeats carry its number, and a quorum must answer it.  All reads that were requested before a round starts share it. An
answer to a later round also confirms the earlier ones, so a lost heartbeat is harmless.

A round starts only after an entry of the leader's own term is committed: before that, the leader may not know the latest commit
index.  There are no reads by leases, because their correctness would depend on clocks (see etcd#7331).

A leader belongs to its own quorum.  On a disk that only this node can write to, it needs no proof that it still leads, and answers
at once.  With `reads_rest_on_disk`, another process may have taken over the disk and this node's identity, and this node may have
been stopped meanwhile.  Only a write shows that it still owns the disk.  So its own answer waits for a Persist that was given out
after the round began.  One that was outstanding already may have been durable before the takeover.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from coord_core.raft.messages import Configuration
from coord_core.raft.quorum import joint_index
from coord_core.raft.refusals import ReadsBusy
from coord_core.types import LogIndex, NodeId

if TYPE_CHECKING:
    from coord_core.raft.state import State


@dataclass(frozen=True, slots=True)
class ReadState:
    """The read with this `context` may be answered when `index` is applied."""

    context: int
    index: LogIndex


@dataclass(slots=True)
class _Round:
    number: int
    #: The commit index at the start of the round.  The round's reads were requested before that, so it covers all entries that were
    #: committed by then.
    index: LogIndex
    contexts: list[int]


@dataclass(slots=True)
class ReadRounds:
    """The reads of one leadership.  Each change of the role creates a new object, and reads that were waiting get no answer."""

    #: Reads requested since the start of the last round.  `max_waiting_reads` limits the sum of these reads and those in `rounds`.
    waiting: list[int] = field(default_factory=list)
    #: Rounds that are started but not confirmed, in the order of their numbers.
    rounds: deque[_Round] = field(default_factory=deque)
    #: The number of the last round.  Round numbers, like the heartbeats that carry them, are valid only within one term.
    last_number: int = 0
    #: The highest round each peer has answered.
    answered: dict[NodeId, int] = field(default_factory=dict)
    #: The number of the last read round that started before the latest disk write.  That write can confirm rounds up to this one.
    covered: int = 0
    #: Number of reads in `rounds`.
    in_rounds: int = 0
    #: Confirmed reads, for the next Ready.
    confirmed: list[ReadState] = field(default_factory=list)

    def begin(self, index: LogIndex) -> int:
        """Start a round with the waiting reads, and return its number."""
        self.last_number += 1
        self.rounds.append(_Round(self.last_number, index, self.waiting))
        self.in_rounds += len(self.waiting)
        self.waiting = []
        return self.last_number

    def take_confirmed(self) -> list[ReadState]:
        """Return the reads that were confirmed since the last call."""
        # Replace the list, because the caller keeps it while more reads are confirmed.
        if not self.confirmed:
            return []
        confirmed, self.confirmed = self.confirmed, []
        return confirmed

    @property
    def pending_number(self) -> int:
        """The latest round that waits for answers; 0 for none."""
        return self.rounds[-1].number if self.rounds else 0

    @property
    def needs_persist(self) -> bool:
        """Whether a round waits that no Persist covers."""
        return self.pending_number > self.covered

    def answer(self, peer: NodeId, number: int, configuration: Configuration) -> None:
        """`peer` has answered a heartbeat of round `number`: confirm the rounds that a quorum has answered."""
        if not self.rounds or number <= self.answered.get(peer, 0):
            return
        self.answered[peer] = number
        self.release(configuration)

    def release(self, configuration: Configuration) -> None:
        """Confirm the rounds that a quorum has answered.  Called for each answer, and when the configuration changes."""
        if not self.rounds:
            return
        # Find the highest read round that a majority of each voter set has acknowledged, in the same way as a commit index.
        reached = joint_index(configuration.voters, configuration.outgoing, self.answered)
        while self.rounds and self.rounds[0].number <= reached:
            done = self.rounds.popleft()
            self.in_rounds -= len(done.contexts)
            self.confirmed.extend([ReadState(context, done.index) for context in done.contexts])


def read_index(state: State, context: int) -> None:
    """Request a read.  The caller has checked that this node leads."""
    reads = state.reads
    waiting = len(reads.waiting) + reads.in_rounds
    if waiting >= state.config.max_waiting_reads:
        raise ReadsBusy(f"{waiting} reads wait for a quorum already", waiting=waiting)
    reads.waiting.append(context)


def begin_round(state: State) -> int:
    """Start a round with the waiting reads, if possible.  Return the number for the heartbeat; 0 if none is needed."""
    reads = state.reads
    if not reads.waiting or not state.own_term_committed:
        return 0
    number = reads.begin(state.log.commit)
    if state.config.reads_rest_on_disk:
        return number  # `own_disk_answered` confirms the round when the write is durable
    reads.answer(state.node_id, number, state.configuration)
    return reads.pending_number


def own_disk_answered(state: State) -> None:
    """The last Persist is durable.  With `reads_rest_on_disk`, this is the leader's own answer to the rounds before it."""
    if state.config.reads_rest_on_disk:
        state.reads.answer(state.node_id, state.reads.covered, state.configuration)
