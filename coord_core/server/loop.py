"""The loop of a node.  It is the only owner of the replica.

Events (requests, messages of other nodes, finished writes, ticks) are handed to the replica as they arrive.  A turn follows: the
replica processes them all and returns effects, which `_execute_effects` executes in this order:

1. other nodes: they write the new entries at the same time as this node;
2. clients: pushed records, then answers, so that subscribers get a message before its publisher gets the answer.  A client that
   gets both gets its answers first, because they may explain the records;
3. disk: the storage thread could not start earlier, because this thread holds the interpreter's lock, and waiting for the lock
   costs both threads time;
4. log lines.

If committed entries are left to apply, a second turn follows at once.  Then, for a few milliseconds, the replica works on
snapshots.

The rule: nothing in a turn waits, and every error in it stops the node, because a replica must not continue if only a part of its
effects was executed.
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Protocol

from coord_core.access import Rights
from coord_core.errors import CoordError
from coord_core.machine import tear_down
from coord_core.machine.base.capacity import Capacity
from coord_core.protocol.access import RecordCredentials
from coord_core.protocol.members import Member
from coord_core.protocol.messages import (
    Acknowledge,
    Administer,
    Ask,
    Follow,
    KeepAlive,
    PeerIdentity,
    ServerMessage,
    StateHashes,
    Submit,
)
from coord_core.protocol.unions import Answer, Query
from coord_core.replica import Effects, PeerMessage, Replica, ReplicaStatus
from coord_core.replica.access_view import AccessView
from coord_core.replica.timeline import Timeline
from coord_core.server import gc_tuning
from coord_core.server.auth.audit import Audited
from coord_core.server.fact_log import FactLog
from coord_core.server.loop_stats import LoopStats
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.api import Batch
from coord_core.types import AttachmentId, LogIndex, NodeId, SessionId

logger = logging.getLogger("coord.server")


#: Maximum time for background work (such as snapshots) between two loop iterations, and the number of items in one slice of that
#: work.
SLICES_S = 0.005
SLICE_ITEMS = 200

#: How long commands that are not urgent are delayed, so that they share a loop iteration and a disk write with the next request.
BATCH_DELAY_S = 0.003
#: When this many commands are delayed, they are written at once, because they fill a disk write of their own.
DELAYED_MAX = 256

#: If a `sched_yield` call takes longer than this, an unrelated thread is keeping the CPU core busy.  That thread cannot be a Raft
#: leader that shares the core: a leader would give the core back sooner, even with its largest batches.
SLOW_YIELD_S = 0.002
#: How long a node stops calling `sched_yield` after a slow call.
NO_YIELD_S = 0.25

_sched_yield: Callable[[], object] | None = getattr(os, "sched_yield", None)


class CpuYielder:
    """Yields the processor to other threads before work that nobody waits for.

    A follower applies entries when it has acknowledged them.  That wakes the leader, and if both share a machine, the system often
    puts the leader on the follower's core and lets it wait there, even if another core is free a moment later.

    A yield takes a microsecond if no thread waits for the core.  But a thread that computes all the time keeps the core for
    milliseconds.  After such a slow yield, this node does not yield for a while.
    """

    __slots__ = ("_clock", "_no_yield_until_s", "_sched_yield")

    def __init__(self, yield_cpu: Callable[[], object] | None = _sched_yield, clock: Callable[[], float] = time.monotonic) -> None:
        """`yield_cpu`: None if the system cannot do it."""
        self._sched_yield, self._clock = yield_cpu, clock
        self._no_yield_until_s = float("-inf")

    def yield_cpu(self) -> None:
        """Let the threads run that wait for this core, unless a recent yield was slow."""
        began_s = self._clock()
        if self._sched_yield is None or began_s < self._no_yield_until_s:
            return
        self._sched_yield()
        if (now_s := self._clock()) - began_s >= SLOW_YIELD_S:
            self._no_yield_until_s = now_s + NO_YIELD_S


class EffectHandler(Protocol):
    """Executes the effects on other nodes and clients.  No call waits."""

    def send(self, messages: Sequence[PeerMessage]) -> None:
        """Send messages to other nodes."""

    def deliver(self, replies: Sequence[tuple[int, ServerMessage]]) -> None:
        """Send answers to clients, by connection."""

    def push(self, pushes: Sequence[tuple[int, ServerMessage]]) -> None:
        """Send pushed messages (those that are not responses) to clients."""

    def members_changed(self, members: Sequence[Member], index: LogIndex) -> None:
        """The members have changed: these are the nodes as of the applied entry at `index`.  Keep connections to them."""

    def refuse_join(self, caller: PeerIdentity, error: CoordError) -> None:
        """Send the reason for the refusal to a node that asked to join."""

    def audit(self, fact: Audited) -> None:
        """Write a fact into the audit log."""


class Timekeeper(Protocol):
    """Lets time pass for an embedded node while it does not run."""

    timeline: Timeline

    def now_ms(self) -> int:
        """Return the time for turns.  It is monotonic, and counts the time while the machine was suspended."""

    def store(self) -> None:
        """Store the timeline if it has changed."""


def now_ms() -> int:
    """Return the time for leases and turns.  It is monotonic, and does not count the time while the machine was suspended."""
    return time.monotonic_ns() // 1_000_000


class NodeLoop:
    """Collects events and runs turns.  `failed` is called once, when the node must stop."""

    def __init__(
        self,
        *,
        name: str,
        replica: Replica,
        storage: StorageThread,
        effect_handler: EffectHandler,
        tick_ms: int,
        stats: LoopStats,
        failed: Callable[[BaseException], None],
        complete: Callable[[ReplicaStatus], ReplicaStatus] | None = None,
        timekeeper: Timekeeper | None = None,
    ) -> None:
        """`complete` adds the fields to the status that do not come from the log."""
        self._replica = replica
        self._complete = complete
        self._timekeeper = timekeeper
        self._now_ms = now_ms if timekeeper is None else timekeeper.now_ms
        self._storage = storage
        self._effect_handler = effect_handler
        self._failed = failed
        self.stats = stats
        # The log entry whose commit latency is being measured (0: none), and the start time.
        self._timed = LogIndex(0)
        self._timed_since = 0.0
        self._cpu_yielder = CpuYielder()
        self._facts = FactLog(name, stats, effect_handler.audit, is_embedded=timekeeper is not None)
        self._loop = asyncio.get_running_loop()
        self._tick_s = tick_ms / 1000
        # Whether a turn (one iteration of the loop) is scheduled.  It processes everything that arrives before it runs.
        self._scheduled = False
        # Whether a request has arrived since the last iteration of the loop.
        self._requested = False
        # Commands that are not urgent, each with its connection and rights.  They are held back and passed to the replica together
        # with the next request.  Otherwise any other event, such as a follower's late acknowledgement, would cause a disk write for
        # these commands alone.
        self._delayed: list[tuple[int, Submit, Rights]] = []
        self._delay_timer: asyncio.TimerHandle | None = None
        # Set by `stop` or a failure, for good.  From then on nothing is sent or answered, and only `store_committed` writes.
        self._stopped = False
        self._due = self._loop.time() + self._tick_s
        self._timer = self._loop.call_at(self._due, self._on_timer)
        storage.watch_disk_space(lambda free_space: self._dispatch_event(self._replica.disk_space_changed, free_space), self.fail)

    def stop(self) -> None:
        """Run no more turns.  Idempotent."""
        self._stopped = True
        self._timer.cancel()
        if self._delay_timer is not None:
            self._delay_timer.cancel()
        self._delayed.clear()

    async def store_committed(self) -> None:
        """After `stop`: wait until the disk has all committed entries.  Not after a failure.  Raises the error of the write."""
        batch = self._replica.last_batch()
        if batch is not None:
            await self._storage.run(partial(self._storage.storage.write, batch))

    async def forget(self) -> None:
        """Free the state in slices, after `stop`, when nothing calls this loop any more.

        The garbage collector would not find it, because a node runs no full collections (`gc_tuning`).
        """
        while tear_down(self._replica.machine, SLICE_ITEMS):  # noqa: ASYNC110 - this is work, not waiting
            await asyncio.sleep(0)
        del self._replica

    def status(self) -> ReplicaStatus:
        status = self._replica.status()
        return status if self._complete is None else self._complete(status)

    def query(self, query: Query) -> Answer:
        """Answer from the state that this node has applied, which may be old.  For monitoring only, never for clients."""
        return self._replica.query_local(query, self._now_ms())

    def census(self) -> tuple[Mapping[str, int], Mapping[str, int]]:
        """Return, by kind of resource, how many names are in use and how many requests wait.  Empty while the state is being
        loaded.
        """
        if self._replica.is_loading:
            return {}, {}
        machine = self._replica.machine
        return machine.names_by_kind(), machine.waiters_by_kind()

    def capacities(self) -> Mapping[str, Capacity]:
        """Return the usage of the cluster's limits.  Empty while the state is being loaded."""
        return {} if self._replica.is_loading else self._replica.machine.capacities()

    def pending_usage(self) -> tuple[int, int]:
        """Return the number and the size of the messages of pending calls.  Zeros while the state is being loaded."""
        return (0, 0) if self._replica.is_loading else self._replica.machine.pending_usage()

    def absent_holders(self) -> int | None:
        return self._replica.absent_holders()

    def holders(self, session: SessionId) -> Sequence[AttachmentId]:
        return self._replica.machine.holders(session)

    # --- incoming events ----------------------------------------------------------------------------------------------------------

    def take(self, connection: int, requests: Sequence[Submit | KeepAlive | Ask | Administer], rights: Rights) -> None:
        """Take the requests that have arrived together on a connection."""
        for message in requests:
            if type(message) is Submit and message.can_wait and not self._requested and len(self._delayed) < DELAYED_MAX:
                self._delayed.append((connection, message, rights))
                continue
            if self._delayed:
                self._flush_delayed_commands()
            self._requested = True
            self._replica.request(connection, message, rights)
        if self._requested:
            self._schedule_turn()
        elif self._delay_timer is None:
            self._delay_timer = self._loop.call_later(BATCH_DELAY_S, self._flush_delayed_commands)

    def _flush_delayed_commands(self) -> None:
        """Pass the commands that could wait to the replica, in order of their arrival."""
        if self._delay_timer is not None:
            self._delay_timer.cancel()
            self._delay_timer = None
        delayed, self._delayed = self._delayed, []
        for connection, message, rights in delayed:
            self._replica.request(connection, message, rights)
        if delayed:
            self._requested = True
            self._schedule_turn()

    def follow(self, connection: int, message: Follow, rights: Rights) -> None:
        self._replica.follow(connection, message, rights)
        self._schedule_turn()

    def rights_changed(self, connection: int, rights: Rights) -> None:
        self._replica.rights_changed(connection, rights)
        self._schedule_turn()

    def acknowledge(self, connection: int, message: Acknowledge) -> None:
        if self._replica.acknowledge(connection, message):
            self._schedule_turn()

    def join(self, caller: PeerIdentity) -> None:
        """A node asks to join, or reports a new address."""
        self._replica.join(caller)
        self._schedule_turn()

    def lost_entries_deleted(self) -> None:
        self._dispatch_event(self._replica.lost_entries_deleted)

    def access(self) -> AccessView:
        return self._replica.access()

    def record_credentials(self, command: RecordCredentials) -> None:
        self._dispatch_event(self._replica.record_credentials, command)

    def matched(self) -> dict[NodeId, LogIndex]:
        return self._replica.matched()

    def state_hashes(self) -> StateHashes:
        return self._replica.state_hashes()

    def connection_closed(self, connection: int) -> None:
        self._flush_delayed_commands()
        self._replica.connection_closed(connection)

    def receive(self, message: PeerMessage) -> None:
        self._dispatch_event(self._replica.receive, message)

    def peer_lost(self, peer: NodeId) -> None:
        """A connection with `peer` was closed by the other side or the network."""
        if not self._stopped:
            self._replica.leader_connection_lost(peer)
            self._schedule_turn()

    def unreachable(self, peer: NodeId) -> None:
        if not self._stopped:
            self._replica.unreachable(peer)

    # --- running turns ------------------------------------------------------------------------------------------------------------

    def _schedule_turn(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._run_loop_iteration)

    def _run_loop_iteration(self) -> None:
        self._scheduled = self._requested = False
        if self._stopped:
            return
        try:
            self._execute_effects(self._replica.turn(self._now_ms()))
            if self._replica.must_apply:
                if self._replica.log_ends is None:
                    self._cpu_yielder.yield_cpu()
                # Apply the committed entries now, before other events are read: the disk and the other nodes work in parallel
                # meanwhile.
                self._execute_effects(self._replica.turn(self._now_ms()))
            self._measure_commit_latency()
            if self._replica.has_slices:
                self._run_background_work()
            if self._replica.has_work():
                self._schedule_turn()
        except BaseException as error:
            self.fail(error)
            if not isinstance(error, Exception):
                raise

    def _execute_effects(self, effects: Effects) -> None:
        """Execute the effects: first other nodes, then clients, then the disk.  The module's docstring has the reasons."""
        replica, storage = self._replica, self._storage
        if self._timekeeper is not None:
            self._timekeeper.store()
        if effects.members is not None:
            self._effect_handler.members_changed(effects.members, effects.members_index)
        for caller, error in effects.turned_away:
            self._effect_handler.refuse_join(caller, error)
        if effects.send:
            self._effect_handler.send(effects.send)
        pushes = effects.pushes
        if pushes and effects.replies:
            answered = {connection for connection, _ in effects.replies}
            if first := [push for push in pushes if push[0] not in answered]:
                self._effect_handler.push(first)
                pushes = [push for push in pushes if push[0] in answered]
        if effects.replies:
            self._effect_handler.deliver(effects.replies)
        if pushes:
            self._effect_handler.push(pushes)
        if effects.persist is not None and (batch := effects.batch()) is not None:
            storage.write(batch, partial(self._dispatch_event, replica.persisted, effects.persist.ack), self.fail)
        if effects.probes_disk:
            storage.write(Batch(), partial(self._dispatch_event, replica.probed), self.fail)
        if effects.stage is not None:
            storage.write(effects.stage, partial(self._dispatch_event, replica.staged), self.fail)
        for read in effects.reads:
            storage.read_chunk(read.staging, read.seq, partial(self._dispatch_event, partial(replica.chunk_read, read)), self.fail)
        for wanted in effects.record_reads:
            done = partial(self._dispatch_event, partial(replica.records_read, wanted))
            storage.read_records(wanted.topic, wanted.offset, wanted.records_max, wanted.bytes_max, done, self.fail)
        for fact in effects.facts:
            self._facts.log_fact(fact, self.status())

    def _run_background_work(self) -> None:
        """Do a part of the work between turns.  The rest follows after the next turn."""
        until = time.perf_counter() + SLICES_S
        makes_many_objects = self._replica.makes_many_objects
        while self._replica.work(SLICE_ITEMS) and time.perf_counter() < until:
            pass
        if makes_many_objects:
            gc_tuning.freeze()

    def _measure_commit_latency(self) -> None:
        """Measure the time from the turn in which a leader adds an entry to the turn in which it is committed, for one entry at a
        time.
        """
        ends = self._replica.log_ends
        if ends is None:
            self._timed = LogIndex(0)
            return
        last, committed = ends
        if self._timed and committed >= self._timed:
            self.stats.commits.add(time.perf_counter() - self._timed_since)
            self._timed = LogIndex(0)
        if not self._timed and last > committed:
            self._timed, self._timed_since = last, time.perf_counter()

    # --- the tick timer -----------------------------------------------------------------------------------------------------------

    def _on_timer(self) -> None:
        """Count one tick, however many were missed.

        A late timer means that this process was paused, and that messages of other nodes wait in the sockets.  They are read before
        the tick is counted.  Otherwise the node would conclude that the other nodes had been silent.
        """
        now = self._loop.time()
        self.stats.lateness.add(now - self._due)
        late = now - self._due > self._tick_s
        self._due = now + self._tick_s if late else self._due + self._tick_s
        self._timer = self._loop.call_at(self._due, self._on_timer)
        if late:
            self._loop.call_later(0, self._dispatch_event, self._replica.tick)
        else:
            self._dispatch_event(self._replica.tick)

    def _dispatch_event[*Ts](self, function: Callable[[*Ts], object], *arguments: *Ts) -> None:
        """Pass an event to the replica.  A turn follows, unless the function returns False.

        Errors stop the node; the event loop would only log them and continue.
        """
        if self._stopped:
            return
        try:
            needs_turn = function(*arguments) is not False
        except Exception as error:  # noqa: BLE001 - the node stops with it
            self.fail(error)
        else:
            if needs_turn and not self._scheduled:
                self._schedule_turn()

    def fail(self, error: BaseException) -> None:
        """Stop the node because of `error`."""
        if not self._stopped:
            self.stop()
            self._failed(error)
