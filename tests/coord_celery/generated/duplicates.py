"""Checks that a call during a run is a duplicate, if the options say so.

P1 would also hold if every call were sent.  This check fails if the publisher and the worker calculate different keys.  A violation
in a prefix of the log is also a violation in the whole log.
"""

from collections.abc import Iterator

from tests.coord_celery.generated.history import NEVER, History, first, position
from tests.coord_celery.generated.scenario import Call, Scenario


def check_duplicates(history: History) -> Iterator[str]:
    scenario, task = history.scenario, history.scenario.task
    if task.scope != "both" or task.on_duplicate == "replace" or scenario.setup.disaster:
        return
    if task.needs_later_run or not task.holds_lock:
        return
    for run in history.deliveries:
        running = scenario.calls[run.call]
        is_revoked = any(line.event == "revoking" and line.task_id == run.lines[0].task_id for line in history.lines)
        if run.body_end == NEVER or is_revoked or running.expires or running.how == "eager" or history.shares_id(running):
            continue
        for call in scenario.calls:
            lines = history.of(call)
            is_during = position(run.lines, "body") < position(lines, "made") < position(lines, "returned") < run.body_end
            if not (is_during and _is_duplicate(scenario, call, running)):
                continue
            # A duplicate with a task id of its own is sent to get a result under that id.
            is_own_task = call.number not in history.own_results
            if is_own_task and first(lines, "sent"):
                yield f"duplicates: call {call.number} was sent during the run of call {run.call}"


def _is_duplicate(scenario: Scenario, call: Call, running: Call) -> bool:
    if call.how != "apply_async" or scenario.key_of(call.number) != scenario.key_of(running.number):
        return False
    if call.is_scheduled or running.inner == call.number:
        return False
    if running.ignores_result and scenario.wants_result(call):
        return False
    # A call that expires before its ETA is always sent, and a worker revokes it.
    return not (call.expires and call.countdown and call.expires <= call.countdown)
