"""Events that a replica reports to its driver, for the log and for metrics.  The driver need not carry anything out.

`LockBroken` is the result that the operator gets.  Only the leader reports it, so one node logs who took a lock from whom, and why.

After a start, a node applies its stored log again, and must not report those entries a second time:

- `LockBroken`, `MemberChanged`: only a ready leader reports them, and it has applied all entries of earlier terms by then.
- `SessionsEnded`: only a node that has caught up reports it (`catch_up`).
- `VersionRaised`: reported for an entry above the stored commit index.  A node that catches up reports it too, because it concerns
  the node's own data.
"""

from dataclasses import dataclass

from coord_core.protocol.locks import ExpiredSession, LockBroken
from coord_core.protocol.members import Member
from coord_core.types import LogIndex, NodeId, SessionId, Term


@dataclass(frozen=True, slots=True)
class RoleChanged:
    """This node's role, its term or the leader it knows changed."""

    role: str
    term: Term
    #: The leader's id; 0 if no leader is known.
    leader: NodeId


@dataclass(frozen=True, slots=True)
class LeaderMissing:
    """This node has known no leader for this time.  It reports that once per outage."""

    missing_ms: int


@dataclass(frozen=True, slots=True)
class LeaderReady:
    """The leader has applied the first entry of its term.  It accepts commands, and all leases start again."""

    term: Term
    index: LogIndex
    sessions: int


@dataclass(frozen=True, slots=True)
class SessionsEnded:
    """Sessions that the entry at `index` closed or expired.  A node that catches up after its start does not report them."""

    index: LogIndex
    sessions: tuple[SessionId, ...]
    #: Details of the session that expired; None if the sessions were closed instead.
    expired: ExpiredSession | None


@dataclass(frozen=True, slots=True)
class SessionDismissed:
    """An operator has ended a session, which did not have to expire.  Reported as `SessionsEnded` is, and perhaps twice."""

    session: ExpiredSession


@dataclass(frozen=True, slots=True)
class Stalled:
    """The process stalled for this long between two turns.  All leases are extended by that time."""

    gap_ms: int


@dataclass(frozen=True, slots=True)
class MessagesDropped:
    """Consensus has dropped `count` invalid messages since the last tick.  `sender` and `reason` are those of the last one."""

    count: int
    sender: NodeId
    reason: str


@dataclass(frozen=True, slots=True)
class ChangeWaits:
    """A leader that is new, or has stalled, postpones a change of the members until it knows which nodes answer."""

    #: "remove" or "admit".
    action: str
    name: str


@dataclass(frozen=True, slots=True)
class SnapshotTaken:
    """This node's own snapshot is on its disk.  The log starts after `log_index`."""

    index: LogIndex
    size: int
    log_index: LogIndex


@dataclass(frozen=True, slots=True)
class SnapshotAbandoned:
    """This node has abandoned its own snapshot.  It takes another one later."""

    index: LogIndex
    reason: str


@dataclass(frozen=True, slots=True)
class SnapshotSent:
    """A follower has the whole snapshot of this leader, or the transfer was abandoned (`reason`)."""

    index: LogIndex
    to: NodeId
    reason: str = ""


@dataclass(frozen=True, slots=True)
class SnapshotInstalled:
    """A leader's snapshot has replaced this node's state and log."""

    index: LogIndex
    size: int


@dataclass(frozen=True, slots=True)
class StateReplaced:
    """This node's state differed from the majority's.  It now has the leader's state as of `index`."""

    index: LogIndex
    #: Whether the log was replaced too, because a majority had lost some of its entries.  In that case this node is not faulty.
    with_log: bool = False


@dataclass(frozen=True, slots=True)
class MachineLoaded:
    """This node has loaded its state from its own snapshot."""

    index: LogIndex


@dataclass(frozen=True, slots=True)
class DiskSpaceChanged:
    """The level of free space on this node's disk has changed (`storage.disk_space`): ample, low or full."""

    level: str
    free_bytes: int


@dataclass(frozen=True, slots=True)
class DiskHangs:
    """This node's disk has not answered for this time.  The node does not lead if another one can."""

    silent_ms: int


@dataclass(frozen=True, slots=True)
class DiskAnswers:
    """This node's disk answers again after this time."""

    silent_ms: int


@dataclass(frozen=True, slots=True)
class DiskSpeedChanged:
    """This node's disk has become slow, or is not slow any more."""

    is_slow: bool
    write_ms: int


@dataclass(frozen=True, slots=True)
class CommandsRefused:
    """This leader refuses new commands, because too many disks are full or hang."""

    reason: str


@dataclass(frozen=True, slots=True)
class CommandsAccepted:
    """This leader accepts commands again."""


@dataclass(frozen=True, slots=True)
class StatesDiffer:
    """Nodes that applied the same entries up to `index` have different states.

    `decided`: a majority has one state, and `nodes` have another, which they replace.  Otherwise there is no majority, and `nodes`
    are all that have reported.
    """

    index: LogIndex
    nodes: tuple[NodeId, ...]
    decided: bool


@dataclass(frozen=True, slots=True)
class LogFills:
    """The leader appends `count` empty entries up to `index`, and clients wait meanwhile."""

    index: LogIndex
    count: int


@dataclass(frozen=True, slots=True)
class VersionRaised:
    """The machine has this version from the entry at `index` on.  Releases that do not know it cannot apply the log."""

    index: LogIndex
    version: int


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """The entry at `index` has added, removed or changed a member.  Only the leader reports this."""

    index: LogIndex
    #: The kind of membership change: "joined", "removed", or "moved" to another address.
    how: str
    member: Member


@dataclass(frozen=True, slots=True)
class PermissionRefused:
    """A client made a request that its access token does not allow."""

    connection: int
    #: Name of the access token.
    token: str
    #: Type of the request, such as "LockBreak".
    request: str
    #: The subject of the request: paths or a session; empty if it has none.  Clients control this text.
    about: str
    #: The message that the client gets.
    reason: str


@dataclass(frozen=True, slots=True)
class PermissionUsed:
    """The leader has accepted a request that only operators and administrators may make.

    On a cluster without an access file, this is reported only for changes to the cluster itself.
    """

    connection: int
    token: str
    request: str
    about: str
    #: The role that the request needs: "operate" or "admin".
    role: str


Fact = (
    RoleChanged
    | LeaderMissing
    | LeaderReady
    | SessionDismissed
    | SessionsEnded
    | LockBroken
    | Stalled
    | MessagesDropped
    | ChangeWaits
    | SnapshotTaken
    | SnapshotAbandoned
    | SnapshotSent
    | SnapshotInstalled
    | StateReplaced
    | MachineLoaded
    | DiskSpaceChanged
    | DiskSpeedChanged
    | DiskHangs
    | DiskAnswers
    | CommandsRefused
    | CommandsAccepted
    | StatesDiffer
    | LogFills
    | VersionRaised
    | MemberChanged
    | PermissionRefused
    | PermissionUsed
)
