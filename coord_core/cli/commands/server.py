"""`coord server`: runs one node in the foreground, until SIGTERM or SIGINT.

The flags have the names of the settings in `coord_core.config`, so that error messages name them as the user types them.  They are
listed here, because importing the configuration would slow down `coord --help`.  A test checks that the list is complete.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.settings import Settings, pass_settings
from coord_core.errors import DataDirInUse

if TYPE_CHECKING:
    from coord_core.config import ServerConfig

#: A one-line help text for each setting.
KEYS: Mapping[str, str] = {
    "nodes": "All nodes, each as [NAME=]HOST[:PORT], with commas.  Gives defaults for the name, the addresses and --data-dir.",
    "secret_file": "File with the cluster's secret from `coord init`, which gives TLS and tokens.  Or set COORD_SECRET.",
    "name": "Name of this node, unique in the cluster and never changed.  {host} means the machine's name, also in other settings.",
    "data_dir": "Directory for this node's data.  [default with --nodes: /var/lib/coord]",
    "engine": "Instead of --data-dir: URL of a PostgreSQL that keeps the data of all nodes.  Prefer --engine-file.",
    "engine_file": "File with this URL, which may have a password.",
    "listen": "host:port on which this node listens for clients and other nodes.  [default: 127.0.0.1:7400, or as in --nodes]",
    "peer_listen": "host:port on which this node listens for other nodes.  [default: --listen]",
    "advertise": "host[:port] at which clients reach this node.  Required if --listen is 0.0.0.0.  [default: --listen]",
    "peer_advertise": "host[:port] at which other nodes reach this node.  [default: --peer-listen, or --advertise]",
    "http": "host:port for the web page, /livez, /readyz and /metrics.  [default: none]",
    "console": "URL of the console, to which the web page links.  [default: none]",
    "init": "Form a new cluster of --founders.  Set it on one node only.  Later starts ignore it.",
    "founders": "Names of the first nodes, with commas.  Needs --init, or --join with the addresses of all.  [default: this node]",
    "join": "host:port of nodes of the cluster to join, with commas.  For a new cluster: of the node with --init, or of all.",
    "replace": "Replace the node with this name, whose data is lost.  Needs --join and an empty directory.",
    "quick_start": "For tests: a new cluster does not wait 30 s, and has small fencing tokens.  Unsafe if data is lost.",
    "replace_credentials": "On a database whose cluster has another secret: use this node's.  The refusal names the number.",
    "hold_version": "During an upgrade: keep the cluster at this machine version (6 or more), so that you can go back.",
    "token_file": "File with the cluster's access token.  [env: COORD_TOKEN_FILE]",
    "access_file": "File with tokens for clients, each with a role and namespaces.  [default: the cluster's token is for all]",
    "audit_topic": "Also publish the audit log to this topic, such as /audit.  [default: none]",
    "insecure": "Allow other machines to connect without TLS and an access token, and allow TLS without --tls.ca.",
    "tls.cert": "Certificate of this node (PEM).",
    "tls.key": "Private key of --tls.cert (PEM).",
    "tls.ca": "Certificate authority that must have signed the certificates of other nodes (PEM).",
    "tls.hosts": "With a secret: more host names for the certificate, for browsers, curl and Prometheus, with commas.",
    "tls.lifetime": "With a secret: how long the node's certificate is valid.  It renews it after a third.  [default: 7d]",
    "raft.tick": "Clock tick of Raft.  Election timeout and heartbeat must be multiples of it.  [default: 50ms]",
    "raft.election_timeout": "A follower that does not hear from the leader for this time starts an election.  [default: 300ms]",
    "raft.heartbeat": "Interval between the heartbeats of a leader.  [default: 50ms]",
    "limits.client_connections_max": "Maximum number of client connections.  [default: 10000]",
    "limits.requests_in_flight_max": "Maximum number of unanswered requests per connection.  [default: 4096]",
    "limits.client_frame_bytes_max": "Maximum size of a message from a client, in bytes.  [default: 1048576]",
    "limits.peer_frame_bytes_max": "Maximum size of a message from a node, in bytes.  [default: 16777216]",
    "limits.client_unread_bytes_max": "A client that leaves more than this many bytes unread is disconnected.  [default: 16777216]",
    "limits.peer_unsent_bytes_max": "Drop messages to a node that leaves more than this many bytes unread.  [default: 33554432]",
    "limits.handshake_timeout": "Maximum time for the handshake of a new connection.  [default: 5s]",
    "snapshots.entries": "Take a snapshot after this many log entries.  [default: 50000]",
    "snapshots.bytes": "Take a snapshot after this many bytes of log entries.  [default: 67108864]",
    "snapshots.trailing_entries": "Keep at most this many log entries before a snapshot, for nodes that lag.  [default: 10000]",
    "snapshots.trailing_bytes": "Keep at most this many bytes of these entries.  [default: 16777216]",
    "storage.reserve_bytes": "Bytes in each of two disk reserves, for votes and releases on a full disk.  [default: 8388608]",
    "storage.low_bytes": "Free disk space that the node needs to accept new commands, in bytes.  [default: 67108864]",
    "storage.quota_bytes": "Maximum size of the data directory, in bytes.  [default: 0, no limit]",
}
SWITCHES = frozenset({"init", "insecure", "quick_start", "replace"})
#: These settings are not available as flags, because every user of the machine could read them.
SECRETS = frozenset({"token", "secret"})


def config_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --config and a flag for every setting."""
    for key, text in reversed(tuple(KEYS.items())):
        names = (f"--{key.replace('_', '-')}", _parameter_name(key))
        if key in SWITCHES:
            command = click.option(*names, is_flag=True, default=None, help=text)(command)
        else:
            command = click.option(*names, help=text)(command)
    return click.option(
        "--config",
        "config_file",
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        envvar="COORD_CONFIG",
        help="Configuration file (TOML).  [env: COORD_CONFIG]",
    )(command)


def flags_by_key(flags: Mapping[str, object]) -> dict[str, object]:
    """Return the flags by setting, as `load_config` needs them."""
    return {key: flags[_parameter_name(key)] for key in KEYS}


def _parameter_name(key: str) -> str:
    return key.replace(".", "__")


@click.command(
    epilog="""\b
Examples:
  COORD_SECRET=... coord server --nodes 10.0.0.1,10.0.0.2,10.0.0.3
  coord server --name n1 --data-dir n1 --listen 127.0.0.1:7401 --init --founders n1,n2,n3
  coord server --name n2 --data-dir n2 --listen 127.0.0.1:7402 --join 127.0.0.1:7401
  coord server --name n3 --data-dir n3 --listen 127.0.0.1:7403 --join 127.0.0.1:7401
  coord server --config /etc/coord/coord.toml
  coord server --engine postgresql://coord@db.example.com/coord""",
)
@config_options
@pass_settings
def server(settings: Settings, /, config_file: Path | None, **flags: object) -> None:
    """Run one node of a cluster, until SIGTERM or SIGINT.  SIGHUP makes it read its secret, tokens and certificates again.

    To form a cluster, give all nodes the same COORD_SECRET (`coord init` makes one) and the same --nodes.  A new cluster is
    ready after 30 s, when programs can no longer hold locks of an earlier one that has lost its data.

    Without --nodes, start one node with --init and --founders, and all others with --join and the address of the first one.
    Or start all nodes with the same --founders, and --join with all addresses: then they can share one configuration file.
    The same command starts a node again later.  To add a node to a running cluster, use --join with the address of any node.

    If a node has lost its data, start it on an empty directory with --join ADDRESS --replace, and without --init.

    With --engine, nodes need no disk, and no settings to form a cluster: all nodes with the same database are one.

    Each setting can also come from the environment (COORD_RAFT__ELECTION_TIMEOUT) or from the configuration file.  Flags override
    the environment, and the environment overrides the file.  `coord config show --origin` shows where each value comes from.
    """
    from coord_core.config import load_config

    config = load_config(config_file, environ=os.environ, flags=_with_global_token(settings, flags_by_key(flags)))
    from coord_core.cli.logs import log_as_node

    log_as_node(settings)
    try:
        _serve(config)
    except DataDirInUse as error:
        if not os.environ.get("NOTIFY_SOCKET"):
            raise
        # The unit gives up after the usual exit code.  But a predecessor whose disk hangs ends by itself, when the disk answers.
        advice = "If that process is this node's predecessor and its disk hangs, repair the disk: systemd keeps trying"
        raise CommandFailed(Exit.NOT_ACQUIRED, f"{error.message}.  {advice}") from error


def _serve(config: ServerConfig) -> None:
    from coord_core.server.process import serve

    if not config.audit_topic:
        serve(config)
        return
    from coord_core.cli.audit_topic import AuditTopic

    serve(config, AuditTopic)


def _with_global_token(settings: Settings, flags: dict[str, object]) -> dict[str, object]:
    """Let `coord --token-file F server` mean the same as `coord server --token-file F`."""
    if flags["token_file"] is None and settings.token_file != os.environ.get("COORD_TOKEN_FILE"):
        flags["token_file"] = settings.token_file
    return flags
