"""Sends a queued task again if no worker has seen it for some time, because its message may be lost.

For example, the queue was purged, or the broker has lost its data.  But the first message may only be late: other tasks are in
front of it, or a worker keeps it for a while.  So workers can get both messages, in any order or at the same time.  One of them
runs:

    1. publisher    records under the first message's id that the task is sent again
    2. publisher    writes the reservation anew.  If the task has started, there is none, and nothing is sent
    3. publisher    sends the task with the resent id
    4. worker       with the first message: gets no lock if there is a record.  Then it uses the resent id, too

So a task whose first message has started is not sent again, and otherwise the messages are copies (`messages/copies.py`).  The
record alone stops no message.  If the publisher dies between two steps, the first message still runs, and a later call sends the
task again.

The *resent id* is the first message's id with a suffix (`headers.resent_id`).  Each further message of the task
has the resent id, too.

The second message has the arguments and headers of the new call, and the options of the first one, which the reservation stores.
It cannot store a chain, a callback or other options that are no plain values.  Such a task is not sent again: the new call takes
over its key, and both run.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from celery.backends.rpc import RPCBackend

from coord_celery.messages.copies import SENT_AGAIN, SENT_AGAIN_S, run_record_path
from coord_celery.messages.headers import DUE_HEADER, MESSAGE_ID_HEADER, RESERVATION_HEADER, Reservation, resent_id
from coord_celery.publishing.singleton import Singleton
from coord_celery.reservations.reservation import KeyReserved, KeyTaken, QueuedTask, restore
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: Seconds after its ETA at which a queued task counts as lost, so that the next call resends it; also the pause between two
#: resends.  An unnecessary resend only costs a worker two round trips.
PAUSE_S = 300


#: Options that a second message takes from the new call: they describe its arguments, or how this process publishes.
_OF_NEW_CALL = frozenset(
    {"argsrepr", "kwargsrepr", "serializer", "compression", "task_type", "result_cls", "add_to_parent", "router"}
    | {"producer", "publisher", "connection", "retry", "retry_policy", "timeout", "confirm_timeout"}
)
#: Options that `send_again` sets itself.
_SET_ANEW = frozenset({"task_id", "countdown", "eta", "expires", "headers"})
#: Options that a reservation does not need.
_NOT_NEEDED = _OF_NEW_CALL | _SET_ANEW
#: Options that name other tasks, or other options.
_NEVER_STORED = frozenset({"link", "link_error", "chain", "chord", "stamped_headers"})
#: The options whose default is not None.
_DEFAULTS = {"retries": 0, "replaced_task_nesting": 0, "stamped_headers": ()}
#: Maximum size of the options in a reservation, in characters.
_OPTIONS_SIZE_MAX = 2_000


def options_to_store(task: Singleton, options: dict[str, Any]) -> dict[str, Any] | None:
    """Return the options of a call for its reservation; None if they cannot be stored.  Of headers, only the names are stored."""
    stored: dict[str, Any] = {}
    if isinstance(task.backend, RPCBackend):
        stored["reply_to"] = task.backend.oid
    if parent := task.app.current_worker_task:
        stored["parent_id"] = str(parent.request.id)
        stored["root_id"] = str(parent.request.root_id or parent.request.id)

    for name, value in options.items():
        if name in _NOT_NEEDED or _is_unset(value):
            continue
        if not _can_store(name, value):
            return None
        stored[name] = value
    stored["headers"] = _header_names(options)

    if len(repr(stored)) > _OPTIONS_SIZE_MAX:
        return None
    return stored


def _is_unset(value: Any) -> bool:
    if value is None:
        return True
    return isinstance(value, list | tuple | dict) and len(value) == 0


def _can_store(name: str, value: Any) -> bool:
    if name in _NEVER_STORED or name in _NOT_NEEDED:
        return False
    return isinstance(value, str | int | float)


def _header_names(options: dict[str, Any]) -> list[str]:
    """Return the names of the headers that are meant for the task."""
    headers = options.get("headers") or ()
    names = []
    for name in map(str, headers):
        if name == DUE_HEADER or not name.startswith("coord_"):
            names.append(name)
    return names


def _is_overdue(queued: QueuedTask) -> bool:
    return 0 < queued.due <= time.time() - PAUSE_S and queued.ttl() > 0


def cannot_send_again(taken: KeyTaken, options: dict[str, Any]) -> bool:
    """Whether a queued task may be lost, but a call with these options cannot rebuild that task's message."""
    queued = taken.queued
    if queued is None or not _is_overdue(queued):
        return False
    if queued.options is None:
        return True

    stored = dict(queued.options)
    available_headers = _header_names(options)
    needed_headers = stored.pop("headers", [])
    if not isinstance(needed_headers, list):
        return True
    if any(name not in available_headers for name in needed_headers):
        return True

    # Check the options again: a reservation is not signed, and with a `link` it could make workers run any task.
    return not all(_can_store(name, value) for name, value in stored.items())


def send_again(
    task: Singleton, taken: KeyTaken, headers: dict[str, Any], options: dict[str, Any], send: Callable[..., Any]
) -> None:
    """Resend a queued task if it is overdue and has not started: at once, whatever the ETA of the current call.

    `send` publishes the current call, which has these `headers` and `options`; its keyword arguments replace them.  If the cluster
    does not answer, the next call tries again.
    """
    now = time.time()
    queued = taken.queued
    reservation = taken.reservation
    if queued is None or reservation is None:
        return
    if not _is_overdue(queued) or cannot_send_again(taken, options):
        return

    message_id = queued.message_id or headers[MESSAGE_ID_HEADER]
    resent = replace(queued, due=now, message_id=resent_id(message_id))
    is_first_resend = resent.message_id != message_id
    try:
        client = task.app.coord_link.client()
        if is_first_resend:
            client.value(run_record_path(task, message_id)).compare_and_set(0, SENT_AGAIN, ttl=SENT_AGAIN_S)
        value = client.value(reservation.path)
        version = value.compare_and_set(reservation.version, resent.encode(), ttl=resent.ttl())
    except errors.CoordError:
        return
    if version is None:
        return  # the task has started, or another call resends it

    logger.info("%s[%s] is sent again: no worker has seen it for %d s", task.name, taken.task_id, now - queued.due)
    new_reservation = Reservation(reservation.path, version)
    try:
        headers = headers | {MESSAGE_ID_HEADER: resent.message_id, RESERVATION_HEADER: new_reservation.header()}
        if queued.stands_in_for is not None:
            headers.update(queued.stands_in_for.headers())
        overrides = _original_options(queued, options)
        overrides.update(task_id=taken.task_id, headers=headers)
        send(**overrides)
    except BaseException:
        still_overdue = replace(resent, due=queued.due)
        restore(task.app.coord_link, KeyReserved(new_reservation, replaced=still_overdue))
        raise


def _original_options(queued: QueuedTask, options: dict[str, Any]) -> dict[str, Any]:
    """Return the overrides that turn the options of the current call into those of the queued task."""
    if queued.options:
        cleared = options.keys() - _OF_NEW_CALL
    else:  # a stored reservation of an early release has no options
        cleared = {"link", "link_error"}

    overrides: dict[str, Any] = {name: _DEFAULTS.get(name) for name in cleared}
    overrides.update(countdown=None, eta=None, expires=None)
    if queued.expires:
        overrides["expires"] = datetime.fromtimestamp(queued.expires, UTC)
    if queued.options:
        overrides.update(queued.options)
    return overrides
