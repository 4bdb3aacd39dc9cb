"""Our pages, and an index of what our sources define.  Sources are not imported: Airflow's provider needs Airflow."""

import ast
import functools
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import coord_core

ROOT = Path(__file__).resolve().parents[2]
#: The folders that contain top-level packages.
ROOTS = (ROOT, ROOT / "integrations" / "celery", ROOT / "integrations" / "airflow", ROOT / "integrations" / "tooz")
PAGE_FOLDERS = ("bench", "deploy", "docs", "examples", "integrations", "model", "tests")
PAGES = sorted(ROOT.glob("*.md")) + [page for folder in PAGE_FOLDERS for page in sorted((ROOT / folder).rglob("*.md"))]
#: Matches a code block with its fences, also inside a list.
BLOCK = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
PACKAGES = ("coord_core", "coord_celery", "coord_airflow", "coord_tooz", "bench", "examples", "scripts", "tests")


@functools.cache
def module(name: str) -> ast.Module | None:
    """Return the module or package of that name, or None."""
    place = Path(*name.split("."))
    for file in itertools.chain.from_iterable((root / place / "__init__.py", root / place.with_suffix(".py")) for root in ROOTS):
        if file.exists():
            return ast.parse(file.read_text())
    return ast.Module([], []) if any((root / place).is_dir() for root in ROOTS) else None


def _definitions(body: list[ast.stmt]) -> Iterator[tuple[str, ast.stmt]]:
    for node in body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name, node
        elif isinstance(node, ast.Import | ast.ImportFrom):
            yield from ((alias.asname or alias.name.partition(".")[0], node) for alias in node.names)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from ((name.id, node) for target in targets for name in ast.walk(target) if isinstance(name, ast.Name))
        elif isinstance(node, ast.If | ast.Try):
            yield from _definitions(node.body + node.orelse)


@functools.cache
def names_in(name: str) -> frozenset[str]:
    """Return the names that a module has, its submodules not included."""
    found = module(name)
    if found is None:
        return frozenset()
    stars = [node.module for node in ast.walk(found) if isinstance(node, ast.ImportFrom) and node.names[0].name == "*"]
    return frozenset(key for key, _ in _definitions(found.body)).union(*(names_in(other) for other in stars if other))


@functools.cache
def _source_texts() -> dict[str, str]:
    """Return our sources by the names of their modules."""
    files = ((root, file) for root in ROOTS for package in PACKAGES[:6] for file in (root / package).rglob("*.py"))
    return {".".join(file.relative_to(root).with_suffix("").parts): file.read_text() for root, file in files}


@functools.cache
def _modules_by_class() -> dict[str, set[str]]:
    """Map each class name to the modules that define it; for a public class, only its own module."""
    found: dict[str, set[str]] = {}
    for home, text in _source_texts().items():
        for name in re.findall(r"^class (\w+)", text, re.MULTILINE):
            found.setdefault(name, set()).add(home)
    return found | {name: {getattr(coord_core, name).__module__} for name in coord_core.__all__ if name in found}


@functools.cache
def members_of(name: str) -> dict[str, ast.stmt] | None:
    """Return what classes of that name define or inherit; None where a base is not ours, or there is no such class."""
    found: dict[str, ast.stmt] = {}
    modules = filter(None, map(module, _modules_by_class().get(name, ())))
    for kind in (node for tree in modules for node in tree.body if isinstance(node, ast.ClassDef) and node.name == name):
        for base in kind.bases:
            text = re.sub(r"\[.*", "", ast.unparse(base)).rpartition(".")[2]
            inherited = {} if text in ("Protocol", "object") else members_of(text)
            if inherited is None:
                return None
            found |= inherited
        found |= dict(_definitions(kind.body))
        for node in ast.walk(kind):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
                found.setdefault(node.attr, ast.Pass())
    return found or None


@functools.cache
def strings() -> frozenset[str]:
    """Return the strings without spaces in our sources, and the names of functions, which are those of fixtures."""
    return frozenset(word for text in _source_texts().values() for word in re.findall(r'(?:"|\bdef )([\w.-]+)\b', text))


@functools.cache
def identifiers() -> frozenset[str]:
    """Return every word of our sources, tests and the blocks of all pages, and the names of their files."""
    others = itertools.chain.from_iterable((ROOT / folder).rglob("*.*") for folder in ("docs", "model", "tests"))
    files = [file for file in others if file.suffix in (".py", ".tla", ".yml") and file.name != "test_names.py"]
    texts = [*_source_texts(), *_source_texts().values(), *(file.stem for file in files), *map(Path.read_text, files)]
    texts += [block for page in PAGES for block in BLOCK.findall(page.read_text())]
    distinct = {*" ".join(texts).split()}  # this leaves the slower regular expression a small part of the text
    return frozenset(re.findall(r"\w+", " ".join(distinct)))


def arguments_of(definition: ast.stmt | None) -> frozenset[str] | None:
    """Return the names of a function's arguments; None where it takes any, or is no function."""
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef) or definition.args.kwarg:
        return None
    return frozenset(one.arg for one in definition.args.args + definition.args.kwonlyargs)
