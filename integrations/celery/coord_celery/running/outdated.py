"""Ends a debounced or replaceable message that a later call has replaced.  The cluster decides which ones are (`pending/`).

another message has its task id   it is dropped, and that message gives the result
`on_duplicate="replace"`          it succeeds with None
`debounce`                        a later window has overtaken it, or its retry.  It takes over the result of that window's run
"""

from dataclasses import replace

from celery.backends.base import DisabledBackend

from coord_celery.adapter.request import Revoked
from coord_celery.cluster.paths import reservation_path
from coord_celery.cluster.revoked import is_revoked
from coord_celery.errors import SingletonConflict
from coord_celery.messages.copies import may_be_redelivered
from coord_celery.messages.headers import OUTBOX_HEADER, Ticket, message_id_of
from coord_celery.pending.stored import SENT, pending_calls
from coord_celery.running.decide import Action, Outcome, fail, requeue, skip
from coord_celery.running.results import is_readable, result_of
from coord_celery.running.run_state import Run

_REASON = "a later call has replaced it"


def check_unticketed(run: Run) -> Outcome | None:
    """Return the outcome of a message that release 0.9 has queued and replaced."""
    if run.unticketed is None:
        return None
    run.ticket = run.unticketed.ticket_beside(reservation_path(run.task.name, run.key))
    client = run.task.app.coord_link.client()
    successor = run.unticketed.find_successor(client, run.task_id, message_id_of(run.request) or "")
    if successor is None:
        return None
    return run.check_copies() or outcome_of(run, successor)


def outcome_of(run: Run, successor: str) -> Outcome:
    """`successor`: the task that does the message's work; "" if there is none."""
    ticket, run.ticket = run.ticket, None
    assert ticket is not None
    client = run.task.app.coord_link.client()
    if is_revoked(client, run.task_id):
        return Outcome(Action.DROP, error=Revoked(), reason="it is revoked")

    may_have_started = may_be_redelivered(run.request) or run.other_requeues > 0 or bool(run.request.retries)
    is_ended_by_cluster = run.headers.get(OUTBOX_HEADER) == SENT and not may_have_started
    if successor == run.task_id or is_ended_by_cluster:
        run.id_of_copies = None  # a record of this message would also stop the one that brings its result
        return Outcome(Action.DROP, other=successor or None, reason=_REASON)

    holder_id = _holder_id(run) if may_have_started or ticket.has_window else None
    if holder_id == run.task_id:  # if the worker of that run dies, this message has to store a result
        return Outcome(Action.WAIT_FOR_LOCK, path=run.find_lock_in_use(), other=holder_id)
    if not (ticket.has_window and successor and _stores_result(run)):
        return skip(_REASON, other=successor or None)
    if holder_id == successor:
        return Outcome(Action.WAIT_FOR_LOCK, path=run.find_lock_in_use(), other=successor)
    return _take_over_result(run, ticket, successor)


def _holder_id(run: Run) -> str | None:
    if not run.takes_lock:
        return None
    holder = run.task.app.coord_link.client().lock(run.find_lock_in_use()).holder()
    return None if holder is None else holder.owner.label


def _stores_result(run: Run) -> bool:
    return not run.task.ignore_result and not isinstance(run.task.backend, DisabledBackend)


def _take_over_result(run: Run, ticket: Ticket, successor: str) -> Outcome:
    pending = pending_calls(run.task.app.coord_link.client()).key(ticket.path)
    if any(call.task_id == successor for call in pending.calls) or _holder_id(run) == successor:
        return requeue(run.options, SingletonConflict(run.key, successor, "a later call does its work"))

    outcome = result_of(run, successor) if is_readable(run.task.backend) else None
    if outcome is None:
        outcome = fail(SingletonConflict(run.key, successor, "that task has run with newer arguments"), other=successor)
    return replace(outcome, reason=outcome.reason or "another task has run with newer arguments")
