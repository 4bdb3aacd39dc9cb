"""`locked_section`: runs the tasks of a `with` block under locks or permits.

It adds a setup and a teardown task for each lock.  The tasks of the block keep their ids, their groups and their trigger rules.

Rule: the edges that it adds change no task's outcome.  Where an edge could, it is left out: the task's guard then takes the lock
(`coord_airflow.guard`), and the teardown waits for the task.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from itertools import count, pairwise
from typing import Any

from airflow.sdk import TriggerRule, conf

from coord_airflow.default_args import FOR_SECTIONS, inheriting_little
from coord_airflow.internals import lookup
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator, ReleaseSemaphoreOperator
from coord_airflow.runs.shape import can_skip_others, can_skip_teardowns, takes
from coord_airflow.session import QUARANTINE_S, Seconds
from coord_core.errors import InvalidRequest

__all__ = ["LockedSection", "locked_section"]

#: Airflow fails a task whose trigger fires, or that is rescheduled, before the scheduler knows that its process has ended.
_RETRIES: dict[str, Any] = {"retries": 2, "retry_delay": timedelta(seconds=5)}
#: `lock` runs that risk at each reschedule of a long wait, and Airflow never resets the count.  A `timeout` is not retried.
_LOCK_RETRIES = 20


def _has_quick_retries(options: dict[str, Any]) -> bool:
    """Return whether the user has set no timeout or delay that many retries would multiply."""
    if options.get("retry_delay") or options.get("retry_exponential_backoff"):
        return False
    return not options.get("execution_timeout", conf.gettimedelta("core", "default_task_execution_timeout"))


def locked_section(*paths: Any, limit: int | None = None, quarantine: Seconds = QUARANTINE_S, **options: Any) -> LockedSection:
    """Let the tasks that a `with` block creates work only while their DAG run has these locks.

        with locked_section("/warehouse/orders", "/warehouse/customers"):
            load() >> check()

    The run takes the locks before the first of these tasks, in an order that cannot deadlock.  It releases them after the last one,
    also if tasks fail.  A run that has to wait does so in the triggerer if there is one, and otherwise comes back now and then.

    `paths`: of the locks; templates, or outputs of tasks.
    `limit`: take a permit of a semaphore with this many permits, instead of a lock.
    `quarantine`: as for `ReleaseLockOperator`.
    `options`: other arguments of `AcquireLockOperator` or `AcquireSemaphoreOperator`, such as `timeout`, `on_busy` and `order`.

    Raises `InvalidRequest` when the DAG's file is parsed, if an argument is wrong or the block creates no task.
    """
    return LockedSection(paths, limit, quarantine, options)


class LockedSection(lookup("DependencyMixin")):  # type: ignore[misc]
    """The result of `with locked_section(...) as section`.  It can be chained like a task group: `a >> section >> b`."""

    def __init__(self, paths: Sequence[Any], limit: int | None, quarantine: Seconds, options: dict[str, Any]) -> None:
        self._dag: Any = lookup("DagContext").get_current()
        if self._dag is None:
            raise InvalidRequest(
                "locked_section must stand in a DAG, around tasks; within a task, use CoordHook().lock", field="dag"
            )
        if not paths:
            raise InvalidRequest('locked_section needs the path of a lock, such as "/warehouse/orders"', field="paths")
        if "permits" in options and limit is None:
            raise InvalidRequest("locked_section takes permits only with a limit, such as limit=3", field="permits")
        # The lock paths are sorted, so that all DAGs acquire them in the same order.
        self._paths = [
            *sorted({path for path in paths if isinstance(path, str)}),
            *(path for path in paths if not isinstance(path, str)),
        ]
        self._first_path = paths[0]
        self._limit, self._quarantine = limit, quarantine
        defaults = {"deferrable": None, **_RETRIES}
        if _has_quick_retries(options):
            defaults["retries"] = _LOCK_RETRIES
        self._options = defaults | options
        #: The tasks that take the locks, in the order in which they run, and those that release them.
        self._locks: list[Any] = []
        self._unlocks: list[Any] = []
        self._tasks: list[Any] = []
        self._earlier_task_ids: set[str] = set()
        #: Ids of the tasks that this class itself has set upstream of the first acquiring task.
        self._own_edges: set[str] = set()

    @property
    def held(self) -> Any:
        """The output of the task that takes the first of the given locks, for a `Fence`."""
        return next(
            lock.output
            for lock, path in zip(self._locks, self._paths, strict=True)
            if path is self._first_path or path == self._first_path
        )

    def __enter__(self) -> LockedSection:
        if self._locks:
            raise InvalidRequest("a section can have only one `with` block: call locked_section again", field="paths")
        group = lookup("TaskGroupContext").get_current(self._dag) or self._dag.task_group
        with inheriting_little(self._dag, group, names=FOR_SECTIONS):
            for path, suffix in zip(self._paths, _unused_task_id_suffixes(group), strict=False):
                self._add_lock(path, suffix)
        for earlier, later in pairwise(self._locks):
            earlier >> later
        self._earlier_task_ids = set(self._dag.task_dict)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            return
        created = [task for name, task in self._dag.task_dict.items() if name not in self._earlier_task_ids]
        self._tasks = [task for task in created if not _is_section_lock(task)]
        if not self._tasks:
            raise InvalidRequest(
                "locked_section protects the tasks that its `with` block creates, and this one creates none: create them in the"
                " block; with Cosmos, use a DbtTaskGroup there instead of a DbtDag",
                field="paths",
            )
        # A `LeaderSensor` at the start runs before the lock is acquired, so that a standby deployment takes no lock.
        gates = [task for task in _root_tasks(created) if takes(task) == "election"]
        created = [task for task in created if task not in gates]
        for lock in self._locks:
            lock._wraps = frozenset(task.task_id for task in created)
        self._locks[0]._on_parsed = self._place_first_lock
        self._own_edges = set(self._locks[0].upstream_task_ids)
        # Airflow allows only the trigger rule ALL_SUCCESS after a setup.
        self._locks[-1] >> [task for task in _root_tasks(created) if task.trigger_rule == TriggerRule.ALL_SUCCESS]
        # Leave out branch tasks, which would skip the teardown.
        for last in _leaf_tasks([task for task in created if not can_skip_teardowns(task)]):
            last >> self._unlocks

    # --- methods that Airflow calls for `>>` --------------------------------------------------------------------------------------

    @property
    def roots(self) -> list[Any]:
        if not self._tasks:
            raise InvalidRequest("put `>>` with a section after its `with` block: the section has no tasks yet", field="paths")
        return _root_tasks(self._tasks)

    @property
    def leaves(self) -> list[Any]:
        """The last tasks.  As for a task group, teardowns are left out: the next tasks should depend on the work."""
        return _leaf_tasks([task for task in self._tasks if not task.is_teardown]) or self.roots

    def update_relative(self, other: Any, upstream: bool = True, edge_modifier: Any = None) -> None:
        """Do nothing: the caller adds the edges to `roots` or `leaves`."""

    def set_upstream(self, other: Any, edge_modifier: Any = None) -> None:
        for root in self.roots:
            root.set_upstream(other, edge_modifier)

    def set_downstream(self, other: Any, edge_modifier: Any = None) -> None:
        for leaf in self.leaves:
            leaf.set_downstream(other, edge_modifier)

    # --- wiring ------------------------------------------------------------------------------------------------------------------

    def _add_lock(self, path: Any, suffix: str) -> None:
        name = path if isinstance(path, str) else None
        taking = {"task_id": f"lock{suffix}", "task_display_name": name and f"lock {name}", **self._options}
        lock: Any
        release: Any
        if self._limit is None:
            lock, release = AcquireLockOperator(lock=path, **taking), ReleaseLockOperator
        else:
            lock, release = AcquireSemaphoreOperator(semaphore=path, limit=self._limit, **taking), ReleaseSemaphoreOperator
        lock.trigger_rule = TriggerRule.ALL_SUCCESS
        releasing = {"task_id": f"unlock{suffix}", "task_display_name": name and f"unlock {name}", **_RETRIES}
        self._locks.append(lock)
        self._unlocks.append(release(held=lock.output, quarantine=self._quarantine, **releasing).as_teardown(setups=lock))

    def _place_first_lock(self) -> None:
        """Wire the first lock so that the run requests it when the section can start.

        Airflow calls this after it has read the DAG's whole file.
        """
        first = self._locks[0]
        first._on_parsed = None
        self._move_group_edges(first)
        self._choose_upstream_tasks(first)

    def _move_group_edges(self, first: Any) -> None:
        """`before >> group` has put `before` upstream of the first lock.  Put it upstream of the block's first tasks instead."""
        roots = self.roots
        sources = {task.task_id for group in first.iter_mapped_task_groups() for task in group.iter_mapped_dependencies()}
        for before in first.upstream_list:
            if before.task_id in self._own_edges or _is_section_lock(before):
                continue
            # Keep the edges from `sources`: Airflow needs them to expand the mapped lock task.
            if before.task_id not in sources:
                before.downstream_task_ids.remove(first.task_id)
                first.upstream_task_ids.remove(before.task_id)
            inside = {task.task_id for task in _outermost_group(first, without=before) if not _is_section_lock(task)}
            group_roots = [root for root in roots if not root.upstream_task_ids & inside]
            before.set_downstream([root for root in group_roots if root not in before.downstream_list])

    def _choose_upstream_tasks(self, first: Any) -> None:
        """Put the first lock after the tasks that the section waits for, where that changes no task's outcome."""
        roots = _root_tasks([task for task in self._tasks if task.task_id in first._wraps])
        later = first.get_flat_relative_ids()
        tasks = {task for task in _nearest_upstream_tasks(roots) if task.task_id not in later | first.upstream_task_ids}
        # Do not put the lock after a `LeaderSensor` that guards only some of the section's tasks.  In a standby deployment, that
        # sensor would then block the section's other tasks, too.
        tasks = {task for task in tasks if all(_leader_sensors(task) <= _leader_sensors(root) for root in roots)}
        is_for_all = all(task.task_id in root.upstream_task_ids for task in tasks for root in roots)
        is_plain = all(task.trigger_rule == TriggerRule.ALL_SUCCESS or task.is_teardown for task in self._tasks)
        if tasks and not (is_for_all and is_plain):
            if any(task.is_setup for task in first.upstream_list):
                return
            first.trigger_rule = TriggerRule.ALL_DONE  # If a setup does not succeed, Airflow starts no task after it.
        first.set_upstream(list(tasks))


def _unused_task_id_suffixes(group: Any) -> Iterator[str]:
    for suffix in (f"__{number}" if number else "" for number in count()):
        if not {group.child_id(f"lock{suffix}"), group.child_id(f"unlock{suffix}")} & group.used_group_ids:
            yield suffix


def _nearest_upstream_tasks(tasks: Any) -> set[Any]:
    """Return the nearest tasks before these that a lock can follow.  A branch would skip it, and a setup allows only one rule."""
    found: set[Any] = set()
    seen: set[Any] = set()
    while tasks := {before for task in tasks for before in task.upstream_list if not _is_section_lock(before)} - seen:
        seen |= tasks
        found |= {task for task in tasks if not (can_skip_others(task) or task.is_setup)}
        tasks -= found
    return found


def _leader_sensors(task: Any) -> set[Any]:
    """Return the `LeaderSensor`s among a task and the tasks before it."""
    return {each for each in (task, *task.get_flat_relatives(upstream=True)) if takes(each) == "election"}


def _is_section_lock(task: Any) -> bool:
    """Return whether a `locked_section` has added this task to take a lock."""
    return bool(getattr(task, "_wraps", None))


def _outermost_group(task: Any, *, without: Any) -> Iterable[Any]:
    """Return the tasks of the outermost group around `task` that does not contain `without`."""
    found, group = [], task.task_group
    while group is not None and without.task_id not in {each.task_id for each in group.iter_tasks()}:
        found, group = list(group.iter_tasks()), group.parent_group
    return found


def _root_tasks(tasks: list[Any]) -> list[Any]:
    """Return the tasks that have no upstream task in the list."""
    later: set[str] = set()
    for task in tasks:
        if task.task_id not in later:
            later |= task.get_flat_relative_ids()
    return [task for task in tasks if task.task_id not in later]


def _leaf_tasks(tasks: list[Any]) -> list[Any]:
    """Return the tasks that have no downstream task in the list."""
    earlier: set[str] = set()
    for task in reversed(tasks):
        if task.task_id not in earlier:
            earlier |= task.get_flat_relative_ids(upstream=True)
    return [task for task in tasks if task.task_id not in earlier]
