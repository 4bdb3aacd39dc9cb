"""Why tasks do not run, and what to do.  Texts have commands in `backquotes`."""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from operator import attrgetter
from typing import Literal

from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.schedules import Entry
from coord_celery.monitoring.snapshot import Gate
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import PENDING, State, TaskInfo
from coord_celery.paths import limit_of_rate, resource_at
from coord_celery.publishing.sent_again import PAUSE_S
from coord_celery.worker.membership import WorkerInfo
from coord_core.text import command_line, show_duration

Level = Literal["error", "warning", "notice"]
_LEVELS = ("error", "warning", "notice")

#: Seconds after which a queued task, a handler, or a task that blocks other calls counts as late.
LATE_S = 30.0
#: A queue gets a warning if its oldest task has waited this many seconds.
LONG_S = 300.0
#: This many failures of a task in a row are reported at once.  Fewer failures are reported when the last one is `LATE_S` old and no
#: task of that name has succeeded since.
FAILURES = 3
#: A task is also reported if it has failed in a tenth of its last `RUNS` runs, and at least `FAILURES` times.  And it is reported
#: if it has been retried at least `RETRIES` times.
RUNS, RETRIES = 50, 5
#: A dead worker is reported until it is back, or until another worker has started and the dead one's last event is this many
#: seconds old.
DIED_S = 3600.0
#: Maximum number of problems of each kind that are reported for a namespace.
REPORTED_MAX = 5

_START_A_WORKER = "To run tasks, start a worker: `celery -A APP worker`"
_TRACEBACKS_HINT = "The console has the tracebacks"


@dataclass(frozen=True, slots=True)
class Problem:
    level: Level
    statement: str
    to_do: str
    namespace: str
    #: The kind of console page that has the details of the problem.  A task is identified by its id, a kind of task by its name,
    #: and a lock, schedule or topic by its path.
    about: Literal["task", "kind", "state", "workers", "lock", "schedule", "topic", "lot"]
    subject: str = ""


def problems_of(namespaces: Sequence[Namespace]) -> list[Problem]:
    """Return the problems, the worst first."""
    found = list[Problem]()
    for namespace in namespaces:
        for check in (
            _check_missing_workers,
            _check_schedules,
            _check_last_runs,
            _check_blocked_keys,
            _check_busy_workers,
            _check_retries,
            _check_lost_tasks,
            _check_failures,
            _check_queues,
            _check_requeued_tasks,
            _check_refused_tasks,
            _check_handlers,
        ):
            found += sorted(check(namespace), key=lambda each: _LEVELS.index(each.level))[:REPORTED_MAX]
    return sorted(found, key=lambda each: _LEVELS.index(each.level))


def _check_missing_workers(found: Namespace) -> Iterator[Problem]:
    snapshot = found.snapshot

    def has_worker(path: str) -> bool:
        """Whether a worker can run the task.  Only for a parked task is it known to which of the namespace's apps it belongs."""
        return bool(snapshot.workers) and snapshot.has_dispatcher(path)

    tasks = [task for task in found.tasks if task.state in PENDING and not has_worker(task.path)]
    number = len(tasks) + sum(each for path, each in found.unnamed.items() if not has_worker(path))
    if number:
        names = sorted({task.name for task in tasks if task.name})
        which = f" ({', '.join(names[:3])}{', …' if len(names) > 3 else ''})" if names else ""
        statement = (
            f"{_plural(number, 'task waits', 'tasks wait')}{which}, and no worker of {'its' if number == 1 else 'their'} app runs"
        )
        yield Problem("error", statement, _START_A_WORKER, found.path, "workers")


def _check_schedules(found: Namespace) -> Iterator[Problem]:
    for schedule in found.schedules:
        entries = [entry for entry in schedule.entries if not entry.inactive]
        overdue = [entry for entry in entries if entry.is_overdue]
        late = ""
        if overdue:
            others = f", and {_plural(len(overdue) - 1, 'other is', 'others are')} overdue, too" if len(overdue) > 1 else ""
            late = f"{overdue[0].name} was due {_ago(overdue[0].next or 0)} ago{others}"
        if schedule.leader is None and entries:
            statement = f"No beat runs, so {_plural(len(entries), 'periodic task is', 'periodic tasks are')} not published"
            to_do = "Start one: `celery -A APP beat -S coord`"
            yield Problem("error", f"{statement}: {late}" if late else statement, to_do, found.path, "schedule", schedule.path)
        elif overdue:
            to_do = "Check that it can reach the broker; its log says why it cannot publish"
            yield Problem("error", f"The beat does not publish: {late}", to_do, found.path, "schedule", schedule.path)


def _check_last_runs(found: Namespace) -> Iterator[Problem]:
    """Report periodic tasks that were published, and have not run."""
    since = max((history.since for history in found.histories.values()), default=0)
    is_recorded = since and all(worker.info is not None and worker.info.events_topic for worker in found.snapshot.workers)
    for path, entry in ((each.path, entry) for each in found.schedules for entry in each.entries if not entry.inactive):
        run, last = found.last_runs.get(entry.task_id), entry.last or 0
        if run is not None and run.was_sent and run.task is not None and run.task.state is State.REVOKED:
            statement = f"The periodic task {entry.name} did not run {_ago(last)} ago: {run.task.detail or 'it was revoked'}"
            to_do = (
                "Give it a longer `expires`, or more workers"
                if "expired" in run.task.detail
                else "Its next due time is not affected"
            )
            yield Problem("warning", statement, to_do, found.path, "task", run.task.id)
        elif (
            run is None
            and is_recorded
            and last > since
            and (last < time.time() - LATE_S or _is_frequent_and_not_arriving(found, entry))
        ):
            statement = f"The periodic task {entry.name} was published {_ago(last)} ago, and no worker has received it"
            to_do = f"{_backlog_hint(found)}Check that a worker consumes its queue" if found.snapshot.workers else _START_A_WORKER
            yield Problem("warning", statement, to_do, found.path, "schedule", path)


def _is_frequent_and_not_arriving(found: Namespace, entry: Entry) -> bool:
    """Whether an entry is due more often than every `LATE_S`, and no worker has received any of its tasks for that long."""
    interval, late = (entry.next or 0) - (entry.last or 0), time.time() - LATE_S
    return 0 < interval <= LATE_S and entry.runs > 1 + LATE_S / interval and found.last_seen.get(entry.name, 0) < late


def _busy_workers(found: Namespace) -> list[WorkerInfo]:
    running = Counter(task.worker for task in found.tasks if task.state is State.RUNNING)
    workers = (worker.info for worker in found.snapshot.workers if worker.info is not None)
    return [info for info in workers if 0 < info.concurrency <= running[info.name]]


def _backlog_hint(found: Namespace) -> str:
    """Return a sentence if a message may be behind others."""
    busy = _busy_workers(found)
    return f"All processes of {busy[0].name} are busy, so it may be behind a backlog. " if busy else ""


def _check_busy_workers(found: Namespace) -> Iterator[Problem]:
    late = time.time() - LATE_S
    ready = (task for task in found.tasks if task.state in PENDING and task.is_in_worker and task.due < time.time())
    held = grouped(ready, attrgetter("worker"))
    for info in _busy_workers(found) if held else ():
        tasks = held.get(info.name, ())
        if (oldest := min((max(task.since, task.due) for task in tasks), default=late)) < late:
            statement = (
                f"All processes of {info.name} are busy, {info.concurrency:,} of {info.concurrency:,}: it has "
                f"{_plural(len(tasks), 'more task', 'more tasks')}, the oldest for {_ago(oldest)}, and the broker may have more"
            )
            to_do = "Start more workers, or give long tasks a queue of their own"
            yield Problem("warning" if oldest < time.time() - LONG_S else "notice", statement, to_do, found.path, "workers")


def _check_retries(found: Namespace) -> Iterator[Problem]:
    often = (task for task in found.tasks if task.retries >= RETRIES and task.state in (State.RUNNING, *PENDING))
    for name, tasks in grouped(sorted(often, key=attrgetter("retries"), reverse=True), attrgetter("name")).items():
        statement = f"{_plural(len(tasks), 'task', 'tasks')} of {name} {'is' if len(tasks) == 1 else 'are'} retried again and again"
        yield Problem(
            "warning", f"{statement}, up to retry {tasks[0].retries:,}", _TRACEBACKS_HINT, found.path, "task", tasks[0].id
        )


def _check_blocked_keys(found: Namespace) -> Iterator[Problem]:
    late, stuck = time.time() - LATE_S, list[TaskInfo]()
    for task in found.tasks:
        is_at_broker = task.has_key and task.state is not State.WAITING and not task.is_in_worker
        if is_at_broker and (max(task.due, task.since) < late or (task.duplicates and task.due < time.time())):
            stuck.append(task)
        elif task.last_duplicate > time.time() - LONG_S and task.since < late and task.state is State.RUNNING:
            calls = _plural(task.duplicates, "call", "calls")
            statement = (
                f"{calls} of {_describe_call(task)} did not run, because a task with this key has run for {_ago(task.since)}"
            )
            to_do = f"If that task hangs, stop it: {_terminate_command(task.id)}"
            yield Problem("notice", statement, to_do, found.path, "task", task.id)
    for name, tasks in grouped(sorted(stuck, key=attrgetter("since")), attrgetter("name")).items():
        task = tasks[0]
        others = f", and {_plural(len(tasks) - 1, 'other key is', 'other keys are')} blocked, too" if len(tasks) > 1 else ""
        statement = (
            f"`delay()` sends nothing for {_describe_call(task)}: its task was queued {_ago(task.since)} ago, "
            f"and no worker has it{others}"
        )
        command = command_line("celery -A APP coord queue clear", name, task.key or "*")
        to_do = (
            f"{_backlog_hint(found)}Check that a worker consumes its queue. If the message is lost, the first call after "
            f"{PAUSE_S // 60} minutes sends it again; `{command}` frees this key at once"
        )
        yield Problem("warning" if task.since < late else "notice", statement, to_do, found.path, "task", task.id)


def _check_lost_tasks(found: Namespace) -> Iterator[Problem]:
    now = time.time()
    lost = grouped((task for task in found.tasks if task.state is State.LOST and task.since > now - RECENT_S), attrgetter("worker"))
    for worker, tasks in lost.items():
        last = max(task.since for task in tasks)
        statement = (
            f"{_plural(len(tasks), 'task was', 'tasks were')} lost with the worker {worker}, whose last event was {_ago(last)} ago"
        )
        to_do = (
            "If the worker is only frozen or cut off, they may still end. If it is dead, check what they have done, and call them "
            "again. The broker delivers tasks with `acks_late` again, Redis after its `visibility_timeout` (1 h)"
        )
        back = [
            each.since for each in found.snapshot.workers if each.info and each.info.name == worker and (each.since or 0) > last
        ]
        if not back or (back[0] or 0) > now - DIED_S:
            yield Problem("notice" if back else "warning", statement, to_do, found.path, "state", State.LOST)
    named = {*lost, *(worker.info.name for worker in found.snapshot.workers if worker.info is not None)}
    replaced = min(now - DIED_S, max((worker.since or 0 for worker in found.snapshot.workers), default=0))
    for former in found.former_workers:
        if former.id and former.status == "worker-online" and former.last > replaced and former.name not in named:
            statement = f"The worker {former.name} is gone without a shutdown; its last event was {_ago(former.last)} ago"
            yield Problem("warning", statement, "Look at its log, and start it again", found.path, "workers")
        named.add(former.name)


def _check_failures(found: Namespace) -> Iterator[Problem]:
    now = time.time()
    names = {task.name for task in found.tasks if task.state is State.FAILED and task.since > now - RECENT_S}
    ended = (task for task in found.tasks if task.name in names and task.state in (State.SUCCEEDED, State.FAILED))
    for name, tasks in grouped(sorted(ended, key=attrgetter("since"), reverse=True), attrgetter("name")).items():
        failed = list(takewhile(lambda task: task.state is State.FAILED, tasks))
        if name and (len(failed) >= FAILURES or (failed and failed[0].since < now - LATE_S)):
            what = f"has failed {len(failed):,} times in a row, for {_ago(failed[-1].since)}"
            what = what if len(failed) > 1 else f"failed in its last run, {_ago(failed[0].since)} ago"
            level: Level = "warning" if len(failed) >= FAILURES else "notice"
            statement = f"{name} {what}: {_exception_text(failed[0])}"
            yield Problem(level, statement, _TRACEBACKS_HINT, found.path, "kind", name)
            continue
        runs = [task for task in tasks[:RUNS] if task.since > now - RECENT_S]
        failed = [task for task in runs if task.state is State.FAILED]
        if name and len(failed) >= max(FAILURES, len(runs) / 10):
            statement = f"{name} has failed in {len(failed)} of its last {len(runs)} runs: {_exception_text(failed[0])}"
            yield Problem("warning", statement, _TRACEBACKS_HINT, found.path, "kind", name)


def waiting_by_gate(found: Namespace) -> Sequence[tuple[Gate, int, Sequence[TaskInfo]]]:
    """Return the queues, the longest first: a lock or limit, how many tasks wait, and those that are known, the oldest first."""
    waiting = sorted((task for task in found.tasks if task.state is State.WAITING and task.path), key=attrgetter("since"))
    groups = {path: list[TaskInfo]() for path in found.unnamed} | grouped(waiting, attrgetter("path"))
    gates = [
        (found.snapshot.gates.get(path) or Gate(path), len(tasks) + found.unnamed.get(path, 0), tasks)
        for path, tasks in groups.items()
    ]
    return sorted(gates, key=lambda each: (-each[1], each[0].path))


def gate_text(path: str, namespace: str) -> str:
    """Return the display name of a lock or limit."""
    resource = resource_at(path)
    if resource is None:
        return (limit_of_rate(path) or path).removeprefix(namespace)
    return f"{resource.task} ({resource.key})" if resource.key else resource.task


def _check_queues(found: Namespace) -> Iterator[Problem]:
    for gate, number, tasks in waiting_by_gate(found):
        if not gate.has_dispatcher:
            continue  # `_check_missing_workers` already reports why these tasks are stuck
        name, is_lock = gate_text(gate.path, found.path), gate.limit <= 1 and not gate.path.endswith("/permits")
        waiting = _plural(number, "task waits", "tasks wait") + (f", the oldest for {_ago(tasks[0].since)}" if tasks else "")
        is_long = bool(tasks) and tasks[0].since < time.time() - LONG_S
        if gate.paused_until is not None:
            what, is_long = f"The limit {name} is {gate.obstacle}", False
            to_do = "They go on by themselves. To end the pause now, see `celery -A APP coord resume --help`"
        elif gate.closed_until is not None:
            what, is_long = f"The lock of {name} is {gate.obstacle}", False
            to_do = "This is its cooldown, or its holder has died. It opens by itself"
        elif gate.is_slow:
            what = f"The tasks whose turn has come at {name} are slow to reach a worker"
            to_do = "Their queue in the broker has a backlog, or no worker consumes it. Start more workers for that queue"
        elif gate.is_rate:
            what, to_do, is_long = f"The rate limit of {name} is reached", "They start as fast as the rate allows", False
        elif "full" in gate.reasons and 0 < gate.taken < gate.limit:
            what = (
                f"The limit of {name} has too little room for the cost of the next task, {gate.taken:,} of {gate.limit:,} are taken"
            )
            to_do = "It starts when running tasks have ended"
        elif "full" in gate.reasons and gate.is_set:
            what = f"An operator has set the limit of {name} to {gate.limit:,}, which is too low for the next task"
            to_do = "Raise it, or remove it with `set_limit(None)`"
        elif gate.taken < max(1, gate.limit):
            what = f"The task whose turn it is at {name} has not started yet"
            to_do = "It waits for a worker, or for another limit. If its message is lost, the next task follows by itself"
        elif is_lock:
            what, to_do = f"The lock of {name} is held", "If its holder hangs, break the lock"
        else:
            what, to_do = (
                f"The limit of {name} is full, {gate.taken:,} of {gate.limit:,}",
                "Raise the limit, or make the tasks shorter",
            )
        yield Problem("warning" if is_long else "notice", f"{what}: {waiting}", to_do, found.path, "lock", gate.path)


def _check_requeued_tasks(found: Namespace) -> Iterator[Problem]:
    """Report tasks that workers have sent back to the broker."""
    waiting = (task for task in found.tasks if task.state is State.WAITING and not task.path)
    for (name, reason), tasks in grouped(waiting, attrgetter("name", "detail")).items():
        to_do = "They start as fast as the rate allows" if "rate_limit" in reason else "Workers try them again by themselves"
        key, most = Counter(task.key for task in tasks).most_common(1)[0]
        of_key = f", {most:,} of them with the key {key}," if key else ""
        statement = f"{_plural(len(tasks), 'task', 'tasks')} of {name}{of_key} cannot start yet: {reason.replace('`', chr(39))}"
        yield Problem("notice", statement, to_do, found.path, "kind", name)


def _check_refused_tasks(found: Namespace) -> Iterator[Problem]:
    for lot in found.snapshot.lots:
        number, to_do = _plural(lot.pieces, "waiting task", "waiting tasks"), "See `celery -A APP coord refused ls`"
        if lot.pieces and lot.path.endswith("/refused"):
            yield Problem(
                "warning",
                f"Workers have refused {number}: not signed, damaged or undeliverable",
                to_do,
                found.path,
                "lot",
                lot.path,
            )
        elif lot.pieces and not lot.path.endswith("/waiting"):
            yield Problem(
                "warning", f"Another project with this app's name has {number}, and no worker", to_do, found.path, "lot", lot.path
            )


def _check_handlers(found: Namespace) -> Iterator[Problem]:
    for each in found.handlers:
        group = each.group
        if each.behind_since is None or (group.owner is not None and each.behind_since > time.time() - LATE_S):
            continue
        statement = (
            f"The event handlers of {group.name} are {_plural(group.lag, 'event', 'events')} and {_ago(each.behind_since)} behind"
        )
        if group.owner is None:
            statement += ", and no process runs them"
            to_do = f"Start one: `{command_line('celery -A APP coord events', group.name)}`"
        else:
            to_do = f"A handler is slow, or fails: see the log of process {group.owner.pid} on {group.owner.host.partition(' ')[0]}"
        yield Problem("warning", statement, to_do, found.path, "topic", each.topic)


def _exception_text(task: TaskInfo) -> str:
    return (task.exception or task.detail)[:120].replace("`", "'")


def _terminate_command(task_id: str) -> str:
    """Return the command that terminates a task: `revoke` alone does not stop one that runs."""
    return f"`{command_line('celery -A APP control terminate SIGTERM', task_id)}`"


def _describe_call(task: TaskInfo) -> str:
    return f"{task.name} ({task.key})" if task.key else task.name


def _plural(number: int, one: str, many: str) -> str:
    return f"{number:,} {one if number == 1 else many}"


def _ago(when: float) -> str:
    return show_duration(max(0.0, round(time.time() - when)))
