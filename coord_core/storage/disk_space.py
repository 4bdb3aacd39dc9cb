"""Free disk space in three levels, so that other code need not compare bytes.

    AMPLE   normal
    LOW     new commands are refused.  Commands that free something, and what the cluster needs to run, are accepted
    FULL    no entry is stored, not even from a leader.  The rest of the space is for votes and terms, a few pages at a time

Well before LOW, the space *runs low*: the node warns, and frees early what it does not need.

The module `reserve` measures the space.
"""

from dataclasses import dataclass, field
from enum import IntEnum

_MIB = 1024 * 1024

#: What an entry takes on the disk besides its content, if it has a row of its own.
ENTRY_ROW_BYTES = 64

#: The space runs low in the last quarter of what a volume has beyond the needed bytes, but only within this distance of them.
WARNING_MARGIN_BYTES_MAX = 4096 * _MIB


class SpaceLevel(IntEnum):
    """Higher is worse.  Nodes send these numbers to each other."""

    AMPLE = 0
    LOW = 1
    FULL = 2


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """The last measurement of free space."""

    level: SpaceLevel
    #: Free bytes of the file system or of the quota, whichever is less, without the reserve.  Includes the free pages of the
    #: database, if they count.  -1: not known.
    free_bytes: int
    #: The free bytes needed to reach `SpaceLevel.AMPLE`; -1: not known.
    needed_bytes: int = field(default=-1, compare=False)
    #: Advice on how to get more space, if deleting data does not give any.
    advice: str = field(default="", compare=False)
    #: A topic of this size accepts no more messages; 0: no limit.
    topic_bytes_max: int = field(default=0, compare=False)
    #: `DiskSpaceLimits.low_bytes`; 0: not known, or not a local disk.
    low_bytes: int = field(default=0, compare=False)
    #: Whether LOW is near.
    warns: bool = field(default=False, compare=False)
    #: The size to which the write-ahead log can grow; -1: not known.
    wal_room_bytes: int = field(default=-1, compare=False)

    @property
    def runs_low(self) -> bool:
        """Whether LOW is near, or reached."""
        return self.warns or self.level is not SpaceLevel.AMPLE


#: The value for a storage that does not measure its free space.
UNMEASURED = DiskSpace(SpaceLevel.AMPLE, -1)


@dataclass(frozen=True, slots=True)
class DiskSpaceLimits:
    """The limits of the levels, and the size of the reserve.

    When a level is reached, a batch of entries that is on its way must still fit: at most a few MiB.
    """

    #: Size of the reserved file, which is deleted when all other space is used.  The write-ahead log preallocates as much.
    reserve_bytes: int = 8 * _MIB
    #: The level is LOW with less free space than this, besides the reserve.
    low_bytes: int = 64 * _MIB
    #: Limit for the whole data directory, including the reserve; 0: no limit.
    quota_bytes: int = 0

    @property
    def give_up_bytes(self) -> int:
        """With less free space than this, the reserve is deleted, because SQLite needs it."""
        return self.reserve_bytes // 4

    @property
    def full_bytes(self) -> int:
        """The level is FULL with less space than this, including the reserve."""
        return self.reserve_bytes // 2

    @property
    def ample_again_bytes(self) -> int:
        """The level changes back to AMPLE with this much space, including the reserve.

        This is more than the limit for LOW.  Otherwise the level could change often, depose leaders and fill logs.
        """
        low_bytes = self.low_bytes + self.reserve_bytes
        return low_bytes + low_bytes // 4

    @property
    def wal_room_bytes_min(self) -> int:
        """Free pages count only while the write-ahead log, which cannot use them, can grow to this size."""
        return 2 * self.reserve_bytes + self.low_bytes // 4

    @property
    def wal_room_warning_bytes(self) -> int:
        """With less room for the write-ahead log, the node warns.  Free pages that do not count need this much to count again."""
        return self.wal_room_bytes_min + self.low_bytes // 8

    def warning_bytes(self, volume_bytes: int) -> int:
        """Return the space, including the reserve, below which a volume of this size runs low."""
        usable_bytes = max(volume_bytes - self.ample_again_bytes, 0)
        return self.ample_again_bytes + min(usable_bytes // 4, WARNING_MARGIN_BYTES_MAX)

    def level(self, left_bytes: int, before: SpaceLevel) -> SpaceLevel:
        """Return the level for `left_bytes`, including the reserve."""
        if left_bytes < (self.full_bytes if before is not SpaceLevel.FULL else self.reserve_bytes):
            return SpaceLevel.FULL
        if left_bytes < (self.low_bytes + self.reserve_bytes if before is SpaceLevel.AMPLE else self.ample_again_bytes):
            return SpaceLevel.LOW
        return SpaceLevel.AMPLE
