"""Guards single rows of your own tables: the fencing token is in a column of the row that is written.

An UPDATE through a `FencedColumn` changes only rows whose token is not greater, and stores its token in them. Then it looks for a
later holder's token among the rows that it was to change. This read locks the rows, so it sees what is committed at that moment:
an ordinary read of MariaDB and MySQL at REPEATABLE READ, their default, would show the state of the transaction's first read.

The rows that an UPDATE was to change are those that its WHERE clause names by primary key, whatever the other conditions say: a
later holder may have changed the row so that they do not match any more. If the WHERE clause names no key, they are the rows
that match it.

A row that is deleted has no token to compare with. So a missing row is refused, and `SqlFences` protects rows that come and go.
"""

from __future__ import annotations  # public signatures have types that only type checkers import

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, TypeGuard

import sqlalchemy as sa
from sqlalchemy.orm import Session
from sqlalchemy.sql import operators
from sqlalchemy.sql.elements import BinaryExpression, BindParameter, BooleanClauseList, ColumnElement

from coord_core.errors import InvalidRequest, StaleToken
from coord_core.fencing.databases import check_in_transaction, comparing_again, connection_of
from coord_core.fencing.sizes import TokenColumn
from coord_core.fencing.tokens import TOKEN_MAX, Fencing, Holding, fencing_of, stale

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession


class FencedColumn:
    """A column of your own table, with the fencing token under which each row was last written.

        fenced = FencedColumn(reports.c.token)
        update = reports.update().where(reports.c.id == 7).values(state="sent")
        with client.lock("/reports") as grant, engine.begin() as db:
            fenced.execute(db, update, grant)

    The column should be a BigInteger, and may be nullable. An Integer is too small for the
    tokens of a new cluster, except those of `coord dev`. Then nothing is written until you
    change the column in the database; on SQLite, it is large enough already.

    Supports PostgreSQL, SQLite, MariaDB and MySQL, at each isolation level. Guards updates only:
    if rows are inserted or deleted under the lock, use `SqlFences`.

    Args:
        column: The column of the tokens.
        row_required: Raise `StaleToken` if a row is missing, because a later holder may have
            deleted it. With False, such a row is only not counted.
    """

    def __init__(self, column: sa.Column[Any], *, row_required: bool = True) -> None:
        if not isinstance(column.type, sa.Integer) or isinstance(column.type, sa.SmallInteger):
            raise InvalidRequest(f"{column} must be a BigInteger: its type {column.type!r} is too small for tokens", field="column")
        self._column = column
        self._row_required = row_required
        self._in_database = TokenColumn(column)

    def execute(self, db: sa.Connection | Session, statement: sa.Update, holding: Holding, *, name: str | None = None) -> int:
        """Execute an UPDATE if no later holder has written one of its rows.

        Each row that is written stores the token. Name rows by their primary key in the WHERE
        clause (`==` or `in_`): then a row's token is also compared, and stored, if other
        conditions do not match.

        Args:
            db: The connection or session of the transaction.
            statement: The UPDATE.
            holding: A grant, a leadership, or a number.
            name: Name for the error message.

        Returns:
            The number of rows that were changed.

        Raises:
            StaleToken: A later holder has written one of the rows. Or a row is missing: one that
                the statement names by its key, or any row that matches a statement without a key.
                Do not catch it inside the transaction, so that the transaction rolls back.
            InvalidRequest: There is no transaction, or the database's column is too small for the
                token.
        """
        fencing = fencing_of(holding, self._column.name if name is None and isinstance(holding, int) else name)
        if not isinstance(statement, sa.Update):
            raise InvalidRequest("a FencedColumn guards UPDATE only: use SqlFences to insert or delete rows", field="statement")
        connection = connection_of(db)
        self._in_database.check(connection, fencing.token)
        token = _token_literal(fencing)
        passes = sa.or_(self._column.is_(None), self._column <= token)
        keys = _conditions_on_key(statement)
        with comparing_again(lambda: self._compare_tokens(connection, statement, keys, fencing)):
            written = connection.execute(statement.where(passes).values({self._column: token})).rowcount
            self._in_database.check_written(connection)
            check_in_transaction(connection)
            if written > 0 and keys and all(each.operator is operators.eq for each in keys):
                return written  # the only matching row was written and is now locked
            existing = self._compare_tokens(connection, statement, keys, fencing)
            is_row_missing = existing < _count_named_rows(keys) if keys else written < 1
            if is_row_missing and self._row_required:
                raise StaleToken(
                    f"a row of {self._column.table} is missing, so token {fencing.token} of {fencing.name} cannot be compared: "
                    "a later holder may have deleted it; stop. If rows may be missing, pass row_required=False and use SqlFences",
                    name=fencing.name,
                    token=fencing.token,
                )
        return written

    async def execute_async(
        self, db: AsyncConnection | AsyncSession, statement: sa.Update, holding: Holding, *, name: str | None = None
    ) -> int:
        """`execute` for an asynchronous connection or session."""
        return await db.run_sync(lambda sync: self.execute(sync, statement, holding, name=name))

    def _compare_tokens(
        self, connection: sa.Connection, statement: sa.Update, keys: list[BinaryExpression[Any]], fencing: Fencing
    ) -> int:
        """Raise `StaleToken` if a row has a greater token; return how many rows have these keys."""
        column = self._column
        query = sa.select(column)
        if keys:
            query = query.where(*keys)
            if connection.dialect.name in ("mysql", "mariadb"):
                query = query.limit(TOKEN_MAX)  # without an explicit LIMIT, `sql_select_limit` could hide rows
        else:
            # Many rows may match, and only those with a greater fencing token matter.
            named = [] if statement.whereclause is None else [statement.whereclause]
            query = query.where(*named, column > _token_literal(fencing)).order_by(column.desc()).limit(1)
        if keys or connection.dialect.name != "oracle":  # Oracle cannot lock rows in a query with a limit (ORA-02014)
            query = query.with_for_update(of=column)
        tokens = connection.execute(query).scalars().all()
        newest = max((token for token in tokens if token is not None), default=0)
        if newest > fencing.token:
            raise stale(fencing, newest)
        if any(token != fencing.token for token in tokens):
            # The other conditions did not match.  Store the fencing token anyway, so that former holders are refused from now on.
            connection.execute(
                sa.update(column.table).where(*keys).values({**_values_without_onupdate(column), column: _token_literal(fencing)})
            )
        return len(tokens)


def _token_literal(fencing: Fencing) -> BindParameter[int]:
    """Return the token as a value of 64 bits, also if the program declares the column as an Integer."""
    return sa.literal(fencing.token, sa.BigInteger)


def _values_without_onupdate(column: sa.Column[Any]) -> dict[Any, Any]:
    """Return values that keep what an UPDATE would otherwise set by `onupdate`, such as the time of the last change."""
    return {each: each for each in column.table.columns if getattr(each, "onupdate", None) is not None}


def _conditions_on_key(statement: sa.Update) -> list[BinaryExpression[Any]]:
    """Return the conditions of the WHERE clause that name rows by primary key; none unless they name each column of the key."""
    key = statement.table.primary_key
    found = [each for each in _split_and_conditions(statement.whereclause) if _is_key_condition(each, key)]
    return found if {each.left.key for each in found} == {column.key for column in key} else []


def _count_named_rows(keys: list[BinaryExpression[Any]]) -> int:
    """Return how many primary keys meet all these conditions."""
    values: dict[str | None, set[Any]] = {}
    for condition in keys:
        given = condition.right.effective_value
        named = set(given) if condition.operator is operators.in_op else {given}
        values[condition.left.key] = values.get(condition.left.key, named) & named
    return math.prod(len(each - {None}) for each in values.values())


def _split_and_conditions(condition: ColumnElement[Any] | None) -> Iterator[ColumnElement[Any]]:
    """Return the conditions that must all be true."""
    if isinstance(condition, BooleanClauseList) and condition.operator is operators.and_:
        for each in condition.clauses:
            yield from _split_and_conditions(each)
    elif condition is not None:
        yield condition


def _is_key_condition(condition: ColumnElement[Any], key: Any) -> TypeGuard[BinaryExpression[Any]]:
    """Return whether the condition is `column == value` or `column.in_(values)`, for a column of the primary key."""
    return (
        isinstance(condition, BinaryExpression)
        and condition.operator in (operators.eq, operators.in_op)
        and isinstance(condition.right, BindParameter)
        and key.contains_column(condition.left)
    )
