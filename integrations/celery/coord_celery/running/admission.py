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
from typing import cast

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
from coord_celery.pool import arrival_order, time_limits
from coord_celery.project import Project
from coord_celery.revoked import is_revoked
from coord_celery.running import debouncing, direct_calls, ending, replacing, results, standing_in
from coord_celery.running.decide import (
    RUN,
    Action,
    Blocker,
    BlockerKind,
    Message,
    Outcome,
    Reason,
    decide,
    requeue,
    skip,
    timed_out,
    when_queue_is_full,
)
from coord_celery.running.run_state import Run
from coord_celery.stamps import WorkflowRun, stamp_in
from coord_celery.waiting import parking
from coord_core import Owner, errors
from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.protocol.jobs import JOBS_WAITING_MAX, LOCK, RATE, AcquireAll, Blocked, Need, Wait

logger = logging.getLogger("coord.celery")

#: Maximum number of requests for a message while its key's queue keeps changing.  Then the task goes back to the broker.
_ATTEMPTS = 7
#: Before a task is skipped because other tasks already wait, at most this many of the waiting tasks are checked for revocation.
_REVOKED_CHECKS_MAX = 100
#: At most this many holders of a full limit are read, to see whether one of them has finished its work.
_HOLDERS_READ_MAX = 100
#: A duplicate that should copy another task's result can arrive before that task has run.  It is requeued at most this many times,
#: and then runs its own body.
_EARLY_REQUEUES_MAX = 5
#: A task that has gone back to the broker this often, for example because it is too large to be parked, stops giving way to others.
_REQUEUES_BEHIND_MAX = 3

#: If a turn comes too early for a rate, its process sleeps for at most this many seconds, and this share of the task's time limit.
_SLEEP_S_MAX = 1.0
_SLEEP_SHARE_MAX = 0.1

#: If this many tasks waited for a key this many seconds ago, the next one will wait, too.  So its first request has the message.
BACKLOG_MIN = 5
BACKLOG_S = 0.5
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
                arrival_order.wait_for_earlier(run.request, _ordered_locks(run))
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


def _ordered_locks(run: Run) -> list[str]:
    """Return the locks for which the message keeps its order: shared ones, and its own if the task's options say so."""
    locks = [need for need in run.demand.needs if need.kind != RATE and need.limit == 1]
    return [need.path for need in locks if run.options._keeps_order or not run.is_own(need)]


def _check_message(run: Run) -> Outcome | None:
    run.identify()
    run.connection = run.task._coord_link.connection()
    # A worker of release 0.4 ignores the header, and may have parked or retried the task.  Then other calls rely on it.
    if DUPLICATE_HEADER in run.headers and not (run.parked_header or run.request.retries):
        return skip(f"task {run.headers[DUPLICATE_HEADER]} was queued or running")
    return None


def _check_turn(run: Run) -> Outcome | None:
    """Return the outcome of a task that has waited for `wait_timeout`, or has joined another one that has left a result."""
    parked_header = run.parked_header
    joined = None if STAND_IN_HEADER in run.headers else run.headers.get(JOINED_HEADER)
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
    """Take all needs, or park the message with them, unless the decision is another.

    The first request only tries to take the needs.  Once the decision is to wait, each request also has the message to park.
    """
    message = _message_of(run)
    turn = _use_turn(run)
    decision = _decide_from_backlog(run, message)
    blocker = None
    idle = 0  # how many of the waiting tasks will not run
    for _ in range(_ATTEMPTS):
        if decision is None:
            answer = _ask_and_sleep(run, turn)
        elif decision.action is Action.WAIT:
            answer = _ask(run, turn, _prepare_wait(run, decision, idle))
        else:
            return decision

        if answer is None:
            return RUN
        if answer.reason == "done":
            decision = run.check_copies()
            message = _message_of(run)
        elif decision is None or answer.reason == "copy":
            blocker = _find_blocker(run, answer)
            decision = decide(run.options, message, blocker)
        elif answer.is_parked:
            _remember_backlog(run, answer)
            return decision
        elif decision.waiting_max is not None:  # too many tasks wait, but some of them may be revoked
            idle_before = idle
            idle, ahead = _count_waiting(run)
            if _is_queue_full(decision.waiting_max, ahead=len(ahead), idle=idle, idle_before=idle_before):
                _leave_spare(run, blocker, ahead[0])
                return when_queue_is_full(run.options, run.key, decision)
    return requeue(run.options, SingletonConflict(run.key, None, "no more tasks can wait for this key"))


def _decide_from_backlog(run: Run, message: Message) -> Outcome | None:
    """Decide without a request if this process has just parked a task with the same key behind a backlog."""
    backlog = _backlogs.get((run.task._coord_link, run.demand.key))
    if backlog is None:
        return None
    parked_s, answer = backlog
    is_recent = time.monotonic() < parked_s + BACKLOG_S
    if is_recent and _always_waits(run, message):
        return decide(run.options, message, _find_blocker(run, answer))
    return None


def _remember_backlog(run: Run, answer: Blocked) -> None:
    if len(_backlogs) >= _BACKLOGS_MAX:
        _backlogs.clear()
    if answer.waiting >= BACKLOG_MIN:
        _backlogs[run.task._coord_link, run.demand.key] = time.monotonic(), answer


def _is_queue_full(waiting_max: int, *, ahead: int, idle: int, idle_before: int) -> bool:
    """`ahead`, `idle`: how many of the checked tasks will run, and will not.  `idle_before`: what the refused request assumed."""
    if ahead == 0:
        return False
    if ahead >= waiting_max:
        return True
    # Only the first tasks were checked.  If the request has allowed for all idle ones among them, the cluster's refusal stands.
    return ahead + idle == _REVOKED_CHECKS_MAX and idle == idle_before


def _leave_spare(run: Run, blocker: Blocker | None, waiting_id: str) -> None:
    """Park a spare if the skipped call relies on the waiting task with this id."""
    if blocker is None or blocker.is_foreign:
        return
    if run.options._merges_waiting:
        _ask(run, "", parking.spare_wait(run.task, run.demand, waiting_id))


def _always_waits(run: Run, message: Message) -> bool:
    """Whether the message waits, whatever is in its way."""
    is_plain = not (run.number or is_redelivered(run.request) or message.is_retry or message.is_stand_in or message.joins)
    return is_plain and run.options._conflict == "wait" and run.options._waiting_max is None


def _overtakes(run: Run) -> bool:
    """Whether the message takes free room although other tasks wait for it."""
    options = run.options
    headers = run.headers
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


def _ask_and_sleep(run: Run, turn: str) -> Blocked | None:
    """Ask without the message.  If the cluster says that the turn is a little early for a rate, sleep, and ask again."""
    left_ms = 0
    if turn and run.demand.has_rate:
        limit_s = time_limits.shortest_s(run.task, run.request)
        left_ms = round(1000 * min(_SLEEP_S_MAX, _SLEEP_SHARE_MAX * limit_s))
    while True:
        answer = _ask(run, turn, None, sleep_ms_max=max(0, left_ms))
        if answer is None or not answer.sleep_ms:
            return answer
        time.sleep(answer.sleep_ms / 1000)
        left_ms -= answer.sleep_ms


def _ask(run: Run, turn: str, parked: tuple[str, Wait] | None, *, sleep_ms_max: int = 0) -> Blocked | None:
    """Send `AcquireAll`, and return None if it is granted.  `parked`: the id and the message with which to park it."""
    task = run.task
    demand = run.demand
    reservation = run.reservation
    number = run.checked_number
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
        sleep_ms_max=sleep_ms_max,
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
    request = run.request
    has_waited = run.parked_header is not None
    deadline = run.headers.get(DEADLINE_HEADER)
    stamp = stamp_in(vars(request))
    is_resent = is_second_number(run.number)
    workflow = WorkflowRun.parse(stamp).path if stamp else ""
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


def _find_blocker(run: Run, answer: Blocked) -> Blocker:
    """Return what is in the way.  Reads more than the answer has only if the decision depends on it."""
    need = next((need for need in run.demand.needs if need.path == answer.path), None)
    blocker = Blocker(reason=cast(Reason, answer.reason), path=answer.path, kind=_blocker_kind(run, need))
    if answer.holder is None:
        return blocker
    blocker = replace(blocker, holder=answer.holder.label)
    if need is None or blocker.holder == run.task_id:
        return blocker
    if blocker.kind is BlockerKind.SHARED:
        return _check_shared_holders(run, blocker, need, answer.holder)
    return _check_own_holders(run, blocker, need, answer.holder)


def _blocker_kind(run: Run, need: Need | None) -> BlockerKind:
    if need is None or not run.is_own(need):
        return BlockerKind.SHARED
    if need.kind == LOCK:
        return BlockerKind.KEY
    return BlockerKind.OWN


def _check_shared_holders(run: Run, blocker: Blocker, need: Need, oldest: Owner) -> Blocker:
    """Add to the blocker whether a holder of the shared limit has finished its work."""
    if run.options._when_limit_is_full == "wait":
        return blocker
    holders = [owner.label for owner in _read_holders(run, need, oldest)]
    if not holders or run.task_id in holders:
        return replace(blocker, is_ending=True)
    if run.headers.get(FOLLOWS_HEADER) in holders:
        return replace(blocker, is_ending=True)
    return replace(blocker, is_ending=ending.has_any_ended(run, holders))


def _check_own_holders(run: Run, blocker: Blocker, need: Need, oldest: Owner) -> Blocker:
    """Add to the blocker whether a holder of the task's own key belongs to another project, or has finished its work."""
    checks_ending = ending.needs_marker(run)
    owners = _read_holders(run, need, oldest) if checks_ending else [oldest]
    project = run.task._coord_link.settings.project
    for owner in owners:
        other = Project.of_owner(owner)
        if project.is_other(other):
            return replace(blocker, holder=None, is_foreign=True, shares_queue=other.app == project.app)
    if not checks_ending:
        return blocker
    holders = [owner.label for owner in owners]
    if not holders or run.task_id in holders:
        return replace(blocker, is_ending=True)
    return replace(blocker, is_ending=ending.is_any_ending(run, holders))


def _read_holders(run: Run, need: Need, oldest: Owner) -> list[Owner]:
    """`oldest`: the holder that the cluster has named in its answer."""
    if need.limit <= 1:
        return [oldest]
    state = run.task._coord_link.client().semaphore(need.path, 1).state(_HOLDERS_READ_MAX, 0)
    return [party.owner for party in state.holders]


def _check_under_lock(run: Run) -> Outcome:
    if not all(grant.is_held_locally() for grant in run.grants):
        raise errors.Unavailable("the lock was not granted in time")
    outcome = replacing.check_at_start(run) or debouncing.check_at_start(run)
    if outcome is None and run.parked_header is not None and run.options._merges_waiting:
        parking.unpark_spare(run.task, run.parked_header.key)
    return outcome or RUN
