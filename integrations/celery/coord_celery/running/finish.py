"""Carries out the outcome of a message, and ends its run.  Only this acknowledges, releases and reports.

`carry_out` comes before the body, or instead of it.  `end` comes after Celery has stored the result and called the hooks.
"""

import logging
import random
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from celery import states
from celery.exceptions import Reject

from coord_celery.adapter.request import DELIVERY, UNREPORTED_END
from coord_celery.brokers import connections
from coord_celery.brokers.redis.adapter.faults import may_be_error_of_broker
from coord_celery.cluster.paths import reservation_path
from coord_celery.definition.limit import root_of
from coord_celery.errors import CoordUnavailable, SingletonConflict
from coord_celery.messages.copies import (
    held_long_s,
    is_delivered_again,
    may_have_lost_connection,
    record_run,
    remembered_s,
    run_record_path,
    was_worker_cut_off,
)
from coord_celery.messages.headers import (
    ATTEMPT_HEADER,
    FUNCTION_ERRORS_HEADER,
    TICKET_HEADER,
    headers_of_copies,
    is_resent_id,
    message_id_of,
    turn_queues,
)
from coord_celery.messages.task_message import TaskMessage, publish_again
from coord_celery.pending import probes
from coord_celery.pool import arrival_order
from coord_celery.pool.deferred_acks import is_unacknowledged
from coord_celery.reservations import replies
from coord_celery.reservations.reservation import abandon, now_or_later, withdraw, withdraw_for_message
from coord_celery.running import interruptions, results, retaking, unchecked, unstarted
from coord_celery.running.decide import Action, Outcome, fail, requeue
from coord_celery.running.run_state import Run
from coord_celery.waiting import parking
from coord_core import errors
from coord_core.client.for_plugins import WaitLimit
from coord_core.client.jobs import Jobs, Part
from coord_core.protocol.base import Moment

logger = logging.getLogger("coord.celery")

#: Backoff of a task that goes back to the broker, in seconds: it doubles from the minimum to the maximum, plus up to 50% of jitter.
#: Never below a second, because with quorum queues RabbitMQ delays in whole seconds, and Celery refuses a delay of 0.
REQUEUE_S_MIN = 1.0
REQUEUE_S_MAX = 40.0
#: The minimum if the worker has no contact with the cluster.  That pause ends with the outage, and short ones would fill the pool.
REQUEUE_IN_OUTAGE_S_MIN = 20.0


def carry_out(run: Run, outcome: Outcome) -> None:
    """Do what precedes the body, or what happens instead of it.  Afterwards, `run.outcome` says what Celery gets."""
    run.outcome = _as_shown(run, outcome)
    waits_for_own_lock = outcome.action is Action.WAIT and run.outcome.path == run.lock_path  # that says nothing about other keys
    if waits_for_own_lock or not outcome.comes_again:
        probes.on_arrival(run.task.app.coord_link, run.headers)
    if outcome.action is Action.RUN:
        _start(run)
        return

    if outcome.comes_again:
        release_locks(run)
        outcome = _pass_on(run, outcome)
    outcome = run.outcome = _as_shown(run, outcome)

    if outcome.action is Action.RETURN and outcome.reason:
        logger.info("Task %s[%s] skipped for key %r: %s", run.task.name, run.task_id, run.key, outcome.reason)
    elif outcome.action is Action.DROP:
        logger.info("Task %s[%s] does not run: %s", run.task.name, run.task_id, outcome.reason)

    # Free the key before the result is stored, so that a call made after the result is not treated as a duplicate.
    abandon_reservation(run)
    run.outcome = results.without_overwriting(run, outcome)


def _as_shown(run: Run, outcome: Outcome) -> Outcome:
    """Return the outcome for logs, events and errors.  Only `_pass_on` needs the path of an old key."""
    if not outcome.path:
        return outcome
    return replace(outcome, path=run.shown_path(outcome.path), reason=run.shown_text(outcome.reason))


def _start(run: Run) -> None:
    """Do what precedes the body of a run that has all its needs."""
    interruptions.mark_programs(run)
    run.has_started = True
    unchecked.on_start(run)
    withdraw_reservation(run)
    _use_ticket(run)
    acknowledge(run)
    if run.options.rules.is_over_at_start:
        release_at_start(run)
    retaking.start(run)
    results.store_started(run)
    if run.before_start is not None:
        run.before_start()


def pass_on(run: Run, outcome: Outcome) -> NoReturn:
    """Park or requeue the message of a task that has started or has no guard, and raise the exception that ends the task."""
    run.outcome = _pass_on(run, outcome)
    run.outcome.get()
    raise AssertionError("such an outcome has no value")


def _pass_on(run: Run, outcome: Outcome) -> Outcome:
    """Give the message to the cluster or the broker, and return what has become of it.  For WAIT, `admit` has parked it already."""
    if run.is_inline:  # there is no message, so its caller gets the error
        return fail(outcome.value)

    if outcome.action in (Action.JOIN, Action.WAIT_FOR_LOCK):
        outcome = _park_at_lock(run, outcome)
    if outcome.action is Action.REQUEUE:
        outcome = _send_back(run, outcome)
    elif outcome.comes_again:
        logger.info("Task %s[%s] waits for key %r", run.task.name, run.task_id, run.name_of(outcome.path))

    if outcome.comes_again:  # the reservation and the place in the queue belong to the new message
        run.reservation = None
        run.parked_header = None
        run.ticket = None
        run.unticketed = None
    return outcome


def _park_at_lock(run: Run, outcome: Outcome) -> Outcome:
    """Park the message until the lock at `outcome.path` is free.  Returns another outcome if that fails."""
    results.store_waiting(run, outcome)
    joined_id = outcome.other if outcome.action is Action.JOIN else None
    try:
        # Leave other queues before joining this one, or two copies of a message that swap queues could remove each other.
        for queue in turn_queues(run.headers) - {outcome.path}:
            parking.unpark(run.task, queue)
        parking.park_at_lock(run.task, outcome.path, timeout=outcome.timeout, joins=joined_id)
    except errors.OutcomeUnknown as error:
        reason = f"it is not confirmed that the task waits in the cluster: {errors.failure_reason(error)}"
        return requeue(run.options, CoordUnavailable(run.key, outcome.other, reason))
    except errors.CoordError as error:
        error_class = SingletonConflict if isinstance(error, errors.RequestError) else CoordUnavailable
        reason = f"the task cannot wait in the cluster: {run.shown_text(error)}"
        return requeue(run.options, error_class(run.key, outcome.other, reason))
    return outcome


def _send_back(run: Run, outcome: Outcome) -> Outcome:
    """Publish the message again, with a backoff.  Returns another outcome if the broker does not accept it."""
    task = run.task
    attempt = int(run.headers.get(ATTEMPT_HEADER, 0)) + 1
    results.store_waiting(run, outcome)
    waits_for_other = outcome.other not in (None, run.task_id)  # that task may itself be waiting for this turn to end
    if waits_for_other or outcome.is_function_error:
        with suppress(errors.CoordError):
            for queue in turn_queues(run.headers):
                parking.unpark(task, queue)

    is_for_outage = isinstance(outcome.value, CoordUnavailable) and task.app.coord_link.contact().is_lost
    first_s = REQUEUE_IN_OUTAGE_S_MIN if is_for_outage else REQUEUE_S_MIN
    backoff_s = min(REQUEUE_S_MAX, first_s * 2 ** min(attempt - 1, 10))
    countdown = backoff_s * random.uniform(1, 1.5)
    headers = {**headers_of_copies(run.request, held_long_s(task)), ATTEMPT_HEADER: attempt}
    if outcome.is_function_error:
        headers[FUNCTION_ERRORS_HEADER] = run.function_errors + 1
    message = TaskMessage.of_run(run.request, headers)
    try:
        publish_again(task.app, message.delayed(task.app, countdown, is_for_outage=is_for_outage))
    except Exception as error:  # noqa: BLE001 - each broker has its own
        if is_unacknowledged(task):  # the broker still has the original message, and can deliver it again
            return replace(outcome, error=Reject(error, requeue=True))
        return fail(error)
    logger.info("Task %s[%s] goes back to the broker for up to %.0f s: %s", task.name, run.task_id, countdown, outcome.value)
    return outcome


def end(run: Run, state: str | None, result: Any = None) -> None:
    """Release everything.  The locks are released even if the rest is interrupted, for example by a soft time limit.

    `state`: Celery's state of the task.  None for a direct call, and if the process is exiting.
    """
    will_be_redelivered = _will_be_redelivered(run, state)
    is_finished = not (will_be_redelivered or run.outcome.comes_again)
    run.ended_with = run.token
    run.has_succeeded = run.has_started and state == states.SUCCESS

    id_to_record = None
    if is_finished and not _may_be_requeued(run, result):
        id_to_record = _message_id_to_record(run)
    id_in_release = None
    if run.lock in run.held and not retaking.is_pending(run):  # the release of the lock can record the id, which saves a request
        id_in_release = id_to_record
        id_to_record = None

    cooldown = _cooldown_after(run, state)
    waits_for_release = _is_end_reported(run) or id_in_release is not None
    try:
        interruptions.on_end(run, state, result)
        run.unwatch_lease()  # the task's code has ended, and the next steps can take long in an outage
        abandon_reservation(run)  # only a run that never started still has a reservation
        if is_finished:
            _prevent_copies(run, id_to_record)
    finally:
        release_locks(run, id_in_release, cooldown=cooldown, served=unchecked.served_by(run, state), wait=waits_for_release)
        arrival_order.finish(run.request)

    if not will_be_redelivered:
        acknowledge(run)
    if state is None or run.is_inline:
        return
    if state in states.READY_STATES:
        replies.forward(run.task, run.task_id, state, result, replies.answered_queue(run.task, run.request))


def _is_exiting(run: Run, state: str | None) -> bool:
    """Whether the run ends because its process is exiting."""
    return state is None and not run.is_inline


def _will_be_redelivered(run: Run, state: str | None) -> bool:
    if run.was_stopped:  # as after a kill, the main process decides that
        return True
    if _is_exiting(run, state):  # the broker delivers the message again unless it is acknowledged
        return run.task.acks_late or not run.has_started
    return bool(state == states.REJECTED)


def _may_be_requeued(run: Run, result: Any) -> bool:
    """Whether the main process may requeue the message, because the task could not write to Redis (`adapter/request.py`)."""
    if not (run.task.acks_late and may_be_error_of_broker(result)):
        return False
    return connections.driver_of(run.task.app.connection_for_read()) == "redis"


def _cooldown_after(run: Run, state: str | None) -> float:
    """Return for how many seconds the run's lock stays closed."""
    if not run.has_started or _is_exiting(run, state):
        return 0
    if state in (states.RETRY, states.REJECTED):  # the next attempt must not wait for the cooldown
        return 0
    return run.options.rules.cooldown_s


def _is_end_reported(run: Run) -> bool:
    """Whether another process learns that the run has ended, and may then expect its lock to be free."""
    return not run.request.get(UNREPORTED_END) or replies.are_forwarded(run.task)


def acknowledge(run: Run) -> None:
    """Acknowledge the task's message, if that was deferred until now."""
    delivery = vars(run.request).pop(DELIVERY, None)  # so that it is acknowledged only once
    if delivery:
        run.task.app.coord_link.connection().acknowledge(delivery)


def withdraw_reservation(run: Run) -> None:
    """Delete the reservation of a run that starts, unless the cluster has deleted it with the grant."""
    reservation, run.reservation = run.reservation, None
    if reservation is None:
        return

    link = run.task.app.coord_link
    message_id = run.id_of_copies
    if message_id is not None and is_resent_id(message_id):
        withdraw_for_message(link, reservation.path, message_id)
    else:
        withdraw(link, reservation)


def _use_ticket(run: Run) -> None:
    """The grant has ended the pending call.  A retry keeps the ticket."""
    ticket, run.ticket = run.ticket, None
    if ticket is not None and run.unticketed is not None:
        run.headers[TICKET_HEADER] = ticket.headers()[TICKET_HEADER]
        _end_unticketed(run)


def _end_unticketed(run: Run) -> None:
    call, run.unticketed = run.unticketed, None
    if call is not None:
        link, message_id = run.task.app.coord_link, message_id_of(run.request) or ""
        now_or_later(call.path, lambda: call.end(link.client(), run.task_id, message_id, has_started=run.has_started))


def abandon_reservation(run: Run) -> None:
    """Give up the reservation, or the pending call, of a message that does not run."""
    reservation, run.reservation = run.reservation, None
    ticket, run.ticket = run.ticket, None
    link = run.task.app.coord_link
    _end_unticketed(run)
    if ticket is not None:
        now_or_later(ticket.path, partial(unstarted.delete_pending, link, ticket, message_id_of(run.request)))
    if reservation is not None:
        abandon(link, reservation, run.id_of_copies or message_id_of(run.request))


def release_at_start(run: Run) -> None:
    """Release the lock before the body is called (`until="start"`).  The run keeps its limits."""
    if run.lock not in run.held:
        return

    # With `acks_late`, do not record the run yet: the message has to run again if this process dies.
    message_id = None if run.task.acks_late else run.id_of_copies
    release_locks(run, message_id, cooldown=run.options.rules.cooldown_s, only_own=True)
    if message_id is not None:
        run.id_of_copies = None
        run.parked_header = None


def release_locks(
    run: Run,
    message_id: str | None = None,
    *,
    cooldown: float = 0,
    served: Moment | None = None,
    wait: bool = True,
    only_own: bool = False,
) -> None:
    """Release what the run holds.  With its own lock, record that the message with this id has run.

    `cooldown`: for how many seconds its own lock stays closed.  `only_own`: keep the shared limits.
    `served`: see `Run.served`.
    `wait`: return only when the cluster has confirmed the release.  Otherwise the client logs errors.
    """
    if run.end_retaking is not None:
        run.end_retaking()
    own = [part for part in run.held if part is run.lock]
    if own and run.demand.old_path:
        own += [part for part in run.held if part.grant.path == run.demand.old_path]
        wait = True  # the client's log would show the old key
    shared = [part for part in run.held if part not in own]
    shared.sort(key=partial(_place_in_limits, run))
    if only_own:
        released, kept = own, shared
    else:
        released, kept = own + shared, []
    if not own:
        cooldown = 0  # shared limits have none
        served = None

    if not kept:
        run.unwatch_lease()
    if released:
        _send_release(run, released, message_id, cooldown=cooldown, served=served, wait=wait)

    # Forget the grants only now, so that an interrupted release can be repeated.
    run.held = kept
    if not only_own:
        run.borrowed = []


def _send_release(
    run: Run, parts: list[Part], message_id: str | None, *, cooldown: float, served: Moment | None, wait: bool
) -> None:
    record = None
    if message_id is not None:
        record = (run_record_path(run.task, message_id), remembered_s(run.task, message_id))
    try:
        Jobs.of(parts[0]).release(
            parts, quarantine=cooldown, done=record, served=served, succeeded=run.has_succeeded, wait=wait, wait_s=_wait_s(run)
        )
    except errors.OutcomeUnknown as error:
        reason = run.shown_text(error)
        logger.warning("the release of the lock of %s (key %r) was not confirmed: %s", run.task.name, run.key, reason)
    except errors.CoordError as error:
        if retaking.is_pending(run):
            return
        logger.error("the lock of %s (key %r) was lost before the task ended: %s", run.task.name, run.key, run.shown_text(error))


def _wait_s(run: Run) -> float:
    """Return how long to wait for a request that the client keeps sending.  Plain tasks or a shutdown need the process."""
    link = run.task.app.coord_link
    return link.contact().left_s(link.settings.wait_s)


def _place_in_limits(run: Run, part: Part) -> int:
    """The first lock in `limits` is released last, which keeps the order of the tasks that wait for it."""
    for place, limit in enumerate(run.options.limits):
        if f"{part.grant.path}/".startswith(f"{root_of(limit)}/"):
            return place
    return 0


def _message_id_to_record(run: Run) -> str | None:
    """Return the id of the message if copies of it may come later."""
    if not run.has_started:  # the message was skipped or replaced, or is a copy itself
        if is_resent_id(run.id_of_copies) or is_delivered_again(run.task) or may_have_lost_connection(run.task):
            return run.id_of_copies
        return None

    if run.id_of_copies:
        return run.id_of_copies
    if was_worker_cut_off(run.task):  # a silent worker may not have sent even an early acknowledgement
        return message_id_of(run.request)
    if may_have_lost_connection(run.task):
        return message_id_of(run.request)
    if not run.task.acks_late:
        return None
    # The broker may have redelivered an `acks_late` task while it ran.  With a cooldown, such a copy would wait and then run, too.
    if run.options.rules.cooldown_s or is_delivered_again(run.task):
        return message_id_of(run.request)
    return None


def _prevent_copies(run: Run, message_id: str | None) -> None:
    """Make sure that no copy of this message runs later.  While the lock is still held, no copy can run.

    `message_id`: the id to record; None if the release records it.
    """
    has_waited = run.parked_header is not None
    may_be_parked = _may_be_parked(run)
    run.parked_header = None
    if message_id is None and not may_be_parked:
        return
    # A run that has never contacted the cluster, for example because its key function failed, has nothing to undo but its turn.
    if run.connection is None and not has_waited:
        return

    try:
        if message_id is not None:
            record_run(run.task, run.task.app.coord_link.client(), message_id)
        if may_be_parked and not run.is_inline:
            queues = turn_queues(run.headers) if has_waited else _queues_of_copies(run)
            for queue in queues:
                with suppress(errors.OutcomeUnknown), WaitLimit(run.task.app.coord_link.settings.cluster, _wait_s(run)):
                    parking.unpark(run.task, queue)
        if run.id_of_copies == run.task_id:  # a second beat may have published a copy, and reserved the key again
            withdraw_for_message(run.task.app.coord_link, reservation_path(run.task.name, run.key), run.task_id)
    except errors.CoordError as error:
        logger.warning("task %s[%s] may run twice: %s", run.task.name, run.task_id, error)


def _may_be_parked(run: Run) -> bool:
    """Whether the message still has a turn, or a copy of it may wait in the cluster without a record that would stop it."""
    if run.parked_header is not None:
        return not run.has_started  # a turn ends with the grant
    return run.task.acks_late or run.may_have_run_before


def _queues_of_copies(run: Run) -> list[str]:
    """Return the waiting queues in which a copy of the message may wait."""
    queues: list[str] = []
    if run.takes_lock:
        queues.extend(run.lock_paths)
    is_unlocked = run.has_started and run.lock is None
    if is_unlocked and run.demand.needs:  # with no lock to wait for, a copy waits like a new call
        queues.append(run.demand.waiting_queue)
    return queues
