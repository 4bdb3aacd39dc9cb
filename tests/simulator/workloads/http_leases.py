"""Programs that hold locks, permits, read-write locks and leaderships over HTTP.

The consoles run the real `console.api.leases`.  Only HTTP itself is simulated: a request goes to any console, and it or its answer
may be delayed or lost.  A program does what docs/http.md says: it believes that it holds something for `valid_for` from the start
of its request, on its own clock.  That belief goes to the check of mutual exclusion.

A program that gets no response in time closes the connection.  If it has a key, it repeats the request with another wait time.

Some requests have an id that is forged from the numbers of another program's lease.  They must have no effect.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Any, cast

import msgspec

from coord_core.client.client import AsyncClient
from coord_core.client.session.session import CallId, ClientSession, Outcome
from coord_core.console.api.leases import ELECTION, LOCK, READ_WRITE_LOCK, SEMAPHORE, Claim, Lease, Leases, Taken
from coord_core.console.api.problems import LeaseLost
from coord_core.errors import CoordError
from coord_core.protocol.base import Owner
from coord_core.protocol.elections import ElectionEnter, ElectionInfo
from coord_core.protocol.locks import LockAcquire, LockInfo
from coord_core.protocol.queries import PathInfo, PathState
from coord_core.protocol.read_write import ReadWriteAcquire, ReadWriteInfo
from coord_core.protocol.results import NotGranted
from coord_core.protocol.semaphores import SemaphoreAcquire, SemaphoreInfo
from coord_core.protocol.unions import Answer, Command, Operation, Query
from coord_core.types import SessionId
from tests.simulator.checkers.mutual_exclusion import Belief
from tests.simulator.checkers.refusals import RefusalChecks
from tests.simulator.client import ClientProcess
from tests.simulator.loop import ProcessLoop
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator, Violation
from tests.simulator.workloads.locks import SharedRecords

PATHS = {LOCK: "/http/lock", SEMAPHORE: "/http/permit", READ_WRITE_LOCK: "/http/read-write", ELECTION: "/http/election"}
INFOS = {LOCK: LockInfo, SEMAPHORE: SemaphoreInfo, READ_WRITE_LOCK: ReadWriteInfo, ELECTION: ElectionInfo}
TTLS_MS = (1_000, 2_000, 4_000)
WAITS_MS = (0, 500, 3_000)

#: The handler that a console runs for a request.
Work = Callable[[Leases], Awaitable[Any]]


class Console:
    """A console's process.  To `Leases`, it is the client and its driver."""

    def __init__(self, process: ClientProcess, rng: random.Random) -> None:
        self.process = process
        self._leases = Leases(cast(AsyncClient, self), lambda: process.clock.now_s(), rng.randbytes)
        self._loop: ProcessLoop
        process.on_start = self._on_start

    def _on_start(self) -> None:
        self._loop = ProcessLoop(self.process)
        self.process.on_kill.append(self._loop.kill)

    def serve(self, work: Work, answer: Callable[[Any], None]) -> None:
        """A request has arrived.  `answer` gets its result or its error."""

        async def respond() -> None:
            try:
                answer(await work(self._leases))
            except (CoordError, LeaseLost) as error:
                answer(error)

        if self.process.up:
            self.process.arrive(lambda: self._loop.run(respond()))

    # --- the interface that `Leases` uses -----------------------------------------------------------------------------------------

    @property
    def _core(self) -> Console:
        return self

    def driver(self) -> Console:
        return self

    @property
    def session(self) -> ClientSession:
        return self.process.session

    def open(self) -> None:
        self.session.open(self.process.now_ms())

    def ask(self, query: Query, *, timeout_ms: int | None = None, overtakes: bool = False) -> asyncio.Future[Any]:
        return self._future_for(self.session.ask(query, self.process.now_ms(), timeout_ms=timeout_ms, overtakes=overtakes))

    def renew(self, session: SessionId, generation: int, *, timeout_ms: int | None = None) -> asyncio.Future[Any]:
        return self._future_for(self.session.renew(session, generation, self.process.now_ms(), timeout_ms=timeout_ms))

    def command(self, command: Command) -> asyncio.Future[Any]:
        return self.start(command)[1]

    def start(self, command: Command, *, timeout_ms: int | None = None) -> tuple[CallId, asyncio.Future[Any]]:
        call = self.session.command(command, self.process.now_ms(), timeout_ms=timeout_ms)
        return call, self._future_for(call)

    def cancel(self, call: CallId) -> None:
        self.session.cancel(call, self.process.now_ms())

    def _future_for(self, call: CallId) -> asyncio.Future[Any]:
        future = self._loop.create_future()

        def resolve(outcome: Outcome) -> None:
            if future.done():
                return
            if isinstance(outcome, BaseException):
                future.set_exception(outcome)
            else:
                future.set_result(outcome)

        self.process.expect(call, resolve)
        return future


class Holding:
    """One cycle of a program: it acquires one resource, renews the lease a few times, and releases it or lets it expire."""

    def __init__(self, http: HttpLeases, name: str, drift: float, ended: Callable[[], None]) -> None:
        self._http, self._rng, self._name, self._drift, self._ended = http, http.rng, name, drift, ended
        rng, owner = http.rng, Owner(name, 0, name)
        kind = rng.choice(list(PATHS))
        self._reads = kind == READ_WRITE_LOCK and rng.random() < 0.5
        submitted = count()

        def operation(wait_ms: int) -> Operation:
            # Use a new label for each submission.  The checkers allow one grant for each label, but a request whose session has
            # ended correctly gets another grant in a new session.
            return _acquire_operation(kind, Owner(name, 0, f"{name}.{next(submitted)}"), not self._reads, wait_ms)

        key = rng.choice(("", name))
        self._claim = Claim(kind, PATHS[kind], operation, owner, rng.choice(TTLS_MS), key=key)
        self._until_s = 0.0
        self._renewals = rng.randint(0, 4)

    def _now_s(self) -> float:
        return self._http.simulator.now_us / SECOND * (1 + self._drift)

    def take(self) -> None:
        claim, started_s, is_closed = self._claim._replace(wait_ms=self._rng.choice(WAITS_MS)), self._now_s(), False
        hang_ups = []

        def work(leases: Leases) -> Awaitable[Any]:
            hang_ups.append(asyncio.get_running_loop().create_future())
            if is_closed:
                hang_ups[0].set_result(None)
            return leases.take(claim, leases.clock(), hang_ups[0])

        def answered(answer: Any) -> None:
            nonlocal is_closed
            is_closed = True
            if hang_ups:
                hang_ups[0].set_result(None)
            self._on_taken(started_s, answer)

        # Some programs have a timeout that is shorter than their wait.
        self._http.request(work, answered, self._rng.choice((claim.wait_ms, claim.wait_ms, -1_200)))

    def _on_taken(self, started_s: float, answer: Any) -> None:
        if isinstance(answer, Taken):
            self._http.seen[self._claim.kind] += 1
            self._until_s = started_s + answer.valid_s
            belief = Belief(self._name, answer.lease.token, lambda: self._now_s() < self._until_s, reads=self._reads)
            self._http.shared_records.beliefs.begins(self._claim.path, belief)
            self._use_lease(answer.lease)
        elif answer is None and self._claim.key and not self._http.shared_records.is_finishing:
            self._http.seen["repeated"] += 1
            self.take()
        else:
            if isinstance(answer, NotGranted):
                self._http.seen["refused"] += 1
                self._http.refusals.refused(INFOS[self._claim.kind](self._claim.path), self._name)
            self._ended()

    def _use_lease(self, lease: Lease) -> None:
        if self._rng.random() < 0.2:
            self._http.use_forged_id(lease, self._claim)
        is_late = self._rng.random() < 0.1
        pause_ms = self._rng.randint(0, lease.ttl_ms // 2) + (lease.ttl_ms if is_late else 0)
        self._http.simulator.after(pause_ms * MILLISECOND, self._renew_or_release, lease)

    def _renew_or_release(self, lease: Lease) -> None:
        kind, path = self._claim.kind, self._claim.path
        self._renewals -= 1
        if self._renewals >= 0 and not self._http.shared_records.is_finishing:
            renewed = partial(self._on_renewed, lease, self._now_s())
            self._http.request(lambda leases: leases.renew(lease, kind, path, leases.clock()), renewed)
        elif self._rng.random() < 0.7:
            self._http.shared_records.beliefs.ends(path, lease.token, self._name)
            self._http.request(lambda leases: leases.release(lease, path), lambda _: self._ended())
        else:
            self._ended()  # The program does not release the lease, and keeps working until the lease expires.

    def _on_renewed(self, lease: Lease, started_s: float, answer: Any) -> None:
        if isinstance(answer, LeaseLost):
            # The program still counts as the holder, because this response could have been lost.
            self._http.seen["lost"] += 1
            self._ended()
            return
        if isinstance(answer, float):
            self._http.seen["renewed"] += 1
            self._until_s = max(self._until_s, started_s + answer)
            self._http.shared_records.beliefs.check_path(self._claim.path)
        self._use_lease(lease)


class HttpLeases:
    """The consoles, the programs, and the network between them.  `drifts`: the drift of each program's clock."""

    def __init__(
        self,
        simulator: Simulator,
        processes: list[ClientProcess],
        drifts: list[float],
        shared_records: SharedRecords,
        refusals: RefusalChecks,
        rng: random.Random,
    ) -> None:
        self.simulator, self.processes, self.shared_records, self.rng = simulator, processes, shared_records, rng
        self.refusals = refusals
        self._consoles = [Console(process, rng) for process in processes]
        self._drifts = drifts
        self._turns = 0
        #: Numbers of grants of each kind, and of requests that were "repeated", "refused", "renewed", "lost" and "made up".
        self.seen: Counter[str] = Counter()
        #: After the last request, all resources are free within this time, even if all programs wait for the same one.
        self.freed_us = len(drifts) * (max(TTLS_MS) + max(WAITS_MS)) * MILLISECOND

    def start(self) -> None:
        for process in self.processes:
            process.start()
        for drift in self._drifts:
            self._schedule_next_program(drift)

    def _schedule_next_program(self, drift: float) -> None:
        self.simulator.after(self.rng.randint(1, 300) * MILLISECOND, self._start_program, drift)

    def _start_program(self, drift: float) -> None:
        if not self.shared_records.is_finishing:
            self._turns += 1
            Holding(self, f"program/{self._turns}", drift, partial(self._schedule_next_program, drift)).take()

    def request(self, work: Work, then: Callable[[Any], None], wait_ms: int = 0) -> None:
        """Send a request to any console.  `then` is called once: with the answer, or with None after a timeout."""
        waiting = [then]

        def answered(answer: Any) -> None:
            if waiting:
                waiting.pop()(answer)

        self._send_unreliably(self.rng.choice(self._consoles).serve, work, partial(self._send_unreliably, answered))
        self.simulator.after((wait_ms + 1_500) * MILLISECOND, answered, None)

    def _send_unreliably(self, arrive: Callable[..., None], *arguments: Any) -> None:
        fate = self.rng.random()
        if fate > 0.03:
            self.simulator.after(self.rng.randint(1, 800 if fate < 0.15 else 5) * MILLISECOND, arrive, *arguments)

    def use_forged_id(self, lease: Lease, claim: Claim) -> None:
        """Renew and release with an id that has the session of `lease`, but is of another cluster, or for another grant."""
        other = msgspec.structs.replace(lease, token=lease.token + 2**40, seal=b"")
        made_up = self.rng.choice((lease.sealed("another cluster", ""), other))

        def renewed(answer: Any) -> None:
            self.seen["made up"] += 1
            if isinstance(answer, float):
                raise Violation(f"{made_up} was renewed, but the lease is {lease}")

        self.request(lambda leases: leases.renew(made_up, claim.kind, claim.path, leases.clock()), renewed)
        self.request(lambda leases: leases.release(made_up, claim.path), lambda _: None)

    def held(self, query: Callable[[Query], Answer]) -> list[str]:
        """Return the resources that are still in use."""
        return [f"{path} is held" for path in PATHS.values() if self._drifts and query(PathInfo(path)) != PathState("")]


def _acquire_operation(kind: str, owner: Owner, writes: bool, wait_ms: int) -> Operation:
    path = PATHS[kind]
    if kind == LOCK:
        return LockAcquire(path, wait_ms, owner)
    if kind == SEMAPHORE:
        return SemaphoreAcquire(path, wait_ms, owner, 1, 1)
    return ElectionEnter(path, owner) if kind == ELECTION else ReadWriteAcquire(path, wait_ms, owner, writes)
