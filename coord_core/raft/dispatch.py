"""Handles a message: checks that it can be valid, then its term, and then calls the function for its type.

Other nodes are not trusted here: a message may be forged, incomplete, from another cluster, or from a node whose disk has lost
data.  An invalid message is dropped and counted (`State.drop`) before it changes anything.  It is not an error: if bad input
stopped a node, anyone could stop it.  The algorithms still do not trust everything in a valid message.  There is one exception,
`replication.on_heartbeat`: a node that learns that it has lost entries stops.

A correct node never sends an invalid message, however late it arrives, so the driver may warn of each one.  A message that is only
late is ignored or answered, and is not counted.  The reason for a drop has only numbers of the protocol, never data of an entry.

The rules for terms are here for all messages (Raft, 5.1).  A later term is accepted.  A message of an earlier term is answered if
its sender could get stuck without an answer.  A pre-vote has a term that no node has entered yet.
"""

from collections.abc import Callable
from typing import Any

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

#: Terms and indexes stay below this limit (types.py).  A higher term is refused, because there might be no term after it.
_TERM_AND_INDEX_MAX = 2**53

_REPLIES = frozenset({AppendReply, HeartbeatReply, VoteReply})


def step(state: State, message: RaftMessage) -> None:
    """Handle `message`; drop it if it is invalid."""
    reason = _validate_message(state, message)
    if reason is not None:
        state.drop(message.sender, f"{type(message).__name__} of term {message.term}: {reason}")
        return
    if type(message) in _REPLIES and message.sender not in state.progress:
        # The sender was removed after it got the request.  Unlike replies, requests of unknown nodes are handled: a new node knows
        # no others, and one that lags does not know the latest members.
        return
    if message.term != state.term and not _handle_term(state, message):
        return
    _HANDLERS[type(message)](state, message)


def _handle_term(state: State, message: RaftMessage) -> bool:
    """Accept a later term, answer an earlier one (Raft, 5.1).  Return whether to handle the message."""
    if message.term < state.term:
        election.on_lower_term(state, message)
        return False
    if isinstance(message, VoteRequest):
        if not message.transfer and election.in_lease(state):
            return False
        if message.pre_vote:
            # A pre-vote does not raise the term.  Ignore it while this node is still storing its vote: the current election is not
            # over.
            return not state.is_storing_vote
    elif isinstance(message, VoteReply) and message.pre_vote and message.granted:
        return True
    is_leaders = isinstance(message, Append | Heartbeat | InstallSnapshot)
    roles.become_follower(state, message.term, message.sender if is_leaders else NO_NODE)
    return True


# -- handlers for messages of this node's term, and for pre-votes of a later one


def _wrap_follower_handler[M: (Append, Heartbeat, InstallSnapshot)](
    handle: Callable[[State, M], None],
) -> Callable[[State, M], None]:
    """Wrap a handler of messages from leaders: the sender is the leader, and a campaign of this node ends (Raft, 5.2)."""

    def follow(state: State, message: M) -> None:
        if state.role is RaftRole.FOLLOWER:
            state.leader_id = message.sender
            state.election_elapsed = state.campaign_countdown = 0
        else:
            roles.become_follower(state, message.term, message.sender)
        handle(state, message)

    return follow


def _wrap_leader_handler[R: (AppendReply, HeartbeatReply)](
    handle: Callable[[State, R, ReplicationProgress], None],
) -> Callable[[State, R], None]:
    """Wrap a handler of messages to leaders.  `step` has checked that the sender is known."""

    def lead(state: State, message: R) -> None:
        if state.role is RaftRole.LEADER:
            handle(state, message, state.progress[message.sender])

    return lead


def _on_timeout_now(state: State, message: TimeoutNow) -> None:
    # Only a follower acts on TimeoutNow, because the message comes from the leader of this term.
    if state.role is RaftRole.FOLLOWER:
        election.start_campaign(state, transfer=True)


_HANDLERS: dict[type, Callable[[State, Any], None]] = {
    Append: _wrap_follower_handler(replication.on_append),
    Heartbeat: _wrap_follower_handler(replication.on_heartbeat),
    InstallSnapshot: _wrap_follower_handler(membership.on_install_snapshot),
    AppendReply: _wrap_leader_handler(replication.on_append_reply),
    HeartbeatReply: _wrap_leader_handler(replication.on_heartbeat_reply),
    VoteRequest: election.on_vote_request,
    VoteReply: election.on_vote_reply,
    TimeoutNow: _on_timeout_now,
}


# -- message validation


def _validate_message(state: State, message: RaftMessage) -> str | None:
    """Return why `message` is invalid, or None."""
    if message.to != state.node_id:
        return f"it is for node {message.to}"
    if not 0 < message.sender < _TERM_AND_INDEX_MAX or (
        message.sender == state.node_id and not _may_come_from_self(state, message)
    ):
        return f"its sender is {message.sender}"
    if not 0 <= message.term < _TERM_AND_INDEX_MAX:
        return f"its term is {message.term}"
    return _VALIDATORS[type(message)](state, message)


def _may_come_from_self(state: State, message: RaftMessage) -> bool:
    # With asynchronous writes, the driver passes some messages in `Persist.replies` back to this node (`etcd_modes.py`).
    return state.config.etcd.async_storage_writes and isinstance(message, AppendReply | VoteReply)


def _is_valid_position(index: LogIndex, term: Term) -> bool:
    """Whether a log can end like this.  Elections that nobody wins leave no entries, so the term may be ahead of the index."""
    return 0 <= index < _TERM_AND_INDEX_MAX and 0 <= term < _TERM_AND_INDEX_MAX and (index > 0 or term == 0)


def _validate_single_leader(state: State, message: Append | Heartbeat | InstallSnapshot | TimeoutNow) -> str | None:
    # There is at most one leader per term (Raft, 5.2: election safety).
    if message.term == state.term and state.leader_id not in (0, message.sender):
        return f"the node with id {state.leader_id} leads term {message.term} already"
    return None


def _validate_append(state: State, message: Append) -> str | None:
    if second := _validate_single_leader(state, message):
        return second
    index, term = message.prev_index, message.prev_term
    if not (_is_valid_position(index, term) and 0 <= message.commit < _TERM_AND_INDEX_MAX):
        return "its log position is impossible"
    for entry in message.entries:
        index += 1  # type: ignore[assignment]
        if entry.index != index:
            return f"its entries have a gap at {index}"
        if entry.term < term:
            return f"the terms of its entries fall at {index}"
        term = entry.term
    return "it has entries of a later term" if term > message.term else None


def _validate_heartbeat(state: State, message: Heartbeat) -> str | None:
    return _validate_single_leader(state, message) or (
        None if 0 <= message.commit < _TERM_AND_INDEX_MAX else "its commit index is impossible"
    )


def _validate_vote_request(state: State, message: VoteRequest) -> str | None:
    return None if _is_valid_position(message.last_index, message.last_term) else "its log position is impossible"


def _validate_append_reply(state: State, message: AppendReply) -> str | None:
    if message.term == state.term and state.role is RaftRole.LEADER and not 0 <= message.index <= state.log.last_index:
        return f"it acknowledges {message.index}, the log ends at {state.log.last_index}"
    return (
        None
        if 0 <= message.hint_index < _TERM_AND_INDEX_MAX and 0 <= message.hint_term < _TERM_AND_INDEX_MAX
        else "its hint is impossible"
    )


def _validate_heartbeat_reply(state: State, message: HeartbeatReply) -> str | None:
    if message.term != state.term or state.role is not RaftRole.LEADER:
        # A leader forgets its rounds when it steps down or restarts, even if it stays in the term.
        return None
    if not 0 <= message.context <= state.reads.last_number:
        return f"it answers read round {message.context}, which has not begun"
    return None


def _validate_vote_reply(state: State, message: VoteReply) -> str | None:
    return None if _is_valid_position(message.commit, message.commit_term) else "its commit index is impossible"


def _validate_snapshot(state: State, message: InstallSnapshot) -> str | None:
    if second := _validate_single_leader(state, message):
        return second
    metadata = message.metadata
    configuration = metadata.configuration
    if not _is_valid_position(metadata.index, metadata.term) or metadata.term > message.term:
        return "its log position is impossible"
    if not configuration.voters:
        return "its configuration has no voters"
    if metadata.index <= state.log.commit:
        # A late snapshot may be from before this node joined.  It is not installed.
        return None
    return _validate_own_membership(state, configuration)


def _validate_own_membership(state: State, configuration: Configuration) -> str | None:
    """Return a reason to drop a snapshot whose configuration lacks this member: a leader sends nothing to removed nodes.

    A node that is still joining is not in older configurations either, and needs these snapshots.
    """
    is_in = state.node_id in (*configuration.voters, *configuration.outgoing, *configuration.learners)
    return None if is_in or state.node_id not in state.progress else "its configuration is without this node"


#: The validation function for each message type.  Addresses and term are checked separately.
_VALIDATORS: dict[type, Callable[[State, Any], str | None]] = {
    Append: _validate_append,
    AppendReply: _validate_append_reply,
    Heartbeat: _validate_heartbeat,
    HeartbeatReply: _validate_heartbeat_reply,
    InstallSnapshot: _validate_snapshot,
    TimeoutNow: _validate_single_leader,
    VoteReply: _validate_vote_reply,
    VoteRequest: _validate_vote_request,
}
