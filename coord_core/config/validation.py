"""Checks the settings of a node, also against each other.  Each message says what to change."""

import re
from collections.abc import Iterator
from dataclasses import fields
from typing import TYPE_CHECKING, Final

from coord_core.config.text_files import without_comments
from coord_core.config.values import is_loopback, parse_address
from coord_core.errors import InvalidConfig
from coord_core.protocol.base import PATH_BYTES_MAX
from coord_core.protocol.commands import WINDOW_REQUESTS_MAX
from coord_core.protocol.members import START_EMPTY
from coord_core.protocol.messages import CLIENT_FRAME_BYTES_MAX, MACHINE_VERSION_MIN

if TYPE_CHECKING:
    from coord_core.config.model import ServerConfig

#: The pattern of a valid node name.
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
#: Hosts that mean all interfaces: a node can listen on them, but nobody can connect to them.
WILDCARDS: Final = ("", "0.0.0.0", "::")
#: The smallest disk reserve: enough for a checkpoint of an idle node and a few transactions.
RESERVE_BYTES_MIN: Final = 1024 * 1024
#: The limits for the lifetime of a certificate that a node issues itself.  A certificate's dates have a resolution of one second.
LIFETIME_MS_MIN, LIFETIME_MS_MAX = 3_000, 365 * 86_400_000
_HOST_PATTERN = re.compile(r"[A-Za-z0-9*_:][A-Za-z0-9_.:-]{0,252}")
#: URL schemes of the supported shared databases, without a driver suffix.
ENGINES: Final = ("postgresql", "mysql", "mariadb", "etcd")
#: Words that manuals and templates have in place of an access token.
EXAMPLE_TOKENS: Final = frozenset({"token", "secret", "password", "changeme", "change-me", "your-token", "my-token", "api-token"})
#: Advice in error messages for an initial member of the cluster that starts on an empty directory.
LOST_FOUNDER: Final = (
    "a founder that has lost its disk must start on an empty directory with --join ADDRESS --replace, without --init"
)


def faults_of(config: ServerConfig) -> list[str]:
    """Return every error in the settings."""
    return [
        *_identity_errors(config),
        *_engine_errors(config),
        *_address_errors(config),
        *_bootstrap_errors(config),
        *_security_errors(config),
        *_audit_errors(config),
        *_console_errors(config),
        *_number_errors(config),
        *_storage_errors(config),
    ]


def refuse(faults: list[str]) -> None:
    if faults:
        raise InvalidConfig("the configuration has faults:\n" + "\n".join(f"  - {fault}" for fault in faults), faults=faults)


def is_example_token(token: str) -> bool:
    """Return whether a token is a placeholder, such as `<TOKEN>`, or is shortened as in the manual."""
    text = without_comments(token).strip("\"'<>${}").lower().replace("_", "-")
    return text in EXAMPLE_TOKENS or bool(re.fullmatch(r"[a-z0-9-]{0,12}\.\.\.", text))


def _identity_errors(config: ServerConfig) -> Iterator[str]:
    if not config.name:
        yield "name is missing: give the addresses of all nodes with nodes, or a name that no other node of the cluster has"
    elif not NAME.fullmatch(config.name):
        yield f"name {config.name!r} must be 1 to 64 letters, digits, dots, dashes or underscores, a letter or digit first"
    if config.data_dir is None and not config.has_engine:
        yield "data_dir is missing: give a directory for this node's data, or the URL of a database with engine"


def _engine_errors(config: ServerConfig) -> Iterator[str]:
    """Yield the settings that do not go together with an engine.  No message has the URL, because it may have a password."""
    if not config.has_engine:
        return
    if config.engine and config.engine_file is not None:
        yield "engine and engine_file exclude each other"
    if config.engine and (fault := engine_url_error(config.engine)):
        yield f"engine: {fault}"
    if config.data_dir is not None:
        yield "engine and data_dir exclude each other: with engine, the log is in the database, and the node needs no disk"
    for key in ("init", "founders", "join", "replace"):
        if getattr(config, key):
            yield f"engine and {key} exclude each other: the first node makes the cluster, and all others find it in the database"
    for key in ("peer_listen", "peer_advertise"):
        if getattr(config, key):
            yield f"engine and {key} exclude each other: with engine, nodes connect to each other where clients do"
    if config.storage != type(config.storage)():
        yield "engine and the settings in [storage] exclude each other: they are for the disk of a data_dir"


def engine_url_error(url: str) -> str:
    """Return what is wrong with the URL of an engine, without the URL itself; empty if it can be one."""
    scheme, separator, rest = url.partition("://")
    if separator and rest and scheme.partition("+")[0] in (*ENGINES, "postgres"):
        return ""
    return f"expected a URL that starts with {'://, '.join(ENGINES)}://, such as postgresql://user:password@host/database"


def _address_errors(config: ServerConfig) -> Iterator[str]:
    for key in ("listen", "peer_listen", "advertise", "peer_advertise", "http"):
        value = getattr(config, key)
        if value and (fault := _address_error(value, advertised=key.endswith("advertise"))):
            yield f"{key} {value!r}: {fault}"
    for address in config.join:
        if fault := _address_error(address, advertised=True):
            yield f"join {address!r}: {fault}"
    if not config.listen:
        yield "listen is missing: give host:port"
    if _is_wildcard(config.listen) and not config.advertise:
        yield f"advertise is missing: listen {config.listen!r} means all interfaces, so set the host:port for clients"
    if _is_wildcard(config.peer_listen) and not config.peer_advertise:
        yield f"peer_advertise is missing: peer_listen {config.peer_listen!r} means all interfaces, so set host:port for nodes"


def _address_error(value: str, *, advertised: bool) -> str | None:
    try:
        host, port = parse_address(value)
    except ValueError as error:
        return str(error)
    if advertised and (host in WILDCARDS or port == 0):
        return "expected a host and port to which others can connect"
    return None


def _is_wildcard(address: str) -> bool:
    return bool(address) and host_of(address) in WILDCARDS


def host_of(address: str) -> str | None:
    """Return the host of an address; None if the address is invalid."""
    try:
        return parse_address(address)[0]
    except ValueError:
        return None


def _bootstrap_errors(config: ServerConfig) -> Iterator[str]:
    if config.init and config.join:
        yield (
            "init and join exclude each other: set init on the one node that forms the cluster, and join on all others.  If this "
            f"node has lost its data, {START_EMPTY}; --join then overrides init in the configuration file"
        )
    if config.founders and not config.init and not config.join:
        yield "founders needs join, with the addresses of all nodes: then all nodes can have the same settings"
    if config.init and config.founders and config.name not in config.founders:
        yield f"name {config.name!r} is not among the founders ({', '.join(config.founders)}): the node with init is one of them"
    if any("{" in name for name in config.founders):
        yield "founders must have the names of all founders, without {host} or {name}: otherwise the nodes wait for each other"
    if config.replace and config.init:
        yield f"replace and init exclude each other: if this node has lost its data, {START_EMPTY}"
    elif config.replace and not config.join:
        yield "replace needs join: give the address of a node of the cluster"
    for name in sorted({name for name in config.founders if config.founders.count(name) > 1}):
        yield f"founder {name!r} is named twice: give every node a unique name"


def _security_errors(config: ServerConfig) -> Iterator[str]:
    tls = config.tls
    if (tls.cert is None) != (tls.key is None):
        yield "tls.cert and tls.key go together: set both or none"
    if tls.ca is not None and not tls.enabled:
        yield "tls.ca needs tls.cert and tls.key"
    if config.token and config.token_file is not None:
        yield "token and token_file exclude each other"
    if config.secret and config.secret_file is not None:
        yield "secret and secret_file exclude each other"
    if config.has_secret and tls.enabled and tls.ca is None:
        yield "a secret together with tls.cert needs tls.ca, with which the nodes verify each other"
    elif tls.enabled and tls.ca is None and not config.insecure:
        yield (
            "tls.ca is missing, so any client could pose as a node: set it to the certificate of the authority that signs those of "
            "your nodes, or, in a network that you trust, set insecure"
        )
    if not config.has_secret and (tls.hosts or tls.lifetime_ms != type(tls)().lifetime_ms):
        yield "tls.hosts and tls.lifetime need a secret: they are for the certificate that the node makes from it"
    if not LIFETIME_MS_MIN <= tls.lifetime_ms <= LIFETIME_MS_MAX:
        yield "tls.lifetime must be from 3s to 365d"
    for host in tls.hosts:
        if not _HOST_PATTERN.fullmatch(host) or host.count(":") == 1:
            yield f"tls.hosts {host!r} is neither an address nor a host name; write it without a port"
    has_token = bool(config.token) or config.token_file is not None or config.has_secret
    if config.access_file is not None and not has_token:
        yield "access_file needs token_file or a secret: a token for nodes and administrators"
    if config.insecure or (config.has_tls and has_token):
        return
    missing = [what for what, there in (("tls.cert and tls.key", tls.enabled), ("token_file", has_token)) if not there]
    for key in ("listen", "peer_listen", "http"):
        address = getattr(config, key)
        if address and not _is_loopback(address):
            yield (
                f"{key} {address!r} can be reached from other machines without {' and '.join(missing)}: set COORD_SECRET "
                f"(`coord init` makes one), or {' and '.join(missing)} (`coord tls` makes these files), or listen on 127.0.0.1, "
                "or, in a network that you trust, set insecure"
            )


def _console_errors(config: ServerConfig) -> Iterator[str]:
    if config.console and not config.console.startswith(("http://", "https://")):
        yield f"console {config.console!r} must be a URL, such as https://coord.example.com"


def _audit_errors(config: ServerConfig) -> Iterator[str]:
    topic = config.audit_topic
    if topic and not (topic.startswith("/") and len(topic) > 1 and topic.isprintable() and len(topic.encode()) <= PATH_BYTES_MAX):
        yield f"audit_topic {topic!r} must be the path of a topic, such as /audit"


def _is_loopback(address: str) -> bool:
    host = host_of(address)
    return host is None or is_loopback(host)  # an invalid address is reported elsewhere


def _number_errors(config: ServerConfig) -> Iterator[str]:
    raft, limits = config.raft, config.limits
    for section, values in (("raft", raft), ("limits", limits), ("snapshots", config.snapshots)):
        for one in fields(values):
            if getattr(values, one.name) <= 0:
                yield f"{section}.{one.name.removesuffix('_ms')} must be more than 0"
    if raft.tick_ms > 0:
        for name in ("election_timeout_ms", "heartbeat_ms"):
            if getattr(raft, name) % raft.tick_ms:
                yield f"raft.{name.removesuffix('_ms')} ({getattr(raft, name)}ms) is not a multiple of raft.tick ({raft.tick_ms}ms)"
    if raft.election_timeout_ms < 3 * raft.heartbeat_ms:
        yield f"raft.election_timeout ({raft.election_timeout_ms}ms) is below 3 x raft.heartbeat ({raft.heartbeat_ms}ms)"
    if config.hold_version and config.hold_version < MACHINE_VERSION_MIN:
        yield (
            f"hold_version is {config.hold_version}, but must be at least {MACHINE_VERSION_MIN}: remove it.  If other nodes still "
            "run a release before 0.9.0, upgrade all nodes to 0.9.0 first"
        )
    if limits.requests_in_flight_max < 4 * WINDOW_REQUESTS_MAX:
        yield f"limits.requests_in_flight_max must be at least {4 * WINDOW_REQUESTS_MAX}"
    if limits.client_frame_bytes_max < CLIENT_FRAME_BYTES_MAX // 2:
        yield f"limits.client_frame_bytes_max must be at least {CLIENT_FRAME_BYTES_MAX // 2}"
    if limits.peer_frame_bytes_max < limits.client_frame_bytes_max:
        yield "limits.peer_frame_bytes_max is below limits.client_frame_bytes_max: nodes must pass on what clients may send"


def _storage_errors(config: ServerConfig) -> Iterator[str]:
    storage = config.storage
    if storage.reserve_bytes < RESERVE_BYTES_MIN:
        yield f"storage.reserve_bytes must be at least {RESERVE_BYTES_MIN}"
    if storage.low_bytes < 2 * storage.reserve_bytes:
        yield f"storage.low_bytes ({storage.low_bytes}) is below 2 x storage.reserve_bytes ({storage.reserve_bytes})"
    least = 2 * (storage.low_bytes + storage.reserve_bytes)
    if storage.quota_bytes and storage.quota_bytes < least:
        yield f"storage.quota_bytes must be 0 (none) or at least 2 x (storage.low_bytes + storage.reserve_bytes), here {least}"
