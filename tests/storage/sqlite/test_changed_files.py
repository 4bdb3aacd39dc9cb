"""Another program deletes or changes the files of an open storage.  Nothing more is acknowledged, and closing saves the data."""

import os
import random
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count, islice
from pathlib import Path

import pytest

from coord_core.errors import DataDirInUse, StorageCorrupt, StorageFailed
from coord_core.storage.api import Batch
from coord_core.storage.directory import COMMIT_MARKER, DATABASE, LOCK, WAL, DataDirectory
from coord_core.storage.disk_space import DiskSpaceLimits
from coord_core.storage.sqlite.backup_creation import save
from coord_core.storage.sqlite.damage_check import find_damage
from coord_core.storage.sqlite.file_check import FilesChanged
from coord_core.storage.sqlite.reserve import RESERVE
from coord_core.storage.sqlite.sqlite import CHECKPOINT_BUSY_BYTES, SqliteStorage
from tests.storage.sample_data import BOOTSTRAP, content, entries, random_batches, state

#: A function that damages a file.  It gets the file and an older copy of it.
Change = Callable[[Path, Path], object]


def replace_by(path: Path, data: bytes) -> None:
    draft = path.parent.with_name("draft")
    draft.write_bytes(data)
    draft.rename(path)


CHANGES: dict[str, Change] = {
    "deleted": lambda path, old: path.unlink(),
    "renamed": lambda path, old: path.rename(path.with_name("renamed")),
    "replaced by a copy": lambda path, old: replace_by(path, path.read_bytes()),
    "replaced by an old copy": lambda path, old: replace_by(path, old.read_bytes()),
    "replaced by another file": lambda path, old: replace_by(path, b"another file" * 1_000),
}
OVERWRITES: dict[str, Change] = {
    "emptied": lambda path, old: os.truncate(path, 0),
    "truncated": lambda path, old: os.truncate(path, min(5_000, path.stat().st_size // 2)),
    "overwritten by an old copy": lambda path, old: path.write_bytes(old.read_bytes()),
}
CASES = [
    *((name, change) for name in (WAL, DATABASE, COMMIT_MARKER, LOCK) for change in CHANGES),
    *((name, change) for name in (WAL, DATABASE, COMMIT_MARKER) for change in OVERWRITES),
]


@pytest.fixture(autouse=True)
def _no_rescue_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_core.storage.sqlite.rescue.SETTLE_S", 0)


class Node:
    """A storage with a random history.  `old` has a copy of its files from the middle of it."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.path, self.old = directory / "node", directory / "old"
        #: The storage's clock advances only when a test sets it.
        self.now_s = 0.0
        self.storage = SqliteStorage(self.path, clock=lambda: self.now_s)
        self.storage.form(BOOTSTRAP)
        self._batches, draw = random_batches(seed), random.Random(seed)
        self.write(draw.randint(1, 5))
        shutil.copytree(self.path, self.old)
        self.write(draw.randint(1, 5))
        self.storage._checkpoint()
        self.write(draw.randint(2, 5))

    def write(self, batches: int = 1) -> None:
        for batch, after in islice(self._batches, batches):
            self.attempted = after
            self.storage.write(batch)
            self.acknowledged = after

    def idle(self) -> None:
        self.now_s += 1
        self.storage.measure_space()

    def assert_saved(self, path: Path | None = None) -> None:
        with closing(SqliteStorage(path or self.path)) as storage:
            assert content(storage) in (self.acknowledged, self.attempted)


@pytest.fixture
def node(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Node]:
    """Each test has another history."""
    node = Node(tmp_path, sum(request.node.name.encode()))
    with closing(node.storage):
        yield node


@pytest.mark.quick(8)
@pytest.mark.parametrize(("name", "change"), CASES)
@pytest.mark.parametrize("then", ["idle", pytest.param("close", marks=pytest.mark.slow)])
def test_idle_node_saves_its_data_after_another_program_has_changed_its_files(
    node: Node, name: str, change: str, then: str
) -> None:
    (CHANGES | OVERWRITES)[change](node.path / name, node.old / name)
    if then == "idle":
        with pytest.raises(FilesChanged, match=f"{name} was deleted, moved, replaced or overwritten"):
            node.idle()
    node.storage.close()
    node.assert_saved()


@pytest.mark.quick(8)
@pytest.mark.parametrize(("name", "change"), [(name, change) for name, change in CASES if name == WAL or change in CHANGES])
def test_write_after_a_file_change_is_not_acknowledged(node: Node, name: str, change: str) -> None:
    (CHANGES | OVERWRITES)[change](node.path / name, node.old / name)
    with pytest.raises(FilesChanged):
        node.write()
    node.storage.close()
    node.assert_saved()


def test_deleted_file_is_detected_in_a_long_unchanged_directory(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """In such a directory, writes check only its ctime."""
    checked = node.storage._files
    while checked._checked is None:
        node.idle()
    with monkeypatch.context() as patch:
        patch.setattr(checked, "check", lambda: pytest.fail("a write has checked all files"))
        node.write(3)
    (node.path / WAL).unlink()
    with pytest.raises(FilesChanged):
        node.write()


def test_data_is_saved_after_all_files_are_deleted(node: Node) -> None:
    for path in node.path.iterdir():
        path.unlink()
    node.storage.close()
    node.assert_saved()


def test_data_is_saved_after_the_directory_is_replaced_by_an_old_copy(node: Node) -> None:
    foreign = (node.old / DATABASE).read_bytes()
    shutil.rmtree(node.path)
    node.old.rename(node.path)
    with pytest.raises(FilesChanged):
        node.write()
    node.storage.close()
    node.assert_saved()
    assert (node.path / f"{DATABASE}.found").read_bytes() == foreign


@pytest.mark.parametrize(
    "files", [None, {}, {DATABASE: b"1", WAL: b"2", LOCK: b"3"}], ids=["none", "an empty one", "another node's"]
)
def test_node_writes_nothing_into_a_directory_that_replaced_its_own(node: Node, files: dict[str, bytes] | None) -> None:
    """A mount over the directory looks the same."""
    moved = node.path.rename(node.path.with_name("moved"))
    if files is not None:
        node.path.mkdir()
        for name, data in files.items():
            (node.path / name).write_bytes(data)
    with pytest.raises(FilesChanged):
        node.write()
    with pytest.raises(StorageFailed, match="is not the data directory of this node any more"):
        node.storage.close()
    assert ({path.name: path.read_bytes() for path in node.path.iterdir()} if node.path.exists() else None) == files
    node.assert_saved(moved)


def test_data_is_saved_even_if_another_process_has_locked_the_directory(node: Node) -> None:
    for name in (LOCK, WAL):
        (node.path / name).unlink()
    other = DataDirectory(node.path)
    with pytest.raises(DataDirInUse):
        node.storage.close()
    other.release()
    node.assert_saved()


def test_full_size_wal_is_recovered_from_the_cache_after_it_was_truncated(formed: SqliteStorage, tmp_path: Path) -> None:
    written = entries(2, CHECKPOINT_BUSY_BYTES // (64 * 1024), size=64 * 1024)
    formed.write(Batch(written, state(1)))
    os.truncate(tmp_path / "node" / WAL, 0)
    formed.close()
    with closing(SqliteStorage(tmp_path / "node")) as storage:
        assert content(storage) == (state(1), written)


def test_a_node_whose_data_cannot_be_saved_does_not_start_again(formed: SqliteStorage, tmp_path: Path) -> None:
    """The truncated log had more than SQLite's cache.  Its zeros must not get into the database."""
    path = tmp_path / "node"
    formed._database.cursor.execute("PRAGMA cache_size=10")
    formed.write(Batch(entries(2, 60, size=64 * 1024), state(1)))
    before = (path / DATABASE).read_bytes()
    os.truncate(path / WAL, 0)
    with pytest.raises(FilesChanged):
        formed.write(Batch(entries(62, 1), state(1)))
    with pytest.raises(StorageCorrupt, match="could not be saved"):
        formed.close()
    assert (path / DATABASE).read_bytes() == before
    with pytest.raises(StorageCorrupt), closing(SqliteStorage(path)) as storage:
        storage.load()


@pytest.mark.parametrize("name", [WAL, COMMIT_MARKER])
def test_backup_is_refused_while_a_deleted_file_holds_acknowledged_writes(node: Node, name: str, tmp_path: Path) -> None:
    (node.path / name).unlink()
    with pytest.raises(StorageCorrupt, match="cannot be backed up"):
        save(node.path, tmp_path / "backup")
    node.storage.close()
    assert save(node.path, tmp_path / "backup").index == len(node.acknowledged[1]) + 1


def test_harmless_changes_are_ignored(node: Node) -> None:
    for path in list(node.path.iterdir()):
        os.utime(path, (1, 1))
        path.chmod(0o700)
        node.path.with_name(f"link to {path.name}").hardlink_to(path)
    (node.path / f"{DATABASE}-shm").write_bytes(b"a node has no such file")
    node.idle()
    node.write(3)
    node.storage.close()
    node.assert_saved()
    assert find_damage(node.path / DATABASE) == ""


def test_deleted_reserve_file_is_recreated(tmp_path: Path) -> None:
    limits = DiskSpaceLimits(64 * 1024, 1024 * 1024, 0)
    with closing(SqliteStorage(tmp_path, space=limits, clock=count().__next__)) as storage:
        (tmp_path / RESERVE).unlink()
        storage.measure_space()
        assert (tmp_path / RESERVE).stat().st_size == limits.reserve_bytes
