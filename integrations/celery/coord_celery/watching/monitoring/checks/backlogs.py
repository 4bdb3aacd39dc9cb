"""Explains a backlog: which kind of task takes the time of the queue's workers, or that they lose it between tasks."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from coord_celery.watching.monitoring.apps import Queue
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import LATE_S, Kind, Level, Problem
from coord_celery.watching.monitoring.states import RECENT_S
from coord_celery.worker.membership import BUSY

#: Workers keep replacing their processes if each runs fewer tasks than this.
RUNS_PER_PROCESS_MIN = 4
#: Workers with a backlog lose time between tasks if their slots are used for less than this part of the time.
USED_SHARE_MIN = 0.4


def with_causes(namespace: Namespace, problems: Sequence[Problem]) -> Iterator[Problem]:
    """Yield the problems, and add to each backlog how its workers spend their time.  That needs events.

    A notice about held tasks becomes a warning if any backlog, wait or held task is worse than a notice: it may be the cause.
    """
    wait_levels = {problem.level for problem in problems if problem.kind in (Kind.BACKLOG, Kind.WAITING, Kind.HELD)}
    if not wait_levels:
        yield from problems
        return

    held_level: Level = "notice" if wait_levels == {"notice"} else "warning"
    queues = list(_queues_with_backlog(namespace))
    loads = _loads_of(namespace) if queues else {}
    tasks_with_problems = {problem.subject for problem in problems if problem.about == "kind"}

    for problem in problems:
        if problem.kind is Kind.BACKLOG:
            matching = [queue for queue in queues if queue.name == problem.subject]
            if len(matching) == 1:  # two apps can have a queue with this name
                yield _with_load(problem, matching[0], namespace, loads, tasks_with_problems)
            else:
                yield problem
        elif problem.kind is Kind.HELD and problem.level == "notice":
            yield replace(problem, level=held_level)
        else:
            yield problem


def _queues_with_backlog(namespace: Namespace) -> Iterator[Queue]:
    """Yield the queues that have workers, and have not been empty for `LATE_S`."""
    late_before = time.time() - LATE_S
    for app in namespace.apps:
        for queue in app.queues:
            if not queue.workers or queue.report is None:
                continue
            if 0 < queue.report.filled_at < late_before:
                yield queue


@dataclass(slots=True)
class _Load:
    """What a worker has run in the last `LATE_S` seconds."""

    #: By the name of the task.
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    processes: set[int] = field(default_factory=set)
    runs: int = 0


def _loads_of(namespace: Namespace) -> Mapping[str, _Load]:
    """Return the load of each worker, by its id."""
    now = time.time()
    window_start = now - LATE_S
    loads = defaultdict[str, _Load](_Load)
    for record in namespace.records_since(now - RECENT_S):
        run = record.deliveries[-1]
        ran_until = run.last if run.end else now
        if run.started and ran_until > window_start:
            load = loads[run.worker.id]
            load.seconds[record.name] += ran_until - max(run.started, window_start)
            load.processes.add(run.process)
            load.runs += 1
    return loads


def _with_load(
    backlog: Problem, queue: Queue, namespace: Namespace, loads: Mapping[str, _Load], tasks_with_problems: Set[str]
) -> Problem:
    """Add how the queue's workers have spent the last `LATE_S` seconds, during which it was never empty."""
    if not _is_load_known(queue, namespace):
        return backlog

    worker_ids = {worker.id for worker in queue.workers}
    worker_loads = [loads[worker_id] for worker_id in worker_ids & loads.keys()]
    slots = sum(worker.concurrency for worker in queue.workers)
    if not worker_loads or not slots:
        return backlog

    seconds_by_task = _seconds_by_task(worker_loads)
    used_s = sum(seconds_by_task.values())
    available_s = LATE_S * slots
    if used_s >= USED_SHARE_MIN * available_s:
        return _with_heaviest_task(backlog, seconds_by_task, tasks_with_problems)
    if any(worker.activity == BUSY for worker in queue.workers):
        return backlog  # the worker's own report contradicts the events
    return _with_lost_time(backlog, worker_loads, slots=slots, used_share=used_s / available_s)


def _is_load_known(queue: Queue, namespace: Namespace) -> bool:
    """Return whether all workers of the queue have recorded events for the last `LATE_S` seconds."""
    window_start = time.time() - LATE_S
    worker_ids = {worker.id for worker in queue.workers}
    for worker in namespace.snapshot.workers:
        if worker.info is None or worker.info.id not in worker_ids:
            continue
        if worker.since and worker.since > window_start:
            return False
    return all(namespace.path + worker.events_topic in namespace.histories for worker in queue.workers)


def _seconds_by_task(loads: Sequence[_Load]) -> Mapping[str, float]:
    totals = defaultdict[str, float](float)
    for load in loads:
        for name, seconds in load.seconds.items():
            totals[name] += seconds
    return totals


def _with_heaviest_task(backlog: Problem, seconds_by_task: Mapping[str, float], tasks_with_problems: Set[str]) -> Problem:
    name = max(seconds_by_task, key=lambda name: seconds_by_task[name])
    share = seconds_by_task[name] / sum(seconds_by_task.values())
    statement = f"{backlog.statement}. {name} takes {share:.0%} of the workers' time"
    to_do = backlog.to_do
    if name in tasks_with_problems:
        to_do = "Solve its problem first: more workers may not help"
    return replace(backlog, statement=statement, to_do=to_do, task=name)


def _with_lost_time(backlog: Problem, loads: Sequence[_Load], *, slots: int, used_share: float) -> Problem:
    statement = f"{backlog.statement}. The workers run tasks for only {used_share:.0%} of the time"
    processes = sum(len(load.processes) for load in loads)
    runs = sum(load.runs for load in loads)
    if processes > max(2 * slots, runs / RUNS_PER_PROCESS_MIN):
        statement += ", because they keep replacing their processes"
        to_do = "Raise `worker_max_tasks_per_child` or `worker_max_memory_per_child`, or let processes start faster"
    else:
        to_do = "They lose the rest between tasks. Check the delay to the broker, their CPU, `rate_limit`, and tasks with an ETA"
    return replace(backlog, statement=statement, to_do=to_do)
