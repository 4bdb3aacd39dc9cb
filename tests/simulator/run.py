"""Runs one seed: causes faults, heals them, and then checks that the cluster works and has kept its guarantees.

report = run(7)     # raises `Failure` with what went wrong, the last events, and the command that repeats it
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from coord_core.client.session.session import Outcome
from coord_core.errors import CoordError
from coord_core.machine.base.bounds import SEND_PAUSE_MS_MAX
from coord_core.protocol.barriers import BarrierInfo, BarrierState
from coord_core.protocol.base import Owner
from coord_core.protocol.elections import ElectionInfo, ElectionState
from coord_core.protocol.groups import GroupInfo, GroupState
from coord_core.protocol.locks import Granted, LockAcquire, LockInfo, LockRelease, LockState
from coord_core.protocol.read_write import ReadWriteInfo, ReadWriteState
from coord_core.protocol.results import Done
from coord_core.protocol.semaphores import SemaphoreInfo, SemaphoreState
from coord_core.protocol.values import ValueSet, ValueWritten
from tests.simulator.client import ClientProcess
from tests.simulator.cluster import Cluster, Disks
from tests.simulator.disks.disk import SimulatedDisk
from tests.simulator.faults import Nemesis
from tests.simulator.history import Observed
from tests.simulator.invariants import check
from tests.simulator.linearizability import CheckResult, CheckStatus, check_history
from tests.simulator.mix import CALM, Mix
from tests.simulator.models import LockModel, RegisterModel
from tests.simulator.named_mixes import NAMED_MIXES, draw
from tests.simulator.simulator import MILLISECOND, SECOND, Simulator, Violation
from tests.simulator.workloads.calls import CALL_GROUP
from tests.simulator.workloads.locks import (
    BARRIERS,
    CLOSING_LOCKS,
    DETACHED_LOCKS,
    ELECTIONS,
    GROUPS,
    LOCKS,
    READ_WRITE,
    REVOKED_LOCK,
    REVOKED_SEMAPHORE,
    SEMAPHORES,
)
from tests.simulator.workloads.topics import short_default_age
from tests.stop_first import Row

#: After all faults are healed, a leader must be ready within this number of maximum election timeouts.
ELECTIONS_MAX = 10


#: Maximum time for the nodes to catch up after a leader is ready.
SETTLING_US = 15 * SECOND

#: Longer than any bound of `LivenessChecks`.
SLOW_FAILOVER_US_MAX = 600 * SECOND

#: Time to release everything that the sessions of a large client held.  The cluster releases it in batches, one session after the
#: other.  Each session takes about 4 s, and a client may have closed several sessions shortly before.
LARGE_CLIENT_RELEASE_US = 30 * SECOND

#: Time to end each session that holds or waits for a resource of `detached_leases`, one after the other.
CONTEST_END_US = 20 * SECOND

#: The states of resources that no client uses.
_UNUSED_STATES = (
    LockState(None, (), 0),
    ElectionState(None, (), 0),
    GroupState(()),
    BarrierState(0, (), 0),
    ReadWriteState((), 0, (), 0),
)


def _without_last_holder(answer: object) -> object:
    return msgspec.structs.replace(answer, last=None) if isinstance(answer, LockState) else answer


class Failure(AssertionError):
    """The cluster has broken a guarantee in this seed."""

    def __init__(self, seed: int, mix: Mix, cause: BaseException, tail: list[str], drill: str = "") -> None:
        #: The command that repeats the run.
        self.replay = f"replay: make sim SEED={seed}" + (f' MIX="{drill}"' if drill else "")
        lines = [*tail, "", f"seed {seed}: {type(cause).__name__}: {cause}", f"mix: {mix}", self.replay]
        super().__init__("\n".join(lines))
        self.seed = seed
        self.cause = cause

    def __reduce__(self) -> tuple[Callable[..., Failure], tuple[object, ...]]:
        return _unpickle_failure, (self.seed, self.replay, str(self))


@dataclass(frozen=True, slots=True)
class Report:
    """The statistics of a successful seed."""

    seed: int
    mix: Mix
    #: Hash of all events.  Two equal runs have the same digest.
    digest: str
    events: int
    virtual_s: float
    #: Numbers of committed entries, elected leaders, checked operations and expired sessions.
    entries: int
    leaders: int
    operations: int
    expired: int
    #: Numbers of snapshots that nodes took, and that a follower installed.
    taken: int
    installed: int
    #: Number of membership changes by the operator.
    changes: int
    #: Number of keys for which the linearizability search has reached its limit.
    undecided: int
    #: Numbers of items that subscribers got ("record", "state", "resync"), and of responses to group changes
    #: (`AnnouncementChecks`).
    streams: dict[str, int]
    #: Numbers of events of semaphores, rate limiters and closed locks (`ClaimChecks`).
    claims: dict[str, int]
    #: Numbers of topic messages: acknowledged, fetched, and stored on the nodes at the end.
    messages: dict[str, int] = field(default_factory=dict)
    #: Event counts for parked messages (`ParkingChecks`).
    parking: dict[str, int] = field(default_factory=dict)
    #: The same for jobs (`JobChecks`).
    jobs: dict[str, int] = field(default_factory=dict)
    #: The same for pending calls (`PendingChecks`).
    pending: dict[str, int] = field(default_factory=dict)
    #: Numbers of events of detached sessions (`DetachedSessionChecks`).
    detached_sessions: dict[str, int] = field(default_factory=dict)
    #: Numbers of outcomes of calls between members (`CallOutcomes`).
    calls: dict[str, int] = field(default_factory=dict)
    #: Numbers of events of counters, barriers and read-write locks (`BarrierChecks`).
    barrier_checks: dict[str, int] = field(default_factory=dict)
    #: Numbers of events of consumer groups (`DeliveryChecks`).
    deliveries: dict[str, int] = field(default_factory=dict)
    #: Numbers of events of a shared disk (`shared_disk.Database`).
    takeovers: dict[str, int] = field(default_factory=dict)
    #: Numbers of outcomes of HTTP requests (`HttpLeases`).
    http: dict[str, int] = field(default_factory=dict)
    #: How often an operator has taken something from a holder at work, and the next one has got it (`StopFirstChecks`).
    stop_first: dict[Row, int] = field(default_factory=dict)

    def __str__(self) -> str:
        kinds = ", ".join(sorted(set(self.mix.kinds))) or "calm"
        return (
            f"seed {self.seed}: {self.mix.nodes} nodes, {self.virtual_s:.0f} s, {self.entries} entries, {self.leaders} leaders,"
            f" {self.operations} operations, {self.expired} expired, {self.taken} snapshots, {self.installed} installed,"
            f" {self.changes} changes of members, {self.streams.get('record', 0)} records, {self.streams.get('resync', 0)} resyncs,"
            f" {self.streams.get('waited', 0)} announcements that waited, {self.claims.get('permits', 0)} grants of permits,"
            f" {self.claims.get('delay', 0)} delays, {self.claims.get('broken', 0)} locks broken ({kinds})"
            + "".join(f", {count} {name}" for name, count in sorted(self.takeovers.items()))
        )


def run(seed: int, *, mix: Mix | None = None, echo: Callable[[str], None] | None = None, disks: Disks = SimulatedDisk) -> Report:
    """Run a seed.

    Args:
        mix: the settings; None: those that the seed draws.
        echo: gets each line of the trace at once.
        disks: creates the nodes' disks.

    Raises `Failure`.
    """
    simulator = Simulator(seed, echo=echo)
    drawn = draw(simulator.stream("mix"))
    drill = "" if mix in (None, drawn) else next((name for name, known in NAMED_MIXES.items() if known == mix), "")
    mix = mix or drawn
    try:
        with mix.speed.bounds(), short_default_age():
            return _Run(simulator, mix, disks).report()
    except Exception as cause:
        raise Failure(seed, mix, cause, simulator.trace.tail(), drill) from cause


class _Run:
    def __init__(self, simulator: Simulator, mix: Mix, disks: Disks) -> None:
        self._simulator = simulator
        self._mix = mix
        self._cluster = Cluster(simulator, mix, disks)
        self._undecided = 0
        #: The leader and its term after all faults were healed and all elections were over.
        self._stable_leader: tuple[str, int] | None = None

    def report(self) -> Report:
        self._cause_faults()
        if self._mix.stays_slow:
            self._fail_over_under_slowness()
        self._heal()
        self._wait_until_stable()
        self._finish_work()
        self._check_clients()
        self._check_subscribers()
        self._check_released()
        self._check_leader()
        self._nemesis.heal_minority()
        self._check_nodes()
        self._check_histories()
        all_checks, shared_records = self._cluster.all_checks, self._cluster.shared_records
        return Report(
            seed=self._simulator.seed,
            mix=self._mix,
            digest=self._simulator.trace.digest(),
            events=self._simulator.trace.length,
            virtual_s=self._simulator.now_us / SECOND,
            entries=len(all_checks.consensus.committed),
            leaders=len(all_checks.consensus.leaders),
            operations=len(shared_records.registers) + len(shared_records.locks),
            expired=len(all_checks.leases.expired),
            taken=all_checks.snapshots["SnapshotTaken"],
            installed=all_checks.snapshots["SnapshotInstalled"],
            changes=0 if self._cluster.operator is None else sum(self._cluster.operator.done.values()),
            undecided=self._undecided,
            streams=dict(all_checks.streams.handed + all_checks.announcements.outcomes),
            claims=dict(all_checks.claims.seen),
            messages=shared_records.records.counts,
            parking=dict(shared_records.parking.seen),
            jobs=dict(shared_records.jobs.seen),
            pending=dict(all_checks.pending.seen),
            detached_sessions=all_checks.detached_sessions.seen,
            calls=self._cluster.calls.seen,
            barrier_checks=all_checks.barrier_checks.seen,
            deliveries=dict(all_checks.deliveries.seen),
            http=dict(self._cluster.http_leases.seen),
            stop_first=dict(+all_checks.stop_first.rows),
            takeovers={} if self._cluster.database is None else dict(self._cluster.database.seen),
        )

    # --- phases -------------------------------------------------------------------------------------------------------------------

    def _cause_faults(self) -> None:
        cluster = self._cluster
        cluster.start()
        disturbed = cluster.all_checks.stability.disturbed
        clients = [*cluster.parents(), *cluster.http_leases.processes]
        clients += [process for contest in cluster.contests for process in contest.processes]
        self._nemesis = Nemesis(self._simulator, cluster.network, self._mix, cluster.nodes, clients, cluster.may_lose, disturbed)
        self._nemesis.start()
        self._simulator.run_until(self._mix.faults_us)

    def _fail_over_under_slowness(self) -> None:
        """Remove the leader while disks or the network are slow, and wait for the next.  `LivenessChecks` limits the time."""
        self._nemesis.leave_slow_majority()
        liveness = self._cluster.all_checks.liveness
        # A leader that is cut off needs two election timeouts to notice it.
        self._simulator.run_until(self._time_after(self._election_timeout_us()))
        since_us = self._simulator.now_us
        if not self._simulator.run_until(self._time_after(SLOW_FAILOVER_US_MAX), lambda: liveness.worked_us > since_us):
            raise Violation("no leader commits, and the liveness checker demands none")

    def _heal(self) -> None:
        """Heal all faults.  A leader must then be elected."""
        cluster = self._cluster
        cluster.shared_records.is_finishing = True
        self._nemesis.end()
        if cluster.operator is not None:
            cluster.operator.end()
        cluster.network.weather = CALM
        # Pending writes of a slow disk take longer.
        self._simulator.run_until(self._time_after(11 * SECOND), lambda: not any(node.disk.busy for node in cluster.nodes.values()))
        self._wait_for(ELECTIONS_MAX * self._election_timeout_us(), self._has_leader, lambda: "no leader is ready")

    def _wait_until_stable(self) -> None:
        """Wait until the operator's changes are complete, and until elections that have already started are over."""
        operator = self._cluster.operator
        if operator is not None:
            self._wait_for(SETTLING_US, lambda: not operator.busy(), operator.busy)
        self._simulator.run_until(self._time_after(2 * self._election_timeout_us()))
        # The node that led when the faults were healed may have received no messages, so another node may still replace it.
        self._wait_for(ELECTIONS_MAX * self._election_timeout_us(), self._has_leader, lambda: "no leader is ready")
        leader = self._cluster.leader()
        self._stable_leader = None if leader is None else (leader.name, leader.replica.status().term)

    def _check_leader(self) -> None:
        """Check that a quorum that is connected to its leader keeps it.  A partly disconnected node must not depose the leader."""
        leader = self._cluster.leader()
        now = None if leader is None else (leader.name, leader.replica.status().term)
        if self._stable_leader is None or self._stable_leader != now:
            raise Violation(f"the leader was {self._stable_leader} and is {now}, though a quorum was whole all the time")

    def _election_timeout_us(self) -> int:
        """Return the maximum election timeout: twice the minimum, with ticks that take 50 % longer."""
        return 2 * 6 * self._cluster.tick_ms * MILLISECOND * 3 // 2

    def _finish_work(self) -> None:
        """Every call must be answered, and every lock released."""
        for job in (*self._cluster.detached_jobs, *self._cluster.contests):
            job.finish_work()
        for large_client in self._cluster.large_clients:
            large_client.finish_work()
        for process_family in self._cluster.process_families:
            process_family.finish_work()
        # Allow time for dead clients, which hold their locks for a TTL, and for requests that wait until their timeout.  A task
        # that is queued for a lock also waits for each earlier task that was delivered but never takes the lock.
        limit_us = (2 * self._cluster.ttl_ms + 20_000) * MILLISECOND
        if self._mix.habits.pending_workers:  # the message of a key's last call may pause behind one that is lost
            limit_us += SEND_PAUSE_MS_MAX * MILLISECOND
        self._wait_for(limit_us, lambda: not self._unfinished_work(), lambda: "; ".join(self._unfinished_work()))

    def _check_clients(self) -> None:
        """Check that every running client can write, lock and unlock."""
        proofs = [_ClientProbe(process) for process in self._cluster.parents()]
        for proof in proofs:
            proof.begin()
        self._wait_for(
            (self._cluster.ttl_ms + 6_000) * MILLISECOND,
            lambda: all(proof.done for proof in proofs),
            lambda: "; ".join(f"{proof.process.name}: {proof.stage}" for proof in proofs if not proof.done),
        )

    def _check_subscribers(self) -> None:
        """Check that every subscriber has got all changes, or the end of its subscription."""
        behind = self._cluster.all_checks.streams.behind
        self._wait_for((self._cluster.ttl_ms + 6_000) * MILLISECOND, lambda: not behind(), lambda: "; ".join(behind()))

    def _check_released(self) -> None:
        """Check that running clients have released everything, and that the sessions of dead ones have expired."""
        limit_us = (2 * self._cluster.ttl_ms + 1_000) * MILLISECOND + len(self._cluster.large_clients) * LARGE_CLIENT_RELEASE_US
        limit_us += self._cluster.http_leases.freed_us + (CONTEST_END_US if self._cluster.contests else 0)
        self._wait_for(limit_us, lambda: not self._held_resources(), lambda: "; ".join(self._held_resources()))

    def _check_nodes(self) -> None:
        """Check that all nodes catch up and have the same state, and that removed nodes know that they were removed."""
        if self._cluster.operator is not None:
            not_notified = self._cluster.not_notified
            self._wait_for(
                SETTLING_US, lambda: not not_notified(), lambda: f"{not_notified()[0].name} was removed and does not know it"
            )
        # This check is last, because the leader may apply further entries during the other checks.
        self._wait_for(SETTLING_US, lambda: not self._lagging_nodes(), lambda: "; ".join(self._lagging_nodes()))
        digests = {node.replica.machine.digest() for node in self._cluster.usable_nodes()}
        if len(digests) > 1:
            raise Violation("all nodes have applied the same entries, and their states differ")
        for node in self._cluster.usable_nodes():
            check(node.replica.machine)
        self._cluster.shared_records.records.check_final(self._cluster.usable_nodes())

    def _lagging_nodes(self) -> list[str]:
        """Return the nodes that have not applied all committed entries."""
        leader = self._cluster.leader()
        if leader is None:
            return ["no leader is ready"]
        commit_index = leader.replica.status().commit_index
        applied = [(node.name, node.replica.status().applied_index) for node in self._cluster.usable_nodes()]
        return [f"{name} has applied {index} of {commit_index}" for name, index in applied if index != commit_index]

    def _held_resources(self) -> list[str]:
        leader = self._cluster.leader()
        if leader is None:
            return ["no leader is ready"]
        query = leader.replica.machine.query
        states = [
            *(
                (path, _without_last_holder(query(LockInfo(path))))
                for path in (*LOCKS, *CLOSING_LOCKS, *DETACHED_LOCKS, REVOKED_LOCK)
            ),
            *((path, query(ElectionInfo(path))) for path in ELECTIONS),
            *((path, query(GroupInfo(path))) for path in (*GROUPS, CALL_GROUP)),
            *((path, query(BarrierInfo(path))) for path, _ in BARRIERS),
            *((path, query(ReadWriteInfo(path))) for path in READ_WRITE),
        ]
        held = [f"{path} is held: {state}" for path, state in states if state not in _UNUSED_STATES]
        for path in (*SEMAPHORES, REVOKED_SEMAPHORE):
            permits = query(SemaphoreInfo(path))
            if not isinstance(permits, SemaphoreState) or permits.holders or permits.waiters:
                held.append(f"{path} is held: {permits}")
        held += self._cluster.http_leases.held(query)
        held += [line for contest in self._cluster.contests for line in contest.held(query)]
        return held + self._cluster.all_checks.streams.forgotten()

    def _time_after(self, delay_us: int) -> int:
        return self._simulator.now_us + delay_us

    def _wait_for(self, limit_us: int, holds: Callable[[], bool], otherwise: Callable[[], str]) -> None:
        if not self._simulator.run_until(self._time_after(limit_us), holds):
            raise Violation(f"{limit_us / SECOND:.1f} s after everything was healed: {otherwise()}")

    def _has_leader(self) -> bool:
        return self._cluster.leader() is not None

    def _unfinished_work(self) -> list[str]:
        large_clients = [
            f"{large_client.process.name} ends" for large_client in self._cluster.large_clients if large_client.process.up
        ]
        return [line for process_family in self._cluster.process_families for line in process_family.busy()] + large_clients

    # --- checks of the history ----------------------------------------------------------------------------------------------------

    def _check_histories(self) -> None:
        cluster, shared_records = self._cluster, self._cluster.shared_records
        for name in shared_records.denied:
            if name in cluster.all_checks.applied.effects:
                at = cluster.all_checks.applied.effects[name]
                raise Violation(f"{name!r} took effect at {at}; its client was told that it was not applied")
        self._check_write_order()
        shared_records.parking.check_final()
        shared_records.jobs.check_final()
        shared_records.barrier_checks.check_final()
        # With detached sessions, processes are killed and stopped on purpose.
        expired = set(cluster.all_checks.leases.expired) - shared_records.dismissed
        if self._mix.calm and not cluster.detached_jobs and not cluster.contests and expired:
            raise Violation(f"sessions {sorted(expired)} expired, though nothing went wrong")
        for key, values in shared_records.registers.by_key():
            registers = RegisterModel(values)
            self._handle_check_result(key, check_history(registers, registers.known_effects(values)))
        for key, claims in shared_records.locks.by_key():
            locks = LockModel(claims)
            self._handle_check_result(key, check_history(locks, locks.known_effects(claims)))

    def _check_write_order(self) -> None:
        """Check that the writes of each worker took effect in the order of their calls, including those that it has cancelled."""
        effects = self._cluster.all_checks.applied.effects
        for names in self._cluster.shared_records.sequences:
            indexes = [effects[name] for name in names if name in effects]
            if indexes != sorted(indexes):
                raise Violation(f"writes of one worker took effect out of order: {[(name, effects.get(name)) for name in names]}")

    def _handle_check_result(self, key: str, check_result: CheckResult) -> None:
        if check_result.check_status is CheckStatus.UNDECIDED:
            self._undecided += 1
        elif check_result.check_status is CheckStatus.NOT_LINEARIZABLE:
            raise Violation(f"the history of {key} is not linearizable: {_explain_failure(check_result)}")


def _explain_failure(check_result: CheckResult) -> str:
    last: list[Observed[object, object]] = list(check_result.longest[-8:])
    fits = "\n  ".join(str(operation) for operation in last)
    stuck = "\n  ".join(str(operation) for operation in check_result.stuck)
    return f"after\n  {fits}\nnone of these fits:\n  {stuck}"


class _ClientProbe:
    """Checks that a client works: it writes a value, and acquires and releases a lock."""

    def __init__(self, process: ClientProcess) -> None:
        self.process = process
        self.stage = "write a value"
        self.done = False
        self._tries = 0
        self._path = f"/proof/{process.name}"

    def begin(self) -> None:
        self.process.arrive(self._write)

    def _retry(self, outcome: Outcome) -> None:
        """Try again: if the session was lost, this call fails, and the next one uses a new session."""
        self.stage = f"begin anew after {outcome}"
        self.process.later(50 * MILLISECOND, self._write)

    def _write(self) -> None:
        self._tries += 1
        try:
            self.process.call(ValueSet(f"{self._path}/value", f"{self._path}/{self._tries}".encode()), self._on_written)
        except CoordError as error:
            self._retry(error)

    def _on_written(self, outcome: Outcome) -> None:
        if not isinstance(outcome, ValueWritten):
            self._retry(outcome)
            return
        self.stage = "take a lock"
        self.process.call(
            LockAcquire(f"{self._path}/lock", None, Owner(self.process.name, 1, f"{self._path}/{self._tries}")), self._on_locked
        )

    def _on_locked(self, outcome: Outcome) -> None:
        if not isinstance(outcome, Granted):
            self._retry(outcome)
            return
        self.stage = "give the lock back"
        self.process.call(LockRelease(f"{self._path}/lock", outcome.token), self._on_released)

    def _on_released(self, outcome: Outcome) -> None:
        if isinstance(outcome, Done):
            self.done = True
        else:
            self._retry(outcome)


def _unpickle_failure(seed: int, replay: str, text: str) -> Failure:
    failure = Failure.__new__(Failure)
    AssertionError.__init__(failure, text)
    failure.seed, failure.replay = seed, replay
    failure.cause = Violation(text)
    return failure
