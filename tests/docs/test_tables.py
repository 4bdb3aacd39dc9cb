"""The manual's tables of errors, loggers and extras agree with the code."""

import re
import tomllib

import coord_core
from coord_core import errors
from tests.docs.sources import ROOT


def rows_of(page: str, heading: str) -> list[list[str]]:
    """Return the cells of the table under a heading, without backticks and bold type."""
    section = (ROOT / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("|")][2:]
    return [[cell.strip(" *`") for cell in row.split("|")[1:-1]] for row in rows]


def test_table_of_errors_has_every_error_that_a_program_can_get():
    kinds = (kind for kind in vars(errors).values() if isinstance(kind, type) and errors.CoordError in kind.__mro__[1:])
    names = [kind.__name__ for kind in kinds if not issubclass(kind, errors.NodeError)]
    rows = rows_of("docs/guide/errors.md", "All errors")
    assert {row[0] for row in rows} == {name if name in coord_core.__all__ else f"coord_core.errors.{name}" for name in names}
    for name, base, meaning, advice in rows:
        assert getattr(errors, base) in getattr(errors, name.rpartition(".")[2]).__bases__
        assert meaning
        assert advice


def test_table_of_loggers_has_every_logger():
    sources = (file.read_text() for folder in ("coord_core", "integrations") for file in (ROOT / folder).rglob("*.py"))
    used = {name for text in sources for name in re.findall(r'getLogger\("(coord\.\w+|coord_\w+)', text)}
    assert {name for name, _ in rows_of("docs/guide/logging.md", "Loggers")} == used


def test_installation_page_names_the_package_and_its_extras():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for_users = {name for name, packages in project["optional-dependencies"].items() if packages} - {"dev", "docs"}
    assert {name for name, *_ in rows_of("docs/install.md", "Extras")} == for_users
    assert f"\n{project['name']} @ git+" in (ROOT / "docs/install.md").read_text()
