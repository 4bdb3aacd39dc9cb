"""Rooms: what the scheduler knows of a path, besides the lock, semaphore or rate limiter there.

Routes, contests and awaited turns have rooms, too.  A room has *lines* of the jobs that wait for it, the amounts that jobs claim,
and a pause.  It exists while it has any of these.  Code that changes a room calls `touch`, and `scheduler` serves its lines at the
end of the entry.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import MOVES_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.names import Named
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf, WithoutHolders
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.sorted_list import SortedList
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.machine.base.versions import VERSION_GROUP_PLACES
from coord_core.machine.locks.limiters import Limiter
from coord_core.machine.locks.locks import Lock
from coord_core.machine.locks.semaphores import Semaphore
from coord_core.machine.parking.jobs import Job, delayed_path
from coord_core.protocol.jobs import LOCK, Need, Pause, Paused, PauseInfo, PauseState
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Result
from coord_core.types import RequestNumber

#: The fields of a bucket: permits, period, burst, level, and the time of that level.
_BucketRow = tuple[int, int, int, int, int]
#: Jobs, sorted by a number.
type _Jobs = SortedList[tuple[int, Job]]
_ROOM_BYTES = 64
#: The timer of a room counts as this many, so that an entry wakes no more rooms than it can serve.
_WAKE_TIMERS = 16

_rank = attrgetter("progress.rank")


class Line:
    """The jobs of one route that wait in a room."""

    __slots__ = ("groups", "places")

    def __init__(self) -> None:
        #: The first job of each group, by its place; and the jobs of each group, by their rank.
        self.places: _Jobs = SortedList()
        self.groups: dict[str, list[Job]] = {}

    def add(self, job: Job) -> None:
        group = self.groups.setdefault(_group_of(job), [])
        insort(group, job, key=_rank)
        if group[0] is job:
            if len(group) > 1:
                self.places.remove((group[1].progress.place,))
            self.places.add((job.progress.place, job))

    def remove(self, job: Job) -> Job | None:
        """Return the job that is the first of the group now, if that has changed.  The caller gives it a place."""
        group = self.groups[_group_of(job)]
        at = bisect_left(group, _rank(job), key=_rank)
        del group[at]
        if not group:
            del self.groups[_group_of(job)]
        if at:
            return None
        self.places.remove((job.progress.place,))
        return group[0] if group else None


class Room(Named):
    __slots__ = (
        "backoff_ms",
        "claimed",
        "firm",
        "heads",
        "kept_until_ms",
        "late",
        "lines",
        "pace",
        "path",
        "paused_until_ms",
        "timer",
    )

    kind: ClassVar[str] = "room"

    def __init__(self, path: str) -> None:
        self.path = path
        #: By the path of their route.
        self.lines: dict[str, Line] = {}
        #: The first job of each line, unless it is stalled.  For a route or a turn: the jobs that it stalls, by their rank.
        self.heads: _Jobs = SortedList()
        #: The amount that jobs claim, and the part of it that is firm.  For a route: the number of turns that are on time.
        self.claimed = self.firm = 0
        #: While a rate is claimed: its bucket as it would be if each job had started when it got its turn.
        self.pace: Limiter | None = None
        #: When its last pause ends, and until when that is remembered.
        self.paused_until_ms = self.kept_until_ms = 0
        #: For a route: the number of late turns, and the length of its pauses.  0: it is not slow.
        self.late = self.backoff_ms = 0
        #: Fires when the first job may find capacity, or the room can be removed.
        self.timer: Timer | None = None

    @property
    def name(self) -> str:
        return f"room:{self.path}"

    @property
    def first(self) -> Job | None:
        return _first_of(self.heads)

    @property
    def is_wanted(self) -> bool:
        """Whether a job waits for it, or is about to take it."""
        return bool(self.claimed or self.lines or self.late or self.heads)

    @contextmanager
    def changing(self, job: Job) -> Iterator[Line]:
        """Yield the line of a job, to change it or its first job."""
        line = self.lines.get(job.route) or self.lines.setdefault(job.route, Line())
        if (first := _first_of(line.places)) is not None and not first.progress.is_stalled:
            self.heads.remove((first.progress.place,))
        yield line
        if (first := _first_of(line.places)) is None:
            del self.lines[job.route]
        elif not first.progress.is_stalled:
            self.heads.add((first.progress.place, first))


class RoomRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A room in a snapshot.  Its line and its claims are in the rows of the jobs."""

    path: str
    paused_until_ms: int
    kept_until_ms: int
    backoff_ms: int
    pace: _BucketRow | None
    timer: TimerRow | None


_decode = msgspec.msgpack.Decoder(list[RoomRow]).decode


class Rooms(WithoutHolders):
    __slots__ = ("_entry", "_names", "_timers", "by_path")

    named = Room
    watched: Mapping[str, StateOf] = {}

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._names = context.names
        self._timers = context.timers
        self.by_path: dict[str, Room] = {}
        context.entry.awaited_locks.rooms = self.by_path

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {Pause: self._pause}

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]:
        return {PauseInfo: self._query_pause}

    # --- changes -----------------------------------------------------------------------------------------------------------------

    def touch(self, path: str) -> Room:
        """Return the room of a path, to change it.  Create it if necessary."""
        room = self.by_path.get(path)
        if room is None:
            room = self.by_path[path] = Room(path)
            self._names.add(room.name, room)  # The limits of jobs bound the number of rooms.
        else:
            self._names.will_change(room.name, room)
        self._entry.awaited_locks.changed.setdefault(path, 0)
        return room

    def join_line(self, path: str, job: Job) -> None:
        job.progress.room = path
        with self.touch(path).changing(job) as line:
            if self._entry.version >= VERSION_GROUP_PLACES:
                self._keep_place_of_group(line, job)
            line.add(job)

    def _keep_place_of_group(self, line: Line, job: Job) -> None:
        """A job from another line can go before its group, but does not move the group forward: that would be an extra turn."""
        if job.progress.moves >= MOVES_MAX:
            return  # It needs its early place to collect, or it would starve.
        group = line.groups.get(_group_of(job))
        if group is None:
            return
        first = group[0]
        if job.progress.rank > first.progress.rank or job.progress.place > first.progress.place:
            return
        self._names.will_change(first.name, first)
        line.places.remove((first.progress.place,))
        job.progress.place, first.progress.place = first.progress.place, job.progress.place
        line.places.add((first.progress.place, first))

    def leave_line(self, job: Job) -> None:
        """Take a job out of its line.  The next one of its group goes to the end of the line."""
        if job.progress.is_stalled:
            self.unstall(job)
        with self.touch(job.progress.room).changing(job) as line:
            if (successor := line.remove(job)) is not None:
                self._names.will_change(successor.name, successor)
                successor.progress.place = self._timers.new_number()
                line.places.add((successor.progress.place, successor))
        job.progress.room = ""

    def stall(self, job: Job, *, behind: str = "") -> None:
        """A *stalled* job keeps its place, but its line is ignored: until its route takes turns, or the job `behind` is gone."""
        self._names.will_change(job.name, job)
        with self.touch(job.progress.room).changing(job):
            job.progress.is_stalled = True
        job.progress.behind = behind
        self.touch(job.stalled_in).heads.add((job.progress.rank, job))

    def unstall(self, job: Job) -> None:
        self._names.will_change(job.name, job)
        with self.touch(job.progress.room).changing(job):
            job.progress.is_stalled = False
        self.touch(job.stalled_in).heads.remove((job.progress.rank,))
        job.progress.behind = ""

    def sleep(self, room: Room, wait_ms: int | None) -> None:
        """The line is served: look at it again after `wait_ms`, or when the pause ends.  Remove a room that is not needed."""
        self._names.will_change(room.name, room)
        now_ms = self._entry.time_ms
        if not room.claimed:
            room.pace = None
        times = (room.paused_until_ms, room.kept_until_ms, 0 if wait_ms is None else now_ms + wait_ms)
        due_ms = min((each for each in times if each > now_ms), default=None)
        if room.timer is not None and room.timer.deadline_ms != due_ms:
            self._timers.cancel(room.timer)
            room.timer = None
        if due_ms is None and not room.is_wanted:
            self._names.drop(room.name)
            del self.by_path[room.path]
        elif due_ms is not None and room.timer is None:
            room.timer = self._timers.set(due_ms, partial(self._wake, room.path))

    def _wake(self, path: str) -> None:
        self._timers.count_as(_WAKE_TIMERS)
        self.touch(path).timer = None

    # --- pauses ------------------------------------------------------------------------------------------------------------------

    def _pause(self, attachment: Attachment, request: RequestNumber, operation: Pause) -> Result:
        failure = (
            failures.check_path(operation.path)
            or failures.check_duration("pause_ms", operation.pause_ms or 0, 0)
            or failures.check_duration("keep_ms", operation.keep_ms, 0)
            or (None if operation.path in self.by_path else self._names.check_capacity(1, len(operation.path.encode())))
        )
        if failure is not None:
            return failure
        room, now_ms = self.touch(operation.path), self._entry.time_ms
        if operation.pause_ms:
            room.paused_until_ms = max(room.paused_until_ms, now_ms + operation.pause_ms)
            room.kept_until_ms = max(room.kept_until_ms, room.paused_until_ms + operation.keep_ms)
        left_ms = self.paused_ms(room.path)
        if operation.pause_ms is None and left_ms:
            room.paused_until_ms, room.kept_until_ms = now_ms, room.kept_until_ms - left_ms
        return Paused(left_ms)

    def _query_pause(self, query: PauseInfo) -> PauseState | Failed:
        return failures.check_path(query.path) or PauseState(self.paused_ms(query.path))

    def paused_ms(self, path: str) -> int:
        """Return for how long a path is still paused."""
        room = self.by_path.get(path)
        return 0 if room is None else max(0, room.paused_until_ms - self._entry.time_ms)

    def find_pause(self, needs: tuple[Need, ...]) -> str:
        """Return a path that pauses one of these needs; "" if there is none."""
        return next((path for need in needs for path in need.pauses if self.paused_ms(path)), "")

    def is_claimed(self, path: str) -> bool:
        return path in self.by_path and self.by_path[path].claimed > 0

    def firm_claims(self, path: str) -> int:
        room = self.by_path.get(path)
        return 0 if room is None else room.firm

    def is_slow(self, route: str) -> bool:
        """Return whether a turn of a route is late, and nothing has shown since that turns arrive in time."""
        return route in self.by_path and self.by_path[route].backoff_ms > 0

    def has_delayed_turns(self, route: str) -> bool:
        return self.is_claimed(delayed_path(route))

    def delayed_turns(self, route: str) -> int:
        room = self.by_path.get(delayed_path(route))
        return 0 if room is None else room.claimed

    def takes_turns(self, route: str) -> bool:
        """A slow route takes none during its pause, and then one at a time."""
        return not self.is_slow(route) or not (self.paused_ms(route) or self.is_claimed(route))

    # --- how much capacity there is ----------------------------------------------------------------------------------------------

    def free(self, need: Need) -> int:
        """Return how much of a lock or a semaphore a request could take now, whatever jobs claim."""
        found = self._names.look_up(need.path)
        if type(found) is Semaphore:
            return 0 if need.kind == LOCK or found.waiters is not None else found.limit - found.taken
        # If the path has a resource of another kind, the job gets its turn, and then the error.
        return 0 if type(found) is Lock else need.limit

    def bucket(self, need: Need) -> Limiter:
        """Return a copy of a rate's bucket as it is now.  It has saved up no permits during a pause."""
        found, now_ms = self._names.look_up(need.path), self._entry.time_ms
        bucket = found.copy() if type(found) is Limiter else Limiter(need.permits, need.per_ms, need.limit, now_ms)
        bucket.fill(now_ms)
        for path in need.pauses:
            room = self.by_path.get(path)
            if room is not None and room.paused_until_ms <= now_ms < room.kept_until_ms:
                bucket.level = min(bucket.level, bucket.per_ms + (now_ms - room.paused_until_ms) * bucket.permits)
        return bucket

    def pace(self, need: Need, bucket: Limiter) -> Limiter:
        """Return a copy of the bucket from which turns are given.  `bucket`: the real one."""
        room = self.by_path.get(need.path)
        if room is None or not room.claimed or room.pace is None or room.pace.settings != bucket.settings:
            return bucket.copy()
        pace = room.pace.copy()
        pace.fill(self._entry.time_ms)
        return pace

    def charge_pace(self, need: Need) -> None:
        pace = self.pace(need, self.bucket(need))
        pace.owe(min(need.amount, pace.burst) * pace.per_ms)
        self.touch(need.path).pace = pace

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def state(self) -> list[Any]:
        return [msgspec.to_builtins(self.row(name, room)[0]) for name, room in self._names.of_type(Room)]

    def row(self, path: str, room: Room) -> tuple[RoomRow, int]:
        pace = None if room.pace is None else (*room.pace.settings, room.pace.level, room.pace.as_of_ms)
        times = room.paused_until_ms, room.kept_until_ms, room.backoff_ms
        return RoomRow(room.path, *times, pace, None if room.timer is None else room.timer.row()), _ROOM_BYTES + len(path)

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[RoomRow] = decode(_decode, rows)
        for row in found:
            room = self.restored(row.path)
            room.paused_until_ms, room.kept_until_ms = row.paused_until_ms, row.kept_until_ms
            room.backoff_ms = row.backoff_ms
            if row.pace is not None:
                permits, per_ms, burst, level, as_of_ms = row.pace
                room.pace = Limiter(permits, per_ms, burst, as_of_ms)
                room.pace.level = level
            if row.timer is not None:
                room.timer = self._timers.restore(row.timer, partial(self._wake, row.path))
            self._names.restore(room.name, room)
        return len(found)

    def restored(self, path: str) -> Room:
        """Return a room during a restore.  The rows of its jobs can come before its own."""
        if path not in self.by_path:
            self.by_path[path] = Room(path)
        return self.by_path[path]


def _first_of(jobs: _Jobs) -> Job | None:
    return jobs.blocks[0][0][1] if jobs.blocks else None


def _group_of(job: Job) -> str:
    return job.terms.group or job.queue.name
