"""`AcquireAll`: grants all needs of a job, or says what is in the way and parks it.  `scheduler` gives parked jobs their turns.

Rules:
- Only this starts jobs: it grants their needs, and charges their rates.  It checks the real locks, semaphores and rate limiters, so
  turns and claims decide only about the order, and no rule of `scheduler` can exceed a limit.
- Only real holders make a need "full".  So a task that skips at a full limit still waits for a claim, a rate or a pause.
- A job that has a turn gives way only to firm claims.  A new job also gives way to all claims, to the lines, to its own queue,
  and to the earlier jobs of its locks.
- A turn ends when its job starts, is parked again, or is done.  Otherwise it stays for its grace period, without its claims.
- A job that is too early for a rate sleeps if its client can.  It holds its locks and permits only for the last `DELAY_MS_MAX`.
- A job that comes back and is parked again keeps its place.  If its turn is forgotten, it goes to the front of its queue.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Any

from msgspec.structs import replace

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import CALL_AHEAD_MS, KEYS_RECHECKED_MAX, NEEDS_BYTES_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.resources import OperationHandler
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.locks.claims import owner_of
from coord_core.machine.locks.limiters import Limiter, Limiters, check_rate
from coord_core.machine.locks.locks import Lock, Locks
from coord_core.machine.locks.semaphores import Semaphore, Semaphores, check_permits
from coord_core.machine.lost_runs.runs import Runs, check_will
from coord_core.machine.parking.jobs import Job, JobQueue, Progress, route_path, terms_of
from coord_core.machine.parking.key_queues import KeyQueue, Lot, Piece
from coord_core.machine.parking.parking import Parking
from coord_core.machine.parking.parking_queries import check_message, check_names, size_of
from coord_core.machine.pending.pending import Pending
from coord_core.machine.values.values import Values
from coord_core.protocol.base import PATH_BYTES_MAX, Owner
from coord_core.protocol.jobs import (
    CLAIM_MS_MAX,
    DELAY_MS_MAX,
    JOBS_WAITING_MAX,
    LABELS_MAX,
    LOCK,
    MOMENTS_MAX,
    NEEDS_MAX,
    PAUSES_MAX,
    PERMITS,
    RATE,
    AcquireAll,
    AllGranted,
    Blocked,
    Expire,
    Expired,
    Need,
    Recheck,
    Rechecked,
    Wait,
)
from coord_core.protocol.limiters import RateAcquire
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.parking import GRACE_MS_MAX, PIECE_KEY_BYTES_MAX
from coord_core.protocol.results import Failed, NotGranted
from coord_core.protocol.semaphores import SemaphoreAcquire
from coord_core.protocol.unions import Result
from coord_core.protocol.values import ValueDelete
from coord_core.types import FencingToken, LogIndex, RequestNumber

_DONE = Blocked("done")

#: The reasons for which a job only has to wait for some time.
_TIMED = ("rate", "paused")


class Admission:
    __slots__ = (
        "_acquire",
        "_entry",
        "_limiters",
        "_locks",
        "_names",
        "_parking",
        "_pending",
        "_rooms",
        "_runs",
        "_scheduler",
        "_semaphores",
        "_tables",
        "_values",
    )

    def __init__(
        self,
        context: Context,
        parking: Parking,
        locks: Locks,
        semaphores: Semaphores,
        limiters: Limiters,
        values: Values,
        pending: Pending,
        runs: Runs,
    ) -> None:
        self._pending, self._runs = pending, runs
        self._entry, self._names = context.entry, context.names
        self._parking, self._tables, self._rooms, self._scheduler = parking, parking.tables, parking.rooms, parking.scheduler
        self._locks, self._semaphores, self._limiters, self._values = locks, semaphores, limiters, values
        self._acquire = {**locks.operations, **semaphores.operations}

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]:
        return {AcquireAll: self._acquire_all, Recheck: self._recheck, Expire: self._expire}

    def _acquire_all(self, attachment: Attachment, request: RequestNumber, operation: AcquireAll) -> Result:
        if attachment.detached is not None:
            return failures.invalid("session", "is detached, and cannot take the needs of a job")
        owner = owner_of(attachment, operation.owner)
        if isinstance(owner, Failed):
            return owner
        failure = _check(operation) or check_will(operation.will) or self._check_paths(operation)
        lot = failure or self._names.find(operation.path, Lot)
        if isinstance(lot, Failed):
            return lot
        mark = self._values.read(operation.done) if operation.done else None
        if isinstance(mark, Failed):
            return mark
        queue, turn = _queue(lot, operation.key), _piece(lot, operation.turn, operation.id)
        if queue is not None and not isinstance(queue, JobQueue):
            return failures.invalid("key", "has pieces that wait for one lock")
        if isinstance(turn, Job) and turn.id in turn.queue.called:
            self._scheduler.came_back(turn)
        if mark is not None and mark.version:
            self._end_turn(lot, operation)
            return _DONE
        if operation.called and (served := self._find_server(operation)) is not None:
            self._end_turn(lot, operation)
            return served
        if operation.in_order and (replaced := self._refuse_outdated(operation)) is not None:
            self._end_turn(lot, operation)
            return replaced
        for need in operation.needs:
            self._adjust(need)
        answer = self._find_copy(operation) or self._decide(operation, lot, queue)
        if isinstance(answer, AllGranted):
            if (failure := self._grant(attachment, request, operation, answer)) is None:
                self._end_turn(lot, operation)
            return failure or answer
        if answer.sleep_ms:
            if isinstance(turn, Job) and turn.id in turn.queue.called:
                self._scheduler.let_sleep(turn, answer.sleep_ms)
            return answer
        wait = operation.wait
        waiting = 0 if queue is None else len(queue.waiting) - _is_waiting(queue.pieces.get(operation.id))
        answer = replace(answer, waiting=waiting)
        if wait is None or answer.reason == "copy" or self._is_queue_full(operation, wait, queue, answer):
            return answer
        return self._park(operation, wait, lot, answer.reason) or replace(answer, is_parked=True)

    # --- deciding ----------------------------------------------------------------------------------------------------------------

    def _adjust(self, need: Need) -> None:
        """Let the numbers of the latest caller apply."""
        if need.kind == PERMITS:
            self._semaphores.adjust(need.path, need.limit)
        elif need.kind == RATE:
            self._limiters.adjust(need.path, (need.permits, need.per_ms, need.limit))

    def _find_server(self, operation: AcquireAll) -> Blocked | None:
        """Return the answer if the last run under the job's first need has done its work."""
        path = operation.needs[0].path
        server = self._locks.last_runs.find_server(path, operation.called)
        return None if server is None else Blocked("served", path, server)

    def _refuse_outdated(self, operation: AcquireAll) -> Blocked | None:
        """Return the answer if a later call has replaced the job."""
        if operation.queued is None:
            return None
        successor = self._pending.refuse(*operation.queued, operation.owner.label)
        return None if successor is None else Blocked("replaced", holder=Owner("", 0, successor))

    def _find_copy(self, operation: AcquireAll) -> Blocked | None:
        """Return the answer if a copy of the job runs.  If that leaves no capacity, the job can wait for it as for any holder."""
        if operation.own_lock and self._names.look_up(operation.own_lock) is not None:
            return Blocked("copy", operation.own_lock, self._holder(operation.own_lock, None))
        if not (operation.checks_label and operation.needs and (first := operation.needs[0]).kind == PERMITS):
            return None
        holder = self._holder(first.path, operation.owner.label)
        if holder is None or holder.label != operation.owner.label:
            return None
        return Blocked("copy" if self._rooms.free(first) >= first.amount else "full", first.path, holder)

    def _holder(self, path: str, label: str | None) -> Owner | None:
        """Return the holder of a lock, or the holder of a semaphore with this label, or else its oldest."""
        found = self._names.look_up(path)
        if isinstance(found, Lock):
            last = found.holder or found.closed
            return None if last is None else last.owner
        if not isinstance(found, Semaphore) or not found.holders:
            return None
        self._entry.effects.effort += 0 if label is None else len(found.holders) // 16
        owners = () if label is None else (claim.owner for claim in found.holders.values() if claim.owner.label == label)
        return next(iter(owners), next(iter(found.holders.values())).owner)

    def _decide(self, operation: AcquireAll, lot: Lot | None, queue: JobQueue | None) -> AllGranted | Blocked:
        needs, rooms = operation.needs, self._rooms
        for need in needs:
            if need.kind != RATE and rooms.free(need) < need.amount:
                return Blocked("full", need.path, self._holder(need.path, None))
        if path := rooms.by_path and rooms.find_pause(needs):
            return Blocked("paused", path)
        if operation.wait is not None and operation.wait.replace:
            return Blocked("parked", needs[0].path)
        if operation.turn or operation.overtakes:
            return self._decide_with_turn(operation)
        if lot is not None and (behind := self._find_earlier_jobs(operation, lot, queue)) is not None:
            return behind
        for need in needs:
            if not self._has_capacity_for_new_job(operation, need):
                return _blocked_by(need)
        return self._find_earlier_job_of_lock(operation) or AllGranted(FencingToken(self._entry.index))

    def _has_capacity_for_new_job(self, operation: AcquireAll, need: Need) -> bool:
        room = self._rooms.by_path.get(need.path)
        if room is None:
            return need.kind != RATE or self._scheduler.wait_ms(need) == 0
        if need.kind == RATE and self._rooms.has_delayed_turns(self._lane_of(operation)):
            # The turns are behind this job in the broker.  Until they arrive, a full bucket loses permits.
            bucket = self._rooms.bucket(need)
            if bucket.ms_until((bucket.burst + bucket.wanted + room.firm) * bucket.per_ms) == 0:
                return True
        return not room.heads and self._scheduler.wait_ms(need) == 0

    def _lane_of(self, operation: AcquireAll) -> str:
        for_rates = self._scheduler.takes_rate_lane(operation.needs, operation.route)
        return route_path(operation.path, operation.route, for_rates=for_rates)

    def _has_slow_turns(self, operation: AcquireAll) -> bool:
        lane = self._lane_of(operation)
        return self._rooms.is_slow(lane) or self._rooms.has_delayed_turns(lane)

    def _decide_with_turn(self, operation: AcquireAll) -> AllGranted | Blocked:
        """Decide about a job that gives way only to firm claims.

        If it is up to `DELAY_MS_MAX` too early for a rate, it is charged as of its start, and its process sleeps until then.  So a
        rate of 100 a second is reached with a burst of 1.

        If it is earlier, its process sleeps and asks again.  A longer delay of the grant would save that request.  But the process
        would then hold locks and permits that others could use, and could start during a pause.  If the process cannot sleep long
        enough, the job is parked again.
        """
        delays_ms = {need.path: self._delay_ms(need) for need in operation.needs if need.kind == RATE}
        delay_ms = max(delays_ms.values(), default=0)
        for need in operation.needs:
            if need.kind != RATE and self._rooms.free(need) < self._with_firm_claims(need):
                return _blocked_by(need)
            if need.kind == RATE and delays_ms[need.path] > DELAY_MS_MAX:
                sleep_ms = delay_ms - CALL_AHEAD_MS if delay_ms <= operation.sleep_ms_max else 0
                return Blocked("rate", need.path, sleep_ms=sleep_ms)
        return AllGranted(FencingToken(self._entry.index), delay_ms)

    def _delay_ms(self, rate: Need) -> int:
        """Return in how long a rate allows the start of a job that has a turn."""
        bucket = self._rooms.bucket(rate)
        return bucket.ms_until((bucket.wanted + self._with_firm_claims(rate)) * bucket.per_ms)

    def _with_firm_claims(self, need: Need) -> int:
        return need.amount + self._rooms.firm_claims(need.path)

    def _find_earlier_job_of_lock(self, operation: AcquireAll) -> Blocked | None:
        """Return the answer if a new job has to wait behind one of another key that needs the same lock."""
        arrival = self._entry.index, self._entry.index
        group = "" if operation.wait is None else operation.wait.group
        route = route_path(operation.path, operation.route)
        earlier = self._scheduler.find_earlier(arrival, operation.needs, group=group, route=route)
        return None if earlier is None else Blocked("parked", earlier.lock)

    def _find_earlier_jobs(self, operation: AcquireAll, lot: Lot, queue: JobQueue | None) -> Blocked | None:
        """Return the answer if a new job has to wait behind those of its own key."""
        if not operation.needs:
            return None
        path = operation.needs[0].path
        if operation.ordered and self._tables.has_pieces_for(operation.path, path):
            return Blocked("parked", path)
        if queue is None:
            return None
        if operation.ordered:
            is_behind = bool(queue.waiting or queue.called)
        else:
            is_behind = bool(queue.waiting) and not self._has_slow_turns(operation)
        if not (is_behind or (operation.id in queue.pieces and not queue.pieces[operation.id].expired)):
            return None
        reason, awaited = self._parking.awaited_by(queue)
        return Blocked(reason if reason in _TIMED else "parked", awaited or path)

    # --- granting ----------------------------------------------------------------------------------------------------------------

    def _grant(self, attachment: Attachment, request: RequestNumber, operation: AcquireAll, answer: AllGranted) -> Failed | None:
        needs = (*operation.needs, Need(LOCK, operation.own_lock)) if operation.own_lock else operation.needs
        if (failure := self._names.check_capacity(len(needs), PATH_BYTES_MAX * len(needs))) is not None:
            return failure
        for part, need in enumerate(needs):
            if need.kind == RATE:
                if need.path in self._rooms.by_path and self._counts_as_turn(operation):
                    self._rooms.charge_pace(need)
                self._limiters.charge(need.path, self._rooms.bucket(need), need.amount, answer.delay_ms)
            else:
                acquire = _acquire_of(need, operation.owner)
                granted = self._acquire[type(acquire)](attachment, request_of_part(request, part), acquire)
                assert not isinstance(granted, Failed | NotGranted | None), "it has capacity, and its path was checked"
        if operation.queued is not None:
            self._values.delete(ValueDelete(*operation.queued))
            self._pending.on_started(*operation.queued, operation.owner.label, in_order=operation.in_order)
        if operation.will is not None:
            self._runs.start(attachment, request, operation)
        return None

    def _counts_as_turn(self, operation: AcquireAll) -> bool:
        """Whether a start postpones the next turns of its rates.  Not if it uses what delayed turns have left unused."""
        return not operation.turn and not self._rooms.has_delayed_turns(self._lane_of(operation))

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> None:
        """Release what a cancelled request was granted.  Its rates are not given back."""
        # A `Cancel` that is sent again can acknowledge the answer, which is forgotten then.
        if type(attachment.window.answers.get(request)) is AllGranted or request not in attachment.window.answers:
            self._runs.on_cancel(attachment, request)
            for part in range(1, NEEDS_MAX + 1):  # The first need is held like that of any other request.
                number = request_of_part(request, part)
                if not self._locks.withdraw(attachment, number, answer):
                    self._semaphores.withdraw(attachment, number, answer)
            attachment.window.settle(request, answer)

    def _end_turn(self, lot: Lot | None, operation: AcquireAll) -> None:
        if operation.turn and lot is not None and (queue := self._take_out(lot, operation.turn, operation)) is not None:
            self._parking.go_on(lot, queue, probes=True)
            self._tables.drop_if_empty(operation.path, lot)

    def _take_out(self, lot: Lot, key: str, operation: AcquireAll) -> KeyQueue | None:
        """Remove the job from the queue of a key, and return that queue; None if it is not there.

        If the job needs less than when it was parked, the next job is checked, too, as after `Recheck`.  This also covers a changed
        function for a key or a cost.  The checks stop at the first job that still has all its needs.  Otherwise each deploy would
        send whole backlogs through the broker.
        """
        piece = _piece(lot, key, operation.id)
        if piece is None:
            return None
        queue = lot.queues[key]
        self._parking.remove(lot, queue, piece)
        if isinstance(piece, Job) and not _has_all(operation.needs, piece.terms.needs):
            piece.queue.doubted = self._entry.index
        elif isinstance(piece, Job) and piece.number < piece.queue.doubted:
            piece.queue.doubted = LogIndex(0)
        return queue

    # --- parking -----------------------------------------------------------------------------------------------------------------

    def _is_queue_full(self, operation: AcquireAll, wait: Wait, queue: JobQueue | None, answer: Blocked) -> bool:
        if queue is None or answer.waiting < wait.waiting_max or operation.turn or operation.id in queue.pieces:
            return False
        return answer.reason not in _TIMED and self._parking.awaited_by(queue)[0] not in _TIMED

    def _park(self, operation: AcquireAll, wait: Wait, lot: Lot | None, reason: str) -> Failed | None:
        entry, keys = self._entry, dict.fromkeys((operation.turn, operation.key))
        if _is_waiting(_piece(lot, operation.key, operation.id)) and not wait.replace:
            if operation.turn != operation.key:
                self._end_turn(lot, operation)
            return None
        terms = terms_of(operation, wait)
        failure = self._tables.check_capacity(lot, size_of(operation.id, wait.message))
        size = self._scheduler.needs_bytes + terms.size + len(wait.done) + len(wait.label) + len(wait.title)
        if size > NEEDS_BYTES_MAX:
            failure = failures.over_limit("bytes of the needs of all parked jobs", NEEDS_BYTES_MAX, size)
        failure = failure or self._names.check_capacity(3, 4 * PATH_BYTES_MAX)  # for the lot, the queue and the job
        found = failure or lot or self._tables.create(operation.path)
        if isinstance(found, Failed):
            return found
        lot, former = found, next(filter(None, (_piece(found, key, operation.id) for key in keys)), None)
        left = [queue for key in keys if (queue := self._take_out(lot, key, operation)) is not None]
        queue = self._tables.job_queue(lot, operation.path, operation.key)
        job = Job(operation.id, entry.index, queue, terms, Progress())
        job.since_ms, job.grace_ms, job.done, job.label = entry.time_ms, wait.grace_ms, wait.done, wait.label
        job.title = wait.title
        if former is not None and not former.expired:
            job.position, job.since_ms = former.position, former.since_ms
            if isinstance(former, Job):
                job.progress = self._progress_after(former, reason)
        elif operation.turn:
            job.position = LogIndex(0)
        self._scheduler.add(job, wait.message, wait.wait_ms)
        for each in dict.fromkeys((*left, queue)):
            self._parking.go_on(lot, each, probes=each is not queue)
        return None

    def _progress_after(self, former: Job, reason: str) -> Progress:
        """Return the progress of a job that is parked again.  `reason`: that of `Blocked`."""
        progress = replace(former.progress, contested=(), moves=0)  # Its needs may be others now.
        if former.delivery is None or progress.is_probe:
            return progress
        progress.trip_ms = self._entry.time_ms - progress.called_ms
        if progress.in_rate_lane and reason == "rate":
            progress.early_returns += 1
        else:
            progress.misses += 1
        return progress

    def _recheck(self, attachment: Attachment, request: RequestNumber, operation: Recheck) -> Result:
        lot = self._names.find(operation.path, Lot)
        if lot is None or isinstance(lot, Failed):
            return lot or Rechecked("")
        for count, (key,) in enumerate(list(islice(lot.keys.since((f"{operation.after}\0",)), KEYS_RECHECKED_MAX)), 1):
            if isinstance(queue := lot.queues[key], JobQueue):
                self._tables.lot_for_update(queue)
                queue.doubted = self._entry.index
                self._scheduler.advance(queue, probes=True)
            if count == KEYS_RECHECKED_MAX or self._entry.work_left <= 0:
                return Rechecked(key)
        return Rechecked("")

    def _expire(self, attachment: Attachment, request: RequestNumber, operation: Expire) -> Result:
        if len(operation.labels) > LABELS_MAX:
            return failures.over_limit("labels", LABELS_MAX, len(operation.labels))
        lot = self._names.find(operation.path, Lot)
        return lot if isinstance(lot, Failed) else Expired(self._scheduler.expire(operation.path, operation.labels))

    # --- checks ------------------------------------------------------------------------------------------------------------------

    def _check_paths(self, operation: AcquireAll) -> Failed | None:
        """A job can wait while a lock has the path of its semaphore, or the other way round: a deploy has changed its limit."""
        for need in (*operation.needs, *([Need(LOCK, operation.own_lock)] if operation.own_lock else ())):
            if (failure := failures.check_path(need.path)) is not None:
                return failure
            found = self._names.look_up(need.path)
            is_for_ever = type(found) is Semaphore and found.is_set and need.kind == LOCK
            if found is not None and (is_for_ever or type(found) not in ((Limiter,) if need.kind == RATE else (Lock, Semaphore))):
                return failures.wrong_type(need.path, found.kind)
        return None


def _check(operation: AcquireAll) -> Failed | None:
    needs, wait = operation.needs, operation.wait
    if len(needs) > NEEDS_MAX:
        return failures.over_limit("needs of a job", NEEDS_MAX, len(needs))
    if len(operation.called) > MOMENTS_MAX:
        return failures.over_limit("moments of a call", MOMENTS_MAX, len(operation.called))
    if operation.called and not needs:
        return failures.invalid("needs", "must not be empty for a job with the moments of its call")
    if len({operation.path, operation.own_lock, *(need.path for need in needs)}) < len(needs) + 2:
        return failures.invalid("needs", "must have different paths")
    if not 0 <= failures.utf8_length(operation.route) <= PIECE_KEY_BYTES_MAX:
        return failures.invalid("route", f"must be at most {PIECE_KEY_BYTES_MAX} bytes of UTF-8")
    if (failure := failures.check_duration("sleep_ms_max", operation.sleep_ms_max, 0)) is not None:
        return failure
    failure = check_names(operation.key, operation.id) or next(filter(None, (_check_need(need, operation) for need in needs)), None)
    if failure is not None or wait is None:
        return failure
    if not needs:
        return failures.invalid("needs", "must not be empty for a job that waits")
    for name, text in (("group", wait.group), ("label", wait.label), ("title", wait.title)):
        if not 0 <= failures.utf8_length(text) <= PIECE_KEY_BYTES_MAX:
            return failures.invalid(name, f"must be at most {PIECE_KEY_BYTES_MAX} bytes of UTF-8")
    if wait.done and (failure := failures.check_path(wait.done)) is not None:
        return failure
    numbers = ("waiting_max", wait.waiting_max, JOBS_WAITING_MAX), ("claim_ms", wait.claim_ms, CLAIM_MS_MAX)
    return check_message(wait.message, wait.wait_ms, *numbers, ("grace_ms", wait.grace_ms, GRACE_MS_MAX))


def _check_need(need: Need, operation: AcquireAll) -> Failed | None:
    if len(need.pauses) > PAUSES_MAX:
        return failures.over_limit("pauses of a need", PAUSES_MAX, len(need.pauses))
    if (failure := next(filter(None, map(failures.check_path, need.pauses)), None)) is not None:
        return failure
    if need.kind == RATE:
        return check_rate(RateAcquire(need.path, 0, need.amount, need.permits, need.per_ms, need.limit))
    if need.kind == PERMITS:
        return check_permits(SemaphoreAcquire(need.path, 0, operation.owner, need.amount, need.limit))
    if need.kind != LOCK:
        return failures.invalid("kind", f"must be {LOCK}, {PERMITS} or {RATE}")
    return None if need.amount == need.limit == 1 else failures.invalid("amount", "and limit must be 1 for a lock")


def _acquire_of(need: Need, owner: Owner) -> LockAcquire | SemaphoreAcquire:
    return LockAcquire(need.path, 0, owner) if need.kind == LOCK else SemaphoreAcquire(need.path, 0, owner, need.amount, need.limit)


def request_of_part(request: RequestNumber, part: int) -> RequestNumber:
    """Return the number under which a request holds one of its needs.  Each needs its own, and no client uses negative ones."""
    return RequestNumber(-(request * (NEEDS_MAX + 1) + part)) if part else request


def _blocked_by(need: Need) -> Blocked:
    return Blocked("rate" if need.kind == RATE else "parked", need.path)


def _has_all(needs: tuple[Need, ...], former: tuple[Need, ...]) -> bool:
    amounts = {(need.kind, need.path): need.amount for need in needs}
    return all(amounts.get((need.kind, need.path), 0) >= need.amount for need in former)


def _queue(lot: Lot | None, key: str) -> KeyQueue | None:
    return None if lot is None else lot.queues.get(key)


def _piece(lot: Lot | None, key: str, id: str) -> Piece | None:
    queue = _queue(lot, key)
    return None if queue is None else queue.pieces.get(id)


def _is_waiting(piece: Piece | None) -> bool:
    return piece is not None and piece.delivery is None
