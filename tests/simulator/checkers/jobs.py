"""Checks the promises of ADR 95 after each entry, and that no job is lost.

- F1: a job starts only within its limits and its rate, not during a pause, and not after it is done.
  A job that has lost its session takes its permits again, even above the limit.  It leaves none under that session.
- F2: no job waits without a reason (`job_invariants`).
- F3: few others get a turn for a job's first need while it is the first of its queue.  Earlier jobs of its lock do not count.
- F4: a job gets few turns.

A job counts as served only by a run that has started after its call, and has released its lock (ADR 138).
"""

from collections import Counter
from dataclasses import dataclass, field

from coord_core.machine import Applied
from coord_core.machine.parking.jobs import Job, JobQueue
from coord_core.machine.parking.key_queues import Lot
from coord_core.protocol.base import Moment
from coord_core.protocol.jobs import LOCK, PERMITS, RATE, AcquireAll, AllGranted, Blocked, Need, PauseInfo, PauseState, Retake
from coord_core.protocol.locks import LockInfo, LockRelease
from coord_core.protocol.parking import Delivery
from coord_core.protocol.results import Done
from coord_core.protocol.semaphores import SemaphoreInfo
from coord_core.protocol.unions import Call, Command
from tests.simulator.checkers.applied import ObservedMachine
from tests.simulator.checkers.lost_runs import LostRunChecks
from tests.simulator.checkers.parking import ParkingChecks
from tests.simulator.job_invariants import check_jobs
from tests.simulator.simulator import Violation

LOT, PAUSE = "/jobs/lot", "/jobs/pause"

_LOCK = Need(LOCK, "/jobs/lock", pauses=(PAUSE,))
_LIMIT = Need(PERMITS, "/jobs/limit", 1, 2, pauses=(PAUSE,))
_HEAVY = Need(PERMITS, "/jobs/limit", 2, 2, pauses=(PAUSE,))
_RATE = Need(RATE, "/jobs/rate", 1, 2, 1, 250, (PAUSE,))
#: The needs of the jobs of each key.
NEEDS = {"lock": (_LOCK,), "limit": (_LIMIT,), "heavy": (_HEAVY,), "rate": (_RATE,), "all": (_LOCK, _LIMIT, _RATE)}

OVERTAKEN_MAX = 10
#: Faults cause copies of messages, and each copy can cause a turn.
TURNS_MAX = 8


@dataclass
class JobChecks(ParkingChecks):
    #: For the jobs that another run may serve: the true time of the call, and the moment that the job names.
    called: dict[str, tuple[int, Moment]] = field(default_factory=dict)
    #: The true time at which each run has started, by its token; and the latest of them whose run has released the lock.
    started_us: dict[int, int] = field(default_factory=dict)
    _served_until_us: int = 0
    _lost_runs: LostRunChecks = field(default_factory=LostRunChecks)
    #: When the rate has let jobs start, in cluster time.
    _starts: list[int] = field(default_factory=list)
    _turns: Counter[str] = field(default_factory=Counter)
    #: For the first job of each queue: how many others have got a turn for its first need.
    _overtaken: dict[tuple[str, str], int] = field(default_factory=dict)
    #: The tokens of the limit's holders after the last entry.
    _held: set[int] = field(default_factory=set)

    def applied(self, machine: ObservedMachine, index: int, command: Command, applied: Applied) -> None:
        check_jobs(machine)
        self._lost_runs.applied(machine, index, command, applied)
        self.seen.update({f"runs {event}": count for event, count in self._lost_runs.seen.items()})
        self._check_runs_once(index, command, applied)
        # A repeated command gets the same answer, with the old fencing token.
        if type(command) is Call and isinstance(applied.result, AllGranted) and applied.result.token == index:
            if isinstance(command.operation, Retake):
                self._check_retake(machine, command, applied.result)
            else:
                self._check_start(machine, command.operation, applied.result)
        self._held = {holder.token for holder in machine.query(SemaphoreInfo(_LIMIT.path)).holders}
        if type(command) is Call:
            self._check_served(index, command, applied)
        lot = machine.parking.lots.get(LOT)
        self.pieces = 0 if lot is None else lot.pieces
        if lot is None or lot.number != self._lot:
            self._lot, self._end = 0 if lot is None else lot.number, 0
        if lot is None:
            return
        firsts = [(key, queue.first.id) for key, queue in lot.queues.items() if isinstance(queue, JobQueue) and queue.first]
        self._overtaken = {first: self._overtaken.get(first, 0) for first in firsts}
        for _, job in (lot.deliveries[offset] for offset in lot.offsets if offset >= self._end):
            self.count_event("expired" if job.expired else "called")
            if not job.expired:
                self._check_turn(index, lot, job)
        self._end = lot.end

    def _check_served(self, index: int, call: Call, applied: Applied) -> None:
        operation, result = call.operation, applied.result
        if isinstance(operation, LockRelease) and operation.served is not None and isinstance(result, Done):
            self._served_until_us = max(self._served_until_us, self.started_us[operation.token])
        if isinstance(operation, AcquireAll) and isinstance(result, Blocked) and result.reason == "served":
            called_us, _ = self.called[operation.id]
            if called_us >= self._served_until_us:
                raise Violation(f"entry {index}: {operation.id} counts as served, but no run after its call has finished")

    def _check_start(self, machine: ObservedMachine, job: AcquireAll, granted: AllGranted) -> None:
        at = f"entry {granted.token}: {job.id}"
        if job.done in self._done_paths or machine.query(PauseInfo(PAUSE)) != PauseState(0):
            raise Violation(f"{at} starts, although it is done or paused")
        for need in job.needs:
            if need.kind == LOCK:
                is_within = machine.query(LockInfo(need.path)).holder.token == granted.token
            elif need.kind == PERMITS:
                holders = machine.query(SemaphoreInfo(need.path)).holders
                is_within = granted.token in [it.token for it in holders] and sum(it.permits for it in holders) <= need.limit
            else:
                starts = self._starts = sorted([*self._starts, machine.time_ms + granted.delay_ms])
                is_within = all(
                    (last - first + 1 - need.limit) * need.per_ms <= starts[last] - starts[first]
                    for last in range(len(starts))
                    for first in range(last)
                )
            if not is_within:
                raise Violation(f"{at} starts, and exceeds {need.path}")
        self.count_event("delayed" if granted.delay_ms else "started")

    def _check_retake(self, machine: ObservedMachine, call: Call, granted: AllGranted) -> None:
        job = call.operation
        (permits,) = job.permits
        state, lock = machine.query(SemaphoreInfo(permits.path)), machine.query(LockInfo(job.own_lock))
        held = {holder.token: (holder.session, holder.permits) for holder in state.holders}
        if held.get(granted.token) != (call.session, permits.amount) or lock.holder.token != granted.token:
            raise Violation(f"entry {granted.token}: {job.owner.label} does not hold what it has taken again")
        if permits.token in held:
            raise Violation(f"entry {granted.token}: {job.owner.label} counts twice")
        self.count_event("moved" if permits.token in self._held else "taken again")
        if state.taken > state.limit:
            self.count_event("above the limit")

    def _check_turn(self, index: int, lot: Lot, job: Job) -> None:
        key, name = job.queue.key, job.id
        self._turns[name] += 1
        if self._turns[name] > TURNS_MAX:
            raise Violation(f"entry {index}: {name} circles through the broker")
        for first in self._overtaken:
            if NEEDS[first[0]][0] is _LOCK and job.arrival < lot.queues[first[0]].first.arrival:
                continue
            self._overtaken[first] += first[0] != key and NEEDS[first[0]][0].path in [need.path for need in NEEDS[key]]
            if self._overtaken[first] > OVERTAKEN_MAX:
                raise Violation(f"entry {index}: {first} starves")
        self.seen["most turns"] = max(self._turns.values())
        self.seen["most overtaken"] = max([self.seen.get("most overtaken", 0), *self._overtaken.values()])

    def fetched(self, delivery: Delivery) -> None:
        if delivery.message != delivery.id.encode():
            raise Violation(f"{delivery.id} was handed out as {delivery.message!r}")
