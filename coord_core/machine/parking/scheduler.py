"""Decides which parked job gets the next turn.  `admission` starts and parks jobs.

This package's `__init__.py` explains the terms.  ADR 95 has the promises, an example and the costs.  `base/bounds.py` has the
numbers.

The order of jobs:

- The jobs of a queue wait in order, and only the first one competes.  It waits in the line of one need that has no capacity.  When
  this need has capacity, the job gets its turn, or moves to the line of another need.
- A line is in the order in which its jobs became the first of their queues.  So keys alternate, and the backlog of one delays no
  other.  A job that needs many permits is not overtaken in its line.
- A tenant can have thousands of keys.  So the jobs of one group have one place in a line together (`rooms.Line`).
- The earlier jobs of a lock go first, even from other queues and lines (`_give_turn_in_order`).
- A job whose needs are seldom free together competes for them, and then collects them (`_compete`).

Turns:

- A turn claims its capacity for `Wait.claim_ms`: no other turn and no new job gets it.  If the job keeps coming back without
  finding capacity, its claims become firm (`_claim_for_turn`).
- A late turn makes its route *slow*, so that the route gets fewer turns (`_set_late`).
- Turns are given at the pace of a rate, `CALL_AHEAD_MS` ahead.  A busy worker gets to a turn after seconds, and then to several at
  once.  Four rules keep the rate in use then: the lane for rates (`takes_rate_lane`), delayed turns (`_delay`), the sleep of an
  early turn (`admission`), and half the pace while a process sleeps (`_has_sleepers`).
  `tests/machine/parking/test_jobs_beside_other_work.py` tests them with a model of workers that prefetch and are busy.

After each entry, this holds, unless the entry has reached its limit of work and a timer continues:

- The next job of each queue waits in exactly one line.
- The first job in a path's line is blocked by that path, and not only by another one.
- A stalled job's route takes no turns, or it waits for an earlier turn.
- One job claims each contest in whose line others wait.  It waits for one of the contested needs.

A job that was delivered is in one of these states:

- *on time*: it claims all its needs, and its timer ends the claim.
- *delayed*: it claims only its rates, and its timer ends the claim.
- *late*: it claims nothing.  Once its delivery is committed, its timer removes it.
- *expired*: it is removed with the commit.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from heapq import nsmallest
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec

from coord_core.machine.base.bounds import (
    CALL_AHEAD_MS,
    COLLECT_MS_MAX,
    COLLECT_MS_MIN,
    DELAYED_MS_MAX,
    DELAYED_TURNS_MAX,
    LOCK_ORDER_WORK_MAX,
    MISSES_MAX,
    MOVES_MAX,
    RATE_MISSES_MAX,
    ROUTE_PAUSE_MS_MAX,
    SLICE_EVERY_MS,
    TURNS_ENDED_MAX,
)
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf, WithoutHolders
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.sorted_list import SortedList
from coord_core.machine.base.timers import Timer
from coord_core.machine.base.versions import VERSION_LOCK_ORDER, VERSION_RATE_LANES
from coord_core.machine.parking.jobs import (
    CONTEST,
    Job,
    JobQueue,
    JobQueueRow,
    JobRow,
    contest_path,
    delayed_path,
    job_row,
    job_state,
)
from coord_core.machine.parking.key_queues import restore_piece
from coord_core.machine.parking.lock_order import ListedJob, LockOrder
from coord_core.machine.parking.parking_tables import ParkingTables
from coord_core.machine.parking.rooms import Room, Rooms
from coord_core.protocol.jobs import CLAIM_MS_MAX, RATE, Need

#: A step of a job counts as this many changed items, without its needs.
_JOB_WORK = 4

_decode_jobs = msgspec.msgpack.Decoder(list[JobRow]).decode
_decode_queues = msgspec.msgpack.Decoder(list[JobQueueRow]).decode


class Obstacle(NamedTuple):
    """What keeps a job back."""

    #: The room in whose line the job must wait.
    path: str
    #: The index of the need.  None: a pause, a contest, or pieces that were parked earlier.
    need: int | None = None
    #: For a rate: when to look again.
    wait_ms: int | None = None


class Scheduler(WithoutHolders):
    __slots__ = ("_by_done", "_by_label", "_entry", "_lock_order", "_names", "_rooms", "_tables", "_timers", "needs_bytes")

    named = Job
    operations: Mapping[type[Any], OperationHandler] = {}
    queries: Mapping[type[Any], QueryHandler] = {}
    watched: Mapping[str, StateOf] = {}

    def __init__(self, context: Context, tables: ParkingTables, rooms: Rooms) -> None:
        self._entry = context.entry
        self._names = context.names
        self._timers = context.timers
        self._tables = tables
        self._rooms = rooms
        #: The jobs that have a turn, by `Job.done`.
        self._by_done: dict[str, set[Job]] = {}
        #: The jobs that wait and have a label, by their lot's path, their label and their number.
        self._by_label: SortedList[tuple[str, str, int, Job]] = SortedList()
        self._lock_order = LockOrder()
        #: The size of the terms of all jobs.
        self.needs_bytes = 0

    # --- jobs come and go --------------------------------------------------------------------------------------------------------

    def add(self, job: Job, message: bytes, wait_ms: int | None) -> None:
        """Park a job.  The caller has checked the limits."""
        queue = job.queue
        self._tables.store_message(self._tables.lot_for_update(queue), job, message)
        self._names.add(job.name, job)
        self.needs_bytes += job.needs_bytes
        queue.pieces[job.id], queue.lock_path = job, job.terms.needs[0].path
        self._start_waiting(job)
        if wait_ms is not None:
            job.timer = self._timers.set(self._entry.time_ms + wait_ms, partial(self._on_timer, job))

    def remove(self, job: Job) -> None:
        """Remove a job in any state, with its message.  Call `advance` afterwards."""
        queue, lot = job.queue, self._tables.lot_for_update(job.queue)
        self._entry.effects.work += _work_of(job)
        self._end_claims(job)
        self._set_late(job, is_late=False)
        if job.delivery is None:
            self._stop_waiting(job)
        elif not job.committed:
            lot.withdraw(job)
        if not job.committed:
            self._tables.release_message(lot, job)
        job.timer = self._cancel(job.timer)
        self._names.drop(job.name)
        self.needs_bytes -= job.needs_bytes
        del queue.pieces[job.id]
        if job.id in queue.called:
            self._remove_called(job)

    def advance(self, queue: JobQueue, *, probes: bool = False) -> None:
        """Let the next job of a queue that has changed wait in a line, or remove the queue if it is empty.

        `probes`: deliver that job even without free capacity, if a deploy may have changed its needs.
        """
        job = queue.next_job()
        if probes and job is not None and job.number < queue.doubted:
            self._give_turn(job, is_probe=True)
        elif job is not queue.first:
            if queue.first is not None:
                self._leave_line(queue.first)
            if job is not None:
                self._join_first_line(job)
        if not queue.pieces:
            self._tables.remove_queue(self._tables.lot_for_update(queue), queue)

    def drop(self, job: Job) -> None:
        """Remove a job that will not start, and go on with its queue."""
        self.remove(job)
        self.advance(job.queue, probes=job.delivery is not None and not job.expired)

    def committed(self, job: Job) -> None:
        """The consumer has committed the job's delivery."""
        self._names.will_change(job.name, job)
        job.committed = True
        if job.expired:
            self.drop(job)
        elif not job.progress.claims:
            self._start_grace(job)

    def stalled(self, job: Job) -> None:
        """The consumer cannot send the job for now.  Its turn is late at once, so other routes get the capacity."""
        self._entry.effects.work += _work_of(job)
        if not job.expired:
            self._make_late(job)

    def _make_late(self, job: Job) -> None:
        self._set_late(job, is_late=True)
        self._end_claims(job)
        self._start_grace(job)

    def came_back(self, job: Job) -> None:
        """A worker has the job's turn, which therefore needs no claim any more."""
        if self._rooms.is_slow(job.route):
            route = self._rooms.touch(job.route)
            if job.progress.is_late:
                route.paused_until_ms = self._entry.time_ms + route.backoff_ms  # the other late turns are probably not lost, either
            elif self._has_overtaken_late_turns(job, route):
                route.backoff_ms = 0
        self._set_late(job, is_late=False)
        self._end_claims(job)
        self._start_grace(job)

    def _has_overtaken_late_turns(self, job: Job, route: Room) -> bool:
        """Whether a turn has come back in time, while the late ones of its route stay away."""
        if not job.progress.claims:
            return False
        if job.progress.is_delayed:
            return job.progress.called_ms >= route.paused_until_ms
        return not self._rooms.paused_ms(route.path)

    def let_sleep(self, job: Job, sleep_ms: int) -> None:
        """A job that has come back sleeps until its rates allow its start, and then comes again.  It claims them meanwhile."""
        if not self._can_be_delayed(job):
            return
        job.timer = self._cancel(job.timer)
        self._delay(job)
        delayed = self._rooms.touch(delayed_path(job.route))
        delayed.paused_until_ms = max(delayed.paused_until_ms, self._entry.time_ms + sleep_ms)

    def granted_for(self, done: str) -> None:
        """`AcquireFor` has granted a lock for the job with this mark.  That ends its turn."""
        for job in nsmallest(TURNS_ENDED_MAX, self._by_done.get(done, ()), key=attrgetter("number")):
            lot = self._tables.lot_for_update(job.queue)
            self.came_back(job)
            self.drop(job)
            self._tables.drop_if_empty(job.queue.path, lot)

    def expire(self, path: str, labels: Iterable[str]) -> int:
        """End the wait of the jobs with these labels, as far as one entry may; return their number."""
        count = 0
        for label in labels:
            while count < TURNS_ENDED_MAX and (not count or self._entry.work_left > 0):
                found = next(self._by_label.since((path, label)), None)
                if found is None or found[:2] != (path, label):
                    break
                self._entry.effects.work += _work_of(found[-1])
                self._expire(found[-1])
                count += 1
        return count

    def has_waiting(self, path: str, label: str) -> bool:
        """Return whether a job with this label waits in a lot."""
        found = next(self._by_label.since((path, label)), None)
        return found is not None and found[:2] == (path, label)

    def _expire(self, job: Job) -> None:
        lot = self._tables.lot_for_update(job.queue)
        self._names.will_change(job.name, job)
        self._stop_waiting(job)
        job.expired = True
        self._tables.deliver(lot, job.queue, job)
        self.advance(job.queue)

    def _start_grace(self, job: Job) -> None:
        """Remember a turn that has no claim for its grace period, which starts when it is committed."""
        job.timer = self._cancel(job.timer)
        if job.committed:
            job.timer = self._timers.set(self._entry.time_ms + job.grace_ms, partial(self._on_timer, job))

    def _start_waiting(self, job: Job) -> None:
        job.queue.enqueue(job)
        if job.label:
            self._by_label.add((job.queue.path, job.label, job.number, job))

    def _stop_waiting(self, job: Job) -> None:
        if job.label:
            self._by_label.remove((job.queue.path, job.label, job.number))
        if job.progress.room:
            self._leave_line(job)
        del job.queue.waiting[job.queue.ahead_of(job)]
        job.timer = self._cancel(job.timer)

    def _on_timer(self, job: Job) -> None:
        lot = self._tables.lot_for_update(job.queue)
        self._names.will_change(job.name, job)
        self._timers.count_as(_work_of(job))
        job.timer = None
        if job.delivery is None:
            self._expire(job)
        elif job.progress.claims and self._can_be_delayed(job):
            self._delay(job)
        elif job.progress.claims:
            self._make_late(job)
        elif self._stays_late(job):
            self._start_grace(job)
        else:
            self.drop(job)
            self._tables.drop_if_empty(job.queue.path, lot)

    def _stays_late(self, job: Job) -> bool:
        """The many turns of a lane for rates can outlast their grace period.  If they were forgotten, more would follow them."""
        if not (job.progress.in_rate_lane and job.progress.is_late):
            return False
        holds_up_others = bool(job.queue.waiting) or job.name in self._rooms.by_path
        return not holds_up_others and self._entry.time_ms < job.progress.called_ms + CLAIM_MS_MAX

    def _set_late(self, job: Job, *, is_late: bool) -> None:
        """A late turn pauses its route.  The route is as fast as before when no turn is late any more.

        So a backlog never moves to the broker faster than workers take it, and workers that prefetch get other messages, too.
        Meanwhile the capacity is free for other routes, and for the messages that workers receive on this route.

        A late turn may be lost.  So if none has come back during the pause, the route gets one more turn.  If this turn is on time,
        the route is not slow any more (`came_back`).  Otherwise the next pause is twice as long, up to `ROUTE_PAUSE_MS_MAX`.
        """
        if job.progress.is_late == is_late or not job.route:
            return
        self._names.will_change(job.name, job)
        job.progress.is_late, route = is_late, self._rooms.touch(job.route)
        route.late += 1 if is_late else -1
        if not route.late:
            route.paused_until_ms = route.backoff_ms = 0
        elif is_late and not (route.backoff_ms and self._rooms.paused_ms(job.route)):
            route.backoff_ms = min(ROUTE_PAUSE_MS_MAX, 2 * route.backoff_ms or job.terms.claim_ms)
            route.paused_until_ms = self._entry.time_ms + route.backoff_ms

    # --- lines -------------------------------------------------------------------------------------------------------------------

    def serve(self, path: str) -> None:
        """At the end of an entry: let the jobs in the line of a room that has changed go on, as far as they can."""
        room, wait_ms = self._rooms.by_path.get(path), None
        if room is None:
            return
        while (job := room.first) is not None:
            if self._entry.work_left <= 0:
                wait_ms = SLICE_EVERY_MS
                break
            if job.progress.is_stalled:
                if self._stays_stalled(job):
                    break
                self._entry.effects.work += _JOB_WORK
                self._rooms.unstall(job)
                self.serve(job.progress.room)
            elif not self._rooms.takes_turns(job.route):
                self._entry.effects.work += _JOB_WORK
                self._end_claims(job)
                self._rooms.stall(job)
            elif (obstacle := self._find_obstacle(job)) is None:
                self._give_turn_in_order(job)
            elif obstacle.path != path:
                self._move_in_order(job, obstacle)
            else:
                if obstacle.need is None:
                    self._end_claims(job)
                wait_ms = obstacle.wait_ms
                break
        self._rooms.sleep(room, wait_ms)

    def _stays_stalled(self, job: Job) -> bool:
        if job.progress.behind:
            return self._names.look_up(job.progress.behind) is not None
        return not self._rooms.takes_turns(job.route)

    def _find_obstacle(self, job: Job) -> Obstacle | None:
        """Return what keeps a job from getting a turn; its present room, if that does."""
        needs, progress, lot_path = job.terms.needs, job.progress, job.queue.path
        self._entry.effects.work += _work_of(job)
        if path := self._rooms.find_pause(needs):
            return Obstacle(path)
        if progress.room.startswith(CONTEST) and self._rooms.is_claimed(progress.room):
            return Obstacle(progress.room)
        if job.terms.ordered and self._tables.has_pieces_for(lot_path, needs[0].path):
            return Obstacle(needs[0].path)
        for index, need in sorted(enumerate(needs), key=lambda each: each[1].path != progress.room):
            wait_ms = self._ms_until_turn(job, index)
            if wait_ms != 0:
                return Obstacle(need.path, index, wait_ms)
            if self._is_behind_in_line(job, index):
                return Obstacle(need.path, index)
        return None

    def _is_behind_in_line(self, job: Job, index: int) -> bool:
        """Whether another job has an earlier place for a need that this one does not claim."""
        room = self._rooms.by_path.get(job.terms.needs[index].path)
        if room is None or index < job.progress.claims:
            return False
        first = room.first
        return first is not None and first.progress.place < job.progress.place

    def _ms_until_turn(self, job: Job, index: int) -> int | None:
        """Return in how long a need of a job has capacity for its turn, as `wait_ms` does."""
        need = job.terms.needs[index]
        own = need.amount if index < job.progress.claims else 0
        return self.wait_ms(need, own=own, ahead_ms=CALL_AHEAD_MS, arrives_later=self._rooms.has_delayed_turns(job.route))

    def wait_ms(self, need: Need, *, own: int = 0, ahead_ms: int = 0, arrives_later: bool = False) -> int | None:
        """Return in how long a need has capacity that no other job claims.  0: it has.  None: only when something is released.

        `own`: the amount that the job itself claims.  `ahead_ms`: a rate has capacity this much earlier.
        `arrives_later`: the job needs seconds to reach a worker, so only the pace of a rate counts, and not its bucket.
        """
        room = self._rooms.by_path.get(need.path)
        claimed, firm = (0, 0) if room is None else (room.claimed - own, room.firm - own)
        if need.kind != RATE:
            return 0 if self._rooms.free(need) - claimed >= need.amount else None
        bucket = self._rooms.bucket(need)
        amount = min(need.amount, bucket.burst)
        paced_ms = self._rooms.pace(need, bucket).ms_until(amount * bucket.per_ms)
        if arrives_later and not firm and not bucket.wanted:
            return max(0, paced_ms - ahead_ms)
        wait_ms = max(0, paced_ms - ahead_ms, bucket.ms_until((bucket.wanted + firm + amount) * bucket.per_ms) - ahead_ms)
        return None if wait_ms and firm + amount > bucket.burst else wait_ms

    def _join_first_line(self, job: Job) -> None:
        self._names.will_change(job.name, job)
        progress = job.progress
        if not progress.rank:
            progress.rank = progress.place = self._timers.new_number()
        progress.in_rate_lane = self.takes_rate_lane(job.terms.needs, job.terms.route)
        obstacle = self._find_obstacle(job)
        job.queue.first = job
        self._lock_order.add(job)
        # A job without an obstacle gets its turn when that line is served.
        self._rooms.join_line(job.terms.needs[0].path if obstacle is None else obstacle.path, job)

    def _leave_line(self, job: Job) -> None:
        self._end_claims(job)
        self._rooms.leave_line(job)
        job.queue.first = None
        self._lock_order.remove(job)

    def _move(self, job: Job, obstacle: Obstacle) -> None:
        """Move a job to another line.  From its first move back to an earlier need on, it competes for its needs."""
        self._names.will_change(job.name, job)
        progress = job.progress
        left = [index for index, need in enumerate(job.terms.needs) if need.path == progress.room]
        self._rooms.leave_line(job)
        if obstacle.need is not None and (progress.contested or (left and obstacle.need < left[0])):
            progress.contested = tuple(sorted({*progress.contested, *left, obstacle.need}))
            progress.moves += len(left)
            self._compete(job, obstacle.need)
        else:
            self._end_claims(job)
            self._rooms.join_line(obstacle.path, job)

    def _compete(self, job: Job, awaited: int) -> None:
        """Only one job of a contest waits for a need, and the others wait behind it.

        Otherwise each start would move all of them, and they would claim every permit of one limit while they wait for a scarce
        one.

        After `MOVES_MAX` moves, the first job in the line *collects*: it claims its earlier needs while it waits.  It collects for
        as long as it had already waited, from `COLLECT_MS_MIN` to `COLLECT_MS_MAX`.  Then its claims end, and it starts again after
        as many moves.  So the time doubles with each attempt, until it outlasts the running tasks or reaches that limit.  A job
        that finds a pause ends its claims (`serve`).

        For example, a job needs the limits `database` and `storage`, with one permit each, and other tasks keep both busy.  When
        `database` is free, `storage` is taken, so the job moves to the line of `storage`.  When `storage` is free, `database` is
        taken again.  The job moves back, and now competes.  At its next move to `storage`, it collects: it claims `database`, which
        stays idle until `storage` is free.  Then the job gets its turn.
        """
        progress, contest = job.progress, contest_path(job)
        if contest != progress.contest and self._rooms.is_claimed(contest):
            progress.moves = 0
            self._end_claims(job)
            self._rooms.join_line(contest, job)
            return
        path = job.terms.needs[awaited].path
        self._rooms.join_line(path, job)
        count = awaited if progress.moves >= MOVES_MAX and self._rooms.by_path[path].first is job else 0
        self._claim(job, count, is_firm=count > 0, contest=contest)
        if not count:
            job.collecting = self._cancel(job.collecting)
        elif job.collecting is None:
            patience_ms = min(COLLECT_MS_MAX, max(COLLECT_MS_MIN, self._entry.time_ms - job.since_ms))
            job.collecting = self._timers.set(self._entry.time_ms + patience_ms, partial(self._stop_collecting, job))

    def _stop_collecting(self, job: Job) -> None:
        self._names.will_change(job.name, job)
        self._timers.count_as(_work_of(job))
        job.collecting, job.progress.moves = None, 0
        self._end_claims(job)

    # --- the order at a lock -----------------------------------------------------------------------------------------------------

    def _give_turn_in_order(self, job: Job) -> None:
        """Give a turn to a job whose needs have capacity, or in its place to an earlier job that needs the same lock.

        The jobs of one lock can be in different queues, and wait in different lines.  So the oldest earlier job that has capacity,
        too, gets the turn.  If an earlier job has a turn on the same route, this one waits until that turn ends.  If that turn is
        on another route, which may have no workers, this one waits only until the claim ends.

        The jobs of other groups are left out, so that tenants still alternate.  The search ends after `LOCK_ORDER_WORK_MAX`.
        """
        if self._entry.version >= VERSION_LOCK_ORDER:
            self._end_claims(job)  # An earlier job may use what this one has collected.
        earlier = self._earlier_than(job, job.terms.needs)
        if earlier is None:
            self._give_turn(job, is_probe=False)
        else:
            self._give_way(job, earlier)

    def _move_in_order(self, job: Job, obstacle: Obstacle) -> None:
        """A job leaves the line of a lock only after the earlier ones.  Otherwise it would collect its needs in vain."""
        present = tuple(need for need in job.terms.needs if need.path == job.progress.room)
        earlier = self._earlier_than(job, present)
        if earlier is None:
            self._move(job, obstacle)
        else:
            self._give_way(job, earlier)

    def _give_way(self, job: Job, earlier: ListedJob) -> None:
        self._end_claims(job)
        waits_at_lock = job.progress.room == earlier.lock
        if earlier.job.delivery is None:
            self._give_turn(earlier.job, is_probe=False)
            if not (waits_at_lock and earlier.is_without_group):
                self._lose_place(job)  # Otherwise its group would get one turn after the other.
        elif waits_at_lock:
            self._rooms.stall(job, behind=earlier.job.name)
        else:
            self._move(job, Obstacle(earlier.lock))  # Here it would stall jobs that do not need the lock.

    def _lose_place(self, job: Job) -> None:
        self._leave_line(job)
        job.progress.rank = 0
        self._join_first_line(job)

    def _earlier_than(self, job: Job, needs: tuple[Need, ...]) -> ListedJob | None:
        return self.find_earlier(job.arrival, needs, group=job.terms.group, route=job.whole_route)

    def find_earlier(self, arrival: tuple[int, int], needs: tuple[Need, ...], *, group: str, route: str) -> ListedJob | None:
        """Return the oldest job that gets a lock before a job that could have these needs now.  `route`: its `whole_route`."""
        if self._entry.version < VERSION_LOCK_ORDER:
            return None
        work = 0
        held_up = set()  # the other routes in which an earlier job has a turn
        for listed in self._lock_order.before(arrival, needs, group):
            earlier = listed.job
            work += _work_of(earlier)
            self._entry.effects.work += _work_of(earlier)
            if earlier.whole_route not in held_up and self._goes_first(earlier, needs, route):
                return listed
            if earlier.delivery is not None:
                held_up.add(earlier.whole_route)
            if work >= LOCK_ORDER_WORK_MAX:
                break
        return None

    def _goes_first(self, earlier: Job, needs: tuple[Need, ...], route: str) -> bool:
        """A job can be overtaken while it waits for another need, or for another route, which may have no workers."""
        if not earlier.terms.ordered:
            return False
        has_same_route = earlier.whole_route == route
        if earlier.delivery is not None:
            return has_same_route
        if not has_same_route and not self._rooms.takes_turns(earlier.route):
            return False
        return self._has_capacity(earlier, first_at={need.path for need in needs})

    def _has_capacity(self, job: Job, *, first_at: set[str]) -> bool:
        """Whether a job could get its turn if it were the first in these lines."""
        needs = job.terms.needs
        if self._rooms.find_pause(needs) or self._tables.has_pieces_for(job.queue.path, needs[0].path):
            return False
        for index, need in enumerate(needs):
            if self._ms_until_turn(job, index) != 0:
                return False
            if need.path not in first_at and self._is_behind_in_line(job, index):
                return False
        return True

    # --- turns and claims --------------------------------------------------------------------------------------------------------

    def _give_turn(self, job: Job, *, is_probe: bool) -> None:
        """Give the next job of a queue its turn."""
        queue, progress, now_ms = job.queue, job.progress, self._entry.time_ms
        self._names.will_change(job.name, job)
        self._entry.effects.work += _work_of(job)
        self._stop_waiting(job)
        self._add_called(job)
        self._tables.deliver(self._tables.lot_for_update(queue), queue, job)
        progress.called_ms, progress.is_probe = now_ms, is_probe
        if not is_probe:
            self._claim_for_turn(job)
        self.advance(queue)

    def _claim_for_turn(self, job: Job) -> None:
        """Claim all needs of a job.  Firm claims last twice as long as its last trip, so that it arrives before they end."""
        needs, progress = job.terms.needs, job.progress
        rates = [need for need in needs if need.kind == RATE]
        is_lane_delayed = self._rooms.has_delayed_turns(job.route)
        for need in rates:
            self._rooms.charge_pace(need)
            if is_lane_delayed and self._has_sleepers(job.route, need):
                self._rooms.charge_pace(need)  # At half the pace, other messages get between the turns, and fewer processes sleep.
        is_firm = self._gets_firm_claims(job)
        self._claim(job, len(needs), is_firm=is_firm)
        # Behind delayed turns, this one would not arrive before its claims end.  They would only keep locks and permits idle.
        claims_in_vain = is_lane_delayed and len(rates) < len(needs)
        if claims_in_vain and not progress.misses and self._can_be_delayed(job):
            self._delay(job)
            return
        claim_ms = job.terms.claim_ms
        if is_firm:
            claim_ms = max(claim_ms, min(CLAIM_MS_MAX, 2 * progress.trip_ms))
        job.timer = self._timers.set(self._entry.time_ms + claim_ms, partial(self._on_timer, job))

    def _gets_firm_claims(self, job: Job) -> bool:
        progress = job.progress
        if max(progress.misses, progress.early_returns) >= RATE_MISSES_MAX:
            return True
        if progress.misses < MISSES_MAX:
            return False
        if not progress.in_rate_lane:
            return True
        # This lane has many turns at a time, whose firm claims could keep all permits of a limit idle.
        return not any(self._rooms.firm_claims(need.path) for need in job.terms.needs)

    def _has_sleepers(self, route: str, rate: Need) -> bool:
        """Whether a job of a lane sleeps before it asks again, or any job after it was granted this rate.

        A lane with delayed turns then gets turns at half the pace.  At the full pace, all processes would end up asleep.  With no
        turns at all, blocks of turns would alternate with blocks of other messages, and each would get only half of the time.
        """
        if self._rooms.paused_ms(delayed_path(route)):
            return True
        return self._rooms.bucket(rate).ms_until(0) > CALL_AHEAD_MS  # Even a turn that arrives at once sleeps that long.

    def takes_rate_lane(self, needs: tuple[Need, ...], route: str) -> bool:
        """Whether the turns of a job take their route's lane for rates.

        The lane counts as a route of its own, so the late turn of a lock does not stop the jobs with a rate.
        """
        if self._entry.version < VERSION_RATE_LANES or not route:
            return False
        return any(need.kind == RATE for need in needs)

    def _can_be_delayed(self, job: Job) -> bool:
        progress = job.progress
        if not progress.in_rate_lane or progress.is_delayed or progress.is_firm:
            return False
        return self._rooms.delayed_turns(job.route) < DELAYED_TURNS_MAX

    def _delay(self, job: Job) -> None:
        """Let a turn keep the claims on its rates, and end the others.  It is late `DELAYED_MS_MAX` later.

        If a lane has `DELAYED_TURNS_MAX` delayed turns, further ones are late at once.
        """
        self._claim(job, len(job.terms.needs), is_firm=False, is_delayed=True)
        job.timer = self._timers.set(self._entry.time_ms + DELAYED_MS_MAX, partial(self._on_timer, job))

    def _add_called(self, job: Job) -> None:
        job.queue.called[job.id] = job
        self._lock_order.add(job)
        if job.done:
            self._by_done.setdefault(job.done, set()).add(job)

    def _remove_called(self, job: Job) -> None:
        del job.queue.called[job.id]
        self._lock_order.remove(job)
        self._entry.awaited_locks.wake_jobs(job.name)
        if job.done:
            self._by_done[job.done].remove(job)
            if not self._by_done[job.done]:
                del self._by_done[job.done]

    def _end_claims(self, job: Job) -> None:
        self._names.will_change(job.name, job)
        if job.progress.claims or job.progress.contest:
            job.collecting = self._cancel(job.collecting)
            self._claim(job, 0, is_firm=False)

    def _claim(self, job: Job, count: int, *, is_firm: bool, is_delayed: bool = False, contest: str = "") -> None:
        """Let a job claim its first `count` needs and a contest, instead of what it has claimed."""
        self._count_claims(job, sign=-1)
        job.progress.claims = count
        job.progress.is_firm = is_firm
        job.progress.is_delayed = is_delayed
        job.progress.contest = contest
        self._count_claims(job, sign=1)

    def _count_claims(self, job: Job, *, sign: int) -> None:
        for path, amount in _claims_of(job):
            self._rooms.touch(path).claimed += sign * amount
        for path, amount in _firm_claims_of(job):
            self._rooms.touch(path).firm += sign * amount

    def _cancel(self, timer: Timer | None) -> Timer | None:
        if timer is not None:
            self._timers.cancel(timer)
        return None

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def state(self) -> list[Any]:
        return [job_state(job) for _, job in self._names.of_type(Job)]

    def row(self, path: str, job: Job) -> tuple[JobRow, int]:
        return job_row(job)

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[JobRow] = decode(_decode_jobs, rows)
        for row in found:
            queue, lot = _restored_queue(self._tables, row.path, row.key), self._tables.restored(row.path)
            job = queue.pieces[row.piece.id] = Job(row.piece.id, row.number, queue, row.terms, row.progress)
            restore_piece(job, row.piece)
            job.done, job.label, job.title = row.done, row.label, row.title
            if job.delivery is None:
                self._start_waiting(job)
            elif not job.expired:
                self._add_called(job)
            self._tables.restore_message(lot, queue, job)
            if row.piece.timer is not None:
                job.timer = self._timers.restore(row.piece.timer, partial(self._on_timer, job))
            if row.collecting is not None:
                job.collecting = self._timers.restore(row.collecting, partial(self._stop_collecting, job))
            if job.progress.room:
                queue.first = job
                self._lock_order.add(job)
                with self._rooms.restored(job.progress.room).changing(job) as line:
                    line.add(job)
            if job.progress.is_stalled:
                self._rooms.restored(job.stalled_in).heads.add((job.progress.rank, job))
            if job.progress.is_late:
                self._rooms.restored(job.route).late += 1
            for path, amount in _claims_of(job):
                self._rooms.restored(path).claimed += amount
            for path, amount in _firm_claims_of(job):
                self._rooms.restored(path).firm += amount
            self.needs_bytes += job.needs_bytes
            self._names.restore(job.name, job)
        return len(found)


class JobQueues(WithoutHolders):
    """Writes what belongs to a queue of jobs, and not to one of its jobs, to snapshots."""

    __slots__ = ("_names", "_tables")

    named = JobQueue
    operations: Mapping[type[Any], OperationHandler] = {}
    queries: Mapping[type[Any], QueryHandler] = {}
    watched: Mapping[str, StateOf] = {}

    def __init__(self, context: Context, tables: ParkingTables) -> None:
        self._names = context.names
        self._tables = tables

    def state(self) -> list[Any]:
        return [(name, queue.lock_path, queue.doubted) for name, queue in self._names.of_type(JobQueue)]

    def row(self, path: str, queue: JobQueue) -> tuple[JobQueueRow, int]:
        return JobQueueRow(queue.path, queue.key, queue.lock_path, queue.doubted), len(path) + len(queue.lock_path)

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[JobQueueRow] = decode(_decode_queues, rows)
        for row in found:
            queue = _restored_queue(self._tables, row.path, row.key)
            queue.lock_path, queue.doubted = row.lock_path, row.doubted
            self._names.restore(queue.name, queue)
        return len(found)


def _work_of(job: Job) -> int:
    """Return as how many changed items a step of a job counts."""
    return _JOB_WORK + 2 * len(job.terms.needs)


def _claims_of(job: Job) -> list[tuple[str, int]]:
    """Return the rooms that a job claims, with the amounts."""
    if job.progress.is_delayed:
        rates = [(need.path, need.amount) for need in job.terms.needs if need.kind == RATE]
        return [*rates, (job.route, 1), (delayed_path(job.route), 1)]
    claims = [(need.path, need.amount) for need in job.terms.needs[: job.progress.claims]]
    other = job.route if claims and job.delivery is not None else job.progress.contest
    return [*claims, (other, 1)] if other else claims


def _firm_claims_of(job: Job) -> list[tuple[str, int]]:
    """A firm claim stops a rate for a whole trip.  So a turn in a lane for rates has one only if it was often too early."""
    progress = job.progress
    if not progress.is_firm:
        return []
    if not progress.in_rate_lane or job.delivery is None or progress.early_returns >= RATE_MISSES_MAX:
        return _claims_of(job)
    return [(need.path, need.amount) for need in job.terms.needs if need.kind != RATE]


def _restored_queue(tables: ParkingTables, path: str, key: str) -> JobQueue:
    """Return a queue during a restore.  The rows of its jobs can come before its own."""
    lot = tables.restored(path)
    if key not in lot.queues:
        lot.add(JobQueue(path, key))
    queue = lot.queues[key]
    assert isinstance(queue, JobQueue), "a key has one kind of queue"
    return queue
