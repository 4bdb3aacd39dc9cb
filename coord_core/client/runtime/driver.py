"""Carries out the effects of a `session` on asyncio: bytes, timers, futures. `connector` makes the connections.

Nothing is decided here. A call costs a future and, shared by all calls of one turn of the event loop, one `take` and one write.
"""

import asyncio
import contextlib
import logging
import random
import weakref
from _thread import get_ident
from collections.abc import Callable, Hashable
from typing import Any

from coord_core.client.runtime.address_resolver import AddressResolver
from coord_core.client.runtime.blocks import ALLOWED, Block, OpenBlocks
from coord_core.client.runtime.connector import Connector
from coord_core.client.runtime.reentry import SharedGrants
from coord_core.client.runtime.shared_lease import SharedLeaseDeadline
from coord_core.client.runtime.tls import NodeTls
from coord_core.client.runtime.work import RunningWork
from coord_core.client.session.session import (
    LEASE_POLL_INTERVAL_MS,
    CallId,
    ClientEffects,
    ClientSession,
    Outcome,
    SessionConfig,
    SessionState,
    StateChange,
)
from coord_core.client.session.subscriptions import Delivery, SubscriptionEnded
from coord_core.client.tricks.forced_gc import PeriodicCollector
from coord_core.errors import CoordError, InvalidRequest, LostError, SessionExpired
from coord_core.protocol.elections import ElectionResign, Entered
from coord_core.protocol.groups import GroupLeave
from coord_core.protocol.jobs import AllGranted
from coord_core.protocol.locks import Granted, LockRelease
from coord_core.protocol.read_write import ReadWriteGranted, ReadWriteRelease
from coord_core.protocol.remote_calls import WorkCancel, WorkScheduled
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.semaphores import PermitsGranted, SemaphoreRelease
from coord_core.protocol.streams import Joined, Subscribed, Unsubscribe
from coord_core.protocol.topics import Claimed
from coord_core.protocol.unions import Command, Holding, Operation, Query
from coord_core.system import clocks, forks
from coord_core.system.clocks import clock_ms
from coord_core.system.event_loop import close_socket_of
from coord_core.types import FencingToken, LogIndex, SessionId, SubscriptionId
from coord_core.wire.codec import encode_messages

logger = logging.getLogger("coord.client")

#: A function that returns the lease deadline (on `clock`, in seconds) to a client that shares another process's session. It returns
#: None if there is no lease to rely on.
Lease = Callable[[], float | None]

#: A function that returns the operation to release a consumer group that was just acquired; None if the group must be kept.
type ReleaseOf = Callable[[Claimed], Operation | None]

#: While there is traffic, the timer fires within this time.  A new timeout can fire up to this much late.
BUSY_TICK_MS = 50
#: After this time, a warning is logged that a task or thread waits for a lock that it holds itself.
DEADLOCK_MS = 3_000
#: Minimum interval between checks whether the client waits for its own lock. A check scans all waiting calls.
DEADLOCK_CHECK_INTERVAL_MS = 500
#: Maximum number of locks for which a deadlock warning is remembered.
DEADLOCK_WARNINGS_MAX = 1_000

LOOP_CLOSED = "the session was lost when its event loop was closed"


class Turn:
    """The state shared by the calls that are sent in one iteration of the event loop."""

    __slots__ = ("was_leased",)

    def __init__(self) -> None:
        #: Whether the lease was valid at the flush of these calls, even if no node could be reached to send them to.
        self.was_leased = False


def asyncio_loop() -> asyncio.AbstractEventLoop:
    """Return the running event loop. Raises `InvalidRequest` if there is none, as under trio."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise InvalidRequest(
            "the async client needs asyncio, and no event loop of asyncio runs in this thread; under trio, use the blocking client"
            " (coord_core.connect) with trio.to_thread.run_sync; with anyio, choose the backend asyncio"
        ) from None


class Driver:
    """Drives one `ClientSession` on the running loop.  Everything here happens on that loop's thread."""

    def __init__(
        self, config: SessionConfig, tls: NodeTls | None, lease: Lease | None, resolver: AddressResolver, scope: Hashable = None
    ) -> None:
        """`scope`: see `OpenBlocks`."""
        #: The event loop on which everything here happens, and the thread that runs it.
        self.loop = asyncio_loop()
        self.thread = get_ident()
        self._fork_generation = forks.generation()
        self._lease = lease
        # The last logged error of the `lease` callback.
        self._lease_error = ""
        self._shared_lease = None if config.session_id is None else SharedLeaseDeadline(config.session_id, clocks.OWN)
        # Seeded by the system: two clients must not draw the same delays.
        self.session = ClientSession(config, random.Random(), clock_ms())
        self.on_state: Callable[[StateChange], object] = _ignore_state_change
        #: Callbacks that run when a lock or a leadership of this process is revoked.
        self.on_revocation: list[Callable[[Revocation], object]] = []
        self.work = RunningWork()
        self.blocks = OpenBlocks(self.session, scope, self.refresh_lease)
        self.shared_grants = SharedGrants(self.session)
        self.connector = Connector(self.session, resolver, tls, self.flush, self._wake_waiters)
        #: This future is done when the session has nothing more to do after `close`.
        self.finished: asyncio.Future[None] = self.loop.create_future()
        self.is_handing_off = False
        #: Returns whether the session is about to be handed off or closed.  Then a cancelled call stays in its queue.
        self.is_leaving: Callable[[], bool] = lambda: False
        #: This future is completed, and replaced, after every flush that changed the state or failed to reach a node.
        self.progress: asyncio.Future[None] = self.loop.create_future()
        self._futures: dict[CallId, asyncio.Future[Any]] = {}
        # The writes that have no outcome yet and were made inside `with` blocks, with these blocks.
        self._writes_in_blocks: dict[CallId, tuple[Block, ...]] = {}
        # Grants and similar results that arrived in the same loop iteration in which their caller was cancelled. They must be
        # released.
        self._unclaimed: dict[CallId, Outcome] = {}
        self._sinks: dict[SubscriptionId, Callable[[Delivery], object]] = {}
        #: The feeds that the application reads with an iterator. Other calls may wait until the application has processed their
        #: items.
        self.iterated: weakref.WeakSet[Any] = weakref.WeakSet()
        self._flush_is_due = False
        # The state shared by the calls of the next flush; None until a caller needs it.
        self._turn: Turn | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0
        self._deadlock_check = DeadlockCheck()
        # Whether the driver has stopped, after `close` has finished or timed out.
        self._ended = False
        self.refresh_lease()

    def check_loop(self) -> None:
        """Raise `InvalidRequest` if the caller runs on another event loop, where it would wait for ever.

        Raises `SessionExpired` if the session has ended with its loop.  The client and its handles have a new driver then.
        """
        # Fast path: these two checks take a tenth of the time of `get_running_loop`, which calls `getpid`.
        if get_ident() == self.thread and self.loop.is_running():
            return
        if asyncio_loop() is self.loop:
            return
        if not self.loop.is_closed():
            raise InvalidRequest(
                "this async client belongs to another event loop, which is still open, so nothing was done: close that loop first, "
                "make a client on each event loop, or use the blocking client (coord_core.connect) for all threads"
            )
        if self.session.config.attached or self.session.config.detached is not None:
            raise InvalidRequest(
                "this async client has a shared or detached session, and belongs to another event loop, so nothing was done: "
                "that loop is closed; make a client on each event loop"
            )
        raise SessionExpired(f"{LOOP_CLOSED}, and this object belongs to it: acquire, join or subscribe again on the current loop")

    # --- calls -------------------------------------------------------------------------------------------------------------------

    def call(self, operation: Operation, order: Hashable | None = None) -> tuple[CallId, asyncio.Future[Any]]:
        """Submit an operation; the future gets its result or error. It goes on if the caller is cancelled."""
        self.check_loop()
        return self._doubt_if_cancelled(*self.submit(operation, order))

    async def run(
        self,
        operation: Operation,
        path: str,
        order: Hashable | None = None,
        *,
        release: ReleaseOf | None = None,
        within: tuple[int, ...] = (),
    ) -> Any:
        """Carry out an operation, and withdraw it if the caller is cancelled. `release`: see `ReleaseOf`, `within`: `Submit`."""
        self.check_loop()
        call, future = self.submit(operation, order, within=within)
        try:
            return await future
        except asyncio.CancelledError:
            self.withdraw(call, future, path, release)
            raise

    def submit(
        self,
        operation: Operation,
        order: Hashable | None = None,
        *,
        can_wait: bool = False,
        caller: Hashable | None = None,
        within: tuple[int, ...] = (),
    ) -> tuple[CallId, asyncio.Future[Any]]:
        """`call`, for callers that call `check_loop` before, and handle a cancellation. The arguments are those of `Request`.

        Raises `LockLost` for a write inside a lost `with` block.
        """
        blocks = () if type(operation) in ALLOWED else self.blocks.check()
        call = self.session.call(operation, None, order=order, can_wait=can_wait, caller=caller, within=within)
        if blocks:
            self._writes_in_blocks[call] = blocks
        future = self._futures[call] = self.loop.create_future()
        self._flush_soon()
        return call, future

    def ask(
        self, query: Query, order: Hashable | None = None, *, timeout_ms: int | None = None, overtakes: bool = False
    ) -> asyncio.Future[Any]:
        self.check_loop()
        return self._create_future(self.session.ask(query, None, order=order, timeout_ms=timeout_ms, overtakes=overtakes))

    def command(self, command: Command) -> asyncio.Future[Any]:
        return self.start(command)[1]

    def start(self, command: Command, *, timeout_ms: int | None = None) -> tuple[CallId, asyncio.Future[Any]]:
        """Submit a command that `cancel` can end, so that it is not sent again."""
        self.check_loop()
        if type(command) not in ALLOWED:
            self.blocks.check()
        call = self.session.command(command, None, timeout_ms=timeout_ms)
        return self._doubt_if_cancelled(call, self._create_future(call))

    def renew(self, session: SessionId, generation: int, *, timeout_ms: int | None = None) -> asyncio.Future[Any]:
        """Renew the lease of a session that is not the client's own: see `ClientSession.renew`."""
        self.check_loop()
        return self._create_future(self.session.renew(session, generation, None, timeout_ms=timeout_ms))

    def open(self) -> None:
        self.check_loop()
        self.session.open(clock_ms())
        self._flush_soon()

    def follow(
        self, subscription: SubscriptionId, after: LogIndex, sink: Callable[[Delivery], object], *, only_own: bool = False
    ) -> None:
        """Pass the changes after a revision to `sink`, on the loop's thread; the last item is `SubscriptionEnded`."""
        self._sinks[subscription] = sink
        self.session.follow(subscription, after, clock_ms(), only_own=only_own)
        self._flush_soon()

    def unfollow(self, subscription: SubscriptionId) -> None:
        if self._sinks.pop(subscription, None) is not None:
            self.session.unfollow(subscription)

    def acknowledge(self, subscription: SubscriptionId, revision: LogIndex) -> None:
        self.session.acknowledge(subscription, revision)
        self._flush_soon()

    def submit_and_forget(self, operation: Operation) -> None:
        """Submit an operation whose outcome does not matter."""
        if self.session.state is not SessionState.CLOSED:
            self.session.call(operation, clock_ms())
            self._flush_soon()

    def let_go(self, path: str, token: FencingToken) -> None:
        """The application has stopped the work that needed a grant of an earlier session."""
        self.session.let_go(path, token)
        self._flush_soon()

    def revoke(self, revocation: Revocation) -> None:
        """Mark a lock or a leadership as lost, without waiting for the cluster's revocation."""
        self.session.revoke([revocation])
        self.flush()

    def run_soon(self, job: Callable[[], object]) -> None:
        """Run `job` on the loop's thread, without waiting for it.

        The garbage collector may call this on any thread and at any moment, so it takes no lock.
        """
        if self._fork_generation == forks.generation():
            with contextlib.suppress(RuntimeError):  # the loop is closed, and so is the session
                self.loop.call_soon_threadsafe(job)

    def cancel(self, call: CallId) -> None:
        """End a call that waits for a lock: its future gets `NotGranted`."""
        self.session.cancel(call, clock_ms())
        self._flush_soon()

    def set_attended(self, call: CallId, *, is_attended: bool) -> None:
        """Record whether a caller waits for a call: see `ClientSession.set_attended`."""
        self.session.set_attended(call, is_attended=is_attended)
        self._flush_soon()

    def recall(self, call: CallId) -> None:
        """End the wait of a call: its future gets `NotGranted`, or the answer that the cluster has given before."""
        self.session.recall(call)
        self._flush_soon()

    def withdraw(self, call: CallId, future: asyncio.Future[Any], path: str, release: ReleaseOf | None = None) -> object:
        """Clean up after a cancelled caller: leave the queue, or release a grant that has arrived. `release`: see `ReleaseOf`.

        Returns the outcome that the caller has missed, if any.
        """
        if self.is_leaving():
            return None  # The next process of the session inherits the place or the grant.
        got = self._unclaimed.pop(call, None)
        if self._futures.pop(call, None) is not None:
            self.session.cancel(call, clock_ms())
        elif got is None and not future.cancelled() and future.exception() is None:
            got = future.result()
        back = None if self.session.session_id is None else _release_for(path, got, release)
        if isinstance(got, Holding) and not (self.session.holds(path, got.token) or self.session.revocation(path, got.token)):
            back = None  # No release is needed, because the grant has ended with its session.
        if back is not None:
            self.session.call(back, clock_ms())
        self._flush_soon()
        return got

    @property
    def is_idle(self) -> bool:
        """Whether there is no call and no subscription."""
        return not (self._futures or self._sinks)

    @property
    def has_subscriptions(self) -> bool:
        return bool(self._sinks)

    def turn(self) -> Turn:
        """Return the turn of the last call, which is complete after the next flush.

        So one clock reading is enough for all calls.
        """
        if self._turn is None:
            self._turn = Turn()
        return self._turn

    def _create_future(self, call: CallId) -> asyncio.Future[Any]:
        future = self._futures[call] = self.loop.create_future()
        self._flush_soon()
        return future

    def _doubt_if_cancelled(self, call: CallId, future: asyncio.Future[Any]) -> tuple[CallId, asyncio.Future[Any]]:
        future.add_done_callback(lambda _: self.session.doubt(call))  # This does nothing if the call has its outcome.
        return call, future

    def _flush_soon(self) -> None:
        if not self._flush_is_due:
            self._flush_is_due = True
            self.loop.call_soon(self.flush)

    # --- effects -----------------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Carry out the session's effects."""
        if self._ended:
            return
        # Reset the flag first: if a signal handler raises an exception in here, the next call must schedule another flush.
        was_due, self._flush_is_due = self._flush_is_due, False
        if self._turn is not None:
            self._turn.was_leased, self._turn = self.is_leased(), None
        # New calls do not read the clock, so read it once here for all of them. If another event caused this flush, the session was
        # given the time with that event.
        effects = self.session.take(clock_ms() if was_due else None)
        connector = self.connector
        if effects.disconnect:
            connector.leave()
        if effects.client_limit_reached:
            connector.outage_log.client_limit_reached(effects.client_limit_reached, self.session.session_id)
        if effects.stopped_by is not None:
            connector.outage_log.stopped(effects.stopped_by)
        if effects.connect_to is not None:
            connector.connect(effects.connect_to)
        if effects.states or effects.revocations:
            self._stop_lost_blocks(effects)
        # Resolve futures before the encoding, which takes longer: an exception from a signal handler there must not lose outcomes.
        if effects.resolved:
            self._resolve_futures(effects.resolved)
        if effects.send and connector.connection is not None and connector.connection.transport is not None:
            connector.connection.transport.write(encode_messages(effects.send))
        for revocation in effects.revocations:
            for listener in tuple(self.on_revocation):
                listener(revocation)
        for subscription, delivery in effects.deliveries:
            self._deliver_to_subscriber(subscription, delivery)
        if effects.states or effects.finished:
            self._notify_state_changes(effects)
        elif self.session.refusal is not None:
            self._wake_waiters()
        if effects.send or effects.resolved or effects.deliveries:
            # This can run thousands of times a second.  So set a short timer, and let the next tick compute the exact deadline.
            self._schedule_tick_by(self.session.now_ms + BUSY_TICK_MS)
        else:
            self._arm_timer()

    def _stop_lost_blocks(self, effects: ClientEffects) -> None:
        if any(change.state in (SessionState.LOST, SessionState.CLOSED) for change in effects.states):
            self.blocks.on_session_end()
            self.shared_grants.drop_abandoned()
        for revocation in effects.revocations:
            self.blocks.on_revocation(revocation)
        if effects.revocations:
            self.fail_lost_writes()

    def fail_lost_writes(self) -> None:
        """Fail the writes of lost blocks that were not sent yet.  The end of a session does that by itself."""
        for call, blocks in self._writes_in_blocks.items():
            if (lost := self.blocks.first_lost(blocks)) is not None:
                self.session.fail_if_unsent(call, lost.error())
                self._flush_soon()

    def _resolve_futures(self, resolved: list[tuple[CallId, Outcome]]) -> None:
        for call, outcome in resolved:
            blocks = self._writes_in_blocks.pop(call, ())
            future = self._futures.pop(call, None)
            if future is None:
                continue
            if future.done():
                # The caller's task was cancelled and has not run since. Keep the result, so that `withdraw` can release it when the
                # task runs.
                if isinstance(outcome, Claimed | AllGranted) or _release_for("", outcome) is not None:
                    self._unclaimed[call] = outcome
            elif isinstance(outcome, CoordError):
                lost = self.blocks.first_lost(blocks) if isinstance(outcome, LostError) else None
                future.set_exception(outcome if lost is None else lost.error())
            else:
                future.set_result(outcome)

    def _deliver_to_subscriber(self, subscription: SubscriptionId, delivery: Delivery) -> None:
        ended = isinstance(delivery, SubscriptionEnded)
        sink = self._sinks.pop(subscription, None) if ended else self._sinks.get(subscription)
        if sink is not None:
            sink(delivery)

    def _notify_state_changes(self, effects: ClientEffects) -> None:
        for change in effects.states:
            if change.session_id is not None:  # log nothing for a client that never had a session
                if change.state is SessionState.LOST:
                    # Losing the session is expected during a hand-off to another process, so log no warning. If the loss has
                    # another cause, `hand_off` raises.
                    log = logger.debug if self.is_handing_off else logger.warning
                    log("session %s is lost: %s", change.session_id, self.session.loss)
                else:
                    logger.info("session %s is %s", change.session_id, change.state.value)
            if change.state is SessionState.CONNECTED:
                self.connector.outage_log.end()
            self.on_state(change)
        if effects.finished and not self.finished.done():
            self.finished.set_result(None)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        """Wake the tasks that wait for a change."""
        self.progress.set_result(None)
        self.progress = self.loop.create_future()

    # --- time --------------------------------------------------------------------------------------------------------------------

    def refresh_lease(self) -> None:
        """For attached clients: get the lease deadline from the session's owner."""
        if self._lease is None or self._shared_lease is None:
            return
        try:
            deadline = self._lease()
        except Exception as error:  # noqa: BLE001 - the application's fault must not stop the clock: what was known last holds
            if repr(error) != self._lease_error:  # log each error once: this runs many times a second
                self._lease_error = repr(error)
                logger.error("the `lease` function given to `attach` raised %r; the last known deadline still applies", error)
            return
        self.session.update_shared_lease(self._shared_lease.own_ms(deadline), clock_ms(), is_tagged=self._shared_lease.is_tagged)

    def is_leased(self) -> bool:
        """Return whether the lease still runs.  A process that was paused may not have noticed the end of its session yet."""
        if self.loop.is_closed():
            return False
        self.refresh_lease()
        deadline_ms = self.session.lease_deadline_ms
        return deadline_ms is not None and clock_ms() < deadline_ms

    def _arm_timer(self) -> None:
        """Set the timer to the time at which the session has something to do."""
        wakeup_ms = self.session.next_wakeup_ms()
        if self._lease is not None and self.session.over is None:
            poll_ms = clock_ms() + LEASE_POLL_INTERVAL_MS
            wakeup_ms = poll_ms if wakeup_ms is None else min(wakeup_ms, poll_ms)
        if wakeup_ms is not None:
            self._schedule_tick_by(wakeup_ms)

    def _schedule_tick_by(self, wakeup_ms: int) -> None:
        if self._ended or (self._timer is not None and self._timer_ms <= wakeup_ms):
            return  # Keep the earlier timer: an early tick is cheaper than rescheduling.
        if self._timer is not None:
            self._timer.cancel()
        self._timer_ms = self.session.stalls.due_ms = wakeup_ms
        self._timer = self.loop.call_later(max(0.001, (wakeup_ms - clock_ms()) / 1000), self._tick)

    def _tick(self) -> None:
        self._timer = None
        self.refresh_lease()
        now_ms = clock_ms()
        self.session.stalls.fired(self.session.ttl_ms, now_ms)
        self.session.tick(now_ms)
        if self._deadlock_check.is_due(now_ms):
            self._deadlock_check.check(self.session.waits_for_itself(), now_ms)
        self.flush()
        self._arm_timer()  # Set the timer exactly, so that a known deadline is not missed.

    # --- closing ------------------------------------------------------------------------------------------------------------------

    async def close(self, timeout_s: float | None, *, remotely: bool = True) -> None:
        """Close the session, waiting at most `timeout_s` for the cluster to confirm it; None waits without limit.

        Calls under way get up to half of the time to be answered first. `remotely`: see `ClientSession.close`. If it is False, the
        session is not this process's any more, so its calls end at once.
        """
        started_s = self.loop.time()
        try:
            if remotely:
                self.session.end_waiting(clock_ms())
                self.flush()
            if remotely and self._futures:
                await asyncio.wait(self._futures.values(), timeout=None if timeout_s is None else timeout_s / 2)
        finally:  # the session must be closed even if the caller is cancelled
            self.session.close(clock_ms(), remotely=remotely)
            self.flush()
        left_s = None if timeout_s is None else max(0, started_s + timeout_s - self.loop.time())
        await asyncio.wait([self.finished], timeout=left_s)
        self._ended = True
        self.connector.drop()
        if self._timer is not None:
            self._timer.cancel()

    def end_with_loop(self) -> None:
        """The event loop is closed: give up the session, and close the socket.  Any thread may call this."""
        self._ended = True
        self.session.abandon(SessionExpired(LOOP_CLOSED))
        if self.connector.connection is not None:
            close_socket_of(self.connector.connection.transport)


class DeadlockCheck:
    """Detects that a task or thread waits for a lock that it holds itself."""

    def __init__(self) -> None:
        # By path: since when a task or thread waits for a lock that it holds itself.
        self._stuck_since_ms: dict[str, int] = {}
        # The paths for which a warning was logged.
        self._logged: set[str] = set()
        self._checked_ms: int | None = None
        self._collector = PeriodicCollector()

    def is_due(self, now_ms: int) -> bool:
        return self._checked_ms is None or now_ms - self._checked_ms >= DEADLOCK_CHECK_INTERVAL_MS

    def check(self, paths: dict[str, bool], now_ms: int) -> None:
        """Handle the locks that this process holds and waits for.  `paths`: see `ClientSession.waits_for_itself`.

        The holder may be garbage, so collect that. If one task or thread still waits for itself after some seconds, log it once.
        Other tasks of this process only wait for their turn.
        """
        self._checked_ms = now_ms
        self._stuck_since_ms = {path: self._stuck_since_ms.get(path, now_ms) for path, is_stuck in paths.items() if is_stuck}
        if paths:
            self._collector.collect_if_due(now_ms, stuck_since_ms=min(self._stuck_since_ms.values(), default=None))
        for path, since_ms in self._stuck_since_ms.items():
            if now_ms - since_ms >= DEADLOCK_MS and path not in self._logged:
                self._logged = {*self._logged, path} if len(self._logged) < DEADLOCK_WARNINGS_MAX else {path}
                logger.warning(
                    "a task or thread waits for the lock %s, which it holds itself: it waits forever if no other one releases it",
                    path,
                )


def _release_for(path: str, outcome: object, release: ReleaseOf | None = None) -> Operation | None:
    """Return the operation that releases the result of a call at `path`; None if there is nothing to release."""
    match outcome:
        case Granted(token=token):
            return LockRelease(path, token)
        case PermitsGranted(token=token):
            return SemaphoreRelease(path, token)
        case ReadWriteGranted(token=token):
            return ReadWriteRelease(path, token)
        case Entered(candidate=candidate):
            return ElectionResign(path, candidate)
        case Joined(member=member):
            return GroupLeave(path, member)
        case WorkScheduled(work=work):
            return WorkCancel(path, work)
        case Subscribed(subscription=subscription):
            return Unsubscribe(subscription)
        # this result does not name the consumer group that was acquired, so the caller supplies the release operation
        case Claimed():
            return None if release is None else release(outcome)
    return None


def _ignore_state_change(change: StateChange) -> None:
    pass
