"""Tasks that a worker keeps for long, and workers that have died."""

import time
from collections import Counter
from collections.abc import Iterator
from operator import attrgetter

from coord_celery.monitoring.checks.keys import free_key_of, terminate_command
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import (
    LATE_S,
    LONG_S,
    Kind,
    Level,
    Problem,
    ago,
    plural,
)
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import State
from coord_celery.paths import WORKFLOW_TASK
from coord_celery.reports.outcomes import Runs
from coord_core.text import show_duration

#: A task is reported if it runs this many times longer than usual.
SLOWER = 10
#: A worker is reported if it keeps this many tasks of a kind for their ETA, and starts none.
DELAYED_TASKS_MIN = 3
#: A dead worker is reported until it is back, or until another worker has started and the dead one's last event is this many
#: seconds old.
DIED_S = 3600.0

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
            statement += f", {task.prefetched:,} of them prefetched by it" if task.prefetched else ""
            yield Problem("warning", Kind.BLOCKED_WORKER, statement, to_do, found.path, "kind", task.name, repair)
        else:
            yield Problem(level, Kind.LONG_TASK, statement, to_do, found.path, "kind", task.name, repair)


def check_delayed_tasks(found: Namespace) -> Iterator[Problem]:
    delayed = (each.info.delayed for each in found.snapshot.workers if each.info is not None and each.info.delayed is not None)
    for name, of_workers in grouped(delayed, attrgetter("name")).items():
        number, eta = sum(each.number for each in of_workers), min(each.eta for each in of_workers)
        since, success = min(each.since for each in of_workers), found.snapshot.runs_by_kind.get(name, Runs()).success
        if number >= DELAYED_TASKS_MIN and (success is None or success.at < time.time() - LATE_S):
            first = show_duration(max(0, round(eta - time.time())))
            statement = f"At least {number:,} tasks of {name} wait in workers for their ETA, the first for {first} more"
            to_do = f"They came in the last {ago(since)}. If that is not meant, check `countdown`, and the time zone of `eta`"
            yield Problem("notice", Kind.DELAYED, statement, to_do, found.path, "kind", name)


def check_lost_tasks(found: Namespace) -> Iterator[Problem]:
    now = time.time()
    recent = (task for task in found.tasks if task.state is State.LOST and task.since > now - RECENT_S)
    lost = grouped((task for task in recent if task.name != WORKFLOW_TASK or not task.other), attrgetter("worker"))
    for worker, tasks in lost.items():
        last = max(task.since for task in tasks)
        statement = f"{plural(len(tasks), 'task was', 'tasks were')} lost with the worker {worker}"
        to_do = (
            f"Its last event was {ago(last)} ago. Tasks with `acks_late`, and those that it had prefetched, come again by "
            "themselves, with Redis after its `visibility_timeout`. If it is dead, and not only frozen or cut off, check what the "
            "others have done, and call them again"
        )
        back = [
            each.since for each in found.snapshot.workers if each.info and each.info.name == worker and (each.since or 0) > last
        ]
        if not back or (back[0] or 0) > now - DIED_S:
            yield Problem("notice" if back else "warning", Kind.LOST_TASKS, statement, to_do, found.path, "state", State.LOST)
    named = {*lost, *(worker.info.name for worker in found.snapshot.workers if worker.info is not None)}
    replaced = min(now - DIED_S, max((worker.since or 0 for worker in found.snapshot.workers), default=0))
    for former in found.former_workers:
        if former.id and former.status == "worker-online" and former.last > replaced and former.name not in named:
            statement = f"The worker {former.name} is gone without a shutdown"
            to_do = f"Its last event was {ago(former.last)} ago. Look at its log, and start it again"
            yield Problem("warning", Kind.WORKER_GONE, statement, to_do, found.path, "workers")
        named.add(former.name)
