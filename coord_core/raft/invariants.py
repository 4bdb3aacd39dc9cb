"""Checks invariants while the node runs, in production too.

A violation means a bug in this package, a driver that does not do its duties, or a disk that has returned wrong data.  To go on
could damage the cluster, so the violation is raised and the node stops.

Checks of a single assignment are next to it (in `log.py` and `progress.py`).  This file checks relations between several fields,
and rules about the past: values that only rise, and one vote a term.  Messages of other nodes are not checked here: `dispatch.py`
drops invalid ones.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from coord_core.raft.constants import NO_INDEX, NO_NODE, NO_TERM
from coord_core.types import LogIndex, NodeId, Term

if TYPE_CHECKING:
    from coord_core.raft.state import State


class InvariantViolation(AssertionError):
    """This node's consensus state contradicts itself.  The driver stops the node; it must not persist or send anything more."""


@dataclass(slots=True)
class InvariantChecker:
    """Remembers the last state seen and compares the next with it."""

    #: The term only rises (Raft, 5.1).
    term: Term = NO_TERM
    #: The vote changes at most once per term, from 0 (Raft, 5.2).
    voted_for: NodeId = NO_NODE
    #: The commit index only rises: committed entries stay committed (Raft, 5.4).
    commit: LogIndex = NO_INDEX
    #: The applied index only rises (Raft, figure 2).
    applied: LogIndex = NO_INDEX

    def check(self, state: State) -> None:
        """Compare `state` with the past and with itself.  Raises `InvariantViolation`."""
        term, vote, log = state.term, state.voted_for, state.log
        commit, applied = log.commit, log.applied
        if term != self.term or vote != self.voted_for:
            if term < self.term:
                raise InvariantViolation(f"the term fell from {self.term} to {term}")
            if term == self.term and self.voted_for != NO_NODE:
                raise InvariantViolation(f"the vote of term {term} changed from {self.voted_for} to {vote}")
            self.term, self.voted_for = term, vote
        if commit < self.commit:
            raise InvariantViolation(f"the commit index fell from {self.commit} to {commit}")
        if applied < self.applied:
            raise InvariantViolation(f"the applied index fell from {self.applied} to {applied}")
        self.commit, self.applied = commit, applied
        if not log.is_in_order():
            raise InvariantViolation(f"out of order: {log!r}")
        if state.is_leader:
            _check_leader(state)


def _check_leader(state: State) -> None:
    last = state.log.last_index
    if state.leader_id != state.node_id:
        raise InvariantViolation(f"leader of term {state.term} follows {state.leader_id}")
    for peer, progress in state.progress.items():
        if not progress.match < progress.next or progress.match > last:
            raise InvariantViolation(f"progress of {peer} is beyond the log (last {last}): {progress!r}")
    own = state.progress.get(state.node_id)
    if own is not None and own.match > state.log.durable and not state.config.etcd.async_storage_writes:
        raise InvariantViolation(f"the leader counts {own.match} of its own, durable is {state.log.durable}")
