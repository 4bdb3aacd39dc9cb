"""The node of this machine or container, as commands find it: its settings, its secrets, and the URL of its cluster."""

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from coord_core.client.url import ClientUrl
from coord_core.config import ServerConfig, parse_address, read_settings
from coord_core.config.own_address import entry_of
from coord_core.config.secret import secrets_in
from coord_core.config.validation import WILDCARDS, host_of
from coord_core.config.values import is_loopback
from coord_core.errors import InvalidConfig

if TYPE_CHECKING:
    from coord_core.config.derived import Derived

#: Where `coord install` puts a node's configuration.
CONFIG_FILE: Final = Path("/etc/coord/coord.toml")
NO_SECRET: Final = "the cluster's secret is missing: set COORD_SECRET or COORD_SECRET_FILE, or run this as root on a node"
#: Each node has at least one of these settings.
NODE_KEYS: Final = ("nodes", "data_dir", "engine", "engine_file")


@dataclass(frozen=True, slots=True)
class OwnSecrets:
    config: ServerConfig
    #: The cluster's secrets, the newest last.
    secrets: list[Derived]

    def newest(self) -> OwnSecrets:
        """Keep only the newest secret, for uses that outlast a command.

        During a rotation, only the oldest is known to all nodes.
        """
        return OwnSecrets(self.config, self.secrets[-1:])


class OwnHosts:
    """The hosts at which others reach this machine's node.  Early in a boot, the machine may not have its address yet."""

    def __init__(self, config: ServerConfig) -> None:
        self._config = config
        self._advertised = config.advertise

    def get(self) -> tuple[str, ...]:
        return (*self._possible_hosts(), *self._config.tls.hosts)

    def _possible_hosts(self) -> list[str]:
        follows_route = self._config.has_engine and host_of(self._config.listen) in WILDCARDS
        if follows_route and not self._advertised:
            # The node takes its address from the route to the database, so look again until there is one.
            self._advertised = (own_config() or self._config).advertise
        if self._advertised and (host := host_of(self._advertised)):
            return [host]
        # The node is one of these.  To find out which one could take a name server's timeout.
        return [*self._listening_hosts(), *(entry_of(each).host for each in self._config.nodes)]

    def _listening_hosts(self) -> list[str]:
        """Return the host in `listen`, if other machines can connect to it."""
        host = host_of(self._config.listen)
        if host is None or host in WILDCARDS or is_loopback(host):
            return []
        return [host]


def own_config_file() -> Path | None:
    """Return the file that COORD_CONFIG names, or else the installed one if it exists."""
    if named := os.environ.get("COORD_CONFIG"):
        return Path(named)
    return CONFIG_FILE if os.path.exists(CONFIG_FILE) else None


def has_node_variables() -> bool:
    """Return whether the environment describes a node, as in a container."""
    return any(f"COORD_{key.upper()}" in os.environ for key in NODE_KEYS)


def own_config() -> ServerConfig | None:
    """Return the settings of the node's file and the environment; None if there is no node.  Invalid ones have their defaults."""
    file = own_config_file()
    return read_settings(file, environ=node_environment())[0] if file or has_node_variables() else None


def node_environment() -> dict[str, str]:
    """Return the environment without COORD_TOKEN_FILE, which has the user's own access token."""
    return {name: value for name, value in os.environ.items() if name != "COORD_TOKEN_FILE"}


def own_secrets() -> OwnSecrets | None:
    """Return the secrets of the environment, or of the node's file; None if there are none, or this user may not read the file's.

    Raises `InvalidConfig` if those of the environment cannot be used.
    """
    file, environ = own_config_file(), os.environ
    is_given = bool(environ.get("COORD_SECRET") or environ.get("COORD_SECRET_FILE"))
    has_file = file is not None and os.access(file, os.R_OK)
    if not is_given and not has_file:
        return None
    config = read_settings(file if has_file else None, environ=environ)[0]
    if not is_given and (not config.has_secret or (config.secret_file and not os.access(config.secret_file, os.R_OK))):
        return None
    from coord_core.config.derived import Derived

    try:
        texts = config.secrets() or secrets_in(environ.get("COORD_SECRET", ""))
    except ValueError as error:
        fault = error.message if isinstance(error, InvalidConfig) else f"COORD_SECRET: {error}"
        raise InvalidConfig(fault, faults=[fault]) from None
    return OwnSecrets(config, [*map(Derived, texts)])


def for_programs(url: ClientUrl, own: OwnSecrets) -> ClientUrl:
    """Return the programs' URL of the newest secret, with all of `nodes`: COORD_URL may be from before a change."""
    if own.config.nodes:
        url = replace(url, addresses=addresses_of(own.config))
    return replace(with_secret(url, own.secrets[-1]), token=own.secrets[-1].program_token)


def url_from_files(config: ServerConfig) -> ClientUrl:
    """Return the URL of a node's cluster, with its token file and its own authority.  A secret is not used."""
    token_file, ca = (os.path.abspath(file) if file else "" for file in (config.token_file, config.tls.ca))
    tls = config.tls.enabled
    return ClientUrl(addresses_of(config), token=config.token, token_file=token_file, tls=tls, ca=ca if tls else "")


def addresses_of(config: ServerConfig) -> tuple[str, ...]:
    """Return where clients reach the cluster, as far as a node's settings name it."""
    if config.nodes:
        return tuple(entry_of(each).address for each in config.nodes)
    addresses = [config.advertise or config.listen, *(config.join if config.shares_port else ())]
    return tuple(dict.fromkeys(filter(_is_connectable, addresses))) or ("127.0.0.1:7400",)


def with_secret(url: ClientUrl, secret: Derived) -> ClientUrl:
    """Return the URL with the administrators' token and the authority of this secret."""
    return replace(url, tls=True, trust=secret.trust, token=secret.token, token_file="", ca="")


def _is_connectable(address: str) -> bool:
    try:
        host, port = parse_address(address)
    except ValueError:
        return False
    return host not in WILDCARDS and port > 0
