"""Handles a message: checks that it can be valid, then its term, and then calls the function for its type.

Other nodes are not trusted here: a message may be forged, incomplete, from another cluster, or from a node whose disk has lost
data.  An invalid message is dropped and counted (`State.drop`) before it changes anything.  It is not an error: if bad input
stopped a node, anyone could stop it.  The algorithms still do not believe everything in a valid message.  There is one exception,
`replication.on_heartbeat`: a node that learns that it has lost entries stops.

The rules for terms are here for all messages (Raft, 5.1).  A later term is accepted.  A message of an earlier term is answered if
its sender could get stuck without an answer.  A pre-vote has a term that no node has entered yet.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from coord_core.raft import election, membership, replication, roles
from coord_core.raft.constants import NO_NODE
from coord_core.raft.messages import (
    Append,
    AppendReply,
    Configuration,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RaftMessage,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from coord_core.raft.progress import ReplicationProgress
from coord_core.raft.state import RaftRole, State
from coord_core.types import LogIndex, Term

#: Messages from a leader, and the answers to them.
M = TypeVar("M", Append, Heartbeat, InstallSnapshot)
R = TypeVar("R", AppendReply, HeartbeatReply)


#: Terms and indexes stay below it (types.py).  A higher term is refused, because there might be no term after it.
_SANE_MAX = 2**53


def step(state: State, message: RaftMessage) -> None:
    """Handle `message`; drop it if it is invalid."""
    reason = _fault(state, message)
    if reason is not None:
        state.drop(f"{type(message).__name__} of {message.sender} at term {message.term}: {reason}")
        return
    if message.term != state.term and not _settle_term(state, message):
        return
    _HANDLERS[type(message)](state, message)


def _settle_term(state: State, message: RaftMessage) -> bool:
    """Accept a later term, answer an earlier one (Raft, 5.1).  Return whether to handle the message."""
    if message.term < state.term:
        election.on_lower_term(state, message)
        return False
    if isinstance(message, VoteRequest):
        if not message.transfer and election.in_lease(state):
            return False
        if message.pre_vote:
            # No node has entered that term yet.  While this node stores its vote, the present election is not over.
            return not state.is_storing_vote
    elif isinstance(message, VoteReply) and message.pre_vote and message.granted:
        return True
    is_leaders = isinstance(message, Append | Heartbeat | InstallSnapshot)
    roles.become_follower(state, message.term, message.sender if is_leaders else NO_NODE)
    return True


# -- handlers for messages of this node's term, and for pre-votes of a later one


def _from_leader(handle: Callable[[State, M], None]) -> Callable[[State, M], None]:
    """Wrap a handler of messages from leaders: the sender is the leader, and a campaign of this node ends (Raft, 5.2)."""

    def follow(state: State, message: M) -> None:
        if state.role is RaftRole.FOLLOWER:
            state.leader_id = message.sender
            state.election_elapsed = state.campaign_countdown = 0
        else:
            roles.become_follower(state, message.term, message.sender)
        handle(state, message)

    return follow


def _to_leader(handle: Callable[[State, R, ReplicationProgress], None]) -> Callable[[State, R], None]:
    """Wrap a handler of messages to leaders.  `_fault` has checked that the sender is known."""

    def lead(state: State, message: R) -> None:
        if state.role is RaftRole.LEADER:
            handle(state, message, state.progress[message.sender])

    return lead


def _on_timeout_now(state: State, message: TimeoutNow) -> None:
    # Only a follower obeys, because the message comes from the leader of this term.
    if state.role is RaftRole.FOLLOWER:
        election.start_campaign(state, transfer=True)


_HANDLERS: dict[type, Callable[[State, Any], None]] = {
    Append: _from_leader(replication.on_append),
    Heartbeat: _from_leader(replication.on_heartbeat),
    InstallSnapshot: _from_leader(membership.on_install_snapshot),
    AppendReply: _to_leader(replication.on_append_reply),
    HeartbeatReply: _to_leader(replication.on_heartbeat_reply),
    VoteRequest: election.on_vote_request,
    VoteReply: election.on_vote_reply,
    TimeoutNow: _on_timeout_now,
}


# -- what makes a message invalid


def _fault(state: State, message: RaftMessage) -> str | None:
    """Return why `message` is invalid, or None."""
    if message.to != state.node_id:
        return f"it is for node {message.to}"
    if not 0 < message.sender < _SANE_MAX or (message.sender == state.node_id and not _may_be_own(state, message)):
        return f"its sender is {message.sender}"
    if not 0 <= message.term < _SANE_MAX:
        return f"its term is {message.term}"
    return _FAULTS[type(message)](state, message)


def _may_be_own(state: State, message: RaftMessage) -> bool:
    # The driver returns messages in `Persist.replies` to this node (`etcd_modes.py`).
    return state.config.etcd.async_storage_writes and isinstance(message, AppendReply | VoteReply)


def _is_position(index: LogIndex, term: Term) -> bool:
    """Whether a log can end like this.  Elections that nobody wins leave no entries, so the term may be ahead of the index."""
    return 0 <= index < _SANE_MAX and 0 <= term < _SANE_MAX and (index > 0 or term == 0)


def _second_leader(state: State, message: Append | Heartbeat | InstallSnapshot | TimeoutNow) -> str | None:
    # One leader a term (Raft, 5.2: election safety).
    if message.term == state.term and state.leader_id not in (0, message.sender):
        return f"node {state.leader_id} leads term {message.term} already"
    return None


def _append_fault(state: State, message: Append) -> str | None:
    if second := _second_leader(state, message):
        return second
    index, term = message.prev_index, message.prev_term
    if not (_is_position(index, term) and 0 <= message.commit < _SANE_MAX):
        return "its position cannot be"
    for entry in message.entries:
        index += 1  # type: ignore[assignment]
        if entry.index != index:
            return f"its entries have a gap at {index}"
        if entry.term < term:
            return f"the terms of its entries fall at {index}"
        term = entry.term
    return "it has entries of a later term" if term > message.term else None


def _heartbeat_fault(state: State, message: Heartbeat) -> str | None:
    return _second_leader(state, message) or (None if 0 <= message.commit < _SANE_MAX else "its commit cannot be")


def _vote_request_fault(state: State, message: VoteRequest) -> str | None:
    return None if _is_position(message.last_index, message.last_term) else "its log cannot be"


def _stranger(message: AppendReply | HeartbeatReply | VoteReply) -> str:
    """Return the fault of a reply from an unknown node.

    Requests of unknown nodes are valid: a new node knows no others, and one that lags does not know the latest members.
    """
    return f"node {message.sender} is not in the configuration"


def _append_reply_fault(state: State, message: AppendReply) -> str | None:
    if message.sender not in state.progress:
        return _stranger(message)
    if message.term == state.term and state.role is RaftRole.LEADER and not 0 <= message.index <= state.log.last_index:
        return f"it acknowledges {message.index}, the log ends at {state.log.last_index}"
    return None if 0 <= message.hint_index < _SANE_MAX and 0 <= message.hint_term < _SANE_MAX else "its hint cannot be"


def _heartbeat_reply_fault(state: State, message: HeartbeatReply) -> str | None:
    if message.sender not in state.progress:
        return _stranger(message)
    if message.term == state.term and not 0 <= message.context <= state.reads.last_number:
        return f"it answers read round {message.context}, which has not begun"
    return None


def _vote_reply_fault(state: State, message: VoteReply) -> str | None:
    if message.sender not in state.progress:
        return _stranger(message)
    return None if _is_position(message.commit, message.commit_term) else "its commit cannot be"


def _snapshot_fault(state: State, message: InstallSnapshot) -> str | None:
    if second := _second_leader(state, message):
        return second
    metadata = message.metadata
    configuration = metadata.configuration
    if not _is_position(metadata.index, metadata.term) or metadata.term > message.term:
        return "its position cannot be"
    if not configuration.voters:
        return "its configuration has no voters"
    return _without_member(state, configuration)


def _without_member(state: State, configuration: Configuration) -> str | None:
    """Return a fault if this member is missing in the configuration: a leader sends nothing to removed nodes.

    A node that is still joining is not in older configurations either, and needs these snapshots.
    """
    is_in = state.node_id in (*configuration.voters, *configuration.outgoing, *configuration.learners)
    return None if is_in or state.node_id not in state.progress else "its configuration is without this node"


#: What must be true of each message, besides its addresses and its term.
_FAULTS: dict[type, Callable[[State, Any], str | None]] = {
    Append: _append_fault,
    AppendReply: _append_reply_fault,
    Heartbeat: _heartbeat_fault,
    HeartbeatReply: _heartbeat_reply_fault,
    InstallSnapshot: _snapshot_fault,
    TimeoutNow: _second_leader,
    VoteReply: _vote_reply_fault,
    VoteRequest: _vote_request_fault,
}
