"""Writes batches: the transactions of the owner.

Each transaction starts with the fence, under a lock that it holds until it has committed.  A takeover changes that row.  So no
transaction of the former owner commits after a takeover, and the new owner reads everything that was committed before it.

Then it checks the end of the log.  If this is the last row that the owner knows, the transaction continues.  If it is already the
row that this batch adds, an earlier attempt succeeded, and only its response was lost.  So a batch can be written again after any
error.
"""

from collections import deque
from dataclasses import dataclass
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import insert

from coord_core.errors import Fenced, LostTail, StorageFailed
from coord_core.storage.api import Batch
from coord_core.storage.compiler import Compiler
from coord_core.storage.engine.loading import LoadedCluster
from coord_core.storage.engine.rows import EngineLogEnd, EngineLogRow, pack
from coord_core.storage.engine.sql.database import DatabaseLink
from coord_core.storage.engine.sql.fence import LOST, OwnerFence, current_history, is_durable, wait_for_all
from coord_core.storage.engine.sql.reader import last_row
from coord_core.storage.engine.sql.tables import Tables
from coord_core.storage.record_rows import RecordRow
from coord_core.storage.record_table import RecordTable
from coord_core.storage.snapshot_row import seal_snapshot
from coord_core.storage.snapshots import Publish, Staging
from coord_core.storage.validation import entries_problem, snapshot_problem
from coord_core.types import LogIndex

#: Limits of the buffer of recent writes, which the active node replays if the database loses them in a failover.  Servers normally
#: replicate within a second.  Writes beyond these limits cannot be recovered.
RECENT_BYTES_MAX = 16 << 20
RECENT_MAX = 16_384


@dataclass(frozen=True, slots=True)
class Write:
    """All that a batch adds to the database."""

    batch: Batch
    #: The last row of the log before this write.
    before: EngineLogEnd
    rows: list[EngineLogRow]
    record_rows: list[RecordRow]

    @property
    def is_plain(self) -> bool:
        """Whether the write consists of a single log row."""
        return len(self.rows) == 1 and not (self.record_rows or self.batch.stage or self.batch.publish is not None)

    def size(self) -> int:
        """Return the bytes of all data."""
        return sum(len(part.data) for parts in (self.rows, self.record_rows, self.batch.stage) for part in parts)


class Writer:
    """Writes for one epoch.  Methods with a connection run inside a transaction, and may run again after an error."""

    def __init__(self, tables: Tables, fence: OwnerFence, loaded: LoadedCluster, records: RecordTable) -> None:
        self._tables, self._fence, self._first_link = tables, fence, loaded.first_link
        restored = loaded.restored
        #: The log starts after this index.
        self._log_index = restored.bootstrap.snapshot.index if restored.snapshot is None else restored.snapshot.log_index
        self._snapshot_index = restored.metadata.index
        #: The end of the log: its last row that is durably stored.
        self.end = loaded.end
        self._records = records
        #: Staged snapshots to delete, a few chunks at a time: deleting a large one at once would delay the next write of the log.
        self.leftovers: list[Staging] = [*loaded.leftovers]
        # The most recent writes, for `replay_lost_writes`.
        self._recent: deque[Write] = deque()
        self._recent_bytes = 0

    # --- writing a batch ----------------------------------------------------------------------------------------------------------

    def prepare(self, batch: Batch) -> Write:
        """Return what the batch adds.  Raises `StorageFailed` if it does not fit; consensus never writes such a batch."""
        self._records.begin(batch)
        problem, publish, end = self._records.trim_problem(batch), batch.publish, self.end
        snapshot_index = self._snapshot_index
        if publish is not None:
            snapshot_index = publish.info.metadata.index
            if publish.replaces_log:
                end = end._replace(last_index=publish.log_index)
        if batch.entries:
            problem = problem or entries_problem(batch, snapshot_index, end.last_index)
        if problem is not None:
            raise StorageFailed(f"the batch does not fit: {problem}")
        rows = pack(end, self._fence.epoch, batch.entries, batch.hard_state or end.hard_state, self._records.new_index)
        return Write(batch, self.end, rows, self._records.new_rows)

    def write(self, connection: sa.Connection, write: Write) -> None:
        """Write a batch."""
        if self.check_end(connection, write.rows[-1]):
            wait_for_all(connection, self._tables)
            return
        self._execute_write(connection, write, check=True)
        # A busy node gets no idle time for cleanup, so each write also deletes expired rows: twice as many as it adds.
        self._records.clean_up(connection.exec_driver_sql, 2 * len(write.record_rows))
        self._delete_leftover_chunks(connection, 2 * len(write.batch.stage))

    def renew(self, connection: sa.Connection, write: Write, founding: dict[str, Any]) -> None:
        """Replace the cluster by a new one, which starts with the snapshot that `write` publishes.

        `founding`: its bootstrap row.
        """
        if self.check_end(connection, write.rows[-1]):
            wait_for_all(connection, self._tables)
            return
        self._execute_write(connection, write, check=True)
        connection.execute(sa.update(self._tables.founding).values(founding))
        connection.execute(sa.update(self._tables.owner).values(history=self._fence.whole_history))

    def _execute_write(self, connection: sa.Connection, write: Write, *, check: bool) -> None:
        batch = write.batch
        # Insert the log rows first.  If an earlier attempt of this write is still in progress, the insert waits for that attempt to
        # end.
        connection.execute(sa.insert(self._tables.log), [row._asdict() for row in write.rows])
        if batch.stage:
            chunks = [{"staging": chunk.staging, "seq": chunk.seq, "crc": chunk.crc, "data": chunk.data} for chunk in batch.stage]
            connection.execute(sa.insert(self._tables.snapshot_chunk), chunks)
        if batch.publish is not None:
            if check:
                self._check_staged(connection, batch.publish)
            self._publish_snapshot(connection, batch.publish, write.rows[0])
        self._records.put(connection.exec_driver_sql, write.record_rows)

    def written(self, write: Write) -> None:
        """Record that the batch is durable."""
        batch, self.end = write.batch, EngineLogEnd.of(write.rows[-1])
        if batch.publish is not None:
            self._log_index, self._snapshot_index = batch.publish.log_index, batch.publish.info.metadata.index
        self.leftovers += batch.discard
        self._records.committed(batch.trims)
        self._remember_write(write)

    def confirm(self, connection: sa.Connection) -> None:
        """The read barrier, which is a durable write."""
        self.check_end(connection)
        wait_for_all(connection, self._tables)

    def check_end(self, connection: sa.Connection, new: EngineLogRow | None = None) -> bool:
        """Block takeovers until the end of the transaction.  Returns whether `new` is the end of the log already.

        Raises `Fenced` and `LostTail`.
        """
        self._fence.hold(connection)
        found = last_row(connection, self._tables)
        if new is not None and found == (new.seq, new.chain):
            return True
        if found != (self.end.seq, self.end.chain):
            raise LostTail("the database has lost acknowledged writes")
        return False

    # --- cleaning up -------------------------------------------------------------------------------------------------------------

    @property
    def has_leftovers(self) -> bool:
        """Whether `clean_up` has something to do."""
        return bool(self.leftovers) or self._records.has_trims

    def clean_up(self, connection: sa.Connection, rows: int) -> None:
        """Delete up to `rows` chunks, and as many rows of records, that are not needed any more."""
        self.check_end(connection)
        self._records.begin()
        self._records.clean_up(connection.exec_driver_sql, rows)
        self._delete_leftover_chunks(connection, rows)

    def cleaned_up(self) -> None:
        """Record that the transaction of `clean_up` is durable."""
        self._records.committed(())

    def _delete_leftover_chunks(self, connection: sa.Connection, chunks: int) -> None:
        """Delete up to `chunks` chunks that are not needed any more."""
        chunk = self._tables.snapshot_chunk
        while chunks > 0 and self.leftovers:
            staging = self.leftovers[0]
            first = connection.execute(sa.select(sa.func.min(chunk.c.seq)).where(chunk.c.staging == staging)).scalar_one()
            if first is None:
                self.leftovers.pop(0)
                continue
            connection.execute(sa.delete(chunk).where(chunk.c.staging == staging, chunk.c.seq < first + chunks))
            chunks = 0

    # --- replaying writes that a failover lost ------------------------------------------------------------------------------------

    def _remember_write(self, write: Write) -> None:
        self._recent.append(write)
        self._recent_bytes += write.size()
        while self._recent_bytes > RECENT_BYTES_MAX or len(self._recent) > RECENT_MAX:
            self._recent_bytes -= self._recent.popleft().size()

    def replay_lost_writes(self, connection: sa.Connection) -> int:
        """Write the lost end of the log again, and give up the storage.  Returns the number of batches; -1 if too much is lost.

        Raises `Fenced` if another node has taken the storage.
        """
        owner = self._tables.owner
        found_owner = sa.select(owner.c.epoch, owner.c.history).with_for_update()
        epoch, history = connection.execute(found_owner).one()
        if epoch > self._fence.epoch or history != self._fence.whole_history:
            raise Fenced("another node has taken over the storage in the database")
        found, missing = last_row(connection, self._tables), list[Write]()
        is_complete = found == self.end[:2]
        for write in reversed(self._recent if not is_complete else ()):
            missing.append(write)
            if write.before[:2] == found:
                break
        else:
            missing.clear()
        for write in reversed(missing):
            self._execute_write(connection, write, check=False)
        values = {"epoch": self._fence.epoch, "name": "", "address": ""}
        connection.execute(sa.update(owner).values(values if is_complete else {**values, "history": LOST}))
        wait_for_all(connection, self._tables)
        return len(missing) if missing or is_complete else -1

    # --- snapshots ---------------------------------------------------------------------------------------------------------------

    def _check_staged(self, connection: sa.Connection, publish: Publish) -> None:
        chunk = self._tables.snapshot_chunk
        measure = sa.select(sa.func.count(), sa.func.sum(sa.func.length(chunk.c.data))).where(chunk.c.staging == publish.staging)
        chunks, size = connection.execute(measure).one()
        problem = snapshot_problem(publish, chunks, int(size or 0), self._log_index, self.end.last_index)
        if problem is not None:
            raise StorageFailed(f"the batch does not fit: {problem}")

    def _publish_snapshot(self, connection: sa.Connection, publish: Publish, new: EngineLogRow) -> None:
        """Publish a snapshot, and delete the rows of the log that it replaces.  `new`: the first row of this transaction."""
        log, snapshot = self._tables.log, self._tables.snapshot
        seq = new.seq
        if not publish.replaces_log:
            # Find the first row to keep: all entries after `log_index` are in that row and later ones.
            first = sa.select(sa.func.max(log.c.seq)).where(log.c.first_index <= publish.log_index + 1)
            seq = connection.execute(first).scalar_one()
        link = self._chain_hash_before(connection, seq)
        connection.execute(sa.delete(log).where(log.c.seq < seq))
        connection.execute(sa.delete(snapshot))
        row = seal_snapshot(publish, LogIndex(seq - 1), link)
        connection.execute(sa.insert(snapshot), dict(zip(snapshot.columns.keys(), row, strict=True)))

    def _chain_hash_before(self, connection: sa.Connection, seq: int) -> bytes:
        """Return the hash chain link of the row before `seq`, which may be deleted already."""
        for table, number in ((self._tables.log, "seq"), (self._tables.snapshot, "row_seq")):
            found = connection.execute(sa.select(table.c.chain).where(table.c[number] == seq - 1)).scalar_one_or_none()
            if found is not None:
                return bytes(found)
        return self._first_link


_ONE: sa.ColumnElement[int] = sa.literal_column("1")


class FastPath:
    """PostgreSQL's fast path: an append or a read barrier in one statement, with one round trip.

    It does what the transactions of `Writer` do, if all is as the owner expects.  Otherwise it changes nothing, and `Writer` finds
    out why.  The statement locks the row of the epoch, so PostgreSQL gives it a transaction id, even if it only reads.  So it
    returns only when everything that was written before it is durable, on synchronous standby servers, too.
    """

    def __init__(self, link: DatabaseLink, compile: Compiler, tables: Tables, fence: OwnerFence) -> None:
        log, owner = tables.log, tables.owner
        self._link = link
        self._fence = (fence.epoch,) if fence.history is None else (fence.epoch, fence.history)
        names = ("fence_epoch", "fence_history")[: len(self._fence)]
        is_owner = [owner.c.epoch == sa.bindparam("fence_epoch"), is_durable()]
        if fence.history is not None:
            is_owner.insert(1, current_history("postgresql") == sa.bindparam("fence_history"))
        last = sa.select(_ONE).where(log.c.seq == sa.bindparam("last_seq"), log.c.chain == sa.bindparam("last_chain")).exists()

        self._barrier = compile(
            sa.select(_ONE).select_from(owner).where(*is_owner, last).with_for_update(read=True),
            *names,
            "last_seq",
            "last_chain",
        )
        own = sa.select(_ONE.label("one")).select_from(owner).where(*is_owner).with_for_update(read=True).cte("own")
        row = [sa.bindparam(column.name, type_=column.type) for column in log.c]
        self._append = compile(
            insert(log).from_select(log.c.keys(), sa.select(*row).select_from(own).where(last)).on_conflict_do_nothing(),
            *names,
            *log.c.keys(),
            "last_seq",
            "last_chain",
        )

    def confirm(self, end: EngineLogEnd) -> bool:
        """Whether this node still owned the storage after the call started, with `end` as the last row."""
        return self._link.execute_alone(self._barrier, (*self._fence, end.seq, end.chain)) == 1

    def append(self, row: EngineLogRow, end: EngineLogEnd) -> bool:
        """Append a row after `end`.  Returns whether it is durable; if not, it may still become so."""
        return self._link.execute_alone(self._append, (*self._fence, *row, end.seq, end.chain)) == 1
