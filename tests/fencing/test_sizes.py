"""Columns that are too small for some fencing tokens: they work until such a token arrives, which is refused."""

import logging
import re
from collections.abc import Iterator
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from coord_core.errors import InvalidRequest, StaleToken
from coord_core.fencing import FencedColumn, SqlFences
from tests.fencing.conftest import fresh_schema

NAME = "/jobs/nightly"
#: A large fencing token, as after `coord recover`.
LARGE = 2**53 - 2


jobs = sa.Table(
    "jobs",
    sa.MetaData(),
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("state", sa.String(20)),
    sa.Column("token", sa.Integer),
)


class Guards:
    """A table of jobs and one of fences, whose tokens have a given type in the database.  Each write has a new guard."""

    def __init__(self, engine: sa.Engine, type_: str, options: str = "") -> None:
        self.engine = engine
        with engine.begin() as db:
            db.exec_driver_sql(f"CREATE TABLE jobs (id INTEGER, state VARCHAR(20), token {type_}) {options}")
            db.exec_driver_sql(f"CREATE TABLE own_fences (name VARCHAR(100) PRIMARY KEY, token {type_}) {options}")
            db.exec_driver_sql("INSERT INTO jobs VALUES (1, 'new', 9)")

    def write_column(self, token: int) -> None:
        with self.engine.begin() as db:
            assert (
                FencedColumn(jobs.c.token).execute(db, sa.update(jobs).where(jobs.c.id == 1).values(state="done"), token, name=NAME)
                == 1
            )

    def write_fences(self, token: int) -> None:
        with SqlFences("own_fences").begin(self.engine, token, name=NAME):
            pass

    def stored(self) -> list[Any]:
        with self.engine.connect() as db:
            return list(db.exec_driver_sql("SELECT token FROM jobs UNION ALL SELECT token FROM own_fences").scalars())


@pytest.fixture
def engine(request: pytest.FixtureRequest) -> Iterator[sa.Engine]:
    url: str = request.getfixturevalue(f"{request.param}_url")
    found = sa.create_engine(url if request.param == "sqlite" else fresh_schema(url))
    if request.param == "mariadb":

        @sa.event.listens_for(found, "connect")
        def store_what_fits(driver: Any, record: Any) -> None:
            driver.cursor().execute("SET sql_mode = ''")

    yield found
    found.dispose()


def on(database: str, *types: str) -> Any:
    """Run a test in a database with a column of each of these types."""
    return pytest.mark.parametrize(("engine", "type_"), [(database, type_) for type_ in types], indirect=["engine"], ids=str)


@pytest.mark.parametrize("type_", [sa.SmallInteger, sa.Numeric(20, 0), sa.Float, sa.String])
def test_column_that_is_declared_far_too_small_is_refused(type_: Any):
    with pytest.raises(InvalidRequest, match="BigInteger"):
        FencedColumn(sa.Column("token", type_))


@pytest.mark.parametrize("type_", [sa.Integer, mysql.INTEGER(unsigned=True), sa.BigInteger])
def test_column_declared_as_an_integer_is_accepted(type_: Any):
    FencedColumn(sa.Column("token", type_))


def check_small(engine: sa.Engine, type_: str, caplog: pytest.LogCaptureFixture) -> None:
    """Check that the warning and the error say what to run, and that the program works once that has been run."""
    caplog.set_level(logging.WARNING, "coord.fencing")
    guards = Guards(engine, type_)
    for token in (9, 1000):
        guards.write_column(token)
        guards.write_fences(token)
    assert [len(re.findall("ALTER TABLE", message)) for message in caplog.messages] == [1, 1]
    for write in (guards.write_column, guards.write_fences):
        with pytest.raises(InvalidRequest, match="does not fit") as caught:
            write(LARGE)
        assert 1000 in guards.stored()
        with engine.begin() as db:
            db.exec_driver_sql(caught.value.message.partition("BIGINT: ")[2])
        write(LARGE)
        with pytest.raises(StaleToken):
            write(LARGE - 1)
    assert guards.stored() == [LARGE, LARGE]
    assert len(caplog.messages) == 2


@pytest.mark.more
@on("postgresql", "INTEGER", "REAL")
def test_small_column_works_until_a_token_does_not_fit(engine: sa.Engine, type_: str, caplog: pytest.LogCaptureFixture):
    check_small(engine, type_, caplog)


@pytest.mark.more
@on("mariadb", "INTEGER", "INTEGER UNSIGNED NOT NULL DEFAULT 0", "DECIMAL", "FLOAT")
def test_small_mariadb_column_never_stores_a_clamped_token(engine: sa.Engine, type_: str, caplog: pytest.LogCaptureFixture):
    """Without strict mode, it would store 2147483647, for example, and all tokens would look equal."""
    check_small(engine, type_, caplog)


@pytest.mark.more
@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_too_small_column_is_detected_whatever_sql_select_limit_is(engine: sa.Engine):
    """It also limits the rows that describe a table."""
    guards = Guards(engine, "INTEGER")
    with engine.begin() as db:
        db.exec_driver_sql("SET sql_select_limit = 1")  # the setting persists, because the pool reuses this connection
    with pytest.raises(InvalidRequest, match="does not fit"):
        guards.write_column(LARGE)


def check_large(engine: sa.Engine, type_: str, caplog: pytest.LogCaptureFixture) -> None:
    """Check that a large token is accepted, also if the program declares the column as an Integer."""
    guards = Guards(engine, type_)
    for write in (guards.write_column, guards.write_fences):
        write(LARGE)
        with pytest.raises(StaleToken):
            write(LARGE - 1)
    assert guards.stored() == [LARGE, LARGE]
    assert not caplog.messages


@pytest.mark.more
@on("postgresql", "BIGINT", "NUMERIC", "DOUBLE PRECISION")
def test_large_postgresql_column_types_hold_every_token(engine: sa.Engine, type_: str, caplog: pytest.LogCaptureFixture):
    check_large(engine, type_, caplog)


@on("sqlite", "INTEGER", "INT", "NUMERIC", "REAL", "")
def test_numeric_sqlite_columns_hold_every_token(engine: sa.Engine, type_: str, caplog: pytest.LogCaptureFixture):
    check_large(engine, type_, caplog)


@pytest.mark.more
@on("mariadb", "BIGINT", "BIGINT UNSIGNED", "DECIMAL(16, 0)", "DOUBLE")
def test_large_mariadb_column_types_hold_every_token(engine: sa.Engine, type_: str, caplog: pytest.LogCaptureFixture):
    check_large(engine, type_, caplog)


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
def test_sqlite_text_column_is_refused(engine: sa.Engine):
    """It is compared as text: "1000" is smaller than "9"."""
    guards = Guards(engine, "TEXT")
    for write in (guards.write_column, guards.write_fences):
        with pytest.raises(InvalidRequest, match="BIGINT"):
            write(9)
    assert guards.stored() == ["9"]


@pytest.mark.more
@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_token_clamped_by_mariadb_is_harmless_once_the_column_is_enlarged(engine: sa.Engine):
    """An unguarded write without strict mode stores 2147483647 for each large token."""
    guards = Guards(engine, "INTEGER")
    with engine.begin() as db:
        db.exec_driver_sql(f"UPDATE jobs SET token = {LARGE}")
        db.exec_driver_sql(f"INSERT INTO own_fences VALUES ('{NAME}', {LARGE})")
    assert guards.stored() == [2**31 - 1] * 2
    for write, table in ((guards.write_column, "jobs"), (guards.write_fences, "own_fences")):
        with pytest.raises(InvalidRequest, match="does not fit"):
            write(LARGE)
        with engine.begin() as db:
            db.exec_driver_sql(f"ALTER TABLE {table} MODIFY token BIGINT")
        write(LARGE)
    assert guards.stored() == [LARGE] * 2


@pytest.mark.more
@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_non_transactional_mariadb_table_is_refused(engine: sa.Engine):
    """A stale holder's writes could not be rolled back."""
    guards = Guards(engine, "BIGINT", "ENGINE = MyISAM")
    with pytest.raises(InvalidRequest, match="InnoDB"):
        guards.write_column(9)
    with pytest.raises(InvalidRequest, match="InnoDB"):
        guards.write_fences(9)
