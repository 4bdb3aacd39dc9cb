"""Keeps the tasks after a `LeaderSensor` from working in a run that has not passed it.

Airflow starts such a task if its trigger rule allows that, or if a user clears it or marks the sensor.  So the task first checks
each sensor before it (`coord_airflow.plugins.sections` arranges that):

    the sensor has passed                      the task works, also after a take-over, unless another run has got the claim
    it has skipped the run                     the task is skipped
    it has failed                              the task fails; if it were skipped, the run could end as a success
    it has not ended                           the task waits, without a slot
    it was marked, or Airflow did not run it   the task queries the cluster in its place
    another deployment has passed it           the same: Airflow's database is a copy

If the DAG has `max_active_runs=1`, a task that may work then also checks the runs of other deployments: `coord_airflow.mark_guard`.

A task that works can start other runs, through an asset or a `TriggerDagRunOperator`.  Only this deployment has those, so the task
writes a marker to the cluster that lets them pass their sensors after a take-over.  The marker also keeps a run with the task's
asset event from being skipped.

Rule: a teardown whose setup is before the sensor is not checked, because the setup has worked.
"""

import contextlib
import hashlib
import json
import logging
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from typing import Any, NamedTuple

from airflow.sdk.exceptions import AirflowFailException, AirflowSkipException, DagRunTriggerException

from coord_airflow.hold_limit import is_task_test
from coord_airflow.holding import CLAIM
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import ask_supervisor, context_of, run_around, run_first
from coord_airflow.leader_check import has_lost_claim
from coord_airflow.mark_guard import MarkGuard
from coord_airflow.runs.mark import MARK, Mark, needs_mark
from coord_airflow.runs.shape import takes
from coord_airflow.runs.slots import Slot
from coord_airflow.runs.states import ENDED, States, states_of
from coord_airflow.session import is_foreign
from coord_core.errors import CoordError
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Key of the XCom with the Unix time at which a sensor started.  A skipped sensor without it was skipped by Airflow.
STARTED = "coord_started"
#: Seconds for which a DAG run that was triggered by a leader's task may pass its `LeaderSensor`, even after a leader change.
_MARKER_TTL_S = 7 * 86_400.0


class _SensorInstance(NamedTuple):
    sensor: Any
    map_index: int
    state: str | None


class _Permission(NamedTuple):
    """What a task that may work has from one sensor."""

    #: None if the sensor has not passed here.
    output: Mapping[str, Any] | None = None
    claim_hint: Mapping[str, Any] | None = None
    mark: Mark | None = None


def sensors_before(ti: Any) -> list[Any]:
    """Return the sensors that a task checks.  `airflow tasks test` runs only one task, so no sensor has run there."""
    sensors = [] if is_task_test(ti) else [task for task in ti.task.get_flat_relatives(upstream=True) if takes(task) == "election"]
    return [sensor for sensor in sensors if not _is_teardown_of_earlier_setup(sensor, ti.task)]


def guard(ti: Any, sensors: list[Any], until_end: contextlib.ExitStack) -> None:
    """Let the task of this process check these sensors.  Close `until_end` at the end of the task."""
    passed: list[Mapping[str, Any]] = []
    run_around(ti.task, partial(_marking_started_runs, passed))
    run_first(ti.task, lambda context: passed.extend(_check_sensors(sensors, context, until_end)))


def skip_guarded(ti: Any) -> None:
    """Let Airflow skip those tasks after the running sensor that their trigger rules would start.  That saves their processes."""
    tasks = [
        task
        for task in ti.task.get_flat_relatives()
        if task.trigger_rule != "all_success" and not _is_teardown_of_earlier_setup(ti.task, task)
    ]
    if not tasks or ti.map_index >= 0:  # If the sensor is mapped, its other instances may still succeed.
        return
    states = states_of(ti, {task.task_id for task in tasks})
    instances = [
        (task.task_id, index)
        for task in tasks
        for index, state in _instance_states(task, states).items()
        if state in (None, "scheduled")
    ]
    if instances:
        ask_supervisor("SkipDownstreamTasks", tasks=instances)


def marker_paths(election: str, member: str, run: Any) -> list[str]:
    """Return the paths of the markers that hold an epoch if a task started this run after it had passed a sensor."""
    return [_triggered_run_marker_path(election, member, (run.dag_id, run.run_id)), *event_marker_paths(election, member, run)]


def event_marker_paths(election: str, member: str, run: Any) -> list[str]:
    """Return the paths of the markers of the tasks whose asset events this run has consumed."""
    events = [event for event in run.consumed_asset_events if event.source_task_id is not None]
    sources = dict.fromkeys((event.source_dag_id, event.source_run_id, event.source_task_id) for event in events)
    return [_triggered_run_marker_path(election, member, source) for source in sources]


def _triggered_run_marker_path(election: str, member: str, source: tuple[str, ...]) -> str:
    return f"/airflow/started/{hashlib.sha256(json.dumps([election, member, *source]).encode()).hexdigest()[:40]}"


def _is_teardown_of_earlier_setup(sensor: Any, task: Any) -> bool:
    """Return whether the task is the teardown of a setup that does not depend on the sensor."""
    setups = [each for each in task.upstream_list if each.is_setup] if task.is_teardown else []
    return any(sensor.task_id not in {setup.task_id, *setup.get_flat_relative_ids(upstream=True)} for setup in setups)


def _instance_states(task: Any, states: States) -> dict[int, str | None]:
    """Return the states of a task's instances by their map indexes."""
    return {index: state for (name, index), state in states.items() if name == task.task_id}


def _check_sensors(sensors: list[Any], context: Any, until_end: contextlib.ExitStack) -> list[Mapping[str, Any]]:
    """Return the outputs of the sensors that have passed if the task may work.  Otherwise raise."""
    instances = _list_instances(sensors, context["ti"])
    _check_sensor_states(instances, context)
    permissions = [_check_instance(instance, context) for instance in instances]
    outages: dict[str, CoordError] = {}
    for hint in filter(None, (each.claim_hint for each in permissions)):
        try:
            _check_claim(context["ti"], hint)
        except CoordError as error:  # A user frees a claim only if its run has ended, or if its deployment is gone for good.
            logger.info("cannot check whether a user has freed the claim of this run: %s", error)
            outages[hint["coord_conn_id"]] = error
    for mark in dict.fromkeys(each.mark for each in permissions if each.mark is not None):
        until_end.enter_context(MarkGuard(mark, context).working(outages.get(mark.coord_conn_id)))
    return [each.output for each in permissions if each.output is not None]


def _list_instances(sensors: list[Any], ti: Any) -> list[_SensorInstance]:
    """Return the instances of these sensors on which the task depends."""
    states = states_of(ti, {sensor.task_id for sensor in sensors})
    instances = []
    for sensor in sensors:
        # If the sensor was added to the DAG after the run started, treat it as marked successful.
        by_index = _instance_states(sensor, states) or {-1: "success"}
        group = sensor.get_closest_mapped_task_group()
        is_in_same_group = group is not None and group is ti.task.get_closest_mapped_task_group()
        if is_in_same_group and ti.map_index in by_index:
            by_index = {ti.map_index: by_index[ti.map_index]}
        instances += [_SensorInstance(sensor, index, state) for index, state in by_index.items()]
    return instances


def _check_sensor_states(instances: list[_SensorInstance], context: Any) -> None:
    """Fail the task, skip it or let it wait, in this order of priority, if the state of a sensor requires that."""
    ti = context["ti"]
    for sensor, _, state in instances:
        if state == "failed":
            raise AirflowFailException(f"{ti.task_id} does not start, because {sensor.task_id} has failed: another run may work")
    for sensor, index, state in instances:
        pull = partial(ti.xcom_pull, sensor.task_id, map_indexes=index)
        # A skipped sensor that has an output does not count: it had passed before the run was cleared.
        if state == "skipped" and pull(key=STARTED) and pull() is None:
            raise AirflowSkipException(f"{sensor.task_id} has left the work to another run")
    for sensor, _, state in instances:
        if state not in ENDED:
            logger.info("%s starts again when %s has ended", ti.task_id, sensor.task_id)
            Slot(context).leave()


def _check_instance(instance: _SensorInstance, context: Any) -> _Permission:
    """Raise unless the sensor has passed here, or the task may work without that."""
    sensor, index, state = instance
    ti = context["ti"]
    pull = partial(ti.xcom_pull, sensor.task_id, map_indexes=index)
    rendered = cache(partial(context_of, ti, sensor, index))
    output: Any = pull() if state == "success" else None
    has_passed = isinstance(output, Mapping) and "epoch" in output
    if has_passed and _is_own_member(output["member"], sensor, rendered):
        mark = pull(key=f"{MARK}_{sensor.task_id}") if needs_mark(context["dag"], context["dag_run"]) else None
        return _Permission(dict(output), pull(key=f"{CLAIM}_{sensor.task_id}"), Mark(**mark) if mark else None)
    scope = sensor.partial_kwargs.get("scope", "deployment") if sensor.is_mapped else sensor.scope
    if scope != "deployment":
        if has_passed:
            raise AirflowFailException(f"{sensor.task_id} has passed in {output['member']}, not here: clear it, too")
        return _Permission()  # The task's `SectionGuard` enters the election.
    if sensor.is_mapped and not has_passed:
        raise AirflowFailException(f"{ti.task_id} cannot check in place of the mapped sensor {sensor.task_id}: let that run")
    return _Permission(mark=rendered()["task"]._check_leadership_for_later_task(context, state))


def _is_own_member(name: str, sensor: Any, rendered: Callable[[], Any]) -> bool:
    """Return whether the sensor uses this name in this deployment.  `rendered` returns the sensor's context."""
    if sensor.is_mapped or sensor.member:
        member = rendered()["task"].member
        if member:
            return name == str(member)
    return not is_foreign(f"{name}: ")  # Without the argument `member`, the sensor uses the deployment's name.


def _check_claim(ti: Any, hint: Mapping[str, Any]) -> None:
    """Fail if the interval was given to another run, as when this deployment seemed lost.  Raises `Unavailable`."""
    with CoordHook(hint["coord_conn_id"]).open() as client:
        if has_lost_claim(client, hint):
            raise AirflowFailException(f"{ti.task_id} does not start: {hint['claim']} was freed, and another run has it now")


@contextlib.contextmanager
def _marking_started_runs(passed: list[Mapping[str, Any]], context: Any) -> Iterator[None]:
    ti = context["ti"]
    source = ti.dag_id, ti.run_id, ti.task_id
    # Mark at the start, because a task can end in its trigger.  After an outage, there is a second chance before the asset event.
    is_unmarked = bool(ti.task.outlets) and not _mark_triggered_runs(passed, source)
    try:
        yield
    except DagRunTriggerException as trigger:
        _mark_triggered_runs(passed, (trigger.trigger_dag_id, trigger.dag_run_id))
        raise
    if is_unmarked:
        _mark_triggered_runs(passed, source)


def _mark_triggered_runs(passed: list[Mapping[str, Any]], source: tuple[str, ...]) -> bool:
    """Return whether all markers were written."""
    is_marked = True
    for output in passed:
        if output["session"] is not None:
            continue  # the leader is a DAG run or a task, not the whole deployment
        try:
            with CoordHook(output["coord_conn_id"]).open(label=output["member"]) as client:
                client.value(_triggered_run_marker_path(output["election"], output["member"], source)).set(
                    b"%d" % output["epoch"], _MARKER_TTL_S
                )
        except CoordError as error:
            logger.warning("runs that this task starts can fail or be skipped if another deployment takes over: %s", error)
            is_marked = False
    return is_marked
