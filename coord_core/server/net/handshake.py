"""Checks the `Hello` of a new connection, before anything else is done for it.

These are pure functions.  Every refusal is an error of `coord_core.errors`.  Its message tells the operator of the other side
what to change, and never contains a token.
"""

from dataclasses import dataclass

from coord_core.access import FULL_RIGHTS, Rights
from coord_core.access.identity import CertificateNames
from coord_core.config import LOST_FOUNDER, NAME, parse_address
from coord_core.errors import (
    AuthenticationFailed,
    InvalidConfig,
    InvalidRequest,
    NodeRemoved,
    ProtocolError,
    Unavailable,
    UnsupportedVersion,
    WrongCluster,
)
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    CLIENT,
    JOIN,
    MACHINE_VERSION_MIN,
    PEER,
    PROTOCOL_VERSION_MAX,
    PROTOCOL_VERSION_MIN,
    STANDBY,
    Hello,
    PeerIdentity,
    Welcome,
)
from coord_core.replica import KnownPeers, PeerStatus
from coord_core.server.auth.credentials import Credentials
from coord_core.types import LogIndex, NodeId


@dataclass(frozen=True, slots=True)
class ListenerPolicy:
    """Which connections a listening address accepts."""

    #: The accepted roles: any of `CLIENT`, `PEER`, `JOIN` and `STANDBY`.
    roles: frozenset[str]
    credentials: Credentials
    #: Whether nodes need a certificate from this cluster's authority.
    nodes_need_certificate: bool = False


def admit(hello: Hello, policy: ListenerPolicy, *, cluster_id: str, names: CertificateNames | None) -> tuple[int, Rights]:
    """Return the protocol version to use, and what the other side may do.  Raises an error if the connection is refused.

    `cluster_id`: of this node; empty while it is not a member of a cluster.

    `names`: in the other side's certificate; None if it has shown none.
    """
    version = min(hello.version_max, PROTOCOL_VERSION_MAX)
    if version < max(hello.version_min, PROTOCOL_VERSION_MIN):
        raise UnsupportedVersion(
            f"this node speaks protocol versions {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION_MAX}, the other side "
            f"{hello.version_min} to {hello.version_max}: upgrade the older one"
        )
    rights = _check_token(hello, policy.credentials)
    if hello.role not in (CLIENT, PEER, JOIN, STANDBY):
        raise ProtocolError(f"there is no role {hello.role!r}; roles are {CLIENT}, {PEER} and {JOIN}")
    if hello.role not in policy.roles:
        raise ProtocolError(f"this port is not for role {hello.role!r}: this node has separate ports for clients and for nodes")
    if hello.role != CLIENT:
        if policy.nodes_need_certificate and names is None:
            raise AuthenticationFailed("nodes need a certificate from this cluster's authority (tls.cert and tls.key)")
        peer = check_identity(hello.peer)
        must_name = policy.credentials.nodes_need_names
        if names is not None and (problem := names.mismatch_for(peer.name, must_name=must_name)):
            raise AuthenticationFailed(f"the certificate of {peer.name!r} cannot be used: {problem}")
    if hello.cluster_id and cluster_id and hello.cluster_id != cluster_id:
        raise _wrong_cluster_error(hello, cluster_id)
    return version, rights


def _wrong_cluster_error(hello: Hello, cluster_id: str) -> WrongCluster:
    """Return the error for a node of another cluster.  It is logged on both sides, and either cluster may be the wrong one."""
    which = f"this node belongs to cluster {cluster_id}, not to {hello.cluster_id}"
    if hello.role != PEER or hello.peer is None:
        return WrongCluster(which)
    return WrongCluster(
        f"{which}.  But node {hello.peer.name!r} at {hello.peer.peer_address} of the other cluster connects to this address.  "
        f"Either this node has formed a new cluster by mistake: then stop it, because {LOST_FOUNDER}.  Or a node of the other "
        "cluster had this address before: then remove that node there (coord members remove)"
    )


def _check_token(hello: Hello, credentials: Credentials) -> Rights:
    if hello.role in (PEER, JOIN, STANDBY):
        credentials.check_node(hello.token)
        return FULL_RIGHTS
    return credentials.rights_of(hello.token)


#: Maximum length of an address or an incarnation.  A host name has at most 253 characters.
TEXT_MAX = 300
#: The exclusive upper bound of all numbers (`coord_core.types`).
_NUMBER_END = 2**53


def check_identity(peer: PeerIdentity | None) -> PeerIdentity:
    """Return the identity that a node has sent.  Raises an error if it is invalid: it is stored and logged by every node."""
    if peer is None:
        raise ProtocolError("a node must send its identity")
    if not NAME.fullmatch(peer.name):
        raise InvalidRequest(f"name {peer.name[:TEXT_MAX]!r} must be 1 to 64 letters, digits, dots, dashes or underscores")
    for what, text in (("peer address", peer.peer_address), ("client address", peer.client_address)):
        try:
            _, port = parse_address(text[:TEXT_MAX])
        except ValueError as error:
            raise InvalidRequest(f"{what} {text[:TEXT_MAX]!r}: {error}") from error
        if len(text) > TEXT_MAX or not port or not text.isprintable():
            raise InvalidRequest(f"{what} {text[:TEXT_MAX]!r} is not an address to which others can connect")
    if not (0 < len(peer.incarnation) <= TEXT_MAX and peer.incarnation.isascii() and peer.incarnation.isprintable()):
        raise InvalidRequest("the incarnation is invalid")
    if len(peer.process_id) > TEXT_MAX:
        raise InvalidRequest("the process id is invalid")
    if not 0 <= peer.node_id < _NUMBER_END or not 0 < peer.machine_version < _NUMBER_END:
        raise InvalidRequest(f"node id {peer.node_id} or machine version {peer.machine_version} is invalid")
    if not 0 <= peer.known_version < _NUMBER_END:
        raise InvalidRequest(f"known version {peer.known_version} is invalid")
    if peer.known_version < MACHINE_VERSION_MIN:
        raise UnsupportedVersion(
            f"node {peer.name!r} runs a release before 0.9.0, which cannot be in one cluster with this release: upgrade all nodes "
            "to 0.9.0 first"
        )
    return peer


def check_access_file(name: str, theirs: str, own: str, *, leads: bool) -> None:
    """Raise an error if a new node would refuse programs that this node accepts.  The hashes are as in `NodeStatus.access_file`.

    The error is final only if the node must be restarted anyway, and the leader says so: the others do not decide who joins.
    """
    if own in ("none", theirs):
        return
    if theirs != "none":
        raise Unavailable(f"node {name!r} cannot join, because its access file differs from this node's: copy the newer one")
    problem = (
        f"node {name!r} cannot join, because it has no access file, and would refuse the programs in it when it leads.  Copy the "
        "file from another node, and set access_file"
    )
    raise InvalidConfig(problem) if leads else Unavailable(problem)


def check_peer(hello: Hello, own: Member, known_peers: KnownPeers, durable_commit: LogIndex) -> Member:
    """Return the member that connects for Raft, with its present addresses.  Raises an error if it is not a member.

    Its incarnation must be the one that the cluster knows.  A node with a lost disk has forgotten its votes, and must not vote
    again under its old name (Raft, 5.2: one vote per term).
    """
    peer = hello.peer
    if peer is None or not hello.cluster_id:
        raise ProtocolError("a node must send its identity and its cluster")
    if peer.node_id <= 0 or peer.node_id == own.node_id:
        raise WrongCluster(f"node {peer.node_id} ({peer.name!r}) is not another member of this cluster")
    node_id = NodeId(peer.node_id)
    status = known_peers.status_of(node_id, durable_commit)
    if status is PeerStatus.REMOVAL_NOT_DURABLE:
        raise Unavailable(f"node {peer.name!r} ({node_id}) is being removed; try again in a moment")
    if status is PeerStatus.REMOVED:
        raise NodeRemoved(
            f"node {peer.name!r} ({node_id}) was removed from cluster {hello.cluster_id}.  Its data directory cannot be used "
            "again; to add the node again, start it on an empty directory with --join"
        )
    if status is PeerStatus.MEMBER:
        member = known_peers.members[node_id]
        if member.incarnation != peer.incarnation or member.name != peer.name:
            raise lost_data_error(peer, member, hello.cluster_id)
    return peer.as_member(node_id)


def check_welcome(welcome: Welcome, cluster_id: str, expected: Member) -> None:
    """Raise an error if the node that answered is not the expected member."""
    if welcome.cluster_id != cluster_id:
        raise WrongCluster(f"{expected.peer_address} belongs to cluster {welcome.cluster_id or '(none yet)'}, not to {cluster_id}")
    known = {member.name: member.incarnation for member in welcome.members}
    if welcome.node != expected.name or known.get(expected.name) != expected.incarnation:
        raise WrongCluster(f"{expected.peer_address} is node {welcome.node!r}, not the {expected.name!r} that this cluster knows")


def lost_data_error(peer: PeerIdentity, member: Member, cluster_id: str) -> WrongCluster:
    return WrongCluster(
        f"node {peer.name!r} does not have the data of {member.name!r} in cluster {cluster_id}, and has forgotten its votes.  "
        "Start it on its own data directory; if that is lost, on an empty one with --join ADDRESS --replace, without --init"
    )
