"""Writes to a SQL database whose responses or rows are lost."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
import sqlalchemy as sa
from psycopg import OperationalError
from sqlalchemy.dialects import mysql

from coord_core.errors import LostTail
from coord_core.storage.api import Batch
from coord_core.storage.engine.sql.database import DatabaseLink
from coord_core.storage.engine.sql.fence import OwnerFence
from coord_core.storage.engine.sql.options import EngineOptions, parse
from coord_core.storage.engine.sql.storage import SqlStorage
from coord_core.storage.engine.sql.tables import Tables
from coord_core.types import LogIndex
from tests.storage.sample_data import content, entries, state
from tests.storage.topic_records import records
from tests.support.databases.ownership import own
from tests.support.databases.servers import PostgreSQL, new_schema


@pytest.fixture
def options(postgresql_server: PostgreSQL) -> EngineOptions:
    return parse(new_schema(postgresql_server.url))


@pytest.fixture(params=["fast", "portable"])
def owner(request: pytest.FixtureRequest, options: EngineOptions) -> Iterator[SqlStorage]:
    with closing(SqlStorage(options, portable=request.param == "portable")) as storage:
        own(storage).write(Batch(entries(2, 3)))
        yield storage


class LostResponses:
    """A connection whose transactions are committed, but the responses to the first ones are lost."""

    def __init__(self, link: DatabaseLink, count: int) -> None:
        self._link, self._left = link, count

    def _maybe_lose_response(self) -> None:
        if self._left:
            self._left -= 1
            raise OperationalError("the connection has broken")

    def execute_alone(self, sql: str, parameters: tuple[object, ...]) -> int:
        rows = self._link.execute_alone(sql, parameters)
        self._maybe_lose_response()
        return rows

    @contextmanager
    def transaction(self) -> Iterator[sa.Connection]:
        with self._link.transaction() as connection:
            yield connection
        self._maybe_lose_response()

    def __getattr__(self, name: str) -> object:
        return getattr(self._link, name)


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize("lost", [1, 2])
def test_write_whose_response_is_lost_is_applied_once(owner: SqlStorage, lost: int) -> None:
    """The retry finds that the same rows are there already."""
    for batch in (
        Batch(entries(5, 2)),
        Batch(),
        Batch((), state(3, 1)),
        Batch(entries(7, 1, term=3), records=records(0, 3), records_index=LogIndex(6)),
    ):
        link = owner._link
        owner._link = LostResponses(link, lost)  # type: ignore[assignment]
        if owner._fast_path is not None:
            owner._fast_path._link = owner._link
        owner.write(batch)
        owner._link = link
    assert content(owner) == (state(3, 1), [*entries(2, 5), *entries(7, 1, term=3)])
    assert [record.offset for record in owner.read_records(records(0, 1)[0][0], 0, 10, 10_000)] == [0, 1, 2]


WRITES = {
    "entries": Batch(entries(8, 1)),
    "a read barrier": Batch(),
    "records": Batch(records=records(1, 2), records_index=LogIndex(3)),
}


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize("what", WRITES)
def test_lost_rows_are_noticed_and_written_again(
    owner: SqlStorage, options: EngineOptions, postgresql_server: PostgreSQL, what: str
) -> None:
    """The server has lost them, or somebody has deleted them.  Without the check, the log would have a gap, or a second history."""
    owner.write(Batch(entries(5, 1), state(2)))
    owner.write(Batch(entries(6, 2), records=records(0, 1), records_index=LogIndex(2)))
    postgresql_server.execute(f"DELETE FROM {options.schema}.log WHERE last_index > 4")
    postgresql_server.execute(f"DELETE FROM {options.schema}.record")
    with pytest.raises(LostTail, match="written again what was missing: 2 batches"):
        owner.write(WRITES[what])
    with closing(SqlStorage(options)) as successor:
        assert successor.observe().name == ""
        assert successor.take(successor.observe(), "n2", "")
        with pytest.raises(LostTail):
            successor.load()
        restored = successor.load_remains()
        assert restored is not None
        assert (list(restored.entries), restored.hard_state, restored.records_index) == (entries(2, 6), state(2), 2)
        assert len(successor.read_records(records(0, 1)[0][0], 0, 10, 10_000)) == 1


@pytest.mark.more
def test_loss_beyond_the_replay_buffer_is_permanent(
    owner: SqlStorage, options: EngineOptions, postgresql_server: PostgreSQL, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next owner knows it, even if the operator has declared that nothing can be lost."""
    monkeypatch.setattr("coord_core.storage.engine.sql.writer.RECENT_MAX", 2)
    for index in range(5, 10):
        owner.write(Batch(entries(index, 1)))
    postgresql_server.execute(f"DELETE FROM {options.schema}.log WHERE last_index > 6")
    with pytest.raises(LostTail, match="more than this node remembers"):
        owner.write(Batch())
    with closing(SqlStorage(EngineOptions(options.url, options.schema, "synchronous"))) as successor:
        assert successor.take(successor.observe(), "n2", "")
        with pytest.raises(LostTail):
            successor.load()


def test_share_lock_syntax_works_on_mysql_8() -> None:
    """MySQL 8 accepts LOCK IN SHARE MODE, but refuses a table after it, which SQLAlchemy would add.

    MariaDB has no such syntax at all.
    """
    dialect = mysql.dialect()
    dialect.supports_for_update_of = True
    fence = OwnerFence(Tables(prefix="coord_"), "mysql", 1, "7", may_change=False)
    assert str(fence._select.compile(dialect=dialect)).endswith(" LOCK IN SHARE MODE")
