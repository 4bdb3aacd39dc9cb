"""Workers that have died, and the tasks that were lost with them.

Rule: one death is one problem.  A worker that has lost tasks is reported only through them, so its report ends with theirs.
"""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from operator import attrgetter

from coord_celery.cluster.paths import APPS, WORKFLOW_TASK
from coord_celery.watching.monitoring.checks.calls import oldest_backlog_start
from coord_celery.watching.monitoring.history import SeenWorker
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import REPORTED_S, Kind, Problem, Repair, ago, first_names, sentences
from coord_celery.watching.monitoring.states import RECENT_S, REDELIVERED
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import State, TaskInfo
from coord_core.text import command_line, plural

_REDELIVERY = (
    "Redis redelivers a message when its worker's lease has expired, but that of a plain task only after its `visibility_timeout`, "
    "unless `coord_redeliver_after` is set"
)


def reported_losses(namespace: Namespace) -> list[TaskInfo]:
    """Return the lost tasks whose report has not ended, the latest first."""
    records = namespace.snapshot.losses.records
    lost = [task for task in namespace.tasks if task.state is State.LOST]
    recorded = [task for task in lost if task.id in records]
    from_events = [task for task in lost if task.id not in records and _is_still_reported(task, namespace)]
    return sorted([*recorded, *_without_repeated(from_events, namespace)], key=attrgetter("since"), reverse=True)


def _is_still_reported(task: TaskInfo, namespace: Namespace) -> bool:
    """For a task without a record: until `REPORTED_S` after a worker with the same name is back, and at most for `RECENT_S`."""
    if task.name == WORKFLOW_TASK and task.other:
        return False  # the step that has ended it is reported
    if task.id in namespace.snapshot.losses.dismissed or task.since <= time.time() - RECENT_S:
        return False
    back_at = _restart_time(task.worker, namespace, after=task.since)
    return back_at is None or back_at > time.time() - REPORTED_S


def _restart_time(worker_name: str, namespace: Namespace, *, after: float) -> float | None:
    for worker in namespace.snapshot.workers:
        if worker.info is None or worker.info.name != worker_name:
            continue
        if worker.since and worker.since > after:
            return worker.since
    return None


def _without_repeated(lost: Sequence[TaskInfo], namespace: Namespace) -> Sequence[TaskInfo]:
    """Leave out the tasks whose work has been started again, with success."""
    names = {task.name for task in lost}
    if not names:
        return lost

    repeated_at = dict[tuple[str, str | int], float]()
    for task in namespace.tasks:
        if task.state is not State.SUCCEEDED or task.name not in names:
            continue
        if work := _work_of(task, namespace):
            repeated_at[task.name, work] = max(repeated_at.get((task.name, work), 0), task.since - (task.runtime or 0))
    return [task for task in lost if repeated_at.get((task.name, _work_of(task, namespace)), 0) <= task.since]


def _work_of(task: TaskInfo, namespace: Namespace) -> str | int:
    """Return what the calls of one kind share if they do the same work: their key, or else their arguments.  0: not known."""
    if task.key:
        return task.key
    record = namespace.record_of(task.id)
    return 0 if record is None else record.fingerprint


def check_deaths(namespace: Namespace) -> Iterator[Problem]:
    """Warn about lost tasks until a later run has done their work or an operator dismisses them, and about workers that have died.

    Without events, only tasks that held a lock or a permit are found.  Any other task seems lost while its worker is cut off from
    the cluster, or if its worker was killed before it could record the task's end.
    """
    lost_by_worker = grouped(reported_losses(namespace), attrgetter("worker"))
    yield from _check_unread(namespace)
    for name, tasks in lost_by_worker.items():
        yield _lost_tasks(name, tasks, namespace)

    gone = {worker.name: worker for worker in _gone_workers(namespace) if worker.name not in lost_by_worker}
    returning = grouped((task for task in namespace.tasks if task.detail == REDELIVERED), attrgetter("worker"))
    for name, worker in gone.items():
        yield _gone_worker(worker, returning.get(name, ()), namespace)
    for name, tasks in returning.items():
        if name not in gone:
            yield _returning_tasks(name, tasks, namespace)

    is_told = bool(lost_by_worker or gone or returning)
    if namespace.snapshot.losses.has_doubts and not is_told:
        yield _silent_worker(namespace)


def _silent_worker(namespace: Namespace) -> Problem:
    statement = "A worker's session has ended while it ran tasks"
    to_do = "The worker is dead or cut off. If it is not back within `coord_session_ttl`, this report names it and its tasks"
    return Problem("warning", Kind.WORKER_GONE, statement, to_do, namespace.path, about="workers")


def _check_unread(namespace: Namespace) -> Iterator[Problem]:
    unread = namespace.snapshot.losses.unread
    if unread:
        statement = f"{plural(unread, 'more task was', 'more tasks were')} lost than the list shows"
        to_do = "They appear when the listed ones are dismissed"
        repair = Repair("dismiss", namespace.path + APPS)
        yield Problem(
            "warning", Kind.LOST_TASKS, statement, to_do, namespace.path, about="state", subject=State.LOST, repair=repair
        )


def _lost_tasks(worker_name: str, tasks: Sequence[TaskInfo], namespace: Namespace) -> Problem:
    names = _names_of(tasks)
    statement = f"{plural(len(tasks), 'task was', 'tasks were')} lost with the worker {worker_name}"
    details = f"It was running {names}. Its session ended {ago(tasks[0].since)} ago"
    advice = f"Check what the runs of {names} have done, and call them again"
    if len(tasks) == 1:
        details += f". The task's id is {tasks[0].id}"
        advice = f"Check what {names} has done, and call it again"

    records = namespace.snapshot.losses.records
    if any(task.id not in records for task in tasks):
        advice += ", unless the worker is only frozen or cut off"
    if any(not records[task.id].is_announced for task in tasks if task.id in records):
        details += ". Callers get an error as soon as a worker of the app runs"

    command = command_line("celery -A APP coord dismiss", options={"--worker": worker_name})
    to_do = sentences(details, advice, f"This report ends when the same call has succeeded, or with `{command}`")
    repair = Repair("dismiss", namespace.path + APPS, worker_name)
    problem = Problem("warning", Kind.LOST_TASKS, statement, to_do, namespace.path, about="state", subject=State.LOST)
    return replace(problem, repair=repair, advice_group=(names,), details=details)


def _names_of(tasks: Sequence[TaskInfo]) -> str:
    return first_names(sorted({task.name or "a task" for task in tasks}))


def _gone_workers(namespace: Namespace) -> Iterator[SeenWorker]:
    """Yield the workers that have ended without a shutdown, and have lost no task.  Needs events.

    A worker counts until it is back, or until another worker has started and `REPORTED_S` have passed since the death.  None does
    with `--without-heartbeat`, because the events then do not tell a shutdown from a death.
    """
    workers = namespace.snapshot.workers
    latest_start = max((worker.since or 0 for worker in workers), default=0)
    replaced_before = min(time.time() - REPORTED_S, latest_start)
    skipped_names = {worker.info.name for worker in workers if worker.info is not None}
    lost_counts = namespace.count_lost_tasks()

    for former in namespace.former_workers:
        if former.name in skipped_names:
            continue
        skipped_names.add(former.name)  # only the latest worker with each name counts

        has_died = bool(former.id) and former.status == "worker-online"
        has_lost_tasks = former.has_lost_tasks or former.id in lost_counts
        if has_died and not has_lost_tasks and former.last > replaced_before:
            yield former


def _gone_worker(worker: SeenWorker, returning: Sequence[TaskInfo], namespace: Namespace) -> Problem:
    statement = f"The worker {worker.name} is gone without a shutdown"
    to_do = f"Its last event was {ago(worker.last)} ago. Look at its log, and start it again"
    if oldest_backlog_start(namespace) < math.inf:
        to_do += ". If it has shut down while coord was down, its last events wait in the broker for another worker"
    if returning:
        to_do = sentences(to_do, _describe_redelivery(returning))
    return Problem("warning", Kind.WORKER_GONE, statement, to_do, namespace.path, about="workers")


def _returning_tasks(worker_name: str, tasks: Sequence[TaskInfo], namespace: Namespace) -> Problem:
    statement = f"{plural(len(tasks), 'task')} of the dead worker {worker_name} will run again"
    return Problem("notice", Kind.WORKER_GONE, statement, _describe_redelivery(tasks), namespace.path, about="workers")


def _describe_redelivery(tasks: Sequence[TaskInfo]) -> str:
    return sentences(f"Because of `acks_late`, {_names_of(tasks)} will run again without a new call", _REDELIVERY)
