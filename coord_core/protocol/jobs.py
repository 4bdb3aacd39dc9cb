"""Jobs: work that needs several locks, permits and rates at once, and is parked until it can have all of them (ADR 95).

A job's *turn* is a delivery of its lot (`parking`), and claims the room for a short time.  Only `AcquireAll` starts a job.
"""

import msgspec

from coord_core.protocol.base import AnswerStruct, Moment, OperationStruct, Owner, QueryStruct, ResultStruct
from coord_core.protocol.lost_runs import Will
from coord_core.protocol.parking import GRACE_MS_DEFAULT
from coord_core.protocol.semaphores import PERMITS_MAX
from coord_core.types import FencingToken, SessionId

#: The kinds of needs.
LOCK, PERMITS, RATE = "lock", "permits", "rate"

#: Maximum number of needs of a job, and of pauses of a need.
NEEDS_MAX = 128
PAUSES_MAX = 2
#: Maximum number of jobs that wait under one key.
JOBS_WAITING_MAX = 200_000
#: Maximum number of labels in one `Expire`.
LABELS_MAX = 100
#: For how long a turn claims its room: by default, and at most.
CLAIM_MS_DEFAULT = 2_000
CLAIM_MS_MAX = 600_000
#: A job that has a turn is granted a rate up to this long before the rate allows its start.
DELAY_MS_MAX = 300
#: Maximum number of lost sessions in one `Retake`.
LOST_SESSIONS_MAX = 16
#: `Retake` adds no holder to a semaphore that has this many.
HOLDERS_MAX = 2 * PERMITS_MAX
#: Maximum number of moments in `AcquireAll.called`.
MOMENTS_MAX = 4
#: By how much the wall clocks of two moments may differ, in microseconds.
SKEW_US_MAX = 1_000_000


class Need(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock, permits of a semaphore, or permits of a rate limiter.  The numbers of the latest caller apply."""

    kind: str
    path: str
    amount: int = 1
    #: The limit of the semaphore, or the burst of the rate limiter.
    limit: int = 1
    #: A rate is `permits` every `per_ms` milliseconds.
    permits: int = 0
    per_ms: int = 0
    #: The job does not start while one of these paths is paused.
    pauses: tuple[str, ...] = ()
    #: For a lock: the job keeps its order with the jobs of all groups there, as if it had no group (`Wait.group`).
    ignores_group: bool = False


class Wait(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a job is parked if it cannot start."""

    message: bytes
    #: After this time, the message is delivered marked as expired.  None: it waits without a limit.
    wait_ms: int | None = None
    #: Do not park it if this many jobs wait under its key, unless it has had a turn, or they wait for a rate or a pause.
    waiting_max: int = JOBS_WAITING_MAX
    claim_ms: int = CLAIM_MS_DEFAULT
    #: For how long a late turn is remembered after its commit.  An ordered queue waits that long.
    grace_ms: int = GRACE_MS_DEFAULT
    #: The jobs of a group have one place together among those that wait for the same need.  Empty: its key is its group.
    #: Jobs that need one lock start in their order, unless both have a group, and these differ.
    group: str = ""
    #: Park it even if it could start, and replace the message of a waiting job with this id.
    replace: bool = False
    #: Its turn also ends when `AcquireFor` is granted with this `done`.  Stored logs and parked jobs rely on that.
    done: str = ""
    #: The name by which `Expire` finds it.  Several jobs can have the same.
    label: str = ""
    #: What kind of work it is, for people: the name of a task.
    title: str = ""


class AcquireAll(OperationStruct, frozen=True, tag=46):
    """Take all needs of a job, or none.  Answers `AllGranted` or `Blocked`, at once.  Not for detached sessions."""

    #: The parking lot, and the job's key and id in it.
    path: str
    key: str
    id: str
    owner: Owner
    #: A job that competes for several needs claims them in this order.  All jobs should use the same.
    needs: tuple[Need, ...]
    #: The key under which the job has got a turn.  Then it does not give way to jobs that wait.  The turn ends with the grant.
    turn: str = ""
    #: Do not give way to jobs that wait, even without a turn.
    overtakes: bool = False
    #: Whether the job waits until the earlier ones of its key have started, and for the pieces that `Park` has parked in its lot
    #: for its first need.
    ordered: bool = False
    #: How turns reach a worker, such as the name of a queue.  A route whose turns do not come back gets fewer.  Empty: unknown.
    route: str = ""
    #: The path of a value that marks the job as done, and the path and version of one that marks it as queued: see `AcquireFor`.
    done: str = ""
    queued: tuple[str, int] | None = None
    #: The path of one more lock to take, which only copies of the job use.
    own_lock: str = ""
    #: Treat a holder of the first need as a copy of the job if it has the label of `owner`.
    checks_label: bool = False
    #: None: do not park it.
    wait: Wait | None = None
    #: For how long the caller can sleep if its turn has come too early for a rate: see `Blocked.sleep_ms`.
    sleep_ms_max: int = 0
    #: Moments by each of which the job had been called.  It is refused if one of them is before `LockRelease.served` of the last
    #: run under its first need.
    called: tuple[Moment, ...] = ()
    #: `queued` is the key and the ticket of a call (`pending`).  Refuse the job if a later call has replaced it.  A grant ends that
    #: pending call even without this.
    in_order: bool = False
    #: The record to leave if the session ends before the job has released its holds.  None: no record.
    will: Will | None = None

    @property
    def held_paths(self) -> list[str]:
        """The paths of the locks and semaphores."""
        paths = [need.path for need in self.needs if need.kind != RATE]
        return [*paths, self.own_lock] if self.own_lock else paths


class HeldPermits(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Permits that a job has got, with the token of that grant."""

    path: str
    amount: int
    #: The limit of the semaphore, if it does not exist any more.
    limit: int
    token: FencingToken


class Retake(OperationStruct, frozen=True, tag=56):
    """Hold the permits of a running job again, even above their limits, after its session was lost.  Not for detached sessions.

    Answers `AllGranted`, with a new token, or `Blocked` if the job has to stop.
    """

    #: The same as at the job's start.
    owner: Owner
    permits: tuple[HeldPermits, ...]
    #: The sessions that may still have holds of the job.  These holds end.
    lost: tuple[SessionId, ...]
    #: As in `AcquireAll`.
    own_lock: str = ""
    checks_label: bool = False
    will: Will | None = None

    @property
    def held_paths(self) -> list[str]:
        """The paths of the semaphores and the lock."""
        paths = [held.path for held in self.permits]
        return [*paths, self.own_lock] if self.own_lock else paths


class AllGranted(ResultStruct, frozen=True, tag=44):
    """The attachment holds all locks and permits under this token, until it releases each of them or ends."""

    token: FencingToken
    #: The rates were charged for a start after this many milliseconds.
    delay_ms: int = 0


class Blocked(ResultStruct, frozen=True, tag=45):
    """The job cannot start.  Expected, so not an error."""

    #: "done": it is done already.  "served": another job has done its work.  "replaced": a later call does its work.
    #: "copy": a copy of it runs.  None of these is parked.
    #: "full": a lock is held or closed, or a semaphore lacks permits.  "paused".  "rate".  "parked": other jobs go first.
    #: For `Retake` also "revoked": an operator stops the job.
    reason: str
    #: What is in the way.
    path: str = ""
    #: For "full" and "copy": the holder, or the last holder of a closed lock.  Of a semaphore: the copy, or else the oldest holder.
    #: For "served": the job that has done the work.  For "replaced": an owner with only the label of that call.
    holder: Owner | None = None
    #: The number of other jobs that wait under its key.
    waiting: int = 0
    is_parked: bool = False
    #: Unless it is 0, the job keeps its turn, and the caller asks again after this time.  It holds nothing meanwhile.
    sleep_ms: int = 0


class Recheck(OperationStruct, frozen=True, tag=47):
    """Give the first job of each key a turn without free capacity, because its needs may have changed.  Answers `Rechecked`.

    If that job is unparked, the next one follows, and so on.  So it does after any job that comes back needing less.
    """

    path: str
    #: Start after this key.
    after: str = ""


class Rechecked(ResultStruct, frozen=True, tag=46):
    #: The last key that was handled, if there may be more.  Empty: there are none.
    after: str


class Expire(OperationStruct, frozen=True, tag=49):
    """End the wait of the jobs with these labels, under any key, as their `wait_ms` would.  Answers `Expired`."""

    path: str
    labels: tuple[str, ...]


class Expired(ResultStruct, frozen=True, tag=48):
    #: The number of jobs.  Unless it is 0, there may be more.
    count: int


class Pause(OperationStruct, frozen=True, tag=48):
    """Start no job that names this path in its `pauses`.  Of two pauses, the later end counts.  Answers `Paused`."""

    path: str
    #: None: end the pause now.
    pause_ms: int | None
    #: For this long after the end, the rates of these jobs count as if they had had one permit at the end.
    keep_ms: int = 0


class Paused(ResultStruct, frozen=True, tag=47):
    #: For a pause that this request has ended: what was left of it.
    left_ms: int


class PauseInfo(QueryStruct, frozen=True, tag=43):
    """For how long a path is paused.  Answers `PauseState`."""

    path: str


class PauseState(AnswerStruct, frozen=True, tag=143):
    #: 0: it is not paused.
    left_ms: int
