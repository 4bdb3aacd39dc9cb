"""Finds the outcome of a message: asks the cluster for all that it needs, and lets `decide.py` interpret a refusal.

The grants belong to this process's own attachment to the worker's session.

A task is skipped if `max_waiting` tasks wait that are neither revoked nor expired.  If that limit is only the default of a
singleton task, the call relies on the one that waits, which may still be revoked or expire.  So it joins that task (`joining.py`),
or leaves a spare if it has no result to wait for (`waiting/parking.py`).
"""

import logging
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from typing import cast

from celery.exceptions import Ignore, Reject, Retry

from coord_celery.adapter.frames import is_from_function_of_user
from coord_celery.adapter.request import Revoked
from coord_celery.cluster.paths import WORKFLOW_TASK, is_spare, task_ids_of
from coord_celery.cluster.revoked import is_revoked
from coord_celery.config.project import Project
from coord_celery.errors import CoordUnavailable, KeyArgumentError, LockLost, SingletonConflict
from coord_celery.lost.will import will_of_run
from coord_celery.messages.copies import is_delivered_again, is_redelivered, may_be_redelivered, run_record_path, was_worker_cut_off
from coord_celery.messages.headers import (
    ATTEMPT_HEADER,
    DEADLINE_HEADER,
    DUPLICATE_HEADER,
    FOLLOWS_HEADER,
    JOINED_HEADER,
    OUTBOX_HEADER,
    RESERVATION_HEADER,
    STAND_IN_HEADER,
    WHILE_QUEUED_HEADER,
    is_resent_id,
    message_id_of,
    turn_queues,
)
from coord_celery.messages.stamps import WorkflowExecution, stamp_in
from coord_celery.pending.duplicate import is_still_reserved
from coord_celery.pool import arrival_order, time_limits
from coord_celery.reservations import replies
from coord_celery.running import direct_calls, ending, joining, outdated, results, standing_in, unchecked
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
from coord_celery.throttled_log import ThrottledLog
from coord_celery.waiting import parking
from coord_core import Owner, errors
from coord_core.client.jobs import Jobs
from coord_core.protocol.jobs import JOBS_WAITING_MAX, LOCK, RATE, AcquireAll, Blocked, Need, Wait
from coord_core.protocol.lost_runs import Will

logger = logging.getLogger("coord.celery")
_throttled_log = ThrottledLog()

#: Maximum number of requests for a message while its key's queue keeps changing.  Then the task goes back to the broker.
_ATTEMPTS = 7
#: Before a task is skipped because other tasks already wait, at most this many of the waiting tasks are checked for revocation.
_REVOKED_CHECKS_MAX = 100
#: At most this many holders of a full limit are read, to see whether one of them has finished its work.
_HOLDERS_READ_MAX = 100
#: A task that has gone back to the broker this often, for example because it is too large to be parked, stops giving way to others.
_REQUEUES_BEHIND_MAX = 3
#: How often a task goes back to the broker for an error in a key or limit function, before it fails.
_REQUEUES_AFTER_ERROR_MAX = 8

#: The errors that mean that the cluster is unavailable.  A cluster that has just opened old data raises `UnsupportedVersion` until
#: its leader has raised the machine version.
OUTAGE_ERRORS = (errors.RetryableError, errors.OutcomeUnknown, errors.LostError, errors.UnsupportedVersion)

#: If a turn comes too early for a rate, its process sleeps for at most this many seconds, and this share of the task's time limit.
_SLEEP_S_MAX = 1.0
_SLEEP_SHARE_MAX = 0.1

#: If this many tasks waited for a key this many seconds ago, the next one will wait, too.  So its first request has the message.
BACKLOG_MIN = 5
BACKLOG_S = 0.5
#: When this process has last parked a task behind a backlog, and the answer, by the app's link and the key.
_backlogs: dict[tuple[object, str], tuple[float, Blocked]] = {}
_BACKLOGS_MAX = 1_000


def short_waits(run: Run) -> AbstractContextManager[None]:
    """Return a context in which a message that has not started does not keep its process for long in an outage."""
    link = run.task.app.coord_link
    if direct_calls.holds_up_worker(run):
        return link.giving_up_after()
    if run.is_inline or run.has_started:
        return nullcontext()
    if run.options.rules.fails_in_outage or _has_strict_order(run):  # giving up would cost its run, or its place
        return link.giving_up_after(link.settings.cluster.timeout_ms / 1000)
    return link.giving_up_after()


def _has_strict_order(run: Run) -> bool:
    """Whether the task's calls run one after the other, in the order of their arrival."""
    if any(limit.limit == 1 for limit in run.options.limits):
        return True
    return run.options.rules.keeps_order and getattr(run.options, "limit", 1) == 1


def admit(run: Run, callers: Sequence[Run]) -> Outcome:
    """Return the outcome of a message.  If it is `WAIT`, the message is parked.  `callers`: the runs in this thread."""
    unchecked.read_call_time(run)
    try:
        return _find_outcome(run, callers)
    except (errors.WrongType, errors.LimitExceeded) as error:
        if not run.demand.waiting_queue:
            raise  # the task's own function has raised it
        reason = f"the task cannot wait in the cluster: {run.shown_text(error)}"
        return requeue(run.options, SingletonConflict(run.key, reason=reason))
    except OUTAGE_ERRORS as error:
        if run.spares_caller and isinstance(error, LockLost):
            raise  # its caller has lost a lock
        unchecked.on_outage(run)
        return requeue(run.options, CoordUnavailable(run.key, reason=run.shown_text(errors.failure_reason(error))))
    finally:
        arrival_order.finish(run.request)


def _find_outcome(run: Run, callers: Sequence[Run]) -> Outcome:
    """Like `admit`, but raises the cluster's errors.  Each check returns None if the message may go on."""
    if (outcome := _check_revoked(run)) is not None:
        return outcome
    if (outcome := _identify(run)) is not None:
        return outcome

    run.connection = run.task.app.coord_link.connection()
    if (outcome := _check_duplicate(run)) is not None:
        return outcome

    outcome = direct_calls.acquire(run, callers) if run.is_inline else _admit_from_broker(run)
    if outcome is not RUN:
        return outcome
    return _check_under_lock(run)


def _check_revoked(run: Run) -> Outcome | None:
    """Return the outcome of a revoked task that has waited.  The workers that got the command may have forgotten it, or be gone."""
    if run.is_inline or not _has_waited_anywhere(run):
        return None
    try:
        if not is_revoked(run.task.app.coord_link.client(), run.task_id):
            return None
    except errors.CoordError:
        # End like a call whose request for the lock has failed: without hooks, and with its key in its state.
        run.connection = run.task.app.coord_link.connection()
        with suppress(Exception):  # of the task's own functions
            run.identify()
        raise
    return run.check_copies() or Outcome(Action.DROP, error=Revoked(), reason="it is revoked")


def _has_waited_anywhere(run: Run) -> bool:
    """Whether the message has waited for its ETA, in the cluster, or in a worker.  A wait in the broker leaves no trace."""
    if run.request.eta:
        return True
    if run.parked_header is not None or ATTEMPT_HEADER in run.headers or OUTBOX_HEADER in run.headers:
        return True
    return may_be_redelivered(run.request) or is_delivered_again(run.task)


def _identify(run: Run) -> Outcome | None:
    """Calculate the key and the needs.  If a function of the task raises an error, return a requeue, or raise the error.

    A call that fails here uses no limit, so the next one gets its turn at once.  A short error would fail a whole backlog.
    """
    try:
        run.identify()
        run.add_old_key()
    except OUTAGE_ERRORS:
        raise  # the function uses the cluster, and `admit` handles these errors
    except Exception as error:
        if not _is_requeued_after(run, error):
            raise
        reason = f"a function for its key or its limits has raised {type(error).__name__}"  # the error's text may have a password
        _throttled_log.warning("Task %s requeues its calls up to %d times: %s", run.task.name, _REQUEUES_AFTER_ERROR_MAX, reason)
        outcome = requeue(run.options, SingletonConflict(run.key, reason=reason))
        return replace(outcome, is_function_error=True)
    return None


def _is_requeued_after(run: Run, error: Exception) -> bool:
    """Whether the message has requeues left, and the error may pass.  One about the call's arguments never does."""
    if run.is_inline or run.function_errors >= _REQUEUES_AFTER_ERROR_MAX:
        return False
    never_requeued = (Ignore, Reject, Retry, KeyArgumentError, *getattr(run.task, "dont_autoretry_for", ()))
    if isinstance(error, never_requeued):
        return False
    return is_from_function_of_user(error)


def _admit_from_broker(run: Run) -> Outcome:
    if run.demand.ordered:  # messages that have reached this worker earlier go first
        arrival_order.wait_for_earlier(run.request, _ordered_locks(run))

    if (outcome := outdated.check_unticketed(run)) is not None:
        return outcome
    if (outcome := standing_in.check(run)) is not None:
        return outcome
    if (outcome := unchecked.check(run)) is not None:
        return outcome
    if (outcome := _check_timeout(run)) is not None:
        return outcome
    if (outcome := joining.check(run)) is not None:
        return outcome
    return _acquire(run)


def _ordered_locks(run: Run) -> list[str]:
    """Return the locks for which the message keeps its order: shared ones, and its own if the task's options say so."""
    paths = []
    for need in run.demand.needs:
        if need.kind == RATE or need.limit != 1:
            continue
        if run.options.rules.keeps_order or not run.is_own(need):
            paths.append(need.path)
    return paths


def _check_duplicate(run: Run) -> Outcome | None:
    """Return the outcome of a message that its publisher has marked as a duplicate."""
    if _is_needless_copy(run):
        return Outcome(Action.DROP, reason="the task that it is a copy of has started")
    if DUPLICATE_HEADER not in run.headers:
        return None
    # Stored data: a message that release 0.4 has parked or retried can still have the header.  Then other calls rely on the task.
    if run.parked_header or run.request.retries:
        return None
    return skip(f"task {run.headers[DUPLICATE_HEADER]} was queued or running")


def _is_needless_copy(run: Run) -> bool:
    """Whether the message is the copy of a task with callbacks, which is queued no more (`pending/duplicate.py`)."""
    if WHILE_QUEUED_HEADER not in run.headers or run.reservation is None:
        return False
    if JOINED_HEADER in run.headers:  # it has given up the reservation itself
        return False
    may_have_started = may_be_redelivered(run.request) or run.other_requeues > 0
    return not may_have_started and not is_still_reserved(run.task, run.reservation)


def _check_timeout(run: Run) -> Outcome | None:
    """Return the outcome of a task that has waited for `wait_timeout`."""
    has_expired = run.parked_header is not None and run.parked_header.expired
    if has_expired and run.options.wait_timeout is not None:
        return run.check_copies() or timed_out(run.options, run.key)
    return None


def _acquire(run: Run) -> Outcome:
    """Take all needs.  If the cluster refuses, return what `decide` says, and park the message if that is to wait.

    The first request only tries to take the needs.  Once the decision is to wait, each request also has the message to park.
    """
    message = _message_of(run)
    turn_queue = _use_turn(run)
    decision = _decide_from_backlog(run, message)  # None until the cluster has refused, unless the key has a backlog
    blocker = None
    idle = 0  # how many of the waiting tasks will not run

    for _ in range(_ATTEMPTS):
        if decision is None:
            answer = _ask_and_sleep(run, turn_queue)
        elif decision.action is Action.WAIT:
            answer = _ask(run, turn_queue, to_park=_prepare_wait(run, decision, idle))
        else:
            return decision

        if answer is None:  # the cluster has granted all needs
            return RUN
        if answer.reason == "done":  # a copy has run, or the task was sent again
            decision = run.check_copies()
            message = _message_of(run)
        elif answer.reason == "replaced":
            assert answer.holder is not None
            return outdated.outcome_of(run, answer.holder.label)
        elif answer.reason == "served":
            assert answer.holder is not None
            decision = unchecked.end_as_served(run, answer.holder)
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
                if (outcome := _give_up(run, decision, blocker, ahead)) is not None:
                    return outcome
                decision = replace(decision, waiting_max=None)
    return requeue(run.options, SingletonConflict(run.key, reason="no more tasks can wait for this key"))


def _decide_from_backlog(run: Run, message: Message) -> Outcome | None:
    """Decide without a request if this process has just parked a task with the same key behind a backlog."""
    backlog = _backlogs.get((run.task.app.coord_link, run.demand.waiting_queue))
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
        _backlogs[run.task.app.coord_link, run.demand.waiting_queue] = time.monotonic(), answer


def _is_queue_full(waiting_max: int, *, ahead: int, idle: int, idle_before: int) -> bool:
    """Whether `waiting_max` of the waiting tasks will run.

    Of the tasks that were checked, `ahead` will run and `idle` will not.  The refused request has allowed for `idle_before`.
    """
    if ahead == 0:
        return False
    if ahead >= waiting_max:
        return True
    # Only the first tasks were checked.  If the request has allowed for all idle ones among them, the cluster's refusal stands.
    return ahead + idle == _REVOKED_CHECKS_MAX and idle == idle_before


def _give_up(run: Run, waiting: Outcome, blocker: Blocker | None, ahead: list[str]) -> Outcome | None:
    """Return the outcome of a message that finds these tasks waiting; None if it has to wait, too, to get a result."""
    outcome: Outcome | None = when_queue_is_full(run.options, run.key, waiting)
    if not run.options.rules.merges_waiting:
        return outcome

    if joining.wants_result(run):
        if not replies.are_forwarded(run.task):
            return joining.join_waiting(run, ahead)
        outcome = joining.subscribe_to_waiting(run, ahead[0])
        if outcome is None:
            return None
        has_left = ahead[0] not in _count_waiting(run)[1]
        if has_left and joining.unsubscribe(run, ahead[0]):
            return None
    if blocker is not None and not blocker.is_foreign:
        _ask(run, turn_queue="", to_park=parking.spare_wait(run.task, run.demand, ahead[0]))
    return outcome


def _always_waits(run: Run, message: Message) -> bool:
    """Whether the message waits, whatever is in its way."""
    if run.id_of_copies or is_redelivered(run.request):  # a copy may be running
        return False
    if message.is_retry:
        return False
    if message.is_stand_in or message.joins:
        return False
    return run.options.rules.conflict == "wait" and run.options.rules.waiting_max is None


def _overtakes(run: Run) -> bool:
    """Whether the message takes a free lock or permit although other tasks wait for it."""
    if STAND_IN_HEADER in run.headers:
        return False

    needs_only_own_key = not (run.options.limits or run.demand.has_rate)
    # The message has replaced the waiting tasks, or they are no conflict for it.
    is_replaceable = run.ticket is not None and not run.ticket.has_window
    ignores_queue = is_replaceable or run.options.rules.conflict != "wait"
    if needs_only_own_key and ignores_queue:
        return True
    if JOINED_HEADER in run.headers:  # its requeues were no waits for the lock
        return False
    return run.other_requeues >= _REQUEUES_BEHIND_MAX


def _use_turn(run: Run) -> str:
    """Return the waiting queue of the turn with which the message asks, and give up any other."""
    header = run.parked_header
    if header is None:
        return ""
    if run.task.name == WORKFLOW_TASK and not header.waiting_queue.startswith(run.lock_path):
        return ""  # the turn at a workflow's lock ends when the body takes that lock

    turn_queue = header.waiting_queue
    # A message that has joined a task has waited outside the queue of its key, so it goes after the tasks in that queue.
    if header.expired or JOINED_HEADER in run.headers:
        turn_queue = ""
    for queue in turn_queues(run.headers) - {turn_queue}:
        parking.unpark(run.task, queue)
    return turn_queue


def _ask_and_sleep(run: Run, turn_queue: str) -> Blocked | None:
    """Ask without the message.  If the cluster says that the turn is a little early for a rate, sleep, and ask again."""
    left_ms = 0
    if turn_queue and run.demand.has_rate:
        limit_s = time_limits.shortest_s(run.task, run.request)
        left_ms = round(1000 * min(_SLEEP_S_MAX, _SLEEP_SHARE_MAX * limit_s))

    while True:
        answer = _ask(run, turn_queue, sleep_ms_max=max(0, left_ms))
        if answer is None or not answer.sleep_ms:
            return answer
        time.sleep(answer.sleep_ms / 1000)
        left_ms -= answer.sleep_ms


def _ask(run: Run, turn_queue: str, *, to_park: tuple[str, Wait] | None = None, sleep_ms_max: int = 0) -> Blocked | None:
    """Send `AcquireAll`, and return None if it is granted.  `to_park`: the id and the message to park otherwise."""
    needs_grant = bool(run.demand.needs or _message_lock(run) or run.ticket)
    if not needs_grant and run.reservation is None and run.id_to_check is None:
        return None

    job = _job_of(run, turn_queue, to_park, sleep_ms_max)
    run.watch_lease()
    try:
        answer = Jobs(run.task.app.coord_link.client()).acquire(job, run.task_id, run.held)
    except errors.CoordError:
        if needs_grant:
            raise
        return None  # the request would only have looked for a copy, and deleted the reservation, which is done later
    if isinstance(answer, Blocked):
        run.unwatch_lease()
        return answer

    # The cluster has deleted the reservation with the grant, unless a publisher of release 0.9 has rewritten it for a resend.
    if not is_resent_id(run.id_of_copies):
        run.reservation = None
    if answer.delay_s:
        time.sleep(answer.delay_s)
    return None


def _job_of(run: Run, turn_queue: str, to_park: tuple[str, Wait] | None, sleep_ms_max: int) -> AcquireAll:
    """Return the one request that checks for a copy that has run, takes all needs, and deletes the reservation."""
    if to_park is None:
        parked_id = parking.parked_id_of(run.request)
        wait = None
    else:
        parked_id, wait = to_park

    record_path = ""
    message_id = run.id_to_check
    is_spare_wait = wait is not None and wait.replace
    if message_id is not None and not is_spare_wait:
        record_path = run_record_path(run.task, message_id)

    queued = None
    if run.ticket is not None:
        queued = (run.ticket.path, run.ticket.number)
    elif run.reservation is not None:
        queued = (run.reservation.path, run.reservation.version)

    may_have_copies = run.may_have_run_before or is_redelivered(run.request)
    checks_label = run.options.rules.locks and may_have_copies
    needs = run.demand.needs
    if checks_label and wait is None:
        needs = run.demand.needs_to_find_copy()
    return AcquireAll(
        path=parking.parking_path(run.task.app),
        key=run.demand.waiting_queue,
        id=parked_id,
        owner=run.owner,
        needs=needs,
        turn=turn_queue,
        overtakes=_overtakes(run),
        ordered=run.demand.ordered,
        route=run.demand.route,
        done=record_path,  # refuse if a copy has run
        queued=queued,  # end the reservation or the pending call with the grant
        in_order=run.ticket is not None,
        own_lock=_message_lock(run),
        checks_label=checks_label,
        wait=wait,
        sleep_ms_max=sleep_ms_max,
        called=() if run.call_time is None else run.call_time.moments,
        will=_will_of(run),
    )


def _will_of(run: Run) -> Will | None:
    """The cluster keeps a will only while its run holds a lock or a permit."""
    if run.options.holds_until_end or _message_lock(run):
        run.will = will_of_run(run.task, run.request, run.key)
    return run.will


def _message_lock(run: Run) -> str:
    """Return the path of the lock that keeps copies of the message apart if its task has no lock; otherwise an empty string."""
    if run.takes_lock and not run.options.rules.locks:
        return run.lock_path
    return ""


def _prepare_wait(run: Run, waiting: Outcome, idle: int) -> tuple[str, Wait]:
    """Store WAITING, and return the id and the message to park.  `idle`: how many of the waiting tasks will not run."""
    results.store_waiting(run, waiting)
    waiting_max = JOBS_WAITING_MAX if waiting.waiting_max is None else waiting.waiting_max + idle
    headers = {} if waiting.deadline is None else {DEADLINE_HEADER: waiting.deadline}
    return parking.wait_of(run.task, run.demand, headers, timeout=waiting.timeout, waiting_max=waiting_max)


def _count_waiting(run: Run) -> tuple[int, list[str]]:
    """Return how many of the first tasks that wait will not run, and the ids of the others."""
    client = run.task.app.coord_link.client()
    parked_messages = client.parking(parking.parking_path(run.task.app)).waiting(run.demand.waiting_queue, _REVOKED_CHECKS_MAX)

    will_run = []
    for parked in parked_messages:
        if is_spare(parked.id):
            continue
        task_ids = task_ids_of(parked.id)
        if any(is_revoked(client, task_id) for task_id in task_ids):
            continue
        if is_redelivered(run.request) and run.task_id in task_ids:
            continue  # if the message were skipped for its own retry, its result would replace that of the retry
        will_run.append(parked.id)
    return len(parked_messages) - len(will_run), will_run


def _message_of(run: Run) -> Message:
    """Return what `decide` needs to know of the run's message."""
    request = run.request
    has_waited = run.parked_header is not None
    deadline = run.headers.get(DEADLINE_HEADER)
    if not has_waited or not isinstance(deadline, int | float):
        deadline = None
    joined_id = None if has_waited else run.headers.get(JOINED_HEADER)

    is_resent = is_resent_id(run.id_of_copies)
    is_repeated = is_redelivered(request) or is_resent or run.is_repeat
    inherits_id = bool(request.retries or request.replaced_task_nesting)
    return Message(
        task_id=run.task_id,
        key=run.key,
        now=time.time(),
        deadline=deadline,
        has_waited=has_waited,
        has_joined=JOINED_HEADER in run.headers,
        is_step=_is_step(run),
        is_retry=bool(request.retries),
        is_repeat=run.is_repeat,
        is_resent=is_resent,
        may_be_copy=is_repeated or not inherits_id,
        has_parent=bool(request.parent_id),
        has_rate=run.demand.has_rate,
        is_stand_in=standing_in.silent_holder(run) is not None,
        is_unchecked=run.call_time is not None,
        joins=joined_id,
        has_one_need=run.demand.has_one_need,
        workflow=_needed_workflow_lock(run),
    )


def _is_step(run: Run) -> bool:
    """Whether the message is a part of a canvas.  A callback has a parent, but unlike a task's own call, it has no reservation."""
    request = run.request
    if any((request.chain, request.callbacks, request.chord, request.group)):
        return True
    return bool(request.parent_id) and RESERVATION_HEADER not in run.headers


def _needed_workflow_lock(run: Run) -> str:
    """Return the path of a workflow's lock if the message is one of its steps and needs that lock; otherwise an empty string."""
    stamp = stamp_in(vars(run.request))
    if not stamp:
        return ""
    path = WorkflowExecution.parse(stamp).path
    if any(need.path == path for need in run.demand.needs):
        return path
    return ""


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
    return BlockerKind.OWN_PERMITS


def _check_shared_holders(run: Run, blocker: Blocker, need: Need, oldest: Owner) -> Blocker:
    """Add to the blocker whether a holder of the shared limit has finished its work."""
    if run.options.rules.when_limit_is_full == "wait":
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
    project = run.task.app.coord_link.settings.project
    for owner in owners:
        other = Project.of_owner(owner)
        if project.is_other(other):
            return replace(blocker, holder=None, is_foreign=True, shares_queue=other.app == project.app)

    if blocker.kind is BlockerKind.KEY and run.headers.get(FOLLOWS_HEADER) == oldest.label:  # that run has called it
        return replace(blocker, is_ending=True)
    if not checks_ending:
        return blocker
    holders = [owner.label for owner in owners]
    if not holders or run.task_id in holders:
        return replace(blocker, is_ending=True)
    return replace(blocker, is_ending=ending.is_any_ending(run, holders))


def _read_holders(run: Run, need: Need, oldest: Owner) -> list[Owner]:
    """Return the holders of a lock or limit.  `oldest`: the holder that the cluster has named in its answer."""
    if need.limit <= 1:
        return [oldest]
    state = run.task.app.coord_link.client().semaphore(need.path, 1).state(_HOLDERS_READ_MAX, 0)
    return [party.owner for party in state.holders]


def _check_under_lock(run: Run) -> Outcome:
    """Return the outcome of a message that has all its needs.  Meanwhile a copy may have run, or a newer call may have come."""
    if run.is_stopping or not all(grant.is_held_locally() for grant in run.grants):
        raise errors.Unavailable("the lock was not granted in time")
    if not run.may_have_run_before and was_worker_cut_off(run.task):  # the worker went silent after this run had begun
        run.id_of_copies = message_id_of(run.request)
        if (outcome := run.check_copies()) is not None:
            return outcome

    if run.parked_header is not None and run.options.rules.merges_waiting:
        parking.unpark_spare(run.task, run.parked_header.waiting_queue)
    return RUN
