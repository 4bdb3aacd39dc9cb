"""The output of a node: the work for its driver, and the progress of its peers."""

from dataclasses import dataclass

import msgspec

from coord_core.raft.messages import Entry, RaftMessage
from coord_core.raft.outbox import Persist
from coord_core.raft.progress import ProgressState, ReplicationProgress
from coord_core.raft.reads import ReadState
from coord_core.types import LogIndex, NodeId


class Ready(msgspec.Struct):
    """The work for the driver, which owns the lists."""

    #: The driver makes this durable, then calls `persisted(persist.ack)`.  No other Persist is returned before that.
    persist: Persist | None
    #: Messages to send at once, in this order to each peer.  Messages that must wait for the disk come in a later Ready.
    messages: list[RaftMessage]
    #: Entries to apply in order before calling `applied`.  A quorum has them, but this node's disk may not.
    committed: list[Entry]
    #: Reads that may be answered once their index is applied.
    read_states: list[ReadState]
    #: Whether role, leader or term differ from the last Ready.
    changed: bool
    #: Whether `ready` would return None now, so that the driver need not call it again before the next input.
    is_last: bool = False


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """The progress of one node, as its leader knows it."""

    node_id: NodeId
    match: LogIndex
    next: LogIndex
    state: ProgressState
    is_learner: bool
    is_paused: bool
    recent_active: bool
    #: Whether the node has answered within the last one or two election timeouts, and is not known to be unreachable.
    is_active: bool
    pending_snapshot: LogIndex
    inflight: int
    inflight_is_full: bool

    @classmethod
    def of(cls, node_id: NodeId, progress: ReplicationProgress) -> PeerProgress:
        return cls(
            node_id=node_id,
            match=progress.match,
            next=progress.next,
            state=progress.state,
            is_learner=progress.is_learner,
            is_paused=progress.is_paused,
            recent_active=progress.recent_active,
            is_active=progress.is_active,
            pending_snapshot=progress.pending_snapshot,
            inflight=len(progress.inflight),
            inflight_is_full=progress.inflight.is_full,
        )
