"""What users install: one wheel with all import packages, the migrations and the types, and the sdist that builds it."""

import filecmp
import itertools
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from scripts import blocking
from scripts.upgrade import PINS

ROOT = Path(__file__).resolve().parent.parent


def build(target: str, source: Path, out: Path) -> Path:
    command = [sys.executable, "-m", "hatchling", "build", "-t", target, "-d", str(out)]
    run = subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    [built] = out.iterdir()
    return built


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", ROOT, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def unpacked_sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    sdist = build("sdist", ROOT, tmp_path_factory.mktemp("sdist"))
    out = tmp_path_factory.mktemp("unpacked")
    subprocess.run(["tar", "--extract", "--file", sdist, "--directory", out, "--strip-components", "1"], check=True)
    return out


@pytest.mark.more
def test_wheel_from_the_sdist_equals_the_wheel_from_the_checkout(wheel: Path, unpacked_sdist: Path, tmp_path: Path):
    rebuilt = build("wheel", unpacked_sdist, tmp_path)
    assert zipfile.ZipFile(rebuilt).namelist() == zipfile.ZipFile(wheel).namelist()
    assert filecmp.cmp(rebuilt, wheel, shallow=False)


@pytest.mark.more
def test_sdist_has_only_what_a_build_needs(wheel: Path, unpacked_sdist: Path):
    files = {str(path.relative_to(unpacked_sdist)) for path in unpacked_sdist.rglob("*") if path.is_file()}
    installed = {re.sub(r"^integrations/\w+/", "", file) for file in files}
    installed = {re.sub(r"^migrations/", "coord_core/storage/migrations/", file) for file in installed}
    assert installed - set(zipfile.ZipFile(wheel).namelist()) == {
        ".gitignore",
        "LICENSE",
        "PKG-INFO",
        "README.md",
        "pyproject.toml",
    }


def test_git_marks_exactly_the_generated_files_of_the_client():
    marked = re.findall(r"^(\S+) linguist-generated$", (ROOT / ".gitattributes").read_text(), re.MULTILINE)
    assert sorted(marked) == sorted(f"coord_core/client/blocking/{name}.py" for name in blocking.FILES)


def test_each_release_in_the_changelog_has_its_date():
    sections = re.findall(r"^## \d+\.\d+\.\d+\n\n(.*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert sections
    assert [line for line in sections if not re.match(r"Released on \d{4}-\d\d-\d\d", line)] == []


@pytest.mark.more
@pytest.mark.parametrize(
    "name",
    [
        "coord_core/__init__.py",
        "coord_core/py.typed",
        "coord_core/storage/migrations/env.py",
        "coord_celery/__init__.py",
        "coord_airflow/get_provider_info.py",
        "coord_tooz/driver.py",
    ],
)
def test_wheel_contains_the_required_file(wheel: Path, name: str):
    assert name in zipfile.ZipFile(wheel).namelist()


@pytest.mark.more
def test_wheel_contains_no_foreign_files(wheel: Path):
    tops = {name.split("/")[0] for name in zipfile.ZipFile(wheel).namelist()}
    assert {top for top in tops if not top.endswith(".dist-info")} == {"coord_core", "coord_celery", "coord_airflow", "coord_tooz"}


@pytest.mark.more
def test_wheel_ships_sources_only(wheel: Path):
    assert [name for name in zipfile.ZipFile(wheel).namelist() if "__pycache__" in name] == []


@pytest.mark.more
def test_migrations_run_from_the_installed_wheel(wheel: Path, tmp_path: Path):
    """The installed package cannot see the checkout's folder."""
    zipfile.ZipFile(wheel).extractall(tmp_path / "site")
    code = """
from sqlalchemy import create_engine, inspect
from coord_core.storage.sqlite.migrate import migrations_directory, run_migrations
assert "site" in str(migrations_directory()), migrations_directory()
with create_engine("sqlite://").connect() as connection, connection.begin():
    run_migrations(connection, "head")
    print(sorted(inspect(connection).get_table_names()))
"""
    env = {"PYTHONPATH": str(tmp_path / "site"), "PATH": "/usr/bin:/bin"}
    run = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    assert "log" in run.stdout


@pytest.mark.slow
@pytest.mark.needs("git")
def test_pip_builds_a_wheel_from_a_git_url(tmp_path: Path):
    """As in docs/install.md, from this repository's last commit.  pip needs a host in the address."""
    if not (ROOT / ".git").exists():
        pytest.skip("these sources are not in git")
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "--wheel-dir", str(tmp_path)]
    run = subprocess.run([*command, f"coord-core @ git+file://localhost{ROOT}"], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    assert [path.suffix for path in tmp_path.iterdir()] == [".whl"]


@pytest.mark.parametrize(("pins", "extras"), [("dev.txt", ["dev"]), ("airflow.txt", ["dev", "airflow"])])
def test_every_dependency_is_pinned_in_the_constraints(pins: str, extras: list[str]) -> None:
    """An unpinned package would get its newest release, which could break the tests for everybody: `python3 -m scripts.upgrade`."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *(each for extra in extras for each in project["optional-dependencies"][extra])]
    pinned = set(re.findall(r"(?m)^([\w.-]+)==", (ROOT / "constraints" / pins).read_text()))
    assert {re.split(r"[^\w.-]", each)[0] for each in wanted} <= pinned


def test_each_minimum_is_the_minor_release_that_the_tests_use():
    """No test runs with a lower one."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = (ROOT / "constraints/airflow.txt").read_text() + (ROOT / "constraints/dev.txt").read_text()
    pins = dict(re.findall(r"(?m)^([\w.-]+)==(\d+\.\d+)", lines))
    for line in itertools.chain(project["dependencies"], *project["optional-dependencies"].values()):
        requirement = Requirement(line)
        for each in requirement.specifier:
            if each.operator == ">=":
                assert each.version == pins[requirement.name], line


@pytest.mark.parametrize("name", [name for name, sources in PINS.items() if "pyproject.toml" in sources])
def test_pinned_versions_meet_the_requirements_of_their_environment(name: str):
    """Otherwise the environment cannot be installed, which only a nightly run would notice."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [extra for option, extra in itertools.pairwise(PINS[name]) if option == "--extra"]
    wanted = [*project["dependencies"], *(line for extra in extras for line in project["optional-dependencies"][extra])]
    pins = re.findall(r"^([\w.-]+)==(\S+)", (ROOT / "constraints" / name).read_text(), re.MULTILINE)
    for requirement in map(Requirement, wanted):
        versions = [version for package, version in pins if package == requirement.name]
        assert versions, requirement
        assert all(version in requirement.specifier for version in versions), requirement
