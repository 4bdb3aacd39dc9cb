"""The docstrings of all public names: each has the required parts, and its examples run."""

import ast
import asyncio
import inspect
import re
import shutil
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NewType

import pytest

import coord_core
import coord_core.client
from coord_core.testing.pytest_plugin import CoordNode
from scripts import blocking
from tests.client.class_pairs import CLASS_PAIRS, methods_of

#: The cluster of all examples.
URL = "coord://h1,h2,h3/app"
WIDTH_MAX = 88
#: An indented block is code; the sections `Args:` and the like are indented too.
_CODE = re.compile(r"(?:^|\n\n)((?: {4}.*\n?|\n(?= {4}))+)")
_SECTION = re.compile(r"^(Args|Attributes|Returns|Raises):\n((?: {4}.*\n?)+)", re.MULTILINE)
CLIENT = Path(coord_core.client.__file__).parent


def documented() -> Iterator[tuple[str, Any]]:
    """Yield every public function, class and method, by its name."""
    for thing in (getattr(coord_core, name) for name in coord_core.__all__):
        if isinstance(thing, NewType) or (inspect.isclass(thing) and issubclass(thing, BaseException)):
            continue
        yield thing.__name__, thing
        if inspect.isclass(thing):
            for name, member in methods_of(thing).items():
                yield f"{thing.__name__}.{name}", member


DOCUMENTED = dict(documented())
EXAMPLES = {
    f"{name}-{number}" if number else name: textwrap.dedent(code)
    for name, thing in DOCUMENTED.items()
    for number, code in enumerate(_CODE.findall(_SECTION.sub("", inspect.getdoc(thing) or "")))
}


@pytest.fixture(scope="module")
def node() -> Iterator[CoordNode]:
    """A node with the bus consumers and group members that the examples expect."""
    directory = tempfile.mkdtemp(prefix="coord-test-")
    node = CoordNode(f"coord+embedded://{directory}?ttl=1m&timeout=1m")
    group = node.client.group("/workers")
    group.callback("rebuild")(lambda table: f"{table} rebuilt")
    group.join()
    node.client.bus("/services").consumer("greet", lambda message: f"{message} world!")
    yield node
    node.close()
    shutil.rmtree(directory, ignore_errors=True)


@pytest.mark.xdist_group("docstrings")
@pytest.mark.parametrize("name", EXAMPLES)
def test_docstring_example_runs_without_errors(name: str, node: CoordNode):
    """An example with a barrier runs concurrently once for each party."""
    code = EXAMPLES[name].replace(URL, node.url)
    compiled = compile(code, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    parties = int(next(iter(re.findall(r"parties=(\d+)", code)), 1))
    if "await " in code or "async " in code:
        asyncio.run(awaited(compiled, node.url, parties))
    else:
        with coord_core.connect(node.url) as client, ThreadPoolExecutor(parties) as threads:
            names = [{"client": client, "coord_core": coord_core} for _ in range(parties)]
            list(threads.map(exec, [compiled] * parties, names))


async def awaited(code: Any, url: str, parties: int) -> None:
    async with await coord_core.connect_async(url) as client:
        running = [eval(code, {"client": client, "coord_core": coord_core}) for _ in range(parties)]
        await asyncio.gather(*running)


def test_examples_fit_the_line_width():
    assert [line for code in EXAMPLES.values() for line in code.splitlines() if len(line) > WIDTH_MAX] == []


def test_docstrings_document_their_arguments():
    """All of them, where a docstring lists any; and none that are not there."""
    for name, thing in DOCUMENTED.items():
        said = dict(_SECTION.findall(inspect.getdoc(thing) or ""))
        assert inspect.getdoc(thing), f"{name} has no docstring"
        if "Args" in said:
            lines = re.findall(r"^ {4}(\w[\w, ]*):", said["Args"], re.MULTILINE)
            explained = {each for line in lines for each in line.split(", ")}
            assert explained == {each for each in inspect.signature(thing).parameters if each != "self"}, name


def test_class_docstrings_have_an_example_after_the_summary():
    """After a line that says what they are.  Records need none."""
    kinds = [thing for thing in DOCUMENTED.values() if inspect.isclass(thing) and not hasattr(thing, "__match_args__")]
    classes = {kind.__name__: inspect.getdoc(kind) or "" for kind in kinds}
    assert [name for name, text in classes.items() if not re.match(r"\S.*\n\n {4}\S", text)] == []


def words(thing: Any) -> str:
    """Return a docstring on one line: its lines may break elsewhere."""
    return " ".join((inspect.getdoc(thing) or "").split())


@pytest.mark.parametrize("folder", [CLIENT, *(path.parent for path in CLIENT.glob("*/__init__.py"))], ids=lambda path: path.name)
def test_package_lists_its_modules(folder: Path):
    """Except those of single resources, which have the resource's name."""
    said = set(re.findall(r"`(\w+)`", ast.get_docstring(ast.parse((folder / "__init__.py").read_text())) or ""))
    there = {path.stem for path in folder.iterdir() if path.suffix in ("", ".py") and path.stem[0] != "_"}
    assert there - set(blocking.FILES) <= said


@pytest.mark.parametrize("pair", CLASS_PAIRS, ids=lambda pair: pair[0].__name__)
def test_docstring_of_each_async_module_names_its_blocking_counterpart(pair: tuple[type, type]):
    asynchronous, blocking = (sys.modules[kind.__module__] for kind in pair)
    assert f"`{blocking.__name__.removeprefix('coord_core.client.')}`" in words(asynchronous)
