"""What Celery has no public way to ask of a task, or to change in it."""

from collections.abc import Callable
from functools import partial
from types import CellType, FunctionType
from typing import Any

from celery import Celery, Task, _state
from celery.app import base

from coord_celery.adapter.wrapping import method_of_class

Arguments = tuple[Any, Any]

#: The name of the closure variable in which Celery's pydantic wrapper keeps the task's body.
_BODY_VARIABLE = "task_fun"


def is_decorated(kind: type) -> bool:
    """Return whether `@app.task` has made this class."""
    return "_decorated" in vars(kind)


def is_in_task_of_worker() -> bool:
    """Return whether this thread handles a message, however many direct or eager calls have followed since."""
    for task in _state._task_stack.stack:
        if any(not (request.called_directly or request.is_eager) for request in task.request_stack.stack):
            return True
    return False


def inherit_from_class_of_app(kind: type) -> None:
    """Add the app's own task class to the bases of a decorated class, before Celery binds it and reads the options of its bases."""
    kind.__bases__ = (*kind.__bases__, vars(kind)["app"].Task)


def check_bodies(app: Celery, check: Callable[[object], None]) -> None:
    """Make the app call `check` with the body of each task that it declares.  For a shared task, that is when it binds the task."""
    if getattr(app._task_from_fun, "func", None) is not _task_from_function:
        app._task_from_fun = partial(_task_from_function, app, check)
        app.task = partial(_declare_task, app, vars(app).get("task"), check)


def _task_from_function(app: Celery, check: Callable[[object], None], fun: Any, *more: Any, **options: Any) -> Any:
    check(fun)
    return method_of_class(app, "_task_from_fun")(fun, *more, **options)


def _declare_task(app: Celery, patched: Any, check: Callable[[object], None], /, *args: Any, **options: Any) -> Any:
    declare = patched or method_of_class(app, "task")
    if args:
        check(args[0])
        return declare(*args, **options)
    decorator = declare(**options)

    def check_and_declare(function: Any) -> Any:
        check(function)
        return decorator(function)

    return check_and_declare


def wrap_on_replace(task: Task, on_replace: Callable[[Task, Callable[[Any], Any], Any], Any]) -> None:
    """Make the task call `on_replace(task, replace, signature)` instead of its own method, which is `replace`."""
    found = vars(task).get("on_replace")
    if getattr(found, "func", None) is not _on_replace:
        task.on_replace = partial(_on_replace, task, found, on_replace)


def _on_replace(task: Task, patched: Callable[[Any], Any] | None, on_replace: Callable[..., Any], sig: Any) -> Any:
    return on_replace(task, patched or method_of_class(task, "on_replace"), sig)


def as_sent(task: Task, args: Any, kwargs: Any) -> Arguments:
    """Return the arguments of a call with dicts for pydantic's models, as Celery sends them."""
    dump = task._dump_pydantic_arguments  # None without `pydantic=True`
    arguments: Arguments = (args, kwargs) if dump is None else dump(args, kwargs)
    return arguments


def pydantic_converter(wrapper: Any) -> Callable[..., Arguments] | None:
    """Return a function that returns its arguments as the body gets them; None if `wrapper` is not that of `pydantic=True`.

    Celery's wrapper converts the arguments, and then calls the body.  The function is a copy of it with another body.
    """
    code = getattr(wrapper, "__code__", None)
    if code is None or wrapper.__globals__ is not vars(base) or _BODY_VARIABLE not in code.co_freevars:
        return None
    cells = dict(zip(code.co_freevars, wrapper.__closure__ or (), strict=True))
    cells[_BODY_VARIABLE] = CellType(lambda *args, **kwargs: (args, kwargs))
    return FunctionType(code, wrapper.__globals__, closure=tuple(cells.values()))
