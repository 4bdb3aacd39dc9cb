"""Lets `key`, `cost`, `limit` and `rate_limit` use the models that a task with `pydantic=True` gets.

Celery sends a dict in place of a model, and the worker makes a model of it before it calls the body.  The key is calculated from
the same dict on both sides, with Celery's own conversion.  So a key can use an argument like the body does: `{order.id}`.  A key
that uses it as a dict, such as `{order[id]}`, stays the same.
"""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from coord_celery.adapter.task import Arguments, pydantic_converter
from coord_core.system.signatures import read_signature


class SentModel(dict[str, Any]):
    """The dict that Celery sends in place of a model, with the attributes of the model."""

    __slots__ = ("_model",)

    def __init__(self, sent: Mapping[str, Any], model: Any) -> None:
        super().__init__(sent)
        self._model = model

    def __getattribute__(self, name: str) -> Any:
        if name.startswith("_"):
            return super().__getattribute__(name)
        try:
            return getattr(self._model, name)
        except AttributeError:
            if hasattr(dict, name):
                return super().__getattribute__(name)
            raise


def converter_of(body: Any) -> Callable[[Any, Any], Arguments] | None:
    """Return a function that puts `SentModel` into the arguments of a call; None if the task has no `pydantic=True`.

    The function raises what pydantic raises for invalid arguments.

    `body`: the method `run` as the class has it, a function or a static method.
    """
    self_args: list[None] = []
    if isinstance(body, staticmethod):
        wrapper = body.__func__
    else:
        wrapper = body
        self_args.append(None)  # a placeholder for `self`

    convert = pydantic_converter(wrapper)
    if convert is None:
        return None

    positional_kinds = inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD
    names = [name for name, parameter in read_signature(wrapper).parameters.items() if parameter.kind in positional_kinds]
    names_without_self = names[len(self_args) :]

    def with_models(args: Any, kwargs: Any) -> Arguments:
        converted_args, converted_kwargs = convert(*self_args, *args, **kwargs)
        models = dict(zip(names, converted_args, strict=False)) | converted_kwargs

        new_args = [_with_model(value, models[name]) for name, value in zip(names_without_self, args, strict=False)]
        variadic_args = args[len(new_args) :]
        new_kwargs = {name: _with_model(value, models[name]) for name, value in kwargs.items()}
        return (*new_args, *variadic_args), new_kwargs

    return with_models


def _with_model(sent: Any, model: Any) -> Any:
    if isinstance(sent, dict) and not isinstance(model, dict):
        return SentModel(sent, model)
    return sent
