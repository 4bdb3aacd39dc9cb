"""On a disk that is really full, the kernel refuses writes, SQLite reports it, and the reserve helps once."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from coord_core.errors import StorageFailed
from coord_core.storage.api import Batch
from coord_core.storage.disk_space import DiskSpaceLimits, SpaceLevel
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.storage.sample_data import BOOTSTRAP, INITIAL_HARD_STATE, content, copy_as_after_a_crash, entries, state
from tests.support.small_disk import MIB, SmallDisk, small_disk

LIMITS = DiskSpaceLimits(reserve_bytes=2 * MIB, low_bytes=4 * MIB)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    with small_disk(tmp_path / "node", 12 * MIB) as disk:
        yield disk


@pytest.fixture
def open_on(disk: SmallDisk) -> Iterator[Callable[[], SqliteStorage]]:
    """Opens the storage on the small disk, with a frozen clock, so that the free space is not measured in time."""
    with ExitStack() as stack:

        def opened() -> SqliteStorage:
            storage = SqliteStorage(disk.path, clock=lambda: 0.0, space=LIMITS)
            stack.callback(storage.close)
            return storage

        yield opened


def test_batch_in_flight_is_stored_in_the_reserved_space_when_the_disk_fills_up(
    disk: SmallDisk, open_on: Callable[[], SqliteStorage]
) -> None:
    """The disk has no free byte.  After a restart the batch is there, once."""
    storage = open_on()
    storage.form(BOOTSTRAP)
    storage.write(Batch(entries(2, 10), state(1)))
    assert (disk.path / "reserve").exists()
    disk.fill(leave=0)
    storage.write(Batch(entries(8, 500, term=2, size=1000), state(2, voted_for=2)))
    storage.write(Batch((), state(3, voted_for=3)))
    assert disk.is_real is not (disk.path / "reserve").exists()
    storage.close()
    expected = (state(3, voted_for=3), [*entries(2, 6), *entries(8, 500, term=2, size=1000)])
    assert content(open_on()) == expected


def test_terms_and_votes_are_stored_on_a_disk_without_a_free_byte(disk: SmallDisk, open_on: Callable[[], SqliteStorage]) -> None:
    """Other programs have used the space of the reserve, too.  The write-ahead log restarts in the space that it has."""
    if not disk.is_real:
        pytest.skip("only root may mount a small file system")
    storage, clock = open_on(), iter(range(1, 1_000))
    storage.form(BOOTSTRAP)
    storage.write(Batch(entries(2, 400, size=1000), state(1)))
    storage._reserve._clock = lambda: float(next(clock))
    seen = []
    for leave in (3 * MIB, MIB // 4, 0):
        disk.fill(leave)
        seen.append(storage.measure_space().level)
        storage.idle()
    disk.fill(leave=0)
    assert storage.measure_space().level is SpaceLevel.FULL
    assert seen[:2] == [SpaceLevel.LOW, SpaceLevel.LOW]
    assert not (disk.path / "reserve").exists()
    for term in range(2, 200):
        storage.write(Batch((), state(term, voted_for=2)))
        storage.idle()
    storage.close()
    assert content(open_on()) == (state(199, voted_for=2), entries(2, 400, size=1000))


def test_batch_in_flight_is_stored_although_other_programs_use_up_the_freed_disk_reserve(
    disk: SmallDisk, open_on: Callable[[], SqliteStorage], tmp_path: Path, open_sqlite: Callable[[Path], SqliteStorage]
) -> None:
    """The write-ahead log has preallocated space.  It keeps what cannot be checkpointed, and a crash loses none of it."""
    storage = open_on()
    storage.form(BOOTSTRAP)
    storage.measure_space()
    disk.fill(leave=0)
    storage._reserve.give_up()
    disk.fill(leave=0)
    for first in range(2, 1_002, 100):
        storage.write(Batch(entries(first, 100, size=1000), state(first)))
        storage.idle()
    if disk.is_real:
        assert disk.free() == 0
        assert storage._wal_bytes > MIB
    copy = copy_as_after_a_crash(disk.path, tmp_path / "copy")
    disk.clear()
    storage.close()
    expected = (state(902), entries(2, 1_000, size=1000))
    assert content(open_on()) == content(open_sqlite(copy)) == expected


def test_preallocated_write_ahead_log_is_read_as_empty(
    disk: SmallDisk, open_on: Callable[[], SqliteStorage], tmp_path: Path, open_sqlite: Callable[[Path], SqliteStorage]
) -> None:
    """The node crashes before anything was written into the preallocated space."""
    storage = open_on()
    storage.form(BOOTSTRAP)
    storage.measure_space()
    assert (disk.path / "coord.db-wal").stat().st_size == LIMITS.reserve_bytes
    copy = copy_as_after_a_crash(disk.path, tmp_path / "copy")
    assert content(open_sqlite(copy)) == (INITIAL_HARD_STATE, [])


def test_batch_larger_than_the_free_space_stops_the_node_without_data_loss(
    disk: SmallDisk, open_on: Callable[[], SqliteStorage]
) -> None:
    """No batch is partial or lost: acknowledged writes are there when there is space again."""
    if not disk.is_real:
        pytest.skip("only root may mount a small file system")
    storage = open_on()
    storage.form(BOOTSTRAP)
    storage.write(Batch(entries(2, 10), state(1)))
    disk.fill(leave=0)
    batch = Batch(entries(12, 4_000, size=1000), state(2, voted_for=2))
    with pytest.raises(StorageFailed, match="the disk is full"):
        storage.write(batch)
    storage.close()
    disk.clear()
    assert content(open_on()) == (state(1), entries(2, 10))
