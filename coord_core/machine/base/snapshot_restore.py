"""Restores a machine from a snapshot, in slices.

The caller feeds the chunks in order.  Each step reads a part of them into an empty machine.  Bytes that cannot be a snapshot raise
`StorageCorrupt`, and a snapshot of a newer release raises `ReleaseTooOld`.  The caller has checked the checksum of the snapshot.
"""

from collections.abc import Callable

import msgspec

from coord_core.errors import StorageCorrupt
from coord_core.machine.base.entry import CurrentEntry
from coord_core.machine.base.resources import ResourceRegistry
from coord_core.machine.base.rolling_hash import RollingHash
from coord_core.machine.base.sessions import ATTACHMENT, ENDED_ATTACHMENT, SESSION, AttachmentRow, EndedRow, SessionRow, Sessions
from coord_core.machine.base.snapshot_format import ChunkReader, End, Header, Rows, decode
from coord_core.machine.base.timers import Timers
from coord_core.machine.base.versions import VERSION_FIRST, check_known

_decode_sessions = msgspec.msgpack.Decoder(list[SessionRow]).decode
_decode_attachments = msgspec.msgpack.Decoder(list[AttachmentRow]).decode
_decode_ended = msgspec.msgpack.Decoder(list[EndedRow]).decode


class SnapshotRestore:
    """The restore of one machine.  `Machine.begin_restore` creates it."""

    def __init__(
        self,
        entry: CurrentEntry,
        rolling: RollingHash,
        timers: Timers,
        sessions: Sessions,
        registry: ResourceRegistry,
        restored: Callable[[], None],
    ) -> None:
        self._entry = entry
        self._rolling = rolling
        self._timers = timers
        self._sessions = sessions
        self._registry = registry
        self._on_restored = restored
        self._reader = ChunkReader()
        self._counts: dict[str, int] = {}
        self._header: Header | None = None
        self._saw_end = False
        # The functions that restore rows which belong to no resource, by kind of row.
        self._kinds: dict[str, Callable[[msgspec.Raw], int]] = {
            SESSION: self._restore_sessions,
            ATTACHMENT: self._restore_attachments,
            ENDED_ATTACHMENT: self._restore_ended_attachments,
        }

    def add_section(self, kind: str, take: Callable[[msgspec.Raw], int]) -> None:
        """Restore the rows of a kind that belongs to no resource with `take`, which returns their number."""
        self._kinds[kind] = take

    def feed(self, chunk: bytes) -> None:
        """Add the next chunk.  `step` reads it."""
        self._reader.feed(chunk)

    def step(self, budget: int) -> bool:
        """Read about `budget` rows; return whether there is more to read.  Raises `StorageCorrupt`."""
        while budget > 0:
            record = self._reader.next()
            if record is None:
                return False
            budget -= self._restore_record(record)
        return True

    def finish(self) -> None:
        """Read the rest, after all chunks.  Then the machine can be used.  Raises `StorageCorrupt` if something is missing."""
        while self.step(1_000_000):
            pass
        if not self._saw_end or not self._reader.is_empty:
            raise StorageCorrupt("the machine's snapshot ends too early")
        self._on_restored()

    def _restore_record(self, record: Header | Rows | End) -> int:
        if self._saw_end or isinstance(record, Header) != (self._header is None):
            raise StorageCorrupt("the records of the machine's snapshot are out of order")
        if isinstance(record, Rows):
            return self._restore_rows(record)
        if isinstance(record, Header):
            self._restore_header(record)
        else:
            self._check_counts(record.counts)
            self._saw_end = True
        return 1

    def _restore_header(self, header: Header) -> None:
        check_known(header.version, "the snapshot")
        if header.version < VERSION_FIRST:
            raise StorageCorrupt(f"the snapshot is of a machine of version {header.version}, which there never was")
        self._header = header
        self._entry.set_version(header.version)
        self._entry.index, self._entry.time_ms = header.index, header.time_ms
        self._entry.lost_writes = header.lost_writes or self._entry.lost_writes
        self._entry.wall_clock = header.wall_clock or self._entry.wall_clock
        self._rolling.restore(header.rolling_hash)
        self._timers.next_id = header.next_timer

    def _restore_rows(self, record: Rows) -> int:
        take = self._kinds.get(record.kind)
        count = take(record.rows) if take is not None else self._restore_resources(record)
        self._counts[record.kind] = self._counts.get(record.kind, 0) + count
        return count

    def _restore_resources(self, record: Rows) -> int:
        resource = self._registry.by_kind.get(record.kind)
        if resource is None:
            raise StorageCorrupt(f"the snapshot has rows of {record.kind!r}, which this release does not know")
        try:
            return resource.restore(record.rows)
        except KeyError as error:
            raise StorageCorrupt(f"a {record.kind} belongs to attachment {error}, which the snapshot does not have") from error

    def _restore_sessions(self, rows: msgspec.Raw) -> int:
        found: list[SessionRow] = decode(_decode_sessions, rows)
        for row in found:
            self._sessions.restore(row)
        return len(found)

    def _restore_attachments(self, rows: msgspec.Raw) -> int:
        found: list[AttachmentRow] = decode(_decode_attachments, rows)
        try:
            for row in found:
                self._sessions.restore_attachment(row)
        except KeyError as error:
            raise StorageCorrupt(f"an attachment belongs to session {error}, which the snapshot does not have") from error
        return len(found)

    def _restore_ended_attachments(self, rows: msgspec.Raw) -> int:
        found: list[EndedRow] = decode(_decode_ended, rows)
        for row in found:
            self._sessions.restore_ended(row)
        return len(found)

    def _check_counts(self, counts: dict[str, int]) -> None:
        if counts != self._counts:
            raise StorageCorrupt(f"the snapshot has {self._counts} rows and says that it has {counts}")
