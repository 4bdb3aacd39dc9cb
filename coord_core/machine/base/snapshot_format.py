"""The format of a snapshot: a stream of rows, cut into chunks.

    magic, then frames: 4 bytes of length (big-endian), then one msgpack record
    Header, Rows of "session", Rows of "attachment", Rows of each type of resource, mixed, Rows of "record", End

The sections come in this order, so that a reader finds each attachment before the first claim that belongs to it.  Rows have a
`kind`.  The file that writes a kind defines its fields (`sessions`, `locks`, `values`).

`FORMAT` is the number of the format, and follows the magic.  Every format that a release ever wrote stays readable, and a test
reads one of each.  What an older format lacks has a default, or is a missing section: a new kind of rows (of another resource, or
the names of records outside the machine) needs only its name.  A newer format is refused completely.  If a node read only a part
of it, that node alone would lose the rest.  So a release that knows a newer format writes it only if the machine's version says
that all members can read it.

Chunks are cut anywhere, so a row can span several.  Only their size is limited here.  `Snapshot.step` decides how much is written
at a time.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from coord_core.errors import ReleaseTooOld, StorageCorrupt
from coord_core.machine.base.lost_writes import LostWrites
from coord_core.machine.base.rolling_hash import UNKNOWN
from coord_core.machine.base.wall_clock import WallClock
from coord_core.types import LogIndex

CHUNK_BYTES_MAX = 256 * 1024

#: The version of the snapshot format.  Raise it with every change that the previous release would misread.  2: the header has
#: the rolling hash.
FORMAT = 2

_MAGIC = b"COORDSM"
_LENGTH_BYTES = 4

#: The limits of one frame, which is decoded at once during a restore.  A larger row has a frame of its own.
_FRAME_ROWS_MAX = 256
_FRAME_BYTES_MAX = 16 * 1024


class _Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    pass


class Header(_Record, frozen=True, tag=1, omit_defaults=True):
    """The scalar state of the machine at the snapshot's index."""

    version: int
    index: LogIndex
    time_ms: int
    #: The id of the next timer.  Timers with equal deadlines fire in the order of their ids.
    next_timer: int
    #: A checksum of all applied entries.  Present from snapshot format 2 on.
    rolling_hash: int = UNKNOWN
    #: What is known about writes that the database has lost.  Present from state machine version 4 on.
    lost_writes: LostWrites | None = None
    #: Present from state machine version 7 on.
    wall_clock: WallClock | None = None


class Rows(_Record, frozen=True, tag=2):
    kind: str
    rows: msgspec.Raw


class End(_Record, frozen=True, tag=3):
    """The last record, with the number of rows of each kind."""

    counts: dict[str, int]


SnapshotRecord = Header | Rows | End

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(SnapshotRecord).decode


class ChunkWriter:
    """Turns rows into chunks."""

    def __init__(self, header: Header, chunk_bytes: int = CHUNK_BYTES_MAX) -> None:
        self._chunk_bytes = chunk_bytes
        self._buffer = bytearray((*_MAGIC, FORMAT))
        self._rows: dict[str, list[Any]] = {}
        # The approximate size of the rows in `_rows`.
        self._sizes: dict[str, int] = {}
        self._counts: dict[str, int] = {}
        self._write_frame(header)

    @property
    def pending_bytes(self) -> int:
        """The approximate number of bytes that `take` has not returned yet."""
        return len(self._buffer) + sum(self._sizes.values())

    def add(self, kind: str, row: Any, size: int) -> None:
        """Add a row of about `size` bytes."""
        rows = self._rows.get(kind)
        if rows is None:
            rows = self._rows[kind] = []
            self._sizes[kind] = 0
        rows.append(row)
        self._sizes[kind] = total = self._sizes[kind] + size
        if len(rows) >= _FRAME_ROWS_MAX or total >= _FRAME_BYTES_MAX:
            self._flush_rows(kind)

    def end_section(self) -> None:
        """Write all added rows before the next ones."""
        for kind in list(self._rows):
            self._flush_rows(kind)

    def finish(self) -> None:
        self.end_section()
        self._write_frame(End(self._counts))

    def take(self, *, rest: bool = False) -> list[bytes]:
        """Return the full chunks, and with `rest` also the last one."""
        buffer, chunks, size = self._buffer, [], self._chunk_bytes
        at = 0
        while len(buffer) - at >= size or (rest and at < len(buffer)):
            chunks.append(bytes(buffer[at : at + size]))
            at += size
        del buffer[:at]
        return chunks

    def _flush_rows(self, kind: str) -> None:
        rows = self._rows.pop(kind)
        del self._sizes[kind]
        self._counts[kind] = self._counts.get(kind, 0) + len(rows)
        self._write_frame(Rows(kind, msgspec.Raw(_encode(rows))))

    def _write_frame(self, record: SnapshotRecord) -> None:
        data = _encode(record)
        self._buffer += len(data).to_bytes(_LENGTH_BYTES, "big")
        self._buffer += data


class ChunkReader:
    """Turns chunks into records.  Raises `StorageCorrupt` if they are no snapshot, and `ReleaseTooOld` for a newer format."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        # The offset of the next frame in the buffer.  None until the magic bytes are read.
        self._offset: int | None = None

    @property
    def is_empty(self) -> bool:
        """Whether `next` has consumed all bytes that were fed."""
        return len(self._buffer) == (self._offset or 0)

    def feed(self, chunk: bytes) -> None:
        if self._offset:
            del self._buffer[: self._offset]
            self._offset = 0
        self._buffer += chunk

    def next(self) -> SnapshotRecord | None:
        """Return the next complete record, or None if more chunks are needed."""
        if self._offset is None and not self._read_magic():
            return None
        at = self._offset or 0
        begin = at + _LENGTH_BYTES
        end = begin + int.from_bytes(self._buffer[at:begin], "big")
        if begin > len(self._buffer) or end > len(self._buffer):
            return None
        self._offset = end
        # Copied, because the rows of a record refer to its bytes, and the buffer changes.
        record: SnapshotRecord = decode(_decode, bytes(self._buffer[begin:end]))
        return record

    def _read_magic(self) -> bool:
        size = len(_MAGIC)
        if not _MAGIC.startswith(self._buffer[:size]):
            raise StorageCorrupt("this is no snapshot of a machine: it begins with something else")
        if len(self._buffer) <= size:
            return False
        found = self._buffer[size]
        if found > FORMAT:
            message = f"the machine's snapshot has format {found}, this release reads up to {FORMAT}: start a newer release"
            raise ReleaseTooOld(message, format=found)
        self._offset = size + 1
        return True


def decode[T](decoder: Callable[[bytes | msgspec.Raw], T], data: bytes | msgspec.Raw) -> T:
    """Decode a part of a snapshot.  Raises `StorageCorrupt` if it doesn't match its kind."""
    try:
        return decoder(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise StorageCorrupt(f"a record of the machine's snapshot does not decode: {error}") from error
