"""A copy of a running node's files equals what a crash would have left, whatever the node does between two reads."""

import io
import os
import random
import tempfile
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from coord_core.errors import DataDirInUse, StorageFailed
from coord_core.storage.sqlite import live_copy
from coord_core.storage.sqlite.live_copy import copy_node
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.storage.sample_data import BOOTSTRAP, content, random_batches

NOBODY = 65_534

Open = Callable[[Path], SqliteStorage]
BetweenReads = Callable[[Callable[[], object]], None]
MakeWriting = Callable[[int], "WritingNode"]


@pytest.fixture
def between_reads(monkeypatch: pytest.MonkeyPatch) -> BetweenReads:
    """Runs a function before every read of the copying process, whose reads are made small."""

    def disturb(work: Callable[[], object]) -> None:
        class Disturbed(io.FileIO):
            def read(self, size: int | None = -1, /) -> Any:
                work()
                return super().read(size)

        monkeypatch.setattr(live_copy, "_open_unbuffered", Disturbed)
        monkeypatch.setattr(live_copy, "_COPY_BLOCK_BYTES", 5 * 4096)

    return disturb


class WritingNode:
    """A node that writes: the state after each write is known."""

    def __init__(self, directory: Path, seed: int) -> None:
        self._directory = directory
        self._batches = random_batches(seed)
        self.storage = SqliteStorage(directory)
        self.storage.form(BOOTSTRAP)
        self.states = [content(self.storage)]

    def write(self) -> None:
        batch, state = next(self._batches)
        self.storage.write(batch)
        self.states.append(state)

    def checkpoint(self) -> None:
        self.storage._checkpoint()

    def pause(self) -> None:
        pass

    def start(self) -> None:
        """Start it again, whether it runs or not."""
        self.storage.close()
        self.storage = SqliteStorage(self._directory)
        self.storage.load()


@pytest.fixture
def make_writing(tmp_path: Path) -> Iterator[MakeWriting]:
    made: list[WritingNode] = []

    def make(seed: int) -> WritingNode:
        made.append(WritingNode(tmp_path / "node", seed))
        return made[-1]

    yield make
    for each in made:
        each.storage.close()


@pytest.mark.quick(2, more=6)
@pytest.mark.parametrize("seed", range(16))
def test_a_copy_has_all_that_was_acknowledged_and_nothing_half_done(
    make_writing: MakeWriting, between_reads: BetweenReads, tmp_path: Path, open_sqlite: Open, seed: int
) -> None:
    """Writes and checkpoints happen between any two reads; a page that was checkpointed during the copy is copied again."""
    node = make_writing(seed)
    for _ in range(60):
        node.write()
    node.checkpoint()
    began = len(node.states)
    draw = random.Random(seed)
    works = draw.choices([node.write, node.checkpoint, node.pause], [8, 1, 8], k=draw.randint(20, 300))

    def next_work() -> None:
        if works:
            works.pop()()

    between_reads(next_work)
    (tmp_path / "copy").mkdir()
    copy_node(tmp_path / "node", tmp_path / "copy")
    assert len(node.states) > began, "nothing happened meanwhile"
    assert content(open_sqlite(tmp_path / "copy")) in node.states[began - 1 :], f"seed {seed}"
    assert not (tmp_path / "node" / "moved").exists()


@pytest.mark.quick(4, more=10)
@pytest.mark.parametrize("read", range(14))
@pytest.mark.parametrize("was_running", [True, False])
def test_node_may_stop_or_restart_while_it_is_copied(
    make_writing: MakeWriting, between_reads: BetweenReads, tmp_path: Path, open_sqlite: Open, was_running: bool, read: int
) -> None:
    """SQLite checkpoints by itself when a database is opened or closed; the copy then starts again."""
    node = make_writing(read)
    for _ in range(30):
        node.write()
    if not was_running:
        node.storage.close()
    reads = count()

    def live() -> None:
        if next(reads) == read:
            if not was_running:
                node.start()
            for _ in range(10):
                node.write()
            node.storage.close()

    between_reads(live)
    (tmp_path / "copy").mkdir()
    copy_node(tmp_path / "node", tmp_path / "copy")
    assert content(open_sqlite(tmp_path / "copy")) in (node.states[30], node.states[-1])


@pytest.mark.parametrize("read", [1, 4, 9, 13])
def test_copy_may_start_while_the_node_closes(
    make_writing: MakeWriting,
    between_reads: BetweenReads,
    tmp_path: Path,
    open_sqlite: Open,
    monkeypatch: pytest.MonkeyPatch,
    read: int,
) -> None:
    """The node discarded its page list before the copy started; now SQLite makes its last checkpoint."""
    node = make_writing(read)
    for _ in range(30):
        node.write()
    moved, reads = node.storage._checkpointed, count()
    words = iter([lambda: None])
    refuse = moved.discard_list
    monkeypatch.setattr(moved, "discard_list", lambda: next(words, refuse)())

    def close() -> None:
        if next(reads) == read:
            node.storage.close()

    between_reads(close)
    (tmp_path / "copy").mkdir()
    copy_node(tmp_path / "node", tmp_path / "copy")
    assert content(open_sqlite(tmp_path / "copy")) == node.states[-1]


def test_live_copy_fails_if_the_node_keeps_restarting(
    make_writing: MakeWriting, between_reads: BetweenReads, tmp_path: Path
) -> None:
    """The pages that SQLite writes when it opens and closes a database are not listed."""
    node = make_writing(1)
    between_reads(node.start)
    (tmp_path / "copy").mkdir()
    with pytest.raises(StorageFailed, match="started or stopped again and again"):
        copy_node(tmp_path / "node", tmp_path / "copy")


def test_second_concurrent_copy_is_refused(make_writing: MakeWriting, between_reads: BetweenReads, tmp_path: Path) -> None:
    """There is only one page list.  The second copy gets an error, and the first continues."""
    make_writing(1)
    (tmp_path / "copy").mkdir()
    refused: list[DataDirInUse] = []

    def copy_too() -> None:
        with pytest.raises(DataDirInUse, match="is being copied by another process") as error:
            copy_node(tmp_path / "node", tmp_path / "copy")
        refused.append(error.value)

    between_reads(copy_too)
    copy_node(tmp_path / "node", tmp_path / "copy")
    assert refused


def test_changed_page_list_of_a_killed_backup_stays_bounded(
    formed: SqliteStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node keeps listing pages up to a limit; the next copy starts with an empty list."""
    monkeypatch.setattr("coord_core.storage.sqlite.checkpointed_pages.LIST_BYTES_MAX", 200)
    moved = tmp_path / "node" / "moved"
    (tmp_path / "copy").mkdir()
    moved.touch()
    sizes = []
    for batch, _ in random_batches(1):
        formed.write(batch)
        formed._checkpoint()
        if not moved.exists():
            break
        sizes.append(moved.stat().st_size)
    assert sizes[0] > 0
    assert max(sizes) <= 200
    moved.write_bytes(b"\xff" * 40)
    copy_node(tmp_path / "node", tmp_path / "copy")
    assert not moved.exists()


@pytest.fixture
def public_directory() -> Iterator[Path]:
    """A directory that every user may enter; only its owner may enter `tmp_path`."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may copy for another user")
def test_backup_as_root_creates_its_page_list_safely_for_the_nodes_user(
    public_directory: Path, tmp_path: Path, open_sqlite: Open
) -> None:
    """The node must be able to write the list.  And its user must not be able to make root truncate another file."""
    node, precious = public_directory / "node", public_directory / "precious"
    open_sqlite(node).form(BOOTSTRAP)
    os.chown(node, NOBODY, NOBODY)
    precious.write_text("of root")
    precious.chmod(0o600)
    (node / "moved").symlink_to(precious)
    with pytest.raises(PermissionError):
        copy_node(node, tmp_path)
    assert precious.read_text() == "of root"
    (node / "moved").unlink()
    with live_copy._open_page_list(node):
        assert (node / "moved").stat().st_uid == NOBODY
    copy_node(node, tmp_path)
