"""Checks the etcd itself for the owner: whether it was restored from a backup, and how much space it has.

**History.**  An etcd that was restored from a backup (`etcdctl snapshot restore`) has lost the last writes, and perhaps even a
takeover.  Nothing in its keys shows that, and a restored cluster may have the same id.  But its Raft log starts again.  So the
index of that log, which otherwise only rises, is lower than before.  The owner records it every second.  A process of etcd keeps
its history as long as it runs, so it is enough to check with each new connection.

Some releases, such as 3.5.28 to 3.5.31, show the index only to users with the role `root`.  There, coord notices a restored backup
only if a node was running meanwhile.  Otherwise, make a new cluster with `coord recover`.

**Space.**  An etcd has a quota, 2 GiB by default.  If its file gets larger, it raises the alarm NOSPACE, and refuses all writes of
all its users until an operator acts.  Old values count until a compaction removes them, which concerns all users of the etcd.  So
coord never compacts, but warns if nobody does, and accepts no new commands when the quota is nearly used up.  And a topic accepts
no more messages when it has 1/32 of the quota, which is 64 MiB by default: messages stay for a week, and would leave no space for
locks.
"""

import re
import time
from collections.abc import Iterator

import msgspec

from coord_core.errors import LostTail
from coord_core.protocol.messages import DatabaseProblem
from coord_core.storage.disk_space import UNMEASURED, DiskSpace, DiskSpaceLimits
from coord_core.storage.engine.etcd.client import OUT_OF_RANGE, EtcdHeader, EtcdLink, FoundKeys, Refusal, StatusResponse
from coord_core.storage.engine.etcd.keys import Keys

ADVICE = (
    "Compact the etcd (--auto-compaction-retention does it regularly), run `etcdctl defrag` for each member and then "
    "`etcdctl alarm disarm`, or raise --quota-backend-bytes"
)
#: A topic may use at most the quota divided by this.
TOPIC_SHARE = 32
_VERSION = re.compile(r"(\d+)\.(\d+)\.(\d+)")
_DATA_LOSS_VERSIONS = ((3, 5, 0), (3, 5, 1), (3, 5, 2))
_QUOTA_METRIC = re.compile(r"^etcd_server_quota_backend_bytes (\S+)$", re.MULTILINE)
#: etcd's default quota, used if its metrics report none.
_DEFAULT_QUOTA_BYTES = 2 << 30
#: Safety margin below the quota: several requests of the largest size.
_MARGIN_BYTES = 6 << 20
#: An etcd with this many changes that were never compacted probably does not compact by itself.
_UNCOMPACTED_REVISIONS_MAX = 20_000
#: Interval between checks of the quota.
_POLL_INTERVAL_S = 3600.0


class EtcdHistory(msgspec.Struct, frozen=True, array_like=True):
    """A moment in the history of an etcd.  The numbers only rise."""

    cluster_id: int = 0
    #: The revision of the last change of any key.
    revision: int = 0
    #: The index of etcd's own Raft log.  0: not known.
    raft_index: int = 0

    def follows(self, earlier: EtcdHistory) -> bool:
        """Whether this is a later moment, or the same, of the same history."""
        if self.cluster_id != earlier.cluster_id or self.revision < earlier.revision:
            return False
        return not self.raft_index or self.raft_index >= earlier.raft_index


LOST = EtcdHistory()
"""Stored instead of a history: the owner has found that acknowledged writes are missing."""


class Health:
    """Monitors the history and the free space of one etcd."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        #: The latest etcd revision and Raft index seen while this node is the active one.  None: it is not the active node.
        self.known: EtcdHistory | None = None
        self.space = UNMEASURED
        self._limits = DiskSpaceLimits()
        self._quota_bytes = 0
        self._polled_at = -_POLL_INTERVAL_S

    def check(self, link: EtcdLink) -> None:
        """Raise `LostTail` if the etcd's current history does not continue the one that this node knows."""
        known = self.known  # read before the request, because another thread may advance it meanwhile
        now = self.poll(link)
        if known is not None:
            if not now.follows(known):
                raise LostTail("the etcd was restored from a backup, and lacks acknowledged writes")
            self.known = now

    def poll(self, link: EtcdLink) -> EtcdHistory:
        """Return the current point of the etcd's history, and measure the free space.

        The read comes first.  After it, the member has everything that was committed before, and so has its status.
        """
        found = link.exchange("kv/range", {"key": self._keys.owner, "keys_only": True}, FoundKeys)
        status = _fetch_status(link)
        self._measure_space(link, status)
        return EtcdHistory(found.header.cluster_id, found.header.revision, status.raft_index)

    def find_problems(self, link: EtcdLink) -> list[DatabaseProblem]:
        """Return what is wrong with the etcd, as far as the member at the other end shows it."""
        return [*_release_problems(link), *self._compaction_problems(link)]

    def _measure_space(self, link: EtcdLink, status: StatusResponse) -> None:
        now = time.monotonic()
        if now - self._polled_at >= _POLL_INTERVAL_S:
            self._polled_at = now
            self._find_quota(link.metrics())
        if any("NOSPACE" in error for error in status.errors):
            self.mark_full()
        elif self._quota_bytes > 0 and status.db_size:
            self._set_space(self._free_bytes(status))
        else:
            self.space = UNMEASURED  # this also resets a NOSPACE state: the next write shows whether etcd's alarm is cleared

    def mark_full(self) -> None:
        """Record that the etcd refuses writes because it is full."""
        self._set_space(0)

    def wrote(self, size: int) -> None:
        """Subtract written bytes from the free space until the next measurement, which may be a second away."""
        if self.space.free_bytes > 0:
            self._set_space(self.space.free_bytes - size)

    def _free_bytes(self, status: StatusResponse) -> int:
        """Return how many bytes may be written before the alarm.

        The alarm depends on the size of the file, which never falls without a defragmentation.  But the file does not grow while it
        has free pages.  So those count, too, until the file is so large that a few requests could raise the alarm.
        """
        left = self._quota_bytes - status.db_size
        return left if left < max(2 * self._limits.reserve_bytes, _MARGIN_BYTES) else self._quota_bytes - status.db_size_in_use

    def _set_space(self, free: int) -> None:
        level, needed = self._limits.level(free, self.space.level), self._limits.ample_again_bytes
        warns = free < self._limits.warning_bytes(self._quota_bytes)
        self.space = DiskSpace(level, max(free, 0), needed, ADVICE, self._quota_bytes // TOPIC_SHARE, warns=warns)

    def _find_quota(self, metrics: str) -> None:
        found = _QUOTA_METRIC.search(metrics)
        self._quota_bytes = int(float(found[1])) if found else _DEFAULT_QUOTA_BYTES
        # With the default quota, these limits equal those for a local disk.
        self._limits = DiskSpaceLimits(reserve_bytes=self._quota_bytes // 256, low_bytes=self._quota_bytes // 32)

    def _compaction_problems(self, link: EtcdLink) -> Iterator[DatabaseProblem]:
        """Yield a problem if the first revision is still not compacted after very many changes."""
        request = {"key": self._keys.owner, "keys_only": True, "revision": 1}
        try:
            revision = link.exchange("kv/range", request, FoundKeys).header.revision
        except Refusal as refusal:
            if refusal.code == OUT_OF_RANGE:
                return
            raise
        if revision > _UNCOMPACTED_REVISIONS_MAX:
            yield DatabaseProblem(
                "compaction",
                f"nobody has ever compacted the etcd, and it has had over {_UNCOMPACTED_REVISIONS_MAX} changes: its quota will be "
                "used up, and it will refuse all writes. Start its members with --auto-compaction-retention=10m, for example",
                "notice",
            )


def _fetch_status(link: EtcdLink) -> StatusResponse:
    """Return the member's status, which is empty if this user may not see it."""
    try:
        return link.exchange("maintenance/status", {}, StatusResponse)
    except Refusal:
        return StatusResponse(EtcdHeader())


def _release_problems(link: EtcdLink) -> Iterator[DatabaseProblem]:
    try:
        version = link.exchange("maintenance/status", {}, StatusResponse).version
    except Refusal as refusal:
        yield DatabaseProblem(
            "etcd_status",
            f"the etcd does not show its status to this user ({refusal.message}). So coord does not know how much of its quota is "
            "left, and may not notice if it is restored from a backup. Use a newer release of etcd, such as 3.5.32",
        )
        return
    found = _VERSION.match(version)
    if found and tuple(map(int, found.groups())) in _DATA_LOSS_VERSIONS:
        yield DatabaseProblem(
            "etcd_release",
            f"etcd {version} may lose acknowledged writes if it is killed (github.com/etcd-io/etcd/issues/13766). Use another "
            "release, such as 3.5.6 or 3.4.22",
            "no new cluster",
        )
