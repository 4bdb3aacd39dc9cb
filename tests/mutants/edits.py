"""Changes one definition of the sources: a function or a constant.

The definition is found by its name, and the place in it by its syntax.  So comments, line breaks, and the file don't matter.
"""

import ast
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from textwrap import dedent
from typing import Any

ROOT = Path(__file__).resolve().parents[2]

#: The packages that edits can change.
PACKAGES = ("coord_core", "integrations/celery/coord_celery")

#: Source texts by the name of their module.
Sources = Mapping[str, str]


@dataclass(slots=True)
class Edit:
    """One replacement."""

    #: As much of the dotted name as makes it unique, such as `RaftNode.step`.
    where: str
    #: An expression or statements that occur exactly once in the definition.  Empty: `new` is inserted before the first statement.
    old: str = ""
    new: str = ""
    #: The commit that last changed this edit, and whose names it uses.  Empty: it uses the names of the working tree.
    commit: str = ""


class Mismatch(Exception):
    """An edit or a catcher no longer matches the sources, so `bugs.txt` must be updated."""


def module_name(path: str) -> str:
    return path.removeprefix("integrations/celery/").removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@cache
def current_sources() -> Sources:
    paths = (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py")))
    return {module_name(path.relative_to(ROOT).as_posix()): path.read_text(encoding="utf-8") for path in paths}


def changed_sources(edits: Iterable[Edit], sources: Sources) -> Sources:
    """Return the sources of the changed modules.  Raises `Mismatch`."""
    trees: dict[str, ast.Module] = {}
    for edit in edits:
        module, name = locate(edit.where, sources)
        if module not in trees:
            trees[module] = ast.parse(sources[module])
        _apply_edit(dict(_walk_definitions(trees[module]))[name], edit)
    return {module: ast.unparse(ast.fix_missing_locations(tree)) for module, tree in trees.items()}


def locate(where: str, sources: Sources) -> tuple[str, str]:
    """Return the module that has the definition, and the rest of its dotted name.  Raises `Mismatch`."""
    names = where.split(".")
    found = [
        (module, ".".join(names[at:]))
        for at in range(len(names))
        for module, source in sources.items()
        if (at == 0 or f".{module}".endswith("." + ".".join(names[:at])))
        and names[at] in _top_level_names(source)
        and ".".join(names[at:]) in definitions(source)
    ]
    if len(found) != 1:
        raise Mismatch(f"{where} is defined {len(found)} times: {[module for module, _ in found]}")
    return found[0]


@cache
def definitions(source: str) -> Mapping[str, ast.stmt]:
    """Return the functions, methods and constants of a module by their dotted names.  The caller must not change them."""
    return dict(_walk_definitions(ast.parse(source)))


def parse_code(text: str) -> ast.Module:
    return ast.parse(dedent(text).strip())


@cache
def _top_level_names(source: str) -> frozenset[str]:
    """Return the names that a module may define, without parsing it, which takes too long."""
    return frozenset(re.findall(r"^(?:async def |def |class )?(\w+)", source, re.MULTILINE))


def _walk_definitions(owner: ast.Module | ast.ClassDef, prefix: str = "") -> Iterator[tuple[str, ast.stmt]]:
    for node in owner.body:
        match node:
            case ast.ClassDef(name=name):
                yield from _walk_definitions(node, f"{prefix}{name}.")
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield prefix + name, node
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield prefix + name, node


def _apply_edit(definition: ast.stmt, edit: Edit) -> None:
    old, new = parse_code(edit.old).body, parse_code(edit.new).body
    if not old:
        if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
            raise Mismatch(f"{edit.where} is not a function, so it has no first statement")
        first = 1 if ast.get_docstring(definition) is not None else 0
        definition.body[first:first] = new
        return
    replacement: ast.expr | list[ast.stmt]
    match old, new:
        case [ast.Expr(value=before)], [ast.Expr(value=after)]:
            places = list(_find_expressions(definition, ast.dump(before)))
            replacement = after
        case _:
            places = list(_find_statements(definition, [ast.dump(each) for each in old]))
            replacement = new or [ast.Pass()]
    if len(places) != 1:
        raise Mismatch(f"{edit.where} has {edit.old.strip()!r} {len(places)} times, not once")
    holder, key = places[0]
    if isinstance(holder, list):
        holder[key] = replacement
    else:
        setattr(holder, key, replacement)


def _find_expressions(definition: ast.AST, wanted: str) -> Iterator[tuple[Any, Any]]:
    for node in ast.walk(definition):
        for field, value in ast.iter_fields(node):
            if isinstance(value, ast.expr) and ast.dump(value) == wanted:
                yield node, field
            elif isinstance(value, list):
                yield from ((value, at) for at, each in enumerate(value) if isinstance(each, ast.expr) and ast.dump(each) == wanted)


def _find_statements(definition: ast.AST, wanted: list[str]) -> Iterator[tuple[Any, Any]]:
    for node in ast.walk(definition):
        for _, value in ast.iter_fields(node):
            if isinstance(value, list) and value and isinstance(value[0], ast.stmt):
                dumps = [ast.dump(each) for each in value]
                for at in range(len(dumps) - len(wanted) + 1):
                    if dumps[at : at + len(wanted)] == wanted:
                        yield value, slice(at, at + len(wanted))
