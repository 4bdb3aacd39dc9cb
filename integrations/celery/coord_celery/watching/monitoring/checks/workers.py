"""Tasks that a worker keeps for long, and workers that freeze or restart."""

import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter

from coord_celery.watching.monitoring.checks.keys import free_key_of, terminate_command
from coord_celery.watching.monitoring.history import TaskRecord
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import LATE_S, LONG_S, Kind, Level, Problem, ago, first_names, sentences
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import PENDING, State, TaskInfo
from coord_celery.watching.reports.outcomes import Runs
from coord_celery.worker.membership import IDLE, LongTask, WorkerInfo
from coord_core.text import command_line, plural, show_duration

#: A task is reported if it runs this many times longer than usual.
SLOWER = 10
#: A worker is reported if it has ended this many times within `LONG_S`.
RESTARTS = 3

_PREFETCH_LESS = (
    "give it a queue of its own, or use `worker_prefetch_multiplier=1` with `acks_late`: no other worker can take prefetched tasks"
)


def check_long_tasks(namespace: Namespace) -> Iterator[Problem]:
    """Report the oldest task of each worker if it has run `SLOWER` times longer than usual, plus `LATE_S`.

    That is a notice, and a warning after `LONG_S`.  A task that has never succeeded is reported after `LONG_S`, and stays a notice.

    The worker is *blocked* if all its slots have long tasks, and other tasks wait for it.  That is always a warning.  A task that
    has never succeeded is then reported after `LATE_S`.
    """
    runs_by_kind = namespace.snapshot.runs_by_kind
    missed_run_ids = _latest_missed_run_ids(namespace)
    stalled_messages = _count_stalled_messages(namespace)

    for worker in _workers_of(namespace):
        task = worker.long_task
        if task is None:
            continue

        blocked_count = 0
        if task.fills_pool:
            blocked_count = task.prefetched + stalled_messages[worker.id]

        runs = runs_by_kind.get(task.name, Runs())
        allowed_s = LONG_S
        if runs.success or blocked_count:
            allowed_s = LATE_S + SLOWER * runs.longest
        if time.time() - task.since < allowed_s:
            continue

        problem = _long_task(worker, task, runs, namespace)
        if blocked_count:
            yield _as_blocked_worker(problem, worker, task, blocked_count, namespace)
        elif task.id not in missed_run_ids:
            yield problem


def _workers_of(namespace: Namespace) -> list[WorkerInfo]:
    """Return the workers whose reports are up to date."""
    return [worker.info for worker in namespace.snapshot.workers if worker.info is not None and not worker.is_silent]


def _latest_missed_run_ids(namespace: Namespace) -> set[str]:
    """Return the task id of each missed entry's latest run, which `periodic.py` reports."""
    task_ids = set[str]()
    for states in namespace.entries.values():
        for state in states:
            if state.is_missed and state.run:
                task_ids.add(state.run.task_id)
    return task_ids


def _count_stalled_messages(namespace: Namespace) -> Counter[str]:
    """Count, by the id of each worker, the messages in those of its queues that have not got shorter for `LATE_S`."""
    messages = Counter[str]()
    for app in namespace.apps:
        for queue in app.queues:
            if queue.report and queue.stalled_s >= LATE_S:
                messages.update({worker.id: queue.report.messages for worker in queue.workers})
    return messages


def _long_task(worker: WorkerInfo, task: LongTask, runs: Runs, namespace: Namespace) -> Problem:
    level: Level = "notice"
    if runs.success and task.since < time.time() - LONG_S:
        level = "warning"

    statement = f"{task.name} has run for {ago(task.since)} on {worker.name}"
    to_do = "It has never succeeded"
    if runs.success:
        to_do = f"It usually takes up to {show_duration(max(1.0, runs.longest))}"
    if worker.is_stopping:
        to_do += f", and {worker.name} cannot shut down before it ends"
    details = f"{to_do}. Its id is {task.id}"
    to_do += f". If it hangs, stop it: {terminate_command(task.id)}"

    repair = free_key_of(task.id, namespace)
    problem = Problem(level, Kind.LONG_TASK, statement, to_do, namespace.path, about="kind", subject=task.name, repair=repair)
    return replace(problem, advice_group=(task.name,), details=details)


def _as_blocked_worker(problem: Problem, worker: WorkerInfo, task: LongTask, blocked_count: int, namespace: Namespace) -> Problem:
    """Extend the problem of a long task with the tasks that wait behind it."""
    statement = f"{problem.statement}, which has no slot left: {plural(blocked_count, 'task waits', 'tasks wait')}"
    remedy = "start more workers"
    if task.prefetched:
        statement += f", {task.prefetched:,} of them prefetched by it"
        remedy = _PREFETCH_LESS

    behind = ""
    other_kinds = [name for name in _kinds_waiting_for(worker, namespace) if name != task.name]
    if other_kinds:
        calls = [name + namespace.describe_caller(name) for name in other_kinds]
        behind = f"Behind it are calls of {first_names(calls)}"
    return replace(
        problem,
        level="warning",
        kind=Kind.BLOCKED_WORKER,
        statement=statement,
        to_do=sentences(f"{problem.to_do}, and give it a `time_limit`. If not, {remedy}", behind),
        advice_group=(task.name, remedy),
        details=sentences(problem.details, behind),
    )


def _kinds_waiting_for(worker: WorkerInfo, namespace: Namespace) -> list[str]:
    """Return the names of the tasks that wait in a worker or in its queues, the most frequent first."""
    received = (task for task in namespace.tasks if task.is_in_worker and task.worker == worker.name)
    counts = Counter(task.name for task in received if task.state in PENDING)
    for history in namespace.histories.values():
        counts.update(sent.name for sent in history.arrivals.unreceived.values() if sent.queue in worker.queues)
    return [name for name, _ in counts.most_common()]


def check_held_tasks(namespace: Namespace, blocking_kinds: Collection[str]) -> Iterator[Problem]:
    """Report tasks that a worker has received, and has not started `LATE_S` after they were due.  Needs events.

    That is a notice, and a warning after `LONG_S`.  It is an error if the worker is idle, unless Celery's `rate_limit` explains the
    wait and no queue has messages.

    `blocking_kinds`: the tasks that are already reported for taking all slots of a worker.
    """
    workers = {worker.name: worker for worker in _workers_of(namespace)}
    has_backlog = _has_backlog(namespace)
    received = (task for task in namespace.tasks if task.is_in_worker)
    for name, tasks in grouped(received, attrgetter("worker")).items():
        worker = workers.get(name)
        if worker is None or worker.is_stopping:
            continue
        if worker.long_task and worker.long_task.name in blocking_kinds:
            continue
        yield from _check_received_tasks(worker, tasks, namespace, has_backlog=has_backlog)


def _has_backlog(namespace: Namespace) -> bool:
    for app in namespace.apps:
        for queue in app.queues:
            if queue.report and queue.report.messages:
                return True
    return False


def _check_received_tasks(
    worker: WorkerInfo, tasks: Sequence[TaskInfo], namespace: Namespace, *, has_backlog: bool
) -> Iterator[Problem]:
    late_before = time.time() - LATE_S
    held = [task for task in tasks if task.state in PENDING and _ready_since(task) < late_before]
    if not held:
        return

    oldest = min(held, key=_ready_since)
    since = _ready_since(oldest)
    running = Counter(task.name for task in tasks if task.state is State.RUNNING)
    level: Level = "warning" if since < time.time() - LONG_S else "notice"
    statement = f"{worker.name} has received {oldest.name}, and has not started it for {ago(since)}"

    if rate := _rate_limit_of(namespace.record_of(oldest.id)):
        statement += f": its `rate_limit` is {rate}"
        command = command_line("celery -A APP control rate_limit", oldest.name, "0")
        advice = f"They can keep the worker from taking other tasks. `{command}` lifts the limit"
        if worker.activity == IDLE and has_backlog:
            level = "error"
    elif worker.activity == IDLE:
        statement += ", although it runs no task"
        advice = "Its pool may fail to start processes, or its clock may be wrong. Look at its log, and restart it"
        level = "error"
    elif running and not has_backlog:  # with a backlog, the queue's problem says the same
        name, _ = running.most_common(1)[0]
        statement += f": {name} keeps its {plural(worker.concurrency, 'slot')} busy"
        advice = f"If that task is long, {_PREFETCH_LESS}"
    else:
        return

    details = f"{plural(len(held), 'task is', 'tasks are')} late there"
    problem = Problem(level, Kind.HELD, statement, sentences(details, advice), namespace.path, about="task", subject=oldest.id)
    yield replace(problem, advice_group=(oldest.name, advice), details=details)


def _ready_since(task: TaskInfo) -> float:
    return max(task.since, task.due)


def _rate_limit_of(record: TaskRecord | None) -> str:
    if record is None or not record.deliveries:
        return ""
    return record.deliveries[-1].rate_limit


def check_freezes(namespace: Namespace) -> Iterator[Problem]:
    """Warn for `LONG_S` after a worker's main process has stood still for `reports.activity.FROZEN_S`."""
    for worker in _workers_of(namespace):
        freeze = worker.freeze
        if freeze is None or freeze.until <= time.time() - LONG_S:
            continue

        statement = f"The worker {worker.name} was frozen for {show_duration(freeze.seconds)}, until {ago(freeze.until)} ago"
        to_do = "Check whether its machine was paused, swaps, or is short of CPU"
        if worker.pool != "prefork" and freeze.task:
            statement += f", after it had started {freeze.task}"
            to_do = f"In the pool `{worker.pool}`, one task that does not yield can stop all others. Give it a prefork worker"
        yield Problem("warning", Kind.FROZEN, statement, to_do, namespace.path, about="workers")


def check_restarts(namespace: Namespace) -> Iterator[Problem]:
    """Warn if workers with the same name have ended `RESTARTS` times within `LONG_S`.  Needs events."""
    since = time.time() - LONG_S
    ended = (worker for worker in namespace.former_workers if worker.id and worker.last > since)
    for name, workers in grouped(ended, attrgetter("name")).items():
        if len(workers) < RESTARTS:
            continue

        endings = {"shut down" if worker.status == "worker-offline" else "died" for worker in workers}
        how = " or ".join(sorted(endings))
        statement = f"The worker {name} restarts again and again: it has {how} {len(workers)} times in {ago(workers[-1].last)}"
        to_do = "Look at the end of its log, at its use of memory, and at the health check of whatever starts it"
        yield Problem("warning", Kind.RESTARTS, statement, to_do, namespace.path, about="workers")
