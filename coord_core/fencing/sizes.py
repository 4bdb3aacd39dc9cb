"""Checks how large a fencing token a database's column can store.

Tokens are indexes of the log: above 10**15, except in tests and old clusters. An INTEGER column works only there. When a
token does not fit, PostgreSQL refuses the write, but MariaDB and MySQL without strict mode store the greatest number that fits.
Then all tokens look equal, and former holders can write. So a guard warns when it first uses such a column in a database, and
refuses a token that does not fit before it writes anything.

The check runs in the user's transaction, so it must not fail if the guard's own statements succeed:

- PostgreSQL: an error would abort the transaction. `pg_typeof` needs the right to read the column, as the guard itself does, and it
  finds the table in the same way (search path, temporary tables, views).
- MariaDB and MySQL: an error does not abort the transaction. If the user may not describe the table, the guard assumes that tokens
  fit.
- SQLite: a number has 64 bits whatever the column is called, but text is compared as text. The guard checks after its first write.
  If it read before, and another program wrote in between, SQLite would refuse the write ("database is locked").
- Other databases are not checked.
"""

import logging
import re
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from coord_core.errors import InvalidRequest
from coord_core.fencing.tokens import TOKEN_MAX

logger = logging.getLogger("coord.fencing")

#: The greatest fencing token that each column type stores exactly.  Types that are not listed store all tokens.
_POSTGRESQL_TYPE_LIMITS = {"smallint": 2**15 - 1, "integer": 2**31 - 1, "real": 2**24}
#: MariaDB and MySQL return only six digits of a FLOAT.  Text columns can store no token, because their values are returned as
#: strings, which cannot be compared with a number.
_MYSQL_TYPE_LIMITS = {"float": 10**6 - 1, "char": 0, "varchar": 0, "text": 0}
_MYSQL_BITS = {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32}
_MYSQL_TYPE = re.compile(r"(\w+)(?:\((\d+)(?:,(\d+))?\))?(.*)")
#: Storage engines of MariaDB and MySQL that cannot roll back.
_NON_TRANSACTIONAL_ENGINES = frozenset({"archive", "aria", "csv", "memory", "mrg_myisam", "myisam"})

#: Cache of the greatest fencing token that each column can store, by the dialect object, which is unique to a SQLAlchemy engine.
#: It is global because programs may create a guard for each write.
_COLUMN_LIMIT_CACHE: WeakKeyDictionary[sa.Dialect, dict[Any, int]] = WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class _ColumnLimit:
    """The type of a column, and the greatest fencing token that it can store."""

    type: str = ""
    greatest: int = TOKEN_MAX
    #: The statement that makes the column large enough.
    advice: str = ""


class TokenColumn:
    """Checks the fencing token column as it is actually defined in each database.  `column` is as the program declares it."""

    def __init__(self, column: sa.Column[Any]) -> None:
        self._column = column

    def check(self, connection: sa.Connection, token: int) -> None:
        """Raise `InvalidRequest` if this token does not fit.  Call it before the first write."""
        if connection.dialect.name == "sqlite":
            return
        schema = self._schema(connection)
        known, key = self._cache_and_key(connection, schema)
        greatest = known.get(key)
        if greatest is not None and token <= greatest:
            return
        size = self._query_column_limit(connection, schema)  # query again despite a cached size: the column may have been enlarged
        if token > size.greatest:
            raise InvalidRequest(
                f"token {token} does not fit into the column {self._column}, whose type is {size.type} in this database; "
                f"nothing was written; change it to BIGINT: {size.advice}",
                field="column",
            )
        if greatest is None and size.greatest < TOKEN_MAX:
            logger.warning(
                "the column %s has the type %s in this database, which holds tokens up to %s; tokens are larger in a new "
                "cluster and after `coord recover`, and then guarded writes fail; change it to BIGINT: %s",
                self._column,
                size.type,
                size.greatest,
                size.advice,
            )
        if greatest is None and connection.dialect.name in ("mysql", "mariadb"):
            self._check_engine(connection, schema)
        known[key] = size.greatest

    def check_written(self, connection: sa.Connection) -> None:
        """Raise `InvalidRequest` if SQLite stores tokens as text.  Call it after the first write."""
        if connection.dialect.name != "sqlite":
            return
        schema = self._schema(connection)
        known, key = self._cache_and_key(connection, schema)
        if key in known:
            return
        try:
            columns = sa.inspect(connection).get_columns(self._table.name, schema)
        except sa.exc.SQLAlchemyError:
            columns = []
        if any(each["name"] == self._column.name and isinstance(each["type"], sa.String) for each in columns):
            raise InvalidRequest(
                f"the column {self._column} stores text in this database, so tokens are compared as text: change it to BIGINT",
                field="column",
            )
        known[key] = TOKEN_MAX

    @property
    def _table(self) -> Any:
        """The table, also if the column is one of an alias."""
        table: Any = self._column.table
        return getattr(table, "element", table)

    def _schema(self, connection: sa.Connection) -> str | None:
        schema: str | None = getattr(self._table, "schema", None)
        schemas = connection.get_execution_options().get("schema_translate_map") or {}
        return schemas.get(schema, schema)

    def _cache_and_key(self, connection: sa.Connection, schema: str | None) -> tuple[dict[Any, int], Any]:
        """Return the cached sizes of this engine's columns, and the cache key of this column."""
        return _COLUMN_LIMIT_CACHE.setdefault(connection.dialect, {}), (schema, self._table.name, self._column.name)

    def _query_column_limit(self, connection: sa.Connection, schema: str | None) -> _ColumnLimit:
        quote = connection.dialect.identifier_preparer.quote
        table = ".".join(quote(name) for name in (schema, self._table.name) if name)
        column = quote(self._column.name)
        if connection.dialect.name == "postgresql":
            value = sa.select(self._column).limit(0).scalar_subquery()
            type_ = str(connection.scalar(sa.select(sa.cast(sa.func.pg_typeof(value), sa.Text))))
            return _ColumnLimit(
                type_, _POSTGRESQL_TYPE_LIMITS.get(type_, TOKEN_MAX), f"ALTER TABLE {table} ALTER COLUMN {column} TYPE BIGINT"
            )
        if connection.dialect.name in ("mysql", "mariadb"):
            try:
                # Query only this column: in a list of all columns, `sql_select_limit` could hide it.
                wanted = sa.literal(str(self._column.name)).compile(connection, compile_kwargs={"literal_binds": True})
                rows = connection.exec_driver_sql(f"SHOW COLUMNS FROM {table} WHERE Field = {wanted}").all()
            except sa.exc.DBAPIError:
                return _ColumnLimit()
            for name, type_, nullable, _, default, *_ in rows:
                if str(name).lower() == self._column.name.lower():
                    kept = ("" if nullable == "YES" else " NOT NULL") + ("" if default is None else f" DEFAULT {default}")
                    return _ColumnLimit(type_, _mysql_type_limit(type_), f"ALTER TABLE {table} MODIFY {column} BIGINT{kept}")
        return _ColumnLimit()

    def _check_engine(self, connection: sa.Connection, schema: str | None) -> None:
        """Raise `InvalidRequest` if the table cannot roll back."""
        try:
            options = sa.inspect(connection).get_table_options(self._table.name, schema)
        except sa.exc.SQLAlchemyError:
            return  # Skip the check. The table may be a view that this user can write to but not inspect, for example.
        engine = next((str(value) for key, value in options.items() if key.endswith("_engine")), "")
        if engine.lower() in _NON_TRANSACTIONAL_ENGINES:
            raise InvalidRequest(
                f"the table {self._table} uses the storage engine {engine}, which has no transactions: change it to InnoDB",
                field="column",
            )


def _mysql_type_limit(type_: str) -> int:
    """Return the greatest token that a type of MariaDB and MySQL stores exactly, such as `int(10) unsigned`."""
    match = _MYSQL_TYPE.match(type_.lower())
    if match is None:
        return TOKEN_MAX
    name, digits, decimals, more = match.groups()
    if name == "decimal":
        return min(TOKEN_MAX, 10 ** (int(digits) - int(decimals or 0)) - 1)
    if name in _MYSQL_BITS:
        return int(2 ** (_MYSQL_BITS[name] - ("unsigned" not in more)) - 1)
    return _MYSQL_TYPE_LIMITS.get(name, TOKEN_MAX)
