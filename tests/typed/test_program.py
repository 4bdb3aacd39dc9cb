"""Type checkers accept what the guide allows, and find a user's mistakes."""

import json
import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.programs import missing

pytestmark = pytest.mark.more

PROGRAM = Path(__file__).with_name("program.py")
ROOT = PROGRAM.parents[2]
WRONG = {number for number, line in enumerate(PROGRAM.read_text().splitlines(), 1) if line.endswith("  # wrong")}


def output_of(*command):
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240, check=False)
    return done.stdout + done.stderr


def lines_with_errors(output):
    return {int(number) for number in re.findall(r"program\.py:(\d+)(?::\d+ -|:) error", output)}


def test_mypy_finds_exactly_the_mistakes():
    output = output_of(sys.executable, "-m", "mypy", "--strict", "--cache-dir", ".mypy_cache", PROGRAM)
    assert lines_with_errors(output) == WRONG, output


def test_pyright_finds_exactly_the_mistakes(tmp_path):
    """Pyright's own launcher may download Node.js, so this uses the one that comes with playwright."""
    packages = [find_spec(name) for name in ("playwright", "pyright")]
    if None in packages:
        missing("pyright and playwright", "setup-more")
    playwright, pyright = (Path(package.origin).parent for package in packages)
    settings = {"include": [os.path.relpath(PROGRAM, tmp_path)], "extraPaths": [str(ROOT), str(ROOT / "integrations/celery")]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    output = output_of(playwright / "driver/node", pyright / "dist/index.js", "-p", tmp_path, "--pythonpath", sys.executable)
    assert lines_with_errors(output) == WRONG, output
