"""`locked`: holds a lock while the function of a task runs."""

import contextlib
import functools
import inspect
import sys
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from types import MappingProxyType
from typing import Any, Literal

from coord_airflow.child_process import SUBPROCESS_OPERATORS, current_task_context, is_in_section, require_section_lock
from coord_airflow.holding import render_order
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import is_a
from coord_airflow.runs.slots import waiting_since, yielding_slot
from coord_airflow.session import Seconds, duration, label_of, one_of
from coord_airflow.templates import path_template, template, text
from coord_core.system.signatures import read_signature

#: The parameter in which a function gets its lock.
_HELD_PARAMETER = "held"
#: Supported operators, including subclasses other than `SUBPROCESS_OPERATORS`: they do all their work inside the function.
_SUPPORTED_OPERATORS = ("PythonOperator", "PythonSensor")

#: The function's call, and a context manager for the time in which a generator is suspended.
type _Call = tuple[Callable[[], Any], Callable[[], contextlib.AbstractContextManager[None]]]

#: One item for each `without_locks` that is open, in any thread.
_open_tests: list[None] = []


class NoLock:
    """The value of `held` in a function that takes no lock, as in a test.  Its fencing token is 0, and `check` always passes."""

    token = 0

    def check(self) -> None:
        """Do nothing."""


@contextlib.contextmanager
def without_locks() -> Iterator[None]:
    """For unit tests: let `@locked` functions run without their locks, and without Airflow or a cluster.

        with without_locks():
            load.function("orders")

    It holds for all threads.  In an Airflow task, as with `dag.test()`, the functions still take their locks.
    """
    _open_tests.append(None)
    try:
        yield
    finally:
        _open_tests.pop()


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

    The function raises `TimedOut` if the lock was not free in time.  If the lock is lost, coord stops the function and the
    processes that it has started, and raises `LockLost`.

    In a process that a task has started, as with `@task.virtualenv`, the function runs only if the task's section has the lock, and
    `held` is a `NoLock`.  Outside of a task it raises a `RuntimeError`, unless a test uses `without_locks`, or passes `held`.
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
        def holding(*args: Any, **kwargs: Any) -> Iterator[_Call]:
            """Hold the lock, and yield a call of the function with these arguments."""
            context = current_task_context()
            is_test = bool(_open_tests) or _HELD_PARAMETER in kwargs
            stand_in = kwargs.pop(_HELD_PARAMETER, NoLock()) if context is None else None
            arguments = given.bind(*args, **kwargs)
            arguments.apply_defaults()

            def call(held: Any) -> Callable[[], Any]:
                lock = {_HELD_PARAMETER: held} if wants_lock else {}
                bound = inspect.BoundArguments(signature, OrderedDict(arguments.arguments | lock))
                return functools.partial(function, *bound.args, **bound.kwargs)

            if context is None:
                if is_in_section() or not is_test:
                    require_section_lock(function.__qualname__, str(name), arguments.arguments, coord_conn_id)
                yield call(stand_in), contextlib.nullcontext
                return
            task: Any = context["task"]
            names = {**context, **arguments.arguments}
            path = text("name", task.render_template(name, names))
            options: Any = {"timeout": timeout, "label": label_of(context["ti"]), "on_busy": on_busy}
            options["order"] = render_order(task, order, names)
            hook = CoordHook(coord_conn_id)
            is_whole_task = getattr(task, "python_callable", None) is wrapper
            # Airflow runs a rescheduled task again from its start.  So the function may give up its worker slot while it waits for
            # the lock only if the function is the whole task.
            if is_whole_task and not getattr(task, "reschedule", False):
                hook._while_waiting = functools.partial(yielding_slot, context)
                if timeout is not None and context.get("task_reschedule_count"):
                    options["timeout"] = max(0.0, waiting_since(context) + duration("timeout", timeout) - time.time())
            with hook._lock(path, ttl, is_whole_task=is_whole_task, **options) as (held, paused):
                yield call(held), paused

        wrapper = _wrap_function(function, holding)
        wrapper.__signature__ = _OperatorCheckingSignature(  # type: ignore[attr-defined]
            list(given.parameters.values()), return_annotation=given.return_annotation
        )
        return wrapper

    return decorate


def _wrap_function(function: Callable[..., Any], holding: Callable[..., Any]) -> Callable[..., Any]:
    """Return a wrapper of the same kind as the function, because Airflow awaits coroutines and iterates over generators."""
    if inspect.iscoroutinefunction(function):

        @functools.wraps(function)
        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            # Waiting for the lock may block the event loop: it runs nothing but this task.
            with holding(*args, **kwargs) as (call, _):
                return await call()

        return async_wrapper

    if inspect.isgeneratorfunction(function):

        @functools.wraps(function)
        def generator_wrapper(*args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
            # This is `yield from`, except that a loss does not interrupt the caller.
            with holding(*args, **kwargs) as (call, paused), contextlib.closing(call()) as steps:
                resume, value = steps.send, None
                while True:
                    try:
                        item = resume(value)
                    except StopIteration as end:
                        return end.value
                    with paused():
                        try:
                            resume, value = steps.send, (yield item)
                        except GeneratorExit:
                            raise
                        except BaseException as error:  # noqa: BLE001 -- the generator gets it
                            resume, value = steps.throw, error

        return generator_wrapper

    if inspect.isasyncgenfunction(function):

        @functools.wraps(function)
        async def async_generator_wrapper(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
            with holding(*args, **kwargs) as (call, paused):
                async with contextlib.aclosing(call()) as steps:
                    resume, value = steps.asend, None
                    while True:
                        try:
                            item = await resume(value)
                        except StopAsyncIteration:
                            return
                        with paused():
                            try:
                                resume, value = steps.asend, (yield item)
                            except GeneratorExit:
                                raise
                            except BaseException as error:  # noqa: BLE001 -- the generator gets it
                                resume, value = steps.athrow, error

        return async_generator_wrapper

    @functools.wraps(function)
    def sync_wrapper(*args: Any, **kwargs: Any) -> Any:
        with holding(*args, **kwargs) as (call, _):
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
