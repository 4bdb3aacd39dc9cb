"""Runs a catcher (a test, or a range of simulator seeds) with a bug, and returns the outcome.

A catcher has *caught* a bug if it fails as a test fails.  It has not if it cannot run at all, if it hangs, or if the changed code
names something that does not exist: then the failure proves nothing about the bug.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from functools import cache
from pathlib import Path, PurePath
from tempfile import TemporaryDirectory

from tests.mutants.edits import ROOT, Mismatch, Sources

#: Timeout for one run.  No test or seed range needs a tenth of it.
TIMEOUT_S = 300

#: Errors that show that the edit broke the program or made it hang, and not that a test found the bug.
_BROKEN_PROGRAM_PATTERN = re.compile(
    r"(NameError|UnboundLocalError|AttributeError|TypeError|SyntaxError|IndentationError|ImportError|ModuleNotFoundError)\b"
    r"|Failed: Timeout"
)
_FAILURE_PATTERN = re.compile(r"^(?:FAILED|ERROR) (sim [a-z ]+ [\d.]+|[^\s\[]+(?:\[.*?\])?) - (.*)", re.MULTILINE)
_SEED_RANGE_PATTERN = re.compile(r"sim (?P<mix>[a-z ]+) (?P<first>\d+)\.\.(?P<last>\d+)(?:: (?P<message>.+))?")


class RunStatus(Enum):
    """How the run of a catcher ended."""

    PASSED = "passed"
    FAILED = "failed"
    BROKEN = "broken"


@dataclass(frozen=True, slots=True)
class Outcome:
    catcher: str
    status: RunStatus
    #: The failure message of the test or simulator run that caught the bug.
    reason: str = ""
    #: The one variant of a test or the one seed that failed, written as a catcher.
    failed: str = ""
    seconds: float = 0.0
    output: str = ""


def seeds_of(catcher: str) -> tuple[str, ...] | None:
    """Return the mix, the first and last seed, and the message of `sim MIX FIRST..LAST: MESSAGE`; None for a test."""
    found = _SEED_RANGE_PATTERN.fullmatch(catcher)
    return None if found is None else (found["mix"], found["first"], found["last"], found["message"] or "")


@cache
def current_tests() -> Mapping[str, frozenset[str]]:
    """Return the names of the tests in each test file."""
    pattern = re.compile(r"^(?:async )?def (test_\w+)", re.MULTILINE)
    return {
        path.relative_to(ROOT).as_posix(): frozenset(pattern.findall(path.read_text(encoding="utf-8")))
        for path in ROOT.glob("tests/**/test_*.py")
    }


def resolve_catcher(catcher: str, tests: Mapping[str, frozenset[str]]) -> str:
    """Return what to run for a catcher: its test, wherever it is now, or else its whole file.  Raises `Mismatch`."""
    if seeds_of(catcher) is not None:
        return catcher
    path, _, test = catcher.partition("::")
    name = test.partition("[")[0]
    if name in tests.get(path, ()):
        return catcher
    moved_tests = [f"{each}::{test}" for each, names in tests.items() if name in names]
    if len(moved_tests) == 1:
        return moved_tests[0]
    files = [path] if path in tests else [each for each in tests if PurePath(each).name == PurePath(path).name]
    files = [each for each in files if PurePath(each).is_relative_to(PurePath(path).parent)] or files
    if len(files) != 1:
        raise Mismatch(f"{catcher} is gone: {len(moved_tests)} tests and {len(files)} files have its name")
    return files[0]


def run_catcher(catcher: str, changed: Sources) -> Outcome:
    """Run one catcher with a bug.  If it names a variant of a test that is gone, run all variants."""
    outcome = run_catchers(catcher, changed=changed)
    if "[" in catcher and outcome.status is RunStatus.BROKEN and "ERROR: not found: " in outcome.output:
        return run_catchers(catcher.partition("[")[0], changed=changed)
    return outcome


def run_catchers(*catchers: str, changed: Sources | None = None) -> Outcome:
    """Run either ranges of seeds or tests, in a process with the changed modules, until one fails."""
    began = time.monotonic()
    with TemporaryDirectory(prefix="mutant-") as directory:
        for module, source in (changed or {}).items():
            (Path(directory) / f"{module}.py").write_text(source, encoding="utf-8")
        path = os.pathsep.join(map(str, (Path(__file__).parent / "hook", ROOT, ROOT / "integrations" / "celery")))
        try:
            ended = subprocess.run(
                [sys.executable, *_command_arguments(catchers, directory)],
                cwd=ROOT,
                env={**os.environ, "MUTANT": directory, "PYTHONPATH": path, "COLUMNS": "500"},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
            status, reason, failed, output = *classify_run(ended.returncode, ended.stdout), ended.stdout
        except subprocess.TimeoutExpired:
            status, reason, failed, output = RunStatus.BROKEN, f"did not end within {TIMEOUT_S} s", "", ""
    return Outcome(", ".join(catchers), status, reason, failed, time.monotonic() - began, output)


def _command_arguments(catchers: tuple[str, ...], directory: str) -> list[str]:
    if seeds_of(catchers[0]) is not None:
        return ["-m", "tests.mutants.seeds", *catchers]
    return ["-m", "pytest", "-x", "-q", "-rfE", "--tb=short", "-p", "no:cacheprovider", f"--basetemp={directory}/tmp", *catchers]


def classify_run(code: int, output: str) -> tuple[RunStatus, str, str]:
    """Return the status for a catcher's exit code and output, the reason, and the test or seed that failed."""
    if code == 0:
        return RunStatus.PASSED, "", ""
    failures = _FAILURE_PATTERN.findall(output)
    failed, reason = map(str.strip, failures[-1]) if failures else ("", "")
    # Pytest ends with 1 if tests failed, and with another code if it could not run them.
    if code != 1 or not reason:
        return RunStatus.BROKEN, reason or f"ended with {code}: {output.strip()[-300:]}", failed
    return (RunStatus.BROKEN if _BROKEN_PROGRAM_PATTERN.match(reason) else RunStatus.FAILED), reason, failed
