"""Checks that a call during a run is a duplicate, if the options say so.

P1 would also hold if every call were sent.  This check fails if the publisher and the worker calculate different keys.  A violation
in a prefix of the log is also a violation in the whole log.
"""

from collections.abc import Iterator

from tests.coord_celery.generated.history import NEVER, History, first, position


def check_duplicates(history: History) -> Iterator[str]:
    scenario, task = history.scenario, history.scenario.task
    is_sent_anyway = task.on_duplicate == "replace" or (task.on_duplicate == "return" and scenario.setup.backend == "rpc")
    if task.scope != "both" or task.needs_later_run or not task.holds_lock or is_sent_anyway or scenario.setup.disaster:
        return
    for run in history.deliveries:
        running = scenario.calls[run.call]
        is_revoked = any(line.event == "revoking" and line.task_id == run.lines[0].task_id for line in history.lines)
        if run.body_end == NEVER or is_revoked or running.expires or running.how == "eager" or history.shares_id(running):
            continue
        for call in scenario.calls:
            lines = history.of(call)
            is_during = position(run.lines, "body") < position(lines, "made") < position(lines, "returned") < run.body_end
            is_duplicate = call.how == "apply_async" and scenario.key_of(call.number) == scenario.key_of(run.call)
            # A call that expires before its ETA is always sent, and a worker revokes it.
            can_run = not (call.expires and call.countdown and call.expires <= call.countdown)
            if is_during and is_duplicate and can_run and first(lines, "sent"):
                yield f"duplicates: call {call.number} was sent during the run of call {run.call}"
