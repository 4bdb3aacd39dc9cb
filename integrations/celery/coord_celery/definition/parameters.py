"""Finds the arguments of a call by their names, also behind decorators and the `__call__` of task classes.

The *declared* signature is what `inspect.signature` reports for the body.  Most calls fit it.  A wrapper may add, remove or rename
arguments, so each argument is also followed from wrapper to wrapper (`wrappers.py`), and has the name that each of them gives it.

Rule: an argument that is not found is reported as unknown.  The caller never gets another value in its place.

Rule: a call that fits the declared signature has the names of that signature, unless a wrapper's source shows them to be wrong.
Keys depend on the names, and workers of all releases must calculate the same keys.

Rule: a wrapper that cannot be followed is assumed to pass the arguments on unchanged.  If the call would also fit with one more
argument in front, such as a session, the parameters that this would change are reported as *guessed*.

Where an argument is depends only on the *shape* of a call: the number of its positional arguments, and its keywords.  So it is
looked for once for each shape.
"""

import functools
import inspect
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from inspect import Parameter, Signature
from types import FunctionType, MethodType
from typing import Any

from coord_celery.definition.wrappers import (
    Forwarding,
    Named,
    Rest,
    code_of,
    encloses_function,
    forwarding_of,
    forwarding_of_method,
    texts_of,
)
from coord_core.system.signatures import read_signature

#: How many wrappers are followed, and for how many shapes of calls a task remembers the result.
_WRAPPERS_MAX = 64
_SHAPES_MAX = 64

#: The wrappers of these packages pass all arguments on as they are.
_TRANSPARENT_PACKAGES = ("celery", "coord_celery")

_ANY_SIGNATURE = Signature([Parameter("args", Parameter.VAR_POSITIONAL), Parameter("kwargs", Parameter.VAR_KEYWORD)])


@dataclass(frozen=True, slots=True)
class Given:
    """An argument of the call."""

    #: The argument's index, or its keyword.
    place: int | str
    #: The default of the parameter that receives the argument.
    default: Any = field(default=Parameter.empty, compare=False)
    #: Whether only a wrapper has the parameter.
    of_wrapper: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True, eq=False)
class Default:
    """A parameter for which the call has no argument."""

    value: Any


#: The origin of a parameter's value: an argument, a default, a tuple or dict for `*args` or `**kwargs`, or None if a wrapper
#: supplies it.
type Source = Given | Default | tuple[Source, ...] | dict[str, Source] | None


def value_of(source: Source, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the value that a parameter has in this call."""
    if isinstance(source, Given):
        if isinstance(source.place, int):
            return args[source.place]
        return kwargs[source.place]
    if isinstance(source, Default):
        return source.value
    if isinstance(source, dict):
        return {name: value_of(member, args, kwargs) for name, member in source.items()}
    return tuple(value_of(member, args, kwargs) for member in source or ())


class _Binding:
    """The arguments of a call, assigned to the parameters of a signature.  Unlike `Signature.bind`, it accepts every call."""

    def __init__(self, signature: Signature, args: Sequence[Source], kwargs: Mapping[str, Source]) -> None:
        #: The arguments that no named parameter has taken; they go to `*args` and `**kwargs`, if the function has them.
        self.rest = list(args)
        self.keywords = dict(kwargs)
        #: The arguments by parameter name, in the order of the signature.  The members of `**kwargs` appear under their own names.
        self.named: dict[str, Source] = {}
        #: The names of `*args` and `**kwargs`.
        self.rest_name: str | None = None
        self.keywords_name: str | None = None
        #: Whether the positional arguments fit the signature: there are not too many, none is also given by keyword, and no
        #: required argument is missing.
        self.positions_fit = True

        for name, parameter in signature.parameters.items():
            if parameter.kind is Parameter.VAR_POSITIONAL:
                self.rest_name = name
                self.named[name] = tuple(self.rest)
            elif parameter.kind is Parameter.VAR_KEYWORD:
                self.keywords_name = name
                self._assign_remaining_keywords()
            else:
                self._assign_argument(parameter)

        if self.rest and self.rest_name is None:
            self.positions_fit = False
        #: Whether the signature accepts all keywords of the call.
        self.keywords_fit = self.keywords_name is not None or not self.keywords
        self.fits = self.positions_fit and self.keywords_fit

    def _assign_remaining_keywords(self) -> None:
        for keyword in sorted(self.keywords):
            name = keyword
            if name in self.named:  # `*args` or a positional-only parameter can have the same name
                name = f"**{keyword}"
            self.named[name] = self.keywords[keyword]

    def _assign_argument(self, parameter: Parameter) -> None:
        has_keyword = parameter.kind is not Parameter.POSITIONAL_ONLY and parameter.name in self.keywords
        if parameter.kind is not Parameter.KEYWORD_ONLY and self.rest:
            source = self.rest.pop(0)
            if has_keyword:
                self.positions_fit = False
        elif has_keyword:
            source = self.keywords.pop(parameter.name)
        elif parameter.default is not Parameter.empty:
            source = Default(parameter.default)
        else:
            source = None
            self.positions_fit = False

        if isinstance(source, Given):
            source = Given(source.place, parameter.default)
        self.named[parameter.name] = source


@dataclass(frozen=True, eq=False)
class _Layer:
    """A function that a call passes through."""

    function: Any
    signature: Signature
    #: The arguments that the function passes on; None for the task's body.
    forwarding: Forwarding | None
    #: Whether the function gets `self` before the arguments.
    is_method: bool
    #: Whether the function is behind a decorator without `functools.wraps`.
    is_hidden: bool

    @property
    def is_opaque(self) -> bool:
        """Whether this is a wrapper whose positional arguments cannot be followed."""
        return self.forwarding is not None and self.forwarding.positional is None


def _signature_of(function: Any) -> Signature:
    try:
        return read_signature(function)
    except TypeError, ValueError:  # some C functions have no signature
        return _ANY_SIGNATURE


_cached_signature_of = functools.lru_cache(maxsize=1024)(_signature_of)


def _own_signature(wrapper: Any) -> Signature:
    """Return the signature that the code of a wrapper has, whatever the wrapper declares."""
    function = code_of(wrapper)
    if function is None:
        return _ANY_SIGNATURE

    # A new function of the same code has neither `__wrapped__` nor `__signature__`.
    bare = FunctionType(function.__code__, globals={}, argdefs=function.__defaults__, closure=function.__closure__)
    bare.__kwdefaults__ = function.__kwdefaults__
    if function is wrapper:
        return _signature_of(bare)
    return _signature_of(MethodType(bare, wrapper))


def _is_transparent(function: Any) -> bool:
    module = str(function.__globals__.get("__name__"))
    package = module.partition(".")[0]
    return package in _TRANSPARENT_PACKAGES


def _class_layers(task_classes: Iterable[type]) -> list[_Layer]:
    """Return the methods `__call__` that a call passes through before it reaches the method `run`."""
    layers = []
    for task_class in task_classes:
        method = vars(task_class).get("__call__")
        if not inspect.isfunction(method):
            continue
        method = inspect.unwrap(method)
        if inspect.isfunction(method) and not _is_transparent(method):
            layers.append(_Layer(method, _own_signature(method), forwarding_of_method(method), is_method=True, is_hidden=False))
    return layers


def _decorator_layers(function: Any) -> list[_Layer]:
    """Return the wrappers of the method `run`, the outermost first, and then the body."""
    layers = []
    is_method = False
    is_hidden = False
    for _ in range(_WRAPPERS_MAX):
        if type(function) is MethodType:
            function = function.__func__
            is_method = True

        wrapped = getattr(function, "__wrapped__", None)
        is_wrapper_function = type(function) is FunctionType and wrapped is not None
        if is_wrapper_function and _is_transparent(function):
            function = wrapped
            continue

        forwarding = forwarding_of(function)
        if forwarding is None or _counts_as_body(function, forwarding):
            layers.append(_Layer(function, _signature_of(function), forwarding=None, is_method=is_method, is_hidden=is_hidden))
            break

        code = code_of(function)
        layers.append(_Layer(code, _own_signature(function), forwarding, is_method=is_method, is_hidden=is_hidden))
        if wrapped is None and code is not None:
            is_hidden = True
        is_method = False
        function = forwarding.target
    return layers


def _counts_as_body(wrapper: Any, forwarding: Forwarding) -> bool:
    """Return whether the signature that a wrapper declares is used, because its source does not show what it passes on."""
    return forwarding.positional is None and hasattr(wrapper, "__signature__")


class _ArgumentTrace:
    """Follows the arguments of one shape of call through all layers.

    `adding`: the opaque layers that are assumed to pass an argument of their own first.
    """

    def __init__(self, layers: list[_Layer], args: list[Source], kwargs: dict[str, Source], adding: Sequence[_Layer] = ()) -> None:
        #: The call's arguments, by each parameter name that the task's body or one of its wrappers has for them.
        self.given: dict[str, Given] = {}
        #: The defaults of the parameters that got no argument; None if a parameter's value is unknown.
        self.others: dict[str, Default | None] = {}
        #: The origin of the value of each parameter of the task's body.
        self.of_body: dict[str, Source] = {}
        #: Whether the destination of every positional argument is known.
        self.is_exact = True
        #: Whether a wrapper may have passed an argument on in a way that could not be traced.
        self.has_untraced = False
        #: Whether the positional arguments fit all layers behind an opaque one.
        self.fits = True

        hides_keywords = False
        for layer in layers:
            self_args: list[Source] = [None] if layer.is_method else []
            bound = _Binding(layer.signature, self_args + args, kwargs)
            if not self.is_exact and not bound.positions_fit:
                # An earlier wrapper has changed the positional arguments in an unknown way, so follow only the keywords.
                self.fits = False
                if any(args):
                    self.has_untraced = True
                bound = _Binding(layer.signature, self_args, kwargs)
            self._record_arguments(bound, layer)

            forwarding = layer.forwarding
            if forwarding is None:
                self._record_body(bound, layer, args_count=len(args), hides_keywords=hides_keywords)
                break

            if forwarding.hides_keywords:
                hides_keywords = True
            if forwarding.positional is not None:
                args, kwargs = _forwarded_arguments(forwarding, bound)
                continue

            # The wrapper's call is not understood.  Try the next layer with the same arguments.
            self.is_exact = False
            if forwarding.target is not None:
                args = self_args + args
            if layer in adding:
                args = [None, *args]

    def arguments_of(self, name: str) -> list[Given]:
        """Return the arguments of the call that a parameter gets."""
        return _arguments_in(self.given.get(name, self.of_body.get(name)))

    def _record_arguments(self, bound: _Binding, layer: _Layer) -> None:
        for name, source in bound.named.items():
            match source:
                case Given() if layer.is_hidden:
                    self.given.setdefault(name, source)
                case Given():
                    self.given[name] = source
                case Default():
                    self.others.setdefault(name, source)
                case None:
                    self.others[name] = None

    def _record_body(self, bound: _Binding, layer: _Layer, *, args_count: int, hides_keywords: bool) -> None:
        """Record the arguments of the body.  If some are left over, a wrapper may pass them on under other names."""
        self.of_body = bound.named
        if bound.rest:
            named_count = args_count - len(bound.rest)
            if bound.rest_name is None or _may_be_wrapper(layer, named_count):
                self.has_untraced = True
        if hides_keywords and not bound.keywords_fit:
            self.has_untraced = True


def _arguments_in(source: Source) -> list[Given]:
    """Return the arguments of the call that are in the value of a named parameter, or of `*args`."""
    members = source if isinstance(source, tuple) else (source,)
    return [member for member in members if isinstance(member, Given)]


def _may_be_wrapper(layer: _Layer, named_count: int) -> bool:
    """Return whether a body with `*args` may be a wrapper whose function was not found.

    `named_count`: how many positional arguments go to its named parameters.
    """
    if named_count == 0:
        return True
    return inspect.isfunction(layer.function) and encloses_function(layer.function)


def _forwarded_arguments(forwarding: Forwarding, bound: _Binding) -> tuple[list[Source], dict[str, Source]]:
    """Return the arguments that a wrapper passes on."""
    args: list[Source] = []
    for passed in forwarding.positional or ():
        if isinstance(passed, Rest):
            args.extend(bound.rest[passed.start :])
        elif isinstance(passed, Named):
            args.append(bound.named.get(passed.name))
        else:
            args.append(None)

    kwargs: dict[str, Source] = {}
    if forwarding.passes_keywords:
        kwargs = {name: source for name, source in bound.keywords.items() if name not in forwarding.removed}
    for name, passed in forwarding.keywords.items():
        if not isinstance(passed, Named):
            kwargs.setdefault(name, None)
        elif passed.name in bound.named:
            kwargs.setdefault(name, bound.named[passed.name])
    return args, kwargs


class Places:
    """Where the arguments are in calls of one shape."""

    def __init__(self, parameters: Parameters, count: int, keywords: tuple[str, ...]) -> None:
        args: list[Source] = [Given(index) for index in range(count)]
        kwargs: dict[str, Source] = {name: Given(name) for name in keywords}
        self._declared = _Binding(parameters.declared, args, kwargs)
        self._trace = _ArgumentTrace(parameters.layers, args, kwargs)
        #: All arguments of the call by name, including the default values of the task function.
        self.whole = self._declared.named
        if not self._declared.fits:
            self.whole = self._name_traced_arguments([*args, *kwargs.values()])
        #: The index and name of each declared parameter that does not get the caller's argument at that index, because a wrapper
        #: passes it another argument.
        self.moved = self._moved_parameters()
        self._call = args, kwargs
        #: The guessed parameters, each with the arguments that it gets if the guess is wrong.
        self.guessed = self._guessed_parameters(parameters)

    def _guessed_parameters(self, parameters: Parameters) -> dict[str, list[Given]]:
        guessed: dict[str, list[Given]] = {}
        opaque = parameters.opaque_layers
        for start, end in itertools.combinations(range(len(opaque) + 1), 2):
            shifted = _ArgumentTrace(parameters.layers, *self._call, adding=opaque[start:end])
            if not shifted.fits:
                continue
            for name in (*self._trace.given, *shifted.given, *shifted.of_body):
                arguments = shifted.arguments_of(name)
                if arguments != self._trace.arguments_of(name) and self._is_found(name):
                    guessed[name] = guessed.get(name) or arguments
        return guessed

    def _is_found(self, name: str) -> bool:
        try:
            return self.find(name) is not None
        except KeyError:
            return False

    def guessed_for(self, key_function: FunctionType) -> set[str]:
        """Return the parameters of a key function that get the wrong argument if the guess is wrong."""
        bound = _Binding(_cached_signature_of(key_function), *self._call)
        names = self.guessed.keys() & bound.named.keys()
        if not bound.fits:  # the function gets its arguments by name
            return names

        # The function gets the call as it is, which is right if it has the caller's parameters and not the body's.
        return {name for name in names if not set(self.guessed[name]).issubset(_arguments_in(bound.named[name]))}

    def _moved_parameters(self) -> set[tuple[int, str]]:
        moved = set()
        for name, source in self._declared.named.items():
            if not isinstance(source, Given) or not isinstance(source.place, int):
                continue
            if self._trace.given.get(name, source) != source:
                moved.add((source.place, name))
        return moved

    def _name_traced_arguments(self, arguments: list[Source]) -> dict[str, Source]:
        """Name the arguments of a call that does not fit the declared signature: first the body's, then the wrappers'."""
        of_body = {name: source for name, source in self._trace.of_body.items() if source is not None}
        passed_to_body: list[Source] = []
        for body_source in of_body.values():
            if isinstance(body_source, tuple):
                passed_to_body.extend(body_source)
            else:
                passed_to_body.append(body_source)

        parameters = {source: (name, source.default) for name, source in self._trace.given.items()}
        of_wrappers: dict[str, Source] = {}
        for source in arguments:
            if not isinstance(source, Given) or source in passed_to_body:
                continue
            name, default = parameters.get(source, (str(source.place), Parameter.empty))
            while name in of_body or name in of_wrappers:
                name = f"*{name}"
            of_wrappers[name] = Given(source.place, default, of_wrapper=True)
        return of_body | dict(sorted(of_wrappers.items()))

    def find(self, name: str) -> Source:
        """Return where the argument is, or None if that is unknown.  Raises `KeyError` if the call surely has none."""
        declared = self._declared
        trace = self._trace
        if name in trace.given:
            return trace.given[name]
        if name == declared.keywords_name and declared.keywords:
            return dict(sorted(declared.keywords.items()))
        if self._is_as_declared(name):
            return declared.named[name]

        if trace.has_untraced:
            return None
        if name == declared.rest_name and not declared.fits:
            return trace.of_body.get(name)
        return trace.others[name]

    def _is_as_declared(self, name: str) -> bool:
        """Return whether the declared signature gives this parameter a value, and the trace does not contradict it."""
        if not self._declared.fits or name not in self._declared.named:
            return False
        source = self._declared.named[name]
        if not isinstance(source, Given):
            return True

        goes_to_other_parameter = source in self._trace.of_body.values()
        gets_default = self._trace.others.get(name) is not None
        return not goes_to_other_parameter and not gets_default

    def is_declared(self, name: str) -> bool:
        """Return False for a name that the declared signature would only accept in `**kwargs`."""
        return name in self._declared.named or self._declared.keywords_name is None


class Parameters:
    """The parameters of a task: those of its body, and of all wrappers around it.

    `body`: the method `run`, bound to a task.  `kinds`: the task's classes, in the order of their methods `__call__`.
    """

    def __init__(self, body: Callable[..., Any], kinds: Iterable[type] = ()) -> None:
        self.declared = _signature_of(body)
        #: The functions that a call passes through, the body last.
        self.layers = _class_layers(kinds) + _decorator_layers(body)
        self.opaque_layers = [layer for layer in self.layers if layer.is_opaque]
        self._places = functools.lru_cache(_SHAPES_MAX)(functools.partial(Places, self))

    def places(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Places:
        """Return where the arguments of this call are."""
        return self._places(len(args), tuple(kwargs))

    def accepted(self, wanted: Iterable[str]) -> dict[str, Parameter]:
        """Return the declared parameters, and those of the `wanted` names that a wrapper has or reads from its `**kwargs`."""
        known: set[str] = set()
        for layer in self.layers:
            known |= _names_accepted_by(layer)

        of_wrappers = {}
        for name in wanted:
            if name in known and name.isidentifier():
                of_wrappers[name] = Parameter(name, Parameter.KEYWORD_ONLY)
        return {**of_wrappers, **self.declared.parameters}


def _names_accepted_by(layer: _Layer) -> set[str]:
    """Return the names of a layer's parameters.  A wrapper with `**kwargs` may also accept any string in its code."""
    parameters = list(layer.signature.parameters.values())
    if layer.is_method:
        parameters = parameters[1:]
    variadic_kinds = Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD
    names = {parameter.name for parameter in parameters if parameter.kind not in variadic_kinds}

    is_wrapper = layer.forwarding is not None and inspect.isfunction(layer.function)
    has_kwargs = any(parameter.kind is Parameter.VAR_KEYWORD for parameter in parameters)
    if is_wrapper and has_kwargs:
        names |= texts_of(layer.function)
    return names
