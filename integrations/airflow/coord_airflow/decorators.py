"""`locked`: holds a lock while the function of a task runs."""

import contextlib
import functools
import inspect
import logging
import os
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterator
from multiprocessing import parent_process
from types import MappingProxyType
from typing import Any, Literal

from airflow.sdk import get_current_context

from coord_airflow.child_process import SUBPROCESS_OPERATORS, is_child_of_task, require_section_lock
from coord_airflow.holding import render_order
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import is_a
from coord_airflow.runs.slots import waiting_since, yielding_slot
from coord_airflow.session import Seconds, duration, label_of, one_of
from coord_airflow.templates import path_template, template, text
from coord_core.system.signatures import read_signature
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: The parameter in which a function gets its lock.
_HELD_PARAMETER = "held"
#: Supported operators, including subclasses other than `SUBPROCESS_OPERATORS`: they do all their work inside the function.
_SUPPORTED_OPERATORS = ("PythonOperator", "PythonSensor")


class NoLock:
    """The value of `held` in a function that runs without a task context.  Its fencing token is 0, and `check` always passes."""

    token = 0

    def check(self) -> None:
        """Do nothing."""


def locked[T](
    name: str,
    *,
    timeout: Seconds | None = None,
    ttl: Seconds | None = None,
    on_busy: Literal["wait", "skip"] = "wait",
    order: Any = None,
    coord_conn_id: str = CoordHook.default_conn_name,
) -> Callable[[Callable[..., T]], Callable[..., T]]:
    """Hold a lock while the function of a task runs.  Write it below `@task`:

        @task(retries=2)
        @locked("/warehouse/{{ params.customer }}/{{ table }}")
        def load(table, held):
            write(rows(table), fencing_token=held.token)

        load.expand(table=["orders", "returns"])

    If the function has a parameter `held`, it gets the lock there: `held.token` and `held.check()`, as with `CoordHook().lock`.

    `name`: path of the lock; a template, which can also use the function's arguments.
    `timeout`, `ttl`: as for `CoordHook().lock`.
    `on_busy`: "wait" for the lock, or "skip" this task and the next ones if another task has it.
    `order`: sorts the waiting tasks that have one.  With "{{ logical_date }}", the oldest run gets the lock first.

    The function raises `TimedOut` if the lock was not free in time, and `LockLost` if it was lost while the function ran.

    Outside of an Airflow task, such as in a unit test, the function runs without the lock, and `held` is a `NoLock`, or what the
    caller gives.  In a process that a task has started, as with `@task.virtualenv`, it runs in that way only if the task's section
    has the lock.  Otherwise it raises a `RuntimeError`.
    """

    one_of("on_busy", on_busy, "wait", "skip")
    path_template("name", name)
    template("order", order)

    def decorate(function: Callable[..., T]) -> Callable[..., T]:
        if not inspect.isfunction(function):
            raise TypeError(f"@locked must stand below @task, directly above the function, but it got {function!r:.200}")
        signature = read_signature(function)
        wants_lock = _HELD_PARAMETER in signature.parameters
        # Hide `held` from Airflow, so that the DAG's author passes only the other arguments.
        given = signature.replace(parameters=[each for each in signature.parameters.values() if each.name != _HELD_PARAMETER])

        @contextlib.contextmanager
        def holding(*args: Any, **kwargs: Any) -> Iterator[Callable[[], Any]]:
            """Hold the lock, and yield a call of the function with these arguments."""
            context = _current_task_context()
            stand_in = kwargs.pop(_HELD_PARAMETER, NoLock()) if context is None else None
            arguments = given.bind(*args, **kwargs)
            arguments.apply_defaults()

            def call(held: Any) -> Callable[[], Any]:
                lock = {_HELD_PARAMETER: held} if wants_lock else {}
                bound = inspect.BoundArguments(signature, OrderedDict(arguments.arguments | lock))
                return functools.partial(function, *bound.args, **bound.kwargs)

            if context is None:
                if _is_started_by_task():
                    require_section_lock(function.__qualname__, str(name), arguments.arguments, coord_conn_id)
                else:
                    logger.warning("%s runs without the lock %s: no Airflow task has called it", function.__qualname__, name)
                yield call(stand_in)
                return
            task: Any = context["task"]
            names = {**context, **arguments.arguments}
            path = text("name", task.render_template(name, names))
            options: Any = {"timeout": timeout, "label": label_of(context["ti"]), "on_busy": on_busy}
            options["order"] = render_order(task, order, names)
            hook = CoordHook(coord_conn_id)
            # Airflow runs a rescheduled task again from its start.  So the function may give up its worker slot while it waits for
            # the lock only if the function is the whole task.
            if getattr(task, "python_callable", None) is wrapper and not getattr(task, "reschedule", False):
                hook._while_waiting = functools.partial(yielding_slot, context)
                if timeout is not None and context.get("task_reschedule_count"):
                    options["timeout"] = max(0.0, waiting_since(context) + duration("timeout", timeout) - time.time())
            with hook.lock(path, ttl, **options) as held:
                yield call(held)

        wrapper = _wrap_function(function, holding)
        wrapper.__signature__ = _OperatorCheckingSignature(  # type: ignore[attr-defined]
            list(given.parameters.values()), return_annotation=given.return_annotation
        )
        return wrapper

    return decorate


def _current_task_context() -> Any:
    """Return the context of the task that runs in this process, or None if there is none."""
    try:
        return get_current_context()
    except RuntimeError:
        return None


def _is_started_by_task() -> bool:
    # For `multiprocessing`, this also works where a task's process has no title, as on macOS.
    if parent_process() is not None and "AIRFLOW_CTX_TASK_ID" in os.environ:
        return True
    return is_child_of_task()


def _wrap_function(function: Callable[..., Any], holding: Callable[..., Any]) -> Callable[..., Any]:
    """Return a wrapper of the same kind as the function, because Airflow awaits coroutines and iterates over generators."""
    if inspect.iscoroutinefunction(function):

        @functools.wraps(function)
        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            # Waiting for the lock may block the event loop: it runs nothing but this task.
            with holding(*args, **kwargs) as call:
                return await call()

        return async_wrapper

    if inspect.isgeneratorfunction(function):

        @functools.wraps(function)
        def generator_wrapper(*args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
            with holding(*args, **kwargs) as call:
                return (yield from call())

        return generator_wrapper

    @functools.wraps(function)
    def sync_wrapper(*args: Any, **kwargs: Any) -> Any:
        with holding(*args, **kwargs) as call:
            return call()

    return sync_wrapper


class _OperatorCheckingSignature(inspect.Signature):
    """Refuses tasks such as `@task.bash` and `@task.virtualenv`, which would work without the lock.

    When a DAG's file is parsed, Airflow's `_TaskDecorator` looks for a parameter `self` in the function's signature.  Nothing else
    tells the function which operator will call it.
    """

    @property
    def parameters(self) -> MappingProxyType[str, inspect.Parameter]:
        operator = getattr(sys._getframe(1).f_locals.get("self"), "operator_class", None)
        if isinstance(operator, type):
            _require_supported_operator(operator)
        return super().parameters


def _require_supported_operator(operator: type) -> None:
    if is_a(operator, *_SUPPORTED_OPERATORS) and not is_a(operator, *SUBPROCESS_OPERATORS):
        return
    name = getattr(operator, "custom_operator_name", operator.__name__)
    raise TypeError(
        f"@locked does not work with {name}, which does its work outside of the function, when the lock is free again:"
        " take the lock with an AcquireLockOperator before this task, and release it with a ReleaseLockOperator after it"
    )
