"""Reads the tables of a cluster: `SqlReader`."""

from collections.abc import Iterable, Sequence

import sqlalchemy as sa

from coord_core.storage.engine.rows import EngineLogRow
from coord_core.storage.engine.sql.tables import Tables
from coord_core.storage.log_rows import ROW_BYTES_MAX
from coord_core.storage.snapshot_row import SnapshotRow
from coord_core.storage.snapshots import Staging

#: The maximum number of log rows that a standby node reads at a time.
_STANDBY_BATCH_ROWS_MAX = 256


class SqlReader:
    """Implements `loading.Reader`, inside a transaction that sees one state of the database."""

    def __init__(self, connection: sa.Connection, tables: Tables) -> None:
        self._connection = connection
        self._tables = tables

    def founding(self) -> tuple[int, bytes, int] | None:
        founding = self._tables.founding.c
        found = self._connection.execute(sa.select(founding.format, founding.data, founding.crc)).one_or_none()
        return None if found is None else (found.format, found.data, found.crc)

    def snapshot(self) -> SnapshotRow | None:
        found = self._connection.execute(sa.select(self._tables.snapshot)).one_or_none()
        return None if found is None else SnapshotRow._make(found)

    def chunks(self, staging: Staging) -> Iterable[tuple[int, int, bytes]]:
        chunk = self._tables.snapshot_chunk.c
        wanted = sa.select(chunk.seq, chunk.crc, chunk.data).where(chunk.staging == staging).order_by(chunk.seq)
        return map(tuple, self._connection.execute(wanted))

    def stagings(self) -> Sequence[Staging]:
        return [
            Staging(found) for (found,) in self._connection.execute(sa.select(self._tables.snapshot_chunk.c.staging).distinct())
        ]

    def first_index(self, seq: int) -> int | None:
        log = self._tables.log.c
        return self._connection.execute(sa.select(log.first_index).where(log.seq == seq)).scalar_one_or_none()

    def link(self, seq: int) -> bytes | None:
        log = self._tables.log.c
        found = self._connection.execute(sa.select(log.chain).where(log.seq == seq)).scalar_one_or_none()
        return None if found is None else bytes(found)

    def rows(self, seq: int) -> Iterable[EngineLogRow]:
        log = self._tables.log
        return map(EngineLogRow._make, self._connection.execute(sa.select(log).where(log.c.seq >= seq).order_by(log.c.seq)))

    def some_rows(self, seq: int) -> tuple[Sequence[EngineLogRow], bool]:
        log = self._tables.log
        sizes = sa.select(log.c.seq, sa.func.length(log.c.data)).where(log.c.seq >= seq).order_by(log.c.seq)
        found = self._connection.execute(sizes.limit(_STANDBY_BATCH_ROWS_MAX)).all()
        if not found:
            return (), False
        last, size = found[0]
        for each, more in found[1:]:
            size += more
            if size > ROW_BYTES_MAX:
                break
            last = each
        wanted = sa.select(log).where(log.c.seq >= seq, log.c.seq <= last).order_by(log.c.seq)
        has_more = last < found[-1][0] or len(found) == _STANDBY_BATCH_ROWS_MAX
        return [*map(EngineLogRow._make, self._connection.execute(wanted))], has_more


def last_row(connection: sa.Connection, tables: Tables) -> tuple[int, bytes]:
    """Return number and link of the last row, without its data."""
    log = tables.log
    found = connection.execute(sa.select(log.c.seq, log.c.chain).order_by(log.c.seq.desc()).limit(1)).one_or_none()
    return (0, b"") if found is None else (found.seq, found.chain)
