"""Runs tasks with several needs, as a Celery worker does.  The broker and the consumer are those of `parking`.

A task's name starts with its key.  The key of a message in the broker is that of its turn, or empty.  `checkers.jobs` checks the
result.
"""

from msgspec.structs import replace

from coord_core.client.session.session import Outcome
from coord_core.errors import CoordError
from coord_core.protocol.base import Owner
from coord_core.protocol.jobs import LOCK, RATE, AcquireAll, AllGranted, Blocked, Expire, Need, Pause, Recheck, Wait
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.operations import ReleaseFor
from coord_core.protocol.semaphores import SemaphoreRelease
from coord_core.types import FencingToken
from tests.simulator.checkers.jobs import LOT, NEEDS, PAUSE
from tests.simulator.checkers.parking import ParkingChecks, done_path
from tests.simulator.simulator import MILLISECOND, Violation
from tests.simulator.workloads.parking import DONE_MS, FINAL_PAUSE_US, GRACE_MS, ParkingWorker

CLAIM_MS = 700


class JobWorker(ParkingWorker):
    """One thread of a process."""

    _lot = LOT

    @property
    def _checks(self) -> ParkingChecks:
        return self._shared_records.jobs

    def _create_task(self) -> None:
        """Send a few tasks of one key; sometimes pause all, or recheck them."""
        key = self._rng.choice(list(NEEDS))
        for _ in range(self._rng.choice((1, 1, 1, 12))):
            name = f"{key} {self._shared_records.name(self._process)}"
            self._checks.made.add(name)
            self._checks.broker.send("", name)
        if self._rng.random() < 0.2:
            self._call(self._rng.choice((Pause(PAUSE, 500, 1_000), Recheck(LOT))), lambda _: self._schedule_next_action())
        else:
            self._schedule_next_action()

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

        job = replace(job, sleep_ms_max=sleep_ms_max)

        def then(outcome: Outcome) -> None:
            match outcome:
                case AllGranted(token=token, delay_ms=delay_ms):
                    hold_us = self._rng.randint(MILLISECOND, FINAL_PAUSE_US if is_finishing else self._habits.hold_us_max)
                    held = [Need(LOCK, own_lock), *(need for need in job.needs if need.kind != RATE)]
                    process.later(delay_ms * MILLISECOND + hold_us, self._release, name, held, token)
                    return
                case Blocked(sleep_ms=sleep_ms) if sleep_ms:
                    process.later(sleep_ms * MILLISECOND, self._run_task, turn, name, sleep_ms_max - sleep_ms)
                    return
                case Blocked(reason=reason, is_parked=is_parked):
                    self._checks.count_event("parked" if is_parked else reason)
                    if is_parked or reason == "done":
                        self._acknowledge_to_broker()
                case CoordError():
                    pass
                case _:
                    raise Violation(f"{process.name}: {name} came back as {outcome}")
            self._schedule_next_action()

        self._call(job, then)

    def _release(self, name: str, held: list[Need], token: FencingToken) -> None:
        """Release the needs one after the other.  The last release marks the task as done."""
        need = held.pop()
        release = (LockRelease if need.kind == LOCK else SemaphoreRelease)(need.path, token)
        if held:
            self._call(release, lambda _: self._release(name, held, token))
            return
        self._checks.over.add(name)
        self._checks.count_event("ran")
        self._acknowledge_to_broker()
        self._call(ReleaseFor(release, done_path(name), DONE_MS), self._on_outcome)
