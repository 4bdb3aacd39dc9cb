"""Markers put each test into one tier, a quick test starts no interpreter, a missing program skips, and Hypothesis repeats."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent

pytestmark = pytest.mark.more

EXAMPLE = """
import subprocess, sys
import pytest
from tests.support.tiers import more, slow

def start():
    subprocess.run([sys.executable, "-S", "-c", ""])

@pytest.fixture(scope="module")
def shared(): start()

@pytest.fixture
def own(): start()

@pytest.mark.quick(1, more=2)
@pytest.mark.parametrize("seed", [slow(0), more(1), 2, 3, 4])
def test_seeds(seed): pass

@pytest.mark.more
@pytest.mark.search
def test_search(): start()

@pytest.mark.smoke
def test_smoke(): start()

def test_starts(): start()
def test_own_fixture(own): pass
def test_shared_fixture(shared): pass
"""

PROGRAMS = """
import pytest
from tests.support.programs import program

@pytest.mark.needs("sh")
def test_present(): assert program("sh").exists()

@pytest.mark.needs("sh", "no-such-tool")
def test_marker(): pass

def test_call(): program("no-such-server")
"""

DRAWS = """
from hypothesis import given, strategies

@given(strategies.text(), strategies.integers())
def test_draws(text, number):
    print("drawn", ascii(text), number)
"""


def run_pytest(folder: Path, source: str, *options: str) -> list[str]:
    """Run `source` with the settings and hooks of this project, and return the output."""
    (folder / "test_example.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-c", ROOT / "pyproject.toml", "--rootdir", ROOT, "-p", "tests.conftest"]
    command += ["-p", "no:cacheprovider", "--maxfail", "0", *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout.splitlines()


@pytest.mark.parametrize(
    ("markers", "passed", "failed"),
    [
        ("not more and not slow", {"seeds[2]", "smoke", "shared_fixture"}, {"starts", "own_fixture"}),
        ("more and not slow", {"seeds[1]", "seeds[3]"}, set()),
        ("slow", {"seeds[0]", "seeds[4]", "search"}, set()),
    ],
)
def test_tier_runs_its_tests_and_refuses_interpreters_in_quick_ones(tmp_path, markers, passed, failed):
    lines = run_pytest(tmp_path, EXAMPLE, "-rpf", "-m", markers)
    for outcome, expected in (("PASSED", passed), ("FAILED", failed)):
        assert {line.partition("::test_")[2].split()[0] for line in lines if line.startswith(outcome)} == expected


@pytest.mark.parametrize(
    ("arguments", "passed"),
    [
        ([], {"seeds[2]"}),
        (["-m", "more and not slow"], {"seeds[1]", "seeds[3]"}),
        (["test_example.py"], {f"seeds[{seed}]" for seed in range(5)}),
    ],
    ids=["nothing", "a marker", "a path"],
)
def test_pytest_runs_the_quick_tier_unless_it_gets_a_path_or_a_marker(tmp_path, arguments, passed):
    lines = run_pytest(tmp_path, EXAMPLE, "-rp", "-k", "seeds", *arguments)
    assert {line.partition("::test_")[2] for line in lines if line.startswith("PASSED")} == passed
    assert any(line.startswith("Left out") for line in lines) == (arguments == [])


@pytest.mark.parametrize(("ci", "summary"), [("", "1 passed, 2 skipped"), ("true", "1 failed, 1 passed, 1 error")])
def test_test_whose_program_is_missing_is_skipped_but_fails_in_ci(tmp_path, monkeypatch, ci, summary):
    monkeypatch.setenv("CI", ci)
    lines = run_pytest(tmp_path, PROGRAMS)
    assert summary in lines[-1]
    assert any("needs no-such-tool: install it" in line for line in lines)
    assert any("needs no-such-server: install it" in line for line in lines)


@pytest.mark.slow
def test_hypothesis_draws_the_same_examples_whatever_was_imported_before(tmp_path):
    def drawn(first_line: str, *options: str) -> list[str]:
        return [line for line in run_pytest(tmp_path, first_line + DRAWS, "-s", *options) if line.startswith("drawn")]

    examples = drawn("")
    assert len(examples) > 50
    assert drawn("import coord_core.client.client") == examples
    assert drawn("", "--hypothesis-profile", "search")[: len(examples)] != examples
