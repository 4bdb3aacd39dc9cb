"""Decides which messages of a debounced task run.  `reservations/windows.py` has the rules.

All messages of a window have one task id.  So one that was replaced stores no result, and calls no callback.

Older arguments never run after newer ones.  If a later window has overtaken this one, or its retry, the message takes over the
result of that window's run.  The repeat of a stopped run also does that if the later window has yet to run: it waits for it.
"""

import dataclasses
import math
import time
from contextlib import suppress

from celery import states
from celery.backends.base import DisabledBackend
from msgspec.structs import replace

from coord_celery.errors import SingletonConflict
from coord_celery.messages.copies import is_redelivered
from coord_celery.messages.headers import WindowHeader, message_id_of
from coord_celery.reservations import windows
from coord_celery.reservations.windows import Window, Windows
from coord_celery.running.decide import Action, Outcome, fail, requeue, skip
from coord_celery.running.results import is_readable, result_of, stored_state
from coord_celery.running.run_state import Run
from coord_celery.waiting.parking import WAITING
from coord_core import errors


def check(run: Run) -> Outcome | None:
    """Return the outcome if a later call has replaced the message."""
    header = run.window
    link = run.task.app.coord_link
    if header is None:
        return None

    run.connection = link.connection()
    version, stored = windows.read(link, header.path)
    if not _is_replaced(run, header, stored):
        return None

    window = stored.find(run.task_id)
    if window is not None and _should_seal(run, header, window):
        sealed = replace(window, is_sealed=True)
        with suppress(errors.LimitExceeded):  # the next replaced message tries again
            windows.write(link, header.path, version, stored.changed(sealed))
    return _drop_message(run)


def check_at_start(run: Run) -> Outcome | None:
    """Under the lock: close the window, and return None if the body is called."""
    header = run.window
    if header is None:
        return None

    if run.is_repeat and (outcome := _wait_for_later_window(run, header)) is not None:
        return outcome

    is_replaced = False

    def start(stored: Windows) -> Windows:
        nonlocal is_replaced
        is_replaced = _is_replaced(run, header, stored)
        if is_replaced or stored.started > header.ticket:
            return stored
        message_id = message_id_of(run.request) or ""
        return replace(stored.without(run.task_id), started=header.ticket, started_id=run.task_id, started_message_id=message_id)

    stored = windows.update(run.task.app.coord_link, header.path, start)
    if is_replaced:
        return _drop_message(run)
    if stored.started > header.ticket:
        return _take_over_result(run, stored.started_id)
    run.window = None
    return None


def _wait_for_later_window(run: Run, header: WindowHeader) -> Outcome | None:
    """Return the outcome of a repeat while a later call is queued.  If that call is revoked or expires, the repeat runs."""
    _, stored = windows.read(run.task.app.coord_link, header.path)
    for window in stored.pending:
        if window.ticket > header.ticket and window.task_id != run.task_id:
            return requeue(run.options, SingletonConflict(run.key, window.task_id, "a later call does its work"))
    return None


def _should_seal(run: Run, header: WindowHeader, window: Window) -> bool:
    """Whether to close the window to new calls, because its run is overdue and nothing runs.

    Behind a backlog, each message may be replaced before a worker gets it.  The last message of a sealed window will run.
    """
    if window.is_sealed:
        return False
    max_wait = getattr(run.options, "max_wait", None) or math.inf
    due = min(window.due, window.since + max_wait)
    if due > time.time():
        return False
    return run.task.app.coord_link.client().lock(header.lock_path).holder() is None


def _is_replaced(run: Run, header: WindowHeader, stored: Windows) -> bool:
    """Whether another message with this task id gives the result."""
    window = stored.find(run.task_id)
    if window is not None:
        return window.replaces(header.ticket, message_id_of(run.request))

    has_started = stored.started_id == run.task_id
    if has_started and header.ticket < stored.started:
        return True
    if run.request.retries or run.is_repeat:
        return False
    if has_started and header.ticket == stored.started:
        return stored.started_message_id != message_id_of(run.request)
    return _is_replaced_without_window(run, header, stored)


def _is_replaced_without_window(run: Run, header: WindowHeader, stored: Windows) -> bool:
    """Decide with the help of the result backend, because the cluster has no record of this message."""
    state = stored_state(run.task, run.task_id)
    if is_redelivered(run.request) or not stored.started:
        # The message may have been running when its worker was killed, or the cluster has forgotten the key.  So run the message
        # unless the result backend shows that the task has run: running twice is better than never.
        return state in (*states.READY_STATES, states.RETRY)

    # This message's debounce window has already run, or the publisher could not register the message.  The message must still store
    # a result, unless another message with the same task id has stored one.
    has_successor = header.ticket < stored.started or any(window.ticket > header.ticket for window in stored.pending)
    if not has_successor:
        return False
    if stored.started_id == run.task_id or run.task.ignore_result:
        return True
    return state not in (states.PENDING, WAITING)


def _take_over_result(run: Run, task_id: str) -> Outcome:
    reason = "another task has run with newer arguments"
    if run.task.ignore_result or isinstance(run.task.backend, DisabledBackend):
        return skip(reason, other=task_id)

    outcome = None
    if is_readable(run.task.backend):
        outcome = result_of(run, task_id)
    if outcome is None:
        outcome = fail(SingletonConflict(run.key, task_id, "that task has run with newer arguments"), other=task_id)
    return dataclasses.replace(outcome, reason=outcome.reason or reason)


def _drop_message(run: Run) -> Outcome:
    run.window = None
    return Outcome(Action.DROP, other=run.task_id, reason="a later call has replaced it")
