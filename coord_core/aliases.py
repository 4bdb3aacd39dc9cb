"""Keeps the released names of internal members working, without showing them to editors, type checkers and the reference.

Rule: coord's own code uses only the private name.  An alias forwards to it, so overriding an alias in a subclass has no effect.
"""

from collections.abc import Callable
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)


class _Alias:
    """Descriptor: reads, sets and deletes another attribute."""

    def __init__(self, target: str) -> None:
        self._target = target

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return getattr(owner if instance is None else instance, self._target)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._target, value)

    def __delete__(self, instance: object) -> None:
        delattr(instance, self._target)


def released_names(names: str, **renamed: str) -> Callable[[_Class], _Class]:
    """Class decorator: make each of the space-separated `names` an alias of `_name`, and each keyword an alias of its value."""

    def add_aliases(kind: _Class) -> _Class:
        for name, target in ({name: f"_{name}" for name in names.split()} | renamed).items():
            setattr(kind, name, _Alias(target))
        return kind

    return add_aliases
