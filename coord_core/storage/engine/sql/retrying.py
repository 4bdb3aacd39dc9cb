"""Runs transactions, and retries them until the database has committed them: `DatabaseTransactions`."""

import logging
import threading
from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, IntegrityError

from coord_core.errors import CoordError, InvalidConfig, StorageFailed, Unavailable
from coord_core.storage.engine.owner_calls import Attempts
from coord_core.storage.engine.problems import Problems, refusal_of_running_node
from coord_core.storage.engine.sql.database import Database, DatabaseLink

logger = logging.getLogger("coord.server")


#: The maximum number of consecutive attempts that may fail with a duplicate key.
_CONFLICTS_MAX = 5


class DatabaseTransactions:
    """Runs work on connections until `close`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._errors = (DBAPIError, database.driver_error)
        self._links: list[DatabaseLink] = []
        self._closing = threading.Event()
        self._watching = False
        #: Set when the storage is open.  From then on, a refused login or right is recorded here, and raises `Unavailable`.
        self.problems: Problems | None = None

    def once[T](self, link: DatabaseLink, work: Callable[[], T]) -> T:
        """Do the work.  Raises `Unavailable` if the database does not answer."""
        self.check_open()
        self._watch_for_hangs(link)
        try:
            return work()
        except self._errors as error:
            self.check_open()
            raise self._note_refusal(explain(error, self._database)) from error
        except InvalidConfig as error:
            raise self._note_refusal(error) from error.__cause__
        finally:
            if self._closing.is_set():
                link.close()  # another thread may have called `close` before this connection was opened

    def _note_refusal(self, error: CoordError) -> CoordError:
        """Record the error if it is a refusal of the database, and return the error to raise."""
        if self.problems is not None and isinstance(error, InvalidConfig):
            error = refusal_of_running_node(error, self._database.passwords)
            self.problems.refused(error.message)
        return error

    def in_transaction[T](self, link: DatabaseLink, work: Callable[[Connection], T]) -> T:
        """Do the work in a transaction.  Raises `Unavailable` if the database does not answer."""

        def transaction() -> T:
            with link.transaction() as connection:
                return work(connection)

        return self.once(link, transaction)

    def until_done[T](self, link: DatabaseLink, work: Callable[[Connection], T]) -> T:
        """Run `work` in a transaction, and retry until the database has committed it."""
        attempts, conflicts = Attempts("database", self._closing), 0
        while True:
            self.check_open()
            try:
                found = self.in_transaction(link, work)
            except Unavailable as error:
                # A duplicate key comes from an earlier attempt that has just committed.
                conflicts = conflicts + 1 if isinstance(error.__cause__, IntegrityError) else 0
                if conflicts > _CONFLICTS_MAX:
                    raise StorageFailed(f"coord's tables in the database have rows that do not fit: {error.message}") from error
                attempts.failed(error, is_normal=conflicts > 0)
            else:
                attempts.succeeded()
                return found

    def check_open(self) -> None:
        if self._closing.is_set():
            raise StorageFailed("the storage is closed")

    def close(self) -> None:
        """Close the connections.  Work in progress fails.  Idempotent."""
        self._closing.set()
        for link in self._links:
            link.close()

    # --- servers that hang -------------------------------------------------------------------------------------------------------

    def _watch_for_hangs(self, link: DatabaseLink) -> None:
        if link not in self._links:
            self._links.append(link)
        if not self._watching:
            self._watching = True
            threading.Thread(target=self._interrupt_hanging, name="coord-engine", daemon=True).start()

    def _interrupt_hanging(self) -> None:
        while not self._closing.wait(1.0):
            for link in self._links:
                busy_s = link.interrupt_if_it_hangs()
                if busy_s is not None:
                    logger.warning("the database has not answered for %.0f s: coord connects again", busy_s)


# --- converting database errors into coord's errors, with advice ------------------------------------------------------------------
#
# These errors never contain the password: drivers leave it out of their messages, and SQLAlchemy's messages are not used.

#: PostgreSQL's SQLSTATE classes after which a retry never succeeds: data exception, and syntax error or access rule violation.
_PERMANENT_SQLSTATE_CLASSES = ("22", "42")
#: MySQL's error codes for an unknown column, a syntax error and an unknown table.
_MYSQL_PERMANENT_ERRORS = frozenset({1054, 1064, 1146})
_MYSQL_ACCESS_DENIED_ERRORS = frozenset({1044, 1142, 1227})
#: MySQL's error codes for a user's limit of connections or statements.  They are temporary, but have the SQLSTATE of a syntax
#: error.
_MYSQL_USER_LIMIT_ERRORS = frozenset({1203, 1226})
_READ_ONLY_SQLSTATE, _MYSQL_READ_ONLY_ERRORS = "25006", frozenset({1290, 1792, 1836})
#: Message fragments that identify a standby server when there is no error code.  They only affect the hint in the log.
_STANDBY_ERROR_TEXTS = ("read-only", "hot standby", "recovery is in progress")

_OPTION_ADVICE = "correct the options in the engine's URL"
_LOGIN_ADVICE = "check user and password in the engine's URL"
_NO_PASSWORD_ADVICE = "add the password to the engine's URL"
#: Maps a fragment of an error message to advice, because libpq's connection errors have no code.  If the server uses another
#: language, the node keeps retrying and logs the message.
_ADVICE_BY_ERROR_TEXT = {
    "password authentication failed": _LOGIN_ADVICE,
    "no password supplied": _NO_PASSWORD_ADVICE,
    "no pg_hba.conf entry": "let the database accept this machine: see pg_hba.conf on its server",
    "invalid connection option": _OPTION_ADVICE,
    "connection is bad: invalid": _OPTION_ADVICE,
    "bad value for": _OPTION_ADVICE,
    "(1045,": _LOGIN_ADVICE,
    "(1049,": "create the database first: CREATE DATABASE",
}


def explain(error: BaseException, database: Database) -> CoordError:
    """Convert an error of the driver into one of coord.  `Unavailable` means that a retry may succeed."""
    original = error.orig if isinstance(error, DBAPIError) and error.orig is not None else error
    # Cut off libpq's guess at the cause ("This probably means ...").
    text = " ".join(str(original).split()).partition(" This probably means")[0] or type(original).__name__
    code: Any = getattr(original, "sqlstate", None)
    arguments = original.args
    number = arguments[0] if arguments and isinstance(arguments[0], int) else 0
    for part, advice in _ADVICE_BY_ERROR_TEXT.items():
        if part in text:
            what = f"the database refuses the connection ({text})"
            is_password = advice in (_LOGIN_ADVICE, _NO_PASSWORD_ADVICE)
            return InvalidConfig(f"{what}: {advice}", faults=[f"{what}: {advice}"], wrong_password=what if is_password else "")
    if code == "42501" or number in _MYSQL_ACCESS_DENIED_ERRORS:
        return _config_error(f"the database user may not do what coord needs ({text}). {_grant_statements(database)}")
    if number in _MYSQL_USER_LIMIT_ERRORS:
        return Unavailable(f"the database user has reached a limit ({text}): raise it; each node needs up to six connections")
    if (code or "").startswith(_PERMANENT_SQLSTATE_CLASSES) or number in _MYSQL_PERMANENT_ERRORS:
        # The error has no statement of coord's, so the driver ran a statement of its own to apply a URL option.
        if isinstance(error, DBAPIError) and error.statement is None:
            return _config_error(f"the database refuses the connection ({text}): {_OPTION_ADVICE}")
        return StorageFailed(
            f"coord's tables in the database cannot be used ({text}). Did somebody change or delete them?  Stop all nodes, and "
            "restore a backup.  Without one, drop coord's schema and make it anew: the nodes then form a new cluster"
        )
    if "does not exist" in text and code is None:
        return _config_error(f"the database refuses the connection ({text}): create it, or correct the engine's URL")
    if code == _READ_ONLY_SQLSTATE or number in _MYSQL_READ_ONLY_ERRORS or any(part in text for part in _STANDBY_ERROR_TEXTS):
        return Unavailable(
            f"the database is a standby server that accepts no writes ({text}), or read_only or default_transaction_read_only is "
            "on. coord uses it when it accepts writes. To find the primary at once, name all servers in the engine's URL"
        )
    return Unavailable(f"the database does not answer: {text}")


def _grant_statements(database: Database) -> str:
    """Return the grants that coord needs.  They take no superuser, because managed services give none."""
    user, name = database.user, database.name
    if database.kind == "postgresql":
        return (
            f'The owner of the database can run: GRANT CREATE ON DATABASE "{name}" TO "{user}".  Or: GRANT "{user}" TO '
            f'CURRENT_USER; CREATE SCHEMA "{database.tables.schema}" AUTHORIZATION "{user}"'
        )
    return f"An administrator can run: GRANT ALL ON `{name}`.* TO '{user}'"


def _config_error(message: str) -> InvalidConfig:
    return InvalidConfig(message, faults=[message])
