"""The write-ahead log is reused instead of growing, checkpointed when idle, and synced before its content counts."""

from collections.abc import Callable
from pathlib import Path

import pytest

from coord_core.storage.api import Batch
from coord_core.storage.sqlite.sqlite import CHECKPOINT_BUSY_BYTES, CHECKPOINT_IDLE_BYTES, SqliteStorage
from tests.storage.sample_data import content, copy_as_after_a_crash, entries, state

Open = Callable[[Path], SqliteStorage]


def wal_size(directory: Path) -> int:
    return (directory / "coord.db-wal").stat().st_size


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize(("count", "size"), [(64, 128), (8, 20_000), (1, 100)])
def test_the_write_ahead_log_is_bounded_under_load(formed: SqliteStorage, tmp_path: Path, count: int, size: int) -> None:
    """Without idle time, the checkpoint is made before a write; the file is then reused from its start."""
    written = 0
    first = 2
    while written < 3 * CHECKPOINT_BUSY_BYTES:
        before = formed._wal_bytes
        formed.write(Batch(entries(first, count, size=size)))
        first += count
        written += max(formed._wal_bytes - before, 0)
    assert wal_size(tmp_path / "node") < 1.25 * CHECKPOINT_BUSY_BYTES


def test_estimated_wal_size_is_close_to_the_real_size(formed: SqliteStorage, tmp_path: Path) -> None:
    """The storage counts bytes, because the file keeps its size when it is reused."""
    for first in range(2, 202, 2):
        formed.write(Batch(entries(first, 1)))
        formed.write(Batch(entries(first + 1, 1, size=10_000), state(1, commit=first)))
    assert wal_size(tmp_path / "node") == pytest.approx(formed._wal_bytes, rel=0.15)


def test_idle_checkpoint_happens_only_above_a_wal_size(formed: SqliteStorage, tmp_path: Path) -> None:
    """Three syncs for a few pages would be waste; a few megabytes are better copied now than during a write."""
    formed.write(Batch(entries(2, 1)))
    before = (tmp_path / "node" / "coord.db").stat().st_size
    formed.idle()
    assert (tmp_path / "node" / "coord.db").stat().st_size == before
    formed.write(Batch(entries(3, 1, size=CHECKPOINT_IDLE_BYTES)))
    formed.idle()
    assert (tmp_path / "node" / "coord.db").stat().st_size > before + CHECKPOINT_IDLE_BYTES
    assert formed._wal_bytes == 0


def test_reported_size_includes_the_database_file_and_the_wal(formed: SqliteStorage, tmp_path: Path) -> None:
    """`coord status` shows this size, and disk space alerts use it."""
    formed.write(Batch(entries(2, 1, size=100_000)))
    assert formed.size_bytes() == wal_size(tmp_path / "node") + (tmp_path / "node" / "coord.db").stat().st_size
    assert formed.size_bytes() > 100_000


def test_load_syncs_the_data_that_it_finds(formed: SqliteStorage, tmp_path: Path, open_sqlite: Open) -> None:
    """A killed process may have written without syncing; its successor reads it, acts on it, and must not lose it then."""
    formed.write(Batch(entries(2, 3)))
    crashed = copy_as_after_a_crash(tmp_path / "node", tmp_path / "crashed")
    storage = open_sqlite(crashed)
    expected = content(storage)
    copied = copy_as_after_a_crash(crashed, tmp_path / "without log")
    (copied / "coord.db-wal").unlink()
    assert content(open_sqlite(copied)) == expected


@pytest.mark.parametrize(("setting", "value"), [("synchronous", 2), ("journal_mode", "wal"), ("wal_autocheckpoint", 0)])
def test_commit_syncs_once_before_it_returns(formed: SqliteStorage, setting: str, value: object) -> None:
    """Only a power cut would show a missing sync, so this test checks the settings that cause it."""
    assert formed._database.cursor.execute(f"PRAGMA {setting}").fetchone() == (value,)
