"""`bugs.txt` stays current: every edit matches the sources, and every catcher exists.  `make mutants` runs the catchers."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.catchers import current_tests, resolve_catcher, seeds_of
from tests.mutants.edits import Mismatch, current_sources
from tests.mutants.table import load

pytestmark = [pytest.mark.slow, pytest.mark.needs("git")]


def test_every_bug_matches_the_sources_and_uses_only_existing_names(tmp_path: Path) -> None:
    """A name that is gone would leave a program that fails for another reason than the bug."""
    known = set(re.findall(r"\b_\w+", "\n".join(current_sources().values())))
    problems = []
    for at, bug in enumerate(load()):
        try:
            changed = bug.changed_sources()
        except Mismatch as mismatch:
            problems.append(f"{bug.number}. {bug.name}: {mismatch}")
            continue
        assert changed, bug.name
        for module, source in changed.items():
            compile(source, module, "exec")
            problems += [f"{bug.number}. {bug.name}: {name} is gone" for name in set(re.findall(r"\.(_\w+)", source)) - known]
            (tmp_path / f"{bug.number}_{at}_{module}.py").write_text(source, encoding="utf-8")
    assert problems == []
    command = [sys.executable, "-m", "ruff", "check", "--isolated", "--no-cache", "--select", "F821", "--output-format", "full"]
    command += ["--target-version", "py314"]  # An annotation may name what is defined later.
    run = subprocess.run([*command, str(tmp_path)], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


def test_every_catcher_exists() -> None:
    from tests.simulator.named_mixes import NAMED_MIXES

    for bug in load():
        assert bug.catchers, bug.name
        for catcher in bug.catchers:
            if seeds := seeds_of(resolve_catcher(catcher, current_tests())):
                assert seeds[0] in NAMED_MIXES, catcher
                assert int(seeds[1]) <= int(seeds[2]), catcher
