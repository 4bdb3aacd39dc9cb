"""Checks that a guard and the writes are in one transaction.

With AUTOCOMMIT, each statement is a transaction: the writes are committed before the token is compared. The database reports no
error then, and a former holder would write.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import sqlalchemy as sa
from sqlalchemy.orm import Session

from coord_core.errors import InvalidRequest

#: MariaDB's error code, with `innodb_snapshot_isolation`, for a row that changed after this transaction's first read.
_ER_CHECKREAD = 1020


@contextmanager
def comparing_again(compare: Callable[[], object]) -> Iterator[None]:
    """If MariaDB refuses to read a row that has changed, call `compare`, which may raise `StaleToken` instead.

    MariaDB has rolled back the transaction then, so `compare` sees what is committed. Since 11.6.2 this is its default at
    REPEATABLE READ.
    """
    try:
        yield
    except sa.exc.DBAPIError as error:
        if _is_row_changed_error(error):
            compare()
        raise


@asynccontextmanager
async def comparing_again_async(compare: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """`comparing_again` for an asynchronous connection or session."""
    try:
        yield
    except sa.exc.DBAPIError as error:
        if _is_row_changed_error(error):
            await compare()
        raise


def _is_row_changed_error(error: sa.exc.DBAPIError) -> bool:
    return getattr(error.orig, "args", ())[:1] == (_ER_CHECKREAD,)


def connection_of(db: sa.Connection | Session) -> sa.Connection:
    """Return the connection on which a session's transaction runs, or the connection itself."""
    return db.connection() if isinstance(db, Session) else db


def check_in_transaction(connection: sa.Connection, *, has_written: bool = True) -> None:
    """Raise `InvalidRequest` if each statement commits by itself.

    `has_written`: the connection has executed a write. Before its first write, Python's SQLite driver has no open transaction
    to look at, and the program may still execute a BEGIN of its own. So only SQLAlchemy's settings count until then.
    """
    pooled, dialect = connection.connection, connection.dialect
    assert pooled.dbapi_connection is not None
    if dialect.name != "sqlite":
        open_ = not dialect.detect_autocommit_setting(pooled.dbapi_connection)
    elif has_written:
        open_ = _has_open_transaction(connection)
    else:
        of_engine = getattr(dialect, "_on_connect_isolation_level", None)
        open_ = connection.get_execution_options().get("isolation_level", of_engine) != "AUTOCOMMIT"
    if not open_:
        raise InvalidRequest(
            "this connection commits each statement by itself (AUTOCOMMIT): the guard and the writes must be in one transaction",
            field="isolation_level",
        )


def open_transaction(db: sa.Connection | Session) -> None:
    """Open the transaction that Python's SQLite driver opens only at the first write, or not at all with `isolation_level=None`."""
    connection = connection_of(db)
    if connection.dialect.name == "sqlite" and not _has_open_transaction(connection):
        connection.exec_driver_sql("BEGIN")


def open_before_savepoints(db: sa.Connection | Session) -> None:
    """Let this connection open a transaction before its first savepoint.

    A savepoint of SQLite outside a transaction commits when it is released.
    """
    connection = connection_of(db)
    if connection.dialect.name == "sqlite":
        sa.event.listen(connection, "savepoint", lambda connection, name: open_transaction(connection))


def _has_open_transaction(connection: sa.Connection) -> bool:
    return bool(getattr(connection.connection.driver_connection, "in_transaction", True))
