"""Takes the needs of a direct or eager call.  Its caller waits for it, so it cannot be parked (ADR 144).

                                       waits without `wait_timeout`   at a loss
    outside of a worker                takes nothing
    in a worker                        `WAIT_S`                       its body is stopped, and its caller gets `LockLost`
    with `coord_eager`, or in a `map`  for ever                       as `on_lost` says for a message

It waits in the queues of its locks and semaphores, one after the other.  All calls use the same order, so they cannot deadlock,
unless their callers hold what they need.  It uses what a run in its own thread holds, because it cannot wait until that has ended.

The timeout counts for all waits of a call together.  What a call holds when it times out is released at the end of its run.
"""

import math
import threading
import time
from collections.abc import Sequence
from fractions import Fraction

from celery import current_task

from coord_celery.adapter.task import is_in_task_of_worker
from coord_celery.cluster.link import AppLink, Role
from coord_celery.cluster.paths import DIRECT_PREFIX
from coord_celery.config.project import Project
from coord_celery.errors import SingletonConflict
from coord_celery.running import ending
from coord_celery.running.decide import RUN, Outcome, fail, skip
from coord_celery.running.run_state import Guarded, Phase, Run
from coord_core import DistributedLock, DistributedSemaphore, Owner
from coord_core.client.jobs import Jobs, Part
from coord_core.protocol.jobs import LOCK, RATE, Need

#: How long a call waits if its task has no `wait_timeout`, in seconds.
WAIT_S = 60.0
#: How long it waits at most in a thread that its worker needs.  Celery kills a pool process whose start takes 4 s.
SHORT_WAIT_S = 1.0
#: How long a retry waits for its previous attempt, which is just ending, in seconds.
SAME_TASK_WAIT_S = 3.0
#: How often a call checks whether a pause was ended early, in seconds.
_PAUSE_POLL_S = 1.0

#: The tasks behind `map`, `starmap` and `chunks`.
_MAP_TASKS = ("celery.map", "celery.starmap")


def is_in_worker(link: AppLink) -> bool:
    """Whether a worker runs this code.  That includes a process that a task has forked, and the tasks of another app."""
    return link.is_in_worker or is_in_task_of_worker()


def takes_locks(task: Guarded) -> bool:
    """Whether a direct or eager call of the task has a run, in this thread."""
    link = task.app.coord_link
    if link.eager:
        return True
    options = task.coord_options
    has_needs = options.rules.locks or options.rules.rate_limit or options.limits
    return bool(has_needs) and is_in_worker(link)


def choose_rules(run: Run) -> None:
    """Set how a new call waits, and what happens if it loses a lock."""
    link = run.task.app.coord_link
    if current_task and current_task.name in _MAP_TASKS:
        run.is_item_of_map = link.eager or not current_task.request.is_eager
    run.spares_caller = not (link.eager or run.is_item_of_map)
    # In a test, `apply()` with `coord_eager` stands for a message, and has duplicates like one.
    if run.request.is_eager and is_in_worker(link):
        run.label = DIRECT_PREFIX + run.task_id


def holds_up_worker(run: Run) -> bool:
    """Whether the call is made in the event loop of a prefork worker, or while a pool process starts or ends."""
    if not run.spares_caller:
        return False
    link = run.task.app.coord_link
    if link.role is not Role.POOL_PROCESS:
        return link.must_not_block
    return threading.current_thread() is threading.main_thread() and not is_in_task_of_worker()


def _timeout_s(run: Run) -> float:
    if not run.spares_caller:
        return run.options.wait_timeout or math.inf
    timeout_s = run.options.wait_timeout or WAIT_S
    if holds_up_worker(run):
        return min(timeout_s, SHORT_WAIT_S)
    return timeout_s


def _timed_out(run: Run, holder: str | None = None) -> Outcome:
    return fail(SingletonConflict(run.key, holder, f"its turn did not come within {_timeout_s(run):g} s"))


def acquire(run: Run, callers: Sequence[Run]) -> Outcome:
    """Wait until the call has all its needs, or return the outcome of a conflict.  `callers`: the runs in this thread."""
    if not run.demand.needs:
        return RUN

    deadline = time.monotonic() + _timeout_s(run)
    if (outcome := _wait_for_pauses(run, deadline)) is not None:
        return outcome

    for need in _in_locking_order(run):
        if _borrow(run, need, callers):
            continue
        if not run.held:  # its callers watch what it borrows
            run.watch_lease()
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
    if run.is_item_of_map:
        deadline = math.inf  # an item that times out would fail all the items after it
    client = run.task.app.coord_link.client()
    for need in run.demand.needs:
        if need.kind != RATE:
            continue
        limiter = client.rate_limiter(need.path, Fraction(1000 * need.permits, need.per_ms), need.limit)
        if not limiter.acquire(need.amount, timeout=_timeout_until(deadline)):
            return _timed_out(run)
    return None


def _wait_for_pauses(run: Run, deadline: float) -> Outcome | None:
    jobs = Jobs(run.task.app.coord_link.client())
    paths: set[str] = set()
    for need in run.demand.needs:
        paths.update(need.pauses)

    while left_s := max(map(jobs.paused_s, paths), default=0):
        timeout_s = deadline - time.monotonic()
        if timeout_s <= 0:
            return _timed_out(run)
        time.sleep(min(left_s, timeout_s, _PAUSE_POLL_S))
    return None


def _borrow(run: Run, need: Need, callers: Sequence[Run]) -> bool:
    """Use the lock or permit of a run in this thread, and return whether there is one to use."""
    rejects_duplicates = run.is_own(need) and run.options.rules.conflict in ("skip", "fail") and not run.spares_caller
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
    if run.is_own(need) and waits:
        return _timed_out(run, holder)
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

    if not holders or run.label in holders:  # the holder has just left, or is the previous attempt of this task
        deadline = min(deadline, time.monotonic() + SAME_TASK_WAIT_S)
    elif not (is_foreign or is_ending):
        return False
    return handle.acquire(_timeout_until(deadline)) is not None


def _handle_of(run: Run, need: Need) -> DistributedLock | DistributedSemaphore:
    client = run.task.app.coord_link.client()
    if need.kind == LOCK:
        return client.lock(need.path, label=run.label, after_parked=False)
    # With `adjust`, the limit that was given last counts, so it can change while tasks run.
    return client.semaphore(need.path, need.limit, permits=need.amount, label=run.label, after_parked=False, adjust=True)


def _owners_of(handle: DistributedLock | DistributedSemaphore) -> list[Owner]:
    """Return the holders, whose labels are task ids.  During a lock's cooldown, that is its last holder."""
    if isinstance(handle, DistributedSemaphore):
        return [party.owner for party in handle.holders()]
    holder = handle.holder() or handle.closure()
    if holder is None:
        return []
    return [holder.owner]
