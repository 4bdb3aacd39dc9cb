"""Finds the reasons why tasks do not run.  `apps.py` has those of brokers and queues, and `periodic.py` those of schedules."""

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

from coord_celery.monitoring import apps
from coord_celery.monitoring.limits import LimitState
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.periodic import check_schedule
from coord_celery.monitoring.problem import (
    LATE_S,
    LEVELS,
    LONG_S,
    START_A_WORKER,
    Kind,
    Level,
    Problem,
    Repair,
    ago,
    explain_error,
    first_names,
    plural,
    quoted,
)
from coord_celery.monitoring.snapshot import Gate
from coord_celery.monitoring.states import RECENT_S
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import PENDING, State, TaskInfo
from coord_celery.paths import WORKFLOW_TASK, is_uuid, limit_of_rate, resource_at
from coord_celery.publishing.sent_again import PAUSE_S
from coord_celery.reports.outcomes import RECENT_MAX, Outcome, Run, Runs
from coord_celery.reports.queues import MEASURE_S
from coord_core.text import command_line, show_duration

#: This many failures of a task in a row are reported at once.  Fewer are reported when the last one is `LATE_S` old.  A task is
#: also reported if it has failed in a tenth of its last runs, and still fails, or has begun to fail at least this many times.
FAILURES = 3
#: A task whose last run has failed is reported for this many seconds, which covers a weekend.
FAILED_S = 3 * 86_400.0
#: A task is reported if it has been retried this many times, or runs this many times longer than usual.
RETRIES, SLOWER = 5, 10
#: While tasks wait, a kind is reported if its last runs have taken this many times longer than usual, and at least a second.
SLOWDOWN = 4
#: A worker is reported if it keeps this many tasks of a kind for their ETA, and starts none.
DELAYED_TASKS_MIN = 3
#: A dead worker is reported until it is back, or until another worker has started and the dead one's last event is this many
#: seconds old.
DIED_S = 3600.0
#: Maximum number of problems of each kind that are reported for a namespace.
REPORTED_MAX = 5

_PREFETCH_LESS = (
    "give it a queue of its own, or use `worker_prefetch_multiplier=1` with `acks_late`: no other worker can take prefetched tasks"
)
_COMPARE_WORKERS = "Check whether the two differ in their code, their settings or their machine"


def problems_of(namespaces: Sequence[Namespace]) -> list[Problem]:
    """Return the problems, the worst first.  Of equally bad ones, causes come before their effects."""
    order, shown = list(Kind), Counter[tuple[str, Kind]]()
    found = list[Problem]()
    for namespace in namespaces:
        own = [problem for problems in _check(namespace) for problem in problems]
        found += *own, *_check_slowdowns(namespace, own)
    found.sort(key=lambda each: (LEVELS.index(each.level), each.kind is not Kind.UNKNOWN, order.index(each.kind)))
    kept = []
    for problem in found:
        shown[problem.namespace, problem.kind] += 1
        if shown[problem.namespace, problem.kind] <= REPORTED_MAX:
            kept.append(problem)
    return kept


def _check(found: Namespace) -> Iterator[Iterable[Problem]]:
    without_worker = list(_check_missing_workers(found))
    yield without_worker
    is_starving = any(state.is_starving for states in found.entries.values() for state in states)
    for app in found.apps:
        yield from (check(app, found.path) for check in (apps.check_broker, apps.check_coverage))
        yield apps.check_queues(app, found.path, is_starving=is_starving)
        yield () if without_worker else apps.check_presence(app, found.path)
    for schedule in found.schedules:
        yield check_schedule(schedule, found.entries[schedule.path], found.snapshot)
    for check in (_check_failures, _check_retries, _check_long_tasks, _check_blocked_keys, _check_lost_tasks, _check_waiting):
        yield check(found)
    for check in (_check_delayed_tasks, _check_requeued_tasks, _check_refused_tasks, _check_handlers, _check_coverage):
        yield check(found)


def _check_missing_workers(found: Namespace) -> Iterator[Problem]:
    snapshot = found.snapshot

    def has_worker(path: str) -> bool:
        """Whether a worker can run the task.  Only for a parked task is it known to which of the namespace's apps it belongs."""
        return bool(snapshot.workers) and snapshot.has_dispatcher(path)

    tasks = [task for task in found.tasks if task.state in PENDING and not has_worker(task.path)]
    number = len(tasks) + sum(each for path, each in found.unnamed.items() if not has_worker(path))
    if number:
        names = sorted({task.name for task in tasks if task.name})
        which = f" ({first_names(names)})" if names else ""
        whose = "its" if number == 1 else "their"
        statement = f"{plural(number, 'task waits', 'tasks wait')}{which}, and no worker of {whose} app is connected to coord"
        yield Problem("error", Kind.NO_WORKER, statement, START_A_WORKER, found.path, "workers")


def _check_coverage(found: Namespace) -> Iterator[Problem]:
    if not found.apps and (found.tasks or found.snapshot.outcomes):
        to_do = f"No worker has reported them. {START_A_WORKER}"
        yield Problem("notice", Kind.UNKNOWN, "The broker and the queues are not known", to_do, found.path, "workers")
    if found.snapshot.is_cut:
        statement, to_do = "Some tasks were not checked", "The cluster has more locks or keys than are read"
        yield Problem("notice", Kind.UNKNOWN, statement, to_do, found.path, "state")


def _check_failures(found: Namespace) -> Iterator[Problem]:
    kinds, now = found.snapshot.runs_by_kind, time.time()
    periodic = {state.run.task_id for states in found.entries.values() for state in states if state.is_missed and state.run}
    internal = dict[str, Run]()
    for name, runs in sorted(kinds.items(), key=lambda each: -getattr(each[1].failure, "at", 0)):
        failure = runs.failure
        if failure is None or failure.at < now - FAILED_S:
            continue
        if name == WORKFLOW_TASK and failure.detail.partition(": ")[0] in kinds:
            continue  # the step is reported, with the name of its task
        what = _describe_failures(runs, failure.at)
        if failure.is_internal and (what or failure.task_id in periodic):
            internal[name] = failure
        elif what and failure.task_id not in periodic:
            how = "It expired before a worker could start it" if failure.outcome == Outcome.EXPIRED else quoted(failure.detail)
            cause, advice = explain_error(failure.detail)
            if workers := _only_failing_worker(runs, found):
                what, advice = f"fails only on {workers[0]}, and {what}", f"It succeeds on {workers[1]}. {_COMPARE_WORKERS}"
            to_do = ". ".join(filter(None, (how, advice)))
            yield Problem("warning", Kind.FAILURES, f"{name} {what}{cause}", to_do, found.path, "kind", name)
    if internal:
        name, last = next(iter(internal.items()))
        others = f" and {plural(len(internal) - 1, 'other task', 'other tasks')}" if len(internal) > 1 else ""
        to_do = (
            f"{quoted(last.detail)}, {ago(last.at)} ago. The error came from outside the task's code, which may have done its "
            "work. Check the result backend, the broker for the next step of a chain, and hooks such as `on_success`"
        )
        statement = f"Celery could not store or pass on the result of {name}{others}"
        yield Problem("warning", Kind.RESULT_BACKEND, statement, to_do, found.path, "kind", name)


def _only_failing_worker(runs: Runs, found: Namespace) -> tuple[str, str] | None:
    """If all recent failures were on one worker, and another one succeeds, return the names of the two."""
    names = {worker.info.id: worker.info.name for worker in found.snapshot.workers if worker.info is not None}
    failing, succeeding = (names.get(run.worker) if run else None for run in (runs.failure, runs.success))
    is_only = "s" in runs.recent.partition("f")[2] and runs.failed_there >= max(FAILURES, runs.recent.count("f"))
    return (failing, succeeding) if is_only and failing and succeeding and failing != succeeding else None


def _describe_failures(runs: Runs, failed_at: float) -> str:
    """Return how a kind of task fails; "" if that is no problem."""
    is_last = runs.success is None or runs.success.at < failed_at
    in_a_row = max(1, len(runs.recent) - len(runs.recent.rstrip("f"))) if is_last else 0
    if in_a_row >= FAILURES or (in_a_row and failed_at < time.time() - LATE_S):
        number = f"{'at least ' if in_a_row >= RECENT_MAX else ''}{in_a_row}"
        return f"has failed {number} times in a row, last {ago(failed_at)} ago" if in_a_row > 1 else f"failed {ago(failed_at)} ago"
    # One outage that is over is no problem.  But a broken worker looks like one, because its failures are stored in batches.
    failed, beginnings = runs.recent.count("f"), f"s{runs.recent}".count("sf")
    reported_s = RECENT_S if beginnings >= FAILURES else LATE_S
    is_often = failed >= max(FAILURES, len(runs.recent) / 10) and failed_at > time.time() - reported_s
    return f"has failed in {failed} of its last {len(runs.recent)} runs, last {ago(failed_at)} ago" if is_often else ""


def _check_slowdowns(found: Namespace, problems: Sequence[Problem]) -> Iterator[Problem]:
    """A task that has become slow is a problem only while tasks wait, and then as bad as that."""
    levels = {each.level for each in problems if each.kind in (Kind.BACKLOG, Kind.WAITING)}
    level: Level = "warning" if "warning" in levels else "notice"
    for name, runs in found.snapshot.runs_by_kind.items() if levels else ():
        if runs.success and runs.success.at > time.time() - LONG_S and runs.lately >= max(1, SLOWDOWN * runs.usual):
            statement = f"{name} has become slow, and tasks wait: its last run took {show_duration(runs.success.took)}"
            usual = f"It usually takes {show_duration(max(0.1, runs.usual))}{' or less' if runs.usual < 0.1 else ''}"
            to_do = f"{usual}. Check what it calls, and what has changed, before you add workers or raise a limit"
            yield Problem(level, Kind.SLOW_TASK, statement, to_do, found.path, "kind", name)


def _check_delayed_tasks(found: Namespace) -> Iterator[Problem]:
    delayed = (each.info.delayed for each in found.snapshot.workers if each.info is not None and each.info.delayed is not None)
    for name, of_workers in grouped(delayed, attrgetter("name")).items():
        number, eta = sum(each.number for each in of_workers), min(each.eta for each in of_workers)
        since, success = min(each.since for each in of_workers), found.snapshot.runs_by_kind.get(name, Runs()).success
        if number >= DELAYED_TASKS_MIN and (success is None or success.at < time.time() - LATE_S):
            first = show_duration(max(0, round(eta - time.time())))
            statement = f"At least {number:,} tasks of {name} wait in workers for their ETA, the first for {first} more"
            to_do = f"They came in the last {ago(since)}. If that is not meant, check `countdown`, and the time zone of `eta`"
            yield Problem("notice", Kind.DELAYED, statement, to_do, found.path, "kind", name)


def _check_retries(found: Namespace) -> Iterator[Problem]:
    often = (task for task in found.tasks if task.retries >= RETRIES and task.state in (State.RUNNING, *PENDING))
    for name, tasks in grouped(sorted(often, key=attrgetter("retries"), reverse=True), attrgetter("name")).items():
        statement = f"{plural(len(tasks), 'task', 'tasks')} of {name} {'is' if len(tasks) == 1 else 'are'} retried again and again"
        exception = next((f": {quoted(task.exception)}" for task in tasks if task.exception), "")
        yield Problem(
            "warning", Kind.RETRIES, statement, f"Up to retry {tasks[0].retries:,}{exception}", found.path, "task", tasks[0].id
        )


def _check_long_tasks(found: Namespace) -> Iterator[Problem]:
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
        to_do = f"{usual}{stopping}. If it hangs, stop it: {_terminate_command(task.id)}"
        level: Level = "warning" if runs.success and task.since < now - LONG_S else "notice"
        statement, repair = f"{task.name} has run for {ago(task.since)} on {worker.name}", _free_key_of(task.id, found)
        if blocked:
            statement += f", which has no slot left: {plural(blocked, 'task waits', 'tasks wait')}"
            to_do += f", and give it a `time_limit`. If not, {_PREFETCH_LESS if task.prefetched else 'start more workers'}"
            statement += f", {task.prefetched:,} of them prefetched by it" if task.prefetched else ""
            yield Problem("warning", Kind.BLOCKED_WORKER, statement, to_do, found.path, "kind", task.name, repair)
        else:
            yield Problem(level, Kind.LONG_TASK, statement, to_do, found.path, "kind", task.name, repair)


def _free_key_of(task_id: str, found: Namespace) -> Repair | None:
    holding = found.snapshot.holdings.get(task_id)
    return Repair("free", holding.path, task_id) if holding is not None and holding.path.endswith("/lock") else None


def _check_blocked_keys(found: Namespace) -> Iterator[Problem]:
    late, stuck = time.time() - LATE_S, list[TaskInfo]()
    # A message is not taken for lost if a queue has not been empty since it was sent.
    reports = (queue.report for app in found.apps for queue in app.queues)
    filled_at = min((each.filled_at for each in reports if each is not None and each.messages), default=math.inf)
    for task in found.tasks:
        is_at_broker = task.has_key and task.state is not State.WAITING and not task.is_in_worker
        reserved = found.snapshot.reserved.get(task.id)
        if is_at_broker and reserved and found.snapshot.has_only_other_workers(project := reserved.queued.project):
            if max(task.due, task.since) < late:
                statement = f"A call of {task.name} was published to {project}, which no worker uses"
                to_do = "Give its caller the `broker_url` of the workers, and call it again. Or start a worker for that broker"
                yield Problem("warning", Kind.BROKER, statement, to_do, found.path, "task", task.id)
            continue
        if is_at_broker and filled_at < task.since + 2 * MEASURE_S:
            continue
        if is_at_broker and (max(task.due, task.since) < late or (task.duplicates and task.due < time.time())):
            stuck.append(task)
        elif task.last_duplicate > time.time() - LONG_S and task.since < late and task.state is State.RUNNING:
            statement = f"{plural(task.duplicates, 'call', 'calls')} of {_describe_call(task)} did not run"
            to_do = f"A task with this key has run for {ago(task.since)}. If it hangs, stop it: {_terminate_command(task.id)}"
            yield Problem("notice", Kind.BLOCKED_KEY, statement, to_do, found.path, "task", task.id, _free_key_of(task.id, found))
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


def _check_lost_tasks(found: Namespace) -> Iterator[Problem]:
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


def gate_text(path: str, namespace: str) -> str:
    """Return the display name of a lock or limit."""
    resource = resource_at(path)
    if resource is None:
        return (limit_of_rate(path) or path).removeprefix(namespace)
    return f"{resource.task} ({resource.key})" if resource.key else resource.task


def _check_waiting(found: Namespace) -> Iterator[Problem]:
    """Report each lock or limit that is paused, or for which tasks wait."""
    rows = ((limit, *row) for limit in found.limits for row in limit.gates)
    for limit, gate, key, number in sorted(rows, key=lambda row: -row[3]):
        name = gate_text(gate.path, found.path)
        waiting = f": {plural(number, 'task waits', 'tasks wait')}" if number else ""
        oldest = f"The oldest has waited for {ago(gate.waits_since)}. " if number and gate.waits_since else ""
        level: Level = "warning" if gate.waits_since and gate.waits_since < time.time() - LONG_S else "notice"
        kind, repair = Kind.WAITING, None
        if gate.paused_until is not None or gate.is_stopped:
            kind, repair, level = Kind.LIMIT_PAUSED, Repair("resume", gate.path), "warning" if gate.is_stopped else "notice"
            what, to_do = f"The limit {name} is {gate.obstacle}", f"To end the pause now: `{resume_command(limit, gate, key)}`"
        elif not number or not gate.has_dispatcher:
            continue  # without a dispatcher, `_check_missing_workers` reports why these tasks are stuck
        else:
            what, to_do, ends_by_itself = _explain_wait(gate, name)
            level = "notice" if ends_by_itself else level
            if gate.holder and gate.path.endswith("/lock") and resource_at(gate.path):
                repair = Repair("free", gate.path, gate.holder)
        yield Problem(level, kind, what + waiting, oldest + to_do, found.path, "lock", gate.path, repair)


def resume_command(limit: LimitState, gate: Gate, key: str) -> str:
    """Return the command that ends a pause; for a task's own limit, the line of Python."""
    if limit.info.is_shared:
        return command_line("celery -A APP coord resume", limit.info.name) + (command_line(" --key", key) if key else "")
    return f"client.semaphore({gate.path!r}, 1).set_limit(None)"


def _explain_wait(gate: Gate, name: str) -> tuple[str, str, bool]:
    """Return what the cluster says of a wait, the advice, and whether time alone ends the wait."""
    is_full = "full" in gate.reasons or ("" in gate.reasons and gate.taken >= max(1, gate.limit))  # "": parked by release 0.4
    if gate.closed_until is not None:
        return f"The lock of {name} is {gate.obstacle}", "This is its cooldown, or its holder has died. It opens by itself", True
    if gate.is_slow:
        to_do = "Their queue in the broker has a backlog, or no worker consumes it. Start more workers for that queue"
        return f"The tasks whose turn has come at {name} are slow to reach a worker", to_do, False
    if gate.is_rate:
        return f"The rate limit of {name} is reached", "They start as fast as the rate allows", True
    if not is_full:
        return f"The task whose turn it is at {name} has not started yet", "It is on its way to a worker", False
    if gate.is_set:
        to_do = "That is too low for the cost of the next task. Raise it, or remove it with `set_limit(None)`"
        return f"An operator has set the limit of {name} to {gate.limit:,}", to_do, False
    if gate.taken < gate.limit:
        to_do = f"{gate.taken:,} of {gate.limit:,} are taken. It starts when running tasks have ended"
        return f"The limit of {name} has too little room for the cost of the next task", to_do, False
    holder = "A task" if resource_at(gate.path) or is_uuid(gate.holder) else gate.holder or "A program"
    held = f"{holder} has had it for {ago(gate.held_since)}. " if gate.held_since else ""
    if gate.limit <= 1 and not gate.path.endswith("/permits"):
        return f"The lock of {name} is held", f"{held}If its holder hangs, break the lock", False
    return (
        f"The limit of {name} is full, {gate.taken:,} of {gate.limit:,}",
        f"{held}Raise the limit, or make the tasks shorter",
        False,
    )


def _check_requeued_tasks(found: Namespace) -> Iterator[Problem]:
    """Report tasks that workers have sent back to the broker."""
    waiting = (task for task in found.tasks if task.state is State.WAITING and not task.path)
    for (name, reason), tasks in grouped(waiting, attrgetter("name", "detail")).items():
        to_do = "They start as fast as the rate allows" if "rate_limit" in reason else "Workers try them again by themselves"
        key, most = Counter(task.key for task in tasks).most_common(1)[0]
        of_key = f"{most:,} of them have the key {key}. " if key and most > 1 else ""
        statement = f"{plural(len(tasks), 'task', 'tasks')} of {name} cannot start yet"
        yield Problem("notice", Kind.WAITING, statement, f"{quoted(reason)}. {of_key}{to_do}", found.path, "kind", name)


def _check_refused_tasks(found: Namespace) -> Iterator[Problem]:
    for lot in (lot for lot in found.snapshot.lots if lot.pieces and not lot.path.endswith("/waiting")):
        number, to_do = plural(lot.pieces, "waiting task", "waiting tasks"), "See `celery -A APP coord refused ls`"
        if lot.path.endswith("/refused"):
            statement, to_do = f"Workers have refused {number}", f"They are not signed, damaged or undeliverable. {to_do}"
        else:
            statement = f"Another project with this app's name has {number}, and no worker"
        yield Problem("warning", Kind.REFUSED, statement, to_do, found.path, "lot", lot.path)


def _check_handlers(found: Namespace) -> Iterator[Problem]:
    for each in found.handlers:
        group = each.group
        if each.behind_since is None or (group.owner is not None and each.behind_since > time.time() - LATE_S):
            continue
        statement = (
            f"The event handlers of {group.name} are {plural(group.lag, 'event', 'events')} and {ago(each.behind_since)} behind"
        )
        if group.owner is None:
            to_do = f"No process runs them. Start one: `{command_line('celery -A APP coord events', group.name)}`"
        else:
            to_do = f"A handler is slow, or fails: see the log of process {group.owner.pid} on {group.owner.host.partition(' ')[0]}"
        yield Problem("warning", Kind.HANDLERS, statement, to_do, found.path, "topic", each.topic)


def _terminate_command(task_id: str) -> str:
    """Return the command that terminates a task: `revoke` alone does not stop one that runs."""
    return f"`{command_line('celery -A APP control terminate SIGTERM', task_id)}`"


def _describe_call(task: TaskInfo) -> str:
    return f"{task.name} ({task.key})" if task.key else task.name
