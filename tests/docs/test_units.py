"""Checks with systemd the unit files that the pages show, and that `coord install` writes."""

import re
import subprocess
from pathlib import Path

import pytest

from coord_core.cli.systemd_unit import unit_text
from coord_core.config import ServerConfig

ROOT = Path(__file__).resolve().parent.parent.parent
pytestmark = [pytest.mark.more, pytest.mark.needs("systemd-analyze")]


def test_systemd_accepts_the_unit_of_the_agent(tmp_path: Path) -> None:
    page = (ROOT / "integrations/airflow/leader.md").read_text()
    found = re.search(r"^```ini\n# /etc/systemd/system/(\S+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert found is not None
    verify(*found.groups(), tmp_path)


def test_systemd_accepts_the_unit_of_a_node(tmp_path: Path) -> None:
    verify("coord.service", unit_text(ServerConfig(data_dir=Path("/srv/100% coord")), Path("/home/a b/coord.toml")), tmp_path)


@pytest.mark.parametrize("file", sorted((ROOT / "deploy/systemd").iterdir()), ids=lambda file: file.name)
def test_systemd_accepts_the_units_of_the_console_and_the_backup(file: Path, tmp_path: Path) -> None:
    (tmp_path / "coord-backup.service").write_text("[Service]\nExecStart=/bin/true\n")
    verify(file.name, file.read_text(), tmp_path)


def verify(name: str, text: str, tmp_path: Path) -> None:
    unit = tmp_path / name
    # Replace the program, which need not be installed here.
    unit.write_text(re.sub(r"^(ExecStart=)\S+", r"\1/bin/true", text, flags=re.MULTILINE))
    (tmp_path / "airflow-scheduler.service").write_text("[Service]\nExecStart=/bin/true\n")
    run = subprocess.run(["systemd-analyze", "verify", "--man=no", str(unit)], capture_output=True, text=True, check=False)
    problems = [line for line in run.stderr.splitlines() if name in line]
    assert (run.returncode, problems) == (0, [])
