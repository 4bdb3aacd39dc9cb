"""Checks the order of runs.  A violation in a prefix of the log is also a violation in the whole log.

Nothing is promised for tasks with an ETA, for retries and copies, or after kills and outages.  But a replaced call must not run
after the newer one even if it has an ETA, or its worker is replaced.
"""

import itertools
from collections.abc import Iterator

from tests.coord_celery.generated.history import History, first, position


def check_order(history: History) -> Iterator[str]:
    yield from _check_overtaking(history)
    yield from _check_starvation(history)


def _check_starvation(history: History) -> Iterator[str]:
    """With "replace", a task runs from time to time, even if each message is old when a worker gets it.

    After a worker has dropped one message, one of the calls until then must run, unless a later one does.
    """
    if history.scenario.task.on_duplicate != "replace" or history.scenario.setup.disaster:
        return
    starts = [each.lines[0].position for each in history.deliveries if each.is_run or not each.is_complete]
    start = min([*starts, position(history.lines, "failure", "revoking", "revoked")])
    calls = [call for call in history.scenario.calls if position(history.of(call), "made") < start]
    if any(call.expires or call.countdown or call.key or call.function_errors or call.how != "apply_async" for call in calls):
        return
    spans = sorted((position(history.of(call), "made"), position(history.of(call), "postrun")) for call in calls)
    dropped = list(itertools.takewhile(lambda span: span[1] < start, spans))
    if dropped and min(end for _, end in dropped) < dropped[-1][0]:
        yield f"order: {len(dropped)} calls in a row were replaced, and none has run"


def _check_overtaking(history: History) -> Iterator[str]:
    scenario, task = history.scenario, history.scenario.task
    if scenario.setup.disaster or history.has("kill", "terminate", "copy") or not task.holds_lock or task.limit > 1:
        return
    starts = {run.call: position(run.lines, "body") for run in history.deliveries if run.retries == 0 and first(run.lines, "body")}
    calls = [scenario.calls[number] for number in sorted(starts, key=starts.get)]
    for earlier, later in itertools.combinations(calls, 2):
        if scenario.key_of(earlier.number) != scenario.key_of(later.number):
            continue
        of_earlier, of_later = history.of(earlier), history.of(later)
        if task.on_duplicate == "replace":
            is_older = position(of_later, "returned") < position(of_earlier, "made")
            if is_older and earlier.how == later.how == "apply_async":
                yield f"order: call {later.number} has run after the newer call {earlier.number}, which replaces it"
        elif first(of_later, "function_error"):  # it has gone back to the broker
            continue
        elif task.scope == "running" and task.on_conflict == "wait" and not (earlier.countdown or later.countdown):
            one, other = first(of_earlier, "received"), first(of_later, "received")
            # While a task with its id runs, a call is taken for a copy, and goes back to the broker.
            if one and other and one.pid == other.pid and other.position < one.position and not history.shares_id(later):
                yield f"order: call {earlier.number} has overtaken call {later.number}, which its worker has received first"
