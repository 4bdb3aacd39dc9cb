"""Takes the needs of a direct or eager call.  Its caller waits for it, so it cannot be parked.

It waits in the queues of its locks and semaphores, one after the other.  All calls use the same order, so they cannot deadlock.  It
uses what a run in its own thread holds, because it cannot wait until that has ended.

`wait_timeout` counts for all waits of a call together.  What a call holds when it times out is released at the end of its run.
"""

import contextlib
import math
import time
from collections.abc import Sequence
from fractions import Fraction

from coord_celery.definition.run_lock import RunLock, key_lock, key_permit
from coord_celery.errors import SingletonConflict
from coord_celery.project import Project
from coord_celery.running import ending
from coord_celery.running.decide import RUN, Outcome, fail, skip, timed_out
from coord_celery.running.run_state import Phase, Run
from coord_core import errors
from coord_core.client.jobs import Jobs, Part
from coord_core.protocol.jobs import LOCK, RATE, Need

#: How long a retry waits for its previous attempt, which is just ending, in seconds.
SAME_TASK_WAIT_S = 3.0
#: How often a call checks whether a pause was ended early, in seconds.
_PAUSE_POLL_S = 1.0

#: The tasks behind `map`, `starmap` and `chunks`.
MAP_TASKS = ("celery.map", "celery.starmap")


def acquire(run: Run, callers: Sequence[Run]) -> Outcome:
    needs = run.demand.needs
    if not needs:
        return RUN
    deadline = time.monotonic() + (run.options.wait_timeout or math.inf)
    if (outcome := _wait_for_pauses(run, deadline)) is not None:
        return outcome
    run.add_fence()
    gates = [need for need in needs if need.kind != RATE]
    for need in sorted(gates, key=lambda need: (need.path != run.lock_path, need.limit, need.kind == LOCK, need.path)):
        if not _borrow(run, need, callers) and (outcome := _take(run, need, deadline)) is not None:
            return outcome
    if (outcome := _wait_for_rates(run, deadline)) is not None:
        return outcome
    return _wait_for_pauses(run, deadline) or RUN  # the holder that it has waited for may have started one


def _timeout_until(deadline: float) -> float | None:
    if deadline == math.inf:
        return None
    return max(0.0, deadline - time.monotonic())


def _wait_for_rates(run: Run, deadline: float) -> Outcome | None:
    if _is_item_of_map(run):
        deadline = math.inf  # an item that times out would fail all the items after it
    client = run.task._coord_link.client()
    for need in run.demand.needs:
        if need.kind != RATE:
            continue
        limiter = client.rate_limiter(need.path, Fraction(1000 * need.permits, need.per_ms), need.limit)
        if not limiter.acquire(need.amount, timeout=_timeout_until(deadline)):
            return timed_out(run.options, run.key)
    return None


def _is_item_of_map(run: Run) -> bool:
    if not run.task._coord_link.eager:
        return True  # no other calls take their needs then
    caller = run.task.app.current_worker_task
    return caller is not None and caller.name in MAP_TASKS


def _wait_for_pauses(run: Run, deadline: float) -> Outcome | None:
    jobs = Jobs(run.task._coord_link.client())
    paths = {path for need in run.demand.needs for path in need.pauses}
    with contextlib.suppress(errors.UnsupportedVersion):  # older nodes have no pauses
        while left_s := max(map(jobs.paused_s, paths), default=0):
            timeout_s = deadline - time.monotonic()
            if timeout_s <= 0:
                return timed_out(run.options, run.key)
            time.sleep(min(left_s, timeout_s, _PAUSE_POLL_S))
    return None


def _borrow(run: Run, need: Need, callers: Sequence[Run]) -> bool:
    for caller in callers:
        may_borrow = not run.is_own(need) or run.options._conflict in ("wait", "join") or caller.phase is Phase.ENDING
        if may_borrow and (part := next((part for part in caller.held if part.grant.path == need.path), None)):
            run.borrowed.append(part)
            return True
    return False


def _take(run: Run, need: Need, deadline: float) -> Outcome | None:
    """Take one lock or limit, or return the outcome of a conflict."""
    options = run.options
    client = run.task._coord_link.client()
    is_own = run.is_own(need)
    how = options._conflict if is_own else options._when_limit_is_full
    if need.kind == LOCK:
        lock: RunLock = key_lock(client, need.path, run.task_id, after_parked=False)
    else:
        lock = key_permit(client, need.path, run.task_id, after_parked=False, limit=need.limit, permits=need.amount)
    try:
        if lock.take(_timeout_until(deadline) if how in ("wait", "join") else 0) is not None:
            return None
        owners = lock.holders()
        holders = [owner.label for owner in owners]
        if how in ("skip", "fail"):
            is_foreign = is_own and any(run.task._coord_link.settings.project.is_other(Project.of_owner(each)) for each in owners)
            is_ending = ending.is_any_ending(run, holders) if is_own else ending.has_any_ended(run, holders)
            is_brief = not holders or run.task_id in holders
            if is_brief:
                deadline = min(deadline, time.monotonic() + SAME_TASK_WAIT_S)
            if (is_brief or is_foreign or is_ending) and lock.take(_timeout_until(deadline)):
                return None
    finally:
        if lock.grant is not None:
            run.held.append(Part(lock.grant, need.kind == LOCK))
    holder = holders[0] if holders else None
    if how == "skip":
        return skip(f"task {holder} has {need.path}, or its cooldown is not over", need.path, holder)
    return fail(SingletonConflict(run.key, holder) if is_own else SingletonConflict(need.path, holder, "the limit is reached"))
