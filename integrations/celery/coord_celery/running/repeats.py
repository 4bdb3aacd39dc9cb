"""Sends a task again that coord has stopped because its worker's session was lost, if its calls are duplicates (ADR 136).

The worker's main process does that in every pool, when the run has ended, and instead of Celery's handling of a lost task.  So
`retry_on_worker_lost` and `reject_on_worker_lost` add no second run.

Rule: the *repeat* is a copy of the stopped run's message, like a requeue.  So only one of it and the broker's redeliveries runs
(`messages/copies.py`), and it waits until the lost session has given up its lock.  Only a message that may have been recorded as
run at its start (`finish.release_at_start`) gets a new id, or its repeat would be dropped.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from celery import Task, states
from celery.exceptions import WorkerLostError

from coord_celery.adapter.tracer import Stop, ignores_result
from coord_celery.brokers import connections
from coord_celery.events.details import Details
from coord_celery.messages.copies import held_long_s
from coord_celery.messages.headers import (
    ADMISSION_HEADERS,
    ATTEMPT_HEADER,
    MESSAGE_ID_HEADER,
    REPEATS_HEADER,
    headers_of_copies,
    may_share_id,
    random_id,
    repeats_of,
)
from coord_celery.messages.task_message import TaskMessage
from coord_celery.running import results
from coord_celery.waiting.parking import WAITING

logger = logging.getLogger("coord.celery")

#: How often one message is sent again.
REPEATS_MAX = 3

#: For how long, and how often, a worker that cannot reach the broker either tries to send a repeat, in seconds.
SEND_S_MAX = 3600.0
_PAUSE_S = 2.0


def repeat(task: Task, request: Any, stop: Stop, give_back: Callable[[], object] | None) -> Details | None:
    """Send the stopped task again, and return the details of this run's end.  None: Celery handles it like any lost task.

    `request`: the task's `Context`.  `give_back` lets the broker deliver the message again; None if it is acknowledged.
    """
    if stop.has_copy:  # a failure would be the result, and call errbacks, although the copy goes on
        return Details(not_run=True, reason=stop.text)
    if not stop.has_result and _has_failed_as_lost(task, request):
        return _after_result(states.FAILURE)
    if not _is_repeated(task, request, stop):
        return None

    state = results.stored_state(task, request.id)
    if state in (states.SUCCESS, states.FAILURE) and not may_share_id(request.headers or {}):
        return _after_result(state)

    with _as_current(task, request):
        message = _message_of_repeat(task, request)
    if state not in states.READY_STATES:
        results.store_stopped(task, request, stop.text, repeats=message.headers[REPEATS_HEADER])
    try:
        _publish(task, message)
    except Exception as error:  # noqa: BLE001 - each broker has its own
        logger.error("Task %s[%s] is sent again when the broker answers: %s", task.name, request.id, error)
        if give_back is not None:
            give_back()
        else:  # with gevent and eventlet, this thread is a greenlet, which can use their sockets
            threading.Thread(target=_publish_later, args=(task, request, message, stop), name="coord-repeat", daemon=True).start()
    else:
        count = message.headers[REPEATS_HEADER]
        logger.warning("Task %s[%s] is sent again (repeat %d of at most %d)", task.name, request.id, count, REPEATS_MAX)
    return Details(comes_again=True, reason=stop.text)


def _has_failed_as_lost(task: Task, request: Any) -> bool:
    """Whether this worker was away for so long that another one has failed the task (`lost/`)."""
    return results.was_lost(task, request.id) and not may_share_id(request.headers or {})


def _is_repeated(task: Task, request: Any, stop: Stop) -> bool:
    if not stop.is_session_lost or stop.has_result:
        return False
    if not task.coord_options.rules.calls_are_duplicates or task.max_retries == 0:
        return False
    return repeats_of(request.headers) < REPEATS_MAX


def _after_result(state: str | None) -> Details | None:
    """The run has just stored its result, or a copy of its message has run while this worker was frozen."""
    if state == states.SUCCESS:
        return None  # Celery keeps that result, and reports the success
    return Details(not_run=True, reason="its task has a result")


@contextmanager
def _as_current(task: Task, request: Any) -> Iterator[None]:
    task.request_stack.push(request)
    try:
        yield
    finally:
        task.request_stack.pop()


def _message_of_repeat(task: Task, request: Any) -> TaskMessage:
    message = TaskMessage.of_run(request, headers_of_copies(request, held_long_s(task)))
    headers = {name: value for name, value in message.headers.items() if name not in ADMISSION_HEADERS}
    headers[ATTEMPT_HEADER] = 1
    headers[REPEATS_HEADER] = repeats_of(request.headers) + 1
    if task.coord_options.rules.is_over_at_start and not task.acks_late:
        headers[MESSAGE_ID_HEADER] = random_id()
    return TaskMessage(message.body, headers, message.options)


def _publish(task: Task, message: TaskMessage) -> None:
    """Use a new connection: pool processes that are forked later must not inherit one."""
    producer = connections.producer_for(task.app)
    with connections.opened(producer.connection):
        message.publish(task.app, producer)


def _publish_later(task: Task, request: Any, message: TaskMessage, stop: Stop) -> None:
    deadline_s = time.monotonic() + SEND_S_MAX
    if results.stored_state(task, request.id) == WAITING:  # if this worker dies now, the task is lost and has to fail
        results.store_stopped(task, request, stop.text, repeats=repeats_of(request.headers))
    while True:
        time.sleep(_PAUSE_S)
        if _has_failed_as_lost(task, request):
            return
        try:
            _publish(task, message)
        except Exception as error:  # noqa: BLE001 - each broker has its own
            if time.monotonic() >= deadline_s:
                _give_up(task, request, stop, error)
                return
        else:
            logger.warning("Task %s[%s] is sent again", task.name, request.id)
            return


def _give_up(task: Task, request: Any, stop: Stop, cause: Exception) -> None:
    logger.error("Task %s[%s] fails, because it could not be sent again for %g s: %s", task.name, request.id, SEND_S_MAX, cause)
    if results.stored_state(task, request.id) in states.READY_STATES:
        return
    try:
        stores = not ignores_result(task, request) or task.store_errors_even_if_ignored
        task.backend.mark_as_failure(request.id, WorkerLostError(stop.text), request=request, store_result=stores)
    except Exception as error:  # noqa: BLE001 - of the result backend, or of an errback
        logger.error("the failure of task %s[%s] cannot be stored: %s", task.name, request.id, error)
