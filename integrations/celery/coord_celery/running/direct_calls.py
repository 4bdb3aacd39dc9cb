"""Takes the needs of a direct or eager call.  Its caller waits for it, so it cannot be parked.

It waits in the queues of its locks and semaphores, one after the other.  All calls use the same order, so they cannot deadlock.  It
uses what a run in its own thread holds, because it cannot wait until that has ended.

`wait_timeout` counts for all waits of a call together.  What a call holds when it times out is released at the end of its run.
"""

import math
import time
from collections.abc import Sequence
from fractions import Fraction

from coord_celery.config.project import Project
from coord_celery.errors import SingletonConflict
from coord_celery.running import ending
from coord_celery.running.decide import RUN, Outcome, fail, skip, timed_out
from coord_celery.running.run_state import Phase, Run
from coord_core import DistributedLock, DistributedSemaphore, Owner
from coord_core.client.jobs import Jobs, Part
from coord_core.protocol.jobs import LOCK, RATE, Need

#: How long a retry waits for its previous attempt, which is just ending, in seconds.
SAME_TASK_WAIT_S = 3.0
#: How often a call checks whether a pause was ended early, in seconds.
_PAUSE_POLL_S = 1.0

#: The tasks behind `map`, `starmap` and `chunks`.
MAP_TASKS = ("celery.map", "celery.starmap")


def acquire(run: Run, callers: Sequence[Run]) -> Outcome:
    """Wait until the call has all its needs, or return the outcome of a conflict.  `callers`: the runs in this thread."""
    if not run.demand.needs:
        return RUN

    deadline = time.monotonic() + (run.options.wait_timeout or math.inf)
    if (outcome := _wait_for_pauses(run, deadline)) is not None:
        return outcome

    run.watch_lease()
    for need in _in_locking_order(run):
        if _borrow(run, need, callers):
            continue
        if (outcome := _take(run, need, deadline)) is not None:
            return outcome

    if (outcome := _wait_for_rates(run, deadline)) is not None:
        return outcome
    # A holder for which the call has waited may have started a pause.
    return _wait_for_pauses(run, deadline) or RUN


def _in_locking_order(run: Run) -> list[Need]:
    """Return the locks and semaphores of a call: those of its own key first, and then the others from the smallest limit up."""
    own = [need for need in run.demand.needs if run.is_own(need)]
    shared = [need for need in run.demand.needs if need.kind != RATE and need not in own]
    return own + sorted(shared, key=lambda need: (need.limit, need.kind == LOCK, need.path))


def _timeout_until(deadline: float) -> float | None:
    if deadline == math.inf:
        return None
    return max(0.0, deadline - time.monotonic())


def _wait_for_rates(run: Run, deadline: float) -> Outcome | None:
    if _is_item_of_map(run):
        deadline = math.inf  # an item that times out would fail all the items after it
    client = run.task.app.coord_link.client()
    for need in run.demand.needs:
        if need.kind != RATE:
            continue
        limiter = client.rate_limiter(need.path, Fraction(1000 * need.permits, need.per_ms), need.limit)
        if not limiter.acquire(need.amount, timeout=_timeout_until(deadline)):
            return timed_out(run.options, run.key)
    return None


def _is_item_of_map(run: Run) -> bool:
    caller = run.task.app.current_worker_task
    if caller is None:  # without `coord_eager`, that means that a `__call__` has moved the item to another thread
        return not run.task.app.coord_link.eager
    return caller.name in MAP_TASKS


def _wait_for_pauses(run: Run, deadline: float) -> Outcome | None:
    jobs = Jobs(run.task.app.coord_link.client())
    paths: set[str] = set()
    for need in run.demand.needs:
        paths.update(need.pauses)

    while left_s := max(map(jobs.paused_s, paths), default=0):
        timeout_s = deadline - time.monotonic()
        if timeout_s <= 0:
            return timed_out(run.options, run.key)
        time.sleep(min(left_s, timeout_s, _PAUSE_POLL_S))
    return None


def _borrow(run: Run, need: Need, callers: Sequence[Run]) -> bool:
    """Use the lock or permit of a run in this thread, and return whether there is one to use."""
    rejects_duplicates = run.is_own(need) and run.options.rules.conflict in ("skip", "fail")
    for caller in callers:
        if rejects_duplicates and caller.phase is not Phase.ENDING:
            continue
        for part in caller.held:
            if part.grant.path == need.path:
                run.borrowed.append(part)
                return True
    return False


def _take(run: Run, need: Need, deadline: float) -> Outcome | None:
    """Take one lock or limit, or return the outcome of a conflict."""
    policy = run.options.rules.conflict if run.is_own(need) else run.options.rules.when_limit_is_full
    waits = policy in ("wait", "join")
    handle = _handle_of(run, need)
    timeout = _timeout_until(deadline) if waits else 0
    try:
        if handle.acquire(timeout) is not None:
            return None
        owners = _owners_of(handle)
        if not waits and _acquire_unless_conflict(run, need, handle, owners, deadline):
            return None
    finally:
        if handle.grant is not None:
            run.held.append(Part(handle.grant, is_lock=need.kind == LOCK))

    holder = owners[0].label if owners else None
    if policy == "skip":
        return skip(f"task {holder} has {need.path}, or its cooldown is not over", path=need.path, other=holder)
    if run.is_own(need):
        return fail(SingletonConflict(run.key, holder))
    return fail(SingletonConflict(need.path, holder, "the limit is reached"))


def _acquire_unless_conflict(
    run: Run, need: Need, handle: DistributedLock | DistributedSemaphore, owners: list[Owner], deadline: float
) -> bool:
    """For a call that skips or fails at a conflict: wait if these holders are no conflict.  Returns whether it has the grant."""
    holders = [owner.label for owner in owners]
    if run.is_own(need):
        project = run.task.app.coord_link.settings.project
        is_foreign = any(project.is_other(Project.of_owner(owner)) for owner in owners)
        is_ending = ending.is_any_ending(run, holders)
    else:
        is_foreign = False
        is_ending = ending.has_any_ended(run, holders)

    if not holders or run.task_id in holders:  # the holder has just left, or is the previous attempt of this task
        deadline = min(deadline, time.monotonic() + SAME_TASK_WAIT_S)
    elif not (is_foreign or is_ending):
        return False
    return handle.acquire(_timeout_until(deadline)) is not None


def _handle_of(run: Run, need: Need) -> DistributedLock | DistributedSemaphore:
    client = run.task.app.coord_link.client()
    if need.kind == LOCK:
        return client.lock(need.path, label=run.task_id, after_parked=False)
    # With `adjust`, the limit that was given last counts, so it can change while tasks run.
    return client.semaphore(need.path, need.limit, permits=need.amount, label=run.task_id, after_parked=False, adjust=True)


def _owners_of(handle: DistributedLock | DistributedSemaphore) -> list[Owner]:
    """Return the holders, whose labels are task ids.  During a lock's cooldown, that is its last holder."""
    if isinstance(handle, DistributedSemaphore):
        return [party.owner for party in handle.holders()]
    holder = handle.holder() or handle.closure()
    if holder is None:
        return []
    return [holder.owner]
