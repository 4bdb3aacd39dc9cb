"""Finds the arguments of a call by their names, also behind decorators and the `__call__` of task classes.

The *declared* signature is what `inspect.signature` reports for the body.  Most calls fit it.  A wrapper may add, remove or rename
arguments, so each argument is also followed from wrapper to wrapper (`wrappers.py`), and has the name that each of them gives it.

Rule: an argument that is not found is reported as unknown.  The caller never gets another value in its place.

Rule: a wrapper that cannot be followed may add, remove or reorder positional arguments, unless `pass_through.py` proves that it
does not.  The parameters that this could change are reported as *guessed*.

Rule: `Places.whole` and `Places.find` give the keys of release 0.9 (`old_key.py`), so their results must not change.  Today's keys
use `Places.arguments` and `Places.locate`, which know more.

Where an argument is depends only on the *shape* of a call: the number of its positional arguments, and its keywords.  So it is
looked for once for each shape.
"""

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from inspect import Parameter, Signature
from types import FunctionType, MethodType
from typing import Any

from coord_celery.definition.models import texts_of_default
from coord_celery.definition.pass_through import has_second_way, is_of_known_package, method_passes_through, passes_through
from coord_celery.definition.values import digest_of, is_secret_name
from coord_celery.definition.wrappers import (
    Forwarding,
    Named,
    Rest,
    Supplied,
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


#: Stands for a value that a wrapper calculates from several arguments.
_MIXED = Given(-1)


@dataclass(frozen=True, slots=True)
class Argument:
    """An argument of the call, or all those in `*args`, as a part of the default key."""

    name: str
    source: Source
    is_secret: bool
    #: The value with which the call is the same as without the argument, and the texts that it had when the task was first used.
    default: Any
    default_texts: frozenset[str]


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
    #: Whether it is known where the positional arguments go.  For the body: whether its signature is its own.
    is_certain: bool

    @property
    def changes_call(self) -> bool:
        """Whether this wrapper may pass on other arguments than it gets."""
        forwarding = self.forwarding
        if forwarding is None:
            return False
        has_same_positions = self.is_certain and forwarding.positional in (None, (Rest(),))
        return not has_same_positions or bool(forwarding.keywords or forwarding.removed)

    def may_supply(self) -> set[str]:
        """Return the keywords that this wrapper may set or read if the call has none."""
        if self.forwarding is None:
            return set()
        names = {*self.forwarding.keywords, *self.forwarding.removed}
        is_of_user = inspect.isfunction(self.function) and not is_of_known_package(self.function)
        if self.forwarding.hides_keywords and is_of_user:
            names |= texts_of(self.function)
        return names


def _signature_of(function: Any) -> Signature:
    try:
        return read_signature(function)
    except TypeError, ValueError:  # some C functions have no signature
        return _ANY_SIGNATURE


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


def _class_layers(task_classes: Sequence[type]) -> list[_Layer]:
    """Return the methods `__call__` that a call passes through before it reaches the method `run`."""
    layers = []
    for task_class in task_classes:
        method = vars(task_class).get("__call__")
        if not inspect.isfunction(method):
            continue
        method = inspect.unwrap(method)
        if not inspect.isfunction(method) or _is_transparent(method):
            continue
        forwarding = forwarding_of_method(method)
        is_certain = _is_understood(forwarding) or method_passes_through(method, task_classes[0])
        layers.append(_Layer(method, _own_signature(method), forwarding, is_method=True, is_hidden=False, is_certain=is_certain))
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
            is_certain = forwarding is None or _has_own_signature(function) or passes_through(function, forwarding.target)
            layers.append(_Layer(function, _signature_of(function), None, is_method, is_hidden, is_certain))
            break

        code = code_of(function)
        is_followed = _is_understood(forwarding) and not has_second_way(function, forwarding.target)
        is_certain = is_followed or passes_through(function, forwarding.target)
        layers.append(_Layer(code, _own_signature(function), forwarding, is_method, is_hidden, is_certain))
        if wrapped is None and code is not None:
            is_hidden = True
        is_method = False
        function = forwarding.target
    return layers


def _is_understood(forwarding: Forwarding) -> bool:
    return forwarding.positional is not None and not forwarding.is_doubtful


def _has_own_signature(wrapper: Any) -> bool:
    """Return False if `functools.wraps` has copied the wrapper's `__signature__` from its function."""
    return wrapper.__signature__ is not getattr(getattr(wrapper, "__wrapped__", None), "__signature__", None)


def _counts_as_body(wrapper: Any, forwarding: Forwarding) -> bool:
    """Return whether the signature that a wrapper declares is used, because its source does not show what it passes on."""
    return forwarding.positional is None and hasattr(wrapper, "__signature__")


class _ArgumentTrace:
    """Follows the arguments of one shape of call through all layers.

    `is_thorough`: also use the proofs of `pass_through.py`, and follow the values that wrappers calculate from an argument.
    """

    def __init__(self, layers: list[_Layer], args: list[Source], kwargs: dict[str, Source], *, is_thorough: bool) -> None:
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
        #: The parameters whose values a wrapper calculates from several arguments.
        self.mixed: set[str] = set()
        #: The parameters that would get another value if a wrapper moved the positional arguments.
        self.guessed: set[str] = set()
        #: The default that takes the place of each argument in a call without it; `Parameter.empty` if none is known.
        self.defaults: dict[Given, Any] = {}
        #: The arguments for which some layer has the name of a secret.
        self.secrets: set[Given] = set()
        #: Whether a wrapper so far may have moved the positional arguments.
        self.may_have_moved = False
        self._supplied: set[str] = set()

        hides_keywords = False
        for layer in layers:
            if layer.forwarding is None and not layer.is_certain and any(args):
                self.may_have_moved = True
            self_args: list[Source] = [None] if layer.is_method else []
            bound = _Binding(layer.signature, self_args + args, kwargs)
            if not self.is_exact and not bound.positions_fit:
                # An earlier wrapper has changed the positional arguments in an unknown way, so follow only the keywords.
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
            if not layer.is_certain and any(args):
                self.may_have_moved = True
            self._supplied |= layer.may_supply()
            if forwarding.positional is not None:
                self._record_own_reads(forwarding, bound)
                args, kwargs = _forwarded_arguments(forwarding, bound, is_thorough=is_thorough)
                continue

            # The wrapper's call is not understood.  Try the next layer with the same arguments.
            if not is_thorough or not layer.is_certain:
                self.is_exact = False
            if forwarding.target is not None:
                args = self_args + args

    def _record_arguments(self, bound: _Binding, layer: _Layer) -> None:
        for name, source in bound.named.items():
            if source == _MIXED:
                self.mixed.add(name)
                self.others[name] = None
                continue
            self._record_doubts(name, source, layer)
            match source:
                case Given() if layer.is_hidden:
                    self.given.setdefault(name, source)
                case Given():
                    self.given[name] = source
                case Default():
                    self.others.setdefault(name, source)
                case None:
                    self.others[name] = None

    def _record_doubts(self, name: str, source: Source, layer: _Layer) -> None:
        """Record what the default key, and the check for a guess, need to know about one parameter."""
        parameter = layer.signature.parameters.get(name)
        is_by_name = isinstance(source, Given) and isinstance(source.place, str)
        takes_position = parameter is not None and parameter.kind is not Parameter.KEYWORD_ONLY and not is_by_name
        is_guess = self.may_have_moved and takes_position
        if is_guess and not self._is_known_as(name, source):
            self.guessed.add(name)

        if is_secret_name(name):
            self.secrets.update(_arguments_in(source))
        if isinstance(source, Given) and parameter is not None:
            has_unknown_default = is_guess or name in self._supplied
            self.defaults.setdefault(source, Parameter.empty if has_unknown_default else source.default)

    def _record_own_reads(self, forwarding: Forwarding, bound: _Binding) -> None:
        """An argument that a wrapper reads, as in `kwargs.get("full", True)`, does not have the default of a later parameter."""
        for passed in (*(forwarding.positional or ()), *forwarding.keywords.values()):
            if isinstance(passed, Rest):
                continue
            source = bound.named.get(passed.name) if isinstance(passed, Named) else _origin_of(passed, bound)
            if isinstance(source, Given) and isinstance(source.place, str):
                self.defaults.setdefault(source, Parameter.empty)

    def _is_known_as(self, name: str, source: Source) -> bool:
        """Return whether an earlier wrapper has a parameter with this name and this origin."""
        if isinstance(source, Default):
            return isinstance(self.others.get(name), Default)
        return source is not None and self.given.get(name) == source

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
    return [member for member in members if isinstance(member, Given) and member != _MIXED]


def _may_be_wrapper(layer: _Layer, named_count: int) -> bool:
    """Return whether a body with `*args` may be a wrapper whose function was not found.

    `named_count`: how many positional arguments go to its named parameters.
    """
    if named_count == 0:
        return True
    return inspect.isfunction(layer.function) and encloses_function(layer.function)


def _forwarded_arguments(forwarding: Forwarding, bound: _Binding, *, is_thorough: bool) -> tuple[list[Source], dict[str, Source]]:
    """Return the arguments that a wrapper passes on."""
    args: list[Source] = []
    for passed in forwarding.positional or ():
        if isinstance(passed, Rest):
            args.extend(bound.rest[passed.start :])
        elif isinstance(passed, Named):
            args.append(bound.named.get(passed.name))
        else:
            args.append(_origin_of(passed, bound) if is_thorough else None)

    kwargs: dict[str, Source] = {}
    if forwarding.passes_keywords:
        kwargs = {name: source for name, source in bound.keywords.items() if name not in forwarding.removed}
    for name, passed in forwarding.keywords.items():
        if not isinstance(passed, Named):
            kwargs.setdefault(name, _origin_of(passed, bound) if is_thorough else None)
        elif passed.name in bound.named:
            kwargs.setdefault(name, bound.named[passed.name])
    return args, kwargs


def _origin_of(supplied: Supplied, bound: _Binding) -> Source:
    """Return the one argument from which a wrapper calculates a value; `_MIXED` if there may be several, and None for none."""
    sources: list[Source] = []
    for origin in supplied.inputs:
        if isinstance(origin, Rest):
            return _MIXED
        if isinstance(origin, int):
            sources.extend(bound.rest[origin : origin + 1])
        else:
            sources.append(bound.named.get(origin))

    arguments = {source for source in sources if isinstance(source, Given)}
    if len(arguments) > 1:
        return _MIXED
    return next(iter(arguments), None)


class Places:
    """Where the arguments are in calls of one shape."""

    def __init__(self, parameters: Parameters, count: int, keywords: tuple[str, ...]) -> None:
        args: list[Source] = [Given(index) for index in range(count)]
        kwargs: dict[str, Source] = {name: Given(name) for name in keywords}
        self._parameters = parameters
        self._call = args, kwargs
        self._declared = _Binding(parameters.declared, args, kwargs)
        self._trace = _ArgumentTrace(parameters.layers, args, kwargs, is_thorough=True)
        #: The arguments that are given by position.
        self.positional = tuple(args)
        #: The parameters whose place is a guess.
        self.guessed = self._trace.guessed
        #: The index and name of each declared parameter that does not get the caller's argument at that index, because a wrapper
        #: passes it another argument.
        self.moved = self._moved_parameters()
        #: What `call_key.py` has worked out for calls of this shape.
        self.known: dict[Any, Any] = {}

    @functools.cached_property
    def _plain_trace(self) -> _ArgumentTrace:
        return _ArgumentTrace(self._parameters.layers, *self._call, is_thorough=False)

    @functools.cached_property
    def whole(self) -> dict[str, Source]:
        """All arguments of the call by name, including the default values of the task function."""
        if self._declared.fits:
            return self._declared.named
        return self._name_traced_arguments(self._plain_trace)

    @functools.cached_property
    def arguments(self) -> list[Argument]:
        """The parts of the default key.  Each argument of the call is in one of them."""
        sources = self._declared.named
        if not self._declared.fits or self._has_renamed_argument():
            sources = self._name_traced_arguments(self._trace)
        return [self._argument(name, source) for name, source in sources.items() if _arguments_in(source)]

    def _has_renamed_argument(self) -> bool:
        """Return whether a parameter of the body gets other arguments than the declared signature says."""
        for name, source in self._trace.of_body.items():
            arguments = _arguments_in(source)
            if arguments and arguments != _arguments_in(self._declared.named.get(name)):
                return True
        return False

    def _argument(self, name: str, source: Source) -> Argument:
        trace = self._trace
        members = _arguments_in(source)
        place = members[0].place
        may_be_secret = isinstance(place, int) and trace.may_have_moved and self._parameters.has_secret
        is_secret = may_be_secret or is_secret_name(f"{name} {place}") or not trace.secrets.isdisjoint(members)
        if not isinstance(source, Given):
            return Argument(name, tuple(members), is_secret, Parameter.empty, frozenset())

        if isinstance(place, str) and not place.isidentifier():  # `**kwargs` accepts any text as a name, also `a=1,b`
            name = digest_of(place)
        default = trace.defaults.get(source, Parameter.empty)
        return Argument(name, source, is_secret, default, self._parameters.texts_of(default))

    def is_signature_of_caller(self, function: FunctionType) -> bool:
        """Return whether a key function accepts the call, and has no parameter at its place in the declared signature."""
        own = function.__code__.co_varnames[: function.__code__.co_argcount]
        if any(name == declared for name, declared in zip(own, self._parameters.declared.parameters, strict=False)):
            return False
        return _Binding(_signature_of(function), *self._call).fits

    @property
    def doubtful_wrapper(self) -> str:
        """The name of the first wrapper that may move arguments, for an error."""
        function = next(layer.function for layer in self._parameters.layers if not layer.is_certain)
        if not inspect.isfunction(function):
            return "a decorator of the task"
        return f"{function.__globals__.get('__name__')}.{function.__code__.co_qualname}"

    def _moved_parameters(self) -> set[tuple[int, str]]:
        moved = set()
        for name, source in self._declared.named.items():
            if not isinstance(source, Given) or not isinstance(source.place, int):
                continue
            if self._trace.given.get(name) != source:
                moved.add((source.place, name))
        return moved

    def _name_traced_arguments(self, trace: _ArgumentTrace) -> dict[str, Source]:
        """Name the arguments of a call that does not fit the declared signature: first the body's, then the wrappers'."""
        of_body = {name: source for name, source in trace.of_body.items() if source not in (None, _MIXED)}
        passed_to_body: list[Source] = []
        for body_source in of_body.values():
            if isinstance(body_source, tuple):
                passed_to_body.extend(body_source)
            else:
                passed_to_body.append(body_source)

        args, kwargs = self._call
        parameters = {source: (name, source.default) for name, source in trace.given.items()}
        of_wrappers: dict[str, Source] = {}
        for source in (*args, *kwargs.values()):
            if not isinstance(source, Given) or source in passed_to_body:
                continue
            name, default = parameters.get(source, (str(source.place), Parameter.empty))
            while name in of_body or name in of_wrappers:
                name = f"*{name}"
            of_wrappers[name] = Given(source.place, default, of_wrapper=True)
        return of_body | dict(sorted(of_wrappers.items()))

    def locate(self, name: str) -> Source:
        """Return where the argument is, or None if that is unknown.  Raises `KeyError` if the call surely has none."""
        trace = self._trace
        if name in trace.given:
            return trace.given[name]
        in_body = trace.of_body.get(name)
        if name in trace.mixed or (isinstance(in_body, tuple) and _MIXED in in_body):
            return None

        source = self._find(name, trace)
        is_only_declared = isinstance(source, Given) and isinstance(source.place, int)
        return None if is_only_declared else source

    def find(self, name: str) -> Source:
        """Like `locate`, but believe the declared signature unless the source of a wrapper contradicts it."""
        return self._find(name, self._plain_trace)

    def _find(self, name: str, trace: _ArgumentTrace) -> Source:
        declared = self._declared
        if name in trace.given:
            return trace.given[name]
        if name == declared.keywords_name and declared.keywords:
            return dict(sorted(declared.keywords.items()))
        if self._is_as_declared(name, trace):
            return declared.named[name]

        if trace.has_untraced:
            return None
        if name == declared.rest_name and not declared.fits:
            return trace.of_body.get(name)
        return trace.others[name]

    def _is_as_declared(self, name: str, trace: _ArgumentTrace) -> bool:
        """Return whether the declared signature gives this parameter a value, and the trace does not contradict it."""
        if not self._declared.fits or name not in self._declared.named:
            return False
        source = self._declared.named[name]
        if not isinstance(source, Given):
            return True

        goes_to_other_parameter = source in trace.of_body.values()
        gets_default = trace.others.get(name) is not None
        return not goes_to_other_parameter and not gets_default

    def is_declared(self, name: str) -> bool:
        """Return False for a name that the declared signature would only accept in `**kwargs`."""
        return name in self._declared.named or self._declared.keywords_name is None

    def may_be_misspelt(self, name: str, others: Iterable[str]) -> bool:
        """Return whether a name that the call lacks may mean one of its keywords.  `others`: the other names in the key."""
        _, kwargs = self._call
        unused_keywords = set(kwargs).difference(others, self._parameters.declared.parameters)
        return bool(unused_keywords) and name not in self._parameters.mentioned_names


class Parameters:
    """The parameters of a task: those of its body, and of all wrappers around it.

    `body`: the method `run`, bound to a task.  `kinds`: the task's classes, in the order of their methods `__call__`.
    """

    def __init__(self, body: Callable[..., Any], kinds: Sequence[type] = ()) -> None:
        self.declared = _signature_of(body)
        class_layers = _class_layers(kinds)
        #: The functions that a call passes through, the body last.
        self.layers = class_layers + _decorator_layers(body)
        #: Whether the `__call__` of a task class may pass on other arguments than the message has.
        self.class_changes_call = any(layer.changes_call for layer in class_layers)

        parameters = [parameter for layer in self.layers for parameter in layer.signature.parameters.values()]
        #: Whether any parameter is named like a secret.
        self.has_secret = any(is_secret_name(parameter.name) for parameter in parameters)
        # The texts are made now, because a run may change a default that is a list or a dict.
        self._default_texts = {id(parameter.default): texts_of_default(parameter.default) for parameter in parameters}
        self._places = functools.lru_cache(_SHAPES_MAX)(functools.partial(Places, self))

    def places(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Places:
        """Return where the arguments of this call are."""
        return self._places(len(args), tuple(kwargs))

    def texts_of(self, default: Any) -> frozenset[str]:
        """Return the texts of the arguments that equal the default of a parameter."""
        return self._default_texts.get(id(default), frozenset())

    @functools.cached_property
    def mentioned_names(self) -> set[str]:
        """The strings in the code of the body and its wrappers, as in `kwargs.get("region")`."""
        return {text for layer in self.layers if inspect.isfunction(layer.function) for text in texts_of(layer.function)}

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
