"""Reads `bugs.txt`: the bugs that `make mutants` puts back in, what each changes, and the tests that must find it."""

import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path

from tests.mutants.edits import ROOT, Edit, Sources, changed_sources, current_sources
from tests.mutants.renames import follow_renames, sources_at

_BUG_LINE = re.compile(r"(?P<number>\d+)\. (?P<name>.+)")
_FIELD_LINE = re.compile(r" {4}(?P<key>seen|by|in) (?P<value>\S.*)")
_CODE_LINE = re.compile(r" {4}(?P<sign>[-+ ])(?: (?P<code>.*))?")


@dataclass(slots=True)
class Bug:
    """One bug, put back in one way."""

    number: int
    name: str
    #: The bug's category: the heading above it in `bugs.txt`.
    kind: str
    #: Where the bug has occurred; empty if it is only a likely mistake.
    seen: str = ""
    #: Names of tests, or `sim MIX FIRST..LAST: MESSAGE`.
    catchers: list[str] = field(default_factory=list)
    edits: list[Edit] = field(default_factory=list)

    def changed_sources(self) -> Sources:
        """Return the modules that have the bug.  Raises `Mismatch`."""
        today = current_sources()
        edits = (follow_renames(edit, sources_at(edit.commit), today) if edit.commit else edit for edit in self.edits)
        return changed_sources(edits, today)


def load() -> list[Bug]:
    """Return the bugs of `bugs.txt`.  Each edit has the commit that last changed one of its lines."""
    path = Path(__file__).with_name("bugs.txt")
    commits = _git("rev-list", "--topo-order", "--full-history", "HEAD", "--", str(path)).split()
    blamed = [line.partition(" ")[0] for line in _git("blame", "-l", "-s", "--root", "--", str(path)).splitlines()]
    return read(path.read_text(encoding="utf-8"), blamed, commits)


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


def read(text: str, blamed: Sequence[str] = (), commits: Sequence[str] = ()) -> list[Bug]:
    """Return the bugs of a text like `bugs.txt`.

    Args:
        blamed: the commit of each line.  A line whose commit is not in `commits` is not committed yet.
        commits: the commits of the file, the newest first.
    """
    newest_first = ["", *commits]
    bugs: list[Bug] = []
    kind = ""
    for line, blame in zip_longest(text.splitlines(), blamed, fillvalue=""):
        commit = blame if blame in commits else ""
        if line.startswith("## "):
            kind = line.removeprefix("## ")
        elif line.startswith("#") or not line:
            continue
        elif found := _BUG_LINE.fullmatch(line):
            bugs.append(Bug(int(found["number"]), found["name"], kind))
        elif found := _FIELD_LINE.fullmatch(line):
            match found["key"]:
                case "seen":
                    bugs[-1].seen = found["value"]
                case "by":
                    bugs[-1].catchers.append(found["value"])
                case "in":
                    bugs[-1].edits.append(Edit(found["value"], commit=commit))
        elif found := _CODE_LINE.fullmatch(line):
            edit, code = bugs[-1].edits[-1], (found["code"] or "") + "\n"
            edit.old += code if found["sign"] in "- " else ""
            edit.new += code if found["sign"] in "+ " else ""
            edit.commit = min(edit.commit, commit, key=newest_first.index)
        else:
            raise ValueError(f"bugs.txt has a line that is none of its kinds: {line!r}")
    return bugs
