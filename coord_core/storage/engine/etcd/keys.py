"""The keys of a cluster in an etcd, and how their values are encoded.

    /coord/state/owner                    who owns the storage (JSON).  The revision of its last change is the epoch
    /coord/state/beat                     rises every second while the owner works
    /coord/state/history                  a moment in the history of the etcd (`health`)
    /coord/state/founding                 the bootstrap configuration
    /coord/log/SEQ-INDEX                  a row of the log: its number and first entry
    /coord/part/SEQ/NUMBER                a part of the entries of a very large row
    /coord/snapshot                       the last snapshot, without its data
    /coord/chunk/STAGING/NUMBER           a part of the data of a snapshot
    /coord/record/TOPIC/LAST-FIRST        messages of a topic: their last and first offset

Numbers have 16 hexadecimal digits, so keys are in the order of their numbers.
"""

import msgspec

from coord_core.storage.api import Bootstrap
from coord_core.storage.engine.etcd.client import KeyValue
from coord_core.storage.engine.rows import FORMAT, EngineLogRow
from coord_core.storage.integrity import founding_crc
from coord_core.storage.record_rows import RecordRow
from coord_core.storage.snapshot_row import SnapshotRow
from coord_core.types import TopicNumber

encode = msgspec.msgpack.Encoder().encode
_decode_log = msgspec.msgpack.Decoder(tuple[int, EngineLogRow]).decode
_decode_snapshot = msgspec.msgpack.Decoder(SnapshotRow).decode
#: Decodes a value that consists of a checksum and data.
_decode_data = msgspec.msgpack.Decoder(tuple[int, bytes]).decode


class OwnerKey(msgspec.Struct, frozen=True):
    """The value of `owner`."""

    name: str
    address: str
    #: A random id of each takeover attempt.  If the response is lost, it shows whether that attempt succeeded.
    attempt: str


class Founding(msgspec.Struct, frozen=True, array_like=True):
    """The value of `founding`."""

    format: int
    cluster_id: str
    #: A `Bootstrap`, encoded as msgpack.
    data: bytes
    crc: int

    @classmethod
    def of(cls, bootstrap: Bootstrap) -> Founding:
        data = encode(bootstrap)
        return cls(FORMAT, bootstrap.identity.cluster_id, data, founding_crc(data))


class Keys:
    """The keys below one prefix."""

    def __init__(self, prefix: str) -> None:
        """`prefix`: such as `/coord/`."""
        self.prefix = prefix
        self.owner, self.beat, self.history, self.founding = (
            f"{prefix}state/{name}".encode() for name in ("owner", "beat", "history", "founding")
        )
        #: The key range that contains all `state/` keys.
        self.state = f"{prefix}state/".encode(), f"{prefix}state0".encode()
        self.snapshot = f"{prefix}snapshot".encode()
        #: A key that sorts after all rows of the log.
        self.log_end = f"{prefix}log0".encode()

    def row(self, row: EngineLogRow) -> bytes:
        return f"{self.prefix}log/{row.seq:016x}-{row.first_index:016x}".encode()

    def rows_from(self, seq: int) -> bytes:
        """Return the start of the keys of this row and all later ones."""
        return f"{self.prefix}log/{seq:016x}".encode()

    def part(self, seq: int, number: int = 0) -> bytes:
        return f"{self.prefix}part/{seq:016x}/{number:016x}".encode()

    def chunk(self, staging: int, seq: int = 0) -> bytes:
        return f"{self.prefix}chunk/{staging:016x}/{seq:016x}".encode()

    def record(self, row: RecordRow) -> bytes:
        return f"{self.prefix}record/{row.topic:016x}/{row.last_offset:016x}-{row.first_offset:016x}".encode()

    def records_from(self, topic: int, offset: int = 0) -> bytes:
        """Return the start of the keys of the row with this offset and all later ones."""
        return f"{self.prefix}record/{topic:016x}/{offset:016x}".encode()


def numbers(key: bytes) -> tuple[int, int]:
    """Return the two numbers at the end of a key."""
    first, last = key.replace(b"/", b"-").split(b"-")[-2:]
    return int(first, 16), int(last, 16)


def log_value(row: EngineLogRow, parts: int) -> bytes:
    """Encode a row.  `parts`: the number of separate keys that hold its data; 0: the data is in the row."""
    return encode((parts, row._replace(data=b"") if parts else row))


def read_log_value(value: bytes) -> tuple[int, EngineLogRow]:
    return _decode_log(value)


def snapshot_value(row: SnapshotRow) -> bytes:
    return encode(row)


def read_snapshot_value(value: bytes) -> SnapshotRow:
    return _decode_snapshot(value)


def data_value(crc: int, data: bytes) -> bytes:
    """Encode a chunk or a row of records."""
    return encode((crc, data))


def read_data_value(value: bytes) -> tuple[int, bytes]:
    return _decode_data(value)


def read_record(found: KeyValue) -> RecordRow:
    last, first = numbers(found.key)
    topic = TopicNumber(int(found.key.split(b"/")[-2], 16))
    return RecordRow(topic, first, last, *_decode_data(found.value))
