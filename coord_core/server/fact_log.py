"""Logs the facts that the replica reports, counts them for the metrics, and passes some on to the audit log."""

import logging
from collections.abc import Callable
from typing import assert_never

from coord_core.protocol.locks import LockBroken
from coord_core.replica import (
    ChangeWaits,
    CommandsAccepted,
    CommandsRefused,
    DiskAnswers,
    DiskHangs,
    DiskSpaceChanged,
    DiskSpeedChanged,
    Fact,
    LeaderMissing,
    LeaderReady,
    LogFills,
    MachineLoaded,
    MemberChanged,
    MessagesDropped,
    PermissionRefused,
    PermissionUsed,
    ReplicaStatus,
    RoleChanged,
    SessionDismissed,
    SessionsEnded,
    SnapshotAbandoned,
    SnapshotInstalled,
    SnapshotSent,
    SnapshotTaken,
    Stalled,
    StateReplaced,
    StatesDiffer,
    VersionRaised,
)
from coord_core.server.auth.audit import Audited, audit_line
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.loop_stats import LoopStats
from coord_core.text import plural
from coord_core.types import NodeId

logger = logging.getLogger("coord.server")

#: A new cluster sets its state machine version within this many log entries.  A later version change comes from an upgrade.
FIRST_ENTRIES = 100
#: The log text for each level of free disk space.
_DISK_SPACE_TEXTS = {"ample": "has enough disk space again", "low": "is low on disk space", "full": "has a full disk"}

#: The level and the text of a log line.
type _LogLine = tuple[int, str]
_SnapshotEvent = SnapshotTaken | SnapshotAbandoned | SnapshotSent | SnapshotInstalled | StateReplaced | MachineLoaded
_DiskEvent = DiskSpaceChanged | DiskSpeedChanged | DiskHangs | DiskAnswers | CommandsRefused | CommandsAccepted
type _ClusterEvent = (
    RoleChanged
    | LeaderMissing
    | LeaderReady
    | SessionDismissed
    | SessionsEnded
    | Stalled
    | ChangeWaits
    | StatesDiffer
    | LogFills
    | VersionRaised
    | MessagesDropped
)


class FactLog:
    def __init__(self, name: str, stats: LoopStats, audit: Callable[[Audited], None], *, is_embedded: bool = False) -> None:
        self._member_name = name
        self._is_embedded = is_embedded
        self._stats = stats
        self._audit = audit
        self._pauses = LogLimiter()
        # The last leader that was known.
        self._leader = NodeId(0)

    def log_fact(self, fact: Fact, status: ReplicaStatus) -> None:
        """Log a fact as one sentence: the node first, its term and its last applied entry at the end."""
        self._update_counters(fact)
        if isinstance(fact, LockBroken | MemberChanged | PermissionRefused | PermissionUsed):
            if isinstance(fact, LockBroken):
                # Put the term and index first here, so that the line ends with the reason for the break, where log parsers expect
                # it.
                where = f"(term {status.term}, index {status.applied_index})"
                logger.warning("node %s %s: %s", self._member_name, where, audit_line(fact))
            self._audit(fact)
            return
        # On an overloaded machine, a process is paused many times a minute.  So log a pause only if no pause of a similar length
        # was logged recently.
        if isinstance(fact, Stalled) and not self._pauses.should_log(fact.gap_ms.bit_length()):
            return
        # A node that is refused asks again and again.
        if isinstance(fact, ChangeWaits) and not self._pauses.should_log(fact):
            return
        if isinstance(fact, MessagesDropped) and not self._pauses.should_log((MessagesDropped, fact.sender)):
            return
        level, text = _log_line_for(fact, status)
        if self._is_embedded and isinstance(fact, Stalled | DiskSpeedChanged):
            # Stalls and a slow disk are normal for an embedded node, because it shares the interpreter and the disk with its
            # program.
            level = logging.INFO
        logger.log(level, "node %s %s (term %d, index %d)", self._member_name, text, status.term, status.applied_index)

    def _update_counters(self, fact: Fact) -> None:
        match fact:
            case RoleChanged(leader=leader) if leader not in (0, self._leader):
                self._leader = leader
                self._stats.leader_changes += 1
            case SessionsEnded(sessions=sessions, expired=expired):
                self._stats.sessions_ended["expired" if expired else "closed"] += len(sessions)
                if expired is not None:
                    self._stats.expired_sessions.add(expired)
            case SessionDismissed(session):
                self._stats.expired_sessions.add(session)
            case LeaderReady():
                self._stats.expired_sessions.is_current = True
            case LockBroken():
                self._stats.locks_broken += 1
            case MessagesDropped(count=count):
                self._stats.invalid_messages += count
            case StateReplaced(with_log=False):
                self._stats.states_replaced += 1


def _log_line_for(fact: _ClusterEvent | _SnapshotEvent | _DiskEvent, status: ReplicaStatus) -> _LogLine:
    if isinstance(fact, _SnapshotEvent):
        return _snapshot_line(fact, status)
    return _disk_line(fact, status) if isinstance(fact, _DiskEvent) else _cluster_line(fact, status)


def _cluster_line(fact: _ClusterEvent, status: ReplicaStatus) -> _LogLine:
    match fact:
        case RoleChanged(role, term, leader):
            return logging.INFO, f"is now {role} in term {term}; the leader is {_member_name(leader, status) or 'unknown'}"
        case LeaderMissing(missing_ms):
            needed = "its database" if status.shares_storage else "a majority of the nodes"
            return logging.WARNING, (
                f"has had no leader for {missing_ms // 1000} s: {needed} may be down, unreachable or too slow.  "
                "Run `coord status` to see what to do"
            )
        case LeaderReady(term, _, sessions):
            return (
                logging.INFO,
                f"leads in term {term} and takes commands; the cluster has {plural(sessions, 'session')}",
            )
        case SessionsEnded(index, ended, expired):
            level, how = (logging.INFO, "expired") if expired else (logging.DEBUG, "closed")
            return (
                level,
                f"ended {plural(len(ended), f'{how} session')} in entry {index}: {', '.join(map(str, ended[:20]))}",
            )
        case SessionDismissed(dismissed):
            return logging.DEBUG, f"has seen that an operator ended session {dismissed.session}"
        case Stalled(gap_ms):
            return logging.WARNING, f"was paused for {gap_ms} ms, so all leases last that much longer.  Is its machine overloaded?"
        case ChangeWaits(action, name):
            return logging.INFO, (
                f"waits for two election timeouts before it decides whether to {action} node {name}: it is a new leader or was "
                "paused, and must first see which nodes answer"
            )
        case StatesDiffer(index, nodes, decided):
            names = ", ".join(member.name for member in status.members if member.node_id in nodes)
            if decided:
                return logging.CRITICAL, (
                    f"reports that the state of {names} differs from a majority's at entry {index}.  The node replaces it by itself"
                )
            return logging.ERROR, (
                f"reports that the states of {names} differ at entry {index}, and that no majority has the same state, so "
                "nobody can say which one is right.  Start the nodes that are down"
            )
        case MessagesDropped(_, sender, reason):
            return logging.WARNING, (
                f"dropped an invalid Raft message from node {_member_name(sender, status) or sender} ({reason}).  A healthy node "
                "sends none.  Run `coord status`, and check whether a node runs on a copied or restored data directory"
            )
        case LogFills(index, count):
            return logging.WARNING, (
                f"fills its log with {count} empty entries up to {index}, because a node has given out tokens up to there.  "
                "Clients wait meanwhile"
            )
        case VersionRaised(index, version):
            if index <= status.bootstrap_index + FIRST_ENTRIES:
                return logging.INFO, f"uses machine version {version}, the newest that all nodes know"
            return logging.INFO, f"was upgraded to machine version {version}: the earlier release cannot start on its data any more"
        case _:
            assert_never(fact)


def _snapshot_line(fact: _SnapshotEvent, status: ReplicaStatus) -> _LogLine:
    match fact:
        case SnapshotTaken(index, size, log_index):
            return logging.INFO, f"took a snapshot at entry {index}, {size} bytes; its log begins after entry {log_index}"
        case SnapshotAbandoned(index, reason):
            return logging.WARNING, f"gave up the snapshot at entry {index}: {reason}"
        case SnapshotSent(index, to, reason):
            what = f"the snapshot at entry {index} to node {_member_name(to, status) or to}"
            return (logging.WARNING, f"could not send {what}: {reason}") if reason else (logging.INFO, f"sent {what}")
        case SnapshotInstalled(index, size):
            return logging.INFO, f"installed the leader's snapshot at entry {index}, {size} bytes"
        case StateReplaced(index):
            return logging.WARNING, f"replaced its state with the leader's, as of entry {index}, and continues from there"
        case MachineLoaded(index):
            return logging.INFO, f"loaded its snapshot at entry {index}"
        case _:
            assert_never(fact)


def _disk_line(fact: _DiskEvent, status: ReplicaStatus) -> _LogLine:
    match fact:
        case DiskSpaceChanged(room, free_bytes):
            level = logging.INFO if room == "ample" else logging.ERROR
            return level, f"{_DISK_SPACE_TEXTS[room]}: {free_bytes / (1024 * 1024):.1f} MiB free"
        case DiskSpeedChanged(is_slow, write_ms):
            disk = "database" if status.shares_storage else "disk"
            if is_slow:
                return logging.WARNING, f"has a slow {disk}: a write takes {write_ms / 1000:.1f} s"
            return logging.INFO, f"has a fast {disk} again"
        case DiskHangs(silent_ms) if status.shares_storage:
            return (
                logging.ERROR,
                f"waits: its database has not answered for {silent_ms / 1000:.1f} s.  No node can do without it",
            )
        case DiskAnswers(silent_ms) if status.shares_storage:
            return logging.WARNING, f"continues: its database answers again, after {silent_ms / 1000:.1f} s"
        case DiskHangs(silent_ms):
            return logging.ERROR, (
                f"is blocked: its disk has not answered for {silent_ms / 1000:.1f} s; check the volume of its data directory.  "
                "Another node leads meanwhile, if one can"
            )
        case DiskAnswers(silent_ms):
            return logging.WARNING, f"catches up: its disk answers again, after {silent_ms / 1000:.1f} s"
        case CommandsRefused(reason):
            return logging.ERROR, f"takes no new commands: {reason}"
        case CommandsAccepted():
            return logging.INFO, "takes commands again: enough disks have room and answer"
        case _:
            assert_never(fact)


def _member_name(node: NodeId, status: ReplicaStatus) -> str:
    """Return the name of a member; empty if there is none with this number."""
    return next((member.name for member in status.members if member.node_id == node), "")
