"""`RunLock`: the lock, or the permits, that a DAG run has while some of its tasks work.

    lock >> load >> check >> unlock

The task `lock` (the *taker*) takes it for the run.  If the run does not have it when `load` starts, `load` takes it again.

Rule: only the cluster says what a run has.  Airflow's database may be a copy, and a deploy can give a taker's id to another lock.
So each task renders the path, and reads the name of the session that holds it:

    /airflow/HASH/TAKER/START/TASK    HASH: of the deployment, the run and the path.  TASK: stands for the task that has waited.

START is the run's `start_id`, so that a twin's lock does not count.  Stored names of 0.9.0 have no such part.

The taker's id keeps two sections of one run with the same path apart.  The path up to START is also a lock, the *turn*: its holder
is the only task that waits for the section's lock.  A second one would wait for its own run.

In a task loop, only TASK depends on the iteration.  So an iteration goes on under a lock that an earlier one has not released yet.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any

from airflow.sdk.exceptions import AirflowFailException

from coord_airflow.hold_limit import HoldLimit, is_task_test
from coord_airflow.holding import hint_key, holders_of, name_of, session_of
from coord_airflow.internals import context_of, lookup
from coord_airflow.runs.lease import Lease, is_usable
from coord_airflow.runs.shape import Section, is_held_by_run, is_in, is_looped, mapped_group, sections, takes
from coord_airflow.runs.slots import Slot, waiting_since
from coord_airflow.runs.states import ENDED, States, blocked_by_past, count, states_beside, states_of
from coord_airflow.session import TaskSession, deployment_name, for_iteration, hashed_path, label_of, start_id
from coord_core.errors import LeadershipLost, LockLost, LostError, OutcomeUnknown, RetryableError
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import Client

logger = logging.getLogger("coord_airflow.run_lock")  # Keep this logger name: users' logging configurations may refer to it.
escape_log(logger.name)

#: Seconds between two tries while the cluster does not answer.
_RETRY_DELAY_S = 1.0
#: Tasks with these trigger rules run because another task has failed.  They need no lock if they only follow the failed taker.
_FAILURE_TRIGGER_RULES = ("one_failed", "all_failed")


class RunLocks:
    """The locks of the DAG run, as the running task sees them.  It renders each taker once."""

    def __init__(self, context: Any) -> None:
        self.context = context
        self.sections = {section.begin.task_id: section for section in sections(context["dag"])}
        self._locks: dict[tuple[str, int], RunLock] = {}

    def get(self, taker: Any, index: int) -> RunLock:
        section = self.sections.get(taker.task_id) or Section(taker, [], frozenset(), frozenset())
        return self._locks.setdefault((taker.task_id, index), RunLock(self, section, index))

    def of(self, section: Section, asking: tuple[Any, int] | None = None, *, needs_all: bool = False) -> list[RunLock]:
        """Return the locks of a section that a task needs: that of its item in a mapped task group, or else all.

        `asking`: the task and its map index, if it is not the running one.
        """
        ti, taker = self.context["ti"], section.begin
        task, own = asking or (taker.dag.task_dict[ti.task_id], ti.map_index)
        group = mapped_group(taker)
        if group is None and not taker.is_mapped:
            indexes = [-1]
        elif needs_all or taker.is_mapped or not is_in(task, group):
            indexes = sorted(index for (_, index), state in states_of(ti, {taker.task_id}).items() if state != "removed")
        elif mapped_group(task) == group and not task.is_mapped:
            indexes = [own]
        else:  # a task or group within the mapped group is mapped, too
            indexes = [own * count(ti, taker) // count(ti, task)]
        return [self.get(taker, index) for index in indexes]


class RunLock:
    """The lock, permits or leadership that `section.begin` takes for the run.  `index`: its map index, or -1."""

    def __init__(self, run: RunLocks, section: Section, index: int) -> None:
        self._run, self._context, self._ti = run, run.context, run.context["ti"]
        self.section, self._taker, self._index = section, section.begin, index
        self._name = self._taker.task_id if index < 0 else f"{self._taker.task_id}[{index}]"
        self.is_leadership = takes(self._taker) == "election"

    # --- what the cluster says ----------------------------------------------------------------------------------------------------

    def find(self, client: Client) -> dict[str, Any] | None:
        """Return the lock in the form of the taker's output, if the run has it for this section, and tasks may work under it."""
        if self.owner is not self:
            return self.owner.find(client)
        for holder in holders_of(client, self.wanted, self.output) if self.wanted else ():
            row = session_of(client, holder.session) if self._ti.run_id[:50] in holder.owner.label else None
            if row is None:
                continue
            session = TaskSession(row.name.removeprefix(client.namespace), row.attempt, row.instance, holder.owner.label)
            held = {**self.sensor._wanted(), "token": holder.token, "session": session.plain()}
            held |= {"coord_conn_id": self.sensor.coord_conn_id, **({"permits": holder.permits} if "permits" in held else {})}
            if self._is_for_section(client, session, holder.session) and is_usable(client, held):
                return held
        return None

    def session(self) -> TaskSession:
        """Return the session in which the running task waits for the lock."""
        ti, owner = self._ti, self.owner
        task = for_iteration(hashed_path(ti.task_id, ti.map_index, self._name), ti)[-12:]
        if start := start_id(self._context):
            task = f"{start}/{task}"
        return TaskSession(f"{owner._folder()}/{owner._name}/{task}", ti.try_number, str(ti.id), label_of(ti))

    @cached_property
    def owner(self) -> RunLock:
        """The outermost section around this one that has the same path.  Only `locked_section` shares permits, within its block."""
        taker, members = self._taker, self.section.members
        order = list(taker.dag.task_dict)
        around = [
            lock
            for other in self._run.sections.values()
            if members and other.members >= members and is_in(taker, mapped_group(other.begin))
            if takes(taker) == takes(other.begin) == "lock" or other.is_same_block(self.section)
            for lock in self._run.of(other, (taker, self._index))
        ]
        around.sort(key=lambda lock: (-len(lock.section.members), order.index(lock._taker.task_id), lock._index))
        same = (lock for lock in around if self.wanted and lock.wanted == self.wanted)
        return next((lock for lock in same if lock.sensor.coord_conn_id == self.sensor.coord_conn_id), self)

    def _is_for_section(self, client: Client, session: TaskSession, number: int) -> bool:
        if session.name.startswith(self._folder()):
            if self._is_of_twin(session):
                return False
            turn = client.lock(turn_path(session)).holder()
            if turn is not None and turn.session == number:
                return False  # Its task has yet to accept the lock, and may give it back.
            name = session.name.split("/")[3]
        else:  # Stored data: 0.4.0 named a session after its task, and after the taker if that was another one.
            name = session.label.removeprefix(f"{deployment_name()}: {self._ti.dag_id}.").partition(" ")[0]
            if session.name == TaskSession.name_of(self._ti, *_split_index(name), self._name):
                return True
            if session.name != TaskSession.name_of(self._ti, *_split_index(name)):
                return False
        task_id, index = _split_index(name)
        if name == self._name or (takes(self._taker) == "semaphore" and index != self._index):
            return name == self._name
        if is_looped(self._taker):
            return False  # Another section can have had this path in an earlier iteration, and will release it.
        # The lock is that of another section, unless a deploy has removed that taker or given it another path.
        taker = self._taker.dag.task_dict.get(task_id)
        other = self._run.get(taker, index) if taker and takes(taker) == takes(self._taker) else None
        return other is None or other.owner is self or (other.wanted is not None and other._folder() != self._folder())

    def _is_of_twin(self, session: TaskSession) -> bool:
        start = "".join(session.name.split("/")[4:-1])
        if start in ("", start_id(self._context)):
            return False
        # A run that a user sets to queued gets another `start_id`, and still has its lock.
        return not self.output or self.output.get("session", {}).get("name") != session.name

    def _folder(self) -> str:
        return hashed_path(deployment_name(), self._ti.dag_id, self._ti.run_id, takes(self._taker), name_of(self.sensor._wanted()))

    def lease(self, held: Mapping[str, Any], *, works: bool = True) -> Lease:
        """Return a lease for this try, for any thread."""
        name = f"{self._ti.id} {self._ti.try_number} {self._context.get('task_reschedule_count') or 0}"
        lease = Lease(held, self.sensor.hold, self.sensor.ttl, self.sensor._times_out, name if works else None)
        lease.hook._load_connection()
        return lease

    # --- what Airflow says --------------------------------------------------------------------------------------------------------

    @cached_property
    def sensor(self) -> Any:  # The result is a `HoldingSensor`, but importing that class here would be circular.
        """A copy of the taker with its arguments rendered as in its own process: they can name its id, index or parameters."""
        context = context_of(self._ti, self._taker, self._index)
        sensor = context["task"]
        HoldLimit.pre_execute(sensor, context) if self.is_leadership else sensor.pre_execute(context)
        if self.output and not self.is_leadership and not type(sensor).__module__.startswith("coord_airflow."):
            setattr(sensor, sensor._takes, name_of(self.output))  # A user's subclass may choose its path when it runs.
        sensor.on_busy = "wait"  # `on_busy="skip"` no longer applies once tasks have run under the lock.
        return sensor

    @cached_property
    def wanted(self) -> dict[str, Any] | None:
        """The description of the lock or permits.  None if it cannot be rendered, as before the task that returns the path."""
        try:
            return dict(self.sensor._wanted())
        except Exception:  # noqa: BLE001 -- a template can raise anything; a task that needs this lock gets the error from `sensor`
            return None

    @cached_property
    def output(self) -> Mapping[str, Any] | None:
        """The taker's output.  It may be that of another lock or deployment."""
        pulled = self._ti.xcom_pull(task_ids=self._taker.task_id, map_indexes=self._index)
        return pulled if isinstance(pulled, Mapping) else None

    def publish(self, held: Mapping[str, Any]) -> None:
        """Make this the taker's output, for the tasks that use it, and leave a hint for the end of the run."""
        ti, self.output = self._ti, held
        states = self._taker_states()
        # A running taker stores the XComs itself.  One that was added to the DAG later may not be part of this run.
        if states and "running" not in states.values():
            for key in ("return_value", hint_key(held)):
                lookup("XCom").set(
                    key, held, dag_id=ti.dag_id, run_id=ti.run_id, task_id=self._taker.task_id, map_index=self._index
                )
        else:
            ti.xcom_push(hint_key(held), held)

    def is_needed(self) -> bool:
        """Return whether the running task, a member of the section, may work only under this lock."""
        if self.is_leadership and (self.output or is_task_test(self._ti) or not is_held_by_run(self._taker)):
            return bool(self.output and self.output["session"])  # If an agent leads, there is nothing to renew.
        if self.section.is_wrapped(self._ti.task_id):
            return True
        match next(iter(self._taker_states().values()), None):
            case "skipped" if not self.is_leadership and self.wanted is None:
                if self._has_no_items():
                    return False
                raise AirflowFailException(
                    f"{self._ti.task_id} works only under the lock of {self._name}, which was skipped and has no path:"
                    " put the task after the release, or let no branch skip the task that returns the path"
                )
            case "failed" | "upstream_failed":
                # A task after the section's work, such as a rollback, would touch what the lock protects.
                follows_work = self._ti.task.get_flat_relative_ids(upstream=True) & self.section.members
                return bool(follows_work) or self._ti.task.trigger_rule not in _FAILURE_TRIGGER_RULES
        return True

    def _has_no_items(self) -> bool:
        """Return whether the taker, or its task group, is mapped over an empty list."""
        mapped = [*self._taker.iter_mapped_task_groups(), *([self._taker] if self._taker.is_mapped else [])]
        if not mapped or self._index >= 0:
            return False
        outputs = {source: self._ti.xcom_pull(source.task_id) for each in mapped for source in each.iter_mapped_dependencies()}
        return not outputs or any(not items and (items is not None or source.is_mapped) for source, items in outputs.items())

    def lead(self, slot: Slot) -> None:
        """Enter the election in place of a sensor that has not run.  Return when the run leads, or raise as the sensor would."""
        sensor = context_of(self._ti, self._taker, self._index)["task"]
        sensor.scope = "dag_run"  # Several tasks may do this at the same time.
        sensor.pre_execute(self._context)
        if (held := sensor.poke(self._context).xcom_value) is None:
            if time.time() >= waiting_since(self._context) + sensor.timeout:
                raise AirflowFailException(f"{self._ti.task_id} works only while its run leads {sensor.election}: timed out")
            slot.leave()
        self.publish(held)

    def has_worked(self, *, also_failed: bool = False) -> bool:
        """Return whether another task of the section has done its work, or a part of it."""
        tasks = {task.task_id for task in self.section.tasks() if not task.inherits_from_empty_operator}
        return any(state == "success" or (also_failed and state == "failed") for state in self.other_states(tasks).values())

    def is_retaken(self, held: Mapping[str, Any]) -> bool:
        """Return whether a task other than the taker has acquired this lock."""
        taker = hashed_path(self._taker.task_id, self._index, self._name)
        taker_in_this_iteration = for_iteration(taker, self._ti)
        return not held["session"]["name"].endswith((taker[-12:], taker_in_this_iteration[-12:]))

    def release_if_idle(self, held: Mapping[str, Any]) -> None:
        """Release the lock at the end of a task if the run would keep it for nothing."""
        section, ti = self.section, self._ti
        if not section.ends:
            return  # The end of the run releases it.
        if self.is_retaken(held) and all(
            state in ENDED for state in self.other_states(end.task_id for end in section.ends).values()
        ):
            # No task will release the lock.  After a failure, Airflow does not start the later tasks.
            later = set() if ti.state == "success" else ti.task.get_flat_relative_ids()
            if any(state not in ENDED for state in self.other_states(section.members - later).values()):
                return
        elif (why := blocked_by_past(self._context, section, certainly=False)) and self._is_stalled_by_depends_on_past():
            logger.warning("releasing %s in the middle of its section, because %s", name_of(held), why)
        else:
            return
        release = section.ends[0]
        release = release.unmap({"held": held}) if release.is_mapped else release.prepare_for_execution()
        release.held = held
        release._end_section(self._context, held, is_patient=False)

    def beside(self) -> list[RunLock]:
        """Return the other locks that the run may hold while the taker waits."""
        locks = [lock for other, needs_all in self.section.others() for lock in self._run.of(other, needs_all=needs_all)]
        return [lock for lock in locks if lock is not self]

    def other_states(self, task_ids: Iterable[str]) -> States:
        """Return the states of other tasks than this one."""
        states = states_beside(self._ti, set(task_ids), self._taker, self._index)
        states.pop((self._ti.task_id, self._ti.map_index), None)
        return states

    def _is_stalled_by_depends_on_past(self) -> bool:
        """Return whether no task of the section is running, and all that could start next have `depends_on_past`."""
        tasks, states = self._taker.dag.task_dict, self.other_states(self.section.members)
        unfinished = {name for (name, _), state in states.items() if state not in ENDED}
        is_idle = all(state is None or state in ENDED for state in states.values())
        return is_idle and all(tasks[name].depends_on_past for name in unfinished if not tasks[name].upstream_task_ids & unfinished)

    def _taker_states(self) -> States:
        return states_of(self._ti, {self._taker.task_id}, index=None if self._index < 0 else self._index)


def turn_path(session: TaskSession) -> str:
    return session.name.rpartition("/")[0]


def _split_index(name: str) -> tuple[str, int]:
    """Return the task id and the map index in a name such as "load[3]"."""
    task_id, _, index = name.removesuffix("]").partition("[")
    return task_id, int(index) if index.isdecimal() else -1


def retry_during_outage[T](call: Callable[[], T], slot: Slot) -> T:
    """Retry `call` until the cluster answers.  During an outage, leave the slot to tasks that need no lock."""
    while True:
        try:
            return call()
        except LockLost, LeadershipLost:
            raise
        except (RetryableError, OutcomeUnknown, LostError) as error:
            logger.warning("%s; trying again", error)
            if slot.is_due():
                slot.leave(slot.reschedule_count)
            time.sleep(_RETRY_DELAY_S)
