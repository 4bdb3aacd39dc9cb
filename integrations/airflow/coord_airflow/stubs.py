"""Keeps tasks in other languages, such as `@task.stub`, from working in a standby.

Such a task runs no Python, so it cannot check its `LeaderSensor`.  A Python task before it does that, like every other task after
a sensor (`coord_airflow.standby`).  With `max_active_runs=1`, a second one renews the run's mark until the stub has ended.

    extract >> load__leader_check >> load
                        '----------> load__mark

Rule: the stub runs only if its check has succeeded.  In the leader, the added tasks change no task's outcome.
"""

from typing import Any

from airflow.sdk import BaseOperator, Context, TriggerRule

from coord_airflow.default_args import has_coordinator, inheriting_little
from coord_airflow.runs.shape import can_skip_others, takes
from coord_airflow.runs.slots import Slot
from coord_airflow.runs.states import ENDED, states_beside
from coord_core.errors import InvalidRequest

_CHECK_SUFFIX, _MARK_SUFFIX = "__leader_check", "__mark"
#: The added tasks run where the sensor runs, because the stub's workers may have no Python.
_FROM_SENSOR = ("owner", "queue", "executor", "executor_config", "run_as_user", "retries", "retry_delay")


class LeaderCheckOperator(BaseOperator):
    """Succeeds if a Python task in its place may work.  Its guard does the checks."""

    def execute(self, context: Context) -> None:
        self.log.info("%s may work in this deployment", self.task_id.removesuffix(_CHECK_SUFFIX))


class MarkOperator(BaseOperator):
    """Is rescheduled until the stub has ended.  Its guard renews the run's mark at each start."""

    def execute(self, context: Context) -> None:
        ti = context["ti"]
        states = states_beside(ti, {self.task_id.removesuffix(_MARK_SUFFIX)}, self, -1 if ti.map_index is None else ti.map_index)
        if any(state not in ENDED for state in states.values()):
            Slot(context).leave()


def is_stub(task: Any) -> bool:
    """Return whether Airflow starts a task's work without Python.  An `EmptyOperator` has no work."""
    return bool(task.is_stub or (has_coordinator(task.queue) and not task.inherits_from_empty_operator and not takes(task)))


def add_leader_check(stub: Any, sensor: Any) -> None:
    """Let a stub that follows `sensor` run only after a check.  Raises `InvalidRequest` if that would change its outcome."""
    parents = stub.upstream_list
    if f"{stub.task_id}{_CHECK_SUFFIX}" in stub.upstream_task_ids:
        return
    if stub.is_teardown and any(parent.is_setup for parent in parents):
        return  # It runs only after a setup has worked, and then it has to.
    branch = next(filter(can_skip_others, parents), None)
    if branch is not None and stub.trigger_rule != TriggerRule.ALL_SUCCESS and not stub.is_teardown:
        raise InvalidRequest(
            f"{sensor.task_id} cannot keep {stub.task_id} of the DAG {stub.dag_id} from working in a standby, because it is in"
            f" another language, has its own trigger rule, and follows a branch: put an EmptyOperator between {branch.task_id}"
            f" and {stub.task_id}, and let the branch choose that one",
            field="trigger_rule",
        )
    check = _add_task(LeaderCheckOperator, _CHECK_SUFFIX, stub, sensor)
    if branch is not None or stub.is_teardown:
        _follow_sensors(check, stub)
    else:
        check.trigger_rule = stub.trigger_rule
        check.set_upstream(parents)
        if stub.trigger_rule != TriggerRule.ALL_SUCCESS:
            _keep_only_success_of_check(stub)
    check.set_downstream(stub)
    if stub.dag.max_active_runs == 1:
        check.set_downstream(_add_task(MarkOperator, _MARK_SUFFIX, stub, sensor).as_teardown())


def _follow_sensors(check: Any, stub: Any) -> None:
    """Put the check directly after the sensors.  A branch chooses the stub by its id, and a teardown's rule is fixed."""
    sensors = [task for task in stub.get_flat_relatives(upstream=True) if takes(task) == "election"]
    sources = [task for group in stub.iter_mapped_task_groups() for task in group.iter_mapped_dependencies()]
    check.set_upstream([*sensors, *sources])
    if not any(task.is_setup for task in check.upstream_list):  # Airflow allows only the rule all_success after a setup.
        check.trigger_rule = TriggerRule.ALL_DONE
    check.is_setup = stub.is_teardown


def _keep_only_success_of_check(stub: Any) -> None:
    """Remove the stub's edges and trigger rule, which the check has taken over."""
    for parent in stub.upstream_list:
        parent.downstream_task_ids.remove(stub.task_id)
    stub.upstream_task_ids.clear()
    stub.trigger_rule = TriggerRule.ALL_SUCCESS


def _add_task(kind: type[BaseOperator], suffix: str, stub: Any, sensor: Any) -> Any:
    group = stub.task_group
    name = stub.task_id.removeprefix(group.child_id("")) + suffix
    options = {argument: getattr(sensor, argument) for argument in _FROM_SENSOR}
    with inheriting_little(stub.dag, group, names=()):
        return kind(task_id=name, dag=stub.dag, task_group=group, start_date=stub.start_date, end_date=stub.end_date, **options)
