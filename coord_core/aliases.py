"""Keeps the released names of internal members working, without showing them to editors, type checkers and the reference.

Rule: coord's own code uses only the private name.  An alias forwards to it, so overriding an alias in a subclass has no effect.

Add no more aliases, and hide no more members: a new name is public only if the manual or the reference has it.
"""

from collections.abc import Callable
from typing import Any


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


class _AliasOfPart:
    """Descriptor: reads an attribute of one of the instance's parts."""

    def __init__(self, part: str, kind: type, name: str) -> None:
        self._part, self._kind, self._name = part, kind, name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return getattr(self._kind, self._name, self) if instance is None else getattr(getattr(instance, self._part), self._name)


def released_names_of[Class: type](part: str, part_kind: type, names: str) -> Callable[[Class], Class]:
    """Class decorator: make each of the space-separated `names` an alias of the same name in the attribute `part`."""

    def add_aliases(kind: Class) -> Class:
        for name in names.split():
            setattr(kind, name, _AliasOfPart(part, part_kind, name))
        return kind

    return add_aliases


def released_names[Class: type](names: str, **renamed: str) -> Callable[[Class], Class]:
    """Class decorator: make each of the space-separated `names` an alias of `_name`, and each keyword an alias of its value."""

    def add_aliases(kind: Class) -> Class:
        for name, target in ({name: f"_{name}" for name in names.split()} | renamed).items():
            setattr(kind, name, _Alias(target))
        return kind

    return add_aliases
