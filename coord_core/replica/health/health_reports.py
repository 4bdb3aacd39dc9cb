"""Health reports that nodes send to each other about their disks and their state.

Each follower reports to its leader when it learns of the leader, when something changes, and every second.  Without a leader, it
reports to all members.  The leader sends the majority's hashes to the followers (`state_hash_check`).  A report may be lost,
because it is repeated and consensus does not rely on it.  `disk_admission` decides how the leader handles full disks.
"""

from dataclasses import dataclass, replace
from typing import Final

import msgspec

from coord_core.protocol.messages import LostEntries
from coord_core.raft.constants import NO_NODE
from coord_core.raft.node import RaftNode
from coord_core.raft.state import RaftRole
from coord_core.replica.config import ReplicaConfig
from coord_core.replica.facts import DiskSpaceChanged, Fact, LeaderMissing
from coord_core.replica.health.hung_disk import HANGS_AFTER_MS_MAX, HungDiskDetector
from coord_core.replica.work import Work
from coord_core.storage.disk_space import UNMEASURED, DiskSpace, SpaceLevel
from coord_core.types import LogIndex, NodeId, Term

#: A report is repeated after this many ticks.  After three missing reports, the last one is stale.
REPEAT_TICKS = 20
STALE_TICKS = 3 * REPEAT_TICKS

#: A node warns when it has known no leader for this time, which is much longer than a normal election.
LEADER_MISSING_MS = 10_000

#: The timeout of a leadership transfer allows for this many disk writes.  The new leader must finish its current write, store the
#: remaining entries, and store its vote.  Each of these may wait for another kind of write, and take longer than usual.
TRANSFER_WRITES = 8

#: (index, hash of the state at that index).
StateHash = tuple[LogIndex, int]

#: An alias that avoids a slow enum lookup, as in `raft.state`: `accepts_entries` is read for every message.
_FULL: Final = SpaceLevel.FULL


class Vitals(msgspec.Struct, frozen=True, array_like=True, gc=False, kw_only=True, tag=30):
    """A node's report.  Tags from 30 on belong to this file: consensus and snapshot transfers use lower ones in the same union.

    The record keeps its name and the names of its fields, because `protocol.upgrades.introduced` has them for released versions.
    """

    sender: NodeId
    to: NodeId
    #: The current term of the sender.
    term: Term
    #: The sender's free disk space, as a `storage.disk_space.SpaceLevel`.  A hung disk is reported as FULL, so that the leader
    #: sends it no entries and does not transfer leadership to it.
    level: int
    free_bytes: int
    #: Version of the sender's state machine.  State hashes of different versions cannot be compared.
    version: int
    #: The sender's latest state hashes.
    marks: tuple[StateHash, ...] = ()
    #: From a leader: the latest state hashes on which a majority of voters agrees.
    agreed: tuple[StateHash, ...] = ()
    #: Bytes that must be free for the level AMPLE; -1: not known.
    needed_bytes: int = -1
    #: The sender's disk does not answer.
    disk_hangs: bool = False
    #: If positive, the sender requests a snapshot at this index or later, to replace its diverged state (`healing`).  0 means no
    #: request.
    wants_state: int = 0
    #: The sender's state machine is not loaded: it is reading its snapshot, or waiting for the leader's.
    lacks_state: bool = False
    #: From a follower: the first of its committed entries that the leader's log lacks.  0: none.  -1: not compared yet.
    lacking: int = -1
    #: From a leader: where terms start in its log, and up to which index members have acknowledged it (`log_check`).
    terms: tuple[tuple[LogIndex, Term, int], ...] = ()
    acknowledged: tuple[tuple[NodeId, LogIndex], ...] = ()
    #: From a leader: the members that must replace their logs, because a majority agrees with the leader's.
    overruled: tuple[NodeId, ...] = ()
    #: Committed entries that a majority of the nodes has lost.  The sender has saved a copy of these entries, and reports the loss
    #: until that copy is deleted (`loss_reports`).
    lost: LostEntries | None = None
    #: The usual time for a write to the sender's disk, rounded to ticks, and whether that disk is slow (`hung_disk`).
    write_ms: int = 0
    disk_is_slow: bool = False
    #: From a follower: the index of its last committed entry.
    committed: int = 0
    #: A leader lists here the followers that have committed entries beyond the end of its own log.  Each item has the follower, its
    #: commit index, and the first index that the leader lacked.
    ahead: tuple[tuple[NodeId, int, LogIndex], ...] = ()
    #: From a leader: the index of the last change of the stored access tokens.  None: it is not ready.
    access_revision: int | None = 0
    has_access_file: bool = False


@dataclass(slots=True)
class PeerHealth:
    """The health of another node, as the leader knows it."""

    space: DiskSpace
    #: Whether the node's disk hangs.  If so, `space` is FULL.
    hangs: bool = False
    lacks_state: bool = False
    write_ms: int = 0
    is_slow: bool = False
    has_access_file: bool = False
    age_ticks: int = 0

    @property
    def is_stale(self) -> bool:
        return self.age_ticks > STALE_TICKS

    @property
    def can_lead(self) -> bool:
        """Whether the node has reported lately, can store its vote, and can answer clients."""
        return not (self.is_stale or self.hangs or self.lacks_state)


class ClusterHealth:
    """The health of this node, and on a leader that of the other nodes."""

    def __init__(self, raft: RaftNode, config: ReplicaConfig, work: Work) -> None:
        self._raft = raft
        self._work = work
        self._tick_ms = config.tick_ms
        #: The free space on this node's disk, and the detector that checks whether the disk hangs.
        self.space: DiskSpace = UNMEASURED
        self.disk = HungDiskDetector(config)
        #: Whether commands wait while the disk hangs.  This is the case with a shared storage, because no other node could work
        #: without that storage either.
        self.waits_for_disk = config.raft.reads_rest_on_disk
        #: On a leader: the nodes that have reported in this leadership.
        self.others: dict[NodeId, PeerHealth] = {}
        #: The values that this node sends in its health reports (`Vitals`).
        self.wants_state = 0
        self.lacks_state = False
        self.lacking = 0
        self.terms: tuple[tuple[LogIndex, Term, int], ...] = ()
        self.acknowledged: tuple[tuple[NodeId, LogIndex], ...] = ()
        self.overruled: tuple[NodeId, ...] = ()
        self.committed = 0
        self.ahead: tuple[tuple[NodeId, int, LogIndex], ...] = ()
        self.lost: LostEntries | None = None
        #: On a follower: whether its present leader has sent a report.
        self.has_leader_report = False
        self.has_access_file = config.has_access_file
        #: The leader's `Vitals.access_revision`, also on the leader itself; None: no ready leader has reported yet.
        self.access_revision: int | None = None
        #: Ticks since the last change of leader or term.
        self.ticks = 0
        self._leaderless_ms = 0
        #: On a follower: ticks since the last message of its leader.
        self.leader_silent_ticks = 0
        self._is_due = False
        self._facts: list[Fact] = []

    @property
    def is_full(self) -> bool:
        return self.space.level is SpaceLevel.FULL

    @property
    def usable_space(self) -> DiskSpace:
        """The free space on this node's disk; none if the disk hangs."""
        is_lost = self.disk.hangs and not self.waits_for_disk
        return replace(self.space, level=SpaceLevel.FULL) if is_lost else self.space

    @property
    def accepts_entries(self) -> bool:
        """Whether this node accepts entries from a leader."""
        return not self.disk.hangs and self.space.level is not _FULL

    def hangs(self, node: NodeId) -> bool:
        """Whether a node's disk does not answer.  A follower knows this only of its own."""
        if node == self._raft.node_id:
            return self.disk.hangs
        peer_health = self.others.get(node)
        return peer_health is not None and peer_health.hangs and not peer_health.is_stale

    def is_low(self, node: NodeId) -> bool:
        """Whether a node's disk has little space.  A follower knows this only of its own."""
        if node == self._raft.node_id:
            return self.space.level is not SpaceLevel.AMPLE
        peer_health = self.others.get(node)
        return (
            peer_health is not None
            and not (peer_health.is_stale or peer_health.hangs)
            and peer_health.space.level is not SpaceLevel.AMPLE
        )

    def slow_disks(self) -> dict[NodeId, int]:
        """Return the nodes with slow disks, and their write times in milliseconds.  A follower knows only its own."""
        others = {
            node: peer_health.write_ms
            for node, peer_health in self.others.items()
            if peer_health.is_slow and not peer_health.is_stale
        }
        return others | ({self._raft.node_id: self.disk.write_ms} if self.disk.is_slow else {})

    def transfer_ticks(self, node: NodeId) -> int:
        """Return the time that a node's disk needs for a transfer of leadership to it."""
        peer_health = self.others.get(node)
        return 0 if peer_health is None else min(TRANSFER_WRITES * peer_health.write_ms, HANGS_AFTER_MS_MAX) // self._tick_ms

    def why_not_lead(self, node: NodeId) -> str:
        """Return why another node cannot lead, as far as this leader knows; empty if it can."""
        if self.hangs(node):
            return "its disk does not answer, so it cannot store its vote"
        peer_health = self.others.get(node)
        if peer_health is not None and self.has_access_file and not peer_health.has_access_file:
            return "it has no access file, unlike the leader.  Set access_file there, or remove it on all nodes"
        return "it has no state yet, so it cannot answer clients" if peer_health is not None and peer_health.lacks_state else ""

    # --- events ------------------------------------------------------------------------------------------------------------------

    def measured(self, space: DiskSpace) -> None:
        """The driver has measured the free space."""
        if space.level is not self.space.level:
            self.add_facts(DiskSpaceChanged(space.level.name.lower(), space.free_bytes))
        self.space = space
        self.changed()

    def changed(self) -> None:
        """Something has changed: report it with the next turn."""
        self._is_due = True
        self._work.add(ClusterHealth)

    def access_changed(self, revision: int) -> None:
        """On a ready leader: report this revision of the access tokens."""
        self.access_revision = revision
        self.changed()

    def add_facts(self, *facts: Fact) -> None:
        """Log these facts with the next turn."""
        if facts:
            self._facts += facts
            self._work.add(ClusterHealth)

    def role_changed(self) -> None:
        """The leader or the term has changed: send a new report."""
        self.others.clear()
        self.has_leader_report = False
        self.access_revision = None
        self.ticks = self.leader_silent_ticks = 0
        self.changed()

    def tick(self) -> None:
        self.ticks += 1
        for peer_health in self.others.values():
            peer_health.age_ticks += 1
        if self.ticks % REPEAT_TICKS == 0:
            self.changed()
        if (speed := self.disk.tick_speed()) is not None:
            self.add_facts(speed)
            self.changed()
        if (news := self.disk.tick(self._raft.unstored_bytes)) is not None:
            self.add_facts(news)
            self._raft.disk_hangs(self.disk.hangs)
            self.changed()
        self._forget_silent_leader()
        self._check_leader()

    def _forget_silent_leader(self) -> None:
        """A voter forgets a silent leader when it campaigns.  A learner never campaigns, and would follow that leader for ever."""
        self.leader_silent_ticks += 1
        if self.leader_silent_ticks > STALE_TICKS and self._raft.node_id not in self._raft.configuration.voters:
            self._raft.forget_leader()

    def _check_leader(self) -> None:
        if self._raft.leader_id != NO_NODE:
            self._leaderless_ms = 0
            return
        before_ms = self._leaderless_ms
        self._leaderless_ms += self._tick_ms
        if before_ms < LEADER_MISSING_MS <= self._leaderless_ms:
            self.add_facts(LeaderMissing(self._leaderless_ms))

    def receive_report(self, message: Vitals) -> bool:
        """Accept a report.  Return whether it is valid: from this term, and from the leader or, on a leader, from a member."""
        if message.term != self._raft.term:
            return False
        if self._raft.role is not RaftRole.LEADER:
            if is_leader := message.sender == self._raft.leader_id:
                self.has_leader_report = True
                self.access_revision = message.access_revision
            return is_leader
        if message.sender not in {peer.node_id for peer in self._raft.progress()}:
            return False
        if message.sender not in self.others:
            # Send a health report soon: a follower needs one from its leader before it accepts a snapshot.
            self.changed()
        level = SpaceLevel(min(max(message.level, SpaceLevel.AMPLE), SpaceLevel.FULL))
        space = DiskSpace(level, message.free_bytes, message.needed_bytes)
        self.others[message.sender] = PeerHealth(
            space, message.disk_hangs, message.lacks_state, message.write_ms, message.disk_is_slow, message.has_access_file
        )
        return True

    # --- output of a turn ---------------------------------------------------------------------------------------------------------

    def receivers(self) -> list[NodeId]:
        """Return the nodes that must get a report now."""
        if not self._is_due:
            return []
        self._is_due = False
        own, leader = self._raft.node_id, self._raft.leader_id
        if self._raft.role is RaftRole.LEADER:
            return [peer.node_id for peer in self._raft.progress() if peer.node_id != own]
        if leader == NO_NODE:
            # While there is no leader, send this node's report to all other nodes.  The report tells each node which entries it had
            # acknowledged to this one, so that it can find out before it votes whether it has lost them (`log_check`).
            configuration = self._raft.configuration
            return sorted({*configuration.voters, *configuration.outgoing, *configuration.learners} - {own})
        return [] if leader == own else [leader]

    def report(self, to: NodeId, version: int, state_hashes: tuple[StateHash, ...], agreed: tuple[StateHash, ...]) -> Vitals:
        raft, space = self._raft, self.usable_space
        return Vitals(
            sender=raft.node_id,
            to=to,
            term=raft.term,
            level=space.level,
            free_bytes=space.free_bytes,
            version=version,
            marks=state_hashes,
            agreed=agreed,
            needed_bytes=space.needed_bytes,
            disk_hangs=self.disk.hangs,
            wants_state=self.wants_state,
            lacks_state=self.lacks_state,
            lacking=self.lacking,
            terms=self.terms,
            acknowledged=self.acknowledged,
            overruled=self.overruled,
            lost=self.lost,
            write_ms=self.disk.write_ms,
            disk_is_slow=self.disk.is_slow,
            committed=self.committed,
            ahead=self.ahead,
            access_revision=self.access_revision,
            has_access_file=self.has_access_file,
        )

    def take_facts(self) -> list[Fact]:
        facts, self._facts = self._facts, []
        return facts
