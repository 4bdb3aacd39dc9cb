"""Records of topics in storages: written with the next batch, read concurrently, and deleted in the background."""

import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from threading import Thread

import pytest

from coord_core.errors import StorageCorrupt, StorageFailed
from coord_core.server.storage_thread import Housekeeping
from coord_core.storage.api import Batch, Storage
from coord_core.storage.record_rows import ROW_BYTES_MAX, pack, unpack
from coord_core.storage.records import Stored, StoredRange
from coord_core.storage.sqlite.sqlite import CHECKPOINT_BUSY_BYTES, SqliteStorage
from coord_core.types import LogIndex, TopicNumber
from tests.storage.backends import Place
from tests.storage.sample_data import copy_as_after_a_crash, entries
from tests.storage.staging import pieces, published, staged
from tests.storage.topic_records import JOBS, NEWS, held, offsets, record, records

Open = Callable[[Path], SqliteStorage]


def put(storage: Storage, stored: Sequence[Stored], index: int | None = None) -> None:
    storage.write(Batch(records=stored, records_index=None if index is None else LogIndex(index)))


def restart_and_load(place: Place) -> Storage:
    """Restart and load."""
    storage = place.restart()
    assert storage.load() is not None
    return storage


# --- the contract ----------------------------------------------------------------------------------------------------------------


def test_records_are_there_after_a_restart_with_every_field(formed_place: Place) -> None:
    """`records_index` is stored, too: the entries after it must be applied again."""
    put(formed_place.storage, [*records(0, 3), *records(0, 2, JOBS), *records(3, 2)], 140)
    reopened = formed_place.restart()
    restored = reopened.load()
    assert restored is not None
    assert restored.records_index == 140
    assert dict(restored.held) == {NEWS: StoredRange(0, 5), JOBS: StoredRange(0, 2)}
    assert list(reopened.read_records(NEWS, 0, 100, 10_000)) == [record(offset) for offset in range(5)]


def test_records_and_entries_of_a_batch_are_stored_atomically(formed_place: Place) -> None:
    """One transaction: a batch that does not fit leaves none of them."""
    with pytest.raises(StorageFailed):
        formed_place.storage.write(Batch(entries(9, 1), records=records(0, 3)))
    assert held(formed_place.restart()) == {}
    formed_place.storage.write(Batch(entries(2, 1), records=records(0, 3)))
    assert held(formed_place.restart()) == {NEWS: StoredRange(0, 3)}


def test_a_record_is_written_once(formed_place: Place) -> None:
    """A node that applies again what it had stored before a crash, in other batches than before, adds only what is new."""
    put(formed_place.storage, records(0, 4), 103)
    put(formed_place.storage, records(2, 5), 106)
    put(restart_and_load(formed_place), records(0, 9), 108)
    assert offsets(formed_place.storage) == list(range(9))
    assert list(formed_place.storage.read_records(NEWS, 3, 1, 1)) == [record(3)]


def test_duplicate_record_in_a_batch_is_written_once(formed_place: Place) -> None:
    """A follower has applied some of what its leader sends along with a snapshot."""
    put(formed_place.storage, records(0, 2))
    put(formed_place.storage, [*records(1, 4), *records(0, 2, JOBS), *records(2, 6), *records(1, 2, JOBS)])
    assert offsets(restart_and_load(formed_place)) == list(range(8))
    assert offsets(formed_place.storage, topic=JOBS) == [0, 1, 2]


def test_records_index_never_decreases(formed_place: Place) -> None:
    """After a restart, the first batches have a lower `records_index` than the stored one."""
    put(formed_place.storage, records(0, 4), 200)
    put(formed_place.storage, records(4, 4), 150)
    restored = formed_place.restart().load()
    assert restored is not None
    assert restored.records_index == 200


@pytest.mark.parametrize("start", [0, 1, 7, 99, 100, 101, 149])
def test_read_starts_at_any_offset_and_respects_its_limits(formed_place: Place, start: int) -> None:
    """It may start inside a row, at its end or in the next, and returns at least one record."""
    for first in range(0, 150, 50):
        put(formed_place.storage, records(first, 50))
    storage = formed_place.storage
    assert offsets(storage, start) == list(range(start, 150))
    assert [found.offset for found in storage.read_records(NEWS, start, 3, 10_000)] == list(range(start, min(start + 3, 150)))
    assert [found.offset for found in storage.read_records(NEWS, start, 100, 1)] == [start]
    size = sum(len(found.payload) for found in storage.read_records(NEWS, start, 100, 500))
    assert size <= 500
    assert offsets(storage, 150) == []
    assert offsets(storage, 0, JOBS) == []


def test_large_records_have_rows_of_their_own(formed_place: Place) -> None:
    """What has to be decoded for one record is bounded."""
    large = records(0, 5, size=200_000)
    put(formed_place.storage, large)
    assert list(formed_place.storage.read_records(NEWS, 2, 10, 250_000)) == [large[2][1]]
    assert [len(row.data) > ROW_BYTES_MAX for row in pack(large)] == [True] * 5
    rows = pack(records(0, 5_000))
    assert all(len(row.data) <= ROW_BYTES_MAX for row in rows)
    assert [found for row in rows for found in unpack(row)] == [stored[1] for stored in records(0, 5_000)]


def run_idle_work(storage: Storage) -> None:
    """Let the storage do its idle work."""
    if isinstance(storage, Housekeeping):
        while storage.idle() == 0.0:
            pass


def test_expired_records_are_deleted_and_the_rest_stay(formed_place: Place) -> None:
    """Only whole rows are deleted, so a partly expired row may stay."""
    for first in range(0, 100, 10):
        put(formed_place.storage, [*records(first, 10), *records(first, 10, JOBS)])
    formed_place.storage.write(Batch(trims=[(NEWS, 35)]))
    run_idle_work(formed_place.storage)
    left = offsets(formed_place.storage)
    assert left[0] in range(30, 36)
    assert left == list(range(left[0], 100))
    assert offsets(formed_place.storage, 35) == list(range(35, 100))
    assert offsets(formed_place.storage, topic=JOBS) == list(range(100))
    put(restart_and_load(formed_place), records(100, 1))
    assert offsets(formed_place.storage, 99) == [99, 100]


def test_records_are_removed_from_a_storage_that_is_never_idle(formed_place: Place) -> None:
    """Otherwise the records of a busy topic would fill the database."""
    for first in range(0, 2_000, 10):
        trims = [(NEWS, first - 50)] if first > 50 else []
        formed_place.storage.write(Batch(records=records(first, 10), trims=trims))
    assert offsets(formed_place.storage)[0] > 1_000


def test_deleted_topic_leaves_no_records(formed_place: Place) -> None:
    """A topic whose records have all expired continues with its next record."""
    put(formed_place.storage, [*records(0, 10), *records(0, 10, JOBS)])
    formed_place.storage.write(Batch(trims=[(NEWS, None), (JOBS, 10), (TopicNumber(99), None)]))
    run_idle_work(formed_place.storage)
    assert held(formed_place.restart()) == {}
    put(formed_place.storage, records(10, 2, JOBS))
    assert offsets(formed_place.storage, topic=JOBS) == [10, 11]


def test_log_is_not_trimmed_before_its_records_are_stored(formed_place: Place) -> None:
    """The records could not be rebuilt from the log any more."""
    formed_place.storage.write(Batch(entries(2, 30), records=records(0, 3), records_index=LogIndex(20)))
    data = pieces(1)
    formed_place.storage.write(staged(1, data))
    formed_place.storage.write(Batch(publish=published(1, data, 20, 20)))
    more = pieces(2)
    formed_place.storage.write(staged(2, more))
    with pytest.raises(StorageFailed, match="stored up to 20 only"):
        formed_place.storage.write(Batch(publish=published(2, more, 25, 25)))
    reopened = formed_place.restart()
    restored = reopened.load()
    assert restored is not None
    reopened.write(staged(int(restored.next_staging), more))
    publish = published(int(restored.next_staging), more, 25, 25)
    reopened.write(Batch(publish=publish, records=records(3, 2), records_index=LogIndex(25)))
    assert offsets(formed_place.restart()) == [0, 1, 2, 3, 4]


# --- on a disk -------------------------------------------------------------------------------------------------------------------


def test_records_that_were_acknowledged_survive_a_crash(formed: SqliteStorage, tmp_path: Path, open_sqlite: Open) -> None:
    """They are in the same transaction as the entries."""
    formed.write(Batch(entries(2, 1), records=records(0, 100), records_index=LogIndex(2)))
    with closing(open_sqlite(copy_as_after_a_crash(tmp_path / "node", tmp_path / "copy"))) as survivor:
        assert survivor.load() is not None
        assert offsets(survivor) == list(range(100))


def test_damaged_record_is_detected_when_it_is_read(formed: SqliteStorage, tmp_path: Path, open_sqlite: Open) -> None:
    """Records are not verified at startup, because there may be very many.  The damage poisons the storage."""
    put(formed, records(0, 10))
    put(formed, records(10, 10))
    formed.close()
    with closing(sqlite3.connect(tmp_path / "node" / "coord.db")) as database, database:
        (data,) = database.execute("SELECT data FROM record WHERE first_offset = 10").fetchone()
        damaged = data.replace(b"record 13", b"record 66")
        database.execute("UPDATE record SET data = ? WHERE first_offset = 10", (damaged,))
    storage = open_sqlite(tmp_path / "node")
    storage.load()
    assert len(storage.read_records(NEWS, 0, 10, 10_000)) == 10
    with pytest.raises(StorageCorrupt, match="topic 5 at 10 is damaged"):
        storage.read_records(NEWS, 12, 10, 10_000)
    with pytest.raises(StorageCorrupt):
        storage.write(Batch(entries(2, 1)))


def test_damaged_record_progress_row_is_detected_at_startup(formed: SqliteStorage, tmp_path: Path, open_sqlite: Open) -> None:
    """That row determines how much of the log may be trimmed."""
    put(formed, records(0, 10), 50)
    formed.close()
    with closing(sqlite3.connect(tmp_path / "node" / "coord.db")) as database, database:
        database.execute("UPDATE record_progress SET applied_index = 60")
    with pytest.raises(StorageCorrupt, match="record_progress"):
        open_sqlite(tmp_path / "node").load()


def test_no_other_process_can_open_the_database(formed: SqliteStorage, tmp_path: Path) -> None:
    """A second connection of this process may read, but another process must not pin or change the database."""
    put(formed, records(0, 10))
    assert len(formed.read_records(NEWS, 0, 10, 10_000)) == 10
    assert sorted(path.name for path in (tmp_path / "node").glob("coord.db*")) == ["coord.db", "coord.db-wal"]


@pytest.mark.slow
def test_write_ahead_log_stays_bounded_while_a_reader_runs_concurrently_with_the_writer(
    formed: SqliteStorage, tmp_path: Path
) -> None:
    """Somebody reads the whole history again and again while others publish."""
    put(formed, records(0, 2_000, size=200))
    done, seen = False, []

    def read() -> None:
        while not done:
            seen.append(len(formed.read_records(NEWS, 0, 2_000, 1 << 20)))

    reader = Thread(target=read)
    reader.start()
    try:
        for number in range(2 * CHECKPOINT_BUSY_BYTES // 20_000):
            put(formed, records(2_000 + number * 100, 100, size=200))
    finally:
        done = True
        reader.join()
    assert set(seen) == {2_000}
    assert (tmp_path / "node" / "coord.db-wal").stat().st_size < 1.25 * CHECKPOINT_BUSY_BYTES


def test_expired_records_are_deleted_in_many_small_transactions(formed: SqliteStorage) -> None:
    """Half of a large topic at once would hold up the log's next write."""
    for first in range(0, 2_000, 10):
        put(formed, records(first, 10))
    formed.write(Batch(trims=[(NEWS, 2_000)]))
    steps = 0
    while formed.idle() == 0.0:
        steps += 1
    assert steps >= 10
    assert offsets(formed) == []
