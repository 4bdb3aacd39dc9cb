"""The data of parked jobs, and their rows in a snapshot.  `scheduler` has the rules.

A job is a piece (`key_queues`) with needs.  Each has a name of its own, so that a snapshot writes a long queue job by job.  All
lists of jobs are sorted by fields of the jobs, and a restore rebuilds them.
"""

from bisect import bisect_left, insort
from hashlib import sha256
from operator import attrgetter
from typing import ClassVar

import msgspec

from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.parking.key_queues import KeyQueue, Piece, PieceRow, piece_row
from coord_core.protocol.jobs import AcquireAll, Need, Wait
from coord_core.types import LogIndex

#: The approximate size of a job without its needs, and of a need without its paths.
_JOB_BYTES, _NEED_BYTES = 128, 32

#: The name of each room of a contest starts like this, and no path does.
CONTEST = "contest:"

_order = attrgetter("position", "number")


class Terms(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What the client has said about a job: see `AcquireAll` and `Wait`.  Equal jobs of a queue share one object."""

    needs: tuple[Need, ...]
    ordered: bool
    route: str
    group: str
    claim_ms: int
    #: The approximate size of all this.
    size: int


def terms_of(job: AcquireAll, wait: Wait) -> Terms:
    size = sum(_NEED_BYTES + len(need.path) + sum(map(len, need.pauses)) for need in job.needs) + len(job.route) + len(wait.group)
    return Terms(job.needs, job.ordered, job.route, wait.group, wait.claim_ms, size)


class Progress(msgspec.Struct, array_like=True, gc=False):
    """What has happened to a job since it was first parked."""

    #: When it became the first of its queue, and when it got its place in a line, as numbers from `Timers.new_number`.  0: never.
    rank: int = 0
    place: int = 0
    #: The room in whose line it waits.  Empty: it is not the first of its queue, or it was delivered.
    room: str = ""
    #: Whether it waits for its route or for an earlier turn, too (`Rooms.stall`).
    is_stalled: bool = False
    #: The indexes of the needs that it competes for, and how often it has moved between their lines.
    contested: tuple[int, ...] = ()
    moves: int = 0
    #: The room of the contest for these needs, if it is the one job that moves between their lines.
    contest: str = ""
    #: It claims this many of its needs, from the first on.  Even jobs that have a turn respect a firm claim.
    claims: int = 0
    is_firm: bool = False
    #: When it got its last turn, and whether that was a turn without free capacity.
    called_ms: int = 0
    is_probe: bool = False
    #: Whether its claim has expired, and it has not come back yet.
    is_late: bool = False
    #: How often it has come back without finding capacity, and how long its last trip took.
    misses: int = 0
    trip_ms: int = 0
    #: Whether its turns take their route's lane for rates.
    in_rate_lane: bool = False
    #: In that lane: whether its turn claims only its rates, and how often it has come back too early for one.  That is no miss.
    is_delayed: bool = False
    early_returns: int = 0
    #: For a stalled job: the name of the earlier job for whose turn it waits.  Empty: it waits for its route.
    behind: str = ""


class Job(Piece):
    __slots__ = ("collecting", "done", "label", "number", "progress", "queue", "terms", "title")

    kind: ClassVar[str] = "job"

    def __init__(self, id: str, number: LogIndex, queue: JobQueue, terms: Terms, progress: Progress) -> None:
        super().__init__(id, number, 0, 0)
        #: The index of the entry that has parked it last.
        self.number = number
        self.queue = queue
        other = queue.waiting[-1] if queue.waiting else None
        self.terms: Terms = other.terms if isinstance(other, Job) and other.terms == terms else terms
        self.progress = progress
        #: See `Wait`.
        self.done = self.label = self.title = ""
        #: Fires when it gives up the needs that it has claimed while it waits.
        self.collecting: Timer | None = None

    @property
    def name(self) -> str:
        return f"job:{self.number}"

    @property
    def needs_bytes(self) -> int:
        return self.terms.size + len(self.done) + len(self.label) + len(self.title)

    @property
    def route(self) -> str:
        """The room of its lane in its route."""
        return route_path(self.queue.path, self.terms.route, for_rates=self.progress.in_rate_lane)

    @property
    def whole_route(self) -> str:
        """The name of its route, whatever its lane."""
        return route_path(self.queue.path, self.terms.route)

    @property
    def stalled_in(self) -> str:
        """The room that lists it while it is stalled."""
        return self.progress.behind or self.route

    @property
    def arrival(self) -> tuple[int, int]:
        """Sorts jobs in the order in which they were first parked."""
        return self.position, self.number


class JobQueue(KeyQueue):
    __slots__ = ("doubted", "first")

    kind: ClassVar[str] = "job queue"

    def __init__(self, path: str, key: str) -> None:
        super().__init__(path, key, "", 0)  # `lock_path` is only shown: it is the first need of the job that was parked last
        #: The job that waits in a line.
        self.first: Job | None = None
        #: The jobs that were parked before this index may need less by now (`Recheck`).
        self.doubted = LogIndex(0)

    def enqueue(self, piece: Piece) -> None:
        insort(self.waiting, piece, key=_order)

    def ahead_of(self, piece: Piece) -> int:
        return bisect_left(self.waiting, _order(piece), key=_order)

    def next_job(self) -> Job | None:
        """Return the job that gets the next turn.  None: none waits, or it has to wait for an earlier turn."""
        job = self.waiting[0] if self.waiting else None
        assert job is None or isinstance(job, Job)
        return None if job is None or (job.terms.ordered and self.called) else job


class JobRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    path: str
    key: str
    number: LogIndex
    piece: PieceRow
    terms: Terms
    progress: Progress
    collecting: TimerRow | None
    done: str
    label: str
    title: str = ""


class JobQueueRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    path: str
    key: str
    lock_path: str
    doubted: LogIndex


def job_row(job: Job) -> tuple[JobRow, int]:
    queue, collecting = job.queue, None if job.collecting is None else job.collecting.row()
    # A row can be encoded later, so it needs a copy of what changes.
    progress = msgspec.structs.replace(job.progress)
    row = JobRow(queue.path, queue.key, job.number, piece_row(job), job.terms, progress, collecting, job.done, job.label, job.title)
    return row, _JOB_BYTES + job.needs_bytes + sum(map(len, (queue.path, queue.key, job.id, progress.room, progress.contest)))


def job_state(job: Job) -> list[object]:
    """Return a job for the digest.  Without a title, that is the same as in a release that has no titles."""
    row, _ = job_row(job)
    fields: list[object] = list(msgspec.to_builtins(row))
    return fields if job.title else fields[:-1]


def route_path(lot_path: str, route: str, *, for_rates: bool = False) -> str:
    """Return the name of the room of a route's lane; "" if the route is unknown.  No path starts like this."""
    if not route:
        return ""
    kind = "rates" if for_rates else "route"
    return f"{kind}:{len(lot_path)}:{lot_path}{route}"


def delayed_path(lane_path: str) -> str:
    """Return the name of the room that each delayed turn of a lane claims.  It is paused while one of them sleeps."""
    return f"delayed:{lane_path}"


def contest_path(job: Job) -> str:
    """Return the name of the room for all jobs that compete for the same needs as this one."""
    paths = [job.terms.needs[index].path for index in job.progress.contested]
    return CONTEST + sha256(msgspec.msgpack.encode(paths)).hexdigest()[:32]
