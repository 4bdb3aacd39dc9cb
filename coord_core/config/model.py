"""The settings of a node, with units and defaults, as immutable data."""

# ruff: noqa: RUF009 - `option` only wraps `dataclasses.field`

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coord_core.config.own_address import parse_nodes
from coord_core.config.secret import parse_secrets, secrets_in
from coord_core.config.text_files import Unreadable, read_protected_text, read_text, tokens_in, without_comments
from coord_core.config.validation import engine_url_error, faults_of, is_example_token, refuse
from coord_core.config.values import (
    parse_duration_ms,
    parse_list,
    parse_number,
    parse_path,
    parse_switch,
    parse_text,
)
from coord_core.errors import InvalidConfig
from coord_core.protocol.commands import WINDOW_REQUESTS_MAX
from coord_core.protocol.messages import CLIENT_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX

#: Maximum number of cluster access tokens: the one in use, and others that are accepted during a rotation.
TOKENS_MAX = 4


def option(parse: Callable[[Any], Any], default: Any, **more: Any) -> Any:
    return field(default=default, metadata={"parse": parse}, **more)


@dataclass(frozen=True, slots=True)
class RaftTimes:
    """Times of Raft, in milliseconds.  They must be the same on all nodes."""

    #: The clock tick of Raft.  Both times below must be multiples of it.
    tick_ms: int = option(parse_duration_ms, 50)
    #: A follower that has not heard from a leader for this time starts an election.  The actual time is random, up to twice as
    #: long. At least 3 x heartbeat, so that one lost heartbeat does not cause an election.
    election_timeout_ms: int = option(parse_duration_ms, 300)
    #: Interval between the heartbeats of an idle leader.
    heartbeat_ms: int = option(parse_duration_ms, 50)


@dataclass(frozen=True, slots=True)
class LimitsConfig:
    """Limits on the memory and connections that clients and other nodes can use."""

    #: Maximum number of client connections.  A client over this limit is refused with Busy.
    client_connections_max: int = option(parse_number, 10_000)
    #: Maximum number of unanswered requests per connection.  At this limit, the node stops reading from the connection until it has
    #: sent answers.  The limit must be at least four times the number of requests that one client process may have in flight, so
    #: that waiting lock requests do not block the keep-alives behind them.
    requests_in_flight_max: int = option(parse_number, 4 * WINDOW_REQUESTS_MAX)
    #: Maximum size of one frame from a client.  At least 512 KiB, for a value (256 KiB) and the rest of its request.
    client_frame_bytes_max: int = option(parse_number, CLIENT_FRAME_BYTES_MAX)
    #: Maximum size of one frame from another node.  At least as much as for a client.
    peer_frame_bytes_max: int = option(parse_number, PEER_FRAME_BYTES_MAX)
    #: Bytes of answers that a client has not read.  A client over this limit is disconnected.
    client_unread_bytes_max: int = option(parse_number, 16 * 1024 * 1024)
    #: Bytes that a peer has not read.  Over this limit, messages to it are dropped; Raft sends them again.
    peer_unsent_bytes_max: int = option(parse_number, 32 * 1024 * 1024)
    #: Timeout for the handshake of a new connection: TLS, the protocol's magic bytes and the Hello message.
    handshake_timeout_ms: int = option(parse_duration_ms, 5_000)


@dataclass(frozen=True, slots=True)
class SnapshotsConfig:
    """When a node takes a snapshot and trims its log.  This determines how much memory and disk the log uses.  Nodes may differ."""

    #: A snapshot is taken when this many entries, or this many bytes of entries, were applied since the last snapshot.  In
    #: addition, these entries must be at least as large in total as the last snapshot.
    entries: int = option(parse_number, 50_000)
    bytes: int = option(parse_number, 64 * 1024 * 1024)
    #: The maximum number and size of log entries before a snapshot that are kept.  A node that lacks only these entries gets them
    #: from the log; a node that lacks more gets the snapshot.
    trailing_entries: int = option(parse_number, 10_000)
    trailing_bytes: int = option(parse_number, 16 * 1024 * 1024)


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """The disk space that a node keeps free, so that a full disk stops new commands, but not the node."""

    #: Disk space that is reserved for votes, terms and lock releases.  It is reserved twice: in a separate file, which is deleted
    #: when the disk is full, and in the write-ahead log.  At least 1 MiB.
    reserve_bytes: int = option(parse_number, 8 * 1024 * 1024)
    #: With fewer free bytes than this (in addition to the reserve), the node accepts no new commands.  The value must leave space
    #: for commands that are already in flight, and be at least 2 x reserve_bytes.
    low_bytes: int = option(parse_number, 64 * 1024 * 1024)
    #: Maximum size of the data directory, including the reserve.  0: no limit.  Otherwise at least twice the sum of `reserve_bytes`
    #: and `low_bytes`.
    quota_bytes: int = option(parse_number, 0)


@dataclass(frozen=True, slots=True)
class TlsConfig:
    """PEM files, of which `cert` and `key` need each other; and the certificate that a node makes from its `secret`."""

    cert: Path | None = option(parse_path, None)
    key: Path | None = option(parse_path, None)
    #: Nodes accept only nodes with a certificate from this authority (mutual TLS).  Only an `insecure` node can do without it.
    ca: Path | None = option(parse_path, None)
    #: If the cluster uses a `secret`: additional host names and addresses for the node's certificate, by which browsers, curl or
    #: Prometheus reach the node.
    hosts: tuple[str, ...] = option(parse_list, ())
    #: If the cluster uses a `secret`: how long the node's certificate is valid.  The node makes a new one after a third of this
    #: time.
    lifetime_ms: int = option(parse_duration_ms, 7 * 86_400_000)

    @property
    def enabled(self) -> bool:
        """Whether there is a certificate in files.  See also `ServerConfig.has_tls`."""
        return self.cert is not None and self.key is not None


@dataclass(frozen=True, slots=True)
class ServerConfig:
    """All settings of a node.  `validate` checks them."""

    #: The node's name, as shown to users and listed in --founders.  It must be unique in the cluster, and must never change.  In
    #: all text settings except `token` and `founders`, the placeholder `{name}` stands for this name, and `{host}` for the name of
    #: the machine.
    name: str = option(parse_text, "")
    #: Directory of this node's data.  Only one process can use it at a time.
    data_dir: Path | None = option(parse_path, None)
    #: host:port for clients.  Port 0: any free one.
    listen: str = option(parse_text, "127.0.0.1:7400")
    #: host:port for the other nodes.  Empty: `listen` (the handshake distinguishes clients and nodes).
    peer_listen: str = option(parse_text, "")
    #: host:port to which clients connect.  Empty: `listen`.  Required if `listen` has all interfaces.
    advertise: str = option(parse_text, "")
    #: host:port to which other nodes connect.  Empty: `peer_listen`, or `advertise` if clients and nodes use the same port.
    peer_advertise: str = option(parse_text, "")
    #: host:port for monitoring: the web page, /livez, /readyz and /metrics, over HTTP, or HTTPS if there is a certificate.
    #: Empty: off.
    http: str = option(parse_text, "")
    #: URL of the console, to which the web page links.  Empty: no link.
    console: str = option(parse_text, "")
    #: Whether this node bootstraps a new cluster.  The setting is ignored once the node is a member.  It is not needed if all nodes
    #: have the same `founders` and `join`.
    init: bool = option(parse_switch, False)
    #: Names of the cluster's initial members; with `init`, they include this node.  Empty: only this node.  The setting is ignored
    #: once the node is a member.
    founders: tuple[str, ...] = option(parse_list, ())
    #: host:port of nodes of the cluster to join.  For a new cluster, list the node that has `init`, or all nodes; for an existing
    #: cluster, any nodes.  A node that is already a member uses these addresses only if its own address has changed.  Cannot be
    #: combined with `init`.
    join: tuple[str, ...] = option(parse_list, ())
    #: Whether this node, starting on an empty directory, replaces the member of the same name, which has lost its data.  Requires
    #: `join`.  The setting is ignored once the node is a member.
    replace: bool = option(parse_switch, False)
    #: For development and tests: form a new cluster at once, with small fencing tokens.  If it replaces a cluster that has lost its
    #: data, it then repeats that cluster's tokens, and grants locks that programs still hold.
    quick_start: bool = option(parse_switch, False)
    #: During an upgrade: the newest state machine version that this node reports as supported.  The cluster stays at this version,
    #: so that the previous release can still be started again.  At least 6, or 0: report what the release supports.
    hold_version: int = option(parse_number, 0)
    #: The access token, a secret that clients and nodes share.  Prefer `token_file`.
    token: str = option(parse_text, "", repr=False)
    #: A file with the token.  If it has several lines, the node sends the first token and accepts all, so that the token can be
    #: changed while the cluster works.
    token_file: Path | None = option(parse_path, None)
    #: A file with access tokens for clients, each with a role and namespaces; `coord tokens` writes it.  If this file is set, the
    #: cluster's own token (`token` or `token_file`) is for nodes and administrators.
    access_file: Path | None = option(parse_path, None)
    #: `coord server` also publishes the audit log to this topic of the cluster.  Empty: only to the node's log.
    audit_topic: str = option(parse_text, "")
    #: Allow other machines to connect without TLS and a token, and allow TLS without `tls.ca`.
    insecure: bool = option(parse_switch, False)
    raft: RaftTimes = field(default_factory=RaftTimes)
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    snapshots: SnapshotsConfig = field(default_factory=SnapshotsConfig)
    storage: StorageConfig = field(default_factory=StorageConfig)
    tls: TlsConfig = field(default_factory=TlsConfig)
    #: The URL of a database in which all nodes of the cluster keep their log, instead of a `data_dir`.  Prefer `engine_file`.
    engine: str = option(parse_text, "", repr=False)
    #: A file that contains the `engine` URL.
    engine_file: Path | None = option(parse_path, None)
    #: The cluster's secret, from which the node derives its certificate and the access tokens.  There are several secrets during a
    #: rotation.
    secret: tuple[str, ...] = option(parse_secrets, (), repr=False)
    #: A file that contains the secrets.  It can change while the node runs.
    secret_file: Path | None = option(parse_path, None)
    #: All nodes, each as [NAME=]HOST[:PORT].  `load_config` takes defaults for `name`, `data_dir`, `listen`, `advertise`,
    #: `founders` and `join` from it.
    nodes: tuple[str, ...] = option(parse_nodes, ())
    #: On a database: take over although this node's credentials differ from those that the log entry with this index has recorded.
    replace_credentials: int = option(parse_number, 0)

    @property
    def has_secret(self) -> bool:
        return bool(self.secret) or self.secret_file is not None

    @property
    def has_tls(self) -> bool:
        return self.has_secret or self.tls.enabled

    @property
    def has_authority(self) -> bool:
        """Whether other nodes must show a certificate."""
        return self.has_secret or self.tls.ca is not None

    @property
    def shares_port(self) -> bool:
        """Whether clients and nodes use the same port.  Port 0 twice means two different ports."""
        return not self.peer_listen or (self.peer_listen == self.listen and not self.listen.endswith(":0"))

    @property
    def nodes_need_names(self) -> bool:
        """Whether the certificate of a node must name it.  Without `access_file`, stored ones without a name are accepted, too.

        With an engine, the database says which node is the owner.  Its nodes may have one certificate, and names that change.
        """
        return self.access_file is not None and self.has_authority and not self.has_engine

    @property
    def has_engine(self) -> bool:
        """Whether the node shares a storage with others, and has no data directory."""
        return bool(self.engine) or self.engine_file is not None

    def engine_url(self) -> str:
        """Return the URL of the shared storage.  Raises `InvalidConfig` if its file cannot be read, or has no URL.

        The URL may have a password, so no message repeats it.
        """
        if self.engine_file is None:
            url, where = self.engine, "engine"
        else:
            try:
                url, where = without_comments(read_text(self.engine_file)), f"engine_file {self.engine_file}"
            except Unreadable as error:
                refuse([f"engine_file {self.engine_file} cannot be read: {error}"])
            if "\n" in url:
                refuse([f"{where} has several lines: keep one URL, and start each comment with #"])
        if fault := engine_url_error(url):
            refuse([f"{where}: {fault}"])
        return url

    def tokens(self) -> tuple[str, ...]:
        """Return the accepted tokens; this node sends the first one.  Empty if there is no token.

        Raises `InvalidConfig` if their file cannot be used, or if anybody can guess one of them.
        """
        if self.token_file is None:
            tokens, where = tuple(filter(None, [self.token])), "token"
        else:
            tokens, where = _tokens_in_file(self.token_file), f"a token in token_file {self.token_file}"
        if any(map(is_example_token, tokens)):
            refuse([f"{where} is an example, which anybody can guess: use a random one, such as `openssl rand -hex 32` prints"])
        return tokens

    def secrets(self) -> tuple[str, ...]:
        """Return the cluster's secrets; empty if there is none.  Raises `InvalidConfig` if their file cannot be used."""
        if self.secret_file is None:
            return self.secret
        try:
            return secrets_in(read_protected_text(self.secret_file))
        except Unreadable as error:
            fault = f"secret_file {self.secret_file} cannot be read: {error}"
        except ValueError as error:
            fault = f"secret_file {self.secret_file}: {error}"
        raise InvalidConfig(fault, faults=[fault])

    def validate(self) -> None:
        """Raise `InvalidConfig` with every error in `details["faults"]`, or return."""
        refuse(faults_of(self))


def _tokens_in_file(file: Path) -> tuple[str, ...]:
    try:
        tokens = tokens_in(read_protected_text(file))
    except Unreadable as error:
        fault = f"token_file {file} cannot be read: {error}"
        raise InvalidConfig(fault, faults=[fault]) from error
    if not tokens:  # an empty file must not open the cluster to everybody
        refuse([f"token_file {file} is empty"])
    if len(tokens) > TOKENS_MAX:
        refuse([f"token_file {file} has {len(tokens)} lines, but may have {TOKENS_MAX}"])
    return tokens
