"""The key of a call, which decides what calls are the same work.

Rule: publisher and worker must calculate the same key, although the publisher has the caller's objects and the worker has what the
serializer made of them.  So a key contains each value as JSON: a tuple equals its list, a datetime its ISO text, a UUID its text.
`f(1)` and `f(a=1)` have the same key, because arguments are bound to the signature and defaults are applied.

The tenant is part of the key of a singleton task: the calls of two tenants are never duplicates (ADR 60).  The publisher names the
tenant in a header of the message.  So the worker has the same key, also where only the publisher can know the tenant.  A message of
an older release has no such header, and all workers use the same key for it.
"""

import base64
import enum
import inspect
import json
import string
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from datetime import date, datetime, time
from decimal import Decimal
from importlib import import_module
from typing import TYPE_CHECKING, Any
from uuid import UUID

from celery import Celery
from celery._state import get_current_worker_task
from celery.exceptions import ImproperlyConfigured
from celery.utils.imports import symbol_by_name

from coord_celery.messages import NUMBER_HEADER, TENANT_HEADER

if TYPE_CHECKING:
    from coord_celery.tasks.task import SingletonTask

#: The key of all calls with `unique_on=()`.
GLOBAL_KEY = "*"

#: Returns the key of a call with these arguments.
KeyFunction = Callable[..., str | int | UUID]

#: Returns the tenant of a call with these headers; None or "" if there is none.
TenantOf = Callable[[Mapping[str, Any]], object]

#: The header of tenant-schemas-celery, and the class that adds it to each message.
_SCHEMA_HEADER, _SCHEMA_APP = "_schema_name", "tenant_schemas_celery.app"

#: Made once, because `json.dumps` makes a new encoder for each call with options.
_encode = json.JSONEncoder(sort_keys=True, ensure_ascii=False, separators=(",", ":")).encode


def call_key(
    signature: inspect.Signature,
    args: Iterable[Any],
    kwargs: Mapping[str, Any],
    *,
    key: str | KeyFunction | None,
    unique_on: tuple[str, ...] | None,
) -> str:
    """Return the key of one call.

    Raises `TypeError` if the arguments do not fit the signature, or if one of them has no stable text.  In that case name the
    arguments that matter with `unique_on`, or give a `key`.
    """
    if callable(key):
        named = key(*args, **kwargs)
        if isinstance(named, str):
            return named
        if isinstance(named, bool) or not isinstance(named, int | UUID):
            raise TypeError(f"the function given as key=... must return a str, an int or a UUID, not {type(named).__name__}")
        return str(_plain(named))
    bound = signature.bind(*args, **kwargs)
    bound.apply_defaults()
    arguments: dict[str, Any] = {}
    for name, value in bound.arguments.items():
        if signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD:
            arguments.update(sorted(value.items()))
        else:
            arguments[name] = value
    if isinstance(key, str):
        return key.format_map(arguments)
    chosen = arguments if unique_on is None else {name: arguments.get(name) for name in unique_on}
    texts = []
    for name, value in chosen.items():
        try:
            texts.append(f"{name}={_encode(_plain(value))}")
        except TypeError as error:
            hint = "name the arguments that matter with unique_on=(...), or give key=..."
            raise TypeError(f"argument {name!r} has no stable key ({error}): {hint}") from None
    return ",".join(texts) or GLOBAL_KEY


def template_fields(template: str) -> set[str]:
    """Return the argument names that a format string uses.  Raises `ValueError` if it is malformed."""
    fields = [field for _, field, _, _ in string.Formatter().parse(template) if field is not None]
    if any(not field or field[0].isdigit() for field in fields):
        raise ValueError("name the arguments: {user_id}, not {} or {0}")
    return {field.split(".")[0].split("[")[0] for field in fields}


def _plain(value: Any) -> Any:
    """Return `value` as it is after a round trip through JSON."""
    match value:
        case enum.Enum():
            return _plain(value.value)
        case None | bool() | int() | float() | str():
            return value
        case Mapping():
            return {_member_name(name): _plain(member) for name, member in value.items()}
        case list() | tuple():
            return [_plain(member) for member in value]
        case set() | frozenset():
            return sorted((_plain(member) for member in value), key=lambda member: json.dumps(member, sort_keys=True))
        case datetime() | date() | time():
            return value.isoformat()
        case UUID() | Decimal():
            return str(value)
        case bytes():
            return _plain_bytes(value)
    raise TypeError(f"a {type(value).__name__}")


def _member_name(name: Any) -> str:
    plain = _plain(name)
    return plain if isinstance(plain, str) else json.dumps(plain)


def _plain_bytes(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return base64.b64encode(value).decode()


# --- the tenant ------------------------------------------------------------------------------------------------------------------


def tenant_function(app: Celery) -> TenantOf:
    """Return the function that names the tenant of a call.  Raises `ImproperlyConfigured` if the setting is none."""
    given = app.conf.get("coord_key_prefix")
    if given is not None:
        try:
            function = symbol_by_name(given)
        except (ImportError, AttributeError, ValueError) as error:
            raise ImproperlyConfigured(f"coord: coord_key_prefix must be a function, or its name: {error}") from error
        if not callable(function):
            raise ImproperlyConfigured(f"coord: coord_key_prefix must be a function, or its name, not {given!r}")
        return function  # type: ignore[no-any-return]
    if any(kind.__module__ == _SCHEMA_APP for kind in type(app).__mro__):
        return _schema_of_connection
    return lambda headers: headers.get(_SCHEMA_HEADER)


def _schema_of_connection(headers: Mapping[str, Any]) -> object:
    return headers.get(_SCHEMA_HEADER) or import_module("django.db").connection.schema_name


def name_tenant(task: "SingletonTask", headers: MutableMapping[str, Any]) -> None:
    """Put the tenant of a call into its headers."""
    tenant = task.tenant_of(headers)
    headers.pop(TENANT_HEADER, None)
    if tenant:
        headers[TENANT_HEADER] = str(tenant)


def headers_of_run(task: "SingletonTask") -> Mapping[str, Any]:
    """Return the headers of the running task.  If another program has sent it, this worker names the tenant.

    A direct call belongs to the tenant of the task that makes it, such as Celery's `map`.
    """
    request = task.request
    if request.called_directly:
        caller = get_current_worker_task()
        headers = dict((caller and caller.request.headers) or {})
        if TENANT_HEADER not in headers:
            name_tenant(task, headers)
        return headers
    headers = request.headers = request.headers or {}
    if TENANT_HEADER not in headers and NUMBER_HEADER not in headers:
        name_tenant(task, headers)
    return headers


def key_of_message(task: "SingletonTask", args: Any, kwargs: Any, headers: Mapping[str, Any]) -> str:
    """Return the key of a call whose message has these headers: they name its tenant."""
    key, tenant = task.coord_key(args, kwargs), headers.get(TENANT_HEADER)
    return f"{json.dumps(tenant, ensure_ascii=False)} {key}" if tenant else key
