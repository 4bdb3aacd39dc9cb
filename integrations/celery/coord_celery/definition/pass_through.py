"""Proves that a wrapper leaves each positional argument in its place, where `wrappers.py` does not understand its call.

Such a wrapper hands its function to other code, as in `executor.submit(function, *args)`, converts each argument, or has no source.

Rule: only a proof counts.  Without one, a key that needs the position of an argument is refused (`call_key.py`).
"""

import ast
import dis
import functools
import inspect
import sys
from collections.abc import Iterator
from types import FunctionType, MethodType, ModuleType
from typing import Any

from coord_celery.definition.wrappers import Definition, bindings_of, code_of, definition_of, is_of_wrapt, outer_variable

#: The wrappers and helpers of these packages call a function with the positional arguments that they get for it.
_KNOWN_PACKAGES = (sys.stdlib_module_names - {"unittest"}) | {
    *("anyio", "asgiref", "billiard", "celery", "eventlet", "gevent", "kombu", "trio", "uvloop"),
    *("backoff", "circuitbreaker", "pybreaker", "ratelimit", "retry", "retrying", "stamina", "tenacity"),
    *("ddtrace", "elasticapm", "logfire", "loguru", "newrelic", "opentelemetry", "prometheus_client", "sentry_sdk"),
    *("beartype", "cachetools", "django", "flask", "pydantic", "typeguard"),
}

#: Through how many helpers a call is followed, and through how many variables an expression.
_HELPERS_MAX = 3
_VARIABLES_MAX = 8

#: Stands for what the `__call__` of a task class calls: the next `__call__`, or `run`.
_NEXT = object()


def passes_through(wrapper: Any, target: Any) -> bool:
    """Return whether a decorator's wrapper is known to call `target` with its own positional arguments."""
    if is_of_wrapt(wrapper):
        return _wrapt_passes_through(wrapper._self_wrapper, target)  # noqa: SLF001 - an attribute of wrapt

    function = code_of(wrapper)
    if is_of_known_package(function or wrapper):
        return True
    if function is None:
        return False
    return _scope_of_wrapper(wrapper, function, target).proves()


def has_second_way(wrapper: Any, target: Any) -> bool:
    """Return whether a wrapper also unpacks its arguments for other code that may call `target` with them in other places."""
    function = code_of(wrapper)
    if function is None or is_of_known_package(function):
        return False
    return _scope_of_wrapper(wrapper, function, target).has_second_way()


def _scope_of_wrapper(wrapper: Any, function: FunctionType, target: Any) -> _Scope:
    names = _positional_names(function)
    known = {}
    if function is not wrapper and names:
        known[names.pop(0)] = wrapper
    return _Scope(function, target, known, names, _variadic_name(function))


def method_passes_through(method: FunctionType, task_class: type) -> bool:
    """Return whether the `__call__` of a task class is known to pass on its own positional arguments."""
    if is_of_known_package(method):
        return True
    names = _positional_names(method)
    if not names:
        return False
    return _Scope(method, _NEXT, {names[0]: task_class}, names[1:], _variadic_name(method)).proves()


def _wrapt_passes_through(function: Any, target: Any) -> bool:
    """`function` has the parameters `(wrapped, instance, args, kwargs)`, under any names."""
    function = getattr(function, "__func__", function)
    if is_of_known_package(function):
        return True
    if type(function) is not FunctionType or function.__code__.co_argcount < 4:
        return False
    wrapped, _, args, _ = _positional_names(function)[-4:]
    return _Scope(function, target, {wrapped: target}, [], args).proves()


def is_of_known_package(value: Any) -> bool:
    """Return whether a module, function, class or instance belongs to one of the known packages."""
    if isinstance(value, ModuleType):
        module = value.__name__
    elif type(value) is FunctionType:
        module = value.__globals__.get("__name__", "")  # `functools.wraps` replaces `__module__`
    elif isinstance(value, type) or inspect.isbuiltin(value):
        module = value.__module__
    else:
        module = type(value).__module__
    package = str(module).partition(".")[0]
    return package != "builtins" and package in _KNOWN_PACKAGES


def _positional_names(function: FunctionType) -> list[str]:
    return list(function.__code__.co_varnames[: function.__code__.co_argcount])


def _variadic_name(function: FunctionType) -> str | None:
    code = function.__code__
    if not code.co_flags & inspect.CO_VARARGS:
        return None
    return code.co_varnames[code.co_argcount + code.co_kwonlyargcount]


class _Scope:
    """A wrapper, or a helper that it calls.

    `known`: the values of some of its parameters.  The arguments are in the parameters `names`, and then in the tuple `rest`.
    """

    def __init__(self, function: FunctionType, target: Any, known: dict[str, Any], names: list[str], rest: str | None) -> None:
        self._function = function
        self._target = target
        self._known = known
        self._names = names
        self._rest = rest
        self._definition: Definition | None = definition_of(function)
        self._nodes = list(ast.walk(self._definition)) if self._definition else []
        self._bindings = bindings_of(self._definition) if self._definition else {}

    def proves(self) -> bool:
        if self._definition is None:
            return self._code_proves()
        verdicts = list(self._verdicts(helpers_left=_HELPERS_MAX))
        return bool(verdicts) and all(verdicts)

    def has_second_way(self) -> bool:
        for call in self._nodes:
            if not isinstance(call, ast.Call) or self._is_target(call.func):
                continue
            unpacks = any(isinstance(argument, ast.Starred) for argument in call.args)
            if unpacks and not all(self._verdicts_of_call(call, helpers_left=_HELPERS_MAX)):
                return True
        return False

    def _verdicts(self, *, helpers_left: int) -> Iterator[bool]:
        """For each call that reaches the target, yield whether it gets the arguments in their places."""
        for node in self._nodes:
            if isinstance(node, ast.Call):
                yield from self._verdicts_of_call(node, helpers_left=helpers_left)

    def _verdicts_of_call(self, call: ast.Call, *, helpers_left: int) -> Iterator[bool]:
        if self._is_target(call.func):
            yield self._before_arguments(call.args) == []
        elif self._is_from_known_package(call.func):
            yield from self._verdicts_of_known_helper(call)
        elif helpers_left and (scope := self._scope_of_helper(call, self._value_of(call.func))):
            yield from scope._verdicts(helpers_left=helpers_left - 1)  # noqa: SLF001 - of this class
        elif self._passes_target(call) and self._uses_arguments(call):
            yield False

    def _verdicts_of_known_helper(self, call: ast.Call) -> Iterator[bool]:
        if not self._passes_target(call) or not self._uses_arguments(call):
            return
        others = [node for node in _all_arguments(call) if not self._is_target(node)]
        if any(inspect.isfunction(self._value_of(node)) for node in others):  # `submit(with_session, function, *args)`
            yield False
        elif before := self._before_arguments(call.args):  # `submit(function, *args)`
            yield self._is_target(before[-1])
        else:  # `Thread(target=function, args=args)`
            yield not self._names and any(map(self._is_rest, others))

    def _scope_of_helper(self, call: ast.Call, helper: Any) -> _Scope | None:
        """Return the scope of a Python function that gets the arguments in their places; None for any other call."""
        known: dict[str, Any] = {}
        function = helper.__func__ if isinstance(helper, MethodType) else helper
        if type(function) is not FunctionType or definition_of(function) is None:
            return None
        names = _positional_names(function)
        if isinstance(helper, MethodType) and names:
            known[names.pop(0)] = helper.__self__

        before = self._before_arguments(call.args)
        given = call.args if before is None else before
        if len(given) > len(names) or any(isinstance(node, ast.Starred) for node in given):
            return None
        nodes = dict(zip(names, given, strict=False)) | {keyword.arg: keyword.value for keyword in call.keywords if keyword.arg}
        for name, node in nodes.items():
            known[name] = self._target if self._is_target(node) else self._value_of(node)

        if before is not None:  # `helper(function, *args)`
            return _Scope(function, self._target, known, names[len(before) :], _variadic_name(function))
        for name, node in nodes.items():  # `helper(function, args)`
            if not self._names and self._is_rest(node):
                return _Scope(function, self._target, known, [], name)
        return None

    def _passes_target(self, call: ast.Call) -> bool:
        return any(map(self._is_target, _all_arguments(call)))

    def _uses_arguments(self, call: ast.Call) -> bool:
        """Return whether a call may get some of the arguments.  `signature(function)` gets none."""
        used = {node.id for argument in _all_arguments(call) for node in ast.walk(argument) if isinstance(node, ast.Name)}
        has_star = any(isinstance(argument, ast.Starred) for argument in call.args)
        return has_star or not used.isdisjoint([*self._names, self._rest])

    def _before_arguments(self, nodes: list[ast.expr]) -> list[ast.expr] | None:
        """If these expressions end with all arguments in their order, return those before them."""
        match nodes:
            case [*first, ast.Starred(value)] if self._is_rest(value):
                nodes = first
            case [*first, ast.Starred(value)] if self._is_of_bound_arguments(value):
                return first
            case _ if self._rest is not None:
                return None

        count = len(nodes) - len(self._names)
        if count < 0 or [getattr(node, "id", None) for node in nodes[count:]] != self._names:
            return None
        return nodes[:count]

    def _is_of_bound_arguments(self, node: ast.expr) -> bool:
        """Recognize `bound.args` after `bound = signature.bind(*args, **kwargs)`."""
        match node:
            case ast.Attribute(ast.Name(name), "args"):
                match self._bindings.get(name):
                    case [ast.Call(ast.Attribute(_, "bind" | "bind_partial"), args)] if node not in ast.walk(ast.Tuple(args)):
                        return self._before_arguments(args) == []
        return False

    def _is_rest(self, node: ast.expr | None, seen: tuple[str, ...] = ()) -> bool:
        """Return whether an expression has the members of `rest`, or a conversion of each, in their order."""
        match node:
            case ast.Name(name) if name in seen or name not in self._bindings:
                return name == self._rest
            case ast.Name(name):
                return all(self._is_rest(value, (*seen, name)) for value in self._bindings[name]) and self._keeps_order(name)
            case ast.Call(ast.Name("list" | "tuple"), [members]) | ast.Call(ast.Name("map"), [_, members]):
                return self._is_rest(members, seen)
            case ast.ListComp(_, [loop]) | ast.GeneratorExp(_, [loop]):
                return not loop.ifs and self._is_rest(loop.iter, seen)
        return False

    def _keeps_order(self, name: str) -> bool:
        """Return whether no use of a variable, which may be a list, can move its members."""
        harmless: list[ast.AST] = []
        for node in self._nodes:
            match node:
                case ast.Starred(value) | ast.Subscript(value, _, ast.Load()) | ast.comprehension(_, value):
                    harmless.append(value)
                case ast.Call(ast.Name("enumerate" | "len" | "list" | "map" | "tuple"), args):
                    harmless.extend(args)
                case ast.If(test):
                    harmless.append(test)
                case ast.Assign([ast.Subscript(owner, index)], value) if _reads_only_member(value, name, index):
                    harmless.append(owner)
        uses = [node for node in self._nodes if isinstance(node, ast.Name) and node.id == name and isinstance(node.ctx, ast.Load)]
        return all(use in harmless for use in uses)

    def _is_target(self, node: ast.expr) -> bool:
        return self._value_of(node) is self._target

    def _is_from_known_package(self, node: ast.expr, depth: int = 0) -> bool:
        """Return whether an expression is a member of a known package, or is made by one, such as `retry(tries=3)`."""
        if depth > _VARIABLES_MAX:
            return False
        value = self._value_of(node, depth + 1)
        if value is not None:
            if isinstance(value, MethodType):
                value = value.__func__
            return is_of_known_package(value) and not isinstance(value, functools.partial)  # a partial runs the user's function
        match node:
            case ast.Attribute(owner) | ast.Call(owner):
                return self._is_from_known_package(owner, depth + 1)
            case ast.Name(name):
                match self._bindings.get(name):
                    case [ast.expr() as only]:
                        return self._is_from_known_package(only, depth + 1)
        return False

    def _value_of(self, node: ast.expr | None, depth: int = 0) -> Any:
        """Return the value of an expression, without running any code; None if it is unknown."""
        if depth > _VARIABLES_MAX:
            return None
        match node:
            case ast.Name(name) if name in self._bindings:
                values = self._bindings[name]
                return self._value_of(values[0], depth + 1) if len(values) == 1 else None
            case ast.Name(name) if name in self._function.__code__.co_varnames:
                return self._known.get(name)
            case ast.Name(name):
                return outer_variable(self._function, name)
            case ast.Attribute(ast.Call(ast.Name("super")), "__call__") if self._target is _NEXT:
                return _NEXT
            case ast.Attribute(owner, attribute):
                return self._attribute_of(self._value_of(owner, depth + 1), attribute)
            case ast.Call(decorator, [argument]) if self._value_of(argument, depth + 1) is self._target:
                is_same_call = self._is_from_known_package(decorator, depth + 1)  # `async_to_sync(function)`
                return self._target if is_same_call else None
        return None

    def _attribute_of(self, owner: Any, name: str) -> Any:
        if owner is None:
            return None
        is_task = self._target is _NEXT and isinstance(owner, type) and any(owner is value for value in self._known.values())
        if is_task and name == "run":
            return _NEXT

        value = inspect.getattr_static(owner, name, None)
        if isinstance(value, staticmethod):
            return value.__func__
        is_instance = is_task or not isinstance(owner, type | ModuleType)
        if type(value) is FunctionType and is_instance and value is inspect.getattr_static(_class_of(owner), name, None):
            return MethodType(value, owner)
        if inspect.ismethoddescriptor(value):  # a method that is written in C
            return None
        return value

    def _code_proves(self) -> bool:
        """Without the source, accept a wrapper with only `*args` whose only use of the target is `target(*args, ...)`."""
        if self._names or self._rest is None:
            return False
        instructions = [each for each in dis.get_instructions(self._function) if each.opname != "EXTENDED_ARG"]
        steps = [(each.opname.removesuffix("_BORROW"), each.argval) for each in instructions]
        if any(operation.startswith("STORE") and self._rest in _as_tuple(name) for operation, name in steps):
            return False

        verdicts = []
        for index, (operation, name) in enumerate(steps):
            is_target = operation == "LOAD_DEREF" and outer_variable(self._function, name) is self._target
            if not is_target or steps[index + 1][0] == "LOAD_ATTR":
                continue
            start = [("PUSH_NULL", None), ("LOAD_FAST", self._rest)]
            verdicts.append(steps[index + 1 : index + 3] == start and steps[index + 3] in (("BUILD_MAP", 0), ("PUSH_NULL", None)))
        return bool(verdicts) and all(verdicts)


def _class_of(owner: Any) -> type:
    return owner if isinstance(owner, type) else type(owner)


def _as_tuple(value: Any) -> tuple[Any, ...]:
    return value if isinstance(value, tuple) else (value,)


def _all_arguments(call: ast.Call) -> list[ast.expr]:
    return [*call.args, *(keyword.value for keyword in call.keywords)]


def _reads_only_member(value: ast.expr, name: str, index: ast.expr) -> bool:
    """Return whether `name[index] = value` converts that member, and reads no other."""
    if isinstance(index, ast.Slice):
        return False
    members = [node for node in ast.walk(value) if isinstance(node, ast.Subscript) and getattr(node.value, "id", None) == name]
    return all(ast.dump(member.slice) == ast.dump(index) for member in members)
