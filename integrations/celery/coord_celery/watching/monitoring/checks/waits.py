"""Tasks that wait for a lock, a limit or a rate, in the cluster or at the broker."""

import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import NamedTuple

from coord_celery.cluster.paths import is_uuid, limit_of_rate, resource_at
from coord_celery.watching.monitoring.arguments import shown_key, without_keys
from coord_celery.watching.monitoring.limits import LimitState
from coord_celery.watching.monitoring.namespace import Namespace
from coord_celery.watching.monitoring.problem import LONG_S, Kind, Level, Problem, Repair, ago, quoted, sentences
from coord_celery.watching.monitoring.snapshot import Gate
from coord_celery.watching.monitoring.statistics import grouped
from coord_celery.watching.monitoring.task_info import State, TaskInfo
from coord_core.text import command_line, plural


class _GateInUse(NamedTuple):
    limit: LimitState
    gate: Gate
    key: str
    #: The number of tasks that wait for it.
    waiting: int


class _Explanation(NamedTuple):
    statement: str
    advice: str
    #: Whether time alone ends the wait.
    ends_by_itself: bool = False
    #: What is particular to this key.  It stands before the advice.
    details: str = ""


def check_waiting(namespace: Namespace) -> Iterator[Problem]:
    """Report each lock or limit that is paused, or for which tasks wait, the longest queue first.

    A wait is a notice, and a warning after `LONG_S`.  A wait for a rate or a cooldown stays a notice.  A paused limit is a notice,
    and a limit that is set to 0 is a warning.
    """
    gates = list[_GateInUse]()
    for limit in namespace.limits:
        gates += [_GateInUse(limit, gate, key, waiting) for gate, key, waiting in limit.gates]
    gates.sort(key=attrgetter("waiting"), reverse=True)
    tasks_by_path = {gate.path: tasks for gate, _, tasks in namespace.waiting_by_gate()}

    for limit, gate, key, waiting in gates:
        if gate.paused_until is not None or gate.is_stopped:
            problem = _paused_limit(limit, gate, key, namespace)
        elif waiting and gate.has_dispatcher:
            problem = _busy_gate(limit, gate, namespace)
        else:
            continue  # without a dispatcher, `problems.py` reports why these tasks are stuck
        yield _with_waiting_tasks(problem, gate, waiting, tasks_by_path.get(gate.path, ()), namespace)


def _paused_limit(limit: LimitState, gate: Gate, key: str, namespace: Namespace) -> Problem:
    level: Level = "warning" if gate.is_stopped else "notice"
    statement = f"The limit {gate_text(gate.path, namespace.path, namespace.keyed_limits)} is {gate.obstacle}"
    to_do = "To end that, use the console's button Resume, or call `set_limit(None)` on its semaphore"
    if command := resume_command(limit, key):
        to_do = f"To end the pause now: `{command}`"
    repair = Repair("resume", gate.path)
    return Problem(level, Kind.LIMIT_PAUSED, statement, to_do, namespace.path, about="lock", subject=gate.path, repair=repair)


def _busy_gate(limit: LimitState, gate: Gate, namespace: Namespace) -> Problem:
    statement, advice, ends_by_itself, details = _explain_wait(gate, namespace, declared_limit=limit.info.limit)
    to_do = sentences(details, advice)

    level: Level
    if ends_by_itself:
        level = "notice"
    elif gate.waits_since and gate.waits_since < time.time() - LONG_S:
        level = "warning"
    else:
        level = "notice"

    repair = None
    is_lock_of_task = gate.path.endswith("/lock") and resource_at(gate.path) is not None
    if gate.holder and is_lock_of_task:
        repair = Repair("free", gate.path, gate.holder)
    problem = Problem(level, Kind.WAITING, statement, to_do, namespace.path, about="lock", subject=gate.path, repair=repair)

    if resource := resource_at(gate.path):
        name = resource.task
    else:
        name = limit.info.path or gate.path
    return replace(problem, advice_group=(name, advice), details=details)


def _with_waiting_tasks(problem: Problem, gate: Gate, count: int, known_tasks: Sequence[TaskInfo], namespace: Namespace) -> Problem:
    """Add how many tasks wait, and for how long.  `known_tasks`: the oldest first."""
    task_name = known_tasks[0].name if known_tasks else ""
    if not count:
        return replace(problem, task=task_name)

    statement = f"{problem.statement}: {namespace.describe_waiting(count)}"
    wait = ""
    if gate.waits_since:
        oldest = "The oldest"
        if task_name and not resource_at(gate.path):  # a task's own lock or limit already has the task's name
            oldest += f", of {task_name},"
        wait = f"{oldest} has waited for {ago(gate.waits_since)}"
    to_do = sentences(wait, problem.to_do)
    return replace(problem, statement=statement, to_do=to_do, details=sentences(wait, problem.details), task=task_name)


def _explain_wait(gate: Gate, namespace: Namespace, *, declared_limit: int) -> _Explanation:
    name = gate_text(gate.path, namespace.path, namespace.keyed_limits)
    if gate.closed_until is not None:
        advice = "This is its cooldown, or its holder has died. It opens by itself"
        return _Explanation(f"The lock of {name} is {gate.obstacle}", advice, ends_by_itself=True)
    if gate.is_down:
        advice = "Their queue in the broker is down. They run when it is back"
        return _Explanation(f"The tasks whose turn has come at {name} cannot be sent", advice)
    if gate.is_slow:
        advice = "Their queue in the broker has a backlog, or no worker consumes it. Start more workers for that queue"
        return _Explanation(f"The tasks whose turn has come at {name} are slow to reach a worker", advice)
    if gate.is_rate:
        advice = "They start as fast as the rate allows, evenly spaced unless it has a `burst`"
        return _Explanation(f"The rate limit of {name} is reached", advice, ends_by_itself=True)
    if not gate.is_read:
        return _Explanation(f"The lock or limit of {name} has a queue", "Its page shows its holders")
    if 0 < gate.limit < declared_limit:
        advice = "A holder has other code, or an operator has set it. To undo that, call `set_limit(None)` on its semaphore"
        return _Explanation(f"The limit of {name} is {gate.limit:,}, although the code says {declared_limit:,}", advice)
    if _is_full(gate):
        return _explain_full_gate(gate, name, namespace)
    return _Explanation(f"The task whose turn it is at {name} has not started yet", "It is on its way to a worker")


def _is_full(gate: Gate) -> bool:
    if "full" in gate.reasons:
        return True
    # Tasks that were parked with `Park` have no reason.
    return "" in gate.reasons and gate.taken >= max(1, gate.limit)


def _explain_full_gate(gate: Gate, name: str, namespace: Namespace) -> _Explanation:
    if gate.is_set:
        advice = "That is too low for the cost of the next task. Raise it, or remove it with `set_limit(None)`"
        return _Explanation(f"An operator has set the limit of {name} to {gate.limit:,}", advice)
    if gate.taken < gate.limit:
        advice = f"{gate.taken:,} of {gate.limit:,} are taken. Unless its cost is too high for the rest, it is about to start"
        return _Explanation(f"The limit of {name} has had too little room for the next task", advice)

    is_lock = gate.limit <= 1 and not gate.path.endswith("/permits")
    if is_lock:
        statement = f"The lock of {name} is held"
        remedy = "free the key" if resource_at(gate.path) else "break the lock"
        advice = f"If its holder hangs, {remedy}"
    elif gate.taken > gate.limit:
        statement = f"The limit of {name} is exceeded, {gate.taken:,} of {gate.limit:,}"
        advice = "The limit was lowered, or a worker was cut off from coord. The next task starts when there is room again"
    else:
        statement = f"The limit of {name} is full, {gate.taken:,} of {gate.limit:,}"
        advice = "Raise the limit, or make the tasks shorter"

    details = ""
    if gate.held_since:
        details = f"{_describe_holder(gate, namespace)} has had it for {ago(gate.held_since)}"
    return _Explanation(statement, advice, details=details)


def _describe_holder(gate: Gate, namespace: Namespace) -> str:
    if resource_at(gate.path) or is_uuid(gate.holder):
        record = namespace.record_of(gate.holder)
        if record and record.name:
            return f"A run of {record.name}"
        holding = namespace.snapshot.holdings.get(gate.holder)
        if holding and holding.name and not resource_at(gate.path):
            return f"A run of {holding.name}"
        return "A task"

    holder = gate.holder or "A program"
    if gate.owner is None:
        return holder
    host, _, _ = gate.owner.host.partition(" ")
    return f"{holder} (process {gate.owner.pid} on {host})"


def check_requeued_tasks(namespace: Namespace) -> Iterator[Problem]:
    """Report, as a notice, the waiting tasks that workers have sent back to the broker."""
    requeued = (task for task in namespace.tasks if task.state is State.WAITING and not task.path)
    for (name, reason), tasks in grouped(requeued, attrgetter("name", "detail")).items():
        statement = f"{plural(len(tasks), 'task')} of {name} cannot start yet"

        to_do = f"{quoted(reason)}. "
        key, count = Counter(task.shown_key for task in tasks).most_common(1)[0]
        if key and count > 1:
            to_do += f"{count:,} of them have the key {key}. "
        if "rate_limit" in reason:
            to_do += "They start as fast as the rate allows"
        else:
            to_do += "Workers try them again by themselves"
        yield Problem("notice", Kind.WAITING, statement, to_do, namespace.path, about="kind", subject=name)


def check_refused_tasks(namespace: Namespace) -> Iterator[Problem]:
    """Warn about waiting tasks that workers have refused, or have set aside for another project."""
    for lot in namespace.snapshot.lots:
        if not lot.pieces or lot.path.endswith("/waiting"):
            continue

        tasks = plural(lot.pieces, "waiting task")
        to_do = "See `celery -A APP coord refused ls`"
        if lot.path.endswith("/refused"):
            statement = f"Workers have refused {tasks}"
            to_do = f"They are not signed, damaged or undeliverable. {to_do}"
        else:
            statement = f"Another project with this app's name has {tasks}, and no worker"
        yield Problem("warning", Kind.REFUSED, statement, to_do, namespace.path, about="lot", subject=lot.path)


def gate_text(path: str, namespace: str, keyed_limits: Collection[str] = ()) -> str:
    """Return the display name of a lock or limit, with the alias of its key.  `keyed_limits`: see `Namespace`."""
    resource = resource_at(path)
    if resource is None:
        limit_path = limit_of_rate(path) or path
        return without_keys(limit_path, keyed_limits).removeprefix(namespace)
    if resource.key:
        return f"{resource.task} ({shown_key(resource.key)})"
    return resource.task


def resume_command(limit: LimitState, key: str) -> str:
    """Return the command that ends a pause; "" for a task's own limit, which has none."""
    if not limit.info.is_shared:
        return ""
    options = {"--key": shown_key(key)} if key else {}
    return command_line("celery -A APP coord resume", limit.info.name, options=options)
