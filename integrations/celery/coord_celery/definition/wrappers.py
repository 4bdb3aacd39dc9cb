"""Reads how a wrapper passes its arguments on to the function that it wraps.

A decorator, or the `__call__` of a task class, may add, remove or rename arguments.  No signature shows that: `functools.wraps`
reports that of the wrapped function, and the wrapper's own is `(*args, **kwargs)`.  The publisher must not run the wrapper.  So
this module reads the call in the wrapper's source, such as `function(session, *args, **kwargs)`.

Rule: what is not understood is reported as unknown, never guessed.  `parameters.py` decides what follows from that.
"""

import ast
import functools
import inspect
import linecache
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from types import CodeType, FunctionType
from typing import Any

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

#: The target of a call, and its positional arguments.
type _Call = tuple[Any, list[ast.expr]]

_VARIADIC = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS


@dataclass(frozen=True)
class Named:
    """The wrapper's argument with this name, or a value that is calculated from it alone."""

    name: str


@dataclass(frozen=True)
class Rest:
    """The wrapper's `*args`, from this index on."""

    start: int = 0


@dataclass(frozen=True)
class Supplied:
    """A value that the wrapper supplies, or calculates in another way than `Named`."""

    #: The names of the arguments from which it is calculated, their indexes in `*args`, and `Rest()` for all of them.
    inputs: frozenset[str | int | Rest] = field(default=frozenset(), compare=False)


#: An argument that the wrapper passes on.
type Passed = Named | Supplied


@dataclass(frozen=True)
class Forwarding:
    """The arguments that a wrapper passes on."""

    #: The function that the wrapper calls; None for the `__call__` of a task class, which calls the next `__call__` or `run`.
    target: Any = None
    #: The positional arguments that the wrapper passes on; None if they are unknown.
    positional: tuple[Passed | Rest, ...] | None = None
    #: The keyword arguments that the wrapper sets.
    keywords: dict[str, Passed] = field(default_factory=dict)
    #: The names that the wrapper removes from its `**kwargs`.
    removed: frozenset[str] = frozenset()
    #: Whether the wrapper passes its `**kwargs` on.
    passes_keywords: bool = True
    #: Whether the wrapper may also set keyword arguments that are not in `keywords`.
    hides_keywords: bool = True
    #: Whether `positional` may be wrong, because the wrapper may change a list of arguments, or has a second `*args`.
    is_doubtful: bool = False


def forwarding_of(wrapper: Any) -> Forwarding | None:
    """Return what a function or another callable passes on; None if it is no wrapper."""
    wrapped = getattr(wrapper, "__wrapped__", None)
    if isinstance(wrapper, functools.partial):
        positional: tuple[Passed | Rest, ...] = (*(Supplied() for _ in wrapper.args), Rest())
        return Forwarding(wrapper.func, positional, dict.fromkeys(wrapper.keywords, Supplied()), hides_keywords=False)

    function = code_of(wrapper)
    forwarding = None
    if is_of_wrapt(wrapper):
        forwarding = _read_wrapt(wrapper._self_wrapper, wrapped)  # noqa: SLF001 - an attribute of wrapt
    elif function is not None:
        may_be_wrapper = wrapped is not None or _may_be_bare_decorator(wrapper, function)
        if may_be_wrapper:
            forwarding = _read_forwarding(function, functools.partial(_wrapped_call, wrapper, function))

    if forwarding is None and wrapped is not None:
        return Forwarding(target=wrapped)  # a wrapper whose source is missing or not understood
    return forwarding


def is_of_wrapt(wrapper: Any) -> bool:
    """Return whether this is a decorator of the package wrapt, which is a transparent proxy for the function that it wraps."""
    return any(kind.__name__ == "_FunctionWrapperBase" for kind in type(wrapper).__mro__)


def _read_wrapt(function: Any, wrapped: Any) -> Forwarding | None:
    """Read a function with the parameters `(wrapped, instance, args, kwargs)`, under any names."""
    function = getattr(function, "__func__", function)
    if type(function) is not FunctionType:
        return None
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    if len(names) < 4:
        return None
    target, _, args, kwargs = names[-4:]

    def recognize(call: ast.Call) -> _Call | None:
        if isinstance(call.func, ast.Name) and call.func.id == target:
            return wrapped, call.args
        return None

    return _read_forwarding(function, recognize, variadic=(args, kwargs))


def forwarding_of_method(method: FunctionType) -> Forwarding:
    """Return what the `__call__` of a task class passes on."""
    return _read_forwarding(method, _next_call) or Forwarding()


def code_of(wrapper: Any) -> FunctionType | None:
    """Return the function that runs when `wrapper` is called: itself, or its method `__call__`."""
    if is_of_wrapt(wrapper):
        return None
    if inspect.isfunction(wrapper):
        return wrapper
    method = inspect.getattr_static(type(wrapper), "__call__", None)
    if inspect.isfunction(method):
        return method
    return None


def _may_be_bare_decorator(wrapper: Any, function: FunctionType) -> bool:
    """Return whether this may be a decorator without `functools.wraps`."""
    if not function.__code__.co_flags & _VARIADIC:
        return False
    is_callable_object = wrapper is not function
    return is_callable_object or encloses_function(function)


def _wrapped_call(wrapper: Any, function: FunctionType, call: ast.Call) -> _Call | None:
    """Recognize a decorator's call of the function that it wraps: `function(...)` or `self.function(...)`."""
    wrapped = getattr(wrapper, "__wrapped__", None)
    match call.func:
        case ast.Name(name) if wrapped is not None or name in function.__code__.co_freevars:
            target = outer_variable(function, name)
        case ast.Attribute(ast.Name(name), attribute) if wrapper is not function and name == function.__code__.co_varnames[0]:
            target = inspect.getattr_static(wrapper, attribute, None)
        case _:
            return None

    if wrapped is not None:
        is_wrapped_function = target is wrapped
    else:
        is_wrapped_function = _unpacks_arguments(call) and inspect.isfunction(target)
    if not is_wrapped_function:
        return None
    return target, call.args


def _unpacks_arguments(call: ast.Call) -> bool:
    """Return whether a call has an argument with `*` or `**`."""
    if any(isinstance(argument, ast.Starred) for argument in call.args):
        return True
    return any(keyword.arg is None for keyword in call.keywords)


def _next_call(call: ast.Call) -> _Call | None:
    """Recognize a task class's call of the next `__call__`, or of `run`."""
    match call.func:
        case ast.Attribute(ast.Call(ast.Name("super")), "__call__") | ast.Attribute(ast.Name("self"), "run"):
            return None, call.args
        case ast.Attribute(_, "__call__"):  # this matches `Task.__call__(self, ...)`
            return None, call.args[1:]
    return None


def _read_forwarding(
    function: FunctionType, recognize: Callable[[ast.Call], _Call | None], variadic: tuple[str, str] | None = None
) -> Forwarding | None:
    """Return what a function passes on in the calls that `recognize` accepts; None if there are none, or if they differ.

    `variadic`: the parameters with the call's arguments, if they are not `*args` and `**kwargs`.
    """
    definition = definition_of(function)
    if definition is None:
        return None

    reader = _WrapperReader(function, definition, variadic)
    forwardings = []
    for node in ast.walk(definition):
        if not isinstance(node, ast.Call):
            continue
        if call := recognize(node):
            target, args = call
            forwardings.append(reader.forwarding(target, args, node.keywords))
    if not forwardings:
        return None

    first = forwardings[0]
    for other in forwardings[1:]:
        if other.target is not first.target or other.positional != first.positional:
            return None
    forwarding = max(forwardings, key=lambda forwarding: len(forwarding.keywords))
    inputs = {tuple(getattr(passed, "inputs", None) for passed in each.positional or ()) for each in forwardings}
    return replace(forwarding, is_doubtful=len(inputs) > 1 or any(each.is_doubtful for each in forwardings))


def texts_of(function: FunctionType) -> set[str]:
    """Return the strings that a function uses.  The names that it reads from its `**kwargs` are among them."""
    code = function.__code__
    values = list(code.co_consts)
    for name in (*code.co_freevars, *code.co_names):
        values.append(outer_variable(function, name))

    members: list[Any] = []
    for value in values:
        if isinstance(value, tuple | list | set | frozenset | dict):
            members.extend(value)
    return {value for value in values + members if isinstance(value, str)}


def encloses_function(function: FunctionType) -> bool:
    """Return whether a function uses another one from an enclosing function, as the wrapper of a decorator does."""
    return any(inspect.isfunction(outer_variable(function, name)) for name in function.__code__.co_freevars)


def outer_variable(function: FunctionType, name: str) -> Any:
    """Return the value of a variable from outside of the function; None if there is none."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    if name not in cells:
        return function.__globals__.get(name)
    try:
        return cells[name].cell_contents
    except ValueError:  # the cell is empty
        return None


def definition_of(function: FunctionType) -> Definition | None:
    linecache.lazycache(function.__code__.co_filename, function.__globals__)
    return _definition_of_code(function.__code__, function.__code__.co_filename)


@functools.lru_cache(maxsize=1024)
def _definition_of_code(code: CodeType, file: str) -> Definition | None:
    """Return the source of a function; None if there is none, or if it is ambiguous."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError, ValueError:
        return None

    definitions = [node for node in ast.walk(tree) if isinstance(node, Definition)]
    matches = [definition for definition in definitions if _is_source_of(definition, code)]
    if len(matches) != 1:
        return None
    return matches[0]


def _is_source_of(definition: Definition, code: CodeType) -> bool:
    """Return whether a definition has the first line, the name and the parameters of this code."""
    first_line = definition.lineno
    if decorators := getattr(definition, "decorator_list", None):
        first_line = decorators[0].lineno
    if first_line != code.co_firstlineno:
        return False
    if getattr(definition, "name", "<lambda>") != code.co_name:
        return False

    variadic_count = (code.co_flags & _VARIADIC).bit_count()
    parameter_count = code.co_argcount + code.co_kwonlyargcount + variadic_count
    return _parameter_names(definition) == set(code.co_varnames[:parameter_count])


def _parameter_names(definition: Definition) -> set[str]:
    return {node.arg for node in ast.iter_child_nodes(definition.args) if isinstance(node, ast.arg)}


def _unconditional_statements(statements: Any) -> Iterator[ast.stmt]:
    """Yield the statements that run once in each call."""
    if not isinstance(statements, list):  # the body of a lambda is an expression
        return
    for statement in statements:
        yield statement
        if isinstance(statement, ast.With | ast.AsyncWith | ast.Try):
            yield from _unconditional_statements(statement.body)


def _unconditional_assignments(definition: Definition) -> dict[str, ast.expr]:
    """Return the expression that each call assigns to a variable, by the variable's name."""
    values: dict[str, ast.expr] = {}
    for statement in _unconditional_statements(definition.body):
        match statement:
            case ast.Assign([ast.Name(name)], value):
                values[name] = value
            case ast.Assign([ast.Tuple([*first, ast.Starred(ast.Name(name))])], value):
                # Read `first, *rest = value` as `rest = value[1:]`.
                values[name] = ast.Subscript(value, ast.Slice(ast.Constant(len(first))), ast.Load())
    return values


def bindings_of(definition: Definition) -> dict[str, list[ast.expr | None]]:
    """Return all expressions that a function assigns to each variable; None for a value that has no expression."""
    expressions: dict[ast.AST, ast.expr] = {}
    for node in ast.walk(definition):
        match node:
            case ast.Assign(targets, value):
                for target in targets:
                    expressions.update(_unpacked(target, value))
            case ast.AnnAssign(target, _, ast.expr() as value) | ast.NamedExpr(target, value):
                expressions[target] = value
            case ast.withitem(value, ast.Name() as variable):
                expressions[variable] = value

    own_parameters = list(ast.iter_child_nodes(definition.args))
    bindings: dict[str, list[ast.expr | None]] = {}
    for node in ast.walk(definition):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            bindings.setdefault(node.id, []).append(expressions.get(node))
        elif isinstance(node, ast.arg) and node not in own_parameters:  # of an inner function
            bindings.setdefault(node.arg, []).append(None)
    return bindings


def _unpacked(target: ast.expr, value: ast.expr) -> Iterator[tuple[ast.AST, ast.expr]]:
    """Read `first, second, *rest = value` as `first = value[0]` and `second = value[1]`."""
    if not isinstance(target, ast.Tuple | ast.List):
        yield target, value
        return
    for index, member in enumerate(target.elts):
        if isinstance(member, ast.Starred):
            return
        yield member, ast.Subscript(value, ast.Constant(index), ast.Load())


class _WrapperReader:
    """Reads the source of one wrapper."""

    def __init__(self, function: FunctionType, definition: Definition, variadic: tuple[str, str] | None) -> None:
        self._function = function
        self._nodes = list(ast.walk(definition))
        self._parameters = _parameter_names(definition)
        self._bindings = bindings_of(definition)

        #: The names of the wrapper's `*args` and `**kwargs`.
        self._args: str | None = getattr(definition.args.vararg, "arg", None)
        self._kwargs: str | None = getattr(definition.args.kwarg, "arg", None)
        if variadic is not None:
            self._args, self._kwargs = variadic

        #: How often each variable is assigned.
        self._assigned = Counter[str]()
        for node in self._nodes:
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                self._assigned[node.id] += 1

        #: The variables that are assigned exactly once, and unconditionally.
        self._values = {name: value for name, value in _unconditional_assignments(definition).items() if self._assigned[name] == 1}

    def forwarding(self, target: Any, args: list[ast.expr], keywords: list[ast.keyword]) -> Forwarding:
        """Return what a call with these arguments passes on."""
        passed_keywords = {}
        unpacked = []  # the expressions behind `**`
        for keyword in keywords:
            if keyword.arg is None:
                unpacked.append(keyword.value)
            else:
                passed_keywords[keyword.arg] = self._passed_argument(keyword.value, self._values)

        # Find what the wrapper does with its `**kwargs`.  Each use that is not understood may set a keyword.
        removed: set[str] = set()
        understood = list(unpacked)
        for node in self._nodes:
            match node:
                case ast.Assign([ast.Subscript(owner, index)], value) if self._is_kwargs(owner):  # kwargs["name"] = value
                    if name := self._constant_string(index):
                        passed_keywords[name] = self._passed_argument(value, self._values)
                        understood.append(owner)
                case ast.Call(ast.Attribute(owner, "pop"), [index, *_]) if self._is_kwargs(owner):  # kwargs.pop("name")
                    if name := self._constant_string(index):
                        removed.add(name)
                        understood.append(owner)
                case ast.Call(ast.Attribute(owner, "get")) | ast.Subscript(owner, _, ast.Load()) | ast.Compare(_, _, [owner]):
                    understood.append(owner)  # these only read

        kwargs_uses = filter(self._is_kwargs, self._nodes)
        has_unknown_use = any(node not in understood for node in kwargs_uses)
        unpacks_other_dict = not all(map(self._is_kwargs, unpacked))
        return Forwarding(
            target=target,
            positional=self._resolve_arguments(args, self._values),
            keywords=passed_keywords,
            removed=frozenset(removed),
            passes_keywords=bool(unpacked),
            hides_keywords=has_unknown_use or unpacks_other_dict,
            is_doubtful=any(self._may_change(node.value) for node in args if isinstance(node, ast.Starred)),
        )

    def _may_change(self, unpacked: ast.expr, seen: tuple[str, ...] = ()) -> bool:
        """Return whether an expression behind `*` may have other members than its source shows."""
        for name in {node.id for node in ast.walk(unpacked) if isinstance(node, ast.Name)}.difference(seen):
            is_of_inner_function = len(self._bindings.get(name, ())) > self._assigned[name]
            if is_of_inner_function or self._is_changed_list(name):
                return True
            if name in self._values and self._may_change(self._values[name], (*seen, name)):
                return True
        return False

    def _is_changed_list(self, name: str) -> bool:
        """Return whether a variable is the list of `first, *rest = args`, and is used in a way that can change it."""
        is_list = False
        reads = []
        for node in self._nodes:
            match node:
                case ast.Starred(ast.Name(variable), ast.Store()) if variable == name:
                    is_list = True
                case ast.Starred(value) | ast.Subscript(value, _, ast.Load()) | ast.Call(ast.Name("len"), [value]) | ast.If(value):
                    reads.append(value)
        uses = [node for node in self._nodes if isinstance(node, ast.Name) and node.id == name and isinstance(node.ctx, ast.Load)]
        return is_list and any(use not in reads for use in uses)

    def _is_kwargs(self, node: ast.AST) -> bool:
        return isinstance(node, ast.Name) and node.id == self._kwargs

    def _constant_string(self, node: ast.expr) -> str | None:
        """Return the value of an expression if it is a constant string; otherwise None."""
        match node:
            case ast.Constant(str(text)):
                return text
            case ast.Name(name) if name not in self._parameters and name not in self._assigned:
                value = outer_variable(self._function, name)
                if isinstance(value, str):
                    return value
        return None

    def _resolve_arguments(self, nodes: list[ast.expr], values: dict[str, ast.expr]) -> tuple[Passed | Rest, ...] | None:
        """Return what these positional arguments pass on; None if that is unknown."""
        members: list[Passed | Rest] = []
        for node in nodes:
            if not isinstance(node, ast.Starred):
                members.append(self._passed_argument(node, values))
                continue
            unpacked = self._resolve_tuple(node.value, values)
            if unpacked is None:
                return None
            members.extend(unpacked)
        return tuple(members)

    def _resolve_tuple(self, node: ast.expr, values: dict[str, ast.expr]) -> tuple[Passed | Rest, ...] | None:
        """Return the members of an expression that is a tuple; None if they are unknown."""
        match node:
            case ast.Name(name) if name in values and not isinstance(values[name], ast.List):  # a list may be changed later
                return self._resolve_tuple(values[name], _without_variable(values, name))
            case ast.Name(name) if self._is_original_args(name, values):
                return (Rest(),)
            case ast.Tuple(members) | ast.List(members):
                return self._resolve_arguments(members, values)
            case ast.BinOp(left, ast.Add(), right):
                return self._resolve_arguments([ast.Starred(left, ast.Load()), ast.Starred(right, ast.Load())], values)
            case ast.Subscript(whole, ast.Slice(ast.Constant(int(start)), None, None)):
                if self._resolve_tuple(whole, values) == (Rest(),):
                    return (Rest(start),)
        return None

    def _is_original_args(self, name: str, values: dict[str, ast.expr]) -> bool:
        """Return whether a variable holds the `*args` that the wrapper was called with."""
        if name != self._args:
            return False
        if name not in self._assigned:
            return True
        # In `args = (session, *args)`, the right side has the original.  `values` lacks a variable while its value is resolved.
        return name in self._values and name not in values

    def _passed_argument(self, node: ast.expr, values: dict[str, ast.expr]) -> Passed:
        """Return what the value of an expression depends on."""
        names = set(self._arguments_used_by(node, values))
        if len(names) == 1 and names.isdisjoint((self._args, self._kwargs)):
            return Named(names.pop())
        return Supplied(frozenset(self._inputs_of(node, set())))

    def _inputs_of(self, node: ast.AST | None, seen: set[str]) -> Iterator[str | int | Rest]:
        """Yield the arguments that can reach an expression, through any assignment.  `seen`: the variables that were followed."""
        has_original_args = self._args not in self._bindings
        match node:
            case None:
                yield Rest()
            case ast.Subscript(ast.Name(self._args), ast.Constant(int(index))) if has_original_args:
                yield index
            case ast.Call(ast.Attribute(owner, "pop" | "get"), [key, *_]) | ast.Subscript(owner, key) if self._is_kwargs(owner):
                yield self._constant_string(key) or Rest()
            case ast.Name(self._args | self._kwargs):
                yield Rest()
            case ast.Name(name) if name not in seen:
                seen.add(name)
                if name in self._parameters:
                    yield name
                for value in self._bindings.get(name, ()):
                    yield from self._inputs_of(value, seen)
            case _:
                for child in ast.iter_child_nodes(node):
                    yield from self._inputs_of(child, seen)

    def _arguments_used_by(self, node: ast.AST, values: dict[str, ast.expr]) -> Iterator[str]:
        """Yield the names of the arguments that an expression uses."""
        match node:
            case ast.Call(ast.Attribute(owner, "pop" | "get"), [index, *_]) | ast.Subscript(owner, index) if self._is_kwargs(owner):
                yield self._constant_string(index) or str(self._kwargs)
            case ast.Name(name) if name in values:
                yield from self._arguments_used_by(values[name], _without_variable(values, name))
            case ast.Name(name) if name in self._parameters:
                yield name
            case ast.Name(name) if name in self._assigned:
                yield from self._parameters  # the variable may depend on any parameter
            case _:
                for child in ast.iter_child_nodes(node):
                    yield from self._arguments_used_by(child, values)


def _without_variable(values: dict[str, ast.expr], name: str) -> dict[str, ast.expr]:
    return {other: value for other, value in values.items() if other != name}
