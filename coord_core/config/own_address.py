"""Gives a node its name and its addresses, so that all nodes can have the same settings.

With `nodes`, a node finds its own entry in this list.  With an engine and a secret, it needs no list: it takes the address from
which it reaches the database.  All of these are defaults, which the settings themselves override.
"""

import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from coord_core.config.stamps import ONCE, stamp_of
from coord_core.config.validation import NAME, WILDCARDS, host_of
from coord_core.config.values import DEFAULT_PORT, format_address, is_loopback, parse_address, parse_list
from coord_core.errors import InvalidConfig

if TYPE_CHECKING:
    from coord_core.config.model import ServerConfig

DATA_DIR: Final = "/var/lib/coord"
#: Addresses that are reserved for documentation (RFC 5737, RFC 3849), and so match only the default route.  They serve to find this
#: machine's address; nothing is sent to them.
_ROUTE_PROBE_ADDRESSES: Final = ("192.0.2.1", "2001:db8::1")


@dataclass(frozen=True, slots=True)
class NodeEntry:
    name: str
    host: str
    port: int

    @property
    def address(self) -> str:
        return format_address(self.host, self.port)


def entry_of(text: str) -> NodeEntry:
    """Return what `[NAME=]HOST[:PORT]` means.  Raises `ValueError`."""
    name, _, address = text.rpartition("=")
    try:
        host, port = parse_address(address if _has_port(address) else f"{address}:{DEFAULT_PORT}")
    except ValueError:
        host, port = "", 0
    if host in WILDCARDS or not port or not _is_host(host):
        raise ValueError("expected the addresses of the nodes, with commas between them: HOST, HOST:PORT or NAME=HOST:PORT")
    name = name or host.replace(":", "-").lstrip("-") + ("" if port == DEFAULT_PORT else f"-{port}")
    if not NAME.fullmatch(name):
        raise ValueError("expected NAME=HOST, with a name of 1 to 64 letters, digits, dots, dashes or underscores")
    return NodeEntry(name, host, port)


def _is_host(text: str) -> bool:
    return bool(text) and all(each.isascii() and (each.isalnum() or each in "._-:") for each in text)


def _has_port(address: str) -> bool:
    return not address.endswith("]") and (address.count(":") == 1 or address.startswith("["))


def with_ports(config: ServerConfig) -> ServerConfig:
    """Give advertised addresses without a port that of their entry in `nodes`, or else that on which the node listens."""

    def complete(address: str, listen: str) -> str:
        host = address.strip("[]")
        ports = [each.port for each in map(entry_of, config.nodes) if each.host == host]
        if _has_port(address) or not _is_host(host) or host.isdigit() or len(ports) > 1:
            return address  # validation reports it, unless it is complete or empty
        own_port = DEFAULT_PORT if host_of(listen) is None else parse_address(listen)[1]
        return format_address(host, ports[0] if ports else own_port)

    for_nodes = complete(config.peer_advertise, config.peer_listen or config.listen)
    return replace(config, advertise=complete(config.advertise, config.listen), peer_advertise=for_nodes)


def parse_nodes(value: object) -> tuple[str, ...]:
    texts = parse_list(value)
    entries = [*map(entry_of, texts)]
    if not entries:
        raise ValueError("expected the address of at least one node")
    if len({each.name for each in entries}) < len(entries) or len({each.address for each in entries}) < len(entries):
        raise ValueError("expected each name and each address only once")
    return texts


def defaults_of(config: ServerConfig, given: Iterable[str]) -> dict[str, object]:
    """Return the defaults, by key, that follow from the settings with the keys `given`.

    Raises `ValueError` if it is unknown which of `nodes` this node is.
    """
    entries = [entry_of(text) for text in config.nodes]
    has_listen = "listen" in given
    own = _own_entry(entries, config, has_listen=has_listen)
    if own is not None:
        return _defaults_from_entry(own, entries, config)
    if config.has_engine and config.has_secret:
        return _defaults_on_database(config, has_listen=has_listen)
    if not entries:
        return {}

    if not config.advertise:
        raise ValueError(
            f"nodes has no address of this machine ({socket.gethostname()}): add it.  If others reach the machine by an address "
            "that it does not have itself, as behind NAT, set advertise to that address"
        )
    if not _has_port(config.advertise):
        raise ValueError(f"advertise {config.advertise} does not say which of nodes this is: write HOST:PORT")
    raise ValueError(
        f"advertise {config.advertise} is none of nodes, but it must be this node's own address there: correct one of them.  "
        "A load balancer needs no advertise: write its address only into the programs' URL"
    )


def _own_entry(entries: Sequence[NodeEntry], config: ServerConfig, *, has_listen: bool) -> NodeEntry | None:
    """Return this node's entry in `nodes`, or None if it has none.  Raises `ValueError` if that is ambiguous."""
    matches = _entries_for_this_node(entries, config, has_listen=has_listen)
    if not matches:
        return None
    if len(matches) > 1:
        several = ", ".join(each.address for each in matches)
        raise ValueError(f"nodes has several addresses of this machine ({several}): set advertise to the one of this node")

    [own] = matches
    if config.name or config.advertise:
        return own
    if not _resolves_to_several_machines(own.host):
        return own
    if config.has_engine:
        return None
    # Without a shared database, each machine would form its own cluster behind the same URL.
    raise ValueError(f"nodes has {own.host}, which is also the name of other machines: give each node an address")


def _defaults_from_entry(own: NodeEntry, entries: Sequence[NodeEntry], config: ServerConfig) -> dict[str, object]:
    listen = own.address if is_loopback(own.host) else f":{own.port}"
    defaults: dict[str, object] = {"name": own.name, "advertise": own.address, "listen": listen}
    if config.has_engine:
        return defaults

    has_other_name = config.name not in ("", own.name)
    if has_other_name and not config.founders:
        raise ValueError(f"nodes has no node {config.name!r}: leave out name, or write {config.name}={own.address} in nodes")
    if config.init:
        raise _conflict_with_nodes("init")
    if config.peer_listen and not config.join:
        raise _conflict_with_nodes("peer_listen")

    defaults["founders"] = [each.name for each in entries]
    defaults["join"] = [each.address for each in entries]
    defaults["data_dir"] = DATA_DIR
    return defaults


def _conflict_with_nodes(key: str) -> ValueError:
    return ValueError(f"nodes and {key} exclude each other: leave out {key}, or give founders and join instead of nodes")


def _defaults_on_database(config: ServerConfig, *, has_listen: bool) -> dict[str, object]:
    """Return the defaults of a node that keeps its data in a database, and has no entry in `nodes`."""
    listen = config.listen if has_listen else f":{DEFAULT_PORT}"
    defaults: dict[str, object] = {"listen": listen}
    if host_of(listen) in WILDCARDS and not config.advertise:
        host = _reachable_host(config)
        if host:
            defaults["advertise"] = format_address(host, parse_address(listen)[1])
    return defaults


def _entries_for_this_node(entries: Sequence[NodeEntry], config: ServerConfig, *, has_listen: bool) -> list[NodeEntry]:
    if named := [each for each in entries if each.name == config.name]:
        return named
    if config.advertise:
        return [each for each in entries if each.address == config.advertise]
    if has_listen and (host := host_of(config.listen)) is not None:
        same_port = [each for each in entries if each.port == parse_address(config.listen)[1]]
        entries = [each for each in same_port if each.host == host] or same_port or entries
    # Try the host name first: a name server may be slow, or not know a container that has just started.
    machine = socket.gethostname().lower()
    return [each for each in entries if each.host.lower() == machine] or [each for each in entries if _is_local_host(each.host)]


def _is_local_host(host: str) -> bool:
    """Return whether an address of the host is one of this machine's."""
    return any(_is_local_address(family, address) for family, address in _resolve_host(host))


def _resolves_to_several_machines(host: str) -> bool:
    """Return whether the host has addresses of this machine and of others, as a service with several containers does."""
    found = {(family, _is_local_address(family, address)) for family, address in _resolve_host(host)}
    return any((family, False) in found for family, is_own in found if is_own)


def _is_local_address(family: int, address: str) -> bool:
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((address, 0))
        return True
    return False


def _reachable_host(config: ServerConfig) -> str:
    """Return the address from which this machine reaches the database, or else other machines; empty if there is none."""
    database = ""
    if config.engine_file is None or stamp_of(config.engine_file) != ONCE:
        with suppress(InvalidConfig, ValueError):
            database = urlsplit(config.engine_url()).hostname or ""
    for host in filter(None, (database, *_ROUTE_PROBE_ADDRESSES, socket.gethostname())):
        for family, address in _resolve_host(host):
            with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((address, DEFAULT_PORT))  # only chooses the route
                if not is_loopback(own := str(probe.getsockname()[0])) and not own.startswith("fe80:"):
                    return own
    return ""


def _resolve_host(host: str) -> list[tuple[int, str]]:
    try:
        return [(family, str(where[0])) for family, _, _, _, where in socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)]
    except OSError, ValueError:
        return []
