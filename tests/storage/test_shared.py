"""The additional contract of shared storages (`coord_core.storage.shared`), on each of their databases."""

import math
import random
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from threading import Thread
from typing import Any

import msgspec
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from coord_core.errors import Fenced, LostTail, StorageCorrupt, StorageFailed, Unavailable
from coord_core.server.storage_thread import Housekeeping
from coord_core.storage.api import Batch, Storage
from coord_core.storage.engine import open_engine
from coord_core.storage.engine.sql import database
from coord_core.storage.engine.sql.options import parse
from coord_core.storage.engine.sql.storage import SqlStorage
from coord_core.storage.shared import LogPosition, Ownership, SharedStorage
from coord_core.storage.snapshots import Chunk, Staging, chunk_crc
from coord_core.types import LogIndex
from tests.storage.backends import DATABASES
from tests.storage.sample_data import BOOTSTRAP, INITIAL_HARD_STATE, content, entries, state
from tests.storage.staging import pieces, published, staged, take
from tests.storage.topic_records import held, records
from tests.support import tiers
from tests.support.databases.ownership import own
from tests.support.databases.servers import PostgreSQL, new_schema
from tests.support.waiting import until

Open = Callable[[], SharedStorage]


@pytest.fixture(params=["etcd in memory", *DATABASES, tiers.more("portable"), tiers.more("pgbouncer")])
def open_shared(request: pytest.FixtureRequest) -> Iterator[Open]:
    """Opens the storage of another node on the same database.  "portable": on PostgreSQL, without its fast path."""
    is_portable = request.param == "portable"
    if request.param == "etcd in memory":
        url = new_schema(request.getfixturevalue("etcd_in_memory"))
    else:
        url = new_schema(request.getfixturevalue("postgresql_server" if is_portable else f"{request.param}_server").url)
    with ExitStack() as stack:

        def opened() -> SharedStorage:
            storage = SqlStorage(parse(url), portable=True) if is_portable else open_engine(url)
            stack.callback(storage.close)
            return storage

        yield opened


# --- ownership --------------------------------------------------------------------------------------------------------------------


def test_new_database_has_no_active_node(open_shared: Open) -> None:
    storage = open_shared()
    assert storage.observe() == Ownership()
    assert storage.read_snapshot() is None
    with pytest.raises(StorageFailed):
        storage.write(Batch(entries(2, 1)))


def test_every_node_sees_which_node_is_active(open_shared: Open) -> None:
    """It sees the owner's address, the cluster id, and a heartbeat that only the owner can raise."""
    first, second = open_shared(), open_shared()
    own(first)
    seen = second.observe()
    assert seen.epoch > 0
    assert seen == Ownership(seen.epoch, "n1", "n1:7700", seen.beat, BOOTSTRAP.identity.cluster_id)
    first.beat()
    second.beat()
    assert second.observe().beat == seen.beat + 1
    own(second, "n2")
    first.beat()
    later = first.observe()
    assert later.epoch > seen.epoch
    assert later == Ownership(later.epoch, "n2", "n2:7700", later.beat, BOOTSTRAP.identity.cluster_id)


def test_only_one_of_several_concurrent_takeovers_succeeds(open_shared: Open) -> None:
    """Rule 1."""
    storages = [open_shared() for _ in range(4)]
    own(storages[0])
    seen = [storage.observe() for storage in storages]
    taken = [storage.take(seen[0], f"n{number}", "") for number, storage in enumerate(storages)]
    assert taken == [True, False, False, False]
    storages[0].beat()
    assert storages[1].take(storages[1].observe(), "n1", ""), "a beat since then changes nothing"


def test_active_node_that_stalls_in_a_transaction_does_not_block_a_takeover(
    open_shared: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example because its machine was suspended.  The database ends the transaction."""
    first, second = own(open_shared()), open_shared()
    if not isinstance(first, SqlStorage):
        pytest.skip("its transactions are single requests")
    assert first._writer is not None
    with suppress(DBAPIError), ExitStack() as stack:
        # Apply the short idle timeout only to this transaction: on a busy machine, it would abort others, too.
        with monkeypatch.context() as patch:
            patch.setattr(database, "IDLE_TRANSACTION_S", 1)
            link = stack.enter_context(closing(database.DatabaseLink(first._link._database)))
            connection = stack.enter_context(link.transaction())
            first._writer.check_end(connection)
        while True:
            with suppress(Unavailable):
                assert second.take(second.observe(), "n2", "")
                break
        connection.execute(sa.select(1))
    if second.observe().name != "n2":  # on a busy machine, the transaction was over before the takeover
        assert second.take(second.observe(), "n2", "")
    with pytest.raises(Fenced):
        first.write(Batch())


@pytest.mark.slow
def test_active_node_that_stalls_in_the_middle_of_a_statement_does_not_block_a_takeover(
    open_shared: Open, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large statement, or one with several rows, is sent in parts.  No timeout of PostgreSQL runs between them."""
    monkeypatch.setattr(database, "IDLE_TRANSACTION_S", 1)
    monkeypatch.setattr(database, "LOCK_WAIT_S", 1)
    first, second = own(open_shared()), open_shared()
    if not isinstance(first, SqlStorage) or first._kind != "postgresql":
        pytest.skip("only PostgreSQL waits without limit")
    assert first._writer is not None
    first._link._hang_timeout_s = math.inf  # simulate a stall of the whole process, including its hang detection

    def takes_over() -> bool:
        with suppress(Unavailable):
            second.take(second.observe(), "n2", "")
        return second.observe().name == "n2"

    with suppress(DBAPIError, psycopg.Error), first._link.transaction() as connection:
        first._writer.check_end(connection)
        driver: Any = connection.connection.driver_connection
        with driver.pipeline():
            driver.execute("SELECT 1").fetchall()
            until(takes_over, what="the takeover")
    until(takes_over, what="the takeover")  # on a busy machine, the transaction may have ended already
    with pytest.raises(Fenced):
        first.write(Batch())


def test_active_node_can_release_the_storage(open_shared: Open) -> None:
    """It takes the storage with an empty name, so the next owner need not wait for the heartbeat timeout."""
    first = own(open_shared())
    assert first.take(first.observe(), "", "")
    assert open_shared().observe().name == ""


WRITES = {
    "entries": Batch(entries(3, 1)),
    "a read barrier": Batch(),
    "a vote": Batch((), state(5, 1)),
    "chunks": staged(1, pieces(1)),
    "records": Batch(records=records(0, 2), records_index=LogIndex(2)),
    "a discard": Batch(discard=[Staging(7)]),
}


@pytest.mark.quick(1)
@pytest.mark.parametrize("what", WRITES)
def test_formerly_active_node_cannot_write(open_shared: Open, what: str) -> None:
    """Rule 2, and rule 3: an empty batch proves that the caller still owned it."""
    first, second = own(open_shared()), open_shared()
    first.write(Batch(entries(2, 1)))
    first.write(Batch())
    own(second)
    for _ in range(2):
        with pytest.raises(Fenced):
            first.write(WRITES[what])
    assert content(second) == (INITIAL_HARD_STATE, entries(2, 1))
    assert held(second) == {}
    assert first.take(first.observe(), "n1", ""), "it may become the owner again"
    assert content(first) == (INITIAL_HARD_STATE, entries(2, 1))
    first.write(WRITES[what])


def test_formerly_active_node_is_fenced_when_it_reads_records_that_its_successor_deleted(open_shared: Open) -> None:
    """Rule 8.  Otherwise it would consider them lost, and refuse to start on this storage again."""
    first, second = own(open_shared()), open_shared()
    first.write(Batch(entries(2, 1), records=records(0, 2), records_index=LogIndex(2)))
    topic = next(iter(held(first)))
    assert len(first.read_records(topic, 0, 10, 1_000)) == 2
    own(second).write(Batch(trims=[(topic, None)]))
    with pytest.raises(Fenced):
        first.read_records(topic, 0, 10, 1_000)


@pytest.mark.more
def test_node_whose_takeover_was_lost_in_a_database_failover_is_fenced(postgresql_server: PostgreSQL) -> None:
    """On the new server, another node takes the same epoch."""
    url = new_schema(postgresql_server.url)
    with closing(SqlStorage(parse(url))) as lost, closing(SqlStorage(parse(url))) as owner:
        before = lost.observe()
        assert lost.take(before, "n1", "n1:7700")
        lost._once(lost._link, lambda connection: connection.execute(sa.update(lost._tables.owner).values(epoch=before.epoch)))
        own(owner, "n2")
        assert owner.observe().epoch == before.epoch + 1
        with pytest.raises(Fenced):
            lost.load()
        owner.write(Batch(entries(2, 1)))


@pytest.mark.more
@pytest.mark.parametrize("portable", [False, True], ids=["fast path", "portable"])
def test_takeover_waits_for_the_write_in_progress(postgresql_server: PostgreSQL, portable: bool) -> None:
    """Rule 2.  Otherwise the write would land after the next owner has read the log."""
    url, batch, taken = new_schema(postgresql_server.url), Batch(entries(2, 1)), list[bool]()

    def waiting() -> int:
        [(count,)] = postgresql_server.execute("SELECT count(*) FROM pg_locks WHERE NOT granted")
        return int(count)

    with closing(SqlStorage(parse(url), portable=portable)) as owner, closing(SqlStorage(parse(url))) as successor:
        own(owner).write(Batch())
        seen, row = successor.observe(), owner._require_writer().prepare(batch).rows[0]
        engine = sa.create_engine(postgresql_server.url, poolclass=sa.NullPool)
        with engine.connect() as blocker:
            # The write blocks on this uncommitted row, which is rolled back later.
            blocker.execute(sa.insert(owner._tables.log), row._asdict())
            threads = [
                Thread(target=owner.write, args=[batch]),
                Thread(target=lambda: taken.append(successor.take(seen, "n2", ""))),
            ]
            for number, thread in enumerate(threads, 1):
                thread.start()
                until(lambda number=number: taken or waiting() >= number)
            assert taken == []
            blocker.rollback()
        for thread in threads:
            thread.join()
        assert taken == [True]
        assert content(successor)[1] == entries(2, 1)


@pytest.mark.more
@pytest.mark.parametrize("portable", [False, True], ids=["fast path", "portable"])
@pytest.mark.parametrize("batch", [Batch(entries(4, 1)), Batch()], ids=["entries", "a read barrier"])
def test_write_is_refused_if_the_database_has_lost_the_previous_one(
    postgresql_server: PostgreSQL, batch: Batch, portable: bool
) -> None:
    """Rule 6."""
    with closing(SqlStorage(parse(new_schema(postgresql_server.url)), portable=portable)) as owner:
        own(owner).write(Batch(entries(2, 1)))
        owner.write(Batch(entries(3, 1)))
        log = owner._tables.log
        owner._once(owner._link, lambda connection: connection.execute(sa.delete(log).where(log.c.last_index == 3)))
        with pytest.raises(LostTail):
            owner.write(batch)


def test_formerly_active_node_cannot_delete(open_shared: Open) -> None:
    """It may delete discarded data late (temporal#12016)."""
    first, second = own(open_shared()), open_shared()
    first.write(Batch(entries(2, 5)))
    data = take(first, 1, 4, 4)
    first.write(Batch(discard=[Staging(1)]))
    own(second)
    assert isinstance(first, Housekeeping)
    with pytest.raises(Fenced):
        first.idle()
    restored = second.load()
    assert restored is not None
    assert restored.snapshot is not None
    assert list(restored.snapshot.chunks) == data


def test_damaged_chunk_is_reported_with_advice(open_shared: Open) -> None:
    storage = own(open_shared())
    storage.write(Batch(stage=[Chunk(Staging(1), 0, chunk_crc(0, b"written"), b"changed")]))
    with pytest.raises(StorageCorrupt, match=r"chunk 0 of staging 1 is damaged.*restore a backup.*coord recover"):
        storage.read_chunk(Staging(1), 0)


def test_idle_node_deletes_discarded_chunks_and_keeps_the_snapshot(open_shared: Open) -> None:
    storage = own(open_shared())
    storage.write(Batch(entries(2, 5)))
    data = take(storage, 1, 4, 4)
    storage.write(staged(2, pieces(2)))
    storage.write(Batch(discard=[Staging(2)]))
    assert storage.idle() == 0.0
    until(lambda: storage.idle() != 0.0, what="the end of the cleanup")
    assert storage.read_chunk(Staging(2), 0) is None  # the storage no longer hides the chunk, so it is deleted
    assert list(own(open_shared(), "n2").load().snapshot.chunks) == data


@pytest.mark.quick(1)
def test_a_successor_has_everything_that_was_acknowledged(open_shared: Open) -> None:
    """Rule 4, for all that a batch may have."""
    first, second = own(open_shared()), open_shared()
    first.write(Batch(entries(2, 20), state(3, 1, 15), records=records(0, 5), records_index=LogIndex(12)))
    data = take(first, 1, 10, 8)
    assert second.take(second.observe(), "n2", "")
    restored = second.load()
    assert restored is not None
    assert restored.snapshot is not None
    assert (list(restored.snapshot.chunks), restored.snapshot.log_index) == (data, 8)
    assert (restored.hard_state, list(restored.entries)) == (state(3, 1, 15), entries(9, 13))
    assert (restored.records_index, [record.offset for record in second.read_records(records(0, 1)[0][0], 0, 9, 9999)]) == (
        12,
        [0, 1, 2, 3, 4],
    )


@pytest.mark.search
def test_repeated_takeovers_lose_no_write(open_shared: Open) -> None:
    """Checks all guarantees at once: no gap, nothing acknowledged is missing, and terms never fall."""
    own(open_shared()).write(Batch())
    acknowledged: list[bytes] = []
    failures: list[BaseException] = []

    def work(name: str) -> None:
        draw, storage = random.Random(name), open_shared()
        for _ in range(12):
            try:
                if not storage.take(storage.observe(), name, ""):
                    continue
                restored = storage.load()
                assert restored is not None
                term, index = restored.hard_state.term + 1, storage.last_index()
                for number in range(draw.randint(1, 12)):
                    batch = entries(index + 1, draw.choice((1, 3)), term=term)
                    storage.write(Batch(batch, state(term, 1)))
                    acknowledged.extend(entry.data for entry in batch)
                    index = LogIndex(index + len(batch))
                    if number % 5 == 4:
                        restored = storage.load()
                        assert restored is not None
                        take(storage, restored.next_staging, index, index - 3)
            except Fenced, Unavailable:
                pass
            except BaseException as error:
                failures.append(error)
                raise

    threads = [Thread(target=work, args=(f"n{number}",)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []
    follower = open_shared()
    last = own(follower).load()
    assert last is not None
    found = list(last.entries)
    first = found[0].index if found else follower.last_index() + 1
    assert [entry.index for entry in found] == list(range(first, follower.last_index() + 1))
    assert [entry.term for entry in found] == sorted(entry.term for entry in found)
    kept = {entry.data for entry in found}
    assert [data for data in acknowledged if int(data.partition(b"@")[0]) >= first and data not in kept] == []
    assert len({data.partition(b"@")[0] for data in acknowledged}) == len(acknowledged), "no index was acknowledged twice"


@pytest.mark.more
def test_nodes_that_start_together_make_one_cluster(open_shared: Open) -> None:
    """The database has no tables yet.  Each node sees which cluster was formed, and loads it."""
    clusters: list[str] = []

    def work(number: int) -> None:
        draw, storage, pause_s = random.Random(number), open_shared(), 0.01
        identity = msgspec.structs.replace(BOOTSTRAP.identity, cluster_id=f"{number:032}")
        while not (seen := storage.observe()).cluster_id:
            with suppress(Fenced, Unavailable, StorageFailed):
                if storage.take(seen, f"n{number}", "") and storage.load() is None:
                    storage.form(msgspec.structs.replace(BOOTSTRAP, identity=identity))
            # Without backoff, the nodes could take the storage from each other for minutes before one has formed the cluster.
            time.sleep(draw.uniform(0, pause_s))
            pause_s *= 2
        clusters.append(seen.cluster_id)

    threads = [Thread(target=work, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    restored = own(open_shared()).load()
    assert restored is not None
    assert clusters == [restored.bootstrap.identity.cluster_id] * len(threads)


# --- standbys that follow --------------------------------------------------------------------------------------------------------


def follow_all(storage: SharedStorage, position: LogPosition) -> tuple[list[object], LogPosition]:
    """Return everything that follows."""
    found: list[object] = []
    while (more := storage.follow(position)) is not None and more.entries:
        found += more.entries
        position = more.position
    assert more is not None
    assert not more.has_more
    return found, position


def test_standby_follows_the_log_from_the_bootstrap(open_shared: Open) -> None:
    owner, standby = own(open_shared()), open_shared()
    start = standby.read_snapshot()
    assert start is not None
    assert start.restored.bootstrap == BOOTSTRAP
    assert follow_all(standby, start.position) == ([], start.position)
    owner.write(Batch(entries(2, 3)))
    owner.write(Batch((), state(2)))
    owner.write(Batch(entries(5, 9000), state(3)))
    found, position = follow_all(standby, start.position)
    assert found == entries(2, 9003)
    assert position.index == 9004
    assert follow_all(standby, position) == ([], position)


def test_standby_loads_only_the_missing_log_entries_at_takeover(open_shared: Open) -> None:
    """The rows that remain may start before the snapshot, and before the trim."""
    owner, standby = own(open_shared()), open_shared()
    for first in range(2, 32, 5):
        owner.write(Batch(entries(first, 5)))
    data = take(owner, 1, 20, 14)
    start = standby.read_snapshot()
    assert start is not None
    assert start.restored.snapshot is not None
    assert list(start.restored.snapshot.chunks) == data
    found, position = follow_all(standby, start.position)
    assert start.position.index <= 14
    assert found == entries(start.position.index + 1, 31 - start.position.index)
    owner.write(Batch(entries(32, 2), state(4), records=records(0, 3), records_index=LogIndex(31)))
    assert standby.take(standby.observe(), "n2", "")
    restored = standby.load_after(position)
    assert restored is not None
    assert restored.snapshot is not None
    assert (list(restored.entries), restored.hard_state, list(restored.snapshot.chunks)) == (entries(32, 2), state(4), [])
    assert (restored.records_index, dict(restored.held)) == (31, held(standby))
    standby.write(Batch(entries(34, 1)))
    assert log_entries(standby) == entries(15, 20)


def log_entries(storage: Storage) -> list[object]:
    restored = storage.load()
    assert restored is not None
    return list(restored.entries)


def test_standby_cannot_follow_the_log_from_a_trimmed_position(open_shared: Open) -> None:
    """A position of another history is not followed either."""
    owner, standby = own(open_shared()), open_shared()
    start = standby.read_snapshot()
    assert start is not None
    for first in range(2, 32, 5):
        owner.write(Batch(entries(first, 5)))
    _, end = follow_all(standby, start.position)
    take(owner, 1, 20, 20)
    assert standby.follow(start.position) is None
    assert standby.follow(LogPosition(end.index, end.chain[:-1] + b"!")) is None
    assert standby.follow(end) is not None
    assert standby.take(standby.observe(), "n2", "")
    assert standby.load_after(start.position) is None
    assert standby.load() is not None


def test_snapshot_that_replaces_the_log_invalidates_all_positions(open_shared: Open) -> None:
    """This includes the position just before it: a standby may be there when the owner has made a new cluster, and exits."""
    owner, standby = own(open_shared()), open_shared()
    start = standby.read_snapshot()
    assert start is not None
    data = pieces(1)
    owner.write(Batch(entries(2, 10)))
    owner.write(staged(1, data))
    _, end = follow_all(standby, start.position)
    owner.write(Batch((), state(2), publish=published(1, data, 1000, 1000, replaces=True)))
    assert standby.follow(end) is None
    assert standby.take(standby.observe(), "n2", "")
    assert standby.load_after(end) is None
    assert standby.load() is not None


# --- a database that has lost writes ---------------------------------------------------------------------------------------------


def test_changed_database_timeline_requires_a_new_cluster(open_shared: Open) -> None:
    """The next owner makes it from what is there, in one transaction.  Real failovers: test_database_failover.py."""
    storage = own(open_shared())
    if not isinstance(storage, SqlStorage):
        pytest.skip("only for SQL databases")
    storage.write(Batch(entries(2, 10), records=records(0, 5), records_index=LogIndex(11)))
    with storage._link.transaction() as connection:
        connection.execute(sa.update(storage._tables.owner).values(history="another server"))
    assert storage.take(storage.observe(), "n1", "")
    with pytest.raises(LostTail):
        storage.load()
    restored = storage.load_remains()
    assert restored is not None
    assert list(restored.entries) == entries(2, 10)
    data, staging = pieces(1), int(restored.next_staging)
    storage.write(staged(staging, data))
    publish = published(staging, data, 1000, 1000, replaces=True)
    storage.renew(BOOTSTRAP, Batch((), state(4), publish=publish, records_index=LogIndex(1000)))
    own(storage).write(Batch(entries(1001, 1)))
    assert content(own(open_shared())) == (state(4), entries(1001, 1))
