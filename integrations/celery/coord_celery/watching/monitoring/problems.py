"""Finds the reasons why tasks do not run.  The checks are in `apps.py`, `periodic.py` and `checks/`."""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from operator import attrgetter

from coord_celery.watching.monitoring import apps
from coord_celery.watching.monitoring.changes import Change, with_changes
from coord_celery.watching.monitoring.checks import backlogs, calls, deaths, failures, keys, repeats, waits, workers
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.periodic import EntryState, check_schedule
from coord_celery.watching.monitoring.problem import (
    LATE_S,
    LEVELS,
    START_A_WORKER,
    Kind,
    Problem,
    ago,
    first_names,
    sentences,
    with_commands_for,
)
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import PENDING
from coord_core.text import command_line, plural

#: Maximum number of problems of each kind that are reported for a namespace.
REPORTED_MAX = 5

#: The order of problems with the same level.
_ORDER = (Kind.UNKNOWN, *Kind)
#: The checks that need only the namespace.
_CHECKS = (
    calls.check_unsent_calls,
    calls.check_lost_calls,
    calls.check_dropped_calls,
    calls.check_stuck_routes,
    repeats.check_repeats,
    failures.check_failures,
    failures.check_retries,
    failures.check_other_outcomes,
    keys.check_blocked_keys,
    keys.check_debounces,
    workers.check_freezes,
    workers.check_restarts,
    deaths.check_deaths,
    waits.check_waiting,
    waits.check_requeued_tasks,
    waits.check_refused_tasks,
)


def problems_of(namespaces: Sequence[Namespace], changes: Sequence[Change]) -> list[Problem]:
    """Return the problems, the worst first.  Of equally bad ones, causes come before their effects."""
    all_problems = list[Problem]()
    for namespace in namespaces:
        problems = list(_run_checks(namespace))
        problems = _worst(backlogs.with_causes(namespace, problems))
        own_changes = [change for change in changes if change.namespace == namespace.path]
        explained = with_changes(namespace, problems, own_changes)
        all_problems += [with_commands_for(problem, namespace.module) for problem in explained]
    return _worst(all_problems)


def _worst(problems: Iterable[Problem]) -> list[Problem]:
    """Return up to `REPORTED_MAX` problems of each namespace and kind, the worst first."""
    worst_first = sorted(problems, key=_rank)
    kept = list[Problem]()
    for same_kind in grouped(worst_first, attrgetter("namespace", "kind")).values():
        shown = same_kind[:REPORTED_MAX]
        if len(same_kind) > REPORTED_MAX:
            shown[-1] = _with_omitted(shown[-1], len(same_kind) - REPORTED_MAX)
        kept += shown
    return sorted(kept, key=_rank)


def _with_omitted(problem: Problem, count: int) -> Problem:
    note = f"{plural(count, 'more problem of this kind is', 'more problems of this kind are')} not shown"
    return replace(problem, to_do=sentences(problem.to_do, note), details=sentences(problem.details, note))


def _rank(problem: Problem) -> tuple[int, int]:
    return LEVELS.index(problem.level), _ORDER.index(problem.kind)


def _run_checks(namespace: Namespace) -> Iterator[Problem]:
    missing_workers = list(_check_missing_workers(namespace))
    yield from missing_workers

    is_starving = any(state.is_starving for state in chain.from_iterable(namespace.entries.values()))
    for app in namespace.apps:
        yield from apps.check_broker(app, namespace.path)
        yield from apps.check_coverage(app, namespace.path)
        yield from apps.check_queues(app, namespace.path, is_starving=is_starving)
        if not missing_workers:
            yield from apps.check_presence(app, namespace.path)

    for schedule in namespace.schedules:
        states = _without_lost_runs(namespace.entries[schedule.path], namespace)
        yield from check_schedule(schedule, states, namespace.snapshot)

    long_tasks = list(workers.check_long_tasks(namespace))
    yield from long_tasks
    blocking_kinds = {problem.subject for problem in long_tasks if problem.kind is Kind.BLOCKED_WORKER}
    yield from workers.check_held_tasks(namespace, blocking_kinds)

    for check in _CHECKS:
        yield from check(namespace)
    yield from _check_handlers(namespace)
    yield from _check_coverage(namespace)


def _without_lost_runs(states: Sequence[EntryState], namespace: Namespace) -> list[EntryState]:
    """While the run of an entry is reported as lost, it is not also reported as missed."""
    lost_ids = {task.id for task in deaths.reported_losses(namespace)}
    return [replace(state, is_missed=False) if state.run and state.run.task_id in lost_ids else state for state in states]


def _check_missing_workers(namespace: Namespace) -> Iterator[Problem]:
    """Report an error if tasks wait, and no worker of their app is connected to coord."""
    snapshot = namespace.snapshot

    def has_worker(path: str) -> bool:
        # The app of a task is known only if the task is parked.  For other tasks, any worker of the namespace counts.
        return bool(snapshot.workers) and snapshot.has_dispatcher(path)

    tasks = [task for task in namespace.tasks if task.state in PENDING and not has_worker(task.path)]
    unnamed = sum(count for path, count in namespace.unnamed.items() if not has_worker(path))
    total = len(tasks) + unnamed
    if not total:
        return

    statement = plural(total, "task waits", "tasks wait")
    if not namespace.partial_states.isdisjoint(PENDING):
        statement = f"At least {statement}"
    unlisted_names = (name for path in namespace.unnamed if not has_worker(path) for name in snapshot.gates[path].unlisted)
    names = sorted({*(task.name for task in tasks), *unlisted_names} - {""})
    if names:
        statement += f" ({first_names(names)})"
    pronoun = "its" if total == 1 else "their"
    statement += f", and no worker of {pronoun} app is connected to coord"
    yield Problem("error", Kind.NO_WORKER, statement, START_A_WORKER, namespace.path, about="workers")


def _check_coverage(namespace: Namespace) -> Iterator[Problem]:
    """Report, as a notice, what could not be checked."""
    has_tasks = bool(namespace.tasks or namespace.snapshot.outcomes)
    if has_tasks and not namespace.apps:
        statement = "The broker and the queues are not known"
        to_do = f"No worker has reported them. {START_A_WORKER}"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace.path, about="workers")

    if namespace.snapshot.is_cut:
        statement = "Some tasks were not checked"
        to_do = "The cluster has more locks or keys than are read"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, namespace.path, about="state")


def _check_handlers(namespace: Namespace) -> Iterator[Problem]:
    """Warn about event handlers that are `LATE_S` behind.  If no process runs them, one unhandled event is enough."""
    for handlers in namespace.handlers:
        if handlers.behind_since is None:
            continue

        group = handlers.group
        if group.owner is None:
            to_do = f"No process runs them. Start one: `{command_line('celery -A APP coord events', group.name)}`"
        elif handlers.behind_since <= time.time() - LATE_S:
            host, _, _ = group.owner.host.partition(" ")
            to_do = f"A handler is slow, or fails: see the log of process {group.owner.pid} on {host}"
        else:
            continue

        events = plural(group.lag, "event")
        statement = f"The event handlers of {group.name} are {events} and {ago(handlers.behind_since)} behind"
        yield Problem("warning", Kind.HANDLERS, statement, to_do, namespace.path, about="topic", subject=handlers.topic)
