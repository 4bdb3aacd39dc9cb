"""Publishes the calls of a debounced task.  `reservations/windows.py` has the rules.

    1. read the windows of the key, and open one if none takes calls
    2. send the message, with the window's task id and with the time at which the run is due as its ETA
    3. write the call's ticket into the window

If the window has closed meanwhile, an older message has started.  Then the call starts again, in the next window.
"""

import functools
import logging
import math
import time
from collections.abc import Callable
from typing import Any

from kombu.utils.uuid import uuid
from msgspec.structs import replace

from coord_celery.errors import CoordUnavailable
from coord_celery.messages import ENTRY_HEADER, GIVEN_ID_HEADER, NUMBER_HEADER, WINDOW_HEADER, WindowHeader, delay_s, new_number
from coord_celery.paths import project_path, windows_path
from coord_celery.project import Project
from coord_celery.publishing.ended import has_ended
from coord_celery.publishing.singleton import Singleton
from coord_celery.reservations import replies, windows
from coord_celery.reservations.windows import WINDOWS_MAX, Window, Windows
from coord_celery.revoked import is_revoked
from coord_core import errors

logger = logging.getLogger("coord.celery")

#: A call with one of these options has a time or an id of its own, which it cannot share with other calls.
_NOT_DEBOUNCED_OPTIONS = ("countdown", "eta", "expires", "task_id")

#: Maximum number of attempts to send a call.  An attempt is repeated if the debounce window closes during it.  The message of the
#: last attempt runs in any case.
_ATTEMPTS = 5

_UNAVAILABLE_ERRORS = (errors.RetryableError, errors.OutcomeUnknown, errors.LostError)


def is_debounced(task: Singleton, options: dict[str, Any]) -> bool:
    """Return whether this call joins a window.  A retry belongs to the window that it has come from."""
    if options.get("retries"):
        return False
    own = [name for name in _NOT_DEBOUNCED_OPTIONS if options.get(name) is not None]
    if own and ENTRY_HEADER not in (options.get("headers") or {}):
        _warn_not_debounced(task.name, own[0])
    return not own


@functools.lru_cache(maxsize=1024)
def _warn_not_debounced(task_name: str, option: str) -> None:
    logger.warning("Task %s: calls with %s are not debounced: each of them runs", task_name, option)


def publish(task: Singleton, key: str, headers: dict[str, Any], send: Callable[..., Any]) -> Any:
    """Send a call with `send`, and return the result of its window."""
    result = None
    for attempt in range(_ATTEMPTS):
        try:
            path, ticket, found = _join_window(task, key)
            is_subscribed = (
                task.ignore_result or not replies.are_forwarded(task) or replies.subscribe(task, found.windows[-1].task_id)
            )
        except _UNAVAILABLE_ERRORS as error:
            if isinstance(error, errors.SessionExpired) and not attempt:
                continue  # the session expired while the process was suspended; retry with a new one
            if result is not None:
                break
            if task.singleton.on_unavailable[0] == "send":
                return send(task_id=uuid(), headers=headers)
            raise CoordUnavailable(key, None, f"{task.name} was not sent: {error}") from error
        window, number, now = found.windows[-1], new_number(), time.time()
        if not is_subscribed:
            return send(task_id=uuid(), headers=headers, countdown=delay_s(task.app, task.singleton.debounce))
        left_s = _max_wait_deadline(task, window) - now
        # After `max_wait`, a debounce window is still open only because its task has to wait for an older run.  Use the full
        # countdown in that case.  Otherwise each message would reach a worker at once, and would then have to wait in the cluster.
        countdown = min(task.singleton.debounce, left_s) if left_s > 0 else task.singleton.debounce
        own = {NUMBER_HEADER: number, GIVEN_ID_HEADER: True, WINDOW_HEADER: WindowHeader(path, ticket).header()}
        # Ignore the call's own `ignore_result`: earlier callers share this run, and may want its result.
        when = {"countdown": delay_s(task.app, countdown), "ignore_result": task.ignore_result}
        result = send(task_id=window.task_id, headers=headers | own, **when)
        try:
            if _confirm_sent(task, path, found, replace(window, ticket=ticket, number=number, due=now + countdown)):
                break
        except errors.SessionExpired:
            continue
        except _UNAVAILABLE_ERRORS as error:  # the message is sent and runs, but the previous one may run, too
            logger.warning("%s[%s] is sent, but may not replace the call before it: %s", task.name, window.task_id, error)
            break
    return result


def find_windows(task: Singleton, key: str) -> tuple[str, int, Windows]:
    """Return the path, the version and the windows of a key.  If another project uses that path, this one has another."""
    link, path = task._coord_link, windows_path(task.name, key)
    version, found = windows.read(link, path)
    if link.settings.project.is_other(Project.parse(found.project)):
        path = project_path(path, link.settings.project.name)
        version, found = windows.read(link, path)
    return path, version, found


def _join_window(task: Singleton, key: str) -> tuple[str, int, Windows]:
    """Return the path, the call's ticket and the windows.  The call belongs to the last one."""
    link = task._coord_link
    while True:
        path, version, found = find_windows(task, key)
        ticket: int | None = version
        if not _accepts_calls(task, found):
            now = time.time()
            older = [each for each in found.windows if each.ticket][1 - WINDOWS_MAX :]
            found = replace(found, project=link.settings.project.text, windows=(*older, Window(uuid(), now)))
            ticket = windows.write(link, path, version, found)
        if ticket is not None:
            return path, ticket, found


def _accepts_calls(task: Singleton, found: Windows) -> bool:
    """Whether a new call joins the last window."""
    if not found.windows or 0 < found.windows[-1].ticket <= found.started:
        return False
    window, now = found.windows[-1], time.time()
    if not window.ticket:  # the first call of this debounce window is still being sent, or has failed
        return now < window.since + task.singleton.debounce
    is_sealed = window.is_sealed or (now >= _max_wait_deadline(task, window) and len(found.pending) == 1)
    if is_sealed and len(found.pending) < WINDOWS_MAX:
        return False
    # Check the result too: a worker without the `debounce` option, as during a deploy, runs the task without closing its debounce
    # window.
    has_run = window.due <= now and has_ended(task, window.task_id)
    return not (has_run or is_revoked(task._coord_link.client(), window.task_id))


def _max_wait_deadline(task: Singleton, window: Window) -> float:
    return float(window.since + (task.singleton.max_wait or math.inf))


def _confirm_sent(task: Singleton, path: str, found: Windows, sent: Window) -> bool:
    """Record that a message is sent.  Return False if its window has closed, and an older message has started in its place."""

    def change(present: Windows) -> Windows:
        own = present.find(sent.task_id)
        if own is None or own.ticket >= sent.ticket:
            return present
        until = max(present.until, sent.due + task.singleton.queued_ttl)
        return replace(present.changed(replace(own, ticket=sent.ticket, number=sent.number, due=sent.due)), until=until)

    present = windows.update(task._coord_link, path, change, known=(sent.ticket, found))
    has_started = present.started_id == sent.task_id and (present.started > sent.ticket or present.started_number == sent.number)
    return has_started or present.find(sent.task_id) is not None
