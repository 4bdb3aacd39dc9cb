"""A shared storage in memory, for tests with several nodes in one process.

    engine = SharedMemory()
    first, second = engine.open(), engine.open()

It keeps the contract of `shared`, but its data lives only as long as the `SharedMemory`.
"""

import hashlib
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import msgspec

from coord_core.errors import Fenced, StorageFailed, Unavailable
from coord_core.protocol.topics import TopicRecord
from coord_core.raft.messages import Entry
from coord_core.storage.api import Batch, Bootstrap, Restored
from coord_core.storage.shared import FollowedEntries, FollowedSnapshot, LogPosition, Ownership
from coord_core.storage.snapshots import Chunk, Staging
from coord_core.types import LogIndex, TopicNumber
from tests.simulator.disks.memory_storage import MemoryStorage

#: Maximum number of entries that `follow` returns at a time.
_FOLLOW_ENTRIES_MAX = 1_000


class SharedMemory:
    """The database server."""

    def __init__(self) -> None:
        self.ownership = Ownership()
        self.disk = MemoryStorage()
        #: For each index: a hash of all entries up to that index.
        self.chains: dict[LogIndex, bytes] = {}
        #: Guards all fields, and is notified when `is_up` changes or a storage closes.
        self.changed = threading.Condition()
        self.is_up = True

    def open(self) -> SharedMemoryStorage:
        """Return the storage of one node."""
        return SharedMemoryStorage(self)

    def position(self, index: LogIndex) -> LogPosition:
        return LogPosition(index, self.chains[index])

    def has(self, position: LogPosition) -> bool:
        """Whether the log has this position."""
        return self.chains.get(position.index) == position.chain and position.index >= self.disk.log_index

    def entries_after(self, position: LogPosition) -> list[Entry]:
        return self.disk.entries[position.index - self.disk.log_index :]

    def set_up(self, up: bool) -> None:
        """Make the server reachable or unreachable."""
        with self.changed:
            self.is_up = up
            self.changed.notify_all()


class SharedMemoryStorage:
    """Implements `SharedStorage`."""

    def __init__(self, server: SharedMemory) -> None:
        self._server = server
        # The epoch in which this node is the active one; 0: it is a standby.
        self._epoch = 0
        # The storage that `write` writes to.  Each active node has its own object, because an error in `write` is final for this
        # node only.
        self._disk = server.disk
        self._is_closed = False

    # --- for every node -----------------------------------------------------------------------------------------------------------

    def observe(self) -> Ownership:
        with self._lock_or_raise():
            return self._server.ownership

    def take(self, seen: Ownership, name: str, address: str) -> bool:
        with self._lock_or_raise():
            server = self._server
            if server.ownership.epoch != seen.epoch:
                return False
            server.ownership = replace(server.ownership, epoch=seen.epoch + 1, name=name, address=address)
            self._epoch = seen.epoch + 1
            self._disk = server.disk = server.disk.clone()
            return True

    def read_snapshot(self) -> FollowedSnapshot | None:
        with self._lock_or_raise():
            disk = self._server.disk
            restored = disk.clone().load()
            if restored is None:
                return None
            known = replace(restored, entries=(), records_index=LogIndex(0), held={})
            return FollowedSnapshot(known, self._server.position(disk.log_index))

    def follow(self, after: LogPosition) -> FollowedEntries | None:
        with self._lock_or_raise():
            if not self._server.has(after):
                return None
            entries = self._server.entries_after(after)[:_FOLLOW_ENTRIES_MAX]
            position = self._server.position(entries[-1].index) if entries else after
            return FollowedEntries(entries, position, has_more=len(entries) == _FOLLOW_ENTRIES_MAX)

    # --- for the owner ------------------------------------------------------------------------------------------------------------

    def beat(self) -> None:
        with self._lock_or_raise():
            server = self._server
            if self._epoch and server.ownership.epoch == self._epoch:
                server.ownership = replace(server.ownership, beat=server.ownership.beat + 1)

    def load(self) -> Restored | None:
        with self._lock_or_raise():
            self._check_owner()
            return self._disk.load()

    def load_after(self, position: LogPosition) -> Restored | None:
        restored = self.load()
        with self._lock_or_raise():
            if restored is None or not self._server.has(position):
                return None
            snapshot = None if restored.snapshot is None else replace(restored.snapshot, chunks=())
            return replace(restored, snapshot=snapshot, entries=self._server.entries_after(position))

    def form(self, bootstrap: Bootstrap) -> None:
        with self._lock_or_raise():
            self._check_owner()
            self._disk.form(bootstrap)
            self._server.ownership = replace(self._server.ownership, cluster_id=bootstrap.identity.cluster_id)
            self._server.chains = {bootstrap.snapshot.index: b""}

    def write(self, batch: Batch) -> None:
        with self._lock_when_up():
            self._check_owner()
            self._disk.write(batch)
            for entry in batch.entries:
                self._server.chains[entry.index] = _chain_hash(self._server.chains[LogIndex(entry.index - 1)], entry)

    def read_chunk(self, staging: Staging, seq: int) -> Chunk | None:
        with self._lock_when_up():
            return self._disk.read_chunk(staging, seq)

    def read_records(self, topic: TopicNumber, offset: int, records_max: int, bytes_max: int) -> list[TopicRecord]:
        with self._lock_when_up():
            return self._disk.read_records(topic, offset, records_max, bytes_max)

    def last_index(self) -> LogIndex:
        with self._lock_or_raise():
            return self._disk.last_index()

    def close(self) -> None:
        with self._server.changed:
            self._is_closed = True
            self._server.changed.notify_all()

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _check_owner(self) -> None:
        owner = self._server.ownership
        if not self._epoch or owner.epoch != self._epoch:
            raise Fenced(f"{owner.name or 'nobody'} owns the storage, in epoch {owner.epoch}")

    @contextmanager
    def _lock_or_raise(self) -> Iterator[None]:
        """Lock the server.  Raises `Unavailable` if it is down."""
        with self._server.changed:
            self._check_open()
            if not self._server.is_up:
                raise Unavailable("the storage cannot be reached")
            yield

    @contextmanager
    def _lock_when_up(self) -> Iterator[None]:
        """Lock the server, and wait for it if it is down."""
        with self._server.changed:
            self._server.changed.wait_for(lambda: self._server.is_up or self._is_closed)
            self._check_open()
            yield

    def _check_open(self) -> None:
        if self._is_closed:
            raise StorageFailed("the storage is closed")


def _chain_hash(before: bytes, entry: Entry) -> bytes:
    return hashlib.blake2b(before + msgspec.msgpack.encode(entry), digest_size=16).digest()
