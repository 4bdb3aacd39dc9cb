"""Fills the arguments of a call into the path of a decorator, such as "/reports/{day}" or "/orders/{order.id}".

Every process must get the same path for the same argument, and an argument must stay within one part of the path.  So only values
with a stable text are taken, and the text is percent-encoded.
"""

import datetime
import inspect
import numbers
import re
import string
from collections.abc import Callable
from enum import Enum
from pathlib import PurePath
from typing import Any
from urllib.parse import quote
from uuid import UUID

from coord_core.errors import InvalidRequest
from coord_core.system.signatures import read_signature

#: A field as `str.format` has them: the parameter, its attributes and items, and a format.  Other braces are literal.
_FIELD = re.compile(r"\{(?P<field>(?P<parameter>\w*)(?:\.\w+|\[[^][{}]+\])*)(?::(?P<format>[^{}]*))?\}")
#: A name beside a brace, outside of a field.  If it is a parameter, all calls would share one lock because of a typo.
_BRACE_AND_NAME = re.compile(r"\{\s*(\w+)|(\w+)\s*\}")
#: Equal values of these types have the same text.  Those of other numbers need not, such as 1.0 and 1.00, unless there is a format.
_STABLE_TYPES = (str, numbers.Integral, datetime.date, datetime.time, UUID, PurePath, type(None))


class PathTemplate:
    """The path of a decorator that has fields."""

    def __init__(self, path: str, signature: inspect.Signature) -> None:
        self._path = path
        self._signature = signature

    @classmethod
    def of(cls, path: str, function: Callable[..., Any]) -> PathTemplate | None:
        """Return None if the path has no fields.  Raises `InvalidRequest` if a field is wrong, or seems to be mistyped."""
        if "{" not in path and "}" not in path:
            return None
        signature = read_signature(function)
        wrong = [it[0] for it in _FIELD.finditer(path) if it["parameter"] not in signature.parameters]
        wrong += [it[0] for it in _BRACE_AND_NAME.finditer(_FIELD.sub("/", path)) if (it[1] or it[2]) in signature.parameters]
        if wrong:
            fields = ", ".join(f"{{{name}}}" for name in signature.parameters) or "none"
            raise InvalidRequest(
                f"{wrong[0]!r} in {path} is no field of this function, which has {fields}: correct it, or if the braces are part "
                "of the name, use `with` inside the function",
                field="path",
            )
        return cls(path, signature) if _FIELD.search(path) else None

    def path_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the path for a call.  Raises `InvalidRequest`, and `TypeError` if the function takes other arguments."""
        call = self._signature.bind(*args, **kwargs)
        call.apply_defaults()
        return _FIELD.sub(lambda found: self._text_of(found, call.arguments), self._path)

    def _text_of(self, found: re.Match[str], arguments: dict[str, Any]) -> str:
        try:
            value, _ = string.Formatter().get_field(found["field"], (), arguments)
            if isinstance(value, Enum):  # a task that gets it through a queue has only its value
                value = value.value
            if isinstance(value, datetime.datetime) and value.tzinfo is not None and not found["format"]:
                value = value.astimezone(datetime.UTC)
            if isinstance(value, _STABLE_TYPES) or (isinstance(value, numbers.Number) and found["format"]):
                return quote(format(value, found["format"] or ""), safe="", errors="surrogateescape")
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            raise InvalidRequest(f"{found[0]} in {self._path} cannot be filled in: {error!r}", field="path") from error
        raise InvalidRequest(
            f"{found[0]} in {self._path} is of type {type(value).__name__}, whose text may differ between processes: use a string, "
            "an integer, a date, a UUID or a path, or name an attribute or a format, as in {order.id} or {price:.2f}",
            field="path",
        )
