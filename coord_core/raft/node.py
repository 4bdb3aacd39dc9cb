"""One node of a Raft cluster: the interface of this package.

All input comes as calls, and all output comes from `ready()`.  This package reads no clock, uses no global random generator, does
not block and does not log, so the same calls always have the same result.  The package's docstring lists the driver's duties.

This file only delegates.  `dispatch` handles messages.  The algorithms are in `election`, `replication`, `reads` and `membership`.
`outbox` decides when messages may be sent, and `invariants` checks the state.
"""

import random
from collections.abc import Iterator, Sequence
from itertools import count, repeat
from typing import cast

from coord_core.raft import dispatch, election, etcd_modes, membership, outbox, reads, replication, roles
from coord_core.raft.config import RaftConfig
from coord_core.raft.constants import NO_INDEX, NO_NODE
from coord_core.raft.invariants import InvariantViolation
from coord_core.raft.log import ENTRY_OVERHEAD_BYTES, RaftLog
from coord_core.raft.membership import MembershipChange
from coord_core.raft.messages import (
    COMMAND,
    Configuration,
    Entry,
    HardState,
    RaftMessage,
    SnapshotMetadata,
    VoteReply,
)
from coord_core.raft.outbox import Outbox, PersistAck
from coord_core.raft.progress import ProgressState
from coord_core.raft.ready import PeerProgress, Ready
from coord_core.raft.refusals import NotLeaderError, ProposalBusy, Transferring
from coord_core.raft.state import Forgotten, RaftRole, State
from coord_core.types import LogIndex, NodeId, Term


class RaftNode:
    """A node's consensus.  One owner calls it, from one thread; no call returns to it from inside another.

    Args:
        config: The settings of this node, validated.
        hard_state: From the storage.  A new node has only zeros.
        snapshot: The last snapshot.  A node without one has the bootstrap configuration.
        entries: All stored entries after the snapshot, or after `begin`, without gaps.
        rng: Draws the election timeouts.  Seed it differently on every node.
        applied: The last entry that the driver's state machine has applied.  None: that of the snapshot.
        begin: Index and term of the entry before the first stored one, if the log starts before the snapshot.

    Raises `InvariantViolation` if the stored parts do not fit each other.
    """

    def __init__(
        self,
        config: RaftConfig,
        *,
        hard_state: HardState,
        snapshot: SnapshotMetadata,
        entries: Sequence[Entry],
        rng: random.Random,
        applied: LogIndex | None = None,
        begin: tuple[LogIndex, Term] | None = None,
    ) -> None:
        if entries and entries[-1].term > hard_state.term:
            # Figure 2: a term is durable before its entries.  A node that has lost its term could vote twice.
            raise InvariantViolation(f"stored entries are of term {entries[-1].term}, the stored term is {hard_state.term}")
        log = RaftLog(snapshot, entries, hard_state.commit, snapshot.index if applied is None else applied, begin)
        self._state = State(
            config=config,
            node_id=config.node_id,
            log=log,
            rng=rng,
            term=hard_state.term,
            voted_for=hard_state.voted_for,
            outbox=Outbox(durable=hard_state, taken=hard_state),
            configuration=snapshot.configuration,
            configured=snapshot.index,
        )
        membership.adopt(self._state, snapshot.configuration)
        membership.replay(self._state)
        roles.become_follower(self._state, hard_state.term, NO_NODE)
        #: The role, leader and term in the last Ready.
        self._reported: tuple[RaftRole, NodeId, Term] = (RaftRole.FOLLOWER, NO_NODE, hard_state.term)

    # -- inputs

    def tick(self) -> None:
        """One tick of the driver's clock has passed."""
        state = self._state
        if state.is_storing_vote:
            # Pause the timers while this node is storing its vote: no other node knows of the vote yet, so no response can be
            # overdue.
            return
        if state.election_ticks is not None:
            election.tick_backoff(state, state.election_ticks)
        if state.role is RaftRole.LEADER:
            election.tick_leader(state)
            # Retry leaving a joint configuration: that cannot be proposed during a leadership transfer, and the transfer may have
            # failed.
            membership.leave_if_due(state)
        else:
            election.tick(state)

    def step(self, message: RaftMessage) -> None:
        """Handle a message of another node.  If it is invalid, drop it and count it in `dropped_messages`.

        Raises `NodeSuspect` if the message shows that this node's disk has lost acknowledged entries.  The driver must then stop
        the node without sending anything more.
        """
        dispatch.step(self._state, message)

    def propose(self, commands: Sequence[bytes]) -> tuple[LogIndex, Term]:
        """Append commands, all or none; return the index of the first and the term of all.

        They are committed when `ready()` returns them with that term.  If it returns an entry of another term at one of these
        indexes, they never will be.  Raises `NotLeaderError`, `Transferring`, `ProposalBusy`: nothing was appended.
        """
        state = self._require_leader()
        if not commands:
            raise ValueError("there is nothing to propose")
        log = state.log
        size = sum(map(len, commands)) + ENTRY_OVERHEAD_BYTES * len(commands)
        uncommitted = log.uncommitted_bytes
        # A proposal larger than the limit is accepted if no other entries wait.
        if uncommitted and uncommitted + size > state.config.max_uncommitted_bytes:
            raise ProposalBusy(f"{uncommitted} bytes wait to be committed", uncommitted_bytes=uncommitted)
        unstored = log.unstored_bytes
        if unstored and unstored + size > state.config.max_unstored_bytes:
            raise ProposalBusy(f"{unstored} bytes wait for this node's disk", unstored_bytes=unstored)
        first, term = LogIndex(log.last_index + 1), state.term
        indexes = cast(Iterator[LogIndex], count(first))
        replication.append_own(state, list(map(Entry, indexes, repeat(term), repeat(COMMAND), commands)))
        return first, term

    def _require_leader(self) -> State:
        """Return the state.  Raises an error unless this node leads and may append."""
        state = self._state
        if state.role is not RaftRole.LEADER or state.node_id not in state.progress:
            raise NotLeaderError(f"node {state.leader_id or 'unknown'} leads", leader_id=state.leader_id)
        if state.transferee:
            raise Transferring(f"leadership goes to node {state.transferee}", to=state.transferee)
        return state

    def read_index(self, context: int) -> None:
        """Request a linearizable read.  `ready()` returns a `ReadState` with `context` when a quorum has confirmed this leader.

        If the role changes before, it never does.  So the driver must fail the waiting reads on `Ready.changed`.
        Raises `NotLeaderError`, `ReadsBusy`.
        """
        state = self._state
        if state.role is not RaftRole.LEADER:
            raise NotLeaderError(f"node {state.leader_id or 'unknown'} leads", leader_id=state.leader_id)
        reads.read_index(state, context)

    def propose_membership(self, change: MembershipChange) -> LogIndex:
        """Append a membership change; return its index.

        Raises `NotLeaderError` and `Transferring`.  Raises `MembershipRefused` if another change is pending, if no entry of this
        leader's term is committed yet, or if the change does not fit the configuration.
        """
        return membership.propose(self._require_leader(), change)

    def apply_membership(self, entry: Entry) -> Configuration:
        """Apply a committed CONFIGURATION entry.  The driver calls this when it is the entry's turn, before `applied`."""
        return membership.apply(self._state, entry)

    def keep_commit(self, index: LogIndex) -> None:
        """Store the commit index, which has reached `index`, with a write of its own if necessary.

        Normally a new commit index waits for the next write.  But after a node was removed, it may stop for good.  Then this node
        must still know after a crash that the removal is committed.
        """
        if index > self._state.log.commit:
            raise InvariantViolation(f"{index} is not committed: {self._state.log!r}")
        self._state.commit_to_keep = index

    def transfer(self, to: NodeId, extra_ticks: int = 0) -> None:
        """Hand leadership to `to`.  Proposals are refused until it leads, or an election timeout has passed.

        `extra_ticks`: the time that a slow disk of that node needs in addition.  It is rounded down to election timeouts.
        Raises `NotLeaderError`, `TransferRefused`.
        """
        if self._state.role is not RaftRole.LEADER:
            raise NotLeaderError(f"node {self._state.leader_id or 'unknown'} leads", leader_id=self._state.leader_id)
        election.transfer(self._state, to, extra_ticks)

    def campaign(self) -> None:
        """Start an election now (pre-vote first), if this node votes and does not lead."""
        election.start_campaign(self._state)

    def disk_hangs(self, hangs: bool) -> None:
        """Whether the disk leaves the outstanding Persist unanswered.  Then this node does not campaign: it could store no vote."""
        self._state.disk_hangs = hangs

    def await_log(self) -> None:
        """A leader's snapshot must replace this log, because a majority has gone on without some of its committed entries."""
        self._state.awaits_log = True

    def lacks_entries(self, first: LogIndex) -> None:
        """The driver has found that the leader does not have the committed entries from `first` on."""
        self._state.forgotten = Forgotten(first, self._state.log.commit)

    def persisted(self, ack: PersistAck) -> None:
        """The outstanding Persist is durable.  The `ack` of another one is ignored.

        With `async_storage_writes`: the Persist of `ack` is durable, and all before it.
        """
        state = self._state
        if state.config.etcd.async_storage_writes:
            etcd_modes.persisted(state, ack)
            return
        if not outbox.persisted(state, ack):
            return
        if state.outbox.own:
            self._count_own_votes(outbox.take_own(state))
        if state.role is RaftRole.LEADER:
            replication.own_log_durable(state)
            reads.own_disk_answered(state)

    def applied(self, index: LogIndex) -> None:
        """The driver has applied all entries up to `index`."""
        state = self._state
        skipped = state.log.configurations(state.configured + 1, index + 1)
        if skipped:
            raise InvariantViolation(f"the membership change at {skipped[0].index} was applied without apply_membership")
        state.log.applied_to(index)
        membership.leave_if_due(state)

    def leader_lost(self) -> None:
        """The connection to the leader closed: end the leader's lease, campaign, and vote for others."""
        election.leader_lost(self._state)

    def forget_leader(self) -> None:
        """End the leader's lease without campaigning."""
        election.forget_leader(self._state)

    def unreachable(self, peer: NodeId) -> None:
        """A message to `peer` was lost, and those after it too: search for the matching index again."""
        progress = self._state.progress.get(peer)
        if not self._state.is_leader or progress is None or peer == self.node_id:
            return
        progress.unreachable = True
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()

    def report_snapshot(self, peer: NodeId, ok: bool) -> None:
        """The snapshot for `peer` has arrived there (`ok`), or will not.  Until this report, the peer gets no entries."""
        progress = self._state.progress.get(peer)
        if not self._state.is_leader or progress is None or progress.state is not ProgressState.SNAPSHOT:
            return
        if not ok:
            progress.pending_snapshot = NO_INDEX
        progress.become_probe()
        # After a success, the acknowledgement restarts the replication.  After a failure, wait for a heartbeat before the next try.
        progress.paused = True

    def snapshot_taken(self, metadata: SnapshotMetadata) -> None:
        """The driver has a durable snapshot at `metadata.index`, which followers can get.  The log may be compacted up to it."""
        log = self._state.log
        if not log.snapshot.index <= metadata.index <= log.applied or log.term(metadata.index) != metadata.term:
            raise InvariantViolation(f"no snapshot can be at {metadata.index}, term {metadata.term}: {log!r}")
        log.snapshot = metadata

    def compact(self, index: LogIndex) -> None:
        """Remove the entries up to and including `index`, which the last snapshot covers."""
        self._state.log.compact(index)

    def trailing_index(self, max_entries: int, max_bytes: int) -> LogIndex:
        """Return the index up to which to compact the log, to keep this much before the applied index for followers that lag."""
        log = self._state.log
        return log.trailing(log.applied, max_entries, max_bytes)

    def bytes_since(self, index: LogIndex) -> int:
        """Return the bytes of the entries applied after `index`.  The log must still have them."""
        return self._state.log.bytes_between(index + 1, self.applied_index + 1)

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term of the entry at `index`, also of the one before the first in the log.  None: it is not known."""
        return self._state.log.term(index)

    # -- outputs

    @property
    def has_changed(self) -> bool:
        """Whether role, leader or term differ from the last Ready."""
        state = self._state
        return self._reported != (state.role, state.leader_id, state.term)

    def has_ready(self) -> bool:
        """Whether `ready` may return something.  If not, the driver need not call it before the next input."""
        state = self._state
        out, log, rounds = state.outbox, state.log, state.reads
        if out.now or out.after or out.own or log.handed < log.commit or rounds.waiting or rounds.confirmed:
            return True
        if self._reported != (state.role, state.leader_id, state.term) or state.config.etcd.async_storage_writes:
            return True
        return out.outstanding is None and (outbox.is_dirty(state) or (state.config.reads_rest_on_disk and rounds.needs_persist))

    def ready(self) -> Ready | None:
        """Return the work for the driver.  None: there is none until the next input."""
        state = self._state
        if state.reads.waiting and state.role is RaftRole.LEADER:
            number = reads.begin_round(state)
            if number:
                replication.broadcast_heartbeat(state, number)
        if not state.outbox.own:
            return self._collect_ready()
        own = outbox.take_own(state)
        ready = self._collect_ready()
        # Count this node's own votes only after the requests to the others are sent.
        self._count_own_votes(own)
        if ready is None:
            return self.ready()
        ready.is_last = False
        return ready

    def _collect_ready(self) -> Ready | None:
        state = self._state
        log, config = state.log, state.config
        if config.etcd.async_storage_writes:
            persist = etcd_modes.take_persist(state)
            committed = log.take_applicable(config.max_committed_bytes)
        else:
            persist = outbox.take_persist(state)
            committed = log.take_committed(config.max_committed_bytes)
        messages = outbox.take_messages(state)
        read_states = state.reads.take_confirmed() if state.reads.confirmed else []
        now = (state.role, state.leader_id, state.term)
        changed = self._reported != now
        if changed:
            self._reported = now
        elif persist is None and not messages and not committed and not read_states:
            return None
        # Check the invariants before any message is sent.
        state.invariants.check(state)
        return Ready(persist, messages, committed, read_states, changed, is_last=log.handed == log.commit)

    def last_write(self) -> tuple[tuple[Entry, ...], HardState]:
        """Return the entries that no Persist has, and the hard state.  The driver writes them after the outstanding Persist.

        Only for a driver that stops: it must not use this node again.  Not while the node is `installing` a snapshot.
        """
        return self._state.log.take_unpersisted(), self._state.hard_state()

    def _count_own_votes(self, messages: list[VoteReply]) -> None:
        for message in messages:
            # Ignore the vote of an earlier campaign.
            if message.term == self._state.term + message.pre_vote:
                election.on_vote_reply(self._state, message)

    # -- properties

    @property
    def node_id(self) -> NodeId:
        return self._state.node_id

    @property
    def role(self) -> RaftRole:
        return self._state.role

    @property
    def term(self) -> Term:
        return self._state.term

    @property
    def voted_for(self) -> NodeId:
        """The node that got this node's vote in `term`; 0 for none."""
        return self._state.voted_for

    @property
    def leader_id(self) -> NodeId:
        """The leader of `term`; 0 while unknown."""
        return self._state.leader_id

    @property
    def commit_index(self) -> LogIndex:
        return self._state.log.commit

    @property
    def heard_commit(self) -> LogIndex:
        """The highest commit index that a leader has reported since this node started; 0 before the first report."""
        return self._state.heard_commit

    @property
    def durable_commit(self) -> LogIndex:
        """The commit index that this node would know after a crash."""
        return self._state.outbox.durable.commit

    @property
    def applied_index(self) -> LogIndex:
        return self._state.log.applied

    @property
    def ends(self) -> tuple[LogIndex, LogIndex]:
        """The index of the last entry, and that of the last committed one."""
        log = self._state.log
        return log.last_index, log.commit

    @property
    def first_index(self) -> LogIndex:
        """The first entry that the log has.  A snapshot covers those before it."""
        return self._state.log.first_index

    @property
    def last_index(self) -> LogIndex:
        return self._state.log.last_index

    @property
    def installing(self) -> SnapshotMetadata | None:
        """The leader's snapshot that has replaced the log, until the Persist with it is durable."""
        return self._state.log.installing

    @property
    def awaits_log(self) -> bool:
        return self._state.awaits_log

    @property
    def forgotten(self) -> Forgotten | None:
        """Committed entries of this node that its leader does not have; None: there are none, as far as is known."""
        return self._state.forgotten

    @property
    def durable_index(self) -> LogIndex:
        """The last entry that is on this node's disk as it is in memory."""
        return self._state.log.durable

    @property
    def configuration(self) -> Configuration:
        """The configuration as of the last applied membership change."""
        return self._state.configuration

    @property
    def election_timeout_ticks(self) -> int:
        return self._state.config.election_timeout_ticks

    @property
    def own_term_committed(self) -> bool:
        """Whether this node leads, and an entry of its term is committed.  Only then it knows the commit index."""
        return self._state.own_term_committed

    @property
    def transferee(self) -> NodeId:
        """The node that is to take over the leadership; 0 for none."""
        return self._state.transferee

    @property
    def uncommitted_bytes(self) -> int:
        return self._state.log.uncommitted_bytes

    @property
    def unstored_bytes(self) -> int:
        """Size of the entries in memory that this node's disk does not have yet."""
        return self._state.log.unstored_bytes

    @property
    def dropped_messages(self) -> tuple[int, str]:
        """The number of invalid messages, and the reason for the last one."""
        return self._state.dropped, self._state.last_dropped

    @property
    def last_dropped_sender(self) -> NodeId:
        """The sender of the last invalid message; 0 if there was none."""
        return self._state.last_dropped_sender

    def entries(self, low: LogIndex, high: LogIndex) -> tuple[Entry, ...]:
        """Return the entries of [low, high).  The log must have them."""
        if not self.first_index <= low <= high <= self.last_index + 1:
            raise IndexError(f"[{low}, {high}) is not in [{self.first_index}, {self.last_index + 1})")
        return self._state.log.slice(low, high)

    def progress(self) -> list[PeerProgress]:
        """On a leader: return the progress of each node, including its own, in order of ids.  Otherwise: an empty list."""
        if not self._state.is_leader:
            return []
        return [PeerProgress.of(node, progress) for node, progress in self._state.progress.items()]
