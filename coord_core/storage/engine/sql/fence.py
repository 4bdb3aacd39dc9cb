"""The fence: what each write of an owner checks in the same transaction.

- The epoch.  A takeover raises it, so the former owner writes nothing more.
- The *history* of the server, unless the operator has declared the replication synchronous.  When a standby server of the database
  takes over, or when a backup is restored, the last writes may be missing, and even a takeover.  Then the epoch says nothing.

PostgreSQL has a new timeline in both cases.  MySQL and MariaDB have another `server_id`; it does not show that a backup was
restored on the same server.  Some managed services fail over without any of this, for example by moving the disk.  Then nothing is
lost.  But if the disk itself was restored from a snapshot, nothing in the database shows it.  Amazon Aurora has no timeline that
users can read, so it must be declared synchronous.

If the replication is declared synchronous, a new history is usually harmless.  But if the last owner has worked long ago, this may
be a restored backup, and counts as a loss.  This is the only use of the server's clock.  A false alarm only ends sessions, and most
of them have ended after that time.
"""

from typing import Any, NamedTuple

import sqlalchemy as sa

from coord_core.errors import Fenced, LostTail, Unavailable
from coord_core.storage.engine.sql.database import DURABLE, Database, Kind
from coord_core.storage.engine.sql.tables import Tables

#: After a database failover with synchronous replication, the data is trusted only if the last heartbeat is at most this old.
GAP_S_MAX = 600

#: Stored in place of the server's timeline id when the active node has found that acknowledged writes are missing.
LOST = "lost"

#: MySQL expression: whether a commit waits for the disk.  A connection cannot set that, and it can change at any time.
FLUSHES = "@@innodb_flush_log_at_trx_commit IN (1, 3)"
DOES_NOT_FLUSH = "the database does not write each transaction to disk: set innodb_flush_log_at_trx_commit = 1"


def current_history(kind: Kind) -> sa.ColumnElement[str]:
    """Return an expression for the history of the server that is cheap enough for each write."""
    if kind == "postgresql":
        # The first eight digits of a WAL file's name are the timeline.
        return _literal("pg_catalog.substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8)")
    return _literal("CAST(@@server_id AS CHAR)")


def read_history(connection: sa.Connection, database: Database) -> str:
    """Return the whole history, which ends with `current_history`.

    It also shows that the tables were copied to another server or database, or restored from a dump.
    """
    columns: list[sa.ColumnElement[Any]] = [_literal("tableoid")] if database.kind == "postgresql" else []
    if database.shows_history:
        if database.kind == "postgresql":
            columns.append(sa.select(_literal("system_identifier FROM pg_control_system()")).scalar_subquery())
        columns.append(current_history(database.kind))
    found = connection.execute(sa.select(*columns).select_from(database.tables.owner)).one()
    return "/".join(map(str, found))


def clock(kind: Kind) -> sa.ColumnElement[int]:
    """Return an expression for the server's time in seconds since 1970."""
    return _literal("CAST(extract(epoch FROM now()) AS bigint)" if kind == "postgresql" else "unix_timestamp()")


def is_durable() -> sa.ColumnElement[bool]:
    """Return an always-true condition that applies the settings of `DURABLE` to a PostgreSQL statement outside a transaction."""
    return sa.and_(*(_set_config_condition(name, value) for name, value in DURABLE.items()))


def _set_config_condition(name: str, value: str) -> sa.ColumnElement[bool]:
    return _literal(f"pg_catalog.set_config('{name}', '{value}', true)").is_not(None)


def need_not_be_durable(kind: Kind) -> sa.ColumnElement[bool]:
    """Return a condition that is true, and lets PostgreSQL commit the transaction without waiting for any disk."""
    if kind != "postgresql":
        return sa.true()
    return _set_config_condition("synchronous_commit", "off")


def wait_for_all(connection: sa.Connection, tables: Tables) -> None:
    """Let the commit wait until everything that this transaction has seen is durable, and not only what it writes.

    PostgreSQL does so if the transaction has locked a row, as all callers have.  MySQL and MariaDB wait for a replica only if it
    has changed one.  Otherwise a former primary that is cut off would confirm rows that its replica does not have.
    """
    if connection.dialect.name != "postgresql":
        connection.execute(sa.update(tables.beat).values(number=tables.beat.c.number + 1))


def _literal(text: str) -> sa.ColumnElement[Any]:
    return sa.literal_column(text)


class OwnerFence:
    """The fence of one owner."""

    def __init__(self, tables: Tables, kind: Kind, epoch: int, history: str, *, may_change: bool) -> None:
        """`history`: the one in which the node took over (`read_history`).  `may_change`: writes do not check it."""
        self.epoch, self.whole_history, self.kind = epoch, history, kind
        self.history = None if may_change else history.rpartition("/")[2]
        owner = tables.owner
        columns: list[sa.ColumnElement[Any]] = [owner.c.epoch, _literal("true" if kind == "postgresql" else FLUSHES)]
        if not may_change:
            columns.append(current_history(kind))
        self._select = sa.select(*columns).with_for_update(read=True)

    def hold(self, connection: sa.Connection) -> None:
        """Block takeovers until the end of the transaction.  Raises `Fenced`, `LostTail` and `Unavailable`."""
        epoch, flushes, *others = connection.execute(self._select).one()
        if epoch != self.epoch:
            raise Fenced("another node has taken over the storage in the database")
        if self.history is not None and others[0] != self.history:
            raise LostTail("another server of the database has taken over, and may lack acknowledged writes")
        if not flushes:
            raise Unavailable(DOES_NOT_FLUSH)


class Takeover(NamedTuple):
    """The values that a node wrote to the table `owner` when it took over.

    The epoch alone is not enough.  If a failover of the database loses the takeover, another node may take the same epoch.
    """

    epoch: int
    name: str
    address: str


def enter(connection: sa.Connection, database: Database, taken: Takeover, *, may_change: bool, renews: bool) -> OwnerFence:
    """Return the fence for the owner that has taken the storage.

    Raises `Fenced`, and `LostTail` if another server continues the storage, unless `may_change`.  `renews`: the owner makes a new
    cluster; until that is complete, the former history stays in the database.
    """
    tables, kind = database.tables, database.kind
    owner = tables.owner
    columns = owner.c.epoch, owner.c.name, owner.c.address, owner.c.history
    *found, before = connection.execute(sa.select(*columns).with_for_update()).one()
    if Takeover(*found) != taken:
        raise Fenced("another node has taken over the storage in the database")
    now = read_history(connection, database)
    if now != before and not renews:
        silent_s = connection.execute(sa.select(clock(kind) - tables.beat.c.time)).scalar_one()
        if before and (before == LOST or not may_change or silent_s > GAP_S_MAX):
            raise LostTail(
                "another server of the database has taken over, or a backup was restored, and acknowledged writes may be missing"
            )
        connection.execute(sa.update(owner).values(history=now))
    if not renews:
        connection.execute(sa.update(tables.beat).values(time=clock(kind)))
    wait_for_all(connection, tables)
    return OwnerFence(tables, kind, taken.epoch, now, may_change=may_change)
