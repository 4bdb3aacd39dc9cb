"""Explains a backlog: which kind of task takes the time of the queue's workers, or that they lose it between tasks."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from coord_celery.monitoring.apps import Queue
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LATE_S, Kind, Level, Problem
from coord_celery.monitoring.states import RECENT_S
from coord_celery.worker.membership import BUSY

#: Workers keep replacing their processes if each runs fewer tasks than this.
RUNS_PER_PROCESS_MIN = 4
#: Workers with a backlog lose time between tasks if their slots are used for less than this part of the time.
USED_SHARE_MIN = 0.4


def with_causes(found: Namespace, problems: Sequence[Problem]) -> Iterator[Problem]:
    """Yield the problems, each backlog with its load.  Tasks that a worker holds back are as bad as the waits beside them."""
    levels = {each.level for each in problems if each.kind in (Kind.BACKLOG, Kind.WAITING, Kind.HELD)}
    if not levels:
        yield from problems
        return
    level: Level = "notice" if levels == {"notice"} else "warning"
    late = time.time() - LATE_S
    consumed = (queue for app in found.apps for queue in app.queues if queue.workers)
    queues = [queue for queue in consumed if queue.report and 0 < queue.report.filled_at < late]
    loads = _loads_of(found) if queues else {}
    in_trouble = {each.subject for each in problems if each.about == "kind"}
    for problem in problems:
        # Two apps can have a queue with this name.
        if problem.kind is Kind.BACKLOG and len(own := [each for each in queues if each.name == problem.subject]) == 1:
            yield _with_load(problem, own[0], found, loads, in_trouble)
        else:
            yield replace(problem, level=level) if problem.kind is Kind.HELD and problem.level == "notice" else problem


@dataclass(slots=True)
class _Load:
    """What a worker has run in the last `LATE_S` seconds."""

    #: By the name of the task.
    seconds: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    processes: set[int] = field(default_factory=set)
    runs: int = 0


def _loads_of(found: Namespace) -> Mapping[str, _Load]:
    """Return the load of each worker, by its id."""
    now, loads = time.time(), defaultdict[str, _Load](_Load)
    for record in found.records_since(now - RECENT_S):
        run = record.deliveries[-1]
        if run.started and (end := run.last if run.end else now) > now - LATE_S:
            load = loads[run.worker.id]
            load.seconds[record.name] += end - max(run.started, now - LATE_S)
            load.processes.add(run.process)
            load.runs += 1
    return loads


def _with_load(backlog: Problem, queue: Queue, found: Namespace, loads: Mapping[str, _Load], in_trouble: Set[str]) -> Problem:
    """Add how the queue's workers have spent the last `LATE_S` seconds, during which it was never empty."""
    late, ids = time.time() - LATE_S, {worker.id for worker in queue.workers}
    is_new = any(each.info and each.info.id in ids and (each.since or 0) > late for each in found.snapshot.workers)
    if is_new or any(found.path + worker.events_topic not in found.histories for worker in queue.workers):
        return backlog
    own, seconds = [loads[id] for id in ids & loads.keys()], defaultdict[str, float](float)
    for name, spent in (each for load in own for each in load.seconds.items()):
        seconds[name] += spent
    slots, used = sum(worker.concurrency for worker in queue.workers), sum(seconds.values())
    available = LATE_S * slots
    if not own or not slots or (used < USED_SHARE_MIN * available and any(worker.activity == BUSY for worker in queue.workers)):
        return backlog
    if used >= USED_SHARE_MIN * available:
        name = max(seconds, key=seconds.__getitem__)
        statement = f"{backlog.statement}. {name} takes {seconds[name] / used:.0%} of the workers' time"
        to_do = "Solve its problem first: more workers may not help" if name in in_trouble else backlog.to_do
        return replace(backlog, statement=statement, to_do=to_do, task=name)
    statement = f"{backlog.statement}. The workers run tasks for only {used / available:.0%} of the time"
    if sum(len(load.processes) for load in own) > max(2 * slots, sum(load.runs for load in own) / RUNS_PER_PROCESS_MIN):
        statement += ", because they keep replacing their processes"
        to_do = "Raise `worker_max_tasks_per_child` or `worker_max_memory_per_child`, or let processes start faster"
    else:
        to_do = "They lose the rest between tasks. Check the delay to the broker, their CPU, `rate_limit`, and tasks with an ETA"
    return replace(backlog, statement=statement, to_do=to_do)
