"""A holder that is stopped at any step of its transaction, while a later holder writes.

Each program below is the stale holder's. It yields wherever it may be stopped, and there a later holder runs a whole transaction.
Whatever the database and its isolation level: if the later holder got through, nothing of the stale holder's is left.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker

from coord_core.errors import StaleToken
from coord_core.fencing import FencedColumn, SqlFences
from tests.fencing.conftest import fresh_schema
from tests.support.tiers import more, slow

NAME = "/jobs/nightly"
STALE, LATER = 100, 200


_meta = sa.MetaData()
accounts = sa.Table(
    "accounts",
    _meta,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("balance", sa.Integer, nullable=False),
    sa.Column("state", sa.String(20), nullable=False),
    sa.Column("fencing_token", sa.BigInteger),
)
ledger = sa.Table("ledger", _meta, sa.Column("id", sa.Integer, primary_key=True), sa.Column("token", sa.BigInteger))

fences = SqlFences()
column = FencedColumn(accounts.c.fencing_token)


# --- databases -------------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Setting:
    """A database, and how its transactions are isolated."""

    database: str
    #: An isolation level; for SQLite the statement that opens a transaction, if it is not left to Python's driver.
    isolation: str | None
    #: Executed on each new connection.
    setup: str = ""

    def __str__(self) -> str:
        return " ".join(filter(None, (self.database, self.isolation, self.setup)))

    def connect(self, url: str) -> sa.Engine:
        """Return an engine on which nobody waits for a lock for long."""
        if self.database != "sqlite":
            patience = "SET lock_timeout = '30ms'" if self.database == "postgresql" else "SET innodb_lock_wait_timeout = 0"
            engine = sa.create_engine(url, isolation_level=self.isolation)
            self._on_connect(engine, patience)
            return engine
        engine = sa.create_engine(url, connect_args={"timeout": 0, **({"isolation_level": None} if self.isolation else {})})
        self._on_connect(engine)
        if self.isolation:
            sa.event.listen(engine, "begin", lambda db: db.exec_driver_sql(self.isolation))
        return engine

    def _on_connect(self, engine: sa.Engine, *more: str) -> None:
        @sa.event.listens_for(engine, "connect")
        def prepare(driver: Any, record: Any) -> None:
            cursor = driver.cursor()
            for statement in filter(None, (self.setup, *more)):
                cursor.execute(statement)
            cursor.close()
            driver.commit()


DELETE, WAL = "PRAGMA journal_mode = delete", "PRAGMA journal_mode = wal"
#: The default of MariaDB 11.6 and newer.
SNAPSHOT_ISOLATION = Setting("mariadb", "REPEATABLE READ", "SET innodb_snapshot_isolation = 1")

SETTINGS = [
    Setting("sqlite", None, DELETE),
    more(Setting("sqlite", "BEGIN", WAL)),
    slow(Setting("sqlite", "BEGIN IMMEDIATE", WAL)),
    slow(Setting("sqlite", None, WAL)),
    slow(Setting("sqlite", "BEGIN", DELETE)),
    slow(Setting("sqlite", "BEGIN IMMEDIATE", DELETE)),
    more(Setting("postgresql", "READ COMMITTED")),
    more(Setting("postgresql", "REPEATABLE READ")),
    slow(Setting("postgresql", "SERIALIZABLE")),
    more(Setting("mariadb", "REPEATABLE READ")),
    more(SNAPSHOT_ISOLATION),
    *(slow(Setting("mariadb", level)) for level in ("READ UNCOMMITTED", "READ COMMITTED", "SERIALIZABLE")),
]


@pytest.fixture(params=SETTINGS, ids=str)
def engine(request: pytest.FixtureRequest) -> Iterator[sa.Engine]:
    setting: Setting = request.param
    url: str = request.getfixturevalue(f"{setting.database}_url")
    found = setting.connect(url if setting.database == "sqlite" else fresh_schema(url))
    fences.create(found)
    _meta.create_all(found)
    yield found
    found.dispose()


# --- the stale holder's programs -------------------------------------------------------------------------------------------------

Program = Callable[[sa.Engine], Iterator[None]]


def update(token: int) -> sa.Update:
    return sa.update(accounts).where(accounts.c.id == 7, accounts.c.state == "open").values(balance=token)


def write_column(engine: sa.Engine) -> Iterator[None]:
    """The row's token is compared; the other write depends on that."""
    yield
    with engine.begin() as db:
        yield
        db.scalar(sa.select(accounts.c.balance))
        yield
        db.execute(sa.insert(ledger).values(token=STALE))
        yield
        column.execute(db, update(STALE), STALE, name=NAME)
        yield


def write_column_first(engine: sa.Engine) -> Iterator[None]:
    yield
    with engine.begin() as db:
        db.scalar(sa.select(accounts.c.balance))
        yield
        column.execute(db, update(STALE), STALE, name=NAME)
        yield
        db.execute(sa.insert(ledger).values(token=STALE))
        yield


def guard_last(engine: sa.Engine) -> Iterator[None]:
    yield
    with engine.begin() as db:
        yield
        db.scalar(sa.select(accounts.c.balance))
        yield
        db.execute(sa.insert(ledger).values(token=STALE))
        yield
        fences.guard(db, STALE, name=NAME)
        yield


def guard_first(engine: sa.Engine) -> Iterator[None]:
    yield
    with engine.begin() as db:
        db.scalar(sa.select(accounts.c.balance))
        yield
        fences.guard(db, STALE, name=NAME)
        yield
        with db.begin_nested():
            db.execute(sa.insert(ledger).values(token=STALE))
            yield
        yield


def begin(engine: sa.Engine) -> Iterator[None]:
    """The writes are in a savepoint, before the guard."""
    yield
    with fences.begin(engine, STALE, name=NAME) as db:
        yield
        db.scalar(sa.select(accounts.c.balance))
        yield
        with db.begin_nested():
            db.execute(sa.insert(ledger).values(token=STALE))
            yield
        yield


def change_balance(engine: sa.Engine) -> Iterator[None]:
    with engine.begin() as db:
        db.execute(update(STALE))
        yield
        fences.guard(db, STALE, name=NAME)


def serve(engine: sa.Engine) -> Iterator[None]:
    """A service: the middleware checks a request on arrival, and the application its own transaction."""
    yield
    fences.store(engine).check(STALE, name=NAME)
    yield from guard_last(engine)


def commit_in_two_phases(engine: sa.Engine) -> Iterator[None]:
    with engine.connect() as db, db.begin_twophase() as transaction:
        db.execute(sa.insert(ledger).values(token=STALE))
        yield
        fences.guard(db, STALE, name=NAME)
        yield
        transaction.prepare()
        yield
        transaction.commit()


PROGRAMS = (write_column, write_column_first, guard_last, guard_first, begin, serve)


# --- the later holder ------------------------------------------------------------------------------------------------------------


def overtake(engine: sa.Engine) -> bool:
    """Write as the later holder, so that the row no longer matches the stale holder's UPDATE; return whether it got through."""
    try:
        with engine.begin() as db:
            fences.guard(db, LATER, name=NAME)
            column.execute(db, update(LATER).values(state="closed"), LATER, name=NAME)
            db.execute(sa.insert(ledger).values(token=LATER))
    except sa.exc.OperationalError:  # the later holder timed out on the stale holder's locks
        return False
    return True


def run(program: Iterator[None], stop_at: int, meanwhile: Callable[[], bool]) -> bool | None:
    """Run a program and do something else at one of its steps; return what that returned, or None if there is no such step."""
    result = None
    for step, _ in enumerate(program):
        if step == stop_at:
            result = meanwhile()
    return result


def tokens(engine: sa.Engine) -> list[int]:
    with engine.connect() as db:
        return list(db.execute(sa.select(ledger.c.token).order_by(ledger.c.id)).scalars())


def prepare(engine: sa.Engine) -> None:
    with engine.begin() as db:
        for table in (accounts, ledger, fences.table):
            db.execute(sa.delete(table))
        db.execute(sa.insert(accounts).values(id=7, balance=0, state="open", fencing_token=STALE))


def check_every_step(engine: sa.Engine, program: Program) -> None:
    passed = []
    for step in range(10):
        prepare(engine)
        overtaken = False

        def meanwhile() -> bool:
            nonlocal overtaken
            overtaken = overtake(engine)
            return True

        try:
            if run(program(engine), step, meanwhile) is None:
                break
        except StaleToken, sa.exc.OperationalError:
            assert overtaken
        else:
            assert not overtaken, f"the stale holder passed at step {step}"
        assert tokens(engine) == [LATER if overtaken else STALE]
        passed.append(overtaken)
        if overtaken:
            # A transaction that the database refused may be retried, and then the guard raises `StaleToken`.
            with pytest.raises(StaleToken):
                run(program(engine), -1, bool)
    assert any(passed), "the later holder never got through"


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.__name__)
def test_a_stale_holder_writes_nothing_wherever_it_was_stopped(engine: sa.Engine, program: Program):
    check_every_step(engine, program)


@pytest.mark.more
@pytest.mark.parametrize("engine", [SNAPSHOT_ISOLATION], indirect=True, ids=str)
def test_guard_rechecks_the_token_after_a_row_changed_error(engine: sa.Engine):
    """MariaDB reports only that the row has changed, which need not be by a later holder."""

    def guard(db: sa.Connection, token: int) -> None:
        fences.guard(db, token, name=NAME)

    def change(db: sa.Connection, token: int) -> None:
        column.execute(db, update(token), token, name=NAME)

    def read_and_write(write: Callable[[sa.Connection, int], None], then: int, first: int) -> None:
        with engine.begin() as late:
            late.execute(sa.select(accounts)).all()
            with engine.begin() as db:
                write(db, first)
            write(late, then)

    for write in (guard, change):
        for first, then, error in ((LATER, STALE, StaleToken), (STALE, LATER, sa.exc.OperationalError)):
            prepare(engine)
            with engine.begin() as db:
                db.execute(sa.update(accounts).values(fencing_token=1))
                fences.guard(db, 1, name=NAME)
            with pytest.raises(error):
                read_and_write(write, then, first)


@pytest.mark.more
@pytest.mark.parametrize("engine", [SNAPSHOT_ISOLATION], indirect=True, ids=str)
@pytest.mark.parametrize("has_session", [False, True], ids=["connection", "session"])
def test_fenced_transaction_raises_stale_token_if_a_later_holder_has_written(engine: sa.Engine, has_session: bool):
    """MariaDB refuses the program's own statement, before the guard at the end of the block."""

    def write_late() -> None:
        with fences.begin(sessionmaker(engine) if has_session else engine, STALE, name=NAME) as db:
            db.scalar(sa.select(accounts.c.balance))
            assert overtake(engine)
            db.execute(update(STALE))

    prepare(engine)
    with pytest.raises(StaleToken):
        write_late()


@pytest.mark.more
@pytest.mark.parametrize("engine", [Setting("postgresql", None), Setting("mariadb", None)], indirect=True, ids=str)
def test_a_prepared_transaction_keeps_later_holders_waiting(engine: sa.Engine):
    check_every_step(engine, commit_in_two_phases)


def test_former_holder_cannot_write_while_a_later_holders_transaction_is_open(engine: sa.Engine):
    """From the block's start on, no former holder can write, even if this is the later holder's first use of the database."""
    prepare(engine)
    balance = sa.select(accounts.c.balance)
    with fences.begin(engine, LATER, name=NAME) as db:
        before = db.scalar(balance)
        with pytest.raises((StaleToken, sa.exc.OperationalError)):
            run(change_balance(engine), -1, bool)
    with engine.connect() as db:
        assert db.scalar(balance) == before
