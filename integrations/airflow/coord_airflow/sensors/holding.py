"""`HoldingSensor`: base class of the sensors that take a lock or permits, and keep them for the next tasks.

A subclass defines in `_handle` what to acquire, and in `_trigger` which trigger waits for it.  The ways to wait:

    mode="poke"          in the queue; for some seconds in the worker, and then without one for a while (`coord_airflow.runs.slots`)
    mode="reschedule"    a worker tries every `poke_interval`, with no place in the queue
    deferrable=True      tries once, then waits in the triggerer, in the queue; the place survives a restart of the triggerer

A later task that finds its run without the lock waits in the same way, with a copy of the sensor (`coord_airflow.runs.run_lock`).

Rule: a task holds only what its own session was granted.  A trigger's event only prompts the worker to check.
"""

import contextlib
import logging
import threading
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator
from concurrent import futures
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NoReturn

from airflow.sdk import Context, PokeReturnValue, conf
from airflow.sdk.exceptions import AirflowFailException, AirflowRescheduleException, AirflowSkipException, AirflowTaskTimeout

from coord_airflow.hold_limit import HOLD_S, HoldLimit
from coord_airflow.holding import WAITS, hint_key, name_of, render_order
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.links import show_links
from coord_airflow.parsing import finish_parsing
from coord_airflow.runs.deadlock import UNUSED_S, Deadlock, OtherLocks
from coord_airflow.runs.lease import HOLD_S_MIN, end_leases
from coord_airflow.runs.run_lock import RunLock, RunLocks, turn_path
from coord_airflow.runs.slots import Slot, has_triggerer, waiting_since
from coord_airflow.runs.states import blocked_by_past
from coord_airflow.sensors.base import Interruptible, defer_until, timed_out
from coord_airflow.session import HANDOFF_TTL_S, TTL_S, Seconds, TaskSession, duration, one_of
from coord_airflow.templates import template
from coord_core.errors import CoordError, InvalidRequest, LostError, OutcomeUnknown, RetryableError, Superseded
from coord_core.text import escape_log, escaped

if TYPE_CHECKING:
    from coord_airflow.triggers.base import SessionTrigger
    from coord_core import Client, DistributedLock, DistributedSemaphore, Grant

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Seconds for which a task waits for another task of its run that is taking the lock, before it checks again.
_TURN_TIMEOUT_S = 5.0
#: Seconds between two tries while the cluster does not answer, and between two polls of the queue.
_RETRY_DELAY_S = 1.0
#: Seconds between two checks for a deadlock.
_DEADLOCK_CHECK_INTERVAL_S = 30.0
#: The most waiters that the cluster lists for a semaphore.
_WAITERS_MAX = 500
#: The states of tasks that work, or are about to.
_WORKING_STATES = ("scheduled", "queued", "running", "deferred", "awaiting_input")


@dataclass
class Wait:
    """The parameters of one process's wait for a lock."""

    context: Any = None
    slot: Slot = field(default_factory=lambda: Slot({}))
    others: OtherLocks = field(default_factory=OtherLocks)
    #: None: the task runs without a DAG.
    lock: RunLock | None = None
    #: False: a task of the section waits in place of the taker.
    is_taker: bool = True
    #: Whether the trigger got the lock, but no worker continued the task in time.
    had_turn: bool = False
    #: Called before, during and after the wait.  If it raises, the task leaves the queue, and gives back what it has got.
    check: Callable[[], None] = lambda: None

    def publish(self, held: dict[str, Any]) -> None:
        """Store the lock in Airflow's database."""
        if self.lock is not None and not self.is_taker:
            self.lock.publish(held)
        elif self.context is not None:
            self.context["ti"].xcom_push(hint_key(held), held)


class _ExceptionCarrier(BaseException):
    """Carries an exception through Airflow's sensor, which would turn it into a skip with `soft_fail` or `never_fail`."""


class HoldingSensor(HoldLimit, Interruptible):
    """Takes the lock or permits that `_handle` returns.

    The task's output describes them (`coord_airflow.holding`).  For the arguments, see `LockSensor`.
    """

    #: The kind of resource that the sensor takes: "lock" or "semaphore".
    _takes: ClassVar[str]
    #: The rendered value of the argument `order`, which sets the position in the lock's queue.
    _rank: str | None = None
    #: Whether the task defers to a trigger, which keeps waiting in the same session, if `_take` does not get the lock.
    _will_defer = False
    #: The ids of the tasks in the `with` block of a `locked_section`.
    _wraps: frozenset[str] = frozenset()
    #: Called when Airflow has read the whole file of the DAG.
    _on_parsed: Callable[[], None] | None = None
    #: Whether `coord_airflow.plugins.sections` has heard of this task's start.  It guards the later tasks.
    _is_guarded = False
    _wait = Wait()
    #: Whether this task's session has the turn: see `coord_airflow.runs.run_lock`.
    _has_turn = True

    def __init__(
        self,
        *,
        on_busy: Literal["wait", "skip"] = "wait",
        hold: Seconds = HOLD_S,
        order: Any = None,
        coord_conn_id: str = CoordHook.default_conn_name,
        ttl: Seconds = TTL_S,
        handoff_ttl: Seconds = HANDOFF_TTL_S,
        deferrable: bool | None = conf.getboolean("operators", "default_deferrable", fallback=False),
        **kwargs: Any,
    ) -> None:
        # By default, Airflow would give free slots to waiting tasks like this one before the tasks of the holder.
        super().__init__(**{"weight_rule": "absolute", **kwargs})
        self.order = template("order", order, self)
        self.on_busy = one_of("on_busy", on_busy, "wait", "skip")
        self.hold = duration("hold", hold)
        self.coord_conn_id = coord_conn_id
        self.ttl = duration("ttl", ttl)
        self.handoff_ttl = duration("handoff_ttl", handoff_ttl)
        # A sensor that skips must not defer, because its trigger would wait in the lock's queue.
        self.deferrable = deferrable if on_busy == "wait" else False

    @abstractmethod
    def _wanted(self) -> dict[str, Any]:
        """Return the description of the lock or permits to take, as in the task's output."""

    @abstractmethod
    def _handle(self, client: Client) -> DistributedLock | DistributedSemaphore:
        """Return the client's handle of the lock or semaphore."""

    @abstractmethod
    def _busy(self, handle: Any, label: str) -> str | None:
        """Return a log text that names the holder; None if the sensor can expect to get the lock, as for `held_by_another`."""

    @abstractmethod
    def _trigger(self, **common: Any) -> SessionTrigger:
        """Return the trigger that waits for the same lock or permits; `common` are the arguments that all these triggers have."""

    # --- methods that Airflow calls -----------------------------------------------------------------------------------------------

    def prepare_template(self) -> None:
        if self._on_parsed is not None:
            self._on_parsed()
        finish_parsing(self)

    def update_relative(self, other: Any, upstream: bool = True, edge_modifier: Any = None) -> None:
        """Refuse a watcher, `list(dag.tasks) >> watcher()`.  Airflow's own error would name no task."""
        if self.is_setup and not upstream and getattr(other, "trigger_rule", None) in ("one_failed", "all_failed"):
            raise InvalidRequest(
                f"{other.task_id} cannot follow {self.task_id}, which is a setup task, as locked_section adds them: instead of all"
                " tasks, use `[each for each in dag.tasks if not each.is_setup]`",
                field="trigger_rule",
            )

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self._rank = render_order(self, self.order, context)
        if (loop := context["ti"].loop) is not None and loop.index > 1:
            self.on_busy = "wait"  # A skip would end the loop, and the run would succeed with a part of its work.

    def execute(self, context: Context) -> Any:
        if not self._is_guarded and self._find_own_lock(context) is not None:
            raise AirflowFailException(
                f"the tasks after {self.task_id} would not check their lock, because Airflow has not called its listeners:"
                " see whether coord supports this release of Airflow"
            )
        show_links(self, context)
        with _unwrapping_exceptions():
            return super().execute(context)

    def resume_execution(self, next_method: str, next_kwargs: dict[str, Any] | None, context: Context) -> Any:
        with _unwrapping_exceptions():
            return super().resume_execution(next_method, next_kwargs, context)

    def poke(self, context: Context) -> PokeReturnValue:
        with _wrapping_exceptions():
            if self.reschedule and not self.deferrable:
                held = self._acquire_for_this_task(context, None)
            else:
                since_s = waiting_since(context)
                limit_s = self.execution_timeout.total_seconds() if self.execution_timeout and not self.deferrable else self.timeout
                held = self._acquire_for_this_task(context, since_s + min(self.timeout, limit_s))
                if held is None and limit_s < self.timeout:
                    raise AirflowTaskTimeout("the task has waited for its execution_timeout")
                if held is None:
                    raise timed_out(self)
        return PokeReturnValue(held is not None, held)

    def execute_complete(self, context: Context, event: dict[str, Any]) -> Any:
        """Continue after the trigger's event."""
        with _wrapping_exceptions():
            held = self._acquire_for_this_task(context, event["deadline"], had_turn=not event.get("lost"))
        if held is None:
            raise timed_out(self)
        return held

    # --- waiting -----------------------------------------------------------------------------------------------------------------

    def _obtain(self, session: TaskSession, deadline: float | None, wait: Wait) -> dict[str, Any] | None:
        """Return the task's output, or None at `deadline` (Unix time).  Without one, try once, and keep no place in the queue.

        Raises `TaskDeferred` or `AirflowRescheduleException` to keep waiting without a slot, and `Deadlock`.
        """
        self._wait = wait
        slot = wait.slot
        # A trigger would block `dag.test()`, and would not detect deadlocks.
        may_defer = slot.can_leave and self.deferrable is not False and not self._is_dag_test and not wait.others
        while True:
            left_s = 0.0 if deadline is None else max(0.0, deadline - time.time())
            if (left_s or deadline is None) and self._is_blocked_by_earlier_run():
                if deadline is None:
                    return None
                slot.leave(slot.reschedule_count)
            self._will_defer = bool(may_defer and left_s and (self.deferrable or has_triggerer()))
            self._has_turn = True
            held = self._try_acquire_once(session, 0 if self._will_defer else left_s)
            if held is not None or deadline is None or time.time() >= deadline:
                return held
            if self._will_defer and self._has_turn:
                self._defer_to_trigger(session, deadline)
            if slot.is_due(1):
                slot.leave(slot.reschedule_count)
            time.sleep(min(_RETRY_DELAY_S, left_s))

    def _defer_to_trigger(self, session: TaskSession, deadline: float) -> NoReturn:
        """Let a trigger continue the wait in the same session."""
        self._record_waiting_session(session)
        trigger = self._trigger(
            session=session.plain(),
            deadline=deadline,
            coord_conn_id=self.coord_conn_id,
            ttl=self.ttl,
            handoff_ttl=self.handoff_ttl,
            had_turn=self._wait.had_turn,
            agreement_lock=None if self._wait.lock is None else turn_path(session),
        )
        defer_until(self, deadline, trigger)

    def _take(self, client: Client, session: TaskSession, timeout: float) -> dict[str, Any] | None:
        """Return the task's output and hand the session off, or return None if the lock is not free within `timeout` seconds."""
        wait, turn = self._wait, client.lock(turn_path(session), takeover="fence")  # A retry has the turn of a killed try at once.
        if wait.lock is not None:
            if wait.had_turn:
                self._close_outdated_session(client, session)
            self._has_turn = turn.acquire(_TURN_TIMEOUT_S) is not None
            if wait.lock.find(client):
                self._outlast_cleared_tasks()  # The process of a cleared task may release the lock when it exits.
                if (held := wait.lock.find(client)) and held["session"]["name"] != session.name:
                    logger.info("%s has taken %s, with token %d", held["session"]["label"], name_of(held), held["token"])
                    wait.publish(held)
                    return held
        wait.check()
        self._report_holder(self._handle(client), session)
        if self._will_defer and self._has_turn and self._is_in_queue(client, session):
            client.hand_off(self.ttl)  # The next trigger goes on waiting.  A try without a timeout would leave the queue.
            return None
        held = self._acquire_in_session(client, session, timeout) if self._has_turn else None
        if held is not None:
            wait.others.forget(client)
            wait.publish(held)
            if wait.lock is not None:
                turn.release()
            client.hand_off(max(self._initial_lease_s(), 0 if wait.is_taker else HOLD_S_MIN))
            logger.info("%s is held by this task and the next ones, with token %d", name_of(held), held["token"])
        elif wait.lock is not None and self._has_turn and self._will_defer:
            client.hand_off(self.handoff_ttl)  # The trigger needs the turn.
        return held

    def _is_in_queue(self, client: Client, session: TaskSession) -> bool:
        """Return whether the client's session waits already, as after the event of a trigger that was replaced."""
        waiters = self._handle(client).waiters(_WAITERS_MAX)
        own_sessions = {waiter.session for waiter in waiters if waiter.owner.label == session.label}
        if not own_sessions:
            return False
        client.wait_connected(self.ttl)
        return client.session.session_id in own_sessions

    def _find_own_lock(self, context: Any) -> RunLock | None:
        """Return the lock of the section that this task starts."""
        run = RunLocks(context) if "dag" in context else None
        if run is None or self.task_id not in run.sections:
            return None
        lock = run.get(run.sections[self.task_id].begin, context["ti"].map_index)
        lock.sensor = self
        return lock

    def _acquire_for_this_task(self, context: Any, deadline: float | None, *, had_turn: bool = False) -> dict[str, Any] | None:
        lock, slot = self._find_own_lock(context), Slot(context, is_brief=bool(self.deferrable))
        others = OtherLocks(lock.beside() if lock else (), self.coord_conn_id)
        with self._interruptible():
            session = lock.session() if lock else TaskSession.of(context)
            return self._obtain(session, deadline, Wait(context, slot, others, lock, had_turn=had_turn))

    def _try_acquire_once(self, session: TaskSession, timeout: float) -> dict[str, Any] | None:
        """Try once.  Return None if the lock was not granted, the cluster did not answer, or the session was lost."""
        try:
            if session.attempt > 1 and (held := self._keep_grant_of_earlier_try(session)) is not None:
                return held
            # Closing the client releases what was not handed off.
            with CoordHook(self.coord_conn_id).open(ttl=self.ttl, label=session.label, detached=session.detached()) as client:
                return self._take(client, session, timeout)
        except (RetryableError, OutcomeUnknown, LostError) as error:
            if isinstance(error, Superseded) and error.details.get("by") != "process":
                raise  # a later attempt of this task is running
            logger.warning("%s; trying again", error)
        return None

    def _keep_grant_of_earlier_try(self, session: TaskSession) -> dict[str, Any] | None:
        """Return the output of an earlier try if tasks work under its lock: opening the session of this try would stop them.

        If none does, end their leases, so that this try gets the lock at once, with a greater fencing token.
        """
        lock, wait = self._wait.lock, self._wait
        with CoordHook(self.coord_conn_id).open(label=session.label) as observer:
            if lock is None or (held := lock.find(observer)) is None or held["session"]["name"] != session.name:
                return None
            self._outlast_cleared_tasks()
            if not wait.is_taker or any(state in _WORKING_STATES for state in lock.other_states(lock.section.members).values()):
                logger.info("the run still has %s, with token %d", name_of(held), held["token"])
                wait.publish(held)
                return held
            if held["session"] != session.plain():
                end_leases(observer, held, 0)
        return None

    def _acquire_in_session(self, client: Client, session: TaskSession, timeout: float) -> dict[str, Any] | None:
        handle = self._handle(client)
        if timeout and self.on_busy == "wait":
            grant = self._wait_in_queue(client, handle, session, timeout)
        elif (grant := handle.acquire(0)) is None and self.reschedule:
            self._wait.others.check(client, self._wanted())
        if grant is None:
            return None
        self._wait.check()
        if self._wait.slot.can_leave:
            self._require_unpaused_dag()
        self._outlast_cleared_tasks()
        return {**self._wanted(), "token": grant.token, "session": session.plain(), "coord_conn_id": self.coord_conn_id}

    def _wait_in_queue(self, client: Client, handle: Any, session: TaskSession, timeout: float) -> Grant | None:
        """Wait while the task may stay in its slot.  Then hand the session off with its place in the queue, and leave."""
        slot, checked_s = self._wait.slot, -_DEADLOCK_CHECK_INTERVAL_S
        acquiring: futures.Future[Grant | None] = _run_in_thread(lambda: handle.acquire(timeout))
        while not futures.wait([acquiring], _RETRY_DELAY_S).done:
            ahead = 1
            with contextlib.suppress(RetryableError, OutcomeUnknown):  # `acquire` keeps waiting during an outage
                self._wait.check()
                if time.monotonic() >= checked_s + _DEADLOCK_CHECK_INTERVAL_S:
                    checked_s = time.monotonic()
                    self._wait.others.check(client, self._wanted())
                if slot.is_due(ahead):
                    labels = [*(party.owner.label for party in handle.waiters()), session.label]
                    ahead = labels.index(session.label) // self._wanted().get("limit", 1)
            if slot.is_due(ahead) and not acquiring.done():
                self._require_unpaused_dag()
                self._record_waiting_session(session)
                logger.info("leaving the worker for %g s; the task keeps its place in the queue", slot.reschedule_delay_s(ahead))
                try:
                    client.hand_off(slot.reschedule_delay_s(ahead) + self.ttl)
                except CoordError:
                    client.abandon()
                slot.leave(ahead)
        return acquiring.result()

    def _record_waiting_session(self, session: TaskSession) -> None:
        """Record the session in an XCom, so that the end of the run closes it: it may get the lock while the task has no worker."""
        self._wait.context["ti"].xcom_push(WAITS, {"session": session.plain(), "coord_conn_id": self.coord_conn_id})

    def _close_outdated_session(self, client: Client, session: TaskSession) -> None:
        """Give back what the trigger got in another session than this one: a deploy has moved the section in the meantime."""
        ti = self._wait.context["ti"]
        hint = ti.xcom_pull(ti.task_id, key=WAITS, map_indexes=ti.map_index)
        earlier = TaskSession(**hint["session"]) if hint else session
        if (
            earlier.name != session.name
            and (turn := client.lock(turn_path(earlier)).holder())
            and turn.owner.label == session.label
        ):
            with CoordHook(self.coord_conn_id).open(ttl=self.ttl, label=earlier.label, detached=earlier.detached()) as closing:
                closing.wait_connected()

    def _is_blocked_by_earlier_run(self) -> bool:
        """Return whether the run could not use the lock yet.  The run that it waits for may need the lock."""
        if self._wait.lock is None or not self._wait.slot.can_leave or self.on_busy == "skip":
            return False
        why = blocked_by_past(self._wait.context, self._wait.lock.section, certainly=True)
        if why is not None:
            logger.info("not asking for %s yet: %s", name_of(self._wanted()), why)
        return why is not None

    def _initial_lease_s(self) -> float:
        """Return for how long the run has the lock before one of its tasks renews it.  After that, the task reacquires it."""
        section = None if self._wait.lock is None else self._wait.lock.section
        if section is None or not section.members:
            return self._hold_s()  # Use the full hold time, because no task will renew the lock.
        return min(self._hold_s(), UNUSED_S if section.needs_more_locks() else max(self.ttl, UNUSED_S))

    def _report_holder(self, handle: Any, session: TaskSession) -> None:
        """If other tasks hold the lock or permits, log that, or raise `AirflowSkipException`."""
        busy = self._busy(handle, session.label)
        if busy is not None:
            if self.on_busy == "skip":
                raise AirflowSkipException(escaped(busy))
            logger.info("%s; waiting" if self.timeout else "%s", busy)


def _run_in_thread(call: Callable[[], Any]) -> futures.Future[Any]:
    result: futures.Future[Any] = futures.Future()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:  # noqa: BLE001 -- the caller gets it
            result.set_exception(error)

    threading.Thread(target=run, name="coord-wait", daemon=True).start()
    return result


@contextlib.contextmanager
def _wrapping_exceptions() -> Iterator[None]:
    try:
        yield
    except (AirflowRescheduleException, Deadlock) as error:
        raise _ExceptionCarrier(error) from error


@contextlib.contextmanager
def _unwrapping_exceptions() -> Iterator[None]:
    try:
        yield
    except _ExceptionCarrier as carrier:
        raise carrier.args[0] from None
