"""Publishes singleton tasks: reserves the key first, and handles duplicates.

    first publish            reserves the key, and is sent
    duplicate of a task      `on_duplicate` decides.  The cluster keeps the first one, in case the task is lost (`pending/`)
    with a `task_id`         the duplicate is also sent, and a worker stores the other task's result under its id
    from a run of its key    no duplicate of that run: a task can schedule its next run
    duplicate from a beat    if a cron monitor waits for its end, it is sent, and a worker skips it (`monitored.py`)
    the holder may be dead   reserves the key, and is sent: it runs only if that task is dead (`reservations/stand_in.py`)
    retry, autoretry         reserves the key again, and is always sent: a retry is never a duplicate of itself
    member of a canvas       sent without a check, because other tasks already know its id; the worker decides
    with `link`              sent without a check if on_duplicate="return": a dropped duplicate would never call its callback
    key function fails       a retry, or a call in a worker, is sent without a check.  Other callers get the error
    worker's event loop      sent without a check, because the loop must not wait for the cluster
    outage, or full cluster  sent without a reservation, but with its time, unless `on_unavailable` says "raise" (`outage.py`)
    expires before its ETA   sent without a check, because it can serve no other call
    `debounce`, `replace`    becomes the key's pending call instead of reserving it (`pending/newest.py`)

A task *serves* a call if it does the call's work.  A call is never dropped for a task that will not serve it: one that is revoked,
has expired, already has its result, is due at another time, or stores no result although the caller wants one.

Eager calls, `send_task` and other producers reserve nothing, so their conflicts show only when they run.  A task that a worker
sends back to the broker (`running/decide.py`) keeps the reservation that it has.
"""

import functools
import logging
import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

from celery import Celery, states
from celery.exceptions import SoftTimeLimitExceeded
from celery.result import EagerResult
from celery.utils.time import maybe_iso8601, maybe_make_aware
from kombu.exceptions import EncodeError
from kombu.utils.uuid import uuid

from coord_celery.adapter.sending import Send
from coord_celery.cluster.link import AppLink, ProcessConnection, Role
from coord_celery.cluster.paths import singleton_paths
from coord_celery.cluster.revoked import record_path, will_not_serve
from coord_celery.config.project import Project
from coord_celery.definition.call_key import check_key_arguments, key_of_message, set_tenant_header
from coord_celery.errors import DuplicateTask, KeyArgumentError, SingletonError, no_room, not_sent
from coord_celery.events.calls import calls
from coord_celery.messages.headers import (
    CALL_TIME_HEADER,
    ENTRY_HEADER,
    FOLLOWS_HEADER,
    GIVEN_ID_HEADER,
    JOINED_HEADER,
    MESSAGE_ID_HEADER,
    MONITORED_HEADER,
    OWN_ID_HEADER,
    RESERVATION_HEADER,
    Reservation,
    Ticket,
    fresh_headers,
    message_id_of,
)
from coord_celery.pending import duplicate, newest
from coord_celery.publishing.ended import has_ended
from coord_celery.publishing.from_tasks import headers_from_caller
from coord_celery.publishing.monitored import send_to_be_skipped
from coord_celery.publishing.outage import limited_wait
from coord_celery.publishing.singleton import Singleton
from coord_celery.publishing.unsent import is_unsent, is_unsent_call, remember_unsent_call, report_unsent
from coord_celery.reservations import call_time, read_first, replies
from coord_celery.reservations.call_time import CallTime
from coord_celery.reservations.reservation import (
    KeyReserved,
    KeyTaken,
    Place,
    QueuedTask,
    find_queued,
    now_or_later,
    reserve,
    withdraw,
    withdraw_task,
    withdraw_task_later,
)
from coord_celery.reservations.result_kind import ResultKind
from coord_celery.running.results import is_readable
from coord_celery.running.runner import ids_of_callers, own_run
from coord_celery.throttled_log import ThrottledLog
from coord_core import Client, errors
from coord_core.protocol.base import Moment

logger = logging.getLogger("coord.celery")
_throttled_log = ThrottledLog()

#: An option that `GuardedTask` adds to its calls, so that `send_call` finds the task even if the call has no `task_type`.
GUARDED_OPTION = "coord_guarded"

#: An option that `many.py` adds to a call: `send_call` returns the `PreparedCall`, and does not send it.
PREPARE_OPTION = "coord_prepares"

#: Options that are only used for members of a canvas and for callbacks.  A frozen signature may have only `reply_to`.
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
    #: What the call wants to store in the reservation of its key.
    wanted: QueuedTask
    place: Place
    headers: dict[str, Any]
    options: dict[str, Any]
    send: Callable[..., Any]
    #: The outcome of reserving this call's key in a batch (`many.py`); None if there was no batch, or if another task had the key.
    batch_outcome: KeyReserved | Exception | None = None
    called: Moment = field(default_factory=call_time.now)

    @property
    def task_id(self) -> Any:
        """The id with which the call is sent.

        Duplicates get the id from the cluster as text, and Celery's `get` waits for a result whose id has the same type.  So a new
        call is sent with text, even if its caller gave a UUID.  A retry keeps the id that it has.
        """
        if self.wanted.is_retry and self.options.get("task_id"):
            return self.options["task_id"]
        return self.wanted.task_id

    @property
    def reservation_path(self) -> str:
        return self.place.path

    @property
    def wants_result(self) -> bool:
        """Whether the caller may wait for the result of a task that serves this call."""
        if self.options.get("ignore_result") or self.wanted.is_retry:
            return False
        if self.task.singleton.on_duplicate == "ignore":
            return self.has_own_id
        return self.task.singleton.on_duplicate == "return"

    @property
    def has_own_id(self) -> bool:
        """Whether the caller has chosen the task id, or has got it from a task class that has kept the call for later."""
        return GIVEN_ID_HEADER in self.headers and ENTRY_HEADER not in self.headers  # a beat waits for no result

    def needs_own_result(self, other_id: str) -> bool:
        """Whether the result of the task with this id must also be stored under the call's id, if the call is its duplicate."""
        return self.has_own_id and self.wants_result and other_id != self.wanted.task_id

    @property
    def can_serve(self) -> bool:
        """Whether the call can run at all: it does not expire before its ETA."""
        return not 0 < self.wanted.expires <= self.wanted.due

    def report_unsent(self, error: BaseException) -> None:
        """Notify the duplicates of this call that it was not sent (`unsent.py`)."""
        # Store no failure for a task id that the caller chose, because the caller may send that id again.
        if self.options.get("task_id"):
            remember_unsent_call(self.wanted)
        else:
            report_unsent(self.task, self.wanted.task_id, error)


@dataclass(frozen=True, slots=True)
class _Unchecked:
    """The cluster has not answered, or is full, and the call is sent all the same."""

    #: Whether the cluster may have stored the reservation, or may still do that.
    may_be_reserved: bool


def send_call(app: Celery, send_task: Send, name: str, args: Any, kwargs: Any, /, *more: Any, **options: Any) -> Any:
    """Publish a call of any task with `send_task`, unless it is a duplicate.

    The task's class may have an `apply_async` that changes a call, or keeps it until a transaction commits.  So the key is reserved
    only here, when the message is really sent.
    """
    send = functools.partial(send_task, name, args, kwargs, *more)
    is_guarded = options.pop(GUARDED_OPTION, False)
    only_prepares = options.pop(PREPARE_OPTION, False)

    task = options.get("task_type")
    if not task and is_guarded:
        task = app.tasks.get(name)
    if task is None or not hasattr(task, "coord_options"):  # a plain task
        return send(**options)

    if not options.get("parent_id"):  # the next step of a canvas has no caller to raise to: it fails in its worker
        check_key_arguments(task, args, kwargs)
    if task.coord_options.limits:
        headers = options.get("headers") or {}
        options["headers"] = {**headers, **headers_from_caller(app.current_worker_task, task)}

    is_singleton = hasattr(task, "singleton")
    asks_cluster = is_singleton and should_reserve(task, task.app.coord_link, options)
    with limited_wait(task.app.coord_link) if asks_cluster else nullcontext():
        if not is_singleton:
            options["headers"] = fresh_headers(options.get("task_id"), options)
            return send(**options)

        outcome = prepare_or_send(task, args, kwargs, options, functools.partial(send, **options))
        if isinstance(outcome, PreparedCall) and not only_prepares:
            return reserve_and_send(outcome)
        return outcome


def prepare_or_send(task: Singleton, args: Any, kwargs: Any, options: dict[str, Any], send: Callable[..., Any]) -> Any:
    """Return a `PreparedCall` if the call has to reserve its key.  Otherwise publish it with `send`, and return its result."""
    headers = fresh_headers(options.get("task_id"), options)
    task_id = options.get("task_id") or uuid()
    link = task.app.coord_link
    if not options.get("retries"):  # a retry keeps the tenant of the previous attempt
        set_tenant_header(task, headers)
    if callers := ids_of_callers(task):
        headers[FOLLOWS_HEADER] = callers[0]

    if not should_reserve(task, link, options):
        return _send_unreserved(task, task_id, headers, send)
    if task.singleton.rules.drops_older_calls and options.get("retries"):
        return _send_retry_of_pending(task, task_id, headers, options, send)
    if task.singleton.debounce and not newest.is_debounced(task, options):
        return _send_unreserved(task, task_id, headers, send)

    serializer = options.get("serializer") or task.serializer
    try:
        key = key_of_message(task, args, kwargs, headers, serializer)
    except Exception as error:
        if not _is_sent_without_key(link, options, error):
            raise
        _throttled_log.warning("%s is sent without a check for duplicates: its key has raised %s", task.name, type(error).__name__)
        return _send_unreserved(task, task_id, headers, send)
    if task.singleton.rules.drops_older_calls:
        delay_s = task.singleton.debounce or _seconds_until_due(task, options)
        return newest.publish(task, key, headers, options, delay_s, send)

    wanted = _queued_task(task, link.settings.project, str(task_id), headers[MESSAGE_ID_HEADER], options)
    lock, path = singleton_paths(task.name, key)
    place = Place.of(wanted, path, None if task.singleton.rules.is_free_while_running else lock)
    return PreparedCall(task, key, wanted, place, headers, options, send)


def _is_sent_without_key(link: AppLink, options: dict[str, Any], error: Exception) -> bool:
    """Whether a call whose key function has raised an error is left to a worker, which tries that function again.

    An error would end a retry for good, and also a task that schedules its next run.  Other callers can handle it.
    """
    if isinstance(error, KeyArgumentError | EncodeError | SoftTimeLimitExceeded | SingletonError):
        return False
    return bool(options.get("retries")) or link.role is not Role.PRODUCER


def reserve_and_send(call: PreparedCall) -> Any:
    """Reserve the key, and send the call.  For a duplicate, return or raise as `on_duplicate` specifies."""
    outcome = None
    if call.can_serve:
        outcome = _reserve_key(call, call.task.app.coord_link.connection())

    if outcome is None:
        return _send_unreserved(call.task, call.task_id, call.headers, call.send)
    if isinstance(outcome, _Unchecked):
        return _send_unchecked(call, outcome)
    if isinstance(outcome, KeyTaken):
        return _handle_duplicate(call, outcome)
    return _send_reserved(call, outcome)


def _send_unreserved(task: Singleton, task_id: Any, headers: dict[str, Any], send: Callable[..., Any]) -> Any:
    result = send(task_id=task_id, headers=headers)
    return replies.shared_result(task, result, is_new=True)


def _send_retry_of_pending(
    task: Singleton, task_id: Any, headers: dict[str, Any], options: dict[str, Any], send: Callable[..., Any]
) -> Any:
    """Send the retry of a debounced or replaceable call.  It has that call's ticket, and replaces nothing."""
    result = _send_unreserved(task, task_id, headers, send)
    ticket = Ticket.from_headers(headers)
    if ticket is not None and not ticket.has_window:
        newest.register_retry(task, ticket, str(task_id), headers[MESSAGE_ID_HEADER], _seconds_until_due(task, options))
    return result


def _send_unchecked(call: PreparedCall, unchecked: _Unchecked) -> Any:
    """Send a call with its time, so that its worker can find out whether it is a duplicate (`running/unchecked.py`)."""
    task = call.task
    wanted = call.wanted
    is_successor = wanted.is_retry or bool(ids_of_callers(task))  # the run that makes a call does not serve it
    if task.singleton.rules.serves_unchecked_calls and not is_successor:
        call.headers[CALL_TIME_HEADER] = CallTime.of_call(call.called, delay_s=wanted.due - wanted.since).header()
    if not unchecked.may_be_reserved:
        return _send_unreserved(task, call.task_id, call.headers, call.send)

    # The worker looks for the reservation, because this process may exit during the outage.
    call.headers[RESERVATION_HEADER] = Reservation(call.reservation_path, version=0).header()
    # If other calls have relied on the reservation, the worker must find it, or it could give up the call for an earlier run.
    leaves_reservation = CALL_TIME_HEADER in call.headers
    try:
        return _send_unreserved(task, call.task_id, call.headers, call.send)
    except BaseException as error:
        leaves_reservation = False
        call.report_unsent(error)
        raise
    finally:
        if not leaves_reservation:
            withdraw_task_later(task.app.coord_link, call.reservation_path, wanted)


def _send_reserved(call: PreparedCall, reserved: KeyReserved) -> Any:
    """Send a call that has reserved its key.  Undo the reservation if that fails."""
    call.headers[RESERVATION_HEADER] = reserved.reservation.header()
    if reserved.stands_in_for is not None:
        call.headers.update(reserved.stands_in_for.headers())

    try:
        result = call.send(task_id=call.task_id, headers=call.headers)
    except BaseException as error:
        withdraw(call.task.app.coord_link, reserved.reservation)
        call.report_unsent(error)
        raise

    return replies.shared_result(call.task, result, is_new=True)


def should_reserve(task: Singleton, link: AppLink, options: dict[str, Any]) -> bool:
    """Whether a call with these options is checked for duplicates.  The table at the top of this module gives the reasons."""
    if not task.singleton.rules.reserves:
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


def _queued_task(task: Singleton, project: Project, task_id: str, message_id: str, options: dict[str, Any]) -> QueuedTask:
    """Return what to store.  The reservation ends `queued_ttl` after the ETA, but not later than the task expires."""
    now = time.time()
    due = now + _seconds_until_due(task, options)

    expires = options.get("expires", task.expires)
    expiry: float = 0
    if expires is not None:
        expiry = now + _seconds_until(task, expires)

    until = due + task.singleton.queued_ttl
    if expiry:
        until = min(until, expiry)

    is_retry = bool(options.get("retries"))
    sent_id = options.get("task_id") if is_retry else task_id  # see `PreparedCall.task_id`
    return QueuedTask(
        task_id=task_id,
        project=project,
        since=now,
        due=due,
        until=until,
        message_id=message_id,
        is_retry=is_retry,
        expires=expiry,
        options=duplicate.options_of_copy(task, options),
        result=ResultKind.of_call(task, sent_id or task_id, ignores_result=bool(options.get("ignore_result"))),
    )


def _seconds_until_due(task: Singleton, options: dict[str, Any]) -> float:
    countdown: float | None = options.get("countdown")
    if countdown:
        return max(0.0, countdown)
    eta = options.get("eta")
    if eta is None:
        return 0.0
    return max(0.0, _seconds_until(task, eta))


def _seconds_until(task: Singleton, when: Any) -> float:
    """Return how many seconds from now a time is.  It may be anything that Celery accepts: seconds, a datetime or ISO text."""
    if isinstance(when, int | float):
        return when
    moment: datetime = maybe_make_aware(maybe_iso8601(when), task.app.timezone)
    return (moment - datetime.now(UTC)).total_seconds()


def _reserve_key(
    call: PreparedCall, connection: ProcessConnection, *, is_repeated: bool = False
) -> KeyReserved | KeyTaken | _Unchecked | None:
    """Reserve the key, unless a task is queued or running.  Return None for a retry that is sent without a reservation."""
    task = call.task
    wanted = call.wanted
    try:
        if isinstance(call.batch_outcome, Exception):
            raise call.batch_outcome
        outcome = _reserve_or_find(call, connection.client())
    except (errors.RetryableError, errors.OutcomeUnknown, errors.LostError) as error:
        if isinstance(error, errors.SessionExpired) and not is_repeated:
            # The session expired while the process was suspended, so the write was not applied.  Retry with a new session.
            single_call = replace(call, batch_outcome=None)
            return _reserve_key(single_call, task.app.coord_link.connection(), is_repeated=True)
        return _apply_on_unavailable(call, error)
    except errors.CoordError as error:
        return _apply_refusal(call, error)
    except BaseException as error:
        _withdraw_interrupted(call, error)
        raise

    if isinstance(outcome, KeyTaken) and wanted.is_retry:
        return None  # a retry is sent even if another task has reserved the key
    return outcome


def _apply_on_unavailable(call: PreparedCall, error: errors.CoordError) -> _Unchecked:
    """The cluster has not answered.  Raise `CoordUnavailable`, unless the call is to be sent without a reservation."""
    task = call.task
    may_be_reserved = not isinstance(error, errors.RetryableError)
    if task.singleton.rules.sends_in_outage or call.wanted.is_retry:
        return _Unchecked(may_be_reserved)

    failure = not_sent(task.name, call.key, error)
    if may_be_reserved:
        withdraw_task_later(task.app.coord_link, call.reservation_path, call.wanted)
        call.report_unsent(failure)
    raise failure from error


def _apply_refusal(call: PreparedCall, error: errors.CoordError) -> _Unchecked:
    """The cluster has refused the reservation.  Raise, unless the call is to be sent without one."""
    task = call.task
    if not call.wanted.is_retry:
        if not isinstance(error, errors.LimitExceeded):
            raise error
        if not task.singleton.rules.sends_in_outage:
            raise no_room(task.name, error) from error
    _throttled_log.warning("%s is sent without a check for duplicates: %s", task.name, error)
    return _Unchecked(may_be_reserved=False)


def _withdraw_interrupted(call: PreparedCall, error: BaseException) -> None:
    """Clean up after a soft time limit or Ctrl-C has interrupted the request: the cluster may still store the reservation."""
    call.report_unsent(error)
    link = call.task.app.coord_link
    path = call.reservation_path
    wanted = call.wanted
    if isinstance(error, KeyboardInterrupt | SystemExit):
        # Withdraw the reservation now, because the background thread would end with the process.
        now_or_later(path, lambda: withdraw_task(link, path, wanted))
    else:
        withdraw_task_later(link, path, wanted)


def _reserve_or_find(call: PreparedCall, client: Client) -> KeyReserved | KeyTaken:
    """Reserve the key, or return a task that will serve the call.

    A worker stores the result of a task, and then releases its lock.  A caller that has waited for the result may make the next
    call in between.  That call is no duplicate.  It waits up to `RELEASE_S` for the release.  After that it is sent, and its task
    waits for the lock.
    """
    task = call.task
    wanted = call.wanted
    place = call.place
    needs_reply = call.wants_result and replies.are_forwarded(task)
    deadline_s = time.monotonic() + RELEASE_S
    ignored_ids = set(ids_of_callers(task))  # tasks that may have the key, but will not serve this call

    if isinstance(call.batch_outcome, KeyReserved):
        read_first.forget(place.path)
        return call.batch_outcome

    pause_s = _PAUSE_S
    ended_id = None  # the task that is known to have its result
    subscribed_id = None  # the task to whose result this call has subscribed
    reads = read_first.reads_for(client, place.path, place.lock)
    while True:
        outcome = reserve(client, place, wanted, ignored_ids=ignored_ids, reads=reads)
        if not isinstance(outcome, KeyTaken):
            return outcome

        other_id = outcome.task_id
        is_running = outcome.queued is None
        if is_running and (other_id == ended_id or has_ended(task, other_id)):
            # The other task has its result, and is about to release the lock.
            ended_id = other_id
            may_be_old_result = other_id == wanted.task_id
            if may_be_old_result or time.monotonic() >= deadline_s:
                ignored_ids.add(other_id)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        elif _will_not_serve(call, outcome, reads):
            ignored_ids.add(other_id)
        elif outcome.silent is not None and not wanted.is_retry:
            # The other task's worker may be dead.  Reserve the key as its stand-in, although the lock is held.
            wanted = replace(wanted, stands_in_for=outcome.silent)
            place = replace(place, lock=None)
        elif needs_reply and other_id != subscribed_id:
            needs_own_id = call.needs_own_result(other_id)
            if not replies.subscribe(task, other_id, own_id=wanted.task_id if needs_own_id else ""):
                ignored_ids.add(other_id)
            elif not needs_own_id:
                subscribed_id = other_id  # the next iteration checks that the task has not ended meanwhile
            elif _stays_subscribed(call, client, outcome):
                return _become_duplicate(call, outcome)
        else:
            return _become_duplicate(call, outcome)

        reads = read_first.Reads(client)  # the next iteration needs fresh reads


def _stays_subscribed(call: PreparedCall, client: Client, taken: KeyTaken) -> bool:
    """Whether a call gets the other task's result under its own id.  It must know that before it reserves the key itself."""
    if taken.reservation is not None:
        queued = find_queued(read_first.Reads(client), taken.reservation.path, call.wanted.project)
        if queued.task_id == taken.task_id:
            return True
    if call.place.lock is not None:
        holder = client.lock(call.place.lock).holder()
        if holder is not None and holder.owner.label == taken.task_id:
            return True
    return not replies.unsubscribe(call.task, taken.task_id, call.task.backend.oid, call.wanted.task_id)


def _become_duplicate(call: PreparedCall, taken: KeyTaken) -> KeyTaken:
    _keep_in_case_of_loss(call, taken)
    read_first.remember(call.place.path, taken.task_id, queued_at=_path_of(taken))
    return taken


def _keep_in_case_of_loss(call: PreparedCall, taken: KeyTaken) -> None:
    if taken.reservation is not None and taken.queued is not None and not call.wanted.is_retry:
        options = call.options | {"headers": call.headers}
        duplicate.keep(call.task, taken.reservation, taken.queued, call.wanted, options, call.send)


def _path_of(taken: KeyTaken) -> str:
    return "" if taken.reservation is None else taken.reservation.path


def _is_own_reservation(task: Singleton, taken: KeyTaken) -> bool:
    """Whether the reservation is that of the running message: it was written, but its publisher got no response."""
    if taken.queued is None:
        return False
    run = own_run(task)
    return run is not None and taken.queued.message_id == message_id_of(run.request)


def _will_not_serve(call: PreparedCall, taken: KeyTaken, reads: read_first.Reads) -> bool:
    """Whether the call cannot rely on the task that has its key, for example because that task is revoked or was never sent."""
    if is_unsent(taken.task_id) or _is_own_reservation(call.task, taken):
        return True
    if taken.queued is not None and is_unsent_call(taken.queued):
        return True
    stores_none = (taken.result or ResultKind.of_class(call.task)) is ResultKind.NONE
    if stores_none and call.wants_result and is_readable(call.task.backend):
        return True
    record = reads.value(record_path(taken.task_id))
    return will_not_serve(record, taken.task_id, has_started=taken.queued is None)


def _handle_duplicate(call: PreparedCall, taken: KeyTaken) -> Any:
    """Record a duplicate, and apply `on_duplicate`.  Usually no message is sent."""
    task = call.task
    if MONITORED_HEADER in call.headers:
        send_to_be_skipped(taken.task_id, call.headers, call.send)
    if call.needs_own_result(taken.task_id) and is_readable(task.backend):
        joining = {JOINED_HEADER: taken.task_id, OWN_ID_HEADER: _path_of(taken)}
        call.send(task_id=call.task_id, headers=call.headers | joining, link=None)

    entry_name = call.headers.get(ENTRY_HEADER) or ""
    calls.add_duplicate(task.app.coord_link, task.name, call.key, taken.task_id, str(entry_name))

    if task.singleton.on_duplicate == "raise":
        raise DuplicateTask(call.key, taken.task_id or None, f"{task.name} was not sent")
    if task.singleton.on_duplicate == "return" and taken.task_id:
        return _result_of_other(call, taken)
    return EagerResult(call.task_id, None, states.IGNORED, name=task.name)


def _result_of_other(call: PreparedCall, taken: KeyTaken) -> Any:
    is_uuid = taken.result is ResultKind.STORED_UNDER_UUID and is_readable(call.task.backend)
    result = call.task.AsyncResult(UUID(taken.task_id) if is_uuid else taken.task_id)
    result.ignored = bool(call.options.get("ignore_result"))  # as in Celery, `get` then returns at once
    return replies.shared_result(call.task, result)
