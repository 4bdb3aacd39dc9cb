"""The state that a worker's main process, its pool children and its watchdog share, in a small memory-mapped file.

The main process writes its session and the end of the lease.  Each child has a slot, which tells the others what the child may hold
if it dies.

Rules
-----
- Every field is an aligned 64-bit integer, read and written in one piece.
- A field has one writer at a time.  The main process writes the header and frees slots; a child writes the slot that it has
  claimed.  The exception is `KILL_CAUSE`: any process that kills the child may write it, and each of their causes is true.
- A child writes to its slot *before* it acts: its attachment before its first acquire, its loss policy before each acquire.  So if
  the
  child dies, the main process knows what may have been granted to it.
- Fields that belong together are read again until two readings agree.

Deadlines are nanoseconds of `coord_core.client.clock`, which also counts while the machine sleeps and is the same in all processes.
The end of the lease is stored for the wall clock too, because in some virtual machines only the wall clock shows that the host has
paused them.  Readers of the lease get the earlier of the two ends.

`watchdog.py` enforces the deadlines.

The file is in /tmp or in TMPDIR, and may be deleted while the worker runs.  So each process opens it once, or inherits it.
"""

import fcntl
import mmap
import os
import sys
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from coord_celery.pool.contact import Contact
from coord_core.system.clocks import clock_ns, moved_forward_ns, on_wall_clock_ns, read_together

#: Environment variable with the file's path, for spawned children.
STATE_VARIABLE = "COORD_CELERY_STATE"

SLOTS_MAX = 1024
_MAGIC = 0x636F6F72645F3033  # "coord_03"
_FILE_NAME = "state"


class _Header(IntEnum):
    MAGIC = 0
    #: 1 if the main process cannot see the pool processes in /proc.
    IS_POOL_HIDDEN = 1
    SESSION = 2
    LEASE_END_NS = 3
    MARGIN_NS = 4
    #: Slots from this number on have never been claimed.
    SLOTS_USED = 5
    #: The end of the lease on the wall clock.
    LEASE_END_ON_WALL_NS = 6
    #: A checksum of the id of the session's cluster.  0: unknown.
    CLUSTER = 7
    #: The first of the words of `Renewals`.
    RENEWALS = 8
    #: The word of `Contact`.
    CONTACT = 10
    #: The word of `worker/old_workers.py`.
    OLD_WORKERS = 11
    LENGTH = 12


class _Renewal(IntEnum):
    #: When the next renewal counts as late.  0: the worker has no lease in Redis.
    LATE_AT_MS = 0
    #: The last time at which a renewal was late, the connection was lost, or a shutdown began.
    LAPSED_AT_MS = 1
    LENGTH = 2


class _Slot(IntEnum):
    #: The child's pid; 0 if the slot is free.  Written last when a child claims the slot.
    PID = 0
    #: Start time of the process, because a later process may get the same pid.
    STARTED = 1
    SESSION = 2
    #: The id of the child's attachment (its own connection to the worker's session); 0 if the child has never acquired a lock.
    ATTACHMENT = 3
    LOSS_POLICY = 4
    #: When to stop the child even if the lease is valid, because it also relies on a workflow's session (`workflows/holding.py`).
    #: 0: never.
    DEADLINE_NS = 5
    #: The number of the run whose programs are killed if the child dies (`programs.py`).  0: none.
    RUN_NUMBER = 6
    #: The `StopCause` for which coord has killed the child.
    KILL_CAUSE = 7
    #: The oldest session that has permits of a run with the loss policy `RETAKE` (`worker/lost_sessions.py`).  0: none.
    PERMITS_SESSION = 8
    #: The `Progress` of the child's message.
    PROGRESS = 9
    LENGTH = 10


class LossPolicy(IntEnum):
    """What to do with a child that still holds a lock when the lease is about to end.  Stronger actions have greater values."""

    NONE = 0
    #: Let the task go on, and take its permits again (`running/retaking.py`).  If they are taken away, stop it as with ABORT.
    RETAKE = 1
    #: Send a signal whose handler raises LockLost in the task.
    RAISE = 2
    #: Kill the child with SIGKILL.
    ABORT = 3

    @property
    def stops_at_lease_end(self) -> bool:
        return self >= LossPolicy.RAISE


class StopCause(IntEnum):
    """Why coord stops a child."""

    NONE = 0
    #: The lease of the worker's session is about to end.
    SESSION_NOT_RENEWED = 1
    #: The worker's session has ended before its lease.
    SESSION_ENDED = 2
    #: The lease of a workflow's step is about to end.
    WORKFLOW_NOT_RENEWED = 3
    #: The child has learned that its lock is broken, or that its workflow has lost its lock.  It stops itself.
    LOCK_TAKEN = 4
    #: The child has gone on without a session, and has learned that a copy of its message runs.  It stops itself.
    COPY_RUNS = 5


class Progress(IntEnum):
    """What the run in a child has done that must not happen twice."""

    NONE = 0
    #: It has published its retry or its replacement.
    HAS_SUCCESSOR = 1
    #: It has stored its result, and published the tasks that follow it.
    HAS_RESULT = 2


@dataclass(frozen=True, slots=True)
class WorkerLease:
    """The session of the main process, as read from the shared state."""

    #: The session id; 0 if there is no session.
    session: int
    #: When the cluster may give this session's locks to others.  This time accounts for pauses of the machine that only the wall
    #: clock shows.
    end_ns: int
    #: Pool processes that hold a lock are stopped this long before the lease ends.
    margin_ns: int

    @property
    def stop_at_ns(self) -> int:
        return self.end_ns - self.margin_ns


def boottime_ns() -> int:
    """Return the time on the clock that all deadlines use."""
    return clock_ns()


def process_started(pid: int) -> int:
    """Return the start time of the process in clock ticks since boot; 0 if there is no such process.

    Elsewhere than on Linux, return 1 if there is one.
    """
    try:
        if sys.platform == "linux":
            return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
        else:
            os.kill(pid, 0)
            return 1
    except OSError:
        return 0


class Renewals:
    """Whether the worker has kept its connection to the broker, and has renewed the lease on its messages in time.

    Times are those of `time.time`, like a message's time of receipt.
    """

    def __init__(self, words: memoryview[int] | None = None) -> None:
        """`words`: their part of the shared state; None in a worker without pool processes."""
        self._words = memoryview(bytearray(8 * _Renewal.LENGTH)).cast("q") if words is None else words

    def record(self, *, late_at: float) -> None:
        """Main process: Redis has confirmed a renewal.  The next one counts as late from this time on; 0 if none follows."""
        if self._is_late():
            self.record_lapse()  # first, so that a reader sees the lapse in at least one of the two fields
        self._words[_Renewal.LATE_AT_MS] = int(1000 * late_at)

    def record_lapse(self) -> None:
        """Main process: other workers may get copies of all messages that have arrived until now."""
        self._words[_Renewal.LAPSED_AT_MS] = int(1000 * time.time())

    def has_lapsed_since(self, received_at: float) -> bool:
        return self._is_late() or int(1000 * received_at) <= self._words[_Renewal.LAPSED_AT_MS]

    def _is_late(self) -> bool:
        return 0 < self._words[_Renewal.LATE_AT_MS] <= 1000 * time.time()


class SharedState:
    """The mapped file.  The main process creates it; forked children and the watchdog inherit it, and spawned children open it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd = os.open(path, os.O_RDWR)
        self._map = mmap.mmap(self._fd, 0)
        self._words = memoryview(self._map).cast("q")
        if self._words[_Header.MAGIC] != _MAGIC:
            raise ValueError(f"{path} is not a shared state file of this version")

    @classmethod
    def create(cls, directory: Path, *, margin_ns: int) -> SharedState:
        """Create the shared state of the calling process."""
        path = directory / _FILE_NAME
        path.write_bytes(_MAGIC.to_bytes(8, "little") + bytes(8 * (_Header.LENGTH - 1 + SLOTS_MAX * _Slot.LENGTH)))
        shared_state = cls(path)
        shared_state._words[_Header.MARGIN_NS] = margin_ns
        # systemd deletes old files in /tmp, but not in a locked directory.  Spawned children still have to open them.
        fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_SH)
        return shared_state

    def lease(self) -> WorkerLease:
        words = self._words
        session, end_ns, on_wall_ns = read_together(
            lambda: (words[_Header.SESSION], words[_Header.LEASE_END_NS], words[_Header.LEASE_END_ON_WALL_NS])
        )
        return WorkerLease(session, moved_forward_ns(end_ns, on_wall_ns) if end_ns else 0, words[_Header.MARGIN_NS])

    def has_lost_lease(self) -> bool:
        """Whether children that hold or request locks are stopped at the moment."""
        return self.lease().stop_at_ns <= boottime_ns()

    def publish_lease(self, session: int, end_ns: int) -> None:
        """Main process: write that the lease of `session` ends at `end_ns`."""
        words = self._words
        if words[_Header.SESSION] != session:
            words[_Header.LEASE_END_NS] = 0  # clear the lease end first, so that no reader sees the old session with the new end
            words[_Header.SESSION] = session
        words[_Header.LEASE_END_ON_WALL_NS] = on_wall_clock_ns(end_ns)  # write it before the end, because readers use both
        words[_Header.LEASE_END_NS] = end_ns

    def publish_cluster(self, cluster_id: str) -> None:
        """Main process: write the cluster of a new session, before its first lease."""
        self._words[_Header.CLUSTER] = zlib.crc32(cluster_id.encode())

    def is_of_cluster(self, cluster_id: str) -> bool:
        """Return whether the session may be one of this cluster.  Other clusters have sessions with the same number."""
        return self._words[_Header.CLUSTER] in (0, zlib.crc32(cluster_id.encode()))

    def mark_pool_hidden(self) -> None:
        """Main process: write that it cannot see the pool processes, before it starts them."""
        self._words[_Header.IS_POOL_HIDDEN] = 1

    def is_pool_hidden(self) -> bool:
        return bool(self._words[_Header.IS_POOL_HIDDEN])

    def renewals(self) -> Renewals:
        return Renewals(self._words[_Header.RENEWALS : _Header.RENEWALS + _Renewal.LENGTH])

    def contact(self) -> Contact:
        return Contact(self._words[_Header.CONTACT : _Header.CONTACT + 1])

    def old_workers(self) -> memoryview[int]:
        return self._words[_Header.OLD_WORKERS : _Header.OLD_WORKERS + 1]

    def claim(self) -> Slot:
        """Child: claim a free slot for the calling process."""
        # This lock excludes the other pool processes.  The kernel releases it if this process dies.
        fcntl.lockf(self._fd, fcntl.LOCK_EX)
        try:
            index = next((i for i in range(SLOTS_MAX) if not self._slot(i).pid), None)
            if index is None:
                raise RuntimeError(f"a worker can have at most {SLOTS_MAX} pool processes with singleton tasks")
            self._words[_Header.SLOTS_USED] = max(self._words[_Header.SLOTS_USED], index + 1)
            slot = self._slot(index)
            slot.occupy(os.getpid())
            return slot
        finally:
            fcntl.lockf(self._fd, fcntl.LOCK_UN)

    def occupied(self) -> Iterator[Slot]:
        """Yield every claimed slot, also those of dead processes."""
        for index in range(self._words[_Header.SLOTS_USED]):
            slot = self._slot(index)
            if slot.pid:
                yield slot

    def close(self) -> None:
        self._words.release()
        self._map.close()
        os.close(self._fd)

    def _slot(self, index: int) -> Slot:
        start = _Header.LENGTH + index * _Slot.LENGTH
        return Slot(index, self._words[start : start + _Slot.LENGTH])


class Slot:
    """The shared state of one pool child."""

    __slots__ = ("_words", "index")

    def __init__(self, index: int, words: memoryview[int]) -> None:
        self.index = index
        self._words = words

    @property
    def pid(self) -> int:
        return self._words[_Slot.PID]

    @property
    def started(self) -> int:
        return self._words[_Slot.STARTED]

    @property
    def session(self) -> int:
        return self._words[_Slot.SESSION]

    @property
    def attachment(self) -> int:
        return self._words[_Slot.ATTACHMENT]

    @property
    def loss_policy(self) -> LossPolicy:
        return LossPolicy(self._words[_Slot.LOSS_POLICY])

    @property
    def run_number(self) -> int:
        return self._words[_Slot.RUN_NUMBER]

    @property
    def kill_cause(self) -> StopCause:
        return StopCause(self._words[_Slot.KILL_CAUSE])

    @property
    def permits_session(self) -> int:
        return self._words[_Slot.PERMITS_SESSION]

    @property
    def progress(self) -> Progress:
        return Progress(self._words[_Slot.PROGRESS])

    def occupy(self, pid: int) -> None:
        """Child: claim the slot.  The pid is written last, because it marks the slot as claimed."""
        for field in (_Slot.SESSION, _Slot.ATTACHMENT, _Slot.LOSS_POLICY, _Slot.DEADLINE_NS, _Slot.KILL_CAUSE, _Slot.PROGRESS):
            self._words[field] = 0
        self._words[_Slot.STARTED] = process_started(pid)
        self._words[_Slot.PID] = pid

    def attach(self, session: int, attachment: int) -> None:
        """Child: store the attachment, before locks can be granted to it."""
        self._words[_Slot.ATTACHMENT] = 0
        self._words[_Slot.SESSION] = session
        self._words[_Slot.ATTACHMENT] = attachment

    def set_loss_policy(self, loss_policy: LossPolicy) -> None:
        """Child: set the loss policy before requesting a lock, and NONE when it holds no lock."""
        self._words[_Slot.LOSS_POLICY] = loss_policy

    def set_deadline(self, deadline_ns: int) -> None:
        """Child: set when its loss policy applies at the latest; 0 for no such time."""
        self._words[_Slot.DEADLINE_NS] = deadline_ns

    def set_run_number(self, number: int) -> None:
        """Child: set it before the run can start a program, and 0 at its end."""
        self._words[_Slot.RUN_NUMBER] = number

    def set_permits_session(self, session: int) -> None:
        """Child: set it before the body of a run with the loss policy `RETAKE`, and 0 when no such run is left."""
        self._words[_Slot.PERMITS_SESSION] = session

    def set_progress(self, progress: Progress) -> None:
        """Child: set it when the run gets there, and NONE before the next message of a guarded task."""
        self._words[_Slot.PROGRESS] = progress

    def set_kill_cause(self, cause: StopCause) -> None:
        """Any process: write why it is about to kill the child.  The first cause stays."""
        if self.kill_cause is StopCause.NONE:
            self._words[_Slot.KILL_CAUSE] = cause

    def free(self) -> None:
        """Main process: free the slot, when the child is dead and its locks are released."""
        self._words[_Slot.LOSS_POLICY] = 0
        self._words[_Slot.RUN_NUMBER] = 0
        self._words[_Slot.PERMITS_SESSION] = 0
        self._words[_Slot.PID] = 0

    def stop_at_ns(self, lease: WorkerLease) -> int:
        """Return when to stop this child; 0 (at once) if its session is not the current one."""
        at_ns = lease.stop_at_ns if self.session == lease.session else 0
        return min(at_ns, self._words[_Slot.DEADLINE_NS] or at_ns)

    def cause_of_stop(self, lease: WorkerLease) -> StopCause:
        """Return what sets the time `stop_at_ns`."""
        if self.session != lease.session:
            return StopCause.SESSION_ENDED
        if self.stop_at_ns(lease) < lease.stop_at_ns:
            return StopCause.WORKFLOW_NOT_RENEWED
        return StopCause.SESSION_NOT_RENEWED
