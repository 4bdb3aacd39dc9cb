"""Checks that a database keeps what coord relies on, before a node uses it."""

import logging
from collections.abc import Iterator, Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy import func
from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError

from coord_core.errors import InvalidConfig
from coord_core.storage.engine.sql.database import Database
from coord_core.storage.engine.sql.fence import current_history
from coord_core.storage.engine.sql.options import EngineOptions
from coord_core.storage.engine.sql.replicas import faults, standby_names
from coord_core.storage.engine.sql.tables import Tables

log = logging.getLogger("coord.server")


def check_settings(connection: Connection, database: Database, options: EngineOptions) -> None:
    """Raises `InvalidConfig`."""
    if database.kind == "postgresql":
        _check_isolation(connection, options)
        database.shows_history = _shows_history(connection)
        if not database.shows_history and options.replication != "synchronous":
            raise _invalid(
                "the database does not tell whether another server has taken over. If a failover of the database never loses an "
                "acknowledged write, as with Amazon Aurora, add coord_replication=synchronous to the engine's URL"
            )
        if options.replication is None:
            _check_undeclared(connection)
    else:
        _check_mysql(connection, database.tables, options)


def _check_isolation(connection: Connection, options: EngineOptions) -> None:
    isolation = _setting(connection, "default_transaction_isolation")
    if isolation != "read committed":
        raise _invalid(
            f"the database has default_transaction_isolation = {isolation!r}, and coord needs 'read committed'. Run: "
            f"ALTER ROLE \"{options.url.username}\" SET default_transaction_isolation = 'read committed'"
        )


def _check_undeclared(connection: Connection) -> None:
    is_synchronous = bool(_setting(connection, "synchronous_standby_names"))
    if not is_synchronous and standby_names(connection):
        raise _undeclared("synchronous_standby_names is empty")
    if is_synchronous:
        log.warning(
            "the database replicates synchronously, but the engine's URL does not say so. So coord must suppose that a failover "
            "of the database loses writes, and ends all sessions then. Add coord_replication=synchronous to the URL if only "
            "synchronous standby servers can take over"
        )


def _shows_history(connection: Connection) -> bool:
    """Whether the functions for it may be used.  Aurora refuses them (github.com/DataDog/integrations-core/issues/20356)."""
    try:
        with connection.begin_nested():
            connection.execute(sa.select(current_history("postgresql"), sa.text("system_identifier FROM pg_control_system()")))
    except DBAPIError as error:
        if connection.invalidated or "recovery is in progress" in str(error.orig):
            raise
        return False
    return True


def _check_mysql(connection: Connection, tables: Tables, options: EngineOptions) -> None:
    variables = {name: str(value) for name, value in connection.execute(sa.text("SHOW GLOBAL VARIABLES")).all()}
    found = [*_faults_of_mysql(variables)]
    if variables.get("log_bin") == "ON" and variables.get("sync_binlog") != "1":
        # After a crash, the server undoes transactions that are missing there.
        lossy = "the database does not write its binary log to disk with each transaction: set sync_binlog = 1"
        if sa.inspect(connection).has_table(tables.owner.name):
            log.warning("%s. If it crashes before, locks that coord has granted are lost", lossy)  # earlier releases accepted it
        else:
            found.append(lossy)
    if found and options.replication == "synchronous":
        found += faults(connection)  # the operator wants to read all at once
    if found:
        raise InvalidConfig(". Also, ".join(found), faults=found)
    _check_undeclared_mysql(connection, options, variables)


def _faults_of_mysql(variables: Mapping[str, str]) -> Iterator[str]:
    if variables.get("innodb_flush_log_at_trx_commit") not in ("1", "3"):
        yield "the database does not write each transaction to disk: set innodb_flush_log_at_trx_commit = 1"
    if variables.get("default_storage_engine") != "InnoDB":
        yield "the database makes tables without transactions: set default_storage_engine = InnoDB"
    if variables.get("wsrep_on") == "ON" or variables.get("group_replication_single_primary_mode") == "OFF":
        yield (
            "the database is a cluster in which several servers accept writes. A row lock holds on one of them only, so two nodes "
            "could own coord's data. Use a database with one primary"
        )


def _check_undeclared_mysql(connection: Connection, options: EngineOptions, variables: Mapping[str, str]) -> None:
    found = connection.execute(sa.text("SHOW GLOBAL STATUS LIKE 'Slaves_connected'")).one_or_none()
    is_synchronous = "ON" in (variables.get("rpl_semi_sync_master_enabled"), variables.get("rpl_semi_sync_source_enabled"))
    if options.replication is None and found is not None and int(found[1]) and not is_synchronous:
        raise _undeclared("semi-synchronous replication is off")


def _undeclared(why: str) -> InvalidConfig:
    return _invalid(
        f"the database has standby servers that replicate asynchronously ({why}). If one of them takes over, the last writes are "
        "lost, and with them locks that coord has granted. Either make the replication synchronous, and add "
        "coord_replication=synchronous to the engine's URL. Or add coord_replication=asynchronous: after a failover of the "
        "database, coord then ends all sessions, and grants no lock until the old ones are over"
    )


def measure(connection: Connection, tables: Tables) -> int:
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


def _setting(connection: Connection, name: str) -> Any:
    return connection.execute(sa.select(func.current_setting(name))).scalar_one()


def _invalid(message: str) -> InvalidConfig:
    return InvalidConfig(message, faults=[message])
