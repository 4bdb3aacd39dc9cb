"""Translates an edit from the names of the commit that wrote it to today's names, so that a rename needs no change of `bugs.txt`.

A definition's *shape* is its syntax tree without names, strings, docstrings and types.  A definition was renamed if its name is
gone, and exactly one new definition has nearly the same shape.  Two versions with exactly the same shape have their names at the
same positions, which pairs each old name with its new one.  The translated edit must still match exactly once.
"""

import ast
import io
import subprocess
import tarfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from difflib import SequenceMatcher
from functools import cache

from tests.mutants.edits import PACKAGES, ROOT, Edit, Mismatch, Sources, definitions, locate, module_name, parse_code

#: The field that holds the name, for each kind of node that has one.
_NAME_FIELDS = {ast.Name: "id", ast.arg: "arg", ast.Attribute: "attr", ast.keyword: "arg", ast.Constant: "value"}

#: How much of its shape a definition must keep, if it was both renamed and changed.
_SIMILARITY_MIN = 0.9

#: A name with its kind, because `self.size = size` has two names that can change independently.
Name = tuple[type[ast.AST], str]
Shape = tuple[object, ...]


@cache
def sources_at(commit: str) -> Sources:
    archive = subprocess.run(["git", "archive", commit, "--", *PACKAGES], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        files = ((member.name, tar.extractfile(member)) for member in tar if member.name.endswith(".py"))
        return {module_name(path): file.read().decode() for path, file in files if file is not None}


def follow_renames(edit: Edit, before: Sources, today: Sources) -> Edit:
    """Return the edit for `today`, given the sources that it was written for.  Raises `Mismatch`."""
    try:
        old_module, old_name = locate(edit.where, before)
    except Mismatch:
        return edit  # the edit was committed before its code
    module, name = _find_successor(edit.where, old_module, old_name, before, today)
    old, new = definitions(before[old_module])[old_name], definitions(today[module])[name]
    still_used = set(_names(new))
    renames = {key: text for key, text in _module_renames(before[old_module], today[module]).items() if key not in still_used}
    own = _pair_names([(old, new)])
    renames |= own
    taken = {(ast.Name, value) for (kind, _), value in own.items() if kind is ast.Name}
    if clashes := taken.intersection(_names(parse_code(edit.new))) - renames.keys():
        raise Mismatch(f"{edit.where} now has its own {', '.join(sorted(text for _, text in clashes))}")
    return Edit(f"{module}.{name}", _rename(edit.old, renames), _rename(edit.new, renames))


def _find_successor(where: str, old_module: str, old_name: str, before: Sources, today: Sources) -> tuple[str, str]:
    if old_name in definitions(today.get(old_module, "")):
        return old_module, old_name
    for moved in (where, old_name):
        with suppress(Mismatch):
            module, name = locate(moved, today)
            if name not in definitions(before.get(module, "")):
                return module, name
    old = definitions(before[old_module])
    new_modules = [module for module in today if module not in before]
    found: list[tuple[str, str]] = []
    for modules in ([old_module], new_modules):
        added = {
            (module, name): _shape(definition)
            for module in modules
            for name, definition in definitions(today.get(module, "")).items()
            if module != old_module or name not in old
        }
        shape = _shape(old[old_name])
        found = [key for key in added if added[key] == shape] or [key for key in added if _is_similar(added[key], shape)]
        if found:
            break
    if len(found) != 1:
        raise Mismatch(f"{where} is gone, and {len(found)} new definitions have its shape: {[name for _, name in found]}")
    return found[0]


def _is_similar(one: Shape, other: Shape) -> bool:
    matcher = SequenceMatcher(None, one, other, autojunk=False)
    return all(ratio() >= _SIMILARITY_MIN for ratio in (matcher.real_quick_ratio, matcher.quick_ratio, matcher.ratio))


@cache
def _module_renames(before: str, today: str) -> Mapping[Name, str]:
    """Return the renames that a whole module shows.  A replacement may use names that its definition doesn't."""
    old, new = definitions(before), definitions(today)
    pairs = [(old[name], new[name]) for name in old if name in new]
    for gone in (old[name] for name in old if name not in new):
        successors = [new[name] for name in new if name not in old and _shape(new[name]) == _shape(gone)]
        if len(successors) == 1:
            pairs.append((gone, successors[0]))
    return {name: text for name, text in _pair_names(pairs).items() if name[0] is not ast.Constant}


def _pair_names(pairs: Iterable[tuple[ast.stmt, ast.stmt]]) -> dict[Name, str]:
    """Return the new name for each old one, unless it has several."""
    found: defaultdict[Name, set[str]] = defaultdict(set)
    for old, new in pairs:
        if _shape(old) == _shape(new):
            for name, (_, text) in zip(_names(old), _names(new), strict=True):
                found[name].add(text)
    return {name: texts.pop() for name, texts in found.items() if len(texts) == 1}


def _rename(code: str, renames: dict[Name, str]) -> str:
    tree = parse_code(code)
    for node, _ in _walk(tree):
        if (name := _name_of(node)) in renames:
            setattr(node, _NAME_FIELDS[type(node)], renames[name])
    return ast.unparse(tree)


@cache
def _shape(definition: ast.stmt) -> Shape:
    return tuple(
        (type(node), len(children), _name_of(node) is None and isinstance(node, ast.Constant) and repr(node.value))
        for node, children in _walk(definition)
    )


@cache
def _names(tree: ast.AST) -> tuple[Name, ...]:
    return tuple(name for node, _ in _walk(tree) if (name := _name_of(node)) is not None)


def _name_of(node: ast.AST) -> Name | None:
    text = getattr(node, _NAME_FIELDS.get(type(node), ""), None)
    return (ast.Name if isinstance(node, ast.arg) else type(node), text) if isinstance(text, str) else None


def _walk(tree: ast.AST) -> Iterator[tuple[ast.AST, list[ast.AST]]]:
    """Yield each node with its children, depth first, without docstrings and types."""
    stack = [tree]
    while stack:
        node = stack.pop()
        types = getattr(node, "annotation", None), getattr(node, "returns", None)
        children = [
            child
            for child in ast.iter_child_nodes(node)
            if child not in types and not (isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant))
        ]
        yield node, children
        stack += children
