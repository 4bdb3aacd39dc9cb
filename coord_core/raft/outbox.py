"""Decides when messages may be sent: no message may depend on state that a crash would undo.

    now       may be sent: depends only on durable state (a leader's Appends: it writes to its own disk at the same time)
    waiting   depends on state that no Persist covers yet
    covered   depends on the outstanding Persist
    after     may be sent, but had to wait for the disk; follows after `now`

Votes, vote requests of a new term and acknowledgements of Appends depend on the disk (Raft, figure 2: persistent state is updated
before responding).  So does every message in a term that is not on the disk.  Rejections wait too: they may depend on a vote or an
entry that a crash would undo.

A node's vote for itself is a message to itself, so it also counts only when it is durable.

At most one Persist is outstanding.  New entries wait for the next one: this is group commit.

A disk may never answer, while heartbeats and pre-votes go on asking for replies.  So each queue that waits for the disk has a
limit, HELD_MAX.  Over it, the oldest message is dropped.  Consensus tolerates lost messages.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from coord_core.raft.messages import AppendReply, Entry, HardState, RaftMessage, SnapshotMetadata, VoteReply
from coord_core.types import LogIndex, Term

if TYPE_CHECKING:
    from coord_core.raft.state import State


#: Maximum number of messages in a queue that waits for the disk: enough for a leader's window of Appends, and for several seconds
#: of heartbeats from every peer.
HELD_MAX = 1_024


class PersistAck(msgspec.Struct, frozen=True, gc=False):
    """The driver returns it when a Persist is durable.  It is ignored if it is not equal to that of the outstanding Persist."""

    term: Term
    last_index: LogIndex
    last_term: Term
    #: The sequence number of the Persist since this node started.  It keeps a repeated acknowledgement from counting for the next
    #: write.
    number: int = 0


class Persist(msgspec.Struct, frozen=True):
    """One transaction.  It becomes durable completely or not at all."""

    #: Contiguous entries.  `entries[0].index` may be at or below the last stored index, and then they replace that suffix.
    entries: tuple[Entry, ...]
    #: The new hard state, or None if unchanged.  Its commit index is never above the last index of the same transaction.
    hard_state: HardState | None
    ack: PersistAck
    #: If not None, this snapshot replaces all stored entries, and `entries` follow it.
    snapshot: SnapshotMetadata | None = None
    #: With `async_storage_writes` only: messages that the driver sends when this write is durable.  It passes the ones addressed to
    #: this node to `step`.
    replies: tuple[RaftMessage, ...] = ()


@dataclass(slots=True)
class Outbox:
    """The queues of messages, and the hard state that the disk has or will have."""

    #: The hard state that is on the disk.
    durable: HardState
    #: The hard state that is on the disk, or in the outstanding Persist.
    taken: HardState
    outstanding: Persist | None = None
    #: Number of Persists returned to the driver so far.
    number: int = 0
    now: list[RaftMessage] = field(default_factory=list)
    waiting: list[RaftMessage] = field(default_factory=list)
    covered: list[RaftMessage] = field(default_factory=list)
    after: list[RaftMessage] = field(default_factory=list)
    #: This node's votes for itself that are durable, but not counted yet.
    own: list[VoteReply] = field(default_factory=list)
    #: With `async_storage_writes` only (`etcd_modes.py`): the number of the latest acknowledged write, and the snapshot last passed
    #: to the driver, with the number of its write.
    acknowledged: int = 0
    installing: SnapshotMetadata | None = None
    installing_number: int = 0


def send(state: State, message: RaftMessage) -> None:
    """Send a message that depends only on this node's term."""
    outbox = state.outbox
    if outbox.durable.term == state.term or state.config.etcd.async_storage_writes:
        outbox.now.append(message)
    else:
        send_after_persist(state, message)


def send_after_persist(state: State, message: RaftMessage) -> None:
    """Send a message that depends on everything that this node has accepted so far."""
    outbox = state.outbox
    if is_dirty(state) or state.config.etcd.async_storage_writes:
        _enqueue_bounded(outbox.waiting, message)
    elif outbox.outstanding is not None:
        _enqueue_bounded(outbox.covered, message)
    else:
        _release_messages(state, [message])


def _enqueue_bounded(queue: list[RaftMessage], message: RaftMessage) -> None:
    if len(queue) >= HELD_MAX:
        del queue[0]
    queue.append(message)


def acknowledge_own(state: State) -> None:
    """With `async_storage_writes`, a leader acknowledges its new entries to itself.  Otherwise `persisted` is enough."""
    if state.config.etcd.async_storage_writes:
        own = state.node_id
        send_after_persist(state, AppendReply(sender=own, to=own, term=state.term, index=state.log.last_index))


def is_dirty(state: State) -> bool:
    """Return whether something must be written that no Persist covers.

    A new commit index alone is not worth a write, unless the driver needs it to be durable.
    """
    taken, log = state.outbox.taken, state.log
    if log.persisting < log.last_index or taken.term != state.term or taken.voted_for != state.voted_for:
        return True
    if taken.commit < state.commit_to_keep <= log.persisting:
        return True
    if log.installing is None:
        return False
    outstanding = state.outbox.outstanding
    return outstanding is None or outstanding.snapshot is not log.installing


def take_persist(state: State) -> Persist | None:
    """Return the next transaction, or None while one is outstanding or nothing must be written.

    It is empty if only a round of reads needs it (`reads_rest_on_disk`).
    """
    outbox, log, config = state.outbox, state.log, state.config
    if outbox.outstanding is not None:
        return None
    dirty = is_dirty(state)
    if not dirty and not (config.reads_rest_on_disk and state.reads.needs_persist):
        return None
    entries = log.take_unpersisted()
    hard_state = state.hard_state()
    if not dirty:
        # This write only confirms reads, so keep it empty: a new commit index alone does not justify a larger write.
        hard_state = outbox.taken
    state.reads.covered = state.reads.last_number
    outbox.number += 1
    persist = Persist(
        entries=entries,
        hard_state=hard_state if hard_state != outbox.taken else None,
        ack=PersistAck(state.term, log.last_index, log.last_term, outbox.number),
        snapshot=log.installing,
    )
    outbox.taken, outbox.outstanding = hard_state, persist
    outbox.covered, outbox.waiting = outbox.waiting, []
    return persist


def take_messages(state: State) -> list[RaftMessage]:
    """Return the messages that may be sent."""
    outbox = state.outbox
    messages = outbox.now
    outbox.now = []
    if outbox.after:
        messages.extend(outbox.after)
        outbox.after = []
    return messages


def take_own(state: State) -> list[VoteReply]:
    """Return this node's votes for itself that count from now on."""
    if not state.outbox.own:
        return []
    own, state.outbox.own = state.outbox.own, []
    return own


def _release_messages(state: State, messages: list[RaftMessage]) -> None:
    outbox = state.outbox
    for message in messages:
        if message.to != state.node_id:
            outbox.after.append(message)
        elif isinstance(message, VoteReply):
            outbox.own.append(message)


def persisted(state: State, ack: PersistAck) -> bool:
    """The outstanding Persist is durable.  Return False if `ack` belongs to another one.

    If the end of the log was replaced during the write, only the part before counts as durable, even if the same index and term
    have come back (the ABA problem of asynchronous writes).  The log keeps track of that.
    """
    outbox = state.outbox
    outstanding = outbox.outstanding
    if outstanding is None or outstanding.ack != ack:
        return False
    outbox.outstanding = None
    outbox.durable = outbox.taken
    state.log.persisted()
    if outstanding.snapshot is not None and outstanding.snapshot is state.log.installing:
        state.log.installing = None
    _release_messages(state, outbox.covered)
    outbox.covered = []
    return True
