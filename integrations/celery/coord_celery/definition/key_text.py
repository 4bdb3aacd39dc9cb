"""The text of a key, made from the arguments of a call.  `call_key.py` says which arguments count.

    default key     user=#5d1f0c...,page=2      only numbers, booleans and None are readable, and defaults are left out
    unique_on       user="anna",token=#9b07...  readable, except secrets
    format string   anna/#9b07...               the same

Rule: calls whose arguments differ get different texts.  No readable value starts with the `#` of a digest.
"""

import functools
import json
import re
import string
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from coord_celery.definition.models import SentModel, field_by_key, fields_of, is_model, is_secret_value, text_with_models
from coord_celery.definition.parameters import Argument, Default, Source, value_of
from coord_celery.definition.values import digest_of, is_secret_name, text_of, without_process_details
from coord_celery.errors import KeyArgumentError

#: The deduplication key that all calls of a task with `unique_on=()` share.
GLOBAL_KEY = "*"

#: The first characters of the JSON of a text, a list and a dict.
_NOT_A_NUMBER = '"[{'

_SCALARS = frozenset({str, int, float, bool, type(None)})
_ACCESSOR = re.compile(r"\.([^.[]+)|\[([^\]]+)\]")
_FORMATTER = string.Formatter()


def default_key(arguments: Iterable[Argument], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the key that all arguments of a call make."""
    parts = []
    for argument in arguments:
        value = value_of(argument.source, args, kwargs)
        if value is argument.default and not argument.default_texts:  # a sentinel has no text
            continue
        text = _text_of_argument(argument.name, value)
        if text in argument.default_texts:
            continue

        if argument.is_secret:
            text = digest_of(text)
        elif isinstance(argument.source, tuple):  # each member of `*args` is an argument
            text = f"[{','.join(_number_or_digest(text_with_models(member)) for member in value)}]"
        else:
            text = _number_or_digest(text)
        parts.append(f"{argument.name}={text}")
    return ",".join(parts) or GLOBAL_KEY


def _number_or_digest(text: str) -> str:
    if text[0] in _NOT_A_NUMBER:
        return digest_of(text)
    return text


def named_key(sources: Mapping[str, Source], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the key that the arguments in `unique_on` make, such as `user_id=1,mode="full"`."""
    parts = []
    for name, source in sources.items():
        value = value_of(source, args, kwargs)
        is_default = value is getattr(source, "default", None) or isinstance(source, Default)
        if is_default and not _is_data(value):
            continue  # a default such as a sentinel or a connection differs in each process

        if isinstance(source, Default) and is_model(value):
            value = fields_of(value)
        text = _text_of_argument(name, value)
        if is_secret_name(name):
            text = digest_of(text)
        else:
            text = _without_secret_members(text)
        parts.append(f"{name}={text}")
    return ",".join(parts) or GLOBAL_KEY


def _is_data(value: Any) -> bool:
    if type(value) in _SCALARS or is_model(value):
        return True
    try:
        text_of(value, objects=False)
    except TypeError:
        return False
    return True


def _text_of_argument(name: str, value: Any) -> str:
    try:
        return text_with_models(value)
    except TypeError as error:
        hint = "name the arguments that matter with unique_on=(...), or give key=..."
        raise KeyArgumentError(f"argument {name!r} has no stable key ({error}): {hint}") from None


def _without_secret_members(text: str) -> str:
    """Return the JSON text of a value, with a digest for each member of a dict that is named like a secret."""
    if text[0] not in "[{" or not is_secret_name(text):
        return text
    return text_of(json.loads(text, object_hook=_with_digests))


def _with_digests(members: dict[str, Any]) -> dict[str, Any]:
    return {name: digest_of(text_of(member)) if is_secret_name(name) else member for name, member in members.items()}


# --- Format strings ---------------------------------------------------------------------------------------------------------------


class _Field(NamedTuple):
    """A replacement field of a format string, and the text before it."""

    before: str
    #: What is between the braces, up to the conversion; None at the end of the string.
    path: str | None
    spec: str | None
    conversion: str | None


@functools.lru_cache(maxsize=1024)
def template_fields(template: str) -> frozenset[str]:
    """Return the argument names that a format string uses.  Raises `ValueError` if it is malformed."""
    names = []
    nested_templates = []  # as in "{price:.{digits}f}"
    for field in _fields_of_template(template):
        if field.path is None:
            continue
        if not field.path or field.path[0].isdigit():
            raise ValueError("name the arguments: {user_id}, not {} or {0}")
        names.append(_argument_of(field.path))
        if field.spec:
            nested_templates.append(field.spec)
    return frozenset(names).union(*map(template_fields, nested_templates))


@functools.lru_cache(maxsize=1024)
def _fields_of_template(template: str) -> tuple[_Field, ...]:
    return tuple(_Field(*parts) for parts in _FORMATTER.parse(template))


@functools.lru_cache(maxsize=1024)
def _names_secret(template: str) -> bool:
    return any(is_secret_name(field.path or "") for field in _fields_of_template(template))


def _argument_of(path: str) -> str:
    return path.split(".", maxsplit=1)[0].split("[", maxsplit=1)[0]


def formatted_key(template: str, values: Mapping[str, Any], *, is_shared: bool) -> str:
    """Return the key that a format string makes.  `is_shared`: it is that of a `Limit`, whose path other programs format, too."""
    try:
        if is_shared:
            return without_process_details(template.format_map(values), values.values())
        if not _names_secret(template) and _SCALARS.issuperset(map(type, values.values())):
            return template.format_map(values)
        return "".join(field.before + _text_of_field(field, values) for field in _fields_of_template(template))
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        kinds = ", ".join(f"{name} is of type {_type_name(values[name])}" for name in sorted(values))
        raise KeyArgumentError(
            f"key={template!r} does not fit the arguments as the task gets them ({type(error).__name__}; {kinds}):"
            " change the format string, or give a function as key"
        ) from None  # the error may quote a value


def _type_name(value: Any) -> str:
    return type(value.coord_model if isinstance(value, SentModel) else value).__name__


def _text_of_field(field: _Field, values: Mapping[str, Any]) -> str:
    if field.path is None:
        return ""
    value = _value_of_path(field.path, values)
    is_secret = is_secret_name(field.path)
    if is_secret_value(value):  # it would format as the same stars for each value
        value = value.get_secret_value()
        is_secret = True
    if isinstance(value, SentModel):
        value = value.coord_model

    text = _text_of_value(value, field, values)
    if is_secret:
        return digest_of(text)
    return text


def _value_of_path(path: str, values: Mapping[str, Any]) -> Any:
    """Return the value of a field such as `order.items[0]`.  `order[id]` is the validated value, like `order.id`."""
    name = _argument_of(path)
    value = values[name]
    for attribute, index in _ACCESSOR.findall(path, len(name)):
        if attribute:
            value = getattr(value, attribute)
        elif isinstance(value, SentModel) or is_model(value):
            value = field_by_key(value, index)
        else:
            value = value[int(index) if index.isdecimal() else index]
    return value


def _text_of_value(value: Any, field: _Field, values: Mapping[str, Any]) -> str:
    """Format a value.  A container that has models or secrets becomes JSON, with a digest for each secret."""
    is_converted = isinstance(values[_argument_of(field.path or "")], SentModel)
    if is_model(value) and type(value).__str__.__module__.startswith("pydantic."):
        return _without_secret_members(text_of(fields_of(value, is_converted=is_converted)))

    spec = (field.spec or "").format_map(values)
    text = format(_FORMATTER.convert_field(value, field.conversion), spec)
    if type(value) in _SCALARS:
        return text
    text = without_process_details(text, values.values())

    try:
        state = text_with_models(value, is_converted=is_converted)
    except TypeError, RecursionError:  # the object has only the text that it formats as
        return digest_of(text) if is_secret_name(text) else text
    hidden = _without_secret_members(state)
    if not isinstance(value, dict | list | tuple | set | frozenset):
        return text if hidden == state else digest_of(text)
    if any(map(is_secret_name, getattr(value, "__match_args__", ()))):  # the JSON of a named tuple has no names
        return digest_of(text)
    return text if hidden == text_of(value) else hidden
