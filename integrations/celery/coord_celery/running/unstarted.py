"""Ends the messages that no pool process ends: revoked and expired ones, unknown tasks, and those whose process was killed.

`abandon` gives up what `finish.end` would have: the reservation or pending call, the turn among the waiting tasks, and the arrival
number.  It reads them from the message's headers, because the main process cannot calculate keys.  This is the event
loop, so all calls of the cluster are made in the background.
"""

from functools import partial
from typing import Any

from celery import Celery, states
from celery.app.task import Context
from celery.utils.functional import maybe_list

from coord_celery.cluster import revoked
from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.link import AppLink
from coord_celery.messages.headers import Reservation, Ticket, may_share_id, message_id_of, original_id, own_headers, turn_queues
from coord_celery.pending import probes
from coord_celery.pending.stored import pending_calls
from coord_celery.pending.unticketed import UnticketedCall
from coord_celery.pool import arrival_order
from coord_celery.reservations import replies
from coord_celery.reservations.reservation import abandon_reservation
from coord_celery.running.results import stored_state
from coord_celery.waiting.parking import end_waits, parked_id_of, parking_path


def abandon(
    app: Celery,
    fields: dict[str, Any],
    state: str = states.FAILURE,
    error: BaseException | None = None,
    *,
    has_expired: bool = False,
) -> None:
    """Release a message's reservation and turn.

    `fields`: the message's headers, or the fields of its request.  `state`, `error`: its result.
    """
    request = _request_of(fields)
    headers = request.headers
    # The reservation of an expired message expires, too.  Then the cluster sends the duplicate that has relied on it.
    reservation = None if has_expired else Reservation.from_headers(headers)
    turns = turn_queues(headers)
    ticket = Ticket.from_headers(headers)
    unticketed = UnticketedCall.from_headers(headers)
    task = app.tasks.get(fields.get("task"))
    is_forwarded = False
    if error is not None and task is not None:
        is_forwarded = replies.are_forwarded(task)

    arrival_order.finish(fields)
    if request.id is None:
        return
    probes.on_arrival(app.coord_link, headers)

    def release() -> None:
        if reservation is not None:
            abandon_reservation(app.coord_link.client(), reservation, message_id_of(request))
        if ticket is not None:
            delete_pending(app.coord_link, ticket, message_id_of(request))
        if unticketed is not None:
            unticketed.end(app.coord_link.client(), str(request.id), message_id_of(request) or "", has_started=False)
        for queue in turns:
            app.coord_link.client().parking(parking_path(app)).unpark(queue, parked_id_of(request))
        if is_forwarded:
            replies.forward(task, str(request.id), state, error, replies.answered_queue(task, request))

    has_claims = bool(reservation or ticket or unticketed or turns)
    if has_claims or is_forwarded:
        cleanup.put(f"the reservation and the turn of task {request.id}", release)


def delete_pending(link: AppLink, ticket: Ticket, message_id: str | None) -> None:
    """Delete the pending call of a message that will not run.  The call that it has replaced takes its place."""
    pending_calls(link.client()).delete(ticket.path, original_id(message_id or ""))


def _request_of(fields: dict[str, Any]) -> Context:
    """Return the part of a message's request that `abandon` needs."""
    headers = fields.get("headers")
    if not isinstance(headers, dict):
        headers = {}
    names = ("id", "retries", "replaced_task_nesting", "reply_to", "ignore_result")
    known = {name: fields[name] for name in names if name in fields}
    return Context(known, headers=headers | own_headers(fields))


def on_revoke_received(app: Celery, task_id: Any, *, terminate: bool) -> None:
    """Record the tasks of a command that this worker has received, and end their waits in the cluster.

    So their messages come while the workers still remember the ids, and a revoked task keeps no other one waiting.
    """
    revoked.record_received(app, task_id, terminate=terminate)
    if revoked.has_guarded_tasks(app):
        task_ids = list(maybe_list(task_id) or ())
        cleanup.put(f"the waits of {len(task_ids)} revoked tasks", partial(end_waits, app, task_ids))


def keeps_result(request: Any) -> bool:
    """Return whether a message that has expired, or is revoked, is a copy whose task has its result."""
    if may_share_id(request.request_dict) and not request.delivery_info.get("redelivered"):
        return False  # a separate call with the same task id
    return stored_state(request.task, request.id) in states.READY_STATES
