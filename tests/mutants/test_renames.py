"""An edit follows renames of the code that it changes, and never moves to other code."""

import pytest

from tests.mutants.edits import Edit, Mismatch, changed_sources
from tests.mutants.renames import follow_renames

BEFORE = '''
class Log:
    def cut(self, index: int):
        """Remove the end."""
        del self.entries[index:]
        self.index = index - 1

    def clear(self):
        self._forget(0)
'''
RENAMED = '''
class RaftLog:
    def truncate(self, first: LogIndex):
        del self._entries[first:]
        self.last = first - 1

    def reset(self):
        """Remove all entries."""
        self._drop(0)
'''


def mutant(edit: Edit, **today: str) -> str:
    (source,) = changed_sources([follow_renames(edit, {"log": BEFORE}, today)], today).values()
    return source


@pytest.mark.parametrize("module", ["log", "moved"])
def test_edit_follows_a_renamed_class_method_attribute_and_argument(module: str) -> None:
    edit = Edit("Log.cut", "self.index = index - 1", "self.index = len(self.entries) + index")
    assert "self.last = len(self._entries) + first\n" in mutant(edit, **{module: RENAMED})


def test_insertion_follows_a_name_that_only_another_method_uses() -> None:
    assert "self._drop(first)\n        del " in mutant(Edit("Log.cut", "", "self._forget(index)"), log=RENAMED)


def test_edit_applies_to_a_changed_method_that_still_has_its_text() -> None:
    today = BEFORE.replace("del self.entries[index:]", "self.entries = self.entries[:index]")
    assert "self.index = index\n" in mutant(Edit("Log.cut", "index - 1", "index"), log=today)


def test_edit_follows_a_method_that_was_renamed_and_slightly_changed() -> None:
    today = BEFORE.replace("def cut", "def truncate").replace("[index:]", "[index:None]")
    assert "self.index = index\n" in mutant(Edit("Log.cut", "index - 1", "index"), log=today)


def test_edit_follows_a_moved_and_rewritten_method_by_its_name() -> None:
    moved = BEFORE.replace("del self.entries[index:]", "pass")
    assert "self.index = index\n" in mutant(Edit("log.Log.cut", "index - 1", "index"), **{"raft.log": moved, "other": BEFORE})


def test_edit_does_not_move_to_a_method_of_the_same_shape_that_existed_before() -> None:
    other = "def close(log):\n    log.flush(0)\n"
    before = {"log": f"def clear(log):\n    log.forget(0)\n{other}"}
    with pytest.raises(Mismatch, match="0 new definitions"):
        follow_renames(Edit("clear", "", "return"), before, {"log": other})


@pytest.mark.parametrize(
    ("edit", "today", "message"),
    [
        (Edit("Log.clear", "", "return"), f"{RENAMED}\n    def close(self):\n        self._flush(0)\n", "2 new definitions"),
        (Edit("Log.cut", "", "return"), RENAMED.replace("del self._entries[first:]", "pass"), "0 new definitions"),
        (Edit("Log.cut", "index - 1", "index"), BEFORE.replace("index - 1", "min(index, size - 1)"), "0 times, not once"),
        (Edit("Log.cut", "", "first = 0"), RENAMED, "now has its own first"),
    ],
    ids=["two candidates", "renamed and rewritten", "similar expression", "clash of variables"],
)
def test_uncertain_match_is_an_error(edit: Edit, today: str, message: str) -> None:
    with pytest.raises(Mismatch, match=message):
        mutant(edit, log=today)
