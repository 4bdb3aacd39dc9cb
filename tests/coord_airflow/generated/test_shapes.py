"""Builds generated DAGs without running them, and compares the provider's analysis of each with the generator's record."""

import itertools
import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from airflow.sdk import TaskGroup
from coord_airflow import standby
from coord_airflow.policy import TASK_ID, leader_only
from coord_airflow.runs.shape import can_skip_others, sections_of

from tests.coord_airflow.generated.outcomes import outcomes
from tests.coord_airflow.generated.shapes import WRAPPER_IMPORT, Shape, chosen_seeds, generate_shape
from tests.coord_airflow.generated.work import Work, name_of
from tests.support.tiers import more, slow

#: Number of failures to show, the shortest DAGs first.
_FAILURES_SHOWN = 3
_group_numbers = itertools.count()


@pytest.mark.parametrize("seeds", [range(50), more(range(50, 400)), slow(range(400, 2300))], ids=["quick", "more", "slow"])
def test_generated_dags_have_the_expected_guards_and_outcomes(seeds: range):
    shapes = (generate_shape(seed, size=2 + seed % 5, plan="any" if seed % 3 else None) for seed in chosen_seeds(seeds))
    found = [(shape, violations) for shape in shapes if (violations := find_violations(shape))]
    if found:
        reports = [
            shape.report(violations) for shape, violations in sorted(found, key=lambda each: len(each[0].source))[:_FAILURES_SHOWN]
        ]
        pytest.fail("\n".join([*reports, f"{len(found)} seeds fail: {[shape.seed for shape, _ in found[:50]]}"]), pytrace=False)


def find_violations(shape: Shape) -> list[str]:
    try:
        dag = _build_dag(shape.source)
        violations = [*_find_wrong_locks(shape, dag), *_find_wrong_sensors(shape, dag)]
        failing = _pick_failing_tasks(shape)
        expected = [outcomes(dag, names) for names in failing]
        if WRAPPER_IMPORT in shape.source:
            plain = _build_dag(shape.source.replace(WRAPPER_IMPORT, ""), locked_section=_plain_group)
            violations += _find_changed_outcomes("locked_section", [outcomes(plain, names) for names in failing], expected, failing)
        violations += _find_wrong_stubs(shape, failing)
        leader_only("/policy")(dag)
        _validate_dag(dag)
        violations += _find_changed_outcomes("the policy", expected, [outcomes(dag, names) for names in failing], failing)
        guarded = _tasks_guarded_by(dag.task_dict[TASK_ID])
        return violations + [f"A1: the policy does not guard {name}" for name in shape.tasks if name not in guarded]
    except Exception as error:  # noqa: BLE001 -- the report needs the seed
        return [f"the DAG is refused: {error!r}"]


def _build_dag(source: str, **names: Any) -> Any:
    exec(source, names)
    _validate_dag(names["dag"])
    return names["dag"]


def _validate_dag(dag: Any) -> None:
    dag.validate()
    dag.check_cycle()
    dag.resolve_template_files()  # Airflow also calls this after it has read a DAG file.


def _plain_group(*_lock_paths: str, **_options: Any) -> TaskGroup:
    """Replaces `locked_section`, to build the same DAG without it."""
    return TaskGroup(f"plain{next(_group_numbers)}", prefix_group_id=False)


def _find_wrong_locks(shape: Shape, dag: Any) -> Iterator[str]:
    """The guard of a task and the releases both use `sections_of`."""
    for task in dag.tasks:
        if (name := name_of(task.task_id)) not in shape.tasks:
            continue
        sections = sections_of(task)
        found = sorted(path for section in sections for path in _lock_paths(section.begin))
        if found != (expected := sorted(path for section in shape.tasks[name] for path in section.paths)):
            yield f"A2: {name} is guarded by {found}, not by {expected}"
        before = task.get_flat_relative_ids(upstream=True)
        for section in sections:
            if task.task_id not in section.members or not any(end.is_teardown for end in section.ends):
                yield f"A2: no teardown of {section.begin.task_id} waits for {name}"
            if any(end.task_id in before for end in section.ends):
                yield f"A3: {name} and the release of {section.begin.task_id} wait for each other"


def _lock_paths(begin: Any) -> list[str]:
    path = begin.semaphore if hasattr(begin, "semaphore") else begin.lock
    return [path] if isinstance(path, str) else path.operator.paths


def _find_wrong_sensors(shape: Shape, dag: Any) -> Iterator[str]:
    if shape.leadership is not None:
        found = _tasks_guarded_by(dag.task_dict["leads"]) & shape.tasks.keys()
        if found != set(shape.after_sensor):
            yield f"A1: the sensor guards {sorted(found)}, not {sorted(shape.after_sensor)}"


def _find_wrong_stubs(shape: Shape, failing: list[list[str]]) -> Iterator[str]:
    """Turn the tasks outside of sections into stubs, and apply the policy."""
    dag = _build_dag(shape.source.replace(WRAPPER_IMPORT, ""), locked_section=_plain_group)
    expected = [outcomes(dag, names) for names in failing]
    stubs = [task for task in dag.tasks if task.operator_class is Work and not sections_of(task)]
    stubs = [task for task in stubs if task.trigger_rule == "all_success" or not any(map(can_skip_others, task.upstream_list))]
    # After a failed setup, Airflow starts only a task with the rule "always", and the stub has left that rule to its check.
    stubs = [task for task in stubs if task.trigger_rule != "always" or not any(task.get_upstreams_only_setups())]
    for task in stubs:
        task.is_stub = True
    dag.max_active_runs = 1
    leader_only("/policy")(dag)
    _validate_dag(dag)
    yield from _find_changed_outcomes("the check of a stub", expected, [outcomes(dag, names) for names in failing], failing)
    for name in (name_of(task.task_id) for task in stubs if not task.is_teardown):
        if outcomes(dag, [f"{name}__leader_check"])[name] == "success":
            yield f"A1: the stub {name} works although its check has failed"


def _tasks_guarded_by(sensor: Any) -> set[str]:
    """Return the tasks that get a check of the sensor when they start."""
    instances = (SimpleNamespace(task=task, run_id="run") for task in sensor.dag.tasks)
    return {name_of(ti.task.task_id) for ti in instances if sensor in standby.sensors_before(ti)}


def _pick_failing_tasks(shape: Shape) -> list[list[str]]:
    """Return the failing tasks for each of several simulated runs."""
    drawn = random.Random(shape.seed)
    return [[], *(drawn.sample(list(shape.tasks), min(count, len(shape.tasks))) for count in (1, 1, 2))]


def _find_changed_outcomes(
    what: str, without: list[dict[str, str]], found: list[dict[str, str]], failing: list[list[str]]
) -> list[str]:
    for old, new, names in zip(without, found, failing, strict=True):
        if changed := [f"{name} from {state} to {new[name]}" for name, state in old.items() if new[name] != state]:
            return [f"if {names or 'no tasks'} fail, {what} changes {', '.join(changed)}"]
    return []
