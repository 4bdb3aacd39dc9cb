"""Finds the outcome of a message: asks the cluster for all that it needs, and lets `decide.py` interpret a refusal.

The grants belong to this process's own attachment to the worker's session.

A task is skipped if `max_waiting` tasks wait that are neither revoked nor expired.  If that limit is only the default of a
singleton task, the skipped call relies on the one that waits, which may still be revoked or expire.  So it leaves a spare
(`waiting/parking.py`).
"""

import logging
import time
from collections.abc import Sequence
from dataclasses import replace

from coord_celery.copies import is_redelivered, run_record_path
from coord_celery.errors import CoordUnavailable, SingletonConflict
from coord_celery.messages import (
    ATTEMPT_HEADER,
    CONDITION_HEADER,
    DEADLINE_HEADER,
    DUPLICATE_HEADER,
    FOLLOWS_HEADER,
    JOINED_HEADER,
    STAND_IN_HEADER,
    is_second_number,
    turn_keys,
)
from coord_celery.paths import WORKFLOW_TASK, is_spare, task_ids_of
from coord_celery.pool import arrival_order
from coord_celery.project import Project
from coord_celery.revoked import is_revoked
from coord_celery.running import debouncing, direct_calls, ending, replacing, results, standing_in
from coord_celery.running.decide import (
    RUN,
    Do,
    Message,
    Outcome,
    Seen,
    Whose,
    decide,
    requeue,
    skip,
    timed_out,
    when_queue_is_full,
)
from coord_celery.running.run_state import Run
from coord_celery.stamps import WorkflowRun, stamp_in
from coord_celery.waiting import parking
from coord_core import errors
from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.protocol.jobs import JOBS_WAITING_MAX, LOCK, AcquireAll, Blocked, Wait

logger = logging.getLogger("coord.celery")

#: Maximum number of requests for a message while its key's queue keeps changing.  Then the task goes back to the broker.
_ATTEMPTS = 7
#: Before a task is skipped because other tasks already wait, at most this many of the waiting tasks are checked for revocation.
_REVOKED_CHECKS_MAX = 100
#: A duplicate that should copy another task's result can arrive before that task has run.  It is requeued at most this many times,
#: and then runs its own body.
_EARLY_REQUEUES_MAX = 5
#: A task that has gone back to the broker this often, for example because it is too large to be parked, stops giving way to others.
_REQUEUES_BEHIND_MAX = 3

#: If this many tasks waited for a key this many seconds ago, the next one will wait, too.  So its first request has the message.
BACKLOG_MIN, BACKLOG_S = 5, 0.5
#: When this process has last parked a task behind a backlog, and the answer, by the app's link and the key.
_backlogs: dict[tuple[object, str], tuple[float, Blocked]] = {}
_BACKLOGS_MAX = 1_000


def admit(run: Run, callers: Sequence[Run]) -> Outcome:
    """Return the outcome of a message.  If it is `WAIT`, the message is parked.  `callers`: the runs in this thread."""
    try:
        outcome = debouncing.check(run) or _check_message(run)
        if outcome is None and run.is_call:
            outcome = direct_calls.acquire(run, callers)
        elif outcome is None:
            if run.demand.ordered:  # let the messages go first that have reached this worker earlier
                arrival_order.wait_for_earlier(run.request, run.demand.key)
            outcome = replacing.check(run) or standing_in.check(run) or _check_turn(run) or _acquire(run)
        return _check_under_lock(run) if outcome is RUN else outcome
    except errors.UnsupportedVersion as error:
        logger.error("Task %s[%s] cannot run yet; upgrade the nodes first: %s", run.task.name, run.task_id, error)
        return requeue(run.options, SingletonConflict(run.key, None, "the plugin needs newer nodes: upgrade the nodes first"))
    except (errors.WrongType, errors.LimitExceeded) as error:
        if not run.demand.key:
            raise  # the task's own function has raised it
        return requeue(run.options, SingletonConflict(run.key, None, f"the task cannot wait in the cluster: {error}"))
    except (errors.RetryableError, errors.OutcomeUnknown, errors.LostError) as error:
        return requeue(run.options, CoordUnavailable(run.key, None, str(error)))
    finally:
        arrival_order.finish(run.request)


def _check_message(run: Run) -> Outcome | None:
    run.identify()
    run.connection = run.task._coord_link.connection()
    # A worker of release 0.4 ignores the header, and may have parked or retried the task.  Then other calls rely on it.
    if DUPLICATE_HEADER in run.headers and not (run.parked_header or run.request.retries):
        return skip(f"task {run.headers[DUPLICATE_HEADER]} was queued or running")
    return None


def _check_turn(run: Run) -> Outcome | None:
    """Return the outcome of a task that has waited for `wait_timeout`, or has joined another one that has left a result."""
    parked_header, joined = run.parked_header, None if STAND_IN_HEADER in run.headers else run.headers.get(JOINED_HEADER)
    if parked_header is not None and parked_header.expired and run.options.wait_timeout is not None:
        return run.check_copies() or timed_out(run.options, run.key)
    if joined is None:
        return None
    if (dropped := run.check_copies()) is not None:
        return dropped
    if parked_header is None and run.headers.get(ATTEMPT_HEADER, 0) < _EARLY_REQUEUES_MAX and results.is_queued(run, str(joined)):
        return requeue(run.options, SingletonConflict(run.key, joined, "that task has not started yet"))
    return results.result_of(run, str(joined))


def _acquire(run: Run) -> Outcome:
    """Take all needs, or park the message with them, unless the decision is another."""
    message, turn, backlog = _message_of(run), _use_turn(run), (run.task._coord_link, run.demand.key)
    seen_s, answer = _backlogs.get(backlog, (0.0, None))
    waiting, seen, idle = None, None, 0
    if answer is not None and time.monotonic() < seen_s + BACKLOG_S and _always_waits(run, message):
        waiting = decide(run.options, message, _look_at(run, answer))
    for _ in range(_ATTEMPTS):
        if waiting is not None and waiting.do is not Do.WAIT:
            return waiting
        answer = _ask(run, turn, None if waiting is None else _prepare_wait(run, waiting, idle))
        if answer is None:
            return RUN
        if answer.reason == "done":
            waiting, message = run.check_copies(), _message_of(run)
        elif waiting is None or answer.reason == "copy":
            waiting = decide(run.options, message, seen := _look_at(run, answer))
        elif answer.is_parked:
            if len(_backlogs) >= _BACKLOGS_MAX:
                _backlogs.clear()
            if answer.waiting >= BACKLOG_MIN:
                _backlogs[backlog] = time.monotonic(), answer
            return waiting
        elif waiting.waiting_max is not None:
            known, (idle, ahead) = idle, _count_waiting(run)
            if ahead and (len(ahead) >= waiting.waiting_max or (len(ahead) + idle == _REVOKED_CHECKS_MAX and idle == known)):
                if run.options._merges_waiting and seen is not None and not seen.is_foreign:
                    _ask(run, "", parking.spare_wait(run.task, run.demand, ahead[0]))
                return when_queue_is_full(run.options, run.key, waiting)
    return requeue(run.options, SingletonConflict(run.key, None, "no more tasks can wait for this key"))


def _always_waits(run: Run, message: Message) -> bool:
    """Whether the message waits, whatever is in its way."""
    is_plain = not (run.number or is_redelivered(run.request) or message.is_retry or message.is_stand_in or message.joins)
    return is_plain and run.options._conflict == "wait" and run.options._waiting_max is None


def _overtakes(run: Run) -> bool:
    """Whether the message takes free room although other tasks wait for it."""
    options, headers = run.options, run.headers
    # It has replaced those tasks, or they are no conflict for it.
    has_no_queue = (CONDITION_HEADER in headers or options._conflict != "wait") and not (options.limits or run.demand.has_rate)
    return STAND_IN_HEADER not in headers and (has_no_queue or headers.get(ATTEMPT_HEADER, 0) >= _REQUEUES_BEHIND_MAX)


def _use_turn(run: Run) -> str:
    """Return the key of the turn with which the message asks, and give up any other."""
    header = run.parked_header
    if header is None or (run.task.name == WORKFLOW_TASK and not header.key.startswith(run.lock_path)):
        return ""  # the turn at a workflow's lock ends when the body takes that
    # A stand-in that has waited beside the queue of its key goes after the tasks in it.
    turn = "" if header.expired or (STAND_IN_HEADER in run.headers and JOINED_HEADER in run.headers) else header.key
    for key in turn_keys(run.headers) - {turn}:
        parking.unpark(run.task, key)
    return turn


def _ask(run: Run, turn: str, parked: tuple[str, Wait] | None) -> Blocked | None:
    """Send `AcquireAll`, and return None if it is granted.  `parked`: the id and the message with which to park it."""
    task, demand, reservation, number = run.task, run.demand, run.reservation, run.checked_number
    own_lock = run.lock_path if run.takes_lock and not run.options._locks else ""
    if not (demand.needs or own_lock or reservation):
        return None
    id, wait = parked or (parking.piece_id(run.request), None)
    job = AcquireAll(
        parking.parking_path(task.app),
        demand.key,
        id,
        NO_OWNER,
        demand.needs,
        turn=turn,
        overtakes=_overtakes(run),
        ordered=demand.ordered,
        route=demand.route,
        done="" if number is None or (wait is not None and wait.replace) else run_record_path(task, number),
        queued=None if reservation is None else (reservation.path, reservation.version),
        own_lock=own_lock,
        checks_label=run.options._locks and (run.number is not None or is_redelivered(run.request)),
        wait=wait,
    )
    run.add_fence()
    try:
        answer = Jobs(task._coord_link.client()).acquire(job, run.task_id, run.held)
    except errors.CoordError:
        if demand.needs or own_lock:
            raise
        return None  # it needs nothing, and its reservation is deleted later
    if isinstance(answer, Blocked):
        run.remove_fence()
        return answer
    if not is_second_number(run.number):  # a resent task's reservation may have been rewritten for another message
        run.reservation = None
    if answer.delay_s:
        time.sleep(answer.delay_s)
    return None


def _prepare_wait(run: Run, waiting: Outcome, idle: int) -> tuple[str, Wait]:
    """`idle`: how many of the tasks that wait will not run."""
    results.store_waiting(run, waiting)
    waiting_max = JOBS_WAITING_MAX if waiting.waiting_max is None else waiting.waiting_max + idle
    headers = {} if waiting.deadline is None else {DEADLINE_HEADER: waiting.deadline}
    return parking.wait_of(run.task, run.demand, headers, timeout=waiting.timeout, waiting_max=waiting_max)


def _count_waiting(run: Run) -> tuple[int, list[str]]:
    """Return how many of the first tasks that wait will not run, and the ids of the others."""
    client = run.task._coord_link.client()
    ids = [piece.id for piece in client.parking(parking.parking_path(run.task.app)).waiting(run.demand.key, _REVOKED_CHECKS_MAX)]
    will_run = [each for each in ids if not is_spare(each) and not any(is_revoked(client, id) for id in task_ids_of(each))]
    if is_redelivered(run.request):  # if it were skipped for its own retry, its result would replace that of the retry
        will_run = [each for each in will_run if run.task_id not in task_ids_of(each)]
    return len(ids) - len(will_run), will_run


def _message_of(run: Run) -> Message:
    request, has_waited = run.request, run.parked_header is not None
    deadline, stamp = run.headers.get(DEADLINE_HEADER), stamp_in(vars(request))
    is_resent, workflow = is_second_number(run.number), WorkflowRun.parse(stamp).path if stamp else ""
    return Message(
        run.task_id,
        run.key,
        time.time(),
        deadline if has_waited and isinstance(deadline, int | float) else None,
        has_waited=has_waited,
        is_retry=bool(request.retries),
        is_resent=is_resent,
        may_be_copy=is_redelivered(request) or is_resent or not (request.retries or request.replaced_task_nesting),
        has_parent=bool(request.parent_id),
        has_rate=run.demand.has_rate,
        is_stand_in=standing_in.silent_holder(run) is not None,
        joins=None if has_waited else run.headers.get(JOINED_HEADER),
        has_one_need=len(run.demand.needs) == 1,
        workflow=workflow if any(need.path == workflow for need in run.demand.needs) else "",
    )


def _look_at(run: Run, answer: Blocked) -> Seen:
    """Return what is in the way.  Reads more than the answer has only if the decision depends on it."""
    options, path, project = run.options, answer.path, run.task._coord_link.settings.project
    need = next((need for need in run.demand.needs if need.path == path), None)
    is_own = options._locks and path == run.lock_path and need is not None
    whose = Whose.SHARED if need is None or not is_own else Whose.KEY if need.kind == LOCK else Whose.OWN
    seen = Seen(answer.reason, path, whose, None if answer.holder is None else answer.holder.label)
    if answer.holder is None or seen.holder == run.task_id or need is None:
        return seen
    owners, matters = [answer.holder], ending.needs_marker(run) if is_own else options._when_limit_is_full != "wait"
    if matters and need.limit > 1:
        owners = [party.owner for party in run.task._coord_link.client().semaphore(path, 1).state(100, 0).holders]
    if is_own and (other := next(filter(project.is_other, map(Project.of_owner, owners)), None)):
        return replace(seen, holder=None, is_foreign=True, shares_queue=other.app == project.app)
    if not matters:
        return seen
    holders = [owner.label for owner in owners]
    if not holders or run.task_id in holders or (not is_own and run.headers.get(FOLLOWS_HEADER) in holders):
        return replace(seen, is_ending=True)
    return replace(seen, is_ending=ending.is_any_ending(run, holders) if is_own else ending.has_any_ended(run, holders))


def _check_under_lock(run: Run) -> Outcome:
    if not all(grant.is_held_locally() for grant in run.grants):
        raise errors.Unavailable("the lock was not granted in time")
    outcome = replacing.check_at_start(run) or debouncing.check_at_start(run)
    if outcome is None and run.parked_header is not None and run.options._merges_waiting:
        parking.unpark_spare(run.task, run.parked_header.key)
    return outcome or RUN
