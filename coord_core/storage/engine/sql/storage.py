"""`SharedStorage` in a SQL database: ownership of the storage, and the owner's operations."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import msgspec
import sqlalchemy as sa

from coord_core.errors import Fenced, InvalidConfig, LostTail, StorageFailed, Unavailable
from coord_core.protocol.messages import DatabaseProblem
from coord_core.protocol.topics import TopicRecord
from coord_core.storage.api import Batch, Bootstrap, Restored
from coord_core.storage.compiler import Compiler
from coord_core.storage.engine.loading import LoadedCluster, corrupt, follow, load, load_snapshot
from coord_core.storage.engine.owner_calls import OwnerCalls
from coord_core.storage.engine.password_source import PasswordSource
from coord_core.storage.engine.problems import Problems
from coord_core.storage.engine.rows import empty_log, founding_row, pack
from coord_core.storage.engine.sql.database import Database, DatabaseLink, end_stalled
from coord_core.storage.engine.sql.fence import LOST, OwnerFence, Takeover, clock, enter, need_not_be_durable, read_history
from coord_core.storage.engine.sql.options import EngineOptions
from coord_core.storage.engine.sql.reader import SqlReader
from coord_core.storage.engine.sql.retrying import DatabaseTransactions
from coord_core.storage.engine.sql.schema import bring_up_to_date
from coord_core.storage.engine.sql.settings import find_problems, has_cluster, measure, read_names
from coord_core.storage.engine.sql.writer import FastPath, Writer
from coord_core.storage.log_rows import DamagedRow
from coord_core.storage.record_table import RecordStatements, RecordTable, read_records
from coord_core.storage.shared import FollowedEntries, FollowedSnapshot, LogPosition, Ownership
from coord_core.storage.snapshots import Chunk, Staging, chunk_crc
from coord_core.types import LogIndex, TopicNumber

#: The number of old snapshot chunks, and of expired topic record rows, that the active node deletes at a time when it is idle.
IDLE_ROWS = 16
#: Interval between measurements of the tables' size.
MEASURE_EVERY_S = 60.0

#: After a database failover, takeovers wait this long, so that the active node can replay the writes that the new server lacks.
REPLAY_GRACE_S = 10.0


class SqlStorage(OwnerCalls):
    """Implements `SharedStorage`, `RenewableStorage` and `ChecksSettings`."""

    def __init__(self, options: EngineOptions, passwords: PasswordSource | None = None, *, portable: bool = False) -> None:
        """Check the database, and create or migrate the tables.  `portable`: do without PostgreSQL's fast path.

        Raises `InvalidConfig`, `StorageFailed` and `Unavailable`.
        """
        self._database = database = Database(options, passwords)
        self._tables, self._kind = database.tables, database.kind
        self._is_fast = database.kind == "postgresql" and not portable
        self._may_change = options.replication == "synchronous"
        # One connection for each thread: the writer, the reader, and the threads that read and write heartbeats.
        self._link = DatabaseLink(database, replicated=self._may_change)
        self._reader, self._observer, self._beater = (DatabaseLink(database) for _ in range(3))
        # Connections for reads that need a consistent view across statements: one for use as the active node, one as a standby
        # node.
        self._snapshots, self._follower = (DatabaseLink(database, "REPEATABLE READ") for _ in range(2))
        # A connection that is open only during a check of the settings.
        self._checker = DatabaseLink(database)
        self._transactions = DatabaseTransactions(database)
        self._once, self._until_done = self._transactions.in_transaction, self._transactions.until_done
        self._compile = Compiler(database.positional_dialect())
        self._record_statements = RecordStatements(self._compile, self._tables.record)
        #: The takeover counter of this node's latest takeover; 0 if it has never been the active node.
        self._epoch = 0
        self._taken = Takeover(0, "", "")
        self._has_entered = False
        self._writer: Writer | None = None
        self._fast_path: FastPath | None = None
        self._size_bytes = 0
        self._measure_at = 0.0
        self._options, self._problems = options, Problems()
        # When each timeline id of the database server was first seen, in seconds of the monotonic clock.
        self._history_seen_at: dict[str, float] = {}
        try:
            self._once(self._link, self._check_at_start)
            self._once(self._link, lambda connection: bring_up_to_date(database, connection))
        except BaseException:
            self.close()
            raise
        self._transactions.problems = self._problems

    # --- the database's settings -------------------------------------------------------------------------------------------------

    @property
    def problems(self) -> tuple[DatabaseProblem, ...]:
        return self._problems.found

    def check_settings(self) -> None:
        # Use a new connection: it shows whether a node could log in now, and with which settings.
        try:
            self._once(self._checker, self._check_again)
        except (InvalidConfig, Unavailable) as error:
            self._once(self._observer, self._check_again)
            self._problems.refused(f"the node's open connections work, but a new one fails: {error.message}")
        finally:
            self._checker.close()

    def _check_at_start(self, connection: sa.Connection) -> None:
        read_names(connection, self._database)
        found = find_problems(connection, self._database, self._options)
        self._problems.at_start(found, lambda: has_cluster(connection, self._tables))

    def _check_again(self, connection: sa.Connection) -> None:
        self._problems.update(find_problems(connection, self._database, self._options))

    def _require_safe_settings(self, connection: sa.Connection) -> None:
        """Raise `Unavailable` if a setting still stops grants."""
        if self._problems.stop_grants:
            self._check_again(connection)
            self._problems.require_safe()

    # --- for every node ----------------------------------------------------------------------------------------------------------

    def observe(self) -> Ownership:
        owner, beat, founding = self._tables.owner, self._tables.beat, self._tables.founding
        cluster = sa.select(founding.c.cluster_id).scalar_subquery()
        columns = owner.c.epoch, owner.c.name, owner.c.address, beat.c.number, cluster
        found = sa.select(*columns).where(owner.c.id == beat.c.id)
        [(epoch, name, address, number, cluster_id)] = self._transactions.once(
            self._observer, lambda: self._observer.run_short(found)
        )
        return Ownership(epoch, name, address, number, cluster_id or "")

    def take(self, seen: Ownership, name: str, address: str) -> bool:
        epoch = seen.epoch + 1

        def work(connection: sa.Connection) -> bool:
            owner, beat = self._tables.owner, self._tables.beat
            if seen.name and name != seen.name:
                self._check_replay_grace(connection)
            end_stalled(connection, self._tables)
            is_same = owner.c.epoch == seen.epoch
            if connection.execute(sa.update(owner).where(is_same).values(epoch=epoch, name=name, address=address)).rowcount == 0:
                return False
            connection.execute(sa.update(beat).values(epoch=epoch))
            return True

        if not self._once(self._link, work):
            return False
        self._epoch, self._taken = epoch, Takeover(epoch, name, address)
        self._writer, self._fast_path, self._failure = None, None, None
        self._has_entered = False
        return True

    def _check_replay_grace(self, connection: sa.Connection) -> None:
        """Raise `Unavailable` for some time after another server of the database has taken over."""
        before = connection.execute(sa.select(self._tables.owner.c.history)).scalar_one()
        now = read_history(connection, self._database)
        if self._may_change or before in ("", LOST, now):
            return
        left_s = self._history_seen_at.setdefault(now, time.monotonic()) + REPLAY_GRACE_S - time.monotonic()
        if left_s > 0:
            raise Unavailable(
                f"another server of the database has taken over. The former owner has another {left_s:.0f} s to write again what "
                "that server lacks"
            )

    def beat(self) -> None:
        beat = self._tables.beat
        # Update the heartbeat time only after this node has accepted the database server's timeline: the next node to take over
        # uses that time to decide whether writes were lost.
        now = clock(self._kind) if self._has_entered else beat.c.time
        # Unlike a write, a heartbeat must not wait for an unreachable synchronous standby server.  Otherwise other nodes would take
        # over, only to wait for the same server.
        is_own = beat.c.epoch == self._epoch, need_not_be_durable(self._kind)
        work = sa.update(beat).where(*is_own).values(number=beat.c.number + 1, time=now)
        if self._epoch:
            self._transactions.once(self._beater, lambda: self._beater.run_short(work))

    def read_snapshot(self) -> FollowedSnapshot | None:
        found = self._once(self._follower, lambda connection: load_snapshot(SqlReader(connection, self._tables), has_chunks=True))
        return None if found is None else FollowedSnapshot(found[0], found[1].as_position())

    def follow(self, after: LogPosition) -> FollowedEntries | None:
        return self._once(self._follower, lambda connection: follow(SqlReader(connection, self._tables), after))

    # --- for the owner -----------------------------------------------------------------------------------------------------------

    def load(self) -> Restored | None:
        return self._load_state(None)

    def load_after(self, position: LogPosition) -> Restored | None:
        return self._load_state(position)

    def load_remains(self) -> Restored | None:
        return self._load_state(None, renews=True)

    def _load_state(self, after: LogPosition | None, *, renews: bool = False) -> Restored | None:
        self._check_usable()

        def enter_it(connection: sa.Connection) -> OwnerFence:
            self._require_safe_settings(connection)
            return enter(connection, self._database, self._taken, may_change=self._may_change, renews=renews)

        def read(connection: sa.Connection) -> tuple[LoadedCluster, RecordTable] | None:
            found = load(SqlReader(connection, self._tables), after)
            if found is None:
                return None
            return found, RecordTable(connection.exec_driver_sql, self._record_statements, found.restored.records_index)

        self._follower.close()
        fence = self._once(self._link, enter_it)
        self._has_entered = not renews
        loaded = self._once(self._snapshots, read)
        self._snapshots.close()
        if loaded is None:
            return None
        found, records = loaded
        self._writer = Writer(self._tables, fence, found, records)
        if self._is_fast:
            self._fast_path = FastPath(self._link, self._compile, self._tables, fence)
        return replace(found.restored, held=dict(records.held))

    def form(self, bootstrap: Bootstrap) -> None:
        self._check_usable()
        founding, data = self._tables.founding, msgspec.msgpack.encode(bootstrap)
        end = empty_log(bootstrap, data)
        rows = pack(end, self._epoch, (), end.hard_state, end.records_index)

        def work(connection: sa.Connection) -> None:
            enter(connection, self._database, self._taken, may_change=True, renews=False)
            if connection.execute(sa.select(founding.c.id)).one_or_none() is not None:
                raise StorageFailed("the database holds a cluster already, so no other one is formed there")
            connection.execute(sa.insert(founding), founding_row(bootstrap, data))
            connection.execute(sa.insert(self._tables.log), [row._asdict() for row in rows])

        self._once(self._link, work)
        self.load()

    def renew(self, bootstrap: Bootstrap, batch: Batch) -> None:
        self._check_usable()
        writer, row = self._require_writer(), founding_row(bootstrap, msgspec.msgpack.encode(bootstrap))
        write = writer.prepare(batch)
        with self._remembering_fatal_errors():
            self._until_done(self._link, lambda connection: writer.renew(connection, write, row))
        self._writer = self._fast_path = None

    def write(self, batch: Batch) -> None:
        self._check_usable()
        writer = self._require_writer()
        with self._remembering_fatal_errors():
            try:
                self._write_batch(writer, batch)
            except LostTail as error:
                raise self._replay_after_failover(writer, error) from error

    def _write_batch(self, writer: Writer, batch: Batch) -> None:
        if self._problems.stop_grants:
            self._until_done(self._link, self._require_safe_settings)
        fast = self._fast_path
        if batch.is_empty:
            if fast is None or not self._try_fast_path(lambda: fast.confirm(writer.end)):
                self._until_done(self._link, writer.confirm)
            return
        write = writer.prepare(batch)
        is_plain = fast is not None and write.is_plain
        if fast is None or not is_plain or not self._try_fast_path(lambda: fast.append(write.rows[0], write.before)):
            self._until_done(self._link, lambda connection: writer.write(connection, write))
        writer.written(write)

    def _try_fast_path(self, work: Callable[[], bool]) -> bool:
        """Try the fast path.  Returns whether it was successful."""
        try:
            return self._transactions.once(self._link, work)
        except Unavailable:
            return False

    def _replay_after_failover(self, writer: Writer, error: LostTail) -> LostTail:
        """Replay the writes that the database lost in a failover.  Returns the error for the owner, which must stop."""
        count = self._until_done(self._link, writer.replay_lost_writes)
        if count < 0:
            return LostTail(f"{error.message}. It is more than this node remembers")
        return LostTail(f"{error.message}. This node has written again what was missing: {count} batches")

    def read_chunk(self, staging: Staging, seq: int) -> Chunk | None:
        self._check_usable()
        chunk = self._tables.snapshot_chunk
        wanted = sa.select(chunk.c.crc, chunk.c.data).where(chunk.c.staging == staging, chunk.c.seq == seq)
        with self._remembering_fatal_errors():
            row = self._until_done(self._link, lambda connection: connection.execute(wanted).one_or_none())
            if row is None or staging in self._require_writer().leftovers:
                return None
            if chunk_crc(seq, row.data) != row.crc:
                raise corrupt(f"chunk {seq} of staging {staging} is damaged: its checksum does not fit")
        return Chunk(staging, seq, row.crc, row.data)

    def read_records(self, topic: TopicNumber, offset: int, records_max: int, bytes_max: int) -> Sequence[TopicRecord]:
        self._check_usable()

        def work(connection: sa.Connection) -> list[TopicRecord]:
            try:
                found = read_records(connection.exec_driver_sql, self._record_statements, topic, offset, records_max, bytes_max)
            except DamagedRow as damage:
                raise corrupt(str(damage)) from damage
            # Check the epoch after the read.  That proves that no other node had taken over and deleted records before they were
            # read.
            if self._epoch and connection.execute(sa.select(self._tables.owner.c.epoch)).scalar_one() != self._epoch:
                raise Fenced("another node has taken over the storage in the database")
            return found

        with self._remembering_fatal_errors():
            return self._until_done(self._reader, work)

    def last_index(self) -> LogIndex:
        self._check_usable()
        return self._require_writer().end.last_index

    def idle(self) -> float | None:
        """Delete data that is not needed any more, a little at a time.  See `storage_thread.Housekeeping`."""
        self._check_usable()
        writer = self._writer
        if writer is None or not writer.has_leftovers:
            left_s = self._measure_at - time.monotonic()
            if left_s > 0:
                return left_s
            self._measure_at = time.monotonic() + MEASURE_EVERY_S
            self._size_bytes = self._once(self._link, lambda connection: measure(connection, self._tables))
            return MEASURE_EVERY_S
        self._once(self._link, lambda connection: writer.clean_up(connection, IDLE_ROWS))
        writer.cleaned_up()
        return 0.0

    def size_bytes(self) -> int:
        """Return the size of the tables, as of the last measurement."""
        return self._size_bytes

    def close(self) -> None:
        self._transactions.close()

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _require_writer(self) -> Writer:
        if self._writer is None:
            raise StorageFailed("no cluster was loaded or formed")
        return self._writer

    def _check_open(self) -> None:
        self._transactions.check_open()
