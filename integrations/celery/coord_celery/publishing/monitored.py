"""Sends a beat's call even if it is a duplicate, so that a cron monitor sees the call end.

A cron monitor opens a check-in before the beat makes its call, and adds its id to the headers.  A worker closes the check-in in a
handler of `task_success`.  If a duplicate were not sent, the monitor would report a timeout.  So it is sent, and a worker skips it.
The beat does not send the signal itself: then the monitor would report success while no worker runs.

The plugin knows no monitor by name.  A call counts as monitored if it has headers of another program, and the signal has a handler.
"""

import copy
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any

from celery import Task
from kombu.utils.uuid import uuid

from coord_celery.adapter.signals import is_success_handled
from coord_celery.messages.headers import BEAT_HEADERS, DUPLICATE_HEADER, MESSAGE_ID_HEADER, random_id

#: True in the thread that runs a beat.
is_in_beat = ContextVar("is_in_beat", default=False)


def is_monitored(task: Task, headers: Mapping[str, Any]) -> bool:
    """Whether a monitor waits for the end of a call.  `headers`: as the caller gives them, before tracing tools add theirs."""
    if not is_in_beat.get():
        return False
    has_foreign_headers = any(name not in BEAT_HEADERS and not name.startswith("coord_") for name in headers)
    return has_foreign_headers and is_success_handled(task)


def send_to_be_skipped(holder_task_id: str, headers: dict[str, Any], send: Callable[..., Any]) -> None:
    """Send a duplicate as a message that stores no result and calls no callback.

    It gets its own task id and message id: the next beat may send the call again, when it is no duplicate any more.
    """
    # Copy deeply, because tracing tools write all headers into a nested one, which a resent task would share.
    duplicate_headers = copy.deepcopy(headers) | {MESSAGE_ID_HEADER: random_id(), DUPLICATE_HEADER: holder_task_id}
    send(task_id=uuid(), headers=duplicate_headers, ignore_result=True, link=None, link_error=None, countdown=None, eta=None)
