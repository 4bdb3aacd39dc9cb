"""`RunLock`: the lock, or the permits, that a DAG run has while some of its tasks work.

    lock >> load >> check >> unlock

The task `lock` takes it for the run, and its output names the session that holds it.  If the run does not have it when `load`
starts, the process of `load` takes it again (`Retaking`) and replaces that output.  So the tasks after `load` find it as usual.
"""

import logging
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from coord_airflow.agreement import Agreement
from coord_airflow.compat import TaskDeferred
from coord_airflow.hold_limit import HoldLimit
from coord_airflow.holding import handle_of, name_of
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.section import REPORT, is_end_remembered
from coord_airflow.sensors.base import defer_until
from coord_airflow.sensors.holding import HoldingSensor
from coord_airflow.session import QUARANTINE_S, TaskSession
from coord_core.errors import LockLost, LostError, OutcomeUnknown, RetryableError, Superseded
from coord_core.text import escape_log

if TYPE_CHECKING:
    from airflow.sdk import Context

    from coord_core import Client

_log = logging.getLogger(__name__)
escape_log(__name__)

#: What Airflow should call when a task continues that waited for its lock in the triggerer.  No task has such a method:
#: `coord_airflow.guard` lets Airflow start the task from its beginning.
START = "coord_start"
#: Seconds between two tries while the cluster does not answer.
_PAUSE_S = 1.0
#: A task can renew its lock in this time, even if `hold` is less.
_HOLD_S_MIN = 3.0
#: Tasks with these trigger rules run because another task has failed.  They need no lock if that task should have taken it.
_AFTER_FAILURES = ("one_failed", "all_failed")
#: The states of tasks that Airflow does not start again by itself.
_ENDED = ("success", "failed", "skipped", "upstream_failed", "removed")


class RunLock:
    """What the task `taker` takes for the run of the task instance `ti`, and the tasks `releases` release.

    `index`: the map index of `taker`, or -1.
    """

    def __init__(self, ti: Any, taker: Any, releases: list[Any], index: int) -> None:
        self.ti = ti
        self.taker = taker
        self._releases = releases
        self._index = index
        #: The output of `taker` if the run has the lock.
        self.held: Mapping[str, Any] | None = None
        self._has_output = False
        #: What this process has taken again, or found in the cluster, in the form of that output.
        self.known: Mapping[str, Any] | None = None
        #: Whether another task has taken the lock again since `taker` did.
        self.is_retaken = False
        #: Whether that was after all releases, so that none of them will release it.
        self._is_orphan = False
        self._limit: Any = None
        self._hook = CoordHook()

    def is_held(self, context: "Context") -> bool:
        """Return whether the run has the lock.  Ask the cluster until it answers."""
        self.held = None
        # Airflow 3.1 finds `taker.output` in a mapped task group only for the tasks directly after `taker`.
        pulled = self.ti.xcom_pull(task_ids=self.taker.task_id, map_indexes=self._index)
        self._has_output = (pulled or self.known) is not None
        for held in (pulled, self.known):
            if isinstance(held, Mapping) and is_still_held(held):
                self._found(held, context)
                return True
        return False

    def is_needed(self) -> bool:
        """Return False if the DAG itself lets the task run although the run does not have the lock."""
        match self._state_of_taker():
            case "skipped":
                # A task that a branch has skipped has not started.  One that has skipped itself has reported its end, and one that
                # a user has marked while it waited has stored its link.
                keys = [REPORT, *(link.xcom_key for link in self.taker.operator_extra_links)]
                return any(self.ti.xcom_pull(self.taker.task_id, key=key, map_indexes=self._index) is not None for key in keys)
            case "failed" | "upstream_failed":
                return self.ti.task.trigger_rule not in _AFTER_FAILURES
        return True

    def is_marked(self) -> bool:
        """Return whether a user has marked `taker` as successful.  Its process may still get the lock for the run."""
        return not self._has_output and self._state_of_taker() == "success"

    def retaken(self, held: dict[str, Any], context: "Context") -> None:
        """Tell the other tasks of the run that it has the lock again."""
        from airflow.sdk.execution_time.xcom import XCom

        ti, task_id, self.known = self.ti, self.taker.task_id, held
        # If `taker` is new in the DAG's file, the run does not have it.
        if self._states({task_id}):
            XCom.set("return_value", held, dag_id=ti.dag_id, run_id=ti.run_id, task_id=task_id, map_index=self._index)
        self._found(held, context)

    def hold_s(self) -> float:
        """Return for how many seconds the run should have the lock without a process that renews it."""
        # If nobody releases it, it must soon be free.
        return max(self._limit.ttl, QUARANTINE_S) if self._is_orphan else max(self.pause_s(), _HOLD_S_MIN)

    def pause_s(self) -> float:
        """Return for how many seconds the run should have the lock while a task is deferred."""
        return float(self._limit.hold_s())

    def keep(self, hold_s: float) -> None:
        """Let the run have the lock for `hold_s` more seconds.  It does not call Airflow, so any thread can use it.

        Raises `LockLost` if the run does not have it any more.
        """
        assert self.held is not None, "only a lock that the run has is kept"
        with self._hook.open() as observer:
            if is_end_remembered(observer, self.held):
                return  # A user has marked this task, and the run has released the lock.
            if not handle_of(observer, self.held).is_held(self.held["token"]):
                raise LockLost(f"the run has lost {name_of(self.held)}: another one may have it now", token=self.held["token"])
        session = TaskSession(**self.held["session"])
        client = self._hook.open(ttl=self._limit.ttl, label=session.label, detached=session.detached())
        try:
            client.wait_connected(self._hook.url.timeout_ms / 1000)
            client.hand_off(hold_s)
        finally:
            client.abandon()

    def have_ended(self, task_ids: set[str]) -> bool:
        """Return whether all these tasks of the run have ended."""
        return all(state in _ENDED for state in self._states(task_ids).values())

    def leave(self, context: "Context") -> None:
        """Release the lock at the end of the task if no other task will do so."""
        ti = self.ti
        # Airflow does not wait for the end of this process to start a retry, which may have found the lock held.
        if not self._is_orphan or ti.state == "up_for_retry":
            return
        before = {name for release in self._releases for name in release.get_flat_relative_ids(upstream=True)}
        others = before & self.taker.get_flat_relative_ids()
        if ti.state != "success":
            others -= ti.task.get_flat_relative_ids()  # Airflow will not start them
        states = self._states(others | {ti.task_id})
        states.pop(ti.task_id if ti.map_index < 0 else f"{ti.task_id}_{ti.map_index}", None)
        if all(state in _ENDED for state in states.values()):
            release = self._releases[0]
            release = release.unmap({"held": self.held}) if release.is_mapped else release.prepare_for_execution()
            release.held = self.held
            release.end_section(context, release.held, is_patient=False)

    def sensor(self) -> HoldingSensor:
        """Return a copy of `taker` with its arguments rendered as in its own process: they can name its id, index or parameters."""
        taker = self.taker
        ti = self.ti.model_copy(update={"task": taker.prepare_for_execution(), "task_id": taker.task_id, "map_index": self._index})
        ti._cached_template_context = None
        context = ti.get_template_context()
        if getattr(ti, "_upstream_map_indexes", None) is not None:  # Airflow 3.1 has them only for the task of this process
            ti._upstream_map_indexes = {before.task_id: self._indexes_in_output(before) for before in taker.upstream_list}
        ti.render_templates(context, taker.dag.get_template_env())
        sensor: HoldingSensor = ti.task
        sensor.pre_execute(context)
        return sensor

    def session_name(self) -> str:
        """Return the name of the session in which `taker` takes the lock."""
        return TaskSession.name_of(self.ti, self.taker.task_id, self._index)

    def taker_name(self) -> str:
        """Return the id of `taker`, with its map index if it has one."""
        return str(self.taker.task_id) if self._index < 0 else f"{self.taker.task_id}[{self._index}]"

    def _found(self, held: Mapping[str, Any], context: "Context") -> None:
        self.held = held
        self.is_retaken = held["session"]["name"] != self.session_name()
        releases = {release.task_id for release in self._releases}
        self._is_orphan = self.is_retaken and self.have_ended(releases)
        self._limit = self.sensor() if self.taker.is_mapped else self.taker.prepare_for_execution()
        HoldLimit.pre_execute(self._limit, context)
        self._hook = CoordHook(held["coord_conn_id"])
        _ = self._hook.url  # read here, because `keep` must not call Airflow

    def _indexes_in_output(self, before: Any) -> int | list[int] | None:
        """Return the instances of a task before `taker` whose outputs `taker` gets; None if that task is in no mapped group."""
        group = before.get_closest_mapped_task_group()
        if group is None:
            return None
        if group is self.taker.get_closest_mapped_task_group():
            return self._index
        return list(range(_count(self.ti, before)))

    def _state_of_taker(self) -> str | None:
        return next(iter(self._states({self.taker.task_id}).values()), None)

    def _states(self, task_ids: set[str]) -> dict[str, str | None]:
        """Return the states of tasks of the run.  Of `taker` and its mapped task group, return those of the same instance."""
        if self._index < 0:
            return _states(self.ti, task_ids)
        group, tasks = self.taker.get_closest_mapped_task_group(), self.taker.dag.task_dict
        same = {name for name in task_ids if group is not None and tasks[name].get_closest_mapped_task_group() is group}
        same |= task_ids & {self.taker.task_id}
        return _states(self.ti, same, self._index) | _states(self.ti, task_ids - same)


class Retaking:
    """Takes `lock` again for the run, or finds that another task of the run has done so.

    The task waits as the lock's `taker` does.  `may_defer`: it may also wait in the triggerer.  `has_waited`: it has waited there.
    """

    def __init__(self, lock: RunLock, context: "Context", *, may_wait: bool, may_defer: bool, has_waited: bool) -> None:
        self._lock = lock
        self._context = context
        self._sensor = sensor = lock.sensor()
        self._may_start_anew = may_defer
        self._defers = sensor.deferrable and may_defer and may_wait
        self._session = TaskSession.of(context, lock.taker_name())
        began_s = time.time() if lock.ti.start_date is None else lock.ti.start_date.timestamp()
        self._deadline = began_s + sensor.timeout if may_wait else 0.0
        #: The arguments of the triggers.
        self._arguments: dict[str, Any] = {name: getattr(sensor, name) for name in ("coord_conn_id", "ttl", "handoff_ttl")}
        self._arguments |= {"session": self._session.plain(), "deadline": self._deadline}
        if has_waited:
            self._arguments["had_turn"] = True

    def run(self) -> None:
        """Return when the run has the lock.  Raises `TimeoutError` if it does not get it in time."""
        sensor, session = self._sensor, self._session
        what = f"{self._lock.ti.task_id} works only under {name_of(sensor.wanted())}"
        _log.warning("%s, but its run does not have it: taking it again", what)
        while True:
            try:
                # Closing the client releases what was not handed off.
                with CoordHook(sensor.coord_conn_id).open(
                    ttl=sensor.ttl, label=session.label, detached=session.detached()
                ) as client:
                    if self._take(client):
                        return
                raise TimeoutError(
                    f"{what}, but its run does not have it, and did not get it in time:"
                    f" clear {self._lock.taker.task_id} together with the tasks after it"
                )
            except Superseded:
                raise  # a later try of this task is running
            except (RetryableError, OutcomeUnknown, LostError) as error:
                _log.warning("%s; trying again", error)
            time.sleep(_PAUSE_S)

    def _take(self, client: "Client") -> bool:
        from coord_airflow.triggers.lock import LockTrigger

        # One task waits for the lock.  The others wait for that task, and then work at the same time as it.
        agreement = Agreement(client, self._lock.session_name())
        turn = agreement.turn
        if self._acquire(client, turn, lambda **common: LockTrigger(lock=turn.path, **common)) is None:
            return False
        if self._lock.is_marked():
            _log.info("a user has marked %s: waiting until its process has ended", self._lock.taker.task_id)
            time.sleep(QUARANTINE_S)
        self._lock.known = agreement.held_by_another(self._session) or self._lock.known
        if self._lock.is_held(self._context):
            held = self._lock.held
            if held is not None and held["session"] == self._session.plain():
                # This process has taken it, but the answer to its hand-off was lost.  Closing the client would release the lock.
                turn.release()
                client.hand_off(self._lock.hold_s())
            elif held is not None and held is self._lock.known and self._lock.have_ended({self._lock.taker.task_id}):
                self._lock.retaken(dict(held), self._context)  # The release needs that output.
            return True
        sensor = self._sensor
        handle = sensor.handle(client)
        if busy := sensor.busy(handle, self._session.label):
            _log.info("%s; waiting", busy)
        grant = self._acquire(client, handle, sensor.trigger)
        if grant is None:
            return False
        if self._may_start_anew:  # a task that was deferred would repeat what it did before
            sensor.require_unpaused_dag()
        sensor.outlast_cleared_tasks()
        held = {**sensor.wanted(), "token": grant.token, "session": self._session.plain(), "coord_conn_id": sensor.coord_conn_id}
        with agreement.sharing(held):
            self._lock.retaken(held, self._context)
            turn.release()
            client.hand_off(self._lock.hold_s())
        _log.info("took %s again, with token %d", handle.path, grant.token)
        return True

    def _acquire(self, client: "Client", handle: Any, trigger: Any) -> Any:
        """Return the grant, or None if the time is over.  Raises `TaskDeferred` if the task should wait in the triggerer."""
        left_s = max(0.0, self._deadline - time.time())
        grant = handle.acquire(0 if self._defers else left_s)
        if grant is None and self._defers and left_s:
            client.hand_off(self._sensor.handoff_ttl)
            try:
                defer_until(self._sensor, self._deadline, trigger(**self._arguments))
            except TaskDeferred as deferral:
                deferral.method_name = START
                raise
        return grant


def indexes_of(taker: Any, ti: Any) -> list[int]:
    """Return the map indexes of the instances of `taker` whose locks a later task instance needs."""
    group = taker.get_closest_mapped_task_group()
    if group is None and not taker.is_mapped:
        return [-1]
    groups = list(ti.task.iter_mapped_task_groups())
    if groups and groups[0] is group:
        return [ti.map_index]
    if any(each is group for each in groups):  # a group within that of `taker` is mapped, too
        return [ti.map_index * _count(ti, taker) // _count(ti, ti.task)]
    # Airflow appends the map index to the name, unless it has not expanded the task.
    names = [name for name, state in _states(ti, {taker.task_id}).items() if state != "removed"]
    return sorted(-1 if name == taker.task_id else int(name.rpartition("_")[2]) for name in names)


def _states(ti: Any, task_ids: set[str], index: int | None = None) -> dict[str, str | None]:
    """Return the states of tasks in the run of `ti`: of all their instances, or of those with this map index."""
    if not task_ids:
        return {}  # Airflow would return all
    states = ti.get_task_states(dag_id=ti.dag_id, run_ids=[ti.run_id], task_ids=sorted(task_ids), map_index=index)
    return dict(states.get(ti.run_id, {}))


def _count(ti: Any, task: Any) -> int:
    """Return how many instances a task has in the run of `ti`."""
    return int(ti.get_ti_count(dag_id=ti.dag_id, task_ids=[task.task_id], run_ids=[ti.run_id]))


def is_still_held(held: Mapping[str, Any]) -> bool:
    """Return whether what a task has taken is held with its token.  Ask the cluster until it answers."""
    hook = CoordHook(held["coord_conn_id"])
    while True:
        try:
            return handle_of(hook.get_conn(), held).is_held(held["token"])
        except (RetryableError, OutcomeUnknown, LostError) as error:
            _log.warning("%s; trying again", error)
            time.sleep(_PAUSE_S)
        finally:
            hook.close()
