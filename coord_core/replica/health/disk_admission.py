"""Decides from the state of the disks whether a leader accepts new commands, and whether another node should lead.

A command must be durable on a majority.  So the leader accepts new commands only while this node and a majority of voters have
enough free space.  Control commands, which free something, are accepted until this node's disk is *full*.  While a majority of the
disks is only *low*, an operator can also delete data (`cleanup_commands`).

A disk that hangs (`hung_disk`) stores nothing, like a full one, but the others commit without it.  So a leader with such a disk
goes on if no other node can lead, and keeps in memory the entries that its disk lacks.  It refuses new commands when they reach
half of the limit.

- A leader without enough space hands over to a voter that has more, if there is one.  Then no command is refused.
- So does a leader without an access file, to a voter that has one: this leader refuses the programs in that file.
- A leader whose disk hangs cannot store its vote either.  It hands over only if the others can elect a leader without it.
- A voter that has not reported for a while counts as one without space.  That alone is no reason to refuse commands: otherwise a
  cluster with one stopped node would report that its disks are full.
- A refusal names the nodes, how much space they have and need, and what to do about each cause.

`evaluate` decides, after every change and with every tick.  A turn only reads the decision.
"""

from collections.abc import Mapping, Sequence

from coord_core.machine.topics.topics import Topics
from coord_core.protocol.members import Member
from coord_core.protocol.results import Failed
from coord_core.protocol.topics import TopicAppend, TopicPublish
from coord_core.protocol.unions import Call, Command
from coord_core.raft.node import RaftNode
from coord_core.raft.quorum import active
from coord_core.raft.refusals import RaftRefused
from coord_core.raft.state import RaftRole
from coord_core.replica.facts import CommandsAccepted, CommandsRefused
from coord_core.replica.health.cleanup_commands import CleanupCommands
from coord_core.replica.health.health_reports import STALE_TICKS, ClusterHealth
from coord_core.replica.request_queues import Proposal
from coord_core.storage.disk_space import DiskSpace, SpaceLevel
from coord_core.types import NodeId

#: The pause between two attempts to hand over leadership is at least HAND_OVER_TICKS, and at least HAND_OVER_TIMEOUTS times as long
#: as an attempt may take (an election timeout, and more for a slow disk).  The pause is needed because all commands wait during an
#: attempt.  It doubles after each attempt, up to HAND_OVER_PAUSES_MAX times the first pause.
HAND_OVER_TICKS = 40
HAND_OVER_TIMEOUTS = 4
HAND_OVER_PAUSES_MAX = 16

#: New commands wait while the entries in flight exceed the room of the write-ahead log divided by this.  A message is stored
#: twice, and several writes are under way before a measurement shows the first.
IN_FLIGHT_SHARE = 32

_CLEANUP_ADVICE = "Or delete a topic, values or waiting work, or lower a retention (`coord topic ls` shows the sizes)"
_ALLOWANCE_ADVICE = "New sessions and deletions have used up their share of the space; restart the leader to allow more"


class DiskAdmission:
    """Admission control of one node.  Its decisions apply only while the node leads."""

    def __init__(self, raft: RaftNode, health: ClusterHealth) -> None:
        self._raft = raft
        self._health = health
        #: Whether disk space is too low.  `refuses_commands` and `refuses_control` show which commands are refused.
        self.is_short = False
        self.cleanup = CleanupCommands()
        #: The free bytes of the lowest disk that must store deletions.  None: no disk is low, or too few can store anything.
        self._cleanup_bytes: int | None = None
        #: Nodes with a full disk.  They drop entries, so none are sent to them.
        self.full: frozenset[NodeId] = frozenset()
        #: The tick of the next attempt to transfer leadership, and the length of the last pause between attempts.
        self._hand_over_at = self._pause_ticks = 0
        #: Whether `CommandsRefused` was reported, and `CommandsAccepted` not yet.
        self._is_reported = False

    @property
    def refuses_commands(self) -> bool:
        """Whether new commands are refused.  During a transfer of leadership they only wait."""
        return self.is_short and not self._raft.transferee

    @property
    def refuses_control(self) -> bool:
        """Whether control commands are refused too."""
        return self._health.is_full and self.refuses_commands

    @property
    def delays_commands(self) -> bool:
        """Whether new commands wait for earlier ones, so that a burst cannot fill a small disk before it is measured again."""
        room_bytes = self._health.space.wal_room_bytes
        if room_bytes < 0 or self._health.disk.hangs:
            return False
        return max(self._raft.unstored_bytes, self._raft.uncommitted_bytes) > room_bytes // IN_FLIGHT_SHARE

    def is_cleanup(self, proposal: Proposal, topics: Topics) -> bool:
        """Whether to accept a command although new ones are refused."""
        return self._cleanup_bytes is not None and self.cleanup.accepts(proposal, topics, self._cleanup_bytes)

    def role_changed(self, members: Mapping[NodeId, Member]) -> None:
        self._hand_over_at = self._pause_ticks = 0
        self._is_reported = False
        self.evaluate(members)

    def evaluate(self, members: Mapping[NodeId, Member]) -> None:
        """Decide from the current state of the disks whether to refuse commands, and whether to hand over leadership."""
        if self._raft.role is not RaftRole.LEADER:
            self.is_short, self.full = False, frozenset()
            self.cleanup.renew_allowance()
            return
        self.full = frozenset(
            node for node, peer_health in self._health.others.items() if peer_health.space.level is SpaceLevel.FULL
        )
        self._transfer_leadership()
        disk = self._health.disk
        has_backlog = disk.hangs and disk.has_backlog and not self._health.waits_for_disk
        is_short = self._health.space.level is not SpaceLevel.AMPLE or has_backlog
        self.is_short = is_short or not self._majority_has_space()
        self._cleanup_bytes = self._space_for_cleanup() if self.is_short else None
        if not self.is_short:
            self.cleanup.renew_allowance()
        elif self._cleanup_bytes is not None:
            self.cleanup.measured(self._cleanup_bytes)
        if self.refuses_commands and not self._is_reported:
            self._health.add_facts(CommandsRefused(self.reason(members)))
            self._is_reported = True
        elif self._is_reported and not self.is_short:
            self._health.add_facts(CommandsAccepted())
            self._is_reported = False

    def refusal(self, members: Mapping[NodeId, Member]) -> Failed:
        """Return the error for a client."""
        return Failed("DiskFull", self.reason(members), {"free_bytes": self._health.space.free_bytes})

    def full_topic(self, command: Command, topics: Topics) -> str:
        """Return why a message cannot be published; empty if it can, or if the command publishes none."""
        bytes_max = self._health.space.topic_bytes_max
        if not bytes_max or type(command) is not Call or not isinstance(command.operation, TopicPublish | TopicAppend):
            return ""
        path = command.operation.path
        size = topics.bytes_of(path)
        if size < bytes_max:
            return ""
        return (
            f"topic {path} has {_format_mib(size)}, and the storage of this cluster has room for {_format_mib(bytes_max)} "
            "of a topic. Let the topic keep less: `topic.configure(max_bytes=...)`"
        )

    def reason(self, members: Mapping[NodeId, Member]) -> str:
        """Return why new commands are refused, for each node, and what to do."""
        reasons, short, silent, hung = [], [], [], []
        for voter in self._voters():
            member, space = members.get(voter), self._disk_space_of(voter)
            name = str(voter) if member is None else member.name
            if space is None:
                reasons.append(f"node {name} does not answer")
                silent.append(name)
            elif self._health.hangs(voter):
                reasons.append(f"the disk of node {name} does not answer")
                hung.append(name)
            elif space.level is not SpaceLevel.AMPLE:
                needed = f" and needs {_format_mib(space.needed_bytes)}" if space.needed_bytes >= 0 else ""
                reasons.append(f"node {name} has {_format_mib(space.free_bytes)} free{needed}")
                short.append(name)
        works = "Reads and leases" if self.refuses_control else "Releases, reads and leases"
        lacking = "too few disks take new commands" if hung else "no room on disk for new commands"
        advice = (short and not hung and self._health.space.advice) or _advice_for_causes(short, silent, hung)
        if self._cleanup_bytes is not None and not self._health.space.advice:
            advice += f". {_CLEANUP_ADVICE if self.cleanup.has_allowance(self._cleanup_bytes) else _ALLOWANCE_ADVICE}"
        return f"{lacking}: {', '.join(reasons)}. {advice}. {works} still work"

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _disk_space_of(self, node: NodeId) -> DiskSpace | None:
        """Return a node's free space; None if it has not reported for a while."""
        if node == self._raft.node_id:
            return self._health.usable_space
        peer_health = self._health.others.get(node)
        if peer_health is None:
            # At the start of a leadership, assume enough space: the first reports arrive soon.
            return DiskSpace(SpaceLevel.AMPLE, -1) if self._health.ticks <= STALE_TICKS else None
        return None if peer_health.is_stale else peer_health.space

    def _voters(self) -> list[NodeId]:
        configuration = self._raft.configuration
        return sorted({*configuration.voters, *configuration.outgoing})

    def _majority_has_space(self) -> bool:
        spaces = {voter: self._disk_space_of(voter) for voter in self._voters()}
        if not any(space is not None and space.level is not SpaceLevel.AMPLE for space in spaces.values()):
            return True
        with_space = [voter for voter, space in spaces.items() if space is not None and space.level is SpaceLevel.AMPLE]
        configuration = self._raft.configuration
        return active(configuration.voters, configuration.outgoing, with_space)

    def _space_for_cleanup(self) -> int | None:
        if self._health.usable_space.level is SpaceLevel.FULL:
            return None
        spaces = {voter: self._disk_space_of(voter) for voter in self._voters()}
        storing = {voter: space for voter, space in spaces.items() if space is not None and space.level is not SpaceLevel.FULL}
        configuration = self._raft.configuration
        if not active(configuration.voters, configuration.outgoing, list(storing)):
            return None
        return min((space.free_bytes for space in storing.values() if space.level is SpaceLevel.LOW), default=None)

    def _electable_voters(self) -> Sequence[NodeId]:
        """Return the voters that could take over from this node."""
        configuration = self._raft.configuration
        if not self._health.disk.hangs:
            return configuration.voters
        others = [peer for peer in self._raft.progress() if peer.node_id != self._raft.node_id and peer.is_active]
        answering = [peer.node_id for peer in others if not self._health.hangs(peer.node_id)]
        if not active(configuration.voters, configuration.outgoing, answering):
            return ()
        # The successor must have all committed entries, because this node's disk cannot provide them.
        commit = self._raft.commit_index
        return [peer.node_id for peer in others if not peer.is_learner and peer.match >= commit]

    def _transfer_leadership(self) -> None:
        """Hand over to the fittest voter that can be elected, if it is fitter than this node."""
        health = self._health
        if self._raft.transferee or health.ticks < self._hand_over_at:
            return
        best = min(
            (
                (_unfitness(peer_health.space, has_access_file=peer_health.has_access_file), -peer_health.space.free_bytes, voter)
                for voter in self._electable_voters()
                if (peer_health := health.others.get(voter)) is not None and peer_health.can_lead
            ),
            default=None,
        )
        if best is None or best[0] >= _unfitness(health.usable_space, has_access_file=health.has_access_file):
            return
        extra_ticks = health.transfer_ticks(best[2])
        least = max(HAND_OVER_TICKS, HAND_OVER_TIMEOUTS * (self._raft.election_timeout_ticks + extra_ticks))
        self._pause_ticks = min(max(2 * self._pause_ticks, least), HAND_OVER_PAUSES_MAX * least)
        self._hand_over_at = health.ticks + self._pause_ticks
        try:
            self._raft.transfer(best[2], extra_ticks)
        except RaftRefused:
            # The next attempt to transfer leadership starts after the pause.
            return


def _unfitness(space: DiskSpace, *, has_access_file: bool) -> tuple[SpaceLevel, bool]:
    """Return what speaks against a node as the leader, the worst first: with little space, it refuses all new commands."""
    return space.level, not has_access_file


def _advice_for_causes(short: list[str], silent: list[str], hung: list[str]) -> str:
    """Return what to do about each cause."""
    if hung:
        steps = [(f"Check the volume of {' and '.join(hung)}; when it answers again, the node recovers by itself", True)]
        steps += [
            (f"free space on the disk of {' and '.join(short)}", bool(short)),
            (f"start {' or '.join(silent)} again", bool(silent)),
        ]
        return ", or ".join(step for step, applies in steps if applies)
    where = "there" if not silent else f"on the disk of {' and '.join(short)}"
    start = f", or start {' or '.join(silent)} again" if silent else ""
    return f"Free space {where}, on the volume of the data directory (a quota counts, too){start}"


def _format_mib(count: int) -> str:
    return f"{max(count, 0) / (1024 * 1024):.1f} MiB"
