"""Writes, reads and removes the rows of the record table, which holds the messages of topics.

`RecordTable` is used inside the writer's transactions: `begin`, then `put` and `clean_up`, then `committed` after COMMIT.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from sqlalchemy import ColumnElement, Table, bindparam, delete, func, insert, literal_column, select

from coord_core.protocol.topics import TopicRecord
from coord_core.storage.compiler import Compiler
from coord_core.storage.known_records import KnownRecords
from coord_core.storage.log_rows import DamagedRow
from coord_core.storage.record_rows import RecordRow, unpack
from coord_core.storage.records import StoredRange, size_of, take
from coord_core.types import LogIndex, TopicNumber

#: The number of rows in the first read, doubled for each further one.  It is limited because most drivers fetch all rows at once.
_FIRST_ROWS = 16


class FoundRows(Protocol):
    """The rows that a statement has found."""

    def fetchone(self) -> Any: ...

    def fetchall(self) -> Any: ...


class Execute(Protocol):
    """Executes compiled SQL, such as the method of a driver's cursor."""

    def __call__(self, sql: str, parameters: Any, /) -> FoundRows: ...


class RecordStatements:
    """The compiled SQL statements for the record table."""

    def __init__(self, compile: Compiler, record: Table) -> None:
        of_topic = record.c.topic == bindparam("topic")
        # Use literals, because SQLAlchemy would turn plain numbers into bound parameters.
        one: ColumnElement[int] = literal_column("1")
        none: ColumnElement[int] = literal_column("0")

        #: Inserts a `RecordRow`.
        self.insert = compile(insert(record), "topic", "first_offset", "last_offset", "crc", "data")
        #: Selects the lowest topic number above a given one that has any row.
        self.next_topic = compile(select(func.min(record.c.topic)).where(record.c.topic > bindparam("topic")), "topic")
        #: Selects the first and last offset of each of a topic's first rows.
        self.first_rows = compile(
            select(record.c.first_offset, record.c.last_offset)
            .where(of_topic)
            .order_by(record.c.first_offset)
            .limit(bindparam("most"))
            .offset(none),
            "topic",
            "most",
        )
        self.last_offset = compile(
            select(record.c.last_offset).where(of_topic).order_by(record.c.first_offset.desc()).limit(one).offset(none), "topic"
        )
        #: Selects the first offset of the row that contains an offset, or would contain it.
        self.row_before = compile(
            select(func.max(record.c.first_offset)).where(of_topic, record.c.first_offset <= bindparam("offset")), "topic", "offset"
        )
        #: Selects the rows of a topic from a first offset on, as the columns of a `RecordRow`.
        self.rows = compile(
            select(record)
            .where(of_topic, record.c.first_offset >= bindparam("offset"))
            .order_by(record.c.first_offset)
            .limit(bindparam("most"))
            .offset(none),
            "topic",
            "offset",
            "most",
        )
        self.delete_up_to = compile(delete(record).where(of_topic, record.c.first_offset <= bindparam("offset")), "topic", "offset")


class RecordTable(KnownRecords):
    """The stored records of all topics, in any SQL database."""

    def __init__(self, execute: Execute, statements: RecordStatements, applied_index: LogIndex) -> None:
        """Find the stored records.  `applied_index`: up to this entry, all records are stored."""
        self._sql = statements
        super().__init__(self._read_stored_ranges(execute), applied_index)

    def put(self, execute: Execute, rows: Sequence[RecordRow]) -> None:
        """Write rows: `new_rows`, or those of an earlier transaction that was lost."""
        for row in rows:
            execute(self._sql.insert, row)

    def clean_up(self, execute: Execute, rows: int) -> None:
        """Delete up to `rows` rows that are not needed any more."""
        for topic, below in self._trims.items():
            if rows <= 0:
                break
            found = execute(self._sql.first_rows, (topic, rows)).fetchall()
            going = [first for first, last in found if below is None or last < below]
            if going:
                execute(self._sql.delete_up_to, (topic, going[-1]))
                rows -= len(going)
            if len(going) < len(found) or not found:
                self._record_trim(topic, found[len(going)][0] if found else None)

    def _read_stored_ranges(self, execute: Execute) -> dict[TopicNumber, StoredRange]:
        held: dict[TopicNumber, StoredRange] = {}
        topic = TopicNumber(-1)
        while (found := execute(self._sql.next_topic, (topic,)).fetchone()[0]) is not None:
            topic = TopicNumber(found)
            first, _ = execute(self._sql.first_rows, (topic, 1)).fetchone()
            (last,) = execute(self._sql.last_offset, (topic,)).fetchone()
            held[topic] = StoredRange(first, last + 1)
        return held


def read_records(
    execute: Execute, statements: RecordStatements, topic: TopicNumber, offset: int, records_max: int, bytes_max: int
) -> list[TopicRecord]:
    """Read from any database what `RecordReader.read` returns.  Raises `DamagedRow`, whose message names the row."""
    (begin,) = execute(statements.row_before, (topic, offset)).fetchone()
    first = offset if begin is None else begin
    found: list[TopicRecord] = []
    size, rows_max = 0, _FIRST_ROWS
    while True:
        rows = execute(statements.rows, (topic, first, rows_max)).fetchall()
        for row in map(RecordRow._make, rows):
            wanted = [record for record in _unpack(row) if record.offset >= offset] if row.last_offset >= offset else []
            found += wanted
            size += sum(map(size_of, wanted))
            first = row.last_offset + 1
            if len(found) >= records_max or size >= bytes_max:
                return take(found, records_max, bytes_max)
        if len(rows) < rows_max:
            return take(found, records_max, bytes_max)
        rows_max *= 2


def _unpack(row: RecordRow) -> list[TopicRecord]:
    try:
        return unpack(row)
    except DamagedRow as damage:
        raise DamagedRow(f"the record row of topic {row.topic} at {row.first_offset} {damage}") from damage
