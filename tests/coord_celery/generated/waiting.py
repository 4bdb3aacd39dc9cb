"""Checks F4: a task waits in the cluster, as WAITING, and does not circle through the broker.

Nothing is promised after a disaster, or for copies of a message.  A violation in a prefix of the log is also a violation in the
whole log.
"""

import itertools
from collections.abc import Iterator

from tests.coord_celery.generated.history import Delivery, History, first
from tests.coord_celery.generated.scenario import Call

#: The first delivery, a check after the dispatcher's start, two turns whose room another task has taken, and the run.
DELIVERIES_MAX = 5
#: For how long the cluster keeps the room for a turn, in seconds.  On a slow machine, any number of turns can come later.
_CLAIM_S = 2.0


def check_waiting(history: History) -> Iterator[str]:
    if history.scenario.setup.disaster or history.has("copy"):
        return
    for call in history.scenario.calls:
        if call.how != "eager" and not history.shares_id(call) and not first(history.of(call), "kill", "terminate"):
            yield from (f"F4: call {call.number} {violation}" for violation in _violations(history, call))


def _violations(history: History, call: Call) -> Iterator[str]:
    scenario, lines = history.scenario, history.of(call)
    task_id = getattr(first(lines, "sent"), "task_id", None)
    own = [each for each in history.deliveries if (each.call, each.lines[0].task_id) == (call.number, task_id)]
    # A task that takes over another one's result goes back to the broker if that has not started, or will be retried.
    if _may_join(history, call) or first(lines, "function_error"):
        return
    has_no_state = scenario.setup.backend == "rpc" or call.ignores_result
    if call.countdown is None and any(line.event == "delayed" and not line.retries for line in lines):
        yield "has waited in the broker"
    attempts = [[each for each in own if each.retries == retries] for retries in (0, 1)]
    # A retry keeps the state of its first attempt if that still runs, and a revoked task keeps REVOKED.
    if not (has_no_state or first(lines, "revoking")) and any(not _has_stored_waiting(each) for each in attempts[0][:-1]):
        yield "has waited, but not as WAITING"
    # A pause, and an eager call, can take the room of any turn.
    allowed = DELIVERIES_MAX + sum(line.event == "pausing" for line in history.lines)
    allowed += sum(each.how == "eager" for each in scenario.calls)
    for deliveries in attempts:
        late = sum(later.lines[-1].at - each.lines[0].at > _CLAIM_S for each, later in itertools.pairwise(deliveries))
        if len(deliveries) - late > allowed:
            yield f"was delivered {len(deliveries)} times"


def _may_join(history: History, call: Call) -> bool:
    scenario = history.scenario
    if scenario.task.on_conflict == "join" or call.number in history.own_results:
        return True
    if not scenario.task.merges_waiting or call.ignores_result or call.how == "canvas" or scenario.setup.backend == "rpc":
        return False
    # It joins only a task that has waited.
    others = [each for each in scenario.calls if each is not call and scenario.key_of(each.number) == scenario.key_of(call.number)]
    return any((line.event, line.detail) == ("postrun", "IGNORED") for each in others for line in history.of(each))


def _has_stored_waiting(delivery: Delivery) -> bool:
    return any((line.event, line.detail) == ("stored", "WAITING") for line in delivery.lines)
