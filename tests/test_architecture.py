"""The imports, their cost, and a few rules for the source that no linter checks."""

import ast
import re
import subprocess
import sys
from copy import deepcopy
from graphlib import TopologicalSorter
from pathlib import Path
from types import ModuleType

import grimp
import pytest
from importlinter.api import read_configuration
from importlinter.contracts.forbidden import ForbiddenContract

import coord_core
import coord_core.fencing

ROOT = Path(__file__).resolve().parent.parent
SOURCES = sorted([*ROOT.glob("coord_core/**/*.py"), *ROOT.glob("integrations/**/*.py")])
PURE = ("raft", "machine", "replica", "protocol")
FORBIDDEN_CALLS = re.compile(r"\b(time\.(time|monotonic)|datetime\.now|random\.(random|choice|randint)|uuid4|os\.urandom)\(")

CONFIGURATION = read_configuration(str(ROOT / "pyproject.toml"))
PACKAGES = [name for name in CONFIGURATION["session_options"]["root_packages"] if name.startswith("coord_")]

#: The contract that allows imports by wildcards, and imports that it must refuse.  A module called `new` does not exist yet.
ALLOW_LIST = "The plugins and the console import only the listed modules of the core"
NOT_ALLOWED = [
    ("coord_celery.cluster.link", "coord_core.client.runtime.driver"),
    ("coord_celery.cluster.link", "coord_core.client.new"),
    ("coord_celery.cluster.link", "coord_core.cli.main"),
    ("coord_airflow.guard", "coord_core.client.session.session"),
    ("coord_airflow", "coord_core.new"),
    ("coord_tooz.driver", "coord_core.client.blocking.threads"),
    ("coord_core.console.app", "coord_core.client.runtime.driver"),
    ("coord_core.console.app", "coord_core.server.server"),
]

#: The imports of coord's modules by `import_module`, which import-linter does not see.
IMPORTS_BY_NAME = {
    ("coord_core", "coord_core.exports"),
    ("coord_core.client.runtime.address_resolver", "coord_core.config.derived"),
    ("coord_core.client.runtime.address_resolver", "coord_core.embedded"),
    ("coord_core.testing.pytest_plugin", "coord_core.embedded"),
    ("coord_celery.testing", "coord_core.embedded"),
}


def module_name(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[2:] if parts[0] == "integrations" else parts).removesuffix(".__init__")


@pytest.mark.more
def test_wildcards_do_not_allow_the_plugins_to_import_internal_modules():
    """`lint-imports` checks the contracts, but it also passes if a wildcard allows too much."""
    (options,) = [each for each in CONFIGURATION["contracts_options"] if each["name"] == ALLOW_LIST]
    contract = ForbiddenContract(ALLOW_LIST, CONFIGURATION["session_options"], options)
    graph = grimp.build_graph(*PACKAGES, include_external_packages=True, cache_dir=None)
    for importer, imported in NOT_ALLOWED:
        assert importer in graph.modules
        assert imported in graph.modules or imported.endswith(".new")
        changed = deepcopy(graph)
        changed.add_import(importer=importer, imported=imported, line_number=1, line_contents=f"import {imported}")
        assert not contract.check(changed, verbose=False).kept, f"{importer} may import {imported}"


def test_each_module_of_the_celery_plugin_is_on_a_layer():
    """import-linter checks that only for the plugin's own children."""
    (options,) = [each for each in CONFIGURATION["contracts_options"] if each.get("containers") == ["coord_celery"]]
    layers = tuple(f"coord_celery.{name}." for layer in options["layers"] for name in re.findall(r"[\w.]+", layer))
    modules = [module_name(path) for path in ROOT.glob("integrations/celery/**/*.py") if path.name != "__init__.py"]
    assert [module for module in modules if not f"{module}.".startswith(layers)] == []


def test_modules_form_no_cycle_at_run_time():
    """Imports inside functions and by name count, too."""
    graph = grimp.build_graph(*PACKAGES, exclude_type_checking_imports=True, cache_dir=None)
    for importer, imported in IMPORTS_BY_NAME:
        graph.add_import(importer=importer, imported=imported)
    TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()


def test_imports_by_name_are_listed():
    call = re.compile(rf"""(?:import_module|__import__)\(\s*["']((?:{"|".join(PACKAGES)})[\w.]*)["']""")
    assert {(module_name(path), name) for path in SOURCES for name in call.findall(path.read_text())} == IMPORTS_BY_NAME


def test_core_has_no_string_that_names_a_plugin_module():
    """It could import the plugin with such a string, in a way that no contract sees."""
    plugin = re.compile(r"coord_(celery|airflow|tooz)([.:][\w.:]*)?")
    found = [
        (module_name(path), node.value)
        for path in SOURCES
        if path.is_relative_to(ROOT / "coord_core") and plugin.search(source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and plugin.fullmatch(node.value)
    ]
    assert found == []


@pytest.mark.more
def test_importing_for_plugins_does_not_load_the_blocking_client():
    """The console uses only the async client."""
    code = "import coord_core.client.for_plugins, sys; print('coord_core.client.blocking' in sys.modules)"
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "False"


def test_pure_packages_use_no_clock_and_no_random_numbers():
    """A replica that reads a clock cannot be replayed."""
    assert [path for path in SOURCES if path.relative_to(ROOT).parts[1] in PURE and FORBIDDEN_CALLS.search(path.read_text())] == []


def test_every_module_has_a_docstring():
    sources = {path: path.read_text() for path in SOURCES}
    assert [path for path, source in sources.items() if source.strip() and not re.match(r'(#.*\n)*r?"""\S', source)] == []


def test_no_module_has_a_generic_name():
    """A module called `utils` collects unrelated code."""
    bad = [path for path in SOURCES if re.search(r"(utils?|helpers?|manager|misc|common)\.py$", path.name)]
    assert bad == []


@pytest.mark.parametrize("package", [coord_core, coord_core.fencing])
def test_every_public_name_can_be_imported(package: ModuleType):
    assert [name for name in package.__all__ if not hasattr(package, name)] == []
    assert set(package.__all__) <= set(dir(package))  # shells complete these


@pytest.mark.more
def test_lazy_import_keeps_a_mocked_public_name():
    """A test may set the mock before its first use of another name loads them all."""
    code = "import coord_core; coord_core.connect = 'mock'; coord_core.Client; print(coord_core.connect)"
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "mock"


@pytest.mark.more
@pytest.mark.parametrize("line", ["import coord_core", "from coord_core import CoordError, errors", "from coord_core import types"])
def test_importing_errors_does_not_load_the_client(line: str):
    """Airflow reads a DAG file every few seconds, and a node imports this package, too."""
    code = f"import sys; {line}; print('coord_core.exports' in sys.modules)"
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "False"


@pytest.mark.more
def test_importing_fencing_does_not_load_asyncio():
    """Importing asyncio would double the time, and only the ASGI middleware needs it."""
    code = "import coord_core.fencing, sys; print('asyncio' in sys.modules)"
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "False"


@pytest.mark.more
def test_importing_coord_core_loads_no_server_libraries():
    """Web processes import it, and must start quickly."""
    code = "import coord_core, sys; print([m for m in ('sqlalchemy', 'alembic', 'celery', 'click', 'rich') if m in sys.modules])"
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "[]"


def test_no_file_imports_a_test_file():
    """What several tests share belongs in a module beside them, or in tests/support."""
    imports = re.compile(r"^\s*(?:from|import) tests\.[\w.]*\btest_\w+", re.MULTILINE)
    assert [path for path in ROOT.glob("tests/**/*.py") if imports.search(path.read_text())] == []
