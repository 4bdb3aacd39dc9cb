"""Finds the reasons why tasks do not run.  The checks are in `apps.py`, `periodic.py` and `checks/`."""

import time
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

from coord_celery.monitoring import apps
from coord_celery.monitoring.changes import Change, with_changes
from coord_celery.monitoring.checks import backlogs, calls, failures, keys, repeats, waits, workers
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.periodic import check_schedule
from coord_celery.monitoring.problem import LATE_S, LEVELS, START_A_WORKER, Kind, Problem, ago, first_names, plural
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import PENDING
from coord_core.text import command_line

#: Maximum number of problems of each kind that are reported for a namespace.
REPORTED_MAX = 5

_ORDER = (Kind.UNKNOWN, *Kind)
_CHECKS = (
    calls.check_unsent_calls,
    calls.check_lost_calls,
    repeats.check_repeats,
    failures.check_failures,
    failures.check_retries,
    failures.check_other_outcomes,
    keys.check_blocked_keys,
    keys.check_debounces,
    workers.check_freezes,
    workers.check_restarts,
    workers.check_lost_tasks,
    waits.check_waiting,
    waits.check_requeued_tasks,
    waits.check_refused_tasks,
)


def problems_of(namespaces: Sequence[Namespace], changes: Sequence[Change]) -> list[Problem]:
    """Return the problems, the worst first.  Of equally bad ones, causes come before their effects."""
    found = list[Problem]()
    for namespace in namespaces:
        own = [problem for problems in _check(namespace) for problem in problems]
        own = _worst(backlogs.with_causes(namespace, own))
        found += with_changes(namespace, own, [each for each in changes if each.namespace == namespace.path])
    return _worst(found)


def _worst(problems: Iterable[Problem]) -> list[Problem]:
    kinds = grouped(sorted(problems, key=_rank), attrgetter("namespace", "kind")).values()
    return sorted((problem for own in kinds for problem in own[:REPORTED_MAX]), key=_rank)


def _rank(problem: Problem) -> tuple[int, int]:
    return LEVELS.index(problem.level), _ORDER.index(problem.kind)


def _check(found: Namespace) -> Iterator[Iterable[Problem]]:
    without_worker = list(_check_missing_workers(found))
    yield without_worker
    is_starving = any(state.is_starving for states in found.entries.values() for state in states)
    for app in found.apps:
        yield from (check(app, found.path) for check in (apps.check_broker, apps.check_coverage))
        yield apps.check_queues(app, found.path, is_starving=is_starving)
        yield () if without_worker else apps.check_presence(app, found.path)
    for schedule in found.schedules:
        yield check_schedule(schedule, found.entries[schedule.path], found.snapshot)
    yield (long := list(workers.check_long_tasks(found)))
    yield workers.check_held_tasks(found, {each.subject for each in long if each.kind is Kind.BLOCKED_WORKER})
    yield from (check(found) for check in (*_CHECKS, _check_handlers, _check_coverage))


def _check_missing_workers(found: Namespace) -> Iterator[Problem]:
    snapshot = found.snapshot

    def has_worker(path: str) -> bool:
        """Whether a worker can run the task.  Only for a parked task is it known to which of the namespace's apps it belongs."""
        return bool(snapshot.workers) and snapshot.has_dispatcher(path)

    tasks = [task for task in found.tasks if task.state in PENDING and not has_worker(task.path)]
    number = len(tasks) + sum(each for path, each in found.unnamed.items() if not has_worker(path))
    if number:
        names = sorted({task.name for task in tasks if task.name})
        which = f" ({first_names(names)})" if names else ""
        whose = "its" if number == 1 else "their"
        statement = f"{plural(number, 'task waits', 'tasks wait')}{which}, and no worker of {whose} app is connected to coord"
        yield Problem("error", Kind.NO_WORKER, statement, START_A_WORKER, found.path, "workers")


def _check_coverage(found: Namespace) -> Iterator[Problem]:
    if not found.apps and (found.tasks or found.snapshot.outcomes):
        to_do = f"No worker has reported them. {START_A_WORKER}"
        yield Problem("notice", Kind.UNKNOWN, "The broker and the queues are not known", to_do, found.path, "workers")
    if found.snapshot.is_cut:
        statement, to_do = "Some tasks were not checked", "The cluster has more locks or keys than are read"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, found.path, "state")


def _check_handlers(found: Namespace) -> Iterator[Problem]:
    for each in found.handlers:
        group = each.group
        if each.behind_since is None or (group.owner is not None and each.behind_since > time.time() - LATE_S):
            continue
        statement = (
            f"The event handlers of {group.name} are {plural(group.lag, 'event', 'events')} and {ago(each.behind_since)} behind"
        )
        if group.owner is None:
            to_do = f"No process runs them. Start one: `{command_line('celery -A APP coord events', group.name)}`"
        else:
            to_do = f"A handler is slow, or fails: see the log of process {group.owner.pid} on {group.owner.host.partition(' ')[0]}"
        yield Problem("warning", Kind.HANDLERS, statement, to_do, found.path, "topic", each.topic)
