"""No hint installs coord by its name, because a package with that name on PyPI is not this project."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
FOLDERS = ("coord_core", "integrations", "deploy", "docs", "examples", "scripts")

BY_NAME = re.compile(
    r"""
      coord[-_]core \\* \[ (?! [\w,]+ \] \s @ )                          # with extras, and without a URL
    | (?:[Ii]nstall|add) [\s'"`]+ (?:-\S+ [\s'"`]+)* coord[-_]core (?! [-\[] | \s @ )
    | pip[3x]? \s install [\s'"]+ (?:-\S+ [\s'"]+)* coord (?! [-\w/] )
    """,
    re.VERBOSE,
)


@pytest.mark.parametrize("hint", ["pip install -U coord-core", "get coord-core[{kind}]", r"'coord-core\\[x]'", "pip install coord"])
def test_pattern_finds_an_installation_by_name(hint):
    assert BY_NAME.search(hint)


def test_no_hint_installs_coord_from_pypi():
    files = [ROOT / "README.md", *(file for folder in FOLDERS for file in (ROOT / folder).rglob("*") if file.is_file())]
    found = []
    for file in files:
        if file.parent.name in ("__pycache__", "adr"):  # a decision can quote a command that it rejects
            continue
        text = file.read_text(errors="replace")
        if "nstall" in text or "coord-core" in text:
            found += [f"{file.relative_to(ROOT)}: {hint}" for hint in BY_NAME.findall(text)]
    assert found == []
