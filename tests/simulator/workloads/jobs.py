"""Runs tasks with several needs, as a Celery worker does.  The broker and the consumer are those of `parking`.

A task's name starts with its key.  The key of a message in the broker is that of its turn, or empty.  `checkers.jobs` checks the
result.
"""

from zlib import crc32

from msgspec.structs import replace

from coord_core.client.session.session import Outcome, SessionState
from coord_core.errors import CoordError, UnsupportedVersion
from coord_core.protocol.base import Moment, Owner
from coord_core.protocol.jobs import (
    LOCK,
    RATE,
    SKEW_US_MAX,
    AcquireAll,
    AllGranted,
    Blocked,
    Expire,
    HeldPermits,
    Need,
    Pause,
    Recheck,
    Retake,
    Wait,
)
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.lost_runs import DismissRuns, DueRunList, LostRunPage, SettleRuns, Will, WithdrawRuns
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.types import FencingToken
from tests.simulator.checkers.jobs import LOT, NEEDS, PAUSE
from tests.simulator.checkers.lost_runs import PLACE
from tests.simulator.checkers.parking import ParkingChecks, done_path
from tests.simulator.simulator import MILLISECOND, Violation
from tests.simulator.workloads.parking import DONE_MS, FINAL_PAUSE_US, GRACE_MS, ParkingWorker

CLAIM_MS = 700
#: The share of the runs with only permits whose process loses its session, besides those that faults hit.
LOSSES = 0.7


class JobWorker(ParkingWorker):
    """One thread of a process."""

    _lot = LOT

    @property
    def _checks(self) -> ParkingChecks:
        return self._shared_records.jobs

    def _create_task(self) -> None:
        """Send a few tasks of one key; sometimes pause all, or recheck them."""
        key = self._rng.choice([*NEEDS, "limit"])  # only its runs go on after the loss of their session
        for _ in range(self._rng.choice((1, 1, 1, 12))):
            name = f"{key} {self._shared_records.name(self._process)}"
            self._checks.made.add(name)
            if NEEDS[key][0].kind == LOCK and crc32(name.encode()) % 4 == 0:  # another run may serve this task
                self._shared_records.jobs.called[name] = self._process.simulator.now_us, self._moment()
            self._checks.broker.send("", name)
        if self._rng.random() < 0.2:
            self._call(self._rng.choice((Pause(PAUSE, 500, 1_000), Recheck(LOT))), lambda _: self._schedule_next_action())
        else:
            self._schedule_next_action()

    def _consume_parked_tasks(self) -> None:
        """Sometimes announce or dismiss the lost runs instead."""
        chance = self._rng.random()
        if chance < 0.005:
            self._call(DismissRuns(PLACE, None), lambda _: self._schedule_next_action())
        elif chance < 0.05:
            self._doing = "look for lost runs"
            self._process.ask(DueRunList(PLACE), self._announce)
        else:
            super()._consume_parked_tasks()

    def _announce(self, page: Outcome) -> None:
        if not isinstance(page, LostRunPage) or not page.runs:
            self._schedule_next_action()
        elif self._rng.random() < 0.3:  # as if the worker of a lost run were back after all
            self._call(WithdrawRuns(PLACE, page.runs[0].session), lambda _: self._schedule_next_action())
        else:
            self._call(SettleRuns(PLACE, tuple(run.token for run in page.runs)), lambda _: self._schedule_next_action())

    def _moment(self) -> Moment:
        """Return the present time.  Each process has a clock of its own, and a wall clock that is wrong within the limit."""
        clock, now_us = 1 + crc32(self._process.name.encode()), self._process.simulator.now_us
        return Moment(clock, now_us + clock, now_us + clock % SKEW_US_MAX)

    def _revoke_task(self) -> None:
        """End the wait of all tasks of one key.  That is rare, or few tasks would wait until their turn."""
        label = self._rng.choice(list(NEEDS)) if self._rng.random() < 0.02 else "unused"
        self._call(Expire(LOT, (label,)), lambda _: self._schedule_next_action())

    def _run_task(self, turn: str, name: str, sleep_ms_max: int = 1_000) -> None:
        key, process, is_finishing = name.partition(" ")[0], self._process, self._shared_records.is_finishing
        wait = Wait(name.encode(), self._rng.choice((None,) * 9 + (2_000,)), claim_ms=CLAIM_MS, grace_ms=GRACE_MS, label=key)
        owner, own_lock, is_ordered = Owner("simulated", 1, name), f"/jobs/own/{name}", NEEDS[key][0].kind == LOCK
        job = AcquireAll(
            LOT, key, name, owner, NEEDS[key], turn, False, is_ordered, "broker", done_path(name), None, own_lock, wait=wait
        )

        called = self._shared_records.jobs.called.get(name)
        # The broker delivers each lost task again.  A record with the id of its first run would rarely last until it is lost.
        run_id = name if crc32(name.encode()) % 3 == 0 else self._shared_records.name(process)
        will = Will(PLACE, run_id, key, note=name.encode())
        job = replace(job, sleep_ms_max=sleep_ms_max, called=() if called is None else (called[1],), will=will)

        def then(outcome: Outcome) -> None:
            match outcome:
                case AllGranted(token=token, delay_ms=delay_ms):
                    hold_us = self._rng.randint(MILLISECOND, FINAL_PAUSE_US if is_finishing else self._habits.hold_us_max)
                    held = [Need(LOCK, own_lock), *(need for need in job.needs if need.kind != RATE)]
                    started = self._moment()
                    self._shared_records.jobs.started_us[token] = process.simulator.now_us
                    if key == "limit":
                        (need,) = job.needs
                        permits = HeldPermits(need.path, need.amount, need.limit, token)
                        retake = Retake(owner, (permits,), (process.session.session_id,), own_lock, checks_label=True, will=will)
                        process.later(hold_us, self._go_on, retake, held)
                    else:
                        process.later(delay_ms * MILLISECOND + hold_us, self._release, name, held, token, started)
                    return
                case Blocked(sleep_ms=sleep_ms) if sleep_ms:
                    process.later(sleep_ms * MILLISECOND, self._run_task, turn, name, sleep_ms_max - sleep_ms)
                    return
                case Blocked(reason=reason, is_parked=is_parked):
                    self._checks.count_event("parked" if is_parked else reason)
                    if reason == "served":
                        self._checks.over.add(name)
                    if is_parked or reason in ("done", "served"):
                        self._acknowledge_to_broker()
                case CoordError():
                    pass
                case _:
                    raise Violation(f"{process.name}: {name} came back as {outcome}")
            self._schedule_next_action()

        self._call(job, then)

    def _go_on(self, retake: Retake, held: list[Need]) -> None:
        """Let a run that holds only permits lose its session now and then.  The lost session stays until it expires."""
        session = self._process.session
        if session.session_id in retake.lost and not self._shared_records.is_finishing and self._rng.random() < LOSSES:
            session.closes_when_lost = False  # its lease has not really ended, so attached processes still rely on it
            session._on_lease_expired()
            session.closes_when_lost = True
        if session.session_id in retake.lost:
            self._release(retake.owner.label, held, retake.permits[0].token)
        elif self._rng.random() < 0.35:  # the worker says that it is back before the run has its permits again
            self._call(WithdrawRuns(PLACE, retake.lost[0]), lambda _: self._process.later(MILLISECOND, self._retake, retake, held))
        else:
            self._process.later(self._rng.choice((1, 1, 500, 2_000)) * MILLISECOND, self._retake, retake, held)

    def _retake(self, retake: Retake, held: list[Need]) -> None:
        process = self._process
        if process.session.state is SessionState.CLOSED:
            self._schedule_next_action()
            return

        def then(outcome: Outcome) -> None:
            match outcome:
                case AllGranted(token=token):
                    process.later(self._habits.hold_us_max, self._release, retake.owner.label, held, token)
                case Blocked(reason="copy") | UnsupportedVersion():  # the run is stopped, and the broker still has its message
                    self._checks.count_event("stopped")
                    self._call(WithdrawRuns(PLACE, retake.lost[0]), lambda _: self._schedule_next_action())
                case CoordError():
                    process.later(100 * MILLISECOND, self._retake, retake, held)
                case _:
                    raise Violation(f"{process.name}: {retake} came back as {outcome}")

        self._call(retake, then)

    def _release(self, name: str, held: list[Need], token: FencingToken, started: Moment | None = None) -> None:
        """Release the needs one after the other.  The last release marks the task as done."""
        need = held.pop()
        release = (LockRelease if need.kind == LOCK else SemaphoreRelease)(need.path, token)
        release = replace(release, succeeded=token % 4 == 0)
        if held:
            if need.kind == LOCK:
                release = replace(release, served=started)
            self._call(release, lambda _: self._release(name, held, token, started))
            return
        self._checks.over.add(name)
        self._checks.count_event("ran")
        self._acknowledge_to_broker()
        self._call(ReleaseFor(release, done_path(name), DONE_MS), self._on_outcome)
