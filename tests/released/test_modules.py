"""No public module is left out of the record."""

import re
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.released.modules import INTERNAL, PACKAGES, all_modules, is_public

ROOT = Path(__file__).parents[2]
_NAME = re.compile(rf"\b(?:{'|'.join(PACKAGES)})(?:\.\w+)*")
#: Pages about coord's own source.
_FOR_DEVELOPERS = ("docs/adr/*", "docs/architecture.md", "docs/extending.md")


def test_every_package_of_the_wheel_is_recorded() -> None:
    assert {path.parent.name for path in (*ROOT.glob("coord_*/__init__.py"), *ROOT.glob("integrations/*/coord_*/__init__.py"))} == {
        *PACKAGES
    }


@pytest.mark.parametrize("package", PACKAGES)
def test_each_internal_module_exists(package: str) -> None:
    names = [module.partition(".")[2] for module in all_modules(package)]
    assert [pattern for pattern in INTERNAL[package].split() if not any(fnmatchcase(name, pattern) for name in names)] == []


def test_modules_that_the_manual_names_are_public() -> None:
    """Also a new one below a package that is internal."""
    modules = {module for package in PACKAGES for module in all_modules(package)}
    pages = [
        ROOT / "README.md",
        *(page for folder in ("docs", "deploy", "examples", "integrations") for page in ROOT.glob(f"{folder}/**/*.md")),
    ]
    named = set()
    for page in pages:
        if not any(fnmatchcase(str(page.relative_to(ROOT)), pattern) for pattern in _FOR_DEVELOPERS):
            for name in _NAME.findall(page.read_text()):
                named.add(max((module for module in modules if f"{name}.".startswith(f"{module}.")), key=len))
    assert "coord_airflow.decorators" in named
    assert [module for module in named if not is_public(module)] == []
