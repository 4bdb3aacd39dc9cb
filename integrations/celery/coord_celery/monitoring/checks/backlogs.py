"""Why tasks have begun to wait: slower runs, a slow broker, fewer slots, more or more urgent calls, or time lost in between.

None of these is a problem while nothing waits.  Then each is as bad as the wait, and ranks above it.
"""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from operator import attrgetter

from coord_celery.monitoring.apps import Queue
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LATE_S, LONG_S, REPORTED_S, Kind, Level, Problem, ago, first_names, plural
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.reports.queues import MEASURE_S
from coord_celery.worker.membership import BUSY
from coord_core.text import show_duration

#: A kind is reported if its last runs have taken this many times longer than usual, and at least a second.  Or if it has been
#: called this many times more often than before, and at least `CALLS_MIN` times.
CHANGE_FACTOR, CALLS_MIN = 4, 20
#: A queue is reported if it has less than this part of its slots left.
SLOTS_SHARE_MIN = 0.75
#: Workers with a backlog lose time between tasks if their slots are used for less than this part of the time.
USED_SHARE_MIN = 0.4


def with_causes(found: Namespace, problems: Sequence[Problem]) -> Iterator[Problem]:
    """Yield the problems, and the causes of those that are waits."""
    levels = {each.level for each in problems if each.kind in (Kind.BACKLOG, Kind.WAITING, Kind.HELD)}
    if not levels:
        yield from problems
        return
    level: Level = "notice" if levels == {"notice"} else "warning"
    late = time.time() - LATE_S
    consumed = (queue for app in found.apps for queue in app.queues if queue.workers)
    queues = [queue for queue in consumed if queue.report and 0 < queue.report.filled_at < late]
    loads = _loads_of(found) if queues else {}
    slowdowns = list(_check_slowdowns(found, level))
    in_trouble = {each.subject for each in (*problems, *slowdowns) if each.about == "kind"}
    for problem in problems:
        # Two apps can have a queue with this name.
        if problem.kind is Kind.BACKLOG and len(own := [each for each in queues if each.name == problem.subject]) == 1:
            yield _with_load(problem, own[0], found, loads, in_trouble)
        else:
            yield replace(problem, level=level) if problem.kind is Kind.HELD and problem.level == "notice" else problem
    yield from _check_broker(found, level)
    yield from _check_priorities(found, queues, level)
    yield from slowdowns
    yield from _check_slots(found, queues, level)
    starts = [queue.report.filled_at for queue in queues if queue.report]
    starts += (gate.waits_since for gate in found.snapshot.gates.values() if gate.waits_since and gate.waits_since < late)
    if starts:
        yield from _check_calls(found, min(starts) - 2 * MEASURE_S, level)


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
    if sum(len(load.processes) for load in own) > max(2 * slots, sum(load.runs for load in own) / CHANGE_FACTOR):
        statement += ", because they keep replacing their processes"
        to_do = "Raise `worker_max_tasks_per_child` or `worker_max_memory_per_child`, or let processes start faster"
    else:
        to_do = "They lose the rest between tasks. Check the delay to the broker, their CPU, `rate_limit`, and tasks with an ETA"
    return replace(backlog, statement=statement, to_do=to_do)


def _check_broker(found: Namespace, level: Level) -> Iterator[Problem]:
    for app in found.apps:
        if app.is_broker_up and app.report and app.report.server.slow_at > time.time() - 3 * MEASURE_S:
            statement = (
                f"The broker of {app.name} is slow, and tasks wait: an answer takes {show_duration(app.report.server.delay)}"
            )
            to_do = "Check its load and its other users (with Redis: `SLOWLOG GET`), the network, and the CPU of the workers"
            yield Problem(level, Kind.BROKER, statement, to_do, found.path, "workers")


def _check_priorities(found: Namespace, queues: Sequence[Queue], level: Level) -> Iterator[Problem]:
    """Report the oldest call in a queue, if later calls with another priority have overtaken it."""
    filled = {queue.name: queue.report.filled_at for queue in queues if queue.report}
    for arrivals in (history.arrivals for history in found.histories.values()):
        waiting = (sent for sent in arrivals.unreceived.values() if sent.at > filled.get(sent.queue, math.inf) - 2 * MEASURE_S)
        kinds = grouped((sent for sent in arrivals.last_sent.values() if sent.name in arrivals.cadences), attrgetter("queue"))
        for queue, (oldest, *later) in grouped(waiting, attrgetter("queue")).items():
            others = (sent for sent in kinds.get(queue, ()) if sent.priority != oldest.priority)
            if other := next((sent for sent in others if arrivals.cadences[sent.name].last_received > oldest.at + LATE_S), None):
                statement = (
                    f"{oldest.name} has waited in the queue {queue} for {ago(oldest.at)} with the priority {oldest.priority}, "
                    f"while later calls of {other.name} with the priority {other.priority} overtake it"
                )
                number = 1 + sum(sent.name == oldest.name for sent in later)
                to_do = f"At least {number:,} wait. With Redis, 0 is the highest priority. Change it, or use another queue"
                yield Problem(level, Kind.OVERTAKEN, statement, to_do, found.path, "kind", oldest.name)


def _check_slowdowns(found: Namespace, level: Level) -> Iterator[Problem]:
    overloaded = {each.info.id: each.info.name for each in found.snapshot.workers if each.info and each.info.is_overloaded}
    for name, runs in found.snapshot.runs_by_kind.items():
        if runs.success and runs.success.at > time.time() - LONG_S and runs.lately >= max(1, CHANGE_FACTOR * runs.usual):
            statement = f"{name} has become slow, and tasks wait: its last run took {show_duration(runs.success.took)}"
            usual = f"It usually takes {show_duration(max(0.1, runs.usual))}{' or less' if runs.usual < 0.1 else ''}"
            to_do = f"{usual}. Check what it calls, and what has changed, before you add workers or raise a limit"
            if worker := overloaded.get(runs.success.worker):
                to_do += f". The machine of {worker} is overloaded: its load is at least twice its cores"
            yield Problem(level, Kind.SLOW_TASK, statement, to_do, found.path, "kind", name)


def _check_slots(found: Namespace, queues: Sequence[Queue], level: Level) -> Iterator[Problem]:
    for queue in queues:
        if (report := queue.report) is not None and report.slots < SLOTS_SHARE_MIN * report.usual_slots:
            slots = f"{plural(report.slots, 'slot', 'slots')} instead of {report.usual_slots:,}"
            waiting = plural(report.messages, "message waits", "messages wait")
            statement = f"The workers of the queue {queue.name} have {slots}, and {waiting}"
            left = first_names([f"{worker.name} with {worker.concurrency:,}" for worker in queue.workers])
            to_do = f"That changed {ago(report.slots_since)} ago, and has left {left}. Start workers, or check their `-c` and `-Q`"
            yield Problem(level, Kind.FEWER_SLOTS, statement, to_do, found.path, "workers")


def _check_calls(found: Namespace, start: float, level: Level) -> Iterator[Problem]:
    """Compare the calls since `start` with those of the hour before."""
    now, before, since = time.time(), Counter[str](), Counter[str]()
    earliest = max(start - REPORTED_S, min((history.since for history in found.histories.values()), default=now))
    for record in found.records_since(earliest):
        if (called := record.deliveries[0].sent or record.deliveries[0].first) > earliest:
            (since if called > start else before)[record.name] += 1
    for history in found.histories.values():
        since.update(sent.name for sent in history.arrivals.unreceived.values() if sent.at > start)
    for name, number in since.most_common(1) if start - earliest >= MEASURE_S else ():
        usual = before[name] * (now - start) / (start - earliest)
        if number >= max(CALLS_MIN, CHANGE_FACTOR * usual):
            caller = found.describe_caller(name)
            statement = f"{name} is called far more often than before{',' if caller else ''}{caller}, and tasks wait"
            to_do = (
                f"There were at least {number:,} calls in the last {ago(start)}, instead of about {usual:,.0f}. If that is meant, "
                "add workers, or give it a queue of its own"
            )
            yield Problem(level, Kind.MORE_CALLS, statement, to_do, found.path, "kind", name)
