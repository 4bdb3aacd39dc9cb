"""Processes that work under the lock, the permit or the leadership of a detached session that they do not have.

Two jobs compete for a resource.  Their `Taker`s open the job's session, ask for the resource, and soon leave it again: they hand it
off, close it, or die.  Some takers start a later attempt.

`Worker`s look up the holder and extend its session with the real `AsyncDetachedLease`.  A worker that has to stop may take its
time, so it counts as a holder until it ends its lease, or until that runs out.  An `Operator` takes the resource away in each way.

When the simulation ends, workers never stop by themselves, and the operator asks only once for each grant.  So the resource becomes
free only if each way to take it away comes to its end.
"""

import random
import types
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any, cast
from unittest.mock import patch

from coord_core.client.resources import detached_lease
from coord_core.client.resources.detached_lease import AsyncDetachedLease
from coord_core.client.session.session import ClientSession, Outcome, SessionState
from coord_core.client.session.settings import DetachedConfig
from coord_core.errors import CoordError, LockLost, RetryableError, UnsupportedVersion
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import Attempt, CloseSession, HandOff
from coord_core.protocol.elections import ElectionEnter, ElectionTransfer
from coord_core.protocol.locks import Granted, LockAcquire, LockBreak, LockRelease
from coord_core.protocol.queries import PathInfo, PathState
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.semaphores import SemaphoreAcquire
from coord_core.protocol.unions import Answer, Command, Operation, Query
from coord_core.types import CandidateId, Epoch, FencingToken
from tests.simulator.checkers.mutual_exclusion import Belief
from tests.simulator.checkers.stop_first import INFOS, Grant, StopFirstChecks, grant_in
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND, Simulator, Violation
from tests.simulator.workloads.locks import SharedRecords, believes

#: The path of each kind of resource.
LEASED_PATHS = {"lock": "/leased/lock", "permits": "/leased/permit", "leadership": "/leased/election"}

JOBS, WORKERS = 2, 3
#: Leases are both shorter and longer than TTLs.  The longest hold outlasts the simulation.
TTLS_MS, LEASES_MS, HOLDS_MS = (500, 1_000), (400, 1_500, 3_000), (1, 300, 2_000, 600_000)

#: Makes a process with this name and TTL, for a detached session or one of its own.
MakeProcess = Callable[[str, int, DetachedConfig | None], ClientProcess]


class Taker:
    """A process that has the session of a job for a moment."""

    def __init__(self, contest: Contest, process: ClientProcess) -> None:
        self._contest, self._rng, self.process = contest, contest.rng, process
        self._token: FencingToken | None = None
        process.on_start = partial(process.later, MILLISECOND, self._acquire)
        process.on_event = self._on_event

    def _acquire(self) -> None:
        process, path = self.process, self._contest.path
        owner, fences = Owner("simulated", 1, self._contest.shared_records.name(process)), self._rng.random() < 0.15
        operations: dict[str, Operation] = {
            "lock": LockAcquire(path, None, owner, fences=fences),
            "permits": SemaphoreAcquire(path, None, owner, 1, 1),
            "leadership": ElectionEnter(path, owner, fences=fences),
        }
        process.on_revocation.append(self._on_revoked)
        process.call(operations[self._contest.kind], self._on_answer)
        process.later(self._rng.choice((100, 300, 1_500)) * MILLISECOND, self._leave)

    def _on_answer(self, outcome: Outcome) -> None:
        # Only a lock stays closed for a process that another one has replaced.  So only there does a taker work, too.
        if isinstance(outcome, Granted):
            process, self._token = self.process, outcome.token
            holds = partial(believes, process, process.boot_id, process.session, self._contest.path, outcome.token)
            self._contest.begin_belief(process, outcome.token, holds)

    def _on_revoked(self, revocation: Revocation) -> None:
        """Report that this process has stopped, as a candidate of the real client does."""
        if self._contest.kind == "leadership":
            report = ElectionTransfer(revocation.path, Epoch(revocation.token), CandidateId(0), force=True)
            self.process.later(MILLISECOND, self._contest.call, self.process, report)

    def _leave(self) -> None:
        process, session, choice = self.process, self.process.session, self._rng.random()
        if session.session_id is None or session.attachment_id is None or choice < 0.15:
            process.kill()
            return
        if self._token is not None:
            self._contest.shared_records.beliefs.ends(self._contest.path, self._token, process.name)
        if choice < 0.22:
            session.close(process.now_ms())
        elif choice < 0.3 and self._token is not None:
            self._contest.call(process, LockRelease(self._contest.path, self._token))
            process.later(100 * MILLISECOND, process.kill)
        else:
            hand_off = HandOff(session.session_id, session.attachment_id, self._rng.choice(HOLDS_MS))
            process.command(hand_off, lambda _: process.later(1, process.kill))

    def _on_event(self) -> None:
        if self.process.finished or self.process.session.state is SessionState.LOST:
            self.process.kill()


class Worker:
    """A process that works for whichever session holds the resource.  To its lease, it is the client and its driver."""

    def __init__(self, contest: Contest, process: ClientProcess) -> None:
        self._contest, self._rng, self.process = contest, contest.rng, process
        self._token = FencingToken(0)
        process.on_start = self._look_later

    def _look_later(self) -> None:
        self.process.later(self._rng.randint(1, 400) * MILLISECOND, self._look)

    def _look(self) -> None:
        if not self._contest.shared_records.is_finishing:
            self._contest.look_up(self.process, self._begin)

    def _begin(self, grant: Grant | None) -> None:
        if grant is None:
            self._look_later()
            return
        process, boot_id = self.process, self.process.boot_id
        name = self._contest.shared_records.name(process)
        self._contest.shared_records.beliefs.ends(self._contest.path, self._token, process.name)
        self._token = grant.token
        self._lease = AsyncDetachedLease(cast(Any, self), self._contest.path, grant.token, grant.session, name)
        self._lease_ms, self._until_ms = self._rng.choice(LEASES_MS), 0

        def works() -> bool:
            return process.up and process.boot_id == boot_id and process.now_ms() < self._until_ms

        self._contest.begin_belief(process, grant.token, works)
        self._extend()

    def _extend(self) -> None:
        must_be_told = (self._contest.path, self._lease.token) in self._contest.checks.taken_away
        extending = self._lease.extend(self._rng.choice(HOLDS_MS) / 1000, lease=self._lease_ms / 1000)
        self._resume(extending, partial(self._on_extended, must_be_told), None)

    def _on_extended(self, must_be_told: bool, error: CoordError | None) -> None:
        process, contest, rng = self.process, self._contest, self._rng
        if error is None:
            if must_be_told:
                raise Violation(f"{process.name} was not told that {self._lease} is taken away")
            self._until_ms = process.now_ms() + round(self._lease.remaining() * 1000)
            process.log_event(f"may work under {self._lease} for {self._lease.remaining()} s")
            contest.checks.check_beliefs(contest.path)
        if isinstance(error, LockLost):
            process.later(rng.choice((1, 200, 4_000)) * MILLISECOND, self._end)
        elif not isinstance(error, RetryableError | None) or (rng.random() < 0.1 and not contest.shared_records.is_finishing):
            self._end()
        else:
            process.later(rng.randint(self._lease_ms // 4, self._lease_ms // 2) * MILLISECOND, self._extend)

    def _end(self) -> None:
        within_ms = self._rng.choice((0, 0, 300))
        # The margin for the drift of clocks is the caller's business here.
        self._until_ms = min(self._until_ms, self.process.now_ms() + within_ms * 98 // 100)
        ending = self._lease.end(within=within_ms / 1000, final=self._rng.random() < 0.1)
        self._resume(ending, lambda _: self._look_later(), None)

    def _resume(self, work: Coroutine[Any, Any, None], then: Callable[[CoordError | None], None], outcome: Outcome | None) -> None:
        """Run a method of the lease on this process's clock, until it sends a command or ends."""
        with patch.object(detached_lease, "clock_ms", self.process.now_ms):
            try:
                command = work.throw(outcome) if isinstance(outcome, CoordError) else work.send(outcome)
            except StopIteration:
                then(None)
            except CoordError as error:
                then(error)
            else:
                # Later, because the session must not be called from its own callback.
                resume = partial(self.process.later, 1, self._resume, work, then)
                self.process.expect(self.session.command(command, self.process.now_ms(), timeout_ms=1_000), resume)

    # --- the interface that `AsyncDetachedLease` uses -----------------------------------------------------------------------------

    def driver(self) -> Worker:
        return self

    def full_path(self, path: str) -> str:
        return path

    @property
    def session(self) -> ClientSession:
        return self.process.session

    @types.coroutine
    def command(self, command: Command) -> Generator[Command, Outcome, Outcome]:
        return (yield command)


class Operator:
    """A process that takes the resource away from its holder, mostly without force."""

    def __init__(self, contest: Contest, process: ClientProcess) -> None:
        self._contest, self._rng, self.process = contest, contest.rng, process
        process.on_start = self._look_later

    def _look_later(self) -> None:
        pause_ms = 200 if self._contest.shared_records.is_finishing else self._rng.randint(500, 4_000)
        self.process.later(pause_ms * MILLISECOND, self._contest.look_up, self.process, self._take_away)

    def _take_away(self, grant: Grant | None) -> None:
        contest, process = self._contest, self.process
        self._look_later()
        if grant is None or (contest.path, grant.token) in contest.checks.taken_away:
            return
        is_finishing = contest.shared_records.is_finishing
        force = not is_finishing and self._rng.random() < 0.15
        if is_finishing or contest.kind == "permits" or self._rng.random() < 0.5:
            process.command(CloseSession(grant.session, gently=not force), partial(self._on_closed, grant))
        elif contest.kind == "lock":
            contest.call(process, LockBreak(contest.path, grant.token, "by chance", Owner(process.name, 1), waits=not force))
        else:
            contest.call(process, ElectionTransfer(contest.path, Epoch(grant.token), CandidateId(0), force=force))

    def _on_closed(self, grant: Grant, outcome: Outcome) -> None:
        if isinstance(outcome, UnsupportedVersion):
            self.process.later(1, self.process.command, CloseSession(grant.session), lambda _: None)


class Contest:
    """One resource, and all processes that use it."""

    def __init__(
        self, kind: str, simulator: Simulator, make_process: MakeProcess, shared_records: SharedRecords, checks: StopFirstChecks
    ) -> None:
        self.kind, self.path, self.shared_records, self.checks = kind, LEASED_PATHS[kind], shared_records, checks
        self.rng: random.Random = simulator.stream(f"contest for {kind}")
        self._simulator, self._make_process = simulator, make_process
        self._attempts = [1] * JOBS
        self._takers: list[ClientProcess] = []
        #: The processes that last: faults hit them as they hit other clients.
        self.processes = [Worker(self, make_process(f"{kind} worker {n}", 4_000, None)).process for n in range(WORKERS)]
        self._operator = Operator(self, make_process(f"{kind} operator", 4_000, None))

    def start(self) -> None:
        for process in (*self.processes, self._operator.process):
            process.start()
        self._start_taker()

    def _start_taker(self) -> None:
        if self.shared_records.is_finishing:
            return
        job = self.rng.randrange(JOBS)
        self._attempts[job] += self.rng.random() < 0.1
        config = DetachedConfig(f"{self.kind} job {job}", Attempt(self._attempts[job]), self.rng.randbytes(16))
        process = self._make_process(f"{self.kind} taker {len(self._takers)}", self.rng.choice(TTLS_MS), config)
        self._takers.append(Taker(self, process).process)
        process.start()
        self._simulator.after(self.rng.randint(100, 1_200) * MILLISECOND, self._start_taker)

    def finish_work(self) -> None:
        for process in self._takers:
            if process.up:
                process.kill()

    def held(self, query: Callable[[Query], Answer]) -> list[str]:
        """Return the resource, if it is still in use."""
        is_free = query(PathInfo(self.path)) == PathState("")
        return [] if is_free else [f"{self.path} is not free: {query(INFOS[self.kind](self.path))}"]

    # --- for the processes --------------------------------------------------------------------------------------------------------

    def look_up(self, process: ClientProcess, then: Callable[[Grant | None], None]) -> None:
        # Later, because the session must not be called from its own callback.
        process.ask(INFOS[self.kind](self.path), lambda state: process.later(1, then, grant_in(state)))

    def call(self, process: ClientProcess, operation: Operation) -> None:
        """Send an operation whose outcome does not matter."""
        try:
            process.call(operation, lambda _: None)
        except CoordError as error:
            process.log_event(f"can do no more: {error}")

    def begin_belief(self, process: ClientProcess, token: FencingToken, holds: Callable[[], bool]) -> None:
        def stands() -> bool:
            return (self.path, token) not in self.checks.forced and holds()

        # All processes with one token count as one holder.
        self.shared_records.beliefs.begins(self.path, Belief(process.name, token, stands, "detached"))
