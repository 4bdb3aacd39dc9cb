"""Decides which messages of a debounced task run.  `reservations/windows.py` has the rules.

All messages of a window have one task id.  So one that was replaced stores no result, and calls no callback.

Older arguments never run after newer ones.  If a later window has overtaken this one, or its retry, the message takes over the
result of that window's run.
"""

import dataclasses
import math
import time

from celery import states
from celery.backends.base import DisabledBackend
from msgspec.structs import replace

from coord_celery.copies import is_redelivered
from coord_celery.errors import SingletonConflict
from coord_celery.messages import WindowHeader, number_of
from coord_celery.reservations import windows
from coord_celery.reservations.windows import Window, Windows
from coord_celery.running.decide import Action, Outcome, fail, skip
from coord_celery.running.results import is_readable, result_of, stored_state
from coord_celery.running.run_state import Run
from coord_celery.waiting.parking import WAITING


def check(run: Run) -> Outcome | None:
    """Return the outcome if a later call has replaced the message."""
    header = run.window
    link = run.task._coord_link
    if header is None:
        return None
    run.connection = link.connection()
    version, found = windows.read(link, header.path)
    if not _is_replaced(run, header, found):
        return None
    own = found.find(run.task_id)
    # Behind a backlog, each message may be replaced before a worker gets it.  The run is overdue, so close the debounce window to
    # new calls, and its last message will run.
    if (
        own is not None
        and not own.is_sealed
        and _is_window_overdue(run, own)
        and link.client().lock(header.lock_path).holder() is None
    ):
        windows.write(link, header.path, version, found.changed(replace(own, is_sealed=True)))
    return _drop_message(run)


def check_at_start(run: Run) -> Outcome | None:
    """Under the lock: close the window, and return None if the body is called."""
    header = run.window
    if header is None:
        return None

    is_replaced = False

    def start(found: Windows) -> Windows:
        nonlocal is_replaced
        if (is_replaced := _is_replaced(run, header, found)) or found.started > header.ticket:
            return found
        number = number_of(run.request) or ""
        return replace(found.without(run.task_id), started=header.ticket, started_id=run.task_id, started_number=number)

    found = windows.update(run.task._coord_link, header.path, start)
    if is_replaced:
        return _drop_message(run)
    if found.started > header.ticket:
        return _take_over_result(run, found.started_id)
    run.window = None
    return None


def _is_window_overdue(run: Run, window: Window) -> bool:
    return min(window.due, window.since + (getattr(run.options, "max_wait", None) or math.inf)) <= time.time()


def _is_replaced(run: Run, header: WindowHeader, found: Windows) -> bool:
    """Whether another message with this task id gives the result."""
    own = found.find(run.task_id)
    if own is not None:
        return own.replaces(header.ticket, number_of(run.request))
    if found.started_id == run.task_id and header.ticket == found.started:
        return not run.request.retries and found.started_number != number_of(run.request)
    if found.started_id == run.task_id and header.ticket < found.started:
        return True
    if run.request.retries:
        return False
    state = stored_state(run.task, run.task_id)
    if is_redelivered(run.request) or not found.started:
        # The message may have been running when its worker was killed, or the cluster has forgotten the key.  So run the message
        # unless the result backend shows that the task has run: running twice is better than never.
        return state in (*states.READY_STATES, states.RETRY)
    # This message's debounce window has already run, or the publisher could not register the message.  The message must still store
    # a result, unless another message with the same task id has stored one.
    has_successor = header.ticket < found.started or any(window.ticket > header.ticket for window in found.pending)
    return has_successor and (found.started_id == run.task_id or run.task.ignore_result or state not in (states.PENDING, WAITING))


def _take_over_result(run: Run, task_id: str) -> Outcome:
    why = "another task has run with newer arguments"
    if run.task.ignore_result or isinstance(run.task.backend, DisabledBackend):
        return skip(why, other=task_id)
    outcome = result_of(run, task_id) if is_readable(run.task.backend) else None
    outcome = outcome or fail(SingletonConflict(run.key, task_id, "that task has run with newer arguments"), other=task_id)
    return dataclasses.replace(outcome, reason=outcome.reason or why)


def _drop_message(run: Run) -> Outcome:
    run.window = None
    return Outcome(Action.DROP, other=run.task_id, reason="a later call has replaced it")
