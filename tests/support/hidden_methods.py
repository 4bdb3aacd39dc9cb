"""Finds attributes of a plugin's classes that hide a method of another class in their MRO.

Type checkers miss that if the other class has no types, and it fails only when the other library calls its method.
"""

import ast
import dataclasses
import functools
import importlib
import inspect
import sys
from pathlib import Path
from types import ModuleType


def classes_of(package: ModuleType) -> list[type]:
    """Import all modules of the package, and return the classes that they define."""
    root = Path(package.__file__).parent
    classes = []
    for path in sorted(root.rglob("*.py")):
        name = ".".join(path.relative_to(root.parent).with_suffix("").parts).removesuffix(".__init__")
        members = vars(importlib.import_module(name)).values()
        classes += [member for member in members if isinstance(member, type) and member.__module__ == name]
    return classes


def is_mixin(kind: type) -> bool:
    """Return whether the class has no base, but calls `super()`."""
    calls = [ast.unparse(node) for node in ast.walk(_definition(kind)) if isinstance(node, ast.Call)]
    return kind.__bases__ == (object,) and "super()" in calls


def hidden_methods(kind: type, *other_bases: type) -> list[str]:
    """Return a line for each method that an attribute of `kind` hides.  `other_bases`: classes with which it is combined."""
    bases = [*kind.__mro__[1:], *(base for other in other_bases for base in other.__mro__)]
    return [
        f"{kind.__name__}.{name} hides the method of {base.__name__}"
        for name in sorted(_class_attributes(kind) | _instance_attributes(kind))
        for base in dict.fromkeys(bases)
        if _is_method(vars(base).get(name))
    ]


def _is_method(value: object) -> bool:
    return inspect.isfunction(value) or isinstance(value, classmethod | staticmethod | type(dict.get))


def _class_attributes(kind: type) -> set[str]:
    """Python sets `__hash__` to None in a class with `__eq__`, and `__annotate_func__` in one whose annotations were read."""
    return {name for name in vars(kind) if not callable(getattr(kind, name, None))} - {"__hash__", "__annotate_func__"}


def _instance_attributes(kind: type) -> set[str]:
    is_dataclass = "__dataclass_fields__" in vars(kind)  # a subclass only inherits the fields
    names = {field.name for field in dataclasses.fields(kind)} if is_dataclass else set()
    for node in ast.walk(_definition(kind)):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Store()):
                names.add(node.attr)
    return names


def _definition(kind: type) -> ast.AST:
    """A class that a function has made, such as `namedtuple`, has an empty definition."""
    return _definitions(kind.__module__).get(kind.__name__, ast.Pass())


@functools.cache
def _definitions(module: str) -> dict[str, ast.ClassDef]:
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {node.name: node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}
