"""pydantic's models in keys: equal models have one key, and `key`, `cost`, `limit` and `rate_limit` can use a model.

Celery sends a dict in place of a model, and the worker makes a model of it before it calls the body.  The key is calculated from
the same dict on both sides, with Celery's own conversion.  So a key can use an argument like the body does: `{order.id}`.  A key
can also use it as a dict: `{order[id]}`.

Rule: the text of a model has its validated fields, without those that have their defaults.  So a new field changes no key.  It is
not made with `model_dump`, which leaves out some fields and masks others.

A *converted* model is one that this process has made of a dict.  Only the fields that the dict has count, because a default such
as `uuid4()` differs in each process.  pickle sends a whole model, so there all values count.

pydantic is not imported here: if the application has not done that, there are no models.
"""

import contextlib
import dataclasses
import inspect
import sys
import typing
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from coord_celery.adapter.task import Arguments, pydantic_converter
from coord_celery.definition.values import Converter, digest_of, encode, is_secret_name, text_of
from coord_celery.errors import KeyArgumentError
from coord_core.system.signatures import read_signature

#: The classes that always return the same as a default factory.
_CONSTANT_FACTORIES = (list, dict, set, frozenset, tuple, str, int, float, bool)


class SentModel(dict[str, Any]):
    """The dict that Celery sends in place of a model, with the attributes of the model."""

    __slots__ = ("coord_model",)

    def __init__(self, sent: Mapping[str, Any], model: Any) -> None:
        super().__init__(sent)
        self.coord_model = model

    def __getattribute__(self, name: str) -> Any:
        if name.startswith("_") or name == "coord_model":
            return super().__getattribute__(name)
        try:
            return getattr(self.coord_model, name)
        except AttributeError:
            if hasattr(dict, name):
                return super().__getattribute__(name)
            raise

    def __missing__(self, name: str) -> Any:
        """A field that the caller has left out has its default."""
        return _field_by_key(self.coord_model, name)


class Models:
    """Converts the arguments of a task with `pydantic=True`."""

    def __init__(self, convert: Callable[..., Arguments], names: list[str], *, is_bound: bool) -> None:
        """`convert`: Celery's conversion.  `names`: those of the positional parameters."""
        self._convert = convert
        self._names = names
        self._self_args = [None] if is_bound else []  # a placeholder for `self`

    def with_attributes(self, args: Any, kwargs: Any) -> Arguments:
        """Return the arguments with a `SentModel` for each model.  Raises `KeyArgumentError` if one is invalid."""
        try:
            return self._replace(args, kwargs, _with_model)
        except sys.modules["pydantic"].ValidationError as error:
            problems = ", ".join(sorted({each["type"] for each in error.errors()}))
            raise KeyArgumentError(
                f"a key or a limit needs an argument that is not a valid {error.title} ({problems}): correct the call"
            ) from None  # the error quotes the values

    def with_fields(self, args: Any, kwargs: Any) -> Arguments:
        """Return the arguments with `fields_of` each model.  Raises what the models' validators raise."""
        fields = self._replace(args, kwargs, _with_fields)
        is_as_sent = all(map(_is_part_of, (*fields[0], *fields[1].values()), (*args, *kwargs.values()), strict=True))
        if is_as_sent or fields == self._replace(args, kwargs, _with_fields):
            return fields
        return args, kwargs  # a validator adds a salt or the time, so no two models are equal

    def _replace(self, args: Any, kwargs: Any, replace: Callable[[Any, Any], Any]) -> Arguments:
        converted_args, converted_kwargs = self._convert(*self._self_args, *args, **kwargs)
        models = dict(zip(self._names, converted_args, strict=False)) | converted_kwargs

        names = self._names[len(self._self_args) :]
        new_args = [replace(value, models[name]) for name, value in zip(names, args, strict=False)]
        variadic_args = args[len(new_args) :]
        new_kwargs = {name: replace(value, models[name]) for name, value in kwargs.items()}
        return (*new_args, *variadic_args), new_kwargs


def converter_of(body: Any) -> Models | None:
    """Return None if the task has no `pydantic=True`.  `body`: the method `run` as the class has it."""
    is_bound = not isinstance(body, staticmethod)
    wrapper = body if is_bound else body.__func__
    convert = pydantic_converter(wrapper)
    if convert is None:
        return None

    positional_kinds = inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD
    names = [name for name, parameter in read_signature(wrapper).parameters.items() if parameter.kind in positional_kinds]
    return Models(convert, names, is_bound=is_bound)


def _with_model(sent: Any, model: Any) -> Any:
    if isinstance(sent, dict) and not isinstance(model, dict):
        return SentModel(sent, model)
    return sent


def _with_fields(sent: Any, model: Any) -> Any:
    if model is sent:
        return sent
    return fields_of(model)


def _is_part_of(fields: Any, sent: Any) -> bool:
    if isinstance(fields, dict) and isinstance(sent, dict):
        return all(name in sent and _is_part_of(member, sent[name]) for name, member in fields.items())
    return fields is sent or bool(fields == sent)


# --- The text of a model ----------------------------------------------------------------------------------------------------------


def is_model(value: Any) -> bool:
    main = sys.modules.get("pydantic.main")
    return main is not None and main.BaseModel in type(value).__mro__


def is_secret_value(value: Any) -> bool:
    """Return whether this is one of pydantic's secrets, such as a `SecretStr`."""
    return hasattr(type(value), "get_secret_value")


def text_with_models(value: Any, *, is_converted: bool = False) -> str:
    """Return `text_of` a value, but the same for equal models in it.  Raises `TypeError` if it has none."""
    if type(value) is int:
        return repr(value)
    if type(value) is str:
        return encode(value)
    return encode(_ModelFinder(is_converted=is_converted).plain(value))


def fields_of(model: Any, *, is_converted: bool = True) -> Any:
    """Return the fields of a model that do not have their defaults, in the types of JSON."""
    return _FieldConverter(expected=type(model), is_converted=is_converted).plain(model)


def texts_of_default(default: Any) -> frozenset[str]:
    """Return the texts of the arguments that equal a parameter's default.  An object such as a sentinel has none."""
    with contextlib.suppress(Exception):  # a default can be any object, such as a proxy that needs a request
        if is_model(default):
            return frozenset({text_with_models(default), encode(fields_of(default))})
        return frozenset({text_of(default, objects=False)})
    return frozenset()


def field_by_key(value: Any, key: str) -> Any:
    """Return `value[key]` for a model, or for the dict that was sent for it.  A field has its validated value."""
    if not isinstance(value, SentModel):
        return _field_by_key(value, key)
    try:
        return _field_by_key(value.coord_model, key)
    except KeyError:
        return value[key]


def _field_by_key(model: Any, key: str) -> Any:
    """Return the field with this name or alias.  A single value is in the form in which Celery sends it."""
    for name, field in type(model).model_fields.items():
        if key not in (name, field.alias):
            continue
        value = getattr(model, name)
        if is_model(value) or is_secret_value(value) or isinstance(value, dict | list | tuple | set | frozenset):
            return value
        return sys.modules["pydantic_core"].to_jsonable_python(value, fallback=str)
    return (model.model_extra or {})[key]


class _ModelFinder(Converter):
    """Converts an argument that may have models in it, as pickle delivers them."""

    def __init__(self, *, is_converted: bool) -> None:
        super().__init__(objects=True)
        self._is_converted = is_converted

    def _plain_container(self, value: Any) -> Any:
        if type(value) not in (dict, list) and is_model(value):
            return _FieldConverter(expected=None, is_converted=self._is_converted).plain(value)
        return super()._plain_container(value)


class _FieldConverter(Converter):
    """Converts a model, and the values of its fields."""

    def __init__(self, *, expected: type | None, is_converted: bool) -> None:
        super().__init__(objects=True)
        self._is_converted = is_converted
        #: The one class that a model can have in this place.  Any other has its name in its text.
        self._expected = expected

    def plain(self, value: Any) -> Any:
        if isinstance(value, datetime) and value.utcoffset() is not None:
            with contextlib.suppress(OverflowError):
                return value.astimezone(UTC).isoformat().replace("+00:00", "Z")
        if isinstance(value, Decimal):
            digits, exponent_mark, exponent = str(value).partition("E")
            if "." in digits:
                digits = digits.rstrip("0").removesuffix(".")
            return digits + exponent_mark + exponent
        return super().plain(value)

    def _plain_container(self, value: Any) -> Any:
        if is_model(value):
            return self._plain_fields(value, _fields_of_model(value, is_converted=self._is_converted))
        if isinstance(value, Mapping | list | tuple | set | frozenset):
            return super()._plain_container(value)
        if isinstance(value, deque):
            return super()._plain_container(list(value))
        if is_secret_value(value):
            return digest_of(encode(self.plain(value.get_secret_value())))
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return self._plain_fields(value, _fields_of_dataclass(value, is_converted=self._is_converted))

        core = sys.modules["pydantic_core"]
        try:
            return core.to_jsonable_python(value)  # a URL, a path, a duration
        except core.PydanticSerializationError:
            return super()._plain_container(value)

    def _plain_fields(self, instance: Any, fields: Iterator[_Field]) -> dict[str, Any]:
        expected = self._expected
        members: dict[str, Any] = {}
        if type(instance) is not expected:
            members["__class__"] = type(instance).__name__
        for field in fields:
            if type(field.value) in (int, str):
                members[field.name] = field.value
            else:
                self._expected = _only_class_in(field.annotation)
                members[field.name] = self.plain(field.value)
            if field.alias is not None and is_secret_name(field.alias) and not is_secret_name(field.name):
                members[field.name] = digest_of(encode(members[field.name]))
        self._expected = expected
        return members


class _Field(typing.NamedTuple):
    name: str
    value: Any
    annotation: Any = None
    alias: str | None = None


def _fields_of_model(model: Any, *, is_converted: bool) -> Iterator[_Field]:
    """Yield the fields that do not have their defaults, and the extra ones."""
    given = model.model_fields_set
    for name, field in type(model).model_fields.items():
        if is_converted and name not in given:
            continue
        value = getattr(model, name, field.default)  # `model_construct` can leave out a field
        if not _is_default(value, field.default, field.default_factory, is_converted=is_converted):
            yield _Field(name, value, field.annotation, field.alias)
    for name, value in (model.model_extra or {}).items():
        yield _Field(name, value)
    if is_converted:
        return
    for name, private in model.__private_attributes__.items():
        value = (model.__pydantic_private__ or {}).get(name, private.default)
        if not _is_default(value, private.default, private.default_factory, is_converted=False):
            yield _Field(name, value)


def _fields_of_dataclass(instance: Any, *, is_converted: bool) -> Iterator[_Field]:
    for field in dataclasses.fields(instance):
        value = getattr(instance, field.name, field.default)
        if not _is_default(value, field.default, field.default_factory, is_converted=is_converted):
            yield _Field(field.name, value, field.type)


def _is_default(value: Any, default: Any, factory: Any, *, is_converted: bool) -> bool:
    if hasattr(factory, "model_fields"):
        return type(value) is factory and not fields_of(value, is_converted=is_converted)
    if _is_constant(factory):
        default = factory()
    if isinstance(value, bool) != isinstance(default, bool):
        return False
    try:
        return bool(value == default)
    except TypeError, ValueError:  # the comparison of arrays has no truth value
        return False


def _is_constant(factory: Any) -> bool:
    """Return whether a default factory always returns the same, as `list` and `lambda: ["en"]` do."""
    if not inspect.isfunction(factory):
        return (typing.get_origin(factory) or factory) in _CONSTANT_FACTORIES
    code = factory.__code__
    return not (code.co_argcount or code.co_names or code.co_freevars)


def _only_class_in(annotation: Any) -> type | None:
    """Return the class of model in an annotation such as `list[Item] | None`; None if it has none, or several."""
    classes = set(_classes_in(annotation))
    return classes.pop() if len(classes) == 1 else None


def _classes_in(annotation: Any) -> Iterator[type]:
    if isinstance(annotation, type) and (hasattr(annotation, "model_fields") or dataclasses.is_dataclass(annotation)):
        yield annotation
    for argument in typing.get_args(annotation):
        yield from _classes_in(argument)
