"""Finds the programs that tests run, such as database servers.

Rule: a test whose program is missing is skipped with the reason.  If the variable `CI` is set, it fails, so that no test leaves CI
unnoticed.  Call `program`, or mark the test with `needs("curl", "jq")`.
"""

import os
from pathlib import Path
from typing import NoReturn

import pytest

from scripts import deps


def program(name: str, elsewhere: str = "/usr/sbin") -> Path:
    """Return the path of a program.  `elsewhere`: a pattern of directories besides the PATH; the last match comes first."""
    directories = [*map(Path, os.get_exec_path()), *sorted(Path("/").glob(elsewhere[1:]), reverse=True)]
    found = [directory / name for directory in directories if os.access(directory / name, os.X_OK)]
    if not found:
        missing(name, "deps" if name in deps.QUICK.values() else "deps-more")
    return found[0]


def missing(name: str, target: str) -> NoReturn:
    """Skip the running test, or fail it in CI.  `target`: the target of make that installs the program."""
    reason = f"needs {name}: install it, or run `make {target}`"
    if os.environ.get("CI"):
        pytest.fail(f"{reason} (without the variable CI, this test is skipped)", pytrace=False)
    pytest.skip(reason)
