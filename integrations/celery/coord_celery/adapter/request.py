"""The plugin's `Request`.  Celery makes a request of each message, in the worker's main process.

The class does up to four things for a task (`Duties`):

- It defers Celery's early acknowledgement until the task's body starts (`pool/deferred_acks.py` says why).
- It keeps a copy that has expired, or is revoked, from changing the result of the task's run.
- It reports the request's events and acknowledgements to the event recorder.
- It reports how the task has ended to an observer.

It also requeues a task with `acks_late` that has failed because of its broker, if that is Redis
(`brokers/redis/adapter/faults.py`).  And it reports a task as revoked if the process that should run it has found that out
(`Revoked`).  If coord has killed the task's process, the task's `WorkerLostError` says so, unless the task is sent again.
A task that a cold shutdown stops ends like one whose process was killed.  Celery would store RETRY, and send no retry.

For an error of the worker's main process, Celery's event `task-failed` has the name of billiard's wrapper.  Here it gets the error.
"""

import contextlib
import logging
import os
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol
from weakref import WeakValueDictionary

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery import Task
from celery.exceptions import Ignore, Reject, Retry, Terminated, TimeLimitExceeded, WorkerLostError
from celery.utils.imports import symbol_by_name
from celery.worker import state as worker_state
from kombu.utils.encoding import safe_repr

from coord_celery.adapter.tracer import Stop, attached_to, stop_in
from coord_celery.brokers.redis.adapter.faults import has_redis_failed_task

logger = logging.getLogger("coord.celery")

# Fields that the request passes on to the process that runs its task.

#: The name with which that process asks the main process to acknowledge the message.  Empty if it need not ask.
DELIVERY = "coord_delivery"
#: The length of this name.
DELIVERY_CHARACTERS = 16

#: True if neither an acknowledgement nor an event follows the end of the task.  Then only the task's result shows that it has
#: ended, and the result is always stored before the lock is released (`publishing/publish.py`).
UNREPORTED_END = "coord_unreported_end"

#: For how long the event loop may sleep while an acknowledgement waits, in seconds.
_NEXT_ROUND_S = 0.002

#: The field `exception` of an event for which Celery has not unwrapped the error.
_WRAPPER_TEXT = "ExceptionWithTraceback()"

#: Errors that end a task's body.  Celery reports them in the same way as its internal errors.
_ENDS_OF_THE_BODY = (Reject, Terminated, TimeLimitExceeded, WorkerLostError, SystemExit, KeyboardInterrupt)

#: The requests whose task has yet to start, by the name of their delivery.  An entry disappears with its request.
_unstarted: WeakValueDictionary[str, CoordRequest] = WeakValueDictionary()

#: Strong references to those of them that a pool process has accepted.  A busy main process may read the task's result before it
#: learns of the start, and then Celery forgets the request.  Its message would never be acknowledged, and be redelivered when the
#: worker exits.
_accepted: dict[str, CoordRequest] = {}

#: The requests that a cold shutdown has cancelled outside prefork, until `fail_cancelled`.  Celery cancels them in a signal
#: handler, in which gevent and eventlet cannot wait for the result backend.
_cancelled: list[CoordRequest] = []


#: True while Celery handles the loss of a task that coord has stopped.  Outside prefork, the task's own thread does that.
is_reporting_stop = ContextVar("is_reporting_stop", default=False)


class Revoked(Ignore):  # type: ignore[misc]
    """Is raised instead of a task's body.  The main process then does what Celery does for a task that it knows to be revoked."""


class PoolProcesses(Protocol):
    """What the main process knows of its pool processes."""

    def has_lost_lease(self) -> bool:
        """Return whether those that hold or request locks are stopped at the moment."""

    def read(self) -> None:
        """Call `start` for each delivery that they have started."""


class Recording(Protocol):
    """The event recorder's view of one request.  `details`: what the task's process has attached to its outcome, or None."""

    def acknowledge(self, ack: Callable[..., object], *args: Any) -> None:
        """Call `ack(*args)`, which acknowledges or rejects the message, now or later."""

    def send_event(self, send: Callable[..., object], type: str, details: Any, process: int | None) -> None:
        """Call `send`, with further arguments for the event dispatcher.  `process`: the id of the one that runs the task."""

    def failed(self, error: BaseException, details: Any) -> None:
        """The task has ended without success.  Celery may have sent no event for that."""


class Observation(Protocol):
    """An observer's view of one request.  It may be told of several ends, of which the first one counts."""

    def started(self) -> None: ...

    def ended(self, error: BaseException | None, details: Any, *, is_internal: bool = False) -> None:
        """The task has returned, or has raised `error`, which may be `Retry`, `Ignore` or `Reject`.

        `is_internal`: Celery has raised it outside the task's body, for example while it stored the result.
        """

    def revoked(self, *, expired: bool) -> None: ...


@dataclass(frozen=True, slots=True)
class Duties:
    """What the requests of one task do besides Celery's work."""

    #: Whether a message is acknowledged only at `start` or `acknowledge_soon`, unless the task has `acks_late`.
    defers_ack: bool = False
    #: Set in the prefork pool, if `defers_ack` is.
    pool_processes: PoolProcesses | None = None
    #: Is called with the request.  Returns True if Celery must store no error for it, which would replace the task's result.
    keeps_result: Callable[[Any], bool] | None = None
    #: Is called with the fields of a request that has ended without success, perhaps because its pool process was killed.
    failed: Callable[[dict[str, Any]], None] | None = None
    #: Is called with each new request.  Returns the event recorder's view of it; None if its events are not recorded.
    record: Callable[[Any], Recording | None] | None = None
    #: Is called with the task's name and the fields of each new request.  Returns the observer's view of it.
    observe: Callable[[str, dict[str, Any]], Observation] | None = None
    #: Is called with the request if its pool process is lost after it has stored SUCCESS.  Celery sends no signal then.  This alone
    #: is no reason to change the `Request` of a plain task.
    lost_after_success: Callable[[Any], None] | None = field(default=None, compare=False)
    #: Is called for a task whose pool process is lost, with its name and id, the pid, and when the process has accepted it.
    #: Returns None unless coord has killed it.
    explain_loss: Callable[[str, str, int, float], Stop | None] | None = field(default=None, compare=False)
    #: Is called for a task that coord has stopped, with the task, its `Context`, the stop, and a function that requeues the message
    #: if that is not acknowledged.  Returns the details of this run's end if Celery has nothing to do; None for Celery's handling.
    repeat: Callable[[Task, Any, Stop, Callable[[], object] | None], Any] | None = None
    #: Like `repeat`, for a task that is never repeated.  Is called with the task and its `Context`.
    end_if_announced: Callable[[Task, Any], Any] | None = field(default=None, compare=False)
    #: Is called with the task and the `Context` of an acknowledged request that the worker cancels.  Returns the text of its
    #: `WorkerLostError`; None if it has its outcome.
    explain_cancel: Callable[[Task, Any], str | None] | None = None


class CoordRequest:
    """Mixin: `use_request` combines it with the `Request` class that the task has, which may be the program's own."""

    coord_duties: Duties
    #: The class that the task had before.
    coord_original: Any

    task: Any
    id: str
    message: Any
    request_dict: dict[str, Any]
    acknowledged: bool
    worker_pid: int | None
    reject: Callable[..., None]
    on_reject: Callable[..., Any]
    _on_ack: Callable[..., Any]
    _announce_revoked: Callable[..., None]
    _already_cancelled: bool
    _already_revoked: bool
    _context: Any
    _eventer: Any

    #: Whether the message is acknowledged when the task starts.
    _is_deferred = False
    #: True while Celery is about to acknowledge the message early, before the task has its lock.
    _is_too_early = False
    #: Whether the pool process has called the body, or does not need to.
    _has_started = False
    _recording: Recording | None = None
    _observation: Observation | None = None
    _details: Any = None
    #: The error whose failure Celery is reporting.
    _error: BaseException | None = None
    #: Whether the task has failed because the worker has cancelled it.
    _has_failed_by_cancel = False
    #: When a pool process has accepted the task, on the clock `time.monotonic`.
    _accepted_s = 0.0

    def __init_subclass__(cls) -> None:
        """Celery derives a class whose `on_success` does not call ours, and that sends no event unless events are on."""
        super().__init_subclass__()
        if (own := vars(cls).get("on_success")) is not None:

            def on_success(self: CoordRequest, result: tuple[bool, Any, Any], **options: Any) -> Any:
                has_failed, _, runtime = result
                if not has_failed and self._observation is not None:
                    self._observation.ended(None, attached_to(runtime))
                return own(self, result, **options)

            cls.on_success = on_success  # type: ignore[attr-defined]

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        duties = self.coord_duties
        fields = self.request_dict
        if duties.defers_ack:
            self._is_deferred = not self.task.acks_late
            # With `acks_late` the name only tells whether a pool process that was stopped had started the task.
            if self._is_deferred or duties.pool_processes is not None:
                delivery = os.urandom(DELIVERY_CHARACTERS // 2).hex()
                fields[DELIVERY] = delivery
                _unstarted[delivery] = self
            fields[UNREPORTED_END] = self._is_deferred and not _sends_task_events(self._eventer)
        if duties.observe is not None:
            self._observation = duties.observe(self.task.name, fields)

        recording = None if duties.record is None else duties.record(self)
        if recording is not None:
            self._recording = recording
            self._on_ack = partial(recording.acknowledge, self._on_ack)
            self.on_reject = partial(recording.acknowledge, self.on_reject)

    # --- Celery's methods ---------------------------------------------------------------------------------------------------------

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """The pool has taken the task.  Celery's method then calls `acknowledge`, unless the task has `acks_late`."""
        self._accepted_s = time_accepted
        self._is_too_early = self._is_deferred
        if self._observation is not None:
            self._observation.started()
        super().on_accepted(pid, time_accepted)  # type: ignore[misc]
        if self._is_deferred and not self.acknowledged:
            _accepted[self.request_dict[DELIVERY]] = self
        elif self.acknowledged and (link := getattr(self.task.app, "coord_link", None)) and not link.has_pool_processes:
            self._report_if_delayed()

    def acknowledge(self) -> None:
        """Acknowledge the message.  If that is deferred, skip the one call that Celery makes from `on_accepted`."""
        if self._is_too_early:
            self._is_too_early = False
        else:
            super().acknowledge()  # type: ignore[misc]

    def send_event(self, type: str, **fields: Any) -> None:
        send = super().send_event  # type: ignore[misc]
        details = attached_to(fields["runtime"]) if "runtime" in fields else self._details
        if fields.get("runtime") is not None:
            # Convert to a plain float, which drops the attached details, because the broker's events may be pickled.
            fields["runtime"] = float(fields["runtime"])
        elif type == "task-succeeded" and self.coord_duties.lost_after_success is not None:
            self.coord_duties.lost_after_success(self)  # only a lost process reports no runtime

        if fields.get("exception") == _WRAPPER_TEXT and self._error is not None:
            fields["exception"] = safe_repr(self._error)  # type: ignore[no-untyped-call]

        if self._observation is not None:
            if type == "task-revoked":
                self._observation.revoked(expired=bool(fields.get("expired")))
            elif type == "task-succeeded":
                self._observation.ended(None, details)

        if self._recording is None:
            send(type, **fields)
        else:
            self._recording.send_event(partial(send, type, **fields), type, details, self.worker_pid)

    def on_timeout(self, soft: bool, timeout: float) -> None:
        if not soft:
            self._error = TimeLimitExceeded(timeout)
            if self._observation is not None:
                self._observation.ended(self._error, None)
        super().on_timeout(soft, timeout)  # type: ignore[misc]

    def on_failure(self, exc_info: Any, *args: Any, **options: Any) -> Any:
        """Acknowledge, because the pool process may be dead.  After a cold shutdown the message goes back to the broker instead."""
        if self._has_failed_by_cancel:
            return None
        _accepted.pop(self.request_dict.get(DELIVERY, ""), None)
        if self.coord_duties.failed is not None:
            self.coord_duties.failed(self.request_dict)
        self._details = attached_to(exc_info)
        stop = self._stop_behind(exc_info)
        if stop is not None and stop_in(exc_info) is None:
            exc_info = _failure_with(WorkerLostError(stop.text))
        error = self._error = _error_of(exc_info)
        token = is_reporting_stop.set(stop is not None or is_reporting_stop.get())
        try:
            if isinstance(error, Revoked):
                self._announce_revoked("revoked", terminated=False, signum=None, expired=False)
                return None
            if reason := self._reason_to_requeue(error, stop):
                logger.warning("task %s goes back to the broker: %s", self.id, reason)
                worker_state.task_ready(self)
                self.reject(requeue=True)
                self._observation = None
                return None
            if stop is not None and (substitute := self._instead_of_loss(stop, error)) is not None:
                exc_info = substitute
                if not self._details or not self._details.comes_again:
                    error = _error_of(exc_info)
            return super().on_failure(exc_info, *args, **options)  # type: ignore[misc]
        finally:
            is_reporting_stop.reset(token)
            self._error = None  # its traceback refers to this request
            if self._is_deferred and not (self._already_cancelled or self.acknowledged):
                self.acknowledge()
            if self._recording is not None:
                self._recording.failed(error, self._details)
            if self._observation is not None and not self._is_caused_by_cancel(error):
                # Without `return_ok`, the tracer has not returned: it has raised, or its process is gone.
                looks_internal = exc_info.internal or not options.get("return_ok")
                is_internal = looks_internal and not isinstance(error, _ENDS_OF_THE_BODY)
                self._observation.ended(error, self._details, is_internal=is_internal)

    def _announce_cancelled(self, emit_retry: bool = True) -> None:
        if self.coord_duties.explain_cancel is None:
            super()._announce_cancelled(emit_retry=emit_retry)  # type: ignore[misc]
            return
        if self.acknowledged:  # otherwise the broker delivers the message again
            if not self.task.app.coord_link.has_pool_processes:
                _cancelled.append(self)
            elif self.coord_fail_cancelled():
                return
        super()._announce_cancelled(emit_retry=False)  # type: ignore[misc]

    def coord_fail_cancelled(self) -> bool:
        """Return False if the task has an outcome already."""
        assert self.coord_duties.explain_cancel is not None
        text = self.coord_duties.explain_cancel(self.task, self._context)
        if text is None:
            return False
        self._already_cancelled = False  # Celery reports nothing about a cancelled request
        token = is_reporting_stop.set(True)
        try:
            self.on_failure(_failure_with(WorkerLostError(text)))
        except Exception as error:  # noqa: BLE001 - of the result backend.  The shutdown has yet to stop the other tasks
            logger.error("the failure of task %s cannot be stored: %s", self.id, type(error).__name__)
        finally:
            is_reporting_stop.reset(token)
        self._already_cancelled = self._has_failed_by_cancel = True
        return True

    def _worker_lost_info(self, exc: BaseException) -> Any:
        """Celery reports a task that has called `sys.exit` as a lost process."""
        exc_info = super()._worker_lost_info(exc)  # type: ignore[misc]
        self._error = _error_of(exc_info)
        return exc_info

    @property
    def store_errors(self) -> bool:
        if not super().store_errors:  # type: ignore[misc]
            return False
        keeps_result = self.coord_duties.keeps_result
        return keeps_result is None or not keeps_result(self)

    def _is_caused_by_cancel(self, error: BaseException) -> bool:
        """Whether the task has ended with this error only because the worker has cancelled it, as in a cold shutdown."""
        return self._already_cancelled and isinstance(error, Terminated | SystemExit)

    def _stop_behind(self, exc_info: Any) -> Stop | None:
        """Return None unless coord has caused this failure, by stopping the task."""
        explain = self.coord_duties.explain_loss
        if explain is None or self.worker_pid is None:
            return stop_in(exc_info)
        if not isinstance(_error_of(exc_info), WorkerLostError):
            return None
        return explain(self.task.name, str(self.id), self.worker_pid, self._accepted_s)

    def _instead_of_loss(self, stop: Stop, error: BaseException) -> Any:
        """If a stopped task gets its outcome elsewhere, return a failure for which Celery only acknowledges this message."""
        duties = self.coord_duties
        if duties.end_if_announced is not None and (details := duties.end_if_announced(self.task, self._context)):
            self._details = details
            return _failure_with(Ignore(stop.text))
        if duties.repeat is None or self._already_cancelled or self._already_revoked:
            return None
        if stop.has_successor:
            if duties.lost_after_success is not None:
                duties.lost_after_success(self)
            return _failure_with(Retry(exc=error))

        give_back = None if self.acknowledged else partial(self.reject, requeue=True)
        details = duties.repeat(self.task, self._context, stop, give_back)
        if details is None:
            return None
        self._details = details
        return _failure_with(Ignore(stop.text))

    def _reason_to_requeue(self, error: BaseException, stop: Stop | None) -> str | None:
        if isinstance(error, WorkerLostError) and self._was_stopped_before_its_body(stop):
            return "its process was stopped before it had its lock"
        if self.acknowledged or not self.task.acks_late:
            return None
        if has_redis_failed_task(self.message, error):
            return "it could not write to Redis"
        return None

    # --- The deferred acknowledgement ---------------------------------------------------------------------------------------------

    def coord_on_start(self) -> None:
        self._has_started = True
        if self._is_deferred:
            self.acknowledge()

    def coord_acknowledge_soon(self, hub: Any) -> None:
        if hub is None:
            self._acknowledge_now()
        else:
            self._acknowledge_on(hub)
        self._report_if_delayed()

    def _acknowledge_on(self, hub: Any) -> None:
        """Acknowledge on this event loop.  The message counts as acknowledged at once.

        If the task was ignored or fails at once, a thread of the pool may be about to acknowledge or reject the message too, and a
        second acknowledgement would stop the worker.
        """
        on_ack = self._on_ack
        self._on_ack = lambda *args: hub.call_soon(partial(self._acknowledge_in_loop, hub, on_ack, *args))
        self.acknowledge()

    def _acknowledge_in_loop(self, hub: Any, on_ack: Callable[..., None], *args: Any) -> None:
        """`on_ack` is Celery's callback, which leaves the acknowledgement to the loop's next round."""
        if worker_state.should_stop is not None:  # there may be no next round
            self.message.ack_log_error(*args)
            return
        on_ack(*args)
        timer = hub.call_repeatedly(_NEXT_ROUND_S, lambda: None)  # otherwise the loop sleeps for up to 2 s first
        hub.call_soon(timer.cancel)

    def _acknowledge_now(self) -> None:
        """Acknowledge in this greenlet, or in the only thread of the pool `solo`.

        Celery logs errors of the acknowledgement itself.  But after it has lost its connection to RabbitMQ, it also changes the
        prefetch count then, and fails if another greenlet is reading from the broker.  That must not fail the task.
        """
        try:
            self.acknowledge()
        except Exception as error:  # noqa: BLE001 - gevent and eventlet have different ones
            self.acknowledged = True
            logger.warning("after the acknowledgement of a task, the prefetch count was not changed: %s", error)

    def _report_if_delayed(self) -> None:
        """Tell the lease on Redis if the acknowledgement is left to the worker's loop, which the task may keep from running."""
        renewer = getattr(self.task.app, "coord_renewer", None)
        if renewer is not None and not self.message.acknowledged:
            renewer.on_acknowledgement_delayed(self)

    def _was_stopped_before_its_body(self, stop: Stop | None) -> bool:
        """Whether the lease of the task's process has ended while the process was requesting the lock."""
        pool_processes = self.coord_duties.pool_processes
        if pool_processes is None:
            return False
        if not (stop is not None and stop.is_session_lost) and not pool_processes.has_lost_lease():
            return False
        pool_processes.read()
        return not (self._has_started or self.acknowledged)


def use_request(task: Task, duties: Duties) -> None:
    """Make the worker use `CoordRequest` for the task, if it has duties.  A second call replaces them, for the next worker."""
    original = symbol_by_name(task.Request)
    if issubclass(original, CoordRequest):  # undo an earlier call
        original = original.coord_original
        task.Request = original
    if duties != Duties():
        task.Request = type("Request", (CoordRequest, original), {"coord_duties": duties, "coord_original": original})


def start(name: str) -> None:
    """Prefork pool: acknowledge the delivery with this name, unless its task has `acks_late`."""
    if (request := _pop_request(name)) is not None:
        request.coord_on_start()


def acknowledge_soon(name: str, hub: Any) -> None:
    """Other pools: acknowledge on the worker's event loop, which owns the broker connection.  `hub`: None to do it at once."""
    if (request := _pop_request(name)) is not None:
        request.coord_acknowledge_soon(hub)


def fail_cancelled() -> None:
    """Fail the tasks that the shutdown has stopped.  Call it after the pool has stopped."""
    while _cancelled:
        _cancelled.pop().coord_fail_cancelled()


def was_given_to_pool(request: Any) -> bool:
    """Return whether the request no longer waits for its ETA, or for Celery's rate limit."""
    return request._apply_result is not None


def has_started(request: Any) -> bool:
    """Return whether the pool has started the request's task, which may have ended since."""
    return request.time_start is not None


def is_running(request: Any) -> bool:
    """Return whether the pool is running the request's task.  Any thread may call it."""
    return request in worker_state.active_requests


def runs_tasks() -> bool:
    """Return whether the worker of this process is running a task."""
    return bool(worker_state.active_requests)


def running_here() -> list[tuple[float, str, str]]:
    """Return the start time, name and id of each task that the worker of this process is running.  Any thread may call it."""
    return [(each.time_start, each.name, str(each.id)) for each in _active_requests() if each.time_start]


def task_of_process(pid: int) -> tuple[str, str] | None:
    """Return the name and id of the task that a pool process is running, if the worker knows it.  Any thread may call it."""
    requests = [request for request in _active_requests() if request.worker_pid == pid]
    if len(requests) != 1:  # with more than one, the worker has yet to read a result
        return None
    return requests[0].task.name, str(requests[0].id)


def _active_requests() -> list[Any]:
    while True:
        with contextlib.suppress(RuntimeError):  # another thread has changed the set meanwhile
            return list(worker_state.active_requests)


def prefetched_here() -> set[str]:
    """Return the names of the tasks that the worker of this process has received and not started."""
    return {request.name for request in list(worker_state.reserved_requests) if request not in worker_state.active_requests}


def count_prefetched() -> int:
    """Return the number of these tasks.  Any thread may call it."""
    return max(0, len(worker_state.reserved_requests) - len(worker_state.active_requests))


def _pop_request(name: str) -> CoordRequest | None:
    """Remove and return the request with this name; None if it was removed already."""
    request = _unstarted.pop(name, None)
    _accepted.pop(name, None)
    return request


def _failure_with(error: Exception) -> Any:
    try:
        raise error from None
    except type(error):
        return ExceptionInfo()


def _error_of(exc_info: Any) -> BaseException:
    error: BaseException = exc_info.exception
    if isinstance(error, ExceptionWithTraceback):
        error = error.exc
    return error


def _sends_task_events(dispatcher: Any) -> bool:
    if dispatcher is None or not dispatcher.enabled:
        return False
    if not dispatcher.groups or "task" in dispatcher.groups:  # a dispatcher without groups sends all events
        return True
    return getattr(dispatcher, "records_events", False)
