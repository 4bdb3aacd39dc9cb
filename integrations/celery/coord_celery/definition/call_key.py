"""The key of a call.  Calls with the same key count as the same work.

Rule: a key is calculated from the arguments as the worker gets them.  The publisher has the caller's objects, so it passes them
through the serializer first.

Rule: if the key needs an argument that is not found, or whose place is a guess, the call fails with `KeyArgumentError`.  Otherwise
different calls could share a key.  No error quotes the value of an argument.

`parameters.py` finds the arguments by name, so that `f(1)` and `f(a=1)` have the same key.  `key_text.py` makes text of them.
`hashed_keys.py` can replace that text with a digest.

The tenant is part of the key of a singleton task: the calls of two tenants are never duplicates (ADR 60).  The publisher names the
tenant in a header of the message.  So the worker has the same key, also where only the publisher can know the tenant.  A stored
message of an early release has no such header, and all workers use the same key for it.
"""

import contextlib
import dis
import inspect
import json
import operator
from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from importlib import import_module
from types import FunctionType
from typing import Any, NoReturn, Protocol
from uuid import UUID

from celery import Celery
from celery.utils.imports import symbol_by_name
from kombu import serialization

from coord_celery.adapter.task import Arguments, as_sent
from coord_celery.config.setting_names import misconfigured
from coord_celery.definition.hashed_keys import hashed
from coord_celery.definition.key_text import GLOBAL_KEY, default_key, formatted_key, named_key, template_fields
from coord_celery.definition.parameters import Default, Parameters, Places, Source, value_of
from coord_celery.definition.values import text_of, without_process_details
from coord_celery.errors import KeyArgumentError
from coord_celery.messages.headers import MESSAGE_ID_HEADER, TENANT_HEADER
from coord_core.system.signatures import read_signature

#: A function that returns the key of a call, given its arguments.
KeyFunction = Callable[..., str | int | UUID]

#: A function that returns the tenant of a call, given its headers; None or "" if there is no tenant.
TenantOf = Callable[[Mapping[str, Any]], object]

#: The header of tenant-schemas-celery, and the module of the app class that adds it to each message.
_SCHEMA_HEADER = "_schema_name"
_SCHEMA_APP = "tenant_schemas_celery.app"

#: The serializers that change neither text, numbers and None, nor the order of keyword arguments.
_EXACT_SERIALIZERS = ("json", "pickle", "msgpack")

_PASS_BY_NAME = (
    "pass it by name, as in delay({name}=...), or give a function of the caller's arguments, as in key=lambda *args, **kwargs: ..."
)


class KeyInternals(Protocol):
    """What this module uses of `tasks.internals.Internals`."""

    @property
    def tenant_of(self) -> TenantOf: ...
    def key_of_run(self, args: Any, kwargs: Any) -> str: ...
    def parameters(self, *, is_passed_on: bool) -> Parameters: ...


class Keyed(Protocol):
    """The type of `GuardedTask` for this module, which that class imports."""

    @property
    def coord_internals(self) -> KeyInternals: ...
    def coord_key(self, args: Any, kwargs: Any) -> str: ...

    def __getattr__(self, name: str) -> Any:
        """The attributes of Celery's `Task`, which has no types."""


class _UnknownArgument:
    """The placeholder that a key function gets for an argument that was not found.  The function may ignore it."""

    def __init__(self, name: str) -> None:
        self._name = name

    def raise_not_found(self, *_: Any) -> NoReturn:
        raise _not_found(self._name)

    __repr__ = __format__ = __bool__ = __eq__ = __hash__ = __getattr__ = __getitem__ = __int__ = raise_not_found
    __add__ = __radd__ = __mod__ = __floordiv__ = __lt__ = __gt__ = __len__ = __index__ = raise_not_found


def _not_found(name: str) -> KeyArgumentError:
    remedy = _PASS_BY_NAME.format(name=name)
    return KeyArgumentError(f"a key or a limit needs the argument {name}, which was not found in the call: {remedy}")


def call_key(
    parameters: Callable[[], Parameters],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    key: str | KeyFunction | None,
    unique_on: tuple[str, ...] | None,
    with_fields: Callable[[Any, Any], Arguments] | None = None,
) -> str:
    """Return the key of one call.  Raises `KeyArgumentError`, and what a key function raises.

    `parameters` is only called if the key needs the names of arguments.  `with_fields`: for `pydantic=True` (`models.py`).
    """
    if key is not None:
        return _key_of_option(key, parameters, args, kwargs, is_shared=False)
    if unique_on == ():
        return GLOBAL_KEY

    places = parameters().places(args, kwargs)
    if unique_on is None:
        if with_fields is not None and _may_have_models((*args, *kwargs.values())):
            args, kwargs = with_fields(args, kwargs)
        return default_key(places.arguments, args, kwargs)

    sources = _sources_of_names(places, unique_on)
    if with_fields is not None and _may_have_models(value_of(source, args, kwargs) for source in sources.values()):
        args, kwargs = with_fields(args, kwargs)
    return named_key(sources, args, kwargs)


def _may_have_models(values: Iterable[Any]) -> bool:
    return any(isinstance(value, dict | list) for value in values)


def limit_key(
    parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any], *, key: str | KeyFunction
) -> str:
    """Return the key of a shared limit.  It has no digests, because other programs take the same path."""
    return _key_of_option(key, parameters, args, kwargs, is_shared=True)


def limit_cost(
    parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any], *, cost: Callable[..., Any]
) -> Any:
    """Return what the `cost` function of a limit returns."""
    return _call_function(cost, parameters, args, kwargs, is_shared=True)


def _key_of_option(
    key: str | KeyFunction, parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any], *, is_shared: bool
) -> str:
    if callable(key):
        return _text_of_result(_call_function(key, parameters, args, kwargs, is_shared=is_shared), args, kwargs)
    sources = _sources_of_template(parameters().places(args, kwargs), key, is_shared=is_shared)
    values = {name: value_of(source, args, kwargs) for name, source in sources.items()}
    return formatted_key(key, values, is_shared=is_shared)


def stored_key(task: Keyed, key: str) -> str:
    """Return a task's own key as the cluster gets it.  The key that all calls share is never hashed."""
    if key == GLOBAL_KEY:
        return key
    return hashed(task.app, key)


def _sources_of_template(places: Places, template: str, *, is_shared: bool) -> dict[str, Source]:
    """Return the arguments that a format string uses."""
    sources: dict[str, Source] | None = places.known.get((template, is_shared))
    if sources is not None:
        return sources

    sources = {}
    for name in sorted(template_fields(template)):
        sources[name] = _locate(places, name)
        if sources[name] is None:
            raise _not_found(name)
    _refuse_guess(places, sources, is_shared=is_shared)
    places.known[template, is_shared] = sources
    return sources


def _locate(places: Places, name: str) -> Source:
    try:
        return places.locate(name)
    except KeyError:
        return None


def _sources_of_names(places: Places, names: tuple[str, ...]) -> dict[str, Source]:
    """Return the arguments that `unique_on` names.  An optional member of `**kwargs` that the call does not have counts as None."""
    sources: dict[str, Source] | None = places.known.get(names)
    if sources is not None:
        return sources

    sources = {}
    missing = []
    for name in names:
        try:
            source = places.locate(name)
        except KeyError:
            missing.append(name)
            source = Default(None)
        if source is None:
            raise _not_found(name)
        if isinstance(source, Default) and not places.is_declared(name):
            # Leave the default out, so that the key matches that of workers that do not inspect decorators without
            # `functools.wraps`.
            source = Default(None)
        sources[name] = source

    for name in missing:
        if len(missing) == len(names) or places.may_be_misspelt(name, names):
            raise KeyArgumentError(
                f"unique_on names the argument {name}, which the call does not have: correct the name, pass {name}=..., or add the"
                f" parameter {name}=None to the task"
            )
    _refuse_guess(places, sources, is_shared=False)
    places.known[names] = sources
    return sources


def _refuse_guess(places: Places, sources: Mapping[str, Source], *, is_shared: bool) -> None:
    """Raise `KeyArgumentError` if these arguments could be others, behind a wrapper that cannot be followed.

    A key that has all positional arguments tells calls apart in any order.  The path of a limit also needs their order.
    """
    guessed = sorted(places.guessed.intersection(sources))
    if not guessed:
        return
    used: list[Source] = []
    for source in sources.values():
        used.extend(source if isinstance(source, tuple) else [source])
    has_all = None not in used and all(argument in used for argument in places.positional)
    needs_order = is_shared and len(places.positional) > 1
    if has_all and not needs_order:
        return
    raise KeyArgumentError(
        f"a key or a limit needs the argument {guessed[0]}, but coord cannot see where {places.doubtful_wrapper} passes the"
        f" positional arguments: {_PASS_BY_NAME.format(name=guessed[0])}"
    )


def _refuse_guess_of_function(places: Places, function: FunctionType, *, is_shared: bool) -> None:
    """A function with the caller's parameters needs no guess.  One with those of the body does."""
    if not places.guessed or (function, is_shared) in places.known:
        return
    if not places.is_signature_of_caller(function):
        parameters = read_signature(function).parameters
        names = [name for name in _used_variables(function) if name in parameters]
        _refuse_guess(places, {name: _locate(places, name) for name in names}, is_shared=is_shared)
    places.known[function, is_shared] = True


def _used_variables(function: FunctionType) -> set[str]:
    names = set(function.__code__.co_cellvars)
    for instruction in dis.get_instructions(function):
        if "LOAD_FAST" in instruction.opname:
            names.update(instruction.argval if isinstance(instruction.argval, tuple) else [instruction.argval])
    return names


def _call_function(
    function: Callable[..., Any],
    parameters: Callable[[], Parameters],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    is_shared: bool,
) -> Any:
    if not inspect.isfunction(function):
        return function(*args, **kwargs)
    places = parameters().places(args, kwargs)
    _refuse_guess_of_function(places, function, is_shared=is_shared)
    result = _call_key_function(function, places, args, kwargs)
    if isinstance(result, _UnknownArgument):
        result.raise_not_found()
    return result


def _text_of_result(result: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    if isinstance(result, str):
        return without_process_details(result, (*args, *kwargs.values()))
    if isinstance(result, bool) or not isinstance(result, int | UUID):
        raise KeyArgumentError(f"the function given as key=... must return a str, an int or a UUID, not {type(result).__name__}")
    return text_of(result).strip('"')


def _call_key_function(key: KeyFunction, places: Places, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call a key function with the arguments as they are, unless its parameters are those of the body behind a wrapper."""
    if places.moved:
        positional_names = key.__code__.co_varnames[: key.__code__.co_argcount]
        if places.moved.intersection(enumerate(positional_names)):
            return _call_by_name(key, places, args, kwargs)

    try:
        return key(*args, **kwargs)
    except TypeError as error:
        # If the arguments do not fit the signature, the traceback has no frame of the key function.
        is_signature_mismatch = error.__traceback__ is not None and error.__traceback__.tb_next is None
        if not is_signature_mismatch:
            raise
    return _call_by_name(key, places, args, kwargs)


def _call_by_name(key: KeyFunction, places: Places, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call a key function, and give each of its parameters the call's argument of the same name."""
    key_args = []
    key_kwargs = {}
    for name, parameter in read_signature(key).parameters.items():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        value = _value_for_parameter(parameter, places, args, kwargs)
        if parameter.kind is parameter.KEYWORD_ONLY:
            key_kwargs[name] = value
        else:
            key_args.append(value)
    return key(*key_args, **key_kwargs)


def _value_for_parameter(parameter: inspect.Parameter, places: Places, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the value for a parameter of a key function.  The function's own default takes precedence over the task's."""
    has_default = parameter.default is not parameter.empty
    try:
        source = places.locate(parameter.name)
    except KeyError:
        if has_default:
            return parameter.default
        source = None

    if source is None:
        return _UnknownArgument(parameter.name)
    if isinstance(source, Default) and has_default:
        return parameter.default
    return value_of(source, args, kwargs)


# --- The key in the publisher -----------------------------------------------------------------------------------------------------


def check_key_arguments(task: Keyed, args: Any, kwargs: Any) -> None:
    """Raise `KeyArgumentError` if a worker would not find the arguments for the keys of a call.  No key function is called."""
    args = args or ()
    kwargs = kwargs or {}
    options = task.coord_options
    if options.key is None and not options.rules.key_names and not options.limits:
        return
    if not isinstance(args, list | tuple) or not isinstance(kwargs, Mapping):  # Celery refuses such a call
        return
    parameters = task.coord_internals.parameters(is_passed_on=False)
    if parameters.class_changes_call:  # a worker may find the arguments in what the class passes on
        return

    places = parameters.places(args, kwargs)
    if options.key is None and options.rules.key_names:
        _sources_of_names(places, options.rules.key_names)
    _check_option(places, options.key, is_shared=False)
    for limit in options.limits:
        _check_option(places, limit.key, is_shared=True)
        _check_option(places, limit.cost, is_shared=True)


def _check_option(places: Places, option: object, *, is_shared: bool) -> None:
    if isinstance(option, str):
        _sources_of_template(places, option, is_shared=is_shared)
    elif inspect.isfunction(option):
        _refuse_guess_of_function(places, option, is_shared=is_shared)


def _key_in_worker(task: Keyed, args: Any, kwargs: Any, serializer: str) -> str:
    """Return the key that the worker will calculate.  Raises kombu's `EncodeError` if the call cannot be sent."""
    args = args or ()
    kwargs = kwargs or {}
    decode = _encode_call(task, args, kwargs, serializer)
    if decode is None:
        return task.coord_key(args, kwargs)

    try:
        received = decode()
    except Exception as error:  # noqa: BLE001 - of the user's decoder
        if _survives_serialization(args, kwargs):  # only the worker may be able to decrypt a message
            return task.coord_key(args, kwargs)
        raise KeyArgumentError(
            f"the key of {task.name} needs the arguments as the worker gets them, but this process cannot decode {serializer}"
            f" ({type(error).__name__}): register its decoder here, too, or pass only text, numbers and None"
        ) from None

    try:
        return task.coord_key(*received)
    except KeyArgumentError:
        raise
    except Exception as error:  # noqa: BLE001 - of the user's function
        problem = type(error).__name__
    task.coord_key(args, kwargs)  # an error that does not depend on the serializer is raised as it is
    raise KeyArgumentError(
        f"the key function of {task.name} raises {problem} for the arguments as {serializer} delivers them, so the task would fail"
        " in the worker: let the function use the arguments as the task gets them, for example a list in place of a tuple"
    )


def key_of_call(task: Keyed, args: Any, kwargs: Any) -> str:
    """Return the key of a direct or eager call: the one that a worker would have for it, if its arguments can be sent."""
    received_args, received_kwargs = as_received(task, args, kwargs)
    was_serialized = received_kwargs is not kwargs
    if was_serialized:
        with contextlib.suppress(Exception):  # the key function may only work with the caller's objects, before serialization
            return task.coord_internals.key_of_run(received_args, received_kwargs)
    return task.coord_internals.key_of_run(args, kwargs)


def as_received(task: Keyed, args: Any, kwargs: Any) -> tuple[Any, Any]:
    """Return the arguments of a call as a worker would get them; as they are if they cannot be sent."""
    with contextlib.suppress(Exception):  # the serializer may fail
        decode = _encode_call(task, tuple(args), kwargs, task.serializer)
        if decode is None:
            return args, kwargs
        received_args, received_kwargs = decode()
        if isinstance(args, PassedOn):
            received_args = PassedOn(received_args)
        return received_args, received_kwargs
    return args, kwargs


def _encode_call(task: Keyed, args: Any, kwargs: Any, serializer: str) -> Callable[[], Any] | None:
    """Encode a call, and return a function that decodes its arguments.  Return None if they would be the same."""
    if serializer in _EXACT_SERIALIZERS and _survives_serialization(args, kwargs):
        return None

    if serializer != "pickle":
        args, kwargs = as_sent(task, args, kwargs)
    registry: Any = serialization.registry
    content_type, encoding, body = registry.dumps((args, kwargs, {}), serializer)  # Celery's message bodies have this shape
    return lambda: registry.loads(body, content_type, encoding, accept=[content_type])[:2]


def _survives_serialization(args: Any, kwargs: Any) -> bool:
    return all(map(_is_plain_scalar, args)) and all(map(_is_plain_scalar, kwargs.values()))


def _is_plain_scalar(value: Any) -> bool:
    if type(value) is str:
        return value.isascii() or value.isprintable()  # A JSON round trip would join a pair of surrogates into one character.
    return value is None or type(value) in (int, bool, float)


# --- The key in the worker --------------------------------------------------------------------------------------------------------


class PassedOn(tuple[Any, ...]):
    """Positional arguments as the `__call__` of a task class has passed them on, which may differ from those of the message."""

    __slots__ = ()


def arguments_for_key(task: Keyed, args: Any, kwargs: Any, request: Any) -> tuple[Any, Any]:
    """Return the arguments from which a run calculates its key.  `args`, `kwargs`: those with which it requests its lock.

    The `__call__` of a subclass may have changed them.  The publisher cannot know how, so a task that reserves its key uses those
    of the message.  Other tasks use the changed ones if they have all that the key needs.
    """
    if request.called_directly:
        return PassedOn(args), kwargs

    sent_args = request.args or ()
    sent_kwargs = request.kwargs or {}
    if _are_same_objects(args, kwargs, sent_args, sent_kwargs):
        return args, kwargs
    if task.coord_options.rules.reserves:
        return sent_args, sent_kwargs
    if not _has_key_arguments(task, args, kwargs, removed=sent_kwargs.keys() - kwargs.keys()):
        return sent_args, sent_kwargs
    return PassedOn(args), kwargs


def _are_same_objects(args: Any, kwargs: Any, sent_args: Any, sent_kwargs: Any) -> bool:
    if len(args) != len(sent_args) or kwargs.keys() != sent_kwargs.keys():
        return False
    if not all(map(operator.is_, args, sent_args, strict=False)):
        return False
    return all(value is sent_kwargs[name] for name, value in kwargs.items())


def _has_key_arguments(task: Keyed, args: Any, kwargs: Any, *, removed: set[str]) -> bool:
    """Return whether the changed arguments are enough for the key.  `removed`: the keywords that only the message has."""
    key = task.coord_options.key
    unique_on = task.coord_options.rules.key_names
    try:
        if callable(key):
            signature = read_signature(key)
            signature.bind(*args, **kwargs)  # raises if the arguments do not fit
            return removed.isdisjoint(signature.parameters)
        if key is None and unique_on is None:
            text_of((args, kwargs), objects=False)  # raises for an object such as a database session
            return True
    except TypeError, ValueError:
        return False

    if key is None:
        needed = frozenset(unique_on)
    else:
        needed = template_fields(key)
    declared = task.coord_internals.parameters(is_passed_on=True).declared
    return needed <= {*declared.parameters, *kwargs}


# --- Tenants ----------------------------------------------------------------------------------------------------------------------


def tenant_function(app: Celery) -> TenantOf:
    """Return the function that gives the tenant of a call.  Raises `ImproperlyConfigured` if the setting is not a function."""
    setting = app.conf.get("coord_key_prefix")
    if setting is not None:
        try:
            function = symbol_by_name(setting)
        except (ImportError, AttributeError, ValueError) as error:
            raise misconfigured(f"coord_key_prefix must be a function, or its name: {error}", app.conf) from error
        if not callable(function):
            raise misconfigured(f"coord_key_prefix must be a function, or its name, not {setting!r}", app.conf)
        return function  # type: ignore[no-any-return]

    if any(cls.__module__ == _SCHEMA_APP for cls in type(app).__mro__):
        return _schema_of_connection
    return lambda headers: headers.get(_SCHEMA_HEADER)


def _schema_of_connection(headers: Mapping[str, Any]) -> object:
    return headers.get(_SCHEMA_HEADER) or import_module("django.db").connection.schema_name


def set_tenant_header(task: Keyed, headers: MutableMapping[str, Any]) -> None:
    """Put the tenant of a call into its headers."""
    tenant = task.coord_internals.tenant_of(headers)
    headers.pop(TENANT_HEADER, None)
    if tenant:
        headers[TENANT_HEADER] = str(tenant)


def headers_of_run(task: Keyed) -> Mapping[str, Any]:
    """Return the headers of the running task.  If another program has sent it, this worker adds the tenant.

    A direct call belongs to the tenant of the task that makes it, such as Celery's `map`.
    """
    request = task.request
    if request.called_directly:
        caller = task.app.current_worker_task
        headers: dict[str, Any] = {}
        if caller:
            headers.update(caller.request.headers or {})
        if TENANT_HEADER not in headers:
            set_tenant_header(task, headers)
        return headers

    headers = request.headers or {}
    request.headers = headers
    is_from_plugin = TENANT_HEADER in headers or MESSAGE_ID_HEADER in headers
    if not is_from_plugin:
        set_tenant_header(task, headers)
    return headers


def key_of_message(task: Keyed, args: Any, kwargs: Any, headers: Mapping[str, Any], serializer: str | None = None) -> str:
    """Return the key of a call, with the tenant that the headers of its message name.

    `serializer`: the call's serializer, which a publisher must give.  None: the arguments are from a message that was received.
    """
    if serializer is None:
        key = task.coord_key(args, kwargs)
    else:
        key = _key_in_worker(task, args, kwargs, serializer)
    key = stored_key(task, key)

    tenant = headers.get(TENANT_HEADER)
    if not tenant:
        return key
    return f"{json.dumps(tenant, ensure_ascii=False)} {key}"
