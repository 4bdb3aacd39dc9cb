"""The key of a call.  Calls with the same key count as the same work.

Rule: a key is calculated from the arguments as the worker gets them.  The publisher has the caller's objects, so it passes them
through the serializer first.

Rule: if the key needs an argument that is not found, all arguments are the key.  Otherwise different calls could share a key.

`parameters.py` finds the arguments by name, so that `f(1)` and `f(a=1)` have the same key.  `values.py` makes text of them.
`hashed_keys.py` can replace that text with a digest.

The tenant is part of the key of a singleton task: the calls of two tenants are never duplicates (ADR 60).  The publisher names the
tenant in a header of the message.  So the worker has the same key, also where only the publisher can know the tenant.  A stored
message of an early release has no such header, and all workers use the same key for it.
"""

import contextlib
import functools
import inspect
import json
import logging
import operator
import re
import string
from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from importlib import import_module
from typing import Any, NoReturn, Protocol
from uuid import UUID

from celery import Celery
from celery.utils.imports import symbol_by_name
from kombu import serialization

from coord_celery.adapter.task import as_sent
from coord_celery.config.setting_names import misconfigured
from coord_celery.definition.hashed_keys import SECRET_NAMES, hashed
from coord_celery.definition.parameters import Default, Given, Parameters, Places, Source, value_of
from coord_celery.definition.values import text_of, without_process_details
from coord_celery.messages.headers import MESSAGE_ID_HEADER, TENANT_HEADER
from coord_core.system.signatures import read_signature

logger = logging.getLogger("coord.celery")

#: The deduplication key that all calls of a task with `unique_on=()` share.
GLOBAL_KEY = "*"

#: A function that returns the key of a call, given its arguments.
KeyFunction = Callable[..., str | int | UUID]

#: A function that returns the tenant of a call, given its headers; None or "" if there is no tenant.
TenantOf = Callable[[Mapping[str, Any]], object]

#: The header of tenant-schemas-celery, and the module of the app class that adds it to each message.
_SCHEMA_HEADER = "_schema_name"
_SCHEMA_APP = "tenant_schemas_celery.app"

#: The serializers that change neither text, numbers and None, nor the order of keyword arguments.
_EXACT_SERIALIZERS = ("json", "pickle", "msgpack")

#: Finds the name of a secret in a key that `_join_arguments` has made.
_SECRET_ARGUMENT = re.compile(rf"(?:^|,)({'|'.join(sorted(SECRET_NAMES))})=")

_PASS_BY_NAME_HINT = "pass the argument by name, or give a function of the call's arguments as key"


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


class _NotFoundError(Exception):
    """The key needs the argument with this name, but its place in the call is unknown."""


class _UnknownArgument:
    """The placeholder that a key function gets for an argument that was not found.  The function may ignore it."""

    def __init__(self, name: str) -> None:
        self._name = name

    def raise_not_found(self, *_: Any) -> NoReturn:
        raise _NotFoundError(self._name)

    __repr__ = __format__ = __bool__ = __eq__ = __hash__ = __getattr__ = __getitem__ = __int__ = raise_not_found


def call_key(
    parameters: Callable[[], Parameters],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    key: str | KeyFunction | None,
    unique_on: tuple[str, ...] | None,
    task_name: str = "",
) -> str:
    """Return the key of one call.  `parameters` is only called if the key needs the names of arguments.

    Raises `TypeError` if an argument has no stable text.  In that case name the arguments that matter with `unique_on`, or give a
    `key`.
    """
    try:
        if key is not None:
            return _key_of_option(key, parameters, args, kwargs)
        if unique_on:
            places = parameters().places(args, kwargs)
            sources = _unique_on_arguments(places, unique_on, task_name)
            return _join_arguments(sources, args, kwargs)
        if unique_on is not None:
            return GLOBAL_KEY
    except _NotFoundError as error:
        problem = f"its key needs the argument {error}, which was not found in a call, so all arguments are the key"
        _warn_once(task_name, problem, remedy=_PASS_BY_NAME_HINT)

    places = parameters().places(args, kwargs)
    return _join_arguments(places.whole, args, kwargs)


def limit_key(
    parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any], *, key: str | KeyFunction
) -> str:
    """Return the key of a shared limit.  Raises `TypeError` if an argument is not found: other tasks would have another key."""
    try:
        return _key_of_option(key, parameters, args, kwargs)
    except _NotFoundError as error:
        raise TypeError(
            f"the key of a limit needs the argument {error}, which was not found in the call: {_PASS_BY_NAME_HINT}"
        ) from None


def limit_cost(
    parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any], *, cost: Callable[..., Any]
) -> Any:
    """Return what the `cost` function of a limit returns.  Raises `ValueError` if an argument is not found."""
    try:
        return _call_function(cost, parameters, args, kwargs)
    except _NotFoundError as error:
        raise ValueError(f"the cost of a limit needs the argument {error}, which was not found in the call") from None


def _key_of_option(
    key: str | KeyFunction, parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> str:
    if callable(key):
        return _key_of_function(key, parameters, args, kwargs)
    places = parameters().places(args, kwargs)
    values = {name: value_of(_find_argument(places, name), args, kwargs) for name in template_fields(key)}
    return without_process_details(key.format_map(values), values.values())


def secrets_in_key(
    key: str, option: str | KeyFunction | None, parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Iterable[str]:
    """Return the arguments in a key that have the name of a secret.  `option`: the `key` of the task or limit."""
    if option is None:
        return _SECRET_ARGUMENT.findall(key)
    if isinstance(option, str):
        return SECRET_NAMES & template_fields(option)

    # A key function does not show which arguments it uses, so search the key for their values.
    sources = parameters().places(args, kwargs).whole
    names = []
    for name in SECRET_NAMES.intersection(sources):
        value = value_of(sources[name], args, kwargs)
        if not isinstance(value, str) or not value:
            continue
        if value in key:
            names.append(name)
    return names


def stored_key(task: Keyed, key: str) -> str:
    """Return a task's own key as the cluster gets it.  The key that all calls share is never hashed."""
    if key == GLOBAL_KEY:
        return key
    return hashed(task.app, key)


@functools.lru_cache(maxsize=1024)
def _warn_once(task_name: str, problem: str, *, remedy: str) -> None:
    """Log a warning, once for each task."""
    logger.warning("Task %s: %s: %s", task_name, problem, remedy)


def _find_argument(places: Places, name: str) -> Source:
    with contextlib.suppress(KeyError):
        source = places.find(name)
        if source is not None:
            return source
    raise _NotFoundError(name)


def _unique_on_arguments(places: Places, names: tuple[str, ...], task_name: str) -> dict[str, Source]:
    """Return the arguments that `unique_on` names.  A keyword argument that the call does not have counts as None."""
    sources: dict[str, Source] = {}
    for name in names:
        try:
            source = places.find(name)
        except KeyError:
            continue
        if source is None:
            raise _NotFoundError(name)
        if isinstance(source, Default) and not places.is_declared(name):
            # Leave the default out, so that the key matches that of workers that do not inspect decorators without
            # `functools.wraps`.
            source = Default(None)
        sources[name] = source

    if not sources:
        problem = f"a call has none of the arguments in unique_on={names!r}, and all such calls are duplicates of each other"
        _warn_once(task_name, problem, remedy="check the names")
    return {name: sources.get(name) or Default(None) for name in names}


def _join_arguments(sources: Mapping[str, Source], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the key that these arguments make, such as `user_id=1,mode="full"`."""
    texts = []
    for name, source in sources.items():
        value = value_of(source, args, kwargs)
        if isinstance(source, Given):
            is_default = _is_same(value, source.default)
            if is_default and source.of_wrapper:
                continue  # leave the argument out, so that a call without it has the same key
        else:
            is_default = isinstance(source, Default)

        try:
            texts.append(f"{name}={text_of(value, objects=not is_default)}")
        except TypeError as error:
            if is_default:
                continue  # a default such as a sentinel or a connection differs in each process
            hint = "name the arguments that matter with unique_on=(...), or give key=..."
            raise TypeError(f"argument {name!r} has no stable key ({error}): {hint}") from None
    return ",".join(texts) or GLOBAL_KEY


def _is_same(value: Any, default: Any) -> bool:
    try:
        return type(value) is type(default) and bool(value == default)
    except TypeError, ValueError:  # the comparison of arrays has no truth value
        return False


def _call_function(
    function: Callable[..., Any], parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    if not inspect.isfunction(function):
        return function(*args, **kwargs)
    result = _call_key_function(function, parameters().places(args, kwargs), args, kwargs)
    if isinstance(result, _UnknownArgument):
        result.raise_not_found()
    return result


def _key_of_function(key: KeyFunction, parameters: Callable[[], Parameters], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    result = _call_function(key, parameters, args, kwargs)
    if isinstance(result, str):
        return without_process_details(result, (*args, *kwargs.values()))
    if isinstance(result, bool) or not isinstance(result, int | UUID):
        raise TypeError(f"the function given as key=... must return a str, an int or a UUID, not {type(result).__name__}")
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
        source = places.find(parameter.name)
    except KeyError:
        if has_default:
            return parameter.default
        source = None

    if source is None:
        return _UnknownArgument(parameter.name)
    if isinstance(source, Default) and has_default:
        return parameter.default
    return value_of(source, args, kwargs)


@functools.lru_cache(maxsize=1024)
def template_fields(template: str) -> frozenset[str]:
    """Return the argument names that a format string uses.  Raises `ValueError` if it is malformed."""
    fields = [(field, spec) for _, field, spec, _ in string.Formatter().parse(template) if field is not None]
    names = []
    nested_templates = []  # as in "{price:.{digits}f}"
    for field, spec in fields:
        if not field or field[0].isdigit():
            raise ValueError("name the arguments: {user_id}, not {} or {0}")
        names.append(field.split(".")[0].split("[")[0])
        if spec:
            nested_templates.append(spec)
    return frozenset(names).union(*map(template_fields, nested_templates))


# --- The key in the publisher -----------------------------------------------------------------------------------------------------


def warn_of_guessed_key(task: Keyed, args: Any, kwargs: Any) -> None:
    """Warn once for each task if the key of a call, or of one of its limits, uses a guessed parameter (`parameters.py`)."""
    kwargs = kwargs or {}
    if not isinstance(args, list | tuple) or not isinstance(kwargs, Mapping):  # no positional arguments, or Celery refuses them
        return
    parameters = task.coord_internals.parameters(is_passed_on=False)
    if not parameters.opaque_layers:
        return
    if vars(task).get("_coord_warned_of_guess"):
        return

    names = _guessed_key_names(task, parameters.places(args, kwargs))
    if names:
        vars(task)["_coord_warned_of_guess"] = True
        logger.warning(
            "Task %s: coord cannot follow one of its decorators (or its class's __call__), and has guessed the position of %s for a"
            " key.  If the decorator adds an argument, the key is wrong: calls can be dropped as duplicates, or take the wrong"
            " lock.  Pass the arguments by name",
            task.name,
            ", ".join(sorted(names)),
        )


def _guessed_key_names(task: Keyed, places: Places) -> set[str]:
    """Return the guessed parameters that the task's keys use.  A key of all arguments tells calls apart under any names."""
    if not places.guessed:
        return set()

    options = task.coord_options
    names = set(options.rules.key_names or ())
    for key in (options.key, *(limit.key for limit in options.limits)):
        if isinstance(key, str):
            names |= template_fields(key)
        elif inspect.isfunction(key):
            names |= places.guessed_for(key)
    return names.intersection(places.guessed)


def _key_in_worker(task: Keyed, args: Any, kwargs: Any, serializer: str) -> str:
    """Return the key that the worker will calculate.  Raises kombu's `EncodeError` if the call cannot be sent."""
    args = args or ()
    kwargs = kwargs or {}
    decode = _encode_call(task, args, kwargs, serializer)
    if decode is None:
        return task.coord_key(args, kwargs)

    try:
        return task.coord_key(*decode())
    except Exception as error:  # noqa: BLE001 - the user's function or decoder; the worker may have one that works
        key = task.coord_key(args, kwargs)
        problem = (
            f"its key cannot be calculated from the arguments as {serializer} delivers them ({type(error).__name__}),"
            " so the task may fail in the worker"
        )
        _warn_once(task.name, problem, remedy="let the key use the arguments as the task gets them")
        return key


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
