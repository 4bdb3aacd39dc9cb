"""Ends the messages that no pool process ends: revoked and expired ones, unknown tasks, and those whose process was killed.

`abandon` gives up what `finish.end` would have: the reservation or window, the turn among the waiting tasks, and the arrival
number.  It reads them from the message's headers, because the main process cannot calculate keys.  This is the event loop, so all
calls of the cluster are made in the background.
"""

from functools import partial
from typing import Any

from celery import Celery, states
from celery.app.task import Context
from celery.utils.functional import maybe_list

from coord_celery.cluster import revoked
from coord_celery.cluster.cleanup import cleanup
from coord_celery.messages.headers import Reservation, WindowHeader, may_share_id, message_id_of, own_headers, turn_queues
from coord_celery.pool import arrival_order
from coord_celery.reservations import replies, windows
from coord_celery.reservations.reservation import abandon_reservation
from coord_celery.running.results import stored_state
from coord_celery.waiting.parking import end_waits, parked_id_of, parking_path


def abandon(app: Celery, fields: dict[str, Any], state: str = states.FAILURE, error: BaseException | None = None) -> None:
    """Release a message's reservation and turn.

    `fields`: the message's headers, or the fields of its request.  `state`, `error`: its result.
    """
    request = _request_of(fields)
    headers = request.headers
    reservation = Reservation.from_headers(headers)
    turns = turn_queues(headers)
    window = WindowHeader.from_headers(headers)
    task = app.tasks.get(fields.get("task"))
    is_forwarded = False
    if error is not None and task is not None:
        is_forwarded = replies.are_forwarded(task)

    arrival_order.finish(fields)
    if request.id is None:
        return

    def release() -> None:
        if reservation is not None:
            abandon_reservation(app.coord_link.client(), reservation, message_id_of(request))
        if window is not None:
            windows.close(app.coord_link, window, str(request.id), message_id_of(request))
        for queue in turns:
            app.coord_link.client().parking(parking_path(app)).unpark(queue, parked_id_of(request))
        if is_forwarded:
            replies.forward(task, str(request.id), state, error, request.reply_to)

    has_claims = bool(reservation or window or turns)
    if has_claims or is_forwarded:
        cleanup.put(f"the reservation and the turn of task {request.id}", release)


def _request_of(fields: dict[str, Any]) -> Context:
    """Return the part of a message's request that `abandon` needs."""
    headers = fields.get("headers")
    if not isinstance(headers, dict):
        headers = {}
    names = ("id", "retries", "replaced_task_nesting", "reply_to")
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
