"""Tasks that wait for a lock, a limit or a rate, in the cluster or at the broker."""

import shlex
import time
from collections import Counter
from collections.abc import Iterator
from operator import attrgetter

from coord_celery.monitoring.limits import LimitState
from coord_celery.monitoring.namespace import Namespace
from coord_celery.monitoring.problem import LONG_S, Kind, Level, Problem, Repair, ago, plural, quoted
from coord_celery.monitoring.snapshot import Gate
from coord_celery.monitoring.statistics import grouped
from coord_celery.monitoring.task_info import State
from coord_celery.paths import is_uuid, limit_of_rate, resource_at
from coord_core.text import command_line, escaped_command


def check_waiting(found: Namespace) -> Iterator[Problem]:
    """Report each lock or limit that is paused, or for which tasks wait."""
    rows = ((limit, *row) for limit in found.limits for row in limit.gates)
    known = {gate.path: tasks for gate, _, tasks in found.waiting_by_gate()}
    for limit, gate, key, number in sorted(rows, key=lambda row: -row[3]):
        name = gate_text(gate.path, found.path)
        waiting = f": {plural(number, 'task waits', 'tasks wait')}" if number else ""
        which = f", of {tasks[0].name}," if (tasks := known.get(gate.path)) and tasks[0].name and not resource_at(gate.path) else ""
        oldest = f"The oldest{which} has waited for {ago(gate.waits_since)}. " if number and gate.waits_since else ""
        level: Level = "warning" if gate.waits_since and gate.waits_since < time.time() - LONG_S else "notice"
        kind, repair = Kind.WAITING, None
        if gate.paused_until is not None or gate.is_stopped:
            kind, repair, level = Kind.LIMIT_PAUSED, Repair("resume", gate.path), "warning" if gate.is_stopped else "notice"
            what, to_do = f"The limit {name} is {gate.obstacle}", f"To end the pause now: `{resume_command(limit, gate, key)}`"
        elif not number or not gate.has_dispatcher:
            continue  # without a dispatcher, `problems.py` reports why these tasks are stuck
        else:
            what, to_do, ends_by_itself = _explain_wait(gate, name, limit.info.limit, found)
            level = "notice" if ends_by_itself else level
            if gate.holder and gate.path.endswith("/lock") and resource_at(gate.path):
                repair = Repair("free", gate.path, gate.holder)
        task = tasks[0].name if tasks else ""
        yield Problem(level, kind, what + waiting, oldest + to_do, found.path, "lock", gate.path, repair, task=task)


def _explain_wait(gate: Gate, name: str, declared: int, found: Namespace) -> tuple[str, str, bool]:
    """Return what the cluster says of a wait, the advice, and whether time alone ends the wait."""
    is_full = "full" in gate.reasons or ("" in gate.reasons and gate.taken >= max(1, gate.limit))  # "": parked by release 0.4
    if gate.closed_until is not None:
        return f"The lock of {name} is {gate.obstacle}", "This is its cooldown, or its holder has died. It opens by itself", True
    if gate.is_slow:
        to_do = "Their queue in the broker has a backlog, or no worker consumes it. Start more workers for that queue"
        return f"The tasks whose turn has come at {name} are slow to reach a worker", to_do, False
    if gate.is_rate:
        return (
            f"The rate limit of {name} is reached",
            "They start as fast as the rate allows, evenly spaced unless it has a `burst`",
            True,
        )
    if 0 < gate.limit < declared:
        to_do = f"A holder has other code, or an operator has set it. To undo that: `{_reset_command(gate)}`"
        return f"The limit of {name} is {gate.limit:,}, although the code says {declared:,}", to_do, False
    if not is_full:
        return f"The task whose turn it is at {name} has not started yet", "It is on its way to a worker", False
    if gate.is_set:
        to_do = "That is too low for the cost of the next task. Raise it, or remove it with `set_limit(None)`"
        return f"An operator has set the limit of {name} to {gate.limit:,}", to_do, False
    if gate.taken < gate.limit:
        to_do = f"{gate.taken:,} of {gate.limit:,} are taken. Unless its cost is too high for the rest, it is about to start"
        return f"The limit of {name} has had too little room for the next task", to_do, False
    if resource_at(gate.path) or is_uuid(gate.holder):
        record = found.record_of(gate.holder)
        holder = f"A run of {record.name}" if record and record.name else "A task"
    else:
        holder = (gate.holder or "A program") + (
            f" (process {gate.owner.pid} on {gate.owner.host.partition(' ')[0]})" if gate.owner else ""
        )
    held = f"{holder} has had it for {ago(gate.held_since)}. " if gate.held_since else ""
    if gate.limit <= 1 and not gate.path.endswith("/permits"):
        remedy = "free the key" if resource_at(gate.path) else "break the lock"
        return f"The lock of {name} is held", f"{held}If its holder hangs, {remedy}", False
    return (
        f"The limit of {name} is full, {gate.taken:,} of {gate.limit:,}",
        f"{held}Raise the limit, or make the tasks shorter",
        False,
    )


def check_requeued_tasks(found: Namespace) -> Iterator[Problem]:
    """Report tasks that workers have sent back to the broker."""
    waiting = (task for task in found.tasks if task.state is State.WAITING and not task.path)
    for (name, reason), tasks in grouped(waiting, attrgetter("name", "detail")).items():
        to_do = "They start as fast as the rate allows" if "rate_limit" in reason else "Workers try them again by themselves"
        key, most = Counter(task.key for task in tasks).most_common(1)[0]
        of_key = f"{most:,} of them have the key {key}. " if key and most > 1 else ""
        statement = f"{plural(len(tasks), 'task', 'tasks')} of {name} cannot start yet"
        to_do = f"{quoted(reason)}. {of_key}{to_do}"
        yield Problem("notice", Kind.WAITING, statement, to_do, found.path, "kind", name)


def check_refused_tasks(found: Namespace) -> Iterator[Problem]:
    for lot in (lot for lot in found.snapshot.lots if lot.pieces and not lot.path.endswith("/waiting")):
        number, to_do = plural(lot.pieces, "waiting task", "waiting tasks"), "See `celery -A APP coord refused ls`"
        if lot.path.endswith("/refused"):
            statement, to_do = f"Workers have refused {number}", f"They are not signed, damaged or undeliverable. {to_do}"
        else:
            statement = f"Another project with this app's name has {number}, and no worker"
        yield Problem("warning", Kind.REFUSED, statement, to_do, found.path, "lot", lot.path)


def gate_text(path: str, namespace: str) -> str:
    """Return the display name of a lock or limit."""
    resource = resource_at(path)
    if resource is None:
        return (limit_of_rate(path) or path).removeprefix(namespace)
    return f"{resource.task} ({resource.key})" if resource.key else resource.task


def resume_command(limit: LimitState, gate: Gate, key: str, *, program: str = "celery -A APP") -> str:
    """Return the command that ends a pause; for a task's own limit, the line of Python."""
    if limit.info.is_shared:
        key_option = escaped_command(f" --key {shlex.quote(key)}") if key else ""
        return command_line(f"{program} coord resume", limit.info.name) + key_option
    return _reset_command(gate)


def _reset_command(gate: Gate) -> str:
    return f"client.semaphore({gate.path!r}, 1).set_limit(None)"
