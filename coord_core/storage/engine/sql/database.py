"""The connections to the database.

Rule: coord sets each setting that it relies on, whatever the server, the role or the URL say.  `settings` checks those that a
connection cannot set.

With PostgreSQL, nothing depends on the session: no prepared statements, no startup options and no settings that outlive a
transaction.  So the database may be behind PgBouncer in transaction mode.
"""

import select
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Lock, RLock
from typing import Any, Literal

import sqlalchemy as sa
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError, ProgrammingError, SQLAlchemyError

from coord_core.errors import InvalidConfig
from coord_core.storage.engine.password_source import PasswordSource
from coord_core.storage.engine.sql.options import EngineOptions
from coord_core.storage.engine.sql.primary import connect, fileno_of, hang_up
from coord_core.storage.engine.sql.tables import Tables

type Kind = Literal["postgresql", "mysql"]

#: A server that does not answer for this long counts as lost.
_NETWORK_TIMEOUT_S = 5
#: Timeout for each step of a MySQL login; the server may first look up the name of this machine.  A suspended server still accepts
#: TCP connections, and PyMySQL's `connect_timeout` covers only those.
_LOGIN_TIMEOUT_S = 30

#: Default connection options for libpq; the URL overrides them.
_LIBPQ_DEFAULTS: dict[str, Any] = {
    "application_name": "coord",
    "connect_timeout": _NETWORK_TIMEOUT_S,
    "keepalives_idle": _NETWORK_TIMEOUT_S,
    "keepalives_interval": 1,
    "keepalives_count": _NETWORK_TIMEOUT_S,
    "target_session_attrs": "read-write",
    "tcp_user_timeout": 1000 * _NETWORK_TIMEOUT_S,
}
#: Driver options that the URL cannot override.  The client encoding is fixed because the database may use SQL_ASCII, with which
#: psycopg returns bytes instead of text.  Autocommit is on because psycopg would otherwise start transactions that lack coord's
#: settings.
_FORCED_DRIVER_OPTIONS: dict[Kind, dict[str, Any]] = {
    "postgresql": {"client_encoding": "utf8", "prepare_threshold": None, "autocommit": True},
    "mysql": {"use_unicode": True},
}
#: A connection is closed if one operation takes this long, because a suspended server keeps its connections open and never answers.
#: The timeout doubles after each consecutive expiry.  Otherwise abandoned connections would pile up on a server that waits for its
#: synchronous standby.
_HANG_TIMEOUT_S = 10.0
_HANG_TIMEOUT_S_MAX = 640.0

# --- timeouts that end every transaction ------------------------------------------------------------------------------------------
#
# Without these timeouts, if a node froze or its machine was lost, the server would keep the locks of the node's open transaction
# for hours, and no other node could take over.  Only a commit that waits for a synchronous standby server has no timeout.

#: How long the server waits for the client inside a transaction.
IDLE_TRANSACTION_S = 10
#: How long a statement waits for a lock.
LOCK_WAIT_S = 10


#: With these settings, a PostgreSQL commit waits for the disk and the synchronous standbys, and warns if that wait is canceled.
DURABLE = {"synchronous_commit": "on", "client_min_messages": "warning"}


def _settings_of_postgresql(isolation: str) -> str:
    """Return the first statements of a transaction.  PgBouncer keeps no settings of a session, so each transaction has them.

    `default_transaction_read_only` stays as it is: operators set it to stop writes to a server that they are about to replace.
    """
    settings = {
        "statement_timeout": f"{_HANG_TIMEOUT_S_MAX:.0f}s",
        "idle_in_transaction_session_timeout": f"{IDLE_TRANSACTION_S}s",
        "lock_timeout": f"{LOCK_WAIT_S}s",
        # Do not let extensions shadow PostgreSQL's built-in functions.  Statements name the schema of each table explicitly.
        "search_path": "pg_catalog",
        # A row security policy then causes an error, instead of hiding rows.
        "row_security": "off",
        "bytea_output": "hex",
        **DURABLE,
    }
    return (
        "".join(f"SET LOCAL {name} = '{value}'; " for name, value in settings.items())
        + f"SET TRANSACTION ISOLATION LEVEL {isolation}; "
        # `transaction_timeout` exists only in PostgreSQL 17 and newer.
        + "SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) <> '0'"
    )


#: Terminates this role's other connections that hold a lock on the table `owner` or `beat` and have waited too long for their
#: client.
_TERMINATE_STALLED_SQL = sa.text(
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = session_user AND datname = current_database() "
    "AND wait_event_type = 'Client' AND state_change < now() - make_interval(secs => :idle_s) AND pid IN ("
    "SELECT l.pid FROM pg_locks l JOIN pg_class c ON c.oid = l.relation JOIN pg_namespace n ON n.oid = c.relnamespace "
    "WHERE l.mode <> 'AccessShareLock' AND n.nspname = :schema AND c.relname IN (:owner, :beat))"
)


def end_stalled(connection: sa.Connection, tables: Tables) -> None:
    """End the transactions of PostgreSQL whose node has stopped in the middle of a statement, because they block a takeover.

    A large statement, or one with several rows, is sent in parts.  Between them, the transaction is not idle, and no timeout runs.
    """
    if connection.dialect.name != "postgresql":
        return
    names = {"schema": tables.schema, "owner": tables.owner.name, "beat": tables.beat.name}
    with suppress(ProgrammingError), connection.begin_nested():  # a managed service may refuse these functions
        connection.execute(_TERMINATE_STALLED_SQL, {"idle_s": IDLE_TRANSACTION_S, **names})


#: Session variables for each connection to MySQL and MariaDB.
_MYSQL_SESSION_SETTINGS = {
    # Other modes truncate values, turn an empty string into NULL, or change the syntax.
    "sql_mode": "'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'",
    "default_storage_engine": "InnoDB",
    "autocommit": "0",
    "completion_type": "NO_CHAIN",
    "unique_checks": "1",
    "sql_safe_updates": "0",
    "sql_big_selects": "1",
    # A smaller limit would hide the end of the log.
    "sql_select_limit": str(2**64 - 1),
}
#: Settings that depend on the server: MySQL and MariaDB each execute only their own versioned comments, from the given release on.
#: Statement timeouts are off, because a commit may wait for a replica.
_MYSQL_VERSIONED_SETTINGS = (
    "/*!50708 , max_execution_time = 0 */ /*M!100101 , max_statement_time = 0, skip_replication = 0 */ "
    "/*M!100300 , idle_transaction_timeout = 0, idle_readonly_transaction_timeout = 0, idle_write_transaction_timeout = 0 */"
)
#: MySQL expression: whether this connection logs statements instead of rows.  InnoDB then refuses writes at READ COMMITTED.
LOGS_STATEMENTS = "@@log_bin AND @@binlog_format = 'STATEMENT'"


def _set_up_mysql(driver: Any, read_timeout: object) -> None:
    """Apply the settings to a new connection, after the server's `init_connect` and the URL's `init_command`.

    `read_timeout`: the option of that name in the URL.
    """
    # Limit the idle time of the whole connection, because MySQL can end an idle transaction only by closing its connection.
    limits = dict.fromkeys(("wait_timeout", "net_read_timeout", "net_write_timeout"), IDLE_TRANSACTION_S)
    limits |= dict.fromkeys(("innodb_lock_wait_timeout", "lock_wait_timeout"), LOCK_WAIT_S)
    settings = ", ".join(f"{name} = {value}" for name, value in {**_MYSQL_SESSION_SETTINGS, **limits}.items())
    with driver.cursor() as cursor:
        cursor.execute(f"SET SESSION {settings} {_MYSQL_VERSIONED_SETTINGS}")
        cursor.execute("COMMIT")  # `init_connect` or `init_command` may have started a transaction
        cursor.execute("SET SESSION TRANSACTION READ WRITE")
        driver.set_character_set("utf8mb4")
        # Setting these variables needs a privilege, so set them only if they are wrong.
        cursor.execute(f"SELECT @@log_bin AND NOT @@sql_log_bin, {LOGS_STATEMENTS}")
        is_unlogged, logs_statements = cursor.fetchone()
        if is_unlogged:  # without the binary log, no replica would get the writes, and no commit would wait for a replica
            _set_privileged(driver, "sql_log_bin = 1")
        if logs_statements:
            with suppress(InvalidConfig):  # the connection can still read, and `settings` reports the problem
                _set_privileged(driver, "binlog_format = ROW")
    if read_timeout is None:
        driver._read_timeout = None  # the login timeout no longer applies: a commit may wait for a replica


#: MySQL's error code for a statement that needs a privilege which the user lacks.
NEEDS_PRIVILEGE = 1227


def _set_privileged(driver: Any, setting: str) -> None:
    try:
        driver.query(f"SET SESSION {setting}")
    except driver.Error as error:
        if error.args[:1] != (NEEDS_PRIVILEGE,):
            raise
        raise InvalidConfig(may_not_set(setting), faults=[may_not_set(setting)]) from error


def may_not_set(setting: str) -> str:
    return f"coord needs {setting}, and its database user may not set that: change it in the server's configuration"


def _count_kills(connection: sa.Connection) -> int:
    """Return how many KILL statements the server of MySQL or MariaDB has run."""
    with connection.connection.cursor() as cursor:  # type: ignore[attr-defined]
        cursor.execute("SHOW GLOBAL STATUS LIKE 'Com_kill'")
        return int(cursor.fetchone()[1])


def _is_closed_by_server(connection: sa.Connection) -> bool:
    """Whether the server has sent something to an idle connection.  It does so at `idle_session_timeout`, for example."""
    with suppress(Exception):  # a closed connection raises here, and each driver has its own exception types
        poll = select.poll()
        poll.register(fileno_of(connection.connection.driver_connection), select.POLLIN)
        return bool(poll.poll(0))
    return True


def _install_advice(extra: str) -> str:
    return f"run `pip install '.[{extra}]'` in a checkout of coord, or see docs/install.md"


def _set_password(arguments: dict[str, Any], password: str) -> None:
    # With None, the drivers read their own password files.
    arguments["password"] = password or None


#: After this idle time, a connection is tested before use: a firewall may have closed it, or the server may have stopped.
_IDLE_S = 5.0


class Database:
    """A database that has the tables of a cluster.  Opens no connection by itself."""

    def __init__(self, options: EngineOptions, passwords: PasswordSource | None = None) -> None:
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
        #: Whether failovers are detected by the server's WAL timeline.  False only if the server hides it, as Amazon Aurora does,
        #: and the replication is declared synchronous.
        self.shows_history = True
        #: The names of the user and the database, for advice in errors.  Behind a pooler they may differ from the URL's, so
        #: `settings` queries the server for them.
        self.user, self.name = url.username or "coord", url.database or "coord"
        self.passwords = passwords
        defaults = (
            _LIBPQ_DEFAULTS if kind == "postgresql" else {"connect_timeout": _NETWORK_TIMEOUT_S, "read_timeout": _LOGIN_TIMEOUT_S}
        )
        arguments = {name: value for name, value in defaults.items() if name not in url.query} | _FORCED_DRIVER_OPTIONS[kind]
        # Disable hstore support.  Otherwise SQLAlchemy would query the hstore type in a transaction of its own.
        more = {"use_native_hstore": False} if kind == "postgresql" else {}
        try:
            self.engine: sa.Engine = sa.create_engine(
                url, poolclass=sa.NullPool, connect_args=arguments, hide_parameters=True, **more
            )
        except (ImportError, NoSuchModuleError) as error:
            message = f"the driver for {url.drivername} is not installed ({error}): {_install_advice(kind)}"
            raise InvalidConfig(message, faults=[message]) from error
        except (ArgumentError, TypeError, ValueError) as error:
            raise self.unusable(error) from error
        if passwords is not None:
            sa.event.listen(self.engine, "do_connect", lambda _, __, ___, found: _set_password(found, passwords.password()))
        if kind == "postgresql":
            sa.event.listen(self.engine, "do_connect", lambda dialect, _, __, found: connect(dialect.loaded_dbapi, found))
        else:
            # This listener must run first, because SQLAlchemy chooses its syntax by the `sql_mode` that it finds.
            read_timeout = url.query.get("read_timeout")
            sa.event.listen(self.engine, "connect", lambda driver, _: _set_up_mysql(driver, read_timeout), insert=True)
        self.tables = Tables(options.schema) if kind == "postgresql" else Tables(prefix="coord_")

    @property
    def driver_error(self) -> type[Exception]:
        """The base class of the driver's errors that SQLAlchemy does not convert."""
        error: type[Exception] = self.engine.dialect.loaded_dbapi.Error
        return error

    def unusable(self, error: Exception) -> InvalidConfig:
        """Convert a driver's exception that is not a database error into `InvalidConfig`."""
        advice = "correct the options in the engine's URL"
        if "cryptography" in str(error):
            advice = _install_advice(self.kind)
        message = f"the driver cannot connect to the database ({type(error).__name__}: {error}): {advice}"
        return InvalidConfig(message, faults=[message])

    def positional_dialect(self) -> sa.Dialect:
        """Return the dialect for statements that are compiled in advance, and get their parameters as a tuple."""
        kind: Any = type(self.engine.dialect)
        dialect: sa.Dialect = kind(paramstyle="format")
        return dialect


class DatabaseLink:
    """A connection for one thread at a time.  It is opened on demand, and reopened after each error."""

    def __init__(
        self,
        database: Database,
        isolation: Literal["READ COMMITTED", "REPEATABLE READ"] = "READ COMMITTED",
        *,
        replicated: bool = False,
    ) -> None:
        """`replicated`: a commit counts only if the synchronous replicas have it."""
        is_postgresql = database.kind == "postgresql"
        self._engine = database.engine.execution_options(isolation_level="AUTOCOMMIT" if is_postgresql else isolation)
        self._settings = _settings_of_postgresql(isolation) if is_postgresql else ""
        self._counts_kills = replicated and not is_postgresql
        # The server's count of KILL statements when the connection was opened.
        self._kills = 0
        self._database = database
        # PostgreSQL has committed a transaction without waiting for its synchronous standby server.
        self._is_unconfirmed = False
        self._lock = RLock()
        self._connection: sa.Connection | None = None
        # Held briefly, so that an interrupt hits only the operation that hangs and not the next one.
        self._interrupting = Lock()
        self._is_interrupted = False
        # The start time of the current operation; None if there is none.
        self._busy_since: float | None = None
        self._last_used_at = 0.0
        self._hang_timeout_s = _HANG_TIMEOUT_S

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        """Run a transaction, which is committed at the end of the block and rolled back after an error."""
        with self._use_connection() as connection:
            with connection.begin():
                if self._settings:
                    driver: Any = connection.connection.driver_connection
                    driver.execute(f"BEGIN; {self._settings}")
                yield connection
            self._check_confirmed(connection)

    def run_short(self, statement: sa.Select[Any] | sa.Update) -> Sequence[Sequence[Any]]:
        """Run a transaction of one statement, whose parameters are numbers, and return its rows.

        PostgreSQL gets it in one message, and commits it by itself, even if this process freezes meanwhile.
        """
        if not self._settings:
            with self.transaction() as connection:
                result = connection.execute(statement)
                return result.all() if result.returns_rows else ()
        with self._use_connection() as connection:
            driver: Any = connection.connection.driver_connection
            sql = statement.compile(connection, compile_kwargs={"literal_binds": True})
            cursor = driver.execute(f"{self._settings}; {sql}", ())
            while cursor.nextset():
                pass
            return cursor.fetchall() if cursor.description else ()

    def execute_alone(self, sql: str, parameters: tuple[Any, ...]) -> int:
        """Execute one statement of PostgreSQL, which is a transaction by itself.  Returns the number of rows.

        It takes one round trip, and much less processor time than with SQLAlchemy.  Raises errors of the driver.

        It runs with the settings of the role.  So it must make those of `DURABLE` itself (`fence.is_durable`), and name the schema
        of its functions.  The others can only let it fail: then the caller uses `transaction`.
        """
        with self._use_connection() as connection:
            driver: Any = connection.connection.driver_connection
            rows: int = driver.execute(sql, parameters).rowcount
            self._check_confirmed(connection)
            return rows

    def _open_connection(self) -> sa.Connection:
        self._is_unconfirmed = False
        try:
            connection = self._engine.connect()
        except DBAPIError, self._database.driver_error, InvalidConfig:
            raise
        except Exception as error:
            raise self._database.unusable(error) from error
        driver: Any = connection.connection.driver_connection
        if hasattr(driver, "add_notice_handler"):
            driver.add_notice_handler(self._on_notice)
        if self._counts_kills:
            self._kills = _count_kills(connection)
        return connection

    def _on_notice(self, notice: Any) -> None:
        """Handle a notice from PostgreSQL.  It is recognized by its source, because its text depends on the server's language."""
        if notice.source_function == "SyncRepWaitForLSN":
            self._is_unconfirmed = True

    def _check_confirmed(self, connection: sa.Connection) -> None:
        """Raise an error if somebody may have canceled the wait for a synchronous replica.

        The server then reports success, but the transaction may be lost with the primary.  After `pg_cancel_backend`, PostgreSQL
        warns.  After KILL QUERY, MariaDB reports nothing, and one connection may wait for the commits of others.  So any KILL
        counts; a false alarm costs a retry.
        """
        if self._is_unconfirmed:
            raise self._database.driver_error("somebody has canceled a write that waited for the synchronous standby server")
        if self._counts_kills and _count_kills(connection) != self._kills:
            raise self._database.driver_error("somebody has run KILL, which may have canceled a write that waited for a replica")

    @contextmanager
    def _use_connection(self) -> Iterator[sa.Connection]:
        with self._lock:
            self._busy_since = time.monotonic()
            try:
                if self._connection is not None and (
                    self._busy_since - self._last_used_at > _IDLE_S or _is_closed_by_server(self._connection)
                ):
                    self._drop_if_closed(self._connection)
                if self._connection is None:
                    self._connection = self._open_connection()
                yield self._connection
                self._hang_timeout_s = _HANG_TIMEOUT_S
            except BaseException:
                self._drop_connection()
                raise
            finally:
                with self._interrupting:
                    self._busy_since, self._last_used_at = None, time.monotonic()
                    interrupted, self._is_interrupted = self._is_interrupted, False
                if interrupted:
                    self._drop_connection()

    def _drop_if_closed(self, connection: sa.Connection) -> None:
        try:
            with connection.begin():
                connection.execute(sa.select(sa.literal_column("1")))
        except DBAPIError, self._database.driver_error:
            self._drop_connection()

    def busy_s(self) -> float:
        """Return how long the current operation has taken so far."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def interrupt_if_it_hangs(self) -> float | None:
        """Interrupt the current operation if it takes too long.  If so, the next one may take twice as long.

        Returns how long it has taken.
        """
        with self._interrupting:
            busy_s = self.busy_s()
            if busy_s <= self._hang_timeout_s:
                return None
            self._hang_timeout_s = min(2 * self._hang_timeout_s, _HANG_TIMEOUT_S_MAX)
            self._is_interrupted = True
            self.interrupt()
            return busy_s

    def interrupt(self) -> None:
        """Make the current operation fail.  May be called from any thread."""
        connection = self._connection
        if connection is None:
            return
        with suppress(SQLAlchemyError, AttributeError):
            hang_up(connection.connection.driver_connection)

    def close(self) -> None:
        """Close the connection.  If another thread is using it, its work fails, and it closes the connection.  Idempotent."""
        if self._lock.acquire(blocking=False):
            try:
                self._drop_connection()
            finally:
                self._lock.release()
        else:
            self.interrupt()

    def _drop_connection(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(SQLAlchemyError):
                connection.invalidate()
            with suppress(SQLAlchemyError):
                connection.close()
