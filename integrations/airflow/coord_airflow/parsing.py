"""Makes sure that the tasks after a lock or a `LeaderSensor` can be checked, when Airflow has read the DAG's whole file.

The checks run in the Python process of each task (`coord_airflow.plugins.sections`).  Some tasks have none:

    a task with `start_from_trigger`       starts in a worker instead, and defers from there
    a stub after a deployment's sensor     gets a Python task that checks for it (`coord_airflow.stubs`)
    a stub in a section                    is refused

Rule: the DAG processor and each worker make the same changes, because each of them parses the file.
"""

from functools import partial
from pkgutil import resolve_name
from typing import Any, NoReturn

from airflow.sdk import BaseOperator, BaseSensorOperator
from airflow.sdk.exceptions import TaskDeferred

from coord_airflow.runs.shape import is_looped, loop_of, sections, takes
from coord_airflow.stubs import add_leader_check, is_stub
from coord_core.errors import InvalidRequest


def finish_parsing(taker: Any) -> None:
    """Call this for each task that takes a lock or leads.  It acts once, for the DAG's last one.  Raises `InvalidRequest`."""
    dag = taker.get_dag()
    takers = [] if dag is None else [task for task in dag.tasks if takes(task)]
    if not takers or takers[-1] is not taker:
        return
    if not any(task.start_from_trigger or is_stub(task) or is_looped(task) for task in dag.tasks):
        return
    for section in sections(dag):
        _require_same_loop(section.begin, section.tasks(), section.ends)
        if stubs := [task.task_id for task in section.tasks() if is_stub(task)]:
            raise InvalidRequest(
                f"{section.begin.task_id} cannot protect {', '.join(stubs)} in the DAG {dag.dag_id}: Airflow starts a task in"
                " another language without Python, so nothing could make it wait for the lock, or stop it.  Move it out of the"
                " section, or into another DAG that the section starts with TriggerDagRunOperator(wait_for_completion=True)",
                field="dag",
            )
        _start_in_worker(section.tasks())
    for sensor in (task for task in takers if takes(task) == "election"):
        later = sorted(sensor.get_flat_relatives(), key=lambda task: task.task_id)
        _require_same_loop(sensor, later, [])
        _start_in_worker(later)
        for stub in filter(is_stub, later):
            add_leader_check(stub, sensor)


def defer_if_only_trigger(task: Any) -> None:
    """Let a task that starts in a worker defer to its trigger, if its operator was written only for `start_from_trigger`."""
    kind = type(task)
    is_sensor_without_poke = kind.execute is BaseSensorOperator.execute and kind.poke is BaseSensorOperator.poke
    if task.start_trigger_args is not None and (kind.execute is BaseOperator.execute or is_sensor_without_poke):
        vars(task)["execute"] = partial(_defer, task)


def _defer(task: Any, context: Any) -> NoReturn:
    start = task.start_trigger_args
    given = start.trigger_kwargs or {}
    rendered = {name: task.render_template(given[name], context) for name in task.template_fields if name in given}
    trigger = resolve_name(start.trigger_cls)(**given | rendered)
    raise TaskDeferred(trigger=trigger, method_name=start.next_method, kwargs=start.next_kwargs, timeout=start.timeout)


def _start_in_worker(tasks: list[Any]) -> None:
    for task in tasks:
        if task.start_from_trigger:
            task.start_from_trigger = False
            getattr(task, "partial_kwargs", {}).pop("start_from_trigger", None)


def _require_same_loop(taker: Any, protected: list[Any], ends: list[Any]) -> None:
    """Refuse a release in another loop than its taker, and a task that would have to read the taker from outside its loop."""
    loop = loop_of(taker)
    for task in [*ends, *(protected if loop is not None else ())]:
        if loop_of(task) != loop:
            raise InvalidRequest(
                f"only one of {taker.task_id} and {task.task_id} is in the loop {loop or loop_of(task)} of the DAG"
                f" {taker.dag_id}: put {taker.task_id} before the loop, and its release, if it has one, after the loop",
                field="dag",
            )
