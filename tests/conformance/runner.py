"""Runs a folder of scenario files, and reports for each whether the core produces the expected output.

Every file is treated alike: its folder determines its kind, and its text the rest.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from tests.conformance.confchange import ConfChangeRunner
from tests.conformance.datadriven import Directive, Malformed, parse
from tests.conformance.interaction import InteractionRunner
from tests.conformance.quorum import QuorumRunner

#: Prefixes of log lines, which are not part of the protocol and are not compared.
_LOG_PREFIXES = ("INFO ", "DEBUG ", "WARN ", "ERROR ", "FATAL ")


class DirectiveRunner(Protocol):
    """Runs the directives of one scenario."""

    def answer(self, directive: Directive) -> list[str]: ...


KINDS: dict[str, type[DirectiveRunner]] = {"quorum": QuorumRunner, "confchange": ConfChangeRunner, "interaction": InteractionRunner}
#: Where a checkout of etcd-io/raft has the scenarios of each kind.
_CHECKOUT_FOLDERS = {"quorum": "quorum/testdata", "confchange": "confchange/testdata", "interaction": "testdata"}


@dataclass(frozen=True)
class Outcome:
    """The result of one scenario file."""

    name: str
    #: The first difference; empty if there is none.
    difference: str = ""

    def __str__(self) -> str:
        return f"FAIL {self.name}: {self.difference}" if self.difference else f"pass {self.name}"


def _comparable_lines(lines: list[str]) -> list[str]:
    kept = [line.rstrip() for line in lines if line.strip() and not line.strip().startswith(_LOG_PREFIXES)]
    return [line for line in kept if line != "ok"]


def _describe_difference(directive: Directive, answered: list[str]) -> str:
    expected, got = _comparable_lines(directive.expected), _comparable_lines(answered)
    for number in range(max(len(expected), len(got))):
        want = expected[number] if number < len(expected) else "(nothing more)"
        have = got[number] if number < len(got) else "(nothing more)"
        if want != have:
            return f"line {directive.line}, {directive.command}: expected {want.strip()!r}, got {have.strip()!r}"
    return ""


def run_file(path: Path, kind: type[DirectiveRunner]) -> Outcome:
    """Run one scenario up to its first difference; a file that is no scenario, or has no directive, differs too."""
    name = f"{path.parent.name}/{path.name}"
    scene, ran = kind(), False
    try:
        for directive in parse(path.read_text(encoding="utf-8")):
            ran = True
            difference = _run_directive(scene, directive)
            if difference:
                return Outcome(name, difference)
    except Malformed as error:
        return Outcome(name, f"line {error.line}: malformed: {error}")
    except (OSError, UnicodeError) as error:
        return Outcome(name, f"cannot be read: {error}")
    return Outcome(name, "" if ran else "there is no directive in it")


def _run_directive(scene: DirectiveRunner, directive: Directive) -> str:
    """Run one directive; return the difference from the expected output."""
    where = f"line {directive.line}, {directive.command}"
    try:
        return _describe_difference(directive, scene.answer(directive))
    except NotImplementedError as missing:
        return f"{where}: not modelled: {missing}"
    except Malformed as error:
        return f"{where}: malformed: {error}"
    # Report an exception in the Raft code as a failure of this scenario, and continue with the next one.
    except Exception as error:  # noqa: BLE001
        return f"{where}: {type(error).__name__}: {error}"


def find_scenarios(folder: Path, kind_name: str) -> list[Path]:
    """Return the files of one kind.  `folder` is a checkout of etcd-io/raft, or has a subfolder with the name of the kind."""
    subfolder = folder / _CHECKOUT_FOLDERS[kind_name]
    if not subfolder.is_dir():
        subfolder = folder / kind_name
    return sorted(subfolder.glob("*.txt"))


def run_folder(folder: Path) -> Iterator[Outcome]:
    """Run all scenarios below `folder`, by kind and name."""
    for kind_name, kind in KINDS.items():
        for path in find_scenarios(folder, kind_name):
            outcome = run_file(path, kind)
            yield replace(outcome, name=str(path.relative_to(folder)))
