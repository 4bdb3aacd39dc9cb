"""Turns an Airflow connection into the URL of a cluster.  The connection's fields:

    host       the nodes, "h1:7400,h2:7400,h3:7400"; or a URL without its token, which replaces port, schema and extra
    port       port of the nodes that are listed without one
    schema     the namespace
    password   the access token
    extra      ttl, timeout, token_file, and for TLS trust, tls, ca, cert, key

Rule: no mistake in a connection may turn TLS off, because the access token would be sent unencrypted.  So an unknown extra is
refused if it looks like an option for TLS or the token.  Others only cause a warning, because people also keep notes there.  No
mistake may select other locks either, so a typo in the namespace is refused, and so is a namespace among the extras.
"""

import difflib
import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import IPv6Address
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from airflow.sdk import Connection

from coord_core import typos
from coord_core.errors import InvalidUrl
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core.client.url import ClientUrl

logger = logging.getLogger(__name__)
escape_log(__name__)

_TLS_OPTIONS = ("trust", "ca", "cert", "key")
_DURATIONS = ("ttl", "timeout")
_OPTIONS = (*_DURATIONS, "token_file", *_TLS_OPTIONS)
_KNOWN_EXTRAS = (*_OPTIONS, "tls")

#: Matches option names that concern TLS or the access token, including those of other programs.
_SECURITY_PATTERN = re.compile(
    r"tls|ssl|https|secure|encrypt|verif|cert|crt|token|passw|secret|pem|(^|_)(ca|key)(_|$|file|path|bundle|dir)"
)
_SECURITY_OPTIONS = ("token_file", "tls", *_TLS_OPTIONS)

_NAMESPACE_NAMES = ("namespace", "schema", "ns", "coord_namespace")

_BOOLEANS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False, "": False}

_URL_AND_FIELDS_MESSAGE = (
    "the connection's host is a whole URL: write port, namespace and options into the URL, and leave their fields empty"
)
_INVALID_HOST_MESSAGE = "the connection's host must list only nodes: write the namespace as its schema, and options as its extras"
_TOKEN_IN_HOST_MESSAGE = (
    "the token must be the connection's password, because Airflow shows the host and the login; in a URI, write coord://:TOKEN@host"
)


def parse_connection(connection: Connection) -> ClientUrl:
    """Return the cluster's URL, and log a warning that names ignored extras.  Raises `InvalidUrl`."""
    from coord_core.client.url import parse_url

    url = parse_url(url_of(connection))
    unknown = [name for name in connection.extra_dejson if name not in _KNOWN_EXTRAS]
    if unknown:
        logger.warning(
            "the connection %s has unknown extras, which have no effect: %s; coord knows %s",
            connection.conn_id,
            ", ".join(unknown),
            ", ".join(_KNOWN_EXTRAS),
        )
    return url


def url_of(connection: Connection) -> str:
    """Return the URL that a connection's fields describe.  Raises `InvalidUrl` if a field is wrong or would be ignored."""
    extra = connection.extra_dejson
    options, tls = _url_options(extra), _parse_boolean("tls", extra.get("tls"))
    scheme, is_url, rest = (connection.host or "").partition("://")
    if is_url and (connection.port or connection.schema or tls or options):
        raise InvalidUrl(_URL_AND_FIELDS_MESSAGE, part="url")
    if (connection.login and not connection.password) or "@" in (rest or scheme).partition("/")[0]:
        raise InvalidUrl(_TOKEN_IN_HOST_MESSAGE, part="token")
    _check_namespace(connection)
    if not is_url:
        # Airflow makes the scheme of a URI the connection's type.
        wants_tls = connection.conn_type == "coords" or tls or any(name in options for name in _TLS_OPTIONS)
        scheme = "coords" if wants_tls else "coord"
        rest = f"{_format_nodes(connection)}/{quote(connection.schema or '')}?{urlencode(options, quote_via=quote)}"
    token = f"{quote(connection.password, safe='')}@" if connection.password else ""
    return f"{scheme}://{token}{rest}"


def _check_namespace(connection: Connection) -> None:
    """Refuse a typo in the schema, and a namespace among the extras: tasks would take other locks than they should."""
    schema = connection.schema or ""
    if typo := typos.in_namespace(schema, is_encoded=False):
        hint = " (the connection's host can be a whole URL)" if schema.isprintable() else ""
        raise InvalidUrl(f"the connection's schema {typo}{hint}", part="namespace")
    for name, value in connection.extra_dejson.items():
        is_namespace = difflib.get_close_matches(name.strip().lower(), _NAMESPACE_NAMES, n=1, cutoff=0.8)
        if is_namespace and value and str(value).strip("/") != schema.strip("/"):
            message = f"the connection's extra {name[:40]!r} has no effect: remove it; the namespace is the connection's schema"
            raise InvalidUrl(message, part="namespace")


def _format_nodes(connection: Connection) -> str:
    """Return the nodes with their ports.  A namespace may follow them if nothing would be appended to it."""
    nodes, slash, path = (connection.host or "").rstrip("/").partition("/")
    if "?" in nodes + path or (path and connection.schema):
        raise InvalidUrl(_INVALID_HOST_MESSAGE, part="host")
    return ",".join(_with_port(node.strip(), connection.port) for node in nodes.split(",")) + slash + path


def _url_options(extra: Mapping[str, Any]) -> dict[str, str]:
    """Return the options for the URL.  Forms store an empty field as None or ""."""
    for name in extra:
        if name not in _KNOWN_EXTRAS and _concerns_security(name):
            raise InvalidUrl(_unknown_extra_message(name), part="options", option=name[:40])
    return {name: _format_option(name, extra[name]) for name in _OPTIONS if extra.get(name)}


def _concerns_security(name: str) -> bool:
    """Return whether the name looks like an option for TLS or the access token, also with swapped or missing letters."""
    plain = re.sub(r"(?<=[a-z])(?=[A-Z])|[^A-Za-z]+", "_", name).lower()
    return (
        _SECURITY_PATTERN.search(plain) is not None
        or bool(difflib.get_close_matches(plain, _SECURITY_OPTIONS, n=1, cutoff=0.75))
        or any(sorted(plain) == sorted(option) for option in _SECURITY_OPTIONS)
    )


def _unknown_extra_message(name: str) -> str:
    return (
        f"the connection has an unknown extra {name[:40]!r}. It is refused because TLS might be off without it. For TLS, use the"
        " extras tls, ca, cert and key, or trust; for the token, the connection's password or the extra token_file"
    )


def _format_option(name: str, value: object) -> str:
    """Return the value as text for a URL."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if isinstance(value, str) or (is_number and name in _DURATIONS):
        return str(value)
    what = "a duration, such as 15s" if name in _DURATIONS else "text" if name == "trust" else "the path of a file"
    raise InvalidUrl(f"the connection's extra {name!r} must be {what}, not {value!r:.40}", part="options", option=name)


def _parse_boolean(name: str, value: object) -> bool:
    known = _BOOLEANS.get("" if value is None else str(value).strip().lower())
    if known is None:
        raise InvalidUrl(f"the connection's extra {name!r} must be true or false, not {value!r:.40}", part="options", option=name)
    return known


def _with_port(node: str, port: int | None) -> str:
    with suppress(ValueError):  # Airflow removes the brackets from the host of a URI
        node = f"[{IPv6Address(node)}]"
    has_one = ":" in node.rpartition("]")[2]  # Skip the colons of an IPv6 address, which is in brackets.
    return node if has_one or not port else f"{node}:{port}"
