"""Whole clusters on real files: after power cuts and corruption, SQLite returns what the nodes wrote, or refuses to start."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec import structs

from coord_core.storage.api import Batch
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.simulator.disks.files import FileDisk, Files
from tests.simulator.mix import CALM, Mix
from tests.simulator.run import Failure, run
from tests.simulator.simulator import MILLISECOND
from tests.simulator.workloads.locks import Habits

MEMORY = Path("/dev/shm")

POWER_CUTS = Mix(
    nodes=3,
    weather=CALM,
    kinds=("crash", "blink", "slow disk", "crash of all", "failing disk", "full disk", "damaged disk"),
    every_us=200 * MILLISECOND,
    drift_max=0.0,
    tick_skew_max=0.0,
    habits=Habits(think_us_max=600 * MILLISECOND),
)


@contextmanager
def on_files() -> Iterator[Files]:
    """Put the files on a RAM disk if there is one, where syncing is free."""
    with tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None, prefix="coord-") as directory:
        files = Files(Path(directory))
        try:
            yield files
        finally:
            files.close()


@pytest.mark.more
def test_seed_on_real_files_breaks_no_guarantee() -> None:
    with on_files() as files:
        assert run(1, mix=POWER_CUTS, disks=files).operations > 0


@pytest.mark.slow
def test_real_files_survive_power_cuts_and_corruption_is_detected() -> None:
    """Every restart compares the content of the files with what was written.  The seed also decides what a power cut loses."""
    disks: list[FileDisk] = []
    reports = []
    for seed in (1, 2, 3, 4, 5, 6, 4):
        with on_files() as files:
            reports.append(run(seed, mix=POWER_CUTS, disks=files))
            disks += files.disks
    assert reports[-1] == reports[3]
    torn, survived, refused = (sum(getattr(disk, name) for disk in disks) for name in ("torn", "survived", "refused"))
    assert torn > survived > 0
    assert refused > 0


def test_storage_that_loses_acknowledged_writes_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests the comparison itself: it must fail for a storage that silently loses part of a write."""
    write = SqliteStorage.write

    def forgetful(storage: SqliteStorage, batch: Batch) -> None:
        write(storage, structs.replace(batch, hard_state=None))

    monkeypatch.setattr(SqliteStorage, "write", forgetful)
    with on_files() as files, pytest.raises(Failure, match="the storage serves what was not written"):
        run(1, mix=POWER_CUTS, disks=files)
