"""Reads the states of task instances from Airflow.

Rule: the number of requests does not depend on the number of tasks.
"""

import asyncio
from collections.abc import Collection
from typing import Any

from coord_airflow.internals import ask_supervisor
from coord_airflow.runs.shape import Section, can_skip_others, is_in, mapped_group, takes

#: Task states by task id and map index (or -1).
type States = dict[tuple[str, int], str | None]

#: The states of tasks that Airflow does not start again by itself.
ENDED = ("success", "failed", "skipped", "upstream_failed", "removed")
#: The states of tasks that Airflow has yet to start.
_IDLE_STATES = (None, "scheduled", "up_for_retry")
#: Maximum number of task ids in one request, because Airflow puts them into a URL.  With more, the request is for all tasks.
_TASK_IDS_MAX = 20


def is_working(state: str | None) -> bool:
    """Return whether Airflow has queued a task in this state, and it has not ended."""
    return state not in (*ENDED, *_IDLE_STATES)


def states_of(ti: Any, task_ids: Collection[str], *, index: int | None = None, run_id: str | None = None) -> States:
    """Return the states of tasks in the run of `ti`, or in another run: of all their instances, or of those with one index."""
    if not task_ids:
        return {}  # Given an empty list, Airflow would return the states of all tasks.
    run_id = run_id or ti.run_id
    asks_for_all = len(task_ids) > _TASK_IDS_MAX
    requested_ids = None if asks_for_all else sorted(task_ids)
    states_by_run = ti.get_task_states(dag_id=ti.dag_id, run_ids=[run_id], task_ids=requested_ids, map_index=index)

    states: States = {}
    for name, state in states_by_run.get(run_id, {}).items():
        if name in task_ids:
            states[name, -1] = state
            continue
        task_id, _, map_index = name.rpartition("_")  # Airflow appends the map index to the name.
        if task_id not in task_ids or not map_index.isdecimal():
            continue
        if asks_for_all and name in ti.task.dag.task_dict:
            continue  # It is another task, whose id ends with a number.
        states[task_id, int(map_index)] = state
    return states


def states_beside(ti: Any, task_ids: Collection[str], task: Any, index: int) -> States:
    """Return the states of tasks, without the instances for other items of the mapped task group of `task`.

    `index`: the map index of `task`.
    """
    group = mapped_group(task)
    if group is None or index < 0:
        return states_of(ti, task_ids)
    tasks = task.dag.task_dict
    same = {name for name in task_ids if mapped_group(tasks[name]) == group and not tasks[name].is_mapped}
    states = states_of(ti, same, index=index)
    others = states_of(ti, set(task_ids) - same)
    nested = {name: sum(key[0] == name for key in others) for name in task_ids if name not in same and is_in(tasks[name], group)}
    items = count(ti, task) if nested else 0
    return states | {
        (name, at): state for (name, at), state in others.items() if name not in nested or at * items // nested[name] == index
    }


def count(ti: Any, task: Any) -> int:
    """Return how many instances a task has in the run of `ti`."""
    return int(ti.get_ti_count(dag_id=ti.dag_id, task_ids=[task.task_id], run_ids=[ti.run_id]))


async def is_run_of_namesake(context: Any, run_id: str) -> bool:
    """Return whether a run that has passed a `LeaderSensor` under this deployment's name belongs to another deployment.

    This deployment then has no run of the DAG with that id, or its own has failed in the sensor.
    """
    tasks = [context["task"], *context["task"].get_flat_relatives(upstream=True)]
    sensors = {task.task_id for task in tasks if takes(task) == "election"}
    states = await asyncio.to_thread(states_of, context["ti"], sensors, run_id=run_id)  # A call in the event loop can fail.
    return not states or "failed" in states.values()


def blocked_by_past(context: Any, section: Section, *, certainly: bool) -> str | None:
    """Return why Airflow will not start a member of the section for now: `depends_on_past`, or `wait_for_downstream`.

    `certainly`: leave out the cases in which the run may still complete.
    """
    ti, run = context["ti"], context["dag_run"]
    tasks = [task for task in section.tasks() if task.depends_on_past]
    previous = _previous_run(ti, context["dag"]) if tasks else None
    if previous is None:
        return None
    unstarted = {name for (name, _), state in states_of(ti, {task.task_id for task in tasks}).items() if state is None}
    tasks = [task for task in tasks if task.task_id in unstarted]
    if certainly and previous.state in ("success", "failed"):
        # `depends_on_past` may not apply: it is ignored in the first run of a backfill, and for a task that a branch skips.
        is_backfill = run.run_type == "backfill"
        tasks = [task for task in tasks if not (is_backfill or any(map(can_skip_others, task.get_flat_relatives(upstream=True))))]
    needed = {name for task in tasks for name in (task.task_id, *(task.downstream_task_ids if task.wait_for_downstream else ()))}
    for (name, _), state in states_of(ti, needed, run_id=previous.run_id).items():
        if state not in ("success", "skipped"):
            return f"a task depends on the past, and {name} has not succeeded in the run {previous.run_id}"
    return None


def _previous_run(ti: Any, dag: Any) -> Any:
    """Return the run on which `depends_on_past` depends.  With `catchup`, Airflow leaves out those that were started by hand."""
    previous = ti.get_previous_dagrun()
    while previous is not None and dag.catchup and previous.run_type == "manual":
        previous = ask_supervisor("GetPreviousDagRun", dag_id=dag.dag_id, logical_date=previous.logical_date).dag_run
    return previous
