"""Runs transactions, and repeats them until the database has done them: `DatabaseTransactions`."""

import logging
import threading
from collections.abc import Callable
from typing import Any, TypeVar

from sqlalchemy.engine import Connection
from sqlalchemy.exc import DBAPIError, IntegrityError

from coord_core.errors import CoordError, InvalidConfig, StorageFailed, Unavailable
from coord_core.storage.engine.owner_calls import Attempts
from coord_core.storage.engine.sql.database import Database, DatabaseLink

log = logging.getLogger("coord.server")

T = TypeVar("T")

#: Tries in a row that may find a row that exists.
_CONFLICTS_MAX = 5


class DatabaseTransactions:
    """Runs work on connections until `close`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._errors = (DBAPIError, database.driver_error)
        self._links: list[DatabaseLink] = []
        self._closing = threading.Event()
        self._watching = False
        self._has_logged_in = False

    def once(self, link: DatabaseLink, work: Callable[[], T]) -> T:
        """Do the work.  Raises `Unavailable` if the database does not answer."""
        self.check_open()
        self._watch(link)
        try:
            found = work()
        except self._errors as error:
            self.check_open()
            raise explain(error, self._database, has_logged_in=self._has_logged_in) from error
        else:
            self._has_logged_in = True
            return found
        finally:
            if self._closing.is_set():
                link.close()  # it may have been opened after `close`

    def in_transaction(self, link: DatabaseLink, work: Callable[[Connection], T]) -> T:
        """Do the work in a transaction.  Raises `Unavailable` if the database does not answer."""

        def transaction() -> T:
            with link.transaction() as connection:
                return work(connection)

        return self.once(link, transaction)

    def until_done(self, link: DatabaseLink, work: Callable[[Connection], T]) -> T:
        """Do the work in a transaction, again and again until the database has committed it."""
        attempts, conflicts = Attempts("database", self._closing), 0
        while True:
            self.check_open()
            try:
                found = self.in_transaction(link, work)
            except Unavailable as error:
                # A row that exists comes from an earlier try that has just ended.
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
        """Close the connections.  Work that is under way fails.  Idempotent."""
        self._closing.set()
        for link in self._links:
            link.close()

    # --- servers that hang -------------------------------------------------------------------------------------------------------

    def _watch(self, link: DatabaseLink) -> None:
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
                    log.warning("the database has not answered for %.0f s: coord connects again", busy_s)


# --- the errors of coord for those of databases: they say what to do --------------------------------------------------------------
#
# None of them has the password: drivers leave it out of their messages, and SQLAlchemy's own messages are not used.

#: Of PostgreSQL: a class or a code of SQLSTATE after which the same statement never succeeds.
_WRONG = ("22", "42")
#: Of MySQL: unknown table or column, syntax error.
_WRONG_OF_MYSQL = frozenset({1054, 1064, 1146})
_DENIED_OF_MYSQL = frozenset({1044, 1142, 1227})
#: The user has too many connections or statements for now.  Their SQLSTATE is that of a syntax error.
_LIMITS_OF_MYSQL = frozenset({1203, 1226})
_READ_ONLY, _READ_ONLY_OF_MYSQL = "25006", frozenset({1290, 1792, 1836})
#: Parts of messages without such a code.  They only choose the advice.
_STANDBY = ("read-only", "hot standby", "recovery is in progress")

_OPTION = "correct the options in the engine's URL"
_LOGIN = "check user and password in the engine's URL"
#: A part of the message of the server or the driver, and what to do.  At a connection, libpq has no code.  A server may use another
#: language; then the node goes on trying, and logs the message.
_REFUSED = {
    "password authentication failed": _LOGIN,
    "no password supplied": "add the password to the engine's URL",
    "no pg_hba.conf entry": "let the database accept this machine: see pg_hba.conf on its server",
    "invalid connection option": _OPTION,
    "connection is bad: invalid": _OPTION,
    "bad value for": _OPTION,
    "(1045,": _LOGIN,
    "(1049,": "create the database first: CREATE DATABASE",
}


def explain(error: BaseException, database: Database, *, has_logged_in: bool) -> CoordError:
    """Return the error for `error` of the driver.  `Unavailable` means that another try may succeed."""
    original = error.orig if isinstance(error, DBAPIError) and error.orig is not None else error
    # libpq then guesses the cause.
    text = " ".join(str(original).split()).partition(" This probably means")[0] or type(original).__name__
    code: Any = getattr(original, "sqlstate", None)
    arguments = original.args
    number = arguments[0] if arguments and isinstance(arguments[0], int) else 0
    for part, advice in _REFUSED.items():
        if part in text:
            if advice == _LOGIN and has_logged_in and database.passwords is not None and database.passwords.is_followed:
                return Unavailable(f"the database refuses the connection ({text}): write the new password into engine_file")
            return _invalid(f"the database refuses the connection ({text}): {advice}")
    if code == "42501" or number in _DENIED_OF_MYSQL:
        return _invalid(f"the database user may not do what coord needs ({text}). {_grants(database)}")
    if number in _LIMITS_OF_MYSQL:
        return Unavailable(f"the database user has reached a limit ({text}): raise it; each node needs up to six connections")
    if (code or "").startswith(_WRONG) or number in _WRONG_OF_MYSQL:
        if isinstance(error, DBAPIError) and error.statement is None:  # the driver has run it for an option, such as `sql_mode`
            return _invalid(f"the database refuses the connection ({text}): {_OPTION}")
        return StorageFailed(
            f"coord's tables in the database cannot be used ({text}). Did somebody change or delete them?  Stop all nodes, and "
            "restore a backup.  Without one, drop coord's schema and make it anew: the nodes then form a new cluster"
        )
    if "does not exist" in text and code is None:
        return _invalid(f"the database refuses the connection ({text}): create it, or correct the engine's URL")
    if code == _READ_ONLY or number in _READ_ONLY_OF_MYSQL or any(part in text for part in _STANDBY):
        return Unavailable(
            f"the database is a standby server that accepts no writes ({text}), or read_only or default_transaction_read_only is "
            "on. coord uses it when it accepts writes. To find the primary at once, name all servers in the engine's URL"
        )
    return Unavailable(f"the database does not answer: {text}")


def _grants(database: Database) -> str:
    """Return the grants that coord needs.  They take no superuser, because managed services give none."""
    user, name = database.user, database.name
    if database.kind == "postgresql":
        return (
            f'The owner of the database can run: GRANT CREATE ON DATABASE "{name}" TO "{user}".  Or: GRANT "{user}" TO '
            f'CURRENT_USER; CREATE SCHEMA "{database.tables.schema}" AUTHORIZATION "{user}"'
        )
    return f"An administrator can run: GRANT ALL ON `{name}`.* TO '{user}'"


def _invalid(message: str) -> InvalidConfig:
    return InvalidConfig(message, faults=[message])
