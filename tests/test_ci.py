"""`.ci/run` runs the same steps on any machine, and the nightly workflow runs every part of `make test-all`."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
#: Stands in for `make`: prints its target, and fails if that is $FAILING, or if tests could be skipped for a missing program.
STUB = '#!/bin/sh\necho "ran: $1"\n[ "$1" != "$FAILING" ] && [ -n "$CI" ]\n'
STEPS = ["test", "test-commit", "test-more", "test-newest-python"]


def run_ci(folder: Path, minute: int = 0, failing: str = "") -> tuple[int, list[str], list[tuple[str, str]]]:
    """Return the exit code, the targets that ran, and the summary.  Bash starts its clock at $SECONDS."""
    (folder / "make").write_text(STUB)
    (folder / "make").chmod(0o755)
    environment = {"PATH": f"{folder}:{os.environ['PATH']}", "SECONDS": str(minute * 60), "FAILING": failing}
    done = subprocess.run([ROOT / ".ci" / "run"], env=environment, stdout=subprocess.PIPE, text=True, check=False)
    return done.returncode, re.findall(r"ran: (.*)", done.stdout), re.findall(r"make (\S+): (\w+) after \d+ min", done.stdout)


@pytest.mark.parametrize("minute", [0, 70])
def test_ci_runs_every_step_however_slow_the_machine_is(tmp_path: Path, minute: int):
    assert run_ci(tmp_path, minute) == (0, STEPS, [(step, "passed") for step in STEPS])


@pytest.mark.parametrize("failing", STEPS)
def test_failed_step_ends_ci_and_is_named_last(tmp_path: Path, failing: str):
    code, ran, summary = run_ci(tmp_path, failing=failing)
    assert code != 0
    assert (ran[-1], summary[-1]) == (failing, (failing, "FAILED"))


def commands_of(target: str) -> list[list[str]]:
    """Return the commands that make would run for a target in a new clone."""
    environment = {"PATH": os.environ["PATH"], "PYTHON": sys.executable}  # without the variables of a make that runs this test
    command = ["make", "--dry-run", "--always-make", "--no-print-directory", target]
    printed = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    return [shlex.split(line) for line in printed.splitlines()]


@pytest.mark.needs("make")
def test_make_test_installs_no_system_packages_and_no_airflow_and_says_what_it_leaves_out():
    *steps, last = commands_of("test")
    assert [word for step in steps for word in step if "scripts.deps" in word or "airflow" in word] == []
    assert last[0] == "echo"
    assert "make test-commit" in last[1]


@pytest.mark.needs("make")
def test_each_quick_test_belongs_to_either_make_test_or_make_test_commit():
    (basic,) = (step for step in commands_of("test") if "-m" in step[2:] and "pytest" in step)
    (others,) = (step for step in commands_of("test-commit") if "--ignore" in step)
    folders = [word for word in basic if word.startswith("tests/")]
    assert [folder for folder in folders if not (ROOT / folder).is_dir()] == []
    options = [word for word in basic if word not in folders]
    assert others == options + [word for folder in folders for word in ("--ignore", folder)]


@pytest.mark.needs("make")
@pytest.mark.parametrize("target", ["demo", "test", "airflow-demo"])
def test_make_names_the_python_that_it_needs(tmp_path: Path, target: str):
    python = tmp_path / "python3"
    python.write_text("#!/bin/sh\necho False\n")  # the answer of an older Python to the comparison of its version
    python.chmod(0o755)
    done = subprocess.run(["make", "--dry-run", f"PYTHON={python}", target], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "coord needs Python 3.14 or newer" in done.stderr
    assert f"make {target} PYTHON=python3.14" in done.stderr


def test_nightly_workflow_and_contributing_guide_have_every_part_of_test_all():
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", "")
    parts = re.search(r"^PARTS := (.*)", makefile, re.MULTILINE)[1].split()
    assert re.findall(r"^ +- ([a-z-]+)$", (ROOT / ".github/workflows/nightly.yml").read_text(), re.MULTILINE) == parts
    guide = (ROOT / "CONTRIBUTING.md").read_text()
    assert [part for part in parts if f"`make {part}`" not in guide] == []
