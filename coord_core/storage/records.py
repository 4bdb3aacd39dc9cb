"""Records of topics, as storages write and return them.

A record never changes: the record at (topic, offset) is the same on every node.  So it is written once, either when the entry is
applied or when it arrives with a snapshot.  A record that arrives again is ignored (ADR 12).
"""

from collections.abc import Sequence
from typing import NamedTuple

from coord_core.protocol.topics import TopicRecord
from coord_core.types import TopicNumber

#: A topic's number and one record of that topic.
Stored = tuple[TopicNumber, TopicRecord]
#: Deletes the records of a topic below an offset; None: all.
Trim = tuple[TopicNumber, int | None]

#: The approximate msgpack overhead of a record.
_OVERHEAD_BYTES = 32


class StoredRange(NamedTuple):
    """The stored records of a topic: all from `first` up to `end` (exclusive), except for deleted ones."""

    first: int
    end: int


def size_of(record: TopicRecord) -> int:
    """Return about how many bytes a record takes."""
    size = _OVERHEAD_BYTES + len(record.payload) + len(record.key or b"")
    return size + sum(len(name) + len(value) for name, value in record.headers) if record.headers else size


def take(records: Sequence[TopicRecord], records_max: int, bytes_max: int) -> list[TopicRecord]:
    """Return the first records within the limits, at least one if there is any."""
    taken: list[TopicRecord] = []
    size = 0
    for record in records[:records_max]:
        size += size_of(record)
        if taken and size > bytes_max:
            break
        taken.append(record)
    return taken
