"""`SectionGuard`: lets a task of a section work only while its run has the lock.

Airflow can start such a task when its run does not have the lock.  For example, a user clears only the failed tasks of the run, or
the task starts after a long time.  Then the task first takes the lock for the run (`coord_airflow.runs.run_lock`).  It
fails instead if another client has had the lock since earlier tasks worked under it (`coord_airflow.runs.lapse`).

While the task works, its `Watchdog` renews the lock, and stops the task if it is lost.  While it is deferred, its trigger does
that.

The same applies to the permits of a semaphore, and to a run's leadership, except that a task fails if that has ended.
`coord_airflow.plugins.sections` creates the guard in the process of each task.  So the tasks need not know coord.

Rule: if the guard fails, the task fails, too.
"""

import contextlib
import logging
import time
from collections.abc import Iterator, Mapping
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from airflow.sdk import Context
from airflow.sdk.exceptions import AirflowTaskTimeout, DagRunTriggerException, TaskDeferred

from coord_airflow.child_process import sharing_locks
from coord_airflow.hold_limit import is_dag_test
from coord_airflow.holding import locks_of_task, name_of, presence
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import before_deferral, is_a, next_method, run_around, run_first, start_again
from coord_airflow.runs.deadlock import OtherLocks
from coord_airflow.runs.lapse import LapseCheck, can_be_interrupted
from coord_airflow.runs.lease import Lease, is_usable
from coord_airflow.runs.run_lock import RunLock, RunLocks, retry_during_outage
from coord_airflow.runs.shape import Section
from coord_airflow.runs.slots import Slot, waiting_since
from coord_airflow.runs.states import ENDED
from coord_airflow.runs.watchdog import Watchdog, handling_termination
from coord_airflow.sensors.holding import HoldingSensor, Wait
from coord_airflow.session import TTL_S, label_of
from coord_core.errors import CoordError, LeadershipLost, LockLost, TimedOut
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import Client

logger = logging.getLogger(__name__)
escape_log(__name__)

#: The method name with which Airflow resumes a task only to fail it, because its trigger has failed.
_FAIL_METHOD = "__fail__"
#: The method name with which Airflow resumes a task that waited for its lock in the triggerer.  The start time of the wait is
#: appended, except in tasks that 0.3.0 has stored.  No task has such a method: the guard makes Airflow run the task from the start.
_START_METHOD = "coord_start"
#: The timeout for taking the `presence` lock, which shows other processes that this one is running.
_PRESENCE_TIMEOUT_S = 10.0
#: A DAG run can lose its lock because Airflow starts a task late.  The task's first try then waits at least this many seconds to
#: reacquire the lock.
_FIRST_TRY_TIMEOUT_S = 7 * 86_400.0


class SectionGuard:
    """Lets Airflow call `enter` before the code of a task instance.  Call `leave` after it."""

    def __init__(self, ti: Any, sections: list[Section]) -> None:
        self._ti = ti
        self._sections = sections
        #: The leases of the locks and leaderships under which this task works.
        self._leases: dict[RunLock, Lease] = {}
        #: For the locks that the task needs, except those that are shared with others.
        self._lapse_checks: list[LapseCheck] = []
        #: Clients by connection id.  They hold the `presence` locks, which show that this process is running.
        self._clients: dict[str, Client] = {}
        #: The sessions whose `presence` lock this process holds.
        self._present_in: set[str] = set()
        self._slot = Slot({})
        self._watchdog: Watchdog | None = None
        #: Whether the task's work goes on after this process, under the same leases.
        self._continues_in_trigger = False
        self._exit_stack = contextlib.ExitStack()
        method, _, since = next_method(ti).partition(" ")
        #: `_has_waited` is true if the task has waited for a lock in the triggerer.  `_since_s` is the Unix time at which the wait
        #: began.
        self._has_waited, self._since_s = method == _START_METHOD, float(since) if method == _START_METHOD and since else None
        if self._has_waited:
            start_again(ti)
        #: Whether the task resumes after a deferral by its own code.  If so, the task waits for locks in its worker: a second
        #: deferral would overwrite the method at which it has to resume.
        self._resumes_after_deferral = bool(method) and not self._has_waited
        if method != _FAIL_METHOD:
            run_around(ti.task, self._watch_task_code)
            run_first(ti.task, self.enter)

    def enter(self, context: Context) -> None:
        """Return when the run has all locks that the task needs."""
        self._slot = Slot(context, must_stay=self._resumes_after_deferral)
        run = RunLocks(context)
        needed = [lock for section in self._sections for lock in run.of(section) if lock.is_needed()]
        locks = [lock for lock in needed if not lock.is_leadership]
        owners = filter(can_be_interrupted, dict.fromkeys(lock.owner for lock in locks))
        self._lapse_checks = [LapseCheck(lock, context, self._get_client(lock.sensor.coord_conn_id)) for lock in owners]
        with handling_termination(_exit_on_signal):  # the task's `on_kill` expects no call before the task has started
            # Each iteration checks all locks, because the run may lose one while the task waits for another.
            while missing := self._find_missing_locks(needed):
                self._reacquire_lock(min(missing, key=lambda lock: name_of(lock.sensor._wanted())).owner, locks, context)
        outdated = [(lock, held) for lock, held in self._held_locks() if lock.output != held]
        for lock, held in outdated:
            if lock.output and name_of(lock.output) != name_of(held):
                logger.warning("the section now has the lock %s; it was %s", name_of(held), name_of(lock.output))
            lock.publish(held)
        # Another task may have reacquired a lock after this task's arguments were rendered.
        if outdated or self._since_s is not None or any(lock.is_retaken(held) for lock, held in self._held_locks()):
            _render_templates_again(self._ti, context)
        if (limit := self._execution_timeout()) and self._since_s is not None:
            self._ti.task.execution_timeout = limit - timedelta(seconds=time.time() - self._since_s)
        locks_of_task.update((held["coord_conn_id"], held.get("lock", "").strip("/")) for _, held in self._held_locks())
        if self._leases:
            self._watchdog = Watchdog(self._ti.task_id, [*self._leases.values()], owns_process=not is_dag_test(context["dag_run"]))
            if locks:
                takers = [lock.section.begin for lock in locks]
                self._exit_stack.enter_context(sharing_locks(context, locks_of_task, takers, self._watchdog.note))

    def leave(self) -> None:
        """Keep or release the locks at the end of the task's process."""
        locks_of_task.clear()
        self._exit_stack.close()
        has_stopped = (self._watchdog is None or self._watchdog.close()) and not self._continues_in_trigger
        for lease in self._leases.values() if has_stopped else ():
            lease.end()
        for client in self._clients.values():
            client.close()
        # Release locks that no task needs any more.  A retry of this task may have started while this process was still running,
        # and so have left the release to this process.
        for lock, held in self._held_locks() if self._watchdog and self._ti.state in ENDED else ():
            try:
                lock.owner.release_if_idle(held)
            except CoordError as error:  # the lock is freed later in any case
                logger.warning("%s", error)

    def _held_locks(self) -> list[tuple[RunLock, Mapping[str, Any]]]:
        return [(lock, lease.held) for lock, lease in self._leases.items() if not lock.is_leadership]

    # --- before the task's code runs ----------------------------------------------------------------------------------------------

    def _find_missing_locks(self, locks: list[RunLock]) -> list[RunLock]:
        """Return the locks that the task needs, and that the run does not have.  If there are none, the task may work."""
        found = {lock: retry_during_outage(partial(self._find, lock), self._slot) for lock in locks}
        # Extend only if no lock is missing.  Keeping some locks while waiting for another could deadlock.
        if missing := [lock for lock, held in found.items() if held is None]:
            return missing
        self._leases = {lock: lock.lease(held) for lock, held in found.items() if held}
        for lease in self._leases.values():
            client, session = self._get_client(lease.hook.coord_conn_id), lease.held["session"]["name"]
            while session not in self._present_in:
                acquire = partial(presence(client, session).read().acquire, _PRESENCE_TIMEOUT_S)
                if retry_during_outage(acquire, self._slot) is not None:
                    self._present_in.add(session)
            try:
                retry_during_outage(partial(lease.extend, client), self._slot)
            except LockLost:
                return self._find_missing_locks(locks)
        for each in self._lapse_checks:
            retry_during_outage(each.check, self._slot)
        held_by_owner = {lock.owner: held for lock, held in self._held_locks()}
        try:
            for each in self._lapse_checks:
                retry_during_outage(partial(each.record_work, held_by_owner[each.lock]), self._slot)
        except LockLost:
            return self._find_missing_locks(locks)
        return []

    def _execution_timeout(self) -> timedelta | None:
        """Return the task's `execution_timeout` if it covers the wait for a lock.

        At the start of a section it does not, because the task waits in place of the lock's task.
        """
        task = self._ti.task
        starts_section = any(not task.upstream_task_ids & section.members for section in self._sections)
        return None if starts_section and self._ti.try_number == 1 else task.execution_timeout

    def _find(self, lock: RunLock) -> Mapping[str, Any] | None:
        """Return what the run has, or None.  Raises if that is a leadership that has ended."""
        if not lock.is_leadership:
            return lock.find(self._get_client(lock.sensor.coord_conn_id))
        if not lock.output:
            lock.lead(self._slot)
        held: Any = lock.output
        if not is_usable(self._get_client(held["coord_conn_id"]), held):
            raise LeadershipLost(
                f"{self._ti.task_id} works only while its run leads {name_of(held)}, but epoch {held['epoch']} has ended or is"
                " ending: clear the LeaderSensor together with the tasks after it",
                epoch=held["epoch"],
            )
        return lock.output

    def _get_client(self, name: str) -> Client:
        if name not in self._clients:
            self._clients[name] = CoordHook(name).open(ttl=TTL_S, label=label_of(self._ti))
        return self._clients[name]

    def _reacquire_lock(self, lock: RunLock, locks: list[RunLock], context: Any) -> None:
        """Take a lock for the run, or find that another task of the run has done so.  The task waits as the lock's task does."""
        task = self._ti.task
        sensor: HoldingSensor = lock.sensor
        what = f"{task.task_id} works only under {name_of(sensor._wanted())}, but its run does not have it"
        checks = [each for each in self._lapse_checks if retry_during_outage(each.builds_on_earlier_work, self._slot)]

        def require_no_other_holder() -> None:
            for each in checks:
                each.require_no_other_holder()

        # A human-in-the-loop task has done no work while it was deferred.
        if self._resumes_after_deferral and not is_a(type(task), "HITLOperator"):
            retry_during_outage(require_no_other_holder, self._slot)  # Use up no retry if it would fail, too.
            raise LockLost(f"{what} any more: another run may have worked while this task was deferred")
        logger.info("::endgroup::")  # Airflow's web interface hides what a task logs before its code.
        logger.info("%s: taking it", what)
        if self._since_s is None:  # A sensor may have been rescheduled for reasons other than the lock.
            self._since_s = time.time() if getattr(task, "reschedule", False) else waiting_since(context)
        # The lock's `timeout` is meant for the first acquisition.  If the run has lost the lock only because this task started
        # late, allow much more time to reacquire it.
        timeout_s = max(sensor.timeout, _FIRST_TRY_TIMEOUT_S) if self._ti.try_number == 1 and lock.output else sensor.timeout
        limit_s = limit.total_seconds() if (limit := self._execution_timeout()) else timeout_s
        # Do not defer: Airflow counts a deferred task as active, so it could keep the DAG run that holds the lock from running the
        # same task.
        if task.max_active_tis_per_dag:
            sensor.deferrable = False
        # Nor if the task has to fail as soon as another client gets the lock: a trigger would wait until that one has released it.
        if any(each.lock is lock for each in checks):
            sensor.deferrable = False
        others = OtherLocks((each for each in locks if each is not lock), sensor.coord_conn_id)
        slot = Slot(context, must_stay=self._resumes_after_deferral, is_brief=bool(sensor.deferrable))
        wait = Wait(context, slot, others, lock, is_taker=False, had_turn=self._has_waited, check=require_no_other_holder)
        try:
            held = sensor._obtain(lock.session(), self._since_s + min(limit_s, timeout_s), wait)
        except TaskDeferred as deferral:
            deferral.method_name = f"{_START_METHOD} {self._since_s}"
            raise
        if held is None and limit_s < timeout_s:
            raise AirflowTaskTimeout(f"{what}, and the task did not get it within its execution_timeout")
        if held is None:
            raise TimedOut(f"{what}, and did not get it in time: clear {sensor.task_id} together with the tasks after it")
        logger.info("::group::Pre Execute")

    # --- while the task's code runs -----------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _watch_task_code(self, _context: Any) -> Iterator[None]:
        if self._watchdog is None:
            yield
            return
        try:
            with self._watchdog.watching():
                yield
        except TaskDeferred as deferral:
            self._renew_in_trigger(deferral)
            raise
        except DagRunTriggerException:  # Keep renewing while the task waits for the DAG run that it triggers.
            # If the lock is lost during that wait, raise `LockLost`, because Airflow would not handle `SystemExit` there.
            self._exit_stack.enter_context(self._watchdog.watching(LockLost))
            self._exit_stack.enter_context(before_deferral(self._renew_in_trigger))
            raise

    def _renew_in_trigger(self, deferral: TaskDeferred) -> None:
        from coord_airflow.triggers.renewing import RenewingTrigger

        # Extend each lease to at least `ttl`, even if `hold` is shorter: a triggerer needs time to start the trigger, or to
        # restart.
        for lease in self._leases.values():
            lease.hold = max(lease.hold, lease.ttl)
            with contextlib.suppress(CoordError):  # If this renewal fails, the trigger tries again.
                lease.extend(self._get_client(lease.hook.coord_conn_id))
        deferral.trigger = RenewingTrigger.around(deferral.trigger, list(self._leases.values()))
        self._continues_in_trigger = True


def _exit_on_signal(number: int, _frame: Any) -> None:
    raise SystemExit(128 + number)


def _render_templates_again(ti: Any, context: Any) -> None:
    """Render the arguments of a task again, because they can contain the lock's previous fencing token."""
    task = ti.task
    ti.task = context["task"] = task.dag.get_task(task.task_id).prepare_for_execution()
    ti.render_templates(context, task.dag.get_template_env())
    for field in task.template_fields:
        setattr(task, field, getattr(ti.task, field))
    ti.task = context["task"] = task
