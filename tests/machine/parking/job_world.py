"""A model of brokers, workers and a dispatcher around one state machine.  The workers use `AcquireAll` as the Celery plugin does.

Nothing takes real time.  The model checks F1 of ADR 95 by its own records, and measures what the tests of F2, F3 and F4 need.
"""

import heapq
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import count
from random import Random
from typing import Any

from msgspec.structs import replace

from coord_core.machine import VERSION_MAX, Applied, Machine
from coord_core.machine.base.versions import VERSION_RATE_LANES
from coord_core.machine.parking.jobs import JobQueue
from coord_core.protocol.commands import ExpireSession, OpenSession, SetMachineVersion, Tick
from coord_core.protocol.jobs import LOCK, PERMITS, RATE, AcquireAll, AllGranted, Need, Pause, Recheck, Wait
from coord_core.protocol.limiters import LimiterInfo
from coord_core.protocol.locks import Granted, LockAcquire, LockRelease
from coord_core.protocol.operations import AcquireFor, ReleaseFor
from coord_core.protocol.parking import Delivery, Park, ParkingClaim, ParkingCommit, ParkingFetch, ParkingSettle, Unpark
from coord_core.protocol.results import Failed
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.protocol.unions import Call, Command, Operation
from tests.machine.driver import OWNER
from tests.machine.restore_check import RestoreComparison
from tests.simulator.invariants import check

LOT = "/lot"
DAY_MS = 86_400_000
#: After this time, the session of a killed worker expires, and the broker delivers its message again.
TTL_MS = 1_500
#: For how long a late turn is remembered.
GRACE_MS = 60_000


def lock(name: str) -> Need:
    return Need(LOCK, f"/{name}", pauses=(f"/pause/{name}",))


def limit(name: str, permits: int) -> Need:
    return Need(PERMITS, f"/{name}", 1, permits, pauses=(f"/pause/{name}",))


def rate(name: str, per_s: int, burst: int = 1) -> Need:
    return Need(RATE, f"/{name}", 1, burst, per_s, 1_000, (f"/pause/{name}",))


@dataclass(eq=False)
class Route:
    """A queue of the broker, with its workers."""

    name: str = "default"
    #: The number of pool processes.
    workers: int = 8
    trip_ms: int = 5
    #: The number of messages that the workers fetch in advance.
    prefetch: int = 0
    #: Whether turns are sent to the front of the queue.
    has_front: bool = True
    #: For how long a process can sleep with a turn that is too early for a rate.
    sleep_ms: int = 1_000
    #: The shares of turns that are lost, of messages that are sent twice, and of runs that are killed or done by release 0.4.
    loses: float = 0
    repeats: float = 0
    kills: float = 0
    old: float = 0
    #: Until when the broker takes no turns for it.
    down_until_ms: int = 0
    #: Each message is a task, and the key under which it has got a turn.
    messages: deque[tuple[Task, str]] = field(default_factory=deque)
    idle: list[Worker] = field(default_factory=list)


@dataclass(eq=False)
class Task:
    id: str
    #: The names of its limits, in the order of its needs, with its amounts.
    uses: dict[str, int]
    route: Route
    run_ms: int
    sent_ms: int
    group: str = ""
    wait_ms: int | None = None
    started_ms: int | None = None
    #: "done", "expired" or "lost".  Empty: none of them yet.
    end: str = ""
    turns: int = 0

    @property
    def waited_ms(self) -> int:
        assert self.started_ms is not None, f"{self.id} has not started"
        return self.started_ms - self.sent_ms


@dataclass(eq=False)
class Worker:
    session: Any
    request: int = 0


class World:
    def __init__(self, *limits: Need, seed: int = 0, is_checked: bool = False, version: int = VERSION_MAX) -> None:
        """`is_checked`: also check the machine's invariants, and compare it with one that is restored from snapshots."""
        self.random = Random(seed)
        self._twins = RestoreComparison(seed) if is_checked else None
        self.machine = Machine() if self._twins is None else self._twins.live
        self.now_ms = 0
        #: The limits that the workers declare, by name.
        self.limits = {need.path[1:]: need for need in limits}
        self.tasks: dict[str, Task] = {}
        #: The number of ticks, the work of all entries, and the most work of one.
        self.ticks = self.work = self.work_max = 0
        #: The longest time for which a task could have started, and which one that was: see `watch_room`.
        self.unused = 0, ""
        self._events: list[tuple[int, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = count()
        self._routes: set[Route] = set()
        self._taken = Counter[str]()
        #: For each rate: the times of its grants and of their starts, with their needs.
        self._charges: defaultdict[str, list[tuple[int, int, Need]]] = defaultdict(list)
        self._paused_until_ms: dict[str, int] = {}
        self._pause_ends: list[tuple[str, int]] = []
        self._is_dispatching = False
        #: The offsets of the deliveries that are stalled, in order.
        self._stalled: dict[Route, list[int]] = {}
        #: The offset from which the dispatcher reads.
        self._next_offset = 0
        self.upgrade(version)
        self._dispatcher = self._open()
        self.call(self._dispatcher, ParkingClaim(LOT, OWNER))

    # --- time and entries ---------------------------------------------------------------------------------------------------------

    def after(self, delay_ms: int, action: Callable[..., object], *arguments: Any) -> None:
        heapq.heappush(self._events, (self.now_ms + delay_ms, next(self._numbers), action, arguments))

    def run(self, duration_ms: int, until: Callable[[], object] = bool) -> None:
        """Let time pass, with the ticks that a leader would write.  Then check the rates."""
        end_ms = self.now_ms + duration_ms
        while not until():
            event_ms, due_ms = self._events[0][0] if self._events else end_ms + 1, self.machine.next_deadline_ms()
            if due_ms is not None and due_ms < event_ms and due_ms <= end_ms:
                self.now_ms, self.ticks = max(self.now_ms, due_ms), self.ticks + 1
                self._apply(Tick())
            elif event_ms <= end_ms:
                self.now_ms, _, action, arguments = heapq.heappop(self._events)
                action(*arguments)
            else:
                self.now_ms = end_ms
                break
        self._check_rates()

    def _apply(self, command: Command) -> Applied:
        if self._twins is None:
            applied = self.machine.apply(self.machine.index + 1, self.now_ms, command)
        else:
            applied = self._twins.apply(self.now_ms, command)
            if self.machine.index % 20 == 0:
                check(self.machine)
        assert not isinstance(applied.result, Failed), (command, applied.result)
        self.work, self.work_max = self.work + applied.work, max(self.work_max, applied.work)
        lot = self.machine.parking.lots.get(LOT)
        if not self._is_dispatching and lot is not None and len(lot.offsets) > lot.stalled:
            self._is_dispatching = True
            self.after(1, self._dispatch)
        return applied

    def _open(self) -> Worker:
        return Worker(self._apply(OpenSession(10_000, OWNER)).result.session)

    def call(self, worker: Worker, operation: Operation) -> Any:
        worker.request += 1
        return self._apply(Call(worker.session, worker.session, worker.request, worker.request - 1, (), operation)).result

    # --- what tests do ------------------------------------------------------------------------------------------------------------

    def send(self, route: Route, uses: str | dict[str, int], run_ms: int = 10, **options: Any) -> Task:
        """Send a new task.  `uses`: the names of its limits, or these with their amounts."""
        amounts = dict.fromkeys(uses.split(), 1) if isinstance(uses, str) else uses
        task = Task(f"task {len(self.tasks)}", amounts, route, run_ms, self.now_ms, **options)
        self.tasks[task.id] = task
        if route not in self._routes:
            self._routes.add(route)
            route.idle = [self._open() for _ in range(route.workers)]
        self._publish(task, "")
        return task

    def upgrade(self, version: int) -> None:
        self._apply(SetMachineVersion(version))

    def keep_busy(self, route: Route, run_ms: Callable[[], int], backlog: int = 8) -> None:
        """From now on, send so many plain tasks that `backlog` of them wait beyond those that the workers can prefetch."""

        def refill() -> None:
            queued = sum(not task.uses for task, _ in route.messages)
            for _ in range(route.prefetch + backlog - queued):
                self.send(route, "", run_ms())

        self.keep_sending(250 + route.trip_ms, refill)

    def keep_sending(self, every_ms: int, send: Callable[[], object]) -> None:
        send()
        self.after(every_ms, self.keep_sending, every_ms, send)

    def pause(self, name: str, pause_ms: int) -> None:
        path = f"/pause/{name}"
        self._paused_until_ms[path] = self.now_ms + self.call(self._dispatcher, Pause(path, pause_ms, DAY_MS)).left_ms
        self._pause_ends.append((f"/{name}", self._paused_until_ms[path]))

    def deploy(self, name: str, need: Need | None) -> None:
        """Change or remove a limit in all workers."""
        del self.limits[name]
        self.limits.update({} if need is None else {name: need})
        after = self.call(self._dispatcher, Recheck(LOT)).after
        while after:
            after = self.call(self._dispatcher, Recheck(LOT, after)).after

    def take_down(self, route: Route, down_ms: int) -> None:
        route.down_until_ms = max(route.down_until_ms, self.now_ms + down_ms)

    def hold(self, name: str, hold_ms: int) -> None:
        """Let a program take a lock if it is free."""
        program, need = self._open(), lock(name)
        if isinstance(self.call(program, LockAcquire(need.path, 0, OWNER)), Granted):
            self._count(need, 1)
            self.after(hold_ms, self._expire, program, (need,))

    def watch_room(self, since_ms: dict[Task, int] | None = None) -> None:
        """From now on, look four times a second for tasks that wait although they have room and an idle worker."""
        waiting = [task for task in self.tasks.values() if task.started_ms is None and not task.end and task.route.idle]
        behind = self._behind_a_new_probe()
        waiting = [task for task in waiting if task.id not in behind]
        ready = {task: (since_ms or {}).get(task, self.now_ms) for task in waiting if all(map(self._has_room, self._needs(task)))}
        self.unused = max([self.unused, *((self.now_ms - first_ms, task.id) for task, first_ms in ready.items())])
        self.after(250, self.watch_room, ready)

    def _behind_a_new_probe(self) -> set[str]:
        """After a deploy, a queue gives out its tasks one trip after the other.  Return those of the queues that are doing so."""
        queues = [queue for queue in self.machine.parking.lots[LOT].queues.values() if isinstance(queue, JobQueue)]
        probes = [job for queue in queues for job in queue.called.values() if job.progress.is_probe]
        return {job.id for probe in probes if self.now_ms - probe.progress.called_ms < 1_000 for job in probe.queue.waiting}

    def starts(self, since_ms: int = 0, until_ms: int = DAY_MS) -> list[Task]:
        """Return the tasks that have started in this time, in order."""
        started = [task for task in self.tasks.values() if task.started_ms is not None and since_ms <= task.started_ms < until_ms]
        return sorted(started, key=lambda task: task.started_ms)

    # --- the dispatcher and the broker --------------------------------------------------------------------------------------------

    def _dispatch(self) -> None:
        self._is_dispatching = False
        fetched, stored = self.machine.parking.locate(ParkingFetch(LOT, self._next_offset, 100))
        self._next_offset = fetched.next
        done, stalled = [], []
        for delivery, *_ in stored:
            task = self.tasks[delivery.id]
            if task.route.down_until_ms > self.now_ms and task.route not in self._stalled:
                self._stalled[task.route] = []
                self.after(task.route.down_until_ms - self.now_ms, self._send_stalled, task.route)
            if task.route in self._stalled:
                self._stalled[task.route].append(delivery.offset)
                stalled.append(delivery.offset)
            else:
                self._send_delivery(delivery)
                done.append(delivery.offset)
        if stored and self._stalled:
            self.call(self._dispatcher, ParkingSettle(LOT, tuple(done), tuple(stalled)))
        elif stored:
            self.call(self._dispatcher, ParkingCommit(LOT, stored[-1].delivery.offset + 1))

    def _send_stalled(self, route: Route) -> None:
        for offset in self._stalled.pop(route):
            _, stored = self.machine.parking.locate(ParkingFetch(LOT, offset, 1))
            if stored and stored[0].delivery.offset == offset:
                self._send_delivery(stored[0].delivery)
                self.call(self._dispatcher, ParkingSettle(LOT, (offset,)))

    def _send_delivery(self, delivery: Delivery) -> None:
        task = self.tasks[delivery.id]
        task.turns += not delivery.expired
        if delivery.expired or self.random.random() < task.route.loses:
            task.end = task.end or ("expired" if delivery.expired else "lost")
        else:
            self._publish(task, delivery.key)

    def _publish(self, task: Task, turn: str) -> None:
        self.after(task.route.trip_ms, self._arrive, task, turn)
        if self.random.random() < task.route.repeats:
            self.after(task.route.trip_ms + self.random.choice((0, 20, 3_000)), self._arrive, task, turn)

    def _arrive(self, task: Task, turn: str) -> None:
        route = task.route
        if turn and route.has_front:
            route.messages.insert(route.prefetch + 1, (task, turn))  # as on Redis: the second of those that are not fetched yet
        else:
            route.messages.append((task, turn))
        self._consume(route)

    def _consume(self, route: Route, worker: Worker | None = None) -> None:
        route.idle += [] if worker is None else [worker]
        while route.messages and route.idle:
            task, turn = route.messages.popleft()
            needs = self._needs(task)
            is_old = [need.kind for need in needs] == [LOCK] and self.random.random() < route.old
            if not needs:
                self._run_plain(route.idle.pop(), task, turn)
            else:
                (self._admit_as_before if is_old else self._admit)(route.idle.pop(), task, turn, needs)

    # --- workers ------------------------------------------------------------------------------------------------------------------

    def _needs(self, task: Task) -> tuple[Need, ...]:
        found = ((self.limits[name], amount) for name, amount in task.uses.items() if name in self.limits)
        return tuple(replace(need, amount=min(amount, need.limit)) for need, amount in found)

    def _run_plain(self, worker: Worker, task: Task, turn: str) -> None:
        if turn:
            self.call(worker, Unpark(LOT, turn, task.id))
        task.started_ms, task.end = task.started_ms or self.now_ms, "done"
        self.after(task.run_ms, self._consume, task.route, worker)

    def _admit(self, worker: Worker, task: Task, turn: str, needs: tuple[Need, ...], slept_ms: int = 0) -> None:
        key, done = " ".join((task.route.name, *(need.path for need in needs))), f"/done/{task.id}"
        wait_ms = None if task.wait_ms is None else max(1, task.sent_ms + task.wait_ms - self.now_ms)
        wait = Wait(b"", wait_ms, grace_ms=GRACE_MS, group=task.group, done=done)
        is_ordered = any(need.kind != RATE and need.limit == 1 for need in needs)
        job = AcquireAll(LOT, key, task.id, OWNER, needs, turn, False, is_ordered, task.route.name, done, None, f"/own/{task.id}")
        if turn and self.machine.version >= VERSION_RATE_LANES:
            job = replace(job, sleep_ms_max=task.route.sleep_ms - slept_ms)
        answer = self.call(worker, replace(job, wait=wait))
        if isinstance(answer, AllGranted):
            self._start(worker, task, turn, (*needs, Need(LOCK, job.own_lock)), answer.token, answer.delay_ms)
            return
        if answer.sleep_ms:
            self.after(answer.sleep_ms, self._admit, worker, task, turn, needs, slept_ms + answer.sleep_ms)
            return
        if answer.reason == "copy" and turn:
            self.call(worker, Unpark(LOT, turn, task.id))
        assert answer.is_parked or answer.reason in ("done", "copy")
        self.after(1, self._consume, task.route, worker)

    def _admit_as_before(self, worker: Worker, task: Task, turn: str, needs: tuple[Need, ...]) -> None:
        """As release 0.4 does it, which knows no pauses."""
        path = needs[0].path
        answer = self.call(worker, AcquireFor(LockAcquire(path, 0, OWNER, after_parked=not turn), f"/done/{task.id}"))
        if isinstance(answer, Granted):
            self._start(worker, task, turn, (Need(LOCK, path),), answer.token, 0)
            return
        self.call(
            worker,
            Unpark(LOT, path, task.id) if answer.reason == "done" else Park(LOT, path, task.id, b"", path, grace_ms=GRACE_MS),
        )
        self.after(1, self._consume, task.route, worker)

    def _start(self, worker: Worker, task: Task, turn: str, needs: tuple[Need, ...], token: int, delay_ms: int) -> None:
        assert task.end != "done", f"{task.id} runs again"
        for need in needs:
            assert not self._is_paused(need), f"{task.id} starts during a pause of {need.path}"
            if need.kind == RATE:
                self._charges[need.path].append((self.now_ms, self.now_ms + delay_ms, need))
        held = tuple(need for need in needs if need.kind != RATE)
        for need in held:
            self._count(need, 1)
        task.started_ms = self.now_ms + delay_ms
        if self.random.random() < task.route.kills:
            self.after(TTL_MS, self._expire, worker, held)
            self.after(TTL_MS, self._arrive, task, turn)
            self.after(100, lambda: self._consume(task.route, self._open()))
        else:
            self.after(delay_ms + task.run_ms, self._finish, worker, task, held, token)

    def _finish(self, worker: Worker, task: Task, held: tuple[Need, ...], token: Any) -> None:
        task.end = "done"
        for need in held:
            self._count(need, -1)
            release = (LockRelease if need.kind == LOCK else SemaphoreRelease)(need.path, token)
            self.call(worker, ReleaseFor(release, f"/done/{task.id}", DAY_MS) if need is held[0] else release)
        self._consume(task.route, worker)

    def _expire(self, worker: Worker, held: tuple[Need, ...]) -> None:
        for need in held:
            self._count(need, -1)
        self._apply(ExpireSession(worker.session, 1))

    # --- checks -------------------------------------------------------------------------------------------------------------------

    def _count(self, need: Need, sign: int) -> None:
        self._taken[need.path] += sign * need.amount
        assert sign < 0 or self._taken[need.path] <= need.limit, f"{need.path} is exceeded"

    def _is_paused(self, need: Need) -> bool:
        return any(self._paused_until_ms.get(path, 0) > self.now_ms for path in need.pauses)

    def _has_room(self, need: Need) -> bool:
        if need.kind != RATE:
            return not self._is_paused(need) and self._taken[need.path] + need.amount <= need.limit
        state = self.machine.query(LimiterInfo(need.path), self.now_ms)
        saved_ms = self.now_ms - max(self._paused_until_ms.get(path, -DAY_MS) for path in need.pauses)
        return saved_ms * need.permits >= need.amount * need.per_ms and (not state.burst or state.level >= need.amount)

    def _check_rates(self) -> None:
        """In any period, at most the burst plus the rate times the period.  From the end of a pause, 1 instead of the burst."""
        for path, charges in self._charges.items():
            burst, per_ms = (
                max(need.limit for *_, need in charges),
                max(Fraction(need.permits, need.per_ms) for *_, need in charges),
            )
            _check_bucket(path, [(start_ms, need.amount) for _, start_ms, need in charges], (0, burst), burst, per_ms)
            for end_ms in (end_ms for paused, end_ms in self._pause_ends if paused == path):
                later = [(start_ms, need.amount) for granted_ms, start_ms, need in charges if granted_ms >= end_ms]
                _check_bucket(f"after its pause, {path}", later, (end_ms, 1), burst, per_ms)


def _check_bucket(what: str, starts: list[tuple[int, int]], initial: tuple[int, int], burst: int, per_ms: Fraction) -> None:
    last_ms, level = initial
    for start_ms, amount in sorted(starts):
        last_ms, level = start_ms, min(burst, level + (start_ms - last_ms) * per_ms) - amount
        assert level >= 0, f"{what} is exceeded at {start_ms} ms"
