"""Converts the value of an argument to its text in a key.

Rule: the text is the same in every process, and different for different values.  It is JSON: a tuple equals its list, a datetime
its ISO text, a UUID its text.  Any other object is its class and its state, as kombu's `register_type` or pickle would send them.
It is never `repr`, which may have an address, or a set in the order of one process.
"""

import base64
import copyreg
import enum
import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from numbers import Number
from types import FunctionType
from typing import Any
from uuid import UUID

from kombu.utils.json import JSONEncoder

#: The encoder is created once, because `json.dumps` creates a new one for each call with options.
encode = json.JSONEncoder(sort_keys=True, ensure_ascii=False, separators=(",", ":")).encode

#: Maximum number of non-JSON objects in a value.  An object counts once for each path that leads to it.
OBJECTS_MAX = 100_000

_PICKLE_PROTOCOL = 4

#: Hexadecimal digits of a digest.  Among a million values at a time, two share these 80 bits with a chance below 1 in 10 ** 12.
_DIGEST_LENGTH = 20

_SECRET_NAME = re.compile(r"password|secret|token|api[_-]?key")


def text_of(value: Any, *, objects: bool = True) -> str:
    """Return the text of a value.  Raises `TypeError` if it has none.  `objects`: whether it may contain non-JSON objects."""
    if type(value) in (int, str):
        return encode(value)
    return encode(Converter(objects=objects).plain(value))


def digest_of(text: str) -> str:
    """Return what stands for a text in a key.  It never changes, because workers of all releases must take the same lock."""
    return "#" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:_DIGEST_LENGTH]


def is_secret_name(name: str) -> bool:
    """Return whether an argument, a field or a member with this name is taken for a secret."""
    return _SECRET_NAME.search(name.lower()) is not None


def without_process_details(key: str, values: Iterable[Any]) -> str:
    """Return a key that was formatted from these values, without their addresses, and with their sets in order."""
    if "0x" not in key and "{" not in key:
        return key
    converter = Converter(objects=True)
    for value in values:
        try:
            converter.plain(value)
        except TypeError, RecursionError:
            continue  # do not raise, because this value may not be part of the key

    for members in converter.sets:
        if all(map(_has_fixed_hash, members)):
            continue
        sorted_members = sorted(members, key=text_of)
        key = key.replace(_set_repr(members), _set_repr(sorted_members))

    for instance in converter.objects:
        address = f" at {id(instance):#x}"
        if address in key:
            key = key.replace(address, f" {text_of(instance)}")
    return key


def _set_repr(members: Iterable[Any]) -> str:
    return "{" + ", ".join(map(repr, members)) + "}"


def _has_fixed_hash(value: Any) -> bool:
    """Return whether the value has the same hash in every process."""
    if isinstance(value, tuple | frozenset):
        return all(map(_has_fixed_hash, value))
    return isinstance(value, Number | UUID)


class Converter:
    """Converts values to the types of JSON."""

    def __init__(self, *, objects: bool) -> None:
        self._accepts_objects = objects
        #: The sets and the non-JSON objects that the converter has seen.
        self.sets: list[set[Any] | frozenset[Any]] = []
        self.objects: list[Any] = []
        #: The ids of the values that contain the current one.
        self._path: list[int] = []

    def plain(self, value: Any) -> Any:
        match value:
            case enum.Enum():
                return self.plain(value.value)
            case None | bool() | int() | float() | str():
                return value
            case datetime() | date() | time():
                return value.isoformat()
            case UUID() | Decimal():
                return str(value)
            case bytes():
                return _plain_bytes(value)

        if id(value) in self._path:
            return {"__cycle__": self._path.index(id(value))}
        self._path.append(id(value))
        try:
            return self._plain_container(value)
        finally:
            self._path.pop()

    def _plain_container(self, value: Any) -> Any:
        match value:
            case Mapping():
                return {self._member_name(name): self.plain(member) for name, member in value.items()}
            case list() | tuple():
                return [self.plain(member) for member in value]
            case set() | frozenset():
                self.sets.append(value)
                return sorted((self.plain(member) for member in value), key=lambda member: json.dumps(member, sort_keys=True))

        if not self._accepts_objects:
            raise TypeError(f"a {type(value).__name__}")
        if len(self.objects) >= OBJECTS_MAX:
            raise TypeError(f"more than {OBJECTS_MAX} objects")
        self.objects.append(value)
        if isinstance(value, type | FunctionType):
            return {"__name__": f"{value.__module__}.{value.__qualname__}"}
        return {"__class__": type(value).__qualname__, "__state__": self.plain(_serialized_state(value))}

    def _member_name(self, name: Any) -> str:
        plain = self.plain(name)
        if isinstance(plain, str):
            return plain
        return json.dumps(plain, sort_keys=True)


def _serialized_state(value: Any) -> Any:
    """Return what a serializer sends of an object."""
    try:
        if not hasattr(value, "__json__"):  # such an object can only be sent with pickle, which sends its whole state
            return JSONEncoder().default(value)  # type: ignore[no-untyped-call]
    except TypeError:
        pass  # the value's type is not registered with kombu

    try:
        reduce = copyreg.dispatch_table.get(type(value))
        if reduce is None:
            parts = value.__reduce_ex__(_PICKLE_PROTOCOL)
        else:
            parts = reduce(value)
    except Exception as error:
        raise TypeError(f"a {type(value).__name__}") from error
    if isinstance(parts, str):  # pickle reduces a global object to its name
        return [getattr(value, "__module__", None), parts]

    # The parts are a constructor, its arguments, the object's state, and iterators over its list items and its dict items.
    state = list(parts[:3])
    for items in parts[3:5]:
        state.append(list(items or ()))
    return state


def _plain_bytes(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return base64.b64encode(value).decode()
