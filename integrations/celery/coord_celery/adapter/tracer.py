"""Wraps Celery's tracer, the function that handles one message in the process that runs its task.

The tracer calls the hooks and the body, stores the result and publishes the successors.  It returns an outcome, which the pool
passes on to the worker's main process.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

from billiard.einfo import ExceptionInfo
from celery import Task, states
from celery.app import trace
from celery.exceptions import Ignore, WorkerLostError

#: Is called with the task id, the arguments, the keyword arguments and the fields of the request.  Returns the outcome.
Tracer = Callable[[str, Any, Any, Any], Any]

_ATTRIBUTE = "__trace__"


@dataclass(frozen=True, slots=True)
class Stop:
    """Why coord has stopped a task, and how far its run had got."""

    #: The text of the task's error.
    text: str
    #: Whether its worker could not renew its session.  False if an operator is the cause.
    is_session_lost: bool
    #: Whether it had published its retry or its replacement.
    has_successor: bool = False
    #: Whether it had stored its result, and was in a hook.
    has_result: bool = False
    #: Whether a copy of its message runs elsewhere, and will store the result.
    has_copy: bool = False


class _Wrapper:
    """Descriptor: the attribute in which a task keeps its tracer.  Celery builds a new tracer for each connection to the broker."""

    def __init__(self, wrapper: Callable[..., Any]) -> None:
        self._wrapper = wrapper

    def __get__(self, task: Task | None, kind: type) -> Tracer | None:
        tracer = None if task is None else vars(task).get(_ATTRIBUTE)
        return None if tracer is None else partial(self._wrapper, task, tracer)

    def __set__(self, task: Task, tracer: Tracer | None) -> None:
        vars(task)[_ATTRIBUTE] = tracer

    def __delete__(self, task: Task) -> None:
        del vars(task)[_ATTRIBUTE]


def wrap_tracer(task: Task, wrapper: Callable[..., Any]) -> None:
    """Make the worker call `wrapper(task, tracer, ...)` instead of the task's tracer.  A second call changes nothing."""
    if not isinstance(vars(type(task)).get(_ATTRIBUTE), _Wrapper):
        setattr(type(task), _ATTRIBUTE, _Wrapper(wrapper))


def substitute_tracer(task: Task, body: Callable[[Task], NoReturn], **attributes: Any) -> Tracer:
    """Return the tracer of a task with the same name and the same results, but with another body and without hooks."""
    same = ("name", "app", "backend", "request_stack", "ignore_result", "store_errors_even_if_ignored", "acks_late")
    attributes |= {name: getattr(task, name) for name in same} | {"track_started": False}
    # The class is not bound to the app, because that would apply `task_annotations`, which can set hooks.
    kind = type("Substitute", (Task,), {**attributes, "run": lambda self, *_, **__: body(self)})
    tracer: Tracer = trace.build_tracer(task.name, kind(), app=task.app)
    return tracer


def ignores_result(task: Task, request: Any) -> bool:
    """Return whether the tracer stores no result for this call.  The call's own option overrides the task's."""
    return bool(trace.get_actual_ignore_result(task, request))


# --- The outcome ------------------------------------------------------------------------------------------------------------------


def has_succeeded(outcome: Any) -> bool:
    return outcome.info is None


def error_of(outcome: Any) -> BaseException | None:
    """Return the error with which the task has failed; None if it has another state."""
    if outcome.info is None or outcome.info.state != states.FAILURE:
        return None
    error: BaseException = outcome.info.retval
    return error


def raised_in(outcome: Any) -> BaseException | None:
    """Return the error with which the task has failed, or for which it is retried."""
    if outcome.info is not None and outcome.info.state == states.RETRY:
        error: BaseException | None = outcome.info.retval.exc
        return error
    return error_of(outcome)


def drop_traceback_of_ignore(outcome: Any) -> None:
    """Drop the traceback if the task has raised `Ignore`: sending it to the main process takes milliseconds."""
    if isinstance(outcome.retval, ExceptionInfo) and outcome.retval.type is Ignore:
        outcome.retval.tb = None


def outcome_of_stop(stop: Stop) -> Any:
    """Return the outcome of a task that coord has stopped in a thread or greenlet.  Celery treats it like a lost pool process.

    Call it while the exception is being handled: its traceback shows where the task was.
    """
    try:
        raise WorkerLostError(stop.text)
    except WorkerLostError as error:
        failure = ExceptionInfo()
        failure.coord_stop = stop
        return trace.trace_ok_t(failure, trace.TraceInfo(states.FAILURE, error), 0.0, None)


def stop_in(failure: object) -> Stop | None:
    """Main process: return what `outcome_of_stop` has put into an `ExceptionInfo`."""
    return getattr(failure, "coord_stop", None)


class _Runtime(float):
    """A task's runtime in seconds, which carries the details.  For a success, Celery passes on only this and the result's text."""

    coord_details: Any


def attach(outcome: Any, details: object) -> Any:
    """Return the outcome with details for the main process."""
    if outcome.info:
        outcome.retval.coord_details = details
        return outcome
    runtime = _Runtime(outcome.runtime or 0)
    runtime.coord_details = details
    return outcome._replace(runtime=runtime)


def attached_to(carrier: object) -> Any:
    """Main process: return the details of an `ExceptionInfo` or a runtime; None if it has none."""
    return getattr(carrier, "coord_details", None)
