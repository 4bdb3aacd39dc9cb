"""`RunLock`: the lock, or the permits, that a DAG run has while some of its tasks work.

    lock >> load >> check >> unlock

The task `lock` takes it for the run, and its output names the session that holds it.  If the run does not have it when `load`
starts, the process of `load` takes it again and replaces that output.  So the tasks after `load` find it as usual.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import Any, TypeVar

from coord_airflow.hold_limit import HoldLimit
from coord_airflow.holding import HELD, name_of
from coord_airflow.runs.deadlock import OtherLocks
from coord_airflow.runs.lease import Lease
from coord_airflow.runs.shape import Section, is_in, mapped_group, takes
from coord_airflow.runs.slots import Slot
from coord_airflow.runs.states import ENDED, States, blocked_by_past, count, states_beside, states_of
from coord_airflow.session import TaskSession
from coord_core.errors import LockLost, LostError, OutcomeUnknown, RetryableError
from coord_core.text import escape_log

_T = TypeVar("_T")
logger = logging.getLogger("coord_airflow.run_lock")  # Keep this logger name: users' logging configurations may refer to it.
escape_log(logger.name)

#: Seconds between two tries while the cluster does not answer.
_RETRY_DELAY_S = 1.0
#: Tasks with these trigger rules run because another task has failed.  They need no lock if the failed task is the one that should
#: have acquired the lock.
_FAILURE_TRIGGER_RULES = ("one_failed", "all_failed")


class RunLock:
    """The lock or permits that `section.begin` (the "taker") takes for the run.

    `context`: of the running task.  `index`: the taker's map index, or -1.
    """

    def __init__(self, context: Any, section: Section, index: int) -> None:
        self._context = context
        self._ti = context["ti"]
        self._section = section
        self._taker = section.begin
        self._index = index
        self.is_leadership = takes(section.begin) == "election"
        #: The lock that this process has reacquired or found in the cluster, in the form of the acquiring task's XCom output.
        self._known_output: Mapping[str, Any] | None = None

    def output(self) -> Mapping[str, Any] | None:
        """Return the taker's output, or that of a later reacquisition.  The run may have lost that lock since."""
        # In a mapped task group, Airflow 3.1 resolves the output of the lock's task only for its direct successors.
        pulled = self._ti.xcom_pull(task_ids=self._taker.task_id, map_indexes=self._index)
        outputs = [each for each in (self._known_output, pulled) if isinstance(each, Mapping)]
        self._known_output = max(outputs, key=lambda each: each.get("token", 0), default=None)
        return self._known_output

    def lease(self) -> Lease | None:
        """Return the lease of `output` for this try, for any thread.  None if there is no output, or if an agent leads."""
        held, ti = self.output(), self._ti
        if held is None or held["session"] is None:
            return None
        name = f"{ti.id} {ti.try_number} {self._context.get('task_reschedule_count') or 0}"
        lease = Lease(held, self.limit.hold, self.limit.ttl, self.limit._times_out, name)
        _ = lease.hook._url
        return lease

    def is_needed(self) -> bool:
        """Return False if the DAG itself lets the task run although the run does not have the lock."""
        if self.is_leadership:
            return False  # Only the sensor can enter the election.
        if self._section.is_wrapped(self._ti.task_id):
            return True
        match next(iter(self._acquiring_task_states().values()), None):
            case "skipped":
                # Find out whether the acquiring task skipped itself or a branch skipped it: only a task that started has the XCom
                # of its extra link.
                keys = [link.xcom_key for link in self._taker.operator_extra_links]
                return any(self._ti.xcom_pull(self._taker.task_id, key=key, map_indexes=self._index) is not None for key in keys)
            case "failed" | "upstream_failed":
                return self._ti.task.trigger_rule not in _FAILURE_TRIGGER_RULES
        return True

    def has_worked(self) -> bool:
        """Return whether another task of the section has done its work."""
        tasks = {task.task_id for task in self._section.tasks() if not task.inherits_from_empty_operator}
        return "success" in self._other_task_states(tasks).values()

    def publish(self, held: dict[str, Any]) -> None:
        """Store the output for the other tasks of the run after this task has reacquired the lock."""
        from airflow.sdk.execution_time.xcom import XCom

        ti, self._known_output = self._ti, held
        # Store the XComs on behalf of the task that usually acquires the lock.  Skip this if that task is running, because it then
        # stores the XComs itself.  Also skip it if that task was added to the DAG later and is not part of this run.
        states = self._acquiring_task_states()
        if states and "running" not in states.values():
            for key in ("return_value", HELD):
                XCom.set(key, held, dag_id=ti.dag_id, run_id=ti.run_id, task_id=self._taker.task_id, map_index=self._index)
        else:
            ti.xcom_push(f"{HELD}/{self.taker_name()}", held)

    def is_retaken(self, held: Mapping[str, Any]) -> bool:
        """Return whether a task other than the taker has acquired this lock."""
        return bool(held["session"]["name"] != self.session_name())

    def release_if_idle(self, held: Mapping[str, Any]) -> bool:
        """Release the lock at the end of a task if the run would keep it for nothing.  Return whether it has."""
        section, ti = self._section, self._ti
        if self.is_retaken(held) and all(
            state in ENDED for state in self._other_task_states({end.task_id for end in section.ends}).values()
        ):
            # No task will release the lock.  After a failure, Airflow does not start the later tasks.
            later = set() if ti.state == "success" else ti.task.get_flat_relative_ids()
            if any(state not in ENDED for state in self._other_task_states(section.members - later).values()):
                return False
        elif (why := blocked_by_past(self._context, section, certainly=False)) and self._is_stalled_by_depends_on_past():
            logger.warning("releasing %s in the middle of its section, because %s", name_of(held), why)
        else:
            return False
        release = section.ends[0]
        release = release.unmap({"held": held}) if release.is_mapped else release.prepare_for_execution()
        release.held = held
        release._end_section(self._context, held, is_patient=False)
        return True

    @cached_property
    def limit(self) -> Any:
        """The taker with its `hold`, `ttl` and `times_out`."""
        limit = self.sensor if self._taker.is_mapped else self._taker.prepare_for_execution()
        HoldLimit.pre_execute(limit, self._context)
        return limit

    @cached_property
    def sensor(self) -> Any:  # The result is a `HoldingSensor`, but importing that class here would be circular.
        """A copy of the taker with its arguments rendered as in its own process: they can name its id, index or parameters."""
        taker = self._taker
        ti = self._ti.model_copy(update={"task": taker.prepare_for_execution(), "task_id": taker.task_id, "map_index": self._index})
        ti._cached_template_context = None
        context = ti.get_template_context()
        # Airflow 3.1 knows the upstream map indexes only for the task of this process, so compute them for the copy.
        if getattr(ti, "_upstream_map_indexes", None) is not None:
            ti._upstream_map_indexes = {before.task_id: self._upstream_indexes(before) for before in taker.upstream_list}
        ti.render_templates(context, taker.dag.get_template_env())
        sensor = ti.task
        sensor.pre_execute(context)
        sensor.on_busy = "wait"  # `on_busy="skip"` no longer applies once tasks have run under the lock.
        return sensor

    def session_name(self) -> str:
        """Return the name of the session in which the taker takes the lock."""
        return TaskSession.name_of(self._ti, self._taker.task_id, self._index)

    def taker_name(self) -> str:
        """Return the id of the taker, with its map index if it has one."""
        return str(self._taker.task_id) if self._index < 0 else f"{self._taker.task_id}[{self._index}]"

    def _is_stalled_by_depends_on_past(self) -> bool:
        """Return whether no task of the section is running, and all that could start next have `depends_on_past`."""
        tasks, states = self._taker.dag.task_dict, self._other_task_states(self._section.members)
        unfinished = {name for (name, _), state in states.items() if state not in ENDED}
        is_idle = all(state is None or state in ENDED for state in states.values())
        return is_idle and all(tasks[name].depends_on_past for name in unfinished if not tasks[name].upstream_task_ids & unfinished)

    def _upstream_indexes(self, before: Any) -> int | list[int] | None:
        """Return the map indexes of `before` whose outputs the taker receives; None if `before` is in no mapped group."""
        group = mapped_group(before)
        if group is None:
            return None
        return self._index if group == mapped_group(self._taker) else list(range(count(self._ti, before)))

    def _acquiring_task_states(self) -> States:
        return states_of(self._ti, {self._taker.task_id}, index=None if self._index < 0 else self._index)

    def _other_task_states(self, task_ids: Iterable[str]) -> States:
        """Return the states of other tasks than this one."""
        states = states_beside(self._ti, set(task_ids), self._taker, self._index)
        states.pop((self._ti.task_id, self._ti.map_index), None)
        return states


def locks_of(section: Section, context: Any, *, needs_all: bool = False) -> list[RunLock]:
    """Return the locks of a section that a task instance needs: that of its item in a mapped task group, or else all."""
    ti, taker = context["ti"], section.begin
    group = mapped_group(taker)
    if group is None and not taker.is_mapped:
        indexes = [-1]
    elif needs_all or taker.is_mapped or not is_in(ti.task, group):
        indexes = sorted(index for (_, index), state in states_of(ti, {taker.task_id}).items() if state != "removed")
    elif mapped_group(ti.task) == group and not ti.task.dag.task_dict[ti.task_id].is_mapped:
        indexes = [ti.map_index]
    else:  # a task or group within the mapped group is mapped, too
        indexes = [ti.map_index * count(ti, taker) // count(ti, ti.task)]
    return [RunLock(context, section, index) for index in indexes]


def locks_beside(section: Section, context: Any) -> list[RunLock]:
    """Return the other locks that the run may hold while the task that takes a section's lock waits."""
    locks = [lock for other, needs_all in section.others() for lock in locks_of(other, context, needs_all=needs_all)]
    return [lock for lock in locks if lock.session_name() != TaskSession.of(context).name]


def other_locks(locks: Iterable[RunLock], coord_conn_id: str) -> OtherLocks:
    named = {lock.session_name(): lock for lock in locks if lock.limit.coord_conn_id == coord_conn_id}
    return OtherLocks({name: lock.limit for name, lock in named.items()}, lambda name: named[name].has_worked())


def retry_during_outage(call: Callable[[], _T], slot: Slot) -> _T:
    """Retry `call` until the cluster answers.  During an outage, leave the slot to tasks that need no lock."""
    while True:
        try:
            return call()
        except LockLost:
            raise
        except (RetryableError, OutcomeUnknown, LostError) as error:
            logger.warning("%s; trying again", error)
            if slot.is_due():
                slot.leave(slot.reschedule_count)
            time.sleep(_RETRY_DELAY_S)
