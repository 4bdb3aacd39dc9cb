"""Keeps the first duplicate of a queued task as its pending call, so that a run follows even if the task's message is lost.

The pending call is a *copy* of the queued task: it has its task id, and the duplicate's arguments and options.  The cluster deletes
it with the task's reservation, and a dispatcher sends it if the message seems lost (`probes.py`).  One of the two messages runs:

    1. cluster    before it hands out the copy: records under the first message's id that the task is sent again
    2. worker     with the first message: gets no lock if there is such a record.  Then it uses the copy's message id, too

From there on they are copies like any other (`messages/copies.py`).  But a copy lacks the callbacks of the queued task.  So if that
has any, the copy has a message id of its own, and runs only while the key is still reserved.  The first message always runs.

If the queued task expires, it is revoked.  Then the duplicate is sent as a call of its own, with a new task id.
"""

import math
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from celery import Task
from celery.backends.rpc import RPCBackend
from msgspec.structs import replace

from coord_celery.adapter.sending import Outgoing, intercepted
from coord_celery.messages.copies import SENT_AGAIN_S, run_record_path
from coord_celery.messages.headers import (
    DUPLICATE_EXPIRES_HEADER,
    MESSAGE_ID_HEADER,
    MONITORED_HEADER,
    RESERVATION_HEADER,
    WHILE_QUEUED_HEADER,
    Reservation,
    random_id,
    resent_id,
)
from coord_celery.messages.stamps import WORKFLOW_STAMP
from coord_celery.messages.task_message import TaskMessage
from coord_celery.pending import stored
from coord_celery.pending.probes import LOST_S
from coord_celery.reservations.reservation import QueuedTask
from coord_core import errors
from coord_core.protocol.parking import MESSAGE_BYTES_MAX
from coord_core.protocol.pending import SEND, SENT_AGAIN

#: Options with which a task has other tasks follow it.
_FOLLOWER_OPTIONS = ("link", "link_error", "chain", "chord", "stamped_headers")

#: With its headers, a body of this size may be too large for the cluster.
_LARGE_BYTES = MESSAGE_BYTES_MAX // 2

#: By how many seconds a publisher's clock may be ahead of a dispatcher's.
_CLOCK_SKEW_S = 60.0

#: For how many seconds a process relies on a pending call that it has seen.  The cluster forgets one after many copies.
_KNOWN_S = 60.0
#: Maximum number of reservations in `_known`.  A full cache is cleared.
_KNOWN_MAX = 4_096

#: The reservations that have a pending call, and until when this process relies on that, on the clock `time.monotonic`.
_known: dict[tuple[Reservation, str], float] = {}


def options_of_copy(task: Task, options: dict[str, Any]) -> dict[str, Any] | None:
    """Return the options of a call that its copy takes from its reservation; None if the call has callbacks."""
    if any(options.get(name) for name in _FOLLOWER_OPTIONS):
        return None
    kept = {}
    if isinstance(task.backend, RPCBackend):
        kept["reply_to"] = options.get("reply_to") or task.backend.oid
    if options.get("retries"):
        kept["retries"] = options["retries"]
    if task.ignore_result and not options.get("ignore_result", True):
        kept["ignore_result"] = False
    if isinstance(options.get("queue"), str):  # for operators
        kept["queue"] = options["queue"]
    return kept


def keep(
    task: Task, reservation: Reservation, queued: QueuedTask, call: QueuedTask, options: Any, send: Callable[..., Any]
) -> None:
    """Keep a duplicate of the queued task, unless one is kept.  Raises the errors of the cluster and of the broker.

    `send` lets Celery publish the duplicate `call`, which has these `options`; its keyword arguments replace them.
    """
    cache_key = reservation, queued.message_id
    if time.monotonic() < _known.get(cache_key, 0) or WORKFLOW_STAMP in options:  # a workflow would wait for the copy of its step
        return

    if _lacks_pending_call(task, reservation):
        size = _keep_or_send(task, reservation, queued, lambda: send(**_as_copy(task, reservation, queued, call, options)))
        if size >= _LARGE_BYTES:  # if the cluster has not kept this duplicate, it may keep the next one
            return
    if len(_known) >= _KNOWN_MAX:
        _known.clear()
    _known[cache_key] = time.monotonic() + _KNOWN_S


def _lacks_pending_call(task: Task, reservation: Reservation) -> bool:
    try:
        return not stored.pending_calls(task.app.coord_link.client()).key(reservation.path).calls
    except errors.UnsupportedVersion:
        return True


def _as_copy(task: Task, reservation: Reservation, queued: QueuedTask, call: QueuedTask, options: Any) -> dict[str, Any]:
    """Return the options that turn a duplicate into a copy of the queued task."""
    headers = {name: value for name, value in options["headers"].items() if name != MONITORED_HEADER}
    headers[RESERVATION_HEADER] = reservation.header()
    if _shares_message_id(queued):
        headers[MESSAGE_ID_HEADER] = resent_id(queued.message_id)
    else:
        headers[MESSAGE_ID_HEADER] = random_id()
        headers[WHILE_QUEUED_HEADER] = True
    if queued.stands_in_for is not None:
        headers.update(queued.stands_in_for.headers())
    if call.expires:
        headers[DUPLICATE_EXPIRES_HEADER] = _time_of(call.expires).isoformat()

    first_options = queued.options or {}
    is_result_wanted = any(not each.get("ignore_result", True) for each in (first_options, options))
    return {
        "task_id": queued.task_id,
        "headers": headers,
        "countdown": None,
        "eta": None,
        "expires": _time_of(queued.expires) if queued.expires else None,
        "link": None,
        "link_error": None,
        "ignore_result": task.ignore_result and not is_result_wanted,
        "add_to_parent": False,
        # A reservation is not signed, so take no other options from it.
        "reply_to": str(first_options.get("reply_to", "")) or None,
        "retries": retries if isinstance(retries := first_options.get("retries"), int) else 0,
    }


def _shares_message_id(queued: QueuedTask) -> bool:
    return queued.options is not None and bool(queued.message_id)


def _keep_or_send(task: Task, reservation: Reservation, queued: QueuedTask, send_copy: Callable[[], object]) -> int:
    """Let Celery build the copy, and give it to the cluster.  If that cannot keep it, send it at once.  Return its body's size."""
    size = 0
    delay_s = max(0.0, queued.due - time.time())
    failures: list[errors.CoordError] = []

    def hand_over(outgoing: Outgoing) -> None:
        nonlocal size
        message = stored.message_of(outgoing)
        size = len(message.body)
        try:
            if _put(task, reservation, queued, message, delay_s) or not _may_send_now(task, reservation, queued):
                return
        except errors.CoordError as error:
            failures.append(error)  # Celery expects only the broker's errors here
            return
        if delay_s:
            message = message.delayed(task.app, math.ceil(delay_s))
        outgoing.send(**message.as_overrides())

    with intercepted(task.name, hand_over):
        send_copy()
    if failures:
        raise failures[0]
    return size


def _put(task: Task, reservation: Reservation, queued: QueuedTask, message: TaskMessage, delay_s: float) -> bool:
    """Return whether the cluster keeps the copy, or the task has started."""
    call = stored.describe(task, reservation.path, message, message_id=queued.message_id, task_id=queued.task_id)
    if not _shares_message_id(queued):
        call = replace(call, marker="")
    calls = stored.pending_calls(task.app.coord_link.client())
    try:
        fields = {"delay_ms": math.ceil(1000 * delay_s), "outlives_value": bool(queued.expires)}
        return calls.keep_duplicate(reservation.path, reservation.version, call, **fields).outcome != SEND
    except errors.UnsupportedVersion, errors.LimitExceeded:
        return False


def _may_send_now(task: Task, reservation: Reservation, queued: QueuedTask) -> bool:
    """Do what the cluster does before it hands out a copy.  The pause between two copies grows with the age of the task."""
    client = task.app.coord_link.client()
    marker = run_record_path(task, queued.message_id)
    pause_s = max(LOST_S, time.time() - queued.due)
    if client.value(f"{marker}/copy").compare_and_set(0, b"", ttl=pause_s) is None:
        return False
    if _shares_message_id(queued):
        client.value(marker).compare_and_set(0, SENT_AGAIN, ttl=SENT_AGAIN_S)
    return is_still_reserved(task, reservation)


def is_still_reserved(task: Task, reservation: Reservation) -> bool:
    found = task.app.coord_link.client().value(reservation.path).get()
    return found is not None and found.version == reservation.version


def has_task_expired(copy: TaskMessage) -> bool:
    """Return whether a reservation has ended because its task has expired.  After `queued_ttl`, the task may still run."""
    expires = copy.headers.get("expires")
    if not expires:
        return False
    return datetime.fromisoformat(expires).timestamp() <= time.time() + _CLOCK_SKEW_S


def as_own_call(copy: TaskMessage) -> TaskMessage:
    """Return the duplicate of a task that has expired.  Its ids follow from the copy's, because it may be sent twice."""
    headers = {name: value for name, value in copy.headers.items() if name not in (RESERVATION_HEADER, WHILE_QUEUED_HEADER)}
    task_id = str(uuid.uuid5(uuid.NAMESPACE_OID, str(headers.get(MESSAGE_ID_HEADER))))
    headers |= {"id": task_id, "expires": headers.get(DUPLICATE_EXPIRES_HEADER), "ignore_result": True, MESSAGE_ID_HEADER: task_id}
    options = {name: value for name, value in copy.options.items() if name not in ("expiration", "reply_to")}
    return TaskMessage(copy.body, headers, options | {"correlation_id": task_id})


def _time_of(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
