"""The data directory: one process, one owner."""

import errno
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coord_core.errors import DataDirInUse, StorageFailed
from coord_core.storage.directory import DataDirectory, make_private
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.storage.sample_data import BOOTSTRAP

Open = Callable[[Path], SqliteStorage]


def test_directory_is_created_accessible_only_to_its_owner(tmp_path: Path, open_sqlite: Open) -> None:
    """It holds lock names, payloads and votes; parents that are missing are made on the way."""
    open_sqlite(tmp_path / "var" / "node").load()
    node = tmp_path / "var" / "node"
    assert node.stat().st_mode & 0o777 == node.parent.stat().st_mode & 0o777 == 0o700
    assert sorted(path.name for path in node.iterdir()) == ["coord.db", "coord.db-wal", "lock", "mark"]


@pytest.fixture
def permissive_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


@pytest.mark.usefixtures("permissive_umask")
def test_only_the_owner_can_read_the_files(tmp_path: Path, open_sqlite: Open) -> None:
    """Whatever the umask is, and in a directory that others can enter, as a package or systemd may make it."""
    node = tmp_path / "node"
    node.mkdir(mode=0o755)
    open_sqlite(node).form(BOOTSTRAP)
    assert {path.name: path.stat().st_mode & 0o777 for path in node.iterdir()} == dict.fromkeys(
        ("coord.db", "coord.db-wal", "lock", "mark"), 0o600
    )


def test_permissions_are_tightened_only_on_the_nodes_own_files(tmp_path: Path, open_sqlite: Open) -> None:
    """An earlier release left the database readable.  The directory's mode and other files are the operator's."""
    node = tmp_path / "node"
    node.mkdir(mode=0o755)
    open_sqlite(node).close()
    (node / "notes").touch()
    for path in (node / "coord.db", node / "notes"):
        path.chmod(0o644)
    open_sqlite(node)
    modes = {path.name: path.stat().st_mode & 0o777 for path in (node, node / "coord.db", node / "notes")}
    assert modes == {"node": 0o755, "coord.db": 0o600, "notes": 0o644}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_file_of_another_user_keeps_its_mode(tmp_path: Path) -> None:
    """Such as one to which a link in the directory leads, while root recovers a node."""
    theirs, link = tmp_path / "theirs", tmp_path / "link"
    theirs.touch()
    theirs.chmod(0o644)
    link.symlink_to(theirs)
    make_private(link)
    os.chown(theirs, 65534, 65534)
    make_private(theirs)
    make_private(tmp_path / "missing")
    assert theirs.stat().st_mode & 0o777 == 0o644


def test_second_storage_is_refused_and_the_error_names_the_holder(tmp_path: Path, open_sqlite: Open) -> None:
    """Two writers would overwrite each other's votes."""
    open_sqlite(tmp_path / "node")
    with pytest.raises(DataDirInUse, match=f"in use by process {os.getpid()}") as error:
        SqliteStorage(tmp_path / "node")
    assert error.value.details["pid"] == os.getpid()


def test_file_in_place_of_the_directory_is_reported(tmp_path: Path) -> None:
    """The file may also be in the directory's path.  The message has words, not an errno."""
    file = tmp_path / "file"
    file.touch()
    for path in (file, file / "node"):
        with pytest.raises(StorageFailed, match=f"data directory {path}: {file}.* exists and is not a directory") as error:
            DataDirectory(path)
        assert "Errno" not in error.value.message


@pytest.mark.more
def test_other_process_is_refused_until_the_holder_dies(tmp_path: Path, open_sqlite: Open) -> None:
    """The lock is released when the process dies, in any way: a kill leaves nothing to clean up."""
    hold = (
        "import sys; from pathlib import Path; from coord_core.storage.directory import DataDirectory;"
        "held = DataDirectory(Path(sys.argv[1])); print('held', flush=True); sys.stdin.read()"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", hold, str(tmp_path / "node")], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=os.getcwd()
    )
    with holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(DataDirInUse, match=f"in use by process {holder.pid};"):
            SqliteStorage(tmp_path / "node")
        holder.kill()
    assert open_sqlite(tmp_path / "node").load() is None


def test_close_releases_the_directory_lock(tmp_path: Path, open_sqlite: Open) -> None:
    """In the same process too: embedded nodes stop and start again."""
    open_sqlite(tmp_path / "node").close()
    assert open_sqlite(tmp_path / "node").load() is None


def test_a_failed_opening_leaves_no_lock_behind(tmp_path: Path) -> None:
    """The operator fixes the reported problem and starts the node again."""
    node = tmp_path / "node"
    node.mkdir()
    (node / "coord.db").write_bytes(b"this is not a database, and long enough to be sure of it" * 100)
    with pytest.raises(Exception, match="damaged"):
        SqliteStorage(node)
    DataDirectory(node).release()


def test_directory_that_cannot_be_created_is_reported(tmp_path: Path) -> None:
    """For example, a file has that name."""
    (tmp_path / "node").write_text("")
    with pytest.raises(StorageFailed, match=f"data directory {tmp_path / 'node'}: "):
        SqliteStorage(tmp_path / "node")


def test_files_of_another_user_are_reported_with_the_command_to_fix_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens after a backup was restored as root."""
    node = tmp_path / "my node"
    SqliteStorage(node).close()
    monkeypatch.setattr(os, "access", lambda path, mode: mode == os.F_OK)
    with pytest.raises(StorageFailed, match=rf"may not use {node}/coord.db; as root, run: chown -R \w+ '{node}'$"):
        DataDirectory(node)


@pytest.mark.parametrize(
    ("number", "advice"), [(errno.EACCES, "as root, run: install -d -m 700 -o "), (errno.EROFS, "its file system is read-only")]
)
def test_unwritable_directory_is_reported_with_advice(
    number: int, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path, **_: object) -> None:
        raise OSError(number, os.strerror(number), str(path))

    monkeypatch.setattr(Path, "mkdir", refuse)
    with pytest.raises(StorageFailed, match=advice):
        DataDirectory(tmp_path / "node")
