"""The checks at a guard's first use must not break a program whose own statements succeed."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
import sqlalchemy as sa

from coord_core.errors import InvalidRequest, StaleToken
from coord_core.fencing import FencedColumn, SqlFences
from tests.fencing.conftest import fresh_schema

NAME = "/jobs/nightly"


jobs = sa.Table(
    "jobs",
    sa.MetaData(),
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("state", sa.String(20)),
    sa.Column("token", sa.BigInteger),
)


def use(db: sa.Connection, table: Any = jobs) -> None:
    """Write with a new guard, and see it refuse a former holder."""
    column, update = FencedColumn(table.c.token), sa.update(table).where(table.c.id == 1).values(state="done")
    assert column.execute(db, update, 9, name=NAME) == 1
    with pytest.raises(StaleToken):
        column.execute(db, update, 8, name=NAME)


def make(db: sa.Connection, kind: str = "TABLE", name: str = "jobs", type_: str = "BIGINT") -> None:
    db.exec_driver_sql(f"CREATE {kind} {name} (id INTEGER PRIMARY KEY, state VARCHAR(20), token {type_})")
    db.exec_driver_sql(f"INSERT INTO {name} VALUES (1, 'new', 5)")


@pytest.mark.parametrize("kind", ["TABLE", "TEMPORARY TABLE"])
def test_guard_works_on_a_table_created_in_the_same_transaction(engine: sa.Engine, kind: str):
    with engine.begin() as db:
        make(db, kind)
        use(db)


@pytest.mark.more
def test_guard_works_on_a_view(postgresql_url: str):
    with sa.create_engine(fresh_schema(postgresql_url), poolclass=sa.NullPool).begin() as db:
        make(db, name="all_jobs")
        db.exec_driver_sql("CREATE VIEW jobs AS SELECT * FROM all_jobs")
        use(db)


@pytest.mark.parametrize(
    "table",
    [sa.table("jobs", sa.column("id"), sa.column("state"), sa.column("token", sa.BigInteger)), jobs.alias("some")],
    ids=["without metadata", "alias"],
)
def test_guard_works_on_a_table_without_metadata(engine: sa.Engine, table: Any):
    with engine.begin() as db:
        make(db)
        use(db, table)


@pytest.mark.more
def test_guard_works_with_a_translated_schema(postgresql_url: str):
    """One program for many customers, with a schema for each."""
    engine = sa.create_engine(postgresql_url, poolclass=sa.NullPool)
    tenant = jobs.to_metadata(sa.MetaData(), schema="tenant")
    fences = SqlFences(schema="tenant")
    for _ in range(2):
        schema = fresh_schema(postgresql_url).rpartition("%3D")[2]
        with engine.execution_options(schema_translate_map={"tenant": schema}).begin() as db:
            make(db, name=f"{schema}.jobs")
            fences.table.create(db)
            fences.guard(db, 9, name=NAME)
            use(db, tenant)


@contextmanager
def catalog_closed(engine: sa.Engine) -> Iterator[None]:
    tables = ", ".join(f"pg_catalog.{name}" for name in ("pg_attribute", "pg_class", "pg_constraint", "pg_index", "pg_namespace"))
    with engine.begin() as db:
        db.exec_driver_sql(f"REVOKE SELECT ON {tables} FROM PUBLIC")
    yield
    with engine.begin() as db:
        db.exec_driver_sql(f"GRANT SELECT ON {tables} TO PUBLIC")


@pytest.mark.more
def test_guard_needs_no_more_privileges_than_the_writes(postgresql_url: str):
    """An error would abort the transaction."""
    url = fresh_schema(postgresql_url)
    engine, schema = sa.create_engine(url, poolclass=sa.NullPool), url.rpartition("%3D")[2]
    fences = SqlFences()
    fences.create(engine)
    with engine.begin() as db:
        make(db)
        db.exec_driver_sql(f"CREATE USER {schema}")
        db.exec_driver_sql(f"GRANT USAGE ON SCHEMA {schema} TO {schema}")
        db.exec_driver_sql(f"GRANT SELECT (id, token), UPDATE (state, token) ON jobs TO {schema}")
        db.exec_driver_sql(f"GRANT SELECT, INSERT, UPDATE ON coord_fences TO {schema}")
    writer = sa.create_engine(url.replace("coord@", f"{schema}@"), poolclass=sa.NullPool)
    with catalog_closed(engine), writer.begin() as db:
        fences.guard(db, 9, name=NAME)
        use(db)


@pytest.mark.more
@pytest.mark.parametrize("rights", ["SELECT, UPDATE", "SELECT (id, token), UPDATE (state, token)"])
def test_guard_works_on_a_view_that_the_user_may_not_describe(mariadb_url: str, rights: str):
    """The guard still learns how large a token the column can store."""
    url = fresh_schema(mariadb_url)
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as db:
        make(db, name="all_jobs", type_="INTEGER")
        db.exec_driver_sql("CREATE VIEW jobs AS SELECT * FROM all_jobs")
        db.exec_driver_sql("CREATE OR REPLACE USER writer")
        db.exec_driver_sql(f"GRANT {rights} ON jobs TO writer")
    with sa.create_engine(url.replace("root@", "writer@"), poolclass=sa.NullPool).begin() as db:
        use(db)
        with pytest.raises(InvalidRequest, match="does not fit"):
            FencedColumn(jobs.c.token).execute(db, sa.update(jobs).where(jobs.c.id == 1).values(state="done"), 2**31, name=NAME)


def open_by_event(url: str) -> sa.Engine:
    """Return an engine that opens each transaction with BEGIN, as SQLAlchemy's manual advises."""
    engine = sa.create_engine(url, connect_args={"isolation_level": None, "check_same_thread": False})
    sa.event.listen(engine, "begin", lambda db: db.exec_driver_sql("BEGIN"))
    return engine


@pytest.mark.parametrize("write", [use, lambda db: SqlFences().guard(db, 9, name=NAME)], ids=["column", "fences"])
def test_first_write_to_sqlite_waits_for_another_program(sqlite_url: str, write: Callable[[sa.Connection], None]):
    """A transaction that had read before would fail at once: what it has read is old when the other one commits."""
    engine = open_by_event(sqlite_url)
    with engine.connect() as db:
        db.exec_driver_sql("ROLLBACK")
        db.exec_driver_sql("PRAGMA journal_mode = wal")
    SqlFences().create(engine)
    with engine.begin() as db:
        make(db)
    statements: list[str] = []
    reached = threading.Event()

    def execute() -> None:
        with engine.begin() as db:
            write(db)

    @sa.event.listens_for(engine, "before_cursor_execute")
    def on_statement(connection: Any, cursor: Any, statement: str, *more: Any) -> None:
        statements.append(statement.split()[0])
        if statements[-1] != "BEGIN":
            reached.set()

    with ThreadPoolExecutor(1) as threads:
        with sa.create_engine(sqlite_url).begin() as db:
            db.execute(sa.insert(jobs).values(id=2))
            done = threads.submit(execute)
            assert reached.wait(60)
        done.result(60)
    assert statements[:2] in (["BEGIN", "UPDATE"], ["BEGIN", "INSERT"])
    engine.dispose()


def test_explicit_sqlite_begin_works_inside_a_fenced_transaction(sqlite_url: str):
    """With `isolation_level=None`, the driver leaves that to the program."""
    engine, fences = sa.create_engine(sqlite_url, connect_args={"isolation_level": None}), SqlFences()
    fences.create(engine)
    for number in range(2):
        with fences.begin(engine, 9, name=NAME) as db:
            db.exec_driver_sql("BEGIN IMMEDIATE")
            make(db, name=f"jobs_{number}")
    with engine.connect() as db:
        assert db.exec_driver_sql("SELECT count(*) FROM jobs_1").scalar() == 1
    engine.dispose()
