"""Checks P2: all of a run is under its lock, and a message that does not run leaves no trace.

A violation in a prefix of the log is also a violation in the whole log.
"""

import math
from collections import Counter
from collections.abc import Iterator

from tests.coord_celery.generated.history import PARTS, READY, Delivery, History, Line


def check_locked(history: History) -> Iterator[str]:
    for delivery in history.deliveries:
        violations = _violations_of_run(history, delivery) if delivery.is_run else _forbidden_side_effects(history, delivery)
        yield from (f"P2: call {delivery.call} {violation}" for violation in violations)
    yield from _overlaps(history)
    yield from _repeated_runs(history)


def _violations_of_run(history: History, run: Delivery) -> Iterator[str]:
    task, call = history.scenario.task, history.scenario.calls[run.call]
    if run.parts[0].event != "before_start" and call.in_worker != "direct":
        yield "has run without before_start"
    # If a task has only rates, its lock is that of its message.  An eager call has none.
    has_only_rates = task.limit == math.inf and not any(each.limit for each in task.limits)
    has_no_lock = has_only_rates and call.how == "eager"
    if task.holds_lock and not (has_no_lock or history.scenario.setup.disaster):
        unlocked = [line.event if line.event in PARTS else line.detail.split()[0] for line in run.lines if line.is_locked is False]
        if unlocked:
            yield f"had no lock in {', '.join(dict.fromkeys(unlocked))}"


def _forbidden_side_effects(history: History, delivery: Delivery) -> Iterator[str]:
    """Yield the forbidden side effects of a message that has not run."""
    call = history.scenario.calls[delivery.call]
    if not delivery.is_complete:
        return
    if delivery.parts:
        yield f"has not run, but has called {', '.join(line.event for line in delivery.parts)}"
    for line in delivery.lines:
        if line.event == "stored" and line.detail == "STARTED":
            yield "has not run, but has stored STARTED"
        elif line.event == "stored" and not history.shares_id(call) and (real := _previously_stored_state(history, line)):
            yield f"has not run, but has stored {line.detail} over {real}"


def _previously_stored_state(history: History, moment: Line) -> str | None:
    """Return the state that a run of this message has stored before, unless the run was cut off."""
    runs = [run for run in history.runs_of(history.scenario.calls[moment.call]) if run.retries == moment.retries]
    lines = [line for run in runs if run.is_complete for line in run.lines if line.position < moment.position]
    states = [line.detail for line in lines if line.event == "stored" and line.task_id == moment.task_id]
    return states[-1] if states and states[-1] in (*READY, "STARTED") else None


def _overlaps(history: History) -> Iterator[str]:
    scenario = history.scenario
    if not scenario.task.holds_lock:
        return
    spans = [(*run.span, run.call) for run in history.holders]
    for start, _, call in spans:
        running = [other for begin, end, other in spans if begin < start < end and scenario.key_of(other) == scenario.key_of(call)]
        if len(running) >= scenario.task.limit:
            yield f"P2: call {call} has started during the run of call {', '.join(map(str, running))}"


def _repeated_runs(history: History) -> Iterator[str]:
    """A message may run again if its worker dies before it is acknowledged, or if it has `acks_late` and holds no lock."""
    task, setup = history.scenario.task, history.scenario.setup
    if setup.disaster or (setup.has_copies and task.celery_options.get("acks_late") and not task.holds_lock):
        return
    runs = Counter((run.call, run.retries) for run in history.deliveries if run.is_run and run.is_complete)
    yield from (f"P2: call {call} has run {times} times" for (call, _), times in runs.items() if times > 1)
