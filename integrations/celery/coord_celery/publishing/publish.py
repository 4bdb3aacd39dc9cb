"""Publishes singleton tasks: reserves the key first, and handles duplicates.

    first publish            reserves the key; `on_duplicate` decides about a duplicate
    duplicate of a task      the same, but if no worker has seen that task for long, it is sent again under its own id
    duplicate of a beat      if a cron monitor waits for its end, it is sent, and a worker skips it (`monitored.py`)
    the holder may be dead   reserves the key, and is sent: it runs only if that task is dead (`reservations/stand_in.py`)
    retry, autoretry         reserves the key again, and is always sent: a retry is never a duplicate of itself
    member of a canvas       sent without a check, because other tasks already know its id; the run decides
    with `link`              the same with on_duplicate="return": the callback of a dropped duplicate would never be called
    worker's event loop      the same: it must not wait for the cluster
    expires before its ETA   the same: it can serve no other call
    debounced task           joins a window instead of reserving the key (`debounce.py`)

A task that is revoked, has expired or has its result is no reason to drop a call.  Nor is one that may be lost, and cannot be sent
again.

Eager calls, `send_task` and other producers reserve nothing: the run decides.  Nor do tasks that a worker sends back to the broker
(`running/decide.py`): they keep their reservation.
"""

import functools
import logging
import math
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

from celery import Celery, states
from celery.result import EagerResult
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.utils.uuid import uuid

from coord_celery.adapter.sending import Send
from coord_celery.definition.call_key import key_of_message, set_tenant_header
from coord_celery.definition.hashed_keys import hides_key, warn_of_hidden_arguments
from coord_celery.errors import CoordUnavailable, DuplicateTask
from coord_celery.events.calls import calls
from coord_celery.link import AppLink, ProcessConnection
from coord_celery.messages import (
    CONDITION_HEADER,
    ENTRY_HEADER,
    JOINED_HEADER,
    MONITORED_HEADER,
    NUMBER_HEADER,
    RESERVATION_HEADER,
    Reservation,
    fresh_headers,
    number_of,
)
from coord_celery.paths import reservation_path, singleton_paths
from coord_celery.project import Project
from coord_celery.publishing import debounce
from coord_celery.publishing.ended import has_ended
from coord_celery.publishing.from_tasks import headers_from_caller
from coord_celery.publishing.hidden import register_hidden_arguments
from coord_celery.publishing.monitored import send_to_be_skipped
from coord_celery.publishing.sent_again import cannot_send_again, options_to_store, send_again
from coord_celery.publishing.singleton import Singleton
from coord_celery.publishing.unsent import is_unsent, report_unsent
from coord_celery.reservations import read_first, replies
from coord_celery.reservations.reservation import (
    KeyReserved,
    KeyTaken,
    QueuedTask,
    confirm,
    now_or_later,
    reserve,
    restore,
    withdraw_task,
    withdraw_task_later,
)
from coord_celery.revoked import record_path, will_not_serve
from coord_celery.running import ending
from coord_celery.running.results import is_readable
from coord_core import Client, errors

logger = logging.getLogger("coord.celery")

#: Names of the tasks for which a warning was logged because they call themselves.
_warned_self_callers: set[str] = set()

#: An option that `GuardedTask` adds to its calls, for `send_call`: whether to check for duplicates.
RESERVES_OPTION = "coord_reserves"

#: An option that `many.py` adds to a call: `publish` returns the `PreparedCall`, and does not send it.
PREPARE_OPTION = "coord_prepares"

#: True while `GuardedTask.apply_async` runs.
is_in_apply_async = ContextVar("is_in_apply_async", default=False)

#: Options that are only used for members of a canvas and for callbacks.  In Celery 5.5, a chord's body has only `reply_to`.
_CANVAS_OPTIONS = ("group_id", "chord", "chain", "root_id", "parent_id", "reply_to")

#: How long to wait until a finished task has released its lock, in seconds.  That takes milliseconds, unless the worker dies or the
#: cluster elects a leader.
RELEASE_S = 3.0
#: The first pause between two attempts, in seconds, and the longest one.
_PAUSE_S = 0.005
_PAUSE_S_MAX = 0.25


@dataclass(slots=True)
class PreparedCall:
    """A call of a singleton task whose key is known.  Nothing is reserved or sent yet."""

    task: Singleton
    key: str
    wanted: QueuedTask
    headers: dict[str, Any]
    options: dict[str, Any]
    send: Callable[..., Any]
    #: The outcome of reserving this call's key in a batch (`many.py`); None if there was no batch, or if another task had the key.
    shared: KeyReserved | Exception | None = None

    @property
    def can_serve(self) -> bool:
        """Whether the call can run at all: it does not expire before its ETA."""
        return not 0 < self.wanted.expires <= self.wanted.due


def send_call(app: Celery, send_task: Send, name: str, args: Any, kwargs: Any, /, *more: Any, **options: Any) -> Any:
    """Publish a call of any task with `send_task`, unless it is a duplicate.

    The task's class may have an `apply_async` that changes a call, or keeps it until a transaction commits.  So the key is reserved
    only here, when the message is really sent.
    """
    send = functools.partial(send_task, name, args, kwargs, *more)
    reserves, prepares = options.pop(RESERVES_OPTION, None), options.pop(PREPARE_OPTION, False)
    task = options.get("task_type") or (None if reserves is None else app.tasks.get(name))
    if task is None or not hasattr(task, "coord_options"):
        return send(**options)
    if hides_key(task, options):
        warn_of_hidden_arguments(task)
        may_wait = reserves is not False and hasattr(task, "singleton") and should_reserve(task, task._coord_link, options)
        register_hidden_arguments(task, args, kwargs, options, may_wait=may_wait)
    if task.coord_options.limits:
        options["headers"] = {**(options.get("headers") or {}), **headers_from_caller(app.current_worker_task, task)}
    if reserves is False or not hasattr(task, "singleton"):
        return send(**{**options, "headers": fresh_headers(options.get("task_id"), options)})
    call = publish(task, args, kwargs, options, functools.partial(send, **options))
    return complete(call) if isinstance(call, PreparedCall) and not prepares else call


def publish(task: Singleton, args: Any, kwargs: Any, options: dict[str, Any], send: Callable[..., Any]) -> Any:
    """Publish a call with `send`.  If it has to reserve its key first, return a `PreparedCall` for `complete` instead."""
    headers = fresh_headers(options.get("task_id"), options)
    task_id, link = options.get("task_id") or uuid(), task._coord_link
    if not options.get("retries"):  # a retry keeps the tenant of the previous attempt
        set_tenant_header(task, headers)
    if not should_reserve(task, link, options) or (task.singleton.debounce and not debounce.is_debounced(task, options)):
        return replies.shared_result(task, send(task_id=task_id, headers=headers), is_new=True)
    key = key_of_message(task, args, kwargs, headers, options.get("serializer") or task.serializer)
    if task.singleton.debounce:
        return replies.shared_result(task, debounce.publish(task, key, headers, send))
    wanted = _queued_task(task, link.settings.project, str(task_id), headers[NUMBER_HEADER], options)
    return PreparedCall(task, key, wanted, headers, options, send)


def complete(call: PreparedCall) -> Any:
    """Reserve the key, and send the call.  For a duplicate, return or raise as `on_duplicate` specifies."""
    task, key, wanted, headers, options, send = call.task, call.key, call.wanted, call.headers, call.options, call.send
    # Duplicates get the id from the cluster as text, and Celery's `get` waits for a result whose id has the same type.  So a new
    # call is sent with text, even if its caller gave a UUID.
    task_id, link = (wanted.is_retry and options.get("task_id")) or wanted.task_id, task._coord_link
    found = _reserve_key(task, link.connection(), key, wanted, options, call.shared) if call.can_serve else None
    if isinstance(found, KeyTaken):
        if MONITORED_HEADER in headers:
            send_to_be_skipped(found.task_id, headers, send)
        send_again(task, found, headers, options, send)
        if _has_caller_with_own_id(task, options):
            send(task_id=task_id, headers={**headers, JOINED_HEADER: found.task_id})
        calls.add_duplicate(link, task.name, key, found.task_id, str(headers.get(ENTRY_HEADER) or ""))
        return _handle_duplicate(task, key, task_id, found.task_id)
    if found is None:
        return replies.shared_result(task, send(task_id=task_id, headers=headers), is_new=True)
    headers[RESERVATION_HEADER] = found.reservation.header()
    if found.stands_in_for is not None:
        headers |= found.stands_in_for.headers()
    if wanted.is_replaceable:
        headers[CONDITION_HEADER] = wanted.condition().header()
    try:
        result = send(task_id=task_id, headers=headers)
    except BaseException as error:
        restore(link, found)
        # Store no failure for a task id that the caller chose, because the caller may send that id again.
        if not options.get("task_id"):
            report_unsent(task, task_id, error)
        raise
    if wanted.is_replaceable and found.reservation.version:
        confirm(link, found, wanted)
    return replies.shared_result(task, result, is_new=True)


def _has_caller_with_own_id(task: Singleton, options: dict[str, Any]) -> bool:
    """Whether the task's class has kept the call for later, and has given the caller a result with this call's id.

    The caller cannot get the other task's `AsyncResult` any more.  So a message is sent that only takes over that task's result.
    """
    wants_result = task.singleton.on_duplicate == "return" and options.get("task_id") and not options.get("ignore_result")
    return bool(wants_result and not is_in_apply_async.get() and is_readable(task.backend))


def should_reserve(task: Singleton, link: AppLink, options: dict[str, Any]) -> bool:
    if not task.singleton._reserves:
        return False
    if link.must_not_block:
        # A worker's event loop must not block on the cluster.  It publishes tasks for `retry_on_worker_lost`, and in `on_failure`
        # of a killed task.
        return False
    if options.get("retries"):
        return True
    if options.get("link") and task.singleton.on_duplicate == "return":
        return False
    return all(options.get(name) is None for name in _CANVAS_OPTIONS)


def _queued_task(task: Singleton, project: Project, task_id: str, number: str, options: dict[str, Any]) -> QueuedTask:
    """Return what to store.  The reservation ends `queued_ttl` after the ETA, but not later than the task expires."""
    singleton, now = task.singleton, time.time()
    eta, expires = options.get("eta"), options.get("expires", task.expires)
    due_s = max(0.0, options.get("countdown") or (0 if eta is None else _seconds_until(task, eta)))
    expiry = 0 if expires is None else now + _seconds_until(task, expires)
    until = min(now + due_s + singleton.queued_ttl, expiry or math.inf)
    kind: dict[str, Any] = {"is_replaceable": singleton._is_replaceable, "is_retry": bool(options.get("retries"))}
    return QueuedTask(
        task_id, project, now, now + due_s, until, (), number, expires=expiry, options=options_to_store(task, options), **kind
    )


def _seconds_until(task: Singleton, when: Any) -> float:
    """Return how many seconds from now a time is.  It may be anything that Celery accepts: seconds, a datetime or ISO text."""
    if isinstance(when, int | float):
        return when
    moment: datetime = maybe_make_aware(maybe_iso8601(when), task.app.timezone)
    return (moment - datetime.now(UTC)).total_seconds()


def _reserve_key(
    task: Singleton,
    connection: ProcessConnection,
    key: str,
    wanted: QueuedTask,
    options: dict[str, Any],
    shared: KeyReserved | Exception | None = None,
    *,
    is_repeated: bool = False,
) -> KeyReserved | KeyTaken | None:
    """Reserve the key, unless a task is queued or running.  Return None to publish without a reservation."""
    try:
        if isinstance(shared, Exception):
            raise shared
        found = _reserve_or_find(task, connection.client(), key, wanted, options, shared)
    except (errors.RetryableError, errors.OutcomeUnknown, errors.LostError) as error:
        if isinstance(error, errors.SessionExpired) and not is_repeated:
            # The session expired while the process was suspended, so the write was not applied.  Retry with a new session.
            return _reserve_key(task, task._coord_link.connection(), key, wanted, options, is_repeated=True)
        if not isinstance(error, errors.RetryableError):
            withdraw_task_later(task._coord_link, reservation_path(task.name, key), wanted)
        if task.singleton.on_unavailable[0] == "send" or wanted.is_retry:
            return None
        if not isinstance(error, errors.RetryableError) and not options.get("task_id"):
            report_unsent(task, wanted.task_id, error)
        raise CoordUnavailable(key, None, f"{task.name} was not sent: {error}") from error
    except errors.CoordError:
        raise
    # A soft time limit or Ctrl-C has interrupted the request, but the cluster may still store the reservation.
    except BaseException as error:
        if not options.get("task_id"):
            report_unsent(task, wanted.task_id, error)
        path = reservation_path(task.name, key)
        # Withdraw the reservation now, because the background thread would end with the process.
        if isinstance(error, KeyboardInterrupt | SystemExit):
            now_or_later(path, lambda: withdraw_task(task._coord_link, path, wanted))
        else:
            withdraw_task_later(task._coord_link, path, wanted)
        raise
    if isinstance(found, KeyTaken) and wanted.is_retry:
        # A retry is sent even if another task has reserved the key.  A replaceable retry gets the reservation version 0, from which
        # the worker can see that the other task has replaced the retry.
        return KeyReserved(Reservation(reservation_path(task.name, key), 0)) if wanted.is_replaceable else None
    return found


def _reserve_or_find(
    task: Singleton, client: Client, key: str, wanted: QueuedTask, options: dict[str, Any], shared: KeyReserved | None
) -> KeyReserved | KeyTaken:
    """Reserve the key, or return a task that will serve the call.

    A worker stores the result of a task, and then releases its lock.  A caller that has waited for the result may make the next
    call in between.  That call is no duplicate.  It waits a moment for the release, and otherwise its task does.
    """
    lock, path = singleton_paths(task.name, key)
    running = None if task.singleton._is_free_while_running else lock
    needs_reply = replies.are_forwarded(task) and not (options.get("ignore_result") or wanted.is_retry)
    deadline_s, pause_s = time.monotonic() + RELEASE_S, _PAUSE_S
    ignored_ids: set[str] = set()
    ended = subscribed = None
    # This call comes from a hook, such as `on_success`, of a run that has the same lock.
    if (run := task._own_run) is not None and run.has_returned and run.lock_path == lock:
        ending.mark(run)
        ignored_ids.add(run.task_id)
    if shared is not None:
        read_first.forget(path)
        return shared
    reads = read_first.reads_for(client, path, running)
    while isinstance(found := reserve(client, path, wanted, lock=running, ignored_ids=ignored_ids, reads=reads), KeyTaken):
        if found.queued is None and (found.task_id == ended or has_ended(task, found.task_id)):
            ended = found.task_id
            if time.monotonic() >= deadline_s:
                ignored_ids.add(ended)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        elif _will_not_serve(task, found, reads) or cannot_send_again(found, options):
            ignored_ids.add(found.task_id)
        elif found.silent is not None and not wanted.is_retry:
            wanted, running = replace(wanted, stands_in_for=found.silent), None
        elif not needs_reply or found.task_id == subscribed:
            read_first.remember(path, found.task_id, is_queued=found.queued is not None)
            break
        elif replies.subscribe(task, found.task_id):
            subscribed = found.task_id  # the next iteration checks that the task has not ended meanwhile
        else:
            ignored_ids.add(found.task_id)
        reads = read_first.Reads(client)  # the next iteration needs fresh reads
    return found


def _is_own_reservation(task: Singleton, found: KeyTaken) -> bool:
    """Whether the reservation is that of the running message: it was written, but its publisher got no response."""
    return found.queued is not None and (run := task._own_run) is not None and found.queued.number == number_of(run.request)


def _will_not_serve(task: Singleton, found: KeyTaken, reads: read_first.Reads) -> bool:
    if is_unsent(found.task_id) or _is_own_reservation(task, found):
        return True
    return will_not_serve(reads.value(record_path(found.task_id)), found.task_id, has_started=found.queued is None)


def _handle_duplicate(task: Singleton, key: str, task_id: str, holder_task_id: str) -> Any:
    if task.singleton.on_duplicate == "raise":
        raise DuplicateTask(key, holder_task_id or None, f"{task.name} was not sent")
    if holder_task_id == str(task.request.id) and task.name not in _warned_self_callers:
        _warned_self_callers.add(task.name)
        what = "calls itself, and nothing was sent, because it is still running: to let it run afterwards, use rerun_if_dirty=True"
        logger.warning("Task %s[%s] %s", task.name, holder_task_id, what)
    if task.singleton.on_duplicate == "return" and holder_task_id:
        return replies.shared_result(task, task.AsyncResult(holder_task_id))
    return EagerResult(task_id, None, states.IGNORED, name=task.name)
