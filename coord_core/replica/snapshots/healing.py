"""Replaces the wrong state of a node with the leader's, and keeps the node's log.

`state_hash_check` finds the difference.  The driver records it and starts the node again, with `Restored.wrong_state`.  Log and
votes are valid, so the node goes on voting, appending and acknowledging.  But it has no state until it has a snapshot of the
leader.  Until then it answers no client, applies no entry, and takes no snapshot.

- The node requests the snapshot in its health reports, which are repeated until it arrives.
- The snapshot must be later than all entries that the node had, because these may be wrong, too.  A leader whose last snapshot is
  older takes another.  If its log is shorter, it fills it with empty entries first.
- If a majority has forgotten committed entries of this node's log (`log_check`), the snapshot replaces the log, too.  Until then,
  the node accepts no entries and does not campaign.
- If the state of the node is soon wrong again, the node waits before its request, each time twice as long.  The cause is its
  computer or its release, and the leader should not spend its time on it.
- If the node is elected (it may have the longest log), it hands leadership to a voter that has a state.  A node that has just
  started does the same, until it has loaded its own state: with a million locks, that takes seconds.
"""

from collections.abc import Mapping

from coord_core.protocol.members import Member
from coord_core.raft.node import RaftNode
from coord_core.raft.refusals import RaftRefused
from coord_core.raft.state import RaftRole
from coord_core.replica.health.health_reports import ClusterHealth
from coord_core.replica.snapshots.snapshots import Snapshots
from coord_core.storage.api import WrongState
from coord_core.types import NodeId

#: How long a diverged node waits before it requests the leader's snapshot a second time within a day.  The time doubles with each
#: further request.
PAUSE_MS = 60_000
PAUSE_MS_MAX = 3_600_000


def pause_ms(times: int) -> int:
    """Return how long to wait before a state is replaced for the `times`-th time."""
    return 0 if times <= 1 else min(PAUSE_MS << min(times - 2, 20), PAUSE_MS_MAX)


class Healing:
    """Replaces the state of a node that has none.  It does nothing on other nodes."""

    def __init__(
        self, wrong_state: WrongState | None, raft: RaftNode, snapshots: Snapshots, health: ClusterHealth, tick_ms: int
    ) -> None:
        self._times = 0 if wrong_state is None else wrong_state.times
        self._raft = raft
        self._snapshots = snapshots
        self._health = health
        self._tick_ms = tick_ms
        self._pause_ticks = pause_ms(self._times) // tick_ms
        self._update_state_request()

    @property
    def is_under_way(self) -> bool:
        return self._snapshots.lacks_state

    def tick(self) -> None:
        if self.is_under_way:
            self._pause_ticks = max(0, self._pause_ticks - 1)
        if self._snapshots.is_loading:
            self._transfer_leadership()
        self._update_state_request()

    def describe(self, members: Mapping[NodeId, Member]) -> str:
        """Return a text for operators about how the node is replacing its state; empty if it has one."""
        if not self.is_under_way:
            return ""
        leader = members.get(self._raft.leader_id)
        if self._pause_ticks:
            wait_s = self._pause_ticks * self._tick_ms // 1000
            return f"asks for the leader's state in {wait_s} s, because its own was wrong {self._times} times within a day"
        if self._snapshots.has_received_state:
            return "has the leader's state, and waits until the log has caught up with it"
        if leader is None or self._raft.role is RaftRole.LEADER:
            return "waits for a leader with a valid state"
        return f"copies the state of {leader.name}"

    def _update_state_request(self) -> None:
        wants = self.is_under_way and not self._pause_ticks and not self._snapshots.has_received_state
        reported = int(self._snapshots.state_from) if wants else 0, self._snapshots.is_loading
        if reported != (self._health.wants_state, self._health.lacks_state):
            self._health.wants_state, self._health.lacks_state = reported
            self._health.changed()

    def _transfer_leadership(self) -> None:
        """Transfer leadership to a voter that can lead: the one with the longest log."""
        if self._raft.role is not RaftRole.LEADER or self._raft.transferee:
            return
        able = {node for node, peer_health in self._health.others.items() if peer_health.can_lead}
        fit = [(peer.match, peer.node_id) for peer in self._raft.progress() if peer.node_id in able and not peer.is_learner]
        if fit:
            try:
                self._raft.transfer(max(fit)[1])
            except RaftRefused:
                # Raft has refused the leadership transfer.  The next tick tries again.
                return
