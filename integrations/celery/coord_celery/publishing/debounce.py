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

from coord_celery.cluster.paths import project_path, windows_path
from coord_celery.cluster.revoked import is_revoked
from coord_celery.config.project import Project
from coord_celery.errors import no_room, not_sent
from coord_celery.messages.headers import ENTRY_HEADER, GIVEN_ID_HEADER, MESSAGE_ID_HEADER, WINDOW_HEADER, WindowHeader, random_id
from coord_celery.messages.task_message import delay_s
from coord_celery.publishing.ended import has_ended
from coord_celery.publishing.singleton import Singleton
from coord_celery.reservations import replies, windows
from coord_celery.reservations.windows import WINDOWS_MAX, Window, Windows
from coord_celery.throttled_log import ThrottledLog
from coord_core import errors

logger = logging.getLogger("coord.celery")
_throttled_log = ThrottledLog()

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
    own_options = [name for name in _NOT_DEBOUNCED_OPTIONS if options.get(name) is not None]
    if not own_options:
        return True

    headers = options.get("headers") or {}
    is_from_beat = ENTRY_HEADER in headers
    if not is_from_beat:
        _warn_not_debounced(task.name, own_options[0])
    return False


@functools.lru_cache(maxsize=1024)
def _warn_not_debounced(task_name: str, option: str) -> None:
    logger.warning("Task %s: calls with %s are not debounced: each of them runs", task_name, option)


def publish(task: Singleton, key: str, headers: dict[str, Any], send: Callable[..., Any]) -> Any:
    """Send a call with `send`, and return the result of its window."""
    result = None
    for attempt in range(_ATTEMPTS):
        try:
            path, ticket, stored = _join_window(task, key)
            window = stored.windows[-1]
            can_share_run = _subscribe_if_needed(task, window)
        except _UNAVAILABLE_ERRORS as error:
            if isinstance(error, errors.SessionExpired) and attempt == 0:
                continue  # the session expired while the process was suspended; retry with a new one
            if result is not None:  # an earlier attempt has sent a message
                return result
            if task.singleton.rules.sends_in_outage:
                return send(task_id=uuid(), headers=headers)
            raise not_sent(task.name, key, error) from error
        except errors.LimitExceeded as error:
            if result is not None:
                return result
            if not task.singleton.rules.sends_in_outage:
                raise no_room(task.name, error) from error
            _throttled_log.warning("%s is sent at once, and not debounced: %s", task.name, error)
            return send(task_id=uuid(), headers=headers)
        if not can_share_run:
            return send(task_id=uuid(), headers=headers, countdown=delay_s(task.app, task.singleton.debounce))

        message_id = random_id()
        now = time.time()
        countdown = _countdown(task, window, now)
        window_headers = {MESSAGE_ID_HEADER: message_id, GIVEN_ID_HEADER: True, WINDOW_HEADER: WindowHeader(path, ticket).header()}
        result = send(
            task_id=window.task_id,
            headers=headers | window_headers,
            countdown=delay_s(task.app, countdown),
            # Override the call's own `ignore_result`: earlier callers share this run, and may want its result.
            ignore_result=task.ignore_result,
        )

        sent = replace(window, ticket=ticket, message_id=message_id, due=now + countdown)
        try:
            if _confirm_sent(task, path, stored, sent):
                return result
        except errors.SessionExpired:
            continue
        except (*_UNAVAILABLE_ERRORS, errors.LimitExceeded) as error:  # the message runs, but the previous one may run, too
            logger.warning("%s[%s] is sent, but may not replace the call before it: %s", task.name, window.task_id, error)
            return result
    return result


def _subscribe_if_needed(task: Singleton, window: Window) -> bool:
    """With `rpc://`, subscribe to the result of the window's run.  Return False if that result has too many subscribers."""
    if task.ignore_result or not replies.are_forwarded(task):
        return True
    return replies.subscribe(task, window.task_id)


def _countdown(task: Singleton, window: Window, now: float) -> float:
    """Return in how many seconds the window's run is due if no further call comes."""
    left_s = _max_wait_deadline(task, window) - now
    if left_s > 0:
        return min(task.singleton.debounce, left_s)
    # After `max_wait`, a window is still open only because its task has to wait for an older run.  Without the full countdown, each
    # message would reach a worker at once, and would then have to wait in the cluster.
    return task.singleton.debounce


def find_windows(task: Singleton, key: str) -> tuple[str, int, Windows]:
    """Return the path, the version and the windows of a key.  If another project uses the path, this project gets its own."""
    link = task.app.coord_link
    path = windows_path(task.name, key)
    version, stored = windows.read(link, path)
    if link.settings.project.is_other(Project.parse(stored.project)):
        path = project_path(path, link.settings.project.name)
        version, stored = windows.read(link, path)
    return path, version, stored


def _join_window(task: Singleton, key: str) -> tuple[str, int, Windows]:
    """Return the path, the call's ticket and the windows.  The call belongs to the last one."""
    link = task.app.coord_link
    while True:
        path, version, stored = find_windows(task, key)
        if _accepts_calls(task, stored):
            return path, version, stored

        # Open a window.  Of the older ones, keep the latest that have a message.
        new_window = Window(task_id=uuid(), since=time.time())
        older = [window for window in stored.windows if window.ticket]
        kept = older[-(WINDOWS_MAX - 1) :]
        updated = replace(stored, project=link.settings.project.text, windows=(*kept, new_window))
        ticket = windows.write(link, path, version, updated)
        if ticket is not None:
            return path, ticket, updated


def _accepts_calls(task: Singleton, stored: Windows) -> bool:
    """Whether a new call joins the last window."""
    if not stored.windows:
        return False
    window = stored.windows[-1]
    if 0 < window.ticket <= stored.started:  # its last message, or a later one, has started
        return False

    now = time.time()
    if not window.ticket:  # the first call of this debounce window is still being sent, or has failed
        return now < window.since + task.singleton.debounce
    if _is_sealed(task, stored, window, now) and len(stored.pending) < WINDOWS_MAX:
        return False

    # Check the result too: a worker without the `debounce` option, as during a deploy, runs the task without closing its debounce
    # window.
    if window.due <= now and has_ended(task, window.task_id):
        return False
    return not is_revoked(task.app.coord_link.client(), window.task_id)


def _is_sealed(task: Singleton, stored: Windows, window: Window, now: float) -> bool:
    """Whether a worker has sealed the window, or its `max_wait` is over and no older window is pending."""
    if window.is_sealed:
        return True
    return now >= _max_wait_deadline(task, window) and len(stored.pending) == 1


def _max_wait_deadline(task: Singleton, window: Window) -> float:
    if not task.singleton.max_wait:
        return math.inf
    return float(window.since + task.singleton.max_wait)


def _confirm_sent(task: Singleton, path: str, stored: Windows, sent: Window) -> bool:
    """Record that a message is sent.  Return False if its window has closed, and an older message has started in its place."""

    def record_ticket(current: Windows) -> Windows:
        window = current.find(sent.task_id)
        if window is None or window.ticket >= sent.ticket:
            return current
        window = replace(window, ticket=sent.ticket, message_id=sent.message_id, due=sent.due)
        until = max(current.until, sent.due + task.singleton.queued_ttl)
        return replace(current.changed(window), until=until)

    updated = windows.update(task.app.coord_link, path, record_ticket, known=(sent.ticket, stored))
    if updated.find(sent.task_id) is not None:
        return True

    # The window has closed.  Its run serves the call only if this message, or a later one, has started it.
    if updated.started_id != sent.task_id:
        return False
    return updated.started > sent.ticket or updated.started_message_id == sent.message_id
