"""Replication of the log: what a leader sends, what a follower accepts, and when an entry is committed (Raft, 5.3 and 5.4).

The leader sends entries at once, and writes them to its own disk at the same time.  It counts its own copy when `persisted` is
called, like that of any other node (dissertation, 10.2.1).  A follower acknowledges entries when they are durable (`outbox.py`).
"""

from operator import attrgetter

from coord_core.errors import START_ANEW, NodeSuspect
from coord_core.raft import outbox
from coord_core.raft.constants import NO_INDEX
from coord_core.raft.messages import (
    Append,
    AppendReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    TimeoutNow,
)
from coord_core.raft.progress import ProgressState, ReplicationProgress
from coord_core.raft.quorum import joint_index
from coord_core.raft.state import Forgotten, State
from coord_core.types import LogIndex, NodeId

# -- leader: sending entries


def append_own(state: State, entries: list[Entry]) -> None:
    """Append the leader's new entries, and send them to all followers."""
    state.log.append(entries)
    outbox.acknowledge_own(state)
    broadcast_append(state)


def broadcast_append(state: State) -> None:
    """Send every follower the entries that it lacks, or at least the commit index."""
    own = state.node_id
    for peer, progress in state.progress.items():
        if peer != own:
            send_append(state, peer, progress)


def send_append(
    state: State, to: NodeId, progress: ReplicationProgress, *, even_if_empty: bool = True, with_entries: bool = True
) -> bool:
    """Send a follower its next entries, or a snapshot if they are compacted.  Return whether anything was sent."""
    if progress.is_paused:
        return False
    log = state.log
    prev_index = LogIndex(progress.next - 1)
    prev_term = log.term(prev_index)
    if prev_term is None:
        return _send_snapshot(state, to, progress)
    entries: tuple[Entry, ...] = ()
    # With a full window, send only an empty Append: its answer shows whether the others were lost.
    is_window_full = progress.state is ProgressState.REPLICATE and progress.inflight.is_full
    if with_entries and not is_window_full and progress.next <= log.last_index:
        high = log.limit(progress.next, log.last_index + 1, state.config.max_append_bytes)
        entries = log.slice(progress.next, high)
    if not entries and not even_if_empty:
        return False
    outbox.send(
        state,
        Append(
            sender=state.node_id,
            to=to,
            term=state.term,
            prev_index=prev_index,
            prev_term=prev_term,
            commit=log.commit,
            entries=entries,
        ),
    )
    count = len(entries)
    last = LogIndex(prev_index + count)
    progress.sent(last, count, log.bytes_between(prev_index + 1, last + 1) if count else 0)
    progress.sent_commit = log.commit
    return True


def _send_snapshot(state: State, to: NodeId, progress: ReplicationProgress) -> bool:
    # A follower that does not answer would not take a snapshot either.
    if not progress.recent_active:
        return False
    snapshot = state.log.snapshot
    progress.become_snapshot(snapshot.index)
    outbox.send(state, InstallSnapshot(sender=state.node_id, to=to, term=state.term, metadata=snapshot))
    return True


def broadcast_heartbeat(state: State, read_number: int) -> None:
    """Send a heartbeat to all followers, with the read round `read_number` (0: none)."""
    own, commit = state.node_id, state.log.commit
    for peer, progress in state.progress.items():
        if peer == own:
            continue
        # Send at most the follower's matching index: after that, its entries may differ from the committed ones.
        known = LogIndex(min(progress.match, commit))
        outbox.send(state, Heartbeat(sender=own, to=peer, term=state.term, commit=known, context=read_number))
        progress.sent_commit = known


# -- leader: committing entries and handling responses


def maybe_commit(state: State) -> bool:
    """Commit the entries of the leader's term that a quorum has (Raft, 5.4.2, figure 8).  Return whether there were any."""
    configuration = state.configuration
    matches = {peer: progress.match for peer, progress in state.progress.items()}
    index = LogIndex(joint_index(configuration.voters, configuration.outgoing, matches))
    if index <= state.log.commit or state.log.term(index) != state.term:
        return False
    return state.log.commit_to(index)


def _announce_commit(state: State) -> None:
    """The commit index has risen: send it now, or with the next message."""
    if state.config.etcd.announce_commits:
        broadcast_append(state)


def own_log_durable(state: State) -> None:
    """More entries are on the leader's own disk: count them."""
    own = state.progress.get(state.node_id)
    if own is not None:
        _count_own_entries(state, own, state.log.durable)


def _count_own_entries(state: State, own: ReplicationProgress, index: LogIndex) -> None:
    if own.accepted(index) and index > state.log.commit and maybe_commit(state):
        _announce_commit(state)


def on_append_reply(state: State, message: AppendReply, progress: ReplicationProgress) -> None:
    """On a leader: a follower has accepted or rejected an Append."""
    if message.sender == state.node_id:
        # This reply is the leader's acknowledgement of its own entries (`outbox.acknowledge_own`).
        _count_own_entries(state, progress, message.index)
        return
    progress.recent_active, progress.unreachable = True, False
    if message.rejected:
        _on_rejection(state, message, progress)
        return
    if message.index == NO_INDEX and state.log.first_index > 1:
        # Ignore this reply: it accepts no entries.  It only answers a message that this node sent in an earlier term, before its
        # current leadership.
        return
    probing = progress.state is ProgressState.PROBE
    if not progress.accepted(message.index) and not (probing and progress.match == message.index):
        return
    if probing:
        progress.become_replicate()
    elif progress.state is ProgressState.SNAPSHOT:
        # The follower may have installed another snapshot than the offered one.  If the leader's log continues where the follower's
        # ends, send entries again.
        if progress.match + 1 >= state.log.first_index:
            progress.become_probe()
            progress.become_replicate()
    else:
        progress.inflight.acknowledge(message.index)
    log = state.log
    # Try to advance the commit index only if the follower has acknowledged an entry that is not committed yet.
    if message.index > log.commit and maybe_commit(state):
        _announce_commit(state)
    elif state.config.etcd.announce_commits and progress.would_learn(log.commit):
        send_append(state, message.sender, progress)
    while progress.next <= log.last_index and send_append(state, message.sender, progress, even_if_empty=False):
        pass
    if message.sender == state.transferee and progress.match == state.log.last_index:
        outbox.send(state, TimeoutNow(sender=state.node_id, to=message.sender, term=state.term))


def _on_rejection(state: State, message: AppendReply, progress: ReplicationProgress) -> None:
    guess = message.hint_index
    if message.hint_term > 0:
        guess, _ = state.log.agreement(message.hint_index, message.hint_term)
    if progress.rejected(message.index, guess):
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
        send_append(state, message.sender, progress)


def on_heartbeat_reply(state: State, message: HeartbeatReply, progress: ReplicationProgress) -> None:
    """On a leader: a follower has answered a heartbeat."""
    progress.recent_active, progress.unreachable = True, False
    progress.answered_heartbeat()
    is_probe_unanswered = progress.state is ProgressState.PROBE and progress.paused
    progress.paused = False
    if is_probe_unanswered and not state.config.etcd.repeats_whole_probes:
        # The probe may be lost, or its answer may wait for the follower's disk.  An empty Append finds that out (ADR 116).
        send_append(state, message.sender, progress, with_entries=False)
        progress.paused = True
    elif progress.match < state.log.last_index or progress.state is ProgressState.PROBE:
        # The follower may lack entries.  If nothing was lost, this costs an empty Append.  Otherwise the answer restarts the
        # replication.
        send_append(state, message.sender, progress)
    elif progress.heartbeats_until_append == 0 and state.config.etcd.appends_when_idle:
        # Only an Append has the leader's own commit index, which a follower needs once after its start (`State.heard_commit`).
        # No answer shows that the follower's present process has got one, so it is repeated.
        send_append(state, message.sender, progress)
    if message.context:
        state.reads.answer(message.sender, message.context, state.configuration)


# -- follower: handling the leader's messages


def on_append(state: State, message: Append) -> None:
    """Accept entries that continue a matching log, and reject others with a hint (Raft, figure 2: AppendEntries)."""
    log = state.log
    if message.commit > state.heard_commit:
        state.heard_commit = message.commit
    if state.awaits_log or state.forgotten is not None:
        return
    is_compacted = message.prev_index < log.first_index - 1
    if not is_compacted and not log.matches(message.prev_index, message.prev_term):
        _reject_append(state, message)
        return
    entries = message.entries
    last = LogIndex(message.prev_index + len(entries))
    if message.prev_index < log.commit:
        before = (message.prev_index, message.prev_term)
        first = next((index for index, term in (before, *map(_position, entries)) if log.contradicts(index, term)), None)
        if first is not None:
            # The leader's log contradicts a committed entry.  Raft rules that out (5.4), so a majority must have lost entries that
            # it had acknowledged.
            state.forgotten = Forgotten(first, log.commit)
            return
        if is_compacted or last <= log.commit:
            # This Append is old.  Acknowledge only the entries in it: after them, this node's log may differ from the leader's.
            _acknowledge_append(state, message.sender, LogIndex(min(last, log.commit)))
            return
    known = log.conflict(entries)
    # Only a conflict removes entries: a delayed, shorter Append must not remove matching ones.
    if known < len(entries):
        log.replace(entries[known:] if known else entries)
    # Commit at most up to the last entry that this Append has verified (etcd-io/raft#139): later entries in this log may be from
    # another leader.
    log.commit_to(LogIndex(min(message.commit, last)))
    _acknowledge_append(state, message.sender, last)


_position = attrgetter("index", "term")


def _acknowledge_append(state: State, to: NodeId, index: LogIndex) -> None:
    outbox.send_after_persist(state, AppendReply(sender=state.node_id, to=to, term=state.term, index=index))


def _reject_append(state: State, message: Append) -> None:
    log = state.log
    hint_index, hint_term = log.agreement(LogIndex(min(message.prev_index, log.last_index)), message.prev_term)
    outbox.send_after_persist(
        state,
        AppendReply(
            sender=state.node_id,
            to=message.sender,
            term=state.term,
            index=message.prev_index,
            rejected=True,
            hint_index=hint_index,
            hint_term=hint_term,
        ),
    )


def on_heartbeat(state: State, message: Heartbeat) -> None:
    """The leader has sent a heartbeat, with an index up to which this log matches and is committed."""
    if message.commit > state.log.last_index:
        raise _lost_entries_error(state, message)
    state.log.commit_to(message.commit)
    outbox.send(
        state,
        HeartbeatReply(sender=state.node_id, to=message.sender, term=state.term, context=message.context),
    )


def _lost_entries_error(state: State, message: Heartbeat) -> NodeSuspect:
    """Return the error for a node that does not have an entry which it has acknowledged.

    A late message or a restart cannot cause this.  The commit index of a heartbeat is at most the index that this node has
    acknowledged to the leader *of this term*, and every acknowledgement has waited for the disk.  Within a term, matching entries
    are never removed (a conflict would need a second leader), and a snapshot replaces only a log that ends before it.  A heartbeat
    of another term does not get here.

    So the disk has lost the entry, or the directory is an old copy.  Such a node has forgotten promises: if it went on voting, a
    leader without committed entries could be elected (Protocol-Aware Recovery, FAST 2018, section 2).
    """
    last = state.log.last_index
    return NodeSuspect(
        f"this node acknowledged entry {message.commit} to the leader of term {message.term}, node {message.sender}, but its log "
        f"ends at {last}. Its disk has lost entries, or its data directory is an old copy. This node must not vote on these "
        f"files: move its data directory away and {START_ANEW}.",
        acknowledged=int(message.commit),
        last_index=int(last),
        leader=int(message.sender),
        term=int(message.term),
    )
