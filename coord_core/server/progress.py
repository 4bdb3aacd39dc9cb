"""What a node is doing: a line for people, and flags for `systemd`."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from typing import Final

from coord_core.protocol.messages import AWAITS_LEADER
from coord_core.raft.constants import NO_INDEX
from coord_core.replica import ReplicaStatus
from coord_core.text import plural
from coord_core.types import LogIndex, NodeId

#: The results of a join request other than a cluster id: no response, or the other node is in no cluster yet.
SILENT: Final = ""
BLANK: Final = "none yet"

#: A follower that lags by at most this many entries is shown as up to date: they may be on their way.
LAG_SHOWN = 1_000
#: A node that has caught up after its start is up to date, unless it lags by more entries than this.  A busy leader commits this
#: many entries in a second or two.
BEHIND_MAX = 10_000
#: A lag above this is not shown as a number: no log keeps so many entries, so the node gets a snapshot.  Such a lag occurs after
#: `coord recover`, which continues the log at a much greater index.
COUNTED_MAX = 1_000_000_000


@dataclass(frozen=True, slots=True)
class Progress:
    """What a node is doing."""

    #: A human-readable status line.
    line: str
    #: Whether the node waits for other nodes that are down, and cannot continue before they are started.
    awaits_nodes: bool = False
    #: Whether the node makes progress: it reads its disk, or gets missing entries from a leader.
    advances: bool = False
    #: Whether the node is the leader and accepts commands.
    leads: bool = False
    #: The last applied entry, and the last entry that a leader has reported as committed.  Both are 0 if the node follows no
    #: leader.
    applied_index: LogIndex = NO_INDEX
    committed_index: LogIndex = NO_INDEX
    #: Whether this node is a standby: another node is active on the shared database, and this one can take over.
    stands_by: bool = False


STARTING = Progress("starts", advances=True)
#: This counts as progress, so that systemd keeps waiting: the node may be reading a large database.
WAITING_FOR_DISK = Progress("starts, and still waits for its disk: the database is large, or the disk hangs", advances=True)
RESTARTING = Progress("restarts, because its state differed from a majority's, or its files were changed", advances=True)


def founder_progress(missing: Sequence[str]) -> Progress:
    """Return the progress of a node that forms a cluster."""
    return Progress(f"forms the cluster, waits for {', '.join(missing)}" if missing else "forms the cluster", bool(missing))


def founding_progress(notice: str) -> Progress:
    """Return the progress of a node whose new cluster waits for the leases of an earlier one."""
    return Progress(f"is not ready yet: {notice}", advances=True)


def joiner_progress(answers: Mapping[str, str | None]) -> Progress:
    """Return the progress of a node that asks to join.  `answers`: as in `joining.ClusterSearch`."""
    waits = all(answer in (SILENT, BLANK) for answer in answers.values())
    return Progress(f"asks {', '.join(answers)} to join the cluster", awaits_nodes=waits)


def member_progress(status: ReplicaStatus, unreached: Collection[str], silent: Collection[NodeId]) -> Progress:
    """Return the progress of a member.

    `unreached`: names of the nodes that it cannot connect to; `silent`: those of them that do not answer.
    """
    more = f"; cannot reach {', '.join(unreached)}" if unreached else ""
    if status.refuses:
        more = f"; takes no new commands: {status.refuses}{more}"
    if status.disk_hangs_ms:
        more = f"; its {'database' if status.shares_storage else 'disk'} does not answer{more}"
    if status.healing:
        line = f"has no state, because its own differed from a majority's: {status.healing}{more}"
        return Progress(line, advances=True)
    if status.is_loading:
        return Progress(f"loads its snapshot{more}", advances=True)
    leader = status.leader
    if leader is None:
        return Progress(f"{status.role} in term {status.term}, knows no leader{more}", _misses_majority(status, silent))
    if status.role == "leader":
        return Progress(f"leads in term {status.term}{more}", advances=True, leads=status.ready)
    if leader.name in unreached:
        # The node gets messages from its leader, but cannot answer, so the leader sends no new entries.
        return Progress(f"follows {leader.name} in term {status.term}{more}")
    applied, committed = status.applied_index, status.heard_commit
    lag = f", {_describe_missing_entries(status)}" if committed - applied > LAG_SHOWN else ""
    return Progress(
        f"follows {leader.name} in term {status.term}{lag}{more}", advances=True, applied_index=applied, committed_index=committed
    )


def lag_of(status: ReplicaStatus) -> str:
    """Return what a node lacks to be up to date, as the rest of a sentence; empty if it lacks nothing, as far as it knows."""
    if status.healing:
        return status.healing
    if status.is_loading:
        return "loads its snapshot"
    missing = status.heard_commit - status.applied_index
    if status.leader is None and not status.is_catching_up:
        return ""
    if status.leader is None:
        # On a slow link, a node that copies keeps losing its leader, whose heartbeats wait behind the data.
        return _describe_missing_entries(status) if missing > 0 or status.is_copying else AWAITS_LEADER
    if status.role == "leader":
        return "" if status.ready else "was elected, but takes no commands yet"
    if status.contradicts_leader:
        return "takes no entries from the leader, whose log contradicts its own"
    if not status.heard_commit and status.is_copying:
        return "copies the leader's state"
    if not status.heard_commit:
        return "has just found the leader, and does not know yet which entries it lacks"
    if status.is_catching_up and missing <= 0:
        return "has just found the leader, and waits for its first entry"
    if status.is_catching_up or missing > BEHIND_MAX:
        return _describe_missing_entries(status)
    return ""


def _describe_missing_entries(status: ReplicaStatus) -> str:
    missing = status.heard_commit - status.applied_index
    if status.is_copying or missing > COUNTED_MAX:
        return "copies the leader's state"
    return f"lacks {plural(missing, 'entry', 'entries')} of the log"


def _misses_majority(status: ReplicaStatus, silent: Collection[NodeId]) -> bool:
    """Whether too few voters answer to elect a leader."""
    groups = status.configuration.voters, status.configuration.outgoing
    return any(group and 2 * sum(node not in silent for node in group) <= len(group) for group in groups)


def release() -> str:
    """Return the release of this program."""
    try:
        return version("coord-core")
    except PackageNotFoundError:
        return "unknown"
