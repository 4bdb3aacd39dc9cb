"""Uses a parking lot like a Celery worker: runs tasks that need a lock, parks them if it is taken, and forwards called ones.

Each process has some of these workers.  A worker takes a message from the broker, or consumes the parking lot for some time.  If
its process dies, the broker delivers its message again.  `checkers.parking` checks the result.
"""

import random
from collections.abc import Callable

from coord_core.client.session.session import Outcome, SessionState
from coord_core.errors import CoordError, NotHolder, OutcomeUnknown
from coord_core.protocol.base import Owner
from coord_core.protocol.locks import Granted, LockAcquire, LockRelease
from coord_core.protocol.operations import AcquireFor, ReleaseFor
from coord_core.protocol.parking import (
    Delivery,
    Park,
    Parked,
    ParkingClaim,
    ParkingCommit,
    ParkingFetch,
    ParkingFetched,
    ParkingFull,
    ParkingSettle,
    Unpark,
    Unparked,
)
from coord_core.protocol.results import Done, NotGranted
from coord_core.protocol.topics import Claimed, ClaimRefused, Committed
from coord_core.protocol.unions import Operation
from coord_core.types import FencingToken
from tests.simulator.checkers.parking import KEYS, LOT, ParkingChecks, done_path, gate_of, message_of
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND, Violation
from tests.simulator.workloads.locks import Habits, SharedRecords

#: Maximum number of tasks in a simulation.  All must be done soon after the faults are healed.
TASKS_MAX = 60
GRACE_MS = 1_500
#: How long a task is remembered as done: longer than any simulation.
DONE_MS = 24 * 3600 * 1000
#: Pause between two actions at the end of the simulation.
FINAL_PAUSE_US = 40 * MILLISECOND


class ParkingWorker:
    """One thread of a process."""

    _lot = LOT

    def __init__(self, process: ClientProcess, shared_records: SharedRecords, habits: Habits, rng: random.Random) -> None:
        self._process = process
        self._shared_records = shared_records
        self._habits = habits
        self._rng = rng
        self._doing = ""
        #: Whether the worker considers itself the one consumer that receives the parked tasks.
        self._is_consumer = False
        # The message that the worker has taken from the broker.
        self._message: int | None = None

    @property
    def _checks(self) -> ParkingChecks:
        return self._shared_records.parking

    @property
    def doing(self) -> str:
        """A description of what this thread does; empty if it is idle."""
        if self._shared_records.is_finishing and not self._checks.is_drained:
            return self._doing or f"drain: {len(self._checks.broker.messages)} messages, {self._checks.pieces} pieces"
        return self._doing

    def start(self) -> None:
        self._schedule_next_action()

    def finish_work(self) -> None:
        """Do nothing: the thread continues until all tasks are done, and there are no new ones."""

    def _schedule_next_action(self) -> None:
        self._doing = ""
        if self._message is not None:
            self._checks.broker.give_back(self._message)
            self._message = None
        pause_us = FINAL_PAUSE_US if self._shared_records.is_finishing else self._habits.think_us_max
        self._process.later(self._rng.randint(MILLISECOND, pause_us), self._start_action)

    def _start_action(self) -> None:
        if self._process.session.state is SessionState.CLOSED or (self._shared_records.is_finishing and self._checks.is_drained):
            return
        try:
            choice = self._rng.random()
            if choice < 0.35:
                self._consume_parked_tasks()
            elif choice < 0.5 and not self._shared_records.is_finishing and len(self._checks.made) < TASKS_MAX:
                self._create_task()
            elif choice < 0.501 and not self._shared_records.is_finishing:
                self._revoke_task()
            else:
                self._run_next_task()
        except CoordError as error:
            self._process.log_event(f"can do no more: {error}")

    def _call(self, operation: Operation, then: Callable[[Outcome], None]) -> None:
        """Make the call later, because the session must not be called from its own callback."""
        self._doing = f"{operation}"

        def call() -> None:
            try:
                self._process.call(operation, then)
            except CoordError:
                self._schedule_next_action()

        self._process.later(MILLISECOND, call)

    # --- tasks --------------------------------------------------------------------------------------------------------------------

    def _create_task(self) -> None:
        name = self._shared_records.name(self._process)
        self._checks.made.add(name)
        self._checks.broker.send(self._rng.choice(KEYS), name)
        self._schedule_next_action()

    def _run_next_task(self) -> None:
        process, boot_id = self._process, self._process.boot_id
        number = self._checks.broker.take(self._rng, lambda: process.up and process.boot_id == boot_id)
        if number is None:
            self._schedule_next_action()
            return
        self._message = number
        message = self._checks.broker.messages[number]
        self._run_task(message.key, message.id)

    def _run_task(self, key: str, name: str) -> None:
        process = self._process
        owner = Owner("simulated", 1, self._shared_records.name(process))

        def then(outcome: Outcome) -> None:
            match outcome:
                case Granted(token=token):
                    hold_us = FINAL_PAUSE_US if self._shared_records.is_finishing else self._habits.hold_us_max
                    process.later(self._rng.randint(MILLISECOND, hold_us), self._finish_task, key, name, token)
                case NotGranted(reason="done"):
                    self._checks.count_event("a copy")
                    self._acknowledge_to_broker()
                    self._schedule_next_action()
                case NotGranted():
                    self._park(key, name)
                case CoordError():
                    self._schedule_next_action()
                case _:
                    raise Violation(f"{process.name}: {owner.label} came back as {outcome}")

        self._call(AcquireFor(LockAcquire(gate_of(key), 0, owner), done_path(name)), then)

    def _finish_task(self, key: str, name: str, token: FencingToken) -> None:
        self._checks.over.add(name)
        self._checks.count_event("ran")
        self._acknowledge_to_broker()
        self._call(ReleaseFor(LockRelease(gate_of(key), token), done_path(name), DONE_MS), self._on_outcome)

    def _park(self, key: str, name: str) -> None:
        wait_ms = None if self._shared_records.is_finishing else self._rng.choice((None, None, 2_000))
        message = message_of(key, name).ljust(self._rng.choice((0, 0, 400)), b".")

        def then(outcome: Outcome) -> None:
            match outcome:
                case Parked(is_new=is_new):
                    self._checks.count_event("parked" if is_new else "parked twice")
                    self._acknowledge_to_broker()
                case ParkingFull() | CoordError():
                    pass
                case _:
                    raise Violation(f"{self._process.name}: parking {name} came back as {outcome}")
            self._schedule_next_action()

        most = self._rng.choice((3, 10_000))
        self._call(Park(LOT, key, name, message, gate_of(key), 1, wait_ms, most, GRACE_MS), then)

    def _revoke_task(self) -> None:
        key = self._rng.choice(KEYS)
        line = self._checks.lines[key]
        if not line:
            self._schedule_next_action()
            return
        name = self._rng.choice(line)
        # The task may be delivered before the revocation arrives, so the checker must accept that it runs or not.
        self._checks.doubtful.add(name)

        def then(outcome: Outcome) -> None:
            if not isinstance(outcome, Unparked | CoordError):
                raise Violation(f"{self._process.name}: unparking {name} came back as {outcome}")
            self._checks.count_event("revoked")
            self._schedule_next_action()

        self._call(Unpark(LOT, key, name), then)

    def _acknowledge_to_broker(self) -> None:
        """Acknowledge the message to the broker."""
        if self._message is not None:
            self._checks.broker.acknowledge(self._message)
            self._message = None

    # --- the consumer -------------------------------------------------------------------------------------------------------------

    def _consume_parked_tasks(self) -> None:
        if self._is_consumer:
            self._fetch_delivered_tasks()
        else:
            self._call(ParkingClaim(self._lot, Owner("simulated", 1)), self._on_became_consumer)

    def _on_became_consumer(self, outcome: Outcome) -> None:
        match outcome:
            case Claimed():
                self._is_consumer = True
            case ClaimRefused() | CoordError():
                pass
            case _:
                raise Violation(f"{self._process.name}: a claim came back as {outcome}")
        self._schedule_next_action()

    def _fetch_delivered_tasks(self) -> None:
        self._doing = "fetch what is called"
        query = ParkingFetch(self._lot, 0, self._rng.choice((1, 3, 100)), self._rng.choice((1, 100_000)))
        self._process.ask(query, self._on_fetched)

    def _on_fetched(self, outcome: Outcome) -> None:
        match outcome:
            case ParkingFetched(deliveries=deliveries) if deliveries:
                stalled = self._choose_stalled(deliveries)
                for delivery in deliveries:
                    self._checks.fetched(delivery)
                    if delivery.offset in stalled:
                        self._checks.count_event("stalled")
                    elif delivery.expired:
                        self._checks.over.add(delivery.id)
                    else:
                        self._checks.broker.send(delivery.key, delivery.id)
                # A forwarded task may have run and be parked again before the commit.
                commit: ParkingCommit | ParkingSettle = ParkingCommit(self._lot, deliveries[-1].offset + 1)
                if stalled:
                    done = tuple(delivery.offset for delivery in deliveries if delivery.offset not in stalled)
                    commit = ParkingSettle(self._lot, done, stalled)
                pause_us = FINAL_PAUSE_US if self._shared_records.is_finishing else self._habits.hold_us_max
                self._process.later(self._rng.randint(MILLISECOND, pause_us), self._call, commit, self._on_committed)
                return
            case ParkingFetched() | CoordError():
                pass
            case _:
                raise Violation(f"{self._process.name}: a fetch came back as {outcome}")
        self._schedule_next_action()

    def _choose_stalled(self, deliveries: tuple[Delivery, ...]) -> tuple[int, ...]:
        """Now and then, the broker does not take the messages of one key.  The next fetch has them again."""
        if self._shared_records.is_finishing or self._rng.random() > 0.2:
            return ()
        key = self._rng.choice(deliveries).key
        return tuple(delivery.offset for delivery in deliveries if delivery.key == key)

    def _on_committed(self, outcome: Outcome) -> None:
        match outcome:
            case NotHolder() | OutcomeUnknown():
                # Another process is the consumer now, or this one must subscribe again with its new session.
                self._is_consumer = False
            case Committed() | Done() | CoordError():
                pass
            case _:
                raise Violation(f"{self._process.name}: a commit came back as {outcome}")
        self._schedule_next_action()

    def _on_outcome(self, outcome: Outcome) -> None:
        if not isinstance(outcome, Done | CoordError):
            raise Violation(f"{self._process.name}: {self._doing} came back as {outcome}")
        self._schedule_next_action()
