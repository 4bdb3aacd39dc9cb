"""Reads the URL of an engine: a SQLAlchemy URL, with coord's own options in its query."""

import re
from dataclasses import dataclass
from typing import Literal, cast
from urllib.parse import urlsplit

from sqlalchemy import URL, make_url
from sqlalchemy.exc import ArgumentError

from coord_core import typos
from coord_core.errors import InvalidConfig

Replication = Literal["synchronous", "asynchronous"]

#: The drivers that coord is written for.  A URL of another program, such as Airflow, may name another one.
_DRIVERS = {
    "postgresql": "postgresql+psycopg",
    "postgres": "postgresql+psycopg",
    "mysql": "mysql+pymysql",
    "mariadb": "mariadb+pymysql",
}
#: Finds the start of the URL's query: a "?" that is followed by a name and "=".  So a plain "?" in a password is skipped.
_QUERY_START = re.compile(r"\?(?=\w+=)")
_SCHEMA, _REPLICATION = "coord_schema", "coord_replication"
#: Connection pool options of Prisma, Supabase and Rails, which an application's URL may contain.  libpq refuses them.
_APPLICATION_POOL_OPTIONS = ("connection_limit", "pgbouncer", "pool_timeout", "supa", "pool")
#: The maximum length of an identifier in PostgreSQL.
_NAME_BYTES_MAX = 63


@dataclass(frozen=True, slots=True)
class EngineOptions:
    """The location of the storage, and the options that the operator has declared for it."""

    url: URL
    #: The schema of coord's tables; used only with PostgreSQL.
    schema: str = "coord"
    #: The replication mode that the URL declares for the database; None if it declares none.
    replication: Replication | None = None


def parse(text: str) -> EngineOptions:
    """Return the options in an engine's URL.  Raises `InvalidConfig`, without the URL, which has a password."""
    if _QUERY_START.split(text, maxsplit=1)[0].count("@") > 1:
        # Refuse a second "@".  Otherwise a part of the password would be parsed as the host, and the host is logged.
        raise _config_error(
            "the engine's URL has an @ in the user or password: write @ as %40, : as %3A, / as %2F and % as %25 there"
        )
    try:
        url = make_url(_with_hosts_in_query(text.strip()))
    except ArgumentError, ValueError:
        message = "the engine's URL is not valid; it looks like postgresql://user:password@host:5432/database"
        raise InvalidConfig(message, faults=[message]) from None
    unknown = sorted(key for key in url.query if key.startswith("coord_") and key not in (_SCHEMA, _REPLICATION))
    if unknown:
        raise _config_error(f"the engine's URL has the unknown option {unknown[0]}; there are {_SCHEMA} and {_REPLICATION}")
    _check_own_options(text.strip(), url)
    schema, replication = _option(url, _SCHEMA) or "coord", _option(url, _REPLICATION)
    if len(schema.encode()) > _NAME_BYTES_MAX or "\0" in schema:
        raise _config_error(f"{_SCHEMA} in the engine's URL has more than {_NAME_BYTES_MAX} bytes, or a zero byte")
    if replication not in (None, "synchronous", "asynchronous"):
        raise _config_error(f"{_REPLICATION} in the engine's URL must be synchronous or asynchronous")
    url = url.difference_update_query([_SCHEMA, _REPLICATION])
    url = url.set(drivername=_DRIVERS.get(url.get_backend_name(), url.drivername))
    if url.get_backend_name() == "postgresql":
        url = _without_non_libpq_options(url)
    return EngineOptions(url, schema, cast(Replication | None, replication))


def _without_non_libpq_options(url: URL) -> URL:
    """Return the URL of an application without the options that only its own driver knows."""
    query = {name: value for name, value in url.query.items() if name not in _APPLICATION_POOL_OPTIONS}
    # Ignore only "public", which is Prisma's default.  With any other value, the user may have meant `coord_schema`.
    if query.get("schema") == "public":
        del query["schema"]
    if "ssl" in query and "sslmode" not in query:  # JDBC and asyncpg use `ssl` for what libpq calls `sslmode`
        mode = query.pop("ssl")
        query["sslmode"] = "require" if mode == "true" else mode
    return url.set(query=query)


def _check_own_options(text: str, url: URL) -> None:
    """Refuse typos in coord's own options.  With another schema, the node would start a cluster of its own."""
    for name in (_SCHEMA, _REPLICATION):
        if f"{name}=" in text.lower() and not url.query.get(name):
            raise _config_error(f"{name} in the engine's URL is empty, or in the wrong place: write ?{name}=VALUE&OTHER=VALUE")
    written = re.search(f"[?&]{_SCHEMA}=([^&]*)", text)
    if written and (typo := typos.in_namespace(written[1].replace("+", " "))):
        raise _config_error(f"{_SCHEMA} in the engine's URL {typo}")


def _option(url: URL, name: str) -> str | None:
    value = url.query.get(name)
    if isinstance(value, tuple):
        raise _config_error(f"the engine's URL has {name} more than once")
    return value


def _with_hosts_in_query(text: str) -> str:
    """Move the hosts of `//user@one:5432,two:5432/db`, as libpq writes several, to where SQLAlchemy leaves them to libpq."""
    scheme, separator, rest = text.partition("://")
    location, slash, path = rest.partition("/")
    user, at, hosts = location.rpartition("@")
    if "," not in hosts:
        return text
    path, _, query = path.partition("?")
    # An IPv6 address is written in brackets.
    found = [urlsplit(f"//{host}") for host in hosts.split(",")]
    names, ports = ",".join(host.hostname or "" for host in found), ",".join(str(host.port or "") for host in found)
    return f"{scheme}{separator}{user}{at}{slash}{path}?host={names}&port={ports}{'&' if query else ''}{query}"


def _config_error(message: str) -> InvalidConfig:
    return InvalidConfig(message, faults=[message])
