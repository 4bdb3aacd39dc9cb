"""`make mutants` must not count a bug as caught if the edit changed nothing, or if the program doesn't run."""

from pathlib import Path

import pytest

from tests.mutants.catchers import RunStatus, classify_run, resolve_catcher, run_catcher, seeds_of
from tests.mutants.edits import Edit, Mismatch, changed_sources
from tests.mutants.table import read

LOG = '''
class Log:
    """Entries."""

    def cut(self, index):
        """Remove the end."""
        # Not the first.
        del self.entries[
            index:
        ]
        self.last = index - 1
        return self.last

def cut(log):
    log.cut(1)
'''
SOURCES = {"coord.log": LOG, "coord.other": "def cut(log):\n    pass\n"}
TESTS = {
    "tests/a/test_log.py": frozenset({"test_cut", "test_both"}),
    "tests/b/test_disk.py": frozenset({"test_both"}),
    "tests/c/d/test_log.py": frozenset(),
}


def changed(*replacements: Edit) -> str:
    return changed_sources(replacements, SOURCES)["coord.log"]


def test_edit_location_is_found_by_its_syntax() -> None:
    """Line breaks and comments don't matter."""
    assert "del self.entries" not in changed(Edit("Log.cut", "del self.entries[index:]\n", ""))
    assert "self.last = index\n" in changed(Edit("Log.cut", "index - 1", "index"))
    assert "if index:" in changed(Edit("Log.cut", "self.last = index - 1\nreturn self.last", "if index:\n    return 0"))


def test_edit_without_old_text_inserts_the_new_text_as_the_first_statement() -> None:
    assert changed(Edit("Log.cut", "", "return 0")).index("return 0") < changed(Edit("Log.cut", "", "return 0")).index("del")


def test_several_edits_of_one_module_are_all_applied() -> None:
    """A bug may change several places in one module."""
    source = changed(Edit("Log.cut", "index - 1", "0"), Edit("log.cut", "log.cut(1)", "log.cut(2)"))
    assert "self.last = 0" in source
    assert "log.cut(2)" in source


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (Edit("Log.cut", "term", "0"), "0 times, not once"),
        (Edit("Log.cut", "index", "0"), "2 times, not once"),
        (Edit("cut", "", "return"), "defined 2 times"),
        (Edit("Log.append", "", "return"), "defined 0 times"),
    ],
)
def test_edit_that_does_not_match_exactly_once_is_an_error(edit: Edit, message: str) -> None:
    """When the sources change, an outdated entry of the table must fail loudly."""
    with pytest.raises(Mismatch, match=message):
        changed(edit)


def test_bug_entry_is_parsed_like_a_diff() -> None:
    (bug,) = read(
        """
## Logs

7. A log is cut too early
    seen elsewhere
    by sim cuts 1..3: a gap
    in Log.cut
      first()
    - second()
    + if third:
    +     third()
"""
    )
    assert (bug.number, bug.name, bug.kind, bug.seen) == (7, "A log is cut too early", "Logs", "elsewhere")
    assert bug.catchers == ["sim cuts 1..3: a gap"]
    assert bug.edits == [Edit("Log.cut", "first()\nsecond()\n", "first()\nif third:\n    third()\n")]


@pytest.mark.parametrize(
    ("code", "output", "status"),
    [
        (0, "1 passed", RunStatus.PASSED),
        (1, "FAILED tests/a.py::test_a - assert 2 == 1", RunStatus.FAILED),
        (1, "FAILED sim cuts 7..7 - Violation: n1 voted twice in term 3", RunStatus.FAILED),
        (1, "FAILED tests/a.py::test_a - NameError: name 'x' is not defined", RunStatus.BROKEN),
        (1, "FAILED sim cuts 1..1 - AttributeError: 'NoneType' object has no attribute 'term'", RunStatus.BROKEN),
        (1, "FAILED tests/a.py::test_a - Failed: Timeout (>120.0s) from pytest-timeout.", RunStatus.BROKEN),
        (1, "Traceback (most recent call last):", RunStatus.BROKEN),
        (2, "ERROR tests/a.py - SyntaxError: invalid syntax", RunStatus.BROKEN),
        (4, "ERROR: not found: tests/a.py::test_a", RunStatus.BROKEN),
        (-9, "", RunStatus.BROKEN),
    ],
)
def test_only_a_failing_test_counts_as_a_catch(code: int, output: str, status: RunStatus) -> None:
    """Anything would catch a program that does not even start."""
    assert classify_run(code, output)[0] is status


def test_seed_range_is_distinguished_from_a_test_name() -> None:
    """A test name is not parsed as a seed range either."""
    assert seeds_of("sim small appends 3..9") == ("small appends", "3", "9", "")
    assert seeds_of("sim cuts 1..40: took effect twice|is held") == ("cuts", "1", "40", "took effect twice|is held")
    assert seeds_of("tests/raft/test_log.py::test_sim") is None


@pytest.mark.parametrize("failed", ["sim small appends 7..7", "tests/a.py::test_a", "tests/a.py::test_a[fast path - 1]"])
def test_failed_test_or_seed_is_reported_for_the_run_without_the_bug(failed: str) -> None:
    assert classify_run(1, f"FAILED {failed} - assert [2] - 1")[1:] == ("assert [2] - 1", failed)


def test_edit_has_the_newest_commit_of_its_own_lines() -> None:
    """A change of the title or of a catcher says nothing about the names in the edit."""
    text = "1. A bug\n    by sim cuts 1..1\n    in cut\n    - 1\n    + 2\n    in clear\n    + return\n"
    (bug,) = read(text, ["new", "new", "old", "middle", "old", "old", "uncommitted"], ["new", "middle", "old"])
    assert [edit.commit for edit in bug.edits] == ["middle", ""]


@pytest.mark.parametrize(
    ("catcher", "resolved"),
    [
        ("tests/a/test_log.py::test_both", "tests/a/test_log.py::test_both"),
        ("tests/b/test_disk.py::test_cut[1]", "tests/a/test_log.py::test_cut[1]"),
        ("tests/a/test_log.py::test_gone", "tests/a/test_log.py"),
        ("tests/test_disk.py::test_gone", "tests/b/test_disk.py"),
        ("tests/c/test_log.py::test_gone", "tests/c/d/test_log.py"),
    ],
)
def test_catcher_follows_a_moved_or_renamed_test(catcher: str, resolved: str) -> None:
    assert resolve_catcher(catcher, TESTS) == resolved


@pytest.mark.parametrize(
    "catcher", ["tests/test_gone.py::test_gone", "tests/test_gone.py::test_both", "tests/test_log.py::test_gone"]
)
def test_catcher_that_is_gone_or_ambiguous_is_an_error(catcher: str) -> None:
    with pytest.raises(Mismatch):
        resolve_catcher(catcher, TESTS)


@pytest.mark.more
@pytest.mark.parametrize(
    ("source", "status"), [("VALUE = 1", RunStatus.PASSED), ("VALUE = 2", RunStatus.FAILED), ("", RunStatus.BROKEN)]
)
def test_catcher_runs_with_the_changed_module(tmp_path: Path, source: str, status: RunStatus) -> None:
    test = tmp_path / "test_value.py"
    test.write_text("def test_value():\n    import coord_core.types\n    assert coord_core.types.VALUE == 1\n")
    outcome = run_catcher(str(test), {"coord_core": "", "coord_core.types": source})
    assert outcome.status is status, outcome.output


@pytest.mark.more
def test_all_variants_run_if_the_named_one_is_gone(tmp_path: Path) -> None:
    test = tmp_path / "test_value.py"
    test.write_text("import pytest\n@pytest.mark.parametrize('value', [1, 2])\ndef test_value(value):\n    assert value == 1\n")
    outcome = run_catcher(f"{test}::test_value[3]", {})
    assert (outcome.status, outcome.reason) == (RunStatus.FAILED, "assert 2 == 1"), outcome.output
