"""Tracks the records that a topic keeps, without the records: their range, their size, and when to delete them.

Records are grouped into *segments*.  Each holds about 1/64 of what the topic may keep.  The topic deletes whole segments from the
old end.  So it takes only a few kilobytes here, whatever its length, and keeps what its retention says to within 1/64.

Rules:
- Offsets start at 0, rise by one, and are never used twice.
- If a topic has too many bytes, it deletes a segment at once, but never the newest record.  If it has too many records, it
  deletes a segment as soon as enough records are left without it.  By age, it deletes a segment when its last record is too old.
- The caller can keep unread records from deletion by age.  Then only a limited number of segments end by age.  Otherwise
  they would be merged, and the size limit would delete most of the topic at once.
- A lower retention can leave one segment that is far too large.  `cut` shortens it.
- There are at most SEGMENTS_MAX.  Above, the two oldest are merged.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any

from coord_core.machine.base.bounds import SEGMENTS_MAX
from coord_core.protocol.topics import Retention

#: A segment is full when it reaches 1/_SEGMENTS_PER_LIMIT of any retention limit.
_SEGMENTS_PER_LIMIT = 64

#: If unread records are kept, a segment ends by age only if there are fewer.  The size limit makes up to 128 more.
_UNREAD_SEGMENTS_MAX = 96

#: A smaller segment is not cut: that would free little, and make its size inexact.
_CUT_BYTES_MIN = 1024 * 1024

#: A segment in a snapshot: first offset, records, bytes, cluster time of its first and of its last record.
SegmentRow = tuple[int, int, int, int, int]


class Segment:
    __slots__ = ("bytes", "count", "first", "first_ms", "last_ms")

    def __init__(self, first: int, count: int, size: int, first_ms: int, last_ms: int) -> None:
        self.first = first
        self.count = count
        self.bytes = size
        #: The cluster time of the segment's first and last record.  `restart_age` raises the latter.
        self.first_ms = first_ms
        self.last_ms = last_ms

    def row(self) -> SegmentRow:
        return self.first, self.count, self.bytes, self.first_ms, self.last_ms


class Segments:
    __slots__ = ("_age_max", "_bytes_max", "_count_max", "_segments", "bytes", "end", "retention")

    def __init__(self, retention: Retention, end: int = 0, rows: Iterable[SegmentRow] = ()) -> None:
        self._segments: deque[Segment] = deque(Segment(*row) for row in rows)
        #: The offset of the next record.
        self.end = end
        #: The total size of all records, in bytes.
        self.bytes = sum(segment.bytes for segment in self._segments)
        self.configure(retention)

    @property
    def earliest(self) -> int:
        """The offset of the oldest record, or `end` if there is none."""
        return self._segments[0].first if self._segments else self.end

    def __len__(self) -> int:
        """The number of segments."""
        return len(self._segments)

    def configure(self, retention: Retention) -> None:
        """Set the retention.  `trim` applies it."""
        self.retention = retention
        no_limit = 1 << 62
        self._bytes_max = max(1, retention.bytes // _SEGMENTS_PER_LIMIT)
        self._count_max = no_limit if retention.records is None else max(1, retention.records // _SEGMENTS_PER_LIMIT)
        self._age_max = no_limit if retention.age_ms is None else max(1, retention.age_ms // _SEGMENTS_PER_LIMIT)

    def append(self, size: int, time_ms: int, *, is_ageing: bool = True) -> int:
        """Add a record of `size` bytes; return its offset.  `is_ageing`: False if unread records can outlast the age."""
        offset = self.end
        self.end = offset + 1
        self.bytes += size
        segment = self._segments[-1] if self._segments else None
        if segment is None or self._is_full(segment, size, time_ms, is_ageing):
            self._segments.append(Segment(offset, 1, size, time_ms, time_ms))
            if len(self._segments) > SEGMENTS_MAX:
                self._merge_oldest()
            return offset
        segment.count += 1
        segment.bytes += size
        segment.last_ms = time_ms
        return offset

    def restart_age(self, start: int, end: int, time_ms: int) -> None:
        """Let the age of the records from `start` up to `end` count from `time_ms`."""
        for segment in reversed(self._segments):
            if segment.first + segment.count <= start:
                break
            if max(segment.first, start) < end:
                segment.last_ms = time_ms

    def trim(self, time_ms: int, unread: int | None = None) -> bool:
        """Delete the segments that the retention excludes; return whether there were any.

        The age limit spares the records from the offset `unread` on.
        """
        segments, retention = self._segments, self.retention
        before = len(segments)
        while segments and self._exceeds_retention(segments[0], retention, time_ms, unread):
            self.bytes -= segments.popleft().bytes
        return len(segments) != before

    def may_trim_by_age(self, time_ms: int) -> bool:
        """Return False if `trim` reaches no segment that is too old.  After `restart_age`, one can follow a younger segment."""
        age_ms = self.retention.age_ms
        if age_ms is None or not self._segments:
            return False
        if not self._exceeds_retention(self._segments[0], self.retention, time_ms, None):
            return False
        return any(segment.last_ms + age_ms <= time_ms for segment in self._segments)

    def cut(self) -> bool:
        """After `trim`: delete the oldest records of a large segment that exceeds the retention.  Return whether there were any.

        The sizes of single records are not known, so each counts with the segment's average.
        """
        if not self._segments or self._segments[0].bytes < _CUT_BYTES_MIN:
            return False
        oldest = self._segments[0]
        kept = max(1, oldest.count * self.retention.bytes // oldest.bytes)
        if self.retention.records is not None:
            later_records = self.end - oldest.first - oldest.count
            kept = min(kept, self.retention.records - later_records)
        if kept >= oldest.count:
            return False
        kept_bytes = oldest.bytes * kept // oldest.count
        self.bytes -= oldest.bytes - kept_bytes
        oldest.first += oldest.count - kept
        oldest.count, oldest.bytes = kept, kept_bytes
        return True

    def expires_at_ms(self) -> int | None:
        """Return the cluster time at which the oldest segment will be too old.  None: never."""
        age_ms = self.retention.age_ms
        return None if age_ms is None or not self._segments else self._segments[0].last_ms + age_ms

    def at(self, time_ms: int) -> int:
        """Return the offset of the segment with the first record from `time_ms` on, or `end` if there is none."""
        return next((segment.first for segment in self._segments if segment.last_ms >= time_ms), self.end)

    def rows(self) -> list[SegmentRow]:
        return [segment.row() for segment in self._segments]

    def state(self) -> Any:
        return self.end, self.bytes, self.rows()

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _is_full(self, segment: Segment, size: int, time_ms: int, is_ageing: bool) -> bool:
        if segment.bytes + size > self._bytes_max or segment.count >= self._count_max:
            return True
        if time_ms - segment.first_ms < self._age_max:
            return False
        return is_ageing or len(self._segments) < _UNREAD_SEGMENTS_MAX

    def _exceeds_retention(self, oldest: Segment, retention: Retention, time_ms: int, unread: int | None) -> bool:
        is_too_old = retention.age_ms is not None and oldest.last_ms + retention.age_ms <= time_ms
        if is_too_old and (unread is None or oldest.first + oldest.count <= unread):
            return True
        if len(self._segments) == 1:
            return False
        if self.bytes > retention.bytes:
            return True
        return retention.records is not None and self.end - oldest.first - oldest.count >= retention.records

    def _merge_oldest(self) -> None:
        oldest, second = self._segments.popleft(), self._segments[0]
        second.first, second.first_ms = oldest.first, oldest.first_ms
        second.count += oldest.count
        second.bytes += oldest.bytes
