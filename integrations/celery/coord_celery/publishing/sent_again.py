"""Sends a queued task again if no worker has seen it for some time, because its message may be lost.

For example, the queue was purged, or the broker has lost its data.  But the first message may only be late: other tasks are in
front of it, or a worker keeps it for a while.  So workers can get both messages, in any order or at the same time.  One of them
runs:

    1. publisher    records under the first message's number that the task is sent again
    2. publisher    writes the reservation anew.  If the task has started, there is none, and nothing is sent
    3. publisher    sends the task with the second number
    4. worker       with the first message: gets no lock if there is a record.  Then it uses the second number, too

So a task whose first message has started is not sent again, and otherwise the messages are copies (`copies.py`).  The record alone
stops no message.  If the publisher dies between two steps, the first message still runs, and a later call sends the task again.

Each further message of the task has the second number, too.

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

from coord_celery.copies import SENT_AGAIN, SENT_AGAIN_S, run_record_path
from coord_celery.messages import DUE_HEADER, NUMBER_HEADER, RESERVATION_HEADER, Reservation, second_number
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
#: Options that name other tasks, or other options.
_NEVER_STORED = frozenset({"link", "link_error", "chain", "chord", "stamped_headers"})
#: The options whose default is not None.
_DEFAULTS = {"retries": 0, "replaced_task_nesting": 0, "stamped_headers": ()}
#: Maximum size of the options in a reservation, in characters.
_OPTIONS_SIZE_MAX = 2_000


def options_to_store(task: Singleton, options: dict[str, Any]) -> dict[str, Any] | None:
    """Return the options of a call for its reservation; None if that cannot keep them.  Of headers, it keeps only the names."""
    stored: dict[str, Any] = {}
    if isinstance(task.backend, RPCBackend):
        stored["reply_to"] = task.backend.oid
    if parent := task.app.current_worker_task:
        stored |= {"parent_id": str(parent.request.id), "root_id": str(parent.request.root_id or parent.request.id)}
    for name, value in options.items():
        if value is None or name in _OF_NEW_CALL or name in _SET_ANEW:
            continue
        if _can_store(name, value):
            stored[name] = value
        elif not isinstance(value, list | tuple | dict) or len(value):
            return None
    stored["headers"] = _header_names(options)
    return stored if len(repr(stored)) <= _OPTIONS_SIZE_MAX else None


def _can_store(name: str, value: Any) -> bool:
    return isinstance(value, str | int | float) and not (name in _NEVER_STORED or name in _OF_NEW_CALL or name in _SET_ANEW)


def _header_names(options: dict[str, Any]) -> list[str]:
    """Return the names of the headers that are meant for the task."""
    return [name for name in map(str, options.get("headers") or ()) if name == DUE_HEADER or not name.startswith("coord_")]


def _is_overdue(queued: QueuedTask) -> bool:
    return 0 < queued.due <= time.time() - PAUSE_S and queued.ttl() > 0


def cannot_send_again(taken: KeyTaken, options: dict[str, Any]) -> bool:
    """Whether a queued task may be lost, but a message from a call with these options would lack something that its own has."""
    queued = taken.queued
    if queued is None or not _is_overdue(queued):
        return False
    if queued.options is None:
        return True
    # Check the options again: a reservation is not signed, and with a `link` it could make workers run any task.
    stored, present = dict(queued.options), _header_names(options)
    needed = stored.pop("headers", [])
    has_headers = isinstance(needed, list) and all(name in present for name in needed)
    return not (has_headers and all(_can_store(name, value) for name, value in stored.items()))


def send_again(
    task: Singleton, taken: KeyTaken, headers: dict[str, Any], options: dict[str, Any], send: Callable[..., Any]
) -> None:
    """Resend a queued task if it is overdue and has not started: at once, whatever the ETA of the current call.

    `send` publishes the current call, which has these `headers` and `options`; its keyword arguments replace them.  If the cluster
    does not answer, the next call tries again.
    """
    queued, reservation, now = taken.queued, taken.reservation, time.time()
    if queued is None or reservation is None or not _is_overdue(queued) or cannot_send_again(taken, options):
        return
    first = queued.number or headers[NUMBER_HEADER]
    again = replace(queued, due=now, number=second_number(first))
    try:
        client = task._coord_link.client()
        if again.number != first:
            client.value(run_record_path(task, first)).compare_and_set(0, SENT_AGAIN, ttl=SENT_AGAIN_S)
        value = client.value(reservation.path)
        version = value.compare_and_set(reservation.version, again.encode(), ttl=again.ttl())
    except errors.CoordError:
        return
    if version is None:
        return  # the task has started, or another call resends it
    logger.info("%s[%s] is sent again: no worker has seen it for %d s", task.name, taken.task_id, now - queued.due)
    written = Reservation(reservation.path, version)
    try:
        headers = headers | {NUMBER_HEADER: again.number, RESERVATION_HEADER: written.header()}
        headers |= {} if queued.stands_in_for is None else queued.stands_in_for.headers()
        send(**_original_options(queued, options) | {"task_id": taken.task_id, "headers": headers})
    except BaseException:
        restore(task._coord_link, KeyReserved(written, replace(again, due=queued.due)))
        raise


def _original_options(queued: QueuedTask, options: dict[str, Any]) -> dict[str, Any]:
    """Return what turns the options of the current call into those of the queued task."""
    cleared = options.keys() - _OF_NEW_CALL if queued.options else {"link", "link_error"}
    expires = datetime.fromtimestamp(queued.expires, UTC) if queued.expires else None
    unset = {name: _DEFAULTS.get(name) for name in cleared}
    return {**unset, "countdown": None, "eta": None, "expires": expires, **(queued.options or {})}
