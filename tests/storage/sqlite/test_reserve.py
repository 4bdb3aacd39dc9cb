"""Disk space: how it is measured, and how the reserve is allocated, freed and used for a transaction on a full disk.

The disk is simulated here, and a page limit of the database stands in for a full disk. `tests/server/test_full_disk.py` fills a
real one.
"""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coord_core.errors import StorageFailed
from coord_core.storage.api import Batch
from coord_core.storage.directory import allocate
from coord_core.storage.disk_space import UNMEASURED, DiskSpace, DiskSpaceLimits, SpaceLevel
from coord_core.storage.sqlite.reserve import POLL_INTERVAL_BYTES, POLL_INTERVAL_S, RETRY_INTERVAL_S, Reserve
from coord_core.storage.sqlite.sqlite import CHECKPOINT_LOW_BYTES, SqliteStorage
from tests.storage.sample_data import BOOTSTRAP, INITIAL_HARD_STATE, content, entries, state
from tests.storage.system_calls import failing, file_size_limit

MIB = 1024 * 1024
LIMITS = DiskSpaceLimits(reserve_bytes=4 * MIB, low_bytes=16 * MIB)

AMPLE, LOW, FULL = SpaceLevel


class Disk:
    """A simulated disk that other programs share."""

    def __init__(self, size: int = 100 * MIB) -> None:
        self.size = size
        self.used_by_others = 0
        self.looks = 0
        self.now = 0.0

    def clock(self) -> float:
        return self.now

    def free_bytes(self, data_dir: Path) -> int:
        self.looks += 1
        return self.size - self.used_by_others - self.reserved(data_dir)

    @staticmethod
    def reserved(data_dir: Path) -> int:
        reserve = data_dir / "reserve"
        return reserve.stat().st_size if reserve.exists() else 0

    def leave(self, free: int) -> None:
        """Let others take all but `free`, not counting the reserve that is held now."""
        self.used_by_others = self.size - free - 4 * MIB

    def reserve(self, data_dir: Path, limits: DiskSpaceLimits = LIMITS) -> Reserve:
        found = Reserve(data_dir, limits, self.clock, self.free_bytes)
        found.begin()
        return found


def measure_space(reserve: Reserve, disk: Disk) -> SpaceLevel:
    disk.now += 2 * POLL_INTERVAL_S
    return reserve.measure_space().level


def test_node_allocates_its_reserve_at_startup(tmp_path: Path) -> None:
    """Preallocated: what is free after it is really free."""
    disk = Disk()
    reserve = disk.reserve(tmp_path)
    assert reserve.space == DiskSpace(AMPLE, 96 * MIB)
    assert (tmp_path / "reserve").stat().st_blocks * 512 >= 4 * MIB


def test_level_becomes_low_before_the_reserve_is_used(tmp_path: Path) -> None:
    """New commands are refused while there is space for everything else.  Returning to AMPLE needs more space than leaving it."""
    disk = Disk()
    reserve = disk.reserve(tmp_path)
    for free, level in ((16, AMPLE), (15, LOW), (16, LOW), (20, LOW), (21, AMPLE), (16, AMPLE), (2, LOW)):
        disk.leave(free * MIB)
        assert measure_space(reserve, disk) is level, free
        assert disk.reserved(tmp_path) == 4 * MIB
        assert reserve.space.needed_bytes == 21 * MIB, "the needed space, like the free space, is reported without the reserve"


def test_reserve_file_is_freed_when_space_runs_out_and_reallocated_when_it_returns(tmp_path: Path) -> None:
    """With only the reserve left, the level is LOW; with half of that used, FULL; with plenty of space, AMPLE again."""
    disk = Disk()
    reserve = disk.reserve(tmp_path)
    disk.leave(MIB - 1)
    assert measure_space(reserve, disk) is LOW
    assert disk.reserved(tmp_path) == 0
    assert reserve.space.free_bytes == 5 * MIB - 1, "what was the reserve is free for SQLite now"
    assert reserve.space.needed_bytes == 25 * MIB, "it will be taken again"
    disk.leave(-2 * MIB - 1)
    assert measure_space(reserve, disk) is FULL
    disk.leave(-1)
    assert measure_space(reserve, disk) is FULL
    disk.leave(0)
    assert measure_space(reserve, disk) is LOW
    assert disk.reserved(tmp_path) == 0
    disk.leave(4 * MIB)
    assert measure_space(reserve, disk) is LOW
    assert disk.reserved(tmp_path) == 4 * MIB
    disk.leave(30 * MIB)
    assert measure_space(reserve, disk) is AMPLE


def test_a_node_that_starts_on_a_full_disk_still_has_its_reserve(tmp_path: Path) -> None:
    """A restart is the first thing that operators try."""
    disk = Disk()
    disk.reserve(tmp_path)
    disk.leave(2 * MIB)
    assert disk.reserve(tmp_path).space == DiskSpace(LOW, 2 * MIB)


def test_reserve_of_another_size_is_recreated(tmp_path: Path) -> None:
    """Its allocation was interrupted, or the configuration has changed."""
    disk = Disk()
    (tmp_path / "reserve").write_bytes(b"half")
    (tmp_path / "reserve.new").write_bytes(b"an attempt")
    disk.reserve(tmp_path)
    assert disk.reserved(tmp_path) == 4 * MIB
    assert not (tmp_path / "reserve.new").exists()
    disk.reserve(tmp_path, DiskSpaceLimits(reserve_bytes=2 * MIB, low_bytes=16 * MIB))
    assert disk.reserved(tmp_path) == 2 * MIB


def test_disk_too_small_for_the_reserve_is_not_an_error(tmp_path: Path) -> None:
    """A node on a tiny disk runs, and reports that its space is low."""
    assert Disk(6 * MIB).reserve(tmp_path).space == DiskSpace(LOW, 6 * MIB)
    assert not (tmp_path / "reserve").exists()


def test_quota_limits_the_free_space_like_a_disk(tmp_path: Path) -> None:
    """All files in the directory count, including the reserve."""
    limits = DiskSpaceLimits(reserve_bytes=4 * MIB, low_bytes=16 * MIB, quota_bytes=40 * MIB)
    (tmp_path / "coord.db").write_bytes(bytes(10 * MIB))
    disk = Disk()
    reserve = disk.reserve(tmp_path, limits)
    assert reserve.space == DiskSpace(AMPLE, 26 * MIB)
    (tmp_path / "coord.db").write_bytes(bytes(21 * MIB))
    assert measure_space(reserve, disk) is LOW


def test_file_deleted_while_the_directory_is_measured_is_not_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup may put a file there for a moment, and the node must not stop because of it."""
    limits = DiskSpaceLimits(reserve_bytes=4 * MIB, low_bytes=16 * MIB, quota_bytes=40 * MIB)
    (tmp_path / "coord.db").write_bytes(bytes(10 * MIB))
    (tmp_path / "copy.tmp").write_bytes(bytes(MIB))
    scandir = os.scandir

    @contextmanager
    def scan(path: Path) -> Iterator[list[os.DirEntry[str]]]:
        with scandir(path) as files:
            found = list(files)
        (tmp_path / "copy.tmp").unlink(missing_ok=True)
        yield found

    disk = Disk()
    with monkeypatch.context() as patched:
        patched.setattr(os, "scandir", scan)
        reserve = disk.reserve(tmp_path, limits)
    assert reserve.space == DiskSpace(AMPLE, 26 * MIB)


def test_free_space_is_not_measured_for_every_transaction(tmp_path: Path) -> None:
    """It is measured ten times a second, and once more for every few MiB written."""
    disk = Disk()
    reserve = disk.reserve(tmp_path)
    looks = disk.looks
    for _ in range(1_000):
        reserve.wrote(POLL_INTERVAL_BYTES // 1_000)
        reserve.measure_space()
    assert disk.looks == looks
    reserve.wrote(POLL_INTERVAL_BYTES)
    reserve.measure_space()
    assert disk.looks == looks + 1


def test_where_nothing_can_be_preallocated_zeros_are_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The zeros go after the file's content: the write-ahead log is not empty when it is preallocated."""

    def refuse(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr("coord_core.storage.directory.os.posix_fallocate", refuse)
    disk = Disk()
    disk.reserve(tmp_path)
    assert (tmp_path / "reserve").read_bytes() == bytes(4 * MIB)
    (tmp_path / "file").write_bytes(b"content")
    fd = os.open(tmp_path / "file", os.O_RDWR)
    allocate(fd, 3 * MIB // 2)
    os.close(fd)
    assert (tmp_path / "file").read_bytes() == b"content".ljust(3 * MIB // 2, b"\0")


def test_reserve_is_filled_with_data_if_preallocation_takes_no_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """ZFS only records the size.  Other programs could use up the reserve."""
    monkeypatch.setattr("coord_core.storage.directory.os.posix_fallocate", lambda fd, _, size: os.truncate(fd, size))
    Disk().reserve(tmp_path)
    assert (tmp_path / "reserve").stat().st_size == 4 * MIB
    assert (tmp_path / "reserve").stat().st_blocks * 512 >= 4 * MIB


def test_without_limits_nothing_is_measured_or_reserved(tmp_path: Path) -> None:
    disk = Disk()
    reserve = Reserve(tmp_path, None, disk.clock, disk.free_bytes)
    reserve.begin()
    assert (reserve.measure_space(), reserve.give_up(), disk.looks) == (UNMEASURED, False, 0)


# --- SQLite


@pytest.fixture
def disk() -> Disk:
    return Disk()


@pytest.fixture
def storage(tmp_path: Path, disk: Disk) -> SqliteStorage:
    storage = SqliteStorage(tmp_path / "node", clock=disk.clock, space=LIMITS, free_bytes=disk.free_bytes)
    storage.form(BOOTSTRAP)
    return storage


def forbid_new_pages(storage: SqliteStorage) -> None:
    [[pages]] = storage._database.cursor.execute("PRAGMA page_count").fetchall()
    storage._database.cursor.execute(f"PRAGMA max_page_count = {pages}")


def free_space_with_the_reserve(storage: SqliteStorage, patch: pytest.MonkeyPatch) -> None:
    """Give the disk free space again at the moment when the reserve is deleted."""
    patch.setattr(
        "coord_core.storage.sqlite.reserve.sync_directory",
        lambda path: storage._database.cursor.execute("PRAGMA max_page_count = 1000000"),
    )


def test_transaction_on_a_full_disk_is_retried_with_the_reserve(
    storage: SqliteStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, open_sqlite: Callable[[Path], SqliteStorage]
) -> None:
    """The disk filled up between two measurements; the batch in flight must not stop the node.

    The retry applies the transaction exactly once: the end of the log is replaced once, and the next transaction follows it.
    """
    storage.write(Batch(entries(2, 3), state(2)))
    forbid_new_pages(storage)
    free_space_with_the_reserve(storage, monkeypatch)
    storage.write(Batch(entries(4, 100, term=3, size=1000), state(3, voted_for=2)))
    assert not (tmp_path / "node" / "reserve").exists()
    storage.write(Batch(entries(104, 1, term=3)))
    storage.close()
    expected = (state(3, voted_for=2), [*entries(2, 2), *entries(4, 100, term=3, size=1000), *entries(104, 1, term=3)])
    assert content(open_sqlite(tmp_path / "node")) == expected


def test_transaction_that_fails_twice_on_a_full_disk_stops_the_node(
    storage: SqliteStorage, tmp_path: Path, open_sqlite: Callable[[Path], SqliteStorage]
) -> None:
    """Freeing the reserve did not help."""
    forbid_new_pages(storage)
    with pytest.raises(StorageFailed, match=r"the disk is full .*had reserved.*Free some space"):
        storage.write(Batch(entries(2, 100, size=1000)))
    with pytest.raises(StorageFailed):
        storage.measure_space()
    storage.close()
    assert content(open_sqlite(tmp_path / "node")) == (INITIAL_HARD_STATE, [])


def test_checkpoint_on_a_full_disk_is_postponed(
    storage: SqliteStorage,
    disk: Disk,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    open_sqlite: Callable[[Path], SqliteStorage],
) -> None:
    """All that it would have copied is in the write-ahead log still, and is read from there."""
    storage.write(Batch(entries(2, 400, size=1000)))
    disk.leave(8 * MIB)
    disk.now += 2 * POLL_INTERVAL_S
    assert storage.measure_space().level is LOW
    assert storage._wal_bytes > CHECKPOINT_LOW_BYTES
    real = storage._database.checkpoint
    attempts: list[None] = []

    def full() -> bool:
        attempts.append(None)
        forbid_new_pages(storage)
        storage._database.cursor.execute("CREATE TABLE filler AS SELECT * FROM log")
        raise AssertionError("there was room")

    monkeypatch.setattr(storage._database, "checkpoint", full)
    storage.idle()
    assert len(attempts) == 2, "once more with what the reserve gave"
    assert storage._wal_bytes > CHECKPOINT_LOW_BYTES
    monkeypatch.setattr(storage._database, "checkpoint", real)
    storage.write(Batch(entries(402, 1), state(2)))
    storage.idle()
    assert storage._wal_bytes == 0
    storage.close()
    assert content(open_sqlite(tmp_path / "node")) == (state(2), [*entries(2, 400, size=1000), *entries(402, 1)])


def test_write_ahead_log_is_restarted_early_when_space_is_low(storage: SqliteStorage, disk: Disk) -> None:
    """The file keeps its size: later writes reuse its space, and need no more."""
    storage.write(Batch(entries(2, 400, size=1000)))
    storage.idle()
    assert storage._wal_bytes
    disk.leave(8 * MIB)
    disk.now += 2 * POLL_INTERVAL_S
    storage.measure_space()
    storage.idle()
    assert storage._wal_bytes == 0
    size = storage.size_bytes()
    for number in range(20):
        storage.write(Batch((), state(number + 2, voted_for=1)))
    assert storage.size_bytes() == size
    storage.close()


# --- limits that the file system does not show


class Quota:
    """A simulated disk quota of the data directory's user.  It counts the reserve and what was written since."""

    def __init__(self, data_dir: Path, bytes_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.bytes_max = bytes_max
        self._data_dir = data_dir
        monkeypatch.setattr("coord_core.storage.sqlite.reserve.allocate", self._allocate)

    def used(self) -> int:
        return sum(file.stat().st_blocks * 512 for file in self._data_dir.iterdir())

    def _allocate(self, fd: int, size: int) -> None:
        if self.used() + size > self.bytes_max:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        allocate(fd, size)

    def refuses_write(self, path: Path) -> int:
        return errno.EDQUOT if path.parent == self._data_dir and self.used() > self.bytes_max else 0


def test_exhausted_disk_quota_counts_as_a_full_disk_and_does_not_stop_the_node(
    storage: SqliteStorage, disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite reports an I/O error, and statvfs still shows free space.

    The batch is stored with the reserve, and terms after it.
    """
    quota = Quota(tmp_path / "node", 0, monkeypatch)
    storage.write(Batch(entries(2, 10)))
    disk.now += 1
    assert storage.measure_space().level is AMPLE
    quota.bytes_max = quota.used() - 1
    with failing("pwrite", quota.refuses_write):
        storage.write(Batch(entries(12, 200, size=1000), state(2)))
        disk.now += 1
        assert storage.measure_space() == DiskSpace(FULL, 0)
        storage.write(Batch((), state(3, voted_for=2)))
        disk.now += RETRY_INTERVAL_S
        assert storage.measure_space().level is FULL, "the reserve does not fit"
        quota.bytes_max += 10 * MIB
        disk.now += RETRY_INTERVAL_S
        assert storage.measure_space() == DiskSpace(LOW, 0), "the reserve fits"
        quota.bytes_max += 100 * MIB
        disk.now += RETRY_INTERVAL_S
        assert storage.measure_space().level is AMPLE
    storage.close()


def test_exhausted_quota_is_reported_as_a_full_disk(
    storage: SqliteStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Quota(tmp_path / "node", 0, monkeypatch)
    with failing("pwrite", lambda _path: errno.EDQUOT), pytest.raises(StorageFailed, match=r"the disk is full.*quota") as error:
        storage.write(Batch(entries(2, 10)))
    assert error.value.details["full"] is True


def test_file_size_limit_is_treated_as_the_size_of_the_disk(tmp_path: Path) -> None:
    """`ulimit -f`: the node refuses new commands before the kernel refuses its writes."""
    disk = Disk()
    (tmp_path / "coord.db").write_bytes(bytes(10 * MIB))
    with file_size_limit(20 * MIB):
        assert disk.reserve(tmp_path).space == DiskSpace(LOW, 10 * MIB)


def test_free_pages_count_only_while_the_write_ahead_log_has_room(tmp_path: Path) -> None:
    disk = Disk()
    reserve = disk.reserve(tmp_path)
    reserve.count_pages(lambda: 10_000 * MIB)
    seen = []
    for free in (12, 9, 7, 9, 12, -3):
        disk.leave(free * MIB)
        seen.append((measure_space(reserve, disk), reserve.space.runs_low))
    assert seen == [(AMPLE, False), (AMPLE, True), (LOW, True), (LOW, True), (AMPLE, False), (FULL, True)]


@pytest.mark.parametrize(("volume", "low"), [(130, 64), (130, 16), (1024, 64), (10_000, 2_000), (1_000_000, 64)])
def test_warning_comes_well_before_refusals_but_not_on_an_empty_volume(volume: int, low: int) -> None:
    limits = DiskSpaceLimits(low_bytes=low * MIB)
    free = (limits.warning_bytes(volume * MIB) - limits.reserve_bytes) // MIB
    assert low + min(volume // 5, 4096) <= free < volume - 32


@pytest.mark.parametrize("unused", [0, 5, 10_000])
def test_needed_bytes_are_exact_while_free_pages_do_not_count(tmp_path: Path, unused: int) -> None:
    disk = Disk()
    reserve = disk.reserve(tmp_path)
    reserve.count_pages(lambda: unused * MIB)
    disk.leave(7 * MIB)
    assert measure_space(reserve, disk) is LOW
    assert "does not help" in reserve.space.advice
    needed = reserve.space.needed_bytes
    disk.leave(needed - 1)
    assert measure_space(reserve, disk) is LOW
    disk.leave(needed)
    assert measure_space(reserve, disk) is AMPLE
    assert not reserve.space.advice
