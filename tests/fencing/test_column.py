"""`FencedColumn`: which rows it compares and writes."""

from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from coord_core.errors import InvalidRequest, StaleToken
from coord_core.fencing import FencedColumn, SqlFences
from tests.fencing.conftest import fresh_schema

NAME = "/jobs/nightly"


class Base(DeclarativeBase):
    pass


class Job(Base):
    __tablename__ = "jobs"

    day: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str] = mapped_column(sa.String(20), default="new")
    token: Mapped[int | None] = mapped_column(sa.BigInteger)


jobs: Any = Job.__table__
column = FencedColumn(jobs.c.token)
lenient = FencedColumn(jobs.c.token, row_required=False)
first = sa.update(jobs).where(jobs.c.day == 1, jobs.c.number == 1)


@pytest.fixture
def store(engine: sa.Engine) -> sa.Engine:
    """Three jobs: one without a token, one of token 5 and one of token 9."""
    Base.metadata.create_all(engine)
    with engine.begin() as db:
        db.execute(sa.insert(jobs), [{"day": 1, "number": n, "token": t} for n, t in enumerate((None, 5, 9), 1)])
    return engine


def execute(engine: sa.Engine, statement: sa.Update, token: int, guard: FencedColumn = column) -> int:
    with engine.begin() as db:
        return guard.execute(db, statement, token, name=NAME)


def jobs_in(engine: sa.Engine) -> list[tuple[str, int | None]]:
    with engine.connect() as db:
        return [tuple(row) for row in db.execute(sa.select(jobs.c.state, jobs.c.token).order_by(jobs.c.number))]


# --- which rows are compared -----------------------------------------------------------------------------------------------------


def test_written_rows_store_the_token_and_a_later_holders_row_is_refused(store: sa.Engine):
    assert execute(store, first.values(state="done"), 8) == 1
    with pytest.raises(StaleToken) as caught:
        execute(store, sa.update(jobs).values(state="late"), 8)
    assert (caught.value.name, caught.value.token, caught.value.newest) == (NAME, 8, 9)
    assert jobs_in(store) == [("done", 8), ("new", 5), ("new", 9)]


@pytest.mark.parametrize(
    "where",
    [
        sa.and_(jobs.c.day == 1, jobs.c.number == 3),
        sa.and_(jobs.c.number.in_([1, 3]), sa.and_(jobs.c.day == 1)),
        sa.and_(Job.day == 1, Job.number == 3),
    ],
    ids=["one row", "several rows", "ORM"],
)
def test_stale_update_is_refused_even_if_the_row_no_longer_matches_its_conditions(store: sa.Engine, where: Any):
    """The key identifies the row; the other conditions may have been true when the stale holder read it."""
    with pytest.raises(StaleToken):
        execute(store, sa.update(jobs).where(where, jobs.c.state == "running").values(state="late"), 8)


def test_fencing_token_is_stored_even_if_the_update_matches_no_row(store: sa.Engine):
    """The later holder may have acted on this result."""
    assert execute(store, first.where(jobs.c.state == "running").values(state="done"), 8) == 0
    assert jobs_in(store)[0] == ("new", 8)
    with pytest.raises(StaleToken):
        execute(store, first.values(state="late"), 7)


@pytest.mark.more
def test_row_whose_token_was_checked_stays_locked_until_the_transaction_ends(postgresql_url: str):
    """Also if nothing was written to it: what else the transaction writes depends on the comparison."""
    engine = sa.create_engine(fresh_schema(postgresql_url))
    Base.metadata.create_all(engine)
    with engine.begin() as db:
        db.execute(sa.insert(jobs).values(day=1, number=1, token=8))
    with engine.begin() as earlier, engine.connect() as later:
        assert column.execute(earlier, first.where(jobs.c.state == "running").values(state="done"), 8) == 0
        later.execute(sa.text("SET lock_timeout = '30ms'"))
        with pytest.raises(sa.exc.OperationalError, match="lock timeout"):
            column.execute(later, first.values(state="done"), 9)
    engine.dispose()


@pytest.mark.parametrize(
    ("where", "existing"),
    [
        (sa.and_(jobs.c.day == 2, jobs.c.number == 1), 0),
        (sa.and_(jobs.c.day == 1, jobs.c.number.in_([1, 2, 4])), 2),
        (sa.and_(jobs.c.day.in_([1, 2]), jobs.c.number == 1), 1),
        (jobs.c.state == "running", 0),
    ],
    ids=["its row", "one of its rows", "one of its days", "no key"],
)
def test_missing_row_raises_stale_token_unless_the_program_expects_that(store: sa.Engine, where: Any, existing: int):
    """A later holder may have deleted it, and the former one would insert it again."""
    statement, before = sa.update(jobs).where(where).values(state="late"), jobs_in(store)
    with pytest.raises(StaleToken, match=r"deleted.*row_required=False"):
        execute(store, statement, 8)
    assert jobs_in(store) == before
    assert execute(store, statement, 8, lenient) == existing


@pytest.mark.parametrize(
    ("numbers", "changed"),
    [
        (jobs.c.number.in_([1, 2, 2]), 2),
        (jobs.c.number.in_([1, None]), 1),
        (jobs.c.number.in_([]), 0),
        (sa.and_(jobs.c.number.in_([1, 2, 4]), jobs.c.number == 2), 1),
        (sa.and_(jobs.c.number.in_([1, 2]), jobs.c.state == "running"), 0),
    ],
    ids=["repeated", "null", "none", "two conditions", "no match"],
)
def test_update_passes_if_each_row_that_it_names_exists(store: sa.Engine, numbers: Any, changed: int):
    assert execute(store, sa.update(jobs).where(jobs.c.day == 1, numbers).values(state="done"), 8) == changed


def test_sql_fences_stop_a_stale_holder_from_reinserting_a_deleted_row(store: sa.Engine):
    """The stale holder finds no row, wants to insert it, and is refused because of the later holder's deletion."""
    fences = SqlFences()
    fences.create(store)
    row = (jobs.c.day == 1, jobs.c.number == 1)
    with fences.begin(store, 9, name=NAME) as db:
        db.execute(sa.delete(jobs).where(*row))

    def bring_back(db: sa.Connection) -> None:
        assert lenient.execute(db, sa.update(jobs).where(*row).values(state="late"), 8, name=NAME) == 0
        fences.guard(db, 8, name=NAME)
        db.execute(sa.insert(jobs).values(day=1, number=1, state="late", token=8))

    with pytest.raises(StaleToken), store.begin() as db:
        bring_back(db)
    assert len(jobs_in(store)) == 2


def test_column_guard_accepts_an_orm_attribute_and_session(store: sa.Engine):
    mapped = FencedColumn(Job.token)  # type: ignore[arg-type]
    with Session(store) as session, session.begin():
        assert mapped.execute(session, sa.update(Job).where(Job.day == 1, Job.number == 1).values(state="done"), 8) == 1
    with pytest.raises(StaleToken), Session(store) as session, session.begin():
        mapped.execute(session, sa.update(Job).where(Job.day == 1, Job.number == 3).values(state="late"), 8)
    assert jobs_in(store)[0] == ("done", 8)


def test_fenced_column_refuses_statements_other_than_update(store: sa.Engine):
    with pytest.raises(InvalidRequest, match="SqlFences"), store.begin() as db:
        column.execute(db, sa.delete(jobs), 9)  # type: ignore[arg-type]


def test_storing_only_the_token_does_not_change_onupdate_columns(engine: sa.Engine):
    """`onupdate` is for rows that the program changes."""
    table = sa.Table(
        "pages",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("state", sa.String(20)),
        sa.Column("changed", sa.Integer, default=1, onupdate=2),
        sa.Column("token", sa.BigInteger),
    )
    table.create(engine)
    page = sa.update(table).where(table.c.id == 1).values(state="done")
    with engine.begin() as db:
        db.execute(sa.insert(table).values(id=1, state="new"))
        assert FencedColumn(table.c.token).execute(db, page.where(table.c.state == "running"), 8) == 0
        assert db.execute(sa.select(table)).one() == (1, "new", 1, 8)
        assert FencedColumn(table.c.token).execute(db, page, 8) == 1
        assert db.execute(sa.select(table)).one() == (1, "done", 2, 8)


@pytest.mark.more
def test_later_holders_row_is_seen_whatever_sql_select_limit_is(mariadb_url: str):
    """Otherwise the guard would compare only the first row, and then store its smaller token in all."""
    engine = sa.create_engine(fresh_schema(mariadb_url), poolclass=sa.NullPool)
    Base.metadata.create_all(engine)
    with engine.begin() as db:
        db.execute(sa.insert(jobs), [{"day": 1, "number": 1, "token": 5}, {"day": 1, "number": 2, "token": 9}])
        db.exec_driver_sql("SET sql_select_limit = 1")
        with pytest.raises(StaleToken):
            column.execute(db, sa.update(jobs).where(jobs.c.day == 1, jobs.c.number.in_([1, 2])).values(state="done"), 7, name=NAME)
