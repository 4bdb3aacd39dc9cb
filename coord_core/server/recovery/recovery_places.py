"""Opens the storage of an old cluster, and writes that of a new one, for `recovery`.

A place is a data directory, a backup file, or a database that nodes share.  A database is named by its URL.
"""

import contextlib
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import msgspec

from coord_core.errors import Fenced, InvalidRequest, NodeSuspect, StorageCorrupt
from coord_core.raft.constants import NO_NODE
from coord_core.raft.messages import Entry, HardState
from coord_core.server.recovery.new_cluster import Content, RecordSource, all_records, end_of, machine_of
from coord_core.storage.api import Restored
from coord_core.storage.directory import DATABASE, make_directory
from coord_core.storage.engine import open_engine
from coord_core.storage.shared import RenewableStorage, SharedStorage
from coord_core.storage.snapshots import FIRST_STAGING
from coord_core.storage.sqlite.backup import Backup, unpack
from coord_core.storage.sqlite.backup_creation import refuse_existing, save
from coord_core.storage.sqlite.sqlite import SqliteStorage
from coord_core.storage.suspect_file import clear_suspect, mark_suspect

#: The URL of a database, or the path of a data directory or a backup.
type Place = Path | str

#: The name of the only member in a database that `coord recover` has not completed.  No node starts there.
INCOMPLETE = "recovery is incomplete"

#: The active node of a shared database updates its heartbeat at least once within this time.
_HEARTBEAT_TIMEOUT_S = 3.0
_POLL_INTERVAL_S = 0.2


# --- reading the old cluster ------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def opened(source: Place, target: Place) -> Iterator[tuple[RecordSource, Restored]]:
    """Load the data of the old cluster, whose nodes must not run.  They are not changed."""
    if isinstance(source, str):
        with opened_engine(source) as (shared, restored):
            _check_no_node_is_active(shared)
            yield shared, restored
        return
    if not source.is_file() and not (source / DATABASE).exists():
        raise InvalidRequest(f"{source} has no data of a node: give the data directory of a remaining node, or a backup")
    if source.is_dir():
        with _load_source(source, is_backup=False) as found:
            yield found
        return
    # Unpack the backup next to a target directory, whose file system needs space for the data anyway.  For a target database,
    # unpack it next to the backup.
    place = source if isinstance(target, str) else target
    make_directory(place.parent)
    with tempfile.TemporaryDirectory(prefix=f".{place.name}-", dir=place.parent) as directory:
        unpack(source, Path(directory))
        with _load_source(Path(directory), is_backup=True) as found:
            yield found


@contextlib.contextmanager
def opened_engine(url: str) -> Iterator[tuple[SharedStorage, Restored]]:
    """Read the cluster in a database, which its nodes may use meanwhile."""
    shared = open_engine(url)
    try:
        restored = _read_cluster_from_database(shared)
        if restored is None:
            raise InvalidRequest("this database has no cluster of coord: check its name and coord_schema in the URL")
        yield shared, restored
    finally:
        shared.close()


def _read_cluster_from_database(shared: SharedStorage) -> Restored | None:
    while (found := shared.read_snapshot()) is not None:
        entries: list[Entry] = []
        following = shared.follow(found.position)
        while following is not None:
            entries += following.entries
            if not following.has_more:
                return _with_committed_entries(found.restored, entries)
            following = shared.follow(following.position)
        # Meanwhile, a new snapshot has replaced the next entries.
    return None


def _with_committed_entries(restored: Restored, entries: list[Entry]) -> Restored:
    """Return the content with these entries, all of which are committed: there is one voter."""
    entries = [entry for entry in entries if entry.index > restored.metadata.index]
    end = entries[-1] if entries else restored.metadata
    return replace(restored, entries=entries, hard_state=HardState(end.term, NO_NODE, end.index))


def _check_no_node_is_active(shared: SharedStorage) -> None:
    """Raise `InvalidRequest` if a node uses the database."""
    first = seen = shared.observe()
    until = time.monotonic() + (_HEARTBEAT_TIMEOUT_S if first.address else 0)
    while seen == first and time.monotonic() < until:
        time.sleep(_POLL_INTERVAL_S)
        seen = shared.observe()
    if seen != first:
        raise InvalidRequest(f"node {seen.name or first.name} uses this database: stop all nodes of the old cluster first")


@contextlib.contextmanager
def _load_source(source: Path, *, is_backup: bool) -> Iterator[tuple[SqliteStorage, Restored]]:
    """Load the data.  Errors of a damaged directory get a message that fits here, not the one for a node that starts."""
    try:
        storage = SqliteStorage(source, is_backup=is_backup)
        try:
            restored = storage.load()
            if restored is None:
                raise InvalidRequest(f"the node of {source} was never a member of a cluster, so there is nothing to recover")
            yield storage, restored
        finally:
            storage.close()
    except (StorageCorrupt, NodeSuspect) as error:
        what = error.message.partition(" This node must not ")[0].rstrip(".")
        raise type(error)(
            f"{source} cannot be recovered: {what}.  Use the complete directory of another remaining node, or a backup",
            **error.details,
        ) from error


# --- writing the new cluster ------------------------------------------------------------------------------------------------------


def check_free(target: Place) -> None:
    """Raise `InvalidRequest` if the target is not empty."""
    if isinstance(target, str):
        with contextlib.closing(open_engine(target)) as shared:
            _check_database_empty(shared)
    elif target.exists() and any(target.iterdir()):
        raise InvalidRequest(f"{target} is not empty: give a new directory for the new cluster")


def write(target: Place, content: Content) -> None:
    """Write the new cluster.  No node starts there until it is complete: it would lack data, and reuse fencing tokens."""
    if isinstance(target, str):
        with contextlib.closing(open_engine(target)) as shared:
            _write_cluster_to_database(shared, content)
    else:
        write_directory(target, content)


def write_directory(target: Path, content: Content) -> None:
    """Write the data directory of a node."""
    storage = SqliteStorage(target)
    try:
        mark_suspect(
            target, "coord recover was interrupted before this directory was complete; delete it and run the command again"
        )
        storage.form(content.bootstrap)
        storage.write(content.stage(storage, FIRST_STAGING))
    finally:
        storage.close()
    clear_suspect(target)


def _check_database_empty(shared: SharedStorage) -> None:
    if shared.observe().cluster_id:
        raise InvalidRequest(
            "this database has a cluster already: name another coord_schema in the URL, or drop the schema if nobody needs it"
        )


def _write_cluster_to_database(shared: SharedStorage, content: Content) -> None:
    assert isinstance(shared, RenewableStorage), "all engines can replace their cluster"
    _check_database_empty(shared)
    draft = msgspec.structs.replace(content.bootstrap.identity, name=INCOMPLETE)
    try:
        if not shared.take(shared.observe(), "coord recover", ""):
            raise Fenced("another node has taken the database")
        shared.form(msgspec.structs.replace(content.bootstrap, identity=draft))
        shared.renew(content.bootstrap, content.stage(shared, FIRST_STAGING))
    except Fenced as error:
        raise InvalidRequest(
            "a node was started on this database before the recovery was complete: stop all nodes, drop the schema, and try again"
        ) from error


def check_complete(restored: Restored) -> None:
    """Raise `NodeSuspect` if `coord recover` was interrupted while it wrote this cluster into a database."""
    if restored.bootstrap.identity.name == INCOMPLETE:
        raise NodeSuspect(
            "coord recover was interrupted before the cluster in this database was complete: drop coord's schema, and run the "
            "command again"
        )


def save_engine(url: str, path: Path) -> Backup:
    """Create a backup at `path` of the cluster in a database, whose nodes may work meanwhile.

    It has the same format as that of a node with a disk.  Raises like `backup_creation.save`, and `Unavailable`.
    """
    refuse_existing(path)
    with opened_engine(url) as (shared, restored), tempfile.TemporaryDirectory(prefix=f".{path.name}-", dir=path.parent) as name:
        draft = Path(name) / "node"
        machine, fresh = machine_of(restored)
        write_directory(draft, Content(restored.bootstrap, end_of(restored), machine, all_records(shared, machine, fresh)))
        return save(draft, path)
