"""`Section`: the tasks of a DAG that work under one lock, some permits or a leadership.

    lock >> create >> load >> unlock
                        '---> drop        (the teardown of `create`)

A section without a release has all tasks after its `lock`, and ends with the run (`coord_airflow.runs.run_end`).

Rule: this module alone decides which tasks belong to a section, and only from the DAG.  The guard of each task and the release both
use it, so they agree.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from airflow.sdk import XComArg

from coord_airflow.hold_limit import HoldLimit
from coord_airflow.internals import is_a, is_plain_approval, lookup


@dataclass(frozen=True, slots=True)
class Section:
    #: The task that takes the lock, and those that release it.
    begin: Any
    ends: list[Any]
    #: The ids of the tasks that work under the lock.  Tasks that only take, renew or release a lock are not members.
    members: frozenset[str]
    #: The ids of the tasks that take another lock while the run has this one.
    inner_begins: frozenset[str]

    def tasks(self) -> list[Any]:
        """Return the members."""
        return [self.begin.dag.task_dict[name] for name in sorted(self.members)]

    def is_wrapped(self, task_id: str) -> bool:
        """Return whether the task is inside a `with locked_section`.  Then it needs the lock, regardless of the DAG's edges."""
        return task_id in _wrapped_task_ids(self.begin)

    def is_same_block(self, other: Section) -> bool:
        return bool(_wrapped_task_ids(self.begin)) and _wrapped_task_ids(self.begin) == _wrapped_task_ids(other.begin)

    def others(self) -> list[tuple[Section, bool]]:
        """Return the sections whose locks the run may have while `begin` waits, and keeps until `begin` has succeeded.

        Each comes with a flag: whether that applies to all instances of its mapped `begin`.  Then it can be this section itself.
        """
        found, later = [], self.begin.get_flat_relative_ids()
        for other in sections(self.begin.dag):
            if other.begin.task_id in later or takes(other.begin) == "election":
                continue
            shared = (other.members & self.members) | (other.inner_begins & {self.begin.task_id})
            group, tasks = mapped_group(other.begin), self.begin.dag.task_dict
            needs_all = other.begin.is_mapped or not all(is_in(tasks[name], group) for name in shared)
            if shared and (needs_all or other.begin.task_id != self.begin.task_id):
                found.append((other, needs_all))
        return found

    def needs_more_locks(self) -> bool:
        """Return whether a member may still have to wait for another lock when `begin` has succeeded."""
        earlier = self.begin.get_flat_relative_ids(upstream=True)
        return bool(self.inner_begins) or any(other.begin.task_id not in earlier for other, _ in self.others())


def sections(dag: Any) -> list[Section]:
    """Return all sections of a DAG."""
    ends: dict[str, list[Any]] = {}
    for task in dag.tasks:
        for begin in _find_acquiring_tasks(task) if releases(task) else ():
            ends.setdefault(begin, []).append(task)
    begins = sorted(task.task_id for task in dag.tasks if task.task_id in ends or is_held_by_run(task))
    return [_build_section(dag.task_dict[name], ends.get(name) or _shared_ends(dag.task_dict[name], ends)) for name in begins]


def sections_of(task: Any) -> list[Section]:
    """Return the sections in which a task works."""
    return [section for section in sections(task.dag) if task.task_id in section.members]


def takes(task: Any) -> str | None:
    """Return "lock", "semaphore" or "election" if the task takes one for the tasks after it."""
    return getattr(task.operator_class, "_takes", None) if issubclass(task.operator_class, HoldLimit) else None


def is_held_by_run(task: Any) -> bool:
    """Return whether the task takes something that its run holds.  A deployment's leadership is held by its agent."""
    return takes(task) is not None and (takes(task) != "election" or _argument(task, "scope") not in (None, "deployment"))


def releases(task: Any) -> str | None:
    """Return "lock", "semaphore" or "election" if the task releases one."""
    return getattr(task.operator_class, "_releases", None) if hasattr(task.operator_class, "_end_section") else None


def can_skip_others(task: Any) -> bool:
    """Return whether a task is a branch, a short circuit or an approval."""
    return is_a(task.operator_class, "SkipMixin")


def can_skip_teardowns(task: Any) -> bool:
    """Return whether a task may skip a teardown directly after it.  A rejected approval skips only other tasks."""
    return can_skip_others(task) and not is_plain_approval(task.operator_class)


def mapped_group(task: Any) -> str | None:
    """Return the id of the innermost mapped task group around a task."""
    group = task.get_closest_mapped_task_group()
    return None if group is None else str(group.group_id)


def is_in(task: Any, group: str | None) -> bool:
    """Return whether a task is in this mapped task group, also within another one.  None stands for the whole DAG."""
    return group is None or any(each.group_id == group for each in task.iter_mapped_task_groups())


def is_looped(task: Any) -> bool:
    """Return whether a task is in a task loop."""
    return loop_of(task) is not None


def loop_of(task: Any) -> str | None:
    """Return the id of the task loop around a task."""
    loop = lookup("get_enclosing_loop")(task)
    return None if loop is None else str(loop.group_id)


def _build_section(begin: Any, ends: list[Any]) -> Section:
    tasks, later = begin.dag.task_dict, begin.get_flat_relative_ids()
    inside = (later & _relative_ids(ends, upstream=True)) | (_wrapped_task_ids(begin) & tasks.keys())
    beside = later - inside - _relative_ids(ends, upstream=False) - {end.task_id for end in ends}
    # Add teardowns separately: Airflow does not make a task group's teardown upstream of the task after that group.
    teardowns = {name for name in beside if tasks[name].is_teardown}
    if not inside:  # There is no release, or it follows no work.
        inside = beside - teardowns
    while found := {name for name in teardowns - inside if _is_teardown_of_section(tasks[name], inside, begin)}:
        inside |= found
    inner_begins = {name for name in inside if takes(tasks[name]) in ("lock", "semaphore")}
    members = {name for name in inside if not (releases(tasks[name]) or issubclass(tasks[name].operator_class, HoldLimit))}
    return Section(begin, ends, frozenset(members), frozenset(inner_begins))


def _shared_ends(begin: Any, ends: dict[str, list[Any]]) -> list[Any]:
    """Return the later tasks that resign for another sensor.  All sensors of a run share its leadership of an election."""

    def election(task: Any) -> Any:
        return _argument(task, "election") if takes(task) == "election" and _argument(task, "scope") == "dag_run" else None

    if election(begin) is None:
        return []
    same = [name for name in ends if election(begin.dag.task_dict[name]) == election(begin)]
    return [end for name in same for end in ends[name] if end.task_id in begin.get_flat_relative_ids()]


def _argument(task: Any, name: str) -> Any:
    """Return an argument of a task.  None if the task is mapped, and `partial` does not have that argument."""
    return task.partial_kwargs.get(name) if task.is_mapped else getattr(task, name)


def _is_teardown_of_section(teardown: Any, inside: set[str], begin: Any) -> bool:
    """Return whether a teardown follows tasks of the section, and has no setup outside of it."""
    setups = {task.task_id for task in teardown.upstream_list if task.is_setup}
    return bool(teardown.upstream_task_ids & inside) and setups <= inside | {begin.task_id}


def _relative_ids(tasks: Iterable[Any], *, upstream: bool) -> set[str]:
    return {name for task in tasks for name in task.get_flat_relative_ids(upstream=upstream)}


def _wrapped_task_ids(begin: Any) -> frozenset[str]:
    return getattr(begin, "_wraps", frozenset())


def _find_acquiring_tasks(end: Any) -> set[str]:
    """Return the tasks whose locks a task releases: those that its argument names, or else all of its kind before it."""
    before = {task.task_id for task in end.get_flat_relatives(upstream=True) if takes(task) == releases(end)}
    if end.is_mapped:
        named = {source.task_id for source in end.iter_mapped_dependencies()}
    elif isinstance(given := getattr(end, "leads" if releases(end) == "election" else "held"), str):
        # the task id is quoted in a template such as "{{ ti.xcom_pull('lock') }}"
        named = {name for name in before if f"'{name}'" in given or f'"{name}"' in given}
    else:
        named = {source.task_id for source, _ in XComArg.iter_xcom_references(given)}
    return before & named or before
