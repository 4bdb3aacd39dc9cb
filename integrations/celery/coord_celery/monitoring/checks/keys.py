"""Keys of singleton tasks that keep other calls from running."""

import math
import time
from collections.abc import Iterator
from operator import attrgetter

from coord_celery.monitoring.checks.waits import gate_text
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LATE_S, LONG_S, Kind, Level, Problem, Repair, ago, plural
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import State, TaskInfo
from coord_celery.publishing.sent_again import PAUSE_S
from coord_celery.reports.queues import MEASURE_S
from coord_core.text import command_line

#: A debounced task is reported if it has been put off for this many times its `debounce`.
DEBOUNCES_MAX = 5


def check_blocked_keys(found: Namespace) -> Iterator[Problem]:
    late, stuck = time.time() - LATE_S, list[TaskInfo]()
    # A message is not taken for lost if a queue has not been empty since it was sent.
    reports = (queue.report for app in found.apps for queue in app.queues)
    empty_at = min((each.empty_at for each in reports if each is not None and each.messages), default=math.inf)
    for task in found.tasks:
        is_at_broker = task.has_key and task.state is not State.WAITING and not task.is_in_worker
        reserved = found.snapshot.reserved.get(task.id)
        if is_at_broker and reserved and found.snapshot.has_only_other_workers(project := reserved.queued.project):
            if max(task.due, task.since) < late:
                statement = f"A call of {task.name} was published to {project}, which no worker uses"
                to_do = "Give its caller the `broker_url` of the workers, and call it again. Or start a worker for that broker"
                yield Problem("warning", Kind.BROKER, statement, to_do, found.path, "task", task.id)
            continue
        if is_at_broker and empty_at < task.since + MEASURE_S:
            continue
        if is_at_broker and (max(task.due, task.since) < late or (task.duplicates and task.due < time.time())):
            stuck.append(task)
        elif task.last_duplicate > time.time() - LONG_S and task.since < late and task.state is State.RUNNING:
            statement = f"{plural(task.duplicates, 'call', 'calls')} of {_describe_call(task)} did not run"
            to_do = f"A task with this key has run for {ago(task.since)}. If it hangs, stop it: {terminate_command(task.id)}"
            yield Problem("notice", Kind.BLOCKED_KEY, statement, to_do, found.path, "task", task.id, free_key_of(task.id, found))
    for name, tasks in grouped(sorted(stuck, key=attrgetter("since")), attrgetter("name")).items():
        task = tasks[0]
        others = f", and {plural(len(tasks) - 1, 'other key', 'other keys')}" if len(tasks) > 1 else ""
        command = command_line("celery -A APP coord queue clear", name, task.key or "*")
        to_do = (
            f"Its task was queued {ago(task.since)} ago, and no worker has it. If the message is lost, the first call after "
            f"{PAUSE_S // 60} minutes sends it again; `{command}` frees the key at once. A worker of another deployment may take "
            "messages, too: `celery -A APP inspect active_queues` lists all"
        )
        repair = Repair("free", f"{found.snapshot.reserved[task.id].path.rpartition('/')[0]}/lock", task.id)
        level: Level = "warning" if task.since < late else "notice"
        statement = f"`delay()` sends nothing for {_describe_call(task)}{others}"
        yield Problem(level, Kind.BLOCKED_KEY, statement, to_do, found.path, "task", task.id, repair)


def check_debounces(found: Namespace) -> Iterator[Problem]:
    now = time.time()
    for task_id, reserved in found.snapshot.reserved.items():
        since, record = reserved.queued.since, found.record_of(task_id) if reserved.queued.due > now else None
        pause = record.deliveries[-1].endless_debounce if record and record.deliveries else 0
        if pause > 0 and since < now - max(LATE_S, DEBOUNCES_MAX * pause):
            call = gate_text(reserved.path, found.path)
            statement = f"{call} has not run for {ago(since)}: each call puts it off by its `debounce`, and calls do not stop"
            level: Level = "warning" if since < now - LONG_S else "notice"
            yield Problem(level, Kind.DELAYED, statement, "Give it a `max_wait`", found.path, "task", task_id)


def free_key_of(task_id: str, found: Namespace) -> Repair | None:
    holding = found.snapshot.holdings.get(task_id)
    return Repair("free", holding.path, task_id) if holding is not None and holding.path.endswith("/lock") else None


def terminate_command(task_id: str) -> str:
    """Return the command that terminates a task: `revoke` alone does not stop one that runs."""
    return f"`{command_line('celery -A APP control terminate SIGTERM', task_id)}`"


def _describe_call(task: TaskInfo) -> str:
    return f"{task.name} ({task.key})" if task.key else task.name
