"""Checks the settings that coord relies on and that a connection cannot set.  `database` sets the others."""

import os
import socket
import ssl
from collections.abc import Iterator
from ipaddress import ip_address
from typing import Any

import sqlalchemy as sa
from sqlalchemy import func
from sqlalchemy.exc import DBAPIError

from coord_core.protocol.messages import DatabaseProblem
from coord_core.storage.engine.sql.database import LOGS_STATEMENTS, Database, may_not_set
from coord_core.storage.engine.sql.fence import DOES_NOT_FLUSH, FLUSHES, current_history
from coord_core.storage.engine.sql.options import EngineOptions, Replication
from coord_core.storage.engine.sql.primary import fileno_of
from coord_core.storage.engine.sql.replicas import count_replicas, replication_problems, standby_names
from coord_core.storage.engine.sql.tables import Tables
from coord_core.storage.log_rows import ROW_BYTES_MAX

_DATA_LOSS_WARNING = "Otherwise a crash loses locks that coord has granted"
#: The smallest accepted `max_allowed_packet`.  Escaping may double the size of a log row in a statement, and the row may exceed its
#: own size limit by one large entry.
_PACKET_BYTES_MIN = 4 * ROW_BYTES_MAX


def read_names(connection: sa.Connection, database: Database) -> None:
    """Find out the names of the user and the database, for advice in errors."""
    if database.kind == "postgresql":
        database.user, database.name = connection.execute(sa.select(func.current_user(), func.current_database())).one()


def has_cluster(connection: sa.Connection, tables: Tables) -> bool:
    """Whether a cluster was formed in this database.  The tables may be missing."""
    founding = tables.founding
    exists = sa.inspect(connection).has_table(founding.name, schema=founding.schema)
    return exists and connection.execute(sa.select(func.count()).select_from(founding)).scalar_one() > 0


def find_problems(connection: sa.Connection, database: Database, options: EngineOptions) -> list[DatabaseProblem]:
    """Return what is wrong with the settings now.  docs/database.md has the table of all problems."""
    replication = options.replication
    if database.kind == "postgresql":
        found = [*_timeline_problems(connection, database, replication), *_postgresql_problems(connection, replication)]
    else:
        found = [*_mysql_problems(connection, database.tables, replication)]
    if replication == "synchronous":
        found += replication_problems(connection)
    return [*found, *_tls_problems(connection, options)]


def _tls_problems(connection: sa.Connection, options: EngineOptions) -> Iterator[DatabaseProblem]:
    """By default, the drivers connect without TLS if that fails.  PyMySQL 1.1 does so even if the URL asks for TLS."""
    driver: Any = connection.connection.driver_connection
    query = options.url.query
    if connection.dialect.name == "postgresql":
        is_encrypted, is_wanted = driver.pgconn.ssl_in_use, query.get("sslmode", os.environ.get("PGSSLMODE")) != "disable"
        on, off = "sslmode=verify-full&sslrootcert=FILE", "sslmode=disable"
    else:
        is_encrypted, is_wanted = isinstance(driver._sock, ssl.SSLSocket), "ssl_disabled" not in query
        on, off = "ssl_ca=FILE", "ssl_disabled=true"
    if is_wanted and not is_encrypted and not _is_local(driver):
        yield DatabaseProblem(
            "tls",
            f"the connection to the database is not encrypted. Turn on TLS in the database, and add {on} to the engine's URL. Or "
            f"add {off} if you trust the network",
            "notice",
        )


def _is_local(driver: Any) -> bool:
    with socket.socket(fileno=os.dup(fileno_of(driver))) as copy:
        return copy.family == socket.AF_UNIX or ip_address(copy.getsockname()[0]).is_loopback


def _timeline_problems(connection: sa.Connection, database: Database, replication: Replication | None) -> Iterator[DatabaseProblem]:
    is_exposed = _exposes_wal_timeline(connection)
    if replication == "synchronous":
        database.shows_history = is_exposed
    elif not is_exposed:
        yield DatabaseProblem(
            "timeline",
            "the database does not tell whether another server has taken over. Let coord's role run pg_current_wal_lsn, "
            "pg_walfile_name and pg_control_system. If a failover of the database never loses an acknowledged write, as within one "
            "region of Amazon Aurora, add coord_replication=synchronous to the engine's URL instead. After a failover to another "
            "region or a restore, see docs/database.md",
            "no grants",
        )


def _postgresql_problems(connection: sa.Connection, replication: Replication | None) -> Iterator[DatabaseProblem]:
    if _setting(connection, "fsync") == "off":
        # Only a notice, because a managed service with its own storage layer may not need fsync.
        text = f"the database does not write each transaction to disk: set fsync = on. {_DATA_LOSS_WARNING}"
        yield DatabaseProblem("fsync", text, "notice")
    if replication is not None:
        return
    if _setting(connection, "synchronous_standby_names"):
        yield DatabaseProblem(
            "coord_replication",
            "the database replicates synchronously, but the engine's URL does not say so. So coord must suppose that a failover "
            "of the database loses writes, and ends all sessions then. Add coord_replication=synchronous to the URL if only "
            "synchronous standby servers can take over",
            "notice",
        )
    elif standby_names(connection):
        yield _undeclared_replication_problem("synchronous_standby_names is empty")


def _exposes_wal_timeline(connection: sa.Connection) -> bool:
    """Whether the WAL functions may be used.  Aurora refuses them (github.com/DataDog/integrations-core/issues/20356)."""
    try:
        with connection.begin_nested():
            connection.execute(sa.select(current_history("postgresql"), sa.text("system_identifier FROM pg_control_system()")))
    except DBAPIError as error:
        is_canceled = getattr(error.orig, "sqlstate", None) == "57014"
        if connection.invalidated or is_canceled or connection.execute(sa.select(func.pg_is_in_recovery())).scalar_one():
            raise
        return False
    return True


def _mysql_problems(connection: sa.Connection, tables: Tables, replication: Replication | None) -> Iterator[DatabaseProblem]:
    variables = {name: str(value) for name, value in connection.execute(sa.text("SHOW GLOBAL VARIABLES")).all()}
    if not connection.execute(sa.text(f"SELECT {FLUSHES}")).scalar_one():
        yield DatabaseProblem("innodb_flush_log_at_trx_commit", DOES_NOT_FLUSH, "no grants")
    for name, engine in _storage_engines(connection, tables).items():
        if engine != "InnoDB":
            text = f"the table {name} has no transactions with {engine}: run ALTER TABLE {name} ENGINE = InnoDB"
            yield DatabaseProblem("table_engine", text, "no grants")
    if variables.get("wsrep_on") == "ON" or variables.get("group_replication_single_primary_mode") == "OFF":
        yield DatabaseProblem(
            "several_primaries",
            "the database is a cluster in which several servers accept writes. A row lock holds on one of them only, so two nodes "
            "could own coord's data. Use a database with one primary",
            "no grants",
        )
    if connection.execute(sa.text(f"SELECT {LOGS_STATEMENTS}")).scalar_one():
        text = f"{may_not_set('binlog_format = ROW')}. Until then, writes on new connections fail, and no node can take over"
        yield DatabaseProblem("binlog_format", text, "no new cluster")
    if variables.get("log_bin") == "ON" and variables.get("sync_binlog") != "1":
        # Without sync_binlog = 1, a crash can lose commits: the server rolls back transactions that the binary log lacks.
        lossy = (
            f"the database does not write its binary log to disk with each transaction: set sync_binlog = 1. {_DATA_LOSS_WARNING}"
        )
        yield DatabaseProblem("sync_binlog", lossy, "no new cluster")
    if int(variables["max_allowed_packet"]) < _PACKET_BYTES_MIN:
        yield DatabaseProblem(
            "max_allowed_packet",
            f"the database refuses large writes, and then the cluster stops: set max_allowed_packet = {_PACKET_BYTES_MIN} or more",
        )
    is_synchronous = "ON" in (variables.get("rpl_semi_sync_master_enabled"), variables.get("rpl_semi_sync_source_enabled"))
    if replication == "asynchronous" or is_synchronous or variables.get("log_bin") != "ON":
        return
    replicas = count_replicas(connection)
    if replicas is None:
        user, _, host = connection.execute(sa.select(func.current_user())).scalar_one().rpartition("@")
        yield DatabaseProblem(
            "process_privilege",
            "coord cannot see whether the database has asynchronous replicas, which lose locks if they take over. Run: "
            f"GRANT PROCESS ON *.* TO '{user}'@'{host}'",
            "notice",
        )
    elif replicas and replication is None:
        yield _undeclared_replication_problem("semi-synchronous replication is off")


def _storage_engines(connection: sa.Connection, tables: Tables) -> dict[str, str]:
    """Return the storage engine of each of coord's tables that exists in MySQL."""
    found = sa.text(
        "SELECT table_name, engine FROM information_schema.tables WHERE table_schema = database() AND table_name IN :names"
    )
    names: sa.BindParameter[Any] = sa.bindparam("names", [*tables.metadata.tables], expanding=True)
    return {name: engine for name, engine in connection.execute(found.bindparams(names))}  # noqa: C416


def _undeclared_replication_problem(why: str) -> DatabaseProblem:
    return DatabaseProblem(
        "coord_replication",
        f"the database has standby servers that replicate asynchronously ({why}). If one of them takes over, the last writes are "
        "lost, and with them locks that coord has granted. Either make the replication synchronous, and add "
        "coord_replication=synchronous to the engine's URL. Or add coord_replication=asynchronous: after a failover of the "
        "database, coord then ends all sessions, and grants no lock until the old ones are over. If they are read replicas that "
        "never take over, add coord_replication=synchronous",
        "no new cluster",
    )


def measure(connection: sa.Connection, tables: Tables) -> int:
    """Return the bytes of all tables, with their indexes."""
    if tables.schema is not None:
        found = sa.text(
            "SELECT coalesce(sum(pg_total_relation_size(c.oid)), 0) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace "
            "WHERE n.nspname = :schema AND c.relkind = 'r'"
        )
        return int(connection.execute(found, {"schema": tables.schema}).scalar_one())
    found = sa.text(
        "SELECT coalesce(sum(data_length + index_length), 0) FROM information_schema.tables "
        "WHERE table_schema = database() AND table_name LIKE :names"
    )
    return int(connection.execute(found, {"names": f"{tables.prefix}%"}).scalar_one())


def _setting(connection: sa.Connection, name: str) -> Any:
    return connection.execute(sa.select(func.current_setting(name))).scalar_one()
