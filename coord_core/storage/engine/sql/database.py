"""The connections to the database.

Nothing depends on the session: no prepared statements, no startup options and no settings that outlive a transaction.  So the
database may be behind PgBouncer in transaction mode.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Lock, RLock
from typing import Any, Literal, TypeAlias

import sqlalchemy as sa
from sqlalchemy.engine import Connection, Dialect, Engine
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError, ProgrammingError, SQLAlchemyError
from sqlalchemy.pool import NullPool

from coord_core.errors import InvalidConfig
from coord_core.storage.engine.sql.options import EngineOptions
from coord_core.storage.engine.sql.primary import connect, hang_up
from coord_core.storage.engine.sql.tables import Tables

Kind: TypeAlias = Literal["postgresql", "mysql"]

#: A server that does not answer for this long counts as lost.
_SILENCE_S = 5
#: How long MySQL has for each step of a login; it may look up the name of this machine first.  A server that is stopped still
#: accepts connections, and PyMySQL's `connect_timeout` ends there.
_GREETING_S = 30

#: Of libpq, where the URL does not say otherwise.
_POSTGRESQL: dict[str, Any] = {
    "application_name": "coord",
    # The default is the encoding of the database.  If that is SQL_ASCII, psycopg returns bytes instead of text.
    "client_encoding": "utf8",
    "connect_timeout": _SILENCE_S,
    "keepalives_idle": _SILENCE_S,
    "keepalives_interval": 1,
    "keepalives_count": _SILENCE_S,
    "prepare_threshold": None,
    "target_session_attrs": "read-write",
    "tcp_user_timeout": 1000 * _SILENCE_S,
}
#: A server that is stopped keeps its connections open.  So a connection on which one piece of work takes this long is closed.
#: After each time in a row, the next one gets twice as long: a server that waits for its synchronous standby keeps the old ones.
_HANGS_S = 10.0
_HANGS_S_MAX = 640.0

# --- the end of every transaction ---
#
# If a node freezes, or its machine is lost, the server would keep the locks of its open transaction for hours, and no other
# node could take over.  A commit that waits for a synchronous standby server has no limit.

#: How long the server waits for the client inside a transaction.
IDLE_TRANSACTION_S = 10
#: How long a statement waits for a lock.
LOCK_WAIT_S = 10


def _begin(isolation: str) -> str:
    """Return what begins a transaction of PostgreSQL.  PgBouncer keeps no settings of a session, so each transaction has them."""
    return (
        f"BEGIN ISOLATION LEVEL {isolation}; SET LOCAL idle_in_transaction_session_timeout = '{IDLE_TRANSACTION_S}s'; "
        f"SET LOCAL lock_timeout = '{LOCK_WAIT_S}s'; SET LOCAL statement_timeout = '{_HANGS_S_MAX:.0f}s'"
    )


#: The other connections of this role that have locked the owner or its beat, and wait for their client for too long.
_END_STALLED = sa.text(
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = session_user AND datname = current_database() "
    "AND wait_event_type = 'Client' AND state_change < now() - make_interval(secs => :idle_s) AND pid IN ("
    "SELECT l.pid FROM pg_locks l JOIN pg_class c ON c.oid = l.relation JOIN pg_namespace n ON n.oid = c.relnamespace "
    "WHERE l.mode <> 'AccessShareLock' AND n.nspname = :schema AND c.relname IN (:owner, :beat))"
)


def end_stalled(connection: Connection, tables: Tables) -> None:
    """End the transactions of PostgreSQL whose node has stopped in the middle of a statement, because they block a takeover.

    A large statement, or one with several rows, is sent in parts.  Between them, the transaction is not idle, and no timeout runs.
    """
    if connection.dialect.name != "postgresql":
        return
    names = {"schema": tables.schema, "owner": tables.owner.name, "beat": tables.beat.name}
    with suppress(ProgrammingError), connection.begin_nested():  # a managed service may refuse these functions
        connection.execute(_END_STALLED, {"idle_s": IDLE_TRANSACTION_S, **names})


def _limit_mysql(driver: Any, read_timeout: object) -> None:
    """Set the limits of a new connection.  MySQL ends an idle transaction only with its connection.  `read_timeout`: of the URL.

    There is no limit for all statements: MariaDB's `max_statement_time` would also end the wait for a replica, and report success.
    """
    limits = f"wait_timeout = {IDLE_TRANSACTION_S}, innodb_lock_wait_timeout = {LOCK_WAIT_S}, lock_wait_timeout = {LOCK_WAIT_S}"
    driver.query(f"SET SESSION {limits}")  # not as `init_command`, which the URL may have
    if read_timeout is None:
        driver._read_timeout = None  # `_GREETING_S` is over: a commit may wait for a replica


#: After this time without work, a connection may be closed: by a firewall, or because the server has ended.
_IDLE_S = 5.0


class Database:
    """A database that has the tables of a cluster.  Opens no connection by itself."""

    def __init__(self, options: EngineOptions) -> None:
        url = options.url
        kinds: dict[str, Kind] = {"postgresql": "postgresql", "mysql": "mysql", "mariadb": "mysql"}
        kind = kinds.get(url.get_backend_name())
        if kind is None:
            message = f"coord has no engine for {url.get_backend_name()}: use PostgreSQL, MySQL or MariaDB"
            raise InvalidConfig(message, faults=[message])
        if kind == "mysql" and not (url.database or url.query.keys() & {"database", "db", "read_default_file", "init_command"}):
            message = "the engine's URL names no database; it looks like mysql://user:password@host:3306/database"
            raise InvalidConfig(message, faults=[message])
        self.kind: Kind = kind
        #: Whether the server tells its history (`fence`).  Amazon Aurora does not, and needs not.
        self.shows_history = True
        defaults = _POSTGRESQL if kind == "postgresql" else {"connect_timeout": _SILENCE_S, "read_timeout": _GREETING_S}
        arguments = {name: value for name, value in defaults.items() if name not in url.query}
        try:
            self.engine: Engine = sa.create_engine(url, poolclass=NullPool, connect_args=arguments, hide_parameters=True)
        except (ImportError, NoSuchModuleError) as error:
            message = f"the driver for {url.drivername} is not installed ({error}): run pip install 'coord-core[{kind}]'"
            raise InvalidConfig(message, faults=[message]) from error
        except (ArgumentError, TypeError, ValueError) as error:
            raise self.unusable(error) from error
        if kind == "postgresql":
            sa.event.listen(self.engine, "do_connect", lambda dialect, _, __, found: connect(dialect.dbapi, found))
        else:
            sa.event.listen(self.engine, "connect", lambda driver, _: _limit_mysql(driver, url.query.get("read_timeout")))
        self.tables = Tables(options.schema) if kind == "postgresql" else Tables(prefix="coord_")

    @property
    def driver_error(self) -> type[Exception]:
        """What the driver raises, if SQLAlchemy does not convert it."""
        error: type[Exception] = self.engine.dialect.dbapi.Error  # type: ignore[union-attr]
        return error

    def unusable(self, error: Exception) -> InvalidConfig:
        """Return the error for one of the driver that is none of a database."""
        advice = "correct the options in the engine's URL"
        if "cryptography" in str(error):
            advice = f"run pip install 'coord-core[{self.kind}]'"
        message = f"the driver cannot connect to the database ({type(error).__name__}: {error}): {advice}"
        return InvalidConfig(message, faults=[message])

    def positional_dialect(self) -> Dialect:
        """Return the dialect for statements that are compiled in advance, and get their parameters as a tuple."""
        kind: Any = type(self.engine.dialect)
        dialect: Dialect = kind(paramstyle="format")
        return dialect


class DatabaseLink:
    """A connection for one thread at a time.  It is opened when it is needed, and anew after each error."""

    def __init__(self, database: Database, isolation: Literal["READ COMMITTED", "REPEATABLE READ"] = "READ COMMITTED") -> None:
        # The driver would begin the transactions without their limits.
        is_postgresql = database.kind == "postgresql"
        self._engine = database.engine.execution_options(isolation_level="AUTOCOMMIT" if is_postgresql else isolation)
        self._begin = _begin(isolation) if is_postgresql else ""
        self._database = database
        # PostgreSQL has committed a transaction without waiting for its synchronous standby server.
        self._is_unconfirmed = False
        self._lock = RLock()
        self._connection: Connection | None = None
        # Held for moments, so that no other work than the one that hangs is interrupted.
        self._interrupting = Lock()
        self._is_interrupted = False
        # When the work began that is under way; None if there is none.
        self._since: float | None = None
        self._used = 0.0
        self._hangs_s = _HANGS_S

    @contextmanager
    def transaction(self, *, alone: bool = False) -> Iterator[Connection]:
        """Run a transaction, which is committed at the end of the block and rolled back after an error.

        `alone`: it has only one statement.  PostgreSQL then commits it by itself, even if this process freezes meanwhile.
        """
        with self._working() as connection:
            with connection.begin():
                if self._begin and not alone:
                    driver: Any = connection.connection.driver_connection
                    driver.execute(self._begin)
                yield connection
            self._check_confirmed()

    def execute_alone(self, sql: str, parameters: tuple[Any, ...]) -> int:
        """Execute one statement of PostgreSQL, which is a transaction by itself.  Returns the number of rows.

        It takes one round trip, and much less processor time than with SQLAlchemy.  Raises errors of the driver.
        """
        with self._working() as connection:
            driver: Any = connection.connection.driver_connection
            rows: int = driver.execute(sql, parameters).rowcount
            self._check_confirmed()
            return rows

    def _open(self) -> Connection:
        self._is_unconfirmed = False
        try:
            connection = self._engine.connect()
        except (DBAPIError, self._database.driver_error):
            raise
        except Exception as error:
            raise self._database.unusable(error) from error
        driver: Any = connection.connection.driver_connection
        if hasattr(driver, "add_notice_handler"):
            driver.add_notice_handler(self._note)
        return connection

    def _note(self, notice: Any) -> None:
        """PostgreSQL has sent a warning.  Its text depends on the server's language."""
        if notice.source_function == "SyncRepWaitForLSN":
            self._is_unconfirmed = True

    def _check_confirmed(self) -> None:
        """Raise an error if somebody has canceled the wait for the synchronous standby server (`pg_cancel_backend`).

        PostgreSQL then reports success, but the transaction may be lost with the primary.
        """
        if self._is_unconfirmed:
            raise self._database.driver_error("somebody has canceled a write that waited for the synchronous standby server")

    @contextmanager
    def _working(self) -> Iterator[Connection]:
        with self._lock:
            self._since = time.monotonic()
            try:
                if self._connection is not None and self._since - self._used > _IDLE_S:
                    self._drop_if_closed(self._connection)
                if self._connection is None:
                    self._connection = self._open()
                yield self._connection
                self._hangs_s = _HANGS_S
            except BaseException:
                self._drop()
                raise
            finally:
                with self._interrupting:
                    self._since, self._used = None, time.monotonic()
                    interrupted, self._is_interrupted = self._is_interrupted, False
                if interrupted:
                    self._drop()

    def _drop_if_closed(self, connection: Connection) -> None:
        try:
            with connection.begin():
                connection.execute(sa.select(sa.literal_column("1")))
        except DBAPIError:
            self._drop()

    def busy_s(self) -> float:
        """Return how long the present work has taken so far."""
        since = self._since
        return 0.0 if since is None else time.monotonic() - since

    def interrupt_if_it_hangs(self) -> float | None:
        """Let the present work fail if it takes too long.  If so, the next may take twice as long.

        Returns how long it has taken.
        """
        with self._interrupting:
            busy_s = self.busy_s()
            if busy_s <= self._hangs_s:
                return None
            self._hangs_s = min(2 * self._hangs_s, _HANGS_S_MAX)
            self._is_interrupted = True
            self.interrupt()
            return busy_s

    def interrupt(self) -> None:
        """Let the work that is under way fail.  May be called from any thread."""
        connection = self._connection
        if connection is None:
            return
        with suppress(SQLAlchemyError, AttributeError):
            hang_up(connection.connection.driver_connection)

    def close(self) -> None:
        """Close the connection.  If another thread is using it, its work fails, and it closes the connection.  Idempotent."""
        if self._lock.acquire(blocking=False):
            try:
                self._drop()
            finally:
                self._lock.release()
        else:
            self.interrupt()

    def _drop(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(SQLAlchemyError):
                connection.invalidate()
            with suppress(SQLAlchemyError):
                connection.close()
