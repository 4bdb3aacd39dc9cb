"""What importing this package needs, and what it costs Airflow each time it parses a DAG file."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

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


#: Does what Airflow 3.3 does in each process, and then what DAG files do.
OLD_AIRFLOW_SCRIPT = """
import importlib, importlib.metadata, sys
import airflow

airflow.__version__ = "3.3.2"
for entry in importlib.metadata.distribution("coord-core").entry_points:
    if "airflow" in entry.group:
        entry.load() if entry.group == "airflow.policy" else entry.load()()
from coord_airflow.policy import leader_only

for name in sys.argv[1:]:
    try:
        importlib.import_module(f"coord_airflow.{name}")
    except ImportError as error:
        print(f"{name}: {error}")
"""


@pytest.mark.more
def test_older_airflow_loads_the_plugins_and_refuses_all_that_dags_use():
    package = PROVIDER_DIR / "coord_airflow"
    paths = [path for folder in ("hooks", "operators", "sensors", "triggers") for path in package.glob(f"{folder}/[a-z]*.py")]
    names = [f"{path.parent.name}.{path.stem}" for path in paths] + ["decorators", "fence", "sections"]
    names = [name for name in names if name not in ("sensors.base", "sensors.topic_group")]  # No DAG imports these.
    done = subprocess.run([sys.executable, "-c", OLD_AIRFLOW_SCRIPT, *names], check=True, capture_output=True, text=True)
    error = "coord needs Airflow 3.4 or newer, and this is Airflow 3.3.2: upgrade Airflow, or install coord 0.9.0"
    assert done.stdout.splitlines()[-len(names) :] == [f"{name}: {error}" for name in names]
