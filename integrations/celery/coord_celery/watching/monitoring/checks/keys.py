"""Keys of singleton tasks that keep other calls from running."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from operator import attrgetter

from coord_celery.config.project import Project
from coord_celery.watching.monitoring.checks.calls import clear_command, describe_restart, misrouted_call_of, oldest_backlog_start
from coord_celery.watching.monitoring.checks.waits import gate_text
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import LATE_S, LONG_S, Kind, Level, Problem, Repair, ago, sentences
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import State, TaskInfo
from coord_celery.watching.reports.queues import MEASURE_S
from coord_core.text import command_line, plural

#: A debounced task is reported if it has been put off for this many times its `debounce`.
DEBOUNCES_MAX = 5


def check_blocked_keys(namespace: Namespace) -> Iterator[Problem]:
    """Report keys for which calls are dropped as duplicates.

    - A notice: the key's task has run for `LATE_S`, and a call was dropped within the last `LONG_S`.
    - A warning: no worker has received the task `LATE_S` after it was due.  Its message is lost, or is at a broker without workers.

    If calls were dropped for a message that seems lost, it is reported as soon as it is due: as a notice until it is `LATE_S` old.
    """
    late_before = time.time() - LATE_S
    empty_at = oldest_backlog_start(namespace)
    lost = list[TaskInfo]()
    for task in namespace.tasks:
        if _is_at_broker(task):
            is_late = max(task.due, task.since) < late_before
            project = _project_without_workers(task, namespace)
            if project is not None:
                if is_late:
                    yield _wrong_broker(task, project, namespace)
                continue
            if empty_at < task.since + MEASURE_S:
                continue  # its message may be in a queue that has not been empty since it was sent
            if misrouted_call_of(task, namespace) is not None:
                continue  # `check_lost_calls` names its queue
            if is_late or task.is_due_with_duplicates:
                lost.append(task)
                continue

        if _blocks_calls_while_running(task, late_before):
            yield _key_of_running_task(task, namespace)

    lost.sort(key=attrgetter("since"))
    for tasks in grouped(lost, attrgetter("name")).values():
        yield _keys_of_lost_messages(tasks, namespace, late_before)


def _is_at_broker(task: TaskInfo) -> bool:
    """Return whether a task has reserved its key, and neither a worker nor the cluster has its message."""
    if task.is_in_worker or task.state is State.WAITING:
        return False
    return task.has_key


def _project_without_workers(task: TaskInfo, namespace: Namespace) -> Project | None:
    """Return the project to which the task was published, if all workers belong to other projects."""
    reserved = namespace.snapshot.reserved.get(task.id)
    if reserved and namespace.snapshot.has_only_other_workers(reserved.queued.project):
        return reserved.queued.project
    return None


def _blocks_calls_while_running(task: TaskInfo, late_before: float) -> bool:
    if task.state is not State.RUNNING:
        return False
    return task.since < late_before and task.last_duplicate > time.time() - LONG_S


def _wrong_broker(task: TaskInfo, project: Project, namespace: Namespace) -> Problem:
    statement = f"A call of {task.name} was published to {project}, which no worker uses"
    to_do = "Give its caller the `broker_url` of the workers, and call it again. Or start a worker for that broker"
    return Problem(
        "warning", Kind.BROKER, statement, to_do, namespace.path, about="task", subject=task.id, advice_group=(task.name,)
    )


def _key_of_running_task(task: TaskInfo, namespace: Namespace) -> Problem:
    statement = f"{plural(task.duplicates, 'call')} of {_describe_call(task)} did not run"
    to_do = f"A task with this key has run for {ago(task.since)}. If it hangs, stop it: {terminate_command(task.id)}"
    repair = free_key_of(task.id, namespace)
    problem = Problem("notice", Kind.BLOCKED_KEY, statement, to_do, namespace.path, about="task", subject=task.id, repair=repair)
    return replace(problem, advice_group=(task.name,), details=f"The task {task.id} has run for {ago(task.since)}")


def _keys_of_lost_messages(tasks: Sequence[TaskInfo], namespace: Namespace, late_before: float) -> Problem:
    """Return one problem for tasks of one kind.  It describes the first, which is the oldest."""
    task, *others = tasks
    statement = f"`delay()` sends nothing for {_describe_call(task)}"
    if others:
        at_least = "at least " if State.QUEUED in namespace.snapshot.cut_states else ""
        statement += f", and {at_least}{plural(len(others), 'other key')}"

    to_do = (
        f"Its task was queued {ago(task.since)} ago, and no worker has it. If the message is lost, a later call has it sent "
        f"again within about a minute; {clear_command(task)} frees the key at once. Also check that its queue has a "
        "worker, and none of another deployment: `celery -A APP inspect active_queues` lists all"
    )
    to_do = sentences(describe_restart(namespace, after=task.since), to_do)

    key_path, _, _ = namespace.snapshot.reserved[task.id].path.rpartition("/")
    repair = Repair("free", f"{key_path}/lock", task.id)
    level: Level = "warning" if task.since < late_before else "notice"
    return Problem(level, Kind.BLOCKED_KEY, statement, to_do, namespace.path, about="task", subject=task.id, repair=repair)


def check_debounces(namespace: Namespace) -> Iterator[Problem]:
    """Report tasks with a `debounce` and no `max_wait` that new calls keep putting off.

    A task is reported after `DEBOUNCES_MAX` times its `debounce`, and at least `LATE_S`.  It is a warning after `LONG_S`.
    """
    now = time.time()
    debounces = dict(chain.from_iterable(report.endless_debounces for report in namespace.snapshot.reports.values()))
    for task_id, reserved in namespace.snapshot.reserved.items():
        if reserved.next_call != "joins" or reserved.queued.due <= now:
            continue

        debounce_s = debounces.get(reserved.resource.task, 0)
        since = reserved.queued.since
        if debounce_s > 0 and since < now - max(LATE_S, DEBOUNCES_MAX * debounce_s):
            call = gate_text(reserved.path, namespace.path)
            statement = f"{call} has not run for {ago(since)}: each call puts it off by its `debounce`, and calls do not stop"
            level: Level = "warning" if since < now - LONG_S else "notice"
            problem = Problem(level, Kind.DELAYED, statement, "Give it a `max_wait`", namespace.path, about="task", subject=task_id)
            yield replace(problem, advice_group=(reserved.resource.task,))


def free_key_of(task_id: str, namespace: Namespace) -> Repair | None:
    """Return the repair that frees a task's key, if the task holds its lock."""
    holding = namespace.snapshot.holdings.get(task_id)
    if holding is None or not holding.path.endswith("/lock"):
        return None
    return Repair("free", holding.path, task_id)


def terminate_command(task_id: str) -> str:
    """Return the command that terminates a task: `revoke` alone does not stop one that runs."""
    return f"`{command_line('celery -A APP control terminate SIGTERM', task_id)}`"


def _describe_call(task: TaskInfo) -> str:
    return f"{task.name} ({task.shown_key})" if task.key else task.name
