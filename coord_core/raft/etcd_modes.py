"""Modes of etcd/raft that this project's nodes do not use.  Tests switch them on, to run etcd's own scenarios.

Several writes at once
----------------------

With one outstanding Persist (`outbox.py`), a write starts when the last one is durable.  With `async_storage_writes`, a driver with
its own queue of writes gets further ones meanwhile:

- Each change gives a new Persist, even a new commit index alone, however many are under way.
- A Persist has `replies`: messages that may be sent only when it is durable.  The driver sends them then, outside of `ready()`.  It
  passes those to this node to `step`, so that a vote for itself and a leader's own entries count like those of others.
- All other messages are sent at once, even in a term that is not on the disk.  Only votes and acknowledgements wait.
- Committed entries are returned when they are on this node's own disk, and at most `max_committed_bytes` of them are unapplied.

This gives up one guarantee: a candidate requests votes before its vote for itself is durable.  So after a crash it may get a late
answer, in the same term again.

Writes become durable in the order of their numbers.  An acknowledgement of an earlier term may be about entries that a later write
replaces on the disk, even if the same index and term have come back (the ABA problem).  So it is ignored, and the acknowledgement
of the next Persist covers these entries again.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from coord_core.raft.constants import NO_INDEX, NO_TERM
from coord_core.raft.outbox import Persist, PersistAck

if TYPE_CHECKING:
    from coord_core.raft.state import State


@dataclass(frozen=True, slots=True)
class EtcdModes:
    """The defaults are what this project's nodes do."""

    #: Run a pre-vote before raising the term (dissertation, 9.6), so that a node that returns from a partition deposes no leader.
    pre_vote: bool = True
    #: A leader steps down after an election timeout without responses from a quorum, and no node votes while it has a live leader
    #: (dissertation, 6.2 and 4.2.3).
    check_quorum: bool = True
    #: Send followers a new commit index at once, in an Append of its own.  Off: the commit index comes with the next Append or
    #: heartbeat, which saves two messages per follower and batch.  Followers then apply entries up to a heartbeat later, but no
    #: client waits for that.
    announce_commits: bool = False
    #: Send an empty Append to a follower that has all entries: after a snapshot, and then from time to time.  Off: a follower that
    #: has restarted may not learn that it is up to date until the next proposal.
    appends_when_idle: bool = True
    #: Send an unanswered probe again with its entries, after each answer to a heartbeat.  Off: it is repeated without entries.
    repeats_whole_probes: bool = False
    #: Return further Persists while earlier ones are under way.  Off: only one Persist is under way at a time, and new entries wait
    #: for the next Persist.
    async_storage_writes: bool = False
    #: Set if the driver relies on the leader's lease to answer reads (lease-based reads).  Then no node may end that lease early.
    lease_relied_on: bool = False
    #: A refused vote contains the commit index, which prevents a deadlock after the removal of a leader (`election.on_vote_reply`).
    refusals_tell_commit: bool = True
    #: A leader that was removed or demoted steps down when it applies that change (dissertation, 4.2.2).
    step_down_on_removal: bool = True
    #: Refuse a membership change that does not fit the current configuration, or while another is pending.
    validate_membership: bool = True
    #: Refuse membership changes until an entry of the leader's own term is committed.  This is the fix for Raft's membership bug of
    #: 2015.  The bug cannot occur here, because changes take effect when they are applied, but the rule costs only one round trip
    #: after an election.
    membership_waits_for_own_term: bool = True


#: With this many writes in flight, the next one waits for an acknowledgement, and gets all entries that arrive meanwhile.
MAX_UNDER_WAY = 4096


def take_persist(state: State) -> Persist | None:
    """Return the next transaction, or None if there is nothing new."""
    outbox, log = state.outbox, state.log
    if outbox.number - outbox.acknowledged >= MAX_UNDER_WAY:
        return None
    hard_state = state.hard_state()
    snapshot = log.installing if log.installing is not outbox.installing else None
    if not (outbox.waiting or snapshot is not None or hard_state != outbox.taken or log.persisting < log.last_index):
        return None
    entries = log.take_unpersisted()
    outbox.number += 1
    if snapshot is not None:
        outbox.installing, outbox.installing_number = snapshot, outbox.number
    replies, outbox.waiting = tuple(outbox.waiting), []
    persist = Persist(
        entries=entries,
        hard_state=hard_state if hard_state != outbox.taken else None,
        ack=_build_ack(state),
        snapshot=snapshot,
        replies=replies,
    )
    outbox.taken = hard_state
    return persist


def _build_ack(state: State) -> PersistAck:
    # The acknowledgement covers all entries that are not known to be durable, not only the entries of this write, because the
    # acknowledgement of an earlier write may have been ignored.
    outbox, log = state.outbox, state.log
    if log.durable < log.last_index:
        return PersistAck(state.term, log.last_index, log.last_term, outbox.number)
    return PersistAck(state.term, NO_INDEX, NO_TERM, outbox.number)


def persisted(state: State, ack: PersistAck) -> None:
    """The Persist of `ack`, and all before it, are durable.  One that was never given out is ignored."""
    outbox, log = state.outbox, state.log
    if not 0 < ack.number <= outbox.number:
        return
    outbox.acknowledged = max(outbox.acknowledged, ack.number)
    if ack.number == outbox.installing_number and outbox.installing is log.installing:
        # A snapshot contains only committed entries, so its write acknowledgement is valid even if the term has changed.
        log.installing = None
    if ack.term == state.term:
        log.stable_to(ack.last_index, ack.last_term)
