"""Reads the public names from the sources, and the list of those that the reference shows: `docs/reference.toml`.

Nothing is imported, so this works without Airflow.  It sees what a type checker sees.
"""

import ast
import functools
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import griffe
from griffe_sphinx import SphinxCommentsExtension

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = {"coord_core": ROOT, "coord_celery": ROOT / "integrations/celery", "coord_airflow": ROOT / "integrations/airflow"}
#: The asynchronous forms whose names are not `Async` and the blocking name.
_ASYNC_NAMES = {"connect": "connect_async", "Subscription": "Consumer"}
#: Packages of `coord_core` that define no public name.  They are skipped to save time.
_SKIPPED = ("cli", "console", "machine", "raft", "replica", "server", "storage")


@dataclass(frozen=True)
class Page:
    section: str
    title: str
    #: The page of the manual that explains the subject.
    guide: str
    #: The listed members of each name, by its import path.
    names: dict[str, list[str]]


class TypeCheckerView(griffe.Extension):
    """Leaves out the branches of `if TYPE_CHECKING` that type checkers skip, and the packages without public names."""

    def on_module_node(self, *, node: Any, agent: Any, **_: Any) -> None:
        if any(agent.filepath.is_relative_to(ROOT / "coord_core" / name) for name in _SKIPPED):
            node.body = []

    def on_node(self, *, node: Any, **_: Any) -> None:
        if isinstance(node, ast.Module | ast.ClassDef):
            node.body = [each for statement in node.body for each in self._visible(statement)]

    def _visible(self, statement: ast.stmt) -> list[ast.stmt]:
        if not isinstance(statement, ast.If):
            return [statement]
        branches = {"TYPE_CHECKING": statement.body, "not TYPE_CHECKING": statement.orelse}
        return branches.get(ast.unparse(statement.test), [statement])


@functools.cache
def sources() -> griffe.ModulesCollection:
    """Return all objects of the packages, by their paths."""
    extensions = griffe.load_extensions(TypeCheckerView(), SphinxCommentsExtension())
    loader = griffe.GriffeLoader(search_paths=list(PACKAGES.values()), extensions=extensions, allow_inspection=False)
    for package in PACKAGES:
        loader.load(package, try_relative_path=False)
    loader.resolve_aliases(external=False)
    return loader.modules_collection


def find(path: str) -> Any:
    """Return the definition that an import path leads to."""
    found = sources()[path]
    return found.final_target if found.is_alias else found


def members_of(path: str) -> dict[str, Any]:
    """Return the members that coord's classes define for a class, also the private ones."""
    return find(path).all_members if find(path).is_class else {}


def types_in(annotation: Any) -> Iterator[Any]:
    """Yield the definitions of coord's types in an annotation."""
    for part in annotation.iterate(flat=True) if isinstance(annotation, griffe.Expr) else ():
        path = part.canonical_path if isinstance(part, griffe.ExprName) else ""
        is_type_parameter = "[" in path
        if path.startswith(tuple(PACKAGES)) and not is_type_parameter:
            yield find(path)


@functools.cache
def pages() -> list[Page]:
    """Return the pages of the reference.  A page of the blocking client has a counterpart for asyncio."""
    found = []
    for section, tables in tomllib.loads((ROOT / "docs/reference.toml").read_text()).items():
        listed = [
            Page(section, title, names.pop("guide"), {path: members.split() for path, members in names.items()})
            for title, names in tables.items()
        ]
        found += listed + [page for page in map(_async_page, listed) if page.names]
    return found


def _async_page(page: Page) -> Page:
    names = {}
    for path, members in page.names.items():
        module, _, name = path.rpartition(".")
        twin = _ASYNC_NAMES.get(name, f"Async{name}")
        if module == "coord_core" and twin in sources()[module].members:
            there = members_of(f"{module}.{twin}")
            spellings = (each for member in members for each in (member, f"a{member}"))  # `close` can be `aclose`
            names[f"{module}.{twin}"] = [each for each in spellings if each in there]
    return Page("asyncio", page.title, page.guide, names)
