"""Tasks that a worker keeps for long, and workers that have died."""

import time
from collections import Counter
from collections.abc import Collection, Iterator
from operator import attrgetter

from coord_celery.monitoring.checks.keys import free_key_of, terminate_command
from coord_celery.monitoring.history import TaskRecord
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LATE_S, LONG_S, REPORTED_S, Kind, Level, Problem, ago, first_names, plural
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import PENDING, State
from coord_celery.paths import WORKFLOW_TASK
from coord_celery.reports.outcomes import Runs
from coord_celery.worker.membership import IDLE, WorkerInfo
from coord_core.text import command_line, show_duration

#: A task is reported if it runs this many times longer than usual.
SLOWER = 10
#: A worker is reported if it has ended this many times within `LONG_S`.
RESTARTS = 3

_PREFETCH_LESS = (
    "give it a queue of its own, or use `worker_prefetch_multiplier=1` with `acks_late`: no other worker can take prefetched tasks"
)


def check_long_tasks(found: Namespace) -> Iterator[Problem]:
    kinds, now = found.snapshot.runs_by_kind, time.time()
    periodic = {state.run.task_id for states in found.entries.values() for state in states if state.is_missed and state.run}
    queued = Counter[str]()
    for queue in (queue for app in found.apps for queue in app.queues):
        queued.update({worker.id: queue.report.messages for worker in queue.workers if queue.report and queue.stalled_s >= LATE_S})
    for worker in (each.info for each in found.snapshot.workers if each.info is not None):
        if (task := worker.long_task) is None:
            continue
        runs, blocked = kinds.get(task.name, Runs()), (task.prefetched + queued[worker.id]) * task.fills_pool
        usual_s = LATE_S + SLOWER * runs.longest if runs.success or blocked else LONG_S
        if now - task.since < usual_s or (task.id in periodic and not blocked):
            continue
        usual = f"It usually takes up to {show_duration(max(1.0, runs.longest))}" if runs.success else "It has never succeeded"
        stopping = f", and {worker.name} cannot shut down before it ends" if worker.is_stopping else ""
        to_do = f"{usual}{stopping}. If it hangs, stop it: {terminate_command(task.id)}"
        level: Level = "warning" if runs.success and task.since < now - LONG_S else "notice"
        statement, repair = f"{task.name} has run for {ago(task.since)} on {worker.name}", free_key_of(task.id, found)
        if blocked:
            statement += f", which has no slot left: {plural(blocked, 'task waits', 'tasks wait')}"
            to_do += f", and give it a `time_limit`. If not, {_PREFETCH_LESS if task.prefetched else 'start more workers'}"
            to_do += _describe_waiting(found, worker, task.name)
            statement += f", {task.prefetched:,} of them prefetched by it" if task.prefetched else ""
            yield Problem("warning", Kind.BLOCKED_WORKER, statement, to_do, found.path, "kind", task.name, repair)
        else:
            yield Problem(level, Kind.LONG_TASK, statement, to_do, found.path, "kind", task.name, repair)


def _describe_waiting(found: Namespace, worker: WorkerInfo, blocking: str) -> str:
    """Return a sentence with the other kinds that wait for a worker, and their callers."""
    names = Counter(task.name for task in found.tasks if task.state in PENDING and task.is_in_worker and task.worker == worker.name)
    for history in found.histories.values():
        names.update(sent.name for sent in history.arrivals.unreceived.values() if sent.queue in worker.queues)
    kinds = [name + found.describe_caller(name) for name, _ in names.most_common() if name != blocking]
    return f". Behind it are calls of {first_names(kinds)}" if kinds else ""


def check_held_tasks(found: Namespace, blocking: Collection[str]) -> Iterator[Problem]:
    """Report tasks that a worker has received, and has not started although they are due.

    `blocking`: the kinds that are reported for taking all slots of a worker.
    """
    late, workers = time.time() - LATE_S, {each.info.name: each.info for each in found.snapshot.workers if each.info is not None}
    has_backlog = any(queue.report and queue.report.messages for app in found.apps for queue in app.queues)
    for name, tasks in grouped((task for task in found.tasks if task.is_in_worker), attrgetter("worker")).items():
        worker, held = workers.get(name), [task for task in tasks if task.state in PENDING and max(task.since, task.due) < late]
        if not held or worker is None or worker.is_stopping or (worker.long_task and worker.long_task.name in blocking):
            continue
        task, running = (
            min(held, key=lambda each: max(each.since, each.due)),
            [each.name for each in tasks if each.state is State.RUNNING],
        )
        since, record = max(task.since, task.due), found.record_of(task.id)
        rate = record.deliveries[-1].rate_limit if record and record.deliveries else ""
        if rate:
            cause, command = f": its `rate_limit` is {rate}", command_line("celery -A APP control rate_limit", task.name, "0")
            advice = f"They can keep the worker from taking other tasks. `{command}` lifts the limit"
        elif worker.activity == IDLE:
            cause = ", although it runs no task"
            advice = "Its pool may fail to start processes, or its clock may be wrong. Look at its log, and restart it"
        elif running and not has_backlog:  # otherwise the queue's problem says the same
            cause = f": {max(running, key=running.count)} keeps its {plural(worker.concurrency, 'slot', 'slots')} busy"
            advice = f"If that task is long, {_PREFETCH_LESS}"
        else:
            continue
        is_stalled = worker.activity == IDLE and (has_backlog or not rate)
        level: Level = "error" if is_stalled else "warning" if since < time.time() - LONG_S else "notice"
        statement = f"{name} has received {task.name}, and has not started it for {ago(since)}{cause}"
        to_do = f"{plural(len(held), 'task is', 'tasks are')} late there. {advice}"
        yield Problem(level, Kind.HELD, statement, to_do, found.path, "task", task.id)


def check_freezes(found: Namespace) -> Iterator[Problem]:
    for worker in (each.info for each in found.snapshot.workers if each.info is not None):
        if (freeze := worker.freeze) is not None and freeze.until > time.time() - LONG_S:
            statement = f"The worker {worker.name} was frozen for {show_duration(freeze.seconds)}, until {ago(freeze.until)} ago"
            to_do = "Check whether its machine was paused, swaps, or is short of CPU"
            if worker.pool != "prefork" and freeze.task:
                statement += f", after it had started {freeze.task}"
                to_do = f"In the pool `{worker.pool}`, one task that does not yield can stop all others. Give it a prefork worker"
            yield Problem("warning", Kind.FROZEN, statement, to_do, found.path, "workers")


def check_restarts(found: Namespace) -> Iterator[Problem]:
    ended = (each for each in found.former_workers if each.id and each.last > time.time() - LONG_S)
    for name, lives in grouped(ended, attrgetter("name")).items():
        if len(lives) >= RESTARTS:
            ways = {"shut down" if life.status == "worker-offline" else "died" for life in lives}
            how = " or ".join(sorted(ways))
            statement = f"The worker {name} restarts again and again: it has {how} {len(lives)} times in {ago(lives[-1].last)}"
            to_do = "Look at the end of its log, at its use of memory, and at the health check of whatever starts it"
            yield Problem("warning", Kind.RESTARTS, statement, to_do, found.path, "workers")


def check_lost_tasks(found: Namespace) -> Iterator[Problem]:
    """A dead worker is reported until it is back, or until another worker has started and `REPORTED_S` have passed."""
    now = time.time()
    recent = (task for task in found.tasks if task.state is State.LOST and task.since > now - RECENT_S)
    lost = grouped((task for task in recent if task.name != WORKFLOW_TASK or not task.other), attrgetter("worker"))
    for worker, tasks in lost.items():
        last = max(task.since for task in tasks)
        statement = f"{plural(len(tasks), 'task was', 'tasks were')} lost with the worker {worker}"
        to_do = (
            f"It was running {first_names(sorted({task.name for task in tasks}))}, {ago(last)} ago. Tasks with `acks_late`, and "
            "those that it had prefetched, come again by themselves, with Redis after its `visibility_timeout`. Check what the "
            "other tasks have done, and call them again, unless the worker is only frozen or cut off"
        )
        back = [
            each.since for each in found.snapshot.workers if each.info and each.info.name == worker and (each.since or 0) > last
        ]
        if not back or (back[0] or 0) > now - REPORTED_S:
            all_come_again = all(_is_acknowledged_late(found.record_of(task.id)) for task in tasks)
            level: Level = "notice" if back and all_come_again else "warning"
            yield Problem(level, Kind.LOST_TASKS, statement, to_do, found.path, "state", State.LOST)
    named = {*lost, *(worker.info.name for worker in found.snapshot.workers if worker.info is not None)}
    replaced = min(now - REPORTED_S, max((worker.since or 0 for worker in found.snapshot.workers), default=0))
    for former in found.former_workers:
        if former.id and former.status == "worker-online" and former.last > replaced and former.name not in named:
            statement = f"The worker {former.name} is gone without a shutdown"
            to_do = f"Its last event was {ago(former.last)} ago. Look at its log, and start it again"
            yield Problem("warning", Kind.WORKER_GONE, statement, to_do, found.path, "workers")
        named.add(former.name)


def _is_acknowledged_late(record: TaskRecord | None) -> bool:
    return record is not None and any(each.acks_late for each in record.deliveries)
