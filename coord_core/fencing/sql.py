"""Guards for databases, with SQLAlchemy: the fencing token is compared in the transaction that writes.

One statement stores the token if it is the greatest, and locks its row until the transaction ends. So of two transactions with
tokens of one name, one is complete before the other:

- If the later holder's was first, the earlier holder finds the greater token and is refused, also if its transaction had started
  before or waited for the row. Its transaction rolls back with everything that it wrote.
- If the earlier holder's was first, the later holder's waits for its end, and writes over finished work.

PostgreSQL: at READ COMMITTED, a statement that waited compares with what is committed by then. At REPEATABLE READ and
SERIALIZABLE the database refuses it instead (a serialization failure, 40001) and nothing is written; start the transaction
again to get `StaleToken`. MariaDB and MySQL: writes and locking reads see what is committed at every isolation level, so there the
token is read with FOR UPDATE. Newer releases of MariaDB refuse that as PostgreSQL does; then the tokens are compared again.
SQLite: the statement is a write, and there is one writer at a time. A writer that waits longer than the driver's timeout gets
"database is locked", and nothing is written.
"""

from __future__ import annotations  # public signatures have types that only type checkers import

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, overload

import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.orm import Session
from sqlalchemy.schema import CreateTable

from coord_core.errors import InvalidRequest
from coord_core.fencing.databases import (
    check_in_transaction,
    comparing_again,
    comparing_again_async,
    connection_of,
    open_before_savepoints,
    open_transaction,
)
from coord_core.fencing.sizes import TokenColumn
from coord_core.fencing.tokens import NAME_BYTES_MAX, Fencing, Holding, fencing_of, stale

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
    from sqlalchemy.orm import sessionmaker


# The default collations of MariaDB and MySQL treat "/A" and "/a" as the same name.
_NAME_COLUMN_TYPE = sa.String(NAME_BYTES_MAX).with_variant(
    mysql.VARCHAR(NAME_BYTES_MAX, charset="utf8mb4", collation="utf8mb4_bin"), "mysql", "mariadb"
)


class SqlFences:
    """A table with the greatest fencing token of each name, in the database that is to be guarded.

        fences = SqlFences()
        fences.create(engine)
        with client.lock("/reports") as grant, fences.begin(engine, grant) as db:
            db.execute(text("UPDATE reports SET state = 'sent'"))

    Supports PostgreSQL, SQLite 3.24, MariaDB 10.2 and MySQL 5.7, or newer versions, at each
    isolation level.

    Args:
        table: Name of the table.
        schema: Schema of the table; None: the database's default.
        metadata: Your `MetaData`, if your migrations are to create the table. Otherwise
            call `create`.
    """

    def __init__(self, table: str = "coord_fences", *, schema: str | None = None, metadata: sa.MetaData | None = None) -> None:
        #: The SQLAlchemy `Table` that stores the tokens.
        self.table = sa.Table(
            table,
            sa.MetaData() if metadata is None else metadata,
            sa.Column("name", _NAME_COLUMN_TYPE, primary_key=True),
            sa.Column("token", sa.BigInteger, nullable=False),
            schema=schema,
            mysql_engine="InnoDB",
            mariadb_engine="InnoDB",
        )
        self._in_database = TokenColumn(self.table.c.token)
        self._upsert_statements = _upsert_statements(self.table)
        self._read = sa.select(self.table.c.token).where(self.table.c.name == sa.bindparam("name")).with_for_update()

    # --- creating the table -------------------------------------------------------------------------------------------------------

    def create(self, engine: sa.Engine) -> None:
        """Create the table if it does not exist.

        Several processes may do this at the same time.
        """
        try:
            with engine.begin() as connection:
                connection.execute(CreateTable(self.table, if_not_exists=True))
        except sa.exc.DBAPIError:
            # On PostgreSQL, one of two processes that create the table at the same time gets an error.
            with engine.connect() as connection:
                if not self._table_exists(connection):
                    raise

    async def create_async(self, engine: AsyncEngine) -> None:
        """`create` for an asynchronous engine."""
        try:
            async with engine.begin() as connection:
                await connection.execute(CreateTable(self.table, if_not_exists=True))
        except sa.exc.DBAPIError:
            async with engine.connect() as connection:
                if not await connection.run_sync(self._table_exists):
                    raise

    def _table_exists(self, connection: sa.Connection) -> bool:
        return sa.inspect(connection).has_table(self.table.name, schema=self.table.schema)

    # --- guarding transactions ----------------------------------------------------------------------------------------------------

    def guard(self, db: sa.Connection | Session, holding: Holding, *, name: str | None = None) -> None:
        """Let this transaction continue only if no later holder has written.

        Call it in the transaction that writes, before or after the writes. Later holders wait
        from this call until the transaction ends, so they wait less if it comes last.

        Args:
            db: The connection or session of the transaction.
            holding: A grant, a leadership, or a number with its `name`.
            name: Compare the token under this name instead of the path of the lock.

        Raises:
            StaleToken: A later holder has written. Do not catch it inside the transaction, so
                that the transaction rolls back.
            InvalidRequest: There is no transaction, because each statement commits by itself. Or
                the table was made by hand, and its column is too small for the token.
        """
        fencing = fencing_of(holding, name)
        connection = connection_of(db)
        newest = self._upsert_greatest_token(connection, fencing)
        check_in_transaction(connection)
        if newest > fencing.token:
            raise stale(fencing, newest)

    async def guard_async(self, db: AsyncConnection | AsyncSession, holding: Holding, *, name: str | None = None) -> None:
        """`guard` for an asynchronous connection or session."""
        await db.run_sync(lambda sync: self.guard(sync, holding, name=name))

    @overload
    def begin(self, engine: sa.Engine, holding: Holding, *, name: str | None = None) -> AbstractContextManager[sa.Connection]: ...

    @overload
    def begin[S: Session](
        self, engine: sessionmaker[S], holding: Holding, *, name: str | None = None
    ) -> AbstractContextManager[S]: ...

    @contextmanager
    def begin(self, engine: Any, holding: Holding, *, name: str | None = None) -> Iterator[Any]:
        """Open a transaction that commits only if no later holder has begun one by then.

        The token is stored before the block starts. So a former holder is refused from then on,
        and the block reads what all former holders have written. It is compared again at the
        end, and its row is locked only there: a holder that is suspended inside the block does
        not block its successor.

        Args:
            engine: The engine of the database: the block gets a connection. Or a `sessionmaker`:
                the block gets a session.
            holding: A grant, a leadership, or a number with its `name`.
            name: Compare the token under this name instead of the path of the lock.

        Raises:
            StaleToken: A later holder's token is stored. The transaction was rolled back.
        """
        fencing = fencing_of(holding, name)
        with engine() if callable(engine) else engine.connect() as db, comparing_again(lambda: self._is_token_stored(db, fencing)):
            with db.begin():
                stored = self._is_token_stored(db, fencing)
                if stored:
                    open_before_savepoints(db)
                    yield db
                else:
                    open_transaction(db)
                self.guard(db, fencing)
            if not stored:
                with db.begin():
                    open_before_savepoints(db)
                    yield db
                    self.guard(db, fencing)

    @overload
    def begin_async(
        self, engine: AsyncEngine, holding: Holding, *, name: str | None = None
    ) -> AbstractAsyncContextManager[AsyncConnection]: ...

    @overload
    def begin_async[A: AsyncSession](
        self, engine: async_sessionmaker[A], holding: Holding, *, name: str | None = None
    ) -> AbstractAsyncContextManager[A]: ...

    @asynccontextmanager
    async def begin_async(self, engine: Any, holding: Holding, *, name: str | None = None) -> AsyncIterator[Any]:
        """`begin` for an asynchronous engine, or an `async_sessionmaker`."""
        fencing = fencing_of(holding, name)
        async with (
            engine() if callable(engine) else engine.connect() as db,
            comparing_again_async(lambda: db.run_sync(self._is_token_stored, fencing)),
        ):
            async with db.begin():
                stored = await db.run_sync(self._is_token_stored, fencing)
                if stored:
                    await db.run_sync(open_before_savepoints)
                    yield db
                else:
                    await db.run_sync(open_transaction)
                await self.guard_async(db, fencing)
            if not stored:
                async with db.begin():
                    await db.run_sync(open_before_savepoints)
                    yield db
                    await self.guard_async(db, fencing)

    def newest(self, db: sa.Connection | Session, name: str) -> int | None:
        """Return the greatest token that was seen under a name; None if there was none."""
        found: int | None = db.execute(sa.select(self.table.c.token).where(self.table.c.name == name)).scalar()
        return found

    def store(self, engine: sa.Engine) -> SqlFenceStore:
        """Return a store for `WsgiFencing` and `AsgiFencing`; each request is one transaction."""
        return SqlFenceStore(self, engine)

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _is_token_stored(self, db: sa.Connection | Session, fencing: Fencing) -> bool:
        """Return whether the token is the greatest under its name already.  Raises `StaleToken` if it is smaller."""
        newest = self.newest(db, fencing.name)
        check_in_transaction(connection_of(db), has_written=False)
        if newest is not None and newest > fencing.token:
            raise stale(fencing, newest)
        return newest == fencing.token

    def _upsert_greatest_token(self, connection: sa.Connection, fencing: Fencing) -> int:
        """Store the token unless a greater one is stored, and lock its row.  Return the token that is stored then."""
        statement = self._upsert_statements.get(connection.dialect.name)
        if statement is None:
            known = ", ".join(sorted(self._upsert_statements))
            raise InvalidRequest(f"SqlFences supports {known}, not {connection.dialect.name}", field="engine")
        self._in_database.check(connection, fencing.token)
        with comparing_again(lambda: self._is_token_stored(connection, fencing)):
            result = connection.execute(statement, {"name": fencing.name, "token": fencing.token})
            self._in_database.check_written(connection)
            if not result.returns_rows:
                result = connection.execute(self._read, {"name": fencing.name})
        greatest: int = result.scalar_one()
        return greatest


def _upsert_statements(table: sa.Table) -> dict[str, Any]:
    """Return the statement that stores the greatest token, for each database."""
    values: dict[str, Any] = {"name": sa.bindparam("name"), "token": sa.bindparam("token")}
    key, token = [table.c.name], table.c.token
    of_postgresql = postgresql.insert(table).values(values)
    greatest = sa.func.greatest(token, of_postgresql.excluded.token)
    of_sqlite = sqlite.insert(table).values(values)
    of_mysql = mysql.insert(table).values(values)
    on_duplicate = of_mysql.on_duplicate_key_update(token=sa.func.greatest(token, of_mysql.inserted.token))
    return {
        "postgresql": of_postgresql.on_conflict_do_update(index_elements=key, set_={"token": greatest}).returning(token),
        "sqlite": of_sqlite.on_conflict_do_update(index_elements=key, set_={"token": sa.func.max(token, of_sqlite.excluded.token)}),
        "mysql": on_duplicate,
        "mariadb": on_duplicate,
    }


class SqlFenceStore:
    """Adapts `SqlFences` to the `Store` interface of the middleware.  It does not guard the application's own writes."""

    def __init__(self, fences: SqlFences, engine: sa.Engine) -> None:
        self._fences = fences
        self._engine = engine

    def check(self, holding: Holding, *, name: str | None = None) -> None:
        """Store the token, or raise `StaleToken`."""
        with self._engine.begin() as connection:
            self._fences.guard(connection, holding, name=name)
