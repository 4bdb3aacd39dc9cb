"""What importing this package needs, and what it costs Airflow each time it parses a DAG file."""

import ast
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.coord_airflow.releases import needs_watchers

PROVIDER_DIR = Path(__file__).resolve().parents[2] / "integrations" / "airflow"

IMPORT_SCRIPT = """
import importlib, json, runpy, sys
from pathlib import Path
from airflow.sdk import DAG, BaseHook, BaseOperator, BaseSensorOperator, task

connected = []
sys.addaudithook(lambda event, arguments: connected.append(event) if event.startswith("socket.") else None)
before = set(sys.modules)
room = Path(sys.argv[1])
files = ["decorators.py", "fence.py", "*ors/*.py", "hooks/*.py"]
for path in [path for pattern in files for path in room.glob(f"coord_airflow/{pattern}")]:
    importlib.import_module(".".join(path.relative_to(room).with_suffix("").parts))
for path in room.glob("examples/*.py"):
    runpy.run_path(str(path))
print(json.dumps([connected, sorted(set(sys.modules) - before)]))
"""


@pytest.mark.more
@needs_watchers  # one of the examples uses an asset watcher
def test_parsing_a_dag_file_opens_no_socket_and_does_not_import_the_client():
    """Importing the client would take more than ten times as long as the rest of the package."""
    command = [sys.executable, "-c", IMPORT_SCRIPT, str(PROVIDER_DIR)]
    connected, loaded = json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()[-1])
    assert connected == []
    assert "coord_airflow.sensors.lock" in loaded
    heavy = ("coord_core.client", "coord_core.server", "coord_core.storage", "coord_airflow.triggers", "sqlalchemy", "uvloop")
    # Only the asset watcher's trigger is imported, because a DAG file creates it.
    assert [name for name in loaded if name.startswith(heavy)] == ["coord_airflow.triggers", "coord_airflow.triggers.watch"]


@pytest.mark.more
def test_provider_can_be_described_while_airflow_is_being_imported():
    """A program may import `CoordHook` before Airflow, which then requests the description before its own import has ended."""
    code = "import sys, coord_airflow.get_provider_info; print([name for name in sys.modules if name.startswith('airflow')])"
    assert subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout == "[]\n"


#: Modules of Airflow that this package may import from anywhere: all supported releases have them, with the names used here.
STABLE_MODULES = {
    "airflow.api_fastapi.auth.managers.models.resource_details",
    "airflow.api_fastapi.core_api.security",
    "airflow.listeners",
    "airflow.models.dagrun",
    "airflow.models.taskinstance",
    "airflow.providers.common.messaging.providers.base_provider",
    "airflow.sdk",
    "airflow.triggers.base",
    "airflow.utils.session",
}


def test_names_that_moved_between_releases_are_imported_through_one_module():
    """A developer has only one release of Airflow installed, and would not notice an import that fails in another."""
    others = [path for path in PROVIDER_DIR.glob("coord_airflow/**/*.py") if path.name not in ("compat.py", "internals.py")]
    modules = {str(node.module) for path in others for node in imports(ast.parse(path.read_text()))}
    assert {module for module in modules if module.startswith("airflow")} <= STABLE_MODULES


def imports(node: ast.AST) -> Iterator[ast.ImportFrom]:
    """Yield the imports that run: not those for type checkers only."""
    if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        return
    if isinstance(node, ast.ImportFrom):
        yield node
    for child in ast.iter_child_nodes(node):
        yield from imports(child)
