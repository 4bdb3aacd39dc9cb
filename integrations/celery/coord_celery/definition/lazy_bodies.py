"""Refuses a body that a call does not run: an `async def` function or a generator.  Celery would report such a task as a success.

A decorator or the `__call__` of a task class may run it, for example with `asyncio.run`.  So the declaration fails only if the
source of each of them shows that it just returns the result.  Otherwise the run fails if its result is the unstarted body.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterable
from functools import partial
from types import AsyncGeneratorType, CoroutineType, FunctionType, GeneratorType
from typing import Any

#: The types of results whose code runs only when somebody awaits or iterates them.
LAZY_TYPES = (CoroutineType, AsyncGeneratorType, GeneratorType)

#: The packages whose `__call__` returns the result of the body.
_OWN_PACKAGES = ("celery", "coord_celery")

_ASYNC_ADVICE = "write a plain function that calls asyncio.run(...)"
_GENERATOR_ADVICE = "write a plain function that returns a list"


def has_lazy_body(function: Any) -> bool:
    """Return whether this is an `async def` function or a generator, or wraps one."""
    try:
        return _is_lazy(inspect.unwrap(function, stop=_is_lazy))
    except ValueError:  # the chain of `__wrapped__` has no end
        return False


def is_proxy(function: Any) -> bool:
    """Return whether this only looks like the function that it wraps, as a decorator of wrapt does.  It may run that function."""
    return type(function) is not function.__class__


def check_body(name: str, body: Any, task_classes: Iterable[type]) -> None:
    """Raise `TypeError` if calling the task would only create a coroutine or a generator.  `task_classes`: with their bases."""
    if not has_lazy_body(body):
        return
    if not all(map(_class_returns_result, task_classes)):
        return

    while not _is_lazy(body):
        if type(body) is not FunctionType or not _only_returns_result(body, partial(_is_wrapped, body)):
            return
        body = vars(body)["__wrapped__"]
    if is_proxy(body):
        return
    if inspect.isgeneratorfunction(body):
        raise TypeError(f"the task {name} is a generator, so its body would never run: {_GENERATOR_ADVICE}")
    raise TypeError(f"the task {name} is an `async def` function, so its body would never run: {_ASYNC_ADVICE}")


def check_result(name: str, result: object) -> None:
    """Raise `TypeError` if a task returns a coroutine or a generator."""
    if isinstance(result, CoroutineType):
        result.close()  # or Python warns that it was never awaited
        raise TypeError(f"the task {name} has returned a coroutine, which has not run: {_ASYNC_ADVICE}")
    if isinstance(result, LAZY_TYPES):
        raise TypeError(f"the task {name} has returned a generator, which has not run: {_GENERATOR_ADVICE}")


def _is_lazy(function: Any) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function) or inspect.isgeneratorfunction(function)


def _is_wrapped(wrapper: FunctionType, callee: ast.expr) -> bool:
    """Whether the expression is the wrapper's variable for the function that it wraps."""
    cells = dict(zip(wrapper.__code__.co_freevars, wrapper.__closure__ or (), strict=True))
    if not isinstance(callee, ast.Name) or callee.id not in cells:
        return False
    try:
        return cells[callee.id].cell_contents is vars(wrapper)["__wrapped__"]
    except ValueError:  # the cell is empty
        return False


def _class_returns_result(task_class: type) -> bool:
    """Whether the class's own `__call__`, if it has one, only returns the result of the next one."""
    method = vars(task_class).get("__call__")
    if method is None:
        return True
    if not inspect.isfunction(method) or hasattr(method, "__wrapped__"):
        return False
    if method.__module__.partition(".")[0] in _OWN_PACKAGES:
        return True
    return _only_returns_result(method, _is_next_call)


def _is_next_call(callee: ast.expr) -> bool:
    return (
        isinstance(callee, ast.Attribute)
        and callee.attr in ("run", "__call__")
        and ast.unparse(callee.value) in ("self", "super()")
    )


def _only_returns_result(function: FunctionType, is_inner: Callable[[ast.expr], bool]) -> bool:
    """Whether each `return` of the function returns the result of the inner one, and no other code gets that result."""
    try:
        nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function.__code__)))))
    except OSError, SyntaxError:
        return False
    if sum(isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) for node in nodes) != 1:
        return False

    # The expressions whose value is the inner result: its calls, and the variables to which a call is assigned.
    results: set[ast.expr | None] = {node for node in nodes if isinstance(node, ast.Call) and is_inner(node.func)}
    variables = set()
    has_other_value = set()
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(name)], value) if value in results:
                results.remove(value)
                variables.add(name)
            case ast.Assign([ast.Name(name)]):
                has_other_value.add(name)
    if variables & has_other_value:
        return False
    results.update(node for node in nodes if isinstance(node, ast.Name) and node.id in variables and isinstance(node.ctx, ast.Load))
    return bool(results) and results == {node.value for node in nodes if isinstance(node, ast.Return)}
