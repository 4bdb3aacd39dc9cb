"""The guard in a transaction, on a real PostgreSQL and a real SQLite."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, cast

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from coord_core.errors import InvalidRequest, StaleToken
from coord_core.fencing import FencedColumn, SqlFences
from tests.fencing.conftest import fresh_schema
from tests.support.waiting import until

NAME = "/jobs/nightly"


_meta = sa.MetaData()
notes = sa.Table("notes", _meta, sa.Column("id", sa.Integer, primary_key=True), sa.Column("text", sa.String(100), nullable=False))
reports = sa.Table(
    "reports",
    _meta,
    sa.Column("day", sa.Integer, primary_key=True),
    sa.Column("text", sa.String(100), nullable=False),
    sa.Column("fencing_token", sa.BigInteger),
)


@pytest.fixture
def fences(engine: sa.Engine) -> SqlFences:
    found = SqlFences()
    found.create(engine)
    _meta.create_all(engine)
    return found


def texts(engine: sa.Engine) -> list[str]:
    with engine.connect() as db:
        return list(db.execute(sa.select(notes.c.text).order_by(notes.c.id)).scalars())


def write(db: sa.Connection | Session, text: str) -> None:
    db.execute(sa.insert(notes).values(text=text))


def in_transaction(engine: sa.Engine, *steps: Callable[[sa.Connection], object]) -> None:
    with engine.begin() as db:
        for step in steps:
            step(db)


# --- the rule --------------------------------------------------------------------------------------------------------------------


def test_equal_or_greater_fencing_token_is_accepted(engine: sa.Engine, fences: SqlFences):
    for token in (5, 5, 9):
        with engine.begin() as db:
            fences.guard(db, token, name=NAME)
            write(db, f"by {token}")
    with engine.connect() as db:
        assert fences.newest(db, NAME) == 9
        assert fences.newest(db, "/another") is None
    assert texts(engine) == ["by 5", "by 5", "by 9"]


@pytest.mark.parametrize("guard_first", [True, False])
def test_smaller_token_is_refused_and_its_transaction_is_rolled_back(engine: sa.Engine, fences: SqlFences, guard_first: bool):
    """It does not matter whether the guard comes before or after the writes."""
    with engine.begin() as db:
        fences.guard(db, 9, name=NAME)
    steps = [lambda db: fences.guard(db, 8, name=NAME), lambda db: write(db, "late")]
    with pytest.raises(StaleToken) as caught:
        in_transaction(engine, *(steps if guard_first else reversed(steps)))
    assert (caught.value.name, caught.value.token, caught.value.newest) == (NAME, 8, 9)
    assert texts(engine) == []


def test_token_of_a_rolled_back_transaction_is_not_stored(engine: sa.Engine, fences: SqlFences):
    """A later holder that wrote nothing has fenced nobody off."""
    with engine.connect() as db:
        fences.guard(db, 9, name=NAME)
        db.rollback()
    with engine.begin() as db:
        fences.guard(db, 5, name=NAME)


def test_tokens_of_different_names_are_independent(engine: sa.Engine, fences: SqlFences):
    with engine.begin() as db:
        fences.guard(db, 9, name="/a")
        fences.guard(db, 2, name="/b")


def test_maximum_fencing_token_can_be_stored(engine: sa.Engine, fences: SqlFences):
    with engine.begin() as db:
        fences.guard(db, 2**53 - 1, name=NAME)
        assert fences.newest(db, NAME) == 2**53 - 1


# --- ways to use the guard --------------------------------------------------------------------------------------------------------


def test_begin_refuses_a_stale_token_before_the_block_runs(engine: sa.Engine, fences: SqlFences):
    with fences.begin(engine, 9, name=NAME) as db:
        write(db, "new")
    with pytest.raises(StaleToken), fences.begin(engine, 8, name=NAME):
        pytest.fail("the body began")
    assert texts(engine) == ["new"]


def test_begin_rolls_back_when_the_block_raises(engine: sa.Engine, fences: SqlFences):
    def write_half() -> None:
        with fences.begin(engine, 9, name=NAME) as db:
            write(db, "half")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        write_half()
    assert texts(engine) == []


def test_an_orm_session_is_guarded_like_a_connection(engine: sa.Engine, fences: SqlFences):
    def write_under(token: int, text: str) -> None:
        with Session(engine) as session, session.begin():
            write(session, text)
            fences.guard(session, token, name=NAME)

    write_under(9, "new")
    with pytest.raises(StaleToken):
        write_under(8, "late")
    assert texts(engine) == ["new"]


def test_begin_with_a_sessionmaker_yields_a_session(engine: sa.Engine, fences: SqlFences):
    """Its savepoints belong to the transaction, as those of a connection do."""
    factory = sessionmaker(engine)

    def write_half() -> None:
        with fences.begin(factory, 9, name=NAME) as session:
            with session.begin_nested():
                write(session, "half")
            raise ZeroDivisionError

    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            write_half()
    with fences.begin(factory, 9, name=NAME) as session:
        write(session, "new")
    with pytest.raises(StaleToken), fences.begin(factory, 8, name=NAME):
        pytest.fail("the body began")
    assert texts(engine) == ["new"]


async def test_begin_async_rechecks_the_token_after_a_row_changed_error(database_url: str):
    """The error is MariaDB's, for which the tests have no asynchronous driver."""
    engine, fences = create_async_engine(database_url.replace("sqlite:", "sqlite+aiosqlite:")), SqlFences()
    await fences.create_async(engine)

    async def write(token: int, meanwhile: int) -> None:
        async with fences.begin_async(engine, token, name=NAME):
            async with fences.begin_async(engine, meanwhile, name=NAME):
                pass
            raise sa.exc.OperationalError("UPDATE", None, Exception(1020, "Record has changed since last read"))

    with pytest.raises(sa.exc.OperationalError, match="Record has changed"):
        await write(8, meanwhile=8)
    with pytest.raises(StaleToken):
        await write(8, meanwhile=9)
    await engine.dispose()


async def test_asynchronous_engines_and_sessions_are_guarded_alike(database_url: str):
    """They use the same statements as the blocking guard."""
    engine = create_async_engine(database_url.replace("sqlite:", "sqlite+aiosqlite:"))
    fences = SqlFences()
    await fences.create_async(engine)
    await fences.create_async(engine)
    async with engine.begin() as db:
        await db.run_sync(_meta.create_all)
    async with fences.begin_async(engine, 9, name=NAME) as db:
        await db.execute(sa.insert(notes).values(text="new"))
    async with fences.begin_async(async_sessionmaker(engine), 10, name=NAME) as session:
        await session.execute(sa.insert(notes).values(text="newer"))
    with pytest.raises(StaleToken):
        async with fences.begin_async(engine, 8, name=NAME):
            pytest.fail("the body began")
    with pytest.raises(StaleToken):
        await _write_late(engine, fences)
    async with AsyncSession(engine) as session, session.begin():
        await session.execute(sa.insert(reports).values(day=1, text="first", fencing_token=9))
        await fences.guard_async(session, 10, name=NAME)
    column = FencedColumn(reports.c.fencing_token)
    with pytest.raises(StaleToken):
        async with engine.begin() as db:
            await column.execute_async(db, sa.update(reports).values(text="late"), 8)
    async with engine.connect() as db:
        assert list((await db.execute(sa.select(notes.c.text))).scalars()) == ["new", "newer"]
    await engine.dispose()


async def _write_late(engine: AsyncEngine, fences: SqlFences) -> None:
    async with engine.begin() as db:
        await db.execute(sa.insert(notes).values(text="late"))
        await fences.guard_async(db, 8, name=NAME)


@pytest.mark.parametrize("where", ["engine", "connection"])
def test_autocommit_is_refused(engine: sa.Engine, fences: SqlFences, where: str):
    """The comparison and the writes would be in separate transactions, so the guard would protect nothing."""
    if where == "engine":
        engine = engine.execution_options(isolation_level="AUTOCOMMIT")
        with engine.connect() as db, pytest.raises(InvalidRequest, match="AUTOCOMMIT"):
            fences.guard(db, 9, name=NAME)
    else:
        with (
            engine.connect().execution_options(isolation_level="AUTOCOMMIT") as db,
            pytest.raises(InvalidRequest, match="one transaction"),
        ):
            fences.guard(db, 9, name=NAME)


def test_autocommit_is_refused_before_the_block_writes(engine: sa.Engine, fences: SqlFences):
    """At its end, the writes would be committed already."""
    with fences.begin(engine, 9, name=NAME):
        pass
    engine = engine.execution_options(isolation_level="AUTOCOMMIT")
    with pytest.raises(InvalidRequest, match="AUTOCOMMIT"), fences.begin(engine, 9, name=NAME):
        pytest.fail("the body began")


def test_manual_sqlite_transaction_control_is_not_treated_as_autocommit(sqlite_url: str):
    """Many programs have SQLAlchemy emit BEGIN IMMEDIATE and switch off the driver's own."""
    engine = sa.create_engine(sqlite_url)

    @sa.event.listens_for(engine, "connect")
    def _disable_driver_transactions(connection: Any, record: Any) -> None:
        connection.isolation_level = None

    @sa.event.listens_for(engine, "begin")
    def _begin_immediate(connection: sa.Connection) -> None:
        connection.exec_driver_sql("BEGIN IMMEDIATE")

    fences = SqlFences()
    fences.create(engine)
    with engine.begin() as db:
        fences.guard(db, 9, name=NAME)
    with pytest.raises(StaleToken), engine.begin() as db:
        fences.guard(db, 8, name=NAME)


def test_unsupported_database_is_refused_with_its_name():
    with pytest.raises(InvalidRequest, match="oracle"):
        SqlFences().guard(cast(sa.Connection, sa.create_mock_engine("oracle+oracledb://", print)), 9, name=NAME)


# --- the table -------------------------------------------------------------------------------------------------------------------


@pytest.mark.more
def test_table_may_be_created_concurrently(database_url: str):
    """All workers of a service do so when it starts."""
    at_once = threading.Barrier(8)

    def create() -> None:
        engine = sa.create_engine(database_url, poolclass=sa.NullPool)
        at_once.wait()
        SqlFences().create(engine)

    for _ in range(5):
        with ThreadPoolExecutor(8) as threads:
            for done in [threads.submit(create) for _ in range(8)]:
                done.result()
        with sa.create_engine(database_url, poolclass=sa.NullPool).begin() as db:
            db.execute(sa.text("DROP TABLE coord_fences"))


def test_table_may_be_created_by_the_users_migrations(engine: sa.Engine):
    """The table is in the metadata that the migrations compare with."""
    mine = sa.MetaData()
    fences = SqlFences("my_fences", metadata=mine)
    mine.create_all(engine)
    with engine.begin() as db:
        fences.guard(db, 9, name=NAME)
        assert db.execute(sa.text("SELECT token FROM my_fences")).scalar() == 9


# --- races -----------------------------------------------------------------------------------------------------------------------


class BlockedTransaction:
    """A guard on a thread and connection of its own, while another transaction is open."""

    def __init__(self, engine: sa.Engine) -> None:
        self._threads = ThreadPoolExecutor(1)
        self._engine = engine
        self._pid: Future[int] = Future()

    def begin(self, *steps: Callable[[sa.Connection], object]) -> Future[None]:
        return self._threads.submit(in_transaction, self._engine, self._record_backend_pid, *steps)

    def _record_backend_pid(self, db: sa.Connection) -> None:
        self._pid.set_result(db.execute(sa.text("SELECT pg_backend_pid()")).scalar_one())

    def wait_blocked(self) -> None:
        """Return once the database says that it waits for a lock."""
        query = sa.text("SELECT count(*) FROM pg_locks WHERE pid = :pid AND NOT granted")
        with self._engine.connect().execution_options(isolation_level="AUTOCOMMIT") as db:
            until(lambda: db.execute(query, {"pid": self._pid.result(60)}).scalar(), what="waiting for a lock")


@pytest.fixture
def pg(postgresql_url: str) -> Iterator[sa.Engine]:
    engine = sa.create_engine(fresh_schema(postgresql_url))
    SqlFences().create(engine)
    _meta.create_all(engine)
    yield engine
    engine.dispose()


@pytest.mark.more
@pytest.mark.parametrize("known", [True, False], ids=["a name seen before", "a new name"])
def test_transaction_that_waited_for_a_later_holder_is_refused(pg: sa.Engine, known: bool):
    """READ COMMITTED: it compares with what was committed while it waited, not with what it saw when it started."""
    fences = SqlFences()
    if known:
        with pg.begin() as db:
            fences.guard(db, 1, name=NAME)
    with pg.connect() as later:
        fences.guard(later, 9, name=NAME)
        waiting = BlockedTransaction(pg)
        done = waiting.begin(lambda db: write(db, "late"), lambda db: fences.guard(db, 8, name=NAME))
        waiting.wait_blocked()
        later.commit()
        with pytest.raises(StaleToken):
            done.result(60)
    assert texts(pg) == []


@pytest.mark.more
def test_waiting_transaction_is_accepted_if_the_later_holder_rolls_back(pg: sa.Engine):
    fences = SqlFences()
    with pg.connect() as later:
        fences.guard(later, 9, name=NAME)
        waiting = BlockedTransaction(pg)
        done = waiting.begin(lambda db: fences.guard(db, 8, name=NAME))
        waiting.wait_blocked()
        later.rollback()
        done.result(60)


@pytest.mark.more
def test_later_holder_waits_for_an_earlier_one_that_passed_the_guard(pg: sa.Engine):
    """So it finds finished work, never partial work, and its own writes come after that."""
    fences = SqlFences()
    with pg.connect() as earlier:
        fences.guard(earlier, 8, name=NAME)
        write(earlier, "earlier")
        waiting = BlockedTransaction(pg)
        seen = sa.select(notes.c.text)
        done = waiting.begin(lambda db: fences.guard(db, 9, name=NAME), lambda db: write(db, f"after {db.scalar(seen)}"))
        waiting.wait_blocked()
        earlier.commit()
        done.result(60)
    assert texts(pg) == ["earlier", "after earlier"]


@pytest.mark.more
@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_stricter_isolation_also_refuses_the_stale_holder(pg: sa.Engine, level: str):
    """First the database refuses it, with a serialization failure.  On the retry, the guard raises `StaleToken`."""
    fences, strict = SqlFences(), pg.execution_options(isolation_level=level)
    with strict.connect() as late:
        late.execute(sa.select(notes.c.id)).all()  # the transaction's snapshot is taken here
        with pg.begin() as db:
            fences.guard(db, 9, name=NAME)
        with pytest.raises(sa.exc.OperationalError, match="serialize"):
            fences.guard(late, 8, name=NAME)
    with pytest.raises(StaleToken), strict.begin() as db:
        fences.guard(db, 8, name=NAME)


def test_sqlite_refuses_a_write_from_an_outdated_snapshot(sqlite_url: str):
    """Its snapshot is older than the later holder's write, and SQLite allows no write on an outdated snapshot."""
    engine = sa.create_engine(sqlite_url, connect_args={"timeout": 0.1})
    fences = SqlFences()
    fences.create(engine)
    with engine.connect() as db:
        db.exec_driver_sql("PRAGMA journal_mode=wal")
    with engine.connect() as late:
        late.exec_driver_sql("BEGIN")
        fences.newest(late, NAME)
        with engine.begin() as db:
            fences.guard(db, 9, name=NAME)
        with pytest.raises(sa.exc.OperationalError, match="locked"):
            fences.guard(late, 8, name=NAME)


# --- FencedColumn -----------------------------------------------------------------------------------------------------------------


def _report_row(day: int, text: str, token: int | None) -> dict[str, Any]:
    return {"day": day, "text": text, "fencing_token": token}


@pytest.mark.more
def test_fenced_column_refuses_an_update_that_was_blocked_by_a_later_holders_transaction(pg: sa.Engine):
    column = FencedColumn(reports.c.fencing_token)
    statement = sa.update(reports).where(reports.c.day == 1)
    with pg.begin() as db:
        db.execute(sa.insert(reports), [_report_row(1, "none", None)])
    with pg.connect() as later:
        column.execute(later, statement.values(text="new"), 9)
        waiting = BlockedTransaction(pg)
        done = waiting.begin(lambda db: column.execute(db, statement.values(text="late"), 8))
        waiting.wait_blocked()
        later.commit()
        with pytest.raises(StaleToken):
            done.result(60)
