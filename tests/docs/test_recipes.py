"""The recipes do what their readers expect, also when something fails.

Those for Airflow and FastAPI are run in `tests/coord_airflow`, whose environment has both.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cli.running import Dev

TEXT = (Path(__file__).resolve().parents[2] / "docs" / "recipes.md").read_text()
FILES = dict(re.findall(r'^```\w+ title="(.+?)"\n(.*?)^```', TEXT, re.MULTILINE | re.DOTALL))
pytestmark = pytest.mark.xdist_group("recipes")

Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start(cluster: Dev, tmp_path: Path) -> Start:
    """Start a command as on one of several machines: all share the cluster and a directory."""
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {
        **os.environ,
        "COORD_URL": f"{cluster.url}/{tmp_path.name}?ttl=5m&timeout=1m",
        "PATH": path,
        "PYTHONUNBUFFERED": "1",
    }

    def start(*command: str) -> "subprocess.Popen[str]":
        return subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    return start


def answers(*machines: "subprocess.Popen[str]") -> tuple[list[int], str]:
    """Return the exit codes in order, and all that was printed."""
    said = "".join(machine.communicate()[0] for machine in machines)
    return sorted(machine.returncode for machine in machines), said


def test_nightly_job_runs_once_a_night(start: Start, tmp_path: Path):
    (tmp_path / "nightly.py").write_text(FILES["nightly.py"])
    codes, said = answers(*(start("python", "nightly.py", "2026-03-01") for _ in range(3)))
    assert (codes, said) == ([0, 0, 0], "report of 2026-03-01\n")
    assert answers(start("python", "nightly.py", "2026-03-02")) == ([0], "report of 2026-03-02\n")


def test_another_machine_repeats_a_nightly_job_that_has_failed(start: Start, tmp_path: Path):
    fails_first = 'os.mkdir("failed") if os.path.exists("tried") else open("tried", "x").write(1)'
    (tmp_path / "nightly.py").write_text(FILES["nightly.py"].replace('print("report of", night)', fails_first))
    codes, said = answers(*(start("python", "nightly.py", "2026-03-01") for _ in range(3)))
    assert codes == [0, 0, 1], said
    assert (tmp_path / "failed").exists()


@pytest.mark.parametrize("code", [0, 7])
@pytest.mark.more
def test_cron_runs_a_job_on_one_machine_and_reports_its_exit_code(start: Start, tmp_path: Path, code: int):
    (line,) = re.findall(r"^0 3 \* \* \* app (.*)$", TEXT, re.MULTILINE)
    report = tmp_path / "report"
    report.write_text(f"#!/bin/sh\necho reported\nexit {code}\n")
    report.chmod(0o755)
    assert "sleep 60" in line
    codes, said = answers(*(start("sh", "-c", line.replace("sleep 60", "sleep 8")) for _ in range(2)))
    assert (codes, said.count("reported")) == ([code, 75], 1), said
    assert "/nightly is held by" in said


@pytest.mark.more
def test_containers_that_start_together_migrate_once(start: Start, tmp_path: Path):
    """With Django and SQLite, which has no lock for migrations of its own."""
    assert answers(start("django-admin", "startproject", "shop", ".")) == ([0], "")
    script = FILES["start.sh"].replace("exec gunicorn shop.wsgi", "exec echo serving")
    assert "serving" in script
    (tmp_path / "start.sh").write_text(script)
    codes, said = answers(*(start("sh", "start.sh") for _ in range(3)))
    assert (codes, said.count("serving"), said.count("Applying auth.0001_initial")) == ([0, 0, 0], 3, 1), said


def test_container_whose_migration_fails_does_not_serve(start: Start, tmp_path: Path):
    (tmp_path / "start.sh").write_text(FILES["start.sh"].replace("exec gunicorn shop.wsgi", "exec echo serving"))
    (tmp_path / "manage.py").write_text("raise SystemExit(4)\n")
    assert answers(start("sh", "start.sh")) == ([4], "")


def test_tests_without_a_cluster_pass(start: Start, tmp_path: Path):
    for name in ("jobs.py", "test_jobs.py"):
        (tmp_path / name).write_text(FILES[name])
    codes, said = answers(start("python", "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_jobs.py"))
    assert codes == [0], said
    assert "3 passed" in said


def test_every_recipe_is_tried():
    tried = {"nightly.py", "start.sh", "jobs.py", "test_jobs.py"} | {
        "web.py",
        "load_orders.py",
    }  # the last two: tests/coord_airflow
    assert {*FILES} == tried
