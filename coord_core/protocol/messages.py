"""The messages between clients and servers, and the handshake of all connections.

Each direction is a closed union with tags.  `seq` numbers the requests of one connection from 1, and returns in the answer.  It
has no meaning beyond the connection.  A command can be sent again because it has a request number.

A connection starts with `Hello` and `Welcome`, or with `Refused`, after which the server closes it.  Nodes use the same handshake
with the role "peer", and then the messages of `coord_core.raft.messages`.
"""

import msgspec

from coord_core.protocol.access import AccessPage, ExpiringTokens
from coord_core.protocol.administration import Administration
from coord_core.protocol.locks import ExpiredSession
from coord_core.protocol.members import Member
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.unions import Answer, Command, Query, Record, Result
from coord_core.types import AttachmentId, LogIndex, NodeId, SessionId, SubscriptionId

#: The first bytes of every connection, before the first frame.  Distinguishes the protocol from HTTP, TLS or a port scanner.
MAGIC = b"coord\x00\x00\x01"

#: The versions that this code supports.  A connection uses the highest common one.
PROTOCOL_VERSION_MIN = 1
PROTOCOL_VERSION_MAX = 1

#: The machine version of release 0.9.0, the oldest release that can run in one cluster with this one.  Stored data may have any
#: lower version.
MACHINE_VERSION_MIN = 6

CLIENT_FRAME_BYTES_MAX = 1024 * 1024
PEER_FRAME_BYTES_MAX = 16 * 1024 * 1024


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    pass


# --- handshake -----------------------------------------------------------------------------------------------------------------


#: The roles of the side that connects.
CLIENT = "client"
#: A member that sends consensus messages.
PEER = "peer"
#: A node that joins, or reports a new address.
JOIN = "join"
#: The role of a node that shares a database with the active node, and waits to take over.
STANDBY = "standby"


class PeerIdentity(msgspec.Struct, frozen=True, array_like=True):
    """How a node identifies itself to another one.  Before it belongs to a cluster, `cluster_id` is empty and `node_id` is 0."""

    name: str
    incarnation: str
    peer_address: str
    client_address: str
    node_id: int = 0
    #: For a joining node: it replaces a member with the same name whose disk is lost.
    replaces: bool = False
    #: The newest state machine version that the node advertises: that of its release, or a lower one (`hold_version`).
    machine_version: int = 1
    #: The newest version that the node's release supports.  The handshake refuses one below `MACHINE_VERSION_MIN`.
    known_version: int = 0
    #: A random id that is chosen when the node starts.  It tells apart two processes that run on copies of the same data directory,
    #: and so have the same `incarnation`.  Empty: the node is on a shared storage, and has no data directory.
    process_id: str = ""

    def as_member(self, node_id: NodeId) -> Member:
        """Return the member record that the cluster stores."""
        return Member(node_id, self.name, self.peer_address, self.client_address, self.incarnation, self.machine_version)


#: Sent in place of an access token, to find out whether the cluster needs one.  If it does, the node refuses the connection as if
#: the token were missing.  The node does not report this refusal, because the client has not tried a secret.
ASKS_FOR_TOKEN = "does-this-cluster-need-a-token"


class Hello(_Message, frozen=True, tag=1):
    version_min: int
    version_max: int
    #: `CLIENT`, `PEER`, `JOIN` or `STANDBY`.
    role: str
    #: Empty: any cluster (the first connection of a client, or a node that belongs to no cluster yet).
    cluster_id: str
    #: The access token.  Empty: none.
    token: str = ""
    peer: PeerIdentity | None = None
    #: From a node: as in `NodeStatus`.
    access_file: str = ""

    def __repr__(self) -> str:
        return f"Hello({self.role!r}, {self.cluster_id!r}, versions {self.version_min} to {self.version_max}, {self.peer})"


def make_hello(role: str, cluster_id: str = "", token: str = "", peer: PeerIdentity | None = None) -> Hello:
    """Return the first message on a connection, with the versions of this release."""
    return Hello(PROTOCOL_VERSION_MIN, PROTOCOL_VERSION_MAX, role, cluster_id, token, peer)


class Welcome(_Message, frozen=True, tag=2):
    version: int
    cluster_id: str
    node: str
    #: The members that this node knows.  Clients get the other addresses from here.
    members: tuple[Member, ...]
    #: The client address of the leader.  Empty: this node knows no leader.
    leader: str
    #: The version of the state machine.  A standby reports 1, and a node that belongs to no cluster yet 0.
    machine_version: int = 0
    #: Why nobody can get a lock now, as far as this node knows.  Empty: it knows no reason.
    stopped_by: str = ""
    #: The newest state machine version that the node's release supports.  0: the node is a standby, or belongs to no cluster yet.
    known_version: int = 0
    #: A random id of the node's process: see `PeerIdentity.process_id`.
    process_id: str = ""


class Refused(_Message, frozen=True, tag=3):
    """The connection is refused or ended: an error of `coord_core.errors`, by class name.  The sender closes after it."""

    code: str
    message: str


# --- client to server ------------------------------------------------------------------------------------------------------------


#: Maximum number of ids in `Submit.within` that the leader uses for deadlock detection.
WITHIN_MAX = 64


class Submit(_Message, frozen=True, tag=10):
    """A command for the log, already encoded: the server passes the bytes through."""

    seq: int
    command: msgspec.Raw
    #: The caller does not wait for the answer, so the leader may write the command to the log together with the next one.
    can_wait: bool = False
    #: The subscriptions and remote calls that are blocked until the response arrives, so that the leader can detect deadlocks.
    within: tuple[int, ...] = ()


class SubmitCommand(Submit, frozen=True, tag=10):
    """A `Submit` as a client makes it: the bytes are the same, but one step encodes the message with its command."""

    command: Command  # type: ignore[assignment]


#: The special `generation` in keep-alives of a process that shares a session opened by another process.
ATTACHED = 0


#: The usual time between two keep-alives.  ADR 3 describes their cost.
KEEP_ALIVE_MS = 2_500


def keep_alive_interval_ms(ttl_ms: int, usual_ms: int = KEEP_ALIVE_MS) -> int:
    """Return the time between two keep-alives of a session: at least 5% and at most a third of its TTL."""
    return max(1, min(ttl_ms // 3, max(usual_ms, ttl_ms // 20)))


class KeepAlive(_Message, frozen=True, tag=11):
    """Renew the session's lease.  Answered by `KeptAlive` after a quorum has confirmed the leader, or by `Reply(Failed)`."""

    seq: int
    session: SessionId
    #: The session's generation.  The special value ATTACHED renews nothing, because another process keeps the session alive.
    generation: int
    #: The id of the sending process within its session.  The answer has the revocations of this process.
    attachment: AttachmentId = AttachmentId(0)
    #: The sender has processed its notices about lost locks and leaderships up to this log index.
    acknowledged: LogIndex = LogIndex(0)


class Ask(_Message, frozen=True, tag=12):
    """A linearizable read."""

    seq: int
    query: Query


class GetStatus(_Message, frozen=True, tag=13):
    """The status of this node and its view of the cluster.  Every node answers at once, leader or not."""

    seq: int
    #: Also return the samples of this many past milliseconds.
    samples_ms: int = 0
    #: Also list the access tokens, from this name on.
    access_from: str | None = None


class Administer(_Message, frozen=True, tag=14):
    """Change the cluster itself.  Answered by `Reply` when the change is complete or has failed, or by `Redirect`."""

    seq: int
    request: Administration


class Follow(_Message, frozen=True, tag=15):
    """Push the records of a subscription on this connection, from a revision on.  Only the newest connection that asks gets them.

    Answered by `Records`, `Resync` or `NotSubscribed` when there is something to push.  Answered by `Redirect` with seq 0 if this
    node is not the leader.
    """

    attachment: AttachmentId
    subscription: SubscriptionId
    #: The last received revision.  0: start with the current state.
    after: LogIndex
    #: The last revision that the subscriber has acknowledged.
    acknowledged: LogIndex
    #: For a group member or an election candidate: push only the changes that concern it.
    only_own: bool = False


class Acknowledge(_Message, frozen=True, tag=16):
    """Everything up to `revision` is processed.  The leader can push more, and stops waiting for this acknowledgement."""

    subscription: SubscriptionId
    revision: LogIndex


ClientMessage = Hello | Submit | KeepAlive | Ask | GetStatus | Administer | Follow | Acknowledge


# --- server to client ------------------------------------------------------------------------------------------------------------


class Reply(_Message, frozen=True, tag=20):
    seq: int
    result: Result


class KeptAlive(_Message, frozen=True, tag=21):
    """The lease is renewed.  It lasts `ttl_ms` from the moment when the client *sent* the keep-alive, by the client's clock."""

    seq: int
    #: The duration of the new lease.  0: the lease was not renewed, but the last one is still valid.  Renewals resume when a
    #: process of the session acknowledges that it is losing a lock or leadership.
    ttl_ms: int
    #: Notices about lost locks and leaderships that the client has not acknowledged yet, in log order.
    revocations: tuple[Revocation, ...] = ()


class Told(_Message, frozen=True, tag=22):
    """The answer to `Ask`."""

    seq: int
    answer: Answer


class Redirect(_Message, frozen=True, tag=23):
    """Not applied by this node: send it to the leader.  `leader` is its client address.  Empty: unknown.

    A command that this node has proposed may still be applied.  If it is sent again with its request number, it is applied once.
    """

    seq: int
    leader: str


#: The advice to the operator after a node has replaced a state that differed from the majority's.
CHECK_IT = "Check its memory and its disk, and that all nodes run the same release"
#: The `NodeStatus.lag` of a node that needs a leader before it can catch up.
AWAITS_LEADER = "has not caught up since its start, and knows no leader"
#: The start of the refusal by a node whose new cluster waits for the leases of an earlier one.
FIRST_START = "a new cluster waits"
#: The start of a client's error about a node that hangs.
ACCEPTED_ONLY = "it accepted the connection, but does not answer"


class LostEntries(msgspec.Struct, frozen=True, array_like=True):
    """Entries of the log that were committed, and that the majority has lost.  One node still had them."""

    first: int
    last: int
    #: When the node that still had the entries detected the loss, in Unix time.
    found_ms: int
    #: The directory in which the node that had the lost entries saved its files before replacing them.  Empty: that node is not a
    #: member any more.
    kept: str = ""
    #: The name of the node that had the entries.  Empty: the reporting node.
    node: str = ""


class DatabaseProblem(msgspec.Struct, frozen=True, array_like=True):
    """A wrong setting of the database that the nodes share."""

    #: A short name that does not change, because it is a label in the metrics.
    setting: str
    #: What is wrong, and how to fix it.
    text: str
    #: "notice": it may be intended, or is harmless.  "warning": it puts the cluster at risk.  "no new cluster": a warning, and no
    #: cluster is formed in this database.  "no grants": in addition, an existing cluster writes nothing.
    effect: str = "warning"

    @property
    def stops_grants(self) -> bool:
        return self.effect == "no grants"

    @property
    def stops_new_cluster(self) -> bool:
        return self.effect in ("no new cluster", "no grants")


class Sample(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's measurements over a few seconds, for charts."""

    #: The end of the interval, in Unix time.
    time_ms: int
    #: The name of the leader that the node knew at that time.  Empty: none.
    leader: str
    #: The number of log entries committed in the interval.
    commits: int
    #: The mean time until an entry was committed, in microseconds.  -1: not measured, because the node did not lead.
    commit_us: int
    #: At the end of the interval: the number of sessions, of locks and semaphores in use, and of requests that wait for one.
    sessions: int
    held: int
    waiting: int
    #: The number of sessions that have expired.
    expired: int = 0


class NodeStatus(_Message, frozen=True, tag=24):
    """What a node reports about itself and the cluster."""

    seq: int
    cluster_id: str
    node: str
    role: str
    term: int
    leader: str
    commit_index: int
    applied_index: int
    last_index: int
    sessions: int
    members: tuple[Member, ...]
    version: str
    #: Open client connections and bytes on disk of this node.
    connections: int = 0
    storage_bytes: int = 0
    uptime_ms: int = 0
    #: The members that vote, in either half of a joint configuration, and those that only follow.
    voters: tuple[NodeId, ...] = ()
    learners: tuple[NodeId, ...] = ()
    #: From a leader: for each member, the last index up to which its log is known to match.
    matched: dict[NodeId, int] = {}
    #: The free space on the node's disk: ample, low (refuses new commands) or full (accepts no entries).  Empty: not measured.
    disk: str = ""
    #: The free space on the node's disk and inside its database file, in bytes.  -1: not measured.
    disk_free_bytes: int = -1
    #: From a leader: why it refuses new commands.  Empty: it accepts them.
    refuses: str = ""
    #: Maps the name of each member that this node cannot reach now to the reason.
    unreached: dict[str, str] = {}
    #: The bytes that must be free before `disk` is reported as "ample" again.  -1: unknown.
    disk_needed_bytes: int = -1
    #: When the node's certificate expires, in Unix time.  -1: it has none.
    certificate_ends_ms: int = -1
    #: For how long the node's disk has not responded, if that is too long.  0: it responds.
    disk_hangs_ms: int = 0
    #: The names of members whose disks don't answer.  A follower lists only itself.  A leader also lists the members that have
    #: reported a hung disk to it.
    hung_disks: tuple[str, ...] = ()
    #: The version of the state machine, and the newest version that the node's release supports.  A standby reports 0 as the first.
    machine_version: int = 0
    known_version: int = 0
    #: Set if the node's state differed from the majority's: how the node is replacing it.  Empty: the state is valid.
    healing: str = ""
    #: How often this node has replaced its diverged state since the process started.
    states_replaced: int = 0
    #: The short hash of the node's access file.  "none": it has none.
    access_file: str = ""
    #: The node's clock, in Unix time.
    clock_ms: int = -1
    #: Maps the name of each member in `unreached` to how long it has been unreachable, which is at most this node's uptime.
    unreached_ms: dict[str, int] = {}
    #: The name, role and namespaces of the client's access token.  No namespaces: the token is valid in all.  All are empty in a
    #: status that no client has requested.
    token_name: str = ""
    token_role: str = ""
    token_namespaces: tuple[str, ...] = ()
    #: The shared database that stores the log, such as "PostgreSQL", and how often a node has taken over as the active node.
    #: Empty: each node stores the log on its own disk.
    engine: str = ""
    epoch: int = 0
    #: The node's limit of client connections.
    connections_max: int = 0
    #: The names of members with little disk space.  A follower lists only itself.  A leader also lists the members that have
    #: reported low space to it.
    low_disks: tuple[str, ...] = ()
    #: From a leader: the names of members that are sent a snapshot, because the leader's log no longer has the entries that they
    #: lack.
    copying: tuple[str, ...] = ()
    #: Why this node is not up to date, as the rest of a sentence, such as "loads its snapshot".  Empty: it is up to date.
    lag: str = ""
    #: Set if the majority has lost committed entries.  Stays set until an operator deletes the saved copy of these entries, or
    #: clears the report.
    lost: LostEntries | None = None
    #: Why the node has not loaded changed files of access tokens or certificates.  Empty: it has loaded all.
    unused_files: str = ""
    #: Recent measurements, the oldest first, if the client requested them.
    samples: tuple[Sample, ...] = ()
    #: Maps the name of each member with a slow disk to the milliseconds that a write takes there.  A follower lists only itself; a
    #: leader also lists other members.
    slow_disks: dict[str, int] = {}
    #: A random id of the node's process: see `PeerIdentity.process_id`.
    process_id: str = ""
    #: The client address that this process advertises.  It can differ from the address in `members`, which comes from the log.
    #: Empty: the node is a standby.
    client_address: str = ""
    #: By member name: the address of a second process that runs on a copy of that member's data, and has connected to this node
    #: recently.
    copies: dict[str, str] = {}
    #: The last sessions that have expired or that an operator has ended, and that the client may see, the oldest first.  Sent
    #: together with the samples.
    expired_sessions: tuple[ExpiredSession, ...] = ()
    #: The wrong settings that this node has found in the shared database.
    database_problems: tuple[DatabaseProblem, ...] = ()
    #: From a leader: the names of the other members that have answered it lately, or that stand by.  None: the node does not lead.
    heard: tuple[str, ...] | None = None
    #: From a standby: why its credentials keep it from taking over, and what to do.  Empty: they fit.
    misfit: str = ""
    # The access tokens, if `coord access` has requested them and has full rights.  They are no part of the public interface.
    _access: AccessPage | None = None
    # None: no access token expires soon.
    _expiring_tokens: ExpiringTokens | None = None
    #: Whether the node's disk is low or full, or will be low soon.
    disk_runs_low: bool = False
    #: When the node got to know each leader, in Unix time, and its name; an empty one for none.  Sent together with the samples.
    leaders: tuple[tuple[int, str], ...] = ()

    @property
    def votes(self) -> bool:
        """Whether this node votes."""
        return any(member.name == self.node and member.node_id in self.voters for member in self.members)


class Members(_Message, frozen=True, tag=25):
    """The members, or `stopped_by`, have changed.

    Sent without a request, so that a client can outlive all nodes that it started with.
    """

    members: tuple[Member, ...]
    #: Why nobody can get a lock now, as in `Welcome`.  Repeated here so that a connected client learns of changes.
    stopped_by: str = ""


class Records(_Message, frozen=True, tag=26):
    """Changes in order, without gaps: the first record follows the last one that was pushed before."""

    subscription: SubscriptionId
    records: tuple[Record, ...]


class Resync(_Message, frozen=True, tag=27):
    """The current state at `revision`, if the changes were dropped or not requested."""

    subscription: SubscriptionId
    revision: LogIndex
    state: Answer


class NotSubscribed(_Message, frozen=True, tag=28):
    """This attachment has no such subscription."""

    subscription: SubscriptionId


class StateHashes(_Message, frozen=True, tag=29):
    """From the owner of a shared storage to a standby: what the standby's state must be."""

    #: The version of the state machine.  Hashes of different versions cannot be compared.
    version: int
    #: Pairs of a log index and the hash of the state after that entry.
    hashes: tuple[tuple[LogIndex, int], ...]
    #: The index of the last change of the stored access tokens.
    access_revision: int = 0


ServerMessage = (
    Welcome | Refused | Reply | KeptAlive | Told | Redirect | NodeStatus | Members | Records | Resync | NotSubscribed | StateHashes
)
