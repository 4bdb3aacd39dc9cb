"""Finds out whether an unchecked call is a duplicate: one that was sent without a reservation, in an outage (ADR 138).

    the key is reserved for it after all   it is no duplicate, and other calls may rely on it: it goes on like any reserved call
    another task is queued for its key     it lets that task go first, for at most `FOLLOW_S`
    another task has its lock              it waits for that task, outside the queue of its key (`decide.py`)
    a finished run has served it           it ends as a duplicate of that run.  The cluster decides that, in `AcquireAll`
    otherwise                              it runs

A run serves the calls until the end of its body; with `rerun_if_dirty`, only those until its start.  It reports that moment when it
releases its lock.  So no call is given up for a run that is still to come, or that is lost or stopped.
"""

import time
from contextlib import suppress
from functools import partial

from celery import states
from msgspec.structs import replace

from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.paths import reservation_path
from coord_celery.config.project import Project
from coord_celery.errors import SingletonConflict
from coord_celery.messages.headers import CALL_TIME_HEADER, RECEIVED, message_id_of, original_id
from coord_celery.reservations import call_time
from coord_celery.reservations.call_time import CallTime
from coord_celery.reservations.read_first import Reads
from coord_celery.reservations.reservation import LATER_S, KeyTaken, QueuedTask, find_queued, withdraw_for_message
from coord_celery.running.decide import Action, Outcome, requeue
from coord_celery.running.run_state import Run
from coord_celery.running.standing_in import end_as_duplicate
from coord_core import Owner, errors
from coord_core.protocol.base import Moment

#: For how many seconds a call lets a queued task go first.  After that, the task's message may be lost.
FOLLOW_S = 300.0

#: The states in which a run has done all that it will do.  IGNORED: the task has replaced itself, or stores its own state.
_FINISHED_STATES = (states.SUCCESS, states.FAILURE, states.IGNORED)


# --- The unchecked call -----------------------------------------------------------------------------------------------------------


def read_call_time(run: Run) -> None:
    """Set `run.call_time` if the call may be given up for another run.  The first worker adds its own moment."""
    found = CallTime.from_headers(run.headers)
    request = run.request
    if found is None or run.is_inline or not run.options.rules.serves_unchecked_calls:
        return
    if request.retries or request.callbacks or request.chain or request.chord:
        return

    if found.waited_s is not None:
        found = CallTime((*found.moments, _moment_of_receipt(run, found.waited_s)))
    _keep(run, found)


def _moment_of_receipt(run: Run, waited_s: float) -> Moment:
    now = call_time.now()
    if run.request.eta:  # the message was received before it was due
        return now
    held_s = time.time() - run.request.get(RECEIVED, time.time())
    return call_time.shifted(now, -max(0.0, held_s) - waited_s)


def on_outage(run: Run) -> None:
    """The worker cannot reach the cluster either.  No run starts meanwhile, so the call need not trust its publisher's clock."""
    if run.call_time is not None:
        _keep(run, replace(run.call_time, moments=run.call_time.moments[-1:]))


def _keep(run: Run, updated: CallTime) -> None:
    """Keep the time for this run, and for the message if that is parked or requeued."""
    run.call_time = updated
    run.headers[CALL_TIME_HEADER] = updated.header()


def check(run: Run) -> Outcome | None:
    """Return the outcome of a call that lets a queued task go first; None if the message can request its needs."""
    _settle_reservation(run)
    if run.call_time is None:
        return None
    queued = _find_queued(run, reservation_path(run.task.name, run.key)).queued
    if queued is None or not _goes_first(queued):
        return None

    if not run.call_time.follows:
        _keep(run, replace(run.call_time, follows=queued.task_id, follows_until=time.time() + FOLLOW_S))
    # Follow only one task.  Otherwise a steady stream of calls could keep this one from its result.
    if queued.task_id != run.call_time.follows or time.time() >= run.call_time.follows_until:
        return None
    return run.check_copies() or requeue(run.options, SingletonConflict(run.key, queued.task_id, "that task has not started yet"))


def _goes_first(queued: QueuedTask) -> bool:
    """Whether a new call would be a duplicate of the queued task."""
    if not queued.will_run(lock=None):
        return False
    return queued.is_retry or queued.due <= time.time() + LATER_S


def _settle_reservation(run: Run) -> None:
    """If the publisher has got no answer to its write, find the reservation, or make sure that the write is not applied later."""
    reservation = run.reservation
    if reservation is None or reservation.version:
        return
    link = run.task.app.coord_link
    message_id = message_id_of(run.request) or ""
    if not run.demand.needs:  # such a task also runs during the outage
        run.reservation = None
        cleanup.put(f"reservation {reservation.path}", partial(withdraw_for_message, link, reservation.path, message_id))
        return

    # The write expects that there is no value.  This one reserves nothing, and lasts until the publisher's session has ended.
    with suppress(errors.LimitExceeded):
        link.client().value(reservation.path).compare_and_set(0, b"", ttl=2 * link.settings.cluster.ttl_ms / 1000)

    found = _find_queued(run, reservation.path)
    if found.queued is not None and original_id(found.queued.message_id) == message_id:
        run.reservation = found.reservation
        run.call_time = None


def _find_queued(run: Run, path: str) -> KeyTaken:
    link = run.task.app.coord_link
    return find_queued(Reads(link.client()), path, link.settings.project)


def end_as_served(run: Run, server: Owner) -> Outcome | None:
    """Return the outcome of a call that the cluster has refused as served; None if it has to ask again, without its time."""
    run.call_time = None
    if run.task.app.coord_link.settings.project.is_other(Project.of_owner(server)):
        return None
    reason = f"it was sent without a check for duplicates, and task {server.label} has done its work"
    errbacks = run.request.errbacks
    outcome = end_as_duplicate(run, server.label, reason)
    if outcome.action is Action.REQUEUE:  # that task has no result yet, although it has finished: its id is used again
        run.request.errbacks = errbacks
        return None
    return outcome


# --- The run that serves it -------------------------------------------------------------------------------------------------------


def on_start(run: Run) -> None:
    if run.options.rules.serves_unchecked_calls:
        run.served = call_time.now()


def after_body(run: Run) -> None:
    """The body has ended.  Nobody has its result yet, so a call that follows the result is after this moment."""
    if run.served is not None and not run.options.rules.is_free_while_running:
        run.served = call_time.now()


def served_by(run: Run, state: str | None) -> Moment | None:
    """Return the moment until which a run that ends has served the calls of its key; None if it has not finished."""
    if state not in _FINISHED_STATES or run.is_inline:
        return None
    if run.was_interrupted or not run.has_returned or run.outcome.action is not Action.RUN:
        return None
    return run.served
