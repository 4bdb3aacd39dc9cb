"""The interface to a storage that several nodes can reach, such as an existing PostgreSQL.

One node at a time, the *owner*, writes to it.  It is the only voter of its cluster.  The others are *standbys*: when the owner
fails or stops, one of them takes the storage over, with everything that the owner has acknowledged.

Each takeover raises the *epoch*.  The contract extends that of `api`, and one test suite checks it for every implementation:

1. `take` succeeds for one caller at most, and only if nobody has taken the storage since its `observe`.
2. After `take` of another node has succeeded, no `write` of an earlier epoch becomes durable, even if its caller considers itself
   the owner.  It raises `Fenced`.
3. `write` returns only after a durable write that started after the call, in the caller's own epoch.  This is also true for an
   empty batch: it is the *read barrier*, which proves that the caller still owned the storage at that moment.
4. `load` after `take` returns everything for which any `write` has returned.
5. `write` does not fail because the server restarts or a connection breaks.  It tries again until the batch is durable, or until
   it is certain that it never will be.  To the node, the storage is a disk that hangs for a while.
6. If another server of the database takes over, acknowledged writes may be lost, and even a `take`: then another node has owned the
   storage meanwhile and granted locks, and the epoch does not show it.  So unless the operator has declared the replication
   synchronous, each `write` also checks, in the same transaction, that the server continues the history in which the caller took
   the storage.  If not, it raises `LostTail`, even if no entry is missing.  Before that, it may replay lost entries from memory.
   The next owner makes a new cluster from what is there: its fencing tokens are higher than any before, all sessions have ended,
   and nobody gets a lock until the old leases are over.  Its first write replaces the old history in the database, not its `take`,
   after which it may crash. In every database, nothing that was lost is overwritten unnoticed: a write needs the one before it.
7. `observe`, `take`, `load`, `load_after`, `form`, `beat`, `read_snapshot` and `follow` do not wait for an unreachable server: they
   raise `Unavailable`.  If the outcome of `take` is unknown, it raises `Unavailable`, too, and the node observes again.
   `read_chunk` and `read_records` wait, as `write` does.
8. `read_records` raises `Fenced` if another node has taken the storage before the records were read.  That node may have deleted
   some, and to the caller they would be lost.  A node that has never owned the storage may read records too, for a backup.
9. `close` may be called from any thread, also during a `write` that waits for the server.  That `write` then raises an error.

An owner that stops takes the storage once more, with an empty name and address.  Then nobody owns it, and the next owner need not
wait for the heartbeat timeout.

A copy of the storage has the name and address of the original's owner.  Only a heartbeat shows that an owner works on this storage.

Clocks only decide when a node tries to take over, never whether it may.

A standby can keep its state up to date, so that a takeover has little to load.  It calls `read_snapshot` once, then `follow` again
and again.  After `take`, it calls `load_after` with its position.  If any of them returns None, the standby starts again: before
`take` with `read_snapshot`, after it with `load`.  It may call `read_snapshot` and `follow` from a thread of their own.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from coord_core.protocol.messages import DatabaseProblem
from coord_core.raft.messages import Entry
from coord_core.storage.api import Batch, Bootstrap, Restored, Storage
from coord_core.types import LogIndex


@dataclass(frozen=True, slots=True)
class Ownership:
    """The current owner of the storage."""

    #: Incremented each time that a node takes over the shared database.  0: no node has done so yet.
    epoch: int = 0
    #: The display name of the active node's process.  Empty: no node is active.
    name: str = ""
    #: The host:port at which clients reach the active node.
    address: str = ""
    #: Heartbeat counter: rises about once a second while the active node is alive.
    beat: int = 0
    #: The id of the cluster in the storage; empty if there is none yet.
    cluster_id: str = ""

    def is_same_owner(self, other: Ownership) -> bool:
        """Whether both are of the same takeover.  The epoch alone does not show that after a restore."""
        return (self.epoch, self.name, self.address) == (other.epoch, other.name, other.address)


@dataclass(frozen=True, slots=True)
class LogPosition:
    """A position in one history of the log.  The same index after other entries is another position."""

    index: LogIndex
    #: A hash over all entries up to `index`.
    chain: bytes


@dataclass(frozen=True, slots=True)
class FollowedEntries:
    """Entries that follow a position."""

    entries: Sequence[Entry]
    #: The position from which to continue reading.
    position: LogPosition
    #: Whether the log may have more entries already.
    has_more: bool = True


@dataclass(frozen=True, slots=True)
class FollowedSnapshot:
    """Where a standby starts to follow the log."""

    #: The state as `load` returns it, but without log entries and without the stored ranges of topics.
    restored: Restored
    #: The entries that remain in the log follow this position.  The snapshot may already cover some of these entries.
    position: LogPosition


class SharedStorage(Storage, Protocol):
    """`load`, `load_after`, `form` and `write` are for the owner, after `take`."""

    def observe(self) -> Ownership:
        """Return the current owner.  Changes nothing, and may be called from a separate thread, also by the owner."""

    def take(self, seen: Ownership, name: str, address: str) -> bool:
        """Become the owner, if `seen` is still true except for its beat.  Returns whether this node owns the storage now."""

    def beat(self) -> None:
        """Write the owner's heartbeat.  May be called from a separate thread.  Does nothing if this node is not the owner."""

    def read_snapshot(self) -> FollowedSnapshot | None:
        """Return the last snapshot, for a standby.  None if there is no cluster yet."""

    def follow(self, after: LogPosition) -> FollowedEntries | None:
        """Return some of the next entries, about 1 MiB at most.  None if the log does not have this position.

        Then the position was trimmed, or the server has lost entries.  At the end of the log, there are no entries, and the
        position stays the same.
        """

    def load_after(self, position: LogPosition) -> Restored | None:
        """Return what `load` would return, but without the entries up to `position` and without the chunks of the snapshot.

        This is for an owner that has followed the log up to there.  None if the log does not have this position, or if the owner
        must make a new cluster (6).
        """


@runtime_checkable
class ChecksSettings(Protocol):
    """A storage whose server has settings that an operator may change at any time.

    While one of them stops grants, the storage counts as unreachable for `load`, `load_after` and `write`.
    """

    @property
    def problems(self) -> tuple[DatabaseProblem, ...]:
        """The result of the last check.  The first one is made when the storage is opened."""

    def check_settings(self) -> None:
        """Check the settings again.  May be called from a separate thread.  Raises `Unavailable`."""


@runtime_checkable
class RenewableStorage(SharedStorage, Protocol):
    """A storage whose server may lose acknowledged writes (rule 6)."""

    def load_remains(self) -> Restored | None:
        """Return what is there, after `load` has raised `LostTail`.  Then the owner may write, and the old history stays.

        So if the owner ends before `renew`, the next one also gets `LostTail`.
        """

    def renew(self, bootstrap: Bootstrap, batch: Batch) -> None:
        """Replace the cluster by another one, which starts with the snapshot that `batch` publishes.  Then call `load`.

        Topics keep their records.
        """
