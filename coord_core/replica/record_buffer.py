"""Buffers messages of topics between the machine and the disk, and keeps the latest in memory.

Every node keeps the records of the entries that it applies.  They wait here until there are enough for a row or two, or for a short
time, and go into the next write.  If there is none, they get a write of their own.  Meanwhile the log has them.  The latest records
stay longer, so that consumers at the end of a topic can read them without the disk.

Rules:
- `take` returns all records that are applied and not taken yet.  So a write may state up to which entry the records are complete.
  A snapshot is published with such a write.
- Writes become durable in the order in which they were taken.
- Records that are not stored stay here without a limit of their own: they are as limited as the log, from which they come.  Stored
  records are kept up to TAIL_RECORDS_MAX and TAIL_BYTES_MAX, which are checked when a write has become durable.
- Records of deleted topics, and records beyond a topic's retention, are deleted from the disk while no snapshot is being sent.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Literal

from coord_core.machine import Machine
from coord_core.protocol.topics import TopicRecord
from coord_core.storage.records import Stored, StoredRange, Trim, size_of
from coord_core.types import LogIndex, TopicNumber

TAIL_RECORDS_MAX = 8_192
TAIL_BYTES_MAX = 8 * 1024 * 1024

#: Buffered records go into the next disk write once they reach DUE_BYTES, or after DUE_TICKS.  Batching saves processor time: one
#: database row of a hundred records costs a quarter as much as ten rows of ten (ADR 12).
DUE_BYTES = 128 * 1024
DUE_TICKS = 10

#: The two kinds of disk write, of the log and of snapshot data.  One of each may be outstanding at a time.
WriteKind = Literal["persist", "stage"]


@dataclass(frozen=True, slots=True)
class RecordWrite:
    """The records and deletions for one write."""

    records: Sequence[Stored]
    index: LogIndex
    trims: Sequence[Trim]


class RecordBuffer:
    """The buffer of one replica."""

    def __init__(self, held: Mapping[TopicNumber, StoredRange]) -> None:
        #: The end offset of every topic that has stored or buffered records.
        self.ends: dict[TopicNumber, int] = {topic: each.end for topic, each in held.items()}
        # The topics that had records on the disk at the start.  None once `compare` has checked which of these topics the state
        # machine still has.
        self._unseen: dict[TopicNumber, StoredRange] | None = dict(held)
        self._waiting: list[Stored] = []
        self._waiting_bytes = 0
        self._waited_ticks = 0
        self._trims: dict[TopicNumber, int | None] = {}
        # All records in order of arrival, with their sizes; and the records of each topic, without gaps.
        self._order: deque[tuple[TopicNumber, int]] = deque()
        self._recent: dict[TopicNumber, deque[TopicRecord]] = {}
        self._bytes = 0
        # Records are numbered in order of arrival.  These are the numbers of the first buffered record, and of the first record
        # that has not been passed to a write yet.
        self._first = 0
        self._taken = 0
        # The number of the first record of each outstanding write.
        self._under_way: dict[WriteKind, int] = {}

    # --- from the machine --------------------------------------------------------------------------------------------------------

    def published(self, records: Sequence[Stored]) -> None:
        """An entry has published these records."""
        for topic, record in records:
            size = size_of(record)
            recent = self._recent.get(topic)
            if recent is None:
                recent = self._recent[topic] = deque()
            recent.append(record)
            self._order.append((topic, size))
            self._bytes += size
            self._waiting_bytes += size
            if record.offset >= self.ends.get(topic, 0):
                self.ends[topic] = record.offset + 1
        self._waiting += records

    def trimmed(self, trims: Iterable[Trim]) -> None:
        """An entry has deleted these records."""
        for topic, below in trims:
            self._trims[topic] = below
            if below is None:
                self.ends.pop(topic, None)

    def compare(self, machine: Machine) -> None:
        """The machine is loaded: find the stored records that are not needed any more.

        A topic with a number above the machine's last entry still exists: the entry that creates it is not applied yet.
        """
        unseen, self._unseen = self._unseen, None
        for topic, held in (unseen or {}).items():
            known = machine.logs.get(topic)
            if known is None and topic <= machine.index:
                self.trimmed([(topic, None)])
            elif known is not None and known.earliest > held.first:
                self.trimmed([(topic, known.earliest)])

    @property
    def must_compare(self) -> bool:
        return self._unseen is not None

    def reset(self, machine: Machine) -> None:
        """A leader's snapshot has replaced the machine.  All its records are stored."""
        # Drop all buffered records: outstanding writes complete anyway, and nobody reads their records from this buffer.
        self._first = self._taken = self._taken + len(self._waiting)
        self._waiting, self._waiting_bytes = [], 0
        self._order.clear()
        self._recent.clear()
        self._bytes = 0
        self._under_way.clear()
        self._unseen = {topic: StoredRange(0, end) for topic, end in self.ends.items()}
        self.compare(machine)

    # --- to the disk -------------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        if self._waiting or self._trims:
            self._waited_ticks += 1

    @property
    def is_due(self) -> bool:
        """Whether the waiting records should go into the next write."""
        return self._waiting_bytes >= DUE_BYTES or self._waited_ticks >= DUE_TICKS

    @property
    def wants_write(self) -> bool:
        """Whether the records need a write of their own.  Deletions can wait for another write."""
        return bool(self._waiting) and self.is_due

    @property
    def has_trims(self) -> bool:
        return bool(self._trims)

    def take(self, write_kind: WriteKind, index: LogIndex, *, trim: bool) -> RecordWrite:
        """Return the records for the next write.  `index`: the last applied entry.  `trim`: add the deletions."""
        records, self._waiting = self._waiting, []
        self._waiting_bytes = self._waited_ticks = 0
        if records:
            self._under_way[write_kind] = self._taken
            self._taken += len(records)
        trims: Sequence[Trim] = ()
        if trim and self._trims:
            trims, self._trims = list(self._trims.items()), {}
        return RecordWrite(records, index, trims)

    def stored(self, write_kind: WriteKind) -> None:
        """The write is durable."""
        if self._under_way.pop(write_kind, None) is not None:
            self._evict_stored_records()

    # --- reads --------------------------------------------------------------------------------------------------------------------

    def read(self, topic: TopicNumber, offset: int, records_max: int, bytes_max: int) -> list[TopicRecord] | None:
        """Return records from `offset` on, at least one; None if they must be read from the disk."""
        recent = self._recent.get(topic)
        if not recent or not recent[0].offset <= offset <= recent[-1].offset:
            return None
        found: list[TopicRecord] = []
        size = 0
        begin = offset - recent[0].offset
        for record in islice(recent, begin, begin + records_max):
            size += size_of(record)
            if found and size > bytes_max:
                break
            found.append(record)
        return found

    def recent(self, topic: TopicNumber) -> list[TopicRecord]:
        """Return all buffered records of a topic."""
        return list(self._recent.get(topic, ()))

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _evict_stored_records(self) -> None:
        """Remove the oldest stored records, down to the limits."""
        durable = min([self._taken, *self._under_way.values()])
        order = self._order
        while self._first < durable and (len(order) > TAIL_RECORDS_MAX or self._bytes > TAIL_BYTES_MAX):
            topic, size = order.popleft()
            self._first += 1
            self._bytes -= size
            recent = self._recent[topic]
            recent.popleft()
            if not recent:
                del self._recent[topic]
