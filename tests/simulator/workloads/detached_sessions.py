"""Jobs that pass from process to process: detached sessions, each with a lock.

A job is done in attempts.  In an attempt, several processes (`Actor`) work one after the other.  Each acquires the lock, holds it
for some time, and then hands the session off, finishes, or is killed.  Sometimes a second process or a later attempt starts while
the first one still runs.  Processes of two attempts must never believe at the same time that they hold the lock.  Two processes of
one attempt may, until the first one's lease ends.
"""

import random
from collections.abc import Callable

from coord_core.client.session.session import Outcome, SessionState
from coord_core.client.session.settings import DetachedConfig
from coord_core.errors import CoordError
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import Attempt, HandOff
from coord_core.protocol.locks import Granted, LockAcquire, LockRelease
from coord_core.types import FencingToken
from tests.simulator.checkers.mutual_exclusion import Belief
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND
from tests.simulator.workloads.locks import DETACHED_LOCKS, SharedRecords

#: Starts a process with this name, which uses a detached session.
StartProcess = Callable[[str, DetachedConfig], ClientProcess]

#: How long the cluster keeps a session for the next process.
HOLDS_MS = (300, 1_500, 3_000)


class Actor:
    """One process that uses the session of an attempt, or tries to."""

    def __init__(self, job: DetachedJob, process: ClientProcess, attempt: int) -> None:
        self.job = job
        self.process = process
        self.attempt = attempt
        self.token: FencingToken | None = None
        process.on_start = self._on_start
        process.on_event = self._on_event

    def _on_start(self) -> None:
        self.process.later(MILLISECOND, self._acquire)

    def _acquire(self) -> None:
        owner = Owner("simulated", 1, self.job.shared_records.name(self.process))
        wait_ms = self.job.rng.choice((None, None, 2_000, 0))
        try:
            self.process.call(LockAcquire(self.job.path, wait_ms, owner), self._on_acquired)
        except CoordError:
            self.end()

    def _on_acquired(self, outcome: Outcome) -> None:
        if not isinstance(outcome, Granted):
            # Later, because the session may still have messages to send after its callback.
            self.process.later(MILLISECOND, self._close_session)
            return
        self.token = token = outcome.token
        process, session = self.process, self.process.session
        boot_id = process.boot_id

        def stands() -> bool:
            return process.boot_id == boot_id and process.up and session.believes_held(self.job.path, token, process.now_ms())

        # Another process of this attempt may also consider itself the holder, with the same fencing token.
        attempt = f"{self.job.name}, attempt {self.attempt}"
        self.job.shared_records.beliefs.begins(self.job.path, Belief(process.name, token, stands, attempt))
        process.later(self.job.rng.randint(20, 2_000) * MILLISECOND, self._choose_next_step)
        if self.job.rng.random() < 0.2:
            process.stop()
            self.job.after(self.job.rng.randint(500, 6_000) * MILLISECOND, process.resume)

    def _choose_next_step(self) -> None:
        session = self.process.session
        if session.state in (SessionState.LOST, SessionState.CLOSED) or self.token is None:
            self.end()
        elif self.job.shared_records.is_finishing or self.job.rng.random() < 0.3:
            self._release()
        elif self.job.rng.random() < 0.7:
            self._hand_off()
        else:
            self.end()  # The process is killed.

    def _release(self) -> None:
        assert self.token is not None
        try:
            self.process.call(LockRelease(self.job.path, self.token), lambda outcome: self.process.later(1, self._close_session))
        except CoordError:
            self.end()

    def _hand_off(self) -> None:
        session = self.process.session
        if session.session_id is None or session.attachment_id is None:
            self.end()
            return
        # After the hand-off, this process no longer considers itself the holder.
        self._stop_holding()
        command = HandOff(session.session_id, session.attachment_id, self.job.rng.choice(HOLDS_MS))
        self.process.command(command, lambda outcome: self.process.later(1, self._on_handed_off))

    def _on_handed_off(self) -> None:
        self.process.session.close(self.process.now_ms(), remotely=False)

    def _close_session(self) -> None:
        if self.process.session.state is not SessionState.CLOSED:
            self.process.session.close(self.process.now_ms())

    def _on_event(self) -> None:
        self.job.shared_records.beliefs.check_all()
        if not self.process.up:
            return
        if self.process.finished:
            self.end()
        elif self.process.session.state is SessionState.LOST:
            # The process reports that it has stopped, or is killed before that.
            if self.job.rng.random() < 0.5:
                self._close_session()
            else:
                self.end()

    def _stop_holding(self) -> None:
        if self.token is not None:
            self.job.shared_records.beliefs.ends(self.job.path, self.token, self.process.name)

    def end(self) -> None:
        self._stop_holding()
        if self.process.up:
            self.process.kill()
        self.job.ended(self)


class DetachedJob:
    """One job, and the processes that work on it."""

    def __init__(
        self,
        number: int,
        start_process: StartProcess,
        shared_records: SharedRecords,
        rng: random.Random,
        after: Callable[..., object],
    ) -> None:
        self.path = DETACHED_LOCKS[number % len(DETACHED_LOCKS)]
        self.name = f"relay {number}"
        self.shared_records = shared_records
        self.rng = rng
        self.after = after
        self._start_process = start_process
        self._attempt = 1
        self._born = 0
        self._actors: list[Actor] = []

    def start(self) -> None:
        self._start_next_process()

    def _start_next_process(self) -> None:
        """Start another process: for the current attempt, even if one still runs, for a later one, or too late for an old one."""
        if self.shared_records.is_finishing:
            return
        choice = self.rng.random()
        attempt = self._attempt
        if choice < 0.3:
            self._attempt = attempt = attempt + 1
        elif choice < 0.35:
            attempt = max(1, attempt - 1)
        if len(self._actors) < 4:
            self._born += 1
            name = f"{self.name}.{self._born}"
            config = DetachedConfig(self.name, Attempt(attempt), name.encode()[-16:])
            actor = Actor(self, self._start_process(name, config), attempt)
            self._actors.append(actor)
            actor.process.start()
        self.after(self.rng.randint(100, 1_500) * MILLISECOND, self._start_next_process)

    def ended(self, actor: Actor) -> None:
        if actor in self._actors:
            self._actors.remove(actor)

    def finish_work(self) -> None:
        """Kill all processes.  Their sessions then expire."""
        for actor in list(self._actors):
            actor.end()
