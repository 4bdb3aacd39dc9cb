"""Clients that use locks and values.  Also has what all workloads share: `SharedRecords`, and their settings in `Habits`.

Each process runs some *workers*, which do one thing at a time.  They record their calls and the results in histories, which are
checked at the end.  They also record when a client starts and stops to believe that it holds a lock.  Values and labels are unique,
so that each effect can be found in the log.
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from coord_core.client.session.session import CallId, ClientSession, Outcome, SessionState
from coord_core.errors import CoordError, OutcomeUnknown
from coord_core.machine.base.streams import StreamName
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import Granted, LockAcquire, LockInfo, LockRelease, LockState
from coord_core.protocol.results import Done, NotGranted
from coord_core.protocol.unions import Operation
from coord_core.protocol.values import ValueConflict, ValueDelete, ValueGet, ValueSet, ValueState, ValueWritten
from coord_core.types import FencingToken, MemberId, SessionId
from tests.simulator import models
from tests.simulator.checkers.barriers import BarrierChecks
from tests.simulator.checkers.deliveries import DeliveryChecks
from tests.simulator.checkers.jobs import JobChecks
from tests.simulator.checkers.mutual_exclusion import Belief, MutualExclusionChecks
from tests.simulator.checkers.parking import ParkingChecks
from tests.simulator.checkers.records import RecordChecks
from tests.simulator.checkers.streams import StreamChecks
from tests.simulator.client import ClientProcess
from tests.simulator.history import History
from tests.simulator.simulator import MILLISECOND, Violation
from tests.simulator.workloads.pending import App
from tests.simulator.workloads.topics import TopicWorker

type Registers = History[models.RegisterAction, models.RegisterOutcome]
type Locks = History[models.LockAction, models.LockOutcome]

LOCKS = ("/locks/a", "/locks/b", "/locks/c")
VALUES = ("/values/x", "/values/y", "/values/z")
ELECTIONS = ("/elections/a", "/elections/b")
GROUPS = ("/groups/a", "/groups/b")
#: Locks that operators break, and that sometimes stay unavailable for a delay after their release.
CLOSING_LOCKS = ("/closing/a", "/closing/b")
SEMAPHORES = ("/semaphores/a",)
LIMITERS = ("/limiters/a",)
COUNTERS = ("/counters/a", "/counters/b")
#: Each barrier, with its number of parties.
BARRIERS = (("/barriers/a", 2), ("/barriers/b", 3))
READ_WRITE = ("/shared/a",)
#: The resources that operators revoke (`revocations`).
REVOKED_LOCK, REVOKED_SEMAPHORE = "/revoked/lock", "/revoked/permits"
#: Locks of detached sessions.
DETACHED_LOCKS = ("/relays/a", "/relays/b")

#: All streams to which clients subscribe.
STREAMS: tuple[StreamName, ...] = (
    *(("value", path) for path in VALUES),
    *(("election", path) for path in ELECTIONS),
    *(("group", path) for path in GROUPS),
)


@dataclass
class SharedRecords:
    """The records of all workers, which the checkers read."""

    #: Called for each acknowledged effect, with its name and index.
    acknowledged: Callable[[bytes | str, int], None]
    beliefs: MutualExclusionChecks
    streams: StreamChecks
    #: The log index of each write that has taken effect so far, by its name.
    effects: Mapping[bytes | str, int]
    records: RecordChecks = field(default_factory=RecordChecks)
    parking: ParkingChecks = field(default_factory=ParkingChecks)
    jobs: JobChecks = field(default_factory=JobChecks)
    #: The broker and the activities of pending calls.
    app: App | None = None
    barrier_checks: BarrierChecks = field(default_factory=BarrierChecks)
    deliveries: DeliveryChecks = field(default_factory=DeliveryChecks)
    registers: Registers = field(default_factory=History)
    locks: Locks = field(default_factory=History)
    #: Operations that were reported to their clients as definitely not applied.
    denied: set[bytes | str] = field(default_factory=set)
    #: The names of each worker's writes, in the order of the calls.
    sequences: list[list[bytes]] = field(default_factory=list)
    #: The last member that joined each group.
    members: dict[str, MemberId] = field(default_factory=dict)
    #: Members that other clients remove.
    removed: set[MemberId] = field(default_factory=set)
    #: The fencing tokens of locks that an operator breaks without waiting, so that two clients may consider themselves the holder.
    broken_at_once: set[FencingToken] = field(default_factory=set)
    #: The ids of the sessions that an operator has ended on purpose.
    dismissed: set[SessionId] = field(default_factory=set)
    #: The simulation is ending: workers start nothing new, and release what they hold.
    is_finishing: bool = False
    names: int = 0

    def name(self, process: ClientProcess) -> str:
        self.names += 1
        return f"{process.name}.{process.boot_id}/{self.names}"


@dataclass(frozen=True, slots=True)
class Habits:
    """The settings of the workers of one seed."""

    #: Maximum pause between two actions.
    think_us_max: int = 300 * MILLISECOND
    #: Maximum time for which a lock is held.
    hold_us_max: int = 500 * MILLISECOND
    #: The fraction of actions that use locks.
    locks: float = 0.5
    #: The fraction of acquires that are cancelled while they wait.
    cancels: float = 0.1
    #: The fraction of acquires that have an `order`.
    orders: float = 0.0
    #: Number of distinct paths that clients use for each kind of resource.
    paths: int = 2
    #: The TTL of sessions.
    ttl_ms: int = 2_000
    #: Threads of a process that watch resources, campaign in elections, or join groups.  The next fields are their maximum pause,
    #: and the maximum duration of each activity.
    stream_workers: int = 1
    pause_us_max: int = 4_500 * MILLISECOND
    part_us_max: int = 6_000 * MILLISECOND
    #: Threads of a process that use semaphores, rate limiters, and locks with a delay after their release (`claims`).
    claim_workers: int = 1
    #: The burst sizes that clients request from one rate limiter: when they take one permit, two permits, and so on.
    bursts: tuple[int, ...] = (4,)
    #: Maximum time for which a join waits until the subscribers have processed it.
    announce_ms_max: int = 2_000
    #: The fraction of actions that use topics.
    topics: float = 0.0
    #: Threads of a process that run tasks, and park them if their lock is taken.
    parking_workers: int = 0
    #: Threads of a process that run tasks with several needs (`jobs`).
    job_workers: int = 0
    #: Threads of a process that make, send and run pending calls (`pending`).
    pending_workers: int = 0
    #: Number of jobs that pass from process to process (`detached_sessions`).
    detached_jobs: int = 0
    #: The kinds of resources under which processes work with the leases of a detached session (`detached_leases`).
    leased: tuple[str, ...] = ()
    #: Threads of a process that call members of a group, and receive calls.
    call_workers: int = 0
    #: Threads of a process that use counters, barriers and read-write locks.
    barrier_workers: int = 0
    #: Threads of a process that publish to topics and consume them for consumer groups.
    consumers: int = 0
    #: Whether each process also has a thread whose locks are revoked, and one that revokes them (`revocations`).
    revocations: bool = False
    #: Number of large clients, and how many locks and subscriptions each has.
    large_clients: int = 0
    crowd_size: int = 80
    #: Number of programs that hold leases over HTTP, through two consoles (`http_leases`).
    http_programs: int = 0


def draw_habits(rng: random.Random) -> Habits:
    return Habits(
        think_us_max=rng.choice((250, 600, 1_500)) * MILLISECOND,
        hold_us_max=rng.choice((20, 200, 1_500)) * MILLISECOND,
        locks=rng.choice((0.2, 0.5, 0.8)),
        cancels=rng.choice((0.0, 0.2)),
        paths=rng.choice((1, 2, 3)),
        ttl_ms=rng.choice((1_000, 2_000, 4_000)),
        topics=rng.choice((0.0, 0.0, 0.2)),
        detached_jobs=rng.choice((0, 0, 1)),
        parking_workers=rng.choice((0, 0, 1)),
        call_workers=rng.choice((0, 0, 1)),
    )


class Worker:
    """One thread of a process."""

    def __init__(self, process: ClientProcess, shared_records: SharedRecords, habits: Habits, rng: random.Random) -> None:
        self._process = process
        self._shared_records = shared_records
        self._habits = habits
        self._rng = rng
        #: The last known version of each value, for compare-and-set.
        self._versions: dict[str, int] = {}
        #: A description of what this thread waits for or holds; empty if it is idle.
        self.doing = ""
        self._release_now: Callable[[], None] | None = None
        self._writes: list[bytes] = []
        shared_records.sequences.append(self._writes)
        #: The writes whose outcome was unknown, since the last read.
        self._unknown: list[bytes] = []
        self._messages = TopicWorker(process, shared_records.records, rng, self._schedule_next_action)

    def start(self) -> None:
        self._schedule_next_action()

    def finish_work(self) -> None:
        """Release what is held, without waiting for the end of the holding time."""
        if self._release_now is not None:
            self._release_now()

    def _schedule_next_action(self) -> None:
        self.doing = ""
        self._process.later(self._rng.randint(MILLISECOND, self._habits.think_us_max), self._start_action)

    def _start_action(self) -> None:
        if self._shared_records.is_finishing or self.doing or self._process.session.state is SessionState.CLOSED:
            return
        try:
            # Without topics, no random number is drawn, so that a seed without topics does not change.
            if self._habits.topics and self._rng.random() < self._habits.topics:
                self.doing = self._messages.act(self._shared_records.name(self._process))
            elif self._rng.random() < self._habits.locks:
                self._use_lock(self._rng.choice(LOCKS[: self._habits.paths]))
            else:
                self._use_value(self._rng.choice(VALUES[: self._habits.paths]))
        except CoordError as error:
            # An attached process accepts no more calls after the end of its session.
            self.doing = ""
            self._process.log_event(f"can do no more: {error}")

    # --- values -------------------------------------------------------------------------------------------------------------------

    def _use_value(self, path: str) -> None:
        choice = self._rng.random()
        if choice < 0.4:
            self._get(path)
        elif choice < 0.65:
            self._set(path, None)
        elif choice < 0.95:
            self._set(path, self._versions.get(path, 0))
        else:
            self._delete(path, self._versions.get(path) if self._rng.random() < 0.5 else None)

    def _get(self, path: str) -> None:
        operation = self._shared_records.registers.call(self._process.name, path, models.Read())
        self.doing = f"get {path}"
        self._process.ask(ValueGet(path), lambda outcome: self._on_value_outcome(path, operation, outcome))

    def _set(self, path: str, expected: int | None) -> None:
        value = self._shared_records.name(self._process).encode()
        self._writes.append(value)
        operation = self._shared_records.registers.call(self._process.name, path, models.Write(value, expected))
        self._send_write(path, ValueSet(path, value, expected=expected), operation)

    def _delete(self, path: str, expected: int | None) -> None:
        operation = self._shared_records.registers.call(self._process.name, path, models.Delete(expected))
        self._send_write(path, ValueDelete(path, expected), operation)

    def _send_write(self, path: str, operation: Operation, record: models.RegisterOperation) -> None:
        self.doing = f"{record.action} {path}"
        timeout_ms = self._rng.choice((None, 300, 3_000))
        self._process.call(operation, lambda outcome: self._on_value_outcome(path, record, outcome), timeout_ms=timeout_ms)

    def _on_value_outcome(self, path: str, record: models.RegisterOperation, outcome: Outcome) -> None:
        registers = self._shared_records.registers
        match outcome:
            case ValueWritten(version=version):
                assert isinstance(record.action, models.Write)
                self._versions[path] = version
                self._shared_records.acknowledged(record.action.value, version)
                registers.returns(record, models.Written(version))
            case ValueConflict(version=version, value=value) | ValueState(version=version, value=value):
                self._versions[path] = version
                registers.returns(record, models.Seen(version, value))
                if isinstance(outcome, ValueState):  # No read overtakes a write: if it has had no effect by now, it never has.
                    self._shared_records.denied.update(each for each in self._unknown if each not in self._shared_records.effects)
                    self._unknown.clear()
            case Done():
                registers.returns(record, models.Deleted())
            case OutcomeUnknown():
                if isinstance(record.action, models.Write):
                    self._unknown.append(record.action.value)
            case CoordError():
                registers.discard(record)
                if isinstance(record.action, models.Write):
                    self._shared_records.denied.add(record.action.value)
            case _:
                raise Violation(f"{self._process.name}: {record} came back as {outcome}")
        self._schedule_next_action()

    # --- locks --------------------------------------------------------------------------------------------------------------------

    def _use_lock(self, path: str) -> None:
        if self._rng.random() < 0.15:
            self._query_lock(path)
        else:
            self._acquire(path)

    def _query_lock(self, path: str) -> None:
        record = self._shared_records.locks.call(self._process.name, path, models.QueryHolder())
        self.doing = f"look at {path}"
        self._process.ask(LockInfo(path), lambda outcome: self._on_query_outcome(record, outcome))

    def _on_query_outcome(self, record: models.LockOperation, outcome: Outcome) -> None:
        match outcome:
            case LockState(holder=None):
                self._shared_records.locks.returns(record, models.HeldBy(0, ""))
            case LockState(holder=holder) if holder is not None:
                self._shared_records.locks.returns(record, models.HeldBy(int(holder.token), holder.owner.label))
            case CoordError():
                self._shared_records.locks.discard(record)
            case _:
                raise Violation(f"{self._process.name}: {record} came back as {outcome}")
        self._schedule_next_action()

    def _acquire(self, path: str) -> None:
        label = self._shared_records.name(self._process)
        wait_ms = self._rng.choice((0, 200, 2_000, None))
        record = self._shared_records.locks.call(self._process.name, path, models.Acquire(label))
        self.doing = f"acquire {path} as {label}, wait {wait_ms}"
        # Without orders, no random number is drawn, so that a seed without orders does not change.
        order = self._rng.choice((1.0, 2.0, 3.0)) if self._habits.orders and self._rng.random() < self._habits.orders else None
        operation = LockAcquire(path, wait_ms, Owner("simulated", 1, label), order=order)
        asked_us = self._process.simulator.now_us

        def then(outcome: Outcome) -> None:
            if isinstance(outcome, NotGranted) and outcome.reason == "timeout" and outcome.holder is not None:
                self._check_timeout_not_early(label, wait_ms, asked_us)
            self._on_acquire_outcome(path, record, outcome)

        def resume() -> LockAcquire:
            """In the history, the request of the next session is another one, and the outcome of the first is unknown."""
            nonlocal label, record
            label += "'"
            record = self._shared_records.locks.call(self._process.name, path, models.Acquire(label))
            return LockAcquire(path, wait_ms, Owner("simulated", 1, label), order=order)

        call = self._process.call(operation, then)
        self._process.on_resumed[call] = resume
        if wait_ms != 0 and self._rng.random() < self._habits.cancels:
            self._process.later(self._rng.randint(1, 1_000) * MILLISECOND, self._cancel, call)

    def _check_timeout_not_early(self, label: str, wait_ms: int | None, asked_us: int) -> None:
        """Check that a request did not time out too early.  Without a leader, the cluster's clock may pause, but it never runs
        fast.
        """
        waited_us = self._process.simulator.now_us - asked_us
        if wait_ms is None or waited_us < wait_ms * MILLISECOND * 0.99:
            raise Violation(f"{label} would wait {wait_ms} ms and was turned away after {waited_us / MILLISECOND:.0f} ms")

    def _cancel(self, call: CallId) -> None:
        self._process.session.cancel(call, self._process.now_ms())

    def _on_acquire_outcome(self, path: str, record: models.LockOperation, outcome: Outcome) -> None:
        assert isinstance(record.action, models.Acquire)
        label, locks = record.action.label, self._shared_records.locks
        match outcome:
            case Granted(token=token):
                self._shared_records.acknowledged(label, token)
                locks.returns(record, models.Holds(token))
                self._hold(path, label, token)
                return
            case NotGranted(holder=holder, holder_token=token) if holder is not None:
                locks.returns(record, models.HeldBy(token, holder.label))
            case NotGranted() | OutcomeUnknown():
                # The client has cancelled the call, so the outcome is unknown.
                pass
            case CoordError():
                locks.discard(record)
                self._shared_records.denied.add(label)
            case _:
                raise Violation(f"{self._process.name}: {record} came back as {outcome}")
        self._schedule_next_action()

    def _hold(self, path: str, label: str, token: FencingToken) -> None:
        process, session = self._process, self._process.session
        process.log_event(f"holds {path} as {label}, token {token}")
        boot_id = process.boot_id
        self.doing = f"hold {path} as {label}"
        belief = Belief(label, token, lambda: believes(process, boot_id, session, path, token))
        self._shared_records.beliefs.begins(path, belief)
        session_id = session.session_id
        self._release_now = lambda: self._release(path, token, session_id)
        if self._shared_records.is_finishing:
            # Later, because the session must not be called from its own callback.
            process.later(MILLISECOND, self.finish_work)
        else:
            process.later(self._rng.randint(MILLISECOND, self._habits.hold_us_max), self._end_hold, token)
        self._holding = token

    def _end_hold(self, token: FencingToken) -> None:
        if self._release_now is not None and self._holding == token:
            self._release_now()

    def _release(self, path: str, token: FencingToken, session_id: SessionId | None) -> None:
        self._release_now = None
        process, session = self._process, self._process.session
        believed = session.believes_held(path, token, process.now_ms())
        self._shared_records.beliefs.ends(path, token)
        # `session_id` is None if the session was lost or closed in the loop iteration in which it got the grant.
        if session_id is None or session.session_id != session_id:
            self._schedule_next_action()
            return
        if not believed and session.lease_deadline_ms is not None and process.now_ms() < session.lease_deadline_ms:
            raise Violation(f"{process.name} forgot that it holds {path} under token {token}")
        self.doing = f"release {path}, token {token}"
        record = self._shared_records.locks.call(process.name, path, models.Release(token))
        process.call(LockRelease(path, token), lambda outcome: self._on_release_outcome(record, outcome))

    def _on_release_outcome(self, record: models.LockOperation, outcome: Outcome) -> None:
        match outcome:
            case Done():
                self._shared_records.locks.returns(record, models.Released())
            case CoordError(code="NotHolder"):
                self._shared_records.locks.returns(record, models.NotHeld())
            case OutcomeUnknown():
                pass
            case CoordError():
                self._shared_records.locks.discard(record)
            case _:
                raise Violation(f"{self._process.name}: {record} came back as {outcome}")
        self._schedule_next_action()


def believes(process: ClientProcess, boot_id: int, session: ClientSession, path: str, token: FencingToken) -> bool:
    """Return whether a process still runs, and considers itself the holder of a lock that it acquired since its last start."""
    alive = process.up and process.boot_id == boot_id
    return alive and session.believes_held(path, token, process.now_ms())
